//! Translates commands on one row into a `Change` request, which a shard applies atomically and only once, and translates the response into
//! replies. Pure.
//!
//! If the shard refuses a change because of the row's value, such as an increment of a value that is not a number, nothing is written. The
//! commands are then evaluated by [`super::evaluate`], which returns Redis's error text.

use super::command::{AfterGet, Command, RowCondition, Set, SetReply};
use crate::resp::numbers::integer;
use crate::resp::reply::{Reply, wrong_type};
use crate::storage::encoding::{CollectionType, MARK};
use bytes::{Buf, Bytes, BytesMut};
use shkv_proto::limits::{CHANGE_OPS_MAX, VALUE_BYTES_MAX};
use shkv_proto::message::{ChangeOp, Condition, ExpireIf, Expiry, Failure, RefusalCode};

/// Maximum number of commands in one request that return the row's value: a response has room for one value of maximum size.
const READS_MAX: usize = 1;
/// Starts of the values that a shard takes for integers, but Redis does not. `0` itself is evaluated, too.
const LOOSE_INTEGER_PREFIXES: [&[u8]; 3] = [b"0", b"+", b"-0"];

/// The operations of a `Change` request on one row.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Changes {
    /// The operations, in order.
    pub(crate) ops: Vec<ChangeOp>,
    /// Concatenated values of the operations.
    pub(crate) values: Bytes,
    /// Condition that the row must satisfy before the operations.
    pub(crate) condition: Condition<'static>,
}

impl Changes {
    /// Returns the operations for commands on one row, or `None` if a shard cannot apply all of them in one request.
    pub(crate) fn from_commands(commands: &[Command]) -> Option<Self> {
        // An absolute expiry may be in the past. The shard then removes the row only after all operations, so later commands would still
        // find it.
        if commands.split_last().is_some_and(|(_, earlier)| earlier.iter().any(sets_absolute_expiry)) {
            return None;
        }
        let (mut ops, mut values) = (Vec::new(), Vec::new());
        for prefix in refused_prefixes(commands) {
            ops.push(ChangeOp::RefusePrefix { value_bytes: prefix.len() as u32 });
            values.push(prefix);
        }
        let prefixes = ops.len();
        for command in commands {
            push_ops(command, &mut ops, &mut values)?;
        }
        // The shard checks the start of the value only before the first command.
        let may_start_mark = |value: &Bytes| value.starts_with(&MARK[..1]);
        if (commands.iter().any(may_complete_mark) && values[prefixes..].iter().any(may_start_mark))
            || commands.iter().skip_while(|command| !may_store_loose_integer(command)).any(is_add)
            || ops.is_empty()
            || ops.len() > CHANGE_OPS_MAX
            || commands.iter().filter(|it| returns_value(it)).count() > READS_MAX
        {
            return None;
        }
        let condition = match commands {
            [Command::Set(Set { only, .. })] => match only {
                RowCondition::Always => Condition::Always,
                RowCondition::Absent => Condition::Absent,
                RowCondition::Present => Condition::Present,
                RowCondition::Equal(_) | RowCondition::Unequal(_) => return None,
            },
            _ if commands.iter().any(is_conditional) => return None,
            _ => Condition::Always,
        };
        let values = match &values[..] {
            [] => Bytes::new(),
            [only] => only.clone(),
            all if all.iter().map(Bytes::len).sum::<usize>() > VALUE_BYTES_MAX => return None,
            all => all
                .iter()
                .fold(BytesMut::new(), |mut all, one| {
                    all.extend_from_slice(one);
                    all
                })
                .freeze(),
        };
        Some(Self { ops, values, condition })
    }
}

/// Returns whether a shard can apply a command.
pub(crate) fn is_change(command: &Command) -> bool {
    push_ops(command, &mut Vec::new(), &mut Vec::new()).is_some()
}

/// Returns whether the reply of a command contains the value of the row.
fn returns_value(command: &Command) -> bool {
    matches!(command, Command::Get { .. } | Command::Set(Set { returns: SetReply::OldValue, .. }))
}

fn is_add(command: &Command) -> bool {
    matches!(command, Command::Add { .. })
}

/// Returns whether a command may leave a value that Redis does not take for an integer.
fn may_store_loose_integer(command: &Command) -> bool {
    match command {
        Command::Set(Set { value, .. }) => integer(value).is_none(),
        _ => matches!(command, Command::Append { .. }),
    }
}

/// Returns the starts of the values to which the shard must not apply the commands.
fn refused_prefixes(commands: &[Command]) -> impl Iterator<Item = Bytes> {
    let of_integers = if commands.iter().any(is_add) { &LOOSE_INTEGER_PREFIXES[..] } else { &[] };
    collection_prefix(commands).into_iter().chain(of_integers.iter().map(|prefix| Bytes::from_static(prefix)))
}

/// Returns the start of the collections to which the shard must not apply the commands.
fn collection_prefix(commands: &[Command]) -> Option<Bytes> {
    if commands.iter().any(may_complete_mark) {
        return Some(Bytes::from_static(&MARK[..1]));
    }
    if commands.iter().any(needs_string) {
        return Some(Bytes::from_static(&MARK));
    }
    // The row of a hash in a tree may have the expiry of its last field instead of that of its key.
    let changes_expiry = |command: &Command| matches!(command, Command::Expire { .. } | Command::Persist { .. });
    commands.iter().any(changes_expiry).then(|| CollectionType::Hash.tree_prefix().freeze())
}

/// Returns whether a command can turn a short string into one that starts with [`MARK`], which must be refused.
fn may_complete_mark(command: &Command) -> bool {
    matches!(command, Command::Append { value, .. } if (0..MARK.len()).any(|at| value.starts_with(&MARK[at..])))
}

/// Returns whether the shard must check that the row is a string, because the operations of the command would also change a collection.
fn needs_string(command: &Command) -> bool {
    match command {
        Command::Append { .. } | Command::Set(Set { returns: SetReply::OldValue, .. }) => true,
        Command::Get { then, .. } => *then != AfterGet::Keep,
        _ => false,
    }
}

fn sets_absolute_expiry(command: &Command) -> bool {
    matches!(
        command,
        Command::Get { then: AfterGet::Expire(Expiry::At { .. }), .. }
            | Command::Set(Set { expiry: Some(Expiry::At { .. }), .. })
            | Command::Expire { expiry: Expiry::At { .. }, .. }
    )
}

fn is_conditional(command: &Command) -> bool {
    matches!(command, Command::Set(Set { only, .. }) if *only != RowCondition::Always)
}

/// Appends the operations for a command. Returns `None` if a shard cannot apply it.
fn push_ops(command: &Command, ops: &mut Vec<ChangeOp>, values: &mut Vec<Bytes>) -> Option<()> {
    let expires = |expiry| ChangeOp::Expire { expiry, only: ExpireIf::Always };
    match command {
        Command::Get { then, .. } => {
            ops.push(ChangeOp::Read);
            match then {
                AfterGet::Keep => {}
                AfterGet::Remove => ops.push(ChangeOp::Remove),
                AfterGet::Expire(expiry) => ops.push(expires(*expiry)),
            }
        }
        Command::Set(Set { value, expiry, returns, .. }) => {
            let expiry = (*expiry)?; // `ChangeOp::Set` removes the expiry, so the shard cannot apply KEEPTTL
            if *returns == SetReply::OldValue {
                ops.push(ChangeOp::Read);
            }
            ops.push(ChangeOp::Set { value_bytes: value.len() as u32 });
            values.push(value.clone());
            if expiry != Expiry::Never {
                ops.push(expires(expiry));
            }
        }
        Command::Add { by, .. } => ops.push(ChangeOp::Add { by: *by }),
        Command::Append { value, .. } => {
            ops.push(ChangeOp::Append { value_bytes: value.len() as u32 });
            values.push(value.clone());
        }
        Command::Remove { keys } if keys.len() == 1 => ops.push(ChangeOp::Remove),
        Command::Expire { expiry, only, requires_expiry: false, .. } => {
            ops.push(ChangeOp::Expire { expiry: *expiry, only: *only });
        }
        Command::Persist { .. } => ops.push(ChangeOp::Expire { expiry: Expiry::Never, only: ExpireIf::Set }),
        _ => return None,
    }
    Some(())
}

/// Computes the replies from the results of the operations and the values that were read. Returns `None` if the response is incomplete.
pub(crate) fn replies(commands: &[Command], results: &[i64], mut values: Bytes) -> Option<Vec<Reply>> {
    let mut results = results.iter().skip(refused_prefixes(commands).count()).copied();
    let mut read = |length: i64| match usize::try_from(length) {
        Err(_) => Some(Reply::Null),
        Ok(length) if length <= values.remaining() => {
            let value = values.split_to(length);
            Some(if CollectionType::of(&value).is_some() { wrong_type() } else { Reply::Bulk(value) })
        }
        Ok(_) => None,
    };
    let reply = |command: &Command| {
        let first = results.next()?;
        match command {
            Command::Get { then, .. } => {
                if *then != AfterGet::Keep {
                    results.next()?;
                }
                read(first)
            }
            Command::Set(Set { expiry, returns, .. }) => {
                if *returns == SetReply::OldValue {
                    results.next()?;
                }
                if *expiry != Some(Expiry::Never) {
                    results.next()?;
                }
                match returns {
                    SetReply::Status => Some(Reply::OK),
                    SetReply::Integer => Some(Reply::from_bool(true)),
                    SetReply::OldValue => read(first),
                }
            }
            _ => Some(Reply::Int(first)),
        }
    };
    commands.iter().map(reply).collect()
}

/// Returns whether the row's value does not allow a change. An evaluation of the commands returns the error text of Redis.
pub(crate) fn is_refused_by_value(failure: &Failure) -> bool {
    matches!(failure, Failure::Refusal { code: RefusalCode::Conflict | RefusalCode::ValueTooLarge, .. })
}

/// Returns the reply to a SET whose condition failed. Returns `None` for a SET that replies with the old value, because the node's error
/// response does not contain that value.
pub(crate) fn condition_failed(commands: &[Command]) -> Option<Reply> {
    match commands {
        [Command::Set(Set { returns: SetReply::Status, .. })] => Some(Reply::Null),
        [Command::Set(Set { returns: SetReply::Integer, .. })] => Some(Reply::from_bool(false)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::command::tests::parsed;
    use super::*;
    use crate::storage::rows::{Row, RowSet};
    use shkv_proto::message::NEVER;

    const NOW: u64 = 1_000_000;

    /// Applies the operations to a row in memory, as a shard does.
    fn apply(changes: &Changes, row: &mut Option<(Bytes, u64)>) -> (Vec<i64>, Bytes) {
        let (mut values, mut read) = (changes.values.clone(), BytesMut::new());
        let results = changes.ops.iter().map(|op| match *op {
            ChangeOp::Set { value_bytes } => {
                let before = row.replace((values.split_to(value_bytes as usize), NEVER));
                i64::from(before.is_some())
            }
            ChangeOp::Add { by } => {
                let (before, expires) = row.take().unwrap_or((Bytes::from_static(b"0"), NEVER));
                let sum = std::str::from_utf8(&before).unwrap().parse::<i64>().unwrap() + by;
                *row = Some((sum.to_string().into(), expires));
                sum
            }
            ChangeOp::Append { value_bytes } => {
                let (before, expires) = row.take().unwrap_or((Bytes::new(), NEVER));
                let after = [before, values.split_to(value_bytes as usize)].concat();
                let length = after.len() as i64;
                *row = Some((after.into(), expires));
                length
            }
            ChangeOp::RefusePrefix { value_bytes } => {
                let prefix = values.split_to(value_bytes as usize);
                assert!(prefix.starts_with(&MARK) || LOOSE_INTEGER_PREFIXES.contains(&&prefix[..]));
                0
            }
            ChangeOp::Splice { .. } => panic!("no command is translated to a splice"),
            ChangeOp::Remove => i64::from(row.take().is_some()),
            ChangeOp::Expire { expiry, only } => match row {
                Some((_, expires)) if only.allows(*expires, expiry.at(NOW)) => {
                    *expires = expiry.at(NOW);
                    1
                }
                _ => 0,
            },
            ChangeOp::Read => {
                read.extend_from_slice(row.as_ref().map_or(b"", |(value, _)| value));
                row.as_ref().map_or(-1, |(value, _)| value.len() as i64)
            }
        });
        (results.collect(), read.freeze())
    }

    /// A command has the same result whether a shard applies it or [`RowSet`] evaluates it.
    #[test]
    fn shard_and_evaluation_agree() {
        let lines = [
            "GET k",
            "GETDEL k",
            "GETEX k EX 5",
            "GETEX k PERSIST",
            "SET k 5",
            "SET k 6 PX 7",
            "SET k 5 PXAT 1",
            "SET k 8 GET",
            "SETEX k 9 1",
            "GETSET k 10",
            "INCRBY k 4",
            "DECR k",
            "APPEND k 1",
            "DEL k",
            "EXPIRE k 100",
            "EXPIRE k -1",
            "EXPIRE k 50 LT",
            "EXPIRE k 10 NX",
            "PERSIST k",
        ];
        let commands = lines.map(|line| parsed(line).unwrap().unwrap());
        for before in [None, Some((Bytes::from_static(b"7"), NEVER)), Some((Bytes::from_static(b"7"), NOW + 60_000))] {
            for first in &commands {
                for second in &commands {
                    let both = [first.clone(), second.clone()];
                    let mut row = before.clone();
                    let Some(changes) = Changes::from_commands(&both) else {
                        let needs_two_values = returns_value(first) && returns_value(second);
                        let adds_to_text = may_store_loose_integer(first) && is_add(second);
                        assert!(
                            needs_two_values || adds_to_text || sets_absolute_expiry(first),
                            "{first:?} {second:?}"
                        );
                        continue;
                    };
                    let (results, read) = apply(&changes, &mut row);
                    row = row.filter(|(_, expires)| *expires > NOW);
                    let mut rows = RowSet::new(NOW, 0, Default::default());
                    let state = rows.states.entry(Bytes::from_static(b"k")).or_default();
                    state.row = before.clone().map(|(value, expires)| Row { value, expires });
                    let expected: Vec<Reply> = both.iter().map(|command| rows.run(command)).collect();
                    assert_eq!(replies(&both, &results, read), Some(expected), "{first:?} {second:?} {before:?}");
                    let after = rows.states[&b"k"[..]].row.clone().map(|row| (row.value, row.expires));
                    assert_eq!(row, after, "{first:?} {second:?} {before:?}");
                }
            }
        }
    }

    #[test]
    fn commands_that_a_shard_cannot_apply_are_not_translated() {
        for line in [
            "STRLEN k",
            "SET k 1 KEEPTTL",
            "SET k 1 IFEQ 2",
            "DELEX k IFEQ 2",
            "DEL k l",
            "MGET k",
            "EXPIRE k 5 XX LT",
            "INCRBYFLOAT k 1",
        ] {
            assert_eq!(Changes::from_commands(&[parsed(line).unwrap().unwrap()]), None, "{line}");
        }
        let command = |line| parsed(line).unwrap().unwrap();
        assert_eq!(
            Changes::from_commands(&[command("SET k 1 NX"), command("INCR k")]),
            None,
            "a request has one condition"
        );
        assert_eq!(Changes::from_commands(&vec![command("INCR k"); CHANGE_OPS_MAX + 1]), None);
        let guarded = Changes::from_commands(&[command("APPEND k 1")]).unwrap();
        assert_eq!((guarded.ops.len(), &guarded.values[..]), (2, &b"\xffshkv1"[..]));
        assert_eq!(Changes::from_commands(&[command("SET k 1 NX EX 5")]).unwrap().condition, Condition::Absent);
        assert_eq!(condition_failed(&[command("SETNX k 1")]), Some(Reply::Int(0)));
        assert_eq!(condition_failed(&[command("SET k 1 NX")]), Some(Reply::Null));
        assert_eq!(condition_failed(&[command("SET k 1 NX GET")]), None);
    }
}

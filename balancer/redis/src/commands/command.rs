//! Parsed commands that read and write rows. Their arguments are valid, so later stages need not check them. Pure.

use super::collections::CollectionCommand;
use super::collections::field_expiry::FieldExpiryOp;
use super::extra::ExtraCommand;
use super::stream::StreamCommand;
use crate::resp::arguments::{Arguments, syntax_error, wrong_argument_count};
use crate::resp::reply::Reply;
use crate::script::ScriptCall;
use crate::storage::encoding::MARK;
use crate::storage::listing::Listing;
use crate::storage::rows::{Message, Row};
use bytes::Bytes;
use shkv_proto::limits::VALUE_BYTES_MAX;
use shkv_proto::message::{ExpireIf, Expiry};

/// A command that can be part of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Command {
    /// GET, GETDEL, GETEX.
    Get { key: Bytes, then: AfterGet },
    /// SET, SETNX, SETEX, PSETEX, GETSET.
    Set(Set),
    /// INCR, DECR, INCRBY, DECRBY.
    Add { key: Bytes, by: i64 },
    /// INCRBYFLOAT.
    AddFloat { key: Bytes, by: Bytes },
    /// APPEND.
    Append { key: Bytes, value: Bytes },
    /// STRLEN.
    Length { key: Bytes },
    /// GETRANGE: the bytes from `first` to `last`, inclusive. Negative positions count from the end.
    GetRange { key: Bytes, first: i64, last: i64 },
    /// SETRANGE.
    SetRange { key: Bytes, at: usize, value: Bytes },
    /// MGET.
    GetMany { keys: Vec<Bytes> },
    /// MSET, MSETNX.
    SetMany { rows: Vec<(Bytes, Bytes)>, only_absent: bool },
    /// DEL, UNLINK.
    Remove { keys: Vec<Bytes> },
    /// DELIFEQ, and DELEX with a condition.
    RemoveIf { key: Bytes, only: RowCondition },
    /// EXISTS, TOUCH.
    Count { keys: Vec<Bytes> },
    /// TYPE.
    Type { key: Bytes },
    /// MEMORY USAGE.
    MemoryUsage { key: Bytes },
    /// RENAME, RENAMENX.
    Rename { from: Bytes, to: Bytes, only_absent: bool },
    /// COPY.
    Copy { from: Bytes, to: Bytes, replaces: bool },
    /// EXPIRE, PEXPIRE, EXPIREAT, PEXPIREAT. With `requires_expiry`, a row without an expiry is not changed, even if `only` allows it.
    Expire { key: Bytes, expiry: Expiry, only: ExpireIf, requires_expiry: bool },
    /// TTL, PTTL, EXPIRETIME, PEXPIRETIME.
    TimeLeft { key: Bytes, is_ms: bool, is_absolute: bool },
    /// PERSIST.
    Persist { key: Bytes },
    /// Commands on hashes, sets, sorted sets and lists.
    Collection(CollectionCommand),
    /// Commands on the expiry of the fields of a hash. Unlike other commands on collections, they always depend on the time.
    FieldExpiry { key: Bytes, op: FieldExpiryOp },
    /// Commands on bitmaps, HyperLogLogs and geospatial indexes; SORT, LCS, OBJECT, DUMP, RESTORE.
    Extra(ExtraCommand),
    /// Commands on streams.
    Stream(StreamCommand),
    /// EVAL and its variants.
    Script(ScriptCall),
    /// KEYS, SCAN, RANDOMKEY, DBSIZE and PUBSUB in a transaction.
    Listing(Listing),
    /// PUBLISH, SPUBLISH.
    Publish(Message),
    /// TIME in a transaction: a microsecond of its own, near the time by which its rows expire.
    Time,
    /// The first half of a copy to another database. The reply is null, or the value, the expiry and the lead of
    /// the shard clock.
    Export { key: Bytes },
    /// The second half of such a copy.
    Import { key: Bytes, row: Row, clock_lead_ms: i64, replaces: bool },
    /// A reply that is computed before the transaction is executed, such as the reply to PING between MULTI and EXEC.
    Reply(Reply),
}

/// What happens to a row after GET.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AfterGet {
    /// It is unchanged.
    Keep,
    /// It is removed.
    Remove,
    /// It receives this expiry.
    Expire(Expiry),
}

/// Arguments of SET and its variants.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Set {
    /// The key.
    pub(crate) key: Bytes,
    /// The value.
    pub(crate) value: Bytes,
    /// Condition on the row before the write.
    pub(crate) only: RowCondition,
    /// New expiry; `None` keeps the current one.
    pub(crate) expiry: Option<Expiry>,
    /// Form of the reply.
    pub(crate) returns: SetReply,
}

/// A condition that a row must satisfy; otherwise the command has no effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RowCondition {
    /// No condition.
    Always,
    /// The row is absent.
    Absent,
    /// The row exists.
    Present,
    /// The row has this value.
    Equal(Bytes),
    /// The row has another value or is absent.
    Unequal(Bytes),
}

/// The form of the reply to a SET.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SetReply {
    /// `OK`, or null if the condition failed.
    Status,
    /// 1, or 0 if the condition failed.
    Integer,
    /// The previous value.
    OldValue,
}

impl Command {
    /// Calls `visit` with each key, in the order of the arguments.
    pub(crate) fn each_key(&self, mut visit: impl FnMut(&Bytes)) {
        match self {
            Self::Get { key, .. }
            | Self::Set(Set { key, .. })
            | Self::Add { key, .. }
            | Self::AddFloat { key, .. }
            | Self::Append { key, .. }
            | Self::Length { key }
            | Self::GetRange { key, .. }
            | Self::SetRange { key, .. }
            | Self::Type { key }
            | Self::MemoryUsage { key }
            | Self::RemoveIf { key, .. }
            | Self::Expire { key, .. }
            | Self::TimeLeft { key, .. }
            | Self::FieldExpiry { key, .. }
            | Self::Export { key }
            | Self::Import { key, .. }
            | Self::Persist { key } => visit(key),
            Self::Extra(command) => command.keys.iter().for_each(visit),
            Self::Script(script) => script.keys.iter().for_each(visit),
            Self::GetMany { keys } | Self::Remove { keys } | Self::Count { keys } => keys.iter().for_each(visit),
            Self::SetMany { rows, .. } => rows.iter().for_each(|(key, _)| visit(key)),
            Self::Rename { from, to, .. } | Self::Copy { from, to, .. } => {
                visit(from);
                visit(to);
            }
            Self::Collection(command) => command.each_key(visit),
            Self::Stream(command) => command.each_key(visit),
            Self::Listing(_) | Self::Publish(_) | Self::Time | Self::Reply(_) => {}
        }
    }

    /// Returns the key if the command has exactly one.
    pub(crate) fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Get { key, .. }
            | Self::Set(Set { key, .. })
            | Self::Add { key, .. }
            | Self::AddFloat { key, .. }
            | Self::Append { key, .. }
            | Self::Length { key }
            | Self::GetRange { key, .. }
            | Self::SetRange { key, .. }
            | Self::Type { key }
            | Self::MemoryUsage { key }
            | Self::RemoveIf { key, .. }
            | Self::Expire { key, .. }
            | Self::TimeLeft { key, .. }
            | Self::FieldExpiry { key, .. }
            | Self::Export { key }
            | Self::Import { key, .. }
            | Self::Persist { key } => Some(key),
            Self::GetMany { keys } | Self::Remove { keys } | Self::Count { keys } => match &keys[..] {
                [only] => Some(only),
                _ => None,
            },
            Self::SetMany { rows, .. } => match &rows[..] {
                [(only, _)] => Some(only),
                _ => None,
            },
            Self::Collection(command) => command.key(),
            Self::Stream(command) => command.key(),
            Self::Rename { .. }
            | Self::Copy { .. }
            | Self::Extra(_)
            | Self::Script(_)
            | Self::Listing(_)
            | Self::Publish(_)
            | Self::Time
            | Self::Reply(_) => None,
        }
    }

    /// Returns whether it may take something from its rows that only its reply has afterwards.
    pub(crate) fn takes(&self) -> bool {
        match self {
            Self::Get { then, .. } => *then == AfterGet::Remove,
            Self::Collection(command) => command.pops(),
            Self::FieldExpiry { op: FieldExpiryOp::Get { expiry, .. }, .. } => {
                *expiry == Some(Expiry::At { unix_ms: 0 })
            }
            Self::Stream(StreamCommand::Read(_)) | Self::Script(_) => self.writes(),
            _ => false,
        }
    }

    /// Returns whether the command may change a row or publish a message.
    pub(crate) fn writes(&self) -> bool {
        match self {
            Self::Get { then, .. } => *then != AfterGet::Keep,
            Self::Collection(command) => command.writes(),
            Self::FieldExpiry { op, .. } => op.writes(),
            Self::Extra(command) => command.writes(),
            Self::Stream(command) => command.writes(),
            Self::Script(script) => script.writes,
            Self::Length { .. }
            | Self::GetRange { .. }
            | Self::GetMany { .. }
            | Self::Count { .. }
            | Self::Type { .. }
            | Self::MemoryUsage { .. }
            | Self::TimeLeft { .. }
            | Self::Listing(_)
            | Self::Time
            | Self::Export { .. }
            | Self::Reply(_) => false,
            Self::Set(_)
            | Self::Add { .. }
            | Self::AddFloat { .. }
            | Self::Append { .. }
            | Self::SetRange { .. }
            | Self::SetMany { .. }
            | Self::Remove { .. }
            | Self::RemoveIf { .. }
            | Self::Rename { .. }
            | Self::Copy { .. }
            | Self::Expire { .. }
            | Self::Publish(_)
            | Self::Import { .. }
            | Self::Persist { .. } => true,
        }
    }

    /// Parses the arguments of the command `name`, which is in upper case. Returns `None` if it is another kind of command.
    ///
    /// # Errors
    /// The arguments are invalid. Errors that Redis also has use its text, because clients match on it.
    pub(crate) fn parse(name: &str, arguments: &[Bytes]) -> Result<Option<Self>, Reply> {
        let mut rest = Arguments::new(name, arguments);
        let command = match name {
            "GET" => Self::Get { key: rest.key()?, then: AfterGet::Keep },
            "SET" => Self::Set(set(&mut rest)?),
            "GETDEL" => Self::Get { key: rest.key()?, then: AfterGet::Remove },
            "GETEX" => getex(&mut rest)?,
            "SETNX" => {
                let (key, value) = (rest.key()?, rest.next()?);
                let (only, returns) = (RowCondition::Absent, SetReply::Integer);
                Self::Set(Set { key, value, only, expiry: Some(Expiry::Never), returns })
            }
            "SETEX" | "PSETEX" => {
                let (key, time) = (rest.key()?, rest.integer()?);
                let expiry = Some(rest.expiry(time, name == "SETEX", false)?);
                Self::Set(Set {
                    key,
                    value: rest.next()?,
                    only: RowCondition::Always,
                    expiry,
                    returns: SetReply::Status,
                })
            }
            "GETSET" => {
                let (key, value) = (rest.key()?, rest.next()?);
                let (only, returns) = (RowCondition::Always, SetReply::OldValue);
                Self::Set(Set { key, value, only, expiry: Some(Expiry::Never), returns })
            }
            "INCR" => Self::Add { key: rest.key()?, by: 1 },
            "DECR" => Self::Add { key: rest.key()?, by: -1 },
            "INCRBY" => Self::Add { key: rest.key()?, by: rest.integer()? },
            "DECRBY" => {
                let (key, by) = (rest.key()?, rest.integer()?);
                Self::Add { key, by: by.checked_neg().ok_or_else(|| Reply::error("decrement would overflow"))? }
            }
            "INCRBYFLOAT" => Self::AddFloat { key: rest.key()?, by: rest.next()? },
            "APPEND" => Self::Append { key: rest.key()?, value: rest.next()? },
            "STRLEN" => Self::Length { key: rest.key()? },
            "GETRANGE" | "SUBSTR" => Self::GetRange { key: rest.key()?, first: rest.integer()?, last: rest.integer()? },
            "SETRANGE" => {
                let (key, at) = (rest.key()?, rest.integer()?);
                let at = usize::try_from(at).map_err(|_| Reply::error("offset is out of range"))?;
                Self::SetRange { key, at, value: rest.next()? }
            }
            "MGET" => Self::GetMany { keys: rest.keys()? },
            "MSET" | "MSETNX" => {
                let mut rows = vec![(rest.key()?, rest.next()?)];
                while !rest.is_empty() {
                    rows.push((rest.key()?, rest.next()?));
                }
                Self::SetMany { rows, only_absent: name == "MSETNX" }
            }
            "DEL" | "UNLINK" => Self::Remove { keys: rest.keys()? },
            "DELIFEQ" => Self::RemoveIf { key: rest.key()?, only: RowCondition::Equal(rest.next()?) },
            "DELEX" => match (rest.key()?, rest.option().as_deref()) {
                (key, None) => Self::Remove { keys: vec![key] },
                (key, Some("IFEQ")) => Self::RemoveIf { key, only: RowCondition::Equal(rest.next()?) },
                (key, Some("IFNE")) => Self::RemoveIf { key, only: RowCondition::Unequal(rest.next()?) },
                _ => return Err(syntax_error()),
            },
            "EXISTS" | "TOUCH" => Self::Count { keys: rest.keys()? },
            "TYPE" => Self::Type { key: rest.key()? },
            "MEMORY" if rest.peek().as_deref() == Some("USAGE") => {
                rest.option();
                let key = rest.key()?;
                if rest.peek().as_deref() == Some("SAMPLES") {
                    rest.option();
                    rest.integer()?;
                }
                Self::MemoryUsage { key }
            }
            "RENAME" | "RENAMENX" => {
                Self::Rename { from: rest.key()?, to: rest.key()?, only_absent: name == "RENAMENX" }
            }
            "COPY" => match copy(&mut rest)? {
                Some(copy) => copy,
                None => return Ok(None),
            },
            "EXPIRE" | "PEXPIRE" | "EXPIREAT" | "PEXPIREAT" => expire(&mut rest)?,
            "TTL" | "PTTL" | "EXPIRETIME" | "PEXPIRETIME" => {
                Self::TimeLeft { key: rest.key()?, is_ms: name.starts_with('P'), is_absolute: name.ends_with("TIME") }
            }
            "PERSIST" => Self::Persist { key: rest.key()? },
            "PUBLISH" | "SPUBLISH" => return Ok(Some(Self::Publish(Message::parse(name, arguments)?))),
            _ if let Some((key, op)) = FieldExpiryOp::parse(name, arguments)? => {
                return Ok(Some(Self::FieldExpiry { key, op }));
            }
            _ if let Some(command) = ExtraCommand::parse(name, arguments)? => return Ok(Some(Self::Extra(command))),
            _ if let Some(command) = StreamCommand::parse(name, arguments)? => {
                return Ok((!command.blocks()).then_some(Self::Stream(command))); // see `BlockingCommand`
            }
            _ => return Ok(CollectionCommand::parse(name, arguments)?.map(Self::Collection)),
        };
        if !rest.is_empty() {
            return Err(wrong_argument_count(name));
        }
        if let Self::Set(Set { value, .. }) = &command {
            check_string(value)?;
        } else if let Self::SetMany { rows, .. } = &command {
            rows.iter().try_for_each(|(_, value)| check_string(value))?;
        }
        Ok(Some(command))
    }
}

/// Checks that a value can be stored as a string: every reader takes one with [`MARK`] for a collection.
pub(crate) fn check_string(value: &[u8]) -> Result<(), Reply> {
    if value.starts_with(&MARK) {
        return Err(Reply::error("a string cannot start with \\xffshkv, which marks collections; encode the value"));
    }
    Ok(())
}

fn set(rest: &mut Arguments<'_>) -> Result<Set, Reply> {
    let (key, value) = (rest.key()?, rest.next()?);
    let mut set =
        Set { key, value, only: RowCondition::Always, expiry: Some(Expiry::Never), returns: SetReply::Status };
    let mut has_expiry = false;
    while let Some(option) = rest.option() {
        match &option[..] {
            "NX" if matches!(set.only, RowCondition::Always | RowCondition::Absent) => set.only = RowCondition::Absent,
            "XX" if matches!(set.only, RowCondition::Always | RowCondition::Present) => {
                set.only = RowCondition::Present;
            }
            "IFEQ" if set.only == RowCondition::Always => set.only = RowCondition::Equal(rest.next()?),
            "IFNE" if set.only == RowCondition::Always => set.only = RowCondition::Unequal(rest.next()?),
            "GET" => set.returns = SetReply::OldValue,
            "KEEPTTL" if !has_expiry => (set.expiry, has_expiry) = (None, true),
            "EX" | "PX" | "EXAT" | "PXAT" if !has_expiry => {
                (set.expiry, has_expiry) = (Some(rest.expiry_option(&option)?), true);
            }
            _ => return Err(syntax_error()),
        }
    }
    Ok(set)
}

fn getex(rest: &mut Arguments<'_>) -> Result<Command, Reply> {
    let key = rest.key()?;
    let then = match rest.option().as_deref() {
        None => AfterGet::Keep,
        Some("PERSIST") => AfterGet::Expire(Expiry::Never),
        Some(option @ ("EX" | "PX" | "EXAT" | "PXAT")) => AfterGet::Expire(rest.expiry_option(option)?),
        Some(_) => return Err(syntax_error()),
    };
    if rest.is_empty() { Ok(Command::Get { key, then }) } else { Err(syntax_error()) }
}

/// Parses COPY. Returns `None` if it has the option `DB`: then [`super::keys`] parses and executes it.
fn copy(rest: &mut Arguments<'_>) -> Result<Option<Command>, Reply> {
    let (from, to) = (rest.key()?, rest.key()?);
    let mut replaces = false;
    while let Some(option) = rest.option() {
        match &option[..] {
            "REPLACE" => replaces = true,
            "DB" => return Ok(None),
            _ => return Err(syntax_error()),
        }
    }
    if from == to {
        return Err(Reply::error("source and destination objects are the same"));
    }
    Ok(Some(Command::Copy { from, to, replaces }))
}

fn expire(rest: &mut Arguments<'_>) -> Result<Command, Reply> {
    let (key, time) = (rest.key()?, rest.integer()?);
    let (is_ms, is_absolute) = (rest.name.starts_with('P'), rest.name.ends_with("AT"));
    let ms = if is_ms { Some(time) } else { time.checked_mul(1_000) };
    let invalid_expiry = || Reply::error(format_args!("invalid expire time in '{}' command", rest.name.to_lowercase()));
    let expiry = match ms.ok_or_else(invalid_expiry)? {
        ..=0 => Expiry::At { unix_ms: 1 }, // in the past: the row is removed at once
        ms if is_absolute => Expiry::At { unix_ms: ms as u64 },
        ms if ms > i64::MAX / 2 => return Err(invalid_expiry()),
        ms => Expiry::After { ms: ms as u64 },
    };
    let (only, requires_expiry) = expire_condition(std::iter::from_fn(|| rest.option()))?;
    Ok(Command::Expire { key, expiry, only, requires_expiry })
}

/// Parses the options NX, XX, GT and LT. Returns the condition, and whether an expiry must exist in addition.
pub(crate) fn expire_condition(options: impl Iterator<Item = String>) -> Result<(ExpireIf, bool), Reply> {
    let (mut only, mut requires_expiry) = (ExpireIf::Always, false);
    for option in options {
        let next = match &option[..] {
            "NX" => ExpireIf::Unset,
            "XX" => ExpireIf::Set,
            "GT" => ExpireIf::Later,
            "LT" => ExpireIf::Sooner,
            _ => return Err(Reply::error(format_args!("Unsupported option {option}"))),
        };
        only = match (only, next) {
            (ExpireIf::Always, next) => next,
            (before, next) if before == next => next,
            (ExpireIf::Unset, _) | (_, ExpireIf::Unset) => {
                return Err(Reply::error("NX and XX, GT or LT options at the same time are not compatible"));
            }
            (ExpireIf::Set, next) | (next, ExpireIf::Set) => {
                requires_expiry = true;
                next
            }
            _ => return Err(Reply::error("GT and LT options at the same time are not compatible")),
        };
    }
    Ok((only, requires_expiry))
}

/// Returns the error for a value that would exceed the maximum size.
pub(crate) fn too_long() -> Reply {
    Reply::error(format_args!("string exceeds maximum allowed size ({VALUE_BYTES_MAX} bytes)"))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use shkv_proto::limits::KEY_BYTES_MAX;

    /// Parses a command whose words are separated by single spaces.
    pub(crate) fn parsed(line: &str) -> Result<Option<Command>, Reply> {
        let mut words = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes()));
        let name = words.next().unwrap();
        Command::parse(std::str::from_utf8(&name).unwrap(), &words.collect::<Vec<_>>())
    }

    #[test]
    fn invalid_arguments_have_the_error_texts_of_redis() {
        for (line, error) in [
            ("GET", "ERR wrong number of arguments for 'get' command"),
            ("GET a b", "ERR wrong number of arguments for 'get' command"),
            ("MSET a 1 b", "ERR wrong number of arguments for 'mset' command"),
            ("SET a 1 NX XX", "ERR syntax error"),
            ("SET a 1 NX IFEQ 2", "ERR syntax error"),
            ("SET a 1 IFEQ 2 IFNE 3", "ERR syntax error"),
            ("DELEX a NX", "ERR syntax error"),
            ("DELEX a IFEQ 1 IFNE 2", "ERR wrong number of arguments for 'delex' command"),
            ("SET a 1 EX", "ERR syntax error"),
            ("SET a 1 EX 1 PX 1", "ERR syntax error"),
            ("SET a 1 KEEPTTL EX 1", "ERR syntax error"),
            ("SET a 1 EX 0", "ERR invalid expire time in 'set' command"),
            ("SET a 1 EX 9223372036854775807", "ERR invalid expire time in 'set' command"),
            ("SET a 1 EX x", "ERR value is not an integer or out of range"),
            ("SETEX a -1 b", "ERR invalid expire time in 'setex' command"),
            ("GETEX a EX 1 PERSIST", "ERR syntax error"),
            ("DECRBY a -9223372036854775808", "ERR decrement would overflow"),
            ("SETRANGE a -1 b", "ERR offset is out of range"),
            ("EXPIRE a 1 NX GT", "ERR NX and XX, GT or LT options at the same time are not compatible"),
            ("EXPIRE a 1 LT GT", "ERR GT and LT options at the same time are not compatible"),
            ("EXPIRE a 1 AB", "ERR Unsupported option AB"),
            ("EXPIRE a 9223372036854775807", "ERR invalid expire time in 'expire' command"),
            ("COPY a a", "ERR source and destination objects are the same"),
            ("GET ", "ERR the key is empty; a key has 1 to 4096 bytes"),
        ] {
            assert_eq!(parsed(line), Err(Reply::Error(error.into())), "{line}");
        }
        let long = format!("GET {}", "k".repeat(KEY_BYTES_MAX + 1));
        assert_eq!(parsed(&long), Err(Reply::Error("ERR the key is 4097 bytes; the limit is 4096".into())));
        assert_eq!(parsed("NOSUCH a b"), Ok(None));
    }

    #[test]
    fn options_have_any_order_and_case() {
        let a = parsed("SET k v px 5 get XX").unwrap().unwrap();
        assert_eq!(a, parsed("SET k v xx GET PX 5").unwrap().unwrap());
        let Command::Set(set) = a else { panic!("not parsed as SET") };
        assert_eq!(
            (set.only, set.returns, set.expiry),
            (RowCondition::Present, SetReply::OldValue, Some(Expiry::After { ms: 5 }))
        );
        let Some(Command::Expire { only, requires_expiry, .. }) = parsed("EXPIRE k 5 XX LT").unwrap() else {
            panic!("not parsed as EXPIRE")
        };
        assert_eq!((only, requires_expiry), (ExpireIf::Sooner, true));
    }
}

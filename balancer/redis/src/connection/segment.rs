//! Adjacent commands of a pipeline, which are admitted and started together, and what they cost. Pure.

use crate::commands::command::{AfterGet, Command};
use crate::commands::evaluate::{as_timed_put, needs_row};
use crate::executor::{Transaction, key_id};
use crate::monitoring::Call;
use crate::resp::reply::{Protocol, Reply};
use crate::tracking::Tracker;
use bytes::Bytes;
use shkv_net::flow_control::{COST_BYTES, WorkClass};
use shkv_proto::access::Caller;
use shkv_proto::limits::CREDIT_REQUESTS;
use std::sync::Arc;

/// Maximum number of commands that are started together.
const SEGMENT_COMMANDS_MAX: usize = 256;
/// The least to which that falls while many connections wait for admission.
const SEGMENT_COMMANDS_MIN: usize = 16;
/// Cost within which each of those connections should get a turn. A client's timeout starts again at
/// each reply, so short turns keep it from repeating its pipeline.
const CYCLE_COST: u64 = 49_152;
/// Maximum number of pending commands of a connection behind which others are started.
pub(super) const PENDING_MAX: usize = CREDIT_REQUESTS as usize;
/// The same for small `SET`s, whose time and replies are known beforehand. A connection commits one batch in a round trip.
const PENDING_SETS_MAX: usize = 5_120;
/// Maximum bytes of the key and the value of such a `SET`.
const SMALL_SET_BYTES_MAX: usize = 1 << 10;
/// Cost of the requests and the system calls that a segment's commands share.
const SEGMENT_COST: u64 = 4;

/// A command that was read.
#[derive(Clone, Debug)]
pub(super) enum Entry {
    /// A command whose reply is known.
    Reply(Reply),
    /// A command on rows.
    Command(Command),
    /// EXEC.
    Exec(Transaction),
}

impl Entry {
    pub(super) fn commands(&self) -> &[Command] {
        match self {
            Self::Reply(_) => &[],
            Self::Command(command) => std::slice::from_ref(command),
            Self::Exec(transaction) => &transaction.commands,
        }
    }

    pub(super) fn writes(&self) -> bool {
        self.commands().iter().any(Command::writes)
    }

    pub(super) fn is_reply(&self) -> bool {
        matches!(self, Self::Reply(_))
    }

    pub(super) fn key_of_get(&self) -> Option<&Bytes> {
        if let Self::Command(Command::Get { key, then: AfterGet::Keep }) = self { Some(key) } else { None }
    }

    fn is_small_set(&self) -> bool {
        let Self::Command(command @ Command::Set(set)) = self else { return false };
        class_of(command) == WorkClass::Write && set.key.len() + set.value.len() <= SMALL_SET_BYTES_MAX
    }
}

fn class_of(command: &Command) -> WorkClass {
    match command {
        Command::Script(_) => WorkClass::Script,
        Command::Get { then: AfterGet::Keep, .. } | Command::GetMany { .. } => WorkClass::Read,
        Command::Set(_) if !needs_row(command) || as_timed_put(command).is_some() => WorkClass::Write,
        _ => WorkClass::Command,
    }
}

/// Adjacent commands that were read but not started. They have the same caller, database, protocol version and tracking.
#[derive(Debug, Default)]
pub(super) struct Segment {
    pub(super) caller: Caller,
    pub(super) database: usize,
    /// `None` if the replies are not sent.
    pub(super) protocol: Option<Protocol>,
    /// `None` while tracking is off. Otherwise even `GET`s go through the executor.
    pub(super) tracker: Option<Arc<Tracker>>,
    /// Whether the client may cache what the commands read.
    pub(super) is_caching: bool,
    pub(super) entries: Vec<Entry>,
    /// The record of each entry, until the entries are started.
    pub(super) calls: Vec<Call>,
    /// Bytes of the commands since the last admission. They include those of an open `MULTI` block.
    pub(super) bytes: usize,
}

impl Segment {
    /// Returns whether the commands should be started before another one is added, if `queued` connections wait.
    pub(super) fn is_full(&self, queued: usize) -> bool {
        let count = self.entries.len();
        let cost_of_each = || self.entries[count - 1].commands().last().map_or(0, |command| class_of(command).cost());
        count >= SEGMENT_COMMANDS_MAX
            || (count >= SEGMENT_COMMANDS_MIN && (count * queued) as u64 * cost_of_each() >= CYCLE_COST)
    }

    pub(super) fn commands(&self) -> impl DoubleEndedIterator<Item = &Command> {
        self.entries.iter().flat_map(Entry::commands)
    }

    pub(super) fn writes(&self) -> bool {
        self.commands().any(Command::writes)
    }

    /// Returns the ids of the keys that its writes name.
    pub(super) fn written_keys(&self) -> Vec<u64> {
        let mut keys = Vec::new();
        for command in self.commands().filter(|command| command.writes()) {
            command.each_key(|key| keys.push(key_id(self.database, key)));
        }
        keys
    }

    /// Returns the class of its most expensive command, and the cost of all, with replies of `reply_bytes`.
    pub(super) fn work(&self, reply_bytes: usize) -> (WorkClass, u64) {
        let shared = SEGMENT_COST + ((self.bytes + reply_bytes) / COST_BYTES) as u64;
        self.commands().fold((WorkClass::Read, shared), |(highest, cost), command| {
            let class = class_of(command);
            // Each further key can be a read of the disk.
            let mut keys = 0_u64;
            command.each_key(|_| keys += 1);
            (highest.max(class), cost + class.cost() + keys.saturating_sub(1))
        })
    }

    /// Returns whether it may start behind this number of pending commands of its connection.
    pub(super) fn fits_behind(&self, pending: usize) -> bool {
        pending < PENDING_MAX || (pending < PENDING_SETS_MAX && self.entries.iter().all(Entry::is_small_set))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::command::tests::parsed;

    #[test]
    fn keys_of_one_command_cost_as_much_as_gets() {
        let cost = |lines: &[&str]| {
            let entries = lines.iter().map(|line| Entry::Command(parsed(line).unwrap().unwrap())).collect();
            Segment { entries, ..Segment::default() }.work(0).1
        };
        assert_eq!(cost(&["MGET a b c"]), cost(&["GET a", "GET b", "GET c"]));
        assert_eq!(cost(&["EXISTS a b c"]), cost(&["EXISTS a"]) + 2);
    }

    #[test]
    fn flags_agree_with_the_cost_of_commands() {
        for (name, flags, forms) in crate::commands::table::tests::samples() {
            let contrary = if flags.contains(&"write") { WorkClass::Read } else { WorkClass::Write };
            assert!(forms.iter().any(|command| class_of(command) != contrary), "{name}");
        }
    }

    #[test]
    fn turns_get_shorter_with_waiting_connections_and_cost() {
        let length = |line, queued| {
            let mut segment = Segment::default();
            while !segment.is_full(queued) {
                segment.entries.push(Entry::Command(parsed(line).unwrap().unwrap()));
            }
            segment.entries.len()
        };
        assert_eq!([0, 200, 2_000].map(|queued| length("INCR a", queued)), [256, 31, 16]);
        assert_eq!([0, 200, 2_000].map(|queued| length("GET a", queued)), [256, 246, 25]);
    }
}

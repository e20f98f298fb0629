//! Evaluates commands on rows in memory: computes the changed rows and the replies. Pure.

use super::command::{AfterGet, Command, RowCondition, Set, SetReply, check_string, too_long};
use crate::resp::arguments::not_an_integer;
use crate::resp::numbers::{self, SumError, integer};
use crate::resp::reply::Reply;
use crate::storage::encoding::CollectionType;
use crate::storage::footprint::{Footprint, Validity};
use crate::storage::rows::{Row, RowSet, check_same_clock};
use bytes::{Bytes, BytesMut};
use shkv_proto::limits::VALUE_BYTES_MAX;
use shkv_proto::message::{ExpireIf, Expiry, NEVER};

/// What a command costs besides its rows, expressed as processed bytes.
const COMMAND_BYTES: usize = 1 << 10;

/// Returns whether a command needs its rows, or the time of their shards.
pub(crate) fn needs_row(command: &Command) -> bool {
    !matches!(
        command,
        Command::Set(Set { only: RowCondition::Always, returns: SetReply::Status, expiry: Some(Expiry::Never), .. })
            | Command::SetMany { only_absent: false, .. }
    )
}

/// Returns a SET with a time to live that does not depend on its row. Reading that row could take a page from the disk.
pub(crate) fn as_timed_put(command: &Command) -> Option<(&Set, Expiry)> {
    let Command::Set(set @ Set { only: RowCondition::Always, returns: SetReply::Status, .. }) = command else {
        return None;
    };
    set.expiry.filter(|expiry| matches!(expiry, Expiry::After { .. })).map(|expiry| (set, expiry))
}

/// Parses and executes a command of a script.
fn run_nested(rows: &mut RowSet, words: &[Bytes], may_write: bool) -> Reply {
    match super::nested::parse_words(words, rows.database) {
        Ok(Command::Script(_)) => Reply::error("This Redis command is not allowed from script"),
        Ok(command) if command.writes() && !may_write => {
            Reply::error("Write commands are not allowed from read-only scripts.")
        }
        Ok(command) => match (rows.run(&command), &command) {
            (Reply::Int(_), Command::Publish(message)) => Reply::Int(rows.receivers(message)),
            (reply, _) => reply,
        },
        Err(reply) => reply,
    }
}

impl RowSet {
    /// Executes a command and returns its reply.
    pub(crate) fn run(&mut self, command: &Command) -> Reply {
        let mut row_bytes = 0;
        command.each_key(|key| {
            row_bytes += self.states.get(key).and_then(|state| state.row.as_ref()).map_or(0, |row| row.value.len());
        });
        if let Some(Footprint { read, written }) = &mut self.footprint {
            match command {
                Command::Script(_) => {} // only the commands that it calls count
                _ if command.writes() => command.each_key(|key| written.extend([key.clone()])),
                _ => command.each_key(|key| read.extend([(key.clone(), Validity::default())])),
            }
        }
        self.effect = self.effect.max(command.effect());
        self.may_remove_parts |= command.may_remove_part();
        let mut reply = self.evaluate(command).unwrap_or_else(|refused| refused);
        let reply_bytes = reply.bytes();
        self.processed_bytes += COMMAND_BYTES + reply_bytes;
        if reply_bytes * 2 < row_bytes {
            reply.copy_bulks(); // slices would keep whole rows in memory while the reply waits for earlier replies
        }
        reply
    }

    fn evaluate(&mut self, command: &Command) -> Result<Reply, Reply> {
        Ok(match command {
            Command::Collection(command) => command.run(self)?,
            Command::FieldExpiry { key, op } => op.run(key, self)?,
            Command::Extra(command) => command.run(self)?,
            Command::Stream(command) => command.run(self)?,
            Command::Script(script) => script.run(self, run_nested),
            Command::Listing(listing) => self.list(listing),
            Command::Publish(message) => {
                message.check_rights(&self.caller)?;
                self.message_bytes += message.channel.len() + message.payload.len();
                self.messages.push(message.clone());
                Reply::Int(0)
            }
            Command::Time => Reply::bulks(
                [self.time_us / 1_000_000, self.time_us % 1_000_000].into_iter().map(|part| part.to_string().into()),
            ),
            Command::Export { key } => self.export(key)?.map_or(Reply::Null, |Row { value, expires }| {
                Reply::Array(vec![Reply::Bulk(value), Reply::Int(expires as i64), Reply::Int(self.clock_lead_ms())])
            }),
            Command::Import { key, row, clock_lead_ms, replaces } => {
                check_same_clock(self.clock_lead_ms().abs_diff(*clock_lead_ms), [row]).map_err(Reply::error)?;
                let is_done = *replaces || self.row(key).is_none();
                if is_done {
                    self.import(key, row.clone())?;
                }
                Reply::from_bool(is_done)
            }
            Command::Reply(reply) => reply.clone(),
            Command::Get { key, then } => {
                let reply = self.string(key)?.map_or(Reply::Null, Reply::Bulk);
                match then {
                    AfterGet::Keep => {}
                    AfterGet::Remove => drop(self.remove(key)),
                    AfterGet::Expire(expiry) => self.expire(key, expiry.at(self.now)),
                }
                reply
            }
            Command::Set(set) => self.set(set)?,
            Command::Add { key, by } => self.add(key, *by)?,
            Command::AddFloat { key, by } => {
                let before = self.string(key)?.unwrap_or(Bytes::from_static(b"0"));
                match numbers::sum(&before, by) {
                    Ok(sum) => {
                        let sum = Bytes::from(sum);
                        self.replace(key, sum.clone());
                        Reply::Bulk(sum)
                    }
                    Err(SumError::NotANumber) => Reply::error("value is not a valid float"),
                    Err(SumError::Infinite) => Reply::error("increment would produce NaN or Infinity"),
                }
            }
            Command::Append { key, value } => {
                let before = self.string(key)?.unwrap_or_default();
                let length = before.len() + value.len();
                if length > VALUE_BYTES_MAX {
                    return Err(too_long());
                }
                self.replace_string(key, [before, value.clone()].concat().into())?;
                Reply::Int(length as i64)
            }
            Command::Length { key } => Reply::Int(self.string(key)?.map_or(0, |value| value.len() as i64)),
            Command::GetRange { key, first, last } => {
                Reply::Bulk(byte_range(&self.string(key)?.unwrap_or_default(), *first, *last))
            }
            Command::SetRange { key, at, value } => self.set_range(key, *at, value)?,
            Command::GetMany { keys } => Reply::Array(keys.iter().map(|key| self.string_or_null(key)).collect()),
            Command::SetMany { rows, only_absent } => {
                if *only_absent && rows.iter().any(|(key, _)| self.row(key).is_some()) {
                    return Ok(Reply::from_bool(false));
                }
                rows.iter().for_each(|(key, value)| self.put(key, value.clone(), NEVER));
                if *only_absent { Reply::from_bool(true) } else { Reply::OK }
            }
            Command::Remove { keys } => Reply::Int(keys.iter().filter(|key| self.remove(key)).count() as i64),
            Command::RemoveIf { key, only } => Reply::from_bool(self.satisfies(key, only)? && self.remove(key)),
            Command::Count { keys } => Reply::Int(keys.iter().filter(|key| self.row(key).is_some()).count() as i64),
            Command::Type { key } => Reply::Simple(match self.row(key) {
                None => "none",
                Some(row) => CollectionType::of(&row.value).map_or("string", CollectionType::name),
            }),
            Command::MemoryUsage { key } => super::extra::object::memory_usage(self, key)?,
            Command::Rename { from, to, only_absent } => {
                self.row(from).ok_or_else(|| Reply::error("no such key"))?;
                if *only_absent && self.row(to).is_some() {
                    return Ok(Reply::from_bool(false));
                }
                if from != to {
                    self.rename(from, to)?;
                }
                if *only_absent { Reply::from_bool(true) } else { Reply::OK }
            }
            Command::Copy { from, to, replaces } => {
                let Some(row) = self.export(from)? else { return Ok(Reply::from_bool(false)) };
                let is_done = *replaces || self.row(to).is_none();
                if is_done {
                    self.import(to, row)?;
                }
                Reply::from_bool(is_done)
            }
            Command::Expire { key, expiry, only, requires_expiry } => {
                let expires = expiry.at(self.now);
                let allows =
                    |row: &Row| only.allows(row.expires, expires) && !(*requires_expiry && row.expires == NEVER);
                let is_done = self.row(key).is_some_and(allows);
                if is_done {
                    self.expire(key, expires);
                }
                Reply::from_bool(is_done)
            }
            Command::TimeLeft { key, is_ms, is_absolute } => {
                Reply::Int(time_left(self.row(key).map(|row| row.expires), self.now, *is_ms, *is_absolute))
            }
            Command::Persist { key } => {
                let is_done = self.row(key).is_some_and(|row| ExpireIf::Set.allows(row.expires, NEVER));
                if is_done {
                    self.expire(key, NEVER);
                }
                Reply::from_bool(is_done)
            }
        })
    }

    /// Stores a string that a command has computed from arbitrary bytes, and keeps the expiry.
    pub(super) fn replace_string(&mut self, key: &Bytes, value: Bytes) -> Result<(), Reply> {
        check_string(&value)?;
        self.replace(key, value);
        Ok(())
    }

    /// Returns the value of a row for MGET: null if it is absent or a collection.
    fn string_or_null(&mut self, key: &Bytes) -> Reply {
        self.string(key).ok().flatten().map_or(Reply::Null, Reply::Bulk)
    }

    /// Returns whether a row satisfies a condition. Comparing a collection with a value is an error.
    fn satisfies(&mut self, key: &Bytes, only: &RowCondition) -> Result<bool, Reply> {
        Ok(match only {
            RowCondition::Always => true,
            RowCondition::Absent => self.row(key).is_none(),
            RowCondition::Present => self.row(key).is_some(),
            RowCondition::Equal(value) => self.string(key)?.as_ref() == Some(value),
            RowCondition::Unequal(value) => self.string(key)?.as_ref() != Some(value),
        })
    }

    fn set(&mut self, Set { key, value, only, expiry, returns }: &Set) -> Result<Reply, Reply> {
        let before = match returns {
            SetReply::OldValue => self.string(key)?.map_or(Reply::Null, Reply::Bulk),
            SetReply::Status | SetReply::Integer => Reply::Null,
        };
        let is_done = self.satisfies(key, only)?;
        if !self.has_loaded && expiry.is_some_and(|expiry| expiry != Expiry::Never) {
            self.read(key); // for the time of the shard: a script may have declared no key
        }
        match expiry {
            _ if !is_done => {}
            Some(expiry) => self.put(key, value.clone(), expiry.at(self.now)),
            None => self.replace(key, value.clone()),
        }
        Ok(match returns {
            SetReply::Status if is_done => Reply::OK,
            SetReply::Status => Reply::Null,
            SetReply::Integer => Reply::from_bool(is_done),
            SetReply::OldValue => before,
        })
    }

    fn add(&mut self, key: &Bytes, by: i64) -> Result<Reply, Reply> {
        let before = self.string(key)?.map_or(Some(0), |value| integer(&value)).ok_or_else(not_an_integer)?;
        let sum = before.checked_add(by).ok_or_else(|| Reply::error("increment or decrement would overflow"))?;
        self.replace(key, sum.to_string().into());
        Ok(Reply::Int(sum))
    }

    fn set_range(&mut self, key: &Bytes, at: usize, value: &Bytes) -> Result<Reply, Reply> {
        let before = self.string(key)?.unwrap_or_default();
        if value.is_empty() {
            return Ok(Reply::Int(before.len() as i64));
        }
        let end = at.saturating_add(value.len());
        if end > VALUE_BYTES_MAX {
            return Err(too_long());
        }
        let mut after = BytesMut::from(&before[..]);
        after.resize(before.len().max(end), 0);
        after[at..end].copy_from_slice(value);
        let length = after.len() as i64;
        self.replace_string(key, after.freeze())?;
        Ok(Reply::Int(length))
    }
}

/// Returns the reply to TTL and similar commands: -2 if the row is absent, -1 if it has no expiry.
pub(crate) fn time_left(expires: Option<u64>, now: u64, is_ms: bool, is_absolute: bool) -> i64 {
    let ms = match expires {
        None => return -2,
        Some(NEVER) => return -1,
        Some(expires) if is_absolute => expires,
        Some(expires) => expires.saturating_sub(now),
    };
    let ms = i64::try_from(ms).unwrap_or(i64::MAX);
    if is_ms { ms } else { ms.saturating_add(500) / 1_000 }
}

/// Returns the bytes from `first` to `last`, inclusive. Negative positions count from the end.
pub(crate) fn byte_range(value: &Bytes, first: i64, last: i64) -> Bytes {
    if first < 0 && last < 0 && first > last {
        return Bytes::new();
    }
    let length = value.len() as i64;
    let index = |at: i64| if at < 0 { at.saturating_add(length).max(0) } else { at };
    let (first, last) = (index(first), index(last).min(length - 1));
    if first > last { Bytes::new() } else { value.slice(first as usize..=last as usize) }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::command::tests::parsed;
    use super::*;

    const NOW: u64 = 1_000_000;

    /// Executes a transcript of commands, one per line, and checks the reply after `=>`.
    pub(crate) fn check_transcript(lines: &str) -> RowSet {
        let mut rows = RowSet::new(NOW, 0, Default::default());
        for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (command, expected) = line.split_once(" => ").unwrap();
            let reply = match parsed(command) {
                Ok(Some(command)) => rows.run(&command),
                Ok(None) => panic!("{command} is unknown"),
                Err(reply) => reply,
            };
            assert_eq!(shown(&reply), expected, "{command}");
        }
        rows
    }

    pub(crate) fn shown(reply: &Reply) -> String {
        match reply {
            Reply::Simple(word) => (*word).into(),
            Reply::Status(word) => word.clone(),
            Reply::Bool(is) => is.to_string(),
            Reply::Int(number) => number.to_string(),
            Reply::Bulk(bytes) => format!("\"{}\"", bytes.escape_ascii()),
            Reply::Null | Reply::NullArray => "nil".into(),
            Reply::Error(text) => text.clone(),
            Reply::Double(number) => number.number().to_string(),
            Reply::Array(all) | Reply::Set(all) | Reply::Push(all) => {
                format!("[{}]", all.iter().map(shown).collect::<Vec<_>>().join(" "))
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Keyed(pairs) => {
                let pairs = pairs.iter().map(|(a, b)| format!("{}: {}", shown(a), shown(b)));
                format!("{{{}}}", pairs.collect::<Vec<_>>().join(", "))
            }
        }
    }

    #[test]
    fn string_commands_follow_redis() {
        let rows = check_transcript(
            r#"
            GET a => nil
            SET a 1 XX => nil
            SET a 1 GET => nil
            SET a 2 NX GET => "1"
            SET a 3 NX => nil
            SETNX a 4 => 0
            GETSET a 5 => "1"
            GETDEL a => "5"
            GETDEL a => nil
            SETNX a Hello => 1
            APPEND a _World => 11
            STRLEN a => 11
            STRLEN b => 0
            GETRANGE a 0 4 => "Hello"
            GETRANGE a -5 -1 => "World"
            GETRANGE a -1 -5 => ""
            GETRANGE a 5 500 => "_World"
            GETRANGE b 0 -1 => ""
            SETRANGE a 6 Redis => 11
            SETRANGE b 2 x => 3
            SETRANGE c 16777216 x => ERR string exceeds maximum allowed size (16777216 bytes)
            GET b => "\x00\x00x"
            MGET a b c => ["Hello_Redis" "\x00\x00x" nil]
            MSETNX c 1 a 2 => 0
            MSETNX c 1 d 2 => 1
            MSET c 3 c 4 => OK
            GET c => "4"
            EXISTS a a x => 2
            DEL a a x => 1
            TYPE a => none
            TYPE b => string
            "#,
        );
        assert!(rows.states.values().all(|state| state.row.as_ref().is_none_or(|row| row.expires == NEVER)));
    }

    #[test]
    fn only_the_owner_extends_or_releases_a_lock() {
        check_transcript(
            r#"
            SET lock mine NX PX 30000 => OK
            DELEX lock IFEQ yours => 0
            DELIFEQ lock yours => 0
            SET lock mine IFEQ yours PX 60000 => nil
            PTTL lock => 30000
            SET lock mine IFEQ mine PX 60000 => OK
            PTTL lock => 60000
            SET lock other IFNE mine GET => "mine"
            DELEX lock IFNE mine => 0
            DELEX lock IFEQ mine => 1
            DELEX lock IFEQ mine => 0
            DELEX lock IFNE mine => 0
            SET lock a IFEQ b => nil
            SET lock a IFNE b => OK
            DELIFEQ lock a => 1
            SADD s a => 1
            DELEX s IFNE a => WRONGTYPE Operation against a key holding the wrong kind of value
            SET s a IFEQ a => WRONGTYPE Operation against a key holding the wrong kind of value
            DELEX s => 1
            "#,
        );
    }

    #[test]
    fn counters_refuse_non_numbers() {
        check_transcript(
            r#"
            INCR n => 1
            INCRBY n 9 => 10
            DECR n => 9
            DECRBY n -1 => 10
            INCRBYFLOAT n 0.1 => "10.1"
            INCR n => ERR value is not an integer or out of range
            SET n 9223372036854775807 => OK
            INCR n => ERR increment or decrement would overflow
            INCRBYFLOAT n x => ERR value is not a valid float
            INCRBYFLOAT n inf => ERR increment would produce NaN or Infinity
            GET n => "9223372036854775807"
            "#,
        );
    }

    #[test]
    fn expiry_commands_follow_redis() {
        let rows = check_transcript(
            r#"
            TTL a => -2
            SET a 1 => OK
            TTL a => -1
            EXPIRE a 100 XX => 0
            EXPIRE a 100 GT => 0
            EXPIRE a 100 LT XX => 0
            EXPIRE a 100 LT => 1
            EXPIRE a 50 GT => 0
            EXPIRE a 100 NX => 0
            TTL a => 100
            PTTL a => 100000
            PEXPIRETIME a => 1100000
            EXPIRETIME a => 1100
            INCR a => 2
            APPEND a 0 => 2
            SETRANGE a 0 3 => 2
            SET a 4 KEEPTTL => OK
            TTL a => 100
            GETEX a PERSIST => "4"
            PERSIST a => 0
            GETEX a PX 1500 => "4"
            TTL a => 2
            PERSIST a => 1
            PEXPIREAT a 1000001 => 1
            RENAME a b => OK
            RENAME a b => ERR no such key
            COPY b c => 1
            COPY b c => 0
            COPY b c REPLACE => 1
            PTTL c => 1
            RENAMENX b c => 0
            RENAMENX b d => 1
            RENAMENX d d => 0
            RENAME d d => OK
            SET c 1 => OK
            TTL c => -1
            EXPIRE c -1 => 1
            EXISTS c => 0
            SET e 1 PXAT 5 => OK
            EXISTS e => 0
            SET e 1 PXAT 1000500 => OK
            EXPIRETIME e => 1001
            "#,
        );
        assert_eq!(rows.states[&b"d"[..]].row, Some(Row { value: Bytes::from_static(b"4"), expires: NOW + 1 }));
    }

    #[test]
    fn small_reply_does_not_keep_row_in_memory() {
        let long = "x".repeat(1_000);
        let lines = format!("RPUSH l a {long} => 2\nHSET h a 1 b {long} => 2\nSET s {long} => OK");
        let mut rows = check_transcript(&lines);
        rows.write_back_all();
        for (line, is_slice) in [
            ("LRANGE l 0 0", false),
            ("LRANGE l 0 -1", true),
            ("HMGET h a", false),
            ("HGETALL h", true),
            ("GETRANGE s 0 1", false),
            ("GET s", true),
            ("LPOP l", false),
        ] {
            let command = parsed(line).unwrap().unwrap();
            let value = rows.row(command.key().unwrap()).unwrap().value.clone();
            let reply = rows.run(&command);
            let first = match &reply {
                Reply::Array(all) => &all[0],
                Reply::Map(all) => &all[0].0,
                one => one,
            };
            let Reply::Bulk(part) = first else { panic!("{reply:?}") };
            assert_eq!(value.as_ptr_range().contains(&part.as_ptr()), is_slice, "{line}");
        }
    }

    #[test]
    fn commands_without_effect_write_nothing() {
        let mut rows = check_transcript("SET a 1 => OK");
        rows.states.get_mut(&b"a"[..]).unwrap().is_written = false;
        for line in ["GET a", "SETNX a 2", "TTL a", "DEL b", "PERSIST a", "SETRANGE a 0 ", "EXPIRE a 5 XX", "GETEX a"] {
            rows.run(&parsed(line).unwrap().unwrap());
            assert!(rows.states.values().all(|state| !state.is_written), "{line}");
        }
    }
}

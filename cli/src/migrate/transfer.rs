//! Makes given keys equal in the target and the source. Each step can be repeated after any failure.
//!
//! The target is usable at every moment. A small key is replaced in one transaction. A large one is built under another
//! name and renamed, or gets its differences: in one transaction if they are few, otherwise in steps that never remove
//! an item which both states have.

use super::changes::Changes;
use super::command::{Command, Failure, Result};
use super::list::{ListEnds, ListUpdate};
use super::preflight::{NAMED_KEYS_MAX, left_out_text, obstacle};
use super::read::{self, Contents, Item, Key, Kind, PART_BYTES_MAX, Parts, runs};
use super::record::Recorder;
use super::server::Sides;
use super::stream::{self, OldStream, StreamWriter, state_digest};
use super::writers::WriteCounter;
use crate::args::Output;
use crate::terminal::outcome;
use bytes::Bytes;
use shkv_proto::hashing::key_hash;
use shkv_proto::message::NEVER;
use shkv_proto::slots::slot_of;
use shkv_server::redis_import::{EntryId, StreamDump};
use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;
use xxhash_rust::xxh3::xxh3_128;

/// Maximum length of a collection of which only the differences are written. Each item takes about 50 bytes of memory.
const COMPARED_ITEMS_MAX: usize = 1_500_000;
/// The same for a list, whose items take 16 bytes.
const COMPARED_LIST_ITEMS_MAX: usize = 10_000_000;
/// Size of a list or a stream above which a change writes only its ends.
const REWRITTEN_BYTES_MAX: usize = 16 << 10;
/// Maximum size of the items that are sorted before they are written.
const SORTED_BYTES_MAX: usize = 24 << 20;
/// Maximum [`cost`] of a step. shkv limits the pages that one transaction writes.
const STEP_COST_MAX: usize = 2 << 20;
/// The part of that cost for each word of a command, which may change a page.
const WORD_COST: usize = 1 << 10;
/// Maximum number of keys that are left out.
const LEFT_OUT_MAX: usize = 10_000;
/// Maximum number of bytes of a key in the name under which it is built.
const NAME_BYTES_MAX: usize = 200;
/// Number of leading bits that the hashes of both names share.
const SHARED_HASH_BITS: u32 = 10;

/// Commands on one key that take effect together.
pub type Transaction = Vec<Command>;

/// Why the copy of a large key has not ended.
enum Stop {
    Failed(Failure),
    /// The target cannot store an item; with the reason.
    Obstacle(String),
    /// The list has changed so fast that the items that were read may not be consecutive. It is reported again.
    Torn,
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

type Step<T> = std::result::Result<T, Stop>;

/// Both sides of a copy.
pub struct Transfer<'a> {
    pub sides: Sides,
    pub changes: Changes,
    pub recorder: &'a mut Recorder,
    pub target_writes: WriteCounter,
    /// The [`state_digest`] of each copied stream, by database and key. The source reports no changes of groups.
    pub streams: BTreeMap<(u32, Bytes), u64>,
    /// The keys that the target cannot store.
    pub left_out: BTreeSet<(u32, Bytes)>,
    /// The keys that were written since this was last emptied.
    pub written: BTreeSet<Bytes>,
    /// Whether any copied key or field expires.
    pub has_expiries: bool,
    /// Whether all keys were copied once.
    pub is_complete: bool,
    has_transactions: bool,
    output: Output,
}

impl<'a> Transfer<'a> {
    pub fn new(mut sides: Sides, changes: Changes, recorder: &'a mut Recorder, output: Output) -> Result<Self> {
        Ok(Self {
            has_transactions: sides.target.allows_transactions()?,
            target_writes: WriteCounter::start(&mut sides.target)?,
            sides,
            changes,
            recorder,
            streams: BTreeMap::new(),
            left_out: BTreeSet::new(),
            written: BTreeSet::new(),
            has_expiries: false,
            is_complete: false,
            output,
        })
    }

    pub fn warn(&self, text: &str) {
        outcome::warn(self.output, text);
    }

    /// Copies keys, or deletes them if the source does not have them. Returns their descriptions.
    pub fn copy(&mut self, database: u32, names: &[Bytes]) -> Result<Vec<Key>> {
        self.sides.source.select(database)?;
        self.sides.target.select(database)?;
        let keys = read::describe(&mut self.sides.source, names)?;
        for batch in read::batches(&keys) {
            self.changes.poll()?;
            let all = match batch {
                // A string above the limit is not even read.
                [key] if obstacle(&self.sides.target, key, &[]).is_some() => vec![None],
                _ => read::contents(&mut self.sides.source, batch)?,
            };
            let mut out = Vec::new();
            for (key, contents) in batch.iter().zip(all) {
                let obstacle = match self.write_key(key, contents.as_ref(), &mut out) {
                    Ok(()) | Err(Stop::Torn) => None,
                    Err(Stop::Obstacle(reason)) => Some(reason),
                    Err(Stop::Failed(failure)) => return Err(failure),
                };
                self.record(database, key, contents.as_ref().filter(|_| obstacle.is_none()), obstacle)?;
            }
            self.send(&out)?;
        }
        Ok(keys)
    }

    fn record(
        &mut self,
        database: u32,
        key: &Key,
        contents: Option<&Contents>,
        obstacle: Option<String>,
    ) -> Result<()> {
        let id = (database, Bytes::copy_from_slice(&key.name)); // a slice would keep the connection's buffer in memory
        match contents.and_then(|it| it.stream.as_ref()) {
            Some(state) => self.streams.insert(id.clone(), state_digest(state)),
            None => self.streams.remove(&id),
        };
        let Some(reason) = obstacle else {
            self.left_out.remove(&id);
            return Ok(());
        };
        if self.left_out.insert(id) && self.left_out.len() <= NAMED_KEYS_MAX {
            self.warn(&left_out_text(database, &key.name, &reason));
        }
        if self.left_out.len() > LEFT_OUT_MAX {
            return Err(Failure::Fatal(format!("more than {LEFT_OUT_MAX} keys cannot be copied")));
        }
        Ok(())
    }

    /// Sends transactions, in pipelines that are short enough for the timeout of a command in shkv.
    pub fn send(&mut self, transactions: &[Transaction]) -> Result<()> {
        for pipeline in runs(transactions, 2 * STEP_COST_MAX, |commands| commands.iter().map(cost).sum()) {
            let mut commands = Vec::new();
            for transaction in pipeline {
                let bracket =
                    |name| (transaction.len() > 1 && self.has_transactions).then(|| transaction[0].beside(name));
                commands.extend(bracket("MULTI").into_iter().chain(transaction.iter().cloned()).chain(bracket("EXEC")));
            }
            self.announce(&commands)?;
            self.sides.target.write(&commands)?;
        }
        self.changes.poll()
    }

    fn announce(&mut self, commands: &[Command]) -> Result<()> {
        self.recorder.announce(commands.len() as u64)?;
        for command in commands {
            self.target_writes.expect(command);
            self.written.extend(command.key().cloned());
        }
        Ok(())
    }

    /// Sends the commands for a large key in as few steps as possible.
    fn flush(&mut self, out: &mut Vec<Command>) -> Result<()> {
        let steps = Vec::from_iter(runs(&std::mem::take(out), STEP_COST_MAX, cost).map(<[_]>::to_vec));
        self.send(&steps)
    }

    fn flush_if_full(&mut self, out: &mut Vec<Command>) -> Result<()> {
        if is_one_step(out) { Ok(()) } else { self.flush(out) }
    }

    /// Adds the transaction for a small key to `out`. A large key is written at once.
    fn write_key(&mut self, key: &Key, contents: Option<&Contents>, out: &mut Vec<Transaction>) -> Step<()> {
        let name = &key.name;
        self.check_items(key, contents.map_or(&[], |it| &it.items))?;
        let Some(contents @ Contents { kind, expires, items, stream }) = contents else {
            out.extend(self.sides.target.accepts_name(name).then(|| vec![Command::on("DEL", name)]));
            return Ok(());
        };
        self.has_expiries |= *expires != NEVER;
        if key.is_large() {
            return if self.update(key, contents)? { Ok(()) } else { self.rebuild(key, contents) };
        }
        let has_ends = matches!(kind, Kind::List | Kind::Stream) && key.bytes > REWRITTEN_BYTES_MAX;
        if has_ends && self.is_complete && self.update(key, contents)? {
            return Ok(());
        }
        let has_version_7 = self.sides.target.has_version_7;
        if *kind == Kind::String && *expires != NEVER && has_version_7 {
            out.push(vec![Command::on("SET", name).args(&items[0].words).with("PXAT").number(expires)]);
            return Ok(());
        }
        let mut commands = Vec::from_iter((*kind != Kind::String).then(|| Command::on("DEL", name)));
        if let Some(state) = stream {
            let mut writer = StreamWriter::new(name, state, OldStream::default());
            writer.add(items, &mut commands);
            writer.finish(has_version_7, &mut commands);
        } else {
            commands.extend(additions(name, *kind, items));
        }
        commands.extend((*expires != NEVER).then(|| expiry(name, *expires)));
        if stream.as_ref().is_some_and(|state| stream::pending_count(state) > read::PART_ITEMS_MAX) {
            return self.rebuild(key, contents); // its deleted entries are still pending
        }
        out.push(commands);
        Ok(())
    }

    fn check_items(&mut self, key: &Key, items: &[Item]) -> Step<()> {
        self.has_expiries |= items.iter().any(|item| item.expires != NEVER);
        obstacle(&self.sides.target, key, items).map_or(Ok(()), |reason| Err(Stop::Obstacle(reason)))
    }

    fn next_part(&mut self, key: &Key, parts: &mut Parts<'_>) -> Step<Option<Vec<Item>>> {
        self.changes.poll()?;
        let part = parts.next(&mut self.sides.source)?;
        self.check_items(key, part.as_deref().unwrap_or_default())?;
        // In the first pass, the target may have no older copy.
        if parts.is_torn() && self.is_complete { Err(Stop::Torn) } else { Ok(part) }
    }

    /// Writes a whole key under another name, and renames it.
    fn rebuild(&mut self, key: &Key, contents: &Contents) -> Step<()> {
        let name = temporary_name(&key.name);
        let delete = |name| [vec![Command::on("DEL", name)]];
        self.send(&delete(&name))?;
        let mut out = Vec::new();
        let written = match &contents.stream {
            Some(state) => {
                self.copy_stream(key, StreamWriter::new(&name, state, OldStream::default()), &mut out).map(drop)
            }
            None => self.copy_items(key, &name, contents.kind, &mut out, |_| true),
        };
        if let Err(Stop::Obstacle(_) | Stop::Torn) = written {
            self.send(&delete(&name))?;
        }
        written?;
        out.push(expiry(&name, contents.expires));
        self.flush(&mut out)?;

        // The key may have expired, or have been deleted in the source.
        let rename = [Command::on("RENAME", &name).args([&key.name]).expecting(&["ERR no such key"])];
        self.announce(&rename)?;
        self.written.insert(key.name.clone());
        if self.sides.target.write(&rename)?[0].is_error("") {
            self.send(&delete(&key.name))?;
        }
        Ok(())
    }

    /// Writes the differences of a collection. Returns `false` if it must be written whole.
    fn update(&mut self, key: &Key, contents: &Contents) -> Step<bool> {
        let old = read::describe(&mut self.sides.target, from_ref(&key.name))?.remove(0);
        let length_max = if contents.kind == Kind::List { COMPARED_LIST_ITEMS_MAX } else { COMPARED_ITEMS_MAX };
        if old.kind != key.kind || old.length > length_max {
            return Ok(false);
        }
        // The old collection must not expire early, between its comparison and the writes.
        self.send(&[vec![expiry(&key.name, contents.expires)]])?;
        let mut out = Vec::new();
        let is_possible = match &contents.stream {
            Some(state) => self.update_stream(key, state, &old, &mut out)?,
            None if contents.kind == Kind::List => self.update_list(key, &old, &mut out)?,
            None => self.update_unordered(key, contents.kind, &old, &mut out).map(|()| true)?,
        };
        if !is_possible {
            return Ok(false);
        }
        out.extend((contents.expires != NEVER).then(|| expiry(&key.name, contents.expires)));
        self.flush(&mut out)?;
        let Some(state) = &contents.stream else { return Ok(true) };
        // An entry that was deleted in the target cannot become pending.
        let has_counters = self.sides.have_stream_counters();
        Ok(self.target_stream(key)?.is_some_and(|written| stream::are_equal([state, &written], has_counters)))
    }

    /// Adds the items of the source that `is_new` selects to the key `name`.
    fn copy_items(
        &mut self,
        key: &Key,
        name: &Bytes,
        kind: Kind,
        out: &mut Vec<Command>,
        mut is_new: impl FnMut(&Item) -> bool,
    ) -> Step<()> {
        // A list is written part by part, so that its items shift little between two reads.
        let bytes_max = if kind == Kind::List { 1 } else { SORTED_BYTES_MAX };
        let mut parts = Parts::of(key);
        loop {
            let mut items = Vec::new();
            let mut read_bytes = 0;
            while read_bytes < bytes_max
                && let Some(part) = self.next_part(key, &mut parts)?
            {
                read_bytes += part.iter().map(Item::bytes).sum::<usize>();
                items.extend(part.into_iter().filter(&mut is_new));
            }
            if kind != Kind::List {
                // This is the order of shkv's pages. In any other, each item would rewrite a page.
                items.sort_by_cached_key(|item| key_hash(&item.words[0]));
            }
            for part in runs(&items, PART_BYTES_MAX, Item::bytes) {
                out.extend(additions(name, kind, part));
                self.flush_if_full(out)?;
            }
            if read_bytes < bytes_max {
                return Ok(());
            }
        }
    }

    /// Writes the differences of a hash, set or sorted set.
    fn update_unordered(&mut self, key: &Key, kind: Kind, old: &Key, out: &mut Vec<Command>) -> Step<()> {
        let id = |item: &Item| xxh3_128(&item.words[0]);
        let mut unmatched = BTreeMap::new();
        Parts::of(old).for_each(&mut self.sides.target, |item| _ = unmatched.insert(id(item), item.digest()))?;
        self.copy_items(key, &key.name, kind, out, |item| unmatched.remove(&id(item)) != Some(item.digest()))?;
        let remove = match kind {
            Kind::Hash => "HDEL",
            Kind::Set => "SREM",
            Kind::SortedSet => "ZREM",
            Kind::String | Kind::List | Kind::Stream => unreachable!("their items have no names"),
        };
        let mut parts = Parts::of(old);
        while !unmatched.is_empty()
            && let Some(mut part) = parts.next(&mut self.sides.target)?
        {
            part.retain(|item| unmatched.remove(&id(item)).is_some());
            for part in runs(&part, PART_BYTES_MAX, Item::bytes) {
                out.push(Command::on(remove, &key.name).args(part.iter().map(|item| &item.words[0])));
            }
            self.flush_if_full(out)?;
        }
        Ok(())
    }

    /// Adds the commands for the ends of a list. Both lists are read whole, because any item may have changed.
    fn update_list(&mut self, key: &Key, old: &Key, out: &mut Vec<Command>) -> Step<bool> {
        let mut old_digests = Vec::new();
        Parts::of(old).for_each(&mut self.sides.target, |item| old_digests.push(item.digest()))?;
        let mut ends = ListEnds::default();
        let mut parts = Parts::of(key);
        while let Some(part) = self.next_part(key, &mut parts)? {
            part.iter().for_each(|item| ends.push(&item.words[0], item.digest()));
        }
        let Some(ListUpdate { commands, replaces_items }) = ends.update(&key.name, &old_digests) else {
            return Ok(false);
        };
        *out = commands;
        Ok(!replaces_items || is_one_step(out))
    }

    fn target_stream(&mut self, key: &Key) -> Result<Option<StreamDump>> {
        Ok(read::stream_states(&mut self.sides.target, from_ref(&key.name))?.remove(0))
    }

    /// Writes the differences of a stream. Returns `false` if appends and removals cannot make it equal.
    fn update_stream(&mut self, key: &Key, state: &StreamDump, old: &Key, out: &mut Vec<Command>) -> Step<bool> {
        let Some(old_state) = self.target_stream(key)?.filter(|it| it.last_id <= state.last_id) else {
            return Ok(false);
        };
        let mut entries = BTreeMap::new();
        Parts::of(old).for_each(&mut self.sides.target, |it| {
            entries.extend(EntryId::from_text(&it.words[0]).zip(Some(it.digest())));
        })?;
        self.copy_stream(key, StreamWriter::new(&key.name, state, OldStream { state: old_state, entries }), out)
    }

    fn copy_stream(&mut self, key: &Key, mut writer: StreamWriter<'_>, out: &mut Vec<Command>) -> Step<bool> {
        // The length may be from before the state. Entries below its last id could not be added later.
        let key = &read::describe(&mut self.sides.source, from_ref(&key.name))?.remove(0);
        let mut parts = Parts::of(key);
        while key.kind == Some(Kind::Stream)
            && let Some(part) = self.next_part(key, &mut parts)?
        {
            if !writer.add(&part, out) {
                return Ok(false);
            }
            self.flush_if_full(out)?;
        }
        writer.finish(self.sides.target.has_version_7, out);
        Ok(true)
    }
}

fn cost(command: &Command) -> usize {
    command.words.iter().map(|word| word.len() + WORD_COST).sum()
}

fn is_one_step(commands: &[Command]) -> bool {
    commands.iter().map(cost).sum::<usize>() <= STEP_COST_MAX
}

fn expiry(key: &Bytes, expires: u64) -> Command {
    if expires == NEVER { Command::on("PERSIST", key) } else { Command::on("PEXPIREAT", key).number(expires) }
}

/// Returns the name under which a key is built. It has the key's slot, and usually its shard, where the pages stay.
fn temporary_name(key: &[u8]) -> Bytes {
    let start = &key[..key.len().min(NAME_BYTES_MAX)];
    let name = |tag: u32, end: u32| [start, format!(":shkv-migrate{{{tag}}}{end}").as_bytes()].concat();
    let slot = slot_of(key);
    let tag = (0..u32::MAX).find(|tag| slot_of(&name(*tag, 0)) == slot).unwrap_or(0);
    let is_near = |name: &Vec<u8>| (key_hash(name) ^ key_hash(key)).leading_zeros() >= SHARED_HASH_BITS;
    let mut names = (0..16 << SHARED_HASH_BITS).map(|end| name(tag, end));
    names.find(|name| is_near(name) && slot_of(name) == slot).unwrap_or_else(|| name(tag, 0)).into()
}

/// Returns the commands that add items to a key.
fn additions(key: &Bytes, kind: Kind, items: &[Item]) -> Vec<Command> {
    let words = items.iter().flat_map(|item| &item.words);
    let add = match kind {
        Kind::String => Command::on("SET", key).args(words),
        Kind::Hash => Command::on("HSET", key).args(words),
        Kind::Set => Command::on("SADD", key).args(words),
        Kind::SortedSet => Command::on("ZADD", key).args(items.iter().flat_map(|item| item.words.iter().rev())),
        Kind::List => Command::on("RPUSH", key).args(words),
        Kind::Stream => unreachable!("streams have their own writer"),
    };
    let expire =
        |item: &Item| Command::on("HPEXPIREAT", key).number(item.expires).with("FIELDS 1").args([&item.words[0]]);
    [add].into_iter().chain(items.iter().filter(|item| item.expires != NEVER).map(expire)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_name_has_the_slot_of_its_key() {
        let long = "k".repeat(NAME_BYTES_MAX) + "{late}";
        for key in ["jobs", "{user:1}:log", "a{", "a{}b", "}{", &long].map(str::as_bytes) {
            let name = temporary_name(key);
            assert!(name != key && slot_of(&name) == slot_of(key), "{name:?}");
        }
    }
}

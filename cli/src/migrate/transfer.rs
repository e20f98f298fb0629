//! Makes given keys equal in the target and the source. Each step can be repeated after any failure.

use super::changes::Changes;
use super::command::{Command, Failure, Result, quoted};
use super::preflight::obstacle;
use super::read::{self, Contents, Item, Key, Kind, PART_BYTES_MAX, Parts, runs};
use super::server::Server;
use super::stream::{OldStream, StreamWriter, state_digest};
use bytes::Bytes;
use shkv_proto::hashing::key_hash;
use shkv_proto::message::NEVER;
use shkv_server::redis_import::{EntryId, StreamDump};
use std::collections::BTreeMap;
use std::slice::from_ref;
use xxhash_rust::xxh3::xxh3_128;

/// Maximum length of a collection of which only the differences are written. Each item takes about 50 bytes of memory.
const COMPARED_ITEMS_MAX: usize = 1_500_000;
/// Maximum size of the items that are sorted before they are written.
const SORTED_BYTES_MAX: usize = 24 << 20;
/// Maximum number of keys that are left out.
const LEFT_OUT_MAX: usize = 10_000;

/// Both sides of a copy.
pub struct Transfer {
    pub source: Server,
    pub target: Server,
    pub changes: Changes,
    /// The [`state_digest`] of each copied stream, by database and key. The source reports no changes of groups.
    pub streams: BTreeMap<u32, BTreeMap<Bytes, u64>>,
    /// The keys that the target cannot store, with the reasons.
    pub left_out: BTreeMap<(u32, Bytes), String>,
}

impl Transfer {
    /// Copies keys, or deletes them if the source does not have them.
    pub fn copy(&mut self, database: u32, names: &[Bytes]) -> Result<()> {
        self.source.select(database)?;
        self.target.select(database)?;
        for batch in read::batches(&read::describe(&mut self.source, names)?) {
            self.changes.poll()?;
            let all = match batch {
                // A string above the limit is not even read.
                [key] if obstacle(&self.target, key, &[]).is_some() => vec![None],
                _ => read::contents(&mut self.source, batch)?,
            };
            let mut out = Vec::new();
            for (key, contents) in batch.iter().zip(all) {
                let obstacle = obstacle(&self.target, key, contents.as_ref().map_or(&[], |it| &it.items));
                let contents = contents.filter(|_| obstacle.is_none());
                self.record(database, key, contents.as_ref(), obstacle)?;
                match contents {
                    Some(contents) => self.write_key(key, &contents, &mut out)?,
                    None if self.target.accepts_name(&key.name) => out.push(Command::on("DEL", &key.name)),
                    None => {}
                }
            }
            self.write(&out)?;
        }
        Ok(())
    }

    fn record(
        &mut self,
        database: u32,
        key: &Key,
        contents: Option<&Contents>,
        obstacle: Option<String>,
    ) -> Result<()> {
        let name = Bytes::copy_from_slice(&key.name); // a slice would keep the connection's buffer in memory
        let streams = self.streams.entry(database).or_default();
        match contents.and_then(|it| it.stream.as_ref()) {
            Some(state) => streams.insert(name.clone(), state_digest(state)),
            None => streams.remove(&name),
        };
        match obstacle {
            Some(_) if self.left_out.len() == LEFT_OUT_MAX => {
                return Err(Failure::Fatal(format!("more than {LEFT_OUT_MAX} keys cannot be copied")));
            }
            Some(reason) => self.left_out.insert((database, name), reason),
            None => self.left_out.remove(&(database, name)),
        };
        Ok(())
    }

    /// Sends writes in pipelines that are short enough for the timeout of a command in shkv.
    fn write(&mut self, commands: &[Command]) -> Result<()> {
        let bytes = |command: &Command| command.words.iter().map(Bytes::len).sum();
        runs(commands, PART_BYTES_MAX, bytes).try_for_each(|pipeline| self.target.write(pipeline))?;
        self.changes.poll()
    }

    /// Adds the commands for a key to `out`. The items of a large key are written at once.
    fn write_key(&mut self, key: &Key, contents: &Contents, out: &mut Vec<Command>) -> Result<()> {
        let Contents { kind, expires, items, stream } = contents;
        let name = &key.name;
        if *kind == Kind::String && *expires != NEVER && self.target.has_version_7 {
            out.push(Command::on("SET", name).args(&items[0].words).with("PXAT").number(expires));
            return Ok(());
        }
        if key.is_large() {
            self.copy_large(key, contents)?;
        } else if let Some(state) = stream {
            out.push(Command::on("DEL", name));
            let mut writer = StreamWriter::new(name, state, OldStream::default());
            writer.add(items, out);
            writer.finish(self.target.has_version_7, out);
        } else {
            out.extend((*kind != Kind::String).then(|| Command::on("DEL", name)));
            out.extend(runs(items, PART_BYTES_MAX, Item::bytes).flat_map(|part| additions(name, *kind, part)));
        }
        out.extend((*expires != NEVER).then(|| Command::on("PEXPIREAT", name).number(expires)));
        Ok(())
    }

    fn copy_large(&mut self, key: &Key, contents: &Contents) -> Result<()> {
        // The old collection must not expire between its comparison and the writes.
        self.write(&[Command::on("PERSIST", &key.name)])?;
        let old = read::describe(&mut self.target, from_ref(&key.name))?.remove(0);
        let old = Some(old).filter(|old| old.kind == key.kind && old.length <= COMPARED_ITEMS_MAX);
        let is_updated = match (old, &contents.stream) {
            (None, _) => false,
            (Some(old), Some(state)) => self.update_stream(key, state, &old)?,
            (Some(_), None) if contents.kind == Kind::List => false,
            (Some(old), None) => self.update_unordered(key, contents.kind, &old).map(|()| true)?,
        };
        if is_updated {
            return Ok(());
        }
        self.write(&[Command::on("DEL", &key.name)])?;
        match &contents.stream {
            Some(state) => self.copy_stream(key, state, OldStream::default()).map(drop),
            None => self.copy_items(key, contents.kind, |_| true),
        }
    }

    fn next_part(&mut self, key: &Key, parts: &mut Parts<'_>) -> Result<Option<Vec<Item>>> {
        self.changes.poll()?;
        let part = parts.next(&mut self.source)?;
        match obstacle(&self.target, key, part.as_deref().unwrap_or_default()) {
            Some(reason) => Err(Failure::Fatal(format!("{} cannot be copied: {reason}", quoted(&key.name)))),
            None => Ok(part),
        }
    }

    /// Adds the items of the source that `is_new` selects.
    fn copy_items(&mut self, key: &Key, kind: Kind, mut is_new: impl FnMut(&Item) -> bool) -> Result<()> {
        let mut parts = Parts::of(key);
        loop {
            let mut items = Vec::new();
            let mut read_bytes = 0;
            while read_bytes < SORTED_BYTES_MAX
                && let Some(part) = self.next_part(key, &mut parts)?
            {
                read_bytes += part.iter().map(Item::bytes).sum::<usize>();
                items.extend(part.into_iter().filter(&mut is_new));
            }
            if kind != Kind::List {
                // This is the order of shkv's pages. In any other, each item would rewrite a page.
                items.sort_by_cached_key(|item| key_hash(&item.words[0]));
            }
            runs(&items, PART_BYTES_MAX, Item::bytes)
                .try_for_each(|part| self.write(&additions(&key.name, kind, part)))?;
            if read_bytes < SORTED_BYTES_MAX {
                return Ok(());
            }
        }
    }

    /// Writes the differences of a hash, set or sorted set.
    fn update_unordered(&mut self, key: &Key, kind: Kind, old: &Key) -> Result<()> {
        let id = |item: &Item| xxh3_128(&item.words[0]);
        let mut unmatched = BTreeMap::new();
        Parts::of(old).for_each(&mut self.target, |item| _ = unmatched.insert(id(item), item.digest()))?;
        self.copy_items(key, kind, |item| unmatched.remove(&id(item)) != Some(item.digest()))?;
        let remove = match kind {
            Kind::Hash => "HDEL",
            Kind::Set => "SREM",
            Kind::SortedSet => "ZREM",
            Kind::String | Kind::List | Kind::Stream => unreachable!("their items have no names"),
        };
        let mut parts = Parts::of(old);
        while !unmatched.is_empty()
            && let Some(mut part) = parts.next(&mut self.target)?
        {
            part.retain(|item| unmatched.remove(&id(item)).is_some());
            if !part.is_empty() {
                self.write(&[Command::on(remove, &key.name).args(part.iter().map(|item| &item.words[0]))])?;
            }
        }
        Ok(())
    }

    /// Writes the differences of a stream. Returns `false` if appends and removals cannot make it equal.
    fn update_stream(&mut self, key: &Key, state: &StreamDump, old: &Key) -> Result<bool> {
        let state_in =
            |target: &mut Server| read::stream_states(target, from_ref(&key.name)).map(|mut it| it.remove(0));
        let Some(old_state) = state_in(&mut self.target)?.filter(|it| it.last_id <= state.last_id) else {
            return Ok(false);
        };
        let mut entries = BTreeMap::new();
        Parts::of(old)
            .for_each(&mut self.target, |it| entries.extend(EntryId::from_text(&it.words[0]).zip(Some(it.digest()))))?;
        Ok(self.copy_stream(key, state, OldStream { state: old_state, entries })?
            && state_in(&mut self.target)?.is_some_and(|written| state_digest(&written) == state_digest(state)))
    }

    fn copy_stream(&mut self, key: &Key, state: &StreamDump, old: OldStream) -> Result<bool> {
        let mut writer = StreamWriter::new(&key.name, state, old);
        // The length may be from before the state. Entries below its last id could not be added later.
        let key = &read::describe(&mut self.source, from_ref(&key.name))?.remove(0);
        let mut parts = Parts::of(key);
        let mut out = Vec::new();
        while key.kind == Some(Kind::Stream)
            && let Some(part) = self.next_part(key, &mut parts)?
        {
            if !writer.add(&part, &mut out) {
                return Ok(false);
            }
            self.write(&std::mem::take(&mut out))?;
        }
        writer.finish(self.target.has_version_7, &mut out);
        self.write(&out).map(|()| true)
    }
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

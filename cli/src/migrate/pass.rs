//! A pass copies all keys over one set of connections, and then their changes, in rounds.

#![expect(clippy::disallowed_methods, reason = "waits before a retry")]

use super::changes::Changes;
use super::command::{Command, Failure, Result};
use super::read::stream_states;
use super::server::{BATCH_KEYS, Scan, Server};
use super::stream::state_digest;
use super::transfer::Transfer;
use crate::load::sources::resp::{RETRIES_MAX, RETRY_PAUSE};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Number of streams whose groups are read together. Each reply also has some entries.
const BATCH_STREAMS: usize = 100;

/// A pass.
///
/// Invariant after [`Pass::copy_all`]: a key differs only if it is left out, if the source has reported it since it was
/// last read, or if it is a stream whose state has another digest. Any error ends the pass.
pub struct Pass {
    pub transfer: Transfer,
    /// Number of changed keys that the rounds have copied.
    pub changed: usize,
    /// The databases in which the source has had keys.
    databases: BTreeSet<u32>,
    /// The statistics of `SWAPDB` in the source, which invalidates no keys in Redis.
    swaps: Vec<String>,
    /// The numbers of keys that the target has evicted.
    evictions: Vec<String>,
}

impl Pass {
    pub fn new(mut source: Server, mut target: Server, changes: Changes) -> Result<Self> {
        let swaps = source.info("commandstats", "cmdstat_swapdb")?;
        let evictions = target.info("stats", "evicted_keys")?;
        let transfer = Transfer { source, target, changes, streams: BTreeMap::new(), left_out: BTreeMap::new() };
        Ok(Self { transfer, changed: 0, databases: BTreeSet::new(), swaps, evictions })
    }

    /// Copies all keys, and deletes the others. `step` is called after each page, with the number of copied keys.
    pub fn copy_all(&mut self, mut step: impl FnMut(usize) -> Result<()>) -> Result<()> {
        self.check()?;
        self.copy_libraries()?;
        let occupied = self.transfer.target.databases(BTreeSet::new())?;
        self.databases = self.transfer.source.databases(BTreeSet::new())?;
        for database in self.databases.clone() {
            let mut scan = Scan::new(database);
            while let Some(keys) = scan.next(&mut self.transfer.source)? {
                self.copy(database, &keys)?;
                self.limit_changes()?;
                step(keys.len())?;
            }
        }
        for database in occupied {
            let mut scan = Scan::new(database);
            while let Some(mut keys) = scan.next(&mut self.transfer.target)? {
                let Transfer { source, target, .. } = &mut self.transfer;
                if self.databases.contains(&database) {
                    keys = source.missing(database, keys)?;
                }
                let deletions = Vec::from_iter(keys.iter().map(|key| Command::on("DEL", key)));
                retry(|| target.write(&deletions))?;
                self.limit_changes()?;
                step(0)?;
            }
        }
        Ok(())
    }

    fn limit_changes(&mut self) -> Result<()> {
        self.transfer.changes.poll()?;
        if self.transfer.changes.are_many() { self.round().map(drop) } else { Ok(()) }
    }

    /// Copies all changes that were acknowledged before this call, and returns the number of their keys.
    pub fn round(&mut self) -> Result<usize> {
        let changed = self.transfer.changes.take()?;
        let mut count = changed.len();
        if count > 0 {
            self.databases = self.transfer.source.databases(self.databases.clone())?;
        }
        // The messages name no database.
        for database in self.databases.clone() {
            let streams = self.changed_streams(database, &changed)?;
            count += streams.len();
            self.copy(database, &streams)?;
            self.copy(database, &changed)?;
        }
        self.copy_libraries()?;
        self.check()?;
        self.changed += count;
        Ok(count)
    }

    fn copy(&mut self, database: u32, keys: &[Bytes]) -> Result<()> {
        // A page of a scan can be a little longer than requested.
        keys.chunks(2 * BATCH_KEYS).try_for_each(|keys| retry(|| self.transfer.copy(database, keys)))
    }

    /// Returns the streams whose state has changed, except for the sorted keys `known`.
    fn changed_streams(&mut self, database: u32, known: &[Bytes]) -> Result<Vec<Bytes>> {
        let Transfer { source, streams, .. } = &mut self.transfer;
        let digests = streams.entry(database).or_default();
        let mut changed = Vec::new();
        source.select(database)?;
        for names in Vec::from_iter(digests.keys().filter(|name| known.binary_search(name).is_err()).cloned())
            .chunks(BATCH_STREAMS)
        {
            for (name, state) in names.iter().zip(stream_states(source, names)?) {
                changed.extend(state.is_none_or(|state| state_digest(&state) != digests[name]).then(|| name.clone()));
            }
        }
        Ok(changed)
    }

    fn copy_libraries(&mut self) -> Result<()> {
        let libraries = self.transfer.source.libraries()?;
        for master in &mut self.transfer.target.masters {
            let old = master.libraries()?;
            // Deletions come first, because a function may have moved to another library.
            for (name, _) in old.iter().filter(|(name, code)| libraries.get(*name) != Some(code)) {
                master.call(&Command::on("FUNCTION DELETE", name))?;
            }
            for (_, code) in libraries.iter().filter(|(name, code)| old.get(*name) != Some(code)) {
                master.call(&Command::new("FUNCTION LOAD").args([code]))?;
            }
        }
        Ok(())
    }

    /// Fails after events that change keys without a message.
    fn check(&mut self) -> Result<()> {
        let Transfer { source, target, .. } = &mut self.transfer;
        if source.info("commandstats", "cmdstat_swapdb")? != self.swaps {
            return Err(Failure::Lost("the source has swapped databases".into()));
        }
        if target.info("stats", "evicted_keys")? != self.evictions {
            return Err(Failure::Fatal("the target has evicted keys; raise its maxmemory".into()));
        }
        source.check_topology()?;
        target.check_topology()
    }
}

fn retry(mut attempt: impl FnMut() -> Result<()>) -> Result<()> {
    for _ in 0..RETRIES_MAX {
        match attempt() {
            Err(Failure::Busy(_)) => std::thread::sleep(RETRY_PAUSE),
            result => return result,
        }
    }
    attempt()
}

//! Entries that are only on the disk, as for a follower that was away. Another thread loads them into the system's
//! cache, and the replica then reads them from there.

use super::{COMMITTED_BYTES_MAX, Replica};
use crate::log::LogEntry;
use std::ops::Range;

/// The indexes of entries that were just loaded, or whose read has failed and is to be repeated for its error.
#[derive(Debug, Default)]
pub struct LoadedEntries(pub(super) Range<u64>);

impl Replica {
    /// Returns the blocking load of the entries that a read has missed, if any.
    pub fn take_wanted_load(&mut self) -> Option<impl FnOnce() -> LoadedEntries + Send + use<>> {
        let store = self.raft.store();
        let Range { start, end } = store.wanted.take()?;
        let log = store.log.clone();
        let shard = self.shard;
        Some(move || {
            let read = log.read(shard, start, end, COMMITTED_BYTES_MAX);
            LoadedEntries(start..read.map_or(end, |entries| start + entries.len() as u64))
        })
    }

    /// Continues to send entries after a load.
    pub fn entries_loaded(&mut self, loaded: LoadedEntries) {
        let store = self.raft.mut_store();
        store.wanted.set(None);
        store.loaded = loaded;
        let in_memory = store.recent_first();
        if self.leads() {
            let raft = &mut self.raft.raft;
            let waiting = raft.prs().iter().filter(|(id, progress)| **id != raft.id && progress.next_idx < in_memory);
            let mut waiting = Vec::from_iter(waiting.map(|(id, _)| *id));
            waiting.sort_unstable();
            waiting.into_iter().for_each(|follower| raft.send_append(follower));
        }
    }

    /// Takes back the last entries of [`Replica::take_committed`], which cannot be applied yet.
    pub fn put_back(&mut self, entries: &[LogEntry]) {
        debug_assert!(entries.last().is_none_or(|last| last.index == self.delivered), "they are the last ones");
        self.delivered -= entries.len() as u64;
        self.raft.mut_store().put_back(entries);
    }
}

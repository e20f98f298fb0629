//! An owner's log writes that are not durable yet, and what waits for each of them. Pure.

use shkv_proto::NodeId;
use shkv_proto::append_entries::Append;
use std::collections::VecDeque;

/// Number of syncs whose median time is reported.
const RECENT_SYNCS: usize = 8;
/// Time after which a sync no longer counts, in nanoseconds. Otherwise an idle owner would report a slow disk for ever.
const RECENT_TIME: u64 = 20_000_000_000;
/// Time after which a sync that has not ended is reported, in nanoseconds.
const HANGING_AFTER: u64 = 500_000_000;

/// The log writes of an owner, numbered from 1. They become durable in that order.
///
/// # Invariants
/// * `pending` has one element for each write after `synced`, in order.
/// * Only writes that have started become durable.
#[derive(Debug, Default)]
pub struct PendingSyncs {
    /// Number of the last durable write.
    synced: u64,
    /// The writes after `synced`.
    pending: VecDeque<SyncWaiters>,
    /// The end and the duration of the last syncs in nanoseconds, the newest first.
    syncs: [(u64, u64); RECENT_SYNCS],
}

/// The acknowledgements and shards that wait for a log write.
#[derive(Debug, Default)]
pub struct SyncWaiters {
    /// Acknowledgements to leaders, with their nodes. They must not be sent before the entries are durable.
    pub answers: Vec<(NodeId, Append)>,
    /// Shards that may be able to advance once the write is durable.
    pub shards: Vec<u32>,
    /// When the write started.
    started: u64,
}

impl PendingSyncs {
    /// Returns the number of the last durable write.
    pub fn synced(&self) -> u64 {
        self.synced
    }

    /// Returns the number of the next write.
    pub fn next(&self) -> u64 {
        self.synced + self.pending.len() as u64 + 1
    }

    /// Starts a write. Returns its number.
    pub fn start_write(&mut self, answers: Vec<(NodeId, Append)>, now: u64) -> u64 {
        let number = self.next();
        self.pending.push_back(SyncWaiters { answers, shards: Vec::new(), started: now });
        debug_assert_eq!(number + 1, self.next(), "writes are numbered without gaps");
        number
    }

    /// Registers a shard that waits for a started write that is not durable yet.
    pub fn wait_for(&mut self, write: u64, shard: u32) {
        let waiters = write.checked_sub(self.synced + 1).and_then(|offset| self.pending.get_mut(offset as usize));
        waiters.expect("only pending writes are waited for").shards.push(shard);
    }

    /// Marks the oldest pending write as durable if its number is at most `write`, and returns its waiters. The caller repeats this until
    /// it returns `None`.
    pub fn complete_next(&mut self, write: u64, now: u64) -> Option<SyncWaiters> {
        debug_assert!(write < self.next(), "only writes that have started become durable");
        let completed = self.pending.pop_front_if(|_| self.synced < write)?;
        self.synced += 1;
        if self.syncs[0].0 != now {
            // A sync counts once, with the write that has waited longest for it.
            self.syncs.rotate_right(1);
            self.syncs[0] = (now, now - completed.started);
        }
        Some(completed)
    }

    /// Returns whether a write is not durable yet.
    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the age of the oldest write that is not durable yet, in milliseconds; 0 without one.
    pub fn oldest_ms(&self, now: u64) -> u64 {
        self.pending.front().map_or(0, |write| (now - write.started) / 1_000_000)
    }

    /// Returns how long a write takes until it is durable, in microseconds: the median of the last ones, so that a single slow sync does
    /// not count, or the age of one that hangs. Ages are measured at `last_tick`: right after a pause of the process a write is old, although
    /// the disk works.
    pub fn sync_us(&self, last_tick: u64) -> u32 {
        let age = |time: u64| last_tick.saturating_sub(time);
        let hanging = self.pending.front().map(|write| age(write.started)).filter(|age| *age >= HANGING_AFTER);
        let mut durations = self.syncs.map(|(ended, duration)| if age(ended) < RECENT_TIME { duration } else { 0 });
        durations.sort_unstable();
        let duration = hanging.unwrap_or(durations[(RECENT_SYNCS - 1) / 2]);
        u32::try_from(duration / 1_000).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiters_are_returned_with_their_write() {
        let mut writes = PendingSyncs::default();
        assert_eq!(
            [writes.start_write(vec![], 0), writes.start_write(vec![], 0), writes.start_write(vec![], 0)],
            [1, 2, 3]
        );
        writes.wait_for(2, 7);
        writes.wait_for(3, 8);
        let mut completed = |write| {
            let waiting =
                std::iter::from_fn(|| writes.complete_next(write, 0)).map(|waiting| waiting.shards).collect::<Vec<_>>();
            (waiting, writes.synced(), writes.next())
        };
        assert_eq!(completed(2), (vec![vec![], vec![7]], 2, 4));
        assert_eq!(completed(2), (vec![], 2, 4));
        assert_eq!(completed(3), (vec![vec![8]], 3, 4));
    }

    #[test]
    fn only_lasting_or_hanging_syncs_are_reported() {
        let (mut writes, mut now) = (PendingSyncs::default(), 0);
        let mut sync = |ms: u64| {
            // Five writes wait for each sync.
            let write = [(); 5].map(|()| writes.start_write(vec![], now))[4];
            now += ms * 1_000_000;
            while writes.complete_next(write, now).is_some() {}
            writes.sync_us(now)
        };
        let reported: Vec<u32> = [2, 2, 2, 2, 2, 2, 2, 2, 90, 90, 90, 90, 90, 2, 2, 2, 2].map(&mut sync).into();
        assert_eq!([reported[8], reported[12], reported[16]], [2_000, 90_000, 2_000]);
        assert_eq!(writes.sync_us(now + RECENT_TIME), 0);
        writes.start_write(vec![], now);
        assert_eq!([HANGING_AFTER - 1, HANGING_AFTER].map(|age| writes.sync_us(now + age)), [2_000, 500_000]);
    }
}

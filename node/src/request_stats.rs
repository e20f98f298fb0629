//! Counts requests by keyspace, kind and outcome, with their latencies. Balancers receive the counters with heartbeats. Slow
//! requests are logged with what they waited for.

use parking_lot::Mutex;
use shkv_proto::message::{KindWork, LATENCY_BOUNDS_US, OUTCOMES};
use shkv_proto::{KeyspaceId, Kind, ShardId};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// Names of the request kinds that are counted.
const KINDS: [&str; 7] = ["get", "put", "delete", "batch", "change", "scan", "count"];

/// Returns the index in [`KINDS`] of a frame's kind.
const fn kind_index(kind: Kind) -> Option<usize> {
    match kind {
        Kind::Get | Kind::GetWithExpiry | Kind::GetMany | Kind::GetManyAt | Kind::EtcdRead => Some(0),
        Kind::Put => Some(1),
        Kind::Delete => Some(2),
        Kind::Batch
        | Kind::DecideBatch
        | Kind::FreeingBatch
        | Kind::ReplacingBatch
        | Kind::MaintainingBatch
        | Kind::EtcdWrite => Some(3),
        Kind::Change => Some(4),
        Kind::Scan => Some(5),
        Kind::Count => Some(6),
        _ => None,
    }
}

/// Number of keyspaces with separate counters; all further keyspaces share one set.
const KEYSPACES_MAX: usize = 32;
/// Number of slots that map shards to keyspaces. If two shards share a slot, the shard that was set last owns it. Requests to the other
/// shard are counted in the shared set.
const SHARD_SLOTS: usize = 1024;

/// Latency in nanoseconds from which a request counts as slow.
const SLOW_NS: u64 = 500_000_000;
/// Minimum interval in nanoseconds between two log lines about slow requests: thousands of requests may be slow at once.
const LOG_EVERY_NS: u64 = 1_000_000_000;

/// What a request waited for on a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum WaitReason {
    /// No known reason.
    #[default]
    Nothing,
    /// Earlier writes to the same shard.
    EarlierWrites,
    /// A transaction that held a lock on its key.
    Lock,
    /// A quorum that has the entry on disk.
    Majority,
    /// Followers that confirm the leadership of this replica.
    Lease,
    /// Reading rows from redb.
    Rows,
    /// Other shards of the same batch.
    Shards,
}

/// The longest single wait of a request, in nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LongestWait {
    wait: WaitReason,
    ns: u64,
}

impl LongestWait {
    /// Records a wait; keeps only the longest.
    pub fn add(&mut self, wait: WaitReason, ns: u64) {
        if ns > self.ns {
            *self = Self { wait, ns };
        }
    }
}

/// Request counters of a node.
///
/// # Invariants
/// * No keyspace is in `keyspaces` twice, and the counters of an element are reset before it is reused.
#[derive(Debug)]
pub struct RequestStats {
    /// Counters of each keyspace, allocated at its first request. The last element counts all other keyspaces.
    by_keyspace: [OnceLock<Box<[KindCounters; KINDS.len()]>>; KEYSPACES_MAX + 1],
    /// The keyspace of each element of `by_keyspace`; 0 if unused.
    keyspaces: [AtomicU32; KEYSPACES_MAX],
    /// Held while `keyspaces` changes. Only the first request of a keyspace takes it.
    assigning: Mutex<()>,
    /// Shard number in the upper half, its keyspace in the lower half.
    shard_slots: Box<[AtomicU64]>,
    /// Number of rows that backups have read, and the Unix time in seconds of the last write pause for a backup. That backup may have
    /// failed later.
    pub backed_up: (AtomicU64, AtomicU64),
    /// Time of the last log line about slow requests, and the number of slow requests since then that were not logged.
    logged_ns: AtomicU64,
    unlogged: AtomicU64,
}

#[derive(Debug, Default)]
struct KindCounters {
    outcomes: [AtomicU64; OUTCOMES.len()],
    latency_counts: [AtomicU64; LATENCY_BOUNDS_US.len() + 1],
    latency_sum_us: AtomicU64,
}

impl KindCounters {
    fn reset(&self) {
        for counter in self.outcomes.iter().chain(&self.latency_counts).chain([&self.latency_sum_us]) {
            counter.store(0, Ordering::Relaxed);
        }
    }
}

fn shard_slot(shard: ShardId, keyspace: KeyspaceId) -> u64 {
    u64::from(shard.0) << u32::BITS | u64::from(keyspace.0)
}

impl Default for RequestStats {
    fn default() -> Self {
        Self {
            by_keyspace: std::array::from_fn(|_| OnceLock::new()),
            keyspaces: Default::default(),
            assigning: Mutex::default(),
            shard_slots: (0..SHARD_SLOTS).map(|_| AtomicU64::new(0)).collect(),
            backed_up: Default::default(),
            logged_ns: AtomicU64::new(0),
            unlogged: AtomicU64::new(0),
        }
    }
}

impl RequestStats {
    /// Records the keyspace of a shard.
    pub fn set_keyspace(&self, shard: ShardId, keyspace: KeyspaceId) {
        let slot = shard_slot(shard, keyspace);
        self.shard_slots[shard.0 as usize % SHARD_SLOTS].store(slot, Ordering::Relaxed);
    }

    /// Returns the index in `by_keyspace` for a shard. A keyspace without counters gets an unused index, if any is left.
    fn keyspace_index(&self, shard: ShardId) -> usize {
        let slot = self.shard_slots[shard.0 as usize % SHARD_SLOTS].load(Ordering::Relaxed);
        let keyspace = slot as u32;
        if slot >> u32::BITS != u64::from(shard.0) || keyspace == 0 {
            return KEYSPACES_MAX;
        }
        let index_of = |wanted| self.keyspaces.iter().position(|it| it.load(Ordering::Acquire) == wanted);
        let assign = || {
            index_of(0)?; // keyspaces beyond the limit must not take the lock for each request
            let _assigning = self.assigning.lock();
            let index = index_of(keyspace).or_else(|| index_of(0))?;
            self.keyspaces[index].store(keyspace, Ordering::Release);
            Some(index)
        };
        index_of(keyspace).or_else(assign).unwrap_or(KEYSPACES_MAX)
    }

    /// Frees the counters and slots of everything but these shards, which are all that the node still has.
    pub fn retain(&self, shards: &[(ShardId, KeyspaceId)]) {
        // A removed shard may have displaced another one. Late requests to it must not get new counters.
        let mut slots = vec![0; SHARD_SLOTS];
        for (shard, keyspace) in shards {
            slots[shard.0 as usize % SHARD_SLOTS] = shard_slot(*shard, *keyspace);
        }
        self.shard_slots.iter().zip(slots).for_each(|(slot, value)| slot.store(value, Ordering::Relaxed));

        let _assigning = self.assigning.lock();
        for (assigned, kinds) in self.keyspaces.iter().zip(&self.by_keyspace) {
            let id = KeyspaceId(assigned.load(Ordering::Relaxed));
            if shards.iter().all(|(_, keyspace)| *keyspace != id) {
                kinds.get().into_iter().flat_map(|kinds| kinds.iter()).for_each(KindCounters::reset);
                assigned.store(0, Ordering::Release);
            }
        }
    }

    /// Records the responses to `count` requests that arrived for a shard in one frame.
    pub fn record(&self, kind: Kind, shard: ShardId, outcome: usize, latency_ns: u64, count: u64) {
        let Some(index) = kind_index(kind) else { return };
        let keyspace_counters = self.by_keyspace[self.keyspace_index(shard)].get_or_init(Box::default);
        let (kind_counters, us) = (&keyspace_counters[index], latency_ns / 1_000);
        let bucket = LATENCY_BOUNDS_US.iter().position(|bound| us <= *bound).unwrap_or(LATENCY_BOUNDS_US.len());
        kind_counters.outcomes[outcome].fetch_add(count, Ordering::Relaxed);
        kind_counters.latency_counts[bucket].fetch_add(count, Ordering::Relaxed);
        kind_counters.latency_sum_us.fetch_add(us * count, Ordering::Relaxed);
    }

    /// Returns all counters that are not zero.
    pub fn report(&self) -> Vec<KindWork> {
        let all = |counters: &[AtomicU64]| counters.iter().map(|counter| counter.load(Ordering::Relaxed)).collect();
        let mut counters = Vec::new();
        for (at, kinds) in self.by_keyspace.iter().enumerate().filter_map(|(at, kinds)| Some((at, kinds.get()?))) {
            let keyspace = self.keyspaces.get(at).map_or(0, |keyspace| keyspace.load(Ordering::Relaxed));
            if keyspace == 0 && at < KEYSPACES_MAX {
                continue; // a request may have been counted while the counters were freed
            }
            let keyspace = KeyspaceId(keyspace); // the shared set is reported as keyspace 0, the system keyspace
            counters.extend(KINDS.into_iter().zip(kinds.iter()).map(|(kind, kind_counters)| KindWork {
                keyspace,
                kind: kind.into(),
                outcomes: all(&kind_counters.outcomes),
                took: all(&kind_counters.latency_counts),
                took_us: kind_counters.latency_sum_us.load(Ordering::Relaxed),
            }));
        }
        counters.retain(|work| work.outcomes.iter().any(|count| *count > 0));
        counters
    }

    /// Returns whether a request counts as slow.
    pub fn is_slow(kind: Kind, took_ns: u64) -> bool {
        took_ns >= SLOW_NS && kind_index(kind).is_some()
    }

    /// Logs a slow request, unless another one was logged within the last second.
    #[cold]
    pub fn log_slow_request(&self, (kind, shard): (Kind, ShardId), (now, took_ns): (u64, u64), longest: LongestWait) {
        let logged = self.logged_ns.load(Ordering::Relaxed);
        let is_due = logged == 0 || now.saturating_sub(logged) >= LOG_EVERY_NS;
        if !is_due || self.logged_ns.compare_exchange(logged, now, Ordering::Relaxed, Ordering::Relaxed).is_err() {
            self.unlogged.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let others = self.unlogged.swap(0, Ordering::Relaxed);
        let waited = match longest.wait {
            WaitReason::Nothing => "nothing in particular: the node may be overloaded",
            WaitReason::EarlierWrites => "earlier writes to its shard",
            WaitReason::Lock => "a transaction that had locked its key",
            WaitReason::Majority => "a quorum of replicas to store it on disk",
            WaitReason::Lease => "other replicas to confirm the leadership",
            WaitReason::Rows => "rows to be read from disk",
            WaitReason::Shards => "the other shards of its batch",
        };
        let (took_ms, waited_ms) = (took_ns / 1_000_000, longest.ns / 1_000_000);
        tracing::warn!(?kind, %shard, took_ms, waited_ms, others, "a slow request; it waited for {waited}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_longest_wait_is_kept() {
        let mut longest = LongestWait::default();
        for (wait, ns) in [(WaitReason::EarlierWrites, 3), (WaitReason::Majority, 9), (WaitReason::Lock, 4)] {
            longest.add(wait, ns);
        }
        assert_eq!(longest, LongestWait { wait: WaitReason::Majority, ns: 9 });
    }

    #[test]
    fn all_reads_by_key_count_as_gets() {
        for kind in [Kind::Get, Kind::GetWithExpiry, Kind::GetMany] {
            assert_eq!(kind_index(kind).map(|index| KINDS[index]), Some("get"), "{kind:?}");
        }
    }

    #[test]
    fn requests_count_for_the_keyspace_of_their_shard() {
        let stats = RequestStats::default();
        // Keyspaces without requests use no counters.
        (100..200).for_each(|keyspace| stats.set_keyspace(ShardId(keyspace), KeyspaceId(keyspace)));
        for keyspace in 1..=40 {
            stats.set_keyspace(ShardId(keyspace), KeyspaceId(keyspace));
            (0..keyspace).for_each(|_| stats.record(Kind::Get, ShardId(keyspace), 0, 1_000, 1));
        }
        stats.record(Kind::Put, ShardId(1 + SHARD_SLOTS as u32), 1, 1_000, 1);
        let counters = stats.report();
        let outcomes_of = |keyspace, kind: &str| {
            let found = counters.iter().find(|work| work.keyspace == KeyspaceId(keyspace) && work.kind == kind);
            found.map(|work| work.outcomes.clone())
        };
        assert_eq!((outcomes_of(1, "get"), outcomes_of(32, "get")), (Some(vec![1, 0, 0, 0]), Some(vec![32, 0, 0, 0])));
        assert_eq!(outcomes_of(0, "get").unwrap()[0], (33..=40).sum::<u64>(), "more keyspaces than counters");
        assert_eq!((outcomes_of(0, "put").unwrap()[1], outcomes_of(1, "put")), (1, None), "an unknown shard");
        stats.set_keyspace(ShardId(1), KeyspaceId(2));
        stats.record(Kind::Get, ShardId(1), 0, 1_000, 1);
        assert_eq!(stats.report().iter().find(|work| work.keyspace == KeyspaceId(2)).unwrap().outcomes[0], 3);
    }

    #[test]
    fn slow_requests_are_logged_once_a_second() {
        let stats = RequestStats::default();
        let log_at = |now| stats.log_slow_request((Kind::Put, ShardId(1)), (now, SLOW_NS), LongestWait::default());
        let unlogged = || stats.unlogged.load(Ordering::Relaxed);
        [1, 2, 3].into_iter().for_each(log_at);
        assert_eq!(unlogged(), 2);
        log_at(1 + LOG_EVERY_NS);
        assert_eq!(unlogged(), 0);
        assert!(RequestStats::is_slow(Kind::Get, SLOW_NS) && !RequestStats::is_slow(Kind::Get, 1));
        assert!(!RequestStats::is_slow(Kind::Changes, u64::MAX), "watches wait by design");
    }

    #[test]
    fn removed_keyspaces_leave_their_counters_to_others() {
        let stats = RequestStats::default();
        let get = |shard| stats.record(Kind::Get, ShardId(shard), 0, 1_000, 1);
        let gets = || {
            let named = stats.report().into_iter().filter(|work| work.keyspace != KeyspaceId::SYSTEM);
            named.map(|work| (work.keyspace.0, work.outcomes[0])).collect::<Vec<_>>()
        };
        // The last of these shards takes the slot of the permanent shard 1.
        for number in 2..=SHARD_SLOTS as u32 + 1 {
            stats.set_keyspace(ShardId(number), KeyspaceId(number));
            get(number);
            assert!(gets().contains(&(number, 1)), "{:?}", gets());
            stats.retain(&[(ShardId(1), KeyspaceId(1))]);
            get(number);
            get(1);
            assert_eq!(gets(), [(1, u64::from(number) - 1)]);
        }
    }
}

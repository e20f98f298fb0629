//! Decides which replicas are complete copies of their shard. Pure: the time is an argument.
//!
//! Lag is measured in time, because one log entry may have a few bytes or many megabytes: a copy is complete if it has stored and
//! applied everything that was committed about one heartbeat earlier.

use super::{HEARTBEAT_TIME_MAX, Health, LIVE_WITHIN};
use shkv_net::distance::ROUND_TRIP_MAX;
use shkv_net::platform;
use shkv_proto::map::ReplicaInfo;
use shkv_proto::message::{NodeStatus, ReplicaStatus};
use shkv_proto::{Map, NodeId, ReplicaId, ShardId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// Time that a complete copy may need for a committed entry. Shorter than the interval of heartbeats, so that each report is compared
/// with the one before it.
const LAG_MAX: Duration = Duration::from_millis(400);
/// A report is not compared with a commit index that is older by more than this: a copy could be that far behind.
const SAMPLE_AGE_MAX: Duration = Duration::from_millis(1_200);
/// Minimum time between two samples of a shard's commit index.
const SAMPLE_SPACING: Duration = Duration::from_millis(200);
/// How long samples are kept: a live node's report may itself be two seconds old.
const HISTORY_TIME: Duration = Duration::from_secs(4);
/// A copy that is behind and has acknowledged nothing for this long makes no progress.
const STALLED_AFTER: Duration = Duration::from_secs(5);
/// The lag in entries that [`platform::FAULT_LAG_IN_ENTRIES`] tolerates.
const PLANTED_LAG_ENTRIES: u64 = 1_000;

/// Why a replica is not a complete copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lag {
    /// It is being created, or receives or applies entries or a snapshot.
    CatchingUp,
    /// It has acknowledged nothing for [`STALLED_AFTER`].
    Stalled,
    /// Its log ends before committed entries that it has acknowledged.
    LostEntries,
}

/// A replica on a live node that is not a complete copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LaggingCopy {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaInfo,
    pub(crate) lag: Lag,
}

/// What the leaders of each shard have recently reported.
#[derive(Debug, Default)]
pub(super) struct LeaderReports(BTreeMap<ShardId, ShardReports>);

#[derive(Debug)]
struct ShardReports {
    /// When the last report was received, and its commit index and first log index.
    at: Instant,
    committed: u64,
    log_first: u64,
    /// Commit indexes with the time of their report, the oldest first.
    samples: VecDeque<(Instant, u64)>,
    /// The match index of each replica, and when that value was first reported.
    matched: Vec<(ReplicaId, u64, Instant)>,
}

impl LeaderReports {
    /// Records the state of the groups of `shards`, which the reporting node leads. `shards` is in the order of `status.replicas`.
    pub(super) fn record(&mut self, status: &NodeStatus, shards: &[ShardId], now: Instant) {
        let mut shards = shards.iter().peekable();
        for leader in status.replicas.iter().filter(|replica| shards.next_if_eq(&&replica.shard).is_some()) {
            let Some(group) = &leader.group else { continue };
            let earlier = self.0.remove(&leader.shard);
            let (mut samples, earlier_matched) = earlier.map(|it| (it.samples, it.matched)).unwrap_or_default();
            samples.retain(|(at, _)| now - *at <= HISTORY_TIME);
            if samples.back().is_none_or(|(at, _)| now - *at >= SAMPLE_SPACING) {
                samples.push_back((now, leader.committed));
            }
            let with_time = |&(id, index): &(ReplicaId, u64)| {
                let unchanged = earlier_matched.iter().find(|earlier| (earlier.0, earlier.1) == (id, index));
                unchanged.copied().unwrap_or((id, index, now))
            };
            let matched = group.matched.iter().map(with_time).collect();
            let ReplicaStatus { committed, log_first, .. } = *leader;
            self.0.insert(leader.shard, ShardReports { at: now, committed, log_first, samples, matched });
        }
    }

    /// Drops shards without a recent report.
    pub(super) fn forget_old(&mut self, now: Instant) {
        self.0.retain(|_, reports| now - reports.at <= HISTORY_TIME);
    }
}

impl ShardReports {
    /// Returns the index that a complete copy has reached in a report that is received at `at`.
    fn due_at(&self, at: Instant, round_trip: Duration) -> u64 {
        // A far replica receives the commit index late, and its report travels back.
        let at = at.checked_sub(round_trip.min(ROUND_TRIP_MAX)).unwrap_or(at);
        let age = |sampled_at: Instant| at.saturating_duration_since(sampled_at);
        let recent = || self.samples.iter().filter(|(sampled_at, _)| age(*sampled_at) <= SAMPLE_AGE_MAX);
        // Without a sample that is old enough, a younger one is used. That can only make a copy seem incomplete.
        let due = recent().rfind(|(sampled_at, _)| age(*sampled_at) >= LAG_MAX).or_else(|| recent().next());
        due.map_or(self.committed, |(_, committed)| *committed)
    }

    /// Returns why a replica is incomplete. `own` is its status in the report of its node, which was received at `own_at`.
    fn lag_of(&self, id: ReplicaId, own: Option<&ReplicaStatus>, own_at: Instant, round_trip: Duration) -> Option<Lag> {
        let progress = self.matched.iter().find(|(other, ..)| *other == id);
        let (Some(own), Some(&(_, matched, matched_since))) = (own, progress) else { return Some(Lag::CatchingUp) };
        if platform::has_fault(platform::FAULT_LAG_IN_ENTRIES) {
            return (matched + PLANTED_LAG_ENTRIES < self.committed).then_some(Lag::CatchingUp);
        }
        // A node takes its status at most `HEARTBEAT_TIME_MAX` before it is received, and committed entries are never truncated.
        if own_at >= matched_since + HEARTBEAT_TIME_MAX && own.log_last < matched.min(self.committed) {
            return Some(Lag::LostEntries);
        }
        if matched < self.due_at(self.at, round_trip) {
            // A snapshot is acknowledged only at its end.
            let needs_snapshot = matched + 1 < self.log_first;
            let is_stalled = self.at - matched_since >= STALLED_AFTER && !needs_snapshot;
            return Some(if is_stalled { Lag::Stalled } else { Lag::CatchingUp });
        }
        // A replica that has just started may have all entries, but cannot lead before it has applied them.
        let has_leader = own.leads || own.leader.is_some();
        (!has_leader || own.applied < self.due_at(own_at, round_trip)).then_some(Lag::CatchingUp)
    }
}

impl Health {
    /// Returns the incomplete replicas on live nodes, of the shards that have a live leader.
    pub(crate) fn lagging_copies(&self, map: &Map, now: Instant) -> Vec<LaggingCopy> {
        let mut lagging = Vec::new();
        for shard in map.shards.iter().filter(|shard| self.leader(shard.id, now).is_some()) {
            let reports = self.leader_reports.0.get(&shard.id).filter(|reports| now - reports.at <= LIVE_WITHIN);
            for replica in &shard.replicas {
                let Some((own_at, status)) = self.live_answer(replica.node, now) else { continue };
                let own = replica_in(status, shard.id).filter(|own| own.replica == replica.id);
                let lag = reports
                    .map_or(Some(Lag::CatchingUp), |reports| reports.lag_of(replica.id, own, own_at, self.round_trip));
                lagging.extend(lag.map(|lag| LaggingCopy { shard: shard.id, replica: *replica, lag }));
            }
        }
        lagging
    }

    /// Returns the shards whose followers report a leader that does not answer this balancer.
    pub(crate) fn unreached_leaders(&self, map: &Map, now: Instant) -> Vec<(ShardId, NodeId)> {
        let mut found = Vec::new();
        for shard in map.shards.iter().filter(|shard| !map.is_retired(shard) && self.leader(shard.id, now).is_none()) {
            let followed = shard.replicas.iter().filter_map(|follower| {
                let leader = replica_in(self.live_answer(follower.node, now)?.1, shard.id)?.leader?;
                shard.replicas.iter().find(|replica| replica.id == leader)
            });
            let unreached = followed.map(|leader| leader.node).find(|node| !self.is_live(*node, now));
            found.extend(unreached.map(|node| (shard.id, node)));
        }
        found
    }

    fn live_answer(&self, node: NodeId, now: Instant) -> Option<(Instant, &NodeStatus)> {
        let (at, status) = self.nodes.get(&node)?.last.as_ref().filter(|_| self.is_live(node, now))?;
        Some((*at, status))
    }
}

/// Returns a node's replica of a shard. Nodes sort their replicas by shard.
fn replica_in(status: &NodeStatus, shard: ShardId) -> Option<&ReplicaStatus> {
    let at = status.replicas.binary_search_by_key(&shard, |replica| replica.shard).ok()?;
    Some(&status.replicas[at])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::start;
    use crate::problems::fixture;
    use shkv_proto::message::{NodeHealth, StatusDone};

    /// A cluster whose third node has the replicas under test.
    struct Scene {
        health: Health,
        status: StatusDone,
        now: Instant,
    }

    impl Scene {
        fn new() -> Self {
            Self { health: Health::new(start()), status: fixture::status(&[NodeHealth::Up; 3]), now: start() }
        }

        /// Lets all nodes report half a second later, and returns the lag of the third node's first replica.
        fn report(&mut self, committed: u64, matched: u64, edit: impl Fn(&mut ReplicaStatus)) -> Option<Lag> {
            self.now += Duration::from_millis(500);
            for (at, (node, status)) in self.status.nodes.iter_mut().enumerate() {
                let status = status.as_mut().unwrap();
                let replica = &mut status.replicas[0];
                let stored = if at == 2 { matched } else { committed };
                (replica.committed, replica.applied, replica.log_last) = (stored, stored, stored);
                if let Some(group) = &mut replica.group {
                    group.matched = vec![(ReplicaId(1), committed), (ReplicaId(2), committed), (ReplicaId(3), matched)];
                }
                if at == 2 {
                    edit(replica);
                }
                self.health.record_status(*node, status.clone(), self.now);
            }
            let lagging = self.health.lagging_copies(self.status.map.as_ref().unwrap(), self.now);
            assert!(lagging.iter().all(|copy| copy.replica.id == ReplicaId(3)), "{lagging:?}");
            lagging.first().map(|copy| copy.lag)
        }
    }

    #[test]
    fn copy_that_lacks_one_old_entry_is_incomplete() {
        let mut scene = Scene::new();
        assert_eq!(scene.report(10, 10, |_| {}), None);
        assert_eq!(scene.report(11, 10, |_| {}), None, "the entry may be in flight");
        assert_eq!(scene.report(11, 10, |_| {}), Some(Lag::CatchingUp));
        let later: Vec<_> = (0..8).map(|_| scene.report(11, 10, |_| {})).collect();
        assert_eq!(later.last(), Some(&Some(Lag::Stalled)), "{later:?}");
        assert_eq!(scene.report(11, 11, |_| {}), None);
    }

    #[test]
    fn copy_that_keeps_up_with_many_entries_is_complete() {
        let mut scene = Scene::new();
        assert_eq!(scene.report(50_000, 45_000, |_| {}), Some(Lag::CatchingUp), "one report does not show the rate");
        for round in 2..10 {
            assert_eq!(scene.report(round * 50_000, round * 50_000 - 5_000, |_| {}), None);
        }
    }

    #[test]
    fn copy_that_has_not_applied_its_log_is_incomplete() {
        let mut scene = Scene::new();
        assert_eq!(scene.report(10, 10, |replica| replica.applied = 3), Some(Lag::CatchingUp));
        assert_eq!(scene.report(10, 10, |replica| replica.leader = None), Some(Lag::CatchingUp));
    }

    #[test]
    fn copy_without_acknowledged_entries_is_recognised() {
        let mut scene = Scene::new();
        let reset = |replica: &mut ReplicaStatus| (replica.applied, replica.log_last) = (4, 4);
        assert_eq!(scene.report(10, 10, reset), Some(Lag::CatchingUp), "its report may be older than the leader's");
        let later: Vec<_> = (0..4).map(|_| scene.report(10, 10, reset)).collect();
        assert_eq!(later.last(), Some(&Some(Lag::LostEntries)), "{later:?}");
    }
}

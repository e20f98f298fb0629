//! Evaluates the nodes' answers to heartbeats: which nodes are up, which node leads which shard, and what prevents the cluster from
//! serving. Pure: the time is an argument.

pub(crate) mod copies;
mod keyspaces;
pub(crate) mod links;

use crate::clock_skew::ClockSkew;
use crate::control::plan::NodeReport;
use crate::distances::Distances;
use crate::node_metrics::NodeMetrics;
use copies::LeaderReports;
use links::FailingLinks;
use shkv_net::local::{ClusterReadiness, ShardProgress};
use shkv_proto::map::{NodeInfo, ReplicaInfo, ReplicaRole, ShardInfo};
use shkv_proto::message::{
    ClientSetting, MemberLevels, NodeCapacity, NodeDetails, NodeHealth, NodeHistory, NodeKeyspaces, NodeLoad,
    NodeNotice, NodeStatus, NodeStorage, ReplicaStatus,
};
use shkv_proto::{Epoch, KeyspaceId, Map, NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A node leads no shards if its syncs take this many times as long as those of the others.
const SLOW_DISK_FACTOR: u32 = 10;
/// Syncs that take less than this never count as slow, in microseconds. The times of fast disks vary by more than the factor.
const SLOW_DISK_US_MIN: u32 = 10_000;
/// A disk that is slower than the others delays a failover if its syncs take this long, in microseconds.
const STALLING_DISK_US_MIN: u32 = 100_000;
/// A disk whose syncs take this long delays a failover whatever the others do, in microseconds.
const HANGING_DISK_US_MIN: u32 = 1_000_000;
/// Timeout of a heartbeat.
pub(crate) const HEARTBEAT_TIME_MAX: Duration = Duration::from_secs(2);
/// A node that has answered within this time is live; otherwise it is suspect.
pub(crate) const LIVE_WITHIN: Duration = Duration::from_secs(2);
/// A node that has been silent for this long is down. Any answer, however late, makes it live again.
pub const DOWN_AFTER: Duration = Duration::from_secs(5);

/// The last status of each node.
#[derive(Debug)]
pub struct Health {
    nodes: BTreeMap<NodeId, LastAnswer>,
    /// The feature levels that each node last reported.
    levels: BTreeMap<NodeId, MemberLevels>,
    /// The shard statistics that each node last reported.
    loads: BTreeMap<NodeId, Arc<NodeLoad>>,
    clocks: ClockSkew,
    pub(crate) distances: Distances,
    /// The longest round trip, as of the last round of heartbeats.
    pub(crate) round_trip: Duration,
    /// The last notices of each node.
    notices: BTreeMap<NodeId, NodeNotice>,
    /// The last details of each node that reports them.
    details: BTreeMap<NodeId, NodeDetails>,
    /// What each node last reported about snapshots and histories.
    histories: BTreeMap<NodeId, NodeHistory>,
    /// What each node last reported about its rows and their disk space.
    storage: BTreeMap<NodeId, NodeStorage>,
    /// What each node last reported about keyspaces.
    keyspaces: BTreeMap<NodeId, NodeKeyspaces>,
    /// The keyspaces whose history each node last reported as shortened.
    short_histories: BTreeMap<NodeId, Vec<KeyspaceId>>,
    /// The last capacity of each node that reports it.
    capacities: BTreeMap<NodeId, NodeCapacity>,
    /// The last count of direct requests of each node.
    pub(crate) direct_requests: BTreeMap<NodeId, Option<u64>>,
    /// How far the latest shard clock of each node is ahead of the time of day.
    pub(crate) shard_clock_leads_ms: BTreeMap<NodeId, u64>,
    /// Whether the process of each node was overloaded at its last report.
    pub(crate) overloads: BTreeMap<NodeId, bool>,
    /// What the requests at each node waited for in vain, at its last report.
    pub(crate) starvations: BTreeMap<NodeId, Option<String>>,
    pub(crate) client_settings: BTreeMap<NodeId, Vec<ClientSetting>>,
    /// The time of a sync in each node's notice before the last one, in microseconds.
    earlier_sync_us: BTreeMap<NodeId, u32>,
    /// Nodes without an open connection when this was last checked.
    disconnected: BTreeSet<NodeId>,
    /// When the first heartbeat was sent to each node. Its silence is counted from then on.
    first_sent: BTreeMap<NodeId, Instant>,
    leaders: BTreeMap<ShardId, Leader>,
    leader_reports: LeaderReports,
    failing_links: FailingLinks,
    /// When this process started or last resumed after a pause. Silence before that does not count.
    resumed_at: Instant,
}

#[derive(Debug, Default)]
struct LastAnswer {
    last: Option<(Instant, NodeStatus)>,
    error: Option<String>,
}

/// The node that has reported itself as leader in the highest term.
#[derive(Clone, Copy, Debug)]
struct Leader {
    node: NodeId,
    term: u64,
}

impl Health {
    /// Creates the state before any heartbeat.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            nodes: BTreeMap::new(),
            levels: BTreeMap::new(),
            loads: BTreeMap::new(),
            clocks: ClockSkew::default(),
            distances: Distances::default(),
            round_trip: Duration::ZERO,
            notices: BTreeMap::new(),
            details: BTreeMap::new(),
            histories: BTreeMap::new(),
            storage: BTreeMap::new(),
            keyspaces: BTreeMap::new(),
            short_histories: BTreeMap::new(),
            capacities: BTreeMap::new(),
            direct_requests: BTreeMap::new(),
            shard_clock_leads_ms: BTreeMap::new(),
            overloads: BTreeMap::new(),
            starvations: BTreeMap::new(),
            client_settings: BTreeMap::new(),
            earlier_sync_us: BTreeMap::new(),
            disconnected: BTreeSet::new(),
            first_sent: BTreeMap::new(),
            leaders: BTreeMap::new(),
            leader_reports: LeaderReports::default(),
            failing_links: FailingLinks::default(),
            resumed_at: now,
        }
    }

    /// Updates what depends on the passing of time, before a round of heartbeats.
    pub(crate) fn begin_round(&mut self, now: Instant) {
        self.leader_reports.forget_old(now);
        self.update_links(now);
        self.round_trip = self.distances.longest(|node| self.is_live(node, now));
    }

    /// Records that a node is being sent a heartbeat.
    pub(crate) fn note_heartbeat_sent(&mut self, node: NodeId, now: Instant) {
        self.first_sent.entry(node).or_insert(now);
    }

    /// Records that this process was paused until `now`.
    pub(crate) fn note_pause(&mut self, now: Instant) {
        self.resumed_at = now;
    }

    /// Returns how long a node has been silent, not counting the time before this process last resumed.
    pub(crate) fn silent_for(&self, node: NodeId, now: Instant) -> Duration {
        let answered_at = self.nodes.get(&node).and_then(|answer| answer.last.as_ref()).map(|(at, _)| *at);
        let since = answered_at.or_else(|| self.first_sent.get(&node).copied());
        since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since.max(self.resumed_at)))
    }

    /// Returns whether a node is up, suspect or down.
    pub fn state_of(&self, node: NodeId, now: Instant) -> NodeHealth {
        match self.silent_for(node, now) {
            silent_for if silent_for > DOWN_AFTER => NodeHealth::Down,
            _ if self.is_stopping(node) || self.disconnected.contains(&node) => NodeHealth::Suspect,
            _ if self.is_live(node, now) => NodeHealth::Up,
            _ => NodeHealth::Suspect,
        }
    }

    /// Returns the status of a node for the planner.
    pub(crate) fn node_report(&self, node: NodeId, now: Instant) -> NodeReport {
        NodeReport {
            rows_disk_bytes: self.storage.get(&node).map(|storage| storage.disk_bytes),
            health: self.state_of(node, now),
            silent_for: self.silent_for(node, now),
            contacted_for: self
                .first_sent
                .get(&node)
                .map_or(Duration::ZERO, |since| now.saturating_duration_since(*since)),
            status: self.status(node).cloned(),
            load: self.loads.get(&node).cloned(),
            options: self.details.get(&node).map(|details| details.options.clone()),
            capacity: self.capacities.get(&node).copied(),
            direct_requests: self.direct_requests.get(&node).copied().flatten(),
        }
    }

    /// Records a node's status. Returns the shards that it leads, except those with a leader in a higher term.
    pub(crate) fn record_status(&mut self, node: NodeId, status: NodeStatus, now: Instant) -> Vec<ShardId> {
        let mut leaders = Vec::new();
        for replica in &status.replicas {
            let known_leader = self.leaders.get(&replica.shard).copied();
            if replica.leads && known_leader.is_none_or(|known_leader| known_leader.term <= replica.term) {
                self.leaders.insert(replica.shard, Leader { node, term: replica.term });
                leaders.push(replica.shard);
            } else if !replica.leads && known_leader.is_some_and(|known_leader| known_leader.node == node) {
                self.leaders.remove(&replica.shard);
            }
        }
        self.leader_reports.record(&status, &leaders, now);
        self.nodes.insert(node, LastAnswer { last: Some((now, status)), error: None });
        self.disconnected.remove(&node);
        leaders
    }

    /// Records the feature levels and the clock that a node reported, with the local times of the heartbeat and of its answer, in
    /// milliseconds since 1970.
    pub(crate) fn record_levels(&mut self, node: NodeId, levels: Option<MemberLevels>, local_times_ms: (u64, u64)) {
        match levels {
            Some(levels) => {
                self.levels.insert(node, levels);
                self.clocks.record(node, levels.unix_ms, local_times_ms, self.round_trip);
            }
            None => {
                self.levels.remove(&node);
            }
        }
    }

    /// Records the shard statistics that a node reported.
    pub(crate) fn record_load(&mut self, node: NodeId, load: Option<NodeLoad>) {
        match load {
            Some(load) => drop(self.loads.insert(node, Arc::new(load))),
            None => drop(self.loads.remove(&node)),
        }
    }

    /// Records the notices that a node reported. After a restart, the node's first answer replaces them.
    pub(crate) fn record_notice(&mut self, node: NodeId, notice: NodeNotice) {
        let earlier = self.notices.insert(node, notice);
        self.earlier_sync_us.insert(node, earlier.map_or(0, |notice| notice.sync_us));
    }

    /// Records the details that a node reported.
    pub(crate) fn record_details(&mut self, node: NodeId, details: Option<NodeDetails>) {
        match details {
            Some(details) => drop(self.details.insert(node, details)),
            None => drop(self.details.remove(&node)),
        }
    }

    /// Returns the live nodes that report details, each with the random id of its process.
    pub(crate) fn live_processes(&self, now: Instant) -> Vec<(NodeId, u64)> {
        let live = self.details.iter().filter(|(node, _)| self.is_live(**node, now));
        live.map(|(node, details)| (*node, details.run)).collect()
    }

    /// Records what a node reported about snapshots and histories.
    pub(crate) fn record_history(&mut self, node: NodeId, history: Option<NodeHistory>) {
        self.histories.remove(&node);
        self.histories.extend(history.map(|history| (node, history)));
    }

    /// Returns what the live nodes last reported about snapshots and histories.
    pub(crate) fn histories(&self, now: Instant) -> Vec<(NodeId, NodeHistory)> {
        let live = self.histories.iter().filter(|(node, _)| self.is_live(**node, now));
        live.map(|(node, history)| (*node, history.clone())).collect()
    }

    /// Records what a node reported about its rows and their disk space.
    pub(crate) fn record_storage(&mut self, node: NodeId, storage: Option<NodeStorage>) {
        self.storage.remove(&node);
        self.storage.extend(storage.map(|storage| (node, storage)));
    }

    /// Returns what the live nodes last reported about their rows and their disk space. The share of the retired shards
    /// is added to the returnable bytes.
    pub(crate) fn storage(&self, now: Instant, is_retired: impl Fn(ShardId) -> bool) -> Vec<(NodeId, NodeStorage)> {
        let with_retired = |(node, storage): (&NodeId, &NodeStorage)| {
            let shards = self.loads.get(node).into_iter().flat_map(|load| &load.shards);
            let all_bytes: u64 = shards.clone().filter_map(|load| load.bytes).sum();
            let retired_bytes: u64 = shards.filter(|load| is_retired(load.shard)).filter_map(|load| load.bytes).sum();
            let used_bytes = storage.disk_bytes.saturating_sub(storage.returnable_bytes);
            let share_bytes = (used_bytes as f64 * retired_bytes as f64 / all_bytes.max(1) as f64) as u64;
            (*node, NodeStorage { returnable_bytes: storage.returnable_bytes + share_bytes, ..*storage })
        };
        self.storage.iter().filter(|(node, _)| self.is_live(**node, now)).map(with_retired).collect()
    }

    /// Records what a node reported about its processors.
    pub(crate) fn record_capacity(&mut self, node: NodeId, capacity: Option<NodeCapacity>) {
        match capacity {
            Some(capacity) => drop(self.capacities.insert(node, capacity)),
            None => drop(self.capacities.remove(&node)),
        }
    }

    /// Returns whether a node has announced that it is about to stop.
    fn is_stopping(&self, node: NodeId) -> bool {
        self.notices.get(&node).is_some_and(|notice| notice.is_stopping)
    }

    /// Returns the keyspaces into which a backup is being restored, each with the moment of the backup.
    pub fn restores(&self, now: Instant) -> BTreeSet<(KeyspaceId, String)> {
        let live = self.notices.iter().filter(|(node, _)| self.is_live(**node, now));
        live.flat_map(|(_, notice)| notice.restores.iter().cloned()).collect()
    }

    /// Returns the live nodes whose syncs take [`SLOW_DISK_FACTOR`] times as long as the median of all live nodes. The faster of a node's
    /// last two reports is compared with the slower ones of all nodes: when a shared disk stalls, some node reports that first, and some last.
    pub(crate) fn slow_disks(&self, now: Instant) -> BTreeSet<NodeId> {
        let live = self.notices.iter().filter(|(node, notice)| notice.sync_us > 0 && self.is_live(**node, now));
        let earlier = |node| self.earlier_sync_us.get(node).copied().unwrap_or(0);
        let reports: Vec<_> = live.map(|(node, notice)| (*node, notice.sync_us, earlier(node))).collect();
        let mut times: Vec<u32> = reports.iter().map(|(_, last, earlier)| *last.max(earlier)).collect();
        times.sort_unstable();
        let median = times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or(0);
        let slow_us = median.saturating_mul(SLOW_DISK_FACTOR).max(SLOW_DISK_US_MIN);
        reports.into_iter().filter(|(_, last, earlier)| *last.min(earlier) >= slow_us).map(|(node, ..)| node).collect()
    }

    /// Returns the live nodes whose disks are so slow that the other members cannot do without a third one.
    pub(crate) fn stalling_disks(&self, now: Instant) -> BTreeSet<NodeId> {
        let slow = self.slow_disks(now);
        let is_stalling = |(node, notice): &(&NodeId, &NodeNotice)| {
            let sync_us = notice.sync_us.min(self.earlier_sync_us.get(node).copied().unwrap_or(0));
            let limit_us = if slow.contains(node) { STALLING_DISK_US_MIN } else { HANGING_DISK_US_MIN };
            sync_us >= limit_us && self.is_live(**node, now)
        };
        self.notices.iter().filter(is_stalling).map(|(node, _)| *node).collect()
    }

    /// Records the nodes without an open connection.
    pub(crate) fn note_links(&mut self, disconnected: BTreeSet<NodeId>) {
        self.disconnected = disconnected;
    }

    /// Returns the sum of the highest term of each shard.
    pub(crate) fn terms(&self, map: &Map) -> u64 {
        let statuses = map.nodes.iter().filter_map(|node| self.status(node.id));
        let mut terms: BTreeMap<ShardId, u64> = BTreeMap::new();
        for replica in statuses.flat_map(|status| &status.replicas) {
            let term = terms.entry(replica.shard).or_default();
            *term = (*term).max(replica.term);
        }
        terms.values().sum()
    }

    /// Returns the metrics of the map's nodes.
    pub(crate) fn node_metrics(&self, map: &Map, now: Instant) -> Vec<NodeMetrics> {
        let mut behind: BTreeMap<NodeId, u64> = BTreeMap::new();
        for replica in map.nodes.iter().filter_map(|node| self.status(node.id)).flat_map(|status| &status.replicas) {
            let Some(group) = replica.group.as_ref().filter(|_| replica.leads) else { continue };
            for (id, matched) in &group.matched {
                let replica_info = map
                    .shard(replica.shard)
                    .and_then(|shard| shard.replicas.iter().find(|replica_info| replica_info.id == *id));
                if let Some(replica_info) = replica_info {
                    let replicas_behind = behind.entry(replica_info.node).or_default();
                    *replicas_behind = (*replicas_behind).max(replica.committed.saturating_sub(*matched));
                }
            }
        }
        let names = map.keyspaces.iter().map(|keyspace| (keyspace.id, keyspace.name.clone()));
        let keyspaces: Arc<BTreeMap<KeyspaceId, String>> = Arc::new(names.collect());
        let metrics_of = |node: &NodeInfo| {
            let load = self.loads.get(&node.id).cloned();
            let mut stored: BTreeMap<String, (u64, u64)> = BTreeMap::new();
            for shard in load.iter().flat_map(|load| &load.shards) {
                let keyspace_id = map.shard(shard.shard).map(|info| info.keyspace);
                if let Some(keyspace) = map.keyspaces.iter().find(|keyspace| Some(keyspace.id) == keyspace_id) {
                    let (rows, bytes) = stored.entry(keyspace.name.clone()).or_default();
                    (*rows, *bytes) = (*rows + shard.rows, *bytes + shard.bytes.unwrap_or(0));
                }
            }
            NodeMetrics {
                id: node.id.to_string(),
                name: node.name.clone(),
                is_up: self.state_of(node.id, now) == NodeHealth::Up,
                status: self.status(node.id).cloned(),
                load,
                behind: behind.get(&node.id).copied().unwrap_or(0),
                history_bytes: self.histories.get(&node.id).map(|history| history.bytes),
                stored,
                keyspaces: keyspaces.clone(),
            }
        };
        map.nodes.iter().map(metrics_of).collect()
    }

    /// Returns the size and progress of each shard that has a leader.
    pub fn shards(&self) -> BTreeMap<ShardId, ShardProgress> {
        let statuses = self.nodes.iter().filter_map(|(node, answer)| Some((node, &answer.last.as_ref()?.1)));
        let leaders = statuses.flat_map(|(node, status)| status.replicas.iter().map(move |replica| (*node, replica)));
        let leaders = leaders
            .filter(|(node, it)| it.leads && self.leaders.get(&it.shard).is_some_and(|leader| leader.node == *node));
        let progress_of = |(node, replica): (NodeId, &ReplicaStatus)| {
            let load = self
                .loads
                .get(&node)
                .and_then(|load| load.shards.iter().find(|shard_load| shard_load.shard == replica.shard));
            let matched = replica.group.iter().flat_map(|group| &group.matched);
            ShardProgress {
                changes: replica.revision,
                rows: load.map(|load| load.rows),
                bytes: load.and_then(|load| load.bytes),
                behind: matched.map(|(id, matched)| (*id, replica.committed.saturating_sub(*matched))).collect(),
            }
        };
        leaders.map(|(node, replica)| (replica.shard, progress_of((node, replica)))).collect()
    }

    /// Returns the shard statistics that the map's nodes last reported.
    pub(crate) fn loads(&self, map: &Map) -> Vec<(NodeId, NodeLoad)> {
        let loads = self.loads.iter().filter(|(node, _)| map.node(**node).is_some());
        loads.map(|(node, load)| (*node, (**load).clone())).collect()
    }

    /// Returns the rows of a shard as its leader has reported them, or else the most that a replica has reported.
    pub(crate) fn rows_of(&self, shard: &ShardInfo, now: Instant) -> u64 {
        let rows_at = |node| Some(self.loads.get(&node)?.shards.iter().find(|load| load.shard == shard.id)?.rows);
        let at_replicas = || shard.replicas.iter().filter_map(|replica| rows_at(replica.node)).max();
        self.leader(shard.id, now).and_then(rows_at).or_else(at_replicas).unwrap_or(0)
    }

    /// Returns how far the clock of each live node is ahead of their median, in milliseconds.
    pub fn clocks_ahead(&self, now: Instant) -> BTreeMap<NodeId, i64> {
        self.clocks.ahead(|node| self.is_live(node, now))
    }

    /// Returns the median time of a sync at the live nodes, in microseconds.
    pub(crate) fn usual_sync_us(&self, now: Instant) -> u32 {
        let live = self.notices.iter().filter(|(node, _)| self.is_live(**node, now));
        let mut times = Vec::from_iter(live.map(|(_, notice)| notice.sync_us));
        times.sort_unstable();
        times.get(times.len() / 2).copied().unwrap_or(0)
    }

    /// Returns the live nodes whose requests wait in vain, with what they wait for.
    pub(crate) fn starved_nodes(&self, now: Instant) -> Vec<(NodeId, String)> {
        let live = self.starvations.iter().filter(|(node, _)| self.is_live(**node, now));
        live.filter_map(|(node, budget)| Some((*node, budget.clone()?))).collect()
    }

    /// Returns the live nodes whose process is overloaded.
    pub(crate) fn overloaded_nodes(&self, now: Instant) -> Vec<NodeId> {
        self.overloads.iter().filter(|(node, is)| **is && self.is_live(**node, now)).map(|(node, _)| *node).collect()
    }

    /// Returns how far the latest shard clock of the live nodes is ahead of the time of day, in milliseconds.
    pub(crate) fn shard_clock_lead_ms(&self, now: Instant) -> u64 {
        let live = self.shard_clock_leads_ms.iter().filter(|(node, _)| self.is_live(**node, now));
        live.map(|(_, lead_ms)| *lead_ms).max().unwrap_or(0)
    }

    /// Returns the feature levels that a node last reported.
    pub(crate) fn levels(&self, node: NodeId) -> Option<MemberLevels> {
        self.levels.get(&node).copied()
    }

    /// Records why a node has not answered.
    pub(crate) fn record_error(&mut self, node: NodeId, error: String) {
        self.nodes.entry(node).or_default().error = Some(error);
    }

    /// Returns the time since a node last answered.
    pub(crate) fn age(&self, node: NodeId, now: Instant) -> Option<Duration> {
        Some(now.saturating_duration_since(self.nodes.get(&node)?.last.as_ref()?.0))
    }

    /// Returns whether a node has answered within [`LIVE_WITHIN`].
    pub(crate) fn is_live(&self, node: NodeId, now: Instant) -> bool {
        self.age(node, now).is_some_and(|age| age <= LIVE_WITHIN)
    }

    /// Returns the live node that leads a shard.
    pub(crate) fn leader(&self, shard: ShardId, now: Instant) -> Option<NodeId> {
        self.leaders.get(&shard).map(|leader| leader.node).filter(|node| self.is_live(*node, now))
    }

    /// Returns the last status of a node, however old.
    pub(crate) fn status(&self, node: NodeId) -> Option<&NodeStatus> {
        self.nodes.get(&node)?.last.as_ref().map(|(_, status)| status)
    }

    /// Returns the last status of a live node, or why none is available.
    pub(crate) fn report(&self, node: NodeId, now: Instant) -> Result<NodeStatus, String> {
        let no_answer = || "no answer yet".to_owned();
        let answer = self.nodes.get(&node).ok_or_else(no_answer)?;
        match &answer.last {
            Some((at, status)) if now.saturating_duration_since(*at) <= LIVE_WITHIN => Ok(status.clone()),
            Some((at, _)) => {
                let error_text = answer.error.as_deref().unwrap_or("no answer since");
                Err(format!("last answer {:.1?} ago: {error_text}", now.saturating_duration_since(*at)))
            }
            None => Err(answer.error.clone().unwrap_or_else(no_answer)),
        }
    }

    /// Returns the replicas of a shard that the nodes report.
    pub(crate) fn replicas_of(&self, shard: ShardId) -> Vec<ReplicaInfo> {
        let mut found = Vec::new();
        for (node, answer) in &self.nodes {
            let Some((_, status)) = &answer.last else { continue };
            let reported = status.replicas.iter().filter(|replica| replica.shard == shard);
            found.extend(reported.map(|replica| ReplicaInfo {
                id: replica.replica,
                node: *node,
                role: ReplicaRole::Voter,
            }));
        }
        found
    }

    /// Returns what prevents serving every shard of `map`.
    pub(crate) fn readiness(&self, map: &Map, now: Instant) -> ClusterReadiness {
        let mut result = ClusterReadiness { map_missing: map.epoch == Epoch::NONE, ..ClusterReadiness::default() };
        for shard in map.shards.iter().filter(|shard| !map.is_retired(shard)) {
            if self.leader(shard.id, now).is_none() {
                result.shards_without_leader.push(shard.id.0);
            }
            let live = shard.voters().filter(|replica| self.is_live(replica.node, now)).count();
            if live * 2 <= shard.voters().count() {
                result.shards_without_majority.push(shard.id.0);
            }
        }
        let silent_nodes = map.nodes.iter().filter(|node| !self.is_live(node.id, now));
        result.nodes_silent =
            silent_nodes.map(|node| format!("{} ({}) at {}", node.name, node.id, node.addr)).collect();
        result
    }

    /// Returns whether a live member has an older map than `epoch` and must be sent the current map. Nodes without a cluster are ignored,
    /// because they accept no map.
    pub(crate) fn some_node_is_behind(&self, epoch: Epoch, now: Instant) -> bool {
        self.nodes.iter().any(|(node, answer)| {
            self.is_live(*node, now)
                && answer.last.as_ref().is_some_and(|(_, status)| status.cluster.is_some() && status.epoch < epoch)
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::Bootstrap;
    use crate::layout::first_map;
    use shkv_proto::map::NodeInfo;
    use shkv_proto::message::ReplicaStatus;
    use shkv_proto::{ClusterId, ReplicaId};

    pub(crate) fn status(node: u64, replicas: &[(u32, bool, u64)]) -> NodeStatus {
        let replica = |(shard, leads, term): &(u32, bool, u64)| ReplicaStatus {
            shard: ShardId(*shard),
            replica: ReplicaId(node),
            leads: *leads,
            leader: None,
            term: *term,
            committed: 0,
            applied: 0,
            flushed: 0,
            log_first: 1,
            log_last: 0,
            revision: 0,
            snapshots_installed: 0,
            group: None,
        };
        NodeStatus {
            id: NodeId(node),
            name: format!("Server{node}"),
            cluster: Some(ClusterId(1)),
            process: 1,
            cpu_us: 0,
            epoch: Epoch(0),
            table_bytes: 0,
            log_bytes: 0,
            disk_free_bytes: 0,
            disk_full: false,
            log_syncs: 0,
            replicas: replicas.iter().map(replica).collect(),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "a test needs some instant to count from")]
    pub(crate) fn start() -> Instant {
        Instant::now()
    }

    #[test]
    fn leader_of_highest_term_wins() {
        let (mut health, t) = (Health::new(start()), start());
        let shard = ShardId(4);
        assert_eq!(health.record_status(NodeId(1), status(1, &[(4, true, 3)]), t), [shard]);
        assert_eq!(health.record_status(NodeId(2), status(2, &[(4, true, 5)]), t), [shard]);
        assert!(
            health.record_status(NodeId(1), status(1, &[(4, true, 3)]), t).is_empty(),
            "a leader of an earlier term is ignored"
        );
        assert_eq!(health.leader(shard, t), Some(NodeId(2)));
        health.record_status(NodeId(2), status(2, &[(4, false, 6)]), t);
        assert_eq!(health.leader(shard, t), None, "the leader reports that it has stepped down");
    }

    #[test]
    fn silent_leader_is_ignored() {
        let (mut health, t) = (Health::new(start()), start());
        health.record_status(NodeId(1), status(1, &[(4, true, 3)]), t);
        let late = t + LIVE_WITHIN + Duration::from_millis(1);
        assert_eq!(health.leader(ShardId(4), late), None);
        health.record_error(NodeId(1), "refused".into());
        assert!(health.report(NodeId(1), late).unwrap_err().contains("refused"));
        assert!(health.report(NodeId(9), late).is_err());
    }

    #[test]
    fn silent_node_becomes_suspect_then_down() {
        let (mut health, t) = (Health::new(start()), start());
        let after = |millis| t + Duration::from_millis(millis);
        health.record_status(NodeId(1), status(1, &[]), t);
        assert_eq!(health.state_of(NodeId(1), after(1_900)), NodeHealth::Up);
        assert_eq!(health.state_of(NodeId(1), after(2_100)), NodeHealth::Suspect);
        assert_eq!(health.state_of(NodeId(1), after(5_100)), NodeHealth::Down);
        health.record_status(NodeId(1), status(1, &[]), after(5_200));
        assert_eq!(health.state_of(NodeId(1), after(5_300)), NodeHealth::Up);
        assert_eq!(health.state_of(NodeId(9), after(1_000)), NodeHealth::Suspect, "never contacted, so not down");
        health.note_pause(after(20_000));
        assert_eq!(health.state_of(NodeId(1), after(20_100)), NodeHealth::Suspect, "the balancer was paused");
    }

    #[test]
    fn node_that_stops_is_not_up() {
        let (mut health, t, node) = (Health::new(start()), start(), NodeId(1));
        health.record_status(node, status(1, &[]), t);
        health.record_notice(node, NodeNotice { is_stopping: true, ..NodeNotice::default() });
        assert_eq!(health.state_of(node, t), NodeHealth::Suspect);
        health.record_notice(node, NodeNotice::default());
        assert_eq!(health.state_of(node, t), NodeHealth::Up, "the restarted node has answered");
        health.note_links(BTreeSet::from([node]));
        assert_eq!(health.state_of(node, t), NodeHealth::Suspect, "the node has no open connection");
        health.note_links(BTreeSet::new());
        assert_eq!(health.state_of(node, t), NodeHealth::Up);
    }

    #[test]
    fn silence_counts_from_first_heartbeat() {
        let (t, at) = (start(), |secs| Duration::from_secs(secs));
        let (mut health, node) = (Health::new(t), NodeId(1));
        let late = t + at(100);
        assert_eq!(health.state_of(node, late), NodeHealth::Suspect, "no heartbeat was sent yet");
        health.note_heartbeat_sent(node, late);
        assert_eq!(health.state_of(node, late + at(5)), NodeHealth::Suspect);
        assert_eq!(health.state_of(node, late + at(6)), NodeHealth::Down);
        health.record_status(node, status(1, &[]), late + at(6));
        health.note_heartbeat_sent(node, late + at(7));
        assert_eq!(health.state_of(node, late + at(7)), NodeHealth::Up, "any answer makes it live");
        assert_eq!(health.state_of(node, late + at(9)), NodeHealth::Suspect);
        assert_eq!(health.state_of(node, late + at(12)), NodeHealth::Down);
        health.note_pause(late + at(60));
        assert_eq!(health.state_of(node, late + at(61)), NodeHealth::Suspect, "the balancer was paused");
        assert_eq!(health.silent_for(node, late + at(63)), at(3));
    }

    #[test]
    fn ready_requires_leader_and_majority() {
        let (mut health, t) = (Health::new(start()), start());
        let nodes: Vec<NodeInfo> = (1..=3).map(|n| NodeInfo::new(NodeId(n), format!("Server{n}"), "")).collect();
        let mut map = first_map(ClusterId(1), &nodes, Bootstrap { shards: 1, replicas: 3 });
        map.epoch = Epoch(1);
        let readiness = health.readiness(&map, t);
        assert!(!readiness.is_ready());
        assert_eq!(readiness.shards_without_leader, [0, 1]);
        assert_eq!(readiness.nodes_silent.len(), 3);

        health.record_status(NodeId(1), status(1, &[(0, true, 1), (1, true, 1)]), t);
        let readiness = health.readiness(&map, t);
        assert_eq!((readiness.shards_without_leader.len(), readiness.shards_without_majority.len()), (0, 2));

        health.record_status(NodeId(2), status(2, &[]), t);
        let readiness = health.readiness(&map, t);
        assert!(readiness.is_ready(), "{readiness:?}");
        assert_eq!(readiness.nodes_silent.len(), 1, "the cluster is ready with one silent node of three");

        map.epoch = Epoch::NONE;
        assert!(!health.readiness(&map, t).is_ready());
    }

    #[test]
    fn removed_node_has_no_load() {
        let mut health = Health::new(start());
        let nodes = vec![NodeInfo::new(NodeId(1), "Server1", "")];
        let map = Map { nodes, ..Map::empty(ClusterId(1)) };
        (1..=2).for_each(|n| health.record_load(NodeId(n), Some(NodeLoad::default())));
        assert_eq!(health.loads(&map), [(NodeId(1), NodeLoad::default())]);
    }

    #[test]
    fn learner_does_not_count_for_the_majority() {
        let (mut health, t) = (Health::new(start()), start());
        let nodes: Vec<NodeInfo> = (1..=2).map(|n| NodeInfo::new(NodeId(n), format!("Server{n}"), "")).collect();
        let mut map = first_map(ClusterId(1), &nodes, Bootstrap { shards: 1, replicas: 2 });
        map.epoch = Epoch(1);
        health.record_status(NodeId(1), status(1, &[(0, true, 1), (1, true, 1)]), t);
        assert_eq!(health.readiness(&map, t).shards_without_majority, [0, 1], "one of two voters is live");
        let replicas = map.shards.iter_mut().flat_map(|shard| &mut shard.replicas);
        replicas.filter(|replica| replica.node == NodeId(2)).for_each(|replica| replica.role = ReplicaRole::Learner);
        let readiness = health.readiness(&map, t);
        assert!(readiness.is_ready(), "{readiness:?}");
    }
}

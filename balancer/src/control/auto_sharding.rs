//! Automatic sharding: decides when a keyspace needs more or fewer shards. Pure.
//!
//! Shards spread load over threads and nodes, but each one costs throughput. The number therefore doubles only when the rows exceed the
//! limit per shard or when one shard alone saturates a thread, and it is halved only when half as many shards would have sufficed for a
//! day. Partitioned keyspaces are split shard by shard instead, and never merged: see [`super::partition_splits`].
//!
//! A keyspace gets one shard for each node if that relieves a [saturated](super::saturation) one. With slots it does so
//! without any load, while it is small enough to be copied quickly.

use super::admin;
use super::jobs::Job;
use super::partition_splits::PartitionSplits;
use super::plan::{NodeReport, Observations};
use super::saturation::{Remedy, Saturation};
use crate::reshards::{AutoSharding, Reshard};
use crate::system_rows::SystemState;
use shkv_proto::limits::SHARDS_DEFAULT;
use shkv_proto::map::{KeyspaceInfo, Map, NodeState, Part};
use shkv_proto::message::{Failure, NewShard, NodeHealth, NodeLoad, RefusalCode};
use shkv_proto::slots::HashFunction;
use shkv_proto::{KeyspaceId, NodeId, ShardId};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Seconds between two checks.
const CHECK_EVERY_S: u64 = 10;
/// Maximum number of seconds between two checks. After a longer gap, a new measurement starts.
const CHECK_GAP_S_MAX: u64 = 25;
/// Consecutive checks that must find a thread busy: a minute.
const BUSY_CHECKS_MIN: u32 = 6;
/// Percentage of processor time above which a thread is busy, and below which it is idle.
const BUSY_PERCENT: u64 = 90;
const IDLE_PERCENT: u64 = 25;
/// Minimum number of seconds between two automatic reshards of a keyspace.
const CHANGE_PAUSE_S: u64 = 600;
/// The same before a reshard that gives each node a shard. Only further nodes cause another one.
const GROWTH_PAUSE_S: u64 = 30;
/// Seconds for which a keyspace must have been small and all threads idle before the number of shards is halved.
const SHRINK_AFTER_S: u64 = 24 * 3600;
/// Maximum number of shards for each thread of the nodes.
const SHARDS_PER_THREAD_MAX: usize = 4;
/// Default size above which a shard is split, so that its parts can be spread over the nodes.
pub(crate) const SHARD_BYTES: u64 = 1 << 30;
/// The same while every node has every shard. A split then only slows requests with several keys. But a failed copy of
/// a replica starts again, and its leader keeps the log until it ends: at this size for 90 s, or minutes under load.
const UNSPREAD_SHARD_BYTES: u64 = 8 << 30;

/// Returns the size above which the shards of a keyspace are split. An operator's setting applies in any cluster.
fn split_bytes(map: &Map, keyspace: &KeyspaceInfo, configured: Option<u64>) -> u64 {
    let nodes = map.nodes.iter().filter(|node| matches!(node.state, NodeState::Joining | NodeState::Up)).count();
    configured.unwrap_or(if nodes > keyspace.replicas as usize { SHARD_BYTES } else { UNSPREAD_SHARD_BYTES })
}

/// Enables automatic sharding for a keyspace.
///
/// # Errors
/// A refusal, without any change: the keyspace has key ranges but no separator.
pub(crate) fn enable(state: &mut SystemState, keyspace: KeyspaceId) -> Result<(), Failure> {
    let refuse = |code, text: &str| Err(Failure::refusal(code, text));
    let has_ranges = state.map.shards_of(keyspace).any(|info| matches!(info.part, Part::Range { .. }));
    if has_ranges && !state.separators.contains_key(&keyspace) {
        let text = "automatic sharding needs a keyspace that is partitioned by hash or by a separator: other key ranges are split at keys that you choose";
        return refuse(RefusalCode::Malformed, text);
    }
    if state.autos.iter().all(|auto| auto.keyspace != keyspace) {
        state.autos.push(AutoSharding { keyspace, changed_unix_s: 0, small_since_unix_s: None, is_postponed: false });
        state.autos.sort_unstable_by_key(|auto| auto.keyspace);
    }
    Ok(())
}

/// Measurements of the previous check.
#[derive(Debug, Default)]
pub(crate) struct LoadSamples {
    at_unix_s: u64,
    /// Processor time of each thread, in microseconds.
    threads_us: BTreeMap<(NodeId, u32), u64>,
    /// Revision of each replica.
    revisions: BTreeMap<(NodeId, ShardId), u64>,
    /// Number of consecutive checks in which a shard's thread was busy and the shard had more than half of that thread's writes.
    busy: BTreeMap<ShardId, u32>,
    /// Whether all threads were idle.
    is_idle: bool,
    /// Where the shards of partitioned keyspaces can be split.
    pub(super) splits: PartitionSplits,
    saturation: Saturation,
}

impl LoadSamples {
    /// Updates the measurements if a check is due. Returns `false` if no check is due, or if the previous check is too old to compare with.
    fn sample(&mut self, observed: &Observations) -> bool {
        let elapsed_s = observed.unix_s.saturating_sub(self.at_unix_s);
        if elapsed_s < CHECK_EVERY_S && observed.unix_s >= self.at_unix_s {
            return false;
        }
        let mut current = Self { at_unix_s: observed.unix_s, is_idle: true, ..Self::default() };
        for (node, load, revisions) in observed.nodes.iter().filter_map(|(node, report)| reported_load(*node, report)) {
            let mut writes_by_thread = BTreeMap::<u32, (u64, u64, Option<ShardId>)>::new();
            for shard in &load.shards {
                let revision = revisions.get(&shard.shard).copied().unwrap_or_default();
                let before = self.revisions.get(&(node, shard.shard)).copied().unwrap_or(revision);
                current.revisions.insert((node, shard.shard), revision);
                let (increase, writes) =
                    (revision.saturating_sub(before), writes_by_thread.entry(shard.thread).or_default());
                writes.0 += increase;
                if increase > writes.1 {
                    (writes.1, writes.2) = (increase, Some(shard.shard));
                }
            }
            for (thread, us) in (0..).zip(&load.threads_us) {
                let before = self.threads_us.get(&(node, thread)).copied().unwrap_or(*us);
                current.threads_us.insert((node, thread), *us);
                let cpu_percent = us.saturating_sub(before) / (elapsed_s.max(1) * 10_000);
                current.is_idle &= cpu_percent < IDLE_PERCENT;
                let (thread_writes, shard_writes_max, shard) =
                    writes_by_thread.get(&thread).copied().unwrap_or_default();
                if let Some(shard) =
                    shard.filter(|_| cpu_percent >= BUSY_PERCENT && shard_writes_max * 2 > thread_writes)
                {
                    current.busy.insert(shard, self.busy.get(&shard).copied().unwrap_or_default() + 1);
                }
            }
        }
        let is_continuous = elapsed_s <= CHECK_GAP_S_MAX;
        if !is_continuous {
            current.busy = BTreeMap::new();
            self.saturation = Saturation::default();
        }
        current.saturation = std::mem::take(&mut self.saturation);
        current.splits = std::mem::take(&mut self.splits);
        *self = current;
        is_continuous
    }

    fn is_busy(&self, shard: ShardId) -> bool {
        self.busy.get(&shard).is_some_and(|checks| *checks >= BUSY_CHECKS_MIN)
    }

    /// Returns the shards that are too large or busy, the largest first.
    fn overloaded(&self, shards: &[ShardId], observed: &Observations, shard_bytes: u64) -> Vec<ShardId> {
        let bytes = |shard: &ShardId| observed.bytes_of(*shard).unwrap_or_default();
        let mut found: Vec<ShardId> =
            shards.iter().copied().filter(|shard| bytes(shard) > shard_bytes || self.is_busy(*shard)).collect();
        found.sort_by_cached_key(|shard| Reverse(bytes(shard)));
        found
    }

    /// Returns the numbers of shards that would relieve saturated nodes, and stores the advice for other ones.
    fn relieving_shards(&mut self, state: &mut SystemState, observed: &Observations) -> BTreeMap<KeyspaceId, usize> {
        let mut counts = BTreeMap::new();
        state.leaders.bottleneck = None;
        for remedy in self.saturation.check(state, observed) {
            match remedy {
                Remedy::Shards(keyspace, count) => _ = counts.insert(keyspace, count),
                Remedy::Advice(text) => state.leaders.bottleneck = Some(text),
            }
        }
        counts
    }

    /// Starts a reshard in `state` for a keyspace that needs more or fewer shards: one at a time, and only while all nodes are up and no
    /// other reshard makes progress.
    pub(crate) fn reshard(&mut self, state: &mut SystemState, observed: &Observations, configured_bytes: Option<u64>) {
        abort_for_past(state, observed);
        self.saturation.sample(observed);
        if !self.sample(observed) {
            return;
        }
        let relieving = self.relieving_shards(state, observed);
        self.splits.expire(state, observed);
        let is_up = |node: NodeId| observed.nodes.get(&node).is_some_and(|report| report.health == NodeHealth::Up);
        let is_stable =
            state.reshards.iter().all(|it| it.opened_unix_s.is_some() || it.stall(observed.unix_s).is_some())
                && state.map.nodes.iter().all(|node| node.stays() && is_up(node.id));
        let threads = observed.nodes.iter().filter_map(|(node, report)| reported_load(*node, report));
        let shards_max = threads.map(|(_, load, _)| load.threads_us.len()).sum::<usize>() * SHARDS_PER_THREAD_MAX;
        let shard_bytes = configured_bytes.unwrap_or(SHARD_BYTES);
        for at in 0..state.autos.len() {
            let auto = &mut state.autos[at];
            // If the clock was set back, stored times may be in the future. They would delay reshards until the clock has caught up.
            auto.changed_unix_s = auto.changed_unix_s.min(observed.unix_s);
            auto.small_since_unix_s = auto.small_since_unix_s.map(|since| since.min(observed.unix_s));
            let auto = auto.clone();
            let Some(keyspace) = state.map.keyspaces.iter().find(|info| info.id == auto.keyspace).cloned() else {
                continue;
            };
            let shards: Vec<ShardId> = state.map.shards_of(keyspace.id).map(|info| info.id).collect();
            let split_bytes = split_bytes(&state.map, &keyspace, configured_bytes);
            let has_job = Job::Reshard.check_start(state, &keyspace).is_err();
            let may_change_after = |pause_s| is_stable && !has_job && observed.unix_s >= auto.changed_unix_s + pause_s;
            let may_change = may_change_after(CHANGE_PAUSE_S);
            let has_past = observed.keyspaces_with_past.contains(&keyspace.id);
            state.autos[at].is_postponed =
                has_past && shards.len() < shards_max && !self.overloaded(&shards, observed, split_bytes).is_empty();
            // A restore of an earlier release has no claim, and its closed shards cannot be copied.
            if has_past || observed.closed_keyspaces.contains(&keyspace.id) {
                continue;
            }
            if state.separators.contains_key(&keyspace.id) {
                let overloaded = self.overloaded(&shards, observed, split_bytes);
                let splits_max = shards_max.saturating_sub(shards.len());
                if may_change && self.splits.split(state, observed, &keyspace, &overloaded, splits_max) {
                    state.autos[at].changed_unix_s = observed.unix_s;
                    return;
                }
                continue;
            }
            let bytes: u64 = shards.iter().filter_map(|shard| observed.bytes_of(*shard)).sum();
            let masters = match HashFunction::of(keyspace.id) {
                HashFunction::Slots => state.map.nodes.iter().filter(|node| node.state == NodeState::Up).count(),
                HashFunction::WholeKey => 0,
            };
            let shards_min = masters.max(SHARDS_DEFAULT as usize);
            let is_small = shards.len() > shards_min && self.is_idle && bytes < shards.len() as u64 * (shard_bytes / 4);
            state.autos[at].small_since_unix_s = is_small.then(|| auto.small_since_unix_s.unwrap_or(observed.unix_s));
            let for_nodes = relieving.get(&keyspace.id).copied().or((bytes <= shard_bytes).then_some(masters));
            let for_nodes = for_nodes.filter(|count| *count > shards.len() && may_change_after(GROWTH_PAUSE_S));
            if !may_change && for_nodes.is_none() {
                continue;
            }
            let is_busy = shards.iter().any(|shard| self.is_busy(*shard));
            let mut count = for_nodes.unwrap_or(if is_busy { shards.len() * 2 } else { shards.len() });
            while bytes > count as u64 * split_bytes {
                count *= 2;
            }
            count = count.min(shards_max.max(shards.len()));
            let may_shrink = auto.small_since_unix_s.is_some_and(|since| observed.unix_s >= since + SHRINK_AFTER_S);
            if count <= shards.len() && may_shrink && is_small {
                count = (shards.len() / 2).max(shards_min);
            }
            if count != shards.len() {
                start_reshard(state, observed, &keyspace, count);
                if relieving.contains_key(&keyspace.id) {
                    state.leaders.overloaded.insert(keyspace.id, "it was split for a saturated node".into());
                }
                state.autos[at] = AutoSharding {
                    keyspace: keyspace.id,
                    changed_unix_s: observed.unix_s,
                    small_since_unix_s: None,
                    is_postponed: false,
                };
                return;
            }
        }
    }
}

/// Aborts the automatic reshards of keyspaces that have got a history or a snapshot since, unless the new shards already serve.
fn abort_for_past(state: &mut SystemState, observed: &Observations) {
    let SystemState { reshards, autos, map, .. } = state;
    let ends_past = |reshard: &mut Reshard| {
        let has_begun_it =
            |auto: &AutoSharding| auto.keyspace == reshard.keyspace && auto.changed_unix_s == reshard.begun_unix_s;
        !reshard.is_switched
            && observed.keyspaces_with_past.contains(&reshard.keyspace)
            && autos.iter().any(has_begun_it)
    };
    let aborted: Vec<Reshard> = reshards.extract_if(.., ends_past).collect();
    aborted.iter().for_each(|reshard| reshard.abort(map));
    for Reshard { keyspace, .. } in aborted {
        let name = state.map.keyspaces.iter().find(|info| info.id == keyspace).map_or("", |info| &info.name);
        let text = format!("keyspace {name} keeps its shards: the reshard would have ended its history or a snapshot");
        state.note(observed.unix_s, text);
    }
}

fn start_reshard(state: &mut SystemState, observed: &Observations, keyspace: &KeyspaceInfo, count: usize) {
    let parts = Part::hash_split(u32::try_from(count).unwrap_or(u32::MAX)).into_iter();
    let new_shards: Vec<NewShard> = parts.map(|part| NewShard { part, pinned: vec![] }).collect();
    admin::reshard_automatically(state, observed, &keyspace.name, &new_shards);
}

/// Returns the load and the revisions that a node has reported; `None` unless it is up.
fn reported_load(node: NodeId, report: &NodeReport) -> Option<(NodeId, &NodeLoad, BTreeMap<ShardId, u64>)> {
    let (load, status) = (report.load.as_ref()?, report.status.as_ref()?);
    let revisions = status.replicas.iter().map(|replica| (replica.shard, replica.revision)).collect();
    (report.health == NodeHealth::Up).then_some((node, load, revisions))
}

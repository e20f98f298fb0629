//! Controls reshards: when the target shards take over, and when the source shards are removed. Pure.

use super::{Planner, Step};
use crate::reshards::Reshard;
use shkv_net::distance::PeerTime;
use shkv_net::platform;
use shkv_proto::map::ShardInfo;
use shkv_proto::message::{CopyShardsDone, NodeStatus};
use shkv_proto::{NodeId, ShardId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Seconds without progress after which a reshard is aborted.
const STALLED_S_MAX: u64 = 30;
/// Seconds after which an emptying reshard is aborted, because its balancer has failed. A command that still
/// runs starts another.
const EMPTYING_S_MAX: u64 = 60;
/// Free bytes that a node needs besides those for its rows: twice the default reserve, below which histories end, too.
const SPARE_BYTES: u64 = 256 << 20;
/// Time after which a target shard without a leader is reported as a problem.
const LEADER_WITHIN: PeerTime = PeerTime::new(Duration::from_secs(5), 30);
/// Interval at which the progress is written to the system shard. An iteration that writes starts no steps, so this
/// must be much longer than one.
const PROGRESS_EVERY: PeerTime = PeerTime::new(Duration::from_secs(2), 30);

impl Planner<'_> {
    /// Returns whether a shard is a reshard target that has not taken over yet.
    pub(super) fn is_reshard_target(&self, shard: &ShardInfo) -> bool {
        self.before.reshards.iter().any(|reshard| reshard.staging == shard.keyspace)
    }

    /// Returns whether a retired source shard may still be read.
    pub(super) fn is_reshard_source(&self, shard: &ShardInfo) -> bool {
        self.before.reshards.iter().any(|reshard| {
            reshard.is_needed(shard.id, self.observed.unix_s)
                && (reshard.old.contains(&shard.id) || !self.must_go_early(&reshard.earlier_sources.0))
        })
    }

    /// Returns whether source shards must go before their time, because one of their nodes leaves or is short of space.
    fn must_go_early(&self, sources: &[ShardId]) -> bool {
        let mut bytes_by_node = BTreeMap::<NodeId, u64>::new();
        for shard in sources.iter().filter_map(|id| self.before.map.shard(*id)) {
            let bytes = self.observed.bytes_of(shard.id).unwrap_or(0);
            shard.replicas.iter().for_each(|replica| *bytes_by_node.entry(replica.node).or_default() += bytes);
        }
        bytes_by_node.into_iter().any(|(node, bytes)| {
            // Clients may load the same rows again, which takes their size in the log and in the file.
            let is_short = |status: &NodeStatus| status.disk_full || status.disk_free_bytes < 2 * bytes + SPARE_BYTES;
            let status = self.observed.nodes.get(&node).and_then(|report| report.status.as_ref());
            self.evacuating.contains(&node) || status.is_some_and(is_short)
        })
    }

    pub(super) fn plan_reshards(&mut self) {
        for reshard in &self.before.reshards {
            let after = self.plan_reshard(&reshard.clone().clamp_times(self.observed.unix_s));
            self.after.reshards.retain(|other| other.keyspace != reshard.keyspace);
            self.after.reshards.extend(after);
        }
        self.after.reshards.sort_unstable_by_key(|reshard| reshard.keyspace);
    }

    /// Advances a reshard. Returns `None` when it is complete or aborted.
    fn plan_reshard(&mut self, reshard: &Reshard) -> Option<Reshard> {
        let (map, now) = (&self.before.map, self.observed.unix_s);
        let name = map.keyspaces.iter().find(|info| info.id == reshard.keyspace).map(|info| info.name.clone())?;
        let mut after = reshard.clone();
        if let Some(removal_unix_s) = reshard.source_removal_unix_s() {
            let is_over = now >= removal_unix_s || self.must_go_early(&reshard.old);
            return (!is_over).then_some(after);
        }
        if reshard.is_emptying && !reshard.is_switched {
            if now < reshard.begun_unix_s + EMPTYING_S_MAX {
                return Some(after);
            }
            reshard.abort(&mut self.after.map);
            self.note(format!("keyspace {name} keeps its rows: the command that empties it was interrupted"));
            return None;
        }
        let targets: Vec<&ShardInfo> = map.shards.iter().filter(|info| reshard.new.contains(&info.id)).collect();
        for target in &targets {
            if let Some(leader) = self.leader_report(target) {
                self.steps.push(Step::CopyShards(target.id, leader.node, reshard.copy_request(map, target)));
            }
        }
        let progress: Vec<&CopyShardsDone> =
            targets.iter().filter_map(|target| self.observed.copy_progress.get(&target.id)).collect();
        let are_all =
            |is: fn(&CopyShardsDone) -> bool| progress.len() == targets.len() && progress.iter().all(|shard| is(shard));
        // If a node is lost before it has created its replicas, a target shard may never have a majority.
        let leaderless = match now > reshard.begun_unix_s + LEADER_WITHIN.at(self.observed.longest_round_trip).as_secs()
        {
            true => targets.iter().filter(|target| self.leader_report(target).is_none()).count(),
            false => 0,
        };
        let problem = match leaderless {
            0 => progress.iter().find_map(|shard| shard.error.clone()),
            _ => Some(format!("{leaderless} of {} have no leader", targets.len())),
        };
        // New groups are created a few at a time. The time without progress therefore restarts whenever the number of shards without a
        // leader changes.
        let is_same_problem = |(_, before): &&(u64, String)| leaderless == 0 || problem.as_ref() == Some(before);
        let since = reshard.trouble.as_ref().filter(is_same_problem).map_or(now, |(since, _)| *since);
        after.trouble = problem.map(|text| (since, text));
        if reshard.is_switched {
            if platform::has_fault(platform::FAULT_SOURCES_REMOVED_EARLY) {
                return None;
            }
            if are_all(|progress| progress.is_open) {
                after.opened_unix_s = Some(now);
                after.trouble = None;
                self.note(format!("the new shards of keyspace {name} serve"));
            }
            return Some(after);
        }
        if let Some((since, text)) = after.trouble.as_ref().filter(|(since, _)| now >= since + STALLED_S_MAX) {
            let text =
                format!("keyspace {name} keeps its shards: the reshard made no progress for {} s: {text}", now - since);
            reshard.abort(&mut self.after.map);
            self.note(text);
            return None;
        }
        if are_all(|progress| progress.is_ready) {
            reshard.switch(&mut self.after.map);
            (after.is_switched, after.trouble) = (true, None);
            self.note(format!(
                "keyspace {name} has other shards: {} instead of {}",
                reshard.new.len(),
                reshard.old.len()
            ));
        }
        if now >= reshard.progress_unix_s + PROGRESS_EVERY.at(self.observed.longest_round_trip).as_secs()
            || after.is_switched
        {
            let copied: u64 = progress.iter().map(|shard| shard.rows_scanned).sum();
            let total: u64 = reshard.old.iter().filter_map(|shard| self.observed.rows_of(*shard)).sum();
            after.rows = (copied, total.max(copied));
            after.progress_unix_s = now;
        }
        Some(after)
    }
}

#[cfg(test)]
mod tests {
    use super::super::simulation::{Model, node};
    use super::super::{Observations, plan};
    use crate::control::auto_sharding::LoadSamples;
    use crate::control::jobs::{Claimant, Job};
    use crate::control::partition_splits::Middle;
    use crate::control::{admin, emptying};
    use shkv_proto::map::{DEFAULT_KEYSPACE, Part};
    use shkv_proto::message::{NewShard, NodeLoad, PartitionRule, ReplicaStatus, ShardLoad};
    use shkv_proto::partition::{KeySample, Separator};
    use std::sync::Arc;

    fn by_hash(shards: u32) -> Vec<NewShard> {
        Part::hash_split(shards).into_iter().map(|part| NewShard { part, pinned: vec![] }).collect()
    }

    fn parts(model: &Model) -> Vec<Part> {
        let id = model.state.map.keyspace(DEFAULT_KEYSPACE).unwrap().id;
        model.state.map.shards_of(id).map(|info| info.part.clone()).collect()
    }

    #[test]
    fn reshard_completes_despite_node_failures() {
        for chance in 1..6 {
            let mut model = Model::new(4, 8, 3);
            model.random_state = chance;
            model.settle();
            for shards in [12, 4, 4] {
                model
                    .command(|state, observed| admin::reshard(state, observed, DEFAULT_KEYSPACE, &by_hash(shards)))
                    .unwrap();
                model.steps(3);
                model.kill(node(chance % 4 + 1));
                model.steps(200);
                model.revive(node(chance % 4 + 1));
                model.settle();
                assert_eq!(parts(&model), Part::hash_split(shards));
                assert_eq!(model.state.map.shards.len(), shards as usize + 1, "the source shards were removed");
                assert!(model.state.reshards.is_empty());
            }
        }
    }

    /// Returns observations in which each shard has `bytes` bytes, and one thread of each node is busy for `busy` percent of the time.
    fn with_loads(model: &Model, bytes: u64, busy: u64) -> Observations {
        let mut observed = model.observed();
        for report in observed.nodes.values_mut() {
            let Some(status) = &mut report.status else { continue };
            status.disk_free_bytes = u64::MAX;
            let shard = |(at, replica): (u32, &mut ReplicaStatus)| {
                replica.revision = observed.unix_s * 100 * u64::from(at == 1);
                ShardLoad { shard: replica.shard, thread: at % 2, rows: 1, bytes: Some(bytes) }
            };
            let shards = (0..).zip(&mut status.replicas).map(shard).collect();
            let threads_us = vec![0, observed.unix_s * 10_000 * busy];
            report.load = Some(Arc::new(NodeLoad { threads_us, shards, ..NodeLoad::default() }));
        }
        observed
    }

    #[test]
    fn automatic_sharding_follows_load_and_size() {
        const LIMIT: u64 = 1_000;
        let mut model = Model::new(3, 8, 3);
        model.settle();
        let mut samples = LoadSamples::default();
        let mut run = |model: &mut Model, seconds: u64, bytes: u64, busy: u64| {
            for _ in 0..seconds / 20 {
                let observed = with_loads(model, bytes, busy);
                samples.reshard(&mut model.state, &observed, Some(LIMIT));
                model.unix_s += 20;
            }
            model.settle();
            parts(model).len()
        };
        let reshard = |state: &mut _, observed: &_| admin::reshard_manually(state, observed, DEFAULT_KEYSPACE, &[]);
        assert_eq!(run(&mut model, 100, 9 * LIMIT, 95), 8, "automatic sharding is off");
        model.command(reshard).unwrap();
        assert_eq!(run(&mut model, 700, LIMIT, 50), 8);
        assert_eq!(run(&mut model, 300, LIMIT + 1, 50), 16);
        assert_eq!(run(&mut model, 700, LIMIT, 50), 16);
        assert_eq!(run(&mut model, 2_000, 100 * LIMIT, 50), 24, "the maximum for three nodes with two threads each");
        // The number is halved after half of the shards would have sufficed for a day, but never below the initial number.
        assert_eq!(run(&mut model, 80_000, LIMIT / 5, 10), 24);
        assert_eq!(run(&mut model, 200, LIMIT / 3, 10), 24);
        assert_eq!(run(&mut model, 80_000, LIMIT / 5, 10), 24, "the keyspace has not been small for long enough");
        assert_eq!(run(&mut model, 10_000, LIMIT / 5, 10), 12);
        assert_eq!(run(&mut model, 90_000, LIMIT / 5, 10), 8);
        // The number also doubles if a single shard keeps a thread busy. An explicit number of shards disables automatic sharding.
        assert_eq!(run(&mut model, 100, LIMIT / 5, 95), 8);
        assert_eq!(run(&mut model, 160, LIMIT / 5, 95), 16);
        model
            .command(|state, observed| admin::reshard_manually(state, observed, DEFAULT_KEYSPACE, &by_hash(8)))
            .unwrap();
        model.settle();
        assert_eq!(run(&mut model, 900, 2 * LIMIT, 95), 8);
        assert!(model.state.autos.is_empty());
        let changes =
            model.state.events.iter().filter(|(_, event)| event.text.contains("because of its load and size"));
        let times: Vec<u64> = changes.map(|(_, event)| event.at_unix_s).collect();
        assert!(times.len() == 5 && times.windows(2).all(|two| two[1] - two[0] >= 600), "{times:?}");
    }

    #[test]
    fn shards_that_cannot_be_spread_are_split_late() {
        const GIB: u64 = 1 << 30;
        for (nodes, configured, bytes, expected) in [
            (3, None, 8 * GIB, 1),
            (1, None, 8 * GIB, 1),
            (3, None, 8 * GIB + 1, 2),
            (4, None, GIB, 1),
            (4, None, 3 * GIB, 4),
            (3, Some(GIB), GIB + 1, 2),
            (3, Some(20 * GIB), 20 * GIB, 1),
        ] {
            let mut model = Model::new(nodes, 1, 3);
            model.settle();
            model.command(|state, observed| admin::reshard_manually(state, observed, DEFAULT_KEYSPACE, &[])).unwrap();
            let mut samples = LoadSamples::default();
            for _ in 0..40 {
                let observed = with_loads(&model, bytes, 50);
                samples.reshard(&mut model.state, &observed, configured);
                model.unix_s += 20;
            }
            model.settle();
            assert_eq!(parts(&model).len(), expected, "{bytes} bytes on {nodes} nodes, with {configured:?}");
        }
    }

    #[test]
    fn automatic_sharding_waits_for_a_restore() {
        let mut model = partitioned_model();
        model.command(|state, observed| admin::reshard_manually(state, observed, DEFAULT_KEYSPACE, &[])).unwrap();
        let mut samples = LoadSamples::default();
        let mut run = |is_closed: bool| {
            for _ in 0..5 {
                let mut observed = with_loads(&model, 1_500, 50);
                if is_closed {
                    observed.closed_keyspaces = model.state.autos.iter().map(|auto| auto.keyspace).collect();
                }
                samples.reshard(&mut model.state, &observed, Some(1_000));
                model.unix_s += 20;
            }
            (model.state.reshards.len(), samples.splits.requests.len())
        };
        assert_eq!(run(true), (0, 0));
        assert_eq!(run(false).0, 1);
    }

    #[test]
    fn restore_excludes_other_jobs() {
        let mut model = Model::new(3, 1, 3);
        model.settle();
        let info = model.state.map.keyspace(DEFAULT_KEYSPACE).unwrap().clone();
        let shards = Vec::from_iter(model.state.map.shards_of(info.id).map(|shard| (shard.id, Some(0))));
        let noon = Claimant { keyspace: info.id, name: DEFAULT_KEYSPACE, moment: "noon", shards: &shards };
        let reshard = |state: &mut _| admin::reshard(state, &model.observed(), DEFAULT_KEYSPACE, &by_hash(3));
        let mut idle = model.state.clone();
        assert!(Claimant { shards: &[], ..noon }.acquire(&mut idle, 0).is_err(), "the shards have changed");
        assert!(Claimant { name: "other", ..noon }.acquire(&mut idle, 0).is_err(), "the name has changed");

        let mut claimed = idle.clone();
        (0..2).for_each(|_| noon.acquire(&mut claimed, 0).unwrap());
        assert!(reshard(&mut claimed).is_err() && Job::Swap.check_start(&claimed, &info).is_err());
        assert!(Claimant { moment: "dawn", ..noon }.acquire(&mut claimed, 0).is_err());

        reshard(&mut idle).unwrap();
        assert!(noon.acquire(&mut idle, 0).is_err() && Job::Swap.check_start(&idle, &info).is_ok());
    }

    #[test]
    fn stalled_reshard_does_not_block_other_splits() {
        let mut model = partitioned_model();
        let mut samples = LoadSamples::default();
        model.command(|state, observed| admin::reshard(state, observed, DEFAULT_KEYSPACE, &by_hash(3))).unwrap();
        assert_eq!(count_scans(&mut model, &mut samples, 1_000, 1_500, &Middle::Indivisible), 0);
        model.state.reshards[0].trouble = Some((model.unix_s, "the disk is full".into()));
        assert_eq!(count_scans(&mut model, &mut samples, 100, 1_500, &Middle::Indivisible), 1);
    }

    /// Returns a cluster in which only a partitioned keyspace with one shard has automatic sharding.
    fn partitioned_model() -> Model {
        let mut model = Model::new(3, 1, 3);
        let rule = PartitionRule { separator: Separator::try_from("/".to_owned()).unwrap(), auto: true };
        let create = |state: &mut _, observed: &_| admin::create_partitioned(state, observed, "orders", 3, &[], &rule);
        model.settle();
        model.command(create).unwrap();
        model.settle();
        model
    }

    /// Runs automatic sharding with a limit of 1,000 bytes, and answers each scan with `middle`. Returns the number of scans.
    fn count_scans(model: &mut Model, samples: &mut LoadSamples, seconds: u64, bytes: u64, middle: &Middle) -> usize {
        let mut scans = 0;
        for _ in 0..seconds / 20 {
            let observed = with_loads(model, bytes, 50);
            samples.reshard(&mut model.state, &observed, Some(1_000));
            for request in std::mem::take(&mut samples.splits.requests) {
                samples.splits.record(&mut model.state, &observed, request.shard.id, middle.clone());
                scans += 1;
            }
            model.unix_s += 20;
        }
        scans
    }

    #[test]
    fn huge_partition_is_scanned_again_only_when_doubled() {
        let (mut model, mut samples) = (partitioned_model(), LoadSamples::default());
        let mut run = |seconds, bytes, middle: Middle| count_scans(&mut model, &mut samples, seconds, bytes, &middle);
        assert_eq!(run(2_000, 1_000, Middle::Indivisible), 0, "the shard is not too large");
        assert_eq!(run(1_100, 1_500, Middle::Failed), 2, "a failed scan is repeated after ten minutes");
        assert_eq!(run(50_000, 1_500, Middle::Indivisible), 1);
        assert_eq!(run(50_000, 3_000, Middle::Indivisible), 0);
        assert_eq!(run(100, 3_001, Middle::At(b"m/".to_vec())), 1);
        model.settle();
        let id = model.state.map.keyspace("orders").unwrap().id;
        let parts: Vec<Part> = model.state.map.shards_of(id).map(|info| info.part.clone()).collect();
        assert_eq!(Ok(parts), Part::by_ranges(&[b"m/".to_vec()]));
    }

    #[test]
    fn busy_shard_of_a_partitioned_keyspace_is_scanned() {
        let (mut model, mut samples) = (partitioned_model(), LoadSamples::default());
        let id = model.state.map.keyspace("orders").unwrap().id;
        let shard = model.state.map.shards_of(id).next().unwrap().id;
        for _ in 0..10 {
            let mut observed = with_loads(&model, 1, 95);
            // Moves all shards to the busy thread, and all writes to the partitioned keyspace.
            for report in observed.nodes.values_mut() {
                Arc::make_mut(report.load.as_mut().unwrap()).shards.iter_mut().for_each(|load| load.thread = 1);
                for replica in &mut report.status.as_mut().unwrap().replicas {
                    replica.revision = model.unix_s * u64::from(replica.shard == shard);
                }
            }
            samples.reshard(&mut model.state, &observed, Some(1_000));
            model.unix_s += 20;
        }
        assert_eq!(samples.splits.requests.first().map(|request| request.shard.id), Some(shard));
    }

    #[test]
    fn shard_is_not_split_for_a_few_rows() {
        let middle = |other_rows: u32| {
            let mut sample = KeySample::new(Separator::try_from("/".to_owned()).unwrap(), 2).unwrap();
            (0..150).for_each(|n| sample.add(format!("a/{n:03}").as_bytes()));
            (0..other_rows).for_each(|n| sample.add(format!("b/{n:03}").as_bytes()));
            Middle::of(&sample)
        };
        assert_eq!([0, 9, 10].map(middle), [Middle::Indivisible, Middle::Indivisible, Middle::At(b"b/".to_vec())]);
    }

    #[test]
    fn reshard_requires_disk_space() {
        let mut model = Model::new(3, 8, 3);
        model.settle();
        let mut observed = with_loads(&model, 1_000_000_000, 0);
        let mut reshard = |free: u64| {
            observed.nodes.values_mut().next().unwrap().status.as_mut().unwrap().disk_free_bytes = free;
            observed
                .nodes
                .values_mut()
                .skip(1)
                .for_each(|report| report.status.as_mut().unwrap().disk_free_bytes = u64::MAX);
            admin::reshard(&mut model.state.clone(), &observed, DEFAULT_KEYSPACE, &by_hash(4))
        };
        let text = reshard(11_000_000_000).unwrap_err().to_string();
        assert!(text.contains("Server1 has 11.0 GB free") && text.contains("12.0 GB"), "{text}");
        reshard(13_000_000_000).unwrap();
    }

    #[test]
    fn reshard_without_leaders_is_aborted() {
        let mut model = Model::new(3, 2, 2);
        model.settle();
        model.command(|state, observed| admin::reshard(state, observed, DEFAULT_KEYSPACE, &by_hash(3))).unwrap();
        model.kill(node(2)); // before it has created its replicas
        model.steps(200);
        assert!(model.state.reshards.is_empty());
        assert!(model.state.events.iter().any(|(_, event)| event.text.contains("have no leader")));
        model.revive(node(2));
        model.settle();
        assert_eq!((parts(&model), model.state.map.shards.len()), (Part::hash_split(2), 3));
    }

    #[test]
    fn controller_never_finishes_an_interrupted_emptying() {
        let mut model = Model::new(3, 2, 3);
        model.settle();
        let before = model.state.map.clone();
        let id = before.keyspace(DEFAULT_KEYSPACE).unwrap().id;
        let start = |state: &mut _, observed: &_| emptying::start(state, observed, id);
        assert_eq!(model.command(start).unwrap(), model.command(start).unwrap(), "commands share the reshard");
        model.settle();
        assert!(model.state.map.shards.iter().map(|it| it.id).eq(before.shards.iter().map(|it| it.id)));
    }

    #[test]
    fn repeated_emptying_keeps_the_layout_and_few_sources() {
        let mut model = Model::new(3, 2, 3);
        model.settle();
        let id = model.state.map.keyspace(DEFAULT_KEYSPACE).unwrap().id;
        model.command(|state, observed| admin::reshard(state, observed, DEFAULT_KEYSPACE, &by_hash(3))).unwrap();
        for _ in 0..5 {
            let staging = model.command(|state, observed| emptying::start(state, observed, id)).unwrap().staging;
            model.steps(20);
            model.command(|state, observed| emptying::switch(state, staging, observed.unix_s)).unwrap();
            model.steps(40);
            assert_eq!(parts(&model), Part::hash_split(3), "the result of the reshard that it has replaced");
            assert!(model.state.map.shards.len() <= 1 + 3 * 3);
        }
        model.settle();
        assert_eq!(model.state.map.shards.len(), 1 + 3);
    }

    #[test]
    fn sources_go_at_once_if_a_node_is_short_of_space() {
        const GIB: u64 = 1 << 30;
        let mut model = Model::new(3, 2, 3);
        model.settle();
        model.command(|state, observed| admin::reshard(state, observed, DEFAULT_KEYSPACE, &by_hash(3))).unwrap();
        while model.state.reshards[0].opened_unix_s.is_none() {
            model.steps(1);
        }
        for (free_bytes, is_full, are_kept) in [(5 * GIB, false, true), (4 * GIB, false, false), (5 * GIB, true, false)]
        {
            let mut observed = with_loads(&model, GIB, 0);
            let status = observed.nodes.get_mut(&node(2)).unwrap().status.as_mut().unwrap();
            status.disk_free_bytes = free_bytes;
            status.disk_full = is_full;
            assert_eq!(!plan(&model.state, &observed).after.reshards.is_empty(), are_kept, "{free_bytes}, {is_full}");
        }
    }

    #[test]
    fn reshard_can_be_stopped_before_switch() {
        let mut model = Model::new(3, 2, 3);
        model.settle();
        let reshard = |state: &mut _, observed: &_| admin::reshard(state, observed, DEFAULT_KEYSPACE, &by_hash(3));
        let stop = |state: &mut _, observed: &_| admin::stop_reshard(state, observed, DEFAULT_KEYSPACE);
        assert!(model.command(stop).is_err());
        model.command(reshard).unwrap();
        assert!(model.command(reshard).is_err(), "only one reshard at a time");
        assert_eq!(parts(&model), Part::hash_split(2));
        model.command(stop).unwrap();
        model.settle();
        assert_eq!((parts(&model), model.state.map.shards.len()), (Part::hash_split(2), 3));
        let gap = vec![NewShard { part: Part::Hash { low: 1, high: u64::MAX }, pinned: vec![] }];
        assert!(model.command(|state, observed| admin::reshard(state, observed, DEFAULT_KEYSPACE, &gap)).is_err());
    }
}

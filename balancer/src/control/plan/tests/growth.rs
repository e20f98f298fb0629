//! Shards and leaders for the nodes of a growing cluster.

use super::*;
use crate::control::auto_sharding::{self, LoadSamples};
use shkv_proto::KeyspaceId;
use shkv_proto::message::KindWork;

const DEFAULT: KeyspaceId = KeyspaceId(1);

#[derive(Clone, Copy)]
struct Load {
    kind: &'static str,
    is_direct: bool,
    /// The node is saturated in this many of every seven seconds.
    busy_s: u64,
}

const PUTS: Load = Load { kind: "put", is_direct: true, busy_s: 7 };

fn cluster(nodes: u64, machines: u64) -> Model {
    let mut model = Model::new(nodes, 1, 3);
    for (at, simulated) in (0..).zip(model.nodes.values_mut()) {
        let pool = at % machines;
        simulated.capacity =
            Some(NodeCapacity { pool, total_percent: 100, spare_percent: 100, ..NodeCapacity::default() });
    }
    auto_sharding::enable(&mut model.state, DEFAULT).unwrap();
    model.settle();
    model
}

fn leaders(model: &Model) -> Vec<NodeId> {
    let groups = model.state.map.shards_of(DEFAULT).map(|shard| &model.groups[&shard.id]);
    groups.map(|group| group.replica_nodes[&group.leader.unwrap()]).collect()
}

/// Saturates the leader of the first shard for 40 seconds. Returns the number of shards, and the advice.
fn saturate(model: &mut Model, load: Load) -> (usize, String) {
    let mut samples = LoadSamples::default();
    let busy = leaders(model)[0];
    for second in 0..40 {
        model.unix_s += 1;
        let mut observed = model.observed();
        for (id, report) in &mut observed.nodes {
            let count = if *id == busy { model.unix_s * 100 } else { 0 };
            let work =
                KindWork { keyspace: DEFAULT, kind: load.kind.into(), outcomes: vec![count], took: vec![], took_us: 0 };
            report.load = Some(Arc::new(NodeLoad { work: vec![work], threads_us: vec![0], ..NodeLoad::default() }));
            report.direct_requests = Some(count * u64::from(load.is_direct));
            report.capacity.as_mut().unwrap().spare_percent =
                if *id == busy && second % 7 < load.busy_s { 0 } else { 100 };
        }
        samples.reshard(&mut model.state, &observed, None);
    }
    model.settle();
    (leaders(model).len(), model.state.leaders.bottleneck.clone().unwrap_or_default())
}

#[test]
fn saturated_leader_shares_its_shard_with_all_nodes() {
    for seed in 1..=8 {
        let mut model = cluster(9, 9);
        model.random_state = seed;
        assert_eq!(saturate(&mut model, PUTS), (9, String::new()));
        assert_eq!(BTreeSet::from_iter(leaders(&model)).len(), 9, "seed {seed}");
        let (shards, advice) = saturate(&mut model, PUTS);
        assert!(shards == 9 && advice.contains("few keys of keyspace default"), "{advice}");
    }
}

#[test]
fn each_node_gets_one_leader_and_three_replicas() {
    for nodes in 4..=30 {
        let mut model = cluster(nodes, nodes);
        saturate(&mut model, PUTS);
        assert_eq!(BTreeSet::from_iter(leaders(&model)).len() as u64, nodes);
        for node in model.nodes.keys() {
            let replicas = model.state.map.shards_of(DEFAULT).filter_map(|shard| shard.replica_on(*node));
            assert_eq!(replicas.count(), 3, "node {node} of {nodes}");
        }
    }
}

#[test]
fn most_seconds_decide_whether_a_node_is_saturated() {
    assert_eq!(saturate(&mut cluster(9, 9), Load { busy_s: 5, ..PUTS }).0, 9);
    assert_eq!(saturate(&mut cluster(9, 9), Load { busy_s: 2, ..PUTS }).0, 1);
}

#[test]
fn shard_is_not_split_where_that_is_slower() {
    assert_eq!(saturate(&mut cluster(3, 3), PUTS).0, 1);
    assert_eq!(saturate(&mut cluster(9, 1), PUTS), (1, String::new()));
    assert_eq!(saturate(&mut cluster(9, 9), Load { kind: "batch", ..PUTS }).0, 1);
    let (shards, advice) = saturate(&mut cluster(9, 9), Load { is_direct: false, ..PUTS });
    assert!(shards == 1 && advice.contains("--redis-cluster"), "{advice}");
}

#[test]
fn new_keyspace_waits_for_the_first_heartbeats() {
    let mut model = Model::new(3, 1, 3);
    model.settle();
    let create = |contacted_for| {
        let mut observed = model.observed();
        let report = observed.nodes.values_mut().next().unwrap();
        report.health = NodeHealth::Suspect;
        report.status = None;
        report.contacted_for = contacted_for;
        let shards = [NewShard { part: Part::all(), pinned: vec![] }];
        admin::create_keyspace(&mut model.state.clone(), &observed, "new", 3, &shards)
    };
    assert!(matches!(create(Duration::ZERO), Err(Failure::Busy { .. })));
    assert!(create(crate::health::HEARTBEAT_TIME_MAX).is_ok(), "a node that is down must not block it");
}

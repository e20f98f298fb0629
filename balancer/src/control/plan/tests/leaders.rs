//! Leaders that are gathered by keyspace, and spread by load.

use super::*;
use crate::control::leader_load::LeaderLoad;
use crate::leaders::TRANSFER_KEPT_S;
use shkv_proto::KeyspaceId;
use shkv_proto::message::{KindWork, LeaderMode};

const DEFAULT: KeyspaceId = KeyspaceId(1);

fn idle(pool: u64) -> NodeCapacity {
    NodeCapacity { pool, total_percent: 100, spare_percent: 100, ..NodeCapacity::default() }
}

/// Returns a settled cluster whose nodes are idle, each on a machine of its own.
fn gathered(nodes: u64, shards: u32) -> Model {
    let mut model = Model::new(nodes, shards, 3);
    model.nodes.iter_mut().for_each(|(id, simulated)| simulated.capacity = Some(idle(id.0)));
    model.settle();
    model
}

/// Returns the number of a keyspace's shards that each node leads.
fn leaders(model: &Model, keyspace: KeyspaceId) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    for group in model.state.map.shards_of(keyspace).map(|shard| &model.groups[&shard.id]) {
        *counts.entry(group.replica_nodes[&group.leader.unwrap()]).or_default() += 1;
    }
    counts
}

fn only_leader(model: &Model, keyspace: KeyspaceId) -> NodeId {
    let leaders = leaders(model, keyspace);
    assert_eq!(leaders.len(), 1, "{leaders:?}");
    *leaders.keys().next().unwrap()
}

fn create(model: &mut Model, name: &str, shards: u32) -> KeyspaceId {
    let shards: Vec<_> = Part::hash_split(shards).into_iter().map(|part| NewShard { part, pinned: vec![] }).collect();
    model.command(|state, observed| admin::create_keyspace(state, observed, name, 3, &shards)).unwrap();
    model.state.map.keyspace(name).unwrap().id
}

/// Runs for a second. The default keyspace needs `demand` percent of a processor, divided among its leaders.
fn run_second(model: &mut Model, load: &mut LeaderLoad, demand: u32, shares_machine: bool) {
    let leaders = leaders(model, DEFAULT);
    let shards: usize = leaders.values().sum();
    for (id, simulated) in &mut model.nodes {
        let own = demand * leaders.get(id).copied().unwrap_or(0) as u32 / shards as u32;
        let (pool, used) = if shares_machine { (0, demand / 2) } else { (id.0, own) };
        let spare_percent = 100_u32.saturating_sub(used);
        simulated.capacity = Some(NodeCapacity { spare_percent, thread_percent: own.min(100), ..idle(pool) });
        let served = simulated.load.as_ref().map_or(0, |load| load.work[0].outcomes[0]) + u64::from(own);
        let work = KindWork { keyspace: DEFAULT, kind: "put".into(), outcomes: vec![served], took: vec![], took_us: 0 };
        simulated.load = Some(Arc::new(NodeLoad { work: vec![work], ..NodeLoad::default() }));
    }
    let observed = model.observed();
    load.update(&mut model.state, &observed);
    model.step();
    model.tick();
}

#[test]
fn keyspaces_are_gathered_on_different_nodes() {
    for seed in 1..=8 {
        let mut model = gathered(3, 8);
        model.random_state = seed;
        let keyspaces = [DEFAULT, create(&mut model, "a", 8), create(&mut model, "b", 1)];
        model.settle();
        assert_eq!(BTreeSet::from(keyspaces.map(|keyspace| only_leader(&model, keyspace))).len(), 3);
        let transfers = model.transfers;
        assert!(transfers <= 40, "{transfers} transfers for 18 shards");
        model.settle();
        assert_eq!(model.transfers, transfers);
    }
}

#[test]
fn large_cluster_gathers_on_few_nodes() {
    let mut model = gathered(9, 24);
    assert!(leaders(&model, DEFAULT).len() <= 5, "{:?}", leaders(&model, DEFAULT));
    let transfers = model.transfers;
    model.settle();
    assert_eq!(model.transfers, transfers);
}

#[test]
fn leaders_do_not_return_to_a_restarted_node() {
    let mut model = gathered(3, 8);
    let old = only_leader(&model, DEFAULT);
    model.kill(old);
    (0..3).for_each(|_| model.tick());
    model.revive(old);
    model.settle();
    assert_ne!(only_leader(&model, DEFAULT), old);
    model.unfit_leaders = BTreeSet::from([only_leader(&model, DEFAULT)]);
    model.settle();
    assert!(!model.unfit_leaders.contains(&only_leader(&model, DEFAULT)));
}

#[test]
fn leaders_stay_spread_by_setting_or_node() {
    let changes: [fn(&mut Model); 2] = [
        |model| model.state.leaders.mode = LeaderMode::Spread,
        |model| model.nodes.get_mut(&node(2)).unwrap().capacity = None,
    ];
    for change in changes {
        let mut model = gathered(3, 8);
        change(&mut model);
        model.settle();
        assert_eq!(leaders(&model, DEFAULT).len(), 3);
    }
}

#[test]
fn setting_spreads_each_keyspace_and_the_sum() {
    let mut model = gathered(3, 6);
    let large = [DEFAULT, create(&mut model, "a", 6), create(&mut model, "b", 6)];
    let small = ["c", "d", "e", "f", "g"].map(|name| create(&mut model, name, 1));
    model.settle();
    model.state.leaders.mode = LeaderMode::Spread;
    model.settle();
    for keyspace in large {
        assert_eq!(leaders(&model, keyspace).into_values().collect::<Vec<_>>(), [2, 2, 2]);
    }
    let others: Vec<_> = small.into_iter().chain([KeyspaceId::SYSTEM]).map(|id| only_leader(&model, id)).collect();
    assert!(others.iter().all(|node| others.iter().filter(|other| *other == node).count() == 2), "{others:?}");
    let transfers = model.transfers;
    model.settle();
    assert_eq!(model.transfers, transfers);
}

#[test]
fn manual_transfer_is_kept_for_an_hour() {
    let mut model = gathered(3, 8);
    let gathered_on = only_leader(&model, DEFAULT);
    let shard = model.state.map.shards[1].clone();
    let other = *shard.replicas.iter().find(|replica| replica.node != gathered_on).unwrap();
    model.state.leaders.transferred.insert(shard.id, (other.node, model.unix_s));
    model.groups.get_mut(&shard.id).unwrap().leader = Some(other.id);
    model.settle();
    assert_eq!(leaders(&model, DEFAULT), BTreeMap::from([(gathered_on, 7), (other.node, 1)]));
    model.unix_s += TRANSFER_KEPT_S;
    run_second(&mut model, &mut LeaderLoad::default(), 0, false);
    model.settle();
    assert_eq!(only_leader(&model, DEFAULT), gathered_on);
}

#[test]
fn bottleneck_spreads_leaders_to_other_machines_only() {
    for (shares_machine, nodes) in [(false, 3), (true, 1)] {
        let (mut model, mut load) = (gathered(3, 9), LeaderLoad::default());
        // Equal totals must not prevent it.
        for name in ["a", "b"] {
            create(&mut model, name, 9);
        }
        model.settle();
        (0..25).for_each(|_| run_second(&mut model, &mut load, 120, shares_machine));
        assert_eq!(leaders(&model, DEFAULT).values().collect::<Vec<_>>(), vec![&(9 / nodes); nodes]);
        assert_eq!(model.state.leaders.overloaded.len(), usize::from(!shares_machine));
    }
}

#[test]
fn varying_load_does_not_make_leaders_flap() {
    let (mut model, mut load) = (gathered(3, 6), LeaderLoad::default());
    let (gathered_on, transfers) = (only_leader(&model, DEFAULT), model.transfers);
    for second in 0..200 {
        run_second(&mut model, &mut load, if second % 10 < 4 { 200 } else { 60 }, false);
    }
    assert_eq!(model.transfers, transfers, "short bursts move nothing");
    assert_eq!(only_leader(&model, DEFAULT), gathered_on);

    let mut second = 0;
    while second < 3_600 {
        let (seconds, demand) = (10 + model.random(300), [0, 30, 100, 250][model.random(4)]);
        (0..seconds).for_each(|_| run_second(&mut model, &mut load, demand, false));
        second += seconds;
    }
    assert_eq!(model.transfers, transfers + 4, "the leaders are spread once");

    run_second(&mut model, &mut load, 250, false);
    (0..3_599).for_each(|_| run_second(&mut model, &mut load, 30, false));
    assert_eq!(leaders(&model, DEFAULT).len(), 3);
    (0..100).for_each(|_| run_second(&mut model, &mut load, 30, false));
    only_leader(&model, DEFAULT);
}

/// Puts nodes 1 and 2 two milliseconds apart, and node 3 at a distance from both.
fn move_third_node(model: &mut Model, far_ms: u64) {
    let times = [([1, 2], 2), ([1, 3], far_ms), ([2, 3], far_ms)];
    model.round_trips = times.into_iter().map(|(nodes, ms)| (nodes.map(node), Duration::from_millis(ms))).collect();
    model.settle();
}

#[test]
fn far_node_leads_only_when_it_must() {
    let mut model = gathered(3, 2);
    let keyspaces = [DEFAULT, create(&mut model, "a", 2), create(&mut model, "b", 2)];
    let led_far = |model: &Model| keyspaces.iter().filter(|it| only_leader(model, **it) == node(3)).count();
    // Between the two thresholds nothing moves, from either side.
    for (far_ms, led) in [(2, 1), (12, 1), (80, 0), (12, 0), (15, 0), (9, 0), (3, 1), (80, 0)] {
        move_third_node(&mut model, far_ms);
        assert_eq!(led_far(&model), led, "{far_ms} ms");
    }
    model.unfit_leaders = BTreeSet::from([node(1), node(2)]);
    model.settle();
    assert_eq!(led_far(&model), 3);
}

#[test]
fn leaders_follow_the_order_of_preferred_domains() {
    let mut model = gathered(3, 4);
    let state = &mut model.state;
    state.map.nodes.iter_mut().zip(["a", "b", "c"]).for_each(|(node, domain)| node.domain = domain.into());
    let mut prefer = |domains: [&str; 2]| state.leaders.prefer(&domains.map(String::from), &state.map);
    for domains in [["c", "x"], ["c", ""], ["c", "c"]] {
        prefer(domains).unwrap_err();
    }
    prefer(["c", "b"]).unwrap();
    move_third_node(&mut model, 80);
    assert_eq!(only_leader(&model, DEFAULT), node(3));
    model.kill(node(3));
    for _ in 0..6 {
        model.tick();
        model.step();
    }
    assert_eq!(only_leader(&model, DEFAULT), node(2));
    model.revive(node(3));
    model.settle();
    assert_eq!(only_leader(&model, DEFAULT), node(3));
}

#[test]
fn redis_keyspaces_are_led_with_database_0() {
    let mut model = gathered(3, 1);
    let first = only_leader(&model, DEFAULT);
    let others = ["db1", "db15", shkv_proto::reserved::REDIS_CHANNELS].map(|name| create(&mut model, name, 1));
    model.settle();
    assert_eq!(others.map(|keyspace| only_leader(&model, keyspace)), [first; 3]);
    model.unfit_leaders.insert(first);
    model.settle();
    assert_eq!(others.map(|keyspace| only_leader(&model, keyspace)), [only_leader(&model, DEFAULT); 3]);
}

#[test]
fn busy_database_leaves_only_other_busy_ones() {
    for (requests_of_database_0, leaves) in [(1, false), (100, true)] {
        let mut model = gathered(3, 1);
        let database = create(&mut model, "db1", 1);
        model.settle();
        let busy = only_leader(&model, DEFAULT);
        let mut load = LeaderLoad::default();
        for second in 0..10 {
            let work = [(DEFAULT, requests_of_database_0), (database, 100)].map(|(keyspace, rate)| KindWork {
                keyspace,
                kind: "put".into(),
                outcomes: vec![rate * second],
                took: vec![],
                took_us: 0,
            });
            let simulated = model.nodes.get_mut(&busy).unwrap();
            simulated.capacity = Some(NodeCapacity { spare_percent: 0, ..idle(busy.0) });
            simulated.load = Some(Arc::new(NodeLoad { work: work.into(), ..NodeLoad::default() }));
            let observed = model.observed();
            load.update(&mut model.state, &observed);
            model.tick();
        }
        model.settle();
        assert_eq!(only_leader(&model, DEFAULT), busy);
        assert_eq!(only_leader(&model, database) != busy, leaves);
    }
}

//! Repairs beside changes that were planned before the failure was known.

use super::*;
use crate::control::removal;
use shkv_proto::message::AdminOptions;

/// Hangs one node, and at once removes or drains the last `count` nodes. All shards must end with all their copies.
fn change_beside_hung_node(mut model: Model, seed: u64, count: u64, is_drain: bool) {
    let nodes = model.nodes.len() as u64;
    let name = |number| format!("Server{number}");
    model.random_state = seed;
    model.voters_min = 1;
    model.can_start = true;
    model.instances = (1..=nodes).map(|number| (name(number), true)).collect();
    model.settle();
    let hung = node(1 + model.random(nodes as usize) as u64);
    let unnoticed_for = Duration::from_secs(1 + model.random(5) as u64);
    model.hang(hung, unnoticed_for);
    let pause = model.random(4);
    model.steps(pause);
    let names: Vec<String> = (nodes - count + 1..=nodes).map(name).collect();
    if is_drain {
        let options = AdminOptions { fewer_copies: true };
        for name in &names {
            model.command(|state, observed| removal::drain(state, observed, (name, true), options)).unwrap();
        }
    } else {
        model.remove(&Vec::from_iter(names.iter().map(String::as_str)));
    }
    model.settle(); // checks the copies
    let map = &model.state.map;
    for shard in map.shards.iter().filter(|shard| shard.replica_on(hung).is_some()) {
        // A drained node is not replaced, and keeps the copies that no other node can take.
        assert_eq!(map.node(hung).unwrap().state, NodeState::Draining, "{shard:?}");
        let mut others = map.nodes.iter().filter(|node| node.state == NodeState::Up);
        assert!(others.all(|node| shard.replica_on(node.id).is_some()), "{shard:?}");
    }
    assert!(map.nodes.iter().all(|node| node.state != NodeState::Leaving), "a removal has not ended");
}

#[test]
fn removals_and_drains_beside_a_hung_node_end() {
    for (nodes, replicas, count) in [(3, 3, 1), (3, 3, 2), (4, 3, 1), (4, 3, 2), (5, 5, 3), (5, 5, 4)] {
        for seed in 1..=6 {
            let is_drain = seed % 3 == 0;
            println!("seed {seed}: {count} of {nodes} nodes, with {replicas} replicas"); // shown after a failure
            change_beside_hung_node(Model::new(nodes, 3, replicas), seed, count, is_drain);
        }
    }
}

#[test]
fn move_to_a_full_disk_gives_way_to_a_repair() {
    let mut model = Model::new(5, 1, 3);
    model.settle();
    let shard = model.state.map.shards[1].clone();
    let leader = model.groups[&shard.id].leader;
    let followers = Vec::from_iter(shard.replicas.iter().filter(|replica| Some(replica.id) != leader));
    let drained = model.state.map.node(followers[0].node).unwrap().name.clone();
    model.drain(&drained, true).unwrap();
    model.write(plan(&model.state, &model.observed()).after);
    let learner = *model.state.map.shards[1].replicas.last().unwrap();
    assert_eq!(learner.role, ReplicaRole::Learner);
    let plan_repeatedly = |model: &mut Model| {
        model.report_statuses(1);
        model.last_status.get_mut(&learner.node).unwrap().disk_full = true;
        (0..4).for_each(|_| model.write(plan(&model.state, &model.observed()).after));
        model.state.map.shards[1].clone()
    };
    assert_eq!(plan_repeatedly(&mut model).replica_on(learner.node), Some(&learner), "no repair is needed");

    model.kill(followers[1].node);
    (0..20).for_each(|_| model.tick());
    let after = plan_repeatedly(&mut model);
    assert_eq!(after.replica_on(followers[1].node).unwrap().role, ReplicaRole::Leaving, "{after:?}");
    assert!(after.replica_on(learner.node).is_none(), "{after:?}");
    model.settle();
}

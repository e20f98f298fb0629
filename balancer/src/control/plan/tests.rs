//! Scenarios in the simulated cluster of [`super::simulation`], each with lost and delayed requests, and a test for each guard of the
//! planner.

mod full_disks;
mod growth;
mod leaders;
mod pins;
mod repairs;

use super::simulation::{Model, SimulatedNode, join_of, node};
use super::*;
use crate::control::admin;
use shkv_proto::map::Part;
use shkv_proto::message::{Failure, Join, NewShard, RefusalCode};

#[test]
fn growing_and_shrinking_moves_few_replicas() {
    for seed in 1..=8 {
        let mut model = Model::new(3, 24, 3);
        model.random_state = seed;
        model.settle();
        assert_eq!(model.created_since(&model.state.map.clone()), 0);
        let three = model.state.map.clone();
        for n in 4..=6 {
            model.join(n, &format!("Server{n}"), "").unwrap();
        }
        model.settle();
        model.assert_even(0.3);
        let created = model.created_since(&three);
        assert!(
            (36..=42).contains(&created),
            "seed {seed}: {created} of 75 replicas moved, half belong to the new nodes"
        );

        let six = model.state.map.clone();
        model.remove(&["Server1", "Server2", "Server3"]);
        model.settle();
        assert_eq!(model.state.map.nodes.len(), 3);
        assert_eq!(model.state.removed_nodes.len(), 3);
        model.assert_even(0.3);
        let created = model.created_since(&six);
        assert!(created <= 42, "seed {seed}: {created} of 75 replicas moved, about half were on the nodes that left");
    }
}

#[test]
fn replica_count_follows_node_count() {
    for seed in 1..=8 {
        let mut model = Model::new(1, 4, 3);
        (model.random_state, model.voters_min) = (seed, 1);
        model.settle();
        model.join(2, "Server2", "").unwrap();
        model.settle();
        model.join(3, "Server3", "").unwrap();
        model.settle();
        assert!(model.state.map.shards.iter().all(|shard| shard.replicas.len() == 3));
        model.remove(&["Server1"]);
        model.settle();
        model.remove(&["Server3"]);
        model.settle();
        assert!(model.state.map.shards.iter().all(|shard| shard.replicas.len() == 1));
        assert_eq!(model.state.map.nodes.len(), 1);
    }
}

#[test]
fn single_replica_moves_without_loss() {
    for seed in 1..=6 {
        let mut model = Model::new(2, 6, 1);
        (model.random_state, model.voters_min) = (seed, 1);
        model.settle();
        model.drain("Server1", true).unwrap();
        model.settle();
        assert_eq!(
            model.replica_counts()[&node(1)],
            1,
            "seed {seed}: the drained node keeps only its replica of the system shard"
        );
        model.drain("Server1", false).unwrap();
        model.settle();
        assert!(model.replica_counts()[&node(1)] > 1, "seed {seed}: the node gets replicas after the drain");
    }
}

#[test]
fn failed_target_does_not_block_moves() {
    for seed in (1..=40).step_by(4) {
        let mut model = Model::new(5, 12, 3);
        model.random_state = seed;
        model.settle();
        model.join(6, "Server6", "").unwrap();
        model.join(7, "Server7", "").unwrap();
        model.remove(&["Server1"]);
        for _ in 0..(20 + 7 * seed) {
            model.step();
        }
        model.tick();
        model.kill(node(6));
        model.settle();
        assert_eq!(model.replica_counts()[&node(6)], 0, "seed {seed}: other nodes have its replicas");
        model.revive(node(6));
        model.settle();
        assert!(model.replica_counts()[&node(6)] > 0, "seed {seed}: the returned node gets replicas again");
        model.assert_even(0.3);
    }
}

#[test]
fn repeated_drains_and_failures_lose_no_replica() {
    for seed in 1..=15 {
        let mut model = Model::new(6, 6, 3);
        model.random_state = seed;
        model.settle();
        for _ in 0..25 {
            let one = 1 + model.random(6) as u64;
            let name = format!("Server{one}");
            match model.random(4) {
                0 => {
                    let drained = model.state.map.nodes.iter().filter(|node| node.state == NodeState::Draining).count();
                    if drained < 2 {
                        let _ = model.drain(&name, true);
                    }
                }
                1 => {
                    let _ = model.drain(&name, false);
                }
                2 => {
                    // Only one node is down at a time, and only if every group keeps its quorum.
                    let lost: Vec<NodeId> =
                        model.nodes.iter().filter(|(_, simulated)| !simulated.live).map(|(id, _)| *id).collect();
                    lost.iter().for_each(|id| model.revive(*id));
                    let others = model.groups.clone();
                    let is_needed = others.iter().any(|(shard, group)| {
                        let mut without = model.clone();
                        without.kill(node(one));
                        !without.is_majority(*shard, group, &group.voters)
                    });
                    if !is_needed {
                        model.kill(node(one));
                    }
                }
                _ => {}
            }
            let count = model.random(30);
            model.steps(count);
        }
        (1..=6).for_each(|n| model.revive(node(n)));
        for n in 1..=6 {
            let _ = model.drain(&format!("Server{n}"), false);
        }
        model.settle();
        model.assert_even(0.3);
    }
}

#[test]
fn replicas_leave_lost_node_if_others_can_take_them() {
    let mut model = Model::new(4, 8, 3);
    model.settle();
    model.kill(node(2));
    model.settle();
    assert_eq!(model.replica_counts()[&node(2)], 0);
    assert!(model.state.map.node(node(2)).is_some(), "the lost node stays a member");

    let mut model = Model::new(3, 8, 3);
    model.settle();
    let before = model.state.map.shards.clone();
    model.kill(node(2));
    model.settle();
    assert_eq!(model.state.map.shards, before, "no other node can take its replicas, and it may return");
}

#[test]
fn lost_node_is_replaced_under_its_name() {
    for seed in 1..=6 {
        let mut model = Model::new(3, 8, 3);
        (model.random_state, model.can_start) = (seed, true);
        model.instances = (1..=3).map(|n| (format!("Server{n}"), true)).collect();
        model.settle();
        let before = model.state.map.clone();
        model.kill(node(2));
        model.settle();
        let map = &model.state.map;
        assert_eq!(map.nodes.len(), 3);
        let new = map.nodes.iter().find(|node| node.name == "Server2").unwrap();
        assert_ne!(new.id, node(2));
        assert_eq!((new.instance.as_str(), new.state), ("Server2.2", NodeState::Up));
        assert!(
            model
                .state
                .removed_nodes
                .iter()
                .any(|removed| removed.id == node(2) && removed.reason.contains("replaced by"))
        );
        assert_eq!(model.created_since(&before), 9, "seed {seed}: only the lost node's replicas are created");
        assert!(!model.instances.contains_key("Server2"), "the lost node's instance is removed");
        assert!(model.state.pending_nodes.is_empty());
    }
}

#[test]
fn lost_founder_instance_is_replaced() {
    let mut model = Model::new(3, 8, 3);
    model.can_start = true;
    model.instances = (1..=3).map(|n| (format!("Server{n}"), true)).collect();
    model.settle();
    model.instances.remove("Server2");
    model.kill(node(2));
    model.settle();
    let new = model.state.map.nodes.iter().find(|node| node.name == "Server2").map(|node| node.instance.clone());
    assert_eq!(new.as_deref(), Some("Server2.2"));
}

#[test]
fn replaced_node_serves_until_replicas_moved() {
    let mut model = Model::new(3, 8, 3);
    model.can_start = true;
    model.instances = (1..=3).map(|n| (format!("Server{n}"), true)).collect();
    model.settle();
    model.kill(node(2));
    let is_replaced =
        |model: &Model| model.state.map.node(node(2)).is_some_and(|node| matches!(node.state, NodeState::Replaced(_)));
    while !is_replaced(&model) {
        model.step();
        model.tick();
    }
    model.join(2, "Server2", "Server2").unwrap();
    assert!(is_replaced(&model), "the node stays replaced after it has registered again");
    model.revive(node(2));
    model.settle();
    assert!(model.state.map.node(node(2)).is_none());
    let refused = model.join(2, "Server2", "Server2").unwrap_err();
    assert!(matches!(refused, Failure::Refusal { code: RefusalCode::Retired, .. }), "{refused}");
}

#[test]
fn returning_node_cancels_replacement() {
    let mut model = Model::new(3, 8, 3);
    model.can_start = true;
    model.instances = (1..=3).map(|n| (format!("Server{n}"), true)).collect();
    model.settle();
    model.kill(node(2));
    while model.state.pending_nodes.is_empty() {
        model.tick();
        let plan = plan(&model.state, &model.observed());
        model.write(plan.after);
    }
    model.revive(node(2));
    model.tick();
    model.instances.insert("Server2.2".into(), true); // the replacement was just started
    model.settle();
    assert!(model.state.pending_nodes.is_empty());
    assert!(!model.instances.contains_key("Server2.2"), "the replacement's instance is removed");
    assert_eq!(model.state.map.nodes.len(), 3);
    assert!(model.state.map.node(node(2)).is_some());
}

#[test]
fn cancelled_add_leaves_no_instance() {
    let mut model = Model::new(3, 4, 3);
    model.can_start = true;
    model.settle();
    let names = vec!["Berlin".to_owned()];
    model.command(|state, observed| admin::add(state, observed, 1, &names, || unreachable!("name is given"))).unwrap();
    model.instances.insert("Berlin".into(), true); // started, but not joined yet
    model.remove(&["Berlin"]);
    let refused = model.join(9, "Berlin", "Berlin").unwrap_err();
    assert!(refused.to_string().contains("is being removed"), "{refused}");
    model.settle();
    assert!(model.state.pending_nodes.is_empty() && !model.instances.contains_key("Berlin"));
    assert_eq!(model.state.map.nodes.len(), 3);
}

#[test]
fn replicas_are_spread_over_failure_domains() {
    let mut model = Model::new(3, 12, 3);
    for info in &mut model.state.map.nodes {
        info.domain = "a".into();
    }
    model.settle();
    for (n, domain) in [(4, "b"), (5, "b"), (6, "c"), (7, "c")] {
        let name = format!("Server{n}");
        let join = Join { domain: domain.into(), ..join_of(node(n), &name, "") };
        model.command(|state, observed| admin::join(state, observed, &join)).unwrap();
        model.nodes.insert(node(n), SimulatedNode { live: true, ..SimulatedNode::default() });
    }
    model.settle();
    let map = &model.state.map;
    for shard in &map.shards {
        let domains: BTreeSet<&str> =
            shard.replicas.iter().map(|replica| map.node(replica.node).unwrap().domain.as_str()).collect();
        assert_eq!(domains.len(), 3, "shard {}", shard.id);
    }
}

#[test]
fn replicas_follow_node_capacity() {
    let mut model = Model::new(3, 40, 2);
    model.voters_min = 2;
    for (info, capacity) in model.state.map.nodes.iter_mut().zip([100, 100, 200]) {
        info.capacity = capacity;
    }
    model.settle();
    let count_replicas = model.replica_counts();
    // 40 shards with 2 copies and the system shard with 3 are 83 replicas. Half belong to the third node, which can have at most 41.
    assert!(
        (19..=23).contains(&count_replicas[&node(1)]) && (39..=41).contains(&count_replicas[&node(3)]),
        "{count_replicas:?}"
    );
}

#[test]
fn dropped_replicas_are_deleted_on_returning_nodes() {
    let mut model = Model::new(3, 2, 3);
    model.settle();
    let shards = Part::hash_split(4).into_iter().map(|part| NewShard { part, pinned: vec![] }).collect::<Vec<_>>();
    model.command(|state, observed| admin::create_keyspace(state, observed, "short", 3, &shards)).unwrap();
    model.settle();
    assert_eq!(model.replica_counts()[&node(3)], 7);
    model.kill(node(3));
    model.command(|state, _| admin::drop_keyspace(state, "short")).unwrap();
    model.settle();
    model.revive(node(3));
    model.settle();
    assert!(model.nodes.values().all(|simulated| simulated.replicas.len() == 3));
}

#[test]
fn dropped_shard_stays_while_decisions_are_needed() {
    for chance in 1..6 {
        let mut model = Model::new(4, 2, 3);
        model.random_state = chance;
        model.settle();
        let all = [NewShard { part: Part::all(), pinned: vec![] }];
        model.command(|state, observed| admin::create_keyspace(state, observed, "short", 3, &all)).unwrap();
        model.settle();
        let shard = model.state.map.shards.last().unwrap().id;
        let nodes_of: Vec<NodeId> = model.groups[&shard].replica_nodes.values().copied().collect();
        model.unfinished.insert(shard);
        model.command(|state, _| admin::drop_keyspace(state, "short")).unwrap();
        assert!(model.state.map.keyspace("short").is_none());
        let count_replicas =
            |model: &Model| model.nodes.values().filter(|simulated| simulated.replicas.contains_key(&shard)).count();
        model.kill(nodes_of[0]);
        model.steps(300);
        model.revive(nodes_of[0]);
        model.steps(300);
        assert_eq!((count_replicas(&model), model.state.map.shard(shard).is_some()), (3, true));
        model.unfinished.clear();
        model.settle();
        assert_eq!((count_replicas(&model), model.state.map.shard(shard).is_some()), (0, false));
    }
}

#[test]
fn dropped_shard_without_quorum_is_removed() {
    let mut model = Model::new(3, 2, 3);
    model.settle();
    model.unfinished.insert(ShardId(3));
    let all = [NewShard { part: Part::all(), pinned: vec![] }];
    model.command(|state, observed| admin::create_keyspace(state, observed, "short", 3, &all)).unwrap();
    model.settle();
    model.kill(node(2));
    model.kill(node(3));
    model.command(|state, _| admin::drop_keyspace(state, "short")).unwrap();
    for _ in 0..400 {
        model.steps(1);
        model.tick();
    }
    assert!(model.state.map.shards.iter().all(|shard| !model.state.map.is_retired(shard)));
}

#[test]
fn removed_voter_with_a_higher_term_does_not_block() {
    // The group has removed a voter that the map still lists, and that reports a higher term than the leader.
    let is_removed_from_map = |committed_ahead: u64| {
        let mut model = Model::new(3, 1, 3);
        model.settle();
        let shard = model.state.map.shards.last().unwrap().id;
        let group = model.groups.get_mut(&shard).unwrap();
        let removed = *group.voters.iter().find(|id| Some(**id) != group.leader).unwrap();
        group.voters.remove(&removed);
        let (term, at) = (group.term, group.replica_nodes[&removed]);
        let info = model.state.map.shards.last_mut().unwrap();
        info.replicas.iter_mut().find(|replica| replica.id == removed).unwrap().role = ReplicaRole::Leaving;
        model.report_statuses(1);
        let replicas = &mut model.last_status.get_mut(&at).unwrap().replicas;
        let status = replicas.iter_mut().find(|status| status.shard == shard).unwrap();
        status.term = term + 1;
        status.committed += committed_ahead;
        let after = plan(&model.state, &model.observed()).after;
        after.map.shard(shard).unwrap().replicas.iter().all(|replica| replica.id != removed)
    };
    assert!(is_removed_from_map(0));
    assert!(!is_removed_from_map(1), "a replica with later entries proves that the leader is deposed");
}

#[test]
fn leaderships_are_balanced_once() {
    let mut model = Model::new(3, 9, 3);
    model.settle();
    let leads = |model: &Model| {
        let mut counts = BTreeMap::from([(node(1), 0), (node(2), 0), (node(3), 0)]);
        for group in model.groups.values() {
            *counts.get_mut(&group.replica_nodes[&group.leader.unwrap()]).unwrap() += 1;
        }
        counts
    };
    let is_even = |counts: &BTreeMap<NodeId, i32>| counts.values().max().unwrap() - counts.values().min().unwrap() <= 1;
    assert!(is_even(&leads(&model)), "{:?}", leads(&model));
    model.kill(node(1));
    for _ in 0..6 {
        model.tick(); // long enough to lose its leaderships, but not its replicas
    }
    model.revive(node(1));
    model.tick();
    assert_eq!(leads(&model)[&node(1)], 0);
    model.settle();
    assert!(is_even(&leads(&model)), "{:?}", leads(&model));
    let moved = model.transfers;
    model.settle();
    assert_eq!(model.transfers, moved);
    model.unfit_leaders = BTreeSet::from([node(2)]);
    model.settle();
    assert_eq!(leads(&model)[&node(2)], 0, "a node with a wrong clock leads no shard");
    model.unfit_leaders.clear();
    model.settle();
    assert!(is_even(&leads(&model)), "{:?}", leads(&model));
}

#[test]
fn loss_of_ten_in_hundred_nodes_is_repaired() {
    let mut model = Model::new(100, 100, 3);
    model.settle();
    let before = model.state.map.clone();
    let mut lost: BTreeSet<NodeId> = BTreeSet::new();
    for info in &before.nodes {
        let shares = |shard: &ShardInfo| shard.replicas.iter().any(|replica| lost.contains(&replica.node));
        let is_alone = before.shards.iter().all(|shard| shard.replica_on(info.id).is_none() || !shares(shard));
        if is_alone && lost.len() < 10 {
            lost.insert(info.id); // no shard loses its quorum
        }
    }
    assert_eq!(lost.len(), 10);
    let all =
        before.shards.iter().flat_map(|shard| &shard.replicas).filter(|replica| lost.contains(&replica.node)).count();
    lost.iter().for_each(|id| model.kill(*id));
    model.settle();
    assert!(model.replica_counts().iter().all(|(id, count)| !lost.contains(id) || *count == 0));
    let created = model.created_since(&before);
    assert!(created >= all as u64 && created <= all as u64 + 10, "{created} replicas were created, {all} were lost");
}

/// Returns the planned steps.
fn next(model: &Model) -> Vec<Step> {
    plan(&model.state, &model.observed()).steps
}

#[test]
fn lost_quorum_does_not_stop_leader_balancing() {
    let mut model = Model::new(3, 9, 3);
    model.settle();
    let lost = model.state.map.shards[1].id;
    for n in [1, 2] {
        model.nodes.get_mut(&node(n)).unwrap().replicas.remove(&lost);
    }
    model.tick();
    model.report_statuses(1);
    assert_eq!((model.groups[&lost].leader, next(&model)), (None, vec![]));
    model.unfit_leaders = BTreeSet::from([node(3)]);
    let steps = next(&model);
    let is_from_three = |step: &Step| matches!(step, Step::Transfer(_, from, _) if *from == node(3));
    assert!(!steps.is_empty() && steps.iter().all(is_from_three), "{steps:?}");
}

#[test]
fn lost_replicas_are_recreated_with_new_ids() {
    for seed in 1..=4 {
        let mut model = Model::new(3, 4, 3);
        (model.random_state, model.voters_min) = (seed, 2);
        model.settle();
        let ids = |model: &Model| {
            let of_node = model.state.map.shards.iter().map(|shard| shard.replica_on(node(2)).unwrap().id);
            of_node.collect::<Vec<_>>()
        };
        assert!(ids(&model).iter().all(|id| id.0 <= 3), "node 2 has initial replicas");
        model.nodes.get_mut(&node(2)).unwrap().replicas.clear();
        model.groups.values_mut().for_each(|group| group.committed += 10_000);
        model.settle();
        assert!(ids(&model).iter().all(|id| id.0 > 3), "seed {seed}: {:?}", ids(&model));
    }
}

#[test]
fn founder_is_not_recreated_without_quorum() {
    let mut model = Model::new(3, 4, 3);
    model.settle();
    model.nodes.get_mut(&node(2)).unwrap().replicas.clear();
    model.kill(node(1));
    model.kill(node(3));
    model.tick();
    model.report_statuses(1);
    assert!(!next(&model).iter().any(|step| matches!(step, Step::Create(..))));
}

#[test]
fn group_member_is_not_deleted() {
    let mut model = Model::new(4, 2, 3);
    model.settle();
    let shard = model.state.map.shards[1].id;
    let replica = model.state.map.shards[1].replicas.pop().unwrap();
    let steps = next(&model);
    assert!(!steps.contains(&Step::Remove(shard, replica.node, replica.id)), "{steps:?}");
    let leaves =
        |step: &Step| matches!(step, Step::Change(id, _, change) if *id == shard && change.remove == [replica.id]);
    assert!(steps.iter().any(leaves) || steps.iter().any(|step| matches!(step, Step::Transfer(..))), "{steps:?}");
    model.voters_min = 2;
    model.settle();
    assert_eq!(model.state.map.shard(shard).unwrap().replicas.len(), 3, "the unlisted replica is replaced");
}

#[test]
fn replica_missing_in_group_gets_new_id() {
    let mut model = Model::new(3, 2, 3);
    model.settle();
    let shard = model.state.map.shards[1].clone();
    let lost = shard.replicas[2];
    let group = model.groups.get_mut(&shard.id).unwrap();
    if group.leader == Some(lost.id) {
        group.leader = Some(shard.replicas[0].id);
    }
    group.voters.remove(&lost.id);
    (model.voters_min, model.last_status) = (2, BTreeMap::new());
    model.report_statuses(1);
    model.settle();
    let after = model.state.map.shard(shard.id).unwrap();
    let again = after.replica_on(lost.node).unwrap();
    assert!(after.replicas.len() == 3 && again.id > lost.id, "{after:?}");
}

#[test]
fn no_step_leaves_a_shard_without_a_quorum() {
    let mut model = Model::new(3, 3, 3);
    model.voters_min = 2;
    model.settle();
    model.kill(node(3));
    (0..4).for_each(|_| model.tick());
    model.drain("Server1", true).unwrap();
    for _ in 0..200 {
        model.step(); // the model panics if a change would lose the quorum
    }
    assert!(
        model
            .state
            .map
            .shards
            .iter()
            .all(|shard| shard.replicas.iter().all(|replica| replica.role == ReplicaRole::Voter))
    );
    model.revive(node(3));
    model.settle();
    assert_eq!(model.replica_counts()[&node(1)], 4, "no other node can take the drained node's replicas");
}

#[test]
fn learner_without_progress_is_not_promoted() {
    let mut model = Model::new(3, 1, 3);
    model.settle();
    model.join(4, "Server4", "").unwrap();
    model.drain("Server1", true).unwrap();
    model.groups.values_mut().for_each(|group| group.committed = 5);
    let promotes = |step: &Step| matches!(step, Step::Change(_, _, change) if !change.promote.is_empty());
    while model.groups.values().all(|group| group.learners.is_empty()) {
        assert!(!next(&model).iter().any(promotes));
        model.step();
    }
    for _ in 0..50 {
        model.step();
        assert!(!next(&model).iter().any(promotes), "the learner has received no log entries yet");
    }
    model.tick();
    model.report_statuses(1);
    assert!(next(&model).iter().any(promotes));
}

#[test]
fn status_of_deposed_leader_is_ignored() {
    let mut model = Model::new(4, 1, 3);
    model.settle();
    let shard = model.state.map.shards[1].clone();
    let leader = model.groups[&shard.id].leader.unwrap();
    let (old, other) = {
        let other = shard.replicas.iter().find(|replica| replica.id != leader).unwrap();
        (shard.replicas.iter().find(|replica| replica.id == leader).unwrap().node, other)
    };
    // The map lists another voter that the group of this leader does not have.
    let free = model.nodes.keys().find(|id| shard.replica_on(**id).is_none()).copied().unwrap();
    let new = ReplicaInfo { id: shard.next_replica, node: free, role: ReplicaRole::Voter };
    let info = &mut model.state.map.shards[1];
    info.replicas.push(new);
    info.next_replica = ReplicaId(new.id.0 + 1);
    let drops = |model: &Model| plan(&model.state, &model.observed()).after.map.shards[1].replicas.len() == 3;
    assert!(drops(&model), "a current leader's status removes the extra voter");
    let status = model.last_status.get_mut(&other.node).unwrap();
    status.replicas.iter_mut().find(|here| here.shard == shard.id).unwrap().term += 1;
    assert!(!drops(&model), "node {old} is a deposed leader");
}

#[test]
fn rebalance_waits_for_joining_nodes() {
    let mut model = Model::new(3, 12, 3);
    model.settle();
    model.join(4, "Server4", "").unwrap();
    model.report_statuses(1);
    let up = plan(&model.state, &model.observed()).after;
    assert_eq!(up.map.node(node(4)).unwrap().state, NodeState::Up);
    model.write(up);
    let moves = |model: &Model| plan(&model.state, &model.observed()).after.map.shards != model.state.map.shards;
    assert!(moves(&model));
    let mut joining = model.clone();
    joining.join(5, "Server5", "").unwrap();
    joining.report_statuses(1);
    assert!(!moves(&joining));
    let mut started = model.clone();
    started.can_start = true;
    let names = vec!["Server5".to_owned()];
    started.command(|state, observed| admin::add(state, observed, 1, &names, String::new)).unwrap();
    assert!(!moves(&started));
    started.state.pending_nodes.get_mut("Server5").unwrap().error = Some("it does not start".into());
    assert!(moves(&started), "a node that does not join is not waited for");
}

#[test]
fn voter_is_removed_only_with_enough_others() {
    let mut model = Model::new(4, 1, 3);
    model.settle();
    let shard = model.state.map.shards[1].clone();
    let free = model.nodes.keys().find(|id| shard.replica_on(**id).is_none()).copied().unwrap();
    let leader = model.groups[&shard.id].leader;
    let old = *shard.replicas.iter().find(|replica| Some(replica.id) != leader).unwrap();
    let new = ReplicaInfo { id: shard.next_replica, node: free, role: ReplicaRole::Learner };

    // The group has replaced the old voter by the new one, but no status has reported that yet.
    let group = model.groups.get_mut(&shard.id).unwrap();
    group.learners.insert(new.id);
    group.replica_nodes.insert(new.id, free);
    model.nodes.get_mut(&free).unwrap().replicas.insert(shard.id, new.id);
    let info = &mut model.state.map.shards[1];
    info.replicas.push(new);
    info.replicas.iter_mut().find(|replica| replica.id == old.id).unwrap().role = ReplicaRole::Leaving;
    info.next_replica = ReplicaId(new.id.0 + 1);
    model.report_statuses(1);
    let group = model.groups.get_mut(&shard.id).unwrap();
    group.learners.clear();
    group.voters.insert(new.id);
    group.voters.remove(&old.id);

    // Now an operator drains the new voter's node.
    let name = model.state.map.node(free).unwrap().name.clone();
    model.drain(&name, true).unwrap();
    let after = plan(&model.state, &model.observed()).after;
    assert_eq!(after.map.shards[1].replicas.last().unwrap().role, ReplicaRole::Leaving, "the replica is being removed");
    model.write(after);
    model.settle(); // the model checks that there are always at least three voters
    assert_eq!(model.replica_counts()[&free], 0);
}

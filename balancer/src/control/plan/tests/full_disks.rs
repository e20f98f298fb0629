//! Leaders on nodes with full disks.

use super::*;

#[test]
fn system_shard_leaves_drained_node_if_all_disks_are_full() {
    let mut model = Model::new(3, 3, 3);
    model.settle();
    let system = &model.groups[&ShardId::SYSTEM];
    let leader = system.replica_nodes[&system.leader.unwrap()];
    let mut observed = model.observed();
    for status in observed.nodes.values_mut().filter_map(|report| report.status.as_mut()) {
        status.disk_full = true;
    }
    let moves_system_shard = |state: &SystemState| {
        plan(state, &observed).steps.iter().any(|step| matches!(step, Step::Transfer(ShardId::SYSTEM, ..)))
    };
    assert!(!moves_system_shard(&model.state), "no other node is better");
    model.state.map.nodes.iter_mut().find(|node| node.id == leader).unwrap().state = NodeState::Draining;
    assert!(moves_system_shard(&model.state));
}

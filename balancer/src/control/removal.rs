//! Removes nodes from the cluster, and drains them. Pure.
//!
//! Neither operation reduces the number of copies of a shard below its replication factor, unless the operator allows that.

use super::admin::{find_node, refuse};
use super::pins;
use super::plan::{Observations, replication_factor};
use crate::system_rows::SystemState;
use shkv_proto::map::{NodeInfo, NodeState, ReplicaRole, ShardInfo};
use shkv_proto::message::{AdminOptions, Failure, NodeHealth, RefusalCode};
use shkv_proto::{Map, NodeId};

/// Marks `count` nodes as leaving: first the nodes in `names`, then the nodes with the fewest replicas. Returns their names.
///
/// # Errors
/// A refusal, without any change.
pub fn remove(
    state: &mut SystemState,
    observed: &Observations,
    (count, names): (u32, &[String]),
    options: AdminOptions,
) -> Result<Vec<String>, Failure> {
    if count == 0 || names.len() > count as usize {
        let text =
            format!("{} names for {count} nodes: expected 1 node or more, and at most as many names", names.len());
        return refuse(RefusalCode::Malformed, text);
    }
    let mut ids: Vec<NodeId> = Vec::new();
    let mut cancelled: Vec<String> = Vec::new();
    for name in names {
        if state.pending_nodes.contains_key(name) && !state.map.nodes.iter().any(|node| node.name == *name) {
            cancelled.push(name.clone());
            continue;
        }
        let node = find_node(state, name)?;
        if ids.contains(&node.id) {
            return refuse(RefusalCode::Malformed, format!("{name:?} is named twice"));
        }
        ids.push(node.id);
    }
    let count_staying = |ids: &[NodeId]| {
        let nodes = state.map.nodes.iter();
        nodes.filter(|node| matches!(node.state, NodeState::Up | NodeState::Joining) && !ids.contains(&node.id)).count()
    };
    let needed = count as usize - cancelled.len();
    let removable = state.map.nodes.iter().filter(|node| is_staying(state, node.id) || ids.contains(&node.id)).count();
    if needed > removable {
        return refuse(RefusalCode::Malformed, format!("{count} nodes cannot be removed, there are only {removable}"));
    }
    let mut others: Vec<&NodeInfo> =
        state.map.nodes.iter().filter(|node| is_staying(state, node.id) && !ids.contains(&node.id)).collect();
    let replica_count =
        |node: &NodeInfo| state.map.shards.iter().filter(|shard| shard.replica_on(node.id).is_some()).count();
    others.sort_by_key(|node| (replica_count(node), std::cmp::Reverse(node.id)));
    let additional = needed.saturating_sub(ids.len());
    ids.extend(others.iter().take(additional).map(|node| node.id));
    if count_staying(&ids) == 0 && !ids.is_empty() {
        let text = "that would remove the last node, and with it the last copy of everything; add others first";
        return refuse(RefusalCode::WouldLose, text);
    }
    for id in &ids {
        check_movable(state, observed, *id, &ids)?;
    }
    if !options.fewer_copies {
        check_copies(state, observed, &ids)?;
        check_removals_keep_copies(state, observed, &ids)?;
    }
    let mut removed_names = cancelled;
    for node in state.map.nodes.iter_mut().filter(|node| ids.contains(&node.id)) {
        node.state = NodeState::Leaving;
        removed_names.push(node.name.clone());
    }
    // Also cancels the start of a replacement, which has the name of the lost node.
    for name in &removed_names {
        if let Some(pending) = state.pending_nodes.get_mut(name) {
            pending.cancelled = true;
            pending.error = Some("it was removed before it started".into());
        }
    }
    pins::replace_leaving_nodes(&mut state.map);
    Ok(removed_names)
}

fn is_staying(state: &SystemState, id: NodeId) -> bool {
    state
        .map
        .node(id)
        .is_some_and(|node| matches!(node.state, NodeState::Up | NodeState::Joining | NodeState::Draining))
}

/// Checks that the remaining nodes can keep as many copies of each shard as it has now, up to its replication factor.
fn check_copies(state: &SystemState, observed: &Observations, leaving: &[NodeId]) -> Result<(), Failure> {
    let loses_copy = |shard: &ShardInfo| {
        // Nodes that are already leaving were checked when their removal was requested.
        leaving.iter().any(|id| is_staying(state, *id) && shard.replica_on(*id).is_some())
    };
    let copies_after = count_keepers(state, observed, leaving);
    let served = state.map.shards.iter().filter(|shard| !state.map.is_retired(shard) && loses_copy(shard));
    let replicas_of = |shard: &ShardInfo| replication_factor(state, shard);
    let under_replicated = served.filter(|shard| copies_after < replicas_of(shard).min(shard.replicas.len()));
    let count = under_replicated.clone().count();
    let Some(shard) = under_replicated.max_by_key(|shard| replicas_of(shard)) else { return Ok(()) };
    let text = format!(
        "{count} shards would keep only {copies_after} of {} copies, because no other node can take them; add a node first, or allow it: --fewer-copies, over HTTP ?fewer_copies=true",
        replicas_of(shard)
    );
    refuse(RefusalCode::WouldLose, text)
}

/// Returns the number of nodes that can keep copies, without the `excluded` ones. Draining nodes do not count: their replicas may move
/// first, to the nodes that the replicas of a leaving node need.
fn count_keepers(state: &SystemState, observed: &Observations, excluded: &[NodeId]) -> usize {
    let nodes = state.map.nodes.iter().filter(|node| matches!(node.state, NodeState::Up | NodeState::Joining));
    nodes.filter(|node| is_live(observed, node.id) && !excluded.contains(&node.id)).count()
}

/// Checks that the copies on leaving nodes can still move if the nodes `ids` are drained or removed, too.
fn check_removals_keep_copies(state: &SystemState, observed: &Observations, ids: &[NodeId]) -> Result<(), Failure> {
    let keepers = count_keepers(state, observed, ids);
    if keepers == count_keepers(state, observed, &[]) {
        return Ok(());
    }
    let served = state.map.shards.iter().filter(|shard| !state.map.is_retired(shard));
    let replicas = served.filter(|shard| keepers < replication_factor(state, shard)).flat_map(|shard| &shard.replicas);
    let mut homes = replicas.filter_map(|replica| state.map.node(replica.node));
    let Some(leaving) = homes.find(|home| home.state == NodeState::Leaving) else { return Ok(()) };
    let text = format!(
        "{} is leaving, and its copies would have too few nodes to move to; wait until it has left, add a node first, or allow fewer copies: --fewer-copies",
        leaving.name
    );
    refuse(RefusalCode::WouldLose, text)
}

fn is_live(observed: &Observations, node: NodeId) -> bool {
    observed.nodes.get(&node).is_some_and(|report| report.health != NodeHealth::Down)
}

/// Checks that the shards of a node can move: each needs a quorum now, and a live node that can take the copy.
fn check_movable(state: &SystemState, observed: &Observations, id: NodeId, leaving: &[NodeId]) -> Result<(), Failure> {
    let name = state.map.node(id).map_or_else(|| id.to_string(), |node| node.name.clone());
    let is_kept = |shard: &&ShardInfo| shard.replica_on(id).is_some() && !state.map.is_retired(shard);
    for shard in state.map.shards.iter().filter(is_kept) {
        let voters = shard.voters().count();
        let live = shard.voters().filter(|replica| is_live(observed, replica.node)).count();
        if live * 2 <= voters {
            let text = format!(
                "shard {} has no quorum now ({live} of {voters} replicas answer): removing {name} could cost its last copy; bring its other nodes back first",
                shard.id
            );
            return refuse(RefusalCode::WouldLose, text);
        }
        let targets = state.map.nodes.iter().filter(|node| {
            !leaving.contains(&node.id)
                && matches!(node.state, NodeState::Up | NodeState::Joining)
                && is_live(observed, node.id)
        });
        if targets.count() == 0 {
            let text = format!("no living node is left that could keep shard {} when {name} goes", shard.id);
            return refuse(RefusalCode::WouldLose, text);
        }
    }
    Ok(())
}

/// Drains a node, or ends its drain. A replica that no other node can take stays on the node, and only its leadership is transferred,
/// unless `options` allow fewer copies.
///
/// # Errors
/// A refusal, without any change.
pub(crate) fn drain(
    state: &mut SystemState,
    observed: &Observations,
    (name, drain): (&str, bool),
    options: AdminOptions,
) -> Result<Vec<String>, Failure> {
    let node = find_node(state, name)?.clone();
    let after = match (node.state, drain) {
        (NodeState::Leaving | NodeState::Replaced(_), _) => {
            let text = format!("{} is leaving the cluster, which cannot be undone", node.name);
            return refuse(RefusalCode::Conflict, text);
        }
        (NodeState::Joining, true) => {
            return refuse(RefusalCode::Conflict, format!("{} has not joined yet; wait until it is up", node.name));
        }
        (NodeState::Up | NodeState::Draining, true) => NodeState::Draining,
        (NodeState::Up | NodeState::Draining, false) => NodeState::Up,
        (NodeState::Joining, false) => NodeState::Joining,
    };
    if after == NodeState::Draining {
        let others = state.map.nodes.iter().filter(|other| other.id != node.id && other.state == NodeState::Up);
        if others.count() == 0 {
            return refuse(RefusalCode::WouldLose, format!("no other node can take the replicas of {}", node.name));
        }
        check_movable(state, observed, node.id, &[node.id])?;
        if !options.fewer_copies {
            check_removals_keep_copies(state, observed, &[node.id])?;
        }
    }
    if let Some(info) = state.map.nodes.iter_mut().find(|info| info.id == node.id) {
        info.state = after;
    }
    if after == NodeState::Draining && options.fewer_copies {
        give_up_copies(&mut state.map, observed, node.id);
    }
    Ok(vec![node.name])
}

/// Marks the replicas of a node as leaving if no other node can take them.
fn give_up_copies(map: &mut Map, observed: &Observations, id: NodeId) {
    let targets: Vec<NodeId> = map
        .nodes
        .iter()
        .filter(|node| node.state == NodeState::Up && is_live(observed, node.id))
        .map(|node| node.id)
        .collect();
    for shard in &mut map.shards {
        let is_stable = shard.replicas.iter().all(|replica| replica.role == ReplicaRole::Voter);
        let can_move = targets.iter().any(|node| shard.replica_on(*node).is_none());
        if is_stable && !can_move && shard.replicas.len() > 1 {
            let drained_replica = shard.replicas.iter_mut().find(|replica| replica.node == id);
            drained_replica.into_iter().for_each(|replica| replica.role = ReplicaRole::Leaving);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::plan::simulation::{Model, node};
    use super::*;

    const FEWER: AdminOptions = AdminOptions { fewer_copies: true };

    fn remove(model: &mut Model, names: &[&str], options: AdminOptions) -> Result<(), Failure> {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let request = (names.len() as u32, &names[..]);
        model.command(|state, observed| super::remove(state, observed, request, options)).map(drop)
    }

    fn drain(model: &mut Model, name: &str, options: AdminOptions) {
        model.command(|state, observed| super::drain(state, observed, (name, true), options)).unwrap();
        model.settle();
    }

    #[test]
    fn removal_that_reduces_replicas_needs_option() {
        let mut model = Model::new(3, 4, 3);
        model.settle();
        let refused = remove(&mut model, &["Server1"], AdminOptions::default()).unwrap_err().to_string();
        assert!(refused.contains("5 shards would keep only 2 of 3 copies"), "{refused}");
        model.join(4, "Server4", "").unwrap();
        model.settle();
        remove(&mut model, &["Server1"], AdminOptions::default()).unwrap(); // node 4 takes its copies
        model.settle();
        model.voters_min = 2;
        remove(&mut model, &["Server2"], AdminOptions::default()).unwrap_err();
        remove(&mut model, &["Server2"], FEWER).unwrap();
        model.settle();
        assert!(model.state.map.shards.iter().all(|shard| shard.replicas.len() == 2));
        remove(&mut model, &["Server3"], AdminOptions::default()).unwrap_err();
    }

    #[test]
    fn overlapping_drain_and_removal_keep_all_copies() {
        let start_drain = |model: &mut Model| {
            model.command(|state, observed| super::drain(state, observed, ("Server2", true), AdminOptions::default()))
        };
        let mut model = Model::new(4, 4, 3);
        model.settle();
        remove(&mut model, &["Server1"], AdminOptions::default()).unwrap();
        start_drain(&mut model).unwrap_err();
        model.settle();
        start_drain(&mut model).unwrap();

        let mut model = Model::new(4, 1, 3);
        model.settle();
        start_drain(&mut model).unwrap();
        for name in ["Server1", "Server3", "Server4"] {
            let id = find_node(&model.state, name).unwrap().id;
            let has_copies = model.state.map.shards.iter().any(|shard| shard.replica_on(id).is_some());
            assert!(!has_copies || remove(&mut model, &[name], AdminOptions::default()).is_err(), "{name}");
        }
    }

    #[test]
    fn empty_node_that_a_removal_needs_cannot_be_removed() {
        let mut model = Model::new(3, 4, 3);
        model.settle();
        model.join(4, "Server4", "").unwrap();
        remove(&mut model, &["Server1"], AdminOptions::default()).unwrap();
        let refused = remove(&mut model, &["Server4"], AdminOptions::default()).unwrap_err().to_string();
        assert!(refused.contains("Server1 is leaving"), "{refused}");
    }

    #[test]
    fn several_drained_nodes_can_be_removed_at_once() {
        let mut model = Model::new(3, 2, 1);
        model.settle();
        ["Server1", "Server2"].iter().for_each(|name| drain(&mut model, name, AdminOptions::default()));
        remove(&mut model, &["Server1", "Server2"], FEWER).unwrap();
    }

    #[test]
    fn removal_ignores_dead_nodes() {
        let mut model = Model::new(4, 4, 3);
        model.settle();
        model.kill(node(4));
        (0..8).for_each(|_| model.tick());
        remove(&mut model, &["Server1"], AdminOptions::default()).unwrap_err();
    }

    #[test]
    fn dead_node_without_copies_can_be_removed() {
        let mut model = Model::new(4, 4, 3);
        model.settle();
        model.kill(node(4));
        model.settle(); // its copies move to other nodes
        remove(&mut model, &["Server4"], AdminOptions::default()).unwrap();
        model.settle();
        assert_eq!(model.state.map.nodes.len(), 3);
    }

    #[test]
    fn removal_of_lost_node_cancels_its_replacement() {
        let mut model = Model::new(4, 4, 3);
        model.can_start = true;
        model.instances = (1..=4).map(|n| (format!("Server{n}"), true)).collect();
        model.settle();
        model.kill(node(4));
        while model.state.pending_nodes.is_empty() {
            model.step();
            model.tick();
        }
        remove(&mut model, &["Server4"], AdminOptions::default()).unwrap();
        model.settle();
        assert_eq!((model.state.map.nodes.len(), model.state.pending_nodes.len()), (3, 0));
    }

    #[test]
    fn drained_node_keeps_replicas_without_target() {
        for seed in 1..=10 {
            let mut model = Model::new(3, 4, 3);
            model.random_state = seed;
            model.settle();
            drain(&mut model, "Server1", AdminOptions::default());
            assert_eq!(model.replica_counts()[&node(1)], 5, "seed {seed}");
            let leads = model
                .groups
                .values()
                .filter(|group| group.leader.is_some_and(|id| group.replica_nodes[&id] == node(1)));
            assert_eq!(leads.count(), 0, "seed {seed}");
            model.join(4, "Server4", "").unwrap();
            model.settle();
            assert_eq!(model.replica_counts()[&node(1)], 0, "seed {seed}: the new node takes the replicas");
        }
    }

    #[test]
    fn drained_node_drops_replicas_if_allowed() {
        for seed in 1..=10 {
            let mut model = Model::new(3, 4, 3);
            (model.random_state, model.voters_min) = (seed, 2);
            model.settle();
            drain(&mut model, "Server1", FEWER);
            assert_eq!(model.replica_counts()[&node(1)], 0, "seed {seed}");
        }
    }
}

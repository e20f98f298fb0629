//! Checks that the nodes have enough disk space for the rows of new shards in addition to the existing ones. Pure.

use super::plan::Observations;
use shkv_proto::map::NodeState;
use shkv_proto::message::{Failure, RefusalCode};
use shkv_proto::{Map, NodeId, ShardId};

/// Disk space that the new shards need, in tenths of the size of their rows. The margin covers the log and partly filled pages.
const SPACE_FACTOR_TENTHS: u64 = 15;

/// Checks that the nodes have space for a second copy of the rows of the shards `old`. Shards and nodes without a reported size are
/// ignored.
///
/// # Errors
/// A refusal that names the node with the least free space.
pub(super) fn check(
    map: &Map,
    observed: &Observations,
    old: &[ShardId],
    new: usize,
    replicas: u32,
) -> Result<(), Failure> {
    let bytes: u64 = old.iter().filter_map(|shard| observed.bytes_of(*shard)).sum();
    let free = |node: NodeId| observed.nodes.get(&node)?.status.as_ref().map(|status| status.disk_free_bytes);
    let nodes: Vec<(&str, u64)> = map
        .nodes
        .iter()
        .filter(|node| matches!(node.state, NodeState::Up | NodeState::Joining)) // others get no new replicas
        .filter_map(|node| Some((&node.name[..], free(node.id)?)))
        .collect();
    let Some((name, free)) = nodes.iter().min_by_key(|(_, free)| free).copied().filter(|_| new > 0) else {
        return Ok(());
    };
    let copies = u64::from(replicas).min(nodes.len() as u64);
    let needed = bytes / 10 * SPACE_FACTOR_TENTHS * copies / nodes.len() as u64;
    if needed <= free {
        return Ok(());
    }
    let size = |bytes: u64| match bytes {
        ..1_000_000_000 => format!("{:.1} MB", bytes as f64 / 1e6),
        _ => format!("{:.1} GB", bytes as f64 / 1e9),
    };
    let text = format!(
        "rows are kept twice until the new shards serve: each node needs {} for that, and {name} has {} free",
        size(needed),
        size(free)
    );
    Err(Failure::refusal(RefusalCode::Conflict, text))
}

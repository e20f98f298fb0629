//! Decides whether a Raft snapshot leaves time to clients. A move can wait, but a missing copy cannot. Pure.

use shkv_proto::{Map, NodeId, ShardId};
use std::time::Duration;
use tokio::time::Instant;

/// Time after a write for which its shard counts as busy. Slowed writers must still count.
const BUSY_TIME: Duration = Duration::from_secs(1);

/// Notices whether a shard is being written.
#[derive(Debug, Default)]
pub(super) struct WriteWatch {
    revision: Option<u64>,
    busy_until: Option<Instant>,
}

impl WriteWatch {
    /// Records the shard's revision, and returns whether it has recently changed.
    pub(super) fn is_busy(&mut self, revision: u64, now: Instant) -> bool {
        if self.revision.replace(revision).is_some_and(|before| before != revision) {
            self.busy_until = Some(now + BUSY_TIME);
        }
        self.busy_until.is_some_and(|until| now < until)
    }
}

/// Returns whether a shard has all its copies on the nodes that `counts` accepts.
pub(super) fn has_all_copies(map: &Map, shard: ShardId, counts: impl Fn(NodeId) -> bool) -> bool {
    let Some(shard) = map.shard(shard) else { return false };
    let copies = shard.voters().filter(|voter| counts(voter.node)).count();
    map.keyspaces.iter().any(|keyspace| keyspace.id == shard.keyspace && copies >= keyspace.replicas as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::KeyspaceId;
    use shkv_proto::ids::ClusterId;
    use shkv_proto::map::{KeyspaceInfo, Part, ShardInfo};

    #[test]
    #[expect(clippy::disallowed_methods, reason = "needs any point in time")]
    fn shard_is_busy_for_a_while_after_a_write() {
        let mut watch = WriteWatch::default();
        let start = Instant::now();
        assert!(!watch.is_busy(7, start) && !watch.is_busy(7, start), "earlier writes do not count");
        assert!(watch.is_busy(8, start) && watch.is_busy(8, start + BUSY_TIME / 2));
        assert!(!watch.is_busy(8, start + BUSY_TIME));
    }

    #[test]
    fn shard_with_an_absent_or_missing_voter_lacks_a_copy() {
        let keyspace = KeyspaceId(1);
        let shard = |id, nodes: &[NodeId]| ShardInfo::new(ShardId(id), keyspace, Part::all(), nodes);
        let map = Map {
            keyspaces: vec![KeyspaceInfo { id: keyspace, name: "default".into(), replicas: 3 }],
            shards: vec![shard(1, &[1, 2, 3].map(NodeId)), shard(2, &[1, 2].map(NodeId))],
            ..Map::empty(ClusterId(1))
        };
        assert!(has_all_copies(&map, ShardId(1), |_| true));
        assert!(!has_all_copies(&map, ShardId(1), |node| node != NodeId(3)));
        assert!(!has_all_copies(&map, ShardId(2), |_| true));
    }
}

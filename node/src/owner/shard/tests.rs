//! Tests of a shard without its owner.

use super::*;
use crate::disk::LocalDisk;
use crate::log::recover::Recovered;
use crate::log::{HardState, Log};
use crate::rows::store::FlushedRows;
use crate::rows::view::View;
use shkv_proto::map::Part;
use shkv_proto::message::SnapshotHead;
use shkv_proto::{KeyspaceId, ShardId};

#[test]
fn response_of_another_term_does_not_end_the_lease() {
    let folder = tempfile::tempdir().unwrap();
    let (log, _) = Log::open(Arc::new(LocalDisk(folder.path().to_owned())), NodeId(1), 64 << 10).unwrap();
    let (me, keyspace, part) = (ReplicaId(1), KeyspaceId(1), Part::all());
    let state = SnapshotHead { voters: [1, 2, 3].map(ReplicaId).to_vec(), ..SnapshotHead::default() };
    let hard_state = HardState { term: 7, ..HardState::default() };
    let recovered = Recovered { hard_state, ..Recovered::default() };
    let replica = Replica::open(ShardId(1), me, &Arc::new(log), recovered, state.clone()).unwrap();
    let view = View::new(FlushedRows::empty(), ShardState::default(), EntryId::default(), 0);
    let replica_view = ReplicaView::new(ShardId(1), me, keyspace, part.clone(), view);
    let meta = ReplicaMeta { replica: me, keyspace, part, replica_nodes: vec![], state, revision: 0 };
    let mut shard = Shard::new(Arc::new(replica_view), replica, meta);
    for term in [7, 6, 8] {
        shard.acknowledged(term, ReplicaId(2), 500, 1_000);
        assert_eq!(shard.lease.until(7, me, &shard.meta.state, 1_000), 500 + LEASE.as_nanos() as u64, "{term}");
    }
}

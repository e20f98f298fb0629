//! Reads of etcd keyspaces rely on no lease.

use crate::common::{Group, KEYSPACE, small};
use bytes::Bytes;
use shkv_proto::Kind;
use shkv_proto::etcd::{EtcdQuery, EtcdRead, EtcdReadDone};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_read_needs_a_quorum_despite_the_lease() {
    let mut group = Group::new(3, small()).await;
    let read = EtcdRead { keyspace: KEYSPACE, query: EtcdQuery::Status };
    let leader = group.leader().await;
    assert!(group.ask::<EtcdReadDone>(leader, Kind::EtcdRead, &read, Bytes::new()).await.is_ok());
    group.put("key", "value").await; // renews the lease
    for follower in [1, 2].map(|offset| (leader + offset) % 3) {
        group.crash(follower);
    }
    assert!(group.ask::<EtcdReadDone>(leader, Kind::EtcdRead, &read, Bytes::new()).await.is_err());
}

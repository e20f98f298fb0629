//! Keeps a response atomic that is too long to be read and validated at once.

use shkv_client::Consistency;
use shkv_client::connection::{RequestOptions, SNAPSHOT_TTL_DEFAULT, SnapshotLease, SnapshotRead};
use shkv_client::store::Store;
use shkv_proto::KeyspaceId;
use shkv_proto::message::{Failure, SnapshotPurpose};

/// A snapshot for one response. It is renewed until this is dropped.
#[derive(Debug)]
pub(crate) struct ResponseSnapshot {
    pub(crate) read: SnapshotRead,
    _lease: SnapshotLease,
}

impl ResponseSnapshot {
    /// Takes a snapshot, unless the consistency promises no atomic read.
    pub(crate) async fn take(
        store: &Store,
        keyspace: KeyspaceId,
        options: &RequestOptions,
    ) -> Result<Option<Self>, Failure> {
        if options.consistency != Consistency::Linearizable {
            return Ok(None);
        }
        let keep_ms = SNAPSHOT_TTL_DEFAULT.as_millis() as u32;
        let id = Box::pin(store.take_snapshot(&[keyspace], SnapshotPurpose::Read { keep_ms }, options)).await?.id;
        let lease = store.lease_snapshot(id, vec![keyspace], keep_ms, options.caller.clone());
        Ok(Some(Self { read: SnapshotRead { id, keyspace }, _lease: lease }))
    }
}

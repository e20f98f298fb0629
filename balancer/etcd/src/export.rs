//! Copies the keys and leases of an etcd keyspace into a running etcd, with the calls of an ordinary client.

use crate::import::{CallError, FAILED_PRECONDITION, Transport, call};
use crate::messages::{
    DeleteRangeRequest, Empty, HeaderOnly, KeyValue, LeaseGrantRequest, LeaseId, LeaseLeasesResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest, RangeRequest, RangeResponse,
};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use shkv_proto::ClusterId;
use shkv_proto::etcd::Keys;
use shkv_proto::keys::bound_after;
use std::collections::BTreeMap;

/// Number of keys in a page, and of concurrent puts, which etcd commits together.
const PAGE_KEYS: usize = 64;
/// Number of leases that are copied concurrently.
const LEASES_AT_ONCE: usize = 8;
/// gRPC's status for a lease that has ended.
const NOT_FOUND: u32 = 5;

/// The state of an etcd at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Summary {
    cluster_id: u64,
    /// Its newest revision.
    pub revision: i64,
    /// Number of its keys.
    pub keys: i64,
}

impl Summary {
    /// Reads the current state.
    ///
    /// # Errors
    /// The call fails.
    pub async fn read(etcd: &impl Transport) -> Result<Self, CallError> {
        let request = RangeRequest { count_only: true, ..range_from(Keys::ALL.key.into()) };
        let counted: RangeResponse = call(etcd, "KV/Range", &request).await?;
        let header = counted.header.ok_or("the response has no revision".to_owned())?;
        Ok(Self { cluster_id: header.cluster_id, revision: header.revision, keys: counted.count })
    }

    /// Returns whether the etcd is this keyspace.
    #[must_use]
    pub fn is_of(&self, cluster: ClusterId, keyspace: &str) -> bool {
        self.cluster_id == crate::call::cluster_id(cluster, keyspace)
    }
}

/// A copy of one revision.
#[derive(Debug)]
pub struct Export<T> {
    /// The listener of the keyspace.
    pub source: T,
    /// The etcd that receives the keys.
    pub target: T,
    /// The revision of the source.
    pub revision: i64,
}

impl<T: Transport> Export<T> {
    /// Deletes the keys and the leases of the target.
    ///
    /// # Errors
    /// A call fails.
    pub async fn clear_target(&self) -> Result<(), CallError> {
        let all = DeleteRangeRequest { key: Keys::ALL.key.into(), range_end: Keys::ALL.end.into(), prev_kv: false };
        call::<HeaderOnly>(&self.target, "KV/DeleteRange", &all).await?;
        for lease in leases_of(&self.target).await? {
            tolerate(NOT_FOUND, call(&self.target, "Lease/LeaseRevoke", &lease).await)?;
        }
        Ok(())
    }

    /// Copies the keys and the leases, and returns the number of leases.
    ///
    /// # Errors
    /// A call fails, for example because the revision is compacted.
    pub async fn copy(&self) -> Result<usize, CallError> {
        // Leases come last, because no client renews them during the copy.
        let mut leased: BTreeMap<i64, Vec<Bytes>> =
            leases_of(&self.source).await?.into_iter().map(|lease| (lease.id, vec![])).collect();
        let mut next = Some(Keys::ALL.key.into());
        while let Some(start) = next {
            let page = self.read(RangeRequest { limit: PAGE_KEYS as i64, ..range_from(start) }).await?;
            next = page.kvs.last().filter(|_| page.more).map(|last| bound_after(&last.key, false).into());
            for kv in page.kvs.iter().filter(|kv| kv.lease != 0) {
                leased.entry(kv.lease).or_default().push(Bytes::copy_from_slice(&kv.key));
            }
            let permanent = stream::iter(page.kvs.into_iter().filter(|kv| kv.lease == 0));
            permanent.map(Ok).try_for_each_concurrent(PAGE_KEYS, |kv| self.put(kv)).await?;
        }
        let count = leased.len();
        let leases = stream::iter(leased).map(Ok);
        leases.try_for_each_concurrent(LEASES_AT_ONCE, |(id, keys)| self.copy_lease(id, keys)).await?;
        Ok(count)
    }

    async fn copy_lease(&self, id: i64, keys: Vec<Bytes>) -> Result<(), CallError> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let lease: LeaseTimeToLiveResponse = call(&self.source, "Lease/LeaseTimeToLive", &request).await?;
        if lease.granted_ttl <= 0 {
            return Ok(()); // it has ended, and its keys with it
        }
        let grant = LeaseGrantRequest { ttl: lease.granted_ttl, id };
        tolerate(FAILED_PRECONDITION, call(&self.target, "Lease/LeaseGrant", &grant).await)?;
        let copy = |key| async move {
            let found = self.read(RangeRequest { key, ..RangeRequest::default() }).await?.kvs.pop();
            self.put(found.ok_or("a key has disappeared from its revision".to_owned())?).await
        };
        stream::iter(keys).map(Ok).try_for_each_concurrent(PAGE_KEYS, copy).await
    }

    async fn read(&self, request: RangeRequest) -> Result<RangeResponse, CallError> {
        call(&self.source, "KV/Range", &RangeRequest { revision: self.revision, ..request }).await
    }

    async fn put(&self, kv: KeyValue) -> Result<(), CallError> {
        let put = PutRequest { key: kv.key, value: kv.value, lease: kv.lease, ..PutRequest::default() };
        let done = call::<HeaderOnly>(&self.target, "KV/Put", &put).await;
        done.map(drop).map_err(|error| format!("the key {}: {}", put.key.escape_ascii(), error.text).into())
    }
}

fn range_from(key: Bytes) -> RangeRequest {
    RangeRequest { key, range_end: Keys::ALL.end.into(), ..RangeRequest::default() }
}

async fn leases_of(etcd: &impl Transport) -> Result<Vec<LeaseId>, CallError> {
    Ok(call::<LeaseLeasesResponse>(etcd, "Lease/LeaseLeases", &Empty {}).await?.leases)
}

/// Accepts the status with which a retried call reports that it has taken effect already.
fn tolerate(status: u32, result: Result<HeaderOnly, CallError>) -> Result<(), CallError> {
    result.map(drop).or_else(|error| if error.status == Some(status) { Ok(()) } else { Err(error) })
}

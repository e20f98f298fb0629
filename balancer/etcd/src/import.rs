//! Reads a running etcd at one revision, and converts its keys and leases into the rows of an etcd keyspace.

use crate::messages::{
    AuthenticateRequest, AuthenticateResponse, Empty, KeyValue, LeaseLeasesResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, Message, RangeRequest, RangeResponse,
};
use crate::transport::{Encoding, PREFIX_BYTES};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use shkv_client::restoring::RestoredRow;
use shkv_proto::etcd::rows::{self, LeaseRow};
use shkv_proto::etcd::{self, KeyState, Keys, Position};
use shkv_proto::keys::bound_after;
use shkv_proto::reserved;
use std::collections::BTreeMap;

/// Size of a page that is aimed at. etcd counts all remaining keys for each page, so small pages are slow.
const PAGE_BYTES: usize = 32 << 20;
/// Number of keys in the first page. Each further one has at most four times as many.
const FIRST_PAGE_KEYS: usize = 16;
const PAGE_KEYS_MAX: usize = 50_000;
/// Number of leases that are read concurrently.
const LEASES_AT_ONCE: usize = 64;
/// The time to live of a lease that has ended after the copied revision. Its keys end with it, as they did in etcd.
const ENDED_TTL_S: i64 = 1;

/// Sends gRPC requests to etcd.
pub trait Transport {
    /// Posts a body to a path. Returns the body of the response, or the text of the error.
    fn post(&self, path: &str, body: Vec<u8>) -> impl Future<Output = Result<Bytes, String>>;
}

async fn call<M: Message>(transport: &impl Transport, method: &str, request: &impl Message) -> Result<M, String> {
    let body = transport.post(&format!("/etcdserverpb.{method}"), Encoding::Grpc.encode(request, false)).await?;
    match body.split_first_chunk::<PREFIX_BYTES>() {
        Some(([0, length @ ..], rest)) if u32::from_be_bytes(*length) as usize == rest.len() => {
            M::decode(body.slice(PREFIX_BYTES..)).map_err(|error| error.to_string())
        }
        _ => Err("the response is not one of etcd's v3 API, or is incomplete".into()),
    }
}

/// Returns the token of a user.
///
/// # Errors
/// The text of the error.
pub async fn authenticate(transport: &impl Transport, name: String, password: String) -> Result<String, String> {
    let request = AuthenticateRequest { name, password };
    Ok(call::<AuthenticateResponse>(transport, "Auth/Authenticate", &request).await?.token)
}

/// A copy of an etcd in progress.
#[derive(Debug)]
pub struct Import {
    /// The revision that is copied.
    pub revision: i64,
    /// Number of keys at that revision.
    pub keys: u64,
    leases: BTreeMap<i64, LeaseRow>,
    /// The request for the next page; `None` after the last one.
    next: Option<RangeRequest>,
}

impl Import {
    /// Fixes the revision, and reads the leases.
    ///
    /// # Errors
    /// The text of the error.
    pub async fn start(transport: &impl Transport) -> Result<Self, String> {
        let all =
            RangeRequest { key: Keys::ALL.key.into(), range_end: Keys::ALL.end.into(), ..RangeRequest::default() };
        let counted: RangeResponse =
            call(transport, "KV/Range", &RangeRequest { count_only: true, ..all.clone() }).await?;
        let revision = counted.header.ok_or("the response has no revision")?.revision;

        let listed: LeaseLeasesResponse = call(transport, "Lease/LeaseLeases", &Empty {}).await?;
        let read = async |id| {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let lease: LeaseTimeToLiveResponse = call(transport, "Lease/LeaseTimeToLive", &request).await?;
            Ok::<_, String>((id, LeaseRow { ttl_s: lease.granted_ttl.max(ENDED_TTL_S), ..LeaseRow::default() }))
        };
        let reads = stream::iter(listed.leases).map(|lease| read(lease.id));
        let leases = reads.buffer_unordered(LEASES_AT_ONCE).try_collect().await?;
        let next = Some(RangeRequest { revision, limit: FIRST_PAGE_KEYS as i64, ..all });
        Ok(Self { revision, keys: counted.count as u64, leases, next })
    }

    /// Returns the number of leases.
    #[must_use]
    pub fn leases(&self) -> usize {
        self.leases.len()
    }

    /// Returns the next rows, and how many keys they have. The rows of the leases come last; then it returns `None`.
    ///
    /// # Errors
    /// The text of the error, also if a key or a lease exceeds a limit.
    pub async fn next_rows(&mut self, transport: &impl Transport) -> Result<Option<(Vec<RestoredRow>, usize)>, String> {
        let Some(request) = self.next.take() else { return Ok(None) };
        let page: RangeResponse = call(transport, "KV/Range", &request).await?;
        if let Some(last) = page.kvs.last().filter(|_| page.more) {
            let key_bytes = page.kvs.iter().map(KeyValue::bytes).sum::<usize>() / page.kvs.len();
            let limit = (PAGE_BYTES / key_bytes).clamp(1, PAGE_KEYS_MAX.min(4 * page.kvs.len())) as i64;
            self.next = Some(RangeRequest { key: bound_after(&last.key, false).into(), limit, ..request });
        }
        let count = page.kvs.len();
        let mut rows = Vec::new();
        page.kvs.into_iter().try_for_each(|kv| self.convert(kv, &mut rows))?;
        if self.next.is_none() {
            if self.leases.len() > etcd::LEASES_MAX {
                return Err(format!("it has {} leases; the limit is {}", self.leases.len(), etcd::LEASES_MAX));
            }
            rows.extend(self.leases.iter().map(|(id, lease)| row(rows::lease_key(*id), lease.encode())));
            rows.push(row(reserved::ETCD_MARKER, Bytes::new()));
        }
        Ok(Some((rows, count)))
    }

    fn convert(&mut self, kv: KeyValue, rows: &mut Vec<RestoredRow>) -> Result<(), String> {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
        if key.len() > etcd::KEY_BYTES_MAX || key.starts_with(reserved::PREFIX) || value.len() > etcd::VALUE_BYTES_MAX {
            return Err(format!(
                "the key {} has {} bytes and a value of {}; the limits are {} and {}, and the prefix {} is reserved",
                key[..key.len().min(100)].escape_ascii(),
                key.len(),
                value.len(),
                etcd::KEY_BYTES_MAX,
                etcd::VALUE_BYTES_MAX,
                reserved::PREFIX.escape_ascii(),
            ));
        }
        if lease != 0 {
            let size = self.leases.entry(lease).or_insert(LeaseRow { ttl_s: ENDED_TTL_S, ..LeaseRow::default() });
            size.keys += 1;
            size.bytes += (key.len() + value.len()) as u64;
            if size.keys as usize > etcd::KEYS_MAX || size.bytes > etcd::KEYS_BYTES_MAX {
                let mib = etcd::KEYS_BYTES_MAX >> 20;
                return Err(format!(
                    "the lease {lease:x} has more than {} keys or {mib} MiB, the limits",
                    etcd::KEYS_MAX
                ));
            }
            rows.push(row(rows::attachment_key(lease, &key), Bytes::new()));
        }
        let state =
            KeyState { changed: Position { revision: mod_revision, change: 0 }, create_revision, version, lease };
        rows.extend([row(rows::index_key(&key), state.encode()), row(key, value)]);
        Ok(())
    }
}

fn row(key: impl Into<Bytes>, value: impl Into<Bytes>) -> RestoredRow {
    RestoredRow { key: key.into(), value: Some(value.into()), expires: None }
}

//! Reads a running etcd, and converts its keys and leases into the rows of an etcd keyspace.
//!
//! The copy shows one revision. If etcd compacts that revision first, the copy continues at the newest one. Further passes
//! then list only the keys, and read those that have changed, until a whole pass has seen one revision.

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
use std::ops::Bound;

/// Size of a page that is aimed at. etcd counts all remaining keys for each page, so small pages are slow.
const PAGE_BYTES: usize = 32 << 20;
/// Number of keys in the first page. Each further one has at most four times as many.
const FIRST_PAGE_KEYS: usize = 16;
const PAGE_KEYS_MAX: usize = 50_000;
/// Number of leases, or of changed keys, that are read concurrently.
const READS_AT_ONCE: usize = 64;
/// The time to live of a lease that has ended after the copied revision. Its keys end with it, as they did in etcd.
const ENDED_TTL_S: i64 = 1;
/// Number of passes after which the copy fails, because each was overtaken by a compaction.
const PASSES_MAX: u32 = 20;
/// gRPC's status for a revision that is compacted.
const OUT_OF_RANGE: u32 = 11;
/// gRPC's status for a login while authentication is not enabled, and for the grant of a lease that exists.
pub(crate) const FAILED_PRECONDITION: u32 = 9;

/// Why a call has failed.
#[derive(Clone, Debug)]
pub struct CallError {
    /// The status of gRPC, if etcd has responded with one.
    pub status: Option<u32>,
    /// The text for the user.
    pub text: String,
}

impl From<String> for CallError {
    fn from(text: String) -> Self {
        Self { status: None, text }
    }
}

/// Sends gRPC requests to etcd.
pub trait Transport {
    /// Posts a body to a path, and returns the body of the response.
    fn post(&self, path: &str, body: Vec<u8>) -> impl Future<Output = Result<Bytes, CallError>>;
}

pub(crate) async fn call<M: Message>(
    transport: &impl Transport,
    method: &str,
    request: &impl Message,
) -> Result<M, CallError> {
    let body = transport.post(&format!("/etcdserverpb.{method}"), Encoding::Grpc.encode(request, false)).await?;
    match body.split_first_chunk::<PREFIX_BYTES>() {
        Some(([0, length @ ..], rest)) if u32::from_be_bytes(*length) as usize == rest.len() => {
            M::decode(body.slice(PREFIX_BYTES..)).map_err(|error| error.to_string().into())
        }
        _ => Err("the response is not one of etcd's v3 API, or is incomplete".to_owned().into()),
    }
}

/// Returns the token of a user; `None` if etcd has no authentication, in which case etcdctl also continues.
///
/// # Errors
/// The call fails.
pub async fn authenticate(
    transport: &impl Transport,
    name: String,
    password: String,
) -> Result<Option<String>, CallError> {
    match call::<AuthenticateResponse>(transport, "Auth/Authenticate", &AuthenticateRequest { name, password }).await {
        Err(CallError { status: Some(FAILED_PRECONDITION), .. }) => Ok(None),
        response => Ok(Some(response?.token)),
    }
}

/// What is remembered of a key that was copied.
#[derive(Clone, Copy, Debug)]
struct CopiedKey {
    mod_revision: i64,
    lease: i64,
    /// Of the key and the value.
    bytes: u32,
}

/// A copy of an etcd in progress.
#[derive(Debug)]
pub struct Import {
    /// The revision that is being copied.
    pub revision: i64,
    /// Number of keys at that revision.
    pub keys: u64,
    /// The times to live of the leases.
    leases: BTreeMap<i64, i64>,
    copied: BTreeMap<Box<[u8]>, CopiedKey>,
    /// Number of the pass over all keys, from 1.
    pass: u32,
    /// Whether this pass has read an earlier revision, too.
    is_mixed: bool,
    /// The start and the maximum length of the next page; `None` when the copy is complete.
    next: Option<(Bytes, usize)>,
}

fn first_page() -> (Bytes, usize) {
    (Keys::ALL.key.into(), FIRST_PAGE_KEYS)
}

impl Import {
    /// Fixes the revision, and reads the leases.
    ///
    /// # Errors
    /// A call fails.
    pub async fn start(transport: &impl Transport) -> Result<Self, CallError> {
        let next = Some(first_page());
        let mut import = Self {
            revision: 0,
            keys: 0,
            leases: BTreeMap::new(),
            copied: BTreeMap::new(),
            pass: 1,
            is_mixed: false,
            next,
        };
        import.move_to_newest_revision(transport).await?;
        Ok(import)
    }

    async fn move_to_newest_revision(&mut self, transport: &impl Transport) -> Result<(), CallError> {
        let count = RangeRequest { count_only: true, revision: 0, ..self.range_from(first_page().0) };
        let counted: RangeResponse = call(transport, "KV/Range", &count).await?;
        self.revision = counted.header.ok_or("the response has no revision".to_owned())?.revision;
        self.keys = counted.count as u64;

        let listed: LeaseLeasesResponse = call(transport, "Lease/LeaseLeases", &Empty {}).await?;
        let read = async |id| {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let lease: LeaseTimeToLiveResponse = call(transport, "Lease/LeaseTimeToLive", &request).await?;
            Ok::<_, CallError>((id, lease.granted_ttl.max(ENDED_TTL_S)))
        };
        let reads = stream::iter(listed.leases).map(|lease| read(lease.id));
        self.leases = reads.buffer_unordered(READS_AT_ONCE).try_collect().await?;
        Ok(())
    }

    fn range_from(&self, key: Bytes) -> RangeRequest {
        RangeRequest { key, range_end: Keys::ALL.end.into(), revision: self.revision, ..RangeRequest::default() }
    }

    /// Returns the number of leases.
    #[must_use]
    pub fn leases(&self) -> usize {
        self.leases.len()
    }

    /// Returns the number of keys that were copied so far.
    #[must_use]
    pub fn copied_keys(&self) -> u64 {
        self.copied.len() as u64
    }

    /// Returns the next rows, which replace or delete earlier ones; of two rows with one key the later counts. The rows of
    /// the leases come last; then it returns `None`.
    ///
    /// # Errors
    /// A call fails, or a key or a lease exceeds a limit.
    pub async fn next_rows(&mut self, transport: &impl Transport) -> Result<Option<Vec<RestoredRow>>, CallError> {
        let Some((start, limit)) = self.next.clone() else { return Ok(None) };
        let mut rows = Vec::new();
        match self.copy_page(transport, start, limit, &mut rows).await {
            Err(CallError { status: Some(OUT_OF_RANGE), text }) => {
                let compacted = self.revision;
                self.move_to_newest_revision(transport).await?;
                if self.revision <= compacted {
                    return Err(text.into());
                }
                self.is_mixed = true;
            }
            copied => copied?,
        }
        if self.next.is_none() && std::mem::take(&mut self.is_mixed) {
            self.pass += 1;
            if self.pass > PASSES_MAX {
                return Err("its keys change, and are compacted, faster than they can be listed; stop its clients"
                    .to_owned()
                    .into());
            }
            self.next = Some(first_page());
        }
        if self.next.is_none() {
            self.add_leases(&mut rows)?;
        }
        Ok(Some(rows))
    }

    /// Adds the rows that bring the copy of one page up to date. Changes nothing if a call fails.
    async fn copy_page(
        &mut self,
        transport: &impl Transport,
        start: Bytes,
        limit: usize,
        rows: &mut Vec<RestoredRow>,
    ) -> Result<(), CallError> {
        let keys_only = self.pass > 1;
        let request = RangeRequest { limit: limit as i64, keys_only, ..self.range_from(start.clone()) };
        let page: RangeResponse = call(transport, "KV/Range", &request).await?;
        let mut end: Option<Bytes> =
            page.kvs.last().filter(|_| page.more).map(|last| bound_after(&last.key, false).into());
        let key_bytes = page.kvs.iter().map(KeyValue::bytes).sum::<usize>() / page.kvs.len().max(1);
        let next_limit = (PAGE_BYTES / key_bytes.max(1)).clamp(1, PAGE_KEYS_MAX.min(4 * limit));

        let is_changed =
            |kv: &&KeyValue| self.copied.get(&kv.key[..]).is_none_or(|it| it.mod_revision != kv.mod_revision);
        let mut changed: Vec<KeyValue> = page.kvs.iter().filter(is_changed).cloned().collect();
        if keys_only {
            let whole = self.read_values(transport, &changed).await?;
            // The page ends before the first key whose value did not fit.
            end = changed.get(whole.len()).map(|unread| unread.key.clone()).or(end);
            changed = whole;
        }

        let bounds = (Bound::Included(&start[..]), end.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
        let is_deleted = |key: &&[u8]| page.kvs.binary_search_by(|kv| kv.key[..].cmp(key)).is_err();
        let known = self.copied.range::<[u8], _>(bounds).map(|(key, _)| &key[..]);
        let deleted: Vec<Bytes> = known.filter(is_deleted).map(Bytes::copy_from_slice).collect();
        for key in deleted {
            self.forget(&key, rows);
            rows.extend([deletion(rows::index_key(&key)), deletion(key)]);
        }
        changed.into_iter().try_for_each(|kv| self.convert(kv, rows))?;
        self.next = end.map(|end| (end, next_limit));
        Ok(())
    }

    /// Reads these keys with their values, in order, until they have the size of a page.
    async fn read_values(&self, transport: &impl Transport, keys: &[KeyValue]) -> Result<Vec<KeyValue>, CallError> {
        let read = async |key: Bytes| {
            let request = RangeRequest { key, revision: self.revision, ..RangeRequest::default() };
            let found = call::<RangeResponse>(transport, "KV/Range", &request).await?.kvs.pop();
            found.ok_or_else(|| CallError::from("a key has disappeared from its revision".to_owned()))
        };
        let mut reads = stream::iter(keys).map(|kv| read(kv.key.clone())).buffered(READS_AT_ONCE);
        let mut whole = Vec::new();
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(kv) = reads.try_next().await?
        {
            bytes += kv.bytes();
            whole.push(kv);
        }
        Ok(whole)
    }

    /// Forgets that a key was copied, and detaches it from its lease.
    fn forget(&mut self, key: &[u8], rows: &mut Vec<RestoredRow>) {
        let attached = self.copied.remove(key).filter(|copied| copied.lease != 0);
        rows.extend(attached.map(|copied| deletion(rows::attachment_key(copied.lease, key))));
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
        self.forget(&key, rows);
        self.copied.insert(key[..].into(), CopiedKey { mod_revision, lease, bytes: (key.len() + value.len()) as u32 });
        if lease != 0 {
            rows.push(row(rows::attachment_key(lease, &key), Bytes::new()));
        }
        let state =
            KeyState { changed: Position { revision: mod_revision, change: 0 }, create_revision, version, lease };
        rows.extend([row(rows::index_key(&key), state.encode()), row(key, value)]);
        Ok(())
    }

    /// Adds the rows of the leases, and the marker.
    fn add_leases(&mut self, rows: &mut Vec<RestoredRow>) -> Result<(), String> {
        let mut sizes = BTreeMap::<i64, LeaseRow>::new();
        for key in self.copied.values().filter(|key| key.lease != 0) {
            self.leases.entry(key.lease).or_insert(ENDED_TTL_S);
            let size = sizes.entry(key.lease).or_default();
            size.keys += 1;
            size.bytes += u64::from(key.bytes);
        }
        if self.leases.len() > etcd::LEASES_MAX {
            return Err(format!("it has {} leases; the limit is {}", self.leases.len(), etcd::LEASES_MAX));
        }
        for (id, ttl_s) in &self.leases {
            let lease = LeaseRow { ttl_s: *ttl_s, ..sizes.remove(id).unwrap_or_default() };
            if lease.keys as usize > etcd::KEYS_MAX || lease.bytes > etcd::KEYS_BYTES_MAX {
                let mib = etcd::KEYS_BYTES_MAX >> 20;
                return Err(format!("the lease {id:x} has more than {} keys or {mib} MiB, the limits", etcd::KEYS_MAX));
            }
            rows.push(row(rows::lease_key(*id), lease.encode()));
        }
        rows.push(row(reserved::ETCD_MARKER, Bytes::new()));
        Ok(())
    }
}

fn deletion(key: impl Into<Bytes>) -> RestoredRow {
    RestoredRow { key: key.into(), value: None, expires: None }
}

fn row(key: impl Into<Bytes>, value: impl Into<Bytes>) -> RestoredRow {
    RestoredRow { key: key.into(), value: Some(value.into()), expires: None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::ResponseHeader;
    use std::cell::{Cell, RefCell};

    /// An etcd without old revisions, whose keys change before one of its reads.
    struct Compacting {
        keys: RefCell<BTreeMap<Bytes, KeyValue>>,
        revision: Cell<i64>,
        reads_before_change: Cell<i32>,
    }

    impl Compacting {
        fn new(reads_before_change: i32) -> Self {
            let etcd =
                Self { keys: RefCell::default(), revision: 0.into(), reads_before_change: reads_before_change.into() };
            (0..100).for_each(|number| etcd.put(number, number % 3));
            etcd
        }

        fn put(&self, number: i64, lease: i64) {
            self.revision.update(|revision| revision + 1);
            let key = Bytes::from(format!("{number:03}"));
            let mod_revision = self.revision.get();
            let value = mod_revision.to_string().into();
            self.keys
                .borrow_mut()
                .insert(key.clone(), KeyValue { key, create_revision: 1, mod_revision, version: 1, value, lease });
        }

        /// Deletes, replaces and adds keys, in every page.
        fn change(&self) {
            self.keys.borrow_mut().retain(|key, _| !key.ends_with(b"1") && key != "099");
            [0, 2, 4, 5, 50, 98, 120].into_iter().for_each(|number| self.put(number, number % 2));
        }

        fn range(&self, request: &RangeRequest) -> Result<RangeResponse, CallError> {
            if self.reads_before_change.replace(self.reads_before_change.get() - 1) == 0 {
                self.change();
            }
            if ![0, self.revision.get()].contains(&request.revision) {
                return Err(CallError { status: Some(OUT_OF_RANGE), text: "compacted".into() });
            }
            let keys = self.keys.borrow();
            let matches =
                |kv: &&KeyValue| kv.key == request.key || (kv.key > request.key && !request.range_end.is_empty());
            let mut kvs: Vec<KeyValue> = keys.values().filter(matches).cloned().collect();
            let count = kvs.len() as i64;
            kvs.truncate(if request.limit > 0 { request.limit as usize } else { 1 });
            kvs.iter_mut().filter(|_| request.keys_only).for_each(|kv| kv.value.clear());
            let header = Some(ResponseHeader { revision: self.revision.get(), ..ResponseHeader::default() });
            Ok(RangeResponse { header, more: count > kvs.len() as i64, kvs, count })
        }
    }

    impl Transport for Compacting {
        async fn post(&self, path: &str, body: Vec<u8>) -> Result<Bytes, CallError> {
            if path.ends_with("LeaseLeases") {
                return Ok(Encoding::Grpc.encode(&LeaseLeasesResponse::default(), false).into());
            }
            let request = <RangeRequest as prost::Message>::decode(&body[PREFIX_BYTES..]).unwrap();
            Ok(Encoding::Grpc.encode(&self.range(&request)?, false).into())
        }
    }

    async fn copy(etcd: &Compacting) -> BTreeMap<Bytes, Bytes> {
        let mut import = Import::start(etcd).await.unwrap();
        let mut stored = BTreeMap::new();
        while let Some(rows) = import.next_rows(etcd).await.unwrap() {
            stored.extend(rows.into_iter().map(|row| (row.key, row.value)));
        }
        assert_eq!((import.revision, import.keys), (etcd.revision.get(), import.copied_keys()));
        stored.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
    }

    #[tokio::test]
    async fn copy_shows_one_revision_despite_a_compaction() {
        let quiet = Compacting::new(-1);
        quiet.change();
        let expected = copy(&quiet).await;
        assert_eq!(expected[&b"120"[..]], "107");
        for reads_before_change in 1..=3 {
            assert_eq!(copy(&Compacting::new(reads_before_change)).await, expected, "{reads_before_change}");
        }
    }
}

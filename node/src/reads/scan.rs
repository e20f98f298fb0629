//! Scans of one shard, and scans merged over several. Small pages are read on the connection's thread, as
//! gets are; larger ones on a thread that may block on the disk.

use super::{ReadState, is_consistent, past, read_blocking, read_unlocked, resharded};
use crate::owner::Footprint;
use crate::replica_view::{ReplicaView, read_failed};
use crate::reply::{Reply, deadline_of, head_of};
use crate::request_stats::LongestWait;
use crate::rows::page::{self, Page, PageLimits, PageReader};
use crate::rows::store::{Access, Pins, StoreError, if_cached};
use crate::rows::view::View;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults;
use bytes::Bytes;
use serde::{Serialize, Serializer};
use shkv_proto::codec;
use shkv_proto::limits::{
    KEY_BYTES_MAX, MERGED_ROWS_MAX, MERGED_SHARDS_MAX, PAGE_BYTES_DEFAULT, PAGE_BYTES_MAX, PAGE_ROWS_MAX,
};
use shkv_proto::message::{Consistency, Failure, RefusalCode, Scan};
use shkv_proto::{Epoch, Frame, ShardId};
use smallvec::SmallVec;
use std::sync::Arc;
use tokio::time::Instant;

/// Limits up to which a page is read on the connection's thread, unless many rows in memory must be sorted first. For such a page, moving
/// the read to another thread costs more than the read itself.
const INLINE_MAX: PageLimits = PageLimits { rows: MERGED_ROWS_MAX, bytes: 256 << 10 };

/// Maximum number of steps to skip tombstones before the first row of a page: enough for several million tombstones.
const TOMBSTONE_STEPS_MAX: usize = 1 << 15;
/// Maximum number of attempts to read a page after skipping tombstones: other clients may delete more rows concurrently.
const TRIES_MAX: usize = 4;

/// The shard that a scan is addressed to, and the epoch and deadline of the request.
#[derive(Clone, Copy, Debug)]
pub struct ScanContext {
    /// The shard.
    pub shard: ShardId,
    /// The epoch of the map by which the caller chose the shard.
    pub epoch: Epoch,
    /// When the caller stops waiting.
    pub deadline: Instant,
}

impl ScanContext {
    /// Returns the context of a request that has just been received.
    #[must_use]
    pub fn of(frame: &Frame) -> Self {
        Self { shard: frame.header.shard, epoch: frame.header.epoch, deadline: deadline_of(frame) }
    }
}

/// Reads a page for another shard on this node. Returns the encoded head of the response, and the values.
///
/// # Errors
/// The same as for a client's scan.
pub async fn read_local(shared: &Arc<Shared>, context: ScanContext, scan: Scan) -> Result<(Vec<u8>, Bytes), Failure> {
    let limits = limits_of(&scan);
    let mut page = page(shared, context, scan, limits, &mut LongestWait::default()).await?;
    let (values, revisions) = (std::mem::take(&mut page.values), page.revisions.clone());
    let head =
        codec::encode(&ScanDoneRef::new(&page, &revisions)).map_err(|error| Failure::unknown(error.to_string()))?;
    Ok((head, values.into()))
}

/// Handles a [`Scan`] of one shard.
pub async fn scan(shared: Arc<Shared>, context: ScanContext, scan: Scan, mut reply: Reply) {
    let limits = limits_of(&scan);
    match page(&shared, context, scan, limits, &mut reply.longest).await {
        Ok(page) => {
            let revisions = page.revisions.clone();
            send_page(reply, page, &revisions);
        }
        Err(failure) => reply.failed(&failure),
    }
}

/// Handles a `ScanClosed`: replies with the next keys of a shard that a restore has closed.
pub async fn scan_closed(shared: Arc<Shared>, frame: Frame, reply: Reply) {
    let Some((scan, mut reply)) = head_of::<Scan>(&frame, reply) else { return };
    match closed_page(&shared, ScanContext::of(&frame), scan, &mut reply.longest).await {
        Ok(page) => {
            let revisions = page.revisions.clone();
            send_page(reply, page, &revisions);
        }
        Err(failure) => reply.failed(&failure),
    }
}

async fn closed_page(
    shared: &Shared,
    context: ScanContext,
    scan: Scan,
    longest: &mut LongestWait,
) -> Result<Page, Failure> {
    let replica_view =
        shared.replica_view(context.shard).filter(|replica_view| replica_view.keyspace() == scan.keyspace);
    let replica_view = replica_view.ok_or(Failure::WrongShard { epoch: shared.epoch() })?;
    check_bounds(&scan)?;
    if !scan.keys_only || scan.consistency != Consistency::Linearizable || !scan.other_shards.is_empty() {
        let text = "a scan of a closed shard must be linearizable, and read only the keys of one shard";
        return Err(Failure::refusal(RefusalCode::Malformed, text));
    }
    let limits = limits_of(&scan);
    let scan = Arc::new(scan);
    let read = || read_page(replica_view.clone(), scan.clone(), limits);
    read_unlocked(shared, &replica_view, scan.consistency, context.deadline, longest, read, |page| {
        state_of(page, &scan)
    })
    .await
}

/// Handles a [`Scan`] of several shards: the one in the header and those in `scan.other_shards`. Replies with one merged page.
pub fn merged_scan(shared: &Shared, shard: ShardId, scan: &Scan, reply: Reply) {
    match merged(shared, shard, scan) {
        Ok((page, revisions)) => send_page(reply, page, &revisions),
        Err(failure) => reply.failed(&failure),
    }
}

/// Returns the state of a page, and the keys that it covers if one of them is locked.
fn state_of(page: &Page, scan: &Scan) -> (ReadState, Option<Footprint>) {
    let locked = page.is_locked.then(|| match &page.next {
        None => Footprint::of_read(&scan.start, scan.end.as_deref()),
        Some(next) if scan.reverse => Footprint::of_read(next, scan.end.as_deref()),
        Some(next) => Footprint::of_read(&scan.start, Some(next)),
    });
    (ReadState { revision: page.revisions[0], is_locked: false, first_expiry: page.first_expiry }, locked)
}

fn limits_of(scan: &Scan) -> PageLimits {
    PageLimits {
        rows: match scan.rows_max {
            0 => PAGE_ROWS_MAX,
            rows => (rows as usize).min(PAGE_ROWS_MAX),
        },
        bytes: match scan.bytes_max {
            0 => PAGE_BYTES_DEFAULT,
            bytes => (bytes as usize).min(PAGE_BYTES_MAX),
        },
    }
}

fn send_page(reply: Reply, mut page: Page, revisions: &[u64]) {
    let values = std::mem::take(&mut page.values);
    reply.rows(&ScanDoneRef::new(&page, revisions), values.into());
}

/// Encodes as [`ScanDone`](shkv_proto::message::ScanDone) does, without copying the keys of the page.
#[derive(Serialize)]
struct ScanDoneRef<'a> {
    rows: RowHeads<'a>,
    next: &'a Option<Vec<u8>>,
    revision: u64,
    other_revisions: &'a [u64],
}

impl<'a> ScanDoneRef<'a> {
    /// `revisions` has the revision of the shard in the request's header, then the revisions of the shards in `scan.other_shards`.
    fn new(page: &'a Page, revisions: &'a [u64]) -> Self {
        Self { rows: RowHeads(page), next: &page.next, revision: revisions[0], other_revisions: &revisions[1..] }
    }
}

struct RowHeads<'a>(&'a Page);

#[derive(Serialize)]
struct ScannedRowHead<'a> {
    #[serde(serialize_with = "as_bytes")]
    key: &'a [u8],
    version: u64,
    value_bytes: u32,
}

fn as_bytes<S: Serializer>(bytes: &&[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

impl Serialize for RowHeads<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut keys = &self.0.keys[..];
        serializer.collect_seq(self.0.rows.iter().map(|row| {
            let (key, rest) = keys.split_at(row.key_bytes as usize);
            keys = rest;
            ScannedRowHead { key, version: row.version, value_bytes: row.value_bytes }
        }))
    }
}

/// Reads one page of the rows of several shards; fails if that would require waiting. Returns the page with the shards' revisions, in the
/// order in which the request names them.
fn merged(shared: &Shared, shard: ShardId, scan: &Scan) -> Result<(Page, Vec<u64>), Failure> {
    let malformed = |text: String| Err(Failure::refusal(RefusalCode::Malformed, text));
    if scan.other_shards.len() >= MERGED_SHARDS_MAX {
        return malformed(format!("a page can merge at most {MERGED_SHARDS_MAX} shards"));
    }
    if matches!(scan.consistency, Consistency::Causal { .. } | Consistency::Snapshot { .. }) {
        return malformed("a causal scan, or one at a snapshot, can read only one shard".into());
    }
    let mut shards: SmallVec<ShardId, 8> = std::iter::once(shard).chain(scan.other_shards.iter().copied()).collect();
    shards.sort_unstable(); // lock order: the views of several shards are always locked in this order
    if let Some(duplicate) = shards.windows(2).find(|pair| pair[0] == pair[1]) {
        return malformed(format!("shard {} is named twice", duplicate[0]));
    }
    let replica_views = shards.iter().map(|shard| replica_for_scan(shared, *shard, scan));
    let replica_views = replica_views.collect::<Result<SmallVec<Arc<ReplicaView>, 8>, Failure>>()?;
    let PageLimits { rows, bytes } = limits_of(scan);
    let limits = PageLimits { rows: rows.min(INLINE_MAX.rows), bytes: bytes.min(INLINE_MAX.bytes) };
    if !replica_views.iter().all(|replica_view| replica_view.is_sorted()) {
        return Err(not_merged("rows in memory must be sorted first"));
    }
    #[cfg(debug_assertions)]
    let began = faults::now_ms();
    let terms: SmallVec<_, 8> = replica_views.iter().map(|replica_view| replica_view.term()).collect();
    let page = {
        let views: SmallVec<_, 8> = replica_views.iter().map(|replica_view| replica_view.view.read()).collect();
        let views: SmallVec<&View, 8> = views.iter().map(|view| &**view).collect();
        read_in_memory(&views, scan, limits)
            .map_err(|error| read_failed(&error))?
            .ok_or_else(|| not_merged("rows are not in memory"))?
    };
    if page.has_only_deleted() {
        return Err(not_merged("many deleted rows come before the first"));
    }
    let is_fresh = replica_views
        .iter()
        .zip(terms)
        .all(|(replica_view, term)| is_consistent(shared, replica_view, scan.consistency, term, 0));
    #[cfg(debug_assertions)]
    let is_fresh = is_fresh || faults::planted(faults::Bug::MergedWithoutLease);
    if !is_fresh {
        return Err(not_merged("a leader has no valid lease"));
    }
    if page.is_locked && scan.consistency == Consistency::Linearizable {
        return Err(not_merged("a transaction has locked a key"));
    }
    if let Some(expires) = page.first_expiry.filter(|_| scan.consistency == Consistency::Linearizable)
        && replica_views.iter().any(|replica_view| replica_view.is_overdue(expires, 0))
    {
        return Err(not_merged("a row has just expired"));
    }
    #[cfg(debug_assertions)]
    replica_views.iter().for_each(|replica_view| {
        faults::served_read(replica_view.shard, replica_view.replica, scan.consistency, began);
    });
    let revision = |shard| shards.binary_search(shard).map_or(0, |at| page.revisions[at]);
    let revisions = std::iter::once(&shard).chain(&scan.other_shards).map(revision).collect();
    Ok((page, revisions))
}

/// Returns the failure that makes the client scan each shard separately. Unlike a merged scan, a scan of one shard can wait.
fn not_merged(reason: &str) -> Failure {
    Failure::Busy {
        retry_after_ms: 0,
        text: format!("the shards cannot be read together now: {reason}; scan each of them"),
    }
}

/// Reads a page with the consistency of the scan.
pub(super) async fn page(
    shared: &Arc<Shared>,
    context: ScanContext,
    scan: Scan,
    limits: PageLimits,
    longest: &mut LongestWait,
) -> Result<Page, Failure> {
    let ScanContext { shard, epoch, deadline } = context;
    if let Consistency::Snapshot { id } = scan.consistency {
        check_bounds(&scan)?;
        return past::page(shared, shard, scan, id, limits).await;
    }
    if let Some(replica_view) =
        shared.replica_view(shard).filter(|replica_view| resharded::is_resharded(shared, replica_view, &scan, epoch))
    {
        return resharded::page(shared.clone(), replica_view, scan, limits, deadline).await;
    }
    let replica_view = replica_for_scan(shared, shard, &scan)?;
    let consistency = scan.consistency;
    let scan = Arc::new(scan);
    let read = || read_page(replica_view.clone(), scan.clone(), limits);
    let result =
        read_unlocked(shared, &replica_view, consistency, deadline, longest, read, |page| state_of(page, &scan)).await;
    if matches!(result, Err(Failure::WrongShard { .. })) && resharded::is_resharded(shared, &replica_view, &scan, epoch)
    {
        return resharded::page(shared.clone(), replica_view, Arc::unwrap_or_clone(scan), limits, deadline).await;
    }
    result
}

/// Returns the replica of a shard, after checking that it may serve the scan.
pub(super) fn replica_for_scan(shared: &Shared, shard: ShardId, scan: &Scan) -> Result<Arc<ReplicaView>, Failure> {
    let epoch = shared.epoch();
    let replica_view = shared.replica_view(shard).ok_or(Failure::WrongShard { epoch })?;
    replica_view.check_serves(scan.keyspace, epoch)?;
    check_bounds(scan)?;
    if scan.consistency != Consistency::Linearizable {
        replica_view.check_stale_reads()?;
    }
    Ok(replica_view)
}

fn check_bounds(scan: &Scan) -> Result<(), Failure> {
    // A bound may be one byte longer than the longest key, because a scan continues after a key by appending a zero byte to it.
    if scan.start.len().max(scan.end.as_ref().map_or(0, Vec::len)) > KEY_BYTES_MAX + 1 {
        return Err(Failure::refusal(
            RefusalCode::KeyTooLarge,
            format!("a bound of the range is longer than {KEY_BYTES_MAX} bytes"),
        ));
    }
    Ok(())
}

async fn read_page(replica_view: Arc<ReplicaView>, scan: Arc<Scan>, limits: PageLimits) -> Result<Page, Failure> {
    if is_small(limits) && replica_view.is_sorted() {
        let page = read_in_memory(&[&replica_view.view.read()], &scan, limits).map_err(|error| read_failed(&error))?;
        if let Some(page) = page.filter(|page| !page.has_only_deleted()) {
            return Ok(page);
        }
    }
    read_blocking(move || read_page_blocking(&replica_view, &scan, limits)).await
}

fn is_small(limits: PageLimits) -> bool {
    limits.rows <= INLINE_MAX.rows && limits.bytes <= INLINE_MAX.bytes
}

/// Reads a page if all its blocks are cached.
fn read_in_memory(views: &[&View], scan: &Scan, limits: PageLimits) -> Result<Option<Page>, StoreError> {
    #[cfg(debug_assertions)]
    if faults::disk_is_slow() {
        return Ok(None);
    }
    if_cached(page::read_with(views, scan, limits, &Access::MEMORY))
}

/// Reads a page on the calling thread, which may take long. The page is a snapshot of one revision, and has at least
/// one row if the range has one. If the range starts with very many tombstones, they are first skipped in small steps. The
/// view caches the position after them.
///
/// # Errors
/// [`StoreError`] if the disk cannot be read.
pub fn read_page_blocking(replica_view: &ReplicaView, scan: &Scan, limits: PageLimits) -> Result<Page, StoreError> {
    let mut tries = 1;
    loop {
        replica_view.sort_memtables();
        let reader = PageReader::begin(&replica_view.view.read(), scan, limits);
        let page = if is_small(limits) { reader.through_cache(None) } else { reader }.read(scan, limits)?;
        if !page.has_only_deleted() || tries == TRIES_MAX || !skip_tombstones(replica_view, scan)? {
            return Ok(page);
        }
        tries += 1;
    }
}

/// Skips tombstones up to the first row of the range, or to its end. Releases the view between steps, so that writes wait for one step at
/// most. Returns `false` if the limit of steps is reached, or if a step does not fit into the cache.
fn skip_tombstones(replica_view: &ReplicaView, scan: &Scan) -> Result<bool, StoreError> {
    let limits = PageLimits { rows: 1, bytes: 1 };
    let mut access = Access::MEMORY;
    let mut has_just_loaded = false;
    for _ in 0..TOMBSTONE_STEPS_MAX {
        if !replica_view.is_sorted() {
            replica_view.sort_memtables();
        }
        let view = replica_view.view.read();
        match if_cached(page::read_with(&[&view], scan, limits, &access))? {
            Some(page) if page.has_only_deleted() => has_just_loaded = false,
            Some(_) => return Ok(true),
            None if has_just_loaded => break,
            None => {
                access.pins = Some(Pins::default());
                let reader = PageReader::begin(&view, scan, INLINE_MAX).through_cache(access.pins.clone());
                drop(view);
                reader.read(scan, limits)?;
                has_just_loaded = true;
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::page::PageRow;
    use shkv_proto::message::{RowHead, ScanDone};

    #[test]
    fn page_head_encodes_as_scan_done() {
        for next in [None, Some(b"next".to_vec())] {
            let row = |key_bytes, version, value_bytes| PageRow { key_bytes, version, value_bytes, expires: 0 };
            let rows = vec![row(1, 7, 0), row(300, 1 << 40, 5), row(2, 8, 100_000)];
            let keys = vec![b'k'; 303];
            let page = Page { rows, keys, next: next.clone(), ..Page::default() };
            let head =
                |bytes, version, value_bytes| RowHead { key: Bytes::from(vec![b'k'; bytes]), version, value_bytes };
            let rows = vec![head(1, 7, 0), head(300, 1 << 40, 5), head(2, 8, 100_000)];
            let message = ScanDone { rows, next, revision: 9, other_revisions: vec![300, 2] };
            assert_eq!(
                codec::encode(&ScanDoneRef::new(&page, &[9, 300, 2])).unwrap(),
                codec::encode(&message).unwrap()
            );
        }
    }
}

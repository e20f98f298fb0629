//! Reads the first rows of a range as they were at one moment: reads and validates them, and takes shared locks after repeated conflicts.

use super::validate::{LOCKED_BYTES_MAX, OPTIMISTIC_ATTEMPTS, ReadToValidate, mismatch, pause_after_conflict};
use super::{Connection, Request, RequestOptions, RequestTarget, check_progress};
use crate::collections::hidden;
use crate::collections::read::is_damaged;
use crate::collections::whole::Root;
use crate::token::Consistency;
use bytes::Buf;
use shkv_proto::keys::bound_after;
use shkv_proto::limits::RANGE_ROWS_MAX;
use shkv_proto::merge::{Page, Row};
use shkv_proto::message::{BatchOp, EarlierRead, Failure, KeySpan, Scan};
use shkv_proto::{Frame, Kind, ShardId, codec};
use std::collections::BTreeMap;

/// Bytes of keys and values after which [`Connection::scan_atomic`] ends.
pub const ATOMIC_RANGE_BYTES_MAX: usize = 4 << 20;

/// The first rows of a range.
#[derive(Debug, Default)]
pub struct FirstRows {
    /// The rows, in scan order.
    pub rows: Vec<Row>,
    /// The cursor for [`Scan::resumed`]; `None` at the end of the range.
    pub next: Option<Vec<u8>>,
    /// Bytes of the keys and values.
    pub bytes: usize,
}

/// Rows that are not validated yet.
pub(super) struct ScannedRows {
    pub(super) first: FirstRows,
    /// The revision at which each shard was read first.
    pub(super) revisions: BTreeMap<ShardId, u64>,
    /// Whether the rows are one page of one shard, and so of one moment.
    is_one_state: bool,
}

impl FirstRows {
    fn add(&mut self, row: Row) {
        self.bytes += row.key.len() + row.value.len();
        self.rows.push(row);
    }

    fn is_full(&self, rows_max: usize) -> bool {
        self.rows.len() >= rows_max || self.bytes >= ATOMIC_RANGE_BYTES_MAX
    }
}

/// Returns the keys of a scan up to the cursor `next`.
fn span_of<'a>(scan: &'a Scan, next: Option<&'a [u8]>, options: &RequestOptions) -> KeySpan<'a> {
    let skips_pages = options.hides_pages && hidden::are_skipped(&scan.start, scan.end.as_deref());
    let all = KeySpan { start: &scan.start, end: scan.end.as_deref(), skips_pages };
    match next {
        None => all,
        Some(start) if scan.reverse => KeySpan { start, ..all },
        Some(end) => KeySpan { end: Some(end), ..all },
    }
}

impl Connection {
    /// Reads up to `rows_max` rows of a range, at most [`RANGE_ROWS_MAX`] and about [`ATOMIC_RANGE_BYTES_MAX`]. A linearizable read returns
    /// the rows of one moment. A range in several shards needs a balancer.
    pub async fn scan_atomic(
        &self,
        scan: &Scan,
        rows_max: usize,
        options: &RequestOptions,
    ) -> Result<FirstRows, Failure> {
        let rows_max = rows_max.clamp(1, RANGE_ROWS_MAX);
        let mut attempt = 1;
        loop {
            if attempt == OPTIMISTIC_ATTEMPTS + 1
                && let Some(first) = Box::pin(self.scan_locked(scan, rows_max, options)).await?
            {
                return Ok(first);
            }
            if attempt > OPTIMISTIC_ATTEMPTS {
                pause_after_conflict(options).await?;
            }
            let scanned = Box::pin(self.scan_pages(scan, rows_max, options)).await?;
            if scanned.is_one_state
                || options.consistency != Consistency::Linearizable
                || Box::pin(self.is_unchanged(scan, &scanned, options)).await?
            {
                return Ok(scanned.first);
            }
            attempt += 1;
        }
    }

    /// Reads pages until `rows_max` is reached.
    pub(super) async fn scan_pages(
        &self,
        scan: &Scan,
        rows_max: usize,
        options: &RequestOptions,
    ) -> Result<ScannedRows, Failure> {
        let (mut first, mut revisions) = (FirstRows::default(), BTreeMap::new());
        let mut rest = scan.clone();
        loop {
            rest.rows_max = (rows_max - first.rows.len()) as u32;
            let head = |consistency, _| codec::encode(&Scan { consistency, ..rest.clone() });
            let request = Request::new(Kind::Scan, scan.keyspace, RequestTarget::Range(&rest), &head);
            let decode = |frame: Frame| Ok((frame.header.shard, Page::decode(&frame.head, frame.tail)?));
            let (shard, page) = self.call_with(&request, options, decode).await?;
            check_progress(&rest, page.next.as_ref())?;
            // A shard that a reshard has replaced merges the pages of its successors, and has no revision then.
            let is_one_state = shard != ShardId::UNROUTED
                && page.revision > 0
                && revisions.is_empty()
                && !page.rows.iter().any(|row| Root::of(&row.value).is_some());
            if shard != ShardId::UNROUTED {
                revisions.entry(shard).or_insert(page.revision);
            }
            for [shard, revision] in page.other_revisions.as_chunks().0 {
                revisions.entry(ShardId(*shard as u32)).or_insert(*revision);
            }
            let page = self.visible_page(&rest, page, options).await?;
            page.rows.into_iter().for_each(|row| first.add(row));
            match page.next {
                Some(next) if !first.is_full(rows_max) => rest = rest.resumed(next),
                next => return Ok(ScannedRows { first: FirstRows { next, ..first }, revisions, is_one_state }),
            }
        }
    }

    /// Returns whether no shard has changed in the keys that `first` covers, since it was read at its revision.
    pub(super) async fn is_unchanged(
        &self,
        scan: &Scan,
        ScannedRows { first, revisions, .. }: &ScannedRows,
        options: &RequestOptions,
    ) -> Result<bool, Failure> {
        let mut revisions = revisions.clone();
        let range = span_of(scan, first.next.as_deref(), options);
        let mut counts: BTreeMap<ShardId, u32> = BTreeMap::new();
        self.with_routes(|routes| {
            revisions.retain(|shard, _| routes.map().shard(*shard).is_none_or(|shard| range.involves(&shard.part)));
            for shard in first.rows.iter().filter_map(|row| routes.shard_of(scan.keyspace, &row.key)) {
                *counts.entry(shard.id).or_default() += 1;
            }
        });
        let reads = revisions.into_iter().map(|(shard, revision)| {
            let rows = counts.get(&shard).copied().unwrap_or(0);
            ReadToValidate { shard, index: 0, read: EarlierRead::Range { range, rows, revision } }
        });
        let reads = reads.collect();
        Ok(self.changed_reads(scan.keyspace, reads, options).await?.is_empty())
    }

    /// Reads the rows under locks. Returns `None` if that is refused.
    async fn scan_locked(
        &self,
        scan: &Scan,
        rows_max: usize,
        options: &RequestOptions,
    ) -> Result<Option<FirstRows>, Failure> {
        let shards = self.with_routes(|routes| scan.shards(routes.map())).map_or(1, |shards| shards.len().max(1));
        let read = BatchOp::ReadRange {
            range: span_of(scan, None, options),
            reverse: scan.reverse,
            keys_only: scan.keys_only,
            rows_max: rows_max as u32,
            bytes_max: (LOCKED_BYTES_MAX / shards).min(ATOMIC_RANGE_BYTES_MAX) as u32,
        };
        let Some(results) = self.read_locked(scan.keyspace, &[read], options).await? else { return Ok(None) };
        let (mut rows, mut cursors) = (Vec::new(), Vec::new());
        for result in results {
            let mut values = result.ok_or_else(mismatch)?.value;
            let head_bytes =
                values.try_get_u32_le().ok().map(|bytes| bytes as usize).filter(|bytes| *bytes <= values.len());
            let head = values.split_to(head_bytes.ok_or_else(mismatch)?);
            let page = Page::decode(&head, values).map_err(|_| mismatch())?;
            rows.extend(page.rows);
            cursors.extend(page.next);
        }
        // The rows are complete only up to the earliest end of a shard's page.
        let next = if scan.reverse { cursors.into_iter().max() } else { cursors.into_iter().min() };
        let complete = span_of(scan, next.as_deref(), options);
        rows.retain(|row| complete.contains(&row.key));
        rows.sort_unstable_by(|a, b| if scan.reverse { b.key.cmp(&a.key) } else { a.key.cmp(&b.key) });
        let mut first = FirstRows { next, ..FirstRows::default() };
        for mut row in rows {
            if first.is_full(rows_max) {
                first.next = first.rows.last().map(|last| bound_after(&last.key, scan.reverse));
                break;
            }
            if let Some(root) = Root::of(&row.value).filter(|_| options.hides_pages) {
                match self.exact_value((scan.keyspace, &row.key), &root, row.version, options).await {
                    Err(failure) if is_damaged(&failure) => {}
                    value => row.value = value?,
                }
            }
            first.add(row);
        }
        Ok(Some(first))
    }
}

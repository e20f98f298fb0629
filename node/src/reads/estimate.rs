//! Estimates of the number of rows of a large shard, from its stored size and a sample of its memtables.

use super::read_blocking;
use crate::replica_view::ReplicaView;
use crate::rows::arena::Slot;
use crate::rows::count_cache::RowCount;
use crate::rows::memtable::{Key, Memtable};
use crate::rows::page::{Page, PageLimits, PageReader};
use crate::rows::store::{Access, FlushedRows, StoreError};
use crate::shared::Shared;
use shkv_proto::message::{Failure, NEVER, Scan};
use shkv_proto::reserved::{PAGE_ROWS, is_hidden};
use std::sync::Arc;

/// The size up to which a shard is counted exactly.
const EXACT_MAX: PageLimits = PageLimits { rows: 10_000, bytes: 4 << 20 };
/// The size up to which a range of a larger shard is counted exactly.
const SMALL_RANGE_MAX: PageLimits = PageLimits { rows: 256, bytes: 1 << 20 };
/// Maximum number of pages in which the end of a range is searched. Tombstones end a page early.
const PROBE_PAGES_MAX: usize = 32;
/// Number of keys of a memtable that are looked up in the older rows.
const SAMPLE_KEYS_MAX: usize = 64;

/// Returns the estimated rows of the whole shard, which are never 0; or `None` if the range is small enough to count.
/// `row_bytes` is the average size of a stored row.
pub(super) async fn if_large(
    shared: &Shared,
    replica_view: &Arc<ReplicaView>,
    scan: &Scan,
    row_bytes: u64,
) -> Result<Option<RowCount>, Failure> {
    let exact_rows_max = (EXACT_MAX.rows as u64).min(EXACT_MAX.bytes as u64 / row_bytes);
    let visible_rows = shared.sizes.visible(replica_view.shard).rows;
    let hidden_rows = shared.sizes.of(replica_view.shard).rows.saturating_sub(visible_rows);
    let rows_in_memory = {
        let view = replica_view.view.read();
        view.active.live() + view.sealed.as_deref().map_or(0, Memtable::live)
    };
    if visible_rows + rows_in_memory as u64 <= exact_rows_max {
        return Ok(None);
    }
    let replica_view = replica_view.clone();
    let scan = Scan { keys_only: false, ..scan.clone() }; // so that the limit on bytes includes the values
    read_blocking(move || {
        if is_small_range(&replica_view, &scan)? {
            return Ok(None);
        }
        let count = of_shard(&replica_view, hidden_rows, EXACT_MAX.bytes / row_bytes as usize)?;
        Ok((count.rows > exact_rows_max).then_some(count))
    })
    .await
}

fn is_small_range(replica_view: &ReplicaView, scan: &Scan) -> Result<bool, StoreError> {
    // With pages of Redis collections, a shard can have far more rows than keys. That justifies a longer read.
    let pages = Scan::range(scan.keyspace, PAGE_ROWS.start.to_vec(), Some(PAGE_ROWS.end.to_vec()));
    let has_pages = first_page(replica_view, &pages, PageLimits { rows: 1, bytes: 1 })?.next.is_some();
    let mut left = if has_pages { EXACT_MAX } else { SMALL_RANGE_MAX };
    let mut rest = scan.clone();
    for _ in 0..if has_pages { PROBE_PAGES_MAX } else { 1 } {
        let page = first_page(replica_view, &rest, left)?;
        let Some(next) = page.next else { return Ok(true) };
        left.rows -= page.rows.len();
        left.bytes = left.bytes.saturating_sub(page.keys.len() + page.values.len());
        if left.rows == 0 || left.bytes == 0 {
            break;
        }
        rest = rest.resumed(next);
    }
    Ok(false)
}

/// Reads a page. Unlike a scan, it skips a limited number of tombstones.
fn first_page(replica_view: &ReplicaView, scan: &Scan, limits: PageLimits) -> Result<Page, StoreError> {
    replica_view.sort_memtables();
    let reader = PageReader::begin(&replica_view.view.read(), scan, limits);
    reader.read(scan, limits)
}

fn of_shard(replica_view: &ReplicaView, hidden_rows: u64, sample_keys: usize) -> Result<RowCount, StoreError> {
    let sample_keys = sample_keys.clamp(1, SAMPLE_KEYS_MAX);
    replica_view.sort_memtables();
    let view = replica_view.view.read();
    let active = TableSample::of(&view.active, sample_keys);
    let sealed = view.sealed.clone();
    let base = view.base.clone();
    drop(view);

    // The hidden rows of a Redis database belong to idempotency keys, and expire.
    let rows = base.len().saturating_sub(hidden_rows);
    let mut count = RowCount { rows, expiring: base.expiring_len().saturating_sub(hidden_rows).min(rows) };
    if let Some(sealed) = &sealed {
        count = TableSample::of(sealed, sample_keys).add_to(count, None, &base)?;
    }
    active.add_to(count, sealed.as_deref(), &base)
}

/// The size of a memtable, and evenly spaced keys of it.
struct TableSample {
    live: RowCount,
    /// Number of rows and tombstones.
    entries: u64,
    keys: Vec<Key>,
}

impl TableSample {
    fn of(table: &Memtable, keys_max: usize) -> Self {
        let sorted = table.sorted();
        let count = keys_max.min(table.len());
        let positions = (0..count).map(|at| (2 * at + 1) * table.len() / (2 * count));
        let keys = positions.flat_map(|at| sorted.part(at..at + 1)).map(|row| Key::from_slice(row.key)).collect();
        let live = RowCount { rows: table.live() as u64, expiring: table.expiring_len() as u64 };
        Self { live, entries: table.len() as u64, keys }
    }

    /// Returns the rows that result from writing the table over the `older` rows of `sealed` and `base`.
    fn add_to(&self, older: RowCount, sealed: Option<&Memtable>, base: &FlushedRows) -> Result<RowCount, StoreError> {
        base.read_ahead(self.keys.iter().map(|key| &key[..]));
        let mut replaced = RowCount::default();
        for key in self.keys.iter().filter(|key| !is_hidden(key)) {
            let expires = match sealed.and_then(|table| table.get(key)) {
                Some(Slot::Live { expires, .. }) => Some(expires),
                Some(Slot::Tombstone) => None,
                None => base.head(key, &Access::DISK)?.map(|row| row.expires),
            };
            if let Some(expires) = expires {
                replaced += RowCount { rows: 1, expiring: u64::from(expires != NEVER) };
            }
        }
        let in_table = |in_sample: u64| in_sample * self.entries / self.keys.len().max(1) as u64;
        let rows = older.rows.saturating_sub(in_table(replaced.rows)) + self.live.rows;
        let expiring = older.expiring.saturating_sub(in_table(replaced.expiring)) + self.live.expiring;
        Ok(RowCount { rows, expiring: expiring.min(rows) })
    }
}

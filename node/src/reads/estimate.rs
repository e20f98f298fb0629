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

/// Number of rows up to which a shard is counted exactly. The manual promises 100,000, and the rest is for the error of
/// the estimate.
pub(super) const EXACT_ROWS_MAX: u64 = 150_000;
/// The size up to which a range of a larger shard is counted exactly.
const SMALL_RANGE_MAX: PageLimits = PageLimits { rows: 256, bytes: 1 << 20 };
/// Number of keys of a memtable that are looked up in the older rows.
const SAMPLE_KEYS_MAX: usize = 64;
/// Bytes of stored rows that those lookups may read.
const SAMPLE_BYTES_MAX: u64 = 4 << 20;

/// The estimated rows of a whole shard.
#[derive(Clone, Copy, Debug)]
pub(super) struct Estimate {
    pub(super) count: RowCount,
    /// Whether they include pages of Redis collections.
    pub(super) has_pages: bool,
}

/// Returns the range of the pages of Redis collections in the keyspace of a scan.
pub(super) fn pages_of(scan: &Scan) -> Scan {
    Scan { start: PAGE_ROWS.start.to_vec(), end: Some(PAGE_ROWS.end.to_vec()), ..scan.clone() }
}

/// Returns an estimate, or `None` if the range is small enough to count. `row_bytes` is the average size of a stored row.
pub(super) async fn if_large(
    shared: &Shared,
    replica_view: &Arc<ReplicaView>,
    scan: &Scan,
    row_bytes: u64,
) -> Result<Option<Estimate>, Failure> {
    let visible_rows = shared.sizes.visible(replica_view.shard).rows;
    let hidden_rows = shared.sizes.of(replica_view.shard).rows.saturating_sub(visible_rows);
    let rows_in_memory = {
        let view = replica_view.view.read();
        view.active.live() + view.sealed.as_deref().map_or(0, Memtable::live)
    };
    // The rest of a count must not include the rows of its earlier steps.
    if visible_rows + rows_in_memory as u64 <= EXACT_ROWS_MAX || !scan.start.is_empty() {
        return Ok(None);
    }
    let replica_view = replica_view.clone();
    let scan = Scan { keys_only: false, ..scan.clone() }; // so that the limit on bytes includes the values
    read_blocking(move || {
        if first_page(&replica_view, &scan, SMALL_RANGE_MAX)?.next.is_none() {
            return Ok(None);
        }
        let count = of_shard(&replica_view, hidden_rows, (SAMPLE_BYTES_MAX / row_bytes) as usize)?;
        let pages = first_page(&replica_view, &pages_of(&scan), PageLimits { rows: 1, bytes: 1 })?;
        let has_pages = !pages.rows.is_empty() || pages.next.is_some();
        Ok((count.rows > EXACT_ROWS_MAX).then_some(Estimate { count, has_pages }))
    })
    .await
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
        let keys = positions.flat_map(|at| sorted.part(at..at + 1)).map(|row| Key::from(row.key)).collect();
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

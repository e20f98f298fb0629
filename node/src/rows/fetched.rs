//! Flushed rows that are held in memory for the next log entries, so that applying them does not wait for the disk.

use super::memtable::Key;
use super::owned_row::{OwnedRow, RowHead};
use super::page::{PageLimits, PageReader};
use super::store::{Access, FlushedRows, HeldBytes, Pins, StoreError, readers};
use parking_lot::Mutex;
use shkv_proto::message::Scan;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Bytes up to which the rows of later entries are fetched, too.
const AHEAD_BYTES_MAX: usize = 8 << 20;
/// Memory of a row besides its key and its value.
const ROW_BYTES: usize = 160;

/// The part of a row that an entry reads. A delete of a thousand large rows needs none of their values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RowPart {
    Head,
    Whole,
}

/// What is known about a flushed row, even if it has expired.
#[derive(Clone, Debug)]
pub enum FetchedRow {
    Absent,
    Head(RowHead),
    Whole(OwnedRow),
}

/// Rows of one shard by key, and the blocks of ranges.
///
/// # Invariants
/// * The rows are those of the shard's last flush or installed snapshot.
#[derive(Default)]
pub struct FetchedRows {
    rows: BTreeMap<Key, FetchedRow>,
    rows_bytes: HeldBytes,
    pins: Option<Pins>,
}

/// A read that an entry needs, and that the block cache cannot serve.
pub enum Miss {
    Row(Key, RowPart),
    Page(Box<(PageReader, Scan, PageLimits)>),
}

impl FetchedRow {
    /// # Errors
    /// [`StoreError`].
    pub fn read(base: &FlushedRows, key: &[u8], part: RowPart, access: &Access) -> Result<Self, StoreError> {
        Ok(match part {
            RowPart::Head => base.head(key, access)?.map_or(Self::Absent, Self::Head),
            RowPart::Whole => base.get_with_expired(key, access)?.map_or(Self::Absent, Self::Whole),
        })
    }

    #[must_use]
    pub fn has(&self, part: RowPart) -> bool {
        part == RowPart::Head || !matches!(self, Self::Head(_))
    }
}

impl FetchedRows {
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&FetchedRow> {
        self.rows.get(key)
    }

    /// Adds a row, unless all of it is known.
    pub fn add(&mut self, key: Key, row: FetchedRow) {
        if !self.get(&key).is_some_and(|known| known.has(RowPart::Whole)) {
            let value_bytes = if let FetchedRow::Whole(row) = &row { row.value.len() } else { 0 };
            self.rows_bytes.add(ROW_BYTES + key.len() + value_bytes);
            self.rows.insert(key, row);
        }
    }

    /// Returns the set that holds the blocks of ranges.
    pub fn pins(&mut self) -> Pins {
        self.pins.get_or_insert_default().clone()
    }

    #[must_use]
    pub fn bytes(&self) -> usize {
        self.rows_bytes.get() + self.pins.as_ref().map_or(0, Pins::bytes)
    }

    /// Returns whether the next entry may add rows. It reads further ones while it is applied.
    #[must_use]
    pub fn has_room(&self) -> bool {
        !self.rows_bytes.is_full()
    }

    /// Returns whether later entries may add rows.
    #[must_use]
    pub fn has_room_ahead(&self) -> bool {
        self.bytes() < AHEAD_BYTES_MAX
    }

    /// Returns whether the rows of applied entries should be freed, although later entries then fetch theirs again.
    #[must_use]
    pub fn is_bloated(&self) -> bool {
        self.bytes() > 4 * AHEAD_BYTES_MAX || !self.has_room()
    }

    /// Adds what is missing, with parallel reads of the disk. The first `needed` misses are those of the next entry.
    /// Stops early once `is_abandoned`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn fetch(
        self,
        base: FlushedRows,
        misses: Vec<Miss>,
        needed: usize,
        is_abandoned: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<Self, StoreError> {
        let result = Arc::new(Mutex::new(Ok(self)));
        let shared = result.clone();
        readers::in_parallel(misses.len(), move |at| {
            let has_room = if at < needed { Self::has_room } else { Self::has_room_ahead };
            if is_abandoned() || !shared.lock().as_ref().is_ok_and(has_room) {
                return;
            }
            let read = match &misses[at] {
                Miss::Row(key, part) => FetchedRow::read(&base, key, *part, &Access::DISK).map(|row| {
                    if let Ok(fetched) = &mut *shared.lock() {
                        fetched.add(key.clone(), row);
                    }
                }),
                Miss::Page(page) => page.0.read(&page.1, page.2).map(drop),
            };
            if let Err(error) = read {
                *shared.lock() = Err(error);
            }
        });
        std::mem::replace(&mut *result.lock(), Ok(Self::default()))
    }
}

//! Bounds on the disk space of a flush that [saves space](super::Store::save_space). It appends its rows and the entries
//! of their expiry index to runs, so the bounds do not depend on the stored rows. Pure.

use super::blocks::row_disk_bytes;
use super::stored_row::ROW_FIXED_BYTES;
use crate::rows::arena::{Row, Slot};
use crate::rows::memtable::Memtable;
use shkv_proto::message::NEVER;

/// The most bytes on disk for a byte of rows in memory: pages can be half empty, and the expiry index repeats the keys.
pub const FLUSHED_FACTOR: u64 = 4;
/// Bytes of the first and the last pages of a shard's tables.
const SHARD_BYTES: u64 = 64 << 10;

/// Returns a bound without reading the rows.
#[must_use]
pub fn rough_flush_bytes_max(table: &Memtable) -> u64 {
    SHARD_BYTES + FLUSHED_FACTOR * table.flushed_bytes() as u64
}

/// Returns a lower bound than [`rough_flush_bytes_max`], from the size of each row.
#[must_use]
pub fn flush_bytes_max(table: &Memtable) -> u64 {
    let bytes = |Row { key, slot }| match slot {
        Slot::Tombstone => row_disk_bytes(key.len(), 0),
        Slot::Live { expires: NEVER, value, .. } => row_disk_bytes(key.len(), ROW_FIXED_BYTES + value.len()),
        Slot::Live { value, .. } => {
            let number = size_of::<u64>();
            row_disk_bytes(key.len(), ROW_FIXED_BYTES + number + value.len())
                + row_disk_bytes(number + key.len(), number)
        }
    };
    let rows: u64 = table.sorted().part(0..table.len()).map(bytes).sum();
    SHARD_BYTES + rows + rows / 4 // rows of different sizes fill their pages less well
}

//! Predicts the memory that the next read from redb needs. A row's size is not known before the row is in memory.

use std::sync::atomic::{AtomicUsize, Ordering};

/// What any read is assumed to need: a page of rows, and the pages of redb that have them.
const USUAL_BYTES: usize = 2 << 20;
/// What a read of one row is assumed to need.
const ROW_BYTES: usize = 64 << 10;
/// Each read lowers the prediction by 1 / `DECAY_DIVISOR`.
const DECAY_DIVISOR: usize = 256;

/// The size of the largest row that this process has read lately.
static RECENT_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Records that a row of this size was read.
pub(super) fn record(bytes: usize) {
    if bytes > ROW_BYTES {
        RECENT_BYTES.fetch_max(bytes, Ordering::Relaxed);
    }
}

/// Returns the bytes that the next read will probably need.
pub fn predict_read_bytes() -> usize {
    predict_row_bytes().max(USUAL_BYTES)
}

/// Like [`predict_read_bytes`], for a read of one row.
pub fn predict_row_bytes() -> usize {
    RECENT_BYTES.load(Ordering::Relaxed).max(ROW_BYTES)
}

/// Returns whether a read of one row must reserve more than the usual memory.
pub fn has_large_rows() -> bool {
    predict_row_bytes() > ROW_BYTES
}

/// Lowers the prediction before a read runs. Reads that only wait must not lower it: their rows may all be large.
pub fn lower_prediction() {
    let recent = RECENT_BYTES.load(Ordering::Relaxed);
    if recent > ROW_BYTES {
        RECENT_BYTES.store(recent - recent / DECAY_DIVISOR, Ordering::Relaxed); // a concurrent update may be lost
    }
}

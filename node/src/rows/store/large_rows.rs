//! Predicts the memory that the next read from redb needs. A row's size is not known before the row is in memory.

use shkv_net::member;
use std::sync::atomic::Ordering;

/// What any read is assumed to need: a page of rows, and the pages of redb that have them.
const USUAL_BYTES: usize = 2 << 20;
/// What a read of one row is assumed to need.
const ROW_BYTES: usize = 64 << 10;
/// Each read lowers the prediction by 1 / `DECAY_DIVISOR`.
const DECAY_DIVISOR: usize = 256;

/// Records that a row of this size was read.
pub(super) fn record(bytes: usize) {
    if bytes > ROW_BYTES {
        member::with(|member| member.recent_row_bytes.fetch_max(bytes, Ordering::Relaxed));
    }
}

/// Returns the bytes that the next read will probably need.
pub fn predict_read_bytes() -> usize {
    predict_row_bytes().max(USUAL_BYTES)
}

/// Like [`predict_read_bytes`], for a read of one row.
pub fn predict_row_bytes() -> usize {
    member::with(|member| member.recent_row_bytes.load(Ordering::Relaxed)).max(ROW_BYTES)
}

/// Returns whether a read of one row must reserve more than the usual memory.
pub fn has_large_rows() -> bool {
    predict_row_bytes() > ROW_BYTES
}

/// Lowers the prediction before a read runs. Reads that only wait must not lower it: their rows may all be large.
pub fn lower_prediction() {
    let lower = |recent: usize| (recent > ROW_BYTES).then(|| recent - recent / DECAY_DIVISOR);
    member::with(|member| _ = member.recent_row_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, lower));
}

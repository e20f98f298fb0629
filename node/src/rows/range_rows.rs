//! Visits all rows of a range, however the pages that are read divide them. Pure, except for what `read` reads.

use crate::rows::page::{Page, PageLimits};
use crate::rows::store::StoreError;
use shkv_proto::KeyspaceId;
use shkv_proto::limits::PAGE_BYTES_DEFAULT;
use shkv_proto::message::{KeySpan, RowsDigest, Scan};
use std::ops::ControlFlow;

/// The rows to visit.
#[derive(Clone, Copy, Debug)]
pub struct RangeRows<'a> {
    /// Their keys.
    pub range: KeySpan<'a>,
    /// Whether the last key comes first.
    pub reverse: bool,
    /// Whether the values are omitted.
    pub keys_only: bool,
    /// Maximum number of rows; at least 1.
    pub rows_max: usize,
}

impl RangeRows<'_> {
    /// Calls `visit` with key, version and value of each row, until it breaks. `read` reads a page.
    ///
    /// # Errors
    /// The error of `read`.
    pub fn visit(
        self,
        read: impl Fn(&Scan, PageLimits) -> Result<Page, StoreError>,
        mut visit: impl FnMut(&[u8], u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let Self { range, reverse, keys_only, rows_max: mut remaining } = self;
        let mut parts = range.parts();
        while let Some((start, end)) = if reverse { parts.next_back() } else { parts.next() } {
            let part = Scan::range(KeyspaceId::SYSTEM, start.to_vec(), end.map(<[u8]>::to_vec)); // pages ignore the keyspace
            let mut next_scan = Some(Scan { reverse, keys_only, ..part });
            while let Some(scan) = next_scan.take() {
                let page = read(&scan, PageLimits { rows: remaining, bytes: PAGE_BYTES_DEFAULT })?;
                remaining -= page.rows.len();
                if page.iter().try_for_each(|(key, version, value)| visit(key, version, value)).is_break()
                    || remaining == 0
                {
                    return Ok(());
                }
                next_scan = page.next.map(|next| scan.resumed(next));
            }
        }
        Ok(())
    }
}

/// Returns the digest of the rows of a range. Stops at the first row beyond `expected_rows`.
///
/// # Errors
/// The error of `read`, which reads a page.
pub fn digest(
    range: KeySpan<'_>,
    expected_rows: u32,
    read: impl Fn(&Scan, PageLimits) -> Result<Page, StoreError>,
) -> Result<RowsDigest, StoreError> {
    let mut digest = RowsDigest::default();
    let rows = RangeRows { range, reverse: false, keys_only: true, rows_max: expected_rows as usize + 1 };
    rows.visit(read, |key, version, _| {
        digest.add(key, version);
        ControlFlow::Continue(())
    })?;
    Ok(digest)
}

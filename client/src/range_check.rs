//! The condition that a range still has the rows that were read from it. Pure.

use crate::collections::hidden;
use crate::range::KeyRange;
use bytes::Bytes;
use shkv_proto::codec;
use shkv_proto::merge::Row;
use shkv_proto::message::{KeySpan, RowsDigest};

/// The condition that a range has exactly certain rows, each with its version; see [`crate::Txn::check_range`].
/// [`crate::Client::transact`] creates these conditions by itself.
///
/// It has a fixed size, and stays valid across failovers and reshards.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// use shkv_client::{KeyRange, RangeCheck};
///
/// let seats = KeyRange::prefix("seat/");
/// let mut unchanged = RangeCheck::new(seats.clone());
/// let mut rows = client.scan(seats).keys_only().rows();
/// while let Some(row) = rows.next().await? {
///     unchanged.add(&row);
/// }
/// if unchanged.rows() < 100 {
///     client.txn().check_range(unchanged).put("seat/ada", "").commit().await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeCheck {
    pub(crate) start: Bytes,
    end: Option<Bytes>,
    skips_pages: bool,
    pub(crate) rows: RowsDigest,
}

impl RangeCheck {
    /// Creates the condition that a range has no rows.
    pub fn new(range: impl Into<KeyRange>) -> Self {
        let KeyRange { start, end } = KeyRange::to_read(range);
        let skips_pages = hidden::are_skipped(&start, end.as_deref());
        Self { start: start.into(), end: end.map(Bytes::from), skips_pages, rows: RowsDigest::default() }
    }

    /// Adds a row that the range must have. The order of the rows does not matter.
    pub fn add(&mut self, row: &Row) {
        self.rows.add(&row.key, row.version);
    }

    /// Returns the number of rows that were added.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.rows.rows as usize
    }

    /// Ends the range at the cursor of a scan that has stopped early. Not a stable API.
    #[doc(hidden)]
    pub fn end_at(&mut self, cursor: Vec<u8>, reverse: bool) {
        if reverse {
            self.start = cursor.into();
        } else {
            self.end = Some(cursor.into());
        }
    }

    /// Encodes the condition. Not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        codec::encode(&(self.span(true), self.rows)).unwrap_or_default() // fails only for bounds of megabytes, which no scan accepts
    }

    /// Decodes the result of [`RangeCheck::to_bytes`]. Not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (KeySpan { start, end, skips_pages }, rows) = codec::decode_borrowed(bytes).ok()?;
        Some(Self { start: Bytes::copy_from_slice(start), end: end.map(Bytes::copy_from_slice), skips_pages, rows })
    }

    pub(crate) fn span(&self, hides_pages: bool) -> KeySpan<'_> {
        KeySpan { start: &self.start, end: self.end.as_deref(), skips_pages: self.skips_pages && hides_pages }
    }
}

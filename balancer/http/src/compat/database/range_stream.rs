//! Streams the rows of ranges of ids.

use crate::Front;
use crate::compat::database::catalog::Catalog;
use crate::compat::database::{DatabaseError, HandlerResult, RowJson, schema_of};
use crate::long_read::ResponseSnapshot;
use crate::serve::stream::{self, Pages};
use axum::http::StatusCode;
use bytes::Bytes;
use shkv_client::Row;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_client::table::rows;
use shkv_proto::KeyspaceId;
use shkv_proto::limits::{PAGE_BYTES_DEFAULT, RANGE_ROWS_MAX};
use shkv_proto::message::{Failure, Scan};
use std::sync::Arc;

/// A range of ids in one keyspace.
pub(super) struct IdRange {
    /// The JSON text before its rows.
    before: String,
    keyspace: KeyspaceId,
    start: Vec<u8>,
    end: Option<Vec<u8>>,
}

impl IdRange {
    /// Creates a range of the ids from `low` to `high`, both inclusive. It is empty if `low` is greater than `high`.
    ///
    /// # Errors
    /// A refusal if the keyspace no longer exists, or another failure of the store.
    pub(super) async fn new(
        front: &Front,
        keyspace: &str,
        (low, high): (u64, u64),
        before: String,
        options: &RequestOptions,
    ) -> Result<Self, DatabaseError> {
        let keyspace = front.store.keyspace(keyspace, options).await?;
        let (start, end) = rows::span(low, high);
        Ok(Self { before, keyspace, start, end })
    }
}

/// Returns a response with the rows of all ranges. The JSON text `before` of each range precedes its rows; `end` follows the last range.
pub(super) async fn respond(
    front: &Front,
    catalog: &Arc<Catalog>,
    ranges: Vec<IdRange>,
    end: &'static str,
    options: &RequestOptions,
) -> HandlerResult {
    let (store, catalog, ranges) = (front.store.clone(), catalog.clone(), ranges.into());
    stream::paged(
        front,
        StatusCode::OK,
        RangePages { store, catalog, ranges, end, at: 0, next: None, has_rows: false, snapshot: None },
        options,
    )
    .await
}

/// The remaining rows of a response.
#[derive(Clone)]
struct RangePages {
    store: Store,
    catalog: Arc<Catalog>,
    ranges: Arc<[IdRange]>,
    end: &'static str,
    /// The index of the current range, and the start of its next page, or `None` for its first page.
    at: usize,
    next: Option<Vec<u8>>,
    /// Whether a row of the current range has been written.
    has_rows: bool,
    /// The snapshot of the current range, if that is long.
    snapshot: Option<Arc<ResponseSnapshot>>,
}

impl RangePages {
    /// Reads the next rows of the current range, and the start of the following ones.
    async fn read(
        &mut self,
        scan: &Scan,
        is_first: bool,
        options: &RequestOptions,
    ) -> Result<(Vec<Row>, Option<Vec<u8>>), Failure> {
        if is_first {
            self.snapshot = None;
            let first = self.store.scan_atomic(scan, RANGE_ROWS_MAX, options).await?;
            if first.next.is_some() {
                self.snapshot = ResponseSnapshot::take(&self.store, scan.keyspace, options).await?.map(Arc::new);
            }
            if self.snapshot.is_none() {
                return Ok((first.rows, first.next));
            }
        }
        let at_snapshot = self.snapshot.as_ref().map(|snapshot| options.clone().at(snapshot.read));
        let page = self.store.scan(scan, None, at_snapshot.as_ref().unwrap_or(options)).await?;
        Ok((page.rows, page.next))
    }
}

impl Pages for RangePages {
    type Error = DatabaseError;

    async fn page(&self, options: &RequestOptions) -> Result<(Bytes, Option<Self>), DatabaseError> {
        let (schema, mut position, mut text) = (schema_of(&self.catalog)?, self.clone(), Vec::new());
        while let Some(range) = self.ranges.get(position.at) {
            if text.len() >= PAGE_BYTES_DEFAULT {
                return Ok((text.into(), Some(position)));
            }
            let start = position.next.take().unwrap_or_else(|| {
                text.extend_from_slice(range.before.as_bytes());
                range.start.clone()
            });
            if range.end.as_ref().is_none_or(|end| start < *end) {
                let scan = Scan::range(range.keyspace, start, range.end.clone());
                let (rows, next) = Box::pin(position.read(&scan, scan.start == range.start, options)).await?;
                for row in rows {
                    if std::mem::replace(&mut position.has_rows, true) {
                        text.push(b',');
                    }
                    let row = RowJson(schema, schema.decode(&row.value)?);
                    serde_json::to_writer(&mut text, &row).map_err(|error| DatabaseError::bad(error.to_string()))?;
                }
                if next.is_some() {
                    position.next = next;
                    return Ok((text.into(), Some(position)));
                }
            }
            (position.at, position.has_rows) = (position.at + 1, false);
        }
        text.extend_from_slice(self.end.as_bytes());
        Ok((text.into(), None))
    }
}

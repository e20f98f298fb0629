//! Operations of a batch that check or read a range. Deterministic: they have the same result on every replica.

use crate::rows::items::BadEntry;
use crate::rows::page::{self, Page, PageLimits};
use crate::rows::range_rows::{self, RangeRows};
use crate::rows::store::StoreError;
use crate::rows::view::View;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::{BufMut, Bytes, BytesMut};
use shkv_proto::message::{BatchOp, Failure, KeySpan, RowHead, RowsDigest, Scan, ScanDone};
use shkv_proto::{codec, keys};
use std::ops::ControlFlow;

fn pages_of(view: &View) -> impl Fn(&Scan, PageLimits) -> Result<Page, StoreError> {
    move |scan, limits| page::read_in_place(&[view], scan, limits)
}

/// Returns the digest of this shard's rows in a range, which has `expected` in all shards together.
pub fn digest(view: &View, range: KeySpan<'_>, expected: RowsDigest) -> Result<RowsDigest, BadEntry> {
    range_rows::digest(range, expected.rows, pages_of(view)).map_err(|error| BadEntry::new(error.to_string()))
}

/// Returns the error of the first range whose rows in this shard are not the expected ones.
pub fn check(view: &View, ops: &[BatchOp<'_>]) -> Result<Option<Failure>, BadEntry> {
    for (op, operation) in ops.iter().zip(0..) {
        let BatchOp::CheckRange { range, rows: expected } = *op else { continue };
        let found = digest(view, range, expected)?;
        #[cfg(debug_assertions)]
        if planted(Bug::RangeNotCounted) && found.rows > expected.rows {
            continue;
        }
        if found != expected {
            return Ok(Some(Failure::Condition { operation, version: None }));
        }
    }
    Ok(None)
}

/// Appends the result of a [`BatchOp::ReadRange`] to `out`: the length of a [`ScanDone`], that message, and its values.
pub fn read(view: &View, rows: RangeRows<'_>, bytes_max: usize, out: &mut BytesMut) -> Result<(), BadEntry> {
    let mut done = ScanDone { rows: vec![], next: None, revision: view.revision, other_revisions: vec![] };
    let (mut values, mut bytes) = (Vec::new(), 0);
    // One more row is read, to find out whether the range continues.
    let visited = RangeRows { rows_max: rows.rows_max + 1, ..rows }.visit(pages_of(view), |key, version, value| {
        if let Some(last) = done.rows.last().filter(|_| done.rows.len() >= rows.rows_max || bytes >= bytes_max) {
            done.next = Some(keys::bound_after(&last.key, rows.reverse));
            return ControlFlow::Break(());
        }
        bytes += key.len() + value.len();
        values.extend_from_slice(value);
        done.rows.push(RowHead { key: Bytes::copy_from_slice(key), version, value_bytes: value.len() as u32 });
        ControlFlow::Continue(())
    });
    visited.map_err(|error| BadEntry::new(error.to_string()))?;
    let head = codec::encode(&done)?;
    out.put_u32_le(head.len() as u32);
    out.put_slice(&head);
    out.put_slice(&values);
    Ok(())
}

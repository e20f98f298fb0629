//! Log entries that clear a shard. Pure.
//!
//! A shard can have any number of rows, and an entry must be small. So a committed `Clear` only locks the
//! shard. Its leaders then list the rows and delete them in further entries, the last of which ends the lock.

use super::ops;
use crate::rows::items::BadEntry;
use crate::rows::view::View;
use serde::{Deserialize, Serialize};
use shkv_proto::codec;
use shkv_proto::message::TxnId;

/// Head of a [`WriteKind::ClearRows`](super::WriteKind::ClearRows).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClearRows<'a> {
    /// The transaction that clears the shard.
    pub txn: TxnId,
    /// The key from which the rows were listed. The step applies only if the previous one has ended there.
    pub start: &'a [u8],
    /// The keys of the rows.
    #[serde(borrow)]
    pub keys: Vec<&'a [u8]>,
    /// The start of the next step; `None` in the last one.
    #[serde(borrow)]
    pub next: Option<&'a [u8]>,
}

/// Applies a step. Returns `false` if it was applied before.
pub(super) fn clear_rows(view: &mut View, head: &[u8]) -> Result<bool, BadEntry> {
    let ClearRows { txn, start, keys, next } = codec::decode_borrowed(head)?;
    if view.state.locks.clearing() != Some((txn, start)) {
        return Ok(false);
    }
    for key in keys {
        ops::delete(view, key, false)?;
    }
    view.state.locks.set_clearing(txn, next);
    Ok(true)
}

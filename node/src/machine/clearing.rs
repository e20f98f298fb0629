//! Log entries that clear a shard. Pure.
//!
//! A shard can have any number of rows, and an entry must be small. So a committed `Clear` only locks the
//! shard. Its leaders then list the rows and delete them in further entries, the last of which ends the lock.

use super::{Answer, AppliedWrite, BadEntry, Done, aborted, ops};
use crate::rows::view::View;
use serde::{Deserialize, Serialize};
use shkv_proto::message::TxnId;
use shkv_proto::{ShardId, codec};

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

/// Applies a committed `Clear`.
pub(super) fn begin_clearing(view: &mut View) {
    view.revision += 1;
    view.history.skip(view.revision);
    // A batch of one shard has no id of a transaction, and no other one has this revision.
    let txn = view.history.txn().unwrap_or(TxnId { shard: ShardId::SYSTEM, term: 0, number: view.revision });
    view.state.locks.set_clearing(txn, Some(&[]));
}

impl AppliedWrite<'_> {
    pub(super) fn clear_rows(&mut self, head: &[u8]) -> Answer {
        let ClearRows { txn, start, keys, next } = codec::decode_borrowed(head).map_err(BadEntry::from)?;
        if self.view.state.locks.clearing() != Some((txn, start)) {
            return Ok(Err(aborted("the rows were deleted already")));
        }
        for key in keys {
            ops::delete(self.view, key, false)?;
        }
        self.view.state.locks.set_clearing(txn, next);
        Ok(Ok(Done::Internal))
    }
}

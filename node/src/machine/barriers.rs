//! Log entries that take a [barrier](crate::rows::barrier), or delete the rows behind one. Pure.
//!
//! A shard can have any number of rows, and an entry must be small. So a committed [`BatchOp::Clear`] only locks the
//! shard. Its leaders then list the rows and delete them in further entries, the last of which ends the lock.

use super::{Answer, AppliedWrite, BadEntry, Done, WriteKind, aborted, ops, too_many_transactions};
use crate::rows::locks::PreparedPart;
use crate::rows::view::View;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shkv_proto::message::{BatchOp, Failure, PrepareDone, TxnId};
use shkv_proto::{ShardId, codec};

/// Head of a [`WriteKind::ClearRows`].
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

/// Applies a committed [`BatchOp::Clear`].
pub(super) fn begin_clearing(view: &mut View) {
    view.revision += 1;
    view.history.skip(view.revision);
    // A batch of one shard has no id of a transaction, and no other one has this revision.
    let txn = view.history.txn().unwrap_or(TxnId { shard: ShardId::SYSTEM, term: 0, number: view.revision });
    view.state.locks.set_clearing(txn, Some(&[]));
}

impl AppliedWrite<'_> {
    /// Takes the barrier of a prepare. The prepare is applied again whenever a transaction that it waits for has ended.
    pub(super) fn prepare_barrier(&mut self, txn: TxnId, op: BatchOp<'_>, head: &[u8]) -> Answer {
        let locks = &mut self.view.state.locks;
        match locks.barrier().map(|barrier| barrier.txn) {
            Some(owner) if owner == txn => {}
            // A range is locked in the lowest shard first, and a clear takes that one last. So only one of them may wait.
            Some(_) if op == BatchOp::Clear => return Ok(Err(Failure::locked().into())),
            Some(owner) => return Ok(Err(self.locked(owner, WriteKind::Prepare, head, &[]))),
            None if locks.is_held_by(&txn) => return Ok(Err(Failure::locked().into())),
            None if !locks.has_room(&[op], head.len()) => return Ok(Err(too_many_transactions())),
            None => locks.acquire(txn, &[op], PreparedPart { head: Bytes::copy_from_slice(head), tail: Bytes::new() }),
        }
        let earlier = locks.before_barrier();
        #[cfg(debug_assertions)]
        let earlier = earlier.filter(|_| !planted(Bug::BarrierNotDrained));
        Ok(match earlier {
            Some(earlier) => Err(self.locked(earlier, WriteKind::Prepare, head, &[])),
            None => Ok(Done::Prepare(PrepareDone { removed: 0, rows: vec![] }, Bytes::new())),
        })
    }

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

//! The lock that keeps all other transactions out of a range, whichever keys they use. A shard has at most one. Pure.

use shkv_proto::message::{BatchOp, KeySpan, TxnId};

/// A barrier, and the transaction that owns it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Barrier {
    /// The owner.
    pub txn: TxnId,
    /// What it locks.
    pub kind: BarrierKind,
}

/// The purpose of a barrier.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BarrierKind {
    /// A [`BatchOp::LockRange`]. Reads pass.
    Range {
        /// The first key.
        start: Vec<u8>,
        /// The key after the range.
        end: Option<Vec<u8>>,
        /// The time after which a leader removes the barrier.
        hold_ms: u32,
    },
    /// A [`BatchOp::Clear`] that is prepared. It locks all keys exclusively.
    PreparedClear,
    /// The same once it is committed, until the leader has deleted the rows.
    Clearing {
        /// The key before which the rows are deleted.
        next: Vec<u8>,
    },
}

impl Barrier {
    /// Returns the barrier that a prepared operation takes, if any.
    #[must_use]
    pub fn of(txn: TxnId, op: &BatchOp<'_>) -> Option<Self> {
        let kind = match *op {
            BatchOp::LockRange { range, hold_ms } => {
                BarrierKind::Range { start: range.start.to_vec(), end: range.end.map(<[u8]>::to_vec), hold_ms }
            }
            BatchOp::Clear => BarrierKind::PreparedClear,
            _ => return None,
        };
        Some(Self { txn, kind })
    }

    /// Returns the keys that it locks.
    #[must_use]
    pub fn range(&self) -> KeySpan<'_> {
        match &self.kind {
            BarrierKind::Range { start, end, .. } => KeySpan { start, end: end.as_deref(), skips_pages: false },
            BarrierKind::PreparedClear | BarrierKind::Clearing { .. } => KeySpan::ALL,
        }
    }

    /// Returns whether it also delays linearizable reads.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        !matches!(self.kind, BarrierKind::Range { .. })
    }
}

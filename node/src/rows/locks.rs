//! Locks of a shard: which transaction has locked which keys, and the writes that it has prepared. Pure.
//!
//! Ranges and shared reads take shared locks, which delay only writes. All other operations lock their key exclusively, which also delays
//! linearizable reads. A shard can also have one [`Barrier`].

use crate::rows::barrier::{Barrier, BarrierKind};
use crate::rows::memtable::Key;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use shkv_proto::limits::KEY_BYTES_MAX;
use shkv_proto::message::{BatchOp, Condition, KeySpan, TxnId};
use std::collections::BTreeMap;
use std::ops::Bound;

/// Maximum bytes of prepared writes in a shard; a prepare that would exceed it is refused as busy.
pub const PREPARED_BYTES_MAX: usize = 16 << 20;
/// Maximum number of locked keys in a shard; a prepare that would exceed it is refused as busy.
pub const LOCKED_KEYS_MAX: usize = 100_000;
/// Maximum number of locked ranges in a shard, because each write is compared with all of them. A prepare that would exceed it is refused
/// as busy.
const LOCKED_RANGES_MAX: usize = 1_000;

/// A key after all others, and after all bounds.
static LAST_KEY: [u8; KEY_BYTES_MAX + 2] = [u8::MAX; KEY_BYTES_MAX + 2];

/// The writes that a transaction has prepared in this shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PreparedPart {
    /// Head of the [`shkv_proto::Kind::Prepare`] request.
    pub head: Bytes,
    /// Values of its puts.
    pub tail: Bytes,
}

/// The locks of a shard.
///
/// # Invariants
/// * `keys`, `shared_keys` and `ranges` have the locks of the operations in `prepared`. Between [`Locks::remove_prepared`] and
///   [`Locks::release`] they also have those that are still to be released.
/// * No two transactions lock a key exclusively, and none writes a key on which another has a shared lock.
/// * The barrier has a part in `prepared`, unless it is clearing the shard. Then `prepared` is empty.
/// * `bytes` is the size of all prepared parts, and at most [`PREPARED_BYTES_MAX`].
/// * At most [`LOCKED_KEYS_MAX`] keys are locked.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Locks {
    /// The holder of each exclusive lock, and whether it may store a row with the key.
    keys: BTreeMap<Key, (TxnId, bool)>,
    /// The holders of each key's shared lock, in ascending order. No list is empty.
    shared_keys: BTreeMap<Key, Vec<TxnId>>,
    ranges: BTreeMap<TxnId, Vec<LockedRange>>,
    barrier: Option<Box<Barrier>>,
    prepared: BTreeMap<TxnId, PreparedPart>,
    bytes: usize,
}

/// A contiguous range of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
struct LockedRange {
    start: Key,
    end: Option<Key>,
}

impl LockedRange {
    fn span(&self) -> KeySpan<'_> {
        KeySpan { start: &self.start, end: self.end.as_deref(), skips_pages: false }
    }
}

impl Locks {
    /// Returns whether nothing is locked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.prepared.is_empty() && self.barrier.is_none()
    }

    /// Returns the transactions that may be committed, but are not completely applied, in ascending order.
    pub fn txns(&self) -> impl Iterator<Item = TxnId> {
        let prepared = self.prepared.keys().copied().filter(|txn| self.hold_ms(txn).is_none());
        prepared.chain(self.clearing().map(|(txn, _)| txn))
    }

    /// Returns the barrier.
    #[must_use]
    pub fn barrier(&self) -> Option<&Barrier> {
        self.barrier.as_deref()
    }

    /// Returns the transaction that has locked all keys exclusively.
    #[must_use]
    pub fn holder_of_all(&self) -> Option<TxnId> {
        self.barrier().filter(|barrier| barrier.is_exclusive()).map(|barrier| barrier.txn)
    }

    /// Returns how long a transaction may keep its [`BarrierKind::Range`]; `None` if it has none.
    #[must_use]
    pub fn hold_ms(&self, txn: &TxnId) -> Option<u32> {
        match self.barrier()? {
            Barrier { txn: owner, kind: BarrierKind::Range { hold_ms, .. } } if owner == txn => Some(*hold_ms),
            _ => None,
        }
    }

    /// Returns the committed transaction that clears the shard, and the key before which the rows are deleted.
    #[must_use]
    pub fn clearing(&self) -> Option<(TxnId, &[u8])> {
        match self.barrier()? {
            Barrier { txn, kind: BarrierKind::Clearing { next } } => Some((*txn, next)),
            _ => None,
        }
    }

    /// Records the key from which a transaction has yet to clear the shard. `None` ends its barrier.
    pub fn set_clearing(&mut self, txn: TxnId, next: Option<&[u8]>) {
        self.barrier = next.map(|next| Box::new(Barrier { txn, kind: BarrierKind::Clearing { next: next.to_vec() } }));
    }

    /// Returns the transaction that has locked a key exclusively.
    #[must_use]
    pub fn holder(&self, key: &[u8]) -> Option<TxnId> {
        if self.keys.is_empty() {
            return self.holder_of_all();
        }
        self.holder_of_all().or_else(|| self.keys.get(key).map(|(txn, _)| *txn))
    }

    /// Returns whether a transaction has locked a key that it does more with than read, check or delete.
    #[must_use]
    pub fn may_be_stored(&self, key: &[u8]) -> bool {
        self.keys.get(key).is_some_and(|(_, stores)| *stores)
    }

    /// Returns a transaction that has locked a key of a range exclusively.
    #[must_use]
    pub fn holder_in(&self, range: KeySpan<'_>) -> Option<TxnId> {
        let holder_of_part = |(start, end): (&[u8], Option<&[u8]>)| {
            let bounds = (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded));
            self.keys.range::<[u8], _>(bounds).next().map(|(_, (txn, _))| *txn)
        };
        self.holder_of_all().or_else(|| range.parts().find_map(holder_of_part))
    }

    /// Returns a transaction that has any lock within a range.
    fn locker_in(&self, range: KeySpan<'_>) -> Option<TxnId> {
        let shared_key = || {
            let (key, holders) =
                self.shared_keys.range::<[u8], _>((Bound::Included(range.start), Bound::Unbounded)).next()?;
            holders.first().copied().filter(|_| range.contains(key))
        };
        let overlaps = |locked: &LockedRange| locked.span().overlaps(range);
        let shared_range = || self.ranges.iter().find(|(_, ranges)| ranges.iter().any(overlaps)).map(|(txn, _)| *txn);
        self.holder_in(range).or_else(shared_key).or_else(shared_range)
    }

    /// Returns a transaction whose lock, exclusive or shared, keeps a key from being written.
    #[must_use]
    pub fn write_blocker(&self, key: &[u8]) -> Option<TxnId> {
        if self.is_empty() {
            return None;
        }
        let barrier = self.barrier().filter(|barrier| barrier.range().contains(key));
        barrier.map(|barrier| barrier.txn).or_else(|| self.locker_of(key))
    }

    /// Like [`Locks::write_blocker`], for a transaction that passes a [`BarrierKind::Range`].
    fn locker_of(&self, key: &[u8]) -> Option<TxnId> {
        let has_key = |range: &LockedRange| range.span().contains(key);
        self.holder(key)
            .or_else(|| self.shared_keys.get(key)?.first().copied())
            .or_else(|| self.ranges.iter().find(|(_, ranges)| ranges.iter().any(has_key)).map(|(txn, _)| *txn))
    }

    /// Returns a transaction with a lock that conflicts with one of the operations.
    #[must_use]
    pub fn blocker(&self, ops: &[BatchOp<'_>]) -> Option<TxnId> {
        if self.is_empty() {
            return None;
        }
        let owner = ops.iter().find_map(|op| if let BatchOp::CheckLock { txn, .. } = op { Some(txn) } else { None });
        if owner.is_some_and(|owner| self.hold_ms(owner).is_none()) {
            return None; // its condition fails, which needs no wait
        }
        let passes = owner.is_some();
        #[cfg(debug_assertions)]
        let passes = passes || planted(Bug::BarrierIgnored);
        let barrier = self.barrier().filter(|_| !passes);
        ops.iter().find_map(|op| match op.range() {
            Some(range) if op.is_barrier() => self.barrier().map(|it| it.txn).or_else(|| self.locker_in(range)),
            Some(range) => {
                barrier.filter(|it| it.range().overlaps(range)).map(|it| it.txn).or_else(|| self.holder_in(range))
            }
            None if let Some(barrier) = barrier.filter(|it| it.range().contains(op.key())) => Some(barrier.txn),
            None if op.is_write() => self.locker_of(op.key()),
            None => self.holder(op.key()),
        })
    }

    /// Returns whether a transaction has locks here.
    #[must_use]
    pub fn is_held_by(&self, txn: &TxnId) -> bool {
        self.prepared.contains_key(txn) || self.barrier().is_some_and(|barrier| barrier.txn == *txn)
    }

    /// Returns the transactions that have prepared writes here, in ascending order.
    pub fn holders(&self) -> impl Iterator<Item = &TxnId> {
        self.prepared.keys()
    }

    /// Returns the first locked key of a range, in scan direction; one before the range if all keys are locked.
    #[must_use]
    pub fn first_locked(&self, range: (Bound<&[u8]>, Bound<&[u8]>), reverse: bool) -> Option<&[u8]> {
        if self.holder_of_all().is_some() {
            return Some(if reverse { &LAST_KEY } else { &[] });
        }
        if self.keys.is_empty() {
            return None;
        }
        let mut range = self.keys.range::<[u8], _>(range);
        let first = if reverse { range.next_back() } else { range.next() };
        first.map(|(key, _)| &key[..])
    }

    /// Returns whether a part with these operations and this many bytes stays within the limits.
    #[must_use]
    pub fn has_room(&self, ops: &[BatchOp<'_>], bytes: usize) -> bool {
        let new_ranges = ops.iter().filter(|op| op.range().is_some()).count();
        self.keys.len() + self.shared_keys.len() + ops.len() <= LOCKED_KEYS_MAX
            && self.bytes + bytes <= PREPARED_BYTES_MAX
            && (new_ranges == 0 || self.ranges.values().map(Vec::len).sum::<usize>() + new_ranges <= LOCKED_RANGES_MAX)
    }

    /// Stores a prepared part and takes the locks of its operations. They must have no [blocker](Locks::blocker), and the transaction must
    /// not have a part here.
    pub fn acquire(&mut self, txn: TxnId, ops: &[BatchOp<'_>], part: PreparedPart) {
        for op in ops {
            if let Some(barrier) = Barrier::of(txn, op) {
                self.barrier = Some(Box::new(barrier));
            } else if let Some(range) = op.range() {
                #[cfg(debug_assertions)]
                if planted(Bug::RangeNotLocked) {
                    continue;
                }
                let owned = |(start, end): (&[u8], Option<&[u8]>)| LockedRange {
                    start: Key::from(start),
                    end: end.map(Key::from),
                };
                self.ranges.entry(txn).or_default().extend(range.parts().map(owned));
            } else if op.is_shared_read() {
                let holders = self.shared_keys.entry(Key::from(op.key())).or_default();
                if let Err(at) = holders.binary_search(&txn) {
                    holders.insert(at, txn);
                }
            } else {
                let is_delete = matches!(op, BatchOp::Delete { condition, .. } if *condition != Condition::Absent);
                let (_, stores) = self.keys.entry(Key::from(op.key())).or_insert((txn, false));
                *stores |= op.is_write() && !is_delete;
            }
        }
        self.bytes += part.head.len() + part.tail.len();
        self.prepared.insert(txn, part);
    }

    /// Removes a prepared part. The caller then [releases](Locks::release) its locks.
    pub fn remove_prepared(&mut self, txn: &TxnId) -> Option<PreparedPart> {
        let part = self.prepared.remove(txn)?;
        self.bytes -= part.head.len() + part.tail.len();
        Some(part)
    }

    /// Releases the locks that a transaction has taken for these operations.
    pub fn release(&mut self, txn: TxnId, ops: &[BatchOp<'_>]) {
        self.ranges.remove(&txn);
        self.barrier.take_if(|barrier| barrier.txn == txn);
        for op in ops.iter().filter(|op| op.range().is_none()) {
            if !op.is_shared_read() {
                self.keys.remove(op.key());
            } else if let Some(holders) = self.shared_keys.get_mut(op.key()) {
                holders.retain(|holder| *holder != txn);
                if holders.is_empty() {
                    self.shared_keys.remove(op.key());
                }
            }
        }
    }

    /// Returns the prepared parts in ascending order of their transactions.
    pub fn prepared(&self) -> impl Iterator<Item = (&TxnId, &PreparedPart)> {
        self.prepared.iter()
    }

    /// Asserts the invariants that can be checked in constant time. Must not be called for state from another node, which may be invalid.
    pub fn check_invariants(&self) {
        debug_assert!(
            !self.prepared.is_empty() || self.keys.is_empty(),
            "{} keys are locked by no transaction",
            self.keys.len()
        );
        debug_assert!(!self.prepared.is_empty() || self.bytes == 0, "{} bytes but no prepared part", self.bytes);
        let has_shared = !self.shared_keys.is_empty() || !self.ranges.is_empty();
        debug_assert!(!self.prepared.is_empty() || !has_shared, "no transaction holds the shared locks");
        debug_assert!(self.bytes <= PREPARED_BYTES_MAX, "{} bytes are prepared", self.bytes);
        debug_assert!(self.keys.len() <= LOCKED_KEYS_MAX, "{} keys are locked", self.keys.len());
    }
    /// Returns the number of locked keys.
    #[cfg(test)]
    pub fn keys(&self) -> usize {
        self.keys.len()
    }
}

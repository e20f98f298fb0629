//! Change buffer: the last changes of a shard's rows in log order, kept in memory for watches. Pure.
//!
//! All shards of a node share one memory budget: a change is evicted once the later changes in all of these shards exceed the budget. So
//! a shard with many changes may use most of the budget. The history is lost when the process ends. After a restart it contains the changes
//! of the log entries that were replayed.

#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use shkv_proto::ShardId;
use shkv_proto::message::{ChangeHead, NEVER, TxnId};
use shkv_proto::reserved::is_hidden;
use std::collections::VecDeque;

/// Maximum bytes of a block with several changes. A new block is also started once the node's shards have written more than 1 /
/// [`BLOCKS_PER_BUDGET`] of the budget since the current block was started.
const BLOCK_BYTES: usize = 64 << 10;
/// Minimum number of blocks that the budget is divided into.
const BLOCKS_PER_BUDGET: u64 = 16;
/// Capacity of a shard's first block, in bytes.
const BLOCK_BYTES_MIN: usize = 256;
/// Maximum number of changes that one read scans, because writes wait while the history is read.
pub(super) const SCANNED_MAX: usize = 10_000;
/// Bytes of an encoded [`TxnId`].
const TXN_BYTES: usize = 20;
/// Bytes of an encoded expiry time.
const EXPIRY_BYTES: usize = 8;

/// Memory budget that the histories of all shards of a node share.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HistoryBudget {
    /// Total bytes written to these histories since the node started.
    pub written: u64,
    /// Maximum bytes that are kept; 0 disables the history.
    pub bytes_max: u64,
}

/// The last changes of a shard.
///
/// # Invariants
/// * The history has every change after revision `first`, up to `last`. A change that does not directly follow `last` restarts the history,
///   so that a read from an older revision returns `None` and a watch never silently misses a change.
/// * Revisions ascend within and across blocks.
/// * No block is empty, and no block's `since` is greater than `budget.written`.
#[derive(Debug, Default)]
pub struct ChangeHistory {
    first: u64,
    last: u64,
    /// The revision at which the shard took over its keys from other shards; 0 if unknown.
    opened: u64,
    blocks: VecDeque<Block>,
    budget: HistoryBudget,
    /// The transaction that the next changes belong to.
    txn: Option<TxnId>,
}

/// Changes that are evicted together.
#[derive(Debug)]
struct Block {
    /// Value of [`HistoryBudget::written`] when the block was started.
    since: u64,
    /// One head for each change.
    heads: Vec<HistoryEntryHead>,
    /// For each change: its expiry time if it has one, its transaction if it has one, its key and its value.
    bytes: Vec<u8>,
}

/// Fixed-size part of a change.
#[derive(Clone, Copy, Debug)]
struct HistoryEntryHead {
    revision: u64,
    /// Offset in the block at which the bytes of the change end.
    end: u32,
    key_bytes: u16,
    is_removed: bool,
    /// Whether the write that has removed the row had also created it.
    was_created: bool,
    expires: bool,
    has_txn: bool,
}

/// The result of [`ChangeHistory::read`].
#[derive(Debug, Default)]
pub struct ChangePage {
    /// The changes, in log order.
    pub changes: Vec<ChangeHead>,
    /// Expiry time of each changed row in milliseconds since 1970, or [`NEVER`]. A removal has a time only if the
    /// row had expired by then.
    pub expires: Vec<u64>,
    /// Concatenated values of the changes.
    pub values: Vec<u8>,
    /// The last revision up to which no change is missing.
    pub upto: u64,
    /// Whether the read stopped at a limit.
    pub has_more: bool,
}

impl ChangeHistory {
    /// Creates an empty history for rows that are at `revision`.
    #[must_use]
    pub fn new(revision: u64) -> Self {
        Self { first: revision, last: revision, ..Self::default() }
    }

    /// Returns the revision after which the history is complete.
    #[must_use]
    pub fn first(&self) -> u64 {
        self.first
    }

    /// Returns the revision at which the shard took over its keys from other shards; 0 if it did not, or if the revision is unknown.
    #[must_use]
    pub fn opened(&self) -> u64 {
        self.opened
    }

    /// Starts a series of changes that count towards this budget, and evicts blocks that exceed it.
    pub fn begin(&mut self, budget: HistoryBudget) {
        self.budget = budget;
        debug_assert!(self.blocks.back().is_none_or(|block| block.since <= budget.written), "the budget was reset");
        while self.oldest().is_some_and(|since| budget.written - since > budget.bytes_max) {
            let block = self.blocks.pop_front();
            self.first = block.and_then(|block| block.heads.last().copied()).map_or(self.last, |head| head.revision);
        }
        self.check_invariants();
    }

    /// Ends a series of changes. Returns the budget, whose `written` now includes them.
    pub fn end(&self) -> HistoryBudget {
        self.budget
    }

    /// Returns the value of [`HistoryBudget::written`] when the oldest block was started.
    #[must_use]
    pub fn oldest(&self) -> Option<u64> {
        self.blocks.front().map(|block| block.since)
    }

    /// Sets the transaction that the next changes belong to.
    pub fn set_txn(&mut self, txn: Option<TxnId>) {
        self.txn = txn;
    }

    /// Returns the transaction that the next changes belong to.
    #[must_use]
    pub fn txn(&self) -> Option<TxnId> {
        self.txn
    }

    /// Records a revision that changed no row.
    pub fn skip(&mut self, revision: u64) {
        self.advance_to(revision);
    }

    /// Records that no row was written up to a later revision.
    pub fn jump_to(&mut self, revision: u64) {
        self.last = revision;
        self.check_invariants();
    }

    /// Like [`ChangeHistory::add_until`], for a row that never expires.
    #[cfg(test)]
    pub fn add(&mut self, revision: u64, key: &[u8], value: Option<&[u8]>) {
        self.add_until(revision, key, value, NEVER);
    }

    /// Records that a row was written, or deleted if `value` is `None`.
    pub fn add_until(&mut self, revision: u64, key: &[u8], value: Option<&[u8]>, expires: u64) {
        if self.budget.bytes_max == 0 {
            return self.restart_at(revision);
        }
        self.advance_to(revision);
        self.push(revision, key, value, expires);
    }

    /// Records that the write of the last removal had created its row.
    pub fn mark_created(&mut self) {
        if let Some(head) = self.blocks.back_mut().and_then(|block| block.heads.last_mut()) {
            debug_assert!(head.is_removed && head.revision == self.last, "the last change is not that removal");
            head.was_created = true;
        }
    }

    /// Restarts the history at the revision at which the shard has taken over its keys from other shards.
    pub fn begin_serving(&mut self, revision: u64) {
        self.restart_at(revision);
        self.opened = revision;
    }

    fn restart_at(&mut self, revision: u64) {
        self.blocks.clear();
        (self.first, self.last) = (revision, revision);
    }

    fn advance_to(&mut self, revision: u64) {
        if revision != self.last + 1 {
            self.restart_at(revision.saturating_sub(1));
        }
        self.last = revision;
        self.check_invariants();
    }

    fn push(&mut self, revision: u64, key: &[u8], value: Option<&[u8]>, expires: u64) {
        let HistoryBudget { written, bytes_max } = self.budget;
        let is_expiring = expires != NEVER;
        let prefix_bytes = if self.txn.is_some() { TXN_BYTES } else { 0 } + if is_expiring { EXPIRY_BYTES } else { 0 };
        let bytes = prefix_bytes + key.len() + value.map_or(0, <[u8]>::len);
        let has_space = |block: &Block| {
            block.bytes.len() + bytes <= BLOCK_BYTES && written - block.since <= bytes_max / BLOCKS_PER_BUDGET
        };
        if !self.blocks.back().is_some_and(has_space) {
            // As large as the last block, because a shard with many changes usually continues to have many.
            let before = self.blocks.back().map_or((0, 0), |block| (block.bytes.len(), block.heads.len()));
            let capacity = before.0.clamp(BLOCK_BYTES_MIN, BLOCK_BYTES).max(bytes);
            let (heads, bytes) = (Vec::with_capacity(before.1.max(4)), Vec::with_capacity(capacity));
            self.blocks.push_back(Block { since: written, heads, bytes });
        }
        let Some(block) = self.blocks.back_mut() else { return };
        debug_assert!(block.heads.last().is_none_or(|head| head.revision <= revision), "{revision} is out of order");
        if is_expiring {
            block.bytes.extend_from_slice(&expires.to_le_bytes());
        }
        if let Some(TxnId { shard, term, number }) = self.txn {
            block.bytes.extend_from_slice(&shard.0.to_le_bytes());
            block.bytes.extend_from_slice(&term.to_le_bytes());
            block.bytes.extend_from_slice(&number.to_le_bytes());
        }
        block.bytes.extend_from_slice(key);
        block.bytes.extend_from_slice(value.unwrap_or_default());
        block.heads.push(HistoryEntryHead {
            revision,
            end: block.bytes.len() as u32,
            key_bytes: key.len() as u16,
            is_removed: value.is_none(),
            was_created: false,
            expires: is_expiring,
            has_txn: self.txn.is_some(),
        });
        self.budget.written += (bytes + size_of::<HistoryEntryHead>()) as u64;
    }

    /// Returns revision and key of the changes after the revision `after` that were not evicted.
    pub fn keys_after(&self, after: u64) -> impl Iterator<Item = (u64, &[u8])> {
        self.heads_after(after).map(|(head, key)| (head.revision, key))
    }

    /// Like [`ChangeHistory::keys_after`], for the changes that have stored a row, even if only within one write.
    pub fn keys_stored_after(&self, after: u64) -> impl Iterator<Item = (u64, &[u8])> {
        let written = self.heads_after(after).filter(|(head, _)| !head.is_removed || head.was_created);
        written.map(|(head, key)| (head.revision, key))
    }

    fn heads_after(&self, after: u64) -> impl Iterator<Item = (&HistoryEntryHead, &[u8])> {
        let from = self.blocks.partition_point(|block| block.heads.last().is_none_or(|head| head.revision <= after));
        self.blocks.range(from..).flat_map(move |block| {
            (block.heads.partition_point(|head| head.revision <= after)..block.heads.len()).map(|at| {
                let head = &block.heads[at];
                let start = at.checked_sub(1).map_or(0, |before| block.heads[before].end as usize);
                let key_start =
                    start + usize::from(head.expires) * EXPIRY_BYTES + usize::from(head.has_txn) * TXN_BYTES;
                (head, &block.bytes[key_start..][..head.key_bytes as usize])
            })
        })
    }

    /// Returns the changes after the revision `after` to keys from `start` (inclusive) to `end` (exclusive), or `None` if changes after
    /// that revision were evicted. Changes of one transaction are never split, so the page may exceed `bytes_max`.
    #[must_use]
    pub fn read(&self, after: u64, start: &[u8], end: Option<&[u8]>, bytes_max: usize) -> Option<ChangePage> {
        self.read_matching(after, bytes_max, |key| key >= start && end.is_none_or(|end| key < end) && !is_hidden(key))
    }

    /// Like [`ChangeHistory::read`], for the keys for which `is_wanted` holds. They may be those of hidden rows.
    #[must_use]
    pub fn read_matching(&self, after: u64, bytes_max: usize, is_wanted: impl Fn(&[u8]) -> bool) -> Option<ChangePage> {
        if after < self.first {
            return None;
        }
        let mut read = ChangePage { upto: after, ..ChangePage::default() };
        let (mut returned, mut scanned, mut last_txn) = (0, 0, None);
        let from = self.blocks.partition_point(|block| block.heads.last().is_none_or(|head| head.revision <= after));
        for block in self.blocks.range(from..) {
            let first = block.heads.partition_point(|head| head.revision <= after);
            let mut at = first.checked_sub(1).map_or(0, |before| block.heads[before].end as usize);
            for head in &block.heads[first..] {
                let bytes = &block.bytes[at..head.end as usize];
                at = head.end as usize;
                let (expires, bytes) = if head.expires { expiry_of(bytes) } else { (NEVER, bytes) };
                let (txn, bytes) = if head.has_txn { txn_of(bytes) } else { (None, bytes) };
                let continues_txn = txn.is_some() && txn == last_txn;
                if !continues_txn && (returned >= bytes_max || scanned >= SCANNED_MAX) {
                    read.has_more = true;
                    #[cfg(debug_assertions)]
                    if planted(Bug::MarkTooEarly) {
                        read.upto = self.last;
                    }
                    return Some(read);
                }
                (last_txn, scanned, read.upto) = (txn, scanned + 1, head.revision);
                let (key, value) = bytes.split_at(head.key_bytes as usize);
                if !is_wanted(key) {
                    continue;
                }
                returned += bytes.len() + size_of::<HistoryEntryHead>();
                read.values.extend_from_slice(value);
                read.expires.push(expires);
                read.changes.push(ChangeHead {
                    key: Bytes::copy_from_slice(key),
                    version: head.revision,
                    value_bytes: (!head.is_removed).then_some(value.len() as u32),
                    txn,
                });
            }
        }
        read.upto = self.last.max(after);
        Some(read)
    }

    /// Asserts the invariants that can be checked in constant time.
    fn check_invariants(&self) {
        #[cfg(debug_assertions)]
        if planted(Bug::UndoneTold) || planted(Bug::HistoryOverSnapshot) {
            return; // these faults violate the invariants on purpose
        }
        debug_assert!(self.first <= self.last, "the history is from {} to {}", self.first, self.last);
        debug_assert!(self.blocks.front().is_none_or(|block| !block.heads.is_empty()), "the oldest block is empty");
        debug_assert!(self.blocks.is_empty() || self.first < self.last, "the revision range is empty but has changes");
    }
}

fn expiry_of(bytes: &[u8]) -> (u64, &[u8]) {
    bytes.split_first_chunk().map_or((NEVER, bytes), |(expires, rest)| (u64::from_le_bytes(*expires), rest))
}

fn txn_of(bytes: &[u8]) -> (Option<TxnId>, &[u8]) {
    let (txn, rest) = bytes.split_at(TXN_BYTES);
    let number = |from: usize, to: usize| txn[from..to].iter().rev().fold(0, |all, byte| all << 8 | u64::from(*byte));
    (Some(TxnId { shard: ShardId(number(0, 4) as u32), term: number(4, 12), number: number(12, 20) }), rest)
}

/// Faults that a simulation plants.
#[cfg(debug_assertions)]
impl ChangeHistory {
    /// [`Bug::ChangeLostAtFlush`]: drops the last change.
    pub fn lose_last(&mut self) {
        if planted(Bug::ChangeLostAtFlush)
            && let Some(block) = self.blocks.back_mut()
            && block.heads.len() > 1
        {
            block.heads.pop();
            block.bytes.truncate(block.heads.last().map_or(0, |head| head.end as usize));
        }
    }

    /// [`Bug::HistoryOverSnapshot`]: continues the history from before an installed snapshot.
    pub fn append_to(&mut self, before: Self) {
        if planted(Bug::HistoryOverSnapshot) {
            *self = Self { last: self.last, ..before };
        }
    }

    /// [`Bug::UndoneTold`]: records a write whose condition did not hold.
    pub fn add_refused(&mut self, key: &[u8], value: &[u8]) {
        if planted(Bug::UndoneTold) && self.budget.bytes_max > 0 {
            self.push(self.last + 1, key, Some(value), NEVER);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn of(budget: u64) -> ChangeHistory {
        let mut history = ChangeHistory::new(10);
        history.begin(HistoryBudget { written: 0, bytes_max: budget });
        history
    }

    /// Version and value length of each change, and the last complete revision.
    type Summary = (Vec<(u64, Option<u32>)>, u64);

    fn returned(read: Option<ChangePage>) -> Option<Summary> {
        read.map(|read| (read.changes.iter().map(|change| (change.version, change.value_bytes)).collect(), read.upto))
    }

    #[test]
    fn read_returns_later_changes_or_none_if_evicted() {
        let mut history = of(1 << 20);
        history.add(11, b"a", Some(b"xy"));
        history.add(12, b"b", None);
        history.skip(13);
        history.add(14, b"a", Some(b""));
        let all = |after| returned(history.read(after, b"", None, 1 << 20));
        assert_eq!(all(10), Some((vec![(11, Some(2)), (12, None), (14, Some(0))], 14)));
        assert_eq!(all(12), Some((vec![(14, Some(0))], 14)));
        assert_eq!(all(20), Some((vec![], 20)), "a replica that is behind has no changes");
        assert_eq!(all(9), None);
        assert_eq!(returned(history.read(10, b"b", Some(b"c"), 1 << 20)), Some((vec![(12, None)], 14)));
        history.add(16, b"a", Some(b"z"));
        assert_eq!((returned(history.read(14, b"", None, 9)), history.first()), (None, 15), "revision 15 is missing");
    }

    #[test]
    fn changes_of_one_transaction_share_a_page() {
        let mut history = of(1 << 20);
        let txn = TxnId { shard: ShardId(7), term: 1 << 40, number: 3 };
        history.add(11, b"a", Some(b"1"));
        history.set_txn(Some(txn));
        (12..15).for_each(|revision| history.add(revision, b"a", Some(b"2")));
        history.set_txn(None);
        history.add(15, b"a", Some(b"3"));
        let read = history.read(11, b"", None, 1).expect("the changes are kept");
        assert_eq!((read.changes.len(), read.upto, read.has_more), (3, 14, true));
        assert!(read.changes.iter().all(|change| change.txn == Some(txn)) && read.values == b"222");
    }

    #[test]
    fn changes_carry_expiry_times() {
        let mut history = of(1 << 20);
        history.add_until(11, b"a", Some(b"1"), 7);
        history.set_txn(Some(TxnId { shard: ShardId(7), term: 1, number: 3 }));
        history.add_until(12, b"a", Some(b"2"), 1 << 50);
        history.add(13, b"a", None);
        let read = history.read(10, b"", None, 1 << 20).expect("the changes are kept");
        assert_eq!((read.expires, &read.values[..]), (vec![7, 1 << 50, NEVER], &b"12"[..]));
        assert!(read.changes.iter().all(|change| change.key == "a") && read.changes[1].txn.is_some());
    }

    #[test]
    fn zero_budget_keeps_no_changes() {
        let mut history = of(0);
        history.add(11, b"a", Some(b"1"));
        assert_eq!((history.first(), history.oldest()), (11, None));
        assert_eq!(returned(history.read(11, b"", None, 9)), Some((vec![], 11)));
    }

    proptest! {
        /// Reads pages from any revision, and checks that the history stays within its budget.
        #[test]
        fn history_agrees_with_a_plain_list(
            changes in prop::collection::vec((0..20_u8, prop::option::of(0..300_usize), 0..4_u64), 1..400),
            budget_bytes in 500..20_000_u64, after in 0..400_u64, bytes_max in 1..2_000_usize,
        ) {
            let (mut history, mut written, mut all) = (ChangeHistory::new(0), 0, vec![]);
            for ((key, value, others), revision) in changes.into_iter().zip(1..) {
                written += others * 100; // written by other shards
                history.begin(HistoryBudget { written, bytes_max: budget_bytes });
                let value = value.map(|bytes| vec![key; bytes]);
                history.add(revision, &[key], value.as_deref());
                written = history.end().written;
                all.push((revision, key, value.map(|value| value.len() as u32)));
            }
            let kept: usize = history.blocks.iter().map(|block| block.bytes.len() + block.heads.len() * size_of::<HistoryEntryHead>()).sum();
            prop_assert!(kept as u64 <= budget_bytes + 400);
            prop_assert!(written > budget_bytes || history.first() == 0);
            let (mut at, mut found) = (after.min(all.len() as u64), vec![]);
            let begin = at;
            loop {
                match history.read(at, &[5], Some(&[15]), bytes_max) {
                    None => { prop_assert!(at < history.first()); return Ok(()); }
                    Some(read) => {
                        found.extend(read.changes.iter().map(|change| (change.version, change.key[0], change.value_bytes)));
                        prop_assert!(read.upto > at || !read.has_more);
                        at = read.upto;
                        if !read.has_more { break; }
                    }
                }
            }
            all.retain(|(revision, key, _)| *revision > begin && (5..15).contains(key));
            prop_assert_eq!(found, all);
        }
    }
}

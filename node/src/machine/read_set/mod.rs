//! Finds the flushed rows that an entry may read, before it is applied. Collects those that are cached, and lists the
//! others. It never waits, and changes no result: a row that it overlooks is read while the entry is applied, which
//! development builds treat as a defect. An invalid write ends the search silently, because `apply` reports it.

mod etcd;

use super::{BadEntry, Decide, ENTRY_FIXED_BYTES, Expire, ForgetDecision, RecordFailure, WriteKind, time_of};
use crate::rows::fetched::{FetchedRow, FetchedRows, Miss, RowPart};
use crate::rows::items::read_items;
use crate::rows::memtable::Key;
use crate::rows::page::{self, PageLimits, PageReader};
use crate::rows::range_rows::RangeRows;
use crate::rows::store::Access;
use crate::rows::view::View;
use bytes::Bytes;
use etcd::EtcdReads;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::message::{Batch, BatchOp, Change, Condition, OutcomeId, Prepare, RetryId, Scan, Write};
use shkv_proto::reserved::HiddenRow;
use std::cell::Cell;
use std::ops::ControlFlow;

/// A range is read one row further for each earlier change of its entry, which may delete one, up to this many.
const EXTRA_ROWS_MAX: usize = 256;

/// The search for the rows of some entries.
pub struct ReadSet<'a> {
    pub(super) view: &'a View,
    fetched: &'a mut FetchedRows,
    /// Whether the results of the writes are used.
    wants_answers: bool,
    /// Whether earlier entries are not applied yet, so that only single rows can be predicted.
    pub(super) is_ahead: bool,
    /// Number of writes and operations of the entry so far.
    earlier_changes: usize,
    /// What must be read from the disk. After that, the search is repeated: these rows may name further ones.
    pub misses: Vec<Miss>,
    /// Whether the entry cannot read anything else.
    pub is_complete: bool,
}

impl<'a> ReadSet<'a> {
    /// Searches the entry that is applied next.
    pub fn of(entry: &[u8], view: &'a View, fetched: &'a mut FetchedRows, wants_answers: bool) -> Self {
        let mut set = Self {
            view,
            fetched,
            wants_answers,
            is_ahead: false,
            earlier_changes: 0,
            misses: vec![],
            is_complete: true,
        };
        if view.base.has_tables() {
            set.add_entry(entry);
        }
        set
    }

    /// Adds a later entry, so that its reads overlap with the others.
    pub fn add_later(&mut self, entry: &[u8]) {
        self.is_ahead = true;
        self.add_entry(entry);
    }

    fn add_entry(&mut self, entry: &[u8]) {
        let Some(time) = time_of(entry) else { return };
        let mut etcd = EtcdReads::at(time.max(self.view.state.log_time_ms));
        let _ = read_items(entry, ENTRY_FIXED_BYTES, |number, head, _| {
            let Some(kind) = WriteKind::from_number(number) else { return Ok(()) };
            let id = self.add_write(kind, head, &mut etcd).map_err(BadEntry::from)?;
            if let Some(key) = id.and_then(RetryId::key) {
                self.add_row(&HiddenRow::Outcome.key(key.hash), RowPart::Whole);
            }
            self.earlier_changes += 1;
            Ok(())
        });
        etcd.finish(self);
    }

    /// Adds the rows of a write, and returns its id.
    fn add_write(&mut self, kind: WriteKind, head: &[u8], etcd: &mut EtcdReads) -> Result<Option<RetryId>, CodecError> {
        match kind {
            WriteKind::Put | WriteKind::Delete => {
                let Write { key, condition, id, .. } = codec::decode_borrowed(head)?;
                self.add_condition(key, condition);
                if kind == WriteKind::Delete && (self.wants_answers || id.is_some()) {
                    self.add_row(key, RowPart::Head);
                }
                return Ok(id);
            }
            WriteKind::Change => {
                let Change { key, id, .. } = codec::decode_borrowed(head)?;
                self.add_row(key, RowPart::Whole);
                return Ok(id);
            }
            WriteKind::Batch | WriteKind::FillRows => {
                let Batch { ops, id, .. } = codec::decode_borrowed(head)?;
                self.add_ops(&ops, self.wants_answers || id.is_some());
                return Ok(id);
            }
            WriteKind::Decide => {
                let Decide { ops, id, .. } = codec::decode_borrowed(head)?;
                self.add_ops(&ops, true);
                return Ok(id);
            }
            WriteKind::RecordFailure => return Ok(Some(codec::decode::<RecordFailure>(head)?.id)),
            WriteKind::Etcd => return etcd.add_write(head, self),
            WriteKind::EtcdTick => etcd.add_tick(self),
            WriteKind::Restore => EtcdReads::add_restored(self),
            WriteKind::Prepare => self.add_ops(&codec::decode_borrowed::<Prepare<'_>>(head)?.ops, self.wants_answers),
            WriteKind::ForgetDecision => {
                let ForgetDecision { txn, .. } = codec::decode(head)?;
                if let Some(OutcomeId::Key { hash }) = self.view.state.decisions.get(&txn).and_then(|it| it.id) {
                    self.add_row(&HiddenRow::Outcome.key(hash), RowPart::Whole);
                }
            }
            WriteKind::Expire => {
                let Expire { seen_revision, rows } = codec::decode_borrowed(head)?;
                self.earlier_changes += rows.len();
                if self.view.flushed > seen_revision {
                    rows.iter().for_each(|(key, _)| self.add_row(key, RowPart::Head));
                }
            }
            WriteKind::Finish
            | WriteKind::Rules
            | WriteKind::Clock
            | WriteKind::ResetClock
            | WriteKind::ReshardBegin
            | WriteKind::ReshardCopy
            | WriteKind::ReshardOpen
            | WriteKind::ReshardClose
            | WriteKind::Advance
            | WriteKind::Fence
            | WriteKind::Close
            | WriteKind::Marks
            | WriteKind::ClearRows
            | WriteKind::RoutedBy => {}
        }
        Ok(None)
    }

    fn add_ops(&mut self, ops: &[BatchOp<'_>], counts_deleted: bool) {
        for op in ops {
            match *op {
                BatchOp::Read { .. }
                | BatchOp::ReadShared { .. }
                | BatchOp::Add { .. }
                | BatchOp::Append { .. }
                | BatchOp::Patch { .. }
                | BatchOp::PatchUntil { .. } => {
                    self.add_row(op.key(), RowPart::Whole);
                }
                BatchOp::Delete { key, condition: Condition::Always } if counts_deleted => {
                    self.add_row(key, RowPart::Head);
                }
                BatchOp::Put { .. } | BatchOp::PutUntil { .. } | BatchOp::Delete { .. } | BatchOp::Check { .. } => {
                    self.add_condition(op.key(), op.condition());
                }
                BatchOp::CheckAbsentSince { key, .. } => self.add_row(key, RowPart::Head),
                BatchOp::Clear | BatchOp::LockRange { .. } | BatchOp::CheckLock { .. } => {}
                BatchOp::CheckRange { range, rows } => {
                    let rows = RangeRows { range, reverse: false, keys_only: true, rows_max: rows.rows as usize + 1 };
                    self.add_range(rows, |_, _| true);
                }
                BatchOp::ReadRange { range, reverse, keys_only, rows_max, bytes_max } => {
                    let rows = RangeRows { range, reverse, keys_only, rows_max: rows_max as usize + 1 };
                    let mut bytes = 0;
                    self.add_range(rows, |key, value| {
                        let before = bytes;
                        bytes += key.len() + value.len();
                        before <= bytes_max as usize
                    });
                }
            }
        }
        self.earlier_changes += ops.len();
    }

    pub(super) fn has_earlier_changes(&self) -> bool {
        self.earlier_changes > 0
    }

    fn add_condition(&mut self, key: &[u8], condition: Condition<'_>) {
        match condition {
            Condition::Always => {}
            Condition::Absent | Condition::Present | Condition::Version(_) => self.add_row(key, RowPart::Head),
            Condition::Value(_) => self.add_row(key, RowPart::Whole),
        }
    }

    pub(super) fn add_row(&mut self, key: &[u8], part: RowPart) {
        if self.view.has_in_memory(key) || self.fetched.get(key).is_some_and(|row| row.has(part)) {
            return;
        }
        let has_room = if self.is_ahead { self.fetched.has_room_ahead() } else { self.fetched.has_room() };
        match has_room.then(|| FetchedRow::read(&self.view.base, key, part, &Access::MEMORY)) {
            Some(Ok(row)) => self.fetched.add(Key::from(key), row),
            Some(Err(_)) => self.misses.push(Miss::Row(Key::from(key), part)), // the fetch reports real errors
            None => self.is_complete = false,
        }
    }

    /// Adds a row, and returns its value if that is in memory.
    pub(super) fn add_value(&mut self, key: &[u8]) -> Option<Bytes> {
        self.add_row(key, RowPart::Whole);
        match (self.view.get_in_memory(key), self.fetched.get(key)) {
            (Some(row), _) => row.map(|row| row.value),
            (None, Some(FetchedRow::Whole(row))) => Some(row.value.clone()),
            (None, Some(FetchedRow::Absent | FetchedRow::Head(_)) | None) => None,
        }
    }

    /// Pins the blocks of a range while `continues` accepts its keys and values, up to the first page that is not cached.
    pub(super) fn add_range(&mut self, rows: RangeRows<'_>, mut continues: impl FnMut(&[u8], &[u8]) -> bool) {
        if self.is_ahead {
            return;
        }
        // Earlier writes may delete or expire rows of the range, which then ends later.
        self.is_complete &= !self.has_earlier_changes();
        let rows = RangeRows { rows_max: rows.rows_max + self.earlier_changes.min(EXTRA_ROWS_MAX), ..rows };
        let pins = self.fetched.pins();
        let access = Access { may_wait: false, pins: Some(pins.clone()) };
        let miss = Cell::new(None);
        let read = |scan: &Scan, limits: PageLimits| {
            page::read_with(&[self.view], scan, limits, &access).inspect_err(|_| {
                // A reader also counts the values in the memtables that it does not copy, and would end too early.
                let copied = if scan.keys_only { PageLimits { bytes: usize::MAX, ..limits } } else { limits };
                let reader = PageReader::begin(self.view, scan, copied).through_cache(Some(pins.clone()));
                miss.set(Some(Miss::Page(Box::new((reader, scan.clone(), limits)))));
            })
        };
        let _ =
            rows.visit(
                read,
                |key, _, value| if continues(key, value) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) },
            );
        self.is_complete &= !pins.is_full();
        self.misses.extend(miss.take().filter(|_| !pins.is_full()));
    }
}

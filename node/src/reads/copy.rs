//! What backups and reshards read from a shard: its rows in key order, its changed keys, and the rows of those keys.

#![expect(clippy::disallowed_methods, reason = "starts timers: between pages")]

use super::past::readable_mark;
use super::steps::read_blocking;
use crate::replica_view::{ReplicaView, read_failed};
use crate::rows::changed_keys::{ChangedKeys, ReaderId};
use crate::rows::marks::Mark;
use crate::rows::page::PageLimits;
use crate::rows::past::{PageAt, RowAt, RowsAt};
use crate::rows::view::View;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use crate::thread_timer::ThreadTimer;
use bytes::Bytes;
use shkv_proto::SnapshotId;
use shkv_proto::map::Part;
use shkv_proto::message::{CopiedRow, CopyProgress, Failure, FetchRowsDone, ListChangedDone, NEVER, RefusalCode, Scan};
use shkv_proto::reserved::{BACKED_UP, HIDDEN_END, HIDDEN_START, HiddenRow, KEPT_BY_EMPTYING, is_hidden};
use std::ops::Range;

/// Limits of one step of a page. They are low because writes wait while a step copies its rows from the memtables.
const STEP: PageLimits = PageLimits { rows: 2_048, bytes: 256 << 10 };
/// Maximum number of steps of a page, which bounds its time if most rows are deleted or belong to other targets.
const STEPS_MAX: usize = 32;
/// Number of a shard's readers that get that many steps. More readers divide them.
const FULL_PAGES_MAX: usize = 2;
/// Limits of a page with tiny steps.
const TINY_PAGE: PageLimits = PageLimits { rows: 16, bytes: 16 << 10 };
/// Size of a list of changed keys, and that size with tiny steps.
const KEYS_BYTES: usize = 1 << 20;
const TINY_KEYS_BYTES: usize = 4 << 10;
/// Approximate bytes of a [`CopiedRow`] without its key.
const ROW_OVERHEAD_BYTES: usize = 16;

/// The head of a page, and its tail with the values.
pub type SourcePage = (FetchRowsDone, Bytes);

/// Why rows are copied, which decides whether the [hidden rows](shkv_proto::idempotency) are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyPurpose {
    /// A target takes over keys, and must recognize repetitions of their writes.
    Reshard,
    /// Like `Reshard`, but without the rows of clients.
    Emptying,
    /// A backup or a recovery stores the rows of clients, and what etcd keeps about its keys and leases.
    Backup,
}

impl CopyPurpose {
    /// Returns whether a copy of `part` includes a row. An outcome does not name the keys of its write, so every target gets it.
    pub fn includes(self, keyspace: shkv_proto::KeyspaceId, part: &Part, key: &[u8]) -> bool {
        #[cfg(debug_assertions)]
        if planted(Bug::KeyedOutcomesNotCopied) {
            return part.has_key(keyspace, key) && (self == Self::Reshard || !is_hidden(key));
        }
        match self {
            Self::Reshard => part.has_key(keyspace, key) || HiddenRow::Outcome.has_key(key),
            Self::Emptying => KEPT_BY_EMPTYING.contains(&key) && Self::Reshard.includes(keyspace, part, key),
            Self::Backup => part.has_key(keyspace, key) && (!is_hidden(key) || BACKED_UP.contains(&key)),
        }
    }
}

/// Returns the limits of a page of about this size.
pub fn page_limits(bytes: usize) -> PageLimits {
    shkv_net::member::limits().steps.select(PageLimits { rows: usize::MAX, bytes }, TINY_PAGE)
}

/// A page while it is read. Its methods may block on the disk.
///
/// # Invariants
/// * `tail` starts with the values of the rows in `head`, in the same order.
pub struct PageBuilder<'a> {
    replica_view: &'a ReplicaView,
    /// The snapshot that is read; `None` for the current rows.
    snapshot: Option<SnapshotId>,
    /// What may still be added.
    pub room: PageLimits,
    steps_max: usize,
    /// The head of the response.
    pub head: FetchRowsDone,
    /// Its tail.
    pub tail: Vec<u8>,
}

impl<'a> PageBuilder<'a> {
    /// Starts an empty page of the current rows, or of a snapshot's rows.
    pub fn new(
        replica_view: &'a ReplicaView,
        snapshot: Option<SnapshotId>,
        progress: CopyProgress,
        room: PageLimits,
    ) -> Self {
        let view = replica_view.view.read();
        let head = FetchRowsDone {
            progress,
            rows: vec![],
            revision: view.revision,
            clock_ms: view.state.clock_ms,
            log_time_ms: view.state.log_time_ms,
            rows_scanned: 0,
            rows_total: view.base.len() + view.active.len() as u64,
        };
        Self { replica_view, snapshot, room, steps_max: STEPS_MAX, head, tail: vec![] }
    }

    /// Shortens the scan, so that many readers that take turns all get a page within the timeout of their requests.
    pub fn share_with(&mut self, readers: usize) {
        self.steps_max = STEPS_MAX.div_ceil(readers.div_ceil(FULL_PAGES_MAX).max(1));
    }

    /// Returns whether the page has reached a limit.
    pub fn is_full(&self) -> bool {
        self.room.rows == 0 || self.room.bytes == 0
    }

    fn mark(&self, view: &View) -> Result<Mark, Failure> {
        self.snapshot.map_or_else(|| Ok(view.present()), |id| readable_mark(view, id))
    }

    /// Adds a row, or a deletion if `value` is `None`.
    pub fn add(&mut self, key: &[u8], version: u64, expires: u64, value: Option<&[u8]>) {
        self.room.rows = self.room.rows.saturating_sub(1);
        self.room.bytes = self.room.bytes.saturating_sub(ROW_OVERHEAD_BYTES + key.len() + value.map_or(0, <[u8]>::len));
        self.tail.extend_from_slice(value.unwrap_or_default());
        self.head.rows.push(CopiedRow {
            key: Bytes::copy_from_slice(key),
            version,
            expires: (value.is_some() && expires != NEVER).then_some(expires),
            value_bytes: value.map(|value| value.len() as u32),
        });
    }

    /// Adds the row of a key, or its deletion. A row that has expired is added too, so that the copy reports its removal.
    pub fn add_key(&mut self, key: &[u8]) -> Result<(), Failure> {
        let view = self.replica_view.view.read();
        let mark = Mark { clock_ms: 0, ..self.mark(&view)? };
        let revision = view.revision.min(mark.revision);
        let reader = RowsAt::begin(&view, mark, [key].into_iter());
        drop(view);
        for row in reader.read() {
            match row.map_err(|error| read_failed(&error))? {
                Some(row) => self.add(key, row.version, row.expires, Some(&row.value)),
                None => self.add(key, revision, NEVER, None),
            }
        }
        Ok(())
    }

    /// Adds the next rows of `part` that the copy lacks, and advances its progress.
    pub fn add_next_rows(&mut self, part: &Part, purpose: CopyPurpose) -> Result<(), Failure> {
        for _ in 0..self.steps_max {
            let Some(before) = self.head.progress.copied_before.as_ref().filter(|_| !self.is_full()) else { break };
            self.replica_view.sort_memtables();
            let view = self.replica_view.view.read();
            let ranges = match purpose {
                CopyPurpose::Reshard => ranges_to_scan(part, before, HIDDEN_START..HIDDEN_END),
                CopyPurpose::Emptying => {
                    let Range { start, end } = KEPT_BY_EMPTYING;
                    let kept = Part::Range { start: start.to_vec(), end: Some(end.to_vec()) };
                    ranges_to_scan(&kept, before, HIDDEN_START..HIDDEN_END)
                }
                CopyPurpose::Backup => ranges_to_scan(part, before, BACKED_UP),
            };
            let mut ranges = ranges.into_iter();
            let Some((start, end)) = ranges.next() else {
                self.head.progress.copied_before = None;
                break;
            };
            let scan = Scan::range(self.replica_view.keyspace(), start, end);
            let reader = PageAt::begin(&view, self.mark(&view)?, &scan, STEP);
            drop(view);
            let mut scanned = PageLimits { rows: 0, bytes: 0 };
            let next = reader.visit(&scan, true, |key, RowAt { version, expires, value }| {
                if purpose.includes(self.replica_view.keyspace(), part, key) {
                    self.add(key, version, expires, Some(value));
                    self.head.rows_scanned += 1;
                }
                scanned.rows += 1;
                scanned.bytes += key.len() + value.len();
                !self.is_full() && scanned.rows < STEP.rows && scanned.bytes < STEP.bytes
            });
            let next = next.map_err(|error| read_failed(&error))?;
            self.head.progress.copied_before = next.or_else(|| ranges.next().map(|(start, _)| start));
        }
        Ok(())
    }

    /// Returns the response.
    pub fn finish(self) -> SourcePage {
        (self.head, self.tail.into())
    }
}

/// Returns the start and the end of the ranges that remain to be scanned from the key `before` on, in ascending order. The `hidden` rows
/// may be outside of `part`.
fn ranges_to_scan(part: &Part, before: &[u8], hidden: Range<&[u8]>) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
    let (start, end) = match part {
        Part::Range { start, end } => (&start[..], end.as_deref()),
        Part::Hash { .. } => (&[][..], None),
    };
    let lower_end = end.map_or(HIDDEN_START, |end| end.min(HIDDEN_START));
    let ranges = [(start, Some(lower_end)), (hidden.start, Some(hidden.end)), (start.max(HIDDEN_END), end)];
    let remaining = ranges.into_iter().map(|(start, end)| (start.max(before), end));
    let remaining = remaining.filter(|(start, end)| end.is_none_or(|end| *start < end));
    remaining.map(|(start, end)| (start.to_vec(), end.map(<[u8]>::to_vec))).collect()
}

/// Returns the next keys that have changed after a revision, or after the current one. The replica keeps later changes
/// for the reader from now on, also if it fails.
///
/// # Errors
/// [`Failure::Behind`] if the replica has not reached that revision; [`changes_lost`].
pub fn changed_keys(
    shared: &Shared,
    replica_view: &ReplicaView,
    reader: ReaderId,
    after: Option<u64>,
) -> Result<ListChangedDone, Failure> {
    let view = replica_view.view.read();
    let revision = view.revision;
    if after > Some(revision) {
        return Err(Failure::Behind { revision });
    }
    let mut index = view.changed_keys.lock();
    #[cfg(debug_assertions)]
    index.take_if(|_| planted(Bug::ChangedKeysNotKept));
    let index = index.get_or_insert_with(|| Box::new(ChangedKeys::new(revision, shared.copies.key_memory.clone())));
    index.acknowledge(reader, after.unwrap_or(0), shared.clock.now());
    let bytes_max = shkv_net::member::limits().steps.select(KEYS_BYTES, TINY_KEYS_BYTES);
    let read = index.read(after.unwrap_or(revision), &view.history, bytes_max);
    let (keys, are_all) = read.ok_or_else(|| changes_lost(replica_view))?;
    // The shard's revision can be higher than the revision of its last change.
    let upto = keys.last().filter(|_| !are_all).map_or(revision, |(_, last)| *last);
    Ok(ListChangedDone { keys, upto, revision })
}

/// Returns the refusal of a request for changes that the replica no longer has.
pub fn changes_lost(replica_view: &ReplicaView) -> Failure {
    let text = format!("the node no longer has the changes of shard {} since the last page", replica_view.shard);
    Failure::refusal(RefusalCode::Forgotten, text)
}

/// Reads a page on a thread that may block, after the [pause](crate::copies::Copies) for earlier pages. `is_written`
/// states whether clients write to the shard.
pub async fn read_paced<T: Send + 'static>(
    shared: &Shared,
    is_written: bool,
    read: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    pause(shared).await;
    read_timed(shared, is_written, read).await
}

/// Waits for the end of the pause for earlier pages.
pub async fn pause(shared: &Shared) {
    if let Some(pause) = shared.copies.pause(shared.clock.now()) {
        tokio::time::sleep(pause).await;
    }
}

/// Like [`read_paced`], for a caller that has already [paused](pause).
pub async fn read_timed<T: Send + 'static>(
    shared: &Shared,
    is_written: bool,
    read: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let clock = shared.clock;
    let timed = move || {
        let timer = ThreadTimer::start();
        let began = clock.now();
        let page = read();
        // While the thread has waited for a processor, the clients have had it.
        let ended = clock.now().saturating_sub(timer.waited().as_nanos() as u64);
        Ok((page, began..ended.max(began)))
    };
    let (page, work) = read_blocking(timed).await?;
    shared.copies.record_page(work, shared.client_frames(), is_written);
    page
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::EntryId;
    use crate::rows::shard_state::ShardState;
    use crate::rows::store::FlushedRows;
    use shkv_proto::{KeyspaceId, ReplicaId, ShardId};

    #[test]
    fn hidden_rows_are_scanned_in_key_order() {
        let range = |start: &[u8], end: Option<&[u8]>| (start.to_vec(), end.map(<[u8]>::to_vec));
        let hidden = range(HIDDEN_START, Some(HIDDEN_END));
        let all = HIDDEN_START..HIDDEN_END;
        let low = Part::Range { start: b"a".to_vec(), end: Some(b"m".to_vec()) };
        assert_eq!(ranges_to_scan(&low, b"c", all.clone()), [range(b"c", Some(b"m")), hidden.clone()]);
        assert_eq!(ranges_to_scan(&Part::all(), HIDDEN_START, all), [hidden, range(HIDDEN_END, None)]);
    }

    #[test]
    fn pages_have_each_row_once_with_its_expiry() {
        let mut view = View::new(FlushedRows::empty(), ShardState::default(), EntryId::default(), 0);
        (1..=10).for_each(|key| view.put_until(&[key], 1, key.into(), b"value"));
        view.active.delete(&[2], 2);
        let replica_view = ReplicaView::new(ShardId(1), ReplicaId(1), KeyspaceId(1), Part::all(), view);
        let mut progress = CopyProgress::default();
        let mut pages = vec![];
        while progress.copied_before.is_some() {
            let mut page = PageBuilder::new(&replica_view, None, progress, PageLimits { rows: 5, ..STEP });
            page.add_next_rows(&Part::all(), CopyPurpose::Reshard).unwrap();
            pages.push((page.head.rows_scanned, Vec::from_iter(page.head.rows.iter().filter_map(|row| row.expires))));
            progress = page.head.progress;
        }
        assert_eq!(pages, [(5, vec![1, 3, 4, 5, 6]), (4, vec![7, 8, 9, 10])]);
    }
}

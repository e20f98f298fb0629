//! Counts of one shard, which read only the ranges that the [cache](crate::rows::count_cache) lacks.
//!
//! A count is not atomic. So it checks its consistency once, at its start: every later state of the replica is at least
//! as fresh. Only locked and overdue rows need more, and are read as a scan reads them.

use super::estimate::{EXACT_ROWS_MAX, Estimate};
use super::scan::{self, ScanContext};
use super::{ReadState, estimate, read_blocking, read_consistent};
use crate::replica_view::ReplicaView;
use crate::reply::{Reply, head_of};
use crate::request_stats::{LongestWait, WaitReason};
use crate::rows::count_cache::{AFTER_ALL_KEYS, CachedCounts, RowCount, SpanBudget};
use crate::rows::memtable::Key;
use crate::rows::page::{Page, PageLimits};
use crate::rows::store::StoreError;
use crate::shared::Shared;
use shkv_net::task::boxed;
use shkv_proto::Frame;
use shkv_proto::limits::{COUNT_ROWS_MAX, PAGE_BYTES_MAX, PAGE_ROWS_MAX};
use shkv_proto::message::{Consistency, CountDone, Failure, MAY_ESTIMATE, RefusalCode, Scan, WITH_EXPIRING_ROWS};
use shkv_proto::reserved::is_hidden;
use std::ops::{Bound, Range};
use std::sync::Arc;

const PAGE_LIMITS: PageLimits = PageLimits { rows: PAGE_ROWS_MAX, bytes: PAGE_BYTES_MAX };
/// Maximum number of misses that a count reads concurrently.
const READS_MAX: usize = 8;
/// Assumed bytes of a row, if the size of the shard is unknown.
const ROW_BYTES_DEFAULT: u64 = 128;

/// Handles a count: replies with the number of rows in a range. If only the first part of the range was counted, the
/// reply also has the key from which to continue.
pub async fn count(shared: Arc<Shared>, frame: Frame, reply: Reply) {
    let Some((scan, mut reply)) = head_of::<Scan>(&frame, reply) else { return };
    if !scan.other_shards.is_empty() {
        return reply.failed(&Failure::refusal(RefusalCode::Malformed, "a count can read only one shard"));
    }
    let may_estimate = frame.tail == MAY_ESTIMATE;
    let mut request = CountRequest {
        shared: &shared,
        context: ScanContext::of(&frame),
        reply_at: shared.clock.now() + frame.header.timeout().as_nanos() as u64 / 2,
        longest: &mut reply.longest,
        rows_read: 0,
        reads_max: READS_MAX,
    };
    match request.run(Scan { keys_only: true, ..scan }, may_estimate).await {
        Ok(PartialCount { count, next }) => {
            let tail = count.expiring.to_le_bytes();
            let has_tail = may_estimate || frame.tail == WITH_EXPIRING_ROWS;
            reply.done_copied(&CountDone { rows: count.rows, next }, if has_tail { &tail } else { &[] });
        }
        Err(failure) => reply.failed(&failure),
    }
}

/// The rows of a range up to the key `next`, or up to its end.
struct PartialCount {
    count: RowCount,
    next: Option<Vec<u8>>,
}

struct CountRequest<'a> {
    shared: &'a Arc<Shared>,
    context: ScanContext,
    /// Half of the caller's timeout, by the node's clock. If the caller timed out, it would lose the partial count.
    reply_at: u64,
    longest: &'a mut LongestWait,
    rows_read: usize,
    /// Number of misses that the next step reads.
    reads_max: usize,
}

impl CountRequest<'_> {
    async fn run(&mut self, scan: Scan, may_estimate: bool) -> Result<PartialCount, Failure> {
        let replica = self.fresh_replica(&scan).await?;
        let estimate = match replica.as_ref().filter(|_| may_estimate) {
            Some(it) => estimate::if_large(self.shared, &it.replica_view, &scan, it.budget.row_bytes).await?,
            None => None,
        };
        match estimate {
            None => self.count_up_to(u64::MAX, replica, scan).await,
            Some(Estimate { count, has_pages: false }) => Ok(PartialCount { count, next: None }),
            Some(Estimate { count, has_pages: true }) => self.count_beside_pages(count, replica, scan).await,
        }
    }

    /// Counts the keys of a large shard with pages of Redis collections, and `all` rows. If it has many keys and fewer
    /// pages, it counts only the pages. Otherwise the caller continues with the keys.
    async fn count_beside_pages(
        &mut self,
        all: RowCount,
        replica: Option<FreshReplica>,
        scan: Scan,
    ) -> Result<PartialCount, Failure> {
        let keys = self.count_up_to(EXACT_ROWS_MAX, replica.clone(), scan.clone()).await?;
        if keys.next.is_none() || keys.count.rows <= EXACT_ROWS_MAX {
            return Ok(keys);
        }
        self.rows_read = 0;
        let pages = self.count_up_to(all.rows / 2, replica, estimate::pages_of(&scan)).await?;
        if pages.next.is_some() || pages.count.rows > all.rows / 2 {
            return Ok(keys);
        }
        let rows = (all.rows - pages.count.rows).max(keys.count.rows);
        Ok(PartialCount { count: RowCount { rows, expiring: all.expiring.min(rows) }, next: None })
    }

    /// Counts a range, but takes no further step once it has found more than `rows_max` rows.
    async fn count_up_to(
        &mut self,
        rows_max: u64,
        mut replica: Option<FreshReplica>,
        mut scan: Scan,
    ) -> Result<PartialCount, Failure> {
        let mut count = RowCount::default();
        loop {
            let step = match &replica {
                Some(replica) => self.count_with_cache(replica, &scan).await?,
                None => self.count_page(scan.clone()).await?,
            };
            // A reshard or a restore may have closed the shard during the step. Scans handle that.
            if replica.take_if(|it| it.replica_view.check_serves(scan.keyspace, self.context.epoch).is_err()).is_some()
            {
                continue;
            }
            count += step.count;
            let may_continue =
                count.rows <= rows_max && self.rows_read < COUNT_ROWS_MAX && self.shared.clock.now() < self.reply_at;
            match step.next {
                Some(next) if may_continue => scan = scan.resumed(next),
                next => return Ok(PartialCount { count, next }),
            }
            tokio::task::yield_now().await; // a step without misses does not wait
        }
    }

    /// Waits until the replica has the consistency of the count. Returns `None` if its cache cannot serve the count.
    async fn fresh_replica(&mut self, scan: &Scan) -> Result<Option<FreshReplica>, Failure> {
        // A range of only hidden rows shows them, and every other range omits them.
        let has_hidden_bound = is_hidden(&scan.start) || scan.end.as_deref().is_some_and(is_hidden);
        if has_hidden_bound || scan.reverse || matches!(scan.consistency, Consistency::Snapshot { .. }) {
            return Ok(None);
        }
        let ScanContext { shard, deadline, .. } = self.context;
        let Ok(replica_view) = scan::replica_for_scan(self.shared, shard, scan) else { return Ok(None) };
        let read = || std::future::ready(Ok(replica_view.view.read().revision));
        let state = |revision: &u64| ReadState { revision: *revision, is_locked: false, first_expiry: None };
        match read_consistent(self.shared, &replica_view, scan.consistency, deadline, self.longest, read, state).await {
            Ok(_) => Ok(Some(FreshReplica::new(self.shared, replica_view, scan.consistency))),
            Err(Failure::WrongShard { .. }) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    async fn count_page(&mut self, scan: Scan) -> Result<PartialCount, Failure> {
        let page = scan::page(self.shared, self.context, scan, PAGE_LIMITS, self.longest).await?;
        Ok(self.add_page(page))
    }

    fn add_page(&mut self, page: Page) -> PartialCount {
        self.rows_read += page.rows.len();
        PartialCount { count: RowCount::of(&page.rows), next: page.next }
    }

    /// Counts the part of the range that one lookup covers, but no further than one page of a miss.
    async fn count_with_cache(&mut self, replica: &FreshReplica, scan: &Scan) -> Result<PartialCount, Failure> {
        let CachedCounts { misses, after, end } = replica.look_up(scan, self.reads_max);
        let mut reads = Vec::with_capacity(misses.len());
        for miss in &misses {
            let replica = replica.clone();
            let scan = part_of(scan, &miss.keys);
            reads.push(tokio::spawn(boxed(read_blocking(move || replica.read_miss(&scan)))));
        }
        let began = self.shared.clock.now();
        let mut pages = Vec::with_capacity(reads.len());
        for read in reads {
            pages.push(read.await.map_err(|error| Failure::unknown(error.to_string()))??);
        }
        self.longest.add(WaitReason::Rows, self.shared.clock.now().saturating_sub(began));

        let mut count = RowCount::default();
        for (miss, page) in misses.iter().zip(pages) {
            let part = match replica.must_wait(&page) {
                true => self.count_page(part_of(scan, &miss.keys)).await?,
                false => self.add_page(page),
            };
            count += miss.before;
            count += part.count;
            if part.next.is_some() {
                self.reads_max = 1; // writes could evict the later misses again before this one is finished
                return Ok(PartialCount { count, next: part.next });
            }
        }
        self.reads_max = READS_MAX;
        count += after;
        Ok(PartialCount { count, next: (end[..] < *end_of(scan)).then(|| end.to_vec()) })
    }
}

/// A replica that has applied all writes that a count must include.
#[derive(Clone)]
struct FreshReplica {
    replica_view: Arc<ReplicaView>,
    budget: SpanBudget,
    /// The shard's time of day at the start of a linearizable count; `None` for other counts.
    linearizable_at_ms: Option<u64>,
}

impl FreshReplica {
    fn new(shared: &Shared, replica_view: Arc<ReplicaView>, consistency: Consistency) -> Self {
        let on_disk = shared.sizes.visible(replica_view.shard);
        let shard_rows = replica_view.view.read().size(on_disk).rows;
        let row_bytes = on_disk.bytes.and_then(|bytes| bytes.checked_div(on_disk.rows)).filter(|bytes| *bytes > 0);
        let budget = SpanBudget {
            memory: shared.span_memory.clone(),
            node_bytes: shared.sizes.bytes(),
            shard_rows,
            row_bytes: row_bytes.unwrap_or(ROW_BYTES_DEFAULT),
        };
        let clock_ms = replica_view.view.read().state.clock_ms;
        let linearizable_at_ms = (consistency == Consistency::Linearizable).then(|| replica_view.now_ms(clock_ms));
        Self { replica_view, budget, linearizable_at_ms }
    }

    fn look_up(&self, scan: &Scan, misses_max: usize) -> CachedCounts {
        let view = self.replica_view.view.read();
        let now = view.state.clock_ms.max(self.linearizable_at_ms.unwrap_or(0));
        let is_locked = |keys: Range<&[u8]>| {
            view.state.locks.first_locked((Bound::Included(keys.start), Bound::Excluded(keys.end)), false).is_some()
        };
        view.counts.lock().look_up(&scan.start[..]..end_of(scan), now, is_locked, misses_max, &self.budget)
    }

    /// Reads and caches a page. Blocks on the disk.
    fn read_miss(&self, scan: &Scan) -> Result<Page, StoreError> {
        let keys = Key::from(&scan.start[..])..Key::from(end_of(scan));
        let read = self.replica_view.view.read().counts.lock().begin_read(keys);
        let mut page = scan::read_page_blocking(&self.replica_view, scan, PAGE_LIMITS)?;
        self.replica_view.view.read().counts.lock().finish_read(read, &page, &self.budget);
        page.keys = Vec::new(); // the page waits for the other reads
        Ok(page)
    }

    /// Returns whether the rows of a page depend on a transaction's decision, or on an entry that advances the clock.
    fn must_wait(&self, page: &Page) -> bool {
        self.linearizable_at_ms.is_some_and(|now| page.is_locked || page.rows.iter().any(|row| row.expires <= now))
    }
}

fn end_of(scan: &Scan) -> &[u8] {
    scan.end.as_deref().unwrap_or(AFTER_ALL_KEYS)
}

fn part_of(scan: &Scan, keys: &Range<Key>) -> Scan {
    let end = (keys.end[..] != *AFTER_ALL_KEYS).then(|| keys.end.to_vec());
    Scan { start: keys.start.to_vec(), end, ..scan.clone() }
}

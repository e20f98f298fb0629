//! Reshard targets on this node: shards that copy rows from source shards and then take over from them, with their progress.

use parking_lot::Mutex;
use shkv_net::distance::PeerTime;
use shkv_net::member::{self, Scale};
use shkv_proto::ShardId;
use shkv_proto::limits::SHARD_CLOCK_LEAD_MS_MAX;
use shkv_proto::message::{CopyShardsDone, FetchRowsDone};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

/// Number of source shards from which a node copies rows at the same time. Other work needs the disks, too.
const COPIES_MAX: usize = 1;
/// Interval between copied pages while little memory is free, so that a copy also progresses under constant writes.
const COPY_EVERY: Duration = Duration::from_millis(100);
/// How long a target counts as ready after it has received all changes of a source. The round-trip time of the request is added, because a
/// target always lags behind a distant source by that time.
const READY_WITHIN: PeerTime = PeerTime::new(Duration::from_millis(400), 4);
/// Time within which a target that has all rows must gain on the writers.
const GAIN_WITHIN: Duration = Duration::from_secs(10);
/// Number of times that the rows of a source are copied again before that counts as an error.
const RESTARTS_MAX: u32 = 3;

/// The reshard targets that are led by replicas of this node.
///
/// # Invariants
/// * `owners_low` is the number of owners whose last report was that they have little free memory.
#[derive(Debug)]
pub struct ReshardTargets {
    /// Progress by target shard.
    pub active: Mutex<BTreeMap<ShardId, Arc<TargetProgress>>>,
    /// Permits for copying rows.
    pub copy_permits: Semaphore,
    /// Notified when the node has received a newer map.
    pub map_changed: Notify,
    /// Number of this node's owners that have little memory left for rows.
    owners_low: AtomicUsize,
    /// Paces copies to this node.
    pub incoming: CopyPacer,
    /// Paces copies from this node.
    pub outgoing: CopyPacer,
}

/// Limits how often rows are copied while memory is low.
#[derive(Debug, Default)]
pub struct CopyPacer {
    last: Mutex<Option<Instant>>,
    /// Number of calls with tiny steps, where a quarter of them find memory low.
    calls: AtomicUsize,
}

impl CopyPacer {
    /// Returns whether more rows may be copied now. Changes of rows that were already copied are sent regardless.
    pub fn may_copy(&self, targets: &ReshardTargets, now: Instant) -> bool {
        if member::limits().steps == Scale::Tiny {
            // Pseudo-random, so that no caller gets the same result on every call.
            let calls = self.calls.fetch_add(1, Ordering::Relaxed) as u64;
            return calls.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 62 > 0;
        }
        let mut last = self.last.lock();
        if targets.is_memory_low() && last.is_some_and(|last| now.saturating_duration_since(last) < COPY_EVERY) {
            return false;
        }
        *last = Some(now);
        true
    }
}

impl Default for ReshardTargets {
    fn default() -> Self {
        Self {
            active: Mutex::default(),
            copy_permits: Semaphore::new(COPIES_MAX),
            map_changed: Notify::new(),
            owners_low: AtomicUsize::new(0),
            incoming: CopyPacer::default(),
            outgoing: CopyPacer::default(),
        }
    }
}

impl ReshardTargets {
    /// Records that an owner has little memory left, or has enough again.
    pub fn set_memory_low(&self, is_memory_low: bool) {
        if is_memory_low {
            self.owners_low.fetch_add(1, Ordering::Relaxed);
        } else {
            let before = self.owners_low.fetch_sub(1, Ordering::Relaxed);
            debug_assert!(before > 0, "an owner reported enough memory without reporting low memory first");
        }
    }

    /// Returns whether an owner has little memory left, which should be kept for clients' writes.
    pub fn is_memory_low(&self) -> bool {
        self.owners_low.load(Ordering::Relaxed) > 0
    }
}

/// Progress of one reshard target, as its leader sees it.
#[derive(Debug)]
pub struct TargetProgress {
    /// The term in which this leader started to copy.
    pub term: u64,
    /// The rows that earlier leaders have copied.
    rows_before: u64,
    from: Mutex<BTreeMap<ShardId, SourceProgress>>,
}

/// Progress of copying from one source shard.
#[derive(Debug, Default)]
struct SourceProgress {
    /// Rows copied so far, and the approximate number of all rows of the source.
    rows_copied: u64,
    rows_total: u64,
    restarts: u32,
    /// How far its clock was ahead of the time of day at its last page.
    clock_lead_ms: Option<u64>,
    /// While only changes are missing: their number of revisions at the last comparison, and the time of that.
    lag: Option<(u64, Instant)>,
    /// Whether the lag had not shrunk at that comparison.
    is_outrun: bool,
    /// Time until which the target counts as having all changes of the source.
    caught_up_until: Option<Instant>,
    error: Option<String>,
}

impl SourceProgress {
    /// Returns why the copy does not approach its end. The controller aborts a reshard if that lasts.
    fn problem(&self) -> Option<String> {
        if self.restarts > RESTARTS_MAX {
            return Some(format!("its replicas have lost the latest changes {} times", self.restarts));
        }
        let outrun = || "its rows change faster than they are copied, although its writers are slowed".to_owned();
        self.error.clone().or_else(|| self.is_outrun.then(outrun))
    }
}

impl TargetProgress {
    /// Creates the progress of a new leader.
    pub fn new(term: u64, rows_before: u64, sources: impl IntoIterator<Item = ShardId>) -> Self {
        let from = sources.into_iter().map(|source| (source, SourceProgress::default())).collect();
        Self { term, rows_before, from: Mutex::new(from) }
    }

    /// Records a page that was requested at `requested_at`, and is stored now.
    pub fn record_page(&self, from: ShardId, done: &FetchRowsDone, requested_at: Instant, now: Instant) {
        let mut all = self.from.lock();
        let progress = all.entry(from).or_default();
        progress.rows_copied += done.rows_scanned;
        progress.rows_total = done.rows_total.max(progress.rows_copied);
        progress.error = None;
        let has_all_rows = done.progress.copied_before.is_none();
        let lag = done.revision.saturating_sub(done.progress.upto);
        if has_all_rows && lag == 0 {
            progress.caught_up_until = Some(now + READY_WITHIN.get() + now.saturating_duration_since(requested_at));
        }
        if !has_all_rows || lag == 0 {
            progress.lag = None;
            progress.is_outrun = false;
        } else if progress.lag.is_none_or(|(_, compared_at)| now >= compared_at + GAIN_WITHIN) {
            progress.is_outrun = progress.lag.replace((lag, now)).is_some_and(|(before, _)| lag >= before);
        }
    }

    /// Records how far the clock of a source is ahead of the time of day.
    pub fn record_clock_lead(&self, from: ShardId, lead_ms: u64) {
        self.from.lock().entry(from).or_default().clock_lead_ms = Some(lead_ms);
    }

    /// Records that all rows of a source are copied again.
    pub fn record_restart(&self, from: ShardId) {
        let mut all = self.from.lock();
        let progress = all.entry(from).or_default();
        *progress = SourceProgress { restarts: progress.restarts + 1, ..SourceProgress::default() };
    }

    /// Records why copying from a source shard failed. The balancer receives it with the status.
    pub fn record_error(&self, from: ShardId, text: String) {
        tracing::debug!(%from, "copying rows from a source shard failed: {text}");
        self.from.lock().entry(from).or_default().error = Some(text);
    }

    /// Returns the progress over all sources. A target is ready when it has all changes of every source.
    pub fn status(&self, now: Instant) -> CopyShardsDone {
        let all = self.from.lock();
        let is_caught_up = |progress: &SourceProgress| progress.caught_up_until.is_some_and(|until| now <= until);
        let clocks = differing_clocks(&all);
        CopyShardsDone {
            rows_scanned: self.rows_before + all.values().map(|progress| progress.rows_copied).sum::<u64>(),
            rows_total: all.values().map(|progress| progress.rows_total).sum(),
            is_ready: !all.is_empty() && all.values().all(is_caught_up) && clocks.is_none(),
            is_open: false,
            error: all.iter().find_map(|(shard, it)| Some(format!("shard {shard}: {}", it.problem()?))).or(clocks),
        }
    }
}

/// Returns why the sources cannot be merged, if their clocks differ: the target takes the latest one.
fn differing_clocks(sources: &BTreeMap<ShardId, SourceProgress>) -> Option<String> {
    let leads = || sources.iter().filter_map(|(shard, source)| Some((source.clock_lead_ms?, shard)));
    let ((least_ms, behind), (most_ms, ahead)) = (leads().min()?, leads().max()?);
    (most_ms - least_ms > SHARD_CLOCK_LEAD_MS_MAX).then(|| {
        let seconds = (most_ms - least_ms) / 1_000;
        format!("the clock of shard {ahead} is {seconds} s ahead of shard {behind}, whose rows would expire early")
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "a test reads the clock")]

    use super::*;
    use shkv_proto::message::CopyProgress;

    /// Returns a page after all rows, of a source at revision 5.
    fn page(upto: u64) -> FetchRowsDone {
        FetchRowsDone {
            progress: CopyProgress { copied_before: None, upto, ..CopyProgress::default() },
            rows: vec![],
            revision: 5,
            clock_ms: 0,
            log_time_ms: 0,
            rows_scanned: 1,
            rows_total: 1,
        }
    }

    #[test]
    fn target_is_ready_despite_distant_source() {
        let progress = TargetProgress::new(1, 0, [ShardId(1)]);
        let now = Instant::now();
        let after = |ms| now + Duration::from_millis(ms);
        progress.record_page(ShardId(1), &page(5), now, after(400));
        assert!(progress.status(after(1_100)).is_ready);
        progress.record_page(ShardId(1), &page(4), after(1_100), after(1_300));
        assert!(!progress.status(after(1_300)).is_ready, "the source has changed since");
    }

    #[test]
    fn target_is_not_ready_before_it_has_read_each_source() {
        let progress = TargetProgress::new(1, 0, [ShardId(1), ShardId(2)]);
        let now = Instant::now();
        progress.record_page(ShardId(1), &page(5), now, now);
        assert!(!progress.status(now).is_ready);
    }

    #[test]
    fn copy_that_does_not_approach_its_end_reports_why() {
        let progress = TargetProgress::new(1, 0, [ShardId(1)]);
        let mut now = Instant::now();
        for (upto, is_outrun) in [(1, false), (2, false), (2, true), (3, false)] {
            now += GAIN_WITHIN;
            progress.record_page(ShardId(1), &page(upto), now, now);
            assert_eq!(progress.status(now).error.is_some(), is_outrun);
        }
        (0..=RESTARTS_MAX).for_each(|_| progress.record_restart(ShardId(1)));
        progress.record_page(ShardId(1), &page(1), now, now);
        assert_eq!(progress.status(now).rows_scanned, 1);
        assert!(progress.status(now).error.unwrap().contains("4 times"));
    }
}

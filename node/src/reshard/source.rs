//! The source side of a reshard: returns a shard's rows, changes and write outcomes to the shards that will replace it. Backups read rows
//! and changes in the same way.

#![expect(
    clippy::disallowed_methods,
    reason = "starts timers: until transactions have finished; reads the clock: for deadlines"
)]

use crate::machine::{self, WriteKind};
use crate::reads::read_blocking;
use crate::reads::scan::read_page_blocking;
use crate::replica_view::ReplicaView;
use crate::rows::history::ChangePage;
use crate::rows::items::write_item;
use crate::rows::page::PageLimits;
use crate::rows::reshard_target::{HISTORY_ITEM, VERSION_MIN_ITEM};
use crate::rows::store::StoreError;
use crate::rows::write_outcomes::WriteOutcomes;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, has_lost_history, planted};
use crate::txn::call;
use bytes::Bytes;
use shkv_net::platform;
use shkv_proto::ShardId;
use shkv_proto::codec;
use shkv_proto::map::Part;
use shkv_proto::message::{CopiedRow, CopyProgress, Failure, FetchRows, FetchRowsDone, NEVER, RefusalCode, Scan};
use shkv_proto::reserved::BACKED_UP;
use shkv_proto::reserved::{HIDDEN_END, HIDDEN_START, HiddenRow, is_hidden};
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Limits of a page of copied rows. They are low because writes to the shard wait while a page is read.
const PAGE: PageLimits = PageLimits { rows: 4_096, bytes: 256 << 10 };
/// Limits in a simulation, where shards have few rows.
const SIMULATED_PAGE: PageLimits = PageLimits { rows: 16, bytes: 16 << 10 };
/// Limits in a simulation once the target has requested to close the source: lower, so that the last changes take several pages.
const SIMULATED_LAST_PAGE: PageLimits = PageLimits { rows: 8, bytes: 4 << 10 };
/// Maximum wait for a notification before unfinished transactions are checked again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The response to a [`FetchRows`]: its head, and its tail with values and write outcomes.
pub type SourcePage = (FetchRowsDone, Bytes);

/// Why rows are copied, which decides whether the [hidden rows](shkv_proto::idempotency) are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyPurpose {
    /// A target takes over keys, and must recognize repetitions of their writes.
    Reshard,
    /// A backup or a recovery stores the rows of clients, and what etcd keeps about its keys and leases.
    Backup,
}

impl CopyPurpose {
    /// Returns whether a copy of `part` includes a row. An outcome does not name the keys of its write, so every target gets it.
    fn includes(self, part: &Part, key: &[u8]) -> bool {
        #[cfg(debug_assertions)]
        if planted(Bug::KeyedOutcomesNotCopied) {
            return part.contains(key) && (self == Self::Reshard || !is_hidden(key));
        }
        match self {
            Self::Reshard => part.contains(key) || HiddenRow::Outcome.has_key(key),
            Self::Backup => part.contains(key) && (!is_hidden(key) || BACKED_UP.contains(&key)),
        }
    }
}

/// Handles a [`FetchRows`] from the leader of a reshard target: closes the shard if the target requests it, and returns the next page.
///
/// # Errors
/// * [`Failure::WrongShard`], [`Failure::NotLeader`] or [`Failure::Behind`] if another replica must respond.
/// * [`Failure::Busy`] while a backup is being restored, or if transactions are still unfinished at the deadline.
/// * A refusal with [`RefusalCode::Forgotten`] if the target must copy all rows again, or with [`RefusalCode::Unsupported`] if this
///   node has no change buffer.
pub async fn fetch(
    shared: &Arc<Shared>,
    shard: ShardId,
    mut request: FetchRows,
    purpose: CopyPurpose,
    deadline: Instant,
) -> Result<SourcePage, Failure> {
    let replica_view = shared.replica_view(shard).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    if shared.tuning.history_bytes == 0 {
        let text = "reshards and backups need the change buffer, which is disabled on this node: start it with \
                    --change-buffer-bytes above 0";
        return Err(Failure::refusal(RefusalCode::Unsupported, text));
    }
    if replica_view.view.read().state.restore.is_some() {
        return Err(machine::being_restored());
    }
    if purpose == CopyPurpose::Reshard && replica_view.view.read().state.etcd.is_some() {
        return Err(machine::only_for_etcd());
    }
    if request.close && !replica_view.view.read().state.is_closed {
        if replica_view.term().is_none() {
            return Err(Failure::NotLeader { hint: replica_view.leader().filter(|node| *node != shared.peers.me()) });
        }
        close(shared, &replica_view, deadline).await?;
    }
    request.include_rows = request.close
        || (request.include_rows && shared.reshard_targets.outgoing.may_copy(&shared.reshard_targets, Instant::now()));
    read_blocking(move || read_source_page(&replica_view, &request, purpose)).await?
}

/// Closes the shard: waits until it has no unfinished transactions, then proposes the entry after which it accepts no more writes.
async fn close(shared: &Arc<Shared>, replica_view: &ReplicaView, deadline: Instant) -> Result<(), Failure> {
    // Refuses new requests. The target's map assigns the keyspace to the targets, but this node may not have received that map yet.
    replica_view.set_retired(true);
    loop {
        let mut unlocked = pin!(replica_view.unlocked.notified());
        unlocked.as_mut().enable(); // before the view is read, so that no notification is missed
        let has_transactions = {
            let shard_state = &replica_view.view.read().state;
            if shard_state.is_closed {
                debug_assert!(
                    shard_state.locks.is_empty() && shard_state.decisions.is_empty(),
                    "a closed shard has transactions"
                );
                return Ok(());
            }
            !shard_state.locks.is_empty() || !shard_state.decisions.is_empty()
        };
        if !has_transactions {
            let closing = call::propose(
                shared,
                replica_view.shard,
                WriteKind::ReshardClose,
                Bytes::new(),
                Bytes::new(),
                Some(deadline),
            );
            match closing.await {
                Ok(_) => return Ok(()),
                Err(Failure::Busy { .. }) => {} // another transaction has started in between
                Err(failure) => return Err(failure),
            }
        }
        replica_view.request_lock_resolution();
        let now = Instant::now();
        if now >= deadline {
            let text = format!("shard {} has unfinished transactions", replica_view.shard);
            return Err(Failure::Busy { retry_after_ms: 5, text });
        }
        let _ = timeout_at(deadline.min(now + RECHECK_INTERVAL), unlocked).await; // the state is checked again in either case
    }
}

/// Head and tail of a page while it is built.
///
/// # Invariants
/// * `bytes` starts with the values of the rows in `heads`, in the same order. Write outcomes follow after all values.
#[derive(Default)]
struct PageBuilder {
    heads: Vec<CopiedRow>,
    bytes: Vec<u8>,
}

impl PageBuilder {
    fn has_all_values(&self) -> bool {
        self.heads.iter().filter_map(|row| row.value_bytes).map(|bytes| bytes as usize).sum::<usize>()
            <= self.bytes.len()
    }

    fn add(&mut self, key: &[u8], version: u64, expires: u64, value: Option<&[u8]>) {
        self.bytes.extend_from_slice(value.unwrap_or_default());
        self.heads.push(CopiedRow {
            key: Bytes::copy_from_slice(key),
            version,
            expires: (value.is_some() && expires != NEVER).then_some(expires),
            value_bytes: value.map(|value| value.len() as u32),
        });
    }

    /// Adds a row that was returned by a scan. Scans do not return expiry times, so in a shard with expiring rows this
    /// reads the row again, and adds the current version, or a deletion if the row no longer exists.
    fn add_found(
        &mut self,
        replica_view: &ReplicaView,
        key: &[u8],
        found: (u64, Option<&[u8]>),
    ) -> Result<(), StoreError> {
        let (version, value) = found;
        if value.is_none() || replica_view.view.read().state.clock_ms == 0 {
            self.add(key, version, NEVER, value);
            return Ok(());
        }
        match replica_view.get(key)?.found {
            Some(row) => self.add(key, row.version, row.expires, Some(&row.value)),
            None => self.add(key, version, NEVER, None),
        }
        Ok(())
    }
}

/// Reads the next page for a target. The page starts with changes to rows that the target already has, made since the last page. If there
/// is space left, further rows follow. Once all rows are copied and the shard is closed, write outcomes follow.
///
/// # Errors
/// The outer error is a disk error. The inner one is [`Failure::Behind`] if this replica has not applied the revision up
/// to which the target has copied, or a refusal if the changes since the last page are no longer in the history.
pub fn read_source_page(
    replica_view: &ReplicaView,
    request: &FetchRows,
    purpose: CopyPurpose,
) -> Result<Result<SourcePage, Failure>, StoreError> {
    let limits = match platform::is_simulated() {
        true if request.close => SIMULATED_LAST_PAGE,
        true => SIMULATED_PAGE,
        false => PAGE,
    };
    let (mut progress, mut rows) = (request.progress.clone(), PageBuilder::default());
    let (changed, is_closed, mut done) = {
        let view = replica_view.view.read();
        if view.revision < progress.upto {
            return Ok(Err(Failure::Behind { revision: view.revision }));
        }
        let changed = match &progress.copied_before {
            Some(before) if before.is_empty() => Some(ChangePage { upto: view.revision, ..ChangePage::default() }),
            before => {
                let is_copied = |key: &[u8]| before.as_deref().is_none_or(|before| key < before);
                view.history.read_matching(progress.upto, limits.bytes, is_copied)
            }
        };
        let done = FetchRowsDone {
            progress: CopyProgress::default(),
            rows: vec![],
            revision: view.revision,
            clock_ms: view.state.clock_ms,
            log_time_ms: view.state.log_time_ms,
            rows_scanned: 0,
            rows_total: view.base.len() + view.active.len() as u64,
        };
        (changed, view.state.is_closed, done)
    };
    #[cfg(debug_assertions)]
    let changed = changed.filter(|_| request.progress.is_recopy || !has_lost_history());
    let Some(ChangePage { changes, expires, values, upto, has_more }) = changed else {
        let text = format!(
            "the changes of shard {} since the last page are no longer in its node's change buffer; give the node more --change-buffer-bytes",
            replica_view.shard
        );
        return Ok(Err(Failure::refusal(RefusalCode::Forgotten, text)));
    };
    let mut values = &values[..];
    for (change, expires) in changes.iter().zip(expires) {
        let value = change.value_bytes.and_then(|bytes| values.split_off(..bytes as usize));
        #[cfg(debug_assertions)]
        if planted(Bug::ChangesNotInherited) {
            continue;
        }
        if purpose.includes(&request.part, &change.key) {
            rows.add(&change.key, change.version, expires, value);
        }
    }
    // Without further changes, the target has reached the shard's revision. That revision can be higher than the revision of the last
    // change: a shard that was created by a reshard starts at the highest revision of its sources.
    progress.upto = if has_more { upto } else { done.revision };
    debug_assert!(progress.upto >= request.progress.upto, "a target would go back to revision {}", progress.upto);
    if !has_more && rows.bytes.len() < limits.bytes {
        match progress.copied_before.take() {
            Some(before) if !request.include_rows => progress.copied_before = Some(before),
            Some(before) => {
                progress.copied_before = copy_rows(
                    replica_view,
                    (&request.part, purpose),
                    &before,
                    limits,
                    &mut rows,
                    &mut done.rows_scanned,
                )?;
            }
            None if is_closed => {
                let (count, is_all) = copy_outcomes(
                    &replica_view.view.read().state.outcomes,
                    progress.outcomes,
                    limits.bytes,
                    &mut rows.bytes,
                );
                debug_assert!(count >= progress.outcomes, "a target would go back to outcome {count}");
                (progress.outcomes, progress.is_final) = (count, is_all);
                copy_version_min(replica_view, &mut rows.bytes);
                copy_history_setting(replica_view, &mut rows.bytes);
            }
            None => {}
        }
    }
    #[cfg(debug_assertions)]
    if planted(Bug::OpenTooEarly) && request.close && progress.copied_before.is_none() {
        progress.is_final = true;
    }
    debug_assert!(rows.has_all_values(), "a page has fewer bytes than its rows declare");
    (done.progress, done.rows) = (progress, rows.heads);
    Ok(Ok((done, rows.bytes.into())))
}

/// Adds the next rows of `part`, starting at the key `before`. Returns the key at which to continue, or `None` at the end of the part. Sets
/// `rows_scanned` to the number of rows that this call has passed, including rows of other parts.
fn copy_rows(
    replica_view: &ReplicaView,
    (part, purpose): (&Part, CopyPurpose),
    before: &[u8],
    limits: PageLimits,
    rows: &mut PageBuilder,
    rows_scanned: &mut u64,
) -> Result<Option<Vec<u8>>, StoreError> {
    let hidden = match purpose {
        CopyPurpose::Reshard => replica_view.view.read().may_have_hidden_rows().then_some(HIDDEN_START..HIDDEN_END),
        CopyPurpose::Backup => replica_view.view.read().state.etcd.as_ref().map(|_| BACKED_UP),
    };
    let mut ranges = ranges_to_scan(part, before, hidden).into_iter();
    let Some((start, end)) = ranges.next() else { return Ok(None) };
    let page = read_page_blocking(replica_view, &Scan::range(replica_view.keyspace(), start, end), limits)?;
    *rows_scanned = page.rows.len() as u64;
    for (at, (key, version, value)) in page.iter().enumerate().filter(|(_, (key, ..))| purpose.includes(part, key)) {
        if rows.bytes.len() >= 2 * limits.bytes {
            *rows_scanned = at as u64; // the next page counts the remaining rows
            return Ok(Some(key.to_vec())); // the page is too large: rows were replaced by larger ones after the scan
        }
        rows.add_found(replica_view, key, (version, Some(value)))?;
    }
    Ok(page.next.or_else(|| ranges.next().map(|(start, _)| start)))
}

/// Returns the start and the end of the ranges that remain to be scanned from the key `before` on, in ascending order. The `hidden` rows
/// need a scan of their own.
fn ranges_to_scan(part: &Part, before: &[u8], hidden: Option<Range<&[u8]>>) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
    let (start, end) = match part {
        Part::Range { start, end } => (&start[..], end.as_deref()),
        Part::Hash { .. } => (&[][..], None),
    };
    let mut ranges = vec![(start, end)];
    if let Some(hidden) = hidden {
        let lower_end = end.map_or(HIDDEN_START, |end| end.min(HIDDEN_START));
        ranges = vec![(start, Some(lower_end)), (hidden.start, Some(hidden.end)), (start.max(HIDDEN_END), end)];
    }
    let remaining = ranges.into_iter().map(|(start, end)| (start.max(before), end));
    let remaining = remaining.filter(|(start, end)| end.is_none_or(|end| *start < end));
    remaining.map(|(start, end)| (start.to_vec(), end.map(<[u8]>::to_vec))).collect()
}

/// Appends the lowest version of the shard's rows, if they were renumbered. The target may have copied rows before that happened.
fn copy_version_min(replica_view: &ReplicaView, out: &mut Vec<u8>) {
    let version_min = replica_view.view.read().state.version_min;
    if version_min > 0
        && let Ok(head) = codec::encode(&version_min)
    {
        write_item(out, VERSION_MIN_ITEM, &head, &[]);
    }
}

/// Appends the shard's history setting, if it was ever set. The history itself is not copied.
fn copy_history_setting(replica_view: &ReplicaView, out: &mut Vec<u8>) {
    let setting = replica_view.view.read().state.marks.setting();
    if setting.number > 0
        && let Ok(head) = codec::encode(&setting)
    {
        write_item(out, HISTORY_ITEM, &head, &[]);
    }
}

/// Appends write outcomes, without the first `from`, which the target already has. Returns the number of outcomes that
/// the target has after this page, and whether that is all of them.
fn copy_outcomes(outcomes: &WriteOutcomes, from: u64, bytes_max: usize, out: &mut Vec<u8>) -> (u64, bool) {
    let (mut number, mut count, mut is_all) = (0, from, true);
    outcomes.write(|record, values| {
        number += 1;
        if number <= from {
            return;
        }
        match codec::encode(record) {
            Ok(head) if is_all && out.len() < bytes_max => {
                write_item(out, 0, &head, values);
                count = number;
            }
            Ok(_) | Err(_) => is_all = false, // the page is full; encoding does not fail for a record within its limits
        }
    });
    (count, is_all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::EntryId;
    use crate::rows::shard_state::ShardState;
    use crate::rows::store::FlushedRows;
    use crate::rows::view::View;
    use shkv_proto::{KeyspaceId, ReplicaId};

    #[test]
    fn hidden_rows_are_scanned_in_key_order() {
        let range = |start: &[u8], end: Option<&[u8]>| (start.to_vec(), end.map(<[u8]>::to_vec));
        let hidden = range(HIDDEN_START, Some(HIDDEN_END));
        let all = Some(HIDDEN_START..HIDDEN_END);
        let low = Part::Range { start: b"a".to_vec(), end: Some(b"m".to_vec()) };
        assert_eq!(ranges_to_scan(&low, b"c", all.clone()), [range(b"c", Some(b"m")), hidden.clone()]);
        assert_eq!(ranges_to_scan(&low, b"", None), [range(b"a", Some(b"m"))]);
        assert_eq!(ranges_to_scan(&Part::all(), HIDDEN_START, all), [hidden, range(HIDDEN_END, None)]);
    }

    #[test]
    fn rows_after_an_early_end_of_a_page_are_counted_once() {
        let mut view = View::new(FlushedRows::empty(), ShardState::default(), EntryId::default(), 0);
        (0..10).for_each(|key| view.put(&[key], 1, b"value", || unreachable!("a small value is copied")));
        let replica_view = ReplicaView::new(ShardId(1), ReplicaId(1), KeyspaceId(1), Part::all(), view);
        let copy = |before: Vec<u8>, bytes| {
            let (mut rows, mut scanned) = (PageBuilder { heads: vec![], bytes: vec![0; bytes] }, 0);
            let next =
                copy_rows(&replica_view, (&Part::all(), CopyPurpose::Reshard), &before, PAGE, &mut rows, &mut scanned)
                    .unwrap();
            (next, scanned)
        };
        // The first row fills the page.
        assert_eq!(copy(vec![], 2 * PAGE.bytes - 1), (Some(vec![1]), 1));
        assert_eq!(copy(vec![1], 0), (None, 9));
    }
}

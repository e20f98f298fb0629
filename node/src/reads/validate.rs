//! Validates earlier reads, without locks and without the log.
//!
//! A client that has read several shards asks each of them afterwards whether its rows are unchanged and not locked. If all are, the rows
//! had these values at the moment between the two rounds. A lock counts as a change, because its transaction may be committed already.
//!
//! An equal version proves that a row is unchanged. A missing row may have existed in between, so missing rows and ranges are looked up in
//! the change buffer. In doubt a read counts as changed, which only causes a retry.

#![expect(clippy::disallowed_methods, reason = "starts tasks: for validations that have to wait")]

use super::scan::read_page_blocking;
use super::{ReadState, is_consistent, read_blocking, read_consistent};
use crate::replica_view::AHEAD_KEYS_MAX;
use crate::replica_view::{ReplicaView, read_failed};
use crate::reply::{Reply, deadline_of};
use crate::request_stats::LongestWait;
use crate::rows::range_rows;
use crate::rows::store::StoreError;
use crate::rows::view::View;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults;
use shkv_net::task::boxed;
use shkv_proto::limits::{MERGED_SHARDS_MAX, RANGE_ROWS_MAX, VALIDATED_READS_MAX};
use shkv_proto::message::{Consistency, EarlierRead, Failure, RefusalCode, ShardReads, Validate, ValidateDone};
use shkv_proto::{Frame, KeyspaceId, codec};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum number of revisions that are searched in the change buffer, because writes wait during the search.
const SEARCHED_REVISIONS_MAX: u64 = 100_000;

/// The indexes of the reads that count as changed.
type Changed = Vec<u32>;

/// Handles a [`Validate`]. Replies at once if no shard has to wait for the disk or for its lease.
pub fn validate(shared: &Arc<Shared>, frame: &Frame, reply: Reply) {
    let done = match begin(shared, frame) {
        Ok(done) => done,
        Err(failure) => return reply.failed(&failure),
    };
    if done.changed.iter().all(Option::is_some) {
        return reply.done(&done);
    }
    let (shared, frame, deadline) = (shared.clone(), frame.clone(), deadline_of(frame));
    tokio::spawn(boxed(async move { reply.result(complete(shared, frame, done, deadline).await) }));
}

/// Validates the shards that need no wait. The others have no result.
pub(super) fn begin(shared: &Shared, frame: &Frame) -> Result<ValidateDone, Failure> {
    let request = decode(frame)?;
    check(frame, &request)?;
    let at_once = |reads| validate_at_once(shared, frame, request.keyspace, reads);
    Ok(ValidateDone { changed: request.shards.iter().map(at_once).collect() })
}

fn decode(frame: &Frame) -> Result<Validate<'_>, Failure> {
    codec::decode_borrowed(&frame.head).map_err(|error| Failure::malformed(&error))
}

fn check(frame: &Frame, request: &Validate<'_>) -> Result<(), Failure> {
    if request.shards.first().is_none_or(|first| first.shard != frame.header.shard) {
        return Err(Failure::refusal(RefusalCode::Malformed, "the first shard to validate must be that of the header"));
    }
    let is_within_limits = |reads: &ShardReads<'_>| match reads.reads[..] {
        [EarlierRead::Range { rows, .. }] => rows as usize <= RANGE_ROWS_MAX,
        _ => reads.reads.iter().all(|read| matches!(read, EarlierRead::Key { .. })),
    };
    if request.shards.len() > MERGED_SHARDS_MAX
        || request.shards.iter().map(|reads| reads.reads.len()).sum::<usize>() > VALIDATED_READS_MAX
        || !request.shards.iter().all(is_within_limits)
    {
        let text = format!(
            "a request can validate {VALIDATED_READS_MAX} reads of {MERGED_SHARDS_MAX} shards: for each shard either keys, or one range \
             of up to {RANGE_ROWS_MAX} rows"
        );
        return Err(Failure::refusal(RefusalCode::BatchLimits, text));
    }
    Ok(())
}

fn all_of(reads: &ShardReads<'_>) -> Changed {
    (0..reads.reads.len() as u32).collect()
}

/// Returns whether the replica still serves the rows under the name by which they were read. If not, the client must read them again.
fn serves(shared: &Shared, replica_view: &ReplicaView, frame: &Frame, keyspace: KeyspaceId) -> bool {
    replica_view.check_serves(keyspace, shared.epoch()).is_ok() && replica_view.check_fence(frame.header.epoch).is_ok()
}

/// Validates the reads of one shard. Returns `None` if that would require waiting.
fn validate_at_once(shared: &Shared, frame: &Frame, keyspace: KeyspaceId, reads: &ShardReads<'_>) -> Option<Changed> {
    let replica_view = shared.replica_view(reads.shard)?;
    let term = replica_view.term();
    let found = compare_in_memory(&replica_view.view.read(), &reads.reads).ok()?; // the slow path reports the error
    if !found.undecided.is_empty() || !is_consistent(shared, &replica_view, Consistency::Linearizable, term, 0) {
        return None;
    }
    #[cfg(debug_assertions)]
    faults::served_read(replica_view.shard, replica_view.replica, Consistency::Linearizable, faults::now_ms());
    Some(if serves(shared, &replica_view, frame, keyspace) { found.changed } else { all_of(reads) })
}

/// Validates the shards that have no result yet. Only the first shard can fail the request, so that the client finds its leader.
async fn complete(
    shared: Arc<Shared>,
    frame: Frame,
    mut done: ValidateDone,
    deadline: Instant,
) -> Result<ValidateDone, Failure> {
    let mut tasks = JoinSet::new();
    for (at, _) in done.changed.iter().enumerate().filter(|(_, changed)| changed.is_none()) {
        let (shared, frame) = (shared.clone(), frame.clone());
        tasks.spawn(boxed(async move { (at, validate_waiting(&shared, &frame, at, deadline).await) }));
    }
    while let Some(result) = tasks.join_next().await {
        match result.map_err(|error| Failure::unknown(error.to_string()))? {
            (0, Err(failure)) => return Err(failure),
            (at, changed) => done.changed[at] = changed.ok(),
        }
    }
    Ok(done)
}

/// Validates the reads of the shard with the index `at`.
async fn validate_waiting(shared: &Shared, frame: &Frame, at: usize, deadline: Instant) -> Result<Changed, Failure> {
    let request = decode(frame)?;
    let reads = &request.shards[at];
    let replica_view = shared.replica_view(reads.shard).ok_or(Failure::WrongShard { epoch: shared.epoch() })?;
    if !serves(shared, &replica_view, frame, request.keyspace) {
        return Ok(all_of(reads));
    }
    let read = || async {
        let found = compare_in_memory(&replica_view.view.read(), &reads.reads).map_err(|error| read_failed(&error))?;
        if found.undecided.is_empty() {
            return Ok(found.changed);
        }
        let (replica_view, frame) = (replica_view.clone(), frame.clone());
        read_blocking(move || {
            let request = decode(&frame).expect("the request was decoded before");
            compare_on_disk(&replica_view, &request.shards[at].reads, found)
        })
        .await
    };
    // Rows that are only overdue count as unchanged: no one has seen them expired.
    let state = |_: &Changed| ReadState { revision: 0, is_locked: false, first_expiry: None };
    let mut longest = LongestWait::default();
    let changed =
        read_consistent(shared, &replica_view, Consistency::Linearizable, deadline, &mut longest, read, state).await;
    if serves(shared, &replica_view, frame, request.keyspace) { changed } else { Ok(all_of(reads)) }
}

/// The result of comparing reads with what a shard has in memory.
#[derive(Debug, Default)]
struct Compared {
    changed: Changed,
    /// Reads that are not locked, and whose rows must be read from disk.
    undecided: Vec<u32>,
}

fn compare_in_memory(view: &View, reads: &[EarlierRead<'_>]) -> Result<Compared, StoreError> {
    let mut found = Compared::default();
    #[cfg(debug_assertions)]
    if faults::planted(faults::Bug::ReadsNotValidated) {
        return Ok(found);
    }
    // Rows expire without a new revision.
    let may_expire = view.state.clock_ms > 0;
    let mut missing: BTreeMap<&[u8], Vec<(u32, u64)>> = BTreeMap::new();
    let mut value = Vec::new();
    for (read, index) in reads.iter().zip(0..) {
        match *read {
            EarlierRead::Key { key, version, revision } => {
                let is_unwritten = view.revision == revision
                    || (view.flushed.max(view.state.version_min) <= revision && !view.has_in_memory(key));
                let locks = &view.state.locks;
                if version.map_or_else(|| locks.may_be_stored(key), |_| locks.holder(key).is_some()) {
                    found.changed.push(index);
                } else if version.is_none() && !is_unwritten {
                    missing.entry(key).or_default().push((index, revision));
                } else if version.is_some() && (may_expire || !is_unwritten) {
                    value.clear();
                    match view.get_if_fast(key, &mut value)? {
                        Some(row) if row.as_ref().map(|(version, ..)| *version) == version => {}
                        Some(_) => found.changed.push(index),
                        None => found.undecided.push(index),
                    }
                }
            }
            EarlierRead::Range { range, rows, revision } => {
                let is_written = !can_search(view, revision)
                    || view.history.keys_after(revision).any(|(_, key)| range.contains(key));
                if is_written || view.state.locks.holder_in(range).is_some() {
                    found.changed.push(index);
                } else if may_expire && rows > 0 {
                    found.undecided.push(index);
                }
            }
        }
    }
    let Some(oldest) = missing.values().flatten().map(|(_, revision)| *revision).min() else { return Ok(found) };
    if !can_search(view, oldest) {
        found.changed.extend(missing.into_values().flatten().map(|(index, _)| index));
        return Ok(found);
    }
    for (written_at, key) in view.history.keys_stored_after(oldest) {
        let Some(reads) = missing.get_mut(key) else { continue };
        found.changed.extend(reads.extract_if(.., |(_, revision)| *revision < written_at).map(|(index, _)| index));
    }
    Ok(found)
}

/// Returns whether all changes after a revision are known, and not too many.
fn can_search(view: &View, revision: u64) -> bool {
    // A watch can also continue from the history on disk, which is not searched here.
    let first = view.watchable_after().max(view.history.first());
    revision >= first && view.revision.checked_sub(revision).is_some_and(|later| later <= SEARCHED_REVISIONS_MAX)
}

/// Decides the undecided reads. Does not block writes while it waits for the disk.
fn compare_on_disk(
    replica_view: &ReplicaView,
    reads: &[EarlierRead<'_>],
    Compared { mut changed, undecided }: Compared,
) -> Result<Changed, StoreError> {
    let key_of = |index: &u32| if let EarlierRead::Key { key, .. } = reads[*index as usize] { Some(key) } else { None };
    undecided.chunks(AHEAD_KEYS_MAX).for_each(|indexes| replica_view.read_ahead(indexes.iter().filter_map(key_of)));
    for index in undecided {
        let is_unchanged = match reads[index as usize] {
            EarlierRead::Key { key, version, .. } => replica_view.get(key)?.found.map(|row| row.version) == version,
            EarlierRead::Range { range, rows, .. } => {
                let found =
                    range_rows::digest(range, rows, |scan, limits| read_page_blocking(replica_view, scan, limits))?;
                // A new row may have taken the place of an expired one, so the history is searched again.
                found.rows == rows && compare_in_memory(&replica_view.view.read(), reads)?.changed.is_empty()
            }
        };
        if !is_unchanged {
            changed.push(index);
        }
    }
    Ok(changed)
}

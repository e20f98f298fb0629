//! The source side of a reshard: returns a shard's rows, changes and write outcomes to the shards that will replace it.

#![expect(
    clippy::disallowed_methods,
    reason = "starts timers: until transactions have finished; reads the clock: for deadlines"
)]

use crate::machine::{self, WriteKind};
use crate::reads::copy::{self, CopyPurpose, PageBuilder, SourcePage};
use crate::reads::read_blocking;
use crate::replica_view::AHEAD_KEYS_MAX;
use crate::replica_view::ReplicaView;
use crate::rows::changed_keys::{ReadPage, ReaderId};
use crate::rows::items::write_item;
use crate::rows::page::PageLimits;
use crate::rows::reshard_target::{HISTORY_ITEM, VERSION_MIN_ITEM};
use crate::rows::write_outcomes::WriteOutcomes;
use crate::shared::Shared;
use crate::targets::ReshardTargets;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, has_lost_history, planted};
use crate::txn::call;
use bytes::Bytes;
use shkv_proto::ShardId;
use shkv_proto::codec;
use shkv_proto::hashing::key_hash;
use shkv_proto::message::{EMPTYING, FROM_LEADER, Failure, FetchRows, ListChangedDone, Restore, RestoreStep};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Size of the changes in a page, and of its further rows.
const PAGE_BYTES: usize = 1 << 20;
/// Tiny limits once the target has requested to close the source: lower, so that the last changes take several pages.
const TINY_LAST_PAGE: PageLimits = PageLimits { rows: 2, bytes: 4 << 10 };
/// Maximum wait for a notification before unfinished transactions are checked again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Handles a [`FetchRows`] from the leader of a reshard target: closes the shard if the target requests it, and returns the next page.
///
/// # Errors
/// * [`Failure::WrongShard`], [`Failure::NotLeader`] or [`Failure::Behind`] if another replica must respond.
/// * [`Failure::Busy`] while a backup is being restored or the clock is held, or if the deadline passes while the
///   request waits for transactions or for its turn.
/// * [`copy::changes_lost`] if the target must copy all rows again.
pub async fn fetch(
    shared: &Arc<Shared>,
    shard: ShardId,
    mut request: FetchRows,
    tail: &[u8],
    deadline: Instant,
) -> Result<SourcePage, Failure> {
    let replica_view = shared.replica_view(shard).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    if !request.close
        && let Some(restore) = &replica_view.view.read().state.restore
    {
        return Err(machine::being_restored(restore));
    }
    if replica_view.view.read().state.etcd.is_some() {
        return Err(machine::only_for_etcd());
    }
    // A merge compares the clocks of its sources. After a reset, it would give these rows the lead of another source.
    let is_held = replica_view.clock_hold(&replica_view.view.read()).is_some();
    #[cfg(debug_assertions)]
    let is_held = is_held && !planted(Bug::HeldSourceCopied);
    if is_held && !request.close {
        return Err(Failure::Busy { retry_after_ms: 100, text: "its clock is being set back".into() });
    }
    let purpose = if tail == EMPTYING { CopyPurpose::Emptying } else { CopyPurpose::Reshard };
    let needs_leader = tail == FROM_LEADER || tail == EMPTYING;
    #[cfg(debug_assertions)]
    let needs_leader = needs_leader && !planted(Bug::CopiedFromFollower);
    if (request.close || needs_leader) && !replica_view.view.read().state.is_closed {
        if replica_view.term().is_none() {
            return Err(Failure::NotLeader { hint: replica_view.leader().filter(|node| *node != shared.peers.me()) });
        }
        if request.close {
            close(shared, &replica_view, purpose, deadline).await?;
        }
    }
    request.include_rows = gets_rows(&request, &shared.reshard_targets, Instant::now());
    #[cfg(debug_assertions)]
    if has_lost_history() && !request.progress.is_recopy {
        return Err(copy::changes_lost(&replica_view));
    }
    // A target that only catches up does not pause, nor does one that falls behind while it copies rows.
    let reader = ReaderId(key_hash(&codec::encode(&request.part).map_err(|error| Failure::malformed(&error))?));
    let is_behind = replica_view.view.read().changed_keys.lock().as_ref().is_some_and(|keys| keys.is_behind(reader));
    let is_urgent = is_behind || request.close || request.progress.copied_before.is_none();
    let is_written = replica_view.view.read().revision > request.progress.upto;
    if !is_urgent {
        copy::pause(shared).await;
    }
    // Clients wait for the last pages, so those do not queue.
    let _turn = match request.close {
        true => None,
        false => Some(timeout_at(deadline, shared.copies.turn()).await.map_err(|_| no_turn())?),
    };
    let read = {
        let shared = shared.clone();
        move || read_page(&shared, &replica_view, reader, &request, purpose)
    };
    if is_urgent { read_blocking(move || Ok(read())).await? } else { copy::read_timed(shared, is_written, read).await }
}

/// Returns whether a page may have further rows. A target that only follows the changes asks often, and must not use
/// up the few pages of rows that low memory allows.
fn gets_rows(request: &FetchRows, targets: &ReshardTargets, now: Instant) -> bool {
    let lacks_rows = request.progress.copied_before.is_some();
    request.close || (request.include_rows && lacks_rows && targets.outgoing.may_copy(targets, now))
}

fn no_turn() -> Failure {
    Failure::Busy { retry_after_ms: 50, text: "the node reads the pages of other new shards".into() }
}

/// Closes the shard: waits until it has no unfinished transactions, then proposes the entry after which it accepts no more writes.
async fn close(
    shared: &Arc<Shared>,
    replica_view: &ReplicaView,
    purpose: CopyPurpose,
    deadline: Instant,
) -> Result<(), Failure> {
    // Refuses new requests. The target's map assigns the keyspace to the targets, but this node may not have received that map yet.
    replica_view.set_retired(true);
    loop {
        cancel_restore(shared, replica_view, deadline).await?;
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
                if purpose == CopyPurpose::Emptying { EMPTYING.into() } else { Bytes::new() },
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

/// Opens the shard if a restore without a claim has closed it during the switch.
///
/// That restore has written no rows: it closed the shard after the targets had copied it, and looks for a reshard
/// before its first row. It cannot be continued either, because the shard has left its keyspace.
async fn cancel_restore(shared: &Shared, replica_view: &ReplicaView, deadline: Instant) -> Result<(), Failure> {
    let Some(restore) = replica_view.view.read().state.restore.clone() else { return Ok(()) };
    #[cfg(debug_assertions)]
    if planted(Bug::ClosedSourceAwaited) {
        return Err(machine::being_restored(&restore));
    }
    let open = Restore { keyspace: replica_view.keyspace(), moment: restore.moment, step: RestoreStep::Open };
    let head = codec::encode(&open).map_err(|error| Failure::malformed(&error))?.into();
    call::propose(shared, replica_view.shard, WriteKind::Restore, head, Bytes::new(), Some(deadline)).await.map(drop)
}

/// Reads the next page for a target: the current rows of changed keys that it has copied before, and then further rows.
/// Once it has everything and the shard is closed, write outcomes follow.
fn read_page(
    shared: &Shared,
    replica_view: &ReplicaView,
    reader: ReaderId,
    request: &FetchRows,
    purpose: CopyPurpose,
) -> Result<SourcePage, Failure> {
    let FetchRows { part, progress, .. } = request;
    let limits = copy::page_limits(PAGE_BYTES);
    let limits = if request.close { shkv_net::member::limits().steps.select(limits, TINY_LAST_PAGE) } else { limits };
    let is_closed = replica_view.view.read().state.is_closed; // before the changes are read, so that they are the last
    let has_started = progress.copied_before.as_ref().is_none_or(|before| !before.is_empty());
    let ListChangedDone { keys, upto, revision } =
        copy::changed_keys(shared, replica_view, reader, has_started.then_some(progress.upto))?;
    let mut page = PageBuilder::new(replica_view, None, progress.clone(), limits);

    if replica_view.view.read().changed_keys.lock().as_ref().is_some_and(|keys| keys.awaits_rows(reader)) {
        page.room.rows = 0;
    }

    // A row may be newer than `upto`. Its key is then listed again, so the target ends with its last state.
    let mut read =
        ReadPage { keys: 0, upto, revision, has_all_rows: progress.copied_before.is_none(), omits_rows: false };
    let is_wanted = |key: &[u8]| {
        let is_copied = progress.copied_before.as_ref().is_none_or(|before| *key < before[..]);
        #[cfg(debug_assertions)]
        let is_copied = is_copied && !planted(Bug::ChangesNotInherited);
        is_copied && purpose.includes(replica_view.keyspace(), part, key)
    };
    for (at, (key, changed_at)) in keys.iter().enumerate() {
        if at.is_multiple_of(AHEAD_KEYS_MAX) && !page.is_full() {
            let next = keys[at..].iter().take(AHEAD_KEYS_MAX).map(|(key, _)| &key[..]);
            replica_view.read_ahead(next.filter(|key| is_wanted(key)));
        }
        if is_wanted(key) {
            if page.is_full() {
                read.upto = changed_at - 1;
                break;
            }
            page.add_key(key)?;
        }
        read.keys += 1;
    }
    debug_assert!(!has_started || read.upto >= progress.upto, "a target would go back to revision {}", read.upto);
    page.head.progress.upto = read.upto;
    page.head.revision = revision;
    // Two of the largest values would not fit into a frame. The next page then has only rows.
    read.omits_rows = !read.has_all_rows && page.tail.len() > 2 * PAGE_BYTES;
    if let Some(changed_keys) = &mut *replica_view.view.read().changed_keys.lock() {
        changed_keys.record_page(reader, read, shared.clock.now());
        page.share_with(changed_keys.readers());
    }

    if !read.has_all_rows && request.include_rows && !read.omits_rows {
        page.room = limits; // rows have room of their own, so that no load stops them
        page.add_next_rows(part, purpose)?;
    } else if read.has_all_rows && is_closed && read.upto == revision && !page.is_full() {
        let (count, is_all) =
            copy_outcomes(&replica_view.view.read().state.outcomes, progress.outcomes, limits.bytes, &mut page.tail);
        debug_assert!(count >= progress.outcomes, "a target would go back to outcome {count}");
        page.head.progress.outcomes = count;
        page.head.progress.is_final = is_all;
        copy_version_min(replica_view, &mut page.tail);
        copy_history_setting(replica_view, &mut page.tail);
    }
    #[cfg(debug_assertions)]
    if planted(Bug::OpenTooEarly) && request.close && page.head.progress.copied_before.is_none() {
        page.head.progress.is_final = true;
    }
    Ok(page.finish())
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
    use shkv_proto::map::Part;
    use shkv_proto::message::CopyProgress;

    #[test]
    fn finished_target_leaves_the_pages_of_low_memory_to_others() {
        let targets = ReshardTargets::default();
        targets.set_memory_low(true);
        let now = Instant::now();
        let request = |progress| FetchRows { part: Part::all(), progress, close: false, include_rows: true };
        let finished = request(CopyProgress { copied_before: None, ..CopyProgress::default() });
        let copying = request(CopyProgress::default());
        assert_eq!([&finished, &copying, &copying].map(|it| gets_rows(it, &targets, now)), [false, true, false]);
    }
}

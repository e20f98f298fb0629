//! Requests for the change buffer of a shard, by which clients watch rows.
//!
//! The reply is sent as soon as there is a matching change, or else after half of the request's timeout. The node keeps no state between
//! requests: each request contains the revision from which to continue. All replicas have the same history, so any replica can serve the
//! next request.

#![expect(clippy::disallowed_methods, reason = "starts timers: for changes; reads the clock: for deadlines")]

use crate::reads::{ReadState, emptied, read_blocking, read_consistent, read_index};
use crate::replica_view::ReplicaView;
use crate::reply::Reply;
use crate::request_stats::LongestWait;
use crate::rows::change_log::ChangeReader;
use crate::rows::history::ChangePage;
use crate::rows::past::read_changes;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_net::platform;
use shkv_proto::ShardId;
use shkv_proto::limits::{KEY_BYTES_MAX, PAGE_BYTES_DEFAULT, PAGE_BYTES_MAX};
use shkv_proto::message::{ChangeHead, Changes, ChangesDone, Consistency, Failure, NEVER, RefusalCode};
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// Interval at which a waiting request checks whether the replica may still serve it, because losing that right does not wake it.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two scans of the history by one request: a change wakes all requests, even if they watch other keys.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// Handles a [`Changes`] request, and replies within `timeout`. With `has_marks`, the reply marks the removals of expired rows.
pub async fn changes(
    shared: Arc<Shared>,
    shard: ShardId,
    request: Changes,
    has_marks: bool,
    timeout: Duration,
    reply: Reply,
) {
    shared.watchers.fetch_add(1, Ordering::Relaxed);
    let result = wait(&shared, shard, &request, has_marks, Instant::now() + timeout).await;
    shared.watchers.fetch_sub(1, Ordering::Relaxed);
    match result {
        Ok((done, values)) => reply.rows(&done, values.into()),
        Err(failure) => reply.failed(&failure),
    }
}

/// Checks that this replica may return its changes now.
fn check(shared: &Shared, replica_view: &ReplicaView, request: &Changes) -> Result<(), Failure> {
    // The source of a reshard still serves its own history.
    let epoch = shared.epoch();
    let is_source = || {
        replica_view.keyspace() == request.keyspace
            && shared.routes().is_some_and(|routes| routes.has(request.keyspace))
    };
    replica_view
        .check_serves(request.keyspace, epoch)
        .or_else(|failure| if is_source() { Ok(()) } else { Err(failure) })?;
    match request.consistency {
        Consistency::Linearizable if replica_view.term().is_none() => {
            let own_id = shared.identity.id();
            Err(Failure::NotLeader { hint: replica_view.leader().filter(|leader| *leader != own_id) })
        }
        Consistency::Linearizable => Ok(()),
        Consistency::Causal { .. } | Consistency::Eventual => replica_view.check_stale_reads(),
        Consistency::Snapshot { .. } => Err(Failure::refusal(RefusalCode::Malformed, "a snapshot has no changes")),
    }
}

/// Returns the failure for a request that starts after a revision which this replica has not reached. If the leader has not reached that
/// revision either, it is from another cluster, or from before rows were lost, and a retry cannot succeed.
async fn behind(shared: &Shared, replica_view: &ReplicaView, consistency: Consistency, after: u64) -> Failure {
    if consistency == Consistency::Linearizable
        && let Err(failure) = read_index(shared, replica_view).await
    {
        return failure;
    }
    let revision = replica_view.view.read().revision;
    if consistency != Consistency::Linearizable || revision >= after || is_emptied(replica_view) {
        return Failure::Behind { revision };
    }
    let text = format!(
        "shard {} is at revision {revision} and has never reached {after}: the token is of another cluster, or from before a recovery; \
         read the rows and start a new watch",
        replica_view.shard
    );
    Failure::refusal(RefusalCode::Forgotten, text)
}

/// Confirms the leadership, and waits for the transactions that are prepared now, which may be committed already.
async fn wait_for_earlier_writes(shared: &Shared, replica_view: &ReplicaView, until: Instant) -> Result<(), Failure> {
    let prepared = || ready(Ok(Vec::from_iter(replica_view.view.read().state.locks.txns())));
    let state = |is_locked| ReadState { revision: 0, is_locked, first_expiry: None };
    let consistency = Consistency::Linearizable;
    let longest = &mut LongestWait::default();
    let earlier =
        read_consistent(shared, replica_view, consistency, until, longest, prepared, |_| state(false)).await?;
    if !earlier.is_empty() && !platform::has_fault(platform::FAULT_REVISION_IGNORES_LOCKS) {
        let remains = |txns: &Vec<_>| state(txns.iter().any(|txn| earlier.binary_search(txn).is_ok()));
        read_consistent(shared, replica_view, consistency, until, longest, prepared, remains).await?;
    }
    Ok(())
}

/// Reads the history until it has a matching change, or until the time `until`.
async fn wait(
    shared: &Shared,
    shard: ShardId,
    request: &Changes,
    has_marks: bool,
    until: Instant,
) -> Result<(ChangesDone, Vec<u8>), Failure> {
    if request.start.len().max(request.end.as_ref().map_or(0, Vec::len)) > KEY_BYTES_MAX + 1 {
        let text = format!("a bound of the range is longer than {KEY_BYTES_MAX} bytes");
        return Err(Failure::refusal(RefusalCode::KeyTooLarge, text));
    }
    if shared.tuning.history_bytes == 0 {
        let text = "the change buffer is disabled on this node: start it with --change-buffer-bytes above 0";
        return Err(Failure::refusal(RefusalCode::Unsupported, text));
    }
    let replica_view = shared.replica_view(shard).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    let bytes_max = match request.bytes_max {
        0 => PAGE_BYTES_DEFAULT,
        bytes => (bytes as usize).min(PAGE_BYTES_MAX),
    };
    if request.after.is_none()
        && request.wait
        && request.consistency == Consistency::Linearizable
        && !replica_view.is_retired()
    {
        check(shared, &replica_view, request)?;
        Box::pin(wait_for_earlier_writes(shared, &replica_view, until)).await?;
    }
    let watching = replica_view.watch_changes();
    let mut at = request.after;
    loop {
        let mut changed = pin!(watching.changed());
        changed.as_mut().enable(); // before the history is read, so that no change is missed
        check(shared, &replica_view, request)?;
        let now = Instant::now();
        let (read, revision, (first, opened), is_closed) = {
            let view = replica_view.view.read();
            let after = at.unwrap_or(view.revision);
            let first = view.watchable_after();
            let read = view.history.read(after, &request.start, request.end.as_deref(), bytes_max);
            (read.filter(|_| after >= first), view.revision, (first, view.history.opened()), view.state.is_closed)
        };
        if is_closed && at.is_some() {
            check_successors(shared, &replica_view)?;
        }
        let has_deletions = is_closed && at.is_some() && is_emptied(&replica_view);
        let (read, revision, first) = match at {
            Some(after) if has_deletions && after >= revision => {
                (Some(read_deletions(&replica_view, request, after, bytes_max, until).await?), revision, first)
            }
            Some(after) if read.is_none() && after >= first => {
                read_logged(&replica_view, request, after, bytes_max).await?
            }
            Some(_) | None => (read, revision, first),
        };
        let Some(ChangePage { changes, expires, mut values, upto, has_more }) = read else {
            let upto = at.unwrap_or(revision);
            return Ok((ChangesDone { changes: vec![], upto, first, opened, is_over: false }, vec![]));
        };
        if has_marks {
            let is_expired = |(change, expires): (&ChangeHead, u64)| change.value_bytes.is_none() && expires != NEVER;
            values.extend(changes.iter().zip(expires).map(is_expired).map(u8::from));
        }
        if has_deletions && at >= Some(revision) {
            return Ok((ChangesDone { changes, upto, first, opened, is_over: !has_more }, values));
        }
        if has_deletions && changes.is_empty() && upto >= revision {
            at = Some(upto);
            continue;
        }
        if is_closed && !has_deletions && !has_more && upto >= revision {
            return Ok((ChangesDone { changes, upto, first, opened, is_over: true }, values));
        }
        let is_over = at.is_none() || !request.wait || now >= until;
        if is_over && upto > revision {
            return Err(behind(shared, &replica_view, request.consistency, upto).await);
        }
        if is_over || !changes.is_empty() {
            return Ok((ChangesDone { changes, upto, first, opened, is_over: false }, values));
        }
        debug_assert!(at.is_none_or(|at| at <= upto), "a watch would go back from revision {at:?} to {upto}");
        at = Some(upto);
        if has_more {
            tokio::task::yield_now().await; // a part of the history was read, without a matching change
            continue;
        }
        let _ = timeout_at(until.min(now + RECHECK_INTERVAL), changed).await; // read again in either case
        sleep_until(now + SCAN_INTERVAL_MIN).await;
    }
}

/// Returns whether the deletions of all its rows follow the shard's last change.
fn is_emptied(replica_view: &ReplicaView) -> bool {
    #[cfg(debug_assertions)]
    if planted(Bug::EmptyingNotReported) {
        return false;
    }
    let shard_state = &replica_view.view.read().state;
    shard_state.is_closed && shard_state.is_emptying
}

/// Refuses a watch of a closed shard whose successor is closed too, if one of them was emptied. The watch would
/// continue in the current shards, and miss the successor's changes. Emptying keeps shards on the same nodes.
fn check_successors(shared: &Shared, closed: &ReplicaView) -> Result<(), Failure> {
    let Some(routes) = shared.routes() else { return Ok(()) };
    let later = routes.map().shards.iter().filter(|info| info.id > closed.shard && info.part.overlaps(&closed.part));
    let mut successors =
        later.filter_map(|info| shared.replica_view(info.id)).filter(|it| it.keyspace() == closed.keyspace());
    if successors.any(|successor| successor.is_closed() && (is_emptied(closed) || is_emptied(&successor))) {
        let text = "the keyspace has got new shards twice since then: read the rows and start a new watch";
        return Err(Failure::refusal(RefusalCode::Forgotten, text));
    }
    Ok(())
}

/// Reads the deletions of an emptied shard until one matches, or until the time `until`.
async fn read_deletions(
    replica_view: &Arc<ReplicaView>,
    request: &Changes,
    mut after: u64,
    bytes_max: usize,
    until: Instant,
) -> Result<ChangePage, Failure> {
    loop {
        let replica_view = replica_view.clone();
        let request = request.clone();
        let page = read_blocking(move || Ok(emptied::deletions(&replica_view, &request, after, bytes_max))).await??;
        if !page.changes.is_empty() || !page.has_more || Instant::now() >= until {
            return Ok(page);
        }
        after = page.upto;
    }
}

/// Reads changes that are no longer in the change buffer in memory. Also returns the shard's revision, and the revision from which a watch
/// can continue.
async fn read_logged(
    replica_view: &Arc<ReplicaView>,
    request: &Changes,
    after: u64,
    bytes_max: usize,
) -> Result<(Option<ChangePage>, u64, u64), Failure> {
    let (replica_view, request) = (replica_view.clone(), request.clone());
    read_blocking(move || {
        let view = replica_view.view.read();
        let (revision, first) = (view.revision, view.watchable_after());
        let reader = ChangeReader::new(after, &request.start, request.end.as_deref(), bytes_max);
        Ok((read_changes(view, reader)?.filter(|_| after >= first), revision, first))
    })
    .await
}

//! Reads of single rows, and the rules for when a replica may answer a read.
//!
//! A linearizable read reads the row first and checks the lease afterwards: if the replica was the leader before it read the row, and its
//! lease is still valid after that, no other replica can have acknowledged a write in between. Without a valid lease the leader confirms
//! its leadership with a quorum and reads the row again. If the read mode allows no leases, it does so for every read.
//!
//! Causal and eventual reads are answered by the leader, and by any voter that a leader has contacted since its process
//! started.

#![expect(
    clippy::disallowed_methods,
    reason = "starts tasks: for reads that have to wait; reads the clock: for their deadlines"
)]

pub mod copy;
pub mod count;
pub mod direct;
pub mod emptied;
mod estimate;
pub mod etcd;
pub mod get_many;
pub mod past;
mod resharded;
pub mod scan;
pub mod scrub;
mod steps;
mod turns;
pub mod validate;

pub use steps::{read_blocking, read_index, read_row_blocking};

use crate::machine::WriteKind;
use crate::optimisation::Optimisation;
use crate::owner::Footprint;
use crate::replica_view::{Lookup, ReplicaView, next_expiry, read_failed};
use crate::reply::{Reply, deadline_of};
use crate::request_stats::{LongestWait, WaitReason};
use crate::rows::store::StoreError;
use crate::rows::view::{FastGetResult, OwnedRow};
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults;
use crate::txn::call::propose;
use bytes::Bytes;
use serde::Serialize;
use shkv_net::task::boxed;
use shkv_proto::codec;
use shkv_proto::keys;
use shkv_proto::message::{Consistency, Failure, Get, GetDone, GetWithExpiryDone, NEVER};
use shkv_proto::{Epoch, Frame, Header, Kind, SnapshotId};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which a read that waits for a lock checks the row again without a notification, because the replica may have lost its
/// leadership.
const LOCK_RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The options of a [`Get`].
#[derive(Clone, Copy)]
struct GetOptions {
    consistency: Consistency,
    with_expiry: bool,
    routed_by: Epoch,
}

/// The head of the response to a [`Get`].
#[derive(Serialize)]
#[serde(untagged)]
enum GetResponse {
    Plain(GetDone),
    WithExpiry(GetWithExpiryDone),
}

impl GetOptions {
    /// Returns the head of the response. `row` is the version and the expiry time of the row that was found.
    fn response<T>(self, replica_view: &ReplicaView, lookup: &Lookup<T>, row: Option<(u64, u64)>) -> GetResponse {
        let (version, revision) = (row.map(|(version, _)| version), lookup.revision);
        if !self.with_expiry {
            return GetResponse::Plain(GetDone { version, revision, consistency: self.consistency });
        }
        let expires = row.map(|(_, expires)| expires).filter(|expires| *expires != NEVER);
        GetResponse::WithExpiry(GetWithExpiryDone {
            version,
            revision,
            expires,
            now: replica_view.now_ms(lookup.clock_ms),
        })
    }
}

/// What a [`Get`] finds without waiting.
enum GetAttempt {
    /// The head of the response, and the value unless it is in the scratch buffer.
    Done(GetResponse, Option<Bytes>),
    /// It reads the rows of this snapshot.
    OfSnapshot(SnapshotId),
    /// It has to wait for the key.
    Delayed(Arc<ReplicaView>, GetOptions),
}

/// Handles a [`Get`], with or without the expiry time. Replies at once if it can; otherwise a separate task replies.
/// `small_value` is a scratch buffer.
pub fn get(shared: &Arc<Shared>, frame: &Frame, reply: Reply, small_value: &mut Vec<u8>) {
    let head: Get<'_> = match codec::decode_borrowed(&frame.head) {
        Ok(head) => head,
        Err(error) => return reply.failed(&Failure::malformed(&error)),
    };
    match get_at_once(shared, &frame.header, &head, small_value, ReplicaView::try_get) {
        Err(failure) => reply.failed(&failure),
        Ok(GetAttempt::Done(done, Some(value))) => reply.rows(&done, value),
        Ok(GetAttempt::Done(done, None)) => reply.done_copied(&done, small_value),
        Ok(GetAttempt::OfSnapshot(id)) => {
            drop(tokio::spawn(boxed(past::get(shared.clone(), frame.clone(), id, reply))));
        }
        Ok(GetAttempt::Delayed(replica_view, options)) => {
            let key = frame.head.slice_ref(head.key);
            tokio::spawn(boxed(get_slow(shared.clone(), replica_view, key, options, deadline_of(frame), reply)));
        }
    }
}

/// Reads the row of a [`Get`] if `look_up` finds it, the lease is valid and the key is not locked.
#[inline]
fn get_at_once(
    shared: &Shared,
    header: &Header,
    head: &Get<'_>,
    small_value: &mut Vec<u8>,
    look_up: impl FnOnce(&ReplicaView, &[u8], &mut Vec<u8>) -> Result<Option<Lookup<FastGetResult>>, StoreError>,
) -> Result<GetAttempt, Failure> {
    if let Consistency::Snapshot { id } = head.consistency {
        return Ok(GetAttempt::OfSnapshot(id));
    }
    let epoch = shared.epoch();
    let replica_view = shared.replica_view(header.shard).ok_or(Failure::WrongShard { epoch })?;
    replica_view.check_owns_key(head.keyspace, head.key, epoch)?;
    let consistency = head.consistency;
    let options = GetOptions { consistency, with_expiry: header.kind == Kind::GetWithExpiry, routed_by: header.epoch };
    if consistency != Consistency::Linearizable {
        replica_view.check_stale_reads()?;
    }
    small_value.clear();
    let term = replica_view.term();
    let must_wait = |lookup: &Lookup<FastGetResult>, small_value: &[u8]| {
        let expires = lookup.found.as_ref().map_or(NEVER, |(_, expires, large_value)| {
            next_expiry(*expires, large_value.as_deref().unwrap_or(small_value), lookup.clock_ms)
        });
        lookup.is_locked || replica_view.is_overdue(expires, lookup.clock_ms)
    };
    match look_up(&replica_view, head.key, small_value).map_err(|error| read_failed(&error))? {
        Some(lookup)
            if Optimisation::InlineReads.is_on()
                && is_consistent(shared, &replica_view, consistency, term, lookup.revision)
                && (consistency != Consistency::Linearizable || !must_wait(&lookup, small_value)) =>
        {
            replica_view.check_fence(options.routed_by)?;
            #[cfg(debug_assertions)]
            faults::served_read(replica_view.shard, replica_view.replica, consistency, faults::now_ms());
            let row = lookup.found.as_ref().map(|(version, expires, _)| (*version, *expires));
            let done = options.response(&replica_view, &lookup, row);
            Ok(GetAttempt::Done(done, lookup.found.and_then(|(.., large_value)| large_value)))
        }
        Some(_) | None => Ok(GetAttempt::Delayed(replica_view, options)),
    }
}

/// Handles a [`Get`] that has to wait for the disk, for the lease, for a transaction or for the shard clock.
async fn get_slow(
    shared: Arc<Shared>,
    replica_view: Arc<ReplicaView>,
    key: Bytes,
    options: GetOptions,
    deadline: Instant,
    mut reply: Reply,
) {
    let read = || {
        let (replica_view, key) = (replica_view.clone(), key.clone());
        // Without leases every get takes this path, and a change of threads would cost more than the read.
        let tries_inline = !shared.read_mode.allows_leases();
        async move {
            if tries_inline && let Some(lookup) = get_without_delay(&replica_view, &key)? {
                return Ok(lookup);
            }
            read_row_blocking(move || replica_view.get(&key)).await
        }
    };
    let state = |lookup: &Lookup| {
        let first_expiry = lookup.found.as_ref().map(|row| next_expiry(row.expires, &row.value, lookup.clock_ms));
        let locked = lookup.is_locked.then(|| Footprint::of_read(&key, Some(&keys::bound_after(&key, false))));
        (ReadState { revision: lookup.revision, is_locked: false, first_expiry }, locked)
    };
    let read = read_unlocked(&shared, &replica_view, options.consistency, deadline, &mut reply.longest, read, state);
    match read.await.and_then(|lookup| replica_view.check_fence(options.routed_by).map(|()| lookup)) {
        Ok(lookup) => {
            let done =
                options.response(&replica_view, &lookup, lookup.found.as_ref().map(|row| (row.version, row.expires)));
            reply.delayed_row(&done, lookup.found.map(|row| row.value).unwrap_or_default());
        }
        Err(failure) => reply.failed(&failure),
    }
}

/// Returns the row of a key, or `None` if it is not in memory.
fn get_without_delay(replica_view: &ReplicaView, key: &[u8]) -> Result<Option<Lookup>, Failure> {
    let mut small_value = Vec::new();
    let lookup = replica_view.try_get(key, &mut small_value).map_err(|error| read_failed(&error))?;
    Ok(lookup.map(|Lookup { found, revision, is_locked, clock_ms }| {
        let row = |(version, expires, large_value): (u64, u64, Option<Bytes>)| OwnedRow {
            version,
            expires,
            value: large_value.unwrap_or_else(|| small_value.into()),
        };
        Lookup { found: found.map(row), revision, is_locked, clock_ms }
    }))
}

/// Returns whether rows that were read at `revision` satisfy `consistency`. `term` is what [`ReplicaView::term`]
/// returned before they were read.
pub fn is_consistent(
    shared: &Shared,
    replica_view: &ReplicaView,
    consistency: Consistency,
    term: Option<u64>,
    revision: u64,
) -> bool {
    match consistency {
        #[cfg(debug_assertions)]
        Consistency::Linearizable if faults::planted(faults::Bug::DeposedLeaderReads) => {
            replica_view.leader() == Some(shared.identity.id())
        }
        Consistency::Linearizable => is_covered_by_lease(shared, replica_view, term),
        Consistency::Causal { revision: seen } => revision >= seen,
        Consistency::Eventual => true,
        Consistency::Snapshot { .. } => false, // current rows are not those of a snapshot
    }
}

/// Returns whether a lease proves that rows which were just read are linearizable.
fn is_covered_by_lease(shared: &Shared, replica_view: &ReplicaView, term: Option<u64>) -> bool {
    shared.read_mode.allows_leases() && replica_view.is_fresh(term, shared.clock.now())
}

/// The properties of a read result that determine whether it satisfies the requested consistency.
#[derive(Clone, Copy, Debug)]
pub struct ReadState {
    /// The shard's revision when the rows were read.
    pub revision: u64,
    /// Whether the result waits for transactions to end. Reads of rows use [`turns`] instead, so that they cannot starve.
    pub is_locked: bool,
    /// The earliest expiry time of the rows, if there are any.
    pub first_expiry: Option<u64>,
}

/// Returns the shard clock if a row with this expiry time is overdue.
fn clock_if_overdue(replica_view: &ReplicaView, expires: Option<u64>) -> Option<u64> {
    let expires = expires.filter(|expires| *expires != NEVER)?;
    let clock_ms = replica_view.view.read().state.clock_ms;
    replica_view.is_overdue(expires, clock_ms).then_some(clock_ms)
}

/// Advances the shard clock from `clock_ms` to the current time.
async fn advance_clock(
    shared: &Shared,
    replica_view: &ReplicaView,
    clock_ms: u64,
    deadline: Instant,
) -> Result<(), Failure> {
    let head = codec::encode(&replica_view.now_ms(clock_ms)).map_err(|error| Failure::malformed(&error))?;
    match propose(shared, replica_view.shard, WriteKind::Clock, head.into(), Bytes::new(), Some(deadline)).await {
        Ok(_) => Ok(()),
        // The outcome of the read is certain.
        Err(Failure::Unknown { text }) => Err(Failure::Busy { retry_after_ms: 50, text }),
        Err(failure) => Err(failure),
    }
}

/// Calls `read` once a quorum has confirmed that the replica leads. Its rows must neither expire nor be locked.
async fn read_after_quorum<T, F: Future<Output = Result<T, Failure>>>(
    shared: &Shared,
    replica_view: &ReplicaView,
    longest: &mut LongestWait,
    read: impl FnOnce() -> F,
) -> Result<T, Failure> {
    let since = shared.clock.now();
    read_index(shared, replica_view).await?;
    longest.add(WaitReason::Lease, shared.clock.now().saturating_sub(since));
    let result = read().await?;
    if replica_view.is_retired() { Err(Failure::WrongShard { epoch: shared.epoch() }) } else { Ok(result) }
}

/// Like [`read_consistent`]. `state` also returns the keys of a result if a transaction has locked one of them.
async fn read_unlocked<T, F: Future<Output = Result<T, Failure>>>(
    shared: &Shared,
    replica_view: &ReplicaView,
    consistency: Consistency,
    deadline: Instant,
    longest: &mut LongestWait,
    mut read: impl FnMut() -> F,
    state: impl Fn(&T) -> (ReadState, Option<Footprint>),
) -> Result<T, Failure> {
    let mut turn = turns::ReadTurn::none(shared, replica_view);
    loop {
        let result =
            read_consistent(shared, replica_view, consistency, deadline, longest, &mut read, |it| state(it).0).await?;
        let Some(footprint) = state(&result).1.filter(|_| consistency == Consistency::Linearizable) else {
            return Ok(result);
        };
        drop(result); // thousands of reads may wait at once, each with a large value
        turn.wait(footprint, deadline, longest).await?;
    }
}

/// Calls `read` until its result satisfies `consistency`. A linearizable read waits for the lease, until no transaction locks its rows,
/// and until the rows that had expired when it began are invisible. Records in `longest` what it waited for.
///
/// # Errors
/// Any error of `read`; [`Failure::NotLeader`] and other reasons why the replica cannot serve the read;
/// [`Failure::Behind`] if the replica has not reached the revision of a causal read; [`Failure::Busy`] if a row is
/// still locked at the deadline.
pub async fn read_consistent<T, F: Future<Output = Result<T, Failure>>>(
    shared: &Shared,
    replica_view: &ReplicaView,
    consistency: Consistency,
    deadline: Instant,
    longest: &mut LongestWait,
    mut read: impl FnMut() -> F,
    state: impl Fn(&T) -> ReadState,
) -> Result<T, Failure> {
    if consistency != Consistency::Linearizable {
        let result = read().await?;
        let revision = state(&result).revision;
        let is_fresh = is_consistent(shared, replica_view, consistency, None, revision);
        return if is_fresh { Ok(result) } else { Err(Failure::Behind { revision }) };
    }
    let mut since = shared.clock.now();
    let mut waited = |wait| {
        let now = shared.clock.now();
        longest.add(wait, now.saturating_sub(since));
        since = now;
    };
    let mut is_clock_advanced = false;
    loop {
        let mut unlocked = pin!(replica_view.unlocked.notified());
        unlocked.as_mut().enable(); // before the rows are read, so that a lock released after that is not missed
        #[cfg(debug_assertions)]
        let began = faults::now_ms();
        let term = replica_view.term();
        // A follower must name its leader at once, instead of waiting for a cold disk first.
        let may_lead = term.is_some() || replica_view.is_retired();
        #[cfg(debug_assertions)]
        let may_lead = may_lead || faults::planted(faults::Bug::LeaseBehindLook);
        let leased = if may_lead && shared.read_mode.allows_leases() { Some(read().await?) } else { None };
        waited(WaitReason::Rows);
        // No rows are held during a wait: thousands of reads may wait at once, each with a large value.
        let result =
            match leased.filter(|_| is_covered_by_lease(shared, replica_view, term) || replica_view.is_retired()) {
                Some(result) => result,
                None => {
                    read_index(shared, replica_view).await?;
                    waited(WaitReason::Lease);
                    read().await?
                }
            };
        // Reshard targets may have taken over before the rows were read, and may have newer rows. This node may have learned of the
        // takeover only after it accepted the request.
        if replica_view.is_retired() {
            return Err(Failure::WrongShard { epoch: shared.epoch() });
        }
        let ReadState { is_locked, first_expiry, .. } = state(&result);
        if !is_clock_advanced && let Some(clock_ms) = clock_if_overdue(replica_view, first_expiry) {
            drop(result);
            advance_clock(shared, replica_view, clock_ms, deadline).await?;
            is_clock_advanced = true;
            continue;
        }
        if !is_locked {
            #[cfg(debug_assertions)]
            faults::served_read(replica_view.shard, replica_view.replica, Consistency::Linearizable, began);
            return Ok(result);
        }
        drop(result);
        if Instant::now() >= deadline {
            let text = "a row was still locked by a transaction at the deadline".into();
            return Err(Failure::Busy { retry_after_ms: 50, text });
        }
        replica_view.request_lock_resolution();
        let until = deadline.min(Instant::now() + LOCK_RECHECK_INTERVAL);
        let _ = tokio::time::timeout_at(until, unlocked).await; // the row is read again in either case
        waited(WaitReason::Lock);
    }
}

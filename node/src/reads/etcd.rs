//! Reads of an [etcd keyspace](shkv_proto::etcd): keys as of any stored position, events, and leases.
//!
//! A key's state and its value are read from the same moment of the shard. Events never change, so they are read one by
//! one, and writes do not wait for the disk meanwhile. A missing event was trimmed.
//!
//! Clients of etcd are written for reads that need no clock, so a quorum confirms each read, whatever the read mode is.

#![expect(clippy::disallowed_methods, reason = "starts tasks: for reads that wait; reads the clock: for deadlines")]

use super::{ReadState, read_after_quorum, read_blocking, read_consistent, read_row_blocking};
use crate::replica_view::{ReplicaView, read_failed};
use crate::reply::{Reply, deadline_of};
use crate::rows::etcd_state::Lease;
use crate::rows::page::{PageLimits, PageReader};
use crate::rows::store::{Access, StoreError, if_cached};
use crate::rows::view_lock::ViewGuard;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use shkv_net::task::boxed;
use shkv_proto::etcd::rows::{self, Event};
use shkv_proto::etcd::{
    Detail, EtcdError, EtcdQuery, EtcdRead, EtcdReadDone, FROM_ANY_REPLICA, KeyHead, KeyState, Keys, LeaseHead,
    Position,
};
use shkv_proto::keys::prefix_end;
use shkv_proto::limits::{PAGE_BYTES_DEFAULT, PAGE_ROWS_MAX};
use shkv_proto::message::{Consistency, Failure, RefusalCode, Scan};
use shkv_proto::{Frame, KeyspaceId, Kind, codec};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Interval at which a waiting request checks that the replica still leads.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum bytes of events that a page scans, including skipped events.
const SCANNED_BYTES_MAX: usize = 4 << 20;
/// Events of up to this many of the last revisions are read without a change of threads.
const INLINE_REVISIONS_MAX: i64 = 512;

/// A response while it is built.
#[derive(Default)]
struct Found {
    done: EtcdReadDone,
    values: Vec<u8>,
    key_bytes: usize,
}

impl Found {
    fn add(&mut self, key: &[u8], state: KeyState, value: &[u8]) {
        self.done.rows.push(KeyHead { key: Bytes::copy_from_slice(key), state, value_bytes: value.len() as u32 });
        self.values.extend_from_slice(value);
        self.key_bytes += key.len();
    }

    fn is_full(&self) -> bool {
        self.key_bytes + self.values.len() >= PAGE_BYTES_DEFAULT || self.done.rows.len() >= PAGE_ROWS_MAX
    }
}

/// Why a read has no result.
enum ReadError {
    Refused(EtcdError),
    Disk(StoreError),
}

impl From<StoreError> for ReadError {
    fn from(error: StoreError) -> Self {
        Self::Disk(error)
    }
}

/// Handles an [`EtcdRead`]. A separate task replies.
pub fn serve(shared: &Arc<Shared>, frame: Frame, reply: Reply) {
    match check(shared, &frame) {
        Ok(replica_view) => drop(tokio::spawn(boxed(read_and_reply(shared.clone(), replica_view, frame, reply)))),
        Err(failure) => reply.failed(&failure),
    }
}

/// Returns whether a query reads the current state of one key.
fn is_of_one_key(query: EtcdQuery<'_>) -> bool {
    matches!(query, EtcdQuery::Range { keys, before: None, .. } if keys.is_one())
}

fn checked_query(frame: &Frame) -> EtcdQuery<'_> {
    codec::decode_borrowed::<EtcdRead<'_>>(&frame.head).expect("`check` has decoded it").query
}

fn check(shared: &Shared, frame: &Frame) -> Result<Arc<ReplicaView>, Failure> {
    let EtcdRead { keyspace, query } =
        codec::decode_borrowed(&frame.head).map_err(|error| Failure::malformed(&error))?;
    let fits = match query {
        EtcdQuery::Range { keys, .. } | EtcdQuery::Events { keys, .. } => keys.fits(),
        EtcdQuery::Lease { keys_from, .. } => keys_from.is_none_or(|key| Keys::one(key).fits()),
        EtcdQuery::Status | EtcdQuery::Leases => true,
    };
    if !fits {
        return Err(Failure::refusal(RefusalCode::KeyTooLarge, "a key exceeds the limit of etcd keyspaces"));
    }
    let epoch = shared.epoch();
    let replica_view = shared.replica_view(frame.header.shard).ok_or(Failure::WrongShard { epoch })?;
    replica_view.check_serves(keyspace, epoch)?;
    Ok(replica_view)
}

async fn read_and_reply(shared: Arc<Shared>, replica_view: Arc<ReplicaView>, frame: Frame, mut reply: Reply) {
    let deadline = deadline_of(&frame);
    let query = checked_query(&frame);
    if let (Kind::EtcdWatch, EtcdQuery::Events { from, .. }) = (frame.header.kind, query) {
        shared.watchers.fetch_add(1, Ordering::Relaxed);
        wait_for(&replica_view, from.revision, Instant::now() + frame.header.timeout() / 2).await;
        shared.watchers.fetch_sub(1, Ordering::Relaxed);
    }
    let read = || {
        let (shared, replica_view, frame) = (shared.clone(), replica_view.clone(), frame.clone());
        async move {
            if is_quick(&replica_view, query)
                && let Some(found) = if_cached(evaluate(&shared, &replica_view, query, &Access::MEMORY)).transpose()
            {
                return found.map_err(|error| read_failed(&error));
            }
            let read = move || evaluate(&shared, &replica_view, checked_query(&frame), &Access::DISK);
            if is_of_one_key(query) { read_row_blocking(read).await } else { read_blocking(read).await }
        }
    };
    let state = |_: &Found| ReadState { revision: 0, is_locked: false, first_expiry: None };
    let longest = &mut reply.longest;
    let found = if frame.tail == FROM_ANY_REPLICA {
        read().await
    } else if frame.header.kind == Kind::EtcdWatch {
        // Events never change, so a lease that is no longer valid only delays them.
        read_consistent(&shared, &replica_view, Consistency::Linearizable, deadline, longest, read, state).await
    } else {
        read_after_quorum(&shared, &replica_view, longest, read).await
    };
    match found.and_then(|found| replica_view.check_fence(frame.header.epoch).map(|()| found)) {
        Ok(found) => reply.rows(&found.done, found.values.into()),
        Err(failure) => reply.failed(&failure),
    }
}

/// Waits until the keyspace has reached a revision, or until the replica no longer leads it.
async fn wait_for(replica_view: &ReplicaView, revision: i64, until: Instant) {
    let watching = replica_view.watch_changes();
    loop {
        let mut changed = pin!(watching.changed());
        changed.as_mut().enable(); // before the revision is read, so that no change is missed
        let is_reached = replica_view.view.read().state.etcd.as_ref().is_none_or(|state| state.revision >= revision);
        let now = Instant::now();
        if is_reached || now >= until || replica_view.term().is_none() || replica_view.is_retired() {
            return;
        }
        let _ = timeout_at(until.min(now + RECHECK_INTERVAL), changed).await; // checked again in either case
    }
}

/// Returns whether a query reads few rows, each by its key.
fn is_quick(replica_view: &ReplicaView, query: EtcdQuery<'_>) -> bool {
    let view = replica_view.view.read();
    let Some(state) = &view.state.etcd else { return true };
    match query {
        EtcdQuery::Status | EtcdQuery::Lease { keys_from: None, .. } => true,
        EtcdQuery::Range { .. } => is_of_one_key(query),
        EtcdQuery::Events { from, .. } => from.revision > state.revision - INLINE_REVISIONS_MAX,
        EtcdQuery::Lease { .. } | EtcdQuery::Leases => false,
    }
}

fn evaluate(
    shared: &Shared,
    replica_view: &ReplicaView,
    query: EtcdQuery<'_>,
    access: &Access,
) -> Result<Found, StoreError> {
    let scans = matches!(query, EtcdQuery::Lease { keys_from: Some(_), .. })
        || matches!(query, EtcdQuery::Range { keys, .. } if !keys.is_one());
    if scans {
        replica_view.sort_memtables();
    }
    let mut reader = Reader { replica_view, access, found: Found::default() };
    let result = reader.read(query);
    let mut found = reader.found;
    match result {
        Ok(()) if query == EtcdQuery::Status => {
            let on_disk = shared.sizes.of(replica_view.shard);
            found.done.count = replica_view.view.read().size(on_disk).bytes.unwrap_or(0);
        }
        Ok(()) => {}
        Err(ReadError::Refused(error)) => {
            let EtcdReadDone { revision, compacted, .. } = found.done;
            let done = EtcdReadDone { revision, compacted, error: Some(error), ..EtcdReadDone::default() };
            found = Found { done, ..Found::default() };
        }
        Err(ReadError::Disk(error)) => return Err(error),
    }
    Ok(found)
}

/// Returns the state of a key, and the value of the same moment if `needs_value` accepts the state.
fn read_current(
    view: ViewGuard<'_>,
    key: &[u8],
    access: &Access,
    needs_value: impl FnOnce(&KeyState) -> bool,
) -> Result<(KeyState, Bytes), StoreError> {
    let index_key = rows::index_key(key);
    let index = view.get_in_memory(&index_key);
    let value = view.get_in_memory(key);
    let base = view.base.clone();
    drop(view);

    let index = index.map_or_else(|| base.get_with_expired(&index_key, access), Ok)?;
    let state = index.map(|row| KeyState::decode(&row.value)).unwrap_or_default();
    let value = if needs_value(&state) { value.map_or_else(|| base.get_with_expired(key, access), Ok)? } else { None };
    Ok((state, value.map(|row| row.value).unwrap_or_default()))
}

/// Reads one page.
struct Reader<'a> {
    replica_view: &'a ReplicaView,
    access: &'a Access,
    found: Found,
}

impl Reader<'_> {
    fn read(&mut self, query: EtcdQuery<'_>) -> Result<(), ReadError> {
        let view = self.replica_view.view.read();
        let state = view.state.etcd.as_ref().ok_or(ReadError::Refused(EtcdError::NotEnabled))?;
        self.found.done.revision = state.revision;
        self.found.done.compacted = state.compacted;
        let now_ms = view.state.log_time_ms;
        let lease_head = |(id, lease): (&i64, &Lease)| LeaseHead {
            lease: *id,
            ttl_s: lease.row.ttl_s,
            left_ms: lease.deadline_ms.saturating_sub(now_ms),
        };
        match query {
            EtcdQuery::Status => Ok(()),
            EtcdQuery::Range { keys, before, detail, rows_max } => {
                let end = Position::after(state.revision);
                let before = before.unwrap_or(end);
                match () {
                    () if before > end => Err(ReadError::Refused(EtcdError::FutureRevision)),
                    () if before < state.trimmed => Err(ReadError::Refused(EtcdError::Compacted)),
                    () if keys.is_one() => self.read_key(view, keys.key, before, detail),
                    () => self.read_range(view, keys, before, detail, rows_max as usize),
                }
            }
            EtcdQuery::Events { keys, from } => {
                // Only compacted events are trimmed, so the revisions in between never had any.
                let from = if from.revision >= state.compacted { from.max(state.trimmed) } else { from };
                drop(view);
                self.read_events(keys, from)
            }
            EtcdQuery::Lease { lease, keys_from } => {
                let found = state.leases().get_key_value(&lease).ok_or(ReadError::Refused(EtcdError::LeaseNotFound))?;
                self.found.done.leases.push(lease_head(found));
                keys_from.map_or(Ok(()), |from| self.read_attached(view, lease, from))
            }
            EtcdQuery::Leases => {
                self.found.done.leases = state.leases().iter().map(lease_head).collect();
                Ok(())
            }
        }
    }

    fn read_key(&mut self, view: ViewGuard<'_>, key: &[u8], before: Position, detail: Detail) -> Result<(), ReadError> {
        let (state, value) = read_current(view, key, self.access, |state| state.exists() && detail == Detail::Values)?;
        // A key that was never written has no events to undo.
        if state == KeyState::default() { Ok(()) } else { self.add_as_of(key, (state, &value), before, detail) }
    }

    fn read_range(
        &mut self,
        view: ViewGuard<'_>,
        keys: Keys<'_>,
        before: Position,
        detail: Detail,
        rows_max: usize,
    ) -> Result<(), ReadError> {
        let rows = if rows_max == 0 { PAGE_ROWS_MAX } else { rows_max.min(PAGE_ROWS_MAX) };
        let limits = PageLimits { rows, bytes: PAGE_BYTES_DEFAULT };
        let range = rows::index_range(keys);
        let index_scan = Scan::range(KeyspaceId::SYSTEM, range.start, Some(range.end)); // pages ignore the keyspace
        let value_scan = Scan::range(KeyspaceId::SYSTEM, keys.key.to_vec(), keys.upper());
        let index = PageReader::begin(&view, &index_scan, limits);
        let values = (detail == Detail::Values).then(|| PageReader::begin(&view, &value_scan, limits));
        drop(view);
        let values = values.map(|values| values.read(&value_scan, limits)).transpose()?.unwrap_or_default();
        // If large values have ended their page early, the states of later keys are not needed.
        let rows = if values.next.is_some() { rows.min(2 * values.rows.len() + 1) } else { rows };
        let index = index.read(&index_scan, PageLimits { rows, ..limits })?;
        // A buffer that grows by doubling leaves large blocks in the allocator of each thread: 70 MiB during one list.
        self.found.values.reserve_exact(values.values.len());
        // Deleted keys have states but no values, so the two pages can end at different keys.
        let index_next = index.next.as_ref().map(|next| &next[rows::INDEX_PREFIX_BYTES..]);
        let mut next = index_next.into_iter().chain(values.next.as_deref()).min();
        let mut value_rows = values.iter().peekable();
        for (row_key, _, state) in index.iter() {
            let key = &row_key[rows::INDEX_PREFIX_BYTES..];
            if next.is_some_and(|next| key >= next) {
                break;
            }
            if self.found.is_full() {
                next = Some(key);
                break;
            }
            while value_rows.next_if(|(other, ..)| *other < key).is_some() {}
            let value = value_rows.next_if(|(other, ..)| *other == key).map_or(&[][..], |(.., value)| value);
            self.add_as_of(key, (KeyState::decode(state), value), before, detail)?;
        }
        self.found.done.next_key = next.map(Bytes::copy_from_slice);
        Ok(())
    }

    /// Adds a key as it was before a position, by undoing its later events.
    fn add_as_of(
        &mut self,
        key: &[u8],
        (mut state, value): (KeyState, &[u8]),
        before: Position,
        detail: Detail,
    ) -> Result<(), ReadError> {
        let mut old_value = None;
        while state.changed >= before {
            let row = self.event_row(state.changed)?;
            let event = row.as_deref().and_then(Event::decode).filter(|event| event.before.0.changed < state.changed);
            let event = event.ok_or(ReadError::Refused(EtcdError::Compacted))?;
            state = event.before.0;
            old_value = Some(event.before.1.into_owned());
        }
        if state.exists() {
            self.found.done.count += 1;
            match detail {
                Detail::Count => {}
                Detail::Keys => self.found.add(key, state, &[]),
                Detail::Values => self.found.add(key, state, old_value.as_deref().unwrap_or(value)),
            }
        }
        Ok(())
    }

    fn read_events(&mut self, keys: Keys<'_>, mut at: Position) -> Result<(), ReadError> {
        let revision = self.found.done.revision;
        let mut scanned_bytes = 0;
        while at.revision <= revision && !self.found.is_full() && scanned_bytes < SCANNED_BYTES_MAX {
            let row = self.event_row(at)?;
            let event = row.as_deref().and_then(Event::decode).ok_or(ReadError::Refused(EtcdError::Compacted))?;
            let (after, value) = event.after;
            let value_bytes = value.map_or(0, <[u8]>::len) + event.before.1.len();
            scanned_bytes += size_of::<Event<'_>>() + event.key.len() + value_bytes;
            let is_wanted = keys.contains(event.key);
            #[cfg(debug_assertions)]
            let is_wanted = is_wanted && !(at.change == 1 && planted(Bug::EtcdEventSkipped));
            if is_wanted {
                match value {
                    Some(value) => self.found.add(event.key, after, value),
                    None => self.add_omitted(event.key, after)?,
                }
                self.found.add(&[], event.before.0, &event.before.1);
            }
            at = event.next();
        }
        self.found.done.next_event = at;
        Ok(())
    }

    /// Adds a key with the value that its event lacks: the current one, or the old one of its next event.
    fn add_omitted(&mut self, key: &[u8], state: KeyState) -> Result<(), ReadError> {
        let (current, value) =
            read_current(self.replica_view.view.read(), key, self.access, |current| *current == state)?;
        #[cfg(debug_assertions)]
        let current = if planted(Bug::EtcdSuccessorIgnored) { state } else { current };
        if current == state {
            self.found.add(key, state, &value);
            return Ok(());
        }
        let compacted = || ReadError::Refused(EtcdError::Compacted);
        let successor = self.first_row(&[Some(rows::successor_key(state.changed))])?;
        let row = self.event_row(successor.and_then(|at| codec::decode(&at).ok()).ok_or_else(compacted)?)?;
        let next = row.as_deref().and_then(Event::decode).filter(|next| next.before.0 == state);
        self.found.add(key, state, &next.ok_or_else(compacted)?.before.1);
        Ok(())
    }

    fn event_row(&self, at: Position) -> Result<Option<Bytes>, StoreError> {
        self.first_row(&[(at.change == 0).then(|| rows::single_put_key(at.revision)), Some(rows::event_key(at))])
    }

    /// Returns the value of the one among some rows that was written, unless it is deleted.
    fn first_row(&self, keys: &[Option<Vec<u8>>]) -> Result<Option<Bytes>, StoreError> {
        let view = self.replica_view.view.read();
        if let Some(row) = keys.iter().flatten().find_map(|key| view.get_in_memory(key)) {
            return Ok(row.map(|row| row.value));
        }
        let base = view.base.clone();
        drop(view);
        let row = keys.iter().flatten().find_map(|key| base.get_with_expired(key, self.access).transpose());
        Ok(row.transpose()?.map(|row| row.value))
    }

    fn read_attached(&mut self, view: ViewGuard<'_>, lease: i64, from: &[u8]) -> Result<(), ReadError> {
        let end = prefix_end(&rows::attachment_key(lease, &[]));
        let scan = Scan::range(KeyspaceId::SYSTEM, rows::attachment_key(lease, from), end);
        let limits = PageLimits { rows: PAGE_ROWS_MAX, bytes: PAGE_BYTES_DEFAULT };
        let reader = PageReader::begin(&view, &scan, limits);
        drop(view);
        let page = reader.read(&scan, limits)?;
        let key_of = |row_key: &[u8]| row_key.get(rows::ATTACHMENT_PREFIX_BYTES..).map(Bytes::copy_from_slice);
        for key in page.iter().filter_map(|(row_key, ..)| key_of(row_key)) {
            self.found.done.rows.push(KeyHead { key, ..KeyHead::default() });
        }
        self.found.done.next_key = page.next.as_deref().and_then(key_of);
        Ok(())
    }
}

//! Interactive transactions with optimistic concurrency control: a function reads rows and ranges, its writes are buffered, and one batch
//! checks all reads and applies the writes. After a conflict the function runs again.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines; starts timers: between attempts")]

use crate::call::span_of;
use crate::change::expiry_after;
use crate::check::Check;
use crate::connection::Op;
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::lock::LockGuard;
use crate::range::KeyRange;
use crate::range_check::RangeCheck;
use crate::snapshot::Snapshot;
use crate::txn::Txn;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use shkv_net::platform::jitter;
use shkv_proto::keys::bound_after;
use shkv_proto::limits::RANGE_ROWS_MAX;
use shkv_proto::merge::Row;
use shkv_proto::message::{Expiry, RefusalCode};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Pause after the first conflict; it doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(2);
/// Maximum pause after a conflict.
const BACKOFF_MAX: Duration = Duration::from_millis(100);
/// Minimum timeout of a commit. A commit that starts just before the deadline would otherwise have an unknown outcome.
const COMMIT_TIME_MIN: Duration = Duration::from_millis(500);
/// Number of conflicts after which a function without writes reads a snapshot. Taking one delays writers.
const READ_CONFLICTS_MAX: u32 = 2;
const HAS_ENDED: &str = "the transaction has ended; use it only until its function returns";

/// One attempt at a transaction; see [`crate::Client::transact`]. Clones refer to the same attempt.
///
/// Reads see the writes of the transaction; a row that it has written has the version 0. Other clients see the writes only after the
/// commit. A transaction can use 10,000 keys, and read 100 ranges with 10,000 rows in all.
///
/// After its function has returned, reads and writes are refused; the writes that return no `Result` panic.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// use shkv_client::KeyRange;
///
/// let is_booked = client
///     .transact(|txn| async move {
///         let has_room = txn.count(KeyRange::prefix("seat/")).await? < 100;
///         if has_room {
///             txn.put("seat/ada", "window");
///             txn.add("bookings", 1)?;
///         }
///         Ok(has_room)
///     })
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The keyspace of the reads, which may be a snapshot.
    keyspace: Keyspace,
    deadline: Instant,
    state: Arc<Mutex<TransactionState>>,
}

#[derive(Debug, Default)]
struct TransactionState {
    /// The stored rows that were read by key.
    reads: BTreeMap<Bytes, Option<Row>>,
    ranges: Vec<RangeCheck>,
    writes: BTreeMap<Bytes, PendingWrite>,
    /// The conditions of the required locks.
    locks: BTreeMap<Bytes, Check>,
    /// The last error of a request.
    read_error: Option<Error>,
    has_ended: bool,
}

/// All writes of a transaction to one key, combined.
#[derive(Clone, Debug)]
enum PendingWrite {
    Put(Bytes, Expiry),
    Delete,
    Add(i64),
    Append(Bytes),
}

impl PendingWrite {
    /// Returns the value after the write.
    fn applied_to(&self, before: Option<&Bytes>) -> Result<Option<Bytes>, Error> {
        Ok(match self {
            Self::Put(value, _) => Some(value.clone()),
            Self::Delete => None,
            Self::Add(by) => {
                let number = before.map_or(Some(0), |value| std::str::from_utf8(value).ok()?.parse::<i64>().ok());
                Some(number.and_then(|number| number.checked_add(*by)).ok_or_else(cannot_add)?.to_string().into())
            }
            Self::Append(suffix) => Some([before.map_or(&[][..], |value| value), suffix].concat().into()),
        })
    }

    /// Returns the write that has the effect of this one, followed by an add or an append.
    fn then(&self, edit: &Self) -> Result<Self, Error> {
        match (self, edit) {
            (Self::Put(value, expiry), _) => Ok(Self::Put(edit.applied_to(Some(value))?.unwrap_or_default(), *expiry)),
            (Self::Delete, _) => Ok(Self::Put(edit.applied_to(None)?.unwrap_or_default(), Expiry::Never)),
            (Self::Add(first), Self::Add(second)) => first.checked_add(*second).map(Self::Add).ok_or_else(cannot_add),
            (Self::Append(first), Self::Append(second)) => Ok(Self::Append([&first[..], second].concat().into())),
            (Self::Add(_) | Self::Append(_), _) => Err(Error::refused(
                RefusalCode::Conflict,
                "a transaction cannot both add and append to a row; use a put",
            )),
        }
    }
}

fn cannot_add() -> Error {
    Error::refused(RefusalCode::Conflict, "the value is not an integer, or the sum would exceed 64 bits")
}

/// Returns a row as the transaction sees it.
fn overlay(key: &Bytes, stored: Option<Row>, write: Option<&PendingWrite>) -> Result<Option<Row>, Error> {
    let Some(write) = write else { return Ok(stored) };
    let value = write.applied_to(stored.as_ref().map(|row| &row.value))?;
    Ok(value.map(|value| Row { key: key.clone(), version: 0, value }))
}

/// How a range is read.
#[derive(Clone, Copy, Debug)]
struct ScanOptions {
    limit: usize,
    reverse: bool,
    keys_only: bool,
}

impl Transaction {
    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    fn running(&self) -> Result<MutexGuard<'_, TransactionState>, Error> {
        Some(self.state.lock())
            .filter(|state| !state.has_ended)
            .ok_or_else(|| Error::refused(RefusalCode::Malformed, HAS_ENDED))
    }

    fn note_read_error(&self, error: &Error) {
        self.state.lock().read_error = Some(error.clone());
    }

    /// Ends the attempt, and returns what it has read and written.
    fn end(&self) -> TransactionState {
        std::mem::replace(&mut self.state.lock(), TransactionState { has_ended: true, ..TransactionState::default() })
    }

    /// Commits only while this lock of the same keyspace is held. Otherwise the call returns [`Error::Refused`] with
    /// [`RefusalCode::Conflict`].
    ///
    /// # Panics
    /// If the transaction has ended.
    pub fn require(&self, lock: &LockGuard) {
        self.running().expect(HAS_ENDED).locks.extend([lock.condition()]);
    }

    /// Reads a row.
    ///
    /// # Errors
    /// Those of [`crate::Client::get`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Row>, Error> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// Reads several rows concurrently. Returns a result for each key, in the same order.
    ///
    /// # Errors
    /// Those of [`crate::Client::get`].
    pub async fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Result<Vec<Option<Row>>, Error> {
        let keys: Vec<Bytes> = keys.into_iter().map(|key| Bytes::copy_from_slice(key.as_ref())).collect();
        let unread: Vec<Bytes> = {
            let state = self.running()?;
            let is_replaced = |key| matches!(state.writes.get(key), Some(PendingWrite::Put(..) | PendingWrite::Delete));
            keys.iter().filter(|key| !state.reads.contains_key(*key) && !is_replaced(*key)).cloned().collect()
        };
        let rows = self.keyspace.get_many(unread.clone()).not_atomic().deadline(self.time_left()).await;
        let rows = rows.inspect_err(|error| self.note_read_error(error))?;
        let mut state = self.running()?;
        for (key, row) in unread.into_iter().zip(rows) {
            state.reads.entry(key).or_insert(row);
        }
        keys.iter().map(|key| overlay(key, state.reads.get(key).cloned().flatten(), state.writes.get(key))).collect()
    }

    /// Reads all rows of a range, in key order. The transaction conflicts with every write in the range.
    ///
    /// # Errors
    /// Those of [`crate::Client::scan`]; [`Error::Refused`] if the transaction has read too many rows.
    pub async fn scan(&self, range: impl Into<KeyRange>) -> Result<Vec<Row>, Error> {
        self.first(range, usize::MAX).await
    }

    /// Reads the first `limit` rows of a range. Writes after the last of these rows cause no conflict.
    ///
    /// # Errors
    /// Those of [`Transaction::scan`].
    pub async fn first(&self, range: impl Into<KeyRange>, limit: usize) -> Result<Vec<Row>, Error> {
        self.read_range(KeyRange::to_read(range), ScanOptions { limit, reverse: false, keys_only: false }).await
    }

    /// Like [`Transaction::first`], from the end of the range backwards.
    ///
    /// # Errors
    /// Those of [`Transaction::scan`].
    pub async fn last(&self, range: impl Into<KeyRange>, limit: usize) -> Result<Vec<Row>, Error> {
        self.read_range(KeyRange::to_read(range), ScanOptions { limit, reverse: true, keys_only: false }).await
    }

    /// Counts the rows of a range. They count as read.
    ///
    /// # Errors
    /// Those of [`Transaction::scan`].
    pub async fn count(&self, range: impl Into<KeyRange>) -> Result<u64, Error> {
        let options = ScanOptions { limit: usize::MAX, reverse: false, keys_only: true };
        Ok(self.read_range(KeyRange::to_read(range), options).await?.len() as u64)
    }

    async fn read_range(&self, range: KeyRange, options: ScanOptions) -> Result<Vec<Row>, Error> {
        let ScanOptions { limit, reverse, keys_only } = options;
        if range.is_empty() || limit == 0 {
            return Ok(vec![]);
        }
        let bounds =
            (Bound::Included(&range.start[..]), range.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
        let writes: BTreeMap<Bytes, PendingWrite> =
            self.running()?.writes.range::<[u8], _>(bounds).map(|(key, write)| (key.clone(), write.clone())).collect();
        // Each write hides at most one stored row, so this many stored rows contain those of the result.
        let stored = self
            .stored_rows(
                &range,
                ScanOptions { limit: limit.saturating_add(writes.len()).min(RANGE_ROWS_MAX + 1), ..options },
            )
            .await
            .inspect_err(|error| self.note_read_error(error))?;
        let mut merged: BTreeMap<&Bytes, Option<&Row>> = writes.keys().map(|key| (key, None)).collect();
        merged.extend(stored.iter().map(|row| (&row.key, Some(row))));
        let (mut check, mut rows) = (RangeCheck::new(range), Vec::new());
        while let Some((key, row)) = if reverse { merged.pop_last() } else { merged.pop_first() } {
            row.into_iter().for_each(|row| check.add(row));
            // Without values, an add must not try to parse one.
            rows.extend(overlay(
                key,
                row.filter(|_| !keys_only || !writes.contains_key(key)).cloned(),
                writes.get(key),
            )?);
            if rows.len() == limit {
                check.end_at(bound_after(key, reverse), reverse);
                break;
            }
        }
        let mut state = self.running()?;
        if !state.ranges.contains(&check) {
            if state.ranges.iter().map(RangeCheck::rows).sum::<usize>() + check.rows() > RANGE_ROWS_MAX {
                let text = format!("the ranges of a transaction may have {RANGE_ROWS_MAX} rows in all; read fewer");
                return Err(Error::refused(RefusalCode::BatchLimits, text));
            }
            state.ranges.push(check);
        }
        Ok(rows)
    }

    async fn stored_rows(&self, range: &KeyRange, options: ScanOptions) -> Result<Vec<Row>, Error> {
        let mut scan = self.keyspace.scan(range.clone()).limit(options.limit as u64).deadline(self.time_left());
        if options.reverse {
            scan = scan.reverse();
        }
        if options.keys_only {
            scan = scan.keys_only();
        }
        let (mut scan, mut rows) = (scan.rows(), Vec::new());
        while let Some(row) = Box::pin(scan.next()).await? {
            rows.push(row);
        }
        Ok(rows)
    }

    fn write(&self, key: &[u8], write: PendingWrite) {
        self.running().expect(HAS_ENDED).writes.insert(Bytes::copy_from_slice(key), write);
    }

    /// Writes a row.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) {
        self.write(key.as_ref(), PendingWrite::Put(value.into(), Expiry::Never));
    }

    /// Writes a row that expires this long after the commit.
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>, ttl: Duration) {
        self.write(key.as_ref(), PendingWrite::Put(value.into(), expiry_after(ttl)));
    }

    /// Removes a row.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.write(key.as_ref(), PendingWrite::Delete);
    }

    /// Adds to the integer in a row, as [`Txn::add`] does. The row is not read, so a concurrent write of it causes no retry of the function.
    ///
    /// # Errors
    /// [`Error::Refused`] if the transaction has put a value that is not an integer, or has appended to the row.
    pub fn add(&self, key: impl AsRef<[u8]>, by: i64) -> Result<(), Error> {
        self.edit(key.as_ref(), PendingWrite::Add(by))
    }

    /// Appends to the value of a row, without reading it.
    ///
    /// # Errors
    /// [`Error::Refused`] if the transaction has added to the row.
    pub fn append(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<(), Error> {
        self.edit(key.as_ref(), PendingWrite::Append(value.into()))
    }

    fn edit(&self, key: &[u8], edit: PendingWrite) -> Result<(), Error> {
        let mut state = self.running()?;
        let write = match state.writes.get(key) {
            Some(earlier) => earlier.then(&edit)?,
            None => edit,
        };
        state.writes.insert(Bytes::copy_from_slice(key), write);
        Ok(())
    }
}

impl TransactionState {
    /// Checks the locks and the reads, and applies the writes.
    async fn commit(self, keyspace: &Keyspace, deadline: Instant) -> Result<(), Error> {
        let Self { mut reads, ranges, writes, locks, .. } = self;
        let unchanged = |row: Option<Row>| row.map_or(Check::Absent, |row| Check::Version(row.version));
        let mut ops = Vec::from_iter(locks.into_iter().map(|(key, condition)| Op::Check { key, condition }));
        let lock_count = ops.len();
        for (key, write) in writes {
            let condition = reads.remove(&key).map_or(Check::Always, unchanged);
            ops.push(match write {
                PendingWrite::Put(value, Expiry::Never) => Op::Put { key, value, condition },
                PendingWrite::Put(value, expiry) => Op::PutUntil { key, value, condition, expiry },
                PendingWrite::Delete => Op::Delete { key, condition },
                PendingWrite::Add(by) => Op::Add { key, by, condition },
                PendingWrite::Append(value) => Op::Append { key, value, condition },
            });
        }
        if ops.is_empty() && ranges.is_empty() && reads.len() <= 1 {
            return Ok(()); // a single read is linearizable
        }
        ops.extend(reads.into_iter().map(|(key, row)| Op::Check { key, condition: unchanged(row) }));
        ops.extend(ranges.into_iter().map(Op::CheckRange));
        let writes = ops.iter().any(Op::is_write);
        let Some(time_left) = deadline.checked_duration_since(Instant::now()) else { return Err(too_late()) };
        match Txn::of(keyspace.clone(), ops).deadline(time_left.max(COMMIT_TIME_MIN)).commit().await {
            Err(Error::Unknown { text }) if !writes => Err(Error::unavailable(text)),
            Err(Error::Condition { operation, .. }) if (operation as usize) < lock_count => {
                Err(Error::refused(RefusalCode::Conflict, "a required lock was lost, or is of another keyspace"))
            }
            result => result.map(drop),
        }
    }
}

fn too_late() -> Error {
    Error::unavailable("the function of the transaction has not returned before the timeout")
}

/// Runs a function as a transaction until it commits, fails for another reason than a conflict, or `timeout` has passed.
pub(crate) async fn run<T, E: From<Error>, F: Future<Output = Result<T, E>>>(
    keyspace: Keyspace,
    timeout: Duration,
    mut function: impl FnMut(Transaction) -> F,
) -> Result<T, E> {
    let deadline = span_of(timeout).deadline;
    let (mut backoff, mut attempts, mut read_conflicts) = (BACKOFF_MIN, 0, 0);
    loop {
        attempts += 1;
        let bound = keyspace.bound().await?;
        let mut snapshot = None;
        if read_conflicts >= READ_CONFLICTS_MAX {
            // Without a snapshot, the reads are checked as before.
            snapshot = bound.snapshot().deadline(deadline.saturating_duration_since(Instant::now()) / 2).await.ok();
        }
        let rows = snapshot.as_ref().map_or(&bound, Snapshot::as_keyspace).clone();
        let txn = Transaction { keyspace: rows, deadline, state: Arc::default() };
        let result = timeout_at(deadline, function(txn.clone())).await;
        let mut state = txn.end();
        let result = result.map_err(|_| too_late())?;
        let read_error = state.read_error.take().filter(|_| result.is_err());
        if matches!(read_error, Some(Error::Unavailable { .. })) {
            return result;
        }
        // The function may have failed only because it has seen rows of different moments, so its reads are checked in that case, too.
        if result.is_err() {
            state.writes.clear();
        }
        read_conflicts = if state.writes.is_empty() { read_conflicts + 1 } else { 0 };
        if snapshot.is_some() && state.writes.is_empty() {
            state = TransactionState { locks: state.locks, ..TransactionState::default() };
        }
        let are_rows_gone = |error: &Error| {
            keyspace.has_other_rows(bound.resolved_at(), error) || error.code() == Some(RefusalCode::Forgotten)
        };
        match Box::pin(state.commit(&bound, deadline)).await {
            _ if read_error.as_ref().is_some_and(are_rows_gone) => {}
            Ok(()) => return result,
            Err(Error::Condition { .. }) => {}
            Err(error) if keyspace.has_other_rows(bound.resolved_at(), &error) => {}
            Err(error) => return result.and(Err(error.into())),
        }
        let pause = jitter(backoff);
        if Instant::now() + pause >= deadline {
            let text =
                format!("other clients have changed rows that the transaction has read, in all {attempts} attempts");
            return Err(Error::unavailable(text).into());
        }
        tokio::time::sleep(pause).await;
        backoff = BACKOFF_MAX.min(backoff * 2);
    }
}

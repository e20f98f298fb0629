//! Reads the rows of several keys as they were at one moment: reads them, validates them, and reads the changed ones again. After repeated
//! conflicts it takes shared locks.

use super::validate::{LOCKED_BYTES_MAX, OPTIMISTIC_ATTEMPTS, ReadToValidate, mismatch, pause_after_conflict};
use super::{Connection, RequestOptions, RowRead, StoredRow};
use crate::collections::whole::Root;
use crate::token::Consistency;
use bytes::{Buf, Bytes};
use shkv_proto::message::{BatchOp, EarlierRead, Failure, NEVER};
use shkv_proto::{KeyspaceId, ShardId};

/// Maximum number of keys that are locked. One shard cannot lock more.
const LOCKED_KEYS_MAX: usize = 100_000;

/// What is kept of the last read of a key.
#[derive(Clone, Copy, Debug)]
struct KeyState {
    version: Option<u64>,
    value_bytes: usize,
    shard: ShardId,
    revision: u64,
    now: u64,
    /// Whether a validation has failed for it.
    is_contended: bool,
}

/// Receives a row with the index of its key.
type OnRow<'a> = &'a mut (dyn FnMut(usize, RowRead) -> Result<(), Failure> + Send);

/// The state of an atomic read.
struct AtomicRead<'a> {
    connection: &'a Connection,
    keyspace: KeyspaceId,
    keys: &'a [Bytes],
    with_expiry: bool,
    options: &'a RequestOptions,
    on_row: OnRow<'a>,
    /// One for each key.
    states: Vec<KeyState>,
}

impl Connection {
    /// Like [`Connection::get_many`], but linearizable reads return the rows of one moment. `on_row` may receive a key several times; the
    /// last row counts.
    pub async fn get_many_atomic(
        &self,
        keyspace: KeyspaceId,
        keys: &[Bytes],
        with_expiry: bool,
        options: &RequestOptions,
        on_row: &mut (dyn FnMut(usize, RowRead) -> Result<(), Failure> + Send),
    ) -> Result<(), Failure> {
        if keys.len() < 2 || options.consistency != Consistency::Linearizable {
            return Box::pin(self.get_many(keyspace, keys, with_expiry, options, on_row)).await;
        }
        let unread = KeyState {
            version: None,
            value_bytes: 0,
            shard: ShardId::UNROUTED,
            revision: 0,
            now: 0,
            is_contended: false,
        };
        let states = vec![unread; keys.len()];
        Box::pin(AtomicRead { connection: self, keyspace, keys, with_expiry, options, on_row, states }.run()).await
    }
}

impl AtomicRead<'_> {
    async fn run(mut self) -> Result<(), Failure> {
        let mut changed: Vec<usize> = (0..self.keys.len()).collect();
        let mut may_lock = true;
        let mut attempt = 1;
        loop {
            if attempt > OPTIMISTIC_ATTEMPTS + 1 {
                pause_after_conflict(self.options).await?;
            }
            let mut locked = vec![];
            if attempt > OPTIMISTIC_ATTEMPTS && may_lock {
                locked = self.keys_to_lock();
                may_lock = Box::pin(self.read_locked(&locked)).await?;
                locked.retain(|_| may_lock);
            }
            if locked.is_empty() {
                self.read(&changed).await?;
                if attempt == 1 && self.is_one_state() {
                    return Ok(());
                }
            }
            // The other keys were read before the locks were taken. If they are still unchanged, they were so while the locks were held.
            changed = self.validate_except(&locked).await?;
            if changed.is_empty() {
                return Ok(());
            }
            changed.extend(locked); // their revisions are unknown, so they cannot be validated without another read
            changed.iter().for_each(|index| self.states[*index].is_contended = true);
            attempt += 1;
        }
    }

    /// Reads the keys with these indexes, without locks.
    async fn read(&mut self, indexes: &[usize]) -> Result<(), Failure> {
        let Self { connection, keyspace, keys, with_expiry, options, on_row, states } = self;
        let keys: Vec<Bytes> = indexes.iter().map(|index| keys[*index].clone()).collect();
        let mut on_read = |at: usize, read: RowRead| {
            let state = &mut states[indexes[at]];
            *state = KeyState {
                version: read.row.as_ref().map(|row| row.version),
                value_bytes: read.row.as_ref().map_or(0, |row| row.value.len()),
                shard: read.shard,
                revision: read.revision,
                now: read.now,
                is_contended: state.is_contended,
            };
            on_row(indexes[at], read)
        };
        connection.get_many(*keyspace, &keys, *with_expiry, options, &mut on_read).await
    }

    /// Returns whether all rows are from one shard, at one revision and one time. The time matters because rows expire.
    fn is_one_state(&self) -> bool {
        let moment = |state: &KeyState| (state.shard, state.revision, state.now);
        self.states.iter().all(|state| state.now > 0 && moment(state) == moment(&self.states[0]))
    }

    /// Validates all keys but those with the sorted indexes `locked`, and returns the indexes of the changed ones.
    async fn validate_except(&mut self, locked: &[usize]) -> Result<Vec<usize>, Failure> {
        let mut reads = Vec::with_capacity(self.keys.len() - locked.len());
        for (index, KeyState { version, shard, revision, .. }) in self.states.iter().copied().enumerate() {
            if locked.binary_search(&index).is_err() {
                reads.push(ReadToValidate {
                    shard,
                    index,
                    read: EarlierRead::Key { key: &self.keys[index], version, revision },
                });
            }
        }
        self.connection.changed_reads(self.keyspace, reads, self.options).await
    }

    /// Returns the indexes of all keys if they fit into a batch, otherwise those of the contended keys.
    fn keys_to_lock(&self) -> Vec<usize> {
        let bytes =
            self.keys.iter().zip(&self.states).map(|(key, state)| key.len() + size_of::<u64>() + state.value_bytes);
        let all_fit = self.keys.len() <= LOCKED_KEYS_MAX && bytes.sum::<usize>() <= LOCKED_BYTES_MAX;
        (0..self.keys.len()).filter(|index| all_fit || self.states[*index].is_contended).collect()
    }

    /// Reads the keys with these indexes under locks. Returns `false` if that is refused.
    async fn read_locked(&mut self, indexes: &[usize]) -> Result<bool, Failure> {
        let Self { connection, keyspace, keys, options, .. } = *self;
        let ops: Vec<BatchOp<'_>> = indexes.iter().map(|index| BatchOp::ReadShared { key: &keys[*index] }).collect();
        let Some(rows) = connection.read_locked(keyspace, &ops, options).await? else { return Ok(false) };
        if rows.len() != indexes.len() {
            return Err(mismatch());
        }
        for (index, mut row) in indexes.iter().copied().zip(rows) {
            let mut expires = None;
            if let Some(StoredRow { version, value }) = &mut row {
                expires = Some(value.try_get_u64_le().map_err(|_| mismatch())?).filter(|expires| *expires != NEVER);
                if let Some(root) = Root::of(value).filter(|_| options.hides_pages) {
                    *value = connection.exact_value((keyspace, &keys[index]), &root, *version, options).await?;
                }
            }
            let KeyState { shard, revision, now, .. } = self.states[index];
            (self.on_row)(
                index,
                RowRead { row, shard, revision, consistency: None, expires: expires.filter(|_| now > 0), now },
            )?;
        }
        Ok(true)
    }
}

//! The requests of a round: reads of rows and pages, and the conditional write of the results.

use super::Executor;
use super::transaction::{Committed, Request};
use crate::commands::change::{self, Changes};
use crate::commands::command::Command;
use crate::commands::evaluate::to_expiry;
use crate::commands::keys;
use crate::resp::reply::Reply;
use crate::storage::encoding::CollectionType;
use crate::storage::names::{self, Resolved};
use crate::storage::rows::{Row, RowSet, RowState};
use crate::storage::tree::page::{Node, page_key};
use bytes::Bytes;
use shkv_client::Check;
use shkv_client::connection::{Op, RequestOptions, RowRead};
use shkv_net::platform;
use shkv_proto::access::Caller;
use shkv_proto::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX, CHANGE_OPS_MAX};
use shkv_proto::message::{ChangeOp, Condition, ExpireIf, Failure, NEVER, RefusalCode};
use shkv_proto::{KeyspaceId, Kind};
use std::collections::BTreeMap;

/// Maximum total size of the rows and pages that a round reads, in bytes.
const READ_BYTES_MAX: usize = 64 << 20;
/// Minimum size of a value for which a write sends only the changed part.
const SPLICED_BYTES_MIN: usize = 128;
/// Maximum number of unused pages that a commit deletes. Further ones are deleted afterwards.
const DELETED_PAGES_MAX: usize = 2_000;

/// Whether the pages that were loaded belong to the rows that were read before.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Loaded {
    Consistent,
    Outdated,
}

/// A database, and the options of a round's requests to it.
pub(super) struct Access<'a> {
    executor: &'a Executor,
    database: usize,
    pub(super) resolved: Resolved,
    /// Requests with these options fail once the keyspace was swapped.
    options: RequestOptions,
    read_bytes: usize,
    /// Whether a shard has reported its time.
    has_time: bool,
}

impl<'a> Access<'a> {
    pub(super) async fn open(
        executor: &'a Executor,
        database: usize,
        options: RequestOptions,
    ) -> Result<Self, Failure> {
        let resolved = names::resolve(&executor.store, database, &options).await?;
        Ok(Self { executor, database, options: resolved.guard(options), resolved, read_bytes: 0, has_time: false })
    }

    pub(super) fn deadline(&self) -> tokio::time::Instant {
        self.options.deadline
    }

    /// Returns the options for hidden rows. The right to a collection's key includes its pages.
    fn trusted(&self) -> RequestOptions {
        RequestOptions { caller: Caller::Trusted, ..self.options.clone() }
    }

    /// Returns the keyspace. Creates it at its first write.
    async fn create(&mut self) -> Result<KeyspaceId, Failure> {
        if self.resolved.keyspace.is_none() {
            let store = &self.executor.store;
            Box::pin(names::create(store, self.database, &self.options)).await?;
            self.resolved = names::resolve(store, self.database, &self.options).await?;
            self.options = self.resolved.guard(self.options.clone());
        }
        self.resolved.keyspace.ok_or_else(|| Failure::Aborted { text: "the keyspace was dropped".into() })
    }

    /// Executes requests that need no evaluation: operations on one row that its shard can apply, or a single DEL or large MSET. Returns
    /// `None`, and has written nothing, for other requests.
    pub(super) async fn write_without_reading(
        &mut self,
        requests: &[Request],
    ) -> Result<Option<Vec<Committed>>, Failure> {
        let transactions = || requests.iter().map(|request| &request.transaction);
        let count: usize = transactions().map(|transaction| transaction.commands.len()).sum();
        if count > CHANGE_OPS_MAX || transactions().any(|transaction| !transaction.watched.is_empty()) {
            return Ok(None);
        }
        let commands = || transactions().flat_map(|transaction| &transaction.commands);
        let Some(first) = commands().next().filter(|_| commands().any(Command::writes)) else { return Ok(None) };
        let replies = match first {
            Command::Remove { keys } if count == 1 && keys.len() > 1 => {
                let Some(keyspace) = self.resolved.keyspace else { return Ok(None) };
                let ops = keys.iter().map(|key| Op::Delete { key: key.clone(), condition: Check::Always });
                vec![Reply::Int(self.write_in_parts(keyspace, ops.collect(), &self.options).await?)]
            }
            Command::SetMany { rows, only_absent: false } if count == 1 && rows.len() > BATCH_OPS_MAX => {
                let ops = rows.iter().map(|(key, value)| Op::Put {
                    key: key.clone(),
                    value: value.clone(),
                    condition: Check::Always,
                });
                let keyspace = self.create().await?;
                self.write_in_parts(keyspace, ops.collect(), &self.options).await?;
                vec![Reply::OK]
            }
            _ => {
                let Some(key) = first.key() else { return Ok(None) };
                if !commands().all(|command| !matches!(command, Command::Collection(_)) && command.key() == Some(key)) {
                    return Ok(None);
                }
                let Some(replies) = self.change_on_shard(key, &commands().cloned().collect::<Vec<_>>()).await? else {
                    return Ok(None);
                };
                replies
            }
        };
        let mut replies = replies.into_iter();
        let committed = |count| Committed { replies: replies.by_ref().take(count).collect(), messages: vec![] };
        Ok(Some(transactions().map(|transaction| transaction.commands.len()).map(committed).collect()))
    }

    /// Sends commands on one row as one `Change` request. Returns `None` if the shard cannot execute them.
    async fn change_on_shard(&self, key: &Bytes, commands: &[Command]) -> Result<Option<Vec<Reply>>, Failure> {
        let store = &self.executor.store;
        let keyspace = self.resolved.keyspace.filter(|_| store.balancer().level() >= Kind::Change.since());
        let (Some(keyspace), Some(Changes { ops, values, condition })) = (keyspace, Changes::from_commands(commands))
        else {
            return Ok(None);
        };
        match store.change(keyspace, key, (&ops, &values), condition, &self.options).await {
            Ok(outcome) => {
                let replies = change::replies(commands, &outcome.done.results, outcome.values);
                replies.map(Some).ok_or_else(|| Failure::unknown("the node's response cannot be decoded"))
            }
            Err(Failure::Condition { .. }) => Ok(change::condition_failed(commands).map(|reply| vec![reply])),
            // The value does not allow the change. The evaluation returns the error text of Redis.
            Err(Failure::Refusal { code: RefusalCode::Conflict | RefusalCode::ValueTooLarge, .. }) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Gives a row a new version without changing it; see [`super::contention`].
    pub(super) async fn touch(&self, key: &Bytes) {
        let Some(keyspace) = self.resolved.keyspace else { return };
        let (store, ops) = (&self.executor.store, [ChangeOp::Splice { at: 0, replaced_bytes: 0, value_bytes: 0 }]);
        if let Err(failure) =
            store.change(keyspace, key, (&ops, &Bytes::new()), Condition::Present, &self.options).await
        {
            tracing::trace!(%failure, "cannot touch a contended row"); // the round may succeed without it
        }
    }

    /// Writes unconditional operations, of which the last one for a key counts. They are atomic only if they fit into one batch. Returns the
    /// number of removed rows.
    async fn write_in_parts(
        &self,
        keyspace: KeyspaceId,
        mut ops: Vec<Op>,
        options: &RequestOptions,
    ) -> Result<i64, Failure> {
        ops.reverse();
        ops.sort_by(|a, b| a.key().cmp(b.key()));
        ops.dedup_by(|a, b| a.key() == b.key());
        let (mut rest, mut removed, mut options) = (&ops[..], 0, options.clone());
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = |op: &&Op| {
                bytes += op.key().len() + if let Op::Put { value, .. } = op { value.len() } else { 0 };
                bytes <= BATCH_BYTES_MAX
            };
            let count = rest.iter().take(BATCH_OPS_MAX).take_while(fits).count().max(1);
            match self.executor.store.batch(keyspace, &rest[..count], &options).await {
                Ok(done) => removed += i64::from(done.removed),
                Err(failure) if rest.len() == ops.len() => return Err(failure),
                Err(failure) => return Err(Failure::unknown(format!("only some of the keys were written: {failure}"))),
            }
            rest = &rest[count..];
            options.resolved_at = None; // the other parts belong to the same keyspace, even if it is swapped now
        }
        Ok(removed)
    }

    /// Reads rows and counts their size. The result is not a snapshot: the rows may be read at different times.
    async fn read_each(&mut self, keys: &[Bytes], options: RequestOptions) -> Result<Vec<Option<RowRead>>, Failure> {
        let mut reads: Vec<Option<RowRead>> = keys.iter().map(|_| None).collect();
        let Some(keyspace) = self.resolved.keyspace.filter(|_| !keys.is_empty()) else { return Ok(reads) };
        let (store, bytes) = (&self.executor.store, &mut self.read_bytes);
        let mut on_row = |index: usize, read: RowRead| {
            *bytes += read.row.as_ref().map_or(0, |row| row.value.len());
            if *bytes > READ_BYTES_MAX {
                let text = format!("the rows that the command reads are more than {READ_BYTES_MAX} bytes");
                return Err(Failure::refusal(RefusalCode::BatchLimits, text));
            }
            reads[index] = Some(read);
            Ok(())
        };
        store.get_many(keyspace, keys, store.balancer().level() >= Kind::Change.since(), &options, &mut on_row).await?;
        Ok(reads)
    }

    /// Executes a single MGET, which needs neither a set of rows nor a commit. Returns `None` for other requests.
    pub(super) async fn read_strings(&mut self, requests: &[Request]) -> Result<Option<Committed>, Failure> {
        let [Request { transaction, .. }] = requests else { return Ok(None) };
        let ([Command::GetMany { keys }], []) = (&transaction.commands[..], &transaction.watched[..]) else {
            return Ok(None);
        };
        let string = |read: Option<RowRead>| Some(read?.row?.value).filter(|value| CollectionType::of(value).is_none());
        let values = self
            .read_each(keys, self.options.clone())
            .await?
            .into_iter()
            .map(|read| string(read).map_or(Reply::Null, Reply::Bulk));
        Ok(Some(Committed { replies: vec![Reply::Array(values.collect())], messages: vec![] }))
    }

    /// Loads rows. The first read replaces the time of this balancer by that of the shards, by which rows expire.
    pub(super) async fn read(&mut self, keys: &[Bytes], rows: &mut RowSet) -> Result<(), Failure> {
        for (key, read) in keys.iter().zip(self.read_each(keys, self.options.clone()).await?) {
            if let Some(RowRead { now: now @ 1.., .. }) = read {
                rows.now = if std::mem::replace(&mut self.has_time, true) { rows.now.max(now) } else { now };
            }
            let stored = read.and_then(|RowRead { row, expires, .. }| {
                row.map(|row| (row.version, Row { value: row.value, expires: expires.unwrap_or(NEVER) }))
            });
            rows.load(key.clone(), stored);
        }
        Ok(())
    }

    /// Loads the rows, pages and listings that an evaluation has missed.
    pub(super) async fn load_missing(&mut self, rows: &mut RowSet) -> Result<Loaded, Failure> {
        let missing = rows.states.iter().filter(|(_, state)| state.is_read && !state.is_loaded);
        self.read(&missing.map(|(key, _)| key.clone()).collect::<Vec<_>>(), rows).await?;
        for (listing, reply) in rows.listings.iter_mut().filter(|(_, reply)| reply.is_none()) {
            let Executor { store, cursors, .. } = self.executor;
            *reply = Some(Box::pin(keys::list(listing.clone(), store, cursors, self.database, &self.options)).await?);
        }
        let missing = rows.pages.take_missing();
        let keys: Vec<Bytes> = missing.iter().map(|(version, tree)| page_key(*tree, version.number)).collect();
        let mut loaded = Loaded::Consistent;
        for (version, read) in missing.into_keys().zip(self.read_each(&keys, self.trusted()).await?) {
            match read.and_then(|read| read.row).map(|row| Node::of_page(row.value, version)) {
                Some(Ok(Some(node))) => rows.pages.load(version, node),
                Some(Ok(None) | Err(_)) | None => loaded = Loaded::Outdated,
            }
        }
        if loaded == Loaded::Outdated {
            self.check_roots_changed(rows).await?;
        }
        Ok(loaded)
    }

    /// Fails if no row has changed since it was read. A page that does not match its root is then lost, and a retry would not help.
    async fn check_roots_changed(&mut self, rows: &RowSet) -> Result<(), Failure> {
        let (keys, versions): (Vec<Bytes>, Vec<Option<u64>>) = rows
            .states
            .iter()
            .filter(|(_, state)| state.version.is_some())
            .map(|(key, state)| (key.clone(), state.version))
            .unzip();
        let reads = self.read_each(&keys, self.options.clone()).await?;
        if reads.into_iter().map(|read| Some(read?.row?.version)).eq(versions) {
            let text = "a page of the collection is missing: its hidden rows were changed or copied incompletely; delete the key";
            return Err(Failure::refusal(RefusalCode::NotFound, text));
        }
        Ok(())
    }

    /// Writes the changed rows and pages, if no row has changed since it was read. Returns the new version of the row that is written
    /// last, unless the batch spans several shards.
    pub(super) async fn commit(&mut self, rows: &RowSet) -> Result<Option<u64>, Failure> {
        let is_written = rows.states.values().any(|state| state.is_written);
        if self.resolved.keyspace.is_none() && !is_written {
            return Ok(None); // all rows were absent when the map was read
        }
        let (keyspace, store, hidden) = (self.create().await?, &self.executor.store, rows.pages.take_writes());
        let states: Vec<(&Bytes, &RowState)> =
            rows.states.iter().filter(|(_, state)| state.is_read || state.is_written).collect();
        let condition = |state: &RowState| match state.version {
            _ if !state.is_read || skips_version_check() => Check::Always,
            Some(version) => Check::Version(version),
            None => Check::Absent,
        };
        if let ([(key, state)], true) =
            (&states[..], hidden.is_empty() && store.balancer().level() >= Kind::Change.since())
        {
            // A single value may exceed the size limit of a batch.
            let condition = match condition(state) {
                Check::Version(version) => Condition::Version(version),
                Check::Absent => Condition::Absent,
                _ => Condition::Always,
            };
            let (ops, value) = diff(state.before.as_ref().filter(|_| state.is_read), state.row.as_ref());
            return Ok(store.change(keyspace, key, (&ops, &value), condition, &self.options).await?.done.version);
        }
        let (mut ops, mut deletes) = (Vec::with_capacity(states.len() + hidden.len()), Vec::new());
        let row_count = states.len();
        for (key, state) in states {
            self.options.caller.check_key(self.resolved.routes.map(), keyspace, key, state.is_written)?;
            let (key, condition) = (key.clone(), condition(state));
            ops.push(match state.row.clone() {
                _ if !state.is_written => Op::Check { key, condition },
                None if condition == Check::Absent => Op::Check { key, condition }, // created and removed again
                None => Op::Delete { key, condition },
                Some(Row { value, expires: NEVER }) => Op::Put { key, value, condition },
                Some(Row { value, expires }) => Op::PutUntil { key, value, condition, expiry: to_expiry(expires) },
            });
        }
        // A caller with limited rights could store a forged root under one of its own keys, to change the pages of another key.
        let mut owners = if self.options.caller.is_trusted() { BTreeMap::new() } else { rows.pages.take_owners() };
        for (key, value) in hidden {
            let condition = owners.remove(&key).map_or(Check::Always, Check::Value);
            match value {
                Some(value) => ops.push(Op::Put { key, value, condition }),
                None => deletes.push(Op::Delete { key, condition: Check::Always }),
            }
        }
        ops.extend(deletes.drain(..deletes.len().min(DELETED_PAGES_MAX)));
        ops.extend(owners.into_iter().map(|(key, owner)| Op::Check { key, condition: Check::Value(owner) }));
        ops.rotate_left(row_count); // only the last write of a batch has the revision as its version
        let done = store.batch(keyspace, &ops, &self.trusted()).await.map_err(|failure| match failure {
            Failure::Refusal { code: code @ RefusalCode::BatchLimits, text } => {
                Failure::refusal(code, format!("the command changes too many keys or pages at once; split it: {text}"))
            }
            failure => failure,
        })?;
        rows.pages.cache_created();
        let options = RequestOptions::until(self.options.deadline);
        if let Err(failure) = Box::pin(self.write_in_parts(keyspace, deletes, &options)).await {
            tracing::debug!(%failure, "unused pages remain until their collection is deleted");
        }
        Ok(if let [(_, revision)] = done.revisions[..] { Some(revision) } else { None })
    }
}

/// Returns whether a simulation has injected the fault that rows are written without checking their versions.
fn skips_version_check() -> bool {
    platform::has_fault(platform::FAULT_EXEC_WITHOUT_CHECK)
}

/// Returns the operations that turn `before` into `after`. For a large value, only the changed part is sent and logged.
fn diff(before: Option<&Row>, after: Option<&Row>) -> (Vec<ChangeOp>, Bytes) {
    let Some(Row { value, expires }) = after else { return (vec![ChangeOp::Remove], Bytes::new()) };
    let expire = ChangeOp::Expire { expiry: to_expiry(*expires), only: ExpireIf::Always };
    if let Some(before) = before.filter(|before| before.value.len().min(value.len()) >= SPLICED_BYTES_MIN) {
        let prefix = common_bytes(before.value.chunks(64).zip(value.chunks(64)), before.value.iter().zip(value));
        let (old, new) = (&before.value[prefix..], &value[prefix..]);
        let suffix = common_bytes(old.rchunks(64).zip(new.rchunks(64)), old.iter().rev().zip(new.iter().rev()));
        let (replaced, new) = (old.len() - suffix, value.slice(prefix..value.len() - suffix));
        let splice =
            ChangeOp::Splice { at: prefix as u32, replaced_bytes: replaced as u32, value_bytes: new.len() as u32 };
        return (if before.expires == *expires { vec![splice] } else { vec![splice, expire] }, new);
    }
    let set = ChangeOp::Set { value_bytes: value.len() as u32 };
    (if *expires == NEVER { vec![set] } else { vec![set, expire] }, value.clone())
}

/// Returns the length of the common prefix of two sequences, each given as chunks and as bytes. Comparing whole chunks first is faster.
fn common_bytes<'a>(
    chunks: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    bytes: impl Iterator<Item = (&'a u8, &'a u8)>,
) -> usize {
    let chunks: usize = chunks.take_while(|(a, b)| a == b).map(|(a, _)| a.len()).sum();
    chunks + bytes.skip(chunks).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_part_of_a_large_value_is_sent() {
        let row = |value: &[u8], expires| Row { value: Bytes::copy_from_slice(value), expires };
        let texts: Vec<Vec<u8>> = vec![
            b"short".to_vec(),
            vec![b'a'; 200],
            vec![b'a'; 201],
            [vec![b'a'; 150], vec![b'b'; 100]].concat(),
            [vec![b'a'; 150], b"new".to_vec(), vec![b'b'; 100]].concat(),
            [vec![b'a'; 130], vec![b'b'; 100]].concat(),
            (0..=255).collect(),
        ];
        for before in &texts {
            for after in &texts {
                for expires in [NEVER, 5] {
                    let (ops, new) = diff(Some(&row(before, NEVER)), Some(&row(after, expires)));
                    let found = match ops[0] {
                        ChangeOp::Set { .. } => new.to_vec(),
                        ChangeOp::Splice { at, replaced_bytes, value_bytes } => {
                            assert_eq!(value_bytes as usize, new.len());
                            let (at, end) = (at as usize, (at + replaced_bytes) as usize);
                            [&before[..at], &new, &before[end..]].concat()
                        }
                        other => panic!("{other:?}"),
                    };
                    assert_eq!((&found, ops.len()), (after, if expires == NEVER { 1 } else { 2 }));
                }
            }
        }
        let (_, new) = diff(Some(&row(&texts[3], NEVER)), Some(&row(&texts[4], NEVER)));
        assert_eq!(&new[..], b"new");
        assert_eq!(diff(None, None).0, [ChangeOp::Remove]);
    }
}

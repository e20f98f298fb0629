//! Loads the rows and pages of a round: at once if they are at hand, and otherwise by requests.

use super::{Access, must_run_alone};
use crate::commands::command::Command;
use crate::executor::transaction::{Committed, Request};
use crate::resp::reply::Reply;
use crate::storage::capacity::ROW_STATE_BYTES;
use crate::storage::encoding::CollectionType;
use crate::storage::loader::Needed;
use crate::storage::rows::{Row, RowSet};
use crate::storage::tree::page::page_key;
use crate::storage::tree::{PAGE_BYTES, Page};
use bytes::Bytes;
use shkv_client::collections::hidden::is_page_row;
use shkv_client::connection::{RequestOptions, RowRead};
use shkv_net::{agreed_time, platform};
use shkv_proto::access::Caller;
use shkv_proto::message::{Failure, RefusalCode};
use std::sync::Arc;

/// Whether the pages that were loaded belong to the rows that were read before.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::executor) enum Loaded {
    Consistent,
    Outdated,
}

impl Access<'_> {
    /// Lets the next evaluation read rows that are at hand.
    pub(in crate::executor) fn lend_own_rows(&self, rows: &mut RowSet) {
        rows.set_own_rows(self.own_rows.clone().filter(|own_rows| own_rows.has_leader()));
    }

    /// Adds the shards of some keys to those in which rows can be at hand.
    fn add_shards_of(&mut self, keys: &[Bytes]) {
        let Some(own_rows) = self.own_rows.as_mut().filter(|_| !keys.is_empty()).map(Arc::make_mut) else { return };
        for key in keys {
            own_rows.add_shard_of(key, &self.executor.store);
        }
    }

    /// Counts the size of a row that was read, in place of an earlier read of its key.
    fn count_read(&mut self, key: &[u8], read: RowRead, slot: &mut Option<RowRead>) -> Result<(), Failure> {
        let value_bytes = |read: &RowRead| read.row.as_ref().map_or(0, |row| row.value.len());
        self.read_bytes = self.read_bytes + value_bytes(&read) - slot.as_ref().map_or(0, value_bytes);
        if is_page_row(key) {
            self.read_sizes.fetched_pages += value_bytes(&read);
        }
        *slot = Some(read);
        self.check_read_bytes()?;
        self.memory.cover(self.read_bytes)
    }

    /// Reads the rows that are at hand. With `is_atomic`, it stops at the first that is not of the same moment.
    fn read_at_hand(
        &mut self,
        keys: &[Bytes],
        caller: &Caller,
        is_atomic: bool,
    ) -> Result<Vec<Option<RowRead>>, Failure> {
        let mut reads: Vec<Option<RowRead>> = keys.iter().map(|_| None).collect();
        let Some(own_rows) = self.own_rows.clone().filter(|own_rows| own_rows.has_leader()) else { return Ok(reads) };
        let moment = |read: &RowRead| (read.shard, read.revision, read.now);
        let mut count = 0;
        for (at, key) in keys.iter().enumerate() {
            let is_valid = |read: &RowRead| !is_atomic || reads[0].as_ref().is_none_or(|it| moment(it) == moment(read));
            match own_rows.get(key, caller).filter(is_valid) {
                Some(read) => self.count_read(key, read, &mut reads[at])?,
                None if is_atomic => break,
                None => continue,
            }
            count += 1;
        }
        self.executor.store.balancer().count_gets(count);
        Ok(reads)
    }

    /// Reads rows and counts their size. Unless `reads_atomically` is set, the rows may be read at different times.
    async fn read_each(&mut self, keys: &[Bytes], caller: Caller) -> Result<Vec<Option<RowRead>>, Failure> {
        let is_atomic = !keys.is_empty() && std::mem::take(&mut self.reads_atomically);
        let mut reads = self.read_at_hand(keys, &caller, is_atomic)?;
        let Some(keyspace) = self.resolved.keyspace.filter(|_| reads.iter().any(Option::is_none)) else {
            return Ok(reads);
        };
        let indexes = Vec::from_iter((0..keys.len()).filter(|at| is_atomic || reads[*at].is_none()));
        let missing = Vec::from_iter(indexes.iter().map(|at| keys[*at].clone()));
        let is_shared = self.is_shared;
        self.has_fetched |= !is_shared;
        let options = RequestOptions { caller, ..self.options() };
        let store = &self.executor.store;
        let mut on_row = |at: usize, read| self.count_read(&missing[at], read, &mut reads[indexes[at]]);
        if is_shared {
            let skipped = Box::pin(store.get_by_shard(keyspace, &missing, 1, &options, &mut on_row)).await?;
            self.missed = skipped.into_iter().map(|at| missing[at].clone()).collect();
            if is_atomic || !self.missed.is_empty() {
                return Err(must_run_alone());
            }
        } else if is_atomic {
            Box::pin(store.get_many_atomic(keyspace, &missing, true, &options, &mut on_row)).await?;
        } else {
            Box::pin(store.get_many(keyspace, &missing, true, &options, &mut on_row)).await?;
        }
        Ok(reads)
    }

    /// Executes a single MGET, which needs neither a set of rows nor a commit. Returns `None` for other requests.
    pub(in crate::executor) async fn read_strings(
        &mut self,
        requests: &[Request],
    ) -> Result<Option<Committed>, Failure> {
        let [Request { transaction, needs_footprint: false, .. }] = requests else { return Ok(None) };
        let ([Command::GetMany { keys }], []) = (&transaction.commands[..], &transaction.watched[..]) else {
            return Ok(None);
        };
        let string = |read: Option<RowRead>| Some(read?.row?.value).filter(|value| CollectionType::of(value).is_none());
        self.add_shards_of(keys);
        let values = self
            .read_each(keys, self.options.caller.clone())
            .await?
            .into_iter()
            .map(|read| string(read).map_or(Reply::Null, Reply::Bulk));
        Ok(Some(Committed { replies: vec![Reply::Array(values.collect())], ..Committed::default() }))
    }

    /// Loads rows. The first read replaces the time of this balancer by that of the shards, by which rows expire.
    async fn read(&mut self, keys: &[Bytes], rows: &mut RowSet) -> Result<(), Failure> {
        self.memory.cover(self.read_bytes + (rows.states.len() + keys.len()) * ROW_STATE_BYTES)?;
        self.allow_size(rows.states.len() + keys.len(), 0);
        self.add_shards_of(keys);
        let began = platform::boot_time();
        let reads = self.read_each(keys, self.options.caller.clone()).await?;
        let boot_times = began..platform::boot_time();
        let local_ms = agreed_time::now_ms();
        for (key, read) in keys.iter().zip(reads) {
            if let Some(RowRead { now: now @ 1.., .. }) = read {
                rows.now = if self.clocks.has_time() { rows.now.max(now) } else { now };
                rows.local_ms = local_ms; // otherwise a slow read looks like a clock that is ahead
                self.clocks.record(now, &boot_times);
            }
            match read {
                Some(read) => rows.load_read(key.clone(), read),
                None => drop(rows.load(key.clone(), None)), // the database does not exist
            }
        }
        rows.loaded_bytes = self.read_bytes;
        Ok(())
    }

    /// Loads the rows of `keys`, which are sorted, together with those that a script is likely to need and the caller
    /// may read.
    pub(in crate::executor) async fn read_with_likely(
        &mut self,
        keys: &[Bytes],
        mut likely: Vec<Bytes>,
        rows: &mut RowSet,
    ) -> Result<(), Failure> {
        let (caller, map) = (&self.options.caller, self.resolved.routes.map());
        let may_read =
            |key: &Bytes| self.resolved.keyspace.is_some_and(|id| caller.check_key(map, id, key, false).is_ok());
        likely.retain(|key| keys.binary_search(key).is_err() && may_read(key));
        if likely.is_empty() {
            return self.read(keys, rows).await;
        }
        match self.read(&[keys, &likely].concat(), rows).await {
            Err(Failure::Refusal { .. }) => {
                self.read_bytes = 0;
                return self.read(keys, rows).await;
            }
            result => result?,
        }
        let values = likely.iter().filter_map(|key| rows.states.get(key)?.before.as_ref());
        self.read_sizes.likely_rows += values.map(|row| row.value.len()).sum::<usize>();
        Ok(())
    }

    /// Reads what a running evaluation waits for. Does not answer if a page does not match its root.
    pub(in crate::executor) async fn load_needed(&mut self, needed: Needed) -> Result<(), Failure> {
        // Sending fails only if the evaluation has panicked.
        match needed {
            Needed::Row(key, sender) => {
                let read = self.read_each(&[key], self.options.caller.clone()).await?.pop().flatten();
                drop(sender.send(read.and_then(Row::stored)));
            }
            Needed::Page(tree, version, sender) => {
                let read = self.read_each(&[page_key(tree, version.number)], Caller::Trusted).await?.pop().flatten();
                if let Some(page) = read.and_then(|read| Page::decode(read.row?.value, version)) {
                    drop(sender.send(page));
                }
            }
        }
        Ok(())
    }

    /// Loads the rows, pages and listings that an evaluation has missed.
    pub(in crate::executor) async fn load_missing(&mut self, rows: &mut RowSet) -> Result<Loaded, Failure> {
        let missing = rows.states.iter().filter(|(_, state)| state.is_read && !state.is_loaded);
        self.read(&missing.map(|(key, _)| key.clone()).collect::<Vec<_>>(), rows).await?;
        if rows.listings.iter().any(|(_, listed)| listed.is_none()) {
            Box::pin(self.load_listings(rows)).await?;
        }
        if rows.needs_subscribers && rows.subscribers.is_none() {
            rows.subscribers = Some(Box::pin(self.executor.channels.subscribers(&self.options())).await?);
        }
        Box::pin(self.prefetch(rows)).await?;
        let missing = rows.pages.take_missing();
        let keys: Vec<Bytes> = missing.iter().map(|(version, tree)| page_key(*tree, version.number)).collect();
        let mut loaded = Loaded::Consistent;
        self.allow_size(rows.states.len(), keys.len() * PAGE_BYTES);
        for (version, read) in missing.into_keys().zip(self.read_each(&keys, Caller::Trusted).await?) {
            match read.and_then(|read| Page::decode(read.row?.value, version)) {
                Some(page) => rows.pages.load(version, page),
                None => loaded = Loaded::Outdated,
            }
        }
        rows.loaded_bytes = self.read_bytes;
        if loaded == Loaded::Outdated {
            self.check_roots_changed(rows).await?;
        }
        Ok(loaded)
    }

    /// Fails if no row has changed since it was read. A page that does not match its root is then lost, and a retry
    /// would not help.
    pub(super) async fn check_roots_changed(&mut self, rows: &RowSet) -> Result<(), Failure> {
        let (keys, versions): (Vec<Bytes>, Vec<Option<u64>>) = rows
            .states
            .iter()
            .filter(|(_, state)| state.version.is_some())
            .map(|(key, state)| (key.clone(), state.version))
            .unzip();
        let reads = self.read_each(&keys, self.options.caller.clone()).await?;
        if reads.into_iter().map(|read| Some(read?.row?.version)).eq(versions) {
            let text = "a page of the collection is missing: its hidden rows were changed or copied incompletely; delete the key";
            return Err(Failure::refusal(RefusalCode::NotFound, text));
        }
        Ok(())
    }
}

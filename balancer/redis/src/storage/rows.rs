//! The rows that an evaluation reads and changes. Pure, unless it is given a way to load rows.

use super::capacity::{AT_HAND_BYTES_MAX, Capacity, ROW_STATE_BYTES, time_for_size};
use super::encoding::{CollectionType, FLAT_BYTES_MAX, tree_in};
use super::footprint::{Footprint, Validity};
use super::loader::{Loader, Needed};
use super::own_rows::OwnRows;
use super::tree::{Pages, Tree};
use crate::resp::reply::{Reply, wrong_type};
use crate::storage::collections::contents::{Contents, OpResult};
use crate::storage::collections::expiring::{HashFields, first_field_expiry, stored_row, visible_row};
use crate::storage::collections::fields::Fields;
use crate::storage::collections::scores::Sorted;
use crate::storage::listing::{Listed, Listing, Subscribers};
use bytes::Bytes;
use shkv_client::connection::RowRead;
use shkv_proto::Kind;
use shkv_proto::limits::SHARD_CLOCK_LEAD_MS_MAX;
use shkv_proto::message::{Effect, Expiry, NEVER};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Memory for an item of a decoded collection, besides its bytes.
const ITEM_BYTES: usize = 32;
/// Memory for a short item while a new collection is built.
const BUILT_ITEM_BYTES: usize = 256;

/// Bytes that a transaction may add above a quota, if it takes an item from a collection or adds none. New pages and their keys need
/// some, and so does a worker that notes which job it has taken.
const MAINTENANCE_BYTES_MAX: i64 = 4 << 10;

/// What commands have done to the items of collections.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum ItemChange {
    #[default]
    None,
    /// Each command has left as many items as it found.
    Replaced,
    /// A command has added items, and none has removed any.
    Added,
    /// A command has removed items.
    Removed,
}

/// The value and expiry of a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Row {
    /// The value. While a collection is decoded, only its type is up to date.
    pub(crate) value: Bytes,
    /// Expiry in milliseconds since 1970, or [`NEVER`].
    pub(crate) expires: u64,
}

impl Row {
    /// Returns a row that was read, with its version.
    pub(crate) fn stored(RowRead { row, expires, .. }: RowRead) -> Option<(u64, Self)> {
        row.map(|row| (row.version, Self { value: row.value, expires: expires.unwrap_or(NEVER) }))
    }

    /// Returns whether the row or one of its fields has an expiry.
    pub(crate) fn depends_on_time(&self) -> bool {
        self.expires != NEVER || first_field_expiry(&self.value).is_some()
    }
}

/// Checks that rows can be used with two shard clocks that differ by this time. The error is the text of the refusal.
pub(crate) fn check_same_clock<'a>(difference_ms: u64, rows: impl IntoIterator<Item = &'a Row>) -> Result<(), String> {
    if difference_ms <= SHARD_CLOCK_LEAD_MS_MAX || !rows.into_iter().any(Row::depends_on_time) {
        return Ok(());
    }
    Err(format!("a key expires, and the clocks of the shards differ by {} s: see `shkv status`", difference_ms / 1_000))
}

/// A row before and after the commands.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct RowState {
    /// Whether `version` and `before` were read from the shard. Otherwise the row is treated as absent.
    pub(crate) is_loaded: bool,
    /// Version of the row when it was read; `None` if it was absent.
    pub(crate) version: Option<u64>,
    /// A revision of its shard at which the row was as it was read.
    pub(crate) revision: u64,
    /// The row when it was read.
    pub(crate) before: Option<Row>,
    /// The current row. It has the expiry of its key until [`RowSet::write_back_all`] converts it to its stored form.
    pub(crate) row: Option<Row>,
    /// Whether a result depends on `before`, so that the commit requires that the row has not changed.
    pub(crate) is_read: bool,
    /// Whether a command has written the row.
    pub(crate) is_written: bool,
    /// Number of items after a collection was written, if known.
    pub(crate) items: Option<usize>,
    /// Size of the largest new collection that a command has stored in the row.
    collection_bytes: usize,
}

/// A message to publish after the commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Message {
    pub(crate) channel: Bytes,
    pub(crate) payload: Bytes,
    /// Whether it was sent by SPUBLISH.
    pub(crate) is_sharded: bool,
}

/// The input and the output of an evaluation.
///
/// # Invariants
/// * A key in `decoded` has a row in `states`, whose value has the collection's type.
/// * If [`RowSet::is_incomplete`], all results are speculative and are discarded.
#[derive(Debug, Default)]
pub(crate) struct RowSet {
    /// Number of the database.
    pub(crate) database: usize,
    /// Time of the evaluation, in milliseconds since 1970.
    pub(crate) now: u64,
    /// The time of the balancer, as of the last time that a shard has reported.
    pub(crate) local_ms: u64,
    /// Whether a row was loaded, and with it the time of its shard.
    pub(crate) has_loaded: bool,
    /// The reply to TIME in the current transaction, in microseconds since 1970.
    pub(crate) time_us: u64,
    /// The memory and the time that the evaluation has.
    pub(crate) capacity: Capacity,
    /// Seed of random selections. It is the same for each evaluation of a command, so that they need the same pages.
    pub(crate) seed: u64,
    /// Size of the rows and pages that were read from shards.
    pub(crate) loaded_bytes: usize,
    /// Size of the rows that the current evaluation has read itself, which `loaded_bytes` does not include yet.
    pub(crate) at_hand_bytes: usize,
    /// Number of evaluations of scripts, including the discarded ones.
    pub(crate) script_runs: u64,
    /// Steps that scripts have executed.
    pub(crate) script_steps: u64,
    /// States of the rows by key.
    pub(crate) states: BTreeMap<Bytes, RowState>,
    /// The pages of large collections.
    pub(crate) pages: Pages,
    /// Listings that commands need, with their results once they are loaded.
    pub(crate) listings: Vec<(Listing, Option<Arc<Listed>>)>,
    /// Whether a script has published a message, so that `subscribers` is needed.
    pub(crate) needs_subscribers: bool,
    pub(crate) subscribers: Option<Arc<dyn Subscribers>>,
    /// The client, whose rights to channels are checked.
    pub(crate) caller: shkv_proto::access::Caller,
    /// Messages to publish.
    pub(crate) messages: Vec<Message>,
    /// Size of the messages of all transactions.
    pub(crate) message_bytes: usize,
    /// The keys of the current transaction, if a client needs them.
    pub(crate) footprint: Option<Footprint>,
    /// Bytes of rows that commands have processed.
    pub(crate) processed_bytes: usize,
    /// Bytes by which writes have enlarged values. A short command such as SETRANGE or COPY can add 16 MiB.
    pub(crate) added_bytes: usize,
    /// The greatest effect of the commands that have run.
    pub(crate) effect: Effect,
    /// Whether one of them may have removed a part of a value.
    pub(crate) may_remove_parts: bool,
    /// Raised above `capacity` by a command that needs more time or memory. The evaluation is then repeated.
    pub(crate) needed_capacity: Capacity,
    /// Set by a command to fail its whole transaction without any effect. The text is the reply, without the code `ERR`.
    pub(crate) abort: Option<String>,
    /// Whether all commands have run, and the collections are encoded. An `abort` then cannot be attributed to one transaction.
    pub(crate) is_encoded: bool,
    /// Decoded collections, each with whether it has changed since it was last encoded into its row.
    decoded: BTreeMap<Bytes, (Contents, bool)>,
    item_change: ItemChange,
    /// Number of transactions that have run.
    transactions: usize,
    seeds_drawn: u64,
    lacks_rows: bool,
    loader: Option<Arc<Loader>>,
    own_rows: Option<Arc<OwnRows>>,
}

impl RowSet {
    /// Returns an empty set of rows.
    pub(crate) fn new(now: u64, seed: u64, pages: Pages) -> Self {
        Self { now, local_ms: now, time_us: now * 1_000, seed, pages, ..Self::default() }
    }

    /// Sets the seed and the time of the next commands.
    pub(crate) fn begin_transaction(&mut self, seed: u64, time_us: u64) {
        self.transactions += 1;
        self.footprint.iter_mut().for_each(|footprint| *footprint = Footprint::default());
        self.seed = seed;
        self.seeds_drawn = 0;
        self.time_us = time_us;
    }

    /// Sets whether commands wait for rows and pages that are not loaded.
    pub(crate) fn set_loader(&mut self, loader: Option<Arc<Loader>>) {
        self.pages.set_loader(loader.clone());
        self.loader = loader;
    }

    /// Lets commands read the rows and pages that are at hand. `now` must include the times of these shards.
    pub(crate) fn set_own_rows(&mut self, own_rows: Option<Arc<OwnRows>>) {
        self.pages.set_own_rows(own_rows.clone());
        self.own_rows = own_rows;
    }

    /// Returns the extra time that an evaluation gets for its rows. It leaves as much for reading and committing them.
    pub(crate) fn time_for_size(&self) -> Duration {
        time_for_size(self.states.len(), self.loaded_bytes + self.added_bytes) / 2
    }

    /// Returns the bytes of rows and pages that commands have processed.
    pub(crate) fn processed(&self) -> usize {
        self.processed_bytes + self.pages.accessed_bytes()
    }

    /// Returns the time that the evaluation takes in a simulation, whose clock stands still while code runs; otherwise zero.
    pub(crate) fn simulated_time(&self) -> Duration {
        if shkv_net::platform::is_simulated() { Duration::from_micros(self.script_steps) } else { Duration::ZERO }
    }

    /// Adds a row that was read from its shard. What a command has written to it stays.
    pub(crate) fn load(&mut self, key: Bytes, stored: Option<(u64, Row)>) -> &mut RowState {
        self.has_loaded = true;
        let state = self.states.entry(key).or_default();
        (state.version, state.before) = stored.unzip();
        state.revision = state.version.unwrap_or(0);
        state.is_loaded = true;
        if !state.is_written {
            state.row = state.before.clone().map(visible_row);
        }
        state
    }

    /// Like [`RowSet::load`], with the revision of the read if that is needed.
    pub(crate) fn load_read(&mut self, key: Bytes, read: RowRead) {
        let revision = (read.row.is_none() || self.footprint.is_some()).then_some(read.revision);
        let state = self.load(key, Row::stored(read));
        state.revision = revision.unwrap_or(state.revision);
    }

    /// Gives a key a state, and loads its row if that is at hand, or if the evaluation may wait for it.
    fn fetch(&mut self, key: &Bytes) {
        let own_rows = self.own_rows.as_ref().filter(|_| self.at_hand_bytes < AT_HAND_BYTES_MAX);
        if let Some(read) = own_rows.and_then(|rows| rows.get(key, &self.caller)) {
            self.at_hand_bytes += ROW_STATE_BYTES + read.row.as_ref().map_or(0, |row| row.value.len());
            self.load_read(key.clone(), read);
        } else if let Some(stored) = self.loader.as_ref().and_then(|it| it.wait(|to| Needed::Row(key.clone(), to))) {
            self.load(key.clone(), stored);
        } else {
            self.states.entry(key.clone()).or_default();
        }
    }

    /// Completes the footprint of a transaction after the commit. A row that was written may have changed after a command
    /// has read it, which matters unless the reader is the `only_writer`.
    pub(crate) fn complete_footprint(&self, footprint: &mut Footprint, only_writer: bool) {
        footprint.written.retain(|key| self.states.get(key).is_some_and(|state| state.is_written));
        let time_until =
            |expires: u64| (expires != NEVER).then(|| Duration::from_millis(expires.saturating_sub(self.now)));
        for (key, validity) in &mut footprint.read {
            let Some(RowState { revision, row, is_written, .. }) = self.states.get(key) else { continue };
            *validity = Validity {
                revision: (only_writer || !is_written).then_some(*revision),
                ttl: row.as_ref().and_then(|row| time_until(row.expires)),
                field_ttl: row.as_ref().and_then(|row| time_until(first_field_expiry(&row.value)?)),
            };
        }
    }

    /// Discards the results of an evaluation, and keeps what was loaded.
    pub(crate) fn reset(&mut self) {
        self.states.retain(|_, state| state.is_loaded);
        for state in self.states.values_mut() {
            state.row = state.before.clone().map(visible_row);
            (state.is_read, state.is_written, state.items) = (false, false, None);
            state.collection_bytes = 0;
        }
        self.pages.reset();
        self.listings.retain(|(_, listed)| listed.is_some());
        self.messages.clear();
        self.message_bytes = 0;
        self.decoded.clear();
        (self.processed_bytes, self.added_bytes, self.seeds_drawn, self.abort) = (0, 0, 0, None);
        (self.lacks_rows, self.is_encoded) = (false, false);
        self.needed_capacity = Capacity::Inline;
        self.script_steps = 0;
        (self.effect, self.item_change, self.transactions) = (Effect::Frees, ItemChange::None, 0);
        self.may_remove_parts = false;
    }

    /// Returns the kind of batch that declares the effect of a commit with these writes of pages; `None` if it adds data.
    /// Whatever its commands, it adds none if it stores no more than it replaces.
    pub(crate) fn kind_of_commit(&self, pages: &BTreeMap<Bytes, Option<Bytes>>) -> Option<Kind> {
        let bytes = |key: &Bytes, value: Option<&Bytes>| value.map_or(0, |value| (key.len() + value.len()) as i64);
        let row_growth = |(key, state): (&Bytes, &RowState)| {
            let before = state.before.as_ref().filter(|_| state.is_read); // other rows may have changed since
            bytes(key, state.row.as_ref().map(|row| &row.value)) - bytes(key, before.map(|row| &row.value))
        };
        let page_growth = |(key, value): (&Bytes, &Option<Bytes>)| {
            bytes(key, value.as_ref()) - bytes(key, self.pages.stored_value(key).as_ref())
        };
        let rows = self.states.iter().filter(|(_, state)| state.is_written).map(row_growth);
        // The round of several transactions is split when it is refused, so that one cannot pass because of another.
        let maintains =
            self.transactions == 1 && matches!(self.item_change, ItemChange::Replaced | ItemChange::Removed);
        let growth = rows.chain(pages.iter().map(page_growth)).sum();
        let effect = match growth {
            ..=0 => Effect::Frees,
            1..=MAINTENANCE_BYTES_MAX if maintains => self.effect.min(Effect::Maintains),
            _ => self.effect,
        };
        match effect {
            Effect::Frees if self.is_removal(growth) => Some(Kind::FreeingBatch),
            Effect::Frees => Some(Kind::ReplacingBatch),
            Effect::Maintains => Some(Kind::MaintainingBatch),
            Effect::Grows => None,
        }
    }

    /// Returns whether a commit must pass even on a disk without margin, where each new version of a row takes space:
    /// all its commands remove something, or it is one transaction that removes more than it adds.
    fn is_removal(&self, growth: i64) -> bool {
        let written = || self.states.values().filter(|state| state.is_written);
        let is_renewed = |state: &RowState| {
            state.row.as_ref().zip(state.before.as_ref()).is_some_and(|(row, before)| row.value == before.value)
        };
        let removes = self.may_remove_parts
            || self.item_change == ItemChange::Removed
            || written().any(|state| state.row.is_none());
        (self.effect == Effect::Frees && !written().any(is_renewed))
            || (self.transactions == 1 && growth < 0 && removes)
    }

    /// Returns whether a command has needed a row, a page or a listing that is not loaded.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.lacks_rows || self.pages.is_incomplete()
    }

    /// Returns a seed for a random selection.
    pub(crate) fn next_seed(&mut self) -> u64 {
        self.seeds_drawn += 1;
        self.seed.wrapping_add(self.seeds_drawn)
    }

    /// Returns the result of a listing, if it is loaded.
    pub(crate) fn listed(&mut self, listing: &Listing) -> Option<Arc<Listed>> {
        match self.listings.iter().find(|(other, _)| other == listing) {
            Some((_, Some(listed))) => return Some(listed.clone()),
            Some((_, None)) => {}
            None => self.listings.push((listing.clone(), None)),
        }
        self.lacks_rows = true;
        None
    }

    /// Returns whether a key had a row before the commands, even if they have overwritten it since.
    pub(crate) fn was_stored(&mut self, key: &Bytes) -> bool {
        if self.states.get(key).is_none_or(|state| !state.is_loaded && !state.is_read) {
            self.fetch(key);
        }
        let state = self.states.get_mut(key).expect("it was inserted above");
        state.is_read = true;
        self.lacks_rows |= !state.is_loaded;
        state.before.is_some()
    }

    /// Returns the number of receivers of a script's message. The script needs it before the message is sent.
    pub(crate) fn receivers(&mut self, message: &Message) -> i64 {
        self.needs_subscribers = true;
        self.lacks_rows |= self.subscribers.is_none();
        self.subscribers.as_ref().map_or(0, |subscribers| subscribers.receivers(message))
    }

    /// Returns the state of a row, and records that the results depend on it.
    pub(crate) fn read(&mut self, key: &Bytes) -> &mut RowState {
        if !self.states.contains_key(key) {
            self.fetch(key);
        }
        let state = self.states.get_mut(key).expect("it was inserted above");
        if !state.is_written {
            state.is_read = true;
            self.lacks_rows |= !state.is_loaded;
        }
        state
    }

    /// Returns a row.
    pub(crate) fn row(&mut self, key: &Bytes) -> Option<&Row> {
        self.read(key).row.as_ref()
    }

    /// Returns the value of a row that holds a string, or an error if it holds a collection.
    pub(crate) fn string(&mut self, key: &Bytes) -> Result<Option<Bytes>, Reply> {
        match self.row(key) {
            Some(row) if CollectionType::of(&row.value).is_some() => Err(wrong_type()),
            row => Ok(row.map(|row| row.value.clone())),
        }
    }

    /// Returns the value of a row, unless it is absent or a decoded collection.
    pub(crate) fn encoded_value(&mut self, key: &Bytes) -> Option<Bytes> {
        if self.decoded.contains_key(key) { None } else { self.row(key).map(|row| row.value.clone()) }
    }

    /// Returns how far the time of the shards is ahead of the balancer's.
    pub(crate) fn clock_lead_ms(&self) -> i64 {
        self.now as i64 - self.local_ms as i64
    }

    /// Sets `abort` if an expiry time has passed only because the shard clock is ahead.
    pub(crate) fn check_expiry(&mut self, unix_ms: u64) {
        if let Err(text) = (Expiry::At { unix_ms }).check_not_skipped(&(self.local_ms..self.now)) {
            self.abort = Some(text);
        }
    }

    /// Writes a row without reading it. A row that has expired is removed.
    pub(crate) fn put(&mut self, key: &Bytes, value: Bytes, expires: u64) {
        self.check_expiry(expires);
        self.decoded.remove(key);
        let state = self.states.entry(key.clone()).or_default();
        self.added_bytes += value.len().saturating_sub(state.row.as_ref().map_or(0, |row| row.value.len()));
        (state.row, state.is_written, state.items) =
            ((expires > self.now).then_some(Row { value, expires }), true, None);
    }

    /// Sets the value of a row and keeps its expiry.
    pub(crate) fn replace(&mut self, key: &Bytes, value: Bytes) {
        let expires = self.row(key).map_or(NEVER, |row| row.expires);
        self.put(key, value, expires);
    }

    /// Removes a row. Returns whether it existed. The pages of a collection are left to [`crate::executor::sweep`].
    pub(crate) fn remove(&mut self, key: &Bytes) -> bool {
        self.decoded.remove(key);
        // After a write without a read, too: the commit must know whether there is a stored row to delete.
        self.was_stored(key);
        let state = self.read(key);
        let existed = state.row.take().is_some();
        state.is_written |= existed;
        existed
    }

    /// Sets the expiry of a row, if it exists.
    pub(crate) fn expire(&mut self, key: &Bytes, expires: u64) {
        self.check_expiry(expires);
        if expires <= self.now {
            self.remove(key);
        } else if let RowState { row: Some(row), is_written, .. } = self.read(key) {
            // As in Redis, WATCH notices the same expiry time, but not PERSIST of a key that has none.
            *is_written |= row.expires != NEVER || expires != NEVER;
            row.expires = expires;
        }
    }

    /// Runs an operation on a collection of any type. An absent row is an empty collection of type `kind`. An operation that fails must not
    /// have changed the collection, unless a page was missing.
    pub(crate) fn with_contents<T>(
        &mut self,
        key: &Bytes,
        kind: CollectionType,
        operation: impl FnOnce(&mut Contents) -> Result<OpResult<T>, Reply>,
    ) -> Result<T, Reply> {
        let (mut contents, was_changed) = match self.decoded.remove(key) {
            Some(decoded) => decoded,
            None => {
                let value = self.encoded_value(key);
                self.processed_bytes += value.as_ref().map_or(0, Bytes::len);
                (Contents::of(key, value.as_ref(), kind, &self.pages, self.now)?, false)
            }
        };
        let items_before = contents.len();
        let result = operation(&mut contents);
        let is_changed = matches!(&result, Ok(OpResult { is_changed: true, .. }));
        if is_changed {
            self.item_change = self.item_change.max(match contents.len().cmp(&items_before) {
                Ordering::Less => ItemChange::Removed,
                Ordering::Equal => ItemChange::Replaced,
                Ordering::Greater => ItemChange::Added,
            });
        }
        if contents.exists() {
            let state = self.read(key);
            state.row.get_or_insert_with(|| Row { value: contents.kind().tree_prefix().freeze(), expires: NEVER });
            state.is_written |= is_changed;
            self.decoded.insert(key.clone(), (contents, was_changed || is_changed));
        } else if was_changed || is_changed {
            self.remove(key);
        }
        result.map(|result| result.reply)
    }

    /// Runs an operation on a hash.
    pub(crate) fn with_hash<T>(
        &mut self,
        key: &Bytes,
        operation: impl FnOnce(&mut HashFields) -> Result<OpResult<T>, Reply>,
    ) -> Result<T, Reply> {
        self.with_contents(key, CollectionType::Hash, |contents| {
            let Contents::Hash(hash) = contents else { return Err(wrong_type()) };
            let result = operation(hash)?;
            if result.is_changed {
                hash.finish()?;
            }
            Ok(result)
        })
    }

    /// Runs an operation on a set.
    pub(crate) fn with_set<T>(
        &mut self,
        key: &Bytes,
        operation: impl FnOnce(&mut Fields) -> Result<OpResult<T>, Reply>,
    ) -> Result<T, Reply> {
        self.with_contents(key, CollectionType::Set, |contents| match contents {
            Contents::Set(members) => operation(members),
            _ => Err(wrong_type()),
        })
    }

    /// Runs an operation on a sorted set.
    pub(crate) fn with_sorted<T>(
        &mut self,
        key: &Bytes,
        operation: impl FnOnce(&mut Sorted) -> Result<OpResult<T>, Reply>,
    ) -> Result<T, Reply> {
        self.with_contents(key, CollectionType::SortedSet, |contents| match contents {
            Contents::Sorted(sorted) => operation(sorted),
            _ => Err(wrong_type()),
        })
    }

    /// Runs an operation on a list.
    pub(crate) fn with_list<T>(
        &mut self,
        key: &Bytes,
        operation: impl FnOnce(&mut Tree) -> Result<OpResult<T>, Reply>,
    ) -> Result<T, Reply> {
        self.with_contents(key, CollectionType::List, |contents| match contents {
            Contents::List(list) => operation(list),
            _ => Err(wrong_type()),
        })
    }

    /// Prepares for a new collection of about this many items. It fails if the evaluation has to be repeated with more
    /// capacity, so that the work is done only once, and not on a thread that serves connections.
    pub(crate) fn expect_items(&mut self, count: usize) -> Result<(), Reply> {
        let needed = Capacity::for_bytes(count.saturating_mul(BUILT_ITEM_BYTES));
        if needed > self.capacity {
            self.needed_capacity = self.needed_capacity.max(needed);
            return Err(Reply::error("the command needs more memory"));
        }
        Ok(())
    }

    /// Replaces a row by a new collection, or removes it if the collection is empty. Returns the number of items as a reply.
    pub(crate) fn put_collection(&mut self, key: &Bytes, contents: Contents) -> Reply {
        let count = contents.len();
        if contents.exists() {
            self.put(key, contents.kind().tree_prefix().freeze(), NEVER);
            let bytes = contents.whole_value().map_or(0, |value| value.len()) + count * ITEM_BYTES;
            let state = self.states.entry(key.clone()).or_default();
            self.added_bytes += bytes.saturating_sub(state.collection_bytes);
            self.processed_bytes += bytes;
            state.collection_bytes = state.collection_bytes.max(bytes);
            self.decoded.insert(key.clone(), (contents, true));
        } else {
            self.remove(key);
        }
        Reply::Int(count as i64)
    }

    /// Returns a row whose value does not refer to pages, for a copy.
    pub(crate) fn export(&mut self, key: &Bytes) -> Result<Option<Row>, Reply> {
        let Some(mut row) = self.row(key).cloned() else { return Ok(None) };
        if let Some(kind) = CollectionType::of(&row.value) {
            let count = self.with_contents(key, kind, |contents| Ok(OpResult::unchanged(contents.len())))?;
            self.expect_items(count)?;
            row.value = self.with_contents(key, kind, |contents| contents.whole_value().map(OpResult::unchanged))?;
        }
        Ok(Some(row))
    }

    /// Writes a row that [`RowSet::export`] has returned.
    pub(crate) fn import(&mut self, key: &Bytes, Row { value, expires }: Row) -> Result<(), Reply> {
        match CollectionType::of(&value) {
            Some(kind) if value.len() > FLAT_BYTES_MAX || tree_in(&value).is_some() => {
                let mut contents = Contents::of(key, Some(&value), kind, &self.pages, self.now)?;
                if contents.tree().is_some_and(|tree| tree.has_pages()) {
                    return Err(Reply::error("the value refers to the pages of a collection"));
                }
                self.expect_items(contents.len())?;
                self.put_collection(key, contents);
                self.expire(key, expires);
            }
            _ => self.put(key, value, expires),
        }
        Ok(())
    }

    /// Moves a row to another key, if it exists.
    pub(crate) fn rename(&mut self, from: &Bytes, to: &Bytes) -> Result<(), Reply> {
        let Some(Row { value, expires }) = self.row(from).cloned() else { return Ok(()) };
        if let Some(kind) = CollectionType::of(&value).filter(|_| tree_in(&value).is_some()) {
            self.with_contents(from, kind, |contents| {
                contents.tree().iter().for_each(|tree| tree.set_owner(to));
                Ok(OpResult::unchanged(()))
            })?;
        }
        let decoded = self.decoded.remove(from);
        self.remove(from);
        self.put(to, value, expires);
        if let Some((contents, _)) = decoded.filter(|_| expires > self.now) {
            self.decoded.insert(to.clone(), (contents, true));
        }
        Ok(())
    }

    /// Encodes a changed collection into its row, and drops the decoded form.
    pub(crate) fn write_back(&mut self, key: &Bytes) {
        if let Some((contents, true)) = self.decoded.remove(key) {
            let items = contents.len();
            let value = contents.store(key, &self.pages);
            self.replace(key, value);
            self.read(key).items = Some(items);
        }
    }

    /// Encodes all changed collections into their rows, for the commit.
    pub(crate) fn write_back_all(&mut self) {
        while let Some(key) = self.decoded.keys().next().cloned() {
            self.write_back(&key);
        }
        for state in self.states.values_mut().filter(|state| state.is_written) {
            state.row = state.row.take().map(stored_row);
        }
        self.is_encoded = true;
    }
}

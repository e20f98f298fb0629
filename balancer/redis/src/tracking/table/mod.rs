//! The keys and prefixes that the clients of a balancer track. Decides who receives which invalidation. Pure.

#[cfg(test)]
mod tests;

use super::order::ReplyOrder;
use super::route::{Invalidation, Route};
use crate::DATABASES;
use crate::storage::footprint::Validity;
use bytes::Bytes;
use shkv_client::change_stream::Change;
use shkv_net::budget::{Budget, Charge};
use shkv_proto::hashing::key_hash;
use shkv_proto::route::Routes;
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Size that is counted for a key, a prefix or a timer, besides its bytes.
const ENTRY_BYTES: usize = 300;
/// Maximum number of changed keys of a database that are remembered for reads in flight. Above it, these are invalidated.
const RECENT_KEYS_MAX: usize = 16_384;
/// Maximum number of writes of a database that wait for their changes. Above it, they are reported despite `NOLOOP`.
const OWN_WRITES_MAX: usize = 4_096;
/// Maximum number of keys that are evicted together.
const EVICTED_KEYS_MAX: usize = 64;

/// A key and its database.
pub(super) type Key = (usize, Bytes);

/// Whether the table receives the changes of a database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum FeedState {
    /// No client needs them.
    #[default]
    Stopped,
    Starting,
    /// It receives all changes since the state was entered.
    Complete,
    /// Changes may be missed.
    Interrupted,
}

#[derive(Debug, Default)]
struct Database {
    feed: FeedState,
    /// Increases whenever `recent` stops to be complete for the reads in flight.
    generation: u64,
    reads_in_flight: usize,
    /// The last version of the keys that have changed while reads were in flight, by the hashes of the keys.
    recent: BTreeMap<u64, u64>,
    /// Writes with `NOLOOP` whose changes have not arrived, in order for each key, by the hashes of the keys.
    own_writes: BTreeMap<u64, VecDeque<OwnWrite>>,
    own_write_count: usize,
    /// The tracked prefixes whose existing hashes have been searched for expiring fields, or are being searched.
    searched: BTreeSet<Bytes>,
}

/// A write with `NOLOOP`. Changes do not name their writer, so it is recognised by its value. If another client has written
/// the same value just before, one of the two changes is reported, which is enough.
#[derive(Clone, Copy, Debug)]
struct OwnWrite {
    client: u64,
    /// `None` for a removal.
    value_hash: Option<u64>,
}

/// A read in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadTicket {
    database: usize,
    generation: u64,
}

#[derive(Debug)]
struct Client {
    replies: Weak<dyn ReplyOrder>,
    route: Arc<Route>,
    /// The databases whose feeds it needs, with bit N for database N.
    databases: u16,
    /// Its keys, by the order in which they were added.
    keys: BTreeMap<u64, Key>,
    prefixes: BTreeSet<Bytes>,
}

impl Client {
    fn send(&self, invalidation: Invalidation) {
        if let Some(replies) = self.replies.upgrade() {
            replies.place(&self.route, invalidation);
        }
    }
}

/// A key that one client has read.
#[derive(Clone, Copy, Debug)]
struct Entry {
    /// Its index in [`Client::keys`].
    number: u64,
    /// Changes up to this revision precede all reads of the client.
    revision: u64,
    expires: Option<Instant>,
    /// `None` if the database did not exist yet.
    shard: Option<ShardId>,
}

/// The tracked keys and prefixes.
///
/// Invariants:
/// * `entries`, `entry_counts`, [`Client::keys`] and `expiries` describe the same keys; `prefixes` and
///   [`Client::prefixes`] the same prefixes.
/// * A database has entries only while its feed is [`FeedState::Complete`].
/// * `memory` has the size of the entries, prefixes and `field_timers`.
#[derive(Debug)]
pub(super) struct Table {
    /// By the ids of their trackers.
    clients: BTreeMap<u64, Client>,
    databases: [Database; DATABASES.len()],
    entries: BTreeMap<(Key, u64), Entry>,
    /// The number of entries by database and shard; never 0.
    entry_counts: BTreeMap<(usize, Option<ShardId>), usize>,
    /// The keyspace of each database, and the map with the shards of its feed.
    routes: [Option<(KeyspaceId, Arc<Routes>)>; DATABASES.len()],
    next_number: u64,
    /// The entries of rows that expire, each as its client and its number.
    expiries: BTreeSet<(Instant, u64, u64)>,
    prefixes: BTreeMap<Bytes, BTreeSet<u64>>,
    /// The first expiry of a field of each hash that may be cached.
    field_timers: BTreeMap<Key, Instant>,
    field_expiries: BTreeSet<(Instant, Key)>,
    /// The earliest time of the timers for which memory was short.
    lost_timer: Option<Instant>,
    memory: Charge,
    bytes_max: usize,
}

impl Table {
    /// Creates a table that takes up to `bytes_max` of `memory`.
    pub(super) fn new(memory: &Budget, bytes_max: usize) -> Self {
        Self {
            clients: BTreeMap::new(),
            databases: Default::default(),
            entries: BTreeMap::new(),
            entry_counts: BTreeMap::new(),
            routes: Default::default(),
            next_number: 0,
            expiries: BTreeSet::new(),
            prefixes: BTreeMap::new(),
            field_timers: BTreeMap::new(),
            field_expiries: BTreeSet::new(),
            lost_timer: None,
            memory: memory.charge(),
            bytes_max,
        }
    }

    /// Adds a client, or replaces its route and prefixes. Returns false, and changes neither, if memory is short.
    pub(super) fn set_client(
        &mut self,
        id: u64,
        replies: Weak<dyn ReplyOrder>,
        route: Arc<Route>,
        prefixes: &BTreeSet<Bytes>,
    ) -> bool {
        if !self.reserve(prefixes.iter().map(|prefix| cost(prefix)).sum()) {
            return false;
        }
        self.remove_prefixes(id);
        for prefix in prefixes {
            self.prefixes.entry(prefix.clone()).or_default().insert(id);
        }
        let (databases, keys) = self.clients.remove(&id).map(|old| (old.databases, old.keys)).unwrap_or_default();
        self.clients.insert(id, Client { replies, route, databases, keys, prefixes: prefixes.clone() });
        true
    }

    /// Removes a client. Returns its route if it may have cached keys.
    pub(super) fn remove_client(&mut self, id: u64) -> Option<Arc<Route>> {
        let client = self.clients.get(&id)?;
        let has_cache = !client.keys.is_empty() || !client.prefixes.is_empty();
        self.remove_entries(id);
        self.remove_prefixes(id);
        self.clients.remove(&id).filter(|_| has_cache).map(|client| client.route)
    }

    fn remove_prefixes(&mut self, id: u64) {
        for prefix in self.clients.get_mut(&id).map(|client| std::mem::take(&mut client.prefixes)).unwrap_or_default() {
            self.release(cost(&prefix));
            let ids = self.prefixes.get_mut(&prefix).expect("each prefix of a client is listed");
            ids.remove(&id);
            if ids.is_empty() {
                self.prefixes.remove(&prefix);
                for database in &mut self.databases {
                    database.searched.remove(&prefix);
                }
            }
        }
    }

    /// Records that a client needs the feed of a database. Returns whether the caller must start it.
    pub(super) fn need_feed(&mut self, id: u64, database: usize) -> bool {
        self.clients.entry(id).and_modify(|client| client.databases |= 1 << database);
        let is_stopped = self.feed(database) == FeedState::Stopped;
        if is_stopped {
            self.set_feed(database, FeedState::Starting);
        }
        is_stopped
    }

    /// Returns whether a client needs the feed of a database.
    pub(super) fn is_feed_needed(&self, database: usize) -> bool {
        self.clients.values().any(|client| client.databases & (1 << database) != 0)
    }

    /// Returns the state of a database's feed.
    pub(super) fn feed(&self, database: usize) -> FeedState {
        self.databases[database].feed
    }

    /// Sets the state of a database's feed. Invalidates everything that an interruption may have left stale.
    pub(super) fn set_feed(&mut self, database: usize, feed: FeedState) {
        let state = &mut self.databases[database];
        let is_interrupted = state.feed == FeedState::Interrupted || feed == FeedState::Interrupted;
        let (generation, reads_in_flight) = (state.generation + 1, state.reads_in_flight);
        *state = Database { feed, generation, reads_in_flight, ..Database::default() };
        if is_interrupted {
            self.invalidate_database(database);
        }
    }

    /// Returns whether any client may have cached a key of a database.
    pub(super) fn is_cached(&self, database: usize) -> bool {
        let first = self.entries.range(((database, Bytes::new()), 0)..).next();
        !self.prefixes.is_empty() || first.is_some_and(|(((other, _), _), _)| *other == database)
    }

    /// Sets the map by which the keys of a database are assigned to shards from now on.
    pub(super) fn set_routes(&mut self, database: usize, routes: Option<(KeyspaceId, Arc<Routes>)>) {
        self.routes[database] = routes;
    }

    /// Returns whether any client may have cached a key of a shard.
    pub(super) fn is_shard_cached(&self, database: usize, shard: ShardId) -> bool {
        let has_entries = |shard| self.entry_counts.contains_key(&(database, shard));
        !self.prefixes.is_empty() || has_entries(Some(shard)) || has_entries(None)
    }

    /// Invalidates all keys of the clients that may have cached one of a database.
    pub(super) fn invalidate_database(&mut self, database: usize) {
        self.invalidate_all(|client| {
            !client.prefixes.is_empty() || client.keys.values().any(|(other, _)| *other == database)
        });
    }

    /// Invalidates all keys of a client, if it tracks prefixes.
    pub(super) fn invalidate_prefixes(&self, id: u64) {
        self.clients.get(&id).filter(|client| !client.prefixes.is_empty()).inspect(|it| it.send(Invalidation::All));
    }

    /// Invalidates all keys of all clients.
    pub(super) fn flush(&mut self) {
        self.invalidate_all(|_| true);
    }

    fn invalidate_all(&mut self, is_affected: impl Fn(&Client) -> bool) {
        let affected: Vec<u64> = self.clients.iter().filter(|(_, it)| is_affected(it)).map(|(id, _)| *id).collect();
        for id in affected {
            self.remove_entries(id);
            self.clients[&id].send(Invalidation::All);
        }
    }

    /// Starts a read. The ticket must be passed to [`Table::end_read`] in the end.
    pub(super) fn begin_read(&mut self, database: usize) -> ReadTicket {
        let state = &mut self.databases[database];
        state.reads_in_flight += 1;
        ReadTicket { database, generation: state.generation }
    }

    /// Ends a read.
    pub(super) fn end_read(&mut self, ticket: ReadTicket) {
        let state = &mut self.databases[ticket.database];
        state.reads_in_flight -= 1;
        if state.reads_in_flight == 0 {
            state.recent.clear();
        }
    }

    /// Tracks a key of a read whose reply is not sent yet. Invalidates it at once if that is not possible.
    pub(super) fn track(&mut self, id: u64, ticket: ReadTicket, key: &[u8], validity: Validity, now: Instant) {
        let Some(is_by_key) = self.clients.get(&id).map(|client| client.prefixes.is_empty()) else { return };
        let key: Key = (ticket.database, Bytes::copy_from_slice(key)); // it may be a slice of a large buffer
        let has_timer = validity.field_ttl.is_none_or(|ttl| self.set_field_timer(&key, ttl, now));
        if !is_by_key {
            if !has_timer {
                self.clients[&id].send(Invalidation::Read(key.0, vec![key.1]));
            }
            return;
        }
        let state = &self.databases[ticket.database];
        let is_watched = state.feed == FeedState::Complete && state.generation == ticket.generation;
        let last_change = state.recent.get(&key_hash(&key.1)).copied().unwrap_or(0);
        let revision = validity.revision.filter(|revision| has_timer && is_watched && last_change <= *revision);
        let expires = validity.ttl.and_then(|ttl| now.checked_add(ttl));

        // The client may still have the replies of earlier reads, such as other fields of a hash.
        let earlier = self.remove_entry(&key, id);
        let Some(revision) = revision.filter(|_| self.reserve(cost(&key.1))) else {
            return self.clients[&id].send(Invalidation::Read(key.0, vec![key.1]));
        };
        let routes = self.routes[key.0].as_ref();
        let shard = routes.and_then(|(keyspace, routes)| Some(routes.shard_of(*keyspace, &key.1)?.id));
        *self.entry_counts.entry((key.0, shard)).or_default() += 1;
        let entry = Entry {
            shard,
            number: self.next_number,
            revision: earlier.map_or(revision, |earlier| earlier.revision.min(revision)),
            expires: expires.into_iter().chain(earlier.and_then(|earlier| earlier.expires)).min(),
        };
        self.next_number += 1;
        self.expiries.extend(entry.expires.map(|at| (at, id, entry.number)));
        self.clients.entry(id).and_modify(|client| drop(client.keys.insert(entry.number, key.clone())));
        self.entries.insert((key, id), entry);
    }

    fn remove_entry(&mut self, key: &Key, id: u64) -> Option<Entry> {
        let entry = self.entries.remove(&(key.clone(), id))?;
        self.clients.entry(id).and_modify(|client| drop(client.keys.remove(&entry.number)));
        let count = self.entry_counts.get_mut(&(key.0, entry.shard)).expect("each entry is counted");
        *count -= 1;
        if *count == 0 {
            self.entry_counts.remove(&(key.0, entry.shard));
        }
        if let Some(at) = entry.expires {
            self.expiries.remove(&(at, id, entry.number));
        }
        self.release(cost(&key.1));
        Some(entry)
    }

    fn remove_entries(&mut self, id: u64) {
        for key in self.clients.get_mut(&id).map(|client| std::mem::take(&mut client.keys)).unwrap_or_default().values()
        {
            self.remove_entry(key, id);
        }
    }

    /// Invalidates a key for the readers that `is_affected` selects by their id and the revision of their read.
    pub(super) fn invalidate_readers(&mut self, key: &Key, is_affected: impl Fn(u64, u64) -> bool) {
        let readers = self.entries.range((key.clone(), 0)..=(key.clone(), u64::MAX));
        let affected = readers.filter(|((_, id), entry)| is_affected(*id, entry.revision));
        for id in affected.map(|((_, id), _)| *id).collect::<Vec<_>>() {
            self.invalidate_entry(key, id);
        }
    }

    fn invalidate_entry(&mut self, key: &Key, id: u64) {
        if self.remove_entry(key, id).is_some() {
            self.clients[&id].send(Invalidation::Read(key.0, vec![key.1.clone()]));
        }
    }

    /// Invalidates a key for all clients.
    pub(super) fn invalidate(&mut self, key: &Key) {
        self.invalidate_readers(key, |_, _| true);
        self.broadcast(key.0, &[(key.1.clone(), None)].into());
    }

    /// Invalidates keys for the clients with their prefixes, except for the client that follows a key.
    fn broadcast(&self, database: usize, keys: &BTreeMap<Bytes, Option<u64>>) {
        for (prefix, ids) in &self.prefixes {
            let matching = keys.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(prefix));
            for id in ids {
                let foreign = matching.clone().filter(|(_, writer)| **writer != Some(*id));
                let keys: Vec<Bytes> = foreign.map(|(key, _)| key.clone()).collect();
                if !keys.is_empty() {
                    self.clients[id].send(Invalidation::Matched(database, keys));
                }
            }
        }
    }

    /// Applies changes from the feed of a database.
    pub(super) fn apply(&mut self, database: usize, changes: &[Change]) {
        let mut changed = BTreeMap::new();
        for change in changes {
            let writer = self.databases[database].record(change);
            let is_affected = |id, revision| revision < change.version && Some(id) != writer;
            self.invalidate_readers(&(database, change.key.clone()), is_affected);
            if !self.prefixes.is_empty() {
                let only_writer = changed.entry(change.key.clone()).or_insert(writer);
                only_writer.take_if(|earlier| Some(*earlier) != writer);
            }
        }
        self.broadcast(database, &changed);
    }

    /// Records a write that is about to be committed, so that its change is not reported to the client `id`.
    pub(super) fn expect_own_write(&mut self, id: u64, database: usize, key: &[u8], value_hash: Option<u64>) {
        let state = &mut self.databases[database];
        if state.own_write_count == OWN_WRITES_MAX {
            state.own_writes.clear();
            state.own_write_count = 0;
        }
        if state.feed == FeedState::Complete {
            state.own_writes.entry(key_hash(key)).or_default().push_back(OwnWrite { client: id, value_hash });
            state.own_write_count += 1;
        }
    }

    /// Cancels [`Table::expect_own_write`] after a failed commit. Another client's change may have been taken for it.
    pub(super) fn cancel_own_write(&mut self, id: u64, key: &Key) {
        self.databases[key.0].forget_own_writes(key_hash(&key.1));
        self.invalidate_entry(key, id);
        let has_prefix = |client: &&Client| client.prefixes.iter().any(|prefix| key.1.starts_with(prefix));
        if let Some(client) = self.clients.get(&id).filter(has_prefix) {
            client.send(Invalidation::Matched(key.0, vec![key.1.clone()]));
        }
    }

    /// Returns whether a client tracks a prefix of a key.
    pub(super) fn has_prefix_of(&self, key: &[u8]) -> bool {
        self.prefixes.keys().any(|prefix| key.starts_with(prefix))
    }

    /// Returns a prefix whose existing hashes may lack their timers, and records that the caller searches them.
    pub(super) fn begin_search(&mut self, database: usize) -> Option<Bytes> {
        let searched = &mut self.databases[database].searched;
        if searched.len() == self.prefixes.len() {
            return None;
        }
        let prefix = self.prefixes.keys().find(|prefix| !searched.contains(*prefix))?;
        searched.insert(prefix.clone());
        Some(prefix.clone())
    }

    /// Returns whether a prefix has been tracked without a pause since [`Table::begin_search`].
    pub(super) fn is_search_needed(&self, database: usize, prefix: &Bytes) -> bool {
        self.databases[database].searched.contains(prefix)
    }

    /// Sets the timer of a hash, unless it has an earlier one. Returns false if memory is short.
    pub(super) fn set_field_timer(&mut self, key: &Key, ttl: Duration, now: Instant) -> bool {
        let Some(at) = now.checked_add(ttl) else { return true };
        match self.field_timers.get(key).copied() {
            Some(earlier) if earlier <= at => return true,
            Some(later) => drop(self.field_expiries.remove(&(later, key.clone()))),
            None if self.reserve(cost(&key.1)) => {}
            None => {
                self.lose_timer(at);
                return false;
            }
        }
        self.field_timers.insert(key.clone(), at);
        self.field_expiries.insert((at, key.clone()));
        true
    }

    fn lose_timer(&mut self, at: Instant) {
        self.lost_timer = Some(self.lost_timer.map_or(at, |earlier| earlier.min(at)));
    }

    /// Invalidates the keys that have expired.
    pub(super) fn expire_keys(&mut self, now: Instant) {
        // Reads through other connections set no timer again, so the search must find the other lost timers.
        if self.lost_timer.take_if(|at| *at <= now).is_some() {
            self.databases.iter_mut().for_each(|database| database.searched.clear());
            self.invalidate_all(|client| !client.prefixes.is_empty());
        }
        while let Some(&(_, id, number)) = self.expiries.first().filter(|(at, ..)| *at <= now) {
            let key = self.clients[&id].keys[&number].clone();
            self.invalidate_entry(&key, id);
        }
    }

    /// Removes the first timer of a hash, if it is due at `until`, and returns its key.
    pub(super) fn pop_field_timer(&mut self, until: Option<Instant>) -> Option<Key> {
        self.field_expiries.first().filter(|(at, _)| until.is_none_or(|until| *at <= until))?;
        let (_, key) = self.field_expiries.pop_first()?;
        self.field_timers.remove(&key);
        self.release(cost(&key.1));
        Some(key)
    }

    /// Reserves memory, for which it evicts the keys that the client with the most keys has read longest ago.
    fn reserve(&mut self, bytes: usize) -> bool {
        if bytes > self.bytes_max {
            return false;
        }
        loop {
            let total_bytes = self.memory.amount() + bytes;
            if total_bytes <= self.bytes_max && self.memory.try_set(total_bytes) {
                return true;
            }
            let largest = self.clients.iter().max_by_key(|(_, client)| client.keys.len());
            if let Some((&id, client)) = largest.filter(|(_, client)| client.keys.len() > self.field_timers.len() / 2) {
                let count = client.keys.len().div_ceil(16).min(EVICTED_KEYS_MAX);
                for key in client.keys.values().take(count).cloned().collect::<Vec<_>>() {
                    self.invalidate_entry(&key, id);
                }
            } else if let Some(&(at, _)) = self.field_expiries.first()
                && let Some(key) = self.pop_field_timer(None)
            {
                self.lose_timer(at);
                self.invalidate(&key); // a timer outlasts the entries of its key
            } else {
                return false;
            }
        }
    }

    fn release(&mut self, bytes: usize) {
        self.memory.set(self.memory.amount() - bytes);
    }
}

impl Database {
    /// Records a change. Returns the client with `NOLOOP` that has made it, if any.
    fn record(&mut self, change: &Change) -> Option<u64> {
        let hash = key_hash(&change.key);
        if self.recent.len() == RECENT_KEYS_MAX {
            self.recent.clear();
            self.generation += 1;
        }
        if self.reads_in_flight > 0 {
            let version = self.recent.entry(hash).or_default();
            *version = change.version.max(*version);
        }
        let writes = self.own_writes.get_mut(&hash)?;
        let value_hash = change.value.as_deref().map(key_hash);
        let own = writes.pop_front_if(|own| own.value_hash == value_hash && !change.is_expired);
        self.own_write_count -= usize::from(own.is_some());
        // A write that has changed nothing is never matched. After another change, its value would hide a real one.
        if own.is_none() || writes.is_empty() {
            self.forget_own_writes(hash);
        }
        own.map(|own| own.client)
    }

    fn forget_own_writes(&mut self, hash: u64) {
        self.own_write_count -= self.own_writes.remove(&hash).map_or(0, |writes| writes.len());
    }
}

fn cost(name: &[u8]) -> usize {
    ENTRY_BYTES + name.len()
}

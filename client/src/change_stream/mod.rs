//! Watches: the changes of a key range, over all shards that it touches. Not a stable API: programs use [`crate::Watch`].
//!
//! A [`Watch`] has a task for each shard (`shard_watcher.rs`), which optionally reads the current rows and then waits for changes. All
//! watches of a process share one request per shard (`hub.rs`), so thousands of watches cause no more load on the nodes than one. Memory is
//! bounded: the shared request does not wait for slow readers; they fetch missed changes with separate requests.
//!
//! The changes of a key are delivered exactly once and in order. If some are no longer stored, the watch reports it: see [`Event::Reset`].

mod collections;
mod hub;
mod shard_watcher;

use collections::Collections;
pub use hub::Hub;
use shard_watcher::{ShardWatcher, Start, Update};
use shkv_net::task::boxed;
pub use shkv_proto::changes_page::{Change, ChangesPage};
use shkv_proto::ids::{KeyspaceId, ShardId};
use shkv_proto::merge::Page;
use shkv_proto::message::{Changes, Failure, RefusalCode, Scan};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Maximum number of watched shards, per watch and per process. Each watched shard has a request in flight.
pub const WATCHED_SHARDS_MAX: usize = 512;
/// Capacity of the channel between the shard tasks and the reader.
const UPDATES_MAX: usize = 1;

/// Key range from `start` (inclusive) to `end` (exclusive).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Span {
    /// First key, inclusive; empty for the first key of the keyspace.
    pub start: Vec<u8>,
    /// End of the range, exclusive; `None` for no end.
    pub end: Option<Vec<u8>>,
}

impl Span {
    /// Returns whether the range contains a key.
    #[must_use]
    pub fn holds(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && self.end.as_ref().is_none_or(|end| *key < end[..])
    }

    /// Returns the key, if the range can contain only one.
    #[must_use]
    pub fn only_key(&self) -> Option<&[u8]> {
        let end = self.end.as_ref()?;
        (end.strip_prefix(&self.start[..]) == Some(&[0]) && !self.start.is_empty()).then_some(&self.start)
    }

    fn covers(&self, other: &Self) -> bool {
        let ends_behind = self.end.as_ref().is_none_or(|end| other.end.as_ref().is_some_and(|other| other <= end));
        self.start <= other.start && ends_behind
    }

    /// Returns the smallest range that covers both.
    fn union(self, other: &Self) -> Self {
        let end = self.end.zip(other.end.clone()).map(|(own, other)| own.max(other));
        Self { start: self.start.min(other.start.clone()), end }
    }
}

/// Requests that a watch sends to the cluster. Implementations retry transient failures until `timeout` has passed.
pub trait Source: Clone + Send + Sync + 'static {
    /// Reads changes of a shard.
    fn changes(
        &self,
        shard: ShardId,
        request: Changes,
        timeout: Duration,
    ) -> impl Future<Output = Result<ChangesPage, Failure>> + Send;

    /// Reads a page of a shard's rows.
    fn page(&self, shard: ShardId, scan: Scan, timeout: Duration)
    -> impl Future<Output = Result<Page, Failure>> + Send;

    /// Replaces the root of a large Redis collection in a change by the whole value, which may be that of a later version. Returns `None`
    /// if the row was removed since.
    fn whole(
        &self,
        keyspace: KeyspaceId,
        change: Change,
    ) -> impl Future<Output = Result<Option<Change>, Failure>> + Send;

    /// Returns the shards of a keyspace that may contain keys of the range, according to the latest map.
    ///
    /// # Errors
    /// If the keyspace does not exist.
    fn shards(&self, keyspace: KeyspaceId, span: &Span) -> Result<Vec<ShardId>, Failure>;

    /// Returns whether a shard has handed its keys over to other shards, according to the latest map; `None` if the shard was removed.
    fn has_ended(&self, shard: ShardId) -> Option<bool>;

    /// Refreshes the map.
    fn refresh(&self) -> impl Future<Output = ()> + Send;
}

/// Event of a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A row was written or removed. Before [`Event::Ready`], the event may also be one of the current rows.
    Change(Change),
    /// All current rows were delivered, if they were requested. The following events are changes.
    Ready,
    /// Some changes since the last event are no longer stored. The current rows follow again; discard the rows received so far.
    Reset,
}

/// Starting point of a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Origin {
    /// Revision of each shard after which to start, as returned by an earlier watch; 0 for shards that are missing.
    pub positions: Option<BTreeMap<ShardId, u64>>,
    /// Starts with the current rows. If `positions` is given, too, the rows are delivered only if `positions` is empty or the changes after
    /// these positions are no longer stored; [`Event::Reset`] then precedes the rows.
    pub initial: bool,
}

/// Event that was not delivered yet.
#[derive(Debug)]
struct Queued {
    event: Event,
    /// The shard, and the position that is reached with this event.
    position: Option<(ShardId, u64)>,
}

/// Watch of a key range.
#[derive(Debug)]
pub struct Watch<S> {
    source: S,
    hub: Arc<Hub>,
    keyspace: KeyspaceId,
    span: Span,
    from: Origin,
    is_started: bool,
    /// Shards with a running task.
    watched: BTreeSet<ShardId>,
    /// Watched shards whose current rows are not complete yet.
    incomplete: BTreeSet<ShardId>,
    /// Position in each shard up to which events were delivered.
    positions: BTreeMap<ShardId, u64>,
    is_ready: bool,
    /// Whether a shard was watched to its end, so that the shards that took over its keys continue from there.
    continues: bool,
    /// Whether a shard was removed before all of its changes were read.
    has_missed: bool,
    queue: VecDeque<Queued>,
    tasks: JoinSet<()>,
    updates: (mpsc::Sender<Update>, mpsc::Receiver<Update>),
    /// Failure that has ended the watch.
    failure: Option<Failure>,
    /// `None` if the watch delivers the rows as they are stored.
    collections: Option<Collections>,
}

impl<S: Source> Watch<S> {
    /// Creates a watch. It starts with the first call of [`Watch::next`].
    pub fn new(source: S, hub: Arc<Hub>, keyspace: KeyspaceId, span: Span, from: Origin) -> Self {
        Self {
            source,
            hub,
            keyspace,
            span,
            from,
            is_started: false,
            watched: BTreeSet::new(),
            incomplete: BTreeSet::new(),
            positions: BTreeMap::new(),
            is_ready: false,
            continues: false,
            has_missed: false,
            queue: VecDeque::new(),
            tasks: JoinSet::new(),
            updates: mpsc::channel(UPDATES_MAX),
            failure: None,
            collections: None,
        }
    }

    /// Sets whether a large Redis collection is one row: see [`crate::collections`].
    #[must_use]
    pub fn hiding_pages(self, hides_pages: bool) -> Self {
        Self { collections: hides_pages.then(|| Collections::new(&self.span)), ..self }
    }

    /// Returns the position in each shard, from which another watch can continue; `None` until the current rows are complete.
    #[must_use]
    pub fn positions(&self) -> Option<&BTreeMap<ShardId, u64>> {
        let are_all = !self.watched.is_empty() && self.positions.len() == self.watched.len();
        are_all.then_some(&self.positions)
    }

    /// Returns whether the current rows were requested and are not all delivered yet.
    #[must_use]
    pub fn expects_rows(&self) -> bool {
        self.from.initial && !self.is_ready
    }

    /// Returns the next event. Cancel-safe: no event is lost.
    ///
    /// # Errors
    /// [`Failure::Refusal`] ends the watch; with [`RefusalCode::Forgotten`], changes after its starting point are no longer stored. After
    /// any other failure, call this method again: the cluster did not respond for some time, and the watch continues where it was.
    pub async fn next(&mut self) -> Result<Event, Failure> {
        loop {
            let is_delivered = match (&mut self.collections, self.queue.front_mut()) {
                (Some(collections), Some(Queued { event: Event::Change(change), .. })) => {
                    collections.prepare(&self.source, self.keyspace, change).await?
                }
                _ => true,
            };
            if let Some(Queued { event, position }) = self.queue.pop_front() {
                self.is_ready = (self.is_ready || event == Event::Ready) && event != Event::Reset;
                if let Some((shard, at)) = position {
                    self.positions.insert(shard, at);
                }
                if is_delivered {
                    return Ok(event);
                }
                continue;
            }
            if let Some(failure) = &self.failure {
                return Err(failure.clone());
            }
            if !self.is_started {
                let mut positions = self.from.positions.iter().flat_map(BTreeMap::keys);
                let is_map_old = positions.any(|shard| self.source.has_ended(*shard).is_none());
                if is_map_old {
                    self.source.refresh().await; // an unlisted shard is newer than the map, or was removed
                }
                self.is_started = true;
                self.watch_all()?;
                continue; // `watch_all` may have queued an event instead of starting tasks
            }
            if let Some(update) = self.updates.1.recv().await {
                self.take(update)?;
            }
        }
    }

    fn end<T>(&mut self, failure: Failure) -> Result<T, Failure> {
        self.tasks = JoinSet::new();
        self.failure = Some(failure.clone());
        Err(failure)
    }

    /// Returns the shards to watch now. A shard that took over keys is omitted until the shards that it replaced were watched to their end.
    ///
    /// # Errors
    /// If the changes after the starting point are no longer stored, or the keyspace does not exist.
    fn shards(&self) -> Result<Vec<ShardId>, Failure> {
        let mut shards = self.source.shards(self.keyspace, &self.span)?;
        let mut has_replaced_shards = self.watched.iter().any(|watched| !shards.contains(watched));
        let is_new = |shard: &ShardId, positions: &BTreeMap<ShardId, u64>| !positions.contains_key(shard);
        if let Some(positions) = self.from.positions.as_ref().filter(|_| !self.continues) {
            let others: Vec<ShardId> = positions.keys().copied().filter(|shard| !shards.contains(shard)).collect();
            let is_gone = others.iter().any(|shard| self.source.has_ended(*shard).is_none());
            if is_gone && shards.iter().any(|shard| is_new(shard, positions)) {
                return Err(removed_shard());
            }
            let ended = others.into_iter().filter(|shard| self.source.has_ended(*shard) == Some(true));
            let ended: Vec<ShardId> = ended.collect();
            has_replaced_shards |= !ended.is_empty();
            if has_replaced_shards {
                shards.retain(|shard| !is_new(shard, positions));
                shards.extend(ended);
            }
        } else if has_replaced_shards {
            shards.retain(|shard| self.watched.contains(shard));
        }
        Ok(shards)
    }

    /// Starts a task for each shard that has none yet.
    fn watch_all(&mut self) -> Result<(), Failure> {
        // Empty positions: an earlier watch ended before it had delivered all rows.
        if self.from.initial && self.from.positions.as_ref().is_some_and(BTreeMap::is_empty) {
            self.restart();
            return Ok(());
        }
        let shards = match self.shards() {
            Err(Failure::Refusal { code: RefusalCode::Forgotten, .. }) if self.from.initial => {
                self.restart();
                return Ok(());
            }
            Ok(shards) if shards.is_empty() && self.watched.is_empty() => {
                return self.end(Failure::refusal(RefusalCode::Malformed, "the watched range is empty"));
            }
            Ok(shards) if shards.len() > WATCHED_SHARDS_MAX => {
                let text = format!(
                    "the range touches {} shards; the limit of a watch is {WATCHED_SHARDS_MAX}: watch a smaller range",
                    shards.len()
                );
                return self.end(Failure::refusal(RefusalCode::BatchLimits, text));
            }
            Ok(shards) => shards,
            Err(failure) => return self.end(failure),
        };
        let watched_before = self.watched.len();
        for shard in shards {
            if !self.watched.insert(shard) {
                continue;
            }
            let at = self.from.positions.as_ref().map(|positions| positions.get(&shard).copied().unwrap_or(0));
            let start = match at {
                Some(at) if at > 0 || !self.continues => Start::After(at),
                _ if self.has_missed => Start::Created,
                _ if self.is_ready || self.continues => Start::Opened, // the shard took over from another one
                Some(at) => Start::After(at),
                None if self.from.initial => Start::Initial,
                None => Start::Now,
            };
            if let Start::After(at) = start {
                self.positions.insert(shard, at);
            }
            self.incomplete.insert(shard);
            let watcher = ShardWatcher {
                source: self.source.clone(),
                hub: self.hub.clone(),
                keyspace: self.keyspace,
                shard,
                span: self.span.clone(),
                skips_pages: self.collections.as_ref().is_some_and(|collections| collections.skips_pages),
                out: self.updates.0.clone(),
            };
            self.tasks.spawn(boxed(watcher.run(start)));
        }
        self.has_missed &= self.watched.len() == watched_before; // stays set until the new shards are watched
        Ok(())
    }

    fn take(&mut self, update: Update) -> Result<(), Failure> {
        match update {
            Update::Changes { shard, changes, upto } => {
                let last = changes.len();
                for (change, number) in changes.into_iter().zip(1..) {
                    let position = upto.map(|upto| (shard, if number == last { upto } else { change.version }));
                    self.queue.push_back(Queued { event: Event::Change(change), position });
                }
                if let Some(upto) = upto.filter(|_| last == 0) {
                    self.positions.insert(shard, upto);
                }
                if upto.is_some() && self.incomplete.remove(&shard) && self.incomplete.is_empty() && !self.is_ready {
                    self.queue.push_back(Queued { event: Event::Ready, position: None });
                }
                Ok(())
            }
            Update::Finished(shard) => {
                self.continues |= self.positions.contains_key(&shard); // without a position, the shard had no keys at the start
                self.unwatch(shard);
                self.watch_all()
            }
            Update::Removed(shard) => {
                self.unwatch(shard);
                if self.is_ready {
                    (self.from.positions, self.has_missed) = (None, true);
                    return self.watch_all();
                }
                if self.from.positions.is_some() && !self.from.initial {
                    return self.end(removed_shard());
                }
                self.restart();
                Ok(())
            }
            Update::Truncated(_) if self.from.initial => {
                self.restart();
                Ok(())
            }
            Update::Truncated(text) => self.end(Failure::refusal(RefusalCode::Forgotten, text)),
            Update::Retrying(failure) => Err(failure),
            Update::Failed(failure) => self.end(failure),
        }
    }

    fn unwatch(&mut self, shard: ShardId) {
        self.watched.remove(&shard);
        self.incomplete.remove(&shard);
        self.positions.remove(&shard);
    }

    fn restart(&mut self) {
        self.tasks = JoinSet::new();
        self.updates = mpsc::channel(UPDATES_MAX); // drops updates in flight, which are delivered again
        self.watched.clear();
        self.incomplete.clear();
        self.positions.clear();
        self.from.positions = None;
        (self.is_ready, self.continues, self.has_missed) = (false, false, false);
        self.is_started = false;
        self.queue.clear();
        self.collections = self.collections.take().map(|_| Collections::new(&self.span));
        if self.from.initial {
            self.queue.push_back(Queued { event: Event::Reset, position: None });
        }
    }
}

fn removed_shard() -> Failure {
    let text =
        "a watched shard was removed, and its last changes are no longer stored: read the rows and start a new watch";
    Failure::refusal(RefusalCode::Forgotten, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &[u8], end: Option<&[u8]>) -> Span {
        Span { start: start.to_vec(), end: end.map(<[u8]>::to_vec) }
    }

    #[test]
    fn span_covers_and_contains_keys() {
        let (all, some) = (Span::default(), span(b"b", Some(b"d")));
        assert!(all.covers(&some) && !some.covers(&all) && some.covers(&some) && all.covers(&all));
        assert!(!some.covers(&span(b"c", None)) && !some.covers(&span(b"a", Some(b"c"))));
        assert_eq!(some.clone().union(&span(b"c", Some(b"e"))), span(b"b", Some(b"e")));
        assert_eq!(some.clone().union(&span(b"a", None)), span(b"a", None));
        assert!(some.holds(b"b") && some.holds(b"c\xff") && !some.holds(b"d") && !some.holds(b"a"));
        assert_eq!(span(b"k", Some(b"k\0")).only_key(), Some(&b"k"[..]));
        for more in [span(b"k", Some(b"k\0\0")), span(b"", Some(b"\0")), span(b"k", None), some] {
            assert_eq!(more.only_key(), None, "{more:?}");
        }
    }

    /// Keyspace in which shard 1 has handed all keys over to shard 2. With `is_gone`, shard 1 was removed from the map.
    #[derive(Clone, Debug)]
    struct Moving {
        /// Number of requests to shard 1 that fail before one succeeds.
        failing: Arc<std::sync::atomic::AtomicU32>,
        is_gone: bool,
    }

    impl Source for Moving {
        async fn changes(&self, shard: ShardId, request: Changes, _: Duration) -> Result<ChangesPage, Failure> {
            let change = |version| Change { key: "k".into(), version, value: None, txn: None, is_expired: false };
            let page = |changes, upto, opened, is_over| Ok(ChangesPage { changes, upto, first: 0, opened, is_over });
            let count = |left: u32| left.checked_sub(1);
            let (after, order) = (request.after.unwrap_or(0), std::sync::atomic::Ordering::Relaxed);
            match shard {
                // The last change of shard 1 has version 5, and shard 2 opens at that revision.
                ShardId(1) if self.is_gone || self.failing.try_update(order, order, count).is_ok() => {
                    Err(Failure::Busy { retry_after_ms: 1, text: "it does not respond now".into() })
                }
                ShardId(1) => page(if after < 5 { vec![change(5)] } else { vec![] }, 5, 0, true),
                _ if request.after.is_none() => page(vec![], 6, 5, false),
                _ => page(if after < 6 { vec![change(6)] } else { vec![] }, 6, 5, false),
            }
        }

        async fn page(&self, _: ShardId, _: Scan, _: Duration) -> Result<Page, Failure> {
            Ok(Page { rows: vec![], next: None, revision: 6, other_revisions: vec![] })
        }

        async fn whole(&self, _: KeyspaceId, change: Change) -> Result<Option<Change>, Failure> {
            Ok(Some(change))
        }

        fn shards(&self, _: KeyspaceId, _: &Span) -> Result<Vec<ShardId>, Failure> {
            Ok(vec![ShardId(2)])
        }

        fn has_ended(&self, shard: ShardId) -> Option<bool> {
            (shard != ShardId(1) || !self.is_gone).then_some(shard == ShardId(1))
        }

        async fn refresh(&self) {}
    }

    /// Creates a watch that has received the changes of shard 1 up to revision 4, but not its last change.
    async fn behind_4(is_gone: bool, initial: bool) -> Watch<Moving> {
        let source = Moving { failing: Arc::new(2.into()), is_gone };
        let from = Origin { positions: None, initial };
        let mut watch = Watch::new(source.clone(), Arc::default(), KeyspaceId(1), Span::default(), from);
        (watch.is_started, watch.is_ready) = (true, true);
        watch.watched.insert(ShardId(1));
        let (keyspace, shard, span, out) = (KeyspaceId(1), ShardId(1), Span::default(), watch.updates.0.clone());
        let watcher = ShardWatcher { source, hub: watch.hub.clone(), keyspace, shard, span, skips_pages: false, out };
        watch.tasks.spawn(watcher.run(Start::After(4)));
        watch
    }

    async fn next_event(watch: &mut Watch<Moving>) -> Result<Event, Failure> {
        loop {
            match watch.next().await {
                Err(Failure::Busy { .. }) => {} // the watch continues
                event => return event,
            }
        }
    }

    #[tokio::test]
    async fn last_changes_of_an_unreachable_shard_are_delivered() {
        let mut watch = behind_4(false, false).await;
        for version in [5, 6] {
            let event = next_event(&mut watch).await;
            assert!(matches!(&event, Ok(Event::Change(change)) if change.version == version), "{event:?}");
        }
    }

    #[tokio::test]
    async fn removed_shard_with_unread_changes_resets_the_watch() {
        assert_eq!(next_event(&mut behind_4(true, true).await).await, Ok(Event::Reset));
        let ended = next_event(&mut behind_4(true, false).await).await;
        assert!(matches!(ended, Err(Failure::Refusal { code: RefusalCode::Forgotten, .. })), "{ended:?}");
    }

    /// The first token names a removed shard. The second comes from a watch that ended before all rows were received.
    #[tokio::test]
    async fn unusable_token_resets_the_watch() {
        for positions in [BTreeMap::from([(ShardId(1), 4)]), BTreeMap::new()] {
            let source = Moving { failing: Arc::default(), is_gone: true };
            let from = Origin { positions: Some(positions), initial: true };
            let mut watch = Watch::new(source, Arc::default(), KeyspaceId(1), Span::default(), from);
            for (expected, expects_rows) in [(Event::Reset, true), (Event::Ready, false)] {
                let event = tokio::time::timeout(Duration::from_secs(10), next_event(&mut watch)).await;
                assert_eq!((event, watch.expects_rows()), (Ok(Ok(expected)), expects_rows));
            }
        }
    }
}

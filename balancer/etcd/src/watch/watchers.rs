//! The watchers of a stream: which events each one receives, and which part of the history is read next. Pure.

use super::feed::Batch;
use crate::call::bounded;
use crate::messages::{Event, WatchCreateRequest};
use bytes::Bytes;
use shkv_proto::etcd::Keys;
use std::collections::{BTreeMap, BTreeSet};

struct Watcher {
    request: WatchCreateRequest,
    /// It has received, or does not want, the events up to and including this revision. The cursor of the stream counts
    /// instead if it is higher, unless the watcher lags.
    through: i64,
    /// Whether it has received no events since the last interval of progress notifications.
    is_idle: bool,
}

impl Watcher {
    fn keys(&self) -> Keys<'_> {
        Keys { key: &self.request.key, end: &self.request.range_end }
    }

    /// Returns a prefix that all its keys have.
    fn prefix(&self) -> &[u8] {
        let Keys { key, end } = self.keys();
        match end {
            [] => key,
            [0] => &[],
            end => &key[..key.iter().zip(end).take_while(|(first, last)| first == last).count()],
        }
    }
}

/// A read of the history, for all lagging watchers that can use it.
#[derive(Clone, Debug)]
pub(super) struct Scan {
    /// It reads the events above this revision.
    pub(super) after: i64,
    start: Bytes,
    /// The exclusive end of its keys; `None` if they are unbounded.
    end: Option<Vec<u8>>,
}

impl Scan {
    /// Returns a range that includes the keys of its watchers.
    pub(super) fn keys(&self) -> Keys<'_> {
        bounded(&self.start, self.end.as_deref().unwrap_or(Keys::ALL.end))
    }

    fn covers(&self, keys: Keys<'_>) -> bool {
        let ends_within = |end: &Vec<u8>| keys.upper().is_some_and(|upper| upper <= *end);
        *self.start <= *keys.key && self.end.as_ref().is_none_or(ends_within)
    }
}

/// The watchers for which a batch is meant.
#[derive(Clone, Copy)]
pub(super) enum Audience<'a> {
    /// The watchers that follow the feed.
    Current,
    /// The lagging watchers. A batch of a scan has only the keys of that scan.
    Lagging(Option<&'a Scan>),
}

/// The watchers with a common prefix, and the events of a batch with that prefix.
pub(super) struct Match<'a> {
    pub(super) ids: Vec<i64>,
    pub(super) events: Vec<&'a Event>,
}

/// The watchers of a stream. A batch of the feed costs nothing for those whose keys it does not change.
///
/// Lagging watchers share passes over the history, from the lowest revision upwards. A watcher joins a pass when that
/// reaches its revision. If the pass is beyond it, it waits for the next one.
///
/// # Invariants
/// * A watcher receives whole revisions, in order and once.
/// * A watcher lags exactly if it has yet to receive events up to `cursor`.
#[derive(Default)]
pub(super) struct Watchers {
    all: BTreeMap<i64, Watcher>,
    /// The ids by the length of their prefix, and by that prefix.
    by_prefix: BTreeMap<usize, BTreeMap<Vec<u8>, BTreeSet<i64>>>,
    lagging: BTreeSet<i64>,
    /// The revision up to which the stream has processed the feed.
    cursor: i64,
    /// The revision that the current pass has reached.
    scanned: i64,
    /// The revision at which it ends, so that watchers that never catch up do not starve the others.
    pass_end: i64,
}

impl Watchers {
    pub(super) fn new(cursor: i64) -> Self {
        Self { cursor, ..Self::default() }
    }

    pub(super) fn cursor(&self) -> i64 {
        self.cursor
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn request(&self, id: i64) -> Option<&WatchCreateRequest> {
        self.all.get(&id).map(|watcher| &watcher.request)
    }

    /// Adds a watcher that wants the events above `through`.
    pub(super) fn insert(&mut self, id: i64, request: WatchCreateRequest, through: i64) {
        let watcher = Watcher { request, through, is_idle: true };
        let prefix = watcher.prefix();
        self.by_prefix.entry(prefix.len()).or_default().entry(prefix.to_vec()).or_default().insert(id);
        self.lagging.extend((through < self.cursor).then_some(id));
        self.all.insert(id, watcher);
    }

    /// Removes a watcher. Returns whether it has existed.
    pub(super) fn remove(&mut self, id: i64) -> bool {
        let Some(watcher) = self.all.remove(&id) else { return false };
        self.lagging.remove(&id);
        let prefix = watcher.prefix();
        let prefixes = self.by_prefix.get_mut(&prefix.len()).expect("`insert` has added it");
        let ids = prefixes.get_mut(prefix).expect("`insert` has added it");
        ids.remove(&id);
        if ids.is_empty() {
            prefixes.remove(prefix);
        }
        if prefixes.is_empty() {
            self.by_prefix.remove(&prefix.len());
        }
        true
    }

    /// Returns the watchers that may want events of a batch, each once.
    pub(super) fn matches<'a>(&self, batch: &'a Batch) -> Vec<Match<'a>> {
        let mut matches = BTreeMap::new();
        for event in &batch.events {
            let key = event.kv.as_ref().map_or(&[][..], |kv| &kv.key);
            for (&length, prefixes) in self.by_prefix.range(..=key.len()) {
                let Some(ids) = prefixes.get(&key[..length]) else { continue };
                let first = || Match { ids: ids.iter().copied().collect(), events: vec![] };
                matches.entry(&key[..length]).or_insert_with(first).events.push(event);
            }
        }
        matches.into_values().collect()
    }

    /// Returns the revision above which a watcher takes the events of a batch; `None` if that would skip a revision.
    fn position(&self, id: i64, batch: &Batch, audience: Audience<'_>) -> Option<i64> {
        let watcher = self.all.get(&id)?;
        let through = match (audience, self.lagging.contains(&id)) {
            (Audience::Current, false) => watcher.through.max(self.cursor),
            (Audience::Lagging(scan), true) if scan.is_none_or(|scan| scan.covers(watcher.keys())) => watcher.through,
            (Audience::Current | Audience::Lagging(_), _) => return None,
        };
        (batch.after..batch.through).contains(&through).then_some(through)
    }

    /// Copies the events of a match that a watcher wants. [`Watchers::advance`] must follow.
    pub(super) fn take(&mut self, id: i64, events: &[&Event], batch: &Batch, audience: Audience<'_>) -> Vec<Event> {
        let Some(through) = self.position(id, batch, audience) else { return vec![] };
        let watcher = self.all.get_mut(&id).expect("it has a position");
        let is_wanted = |event: &&&Event| {
            event.kv.as_ref().is_some_and(|kv| kv.mod_revision > through && watcher.keys().contains(&kv.key))
                && !watcher.request.filters.contains(&event.kind)
        };
        let convert = |event: &&Event| Event {
            kind: event.kind,
            kv: event.kv.clone(),
            prev_kv: event.prev_kv.as_ref().filter(|_| watcher.request.prev_kv).cloned(),
        };
        let events: Vec<_> = events.iter().filter(is_wanted).map(convert).collect();
        watcher.is_idle &= events.is_empty();
        events
    }

    /// Records that the audience of a batch has received its events.
    pub(super) fn advance(&mut self, batch: &Batch, audience: Audience<'_>) {
        let Audience::Lagging(scan) = audience else { return self.advance_cursor(batch) };
        let served: Vec<i64> =
            self.lagging.iter().copied().filter(|id| self.position(*id, batch, audience).is_some()).collect();
        for id in served {
            self.all.get_mut(&id).expect("it has a position").through = batch.through;
            if batch.through >= self.cursor {
                self.lagging.remove(&id);
            }
        }
        if scan.is_some() {
            self.scanned = batch.through;
        }
    }

    fn advance_cursor(&mut self, batch: &Batch) {
        // The stream has missed batches.
        if batch.after > self.cursor {
            for (&id, watcher) in &mut self.all {
                if watcher.through < batch.after && self.lagging.insert(id) {
                    watcher.through = watcher.through.max(self.cursor);
                }
            }
        }
        self.cursor = self.cursor.max(batch.through);
    }

    fn lagging(&self) -> impl Iterator<Item = (i64, &Watcher)> {
        self.lagging.iter().map(|id| (*id, &self.all[id]))
    }

    /// Returns the next read of the history, if a watcher lags. Only with `may_rewind` does it read revisions again.
    pub(super) fn next_scan(&mut self, may_rewind: bool) -> Option<Scan> {
        let positions = || self.lagging().map(|(_, watcher)| watcher.through);
        let lowest = positions().min()?;
        let ahead = positions().filter(|through| *through >= self.scanned).min();
        let after = match ahead {
            Some(ahead) if ahead < self.pass_end => ahead,
            Some(_) | None if lowest < self.scanned && !may_rewind => return None,
            Some(_) | None => {
                self.pass_end = self.cursor;
                lowest
            }
        };
        self.scanned = after;
        let members = || self.lagging().map(|(_, watcher)| watcher).filter(|watcher| watcher.through >= after);
        let start = members().map(|watcher| &watcher.request.key).min()?.clone();
        let end = members().try_fold(vec![], |end, watcher| Some(watcher.keys().upper()?.max(end)));
        Some(Scan { after, start, end })
    }

    pub(super) fn has_lagging(&self) -> bool {
        !self.lagging.is_empty()
    }

    /// Returns the lagging watchers that need the first revision of a scan, or another one below `compacted`.
    pub(super) fn compacted(&self, scan: &Scan, compacted: i64) -> Vec<i64> {
        let is_lost = |watcher: &Watcher| watcher.through <= scan.after || watcher.through + 1 < compacted;
        self.lagging().filter(|(_, watcher)| is_lost(watcher)).map(|(id, _)| id).collect()
    }

    /// Returns whether all watchers are at exactly the cursor.
    pub(super) fn are_at_cursor(&self) -> bool {
        !self.has_lagging() && self.all.values().all(|watcher| watcher.through <= self.cursor)
    }

    /// Returns the watchers at the cursor that want progress notifications, and have had no events since the last call.
    pub(super) fn take_idle(&mut self) -> Vec<i64> {
        let mut idle = Vec::new();
        for (id, watcher) in &mut self.all {
            let is_at_cursor = watcher.through <= self.cursor && !self.lagging.contains(id);
            if std::mem::replace(&mut watcher.is_idle, true) && watcher.request.progress_notify && is_at_cursor {
                idle.push(*id);
            }
        }
        idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::KeyValue;
    use proptest::prelude::*;

    /// A stream, and a history with one event in each revision.
    #[derive(Default)]
    struct Model {
        watchers: Watchers,
        history: Vec<Bytes>,
        received: BTreeMap<i64, Vec<i64>>,
    }

    impl Model {
        fn watch(&mut self, id: i64, keys: (Vec<u8>, Vec<u8>), through: i64) {
            let request = WatchCreateRequest { key: keys.0.into(), range_end: keys.1.into(), ..Default::default() };
            self.watchers.insert(id, request, through);
        }

        fn batch(&self, keys: Keys<'_>, after: i64, length: i64) -> Batch {
            let through = (after + length).min(self.history.len() as i64);
            let kv = |at: i64| KeyValue {
                key: self.history[at as usize - 1].clone(),
                mod_revision: at,
                ..Default::default()
            };
            let kvs = (after + 1..=through).map(kv).filter(|kv| keys.contains(&kv.key));
            let events = kvs.map(|kv| Event { kv: Some(kv), ..Event::default() }).collect();
            Batch { after, through, compacted: 0, events }
        }

        fn deliver(&mut self, batch: &Batch, audience: Audience<'_>) {
            for Match { ids, events } in self.watchers.matches(batch) {
                for id in ids {
                    let taken = self.watchers.take(id, &events, batch, audience);
                    self.received.entry(id).or_default().extend(taken.iter().map(Event::revision));
                }
            }
            self.watchers.advance(batch, audience);
        }

        fn feed(&mut self, after: i64, length: i64) {
            self.deliver(&self.batch(Keys::ALL, after.min(self.history.len() as i64), length), Audience::Current);
        }

        fn complete(&mut self, scan: &Scan, length: i64) {
            self.deliver(&self.batch(scan.keys(), scan.after, length), Audience::Lagging(Some(scan)));
        }
    }

    #[test]
    fn watchers_that_resume_one_by_one_share_two_passes() {
        let history = (1..=100).map(|number| format!("key/{number}").into()).collect();
        let mut model = Model { watchers: Watchers::new(100), history, ..Model::default() };
        let mut pages = 0;
        for id in 1..=3_000 {
            model.watch(id, (format!("key/{id}").into(), vec![]), 0);
            while let Some(scan) = model.watchers.next_scan(id == 3_000) {
                model.complete(&scan, 10);
                pages += 1;
            }
        }
        assert_eq!(pages, 20);
        assert!(model.watchers.are_at_cursor());
        assert!((1..=100).all(|id| model.received[&id] == [id]));
    }

    #[test]
    fn watcher_that_never_catches_up_starves_no_other() {
        let mut model = Model { watchers: Watchers::new(50), history: vec!["a".into(); 1_000], ..Model::default() };
        model.watch(1, (b"a".into(), vec![]), 10);
        for round in 0..20 {
            let scan = model.watchers.next_scan(true).unwrap();
            model.feed(model.watchers.cursor(), 20);
            model.complete(&scan, 10);
            if round == 0 {
                model.watch(2, (b"a".into(), vec![]), 0);
            }
        }
        assert!(model.received[&2].len() > 100, "{:?}", model.received);
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(prop_oneof![Just(0), Just(b'a'), Just(b'b'), Just(0xfe)], 1..4)
    }

    proptest! {
        #[test]
        fn each_watcher_receives_its_events_once_and_in_order(
            history in proptest::collection::vec(key(), 60),
            steps in proptest::collection::vec((0..6, key(), proptest::option::of(key()), 0..70_i64), 0..80),
        ) {
            let history: Vec<Bytes> = history.into_iter().map(Bytes::from).collect();
            let mut model = Model { history: history.clone(), ..Model::default() };
            let mut expected = BTreeMap::new();
            let mut in_flight = None;
            for (id, (step, key, end, number)) in (0..).zip(steps) {
                let end = end.unwrap_or_default();
                let keys = Keys { key: &key, end: &end };
                let cursor = model.watchers.cursor();
                match step {
                    0 | 1 if keys.contains(&key) => {
                        let wanted = (number + 1..=60).filter(|at| keys.contains(&history[*at as usize - 1]));
                        expected.insert(id, Vec::from_iter(wanted));
                        model.watch(id, (key, end), number);
                    }
                    2 => model.feed((cursor + number % 5 - 2).max(0), number % 7),
                    3 => model.deliver(&model.batch(Keys::ALL, number.min(cursor), 3), Audience::Lagging(None)),
                    4 => prop_assert_eq!(model.watchers.remove(number), expected.remove(&number).is_some()),
                    _ => match in_flight.take() {
                        Some(scan) => model.complete(&scan, 1 + number % 9),
                        None => in_flight = model.watchers.next_scan(number % 2 == 0),
                    },
                }
            }
            model.feed(model.watchers.cursor(), 60);
            while let Some(scan) = model.watchers.next_scan(true) {
                model.complete(&scan, 7);
            }
            for (id, revisions) in expected {
                prop_assert_eq!(model.received.remove(&id).unwrap_or_default(), revisions);
                model.watchers.remove(id);
            }
            prop_assert!(model.watchers.by_prefix.is_empty());
        }
    }
}

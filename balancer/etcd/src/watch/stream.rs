//! A watch stream with its watchers. One task sends all its responses, so they have one order.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for progress notifications")]

use super::feed::{self, Batch, History, Update};
use crate::call::{Call, bounded, is_empty};
use crate::messages::{Event, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::status::Status;
use crate::transport::{Inbox, Outbox};
use prost::Message;
use shkv_net::platform::{FAULT_ETCD_PROGRESS_EARLY, has_fault};
use shkv_proto::etcd::Keys;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

/// Interval of the notifications that `progress_notify` requests; the one that Kubernetes' installers set for etcd.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);
/// Maximum number of watchers of a stream.
const WATCHERS_MAX: usize = 100_000;
/// Size above which a response is split, for a watcher that accepts fragments.
const FRAGMENT_BYTES: usize = 1 << 20;
/// The id in a response that is for all watchers, or for none.
const NO_WATCHER: i64 = -1;

struct Watcher {
    request: WatchCreateRequest,
    /// It has received, or does not want, the events up to and including this revision.
    through: i64,
    /// Whether it has received no events since the last interval of progress notifications.
    is_idle: bool,
}

impl Watcher {
    /// Takes its events from a batch, unless that would skip a revision.
    fn take_events(&mut self, batch: &Batch) -> Vec<Event> {
        if !(batch.after..batch.through).contains(&self.through) {
            return vec![];
        }
        let WatchCreateRequest { key, range_end, filters, prev_kv, .. } = &self.request;
        let keys = Keys { key, end: range_end };
        let is_wanted = |event: &&Event| {
            event.kv.as_ref().is_some_and(|kv| kv.mod_revision > self.through && keys.contains(&kv.key))
                && !filters.contains(&event.kind)
        };
        let convert = |event: &Event| Event {
            kind: event.kind,
            kv: event.kv.clone(),
            prev_kv: event.prev_kv.as_ref().filter(|_| *prev_kv).cloned(),
        };
        let events: Vec<_> = batch.events.iter().filter(is_wanted).map(convert).collect();
        self.through = batch.through;
        self.is_idle &= events.is_empty();
        events
    }
}

/// The state of a stream.
///
/// # Invariants
/// * A watcher receives whole revisions, in order and once.
/// * Progress to a revision is reported only for watchers that are at exactly that revision. A client resumes after it,
///   so it would otherwise lose or repeat events.
struct Stream<'a> {
    call: &'a Call,
    outbox: &'a Outbox,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    /// The feed's next batch starts at this revision or earlier, so a watcher below it must read the history.
    cursor: i64,
    /// The watcher that has last read the history. They take turns.
    caught_up_last: i64,
    /// The revision that the response to a pending progress request must reach.
    progress_min: Option<i64>,
}

/// Answers a `Watch` call. With `needs_leader`, it ends if the shard is unavailable.
pub(crate) async fn serve(call: &Call, needs_leader: bool, mut inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let stop = call.shard.server.store.process().stop.child_token();
    // Subscribes first, so that every batch that the stream has missed is below its cursor.
    let mut updates = feed::subscribe(&call.shard);
    let cursor = call.shard.revision().await?;
    let mut stream =
        Stream { call, outbox, watchers: BTreeMap::new(), next_id: 0, cursor, caught_up_last: 0, progress_min: None };
    let mut ticks = interval_at(Instant::now() + PROGRESS_EVERY, PROGRESS_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // A client that has sent its last request still receives events.
    let mut has_requests = true;
    loop {
        let lagging = stream.next_lagging();
        tokio::select! { // all arms are cancel-safe
            biased;
            () = stop.cancelled() => return Err(Status::STOPPED),
            () = outbox.closed() => return Ok(()),
            _ = ticks.tick() => stream.notify_idle().await?,
            request = inbox.next(), if has_requests => match request? {
                Some(request) => stream.handle(request).await?,
                None => has_requests = false,
            },
            update = updates.recv() => match update {
                Ok(Update::Events(batch)) => stream.deliver(&batch).await?,
                Ok(Update::NoLeader) if needs_leader => return Err(Status::NO_LEADER),
                Ok(Update::NoLeader) | Err(RecvError::Lagged(_)) => {} // the next batch shows what was missed
                Err(RecvError::Closed) => return Err(Status::LEADER_CHANGED),
            },
            () = std::future::ready(()), if lagging.is_some() => {}
        }
        if let Some(id) = lagging {
            stream.catch_up(id).await?;
        }
        stream.answer_progress().await?;
    }
}

impl Stream<'_> {
    async fn send(&self, revision: i64, response: WatchResponse) -> Result<(), Status> {
        self.call.check_valid()?;
        self.outbox.send(WatchResponse { header: self.call.header(revision), ..response }).await
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        if let Some(request) = request.create_request {
            self.create(request).await?;
        } else if let Some(request) = request.cancel_request {
            if self.watchers.remove(&request.watch_id).is_some() {
                let canceled = WatchResponse { watch_id: request.watch_id, canceled: true, ..WatchResponse::default() };
                self.send(self.cursor, canceled).await?;
            }
        } else if request.progress_request.is_some() && !self.watchers.is_empty() {
            self.progress_min = Some(self.call.shard.revision().await?);
        }
        Ok(())
    }

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        if request.key.is_empty() {
            request.key = "\0".into();
        }
        let revision = self.call.shard.revision().await?;
        let created = WatchResponse { watch_id: NO_WATCHER, created: true, ..WatchResponse::default() };
        if let Some(reason) = self.refusal(&request) {
            return self
                .send(revision, WatchResponse { canceled: true, cancel_reason: reason.into(), ..created })
                .await;
        }
        let mut watch_id = request.watch_id;
        if watch_id == 0 {
            watch_id = (self.next_id..).find(|id| !self.watchers.contains_key(id)).unwrap_or_default();
            self.next_id = watch_id + 1;
        }
        let through = if request.start_revision > 0 { request.start_revision - 1 } else { revision };
        self.watchers.insert(watch_id, Watcher { request, through, is_idle: true });
        self.send(revision, WatchResponse { watch_id, ..created }).await?;
        // A compaction is not noticed by a watcher that receives its events from the feed.
        if through < revision { self.catch_up(watch_id).await } else { Ok(()) }
    }

    /// Returns why a watcher cannot be created, in etcd's words.
    fn refusal(&self, request: &WatchCreateRequest) -> Option<&'static str> {
        let keys = Keys { key: &request.key, end: &request.range_end };
        match () {
            () if self.call.check(keys, false).is_err() => {
                Some("rpc error: code = PermissionDenied desc = etcdserver: permission denied")
            }
            () if request.start_revision < 0 => Some("etcdserver: mvcc: required revision has been compacted"),
            () if is_empty(keys) => Some("mvcc: watcher range is empty"),
            () if request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) => {
                Some("mvcc: duplicate watch ID provided on the WatchStream")
            }
            () if self.watchers.len() >= WATCHERS_MAX => Some("shkv: the stream has too many watchers"),
            () => None,
        }
    }

    /// Sends the events of a new batch to the watchers that are not behind it.
    async fn deliver(&mut self, batch: &Batch) -> Result<(), Status> {
        self.cursor = self.cursor.max(batch.through);
        if has_fault(FAULT_ETCD_PROGRESS_EARLY) && self.progress_min.take().is_some() {
            self.send(self.cursor, WatchResponse { watch_id: NO_WATCHER, ..WatchResponse::default() }).await?;
        }
        // One watcher at a time, so that only the events of one are copied.
        let mut unserved = i64::MIN..;
        loop {
            let take = |(id, watcher): (&i64, &mut Watcher)| {
                Some((*id, watcher.take_events(batch))).filter(|(_, events)| !events.is_empty())
            };
            let Some((id, events)) = self.watchers.range_mut(unserved).find_map(take) else { return Ok(()) };
            self.send_events(id, batch.through, events).await?;
            let Some(next) = id.checked_add(1) else { return Ok(()) };
            unserved = next..;
        }
    }

    fn next_lagging(&self) -> Option<i64> {
        let in_turn = self.watchers.range(self.caught_up_last..).skip(1).chain(&self.watchers);
        in_turn.filter(|(_, watcher)| watcher.through < self.cursor).map(|(id, _)| *id).next()
    }

    /// Sends the next events of the history to a watcher, or cancels it if they are compacted.
    async fn catch_up(&mut self, id: i64) -> Result<(), Status> {
        self.caught_up_last = id;
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(()) };
        let keys = bounded(&watcher.request.key, &watcher.request.range_end);
        match feed::read(&self.call.shard, keys, watcher.through, false).await? {
            History::Events(mut batch) if batch.after.saturating_add(1) >= batch.compacted => {
                // The state before the compacted revision is compacted. Kubernetes lists again when it is missing.
                let compacted = batch.events.iter_mut().take_while(|event| event.revision() == batch.compacted);
                compacted.for_each(|event| event.prev_kv = None);
                let events = watcher.take_events(&batch);
                self.send_events(id, batch.through, events).await
            }
            History::Events(Batch { compacted, .. }) | History::Trimmed(compacted) => {
                self.watchers.remove(&id);
                let canceled = WatchResponse { watch_id: id, canceled: true, ..WatchResponse::default() };
                self.send(self.cursor, WatchResponse { compact_revision: compacted, ..canceled }).await
            }
        }
    }

    async fn send_events(&self, watch_id: i64, revision: i64, mut events: Vec<Event>) -> Result<(), Status> {
        let accepts_fragments = self.watchers.get(&watch_id).is_some_and(|watcher| watcher.request.fragment);
        while !events.is_empty() {
            let mut bytes = 0;
            let overflows = |event: &Event| {
                bytes += event.encoded_len();
                bytes > FRAGMENT_BYTES
            };
            let count = accepts_fragments.then(|| events.iter().position(overflows)).flatten();
            let rest = events.split_off(count.map_or(events.len(), |count| count.max(1)));
            let response = WatchResponse { watch_id, events, fragment: !rest.is_empty(), ..WatchResponse::default() };
            self.send(revision, response).await?;
            events = rest;
        }
        Ok(())
    }

    /// Reports progress to each watcher that has requested it, and has had no events during the last interval.
    async fn notify_idle(&mut self) -> Result<(), Status> {
        self.call.check_valid()?;
        for (&watch_id, watcher) in &self.watchers {
            if watcher.request.progress_notify && watcher.is_idle && watcher.through == self.cursor {
                self.send(self.cursor, WatchResponse { watch_id, ..WatchResponse::default() }).await?;
            }
        }
        self.watchers.values_mut().for_each(|watcher| watcher.is_idle = true);
        Ok(())
    }

    /// Answers a pending progress request once all watchers are at the same recent revision.
    async fn answer_progress(&mut self) -> Result<(), Status> {
        let is_ready = |revision: &mut i64| {
            *revision <= self.cursor && self.watchers.values().all(|watcher| watcher.through == self.cursor)
        };
        if self.progress_min.take_if(is_ready).is_some() {
            self.send(self.cursor, WatchResponse { watch_id: NO_WATCHER, ..WatchResponse::default() }).await?;
        }
        Ok(())
    }
}

//! A watch stream. One task sends all its responses, so they have one order. Other tasks read the shard for it, so that
//! no read delays the events of the feed.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for progress notifications and pauses")]

use super::feed::{self, BATCHES_MAX, Batch, History, Update};
use super::watchers::{Audience, Match, Scan, Watchers};
use crate::call::{Call, is_empty};
use crate::messages::{Event, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::outbox::Outbox;
use crate::status::Status;
use crate::transport::Inbox;
use futures_util::FutureExt;
use prost::Message;
use shkv_net::platform::{FAULT_ETCD_PROGRESS_EARLY, has_fault};
use shkv_net::task::boxed;
use shkv_proto::etcd::{EtcdQuery, Keys};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};
use tokio_util::task::AbortOnDropHandle;

/// Interval of the notifications that `progress_notify` requests; the one that Kubernetes' installers set for etcd.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);
/// Pause before the history is read again. Clients resume their watchers one by one, and the next pass serves them all.
const REWIND_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of watchers of a stream.
const WATCHERS_MAX: usize = 100_000;
/// Maximum number of requests that wait for the current revision.
const WAITING_MAX: usize = 64;
/// Size above which a response is split, for a watcher that accepts fragments.
const FRAGMENT_BYTES: usize = 1 << 20;
/// The id in a response that is for all watchers, or for none.
const NO_WATCHER: i64 = -1;

/// An optional read of the shard in flight.
type Read<T> = Option<AbortOnDropHandle<Result<T, Status>>>;

/// Waits for the result of a read, or forever without one. Cancel-safe.
async fn finished<T>(read: &mut Read<T>) -> Result<T, Status> {
    let Some(task) = read else { return std::future::pending().await };
    let result = task.await;
    *read = None;
    result.unwrap_or(Err(Status::STOPPED))
}

/// The revisions of the keyspace, for the first waiting requests.
#[derive(Clone, Copy)]
struct Revisions {
    current: i64,
    compacted: i64,
    /// Number of requests that had arrived before the read.
    requests: usize,
}

/// The state of a stream.
///
/// # Invariants
/// * Requests are handled in order.
/// * Progress to a revision is reported only for watchers that are at exactly that revision. A client resumes after it,
///   so it would otherwise lose or repeat events.
struct Stream<'a> {
    call: &'a Call,
    outbox: &'a Outbox,
    watchers: Watchers,
    next_id: i64,
    waiting: VecDeque<WatchRequest>,
    revisions: Read<Revisions>,
    history: Read<(Scan, History)>,
    /// The last batches of the feed since `history` has started. They close the gap between its end and the cursor.
    recent: VecDeque<Arc<Batch>>,
    /// When the history may be read again.
    rewind_at: Instant,
    /// Whether all lagging watchers wait for that.
    awaits_rewind: bool,
    /// The revision that the response to a pending progress request must reach.
    progress_min: Option<i64>,
}

/// Answers a `Watch` call. With `needs_leader`, it ends if the shard is unavailable.
pub(crate) async fn serve(call: &Call, needs_leader: bool, mut inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let stop = call.shard.server.store.process().stop.child_token();
    // Subscribes first, so that every batch that the stream has missed is below its cursor.
    let mut updates = feed::subscribe(&call.shard);
    let mut stream = Stream {
        call,
        outbox,
        watchers: Watchers::new(call.shard.revision().await?),
        next_id: 0,
        waiting: VecDeque::new(),
        revisions: None,
        history: None,
        recent: VecDeque::new(),
        rewind_at: Instant::now(),
        awaits_rewind: false,
        progress_min: None,
    };
    let mut ticks = interval_at(Instant::now() + PROGRESS_EVERY, PROGRESS_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // A client that has sent its last request still receives events.
    let mut has_requests = true;
    loop {
        let mut update = None;
        tokio::select! { // all arms are cancel-safe
            biased;
            () = stop.cancelled() => return Err(Status::STOPPED),
            () = outbox.closed() => return Ok(()),
            _ = ticks.tick() => stream.notify_idle().await?,
            revisions = finished(&mut stream.revisions) => stream.handle_waiting(revisions?).await?,
            read = finished(&mut stream.history) => {
                let (scan, history) = read?;
                stream.catch_up(&scan, history).await?;
            }
            () = sleep_until(stream.rewind_at), if stream.awaits_rewind => stream.awaits_rewind = false,
            request = inbox.next(), if has_requests && stream.waiting.len() < WAITING_MAX => match request? {
                Some(request) => stream.receive(request).await?,
                None => has_requests = false,
            },
            received = updates.recv() => update = Some(received),
        }
        // Also after each other step, so that a burst of requests delays no events.
        match update.or_else(|| updates.recv().now_or_never()) {
            Some(Ok(Update::Events(batch))) => stream.follow(batch).await?,
            Some(Ok(Update::NoLeader)) if needs_leader => return Err(Status::NO_LEADER),
            Some(Ok(Update::NoLeader) | Err(RecvError::Lagged(_))) | None => {} // the next batch shows what was missed
            Some(Err(RecvError::Closed)) => return Err(Status::LEADER_CHANGED),
        }
        stream.start_reads();
        stream.answer_progress().await?;
    }
}

impl Stream<'_> {
    async fn send(&self, revision: i64, response: WatchResponse) -> Result<(), Status> {
        self.call.check_valid()?;
        let response = WatchResponse { header: self.call.header(revision), ..response };
        self.outbox.send_events(response, &self.call.shard.server.event_encodings).await
    }

    /// Reports that a watcher is at the cursor.
    async fn send_progress(&self, watch_id: i64) -> Result<(), Status> {
        self.send(self.watchers.cursor(), WatchResponse { watch_id, ..WatchResponse::default() }).await
    }

    fn start_reads(&mut self) {
        let shard = &self.call.shard;
        let tasks = &shard.server.store.process().tasks;
        if self.revisions.is_none() && !self.waiting.is_empty() {
            let shard = shard.clone();
            let requests = self.waiting.len();
            self.revisions = Some(AbortOnDropHandle::new(tasks.spawn(boxed(async move {
                let (status, _) = shard.read(EtcdQuery::Status).await?;
                Ok(Revisions { current: status.revision, compacted: status.compacted, requests })
            }))));
        }
        if self.history.is_none() && !self.awaits_rewind && self.watchers.has_lagging() {
            let scan = self.watchers.next_scan(Instant::now() >= self.rewind_at);
            self.awaits_rewind = scan.is_none();
            let Some(scan) = scan else { return };
            let shard = shard.clone();
            self.history = Some(AbortOnDropHandle::new(tasks.spawn(boxed(async move {
                let history = feed::read(&shard, scan.keys(), scan.after, false).await?;
                Ok((scan, history))
            }))));
        }
    }

    /// Handles a request, or queues it until the current revision has been read.
    async fn receive(&mut self, request: WatchRequest) -> Result<(), Status> {
        let cursor = self.watchers.cursor();
        // A watcher that starts in the past learns of a compaction when it reads the history.
        let needs_revisions = match &request.create_request {
            Some(create) => !(1..=cursor).contains(&create.start_revision),
            None => request.cancel_request.is_none(),
        };
        if needs_revisions || !self.waiting.is_empty() {
            self.waiting.push_back(request);
            return Ok(());
        }
        self.handle(request, Revisions { current: cursor, compacted: 0, requests: 0 }).await
    }

    async fn handle_waiting(&mut self, revisions: Revisions) -> Result<(), Status> {
        let later = self.waiting.split_off(revisions.requests);
        for request in std::mem::replace(&mut self.waiting, later) {
            self.handle(request, revisions).await?;
        }
        Ok(())
    }

    async fn handle(&mut self, request: WatchRequest, revisions: Revisions) -> Result<(), Status> {
        if let Some(request) = request.create_request {
            self.create(request, revisions).await?;
        } else if let Some(request) = request.cancel_request {
            self.cancel(request.watch_id, 0).await?;
        } else if request.progress_request.is_some() && self.watchers.len() > 0 {
            self.progress_min = Some(revisions.current);
        }
        Ok(())
    }

    async fn create(&mut self, mut request: WatchCreateRequest, revisions: Revisions) -> Result<(), Status> {
        if request.key.is_empty() {
            request.key = "\0".into();
        }
        let revision = revisions.current.max(self.watchers.cursor());
        let created = WatchResponse { watch_id: NO_WATCHER, created: true, ..WatchResponse::default() };
        if let Some(reason) = self.refusal(&request) {
            return self
                .send(revision, WatchResponse { canceled: true, cancel_reason: reason.into(), ..created })
                .await;
        }
        let mut watch_id = request.watch_id;
        if watch_id == 0 {
            watch_id = (self.next_id..).find(|id| self.watchers.request(*id).is_none()).unwrap_or_default();
            self.next_id = watch_id + 1;
        }
        let through = if request.start_revision > 0 { request.start_revision - 1 } else { revision };
        self.watchers.insert(watch_id, request, through);
        self.send(revision, WatchResponse { watch_id, ..created }).await?;
        // A watcher that receives its events from the feed would not notice the compaction.
        if through + 1 < revisions.compacted { self.cancel(watch_id, revisions.compacted).await } else { Ok(()) }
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
            () if request.watch_id != 0 && self.watchers.request(request.watch_id).is_some() => {
                Some("mvcc: duplicate watch ID provided on the WatchStream")
            }
            () if self.watchers.len() >= WATCHERS_MAX => Some("shkv: the stream has too many watchers"),
            () => None,
        }
    }

    /// Ends a watcher, if it exists. `compact_revision` is 0 unless a compaction is the reason.
    async fn cancel(&mut self, watch_id: i64, compact_revision: i64) -> Result<(), Status> {
        if !self.watchers.remove(watch_id) {
            return Ok(());
        }
        if self.watchers.len() == 0 {
            self.progress_min = None; // progress would claim that the client has events that were never sent
        }
        let canceled = WatchResponse { watch_id, canceled: true, compact_revision, ..WatchResponse::default() };
        self.send(self.watchers.cursor(), canceled).await
    }

    /// Handles a batch of the feed.
    async fn follow(&mut self, batch: Arc<Batch>) -> Result<(), Status> {
        if has_fault(FAULT_ETCD_PROGRESS_EARLY) && self.progress_min.take().is_some() {
            self.send(batch.through, WatchResponse { watch_id: NO_WATCHER, ..WatchResponse::default() }).await?;
        }
        self.deliver(&batch, Audience::Current).await?;
        if self.history.is_some() {
            self.recent.push_back(batch);
            self.recent.drain(..self.recent.len().saturating_sub(BATCHES_MAX));
        }
        Ok(())
    }

    /// Sends events of the history to lagging watchers, or cancels those whose events are compacted.
    async fn catch_up(&mut self, scan: &Scan, history: History) -> Result<(), Status> {
        let recent = std::mem::take(&mut self.recent);
        match history {
            History::Events(mut batch) if batch.after.saturating_add(1) >= batch.compacted => {
                // The state before the compacted revision is compacted. Kubernetes lists again when it is missing.
                let compacted = batch.events.iter_mut().take_while(|event| event.revision() == batch.compacted);
                compacted.for_each(|event| event.prev_kv = None);
                self.deliver(&batch, Audience::Lagging(Some(scan))).await?;
                for later in recent.iter().skip_while(|later| !(later.after..later.through).contains(&batch.through)) {
                    self.deliver(later, Audience::Lagging(None)).await?;
                }
            }
            History::Events(Batch { compacted, .. }) | History::Trimmed(compacted) => {
                for id in self.watchers.compacted(scan, compacted) {
                    self.cancel(id, compacted).await?;
                }
            }
        }
        self.rewind_at = Instant::now() + REWIND_PAUSE;
        Ok(())
    }

    async fn deliver(&mut self, batch: &Batch, audience: Audience<'_>) -> Result<(), Status> {
        for Match { ids, events } in self.watchers.matches(batch) {
            // One watcher at a time, so that only the events of one are copied.
            for id in ids {
                let events = self.watchers.take(id, &events, batch, audience);
                self.send_events(id, batch.through, events).await?;
            }
        }
        self.watchers.advance(batch, audience);
        Ok(())
    }

    async fn send_events(&self, watch_id: i64, revision: i64, mut events: Vec<Event>) -> Result<(), Status> {
        let accepts_fragments = self.watchers.request(watch_id).is_some_and(|request| request.fragment);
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
        for watch_id in self.watchers.take_idle() {
            self.send_progress(watch_id).await?;
        }
        Ok(())
    }

    /// Answers a pending progress request once all watchers are at the same recent revision.
    async fn answer_progress(&mut self) -> Result<(), Status> {
        let is_ready = |revision: &mut i64| *revision <= self.watchers.cursor() && self.watchers.are_at_cursor();
        if self.progress_min.take_if(is_ready).is_some() {
            self.send_progress(NO_WATCHER).await?;
        }
        Ok(())
    }
}

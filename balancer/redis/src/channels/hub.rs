//! The task of a balancer that writes messages and subscriptions to the log, and delivers the messages that it reads there.
//!
//! While it has work, the hub has a *session*: a random id, a position in the log, and a lease. It writes one batch at a time. Every batch
//! overwrites the hub's row, on the condition that the row still has the version of the previous batch. This renews the lease, makes
//! retries idempotent, and fences a hub whose lease has expired. A batch takes effect, and its requests complete, when the hub reads it
//! from the log.
//!
//! A session that cannot continue without a gap disconnects its subscribers. The next request starts a new one.

#![expect(clippy::disallowed_methods, reason = "reads the clock: renews the lease")]

use super::directory::Directory;
use super::events::{DatabaseUpdate, DatabaseWatch};
use super::flags::{EventFlags, databases_of};
use super::local::{LocalSubscribers, SubscriptionChange};
use super::log::{Log, interrupted};
use super::rows::{HubId, KEYSPACE, Message, RowKey};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::Check;
use shkv_client::change_stream::ChangesPage;
use shkv_client::connection::{Op, RequestOptions};
use shkv_client::store::Store;
use shkv_net::budget::Charge;
use shkv_net::distance::PeerTime;
use shkv_net::platform;
use shkv_proto::limits::VALUE_BYTES_MAX;
use shkv_proto::message::{Expiry, Failure};
use shkv_proto::{Epoch, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Duration of a lease. The subscribers of a killed balancer without a node are counted for this long.
const LEASE: Duration = Duration::from_secs(30);
/// Time without a batch after which the lease is renewed.
const RENEW_AFTER: Duration = Duration::from_secs(5);
/// Time without subscribers and requests after which a session ends, so that an idle cluster receives no requests.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);
/// Interval at which the lease and the subscribers' access tokens are checked.
const TICK: Duration = Duration::from_secs(1);
/// Timeout of the start of a session, which may create the keyspace.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of the release of a lease, and time for which the hub still works after the balancer starts to stop.
const CLOSE_TIMEOUT: PeerTime = PeerTime::new(Duration::from_millis(500), 3);
/// Maximum size of a batch with several requests, and of a request with several messages.
pub(super) const BATCH_BYTES: usize = 1 << 20;
/// Size that is counted for a row besides its name. It limits the number of rows of a batch.
const ROW_BYTES: usize = 512;
/// Maximum number of rows of ended sessions that a batch deletes.
const ORPHANS_PER_BATCH_MAX: usize = 250;

/// What a request does.
#[derive(Debug)]
pub(super) enum Operation {
    /// Publishes messages; without any, only brings the directory up to date. The permit limits the size of the queue.
    Publish(Vec<Message>, #[expect(dead_code, reason = "held until the request is dropped")] Arc<Charge>),
    /// Changes subscriptions.
    Subscribe(SubscriptionChange),
    /// Changes the setting `notify-keyspace-events`.
    SetFlags(EventFlags),
}

impl Operation {
    fn bytes(&self) -> usize {
        match self {
            Self::Publish(messages, _) => messages.iter().map(Message::bytes).sum(),
            Self::Subscribe(change) => change.topics.iter().map(|topic| ROW_BYTES + topic.name.len()).sum(),
            Self::SetFlags(_) => 0,
        }
    }

    fn messages(&self) -> &[Message] {
        if let Self::Publish(messages, _) = self { messages } else { &[] }
    }

    fn subscription_change(&self) -> Option<&SubscriptionChange> {
        if let Self::Subscribe(change) = self { Some(change) } else { None }
    }

    /// Returns whether the operation has an effect although no client has ever subscribed.
    fn needs_keyspace(&self) -> bool {
        match self {
            Self::Subscribe(change) => change.is_added,
            Self::SetFlags(flags) => *flags != EventFlags::default(),
            Self::Publish(..) => false,
        }
    }

    fn needs_write(&self, directory: &Directory) -> bool {
        match self {
            Self::Publish(messages, _) => messages.iter().any(|message| directory.is_subscribed(message)),
            Self::Subscribe(_) | Self::SetFlags(_) => true,
        }
    }
}

/// A request to the hub.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) operation: Operation,
    /// Receives the number of receivers of each published message.
    pub(super) done: oneshot::Sender<Result<Vec<i64>, Failure>>,
}

impl Request {
    fn complete(self, directory: &Directory) {
        let receivers = self.operation.messages().iter().map(|message| directory.receivers(message));
        let _ = self.done.send(Ok(receivers.collect())); // the caller may have stopped waiting
    }

    /// Returns the request, or fails it if it follows a failed change of its subscriber.
    pub(super) fn unless_after_failure(self) -> Option<Self> {
        let earlier = self.operation.subscription_change().and_then(|change| change.subscriber.failure.lock().clone());
        let Some(failure) = earlier else { return Some(self) };
        self.fail(&failure);
        None
    }

    pub(super) fn fail(self, failure: &Failure) {
        if let Some(change) = self.operation.subscription_change() {
            *change.subscriber.failure.lock() = Some(failure.clone());
        }
        let _ = self.done.send(Err(failure.clone())); // the caller may have stopped waiting
    }
}

/// The state of the task.
#[derive(Debug)]
pub(super) struct Hub {
    store: Store,
    /// Its length is bounded: messages hold a permit, and each connection limits its other requests.
    requests: mpsc::UnboundedReceiver<Request>,
    /// Requests that were received, and are not part of a batch yet.
    queue: VecDeque<Request>,
    /// The subscriptions at the position of the session; empty without a session.
    directory: Arc<Mutex<Directory>>,
}

impl Hub {
    /// Creates a hub without a session.
    pub(super) fn new(
        store: Store,
        requests: mpsc::UnboundedReceiver<Request>,
        directory: Arc<Mutex<Directory>>,
    ) -> Self {
        Self { store, requests, queue: VecDeque::new(), directory }
    }

    /// Serves requests until all senders are dropped, or shortly after the balancer starts to stop.
    pub(super) async fn run(mut self) {
        let stop = self.store.process().stop.clone();
        let stopped = async {
            stop.cancelled().await;
            tokio::time::sleep(2 * CLOSE_TIMEOUT.get()).await;
        };
        tokio::select! { // not cancel-safe, but the balancer stops: the lease expires
            biased;
            () = Box::pin(self.serve()) => {}
            () = stopped => {}
        }
    }

    async fn serve(&mut self) {
        if self.may_have_earlier_lease().await
            && let Ok(Ok(Some(session))) = tokio::time::timeout(OPEN_TIMEOUT, self.open()).await
        {
            session.run(self).await; // its first batch ends that lease
        }
        loop {
            if self.queue.is_empty() {
                let Some(request) = self.requests.recv().await else { return };
                self.queue.push_back(request);
            }
            self.receive_all(); // a request that arrives during `open` may follow the creation of the keyspace
            let opened = tokio::time::timeout(OPEN_TIMEOUT, self.open()).await;
            match opened.unwrap_or_else(|_| Err(interrupted("is not available"))) {
                Ok(Some(session)) => session.run(self).await,
                Ok(None) => {
                    let requests = self.queue.drain(..).filter_map(Request::unless_after_failure);
                    requests.for_each(|request| request.complete(&Directory::default()));
                }
                Err(failure) => self.queue.drain(..).for_each(|request| request.fail(&failure)),
            }
        }
    }

    /// Waits for the first map, and returns whether an earlier process of this member may have left a lease. Returns
    /// `false` at the first request, which starts a session anyway.
    async fn may_have_earlier_lease(&mut self) -> bool {
        let mut maps = self.store.balancer().subscribe();
        while self.store.routes().map().epoch == Epoch::NONE {
            tokio::select! { // both arms are cancel-safe
                biased;
                request = self.requests.recv() => {
                    self.queue.extend(request);
                    return false;
                }
                () = maps.changed() => {}
            }
        }
        self.own_node().is_some() && self.store.routes().map().keyspace(KEYSPACE).is_some()
    }

    fn own_node(&self) -> Option<NodeId> {
        self.store.balancer().directory().get().own.node
    }

    /// Records the members whose connections are closed, as they are at once when a process ends.
    fn note_unreachable(&self) {
        let routes = self.store.routes();
        let own = self.own_node();
        let others = routes.map().nodes.iter().map(|node| node.id).filter(|node| Some(*node) != own);
        let unreachable = others.filter(|node| !self.store.balancer().is_connected(*node)).collect();
        self.directory.lock().set_unreachable(unreachable);
    }

    fn receive_all(&mut self) {
        self.queue.extend(std::iter::from_fn(|| self.requests.try_recv().ok()));
    }

    /// Starts a session. Returns `None` if the keyspace does not exist, and no request needs it.
    async fn open(&self) -> Result<Option<HubSession>, Failure> {
        let options = RequestOptions::within(OPEN_TIMEOUT);
        let creates = self.queue.iter().any(|request| request.operation.needs_keyspace());
        let Some(log) = Log::find(&self.store, creates, &options).await? else { return Ok(None) };
        let (mut directory, position) = log.load(&options).await?;
        directory.own_node = self.own_node();
        let random = HubId(platform::rng().random());
        let session = HubSession::new(directory.own_node.map_or(random, |node| random.at(node)), log, position);
        directory.own = Some(session.id);
        *self.directory.lock() = directory;
        Ok(Some(session))
    }
}

type Pending<T> = Pin<Box<dyn Future<Output = Result<T, Failure>> + Send>>;

/// The state of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    /// The batch is being written, and was not read from the log yet.
    Writing,
    /// The batch writes nothing, and waits for the current revision.
    Reading,
    /// The batch writes nothing, and completes when the session has reached this revision.
    Until(u64),
}

/// Requests that are executed together.
#[derive(Debug)]
struct Batch {
    requests: Vec<Request>,
    progress: Progress,
    began: Instant,
}

/// The lease, the position in the log and the subscribers of a hub.
///
/// Invariants:
/// * The subscription rows of `id` at `position` have the counts of `local`.
/// * The hub's row at `position` has `version`. If `local` has subscribers, the row exists.
struct HubSession {
    id: HubId,
    log: Log,
    /// Revision up to which the log was applied.
    position: u64,
    version: Option<u64>,
    local: LocalSubscribers,
    batch: Option<Batch>,
    /// The read of the changes after `position`.
    changes: Pending<ChangesPage>,
    /// The last batch's write, or its read of the revision.
    call: Option<Pending<Option<u64>>>,
    /// The value of the last change, if that has written a [`RowKey::Overflow`].
    overflow: Option<Bytes>,
    /// Whether the directory may have rows of ended sessions.
    has_orphans: bool,
    last_write: Instant,
    last_request: Instant,
    watches: BTreeMap<usize, DatabaseWatch>,
    updates: (mpsc::Sender<DatabaseUpdate>, mpsc::Receiver<DatabaseUpdate>),
}

fn read_changes(log: &Log, position: u64, wait: bool) -> Pending<ChangesPage> {
    let log = log.clone();
    Box::pin(async move { log.changes(Some(position), wait).await })
}

impl HubSession {
    fn new(id: HubId, log: Log, position: u64) -> Self {
        Self {
            id,
            changes: read_changes(&log, position, true),
            log,
            position,
            version: None,
            local: LocalSubscribers::default(),
            batch: None,
            call: None,
            overflow: None,
            has_orphans: true,
            last_write: Instant::now(),
            last_request: Instant::now(),
            watches: BTreeMap::new(),
            updates: mpsc::channel(1),
        }
    }

    async fn run(mut self, hub: &mut Hub) {
        if let Err(failure) = self.serve(hub).await {
            tracing::warn!(%failure, subscribers = self.local.all().count(), "Redis channels were interrupted");
            if let Some(Batch { requests, progress, .. }) = self.batch.take() {
                let is_unknown = progress == Progress::Writing && !matches!(failure, Failure::Refusal { .. });
                let failure = if is_unknown { Failure::unknown(failure.to_string()) } else { failure };
                requests.into_iter().for_each(|request| request.fail(&failure));
            }
        }
        self.local.all().for_each(|subscriber| subscriber.disconnect());
        *hub.directory.lock() = Directory::default();
        if let Some(version) = self.version {
            let ops = [Op::Delete { key: RowKey::Hub(self.id).encode(), condition: Check::Version(version) }];
            let _ = tokio::time::timeout(CLOSE_TIMEOUT.get(), self.log.write(&ops)).await; // otherwise the lease expires
        }
    }

    /// Serves requests until the hub is idle or has no senders left.
    async fn serve(&mut self, hub: &mut Hub) -> Result<(), Failure> {
        let mut next_tick = Instant::now() + TICK;
        let mut has_senders = true;
        loop {
            // Every arm below can be ready all the time, so ticks and requests do not depend on being selected.
            hub.receive_all();
            let now = Instant::now();
            if now >= next_tick {
                next_tick = now + TICK;
                self.local.all().for_each(|subscriber| subscriber.check_token());
                if self.batch.as_ref().is_some_and(|batch| now - batch.began > LEASE) {
                    return Err(interrupted("is not available"));
                }
            }
            self.complete_read(hub);
            if self.batch.is_none() {
                let is_idle = self.local.all().next().is_none() && now - self.last_request > IDLE_TIME_MAX;
                if hub.queue.is_empty() && (is_idle || !has_senders) {
                    return Ok(());
                }
                self.start_batch(hub, now);
            }
            tokio::select! { // cancel-safe: the session keeps its futures
                biased;
                result = async { Some(self.call.as_mut()?.await) }, if self.call.is_some() => {
                    self.call = None;
                    if let Some(revision) = result.transpose()?.flatten() {
                        self.wait_for(revision);
                    }
                }
                page = &mut self.changes => self.apply(&page?, hub)?,
                Some(update) = self.updates.1.recv() => self.notify(update, hub),
                request = hub.requests.recv(), if has_senders => match request {
                    Some(request) => hub.queue.push_back(request),
                    None => has_senders = false,
                },
                () = tokio::time::sleep_until(next_tick) => {}
            }
        }
    }

    /// Starts a batch if there is anything to do.
    fn start_batch(&mut self, hub: &mut Hub, now: Instant) {
        let (mut requests, mut bytes) = (vec![], 0);
        while let Some(request) =
            hub.queue.pop_front_if(|next| bytes == 0 || bytes + next.operation.bytes() <= BATCH_BYTES)
        {
            self.last_request = now;
            bytes += request.operation.bytes();
            match request.operation.subscription_change() {
                Some(change) if change.is_added && change.subscriber.is_disconnected() => {}
                Some(_) | None => requests.extend(request.unless_after_failure()),
            }
        }
        let directory = hub.directory.lock();
        let orphans = self.has_orphans.then(|| directory.orphans().take(ORPHANS_PER_BATCH_MAX).collect());
        let orphans: Vec<RowKey> = orphans.unwrap_or_default();
        self.has_orphans = !orphans.is_empty();
        let needs_write = self.has_orphans
            || (self.version.is_some() && now - self.last_write >= RENEW_AFTER)
            || requests.iter().any(|request| request.operation.needs_write(&directory));
        let log = self.log.clone();
        if needs_write {
            let ops = self.ops_of(&requests, &orphans);
            self.watch_databases(&hub.store, directory.flags, &requests);
            let watches: Vec<_> = self.watches.values().map(|watch| watch.started.clone()).collect();
            self.last_write = now;
            self.batch = Some(Batch { requests, progress: Progress::Writing, began: now });
            self.call = Some(Box::pin(async move {
                for started in watches {
                    started.cancelled().await; // events after a confirmed subscription must not be missed
                }
                log.write(&ops).await.map(|()| None)
            }));
        } else if !requests.is_empty() {
            // A message without subscribers is not written. The read proves that no other balancer has just confirmed one.
            self.batch = Some(Batch { requests, progress: Progress::Reading, began: now });
            self.call = Some(Box::pin(async move { log.revision().await.map(Some) }));
        }
    }

    /// Returns the writes of a batch. The hub's row is last, so the other changes are applied when the hub reads it.
    fn ops_of(&self, requests: &[Request], orphans: &[RowKey]) -> Vec<Op> {
        let delete = |key: &RowKey| Op::Delete { key: key.encode(), condition: Check::Always };
        let put = |key: &RowKey, value| Op::Put { key: key.encode(), value, condition: Check::Always };
        let mut ops: Vec<Op> = orphans.iter().map(delete).collect();
        let changes = requests.iter().filter_map(|request| request.operation.subscription_change());
        for (topic, count) in self.local.counts_after(changes) {
            let key = RowKey::Subscribers(self.id, topic.clone());
            ops.push(if count == 0 { delete(&key) } else { put(&key, Bytes::copy_from_slice(&count.to_be_bytes())) });
        }
        ops.extend(new_flags(requests).map(|flags| put(&RowKey::EventFlags, flags.text())));
        let mut messages = BytesMut::new();
        requests.iter().flat_map(|request| request.operation.messages()).for_each(|one| one.encode(&mut messages));
        let expiry = Expiry::After { ms: LEASE.as_millis() as u64 };
        if messages.len() > VALUE_BYTES_MAX {
            let value = messages.split_off(VALUE_BYTES_MAX).freeze();
            ops.push(Op::PutUntil { key: RowKey::Overflow(self.id).encode(), value, condition: Check::Always, expiry });
        }
        ops.push(Op::PutUntil {
            key: RowKey::Hub(self.id).encode(),
            value: messages.freeze(),
            condition: self.version.map_or(Check::Absent, Check::Version),
            expiry,
        });
        ops
    }

    /// Lets the batch, which writes nothing, complete at a revision.
    fn wait_for(&mut self, revision: u64) {
        if let Some(batch) = &mut self.batch {
            batch.progress = Progress::Until(revision);
        }
        if revision > self.position {
            self.changes = read_changes(&self.log, self.position, false); // a waiting read ignores revisions without changes
        }
    }

    /// Completes a batch that writes nothing, once its revision is reached. If subscribers have appeared, queues its requests again.
    fn complete_read(&mut self, hub: &mut Hub) {
        let is_reached = |batch: &mut Batch| matches!(batch.progress, Progress::Until(at) if at <= self.position);
        let Some(Batch { requests, .. }) = self.batch.take_if(is_reached) else { return };
        hub.note_unreachable();
        let directory = hub.directory.lock();
        if requests.iter().any(|request| request.operation.needs_write(&directory)) {
            requests.into_iter().rev().for_each(|request| hub.queue.push_front(request));
        } else {
            requests.into_iter().for_each(|request| request.complete(&directory));
        }
    }

    /// Applies a page of the log, and starts to read the next.
    fn apply(&mut self, page: &ChangesPage, hub: &Hub) -> Result<(), Failure> {
        hub.note_unreachable();
        for change in &page.changes {
            let Some(key) = RowKey::decode(&change.key) else { continue };
            hub.directory.lock().apply(&key, change.value.as_deref());
            let overflow = self.overflow.take();
            if matches!(key, RowKey::Overflow(_)) {
                self.overflow.clone_from(&change.value);
            }
            let RowKey::Hub(id) = key else { continue };
            let Some(mut messages) = change.value.clone() else {
                self.has_orphans = true;
                if id == self.id {
                    self.version = None;
                    return Err(interrupted("has no lease of this balancer any more"));
                }
                continue;
            };
            if let Some(overflow) = overflow {
                messages = [messages, overflow].concat().into();
            }
            let mut requests = vec![];
            if id == self.id {
                self.version = Some(change.version);
                let Some(batch) = self.batch.take_if(|batch| batch.progress == Progress::Writing) else {
                    return Err(interrupted("was written by another program"));
                };
                // After a slow write, a renewal must not replace the messages before the other hubs have read them.
                self.last_write = Instant::now().min(batch.began + LEASE / 3);
                requests = batch.requests;
            }
            let changes = requests.iter().filter_map(|request| request.operation.subscription_change());
            changes.for_each(|change| self.local.apply(change));
            while let Some(message) = Message::decode(&mut messages) {
                self.local.deliver(&message, (0, &message.channel));
            }
            requests.into_iter().for_each(|request| request.complete(&hub.directory.lock()));
        }
        self.position = self.position.max(page.upto);
        let batch = self.batch.take();
        let flags = hub.directory.lock().flags;
        self.watch_databases(&hub.store, flags, batch.as_ref().map_or(&[], |batch| &batch.requests));
        self.batch = batch;
        let is_behind = self
            .batch
            .as_ref()
            .is_some_and(|batch| matches!(batch.progress, Progress::Until(at) if at > self.position));
        self.changes = read_changes(&self.log, self.position, !is_behind);
        Ok(())
    }

    /// Watches the databases whose events have subscribers now, or will have after `requests`.
    fn watch_databases(&mut self, store: &Store, flags: EventFlags, requests: &[Request]) {
        let mut databases = 0;
        if flags.is_enabled() || new_flags(requests).is_some_and(EventFlags::is_enabled) {
            let changes = requests.iter().filter_map(|request| request.operation.subscription_change());
            let added = changes.filter(|change| change.is_added).flat_map(|change| &change.topics);
            databases =
                added.fold(self.local.event_databases(), |all, topic| all | databases_of(topic.kind, &topic.name));
        }
        for database in 0..crate::DATABASES.len() {
            if databases & (1 << database) == 0 {
                self.watches.remove(&database);
            } else {
                self.watches
                    .entry(database)
                    .or_insert_with(|| DatabaseWatch::start(store, database, self.updates.0.clone()));
            }
        }
    }

    /// Delivers keyspace notifications. They are not written to the log: each hub watches the databases itself.
    fn notify(&self, update: DatabaseUpdate, hub: &Hub) {
        match update {
            DatabaseUpdate::Gap(database) => self.local.disconnect_event_subscribers(database),
            DatabaseUpdate::Events(database, events) => {
                let flags = hub.directory.lock().flags;
                for event in &events {
                    flags.messages(database, event).for_each(|one| self.local.deliver(&one, (database, &event.key)));
                }
            }
        }
    }
}

/// Returns the setting `notify-keyspace-events` after the requests, if they change it.
fn new_flags(requests: &[Request]) -> Option<EventFlags> {
    let flags = |request: &Request| if let Operation::SetFlags(flags) = request.operation { Some(flags) } else { None };
    requests.iter().rev().find_map(flags)
}

//! Starts and stops a node: opens the data directory, starts the threads, and listens.

#![expect(clippy::disallowed_methods, reason = "starts tasks and threads: those of the node")]

use crate::clock::Clock;
use crate::disk::data_dir::{DataDir, LocalDataDir};
use crate::disk::identity::Identity;
use crate::disk::margin::{Margin, NO_SPACE_RETRY};
use crate::disk::space::{DiskSpace, Purpose, fail_once};
use crate::level::Levels;
use crate::log::writer::{LogWriteId, LogWriter};
use crate::log::{Log, ShardWrite};
use crate::owner::{MAILBOX_MESSAGES_MAX, Message, Owner, send_blocking};
use crate::peers::Peers;
use crate::reads::direct::OwnReads;
use crate::reads::scrub;
use crate::rows::flusher::{Flusher, FlusherEvent};
use crate::rows::store::readers;
use crate::rows::store::{Store, StoreError};
use crate::service::admin::open_shard;
use crate::service::join::{Registration, keep_registered};
use crate::service::session;
use crate::shared::Shared;
use crate::yielding::yield_before_sleep;
use crate::{NodeConfig, StartError, Tuning, floor, txn};
use shkv_net::addr;
use shkv_net::admission::{self, ConnectionPermit};
use shkv_net::direct::{self, DirectReads};
use shkv_net::flow_control::Pacer;
use shkv_net::platform;
use shkv_net::platform::net::{self, StdListener, TcpListener, TcpStream};
use shkv_net::session::accept_with_keyring;
use shkv_net::task::boxed;
use shkv_proto::feature::FLOOR;
use shkv_proto::limits::Limits;
use shkv_proto::message::{BuildInfo, ClientSetting, Failure, Hello, NodeOptions, RefusalCode, Role, Welcome};
use shkv_proto::{ClusterId, NodeId, ShardId};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::task::TaskTracker;

/// Maximum number of additional threads per owner for operations that may block: gets, large pages, counts, snapshots. Each thread uses memory
/// and processor time; further operations wait for a free thread.
const READERS_MAX: usize = readers::READERS_MAX + 8;
/// Maximum number of connections that the operating system queues until they are accepted.
const ACCEPT_BACKLOG: u32 = 4096;
/// Interval at which free disk space is checked.
const DISK_CHECK_EVERY: Duration = Duration::from_secs(1);
/// The interval while a real disk is nearly full. Within a second, fast puts could use up the whole reserve.
const LOW_DISK_CHECK_EVERY: Duration = Duration::from_millis(50);
/// Timeout of each step of a stop: flushing, and then completing requests.
const STOP_TIME_MAX: Duration = Duration::from_secs(10);

/// A running node. Dropping it without [`Node::stop`] has the same effect as a crash. No acknowledged write is lost.
pub struct Node {
    shared: Arc<Shared>,
    addr: SocketAddr,
    advertised_addr: String,
    failed: watch::Receiver<Option<String>>,
    tracker: TaskTracker,
    threads: Vec<Thread>,
    _own_reads: Arc<dyn DirectReads>,
}

/// A thread with its own runtime, which ends when `end` is dropped. In a simulation it is only a handle of the simulation's runtime.
struct Thread {
    end: Option<oneshot::Sender<()>>,
    handle: Handle,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", &self.id()).field("addr", &self.addr).finish_non_exhaustive()
    }
}

impl Thread {
    fn start(number: usize) -> std::io::Result<Self> {
        if platform::is_simulated() {
            return Ok(Self { end: None, handle: Handle::current(), thread: None });
        }
        // Only this flavour can move its tasks to another thread, which a read in place needs.
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(1).thread_name(format!("owner-{number}")).on_thread_park(yield_before_sleep);
        runtime.on_thread_start(readers::sharing_a_queue());
        let runtime = runtime.max_blocking_threads(READERS_MAX).enable_all().build()?;
        let handle = runtime.handle().clone();
        let (end, ended) = oneshot::channel::<()>();
        let run = move || {
            let _ = runtime.block_on(ended); // completes when the sender is dropped
            runtime.shutdown_timeout(Duration::from_millis(100));
        };
        let thread = std::thread::Builder::new().name(format!("owner-{number}")).spawn(run)?;
        Ok(Self { end: Some(end), handle, thread: Some(thread) })
    }
}

type Starting = Pin<Box<dyn Future<Output = Result<Node, StartError>> + Send>>;

impl Node {
    /// Opens the data directory and starts to listen. A new node waits until a balancer creates replicas on it.
    ///
    /// # Errors
    /// [`StartError`]; nothing is running then.
    pub async fn start(config: NodeConfig) -> Result<Self, StartError> {
        let folder = Arc::new(LocalDataDir(config.data.clone()));
        Self::start_on(folder, config).await
    }

    /// Like [`Node::start`], with any implementation of [`DataDir`].
    ///
    /// # Errors
    /// [`StartError`]; nothing is running then.
    pub async fn start_on(data_dir: Arc<dyn DataDir>, config: NodeConfig) -> Result<Self, StartError> {
        Self::starting(data_dir, config).await
    }

    /// Boxes the future, so that the node's code is compiled in this crate. An `async fn` would be compiled again in every crate
    /// that awaits it.
    #[inline(never)]
    fn starting(data_dir: Arc<dyn DataDir>, config: NodeConfig) -> Starting {
        Box::pin(Self::run_on(data_dir, config))
    }

    async fn run_on(data_dir: Arc<dyn DataDir>, config: NodeConfig) -> Result<Self, StartError> {
        let listener = net::listen(&config.listen, ACCEPT_BACKLOG).await;
        let listener = listener.map_err(|error| StartError::Listen { addr: config.listen.clone(), error })?;
        let addr = listener.local_addr().map_err(|error| StartError::Listen { addr: config.listen.clone(), error })?;
        let registration = registration(&config, addr)?;
        let mut threads = Vec::new();
        for number in 0..config.tuning.threads.max(1) {
            threads.push(Thread::start(number).map_err(StartError::Thread)?);
        }
        let handles = threads.iter().map(|thread| thread.handle.clone()).collect::<Vec<_>>();
        let mut is_logged = false;
        let (shared, failed) = loop {
            match check_and_open(&data_dir, &config, &listener, &handles).await {
                // A partial start needs no cleanup: the next attempt recovers from it as from a crash.
                Err(error) if error.is_no_space() => {
                    if !std::mem::replace(&mut is_logged, true) {
                        tracing::error!(%error, "the disk is full; the node starts as soon as there is enough space");
                    }
                    tokio::time::sleep(NO_SPACE_RETRY).await;
                }
                opened => break opened?,
            }
        };
        let own_reads: Arc<dyn DirectReads> = Arc::new(OwnReads::new(shared.clone()));
        direct::register(shared.identity.id(), addr.port(), Arc::downgrade(&own_reads));
        let tracker = TaskTracker::new();
        let std_listener = listener.into_std().map_err(StartError::Thread)?;
        let listening = listen(shared.clone(), std_listener, handles.clone(), tracker.clone());
        handles[0].spawn(tracker.track_future(boxed(listening)));
        let watching = shared.clone();
        handles[0].spawn(boxed(async move {
            let mut interval = tokio::time::interval(DISK_CHECK_EVERY);
            let mut margin = Margin::default();
            loop {
                interval.tick().await;
                watching.space.refresh();
                margin.keep(&watching.space, watching.log.no_space(), Duration::from_nanos(watching.clock.now()));
                watching.space.log_change();
                watching.log.log().fit_segments_to(watching.space.last_free_bytes());
                if watching.space.wanted_bytes() > 0 {
                    interval.reset_after(LOW_DISK_CHECK_EVERY);
                }
            }
        }));
        handles[0].spawn(tracker.track_future(boxed(scrub::run(shared.clone()))));
        let probing = shared.clone();
        handles[0].spawn(tracker.track_future(boxed(async move {
            let probes = probing.contacts.probe_regularly(&probing.peers, || probing.routes());
            probing.stop.run_until_cancelled(probes).await;
        })));
        let advertised_addr = registration.addr.clone();
        if !registration.balancers.is_empty() {
            handles[0].spawn(tracker.track_future(boxed(keep_registered(shared.clone(), registration))));
        }
        tracing::info!(node = %shared.identity.id(), name = shared.identity.name(), %addr, "the node is listening");
        Ok(Self { shared, addr, advertised_addr, failed, tracker, threads, _own_reads: own_reads })
    }

    /// Returns access to internal state for simulations.
    #[cfg(debug_assertions)]
    #[must_use]
    pub fn inspector(&self) -> crate::testing::inspect::Inspector {
        crate::testing::inspect::Inspector::new(&self.shared)
    }

    /// Returns the node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.shared.identity.id()
    }

    /// Returns the address that the node listens on.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the address that the node advertises to other members.
    #[must_use]
    pub fn advertised_addr(&self) -> &str {
        &self.advertised_addr
    }

    /// Returns the cluster that the node has joined, if any.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.shared.cluster()
    }

    /// Waits until the node has failed, and returns the reason. The node should then be dropped and started again; it recovers from
    /// the log. If the cluster has removed the node, the next start returns [`StartError::Retired`].
    pub async fn failed(&self) -> String {
        let mut failed = self.failed.clone();
        let reason = failed.wait_for(Option::is_some).await.map(|reason| reason.clone().unwrap_or_default());
        match reason {
            Ok(reason) => reason,
            Err(_) => std::future::pending().await,
        }
    }

    /// Sets what the node reports about the balancer in its process, so that other members can compare it.
    pub fn report_client_settings(&self, settings: Vec<ClientSetting>) {
        *self.shared.client_settings.lock() = settings;
    }

    /// Makes the node report to the balancers that it will stop soon. It continues to serve requests until [`Node::stop`].
    pub fn announce_stop(&self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Starts to transfer the node's leaderships, after [`Node::announce_stop`]. It continues as a follower.
    pub async fn resign(&self) {
        for owner in 0..self.threads.len() {
            self.shared.send(owner, Message::Resign).await;
        }
    }

    /// Stops the node: transfers its leaderships, completes requests in progress, and flushes.
    pub async fn stop(mut self) {
        self.announce_stop();
        let shared = self.shared.clone();
        let mut stopped = Vec::new();
        for owner in 0..self.threads.len() {
            let (done, answered) = oneshot::channel();
            shared.send(owner, Message::Stop(done)).await;
            stopped.push(answered);
        }
        shared.space.stop();
        for answered in stopped {
            let _ = tokio::time::timeout(STOP_TIME_MAX, answered).await; // after a timeout, the next start recovers the rows from the log
        }
        shared.stop.cancel();
        self.tracker.close();
        let _ = tokio::time::timeout(STOP_TIME_MAX, self.tracker.wait()).await; // after a timeout, outcomes of open requests are unknown
        let threads = std::mem::take(&mut self.threads);
        let end = move || {
            shared.flusher.stop();
            shared.log.stop();
            join_threads(threads);
        };
        let _ = platform::blocking(end).await; // fails only if `end` panics or the runtime shuts down
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.shared.stop.cancel();
        self.shared.space.stop();
        let threads = std::mem::take(&mut self.threads);
        if threads.is_empty() {
            return; // stopped by `stop`
        }
        for mut thread in threads {
            drop(thread.end.take());
        }
        if platform::is_simulated() {
            return; // its tasks end with the simulation's runtime
        }
        let shared = self.shared.clone();
        let _ = std::thread::Builder::new().name("node-end".into()).spawn(move || {
            shared.log.stop();
            shared.flusher.stop();
        });
    }
}

/// Returns the data that the node sends to a balancer to register.
fn registration(config: &NodeConfig, listens: SocketAddr) -> Result<Registration, StartError> {
    let addr = match &config.advertise {
        Some(addr) => addr.clone(),
        // With only local balancers the loopback address is sufficient. For remote members the user must pass --advertise.
        None if listens.ip().is_unspecified() && config.join.iter().all(|balancer| addr::is_loopback(balancer)) => {
            format!("127.0.0.1:{}", listens.port())
        }
        None => listens.to_string(),
    };
    let advertised = [Some(&addr), config.advertise_outside.as_ref()];
    if !config.join.is_empty()
        && let Some(invalid_addr) = advertised.into_iter().flatten().find(|addr| addr::check(addr).is_err())
    {
        return Err(StartError::Advertise { addr: invalid_addr.clone() });
    }
    Ok(Registration { balancers: config.join.clone(), addr })
}

fn join_threads(threads: Vec<Thread>) {
    for mut thread in threads {
        drop(thread.end.take());
        if let Some(thread) = thread.thread.take() {
            let _ = thread.join();
        }
    }
}

type Opened = (Arc<Shared>, watch::Receiver<Option<String>>);

/// Locks the data directory, checks that its feature level may be raised if that is needed, and opens it.
async fn check_and_open(
    data_dir: &Arc<dyn DataDir>,
    config: &NodeConfig,
    listener: &TcpListener,
    handles: &[Handle],
) -> Result<Opened, StartError> {
    let thread_error = |error| StartError::Thread(std::io::Error::other(error));
    let (locked_dir, name) = (data_dir.clone(), config.name.clone());
    let identity = platform::blocking(move || Identity::open(locked_dir, &name)).await.map_err(thread_error)??;
    floor::check(&identity, config, listener).await?;
    let (data_dir, config, handles) = (data_dir.clone(), config.clone(), handles.to_vec());
    platform::blocking(move || open(identity, &data_dir, &config, &handles)).await.map_err(thread_error)?
}

/// Opens the data directory and starts everything except the listener.
fn open(
    identity: Identity,
    data_dir: &Arc<dyn DataDir>,
    config: &NodeConfig,
    handles: &[Handle],
) -> Result<Opened, StartError> {
    let NodeConfig { data, tuning, .. } = config;
    let tuning: Tuning = *tuning;
    let store_error = |error: StoreError| match error.is_no_space() {
        true => StartError::NoSpace(data.clone()),
        false => StartError::Store { data: data.clone(), text: error.to_string() },
    };
    let log_error = |error| StartError::Log { data: data.clone(), error };
    let at = |problem: &'static str| move |error| StartError::Data { data: data.clone(), problem, error };
    data_dir.shrink_margin(0); // a start on a full disk needs its space
    let disk = data_dir.log().map_err(at("cannot be written to"))?;
    let rows = data_dir.rows();
    // The first start creates and syncs redb's file before the node accepts connections, joins a cluster or creates a log. So if the node
    // has a cluster or a log, but not this file, the rows were lost. If it started with an empty file, the node would rejoin as the same
    // voter, but without its votes and log entries.
    let was_used = identity.cluster().is_some() || Log::exists_in(&*disk).map_err(at("cannot be read"))?;
    if was_used && !Store::is_in(&*rows).map_err(at("cannot be read"))? {
        return Err(StartError::RowsMissing(data.clone()));
    }
    identity.raise_level(FLOOR)?; // before any form of that level is written
    let (store, replicas) = Store::open(&*rows, tuning.cache_bytes).map_err(store_error)?;
    store.checksums().begin(&*rows);
    let (reason, failed) = watch::channel(None);
    let space =
        Arc::new(DiskSpace::new(data_dir.clone(), store.redb_space().clone(), &tuning, fail_once(reason.clone())));
    // The log needs space before the flusher runs.
    space.refresh();
    while space.is_full() && store.may_return_pages() {
        store.return_pages(space.wanted_bytes());
        space.refresh();
    }
    let parts = (store.cache().clone(), store.sizes().clone());
    // The names of new files are made durable before any data in them is acknowledged.
    data_dir.sync_names().map_err(at("cannot be synced"))?;
    let (log, mut recovered) = Log::open(disk, identity.id(), tuning.log_segment_bytes).map_err(log_error)?;
    // The log is created before the first replica. So if there are replicas but no log, the log was lost.
    if log.is_new() && !replicas.is_empty() {
        return Err(StartError::LogMissing(data.clone()));
    }
    // If the process stopped while it was deleting a replica, the shard's next replica must not use the leftover log state.
    let orphans = recovered.keys().filter(|shard| !replicas.contains_key(shard));
    let deletions: Vec<_> = orphans.map(|shard| ShardWrite::delete_shard(*shard)).collect();
    log.append(&deletions).map_err(log_error)?;
    let log = Arc::new(log);
    let mut bases = BTreeMap::new();
    for shard in replicas.keys() {
        bases.insert(*shard, store.base(ShardId(*shard)).map_err(store_error)?);
    }
    store.on_unreadable(rows, fail_once(reason.clone()));
    if !space.admits(Purpose::Maintain) {
        log.remove_spares(0).map_err(log_error)?; // smaller ones leave space for a flush
    }
    space.refresh();
    log.fit_segments_to(space.last_free_bytes());
    let (mailboxes, owners): (Vec<_>, Vec<_>) =
        handles.iter().map(|_| mpsc::channel::<Message>(MAILBOX_MESSAGES_MAX)).unzip();
    let (mailboxes, owners): (Vec<mpsc::Sender<Message>>, Vec<mpsc::Receiver<Message>>) = (mailboxes, owners);
    let synced = {
        let owners = mailboxes.clone();
        move |tickets: Vec<LogWriteId>| {
            // Writes become durable in order, so an owner only needs to be notified of its last write.
            let mut last = vec![0; owners.len()];
            for ticket in tickets {
                debug_assert!(last[ticket.owner] < ticket.write, "an owner's writes become durable in order");
                last[ticket.owner] = ticket.write;
            }
            for (owner, write) in owners.iter().zip(last).filter(|(_, write)| *write > 0) {
                send_blocking(owner, Message::Synced(write));
            }
        }
    };
    let writer = LogWriter::start(log.clone(), Box::new(synced), fail_once(reason)).map_err(StartError::Thread)?;
    let flushed = replicas.iter().map(|(shard, meta)| (*shard, meta.state.index)).collect();
    let notify = mailboxes.iter().cloned().map(|owner| -> Box<dyn Fn(FlusherEvent) + Send + Sync> {
        Box::new(move |written| send_blocking(&owner, Message::Written(written)))
    });
    let flusher = Flusher::start(store, space.clone(), log, notify.collect(), flushed).map_err(StartError::Thread)?;
    let levels = Levels::new(identity.level());
    let peers = Peers::new(identity.id(), identity.cluster(), config.keyring.clone(), levels.clone());
    let shared = Arc::new(Shared::new(
        identity,
        tuning,
        Clock::start(),
        writer,
        flusher,
        parts,
        space,
        (peers, levels),
        mailboxes,
        config.raft_only,
        config.steps.clone(),
        NodeOptions {
            addr_outside: config.advertise_outside.clone(),
            domain: config.domain.clone(),
            capacity: config.capacity,
            instance: config.instance.clone(),
        },
    ));
    let mut shards: Vec<Vec<_>> = handles.iter().map(|_| Vec::new()).collect();
    for ((shard, meta), base) in replicas.into_iter().zip(bases.into_values()) {
        let log = recovered.remove(&shard).unwrap_or_default();
        let owner = shared.owner_of(ShardId(shard));
        shards[owner].push(
            open_shard(&shared, ShardId(shard), meta, base, log)
                .map_err(|text| StartError::Store { data: data.clone(), text })?,
        );
    }
    for (number, ((mailbox, shards), handle)) in owners.into_iter().zip(shards).zip(handles).enumerate() {
        let shared = shared.clone();
        let recovery =
            txn::recovery(&shared, |shared, shard| drop(tokio::spawn(boxed(crate::snapshots::record(shared, shard)))));
        let owner = handle.spawn(boxed(Owner::new(shared.clone(), number, shards, Box::new(recovery)).run(mailbox)));
        // raft-rs panics if its state is inconsistent. A node without one of its owners must not appear healthy.
        handle.spawn(boxed(async move {
            if owner.await.is_err_and(|error| error.is_panic()) {
                shared.fail("the state of a shard's replica is inconsistent; see the message above");
            }
        }));
    }
    Ok((shared, failed))
}

async fn listen(shared: Arc<Shared>, listener: StdListener, handles: Vec<Handle>, tracker: TaskTracker) {
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return shared.fail(&format!("cannot listen: {error}")),
    };
    let pacers = Vec::from_iter(handles.iter().map(|_| Arc::new(Pacer::default())));
    let mut next = 0;
    loop {
        let report = |error| tracing::warn!(%error, "cannot accept a connection");
        let accepted = admission::accept(&listener, admission::handshake_permit(), report);
        let Some((stream, permit)) = shared.stop.run_until_cancelled(accepted).await else { return };
        next = (next + 1) % handles.len();
        let shared = shared.clone();
        let pacer = pacers[next].clone();
        let is_same_thread = next == 0;
        let serving = async move {
            let stream = if is_same_thread { Ok(stream) } else { stream.into_std().and_then(TcpStream::from_std) };
            if let Ok(stream) = stream {
                serve(shared, stream, permit, &pacer).await;
            }
        };
        handles[next].spawn(tracker.track_future(boxed(serving)));
    }
}

/// Serves a connection. `handshake` is the permit under which it was accepted, and is released after the handshake.
async fn serve(shared: Arc<Shared>, stream: TcpStream, handshake: ConnectionPermit, pacer: &Pacer) {
    let mut permit = None;
    let welcome = {
        let permit = &mut permit;
        let shared = shared.clone();
        move |hello: &Hello, build_info: &BuildInfo| {
            if let Some(reason) = shared.identity.retired() {
                let text = format!("this node was removed from, or replaced in, its cluster: {reason}");
                return Err(Failure::refusal(RefusalCode::Retired, text));
            }
            let version = hello.common_version()?;
            hello.check_cluster(shared.cluster())?;
            build_info.check_member(hello.role, shared.levels.cluster())?;
            *permit = Some(admission::admit(hello.role)?);
            Ok(Welcome {
                version,
                cluster: shared.cluster(),
                role: Role::Node(shared.identity.id()),
                name: shared.identity.name().to_owned(),
                limits: Limits::OURS,
            })
        }
    };
    let from = stream.peer_addr().ok();
    let accepted = accept_with_keyring(stream, shared.peers.keyring(), welcome).await;
    drop(handshake);
    match accepted {
        Ok(session) => session::serve(shared, session, from.map(|addr| addr.ip()), pacer).await,
        Err(error) => match shared.peers.keyring().and_then(|keyring| keyring.should_log(&error)) {
            Some(not_logged) => {
                tracing::warn!(target: "shkv::audit", ?from, %error, untold = not_logged, "refused a connection");
            }
            None => tracing::debug!("handshake failed: {error}"),
        },
    }
}

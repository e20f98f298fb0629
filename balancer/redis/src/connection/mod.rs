//! One client connection: collects the replies of concurrent commands and writes them in the order of the commands.
//! `dispatch` describes the stages of a command.

mod caching;
pub(crate) mod clients;
mod closing;
mod database_writes;
mod deferring;
mod departed;
mod dispatch;
mod functions;
mod gets;
mod guesses;
mod input;
mod key_counts;
mod large_replies;
pub(crate) mod listen;
mod login;
mod metrics;
pub(crate) mod pending;
pub(crate) mod reader;
mod route;
mod segment;
pub(crate) mod server;
pub(crate) mod session;
mod stats;
mod submit;
pub(crate) mod waiting;
mod waiting_writes;
pub(crate) mod watch;

use super::channels::Output;
use crate::cluster::ClusterClient;
use crate::connection::closing::CloseSignals;
use crate::connection::input::Input;
use crate::connection::large_replies::Completion;
use crate::connection::login::Login;
use crate::connection::pending::{Path, Pending};
use crate::connection::reader::Reader;
use crate::connection::server::Server;
use crate::resp::reply::{Reply, bulk_header};
use bytes::{BufMut, Bytes};
use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use shkv_client::connection::RequestOptions;
use shkv_net::local::Process;
use shkv_net::outbox::{Outbox, SharedStream, TAIL_COPY_BYTES_MAX};
use shkv_net::platform::net::PeerState;
use shkv_net::task::boxed;
use shkv_net::tls::WriteHalf;
use shkv_proto::access::Caller;
use shkv_proto::message::ListenerKind;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;

/// A client connection, shared by its reader and the tasks that complete its commands.
#[derive(Debug)]
pub(super) struct Connection {
    /// State that all connections share.
    pub(super) server: Arc<Server>,
    /// Encoded replies that have not been written yet.
    pub(super) outbox: Outbox,
    stream: SharedStream<WriteHalf>,
    /// Lock order: `pending` before the lock inside `outbox`.
    pending: Mutex<Pending>,
    /// Notified when a command completes while the reader waits for it.
    completed: Notify,
    /// Notified when a command completes while others are deferred.
    deferral_changed: Notify,
    /// Number of the first command that the executor must [defer](deferring).
    deferred_from: AtomicU64,
    /// Id of the connection. It also selects which of the links to a node carries the connection's requests.
    pub(super) id: u64,
    /// Address of the client.
    pub(super) peer_addr: Option<SocketAddr>,
    /// Set for a client of Redis Cluster.
    cluster: Option<Arc<ClusterClient>>,
    /// Whether Sentinel named this member when the client connected to the port that Sentinel names.
    was_primary: bool,
    close: CloseSignals,
}

impl Connection {
    /// Creates a connection from which nothing has been read yet.
    fn new(
        server: Arc<Server>,
        half: WriteHalf,
        id: u64,
        peer_addr: Option<SocketAddr>,
        cluster: Option<Arc<ClusterClient>>,
        close: CloseSignals,
    ) -> Arc<Self> {
        Arc::new(Self {
            was_primary: cluster.is_none() && server.is_primary(),
            server,
            outbox: Outbox::for_responses(),
            stream: SharedStream::new(half),
            pending: Mutex::default(),
            completed: Notify::new(),
            deferral_changed: Notify::new(),
            deferred_from: AtomicU64::new(deferring::NONE_DEFERRED),
            id,
            peer_addr,
            cluster,
            close,
        })
    }

    /// Returns the tasks and secrets of the process.
    pub(super) fn process(&self) -> &Process {
        self.server.store.process()
    }

    /// Returns whether the client divides its commands among the members by their slots.
    fn divides_commands(&self) -> bool {
        self.cluster.as_ref().is_some_and(|client| client.sees_others())
    }

    fn peer_state(&self) -> PeerState {
        self.stream.inspect(WriteHalf::peer_state)
    }

    /// Writes replies until the reader closes the outbox.
    pub(super) async fn write(&self) -> io::Result<()> {
        self.outbox.write_to(&mut self.stream.clone()).await
    }

    /// Ends the stream at once. Commands in flight keep the socket open, so the client would otherwise wait for their timeout.
    pub(super) fn shut_down(&self) {
        let _ = self.stream.clone().shutdown().now_or_never(); // if the client does not read, the socket is closed later
    }

    /// Reads and starts commands until the client disconnects or violates the protocol, or the connection is closed. Then waits for the replies.
    async fn read(self: &Arc<Self>, input: &mut Input, login: Login) -> io::Result<()> {
        let ended = Box::pin(Reader::new(self.clone(), login).read(input)).await;
        self.end_reading();
        self.wait_until_answered().await;
        self.outbox.close();
        ended
    }

    /// Marks that the reader is starting the commands of a read. Replies that complete before [`end_reading`](Self::end_reading) are
    /// buffered and sent in one write.
    pub(super) fn begin_reading(&self) {
        self.pending.lock().is_reading = true;
    }

    /// Marks that all commands of a read are started, and writes the buffered replies.
    pub(super) fn end_reading(&self) {
        let all_answered = {
            let mut pending = self.pending.lock();
            pending.is_reading = false;
            pending.unanswered() == 0
        };
        match self.outbox.bytes() {
            0 => {}
            _ if all_answered => self.outbox.write_now(&self.stream),
            _ => self.outbox.wake(),
        }
    }

    /// Returns the bytes in the outbox besides messages. Those must not delay the client's next subscriptions.
    fn unread_reply_bytes(&self) -> usize {
        let mut pending = self.pending.lock();
        let bytes = self.outbox.bytes();
        pending.pushed_bytes = pending.pushed_bytes.min(bytes);
        bytes - pending.pushed_bytes
    }

    /// Returns whether commands can start on a path without waiting for pending ones.
    pub(super) fn allows(&self, path: Path) -> bool {
        self.pending.lock().allows(path)
    }

    /// Waits for the member instead of the client, which gets its replies meanwhile. Only the reader may call this.
    ///
    /// # Errors
    /// The connection must start nothing more.
    async fn pause<T>(&self, wait: impl Future<Output = T>) -> io::Result<T> {
        let was_reading = self.pending.lock().is_reading;
        self.end_reading();
        self.outbox.peer_progress().set_held_up(true);
        let waited = self.close.halt.run_until_cancelled(wait).await;
        self.outbox.peer_progress().set_held_up(false);
        self.pending.lock().is_reading = was_reading;
        waited.ok_or_else(closing::halted)
    }

    /// Lets other connections and tasks run first, if the runtime is busy. Fails like [`Connection::pause`].
    async fn pace(&self) -> io::Result<()> {
        let flow_control = &self.process().flow_control;
        if !flow_control.must_pace() {
            return Ok(());
        }
        let _queued = self.server.queued.token();
        Box::pin(self.pause(flow_control.pace())).await
    }

    /// Waits until all commands are answered. Only the reader may call this.
    pub(super) async fn wait_until_answered(&self) {
        self.wait_until(|pending| pending.unanswered() == 0 && !pending.has_sender).await;
    }

    /// Waits until the pending commands satisfy `condition`. Only the reader may call this.
    async fn wait_until(&self, condition: impl Fn(&Pending) -> bool) {
        loop {
            let was_reading = {
                let mut pending = self.pending.lock();
                if condition(&pending) {
                    return;
                }
                pending.has_waiter = true;
                std::mem::take(&mut pending.is_reading)
            };
            if self.outbox.bytes() > 0 {
                self.outbox.write_now(&self.stream);
            }
            self.completed.notified().await;
            self.pending.lock().is_reading = was_reading;
        }
    }

    /// Completes consecutive commands. `first` is the sequence number of the first one.
    pub(super) fn complete(self: &Arc<Self>, first: u64, replies: impl IntoIterator<Item = Reply>) {
        self.complete_all((first..).zip(replies));
    }

    /// Completes commands, each identified by its sequence number.
    pub(super) fn complete_all(self: &Arc<Self>, replies: impl IntoIterator<Item = (u64, Reply)>) {
        self.settle(replies.into_iter().map(|(number, reply)| (number, Completion::Final(reply))), false);
    }

    /// Completes commands without an effect, as far as there is [memory](large_replies) for their replies.
    fn complete_reads(self: &Arc<Self>, replies: impl IntoIterator<Item = (u64, Reply)>) {
        self.settle(replies.into_iter().map(|(number, reply)| (number, Completion::Read(reply))), false);
    }

    /// Answers or defers commands. Writes the replies that no longer wait for an earlier reply, unless another call
    /// follows at once.
    fn settle(self: &Arc<Self>, completions: impl Iterator<Item = (u64, Completion)>, is_followed: bool) {
        let mut pending = self.pending.lock();
        let was_deferring = pending.waits_for_memory();
        let mut recorder = self.server.recorder();
        let mut is_unavailable = false;
        for (number, completion) in completions {
            let Some(reply) = self.reply_or_defer(&mut pending, number, completion) else { continue };
            is_unavailable |= reply.is_unavailable();
            pending.record(number, &reply, &mut recorder);
            pending.answer(number, reply);
        }
        drop(recorder); // a client that has its reply finds the command in INFO
        let starts_deferral = !was_deferring && pending.waits_for_memory();
        let dismiss = || self.should_look_elsewhere().then(|| self.disconnect()).is_some();
        if is_unavailable && MutexGuard::unlocked(&mut pending, dismiss) {
            pending.is_muted = true;
        }
        if pending.has_next() && pending.tracker.is_none() {
            self.append(&mut pending, usize::MAX);
            pending.has_unwritten = true;
        }
        let has_next = !is_followed && std::mem::take(&mut pending.has_unwritten);
        let to_send = pending.tracker.clone().filter(|_| pending.has_next() && !pending.has_sender);
        pending.has_sender |= to_send.is_some();
        let (all_answered, is_reading) = (pending.unanswered() == 0, pending.is_reading);
        let has_waiter = std::mem::take(&mut pending.has_waiter);
        self.notify_deferral(&pending);
        drop(pending);
        if starts_deferral {
            self.process().tasks.spawn(boxed(self.clone().resume_deferred()));
        }
        if let Some(tracker) = to_send {
            self.process().tasks.spawn(boxed(self.clone().send_tracked_replies(tracker)));
        }
        match (has_next, is_reading) {
            (false, _) => {}
            (true, true) => {} // `end_reading` writes the replies together with later ones
            (true, false) if all_answered => self.outbox.write_now(&self.stream),
            (true, false) => self.outbox.wake(),
        }
        if has_waiter {
            self.completed.notify_one();
        }
    }

    fn notify_deferral(&self, pending: &Pending) {
        if pending.waits_for_memory() {
            self.deferral_changed.notify_waiters();
        }
    }

    /// Returns whether this member is cut off, and the client can find another. Clients of Sentinel recover from a lost
    /// connection, but an error ends a worker of Celery.
    fn should_look_elsewhere(&self) -> bool {
        let balancer = self.server.store.balancer();
        let finds_others =
            self.divides_commands() || balancer.directory().get().own.addr(ListenerKind::Sentinel).is_some();
        finds_others && !balancer.readiness().ready && !self.process().withdraw.is_cancelled()
    }

    /// Moves at most `count` replies to the outbox, in the order of the commands, up to the first command that is not complete.
    fn append(&self, pending: &mut Pending, count: usize) {
        let mut replies = std::iter::from_fn(|| pending.next()).take(count);
        let mut large = None;
        loop {
            let follows_large = large.take().is_some();
            self.outbox.append_raw(|out| {
                if follows_large {
                    out.put_slice(b"\r\n");
                }
                for (reply, protocol) in replies.by_ref() {
                    let Some(protocol) = protocol else { continue };
                    match reply {
                        Reply::Bulk(bytes) if bytes.len() > TAIL_COPY_BYTES_MAX => {
                            bulk_header(bytes.len(), out);
                            large = Some(bytes);
                            return;
                        }
                        reply => reply.encode(protocol, out),
                    }
                }
            });
            match &large {
                Some(bytes) => self.outbox.append_piece(bytes.clone()),
                None => return replies.for_each(drop), // a closed outbox has taken none
            }
        }
    }

    /// Returns the options of a request for `caller` with a timeout.
    pub(super) fn request_options(&self, caller: &Caller, time: Duration) -> RequestOptions {
        RequestOptions { caller: caller.clone(), ..RequestOptions::within(time) }
    }
}

impl Output for Connection {
    fn push(&self, head: &[u8], body: &Bytes) -> usize {
        let mut pending = self.pending.lock(); // a large reply is appended in several steps under this lock
        if body.len() > TAIL_COPY_BYTES_MAX {
            self.outbox.append_raw(|out| out.put_slice(head));
            self.outbox.append_piece(body.clone());
        } else {
            self.outbox.append_raw(|out| [head, body].into_iter().for_each(|part| out.put_slice(part)));
        }
        let pushed_bytes = self.outbox.bytes().min(pending.pushed_bytes + head.len() + body.len());
        pending.pushed_bytes = pushed_bytes;
        drop(pending);
        self.outbox.wake();
        pushed_bytes
    }

    fn disconnect(&self) {
        self.server.clients.disconnect(self.id);
    }

    fn is_notified_of(&self, database: usize, key: &[u8]) -> bool {
        self.cluster.as_ref().is_none_or(|client| client.is_notified_of(database, key))
    }
}

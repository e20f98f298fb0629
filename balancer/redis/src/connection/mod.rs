//! One client connection: collects the replies of concurrent commands and writes them in the order of the commands.
//! `dispatch` describes the stages of a command.

mod caching;
pub(crate) mod clients;
mod closing;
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
use crate::connection::login::Login;
use crate::connection::pending::{Actions, Answer, Flush, Path, Pending, Task};
use crate::connection::reader::Reader;
use crate::connection::server::Server;
use crate::resp::reply::{Reply, bulk_header};
use bytes::{BufMut, Bytes};
use futures_util::FutureExt;
use parking_lot::Mutex;
use shkv_client::connection::RequestOptions;
use shkv_net::local::Process;
use shkv_net::outbox::{Outbox, SharedStream, TAIL_COPY_BYTES_MAX};
use shkv_net::platform::net::PeerState;
use shkv_net::tls::WriteHalf;
use shkv_proto::access::Caller;
use shkv_proto::message::ListenerKind;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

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

/// What may happen to a reply.
#[derive(Clone, Copy)]
enum Completion {
    /// It is sent. A client would repeat a write whose reply an error has replaced.
    Final,
    /// Its command has no effect, and is repeated if there is no [memory](large_replies) for it.
    Read,
}

/// Mutes a connection whose task is cancelled while it has commands, because nothing would resume them.
struct MuteOnDrop<'a>(&'a Connection);

impl Drop for MuteOnDrop<'_> {
    fn drop(&mut self) {
        if !self.0.pending.lock().is_empty() {
            self.0.step(Pending::mute);
        }
    }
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

    /// Runs the connection's task. It reads and starts commands until the client disconnects or violates the protocol,
    /// or the connection is closed. Then it waits for the replies.
    async fn run(self: &Arc<Self>, input: &mut Input, login: Login) -> io::Result<()> {
        let _guard = MuteOnDrop(self);
        let tasks = async {
            loop {
                match self.wait_for(Pending::task, false).await {
                    Task::SendTracked(tracker) => Box::pin(self.send_tracked_replies(tracker)).await,
                    Task::Resume(bytes) => Box::pin(self.resume_deferred(bytes)).await,
                }
            }
        };
        let reading = async {
            let ended = Box::pin(Reader::new(self.clone(), login).read(input)).await;
            self.set_reading(false);
            self.wait_until_answered().await;
            if self.outbox.has_held_byte() {
                self.stream.inspect(WriteHalf::cork);
            }
            self.outbox.close();
            ended
        };
        tokio::select! { // the first arm never ends, and has no work when all commands are answered
            biased;
            never = tasks => never,
            ended = reading => ended,
        }
    }

    /// Applies an event to the pending commands, and does what follows from it.
    ///
    /// The caller's thread does that, instead of a message to the connection's task: the executor needs an answer
    /// before its commit, and the hop would cost each reply a wake-up.
    fn step<T>(&self, event: impl FnOnce(&mut Pending) -> T) -> T {
        let mut pending = self.pending.lock();
        let result = event(&mut pending);
        if pending.has_due() {
            self.append(&mut pending, usize::MAX);
        }
        let actions = pending.actions();
        drop(pending);
        self.perform(actions);
        result
    }

    fn perform(&self, Actions { flush, wake, disconnect, abandoned }: Actions) {
        drop(abandoned);
        if disconnect {
            self.disconnect();
        }
        match flush {
            Some(Flush::Now) => self.outbox.write_now(&self.stream),
            Some(Flush::Later) => self.outbox.wake(),
            None => {}
        }
        wake.into_iter().for_each(std::task::Waker::wake);
    }

    /// Sets whether the reader is starting the commands of a read, whose replies are then sent in one write. Returns
    /// whether it was.
    fn set_reading(&self, is_reading: bool) -> bool {
        self.step(|pending| pending.set_reading(is_reading))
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
        let was_reading = self.set_reading(false);
        self.outbox.peer_progress().set_held_up(true);
        let waited = self.close.halt.run_until_cancelled(wait).await;
        self.outbox.peer_progress().set_held_up(false);
        self.set_reading(was_reading);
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
        self.wait_until(Pending::is_empty).await;
    }

    /// Waits until the pending commands satisfy `condition`. Only the reader may call this.
    async fn wait_until(&self, condition: impl Fn(&Pending) -> bool) {
        if !condition(&self.pending.lock()) {
            let was_reading = self.set_reading(false);
            self.wait_for(|pending| condition(pending).then_some(()), true).await;
            self.set_reading(was_reading);
        }
    }

    /// Waits until `find` returns a value; see [`Pending::sleep`]. Only the connection's task may call this. Cancel-safe.
    fn wait_for<T>(&self, find: impl Fn(&mut Pending) -> Option<T>, is_awaited: bool) -> impl Future<Output = T> {
        poll_fn(move |context| {
            let mut pending = self.pending.lock();
            find(&mut pending).map(Poll::Ready).unwrap_or_else(|| {
                pending.sleep(context.waker(), is_awaited);
                Poll::Pending
            })
        })
    }

    /// Completes consecutive commands. `first` is the sequence number of the first one.
    pub(super) fn complete(&self, first: u64, replies: impl IntoIterator<Item = Reply>) {
        self.settle((first..).zip(replies), Completion::Final, false);
    }

    /// Completes commands without an effect, each identified by its sequence number.
    fn complete_reads(&self, replies: impl IntoIterator<Item = (u64, Reply)>) {
        self.settle(replies, Completion::Read, false);
    }

    /// Answers or defers commands. `is_followed` is whether another reply follows without waiting for the client.
    fn settle(&self, replies: impl IntoIterator<Item = (u64, Reply)>, completion: Completion, is_followed: bool) {
        self.step(|pending| {
            // It is dropped before the flush, so a client that has its reply finds the command in INFO.
            let mut recorder = self.server.recorder();
            let mut is_unavailable = false;
            for (number, reply) in replies {
                let answer = match completion {
                    Completion::Final => Answer::Reply(reply),
                    Completion::Read => self.check_read(pending, number, reply),
                };
                pending.complete(number, answer, |call, reply, origin| {
                    is_unavailable |= reply.is_unavailable();
                    recorder.record(call, reply, origin);
                });
            }
            if is_unavailable && self.should_look_elsewhere() {
                pending.mute();
            }
            if is_followed {
                pending.expect_reply();
            }
        });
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

//! One client connection: collects the replies of concurrent commands and writes them in the order of the commands.

mod caching;
pub(crate) mod clients;
pub(crate) mod dispatch;
mod functions;
mod guesses;
mod key_counts;
pub(crate) mod listen;
mod login;
pub(crate) mod pending;
pub(crate) mod pipeline;
pub(crate) mod read_ahead;
pub(crate) mod reader;
pub(crate) mod server;
pub(crate) mod session;
mod stats;
pub(crate) mod waiting;
pub(crate) mod watch;

use super::COMMAND_TIMEOUT;
use super::channels::Output;
use super::executor::{Outcome, Request, Transaction, key_id};
use crate::cluster::{ClusterSession, Slots};
use crate::commands::change;
use crate::commands::command::{AfterGet, Command, Set};
use crate::connection::login::Login;
use crate::connection::pending::{Path, Pending};
use crate::connection::pipeline::{RowRequest, ShardBatch};
use crate::connection::reader::Reader;
use crate::connection::server::Server;
use crate::monitoring::Call;
use crate::resp::reply::{Protocol, Reply, bulk_header, wrong_type};
use crate::storage::encoding::CollectionType;
use bytes::{BufMut, Bytes};
use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use shkv_client::connection::RequestOptions;
use shkv_net::local::{LocalRequest, Process};
use shkv_net::outbox::{Outbox, SharedStream, TAIL_COPY_BYTES_MAX};
use shkv_net::response_budget;
use shkv_net::task::boxed;
use shkv_net::tls::{ReadHalf, WriteHalf};
use shkv_net::write_ids::WriteTicket;
use shkv_proto::access::Caller;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::limits::CREDIT_REQUESTS;
use shkv_proto::message::{ChangeDone, Failure, GetDone, ListenerKind};
use shkv_proto::{Epoch, Frame, KeyspaceId, Kind};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum size of the replies that wait for an earlier reply of their connection. Above it, further large replies are replaced by errors.
const HELD_BYTES_MAX: usize = 64 << 20;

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
    /// Id of the connection. It also selects which of the links to a node carries the connection's requests.
    pub(super) id: u64,
    /// Address of the client.
    pub(super) peer_addr: Option<SocketAddr>,
    /// Set for a client of Redis Cluster that divides its commands among the members.
    slots: Option<Arc<Slots>>,
}

impl Connection {
    /// Creates a connection from which nothing has been read yet.
    pub(super) fn new(
        server: Arc<Server>,
        half: WriteHalf,
        id: u64,
        peer_addr: Option<SocketAddr>,
        slots: Option<Arc<Slots>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            server,
            outbox: Outbox::for_responses(),
            stream: SharedStream::new(half),
            pending: Mutex::default(),
            completed: Notify::new(),
            id,
            peer_addr,
            slots,
        })
    }

    /// Returns the tasks and secrets of the process.
    pub(super) fn process(&self) -> &Process {
        self.server.store.process()
    }

    /// Sends a request whose rights have been checked. `first` is the sequence number of the first command that waits for it.
    pub(super) fn send(self: &Arc<Self>, frame: Frame, target: Target, first: u64, kind: RequestKind) {
        let counted_as = match &kind {
            RequestKind::Get(_) => (Kind::Get, 1),
            RequestKind::Put(..) => (Kind::Put, 1),
            RequestKind::Change(..) => (Kind::Change, 1),
            RequestKind::Batch(batch) => (Kind::Get, batch.len() as u64),
        };
        let (received, resolved_at) = (target.received, Some(target.resolved_at));
        let (deadline, link_index, connection) = (received + COMMAND_TIMEOUT.get(), self.id as usize, self.clone());
        let request = LocalRequest {
            frame,
            received,
            deadline,
            link_index,
            counted_as,
            resolved_at,
            is_tentative: false,
            yields_to_locks: false,
        };
        let on_response = move |result| kind.complete(&connection, target, first, result);
        self.server.store.balancer().send(request, Box::new(on_response));
    }

    /// Passes a command to the executor after its request has failed without any effect. `count` commands get its reply.
    fn execute_again(self: &Arc<Self>, command: Command, target: Target, first: u64, count: usize) {
        let connection = self.clone();
        let writes = command.writes();
        let on_done = move |outcome: Outcome| {
            let reply = match outcome {
                Ok(committed) => committed.and_then(|mut committed| committed.replies.pop()).unwrap_or(Reply::Null),
                Err(failure) => Reply::from_failure(&failure),
            };
            // The reply to a write cannot be replaced by an error, because the client would retry it.
            let reply = if writes { reply } else { connection.within_budget(reply, count) };
            connection.complete(first, std::iter::repeat_n(reply, count));
        };
        let options =
            RequestOptions { caller: target.caller, ..RequestOptions::until(target.received + COMMAND_TIMEOUT.get()) };
        self.server.executor.submit(vec![Request::new(Transaction::of(target.database, command), options, on_done)]);
    }

    /// Writes replies until the reader closes the outbox.
    pub(super) async fn write(&self) -> io::Result<()> {
        self.outbox.write_to(&mut self.stream.clone()).await
    }

    /// Ends the stream at once. Commands in flight keep the socket open, so the client would otherwise wait for their timeout.
    pub(super) fn shut_down(&self) {
        let _ = self.stream.clone().shutdown().now_or_never(); // if the client does not read, the socket is closed later
    }

    /// Reads and starts commands until the client disconnects or violates the protocol, or the balancer stops. Then waits for the replies.
    pub(super) async fn read(
        self: &Arc<Self>,
        half: ReadHalf,
        login: Login,
        cluster: Option<ClusterSession>,
    ) -> io::Result<()> {
        let ended = Box::pin(Reader::new(self.clone(), login, cluster).read(half)).await;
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

    /// Returns whether commands can start on a path without waiting for pending ones.
    pub(super) fn allows(&self, path: Path) -> bool {
        self.pending.lock().allows(path)
    }

    /// Registers commands as pending, and returns the sequence number of the first. First waits until few enough commands are pending,
    /// and none on another path. `path` is `None` if the commands need no execution. Only the reader may call this.
    pub(super) async fn begin(
        &self,
        calls: impl IntoIterator<Item = Call>,
        path: Option<Path>,
        protocol: Option<Protocol>,
    ) -> u64 {
        self.begin_within(CREDIT_REQUESTS as usize, calls, path, protocol).await
    }

    /// Like [`Connection::begin`], with another limit of pending commands.
    #[expect(clippy::disallowed_methods, reason = "reads the clock: for the latency of commands")]
    pub(super) async fn begin_within(
        &self,
        pending_max: usize,
        calls: impl IntoIterator<Item = Call>,
        path: Option<Path>,
        protocol: Option<Protocol>,
    ) -> u64 {
        self.wait_until(|pending| pending.len() < pending_max && path.is_none_or(|path| pending.allows(path))).await;
        let now = Instant::now();
        let mut pending = self.pending.lock();
        let mut first = None;
        for mut call in calls {
            call.started.get_or_insert(now);
            first.get_or_insert(pending.begin(call, path, protocol));
        }
        first.expect("there is a command")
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

    /// Completes commands, each identified by its sequence number. Writes the replies that no longer wait for an earlier reply.
    pub(super) fn complete_all(self: &Arc<Self>, replies: impl IntoIterator<Item = (u64, Reply)>) {
        let mut pending = self.pending.lock();
        let mut recorder = self.server.recorder();
        let mut is_unavailable = false;
        for (number, reply) in replies {
            is_unavailable |= reply.is_unavailable();
            pending.record(number, &reply, &mut recorder);
            pending.answer(number, reply);
        }
        drop(recorder); // a client that has its reply finds the command in INFO
        if is_unavailable && MutexGuard::unlocked(&mut pending, || self.dismiss_if_cut_off()) {
            pending.is_muted = true;
        }
        let has_next = pending.has_next() && pending.tracker.is_none();
        if has_next {
            self.append(&mut pending, usize::MAX);
        }
        let to_send = pending.tracker.clone().filter(|_| pending.has_next() && !pending.has_sender);
        pending.has_sender |= to_send.is_some();
        let (all_answered, is_reading) = (pending.unanswered() == 0, pending.is_reading);
        let has_waiter = std::mem::take(&mut pending.has_waiter);
        drop(pending);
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

    /// Closes the connection if the client should look for another member, and returns whether it has. Clients of
    /// Sentinel recover from a lost connection, but an error ends a worker of Celery.
    fn dismiss_if_cut_off(&self) -> bool {
        let balancer = self.server.store.balancer();
        let finds_others =
            self.slots.is_some() || balancer.directory().get().own.addr(ListenerKind::Sentinel).is_some();
        let dismisses = finds_others && !balancer.readiness().ready;
        if dismisses {
            self.disconnect();
        }
        dismisses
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

    /// Returns the reply, or an error if `count` copies of it exceed the memory limits for replies.
    pub(super) fn within_budget(&self, reply: Reply, count: usize) -> Reply {
        let bytes = reply.bytes() * count;
        if bytes <= TAIL_COPY_BYTES_MAX {
            return reply; // the number of pending commands is bounded, and so is the sum of small replies
        }
        let pending_bytes = self.pending.lock().bytes();
        if pending_bytes <= HELD_BYTES_MAX && self.outbox.has_room(bytes) {
            reply
        } else {
            Reply::from_failure(&response_budget::exceeded())
        }
    }

    /// Returns the reply to GET for a row's value. `count` is the number of commands that receive the reply.
    pub(super) fn value(&self, value: Bytes, count: usize) -> Reply {
        if CollectionType::of(&value).is_some() { wrong_type() } else { self.within_budget(Reply::Bulk(value), count) }
    }

    /// Returns the options of a request for `caller` with a timeout.
    pub(super) fn request_options(&self, caller: &Caller, time: Duration) -> RequestOptions {
        RequestOptions { caller: caller.clone(), ..RequestOptions::within(time) }
    }
}

impl Output for Connection {
    fn push(&self, head: &[u8], body: &Bytes) -> usize {
        let pending = self.pending.lock(); // a large reply is appended in several steps under this lock
        if body.len() > TAIL_COPY_BYTES_MAX {
            self.outbox.append_raw(|out| out.put_slice(head));
            self.outbox.append_piece(body.clone());
        } else {
            self.outbox.append_raw(|out| [head, body].into_iter().for_each(|part| out.put_slice(part)));
        }
        drop(pending);
        self.outbox.wake();
        self.outbox.bytes()
    }

    fn disconnect(&self) {
        self.server.clients.disconnect(self.id);
    }

    fn is_notified_of(&self, database: usize, key: &[u8]) -> bool {
        self.slots.as_ref().is_none_or(|slots| database == 0 && slots.notifies_of(key))
    }
}

/// The database, caller and start of commands that bypass the executor.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) database: usize,
    pub(super) keyspace: KeyspaceId,
    /// Epoch of the map in which the keyspace was looked up.
    pub(super) resolved_at: Epoch,
    pub(super) caller: Caller,
    /// When the first command was read; the timeout starts here.
    pub(super) received: Instant,
}

/// The commands that wait for the response to a request.
pub(super) enum RequestKind {
    /// `GET`s of one row.
    Get(RowRequest),
    /// This number of `SET`s of one row, of which only the last one is sent.
    Put(usize, Set, WriteTicket),
    /// A command that the shard applies.
    Change(Command, WriteTicket),
    /// `GET`s of several rows.
    Batch(Box<ShardBatch>),
}

impl RequestKind {
    /// Completes the commands with the result of their request.
    fn complete(self, connection: &Arc<Connection>, target: Target, first: u64, result: Result<Frame, Failure>) {
        let is_swapped = matches!(result, Err(Failure::Aborted { .. }));
        match self {
            Self::Get(RowRequest { key, count, .. }) if is_swapped => {
                connection.execute_again(Command::Get { key, then: AfterGet::Keep }, target, first, count);
            }
            Self::Put(count, set, _) if is_swapped => connection.execute_again(Command::Set(set), target, first, count),
            Self::Get(RowRequest { count, .. }) => {
                let reply = match result.map(|answer| (codec::decode::<GetDone>(&answer.head), answer.tail)) {
                    Ok((Ok(GetDone { version: Some(_), .. }), value)) => connection.value(value, count),
                    Ok((Ok(GetDone { version: None, .. }), _)) => Reply::Null,
                    Ok((Err(error), _)) => Reply::from_failure(&undecodable_read(error)),
                    Err(failure) => Reply::from_failure(&failure),
                };
                connection.server.stats.count_lookups(&reply, count);
                match count {
                    1 => connection.complete(first, [reply]),
                    count => connection.complete(first, std::iter::repeat_n(reply, count)),
                }
            }
            Self::Put(count, _, ticket) => {
                drop(ticket);
                let reply = result.map_or_else(|failure| Reply::from_failure(&failure), |_| Reply::OK);
                connection.complete(first, std::iter::repeat_n(reply, count));
            }
            Self::Change(command, ticket) => {
                drop(ticket);
                complete_change(connection, command, target, first, result);
            }
            Self::Batch(batch) => batch.complete(connection, result),
        }
    }
}

/// Completes a command with the result of its `Change` request, or passes it to the executor if the shard has not applied it.
fn complete_change(
    connection: &Arc<Connection>,
    command: Command,
    target: Target,
    number: u64,
    result: Result<Frame, Failure>,
) {
    let Server { executor, stats, .. } = &*connection.server;
    let key = key_id(target.database, command.key().expect("it changes one row"));
    executor.direct_changes.end(key);
    let commands = std::slice::from_ref(&command);
    let replies = result.map(|answer| {
        let done: ChangeDone = codec::decode(&answer.head).ok()?;
        change::replies(commands, &done.results, answer.tail)
    });
    let reply = match replies {
        Ok(Some(mut replies)) => replies.pop(),
        Ok(None) => Some(Reply::from_failure(&Failure::unknown("the node's response cannot be decoded"))),
        Err(Failure::Condition { .. }) => change::condition_failed(commands),
        Err(Failure::Aborted { .. }) => None, // the database was swapped or dropped
        Err(failure) if change::is_refused_by_value(&failure) => None,
        Err(failure) => Some(Reply::from_failure(&failure)),
    };
    let Some(reply) = reply else { return connection.execute_again(command, target, number, 1) };
    if matches!(command, Command::Get { .. }) {
        stats.count_lookups(&reply, 1);
    }
    executor.wake(std::iter::once((key, None))); // a client that waits for a stream gets an error if that was deleted
    connection.complete(number, [reply]);
}

/// Returns the failure of a read whose response cannot be decoded.
#[expect(clippy::needless_pass_by_value, reason = "map_err passes the error by value")]
pub(super) fn undecodable_read(error: CodecError) -> Failure {
    Failure::Busy { retry_after_ms: 0, text: format!("a node's response cannot be decoded: {error}") }
}

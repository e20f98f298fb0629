//! Reads the commands of a connection and starts them.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for timeouts")]

mod actions;
mod long_pipeline;

use super::caching::Caching;
use super::clients::ClientState;
use super::closing;
use super::functions::FunctionContext;
use super::input::{Input, READ_BYTES};
use super::login::Login;
use super::pending::Path;
use super::segment::{Entry, Segment};
use super::session::{Action, Session};
use super::{Connection, waiting};
use crate::channels::{Identity, Subscriptions};
use crate::cluster::{Adapted, ClusterSession, Position};
use crate::commands::blocking::BlockingCommand;
use crate::commands::command::Command;
use crate::commands::role::Role;
use crate::monitoring::{Call, Origin};
use crate::resp::parse::{Parser, Request, payload_bytes_max};
use crate::resp::reply::Reply;
use crate::script::{self, Preparation};
use crate::tracking::{ReplyKeys, Settings};
use crate::{COMMAND_BYTES_MAX, COMMAND_TIMEOUT};
use bytes::BytesMut;
use shkv_net::budget::FREE_BYTES;
use shkv_net::intake::{Held, Intake};
use shkv_net::platform::net::PeerState;
use shkv_proto::access::Caller;
use shkv_proto::limits::{OUTBOX_BYTES_SOFT, VALUE_BYTES_MAX};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of bytes that are read ahead while a blocking command waits.
const READ_AHEAD_BYTES_MAX: usize = 1 << 20;
/// Bytes of messages after which a connection waits until they are published, so that a pipeline does not fill the hub's queue.
const PUBLISHED_BYTES_MAX: usize = 4 << 20;
/// Time within which a client must authenticate if the cluster is closed, that is, if it requires access tokens.
pub(crate) const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Why the reader stopped processing its buffer.
enum ReadOutcome {
    /// The buffer holds no complete command.
    NeedMore,
    /// The client must read replies before more commands start.
    Backpressure,
    /// A command blocks, and all later commands wait for it.
    Block(BlockingCommand, Position),
    /// The connection is to be closed.
    Close,
}

/// The reading half of a connection.
pub(crate) struct Reader {
    connection: Arc<Connection>,
    session: Session,
    /// Commands that are not started yet; none whenever the reader waits for the client.
    segment: Segment,
    /// The record of the current command, until it has a place among the replies.
    call: Call,
    /// Bytes of the replies that the reader has produced since the outbox was last below its soft limit.
    replied_bytes: usize,
    /// Bytes of the messages that were started since all commands were last answered.
    published_bytes: usize,
    /// Bytes of the commands that were started since the reader last found all of them answered.
    started_bytes: usize,
    intake: Intake,
    /// `None` until the first command for subscriptions.
    subscriptions: Option<Subscriptions>,
    caching: Caching,
    /// Set for a client of Redis Cluster.
    cluster: Option<ClusterSession>,
}

impl Reader {
    /// Creates a reader for a connection from which nothing has been read yet.
    pub(crate) fn new(connection: Arc<Connection>, login: Login) -> Self {
        let cluster = connection.cluster.clone().map(ClusterSession::new);
        let mut session = Session::new(connection.process().keyring.clone());
        session.scripts.cache = connection.server.scripts.clone();
        session.login = login;
        session.role = if cluster.is_some() { Role::Master } else { connection.server.role() };
        session.is_cluster = cluster.is_some();
        let segment = Segment::default();
        let reader = Self {
            caching: Caching::new(&connection),
            connection,
            session,
            segment,
            call: Call::default(),
            replied_bytes: 0,
            published_bytes: 0,
            started_bytes: 0,
            intake: Intake::default(),
            subscriptions: None,
            cluster,
        };
        reader.share_state();
        reader
    }

    /// Reads and starts commands until the client disconnects or violates the protocol, or the connection is closed.
    pub(super) async fn read(&mut self, input: &mut Input) -> io::Result<()> {
        let connection = self.connection.clone();
        let (mut buffer, mut parser) = (BytesMut::new(), Parser::default());
        let authentication_deadline = Instant::now() + AUTHENTICATION_TIMEOUT;
        loop {
            let is_unauthenticated = self.session.is_unauthenticated();
            let is_between_commands = buffer.is_empty() && parser.held_bytes() == 0;
            let receiving = self.receive(input, &mut buffer, &parser);
            let bytes = if is_unauthenticated {
                let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the client did not authenticate in time");
                tokio::time::timeout_at(authentication_deadline, receiving).await.map_err(timed_out)??
            } else {
                receiving.await?
            };
            self.hold(&buffer, &parser);
            connection.outbox.peer_progress().add_received(bytes);
            if input.is_closing() {
                connection.outbox.hold_last_byte();
            }
            if let Some(cluster) =
                self.cluster.as_mut().filter(|_| is_between_commands && connection.allows(Path::Alone))
            {
                cluster.end_pipeline();
            }
            if bytes == 0 || !self.start_received(input, &mut parser, &mut buffer).await? {
                return Box::pin(self.finish_subscriptions()).await;
            }
        }
    }

    /// Starts the complete commands in the buffer. Returns false if the connection must be closed.
    async fn start_received(
        &mut self,
        input: &mut Input,
        parser: &mut Parser,
        buffer: &mut BytesMut,
    ) -> io::Result<bool> {
        let connection = self.connection.clone();
        let mut has_continued = false;
        loop {
            if connection.unread_reply_bytes() > OUTBOX_BYTES_SOFT {
                let drained = connection.close.halt.run_until_cancelled(self.until_drained(input));
                Box::pin(drained).await.ok_or_else(closing::halted)?;
            }
            if connection.outbox.peer_progress().is_deadlocked() {
                return Box::pin(self.refuse_rest(input, parser, buffer)).await.map(|()| false);
            }
            if !self.intake.has_turn() {
                connection.pace().await?;
            }
            let outcome = connection.reading_ahead(input, pin!(self.start_buffered(parser, buffer))).await?;
            match outcome {
                ReadOutcome::NeedMore => return Ok(true),
                ReadOutcome::Backpressure => {}
                ReadOutcome::Close => return Ok(false),
                ReadOutcome::Block(blocking, position) => {
                    let follows_others =
                        has_continued || !connection.allows(Path::Alone) || connection.outbox.has_held_byte();
                    let position = if follows_others { Position::InPipeline } else { position };
                    if !self.block(blocking, position, input, buffer).await? {
                        return Ok(false);
                    }
                }
            }
            has_continued = true;
        }
    }

    /// Starts commands until the buffer has no complete one, or the reader must do something else.
    async fn start_buffered(&mut self, parser: &mut Parser, buffer: &mut BytesMut) -> io::Result<ReadOutcome> {
        self.replied_bytes = 0;
        self.session.check_token();
        self.connection.set_reading(true);
        let buffered = buffer.len();
        let queued_bytes = self.session.queued_bytes();
        let outcome = self.process_buffer(parser, buffer).await?;
        self.started_bytes += (buffered + queued_bytes).saturating_sub(buffer.len() + self.session.queued_bytes());
        if buffered > READ_AHEAD_BYTES_MAX && buffer.len() < READ_BYTES {
            *buffer = BytesMut::from(&buffer[..]); // an idle connection must not keep the memory of a large command
        }
        self.segment.start(&self.connection).await?;
        self.connection.set_reading(false);
        Ok(outcome)
    }

    /// Waits until the client has read enough of its replies.
    async fn until_drained(&mut self, input: &mut Input) {
        let Connection { server, outbox, .. } = &*self.connection;
        if self.session.is_unauthenticated() {
            return outbox.drained_to(OUTBOX_BYTES_SOFT).await;
        }
        self.intake.end_turn(); // other clients must not wait for this one to read
        input.read_ahead(&server.read_ahead, outbox).await;
    }

    /// Records and returns the memory of the connection's commands.
    fn hold(&mut self, buffer: &BytesMut, parser: &Parser) -> Held {
        let incomplete_bytes = buffer.len() + parser.held_bytes() + self.session.queued_bytes();
        let held = Held { incomplete_bytes, complete_bytes: self.started_bytes };
        self.intake.hold(held);
        held
    }

    /// Reads more bytes, as far as the process has [memory for requests](shkv_net::intake).
    async fn receive(&mut self, input: &mut Input, buffer: &mut BytesMut, parser: &Parser) -> io::Result<usize> {
        let held = self.hold(buffer, parser);
        if self.has_unconfirmed_subscriptions() {
            tokio::select! { // cancel-safe: bytes that were read are in the buffer
                biased;
                finished = Box::pin(self.finish_subscriptions()) => finished?,
                read = input.read(buffer), if held.incomplete_bytes <= FREE_BYTES => return read,
            }
        }
        if held.bytes() > FREE_BYTES && !self.intake.is_scarce() {
            tokio::select! { // cancel-safe: bytes that were read are in the buffer
                biased;
                () = self.connection.wait_until_answered() => {}
                read = input.read(buffer) => return read,
            }
        }
        if held.bytes() > FREE_BYTES || self.intake.has_turn() {
            let halt = self.connection.close.halt.clone();
            Box::pin(halt.run_until_cancelled(self.make_room(input, buffer, parser)))
                .await
                .ok_or_else(closing::halted)??;
        }
        self.intake.read(input.read_at_most(self.intake.read_bytes_max(), buffer)).await
    }

    /// Waits until the earlier commands are answered, and then for memory. They may wait for this client to read, so
    /// they must not be pending while others wait for this connection.
    async fn make_room(&mut self, input: &mut Input, buffer: &BytesMut, parser: &Parser) -> io::Result<()> {
        self.connection.reading_ahead(input, pin!(self.connection.wait_until_answered())).await;
        self.started_bytes = 0;
        self.hold(buffer, parser);
        if self.intake.must_wait() { self.intake.make_room(&input.half).await } else { Ok(()) }
    }

    /// Executes a blocking command, and reads ahead while it waits, to notice when the client disconnects. Returns false if the
    /// connection must be closed. Even then it answers an attempt that has taken an item.
    async fn block(
        &mut self,
        blocking: BlockingCommand,
        position: Position,
        input: &mut Input,
        buffer: &mut BytesMut,
    ) -> io::Result<bool> {
        let connection = self.connection.clone();
        self.call.forget_words();
        connection.reading_ahead(input, pin!(connection.wait_until_answered())).await;
        self.started_bytes = 0;
        self.intake.hold(Held { incomplete_bytes: buffer.len(), complete_bytes: 0 }); // nobody may wait for its end
        if connection.peer_state() == PeerState::Reset || connection.has_departed().await {
            return Ok(false);
        }
        let caller = (self.caller(), self.session.token_check());
        let unblock = connection.server.clients.block(connection.id);
        let mut keys = ReplyKeys::default();
        if self.caching.tracker().is_some() && blocking.command.writes() {
            blocking.command.each_key(|key| keys.written.extend([key.clone()]));
        }
        let timed_out = blocking.timed_out();
        let interrupt = connection.close.finish.child_token();
        let mut waiting =
            Box::pin(waiting::wait(blocking, connection.clone(), self.session.database, caller, unblock, &interrupt));
        let reply = loop {
            tokio::select! { // cancel-safe: bytes that were read are in the buffer
                biased;
                reply = &mut waiting => break reply,
                read = input.read(buffer), if buffer.len() < READ_AHEAD_BYTES_MAX && !interrupt.is_cancelled() => {
                    if read? == 0 {
                        interrupt.cancel();
                    }
                }
            }
        };
        // Without a reply, the client would repeat the other commands of the pipeline.
        let must_reply = position == Position::InPipeline && connection.close.finish.is_cancelled();
        let Some(reply) = reply.or(must_reply.then_some(timed_out)) else { return Ok(false) };
        let calls = [std::mem::take(&mut self.call)];
        let protocol = self.session.reply_protocol();
        let number = connection.pending.lock().begin(calls, Some(Path::Alone), protocol, Instant::now());
        connection.set_keys(number, keys);
        connection.complete(number, [reply]);
        Ok(true)
    }

    /// Starts the complete commands in the buffer. Stops at the first blocking command.
    async fn process_buffer(&mut self, parser: &mut Parser, buffer: &mut BytesMut) -> io::Result<ReadOutcome> {
        // All commands in the buffer were sent before the libraries are read, so once is enough for them.
        let mut has_libraries = false;
        let mut is_first = true;
        loop {
            let is_full = self.segment.is_full(self.connection.server.queued.len());
            if self.replied_bytes > OUTBOX_BYTES_SOFT || (is_full && buffer.len() > READ_BYTES) {
                return Ok(ReadOutcome::Backpressure);
            }
            if self.published_bytes > PUBLISHED_BYTES_MAX {
                self.finish_earlier().await?;
            }
            if is_full {
                self.segment.start(&self.connection).await?;
                self.connection.pace().await?;
            }
            let buffered = buffer.len();
            let request = match parser.next(buffer, self.session.is_unauthenticated()) {
                Ok(None) => return Ok(ReadOutcome::NeedMore),
                Ok(Some(request)) => request,
                Err(error) => {
                    tracing::info!(%error, client = ?self.connection.peer_addr, "closing a Redis connection after a protocol error");
                    Box::pin(self.finish_subscriptions()).await?;
                    self.reply(Reply::error(error)).await?;
                    return Ok(ReadOutcome::Close);
                }
            };
            self.connection.server.stats.count_command();
            self.segment.bytes += buffered - buffer.len();
            if self.has_unconfirmed_subscriptions() && !changes_subscriptions(&request) {
                Box::pin(self.finish_subscriptions()).await?;
            }
            let action = match request {
                Request::Command(words) => {
                    let prepared = match self.session.preparation(&words) {
                        Some(Preparation::Libraries) if has_libraries => Ok(()),
                        Some(preparation) => Box::pin(self.prepare(preparation, &mut has_libraries)).await,
                        None => Ok(()),
                    };
                    let prepared = prepared.inspect_err(|_| self.session.refuse(&words));
                    let action = prepared.map_or_else(Action::Reply, |()| self.session.next_action(&words));
                    self.call = Call::new(words, self.session.caller());
                    action
                }
                Request::TooLarge(bytes) => {
                    self.session.abort_transaction();
                    Action::Reply(Reply::error(format_args!(
                        "the command has {bytes} bytes; the limit is {COMMAND_BYTES_MAX}, and {VALUE_BYTES_MAX} for a value; \
                         only the command RESTORE takes a payload of {}",
                        payload_bytes_max()
                    )))
                }
            };
            if self.session.queued_bytes() == 0 {
                self.intake.complete_request();
            }
            let position = if std::mem::take(&mut is_first) { Position::Alone } else { Position::InPipeline };
            let is_only = position == Position::Alone && buffer.is_empty();
            let action = match self.adapt(action, is_only, false) {
                Adapted::Execute(action) => action,
                adapted => Box::pin(self.finish_adapting(adapted, is_only)).await?,
            };
            has_libraries &= !matches!(action, Action::Function(_));
            if matches!(action, Action::Hello | Action::Reset) {
                self.caching.inbox.pause();
            }
            if std::mem::take(&mut self.session.has_changed) && !Box::pin(self.apply_change()).await {
                return Ok(ReadOutcome::Close);
            }
            match action {
                Action::Rows(command) => self.add(Entry::Command(command)).await?,
                Action::Reply(reply) => {
                    // An invalid or redirected change of subscriptions has not waited above.
                    if self.has_unconfirmed_subscriptions() {
                        Box::pin(self.finish_subscriptions()).await?;
                    }
                    self.reply(reply).await?;
                }
                Action::Block(blocking) => return Ok(ReadOutcome::Block(blocking, position)),
                Action::Close => {
                    self.reply(Reply::OK).await?;
                    return Ok(ReadOutcome::Close);
                }
                action => Box::pin(self.execute(action)).await?,
            }
            if self.session.is_killed {
                return Ok(ReadOutcome::Close);
            }
        }
    }

    /// See [`ClusterSession::adapt`]. `is_only` is whether the command was the only one in the buffer.
    #[inline]
    fn adapt(&mut self, action: Action, is_only: bool, is_confirmed: bool) -> Adapted {
        let Some(cluster) = &mut self.cluster else { return Adapted::Execute(action) };
        let position =
            if is_only && self.connection.allows(Path::Alone) { Position::Alone } else { Position::InPipeline };
        cluster.adapt(action, &mut self.session, position, is_confirmed)
    }

    /// Returns the action to execute.
    async fn finish_adapting(&mut self, mut adapted: Adapted, is_only: bool) -> io::Result<Action> {
        loop {
            match adapted {
                Adapted::Execute(action) => return Ok(action),
                Adapted::Unconfirmed(action) => {
                    self.segment.start(&self.connection).await?;
                    let cluster = self.cluster.as_ref().expect("only its actions are adapted");
                    self.connection.pause(cluster.confirm(&action)).await?;
                    adapted = self.adapt(action, is_only, true);
                }
                Adapted::ReplyAndClose(reply) => {
                    self.connection.close.finish.cancel();
                    return Ok(Action::Reply(reply));
                }
            }
        }
    }

    /// Shares a change of the session, after the delay of a password. Returns false if the connection must be closed.
    async fn apply_change(&mut self) -> bool {
        if let Some(until) = self.session.login.delayed_until.take() {
            let stop = &self.connection.process().stop;
            if stop.run_until_cancelled(tokio::time::sleep_until(until)).await.is_none() {
                return false;
            }
        }
        self.share_state();
        // From now on the listener finds this connection if its password is removed.
        let passwords = self.session.login.passwords.as_ref();
        !passwords.zip(self.session.caller()).is_some_and(|(passwords, caller)| passwords.is_removed(caller))
    }

    /// Does what parsing a call of a script needs, and must not do on this thread. An error is the reply to the command.
    async fn prepare(&mut self, preparation: Preparation, has_libraries: &mut bool) -> Result<(), Reply> {
        let (server, options) =
            (&self.connection.server, self.connection.request_options(&self.caller(), COMMAND_TIMEOUT.get()));
        match preparation {
            Preparation::Libraries => {
                let context = FunctionContext {
                    executor: &server.executor,
                    options: &options,
                    is_broadcast: self.cluster.is_some(),
                };
                server.functions.libraries(&context).await.map(|libraries| {
                    self.session.scripts.libraries = libraries;
                    *has_libraries = true;
                })
            }
            Preparation::Compile(text) => {
                let cache = server.scripts.clone();
                let compiled = server.executor.on_thread(options.deadline, move || script::precompile(&text, &cache));
                compiled.await.unwrap_or_else(|failure| Err(Reply::from_failure(&failure)))
            }
        }
    }

    /// Returns the identity with which commands are executed. An unauthenticated client gets no command executed.
    fn caller(&self) -> Caller {
        self.session.caller().unwrap_or(&self.segment.caller).clone()
    }

    /// Adds a command to the segment. First starts the earlier ones if the state of the session has changed since.
    async fn add(&mut self, entry: Entry) -> io::Result<()> {
        let Self { connection, session, segment, .. } = self;
        let has_same_caller = match (session.caller(), &segment.caller) {
            (None, _) | (Some(Caller::Trusted), Caller::Trusted) => true,
            (Some(Caller::Token(a)), Caller::Token(b)) => a.id == b.id,
            (Some(_), _) => false,
        };
        let is_caching = session.tracking.as_ref().is_some_and(Settings::is_caching);
        if is_caching != segment.is_caching
            || !has_same_caller
            || (session.database, session.reply_protocol()) != (segment.database, segment.protocol)
        {
            segment.start(connection).await?;
            segment.is_caching = is_caching;
            (self.segment.caller, self.segment.database, self.segment.protocol) =
                (self.caller(), self.session.database, self.session.reply_protocol());
        }
        if let Entry::Command(Command::Publish(message)) = &entry {
            self.published_bytes += message.payload.len();
        }
        // The rest of its time is a wait, unless the executor reports an evaluation.
        self.call.work = Some(self.call.started.map_or(Duration::ZERO, |started| started.elapsed()));
        self.segment.entries.push(entry);
        self.segment.calls.push(std::mem::take(&mut self.call));
        Ok(())
    }

    /// Sends a reply after the replies to all earlier commands.
    async fn reply(&mut self, reply: Reply) -> io::Result<()> {
        self.replied_bytes += reply.bytes() + size_of::<Reply>();
        self.add(Entry::Reply(reply)).await
    }

    /// Waits until all earlier commands are answered.
    async fn finish_earlier(&mut self) -> io::Result<()> {
        self.segment.start(&self.connection).await?;
        self.connection.wait_until_answered().await;
        self.published_bytes = 0;
        Ok(())
    }

    fn origin(&self) -> Origin {
        Origin { addr: self.connection.peer_addr, name: self.session.name.clone() }
    }

    fn identity(&self) -> Identity {
        Identity { protocol: self.session.protocol, caller: self.caller(), token_check: self.session.token_check() }
    }

    /// Copies the state of the session to where other tasks read it.
    fn share_state(&self) {
        self.connection.pending.lock().origin = self.origin();
        let Session { name, database, protocol, subscriptions, .. } = &self.session;
        let caller = self.session.caller().cloned();
        if let Some(subscribed) = self.subscriptions.as_ref().filter(|_| caller.is_some() && *subscriptions != [0; 3]) {
            subscribed.set_identity(self.identity());
        }
        if let Some(client) = &self.connection.cluster {
            client.set_event_topics(self.subscriptions.as_ref().is_some_and(Subscriptions::has_event_topics));
        }
        let (name, database, protocol, subscriptions) = (name.clone(), *database, *protocol, *subscriptions);
        let is_listening =
            subscriptions != [0; 3] && self.subscriptions.as_ref().is_some_and(Subscriptions::is_listening);
        self.caching.inbox.update(caller.is_some().then(|| self.identity()), is_listening);
        let tracking =
            self.session.tracking.as_ref().map(|settings| (settings.mode, Settings::redirect_id(Some(settings))));
        let inbox = Arc::downgrade(&self.caching.inbox);
        let state = ClientState { name, database, protocol, caller, subscriptions, tracking, inbox };
        self.connection.server.clients.update(self.connection.id, state);
    }
}

/// Returns whether a request is `SUBSCRIBE`, `UNSUBSCRIBE`, or one of their forms for patterns and shards.
fn changes_subscriptions(request: &Request) -> bool {
    let Request::Command(words) = request else { return false };
    words.first().is_some_and(|name| name.to_ascii_uppercase().ends_with(b"SUBSCRIBE"))
}

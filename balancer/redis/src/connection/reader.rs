//! Reads the commands of a connection and starts them.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for timeouts")]

use super::Connection;
use super::caching::Caching;
use super::clients::{ClientState, check_writer};
use super::dispatch::{Entry, Segment};
use super::functions::FunctionContext;
use super::login::Login;
use super::pending::Path;
use super::read_ahead::ReadAhead;
use super::session::{Action, Session};
use super::{key_counts, waiting, watch};
use crate::channels::{ChannelCommand, Identity, Subscriptions};
use crate::cluster::{ClusterSession, Position};
use crate::commands::blocking::BlockingCommand;
use crate::commands::command::Command;
use crate::commands::config::{Config, EVENT_FLAGS};
use crate::commands::databases::{DatabaseCommand, LONG_COMMAND_TIMEOUT};
use crate::commands::info::{self, ServerInfo};
use crate::commands::role::Role;
use crate::executor::Transaction;
use crate::monitoring::{Call, Origin};
use crate::resp::parse::{Parser, Request};
use crate::resp::reply::{Protocol, Reply};
use crate::script::{self, Preparation};
use crate::tracking::{ReplyKeys, Settings};
use crate::{COMMAND_BYTES_MAX, COMMAND_TIMEOUT, DATABASES};
use bytes::{Bytes, BytesMut};
use shkv_net::intake::{self, FREE_BYTES, Intake};
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_net::tls::ReadHalf;
use shkv_proto::access::Caller;
use shkv_proto::limits::{OUTBOX_BYTES_SOFT, VALUE_BYTES_MAX};
use shkv_proto::message::Failure;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::time::Instant;

/// Buffer space that is reserved before each read.
const READ_BYTES: usize = 64 << 10;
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
    Block(BlockingCommand),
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
    pub(crate) fn new(connection: Arc<Connection>, login: Login, cluster: Option<ClusterSession>) -> Self {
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

    /// Reads and starts commands until the client disconnects or violates the protocol, or the balancer stops.
    pub(crate) async fn read(&mut self, mut half: ReadHalf) -> io::Result<()> {
        let connection = self.connection.clone();
        let (mut buffer, mut parser) = (BytesMut::new(), Parser::default());
        let mut read_ahead = ReadAhead::default();
        let authentication_deadline = Instant::now() + AUTHENTICATION_TIMEOUT;
        loop {
            read_ahead.release(&mut buffer);
            let is_unauthenticated = self.session.is_unauthenticated();
            let receiving = self.receive(&mut half, &mut buffer, parser.held_bytes());
            let reading = connection.process().stop.run_until_cancelled(receiving);
            let read = if is_unauthenticated {
                let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the client did not authenticate in time");
                tokio::time::timeout_at(authentication_deadline, reading).await.map_err(timed_out)?
            } else {
                reading.await
            };
            match read {
                None | Some(Ok(0)) => return Ok(()),
                Some(Ok(_)) => {}
                Some(Err(error)) => return Err(error),
            }
            loop {
                if connection.outbox.bytes() <= OUTBOX_BYTES_SOFT {
                    // The usual case needs no wait.
                } else if self.session.is_unauthenticated() {
                    connection.outbox.drained_to(OUTBOX_BYTES_SOFT).await;
                } else {
                    self.intake.end_turn();
                    let budget = &connection.server.read_ahead;
                    read_ahead.until_drained(budget, &connection.outbox, &mut half, &mut buffer).await?;
                }
                self.replied_bytes = 0;
                self.session.check_token();
                connection.begin_reading();
                let buffered = buffer.len();
                let outcome = self.process_buffer(&mut parser, &mut buffer).await;
                self.started_bytes += buffered - buffer.len();
                if buffered > READ_AHEAD_BYTES_MAX && buffer.len() < READ_BYTES {
                    buffer = BytesMut::from(&buffer[..]); // an idle connection must not keep the memory of a large command
                }
                self.segment.start(&connection).await;
                connection.end_reading();
                match outcome {
                    ReadOutcome::NeedMore => break,
                    ReadOutcome::Backpressure if connection.process().stop.is_cancelled() => return Ok(()),
                    ReadOutcome::Backpressure => {}
                    ReadOutcome::Close => return Ok(()),
                    ReadOutcome::Block(blocking) => {
                        if !self.block(blocking, &mut half, &mut buffer).await? {
                            return Ok(());
                        }
                    }
                }
            }
        }
    }

    /// Reads more bytes, as far as the process has [memory for requests](shkv_net::intake).
    async fn receive(&mut self, half: &mut ReadHalf, buffer: &mut BytesMut, parser_bytes: usize) -> io::Result<usize> {
        let incomplete_bytes = buffer.len() + parser_bytes + self.session.queued_bytes();
        if self.started_bytes > FREE_BYTES {
            self.intake.end_turn();
            self.intake.hold(incomplete_bytes + self.started_bytes);
            buffer.reserve(READ_BYTES);
            let may_read = !intake::is_scarce();
            tokio::select! { // cancel-safe: bytes that were read are in the buffer
                biased;
                () = self.connection.wait_until_answered() => self.started_bytes = 0,
                read = half.read_buf(buffer), if may_read => return read,
            }
        }
        self.intake.make_room(incomplete_bytes).await?;
        if buffer.is_empty() {
            self.intake.end_turn(); // the client may take its time between the commands of a transaction
        }
        buffer.reserve(READ_BYTES);
        match self.intake.turn_end() {
            Some(end) => tokio::time::timeout_at(end, half.read_buf(buffer)).await?,
            None => half.read_buf(buffer).await,
        }
    }

    /// Executes a blocking command, and reads ahead while it waits, to notice when the client disconnects. Returns false, and cancels the
    /// command, if the client has disconnected or the balancer stops.
    async fn block(
        &mut self,
        blocking: BlockingCommand,
        half: &mut ReadHalf,
        buffer: &mut BytesMut,
    ) -> io::Result<bool> {
        let connection = self.connection.clone();
        self.intake.end_turn();
        self.call.forget_words();
        connection.wait_until_answered().await;
        let caller = (self.caller(), self.session.token_check());
        let unblock = connection.server.clients.block(connection.id);
        let mut keys = ReplyKeys::default();
        if self.caching.tracker().is_some() && blocking.command.writes() {
            blocking.command.each_key(|key| keys.written.extend([key.clone()]));
        }
        let mut waiting = Box::pin(waiting::wait(
            blocking,
            connection.server.executor.clone(),
            self.session.database,
            caller,
            unblock,
        ));
        loop {
            buffer.reserve(READ_BYTES.min(READ_AHEAD_BYTES_MAX.saturating_sub(buffer.len())));
            tokio::select! { // cancel-safe: bytes that were read are in the buffer
                biased;
                reply = &mut waiting => {
                    let call = std::mem::take(&mut self.call);
                    let number = connection.begin([call], Some(Path::Alone), self.session.reply_protocol()).await;
                    connection.set_keys(number, keys);
                    connection.complete(number, [reply]);
                    return Ok(true);
                }
                () = connection.process().stop.cancelled() => return Ok(false),
                read = half.read_buf(buffer), if buffer.len() < READ_AHEAD_BYTES_MAX => {
                    if read? == 0 {
                        return Ok(false);
                    }
                }
            }
        }
    }

    /// Starts the complete commands in the buffer. Stops at the first blocking command.
    async fn process_buffer(&mut self, parser: &mut Parser, buffer: &mut BytesMut) -> ReadOutcome {
        // All commands in the buffer were sent before the libraries are read, so once is enough for them.
        let mut has_libraries = false;
        let mut is_first = true;
        loop {
            if self.replied_bytes > OUTBOX_BYTES_SOFT || (self.segment.is_full() && buffer.len() > READ_BYTES) {
                return ReadOutcome::Backpressure;
            }
            if self.published_bytes > PUBLISHED_BYTES_MAX {
                self.finish_earlier().await;
            }
            let request = match parser.next(buffer, self.session.is_unauthenticated()) {
                Ok(None) => return ReadOutcome::NeedMore,
                Ok(Some(request)) => request,
                Err(error) => {
                    tracing::debug!(%error, client = ?self.connection.peer_addr, "closing a Redis connection after a protocol error");
                    self.reply(Reply::error(error)).await;
                    return ReadOutcome::Close;
                }
            };
            self.connection.server.stats.count_command();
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
                        "the command has {bytes} bytes; the limit is {COMMAND_BYTES_MAX}, and {VALUE_BYTES_MAX} for a value"
                    )))
                }
            };
            let is_only = std::mem::take(&mut is_first) && buffer.is_empty();
            let Some(action) = self.adapt(action, is_only) else { return ReadOutcome::Close };
            has_libraries &= !matches!(action, Action::Function(_));
            if matches!(action, Action::Hello | Action::Reset) {
                self.caching.inbox.pause();
            }
            if std::mem::take(&mut self.session.has_changed) && !Box::pin(self.apply_change()).await {
                return ReadOutcome::Close;
            }
            match action {
                Action::Rows(command) => self.add(Entry::Command(command)).await,
                Action::Reply(reply) => self.reply(reply).await,
                Action::Block(blocking) => return ReadOutcome::Block(blocking),
                Action::Close => {
                    self.reply(Reply::OK).await;
                    return ReadOutcome::Close;
                }
                action => Box::pin(self.execute(action)).await,
            }
            if self.session.is_killed {
                return ReadOutcome::Close;
            }
        }
    }

    /// See [`ClusterSession::adapt`]. `is_only` is whether the command was the only one in the buffer.
    #[inline]
    fn adapt(&mut self, action: Action, is_only: bool) -> Option<Action> {
        let Some(cluster) = &mut self.cluster else { return Some(action) };
        let position =
            if is_only && self.connection.allows(Path::Alone) { Position::Alone } else { Position::InPipeline };
        cluster.adapt(action, &mut self.session, position)
    }

    /// Shares a change of the session, after the delay of a password. Returns false if the connection must be closed.
    async fn apply_change(&mut self) -> bool {
        if let Some(until) = self.session.login.delayed_until.take() {
            self.intake.end_turn();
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
    async fn add(&mut self, entry: Entry) {
        let Self { connection, session, segment, .. } = self;
        let has_same_caller = match (session.caller(), &segment.caller) {
            (None, _) | (Some(Caller::Trusted), Caller::Trusted) => true,
            (Some(Caller::Token(a)), Caller::Token(b)) => a.id == b.id,
            (Some(_), _) => false,
        };
        let is_caching = session.tracking.as_ref().is_some_and(Settings::is_caching);
        if segment.is_full()
            || is_caching != segment.is_caching
            || !has_same_caller
            || (session.database, session.reply_protocol()) != (segment.database, segment.protocol)
        {
            segment.start(connection).await;
            segment.is_caching = is_caching;
            (self.segment.caller, self.segment.database, self.segment.protocol) =
                (self.caller(), self.session.database, self.session.reply_protocol());
        }
        if let Entry::Command(Command::Publish(message)) = &entry {
            self.published_bytes += message.payload.len();
        }
        self.segment.entries.push(entry);
        self.segment.calls.push(std::mem::take(&mut self.call));
    }

    /// Sends a reply after the replies to all earlier commands.
    async fn reply(&mut self, reply: Reply) {
        self.replied_bytes += reply.bytes() + size_of::<Reply>();
        self.add(Entry::Reply(reply)).await;
    }

    /// Waits until all earlier commands are answered.
    async fn finish_earlier(&mut self) {
        self.segment.start(&self.connection).await;
        self.connection.wait_until_answered().await;
        self.published_bytes = 0;
        self.call.started = self.call.started.map(|_| Instant::now());
    }

    /// Executes a transaction, or a command on the connection, the server or a whole database.
    async fn execute(&mut self, action: Action) {
        let connection = self.connection.clone();
        let server = self.connection.server.clone();
        self.call.started = Some(Instant::now());
        match action {
            Action::Hello => {
                let reply = self.server_info().hello();
                self.reply(reply).await;
                self.finish_earlier().await;
                self.caching.inbox.resume();
            }
            Action::Track(settings) => {
                let reply = self.track(settings.map(|settings| *settings)).await.err().unwrap_or(Reply::OK);
                self.reply(reply).await;
            }
            Action::Cluster(words) => {
                // `shkv migrate` needs all keys at one member, also while slots move.
                if matches!(&words[..], [word] if word.eq_ignore_ascii_case(b"STANDALONE")) {
                    self.session.is_cluster = false;
                    self.cluster = None;
                }
                self.reply(self.cluster.as_ref().map_or(Reply::OK, |it| it.reply(&words, server.tls.is_some()))).await;
            }
            Action::Client(_) | Action::Role | Action::Info(_) | Action::SlowLog(_) | Action::Wait { .. } => {
                let reply = self.report(action).await;
                self.reply(reply).await;
            }
            Action::Function(words) => {
                self.finish_earlier().await;
                let options = connection.request_options(&self.caller(), crate::MAP_CHANGE_TIMEOUT.get());
                let context = FunctionContext {
                    executor: &server.executor,
                    options: &options,
                    is_broadcast: self.cluster.is_some(),
                };
                let reply = server.functions.run(&words, &context).await.unwrap_or_else(|error| error);
                self.reply(reply).await;
            }
            Action::Config(config) => {
                let reply = self.config(config).await.unwrap_or_else(|failure| Reply::from_failure(&failure));
                self.reply(reply).await;
            }
            Action::Channels(command) => {
                self.finish_earlier().await;
                if matches!(command, ChannelCommand::Unsubscribe(..)) && self.session.protocol == Protocol::Resp2 {
                    self.caching.inbox.pause();
                }
                let reply = self.channels(command).await;
                self.caching.inbox.resume();
                match reply {
                    Some(reply) => self.reply(reply).await,
                    None => server.recorder().record(&std::mem::take(&mut self.call), &Reply::OK, &self.origin()),
                }
            }
            Action::Reset => {
                let _ = self.track(None).await; // turning it off cannot fail
                if let Some(subscriptions) = self.subscriptions.take() {
                    subscriptions.reset().await;
                }
                self.reply(Reply::Simple("RESET")).await;
                self.caching.inbox.resume();
            }
            Action::Watch(keys) => {
                self.finish_earlier().await;
                let options = connection.request_options(&self.caller(), COMMAND_TIMEOUT.get());
                let reply = match watch::read(&server.store, self.session.database, keys, &options).await {
                    Ok(watched) => {
                        self.session.watched.extend(watched);
                        Reply::OK
                    }
                    Err(failure) => Reply::from_failure(&failure),
                };
                self.reply(reply).await;
            }
            Action::Exec(mut commands, harmless) => {
                for (index, action) in harmless {
                    commands[index] = Command::Reply(self.report(action).await);
                }
                let watched = std::mem::take(&mut self.session.watched);
                if watched.iter().any(|watched| watched.database != self.session.database) {
                    let text =
                        "keys that are watched, and the commands between MULTI and EXEC, must be in one database";
                    return self.reply(Reply::error(text)).await;
                }
                if watched.iter().any(|watched| watched.version.is_none()) {
                    self.finish_earlier().await;
                    if watch::was_created(&server.store, &watched).await {
                        return self.reply(Reply::NullArray).await;
                    }
                }
                self.add(Entry::Exec(Transaction { database: self.session.database, commands, watched })).await;
            }
            Action::Database(command) => {
                self.segment.start(&connection).await;
                let path = if command.writes() { Path::Alone } else { Path::Read };
                let mut call = std::mem::take(&mut self.call);
                call.started = None; // it still waits for earlier commands
                let first = connection.begin([call], Some(path), self.session.reply_protocol()).await;
                let (options, database) =
                    (connection.request_options(&self.caller(), command.timeout()), self.session.database);
                let scope = self.cluster.as_mut().and_then(|cluster| cluster.scope(&command));
                server.store.process().tasks.clone().spawn(boxed(async move {
                    let replaces_keys = matches!(command, DatabaseCommand::Flush { .. } | DatabaseCommand::Swap(_));
                    let result = Box::pin(command.run(&server.executor, database, scope.as_ref(), &options)).await;
                    if replaces_keys && result.is_ok() {
                        server.tracking.flush(); // the feeds report it later
                        connection.set_keys(first, ReplyKeys { replaces_all: true, ..ReplyKeys::default() });
                    }
                    let reply = result.unwrap_or_else(|failure| Reply::from_failure(&failure));
                    connection.complete(first, [connection.within_budget(reply, 1)]);
                }));
            }
            Action::Reply(_) | Action::Rows(_) | Action::Block(_) | Action::Close => {} // handled by `process_buffer`
        }
    }

    /// Returns the reply to a command that may also be between MULTI and EXEC.
    async fn report(&mut self, action: Action) -> Reply {
        match action {
            Action::Reply(reply) => reply,
            Action::Client(words) => self.client(&words).unwrap_or_else(|error| error),
            Action::Role => self.server_info().role.reply(),
            Action::Info(sections) => self.info(&sections).await,
            Action::SlowLog(words) => {
                self.finish_earlier().await;
                self.connection.within_budget(self.connection.server.slow_log.execute(&words, &self.caller()), 1)
            }
            Action::Wait { is_for_disk } => {
                let replicas =
                    Reply::Int(self.connection.server.acknowledging_replicas(DATABASES[self.session.database]));
                if is_for_disk { Reply::Array(vec![Reply::Int(1), replicas]) } else { replicas }
            }
            action => unreachable!("{action:?} is not harmless"),
        }
    }

    /// Executes `CLIENT TRACKING`.
    async fn track(&mut self, settings: Option<Settings>) -> Result<(), Reply> {
        self.finish_earlier().await;
        let caller = self.caller();
        match &settings {
            Some(settings) => self.caching.start(&self.connection, &caller, settings).await?,
            None => self.caching.stop(&self.connection),
        }
        self.segment.tracker = self.caching.tracker().cloned();
        self.session.tracking = settings;
        self.share_state();
        Ok(())
    }

    /// Executes a command for channels. Returns `None` if confirmations were sent in place of a reply.
    async fn channels(&mut self, command: ChannelCommand) -> Option<Reply> {
        let (connection, identity) = (self.connection.clone(), self.identity());
        let (channels, options) =
            (&connection.server.channels, connection.request_options(&identity.caller, COMMAND_TIMEOUT.get()));
        let subscriptions = self.subscriptions.get_or_insert_with(|| {
            Subscriptions::new(
                channels.clone(),
                connection.id,
                identity.clone(),
                Arc::<Connection>::downgrade(&connection),
            )
        });
        subscriptions.set_identity(identity);
        let reply = match command {
            ChannelCommand::Subscribe(kind, names) => subscriptions.subscribe(kind, &names).await.err(),
            ChannelCommand::Unsubscribe(kind, names) => {
                subscriptions.unsubscribe(kind, names).await;
                None
            }
            ChannelCommand::Query(query) => Some(
                channels
                    .query(&query, connection.slots.is_some(), &options)
                    .await
                    .unwrap_or_else(|failure| Reply::from_failure(&failure)),
            ),
        };
        self.session.subscriptions = subscriptions.counts();
        self.share_state();
        reply
    }

    async fn info(&mut self, sections: &[Bytes]) -> Reply {
        self.finish_earlier().await;
        let server = self.connection.server.clone();
        let options = self.connection.request_options(&self.caller(), LONG_COMMAND_TIMEOUT);
        let keys = if info::names(sections, "keyspace") {
            key_counts::exact(&server.executor, &options).await
        } else if info::includes(sections, "keyspace") {
            server.key_counts.recent(&server.executor, &options.caller).await
        } else {
            vec![]
        };
        self.server_info().info(sections, server.run_id(), &keys, &server.stats.usage(server.started.elapsed()))
    }

    async fn config(&mut self, config: Config) -> Result<Reply, Failure> {
        self.finish_earlier().await;
        let channels = &self.connection.server.channels;
        let log = &self.connection.server.slow_log;
        let options = self.connection.request_options(&self.caller(), COMMAND_TIMEOUT.get());
        match config {
            Config::ResetStats => {
                self.connection.server.stats.reset();
                Ok(Reply::OK)
            }
            Config::Get { fixed: mut found, slow_log, has_event_flags, .. } => {
                for setting in slow_log {
                    found.push((Reply::text(setting.name()), Reply::Bulk(log.get(setting).to_string().into())));
                }
                if has_event_flags {
                    found.push((Reply::text(EVENT_FLAGS), Reply::Bulk(channels.event_flags(&options).await?.text())));
                }
                Ok(Reply::Map(found))
            }
            Config::Set { slow_log, event_flags } => {
                if let Some(flags) = event_flags {
                    channels.set_event_flags(flags, &options.caller).await?;
                }
                for (setting, value) in slow_log {
                    check_writer(&options.caller, "configure the slow log")?;
                    log.set(setting, value);
                }
                Ok(Reply::OK)
            }
        }
    }

    /// Executes a subcommand of CLIENT that does not change the session.
    fn client(&mut self, words: &[Bytes]) -> Result<Reply, Reply> {
        let (clients, id) = (&self.connection.server.clients, self.connection.id);
        let tracking = self.session.tracking.as_ref();
        match words {
            [name] if name.eq_ignore_ascii_case(b"INFO") => Ok(clients.info(id)),
            [name] if name.eq_ignore_ascii_case(b"GETREDIR") => Ok(Reply::Int(Settings::redirect_id(tracking))),
            [name] if name.eq_ignore_ascii_case(b"TRACKINGINFO") => {
                Ok(Settings::info(tracking, self.caching.is_redirect_broken()))
            }
            [name, rest @ ..] if name.eq_ignore_ascii_case(b"LIST") => clients.list(&self.caller(), rest),
            [name, rest @ ..] if name.eq_ignore_ascii_case(b"UNBLOCK") => clients.unblock(&self.caller(), rest),
            [name, rest @ ..] if name.eq_ignore_ascii_case(b"KILL") => {
                let reply;
                (reply, self.session.is_killed) = clients.kill(id, &self.caller(), rest)?;
                Ok(reply)
            }
            _ => Ok(info::client(words, id, &self.session.name)),
        }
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
        let (name, database, protocol, subscriptions) = (name.clone(), *database, *protocol, *subscriptions);
        self.caching.inbox.update(caller.is_some().then(|| self.identity()), subscriptions != [0; 3]);
        let tracking =
            self.session.tracking.as_ref().map(|settings| (settings.mode, Settings::redirect_id(Some(settings))));
        let inbox = Arc::downgrade(&self.caching.inbox);
        let state = ClientState { name, database, protocol, caller, subscriptions, tracking, inbox };
        self.connection.server.clients.update(self.connection.id, state);
    }

    fn server_info(&self) -> ServerInfo {
        let server = &self.connection.server;
        ServerInfo {
            build: server.build.clone(),
            cluster: server.store.routes().map().cluster,
            process_id: platform::process().0,
            port: self.cluster.as_ref().map_or(server.addr, |cluster| cluster.reached).port(),
            uptime: server.started.elapsed(),
            clients: server.store.balancer().add_connections(0),
            blocked: server.executor.waiters.count(),
            role: self.cluster.as_ref().map_or_else(|| self.session.role.clone(), ClusterSession::role),
            is_cluster: self.cluster.is_some(),
            id: self.connection.id,
            protocol: self.session.protocol,
        }
    }
}

//! Executes the commands on the connection, the server or a whole database, and prepares transactions.

use super::Reader;
use crate::channels::{ChannelCommand, Subscriptions};
use crate::cluster::{ClusterSession, ListedSlots};
use crate::commands::command::Command;
use crate::commands::config::{Config, EVENT_FLAGS};
use crate::commands::databases::DatabaseCommand;
use crate::commands::info::{self, ServerInfo};
use crate::connection::clients::check_writer;
use crate::connection::dispatch::Needs;
use crate::connection::functions::FunctionContext;
use crate::connection::large_replies::within_budget;
use crate::connection::pending::Path;
use crate::connection::segment::{Entry, PENDING_MAX};
use crate::connection::session::Action;
use crate::connection::waiting_writes::Writes;
use crate::connection::{Connection, key_counts, watch};
use crate::executor::Transaction;
use crate::resp::reply::{Protocol, Reply};
use crate::storage::names::Resolved;
use crate::tracking::{ReplyKeys, Settings};
use crate::{COMMAND_TIMEOUT, DATABASES};
use bytes::Bytes;
use shkv_net::flow_control::{Lane, Resource, WorkClass, WorkSize};
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::message::Failure;
use std::io;
use std::sync::Arc;
use tokio::time::Instant;

/// Returns whether all earlier commands of the connection must be answered before an action is executed.
fn follows_all(action: &Action) -> bool {
    match action {
        Action::Info(_)
        | Action::SlowLog(_)
        | Action::Track(_)
        | Action::Function(_)
        | Action::Config(_)
        | Action::Channels(_)
        | Action::Reset
        | Action::Watch(_) => true,
        Action::Exec(_, harmless) => harmless.iter().any(|(_, action)| follows_all(action)),
        Action::Reply(_)
        | Action::Hello
        | Action::Cluster(_)
        | Action::Role
        | Action::Client(_)
        | Action::Wait { .. }
        | Action::Rows(_)
        | Action::Block(_)
        | Action::Database(_)
        | Action::Close => false,
    }
}

impl Reader {
    /// Executes a transaction, or a command on the connection, the server or a whole database.
    pub(super) async fn execute(&mut self, action: Action) -> io::Result<()> {
        let connection = self.connection.clone();
        let server = self.connection.server.clone();
        if follows_all(&action) {
            self.finish_earlier().await?;
        }
        self.call.started = Some(Instant::now());
        match action {
            Action::Hello => {
                let reply = self.server_info().hello();
                self.reply(reply).await?;
                self.finish_earlier().await?;
                self.caching.inbox.resume();
            }
            Action::Track(settings) => {
                let reply = self.track(settings.map(|settings| *settings)).await.err().unwrap_or(Reply::OK);
                self.reply(reply).await?;
            }
            Action::Cluster(words) => {
                // `shkv migrate` needs all keys at one member, also while slots move.
                if matches!(&words[..], [word] if word.eq_ignore_ascii_case(b"STANDALONE")) {
                    self.session.is_cluster = false;
                    self.cluster.take().into_iter().for_each(|cluster| cluster.client.set_standalone());
                }
                self.reply(self.cluster.as_ref().map_or(Reply::OK, |it| it.reply(&words, server.tls.is_some())))
                    .await?;
            }
            Action::Client(_)
            | Action::Config(_)
            | Action::Role
            | Action::Info(_)
            | Action::SlowLog(_)
            | Action::Wait { .. } => {
                let reply = self.report(action).await;
                self.reply(reply).await?;
            }
            Action::Function(words) => {
                let options = connection.request_options(&self.caller(), crate::MAP_CHANGE_TIMEOUT.get());
                let context = FunctionContext {
                    executor: &server.executor,
                    options: &options,
                    is_broadcast: self.cluster.is_some(),
                };
                let reply = server.functions.run(&words, &context).await.unwrap_or_else(|error| error);
                self.reply(reply).await?;
            }
            Action::Channels(command) => {
                if matches!(command, ChannelCommand::Unsubscribe(..)) && self.session.protocol == Protocol::Resp2 {
                    self.caching.inbox.pause();
                }
                let reply = self.channels(command).await;
                self.caching.inbox.resume();
                if reply.is_some() || self.subscriptions.as_ref().is_some_and(Subscriptions::is_full) {
                    self.finish_subscriptions().await?;
                }
                match reply {
                    Some(reply) => self.reply(reply).await?,
                    None => server.recorder().record(&std::mem::take(&mut self.call), &Reply::OK, &self.origin()),
                }
            }
            Action::Reset => {
                let _ = self.track(None).await; // turning it off cannot fail
                if let Some(subscriptions) = self.subscriptions.take() {
                    subscriptions.reset().await;
                }
                self.reply(Reply::Simple("RESET")).await?;
                self.caching.inbox.resume();
            }
            Action::Watch(keys) => {
                let options = connection.request_options(&self.caller(), COMMAND_TIMEOUT.get());
                let reply = match watch::read(&server.store, self.session.database, keys, &options).await {
                    Ok(watched) => {
                        self.session.watched.extend(watched);
                        Reply::OK
                    }
                    Err(failure) => Reply::from_failure(&failure),
                };
                self.reply(reply).await?;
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
                self.call.started = None; // it still waits for admission
                self.add(Entry::Exec(Transaction { database: self.session.database, commands, watched })).await?;
            }
            Action::Database(command) => self.start_on_database(command).await?,
            Action::Reply(_) | Action::Rows(_) | Action::Block(_) | Action::Close => {} // handled by `process_buffer`
        }
        Ok(())
    }

    /// Starts a command on a whole database as soon as it is admitted.
    async fn start_on_database(&mut self, command: DatabaseCommand) -> io::Result<()> {
        let connection = self.connection.clone();
        let server = connection.server.clone();
        let database = self.session.database;
        self.segment.start(&connection).await?;
        let path = if command.writes() { Path::Alone } else { Path::Read };
        let keyspace = Resolved::cached(&server.store, database).and_then(|resolved| resolved.keyspace);
        let size = if connection.allows(Path::Alone) { WorkSize::Small } else { WorkSize::Continued };
        let needs = Needs {
            lane: Lane { resource: Resource::Keyspace(keyspace), class: WorkClass::Listing, size },
            cost: WorkClass::Listing.cost(),
            writes: command.writes().then_some(Writes::Databases(database, &command)),
            may_follow: &|pending| pending.len() < PENDING_MAX && pending.allows(path) && !pending.has_repeatable(),
        };
        let admitted = match connection.admit(needs).await? {
            Ok(admitted) => admitted,
            Err(refusal) => return self.reply(refusal).await,
        };

        let now = Instant::now();
        self.call.started = Some(now);
        let mut pending = connection.pending.lock();
        let first = pending.begin([std::mem::take(&mut self.call)], Some(path), self.session.reply_protocol(), now);
        pending.keep_until_answered(first, admitted.permit, now);
        drop(pending);
        let place = admitted.place;
        let options = connection.request_options(&self.caller(), command.timeout());
        let slots = self.cluster.as_mut().map_or_else(ListedSlots::all, |cluster| cluster.listed_slots(&command));
        server.store.process().tasks.clone().spawn(boxed(async move {
            let replaces_keys = matches!(command, DatabaseCommand::Flush { .. } | DatabaseCommand::Swap(_));
            let result = Box::pin(command.run(&server.executor, database, &slots, &options)).await;
            drop(place);
            if replaces_keys && result.is_ok() {
                server.tracking.flush(); // the feeds report it later
                connection.set_keys(first, ReplyKeys { replaces_all: true, ..ReplyKeys::default() });
            }
            let reply = result.unwrap_or_else(|failure| Reply::from_failure(&failure));
            let reply = within_budget(&connection.pending.lock(), reply);
            connection.complete_reads([(first, reply)]);
        }));
        Ok(())
    }

    /// Returns the reply to a command that may also be between MULTI and EXEC.
    async fn report(&mut self, action: Action) -> Reply {
        match action {
            Action::Reply(reply) => reply,
            Action::Client(words) => self.client(&words).unwrap_or_else(|error| error),
            Action::Config(config) => self.config(config).await.unwrap_or_else(|failure| Reply::from_failure(&failure)),
            Action::Role => self.server_info().role.reply(),
            Action::Info(sections) => self.info(&sections).await,
            Action::SlowLog(words) => {
                let reply = self.connection.server.slow_log.execute(&words, &self.caller());
                within_budget(&self.connection.pending.lock(), reply)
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

    /// Executes a command for channels. Returns `None` if confirmations are sent in place of a reply.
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
            ChannelCommand::Subscribe(kind, names) => subscriptions.subscribe(kind, &names).err(),
            ChannelCommand::Unsubscribe(kind, names) => {
                subscriptions.unsubscribe(kind, names);
                None
            }
            ChannelCommand::Query(query) => Some(
                channels
                    .query(&query, connection.cluster.as_ref().and_then(|client| client.own_slots()), &options)
                    .await
                    .unwrap_or_else(|failure| Reply::from_failure(&failure)),
            ),
        };
        self.session.subscriptions = subscriptions.counts();
        self.share_state();
        reply
    }

    pub(super) fn has_unconfirmed_subscriptions(&self) -> bool {
        self.subscriptions.as_ref().is_some_and(Subscriptions::has_unconfirmed)
    }

    /// Waits until the changes of subscriptions are confirmed, and replies to the failed ones. Cancel-safe: those
    /// replies do not wait, because no other command is pending.
    pub(super) async fn finish_subscriptions(&mut self) -> io::Result<()> {
        let Some(subscriptions) = self.subscriptions.as_mut().filter(|it| it.has_unconfirmed()) else { return Ok(()) };
        let errors = subscriptions.confirmed().await;
        self.session.subscriptions = subscriptions.counts();
        self.share_state();
        let current = std::mem::take(&mut self.call);
        for error in errors {
            self.reply(error).await?;
        }
        self.call = current;
        self.segment.start(&self.connection).await
    }

    async fn info(&mut self, sections: &[Bytes]) -> Reply {
        let server = self.connection.server.clone();
        let options = self.connection.request_options(&self.caller(), crate::COMMAND_TIME_MAX);
        let keys = if !info::includes(sections, "keyspace") {
            vec![]
        } else if let Some(slots) = self.cluster.as_ref().and_then(|cluster| cluster.client.counted_slots()) {
            key_counts::of_slots(&server.executor, &slots, &options.caller).await
        } else if info::names(sections, "keyspace") {
            key_counts::current(&server.executor, &options).await
        } else {
            server.key_counts.recent(&server.executor, &options.caller).await
        };
        let cached_scripts = self.session.scripts.cache.count();
        let usage = server.stats.usage(server.started.elapsed(), cached_scripts);
        self.server_info().info(sections, server.run_id(), &keys, &usage)
    }

    async fn config(&mut self, config: Config) -> Result<Reply, Failure> {
        let channels = &self.connection.server.channels;
        let log = &self.connection.server.slow_log;
        let options = self.connection.request_options(&self.caller(), COMMAND_TIMEOUT.get());
        match config {
            Config::ResetStats => {
                check_writer(&options.caller, "reset the statistics")?;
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

    fn server_info(&self) -> ServerInfo {
        let server = &self.connection.server;
        ServerInfo {
            build: server.build.clone(),
            cluster: server.store.routes().map().cluster,
            process_id: platform::process().0,
            port: self.cluster.as_ref().map_or(server.addr, |cluster| cluster.client.reached).port(),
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

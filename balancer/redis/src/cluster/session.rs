//! Redirects the commands of a cluster client's connection, and adapts the commands that differ for it.

use super::client::ClusterClient;
use super::layout::Layout;
use super::library::{Library, Redirected};
use super::listed::ListedSlots;
use crate::commands::command::Command;
use crate::commands::config::Config;
use crate::commands::databases::DatabaseCommand;
use crate::commands::role::Role;
use crate::connection::session::{Action, Session};
use crate::resp::reply::Reply;
use crate::storage::listing::KeyListing;
use bytes::Bytes;
use shkv_proto::slots::slot_of;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Whether a command has arrived as part of a pipeline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Position {
    Alone,
    InPipeline,
}

/// What happens in place of the action of the ordinary listener.
#[derive(Debug)]
pub(crate) enum Adapted {
    Execute(Action),
    /// The table must be [confirmed](ClusterSession::confirm), and the action be adapted again.
    Unconfirmed(Action),
    /// Sends the reply, and closes the connection after its pipeline.
    ReplyAndClose(Reply),
}

/// The reader's part of a connection to the listener for Redis Cluster.
#[derive(Debug)]
pub(crate) struct ClusterSession {
    pub(crate) client: Arc<ClusterClient>,
    /// The client's layout, and the generation of the table for which it was looked up.
    layout: Option<(Arc<Layout>, u64)>,
    /// The slots that were redirected in the current pipeline, each with the layout of that time. The client has sent
    /// the later commands without having seen the redirect, so they must follow it.
    redirects: BTreeMap<u16, Arc<Layout>>,
}

/// The slots that a command or a transaction names.
#[derive(Default)]
struct NamedSlots {
    first: Option<u16>,
    are_several: bool,
    /// One that was redirected in the current pipeline.
    redirected: Option<u16>,
}

impl ClusterSession {
    pub(crate) fn new(client: Arc<ClusterClient>) -> Self {
        Self { client, layout: None, redirects: BTreeMap::new() }
    }

    /// Records that all commands that the client had sent were answered before it sent more.
    pub(crate) fn end_pipeline(&mut self) {
        self.redirects.clear();
    }

    /// Returns what is done with an action. With `is_confirmed`, that is never [`Adapted::Unconfirmed`].
    pub(crate) fn adapt(
        &mut self,
        action: Action,
        session: &mut Session,
        position: Position,
        is_confirmed: bool,
    ) -> Adapted {
        let named = self.named_slots(&action);
        let Some(first) = named.first else { return self.adapt_keyless(action, is_confirmed) };
        if named.redirected.is_none() && (named.are_several || self.layout().own.slots.has(first)) {
            return Adapted::Execute(action);
        }
        let layout = self.layout().clone();
        let is_single = position == Position::Alone && !matches!(action, Action::Exec(..));
        let is_served = || {
            (session.is_readonly && layout.listed.has(first) && !commands(&action).iter().any(Command::writes))
                // The transaction that has started with WATCH may name further slots.
                || !session.watched.is_empty()
                || match self.client.redirected() {
                    Redirected::All => false,
                    Redirected::Single => !is_single,
                    Redirected::Lost => !is_single || !self.client.expects(first),
                    Redirected::Never => true,
                }
        };
        // Without replies, the client would not see a redirect.
        if (named.redirected.is_none() && is_served()) || session.reply_protocol().is_none() {
            return Adapted::Execute(action);
        }
        // If the table were outdated, the master that it names could send the client back.
        if !is_confirmed && self.redirects.is_empty() {
            return Adapted::Unconfirmed(action);
        }
        if matches!(action, Action::Exec(..)) {
            session.watched.clear();
        }
        self.redirect(named.redirected.unwrap_or(first), &layout)
    }

    /// Waits until the table is current enough for an action.
    pub(crate) async fn confirm(&self, action: &Action) {
        if matches!(action, Action::Database(_)) {
            self.client.slots.wait_for_silent_masters().await;
        }
        self.client.slots.confirm().await;
    }

    /// Returns the reply to `CLUSTER`.
    pub(crate) fn reply(&self, words: &[Bytes], has_tls: bool) -> Reply {
        let layout = self.client.layout();
        // A client that gets no redirects may read the layout, and still keep its old one.
        if is_one_of(words, &["SLOTS", "SHARDS", "NODES"]) && self.client.redirected().learns_layout() {
            self.client.record_layout_sent(&layout);
        }
        layout.reply(words, has_tls)
    }

    pub(crate) fn role(&self) -> Role {
        let layout = self.client.layout();
        let master = layout.master_for(&layout.own);
        if master.id == layout.own.id { Role::Master } else { Role::replica_of(&master.addr) }
    }

    /// Returns the slots whose keys a command lists or counts.
    pub(crate) fn listed_slots(&mut self, command: &DatabaseCommand) -> ListedSlots {
        let layout = self.layout().clone();
        // `start_listing` has refused the outdated clients that must not get the lost slots.
        let slots = match command {
            DatabaseCommand::List(KeyListing::Scan { cursor: 0, .. } | KeyListing::Keys { .. }) => {
                self.client.expected_slots(&layout)
            }
            _ => layout.listed.clone(),
        };
        ListedSlots::of(self.client.clone(), slots)
    }

    /// Returns whether a client that expects lost slots gets their keys, instead of a refusal.
    fn lists_lost(&self, listing: &KeyListing, layout: &Layout) -> bool {
        let is_listed = match listing {
            KeyListing::Scan { .. } => !layout.is_in_table(),
            // The client may have listed the new master before that had the slots. Unlike a scan, it does not return
            // there, even after a failure: redis-py keeps that reply if it repeats the command.
            KeyListing::Keys { .. } => !layout.is_in_table() || self.client.slots.has_just_changed(),
            KeyListing::Random | KeyListing::Size => false,
        };
        is_listed && self.client.is_outdated(layout)
    }

    fn layout(&mut self) -> &Arc<Layout> {
        let generation = self.client.slots.generation();
        self.layout.take_if(|(_, cached)| *cached != generation);
        &self.layout.get_or_insert_with(|| (self.client.layout(), generation)).0
    }

    /// Omits `SSUBSCRIBE`, which works at any member. After a restart, redis-py repeats it at the same address, where
    /// Redis would have a replica of that slot. Up to version 6 at least, it fails at a redirect.
    fn named_slots(&self, action: &Action) -> NamedSlots {
        let mut named = NamedSlots::default();
        let mut add = |key: &Bytes| {
            let slot = slot_of(key);
            named.are_several |= *named.first.get_or_insert(slot) != slot;
            named.redirected = named.redirected.or(self.redirects.contains_key(&slot).then_some(slot));
        };
        if let Action::Watch(keys) = action {
            keys.iter().for_each(&mut add);
        }
        for command in commands(action) {
            match command {
                Command::Publish(message) if message.is_sharded => add(&message.channel),
                command => command.each_key(&mut add),
            }
        }
        named
    }

    fn redirect(&mut self, slot: u16, layout: &Arc<Layout>) -> Adapted {
        let first_layout = self.redirects.entry(slot).or_insert_with(|| layout.clone());
        let master = first_layout.master_of_slot(slot);
        let (host, port) = master.endpoint();
        let moved = Reply::Error(format!("MOVED {slot} {host}:{port}"));
        if master.id != layout.master_of_slot(slot).id {
            // The slot has moved again. A client that never pauses would otherwise get the old address forever.
            return Adapted::ReplyAndClose(moved);
        }
        self.client.record_redirect(layout, master);
        Adapted::Execute(Action::Reply(moved))
    }

    fn adapt_keyless(&mut self, mut action: Action, is_confirmed: bool) -> Adapted {
        match &mut action {
            Action::Cluster(words) if !is_confirmed && is_one_of(words, &["SLOTS", "SHARDS", "NODES", "INFO"]) => {
                return Adapted::Unconfirmed(action);
            }
            Action::Database(DatabaseCommand::List(
                KeyListing::Scan { cursor: 0, .. } | KeyListing::Keys { .. } | KeyListing::Size,
            )) => {
                return if is_confirmed { self.start_listing(action) } else { Adapted::Unconfirmed(action) };
            }
            Action::Database(DatabaseCommand::Flush { all }) => *all = false,
            Action::Database(DatabaseCommand::Swap(_) | DatabaseCommand::Copy { database: 1.., .. }) => {
                action = Action::Reply(Reply::error("other databases are not allowed in cluster mode"));
            }
            Action::Config(Config::Get { fixed, for_cluster, .. }) => fixed.append(for_cluster),
            Action::Client(words)
                if let [_, field, name] = &words[..]
                    && field.eq_ignore_ascii_case(b"LIB-NAME") =>
            {
                self.client.set_library(Library::named(name));
                self.layout = None;
            }
            _ => {}
        }
        Adapted::Execute(action)
    }

    /// Refuses a listing whose client would miss keys, or count them twice.
    ///
    /// The connection is closed only now, and not when the slots move: a pool replaces a closed idle connection
    /// silently, but a failed command makes its client read the layout. The error must come first: up to version 7.1,
    /// redis-py's asyncio client drops each address at which a command gets no reply, and would have none left.
    fn start_listing(&mut self, action: Action) -> Adapted {
        let layout = self.layout().clone();
        let refusal =
            |text: &str| Reply::Error(format!("CLUSTERDOWN {text}; read CLUSTER SLOTS, and list the keys again"));
        let lists_lost = matches!(&action, Action::Database(DatabaseCommand::List(it)) if self.lists_lost(it, &layout));
        // A client that gets no redirects would not read the layout after a refusal, either.
        if !self.client.redirected().learns_layout() || lists_lost {
            Adapted::Execute(action)
        } else if !layout.is_in_table() {
            Adapted::Execute(Action::Reply(refusal("this member is starting or leaving, and has no slots")))
        } else if !self.client.is_outdated(&layout) && !self.client.lacks_master(&layout) {
            Adapted::Execute(action)
        } else {
            Adapted::ReplyAndClose(refusal("slots have moved to another member"))
        }
    }
}

fn commands(action: &Action) -> &[Command] {
    match action {
        Action::Rows(command) => std::slice::from_ref(command),
        Action::Block(blocking) => std::slice::from_ref(&blocking.command),
        Action::Exec(commands, _) => commands,
        _ => &[],
    }
}

/// Returns whether the arguments of `CLUSTER` are one of these subcommands.
fn is_one_of(words: &[Bytes], names: &[&str]) -> bool {
    matches!(words, [word] if names.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes())))
}

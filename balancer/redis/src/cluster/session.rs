//! The state of a cluster client's connection, and the commands that differ for it.

use super::Slots;
use super::layout::{AGREED_AFTER, Layout, Member};
use super::library::Library;
use super::redirects::{Decision, Redirects};
use crate::commands::command::Command;
use crate::commands::config::Config;
use crate::commands::databases::DatabaseCommand;
use crate::commands::keys::KeyScope;
use crate::commands::role::Role;
use crate::connection::session::{Action, Session};
use crate::resp::reply::Reply;
use crate::storage::listing::KeyListing;
use bytes::Bytes;
use shkv_net::addr;
use shkv_proto::slots::slot_of;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a client may have been scanning other members when it connects to this one.
const SCAN_LEAD_MAX: Duration = Duration::from_secs(600);

/// Whether a command has arrived as part of a pipeline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Position {
    Alone,
    InPipeline,
}

/// A connection to the listener for Redis Cluster.
#[derive(Debug)]
pub(crate) struct ClusterSession {
    pub(crate) slots: Arc<Slots>,
    /// The address at which the client has reached this member.
    pub(crate) reached: SocketAddr,
    /// Whether the client is on another machine.
    is_remote: bool,
    redirects: Redirects,
    library: Library,
    opened: Instant,
    /// When the previous and the current scan have started; at first, when the connection was opened.
    scans_started: [Instant; 2],
}

impl ClusterSession {
    pub(crate) fn new(slots: Arc<Slots>, reached: SocketAddr, is_remote: bool) -> Self {
        slots.had_client.store(true, std::sync::atomic::Ordering::Relaxed);
        let opened = Instant::now();
        Self {
            slots,
            reached,
            is_remote,
            redirects: Redirects::default(),
            library: Library::default(),
            opened,
            scans_started: [opened; 2],
        }
    }

    /// Returns what is done in place of the action of the ordinary listener; `None` closes the connection.
    pub(crate) fn adapt(&mut self, action: Action, session: &mut Session, position: Position) -> Option<Action> {
        let may_start = position == Position::Alone && self.library.follows_redirects() && session.watched.is_empty();
        let decision = match &action {
            _ if session.reply_protocol().is_none() => None, // the client would not see the redirect
            Action::Rows(command) => self.decide(from_ref(command), may_start),
            Action::Block(blocking) => self.decide(from_ref(&blocking.command), may_start),
            Action::Exec(commands, _) => self.decide(commands, false),
            _ => None,
        };
        match decision {
            Some((slot, Decision::Redirect(addr))) => {
                if matches!(action, Action::Exec(..)) {
                    session.watched.clear();
                }
                Some(Action::Reply(Reply::Error(format!("MOVED {slot} {addr}"))))
            }
            Some((_, Decision::Disconnect)) => None,
            Some((_, Decision::Serve)) => Some(action),
            None => Some(self.adapt_keyless(action)),
        }
    }

    fn adapt_keyless(&mut self, mut action: Action) -> Action {
        match &mut action {
            Action::Database(DatabaseCommand::Flush { all }) => *all = false,
            Action::Database(
                DatabaseCommand::Move { .. } | DatabaseCommand::Swap(_) | DatabaseCommand::Copy { database: 1.., .. },
            ) => {
                return Action::Reply(Reply::error("other databases are not allowed in cluster mode"));
            }
            Action::Config(Config::Get { fixed, for_cluster, .. }) => fixed.append(for_cluster),
            Action::Client(words)
                if let [_, field, name] = &words[..]
                    && field.eq_ignore_ascii_case(b"LIB-NAME") =>
            {
                self.library = Library::named(name);
            }
            _ => {}
        }
        action
    }

    /// Decides by the slot of the first key, as clients do.
    fn decide(&mut self, commands: &[Command], mut may_start: bool) -> Option<(u16, Decision)> {
        if !may_start && self.redirects.is_empty() {
            return None;
        }
        let mut first = None;
        for command in commands {
            command.each_key(|key| {
                let slot = slot_of(key);
                may_start &= *first.get_or_insert(slot) == slot;
            });
        }
        let slot = first?;
        let now = Instant::now();
        let target = || {
            self.slots.layout().redirect_target(slot, now)?;
            // The target may have failed since the last layout.
            let layout = Some(self.slots.refresh()).filter(|layout| is_reachable(layout, self.is_remote))?;
            layout.redirect_target(slot, now).map(Member::endpoint).map(|(host, port)| format!("{host}:{port}"))
        };
        Some((slot, self.redirects.decide(slot, may_start, now, target)))
    }

    /// Returns the current layout. A client that could not reach its addresses sees only this member.
    fn layout(&self) -> Arc<Layout> {
        let layout = self.slots.refresh();
        if is_reachable(&layout, self.is_remote) {
            return if self.library.follows_roles() { layout } else { Arc::new(layout.without_replicas()) };
        }
        let own = Member { addr: self.reached.to_string(), ..layout.own().clone() };
        Arc::new(Layout::new(vec![own], &[], &BTreeMap::new(), &layout, Instant::now()))
    }

    /// Returns the reply to `CLUSTER`.
    pub(crate) fn reply(&self, words: &[Bytes], has_tls: bool) -> Reply {
        self.layout().reply(words, has_tls)
    }

    pub(crate) fn role(&self) -> Role {
        let layout = self.layout();
        let master = layout.member(layout.masters[&layout.own().id]);
        if master.is_own { Role::Master } else { Role::replica_of(&master.addr) }
    }

    /// Returns whether the client is shown other members.
    pub(crate) fn sees_others(&self) -> bool {
        is_reachable(&self.slots.layout(), self.is_remote)
    }

    /// Returns the keys that a command lists; `None` for all.
    ///
    /// A client scans the masters in turn, so a slot can move to one that it has finished, or that it does not know. The
    /// former master therefore still lists that slot. A client that gets no redirects may never learn of the new master.
    pub(crate) fn scope(&mut self, command: &DatabaseCommand) -> Option<KeyScope> {
        let is_stale = !self.library.follows_redirects();
        let age = match command {
            DatabaseCommand::List(KeyListing::Scan { .. }) if is_stale => Duration::MAX,
            DatabaseCommand::List(KeyListing::Keys { .. }) if is_stale => self.opened.elapsed() + AGREED_AFTER.get(),
            DatabaseCommand::List(KeyListing::Scan { cursor, .. }) => {
                if *cursor == 0 {
                    self.scans_started = [self.scans_started[1], Instant::now()];
                }
                self.scans_started[0].elapsed() + SCAN_LEAD_MAX
            }
            _ => AGREED_AFTER.get(),
        };
        self.slots.scope(&self.layout(), age)
    }
}

fn is_reachable(layout: &Layout, is_remote: bool) -> bool {
    layout.members.iter().all(|it| addr::check(&it.addr).is_ok() && !(is_remote && addr::is_loopback(&it.addr)))
}

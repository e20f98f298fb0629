//! Executes the subcommands of `CLIENT` for client-side caching, and sends replies after the invalidations of earlier writes.

use super::Connection;
use crate::resp::reply::Reply;
use crate::tracking::{Inbox, Invalidation, ReplyKeys, ReplyOrder, Route, Settings, Tracker};
use shkv_proto::access::Caller;
use std::sync::{Arc, Weak};

/// The part of a connection that sends and receives invalidations.
#[derive(Debug)]
pub(super) struct Caching {
    pub(super) inbox: Arc<Inbox>,
    /// `None` while tracking is off.
    tracked: Option<(Arc<Tracker>, Arc<Route>)>,
}

impl Caching {
    /// Creates the state of a connection that tracks nothing.
    pub(super) fn new(connection: &Arc<Connection>) -> Self {
        Self { inbox: Inbox::new(Arc::<Connection>::downgrade(connection)), tracked: None }
    }

    /// Returns the tracker, while tracking is on.
    pub(super) fn tracker(&self) -> Option<&Arc<Tracker>> {
        self.tracked.as_ref().map(|(tracker, _)| tracker)
    }

    /// Returns whether the connection that `REDIRECT` has named is closed.
    pub(super) fn is_redirect_broken(&self) -> bool {
        self.tracked.as_ref().is_some_and(|(_, route)| route.is_broken())
    }

    /// Turns tracking on, or changes its settings. All earlier commands must be answered.
    ///
    /// # Errors
    /// The reply to the command, which has changed nothing.
    pub(super) async fn start(
        &mut self,
        connection: &Arc<Connection>,
        caller: &Caller,
        settings: &Settings,
    ) -> Result<(), Reply> {
        let server = &connection.server;
        // Clients match on the start of this text.
        let missing = || Reply::error("The client ID you want redirect to does not exist at this balancer");
        let find = |id: i64| server.clients.inbox(id as u64, caller).map(|inbox| (id, inbox)).ok_or_else(missing);
        let route = Route::new(self.inbox.clone(), settings.redirect.map(find).transpose()?);
        let tracker = self.tracker().cloned().unwrap_or_else(|| Tracker::new(server.tracking.clone()));
        tracker.configure(settings, Arc::<Connection>::downgrade(connection), route.clone()).await?;
        connection.pending.lock().tracker = Some(Arc::downgrade(&tracker));
        self.tracked = Some((tracker, route));
        Ok(())
    }

    /// Turns tracking off. All earlier commands must be answered.
    pub(super) fn stop(&mut self, connection: &Connection) {
        self.tracked.take().inspect(|(tracker, _)| tracker.stop());
        connection.pending.lock().tracker = None;
    }
}

impl Connection {
    /// Records the keys of a command that is about to be answered.
    pub(super) fn set_keys(&self, number: u64, keys: ReplyKeys) {
        self.pending.lock().set_keys(number, keys);
    }

    /// Sends the replies that are ready, each between the invalidations that precede and follow it.
    pub(super) async fn send_tracked_replies(&self, tracker: Weak<Tracker>) {
        let send = |due: Vec<(Arc<Route>, _)>| due.into_iter().for_each(|(route, message)| route.send(message));
        let ready = self.pending.lock().take_ready_keys();
        if let Some(tracker) = tracker.upgrade() {
            tracker.catch_up().await;
        }
        // Invalidations may go to this connection, so they are sent without its lock.
        for (number, keys) in ready {
            let before = self.pending.lock().invalidations.before(&keys);
            send(before);
            let mut pending = self.pending.lock();
            self.append(&mut pending, 1);
            let after = pending.invalidations.after(&keys, number + 1);
            drop(pending);
            send(after);
        }
        self.step(|_| ());
    }
}

impl ReplyOrder for Connection {
    fn place(&self, route: &Arc<Route>, invalidation: Invalidation) {
        let due = self.pending.lock().hold(route, invalidation);
        due.into_iter().for_each(|invalidation| route.send(invalidation));
    }
}

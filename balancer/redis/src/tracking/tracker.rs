//! The tracking of one connection: adds what its commands have read to the table, and reports what they write.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the expiry of keys")]

use super::feeds::Tracking;
use super::order::{ReplyKeys, ReplyOrder};
use super::route::{Invalidation, Route};
use super::settings::{Mode, Settings};
use super::table::ReadTicket;
use crate::DATABASES;
use crate::commands::command::Command;
use crate::executor::{Committed, Request, Transaction, WriteObserver};
use crate::resp::reply::Reply;
use crate::storage::collections::expiring::first_field_expiry;
use crate::storage::rows::RowSet;
use bytes::Bytes;
use shkv_proto::hashing::key_hash;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Weak};
use tokio::time::Instant;

/// Maximum number of keys of a transaction that are invalidated with its reply. The feed reports the others.
const WRITTEN_KEYS_MAX: usize = 1_000;

/// A connection in the table. Its commands in flight share it.
#[derive(Debug)]
pub(crate) struct Tracker {
    tracking: Arc<Tracking>,
    /// Not the id of the connection, whose previous tracker may be dropped later than this one is created.
    id: u64,
    is_noloop: AtomicBool,
    /// The databases whose feeds were started, with bit N for database N.
    databases: AtomicU16,
}

impl Tracker {
    /// Creates a tracker. It tracks nothing until it is configured.
    pub(crate) fn new(tracking: Arc<Tracking>) -> Arc<Self> {
        let id = tracking.next_id.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { tracking, id, is_noloop: AtomicBool::new(false), databases: AtomicU16::new(0) })
    }

    /// Applies `CLIENT TRACKING ON`. The prefixes are tracked when it returns.
    ///
    /// # Errors
    /// The prefixes exceed the memory limit. Nothing has changed.
    pub(crate) async fn configure(
        &self,
        settings: &Settings,
        replies: Weak<dyn ReplyOrder>,
        route: Arc<Route>,
    ) -> Result<(), Reply> {
        if settings.mode == Mode::Broadcast {
            self.tracking.skip_earlier_changes().await;
        }
        if !self.tracking.table.lock().set_client(self.id, replies, route, &settings.prefixes) {
            return Err(Reply::error("this balancer has no memory for further prefixes"));
        }
        self.is_noloop.store(settings.is_noloop, Ordering::Relaxed);
        if settings.mode == Mode::Broadcast {
            self.tracking.start_feeds(self.id, 0..DATABASES.len()).await;
            self.databases.store(u16::MAX, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Applies `CLIENT TRACKING OFF`.
    pub(crate) fn stop(&self) {
        self.tracking.table.lock().remove_client(self.id);
    }

    /// Starts the feed of a database before the first read that may be cached.
    pub(crate) async fn prepare(&self, database: usize) {
        if self.databases.fetch_or(1 << database, Ordering::Relaxed) & (1 << database) == 0 {
            self.tracking.start_feeds(self.id, database..database + 1).await;
        }
    }

    /// Waits until all keys that have changed before this call are invalidated.
    pub(crate) async fn catch_up(&self) {
        self.tracking.catch_up(self.id).await;
    }

    /// Starts to observe a transaction. With `is_caching`, the keys that it reads will be tracked.
    pub(crate) fn observe(self: &Arc<Self>, transaction: &Transaction, is_caching: bool) -> Box<Observation> {
        let Transaction { database, commands, .. } = transaction;
        let is_script = |command: &Command| matches!(command, Command::Script(_));
        let reads =
            |command: &Command| is_script(command) || !(command.writes() || matches!(command, Command::Reply(_)));
        let ticket =
            (is_caching && commands.iter().any(reads)).then(|| self.tracking.table.lock().begin_read(*database));
        let hides_writes = self.is_noloop.load(Ordering::Relaxed) && transaction.writes();
        let mut written = vec![];
        for (index, command) in commands.iter().enumerate().filter(|(_, command)| command.writes()) {
            command.each_key(|key| written.extend((written.len() < WRITTEN_KEYS_MAX).then(|| (index, key.clone()))));
        }
        let needs_footprint = ticket.is_some() || hides_writes || commands.iter().any(is_script);
        Box::new(Observation {
            tracker: self.clone(),
            database: *database,
            ticket,
            hides_writes,
            needs_footprint,
            written,
        })
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        let route = self.tracking.table.lock().remove_client(self.id);
        // The client's cache may outlive this connection, as with a pool.
        route.inspect(|route| route.send_redirected(&Invalidation::All));
    }
}

impl WriteObserver for Tracker {
    fn before_commit(&self, database: usize, rows: &RowSet) {
        for (key, state) in rows.states.iter().filter(|(_, state)| state.is_written) {
            let value = state.row.as_ref().map(|row| &row.value);
            // A hash with expiring fields needs a new timer, which the next read sets.
            if value.and_then(first_field_expiry).is_none() {
                let value_hash = value.map(|value| key_hash(value));
                self.tracking.table.lock().expect_own_write(self.id, database, key, value_hash);
            }
        }
    }

    fn after_failure(&self, database: usize, rows: &RowSet) {
        for (key, _) in rows.states.iter().filter(|(_, state)| state.is_written) {
            self.tracking.table.lock().cancel_own_write(self.id, &(database, key.clone()));
        }
    }
}

/// A transaction in flight of a connection that tracks keys.
#[derive(Debug)]
pub(crate) struct Observation {
    tracker: Arc<Tracker>,
    database: usize,
    /// `None` if its reads are not tracked.
    ticket: Option<ReadTicket>,
    hides_writes: bool,
    needs_footprint: bool,
    /// The keys of the commands that write, each with the index of its command.
    written: Vec<(usize, Bytes)>,
}

impl Observation {
    /// Returns the function that makes the executor report what this observation needs.
    pub(crate) fn instrument(&self) -> impl FnOnce(Request) -> Request + use<> {
        let needs_footprint = self.needs_footprint;
        let observer = self.hides_writes.then(|| self.tracker.clone() as Arc<dyn WriteObserver>);
        move |request| request.observed(needs_footprint, observer)
    }

    /// Updates the table. Call it before the reply is sent.
    pub(crate) fn finish(&self, Committed { replies, footprint, .. }: &Committed) -> ReplyKeys {
        let mut keys = ReplyKeys::default();
        let (Tracker { tracking, id, .. }, now) = (&*self.tracker, Instant::now());
        if let (Some(ticket), Some(footprint)) = (self.ticket, footprint) {
            for (key, validity) in &footprint.read {
                tracking.table.lock().track(*id, ticket, key, *validity, now);
                keys.read.insert(key.clone());
            }
        }
        // A client must not read its cache's old value after its own write, so this does not wait for the feed.
        let mut invalidate = |key: &Bytes| {
            keys.written.insert(key.clone());
            let is_affected = |reader, _| reader != *id || !self.hides_writes;
            tracking.table.lock().invalidate_readers(&(self.database, key.clone()), is_affected);
        };
        match footprint {
            Some(footprint) => footprint.written.iter().take(WRITTEN_KEYS_MAX).for_each(invalidate),
            None => {
                let is_done = |index: usize| !matches!(replies.get(index), Some(Reply::Error(_)));
                self.written.iter().filter(|(index, _)| is_done(*index)).for_each(|(_, key)| invalidate(key));
            }
        }
        keys
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.tracker.tracking.table.lock().end_read(ticket);
        }
    }
}

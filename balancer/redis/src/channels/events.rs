//! Keyspace notifications: a task per database turns its [`Feed`] into events.
//!
//! The change buffer has writes and removals of rows, not commands. It marks the removal of an expired row.

#![expect(clippy::disallowed_methods, reason = "starts tasks: one per watched database; waits")]

use super::flags::KeyEvent;
use crate::storage::feed::Feed;
use shkv_client::change_stream::Change;
use shkv_client::store::Store;
use shkv_net::task::boxed;
use shkv_proto::message::Failure;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The names of all events that are sent.
pub(super) const EVENT_NAMES: [&str; 8] = ["set", "hwrite", "lwrite", "swrite", "zwrite", "xwrite", "expired", "del"];
/// Pause before a failed watch starts again.
const PAUSE: Duration = Duration::from_millis(100);

/// Message of a task to the hub.
#[derive(Debug)]
pub(super) enum DatabaseUpdate {
    /// Events of a database, in order for each key.
    Events(usize, Vec<KeyEvent>),
    /// Events of this database may have been missed.
    Gap(usize),
}

/// The task of a database. Dropping it ends the task.
#[derive(Debug)]
pub(super) struct DatabaseWatch {
    /// Cancelled once all later changes are reported, as events or as a gap.
    pub(super) started: CancellationToken,
    _stop: DropGuard,
}

impl DatabaseWatch {
    /// Starts the task.
    pub(super) fn start(store: &Store, database: usize, updates: mpsc::Sender<DatabaseUpdate>) -> Self {
        let (started, stop) = (CancellationToken::new(), store.process().stop.child_token());
        let task = Task { store: store.clone(), database, updates, started: started.clone() };
        store.process().tasks.spawn(boxed(stop.clone().run_until_cancelled_owned(Box::pin(task.run()))));
        Self { started, _stop: stop.drop_guard() }
    }
}

struct Task {
    store: Store,
    database: usize,
    updates: mpsc::Sender<DatabaseUpdate>,
    started: CancellationToken,
}

impl Task {
    async fn run(self) {
        let _started = self.started.clone().drop_guard();
        loop {
            let Err(failure) = self.watch().await;
            tracing::warn!(%failure, database = self.database, "keyspace notifications were interrupted");
            self.started.cancel();
            tokio::time::sleep(PAUSE).await;
            self.send(DatabaseUpdate::Gap(self.database)).await;
        }
    }

    async fn watch(&self) -> Result<!, Failure> {
        let is_restart = self.started.is_cancelled();
        let mut feed = Feed::open(&self.store, self.database).await?;
        if is_restart {
            self.send(DatabaseUpdate::Gap(self.database)).await; // for clients that have subscribed since the failure
        }
        self.started.cancel();
        loop {
            let changes = feed.next(true).await?;
            if !changes.is_empty() {
                self.send(DatabaseUpdate::Events(self.database, changes.iter().map(event_of).collect())).await;
            }
        }
    }

    async fn send(&self, update: DatabaseUpdate) {
        let _ = self.updates.send(update).await; // without a receiver, the task is about to be ended
    }
}

fn event_of(change: &Change) -> KeyEvent {
    let (class, name) = match &change.value {
        Some(value) => write_event(value),
        None if change.is_expired => (b'x', "expired"),
        None => (b'g', "del"),
    };
    debug_assert!(EVENT_NAMES.contains(&name), "{name} is not listed");
    KeyEvent { key: change.key.clone(), class, name }
}

/// Returns the class and the name of the event for a written row.
fn write_event(value: &[u8]) -> (u8, &'static str) {
    match crate::storage::encoding::CollectionType::of(value).map(|kind| kind.name()) {
        Some("hash") => (b'h', "hwrite"),
        Some("list") => (b'l', "lwrite"),
        Some("set") => (b's', "swrite"),
        Some("zset") => (b'z', "zwrite"),
        Some("stream") => (b't', "xwrite"),
        Some(_) | None => (b'$', "set"),
    }
}

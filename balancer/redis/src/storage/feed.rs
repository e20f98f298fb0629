//! The changes of a database's keys, for keyspace notifications and for client-side caches.

#![expect(clippy::disallowed_methods, reason = "waits before a retry")]

use super::names;
use crate::{DATABASES, HIDDEN_PREFIX};
use shkv_client::change_stream::{Change, Event, Origin, Span, Watch};
use shkv_client::connection::{Connection, RequestOptions};
use shkv_client::store::Store;
use shkv_proto::message::Failure;
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Timeout of a lookup of the database.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a lookup is repeated.
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of changes that are returned together.
const CHANGES_MAX: usize = 500;

/// A watch of a database. It fails if it would miss a change, and waits while a shard is unavailable.
#[derive(Debug)]
pub(crate) struct Feed {
    store: Store,
    database: usize,
    /// `None` until the database exists.
    watch: Option<(KeyspaceId, Watch<Connection>)>,
}

impl Feed {
    /// Starts a feed of all later changes. A database that does not exist yet is watched from its first change.
    pub(crate) async fn open(store: &Store, database: usize) -> Result<Self, Failure> {
        let mut feed = Self { store: store.clone(), database, watch: None };
        if let Some(keyspace) = names::confirm(store, (database, b""), &RequestOptions::within(LOOKUP_TIMEOUT)).await? {
            let mut watch = store.watch(keyspace, Span::default(), Origin { positions: None, initial: false });
            // Shards that are ready may deliver changes before the others. These precede the start.
            while watch.next().await? != Event::Ready {}
            feed.watch = Some((keyspace, watch));
        }
        Ok(feed)
    }

    /// Returns the keyspace of the database, once it exists.
    pub(crate) fn keyspace(&self) -> Option<KeyspaceId> {
        self.watch.as_ref().map(|(keyspace, _)| *keyspace)
    }

    /// Returns the revision of each shard up to which changes were returned, if the watch has one.
    pub(crate) fn positions(&self) -> BTreeMap<ShardId, u64> {
        self.watch.as_ref().and_then(|(_, watch)| watch.positions().cloned()).unwrap_or_default()
    }

    /// Returns the changes that have arrived, in order for each key. With `waits`, waits for the first. While the database
    /// does not exist, waits for its creation, and returns none. Not cancel-safe.
    ///
    /// # Errors
    /// Changes were missed, or the database was swapped or dropped. The feed cannot be used again.
    pub(crate) async fn next(&mut self, waits: bool) -> Result<Vec<Change>, Failure> {
        let Self { store, database, watch } = self;
        let Some((keyspace, watch)) = watch else {
            if let Some(keyspace) = wait_for_other_keyspace(store, *database, None).await {
                let origin = Origin { positions: Some(BTreeMap::new()), initial: false };
                *watch = Some((keyspace, store.watch(keyspace, Span::default(), origin)));
            }
            return Ok(vec![]);
        };
        let changes = tokio::select! { // an error ends the feed, so changes that are dropped do not matter
            biased;
            _ = wait_for_other_keyspace(store, *database, Some(*keyspace)) => return Err(swapped()),
            changes = next_changes(watch, waits) => changes?,
        };
        if let Some(last) = changes.last() {
            self.confirm(&last.key).await?;
        }
        Ok(changes)
    }

    /// Checks that the database still has its keyspace, so that the changes so far were made before any swap. Waits while
    /// the shard of `key` is unavailable.
    async fn confirm(&self, key: &[u8]) -> Result<(), Failure> {
        loop {
            match names::confirm(&self.store, (self.database, key), &RequestOptions::within(LOOKUP_TIMEOUT)).await {
                Ok(found) => return if found == self.keyspace() { Ok(()) } else { Err(swapped()) },
                Err(failure @ Failure::Refusal { .. }) => return Err(failure),
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }
}

/// Returns the failure of a feed whose database has another keyspace now.
pub(crate) fn swapped() -> Failure {
    Failure::aborted("the keyspace was swapped or dropped")
}

/// Returns whether a change belongs to a key that clients can see.
pub(crate) fn is_visible(change: &Change) -> bool {
    !change.key.starts_with(HIDDEN_PREFIX)
}

/// Waits until the database's keyspace in the cached map differs from `known`, and returns it.
pub(crate) async fn wait_for_other_keyspace(
    store: &Store,
    database: usize,
    known: Option<KeyspaceId>,
) -> Option<KeyspaceId> {
    let mut map = store.balancer().subscribe();
    loop {
        let current = store.routes().map().keyspace(DATABASES[database]).map(|keyspace| keyspace.id);
        if current != known {
            return current;
        }
        map.changed().await;
    }
}

/// Returns the changes of visible keys that have arrived. With `waits`, waits for the first.
async fn next_changes(watch: &mut Watch<Connection>, waits: bool) -> Result<Vec<Change>, Failure> {
    let mut changes = vec![];
    while changes.len() < CHANGES_MAX {
        let event = tokio::select! { // cancel-safe: the watch loses no event
            biased;
            event = watch.next() => event,
            () = std::future::ready(()), if !waits || !changes.is_empty() => break,
        };
        match event {
            Ok(Event::Change(change)) if is_visible(&change) => changes.push(change),
            Err(failure @ Failure::Refusal { .. }) => return Err(failure),
            Ok(_) | Err(_) => {} // the watch continues after other failures
        }
    }
    Ok(changes)
}

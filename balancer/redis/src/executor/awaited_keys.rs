//! Watches the keys for which clients block, so that writes through other balancers and protocols wake them.

#![expect(clippy::disallowed_methods, reason = "starts tasks and waits")]

use super::{Executor, key_id};
use crate::storage::encoding::CollectionType;
use crate::storage::feed::wait_for_other_keyspace;
use crate::storage::names::Resolved;
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_client::change_stream::{Event, Origin, Span, Watch};
use shkv_client::connection::Connection;
use shkv_net::task::boxed;
use shkv_proto::keys::bound_after;
use shkv_proto::message::Failure;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of watched keys. Clients of further keys only poll.
const KEYS_MAX: usize = 1_024;
/// Number of keys that get a request for changes of their own. The others share one for each shard, which also
/// transfers the changes of all keys between them.
const SEPARATE_KEYS_MAX: usize = 32;
/// Interval at which a watch ends unless a client blocks. Workers block again and again, and so keep theirs.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The ids of the watched keys.
#[derive(Debug, Default)]
pub(super) struct AwaitedKeys(Mutex<BTreeSet<u64>>);

impl Executor {
    /// Starts to watch the keys that are not watched yet.
    pub(crate) fn watch_awaited(self: &Arc<Self>, database: usize, keys: &[Bytes]) {
        let Some(keyspace) = Resolved::cached(&self.store, database).and_then(|it| it.keyspace) else { return };
        let mut watched = self.awaited_keys.0.lock();
        for key in keys {
            let id = key_id(database, key);
            if watched.len() >= KEYS_MAX || !watched.insert(id) {
                continue;
            }
            let span = Span { start: key.to_vec(), end: Some(bound_after(key, false)) };
            // The current row comes first, because it may have been written since the last attempt.
            let origin = Origin { positions: None, initial: true };
            let watch = if watched.len() <= SEPARATE_KEYS_MAX {
                Watch::new(Connection::clone(&self.store), Arc::default(), keyspace, span, origin)
            } else {
                self.store.watch(keyspace, span, origin)
            };
            let executor = self.clone();
            self.store.process().tasks.spawn(boxed(async move {
                tokio::select! { // cancel-safe: the next poll of a client starts another watch
                    biased;
                    () = executor.store.process().stop.cancelled() => {}
                    _ = wait_for_other_keyspace(&executor.store, database, Some(keyspace)) => {}
                    () = executor.wait_until_unused(id) => {}
                    () = executor.wake_at_changes(id, watch) => {}
                }
                executor.awaited_keys.0.lock().remove(&id);
            }));
        }
    }

    async fn wait_until_unused(&self, key: u64) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            if !self.waiters.has(key) {
                return;
            }
        }
    }

    async fn wake_at_changes(self: &Arc<Self>, key: u64, mut watch: Watch<Connection>) {
        loop {
            match watch.next().await {
                // One client is enough: if it leaves items, its own write wakes the next ones.
                Ok(Event::Change(change)) => {
                    let kind = change.value.and_then(|value| CollectionType::of(&value));
                    self.wake(std::iter::once((key, kind.map(|kind| (kind, 1)))));
                }
                Err(Failure::Refusal { .. }) => return,
                Ok(Event::Ready | Event::Reset) | Err(_) => {} // the watch continues after other failures
            }
        }
    }
}

//! Watches the keys for which clients block, so that writes through other balancers and protocols wake them.

#![expect(clippy::disallowed_methods, reason = "starts tasks and waits")]

use super::{Executor, key_id};
use crate::storage::encoding::CollectionType;
use crate::storage::key_watch::{Activity, span_of, watch_keys, widened};
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_client::change_stream::Span;
use shkv_net::task::boxed;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Number of keys that get a watch of their own. The others share one for each database, which also transfers the
/// changes of the keys between them.
const SEPARATE_KEYS_MAX: usize = 32;
/// Interval at which a watch ends unless it is needed. Workers block again and again, and so keep theirs.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The running watches. Each wakes all clients that block for a key in its range.
#[derive(Debug, Default)]
pub(super) struct AwaitedKeys(Mutex<Watches>);

#[derive(Debug, Default)]
struct Watches {
    separate: BTreeSet<(usize, Bytes)>,
    /// By database. The token ends a watch that is replaced.
    shared: BTreeMap<usize, (Span, CancellationToken)>,
}

impl Executor {
    /// Starts to watch the keys of a waiter that are not watched yet.
    pub(crate) fn watch_awaited(self: &Arc<Self>, database: usize, keys: &[Bytes]) {
        let watches = &mut *self.awaited_keys.0.lock();
        keys.iter().for_each(|key| self.cover(watches, database, key));
    }

    fn cover(self: &Arc<Self>, Watches { separate, shared }: &mut Watches, database: usize, key: &Bytes) {
        let shared_span = shared.get(&database).map(|(span, _)| span);
        if separate.contains(&(database, key.clone())) || shared_span.is_some_and(|span| span.holds(key)) {
            return;
        }
        let end = self.store.process().stop.child_token();
        let span = if separate.len() < SEPARATE_KEYS_MAX {
            separate.insert((database, Bytes::copy_from_slice(key))); // it may be a slice of a large buffer
            span_of(key)
        } else {
            let span = widened(shared_span, key);
            shared.insert(database, (span.clone(), end.clone())).inspect(|(_, replaced)| replaced.cancel());
            span
        };
        let executor = self.clone();
        self.store.process().tasks.spawn(boxed(async move { executor.run_watch(database, &span, &end).await }));
    }

    async fn run_watch(self: &Arc<Self>, database: usize, span: &Span, end: &CancellationToken) {
        let report = |activity| match activity {
            // One client is enough: if it leaves items, its own write wakes the next ones.
            Activity::Change(change) => {
                let written = change.value.and_then(|value| CollectionType::of(&value)).map(|kind| (kind, 1));
                self.wake(std::iter::once((key_id(database, &change.key), written)));
            }
            Activity::Gap => self.recheck_waiters(database, span),
        };
        let until_unused = async {
            loop {
                tokio::time::sleep(CHECK_EVERY).await;
                if self.remove_if_unused(database, span, end) {
                    return;
                }
            }
        };
        tokio::select! { // cancel-safe: no client needs the watch afterwards
            biased;
            () = end.cancelled() => {}
            () = until_unused => {}
            () = watch_keys(&self.store, database, span, report) => {}
        }
    }

    /// Removes a watch that no client needs, or a shared one whose keys can get their own. Returns whether it must end.
    fn remove_if_unused(self: &Arc<Self>, database: usize, span: &Span, end: &CancellationToken) -> bool {
        let watches = &mut *self.awaited_keys.0.lock();
        let mut keys = self.waiters.keys_in(database, span);
        if let Some(key) = span.only_key() {
            return keys.is_empty() && watches.separate.remove(&(database, Bytes::copy_from_slice(key)));
        }
        keys.retain(|key| !watches.separate.contains(&(database, key.clone())));
        let is_removed = !end.is_cancelled() && watches.separate.len() + keys.len() <= SEPARATE_KEYS_MAX;
        if is_removed {
            watches.shared.remove(&database);
            keys.iter().for_each(|key| self.cover(watches, database, key));
        }
        is_removed
    }
}

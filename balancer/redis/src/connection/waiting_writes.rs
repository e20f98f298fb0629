//! Keeps the order of the writes of a key before they start. Afterwards the executor's queues keep it.
//!
//! A client whose write waits for admission may time out, and write the key again on another connection, in another
//! lane. The first connection then looks half-closed, so its write still starts, and must do so first.

use crate::executor::KeyMap;
use parking_lot::Mutex;
use shkv_net::task::boxed;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::SetOnce;
use tokio_util::task::TaskTracker;

/// Set when a segment and all that precede it no longer wait.
type Started = Arc<SetOnce<()>>;

/// The last waiting segment that writes each key.
#[derive(Debug)]
pub(super) struct WaitingWrites {
    last: Mutex<KeyMap<Started>>,
    /// Saves the lock while nothing waits.
    is_empty: AtomicBool,
    tasks: TaskTracker,
}

/// The place of a segment. Dropping it lets the later writes of its keys start.
pub(super) struct WritePlace {
    table: Arc<WaitingWrites>,
    keys: Vec<u64>,
    own: Started,
    earlier: Vec<Started>,
}

impl WaitingWrites {
    pub(super) fn new(tasks: TaskTracker) -> Arc<Self> {
        Arc::new(Self { last: Mutex::default(), is_empty: AtomicBool::new(true), tasks })
    }

    /// Returns whether a write of one of the keys waits.
    pub(super) fn has_any<K: IntoIterator<Item = u64>>(&self, keys: impl FnOnce() -> K) -> bool {
        !self.is_empty.load(Ordering::Acquire) && {
            let last = self.last.lock();
            keys().into_iter().any(|key| last.contains_key(&key))
        }
    }

    /// Takes the last place for each key, and calls `enter_lane` in the same step. In different orders, a segment
    /// could hold the room for which its predecessor waits.
    pub(super) fn enter<T>(self: &Arc<Self>, keys: Vec<u64>, enter_lane: impl FnOnce() -> T) -> (WritePlace, T) {
        let own = Started::default();
        let mut last = self.last.lock();
        let replaced = keys.iter().filter_map(|key| last.insert(*key, own.clone()));
        let earlier = replaced.filter(|other| !Arc::ptr_eq(other, &own)).collect();
        self.is_empty.store(last.is_empty(), Ordering::Release);
        (WritePlace { table: self.clone(), keys, own, earlier }, enter_lane())
    }
}

impl WritePlace {
    /// Waits until the earlier writes of its keys have started. Cancel-safe.
    pub(super) async fn reached(&mut self) {
        while let Some(earlier) = self.earlier.last() {
            earlier.wait().await;
            self.earlier.pop();
        }
    }
}

impl WaitingWrites {
    fn leave(&self, keys: &[u64], own: &Started) {
        let mut last = self.last.lock();
        for key in keys {
            if last.get(key).is_some_and(|other| Arc::ptr_eq(other, own)) {
                last.remove(key);
            }
        }
        crate::executor::shrink(&mut last);
        self.is_empty.store(last.is_empty(), Ordering::Release);
        let _ = own.set(()); // a place is left only once
    }
}

impl Drop for WritePlace {
    fn drop(&mut self) {
        if self.earlier.is_empty() {
            return self.table.leave(&self.keys, &self.own);
        }
        // Its connection has ended. The later writes must still wait for the earlier ones.
        let keys = std::mem::take(&mut self.keys);
        let earlier = std::mem::take(&mut self.earlier);
        let table = self.table.clone();
        let own = self.own.clone();
        self.table.tasks.spawn(boxed(async move {
            for earlier in earlier {
                earlier.wait().await;
            }
            table.leave(&keys, &own);
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn order_survives_the_end_of_a_connection_in_between() {
        let table = WaitingWrites::new(TaskTracker::new());
        let [first, ended, mut last, mut other] =
            [vec![1, 1], vec![1, 2], vec![1], vec![3]].map(|keys| table.enter(keys, || ()).0);
        drop(ended);
        tokio::task::yield_now().await;
        assert_eq!((last.reached().now_or_never(), other.reached().now_or_never()), (None, Some(())));
        drop(first);
        last.reached().await;
        assert!(table.has_any(|| [1]) && !table.has_any(|| [2]));
        drop((last, other));
        assert!(table.is_empty.load(Ordering::Acquire));
    }
}

//! Keeps the order of the writes of a key before they start. Afterwards the executor's queues keep it.
//!
//! A client whose write waits for admission may time out, and write the key again on another connection, in another
//! lane. The first connection then looks half-closed, so its write still starts, and must do so first.
//!
//! A write of whole databases, such as `FLUSHDB`, is in no queue of the executor. So it keeps its place until it has
//! ended, and is a *barrier* for the later writes of those databases.

use crate::DATABASES;
use crate::commands::databases::DatabaseCommand;
use crate::executor::{KeyMap, key_id};
use parking_lot::Mutex;
use shkv_net::platform::{FAULT_FLUSH_OVERTAKEN, has_fault};
use shkv_net::task::boxed;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::SetOnce;
use tokio_util::task::TaskTracker;

/// What commands change.
#[derive(Clone, Copy)]
pub(super) enum Writes<'a> {
    /// Keys of this database. The function returns their ids.
    Keys(usize, &'a (dyn Fn() -> Vec<u64> + Sync)),
    /// What a command changes that is sent in this database.
    Databases(usize, &'a DatabaseCommand),
}

impl Writes<'_> {
    /// Returns the ids for which the commands take a place, and the ids of further barriers that they wait for.
    fn ids(self) -> (Vec<u64>, Vec<u64>) {
        let barrier = |database: usize| u64::MAX - database as u64;
        // A copy locks its source while it writes its target. A swap or another copy would wait for it in a cycle.
        let two_databases = barrier(DATABASES.len());
        match self {
            Self::Keys(_, keys) if has_fault(FAULT_FLUSH_OVERTAKEN) => (keys(), vec![]),
            Self::Keys(database, keys) => (keys(), vec![barrier(database)]),
            Self::Databases(own, command) => match command {
                DatabaseCommand::List(_) => (vec![], vec![]),
                DatabaseCommand::Flush { all: true } => ((0..DATABASES.len()).map(barrier).collect(), vec![]),
                DatabaseCommand::Flush { all: false } => (vec![barrier(own)], vec![]),
                DatabaseCommand::Swap([one, other]) => (vec![barrier(*one), barrier(*other), two_databases], vec![]),
                DatabaseCommand::Copy { from, to, database, .. } => {
                    let mut keys = vec![key_id(own, from), key_id(*database, to)];
                    keys.extend((own != *database).then_some(two_databases));
                    (keys, vec![barrier(own), barrier(*database)])
                }
            },
        }
    }
}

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

    /// Returns whether a write of a key waits.
    pub(super) fn has(&self, key: u64) -> bool {
        !self.is_empty.load(Ordering::Acquire) && self.last.lock().contains_key(&key)
    }

    /// Returns whether writes need no place, if they start now.
    pub(super) fn may_skip(&self, writes: Writes<'_>) -> bool {
        let is_first = |(keys, barriers): (Vec<u64>, Vec<u64>)| {
            let last = self.last.lock();
            !keys.iter().chain(&barriers).any(|id| last.contains_key(id))
        };
        matches!(writes, Writes::Keys(..)) && (self.is_empty.load(Ordering::Acquire) || is_first(writes.ids()))
    }

    /// Takes the last place for each key, and calls `enter_lane` in the same step. In different orders, a segment
    /// could hold the room for which its predecessor waits.
    pub(super) fn enter<T>(
        self: &Arc<Self>,
        writes: Option<Writes<'_>>,
        enter_lane: impl FnOnce() -> T,
    ) -> (WritePlace, T) {
        let (keys, barriers) = writes.map(Writes::ids).unwrap_or_default();
        let own = Started::default();
        let mut last = self.last.lock();
        let mut earlier = Vec::from_iter(barriers.iter().filter_map(|barrier| last.get(barrier).cloned()));
        let replaced = keys.iter().filter_map(|key| last.insert(*key, own.clone()));
        earlier.extend(replaced.filter(|other| !Arc::ptr_eq(other, &own)));
        self.is_empty.store(last.is_empty(), Ordering::Release);
        (WritePlace { table: self.clone(), keys, own, earlier }, enter_lane())
    }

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

impl WritePlace {
    /// Waits until the earlier writes of its keys have started. Cancel-safe.
    pub(super) async fn reached(&mut self) {
        while let Some(earlier) = self.earlier.last() {
            earlier.wait().await;
            self.earlier.pop();
        }
    }
}

impl Drop for WritePlace {
    fn drop(&mut self) {
        if self.earlier.is_empty() {
            return self.table.leave(&self.keys, &self.own);
        }
        // It has not waited for the earlier writes, but the later ones must.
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
        let [first, ended, mut last, mut other] = [vec![1, 1], vec![1, 2], vec![1], vec![3]]
            .map(|keys| table.enter(Some(Writes::Keys(0, &|| keys.clone())), || ()).0);
        drop(ended);
        tokio::task::yield_now().await;
        assert_eq!((last.reached().now_or_never(), other.reached().now_or_never()), (None, Some(())));
        drop(first);
        last.reached().await;
        assert!(table.has(1) && !table.has(2));
        drop((last, other));
        assert!(table.is_empty.load(Ordering::Acquire));
    }

    #[tokio::test]
    async fn swap_waits_for_a_copy_to_another_database() {
        let table = WaitingWrites::new(TaskTracker::new());
        let enter = |command| table.enter(Some(Writes::Databases(0, &command)), || ()).0;
        let copy = enter(DatabaseCommand::Copy { from: "a".into(), to: "b".into(), database: 1, replaces: true });
        assert!(table.may_skip(Writes::Keys(1, &|| vec![key_id(1, b"c")])));
        let mut swap = enter(DatabaseCommand::Swap([0, 1]));
        assert_eq!(swap.reached().now_or_never(), None);
        drop(copy);
        assert_eq!(swap.reached().now_or_never(), Some(()));
    }

    #[tokio::test]
    async fn flush_holds_only_the_later_writes_of_its_database() {
        let table = WaitingWrites::new(TaskTracker::new());
        let enter = |writes: Writes<'_>| table.enter(Some(writes), || ()).0;
        let mut earlier = enter(Writes::Keys(3, &|| vec![1]));
        let flush = enter(Writes::Databases(3, &DatabaseCommand::Flush { all: false }));
        assert_eq!([3, 4].map(|database| table.may_skip(Writes::Keys(database, &|| vec![2]))), [false, true]);
        let [mut first, mut second] = [2, 5].map(|key| enter(Writes::Keys(3, &|| vec![key])));
        assert_eq!((earlier.reached().now_or_never(), first.reached().now_or_never()), (Some(()), None));
        drop(flush);
        assert_eq!(second.reached().now_or_never(), Some(()), "writes of other keys do not wait for each other");
    }
}

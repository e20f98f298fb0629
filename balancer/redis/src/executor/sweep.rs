//! Deletes the pages of collections that no longer exist. A collection's row can expire, or be deleted or overwritten through any protocol,
//! without a read of its value. So each tree has a hidden row that names its owner, and every balancer checks these rows periodically.
//! It also removes the expired fields of the hashes that it finds this way.
//!
//! A sweep rests only while most trees that it finds are in use. Otherwise it deletes without a pause, and many trees with
//! each request, which costs less than their creation.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits: schedules the sweeps")]

use super::{Executor, Transaction};
use crate::DATABASES;
use crate::commands::collections::field_expiry::FieldExpiryOp;
use crate::commands::command::Command;
use crate::resp::reply::Reply;
use crate::storage::collections::expiring::first_field_expiry;
use crate::storage::encoding::tree_in;
use crate::storage::tree::{Tree, page};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use shkv_client::connection::RequestOptions;
use shkv_net::{agreed_time, platform};
use shkv_proto::access::Caller;
use shkv_proto::merge::Row;
use shkv_proto::message::{Failure, Scan};
use shkv_proto::{KeyspaceId, keys};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Bounds of the pause between two sweeps of a keyspace. It doubles after each sweep that finds nothing to delete.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Interval at which due sweeps are started.
const START_EVERY: Duration = Duration::from_millis(500);
/// Maximum number of keyspaces that are swept concurrently.
const SWEEPS_MAX: usize = 4;
/// Number of owners that are checked together.
const PAGE_ROWS: u32 = 1_000;
/// Rest for each checked tree after a page of owners, and after a sweep. They limit the load of checking trees in use.
const PAGE_REST_PER_TREE: Duration = Duration::from_micros(500);
const SWEEP_REST_PER_TREE: Duration = Duration::from_millis(5);
/// The sweep does not rest if one in this many trees has something to delete.
const BACKLOG_ONE_IN: u32 = 4;
/// Time without progress after which a load of a tree counts as interrupted.
const LOAD_SILENCE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of incomplete loads that one sweep records.
const LOADS_MAX: usize = 10_000;
/// Timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of expired fields that the first transaction on a hash removes. Each may be in another page.
const RECLAIMED_FIELDS_FIRST: usize = 256;
/// The number doubles up to this limit while expired fields remain, because writers add fields between the transactions.
const RECLAIMED_FIELDS_MAX: usize = 8_192;
/// Maximum number of transactions on one hash in a sweep. The other trees wait for them.
const RECLAIM_TRANSACTIONS_MAX: usize = 256;
/// Maximum number of hashes whose expired fields are removed concurrently.
const RECLAIMS_MAX: usize = 16;

/// The keyspaces in which this balancer has recently created trees. These often replace others, or expire soon.
#[derive(Debug, Default)]
pub(super) struct NewTrees(Mutex<BTreeSet<KeyspaceId>>);

impl NewTrees {
    /// Records the keys of the hidden rows that a commit has written.
    pub(super) fn record<'a>(&self, keyspace: KeyspaceId, mut keys: impl Iterator<Item = &'a Bytes>) {
        if keys.any(|key| page::tree_of_owner(key).is_some()) {
            self.0.lock().insert(keyspace);
        }
    }
}

/// Sweeps all keyspaces, because a load or a restore can put collections into any of them. Runs until the future is dropped.
pub(crate) async fn run(executor: &Arc<Executor>) {
    let mut schedules: BTreeMap<KeyspaceId, Schedule> = BTreeMap::new();
    let mut running = FuturesUnordered::new();
    loop {
        let next_start = Instant::now() + START_EVERY;
        let mut due = due_sweeps(executor, &mut schedules).into_iter();
        loop {
            for mut sweep in due.by_ref().take(SWEEPS_MAX - running.len()) {
                let schedule = schedules.get_mut(&sweep.keyspace).expect("a due sweep has a schedule");
                schedule.start();
                sweep.earlier_loads = std::mem::take(&mut schedule.loads);
                running.push(sweep.run());
            }
            let Ok(Some(sweep)) = timeout_at(next_start, running.next()).await else { break };
            if let Some(schedule) = schedules.get_mut(&sweep.keyspace) {
                schedule.end(sweep.findings, Instant::now());
                schedule.loads = sweep.loads;
            }
        }
        tokio::time::sleep_until(next_start).await;
    }
}

/// Updates the schedules from the map, and returns the sweeps that are due, the longest waiting first.
fn due_sweeps<'a>(executor: &'a Arc<Executor>, schedules: &mut BTreeMap<KeyspaceId, Schedule>) -> Vec<Sweep<'a>> {
    let now = Instant::now();
    let new_trees = std::mem::take(&mut *executor.new_trees.0.lock());
    let mut earlier = std::mem::take(schedules);
    let mut due = Vec::new();
    for keyspace in &executor.store.routes().map().keyspaces {
        let mut schedule = earlier.remove(&keyspace.id).unwrap_or_else(|| Schedule::new(now));
        if new_trees.contains(&keyspace.id) {
            schedule.pause = PAUSE_MIN;
        }
        let is_full = executor.store.balancer().refuses_puts(keyspace.id);
        if schedule.is_due(is_full, now) {
            due.push(Sweep {
                executor,
                keyspace: keyspace.id,
                database: DATABASES.iter().position(|name| *name == keyspace.name),
                is_full,
                findings: Findings::default(),
                earlier_loads: Loads::new(),
                loads: Loads::new(),
            });
        }
        schedules.insert(keyspace.id, schedule);
    }
    due.sort_by_key(|sweep| schedules[&sweep.keyspace].ended);
    due
}

/// When each incomplete load was first seen, by the key and version of its owner's row. A load keeps changing that version.
type Loads = BTreeMap<(Vec<u8>, u64), Instant>;

/// When a keyspace is swept next.
struct Schedule {
    /// When the last sweep ended; `None` during a sweep.
    ended: Option<Instant>,
    pause: Duration,
    /// The rest that the last sweep has earned. It may extend the pause.
    rest: Duration,
    loads: Loads,
}

impl Schedule {
    fn new(now: Instant) -> Self {
        // Balancers that start together should not sweep together.
        Self { ended: Some(now), pause: platform::jitter(PAUSE_MAX / 2), rest: Duration::ZERO, loads: Loads::new() }
    }

    fn is_due(&self, is_full: bool, now: Instant) -> bool {
        let pause = if is_full { PAUSE_MIN } else { self.pause.max(self.rest) };
        self.ended.is_some_and(|ended| now >= ended + pause)
    }

    fn start(&mut self) {
        self.ended = None;
        self.pause = (2 * self.pause).min(PAUSE_MAX);
    }

    fn end(&mut self, findings: Findings, now: Instant) {
        self.ended = Some(now);
        self.rest = findings.rest(SWEEP_REST_PER_TREE).min(PAUSE_MAX);
        if findings.with_garbage > 0 {
            self.pause = PAUSE_MIN;
        }
    }
}

/// The number of checked trees, and how many of them were unused or had expired fields.
#[derive(Clone, Copy, Default)]
struct Findings {
    trees: u32,
    with_garbage: u32,
}

impl Findings {
    fn rest(self, per_tree: Duration) -> Duration {
        if self.with_garbage >= self.trees.div_ceil(BACKLOG_ONE_IN) { Duration::ZERO } else { per_tree * self.trees }
    }
}

/// One pass over the trees of a keyspace.
struct Sweep<'a> {
    executor: &'a Arc<Executor>,
    keyspace: KeyspaceId,
    database: Option<usize>,
    /// Whether the keyspace refuses puts, so that its clients wait for the space.
    is_full: bool,
    findings: Findings,
    earlier_loads: Loads,
    loads: Loads,
}

fn options() -> RequestOptions {
    RequestOptions::within(REQUEST_TIMEOUT)
}

impl Sweep<'_> {
    async fn run(mut self) -> Self {
        if let Err(failure) = self.check_all().await {
            tracing::debug!(%failure, keyspace = self.keyspace.0, "cannot delete unused pages");
        }
        self
    }

    async fn check_all(&mut self) -> Result<(), Failure> {
        let prefix = page::owners_prefix();
        let rows_max = if platform::has_fault(platform::FAULT_TREES_SWEPT_SINGLY) { 1 } else { PAGE_ROWS };
        let mut scan = Scan { rows_max, ..Scan::range(self.keyspace, prefix.clone(), keys::prefix_end(&prefix)) };
        loop {
            let found = self.executor.store.scan(&scan, None, &options()).await?;
            let findings = self.check(&found.rows).await?;
            self.findings.trees = self.findings.trees.saturating_add(findings.trees);
            self.findings.with_garbage = self.findings.with_garbage.saturating_add(findings.with_garbage);
            let Some(next) = found.next else { return Ok(()) };
            scan = scan.resumed(next);
            sleep(findings.rest(PAGE_REST_PER_TREE)).await;
        }
    }

    /// Reads the roots of a page of owners, and deletes unused trees and expired fields.
    async fn check(&mut self, owners: &[Row]) -> Result<Findings, Failure> {
        let store = &self.executor.store;
        let keys: Vec<Bytes> = owners.iter().map(|row| row.value.clone()).collect();
        let mut is_unused = vec![false; keys.len()];
        let mut expired = Vec::new();
        let now = agreed_time::now_ms();
        store
            .get_many(self.keyspace, &keys, false, &options(), &mut |index, read| {
                let used = read.row.as_ref().and_then(|row| Tree::id_in(&tree_in(&row.value)?));
                is_unused[index] = used != page::tree_of_owner(&owners[index].key);
                if !is_unused[index]
                    && read.row.and_then(|row| first_field_expiry(&row.value)).is_some_and(|at| at <= now)
                {
                    expired.push(index);
                }
                Ok(())
            })
            .await?;
        let mut with_garbage = is_unused.iter().filter(|is_unused| **is_unused).count();
        for owner in store.delete_trees(self.keyspace, owners, &is_unused, &options).await? {
            self.check_load(&owner).await?;
        }
        if let Some(database) = self.database {
            with_garbage += expired.len();
            let reclaim = |index: usize| self.reclaim(database, &keys[index]);
            futures_util::stream::iter(expired).for_each_concurrent(RECLAIMS_MAX, reclaim).await;
        }
        Ok(Findings { trees: owners.len() as u32, with_garbage: with_garbage as u32 })
    }

    /// Deletes the tree of an incomplete load if it makes no progress. `shkv load` and [large
    /// commits](crate::storage::large_trees) write the root last.
    async fn check_load(&mut self, owner: &Row) -> Result<(), Failure> {
        let load = (owner.key.to_vec(), owner.version);
        let since = self.earlier_loads.remove(&load);
        if since.is_some_and(|since| self.is_full || since.elapsed() >= LOAD_SILENCE_MAX) {
            return self.executor.store.delete_tree(self.keyspace, owner, &options).await;
        }
        if self.loads.len() < LOADS_MAX {
            self.loads.insert(load, since.unwrap_or_else(Instant::now));
        }
        Ok(())
    }

    /// Removes the expired fields of a hash. After a failure, the next sweep continues.
    async fn reclaim(&self, database: usize, key: &Bytes) {
        let mut count_max = RECLAIMED_FIELDS_FIRST;
        let mut limit = RECLAIMED_FIELDS_MAX;
        for _ in 0..RECLAIM_TRANSACTIONS_MAX {
            let command = Command::FieldExpiry { key: key.clone(), op: FieldExpiryOp::Reclaim { count_max } };
            match self.executor.execute(Transaction::of(database, command), &Caller::Trusted).await {
                Ok(Some(committed)) if committed.replies == [Reply::Int(count_max as i64)] => {
                    count_max = (2 * count_max).min(limit);
                }
                Ok(_) => return,
                // Large values exceed the limits of a transaction.
                Err(Failure::Refusal { .. }) if count_max > 1 => {
                    count_max /= 2;
                    limit = count_max;
                }
                Err(failure) => return tracing::debug!(%failure, "cannot remove expired fields"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweeps_are_frequent_only_while_they_pay() {
        let now = Instant::now();
        let mut schedule = Schedule::new(now);
        let mut pause_s = |trees, with_garbage| {
            schedule.start();
            assert!(!schedule.is_due(true, now + PAUSE_MAX), "a sweep is running");
            schedule.end(Findings { trees, with_garbage }, now);
            assert!(schedule.is_due(true, now + PAUSE_MIN), "a full keyspace has no rest");
            (0..=60).find(|seconds| schedule.is_due(false, now + Duration::from_secs(*seconds))).unwrap()
        };
        assert_eq!(pause_s(10, 1), 1);
        assert_eq!([0; 6].map(|with_garbage| pause_s(10, with_garbage)), [2, 4, 8, 16, 30, 30]);
        assert_eq!([pause_s(2_000, 1), pause_s(1_000_000, 1), pause_s(1_000_000, 250_000)], [10, 30, 1]);
    }
}

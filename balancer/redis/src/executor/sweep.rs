//! Deletes the pages of collections that no longer exist. A collection's row can expire, or be deleted or overwritten through any protocol,
//! without a read of its value. So each tree has a hidden row that names its owner, and every balancer checks these rows periodically.
//! It also removes the expired fields of the hashes that it finds this way.

#![expect(clippy::disallowed_methods, reason = "waits between two sweeps")]

use super::{Executor, Transaction};
use crate::DATABASES;
use crate::commands::collections::field_expiry::FieldExpiryOp;
use crate::commands::command::Command;
use crate::resp::reply::Reply;
use crate::storage::collections::expiring::first_field_expiry;
use crate::storage::encoding::tree_in;
use crate::storage::tree::{Tree, page};
use bytes::Bytes;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_net::platform::{self, jitter};
use shkv_proto::message::{Failure, Scan};
use shkv_proto::{KeyspaceId, keys};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Pause between two sweeps.
const SWEEP_PAUSE: Duration = Duration::from_secs(30);
/// Pause between two sweeps of the keyspaces that refuse puts, because their clients wait for the space.
const URGENT_SWEEP_PAUSE: Duration = Duration::from_secs(1);
/// Pause between two pages of owners, which limits the load of a sweep.
const PAGE_PAUSE: Duration = Duration::from_millis(100);
/// Number of owners that are checked together.
const PAGE_ROWS: u32 = 200;
/// Timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of trees that one sweep finds unused.
const UNUSED_MAX: usize = 100_000;
/// Maximum number of expired fields that one transaction removes. Each may be in another page.
const RECLAIMED_FIELDS_MAX: usize = 256;
/// Maximum number of transactions on one hash in a sweep.
const RECLAIM_TRANSACTIONS_MAX: usize = 4_000;

/// Sweeps all keyspaces, because a load or a restore can put collections into any of them. Runs until the future is dropped.
pub(crate) async fn run(executor: &Arc<Executor>) {
    let is_full = |keyspace| executor.store.balancer().refuses_puts(keyspace);
    tokio::join!(repeat(executor, || jitter(SWEEP_PAUSE), |_| true), repeat(executor, || URGENT_SWEEP_PAUSE, is_full));
}

async fn repeat(executor: &Arc<Executor>, pause: fn() -> Duration, is_swept: impl Fn(KeyspaceId) -> bool) {
    let (store, mut suspects) = (&executor.store, BTreeSet::new());
    loop {
        tokio::time::sleep(pause()).await;
        let mut sweep = Sweep { store, executor, suspects: std::mem::take(&mut suspects), unused: &mut suspects };
        let routes = store.routes();
        for keyspace in routes.map().keyspaces.iter().filter(|keyspace| is_swept(keyspace.id)) {
            let database = DATABASES.iter().position(|name| *name == keyspace.name);
            if let Err(failure) = sweep.keyspace(keyspace.id, database).await {
                tracing::debug!(%failure, keyspace = keyspace.name, "cannot delete unused pages");
            }
        }
    }
}

struct Sweep<'a> {
    store: &'a Store,
    executor: &'a Arc<Executor>,
    /// The trees that were unused in the last sweep. A tree is deleted when it is found unused twice, because `shkv load` writes the root
    /// last. Until then it keeps changing the version of the owner's row.
    suspects: BTreeSet<UnusedTree>,
    unused: &'a mut BTreeSet<UnusedTree>,
}

/// The keyspace and the id of a tree, and the version of the row that names its owner.
type UnusedTree = (KeyspaceId, u64, u64);

fn options() -> RequestOptions {
    RequestOptions::within(REQUEST_TIMEOUT)
}

impl Sweep<'_> {
    async fn keyspace(&mut self, keyspace: KeyspaceId, database: Option<usize>) -> Result<(), Failure> {
        let prefix = page::owners_prefix();
        let mut scan = Scan { rows_max: PAGE_ROWS, ..Scan::range(keyspace, prefix.clone(), keys::prefix_end(&prefix)) };
        loop {
            let found = self.store.scan(&scan, None, &options()).await?;
            let owners: Vec<Bytes> = found.rows.iter().map(|row| row.value.clone()).collect();
            let (mut used, mut expired) = (vec![None; owners.len()], Vec::new());
            let now = platform::unix_time().as_millis() as u64;
            self.store
                .get_many(keyspace, &owners, false, &options(), &mut |index, read| {
                    if read.row.as_ref().and_then(|row| first_field_expiry(&row.value)).is_some_and(|at| at <= now) {
                        expired.push(index);
                    }
                    used[index] = read.row.and_then(|row| Tree::id_in(&tree_in(&row.value)?));
                    Ok(())
                })
                .await?;
            for (row, used) in found.rows.into_iter().zip(used) {
                let Some(tree) = page::tree_of_owner(&row.key) else { continue };
                if used == Some(tree) {
                    continue;
                }
                if self.unused.len() < UNUSED_MAX {
                    self.unused.insert((keyspace, tree, row.version));
                }
                if self.suspects.contains(&(keyspace, tree, row.version)) {
                    self.store.delete_tree(keyspace, &row, &options).await?;
                }
            }
            if let Some(database) = database {
                for index in expired {
                    self.reclaim(database, &owners[index]).await;
                }
            }
            let Some(next) = found.next else { return Ok(()) };
            scan = scan.resumed(next);
            tokio::time::sleep(PAGE_PAUSE).await;
        }
    }

    /// Removes the expired fields of a hash. After a failure, the next sweep continues.
    async fn reclaim(&self, database: usize, key: &Bytes) {
        let mut count_max = RECLAIMED_FIELDS_MAX;
        for _ in 0..RECLAIM_TRANSACTIONS_MAX {
            let command = Command::FieldExpiry { key: key.clone(), op: FieldExpiryOp::Reclaim { count_max } };
            match self.executor.execute(Transaction::of(database, command), options()).await {
                Ok(Some(committed)) if committed.replies == [Reply::Int(count_max as i64)] => {}
                Ok(_) => return,
                Err(Failure::Refusal { .. }) if count_max > 1 => count_max /= 2, // large values exceed the limits of a transaction
                Err(failure) => return tracing::debug!(%failure, "cannot remove expired fields"),
            }
        }
    }
}

//! Finds the keyspace of a database. `SWAPDB` exchanges the names of two keyspaces, so the cached map may be out of date.
//!
//! A command therefore sends its requests with the epoch of the map that it has used. If the keyspace was swapped or dropped since,
//! they fail with [`Failure::Aborted`], and the command starts again.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use crate::passwords::has_password;
use crate::{COMMAND_TIMEOUT, DATABASES, HIDDEN_PREFIX};
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_proto::limits::{KEY_BYTES_MAX, REPLICAS_DEFAULT};
use shkv_proto::message::{Failure, RefusalCode};
use shkv_proto::route::Routes;
use shkv_proto::{Epoch, KeyspaceId};
use std::sync::Arc;
use tokio::time::Instant;

/// The keyspace of a database in one version of the map.
#[derive(Debug)]
pub(crate) struct Resolved {
    /// `None` until the database is first written.
    pub(crate) keyspace: Option<KeyspaceId>,
    pub(crate) routes: Arc<Routes>,
}

impl Resolved {
    /// Looks up a database in the cached map. Returns `None` while it is being swapped.
    pub(crate) fn cached(store: &Store, database: usize) -> Option<Self> {
        let routes = store.routes();
        let keyspace = routes.map().keyspace(DATABASES[database]).map(|keyspace| keyspace.id);
        keyspace.is_none_or(|keyspace| !routes.swap(keyspace).is_pending).then_some(Self { keyspace, routes })
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.routes.map().epoch
    }

    /// Returns whether a swap of the keyspace has started since the map of `epoch`.
    pub(crate) fn was_swapped_since(&self, epoch: Epoch) -> bool {
        self.keyspace.is_some_and(|keyspace| epoch < self.routes.swap(keyspace).fence)
    }

    /// Returns options with which gets and writes fail once the keyspace was swapped.
    pub(crate) fn guard(&self, options: RequestOptions) -> RequestOptions {
        RequestOptions { resolved_at: Some(self.epoch()), ..options }
    }
}

/// Looks up a database, after waiting for a pending swap. Reads the latest map if the cached one has no keyspace for it.
pub(crate) async fn resolve(store: &Store, database: usize, options: &RequestOptions) -> Result<Resolved, Failure> {
    let mut is_latest = false;
    loop {
        match Resolved::cached(store, database) {
            Some(resolved) if resolved.keyspace.is_some() || is_latest => return Ok(resolved),
            Some(resolved) => {
                // Commands wait for a balancer's first map. After `LOADING`, clients would repeat their whole pipeline,
                // whose later commands may have been executed.
                if resolved.epoch() == Epoch::NONE {
                    let _ = store.catch_up(options).await; // the lookup reports why the map is missing
                }
                store.find_keyspace(DATABASES[database], options).await?;
                is_latest = true;
            }
            None => drop(store.routes_without_swap(DATABASES[database], options.deadline).await?),
        }
    }
}

/// Returns the keyspace that a database had at some moment during this call. It is for commands on all keys, which are not atomic, and
/// stay with that keyspace if it is swapped later. Needs only the shard of `key`, which may be any bytes.
///
/// That shard gets no more time than for any command.
pub(crate) async fn confirm(
    store: &Store,
    (database, key): (usize, &[u8]),
    options: &RequestOptions,
) -> Result<Option<KeyspaceId>, Failure> {
    let key = if key.is_empty() { HIDDEN_PREFIX } else { &key[..key.len().min(KEY_BYTES_MAX)] };
    let deadline = options.deadline.min(Instant::now() + COMMAND_TIMEOUT.get());
    let options = &RequestOptions { deadline, ..options.clone() };
    loop {
        let resolved = resolve(store, database, options).await?;
        let Some(keyspace) = resolved.keyspace else { return Ok(None) };
        // One shard is enough: a swap fences all shards before it takes effect.
        match store.get(keyspace, key, &resolved.guard(RequestOptions::until(options.deadline))).await {
            Err(Failure::Aborted { .. }) if Instant::now() < options.deadline => {}
            read => return read.map(|_| Some(keyspace)),
        }
    }
}

/// Creates the keyspace of a database if it is missing. It starts with one shard, where pipelines and commands on
/// several keys need no two-phase commit.
pub(crate) async fn create(store: &Store, database: usize, options: &RequestOptions) -> Result<(), Failure> {
    store.ensure_growing(DATABASES[database], REPLICAS_DEFAULT, options).await.map(drop)
}

/// Exchanges two databases.
pub(crate) async fn swap(store: &Store, databases: [usize; 2], options: &RequestOptions) -> Result<(), Failure> {
    if !has_password(&options.caller) {
        options.caller.check_admin()?;
    }
    loop {
        match try_swap(store, databases, options).await {
            // The cached map has a keyspace that was dropped.
            Err(Failure::Refusal { code: RefusalCode::NotFound, .. }) => store.catch_up(options).await?,
            swapped => return swapped,
        }
    }
}

/// Creates the databases that the cached map lacks, and exchanges them.
async fn try_swap(store: &Store, databases: [usize; 2], options: &RequestOptions) -> Result<(), Failure> {
    let names = databases.map(|database| DATABASES[database]);
    let is_missing = async |name| store.find_keyspace(name, options).await.map(|found| found.is_none());
    if names[0] == names[1] || (is_missing(names[0]).await? && is_missing(names[1]).await?) {
        return Ok(());
    }
    tracing::info!(target: "shkv::audit", by = options.caller.name(), ?names, "a Redis client swaps two keyspaces");
    for database in databases {
        create(store, database, options).await?;
    }
    // The reply must not come after the client's own timeout: a client that retried the swap would undo it.
    let swapped = store.balancer().swap_keyspaces(names.map(str::to_owned), options.deadline);
    let timed_out = |_| Failure::unknown("the swap was not confirmed in time");
    tokio::time::timeout_at(options.deadline, swapped).await.map_err(timed_out)?
}

//! FLUSHDB and FLUSHALL. A large database gets new, empty shards. Otherwise one transaction clears the shards.

#![expect(clippy::disallowed_methods, reason = "reads the clock: stops at the deadline")]

use super::keys::visible;
use crate::storage::names::{self, Resolved};
use crate::{COMMAND_TIMEOUT, DATABASES};
use futures_util::future::{join_all, try_join, try_join_all};
use shkv_client::connection::{RequestOptions, add_failure};
use shkv_client::store::Store;
use shkv_proto::access::Caller;
use shkv_proto::limits::PAGE_ROWS_MAX;
use shkv_proto::message::{Failure, RefusalCode, Scan};
use shkv_proto::{Feature, KeyspaceId};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

/// Number of keys up to which deleting them takes no longer than replacing the shards, and that number with tiny steps.
const DELETED_KEYS_MAX: usize = 50_000;
const TINY_DELETED_KEYS_MAX: usize = 16;

/// Removes all keys of a database, or of all databases.
///
/// # Errors
/// [`Failure::Unknown`] if any key may have been removed.
pub(crate) async fn run(store: &Store, database: Option<usize>, options: &RequestOptions) -> Result<(), Failure> {
    let keyspaces = match database {
        Some(database) => Vec::from_iter(confirm_open(store, database, options).await?),
        // All names are looked up in one map. Otherwise a concurrent swap could let a keyspace be left out.
        None => {
            store.catch_up(options).await?;
            let routes = store.routes();
            let id_of = |database: usize| Some(routes.map().keyspace(DATABASES[database])?.id);
            // A database that is unavailable refuses the command before any is emptied.
            let existing = (0..DATABASES.len()).filter(|database| id_of(*database).is_some());
            try_join_all(existing.map(|database| confirm_open(store, database, options))).await?;
            (0..DATABASES.len()).filter_map(id_of).collect()
        }
    };
    let flush = Flush { store, options, has_removed: AtomicBool::new(false) };
    flush.empty_all(&keyspaces).await.map_err(|failure| match failure {
        Failure::Unknown { .. } => failure,
        _ if !flush.has_removed.load(Ordering::Relaxed) => failure,
        _ => Failure::unknown(format!("some keys were removed, and others may remain: {failure}")),
    })
}

/// Returns the keyspace of a database. Fails at once during a restore: a flush that waited would erase its rows.
async fn confirm_open(store: &Store, database: usize, options: &RequestOptions) -> Result<Option<KeyspaceId>, Failure> {
    let refuse_restore = async {
        let Some(keyspace) = Resolved::cached(store, database).and_then(|it| it.keyspace) else { return Ok(()) };
        // The confirmation reports a shard that is unavailable.
        match store.is_being_restored(keyspace, Instant::now() + COMMAND_TIMEOUT.get()).await {
            Ok(true) => Err(Failure::Busy { retry_after_ms: 0, text: "the database is closed for a restore".into() }),
            Ok(false) | Err(_) => Ok(()),
        }
    };
    let ((), keyspace) = try_join(refuse_restore, names::confirm(store, (database, b""), options)).await?;
    Ok(keyspace)
}

/// A command in progress.
struct Flush<'a> {
    store: &'a Store,
    options: &'a RequestOptions,
    has_removed: AtomicBool,
}

impl Flush<'_> {
    async fn empty_all(&self, keyspaces: &[KeyspaceId]) -> Result<(), Failure> {
        // In turn, the databases would outlast a client's timeout between regions. But a refusal must stop the command.
        let in_turn = keyspaces.len() <= 2 || Box::pin(may_refuse(self.store, keyspaces, self.options)).await;
        let empty = |keyspace| async move {
            match Box::pin(self.empty(keyspace)).await {
                // An etcd keyspace.
                Err(Failure::Refusal { code: RefusalCode::Conflict, text, .. }) if keyspace != keyspaces[0] => {
                    let routes = self.store.routes();
                    let info = routes.map().keyspaces.iter().find(|info| info.id == keyspace);
                    let name = info.map_or("a dropped one", |info| &info.name);
                    Err(Failure::unknown(format!("only the databases before {name} were emptied: {text}")))
                }
                emptied => emptied,
            }
        };
        for together in keyspaces.chunks(if in_turn { 1 } else { DATABASES.len() }) {
            common_result(join_all(together.iter().copied().map(empty)).await)?;
        }
        Ok(())
    }

    async fn empty(&self, keyspace: KeyspaceId) -> Result<(), Failure> {
        let Self { store, options, .. } = self;
        options.caller.check_clear(store.routes().map(), keyspace)?;
        if self.is_large(keyspace).await? {
            match store.balancer().empty_keyspace(keyspace, options.deadline).await {
                Err(Failure::Refusal { text, .. }) => {
                    tracing::info!(%keyspace, "deletes the keys of a large Redis database: {text}");
                }
                emptied => return emptied.map(|()| self.has_removed.store(true, Ordering::Relaxed)),
            }
        }
        if !Feature::Barriers.is_in(store.balancer().level()) {
            return common_result(join_all(visible(keyspace).map(|range| self.delete_range(range))).await);
        }
        // The pages of collections are left to the sweep.
        store.clear(keyspace, options).await?;
        self.has_removed.store(true, Ordering::Relaxed);
        // This read waits for the deletions, so that the client's next command need not. They continue if it fails.
        let first_key = Scan { keys_only: true, rows_max: 1, ..Scan::range(keyspace, vec![], None) };
        drop(store.scan(&first_key, None, &RequestOptions::until(options.deadline)).await);
        Ok(())
    }

    /// Returns whether a database has more than [`DELETED_KEYS_MAX`] keys. Reported sizes would miss the latest writes.
    async fn is_large(&self, keyspace: KeyspaceId) -> Result<bool, Failure> {
        let keys_max = shkv_net::member::limits().steps.select(DELETED_KEYS_MAX, TINY_DELETED_KEYS_MAX);
        let count = |range: Scan| async move {
            let mut scan = Scan { keys_only: true, ..range };
            let mut keys = 0;
            loop {
                scan.rows_max = (keys_max + 1 - keys).min(PAGE_ROWS_MAX) as u32;
                let page = self.store.scan(&scan, None, self.options).await?;
                keys += page.rows.len();
                let Some(next) = page.next.filter(|_| keys <= keys_max) else { return Ok(keys) };
                scan = scan.resumed(next);
            }
        };
        let keys: Result<usize, Failure> = join_all(visible(keyspace).map(count)).await.into_iter().sum();
        Ok(keys? > keys_max)
    }

    /// Deletes keys in batches, as members of the previous release do.
    async fn delete_range(&self, mut range: Scan) -> Result<(), Failure> {
        loop {
            let removed = self.store.delete_range(range.clone(), self.options).await?;
            self.has_removed.fetch_or(removed.rows > 0, Ordering::Relaxed);
            match removed.next {
                None => return Ok(()),
                Some(next) if Instant::now() < self.options.deadline => range = range.resumed(next),
                Some(_) => return Err(Failure::Busy { retry_after_ms: 0, text: "it timed out; repeat it".into() }),
            }
        }
    }
}

fn common_result(results: Vec<Result<(), Failure>>) -> Result<(), Failure> {
    let mut common = Ok(());
    results.into_iter().filter_map(Result::err).for_each(|failure| add_failure(&mut common, failure));
    common
}

/// Returns whether the caller lacks the right to flush some database, or one of them may be an etcd keyspace.
async fn may_refuse(store: &Store, keyspaces: &[KeyspaceId], options: &RequestOptions) -> bool {
    if let Caller::Token(grant) = &options.caller
        && !DATABASES.iter().all(|name| grant.rights.cover(name, b"", None, true))
    {
        return true;
    }
    let routes = store.routes();
    let trusted = RequestOptions::until(options.deadline);
    let candidates = keyspaces.iter().filter(|id| routes.map().shards_of(**id).count() == 1);
    let checks = Vec::from_iter(candidates.map(|id| store.is_etcd(*id, &trusted)));
    join_all(checks).await.into_iter().any(|is_etcd| is_etcd != Ok(false))
}

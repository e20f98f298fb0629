//! WATCH. The commit of a transaction checks the versions of the watched rows. An absent row has no version, so the history of its shard is
//! searched for a write.

#![expect(clippy::disallowed_methods, reason = "reads the clock: stops at the deadline")]

use crate::executor::Watched;
use crate::storage::names;
use bytes::Bytes;
use shkv_client::change_stream::Source;
use shkv_client::connection::{RequestOptions, RowRead};
use shkv_client::store::Store;
use shkv_net::distance::PeerTime;
use shkv_proto::message::{Changes, Consistency, Failure};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of absent keys of a transaction whose history is searched.
const SEARCHED_KEYS_MAX: usize = 32;
/// Maximum number of requests for one key.
const SEARCH_REQUESTS_MAX: usize = 8;
/// Timeout of one request.
const SEARCH_TIMEOUT: PeerTime = PeerTime::new(Duration::from_secs(1), 8);

/// Reads the versions of rows.
pub(crate) async fn read(
    store: &Store,
    database: usize,
    keys: Vec<Bytes>,
    options: &RequestOptions,
) -> Result<Vec<Watched>, Failure> {
    loop {
        let resolved = names::resolve(store, database, options).await?;
        let resolved_at = resolved.epoch();
        let absent = |key: &Bytes| Watched { database, key: key.clone(), version: None, read_at: None, resolved_at };
        let mut watched: Vec<Watched> = keys.iter().map(absent).collect();
        let Some(keyspace) = resolved.keyspace else { return Ok(watched) };
        let mut on_row = |index: usize, read: RowRead| {
            watched[index].read_at = Some((keyspace, read.shard, read.revision));
            watched[index].version = read.row.map(|row| row.version);
            Ok(())
        };
        match store.get_many(keyspace, &keys, true, &resolved.guard(options.clone()), &mut on_row).await {
            Err(Failure::Aborted { .. }) if Instant::now() < options.deadline => {}
            read => return read.map(|()| watched),
        }
    }
}

/// Returns whether a row that was absent may have been written since: its shard has stored a write, or was replaced by a reshard. Writes
/// that the shard no longer stores are not found.
pub(crate) async fn was_created(store: &Store, watched: &[Watched]) -> bool {
    let search = async |Watched { database, key, read_at, .. }: &Watched| {
        let current_shard = |keyspace| store.routes().shard_of(keyspace, key).map(|shard| shard.id);
        let (keyspace, shard, mut after) = if let Some(read_at) = read_at {
            *read_at
        } else {
            // The database may have been created since, also at another balancer.
            let resolved = names::resolve(store, *database, &RequestOptions::within(SEARCH_TIMEOUT.get())).await;
            let keyspace = resolved.ok()?.keyspace?;
            (keyspace, current_shard(keyspace)?, 0)
        };
        let is_replaced = || current_shard(keyspace).is_some_and(|current| current != shard);
        for _ in 0..SEARCH_REQUESTS_MAX {
            if is_replaced() {
                return Some(());
            }
            let (start, end, consistency) = (key.to_vec(), Some([&key[..], &[0]].concat()), Consistency::Linearizable);
            let changes = Changes { keyspace, start, end, after: Some(after), wait: false, bytes_max: 1, consistency };
            let Ok(page) = store.changes(shard, changes, SEARCH_TIMEOUT.get()).await else {
                return is_replaced().then_some(());
            };
            if page.is_over
                || (read_at.is_none() && page.opened > 0)
                || page.changes.iter().any(|change| change.value.is_some())
            {
                return Some(());
            }
            if page.first > after {
                // The older changes are not stored. A keyspace that follows a dropped one starts far above revision 0.
                after = page.first;
                continue;
            }
            // A page without changes is complete; one with only the removal of a row that had expired is not.
            after = Some(page.upto).filter(|_| !page.changes.is_empty())?;
        }
        None
    };
    for absent in watched.iter().filter(|watched| watched.version.is_none()).take(SEARCHED_KEYS_MAX) {
        if search(absent).await.is_some() {
            return true;
        }
    }
    false
}

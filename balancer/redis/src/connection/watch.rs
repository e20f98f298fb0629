//! WATCH. The commit of a transaction checks the versions of the watched rows. An absent row has no version, so its
//! shard is asked whether it was written.

#![expect(clippy::disallowed_methods, reason = "reads the clock: stops at the deadline")]

use crate::executor::Watched;
use crate::storage::names;
use bytes::Bytes;
use shkv_client::connection::{RequestOptions, RowRead};
use shkv_client::store::Store;
use shkv_proto::message::Failure;
use tokio::time::Instant;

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

/// Returns whether a row that was absent may have been written since. So it may if its shard no longer has all changes
/// since then, or was replaced. All keys are of one database.
pub(crate) async fn was_created(store: &Store, watched: &[Watched], options: &RequestOptions) -> Result<bool, Failure> {
    let Some(first) = watched.first() else { return Ok(false) };
    let resolved = names::resolve(store, first.database, options).await?;
    let Some(keyspace) = resolved.keyspace else { return Ok(watched.iter().any(|it| it.read_at.is_some())) };
    let mut absent = Vec::new();
    for Watched { key, read_at, .. } in watched.iter().filter(|watched| watched.version.is_none()) {
        // Without a read, the database was created after the WATCH.
        let at_start = || resolved.routes.shard_of(keyspace, key).map(|shard| (keyspace, shard.id, 0));
        let Some((_, shard, revision)) = read_at.or_else(at_start) else { return Ok(true) };
        absent.push((shard, &key[..], revision));
    }
    store.may_have_written(keyspace, &absent, options).await
}

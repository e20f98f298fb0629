//! WATCH. The executor checks the versions that are read here, and the revisions at which rows were missing.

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

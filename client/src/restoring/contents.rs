//! Distinguishes the rows of clients, which prevent a restore, from internal rows that remain after all keys were deleted.

use super::{ClosedKeyspace, has_rows};
use crate::client::Client;
use crate::connection::RequestOptions;
use crate::copying::{PAGE_TIME_MAX, call_shard};
use crate::error::Error;
use shkv_proto::etcd::{Detail, EtcdQuery, Keys, Position};
use shkv_proto::message::{Condition, Failure, RowHead, Scan, ScanDone};
use shkv_proto::reserved::{FUNCTIONS_STAMP, PAGE_ROWS, REDIS_FUNCTIONS};
use shkv_proto::{KeyspaceId, Kind, ShardId};
use std::collections::BTreeMap;

/// The rows of an open shard.
enum ShardContents {
    Empty {
        revision: u64,
    },
    /// Only pages of Redis collections, or the stamp of the Redis functions with this version.
    Internal {
        stamp: Option<u64>,
    },
    ClientRows,
}

impl ClosedKeyspace {
    /// Returns whether one of the open `shards` has a row of a client.
    pub(super) async fn has_client_rows(&self, client: &Client, shards: &[ShardId]) -> Result<bool, Error> {
        for shard in shards {
            if matches!(self.contents(client, *shard).await?, ShardContents::ClientRows) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the keyspace, which must be open, stores events or leases of etcd clients.
    pub(super) async fn has_etcd_history(&self, client: &Client) -> Result<bool, Failure> {
        if self.shards.len() != 1 {
            return Ok(false);
        }
        let connection = client.connection();
        let options = RequestOptions::within(PAGE_TIME_MAX);
        let (state, _) = connection.etcd_read(self.id, EtcdQuery::Leases, false, &options).await?;
        if state.error.is_some() {
            return Ok(false);
        }
        // A position within the last revision is readable exactly as long as any event is stored.
        let before = Some(Position { revision: state.revision, change: u32::MAX });
        let query = EtcdQuery::Range { keys: Keys { key: &[0], end: &[] }, before, detail: Detail::Count, rows_max: 1 };
        Ok(!state.leases.is_empty() || connection.etcd_read(self.id, query, false, &options).await?.0.error.is_none())
    }

    /// Returns the revisions at which the open `shards` are empty. Deletes internal rows if there are no others.
    pub(super) async fn empty_revisions(
        &self,
        client: &Client,
        shards: &[ShardId],
    ) -> Result<BTreeMap<ShardId, u64>, Error> {
        // Finding unused pages reads all shards, so none may be closed.
        let mut may_delete = shards == self.shards;
        loop {
            let mut revisions = BTreeMap::new();
            let mut stamp_version = None;
            for shard in shards {
                match self.contents(client, *shard).await? {
                    ShardContents::Empty { revision } => _ = revisions.insert(*shard, revision),
                    ShardContents::Internal { stamp } if may_delete => stamp_version = stamp_version.or(stamp),
                    ShardContents::Internal { .. } | ShardContents::ClientRows => return Err(has_rows(&self.name)),
                }
            }
            if revisions.len() == shards.len() {
                return Ok(revisions);
            }
            Box::pin(self.delete_internal_rows(client, stamp_version)).await?;
            may_delete = false;
        }
    }

    /// Deletes the internal rows, except those that a concurrent write of a client needs.
    async fn delete_internal_rows(&self, client: &Client, stamp_version: Option<u64>) -> Result<(), Failure> {
        let connection = client.connection();
        let options = || RequestOptions::within(PAGE_TIME_MAX);
        if let Some(version) = stamp_version {
            match connection.delete(self.id, FUNCTIONS_STAMP, Condition::Version(version), &options()).await {
                Ok(_) | Err(Failure::Condition { .. }) => {}
                Err(failure) => return Err(failure),
            }
        }
        connection.delete_unused_trees(self.id, &options).await
    }

    async fn contents(&self, client: &Client, shard: ShardId) -> Result<ShardContents, Error> {
        let first = |start| self.unless_replaced(client, shard, Box::pin(first_row(client, (self.id, shard), start)));
        let (revision, mut row) = first(vec![]).await?;
        if row.is_none() {
            return Ok(ShardContents::Empty { revision });
        }
        let stamp = row.take_if(|row| self.name == REDIS_FUNCTIONS && row.key[..] == *FUNCTIONS_STAMP);
        if stamp.is_some() {
            row = first([FUNCTIONS_STAMP, &[0]].concat()).await?.1;
        }
        if row.as_ref().is_some_and(|row| PAGE_ROWS.contains(&&row.key[..])) {
            row = first(PAGE_ROWS.end.to_vec()).await?.1;
        }
        Ok(match row {
            Some(_) => ShardContents::ClientRows,
            None => ShardContents::Internal { stamp: stamp.map(|row| row.version) },
        })
    }
}

/// Returns the revision of a shard before it was read, and its first row from the key `start` on.
pub(super) async fn first_row(
    client: &Client,
    shard: (KeyspaceId, ShardId),
    mut start: Vec<u8>,
) -> Result<(u64, Option<RowHead>), Error> {
    let mut first_revision = None;
    loop {
        let scan = Scan { rows_max: 1, keys_only: true, ..Scan::range(shard.0, start, None) };
        let page: ScanDone = call_shard(client, Kind::Scan, shard, &scan, PAGE_TIME_MAX).await?.head;
        let revision = *first_revision.get_or_insert(page.revision);
        match (page.rows.into_iter().next(), page.next) {
            (None, Some(next)) => start = next, // a page can end early, after very many deleted rows
            (row, _) => return Ok((revision, row)),
        }
    }
}

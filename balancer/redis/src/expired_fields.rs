//! Removes the expired fields of all hashes in a shard before its clock is set back, which would make them visible again.
//! Nodes remove only whole rows. It needs no Redis listener, because any keyspace can hold hashes.

use crate::resp::reply::Reply;
use crate::storage::collections::contents::Contents;
use crate::storage::collections::expiring::{first_field_expiry, stored_row, visible_row};
use crate::storage::encoding::CollectionType;
use crate::storage::rows::Row;
use crate::storage::tree::{Page, Pages, page};
use bytes::Bytes;
use futures_util::future::try_join_all;
use shkv_client::Check;
use shkv_client::connection::{Connection, Op, RequestOptions};
use shkv_proto::message::{Expiry, Failure, NEVER, RefusalCode, Scan};
use shkv_proto::reserved::PAGE_ROWS;
use shkv_proto::{KeyspaceId, ShardId};
use std::time::Duration;

/// Timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of fields that one transaction removes. Each may be in another page.
const FIELDS_MAX: usize = 256;
/// Maximum number of hashes that are changed concurrently.
const HASHES_MAX: usize = 32;
/// Maximum number of consecutive conflicts with the writers of a hash.
const CONFLICTS_MAX: u32 = 200;

fn options() -> RequestOptions {
    RequestOptions { hides_pages: false, ..RequestOptions::within(REQUEST_TIMEOUT) }
}

/// Removes the fields that have expired by the time of one shard. Fails if a hash is damaged, or never stops changing.
pub(crate) struct FieldRemoval {
    pub(crate) connection: Connection,
    pub(crate) keyspace: KeyspaceId,
    pub(crate) now_ms: u64,
}

impl FieldRemoval {
    /// Reads all rows of the shard, and removes their expired fields.
    pub(crate) async fn scan(&self, shard: ShardId) -> Result<(), Failure> {
        for (start, end) in [(vec![], Some(PAGE_ROWS.start.to_vec())), (PAGE_ROWS.end.to_vec(), None)] {
            let mut next = Some(start);
            while let Some(start) = next {
                let scan = Scan::range(self.keyspace, start, end.clone());
                let found = self.connection.scan(&scan, Some(shard), &options()).await?;
                let due = found.rows.iter().filter(|row| self.is_due(&row.value));
                let keys = Vec::from_iter(due.map(|row| Bytes::copy_from_slice(&row.key)));
                self.remove_from(&keys).await?;
                next = found.next;
            }
        }
        Ok(())
    }

    /// Removes the expired fields of these hashes.
    pub(crate) async fn remove_from(&self, keys: &[Bytes]) -> Result<(), Failure> {
        for keys in keys.chunks(HASHES_MAX) {
            try_join_all(keys.iter().map(|key| self.remove_all(key))).await?;
        }
        Ok(())
    }

    fn is_due(&self, value: &Bytes) -> bool {
        first_field_expiry(value).is_some_and(|at| at <= self.now_ms)
    }

    async fn remove_all(&self, key: &Bytes) -> Result<(), Failure> {
        let mut count_max = FIELDS_MAX;
        let mut conflicts = 0;
        while conflicts < CONFLICTS_MAX {
            let read = self.connection.get_with_expiry(self.keyspace, key, &options()).await?;
            let Some(stored) = read.row.filter(|row| self.is_due(&row.value)) else { return Ok(()) };
            let row = visible_row(Row { value: stored.value, expires: read.expires.unwrap_or(NEVER) });
            conflicts += 1;
            let Some(ops) = self.writes(key, &row, stored.version, count_max).await? else { continue };
            match self.connection.batch(self.keyspace, &ops, &options()).await {
                Ok(_) => conflicts = 0,
                Err(Failure::Condition { .. }) => {}
                // Large values exceed the limits of a transaction.
                Err(Failure::Refusal { .. }) if count_max > 1 => count_max /= 2,
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::Busy { retry_after_ms: 0, text: cannot_remove(key, "it keeps changing, or is damaged") })
    }

    /// Returns the transaction that removes some fields; `None` if a page has changed since the row was read.
    async fn writes(&self, key: &Bytes, row: &Row, version: u64, count_max: usize) -> Result<Option<Vec<Op>>, Failure> {
        let pages = Pages::default();
        // Each evaluation finds the pages that it lacks on the next level of the tree.
        let value = loop {
            pages.reset();
            let value = self.evaluate(key, &row.value, &pages, count_max);
            let missing = pages.take_missing();
            if missing.is_empty() {
                break value.map_err(|text| Failure::refusal(RefusalCode::Conflict, cannot_remove(key, &text)))?;
            }
            let pages = &pages;
            let load = |(version, tree): (page::PageVersion, u64)| async move {
                let read =
                    self.connection.get(self.keyspace, &page::page_key(tree, version.number), &options()).await?;
                let page = read.row.and_then(|row| Page::decode(row.value, version));
                Ok::<_, Failure>(page.map(|page| pages.load(version, page)))
            };
            if try_join_all(missing.into_iter().map(load)).await?.contains(&None) {
                return Ok(None);
            }
        };
        // Every change of a page also changes the root, so its version covers them all.
        let condition = Check::Version(version);
        let key = key.clone();
        let root = match value.map(|value| stored_row(Row { value, expires: row.expires })) {
            None => Op::Delete { key, condition },
            Some(Row { value, expires: NEVER }) => Op::Put { key, value, condition },
            Some(Row { value, expires }) => {
                Op::PutUntil { key, value, condition, expiry: Expiry::At { unix_ms: expires } }
            }
        };
        let mut ops = vec![root];
        // A forged root must not change the pages of another key.
        let mut owners = pages.take_owners();
        for (key, value) in pages.take_writes() {
            let condition = owners.remove(&key).map_or(Check::Always, Check::Value);
            ops.push(match value {
                Some(value) => Op::Put { key, value, condition },
                None => Op::Delete { key, condition },
            });
        }
        ops.extend(owners.into_iter().map(|(key, owner)| Op::Check { key, condition: Check::Value(owner) }));
        Ok(Some(ops))
    }

    /// Returns the value of a hash without some of its expired fields; `None` if it has no other fields.
    fn evaluate(&self, key: &Bytes, value: &Bytes, pages: &Pages, count_max: usize) -> Result<Option<Bytes>, String> {
        let contents = Contents::of(key, Some(value), CollectionType::Hash, pages, self.now_ms);
        let mut contents = contents.map_err(Reply::into_error_text)?;
        if !contents.exists() {
            return Ok(None);
        }
        if let Contents::Hash(hash) = &mut contents {
            if hash.reclaim(count_max).map_err(Reply::into_error_text)? == 0 {
                return Err("its header is damaged".into());
            }
            hash.finish().map_err(Reply::into_error_text)?;
        }
        Ok(Some(contents.store(key, pages)))
    }
}

fn cannot_remove(key: &[u8], reason: &str) -> String {
    format!("cannot remove the expired fields of hash \"{}\": {reason}", key.escape_ascii())
}

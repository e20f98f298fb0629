//! Scans that were started before a reshard: the source shard serves their next pages by reading them from the target shards.

use crate::replica_view::ReplicaView;
use crate::rows::page::{Page, PageLimits};
use crate::shared::Shared;
use crate::txn::call;
use bytes::Bytes;
use shkv_net::task::boxed;
use shkv_proto::map::Part;
use shkv_proto::merge::Row;
use shkv_proto::message::{Failure, Scan, ScanDone};
use shkv_proto::{Epoch, Kind, ShardId, codec, keys};
use std::pin::Pin;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The future of a page. Boxed because the call is recursive: a target shard may have been resharded, too.
type PageFuture = Pin<Box<dyn Future<Output = Result<Page, Failure>> + Send>>;

/// Returns whether a reshard has moved the shard's keys to other shards of the same keyspace, and this node's map has those shards.
///
/// `false` if the caller's map is older than this node's: the caller then gets [`Failure::WrongShard`] first, updates its map and retries.
pub fn is_resharded(shared: &Shared, replica_view: &ReplicaView, scan: &Scan, epoch: Epoch) -> bool {
    let is_known = || {
        let Some(routes) = shared.routes() else { return false };
        let has_moved = routes.map().shard(replica_view.shard).is_none_or(|info| info.keyspace != scan.keyspace);
        epoch >= routes.map().epoch && has_moved && routes.has(scan.keyspace)
    };
    replica_view.is_closed() && replica_view.keyspace() == scan.keyspace && is_known()
}

/// Reads a page of the keys that the shard had, from the shards that have them now.
pub fn page(
    shared: Arc<Shared>,
    replica_view: Arc<ReplicaView>,
    scan: Scan,
    limits: PageLimits,
    deadline: Instant,
) -> PageFuture {
    Box::pin(async move {
        let shards = targets(&shared, &replica_view, &scan);
        if shards.is_empty() {
            return Err(Failure::WrongShard { epoch: shared.epoch() });
        }
        let scan = Scan { rows_max: limits.rows as u32, bytes_max: limits.bytes as u32, ..scan };
        let head = Bytes::from(codec::encode(&scan).map_err(|error| Failure::malformed(&error))?);
        let mut requests = JoinSet::new();
        for shard in shards {
            let (shared, head) = (shared.clone(), head.clone());
            requests.spawn(boxed(async move {
                call::leader_raw::<ScanDone>(&shared, shard, Kind::Scan, head, Bytes::new(), deadline.into()).await
            }));
        }
        let (mut rows, mut nexts) = (Vec::new(), Vec::new());
        while let Some(response) = requests.join_next().await {
            let (done, mut values) = response.map_err(|error| Failure::unknown(error.to_string()))??;
            for row in done.rows {
                if row.value_bytes as usize > values.len() {
                    return Err(Failure::unknown("a page has fewer bytes of values than its rows declare"));
                }
                let value = values.split_to(row.value_bytes as usize);
                rows.push(Row { key: row.key, version: row.version, value });
            }
            nexts.extend(done.next);
        }
        Ok(merge(rows, nexts, &replica_view.part, &scan, limits))
    })
}

/// Returns the shards of the scanned keyspace whose parts overlap the shard's.
fn targets(shared: &Shared, replica_view: &ReplicaView, scan: &Scan) -> Vec<ShardId> {
    let Some(routes) = shared.routes() else { return vec![] };
    let shards = routes.map().shards_of(scan.keyspace).filter(|info| info.part.overlaps(&replica_view.part));
    shards.map(|info| info.id).collect()
}

/// Merges pages of several shards into one. The merged page ends at the earliest end of any of the pages, because the shard of that page
/// may have more rows after that key.
fn merge(mut rows: Vec<Row>, nexts: Vec<Vec<u8>>, part: &Part, scan: &Scan, limits: PageLimits) -> Page {
    let mut next = if scan.reverse { nexts.into_iter().max() } else { nexts.into_iter().min() };
    rows.retain(|row| {
        let is_complete =
            next.as_ref().is_none_or(|next| if scan.reverse { row.key >= *next } else { row.key < *next });
        is_complete && part.has_key(scan.keyspace, &row.key)
    });
    rows.sort_unstable_by(|a, b| if scan.reverse { b.key.cmp(&a.key) } else { a.key.cmp(&b.key) });
    let (mut page, mut bytes) = (Page::default(), 0);
    for Row { key, version, value } in rows {
        if page.rows.len() >= limits.rows || bytes >= limits.bytes {
            next = page.last_key().map(|last| keys::bound_after(last, scan.reverse));
            break;
        }
        bytes += key.len() + value.len();
        page.add(&key, version, &value);
    }
    page.next = next;
    page.revisions.push(0); // the page has no single revision
    page
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::KeyspaceId;

    fn rows(keys: &[&str]) -> Vec<Row> {
        let row = |key: &&str| Row { key: Bytes::copy_from_slice(key.as_bytes()), version: 1, value: Bytes::new() };
        keys.iter().map(row).collect()
    }

    fn keys_of(page: &Page) -> Vec<String> {
        page.iter().map(|(key, ..)| String::from_utf8_lossy(key).into_owned()).collect()
    }

    #[test]
    fn merged_page_ends_with_the_first_shards_page() {
        let scan = Scan::range(KeyspaceId(1), vec![], None);
        let limits = PageLimits { rows: 10, bytes: 100 };
        let all = || rows(&["d", "a", "b", "c"]);
        let page = merge(all(), vec![b"c".to_vec(), b"d".to_vec()], &Part::all(), &scan, limits);
        assert_eq!((keys_of(&page), page.next), (vec!["a".into(), "b".into()], Some(b"c".to_vec())));
        let reverse = Scan { reverse: true, ..scan.clone() };
        let page = merge(all(), vec![b"b".to_vec()], &Part::all(), &reverse, limits);
        assert_eq!((keys_of(&page), page.next), (vec!["d".into(), "c".into(), "b".into()], Some(b"b".to_vec())));
        let part = Part::Range { start: b"b".to_vec(), end: Some(b"d".to_vec()) };
        let page = merge(all(), vec![], &part, &scan, PageLimits { rows: 1, bytes: 100 });
        assert_eq!((keys_of(&page), page.next), (vec!["b".into()], Some(b"b\0".to_vec())));
    }
}

//! Counts the keys and the expiring keys of a database in one round trip. Large shards return estimates.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the start of a request")]

use super::info::DatabaseSize;
use super::keys::visible;
use super::scope::{Scope, ScopeShard};
use crate::DATABASES;
use crate::cluster::SlotSet;
use crate::storage::names::{self, Resolved};
use bytes::Bytes;
use futures_util::future::join_all;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_net::local::LocalRequest;
use shkv_proto::ShardId;
use shkv_proto::message::{CountDone, Failure, MAY_ESTIMATE, Scan};
use shkv_proto::slots::SLOTS;
use shkv_proto::{Frame, Header, KeyspaceId, Kind, codec};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Maximum number of times that a count continues with other shards, after a reshard.
const REROUTES_MAX: usize = 3;

/// Returns the size of a database by the last heartbeats, which do not count the expiring keys.
pub(crate) fn reported(store: &Store, database: usize) -> DatabaseSize {
    let keyspace = store.routes().map().keyspace(DATABASES[database]).map(|info| info.id);
    DatabaseSize { keys: keyspace.map_or(0, |keyspace| store.balancer().reported_rows(keyspace)), expiring: 0 }
}

/// Returns the size of a database, or `None` if it is unavailable. Checks no rights.
pub(crate) async fn of_database(store: &Store, database: usize, options: &RequestOptions) -> Option<DatabaseSize> {
    // The cached name is nearly always current, so the count does not wait for its confirmation.
    let cached = Resolved::cached(store, database).and_then(|resolved| resolved.keyspace);
    let confirming = Box::pin(names::confirm(store, (database, b""), options));
    let (confirmed, size) = tokio::join!(confirming, of_keyspace(store, cached, options.deadline));
    let confirmed = confirmed.ok()?;
    if confirmed == cached { size } else { of_keyspace(store, confirmed, options.deadline).await }
}

/// Returns the size of some slots of database 0. Estimates it from the heartbeats if a shard is unavailable.
pub(crate) async fn of_slots(store: &Store, slots: &SlotSet, options: &RequestOptions) -> DatabaseSize {
    let counted = async {
        let keyspace = Resolved::cached(store, 0)?.keyspace?;
        let mut counts = Vec::new();
        for ScopeShard { id, share } in (Scope { store, keyspace, slots, options }).shards() {
            let count = async move |range| Some(of_range(store, range, id, options.deadline).await?.part(share));
            counts.extend(visible(keyspace).map(|range| async move { count(range).await }));
        }
        join_all(counts).await.into_iter().try_fold(DatabaseSize::default(), |sum, size| Some(sum.plus(size?)))
    };
    counted.await.unwrap_or_else(|| reported(store, 0).part(slots.len() as f64 / f64::from(SLOTS)))
}

impl DatabaseSize {
    fn plus(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, expiring: self.expiring + other.expiring }
    }

    fn part(self, share: f64) -> Self {
        Self { keys: (self.keys as f64 * share) as u64, expiring: (self.expiring as f64 * share) as u64 }
    }
}

async fn of_keyspace(store: &Store, keyspace: Option<KeyspaceId>, deadline: Instant) -> Option<DatabaseSize> {
    let Some(keyspace) = keyspace else { return Some(DatabaseSize::default()) };
    let [before, after] = visible(keyspace).map(|range| of_range(store, range, None, deadline));
    let (before, after) = tokio::join!(before, after);
    Some(before?.plus(after?))
}

/// Counts a range in one shard or in all, in steps. The deadline bounds their number.
async fn of_range(store: &Store, mut range: Scan, shard: Option<ShardId>, deadline: Instant) -> Option<DatabaseSize> {
    let mut size = DatabaseSize::default();
    let mut reroutes = 0;
    let header = match shard {
        Some(shard) => Header { shard, epoch: store.routes().map().epoch, ..Header::new(Kind::Count) },
        None => Header::new(Kind::Count),
    };
    loop {
        let request = LocalRequest {
            frame: Frame::new(header, codec::encode(&range).ok()?, Bytes::from_static(MAY_ESTIMATE)),
            received: Instant::now(),
            deadline,
            link_index: 0,
            counted_as: (Kind::Count, 1),
            resolved_at: None,
            is_tentative: false,
            yields_to_locks: false,
            outcome_wait: None,
        };
        let (sender, receiver) = oneshot::channel();
        store.balancer().send(request, Box::new(move |result| drop(sender.send(result))));
        let response = match receiver.await.ok()? {
            Err(Failure::WrongShard { .. }) if reroutes < REROUTES_MAX => {
                reroutes += 1;
                store.balancer().catch_up(deadline).await.ok()?;
                continue;
            }
            result => result.ok()?,
        };
        let CountDone { rows, next } = codec::decode(&response.head).ok()?;
        size.keys += rows;
        size.expiring += response.tail[..].try_into().map_or(0, u64::from_le_bytes);
        let Some(next) = next else { return Some(size) };
        range = range.resumed(next);
    }
}

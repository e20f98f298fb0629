//! Reads the keys of some slots, from only the shards that have them.

use super::keys::visible;
use crate::cluster::SlotSet;
use futures_util::future::try_join_all;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_proto::merge::{Row, rows_per_shard};
use shkv_proto::message::{Failure, Scan};
use shkv_proto::slots::{HashFunction, SLOTS, slot_of, slots_of};
use shkv_proto::{KeyspaceId, ShardId};

/// Maximum number of times that a read starts again with other shards, after a reshard.
const REROUTES_MAX: usize = 3;

/// The keys of a keyspace that are in some slots, and the options of requests for them.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) store: &'a Store,
    pub(crate) keyspace: KeyspaceId,
    pub(crate) slots: &'a SlotSet,
    pub(crate) options: &'a RequestOptions,
}

/// A shard that has keys of a scope.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct ScopeShard {
    /// `None` stands for all shards.
    pub(super) id: Option<ShardId>,
    /// The part of its slots that the scope has. It is below 1 only until the slots have followed a reshard.
    pub(super) share: f64,
}

impl Scope<'_> {
    pub(super) fn has(self, key: &[u8]) -> bool {
        self.slots.is_all() || self.slots.has(slot_of(key))
    }

    /// Returns its shards in the cached map.
    pub(super) fn shards(self) -> Vec<ScopeShard> {
        if self.slots.is_all() {
            return vec![ScopeShard { id: None, share: 1.0 }];
        }
        let has_slots = HashFunction::of(self.keyspace) == HashFunction::Slots;
        let routes = self.store.routes();
        let shards = routes.map().shards_of(self.keyspace).filter_map(|shard| {
            let all = SlotSet::from(slots_of(&shard.part).filter(|_| has_slots).unwrap_or(0..SLOTS));
            let common = all.intersection(self.slots).len();
            (common > 0).then(|| ScopeShard { id: Some(shard.id), share: common as f64 / all.len() as f64 })
        });
        shards.collect()
    }

    /// Returns about `scan.rows_max` of the first rows of a range, sorted, and the start of the others. Rows of other
    /// slots can be among them.
    pub(super) async fn page(self, scan: &Scan) -> Result<(Vec<Row>, Option<Vec<u8>>), Failure> {
        let read = async |shards: &[ScopeShard]| {
            let rows_max = rows_per_shard(scan.rows_max as usize, shards.len()) as u32;
            let scan = Scan { rows_max, ..scan.clone() };
            try_join_all(shards.iter().map(|shard| self.store.scan(&scan, shard.id, self.options))).await
        };
        let mut shards = self.shards();
        let mut reroutes = 0;
        let pages = loop {
            match read(&shards).await {
                Ok(pages) => break pages,
                Err(failure) => shards = self.reroute(&shards, failure, &mut reroutes).await?,
            }
        };
        // The merged rows are complete only up to where the first page ends.
        let next = pages.iter().filter_map(|page| page.next.clone()).min();
        let mut rows = Vec::from_iter(pages.into_iter().flat_map(|page| page.rows));
        rows.retain(|row| next.as_ref().is_none_or(|next| row.key[..] < next[..]));
        rows.sort_by(|a, b| a.key.cmp(&b.key));
        Ok((rows, next))
    }

    /// Counts its keys that are not hidden.
    pub(crate) async fn count(self) -> Result<u64, Failure> {
        let mut shards = self.shards();
        let mut reroutes = 0;
        loop {
            let mut counts = Vec::new();
            for shard in &shards {
                counts.extend(visible(self.keyspace).map(|range| self.count_range(*shard, range)));
            }
            match try_join_all(counts).await {
                Ok(counts) => return Ok(counts.into_iter().sum()),
                Err(failure) => shards = self.reroute(&shards, failure, &mut reroutes).await?,
            }
        }
    }

    async fn count_range(self, shard: ScopeShard, range: Scan) -> Result<u64, Failure> {
        if shard.share >= 1.0 {
            return self.store.count(&range, shard.id, self.options).await;
        }
        let mut scan = Scan { keys_only: true, ..range };
        let mut count = 0;
        loop {
            let page = self.store.scan(&scan, shard.id, self.options).await?;
            count += page.rows.iter().filter(|row| self.has(&row.key)).count() as u64;
            let Some(next) = page.next else { return Ok(count) };
            scan = scan.resumed(next);
        }
    }

    /// Returns the shards that have replaced those of a failed read, or else the failure.
    pub(super) async fn reroute(
        self,
        shards: &[ScopeShard],
        failure: Failure,
        reroutes: &mut usize,
    ) -> Result<Vec<ScopeShard>, Failure> {
        *reroutes += 1;
        let current = self.shards();
        let is_replaced = current != shards && self.store.routes().has(self.keyspace);
        if is_replaced && *reroutes <= REROUTES_MAX { Ok(current) } else { Err(failure) }
    }
}

//! Records which shards finish requests, but late, as when a flush throttles writes, or reads wait for a cold disk.
//! Pure: the time is an argument.
//!
//! The requests that are in flight when a shard slows down can take many timeouts. They wait in a queue that advances,
//! so they must not fail. A request that waits while those of its shard are quick, or all fail, is stuck, and does.

use shkv_proto::ShardId;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// For each shard that has lately finished a request late, the time until which it counts as advancing.
#[derive(Debug, Default)]
pub(super) struct SlowShards(BTreeMap<ShardId, Instant>);

impl SlowShards {
    pub(super) fn record(&mut self, shard: ShardId, now: Instant, until: Instant) {
        if self.0.insert(shard, until).is_none() {
            self.0.retain(|_, until| *until > now);
        }
    }

    /// Returns until when a shard counts as advancing; for `None`, until when any shard does.
    pub(super) fn advancing_until(&self, shard: Option<ShardId>) -> Option<Instant> {
        match shard {
            Some(shard) => self.0.get(&shard).copied(),
            None => self.0.values().max().copied(),
        }
    }
}

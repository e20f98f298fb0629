//! Reads and resets the clocks of shards, for `shkv cluster reset-clocks`.

use crate::client::Client;
use crate::copying::{PAGE_TIME_MAX, call_shard};
use crate::error::Error;
use shkv_proto::message::{ClockStep, ShardClock, ShardClockDone};
use shkv_proto::{KeyspaceId, Kind, ShardId};

impl Client {
    /// Executes a step on the clock of a shard, and returns its state. Not a stable API.
    #[doc(hidden)]
    pub async fn shard_clock(&self, shard: (KeyspaceId, ShardId), step: ClockStep) -> Result<ShardClockDone, Error> {
        let request = ShardClock { keyspace: shard.0, step };
        Ok(call_shard(self, Kind::ShardClock, shard, &request, PAGE_TIME_MAX).await?.head)
    }
}

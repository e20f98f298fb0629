//! Sets the shard clocks of a keyspace back, so that no expired field of a hash reappears.
//!
//! The shards' times are held while those fields are removed. A shard accepts its reset only if its hold has lasted.
//! All shards are held together, because `RENAME` moves expired fields between them.

#![expect(clippy::disallowed_methods, reason = "starts timers: between renewals of holds")]

use crate::expired_fields::FieldRemoval;
use futures_util::future::{join_all, try_join_all};
use shkv_client::{Client, Error};
use shkv_proto::ids::HoldId;
use shkv_proto::limits::{CLOCK_HOLD_MS, SHARD_CLOCK_LEAD_MS_MAX};
use shkv_proto::message::{ClockStep, ShardClockDone};
use shkv_proto::{KeyspaceId, ShardId};
use std::time::Duration;

/// Interval at which holds are renewed.
const RENEW_EVERY: Duration = Duration::from_millis(CLOCK_HOLD_MS / 8);
/// Maximum number of attempts. Each new leader needs another one.
const ATTEMPTS_MAX: u32 = 5;
/// Maximum number of times that an attempt lists the late keys of each shard.
const ROUNDS_MAX: u32 = 2_000;

/// Ends the leads of all shards of a keyspace, and returns them in milliseconds.
///
/// # Errors
/// [`Error::Unavailable`], also during a reshard or a restore; [`Error::Refused`]. The holds then time out.
pub async fn reset_shard_clocks(client: &Client, keyspace: KeyspaceId) -> Result<Vec<u64>, Error> {
    let shards = client.newest_map().await?.shards_of(keyspace).map(|shard| shard.id).collect();
    let reset = KeyspaceReset { client, keyspace, shards };
    let clocks = reset.step_all(ClockStep::Read).await?;
    let leads_ms = Vec::from_iter(clocks.iter().map(|clock| clock.lead_ms).filter(|ms| *ms > 0));
    for _ in 0..ATTEMPTS_MAX {
        if leads_ms.is_empty() || Box::pin(reset.attempt()).await? {
            return Ok(leads_ms);
        }
    }
    Err(unavailable("its leaders, or its hashes with expired fields, keep changing"))
}

struct KeyspaceReset<'a> {
    client: &'a Client,
    keyspace: KeyspaceId,
    shards: Vec<ShardId>,
}

impl KeyspaceReset<'_> {
    /// Returns whether all leads have ended.
    async fn attempt(&self) -> Result<bool, Error> {
        self.check_no_job().await?; // a hold would stall it
        let held = self.hold_all().await?;
        let renewals = join_all(self.shards.iter().map(|shard| self.renew(*shard)));
        // A cancelled renewal has no effect after the reset.
        tokio::select! {
            biased;
            result = Box::pin(self.reset_held(&held)) => result,
            _ = renewals => Ok(false),
        }
    }

    /// Holds each shard at the latest time of the shards with which a command may combine it. Clients have seen its
    /// fields expire by that time.
    async fn hold_all(&self) -> Result<Vec<ShardClockDone>, Error> {
        let mut clocks = self.step_all(ClockStep::HOLD).await?;
        // A hash can move along a chain of shards, so the latest time is passed on until no further shard is near.
        for _ in 1..self.shards.len() {
            let times = latest_near(&Vec::from_iter(clocks.iter().map(|clock| clock.now_ms)));
            if clocks.iter().zip(&times).all(|(clock, at_ms)| clock.hold.is_none() || clock.now_ms == *at_ms) {
                break;
            }
            let holds =
                self.shards.iter().zip(times).map(|(shard, at_ms)| self.step(*shard, ClockStep::Hold { at_ms }));
            clocks = try_join_all(holds).await?;
        }
        Ok(clocks)
    }

    /// Renews the hold of a shard. Never returns.
    async fn renew(&self, shard: ShardId) {
        loop {
            tokio::time::sleep(RENEW_EVERY).await;
            let _ = self.step(shard, ClockStep::HOLD).await; // the shard refuses the reset if its hold has ended
        }
    }

    /// Removes the expired fields, and resets the clocks. Returns `false` if a hold has ended before.
    async fn reset_held(&self, held: &[ShardClockDone]) -> Result<bool, Error> {
        // A reshard that starts after this check cannot read the held shards.
        self.check_no_job().await?;
        for (shard, clock) in self.shards.iter().zip(held) {
            if clock.hold.is_some() && *shard != ShardId::SYSTEM {
                self.removal(clock).scan(*shard).await?;
            }
        }
        let mut earlier_writes = None;
        for _ in 0..ROUNDS_MAX {
            let clocks = self.step_all(ClockStep::Read).await?;
            let Some(holds) = self.remaining_holds(held, &clocks) else { return Ok(false) };
            if holds.is_empty() {
                return Ok(true);
            }
            for clock in &clocks {
                self.removal(clock).remove_from(&clock.late_keys).await?;
            }
            // Shards respond at different times. Two equal rounds show that no hash has moved between their responses.
            let is_clean = clocks.iter().all(|clock| clock.late_keys.is_empty());
            let writes = is_clean.then(|| Vec::from_iter(clocks.iter().map(|clock| clock.late_writes)));
            if is_clean && writes == earlier_writes {
                try_join_all(holds.into_iter().map(|(shard, hold)| self.step(shard, ClockStep::Reset { hold })))
                    .await?;
            }
            earlier_writes = writes;
        }
        Ok(false)
    }

    /// Returns the holds of the shards that still have a lead; `None` if one of them has ended.
    fn remaining_holds(&self, held: &[ShardClockDone], clocks: &[ShardClockDone]) -> Option<Vec<(ShardId, HoldId)>> {
        let ahead = self.shards.iter().zip(held).zip(clocks).filter(|(_, now)| now.lead_ms > 0);
        ahead.map(|((shard, held), now)| Some((*shard, held.hold.filter(|_| now.hold == held.hold)?))).collect()
    }

    async fn check_no_job(&self) -> Result<(), Error> {
        if self.keyspace == KeyspaceId::SYSTEM {
            return Ok(());
        }
        let map = self.client.newest_map().await?;
        let is_same = map.shards_of(self.keyspace).map(|shard| shard.id).eq(self.shards.iter().copied());
        if !is_same || self.client.reshards().await?.iter().any(|reshard| reshard.keyspace == self.keyspace) {
            return Err(unavailable("it is being resharded; wait for that, or stop it"));
        }
        let states = try_join_all(self.shards.iter().map(|shard| self.client.restore_state((self.keyspace, *shard))));
        if states.await?.iter().any(Option::is_some) {
            return Err(unavailable("it is closed; complete its restore, or drop it"));
        }
        Ok(())
    }

    fn removal(&self, clock: &ShardClockDone) -> FieldRemoval {
        FieldRemoval { connection: self.client.connection(), keyspace: self.keyspace, now_ms: clock.now_ms }
    }

    async fn step_all(&self, step: ClockStep) -> Result<Vec<ShardClockDone>, Error> {
        try_join_all(self.shards.iter().map(|shard| self.step(*shard, step))).await
    }

    async fn step(&self, shard: ShardId, step: ClockStep) -> Result<ShardClockDone, Error> {
        self.client.shard_clock((self.keyspace, shard), step).await
    }
}

/// Returns for each time the latest one with which a command may combine it.
fn latest_near(times_ms: &[u64]) -> Vec<u64> {
    let near = |own: u64| times_ms.iter().copied().filter(move |other| *other <= own + SHARD_CLOCK_LEAD_MS_MAX);
    times_ms.iter().map(|own| near(*own).fold(*own, u64::max)).collect()
}

fn unavailable(text: &str) -> Error {
    Error::Unavailable { text: text.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_of_clocks_reaches_one_time() {
        let first = latest_near(&[0, 4_000, 8_000, 60_000]);
        assert_eq!(first, [4_000, 8_000, 8_000, 60_000]);
        assert_eq!(latest_near(&first), [8_000, 8_000, 8_000, 60_000]);
    }
}

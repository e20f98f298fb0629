//! Decides which job may start in a keyspace. Pure.
//!
//! A job starts with a change of the map, which is conditional on the epoch. So if two start from the same state, only
//! one is written, and the other then finds it here. A drop ends all jobs of its keyspace.

use crate::reshards::Reshard;
use crate::system_rows::{RestoreClaim, SystemState};
use shkv_net::platform;
use shkv_proto::map::KeyspaceInfo;
use shkv_proto::message::{Failure, MOMENT_BYTES_MAX, RefusalCode, awaiting_restore};
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;

/// Retry delay in milliseconds for a job that waits for another one.
const RETRY_MS: u32 = 100;

/// Work on a whole keyspace that takes several steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Job {
    /// Replaces shards.
    Reshard,
    /// Closes the shards, and writes the rows of a backup or an import.
    Restore,
    /// Exchanges the name with another keyspace.
    Swap,
}

impl Job {
    /// Returns whether the job is in progress in a keyspace.
    pub(super) fn runs_in(self, state: &SystemState, id: KeyspaceId) -> bool {
        match self {
            Self::Reshard => state.reshards.iter().any(|it| it.keyspace == id && it.opened_unix_s.is_none()),
            Self::Restore => state.restores.contains_key(&id),
            Self::Swap => state.swaps.get(&id).is_some_and(|swap| swap.is_pending),
        }
    }

    /// Checks that the job may start in a keyspace.
    ///
    /// # Errors
    /// A refusal during a reshard; [`Failure::Busy`] during another job.
    pub(super) fn check_start(self, state: &SystemState, keyspace: &KeyspaceInfo) -> Result<(), Failure> {
        if platform::has_fault(platform::FAULT_JOBS_OVERLAP) {
            return Ok(());
        }
        if self != Self::Restore && state.awaits_restore() {
            return Err(awaiting_restore());
        }
        let name = &keyspace.name;
        let busy = |text| Err(Failure::Busy { retry_after_ms: RETRY_MS, text });
        let all = [Self::Reshard, Self::Restore, Self::Swap];
        all.into_iter().filter(|job| job.runs_in(state, keyspace.id)).try_for_each(|running| match (running, self) {
            // One changes only names, the other only shards. `SWAPDB` must not wait for automatic sharding.
            (Self::Reshard, Self::Swap) | (Self::Swap, Self::Reshard) => Ok(()),
            (Self::Reshard, Self::Reshard | Self::Restore) => Err(Failure::refusal(
                if self == Self::Restore { RefusalCode::Exists } else { RefusalCode::Conflict },
                format!("a reshard of keyspace {name:?} is already in progress; wait until it is done, or stop it"),
            )),
            (Self::Swap, Self::Swap | Self::Restore) => busy(format!("keyspace {name:?} is being swapped")),
            (Self::Restore, _) => busy(being_restored(name)),
        })
    }
}

/// Returns the reason why no other job can start in a keyspace.
pub(super) fn being_restored(name: &str) -> String {
    let advice = "if `shkv restore` or `shkv import` was interrupted, run it again";
    format!("a backup is being restored into keyspace {name:?}; {advice}")
}

/// A restore that is about to close shards; see [`shkv_proto::message::ClaimStep::Acquire`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Claimant<'a> {
    pub(super) keyspace: KeyspaceId,
    pub(super) name: &'a str,
    pub(super) moment: &'a str,
    pub(super) shards: &'a [(ShardId, Option<u64>)],
}

impl Claimant<'_> {
    /// Makes the restore the job of its keyspace.
    ///
    /// # Errors
    /// Those of [`Job::check_start`]; a refusal if the keyspace has changed. `state` must then be discarded.
    pub(super) fn acquire(self, state: &mut SystemState, unix_s: u64) -> Result<(), Failure> {
        let Self { keyspace, name, moment, shards } = self;
        if moment.len() > MOMENT_BYTES_MAX {
            let text = format!("the moment is {} bytes; the limit is {MOMENT_BYTES_MAX}", moment.len());
            return Err(Failure::refusal(RefusalCode::Malformed, text));
        }
        let changed = |how| {
            let text = format!("keyspace {name:?} was {how} just now, and nothing was copied; run the command again");
            Failure::refusal(RefusalCode::Conflict, text)
        };
        let info = state.map.keyspace(name).filter(|info| info.id == keyspace).cloned();
        let info = info.ok_or_else(|| changed("swapped or dropped"))?;

        // An earlier release closes shards without a claim. A reshard cannot copy them, so it could only time out.
        let is_closed = |shard: &ShardId| shards.contains(&(*shard, None));
        let is_blocked = |it: &Reshard| it.keyspace == keyspace && !it.is_switched && it.old.iter().any(is_closed);
        if let Some(at) = state.reshards.iter().position(is_blocked) {
            state.reshards.remove(at).abort(&mut state.map);
            state.note(unix_s, format!("keyspace {name} keeps its shards: a restore has closed them"));
        }

        // Closed shards store their moment, by which the client has decided to continue or to start over.
        let continues = shards.iter().any(|(_, revision)| revision.is_none())
            || state.restores.get(&keyspace).is_some_and(|claim| claim.moment == moment);
        let earlier = if continues { state.restores.remove(&keyspace) } else { None };
        Job::Restore.check_start(state, &info)?;
        if !state.map.shards_of(keyspace).map(|shard| shard.id).eq(shards.iter().map(|(shard, _)| *shard)) {
            return Err(changed("resharded"));
        }

        // Requests of the earlier attempt may still be in flight.
        let mut revisions: BTreeMap<ShardId, u64> = earlier.into_iter().flat_map(|claim| claim.revisions).collect();
        for (shard, revision) in shards.iter().filter_map(|(shard, revision)| Some((*shard, (*revision)?))) {
            let highest = revisions.entry(shard).or_default();
            *highest = revision.max(*highest);
        }
        let revisions = revisions.into_iter().collect();
        let claim = RestoreClaim { keyspace, moment: moment.to_owned(), epoch: state.map.epoch, revisions };
        state.restores.insert(keyspace, claim);
        Ok(())
    }
}

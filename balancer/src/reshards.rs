//! The persistent state of reshards: keyspaces whose shards are being replaced. Pure.
//!
//! The target shards are in the map from the start, so that the controller maintains their replicas, but under a staging keyspace without
//! a name. Once they have all rows, one change of the map moves them to the keyspace and removes the source shards from it.

use serde::{Deserialize, Serialize};
use shkv_proto::map::ShardInfo;
use shkv_proto::message::{CopyShards, ReshardStatus};
use shkv_proto::slots::HashFunction;
use shkv_proto::{KeyspaceId, Map, ShardId};

/// Seconds for which source shards remain after the target shards have started to serve.
const SOURCE_RETENTION_S: u64 = 120;
/// The retention of source shards with tiny steps, in seconds.
const TINY_SOURCE_RETENTION_S: u64 = 3;

/// Seconds without progress from which a reshard counts as stalled. A failover of a source takes less.
const STALLED_AFTER_S: u64 = 10;

/// A reshard. Later releases may add fields to its row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Reshard {
    pub(crate) keyspace: KeyspaceId,
    /// Id of the staging keyspace that has the target shards until the switch.
    pub(crate) staging: KeyspaceId,
    /// The source shards.
    pub(crate) old: Vec<ShardId>,
    /// The target shards.
    pub(crate) new: Vec<ShardId>,
    /// Source shards of the previous reshard that still remain, and until when, in seconds since 1970.
    #[serde(rename = "before")]
    pub(crate) earlier_sources: (Vec<ShardId>, u64),
    /// When it was started, in seconds since 1970.
    pub(crate) begun_unix_s: u64,
    /// Rows copied so far, and their approximate total.
    pub(crate) rows: (u64, u64),
    /// When `rows` was last updated, in seconds since 1970.
    #[serde(rename = "told_unix_s")]
    pub(crate) progress_unix_s: u64,
    /// Whether the target shards belong to the keyspace now.
    pub(crate) is_switched: bool,
    /// When all target shards had started to serve, in seconds since 1970.
    pub(crate) opened_unix_s: Option<u64>,
    /// Since when the reshard has made no progress, in seconds since 1970, and why.
    pub(crate) trouble: Option<(u64, String)>,
    /// Whether it [empties the keyspace](crate::control::emptying).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_emptying: bool,
}

impl Reshard {
    /// Creates a reshard that starts now.
    pub(crate) fn new(
        keyspace: KeyspaceId,
        staging: KeyspaceId,
        (old, new): (Vec<ShardId>, Vec<ShardId>),
        now: u64,
    ) -> Self {
        let (begun_unix_s, progress_unix_s, rows) = (now, now, (0, 0));
        let (is_switched, opened_unix_s, trouble) = (false, None, None);
        let earlier_sources = (vec![], 0);
        Self {
            keyspace,
            staging,
            old,
            new,
            earlier_sources,
            begun_unix_s,
            rows,
            progress_unix_s,
            is_switched,
            opened_unix_s,
            trouble,
            is_emptying: false,
        }
    }

    /// Returns the time at which the source shards are removed, in seconds since 1970, or `None` until all target shards serve. Scans that
    /// started before the switch can read the source shards until that time, and watches receive their last changes.
    pub(crate) fn source_removal_unix_s(&self) -> Option<u64> {
        let retention_s = shkv_net::member::limits().steps.select(SOURCE_RETENTION_S, TINY_SOURCE_RETENTION_S);
        self.opened_unix_s.map(|opened| opened + retention_s)
    }

    /// Keeps the source shards of `previous`, the keyspace's previous reshard, until the time at which they are due to be removed.
    pub(crate) fn after(self, previous: Option<&Self>) -> Self {
        let earlier_sources = previous.and_then(|previous| {
            let mut sources = previous.old.clone();
            // Otherwise a keyspace that is emptied every minute would never lose a source.
            if !self.is_emptying {
                sources.extend(&previous.earlier_sources.0);
            }
            Some((sources, previous.source_removal_unix_s()?))
        });
        Self { earlier_sources: earlier_sources.unwrap_or_default(), ..self }
    }

    /// Clamps the stored times to `now`. If the clock was set back, times in the future would delay the reshard until the clock has caught
    /// up.
    pub(crate) fn clamp_times(mut self, now: u64) -> Self {
        let times = [&mut self.begun_unix_s, &mut self.progress_unix_s].into_iter().chain(&mut self.opened_unix_s);
        times.chain(self.trouble.as_mut().map(|(since, _)| since)).for_each(|time| *time = now.min(*time));
        self.earlier_sources.1 = self.earlier_sources.1.min(now + SOURCE_RETENTION_S);
        self
    }

    /// Returns why the reshard is stalled; `None` if it makes progress.
    pub(crate) fn stall(&self, now: u64) -> Option<&str> {
        self.trouble.as_ref().filter(|(since, _)| now >= since + STALLED_AFTER_S).map(|(_, text)| &text[..])
    }

    /// Returns whether a shard that no longer belongs to the keyspace may still be read.
    pub(crate) fn is_needed(&self, shard: ShardId, now: u64) -> bool {
        self.old.contains(&shard) || (now < self.earlier_sources.1 && self.earlier_sources.0.contains(&shard))
    }

    /// Returns the request to the leader of a target shard: the source shards to copy from.
    pub(crate) fn copy_request(&self, map: &Map, target: &ShardInfo) -> CopyShards {
        let sources = map.shards.iter().filter(|info| self.old.contains(&info.id) && info.part.overlaps(&target.part));
        CopyShards { keyspace: self.keyspace, from: sources.map(|info| info.id).collect() }
    }

    /// Moves the target shards to the keyspace and retires the source shards.
    pub(crate) fn switch(&self, map: &mut Map) {
        retire(map, |info| self.old.contains(&info.id));
        for shard in map.shards.iter_mut().filter(|info| info.keyspace == self.staging) {
            shard.keyspace = self.keyspace;
        }
    }

    /// Removes the target shards from the map.
    pub(crate) fn abort(&self, map: &mut Map) {
        map.shards.retain(|info| info.keyspace != self.staging);
    }

    /// Returns the progress for status requests.
    pub(crate) fn status(&self) -> ReshardStatus {
        ReshardStatus {
            keyspace: self.keyspace,
            from: self.old.clone(),
            to: self.new.clone(),
            begun_unix_s: self.begun_unix_s,
            rows: self.rows,
            is_switched: self.is_switched,
            trouble: self.trouble.as_ref().map(|(_, text)| text.clone()),
        }
    }
}

/// A keyspace with automatic sharding. Later releases may add fields to its row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct AutoSharding {
    pub(crate) keyspace: KeyspaceId,
    /// When an automatic reshard was last attempted, in seconds since 1970.
    pub(crate) changed_unix_s: u64,
    /// Since when fewer shards would suffice, in seconds since 1970.
    pub(crate) small_since_unix_s: Option<u64>,
    /// Whether it needs more shards, but has a history or a snapshot that a reshard would end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_postponed: bool,
}

/// Assigns shards to an unused keyspace id. They remain in the map until the controller finds that no other shard needs them: their
/// leaders may have to report the outcome of batches that still lock keys elsewhere. Earlier builds treat an unlisted keyspace as
/// unreachable.
pub(crate) fn retire(map: &mut Map, is_retired: impl Fn(&ShardInfo) -> bool) {
    // All are of one keyspace. A replica that is created later must hash their keys in the same way.
    let Some(first) = map.shards.iter().find(|shard| is_retired(shard)) else { return };
    let retired_keyspace = HashFunction::of(first.keyspace).next_id(map);
    for shard in map.shards.iter_mut().filter(|shard| is_retired(shard)) {
        shard.keyspace = retired_keyspace;
        shard.pinned.clear();
        map.next_keyspace = KeyspaceId(retired_keyspace.0 + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_set_back_does_not_keep_earlier_shards() {
        let mut reshard = Reshard::new(KeyspaceId(1), KeyspaceId(2), (vec![ShardId(1)], vec![ShardId(2)]), 5_000);
        reshard.opened_unix_s = Some(5_010);
        reshard.trouble = Some((5_010, String::new()));
        assert_eq!(reshard.clone().clamp_times(5_020), reshard);
        let after = reshard.clamp_times(1_400);
        assert_eq!(
            (after.source_removal_unix_s(), after.begun_unix_s, after.trouble.unwrap().0),
            (Some(1_520), 1_400, 1_400)
        );
    }
}

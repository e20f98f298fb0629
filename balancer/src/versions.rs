//! Keeps the versions of rows from repeating under one keyspace name. Pure.
//!
//! Clients store versions by keyspace name and key. A keyspace that takes over a name, by a swap or because it is created after a
//! drop, must therefore have only versions above all versions that the name has had.

use serde::{Deserialize, Serialize};
use shkv_proto::message::REVISION_JUMP_MAX;
use shkv_proto::{Map, ShardId};
use std::collections::BTreeMap;
use std::ops::Range;

/// Over twice as many changes as a shard applies between the moment at which its revision is read and the moment at which it loses its name.
const GAP: u64 = 1 << 24;
/// Replaces [`GAP`] for a shard whose revision is unknown: more changes than most shards ever apply.
const UNKNOWN_GAP: u64 = 1 << 36;
/// Number of dropped names that are stored with their own revision.
const DROPPED_NAMES_MAX: usize = 256;

/// Returns a revision above all versions of a shard that has just reported `revision`.
pub(crate) fn above(revision: u64) -> u64 {
    revision.saturating_add(GAP).min(REVISION_JUMP_MAX)
}

/// Returns the new versions for the rows of two swapped keyspaces, whose shards have just reported revisions up to `revision`.
///
/// They differ, because clients of the library may read them under the old names. They are less than [`GAP`] apart, so that the next
/// keyspace with one of the names starts above both.
pub(crate) fn for_swap(revision: u64) -> [u64; 2] {
    [above(revision), above(revision.saturating_add(GAP / 2))]
}

/// Like [`above`], for a shard whose revision may be higher than `revision`.
pub(crate) fn far_above(revision: u64) -> u64 {
    revision.saturating_add(UNKNOWN_GAP).min(REVISION_JUMP_MAX)
}

/// The revisions at which new keyspaces start. Later releases may add fields to its row.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FirstRevisions {
    /// For each dropped name, a revision above all its versions.
    dropped: BTreeMap<String, u64>,
    /// The highest revision that was evicted from `dropped`. It applies to all names.
    evicted: u64,
    /// Shards that have started above revision 0. Kept while they exist: a replica that is added later may replay the whole log.
    shards: Vec<(Range<ShardId>, u64)>,
}

impl FirstRevisions {
    /// Records that the versions of a dropped keyspace are below `revision`.
    pub(crate) fn record_drop(&mut self, name: &str, revision: u64) {
        self.dropped.insert(name.to_owned(), revision);
        if self.dropped.len() > DROPPED_NAMES_MAX
            && let Some(lowest) = self.dropped.values().min().copied()
        {
            self.dropped.retain(|_, revision| *revision > lowest);
            self.evicted = self.evicted.max(lowest);
        }
    }

    /// Assigns the first revision to the `shards` of a new keyspace, and drops shards that are no longer in `map`.
    pub(crate) fn record_creation(&mut self, name: &str, shards: Range<ShardId>, map: &Map) {
        self.shards.retain(|(shards, _)| map.shards.iter().any(|info| shards.contains(&info.id)));
        let revision = self.dropped.remove(name).unwrap_or(0).max(self.evicted);
        if revision > 0 {
            self.shards.push((shards, revision));
        }
    }

    /// Returns the revision of a shard before its first log entry.
    pub(crate) fn of_shard(&self, shard: ShardId) -> u64 {
        self.shards.iter().find(|(shards, _)| shards.contains(&shard)).map_or(0, |(_, revision)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::ClusterId;

    fn first_revision(revisions: &mut FirstRevisions, name: &str) -> u64 {
        revisions.record_creation(name, ShardId(4)..ShardId(6), &Map::empty(ClusterId(1)));
        assert_eq!(revisions.of_shard(ShardId(6)), 0);
        revisions.of_shard(ShardId(5))
    }

    #[test]
    fn only_a_dropped_name_starts_above_zero() {
        let mut revisions = FirstRevisions::default();
        revisions.record_drop("old", 70);
        assert_eq!(first_revision(&mut revisions, "new"), 0);
        assert_eq!(first_revision(&mut revisions, "old"), 70);
    }

    #[test]
    fn evicted_name_starts_above_its_versions() {
        let mut revisions = FirstRevisions::default();
        for revision in 1..=2 * DROPPED_NAMES_MAX as u64 {
            revisions.record_drop(&revision.to_string(), revision);
        }
        assert_eq!(revisions.dropped.len(), DROPPED_NAMES_MAX);
        assert!(first_revision(&mut revisions, "7") >= 7);
    }

    #[test]
    fn drop_after_a_swap_starts_above_both_keyspaces() {
        let [lower, higher] = for_swap(7);
        assert!(7 + GAP / 4 < lower && lower + GAP / 4 < higher && higher + GAP / 4 < above(lower));
    }

    #[test]
    fn revisions_stay_exact_in_javascript() {
        assert!(above(u64::MAX).max(far_above(u64::MAX)) < 1 << 53);
    }

    #[test]
    fn row_encodes_as_documented() {
        let row = r#"{"dropped":{"old":70},"evicted":5,"shards":[[{"start":4,"end":6},9]]}"#;
        let revisions: FirstRevisions = serde_json::from_str(row).unwrap();
        assert_eq!(revisions.of_shard(ShardId(4)), 9);
        assert_eq!(serde_json::to_string(&revisions).unwrap(), row);
    }
}

//! Finds the row on which a batch keeps losing conflicts. Pure.
//!
//! A balancer that writes a row without pause always has a commit in flight, so any version that another balancer reads is about to be
//! replaced, and retries alone never succeed. The losing balancer therefore *touches* the row: it gives the row a new version without
//! changing it. That fails the commit in flight, and the loser's next commit is the first with the new version.

use super::transaction::key_id;
use crate::storage::rows::RowSet;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The last conflicts of a batch.
#[derive(Debug, Default)]
pub(super) struct Contention {
    /// Versions of the rows that the last failed round has read.
    versions: BTreeMap<Bytes, Option<u64>>,
    /// A row that has changed between the last two failed rounds.
    pub(super) contended: Option<Bytes>,
    /// The rows that have changed between two failed rounds since the last successful one.
    changed: BTreeSet<Bytes>,
}

impl Contention {
    /// Records the rows of a failed round. Prefers a contended row that the round has written, because its version changes anyway.
    pub(super) fn record(&mut self, rows: &RowSet) {
        let read = || rows.states.iter().filter(|(_, state)| state.is_read && state.is_loaded);
        let changed = || read().filter(|(key, state)| self.versions.get(*key).is_some_and(|old| *old != state.version));
        self.contended = changed().max_by_key(|(_, state)| state.is_written).map(|(key, _)| key.clone());
        self.changed.extend(changed().map(|(key, _)| key.clone()));
        self.versions = read().map(|(key, state)| (key.clone(), state.version)).collect();
    }

    /// Returns the ids of up to `count_max` keys that the last failed round has read, starting with those that others change. Returns none
    /// if no row was seen to change: the rounds then fail for another reason, such as an election.
    pub(super) fn keys_to_claim(&self, database: usize, count_max: usize) -> Vec<u64> {
        let unchanged = self.versions.keys().filter(|key| !self.changed.contains(*key));
        let keys = self.changed.iter().chain(unchanged).take(if self.changed.is_empty() { 0 } else { count_max });
        keys.map(|key| key_id(database, key)).collect()
    }

    /// Forgets the failed rounds, after a successful one.
    pub(super) fn forget_changes(&mut self) {
        self.versions.clear();
        self.changed.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::rows::Row;

    #[test]
    fn row_that_changes_between_conflicts_is_contended() {
        let mut contention = Contention::default();
        let mut record = |versions: [u64; 3]| {
            let mut rows = RowSet::new(0, 0, Default::default());
            for (key, version) in ["a", "b", "c"].map(Bytes::from).into_iter().zip(versions) {
                rows.load(key.clone(), Some((version, Row { value: Bytes::new(), expires: 0 })));
                let state = rows.states.get_mut(&key).unwrap();
                (state.is_read, state.is_written) = (true, key == "b");
            }
            contention.record(&rows);
            contention.contended.clone()
        };
        assert_eq!(record([1, 1, 1]), None);
        assert_eq!(record([2, 1, 1]), Some("a".into()));
        assert_eq!(record([3, 3, 3]), Some("b".into()));
        assert_eq!(record([3, 3, 3]), None);
        assert_eq!(contention.keys_to_claim(0, 2), [key_id(0, b"a"), key_id(0, b"b")]);
        contention.forget_changes();
        assert!(contention.keys_to_claim(0, 2).is_empty());
    }
}

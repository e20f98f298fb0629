//! The work that is left until the copy of a [rewrite](super::rewrite) equals the current file. Pure.

use std::collections::BTreeMap;
use std::ops::Bound;

/// The differences between the tables of bytes in the current file and in its copy.
///
/// # Invariants
/// * After `moves` are applied to the copy, a table without an entry in `tables` is equal in both files, or in neither.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Tables that were renamed, or deleted if the second name is `None`, in order.
    pub(super) moves: Vec<(String, Option<String>)>,
    /// The tables that differ, by their current name.
    pub(super) tables: BTreeMap<String, TableBacklog>,
}

/// The differences of one table.
#[derive(Debug, Default)]
pub(super) struct TableBacklog {
    /// Keys before `uncopied` that were written or removed since they were copied.
    pub(super) keys: Vec<Vec<u8>>,
    /// The start of the part that was never copied.
    pub(super) uncopied: Option<Bound<Vec<u8>>>,
}

impl Backlog {
    /// Creates the backlog of an empty copy.
    pub(super) fn of(tables: impl Iterator<Item = String>) -> Self {
        let whole = || TableBacklog { keys: vec![], uncopied: Some(Bound::Unbounded) };
        Self { moves: vec![], tables: tables.map(|name| (name, whole())).collect() }
    }

    /// Records that a table was opened, which may have created it, and that these keys were changed.
    pub(super) fn record_keys(&mut self, name: String, mut keys: Vec<Vec<u8>>) {
        let table = self.tables.entry(name).or_default();
        keys.retain(|key| match &table.uncopied {
            None => true,
            Some(Bound::Unbounded) => false,
            Some(Bound::Included(start)) => key < start,
            Some(Bound::Excluded(start)) => key <= start,
        });
        table.keys.append(&mut keys);
    }

    /// Records that a table was renamed or deleted.
    pub(super) fn record_move(&mut self, from: &str, to: Option<&str>) {
        let table = self.tables.remove(from);
        self.tables.extend(to.map(str::to_owned).zip(table));
        self.moves.push((from.to_owned(), to.map(str::to_owned)));
    }

    /// Returns whether the copy lacks changes of what was copied before.
    pub(super) fn has_changes(&self) -> bool {
        self.tables.values().any(|table| !table.keys.is_empty())
    }
}

//! Reassembles Redis collections that the input has as a root and page rows, in any order: exports of earlier releases, and the lines of
//! an import. Writing those rows would let two keys share pages, or mix old pages with new ones. Pure.

use crate::rows::row_format::Row;
use crate::terminal::sizes;
use bytes::Bytes;
use shkv_client::collections::hidden::is_page_row;
use shkv_client::collections::page::page_of;
use shkv_client::collections::whole::{PageSet, Root};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum size of the pages that wait for the rest of their collections.
const WAITING_BYTES_MAX: u64 = 4 << 30;

/// The incomplete collections of an input.
///
/// # Invariants
/// * A key is in `keys` if and only if it is that of the root of the tree to which it maps.
#[derive(Default)]
pub struct PagedExport {
    trees: BTreeMap<u64, PartialTree>,
    keys: BTreeMap<Vec<u8>, u64>,
    /// Trees whose further pages are not needed.
    finished: BTreeSet<u64>,
    /// Trees that a value under another key than their own refers to.
    foreign_roots: BTreeSet<u64>,
    /// Size of the pages in `trees`.
    bytes: u64,
    /// Whether the input has had a root or a page.
    is_used: bool,
}

/// The rows of a tree that were read so far.
#[derive(Default)]
struct PartialTree {
    root: Option<RootRow>,
    pages: PageSet,
    bytes: u64,
    /// Number of further pages without which the tree cannot be complete.
    missing_min: usize,
}

struct RootRow {
    key: Vec<u8>,
    root: Root,
    ttl_ms: Option<u64>,
}

impl PagedExport {
    /// Returns whether the input has had a root or a page. A load cannot be resumed after that line, because later lines depend on it.
    pub fn is_used(&self) -> bool {
        self.is_used
    }

    /// Takes the next row of the input. Returns the row to write: the same one, a collection that is complete now, or none.
    ///
    /// # Errors
    /// A collection is corrupt, or too many pages wait.
    pub fn add(&mut self, (key, value, ttl_ms): Row) -> Result<Option<Row>, String> {
        if is_page_row(&key) {
            self.is_used = true;
            // The rows that name owners are not needed.
            return page_of(&key).map_or(Ok(None), |(tree, number)| self.add_page(tree, number, value));
        }
        if let Some(replaced) = self.keys.remove(&key) {
            self.finish(replaced);
        }
        let value = Bytes::from(value);
        let Some(root) = Root::of(&value) else { return Ok(Some((key, value.into(), ttl_ms))) };
        if !root.belongs_to(&key) {
            // Without pages, it is a string that only looks like a root.
            self.foreign_roots.insert(root.tree);
            self.check_foreign_root(root.tree)?;
            return Ok(Some((key, value.into(), ttl_ms)));
        }
        self.is_used = true;
        let tree = root.tree;
        self.finished.remove(&tree);
        self.keys.insert(key.clone(), tree);
        let partial = self.trees.entry(tree).or_default();
        // An export is not a snapshot, so it may have a renamed collection under both keys.
        if let Some(earlier) = partial.root.replace(RootRow { key, root, ttl_ms }) {
            let key = String::from_utf8_lossy(&earlier.key);
            return Err(format!(
                "the value refers to the same pages as the Redis collection {key:?}; remove one of them"
            ));
        }
        self.take_if_complete(tree)
    }

    /// Fails if the input has pages whose only root is under another key, as after the keys of an export were edited.
    fn check_foreign_root(&self, tree: u64) -> Result<(), String> {
        if self.foreign_roots.contains(&tree) && self.trees.get(&tree).is_some_and(|partial| partial.root.is_none()) {
            return Err("the input has the root of a Redis collection under another key; export it again".into());
        }
        Ok(())
    }

    fn add_page(&mut self, tree: u64, number: u64, value: Vec<u8>) -> Result<Option<Row>, String> {
        if self.finished.contains(&tree) {
            return Ok(None);
        }
        self.trees.entry(tree).or_default();
        self.check_foreign_root(tree)?;
        let partial = self.trees.entry(tree).or_default();
        partial.bytes += value.len() as u64;
        self.bytes += value.len() as u64;
        if self.bytes > WAITING_BYTES_MAX {
            let limit = sizes::show(WAITING_BYTES_MAX);
            return Err(format!(
                "the pages of incomplete Redis collections take more than {limit}; sort the rows by key"
            ));
        }
        partial.pages.add(number, value.into());
        partial.missing_min = partial.missing_min.saturating_sub(1);
        if partial.missing_min > 0 { Ok(None) } else { self.take_if_complete(tree) }
    }

    fn take_if_complete(&mut self, tree: u64) -> Result<Option<Row>, String> {
        let Some(partial) = self.trees.get_mut(&tree) else { return Ok(None) };
        let Some(RootRow { key, root, ttl_ms }) = &partial.root else { return Ok(None) };
        let corrupt = |_| format!("the Redis collection {:?} is corrupt", String::from_utf8_lossy(key));
        let needed = partial.pages.needed_by(root).map_err(corrupt)?;
        partial.missing_min = needed.missing.len();
        if partial.missing_min > 0 {
            return Ok(None);
        }
        let row = (key.clone(), needed.into_value(root).map_err(corrupt)?.into(), *ttl_ms);
        self.keys.remove(&row.0);
        self.finish(tree);
        Ok(Some(row))
    }

    fn finish(&mut self, tree: u64) {
        self.bytes -= self.trees.remove(&tree).map_or(0, |partial| partial.bytes);
        self.finished.insert(tree);
    }

    /// Returns the keys of the collections whose pages are missing.
    pub fn incomplete_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.keys().map(Vec::as_slice)
    }

    /// Returns the number of trees of which the input has pages, but no root.
    pub fn trees_without_root(&self) -> usize {
        self.trees.len() - self.keys.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_server::redis_collections::{Collection, CollectionType};
    use shkv_server::redis_import::{Imported, rows_of};

    /// Returns the value of a list, and the rows that store it: the root, the row that names its owner, and the pages.
    fn list(key: &'static str) -> (Vec<u8>, Vec<Row>) {
        let mut list = Collection::new(CollectionType::List, 0);
        (0..20_000).for_each(|number| list.item(format!("{key}{number:0100}").as_bytes()));
        let value = list.into_value();
        let stored = rows_of(&Bytes::from(key), Imported::Flat(value.clone())).unwrap();
        let hidden = stored.hidden.into_iter().rev().map(|(key, value)| (key.into(), value.into(), None));
        (value.into(), [(key.into(), stored.root.into(), Some(7))].into_iter().chain(hidden).collect())
    }

    fn written(export: &mut PagedExport, rows: impl IntoIterator<Item = Row>) -> Vec<Row> {
        rows.into_iter().filter_map(|row| export.add(row).unwrap()).collect()
    }

    #[test]
    fn collection_is_reassembled_in_any_order() {
        let (value, mut rows) = list("k");
        for _ in 0..2 {
            let mut export = PagedExport::default();
            assert!(written(&mut export, rows.clone()) == [("k".into(), value.clone(), Some(7))]);
            assert_eq!((export.bytes, export.incomplete_keys().count(), export.trees_without_root()), (0, 0, 0));
            rows.reverse();
        }
    }

    #[test]
    fn collection_with_a_changed_page_is_not_written() {
        let (mut export, (_, mut rows)) = (PagedExport::default(), list("k"));
        rows[9].1[0] ^= 1; // the stamp
        assert!(written(&mut export, rows).is_empty());
        assert_eq!(Vec::from_iter(export.incomplete_keys()), [b"k"]);
    }

    #[test]
    fn later_row_replaces_an_incomplete_collection() {
        let (mut export, (_, mut rows)) = (PagedExport::default(), list("k"));
        let later: Row = ("k".into(), "later".into(), None);
        rows.insert(5, later.clone());
        assert!(written(&mut export, rows) == [later]);
        assert_eq!(export.incomplete_keys().count(), 0);
    }

    #[test]
    fn root_under_another_key_is_refused_with_its_pages() {
        let (mut export, (_, mut rows)) = (PagedExport::default(), list("k"));
        rows[0].0 = "other".into();
        assert!(written(&mut export, [rows[0].clone()]) == rows[..1]);
        assert!(export.add(rows[2].clone()).unwrap_err().contains("another key"));
    }
}

//! Deletes the pages of collections that no longer exist.

use super::page::{load_marker_key, owner_key, owners_prefix, page_of, pages_prefix};
use super::whole::Root;
use super::{hidden, page};
use crate::check::Check;
use crate::connection::{Connection, Op, RequestOptions, RowRead};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use shkv_proto::KeyspaceId;
use shkv_proto::keys::prefix_end;
use shkv_proto::limits::REMOVED_ROWS_MAX;
use shkv_proto::merge::Row;
use shkv_proto::message::{Condition, Failure, Scan};
use std::collections::BTreeSet;

/// Number of owners that are checked together.
const OWNERS_MAX: u32 = 200;
/// Maximum number of ranges of pages that are deleted concurrently.
const RANGES_IN_FLIGHT_MAX: usize = 128;

/// Returns the options of each request.
type Options<'a> = &'a (dyn Fn() -> RequestOptions + Sync);

impl Connection {
    /// Deletes a tree that its owner did not use when it was read after `owner`, the row that names it. Does nothing if that row has changed
    /// since: RENAME and `shkv load` write it together with the root. No command refers to an unused tree again.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn delete_tree(&self, keyspace: KeyspaceId, owner: &Row, options: Options<'_>) -> Result<(), Failure> {
        let Some(tree) = page::tree_of_owner(&owner.key) else { return Ok(()) };
        // A load that has not written the root yet fails from now on.
        self.delete(keyspace, &load_marker_key(tree), Condition::Always, &options()).await?;
        let check = Op::Check { key: owner.key.clone(), condition: Check::Version(owner.version) };
        match self.batch_stored(keyspace, &[check], &options()).await {
            Err(Failure::Condition { .. }) => return Ok(()),
            checked => checked?,
        };
        self.delete_pages(keyspace, tree, options).await?;
        self.delete(keyspace, &owner.key, Condition::Always, &options()).await.map(drop)
    }

    /// Like [`Connection::delete_tree`] for many trees, with a few requests for all of them. `owners` is a page of a scan,
    /// and `is_unused` has an element for each. Keeps the trees that a load has not completed, and returns their owners.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn delete_trees(
        &self,
        keyspace: KeyspaceId,
        owners: &[Row],
        is_unused: &[bool],
        options: Options<'_>,
    ) -> Result<Vec<Row>, Failure> {
        let trees: Vec<Option<u64>> = owners.iter().map(|owner| page::tree_of_owner(&owner.key)).collect();
        let unused: Vec<(&Row, u64)> =
            (0..owners.len()).filter(|at| is_unused[*at]).filter_map(|at| Some((&owners[at], trees[at]?))).collect();

        // A load deletes its marker together with a write of the owner's row, so the markers must be read first.
        let markers: Vec<Bytes> = unused.iter().map(|(_, tree)| load_marker_key(*tree)).collect();
        let markers = self.versions_of(keyspace, &markers, options).await?;
        let keys: Vec<Bytes> = unused.iter().map(|(owner, _)| owner.key.clone()).collect();
        let versions = self.versions_of(keyspace, &keys, options).await?;
        let mut loading = Vec::new();
        let mut dead = BTreeSet::new();
        for (at, (owner, tree)) in unused.into_iter().enumerate() {
            if markers[at].is_some() {
                loading.push(owner.clone());
            } else if versions[at] == Some(owner.version) {
                dead.insert(tree);
            }
        }

        // The pages of adjacent trees are one range, so a larger backlog needs fewer requests for each tree.
        let ranges: Vec<Vec<u64>> = trees
            .split(|tree| tree.is_none_or(|tree| !dead.contains(&tree)))
            .map(|adjacent| adjacent.iter().flatten().copied().collect())
            .collect();
        let mut in_flight = FuturesUnordered::new();
        for adjacent in &ranges {
            if in_flight.len() == RANGES_IN_FLIGHT_MAX {
                in_flight.next().await.transpose()?;
            }
            in_flight.push(self.delete_adjacent_pages(keyspace, adjacent, options));
        }
        while in_flight.next().await.transpose()?.is_some() {}

        // The owners go last, so that the next sweep finds the remaining pages after a failure.
        let keys = dead.into_iter().map(owner_key).collect();
        self.delete_keys(keyspace, keys, &options(), &mut 0).await?;
        Ok(loading)
    }

    async fn versions_of(
        &self,
        keyspace: KeyspaceId,
        keys: &[Bytes],
        options: Options<'_>,
    ) -> Result<Vec<Option<u64>>, Failure> {
        let mut versions = vec![None; keys.len()];
        let mut on_row = |index: usize, read: RowRead| {
            versions[index] = read.row.map(|row| row.version);
            Ok(())
        };
        self.get_many_stored(keyspace, keys, false, &options(), &mut on_row).await?;
        Ok(versions)
    }

    /// Deletes the pages of trees, whose ids ascend. Keeps the pages of trees that were created between them.
    async fn delete_adjacent_pages(
        &self,
        keyspace: KeyspaceId,
        trees: &[u64],
        options: Options<'_>,
    ) -> Result<(), Failure> {
        let (Some(first), Some(last)) = (trees.first(), trees.last()) else { return Ok(()) };
        let range = Scan::range(keyspace, pages_prefix(*first), prefix_end(&pages_prefix(*last)));
        let mut scan = Scan { keys_only: true, rows_max: REMOVED_ROWS_MAX as u32, ..range };
        loop {
            let found = self.scan_stored(&scan, None, &options()).await?;
            let mut keys: Vec<Bytes> = found.rows.into_iter().map(|row| row.key).collect();
            keys.retain(|key| page_of(key).is_some_and(|(tree, _)| trees.binary_search(&tree).is_ok()));
            self.delete_keys(keyspace, keys, &options(), &mut 0).await?;
            let Some(next) = found.next else { return Ok(()) };
            scan = scan.resumed(next);
        }
    }

    async fn delete_pages(&self, keyspace: KeyspaceId, tree: u64, options: Options<'_>) -> Result<(), Failure> {
        let prefix = pages_prefix(tree);
        let mut from = Some(prefix.clone());
        while let Some(start) = from {
            from = self.delete_rows(Scan::range(keyspace, start, prefix_end(&prefix)), &options()).await?.next;
        }
        Ok(())
    }

    /// Deletes all pages of a keyspace that no root uses. A keyspace whose rows were all deleted is then empty, as a restore requires.
    pub(crate) async fn delete_unused_trees(&self, keyspace: KeyspaceId, options: Options<'_>) -> Result<(), Failure> {
        let prefix = owners_prefix();
        let pages_start = prefix_end(&prefix).unwrap_or_default();
        let mut from = Some(prefix);
        while let Some(start) = from {
            let scan = Scan { rows_max: OWNERS_MAX, ..Scan::range(keyspace, start, Some(pages_start.clone())) };
            let owners = self.scan_stored(&scan, None, &options()).await?;
            let keys: Vec<Bytes> = owners.rows.iter().map(|owner| owner.value.clone()).collect();
            let mut used = vec![None; keys.len()];
            let mut on_row = |index: usize, read: RowRead| {
                used[index] = read.row.and_then(|row| Some(Root::of(&row.value)?.tree));
                Ok(())
            };
            self.get_many_stored(keyspace, &keys, false, &options(), &mut on_row).await?;
            for (owner, used) in owners.rows.iter().zip(used) {
                if used != page::tree_of_owner(&owner.key) {
                    self.delete_tree(keyspace, owner, options).await?;
                }
            }
            from = owners.next;
        }
        // The owner's row is written before or with the first page, so pages without one are the remains of an incomplete copy.
        let mut from = Some(pages_start);
        while let Some(start) = from.filter(|start| start[..] < *hidden::END) {
            let scan =
                Scan { keys_only: true, rows_max: 1, ..Scan::range(keyspace, start, Some(hidden::END.to_vec())) };
            let found = self.scan_stored(&scan, None, &options()).await?;
            from = found.next;
            if let Some((tree, _)) = found.rows.first().and_then(|row| page_of(&row.key)) {
                if self.get_stored(keyspace, &owner_key(tree), false, &options()).await?.row.is_none() {
                    self.delete_pages(keyspace, tree, options).await?;
                }
                from = prefix_end(&pages_prefix(tree));
            }
        }
        Ok(())
    }
}

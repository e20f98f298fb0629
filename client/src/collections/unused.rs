//! Deletes the pages of collections that no longer exist.

use super::page::{load_marker_key, owner_key, owners_prefix, page_of, pages_prefix};
use super::whole::Root;
use super::{hidden, page};
use crate::check::Check;
use crate::connection::{Connection, Op, RequestOptions, RowRead};
use bytes::Bytes;
use shkv_proto::KeyspaceId;
use shkv_proto::keys::prefix_end;
use shkv_proto::merge::Row;
use shkv_proto::message::{Condition, Failure, Scan};

/// Number of owners that are checked together.
const OWNERS_MAX: u32 = 200;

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

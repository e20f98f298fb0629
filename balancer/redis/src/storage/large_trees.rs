//! Writes the pages of large new trees before a commit, which then needs only their roots.
//!
//! No row refers to such a tree until that commit, so readers see the old collection or the new one. Until then the tree
//! has a [marker](load_marker_key), like one that `shkv load` writes. The [sweep](crate::executor::sweep) keeps a
//! marked tree while the row of its owner changes, and otherwise deletes the marker first. Each later batch and the
//! commit require the marker, so no root refers to a tree that has lost pages.

use super::tree::page::{load_marker_key, page_of, pages_prefix, tree_of_owner};
use bytes::Bytes;
use shkv_client::Check;
use shkv_client::connection::{Op, RequestOptions};
use shkv_client::store::Store;
use shkv_net::platform::{FAULT_LARGE_TREE_UNMARKED, has_fault};
use shkv_proto::KeyspaceId;
use shkv_proto::limits::BATCH_BYTES_MAX;
use shkv_proto::message::Failure;
use std::collections::BTreeMap;

/// Size of a commit's values above which its large trees are written before it.
pub(crate) fn commit_bytes_max() -> usize {
    shkv_net::member::limits().steps.select(BATCH_BYTES_MAX, 64 << 10)
}

/// Size of the pages of one batch, which other writes of the shard wait for. A smaller tree stays in the commit.
fn batch_bytes() -> usize {
    commit_bytes_max() / 4
}

/// The trees that are written before a commit.
#[derive(Debug, Default)]
pub(crate) struct LargeTrees(Vec<LargeTree>);

#[derive(Debug)]
struct LargeTree {
    /// The write of the row that names its owner.
    owner: Op,
    /// `None` only with a planted fault.
    marker: Option<Bytes>,
    pages: Vec<Op>,
}

impl LargeTrees {
    /// Takes the pages of large new trees out of the `writes` of a commit. `stored` has the owners' rows of the others.
    pub(crate) fn take(writes: &mut BTreeMap<Bytes, Option<Bytes>>, stored: &BTreeMap<Bytes, Bytes>) -> Self {
        let new_owners = writes.iter().filter(|(key, _)| !stored.contains_key(*key));
        let new_owners = new_owners.filter_map(|(key, owner)| Some((tree_of_owner(key)?, put(key, owner.as_ref()?))));
        let mut trees = Vec::new();
        for (tree, owner) in Vec::from_iter(new_owners) {
            let rows = writes.range(Bytes::from(pages_prefix(tree))..);
            let rows = rows.take_while(|(key, _)| page_of(key).is_some_and(|(other, _)| other == tree));
            let pages = Vec::from_iter(rows.filter_map(|(key, value)| Some(put(key, value.as_ref()?))));
            if pages.iter().map(value_bytes).sum::<usize>() > batch_bytes() {
                pages.iter().for_each(|page| drop(writes.remove(page.key())));
                let marker = (!has_fault(FAULT_LARGE_TREE_UNMARKED)).then(|| load_marker_key(tree));
                trees.push(LargeTree { owner, marker, pages });
            }
        }
        Self(trees)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes the pages. Returns the operations that the commit must have.
    ///
    /// # Errors
    /// No key of a client has changed. [`Failure::Aborted`] if the sweep or a flush has deleted a tree.
    pub(crate) async fn write(
        &self,
        store: &Store,
        keyspace: KeyspaceId,
        mut options: impl FnMut() -> RequestOptions,
    ) -> Result<Vec<Op>, Failure> {
        for LargeTree { owner, marker, pages } in &self.0 {
            let mut mark = marker.as_ref().map(|key| put(key, &Bytes::new()));
            let mut rest = &pages[..];
            while !rest.is_empty() {
                let mut bytes = 0;
                let fits = |page: &&Op| {
                    bytes += value_bytes(page);
                    bytes <= batch_bytes()
                };
                let batch;
                (batch, rest) = rest.split_at(rest.iter().take_while(fits).count().max(1));
                let ops = Vec::from_iter(batch.iter().chain([owner]).cloned().chain(mark));
                store.batch(keyspace, &ops, &options()).await.map_err(not_executed)?;
                mark = marker.clone().map(|key| Op::Check { key, condition: Check::Present });
            }
        }
        Ok(self.without_markers(&Check::Present))
    }

    /// Lets the next sweep delete the trees after a failure, unless the commit has taken effect.
    pub(crate) async fn abandon(&self, store: &Store, keyspace: KeyspaceId, options: &RequestOptions) {
        if let Err(failure) = store.batch(keyspace, &self.without_markers(&Check::Always), options).await {
            tracing::debug!(%failure, "unused pages remain until the sweep takes them for an interrupted load");
        }
    }

    fn without_markers(&self, condition: &Check) -> Vec<Op> {
        let markers = self.0.iter().filter_map(|tree| tree.marker.clone());
        markers.map(|key| Op::Delete { key, condition: condition.clone() }).collect()
    }
}

fn put(key: &Bytes, value: &Bytes) -> Op {
    Op::Put { key: key.clone(), value: value.clone(), condition: Check::Always }
}

fn value_bytes(op: &Op) -> usize {
    op.value().map_or(0, Bytes::len)
}

/// Converts the failure of a batch of pages to the failure of its command.
fn not_executed(failure: Failure) -> Failure {
    match failure {
        Failure::Condition { .. } => Failure::aborted("the pages of a new collection were deleted"),
        Failure::Unknown { text } => Failure::Busy { retry_after_ms: 0, text },
        failure => failure,
    }
}

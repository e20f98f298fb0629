//! Limits the pages of scans by bytes.
//!
//! A parent does not know the sizes of its children. So a scan lists its leaves, and uses them in order until it has
//! enough bytes. Where it ends depends only on the tree, not on the pages that are cached.

use super::page::{Child, Link, Node, PageVersion};
use super::{Place, Source, Tree, all, locate, parts};
use crate::resp::reply::Reply;
use std::ops::Range;

/// Size of the leaves at which a page of a scan ends. With a last item of 16 MiB, it still fits into a reply.
pub(crate) const SCAN_BYTES: usize = 32 << 20;

/// A leaf that a scan reads.
struct ScannedLeaf {
    /// `None` if it is in memory.
    page: Option<PageVersion>,
    /// Number of its items that the scan wants.
    items: usize,
}

impl ScannedLeaf {
    fn of(child: &Child, items: usize) -> Self {
        match child.link {
            Link::Stored(version) => Self { page: Some(version), items },
            Link::Changed { .. } => Self { page: None, items },
        }
    }
}

impl Tree {
    /// Returns the first of `indexes` whose leaves reach `bytes`, at least one. The leaf of the key `from`, by which
    /// the caller has found the first index, counts too.
    pub(crate) fn indexes_within(
        &self,
        from: &[u8],
        indexes: Range<usize>,
        bytes: usize,
    ) -> Result<Range<usize>, Reply> {
        if indexes.len() <= 1 {
            return Ok(indexes);
        }
        let mut leaves = vec![ScannedLeaf { items: 0, ..self.source.leaf_of(&self.root, from)? }];
        self.source.list_leaves(&self.root, &indexes, &mut leaves)?;
        Ok(indexes.start..indexes.start + self.source.items_within(leaves, bytes)?.max(1))
    }

    /// Returns the number of the first keys whose leaves reach `bytes`. The keys must be sorted.
    pub(crate) fn keys_within<K: AsRef<[u8]>>(
        &self,
        keys: impl Iterator<Item = K>,
        bytes: usize,
    ) -> Result<usize, Reply> {
        let leaves = all(keys.map(|key| self.source.leaf_of(&self.root, key.as_ref())))?;
        self.source.items_within(leaves, bytes)
    }
}

impl Source {
    /// Returns the leaf of a key without reading it.
    fn leaf_of(&self, node: &Node, key: &[u8]) -> Result<ScannedLeaf, Reply> {
        let Node::Inner { height, children } = node else { return Ok(ScannedLeaf { page: None, items: 1 }) };
        let child = children.get(locate(children, Place::Key(key)).0);
        if *height == 1 {
            return Ok(ScannedLeaf::of(&child, 1));
        }
        self.read(&child, *height, |node| self.leaf_of(node, key))
    }

    /// Appends the leaves of a range of indexes to `out` without reading them.
    fn list_leaves(&self, node: &Node, indexes: &Range<usize>, out: &mut Vec<ScannedLeaf>) -> Result<(), Reply> {
        let Node::Inner { height, children } = node else {
            out.push(ScannedLeaf { page: None, items: indexes.len() });
            return Ok(());
        };
        let mut result = Ok(());
        for (at, part) in parts(children, indexes) {
            let child = children.get(at);
            if *height == 1 {
                out.push(ScannedLeaf::of(&child, part.len()));
            } else {
                result = result.and(self.read(&child, *height, |node| self.list_leaves(node, &part, out)));
            }
        }
        result
    }

    /// Returns the number of items in the first leaves that reach `bytes_left`.
    fn items_within(&self, mut leaves: Vec<ScannedLeaf>, mut bytes_left: usize) -> Result<usize, Reply> {
        leaves.dedup_by(|later, earlier| {
            let is_same = later.page == earlier.page;
            if is_same {
                earlier.items += later.items;
            }
            is_same
        });
        let mut items = 0;
        for (at, leaf) in leaves.iter().enumerate() {
            items += leaf.items;
            let Some(version) = leaf.page else { continue };
            let Some(page) = self.pages.get(self.id, version) else {
                self.pages.prefetch(self.id, leaves[at..].iter().filter_map(|leaf| leaf.page), bytes_left);
                return Err(Reply::error("a page is not loaded"));
            };
            if page.bytes() >= bytes_left {
                break;
            }
            bytes_left -= page.bytes();
        }
        Ok(items)
    }
}

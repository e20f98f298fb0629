//! A B+ tree with counts, which stores a large collection or a stream. Items are found by key or by position.
//!
//! The root is part of the collection's row; every other node is a page in a hidden row. A write changes the root and the pages on one
//! path, and its only condition is the version of the root's row. A parent names the stamp of each child, so a reader notices if a page
//! has changed since it read the root.
//!
//! Operations do no I/O. One that needs a page which is not loaded records that in [`Pages`] and fails; the executor loads the page and
//! evaluates the command again. Nodes are split when they are too large and removed when they are empty, but never merged.

mod pages;
mod scan;

use crate::resp::reply::Reply;
use crate::storage::encoding::{Damaged, put_item, take_item};
use bytes::{Buf, BufMut, Bytes, BytesMut};
pub(crate) use page::Item;
use page::{Child, Link, Node, PageVersion};
pub(crate) use pages::{Page, PageCache, Pages};
use rand::RngExt;
pub(crate) use scan::SCAN_BYTES;
use shkv_client::collections::entries::Entries;
pub(crate) use shkv_client::collections::page;
use shkv_net::platform;
use shkv_proto::hashing::key_hash;
use std::ops::Range;

/// Size above which a node is split when it is stored. A write replaces one page of each level. Smaller pages make only
/// `ZADD` faster, by a fifth, and large commands would reach the limits of a batch sooner.
pub(crate) const PAGE_BYTES: usize = 4 << 10;
/// Number of entries above which a node is split in memory, so that many insertions take linear time.
const WIDTH_MAX: usize = 512;
/// Maximum number of items that one call returns.
pub(crate) const ITEMS_MAX: usize = 2_000_000;

/// Number of children of the root, and of another node, from which the size of a tree is estimated.
const SAMPLED_CHILDREN: [usize; 2] = [32, 4];

/// A sequence of items. If they have keys, it is sorted by them.
///
/// # Invariants
/// * The count of a child equals the number of items below it, and is not 0, also after an operation has failed.
/// * `id` is not 0 if a child is stored.
#[derive(Clone, Debug)]
pub(crate) struct Tree {
    /// Data of the collection that is stored with the root.
    pub(crate) header: Bytes,
    root: Node,
    source: Source,
    /// Numbers of the pages that are no longer used.
    freed: Vec<u64>,
}

/// Where the stored nodes of a tree are found.
#[derive(Clone, Debug)]
struct Source {
    /// Random id in the keys of the pages; 0 before the first page is written.
    id: u64,
    pages: Pages,
}

/// The place of an item.
#[derive(Clone, Copy)]
enum Place<'a> {
    Key(&'a [u8]),
    Index(usize),
}

impl Tree {
    /// Creates a tree in memory. If the items have keys, they must be sorted and distinct.
    pub(crate) fn new(items: Vec<Item>, pages: &Pages) -> Self {
        let source = Source { id: 0, pages: pages.clone() };
        let mut tree = Self { header: Bytes::new(), root: Node::Leaf(items.into()), source, freed: vec![] };
        tree.split_root();
        tree
    }

    /// Decodes what [`Tree::store`] has written for the row `key`: the hash of that key, the id, the header and the root.
    pub(crate) fn decode(key: &[u8], mut rest: Bytes, pages: &Pages) -> Result<Self, Reply> {
        let id = Self::id_in(&rest).ok_or(Damaged)?;
        if rest.get_u64() != key_hash(key) && id != 0 {
            // Both rows would change the same pages.
            return Err(Reply::error(
                "the value is the root of a large collection of another key; copy collections with COPY",
            ));
        }
        if id != 0 {
            pages.note_owner(page::owner_key(id), key);
        }
        rest.advance(8);
        let (header, root) = (take_item(&mut rest)?, Node::decode(rest)?);
        let mut tree = Self { header, root, source: Source { id, pages: pages.clone() }, freed: vec![] };
        tree.split_root();
        Ok(tree)
    }

    /// Returns the id of an encoded tree.
    pub(crate) fn id_in(encoded: &[u8]) -> Option<u64> {
        Some(u64::from_be_bytes(*encoded.get(8..)?.first_chunk()?))
    }

    /// Returns the position of the header in an encoded tree.
    pub(crate) fn header_in(encoded: &Bytes) -> Option<Range<usize>> {
        let mut rest = encoded.slice(encoded.len().min(16)..);
        let header = take_item(&mut rest).ok()?;
        let end = encoded.len() - rest.len();
        Some(end - header.len()..end)
    }

    /// Returns the number of items.
    pub(crate) fn len(&self) -> usize {
        self.root.count()
    }

    /// Returns the size of the pages in bytes, as estimated from a sample of them.
    pub(crate) fn page_bytes(&self) -> Result<usize, Reply> {
        self.source.bytes_below(&self.root, SAMPLED_CHILDREN[0])
    }

    /// Returns the size of the nodes that [`Tree::store`] would write.
    pub(crate) fn changed_bytes(&self) -> usize {
        fn bytes_from(node: &Node) -> usize {
            let Node::Inner { children, .. } = node else { return node.bytes() };
            let changed =
                |child: &Child| if let Link::Changed { node, .. } = &child.link { bytes_from(node) } else { 0 };
            node.bytes() + children.iter().map(|child| changed(&child)).sum::<usize>()
        }
        bytes_from(&self.root)
    }

    /// Returns the number of items whose key is less than `key`.
    pub(crate) fn rank(&self, key: &[u8]) -> Result<usize, Reply> {
        Ok(self.source.find(&self.root, key)?.0)
    }

    /// Returns the value of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Reply> {
        Ok(self.source.find(&self.root, key)?.1)
    }

    /// Checks that the pages of all keys are loaded. Unlike a loop that stops at the first error, it records all missing pages at once.
    pub(crate) fn prefetch<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Result<(), Reply> {
        if self.source.id == 0 {
            return Ok(());
        }
        all(keys.into_iter().map(|key| self.rank(key.as_ref()))).map(drop)
    }

    /// Returns the items at a range of indexes. Indexes beyond the end are ignored.
    pub(crate) fn items(&self, indexes: Range<usize>) -> Result<Vec<Item>, Reply> {
        let indexes = indexes.start..indexes.end.min(self.len());
        if indexes.len() > ITEMS_MAX {
            let count = indexes.len();
            return Err(Reply::error(format_args!("the command reads {count} items; the limit is {ITEMS_MAX}")));
        }
        let mut items = Vec::new();
        if !indexes.is_empty() {
            self.source.collect(&self.root, &indexes, &mut items)?;
        }
        Ok(items)
    }

    /// Returns the item at an index.
    pub(crate) fn item(&self, index: usize) -> Result<Option<Item>, Reply> {
        Ok(self.items(index..index.saturating_add(1))?.pop())
    }

    /// Sets the value of a key. Returns the previous value.
    pub(crate) fn insert(&mut self, key: Bytes, value: Bytes) -> Result<Option<Bytes>, Reply> {
        self.change(Place::Key(&key.clone()), |items, _| match items.search(&key) {
            Ok(at) => Some(std::mem::replace(&mut items.get_mut(at).value, value)),
            Err(at) => {
                items.insert(at, Item { key, value });
                None
            }
        })
    }

    /// Removes a key. Returns its value.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>, Reply> {
        let (index, value) = self.source.find(&self.root, key)?;
        if value.is_some() {
            self.remove_range(index..index + 1)?;
        }
        Ok(value)
    }

    /// Like [`Tree::remove`], in one descent. It rewrites the pages of the key's place even if the key is absent.
    pub(crate) fn remove_present(&mut self, key: &[u8]) -> Result<(), Reply> {
        self.change(Place::Key(key), |items, _| items.search(key).into_iter().for_each(|at| items.remove(at..at + 1)))
    }

    /// Inserts an item without a key before an index, or at the end.
    pub(crate) fn insert_at(&mut self, index: usize, value: Bytes) -> Result<(), Reply> {
        self.change(Place::Index(index), |items, at| {
            items.insert(at.min(items.len()), Item { key: Bytes::new(), value });
        })
    }

    /// Replaces the value at an index, if it exists.
    pub(crate) fn set_at(&mut self, index: usize, value: Bytes) -> Result<(), Reply> {
        self.change(Place::Index(index), |items, at| {
            if at < items.len() {
                items.get_mut(at).value = value;
            }
        })
    }

    /// Removes the items at a range of indexes. It does not read leaves that are removed completely.
    pub(crate) fn remove_range(&mut self, indexes: Range<usize>) -> Result<(), Reply> {
        let indexes = indexes.start..indexes.end.min(self.len());
        if indexes.is_empty() {
            return Ok(());
        }
        let result = self.source.remove(&mut self.root, &indexes, &mut self.freed);
        if self.root.width() == 0 {
            self.root = Node::default();
        }
        result
    }

    fn change<T>(&mut self, place: Place<'_>, change: impl FnOnce(&mut Entries<Item>, usize) -> T) -> Result<T, Reply> {
        let result = self.source.change(&mut self.root, place, &mut self.freed, change)?;
        if self.root.width() == 0 {
            self.root = Node::default();
        }
        self.split_root();
        Ok(result)
    }

    fn split_root(&mut self) {
        while self.root.width() > WIDTH_MAX {
            let height = self.root.height() + 1;
            let root = Child::changed(Bytes::new(), None, std::mem::take(&mut self.root));
            self.root = Node::Inner { height, children: root.split(|_, _| 1, WIDTH_MAX / 2).into() };
        }
    }

    /// Returns whether the tree needs no pages that were stored before. Removes levels that have only one changed child.
    pub(crate) fn is_in_memory(&mut self) -> bool {
        while let Node::Inner { children, .. } = &mut self.root
            && children.len() == 1
            && let Some(Child { link: Link::Changed { number, node }, .. }) = children.changed_mut(0)
        {
            self.freed.extend(*number);
            self.root = std::mem::take(node);
        }
        self.source.id == 0 || self.root.height() == 0
    }

    /// Returns whether the tree was stored with pages.
    pub(crate) fn has_pages(&self) -> bool {
        self.source.id != 0
    }

    /// Records the writes of all changed pages in [`Pages`], and appends the encoded root for the row `key` to `out`.
    pub(crate) fn store(&mut self, key: &Bytes, out: &mut BytesMut) {
        self.is_in_memory();
        let hash = key_hash(key);
        loop {
            if self.root.height() > 0 && self.source.id == 0 {
                self.source.id = page::new_tree_id(key);
                self.set_owner(key);
            }
            self.source.store_children(&mut self.root, hash);
            let height = self.root.height();
            // An inner node with fewer than four children cannot be split into nodes of at least two.
            if self.root.bytes() <= PAGE_BYTES || (height > 0 && self.root.width() < 4) {
                break;
            }
            let root = Child::changed(Bytes::new(), None, std::mem::take(&mut self.root));
            self.root = Node::Inner { height: height + 1, children: vec![root].into() };
        }
        for number in std::mem::take(&mut self.freed) {
            self.source.pages.write(page::page_key(self.source.id, number), None);
        }
        Self::encode(hash, self.source.id, &self.header, &self.root, out);
    }

    /// Records that the pages belong to the row `key`.
    pub(crate) fn set_owner(&self, key: &Bytes) {
        if self.has_pages() {
            self.source.pages.write(page::owner_key(self.source.id), Some(key.clone()));
        }
    }

    /// Appends the encoding of a tree that has all items in its root, and is therefore valid in any row.
    pub(crate) fn encode_whole(&self, out: &mut BytesMut) -> Result<(), Reply> {
        Self::encode(0, 0, &self.header, &Node::Leaf(self.items(0..usize::MAX)?.into()), out);
        Ok(())
    }

    fn encode(hash: u64, id: u64, header: &[u8], root: &Node, out: &mut BytesMut) {
        out.put_u64(hash);
        out.put_u64(id);
        put_item(header, out);
        root.encode(out);
    }
}

/// Collects results like [`Iterator::collect`], but evaluates all of them, so that all missing pages are recorded.
pub(crate) fn all<T>(results: impl Iterator<Item = Result<T, Reply>>) -> Result<Vec<T>, Reply> {
    let results: Vec<_> = results.collect();
    results.into_iter().collect()
}

/// Returns the child that contains a place, and the number of items before that child.
fn locate(children: &Entries<Child>, place: Place<'_>) -> (usize, usize) {
    match place {
        Place::Key(key) => {
            let at = children.partition_point(1, |separator| separator <= key) - 1;
            (at, children.counts().take(at).sum())
        }
        Place::Index(index) => {
            let mut before = 0;
            for (at, count) in children.counts().enumerate() {
                if at + 1 == children.len() || before + count > index {
                    return (at, before);
                }
                before += count;
            }
            unreachable!("an inner node is not empty")
        }
    }
}

/// Returns the children that have some of `indexes`, each with those indexes relative to it.
fn parts(children: &Entries<Child>, indexes: &Range<usize>) -> Vec<(usize, Range<usize>)> {
    let mut before = 0;
    let part = |count: usize| {
        let part = indexes.start.saturating_sub(before)..indexes.end.saturating_sub(before).min(count);
        before += count;
        part
    };
    children.counts().map(part).enumerate().filter(|(_, part)| !part.is_empty()).collect()
}

impl Source {
    /// Calls `read` with the node of a child whose parent has the height `parent_height`.
    fn read<T>(
        &self,
        child: &Child,
        parent_height: u8,
        read: impl FnOnce(&Node) -> Result<T, Reply>,
    ) -> Result<T, Reply> {
        match &child.link {
            Link::Changed { node, .. } => read(node),
            Link::Stored(version) => {
                let page = self.pages.get(self.id, *version).ok_or_else(|| Reply::error("a page is not loaded"))?;
                let node = &page.node;
                if node.height() + 1 != parent_height || node.count() != child.count {
                    return Err(Damaged.into());
                }
                read(node)
            }
        }
    }

    /// Returns the node of a child for a change. A stored node is copied.
    fn edit<'a>(&self, child: &'a mut Child, parent_height: u8) -> Result<&'a mut Node, Reply> {
        if let Link::Stored(PageVersion { number, .. }) = child.link {
            let node = self.read(child, parent_height, |node| Ok(Box::new(node.clone())))?;
            child.link = Link::Changed { number: Some(number), node };
        }
        match &mut child.link {
            Link::Changed { node, .. } => Ok(node),
            Link::Stored(_) => unreachable!("the link was replaced above"),
        }
    }

    /// Estimates the size of the nodes below a node from up to `count` evenly spaced children.
    fn bytes_below(&self, node: &Node, count: usize) -> Result<usize, Reply> {
        let Node::Inner { height, children } = node else { return Ok(0) };
        let count = count.min(children.len());
        let sizes = all((0..count).map(|at| {
            let child = children.get((2 * at + 1) * children.len() / (2 * count));
            self.read(&child, *height, |node| Ok(node.bytes() + self.bytes_below(node, SAMPLED_CHILDREN[1])?))
        }))?;
        Ok(sizes.into_iter().sum::<usize>() * children.len() / count.max(1))
    }

    /// Returns the number of smaller keys, and the value of the key.
    fn find(&self, node: &Node, key: &[u8]) -> Result<(usize, Option<Bytes>), Reply> {
        match node {
            Node::Leaf(items) => Ok(match items.search(key) {
                Ok(at) => (at, Some(items.get(at).into_owned().value)),
                Err(at) => (at, None),
            }),
            Node::Inner { height, children } => {
                let (at, before) = locate(children, Place::Key(key));
                let (rank, value) = self.read(&children.get(at), *height, |node| self.find(node, key))?;
                Ok((before + rank, value))
            }
        }
    }

    fn collect(&self, node: &Node, indexes: &Range<usize>, out: &mut Vec<Item>) -> Result<(), Reply> {
        match node {
            Node::Leaf(items) => {
                out.extend(indexes.clone().map(|at| items.get(at).into_owned()));
                Ok(())
            }
            Node::Inner { height, children } => {
                let mut result = Ok(());
                for (at, part) in parts(children, indexes) {
                    result = result.and(self.read(&children.get(at), *height, |node| self.collect(node, &part, out)));
                }
                result
            }
        }
    }

    /// Calls `change` with the leaf of a place, and with the index in that leaf.
    fn change<T>(
        &self,
        node: &mut Node,
        place: Place<'_>,
        freed: &mut Vec<u64>,
        change: impl FnOnce(&mut Entries<Item>, usize) -> T,
    ) -> Result<T, Reply> {
        match node {
            Node::Leaf(items) => Ok(change(items, if let Place::Index(index) = place { index } else { 0 })),
            Node::Inner { height, children } => {
                let (at, before) = locate(children, place);
                let place = if let Place::Index(index) = place { Place::Index(index - before) } else { place };
                let node = self.edit(children.get_mut(at), *height)?;
                let result = self.change(node, place, freed, change)?;
                let (count, width) = (node.count(), node.width());
                children.get_mut(at).count = count;
                if count == 0 {
                    self.free(children.get_mut(at), *height, freed)?;
                    children.remove(at..at + 1);
                } else if width > WIDTH_MAX {
                    children.replace(at, |child| child.split(|_, _| 1, WIDTH_MAX * 3 / 4));
                }
                Ok(result)
            }
        }
    }

    fn remove(&self, node: &mut Node, indexes: &Range<usize>, freed: &mut Vec<u64>) -> Result<(), Reply> {
        let (height, children) = match node {
            Node::Leaf(items) => {
                items.remove(indexes.clone());
                return Ok(());
            }
            Node::Inner { height, children } => (*height, children),
        };
        let mut result = Ok(());
        // From the end, so that the positions of the other parts stay valid.
        for (at, part) in parts(children, indexes).into_iter().rev() {
            let child = children.get_mut(at);
            let removed = if part.len() == child.count {
                let removed = self.free(child, height, freed);
                child.count = 0;
                removed
            } else {
                self.edit(child, height).map(|node| (self.remove(node, &part, freed), node.count())).and_then(
                    |(removed, count)| {
                        child.count = count;
                        removed
                    },
                )
            };
            if child.count == 0 {
                children.remove(at..at + 1);
            }
            result = result.and(removed);
        }
        result
    }

    /// Adds the pages of a child and of all nodes below it to `freed`.
    fn free(&self, child: &Child, parent_height: u8, freed: &mut Vec<u64>) -> Result<(), Reply> {
        freed.extend(match child.link {
            Link::Stored(version) => Some(version.number),
            Link::Changed { number, .. } => number,
        });
        if parent_height == 1 {
            return Ok(());
        }
        self.read(child, parent_height, |node| match node {
            Node::Leaf(_) => Ok(()),
            Node::Inner { height, children } => {
                all(children.iter().map(|child| self.free(&child, *height, freed))).map(drop)
            }
        })
    }

    /// Writes the changed nodes below a node to pages. `hash` is the hash of the collection's key.
    fn store_children(&self, node: &mut Node, hash: u64) {
        let Node::Inner { children, .. } = node else { return };
        let mut at = 0;
        while at < children.len() {
            let Some(Child { link: Link::Changed { node, .. }, .. }) = children.changed_mut(at) else {
                at += 1;
                continue;
            };
            self.store_children(node, hash);
            at += children.replace(at, |child| self.store_pieces(child, hash));
        }
    }

    /// Splits a changed child into pages, and writes them.
    fn store_pieces(&self, child: Child, hash: u64) -> Vec<Child> {
        let mut pieces = child.split(Node::entry_bytes, PAGE_BYTES);
        for piece in &mut pieces {
            if let Link::Changed { number, node } = &piece.link {
                debug_assert!(piece.count > 0 && piece.count == node.count());
                let number = number.unwrap_or_else(|| page::number_near(page::pages_prefix(self.id), hash));
                piece.link = Link::Stored(self.store_page(number, node));
            }
        }
        pieces
    }

    fn store_page(&self, number: u64, node: &Node) -> PageVersion {
        let version = PageVersion { number, stamp: platform::rng().random() };
        let mut value = BytesMut::with_capacity(size_of::<u64>() + 1 + node.bytes());
        value.put_u64(version.stamp);
        node.encode(&mut value);
        let value = value.freeze();
        // The items of `node` may keep large buffers of connections in memory.
        self.pages.create(version, Page::encoded(node, value.clone()));
        self.pages.write(page::page_key(self.id, number), Some(value));
        version
    }
}

#[cfg(test)]
mod tests;

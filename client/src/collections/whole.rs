//! Turns a root and its pages into one value that is valid in any row. Pure.
//!
//! That value is a flat collection. A stream and a hash with expiring fields have no flat form; they become a tree whose root holds all
//! items.

use super::encoding::{Collection, CollectionType, Damaged, put_item, take_item, tree_in};
use super::page::{Item, Link, Node, PageVersion};
use bytes::{Buf, BufMut, Bytes};
use shkv_proto::hashing::key_hash;
use std::collections::{BTreeMap, BTreeSet};

/// Bytes of a name's hash with which its key in the tree of a hash, a set or a sorted set starts.
pub const NAME_HASH_BYTES: usize = 6;
/// Start of the keys of a hash's fields with an expiry. It is greater than the start of every name's hash.
pub const EXPIRING_FIELD: u8 = 0x80;
/// Start of the keys of a stream's entries.
pub const STREAM_ENTRY: u8 = b'e';

/// The value of a row that refers to a tree with pages.
#[derive(Clone, Debug)]
pub struct Root {
    /// The id in the keys of the pages; never 0.
    pub tree: u64,
    /// The value that it was decoded from.
    pub(super) stored: Bytes,
    kind: CollectionType,
    key_hash: u64,
    header: Bytes,
    node: Node,
}

impl Root {
    /// Decodes a value. Returns `None` for all values that do not refer to pages.
    #[must_use]
    pub fn of(value: &Bytes) -> Option<Self> {
        let mut rest = tree_in(value)?;
        let key_hash = rest.try_get_u64().ok()?;
        let tree = rest.try_get_u64().ok().filter(|tree| *tree != 0)?;
        let header = take_item(&mut rest).ok()?;
        let node = Node::decode(rest).ok()?;
        Some(Self { tree, stored: value.clone(), kind: CollectionType::of(value)?, key_hash, header, node })
    }

    /// Returns whether the root was written for the row `key`.
    #[must_use]
    pub fn belongs_to(&self, key: &[u8]) -> bool {
        self.key_hash == key_hash(key)
    }

    /// Returns the number of items in the tree.
    #[must_use]
    pub fn items(&self) -> usize {
        self.node.count()
    }

    /// Returns the number of items at the start of the tree that the whole value does not need. A sorted set has each member twice.
    fn skipped_items(&self) -> usize {
        if self.kind == CollectionType::SortedSet { self.items() / 2 } else { 0 }
    }
}

/// Pages of one tree, each in the version that was added last.
#[derive(Debug, Default)]
pub struct PageSet(BTreeMap<u64, (u64, Bytes)>);

/// The pages that the whole value of a root needs.
#[derive(Debug, Default)]
pub struct Needed {
    /// Those that are not in the set. Pages below them are not known yet.
    pub missing: Vec<PageVersion>,
    /// Size of those that are in the set.
    pub bytes: usize,
    /// The encoded leaves in order, each with its number of items.
    leaves: Vec<(Bytes, usize)>,
    /// Number of items before the first leaf.
    items_before: usize,
    /// Numbers of the visited pages. A forged tree could refer to a page many times, and so have an exponential size.
    visited: BTreeSet<u64>,
}

impl PageSet {
    /// Adds the value of a page's row. Returns its stamp, or `None` if the value is too short for a page.
    pub fn add(&mut self, number: u64, mut value: Bytes) -> Option<u64> {
        let stamp = value.try_get_u64().ok()?;
        self.0.insert(number, (stamp, value));
        Some(stamp)
    }

    /// Returns the number of pages.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Finds the pages that a root needs.
    ///
    /// # Errors
    /// [`Damaged`].
    pub fn needed_by(&self, root: &Root) -> Result<Needed, Damaged> {
        let mut needed = Needed::default();
        self.visit(&root.node, root.skipped_items(), &mut needed)?;
        Ok(needed)
    }

    /// Visits the pages below a node, except those that have only some of its first `skipped` items.
    fn visit(&self, node: &Node, mut skipped: usize, needed: &mut Needed) -> Result<(), Damaged> {
        let Node::Inner { height, children } = node else { return Ok(()) };
        for child in children.iter() {
            let Link::Stored(version) = child.link else { return Err(Damaged) };
            if skipped >= child.count {
                skipped -= child.count;
                needed.items_before += child.count;
                continue;
            }
            if !needed.visited.insert(version.number) {
                return Err(Damaged);
            }
            let skipped_below = std::mem::take(&mut skipped);
            let Some((_, encoded)) = self.0.get(&version.number).filter(|(stamp, _)| *stamp == version.stamp) else {
                needed.missing.push(version);
                continue;
            };
            needed.bytes += encoded.len();
            if *height == 1 {
                needed.leaves.push((encoded.clone(), child.count));
                continue;
            }
            let below = Node::decode(encoded.clone())?;
            if below.height() + 1 != *height || below.count() != child.count {
                return Err(Damaged);
            }
            self.visit(&below, skipped_below, needed)?;
        }
        Ok(())
    }
}

impl Needed {
    /// Returns the whole value of the root for which the pages were found.
    ///
    /// # Errors
    /// [`Damaged`], also if a page is missing.
    pub fn into_value(self, root: &Root) -> Result<Bytes, Damaged> {
        if root.kind == CollectionType::Stream || !root.header.is_empty() {
            let mut value = root.kind.tree_prefix();
            value.reserve(self.bytes + root.header.len() + 32);
            value.put_bytes(0, 16); // neither a key nor pages
            put_item(&root.header, &mut value);
            Node::default().encode(&mut value);
            self.each_item(root, |item| {
                put_item(&item.key, &mut value);
                put_item(&item.value, &mut value);
                Some(())
            })?;
            return Ok(value.freeze());
        }
        let mut flat = Collection::new(root.kind, self.bytes);
        self.each_item(root, |item| {
            match root.kind {
                CollectionType::Hash => {
                    flat.item(item.key.get(NAME_HASH_BYTES..)?);
                    flat.item(&item.value);
                }
                CollectionType::Set => flat.item(item.key.get(NAME_HASH_BYTES..)?),
                CollectionType::SortedSet => {
                    let (score, member) = scored_member(item)?;
                    flat.scored(score, &member);
                }
                CollectionType::List | CollectionType::Stream => flat.item(&item.value),
            }
            Some(())
        })?;
        Ok(flat.into_value())
    }

    /// Calls `visit` with the items of the whole value, in order. It returns `None` for a damaged item.
    fn each_item(self, root: &Root, mut visit: impl FnMut(&Item) -> Option<()>) -> Result<(), Damaged> {
        if !self.missing.is_empty() {
            return Err(Damaged);
        }
        let mut skipped = root.skipped_items() - self.items_before;
        if let Node::Leaf(items) = &root.node {
            return items.iter().skip(skipped).try_for_each(|item| visit(&item)).ok_or(Damaged);
        }
        for (encoded, count) in self.leaves {
            match Node::decode(encoded)? {
                Node::Leaf(items) if items.len() == count => {
                    items.iter().skip(std::mem::take(&mut skipped)).try_for_each(|item| visit(&item)).ok_or(Damaged)?;
                }
                Node::Leaf(_) | Node::Inner { .. } => return Err(Damaged),
            }
        }
        Ok(())
    }
}

/// Decodes an item of the second half of a sorted set's tree. Its key is one byte, a number that sorts like the score, and the member. Its
/// value is empty unless the score is -0.
#[must_use]
pub fn scored_member(item: &Item) -> Option<(f64, Bytes)> {
    let ordinal = u64::from_be_bytes(*item.key.get(1..)?.first_chunk()?);
    let score = f64::from_bits(if ordinal >> 63 == 1 { ordinal ^ 1 << 63 } else { !ordinal });
    Some((if item.value.is_empty() { score } else { -0.0 }, item.key.slice(9..)))
}

//! The nodes of a tree, their encoding, and the keys of the rows that store them. Pure, except for random numbers.
//!
//! A node is encoded as its height (one byte, 0 for a leaf) and its entries. An entry of a leaf is a key and a value. An entry of an inner
//! node is a separator, the number of items below the child, and the child's page number and stamp. Keys, values and separators are
//! prefixed with their length; lengths and counts are LEB128 varints; other numbers have 8 bytes, big-endian. A page is a row that holds
//! its stamp and a node.

use super::encoding::{Damaged, put_item, put_varint, take_item, take_varint, varint_bytes};
use super::entries::{Entries, Entry, skip_item};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use rand::RngExt;
use shkv_net::platform;
use shkv_proto::hashing::key_hash;
use shkv_proto::reserved::RedisRow;
use shkv_proto::slots::HashFunction;

/// Maximum height of a tree. It limits the recursion if a root is forged.
const HEIGHT_MAX: u8 = 48;
/// Maximum number of items below a child, so that sums cannot overflow.
const COUNT_MAX: u64 = 1 << 40;
/// Number of leading bits in which the hash of a page's key equals the hash of its collection's key. With up to a few hundred shards, both
/// rows are then nearly always in the same shard, and a write needs no two-phase commit. Correctness does not depend on it.
const SHARED_HASH_BITS: u32 = 10;
/// Maximum number of attempts to find such a key. One in `1 << SHARED_HASH_BITS` succeeds.
const ATTEMPTS_MAX: u64 = 32 << SHARED_HASH_BITS;

/// An entry of a leaf. The items of a list have empty keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Item {
    pub key: Bytes,
    pub value: Bytes,
}

/// A node. Inner nodes are never empty.
#[derive(Clone, Debug)]
pub enum Node {
    Leaf(Entries<Item>),
    Inner { height: u8, children: Entries<Child> },
}

/// An entry of an inner node.
#[derive(Clone, Debug)]
pub struct Child {
    /// Greater than all keys of earlier children, and not greater than any key of this child. It has no meaning in the first child.
    pub separator: Bytes,
    /// Number of items below the child.
    pub count: usize,
    pub link: Link,
}

/// Where the node of a child is.
#[derive(Clone, Debug)]
pub enum Link {
    /// In a page.
    Stored(PageVersion),
    /// In memory. `number` is the page that it will replace.
    Changed { number: Option<u64>, node: Box<Node> },
}

/// One version of a page. Each write of a page draws a new random stamp, so a version identifies its content and can be cached.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PageVersion {
    pub number: u64,
    pub stamp: u64,
}

/// Size of the number and the stamp of a page.
const VERSION_BYTES: usize = 16;

fn item_bytes(item: &[u8]) -> usize {
    varint_bytes(item.len()) + item.len()
}

impl Entry for Item {
    fn key(&self) -> &[u8] {
        &self.key
    }

    fn count(&self) -> usize {
        1
    }

    fn bytes(&self) -> usize {
        item_bytes(&self.key) + item_bytes(&self.value)
    }

    fn encode(&self, out: &mut BytesMut) {
        put_item(&self.key, out);
        put_item(&self.value, out);
    }

    #[inline]
    fn skip(rest: &mut &[u8]) -> Result<usize, Damaged> {
        skip_item(rest)?;
        skip_item(rest).map(|_| 1)
    }

    fn decode(mut encoded: Bytes) -> Result<Self, Damaged> {
        Ok(Self { key: take_item(&mut encoded)?, value: take_item(&mut encoded)? })
    }
}

impl Entry for Child {
    fn key(&self) -> &[u8] {
        &self.separator
    }

    fn count(&self) -> usize {
        self.count
    }

    fn bytes(&self) -> usize {
        item_bytes(&self.separator) + varint_bytes(self.count) + VERSION_BYTES
    }

    fn encode(&self, out: &mut BytesMut) {
        let Link::Stored(PageVersion { number, stamp }) = self.link else {
            unreachable!("children are stored before their parent")
        };
        put_item(&self.separator, out);
        put_varint(self.count as u64, out);
        out.put_u64(number);
        out.put_u64(stamp);
    }

    #[inline]
    fn skip(rest: &mut &[u8]) -> Result<usize, Damaged> {
        skip_item(rest)?;
        let count = take_varint(rest)?;
        rest.split_off(..VERSION_BYTES).ok_or(Damaged)?;
        if (1..=COUNT_MAX).contains(&count) { Ok(count as usize) } else { Err(Damaged) }
    }

    fn decode(mut encoded: Bytes) -> Result<Self, Damaged> {
        let separator = take_item(&mut encoded)?;
        let count = take_varint(&mut encoded)? as usize;
        let link = Link::Stored(PageVersion { number: encoded.get_u64(), stamp: encoded.get_u64() });
        Ok(Self { separator, count, link })
    }
}

impl Default for Node {
    /// Returns an empty leaf.
    fn default() -> Self {
        Self::Leaf(Vec::new().into())
    }
}

impl Node {
    pub fn height(&self) -> u8 {
        match self {
            Self::Leaf(_) => 0,
            Self::Inner { height, .. } => *height,
        }
    }

    /// Returns the number of items in and below the node.
    pub fn count(&self) -> usize {
        match self {
            Self::Leaf(items) => items.len(),
            Self::Inner { children, .. } => children.counts().sum(),
        }
    }

    /// Returns the number of entries.
    pub fn width(&self) -> usize {
        match self {
            Self::Leaf(items) => items.len(),
            Self::Inner { children, .. } => children.len(),
        }
    }

    /// Returns the encoded size of an entry.
    pub fn entry_bytes(&self, at: usize) -> usize {
        match self {
            Self::Leaf(items) => items.bytes(at),
            Self::Inner { children, .. } => children.bytes(at),
        }
    }

    /// Returns the encoded size.
    pub fn bytes(&self) -> usize {
        (0..self.width()).map(|at| self.entry_bytes(at)).sum()
    }

    /// Removes the entries from `at` on, and returns their separator and their node. `at` must be inside the node, and not 0.
    pub fn split_off(&mut self, at: usize) -> (Bytes, Self) {
        match self {
            Self::Leaf(items) => {
                let (left, right) = (items.key(at - 1), items.key(at));
                let common = left.iter().zip(right.iter()).take_while(|(a, b)| a == b).count();
                (Bytes::copy_from_slice(&right[..right.len().min(common + 1)]), Self::Leaf(items.split_off(at)))
            }
            Self::Inner { height, children } => {
                (children.get(at).separator.clone(), Self::Inner { height: *height, children: children.split_off(at) })
            }
        }
    }

    /// Appends the encoded node. All children must be stored.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.height());
        match self {
            Self::Leaf(items) => items.encode(out),
            Self::Inner { children, .. } => children.encode(out),
        }
    }

    /// Returns what [`Node::of_page`] would for the value of a page to which this node was encoded, without parsing it.
    #[must_use]
    pub fn in_encoding(&self, value: &Bytes) -> Self {
        let encoded = value.slice(size_of::<u64>() + 1..);
        match self {
            Self::Leaf(items) => Self::Leaf(items.in_encoding(encoded)),
            Self::Inner { height, children } => {
                Self::Inner { height: *height, children: children.in_encoding(encoded) }
            }
        }
    }

    /// Decodes a node. Its keys and values share the memory of `rest`.
    pub fn decode(mut rest: Bytes) -> Result<Self, Damaged> {
        match rest.try_get_u8().map_err(|_| Damaged)? {
            0 => Ok(Self::Leaf(Entries::decode(rest)?)),
            height @ 1..=HEIGHT_MAX if !rest.is_empty() => Ok(Self::Inner { height, children: Entries::decode(rest)? }),
            _ => Err(Damaged),
        }
    }

    /// Decodes the value of a page's row. Returns `None` if it holds another version.
    pub fn of_page(mut value: Bytes, version: PageVersion) -> Result<Option<Self>, Damaged> {
        if value.try_get_u64().map_err(|_| Damaged)? == version.stamp {
            Self::decode(value).map(Some)
        } else {
            Ok(None)
        }
    }
}

impl Child {
    /// Returns a child in memory. `number` is the page that it will replace.
    pub fn changed(separator: Bytes, number: Option<u64>, node: Node) -> Self {
        Self { separator, count: node.count(), link: Link::Changed { number, node: Box::new(node) } }
    }

    /// Splits a changed child into children of similar weight, about `weight_max` at most. The first keeps the page number. Each inner
    /// node keeps at least two entries, so that the height stays logarithmic with large separators.
    pub fn split(self, weight: impl Fn(&Node, usize) -> usize, weight_max: usize) -> Vec<Self> {
        let Link::Changed { number, mut node } = self.link else { return vec![self] };
        let total: usize = (0..node.width()).map(|at| weight(&node, at)).sum();
        if total <= weight_max {
            return vec![Self { link: Link::Changed { number, node }, ..self }];
        }
        let (target, width_min) = (total / total.div_ceil(weight_max).max(1), if node.height() == 0 { 1 } else { 2 });
        let (mut pieces, mut sum) = (Vec::new(), 0);
        for at in (width_min..node.width()).rev() {
            sum += weight(&node, at);
            let is_full = sum >= target || sum + weight(&node, at - 1) > weight_max;
            if is_full && node.width() - at >= width_min {
                let (separator, piece) = node.split_off(at);
                pieces.push(Self::changed(separator, None, piece));
                sum = 0;
            }
        }
        pieces.push(Self::changed(self.separator, number, *node));
        pieces.reverse();
        pieces
    }
}

/// Returns the common prefix of the rows that name the owners of trees. The id of the tree follows it, and the value is the owner's key.
pub fn owners_prefix() -> Vec<u8> {
    RedisRow::PageOwner.prefix().to_vec()
}

/// Returns the key of the row that names the owner of a tree.
pub fn owner_key(tree: u64) -> Bytes {
    [&owners_prefix()[..], &tree.to_be_bytes()].concat().into()
}

/// Returns the common prefix of the pages of a tree.
pub fn pages_prefix(tree: u64) -> Vec<u8> {
    [&RedisRow::Page.prefix()[..], &tree.to_be_bytes()].concat()
}

/// Returns the key of a page.
pub fn page_key(tree: u64, number: u64) -> Bytes {
    [&pages_prefix(tree)[..], &number.to_be_bytes()].concat().into()
}

/// Returns the tree whose owner a row names. Reverses [`owner_key`].
pub fn tree_of_owner(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.strip_prefix(&RedisRow::PageOwner.prefix())?.try_into().ok()?))
}

/// Returns the tree and the number of a page. Reverses [`page_key`].
pub fn page_of(key: &[u8]) -> Option<(u64, u64)> {
    let (tree, number) = key.strip_prefix(&RedisRow::Page.prefix())?.split_first_chunk()?;
    Some((u64::from_be_bytes(*tree), u64::from_be_bytes(number.try_into().ok()?)))
}

/// Returns the key of an empty row that exists while a tree is written in several batches. No page has its number.
pub fn load_marker_key(tree: u64) -> Bytes {
    page_key(tree, 0)
}

/// Returns a random id for the tree of `key`. With either hash function, the row of its owner is near that key; with
/// slots, its pages are, too. So they stay near when the rows are restored into the other kind of keyspace.
pub fn new_tree_id(key: &[u8]) -> u64 {
    let random_bits = u64::MAX >> SHARED_HASH_BITS;
    let random = platform::rng().random_range(1..random_bits - ATTEMPTS_MAX);
    search_near(owners_prefix(), key_hash(key), (HashFunction::Slots.hash(key) & !random_bits) | random)
}

/// Returns a random number other than 0 which, appended to `prefix`, gives a key whose hash is near `hash`.
pub fn number_near(prefix: Vec<u8>, hash: u64) -> u64 {
    search_near(prefix, hash, platform::rng().random_range(1..u64::MAX / 2))
}

fn search_near(mut prefix: Vec<u8>, hash: u64, mut number: u64) -> u64 {
    let at = prefix.len();
    prefix.resize(at + 8, 0);
    for _ in 0..ATTEMPTS_MAX {
        number += 1;
        prefix[at..].copy_from_slice(&number.to_be_bytes());
        if (key_hash(&prefix) ^ hash).leading_zeros() >= SHARED_HASH_BITS {
            break;
        }
    }
    number
}

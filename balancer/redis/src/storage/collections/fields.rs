//! The items of a hash or a set: a map from names to values. The values of a set are empty. Pure.

use crate::resp::reply::Reply;
use crate::storage::encoding::{Damaged, Items};
use crate::storage::tree::{self, Item, Pages, SCAN_BYTES, Tree};
use bytes::Bytes;
use indexmap::{IndexMap, IndexSet};
use shkv_client::collections::whole::NAME_HASH_BYTES;
use shkv_proto::hashing::key_hash;

/// Number of low bits that are 0 in the position at which a page of a scan ends. A client's cursor leaves them out.
pub(crate) const BUCKET_SHIFT: u32 = 23;

/// Names and values.
#[derive(Clone, Debug)]
pub(crate) enum Fields {
    /// In one row, in insertion order.
    Flat(IndexMap<Bytes, Bytes>),
    /// In a tree, in the order of [`hashed`].
    Paged(Tree),
}

/// Returns the position of a name in a scan. Its highest bit is 0, so that other keys of the tree can follow all names.
pub(crate) fn cursor_of(name: &[u8]) -> u64 {
    key_hash(name) >> (65 - 8 * NAME_HASH_BYTES)
}

/// Returns the first position after this one at which a page of a scan can end.
pub(crate) fn bucket_end(position: u64) -> u64 {
    ((position >> BUCKET_SHIFT) + 1) << BUCKET_SHIFT
}

/// Returns the smallest key in a tree whose name has this position in a scan.
fn key_at(cursor: u64) -> Vec<u8> {
    cursor.to_be_bytes()[8 - NAME_HASH_BYTES..].to_vec()
}

/// Returns the key of a name in a tree: the name's hash, then the name.
pub(crate) fn hashed(name: &[u8]) -> Bytes {
    let mut key = key_at(cursor_of(name));
    key.extend_from_slice(name);
    key.into()
}

/// Returns the name and the value of an item whose key is [`hashed`] after a prefix.
pub(crate) fn unhashed(Item { key, value }: Item, prefix_bytes: usize) -> (Bytes, Bytes) {
    (key.slice((prefix_bytes + NAME_HASH_BYTES).min(key.len())..), value)
}

/// Returns about `count` items from `cursor` on, and the next cursor, or 0 at the end. It scans the keys that are [`hashed`] after `prefix`,
/// among the first `length` items of the tree, and ends early once it has read `bytes`.
pub(crate) fn scan_tree(
    tree: &Tree,
    prefix: &[u8],
    length: usize,
    (cursor, count): (u64, usize),
    bytes: usize,
) -> Result<(Vec<(Bytes, Bytes)>, u64), Reply> {
    let rank = |cursor: u64| match cursor >> (8 * NAME_HASH_BYTES) {
        0 => tree.rank(&[prefix, &key_at(cursor)].concat()).map(|rank| rank.min(length)),
        _ => Ok(length),
    };
    let start = rank(cursor)?;
    let from = [prefix, &key_at(cursor)].concat();
    let mut items = tree.items(tree.indexes_within(&from, start..start.saturating_add(count).min(length), bytes)?)?;
    let next = items.last().map_or(0, |last| bucket_end(cursor_of(&unhashed(last.clone(), prefix.len()).0)));
    if start + items.len() < length {
        items.extend(tree.items(start + items.len()..rank(next)?)?); // names in the same bucket as the last one
    }
    let next = if start + items.len() < length { next } else { 0 };
    Ok((items.into_iter().map(|item| unhashed(item, prefix.len())).collect(), next))
}

impl Fields {
    /// Decodes a hash, or a set unless `has_values` is set.
    pub(crate) fn read(items: Option<Items<'_>>, has_values: bool) -> Result<Self, Damaged> {
        let mut fields = IndexMap::new();
        if let Some(mut items) = items {
            while let Some(name) = items.item()? {
                let value =
                    if has_values { items.expect_item().map(|value| items.share(value))? } else { Bytes::new() };
                fields.insert(items.share(name), value);
            }
        }
        Ok(Self::Flat(fields))
    }

    /// Returns the tree, after moving the items to one if necessary.
    pub(crate) fn make_tree(&mut self, pages: &Pages) -> &mut Tree {
        if let Self::Flat(fields) = self {
            let mut items: Vec<Item> =
                fields.drain(..).map(|(name, value)| Item { key: hashed(&name), value }).collect();
            items.sort_unstable_by(|a, b| a.key.cmp(&b.key));
            *self = Self::Paged(Tree::new(items, pages));
        }
        match self {
            Self::Paged(tree) => tree,
            Self::Flat(_) => unreachable!("the items were moved to a tree"),
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Flat(fields) => fields.len(),
            Self::Paged(tree) => tree.len(),
        }
    }

    pub(crate) fn get(&self, name: &[u8]) -> Result<Option<Bytes>, Reply> {
        match self {
            Self::Flat(fields) => Ok(fields.get(name).cloned()),
            Self::Paged(tree) => tree.get(&hashed(name)),
        }
    }

    pub(crate) fn get_many<'a>(&self, names: impl IntoIterator<Item = &'a Bytes>) -> Result<Vec<Option<Bytes>>, Reply> {
        tree::all(names.into_iter().map(|name| self.get(name)))
    }

    /// Sets the value of a name. Returns whether that has changed anything.
    pub(crate) fn set(&mut self, name: &Bytes, value: Bytes) -> Result<bool, Reply> {
        if self.get(name)?.as_ref() == Some(&value) {
            return Ok(false);
        }
        match self {
            Self::Flat(fields) => drop(fields.insert(name.clone(), value)),
            Self::Paged(tree) => drop(tree.insert(hashed(name), value)?),
        }
        Ok(true)
    }

    /// Removes names. Returns how many existed.
    pub(crate) fn remove(&mut self, names: &[Bytes]) -> Result<usize, Reply> {
        let before = self.len();
        match (&mut *self, names) {
            (Self::Flat(fields), [name]) => drop(fields.shift_remove(name)),
            (Self::Flat(fields), names) => {
                let names: IndexSet<&Bytes> = names.iter().collect();
                fields.retain(|name, _| !names.contains(name));
            }
            (Self::Paged(tree), names) => drop(tree::all(names.iter().map(|name| tree.remove(&hashed(name))))?),
        }
        Ok(before - self.len())
    }

    /// Returns all names with their values.
    pub(crate) fn all(&self) -> Result<Vec<(Bytes, Bytes)>, Reply> {
        match self {
            Self::Flat(fields) => Ok(fields.iter().map(|(name, value)| (name.clone(), value.clone())).collect()),
            Self::Paged(tree) => Ok(tree.items(0..usize::MAX)?.into_iter().map(|item| unhashed(item, 0)).collect()),
        }
    }

    /// Returns the names and values at some indexes.
    pub(crate) fn at(&self, indexes: Vec<usize>) -> Result<Vec<(Bytes, Bytes)>, Reply> {
        let found = tree::all(indexes.into_iter().map(|at| match self {
            Self::Flat(fields) => Ok(fields.get_index(at).map(|(name, value)| (name.clone(), value.clone()))),
            Self::Paged(tree) => Ok(tree.item(at)?.map(|item| unhashed(item, 0))),
        }))?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Returns a page of a scan and the next cursor. A collection in one row is one page.
    pub(crate) fn scan(&self, (cursor, count): (u64, usize)) -> Result<(Vec<(Bytes, Bytes)>, u64), Reply> {
        match self {
            Self::Flat(_) => Ok((self.all()?.into_iter().filter(|(name, _)| cursor_of(name) >= cursor).collect(), 0)),
            Self::Paged(tree) => scan_tree(tree, &[], tree.len(), (cursor, count), SCAN_BYTES),
        }
    }
}

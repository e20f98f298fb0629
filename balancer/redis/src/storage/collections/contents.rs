//! A decoded collection of any type, and its conversion from and to the value of its row. Pure.

use super::expiring::HashFields;
use super::fields::Fields;
use super::scores::Sorted;
use crate::resp::reply::{Reply, wrong_type};
use crate::storage::encoding::{Collection, CollectionType, Damaged, FLAT_BYTES_MAX, Items, tree_in};
use crate::storage::tree::{Item, Pages, Tree};
use bytes::Bytes;

/// The result of an operation on a collection.
pub(crate) struct OpResult<T = Reply> {
    pub(crate) reply: T,
    pub(crate) is_changed: bool,
}

impl<T> OpResult<T> {
    /// Returns the result of an operation that has not changed the collection.
    pub(crate) fn unchanged(reply: T) -> Self {
        Self { reply, is_changed: false }
    }

    /// Returns the result of an operation that may have changed the collection.
    pub(crate) fn changed(reply: T, is_changed: bool) -> Self {
        Self { reply, is_changed }
    }
}

impl OpResult {
    /// Returns the result of an operation that replies with the number of items that it has added or removed.
    pub(crate) fn count(count: usize) -> Self {
        Self { reply: Reply::Int(count as i64), is_changed: count > 0 }
    }
}

/// The items of a collection.
#[derive(Clone, Debug)]
pub(crate) enum Contents {
    Hash(HashFields),
    Set(Fields),
    Sorted(Sorted),
    List(Tree),
    /// A stream exists as long as the header of its tree is not empty.
    Stream(Tree),
}

impl Contents {
    /// Decodes the value of the row `key` at the time `now`. An absent row is an empty collection of type `kind`.
    pub(crate) fn of(
        key: &[u8],
        value: Option<&Bytes>,
        kind: CollectionType,
        pages: &Pages,
        now: u64,
    ) -> Result<Self, Reply> {
        let kind = value.map_or(Ok(kind), |value| CollectionType::of(value).ok_or_else(wrong_type))?;
        if let Some(root) = value.and_then(tree_in) {
            let tree = Tree::decode(key, root, pages)?;
            return Ok(match kind {
                CollectionType::Hash => Self::Hash(HashFields::decode(Fields::Paged(tree), pages, now)?),
                CollectionType::Set => Self::Set(Fields::Paged(tree)),
                CollectionType::SortedSet => Self::Sorted(tree.into()),
                CollectionType::List => Self::List(tree),
                CollectionType::Stream => Self::Stream(tree),
            });
        }
        let items = value.map(Items::of);
        Ok(match kind {
            CollectionType::Hash => Self::Hash(HashFields::decode(Fields::read(items, true)?, pages, now)?),
            CollectionType::Set => Self::Set(Fields::read(items, false)?),
            CollectionType::SortedSet => Self::Sorted(Sorted::read(value, pages)?),
            CollectionType::List => Self::List(read_list(items, pages)?),
            CollectionType::Stream => Self::Stream(Tree::new(vec![], pages)),
        })
    }

    pub(crate) fn kind(&self) -> CollectionType {
        match self {
            Self::Hash(_) => CollectionType::Hash,
            Self::Set(_) => CollectionType::Set,
            Self::Sorted(_) => CollectionType::SortedSet,
            Self::List(_) => CollectionType::List,
            Self::Stream(_) => CollectionType::Stream,
        }
    }

    /// Returns the number of items. For a stream, this includes the items of its consumer groups; for a hash, those of its expiries.
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Hash(HashFields { fields, .. }) | Self::Set(fields) => fields.len(),
            Self::Sorted(sorted) => sorted.len(),
            Self::List(tree) | Self::Stream(tree) => tree.len(),
        }
    }

    /// Returns whether the collection has a row.
    pub(crate) fn exists(&self) -> bool {
        match self {
            Self::Hash(hash) => hash.exists(),
            Self::Stream(tree) => !tree.header.is_empty(),
            Self::Set(_) | Self::Sorted(_) | Self::List(_) => self.len() > 0,
        }
    }

    /// Returns the tree, unless the collection is a flat hash, set or sorted set.
    pub(crate) fn tree(&mut self) -> Option<&mut Tree> {
        match self {
            Self::Hash(HashFields { fields: Fields::Flat(_), .. }) | Self::Set(Fields::Flat(_)) => None,
            Self::Hash(HashFields { fields: Fields::Paged(tree), .. })
            | Self::Set(Fields::Paged(tree))
            | Self::List(tree)
            | Self::Stream(tree) => Some(tree),
            Self::Sorted(sorted) => sorted.tree(),
        }
    }

    /// Returns a value with all items, however large: a flat collection, or a tree without pages. It is valid in any row.
    pub(crate) fn whole_value(&self) -> Result<Bytes, Reply> {
        let mut value = Collection::new(self.kind(), 0);
        match self {
            Self::Hash(hash) if hash.has_expiries() => {
                let copy = hash.copy()?;
                return match &copy.fields {
                    Fields::Paged(tree) if copy.has_expiries() => whole_tree(CollectionType::Hash, tree),
                    _ => Self::Hash(copy).whole_value(),
                };
            }
            Self::Hash(hash) => {
                for (name, field_value) in hash.fields.all()? {
                    value.item(&name);
                    value.item(&field_value);
                }
            }
            Self::Set(members) => members.all()?.iter().for_each(|(member, _)| value.item(member)),
            Self::Sorted(sorted) if let Some(value) = sorted.flat_value() => return Ok(value.clone()),
            Self::Sorted(sorted) => {
                sorted.all()?.iter().for_each(|(member, score)| value.scored(score.number(), member));
            }
            Self::List(list) => list.items(0..usize::MAX)?.iter().for_each(|item| value.item(&item.value)),
            Self::Stream(tree) => return whole_tree(CollectionType::Stream, tree),
        }
        Ok(value.into_value())
    }

    /// Returns the new value of the row `key`, and records the writes of pages in `pages`. The collection must not be used afterwards.
    pub(crate) fn store(mut self, key: &Bytes, pages: &Pages) -> Bytes {
        let kind = self.kind();
        let needs_tree = kind == CollectionType::Stream || matches!(&self, Self::Hash(hash) if hash.has_expiries());
        let may_be_flat = !needs_tree && self.len() <= FLAT_BYTES_MAX && self.tree().is_none_or(Tree::is_in_memory);
        if may_be_flat
            && let Ok(value) = self.whole_value()
            && value.len() <= FLAT_BYTES_MAX
        {
            return value;
        }
        let tree = match &mut self {
            Self::Hash(HashFields { fields, .. }) | Self::Set(fields) => fields.make_tree(pages),
            Self::Sorted(sorted) => sorted.make_tree(),
            Self::List(tree) | Self::Stream(tree) => tree,
        };
        let mut value = kind.tree_prefix();
        tree.store(key, &mut value);
        value.freeze()
    }
}

fn whole_tree(kind: CollectionType, tree: &Tree) -> Result<Bytes, Reply> {
    let mut value = kind.tree_prefix();
    tree.encode_whole(&mut value)?;
    Ok(value.freeze())
}

/// Decodes a flat list. An absent row is an empty list.
fn read_list(items: Option<Items<'_>>, pages: &Pages) -> Result<Tree, Damaged> {
    let mut list = Vec::new();
    if let Some(mut items) = items {
        while let Some(item) = items.item()? {
            list.push(Item { key: Bytes::new(), value: items.share(item) });
        }
    }
    Ok(Tree::new(list, pages))
}

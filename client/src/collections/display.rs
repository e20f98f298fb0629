//! The items of a collection, for people: the terminal and the console show them instead of its bytes. Pure.

use super::encoding::{CollectionType, Damaged, Items, take_item, tree_in};
use super::page::{Item, Node};
use super::whole::{EXPIRING_FIELD, NAME_HASH_BYTES, STREAM_ENTRY, scored_member};
use bytes::{Buf, Bytes};

/// The items of a collection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShownItems {
    pub kind: CollectionType,
    /// Number of all items.
    pub count: usize,
    /// The first items. Each has the field and the value of a hash, the member and the score of a sorted set, the id and
    /// the alternating fields and values of a stream, or only the item of a set or a list.
    pub items: Vec<Vec<Bytes>>,
}

impl ShownItems {
    /// Decodes up to `items_max` items of a [whole](super::whole) value, without the fields that have expired at
    /// `now_ms`. Returns `None` for a string, a damaged collection, and a root that refers to pages.
    #[must_use]
    pub fn of(value: &Bytes, items_max: usize, now_ms: u64) -> Option<Self> {
        let mut shown = Self { kind: CollectionType::of(value)?, count: 0, items: Vec::new() };
        let kind = shown.kind;
        let mut add = |cells: Vec<Bytes>| {
            shown.count += 1;
            if shown.items.len() < items_max {
                shown.items.push(cells);
            }
        };
        match tree_in(value) {
            Some(root) => read_tree(kind, root, now_ms, &mut add).ok()?,
            None => read_flat(kind, Items::of(value), &mut add).ok()?,
        }
        Some(shown)
    }

    /// Returns a text such as `Redis hash with 2 items`.
    #[must_use]
    pub fn summary(&self) -> String {
        format!("Redis {} with {} item{}", self.kind.name(), self.count, if self.count == 1 { "" } else { "s" })
    }
}

fn read_flat(kind: CollectionType, mut items: Items<'_>, add: &mut impl FnMut(Vec<Bytes>)) -> Result<(), Damaged> {
    if kind == CollectionType::SortedSet {
        while let Some((score, member)) = items.scored()? {
            add(vec![items.share(member), score.to_string().into()]);
        }
        return Ok(());
    }
    while let Some(item) = items.item()? {
        let value = (kind == CollectionType::Hash).then(|| items.expect_item()).transpose()?;
        add([item].into_iter().chain(value).map(|cell| items.share(cell)).collect());
    }
    Ok(())
}

fn read_tree(
    kind: CollectionType,
    mut root: Bytes,
    now_ms: u64,
    add: &mut impl FnMut(Vec<Bytes>),
) -> Result<(), Damaged> {
    root.try_get_u128().map_err(|_| Damaged)?; // the hash of the key, and the id
    take_item(&mut root)?; // the header
    let Node::Leaf(items) = Node::decode(root)? else { return Err(Damaged) };
    // A sorted set has each member twice.
    let skipped = if kind == CollectionType::SortedSet { items.len() / 2 } else { 0 };
    for item in items.iter().skip(skipped) {
        if let Some(cells) = cells_of(kind, &item, now_ms)? {
            add(cells);
        }
    }
    Ok(())
}

/// Returns the cells of an item of a tree; `None` if it has expired, or belongs to an index or a consumer group.
fn cells_of(kind: CollectionType, item: &Item, now_ms: u64) -> Result<Option<Vec<Bytes>>, Damaged> {
    let name_after = |bytes: usize| item.key.get(bytes..).map(|name| item.key.slice_ref(name)).ok_or(Damaged);
    let mut value = item.value.clone();
    Ok(match (kind, item.key.first().copied()) {
        (CollectionType::List, _) => Some(vec![value]),
        (CollectionType::Set, _) => Some(vec![name_after(NAME_HASH_BYTES)?]),
        (CollectionType::SortedSet, _) => {
            let (score, member) = scored_member(item).ok_or(Damaged)?;
            Some(vec![member, score.to_string().into()])
        }
        (CollectionType::Hash, Some(..EXPIRING_FIELD)) => Some(vec![name_after(NAME_HASH_BYTES)?, value]),
        (CollectionType::Hash, Some(EXPIRING_FIELD)) => {
            let expires = value.try_get_u64().map_err(|_| Damaged)?;
            let name = name_after(1 + NAME_HASH_BYTES)?;
            (expires > now_ms).then(|| vec![name, value])
        }
        (CollectionType::Stream, Some(STREAM_ENTRY)) => {
            let id = name_after(1)?.try_get_u128().map_err(|_| Damaged)?;
            let mut cells = vec![format!("{}-{}", id >> 64, id as u64).into()];
            while !value.is_empty() {
                cells.push(take_item(&mut value)?);
            }
            Some(cells)
        }
        (CollectionType::Hash | CollectionType::Stream, _) => None,
    })
}

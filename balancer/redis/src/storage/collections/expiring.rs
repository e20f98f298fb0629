//! The fields of a hash, with their expiries. Pure.
//!
//! A hash without expiries is stored like any [`Fields`]. Otherwise it is a tree of any size, with a [`Header`] and three ranges of keys:
//!
//! | key | value |
//! |---|---|
//! | the [`hashed`] name of a field without an expiry | its value |
//! | [`BY_NAME`], the hashed name of a field with an expiry | the expiry, the value |
//! | [`BY_EXPIRY`], the expiry, the name | empty |
//!
//! Expired fields are at the start of the last range, so one search counts them. They stay in the tree until [`HashFields::reclaim`].
//!
//! When the last field expires, the key must disappear for all protocols without a write. So its row is stored with the earlier of that time
//! and the key's expiry ([`stored_row`]), while commands work with the key's expiry ([`visible_row`]).

use super::fields::{Fields, cursor_of, hashed, scan_tree, unhashed};
use crate::resp::reply::Reply;
use crate::storage::encoding::{CollectionType, Damaged, tree_in};
use crate::storage::rows::Row;
use crate::storage::tree::{self, Item, Pages, Tree};
use bytes::{Buf, Bytes};
use shkv_client::collections::whole::EXPIRING_FIELD as BY_NAME;
use shkv_proto::message::NEVER;

/// Start of the keys that are sorted by expiry.
const BY_EXPIRY: u8 = 0xff;
/// Number of expired fields per live one above which it is cheaper to look up each live field than to read all of them.
const SPARSE_RATIO: usize = 16;

/// The value and the expiry of a field.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Field {
    /// The value.
    pub value: Bytes,
    /// Expiry in milliseconds since 1970, or [`NEVER`].
    pub expires: u64,
}

/// The header of the tree: four numbers of 8 bytes, big-endian. It is empty if no field has an expiry.
#[derive(Clone, Copy, Debug)]
struct Header {
    /// Number of fields with an expiry, including expired ones.
    count: usize,
    /// Earliest expiry of a field.
    first: u64,
    /// Latest expiry of a field; [`NEVER`] if a field has none.
    last: u64,
    /// Expiry of the key if it is later than `last`. Otherwise the row has the key's expiry.
    key_expires: u64,
}

impl Header {
    const EMPTY: Self = Self { count: 0, first: NEVER, last: NEVER, key_expires: 0 };
    const BYTES: usize = 32;

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        (bytes.len() == Self::BYTES).then(|| Self {
            count: bytes.get_u64() as usize,
            first: bytes.get_u64(),
            last: bytes.get_u64(),
            key_expires: bytes.get_u64(),
        })
    }

    fn encode(self) -> Vec<u8> {
        [self.count as u64, self.first, self.last, self.key_expires].map(u64::to_be_bytes).concat()
    }

    /// Returns the header in the value of a row, and its offset.
    fn in_value(value: &Bytes) -> Option<(Self, usize)> {
        let root = tree_in(value).filter(|_| CollectionType::of(value) == Some(CollectionType::Hash))?;
        let range = Tree::header_in(&root)?;
        Some((Self::decode(&root[range.clone()])?, value.len() - root.len() + range.start))
    }
}

/// Returns the earliest expiry of a field if a value is a hash with such fields.
#[must_use]
pub fn first_field_expiry(value: &Bytes) -> Option<u64> {
    shkv_proto::field_expiry::first_field_expiry(value)
}

/// Returns the time at which a value expires as a whole, if it is a hash in which all fields expire.
#[must_use]
pub fn last_field_expiry(value: &Bytes) -> Option<u64> {
    Header::in_value(value).map(|(header, _)| header.last).filter(|last| *last != NEVER)
}

/// Converts a row that has the expiry of its key to the form in which it is stored.
pub(crate) fn stored_row(row: Row) -> Row {
    let Some((header, at)) = Header::in_value(&row.value) else { return row };
    let mut value = row.value.to_vec();
    value[at..at + Header::BYTES].copy_from_slice(&Header { key_expires: row.expires, ..header }.encode());
    Row { value: value.into(), expires: row.expires.min(header.last) }
}

/// Reverses [`stored_row`].
pub(crate) fn visible_row(row: Row) -> Row {
    match Header::in_value(&row.value) {
        Some((header, _)) if header.key_expires > header.last => Row { expires: header.key_expires, ..row },
        _ => row,
    }
}

fn name_key(name: &[u8]) -> Bytes {
    [&[BY_NAME], &hashed(name)[..]].concat().into()
}

fn expiry_key(expires: u64, name: &[u8]) -> Bytes {
    [&[BY_EXPIRY], &expires.to_be_bytes()[..], name].concat().into()
}

/// Reverses [`expiry_key`].
fn expiry_and_name(Item { mut key, .. }: Item) -> Result<(u64, Bytes), Damaged> {
    Ok((key.try_get_u8().and_then(|_| key.try_get_u64()).map_err(|_| Damaged)?, key))
}

/// Decodes the value of a [`name_key`].
fn field_in(mut value: Bytes) -> Result<Field, Damaged> {
    Ok(Field { expires: value.try_get_u64().map_err(|_| Damaged)?, value })
}

/// A hash at one moment. Its methods ignore expired fields.
///
/// # Invariants
/// * If `header.count` is not 0, `fields` is a tree that has two items for each field with an expiry.
/// * `header` matches the items after [`HashFields::finish`], which must follow each change.
#[derive(Clone, Debug)]
pub(crate) struct HashFields {
    /// Its own methods see the fields without an expiry, but count all items.
    pub(crate) fields: Fields,
    header: Header,
    pages: Pages,
    now: u64,
}

impl HashFields {
    pub(crate) fn decode(fields: Fields, pages: &Pages, now: u64) -> Result<Self, Damaged> {
        let header = match &fields {
            Fields::Paged(tree) if !tree.header.is_empty() => {
                Header::decode(&tree.header).filter(|header| header.count <= tree.len() / 2).ok_or(Damaged)?
            }
            _ => Header::EMPTY,
        };
        Ok(Self { fields, header, pages: pages.clone(), now })
    }

    /// Creates a hash in memory.
    pub(crate) fn new(fields: Vec<(Bytes, Field)>, pages: &Pages, now: u64) -> Result<Self, Reply> {
        let mut hash = Self::decode(Fields::Flat(Default::default()), pages, now)?;
        for (name, field) in fields {
            hash.set(&name, field)?;
        }
        hash.finish()?;
        Ok(hash)
    }

    /// Returns a copy in memory without the expired fields.
    pub(crate) fn copy(&self) -> Result<Self, Reply> {
        Self::new(self.all()?, &self.pages, self.now)
    }

    pub(crate) fn now(&self) -> u64 {
        self.now
    }

    /// Returns whether a stored field has an expiry.
    pub(crate) fn has_expiries(&self) -> bool {
        self.header.count > 0
    }

    /// Returns whether a field exists. It needs no pages.
    pub(crate) fn exists(&self) -> bool {
        self.fields.len() > 0 && self.header.last > self.now
    }

    /// Returns the number of fields.
    pub(crate) fn count(&self) -> Result<usize, Reply> {
        Ok(self.lasting_count() + self.header.count - self.expired_count()?)
    }

    pub(crate) fn field(&self, name: &[u8]) -> Result<Option<Field>, Reply> {
        Ok(self.stored_field(name)?.filter(|field| field.expires > self.now))
    }

    pub(crate) fn get(&self, name: &[u8]) -> Result<Option<Bytes>, Reply> {
        Ok(self.field(name)?.map(|field| field.value))
    }

    /// Sets a field, or removes it if its expiry has passed. Returns the previous field.
    pub(crate) fn set(&mut self, name: &Bytes, field: Field) -> Result<Option<Field>, Reply> {
        let (before, Field { value, expires }) = (self.stored_field(name)?, field);
        if let Some(before) = before.as_ref().filter(|before| before.expires != expires) {
            self.remove_stored(name, before.expires)?;
        }
        if expires == NEVER {
            self.fields.set(name, value)?;
        } else if expires > self.now {
            let tree = self.fields.make_tree(&self.pages);
            tree.prefetch([name_key(name), expiry_key(expires, name)])?;
            if tree.insert(name_key(name), [&expires.to_be_bytes()[..], &value].concat().into())?.is_none() {
                tree.insert(expiry_key(expires, name), Bytes::new())?;
                self.header.count += 1;
            }
        }
        Ok(before.filter(|before| before.expires > self.now))
    }

    /// Removes fields. Returns how many existed.
    pub(crate) fn remove(&mut self, names: &[Bytes]) -> Result<usize, Reply> {
        if !self.has_expiries() {
            return self.fields.remove(names);
        }
        let removed = names.iter().map(|name| match self.field(name)? {
            Some(field) => self.remove_stored(name, field.expires).map(|()| 1),
            None => Ok(0),
        });
        Ok(tree::all(removed)?.into_iter().sum())
    }

    /// Returns all fields with their names.
    pub(crate) fn all(&self) -> Result<Vec<(Bytes, Field)>, Reply> {
        let Some(tree) = self.tree() else { return Ok(self.fields.all()?.into_iter().map(lasting).collect()) };
        let (start, count, expired) = (self.lasting_count(), self.header.count, self.expired_count()?);
        let is_sparse = expired > (count - expired) * SPARSE_RATIO;
        let mut items = tree.items(0..if is_sparse { start } else { start + count })?.into_iter();
        let mut all: Vec<_> = items.by_ref().take(start).map(|item| lasting(unhashed(item, 0))).collect();
        all.extend(self.unexpired(items.map(|item| unhashed(item, 1)))?);
        if is_sparse {
            all.extend(self.at((start..start + count - expired).collect())?);
        }
        Ok(all)
    }

    /// Returns the fields at some indexes below [`HashFields::count`].
    pub(crate) fn at(&self, indexes: Vec<usize>) -> Result<Vec<(Bytes, Field)>, Reply> {
        let Some(tree) = self.tree() else { return Ok(self.fields.at(indexes)?.into_iter().map(lasting).collect()) };
        let (start, skipped) = (self.lasting_count(), self.header.count + self.expired_count()?);
        tree::all(indexes.into_iter().map(|at| {
            if at < start {
                return Ok(lasting(unhashed(tree.item(at)?.ok_or(Damaged)?, 0)));
            }
            let (_, name) = expiry_and_name(tree.item(at + skipped)?.ok_or(Damaged)?)?;
            let field = field_in(tree.get(&name_key(&name))?.ok_or(Damaged)?)?;
            Ok((name, field))
        }))
    }

    /// Returns a page of a scan and the next cursor. A cursor is a position in both ranges of names, so a scan also finds a field that moves
    /// from one to the other.
    pub(crate) fn scan(&self, page: (u64, usize)) -> Result<(Vec<(Bytes, Field)>, u64), Reply> {
        let Some(tree) = self.tree() else {
            return self.fields.scan(page).map(|(found, next)| (found.into_iter().map(lasting).collect(), next));
        };
        let has_both_ranges = self.lasting_count() > 0 && self.header.count > 0;
        let bytes = if has_both_ranges { tree::SCAN_BYTES / 2 } else { tree::SCAN_BYTES };
        let first = scan_tree(tree, &[], self.lasting_count(), page, bytes);
        let second = scan_tree(tree, &[BY_NAME], self.lasting_count() + self.header.count, page, bytes);
        let (first, second) = (first?, second?);
        let next = [first.1, second.1].into_iter().filter(|next| *next != 0).min();
        let found = first.0.into_iter().map(lasting).chain(self.unexpired(second.0.into_iter())?);
        Ok((found.filter(|(name, _)| next.is_none_or(|next| cursor_of(name) < next)).collect(), next.unwrap_or(0)))
    }

    /// Removes up to `count_max` expired fields from the tree. Returns their number.
    pub(crate) fn reclaim(&mut self, count_max: usize) -> Result<usize, Reply> {
        let (start, count) = (self.lasting_count() + self.header.count, self.expired_count()?.min(count_max));
        let Some(tree) = self.tree() else { return Ok(0) };
        let expired: Result<Vec<_>, _> = tree.items(start..start + count)?.into_iter().map(expiry_and_name).collect();
        tree::all(expired?.iter().map(|(expires, name)| self.remove_stored(name, *expires)))?;
        Ok(count)
    }

    /// Updates the header after a change. A hash without pages also loses its expired fields; the others are left to [`crate::executor::sweep`].
    pub(crate) fn finish(&mut self) -> Result<(), Reply> {
        if self.tree().is_some_and(|tree| !tree.has_pages()) {
            self.reclaim(usize::MAX)?;
        }
        let (count, lasting_count) = (self.header.count, self.lasting_count());
        let Fields::Paged(tree) = &mut self.fields else { return Ok(()) };
        if count == 0 {
            (self.header, tree.header) = (Header::EMPTY, Bytes::new());
            return Ok(());
        }
        let expiry = |at: usize| Ok::<_, Reply>(expiry_and_name(tree.item(at)?.ok_or(Damaged)?)?.0);
        let last = if lasting_count > 0 { Ok(NEVER) } else { expiry(2 * count - 1) };
        self.header = Header { count, first: expiry(lasting_count + count)?, last: last?, key_expires: 0 };
        tree.header = self.header.encode().into();
        Ok(())
    }

    /// Returns the tree if a field has an expiry.
    fn tree(&self) -> Option<&Tree> {
        match &self.fields {
            Fields::Paged(tree) => self.has_expiries().then_some(tree),
            Fields::Flat(_) => None,
        }
    }

    /// Returns the number of fields without an expiry.
    fn lasting_count(&self) -> usize {
        self.fields.len().saturating_sub(2 * self.header.count)
    }

    fn expired_count(&self) -> Result<usize, Reply> {
        let Some(tree) = self.tree().filter(|_| self.header.first <= self.now) else { return Ok(0) };
        let rank = tree.rank(&expiry_key(self.now + 1, b""))?;
        Ok(rank.saturating_sub(self.lasting_count() + self.header.count).min(self.header.count))
    }

    /// Returns a field, even if it has expired.
    fn stored_field(&self, name: &[u8]) -> Result<Option<Field>, Reply> {
        let expiring = self.tree().map_or(Ok(None), |tree| tree.get(&name_key(name)));
        match self.fields.get(name)? {
            Some(value) => Ok(Some(Field { value, expires: NEVER })),
            None => Ok(expiring?.map(field_in).transpose()?),
        }
    }

    fn remove_stored(&mut self, name: &Bytes, expires: u64) -> Result<(), Reply> {
        if expires == NEVER {
            return self.fields.remove(std::slice::from_ref(name)).map(drop);
        }
        let (tree, keys) = (self.fields.make_tree(&self.pages), [name_key(name), expiry_key(expires, name)]);
        tree.prefetch(&keys)?;
        tree::all(keys.iter().map(|key| tree.remove(key)))?;
        self.header.count = self.header.count.saturating_sub(1);
        Ok(())
    }

    /// Decodes names with the values of their [`name_key`], and drops the expired fields.
    fn unexpired(&self, items: impl Iterator<Item = (Bytes, Bytes)>) -> Result<Vec<(Bytes, Field)>, Damaged> {
        let fields = items.map(|(name, value)| field_in(value).map(|field| (name, field)));
        fields.filter(|item| !matches!(item, Ok((_, field)) if field.expires <= self.now)).collect()
    }
}

fn lasting((name, value): (Bytes, Bytes)) -> (Bytes, Field) {
    (name, Field { value, expires: NEVER })
}

//! The entries of a node, which stay encoded until they are changed. So a write of one item copies the other bytes of
//! its page, and neither decodes nor encodes them. Pure.

use super::encoding::{Damaged, take_varint};
use bytes::{BufMut, Bytes, BytesMut};
use std::borrow::Cow;
use std::ops::Range;

/// An entry of a node. Its encoding starts with its key, prefixed with the length.
pub trait Entry: Clone {
    /// Returns the key, or the separator.
    fn key(&self) -> &[u8];

    /// Returns the number of items in or below it.
    fn count(&self) -> usize;

    /// Returns the size of its encoding.
    fn bytes(&self) -> usize;

    /// Appends its encoding.
    fn encode(&self, out: &mut BytesMut);

    /// Removes an encoded entry, and returns its count.
    fn skip(rest: &mut &[u8]) -> Result<usize, Damaged>;

    /// Decodes what [`Entry::skip`] has accepted.
    fn decode(encoded: Bytes) -> Result<Self, Damaged>;
}

/// A sequence of entries.
#[derive(Clone, Debug)]
pub struct Entries<T> {
    /// The entries from which it was decoded.
    encoded: Bytes,
    slots: Vec<Slot<T>>,
}

#[derive(Clone, Debug)]
enum Slot<T> {
    /// A valid entry in [`Entries::encoded`].
    Encoded {
        start: u32,
        end: u32,
        count: usize,
    },
    Decoded(Box<T>),
}

/// Removes and returns what `put_item` has appended.
#[inline]
pub(super) fn skip_item<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Damaged> {
    let length = usize::try_from(take_varint(rest)?).map_err(|_| Damaged)?;
    rest.split_off(..length).ok_or(Damaged)
}

impl<T: Entry> Entries<T> {
    /// Memory of an entry that is still encoded, besides its encoding.
    pub const SLOT_BYTES: usize = size_of::<Slot<T>>();

    /// Checks encoded entries, and finds their positions.
    pub fn decode(encoded: Bytes) -> Result<Self, Damaged> {
        let length = u32::try_from(encoded.len()).map_err(|_| Damaged)?;
        let mut slots = Vec::new();
        let mut rest = &encoded[..];
        while !rest.is_empty() {
            let start = length - rest.len() as u32;
            let count = T::skip(&mut rest)?;
            slots.push(Slot::Encoded { start, end: length - rest.len() as u32, count });
        }
        Ok(Self { encoded, slots })
    }

    /// Returns the same entries in what [`Entries::encode`] has appended for them.
    #[must_use]
    pub fn in_encoding(&self, encoded: Bytes) -> Self {
        let mut end = 0;
        let slot = |(at, count)| {
            let start = end;
            end += self.bytes(at) as u32;
            Slot::Encoded { start, end, count }
        };
        let slots = self.counts().enumerate().map(slot).collect();
        debug_assert_eq!(end as usize, encoded.len());
        Self { encoded, slots }
    }

    /// Appends the encoded entries.
    pub fn encode(&self, out: &mut BytesMut) {
        // Entries that are still adjacent are copied together.
        let mut adjacent = 0..0;
        for slot in &self.slots {
            match slot {
                Slot::Encoded { start, end, .. } if *start as usize == adjacent.end => adjacent.end = *end as usize,
                Slot::Encoded { start, end, .. } => {
                    out.put_slice(&self.encoded[std::mem::replace(&mut adjacent, *start as usize..*end as usize)]);
                }
                Slot::Decoded(entry) => {
                    out.put_slice(&self.encoded[std::mem::take(&mut adjacent)]);
                    entry.encode(out);
                }
            }
        }
        out.put_slice(&self.encoded[adjacent]);
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns the key of an entry.
    pub fn key(&self, at: usize) -> &[u8] {
        self.key_of(&self.slots[at])
    }

    fn key_of<'a>(&'a self, slot: &'a Slot<T>) -> &'a [u8] {
        match slot {
            Slot::Encoded { start, .. } => skip_item(&mut &self.encoded[*start as usize..]).expect("it was checked"),
            Slot::Decoded(entry) => entry.key(),
        }
    }

    /// Returns the first position from `from` on whose key is not `is_before`. These keys must be sorted.
    pub fn partition_point(&self, from: usize, is_before: impl Fn(&[u8]) -> bool) -> usize {
        from + self.slots[from..].partition_point(|slot| is_before(self.key_of(slot)))
    }

    /// Returns the position of a key among sorted ones, or where it belongs.
    pub fn search(&self, key: &[u8]) -> Result<usize, usize> {
        self.slots.binary_search_by(|slot| self.key_of(slot).cmp(key))
    }

    /// Returns the [count](Entry::count) of each entry.
    pub fn counts(&self) -> impl Iterator<Item = usize> {
        self.slots.iter().map(|slot| match slot {
            Slot::Encoded { count, .. } => *count,
            Slot::Decoded(entry) => entry.count(),
        })
    }

    /// Returns the size of an entry's encoding.
    pub fn bytes(&self, at: usize) -> usize {
        match &self.slots[at] {
            Slot::Encoded { start, end, .. } => (end - start) as usize,
            Slot::Decoded(entry) => entry.bytes(),
        }
    }

    /// Returns an entry. It shares the memory of the encoding.
    pub fn get(&self, at: usize) -> Cow<'_, T> {
        match &self.slots[at] {
            Slot::Encoded { start, end, .. } => {
                Cow::Owned(T::decode(self.encoded.slice(*start as usize..*end as usize)).expect("it was checked"))
            }
            Slot::Decoded(entry) => Cow::Borrowed(entry),
        }
    }

    /// Returns all entries in order.
    pub fn iter(&self) -> impl Iterator<Item = Cow<'_, T>> {
        (0..self.len()).map(|at| self.get(at))
    }

    /// Returns an entry for a change.
    pub fn get_mut(&mut self, at: usize) -> &mut T {
        if let Cow::Owned(entry) = self.get(at) {
            self.slots[at] = Slot::Decoded(Box::new(entry));
        }
        self.changed_mut(at).expect("it was decoded above")
    }

    /// Returns an entry if it is new, or was returned by [`Entries::get_mut`].
    pub fn changed_mut(&mut self, at: usize) -> Option<&mut T> {
        match &mut self.slots[at] {
            Slot::Encoded { .. } => None,
            Slot::Decoded(entry) => Some(entry),
        }
    }

    /// Inserts an entry before a position.
    pub fn insert(&mut self, at: usize, entry: T) {
        self.slots.insert(at, Slot::Decoded(Box::new(entry)));
    }

    /// Removes the entries at some positions.
    pub fn remove(&mut self, positions: Range<usize>) {
        self.slots.drain(positions);
    }

    /// Replaces an entry by those that `replace` returns for it. Returns their number.
    pub fn replace(&mut self, at: usize, replace: impl FnOnce(T) -> Vec<T>) -> usize {
        self.get_mut(at);
        let placeholder = Slot::Encoded { start: 0, end: 0, count: 0 };
        let Slot::Decoded(entry) = std::mem::replace(&mut self.slots[at], placeholder) else {
            unreachable!("it was decoded above")
        };
        let entries = replace(*entry);
        let count = entries.len();
        self.slots.splice(at..=at, entries.into_iter().map(|entry| Slot::Decoded(Box::new(entry))));
        count
    }

    /// Removes and returns the entries from a position on.
    pub fn split_off(&mut self, at: usize) -> Self {
        Self { encoded: self.encoded.clone(), slots: self.slots.split_off(at) }
    }
}

impl<T> From<Vec<T>> for Entries<T> {
    fn from(entries: Vec<T>) -> Self {
        Self { encoded: Bytes::new(), slots: entries.into_iter().map(|entry| Slot::Decoded(Box::new(entry))).collect() }
    }
}

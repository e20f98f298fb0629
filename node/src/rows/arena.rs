//! Storage for the rows of a memtable. Pure.
//!
//! A row is one contiguous piece of memory, so that reading it costs one cache miss, and many rows need few allocations. Rows never move. A
//! value that is large, or outgrows the space reserved for it, is stored separately.

use crate::rows::chunk::Chunk;
use bytes::Bytes;
use shkv_proto::message::NEVER;
use std::ops::Deref;

/// Capacity of a chunk, in bytes.
const CHUNK_BYTES: usize = if cfg!(debug_assertions) { 16 << 10 } else { 256 << 10 };
/// Alignment of rows, in bytes.
const UNIT: usize = 8;
const UNITS_PER_CHUNK: u32 = (CHUNK_BYTES / UNIT) as u32;
/// Bytes of a row before its key: version u64, key length u16, value capacity u16, value word u32.
const FIXED_BYTES: usize = 16;
/// Values up to this size are stored next to their keys.
const INLINE_BYTES_MAX: usize = 1 << 10;
/// Values of at least this size share the memory of their log entry. Smaller values are copied, so that they do not keep the whole entry in
/// memory.
const SHARE_BYTES_MIN: usize = 64 << 10;
/// Estimated overhead of a value that is stored separately, in bytes.
const SEPARATE_BYTES: usize = size_of::<Bytes>() + 16;
/// Bytes that a processor fetches from memory at once.
const CACHE_LINE_BYTES: usize = 64;

/// The two highest bits of the value word are the kind of the row. The other bits are the length of an inline value, or the index of a
/// separate value.
const KIND_MASK: u32 = 0b11 << 30;
const TOMBSTONE: u32 = 0b00 << 30;
const INLINE: u32 = 0b01 << 30;
const SEPARATE: u32 = 0b10 << 30;

/// Flag in a row's version: the row expires, and its expiry time is stored before its value. Rows that never expire take no space for it.
const EXPIRES_FLAG: u64 = 1 << 63;
/// Size of the expiry time, in bytes.
const EXPIRY_BYTES: usize = 8;

/// Position of a row in an [`Arena`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct RowOffset(u32);

impl RowOffset {
    /// Greater than the offset of any row.
    pub const MAX: Self = Self(u32::MAX);

    fn new(chunk: usize, offset: usize) -> Self {
        Self(chunk as u32 * UNITS_PER_CHUNK + (offset / UNIT) as u32) // overflows at 32 GiB; rows are flushed long before
    }

    fn split(self) -> (usize, usize) {
        ((self.0 / UNITS_PER_CHUNK) as usize, (self.0 % UNITS_PER_CHUNK) as usize * UNIT)
    }
}

/// A row of a memtable.
#[derive(Clone, Copy, Debug)]
pub struct Row<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value of the key, or a tombstone.
    pub slot: Slot<'a>,
}

/// The state of a key in a memtable.
#[derive(Clone, Copy, Debug)]
pub enum Slot<'a> {
    /// A row.
    Live {
        /// Revision of the write.
        version: u64,
        /// Expiry time in milliseconds since 1970, or [`NEVER`].
        expires: u64,
        /// The value.
        value: Value<'a>,
    },
    /// The row was deleted. Hides older rows with the same key, in other memtables and in redb.
    Tombstone,
}

impl Slot<'_> {
    /// Returns the slot as readers see it at the shard clock `now`: a tombstone if the row has expired.
    #[must_use]
    pub fn visible_at(self, now: u64) -> Self {
        match self {
            Self::Live { expires, .. } if expires <= now => Self::Tombstone,
            slot => slot,
        }
    }

    /// Returns the length of the value in bytes; 0 for a tombstone.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        match self {
            Self::Live { value, .. } => value.len(),
            Self::Tombstone => 0,
        }
    }
}

/// A borrowed value.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    /// Stored next to its key.
    Inline(&'a [u8]),
    /// Stored separately.
    Separate(&'a Bytes),
    /// Stored separately, after the expiry time of its row.
    SeparateExpiring(&'a Bytes),
}

impl Value<'_> {
    /// Returns the value as owned bytes: a copy of an inline value, a reference to the shared memory of a separate one.
    #[must_use]
    pub fn to_bytes(self) -> Bytes {
        match self {
            Self::Inline(value) => Bytes::copy_from_slice(value),
            Self::Separate(value) => value.clone(),
            Self::SeparateExpiring(stored) => stored.slice(EXPIRY_BYTES..),
        }
    }
}

impl Deref for Value<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Inline(value) => value,
            Self::Separate(value) => value,
            Self::SeparateExpiring(stored) => &stored[EXPIRY_BYTES..],
        }
    }
}

/// Encodes the version, expiry time and value of an expiring row for [`Arena::add`] and [`Arena::set`].
#[must_use]
pub fn with_expiry(version: u64, expires: u64, value: &[u8]) -> (u64, Vec<u8>) {
    debug_assert_eq!(version & EXPIRES_FLAG, 0, "version {version} is out of range");
    (version | EXPIRES_FLAG, [&expires.to_le_bytes(), value].concat())
}

/// Append-only storage of rows.
///
/// # Invariants
/// * Rows are aligned to [`UNIT`] and do not cross chunks.
/// * A row is overwritten in place and never removed, so offsets stay valid.
/// * Each element of `separate` belongs to exactly one row, or is empty and listed in `unused_separate`.
#[derive(Default, Debug)]
#[cfg_attr(test, derive(PartialEq))]
pub struct Arena {
    /// The first chunk grows with its rows, so that small tables take little memory.
    first: Vec<u8>,
    others: Vec<Chunk>,
    separate: Vec<Bytes>,
    /// Indexes of unused elements of `separate`.
    unused_separate: Vec<u32>,
    bytes: usize,
}

impl Arena {
    /// Returns the estimated memory use of the rows, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn rows(&self, chunk: usize) -> &[u8] {
        if chunk == 0 { &self.first } else { &self.others[chunk - 1] }
    }

    /// Appends a row with the version and value in `live`, or a tombstone if `live` is `None`. `share` returns the same value as a slice of
    /// its log entry; it is called only for large values.
    pub fn add(&mut self, key: &[u8], live: Option<(u64, &[u8])>, share: impl FnOnce() -> Bytes) -> RowOffset {
        debug_assert!(u16::try_from(key.len()).is_ok(), "a key has {} bytes", key.len());
        let (version, value) = live.filter(|(_, value)| value.len() <= INLINE_BYTES_MAX).unwrap_or((0, &[]));
        let bytes = (FIXED_BYTES + key.len() + value.len()).next_multiple_of(UNIT);
        let free_bytes = CHUNK_BYTES - self.rows(self.others.len()).len();
        if bytes > free_bytes {
            self.others.push(Chunk::new(CHUNK_BYTES));
        }
        let number = self.others.len();
        let at = RowOffset::new(number, self.rows(number).len());
        let value_word = live.map_or(TOMBSTONE, |_| INLINE | value.len() as u32);
        let mut fixed = [0; FIXED_BYTES];
        fixed[..8].copy_from_slice(&version.to_le_bytes());
        fixed[8..10].copy_from_slice(&(key.len() as u16).to_le_bytes()); // keys have at most 4 KiB
        fixed[10..12].copy_from_slice(&((bytes - FIXED_BYTES - key.len()) as u16).to_le_bytes());
        fixed[12..].copy_from_slice(&value_word.to_le_bytes());
        let rest = bytes - FIXED_BYTES - key.len() - value.len();
        for part in [&fixed, key, value, &[0; UNIT][..rest]] {
            match self.others.last_mut() {
                None => self.first.extend_from_slice(part),
                Some(chunk) => chunk.push(part),
            }
        }
        self.bytes += bytes;
        debug_assert!(
            self.rows(number).len().is_multiple_of(UNIT),
            "chunk {number} ends at {}",
            self.rows(number).len()
        );
        debug_assert!(self.rows(number).len() <= CHUNK_BYTES, "chunk {number} has {} bytes", self.rows(number).len());
        if live.is_some_and(|(_, value)| value.len() > INLINE_BYTES_MAX) {
            self.set(at, live, share);
        }
        at
    }

    /// Overwrites a row, or turns it into a tombstone if `live` is `None`. See [`Arena::add`] for `live` and `share`.
    pub fn set(&mut self, at: RowOffset, live: Option<(u64, &[u8])>, share: impl FnOnce() -> Bytes) {
        let head = self.head(at);
        let before = (head.kind() == SEPARATE).then_some(head.number());
        let value_word = match live {
            Some((_, value)) if value.len() > head.value_capacity => {
                let length = value.len();
                let value = if length >= SHARE_BYTES_MIN { share() } else { Bytes::copy_from_slice(value) };
                debug_assert_eq!(value.len(), length, "`share` returned a value of another length");
                SEPARATE | self.put_separate(before, value)
            }
            _ => {
                if let Some(number) = before {
                    self.drop_separate(number);
                }
                live.map_or(TOMBSTONE, |(_, value)| INLINE | value.len() as u32)
            }
        };
        let (chunk, offset) = at.split();
        let rows = if chunk == 0 { &mut self.first[..] } else { &mut self.others[chunk - 1] };
        let row = &mut rows[offset..];
        row[..8].copy_from_slice(&live.map_or(0, |(version, _)| version).to_le_bytes());
        row[12..FIXED_BYTES].copy_from_slice(&value_word.to_le_bytes());
        if let Some((_, value)) = live.filter(|_| value_word & KIND_MASK == INLINE) {
            row[FIXED_BYTES + head.key_bytes..][..value.len()].copy_from_slice(value);
        }
    }

    /// Sets the version of a tombstone.
    pub fn set_tombstone_version(&mut self, at: RowOffset, version: u64) {
        let (chunk, offset) = at.split();
        let rows = if chunk == 0 { &mut self.first[..] } else { &mut self.others[chunk - 1] };
        rows[offset..][..8].copy_from_slice(&version.to_le_bytes());
    }

    /// Returns the version of a row or tombstone.
    #[must_use]
    pub fn version(&self, at: RowOffset) -> u64 {
        self.head(at).version & !EXPIRES_FLAG
    }

    /// Appends a row or tombstone of another arena, without its key.
    pub fn add_copy(&mut self, slot: Slot<'_>) -> RowOffset {
        match slot {
            Slot::Live { version, expires: NEVER, value } => {
                self.add(&[], Some((version, &value)), || value.to_bytes())
            }
            Slot::Live { version, expires, value } => {
                let (version, stored) = with_expiry(version, expires, &value);
                self.add(&[], Some((version, &stored)), || Bytes::copy_from_slice(&stored))
            }
            Slot::Tombstone => self.add(&[], None, Bytes::new),
        }
    }

    fn put_separate(&mut self, before: Option<u32>, value: Bytes) -> u32 {
        if let Some(number) = before {
            self.drop_separate(number);
        }
        self.bytes += SEPARATE_BYTES + value.len();
        match self.unused_separate.pop() {
            Some(number) => {
                debug_assert!(self.separate[number as usize].is_empty(), "separate value {number} is in use");
                self.separate[number as usize] = value;
                number
            }
            None => {
                self.separate.push(value);
                self.separate.len() as u32 - 1
            }
        }
    }

    fn drop_separate(&mut self, number: u32) {
        debug_assert!(!self.separate[number as usize].is_empty(), "separate value {number} is dropped twice");
        self.bytes -= SEPARATE_BYTES + std::mem::take(&mut self.separate[number as usize]).len();
        self.unused_separate.push(number);
    }

    fn head(&self, at: RowOffset) -> ArenaRowHead {
        let (chunk, offset) = at.split();
        let fixed = &self.rows(chunk)[offset..][..FIXED_BYTES];
        ArenaRowHead {
            version: fixed.first_chunk().map_or(0, |version| u64::from_le_bytes(*version)),
            key_bytes: usize::from(u16::from_le_bytes([fixed[8], fixed[9]])),
            value_capacity: usize::from(u16::from_le_bytes([fixed[10], fixed[11]])),
            value_word: u32::from_le_bytes([fixed[12], fixed[13], fixed[14], fixed[15]]),
        }
    }

    /// Returns the key of a row.
    #[must_use]
    pub fn key(&self, at: RowOffset) -> &[u8] {
        let (chunk, offset) = at.split();
        &self.rows(chunk)[offset + FIXED_BYTES..][..self.head(at).key_bytes]
    }

    /// Returns a row.
    #[must_use]
    pub fn row(&self, at: RowOffset) -> Row<'_> {
        let head = self.head(at);
        let (chunk, offset) = at.split();
        let (key, rest) = self.rows(chunk)[offset + FIXED_BYTES..].split_at(head.key_bytes);
        let value = match head.kind() {
            INLINE => Value::Inline(&rest[..head.number() as usize]),
            SEPARATE => Value::Separate(&self.separate[head.number() as usize]),
            _ => return Row { key, slot: Slot::Tombstone },
        };
        let slot = match head.version & EXPIRES_FLAG {
            0 => Slot::Live { version: head.version, expires: NEVER, value },
            _ => live_with_expiry(head.version & !EXPIRES_FLAG, value),
        };
        Row { key, slot }
    }

    /// Returns the expiry time of a row; [`NEVER`] for a tombstone.
    #[must_use]
    pub fn expires(&self, at: RowOffset) -> u64 {
        match self.row(at).slot {
            Slot::Live { expires, .. } => expires,
            Slot::Tombstone => NEVER,
        }
    }

    /// Returns the offsets of all rows in insertion order, starting at `from`, which may be the offset that the next added row will get.
    #[must_use]
    pub fn offsets(&self, from: RowOffset) -> RowOffsets<'_> {
        RowOffsets { arena: self, next: from }
    }

    /// Loads rows that are about to be read or written into the processor's cache. This is faster than loading each row when it is needed,
    /// because the cache misses overlap.
    pub fn prefetch(&self, rows: &[RowOffset]) {
        let lines = |at: &RowOffset| {
            let (chunk, offset) = at.split();
            self.rows(chunk)[offset..].iter().step_by(CACHE_LINE_BYTES).take(3).fold(0, |all, byte| all ^ byte)
        };
        std::hint::black_box(rows.iter().fold(0, |all, at| all ^ lines(at)));
    }
}

/// Decodes the version and value that [`with_expiry`] returned.
#[cold]
fn live_with_expiry(version: u64, stored: Value<'_>) -> Slot<'_> {
    let expires = stored.first_chunk().map_or(NEVER, |expires| u64::from_le_bytes(*expires));
    let value = match stored {
        Value::Inline(stored) => Value::Inline(&stored[EXPIRY_BYTES..]),
        Value::Separate(stored) | Value::SeparateExpiring(stored) => Value::SeparateExpiring(stored),
    };
    Slot::Live { version, expires, value }
}

/// Iterator over the offsets of rows.
pub struct RowOffsets<'a> {
    arena: &'a Arena,
    /// Offset of the next row. At the end: the offset that the next added row will get.
    pub next: RowOffset,
}

impl Iterator for RowOffsets<'_> {
    type Item = RowOffset;

    fn next(&mut self) -> Option<RowOffset> {
        let (chunk, offset) = self.next.split();
        let last = self.arena.others.len();
        let at = match chunk {
            _ if chunk > last => return None, // the last chunk is full, and the next one does not exist yet
            _ if offset < self.arena.rows(chunk).len() => self.next,
            _ if chunk < last => RowOffset::new(chunk + 1, 0),
            _ => return None,
        };
        let head = self.arena.head(at);
        let bytes = FIXED_BYTES + head.key_bytes + head.value_capacity;
        self.next = RowOffset(at.0 + (bytes / UNIT) as u32);
        Some(at)
    }
}

struct ArenaRowHead {
    version: u64,
    key_bytes: usize,
    value_capacity: usize,
    value_word: u32,
}

impl ArenaRowHead {
    fn kind(&self) -> u32 {
        self.value_word & KIND_MASK
    }

    fn number(&self) -> u32 {
        self.value_word & !KIND_MASK
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_iterate_in_insertion_order_across_chunks() {
        let mut arena = Arena::default();
        let mut next = RowOffset::default();
        for number in 0..3 * CHUNK_BYTES as u64 / 32 {
            arena.add(&number.to_be_bytes(), Some((1, &[7; 8])), || unreachable!("the value is small"));
            let mut offsets = arena.offsets(next);
            let keys: Vec<_> = offsets.by_ref().map(|at| arena.key(at)).collect();
            assert_eq!(keys, [number.to_be_bytes()]);
            next = offsets.next;
        }
        assert_eq!(arena.others.len(), 2, "the rows fill three chunks");
        assert_eq!(arena.offsets(RowOffset::default()).count(), 3 * CHUNK_BYTES / 32);
    }
}

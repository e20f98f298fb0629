//! The format of a block, and sorted rows in memory. Pure.
//!
//! A *row* is the length of its key as u16, the length of the stored row as u32, the key and the stored row. An empty
//! stored row is a tombstone. Numbers are little-endian.
//!
//! A block is the byte [`RAW`] and its rows, or the byte [`LZ4`] and *chunks* of its rows. A get decompresses only one
//! chunk. A chunk has the form of a row: its key is the key of its last row, and empty in the last chunk; in place of the
//! stored row it has the length of its rows as u32, and these rows in LZ4's block format. Other first bytes start a
//! [short block](short_block).

use super::limits::Limits;
use super::short_block;
use bytes::{Buf, Bytes};
use shkv_proto::limits::FRAME_BYTES_MAX;
use std::cell::RefCell;
use std::ops::Range;

const RAW: u8 = 0;
const LZ4: u8 = 1;
pub(super) const ROW_HEAD_BYTES: usize = size_of::<u16>() + size_of::<u32>();
/// A chunk has at least this multiple of the length of its last key, which it repeats.
const CHUNK_KEY_FACTOR: usize = 16;
/// Rows are compressed only if that saves this fraction of their bytes.
const SAVED_DIVISOR: usize = 8;
/// Maximum bytes of the rows of a compressed block. It limits the memory that a damaged block can demand.
const LZ4_ROWS_BYTES_MAX: usize = FRAME_BYTES_MAX;
/// One byte of LZ4 expands to at most this many bytes.
const LZ4_RATIO_MAX: usize = 255;

thread_local! {
    /// The buffer into which a get decompresses its chunk.
    static CHUNK_ROWS: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// A row of a block.
#[derive(Clone, Copy, Debug)]
pub struct PackedRow<'a> {
    pub key: &'a [u8],
    /// The stored row; empty for a tombstone.
    pub stored: &'a [u8],
    /// The whole row, with the lengths.
    pub packed: &'a [u8],
}

/// Iterator over rows in ascending order of their keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct PackedRows<'a>(pub &'a [u8]);

impl<'a> PackedRows<'a> {
    /// Returns the next row without removing it; `None` at the end, and if it is incomplete.
    #[inline]
    pub fn peek(&self) -> Option<PackedRow<'a>> {
        let ([k0, k1, stored_len @ ..], rest) = self.0.split_first_chunk::<ROW_HEAD_BYTES>()?;
        let (key, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes([*k0, *k1])))?;
        let stored = rest.get(..u32::from_le_bytes(*stored_len) as usize)?;
        Some(PackedRow { key, stored, packed: &self.0[..ROW_HEAD_BYTES + key.len() + stored.len()] })
    }

    /// Removes and returns the leading rows whose keys satisfy `is_taken`.
    #[inline]
    pub fn split_while(&mut self, is_taken: impl Fn(&[u8]) -> bool) -> Self {
        let all = self.0;
        while let Some(row) = self.peek().filter(|row| is_taken(row.key)) {
            self.0 = &self.0[row.packed.len()..];
        }
        Self(&all[..all.len() - self.0.len()])
    }

    /// Returns the first and the last key.
    pub fn ends(self) -> Option<(&'a [u8], &'a [u8])> {
        Some((self.peek()?.key, self.last()?.key))
    }
}

impl<'a> Iterator for PackedRows<'a> {
    type Item = PackedRow<'a>;

    #[inline]
    fn next(&mut self) -> Option<PackedRow<'a>> {
        self.peek().inspect(|row| self.0 = &self.0[row.packed.len()..])
    }
}

/// Rows that are appended in ascending order of their keys.
#[derive(Debug, Default)]
pub struct RowBuffer(pub(super) Vec<u8>);

impl RowBuffer {
    /// Appends a row whose stored form `write` appends to its argument. Returns that stored form.
    pub fn push(&mut self, key: &[u8], write: impl FnOnce(&mut Vec<u8>)) -> &[u8] {
        let key_len = u16::try_from(key.len()).expect("keys have a few kilobytes at most");
        self.0.extend_from_slice(&key_len.to_le_bytes());
        let length_at = self.0.len();
        self.0.extend_from_slice(&[0; size_of::<u32>()]);
        self.0.extend_from_slice(key);
        let stored_at = self.0.len();
        write(&mut self.0);
        let stored_len = u32::try_from(self.0.len() - stored_at).expect("rows have a few megabytes at most");
        self.0[length_at..][..size_of::<u32>()].copy_from_slice(&stored_len.to_le_bytes());
        &self.0[stored_at..]
    }

    /// Returns all rows.
    pub fn rows(&self) -> PackedRows<'_> {
        PackedRows(&self.0)
    }
}

/// Passes the rows of `older` and `newer` to `emit` in order, each with whether it is from `newer`. A row of `newer`
/// hides the same key in `older`; that row is passed to `hide`, with the newer stored row.
#[inline]
pub(super) fn merge(
    mut older: PackedRows<'_>,
    newer: PackedRows<'_>,
    mut emit: impl FnMut(PackedRow<'_>, bool),
    mut hide: impl FnMut(PackedRow<'_>, &[u8]),
) {
    for row in newer {
        while let Some(old) = older.peek() {
            match old.key.cmp(row.key) {
                std::cmp::Ordering::Less => emit(old, false),
                std::cmp::Ordering::Equal => hide(old, row.stored),
                std::cmp::Ordering::Greater => break,
            }
            older.next();
        }
        emit(row, true);
    }
    older.for_each(|old| emit(old, false));
}

/// Returns the block of these rows.
pub fn encode(rows: PackedRows<'_>, limits: Limits) -> Vec<u8> {
    let mut block = RowBuffer(Vec::with_capacity(rows.0.len() + rows.0.len() / SAVED_DIVISOR));
    if rows.0.len() <= LZ4_ROWS_BYTES_MAX {
        block.0.push(LZ4);
        let mut rest = rows;
        while !rest.0.is_empty() {
            let (last_key, chunk) = split_chunk(&mut rest, limits);
            block.push(last_key, |out| compress(chunk, out));
        }
        if block.0.len() <= rows.0.len() - rows.0.len() / SAVED_DIVISOR {
            return block.0;
        }
    }
    block.0.clear();
    block.0.push(RAW);
    block.0.extend_from_slice(rows.0);
    block.0
}

/// Removes the rows of the next chunk. Returns its key and its rows. A small remainder is part of the last chunk.
fn split_chunk<'a>(rows: &mut PackedRows<'a>, limits: Limits) -> (&'a [u8], &'a [u8]) {
    let all = rows.0;
    let mut count = 0;
    while let Some(row) = rows.next() {
        count += 1;
        let bytes = all.len() - rows.0.len();
        let is_large = count >= limits.chunk_rows && bytes >= limits.chunk_bytes.max(CHUNK_KEY_FACTOR * row.key.len());
        if is_large && rows.0.len() >= bytes / 2 {
            return (row.key, &all[..bytes]);
        }
    }
    (&[], all)
}

fn compress(rows: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(rows.len() as u32).to_le_bytes());
    let start = out.len();
    out.resize(start + lz4_flex::block::get_maximum_output_size(rows.len()), 0);
    let length = lz4_flex::block::compress_into(rows, &mut out[start..]).expect("the buffer has the maximum size");
    out.truncate(start + length);
}

/// The error for bytes that are no block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InvalidBlock;

/// Returns all rows of a block, of which there is at least one.
pub(super) fn decode(last_key: &[u8], block: &[u8]) -> Result<Vec<u8>, InvalidBlock> {
    match block {
        _ if short_block::is_short(block) => short_block::decode(last_key, block),
        [RAW, rows @ ..] if is_complete(rows) => Ok(rows.to_vec()),
        [LZ4, chunks @ ..] if is_complete(chunks) => {
            let mut rows = Vec::new();
            PackedRows(chunks).try_for_each(|chunk| decompress(chunk, &mut rows))?;
            Ok(rows)
        }
        _ => Err(InvalidBlock),
    }
}

/// Appends the rows of a chunk to `out`, which has earlier rows of its block or none.
fn decompress(chunk: PackedRow<'_>, out: &mut Vec<u8>) -> Result<(), InvalidBlock> {
    let (length, compressed) = chunk.stored.split_first_chunk().ok_or(InvalidBlock)?;
    let length = u32::from_le_bytes(*length) as usize;
    let start = out.len();
    if length > (LZ4_ROWS_BYTES_MAX - start).min(compressed.len() * LZ4_RATIO_MAX) {
        return Err(InvalidBlock);
    }
    out.resize(start + length, 0);
    let written = lz4_flex::block::decompress_into(compressed, &mut out[start..]).map_err(|_| InvalidBlock)?;
    if written == length && is_complete(&out[start..]) { Ok(()) } else { Err(InvalidBlock) }
}

/// The chunks of a block that were not read yet. Uncompressed rows count as one chunk, and are not copied.
#[derive(Clone, Debug, Default)]
pub(super) struct Chunks {
    bytes: Bytes,
    is_compressed: bool,
}

impl Chunks {
    pub(super) fn of(last_key: &[u8], mut block: Bytes) -> Result<Self, InvalidBlock> {
        if short_block::is_short(&block) {
            return Ok(Self { bytes: short_block::decode(last_key, &block)?.into(), is_compressed: false });
        }
        let is_compressed = match &block[..] {
            [kind @ (RAW | LZ4), rest @ ..] if is_complete(rest) => *kind == LZ4,
            _ => return Err(InvalidBlock),
        };
        block.advance(1);
        Ok(Self { bytes: block, is_compressed })
    }

    /// Creates the chunk of one row.
    pub(super) fn of_row(key: &[u8], stored: &[u8]) -> Self {
        let mut rows = RowBuffer::default();
        rows.push(key, |out| out.extend_from_slice(stored));
        Self { bytes: rows.0.into(), is_compressed: false }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the bytes that the rows claim to have without compression.
    pub(super) fn rows_bytes(&self) -> usize {
        let length = |chunk: PackedRow<'_>| chunk.stored.first_chunk().map_or(0, |it| u32::from_le_bytes(*it) as usize);
        if self.is_compressed { PackedRows(&self.bytes).map(length).sum() } else { self.bytes.len() }
    }

    /// Returns the chunks in a buffer of their own size.
    pub(super) fn copied(&self) -> Self {
        Self { bytes: Bytes::copy_from_slice(&self.bytes), ..*self }
    }

    /// Returns all rows as one chunk.
    pub(super) fn decompressed(&self) -> Result<Self, InvalidBlock> {
        if !self.is_compressed {
            return Ok(self.clone());
        }
        let mut rows = Vec::with_capacity(self.rows_bytes().min(LZ4_ROWS_BYTES_MAX));
        PackedRows(&self.bytes).try_for_each(|chunk| decompress(chunk, &mut rows))?;
        Ok(Self { bytes: rows.into(), is_compressed: false })
    }

    /// Calls `copy` with the stored row or the tombstone of a key, without an allocation.
    pub(super) fn with_row<T>(&self, key: &[u8], copy: impl FnOnce(&[u8]) -> T) -> Result<Option<T>, InvalidBlock> {
        let find = |rows: &[u8]| PackedRows(rows).find(|row| row.key == key).map(|row| copy(row.stored));
        if !self.is_compressed {
            return Ok(find(&self.bytes));
        }
        let chunk = PackedRows(&self.bytes[self.position_of(Some(key))]).peek().ok_or(InvalidBlock)?;
        CHUNK_ROWS.with_borrow_mut(|rows| {
            rows.clear();
            decompress(chunk, rows).map(|()| find(rows))
        })
    }

    /// Returns the position of the first chunk that may have `key` or a greater one, or else of the last chunk.
    fn position_of(&self, key: Option<&[u8]>) -> Range<usize> {
        let mut found = 0..0;
        for chunk in PackedRows(&self.bytes).filter(|_| self.is_compressed) {
            found = found.end..found.end + chunk.packed.len();
            if key.is_some_and(|key| chunk.key >= key) {
                break;
            }
        }
        if self.is_compressed { found } else { 0..self.bytes.len() }
    }

    /// Skips the chunks that have only lower keys.
    pub(super) fn skip_before(&mut self, key: &[u8]) {
        self.bytes.advance(self.position_of(Some(key)).start);
    }

    /// Skips the chunks that have only greater keys.
    pub(super) fn skip_after(&mut self, key: &[u8]) {
        self.bytes.truncate(self.position_of(Some(key)).end);
    }

    /// Removes the first chunk, or with `reverse` the last one, and returns its rows; no rows at the end.
    pub(super) fn pop(&mut self, reverse: bool) -> Result<Bytes, InvalidBlock> {
        if !self.is_compressed {
            return Ok(std::mem::take(&mut self.bytes));
        }
        let start = if reverse { self.position_of(None).start } else { 0 };
        let Some(chunk) = PackedRows(&self.bytes[start..]).peek() else { return Ok(Bytes::new()) };
        let mut rows = Vec::new();
        decompress(chunk, &mut rows)?;
        if reverse {
            self.bytes.truncate(start);
        } else {
            self.bytes.advance(chunk.packed.len());
        }
        Ok(rows.into())
    }
}

fn is_complete(bytes: &[u8]) -> bool {
    let mut rows = PackedRows(bytes);
    rows.by_ref().count() > 0 && rows.0.is_empty()
}

/// Decodes arbitrary bytes as a block, and checks that valid rows survive encoding. Used for fuzzing.
///
/// # Panics
/// If the rows exceed their bound, or change.
#[cfg(debug_assertions)]
pub fn check_any_block(bytes: &[u8]) {
    let chunks_of = |block: &[u8]| Chunks::of(b"", Bytes::copy_from_slice(block));
    let Ok(rows) = decode(b"", bytes) else {
        let _ = chunks_of(bytes).map(|mut chunks| [false, true].map(|reverse| chunks.pop(reverse)));
        return;
    };
    assert!(rows.len() <= bytes.len() * LZ4_RATIO_MAX, "{} bytes have become {}", bytes.len(), rows.len());
    let block = encode(PackedRows(&rows), Limits::SMALL);
    assert_eq!(decode(b"", &block).as_ref(), Ok(&rows));
    for block in [bytes, &block] {
        let mut chunks = chunks_of(block).expect("the block is valid");
        let mut popped =
            std::iter::from_fn(|| chunks.pop(true).ok().filter(|rows| !rows.is_empty())).collect::<Vec<_>>();
        popped.reverse();
        assert_eq!(popped.concat(), rows);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn damaged_block_is_invalid_or_complete(
            value in prop::collection::vec(0_u8..2, 0..300),
            damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        ) {
            let mut block = encode(rows(&value).rows(), Limits::USUAL);
            damage.iter().for_each(|(at, byte)| *at.get_mut(&mut block) = *byte);
            check_any_block(&block);
        }
    }

    fn rows(value: &[u8]) -> RowBuffer {
        let mut buffer = RowBuffer::default();
        buffer.push(b"a", |out| out.extend_from_slice(value));
        buffer.push(b"bc", |_| {});
        buffer
    }

    #[test]
    fn blocks_keep_their_bytes() {
        let raw = [0, 1, 0, 2, 0, 0, 0, b'a', 7, 8, 2, 0, 0, 0, 0, 0, b'b', b'c'];
        assert_eq!(encode(rows(&[7, 8]).rows(), Limits::USUAL), raw);
        assert_eq!(decode(b"", &raw).unwrap(), rows(&[7, 8]).rows().0);

        // One chunk without a key: 8 literals, a match of 39 bytes at distance 1, and 8 literals.
        let head = [1, 0, 0, 25, 0, 0, 0, 55, 0, 0, 0, 0x8f, 1, 0, 40, 0, 0, 0, b'a', 7, 1, 0, 20, 0x80];
        let compressed = [&head[..], &raw[10..]].concat();
        assert_eq!(decode(b"", &compressed).unwrap(), rows(&[7; 40]).rows().0);
    }

    #[test]
    fn block_with_a_wrong_length_is_invalid() {
        let block = encode(rows(&[7; 400]).rows(), Limits::USUAL);
        let with_length = |length: u32| [&block[..7], &length.to_le_bytes(), &block[11..]].concat();
        assert!(decode(b"", &with_length(415)).is_ok());
        for length in [0, 414, 416, u32::MAX] {
            assert_eq!(decode(b"", &with_length(length)), Err(InvalidBlock), "{length}");
        }
        (0..block.len()).for_each(|length| assert_eq!(decode(b"", &block[..length]), Err(InvalidBlock), "{length}"));
    }

    #[test]
    fn each_key_is_found_in_one_chunk() {
        let mut buffer = RowBuffer::default();
        (1..=100_u8).for_each(|key| _ = buffer.push(&[2 * key], |out| out.extend_from_slice(&[key; 100])));
        let block = Bytes::from(encode(buffer.rows(), Limits::USUAL));
        check_any_block(&block);
        for key in 0..=201_u8 {
            for reverse in [false, true] {
                let mut chunks = Chunks::of(b"", block.clone()).unwrap();
                if reverse {
                    chunks.skip_after(&[key]);
                } else {
                    chunks.skip_before(&[key]);
                }
                let keys: Vec<u8> = PackedRows(&chunks.pop(reverse).unwrap()).map(|row| row.key[0]).collect();
                assert!(keys.len() == 20 && keys.contains(&key.next_multiple_of(2).clamp(2, 200)), "{key}: {keys:?}");
            }
        }
    }

    #[test]
    fn largest_value_of_one_byte_is_decompressed() {
        let rows = rows(&vec![0; shkv_proto::limits::VALUE_BYTES_MAX]);
        assert!(decode(b"", &encode(rows.rows(), Limits::USUAL)).unwrap() == rows.rows().0);
    }
}

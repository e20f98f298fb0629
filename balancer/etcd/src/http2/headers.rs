//! Renames `:authority` to `host`, whose value h2 does not parse. Pure.
//!
//! Java's client sends an empty authority, and others their list of endpoints; h2 resets such calls. A header block is
//! compressed with HPACK (RFC 7541), and may refer to fields of earlier blocks in a *dynamic table*. So that table is kept
//! here, and h2 receives its fields as literals. Strings are copied as they are, so Huffman codes are left to h2.

use super::Malformed;
use super::frame::{CONTINUATION, END_HEADERS, END_STREAM, FrameHead, HEADERS, PADDED, PAYLOAD_BYTES_MAX, PRIORITY};
use bytes::{BufMut, BytesMut};
use std::collections::VecDeque;
use std::io::Write;

/// The field that is appended to each block. It has the id of the stream, which hyper does not report.
pub(super) const STREAM_FIELD: &str = "shkv-stream";
/// Maximum length of a header block, before and after it is rewritten. h2 refuses calls with a quarter of it.
const BLOCK_BYTES_MAX: usize = 64 << 10;
/// The default size of the dynamic table, which hyper does not change.
const TABLE_BYTES_MAX: usize = 4_096;
/// What an entry of the table counts besides its name and value.
const ENTRY_OVERHEAD_BYTES: usize = 32;
/// Indexes of the static table. The dynamic table follows it, starting with the newest entry.
const AUTHORITY_INDEX: usize = 1;
const HOST_INDEX: usize = 38;
const FIRST_DYNAMIC_INDEX: usize = 62;
/// `:authority` in Huffman codes.
const AUTHORITY_CODED: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
/// Length of the fields that the flag [`PRIORITY`] announces.
const PRIORITY_BYTES: usize = 5;

const TRUNCATED: Malformed = Malformed("a header block is truncated");
const TOO_LONG: Malformed = Malformed("a header block is too long");

/// A name or a value, as the client has sent it.
#[derive(Clone, Debug)]
struct Literal {
    is_coded: bool,
    bytes: Vec<u8>,
}

impl Literal {
    fn take(block: &mut &[u8]) -> Result<Self, Malformed> {
        let is_coded = block.first().is_some_and(|byte| byte & 0x80 != 0);
        let length = take_integer(block, 7)?;
        Ok(Self { is_coded, bytes: block.split_off(..length).ok_or(TRUNCATED)?.to_vec() })
    }

    fn write(&self, out: &mut Vec<u8>) {
        put_integer(if self.is_coded { 0x80 } else { 0 }, 7, self.bytes.len(), out);
        out.put_slice(&self.bytes);
    }

    /// Returns a lower bound of the decoded length. A code has at most 30 bits.
    fn decoded_bytes_min(&self) -> usize {
        if self.is_coded { self.bytes.len() / 4 } else { self.bytes.len() }
    }
}

#[derive(Clone, Debug)]
enum Name {
    Static(usize),
    Literal(Literal),
}

#[derive(Debug)]
struct Field {
    name: Name,
    value: Literal,
}

impl Field {
    /// Returns a lower bound of the size that the client counts for it in the table.
    fn entry_bytes_min(&self) -> usize {
        let name_bytes = match &self.name {
            Name::Static(_) => 0,
            Name::Literal(name) => name.decoded_bytes_min(),
        };
        ENTRY_OVERHEAD_BYTES + name_bytes + self.value.decoded_bytes_min()
    }
}

/// The rewritten fields of a block.
#[derive(Default)]
struct Block {
    fields: Vec<u8>,
    /// Follows the other fields, because pseudo-headers must come first.
    host: Vec<u8>,
}

impl Block {
    /// Appends a field as a literal that h2 does not add to its table.
    fn push(&mut self, field: &Field) {
        match &field.name {
            // h2 would close the connection for a control character.
            Name::Static(AUTHORITY_INDEX)
                if !field.value.is_coded && field.value.bytes.iter().any(u8::is_ascii_control) => {}
            Name::Static(AUTHORITY_INDEX) => {
                put_integer(0, 4, HOST_INDEX, &mut self.host);
                field.value.write(&mut self.host);
            }
            Name::Static(index) => {
                put_integer(0, 4, *index, &mut self.fields);
                field.value.write(&mut self.fields);
            }
            Name::Literal(name) => {
                self.fields.push(0);
                name.write(&mut self.fields);
                field.value.write(&mut self.fields);
            }
        }
    }
}

/// The client's dynamic table.
///
/// # Invariants
/// * It starts with all entries of the client's table. It may have older ones too, because it underestimates their sizes,
///   and ignores requests to shrink. They change no index.
/// * `bytes` is the sum of [`Field::entry_bytes_min`], and at most [`TABLE_BYTES_MAX`].
#[derive(Default)]
struct Table {
    entries: VecDeque<Field>,
    bytes: usize,
}

impl Table {
    fn get(&self, index: usize) -> Result<&Field, Malformed> {
        let entry = index.checked_sub(FIRST_DYNAMIC_INDEX).and_then(|at| self.entries.get(at));
        entry.ok_or(Malformed("a header block refers to a missing field"))
    }

    fn insert(&mut self, field: Field) {
        self.bytes += field.entry_bytes_min();
        self.entries.push_front(field);
        while self.bytes > TABLE_BYTES_MAX
            && let Some(oldest) = self.entries.pop_back()
        {
            self.bytes -= oldest.entry_bytes_min();
        }
    }

    /// Takes a literal field, whose first `index_bits` bits refer to its name.
    fn take_field(&self, block: &mut &[u8], index_bits: u32) -> Result<Field, Malformed> {
        let name = match take_integer(block, index_bits)? {
            0 => {
                let name = Literal::take(block)?;
                let authority = if name.is_coded { AUTHORITY_CODED } else { b":authority" };
                if name.bytes == authority { Name::Static(AUTHORITY_INDEX) } else { Name::Literal(name) }
            }
            index @ ..FIRST_DYNAMIC_INDEX => Name::Static(index),
            index => self.get(index)?.name.clone(),
        };
        Ok(Field { name, value: Literal::take(block)? })
    }

    /// Returns a block with the same fields that does not use the dynamic table, and has `host` instead of `:authority`.
    fn expand(&mut self, mut block: &[u8]) -> Result<Vec<u8>, Malformed> {
        let mut out = Block::default();
        while let Some(first) = block.first() {
            // The first bits select the representation (RFC 7541, section 6).
            match first.leading_zeros() {
                0 => match take_integer(&mut block, 7)? {
                    AUTHORITY_INDEX => {} // its value is empty
                    index @ ..FIRST_DYNAMIC_INDEX => put_integer(0x80, 7, index, &mut out.fields),
                    index => out.push(self.get(index)?),
                },
                1 => {
                    let field = self.take_field(&mut block, 6)?;
                    out.push(&field);
                    self.insert(field);
                }
                2 if take_integer(&mut block, 5)? > TABLE_BYTES_MAX => {
                    return Err(Malformed("the table of header fields is too large"));
                }
                2 => {}
                _ => out.push(&self.take_field(&mut block, 4)?),
            }
            if out.fields.len() + out.host.len() > BLOCK_BYTES_MAX {
                return Err(TOO_LONG);
            }
        }
        out.fields.append(&mut out.host);
        Ok(out.fields)
    }
}

/// Rewrites the header blocks of a connection.
#[derive(Default)]
pub(super) struct HeaderRewriter {
    table: Table,
    /// The first frame and the bytes of a block whose last frame is missing.
    partial: Option<(FrameHead, Vec<u8>)>,
}

impl HeaderRewriter {
    /// Returns whether the next frame must continue a block.
    pub(super) fn is_within_block(&self) -> bool {
        self.partial.is_some()
    }

    /// Takes a frame of a header block. After the last one, appends the frames of the rewritten block.
    pub(super) fn rewrite(&mut self, head: FrameHead, payload: &[u8], output: &mut BytesMut) -> Result<(), Malformed> {
        let (first, block) = match (self.partial.take(), head.kind) {
            (None, HEADERS) => (head, fragment(head, payload).ok_or(TRUNCATED)?.to_vec()),
            (Some((first, mut block)), CONTINUATION) if first.stream == head.stream => {
                block.extend_from_slice(payload);
                (first, block)
            }
            _ => return Err(Malformed("the frames of a header block are out of order")),
        };
        if block.len() > BLOCK_BYTES_MAX {
            return Err(TOO_LONG);
        }
        if head.flags & END_HEADERS == 0 {
            self.partial = Some((first, block));
            return Ok(());
        }
        let mut block = self.table.expand(&block)?;
        put_stream_field(head.stream, &mut block);

        let mut next = FrameHead { flags: first.flags & END_STREAM, ..first };
        let mut fragments = block.chunks(PAYLOAD_BYTES_MAX).peekable();
        while let Some(fragment) = fragments.next() {
            next.flags |= if fragments.peek().is_none() { END_HEADERS } else { 0 };
            next.write(fragment, output);
            next = FrameHead { kind: CONTINUATION, flags: 0, ..first };
        }
        Ok(())
    }
}

fn put_stream_field(stream: u32, block: &mut Vec<u8>) {
    let digits = stream.checked_ilog10().unwrap_or(0) + 1;
    block.put_slice(&[0, STREAM_FIELD.len() as u8]);
    block.put_slice(STREAM_FIELD.as_bytes());
    block.put_u8(digits as u8);
    write!(block, "{stream}").expect("a vector grows");
}

/// Returns the payload of a [`HEADERS`] frame without its padding and its priority, which h2 ignores.
fn fragment(head: FrameHead, mut payload: &[u8]) -> Option<&[u8]> {
    let padding_bytes = if head.flags & PADDED == 0 { 0 } else { usize::from(*payload.split_off_first()?) };
    let start = if head.flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
    payload.get(start..payload.len().checked_sub(padding_bytes)?)
}

/// Takes an integer that starts in the lowest `bits` bits of the first byte (RFC 7541, section 5.1).
fn take_integer(block: &mut &[u8], bits: u32) -> Result<usize, Malformed> {
    let mask = (1 << bits) - 1;
    let mut value = usize::from(*block.split_off_first().ok_or(TRUNCATED)?) & mask;
    if value < mask {
        return Ok(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first().ok_or(TRUNCATED)?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(TOO_LONG)
}

/// Appends an integer like [`take_integer`] reads it. `tag` has the other bits of the first byte.
fn put_integer(tag: u8, bits: u32, value: usize, out: &mut Vec<u8>) {
    let mask = (1 << bits) - 1;
    out.push(tag | value.min(mask) as u8);
    if let Some(rest) = value.checked_sub(mask) {
        prost::encode_length_delimiter(rest, out).expect("a vector grows"); // the same encoding
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_match_the_examples_of_the_rfc() {
        for (value, bytes) in [(10, &[10][..]), (31, &[31, 0]), (1_337, &[31, 154, 10])] {
            let mut written = Vec::new();
            put_integer(0, 5, value, &mut written);
            assert_eq!(written, bytes);
            assert_eq!(take_integer(&mut &written[..], 5), Ok(value));
        }
    }

    #[test]
    fn authority_becomes_host_in_each_representation() {
        let mut table = Table::default();
        let coded_name = [b"\x00\x88", AUTHORITY_CODED, b"\x01#\x83"].concat();
        for block in [
            &b"\x01\x01#\x83"[..],
            b"\x11\x01#\x83",
            b"\x40\x0a:authority\x01#\x83",
            b"\xbe\x83",
            b"\x7e\x01#\x83",
            b"\x20\x3f\xe1\x1f\x41\x01#\x83",
            &coded_name,
        ] {
            assert_eq!(table.expand(block).unwrap(), b"\x83\x0f\x17\x01#", "{block:x?}");
        }
        assert_eq!(table.expand(b"\x81\x83").unwrap(), b"\x83");
        assert_eq!(table.expand(b"\x01\x02\0a\x83").unwrap(), b"\x83");
    }

    #[test]
    fn table_keeps_all_entries_that_a_client_can_have() {
        let mut table = Table::default();
        table.expand(b"\x40\x01a\x01b").unwrap();
        table.expand(&b"\x41\x00".repeat(126)).unwrap();
        assert_eq!(table.expand(b"\xff\x3d").unwrap(), b"\x00\x01a\x01b");
        table.expand(&b"\x41\x00".repeat(1_000)).unwrap();
        assert_eq!(table.entries.len(), TABLE_BYTES_MAX / ENTRY_OVERHEAD_BYTES);
    }

    #[test]
    fn invalid_blocks_are_refused() {
        for block in [&b"\xbe"[..], b"\x7e\x00", b"\x41\x02a", b"\x41", b"\xff\xff\xff\xff\xff\x01", b"\x3f\xe2\x1f"] {
            assert!(Table::default().expand(block).is_err(), "{block:x?}");
        }
        let repeated = [&b"\x44\x7e"[..], &[b'a'; 126], &[0xbe; 1_000]].concat();
        assert_eq!(Table::default().expand(&repeated), Err(TOO_LONG));
    }

    #[test]
    fn endless_block_is_refused() {
        let mut rewriter = HeaderRewriter::default();
        let mut add = |kind| {
            rewriter.rewrite(FrameHead { kind, flags: 0, stream: 1 }, &[0x83; PAYLOAD_BYTES_MAX], &mut BytesMut::new())
        };
        let results = [HEADERS, CONTINUATION, CONTINUATION, CONTINUATION, CONTINUATION].map(&mut add);
        assert_eq!(results, [Ok(()), Ok(()), Ok(()), Ok(()), Err(TOO_LONG)]);
    }
}

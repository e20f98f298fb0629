//! The short forms of an uncompressed [block](super::block), since feature level 6. Pure.
//!
//! They omit the last key, under which the block is stored. So rows that fit into a page as entries of redb also fit as a
//! block. Reading them takes a copy, so they are used only where they save a page.
//!
//! * One row: the stored row, with [`SINGLE`] added to its first byte, which must be 0 or 1.
//! * Several rows: the length of the last stored row plus [`SEVERAL`], as u16 in big-endian; that stored row; the other rows.

use super::block::{InvalidBlock, PackedRows, ROW_HEAD_BYTES, RowBuffer};

const SINGLE: u8 = 2;
const SEVERAL: u16 = 1 << 15;

/// Bytes by which a block of several rows and its key are shorter than these rows.
pub(super) const SAVED_BYTES: usize = ROW_HEAD_BYTES - size_of::<u16>();

/// Returns the short form of these rows, if they have one.
pub(super) fn encode(rows: PackedRows<'_>) -> Option<Vec<u8>> {
    let last = rows.last()?;
    match (&rows.0[..rows.0.len() - last.packed.len()], last.stored) {
        ([], [first @ (0 | 1), rest @ ..]) => Some([&[first + SINGLE], rest].concat()),
        (others, stored) => {
            let length = u16::try_from(stored.len()).ok()?.checked_add(SEVERAL)?;
            Some([&length.to_be_bytes(), stored, others].concat())
        }
    }
}

/// Returns whether a block claims to have a short form.
pub(super) fn is_short(block: &[u8]) -> bool {
    block.first().is_some_and(|first| *first >= SINGLE)
}

/// Returns the rows of a short block.
#[cold]
pub(super) fn decode(last_key: &[u8], block: &[u8]) -> Result<Vec<u8>, InvalidBlock> {
    if let [first, rest @ ..] = block
        && let Some(flags @ (0 | 1)) = first.checked_sub(SINGLE)
    {
        let mut rows = RowBuffer::default();
        rows.push(last_key, |out| [&[flags], rest].iter().for_each(|part| out.extend_from_slice(part)));
        return Ok(rows.0);
    }
    let (length, rest) = block.split_first_chunk().ok_or(InvalidBlock)?;
    let length = u16::from_be_bytes(*length).checked_sub(SEVERAL).ok_or(InvalidBlock)?;
    let (stored, others) = rest.split_at_checked(length.into()).ok_or(InvalidBlock)?;
    if PackedRows(others).map(|row| row.packed.len()).sum::<usize>() != others.len() {
        return Err(InvalidBlock);
    }
    let mut rows = RowBuffer(others.to_vec());
    rows.push(last_key, |out| out.extend_from_slice(stored));
    Ok(rows.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_blocks_keep_their_bytes() {
        let mut rows = RowBuffer::default();
        let forms: [(&[u8], &[u8]); 2] = [(b"a", &[3, 7]), (b"bc", &[0x80, 2, 1, 7, 1, 0, 2, 0, 0, 0, b'a', 1, 7])];
        for (key, block) in forms {
            rows.push(key, |out| out.extend([1, 7]));
            assert_eq!(encode(rows.rows()).unwrap(), block);
            assert_eq!(decode(key, block).unwrap(), rows.0);
        }
        for invalid in [&[4, 0][..], &[0x80], &[0x80, 2, 1], &[0x80, 0, 1]] {
            assert_eq!(decode(b"a", invalid), Err(InvalidBlock), "{invalid:?}");
        }
    }
}

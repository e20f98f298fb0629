//! Patches, which turn one value into a similar one, so that only the changed bytes are sent and logged. Pure.
//!
//! A patch starts with the xxh3-64 of the value to which it applies. Edits follow, each with three lengths of 4 bytes: the bytes
//! that it keeps, those that it removes, and those that it inserts, which come next. The rest of the value is kept. Numbers are
//! little-endian.

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::xxh3_64;

/// Number of bytes that are compared at once. Shorter equal parts would not pay for the lengths of another edit.
const BLOCK_BYTES: usize = 16;
/// Minimum size of the values for which a patch is worth its cost.
const VALUE_BYTES_MIN: usize = 128;

/// Why a patch cannot be applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PatchError {
    /// It was made for another value.
    OtherValue,
    /// It is truncated, or an edit ends beyond the value.
    Malformed,
}

/// A change of a value, which starts where the previous one has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Edit<'a> {
    /// Number of bytes that stay.
    pub kept: usize,
    /// Number of bytes that are removed after them.
    pub removed: usize,
    /// The bytes in their place.
    pub inserted: &'a [u8],
}

impl Edit<'_> {
    fn encode(self, patch: &mut Vec<u8>) {
        [self.kept, self.removed, self.inserted.len()].into_iter().for_each(|bytes| patch.put_u32_le(bytes as u32));
        patch.put_slice(self.inserted);
    }
}

/// Returns the patch with these edits of `old`.
#[must_use]
pub fn of_edits(old: &[u8], edits: &[Edit<'_>]) -> Vec<u8> {
    let mut patch = Vec::with_capacity(256);
    patch.put_u64_le(xxh3_64(old));
    edits.iter().for_each(|edit| edit.encode(&mut patch));
    patch
}

/// Returns the patch that turns `old` into `new`. It is short if bytes were replaced anywhere, and inserted or removed in one place.
#[must_use]
pub fn between(old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut patch = of_edits(old, &[]);
    let same_blocks = old.rchunks_exact(BLOCK_BYTES).zip(new.rchunks_exact(BLOCK_BYTES)).take_while(|(a, b)| a == b);
    let suffix = same_blocks.count() * BLOCK_BYTES;
    let old = &old[..old.len() - suffix];
    let new = &new[..new.len() - suffix];
    let mut done = 0;
    let mut add_edit = |start: usize, old_end: usize, new_end: usize| {
        Edit { kept: start - done, removed: old_end - start, inserted: &new[start..new_end] }.encode(&mut patch);
        done = old_end;
    };
    // Before the suffix, blocks at equal offsets are compared. The last edit also has the difference in length.
    let mut edit_start = None;
    let mut at = 0;
    for (a, b) in old.as_chunks::<BLOCK_BYTES>().0.iter().zip(new.as_chunks::<BLOCK_BYTES>().0) {
        match edit_start {
            None if a != b => edit_start = Some(at),
            Some(start) if a == b => {
                add_edit(start, at, at);
                edit_start = None;
            }
            None | Some(_) => {}
        }
        at += BLOCK_BYTES;
    }
    add_edit(edit_start.unwrap_or(at), old.len(), new.len());
    patch
}

/// Returns the patch that turns a large value into another one, if it saves at least half of the bytes.
/// Replicas store the result in [events](crate::etcd::rows::Event), so it must be the same in every release.
#[must_use]
pub fn short(old: &[u8], new: &[u8]) -> Option<Vec<u8>> {
    let patch = (old.len().min(new.len()) >= VALUE_BYTES_MIN).then(|| between(old, new))?;
    (patch.len() <= new.len() / 2).then_some(patch)
}

/// Appends the result of a patch to `out`. It is shorter than `old` and `patch` together.
///
/// # Errors
/// [`PatchError`]. A part of the result may have been appended.
pub fn apply(mut old: &[u8], mut patch: &[u8], out: &mut impl BufMut) -> Result<(), PatchError> {
    if patch.try_get_u64_le().map_err(|_| PatchError::Malformed)? != xxh3_64(old) {
        return Err(PatchError::OtherValue);
    }
    while !patch.is_empty() {
        let mut length = || patch.try_get_u32_le().map(|bytes| bytes as usize).map_err(|_| PatchError::Malformed);
        let [kept, removed, inserted] = [length()?, length()?, length()?];
        out.put_slice(old.split_off(..kept).ok_or(PatchError::Malformed)?);
        old.split_off(..removed).ok_or(PatchError::Malformed)?;
        out.put_slice(patch.split_off(..inserted).ok_or(PatchError::Malformed)?);
    }
    out.put_slice(old);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn applied(old: &[u8], patch: &[u8]) -> Result<Vec<u8>, PatchError> {
        let mut new = Vec::new();
        apply(old, patch, &mut new).map(|()| new)
    }

    #[test]
    fn patch_has_its_documented_form() {
        let patch = [&xxh3_64(b"abcdef").to_le_bytes()[..], b"\x01\0\0\0\x02\0\0\0\x03\0\0\0xyz"].concat();
        assert_eq!(applied(b"abcdef", &patch), Ok(b"axyzdef".to_vec()));
        assert_eq!(applied(b"abcdeg", &patch), Err(PatchError::OtherValue));
        assert_eq!(applied(b"abcdef", &patch[..patch.len() - 1]), Err(PatchError::Malformed));
    }

    #[test]
    fn small_change_has_a_short_patch() {
        let old: Vec<u8> = (0..2_000_u16).flat_map(u16::to_be_bytes).collect();
        let new = [b"new stamp", &old[9..1_001], b"inserted", &old[1_001..]].concat();
        assert!(between(&old, &new).len() < 100 && between(&new, &old).len() < 100);
    }

    proptest! {
        #[test]
        fn patch_turns_one_value_into_the_other(
            old in prop::collection::vec(0..2_u8, 0..200),
            edits in prop::collection::vec((0..200_usize, 0..40_usize, prop::collection::vec(0..2_u8, 0..40)), 0..4),
        ) {
            let mut new = old.clone();
            for (at, removed, inserted) in edits {
                new.splice(at.min(new.len())..(at + removed).min(new.len()), inserted);
            }
            prop_assert_eq!(applied(&old, &between(&old, &new)), Ok(new));
        }

        #[test]
        fn any_edits_are_applied_or_refused(old: Vec<u8>, lengths in prop::collection::vec(0..20_u32, 0..12)) {
            let edits = lengths.into_iter().flat_map(u32::to_le_bytes);
            let patch: Vec<u8> = xxh3_64(&old).to_le_bytes().into_iter().chain(edits).collect();
            let result = applied(&old, &patch);
            prop_assert!(result == Err(PatchError::Malformed) || result.unwrap().len() < old.len() + patch.len());
        }
    }
}

//! Finds what a write has changed in a value, so that only that is sent and logged. Pure.
//!
//! Unlike [`patch::short`], whose results are frozen, it follows bytes that have moved. A sliding window removes its
//! first item and appends another, which moves all others.

use super::rows::Row;
use bytes::Bytes;
use memchr::memmem;
use shkv_proto::message::{ChangeOp, ExpireIf, Expiry, NEVER};
use shkv_proto::patch::{self, Edit};

/// Minimum size of the values for which a search is worth its cost.
const VALUE_BYTES_MIN: usize = 128;
/// Number of equal bytes from which two values are aligned again. Neighbouring items often have fewer in common.
const ANCHOR_BYTES: usize = 32;
/// Number of bytes of the old value in which an anchor is searched. It exceeds a page, and a flat collection.
const WINDOW_BYTES: usize = 16 << 10;
/// Maximum number of edits of a patch.
const PATCH_EDITS_MAX: usize = 256;
/// The same for a `Change`, in which each edit copies the whole value.
const SPLICES_MAX: usize = 3;

/// Returns the patch that turns a large value into another one, if it saves at least half of the bytes.
pub(crate) fn short_patch(old: &[u8], new: &[u8]) -> Option<Bytes> {
    let edits = edits(old, new, PATCH_EDITS_MAX)?;
    let is_short = |bytes: usize| bytes <= new.len() / 2;
    let patch = is_short(edits.iter().map(|edit| edit.inserted.len()).sum()).then(|| patch::of_edits(old, &edits))?;
    is_short(patch.len()).then(|| patch.into())
}

/// Returns the operations of a `Change` that turn `before` into `after`, and their values.
pub(crate) fn change_ops(before: Option<&Row>, after: Option<&Row>) -> (Vec<ChangeOp>, Bytes) {
    let Some(Row { value, expires }) = after else { return (vec![ChangeOp::Remove], Bytes::new()) };
    let expire = ChangeOp::Expire { expiry: to_expiry(*expires), only: ExpireIf::Always };
    let Some((before, edits)) = before.and_then(|row| Some((row, edits(&row.value, value, SPLICES_MAX)?))) else {
        let set = ChangeOp::Set { value_bytes: value.len() as u32 };
        return (if *expires == NEVER { vec![set] } else { vec![set, expire] }, value.clone());
    };
    let mut ops = Vec::with_capacity(edits.len() + 1);
    let mut end = 0;
    for Edit { kept, removed, inserted } in &edits {
        let at = (end + kept) as u32;
        ops.push(ChangeOp::Splice { at, replaced_bytes: *removed as u32, value_bytes: inserted.len() as u32 });
        end += kept + inserted.len();
    }
    ops.extend((before.expires != *expires).then_some(expire));
    let values = match &edits[..] {
        [only] => value.slice_ref(only.inserted),
        _ => Vec::from_iter(edits.iter().map(|edit| edit.inserted)).concat().into(),
    };
    (ops, values)
}

/// Converts the expiry of a row to the form that requests use.
pub(crate) fn to_expiry(expires: u64) -> Expiry {
    if expires == NEVER { Expiry::Never } else { Expiry::At { unix_ms: expires } }
}

/// Returns from one to `count_max` edits that turn `old` into `new`; `None` if either is small.
fn edits<'a>(mut old: &[u8], mut new: &'a [u8], count_max: usize) -> Option<Vec<Edit<'a>>> {
    if old.len().min(new.len()) < VALUE_BYTES_MIN {
        return None;
    }
    // After its first edits, a value could exceed the limit on values, although the last ones shorten it again.
    let count_max = if old.len() + new.len() > shkv_proto::limits::VALUE_BYTES_MAX { 1 } else { count_max };
    let suffix = common_suffix(old, new);
    old = &old[..old.len() - suffix];
    new = &new[..new.len() - suffix];
    let mut edits = Vec::new();
    loop {
        let kept = common_prefix(old, new);
        old = &old[kept..];
        new = &new[kept..];
        let aligned = (edits.len() + 1 < count_max).then(|| align(old, new)).flatten();
        let (removed, inserted) = aligned.unwrap_or((old.len(), new.len()));
        edits.push(Edit { kept, removed, inserted: &new[..inserted] });
        if aligned.is_none() {
            return Some(edits);
        }
        old = &old[removed..];
        new = &new[inserted..];
    }
}

/// Returns positions in `old` and `new` from which they are equal again for at least [`ANCHOR_BYTES`].
fn align(old: &[u8], new: &[u8]) -> Option<(usize, usize)> {
    let window = &old[..old.len().min(WINDOW_BYTES)];
    // The distance doubles, so that a long insertion needs few searches.
    let mut at = 0;
    loop {
        if let Some(found) = memmem::find(window, new.get(at..at + ANCHOR_BYTES)?) {
            let before = common_suffix(&old[..found], &new[..at]);
            return Some((found - before, at - before));
        }
        at = 2 * at + ANCHOR_BYTES / 2;
    }
}

fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let chunks = a.as_chunks::<16>().0.iter().zip(b.as_chunks::<16>().0).take_while(|(a, b)| a == b).count() * 16;
    chunks + a[chunks..].iter().zip(&b[chunks..]).take_while(|(a, b)| a == b).count()
}

fn common_suffix(a: &[u8], b: &[u8]) -> usize {
    let from_end = a.as_rchunks::<16>().1.iter().rev().zip(b.as_rchunks::<16>().1.iter().rev());
    let chunks = from_end.take_while(|(a, b)| a == b).count() * 16;
    chunks + a.iter().rev().zip(b.iter().rev()).skip(chunks).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn changed(before: &[u8], ops: &[ChangeOp], mut values: &[u8]) -> Vec<u8> {
        let mut value = before.to_vec();
        for op in ops {
            let (range, bytes) = match *op {
                ChangeOp::Set { value_bytes } => (0..value.len(), value_bytes),
                ChangeOp::Splice { at, replaced_bytes, value_bytes } => {
                    (at as usize..(at + replaced_bytes) as usize, value_bytes)
                }
                _ => continue,
            };
            value.splice(range, values.split_off(..bytes as usize).unwrap().iter().copied());
        }
        assert!(values.is_empty());
        value
    }

    #[test]
    fn step_of_a_sliding_window_sends_one_item() {
        let window = |first: u64| -> Vec<u8> {
            let item = |time: u64| [&(time as f64).to_be_bytes()[..], b"\x10", time.to_string().as_bytes()].concat();
            (first..first + 100).flat_map(|step| item(1_700_000_000_000_000 + step * 777)).collect()
        };
        assert!(short_patch(&window(0), &window(1)).unwrap().len() < 80);
        let row = |first, expires| Row { value: window(first).into(), expires };
        let (ops, values) = change_ops(Some(&row(0, 5)), Some(&row(1, 6)));
        assert!(values.len() < 40 && matches!(ops.last(), Some(ChangeOp::Expire { .. })), "{ops:?}");
        assert_eq!(change_ops(Some(&row(0, 5)), Some(&row(0, 5))).0.len(), 1);
        assert_eq!(change_ops(None, None).0, [ChangeOp::Remove]);
    }

    proptest! {
        #[test]
        fn edits_turn_one_value_into_the_other(
            old in prop::collection::vec(0..3_u8, 0..900),
            changes in prop::collection::vec((0..900_usize, 0..60_usize, prop::collection::vec(0..3_u8, 0..60)), 0..6),
        ) {
            let mut new = old.clone();
            for (at, removed, inserted) in changes {
                new.splice(at.min(new.len())..(at + removed).min(new.len()), inserted);
            }
            if let Some(patch) = short_patch(&old, &new) {
                let mut patched = Vec::new();
                patch::apply(&old, &patch, &mut patched).unwrap();
                prop_assert_eq!(&patched, &new);
            }
            let row = |value: &[u8]| Row { value: Bytes::copy_from_slice(value), expires: NEVER };
            let (ops, values) = change_ops(Some(&row(&old)), Some(&row(&new)));
            prop_assert!((1..=SPLICES_MAX).contains(&ops.len()));
            prop_assert_eq!(changed(&old, &ops, &values), new);
        }
    }
}

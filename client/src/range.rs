//! Ranges of keys, created from Rust's ranges or from a prefix. Pure.

use shkv_proto::keys;
use std::ops::{Range, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

/// Keys from `start` up to but not including `end`.
///
/// ```
/// use shkv_client::KeyRange;
///
/// assert_eq!(KeyRange::from("a".."c").end.as_deref(), Some(&b"c"[..]));
/// assert_eq!(KeyRange::from(..), KeyRange::default());
/// assert_eq!(KeyRange::prefix("ab"), KeyRange::from("ab".."ac"));
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyRange {
    /// The first key; empty means no lower bound.
    pub start: Vec<u8>,
    /// The first key after the range; `None` means no upper bound. So does an empty key, except in a delete, which
    /// refuses it.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Returns the range of all keys that start with `prefix`. An empty prefix gives an empty end, so a delete
    /// refuses it.
    ///
    /// ```
    /// let range = shkv_client::KeyRange::prefix([7, 255]);
    /// assert_eq!(range.end, Some(vec![8])); // 255 has no successor, so the byte before it gets one
    /// ```
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let prefix = prefix.as_ref();
        Self { start: prefix.to_vec(), end: if prefix.is_empty() { Some(vec![]) } else { keys::prefix_end(prefix) } }
    }

    /// Returns the intersection of two ranges.
    ///
    /// ```
    /// use shkv_client::KeyRange;
    ///
    /// let both = KeyRange::from("ab"..).and(KeyRange::prefix("a"));
    /// assert_eq!(both, KeyRange::from("ab".."b"));
    /// ```
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        let end = self.end.into_iter().chain(other.end).min_by(|a, b| (a.is_empty(), a).cmp(&(b.is_empty(), b)));
        Self { start: self.start.max(other.start), end }
    }

    /// Returns whether the range contains no possible key.
    ///
    /// ```
    /// use shkv_client::KeyRange;
    ///
    /// assert!(KeyRange::from("b".."a").is_empty());
    /// assert!(!KeyRange::from(..).is_empty());
    /// ```
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| !end.is_empty() && *end <= self.start)
    }

    /// Converts the range of a read. No key precedes an empty end, so that stands for none, as in every interface.
    #[doc(hidden)]
    pub fn to_read(range: impl Into<Self>) -> Self {
        let Self { start, end } = range.into();
        Self { start, end: end.filter(|end| !end.is_empty()) }
    }

    /// Reduces the range to the keys after `key` in the direction of the scan. Unlike `keys::bound_after` it reuses the
    /// bound's memory, because it is called for each row of a scan.
    pub(crate) fn skip_past(&mut self, key: &[u8], reverse: bool) {
        let bound = if reverse { self.end.get_or_insert_default() } else { &mut self.start };
        bound.clear();
        bound.extend_from_slice(key);
        if !reverse {
            bound.push(0);
        }
    }
}

impl From<RangeFull> for KeyRange {
    fn from(_: RangeFull) -> Self {
        Self::default()
    }
}

impl<K: AsRef<[u8]>> From<Range<K>> for KeyRange {
    fn from(range: Range<K>) -> Self {
        Self { start: range.start.as_ref().to_vec(), end: Some(range.end.as_ref().to_vec()) }
    }
}

impl<K: AsRef<[u8]>> From<RangeFrom<K>> for KeyRange {
    fn from(range: RangeFrom<K>) -> Self {
        Self { start: range.start.as_ref().to_vec(), end: None }
    }
}

impl<K: AsRef<[u8]>> From<RangeTo<K>> for KeyRange {
    fn from(range: RangeTo<K>) -> Self {
        Self { start: Vec::new(), end: Some(range.end.as_ref().to_vec()) }
    }
}

impl<K: AsRef<[u8]>> From<RangeInclusive<K>> for KeyRange {
    fn from(range: RangeInclusive<K>) -> Self {
        Self { start: range.start().as_ref().to_vec(), end: Some(keys::bound_after(range.end().as_ref(), false)) }
    }
}

impl<K: AsRef<[u8]>> From<RangeToInclusive<K>> for KeyRange {
    fn from(range: RangeToInclusive<K>) -> Self {
        Self { start: Vec::new(), end: Some(keys::bound_after(range.end.as_ref(), false)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_of_highest_bytes_has_no_upper_bound() {
        assert_eq!(KeyRange::prefix([255, 255]), KeyRange { start: vec![255, 255], end: None });
    }

    #[test]
    fn empty_end_is_no_bound() {
        assert_eq!(KeyRange::to_read(KeyRange::prefix("")), KeyRange::default());
        assert_eq!(KeyRange::prefix("").and(("a".."c").into()), KeyRange::from("a".."c"));
        assert_eq!(KeyRange::prefix("").and(("a"..).into()), KeyRange::from("a"..""));
        assert!(!KeyRange::prefix("").is_empty());
    }

    #[test]
    fn inclusive_range_ends_after_its_last_key() {
        let range = KeyRange::from("a"..="b");
        assert_eq!(range.end, Some(b"b\0".to_vec()));
    }

    #[test]
    fn skip_past_excludes_the_key_in_both_directions() {
        let range = KeyRange::from("a".."z");
        let rest_of = |reverse| {
            let mut rest = range.clone();
            rest.skip_past(b"m", reverse);
            rest
        };
        assert_eq!(rest_of(false), KeyRange::from(&b"m\0"[..]..&b"z"[..]));
        assert_eq!(rest_of(true), KeyRange::from("a".."m"));
    }
}

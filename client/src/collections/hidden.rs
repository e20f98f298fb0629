//! The range of keys that holds the pages of trees and the rows that name their owners, and how requests avoid it. Pure.

use super::whole::Root;
use bytes::Bytes;
use shkv_proto::message::{Failure, RefusalCode, Scan};
use shkv_proto::reserved::{KEYS, PAGE_ROWS, is_hidden};

/// First key of the range, inclusive: the prefix of the rows that name owners.
pub(crate) const START: &[u8] = PAGE_ROWS.start;
/// End of the range, exclusive: the key after the prefix of pages.
pub(crate) const END: &[u8] = PAGE_ROWS.end;

/// Returns whether a key is that of a page, or of a row that names the owner of pages.
#[must_use]
pub fn is_page_row(key: &[u8]) -> bool {
    (START..END).contains(&key)
}

/// Returns whether a range contains page rows that it must skip. A range within the internal rows asks for them, and skips nothing.
pub(crate) fn are_skipped(start: &[u8], end: Option<&[u8]>) -> bool {
    let is_explicit = start >= KEYS.start && end.is_some_and(|end| end <= KEYS.end);
    !is_explicit && start < END && end.is_none_or(|end| end > START)
}

/// Returns the parts of a range before and after the page rows that it must skip.
pub(crate) fn visible_parts(scan: Scan) -> Vec<Scan> {
    if !are_skipped(&scan.start, scan.end.as_deref()) {
        return vec![scan];
    }
    let mut parts = vec![Scan { end: Some(START.to_vec()), ..scan.clone() }, Scan { start: END.to_vec(), ..scan }];
    parts.retain(|part| part.end.as_ref().is_none_or(|end| part.start < *end));
    parts
}

/// Returns the cursor of a page of `scan`, moved past the page rows if it is among them. Returns `None` if the range ends there.
pub(crate) fn cursor_past(scan: &Scan, next: Vec<u8>) -> Option<Vec<u8>> {
    match scan.reverse {
        _ if !is_page_row(&next) => Some(next),
        true => (scan.start[..] < *START).then(|| START.to_vec()),
        false => scan.end.as_ref().is_none_or(|end| *END < end[..]).then(|| END.to_vec()),
    }
}

/// Checks that a client may write a value. A root that is copied without its pages, or a page without its root, destroys a collection.
pub(crate) fn check_write(key: &[u8], value: &Bytes) -> Result<(), Failure> {
    let problem = if is_page_row(key) {
        "the key is reserved for the pages of Redis collections"
    } else if is_hidden(key) {
        return Err(Failure::refusal(
            RefusalCode::Malformed,
            "the key is reserved for the records of idempotency keys",
        ));
    } else if Root::of(value).is_some() {
        "the value is only the root of a large Redis collection"
    } else {
        return Ok(());
    };
    let text = format!("{problem}; read the collection again, or pass a complete export to `shkv load`");
    Err(Failure::refusal(RefusalCode::Malformed, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collections::page::{owner_key, page_key};
    use shkv_proto::KeyspaceId;

    fn scan(start: &[u8], end: Option<&[u8]>) -> Scan {
        Scan::range(KeyspaceId(1), start.to_vec(), end.map(<[u8]>::to_vec))
    }

    #[test]
    fn only_ranges_that_ask_for_pages_contain_them() {
        assert!(is_page_row(&owner_key(0)) && is_page_row(&page_key(u64::MAX, u64::MAX)));
        assert!(!is_page_row(&shkv_proto::reserved::RedisRow::Cursor.prefix()) && !is_page_row(END));
        assert_eq!(visible_parts(scan(b"a", None)), [scan(b"a", Some(START)), scan(END, None)]);
        assert_eq!(visible_parts(scan(&page_key(1, 1), None)), [scan(END, None)]);
        assert_eq!(visible_parts(scan(b"", Some(&page_key(1, 1)))), [scan(b"", Some(START))]);
        for unchanged in [scan(b"a", Some(b"b")), scan(KEYS.start, Some(KEYS.end)), scan(END, None)] {
            assert_eq!(visible_parts(unchanged.clone()), [unchanged]);
        }
    }

    #[test]
    fn cursor_moves_past_pages_in_both_directions() {
        let page = page_key(1, 1).to_vec();
        assert_eq!(cursor_past(&scan(b"", None), b"k".to_vec()), Some(b"k".to_vec()));
        assert_eq!(cursor_past(&scan(b"", None), page.clone()), Some(END.to_vec()));
        assert_eq!(cursor_past(&scan(b"", Some(END)), page.clone()), None);
        assert_eq!(cursor_past(&Scan { reverse: true, ..scan(b"", None) }, page.clone()), Some(START.to_vec()));
        assert_eq!(cursor_past(&Scan { reverse: true, ..scan(START, None) }, page), None);
    }
}

//! Decodes the response to [`Changes`](crate::message::Changes). Pure.

use crate::codec::{self, CodecError};
use crate::message::{ChangeHead, ChangesDone, TxnId};
use bytes::Bytes;

/// Change of a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// Revision of the shard after the change, which is the version of the row unless it was removed.
    pub version: u64,
    /// The new value; `None` if the row was removed.
    pub value: Option<Bytes>,
    /// The batch or transaction that the change belongs to.
    pub txn: Option<TxnId>,
    /// Whether it is the removal of an expired row. Set only if [marks](crate::message::WITH_EXPIRY_MARKS) were requested.
    pub is_expired: bool,
}

/// A page of a shard's change buffer.
#[derive(Clone, Debug)]
pub struct ChangesPage {
    /// The changes, in log order. They share the memory of the response.
    pub changes: Vec<Change>,
    /// As in [`ChangesDone::upto`].
    pub upto: u64,
    /// As in [`ChangesDone::first`].
    pub first: u64,
    /// As in [`ChangesDone::opened`].
    pub opened: u64,
    /// As in [`ChangesDone::is_over`].
    pub is_over: bool,
}

impl ChangesPage {
    /// Decodes a response, and splits its tail into the values and the marks.
    ///
    /// # Errors
    /// [`CodecError`]; also if the lengths of the values do not add up to the tail.
    pub fn decode(head: &[u8], mut tail: Bytes) -> Result<Self, CodecError> {
        let ChangesDone { changes: heads, upto, first, opened, is_over } = codec::decode(head)?;
        let mut changes = Vec::with_capacity(heads.len());
        for ChangeHead { key, version, value_bytes, txn } in heads {
            let length = value_bytes.map_or(0, |bytes| bytes as usize);
            if length > tail.len() {
                return Err(CodecError::Malformed("the values of the changes are truncated".into()));
            }
            let value = tail.split_to(length);
            changes.push(Change { key, version, value: value_bytes.map(|_| value), txn, is_expired: false });
        }
        if tail.len() == changes.len() {
            for (change, mark) in changes.iter_mut().zip(std::mem::take(&mut tail)) {
                change.is_expired = mark == 1;
            }
        }
        if tail.is_empty() {
            Ok(Self { changes, upto, first, opened, is_over })
        } else {
            Err(CodecError::Trailing { extra: tail.len() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_with_wrong_value_lengths_are_refused() {
        let head = |value_bytes| {
            let change = ChangeHead { key: Bytes::from_static(b"k"), version: 7, value_bytes, txn: None };
            codec::encode(&ChangesDone { changes: vec![change], upto: 9, first: 3, opened: 0, is_over: false })
                .expect("the head is small")
        };
        assert!(ChangesPage::decode(&head(Some(2)), Bytes::from_static(b"v")).is_err());
        assert!(ChangesPage::decode(&head(None), Bytes::from_static(b"vv")).is_err());
        for (tail, is_expired) in [(&[][..], false), (&[0], false), (&[1], true)] {
            let page = ChangesPage::decode(&head(None), Bytes::from_static(tail)).expect("marks are optional");
            assert_eq!(page.changes[0].is_expired, is_expired);
        }
        let page = ChangesPage::decode(&head(Some(0)), Bytes::new()).expect("an empty value");
        assert_eq!((page.changes[0].value.as_deref(), page.upto, page.first), (Some(&b""[..]), 9, 3));
        assert_eq!(ChangesPage::decode(&head(None), Bytes::new()).expect("a removal").changes[0].value, None);
    }
}

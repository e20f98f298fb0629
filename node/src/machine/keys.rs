//! The keys of a log entry, for prefetches. An invalid write ends the search silently, because `apply` reports it. Pure.

use super::{BadEntry, ENTRY_FIXED_BYTES, WriteKind};
use crate::rows::items::read_items;
use shkv_proto::codec;
use shkv_proto::message::KeyPrefix;

/// Calls `notify` with the keys of an entry's single-row writes.
pub fn keys_of<'a>(data: &'a [u8], mut notify: impl FnMut(&'a [u8])) {
    let _ = read_items(data, ENTRY_FIXED_BYTES, |number, head, _| {
        if matches!(WriteKind::from_number(number), Some(WriteKind::Put | WriteKind::Delete | WriteKind::Change)) {
            let (prefix, _) = codec::decode_borrowed_prefix::<KeyPrefix<'_>>(head).map_err(BadEntry::from)?;
            notify(prefix.key);
        }
        Ok(())
    });
}

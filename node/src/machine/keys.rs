//! The keys of a log entry, for prefetches. An invalid write ends the search silently, because `apply` reports it. Pure.

use super::{ENTRY_FIXED_BYTES, WriteKind};
use crate::rows::items::read_items;
use shkv_proto::codec;
use shkv_proto::message::{Batch, KeyPrefix};

/// Calls `notify` with the keys of an entry's single-row writes and batches.
pub fn keys_of<'a>(data: &'a [u8], mut notify: impl FnMut(&'a [u8])) {
    let _ = read_items(data, ENTRY_FIXED_BYTES, |number, head, _| {
        match WriteKind::from_number(number) {
            Some(WriteKind::Put | WriteKind::Delete | WriteKind::Change) => {
                notify(codec::decode_borrowed_prefix::<KeyPrefix<'_>>(head)?.0.key);
            }
            Some(WriteKind::Batch) => {
                codec::decode_borrowed::<Batch<'_>>(head)?.ops.iter().for_each(|op| notify(op.key()));
            }
            _ => {}
        }
        Ok(())
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::EntryBuilder;
    use shkv_proto::KeyspaceId;
    use shkv_proto::message::{BatchOp, Condition, Write};

    /// The Redis front end sends all its writes as batches.
    #[test]
    fn keys_of_batches_are_prefetched_like_those_of_single_writes() {
        let (keyspace, condition) = (KeyspaceId(1), Condition::Always);
        let write = Write { keyspace, key: b"a", condition, id: None };
        let ops = vec![BatchOp::Put { key: b"b", value_bytes: 1, condition }, BatchOp::Delete { key: b"c", condition }];
        let mut entry = EntryBuilder::default();
        entry.begin(0);
        entry.add(WriteKind::Put, &codec::encode(&write).unwrap(), b"1");
        entry.add(WriteKind::Batch, &codec::encode(&Batch { keyspace, ops, id: None }).unwrap(), b"2");
        let (data, mut keys) = (entry.finish(), vec![]);
        keys_of(&data, |key| keys.push(key));
        assert_eq!(keys, [b"a", b"b", b"c"]);
    }
}

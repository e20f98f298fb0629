//! The changes of a shard with a history, in the form in which they are stored: first with a memtable, then in redb. Pure.
//!
//! A block is a sequence of changes, each an encoded [`LoggedChange`] followed by its value.

use crate::rows::history::{ChangePage, SCANNED_MAX};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shkv_proto::codec::{self, CodecError};
use shkv_proto::message::{ChangeHead, NEVER, TxnId};

/// Maximum bytes of a block with several changes. With its key it fits a page of redb of 64 KiB.
const BLOCK_BYTES: usize = if cfg!(debug_assertions) { 1 << 10 } else { 63 << 10 };
/// Upper bound of the encoded size of a change without its key and value.
const FIXED_BYTES_MAX: usize = 64;

/// A change without its value.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LoggedChange<'a> {
    /// The revision of the change.
    pub version: u64,
    /// The transaction that it belongs to.
    pub txn: Option<TxnId>,
    /// Expiry time of the row in milliseconds since 1970. A removal has a time only if the row had expired by then.
    pub expires: Option<u64>,
    /// The key.
    #[serde(serialize_with = "codec::as_bytes")]
    pub key: &'a [u8],
    /// Length of the value; `None` if the row was deleted.
    pub value_bytes: Option<u32>,
}

/// Changes in log order.
#[derive(Debug, Default)]
pub struct ChangeLog {
    /// The blocks, each with the revision of its last change.
    blocks: Vec<(u64, Vec<u8>)>,
    bytes: usize,
}

impl ChangeLog {
    /// Returns the memory use in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a change.
    pub fn push(&mut self, change: &LoggedChange<'_>, value: &[u8]) {
        let bytes_max = FIXED_BYTES_MAX + change.key.len() + value.len();
        if self.blocks.last().is_none_or(|(_, block)| block.len() + bytes_max > BLOCK_BYTES) {
            // The first block grows with its changes, so that shards with few changes take little memory.
            let capacity = if self.blocks.is_empty() { bytes_max } else { bytes_max.max(BLOCK_BYTES) };
            if let Some((_, full)) = self.blocks.last_mut() {
                self.bytes -= full.capacity();
                full.shrink_to_fit();
                self.bytes += full.capacity();
            }
            self.blocks.push((0, Vec::with_capacity(capacity)));
            self.bytes += capacity;
        }
        let (last, block) = self.blocks.last_mut().expect("a block was added");
        let before = block.capacity();
        codec::encode_into(change, block).expect("a key is shorter than a head");
        block.extend_from_slice(value);
        *last = change.version;
        self.bytes += block.capacity() - before;
    }

    /// Returns the blocks with changes after a revision, each with the revision of its last change.
    #[must_use]
    pub fn blocks_after(&self, revision: u64) -> &[(u64, Vec<u8>)] {
        &self.blocks[self.blocks.partition_point(|(last, _)| *last <= revision)..]
    }
}

/// Collects a page of changes from consecutive blocks, by the rules of [`ChangeHistory::read`](super::history::ChangeHistory::read).
pub struct ChangeReader<'a> {
    page: ChangePage,
    start: &'a [u8],
    end: Option<&'a [u8]>,
    bytes_left: usize,
    scanned: usize,
    last_txn: Option<TxnId>,
}

impl<'a> ChangeReader<'a> {
    /// Starts a page of the changes after the revision `after` to keys from `start` (inclusive) to `end` (exclusive).
    #[must_use]
    pub fn new(after: u64, start: &'a [u8], end: Option<&'a [u8]>, bytes_max: usize) -> Self {
        let page = ChangePage { upto: after, ..ChangePage::default() };
        Self { page, start, end, bytes_left: bytes_max, scanned: 0, last_txn: None }
    }

    /// Returns the revision up to which changes were read.
    #[must_use]
    pub fn upto(&self) -> u64 {
        self.page.upto
    }

    /// Reads a block. Returns whether the page has room for more.
    ///
    /// # Errors
    /// [`CodecError`] if the block is damaged.
    pub fn read(&mut self, mut block: &[u8]) -> Result<bool, CodecError> {
        while !block.is_empty() {
            let (change, used) = codec::decode_borrowed_prefix::<LoggedChange<'_>>(block)?;
            let LoggedChange { version, txn, expires, key, value_bytes } = change;
            block = &block[used..];
            let value = block.split_off(..value_bytes.unwrap_or(0) as usize);
            let value = value.ok_or_else(|| CodecError::Malformed("a block of changes ends inside a value".into()))?;
            if version <= self.page.upto {
                continue;
            }
            let continues_txn = txn.is_some() && txn == self.last_txn;
            if !continues_txn && (self.bytes_left == 0 || self.scanned >= SCANNED_MAX) {
                self.page.has_more = true;
                return Ok(false);
            }
            self.last_txn = txn;
            self.scanned += 1 + value.len() / 1024; // large values take longer to read from the disk
            self.page.upto = version;
            if key < self.start || self.end.is_some_and(|end| key >= end) {
                continue;
            }
            self.bytes_left = self.bytes_left.saturating_sub(used + value.len());
            self.page.values.extend_from_slice(value);
            self.page.expires.push(expires.unwrap_or(NEVER));
            self.page.changes.push(ChangeHead { key: Bytes::copy_from_slice(key), version, value_bytes, txn });
        }
        Ok(true)
    }

    /// Ends the page. The blocks had all changes up to `last`, and the shard is at `revision`.
    #[must_use]
    pub fn finish(mut self, last: u64, revision: u64) -> ChangePage {
        if !self.page.has_more {
            self.page.upto = self.page.upto.max(last);
            self.page.has_more = last < revision;
        }
        self.page
    }
}

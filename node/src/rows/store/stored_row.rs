//! The stored form of a row. Pure.

use super::error::StoreError;
use super::large_rows;
use shkv_proto::message::NEVER;

/// Bytes of a stored row before its value, if it never expires.
pub(super) const ROW_FIXED_BYTES: usize = 9;

/// Returns whether these bytes are a stored row.
#[must_use]
pub fn is_row(stored: &[u8]) -> bool {
    decode_row(stored).is_ok()
}

/// A decoded row. Its stored form is a byte of flags (1 if it expires), the version, the expiry time if it has one, and the value.
#[derive(Clone, Copy, Debug)]
pub struct StoredRow<'a> {
    /// Revision of the write.
    pub version: u64,
    /// Expiry time in milliseconds since 1970, or [`NEVER`].
    pub expires: u64,
    /// The value.
    pub value: &'a [u8],
}

impl StoredRow<'_> {
    /// Returns the row, unless it has expired at the shard clock `now`.
    pub(super) fn visible_at(self, now: u64) -> Option<Self> {
        (self.expires > now).then_some(self)
    }
}

/// Replaces the contents of `stored` with the stored form of a row.
pub(super) fn encode_row(stored: &mut Vec<u8>, version: u64, expires: u64, value: &[u8]) {
    stored.clear();
    append_row(stored, version, expires, value);
    debug_assert!(is_row(stored), "the stored row cannot be read");
}

/// Appends the stored form of a row.
pub(super) fn append_row(stored: &mut Vec<u8>, version: u64, expires: u64, value: &[u8]) {
    stored.push(u8::from(expires != NEVER));
    stored.extend_from_slice(&version.to_le_bytes());
    if expires != NEVER {
        stored.extend_from_slice(&expires.to_le_bytes());
    }
    stored.extend_from_slice(value);
}

pub(super) fn decode_row(stored: &[u8]) -> Result<StoredRow<'_>, StoreError> {
    large_rows::record(stored.len());
    split_row(stored)
}

/// Like [`decode_row`], for a row that was not read for a client.
pub(super) fn split_row(stored: &[u8]) -> Result<StoredRow<'_>, StoreError> {
    if let Some((fixed, rest)) = stored.split_first_chunk::<ROW_FIXED_BYTES>() {
        match (fixed, rest.split_first_chunk()) {
            ([0, version @ ..], _) => {
                return Ok(StoredRow { version: u64::from_le_bytes(*version), expires: NEVER, value: rest });
            }
            ([1, version @ ..], Some((expires, value))) => {
                let (version, expires) = (u64::from_le_bytes(*version), u64::from_le_bytes(*expires));
                return Ok(StoredRow { version, expires, value });
            }
            _ => {}
        }
    }
    Err(StoreError("a row on the disk has a format that this build does not support".into()))
}

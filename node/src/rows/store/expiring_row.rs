//! An entry of the [expiry index](super::expiries). Pure.

use super::stored_row::split_row;
use shkv_proto::message::NEVER;

/// Size of the expiry time at the start of an index key, in bytes.
const EXPIRY_BYTES: usize = 8;

/// An entry of the index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExpiringRow {
    pub(super) position: Vec<u8>,
    /// The version of the row that expires; `None` if that row was replaced or deleted.
    pub version: Option<u64>,
}

impl ExpiringRow {
    pub(super) fn new(key: &[u8], expires: u64, version: Option<u64>) -> Self {
        Self { position: [&expires.to_be_bytes(), key].concat(), version }
    }

    /// Returns the entry that must leave the index when the stored row `newer` takes the place of `older`.
    #[inline]
    pub(super) fn of_replaced(key: &[u8], older: &[u8], newer: &[u8]) -> Option<Self> {
        let expires = expiry_of(older);
        (expires != NEVER && expires != expiry_of(newer)).then(|| Self::new(key, expires, None))
    }

    /// Returns the entry's key in the index, after which a later read can continue.
    #[must_use]
    pub fn position(&self) -> &[u8] {
        &self.position
    }

    /// Returns the key of the row.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.position[EXPIRY_BYTES..]
    }

    /// Returns the expiry time, in milliseconds since 1970.
    #[must_use]
    pub fn expires(&self) -> u64 {
        self.position.first_chunk().map_or(NEVER, |expires| u64::from_be_bytes(*expires))
    }
}

/// Returns the expiry time of a stored row; [`NEVER`] for a tombstone.
#[inline]
pub(super) fn expiry_of(stored: &[u8]) -> u64 {
    if stored.is_empty() { NEVER } else { split_row(stored).map_or(NEVER, |row| row.expires) }
}

//! The ids of stream entries, and their forms in arguments. Pure.

use crate::resp::reply::Reply;
use crate::storage::encoding::Damaged;
use bytes::{Buf, Bytes};
use std::fmt;

/// The id of a stream entry: a time in milliseconds in the upper 64 bits, and a sequence number in the lower ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct EntryId(u128);

/// Returns the error for an argument that is not an id.
pub(crate) fn invalid_id() -> Reply {
    Reply::error("Invalid stream ID specified as stream command argument")
}

/// Parses one half of an id.
pub(crate) fn half(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

impl EntryId {
    /// `0-0`, which no entry has.
    pub(crate) const MIN: Self = Self(0);
    pub(crate) const MAX: Self = Self(u128::MAX);

    pub(crate) fn new(ms: u64, sequence: u64) -> Self {
        Self(u128::from(ms) << 64 | u128::from(sequence))
    }

    /// Parses `MS-SEQUENCE`, or `MS` for the sequence number 0.
    #[must_use]
    pub fn from_text(text: &[u8]) -> Option<Self> {
        Self::with_default(text, 0)
    }

    fn with_default(text: &[u8], sequence: u64) -> Option<Self> {
        Some(match text.iter().position(|byte| *byte == b'-') {
            Some(at) => Self::new(half(&text[..at])?, half(&text[at + 1..])?),
            None => Self::new(half(text)?, sequence),
        })
    }

    /// Parses an argument like [`EntryId::from_text`].
    pub(crate) fn parse(text: &[u8]) -> Result<Self, Reply> {
        Self::from_text(text).ok_or_else(invalid_id)
    }

    /// Parses an id, `-` or `+`. `sequence` completes an id that has only a time.
    pub(crate) fn parse_bound(text: &[u8], sequence: u64) -> Result<Self, Reply> {
        match text {
            b"-" => Ok(Self::MIN),
            b"+" => Ok(Self::MAX),
            _ => Self::with_default(text, sequence).ok_or_else(invalid_id),
        }
    }

    /// Parses the start of a range, which is exclusive after `(`. Returns the first id in the range.
    pub(crate) fn parse_first(text: &[u8]) -> Result<Self, Reply> {
        let Some(text) = text.strip_prefix(b"(") else { return Self::parse_bound(text, 0) };
        Self::parse(text)?.next().ok_or_else(|| Reply::error("invalid start ID for the interval"))
    }

    /// Parses the end of a range, which is exclusive after `(`. Returns the last id in the range.
    pub(crate) fn parse_last(text: &[u8]) -> Result<Self, Reply> {
        let Some(text) = text.strip_prefix(b"(") else { return Self::parse_bound(text, u64::MAX) };
        let id = Self::with_default(text, u64::MAX).ok_or_else(invalid_id)?;
        id.0.checked_sub(1).map(Self).ok_or_else(|| Reply::error("invalid end ID for the interval"))
    }

    pub(crate) fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }

    /// Returns the smallest greater id.
    #[must_use]
    pub fn next(self) -> Option<Self> {
        self.0.checked_add(1).map(Self)
    }

    /// Returns 16 bytes that sort like the id.
    pub(crate) fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// Removes and returns what [`EntryId::to_bytes`] has returned.
    pub(crate) fn take(rest: &mut Bytes) -> Result<Self, Damaged> {
        rest.try_get_u128().map(Self).map_err(|_| Damaged)
    }

    /// Returns the id with which a key of the tree ends.
    pub(crate) fn in_key(key: &[u8]) -> Result<Self, Damaged> {
        Ok(Self(u128::from_be_bytes(*key.last_chunk().ok_or(Damaged)?)))
    }

    pub(crate) fn reply(self) -> Reply {
        Reply::Bulk(self.to_string().into())
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms(), self.0 as u64)
    }
}

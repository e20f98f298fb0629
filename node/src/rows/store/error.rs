//! The error type of the store.

use super::page_checksums::CHECKSUM_MISMATCH;
use crate::log::is_no_space;
use shkv_proto::codec;

/// Message of [`StoreError::stopped`].
const STOPPED: &str = "the node is stopping";
/// Message of an error for which [`StoreError::is_no_space`] is true.
const NO_SPACE: &str = "no space left on the disk";
/// Message of [`StoreError::uncached`].
const UNCACHED: &str = "a row is not in memory";
/// Start of the error message for a file that redb can read, but whose contents are inconsistent.
const INCONSISTENT: &str = "its contents are inconsistent";

/// An error of the store.
#[derive(Debug, Clone, thiserror::Error)]
#[error("store: {0}")]
pub struct StoreError(pub(super) String);

impl StoreError {
    /// Creates the error of a store that accepts no more work because the node is stopping.
    #[must_use]
    pub fn stopped() -> Self {
        Self(STOPPED.into())
    }

    /// Returns whether the operation failed only because the node is stopping.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.0 == STOPPED
    }

    pub(super) fn uncached() -> Self {
        Self(UNCACHED.into())
    }

    /// Returns whether a read from memory must be repeated on a thread that may wait for the disk.
    #[must_use]
    pub fn is_uncached(&self) -> bool {
        self.0 == UNCACHED
    }

    /// Returns whether the disk was full while the store was opened. Later writes wait for space instead.
    #[must_use]
    pub fn is_no_space(&self) -> bool {
        self.0 == NO_SPACE
    }

    /// Returns whether the file is damaged: its contents differ from what was written.
    pub(super) fn is_damage(&self) -> bool {
        self.0.contains(CHECKSUM_MISMATCH) || self.0.starts_with(INCONSISTENT)
    }

    pub(super) fn invalid(what: &str) -> Self {
        Self(format!("{INCONSISTENT}: {what} is invalid"))
    }

    pub(super) fn of(error: impl Into<redb::Error>) -> Self {
        let error: redb::Error = error.into();
        Self(match &error {
            redb::Error::Io(error) if is_no_space(error) => NO_SPACE.into(),
            redb::Error::DatabaseAlreadyOpen => "the data directory is in use by another process".into(),
            redb::Error::Corrupted(what) => format!("{INCONSISTENT}: {what}"),
            other => other.to_string(),
        })
    }
}

/// Returns the result of a read from memory; `None` if a row [is not cached](StoreError::is_uncached).
///
/// # Errors
/// Its other errors.
pub fn if_cached<T>(read: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
    read.map(Some).or_else(|error| if error.is_uncached() { Ok(None) } else { Err(error) })
}

impl From<codec::CodecError> for StoreError {
    fn from(error: codec::CodecError) -> Self {
        Self(error.to_string())
    }
}

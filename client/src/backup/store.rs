//! Where a backup puts its pages. Pure.

use crate::copying::Page;
use crate::error::Error;
use shkv_proto::message::CopyProgress;
use shkv_proto::{KeyspaceId, ShardId};

/// A shard with its keyspace.
pub type ShardOfKeyspace = (KeyspaceId, ShardId);

/// The copies of shards.
pub trait CopyStore: Sync {
    /// Why a copy cannot be read or written.
    type Error: Send;

    /// Returns the progress of the last page of a shard's copy. Starts a copy if none is in progress.
    fn progress(&self, shard: ShardOfKeyspace) -> Result<CopyProgress, Self::Error>;

    /// Abandons a copy that cannot be continued, and starts an empty one.
    fn restart(&self, shard: ShardOfKeyspace) -> Result<(), Self::Error>;

    /// Appends a page.
    fn append(&self, shard: ShardOfKeyspace, page: &Page) -> Result<(), Self::Error>;

    /// Makes the pages of a copy durable.
    fn sync(&self, shard: ShardOfKeyspace) -> Result<(), Self::Error>;
}

/// Why a backup has not reached a moment.
#[derive(Debug)]
pub enum BackupError<E> {
    /// A request has failed.
    Cluster(Error),
    /// The [`CopyStore`] has failed.
    Store(E),
}

impl<E> From<Error> for BackupError<E> {
    fn from(error: Error) -> Self {
        Self::Cluster(error)
    }
}

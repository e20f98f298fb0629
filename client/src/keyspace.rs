//! A keyspace: its id, and the shards of its keys.

use crate::connection::{Connection, OpenSnapshot, RequestOptions, SnapshotRead, Transport};
use crate::error::Error;
use crate::inner::Inner;
use shkv_proto::ids::KeyspaceId;
use shkv_proto::map::DEFAULT_KEYSPACE;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A keyspace of a cluster: a named, ordered map of bytes to bytes. Cloning it is cheap.
///
/// The name is looked up once. If a Redis client's `SWAPDB` later gives the keyspace another name, this value keeps referring to its rows.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let users = client.keyspace("users").await?;
/// users.put("ada", "1815").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Keyspace {
    inner: Arc<Inner>,
    /// `None` is the default keyspace, which is looked up at its first use.
    id: Option<KeyspaceId>,
    /// See [`RequestOptions::hides_pages`].
    pub(crate) hides_pages: bool,
    /// The snapshot that reads use.
    snapshot: Option<Arc<OpenSnapshot>>,
}

impl Keyspace {
    pub(crate) fn new(inner: Arc<Inner>, id: Option<KeyspaceId>) -> Self {
        Self { inner, id, hides_pages: true, snapshot: None }
    }

    /// Returns a keyspace of the same client whose reads use a snapshot.
    pub(crate) fn at(&self, id: KeyspaceId, snapshot: Arc<OpenSnapshot>) -> Self {
        Self { id: Some(id), snapshot: Some(snapshot), ..self.clone() }
    }

    /// Returns the snapshot that reads use.
    pub(crate) fn snapshot_read(&self) -> Option<SnapshotRead> {
        Some(SnapshotRead { id: self.snapshot.as_ref()?.id(), keyspace: self.id? })
    }

    /// Returns the same keyspace, with the roots and the pages of large Redis collections as they are stored. Not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn with_pages(&self) -> Self {
        Self { hides_pages: false, ..self.clone() }
    }

    /// Reads the first rows of a range as one response of an HTTP list does. Not a stable API.
    #[doc(hidden)]
    pub async fn scan_atomic(&self, range: crate::KeyRange, rows_max: usize) -> Result<Vec<crate::Row>, Error> {
        let options = self.options(self.inner.config.deadline);
        let scan = shkv_proto::message::Scan::range(self.id(options.deadline).await?, range.start, range.end);
        Ok(self.connection().scan_atomic(&scan, rows_max, &options).await?.rows)
    }

    /// Returns the time of a key's shard, in milliseconds since 1970. Not a stable API.
    #[doc(hidden)]
    pub async fn shard_time_ms(&self, key: &[u8]) -> Result<u64, Error> {
        let options = self.options(self.inner.config.deadline);
        Ok(self.connection().get_stored(self.id(options.deadline).await?, key, true, &options).await?.now)
    }

    /// Returns the options of a linearizable request, or of one at the snapshot.
    pub(crate) fn options(&self, timeout: Duration) -> RequestOptions {
        let options = RequestOptions { hides_pages: self.hides_pages, ..RequestOptions::within(timeout) };
        match self.snapshot_read() {
            Some(snapshot) => options.at(snapshot),
            None => options,
        }
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.inner
    }

    pub(crate) fn connection(&self) -> Connection {
        Connection(Transport::Network(self.inner.clone()))
    }

    /// Returns the id of the keyspace. The id of the default keyspace is looked up at the first call, and then cached.
    pub(crate) async fn id(&self, deadline: Instant) -> Result<KeyspaceId, Error> {
        if let Some(id) = self.id.or_else(|| self.inner.default_keyspace.get().copied()) {
            return Ok(id);
        }
        let id = Box::pin(self.inner.find_keyspace(DEFAULT_KEYSPACE, deadline)).await?;
        Ok(*self.inner.default_keyspace.get_or_init(|| id))
    }

    /// Returns the shard of a key. Returns `None` if the keyspace was dropped, or if it is the default keyspace and has not been used yet.
    /// A batch is cheapest if all its keys are in one shard.
    ///
    /// ```no_run
    /// # fn example(users: shkv_client::Keyspace) {
    /// let together = users.shard_of("ada") == users.shard_of("bob");
    /// # }
    /// ```
    #[must_use]
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> Option<u32> {
        let id = self.id.or_else(|| self.inner.default_keyspace.get().copied())?;
        self.inner.view().routes.shard_of(id, key.as_ref()).map(|shard| shard.id.0)
    }
}

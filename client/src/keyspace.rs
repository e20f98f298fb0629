//! A keyspace: its name or id, and the shards of its keys.

use crate::call::span_of;
use crate::connection::{Connection, OpenSnapshot, RequestOptions, SnapshotRead, Transport};
use crate::error::Error;
use crate::inner::Inner;
use shkv_proto::ids::{Epoch, KeyspaceId};
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::message::RefusalCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A keyspace of a cluster: a named, ordered map of bytes to bytes. Cloning it is cheap.
///
/// Each call uses the rows that have the name at that time, also after a Redis client's `SWAPDB`. A scan that has
/// returned rows fails after a swap, and a lock is lost.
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
    binding: Binding,
    /// See [`RequestOptions::hides_pages`].
    pub(crate) hides_pages: bool,
    /// The snapshot that reads use.
    snapshot: Option<Arc<OpenSnapshot>>,
    /// Set only in the copy that a single write owns.
    pub(crate) idempotency_key: Option<Arc<[u8]>>,
}

/// How a [`Keyspace`] finds its rows.
#[derive(Clone, Debug)]
pub(crate) enum Binding {
    /// By the name `default`, at each call.
    Default,
    /// By this name, at each call.
    Name(Arc<str>),
    /// By an id. With the epoch at which its name was looked up, calls fail once the rows have lost that name.
    Id(KeyspaceId, Option<Epoch>),
}

impl Keyspace {
    pub(crate) fn new(inner: Arc<Inner>, binding: Binding) -> Self {
        Self { inner, binding, hides_pages: true, snapshot: None, idempotency_key: None }
    }

    /// Returns a keyspace of the same client whose reads use a snapshot.
    pub(crate) fn at(&self, id: KeyspaceId, snapshot: Arc<OpenSnapshot>) -> Self {
        Self { binding: Binding::Id(id, None), snapshot: Some(snapshot), ..self.clone() }
    }

    /// Returns the snapshot that reads use.
    pub(crate) fn snapshot_read(&self) -> Option<SnapshotRead> {
        let Binding::Id(keyspace, _) = self.binding else { return None };
        Some(SnapshotRead { id: self.snapshot.as_ref()?.id(), keyspace })
    }

    /// Returns the rows that have the name now, for work of several calls. They fail after a swap. Not a stable API.
    #[doc(hidden)]
    pub async fn bound(&self) -> Result<Self, Error> {
        let (id, resolved_at) = self.resolve(span_of(self.inner.config.deadline).deadline).await?;
        Ok(Self { binding: Binding::Id(id, resolved_at), ..self.clone() })
    }

    /// Returns the rows that have the name in the cached map, and stays with them after a swap. Not a stable API.
    #[doc(hidden)]
    pub async fn by_id(&self) -> Result<Self, Error> {
        let deadline = span_of(self.inner.config.deadline).deadline;
        Ok(Self { binding: Binding::Id(self.id(deadline).await?, None), ..self.clone() })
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
        let range = &range;
        let scan = |id, options| async move {
            let scan = shkv_proto::message::Scan::range(id, range.start.clone(), range.end.clone());
            self.connection().scan_atomic(&scan, rows_max, &options).await
        };
        Ok(self.call(self.inner.config.deadline, scan).await?.rows)
    }

    /// Returns the time of a key's shard, in milliseconds since 1970. Not a stable API.
    #[doc(hidden)]
    pub async fn shard_time_ms(&self, key: &[u8]) -> Result<u64, Error> {
        let get = |id, options| async move { self.connection().get_stored(id, key, true, &options).await };
        Ok(self.call(self.inner.config.deadline, get).await?.now)
    }

    /// Returns the options of a linearizable request, or of one at the snapshot.
    pub(crate) fn options(&self, timeout: Duration) -> RequestOptions {
        self.options_until(span_of(timeout).deadline, self.resolved_at())
    }

    #[inline]
    fn options_until(&self, deadline: Instant, resolved_at: Option<Epoch>) -> RequestOptions {
        let options = RequestOptions {
            hides_pages: self.hides_pages,
            resolved_at,
            idempotency_key: self.idempotency_key.clone(),
            ..RequestOptions::until(deadline)
        };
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

    /// Returns the name by which each call finds the rows, or their fixed id.
    fn name_or_id(&self) -> Result<&str, KeyspaceId> {
        match &self.binding {
            Binding::Default => Ok(DEFAULT_KEYSPACE),
            Binding::Name(name) => Ok(name),
            Binding::Id(id, _) => Err(*id),
        }
    }

    /// Returns the value of [`RequestOptions::resolved_at`] for a keyspace that is [bound](Self::bound).
    pub(crate) fn resolved_at(&self) -> Option<Epoch> {
        if let Binding::Id(_, resolved_at) = self.binding { resolved_at } else { None }
    }

    /// Returns the id of the rows, and the epoch of the map in which they have the name.
    async fn resolve(&self, deadline: Instant) -> Result<(KeyspaceId, Option<Epoch>), Error> {
        loop {
            match self.resolve_cached() {
                Ok(resolved) => return Ok(resolved),
                Err(name) => Box::pin(self.inner.find_keyspace(name, deadline)).await?,
            };
        }
    }

    /// Like [`Keyspace::resolve`], by the cached map. The error is the name that it lacks.
    fn resolve_cached(&self) -> Result<(KeyspaceId, Option<Epoch>), &str> {
        match self.name_or_id() {
            Ok(name) => self.inner.resolve_cached(name).map(|(id, epoch)| (id, Some(epoch))).ok_or(name),
            Err(id) => Ok((id, self.resolved_at())),
        }
    }

    /// Returns the id of the rows. For more than one request, the keyspace must be [bound](Self::bound).
    pub(crate) async fn id(&self, deadline: Instant) -> Result<KeyspaceId, Error> {
        Ok(self.resolve(deadline).await?.0)
    }

    /// Runs `request`, and repeats it on other rows if it was refused because they have the name now. It must write at
    /// most once.
    pub(crate) async fn call<T, E: Into<Error>, F: Future<Output = Result<T, E>>>(
        &self,
        timeout: Duration,
        request: impl Fn(KeyspaceId, RequestOptions) -> F,
    ) -> Result<T, Error> {
        let deadline = span_of(timeout).deadline;
        loop {
            let (id, resolved_at) = match self.resolve_cached() {
                Ok(resolved) => resolved,
                Err(_) => Box::pin(self.resolve(deadline)).await?,
            };
            match request(id, self.options_until(deadline, resolved_at)).await.map_err(Into::into) {
                Err(error) if self.has_other_rows(resolved_at, &error) => {}
                result => return result,
            }
        }
    }

    /// Returns whether `error` is the refusal of rows that had the name at `resolved_at`, and a newer map has the name.
    pub(crate) fn has_other_rows(&self, resolved_at: Option<Epoch>, error: &Error) -> bool {
        let newest = || self.inner.resolve_cached(self.name_or_id().ok()?).map(|(_, epoch)| epoch);
        error.code() == Some(RefusalCode::UnknownKeyspace) && newest() > resolved_at
    }

    /// Returns the shard of a key, or `None` if the keyspace was dropped. A batch is cheapest if all its keys are in
    /// one shard.
    ///
    /// ```no_run
    /// # fn example(users: shkv_client::Keyspace) {
    /// let together = users.shard_of("ada") == users.shard_of("bob");
    /// # }
    /// ```
    #[must_use]
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> Option<u32> {
        let view = self.inner.view();
        let id = self.name_or_id().map_or_else(Some, |name| view.keyspace(name))?;
        view.routes.shard_of(id, key.as_ref()).map(|shard| shard.id.0)
    }
}

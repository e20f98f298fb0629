//! Snapshots: the rows of keyspaces at one moment.

#![expect(clippy::disallowed_methods, reason = "starts a task: to release the snapshot of a cancelled call")]

use crate::client::Client;
use crate::connection::{OpenSnapshot, RequestOptions, SNAPSHOT_TTL_DEFAULT, SnapshotHandle, SnapshotLease};
use crate::count::Count;
use crate::error::Error;
use crate::get_many::GetMany;
use crate::keyspace::Keyspace;
use crate::point::{Call, Get};
use crate::range::KeyRange;
use crate::scan::Scan;
use shkv_net::task::boxed;
use shkv_proto::access::Caller;
use shkv_proto::message::{NodeHistory, SnapshotPurpose, TakeSnapshotDone, check_history, check_snapshot_ttl};
use shkv_proto::{KeyspaceId, NodeId};
use std::future::IntoFuture;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The rows of one or more keyspaces at one moment; see [`Client::snapshot`].
///
/// It has every write that was acknowledged before it was requested, and all or nothing of each transaction. If it has a write, it has all
/// writes that were acknowledged before that one started. Its reads ignore their `consistency`, and never wait for writes.
///
/// The client renews the snapshot while this value, a clone or one of its scans exists, and then releases it. A snapshot ends after 24 hours,
/// when its keyspace is resharded, or when a node has no disk space for its old rows. Reads then fail with
/// [`RefusalCode::Forgotten`](crate::RefusalCode::Forgotten).
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let snapshot = client.snapshot().await?;
/// let accounts = snapshot.count(..).prefix("account/").await?;
/// let mut rows = snapshot.scan(..).prefix("account/").rows();
/// while let Some(row) = rows.next().await? {
///     println!("one of {accounts}: {:?}", row.value);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The keyspace that the reads use.
    rows: Keyspace,
    open: Arc<OpenSnapshot>,
}

impl Snapshot {
    fn new(of_client: &Keyspace, open: Arc<OpenSnapshot>, keyspace: KeyspaceId) -> Self {
        Self { rows: of_client.at(keyspace, open.clone()), open }
    }

    /// Reads one row when awaited.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        self.rows.get(key)
    }

    /// Reads several rows when awaited.
    pub fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> GetMany {
        self.rows.get_many(keys)
    }

    /// Reads rows in order, page by page.
    pub fn scan(&self, range: impl Into<KeyRange>) -> Scan {
        self.rows.scan(range)
    }

    /// Counts the rows of a range when awaited.
    pub fn count(&self, range: impl Into<KeyRange>) -> Count {
        self.rows.count(range)
    }

    /// Returns the same snapshot, with reads that use another of its keyspaces: the one that had this name when it was taken.
    ///
    /// # Errors
    /// [`Error::Refused`] if the snapshot does not have the keyspace.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let users = client.snapshot().keyspaces(["users", "orders"]).await?;
    /// let orders = users.keyspace("orders")?;
    /// println!("{} users have {} orders", users.count(..).await?, orders.count(..).await?);
    /// # Ok(())
    /// # }
    /// ```
    pub fn keyspace(&self, name: &str) -> Result<Self, Error> {
        Ok(Self::new(&self.rows, self.open.clone(), self.open.handle.read_of(name)?.keyspace))
    }

    /// Returns the id by which other processes read the snapshot: see [`Client::open_snapshot`], and the parameter `snapshot` of HTTP.
    #[must_use]
    pub fn id(&self) -> String {
        self.open.handle.to_string()
    }

    /// Returns the time of the snapshot, by the clock of one node.
    #[must_use]
    pub fn time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.open.handle.unix_ms)
    }

    /// Stops renewing the snapshot without releasing it, and returns its id. It expires after its [time to live](NewSnapshot::ttl).
    #[must_use]
    pub fn detach(self) -> String {
        self.open.lease.iter().for_each(SnapshotLease::detach);
        self.id()
    }

    /// Releases the snapshot for all its users, and waits until that is done. A snapshot that is only dropped is released in the
    /// background, which a process that exits may not complete.
    ///
    /// # Errors
    /// [`Error::Refused`] or [`Error::Unavailable`]. The snapshot then expires.
    pub async fn release(self) -> Result<(), Error> {
        let (handle, options) = (&self.open.handle, RequestOptions::within(self.rows.inner().config.deadline));
        let released = self.rows.connection().keep_snapshot(handle.id, &handle.keyspace_ids(), 0, &options).await;
        self.open.lease.iter().for_each(SnapshotLease::detach); // not earlier: if the call is cancelled, the lease releases it
        Ok(released?)
    }

    /// Returns a keyspace whose reads use the snapshot. Not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn as_keyspace(&self) -> &Keyspace {
        &self.rows
    }
}

/// Options of a new snapshot; see [`Client::snapshot`]. Awaiting it takes the snapshot.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// use std::time::{Duration, SystemTime};
///
/// let earlier = client.snapshot().as_of(SystemTime::now() - Duration::from_secs(300)).await?;
/// println!("{:?}", earlier.get("city/zagreb").await?);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a snapshot is taken when it is awaited"]
pub struct NewSnapshot {
    keyspace: Keyspace,
    names: Option<Vec<String>>,
    ttl: Duration,
    as_of: Option<SystemTime>,
    timeout: Duration,
}

impl NewSnapshot {
    /// Sets the keyspaces. The snapshot's reads use the first one; see [`Snapshot::keyspace`] for the others.
    pub fn keyspaces<N: Into<String>>(mut self, names: impl IntoIterator<Item = N>) -> Self {
        self.names = Some(names.into_iter().map(Into::into).collect());
        self
    }

    /// Sets how long the snapshot stays after its last renewal, for example when this process has crashed. The default is a minute.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Reads the past of one keyspace: the last moment of its [history](Client::set_history) that is not after `time`.
    pub fn as_of(mut self, time: SystemTime) -> Self {
        self.as_of = Some(time);
        self
    }

    /// Sets the timeout of taking the snapshot, at most an hour.
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    async fn take_at(
        &self,
        own: Option<KeyspaceId>,
        options: RequestOptions,
        purpose: SnapshotPurpose,
    ) -> Result<(Vec<(KeyspaceId, String)>, TakeSnapshotDone), Error> {
        let keyspaces = self.named_keyspaces(own, &options).await?;
        let ids: Vec<KeyspaceId> = keyspaces.iter().map(|(id, _)| *id).collect();
        Ok((keyspaces, self.keyspace.connection().take_snapshot(&ids, purpose, &options).await?))
    }

    /// Returns the keyspace `own` with its name, or those of `names`.
    async fn named_keyspaces(
        &self,
        own: Option<KeyspaceId>,
        options: &RequestOptions,
    ) -> Result<Vec<(KeyspaceId, String)>, Error> {
        let inner = self.keyspace.inner();
        if let Some(id) = own {
            let view = inner.view();
            let info = view.routes.map().keyspaces.iter().find(|info| info.id == id);
            return Ok(vec![(id, info.ok_or_else(|| inner.dropped_keyspace(id))?.name.clone())]);
        }
        // Only the first shard checks that the cached map is not older than a swap.
        inner.fetch_map(inner.view().routes.map().epoch, options.deadline).await?;
        let mut keyspaces = Vec::new();
        for name in self.names.iter().flatten() {
            let named = (inner.find_keyspace(name, options.deadline).await?, name.clone());
            if !keyspaces.contains(&named) {
                keyspaces.push(named);
            }
        }
        Ok(keyspaces)
    }

    async fn take(self) -> Result<Snapshot, Error> {
        let keep_ms = check_snapshot_ttl(self.ttl.as_millis())?;
        let purpose = self.as_of.map_or(SnapshotPurpose::Read { keep_ms }, |time| {
            let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            SnapshotPurpose::ReadPast { keep_ms, unix_ms: u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX) }
        });
        let connection = self.keyspace.connection();
        let (keyspaces, done) = if self.names.is_some() {
            self.take_at(None, RequestOptions::within(self.timeout), purpose).await?
        } else {
            self.keyspace.call(self.timeout, |id, options| self.take_at(Some(id), options, purpose)).await?
        };
        let ids: Vec<KeyspaceId> = keyspaces.iter().map(|(id, _)| *id).collect();
        let first = ids[0];
        let lease = Some(connection.lease_snapshot(done.id, ids, keep_ms, Caller::Trusted));
        let handle = SnapshotHandle { id: done.id, unix_ms: done.unix_ms, keyspaces };
        Ok(Snapshot::new(&self.keyspace, Arc::new(OpenSnapshot { handle, lease }), first))
    }
}

impl IntoFuture for NewSnapshot {
    type Output = Result<Snapshot, Error>;
    type IntoFuture = Call<Snapshot>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            // If the call is cancelled, the task drops its snapshot.
            let taken = tokio::spawn(boxed(self.take())).await;
            taken.unwrap_or_else(|error| Err(Error::unavailable(error.to_string())))
        })
    }
}

impl Keyspace {
    /// Takes a snapshot of this keyspace when awaited; see [`Client::snapshot`].
    pub fn snapshot(&self) -> NewSnapshot {
        let timeout = self.inner().config.deadline;
        NewSnapshot { keyspace: self.clone(), names: None, ttl: SNAPSHOT_TTL_DEFAULT, as_of: None, timeout }
    }
}

impl Client {
    /// Takes a [`Snapshot`] when awaited: of the default keyspace, or of [others](NewSnapshot::keyspaces). Their writes wait for about one
    /// round trip and one commit while it is taken.
    ///
    /// # Errors
    /// When awaited: [`Error::Unavailable`] while a shard has no leader; [`Error::Refused`] if a keyspace has
    /// 1,000 snapshots already.
    pub fn snapshot(&self) -> NewSnapshot {
        self.default_keyspace().snapshot()
    }

    /// Opens a snapshot by its [id](Snapshot::id). This client neither renews it nor releases it when it is dropped.
    ///
    /// # Errors
    /// [`Error::Refused`] if the text is not an id; [`Error::Unavailable`]. If the snapshot has ended, its reads fail.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client, id: &str) -> Result<(), shkv_client::Error> {
    /// let my_part = client.open_snapshot(id).await?.count("a".."n").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn open_snapshot(&self, id: &str) -> Result<Snapshot, Error> {
        let handle: SnapshotHandle = id.parse()?;
        let (inner, first) = (self.inner(), handle.keyspaces[0].0);
        // The snapshot may have shards that are newer than the cached map.
        inner
            .fetch_map(inner.view().routes.map().epoch, RequestOptions::within(inner.config.deadline).deadline)
            .await?;
        Ok(Snapshot::new(&self.default_keyspace(), Arc::new(OpenSnapshot { handle, lease: None }), first))
    }

    /// Makes a keyspace keep its history from now on: from 1 second to 30 days of it, or none for [`Duration::ZERO`]. Snapshots
    /// [of the past](NewSnapshot::as_of) and watches can go back that far.
    ///
    /// # Errors
    /// [`Error::Refused`], also without the right `admin`; [`Error::Unknown`] if the call must be repeated.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.set_history("users", std::time::Duration::from_secs(600)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_history(&self, keyspace: &str, length: Duration) -> Result<(), Error> {
        let keep_ms = check_history(if length.is_zero() { 0 } else { length.as_millis().max(1) })?;
        let options = RequestOptions::within(self.inner().config.deadline);
        let keyspace = self.inner().find_keyspace(keyspace, options.deadline).await?;
        Ok(self.connection().set_history(keyspace, keep_ms, &options).await?)
    }

    /// Returns what the nodes have last reported about snapshots and histories. Only balancers report it.
    #[doc(hidden)]
    pub async fn histories(&self) -> Result<Vec<(NodeId, NodeHistory)>, Error> {
        Ok(self.status_and_tail().await?.1.histories.nodes)
    }
}

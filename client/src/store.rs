//! The client of a front end, which runs in the process of a balancer. Not a stable API.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits")]

use crate::connection::{
    Connection, InProcess, Request, RequestOptions, RequestTarget, Response, SnapshotRead, Transport, keyspace_dropped,
};
use shkv_net::local::{LocalBalancer, Process};
use shkv_net::write_ids::WriteTicket;
use shkv_proto::map::Part;
use shkv_proto::message::{
    Admin, AdminDone, AdminOptions, Failure, NewShard, RefusalCode, Restore, RestoreDone, RestoreStep, awaiting_restore,
};
use shkv_proto::route::Routes;
use shkv_proto::tail::AdminTail;
use shkv_proto::{KeyspaceId, Kind, codec};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Delay before an admin command is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Interval at which a request checks whether a pending swap has ended.
const SWAP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A [`Connection`] without a socket, and the balancer behind it. Clones share them.
#[derive(Clone, Debug)]
pub struct Store {
    connection: Connection,
    local: Arc<InProcess>,
}

impl std::ops::Deref for Store {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl Store {
    /// Connects to the balancer of this process.
    #[must_use]
    pub fn new(balancer: Arc<dyn LocalBalancer>) -> Self {
        let local = Arc::new(InProcess::new(balancer));
        Self { connection: Connection(Transport::InProcess(local.clone())), local }
    }

    /// Returns the balancer.
    #[must_use]
    pub fn balancer(&self) -> &dyn LocalBalancer {
        &*self.local.balancer
    }

    /// Returns the tasks and secrets of the process.
    #[must_use]
    pub fn process(&self) -> &Process {
        self.balancer().process()
    }

    /// Returns the cached map.
    #[must_use]
    pub fn routes(&self) -> Arc<Routes> {
        self.balancer().routes()
    }

    /// Returns the cached map once it has no pending swap of the keyspace `name`. A name must not be looked up during a
    /// swap: the fence would let its requests pass, also after the names have changed.
    pub async fn routes_without_swap(&self, name: &str, deadline: Instant) -> Result<Arc<Routes>, Failure> {
        loop {
            let routes = self.routes();
            if routes.map().keyspace(name).is_none_or(|keyspace| !routes.swap(keyspace.id).is_pending) {
                return Ok(routes);
            }
            if Instant::now() + SWAP_POLL_INTERVAL >= deadline {
                return Err(Failure::Busy { retry_after_ms: 0, text: format!("keyspace {name:?} is being swapped") });
            }
            self.balancer().request_refresh();
            tokio::time::sleep(SWAP_POLL_INTERVAL).await;
        }
    }

    /// Returns the ticket of a write that the caller encodes itself and passes to [`LocalBalancer::send`].
    pub fn ticket(&self) -> WriteTicket {
        self.local.write_ids.begin()
    }

    /// Waits until the cached map includes all changes that were written before this call.
    pub async fn catch_up(&self, options: &RequestOptions) -> Result<(), Failure> {
        self.balancer().catch_up(options.deadline).await
    }

    /// Returns the id of a keyspace, or a refusal if it does not exist. At a snapshot, it is the keyspace that had the name then.
    pub async fn keyspace(&self, name: &str, options: &RequestOptions) -> Result<KeyspaceId, Failure> {
        if let Some(SnapshotRead { keyspace, .. }) = options.snapshot {
            if !self.local.routes()?.has(keyspace) {
                self.catch_up(options).await?;
            }
            return if self.routes().has(keyspace) { Ok(keyspace) } else { Err(keyspace_dropped()) };
        }
        self.find_keyspace(name, options).await?.ok_or_else(|| {
            Failure::refusal(RefusalCode::UnknownKeyspace, format!("there is no keyspace {name:?}: create it first"))
        })
    }

    /// Returns the id of a keyspace, or `None` if it does not exist. Reads the latest map before it returns `None`, because another
    /// balancer may have just created the keyspace.
    pub async fn find_keyspace(&self, name: &str, options: &RequestOptions) -> Result<Option<KeyspaceId>, Failure> {
        if let Some(found) = self.local.routes()?.map().keyspace(name) {
            return Ok(Some(found.id));
        }
        self.catch_up(options).await?;
        self.find_unless_awaited(name)
    }

    /// Returns whether a restore has closed the first shard of a keyspace. Other requests would wait for its end.
    pub async fn is_being_restored(&self, keyspace: KeyspaceId, deadline: Instant) -> Result<bool, Failure> {
        let Some(shard) = self.routes().map().shards_of(keyspace).next().map(|shard| shard.id) else {
            return Ok(false);
        };
        let head = |_, _| codec::encode(&Restore { keyspace, moment: String::new(), step: RestoreStep::Query });
        let request = Request::new(Kind::Restore, keyspace, RequestTarget::Shard(shard), &head);
        let response: Response<RestoreDone> = self.call(&request, &RequestOptions::until(deadline)).await?;
        Ok(response.head.restore.is_some())
    }

    /// Looks a keyspace up in the cached map. Never returns `None` while the cluster waits for its restore.
    fn find_unless_awaited(&self, name: &str) -> Result<Option<KeyspaceId>, Failure> {
        let awaits_restore = self.balancer().awaits_restore(); // before the map, which grows during the wait
        match self.local.routes()?.map().keyspace(name) {
            None if awaits_restore => Err(awaiting_restore()),
            found => Ok(found.map(|keyspace| keyspace.id)),
        }
    }

    /// Returns the id of a keyspace, or `None` if the caller may try to create it. That attempt also finds a keyspace
    /// that the cached map lacks, so the latest map is read only before a refusal.
    async fn find_before_creation(&self, name: &str, options: &RequestOptions) -> Result<Option<KeyspaceId>, Failure> {
        match options.caller.check_creation(name) {
            Ok(()) if self.balancer().awaits_restore() => self.find_keyspace(name, options).await,
            Ok(()) => Ok(self.local.routes()?.map().keyspace(name).map(|keyspace| keyspace.id)),
            Err(refusal) => self.find_keyspace(name, options).await?.ok_or(refusal).map(Some),
        }
    }

    /// Returns the id of a keyspace, and creates it with `shards` hash-partitioned shards if it does not exist.
    pub async fn ensure_hashed(
        &self,
        name: &str,
        shards: u32,
        replicas: u32,
        options: &RequestOptions,
    ) -> Result<KeyspaceId, Failure> {
        let parts = || Part::hash_split(shards).into_iter().map(|part| NewShard { part, pinned: vec![] }).collect();
        self.ensure_keyspace(name, parts, replicas, options).await
    }

    /// Returns the id of a keyspace, and creates it with the given shards if it does not exist.
    pub async fn ensure_keyspace(
        &self,
        name: &str,
        shards: impl FnOnce() -> Vec<NewShard>,
        replicas: u32,
        options: &RequestOptions,
    ) -> Result<KeyspaceId, Failure> {
        if let Some(found) = self.find_before_creation(name, options).await? {
            return Ok(found);
        }
        let command = Admin::CreateKeyspace { name: name.to_owned(), replicas, shards: shards() };
        match self.admin_until(command, AdminOptions::default(), options.deadline).await {
            Ok(_) | Err(Failure::Refusal { code: RefusalCode::Exists, .. }) => self.keyspace(name, options).await,
            Err(failure) => Err(failure),
        }
    }

    /// Returns the id of a keyspace, and creates it with one shard and automatic sharding if it does not exist.
    pub async fn ensure_growing(
        &self,
        name: &str,
        replicas: u32,
        options: &RequestOptions,
    ) -> Result<KeyspaceId, Failure> {
        if let Some(found) = self.find_before_creation(name, options).await? {
            return Ok(found);
        }
        loop {
            match self.balancer().edit_map(&mut |editor| editor.create_growing(name, replicas)).await {
                Ok(()) | Err(Failure::Refusal { code: RefusalCode::Exists, .. }) => {
                    return self.keyspace(name, options).await;
                }
                Err(Failure::Busy { .. }) if Instant::now() + RETRY_PAUSE < options.deadline => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Executes an admin command with a single attempt. The caller must check the right to do so.
    pub async fn admin(&self, command: Admin, options: AdminOptions) -> Result<AdminDone, Failure> {
        self.local.routes()?;
        self.balancer().admin(command, AdminTail { options, ..AdminTail::default() }).await
    }

    /// Like [`Store::admin`], but retries until the deadline while the system shard is unavailable.
    pub async fn admin_until(
        &self,
        command: Admin,
        options: AdminOptions,
        deadline: Instant,
    ) -> Result<AdminDone, Failure> {
        self.admin_with_tail(command, AdminTail { options, ..AdminTail::default() }, deadline).await
    }

    /// Like [`Store::admin_until`], with all parts of the command's tail.
    pub async fn admin_with_tail(
        &self,
        command: Admin,
        tail: AdminTail,
        deadline: Instant,
    ) -> Result<AdminDone, Failure> {
        loop {
            let attempt = async {
                self.local.routes()?;
                self.balancer().admin(command.clone(), tail.clone()).await
            };
            match attempt.await {
                Err(Failure::Busy { .. }) if Instant::now() + RETRY_PAUSE < deadline => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                done => return done,
            }
        }
    }
}

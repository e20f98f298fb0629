//! Creating and dropping keyspaces.

use crate::call::span_of;
use crate::client::Client;
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::point::Call;
use crate::table::Shards;
use shkv_proto::Kind;
use shkv_proto::limits::{REPLICAS_DEFAULT, SHARDS_DEFAULT};
use shkv_proto::map::Part;
use shkv_proto::message::{Admin, AdminDone, NewShard, PartitionRule, RefusalCode, check_history};
use shkv_proto::partition::Separator;
use shkv_proto::tail::AdminTail;
use std::future::IntoFuture;
use std::time::Duration;

/// Options of a new keyspace; see [`Client::create_keyspace`]. Awaiting it creates the keyspace and returns the [`Keyspace`].
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let users = client.create_keyspace("users").shards(16).replicas(5).await?;
/// users.put("ada", "1815").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a keyspace is created when it is awaited"]
pub struct NewKeyspace {
    client: Client,
    name: String,
    replicas: u32,
    /// `None` for the default, which depends on `separator`.
    partitioning: Option<Partitioning>,
    separator: Option<String>,
    history: Duration,
    has_slots: bool,
}

/// How the keys are divided into shards.
#[derive(Debug)]
enum Partitioning {
    Hash(u32),
    Ranges(Shards),
    At(Vec<Vec<u8>>),
    Auto,
}

impl NewKeyspace {
    /// Divides the keys by hash into `count` shards; the default is 8. The load is even for any kind of key.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let users = client.create_keyspace("users").shards(32).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn shards(mut self, count: u32) -> Self {
        self.partitioning = Some(Partitioning::Hash(count));
        self
    }

    /// Divides the keys by hash, and adjusts the number of shards automatically. The number rises when a shard gets too large or keeps a
    /// thread busy, and falls when fewer shards would have been enough for a whole day.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let users = client.create_keyspace("users").auto_shards().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn auto_shards(mut self) -> Self {
        self.partitioning = Some(Partitioning::Auto);
        self
    }

    /// Divides the keys into ranges of ids, for rows with a schema; see [`crate::table`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// use shkv_client::table::{RangeShard, Shards};
    ///
    /// let shard = |name: &str, low| RangeShard { name: name.into(), low, size: 4096 };
    /// let shards = Shards::new(vec![shard("sh1", 0), shard("sh2", 4096)])?;
    /// let students = client.create_keyspace("students").ranges(&shards).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn ranges(mut self, shards: &Shards) -> Self {
        self.partitioning = Some(Partitioning::Ranges(shards.clone()));
        self
    }

    /// Divides the keys into ranges: one shard for the keys before the first of `keys`, and one shard starting at each of `keys`. A scan
    /// then reads fewer shards than with hashed keys, but writes of neighbouring keys go to the same shard.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let log = client.create_keyspace("log").split_at(["2026-04", "2026-07", "2026-10"]).await?; // four shards
    /// # Ok(())
    /// # }
    /// ```
    pub fn split_at<K: AsRef<[u8]>>(mut self, keys: impl IntoIterator<Item = K>) -> Self {
        self.partitioning = Some(Partitioning::At(keys.into_iter().map(|key| key.as_ref().to_vec()).collect()));
        self
    }

    /// Keeps each partition in one shard. A key's partition is its prefix up to and including the first `separator`, which has 1 to 16
    /// bytes; a key without it is its own partition. Transactions and scans within a partition then involve only one shard.
    ///
    /// The keyspace starts with one shard, or with the ranges of [`NewKeyspace::split_at`], and shards that get too large or busy are
    /// split between partitions. It cannot be combined with [`NewKeyspace::shards`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let orders = client.create_keyspace("orders").partition_by("/").await?;
    /// orders.batch().put("ada/2026-07-01", "tea").put("ada/total", "1").await?; // one shard
    /// # Ok(())
    /// # }
    /// ```
    pub fn partition_by(mut self, separator: impl Into<String>) -> Self {
        self.separator = Some(separator.into());
        self
    }

    /// Hashes the keys to the slots of Redis Cluster, so that the keyspace can become database 0 of its clients. It
    /// cannot be combined with ranges or partitions.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let next = client.create_keyspace("redis-1").slots().auto_shards().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn slots(mut self) -> Self {
        self.has_slots = true;
        self
    }

    /// Keeps a history of this length; see [`Client::set_history`]. The default is none.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let users = client.create_keyspace("users").history(std::time::Duration::from_secs(600)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn history(mut self, length: Duration) -> Self {
        self.history = length;
        self
    }

    /// Sets the replication factor, 1 to 9; the default is 3. If the cluster has fewer nodes than that, shards have fewer replicas until
    /// nodes are added.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let scratch = client.create_keyspace("scratch").replicas(1).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn replicas(mut self, count: u32) -> Self {
        self.replicas = count;
        self
    }

    async fn create(self) -> Result<Keyspace, Error> {
        if !self.history.is_zero() {
            check_history(self.history.as_millis().max(1))?;
        }
        let parts = match &self.partitioning {
            None if self.separator.is_none() => Part::by_hash(SHARDS_DEFAULT),
            None | Some(Partitioning::Auto) => Ok(vec![]),
            Some(Partitioning::Hash(count)) => Part::by_hash(*count),
            Some(Partitioning::At(keys)) => Part::by_ranges(keys),
            Some(Partitioning::Ranges(shards)) => Ok(shards.parts().into_iter().map(|(part, _)| part).collect()),
        };
        let malformed = |text: String| Error::refused(RefusalCode::Malformed, text);
        let parts = parts.map_err(malformed)?;
        let shards = parts.into_iter().map(|part| NewShard { part, pinned: vec![] }).collect();
        let command = Admin::CreateKeyspace { name: self.name.clone(), replicas: self.replicas, shards };
        match self.separator.map(Separator::try_from).transpose().map_err(malformed)? {
            Some(_) if self.has_slots => {
                return Err(malformed("a keyspace can have slots or partitions, but not both".into()));
            }
            Some(separator) => {
                self.client.create_partitioned(&command, PartitionRule { separator, auto: true }).await?
            }
            None if self.has_slots => self.client.create_with_slots(&command).await?,
            None => self.client.admin(&command).await?,
        };
        let inner = self.client.inner();
        let deadline = span_of(inner.config.deadline).deadline;
        // The cached map can contain a dropped keyspace with the same name.
        let fetched = inner.fetch_map(inner.view().routes.map().epoch, deadline).await;
        let text = "the keyspace was created, but the new map was not received; open the keyspace later";
        fetched.map_err(|_| Error::Unknown { text: text.into() })?;
        if !self.history.is_zero() {
            self.client.set_history(&self.name, self.history).await.map_err(|error| Error::Unknown {
                text: format!("the keyspace was created, but may have no history yet: {error}"),
            })?;
        }
        self.client.keyspace(&self.name).await
    }
}

impl IntoFuture for NewKeyspace {
    type Output = Result<Keyspace, Error>;
    type IntoFuture = Call<Keyspace>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.create())
    }
}

impl Client {
    /// Creates a keyspace when awaited.
    ///
    /// # Errors
    /// When awaited: [`Error::Refused`], with [`RefusalCode::Exists`] if the name is taken, or the errors of
    /// [`Client::admin`]. After [`Error::Unknown`], [`Client::keyspace`] opens the keyspace, if it was created.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let users = client.create_keyspace("users").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn create_keyspace(&self, name: &str) -> NewKeyspace {
        NewKeyspace {
            client: self.clone(),
            name: name.to_owned(),
            replicas: REPLICAS_DEFAULT,
            partitioning: None,
            separator: None,
            history: Duration::ZERO,
            has_slots: false,
        }
    }

    /// Drops a keyspace with all its rows. The keyspace `default` cannot be dropped.
    ///
    /// # Errors
    /// [`Error::Refused`], with [`RefusalCode::NotFound`] if it does not exist and with [`RefusalCode::WouldLose`] if one of its
    /// shards has no quorum, or the errors of [`Client::admin`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.drop_keyspace("users").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn drop_keyspace(&self, name: &str) -> Result<(), Error> {
        self.admin(&Admin::DropKeyspace { name: name.to_owned() }).await.map(drop)
    }

    /// Like [`Client::drop_keyspace`], but also if shards have no quorum. Use it only if their copies are lost for good: copies that
    /// are merely cut off keep acknowledging writes, and these are lost.
    ///
    /// # Errors
    /// The same as [`Client::drop_keyspace`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.drop_keyspace_without_quorum("users").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn drop_keyspace_without_quorum(&self, name: &str) -> Result<(), Error> {
        let command = Admin::DropKeyspace { name: name.to_owned() };
        let tail = AdminTail { without_quorum: true, ..AdminTail::default() };
        self.call_balancer_with::<AdminDone>(Kind::Admin, &command, &tail).await.map(drop)
    }
}

//! Changing the shards of a keyspace while it is in use.

use crate::call::span_of;
use crate::client::Client;
use crate::error::Error;
use crate::point::Call;
use shkv_proto::message::{
    Admin, NewShard, Problem, RefusalCode, ReshardStatus, StatusDone, StatusLoads, StatusNotices,
};
use shkv_proto::repartition::Repartition;
use std::future::IntoFuture;

/// New shards for a keyspace; see [`Client::reshard`]. The reshard starts when awaited.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// client.reshard("users").shards(32).await?;
/// while let Some(status) = client.reshards().await?.first() {
///     println!("{} of {} rows", status.rows.0, status.rows.1);
///     tokio::time::sleep(std::time::Duration::from_secs(1)).await;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a reshard starts when it is awaited"]
pub struct Reshard {
    client: Client,
    name: String,
    partitioning: Repartition,
    may_end_history: bool,
}

impl Reshard {
    /// Sets the number of shards, with keys divided by hash. For a keyspace that is divided into ranges, `count` must be 1; use
    /// [`Reshard::split_at`] for more shards. For a keyspace that is [partitioned by a separator](crate::NewKeyspace::partition_by), the
    /// call first scans all keys, and chooses boundaries that give the shards similar numbers of rows.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.reshard("users").shards(12).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn shards(mut self, count: u32) -> Self {
        self.partitioning = Repartition::Shards(count);
        self
    }

    /// Adjusts the number of shards automatically, like [`NewKeyspace::auto_shards`](crate::NewKeyspace::auto_shards), until a later
    /// reshard sets a number.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.reshard("users").auto().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn auto(mut self) -> Self {
        self.partitioning = Repartition::Auto;
        self
    }

    /// Divides the keys into ranges: one shard for the keys before the first of `keys`, and one shard starting at each of `keys`.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.reshard("log").split_at(["2026-07", "2027-01"]).await?; // three shards
    /// # Ok(())
    /// # }
    /// ```
    pub fn split_at<K: AsRef<[u8]>>(mut self, keys: impl IntoIterator<Item = K>) -> Self {
        self.partitioning = Repartition::SplitAt(keys.into_iter().map(|key| key.as_ref().to_vec()).collect());
        self
    }

    /// Keeps the current ranges, and divides them further at `keys`.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.reshard("log").split_also_at(["2027-07"]).await?; // one shard more
    /// # Ok(())
    /// # }
    /// ```
    pub fn split_also_at<K: AsRef<[u8]>>(mut self, keys: impl IntoIterator<Item = K>) -> Self {
        self.partitioning = Repartition::AddSplits(keys.into_iter().map(|key| key.as_ref().to_vec()).collect());
        self
    }

    /// Confirms that the reshard ends the keyspace's history and snapshots. Without this, a keyspace that has either is
    /// refused with [`RefusalCode::WouldLose`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.reshard("notes").shards(16).ending_history().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn ending_history(mut self) -> Self {
        self.may_end_history = true;
        self
    }

    async fn start(self) -> Result<(), Error> {
        let inner = self.client.inner();
        let deadline = span_of(inner.config.deadline).deadline;
        inner.fetch_map(inner.view().routes.map().epoch, deadline).await?; // the new shards are computed from the current ones
        let id = inner.find_keyspace(&self.name, deadline).await?;
        let balanced = match &self.partitioning {
            Repartition::Shards(count) => self.client.balanced_parts(id, *count).await?,
            Repartition::SplitAt(_) | Repartition::AddSplits(_) | Repartition::Auto => None,
        };
        let parts = balanced.map_or_else(|| self.partitioning.parts(inner.view().routes.map(), id), Ok);
        let parts = parts.map_err(|text| Error::refused(RefusalCode::Malformed, text))?;
        if !self.may_end_history && inner.view().routes.map().lacks_any(id, &parts) {
            self.client.past(&self.name).await?.check_reshard(&self.name, "to confirm that, call `ending_history`")?;
        }
        let shards = parts.into_iter().map(|part| NewShard { part, pinned: vec![] }).collect();
        self.client.admin(&Admin::Reshard { keyspace: self.name, shards }).await.map(drop)
    }
}

impl IntoFuture for Reshard {
    type Output = Result<(), Error>;
    type IntoFuture = Call<()>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.start())
    }
}

impl Client {
    /// Changes the shards of a keyspace while it serves requests. More shards spread the load over more leaders; fewer shards use less
    /// memory. When the call returns, the reshard has started; [`Client::reshards`] reports its progress.
    ///
    /// # Errors
    /// When awaited: [`Error::Refused`], with [`RefusalCode::Conflict`] if a reshard is in progress, or the errors of [`Client::admin`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.reshard("users").shards(32).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn reshard(&self, keyspace: &str) -> Reshard {
        Reshard {
            client: self.clone(),
            name: keyspace.to_owned(),
            partitioning: Repartition::AddSplits(vec![]),
            may_end_history: false,
        }
    }

    /// Cancels a reshard, unless the new shards already serve requests.
    ///
    /// # Errors
    /// [`Error::Refused`], with [`RefusalCode::Conflict`] if it is too late or no reshard is in progress, or the errors
    /// of [`Client::admin`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.stop_reshard("users").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn stop_reshard(&self, keyspace: &str) -> Result<(), Error> {
        self.admin(&Admin::StopReshard { keyspace: keyspace.to_owned() }).await.map(drop)
    }

    /// Returns the reshards in progress.
    ///
    /// # Errors
    /// The same as [`Client::status`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// println!("{} reshards are in progress", client.reshards().await?.len());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn reshards(&self) -> Result<Vec<ReshardStatus>, Error> {
        let (_, tail) = self.status_and_tail().await?;
        Ok(tail.reshards.all)
    }

    /// Returns the load of each node, including the rows, bytes and thread of each shard, and the keyspaces whose number of shards is
    /// adjusted automatically.
    ///
    /// # Errors
    /// The same as [`Client::status`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// for (node, load) in client.loads().await?.nodes {
    ///     println!("{node} has {} rows", load.shards.iter().map(|shard| shard.rows).sum::<u64>());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn loads(&self) -> Result<StatusLoads, Error> {
        let (_, tail) = self.status_and_tail().await?;
        Ok(tail.loads)
    }

    /// Returns conditions that an operator may have to resolve: members of other clusters that try to register, and keyspaces that are
    /// closed until a backup is restored.
    ///
    /// # Errors
    /// The same as [`Client::status`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// for member in client.notices().await?.foreign {
    ///     println!("{} is in cluster {}", member.name, member.cluster);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn notices(&self) -> Result<StatusNotices, Error> {
        let (_, tail) = self.status_and_tail().await?;
        Ok(tail.notices)
    }

    /// Returns the status of the cluster, and why it is not well: without problems any one member can stop, and writes continue. The
    /// problems are `None` if a node has answered.
    ///
    /// # Errors
    /// The same as [`Client::status`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let (_, problems) = client.status_and_problems().await?;
    /// let may_restart = problems.is_some_and(|problems| problems.is_empty());
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn status_and_problems(&self) -> Result<(StatusDone, Option<Vec<Problem>>), Error> {
        let (status, tail) = self.status_and_tail().await?;
        Ok((status, tail.problems.map(|problems| problems.all)))
    }

    /// Returns what an operator should know although the cluster may be well, such as a domain whose loss would stop shards.
    ///
    /// # Errors
    /// The same as [`Client::status`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.warnings().await?.iter().for_each(|warning| println!("{}", warning.text));
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn warnings(&self) -> Result<Vec<Problem>, Error> {
        Ok(self.status_and_tail().await?.1.warnings.all)
    }
}

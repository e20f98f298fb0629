//! Quotas of keyspaces.

use crate::client::Client;
use crate::connection::RequestOptions;
use crate::error::Error;
use shkv_proto::Kind;
use shkv_proto::message::{SetQuota, StatusKeyspaces};

impl Client {
    /// Limits the bytes of a keyspace's rows, or removes the limit with `None`. Above it, puts are refused with
    /// [`RefusalCode::DiskFull`](crate::RefusalCode::DiskFull). It needs the right `admin`.
    ///
    /// # Errors
    /// The same as [`Client::admin`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.set_quota("orders", std::num::NonZeroU64::new(8 << 30)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_quota(&self, keyspace: &str, bytes_max: Option<std::num::NonZeroU64>) -> Result<(), Error> {
        let request = SetQuota { keyspace: keyspace.to_owned(), bytes_max: bytes_max.map_or(0, Into::into) };
        self.call_balancer(Kind::SetQuota, &request).await
    }

    /// Returns the quotas and the etcd keyspaces. For the tools of the same release.
    #[doc(hidden)]
    pub async fn keyspace_status(&self) -> Result<StatusKeyspaces, Error> {
        Ok(self.status_and_tail().await?.1.keyspaces)
    }

    /// Returns whether a keyspace is an etcd keyspace, which the status reports only after a heartbeat. For the tools of
    /// the same release.
    #[doc(hidden)]
    pub async fn is_etcd(&self, keyspace: &str) -> Result<bool, Error> {
        let options = RequestOptions::within(self.inner().config.deadline);
        let keyspace = self.inner().find_keyspace(keyspace, options.deadline).await?;
        let has_one_shard = self.newest_map().await?.shards_of(keyspace).nth(1).is_none();
        Ok(has_one_shard && self.connection().is_etcd(keyspace, &options).await?)
    }
}

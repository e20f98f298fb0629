//! Partitioned keyspaces: their separators, their creation, and the choice of their boundaries.

use crate::call::span_of;
use crate::client::Client;
use crate::connection::RequestOptions;
use crate::error::Error;
use shkv_proto::map::Part;
use shkv_proto::message::{Admin, AdminDone, AdminOptions, PartitionRule, StatusDone};
use shkv_proto::partition::Separator;
use shkv_proto::tail::{AdminTail, StatusTail};
use shkv_proto::{KeyspaceId, Kind};
use std::collections::BTreeMap;

impl Client {
    /// Sends an [`Admin::CreateKeyspace`] for a partitioned keyspace.
    #[doc(hidden)]
    pub async fn create_partitioned(&self, command: &Admin, rule: PartitionRule) -> Result<AdminDone, Error> {
        let tail = (AdminOptions::default(), Some(rule));
        self.call_balancer_with(Kind::Admin, command, &tail).await.map(|(done, _)| done)
    }

    /// Sends an [`Admin::CreateKeyspace`] for a keyspace with slots.
    pub(crate) async fn create_with_slots(&self, command: &Admin) -> Result<AdminDone, Error> {
        let tail = AdminTail { has_slots: true, ..AdminTail::default() };
        self.call_balancer_with(Kind::Admin, command, &tail).await.map(|(done, _)| done)
    }

    /// Returns the separators of all partitioned keyspaces. Only balancers report them.
    #[doc(hidden)]
    pub async fn separators(&self) -> Result<BTreeMap<KeyspaceId, Separator>, Error> {
        let (_, tail): (StatusDone, _) = self.call_balancer_with(Kind::Status, &(), &()).await.map_err(not_executed)?;
        Ok(StatusTail::decode(&tail).separators.all.into_iter().collect())
    }

    /// Returns the parts of `count` shards with similar numbers of rows, by scanning all keys. Returns `None` if the keyspace is not
    /// partitioned, or if `count` is 1, which needs no scan.
    #[doc(hidden)]
    pub async fn balanced_parts(&self, id: KeyspaceId, count: u32) -> Result<Option<Vec<Part>>, Error> {
        let inner = self.inner();
        let is_hashed = inner.view().routes.map().shards_of(id).any(|info| matches!(info.part, Part::Hash { .. }));
        if is_hashed || count == 1 {
            return Ok(None);
        }
        let Some(separator) = self.separators().await?.remove(&id) else { return Ok(None) };
        let connection = self.connection();
        let options = || RequestOptions::within(inner.config.deadline);
        let parts = Box::pin(connection.balanced_parts(id, separator, count, options)).await;
        parts.map(Some).map_err(|failure| not_executed(failure.into()))
    }

    /// Returns the separator that a keyspace was [partitioned by](crate::NewKeyspace::partition_by); `None` if it has none.
    ///
    /// # Errors
    /// The errors of [`Client::keyspace`]; [`Error::Unavailable`] if no balancer responds, or [`Error::Refused`] if the client has only
    /// addresses of nodes.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// assert_eq!(client.separator("orders").await?.as_deref(), Some("/"));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn separator(&self, keyspace: &str) -> Result<Option<String>, Error> {
        let id = self.inner().find_keyspace(keyspace, span_of(self.inner().config.deadline).deadline).await?;
        Ok(self.separators().await?.get(&id).map(|separator| separator.as_str().to_owned()))
    }
}

/// Converts the error of a request that changes nothing, so its outcome is never unknown.
fn not_executed(error: Error) -> Error {
    match error {
        Error::Unknown { text } => Error::Unavailable { text },
        Error::Refused { .. } | Error::Condition { .. } | Error::Unavailable { .. } => error,
    }
}

//! Claims a keyspace for a restore, so that no reshard, swap or other restore starts in it.

use super::{ClosedKeyspace, being_resharded};
use crate::client::Client;
use crate::error::Error;
use shkv_proto::message::{ClaimKeyspace, ClaimStep, RefusalCode};
use shkv_proto::{KeyspaceId, Kind, ShardId};
use std::collections::BTreeMap;

impl ClosedKeyspace {
    /// Claims the keyspace, whose open shards are empty at `revisions`. Returns `false` if the client knows no balancer.
    pub(super) async fn claim(
        &self,
        client: &Client,
        moment: &str,
        revisions: &BTreeMap<ShardId, u64>,
    ) -> Result<bool, Error> {
        let shards = self.shards.iter().map(|shard| (*shard, revisions.get(shard).copied())).collect();
        match client.claim_step(self.id, moment, ClaimStep::Acquire { name: self.name.clone(), shards }).await {
            Ok(()) => Ok(true),
            Err(Error::Refused { code: RefusalCode::NotAllowed, .. }) => Ok(false),
            Err(Error::Refused { code: RefusalCode::Exists, .. }) => Err(being_resharded(&self.name)),
            Err(error) => Err(error),
        }
    }

    /// Ends the claim after all shards were opened. If that fails, the controller ends it.
    pub(super) async fn release(&self, client: &Client, moment: &str) {
        let _ = client.claim_step(self.id, moment, ClaimStep::Release).await;
    }
}

impl Client {
    /// Acquires or releases the claim of the restore of `moment`.
    ///
    /// # Errors
    /// [`Error::Refused`]; [`Error::Unavailable`].
    pub async fn claim_step(&self, keyspace: KeyspaceId, moment: &str, step: ClaimStep) -> Result<(), Error> {
        let request = ClaimKeyspace { keyspace, moment: moment.to_owned(), step };
        Box::pin(self.call_balancer(Kind::ClaimKeyspace, &request)).await
    }
}

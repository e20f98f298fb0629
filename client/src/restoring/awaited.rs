//! Restores into a cluster that waits for its restore. Its shards have started closed, so they have no rows.

use super::start_over::{replace, scan_keys};
use super::{ClosedKeyspace, taken_over};
use crate::client::Client;
use crate::error::Error;
use shkv_proto::Kind;
use shkv_proto::message::{AWAITED_MOMENT, RefusalCode};

/// Assigns the shards that no restore has taken over to the restore of `moment`, without opening them.
///
/// # Errors
/// [`Error::Refused`] if another restore was faster; [`Error::Unavailable`].
pub(super) async fn take_over(client: &Client, keyspace: &ClosedKeyspace, moment: &str) -> Result<(), Error> {
    for shard in &keyspace.shards {
        // Read before the moment, so that the replacement has no effect if that changes.
        let revision = scan_keys(client, keyspace, *shard, (vec![], None)).await?.revision;
        match client.restore_state((keyspace.id, *shard)).await? {
            Some(state) if state.moment == AWAITED_MOMENT => {
                replace(client, keyspace, *shard, moment, revision).await?;
            }
            Some(state) if state.moment == moment => {}
            Some(_) | None => return Err(taken_over(&keyspace.name)),
        }
    }
    Ok(())
}

impl Client {
    /// Ends the cluster's wait for its restore, if it has one. Keyspaces that were not restored are open and empty then.
    ///
    /// # Errors
    /// [`Error::Refused`]; [`Error::Unavailable`].
    #[doc(hidden)]
    pub async fn end_restore_wait(&self) -> Result<(), Error> {
        match Box::pin(self.call_balancer(Kind::EndRestoreWait, &())).await {
            // The previous release has no waits, and no restore through a node starts during one.
            Err(Error::Refused { code: RefusalCode::Unsupported | RefusalCode::NotAllowed, .. }) => Ok(()),
            ended => ended,
        }
    }
}

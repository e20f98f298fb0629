//! The cluster's read mode: whether linearizable reads may rely on clocks.

use crate::client::Client;
use crate::error::Error;
use shkv_proto::Kind;
use shkv_proto::message::{ReadMode, ReadModeDone, ReadModeRequest};

/// The read mode of a cluster, and whether it is in force.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let status = client.read_mode(None).await?;
/// println!("{:?}; not confirmed by {:?}", status.mode, status.pending);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ReadModeStatus {
    /// The mode that the cluster stores.
    pub mode: ReadMode,
    /// Names of the nodes that have not confirmed the mode. It is in force if the list is empty.
    pub pending: Vec<String>,
}

impl Client {
    /// Returns the cluster's read mode, after setting it unless `set` is `None`. Nodes that cannot be reached receive it
    /// later. An access token needs the right `admin`.
    ///
    /// # Errors
    /// The same as [`Client::admin`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let status = client.read_mode(Some(shkv_client::ReadMode::Quorum)).await?;
    /// println!("in force: {}", status.pending.is_empty());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn read_mode(&self, set: Option<ReadMode>) -> Result<ReadModeStatus, Error> {
        let ReadModeDone { mode, pending } = self.call_balancer(Kind::ReadMode, &ReadModeRequest { set }).await?;
        Ok(ReadModeStatus { mode, pending })
    }
}

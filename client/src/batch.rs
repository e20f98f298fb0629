//! Atomic batches of puts and deletes: transactions without conditions and reads.

use crate::keyspace::Keyspace;
use crate::point::Call;
use crate::txn::{Committed, Txn};
use bytes::Bytes;
use std::future::IntoFuture;
use std::time::Duration;

/// An atomic batch of puts and deletes; see [`crate::Client::batch`]. It is sent when awaited, and returns [`Committed`].
///
/// Either all operations are applied or none, even if the keys are in different shards, and no reader sees only some of them. A batch has 1
/// to 10,000 operations and at most 8 MiB, and may write each key only once.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let mut batch = client.batch();
/// for n in 0..100 {
///     batch = batch.put(format!("row/{n:03}"), "value");
/// }
/// batch.delete("row/old").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a batch is sent when it is awaited"]
pub struct Batch {
    pub(crate) txn: Txn,
}

impl Batch {
    pub(crate) fn new(keyspace: Keyspace) -> Self {
        Self { txn: Txn::new(keyspace) }
    }

    /// Adds a put.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.batch().put("k", "v").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put(mut self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        self.txn = self.txn.put(key, value);
        self
    }

    /// Sets the time to live of the row that the directly preceding put writes.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.batch().put("k", "v").ttl(std::time::Duration::from_secs(60)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.txn = self.txn.ttl(ttl);
        self
    }

    /// Adds a delete.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let removed = client.batch().delete("k").await?.removed;
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete(mut self, key: impl AsRef<[u8]>) -> Self {
        self.txn = self.txn.delete(key);
        self
    }

    /// Sets the timeout of the call, at most an hour.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.batch().delete("k").deadline(std::time::Duration::from_millis(200)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.txn = self.txn.deadline(timeout);
        self
    }
}

impl IntoFuture for Batch {
    type Output = Result<Committed, crate::Error>;
    type IntoFuture = Call<Committed>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.txn.commit())
    }
}

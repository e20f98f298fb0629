//! Reads several rows at once.

use crate::change::ExpiringRow;
use crate::connection::RequestOptions;
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::point::{Call, check_key};
use crate::token::Consistency;
use bytes::Bytes;
use shkv_proto::KeyspaceId;
use shkv_proto::merge::Row;
use std::future::IntoFuture;
use std::time::Duration;

/// Reads of several rows; see [`crate::Client::get_many`]. They are sent when awaited, and return a row or `None` for
/// each key, in the same order.
///
/// Linearizable reads are atomic: they return the rows of one moment, and so never a part of a transaction. The number of keys is not limited, and all rows are kept in memory.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let rows = client.get_many(["city/zagreb", "city/split"]).await?;
/// assert_eq!(rows.len(), 2);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the reads are sent when they are awaited"]
pub struct GetMany {
    keyspace: Keyspace,
    keys: Vec<Bytes>,
    consistency: Consistency,
    timeout: Duration,
    is_atomic: bool,
}

impl GetMany {
    pub(crate) fn new<K: AsRef<[u8]>>(keyspace: Keyspace, keys: impl IntoIterator<Item = K>) -> Self {
        let timeout = keyspace.inner().config.deadline;
        let keys = keys.into_iter().map(|key| Bytes::copy_from_slice(key.as_ref())).collect();
        Self { keyspace, keys, consistency: Consistency::default(), timeout, is_atomic: true }
    }

    /// Sets the consistency; the default is linearizable.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let rows = client.get_many(["a", "b"]).consistency(shkv_client::Consistency::Eventual).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Allows the rows to be from different moments during the call, which saves a round trip. Each row is still linearizable.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let rows = client.get_many(["thumbnail/1", "thumbnail/2"]).not_atomic().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn not_atomic(mut self) -> Self {
        self.is_atomic = false;
        self
    }

    /// Sets the timeout of the whole call, at most an hour.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let rows = client.get_many(["a", "b"]).deadline(std::time::Duration::from_millis(200)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends the reads, and returns each row with its expiry.
    ///
    /// # Errors
    /// The same as when the reads are awaited; [`Error::Refused`] if the servers' release does not support expiry.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let rows = client.get_many(["session/7", "session/8"]).with_expiry().await?;
    /// let permanent = rows.iter().flatten().filter(|row| row.expiry.is_none()).count();
    /// # Ok(())
    /// # }
    /// ```
    pub async fn with_expiry(self) -> Result<Vec<Option<ExpiringRow>>, Error> {
        self.send(true).await
    }

    async fn send(self, with_expiry: bool) -> Result<Vec<Option<ExpiringRow>>, Error> {
        let limits = self.keyspace.inner().limits();
        for (at, key) in self.keys.iter().enumerate() {
            check_key(limits, key).map_err(|error| match error {
                Error::Refused { code, text } => Error::Refused { code, text: format!("key {at}: {text}") },
                error => error,
            })?;
        }
        if self.keys.is_empty() {
            return Ok(vec![]);
        }
        self.keyspace.call(self.timeout, |id, options| self.read(id, options.with(self.consistency), with_expiry)).await
    }

    async fn read(
        &self,
        keyspace: KeyspaceId,
        options: RequestOptions,
        with_expiry: bool,
    ) -> Result<Vec<Option<ExpiringRow>>, Error> {
        let mut rows = vec![None; self.keys.len()];
        let mut on_row = |index: usize, read| {
            rows[index] = ExpiringRow::of(self.keys[index].clone(), read);
            Ok(())
        };
        let connection = self.keyspace.connection();
        if self.is_atomic {
            connection.get_many_atomic(keyspace, &self.keys, with_expiry, &options, &mut on_row).await?;
        } else {
            connection.get_many(keyspace, &self.keys, with_expiry, &options, &mut on_row).await?;
        }
        Ok(rows)
    }
}

impl IntoFuture for GetMany {
    type Output = Result<Vec<Option<Row>>, Error>;
    type IntoFuture = Call<Vec<Option<Row>>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.send(false).await?.into_iter().map(|row| row.map(|row| row.row)).collect()) })
    }
}

//! Counts rows on the server. All shards count concurrently, in steps of limited size.

use crate::connection::RequestOptions;
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::point::Call;
use crate::range::KeyRange;
use crate::scan::{is_removed, shards_of_range};
use crate::token::Consistency;
use futures_util::stream::{FuturesUnordered, StreamExt};
use shkv_proto::message::Scan;
use shkv_proto::{Epoch, KeyspaceId};
use std::future::IntoFuture;
use std::time::Duration;

/// A count of rows; see [`crate::Client::count`]. It is sent when awaited, and returns the number of rows.
///
/// Rows that are written during the count may be included or not, unless it counts a [`crate::Snapshot`].
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let rows = client.count(..).prefix("city/").await?;
/// println!("{rows} cities");
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a count is sent when it is awaited"]
pub struct Count {
    keyspace: Keyspace,
    range: KeyRange,
    consistency: Consistency,
    timeout: Duration,
}

impl Count {
    pub(crate) fn new(keyspace: Keyspace, range: KeyRange) -> Self {
        let timeout = keyspace.inner().config.deadline;
        Self { keyspace, range, consistency: Consistency::default(), timeout }
    }

    /// Counts only keys that start with `prefix`.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let rows = client.count(..).prefix("city/").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.range = KeyRange::to_read(self.range.and(KeyRange::prefix(prefix)));
        self
    }

    /// Sets the consistency; the default is linearizable.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let rows = client.count(..).consistency(shkv_client::Consistency::Eventual).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets the timeout of each step, at most an hour. A step counts up to 200,000 rows of a shard, and ends early after half of the
    /// timeout.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let rows = client.count(..).deadline(std::time::Duration::from_millis(200)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    async fn send(self) -> Result<u64, Error> {
        if self.range.is_empty() {
            return Ok(0);
        }
        self.keyspace.call(self.timeout, |id, options| self.count(id, options.resolved_at)).await
    }

    async fn count(&self, keyspace: KeyspaceId, resolved_at: Option<Epoch>) -> Result<u64, Error> {
        let (inner, connection) = (self.keyspace.inner(), self.keyspace.connection());
        let options = || RequestOptions { resolved_at, ..self.keyspace.options(self.timeout).with(self.consistency) };
        let range = Scan::range(keyspace, self.range.start.clone(), self.range.end.clone());
        'all: loop {
            let shards = shards_of_range(inner, &range, self.consistency)?;
            let mut counts = FuturesUnordered::new();
            for shard in &shards {
                counts.push(connection.count_in_steps(range.clone(), Some(*shard), options));
            }
            let mut rows = 0;
            while let Some(count) = counts.next().await {
                match count {
                    Ok(more) => rows += more,
                    // A reshard has replaced the shards.
                    Err(_) if shards.iter().any(|shard| is_removed(inner, *shard)) => continue 'all,
                    Err(failure) => return Err(failure.into()),
                }
            }
            return Ok(rows);
        }
    }
}

impl IntoFuture for Count {
    type Output = Result<u64, Error>;
    type IntoFuture = Call<u64>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

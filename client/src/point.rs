//! Operations on one row: get, put, delete.

use crate::change::{ExpiringRow, expiry_after};
use crate::check::{Check, check_condition};
use crate::connection::RequestOptions;
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::token::Consistency;
use bytes::Bytes;
use shkv_proto::limits::Limits;
use shkv_proto::merge::Row;
use shkv_proto::message::RefusalCode;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;

/// The future of a call.
pub(crate) type Call<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;

/// The result of a write, which is durable on a majority of the shard's replicas.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let written = client.put("k", "v").await?;
/// assert!(written.version > 0);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Written {
    /// The row's version, which is the shard's revision after the write.
    pub version: u64,
    /// Number of rows that a delete has removed. Always 0 for puts, which do not check whether the row existed.
    pub removed: u32,
}

/// The result of a get, with the consistency and the revision of the read.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let answer = client.get("k").answer().await?;
/// println!("read as {:?}", answer.consistency);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    /// The row; `None` if it does not exist.
    pub row: Option<Row>,
    /// The consistency that the read had.
    pub consistency: Consistency,
    /// The shard's revision at which it was read.
    pub revision: u64,
}

/// A read of one row; see [`crate::Client::get`]. It is sent when awaited, and returns the row, or `None` if it does not exist.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// use shkv_client::Consistency;
/// use std::time::Duration;
///
/// let get = client.get("k").consistency(Consistency::Eventual).deadline(Duration::from_millis(100));
/// let row = get.await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a get is sent when it is awaited"]
pub struct Get {
    keyspace: Keyspace,
    key: Bytes,
    consistency: Consistency,
    timeout: Duration,
}

impl Get {
    pub(crate) fn new(keyspace: Keyspace, key: &[u8]) -> Self {
        let timeout = keyspace.inner().config.deadline;
        Self { keyspace, key: Bytes::copy_from_slice(key), consistency: Consistency::default(), timeout }
    }

    /// Sets the consistency; the default is linearizable.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let row = client.get("k").consistency(shkv_client::Consistency::Eventual).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets the timeout of the call, at most an hour.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let row = client.get("k").deadline(std::time::Duration::from_millis(200)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends the read, and returns the row with the consistency and the revision of the read.
    ///
    /// # Errors
    /// [`Error::Refused`] or [`Error::Unavailable`]; a read's outcome is never unknown.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let answer = client.get("k").answer().await?;
    /// println!("at revision {}", answer.revision);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn answer(self) -> Result<Answer, Error> {
        let Self { keyspace, key, consistency, timeout } = &self;
        check_key(keyspace.inner().limits(), key)?;
        let get = |id, options: RequestOptions| async move {
            keyspace.connection().get(id, key, &options.with(*consistency)).await
        };
        let read = keyspace.call(*timeout, get).await?;
        let consistency = read.consistency.map_or(self.consistency, Into::into);
        Ok(Answer { row: read.row.map(|row| row.with_key(self.key)), consistency, revision: read.revision })
    }

    /// Sends the read, and returns the row with its expiry.
    ///
    /// # Errors
    /// The same as [`Get::answer`]; [`Error::Refused`] if the servers' release does not support expiry.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let left = client.get("k").with_expiry().await?.and_then(|row| row.expiry).map(|expiry| expiry.left);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn with_expiry(self) -> Result<Option<ExpiringRow>, Error> {
        let Self { keyspace, key, consistency, timeout } = &self;
        check_key(keyspace.inner().limits(), key)?;
        let get = |id, options: RequestOptions| async move {
            keyspace.connection().get_with_expiry(id, key, &options.with(*consistency)).await
        };
        let read = keyspace.call(*timeout, get).await?;
        Ok(ExpiringRow::of(self.key, read))
    }
}

impl IntoFuture for Get {
    type Output = Result<Option<Row>, Error>;
    type IntoFuture = Call<Option<Row>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.answer().await?.row) })
    }
}

/// A write of one row; see [`crate::Client::put`]. It is sent when awaited, and returns [`Written`].
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// client.put("k", "v").deadline(std::time::Duration::from_secs(1)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a put is sent when it is awaited"]
pub struct Put {
    pub(crate) keyspace: Keyspace,
    key: Bytes,
    value: Bytes,
    check: Check,
    timeout: Duration,
    ttl: Option<Duration>,
}

impl Put {
    pub(crate) fn new(keyspace: Keyspace, key: &[u8], value: Bytes) -> Self {
        let timeout = keyspace.inner().config.deadline;
        Self { keyspace, key: Bytes::copy_from_slice(key), value, check: Check::Always, timeout, ttl: None }
    }

    /// Sets the time to live. When it has passed, the row is invisible and is removed. A later put without a time to live removes the
    /// expiry.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.put("session/7", "ada").ttl(std::time::Duration::from_secs(1800)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets the timeout of the call, at most an hour.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.put("k", "v").deadline(std::time::Duration::from_millis(200)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

impl IntoFuture for Put {
    type Output = Result<Written, Error>;
    type IntoFuture = Call<Written>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            check_value(self.keyspace.inner().limits(), &self.value)?;
            let Self { keyspace, key, value, check, timeout, ttl } = self;
            let Some(ttl) = ttl else { return write(&keyspace, &key, Some(value), &check, timeout).await };
            check_key(keyspace.inner().limits(), &key)?;
            check_condition(&check)?;
            let (connection, key, value, check) = (&keyspace.connection(), &key, &value, &check);
            let put = |id, options| async move {
                connection.put_until(id, key, (value, expiry_after(ttl)), check.condition(), &options).await
            };
            Ok(Written { version: Box::pin(keyspace.call(timeout, put)).await?.revision, removed: 0 })
        })
    }
}

/// A delete of one row; see [`crate::Client::delete`]. It is sent when awaited, and returns [`Written`].
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// client.delete("k").deadline(std::time::Duration::from_secs(1)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a delete is sent when it is awaited"]
pub struct Delete {
    pub(crate) keyspace: Keyspace,
    key: Bytes,
    check: Check,
    timeout: Duration,
}

impl Delete {
    pub(crate) fn new(keyspace: Keyspace, key: &[u8]) -> Self {
        let timeout = keyspace.inner().config.deadline;
        Self { keyspace, key: Bytes::copy_from_slice(key), check: Check::Always, timeout }
    }

    /// Sets the timeout of the call, at most an hour.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.delete("k").deadline(std::time::Duration::from_millis(200)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

impl IntoFuture for Delete {
    type Output = Result<Written, Error>;
    type IntoFuture = Call<Written>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { write(&self.keyspace, &self.key, None, &self.check, self.timeout).await })
    }
}

/// Defines the conditions of puts and deletes. If several are set, the last one is used.
macro_rules! conditions {
    ($type:ty, $example:literal) => {
        impl $type {
            /// Writes only if the row does not exist; otherwise returns [`Error::Condition`] with the row's version.
            ///
            /// ```no_run
            /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
            #[doc = concat!("client.", $example, ".if_absent().await?;")]
            /// # Ok(())
            /// # }
            /// ```
            pub fn if_absent(mut self) -> Self {
                self.check = Check::Absent;
                self
            }

            /// Writes only if the row exists; otherwise returns [`Error::Condition`].
            ///
            /// ```no_run
            /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
            #[doc = concat!("client.", $example, ".if_present().await?;")]
            /// # Ok(())
            /// # }
            /// ```
            pub fn if_present(mut self) -> Self {
                self.check = Check::Present;
                self
            }

            /// Writes only if the row meets a condition; otherwise returns [`Error::Condition`].
            ///
            /// ```no_run
            /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
            #[doc = concat!("client.", $example, ".check(shkv_client::Check::Present).await?;")]
            /// # Ok(())
            /// # }
            /// ```
            pub fn check(mut self, check: Check) -> Self {
                self.check = check;
                self
            }

            /// Writes only if the row has this version; otherwise returns [`Error::Condition`] with the row's version, which is `None` if
            /// the row does not exist.
            ///
            /// ```no_run
            /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
            /// if let Some(row) = client.get("k").await? {
            #[doc = concat!("    client.", $example, ".if_version(row.version).await?;")]
            /// }
            /// # Ok(())
            /// # }
            /// ```
            pub fn if_version(mut self, version: u64) -> Self {
                self.check = Check::Version(version);
                self
            }

            /// Writes only if the row has this value, which may have at most 1 MiB; otherwise returns [`Error::Condition`] with the row's
            /// version, which is `None` if the row does not exist.
            ///
            /// ```no_run
            /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
            #[doc = concat!("client.", $example, ".if_value(\"before\").await?;")]
            /// # Ok(())
            /// # }
            /// ```
            pub fn if_value(mut self, value: impl Into<Bytes>) -> Self {
                self.check = Check::Value(value.into());
                self
            }
        }
    };
}

conditions!(Put, "put(\"k\", \"v\")");
conditions!(Delete, "delete(\"k\")");

/// Writes a row, or deletes it if `value` is `None`.
async fn write(
    keyspace: &Keyspace,
    key: &[u8],
    value: Option<Bytes>,
    check: &Check,
    timeout: Duration,
) -> Result<Written, Error> {
    check_key(keyspace.inner().limits(), key)?;
    check_condition(check)?;
    let value = &value;
    let write = |id, options| async move {
        keyspace.connection().write(id, key, value.clone(), check.condition(), &options).await
    };
    let done = keyspace.call(timeout, write).await?;
    Ok(Written { version: done.revision, removed: done.removed })
}

/// Refuses a key that every shard would refuse.
pub(crate) fn check_key(limits: &Limits, key: &[u8]) -> Result<(), Error> {
    if key.is_empty() {
        return Err(Error::refused(RefusalCode::KeyEmpty, "the key is empty; it must have at least one byte"));
    }
    if key.len() > limits.key_bytes_max as usize {
        let text = format!("the key is {} bytes; the limit is {}", key.len(), limits.key_bytes_max);
        return Err(Error::refused(RefusalCode::KeyTooLarge, text));
    }
    Ok(())
}

/// Refuses a value that every shard would refuse.
pub(crate) fn check_value(limits: &Limits, value: &[u8]) -> Result<(), Error> {
    if value.len() > limits.value_bytes_max as usize {
        let text = format!("the value is {} bytes; the limit is {}", value.len(), limits.value_bytes_max);
        return Err(Error::refused(RefusalCode::ValueTooLarge, text));
    }
    Ok(())
}

//! Modifies a row on the server, without a read by the client: counters, appends and expiry.

use crate::check::{Check, check_condition};
use crate::connection::{ChangeOutcome, RowRead};
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::point::{Call, check_key, check_value};
use bytes::{Bytes, BytesMut};
use shkv_proto::limits::CHANGE_OPS_MAX;
use shkv_proto::merge::Row;
use shkv_proto::message::{ChangeOp, ExpireIf, Expiry, RefusalCode};
use std::future::IntoFuture;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Converts a time to live to milliseconds. Rounds up to at least 1, because 0 is invalid.
pub(crate) fn expiry_after(ttl: Duration) -> Expiry {
    Expiry::After { ms: u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX - 1).max(1) }
}

/// The expiry time of a row.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// if let Some(row) = client.get("session/7").with_expiry().await? {
///     println!("{:?} for another {:?}", row.row.value, row.expiry.map(|expiry| expiry.left));
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ExpiresAt {
    /// The time, by the servers' clock.
    pub time: SystemTime,
    /// The remaining time when the server responded. It does not depend on the client's clock.
    pub left: Duration,
}

impl ExpiresAt {
    pub(crate) fn of(expires: Option<u64>, now: u64) -> Option<Self> {
        let unix_ms = expires?;
        let time = UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms)).unwrap_or(UNIX_EPOCH);
        Some(Self { time, left: Duration::from_millis(unix_ms.saturating_sub(now)) })
    }
}

/// A row and its expiry time.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let is_for_ever = client.get("k").with_expiry().await?.is_some_and(|row| row.expiry.is_none());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ExpiringRow {
    /// The row.
    pub row: Row,
    /// The expiry time; `None` if the row does not expire.
    pub expiry: Option<ExpiresAt>,
}

impl ExpiringRow {
    pub(crate) fn of(key: Bytes, read: RowRead) -> Option<Self> {
        Some(Self { row: read.row?.with_key(key), expiry: ExpiresAt::of(read.expires, read.now) })
    }
}

/// A list of modifications of one row; see [`crate::Client::change`]. It is sent when awaited, and returns [`Changed`].
///
/// The modifications are applied atomically and in order. If one fails, none is applied.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// use std::time::Duration;
///
/// // A counter that starts at 0 every minute.
/// let minute = Duration::from_secs(60);
/// let requests = client.change("requests/10.0.0.7").add(1).expire_new_after(minute).await?.told[0];
/// assert!(requests >= 1);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "changes are sent when they are awaited"]
pub struct Change {
    pub(crate) keyspace: Keyspace,
    key: Bytes,
    ops: Vec<ChangeOp>,
    tail: BytesMut,
    check: Check,
    timeout: Duration,
}

/// The result of a [`Change`], which is durable on a majority of the shard's replicas.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let changed = client.change("k").read().set("new").await?;
/// println!("it was {:?}, and has version {:?} now", changed.values[0], changed.version);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Changed {
    /// The row's new version; `None` if the row no longer exists.
    pub version: Option<u64>,
    /// The row's expiry time; `None` if it does not expire.
    pub expiry: Option<ExpiresAt>,
    /// The result of each modification, in order. Each method of [`Change`] documents the meaning of its result.
    pub told: Vec<i64>,
    /// The value of each [`Change::read`], in order; `None` if the row did not exist.
    pub values: Vec<Option<Bytes>>,
}

impl Change {
    pub(crate) fn new(keyspace: Keyspace, key: &[u8]) -> Self {
        let timeout = keyspace.inner().config.deadline;
        let key = Bytes::copy_from_slice(key);
        Self { keyspace, key, ops: Vec::new(), tail: BytesMut::new(), check: Check::Always, timeout }
    }

    fn with(mut self, op: ChangeOp, value: &[u8]) -> Self {
        self.ops.push(op);
        self.tail.extend_from_slice(value);
        self
    }

    /// Sets the value and removes the expiry, like a put. Result: 1 if the row existed, otherwise 0.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let before = client.change("k").read().set("new").await?.values.remove(0);
    /// # Ok(())
    /// # }
    /// ```
    pub fn set(self, value: impl Into<Bytes>) -> Self {
        let value = value.into();
        self.with(ChangeOp::Set { value_bytes: value.len() as u32 }, &value)
    }

    /// Adds `by` to the value, which must be an integer in decimal digits; a missing row counts as 0. Result: the sum. Refused if the value
    /// is not an integer, or if the sum does not fit into an [`i64`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let left = client.change("tickets").add(-1).await?.told[0];
    /// # Ok(())
    /// # }
    /// ```
    #[expect(clippy::should_implement_trait, reason = "it adds to the row, not to the change")]
    pub fn add(self, by: i64) -> Self {
        self.with(ChangeOp::Add { by }, &[])
    }

    /// Appends bytes to the value. Result: its new length.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.change("log").append("one more line\n").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn append(self, value: impl Into<Bytes>) -> Self {
        let value = value.into();
        self.with(ChangeOp::Append { value_bytes: value.len() as u32 }, &value)
    }

    /// Removes the row. Result: 1 if the row existed, otherwise 0.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let taken = client.change("job/1").read().remove().await?.values.remove(0);
    /// # Ok(())
    /// # }
    /// ```
    pub fn remove(self) -> Self {
        self.with(ChangeOp::Remove, &[])
    }

    /// Reads the value after the preceding modifications, and adds it to [`Changed::values`]. Result: its length, or -1 if the row does not
    /// exist.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let value = client.change("session/7").read().expire_after(std::time::Duration::from_secs(1800)).await?.values.remove(0);
    /// # Ok(())
    /// # }
    /// ```
    pub fn read(self) -> Self {
        self.with(ChangeOp::Read, &[])
    }

    /// Sets the time to live. Result: 1, or 0 if the row does not exist.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.change("session/7").expire_after(std::time::Duration::from_secs(1800)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn expire_after(self, ttl: Duration) -> Self {
        self.with(ChangeOp::Expire { expiry: expiry_after(ttl), only: ExpireIf::Always }, &[])
    }

    /// Sets the time to live only if the row has none, for example because it is new. Result: 1 if it was set, otherwise 0.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let hits = client.change("hits").add(1).expire_new_after(std::time::Duration::from_secs(60)).await?.told[0];
    /// # Ok(())
    /// # }
    /// ```
    pub fn expire_new_after(self, ttl: Duration) -> Self {
        self.with(ChangeOp::Expire { expiry: expiry_after(ttl), only: ExpireIf::Unset }, &[])
    }

    /// Sets the expiry time, by the servers' clock. A time in the past expires the row at once. Result: 1, or 0 if the row does not exist.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client, midnight: std::time::SystemTime) -> Result<(), shkv_client::Error> {
    /// client.change("offer").expire_at(midnight).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn expire_at(self, time: SystemTime) -> Self {
        let unix_ms = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        self.with(ChangeOp::Expire { expiry: Expiry::At { unix_ms }, only: ExpireIf::Always }, &[])
    }

    /// Removes the expiry. Result: 1, or 0 if the row does not exist.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.change("draft").never_expire().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn never_expire(self) -> Self {
        self.with(ChangeOp::Expire { expiry: Expiry::Never, only: ExpireIf::Always }, &[])
    }

    /// Applies the modifications only if the row meets a condition; otherwise the call returns [`Error::Condition`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client, fence: u64) -> Result<(), shkv_client::Error> {
    /// let ttl = std::time::Duration::from_secs(10);
    /// client.change("lock").check(shkv_client::Check::Version(fence)).expire_after(ttl).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn check(mut self, check: Check) -> Self {
        self.check = check;
        self
    }

    /// Sets the timeout of the call, at most an hour.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.change("n").add(1).deadline(std::time::Duration::from_millis(200)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    async fn send(self) -> Result<Changed, Error> {
        let ChangeOutcome { done, values: mut tail, .. } =
            change(&self.keyspace, &self.key, &self.ops, self.tail.freeze(), &self.check, self.timeout).await?;
        let reads = self.ops.iter().zip(&done.results).filter(|(op, _)| **op == ChangeOp::Read);
        let values = reads.map(|(_, length)| usize::try_from(*length).ok().map(|bytes| tail.split_to(bytes)));
        let values = values.collect();
        let expiry = ExpiresAt::of(done.expires, done.now);
        Ok(Changed { version: done.version, expiry, told: done.results, values })
    }
}

impl IntoFuture for Change {
    type Output = Result<Changed, Error>;
    type IntoFuture = Call<Changed>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// Sends modifications of a row. The request has a write id, so a retry does not apply them twice.
async fn change(
    keyspace: &Keyspace,
    key: &[u8],
    ops: &[ChangeOp],
    tail: Bytes,
    check: &Check,
    timeout: Duration,
) -> Result<ChangeOutcome, Error> {
    let inner = keyspace.inner();
    check_key(inner.limits(), key)?;
    check_value(inner.limits(), &tail)?;
    check_condition(check)?;
    if ops.is_empty() || ops.len() > CHANGE_OPS_MAX {
        let text = format!("{} changes of a row; a request can have 1 to {CHANGE_OPS_MAX}", ops.len());
        return Err(Error::refused(RefusalCode::BatchLimits, text));
    }
    let tail = &tail;
    let change = |id, options| async move {
        keyspace.connection().change(id, key, (ops, tail), check.condition(), &options).await
    };
    keyspace.call(timeout, change).await
}

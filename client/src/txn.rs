//! Mini-transactions: atomic checks, reads and writes (Aguilera et al., Sinfonia, SOSP 2007).

use crate::change::expiry_after;
use crate::check::{Check, check_condition};
use crate::connection::{BatchOutcome, Op};
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::point::{check_key, check_value};
use crate::range_check::RangeCheck;
use bytes::Bytes;
use shkv_proto::KeyspaceId;
use shkv_proto::limits::Limits;
use shkv_proto::merge::Row;
use shkv_proto::message::RefusalCode;
use std::collections::BTreeMap;
use std::time::Duration;

/// An atomic transaction of checks, reads and writes; see [`crate::Client::txn`]. [`Txn::commit`] sends it.
///
/// If all checks hold, all writes are applied, even if the keys are in different shards; otherwise none is. Checks and reads see the rows
/// as they were before the transaction. A transaction has 1 to 10,000 operations and at most 8 MiB, and may write each key only once.
/// To compute writes from rows that are read first, [`crate::Client::transact`] is simpler.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// use shkv_client::{Check, Error};
///
/// let read = client.txn().read("ada").read("bob").commit().await?;
/// let (Some(ada), Some(bob)) = (read.row("ada"), read.row("bob")) else { return Ok(()) };
/// let moved = client
///     .txn()
///     .put_if("ada", "90", Check::Version(ada.version))
///     .put_if("bob", "110", Check::Version(bob.version));
/// match moved.commit().await {
///     Ok(_) => println!("moved"),
///     Err(Error::Condition { operation, .. }) => println!("account {operation} was changed concurrently"),
///     Err(error) => return Err(error),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a transaction is sent when it is committed"]
pub struct Txn {
    pub(crate) keyspace: Keyspace,
    ops: Vec<Op>,
    timeout: Duration,
    /// Whether a time to live was set on an operation other than a put.
    has_misplaced_ttl: bool,
}

/// The result of a transaction or a batch, which is durable on a majority of the replicas of each of its shards.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let done = client.txn().read("a").read("b").delete("c").commit().await?;
/// println!("a was {:?}, b was {:?}, {} rows removed", done.rows[0], done.rows[1], done.removed);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
    /// Number of rows that deletes have removed.
    pub removed: u32,
    /// The shards of the transaction, each with its revision after the commit. A shard that has not applied the transaction in time is
    /// missing here, and its revision is not added to the client's [`Token`](crate::Token).
    pub revisions: Vec<(u32, u64)>,
    /// The row of each read, in order.
    pub rows: Vec<Option<Row>>,
}

/// The result of a write in a transaction; see [`Txn::commit_with_writes`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct WrittenRow {
    /// The key.
    pub key: Bytes,
    /// The new version of the row, or the revision of a delete. `None` if its shard has not reported it, which can happen in a transaction
    /// over several shards: during a failover or a reshard.
    pub version: Option<u64>,
    /// The result of [`Txn::add`].
    pub sum: Option<i64>,
    /// The length of the value after [`Txn::append`].
    pub length: Option<u64>,
}

impl Committed {
    /// Returns the row of a key; `None` if it was not read or does not exist.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let done = client.txn().read("a").put("b", "1").commit().await?;
    /// println!("{:?}", done.row("a"));
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn row(&self, key: impl AsRef<[u8]>) -> Option<&Row> {
        self.rows.iter().flatten().find(|row| row.key == key.as_ref())
    }
}

impl Txn {
    pub(crate) fn new(keyspace: Keyspace) -> Self {
        Self::of(keyspace, Vec::new())
    }

    /// Creates a transaction from its operations. For the tools of the same release.
    #[doc(hidden)]
    pub fn of(keyspace: Keyspace, ops: Vec<Op>) -> Self {
        let timeout = keyspace.inner().config.deadline;
        Self { keyspace, ops, timeout, has_misplaced_ttl: false }
    }

    fn with(mut self, key: impl AsRef<[u8]>, op: impl FnOnce(Bytes) -> Op) -> Self {
        self.ops.push(op(Bytes::copy_from_slice(key.as_ref())));
        self
    }

    /// Adds a check of a row.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.txn().check("locked", shkv_client::Check::Absent).put("k", "v").commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn check(self, key: impl AsRef<[u8]>, check: Check) -> Self {
        self.with(key, |key| Op::Check { key, condition: check })
    }

    /// Adds the check that a range has exactly the expected rows. A transaction can check 100 ranges with 10,000 rows in all. In a keyspace
    /// that is sharded by hash, a range involves all shards.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let is_empty = shkv_client::RangeCheck::new("folder/7/".."folder/70");
    /// client.txn().check_range(is_empty).delete("folder/7").commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn check_range(mut self, check: RangeCheck) -> Self {
        self.ops.push(Op::CheckRange(check));
        self
    }

    /// Adds `by` to the integer in a row. A missing row counts as 0, and an existing one keeps its expiry. The transaction is refused if the
    /// value is not an integer, or if the sum exceeds 64 bits.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.txn().add("ada", -10).add("bob", 10).commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn add(self, key: impl AsRef<[u8]>, by: i64) -> Self {
        self.add_if(key, by, Check::Always)
    }

    /// Like [`Txn::add`], with a condition on the row before it.
    pub fn add_if(self, key: impl AsRef<[u8]>, by: i64, check: Check) -> Self {
        self.with(key, |key| Op::Add { key, by, condition: check })
    }

    /// Appends to the value of a row. A missing row counts as empty, and an existing one keeps its expiry.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.txn().delete("job/7").append("done", "7\n").commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn append(self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        self.append_if(key, value, Check::Always)
    }

    /// Like [`Txn::append`], with a condition on the row before it.
    pub fn append_if(self, key: impl AsRef<[u8]>, value: impl Into<Bytes>, check: Check) -> Self {
        self.with(key, |key| Op::Append { key, value: value.into(), condition: check })
    }

    /// Adds a put.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.txn().put("k", "v").commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put(self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        self.put_if(key, value, Check::Always)
    }

    /// Adds a put with a condition on the row that it replaces.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.txn().put_if("k", "v", shkv_client::Check::Version(7)).commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put_if(self, key: impl AsRef<[u8]>, value: impl Into<Bytes>, check: Check) -> Self {
        self.with(key, |key| Op::Put { key, value: value.into(), condition: check })
    }

    /// Sets the time to live of the row that a put writes. The call must directly follow [`Txn::put`] or [`Txn::put_if`]; otherwise
    /// [`Txn::commit`] returns [`Error::Refused`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let minute = std::time::Duration::from_secs(60);
    /// client.txn().put("code/7", "4711").ttl(minute).delete("attempts/7").commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn ttl(mut self, duration: Duration) -> Self {
        match self.ops.pop() {
            Some(Op::Put { key, value, condition } | Op::PutUntil { key, value, condition, .. }) => {
                self.ops.push(Op::PutUntil { key, value, condition, expiry: expiry_after(duration) });
            }
            other => {
                self.ops.extend(other);
                self.has_misplaced_ttl = true;
            }
        }
        self
    }

    /// Adds a delete.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.txn().delete("k").commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.delete_if(key, Check::Always)
    }

    /// Adds a delete with a condition on the row that it removes.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.txn().delete_if("k", shkv_client::Check::Value("v".into())).commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete_if(self, key: impl AsRef<[u8]>, check: Check) -> Self {
        self.with(key, |key| Op::Delete { key, condition: check })
    }

    /// Adds a read.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let both = client.txn().read("a").read("b").commit().await?; // a snapshot
    /// # Ok(())
    /// # }
    /// ```
    pub fn read(self, key: impl AsRef<[u8]>) -> Self {
        self.with(key, |key| Op::Read { key })
    }

    /// Sets the timeout of the call, at most an hour.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.txn().read("k").deadline(std::time::Duration::from_millis(200)).commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends the transaction. After a conflict with another transaction, retries until the deadline.
    ///
    /// # Errors
    /// [`Error::Condition`] with the index of the operation whose check does not hold, and the row's version, which is `None` for a range;
    /// [`Error::Refused`], for
    /// example if an operation is invalid or a limit is exceeded; [`Error::Unavailable`]; [`Error::Unknown`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let done = client.txn().read("a").put("b", "1").commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn commit(self) -> Result<Committed, Error> {
        let (_, done) = self.send().await?;
        Ok(self.committed(done))
    }

    /// Like [`Txn::commit`], but also returns the result of each put, delete, add and append, in order.
    ///
    /// # Errors
    /// The same as [`Txn::commit`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let (_, written) = client.txn().put("order/7", "new").add("orders", 1).commit_with_writes().await?;
    /// println!("version {:?}, {:?} orders", written[0].version, written[1].sum);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn commit_with_writes(self) -> Result<(Committed, Vec<WrittenRow>), Error> {
        let (keyspace, done) = self.send().await?;
        let written = self.keyspace.connection().written_rows(keyspace, &self.ops, &done);
        Ok((self.committed(done), written))
    }

    async fn send(&self) -> Result<(KeyspaceId, BatchOutcome), Error> {
        check_ops(self.keyspace.inner().limits(), &self.ops)?;
        if self.has_misplaced_ttl {
            return Err(Error::refused(RefusalCode::Malformed, "a time to live must directly follow a put"));
        }
        let batch = |id, options| async move {
            self.keyspace.connection().batch(id, &self.ops, &options).await.map(|done| (id, done))
        };
        self.keyspace.call(self.timeout, batch).await
    }

    fn committed(&self, done: BatchOutcome) -> Committed {
        let results = self.ops.iter().filter(|op| op.is_read()).zip(done.rows);
        let reads = results.filter(|(op, _)| !op.is_write());
        let rows = reads.map(|(op, row)| row.map(|row| row.with_key(op.key().clone()))).collect();
        let revisions = done.revisions.iter().map(|(shard, revision)| (shard.0, *revision)).collect();
        Committed { removed: done.removed, revisions, rows }
    }
}

/// Checks the limits before a request is sent. An error for a single operation contains its index.
fn check_ops(limits: &Limits, ops: &[Op]) -> Result<(), Error> {
    let refused = |text| Err(Error::refused(RefusalCode::BatchLimits, text));
    if ops.is_empty() {
        return refused("the batch is empty; add an operation".to_owned());
    }
    if ops.len() > limits.batch_ops_max as usize {
        return refused(format!("the batch has {} operations; the limit is {}", ops.len(), limits.batch_ops_max));
    }
    let mut seen: BTreeMap<&[u8], usize> = BTreeMap::new();
    let mut bytes = 0;
    for (at, op) in ops.iter().enumerate() {
        let (key, value) = (op.key(), op.value().map_or(&[][..], |value| value));
        let with_index = |error| match error {
            Error::Refused { code, text } => Error::Refused { code, text: format!("operation {at}: {text}") },
            other => other,
        };
        if !matches!(op, Op::CheckRange(_)) {
            check_key(limits, key).map_err(with_index)?;
        }
        check_value(limits, value).map_err(with_index)?;
        check_condition(op.condition()).map_err(with_index)?;
        bytes += key.len() + value.len() + op.condition().bytes();
        if op.is_write()
            && let Some(first) = seen.insert(key, at)
        {
            let key_text = String::from_utf8_lossy(key);
            return refused(format!(
                "operation {at}: operation {first} has the same key {key_text:?}; a batch may write each key only once"
            ));
        }
    }
    if bytes > limits.batch_bytes_max as usize {
        return refused(format!("the batch is {bytes} bytes; the limit is {}", limits.batch_bytes_max));
    }
    Ok(())
}

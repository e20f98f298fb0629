//! Requests for one row.

use super::{Connection, Op, Request, RequestOptions, RequestTarget, Response};
use crate::check::Check;
use crate::collections::encoding::MARK;
use crate::collections::hidden::check_write;
use crate::collections::whole::Root;
use bytes::Bytes;
use shkv_proto::codec;
use shkv_proto::limits::{CHANGE_OPS_MAX, GROUP_BYTES_MAX};
use shkv_proto::merge::Row;
use shkv_proto::message::{
    Change, ChangeDone, ChangeOp, Condition, Consistency, ExpireIf, Expiry, Failure, Get, GetDone, GetWithExpiryDone,
    Write, WriteDone,
};
use shkv_proto::{Frame, KeyspaceId, Kind, ShardId};
use std::time::Duration;

/// A row without its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredRow {
    /// The revision of its last change.
    pub version: u64,
    /// The value.
    pub value: Bytes,
}

impl StoredRow {
    /// Returns whether the value is the root of a large Redis collection.
    pub(crate) fn is_root(&self) -> bool {
        Root::of(&self.value).is_some()
    }

    pub(crate) fn with_key(self, key: Bytes) -> Row {
        Row { key, version: self.version, value: self.value }
    }
}

/// The result of reading a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RowRead {
    /// The row, or `None` if the key does not exist.
    pub row: Option<StoredRow>,
    /// The shard that was read.
    pub shard: ShardId,
    /// The revision of the shard at the time of the read.
    pub revision: u64,
    /// The consistency that the node reports. A read with expiry does not report it, and has `None`.
    pub consistency: Option<Consistency>,
    /// When the row expires, in milliseconds since 1970. `None` if it does not expire, or if the expiry was not requested.
    pub expires: Option<u64>,
    /// The shard clock at the time of the read, in milliseconds since 1970; 0 if the expiry was not requested.
    pub now: u64,
}

impl RowRead {
    /// Returns the remaining time to live of a row that expires.
    #[must_use]
    pub fn ttl(&self) -> Option<Duration> {
        self.expires.map(|expires| Duration::from_millis(expires.saturating_sub(self.now)))
    }
}

/// The outcome of a put or delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteOutcome {
    /// The shard that applied the write.
    pub shard: ShardId,
    /// The revision of the write, which is the version of a written row.
    pub revision: u64,
    /// Number of rows that a delete removed.
    pub removed: u32,
}

/// The outcome of [`Connection::change`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeOutcome {
    /// The shard that applied the operations.
    pub shard: ShardId,
    /// The shard's response, with a result for each operation.
    pub done: ChangeDone,
    /// The values that the read operations returned, concatenated.
    pub values: Bytes,
}

impl Connection {
    /// Reads one row.
    pub fn get(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        options: &RequestOptions,
    ) -> impl Future<Output = Result<RowRead, Failure>> {
        self.read(keyspace, key, false, options)
    }

    /// Reads one row and its expiry.
    pub fn get_with_expiry(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        options: &RequestOptions,
    ) -> impl Future<Output = Result<RowRead, Failure>> {
        self.read(keyspace, key, true, options)
    }

    async fn read(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        with_expiry: bool,
        options: &RequestOptions,
    ) -> Result<RowRead, Failure> {
        let read = self.get_stored(keyspace, key, with_expiry, options).await?;
        if options.hides_pages && read.row.as_ref().is_some_and(StoredRow::is_root) {
            return Box::pin(self.whole_read((keyspace, key), read, with_expiry, options)).await;
        }
        Ok(read)
    }

    /// Reads one row as it is stored.
    pub(crate) async fn get_stored(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        with_expiry: bool,
        options: &RequestOptions,
    ) -> Result<RowRead, Failure> {
        let head = |consistency, _| codec::encode(&Get { keyspace, key, consistency });
        let kind = if with_expiry { Kind::GetWithExpiry } else { Kind::Get };
        let request = Request::new(kind, keyspace, RequestTarget::Key(key), &head);
        let decode = |frame: Frame| {
            let shard = frame.header.shard;
            let row = |version: Option<u64>| version.map(|version| StoredRow { version, value: frame.tail });
            Ok(if with_expiry {
                let GetWithExpiryDone { version, revision, expires, now } = codec::decode(&frame.head)?;
                RowRead { row: row(version), shard, revision, consistency: None, expires, now }
            } else {
                let GetDone { version, revision, consistency } = codec::decode(&frame.head)?;
                RowRead { row: row(version), shard, revision, consistency: Some(consistency), expires: None, now: 0 }
            })
        };
        let read = self.call_with(&request, options, decode).await?;
        self.observe(read.shard, read.revision);
        Ok(read)
    }

    /// Writes one row. Fails with [`Failure::Condition`] if the condition does not hold.
    pub fn put(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        value: Bytes,
        condition: Condition<'_>,
        options: &RequestOptions,
    ) -> impl Future<Output = Result<WriteOutcome, Failure>> {
        self.write(keyspace, key, Some(value), condition, options)
    }

    /// Deletes one row. Fails with [`Failure::Condition`] if the condition does not hold.
    pub fn delete(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        condition: Condition<'_>,
        options: &RequestOptions,
    ) -> impl Future<Output = Result<WriteOutcome, Failure>> {
        self.write(keyspace, key, None, condition, options)
    }

    /// Writes one row, or deletes it if `value` is `None`.
    pub(crate) async fn write(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        value: Option<Bytes>,
        condition: Condition<'_>,
        options: &RequestOptions,
    ) -> Result<WriteOutcome, Failure> {
        if let Some(value) = value.as_ref().filter(|_| options.hides_pages) {
            check_write(key, value)?;
        }
        let kind = if value.is_some() { Kind::Put } else { Kind::Delete };
        let head = |_, id| codec::encode(&Write { keyspace, key, condition, id });
        let request =
            Request { tail: value.unwrap_or_default(), ..Request::new(kind, keyspace, RequestTarget::Key(key), &head) };
        let Response { head, shard, .. }: Response<WriteDone> = self.call(&request, options).await?;
        self.observe(shard, head.revision);
        Ok(WriteOutcome { shard, revision: head.revision, removed: head.removed })
    }

    /// Writes a row that expires. Fails with [`Failure::Condition`] if the condition does not hold.
    pub async fn put_until(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        (value, expiry): (&Bytes, Expiry),
        condition: Condition<'_>,
        options: &RequestOptions,
    ) -> Result<WriteOutcome, Failure> {
        // A change reads the old row at each replica, and a batch does not. But an idempotency key may have the outcome of
        // a change, from an earlier release.
        if condition == Condition::Always && !options.has_key() && value.len() <= GROUP_BYTES_MAX {
            let key = Bytes::copy_from_slice(key);
            let put = [Op::PutUntil { key, value: value.clone(), condition: Check::Always, expiry }];
            return match self.batch(keyspace, &put, options).await?.revisions[..] {
                [(shard, revision)] => Ok(WriteOutcome { shard, revision, removed: 0 }),
                _ => Err(Failure::unknown("the row was written, but the response does not name its shard")),
            };
        }
        let ops =
            [ChangeOp::Set { value_bytes: value.len() as u32 }, ChangeOp::Expire { expiry, only: ExpireIf::Always }];
        let ChangeOutcome { shard, done, .. } = self.change(keyspace, key, (&ops, value), condition, options).await?;
        Ok(WriteOutcome { shard, revision: done.revision, removed: 0 })
    }

    /// Applies all operations to one row atomically. `values` holds the concatenated values of the operations. Fails with
    /// [`Failure::Condition`] if the condition does not hold.
    pub async fn change(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        (ops, values): (&[ChangeOp], &Bytes),
        condition: Condition<'_>,
        options: &RequestOptions,
    ) -> Result<ChangeOutcome, Failure> {
        if options.hides_pages {
            check_change(key, ops, values)?;
        }
        let is_guarded = options.hides_pages && edits_stored_value(ops) && ops.len() < CHANGE_OPS_MAX;
        let guard = is_guarded.then_some(ChangeOp::RefusePrefix { value_bytes: MARK.len() as u32 });
        let all_ops = || guard.into_iter().chain(ops.iter().copied()).collect();
        let head = |_, id| codec::encode(&Change { keyspace, key, condition, id, ops: all_ops() });
        let tail = if is_guarded { [&MARK[..], values].concat().into() } else { values.clone() };
        let request = Request { tail, ..Request::new(Kind::Change, keyspace, RequestTarget::Key(key), &head) };
        let response = self.call(&request, options).await;
        let Response { head: mut done, tail, shard }: Response<ChangeDone> = response
            .map_err(|failure| if is_guarded { super::batch::explain_refused_prefix(failure) } else { failure })?;
        done.results.drain(..done.results.len().min(is_guarded.into()));
        self.observe(shard, done.revision);
        let reads = ops.iter().zip(&done.results).filter(|(op, _)| **op == ChangeOp::Read);
        let read_bytes = reads.fold(0, |sum: u64, (_, bytes)| sum.saturating_add(u64::try_from(*bytes).unwrap_or(0)));
        if done.results.len() != ops.len() || read_bytes != tail.len() as u64 {
            return Err(Failure::unknown("the row was changed, but the response does not match the operations"));
        }
        let mut outcome = ChangeOutcome { shard, done, values: tail };
        if options.hides_pages && !outcome.values.is_empty() {
            Box::pin(self.whole_change_values((keyspace, key), ops, &mut outcome, options)).await?;
        }
        Ok(outcome)
    }
}

/// Returns whether a change keeps a part of the value that the row has before it, and adds to that.
fn edits_stored_value(ops: &[ChangeOp]) -> bool {
    let mut on_stored = ops.iter().take_while(|op| !matches!(op, ChangeOp::Set { .. } | ChangeOp::Remove));
    on_stored.any(|op| matches!(op, ChangeOp::Append { .. } | ChangeOp::Splice { .. }))
}

/// Checks that a client may write each value of a change.
fn check_change(key: &[u8], ops: &[ChangeOp], values: &Bytes) -> Result<(), Failure> {
    let mut rest = values.clone();
    for op in ops {
        let value = rest.split_to(rest.len().min(op.value_bytes() as usize));
        match op {
            ChangeOp::Set { .. } | ChangeOp::Append { .. } | ChangeOp::Splice { .. } | ChangeOp::Add { .. } => {
                check_write(key, &value)?;
            }
            ChangeOp::Remove | ChangeOp::Expire { .. } | ChangeOp::Read | ChangeOp::RefusePrefix { .. } => {}
        }
    }
    Ok(())
}

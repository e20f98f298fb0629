//! Locks a range against writers, while a front end reads it and computes a batch. Only for members.

use super::{Connection, Op, Request, RequestOptions, RequestTarget, Response};
use crate::range::KeyRange;
use crate::store::Store;
use bytes::Bytes;
use rand::RngExt;
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::message::{
    Batch, BatchDone, BatchOp, Failure, Finish, FinishDone, KeySpan, Prepare, PrepareDone, TxnId,
};
use shkv_proto::{KeyspaceId, Kind, ShardId, codec};
use std::time::Duration;

/// The lock of a range. Dropping it releases the range.
///
/// A shard ends the lock automatically after its time, in case this process has failed. So results that depend on it count
/// only if a batch with [`RangeLock::check`] succeeds afterwards.
#[derive(Debug)]
pub struct RangeLock {
    store: Store,
    keyspace: KeyspaceId,
    range: KeyRange,
    txn: TxnId,
    hold: Duration,
    /// The shards that may have the lock.
    shards: Vec<ShardId>,
}

impl Store {
    /// Waits until no other transaction writes a range, and keeps it so for up to `hold`. Reads are not delayed. The
    /// cluster must have [`Feature::Barriers`](shkv_proto::Feature::Barriers), and the caller must check the rights.
    ///
    /// The caller must use no other keys of the keyspace: a transaction that has locked them may wait for this lock.
    ///
    /// # Errors
    /// [`Failure::Aborted`] if a new attempt may succeed at once.
    pub async fn lock_range(
        &self,
        keyspace: KeyspaceId,
        range: KeyRange,
        hold: Duration,
        options: &RequestOptions,
    ) -> Result<RangeLock, Failure> {
        let routes = self.routes();
        let shards = Vec::from_iter(routes.map().shards_of(keyspace));
        let lowest = shards.first().ok_or_else(|| Failure::aborted("the keyspace was dropped"))?.id;
        // No coordinator has the term 0, so the lock is aborted when a shard resolves it.
        let txn = TxnId { shard: lowest, term: 0, number: platform::rng().random::<u64>() | TxnId::WAITS };
        let mut lock = RangeLock { store: self.clone(), keyspace, range, txn, hold, shards: vec![] };
        let options = RequestOptions { resolved_at: options.resolved_at, ..RequestOptions::until(options.deadline) };
        for shard in shards.into_iter().rev() {
            if lock.span().involves(&shard.part) {
                lock.shards.push(shard.id);
                lock.acquire(shard.id, &options).await?;
            }
        }
        Ok(lock)
    }
}

impl RangeLock {
    /// Returns the operation by which a batch passes the lock, and fails if the lock has ended.
    #[must_use]
    pub fn check(&self) -> Op {
        let KeyRange { start, end } = self.range.clone();
        Op::CheckLock { start: start.into(), end: end.map(Bytes::from), txn: self.txn }
    }

    fn span(&self) -> KeySpan<'_> {
        KeySpan { start: &self.range.start, end: self.range.end.as_deref(), skips_pages: false }
    }

    async fn acquire(&self, shard: ShardId, options: &RequestOptions) -> Result<(), Failure> {
        let Self { keyspace, txn, .. } = *self;
        let op = BatchOp::LockRange { range: self.span(), hold_ms: self.hold.as_millis() as u32 };
        let head = |_, _| codec::encode(&Prepare { txn, keyspace, ops: vec![op] });
        let request = Request::new(Kind::LockRange, keyspace, RequestTarget::Shard(shard), &head);
        match self.store.call::<PrepareDone>(&request, options).await {
            Ok(_) => Ok(()),
            Err(failure @ (Failure::Unknown { .. } | Failure::WrongShard { .. })) => {
                Err(Failure::aborted(format!("shard {shard} was not locked: {failure}")))
            }
            Err(failure) => Err(failure),
        }
    }
}

impl Drop for RangeLock {
    fn drop(&mut self) {
        let Self { keyspace, txn, hold, .. } = *self;
        for shard in self.shards.drain(..) {
            let store = self.store.clone();
            self.store.process().tasks.spawn(boxed(async move {
                let head = |_, _| codec::encode(&Finish { txn, commit: false });
                let request = Request::new(Kind::UnlockRange, keyspace, RequestTarget::Shard(shard), &head);
                // After a failure, the range stays locked until its time has passed.
                drop(store.call::<FinishDone>(&request, &RequestOptions::within(hold)).await);
            }));
        }
    }
}

impl Connection {
    /// Removes all rows of a keyspace atomically, except reserved ones. The shards delete them after the response, and
    /// requests wait for that. The cluster must have [`Feature::Barriers`](shkv_proto::Feature::Barriers).
    pub async fn clear(&self, keyspace: KeyspaceId, options: &RequestOptions) -> Result<(), Failure> {
        let ops = [BatchOp::Clear];
        let head = |_, id| codec::encode(&Batch { keyspace, ops: ops.to_vec(), id });
        let request = Request::new(Kind::Batch, keyspace, RequestTarget::Ops(&ops), &head);
        self.call(&request, options).await.map(|_: Response<BatchDone>| ())
    }
}

//! Resolution of old locks: a participant that still has locks of a transaction requests the outcome from the coordinator's shard.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use super::call;
use crate::machine::WriteKind;
use crate::shared::Shared;
use bytes::Bytes;
use shkv_net::distance::PeerTime;
use shkv_proto::codec;
use shkv_proto::message::{Failure, Finish, Resolve, ResolveDone, TxnId};
use shkv_proto::{Kind, ShardId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Timeout of a request for an outcome. The owner sends another request if the lock is still held.
const REQUEST_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(400), 3);

/// Requests the outcome of a transaction that has locks in `shard`, which this node leads. Then commits or aborts it there, which
/// releases the locks.
///
/// Errors are only logged: the shard's owner calls this again while the locks are held.
pub async fn resolve(shared: Arc<Shared>, shard: ShardId, txn: TxnId) {
    let deadline = Instant::now() + REQUEST_TIME_MAX.get();
    let response = call::leader(&shared, txn.shard, Kind::Resolve, &Resolve { txn }, Bytes::new(), deadline).await;
    let commit = match response {
        Ok((ResolveDone { commit }, _)) => commit,
        // A shard is removed only after all participants have finished the transactions that it committed. This transaction is unfinished,
        // so it was not committed, and never will be.
        Err(_) if shared.is_shard_removed(txn.shard) => false,
        Err(failure) => return tracing::debug!(%shard, "a lock is not resolved yet: {failure}"),
    };
    let Ok(head) = codec::encode(&Finish { txn, commit }) else { return };
    match call::propose(&shared, shard, WriteKind::Finish, head.into(), Bytes::new(), None).await {
        Ok(_) => tracing::info!(%shard, commit, "an old lock was resolved"),
        Err(failure) => tracing::debug!(%shard, "an old lock was not released: {failure}"),
    }
}

/// Handles a [`Resolve`]: returns the final outcome of a transaction whose coordinator is a shard that this node leads.
///
/// A transaction can be committed only in the term in which it started. In that term, [`Shared::txns`] has the transactions that are not
/// decided yet. The leader of a later term has applied an entry of that term, and therefore all decisions of earlier terms.
///
/// # Errors
/// [`Failure::WrongShard`] and [`Failure::NotLeader`]; [`Failure::Busy`] while the transaction may still be committed.
pub fn outcome(shared: &Shared, txn: TxnId) -> Result<ResolveDone, Failure> {
    let Some(replica_view) = shared.replica_view(txn.shard) else {
        return Err(Failure::WrongShard { epoch: shared.epoch() });
    };
    let not_leader = || Failure::NotLeader { hint: replica_view.leader().filter(|node| *node != shared.peers.me()) };
    let term = replica_view.term().filter(|term| *term >= txn.term).ok_or_else(not_leader)?;
    // Checked before the decisions, because a transaction is removed from `txns` only after its decision is in the view, or when it can
    // no longer be committed.
    if term == txn.term && shared.txns.lock().contains(&txn) {
        return Err(Failure::Busy { retry_after_ms: 50, text: "the transaction is in progress".into() });
    }
    let commit = replica_view.view.read().state.decisions.contains_key(&txn);
    Ok(ResolveDone { commit })
}

//! The first phase of a transaction over several shards.
//!
//! The participants first prepare in parallel, and none waits for a lock. If one has met a lock, a second transaction
//! prepares them one by one from the highest, and waits for its turn at each. It then holds locks only in higher shards
//! than the one at which it waits, so there is no cycle. The same is true of a decision, and of a single participant.

use super::call::{self, Deadlines};
use super::partition::ShardBatch;
use super::{Coordinator, REPLY_MARGIN};
use crate::replica_view::ReplicaView;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use crate::testing::txn_points::Step;
use bytes::Bytes;
use shkv_net::distance::PeerTime;
use shkv_net::task::boxed;
use shkv_proto::message::{Failure, Prepare, PrepareDone, TxnId};
use shkv_proto::{Feature, KeyspaceId, Kind, ShardId, codec};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Maximum time for a prepare, besides its wait for locks. The keys in other shards stay locked during this time.
const PREPARE_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(2), 8);

/// Each participant's response to its prepare, with the values that it has read.
pub(super) type Prepared = BTreeMap<ShardId, (PrepareDone, Bytes)>;

/// The response of one participant.
type Vote = Result<(PrepareDone, Bytes), Failure>;

/// The prepares of a batch.
pub(super) struct Prepares<'a> {
    pub(super) kind: Kind,
    pub(super) keyspace: KeyspaceId,
    /// The part of each participant.
    pub(super) parts: &'a BTreeMap<ShardId, ShardBatch<'a>>,
    /// The deadline of the client.
    pub(super) deadline: Instant,
}

impl Prepares<'_> {
    /// Registers a transaction of the leader of `replica_view` in `term`, and makes all participants prepare it. After a
    /// failure it is still registered, and its participants are the shards that may have locks.
    pub(super) async fn run(
        &self,
        shared: &Arc<Shared>,
        replica_view: &Arc<ReplicaView>,
        term: u64,
    ) -> (Coordinator, Result<Prepared, Failure>) {
        let may_wait = Feature::LockQueues.is_in(shared.levels.cluster());
        let mut permit = shared.waiting_txns.try_acquire().ok().filter(|_| may_wait && self.parts.len() == 1);
        loop {
            let number = shared.txn_number() | if permit.is_some() { TxnId::WAITS } else { 0 };
            let txn = TxnId { shard: replica_view.shard, term, number };
            let participants = self.parts.keys().copied().collect();
            let mut coordinator = Coordinator::new(shared.clone(), replica_view.clone(), term, txn, participants);
            coordinator.register();
            shared.steps.reach(Step::BeforePrepare).await;
            match self.attempt(&mut coordinator).await {
                Err(failure) if failure.is_locked() && may_wait && !txn.waits() => {
                    shared.txns.lock().remove(&txn);
                    coordinator.abort();
                    coordinator.participants.clear();
                    match timeout_at(self.deadline - REPLY_MARGIN, shared.waiting_txns.acquire()).await {
                        Ok(Ok(acquired)) => permit = Some(acquired),
                        Ok(Err(_)) | Err(_) => return (coordinator, Err(failure)),
                    }
                }
                result => return (coordinator, result),
            }
        }
    }

    /// Sends the prepares of one transaction. If several fail, returns the failure that is most useful to the client.
    async fn attempt(&self, coordinator: &mut Coordinator) -> Result<Prepared, Failure> {
        let in_flight_max = if coordinator.txn.waits() { 1 } else { self.parts.len() };
        #[cfg(debug_assertions)]
        let in_flight_max = if planted(Bug::WaitsInAnyOrder) { self.parts.len() } else { in_flight_max };
        let mut unsent = self.parts.iter().rev();
        let mut requests = JoinSet::new();
        let mut prepared = Prepared::new();
        let mut failed: Option<Failure> = None;
        let mut without_locks = Vec::new();
        loop {
            while failed.is_none()
                && requests.len() < in_flight_max
                && let Some((shard, part)) = unsent.next()
            {
                requests.spawn(boxed(self.request(coordinator, *shard, part)?));
            }
            let failure = match requests.join_next().await {
                None => break,
                Some(Ok((shard, Ok(response)))) => {
                    prepared.insert(shard, response);
                    continue;
                }
                Some(Ok((shard, Err(failure)))) => {
                    if failure.is_locked() || matches!(failure, Failure::Condition { .. }) {
                        without_locks.push(shard);
                    }
                    match failure {
                        // The outcome of the batch is still certain: it is not committed unless this participant has prepared.
                        Failure::Unknown { text } => Failure::aborted(format!("shard {shard}: {text}")),
                        Failure::NotLeader { .. } => Failure::aborted(format!("shard {shard} has no leader")),
                        failure => self.parts[&shard].failure_in_batch(failure),
                    }
                }
                Some(Err(error)) => Failure::aborted(error.to_string()),
            };
            failed = failed.into_iter().chain([failure]).min_by_key(precedence);
        }
        without_locks.extend(unsent.map(|(shard, _)| *shard));
        without_locks.sort_unstable();
        coordinator.participants.retain(|shard| without_locks.binary_search(shard).is_err());
        failed.map_or(Ok(prepared), Err)
    }

    /// Returns the request that makes a participant prepare.
    fn request(
        &self,
        Coordinator { shared, txn, .. }: &Coordinator,
        shard: ShardId,
        part: &ShardBatch<'_>,
    ) -> Result<impl Future<Output = (ShardId, Vote)> + use<>, Failure> {
        let head = codec::encode(&Prepare { txn: *txn, keyspace: self.keyspace, ops: part.ops.clone() });
        let head = Bytes::from(head.map_err(|error| Failure::malformed(&error))?);
        let values = part.values.clone().freeze();
        let deadline = self.deadline - REPLY_MARGIN;
        let retries = deadline.min(Instant::now() + PREPARE_TIME_MAX.get());
        // The link ends the wait for a node that has become silent.
        let deadlines = Deadlines { retries, response: if txn.waits() { deadline } else { retries } };
        let shared = shared.clone();
        let kind = self.kind;
        Ok(async move { (shard, call::leader_raw(&shared, shard, kind, head, values, deadlines).await) })
    }
}

/// Returns the sort key of a failure. If several participants fail, the client gets the failure with the lowest key: permanent
/// failures come first, and conditions are in the order of the batch.
fn precedence(failure: &Failure) -> (u8, u32) {
    match failure {
        Failure::Refusal { .. } => (0, 0),
        Failure::Condition { operation, .. } => (1, *operation),
        Failure::WrongShard { .. } => (2, 0),
        Failure::Aborted { .. } => (3, 0),
        Failure::Busy { .. } | Failure::NotLeader { .. } | Failure::Behind { .. } | Failure::Unknown { .. } => (4, 0),
    }
}

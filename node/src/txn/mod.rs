//! Two-phase commit of batches that write to several shards.
//!
//! The leader of the batch's lowest-numbered shard is the coordinator; the other shards are participants. They [prepare](prepare):
//! each checks its conditions, locks its keys and logs its part. One entry in the log of the coordinator's shard then decides the
//! transaction and applies that shard's own part. Afterwards the participants finish: they apply their parts and release the locks
//! (Aguilera et al., Sinfonia, SOSP 2007, section 4; Gray and Lamport, "Consensus on transaction commit", 2006, for why the
//! decision is replicated).
//!
//! The coordinator may crash at any point. If the decision is in the log, the transaction is committed, and the next leader of the
//! coordinator's shard finishes it. Otherwise nothing was applied, and [`resolve`] aborts the transaction once its locks have been held for
//! too long.

#![expect(
    clippy::disallowed_methods,
    reason = "starts tasks and timers: for participants; reads the clock: for deadlines"
)]

pub mod call;
pub mod clearing;
pub mod marking;
mod partition;
mod prepare;
pub mod resolve;
pub mod retried;

use crate::admission::defer_refusal;
use crate::machine::{self, Decide, Done, ForgetDecision, RecordFailure, WriteKind};
use crate::owner::RecoveryTask;
use crate::replica_view::ReplicaView;
use crate::reply::{Reply, deadline_of};
use crate::request_stats::WaitReason;
use crate::reshard::target;
use crate::shared::Shared;
use crate::testing::txn_points::Step;
use bytes::Bytes;
use partition::{GatheredReads, ShardBatch};
use prepare::{Prepared, Prepares};
use retried::BatchOutcome;
use shkv_net::distance::PeerTime;
use shkv_net::task::boxed;
use shkv_proto::codec;
use shkv_proto::message::RefusalCode;
use shkv_proto::message::RetryId;
use shkv_proto::message::{Batch, BatchDone, Failure, Finish, FinishDone, TxnId};
use shkv_proto::{Epoch, Feature, Frame, Kind, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum time for which the reply to the client waits for the participants to finish, so that it can include their revisions.
const FINISH_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(1), 5);
/// Timeout of one request to a participant to finish.
const FINISH_ATTEMPT_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(1), 5);
/// Time before the client's deadline at which the coordinator stops waiting, so that the reply arrives in time.
const REPLY_MARGIN: Duration = Duration::from_millis(20);
/// Initial backoff after a failed attempt to finish; it doubles up to [`FINISH_BACKOFF_MAX`].
const FINISH_BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Maximum backoff between two attempts to finish.
const FINISH_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Runs a batch over several shards and sends the reply. `replica_view` is the replica of the batch's lowest-numbered shard.
///
/// The transaction runs in a separate task, so it continues after the client's deadline.
pub async fn run(shared: Arc<Shared>, replica_view: Arc<ReplicaView>, frame: Frame, mut reply: Reply) {
    let (deadline, started) = (deadline_of(&frame), Instant::now());
    let (sender, outcome) = oneshot::channel();
    tokio::spawn(boxed(async move {
        let mut sender = Some(sender);
        let outcome = coordinate(&shared, &replica_view, &frame, deadline, &mut sender).await;
        send_once(&mut sender, outcome);
    }));
    let outcome = tokio::time::timeout_at(deadline, outcome).await;
    reply.longest.add(WaitReason::Shards, started.elapsed().as_nanos() as u64);
    match outcome {
        Ok(Ok(Ok((done, values)))) => reply.done_with(&done, values),
        Ok(Ok(Err(failure))) => reply.failed(&failure),
        Ok(Err(_)) => reply.failed(&Failure::unknown("the node is stopping")),
        Err(_) => reply.failed(&Failure::unknown("proposed, but not committed before the deadline")),
    }
}

/// Sends the outcome of a batch, unless an outcome was already sent.
fn send_once(sender: &mut Option<oneshot::Sender<BatchOutcome>>, outcome: BatchOutcome) {
    if let Some(sender) = sender.take() {
        let _ = sender.send(outcome); // fails if the client's deadline has passed
    }
}

/// Runs the transaction of a batch to its end, and returns the outcome. If the client can be answered before the end, also sends the
/// outcome to `sender` at that point.
async fn coordinate(
    shared: &Arc<Shared>,
    replica_view: &Arc<ReplicaView>,
    frame: &Frame,
    deadline: Instant,
    sender: &mut Option<oneshot::Sender<BatchOutcome>>,
) -> BatchOutcome {
    let batch: Batch<'_> = codec::decode_borrowed(&frame.head).map_err(|error| Failure::malformed(&error))?;
    let Some(routes) = shared.routes() else {
        return Err(Failure::Busy { retry_after_ms: 100, text: "no balancer has sent the map yet".into() });
    };
    let mut parts = partition::by_shard(&routes, &batch, frame.tail.clone())?;
    let own_part = match parts.pop_first() {
        Some((shard, part)) if shard == replica_view.shard => part,
        _ => return Err(Failure::WrongShard { epoch: shared.epoch() }),
    };
    let Some(term) = replica_view.term() else {
        return Err(Failure::NotLeader { hint: replica_view.leader().filter(|n| *n != shared.peers.me()) });
    };
    if let Some(outcome) = local_outcome(replica_view, &batch, deadline).await {
        return outcome;
    }
    if let Some(outcome) = retried::outcome(shared, batch.id, parts.keys().copied(), deadline - REPLY_MARGIN).await {
        return outcome;
    }
    let prepares =
        Prepares { kind: frame.header.kind.prepare_kind(), keyspace: batch.keyspace, parts: &parts, deadline };
    let (coordinator, prepared) = prepares.run(shared, replica_view, term).await;
    let coordinator = Arc::new(coordinator);
    let txn = coordinator.txn;
    let decision = match prepared {
        Ok(prepared) => {
            shared.steps.reach(Step::BeforeDecide).await;
            coordinator.decide((&batch, frame.header.epoch), &own_part, &parts, prepared, deadline).await
        }
        Err(failure) => Err(failure),
    };
    // At this point the decision is in the view, or can no longer be made, unless the outcome is unknown. In that case the transaction
    // stays registered until the next term, so that no participant gets a wrong outcome.
    if !matches!(decision, Err(Failure::Unknown { .. })) {
        shared.txns.lock().remove(&txn);
    }
    let recorded = match decision {
        Ok((mut done, values, true)) => {
            debug_assert!(matches!(done.revisions[..], [(shard, _)] if shard == txn.shard), "{:?}", done.revisions);
            shared.steps.reach(Step::AfterDecide).await;
            let until = (deadline - REPLY_MARGIN).min(Instant::now() + FINISH_TIME_MAX.get());
            let mut tasks = coordinator.finish_all();
            if frame.header.kind.ends_at_decision() {
                // Until the participants have finished, their locks delay all linearizable reads of the rows. The yield lets
                // the requests to finish go first, so that the caller's next batch does not abort at these locks.
                tokio::task::yield_now().await;
                send_once(sender, Ok((done.clone(), values.clone())));
            }
            let finished = tokio::time::timeout_at(until, wait_finished(&mut tasks, &mut done.revisions)).await;
            let is_finished = match finished {
                Ok(is_finished) => is_finished,
                Err(_) => {
                    send_once(sender, Ok((done.clone(), values.clone()))); // without the revisions of unfinished shards
                    wait_finished(&mut tasks, &mut done.revisions).await
                }
            };
            if !is_finished {
                return Ok((done, values));
            }
            shared.steps.reach(Step::BeforeRelease).await;
            send_once(sender, Ok((done.clone(), values.clone())));
            coordinator.release(done.revisions[1..].to_vec()).await; // the first one is the deciding shard
            shared.steps.reach(Step::AfterRelease).await;
            return Ok((done, values));
        }
        Ok((done, values, false)) => {
            // The client has retried the batch, and another transaction has already applied it.
            coordinator.abort();
            (done, values)
        }
        Err(failure @ Failure::Unknown { .. }) => return Err(failure),
        Err(failure) => {
            coordinator.abort();
            record_refusal(shared, txn, &batch, defer_refusal(batch.id, failure)).await?
        }
    };
    // The record lacks the revisions of the participants until that other transaction has ended.
    let complete = local_outcome(replica_view, &batch, deadline).await;
    Ok(complete.and_then(Result::ok).unwrap_or(recorded))
}

/// Records that a condition of the batch did not hold, or that its rows refuse a batch with an idempotency key, and returns the
/// recorded outcome.
///
/// A retry of the same batch may run concurrently, and may be the write that changed the row. Both attempts return whichever outcome is
/// logged first.
async fn record_refusal(shared: &Shared, txn: TxnId, batch: &Batch<'_>, failure: Failure) -> BatchOutcome {
    let Some(id) = batch.id else { return Err(failure) };
    let (operation, version, refusal) = match &failure {
        Failure::Condition { operation, version } => (*operation, *version, Bytes::new()),
        Failure::Refusal { code: RefusalCode::Conflict | RefusalCode::ValueTooLarge, .. } if id.key().is_some() => {
            (0, Default::default(), codec::encode(&failure).map_err(|error| Failure::malformed(&error))?.into())
        }
        _ => return Err(failure),
    };
    let head = codec::encode(&RecordFailure { id, operation, version }).map_err(|error| Failure::malformed(&error))?;
    match call::propose(shared, txn.shard, WriteKind::RecordFailure, head.into(), refusal, None).await? {
        Done::Batch(done, values, _) => Ok((done, values)),
        _ => Err(Failure::unknown("unexpected answer")),
    }
}

/// Returns the outcome of a retried batch if this shard has recorded it. Waits until all participants have finished, so that the reply
/// includes their revisions, but not beyond the deadline.
async fn local_outcome(replica_view: &ReplicaView, batch: &Batch<'_>, deadline: Instant) -> Option<BatchOutcome> {
    let id = batch.id.as_ref()?;
    loop {
        let mut released = std::pin::pin!(replica_view.unlocked.notified());
        released.as_mut().enable(); // before the view is read, so that no release is missed
        let recorded = retried::with_outcome_row(replica_view, id, |view, row| {
            let outcome = machine::outcome_of(view, id, row)?;
            let sent_as = Some(id.outcome_id());
            Some((outcome, view.state.decisions.values().any(|decision| decision.id == sent_as)))
        });
        let (outcome, is_unfinished) = match recorded.await {
            Ok(recorded) => recorded?,
            Err(failure) => return Some(Err(failure)),
        };
        if !is_unfinished || tokio::time::timeout_at(deadline - REPLY_MARGIN, released).await.is_err() {
            return Some(outcome.map(|done| match done {
                Done::Batch(done, values, _) => (done, values),
                _ => (Box::new(BatchDone { removed: 0, revisions: vec![], rows: vec![] }), Bytes::new()),
            }));
        }
    }
}

/// The result of finishing one participant.
enum Finished {
    /// The shard has applied its part. The number is its revision afterwards.
    At(ShardId, u64),
    /// The shard's keyspace was dropped, together with the prepared part.
    Dropped,
    /// This node no longer leads the coordinator's shard. The next leader finishes the transaction.
    NotLeader,
}

/// The coordinator of one transaction. It runs on the leader of the deciding shard.
///
/// # Invariants
/// * The deciding shard, `txn.shard`, has the lowest id of the batch's shards. `participants` are the others, in ascending order;
///   after a failed prepare, only the shards that may have locks.
/// * The transaction is in [`Shared::txns`] from before its first prepare until its decision is in the view or can no longer be made.
/// * A decision is proposed only after every participant has prepared.
/// * Participants commit only after the decision was applied. The deciding shard keeps the decision until every participant has finished.
struct Coordinator {
    shared: Arc<Shared>,
    replica_view: Arc<ReplicaView>,
    /// The term in which this node leads the deciding shard. It is above `txn.term` if an earlier leader decided the transaction.
    term: u64,
    txn: TxnId,
    participants: Vec<ShardId>,
}

impl Coordinator {
    fn new(
        shared: Arc<Shared>,
        replica_view: Arc<ReplicaView>,
        term: u64,
        txn: TxnId,
        participants: Vec<ShardId>,
    ) -> Self {
        debug_assert_eq!(replica_view.shard, txn.shard);
        debug_assert!(txn.term <= term, "{txn:?} is of a later term than {term}");
        debug_assert!(participants.first().is_none_or(|first| *first > txn.shard), "{txn:?} with {participants:?}");
        debug_assert!(participants.is_sorted_by(|a, b| a < b), "{participants:?}");
        Self { shared, replica_view, term, txn, participants }
    }

    /// Registers the transaction as undecided. Removes the shard's transactions of earlier terms, which can no longer be decided.
    fn register(&self) {
        let txn = self.txn;
        let mut txns = self.shared.txns.lock();
        let earlier = TxnId { term: 0, number: 0, ..txn }..TxnId { number: 0, ..txn };
        while let Some(old) = txns.range(earlier.clone()).next().copied() {
            txns.remove(&old);
        }
        let is_new = txns.insert(txn);
        debug_assert!(is_new, "{txn:?} is registered twice");
    }

    /// Proposes the decision together with the deciding shard's part. Returns the result, the values that the batch has read, and a flag
    /// that is `false` if the result comes from an earlier transaction of the same batch.
    async fn decide(
        &self,
        (batch, routed_by): (&Batch<'_>, Epoch),
        own_part: &ShardBatch<'_>,
        parts: &BTreeMap<ShardId, ShardBatch<'_>>,
        prepared: Prepared,
        deadline: Instant,
    ) -> Result<(Box<BatchDone>, Bytes, bool), Failure> {
        debug_assert!(prepared.keys().eq(&self.participants), "{:?} decides without all participants", self.txn);
        let removed = prepared.values().map(|(done, _)| done.removed).sum();
        let responses: Vec<_> = prepared
            .into_iter()
            .filter_map(|(shard, (done, values))| Some((parts.get(&shard)?, done, values)))
            .collect();
        let GatheredReads { mut reads, values: read_values, own_ops } =
            partition::gather_reads(batch, own_part, &responses)?;
        if batch.id.and_then(RetryId::key).is_some() {
            // The batch may be repeated after a reshard, when no map shows which of the revisions belongs to a row.
            let all_parts = parts.iter().map(|(shard, part)| (*shard, part)).chain([(self.txn.shard, own_part)]);
            reads.extend(partition::shards_of_writes(all_parts).into_iter().map(|shard| Some(Some(shard))));
        }
        let decide =
            Decide { txn: self.txn, ops: own_ops, id: batch.id, others: self.participants.clone(), removed, reads };
        let head = codec::encode(&decide).map_err(|error| Failure::malformed(&error))?;
        let mut values = own_part.values.clone();
        values.extend_from_slice(&read_values);
        let route = (self.txn.shard, routed_by);
        let waits_until = Feature::LockQueues.is_in(self.shared.levels.cluster()).then(|| deadline - REPLY_MARGIN);
        let deciding = call::decide(&self.shared, route, head.into(), values.freeze(), waits_until);
        let mut deciding = std::pin::pin!(deciding);
        // Polls the future once, which sends the proposal to the shard's owner before the step is reached.
        let result = tokio::select! { // both arms are cancel-safe: the future of the proposal is kept and awaited below
            biased;
            result = &mut deciding => Some(result),
            () = std::future::ready(()) => None,
        };
        self.shared.steps.reach(Step::DecideProposed).await;
        let result = match result {
            Some(result) => result,
            None => deciding.await,
        };
        match result.map_err(|failure| own_part.failure_in_batch(failure))? {
            Done::Batch(done, values, is_own) => Ok((done, values, is_own)),
            _ => Err(Failure::unknown("unexpected answer")),
        }
    }

    /// Makes the participants drop their prepared parts, in separate tasks. A participant that cannot be reached resolves the locks itself.
    fn abort(&self) {
        debug_assert!(!self.shared.txns.lock().contains(&self.txn), "{:?} may still be decided", self.txn);
        for shard in self.participants.iter().copied() {
            let (shared, finish) = (self.shared.clone(), Finish { txn: self.txn, commit: false });
            tokio::spawn(boxed(async move {
                let deadline = Instant::now() + FINISH_ATTEMPT_TIME_MAX.get();
                let response =
                    call::leader::<FinishDone>(&shared, shard, Kind::Finish, &finish, Bytes::new(), deadline);
                if let Err(failure) = response.await {
                    tracing::debug!(%shard, "an aborted transaction keeps its locks for now: {failure}");
                }
            }));
        }
    }

    /// Makes all participants apply their prepared parts, each in a task without a timeout. See [`wait_finished`].
    fn finish_all(self: &Arc<Self>) -> JoinSet<Finished> {
        let is_recovered = self.txn.term < self.term;
        debug_assert!(is_recovered || !self.shared.txns.lock().contains(&self.txn), "{:?} is not decided", self.txn);
        let mut tasks = JoinSet::new();
        for shard in self.participants.iter().copied() {
            let coordinator = self.clone();
            tasks.spawn(boxed(async move { coordinator.finish(shard).await }));
        }
        tasks
    }

    /// Makes one participant apply its prepared part. Retries with backoff.
    async fn finish(&self, shard: ShardId) -> Finished {
        let shared = &self.shared;
        let mut backoff = FINISH_BACKOFF_MIN;
        let finish = Finish { txn: self.txn, commit: true };
        loop {
            let deadline = Instant::now() + FINISH_ATTEMPT_TIME_MAX.get();
            match call::leader::<FinishDone>(shared, shard, Kind::Finish, &finish, Bytes::new(), deadline).await {
                Ok((FinishDone { revision }, _)) => return Finished::At(shard, revision),
                Err(failure) => tracing::debug!(%shard, "a transaction is not finished yet: {failure}"),
            }
            if !self.leads() {
                return Finished::NotLeader;
            }
            if shared.routes().is_some_and(|routes| routes.map().shard(shard).is_none()) {
                return Finished::Dropped;
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(FINISH_BACKOFF_MAX);
        }
    }

    /// Deletes the decision from the deciding shard, and records the participants' revisions for retries of the batch.
    ///
    /// Retries while this node leads the shard; after that, the next leader deletes the decision. Retries are needed because a leader
    /// refuses writes during a leadership transfer, and remains the leader if the transfer fails.
    async fn release(&self, revisions: Vec<(ShardId, u64)>) {
        debug_assert!(revisions.is_sorted_by(|(a, _), (b, _)| a < b), "{revisions:?}");
        debug_assert!(revisions.iter().all(|(shard, _)| self.participants.contains(shard)), "{revisions:?}");
        let Ok(head) = codec::encode(&ForgetDecision { txn: self.txn, revisions }) else { return };
        let (head, mut backoff) = (Bytes::from(head), FINISH_BACKOFF_MIN);
        while self.leads() {
            let shard = self.txn.shard;
            match call::propose(&self.shared, shard, WriteKind::ForgetDecision, head.clone(), Bytes::new(), None).await
            {
                Ok(_) => return,
                Err(failure) => tracing::debug!(%shard, "a decision is not released yet: {failure}"),
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(FINISH_BACKOFF_MAX);
        }
    }

    /// Returns whether this node still leads the deciding shard in the coordinator's term.
    fn leads(&self) -> bool {
        self.replica_view.term() == Some(self.term) && !self.shared.stop.is_cancelled()
    }
}

/// Waits until all participants have finished, and inserts their revisions into `revisions`, which is sorted. Cancel-safe. Returns `false`
/// if this node no longer leads the deciding shard: the next leader then finishes the transaction.
async fn wait_finished(tasks: &mut JoinSet<Finished>, revisions: &mut Vec<(ShardId, u64)>) -> bool {
    while let Some(finished) = tasks.join_next().await {
        match finished {
            Ok(Finished::At(shard, revision)) => {
                let at = revisions.partition_point(|(other, _)| *other < shard);
                revisions.insert(at, (shard, revision));
            }
            Ok(Finished::Dropped) => {}
            Ok(Finished::NotLeader) | Err(_) => return false,
        }
    }
    true
}

/// Returns the callback by which the owners report unfinished transactions and reshards. It starts a task for each.
/// `record_history` starts the task that marks the history of a keyspace.
pub fn recovery(
    shared: &Arc<Shared>,
    record_history: fn(Arc<Shared>, ShardId),
) -> impl Fn(RecoveryTask) + Send + 'static {
    let shared = shared.clone();
    move |unfinished| match unfinished {
        RecoveryTask::ResolveLocks(shard, txn) => {
            drop(tokio::spawn(boxed(resolve::resolve(shared.clone(), shard, txn))));
        }
        RecoveryTask::SendDecision(txn, participants) => {
            drop(tokio::spawn(boxed(recover(shared.clone(), txn, participants))));
        }
        RecoveryTask::ClearRows(shard) => drop(tokio::spawn(boxed(clearing::run(shared.clone(), shard)))),
        RecoveryTask::ResumeReshard(shard) => target::start(&shared, shard),
        RecoveryTask::RecordHistory(shard) => record_history(shared.clone(), shard),
    }
}

/// Finishes a transaction that an earlier leader of the shard has decided.
async fn recover(shared: Arc<Shared>, txn: TxnId, participants: Vec<ShardId>) {
    let Some(replica_view) = shared.replica_view(txn.shard) else { return };
    let Some(term) = replica_view.term() else { return };
    debug_assert!(txn.term < term, "{txn:?} is not of an earlier term than {term}");
    let coordinator = Arc::new(Coordinator::new(shared, replica_view, term, txn, participants));
    let mut revisions = vec![];
    if wait_finished(&mut coordinator.finish_all(), &mut revisions).await {
        coordinator.release(revisions).await;
    }
}

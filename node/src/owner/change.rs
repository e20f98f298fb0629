//! Requests of balancers to an owner: configuration changes, leadership transfers, deletion of replicas, and the status of replicas.

use super::{Owner, ResultSender, Shard};
use crate::replica::ELECTION_TIME;
use crate::replica::change::ChangeFailure;
use crate::shared::Shared;
use shkv_net::distance::PeerTime;
use shkv_proto::message::{ChangeReplicas, Failure, ReplicaStatus};
use shkv_proto::{ReplicaId, ShardId};
use std::time::Duration;

/// Retry delay in milliseconds for a request that has to wait for a new leader, for the new voters or for unfinished transactions.
const RETRY_MS: u32 = 100;
/// How long a change waits for responses of the new voters.
const VOTERS_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(500), 3);
/// Time within which a voter that works has responded to its leader.
const RESPONDED_WITHIN: PeerTime = PeerTime::new(ELECTION_TIME, 3);

/// A configuration change that waits until a majority of the new voters has responded since the change was requested. The current voters
/// commit the change; if the new voters were unreachable, the group could never commit anything again.
pub struct PendingChange {
    step: ChangeReplicas,
    voters: Vec<ReplicaId>,
    since: u64,
    done: ResultSender,
}

impl PendingChange {
    /// Responds with a failure.
    pub fn failed(self, failure: &Failure) {
        let _ = self.done.send(Err(failure.clone())); // the caller may have stopped waiting
    }
}

impl Owner {
    fn leader_shard(&mut self, shard: ShardId) -> Result<&mut Shard, Failure> {
        match self.shards.get_mut(shard.0) {
            Some(shard) if shard.replica.leads() => Ok(shard),
            Some(shard) => Err(shard.not_leader()),
            None => Err(Failure::WrongShard { epoch: self.shared.epoch() }),
        }
    }

    pub(super) fn transfer(&mut self, shard: ShardId, to: ReplicaId) -> Result<(), Failure> {
        let (now, disconnected) = (self.shared.clock.now(), self.shared.peers.disconnected());
        let shard = self.leader_shard(shard)?;
        shard.replica.check_transfer_target(to)?;
        let (me, since) = (shard.replica.id(), now.saturating_sub(RESPONDED_WITHIN.get_ns()));
        // A balancer notices a dead node later than a leader does, and writes would wait until the transfer to it is aborted.
        let is_disconnected = shard.node_of(to).is_some_and(|node| disconnected.contains(&node));
        if is_disconnected || !shard.lease.has_majority_since(since, shard.replica.term(), me, &[to], now) {
            return Err(Failure::Busy { retry_after_ms: RETRY_MS, text: format!("replica {to} does not respond") });
        }
        // The shard would have no leader until that replica has stored its vote.
        if shard.has_stalled_disk(to) {
            return Err(Failure::Busy { retry_after_ms: RETRY_MS, text: format!("the disk of replica {to} stalls") });
        }
        if to != me {
            shard.transfer_to(to, now);
        }
        Ok(())
    }

    pub(super) fn change(&mut self, shard: ShardId, step: ChangeReplicas, done: ResultSender) {
        let now = self.shared.clock.now();
        let shared = self.shared.clone();
        let answer = match self.leader_shard(shard) {
            // A change of a retired shard removes its replicas, but other shards may still need its transaction decisions.
            Ok(shard) if shard.replica_view.is_retired() && has_unfinished_txns(&shared, shard) => {
                Err(unfinished_txns())
            }
            Ok(shard) => return shard.start_change(step, done, now),
            Err(failure) => Err(failure),
        };
        let _ = done.send(answer); // the caller may have stopped waiting
    }

    /// Removes a replica from the owner. From then on the replica adds nothing to the log or to a flush.
    ///
    /// # Errors
    /// [`Failure::Busy`] if the replica is the only voter of its shard, and other shards may still request its transaction decisions.
    pub(super) fn drop_replica(&mut self, id: ShardId, replica: ReplicaId) -> Result<(), Failure> {
        let Some(shard) = self.shards.get(id.0).filter(|shard| shard.replica.id() == replica) else { return Ok(()) };
        // A replica that does not lead may not have applied all decisions.
        let may_be_queried = shard.replica_view.term().is_none() || has_unfinished_txns(&self.shared, shard);
        if shard.meta.state.voters == [replica] && may_be_queried {
            return Err(unfinished_txns());
        }
        let Some(mut shard) = self.shards.remove(id.0) else { return Ok(()) };
        shard.close(&Failure::WrongShard { epoch: self.shared.epoch() });
        // Only the active memtable is subtracted: a sealed one counts in `sealed_bytes` until the current flush completes.
        self.active_bytes = self.active_bytes.saturating_sub(shard.replica_view.view.read().active.bytes());
        self.dirty.retain(|number| *number != id.0);
        self.round.records.remove_shard(id.0);
        self.round.answers.retain(|(_, answer)| answer.shard != id);
        self.staged.remove(&id.0);
        self.installs.remove(&id.0);
        self.sending.retain(|(number, _), _| *number != id.0);
        tracing::info!(shard = id.0, replica = replica.0, "deleted a replica");
        Ok(())
    }
}

/// Returns whether the shard holds locks, has undelivered decisions, or coordinates a transaction that may still be decided.
fn has_unfinished_txns(shared: &Shared, shard: &Shard) -> bool {
    shard.has_unfinished_txns() || shared.may_decide(shard.replica_view.shard, shard.replica.term())
}

fn unfinished_txns() -> Failure {
    let text = "batches over this shard and others are not finished everywhere yet".into();
    Failure::Busy { retry_after_ms: RETRY_MS, text }
}

impl Shard {
    fn start_change(&mut self, step: ChangeReplicas, done: ResultSender, now: u64) {
        let before = &self.meta.state.voters;
        let mut voters = before.clone();
        voters.retain(|id| !step.remove.contains(id));
        voters.extend(step.promote.iter().filter(|id| !before.contains(id)));
        // A change that removes the leader first transfers the leadership; the new leader then checks the voters.
        let answer = if voters == *before || !voters.contains(&self.replica.id()) {
            self.change(&step, now)
        } else if self.pending_change.is_some() {
            let text = "another change of the shard's replicas is in progress".into();
            Err(Failure::Busy { retry_after_ms: RETRY_MS, text })
        } else {
            self.replica.ping();
            self.pending_change = Some(PendingChange { step, voters, since: now, done });
            return;
        };
        let _ = done.send(answer); // the caller may have stopped waiting
    }

    /// Proposes the waiting change if a majority of the new voters has responded. Refuses it after [`VOTERS_TIME_MAX`].
    pub(super) fn advance_pending_change(&mut self, now: u64) {
        let Some(pending) = self.pending_change.take() else { return };
        let (term, me) = (self.replica.term(), self.replica.id());
        let answer = if !self.replica.leads() {
            Err(self.not_leader())
        } else if self.lease.has_majority_since(pending.since, term, me, &pending.voters, now) {
            self.change(&pending.step, now)
        } else if now - pending.since > VOTERS_TIME_MAX.get_ns() {
            let text = "too few of the new voters respond".into();
            Err(Failure::Busy { retry_after_ms: RETRY_MS, text })
        } else {
            self.pending_change = Some(pending);
            return;
        };
        let _ = pending.done.send(answer); // the caller may have stopped waiting
    }

    fn change(&mut self, step: &ChangeReplicas, now: u64) -> Result<(), Failure> {
        self.replica.change(step, &self.meta.replica_nodes).map_err(|failure| match failure {
            ChangeFailure::Failure(failure) => failure,
            ChangeFailure::TransferFirst(target) => {
                self.transfer_to(target, now);
                let text =
                    format!("the change removes the leader; the leadership is first transferred to replica {target}");
                Failure::Busy { retry_after_ms: RETRY_MS, text }
            }
        })
    }
}

pub(super) fn status_of(shard: &mut Shard) -> ReplicaStatus {
    let (log_first, log_last) = shard.replica.log_bounds();
    ReplicaStatus {
        shard: shard.replica_view.shard,
        replica: shard.replica.id(),
        leads: shard.replica.leads(),
        leader: shard.replica.leader(),
        term: shard.replica.term(),
        committed: shard.replica.committed(),
        applied: shard.meta.state.index,
        flushed: shard.flushed,
        log_first,
        log_last,
        revision: shard.meta.revision,
        snapshots_installed: shard.snapshots_installed,
        group: shard.replica.group(),
    }
}

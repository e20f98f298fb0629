//! Handles the requests of a snapshot's coordinator to the leader of one shard.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use crate::machine::{self, Done, WriteKind};
use crate::owner::{HoldRequest, Message, Waiter, WriteJob};
use crate::replica_view::ReplicaView;
use crate::shared::Shared;
use bytes::Bytes;
use serde::Serialize;
use shkv_proto::limits::HOLD_MS_MAX;
use shkv_proto::message::{Failure, MarkChange, MarkShard, ProbeDone};
use shkv_proto::{Epoch, ShardId, codec};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Handles a [`MarkShard`]. Returns the encoded head of the response.
///
/// # Errors
/// [`Failure::NotLeader`] and [`Failure::WrongShard`]; [`Failure::Aborted`] if the coordinator must make a new attempt; a refusal if a mark
/// is missing, or if there are too many.
pub async fn serve(shared: &Shared, shard: ShardId, head: &[u8], deadline: Instant) -> Result<Vec<u8>, Failure> {
    let replica_view = shared.replica_view(shard).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    let send = |request| shared.send(shared.owner_of(shard), Message::Hold(shard, Box::new(request)));
    match codec::decode(head).map_err(|error| Failure::malformed(&error))? {
        MarkShard::Probe { advances_clock } => encoded(&probe(shared, &replica_view, advances_clock, deadline).await?),
        MarkShard::Hold { attempt, hold_ms } => {
            let (waiter, held) = oneshot::channel();
            let until = shared.clock.now() + u64::from(hold_ms.min(HOLD_MS_MAX)) * 1_000_000;
            send(HoldRequest::Begin { attempt, until, waiter }).await;
            encoded(&held.await.map_err(|_| Failure::aborted("the hold has ended"))??)
        }
        MarkShard::Resume { attempt } => {
            send(HoldRequest::End { attempt }).await;
            encoded(&())
        }
        MarkShard::Change(change) => {
            let (waiter, applied) = waiter(shared, deadline);
            match change {
                MarkChange::Add(new) => send(HoldRequest::Mark { new, waiter }).await,
                MarkChange::Renew { .. }
                | MarkChange::Remove(_)
                | MarkChange::Copy { .. }
                | MarkChange::SetHistory(_) => {
                    propose(shared, shard, WriteKind::Marks, encoded(&change)?, waiter).await;
                }
            }
            match applied.await? {
                Done::Write(done) => encoded(&done),
                _ => Err(Failure::unknown("unexpected answer")),
            }
        }
    }
}

async fn probe(
    shared: &Shared,
    replica_view: &ReplicaView,
    advances_clock: bool,
    deadline: Instant,
) -> Result<ProbeDone, Failure> {
    if replica_view.term().is_none() {
        return Err(Failure::NotLeader { hint: replica_view.leader().filter(|node| *node != shared.peers.me()) });
    }
    if replica_view.is_retired() {
        return Err(Failure::aborted("it was replaced or dropped"));
    }
    let (closed, clock_ms) = {
        let state = &replica_view.view.read().state;
        (state.restore.as_deref().map(machine::being_restored), state.clock_ms)
    };
    if !replica_view.expires_rows() {
        return Err(closed.unwrap_or_else(machine::not_serving_yet));
    }
    if advances_clock && clock_ms > 0 {
        let (waiter, applied) = waiter(shared, deadline);
        propose(shared, replica_view.shard, WriteKind::Clock, encoded(&replica_view.now_ms(clock_ms))?, waiter).await;
        applied.await?;
    } else if !replica_view.has_lease(shared.clock.now()) {
        // A leader that has lost its followers could not commit the marks.
        let (sender, confirmed) = oneshot::channel();
        let read = Message::Read(replica_view.shard, replica_view.replica, sender);
        shared.send(shared.owner_of(replica_view.shard), read).await;
        confirmed.await.unwrap_or_else(|_| Err(stopping()))?;
    }
    let view = replica_view.view.read();
    let last = view.state.marks.history().back().filter(|(_, mark)| mark.revision == view.revision);
    Ok(ProbeDone { history: view.state.marks.setting(), current_mark: last.map(|(id, _)| *id) })
}

/// Returns the waiter of a write, and its result.
fn waiter(shared: &Shared, deadline: Instant) -> (Waiter, impl Future<Output = Result<Done, Failure>>) {
    let (sender, applied) = oneshot::channel();
    let until = shared.clock.now() + deadline.saturating_duration_since(Instant::now()).as_nanos() as u64;
    (Waiter::local(sender, until, Epoch::NONE), async { applied.await.unwrap_or_else(|_| Err(stopping())) })
}

async fn propose(shared: &Shared, shard: ShardId, kind: WriteKind, head: Vec<u8>, waiter: Waiter) {
    let job = WriteJob { kind, head: head.into(), tail: Bytes::new(), waiter };
    shared.send(shared.owner_of(shard), Message::Writes(vec![(shard, job)])).await;
}

fn stopping() -> Failure {
    Failure::unknown("the node is stopping")
}

fn encoded(head: &impl Serialize) -> Result<Vec<u8>, Failure> {
    codec::encode(head).map_err(|error| Failure::malformed(&error))
}

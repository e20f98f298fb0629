//! Linearizable reads of rows that a transaction has locked. They wait in the leader's queue for locks.

use crate::owner::{Footprint, Message, Turn};
use crate::replica_view::ReplicaView;
use crate::request_stats::{LongestWait, WaitReason};
use crate::shared::Shared;
use shkv_proto::message::Failure;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// The turn of a read. No transaction locks its keys until it is dropped.
pub(super) struct ReadTurn<'a> {
    shared: &'a Shared,
    replica_view: &'a ReplicaView,
    turn: Option<Turn>,
}

impl Drop for ReadTurn<'_> {
    fn drop(&mut self) {
        if let Some(turn) = self.turn.take() {
            drop(turn);
            let shard = self.replica_view.shard;
            self.shared.try_send(self.shared.owner_of(shard), Message::TurnEnded(shard)); // or the next tick notices it
        }
    }
}

impl<'a> ReadTurn<'a> {
    /// Returns the state of a read that has not waited yet.
    pub(super) fn none(shared: &'a Shared, replica_view: &'a ReplicaView) -> Self {
        Self { shared, replica_view, turn: None }
    }

    /// Waits until these keys are free.
    pub(super) async fn wait(
        &mut self,
        footprint: Footprint,
        deadline: Instant,
        longest: &mut LongestWait,
    ) -> Result<(), Failure> {
        let Self { shared, replica_view, .. } = *self;
        let since = shared.clock.now();
        let (sender, receiver) = oneshot::channel();
        let shard = replica_view.shard;
        shared.send(shared.owner_of(shard), Message::AwaitTurn(shard, Box::new(footprint), sender)).await;
        let busy = |text: &str| Failure::Busy { retry_after_ms: 50, text: text.into() };
        let turn = timeout_at(deadline, receiver).await;
        longest.add(WaitReason::Lock, shared.clock.now().saturating_sub(since));
        let turn = turn.map_err(|_| busy("a row was still locked by a transaction at the deadline"))?;
        self.turn = Some(turn.map_err(|_| busy("the replica has stopped"))??);
        Ok(())
    }
}

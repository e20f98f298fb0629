//! Linearizable reads of rows that a transaction has locked. They wait in the leader's queue for locks.

use super::{ReadState, read_consistent};
use crate::owner::{Footprint, Message, Turn};
use crate::replica_view::ReplicaView;
use crate::request_stats::{LongestWait, WaitReason};
use crate::shared::Shared;
use shkv_proto::message::{Consistency, Failure};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// The turn of a read. No transaction locks its keys until it is dropped.
struct ReadTurn<'a> {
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

/// Like [`read_consistent`]. `state` also returns the keys of a result if a transaction has locked one of them.
///
/// # Errors
/// Those of [`read_consistent`].
pub async fn read_unlocked<T, F: Future<Output = Result<T, Failure>>>(
    shared: &Shared,
    replica_view: &ReplicaView,
    consistency: Consistency,
    deadline: Instant,
    longest: &mut LongestWait,
    mut read: impl FnMut() -> F,
    state: impl Fn(&T) -> (ReadState, Option<Footprint>),
) -> Result<T, Failure> {
    let mut own = ReadTurn { shared, replica_view, turn: None };
    loop {
        let result =
            read_consistent(shared, replica_view, consistency, deadline, longest, &mut read, |it| state(it).0).await?;
        let Some(footprint) = state(&result).1.filter(|_| consistency == Consistency::Linearizable) else {
            return Ok(result);
        };
        drop(result); // thousands of reads may wait at once, each with a large value
        let since = shared.clock.now();
        let (sender, receiver) = oneshot::channel();
        let shard = replica_view.shard;
        shared.send(shared.owner_of(shard), Message::AwaitTurn(shard, Box::new(footprint), sender)).await;
        let busy = |text: &str| Failure::Busy { retry_after_ms: 50, text: text.into() };
        let turn = timeout_at(deadline, receiver).await;
        longest.add(WaitReason::Lock, shared.clock.now().saturating_sub(since));
        let turn = turn.map_err(|_| busy("a row was still locked by a transaction at the deadline"))?;
        own.turn = Some(turn.map_err(|_| busy("the replica has stopped"))??);
    }
}

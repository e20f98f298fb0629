//! Lets concurrent rounds that write to several shards share one two-phase commit, whose cost hardly depends on the
//! number of its rows.
//!
//! Each round holds its keys, so the rounds are independent, and committing them together equals committing them in any
//! order. A shared commit is attempted once. If it fails, each round commits alone, so that none fails because of
//! another one's rows or shards. Only an unknown outcome is common to all.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits")]

use parking_lot::Mutex;
use shkv_client::connection::{Op, RequestOptions};
use shkv_client::store::Store;
use shkv_net::local::OutcomeWait;
use shkv_proto::message::Failure;
use shkv_proto::{Epoch, KeyspaceId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

/// Number of commits in flight from which rounds wait for each other. With fewer clients, nothing waits. A
/// lower number gains at most a tenth for pipelined `SET`s.
const IN_FLIGHT_MAX: usize = 3;
/// Maximum time that a round waits for commits in flight. Those may wait for a shard that it does not need.
const WAIT_MAX: Duration = Duration::from_millis(20);
/// Maximum number of operations of a round that shares its commit.
const ROUND_OPS_MAX: usize = 256;
/// Maximum bytes of its keys and values.
const ROUND_BYTES_MAX: usize = 64 << 10;
/// Maximum number of rounds in a commit. With the two limits above, it stays within the limits of every batch.
const ROUNDS_MAX: usize = 32;
/// After a failed commit, none is shared for this many times as long as it has taken.
const PAUSE_FACTOR: u32 = 10;

/// The rounds of a balancer that wait for a two-phase commit.
#[derive(Debug)]
pub(super) struct SharedCommits {
    in_flight: Semaphore,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    next_ticket: u64,
    waiting: Vec<WaitingRound>,
    paused_until: Option<Instant>,
}

#[derive(Debug)]
struct WaitingRound {
    ticket: u64,
    /// Its keyspace, the epoch of the map in which it has looked that up, and whether it awaits its outcome. Only equal
    /// ones share a commit.
    target: (KeyspaceId, Option<Epoch>, bool),
    outcome_wait: Option<Arc<dyn OutcomeWait>>,
    ops: Vec<Op>,
    deadline: Instant,
    outcome: oneshot::Sender<SharedOutcome>,
}

/// The rounds of a commit that await its outcome.
#[derive(Debug)]
struct AnyWait(Vec<Arc<dyn OutcomeWait>>);

impl OutcomeWait for AnyWait {
    fn goes_on(&self) -> bool {
        self.0.iter().filter(|wait| wait.goes_on()).count() > 0 // each must learn of the stall
    }
}

/// The result of a round; `None` if nothing was written, and the round must commit alone.
pub(super) type SharedOutcome = Option<Result<(), Failure>>;

/// Returns whether operations are small enough to share a two-phase commit.
pub(super) fn can_share(ops: &[Op]) -> bool {
    let bytes = |op: &Op| op.key().len() + op.value().map_or(0, |value| value.len());
    let has_range = ops.iter().any(|op| matches!(op, Op::CheckRange(_) | Op::CheckLock { .. }));
    !has_range && ops.len() <= ROUND_OPS_MAX && ops.iter().map(bytes).sum::<usize>() <= ROUND_BYTES_MAX
}

impl SharedCommits {
    pub(super) fn new() -> Self {
        Self { in_flight: Semaphore::new(IN_FLIGHT_MAX), state: Mutex::default() }
    }

    /// Commits the operations of a round, together with those of other rounds if commits are in flight. The rights of
    /// the caller must have been checked.
    pub(super) async fn commit(
        &self,
        store: &Store,
        keyspace: KeyspaceId,
        ops: &[Op],
        options: &RequestOptions,
    ) -> SharedOutcome {
        let (sender, mut outcome) = oneshot::channel();
        let target = (keyspace, options.resolved_at, options.outcome_wait.is_some());
        let ticket = {
            let mut state = self.state.lock();
            if state.paused_until.is_some_and(|until| Instant::now() < until) {
                return None;
            }
            state.next_ticket += 1;
            let ticket = state.next_ticket;
            let deadline = options.deadline;
            let outcome_wait = options.outcome_wait.clone();
            state.waiting.push(WaitingRound {
                ticket,
                target,
                outcome_wait,
                ops: ops.to_vec(),
                deadline,
                outcome: sender,
            });
            ticket
        };
        let stopped = |_| Some(Err(Failure::unknown("the balancer is shutting down")));
        let permit = tokio::select! { // cancel-safe: the receiver is kept, and a permit that is not acquired is not lost
            biased;
            outcome = &mut outcome => return outcome.unwrap_or_else(stopped),
            permit = tokio::time::timeout(WAIT_MAX, self.in_flight.acquire()) => permit,
        };
        let rounds = self.take_with(ticket);
        if !rounds.is_empty() {
            self.send(store, rounds, options).await;
        }
        drop(permit);
        outcome.await.unwrap_or_else(stopped)
    }

    /// Removes a waiting round and those that can share its commit. Returns none if another round has taken it.
    fn take_with(&self, ticket: u64) -> Vec<WaitingRound> {
        let waiting = &mut self.state.lock().waiting;
        let Some(at) = waiting.iter().position(|round| round.ticket == ticket) else { return vec![] };
        let mut rounds = vec![waiting.remove(at)];
        let target = rounds[0].target;
        rounds.extend(waiting.extract_if(.., |round| round.target == target).take(ROUNDS_MAX - 1));
        rounds
    }

    async fn send(&self, store: &Store, mut rounds: Vec<WaitingRound>, options: &RequestOptions) {
        let counts: Vec<usize> = rounds.iter().map(|round| round.ops.len()).collect();
        let ops: Vec<Op> = rounds.iter_mut().flat_map(|round| std::mem::take(&mut round.ops)).collect();
        let deadline = rounds.iter().map(|round| round.deadline).fold(options.deadline, Instant::max);
        let waits = AnyWait(rounds.iter().filter_map(|round| round.outcome_wait.clone()).collect());
        let outcome_wait = (!waits.0.is_empty()).then(|| Arc::new(waits) as _);
        let options = RequestOptions { deadline, outcome_wait, is_tentative: rounds.len() > 1, ..options.clone() };
        let started = Instant::now();
        let result = store.batch(rounds[0].target.0, &ops, &options).await.map(drop);
        if !matches!(result, Ok(()) | Err(Failure::Condition { .. })) {
            let paused_until = &mut self.state.lock().paused_until;
            *paused_until = Some(Instant::now() + started.elapsed() * PAUSE_FACTOR).max(*paused_until);
        }
        for (round, outcome) in rounds.into_iter().zip(outcomes(&result, &counts)) {
            drop(round.outcome.send(outcome)); // fails only if the balancer is shutting down
        }
    }
}

/// Returns what the result of a commit means for each of its rounds, which have `counts` operations.
fn outcomes(result: &Result<(), Failure>, counts: &[usize]) -> Vec<SharedOutcome> {
    let mut first = 0;
    let outcome_of = |count: &usize| {
        let own = first..first + *count as u32;
        first = own.end;
        match *result {
            Err(Failure::Condition { operation, version }) => {
                own.contains(&operation).then(|| Err(Failure::Condition { operation: operation - own.start, version }))
            }
            Ok(()) | Err(Failure::Unknown { .. }) => Some(result.clone()),
            Err(_) => (counts.len() == 1).then(|| result.clone()),
        }
    };
    counts.iter().map(outcome_of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_does_not_fail_because_of_another() {
        let condition = |operation| Err(Failure::Condition { operation, version: Some(7) });
        assert_eq!(outcomes(&condition(3), &[3, 2, 4]), [None, Some(condition(0)), None]);
        let aborted = Err(Failure::aborted("shard 2 has no leader"));
        assert_eq!(outcomes(&aborted, &[3, 2]), [None, None]);
        assert_eq!(outcomes(&aborted, &[3]), [Some(aborted)]);
    }

    #[test]
    fn round_that_may_be_committed_is_not_sent_again() {
        for result in [Ok(()), Err(Failure::unknown("lost"))] {
            assert_eq!(outcomes(&result, &[3, 2]), [Some(result.clone()), Some(result)]);
        }
    }
}

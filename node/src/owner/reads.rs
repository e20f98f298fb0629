//! Linearizable reads without a valid lease: one confirmation round to the followers serves all waiting reads (section 6.4 of
//! Ongaro's thesis on Raft). Pure.

use crate::replica::Replica;
use shkv_proto::message::Failure;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::oneshot;

/// Time in nanoseconds after which another confirmation round is started if the last one is not confirmed. Raft may drop a round silently.
const ROUND_TIME_MAX: u64 = 50_000_000;
/// Maximum number of rounds in progress. Rounds that have timed out are kept, because slow followers may still confirm them.
const ROUNDS_MAX: usize = 32;
/// The part of a round trip for which one more round may be in progress. A read then need not wait for a distant
/// follower to confirm the round of an earlier one.
const TIME_PER_ROUND: Duration = Duration::from_millis(10);
/// Maximum number of a shard's reads that wait for the next round. Reads whose round has started do not count.
const WAITING_MAX: usize = 16 << 10;

/// Notified when a read may access the rows.
pub type ReadBarrier = oneshot::Sender<Result<(), Failure>>;

/// The waiting reads of a shard.
///
/// # Invariants
/// * `rounds` is sorted by token, and has at most [`ROUNDS_MAX`] elements.
/// * `confirmed` is sorted by index.
#[derive(Debug, Default)]
pub struct PendingReads {
    /// Reads that wait for the next round.
    waiting: Vec<ReadBarrier>,
    /// The rounds in progress, as `(token, start time, reads)`. The token identifies the round's read index request to raft-rs.
    rounds: VecDeque<(u64, u64, Vec<ReadBarrier>)>,
    /// Reads of confirmed rounds, with the index that must be applied first.
    confirmed: VecDeque<(u64, Vec<ReadBarrier>)>,
}

impl PendingReads {
    /// Returns whether no read waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.rounds.is_empty() && self.confirmed.is_empty()
    }

    /// Adds a read.
    pub fn add(&mut self, barrier: ReadBarrier) {
        if self.waiting.len() >= WAITING_MAX {
            let failure = Failure::Busy { retry_after_ms: 20, text: "too many reads wait for this shard".into() };
            let _ = barrier.send(Err(failure)); // the caller may have stopped waiting
            return;
        }
        self.waiting.push(barrier);
    }

    /// Starts a round if reads are waiting and few rounds are in progress, or if the last round has timed out. Does nothing unless the
    /// replica leads. `tokens` is the owner's counter, which is incremented to give the round its token.
    pub fn request_round(&mut self, replica: &mut Replica, tokens: &mut u64, now: u64, round_trip: Duration) {
        if replica.leads() && self.is_round_due(now, round_trip) {
            *tokens += 1;
            if self.rounds.len() == ROUNDS_MAX
                && let Some((_, _, oldest)) = self.rounds.pop_front()
                && let Some((_, _, barriers)) = self.rounds.front_mut()
            {
                barriers.extend(oldest); // a later round confirms the reads of an earlier one, too
            }
            self.rounds.push_back((*tokens, now, std::mem::take(&mut self.waiting)));
            replica.read_index(*tokens);
        }
    }

    fn is_round_due(&self, now: u64, round_trip: Duration) -> bool {
        // The other half is for rounds that repeat one.
        let window = || (1 + round_trip.div_duration_f32(TIME_PER_ROUND) as usize).min(ROUNDS_MAX / 2);
        let has_timed_out = self.rounds.back().is_some_and(|(_, started, _)| now > started + ROUND_TIME_MAX);
        has_timed_out || (!self.waiting.is_empty() && self.rounds.len() < window())
    }

    /// Processes confirmed rounds, given as token and index. Their reads, and the reads of earlier rounds, wait until the index is applied.
    pub fn confirm(&mut self, confirmed: &[(u64, u64)]) {
        for (token, index) in confirmed {
            while self.rounds.front().is_some_and(|(earlier, _, _)| earlier <= token) {
                let barriers = self.rounds.pop_front().map(|(_, _, barriers)| barriers).unwrap_or_default();
                debug_assert!(
                    self.confirmed.back().is_none_or(|(last, _)| last <= index),
                    "rounds are confirmed in order"
                );
                self.confirmed.push_back((*index, barriers));
            }
        }
    }

    /// Completes the reads whose index is applied.
    pub fn applied(&mut self, index: u64) {
        while self.confirmed.front().is_some_and(|(read_index, _)| *read_index <= index) {
            for barrier in self.confirmed.pop_front().map(|(_, barriers)| barriers).unwrap_or_default() {
                let _ = barrier.send(Ok(())); // the caller may have stopped waiting
            }
        }
    }

    /// Responds to all reads with a failure.
    pub fn fail(&mut self, failure: &Failure) {
        let rounds = self.rounds.drain(..).flat_map(|(_, _, barriers)| barriers);
        let confirmed = self.confirmed.drain(..).flat_map(|(_, barriers)| barriers);
        for barrier in self.waiting.drain(..).chain(rounds).chain(confirmed) {
            let _ = barrier.send(Err(failure.clone())); // the caller may have stopped waiting
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_distant_followers_get_concurrent_rounds() {
        let near = Duration::from_millis(2);
        let far = Duration::from_millis(400);
        let mut reads = PendingReads::default();
        reads.rounds.push_back((1, 0, vec![]));
        assert!(!reads.is_round_due(1, far), "no read waits");
        reads.add(oneshot::channel().0);
        assert!(reads.is_round_due(1, far) && !reads.is_round_due(1, near));
        reads.rounds.resize_with(ROUNDS_MAX / 2, || (2, 0, vec![]));
        assert!(!reads.is_round_due(1, far) && reads.is_round_due(ROUND_TIME_MAX + 1, near));
    }

    #[test]
    fn later_round_confirms_earlier_reads() {
        let mut reads = PendingReads::default();
        let mut receivers = vec![];
        for token in 1..=3 {
            let (barrier, receiver) = oneshot::channel();
            reads.rounds.push_back((token, 0, vec![barrier]));
            receivers.push(receiver);
        }
        reads.confirm(&[(2, 7)]);
        reads.applied(6);
        assert!(receivers.iter_mut().all(|receiver| receiver.try_recv().is_err()), "the index is not applied yet");
        reads.applied(7);
        let is_done: Vec<bool> = receivers.iter_mut().map(|receiver| receiver.try_recv().is_ok()).collect();
        assert_eq!(is_done, [true, true, false]);
        reads.confirm(&[(2, 7), (9, 8)]);
        reads.applied(8);
        assert!(receivers[2].try_recv().is_ok() && reads.is_empty());
    }
}

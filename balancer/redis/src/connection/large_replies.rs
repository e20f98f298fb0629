//! Makes reads wait whose replies find no memory.
//!
//! Admission cannot do that, because the size of a reply is unknown before the read. But a read has no effect. So its
//! reply is dropped, and it is *deferred*, together with the later reads of its connection. They are repeated in
//! rounds of known size, as the client reads. A read that a started write follows cannot be repeated, and is
//! [suspended](super::suspending) instead.

#![expect(clippy::disallowed_methods, reason = "reads the clock: bounds the wait for memory")]

use super::Connection;
use super::input::{Input, pipeline_too_long};
use super::pending::Pending;
use super::pending::repeats::{StartedReads, round_bytes};
use super::submit::Slot;
use crate::COMMAND_TIMEOUT;
use crate::executor::{ReplySize, stopping};
use crate::resp::reply::Reply;
use crate::storage::capacity::EXTRA_TIME_MAX;
use parking_lot::Mutex;
use shkv_net::budget::{Budget, Charge, FREE_BYTES};
use shkv_net::member;
use shkv_net::memory::Pool;
use shkv_net::outbox::TAIL_COPY_BYTES_MAX;
use shkv_net::platform::net::PeerState;
use shkv_net::response_budget;
use shkv_proto::limits::OUTBOX_BYTES_SOFT;
use shkv_proto::message::Failure;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::{Instant, timeout_at};

/// Size of the replies that wait for an earlier reply of their connection, above which no large one is added.
const HELD_BYTES_MAX: usize = 64 << 20;
/// The pool of responses divided by this is what a connection may have unread before its reads are deferred.
const UNREAD_DIVISOR: usize = 8;
/// Maximum expected bytes of all rounds in flight. Other requests wait behind them on the links to the nodes.
const ROUNDS_BYTES_MAX: usize = 4 * OUTBOX_BYTES_SOFT;

/// What the connections of a member share.
#[derive(Debug)]
pub(super) struct LargeReplies {
    /// The bytes that rounds may have in flight.
    rounds: Budget,
    last_round: Mutex<Option<Instant>>,
    total_bytes: AtomicU64,
}

impl Default for LargeReplies {
    fn default() -> Self {
        let rounds_bytes = ROUNDS_BYTES_MAX.min(Pool::Responses.bytes() / UNREAD_DIVISOR);
        Self {
            rounds: member::new_budget("memory for large Redis replies", rounds_bytes),
            last_round: Mutex::default(),
            total_bytes: AtomicU64::new(0),
        }
    }
}

impl LargeReplies {
    /// Returns the bytes of all large replies that were read so far.
    pub(super) fn total_bytes(&self) -> u64 {
        self.total_bytes.load(Ordering::Relaxed)
    }

    /// Waits in turn for the memory of a round. Returns `None` if no round has got any for [`EXTRA_TIME_MAX`].
    async fn reserve(&self, bytes: usize) -> Option<Charge> {
        let began = Instant::now();
        let charge = self.rounds.acquire(bytes).await;
        let progress = self.last_round.lock().map_or(began, |last| last.max(began));
        timeout_at(progress + EXTRA_TIME_MAX, response_budget::until_not_short()).await.ok()?;
        *self.last_round.lock() = Some(Instant::now());
        Some(charge)
    }
}

/// The outcome of a started command.
pub(super) enum Completion {
    /// A reply that no error may replace. A client would repeat a write that gets one.
    Final(Reply),
    /// The reply of a command without an effect.
    Read(Reply),
}

enum ReplyDecision {
    Send(Reply),
    /// Repeat the read, and expect this many bytes.
    Defer(usize),
}

/// Returns a reply that cannot wait, or an error if it exceeds the memory limits for replies.
pub(super) fn within_budget(pending: &Pending, reply: Reply) -> Reply {
    let bytes = reply.bytes();
    let has_room = pending.bytes() <= HELD_BYTES_MAX && (bytes <= FREE_BYTES || !response_budget::is_full());
    if bytes <= TAIL_COPY_BYTES_MAX || has_room { reply } else { Reply::from_failure(&response_budget::exceeded()) }
}

impl Connection {
    /// Returns the reply to send for a command, or defers it.
    #[inline]
    pub(super) fn reply_or_defer(&self, pending: &mut Pending, number: u64, completion: Completion) -> Option<Reply> {
        let decision = match completion {
            Completion::Read(reply) => self.check_read(pending, number, reply),
            Completion::Final(reply) => ReplyDecision::Send(reply),
        };
        let bytes = match decision {
            ReplyDecision::Send(reply) if !pending.follows_deferred(number) => return Some(reply),
            ReplyDecision::Send(reply) => reply.bytes(),
            ReplyDecision::Defer(bytes) => bytes,
        };
        pending.defer(number, bytes);
        None
    }

    #[inline]
    fn check_read(&self, pending: &mut Pending, number: u64, reply: Reply) -> ReplyDecision {
        if reply.is_unavailable() && self.was_behind_large_replies(pending, number) {
            return ReplyDecision::Defer(round_bytes());
        }
        let bytes = reply.bytes();
        let is_reserved = pending.take_reserved(number, bytes);
        if bytes <= TAIL_COPY_BYTES_MAX {
            return ReplyDecision::Send(reply); // the number of pending commands is bounded, and so is the sum of small replies
        }
        self.server.large_replies.total_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        // Other reads have passed the executor's gate, or `within_budget`.
        let is_repeatable = pending.repeatable(number).is_some();
        if !is_repeatable || is_reserved || self.has_room(pending, ReplySize { bytes, earlier_bytes: 0 }) {
            ReplyDecision::Send(reply)
        } else {
            ReplyDecision::Defer(bytes)
        }
    }

    /// Returns whether there is memory for a large reply without a reservation.
    pub(super) fn has_room(&self, pending: &Pending, ReplySize { bytes, earlier_bytes }: ReplySize) -> bool {
        // Pipelines leave the rest of the pool to single commands, which would otherwise wait for their slow clients.
        let unread_bytes = pending.bytes() + self.outbox.bytes() + earlier_bytes;
        let is_single = pending.len() == 1 && unread_bytes == 0;
        let is_pool_used = if is_single { response_budget::is_full() } else { response_budget::is_short() };
        unread_bytes <= Pool::Responses.bytes() / UNREAD_DIVISOR && (bytes <= FREE_BYTES || !is_pool_used)
    }

    /// Returns whether a read has timed out while large replies used the links or the pool, and can be repeated.
    fn was_behind_large_replies(&self, pending: &Pending, number: u64) -> bool {
        let sent_bytes = |reads: &StartedReads| self.server.large_replies.total_bytes() - reads.large_bytes_before;
        pending
            .repeatable(number)
            .is_some_and(|reads| sent_bytes(reads) >= round_bytes() as u64 || response_budget::is_short())
            && pending.may_retry()
            && self.server.store.balancer().readiness().cluster.shards_without_majority.is_empty()
    }

    /// Repeats the deferred reads until all are answered.
    pub(super) async fn repeat_deferred_reads(self: Arc<Self>) {
        let mut memory = None;
        while let Some(bytes) = self.next_round().await {
            drop(memory.take());
            match self.reserve_round(bytes).await {
                Ok(charge) => {
                    memory = Some(charge);
                    let round = self.pending.lock().start_round(bytes);
                    self.repeat(round);
                }
                Err(failure) => {
                    let errors = self.pending.lock().give_up(&Reply::from_failure(&failure));
                    self.complete_all(errors);
                }
            }
        }
        self.completed.notify_one();
    }

    /// Waits until the client has read most of its replies, and the member has memory for the next ones.
    ///
    /// # Errors
    /// The failure of the commands that wait: the client has left or cannot read, the member stops, or no memory becomes free.
    pub(super) async fn reserve_round(&self, bytes: usize) -> Result<Charge, Failure> {
        tokio::select! { // both arms only wait
            biased;
            () = self.outbox.peer_progress().deadlocked() => return Err(pipeline_too_long()),
            () = self.outbox.drained_to(round_bytes() / 2) => {}
        }
        self.check_client()?;
        let began = Instant::now();
        let memory = self.process().stop.run_until_cancelled(self.server.large_replies.reserve(bytes)).await;
        self.process().flow_control.record_wait(began.elapsed());
        self.check_client()?;
        memory.ok_or_else(stopping)?.ok_or_else(response_budget::exceeded)
    }

    /// Fails if the connection was reset. Its waiting commands are then dropped, so no later one may start.
    fn check_client(&self) -> Result<(), Failure> {
        if self.outbox.is_closed() || self.peer_state() == PeerState::Reset {
            self.pending.lock().is_muted = true;
            return Err(response_budget::exceeded());
        }
        Ok(())
    }

    /// Waits until nothing is in flight. Returns the result of [`Pending::plan_round`].
    async fn next_round(&self) -> Option<usize> {
        loop {
            let changed = self.deferral_changed.notified();
            if let Some(mut pending) = Some(self.pending.lock()).filter(|pending| pending.is_settled()) {
                return pending.plan_round();
            }
            changed.await;
        }
    }

    fn repeat(self: &Arc<Self>, reads: StartedReads) {
        let options = self.request_options(&reads.caller, COMMAND_TIMEOUT.get());
        let tracker = reads.tracker.upgrade();
        let tracking = tracker.as_ref().map(|tracker| (tracker, reads.is_caching));
        let request = |(number, entry)| Slot::request(self, number, reads.database, entry, &options, tracking);
        self.server.executor.submit_reads((reads.first..).zip(reads.entries).filter_map(request).collect());
    }

    /// Runs a step of the reader. If reads are deferred, the step may wait for a client that sends its whole pipeline
    /// before it reads, so this reads ahead.
    pub(super) async fn reading_ahead<T>(&self, input: &mut Input, step: Pin<&mut impl Future<Output = T>>) -> T {
        let read_ahead = async {
            loop {
                let changed = self.deferral_changed.notified();
                if self.pending.lock().waits_for_memory() {
                    break;
                }
                changed.await;
            }
            Box::pin(input.fill(&self.server.read_ahead, &self.outbox)).await
        };
        tokio::select! { // cancel-safe: bytes that were read are in a chunk
            biased;
            done = step => done,
            never = read_ahead => match never {},
        }
    }
}

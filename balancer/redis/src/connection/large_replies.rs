//! Decides whether there is memory for a large reply. Admission cannot do that, because the size of a reply is unknown
//! before the read. A command whose reply finds none is [deferred](super::deferring).

#![expect(clippy::disallowed_methods, reason = "reads the clock: bounds the wait for memory")]

use super::Connection;
use super::pending::deferral::{StartedReads, round_bytes};
use super::pending::{Answer, Pending};
use crate::COMMAND_TIME_MAX;
use crate::executor::ReplySize;
use crate::resp::reply::Reply;
use parking_lot::Mutex;
use shkv_net::budget::{Budget, Charge, FREE_BYTES};
use shkv_net::member;
use shkv_net::memory::Pool;
use shkv_net::outbox::TAIL_COPY_BYTES_MAX;
use shkv_net::response_budget;
use shkv_proto::limits::OUTBOX_BYTES_SOFT;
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

    /// Waits in turn for the memory of a round. Returns `None` if no round has got any for [`COMMAND_TIME_MAX`].
    pub(super) async fn reserve(&self, bytes: usize) -> Option<Charge> {
        let began = Instant::now();
        let charge = self.rounds.acquire(bytes).await;
        let progress = self.last_round.lock().map_or(began, |last| last.max(began));
        timeout_at(progress + COMMAND_TIME_MAX, response_budget::until_not_short()).await.ok()?;
        *self.last_round.lock() = Some(Instant::now());
        Some(charge)
    }
}

/// Returns a reply that cannot wait, or an error if it exceeds the memory limits for replies.
pub(super) fn within_budget(pending: &Pending, reply: Reply) -> Reply {
    let bytes = reply.bytes();
    let has_room = pending.bytes() <= HELD_BYTES_MAX && (bytes <= FREE_BYTES || !response_budget::is_full());
    if bytes <= TAIL_COPY_BYTES_MAX || has_room { reply } else { Reply::from_failure(&response_budget::exceeded()) }
}

impl Connection {
    /// Returns whether the reply of a command without an effect is sent, or must be read again.
    #[inline]
    pub(super) fn check_read(&self, pending: &mut Pending, number: u64, reply: Reply) -> Answer {
        if reply.is_unavailable() && self.was_behind_large_replies(pending, number) {
            return Answer::NoMemory(round_bytes());
        }
        let bytes = reply.bytes();
        // Other reads have been accepted before their commit, or have passed `within_budget`.
        let is_accepted = pending.repeatable(number).is_none();
        let is_reserved = is_accepted || pending.take_reserved(number, bytes);
        if bytes <= TAIL_COPY_BYTES_MAX {
            return Answer::Reply(reply); // the number of pending commands is bounded, and so is the sum of small replies
        }
        self.server.large_replies.total_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if is_reserved || self.has_room(pending, ReplySize { bytes, earlier_bytes: 0 }) {
            Answer::Reply(reply)
        } else {
            Answer::NoMemory(bytes)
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
}

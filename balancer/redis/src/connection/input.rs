//! The bytes that a client sends. They are read ahead while it does not read its replies: most clients write a whole
//! pipeline first, so both sides would wait for each other once the socket buffers are full. If the memory for that runs out
//! as well, the rest of the pipeline is [refused](pipeline_too_long).

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits: for the end of a pipeline")]

use super::closing::{PIPELINE_GAP, READ_TIME_MAX};
use bytes::{BufMut, BytesMut};
use shkv_net::budget::{Budget, Charge};
use shkv_net::outbox::Outbox;
use shkv_net::response_budget::PeerProgress;
use shkv_net::tls::ReadHalf;
use shkv_proto::limits::OUTBOX_BYTES_SOFT;
use shkv_proto::message::Failure;
use std::collections::VecDeque;
use std::io;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

/// Buffer space that is reserved for reads, and the unit in which bytes are read ahead.
pub(super) const READ_BYTES: usize = 64 << 10;

/// Returns the failure of the commands that have not started when a client can neither send more, nor reads.
pub(super) fn pipeline_too_long() -> Failure {
    let text = "the pipeline does not fit into the memory for unread replies, and this command was not executed: \
                send shorter pipelines, or raise --balancer-memory-bytes";
    Failure::Busy { retry_after_ms: 0, text: text.into() }
}

/// Shows the writer that the client cannot send, until this is dropped.
struct MemoryWait<'a>(&'a PeerProgress);

impl Drop for MemoryWait<'_> {
    fn drop(&mut self) {
        self.0.set_lacks_memory(false);
    }
}

/// How much more is read from the socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Open,
    /// Until the client is silent. From this time on, only what has already arrived.
    Closing(Instant),
    Ended,
}

impl Stage {
    fn closing() -> Self {
        Self::Closing(Instant::now() + READ_TIME_MAX)
    }
}

/// The read half of a connection, and the bytes that were read ahead.
#[derive(Debug)]
pub(super) struct Input {
    pub(super) half: ReadHalf,
    /// The last chunk needs no charge.
    ahead: VecDeque<(BytesMut, Option<Charge>)>,
    /// Cancelled when the connection must [close](super::closing).
    finish: CancellationToken,
    stage: Stage,
}

impl Input {
    pub(super) fn new(half: ReadHalf, finish: CancellationToken) -> Self {
        Self { half, ahead: VecDeque::new(), finish, stage: Stage::Open }
    }

    /// Returns whether the next silence ends the stream.
    pub(super) fn is_closing(&self) -> bool {
        matches!(self.stage, Stage::Closing(_))
    }

    /// Appends the next bytes to `buffer`. Returns their number, which is 0 at the end of the stream. Cancel-safe.
    pub(super) async fn read(&mut self, buffer: &mut BytesMut) -> io::Result<usize> {
        self.read_at_most(usize::MAX, buffer).await
    }

    /// Like [`Input::read`], with a limit of at least [`READ_BYTES`].
    pub(super) async fn read_at_most(&mut self, bytes_max: usize, buffer: &mut BytesMut) -> io::Result<usize> {
        if self.stage == Stage::Open && !self.ahead.is_empty() && self.finish.is_cancelled() {
            self.stage = Stage::closing();
        }
        if let Some((chunk, _charge)) = self.ahead.pop_front().filter(|(chunk, _)| !chunk.is_empty()) {
            buffer.extend_from_slice(&chunk);
            return Ok(chunk.len());
        }
        // Commands in flight share the buffer, so it cannot be reclaimed, and each read would allocate another.
        if !buffer.try_reclaim(READ_BYTES) && buffer.capacity() - buffer.len() < READ_BYTES / 2 {
            buffer.reserve(READ_BYTES);
        }
        let mut room = buffer.limit(bytes_max);
        if self.stage == Stage::Open {
            if let Some(read) = self.finish.run_until_cancelled(self.half.read_buf(&mut room)).await {
                return read;
            }
            self.stage = Stage::closing();
        }
        if let Stage::Closing(until) = self.stage
            && let silent_at = until.min(Instant::now() + PIPELINE_GAP)
            && let Ok(read) = Box::pin(timeout_at(silent_at, self.half.read_buf(&mut room))).await
        {
            return read;
        }
        self.stage = Stage::Ended;
        Ok(0)
    }

    /// Discards what a client still sends. Closing a socket with unread bytes would reset it, and drop the last replies.
    pub(super) async fn linger(mut self) {
        let mut buffer = vec![0; READ_BYTES];
        let discard = async { while let Ok(Ok(1..)) = timeout(PIPELINE_GAP, self.half.read(&mut buffer)).await {} };
        let _ = timeout(READ_TIME_MAX, discard).await; // the socket is closed in any case
    }

    /// Reads ahead until the outbox is below its soft limit, or the client is deadlocked. Without memory, or at the end
    /// of the stream, it only waits. Cancel-safe.
    pub(super) async fn read_ahead(&mut self, budget: &Budget, outbox: &Outbox) {
        tokio::select! { // cancel-safe: bytes that were read are in a chunk
            biased;
            () = outbox.drained_to(OUTBOX_BYTES_SOFT) => {}
            () = outbox.peer_progress().deadlocked() => {}
            never = self.fill(budget, outbox) => match never {},
        }
    }

    /// Reads ahead until the stream ends or fails, and then waits. Cancel-safe.
    pub(super) async fn fill(&mut self, budget: &Budget, outbox: &Outbox) -> ! {
        while self.stage != Stage::Ended {
            let Some((chunk, _)) = self.ahead.back_mut().filter(|(chunk, _)| chunk.len() < READ_BYTES) else {
                if let Some((_, charge @ None)) = self.ahead.back_mut() {
                    let wait = MemoryWait(outbox.peer_progress());
                    wait.0.set_lacks_memory(true);
                    *charge = Some(budget.acquire(READ_BYTES).await);
                }
                self.ahead.push_back((BytesMut::with_capacity(READ_BYTES), None));
                continue;
            };
            match self.half.read_buf(chunk).await {
                Ok(0) | Err(_) => self.stage = Stage::Ended,
                Ok(bytes) => outbox.peer_progress().add_received(bytes),
            }
        }
        std::future::pending().await
    }
}

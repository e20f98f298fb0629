//! Makes a pipeline wait at a large read that a write follows.
//!
//! Such a read cannot be [repeated](super::large_replies), because it would see the write. So the executor checks its
//! reply before the round commits. Without memory for it, the read and all later commands of its connection are
//! *suspended*: they leave the executor without an effect, and hold no key. They resume in rounds as the client reads.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use super::Connection;
use crate::COMMAND_TIMEOUT;
use crate::executor::{ReplyGate, ReplySize, Request};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use shkv_net::platform::net::PeerState;
use shkv_net::task::boxed;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// The value of [`Connection::suspended_from`] without a suspension.
pub(super) const NONE_SUSPENDED: u64 = u64::MAX;

impl ReplyGate for Connection {
    fn accepts(self: Arc<Self>, number: u64, size: ReplySize) -> bool {
        let mut pending = self.pending.lock();
        let is_reserved = pending.take_reserved_for_resumed(number, size.bytes);
        if is_reserved || pending.repeatable(number).is_some() || self.has_room(&pending, size) {
            return true;
        }
        self.suspended_from.fetch_min(number, Ordering::AcqRel);
        if pending.begin_suspension(size.bytes) {
            self.process().tasks.spawn(boxed(self.clone().resume_suspended()));
            self.completed.notify_one(); // the reader releases the admission of its next commands
        }
        false
    }

    fn is_closed_for(&self, number: u64) -> bool {
        number >= self.suspended_from.load(Ordering::Acquire)
    }

    fn suspend(&self, number: u64, request: Request) {
        let mut pending = self.pending.lock();
        pending.suspend(number, request);
        self.notify_deferral(&pending);
    }

    fn departure(&self) -> Option<BoxFuture<'_, bool>> {
        (self.peer_state() != PeerState::Open).then(|| self.has_departed().boxed())
    }
}

impl Connection {
    /// Resumes the suspended commands until all are answered.
    async fn resume_suspended(self: Arc<Self>) {
        let mut memory = None;
        while let Some(bytes) = self.next_resumption().await {
            drop(memory.take());
            match self.reserve_round(bytes).await {
                Ok(charge) => {
                    memory = Some(charge);
                    self.resume(bytes);
                }
                Err(failure) => {
                    let requests = self.pending.lock().take_suspended();
                    requests.into_values().for_each(|request| request.refuse(failure.clone()));
                }
            }
        }
        self.completed.notify_one();
    }

    /// Waits until nothing is in flight. Returns the expected bytes of the next round, or opens the gate.
    async fn next_resumption(&self) -> Option<usize> {
        loop {
            let changed = self.deferral_changed.notified();
            if let Some(mut pending) = Some(self.pending.lock()).filter(|pending| pending.is_suspension_settled()) {
                let bytes = pending.plan_resumption();
                if bytes.is_none() {
                    self.suspended_from.store(NONE_SUSPENDED, Ordering::Release);
                }
                return bytes;
            }
            changed.await;
        }
    }

    fn resume(&self, reserved_bytes: usize) {
        // The writes have lost their places, so they must not run if their client has timed out. Only a reply shows
        // whether a client that has stopped sending still listens, and the first command is a read.
        let count_max = if self.peer_state() == PeerState::Open { usize::MAX } else { 1 };
        let round = self.pending.lock().resume(reserved_bytes, count_max);
        let (last, _) = round.last().expect("a command is suspended");
        self.suspended_from.store(last + 1, Ordering::Release);
        let deadline = Instant::now() + COMMAND_TIMEOUT.get();
        self.server.executor.submit(round.into_iter().map(|(_, request)| request.resumed(deadline)).collect());
    }
}

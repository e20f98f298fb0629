//! Sends a command whose reply finds no memory back to waiting, with the later commands of its connection.
//!
//! These *deferred* commands have had no effect, and hold no key and no room. They resume in rounds of known size, as
//! the client reads. A concurrent read is deferred when its reply arrives, and repeated. A read in the executor's
//! queues would then see the writes that follow it, so its round asks before the commit.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the start of commands")]

use super::Connection;
use super::input::{Input, pipeline_too_long};
use super::pending::deferral::{Round, round_bytes};
use super::submit::{Sender, Slot};
use crate::executor::{Client, ReplySize, Request, stopping};
use crate::resp::reply::Reply;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use shkv_net::budget::Charge;
use shkv_net::platform::net::PeerState;
use shkv_net::response_budget;
use shkv_net::task::boxed;
use shkv_proto::message::Failure;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// The value of [`Connection::deferred_from`] while the executor defers nothing.
pub(super) const NONE_DEFERRED: u64 = u64::MAX;

impl Client for Connection {
    fn accepts(self: Arc<Self>, number: u64, size: ReplySize) -> bool {
        let mut pending = self.pending.lock();
        if pending.repeatable(number).is_some()
            || pending.take_reserved(number, size.bytes)
            || self.has_room(&pending, size)
        {
            return true;
        }
        if !pending.waits_for_memory() {
            self.process().tasks.spawn(boxed(self.clone().resume_deferred()));
            self.completed.notify_one(); // the reader releases the admission of its next commands
        }
        pending.defer_from(number, size.bytes);
        self.deferred_from.fetch_min(number, Ordering::AcqRel);
        false
    }

    fn defers(&self, number: u64) -> bool {
        number >= self.deferred_from.load(Ordering::Acquire)
    }

    fn defer(&self, number: u64, request: Request) {
        let mut pending = self.pending.lock();
        pending.defer(number, Some(request));
        self.notify_deferral(&pending);
    }

    fn departure(&self) -> Option<BoxFuture<'_, bool>> {
        (self.peer_state() != PeerState::Open).then(|| self.has_departed().boxed())
    }

    fn note_stall(&self) {
        self.pending.lock().note_stall();
    }

    fn stays(&self) -> bool {
        self.peer_state() == PeerState::Open && !self.outbox.is_closed() && !self.should_look_elsewhere()
    }
}

impl Connection {
    /// Resumes the deferred commands until all are answered.
    pub(super) async fn resume_deferred(self: Arc<Self>) {
        let mut memory = None;
        while let Some(bytes) = self.next_round().await {
            drop(memory.take());
            match self.reserve_round(bytes).await {
                Ok(charge) => {
                    memory = Some(charge);
                    self.resume(bytes);
                }
                Err(failure) => {
                    let commands = self.pending.lock().give_up();
                    for (number, request) in commands {
                        match request {
                            Some(request) => request.refuse(failure.clone()),
                            None => self.complete(number, [Reply::from_failure(&failure)]),
                        }
                    }
                }
            }
        }
        self.completed.notify_one();
    }

    /// Waits until nothing is in flight. Returns the expected bytes of the next round, or ends the deferral.
    async fn next_round(&self) -> Option<usize> {
        loop {
            let changed = self.deferral_changed.notified();
            if let Some(mut pending) = Some(self.pending.lock()).filter(|pending| pending.is_settled()) {
                let bytes = pending.plan_round();
                if bytes.is_none() {
                    self.deferred_from.store(NONE_DEFERRED, Ordering::Release);
                }
                return bytes;
            }
            changed.await;
        }
    }

    /// Waits until the client has read most of its replies, and the member has memory for the next ones.
    ///
    /// # Errors
    /// The failure of the commands that wait: the client has left or cannot read, the member stops, or no memory
    /// becomes free.
    async fn reserve_round(&self, bytes: usize) -> Result<Charge, Failure> {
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

    fn resume(self: &Arc<Self>, reserved_bytes: usize) {
        // The writes have lost their places, so they must not run if their client has timed out. Only a reply shows
        // whether a client that has stopped sending still listens, and the first command is a read.
        let is_single = self.peer_state() != PeerState::Open;
        let round = self.pending.lock().start_round(reserved_bytes, is_single);
        let started = Instant::now();
        match round {
            Round::Requests { requests, end } => {
                self.deferred_from.store(end, Ordering::Release);
                self.server.executor.submit(requests.into_iter().map(|request| request.resumed(started)).collect());
            }
            Round::Reads(reads) => {
                let tracker = reads.tracker.upgrade();
                let tracking = tracker.as_ref().map(|tracker| (tracker, reads.is_caching));
                let sender = Sender { database: reads.database, caller: &reads.caller, started, tracking };
                let request = |(number, entry)| Slot::request(self, number, entry, &sender);
                self.server.executor.submit_reads((reads.first..).zip(reads.entries).filter_map(request).collect());
            }
        }
    }

    /// Runs a step of the reader. If commands are deferred, the step may wait for a client that sends its whole
    /// pipeline before it reads, so this reads ahead.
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

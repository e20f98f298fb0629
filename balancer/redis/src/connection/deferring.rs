//! Sends a command whose reply finds no memory back to waiting, with the later commands of its connection.
//!
//! These *deferred* commands have had no effect, and hold no key and no room. They resume in rounds of known size, as
//! the client reads. A concurrent read is deferred when its reply arrives, and repeated. A read in the executor's
//! queues would then see the writes that follow it, so its round asks before the commit.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the start of commands")]

use super::input::{Input, pipeline_too_long};
use super::pending::Pending;
use super::pending::deferral::{Round, round_bytes};
use super::submit::{Sender, Slot};
use super::{Completion, Connection};
use crate::executor::{Client, ReplySize, Request, stopping};
use crate::resp::reply::Reply;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use shkv_net::budget::Charge;
use shkv_net::platform::net::PeerState;
use shkv_net::response_budget;
use shkv_proto::message::Failure;
use std::pin::Pin;
use std::sync::Arc;
use tokio::time::Instant;

impl Client for Connection {
    fn accepts(&self, number: u64, size: ReplySize) -> bool {
        self.step(|pending| {
            let is_accepted = pending.repeatable(number).is_some()
                || pending.take_reserved(number, size.bytes)
                || self.has_room(pending, size);
            if !is_accepted {
                pending.defer_from(number, size.bytes);
            }
            is_accepted
        })
    }

    fn defers(&self, number: u64) -> bool {
        self.pending.lock().recalls(number)
    }

    fn defer(&self, number: u64, request: Request) {
        self.step(|pending| pending.defer(number, Some(request)));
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
    /// Starts the next round of deferred commands, whose replies need `bytes`, or ends all of them.
    pub(super) async fn resume_deferred(self: &Arc<Self>, bytes: usize) {
        match self.reserve_round(bytes).await {
            _ if self.is_reset() => self.step(Pending::mute),
            Ok(memory) => self.resume(memory),
            Err(failure) => {
                let numbers = self.step(Pending::give_up).into_keys();
                self.settle(numbers.map(|number| (number, Reply::from_failure(&failure))), Completion::Final, false);
            }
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
        if self.is_reset() {
            return Err(response_budget::exceeded());
        }
        let began = Instant::now();
        let memory = self.process().stop.run_until_cancelled(self.server.large_replies.reserve(bytes)).await;
        self.process().flow_control.record_wait(began.elapsed());
        memory.ok_or_else(stopping)?.ok_or_else(response_budget::exceeded)
    }

    fn is_reset(&self) -> bool {
        self.outbox.is_closed() || self.peer_state() == PeerState::Reset
    }

    fn resume(self: &Arc<Self>, memory: Charge) {
        // The writes have lost their places, so they must not run if their client has timed out. Only a reply shows
        // whether a client that has stopped sending still listens, and the first command is a read.
        let is_single = self.peer_state() != PeerState::Open;
        let Some(round) = self.step(|pending| pending.start_round(memory, is_single)) else { return };
        let started = Instant::now();
        match round {
            Round::Requests(requests) => {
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
            self.wait_for(|pending| pending.waits_for_memory().then_some(()), false).await;
            Box::pin(input.fill(&self.server.read_ahead, &self.outbox)).await
        };
        tokio::select! { // cancel-safe: bytes that were read are in a chunk
            biased;
            done = step => done,
            never = read_ahead => match never {},
        }
    }
}

//! Charges the requests of a native or Redis connection, while they are received and executed.
//!
//! Bytes count once they have arrived, so a peer gains nothing by announcing a large request. Above half of the pool,
//! connections with large requests are read one at a time: each takes its *turn*, which is the budget's overdraft,
//! until its request is complete. Small requests are always served.

use crate::budget::{Charge, FREE_BYTES, Overdraft, SILENCE_MAX};
use crate::member;
use crate::tls::ReadHalf;
use shkv_proto::Frame;
use std::io;
use std::pin::pin;

/// Size from which a frame counts after it has been received.
const COUNTED_FRAME_BYTES_MIN: usize = 2 << 10;

/// The bytes of requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Held {
    /// Of those that need more bytes from their peers. A `MULTI` block is one request.
    pub incomplete_bytes: usize,
    /// Of those that are being executed.
    pub complete_bytes: usize,
}

impl Held {
    /// Returns the sum.
    #[must_use]
    pub fn bytes(self) -> usize {
        self.incomplete_bytes + self.complete_bytes
    }
}

/// The requests of one connection.
#[derive(Debug)]
pub struct Intake {
    incomplete: Charge,
    complete: Charge,
    /// Bytes of the counted frames since the connection last checked for room.
    passed_bytes: usize,
    turn: Option<Overdraft>,
}

impl Default for Intake {
    fn default() -> Self {
        let budget = member::with(|member| member.requests.clone());
        Self { incomplete: budget.incomplete_charge(), complete: budget.charge(), passed_bytes: 0, turn: None }
    }
}

impl Intake {
    /// Returns whether large requests must take turns.
    #[must_use]
    pub fn is_scarce(&self) -> bool {
        self.complete.budget().is_half_used()
    }

    /// Records what the connection holds. Must be called after each read, before any wait.
    pub fn hold(&mut self, held: Held) {
        let counted = |bytes| if bytes > FREE_BYTES { bytes } else { 0 };
        self.incomplete.set(counted(held.incomplete_bytes));
        self.complete.set(counted(held.complete_bytes));
    }

    /// Records that a request is complete, which ends its turn.
    #[inline]
    pub fn complete_request(&mut self) {
        self.complete.set(self.complete.amount() + self.incomplete.amount());
        self.incomplete.set(0);
        self.turn = None;
    }

    /// Returns whether the connection needs [`Intake::make_room`] before it reads more. Ends a turn that it does not need.
    pub fn must_wait(&mut self) -> bool {
        let is_large = self.incomplete.amount() > 0 || self.passed_bytes > FREE_BYTES;
        let needs_turn = is_large && self.is_scarce();
        if is_large && !needs_turn {
            self.passed_bytes = 0;
        }
        if !needs_turn {
            self.turn = None;
        }
        needs_turn && self.turn.is_none()
    }

    /// Waits until the connection may read more. Cancel-safe.
    ///
    /// It must hold no complete request that waits for its peer, because all others may then wait for this connection.
    ///
    /// # Errors
    /// The peer has reset the connection.
    pub async fn make_room(&mut self, peer: &ReadHalf) -> io::Result<()> {
        let turn = tokio::select! { // both arms only wait
            biased;
            turn = self.complete.budget().make_room() => turn,
            () = peer.until_reset() => return Err(io::ErrorKind::ConnectionReset.into()),
        };
        self.turn = turn.filter(|_| self.incomplete.amount() > 0);
        self.passed_bytes = 0;
        Ok(())
    }

    /// Lets the next connection read, although the request is incomplete.
    pub fn end_turn(&mut self) {
        self.turn = None;
    }

    /// Returns whether other connections with large requests wait for this one.
    #[must_use]
    pub fn has_turn(&self) -> bool {
        self.turn.is_some()
    }

    /// Returns the most bytes of the next read. After a long one, each connection could leave its turn with a large
    /// part of its next request.
    #[must_use]
    pub fn read_bytes_max(&self) -> usize {
        if self.has_turn() { FREE_BYTES } else { usize::MAX }
    }

    /// Awaits a read. Cancel-safe if that is.
    ///
    /// # Errors
    /// Those of the read, or the peer has sent nothing for [`SILENCE_MAX`] while others wait for its turn.
    pub async fn read<E: From<io::Error>>(&self, read: impl Future<Output = Result<usize, E>>) -> Result<usize, E> {
        let mut read = pin!(read);
        while self.has_turn() {
            if let Ok(result) = tokio::time::timeout(SILENCE_MAX, read.as_mut()).await {
                return result;
            }
            if self.complete.budget().has_waiters() {
                let text = "the client has paused within a large request while others wait for memory";
                return Err(io::Error::new(io::ErrorKind::TimedOut, text).into());
            }
        }
        read.await
    }

    /// Passes the charge for a complete frame to its head.
    pub(crate) fn pass_to(&mut self, frame: &mut Frame) {
        let bytes = frame.wire_bytes();
        if bytes >= COUNTED_FRAME_BYTES_MIN {
            let mut charge = self.complete.budget().charge();
            charge.set(bytes);
            frame.head = charge.attach(std::mem::take(&mut frame.head));
            self.passed_bytes += bytes;
            self.turn = None;
        }
    }
}

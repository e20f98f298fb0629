//! Memory limit for the requests that are being received or executed, over all native and Redis connections of the process.
//!
//! Bytes count once they have arrived, so a peer gains nothing by announcing a large request. Above half of the pool, connections
//! with large requests are read one at a time. Small requests are always served; the limits on connections bound them.
//!
//! Three rules keep incomplete requests from blocking each other:
//! 1. A reader records its bytes before it waits for anything else.
//! 2. The turn lasts until its request is complete, and reads little beyond that.
//! 3. Its holder waits only for complete requests, which end without a turn. So it may exceed the pool by one request.

#![expect(clippy::disallowed_methods, reason = "waits: for a turn")]

use crate::memory::Pool;
use crate::platform;
use bytes::Bytes;
use shkv_proto::Frame;
use shkv_proto::limits::FRAME_BYTES_MAX;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Bytes that a connection may always hold.
pub const FREE_BYTES: usize = 64 << 10;
/// Size from which a frame counts after it has been received.
const COUNTED_FRAME_BYTES_MIN: usize = 2 << 10;
/// Time for which a connection may send nothing while others wait for its memory.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Interval at which a waiting connection checks the memory.
const CHECK_EVERY: Duration = Duration::from_millis(10);

static REQUESTS: Requests = Requests {
    incomplete_bytes: AtomicUsize::new(0),
    complete_bytes: AtomicUsize::new(0),
    waiters: AtomicUsize::new(0),
    turn: Semaphore::const_new(1),
};

/// The requests of all connections.
struct Requests {
    incomplete_bytes: AtomicUsize,
    complete_bytes: AtomicUsize,
    /// Number of connections that wait for the turn.
    waiters: AtomicUsize,
    turn: Semaphore,
}

/// An amount that is part of a counter until this is dropped.
#[derive(Debug)]
struct Charge {
    counter: &'static AtomicUsize,
    amount: usize,
}

impl Charge {
    fn new(counter: &'static AtomicUsize, amount: usize) -> Self {
        let mut charge = Self { counter, amount: 0 };
        charge.set(amount);
        charge
    }

    fn set(&mut self, amount: usize) {
        if amount != self.amount {
            self.counter.fetch_add(amount.wrapping_sub(self.amount), Ordering::Relaxed);
            self.amount = amount;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The head of a frame, with the charge for the whole frame.
struct ChargedHead {
    head: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedHead {
    fn as_ref(&self) -> &[u8] {
        &self.head
    }
}

/// The bytes of requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Held {
    /// Of those that need more bytes from their peers. A `MULTI` block is one request.
    pub incomplete_bytes: usize,
    /// Of those that are being executed.
    pub complete_bytes: usize,
}

impl Held {
    /// Returns what all connections hold; nothing in a simulation, whose processes share the counters but must not affect each other.
    fn by_process() -> Self {
        if platform::is_simulated() {
            return Self::default();
        }
        Self {
            incomplete_bytes: REQUESTS.incomplete_bytes.load(Ordering::Relaxed),
            complete_bytes: REQUESTS.complete_bytes.load(Ordering::Relaxed),
        }
    }

    /// Returns the sum.
    #[must_use]
    pub fn bytes(self) -> usize {
        self.incomplete_bytes + self.complete_bytes
    }

    /// Returns whether the holder of the turn may read: the largest request fits into the pool, or into the half of it that
    /// incomplete requests cannot take.
    fn admits_turn(self) -> bool {
        let pool_bytes = Pool::Requests.bytes();
        self.incomplete_bytes.min(pool_bytes / 2) + self.complete_bytes + FRAME_BYTES_MAX <= pool_bytes
    }
}

/// Returns whether large requests must take turns.
#[must_use]
pub fn is_scarce() -> bool {
    Held::by_process().bytes() > Pool::Requests.bytes() / 2
}

/// The requests of one connection.
#[derive(Debug)]
pub struct Intake {
    incomplete: Charge,
    complete: Charge,
    /// Bytes of the counted frames since the connection last checked for room.
    passed_bytes: usize,
    turn: Option<SemaphorePermit<'static>>,
}

impl Default for Intake {
    fn default() -> Self {
        Self {
            incomplete: Charge::new(&REQUESTS.incomplete_bytes, 0),
            complete: Charge::new(&REQUESTS.complete_bytes, 0),
            passed_bytes: 0,
            turn: None,
        }
    }
}

impl Intake {
    /// Records what the connection holds. Must be called after each read, before any wait.
    pub fn hold(&mut self, held: Held) {
        let counted = |bytes| if bytes > FREE_BYTES { bytes } else { 0 };
        self.incomplete.set(counted(held.incomplete_bytes));
        self.complete.set(counted(held.complete_bytes));
    }

    /// Records that a request is complete, which ends its turn.
    #[inline]
    pub fn complete_request(&mut self) {
        self.complete.set(self.complete.amount + self.incomplete.amount);
        self.incomplete.set(0);
        self.turn = None;
    }

    /// Waits until the connection may read more. Returns whether it has waited. Cancel-safe.
    ///
    /// It must hold no complete request that waits for its peer, because all others may then wait for this connection.
    pub async fn make_room(&mut self) -> bool {
        let is_incomplete = self.incomplete.amount > 0;
        let is_large = is_incomplete || self.passed_bytes > FREE_BYTES;
        let needs_turn = is_large && is_scarce();
        let must_wait = needs_turn && self.turn.is_none();
        if must_wait {
            self.turn = Box::pin(wait_for_turn()).await;
        }
        if !needs_turn || !is_incomplete {
            self.turn = None;
        }
        if is_large {
            self.passed_bytes = 0;
        }
        must_wait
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
    pub async fn read(&self, read: impl Future<Output = io::Result<usize>>) -> io::Result<usize> {
        let mut read = pin!(read);
        while self.has_turn() {
            if let Ok(result) = tokio::time::timeout(SILENCE_MAX, read.as_mut()).await {
                return result;
            }
            if REQUESTS.waiters.load(Ordering::Relaxed) > 0 {
                let text = "the client has paused within a large request while others wait for memory";
                return Err(io::Error::new(io::ErrorKind::TimedOut, text));
            }
        }
        read.await
    }

    /// Passes the charge for a complete frame to its head.
    pub(crate) fn pass_to(&mut self, frame: &mut Frame) {
        let bytes = frame.wire_bytes();
        if bytes >= COUNTED_FRAME_BYTES_MIN {
            let charge = Charge::new(&REQUESTS.complete_bytes, bytes);
            frame.head = Bytes::from_owner(ChargedHead { head: std::mem::take(&mut frame.head), _charge: charge });
            self.passed_bytes += bytes;
            self.turn = None;
        }
    }
}

/// Waits until the memory is no longer scarce, or until it is this caller's turn and it may read.
async fn wait_for_turn() -> Option<SemaphorePermit<'static>> {
    let _waiter = Charge::new(&REQUESTS.waiters, 1);
    let turn = async {
        let turn = REQUESTS.turn.acquire().await.ok();
        while !Held::by_process().admits_turn() {
            tokio::time::sleep(CHECK_EVERY).await;
        }
        turn
    };
    let relief = async {
        while is_scarce() {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    };
    tokio::select! { // both arms are cancel-safe: a permit that is dropped is released
        biased;
        () = relief => None,
        turn = turn => turn,
    }
}

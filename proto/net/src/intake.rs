//! Memory limit for the requests that are being received or executed, over all native and Redis connections of the process.
//!
//! Bytes count once they have arrived, so a peer gains nothing by announcing a large request. Above half of the pool, connections
//! with large requests are read one at a time: incomplete requests may hold all that memory, and one of them must be able to finish.
//! Above the whole pool none is read. Small requests are always served; the limits on connections bound them.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits: for a turn")]

use crate::memory::Pool;
use crate::platform;
use bytes::Bytes;
use shkv_proto::Frame;
use shkv_proto::limits::FRAME_BYTES_MAX;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Bytes that a connection may always hold.
pub const FREE_BYTES: usize = 64 << 10;
/// Size from which a frame counts after it has been received.
const COUNTED_FRAME_BYTES_MIN: usize = 2 << 10;
/// Time for which a connection may send nothing while others wait for its memory.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Time for which it waits for room. Requests that are being executed usually end sooner.
const FULL_TIME_MAX: Duration = Duration::from_secs(10);
/// Interval at which a waiting connection checks the memory.
const CHECK_EVERY: Duration = Duration::from_millis(10);

static HELD: AtomicUsize = AtomicUsize::new(0);
static TURN: Semaphore = Semaphore::const_new(1);

/// Bytes that count towards the pool until this is dropped.
#[derive(Debug, Default)]
struct Charge(usize);

impl Charge {
    fn set(&mut self, bytes: usize) {
        if bytes != self.0 {
            HELD.fetch_add(bytes, Ordering::Relaxed);
            HELD.fetch_sub(std::mem::replace(&mut self.0, bytes), Ordering::Relaxed);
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

/// Returns the bytes that count; 0 in a simulation, whose processes share the counter but must not affect each other.
fn held() -> usize {
    if platform::is_simulated() { 0 } else { HELD.load(Ordering::Relaxed) }
}

/// Returns whether large requests must take turns.
#[must_use]
pub fn is_scarce() -> bool {
    held() > Pool::Requests.bytes() / 2
}

/// The requests of one connection.
#[derive(Debug, Default)]
pub struct Intake {
    /// What the connection holds itself.
    charge: Charge,
    /// Bytes of the counted frames since the connection last checked for room.
    passed_bytes: usize,
    turn: Option<SemaphorePermit<'static>>,
}

impl Intake {
    /// Records that the connection holds `bytes`, and waits until it may read more. Returns whether it has waited. Cancel-safe.
    ///
    /// # Errors
    /// If the pool stays full. The connection must be closed, because the requests that fill the pool may all be incomplete.
    pub async fn make_room(&mut self, bytes: usize) -> io::Result<bool> {
        self.hold(bytes);
        let is_small = bytes <= FREE_BYTES && self.passed_bytes <= FREE_BYTES;
        let must_wait = !is_small && self.turn.is_none() && is_scarce();
        if must_wait {
            self.turn = Box::pin(wait_for_turn()).await?.filter(|_| bytes > FREE_BYTES);
        }
        if !is_small {
            self.passed_bytes = 0;
        }
        Ok(must_wait)
    }

    /// Records that the connection holds `bytes`. If that is less than before, a request is complete, which ends a turn.
    pub fn hold(&mut self, bytes: usize) {
        let counted = if bytes > FREE_BYTES { bytes } else { 0 };
        if counted < self.charge.0 {
            self.end_turn();
        }
        self.charge.set(counted);
    }

    /// Lets the next connection read.
    pub fn end_turn(&mut self) {
        self.turn = None;
    }

    /// Returns the time by which more bytes must arrive, if other connections wait for this one. It must be closed otherwise.
    #[must_use]
    pub fn turn_end(&self) -> Option<Instant> {
        self.turn.as_ref().map(|_| Instant::now() + SILENCE_MAX)
    }

    /// Passes the charge for a complete frame to its head.
    pub(crate) fn pass_to(&mut self, frame: &mut Frame) {
        let bytes = frame.wire_bytes();
        if bytes >= COUNTED_FRAME_BYTES_MIN {
            let mut charge = Charge::default();
            charge.set(bytes);
            frame.head = Bytes::from_owner(ChargedHead { head: std::mem::take(&mut frame.head), _charge: charge });
            self.passed_bytes += bytes;
            self.hold(0);
        }
    }
}

/// Waits until the memory is no longer scarce, or until it is this caller's turn and the largest request fits.
async fn wait_for_turn() -> io::Result<Option<SemaphorePermit<'static>>> {
    let turn = async {
        let turn = TURN.acquire().await.ok();
        let until = Instant::now() + FULL_TIME_MAX;
        while held() > Pool::Requests.bytes() - FRAME_BYTES_MAX {
            if Instant::now() >= until {
                return Err(io::Error::new(io::ErrorKind::OutOfMemory, "other requests use the memory of the process"));
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
        Ok(turn)
    };
    let relief = async {
        while is_scarce() {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    };
    tokio::select! { // both arms are cancel-safe: a permit that is dropped is released
        biased;
        () = relief => Ok(None),
        turn = turn => turn,
    }
}

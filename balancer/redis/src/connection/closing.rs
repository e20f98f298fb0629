//! The orderly close of connections, at a stop, a drain and a handover.
//!
//! A connection reads to the end of its client's pipeline, answers all of it, and closes. redis-py and others send a
//! whole pipeline again if one reply is missing, but the protocol does not mark its end. So the last commands are
//! not started until the client is silent. Without their replies, it cannot start another pipeline.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits: for the end of a pipeline")]

use super::input::Input;
use bytes::BytesMut;
use parking_lot::Mutex;
use shkv_net::local::Process;
use shkv_net::task::boxed;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Silence that ends a pipeline.
const PIPELINE_GAP: Duration = Duration::from_millis(200);
/// Size from which redis-py sends a part of a pipeline. Its thread may then wait long for the interpreter.
const PART_BYTES_MIN: usize = 6_000;
/// Silence that ends a pipeline after such a part. The usual timeouts of clients are longer.
const PART_GAP: Duration = PIPELINE_GAP.saturating_mul(10);
/// Bytes from which the commands that were read are started, although the pipeline continues.
const STEP_BYTES: usize = 256 << 10;
/// Time for a step. A slower client without gaps multiplexes its connection, and repeats no answered command.
const STEP_TIME_MAX: Duration = PIPELINE_GAP.saturating_mul(5);
/// Time after a stop from which a connection starts nothing more, even within a pipeline.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(10);
/// The same if the process continues.
const HANDOVER_TIME_MAX: Duration = CLOSE_TIME_MAX.saturating_mul(30);

/// The stages of a close.
#[derive(Debug)]
pub(super) struct CloseSignals {
    /// Cancelled when the connection must end after its pipeline.
    pub(super) finish: CancellationToken,
    /// Cancelled when it must start nothing more.
    pub(super) halt: CancellationToken,
}

impl CloseSignals {
    fn child(&self) -> Self {
        Self { finish: self.finish.child_token(), halt: self.halt.child_token() }
    }
}

/// Closes the connections of a listener.
#[derive(Debug)]
pub(crate) struct Closer {
    /// The signals of all connections, including future ones.
    all: CloseSignals,
    /// The signals of the connections since the last [`Closer::close_current`].
    current: Mutex<CloseSignals>,
    connections: TaskTracker,
    tasks: TaskTracker,
}

impl Closer {
    pub(super) fn new(process: &Process) -> Self {
        let all = CloseSignals { finish: process.stop.child_token(), halt: process.stop.child_token() };
        Self { current: Mutex::new(all.child()), all, connections: TaskTracker::new(), tasks: process.tasks.clone() }
    }

    /// Returns the signals of a new connection, and a token that it must keep until it is closed.
    pub(super) fn register(&self) -> (CloseSignals, TaskTrackerToken) {
        (self.current.lock().child(), self.connections.token())
    }

    /// Returns a token that is cancelled when no more clients may be accepted.
    pub(super) fn stopping(&self) -> &CancellationToken {
        &self.all.finish
    }

    /// Starts to close the open connections. Later ones are served.
    pub(crate) fn close_current(&self) {
        let CloseSignals { finish, halt } = std::mem::replace(&mut *self.current.lock(), self.all.child());
        finish.cancel();
        self.tasks.spawn(boxed(async move {
            halt.run_until_cancelled(tokio::time::sleep(HANDOVER_TIME_MAX)).await;
            halt.cancel();
        }));
    }

    /// Stops accepting clients, and waits until all connections are closed or start nothing more.
    pub(super) async fn close_all(&self) {
        self.all.finish.cancel();
        self.connections.close();
        let _ = timeout(CLOSE_TIME_MAX, self.connections.wait()).await; // each connection that is late logs it
        self.all.halt.cancel();
    }
}

/// Returns the error of a connection that was halted.
pub(super) fn halted() -> io::Error {
    let text = format!(
        "its pipeline has not ended within {CLOSE_TIME_MAX:?} of a stop, or {HANDOVER_TIME_MAX:?} of a handover"
    );
    io::Error::new(io::ErrorKind::TimedOut, text)
}

/// What a read has brought.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Received {
    /// Bytes, which others may follow.
    More,
    /// The last bytes, unless they end within a command.
    Last,
    /// Nothing, and the connection reads no more.
    End,
}

/// Reads the rest of a pipeline, or its next step.
pub(super) async fn read_step(input: &mut Input, buffer: &mut BytesMut) -> io::Result<Received> {
    let until = Instant::now() + STEP_TIME_MAX;
    let mut bytes = 0;
    while bytes < STEP_BYTES {
        let is_after_part = input.part_bytes >= PART_BYTES_MIN;
        let now = Instant::now();
        let end = if is_after_part { now + PART_GAP } else { until.min(now + PIPELINE_GAP) };
        match timeout_at(end, input.read(buffer)).await.unwrap_or(Ok(0))? {
            0 if bytes == 0 => return Ok(Received::End),
            0 => return Ok(Received::Last),
            read => bytes += read,
        }
    }
    Ok(Received::More)
}

/// Discards what a client still sends. Closing a socket with unread bytes would reset it, and drop the last replies.
pub(super) async fn linger(input: &mut Input) {
    input.part_bytes = 0;
    let discard = async { while let Ok(Received::More) = read_step(input, &mut BytesMut::new()).await {} };
    let _ = timeout(CLOSE_TIME_MAX, discard).await; // the socket is closed in any case
}

//! The orderly close of connections, at a stop, a drain and a handover.
//!
//! redis-py and others send a whole pipeline again if one reply is missing, but the protocol does not mark its end. So a
//! closing connection executes commands as they arrive, and holds back the last byte of its latest reply. Without that
//! byte the client cannot start another pipeline, and falls silent. That ends its [input](super::input). The connection
//! then answers all that it has read, and closes. The byte and the end share a packet, so that a client which checks its
//! connection before a command reconnects, instead of sending the command and getting an error.

use parking_lot::Mutex;
use shkv_net::local::Process;
use std::io;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Silence that ends a pipeline.
pub(super) const PIPELINE_GAP: Duration = Duration::from_millis(200);
/// Time for which a closing connection waits for a client that is never silent, as one whose tasks share it. The backlog
/// of a long pipeline needs no wait, and is read to its end.
pub(super) const READ_TIME_MAX: Duration = Duration::from_secs(5);
/// Time after a stop from which a connection starts nothing more, even of what it has read.
const CLOSE_TIME_MAX: Duration = READ_TIME_MAX.saturating_mul(2);

/// The stages of a close.
#[derive(Debug)]
pub(super) struct CloseSignals {
    /// Cancelled when the connection must end after its pipeline.
    pub(super) finish: CancellationToken,
    /// Cancelled when it must start nothing more.
    pub(super) halt: CancellationToken,
}

/// Closes the connections of a listener.
#[derive(Debug)]
pub(crate) struct Closer {
    /// The signals of all connections, including future ones.
    all: CloseSignals,
    /// [`CloseSignals::finish`] of the connections since the last [`Closer::close_current`].
    current: Mutex<CancellationToken>,
    connections: TaskTracker,
}

impl Closer {
    pub(super) fn new(process: &Process) -> Self {
        let all = CloseSignals { finish: process.stop.child_token(), halt: process.stop.child_token() };
        Self { current: Mutex::new(all.finish.child_token()), all, connections: TaskTracker::new() }
    }

    /// Returns the signals of a new connection, and a token that it must keep until it is closed.
    pub(super) fn register(&self) -> (CloseSignals, TaskTrackerToken) {
        let signals = CloseSignals { finish: self.current.lock().child_token(), halt: self.all.halt.child_token() };
        (signals, self.connections.token())
    }

    /// Returns a token that is cancelled when no more clients may be accepted.
    pub(super) fn stopping(&self) -> &CancellationToken {
        &self.all.finish
    }

    /// Starts to close the open connections. Later ones are served.
    pub(crate) fn close_current(&self) {
        std::mem::replace(&mut *self.current.lock(), self.all.finish.child_token()).cancel();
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
    io::Error::new(
        io::ErrorKind::TimedOut,
        format!("its commands have not started within {CLOSE_TIME_MAX:?} of a stop"),
    )
}

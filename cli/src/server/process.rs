//! Signals, limits and memory settings of a process that serves.

#![expect(clippy::disallowed_methods, reason = "waits, and a thread reads standard input to its end")]

use crate::terminal::outcome::CliError;
use shkv_net::platform;
use std::io::Read;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;
use tracing::info;

/// Resident memory up to which a process uses huge pages.
const HUGE_PAGES_MAX: u64 = 128 << 20;
/// Interval between checks of the resident memory.
const MEMORY_CHECK_EVERY: Duration = Duration::from_millis(500);

/// The signals that stop a server.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Installs handlers in place of the default action, which would end the process immediately.
    pub fn new() -> Result<Self, CliError> {
        let listen = |kind| signal(kind).map_err(|error| CliError::Failed(format!("cannot handle signals: {error}")));
        Ok(Self { terminate: listen(SignalKind::terminate())?, interrupt: listen(SignalKind::interrupt())? })
    }

    /// Waits for the next signal. Cancel-safe.
    pub async fn next(&mut self) {
        self.next_kind().await;
    }

    /// Like [`Signals::next`], and returns which signal it is.
    pub async fn next_kind(&mut self) -> SignalKind {
        let kind = tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
        };
        info!("stopping");
        kind
    }
}

/// Raises the limit of open files to the maximum that the system allows. The usual limit of 1,024 is below the connection limit of one
/// listener, and a node that cannot open the next segment of its log stops.
pub fn raise_open_files_limit() {
    if let Err(error) = platform::raise_open_files_max() {
        tracing::warn!(%error, now = platform::open_files_max(), "cannot raise the limit of open files");
    }
}

/// Disables huge pages when the process has [`HUGE_PAGES_MAX`] of resident memory. Early allocations, such as the state of every
/// shard, are accessed all the time, and huge pages reduce their TLB misses. Later allocations are spread over many threads that each
/// use little of a huge page: a node with ten million keys needed a third more memory and was no faster.
pub async fn disable_huge_pages_above_limit() {
    while resident_bytes().is_some_and(|bytes| bytes < HUGE_PAGES_MAX) {
        tokio::time::sleep(MEMORY_CHECK_EVERY).await;
    }
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot turn off huge pages");
    }
}

/// Returns the resident memory of this process in bytes, or `None` if the system does not report it.
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.trim().strip_suffix("kB")?;
    kib.trim().parse::<u64>().ok().map(|kib| kib << 10)
}

/// Returns a receiver that is notified at the end of standard input. A separate thread reads it, because the runtime cannot shut down
/// while a thread of its pool is blocked in a read.
pub fn end_of_stdin() -> oneshot::Receiver<()> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        let mut bytes = [0; 64];
        while std::io::stdin().lock().read(&mut bytes).is_ok_and(|read| read > 0) {}
        let _ = sender.send(()); // the receiver is dropped if the node is already stopping
    });
    receiver
}

/// Waits until the parent process has ended; never returns if `parent` is `None`.
pub async fn wait_for_parent_exit(parent: Option<oneshot::Receiver<()>>) {
    match parent {
        Some(receiver) => {
            let _ = receiver.await; // a dropped sender also counts as the end of input
            info!("the parent process has ended");
        }
        None => std::future::pending().await,
    }
}

//! The signals that `shkv lock` passes on to its job.
//!
//! Terminals and `timeout` send a signal to the whole process group, so the job has it already. Many programs take a
//! second one as the order to skip their cleanup. A signal does not show whom it was sent to; so an idle process in the
//! group, the witness, reports which signals it has received.

#![expect(clippy::disallowed_methods, reason = "waits for the witness")]

use super::orders::Order;
use super::this_command;
use futures_util::FutureExt;
use futures_util::future::select_all;
use rustix::process::Signal;
use signal_hook::iterator::Signals;
use std::io::{self, Read, Write};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind};

/// The signals that ask a process to end.
pub(super) const ENDING: [Signal; 3] = [Signal::INT, Signal::QUIT, Signal::TERM];
/// The signals that many programs take as a notice, for example to read their configuration again.
const NOTICES: [Signal; 3] = [Signal::HUP, Signal::USR1, Signal::USR2];
/// Time in which repetitions of a signal count as one. `timeout` sends one to its child, and then one to the group.
const REPETITION_TIME: Duration = Duration::from_millis(50);
/// Maximum time for a report of the witness.
const REPORT_TIME_MAX: Duration = Duration::from_secs(1);

/// Returns the signals that are passed on. One that is ignored, as under `nohup`, stays so, because the job would
/// otherwise not inherit that.
pub(super) fn handled() -> Vec<Signal> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let is_ignored = |signal: &Signal| mask.is_some_and(|mask| mask & bit(signal.as_raw()) != 0);
    ENDING.into_iter().chain(NOTICES).filter(|signal| !is_ignored(signal)).collect()
}

fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// Runs the witness: answers each byte of standard input with the mask of the signals since the last one.
pub(super) fn witness() -> io::Result<()> {
    let mut signals = Signals::new(handled().into_iter().map(Signal::as_raw))?;
    while io::stdin().read(&mut [0])? > 0 {
        let mask = signals.pending().fold(0, |mask, signal| mask | bit(signal));
        io::stdout().write_all(&mask.to_be_bytes())?;
        io::stdout().flush()?;
    }
    Ok(())
}

/// Receives the signals of this process.
pub(super) struct SignalListener {
    streams: Vec<(Signal, unix::Signal)>,
    witness: Child,
    /// The mask of the signals that the witness has reported, and that were not asked about yet.
    witnessed: u64,
}

impl SignalListener {
    /// Starts the witness, and waits until it is ready.
    pub(super) async fn start() -> io::Result<Self> {
        // If SIGCHLD is ignored, the system discards the exit codes of children.
        drop(unix::signal(SignalKind::child())?);
        let listen = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        let streams = handled().into_iter().map(listen).collect::<io::Result<_>>()?;
        let mut command = this_command()?;
        command.args(["--witness", "job", "--", "job"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut listener = Self { streams, witness: command.kill_on_drop(true).spawn()?, witnessed: 0 };
        listener.ask_witness().await;
        listener.witnessed = 0; // the job did not exist yet
        Ok(listener)
    }

    /// Waits for a signal. Cancel safe.
    pub(super) async fn next(&mut self) -> Signal {
        if self.streams.is_empty() {
            return std::future::pending().await;
        }
        select_all(self.streams.iter_mut().map(|(signal, stream)| Box::pin(stream.recv().map(|_| *signal)))).await.0
    }

    /// Returns what the supervisor must know of a signal that was just received.
    pub(super) async fn order_for(&mut self, signal: Signal) -> Order {
        tokio::time::sleep(REPETITION_TIME).await;
        for (_, stream) in self.streams.iter_mut().filter(|(other, _)| *other == signal) {
            stream.recv().now_or_never();
        }
        let _ = tokio::time::timeout(REPORT_TIME_MAX, self.ask_witness()).await; // without a report, it is passed on
        let is_witnessed = self.witnessed & bit(signal.as_raw()) != 0;
        self.witnessed &= !bit(signal.as_raw());
        if is_witnessed { Order::GroupHas(signal) } else { Order::PassOn(signal) }
    }

    async fn ask_witness(&mut self) -> Option<()> {
        self.witness.stdin.as_mut()?.write_all(&[0]).await.ok()?;
        self.witnessed |= self.witness.stdout.as_mut()?.read_u64().await.ok()?;
        Some(())
    }
}

//! The process between `shkv lock` and its command. It adopts the orphans of the job, so that none is overlooked.
//!
//! The job stays in the process group of `shkv lock`, so terminals, pipelines and job control work as without the lock.
//! The supervisor leaves that group, so it continues when the group is killed or stopped.

#![expect(clippy::disallowed_methods, reason = "waits on threads for signals and orders")]

use super::job::{Job, Recipients};
use super::orders::Order;
use super::{exit_code, signals};
use crate::args::{Lock, Output};
use crate::terminal::outcome::{self, CliError};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, setpgid, wait};
use shkv_net::platform::boot_time;
use signal_hook::iterator::Signals;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::sync::mpsc;
use std::time::Duration;

/// Maximum time that the job gets to end. Then it is killed.
const STOP_TIME_MAX: Duration = Duration::from_secs(2);
/// Maximum interval of the checks that no event causes: for a process that becomes a daemon, and for a suspension.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Time after the end of the command from which the user is told what is waited for.
const SILENT_WAIT_MAX: Duration = Duration::from_secs(1);
/// Exit code if the command exists but cannot be run, as in shells.
const EXIT_NOT_EXECUTABLE: u8 = 126;
/// Exit code if the command does not exist, as in shells.
const EXIT_NO_COMMAND: u8 = 127;

/// Returns how long before the expiry of its lock a job gets SIGTERM. SIGKILL follows after nine tenths of that time.
pub(super) fn stop_time(ttl: Duration) -> Duration {
    STOP_TIME_MAX.min(ttl / 3)
}

/// The state of a job. All times are boot times.
struct Supervisor {
    job: Job,
    output: Output,
    stop_time: Duration,
    /// The next step of stopping the job, and its time.
    next_stop: (Signal, Duration),
    /// The status of the command, once it has ended.
    status: Option<ExitStatus>,
    /// When to say which processes are waited for.
    report_at: Option<Duration>,
    /// Whether SIGINT or SIGQUIT has arrived. Shells make background processes ignore these.
    is_interrupted: bool,
    /// Whether the job ends with its command. One that is being stopped never does.
    leaves_background: bool,
}

/// Runs the command, and returns its exit code when the whole job has ended.
pub(super) fn run(orders: &Path, args: &Lock, output: Output) -> io::Result<u8> {
    // The holder decides about signals; here they only end the wait.
    let mut signals = Signals::new(signals::handled().into_iter().chain([Signal::CHILD]).map(Signal::as_raw))?;
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    let orders = File::open(orders)?;
    let stop_time = stop_time(args.ttl);
    let stop_at = match Order::receive(&orders) {
        Order::RunUntil(until) if boot_time() + stop_time < until => until - stop_time,
        _ => return Err(io::Error::other("the lock was lost before the command could start")),
    };
    let (sender, events) = mpsc::sync_channel(1);
    let wake = sender.clone();
    std::thread::Builder::new().spawn(move || signals.forever().try_for_each(|_| wake.send(None).ok()))?;
    std::thread::Builder::new().spawn(move || {
        let mut order = Order::RunUntil(Duration::ZERO);
        while order != Order::Stop {
            order = Order::receive(&orders);
            let _ = sender.send(Some(order)); // the receiver is dropped only at the end of the process
        }
    })?;

    let job = match spawn(&args.command) {
        Ok(first) => Job::new(first),
        Err(error) => {
            outcome::print_error(
                &CliError::Failed(format!("cannot run {}: {error}", args.command[0].display())),
                output,
            );
            return Ok(if error.kind() == io::ErrorKind::NotFound { EXIT_NO_COMMAND } else { EXIT_NOT_EXECUTABLE });
        }
    };
    let _ = setpgid(None, None); // fails only for the leader of a session
    let next_stop = (Signal::TERM, stop_at);
    let mut supervisor = Supervisor {
        job,
        output,
        stop_time,
        next_stop,
        status: None,
        report_at: None,
        is_interrupted: false,
        leaves_background: args.leave_background,
    };
    loop {
        if let Some(status) = supervisor.advance() {
            return Ok(exit_code(status));
        }
        let left = supervisor.next_stop.1.saturating_sub(boot_time());
        if let Ok(Some(order)) = events.recv_timeout(left.min(CHECK_INTERVAL)) {
            supervisor.follow(order);
        }
    }
}

/// Starts a command. Like `execvp`, it takes a file of an unknown format for a script of `sh`.
fn spawn(command: &[OsString]) -> io::Result<Pid> {
    let child = match Command::new(&command[0]).args(&command[1..]).spawn() {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOEXEC) => {
            Command::new("/bin/sh").args(["-c", r#"exec "$0" "$@""#]).args(command).spawn()
        }
        child => child,
    };
    Ok(Pid::from_child(&child?))
}

impl Supervisor {
    fn follow(&mut self, order: Order) {
        let (signal, recipients) = match order {
            Order::RunUntil(until) => return self.stop_at(until.saturating_sub(self.stop_time)),
            Order::Stop => return self.stop_at(Duration::ZERO),
            Order::GroupHas(signal) if signals::ENDING.contains(&signal) => (signal, Recipients::OtherGroups),
            Order::GroupHas(_) => return,
            Order::PassOn(signal) if signals::ENDING.contains(&signal) || self.status.is_some() => {
                (signal, Recipients::All)
            }
            // The workers of a program that handles a notice would be ended by it.
            Order::PassOn(signal) => (signal, Recipients::Command),
        };
        self.is_interrupted |= [Signal::INT, Signal::QUIT].contains(&signal);
        self.leaves_background &= !signals::ENDING.contains(&signal);
        self.job.send(signal, recipients);
    }

    /// Sets the time for SIGTERM, unless it was sent already.
    fn stop_at(&mut self, time: Duration) {
        if self.next_stop.0 == Signal::TERM {
            self.next_stop.1 = time;
        }
    }

    /// Does what is due. Returns the status of the command if the job has ended.
    fn advance(&mut self) -> Option<ExitStatus> {
        let now = boot_time();
        while let Ok(Some((ended, end))) = wait(WaitOptions::NOHANG) {
            if self.job.note_end(ended) {
                self.status = Some(ExitStatus::from_raw(end.as_raw()));
                self.report_at = Some(now + SILENT_WAIT_MAX);
            }
        }
        let left = self.status.map(|_| self.job.processes());
        if left.as_ref().is_some_and(|left| left.is_empty() || self.leaves_background) {
            return self.status;
        }
        if let (signal, at) = self.next_stop
            && now >= at
        {
            self.leaves_background = false;
            self.job.send(signal, Recipients::All);
            // After a suspension of the machine, the time to stop may have passed, too.
            let since = if at.is_zero() { now } else { at };
            let kill_at = if signal == Signal::TERM { since + self.stop_time * 9 / 10 } else { now + CHECK_INTERVAL };
            self.next_stop = (Signal::KILL, kill_at);
        }
        if self.status.is_some() && std::mem::take(&mut self.is_interrupted) {
            self.job.send(Signal::TERM, Recipients::All);
        }
        if let Some([process, ..]) = left.as_deref()
            && self.report_at.take_if(|at| now >= *at).is_some()
        {
            let text = format!(
                "the command has ended; the lock is held while its other processes run, such as {process}; \
                 with --leave-background it would be released"
            );
            outcome::warn(self.output, &text);
        }
        None
    }
}

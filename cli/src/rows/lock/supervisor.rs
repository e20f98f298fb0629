//! The process between `shkv lock` and its command. It adopts the orphans of the job, so that none is overlooked.
//!
//! The job stays in the process group of `shkv lock`, so terminals, pipelines and job control work as without the lock.

#![expect(clippy::disallowed_methods, reason = "reads the clock, and waits on a thread for signals")]

use super::job::Job;
use super::{exit_code, signals};
use crate::args::Output;
use crate::terminal::outcome;
use rustix::process::{Pid, Signal, WaitOptions, getppid, wait};
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The signal that means that the lock is lost, or that its holder has ended.
pub(super) const STOP: Signal = Signal::ALARM;
/// Time that the job gets to end after [`STOP`]. Then it is killed.
const STOP_TIME_MAX: Duration = Duration::from_secs(2);
/// Interval of the checks that no signal causes: for a process that becomes a daemon, and for the end of that time.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Exit code if the command exists but cannot be run, as in shells.
const EXIT_NOT_EXECUTABLE: u8 = 126;
/// Exit code if the command does not exist, as in shells.
const EXIT_NO_COMMAND: u8 = 127;

/// Runs a command for the process `holder`, and returns its exit code when the whole job has ended.
pub(super) fn run(holder: i32, command: &[OsString], output: Output) -> io::Result<u8> {
    let mut listener = signals::listen(&[STOP, Signal::CHILD])?;
    #[cfg(target_os = "linux")]
    {
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        rustix::process::set_parent_process_death_signal(Some(STOP))?;
    }
    if Pid::as_raw(getppid()) != holder {
        return Err(io::Error::other("the holder of the lock has ended"));
    }
    let (sender, received) = mpsc::sync_channel(1);
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || listener.forever().try_for_each(|origin| sender.send(origin).ok()))?;
    let first = match Command::new(&command[0]).args(&command[1..]).spawn() {
        Ok(child) => Pid::from_child(&child),
        Err(error) => {
            outcome::warn(output, &format!("cannot run {}: {error}", command[0].display()));
            return Ok(if error.kind() == io::ErrorKind::NotFound { EXIT_NO_COMMAND } else { EXIT_NOT_EXECUTABLE });
        }
    };

    let mut job = Job::new(first);
    let mut status = None;
    let mut kill_at = None;
    loop {
        while let Ok(Some((ended, end))) = wait(WaitOptions::NOHANG) {
            if ended == first && status.is_none() {
                status = Some(ExitStatus::from_raw(end.as_raw()));
                job.note_end_of_first();
            }
        }
        if let Some(status) = status.filter(|_| job.has_ended()) {
            return Ok(exit_code(status));
        }
        if kill_at.is_some_and(|at| Instant::now() >= at) {
            job.send(Signal::KILL);
        }
        let Ok(origin) = received.recv_timeout(CHECK_INTERVAL) else { continue };
        if origin.signal == STOP.as_raw() {
            if kill_at.is_none() {
                kill_at = Some(Instant::now() + STOP_TIME_MAX);
                job.send(Signal::TERM);
            }
        } else if origin.process.is_some_and(|sender| sender.pid == holder) {
            // A signal of another sender was for the whole process group, and the job has it already.
            signals::to_pass_on(&origin).into_iter().for_each(|signal| job.send(signal));
        }
    }
}

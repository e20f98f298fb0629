//! `lock NAME -- COMMAND`: runs a command while it holds a lock.
//!
//! This process holds the lock. A second one, the [`supervisor`], runs the command and ends with the last process of
//! its [`job`]. So the job is also stopped if this process is killed.

#![expect(clippy::disallowed_methods, reason = "starts a thread that waits for signals")]

mod job;
mod signals;
mod supervisor;

use crate::args::{Global, Lock, Output};
use crate::connection::{connect, with_cause};
use crate::terminal::outcome::{self, CliError, Outcome};
use rustix::process::{Pid, Signal, kill_process};
use shkv_client::{Error, Keyspace, LockGuard};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::mpsc;

/// What shells add to the number of a signal that has ended a process, for its exit code.
const SIGNAL_EXIT_BASE: i32 = 128;
/// Maximum number of signals that wait to be passed on.
const SIGNALS_QUEUED_MAX: usize = 16;

/// How a job has ended.
struct JobEnd {
    /// The status of the supervisor.
    status: ExitStatus,
    /// Whether this process has received SIGINT.
    was_interrupted: bool,
}

/// Runs the command `lock`, and returns the exit code of its command.
pub async fn run(global: &Global, args: Lock) -> Result<Outcome, CliError> {
    let cannot_run = |error| CliError::Failed(format!("cannot run {}: {error}", args.command[0].display()));
    if let Some(holder) = args.supervise_for {
        return supervisor::run(holder, &args.command, global.output).map(Outcome::Exit).map_err(cannot_run);
    }
    let (client, keyspace) = connect(global).await?;
    let guard = match acquire(global, &keyspace, &args).await {
        Err(error @ Error::Condition { .. }) => return Err(CliError::Explained(error, still_held(&args))),
        guard => with_cause(&client, global, None, guard).await?,
    };
    let end = run_job(global, &args, &guard).await;
    if end.as_ref().is_ok_and(|end| end.status.signal() == Some(Signal::KILL.as_raw())) {
        std::mem::forget(guard); // dropping it would release the lock
        let text =
            format!("the supervisor of the command was killed; it may still run when the lock {:?} expires", args.name);
        return Err(Error::Unknown { text }.into());
    }
    let released = guard.release().await;
    let JobEnd { status, was_interrupted } = end.map_err(cannot_run)?;
    let code = exit_code(status);
    match released {
        Ok(true) => {}
        Ok(false) => {
            let text = format!("the lock {:?} was lost while the command ran (exit code {code})", args.name);
            return Err(Error::Unknown { text }.into());
        }
        Err(error) => outcome::warn(global.output, &format!("the lock is not released, but it expires: {error}")),
    }
    let has_ended_by_interrupt = was_interrupted && i32::from(code) == SIGNAL_EXIT_BASE + Signal::INT.as_raw();
    Ok(if has_ended_by_interrupt { Outcome::Interrupted } else { Outcome::Exit(code) })
}

/// Returns the exit code that a shell reports for a process.
fn exit_code(status: ExitStatus) -> u8 {
    status.code().unwrap_or_else(|| SIGNAL_EXIT_BASE + status.signal().unwrap_or(0)) as u8
}

async fn acquire(global: &Global, keyspace: &Keyspace, args: &Lock) -> Result<LockGuard, Error> {
    let lock = |wait| keyspace.lock(&args.name).ttl(args.ttl).wait(wait);
    match lock(Duration::ZERO).await {
        Err(Error::Condition { .. }) if args.wait != Some(Duration::ZERO) => {}
        acquired => return acquired,
    }
    outcome::warn(global.output, &format!("waiting for the lock {:?}, which another client holds", args.name));
    lock(args.wait.unwrap_or(Duration::MAX)).await
}

fn still_held(args: &Lock) -> String {
    let waited = args.wait.filter(|wait| !wait.is_zero()).map(humantime::format_duration);
    let after = waited.map(|time| format!(" after {time}")).unwrap_or_default();
    format!("another client holds the lock {:?}{after}; the command was not run", args.name)
}

/// Returns the path of this program, which is valid on Linux even after an upgrade has replaced the file.
fn this_program() -> io::Result<PathBuf> {
    let running = Path::new("/proc/self/exe");
    if running.exists() { Ok(running.into()) } else { std::env::current_exe() }
}

/// Runs the supervisor to its end. Passes signals on to it, and tells it if the lock is lost.
async fn run_job(global: &Global, args: &Lock, guard: &LockGuard) -> io::Result<JobEnd> {
    let mut listener = signals::listen(&[])?;
    let _listening = signals::CloseOnDrop(listener.handle());
    let (sender, mut received) = mpsc::channel(SIGNALS_QUEUED_MAX);
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || listener.forever().try_for_each(|origin| sender.blocking_send(origin).ok()))?;

    let mut command = Command::new(this_program()?);
    command.arg0("shkv").args(["lock", "--supervise-for", &std::process::id().to_string()]);
    command.args(["--output", if global.output == Output::Text { "text" } else { "json" }]);
    command.args(["job", "--"]).args(&args.command).env("SHKV_FENCING_TOKEN", guard.fencing_token().to_string());
    let mut child = command.spawn()?;
    let supervisor = child.id().and_then(|id| Pid::from_raw(id as i32)).expect("the process was not waited for");
    let send = |signal| {
        let _ = kill_process(supervisor, signal); // it may have ended just now
    };
    let mut is_lost = false;
    let mut was_interrupted = false;
    loop {
        tokio::select! { // all arms are cancel-safe
            biased;
            Some(origin) = received.recv() => {
                was_interrupted |= origin.signal == Signal::INT.as_raw();
                signals::to_pass_on(&origin).into_iter().for_each(send);
            }
            status = child.wait() => return Ok(JobEnd { status: status?, was_interrupted }),
            () = guard.lost(), if !is_lost => {
                is_lost = true;
                send(supervisor::STOP);
                send(Signal::CONT);
            }
        }
    }
}

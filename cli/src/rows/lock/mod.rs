//! `lock NAME -- COMMAND`: runs a command while it holds a lock.
//!
//! This process holds the lock. A second one, the [`supervisor`], runs the command and ends with the last process of
//! its [`job`]. It knows when the lock expires, so the job is also stopped if this process is killed or frozen.

mod job;
mod orders;
mod signals;
mod supervisor;

use crate::args::{Global, Lock, Output};
use crate::connection::{connect, with_cause};
use crate::terminal::outcome::{self, CliError, Outcome};
use orders::Order;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::Signal;
use shkv_client::{Error, Keyspace, LockGuard};
use shkv_net::platform::boot_time;
use signals::SignalListener;
use std::io::{self, PipeWriter};
use std::os::fd::AsRawFd;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::process::{Child, Command};

/// What shells add to the number of a signal that has ended a process, for its exit code.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Whether this process runs a job.
static HAS_JOB: AtomicBool = AtomicBool::new(false);

/// How a job has ended.
struct JobEnd {
    /// The status of the supervisor.
    status: ExitStatus,
    /// Whether this process has received SIGINT.
    was_interrupted: bool,
    /// Whether the job was stopped, because the lock was lost or about to expire.
    was_stopped: bool,
}

/// Returns whether a job is running. Ctrl-C is then for the job, and must not cancel [`run`].
pub fn has_job() -> bool {
    HAS_JOB.load(Ordering::Relaxed)
}

/// Runs the command `lock`, and returns the exit code of its command.
pub async fn run(global: &Global, args: Lock) -> Result<Outcome, CliError> {
    if !cfg!(target_os = "linux") {
        let text = "`shkv lock` needs Linux, to find and stop all processes of its command; use the lock of the Rust or \
                    Python library";
        return Err(CliError::Failed(text.into()));
    }
    let cannot_run = |error| CliError::Failed(format!("cannot run {}: {error}", args.command[0].display()));
    if args.witness {
        return signals::witness().map(|()| Outcome::Done).map_err(cannot_run);
    }
    if let Some(orders) = &args.supervise {
        return supervisor::run(orders, &args, global.output).map(Outcome::Exit).map_err(cannot_run);
    }
    let (client, keyspace) = connect(global).await?;
    let guard = match acquire(global, &keyspace, &args).await {
        Err(error @ Error::Condition { .. }) => return Err(CliError::Explained(error, still_held(&args))),
        guard => with_cause(&client, global, None, guard).await?,
    };
    HAS_JOB.store(true, Ordering::Relaxed);
    let end = run_job(global, &args, &guard).await;
    HAS_JOB.store(false, Ordering::Relaxed);
    if end.as_ref().is_ok_and(|end| end.status.signal() == Some(Signal::KILL.as_raw())) {
        std::mem::forget(guard); // dropping it would release the lock
        let text =
            format!("the supervisor of the command was killed; it may still run when the lock {:?} expires", args.name);
        return Err(Error::Unknown { text }.into());
    }
    let released = guard.release().await;
    let JobEnd { status, was_interrupted, was_stopped } = end.map_err(cannot_run)?;
    let code = exit_code(status);
    if was_stopped || matches!(released, Ok(false)) {
        let text = format!("the lock {:?} was lost while the command ran (exit code {code})", args.name);
        return Err(Error::Unknown { text }.into());
    }
    if let Err(error) = released {
        outcome::warn(global.output, &format!("the lock is not released, but it expires: {error}"));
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

/// Returns `shkv lock` as a command. That works even after an upgrade has replaced the file.
fn this_command() -> io::Result<Command> {
    let running = Path::new("/proc/self/exe");
    let mut command = Command::new(if running.exists() { running.into() } else { std::env::current_exe()? });
    command.arg0("shkv").arg("lock");
    Ok(command)
}

fn start_supervisor(global: &Global, args: &Lock, guard: &LockGuard) -> io::Result<(Child, PipeWriter)> {
    let (reader, orders) = io::pipe()?;
    fcntl_setfd(&reader, FdFlags::empty())?; // so that the supervisor inherits it
    let mut command = this_command()?;
    command.arg(format!("--supervise=/dev/fd/{}", reader.as_raw_fd()));
    command.arg(format!("--ttl={}", humantime::format_duration(args.ttl)));
    command.arg(if global.output == Output::Text { "--output=text" } else { "--output=json" });
    command.args(args.leave_background.then_some("--leave-background"));
    command.args(["job", "--"]).args(&args.command).env("SHKV_FENCING_TOKEN", guard.fencing_token().to_string());
    Ok((command.spawn()?, orders))
}

/// Runs the supervisor to its end. Tells it of signals, of renewals, and of the loss of the lock.
async fn run_job(global: &Global, args: &Lock, guard: &LockGuard) -> io::Result<JobEnd> {
    let mut signals = SignalListener::start().await?;
    let (mut supervisor, orders) = start_supervisor(global, args, guard)?;
    let mut held_until = guard.held_until();
    let mut until = *held_until.borrow_and_update();
    Order::RunUntil(until).send(&orders);
    // Checked before each later renewal is passed on, because the supervisor may have begun to stop the job by then.
    let is_late = |until: Duration| boot_time() + supervisor::stop_time(args.ttl) >= until;
    let mut was_stopped = false;
    let mut was_interrupted = false;
    loop {
        tokio::select! { // all arms are cancel-safe
            biased;
            signal = signals.next() => {
                was_interrupted |= signal == Signal::INT;
                signals.order_for(signal).await.send(&orders);
            }
            status = supervisor.wait() => {
                return Ok(JobEnd { status: status?, was_interrupted, was_stopped: was_stopped || is_late(until) });
            }
            renewed = held_until.changed(), if !was_stopped => {
                was_stopped = renewed.is_err() || is_late(until);
                until = *held_until.borrow_and_update();
                if was_stopped { Order::Stop } else { Order::RunUntil(until) }.send(&orders);
            }
        }
    }
}

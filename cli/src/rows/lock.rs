//! `lock NAME -- COMMAND`: runs a command while it holds a lock.

use crate::args::{Global, Lock};
use crate::connection::{connect, with_cause};
use crate::terminal::outcome::{self, CliError, Outcome};
use rustix::process::{Pid, Signal, kill_process};
use shkv_client::{Error, Keyspace, LockGuard};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

/// Time that the command gets to end after the lock is lost. Then it is killed.
const STOP_TIME_MAX: Duration = Duration::from_secs(2);
/// What shells add to the number of a signal that has ended a process, for its exit code.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Runs the command `lock`, and returns the exit code of its command.
pub async fn run(global: &Global, args: Lock) -> Result<Outcome, CliError> {
    let (client, keyspace) = connect(global).await?;
    let guard = acquire(global, &keyspace, &args).await;
    let guard = with_cause(&client, global, None, guard).await?;
    let status = supervise(&args, &guard).await;
    let released = guard.release().await;
    let status =
        status.map_err(|error| CliError::Failed(format!("cannot run {}: {error}", args.command[0].display())))?;
    match released {
        Ok(true) => {}
        Ok(false) => {
            let text = format!("the lock {:?} was lost while the command ran ({status})", args.name);
            return Err(Error::Unknown { text }.into());
        }
        Err(error) => outcome::warn(global.output, &format!("the lock is not released, but it expires: {error}")),
    }
    let code = status.code().unwrap_or_else(|| SIGNAL_EXIT_BASE + status.signal().unwrap_or(0));
    Ok(Outcome::Exit(code as u8))
}

async fn acquire(global: &Global, keyspace: &Keyspace, args: &Lock) -> Result<LockGuard, Error> {
    let lock = |wait| keyspace.lock(&args.name).ttl(args.ttl).wait(wait);
    match lock(Duration::ZERO).await {
        Err(Error::Condition { .. }) => {}
        acquired => return acquired,
    }
    if args.wait == Some(Duration::ZERO) {
        outcome::warn(global.output, &format!("another client holds the lock {:?}", args.name));
    } else {
        outcome::warn(global.output, &format!("waiting for the lock {:?}, which another client holds", args.name));
    }
    lock(args.wait.unwrap_or(Duration::MAX)).await
}

/// Runs the command to its end. Passes signals on to it, so that the lock is held until it has ended, and stops it if the lock is lost.
async fn supervise(args: &Lock, guard: &LockGuard) -> io::Result<ExitStatus> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut command = Command::new(&args.command[0]);
    command.args(&args.command[1..]).env("SHKV_FENCING_TOKEN", guard.fencing_token().to_string());
    let mut child = command.kill_on_drop(true).spawn()?;
    loop {
        tokio::select! { // all arms are cancel-safe
            status = child.wait() => return status,
            _ = terminate.recv() => send(&child, Signal::TERM),
            _ = interrupt.recv() => send(&child, Signal::INT),
            _ = hangup.recv() => send(&child, Signal::HUP),
            () = guard.lost() => break,
        }
    }
    send(&child, Signal::TERM);
    if tokio::time::timeout(STOP_TIME_MAX, child.wait()).await.is_err() {
        child.start_kill()?;
    }
    child.wait().await
}

fn send(child: &Child, signal: Signal) {
    if let Some(process) = child.id().and_then(|id| Pid::from_raw(id as i32)) {
        let _ = kill_process(process, signal); // it may have ended just now
    }
}

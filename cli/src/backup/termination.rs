//! Ends a backup at a signal only after it has released its lease.

#![expect(clippy::disallowed_methods, reason = "a task waits for signals")]

use crate::server::process::Signals;
use crate::terminal::log;
use crate::terminal::outcome::{CliError, Outcome};
use shkv_net::task::boxed;
use std::time::Duration;
use tokio::signal::unix::SignalKind;
use tokio::sync::oneshot;

/// Time after a signal at which the process ends although a request to the store still blocks it.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(10);

/// Runs a backup. At SIGTERM or SIGINT, drops it, and then ends the process by that signal.
pub async fn drop_at_signal(backup: impl Future<Output = Result<Outcome, CliError>>) -> Result<Outcome, CliError> {
    let mut signals = Signals::new()?;
    let (sender, receiver) = oneshot::channel();
    // In a separate task, because the backup blocks this one during its requests.
    tokio::spawn(boxed(async move {
        let signal = signals.next_kind().await;
        let _ = sender.send(signal); // the backup may have ended
        let _ = tokio::time::timeout(RELEASE_TIME_MAX, signals.next()).await;
        end_by(signal);
    }));
    let signal = tokio::select! { // a cancelled backup has the state of a killed one, which the next one resumes
        result = backup => return result,
        Ok(signal) = receiver => signal,
    };
    log::flush();
    end_by(signal);
    Ok(Outcome::Interrupted)
}

fn end_by(signal: SignalKind) {
    let _ = signal_hook::low_level::emulate_default_handler(signal.as_raw_value()); // fails only for unknown signals
}

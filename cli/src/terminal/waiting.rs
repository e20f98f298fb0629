//! Waits that a person at a terminal notices: for the cluster, and for standard input.

use crate::args::{Global, Output};
use crate::terminal::outcome::{self, CliError};
use std::io::{self, Cursor, IsTerminal, Read};
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Time after which a wait is reported.
pub const QUIET_TIME_MAX: Duration = Duration::from_millis(900);
/// Size of one read from a terminal, which returns a line at most.
const LINE_BYTES: usize = 4 << 10;

tokio::task_local! {
    /// Set while a wait is observed, so that the waits within it are not reported, too.
    static IS_OBSERVED: ();
    /// Set while the prompt runs a command, which shares its standard input.
    pub static IS_IN_PROMPT: ();
}

/// Runs `work`. If it takes long, tells the person at a terminal that it waits for the cluster.
pub async fn for_cluster<T>(global: &Global, work: impl Future<Output = T>) -> T {
    let is_silent =
        global.output != Output::Text || !io::stderr().is_terminal() || IS_OBSERVED.try_with(|()| ()).is_ok();
    let mut work = Box::pin(IS_OBSERVED.scope((), work));
    if !is_silent {
        match tokio::time::timeout(QUIET_TIME_MAX, &mut work).await {
            Ok(result) => return result,
            Err(_) => outcome::warn(global.output, &format!("waiting for the cluster at {}", global.addr.join(", "))),
        }
    }
    work.await
}

/// Returns whether a person can be asked.
pub fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a question at the terminal, and returns whether the answer is yes. Blocks the thread.
pub fn ask(question: &str) -> io::Result<bool> {
    io::Write::write_all(&mut io::stderr(), format!("{question} [y/N] ").as_bytes())?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

/// Returns standard input. From a terminal it first states what is expected, and reads all of it in a way that can be cancelled: a blocked
/// read would take the next command away from the prompt.
pub async fn standard_input(expected: &str) -> Result<Box<dyn Read + Send>, CliError> {
    if !io::stdin().is_terminal() {
        if IS_IN_PROMPT.try_with(|()| ()).is_ok() {
            outcome::warn(Output::Text, &format!("the rest of the input is read as {expected}, and not as commands"));
        }
        return Ok(Box::new(io::stdin()));
    }
    outcome::warn(Output::Text, &format!("waiting for {expected}; Ctrl-D ends the input, Ctrl-C cancels"));
    let typed = read_terminal().await.map_err(|error| CliError::Failed(format!("cannot read {expected}: {error}")))?;
    Ok(Box::new(Cursor::new(typed)))
}

#[expect(
    deprecated,
    reason = "the replacement is unsafe only because a descriptor could be closed, which standard input never is"
)]
async fn read_terminal() -> io::Result<Vec<u8>> {
    let mut typed = Vec::new();
    let mut line = vec![0; LINE_BYTES];
    loop {
        // Registers for each line: the terminal is in blocking mode, so no read may try whether a further line is there.
        drop(AsyncFd::with_interest(io::stdin(), Interest::READABLE)?.readable().await?);
        match rustix::io::read(io::stdin(), &mut line[..])? {
            0 => return Ok(typed),
            read => typed.extend_from_slice(&line[..read]),
        }
    }
}

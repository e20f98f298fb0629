//! Runs nodes as child processes: the same binary with the command `node`. The standard input of a child is a pipe from this process, and
//! the child exits when the pipe is closed. A node that must keep running after this process has no such pipe.

#![expect(clippy::disallowed_methods, reason = "waits before it checks again")]

use crate::server::supervisor::{NodeSpec, StartedNode};
use crate::terminal::output::UP_LOG_FILTER;
use rustix::process::{Pid, Signal};
use shkv_node::DataDirInfo;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{ChildStdin, ChildStdout, Command};

/// Maximum time for a node to start, which includes the replay of its log.
const START_TIME_MAX: Duration = Duration::from_secs(120);
/// Maximum time for a node to flush its memtables and stop; then it is killed.
const STOP_TIME_MAX: Duration = Duration::from_secs(20);
/// Interval at which an adopted process is checked: only a parent can wait for a process to end.
const POLL_EVERY: Duration = Duration::from_millis(500);
/// File in a node's data directory that stores the first line of the node's output, so that another process can adopt the node later.
const ADDRESS_FILE: &str = "told.json";
/// Maximum length of the first line that a node prints.
const LINE_BYTES_MAX: u64 = 16 << 10;

/// A node that runs as a child process.
pub struct Child {
    process: tokio::process::Child,
    /// Pipe that makes the child exit when it is closed; `None` if the child must keep running after this process.
    _stdin: Option<ChildStdin>,
    /// Kept open so that the child never writes to a closed pipe.
    _stdout: BufReader<ChildStdout>,
}

impl Child {
    /// Starts a child process and waits until the node is running.
    pub async fn start(member: &NodeSpec) -> Result<(Self, StartedNode), String> {
        let binary =
            std::env::current_exe().map_err(|error| format!("cannot find the path of this program: {error}"))?;
        let mut command = Command::new(binary);
        if !member.outlive && std::env::var_os("SHKV_LOG").is_none() {
            command.env("SHKV_LOG", UP_LOG_FILTER.to_string()); // the child is part of `shkv up`, and has the same log level
        }
        let mut process = command
            .args(arguments(member))
            .stdin(if member.outlive { Stdio::null() } else { Stdio::piped() })
            .stdout(Stdio::piped())
            .process_group(0) // Ctrl-C must not reach the nodes, which stop after the balancer
            .kill_on_drop(!member.outlive)
            .spawn()
            .map_err(|error| format!("cannot start a process for {}: {error}", member.name))?;
        let stdin = process.stdin.take();
        let stdout = process.stdout.take().ok_or("the child has no standard output")?;
        let mut stdout = BufReader::new(stdout);
        let mut line = String::new();
        let first_line = async { (&mut stdout).take(LINE_BYTES_MAX).read_line(&mut line).await };
        match tokio::time::timeout(START_TIME_MAX, first_line).await {
            Ok(Ok(bytes)) if bytes > 0 => {}
            Ok(Ok(_)) => {
                let status_text =
                    process.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string());
                return Err(format!(
                    "{} ended before it was ready ({status_text}); see its messages above",
                    member.name
                ));
            }
            Ok(Err(error)) => return Err(format!("cannot read from {}: {error}", member.name)),
            Err(_) => {
                let _ = process.kill().await; // otherwise it could keep running unsupervised
                return Err(format!("{} did not start within {START_TIME_MAX:?}", member.name));
            }
        }
        let started = serde_json::from_str(&line).map_err(|error| {
            format!("{} printed {:?} instead of its address: {error}", member.name, line.trim_end())
        })?;
        if member.outlive {
            // An error, for example because the disk is full, must not stop the running node.
            if let Err(error) = std::fs::write(member.data.join(ADDRESS_FILE), &line) {
                tracing::warn!(node = member.name, %error, "cannot write the address of the node to its data directory");
            }
        }
        Ok((Self { process, _stdin: stdin, _stdout: stdout }, started))
    }

    /// Waits until the process has ended, and returns its exit status. Cancel-safe.
    pub async fn wait_until_ended(&mut self) -> String {
        match self.process.wait().await {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        }
    }

    /// Sends SIGTERM, and kills the process if it does not end within [`STOP_TIME_MAX`].
    pub async fn stop(mut self) {
        if let Some(pid) = self.process.id() {
            signal(pid, Signal::TERM);
        }
        if tokio::time::timeout(STOP_TIME_MAX, self.process.wait()).await.is_err() {
            tracing::warn!(pid = self.process.id(), "the node did not stop within {STOP_TIME_MAX:?} and is killed");
            let _ = self.process.kill().await; // it may have ended just now
        }
    }
}

/// A running node whose parent process has ended.
pub struct AdoptedProcess {
    data: PathBuf,
    pid: u32,
}

impl AdoptedProcess {
    /// Finds the node of a data directory by the output that [`Child::start`] has stored there.
    pub fn at(data: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(data.join(ADDRESS_FILE))
            .map_err(|error| format!("the node in {} was not started by a balancer: {error}", data.display()))?;
        let node: StartedNode = serde_json::from_str(&text).map_err(|error| format!("{}: {error}", data.display()))?;
        Ok(Self { data: data.to_owned(), pid: node.pid })
    }

    /// Waits until the process has ended. Cancel-safe.
    pub async fn wait_until_ended(&self) -> String {
        while self.runs() {
            tokio::time::sleep(POLL_EVERY).await;
        }
        "its process has ended".into()
    }

    /// Sends SIGTERM, and SIGKILL if the process does not end within [`STOP_TIME_MAX`].
    pub async fn stop(self) {
        for (name, time) in [(Signal::TERM, STOP_TIME_MAX), (Signal::KILL, POLL_EVERY)] {
            if self.runs() {
                signal(self.pid, name);
                let _ = tokio::time::timeout(time, self.wait_until_ended()).await; // after a timeout, SIGKILL follows
            }
        }
    }

    /// Returns whether the data directory is locked by a node. Checking the process id would not be enough, because ids are reused.
    fn runs(&self) -> bool {
        matches!(DataDirInfo::read(&self.data), Ok(Some(info)) if info.running)
    }
}

/// Sends a signal. Errors are ignored: the process may have ended.
fn signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = rustix::process::kill_process(pid, signal);
    }
}

fn arguments(member: &NodeSpec) -> Vec<OsString> {
    let mut arguments: Vec<OsString> =
        ["node", "--listen", "127.0.0.1:0", "--output", "json"].into_iter().map(OsString::from).collect();
    if !member.outlive {
        arguments.push("--exit-with-parent".into());
    }
    if !member.join.is_empty() {
        arguments.extend(["--join".into(), member.join.join(",").into()]);
    }
    arguments.extend(["--instance".into(), OsString::from(&member.instance)]);
    arguments.extend(["--name".into(), OsString::from(&member.name), "--data".into(), member.data.clone().into()]);
    arguments.extend(member.tuning.arguments().into_iter().map(OsString::from));
    arguments.extend(member.security.arguments.iter().map(OsString::from));
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command as CliCommand, OutputOption, Spawn, Tuning};
    use crate::server::security::Security;
    use clap::Parser;

    #[test]
    fn child_parses_its_arguments() {
        let tuning = Tuning { table_bytes: Some(1 << 20), log_retain_bytes: Some(5), ..Tuning::default() };
        let member = NodeSpec {
            name: "Server7".into(),
            data: "/d".into(),
            spawn: Spawn::Process,
            tuning,
            instance: "Server7.2".into(),
            join: vec!["a:1".into(), "b:2".into()],
            outlive: false,
            security: Security { arguments: vec!["--secret-file".into(), "/s".into()], ..Security::default() },
        };
        let line = std::iter::once(OsString::from("shkv")).chain(arguments(&member));
        let cli = Cli::try_parse_from(line).unwrap();
        assert_eq!((cli.global.output_option, cli.global.secret_file), (OutputOption::Json, Some("/s".into())));
        let CliCommand::Node(node) = cli.command else { panic!("not a node") };
        assert_eq!((node.member.name.as_str(), node.member.instance.as_str()), ("Server7", "Server7.2"));
        assert_eq!((node.listen.as_str(), node.exit_with_parent), ("127.0.0.1:0", true));
        assert_eq!(node.join, ["a:1", "b:2"]);
        assert_eq!((node.tuning.table_bytes, node.tuning.log_retain_bytes), (Some(1 << 20), Some(5)));
        assert_eq!(node.tuning.cache_bytes, Some(64 << 20), "not an eighth of the memory for each");
    }
}

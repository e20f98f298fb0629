//! What tests need of the operating system, on Linux and on macOS.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};

const IS_LINUX: bool = cfg!(target_os = "linux");

/// A program with arguments that runs its next argument, a line of the shell, in a terminal.
pub const IN_TERMINAL: &[&str] =
    if IS_LINUX { &["script", "/dev/null", "-qec"] } else { &["script", "-q", "/dev/null", "sh", "-c"] };

/// Returns an output on which every write fails, and not as on a closed pipe. macOS has no `/dev/full`.
#[must_use]
pub fn unwritable() -> Stdio {
    OwnedFd::from(UnixDatagram::unbound().expect("the system has sockets")).into()
}

/// Returns whether a process is running.
#[must_use]
pub fn is_alive(process: u32) -> bool {
    state(process).is_some_and(|state| state != 'Z')
}

/// Returns whether all threads of a process are stopped.
pub(crate) fn is_stopped(process: u32) -> bool {
    if !IS_LINUX {
        return state(process) == Some('T');
    }
    let threads = std::fs::read_dir(format!("/proc/{process}/task")).expect("the process is running");
    threads.flatten().all(|thread| state_in(&format!("{}/stat", thread.path().display())) == Some('T'))
}

/// Returns a process's resident memory in bytes.
#[must_use]
pub fn resident_bytes(process: u32) -> u64 {
    let kib = if IS_LINUX {
        let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse::<u64>().ok())
    } else {
        ps(process, "rss=").parse().ok()
    };
    kib.expect("the process is running") << 10
}

/// Returns the letter for the state of a process; `None` if it does not exist.
fn state(process: u32) -> Option<char> {
    if IS_LINUX { state_in(&format!("/proc/{process}/stat")) } else { ps(process, "state=").chars().next() }
}

fn state_in(stat_file: &str) -> Option<char> {
    std::fs::read_to_string(stat_file).ok()?.rsplit_once(')')?.1.trim_start().chars().next()
}

/// Returns a column of `ps`, which minimal installations of Linux lack.
fn ps(process: u32, column: &str) -> String {
    let output = Command::new("ps").args(["-o", column, "-p", &process.to_string()]).output();
    String::from_utf8_lossy(&output.expect("`ps` is installed").stdout).trim().to_owned()
}

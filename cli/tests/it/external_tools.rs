//! External programs for tests, such as an S3-compatible store and a browser. `tests/tools` installs them.

#![expect(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "waits for programs, reads what they print, and panics on errors"
)]

use shkv_tests::TIMEOUT;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// Environment variable with the directory in which `tests/tools` has installed the programs. Without it, tests that need a program are
/// skipped with a message.
const TOOLS_DIR_VARIABLE: &str = "SHKV_TOOLS";

/// Returns the path of a program, or prints that the test is skipped.
pub(crate) fn tool(name: &str) -> Option<PathBuf> {
    let Some(folder) = std::env::var_os(TOOLS_DIR_VARIABLE) else {
        eprintln!(
            "skipped: {TOOLS_DIR_VARIABLE} is not set; `tests/tools FOLDER` installs {name}, then set it to FOLDER"
        );
        return None;
    };
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::iter::once(Path::new(&folder).join("bin")).chain(std::env::split_paths(&paths));
    let found = folders.map(|folder| folder.join(name)).find(|path| path.exists());
    Some(found.unwrap_or_else(|| panic!("{name} is not in {}", folder.display())))
}

/// A running server, which is killed when this value is dropped.
pub(crate) struct ToolProcess(Child);

impl ToolProcess {
    /// Starts a server, and waits until it prints `sign`. Returns the rest of that line.
    pub(crate) fn start(command: &mut Command, sign: &str) -> (Self, String) {
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (out, errors) = (child.stdout.take().unwrap(), child.stderr.take().unwrap());
        let (sender, lines) = std::sync::mpsc::channel();
        for stream in [Box::new(out) as Box<dyn Read + Send>, Box::new(errors)] {
            let sender = sender.clone();
            std::thread::spawn(move || {
                for line in BufReader::new(stream).lines().map_while(Result::ok) {
                    let _ = sender.send(line); // read everything, so that the program never blocks on its output
                }
            });
        }
        drop(sender);
        let running = Self(child);
        let until = Instant::now() + TIMEOUT;
        loop {
            let line = lines
                .recv_timeout(until.saturating_duration_since(Instant::now()))
                .expect("the program prints its ready line in time");
            if let Some((_, rest)) = line.split_once(sign) {
                return (running, rest.trim_end_matches('.').trim().to_owned());
            }
        }
    }
}

impl Drop for ToolProcess {
    fn drop(&mut self) {
        shkv_tests::signal(self.0.id(), "TERM");
        let until = Instant::now() + std::time::Duration::from_secs(5);
        while matches!(self.0.try_wait(), Ok(None)) && Instant::now() < until {
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        let _ = self.0.kill(); // it has usually ended already
        let _ = self.0.wait();
    }
}

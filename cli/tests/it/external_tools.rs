//! External programs for tests, such as an S3-compatible store and a browser. `tests/tools` installs them.

#![expect(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "waits for programs, reads what they print, and panics on errors"
)]

use shkv_tests::{TIMEOUT, stop_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// Returns the directory in which `tests/tools` has installed the programs.
pub(crate) fn tools_dir() -> PathBuf {
    let folder = std::env::var_os("SHKV_TOOLS").expect("run `tests/tools FOLDER`, and set SHKV_TOOLS to FOLDER");
    // Cargo runs tests in the directory of their crate; a relative path is meant from the root of the repository.
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(folder)
}

/// Returns the path of a file or directory in [`tools_dir`], or of an absolute path. Panics if it is missing.
pub(crate) fn installed(path: &str) -> PathBuf {
    let path = tools_dir().join(path);
    assert!(path.exists(), "{} is missing; `tests/tools` installs it", path.display());
    path
}

/// Returns the path of a program. Panics if it is missing.
pub(crate) fn tool(name: &str) -> PathBuf {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::iter::once(tools_dir().join("bin")).chain(std::env::split_paths(&paths));
    let found = folders.map(|folder| folder.join(name)).find(|path| path.exists());
    found.unwrap_or_else(|| panic!("{name} is missing; `tests/tools` installs it"))
}

/// Reports that a run of an outside program is repeated. Bypasses the harness, which hides the output of passed tests.
#[expect(clippy::explicit_write, reason = "the harness would capture `eprintln!`")]
pub(crate) fn report_repetition(name: &str, error: &str) {
    writeln!(std::io::stderr(), "REPEATED: {name}, after this error: {error}").unwrap();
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
        let mut printed = Vec::new();
        loop {
            let line = lines
                .recv_timeout(until.saturating_duration_since(Instant::now()))
                .unwrap_or_else(|error| panic!("{command:?} has not printed {sign:?} ({error}): {printed:#?}"));
            if let Some((_, rest)) = line.split_once(sign) {
                return (running, rest.trim_end_matches('.').trim().to_owned());
            }
            printed.push(line);
        }
    }
}

impl Drop for ToolProcess {
    fn drop(&mut self) {
        stop_process(&mut self.0);
    }
}

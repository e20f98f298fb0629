//! Log of a server. Lines are queued, and a dedicated thread writes them to standard error: a suspended terminal (Ctrl-S), a pipe
//! without a reader or a full disk must neither block nor end a server. Lines that exceed the queue are dropped and counted.
//!
//! tracing-appender is similar, but if its queue is full at the end of the process, it prints to standard output. That is often the
//! same terminal, so the process would block forever, or panic.

#![expect(clippy::disallowed_methods, reason = "a thread writes the log, and sleeps if a write would block")]

use parking_lot::{Condvar, Mutex};
use shkv_net::platform::LOG_LINES_DROPPED;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Maximum size of the queue; further lines are dropped.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// Maximum time that the process waits at its end for queued lines to be written.
const END_TIME_MAX: Duration = Duration::from_secs(1);
/// Pause before a write is retried after `WouldBlock`. Another program may have made standard error non-blocking.
const WRITE_PAUSE: Duration = Duration::from_millis(20);

/// The log of this process, if it is a server.
static LOG: OnceLock<Arc<Log>> = OnceLock::new();

/// Queue of lines to write to standard error.
#[derive(Default)]
pub struct Log {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Default)]
struct QueueState {
    queued: Vec<u8>,
    /// Number of lines that were dropped after those in `queued`.
    dropped: u64,
    is_writing: bool,
}

/// Starts the log of a server. Also installs a panic hook that writes to this log, because the default one could block on the
/// terminal.
pub fn start() -> io::Result<Arc<Log>> {
    let log = Arc::new(Log::default());
    // A duplicate of the file descriptor, because `io::stderr` would be locked for the duration of each write.
    let mut out = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    let writer = log.clone();
    std::thread::Builder::new().name("log".into()).spawn(move || writer.write_to(&mut out))?;
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let mut text = format!("thread '{}' {panic}", thread.name().unwrap_or("unnamed"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text.push_str(&format!("\n{backtrace}"));
        }
        write_line(&text);
    }));
    Ok(LOG.get_or_init(|| log).clone())
}

/// Writes a line to the log of a server, or to standard error in other processes. Ignores errors.
pub fn write_line(text: &str) {
    match LOG.get() {
        Some(log) => log.push(format!("{text}\n").as_bytes()),
        None if io::IsTerminal::is_terminal(&io::stderr()) => {
            drop(writeln!(io::stderr(), "{}", super::escapes::printable(text.as_bytes())));
        }
        None => drop(writeln!(io::stderr(), "{text}")),
    }
}

/// Waits up to [`END_TIME_MAX`] until all lines are written.
pub fn flush() {
    if let Some(log) = LOG.get() {
        log.wait_until_written(END_TIME_MAX);
    }
}

impl Log {
    fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        // After a dropped line all further lines are dropped until the queue has been taken, so that the log has a single gap.
        if state.dropped > 0 || state.queued.len() + line.len() > QUEUE_BYTES_MAX {
            let lines = lines_in(line);
            state.dropped += lines;
            LOG_LINES_DROPPED.fetch_add(lines, Ordering::Relaxed);
            return;
        }
        state.queued.extend_from_slice(line);
        drop(state);
        self.changed.notify_all();
    }

    /// Waits until all lines are written or dropped. Returns `false` if that takes longer than `timeout`.
    fn wait_until_written(&self, timeout: Duration) -> bool {
        let is_busy = |state: &mut QueueState| state.is_writing || !state.queued.is_empty();
        !self.changed.wait_while_for(&mut self.state.lock(), is_busy, timeout).timed_out()
    }

    /// Writes queued lines in an endless loop. Reports the number of missing lines as soon as the output accepts writes again.
    fn write_to(&self, out: &mut impl Write) {
        let (mut lines, mut missing, mut ends_mid_line) = (Vec::new(), 0, false);
        loop {
            let dropped = {
                let mut state = self.state.lock();
                state.is_writing = false;
                self.changed.notify_all();
                self.changed.wait_while(&mut state, |state| state.queued.is_empty());
                state.is_writing = true;
                std::mem::swap(&mut lines, &mut state.queued);
                std::mem::take(&mut state.dropped)
            };
            report_missing_lines(out, &mut missing, &mut ends_mid_line);
            let unwritten = write(out, &lines);
            let lost = lines_in(unwritten);
            if lost > 0 {
                ends_mid_line |=
                    unwritten.len() < lines.len() && !lines[..lines.len() - unwritten.len()].ends_with(b"\n");
                LOG_LINES_DROPPED.fetch_add(lost, Ordering::Relaxed);
            }
            missing += lost + dropped;
            report_missing_lines(out, &mut missing, &mut ends_mid_line);
            lines.clear();
        }
    }
}

/// Writer that appends to the log's queue. Never fails.
pub struct Writer(pub Arc<Log>);

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn lines_in(text: &[u8]) -> u64 {
    text.iter().filter(|byte| **byte == b'\n').count() as u64
}

fn report_missing_lines(out: &mut impl Write, missing: &mut u64, ends_mid_line: &mut bool) {
    if *missing == 0 {
        return;
    }
    let end_of_line = if *ends_mid_line { "\n" } else { "" };
    let text = format!("{end_of_line}{}", missing_text(*missing));
    if write(out, text.as_bytes()).is_empty() {
        (*missing, *ends_mid_line) = (0, false);
    }
}

fn missing_text(lines: u64) -> String {
    format!("shkv: {lines} log lines are missing here, because standard error could not be written\n")
}

/// Writes as much as possible, and returns the rest.
fn write<'a>(out: &mut impl Write, mut text: &'a [u8]) -> &'a [u8] {
    while !text.is_empty() {
        match out.write(text) {
            Ok(0) => break,
            Ok(written) => text = &text[written..],
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(WRITE_PAUSE),
            Err(_) => break, // a closed pipe or a full disk; the next line is tried again
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::{Receiver, Sender, channel};

    /// Writer that accepts as many bytes per call as it receives from `room`, fails for 0, and blocks until a number arrives.
    struct SlowOutput {
        room: Receiver<usize>,
        taken: Sender<Vec<u8>>,
    }

    impl Write for SlowOutput {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            let capacity = self.room.recv().unwrap_or(usize::MAX).min(text.len());
            if capacity == 0 {
                return Err(io::Error::from(ErrorKind::StorageFull));
            }
            let _ = self.taken.send(text[..capacity].to_vec()); // the test may have ended
            Ok(capacity)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn log_on_disk() -> (Arc<Log>, Sender<usize>, Receiver<Vec<u8>>) {
        let ((allow, capacity), (taken, written)) = (channel(), channel());
        let log = Arc::new(Log::default());
        let writer = log.clone();
        std::thread::spawn(move || writer.write_to(&mut SlowOutput { room: capacity, taken }));
        (log, allow, written)
    }

    #[test]
    fn blocked_log_reader_does_not_block_writers() {
        let (log, allow, written) = log_on_disk();
        let line = [b"x".repeat(1023), b"\n".to_vec()].concat();
        allow.send(1).unwrap();
        log.push(&line);
        written.recv().unwrap(); // one byte of the first line; its rest is blocked
        for _ in 0..5_000 {
            log.push(&line);
        }
        assert!(!log.wait_until_written(Duration::from_millis(1)), "nothing is written while the reader is blocked");
        let dropped = 5_000 - 1024;
        assert_eq!(log.state.lock().dropped, dropped);
        drop(allow); // later writes succeed
        assert!(log.wait_until_written(Duration::from_secs(30)));
        let text = String::from_utf8(written.try_iter().flatten().collect()).unwrap();
        assert_eq!(text.matches("x\n").count(), 1 + 1024, "expected the line in progress and all queued lines");
        assert!(text.ends_with(&missing_text(dropped)), "{}", &text[text.len() - 200..]);
    }

    #[test]
    fn log_resumes_after_full_disk() {
        let (log, allow, written) = log_on_disk();
        for capacity in [3, 0, 0] {
            allow.send(capacity).unwrap(); // half a line, then no space for the rest or for the report
        }
        log.push(b"first\n");
        assert!(log.wait_until_written(Duration::from_secs(30)));
        drop(allow);
        log.push(b"second\n");
        assert!(log.wait_until_written(Duration::from_secs(30)));
        let text = String::from_utf8(written.try_iter().flatten().collect()).unwrap();
        assert_eq!(text, format!("fir\n{}second\n", missing_text(1)));
    }
}

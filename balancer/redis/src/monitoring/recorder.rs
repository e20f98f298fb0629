//! Adds completed commands to the counters and the slow log.

use super::call::{Call, Origin};
use super::counters::{CommandCounters, error_code};
use super::slow_log::SlowLog;
use crate::commands::table::CommandId;
use crate::resp::reply::Reply;
use tokio::time::Instant;

/// Codes of the errors with which Redis refuses a command before it executes it.
const REJECTIONS: [&str; 3] = ["NOAUTH", "NOPERM", "OOM"];

/// A recorder of commands that end at the same time. The counters are complete once it is dropped.
pub(crate) struct Recorder<'a> {
    counters: &'a CommandCounters,
    slow_log: &'a SlowLog,
    now: Instant,
    run: Option<Run>,
}

/// Adjacent calls of one command with the same start. They share one update of the counters, which all threads write.
struct Run {
    command: CommandId,
    started: Option<Instant>,
    duration_us: u64,
    calls: u64,
}

impl<'a> Recorder<'a> {
    pub(crate) fn new(counters: &'a CommandCounters, slow_log: &'a SlowLog, now: Instant) -> Self {
        Self { counters, slow_log, now, run: None }
    }

    pub(crate) fn record(&mut self, call: &Call, reply: &Reply, origin: &Origin) {
        self.counters.count_if_error(reply);
        let Some(command) = call.command else { return };
        match reply {
            Reply::Error(text)
                if REJECTIONS.contains(&error_code(text)) || !command.arity().fits(call.word_count - 1) =>
            {
                return self.counters.count_rejection(command);
            }
            Reply::Error(_) => self.counters.count_failure(command),
            Reply::Array(replies) if command.name() == "exec" => {
                replies.iter().for_each(|reply| self.counters.count_if_error(reply));
            }
            _ => {}
        }
        if self.run.as_ref().is_some_and(|run| run.command != command || run.started != call.started) {
            self.end_run();
        }
        let run = self.run.get_or_insert_with(|| {
            let duration_us = call.started.map_or(0, |started| (self.now - started).as_micros() as u64);
            Run { command, started: call.started, duration_us, calls: 0 }
        });
        run.calls += 1;
        let work_us = call.work.map_or(run.duration_us, |work| work.as_micros() as u64);
        if self.slow_log.is_slow(work_us) && !call.words.is_empty() {
            self.slow_log.add(call, work_us, origin);
        }
    }

    fn end_run(&mut self) {
        if let Some(Run { command, duration_us, calls, .. }) = self.run.take() {
            self.counters.count_calls(command, calls, duration_us);
        }
    }
}

impl Drop for Recorder<'_> {
    fn drop(&mut self) {
        self.end_run();
    }
}

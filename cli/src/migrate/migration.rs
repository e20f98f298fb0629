//! The course of a migration: checks, passes until one succeeds, following, and the cut-over.

#![expect(clippy::disallowed_methods, reason = "reads the clock, and waits between rounds")]

use super::changes::Changes;
use super::command::{Failure, Result};
use super::pass::{Pass, Purpose, Round};
use super::pause::{ENDLESS, Pause, PauseEnd};
use super::record::Recorder;
use super::server::{Server, Sides};
use super::stages::{Stage, Verdict};
use super::transfer::Transfer;
use super::{permission, preflight};
use crate::args::{CopyOptions, CutOver, Output};
use crate::terminal::log;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Maximum number of passes. For `--follow`, only those count that fail before they have copied all keys.
const PASSES_MAX: u32 = 5;
/// Pause before connecting again.
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// Time for which a server may be unreachable.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// Pause between the rounds of `--follow`.
const ROUND_PAUSE: Duration = Duration::from_millis(250);
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// Duration of a round after which the cut-over starts.
const CUT_OVER_LAG: Duration = Duration::from_millis(250);
/// The same once the rounds have stopped getting faster.
const CUT_OVER_LAG_MAX: Duration = Duration::from_secs(10);
/// Number of rounds that were not faster than the one before, after which that applies.
const SLOWER_ROUNDS_MAX: u32 = 3;
/// Length of the pause until the copy is complete. It limits the outage if this process is killed.
const FIRST_PAUSE: Duration = Duration::from_secs(30);
/// Time for which a replica may have heard nothing from its master, which pings it every 10 s.
const SILENCE_MAX: Duration = Duration::from_secs(20);

pub struct Migration {
    pub options: CopyOptions,
    pub cut_over: Option<CutOver>,
    pub output: Output,
    /// Cancelled by the first signal.
    pub stop: CancellationToken,
    /// Cancelled if that signal is SIGINT, which a person has sent.
    pub ctrl_c: CancellationToken,
}

/// What lasts from one pass to the next.
#[derive(Default)]
struct Run {
    pause: Pause,
    /// The ids of the source's processes.
    run_ids: Option<Vec<String>>,
    /// Whether the source was a replica at the start.
    is_replica: bool,
    /// Number of passes that count for [`PASSES_MAX`].
    passes: u32,
}

/// The result of a complete pass.
struct Copied {
    keys: u64,
    /// Whether clients were still writing to the source.
    is_changing: bool,
    /// The time from the start of the pause until the copy was complete.
    paused_for: Option<Duration>,
    /// The later changes of the source.
    changes: Changes,
}

impl Migration {
    pub fn run(
        &self,
        connect: &impl Fn() -> Result<Sides>,
        recorder: &mut Recorder,
    ) -> std::result::Result<Outcome, CliError> {
        let began = Instant::now();
        let mut sides = connect()?;
        let mut run = Run::default();
        self.check(&mut sides, recorder, &mut run)?;
        if self.options.dry_run {
            let keys = sides.source.key_count()?;
            let text = format!("{keys} keys can be copied; nothing was written");
            return print_result(self.output, &text, &json!({"keys": keys}));
        }
        match recorder.start(&mut sides.target) {
            Err(Failure::Fatal(text)) => self.warn(&format!("{text}; so another copy will need --replace")),
            started => started?,
        }
        let mut copied = self.copy(sides, connect, recorder, &mut run).map_err(|failure| {
            self.warn(match failure {
                Failure::Busy(_) | Failure::Lost(_) => "the copy is incomplete; repeat the command",
                Failure::Fatal(_) => "the copy is incomplete",
            });
            CliError::from(failure).after_effect()
        })?;
        let printed = self.print(&copied, began.elapsed());
        if self.cut_over.is_some() && self.hold(&mut run.pause, &mut copied.changes)? == Outcome::Interrupted {
            return Ok(Outcome::Interrupted);
        }
        printed
    }

    fn print(&self, copied: &Copied, time: Duration) -> std::result::Result<Outcome, CliError> {
        let Copied { keys, is_changing, paused_for, .. } = copied;
        if *is_changing {
            self.warn("keys of the source still change or expire, so the copy may differ; run `shkv migrate verify`");
        }
        let is_verified = self.cut_over.is_some_and(|it| it.verify);
        let seconds = time.as_secs_f64();
        let mut text =
            format!("copied {}{keys} keys in {seconds:.1} s", if is_verified { "and compared " } else { "" });
        if let Some(paused_for) = paused_for {
            text += &format!(
                ", the last ones {:.2} s after writes were paused\n\
                 Switch the clients to shkv now, and then shut the source down. Its writes stay paused until then.\n\
                 To stay with the source, end the pause with Ctrl-C.",
                paused_for.as_secs_f64()
            );
        }
        let json = json!({
            "keys": keys, "seconds": seconds, "source_is_changing": is_changing, "is_verified": is_verified,
            "cut_over_ms": paused_for.map(|it| it.as_millis() as u64),
        });
        after_write(&text, print_result(self.output, &text, &json))
    }

    fn warn(&self, text: &str) {
        outcome::warn(self.output, text);
    }

    fn follows(&self) -> bool {
        self.options.follow || self.cut_over.is_some()
    }

    /// Reports what will not work and what will be deleted. Fails unless the copy can and may start.
    fn check(&self, sides: &mut Sides, recorder: &mut Recorder, run: &mut Run) -> Result<()> {
        let warn = |text: &str| self.warn(text);
        preflight::check_target(sides, &warn)?;
        let verdict = permission::situation(sides, recorder, self.options)?.verdict();
        if let Verdict::Refuse(reason) = &verdict {
            permission::refuse(reason.clone(), self.options, self.output)?;
        }
        preflight::check_settings(sides, &warn)?;
        sides.source.check_topology()?;
        sides.target.check_topology()?;
        if self.options.dry_run {
            preflight::check_rights(sides)?;
        }
        if self.follows() {
            Changes::track(&sides.source).inspect_err(|_| warn("following needs CLIENT TRACKING, from Redis 6 on"))?;
        }
        if self.cut_over.is_some() {
            run.pause.prepare(&mut sides.source, &warn)?;
        }
        run.is_replica = is_replica(&mut sides.source)?;
        if run.is_replica {
            warn("the source is a replica, so the copy lacks the writes that have not reached it");
        }
        if sides.target.shkv_cluster.is_some() || self.options.dry_run {
            let step = self.counter("checked", sides.source.key_count()?);
            let left_out = preflight::check_keys(sides, &warn, step)?;
            if left_out > 0 && (self.options.dry_run || self.cut_over.is_some()) {
                let text = format!("{left_out} keys cannot be copied; nothing was written. --exclude omits keys");
                return Err(Failure::Fatal(text));
            }
        }
        if matches!(verdict, Verdict::Start | Verdict::Refuse(_)) {
            return Ok(());
        }
        let losses = permission::losses(sides, || self.check_stop())?;
        permission::obtain(&verdict, &losses, self.options, self.output)
    }

    /// Runs passes until one succeeds.
    fn copy(
        &self,
        mut sides: Sides,
        connect: &impl Fn() -> Result<Sides>,
        recorder: &mut Recorder,
        run: &mut Run,
    ) -> Result<Copied> {
        check_restart(&mut sides, &mut run.run_ids)?;
        loop {
            run.passes += 1;
            match self.run_pass(sides, recorder, run) {
                Err(Failure::Busy(text) | Failure::Lost(text))
                    if run.passes < PASSES_MAX && !self.stop.is_cancelled() =>
                {
                    self.warn(&format!("{text}; starting another pass"));
                }
                result => return result,
            }
            let lost = Instant::now();
            sides = loop {
                std::thread::sleep(RECONNECT_PAUSE);
                self.check_stop()?;
                match connect().and_then(|sides| self.check_next_pass(sides, recorder, run)) {
                    Err(Failure::Busy(_) | Failure::Lost(_)) if lost.elapsed() < OUTAGE_MAX => {}
                    sides => break sides?,
                }
            };
        }
    }

    fn check_next_pass(&self, mut sides: Sides, recorder: &mut Recorder, run: &mut Run) -> Result<Sides> {
        sides.source.check_topology()?;
        sides.target.check_topology()?;
        check_replication(&mut sides.source, run.is_replica)?;
        check_restart(&mut sides, &mut run.run_ids)?;
        match permission::situation(&mut sides, recorder, self.options)?.obstacle_to_next_pass() {
            Some(reason) => Err(Failure::Fatal(format!("{reason}; the copy is kept"))),
            None => Ok(sides),
        }
    }

    fn run_pass(&self, sides: Sides, recorder: &mut Recorder, run: &mut Run) -> Result<Copied> {
        let changes = match Changes::track(&sides.source) {
            Err(Failure::Fatal(text)) if !self.follows() => {
                self.warn(&format!("{text}; writes during the copy are not noticed, so run `shkv migrate verify`"));
                Changes::default()
            }
            changes => changes?,
        };
        let purpose = match self.cut_over {
            Some(_) => Purpose::CutOver,
            None if self.options.follow => Purpose::Following,
            None => Purpose::Rehearsal,
        };
        let mut pass = Pass::new(Transfer::new(sides, changes, recorder, self.output)?, purpose)?;
        let copied = self.copy_and_follow(&mut pass, run);
        // After `Busy`, a write may still take effect. Without a new mark, a later run takes this one for killed.
        if !matches!(copied, Err(Failure::Busy(_)) | Ok(Copied { paused_for: Some(_), .. })) {
            let _ = pass.mark();
        }
        copied
    }

    fn copy_and_follow(&self, pass: &mut Pass<'_>, run: &mut Run) -> Result<Copied> {
        let keys = pass.transfer.sides.source.key_count()?;
        pass.copy_all(self.counter("copied", keys))?;
        pass.transfer.recorder.set_stage(if self.follows() { Stage::Following } else { Stage::Rehearsed })?;
        if self.cut_over.is_some_and(|it| it.verify) {
            pass.compare_all(self.counter("compared", keys))?;
        }
        let mut paused_for = None;
        let mut is_changing = false;
        if self.cut_over.is_some() {
            let warn = |text: &str| self.warn(text);
            run.pause.prepare(&mut pass.transfer.sides.source, &warn)?;
            self.follow(pass, run)?;
            self.check_stop()?;
            check_left_out(pass)?;
            paused_for = Some(cut_over_now(pass, &mut run.pause).inspect_err(|_| run.pause.end(&warn))?);
        } else {
            if self.options.follow {
                self.follow(pass, run)?;
            }
            pass.round(Round::Last)?;
            is_changing = pass.round(Round::Ordinary)? > 0 || (!self.options.follow && pass.changed > 0);
            check_left_out(pass)?;
        }
        let keys = pass.transfer.sides.source.key_count().unwrap_or(keys).saturating_sub(pass.excluded);
        Ok(Copied { keys, is_changing, paused_for, changes: std::mem::take(&mut pass.transfer.changes) })
    }

    /// Runs rounds until a signal arrives, or the lag is small enough for the cut-over.
    fn follow(&self, pass: &mut Pass<'_>, run: &mut Run) -> Result<()> {
        let mut next_report = Instant::now();
        let mut slower_rounds = 0;
        let mut previous = Duration::MAX;
        while !self.stop.is_cancelled() {
            let began = Instant::now();
            pass.round(Round::Ordinary)?;
            let lag = began.elapsed();
            if run.is_replica {
                check_replication(&mut pass.transfer.sides.source, true)?;
            }
            slower_rounds += u32::from(lag >= previous);
            let lag_max = if slower_rounds < SLOWER_ROUNDS_MAX { CUT_OVER_LAG } else { CUT_OVER_LAG_MAX };
            match self.cut_over {
                None => {
                    // It fails during a reshard, for example. The next round tries again.
                    let _ = pass.mark();
                    run.passes = 0;
                }
                Some(_) if lag <= lag_max => break,
                Some(_) => {}
            }
            let text = format!("following: {} changes copied, lag {:.2} s", pass.changed, lag.as_secs_f64());
            self.report(&mut next_report, &text, &json!({"changes": pass.changed, "lag_ms": lag.as_millis() as u64}));
            std::thread::sleep(if self.cut_over.is_none() { ROUND_PAUSE } else { Duration::ZERO });
            previous = lag;
        }
        Ok(())
    }

    /// Waits until the source is shut down. Only Ctrl-C ends the pause: whatever sends another signal, such as a job
    /// runner, does not know whether clients have been switched.
    fn hold(&self, pause: &mut Pause, changes: &mut Changes) -> std::result::Result<Outcome, CliError> {
        let end = pause.hold(changes, &self.stop);
        let advice =
            "shkv may lack writes, which `shkv migrate verify` names; CLIENT UNPAUSE ends a pause that is left";
        match end.inspect_err(|_| self.warn(advice))? {
            PauseEnd::ShutDown => {
                self.warn(
                    "no server of the source answers now. Do not start one again: it would accept writes. One that \
                     still runs stays paused until CLIENT UNPAUSE",
                );
                Ok(Outcome::Done)
            }
            PauseEnd::Cancelled if self.ctrl_c.is_cancelled() => {
                pause.end(&|text| self.warn(text));
                self.warn("the pause has ended; shkv does not get further writes of the source");
                Ok(Outcome::Interrupted)
            }
            PauseEnd::Cancelled => Err(CliError::InProgress(format!(
                "stopped by a signal; the source stays paused. Switch the clients and shut it down, or, to stay with \
                 it, send CLIENT UNPAUSE to {}",
                pause.servers_text()
            ))),
        }
    }

    fn check_stop(&self) -> Result<()> {
        if self.stop.is_cancelled() { Err(Failure::Lost("stopped by a signal".into())) } else { Ok(()) }
    }

    /// Returns a function that counts keys, shows the progress, and fails after a signal.
    fn counter(&self, verb: &'static str, total: u64) -> impl FnMut(usize) -> Result<()> {
        let mut next_report = Instant::now() + PROGRESS_EVERY;
        let mut done = 0;
        move |keys| {
            done += keys;
            let total = total.max(done as u64); // clients add keys
            self.report(
                &mut next_report,
                &format!("{verb} {done} of {total} keys"),
                &json!({verb: done, "keys": total}),
            );
            self.check_stop()
        }
    }

    fn report(&self, next: &mut Instant, text: &str, json: &Value) {
        if Instant::now() >= *next {
            *next = Instant::now() + PROGRESS_EVERY;
            match self.output {
                Output::Text => log::write_line(text),
                Output::Json | Output::Jsonl => log::write_line(&json!({"progress": json}).to_string()),
            }
        }
    }
}

/// Fails if a master of the source is another process than in `run_ids`, and has lost keys. The copy may be all that
/// is left of them, and the next pass would delete it.
fn check_restart(Sides { source, target }: &mut Sides, run_ids: &mut Option<Vec<String>>) -> Result<()> {
    let current = source.info("server", "run_id")?;
    if run_ids.as_ref().is_some_and(|before| *before != current) {
        let left = source.key_count()?; // fails while a server loads its keys
        let copied = target.key_count()?;
        if copied.saturating_sub(left) * 2 * current.len() as u64 > copied {
            return Err(Failure::Fatal(format!(
                "the source was restarted or replaced, and has {left} keys; the {copied} keys of the copy are kept. \
                 If the source is right, repeat the command with --replace"
            )));
        }
    }
    *run_ids = Some(current);
    Ok(())
}

fn is_replica(source: &mut Server) -> Result<bool> {
    Ok(source.info("replication", "role")?.iter().any(|role| role == "slave"))
}

/// Fails if a source that was a replica no longer gets the writes of its master. It notices that only after a minute.
fn check_replication(source: &mut Server, was_replica: bool) -> Result<()> {
    if !was_replica {
        return Ok(());
    }
    if !is_replica(source)? {
        return Err(Failure::Fatal("the source is no longer a replica; repeat the command with the master".into()));
    }
    let silences = source.info("replication", "master_last_io_seconds_ago")?;
    match silences.iter().filter_map(|seconds| seconds.parse::<u64>().ok()).max() {
        Some(seconds) if seconds > SILENCE_MAX.as_secs() => {
            Err(Failure::Lost(format!("the source is a replica that has not heard from its master for {seconds} s")))
        }
        _ => Ok(()),
    }
}

fn check_left_out(pass: &Pass<'_>) -> Result<()> {
    match pass.transfer.left_out.len() {
        0 => Ok(()),
        count => Err(Failure::Fatal(format!("{count} keys were left out; --exclude omits keys"))),
    }
}

/// Pauses the source, copies the rest, and returns how long that took.
fn cut_over_now(pass: &mut Pass<'_>, pause: &mut Pause) -> Result<Duration> {
    let began = Instant::now();
    pause.extend(FIRST_PAUSE)?;
    pass.round(Round::Last)?;
    check_left_out(pass)?;
    pause.extend(ENDLESS)?;
    if began.elapsed() >= FIRST_PAUSE || !pass.transfer.changes.take()?.is_empty() {
        return Err(Failure::Fatal("the pause has ended before the copy was complete".into()));
    }
    pass.check_suspects()?;
    pass.transfer.recorder.set_stage(Stage::CutOver)?;
    Ok(began.elapsed())
}

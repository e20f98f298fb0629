//! The course of a migration: checks, passes until one succeeds, following, and the cut-over.

#![expect(clippy::disallowed_methods, reason = "reads the clock, and waits between rounds")]

use super::changes::Changes;
use super::command::{Command, Failure, Result};
use super::pass::Pass;
use super::preflight::{self, NAMED_KEYS_MAX, left_out_text};
use super::server::Server;
use crate::args::{CopyOptions, Output};
use crate::terminal::log;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Maximum number of passes of a copy that does not follow.
const PASSES_MAX: u32 = 5;
/// Pause before connecting again.
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// Time for which a server may be unreachable.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// Pause between the rounds of `--follow`.
const ROUND_PAUSE: Duration = Duration::from_millis(250);
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// Duration of a round after which the cut-over starts. It grows with each round that is not faster than the one before.
const CUT_OVER_LAG: Duration = Duration::from_millis(250);
/// Limit of that growth.
const CUT_OVER_LAG_MAX: Duration = Duration::from_secs(10);
/// Length of the pause until the copy is complete. It limits the outage if this process is killed.
const FIRST_PAUSE: Duration = Duration::from_secs(30);

/// The two servers of a migration.
pub struct Sides {
    pub source: Server,
    pub target: Server,
}

pub struct Migration {
    pub options: CopyOptions,
    /// How long the source stays paused, with `--cut-over`.
    pub pause: Option<Duration>,
    pub output: Output,
    /// Cancelled by the first signal.
    pub stop: CancellationToken,
}

/// The result of a complete pass.
struct Copied {
    /// Whether clients were still writing to the source.
    is_changing: bool,
    /// The time from the start of the pause until the copy was complete.
    paused_for: Option<Duration>,
}

impl Migration {
    pub fn run(&self, connect: &impl Fn() -> Result<Sides>) -> std::result::Result<Outcome, CliError> {
        let began = Instant::now();
        let mut sides = connect()?;
        let keys = self.check(&mut sides)?;
        if self.options.dry_run {
            return print_result(
                self.output,
                &format!("{keys} keys can be copied; nothing was written"),
                &json!({"keys": keys}),
            );
        }
        let (copied, keys) = self.copy(sides, connect).map_err(|failure| {
            self.warn(match failure {
                Failure::Busy(_) | Failure::Lost(_) => "the copy is incomplete; repeat the command with --replace",
                Failure::Fatal(_) => "the copy is incomplete",
            });
            CliError::from(failure).after_effect()
        })?;
        if copied.is_changing {
            self.warn("keys of the source still change or expire, so the copy may differ; run `shkv migrate verify`");
        }
        let seconds = began.elapsed().as_secs_f64();
        let mut text = format!("copied {keys} keys in {seconds:.1} s");
        if let Some((pause, paused_for)) = self.pause.zip(copied.paused_for) {
            text += &format!(
                ", the last ones {:.2} s after writes were paused\n\
                 Switch the clients to shkv now, and then shut the source down. Its writes stay paused for {}.\n\
                 To stay with the source, end the pause with CLIENT UNPAUSE at each master.",
                paused_for.as_secs_f64(),
                humantime::format_duration(pause)
            );
        }
        let json = json!({
            "keys": keys, "seconds": seconds, "source_is_changing": copied.is_changing,
            "cut_over_ms": copied.paused_for.map(|it| it.as_millis() as u64),
            "pause_ms": self.pause.map(|it| it.as_millis() as u64),
        });
        after_write(&text, print_result(self.output, &text, &json))
    }

    fn warn(&self, text: &str) {
        outcome::warn(self.output, text);
    }

    fn follows(&self) -> bool {
        self.options.follow || self.pause.is_some()
    }

    /// Reports what will not work, and returns the number of keys.
    fn check(&self, Sides { source, target }: &mut Sides) -> Result<u64> {
        let warn = |text: &str| self.warn(text);
        preflight::check_settings(source, target, &warn)?;
        let is_empty = target.databases(BTreeSet::new())?.is_empty() && target.libraries()?.is_empty();
        if !is_empty && !self.options.replace {
            let text =
                "the target is not empty; --replace deletes the keys and functions that the source does not have";
            if !self.options.dry_run {
                return Err(Failure::Fatal(text.into()));
            }
            warn(text);
        }
        let counts = source.key_counts()?;
        for database in counts.keys() {
            target.select(*database).inspect_err(|_| warn(&format!("database {database} cannot be copied")))?;
        }
        if self.follows() {
            Changes::track(source).inspect_err(|_| warn("following needs CLIENT TRACKING, from Redis 6 on"))?;
        }
        if self.pause.is_some() && source.has_sentinel() {
            warn("Sentinel may replace a paused master; set its down-after-milliseconds above the length of the pause");
        }
        if self.pause.is_some() {
            pause_writes(source, Duration::ZERO)?;
        }
        let keys = counts.values().sum();
        if target.shkv_cluster.is_some() {
            let left_out = preflight::check_keys(source, target, &warn, self.counter("checked", keys))?;
            if left_out > 0 && (self.options.dry_run || self.pause.is_some()) {
                return Err(Failure::Fatal(format!("{left_out} keys cannot be copied; nothing was written")));
            }
        }
        Ok(keys)
    }

    /// Runs passes until one succeeds. Also returns the number of keys.
    fn copy(&self, mut sides: Sides, connect: &impl Fn() -> Result<Sides>) -> Result<(Copied, u64)> {
        let mut passes = 1;
        let mut run_ids = None;
        loop {
            match check_restart(&mut sides, &mut run_ids).and_then(|()| self.run_pass(sides)) {
                Err(Failure::Busy(text) | Failure::Lost(text)) if passes < PASSES_MAX && !self.stop.is_cancelled() => {
                    self.warn(&format!("{text}; starting another pass"));
                }
                result => return result,
            }
            passes += u32::from(!self.follows());
            let lost = Instant::now();
            sides = loop {
                std::thread::sleep(RECONNECT_PAUSE);
                self.check_stop()?;
                match connect() {
                    Err(Failure::Busy(_) | Failure::Lost(_)) if lost.elapsed() < OUTAGE_MAX => {}
                    sides => break sides?,
                }
            };
        }
    }

    fn run_pass(&self, Sides { mut source, target }: Sides) -> Result<(Copied, u64)> {
        let changes = match Changes::track(&source) {
            Err(Failure::Fatal(text)) if !self.follows() => {
                self.warn(&format!("{text}; writes during the copy are not noticed, so run `shkv migrate verify`"));
                Changes::default()
            }
            changes => changes?,
        };
        let keys = source.key_counts()?.values().sum();
        let mut pass = Pass::new(source, target, changes)?;
        pass.copy_all(self.counter("copied", keys))?;
        if self.follows() {
            self.follow(&mut pass)?;
        }
        let copied = if let Some(pause) = self.pause {
            self.check_stop()?;
            self.check_left_out(&pass)?;
            let paused_for = self.cut_over(&mut pass, pause).inspect_err(|_| self.end_pause(&pass.transfer.source))?;
            Copied { is_changing: false, paused_for: Some(paused_for) }
        } else {
            pass.round()?;
            let is_changing = pass.round()? > 0 || (!self.follows() && pass.changed > 0);
            self.check_left_out(&pass)?;
            Copied { is_changing, paused_for: None }
        };
        Ok((copied, pass.transfer.source.key_counts().map_or(keys, |counts| counts.values().sum())))
    }

    /// Runs rounds until a signal arrives, or the lag is small enough for the cut-over.
    fn follow(&self, pass: &mut Pass) -> Result<()> {
        let mut next_report = Instant::now();
        let mut lag_max = CUT_OVER_LAG;
        let mut previous = Duration::MAX;
        while !self.stop.is_cancelled() {
            let began = Instant::now();
            pass.round()?;
            let lag = began.elapsed();
            let text = format!("following: {} changes copied, lag {:.2} s", pass.changed, lag.as_secs_f64());
            self.report(&mut next_report, &text, &json!({"changes": pass.changed, "lag_ms": lag.as_millis() as u64}));
            match self.pause {
                None => std::thread::sleep(ROUND_PAUSE),
                Some(_) if lag <= lag_max => break,
                Some(_) if lag >= previous => lag_max = CUT_OVER_LAG_MAX.min(lag_max * 3 / 2),
                Some(_) => {}
            }
            previous = lag;
        }
        Ok(())
    }

    /// Pauses the source, copies the rest, and returns how long that took.
    fn cut_over(&self, pass: &mut Pass, pause: Duration) -> Result<Duration> {
        let first_pause = FIRST_PAUSE.min(pause);
        let began = Instant::now();
        pause_writes(&mut pass.transfer.source, first_pause)?;
        pass.round()?;
        self.check_left_out(pass)?;
        pause_writes(&mut pass.transfer.source, pause)?;
        if began.elapsed() >= first_pause || !pass.transfer.changes.take()?.is_empty() {
            return Err(Failure::Fatal("the pause has ended before the copy was complete".into()));
        }
        Ok(began.elapsed())
    }

    /// Ends the pause over new connections, because the old ones may have failed.
    fn end_pause(&self, source: &Server) {
        for master in &source.masters {
            if master.location.connect().and_then(|mut link| link.call(&Command::new("CLIENT UNPAUSE"))).is_err() {
                self.warn("the source may still be paused; CLIENT UNPAUSE ends that");
            }
        }
    }

    fn check_left_out(&self, pass: &Pass) -> Result<()> {
        let left_out = &pass.transfer.left_out;
        for ((database, key), reason) in left_out.iter().take(NAMED_KEYS_MAX) {
            self.warn(&left_out_text(*database, key, reason));
        }
        if left_out.is_empty() { Ok(()) } else { Err(Failure::Fatal(format!("{} keys were left out", left_out.len()))) }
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
        source.call_all(&Command::new("DBSIZE"))?; // fails while a server loads its keys
        let left: u64 = source.key_counts()?.values().sum();
        let copied: u64 = target.key_counts()?.values().sum();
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

fn pause_writes(source: &mut Server, time: Duration) -> Result<()> {
    if source.info("replication", "role")?.iter().any(|role| role != "master") {
        return Err(Failure::Fatal("the source is a replica; --cut-over needs its master".into()));
    }
    source.call_all(&Command::new("CLIENT PAUSE").number(time.as_millis()).with("WRITE")).map(drop)
}

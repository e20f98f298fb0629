//! Decides whether a copy may replace what its target has: by the record, and by asking the user.

use super::command::{Failure, Result};
use super::record::Recorder;
use super::server::{Scan, Sides};
use super::stages::{Direction, Situation, Stage, Usage, Verdict};
use crate::args::{CopyOptions, Output};
use crate::terminal::{outcome, waiting};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether the process waits for an answer, so that a signal should end it at once.
static IS_ASKING: AtomicBool = AtomicBool::new(false);

pub fn is_asking() -> bool {
    IS_ASKING.load(Ordering::Relaxed)
}

/// Collects the facts about both sides.
pub fn situation(sides: &mut Sides, recorder: &mut Recorder, options: CopyOptions) -> Result<Situation> {
    let Sides { source, target } = sides;
    let direction = recorder.direction;
    recorder.identify(if direction == Direction::From { &mut *source } else { &mut *target })?;
    let earlier = recorder.find(direction)?;
    let opposite = recorder.find(if direction == Direction::From { Direction::To } else { Direction::From })?;
    let target_size = target.key_count()? + target.libraries()?.len() as u64;
    // This can read all keys.
    let usage = match &earlier {
        Some(record) if target_size > 0 && !options.replace && record.stage != Stage::CutOver => {
            recorder.usage(record, target)?
        }
        _ => Usage::Unknown,
    };
    Ok(Situation {
        direction,
        earlier: earlier.map(|record| record.stage),
        opposite: opposite.map(|record| record.stage),
        usage,
        source_size: source.key_count()? + source.libraries()?.len() as u64,
        target_size,
        has_replace: options.replace,
    })
}

/// Describes the keys that a copy deletes. `step` is called after each page of keys.
pub fn losses(sides: &mut Sides, mut step: impl FnMut() -> Result<()>) -> Result<String> {
    let mut deleted = 0;
    let mut databases = BTreeSet::new();
    let mut scan = Scan::of_all(&mut sides.target)?;
    while let Some((database, keys)) = sides.next_surplus(&mut scan)? {
        deleted += keys.len() as u64;
        databases.extend(keys.first().map(|_| database));
        step()?;
    }
    let overwritten = sides.target.key_count()?.saturating_sub(deleted + scan.excluded);
    let mut text = format!("in {}, the copy deletes {deleted} keys", sides.target.name);
    if !databases.is_empty() {
        text += &format!(" (databases: {})", Vec::from_iter(databases.iter().map(u32::to_string)).join(", "));
    }
    let kept = sides.source.libraries()?;
    let libraries = sides.target.libraries()?.keys().filter(|name| !kept.contains_key(*name)).count();
    if libraries > 0 {
        text += &format!(" and {libraries} libraries of functions");
    }
    Ok(format!("{text}, and overwrites {overwritten} keys"))
}

/// Refuses a copy that puts data at risk. A dry run writes nothing, so it only warns.
pub fn refuse(reason: String, options: CopyOptions, output: Output) -> Result<()> {
    if !options.dry_run {
        return Err(Failure::Fatal(reason));
    }
    outcome::warn(output, &format!("the copy would be refused: {reason}"));
    Ok(())
}

/// Prints the losses, and fails unless they are permitted.
pub fn obtain(verdict: &Verdict, losses: &str, options: CopyOptions, output: Output) -> Result<()> {
    match verdict {
        Verdict::Start => return Ok(()),
        Verdict::Refuse(reason) => return refuse(reason.clone(), options, output),
        Verdict::Repeat | Verdict::Replace => outcome::warn(output, losses),
        Verdict::Doubt(reason) => outcome::warn(output, &format!("{reason}; {losses}")),
    }
    if *verdict == Verdict::Repeat || options.yes {
        return Ok(());
    }
    if !waiting::can_ask() {
        let reason = "nothing was written; --yes accepts that".into();
        return if *verdict == Verdict::Replace { Ok(()) } else { refuse(reason, options, output) };
    }
    IS_ASKING.store(true, Ordering::Relaxed);
    let is_accepted = options.dry_run || waiting::ask("Continue?").unwrap_or(false);
    IS_ASKING.store(false, Ordering::Relaxed);
    if is_accepted { Ok(()) } else { Err(Failure::Fatal("nothing was written".into())) }
}

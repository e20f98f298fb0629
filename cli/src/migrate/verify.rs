//! `migrate verify`: compares the keys and functions of two servers, and notices writes in that time.

use super::changes::Changes;
use super::command::{Failure, Result, quoted};
use super::compare::{self, ComparedKeys};
use super::preflight::NAMED_KEYS_MAX;
use super::server::{BATCH_KEYS, Server, Sides};
use super::writers::{WriteCounter, calls_text};
use crate::args::Output;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::print_result;
use bytes::Bytes;
use serde_json::json;
use shkv_proto::hashing::key_hash;
use std::collections::BTreeSet;

const EXIT_DIFFERENT: u8 = 1;
/// Redis counts these also if they time out, even during a pause. If they change a key, it is invalidated.
const BLOCKING_COMMANDS: [&str; 9] =
    ["blmove", "blmpop", "blpop", "brpop", "brpoplpush", "bzmpop", "bzpopmax", "bzpopmin", "xreadgroup"];

#[derive(Default)]
struct Report {
    keys: usize,
    differences: usize,
    named: Vec<String>,
    /// The database and the hash of each key that differs. A key can be compared several times.
    different_keys: BTreeSet<(u32, u64)>,
    /// The writes during the comparison.
    writes: Vec<String>,
}

impl Report {
    fn add(&mut self, text: String) {
        self.differences += 1;
        self.named.extend((self.differences <= NAMED_KEYS_MAX).then_some(text));
    }

    /// Compares keys, and adds their differences.
    fn add_keys(&mut self, sides: &mut Sides, database: u32, keys: &[Bytes]) -> Result<()> {
        for (key, difference) in compare::differences(sides, database, keys)? {
            if self.different_keys.insert((database, key_hash(&key))) {
                self.add(difference.text(database, &key));
            }
        }
        Ok(())
    }
}

/// Observes one side.
struct Observer {
    writes: WriteCounter,
    changes: Changes,
}

impl Observer {
    fn start(server: &mut Server) -> Result<Self> {
        let changes = match Changes::track(server) {
            Err(Failure::Fatal(_)) => Changes::default(), // before Redis 6, only the counts show writes
            changes => changes?,
        };
        Ok(Self { writes: WriteCounter::start(server)?, changes })
    }

    /// Returns the keys that have changed, and adds the evidence of writes to the report.
    fn finish(mut self, server: &mut Server, report: &mut Report) -> Result<Vec<Bytes>> {
        let changed = self.changes.take_known();
        let mut calls = self.writes.foreign(server)?;
        calls.retain(|name, _| !BLOCKING_COMMANDS.contains(&name.as_str()));
        let mut evidence = Some(calls_text(&calls)).filter(|text| !text.is_empty());
        // Missing keys may have expired.
        for database in server.databases(BTreeSet::new())? {
            for keys in changed.chunks(BATCH_KEYS) {
                if evidence.is_none() && server.missing(database, keys.to_vec())?.len() < keys.len() {
                    evidence = Some(format!("{} changed keys", changed.len()));
                }
            }
        }
        report.writes.extend(evidence.map(|evidence| format!("{} was written ({evidence})", server.name)));
        Ok(changed)
    }
}

/// Compares a Redis, the source, with this cluster.
pub fn run(mut sides: Sides, output: Output) -> std::result::Result<Outcome, CliError> {
    let Report { keys, differences, named, writes, .. } = compare(&mut sides)?;
    for text in &writes {
        outcome::warn(
            output,
            &format!("{text} during the comparison, so it is not paused, and the result is outdated"),
        );
    }
    let lines: String = named.iter().map(|line| format!("{line}\n")).collect();
    let text = format!("{lines}compared {keys} keys: {differences} differences");
    let json = json!({"keys": keys, "differences": differences, "named": named, "is_changing": !writes.is_empty()});
    let printed = print_result(output, &text, &json);
    // A closed pipe must not hide the differences from the exit code.
    if differences > 0 { Ok(Outcome::Exit(EXIT_DIFFERENT)) } else { printed }
}

fn compare(sides: &mut Sides) -> Result<Report> {
    let mut report = Report::default();
    sides.source.check_topology()?;
    let mut of_source = Observer::start(&mut sides.source)?;
    let mut of_target = Observer::start(&mut sides.target)?;
    let mut all = ComparedKeys::new(sides)?;
    while let Some((database, keys)) = all.next(sides)? {
        report.add_keys(sides, database, &keys)?;
        of_source.changes.poll_known();
        of_target.changes.poll_known();
    }
    report.keys = all.count;

    let mut changed = of_source.finish(&mut sides.source, &mut report)?;
    changed.extend(of_target.finish(&mut sides.target, &mut report)?);
    for database in compare::databases(sides)? {
        changed.chunks(BATCH_KEYS).try_for_each(|keys| report.add_keys(sides, database, keys))?;
    }

    let theirs = sides.source.libraries()?;
    let ours = sides.target.libraries()?;
    for name in
        BTreeSet::from_iter(theirs.keys().chain(ours.keys()).filter(|name| theirs.get(*name) != ours.get(*name)))
    {
        report.add(format!("library {}: missing on one side, or its code differs", quoted(name)));
    }
    sides.source.check_topology()?;
    Ok(report)
}

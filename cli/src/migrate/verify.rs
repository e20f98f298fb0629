//! `migrate verify`: compares the keys and functions of two servers.

use super::command::{Failure, Result, quoted};
use super::migration::Sides;
use super::preflight::{CLOCK_TOLERANCE_MS, NAMED_KEYS_MAX};
use super::read::{self, Contents, Item, Key, Kind, Parts, chain};
use super::server::{Scan, Server};
use super::stream::state_digest;
use crate::args::Output;
use crate::load::sources::redis::now_ms;
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::print_result;
use bytes::Bytes;
use serde_json::json;
use shkv_proto::message::NEVER;
use std::collections::{BTreeMap, BTreeSet};

const EXIT_DIFFERENT: u8 = 1;
/// Fields of a hash that expire within this time are no difference, because they can vanish between the two reads.
const EXPIRING_MS: u64 = 30_000;

/// What is compared of a key.
#[derive(Default)]
struct Digest {
    type_name: String,
    items: u64,
    groups: Option<u64>,
    expires: u64,
}

#[derive(Default)]
struct Report {
    keys: usize,
    differences: usize,
    named: Vec<String>,
}

impl Report {
    fn add(&mut self, text: String) {
        self.differences += 1;
        self.named.extend((self.differences <= NAMED_KEYS_MAX).then_some(text));
    }

    /// Compares keys, and adds their differences.
    fn add_keys(&mut self, sides: &mut Sides, database: u32, keys: &[Bytes]) -> Result<()> {
        for (key, difference) in differences(sides, database, keys, now_ms() + EXPIRING_MS)? {
            self.add(format!("database {database}, key {}: {difference}", quoted(&key)));
        }
        Ok(())
    }
}

/// Compares a Redis, the source, with this cluster.
pub fn run(mut sides: Sides, output: Output) -> std::result::Result<Outcome, CliError> {
    let Report { keys, differences, named } = compare(&mut sides)?;
    let lines: String = named.iter().map(|line| format!("{line}\n")).collect();
    let text = format!("{lines}compared {keys} keys: {differences} differences");
    let printed = print_result(output, &text, &json!({"keys": keys, "differences": differences, "named": named}));
    // A closed pipe must not hide the differences from the exit code.
    if differences > 0 { Ok(Outcome::Exit(EXIT_DIFFERENT)) } else { printed }
}

fn compare(sides: &mut Sides) -> Result<Report> {
    let mut report = Report::default();
    sides.source.check_topology()?;
    let databases = sides.source.databases(BTreeSet::new())?;
    for &database in &databases {
        let mut scan = Scan::new(database);
        while let Some(keys) = scan.next(&mut sides.source)? {
            report.keys += keys.len();
            // A key may expire between the two reads, so it counts only if it differs twice.
            let suspects = Vec::from_iter(differences(sides, database, &keys, 0)?.into_keys());
            report.add_keys(sides, database, &suspects)?;
        }
    }
    for database in sides.target.databases(BTreeSet::new())? {
        let mut scan = Scan::new(database);
        while let Some(keys) = scan.next(&mut sides.target)? {
            let suspects = if databases.contains(&database) { sides.source.missing(database, keys)? } else { keys };
            report.add_keys(sides, database, &suspects)?;
        }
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

/// Compares keys, without the fields that expire before `from_ms`.
fn differences(sides: &mut Sides, database: u32, keys: &[Bytes], from_ms: u64) -> Result<BTreeMap<Bytes, String>> {
    let theirs = digests(&mut sides.source, database, keys, from_ms)?;
    let ours = digests(&mut sides.target, database, keys, from_ms)?;
    let difference = |key: &Bytes| {
        Some(match (theirs.get(key), ours.get(key)) {
            (Some(_), None) => "missing in shkv".into(),
            (None, Some(_)) => "only in shkv".into(),
            (Some(a), Some(b)) if a.type_name != b.type_name => {
                format!("its type is {}, but {} in shkv", a.type_name, b.type_name)
            }
            (Some(a), Some(b)) if a.items != b.items => "the contents differ".into(),
            (Some(a), Some(b)) if a.groups != b.groups => "the groups or the last id differ".into(),
            (Some(a), Some(b)) if a.expires.abs_diff(b.expires) > CLOCK_TOLERANCE_MS => "the expiries differ".into(),
            (Some(_), Some(_)) | (None, None) => return None,
        })
    };
    Ok(keys.iter().filter_map(|key| Some((key.clone(), difference(key)?))).collect())
}

/// Returns the digests of the keys that exist.
fn digests(server: &mut Server, database: u32, names: &[Bytes], from_ms: u64) -> Result<BTreeMap<Bytes, Digest>> {
    let mut digests = BTreeMap::new();
    match server.select(database) {
        Err(Failure::Fatal(_)) => return Ok(digests), // the server has fewer databases
        selected => selected?,
    }
    let names = Vec::from_iter(names.iter().filter(|name| server.accepts_name(name)).cloned());
    for batch in read::batches(&read::describe(server, &names)?) {
        for (key, contents) in batch.iter().zip(read::contents(server, batch)?) {
            let digest = match contents {
                Some(contents) => digest_of(server, key, &contents, from_ms)?,
                None if key.exists() && key.kind.is_none() => {
                    Digest { type_name: key.type_name.clone(), ..Digest::default() }
                }
                None => continue,
            };
            digests.insert(key.name.clone(), digest);
        }
    }
    Ok(digests)
}

fn digest_of(server: &mut Server, key: &Key, contents: &Contents, from_ms: u64) -> Result<Digest> {
    let lasting = |item: &Item| (item.expires == NEVER || item.expires >= from_ms).then(|| item.digest());
    let mut items = Vec::from_iter(contents.items.iter().filter_map(lasting));
    if key.is_large() {
        Parts::of(key).for_each(server, |item| items.extend(lasting(item)))?;
    }
    if contents.kind != Kind::List {
        items.sort_unstable();
        items.dedup();
    }
    Ok(Digest {
        type_name: key.type_name.clone(),
        items: items.iter().fold(0, |digest, item| chain(digest, &item.to_le_bytes())),
        groups: contents.stream.as_ref().map(state_digest),
        expires: contents.expires,
    })
}

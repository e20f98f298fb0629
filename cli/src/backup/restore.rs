//! `restore DIR`: writes the rows of a restore point into empty keyspaces, which are closed to clients until all rows are written.

#![expect(clippy::disallowed_methods, reason = "reads the clock, and spawns concurrent writes")]

use super::format::{BackupDir, Keyspace, RestorePoint, Shard};
use super::reader::{self, ChosenMoment, MomentReader};
use super::storage::StorageError;
use super::unfinished::{self, UnfinishedRestore};
use crate::args::{Global, Output, Restore};
use crate::connection::connect_to_cluster;
use crate::fixed_expiries::{FixedExpiries, warns_of_shard_clocks};
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use crate::terminal::sizes;
use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use shkv_client::restoring::{self, ClosedKeyspace, RestoredRow};
use shkv_client::{Client, Error, RefusalCode};
use shkv_net::task::boxed;
use shkv_proto::limits::SHARDS_DEFAULT;
use shkv_proto::map::Part;
use shkv_proto::message::{Admin, NewShard, PartitionRule, RestoreStep};
use shkv_proto::reserved::TRANSIENT_KEYSPACES;
use shkv_proto::slots::HashFunction;
use shkv_proto::{ShardId, etcd};
use std::collections::BTreeMap;
use std::io::{IsTerminal, stderr};
use std::time::Instant;
use tokio::task::JoinSet;

/// Bytes of rows that are collected before they are written. Of several versions of a row only the last one is written.
const BUFFERED_BYTES: usize = 8 << 20;
/// Maximum number of rows and bytes of a batch.
const BATCH_ROWS: usize = 2_000;
const BATCH_BYTES: usize = 1 << 20;
/// Number of shards of the backup that are restored concurrently.
const RESTORED_AT_ONCE: usize = 3;

/// Runs the command `restore DIR`.
pub async fn run(global: &Global, args: Restore) -> Result<Outcome, CliError> {
    super::check_keyspace(global, "--only chooses what is restored")?;
    let folder = BackupDir::open(&args.folder)?;
    let _reading = folder.lock_for_reading();
    let mut left_out = vec![];
    let ChosenMoment { moment: restore_point, reader, catalog, newest } = reader::choose(&folder, args.at, |moment| {
        left_out = select_keyspaces(moment, &args.only, global.output)?;
        if args.into.is_some() && moment.keyspaces.len() != 1 {
            return Err(CliError::Usage("--into names one keyspace: name one with --only, too".into()));
        }
        Ok(())
    })?;
    let rows = reader.rows;
    let client = connect_to_cluster(global).await?;
    if !args.yes {
        super::access_records::check_revocations(&client, &newest).await?;
    }
    let targets: Vec<(&Keyspace, String)> = restore_point
        .keyspaces
        .iter()
        .map(|keyspace| (keyspace, args.into.clone().unwrap_or_else(|| keyspace.name.clone())))
        .collect();
    let mut reasons = check_shard_clocks(&client, &reader, &targets).await?;
    for (backup, name) in targets.iter().filter(|_| args.slots) {
        reasons.extend(check_fits_slots(&client, backup, name).await.err());
    }
    Box::pin(check_targets(&client, &targets, &restore_point.time, args.start_over, reasons)).await?;
    for (backup, name) in targets.iter().filter(|_| args.slots) {
        match client.create_keyspace(name).slots().auto_shards().replicas(backup.replicas).await {
            Ok(_) | Err(Error::Refused { code: RefusalCode::Exists, .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    // Before a revoked token can read any row.
    super::access_records::restore(&client, &catalog, &newest, global.output).await?;
    let closed = close_all(&client, &targets, &restore_point.time, args.start_over).await?;
    for (backup, name) in &targets {
        if let Some(separator) = &backup.partition_by
            && client.separator(name).await.is_ok_and(|found| found.as_deref() != Some(separator.as_str()))
        {
            let text = format!(
                "keyspace {name} already exists, and is not partitioned by {:?} as in the backup",
                separator.as_str()
            );
            outcome::warn(global.output, &text);
        }
    }
    let (bar, began, mut bytes) = (bar(global.output, rows), Instant::now(), 0);
    let restored = async {
        for (backup, keyspace) in closed.iter().filter(|(_, keyspace)| !keyspace.is_complete) {
            bytes += restore_keyspace(&client, &reader, backup, keyspace, &bar).await?;
        }
        for (_, keyspace) in &closed {
            keyspace.step(&client, &restore_point.time, RestoreStep::Complete).await?;
        }
        client.end_restore_wait().await?; // while the same command can still continue
        for (_, keyspace) in &closed {
            keyspace.step(&client, &restore_point.time, RestoreStep::Open).await?;
        }
        Ok::<(), CliError>(())
    };
    if let Err(error) = restored.await {
        let text = "keyspaces stay closed until all rows are restored; to continue, run the same command with --at";
        outcome::warn(global.output, &format!("{text} {}", restore_point.time));
        return Err(error.after_effect());
    }
    bar.finish_and_clear();
    for (_, keyspace) in &closed {
        warn_if_swapped(&client, keyspace, global.output).await;
    }
    for (backup, name) in &targets {
        if let Some(history_ms) = backup.history_ms
            && let Err(error) = client.set_history(name, std::time::Duration::from_millis(history_ms)).await
        {
            outcome::warn(
                global.output,
                &format!("keyspace {name} may keep no history, unlike in the backup: {error}"),
            );
        }
        if let Some(quota) = backup.quota_bytes.and_then(std::num::NonZeroU64::new)
            && let Err(error) = client.set_quota(name, Some(quota)).await
        {
            outcome::warn(global.output, &format!("keyspace {name} may have no quota, unlike in the backup: {error}"));
        }
    }
    let seconds = began.elapsed().as_secs_f64();
    let names: Vec<&str> = targets.iter().map(|(_, name)| &name[..]).collect();
    let text =
        format!("restored {} as of {}: {} in {seconds:.1} s", names.join(", "), restore_point.time, sizes::show(bytes));
    let text = text + &unfinished::suffix(&left_out);
    let json = json!({
        "keyspaces": names, "time": restore_point.time, "bytes": bytes, "seconds": seconds,
        "left_out": unfinished::names(&left_out),
    });
    after_write(&text, print_result(global.output, &text, &json))
}

/// Removes the keyspaces that are not to be restored, so that damage to them does not matter. An incomplete or
/// transient keyspace is restored only if `only` names it. Returns the incomplete ones that are omitted.
fn select_keyspaces(
    restore_point: &mut RestorePoint,
    only: &[String],
    output: Output,
) -> Result<Vec<UnfinishedRestore>, CliError> {
    let RestorePoint { keyspaces, unfinished, time, .. } = restore_point;
    let restore_into = |name: &str| unfinished.iter().find(|restore| restore.keyspace == name);
    if only.is_empty() {
        keyspaces.retain(|keyspace| !TRANSIENT_KEYSPACES.contains(&&keyspace.name[..]));
        keyspaces.retain(|keyspace| restore_into(&keyspace.name).is_none());
        unfinished.iter().for_each(|restore| outcome::warn(output, &restore.left_out()));
        if keyspaces.is_empty() && !unfinished.is_empty() {
            return Err(CliError::Usage(
                "all keyspaces are incomplete; to restore one anyway, name it with --only".into(),
            ));
        }
        return Ok(unfinished.clone());
    }
    for name in only {
        let has_rows = keyspaces.iter().any(|keyspace| keyspace.name == *name);
        match (has_rows, restore_into(name).map(UnfinishedRestore::reason)) {
            (true, None) => {}
            (true, Some(reason)) => outcome::warn(output, &format!("keyspace {name} is incomplete: {reason}")),
            (false, Some(reason)) => {
                let text = format!("the moment {time} lacks keyspace {name:?}: {reason}; choose another one with --at");
                return Err(CliError::Usage(text));
            }
            (false, None) => {
                let names: Vec<&str> = keyspaces.iter().map(|keyspace| &keyspace.name[..]).collect();
                return Err(CliError::Usage(format!(
                    "the backup has no keyspace {name:?}; it has {}",
                    names.join(", ")
                )));
            }
        }
    }
    keyspaces.retain(|keyspace| only.contains(&keyspace.name));
    Ok(vec![])
}

/// Refuses the restore with all reasons that its targets have, and with the `reasons` that are known already.
async fn check_targets(
    client: &Client,
    targets: &[(&Keyspace, String)],
    moment: &str,
    start_over: bool,
    mut reasons: Vec<CliError>,
) -> Result<(), CliError> {
    let map = client.newest_map().await?;
    for (backup, name) in targets {
        match if backup.etcd { check_fits_etcd(client, name).await } else { Ok(()) } {
            Err(error @ CliError::Client(_)) => return Err(error),
            Err(reason) => reasons.push(reason),
            Ok(()) if map.keyspace(name).is_none() => {}
            Ok(()) => {
                let obstacles = restoring::obstacles(client, &map, name, moment, start_over).await?;
                reasons.extend(obstacles.into_iter().map(CliError::from));
            }
        }
    }
    if reasons.len() <= 1 {
        return reasons.pop().map_or(Ok(()), Err);
    }
    let lines: Vec<String> = reasons.iter().map(CliError::text).collect();
    let text = format!("nothing was restored, for {} reasons:\n  {}", lines.len(), lines.join("\n  "));
    // The exit code suggests a retry only if all reasons end by themselves.
    reasons.sort_by_key(|reason| matches!(reason, CliError::Client(Error::Unavailable { .. })));
    Err(match reasons.swap_remove(0) {
        CliError::Client(error) => CliError::Explained(error, text),
        _ => CliError::Usage(text),
    })
}

/// Closes all keyspaces, and creates missing ones. If a keyspace cannot be closed, cancels the restore of the keyspaces closed so far.
async fn close_all<'a>(
    client: &Client,
    targets: &[(&'a Keyspace, String)],
    moment: &str,
    start_over: bool,
) -> Result<Vec<(&'a Keyspace, ClosedKeyspace)>, CliError> {
    let map = client.newest_map().await?;
    // Close existing keyspaces first, so that nothing is created if one of them has rows.
    let (existing, missing): (Vec<_>, Vec<_>) = targets.iter().partition(|(_, name)| map.keyspace(name).is_some());
    let mut closed: Vec<(&Keyspace, ClosedKeyspace)> = vec![];
    for (backup, name) in existing.iter().chain(&missing) {
        let keyspace = async {
            if map.keyspace(name).is_none() {
                create_keyspace(client, backup, name).await?;
            }
            let revision_max = backup.shards.iter().map(|shard| shard.revision).max().unwrap_or(0);
            Ok(restoring::close(client, name, moment, revision_max, start_over).await?)
        };
        match Box::pin(keyspace).await {
            Ok(keyspace) => closed.push((backup, keyspace)),
            Err(error) => {
                for (_, keyspace) in closed {
                    keyspace.cancel(client, moment).await;
                }
                return Err(error);
            }
        }
    }
    Ok(closed)
}

/// Returns a refusal for each open keyspace whose shard clocks would remove rows at once. The shards would refuse such
/// rows only after it was closed.
async fn check_shard_clocks(
    client: &Client,
    reader: &MomentReader,
    targets: &[(&Keyspace, String)],
) -> Result<Vec<CliError>, CliError> {
    let mut refusals = vec![];
    if !warns_of_shard_clocks(client).await.unwrap_or(false) {
        return Ok(refusals);
    }
    let map = client.newest_map().await?;
    for (backup, name) in targets {
        let Some(first) = map.keyspace(name).and_then(|info| map.shards_of(info.id).next()) else { continue };
        if client.restore_state((first.keyspace, first.id)).await?.is_some() {
            continue;
        }
        let keyspace = client.keyspace(name).await?;
        let mut expiries = FixedExpiries::new(&keyspace);
        for shard in &backup.shards {
            reader.read_rows(shard, &mut |row, value| {
                expiries.add(&row.key, &value.unwrap_or_default(), row.expires);
                Ok(())
            })?;
        }
        match expiries.check(client).await {
            Err(refusal @ Error::Refused { .. }) => refusals.push(refusal.into()),
            checked => checked?,
        }
    }
    Ok(refusals)
}

/// Warns if a swap that was in progress when the keyspace was closed has given its rows another name.
pub async fn warn_if_swapped(client: &Client, keyspace: &ClosedKeyspace, output: Output) {
    if let Ok(Some(new_name)) = keyspace.new_name(client).await {
        let text = format!("keyspace {} was swapped concurrently: its rows are now in {new_name}", keyspace.name);
        outcome::warn(output, &text);
    }
}

/// Checks that a keyspace, which may be missing, can receive the rows of an etcd keyspace.
pub async fn check_fits_etcd(client: &Client, name: &str) -> Result<(), CliError> {
    let map = client.newest_map().await?;
    let Some(keyspace) = map.keyspace(name) else { return Ok(()) };
    let shards: Vec<_> = map.shards_of(keyspace.id).map(|shard| (keyspace.id, shard.id)).collect();
    let [shard] = shards[..] else {
        let text = format!("keyspace {name} has {} shards, but an etcd keyspace has one; name another", shards.len());
        return Err(CliError::Usage(text));
    };
    // The usual advice, to delete its rows, would not work for an etcd keyspace.
    if client.restore_state(shard).await?.is_none() && client.empty_revision(shard).await?.is_none() {
        let text =
            format!("keyspace {name} has rows; name another, or drop it first: `shkv keyspace drop {name} --yes`");
        return Err(CliError::Usage(text));
    }
    Ok(())
}

/// Checks that a keyspace of the backup can be restored under `name` with slots.
async fn check_fits_slots(client: &Client, backup: &Keyspace, name: &str) -> Result<(), CliError> {
    if backup.etcd {
        return Err(CliError::Usage(format!("{} is an etcd keyspace, which cannot have slots", backup.name)));
    }
    match client.newest_map().await?.keyspace(name) {
        Some(found) if HashFunction::of(found.id) != HashFunction::Slots => Err(CliError::Usage(format!(
            "keyspace {name} exists without slots; name another, or drop it first: `shkv keyspace drop {name}`"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Creates a keyspace with the shards, replicas and separator of the backup, unless it exists.
async fn create_keyspace(client: &Client, keyspace: &Keyspace, name: &str) -> Result<(), CliError> {
    let part = |shard: &Shard| NewShard { part: shard.part.clone(), pinned: vec![] };
    let rule = keyspace.partition_by.clone().map(|separator| PartitionRule { separator, auto: keyspace.auto });
    let is_auto = keyspace.auto && rule.is_none() && !keyspace.etcd;
    // Automatic sharding would start with more shards than a small Redis database has, and never return to its number.
    let is_small = is_auto && keyspace.shards.len() < SHARDS_DEFAULT as usize;
    let mut shards: Vec<NewShard> =
        if is_auto && !is_small { vec![] } else { keyspace.shards.iter().map(part).collect() };
    shards.sort_by_key(|shard| match &shard.part {
        Part::Hash { low, .. } => (*low, vec![]),
        Part::Range { start, .. } => (0, start.clone()),
    });
    let command = Admin::CreateKeyspace { name: name.to_owned(), replicas: keyspace.replicas, shards };
    let created = match rule {
        Some(rule) => client.create_partitioned(&command, rule).await,
        None => client.admin(&command).await,
    };
    match created {
        Ok(_) if is_small => Ok(client.reshard(name).auto().await.map(drop)?),
        Ok(_) | Err(Error::Refused { code: RefusalCode::Exists, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Writes the rows of a keyspace. Returns their size in bytes.
async fn restore_keyspace(
    client: &Client,
    reader: &MomentReader,
    backup: &Keyspace,
    keyspace: &ClosedKeyspace,
    bar: &ProgressBar,
) -> Result<u64, CliError> {
    let (mut tasks, mut remaining, mut bytes) = (JoinSet::new(), backup.shards.iter(), 0);
    let target = TargetKeyspace::new(client, keyspace);
    loop {
        while tasks.len() < RESTORED_AT_ONCE
            && let Some(shard) = remaining.next()
        {
            tasks.spawn(boxed(restore_shard(target.clone(), reader.clone(), shard.clone(), bar.clone())));
        }
        let Some(joined) = tasks.join_next().await else { return Ok(bytes) };
        bytes += joined.map_err(|error| CliError::Failed(error.to_string())).flatten()?;
    }
}

/// Writes the rows of one shard of the backup, which may belong to several shards of the target keyspace. Returns their size in bytes.
async fn restore_shard(
    target: TargetKeyspace,
    reader: MomentReader,
    shard: Shard,
    bar: ProgressBar,
) -> Result<u64, CliError> {
    let (batches, mut received) = tokio::sync::mpsc::channel(1);
    let reading = tokio::task::spawn_blocking(move || {
        let send =
            |rows| batches.blocking_send(rows).map_err(|_| StorageError::from("the restore has ended".to_owned()));
        let mut buffered = BTreeMap::new();
        let mut bytes = 0;
        let mut sent_bytes = 0;
        reader.read_rows(&shard, &mut |row, value| {
            // Copied, because one row would otherwise keep its whole page in memory.
            let value = value
                .filter(|value| !etcd::rows::is_deleted_state(&row.key, value))
                .map(|value| Bytes::copy_from_slice(&value));
            bytes += row.key.len() + value.as_ref().map_or(0, Bytes::len);
            buffered.insert(row.key.clone(), RestoredRow { key: row.key.clone(), value, expires: row.expires });
            if bytes - sent_bytes < BUFFERED_BYTES {
                return Ok(());
            }
            sent_bytes = bytes;
            send(std::mem::take(&mut buffered))
        })?;
        send(buffered).map(|()| bytes as u64)
    });
    // One write after the other, so that the versions of a row are written in order.
    while let Some(rows) = received.recv().await {
        bar.inc(rows.len() as u64);
        target.clone().write(rows).await?;
    }
    Ok(reading.await.map_err(|error| CliError::Failed(error.to_string()))??)
}

/// A closed keyspace that receives rows.
#[derive(Clone)]
pub struct TargetKeyspace {
    client: Client,
    keyspace: shkv_client::Keyspace,
    closed: ClosedKeyspace,
}

impl TargetKeyspace {
    pub fn new(client: &Client, closed: &ClosedKeyspace) -> Self {
        Self { client: client.clone(), keyspace: closed.keyspace(client), closed: closed.clone() }
    }

    /// Writes rows in concurrent batches, each for one shard.
    pub async fn write(self, rows: BTreeMap<Bytes, RestoredRow>) -> Result<(), Error> {
        let mut by_shard = BTreeMap::<ShardId, (Vec<RestoredRow>, usize)>::new();
        let mut writing = JoinSet::new();
        for row in rows.into_values() {
            let Some(shard) = self.keyspace.shard_of(&row.key).map(ShardId) else {
                return Err(Error::Unavailable { text: "the keyspace was deleted".into() });
            };
            let row_bytes = row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
            let (batch, bytes) = by_shard.entry(shard).or_default();
            // Never send an empty batch: a single row may exceed the byte limit.
            if !batch.is_empty() && (batch.len() >= BATCH_ROWS || *bytes + row_bytes > BATCH_BYTES) {
                *bytes = 0;
                writing.spawn(boxed(write_batch(self.clone(), shard, std::mem::take(batch))));
            }
            *bytes += row_bytes;
            batch.push(row);
        }
        for (shard, (batch, _)) in by_shard {
            writing.spawn(boxed(write_batch(self.clone(), shard, batch)));
        }
        while let Some(joined) = writing.join_next().await {
            joined.map_err(|error| Error::Unknown { text: error.to_string() })??;
        }
        Ok(())
    }
}

async fn write_batch(target: TargetKeyspace, shard: ShardId, rows: Vec<RestoredRow>) -> Result<(), Error> {
    target.client.fill_rows(&target.closed, shard, &rows).await
}

pub fn bar(output: Output, rows: u64) -> ProgressBar {
    match ProgressStyle::with_template("{bar:30} {pos} of {len} rows, {per_sec}, {eta} left") {
        Ok(style) if output == Output::Text && stderr().is_terminal() => ProgressBar::new(rows).with_style(style),
        _ => ProgressBar::hidden(),
    }
}

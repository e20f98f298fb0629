//! `backup DIR`: brings the copies of all shards to a moment, and records which of their pages belong to it.

#![expect(clippy::disallowed_methods, reason = "reads the clock, and waits between attempts")]

use super::access_records;
use super::format::{BackupDir, Keyspace, RestorePoint};
use super::open_backup::OpenBackup;
use super::storage::Lock;
use super::termination;
use super::unfinished::{self, UnfinishedRestore};
use crate::args::{self, Global, Output};
use crate::connection::connect_to_cluster;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use serde_json::json;
use shkv_client::backup::{Backup, BackupError, CopiedMoment};
use shkv_client::{Client, Error, RefusalCode, copying};
use shkv_proto::message::{KeyspaceHistory, RecordBackup, ShardLoad, StatusLoads};
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which a heartbeat has reported the length of a history, and a new etcd keyspace. A backup waits for it,
/// so that it has the settings of the commands that preceded it.
const SETTINGS_REPORTED_AFTER: Duration = Duration::from_millis(700);
/// Default of `--every` with `--follow`.
const FOLLOW_EVERY: Duration = Duration::from_secs(60);
/// Pause after an error with `--follow`.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// A running `shkv backup`.
struct Run {
    client: Client,
    backup: Backup,
    args: args::Backup,
    output: Output,
    /// Whether it has added a restore point.
    has_restore_point: bool,
}

/// Runs the command `backup DIR`.
pub async fn run(global: &Global, args: args::Backup, path: &Path) -> Result<Outcome, CliError> {
    let client = connect_to_cluster(global).await?;
    let (folder, lock) = BackupDir::create(path, client.cluster())?;
    // The lock of a file ends with the process. The prompt handles signals itself.
    let must_release = folder.is_remote() && !global.in_prompt;
    let backup = Box::pin(add_moments(global, args, path, client, (folder, lock)));
    if must_release { termination::drop_at_signal(backup).await } else { backup.await }
}

/// Adds one moment to a locked backup, or with `--follow` one after each interval.
async fn add_moments(
    global: &Global,
    args: args::Backup,
    path: &Path,
    client: Client,
    locked: (BackupDir, Lock),
) -> Result<Outcome, CliError> {
    let cluster = client.cluster();
    let keep = args.keep.map(|count| count as usize);
    let open = |(folder, lock)| OpenBackup::new(folder, lock, keep, global.output);
    let mut target = Some(open(locked)?);
    let mut run =
        Run { backup: Backup::new(client.clone()), client, args, output: global.output, has_restore_point: false };
    tokio::time::sleep(SETTINGS_REPORTED_AFTER).await;
    loop {
        let round = async {
            let target = match &mut target {
                Some(target) => target,
                closed => closed.insert(open(BackupDir::reopen(path, cluster)?)?),
            };
            run.add_moment(target).await
        };
        let failure = match Box::pin(round).await {
            result if !run.args.follow => return result,
            Ok(_) => continue,
            Err(failure) => failure,
        };
        match &failure {
            CliError::Client(Error::Unavailable { .. } | Error::Unknown { .. }) => {}
            // These last until an operator acts, for example after a token was revoked.
            CliError::Client(Error::Refused {
                code: RefusalCode::NotAllowed | RefusalCode::WrongCluster | RefusalCode::Version,
                ..
            }) => return Err(failure),
            // Before the first restore point, any other error is probably in the arguments.
            CliError::Client(_) if run.has_restore_point => {}
            // Resume from what was written. Lock the directory again, because it may be on a network share that was remounted.
            CliError::Unavailable(_) => target = None,
            CliError::Failed(_) if run.has_restore_point => target = None,
            _ => return Err(failure),
        }
        outcome::warn(global.output, &format!("the backup is retried: {}", failure.text()));
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

impl Run {
    /// Adds a restore point. With `--follow`, returns when the next one is due.
    async fn add_moment(&mut self, target: &mut OpenBackup) -> Result<Outcome, CliError> {
        let loads = largest_loads(self.client.loads().await?);
        let map = self.client.newest_map().await?;
        if !target.is_prepared() {
            let closed =
                if target.has_expired_moments() { self.client.closed_keyspaces(&map).await? } else { BTreeMap::new() };
            let shards = Vec::from_iter(copying::shards(&map).map(|info| (info.keyspace, info.id)));
            target.prepare(&shards, &Vec::from_iter(closed.values().map(String::as_str)))?;
        }
        target.check_files()?;
        let rows_total = copying::shards(&map).filter_map(|info| loads.get(&info.id)).map(|load| load.rows).sum();
        let reports = target.progress.report(self.output, rows_total);
        let copied = self.backup.copy_moment(target).await.map_err(|error| match error {
            BackupError::Cluster(error) => CliError::from(error),
            BackupError::Store(error) => {
                if !error.is_unavailable {
                    target.discard_unfinished();
                }
                error.into()
            }
        })?;
        let restore_point = self.describe(&copied, target).await?;
        target.add(&restore_point)?;
        let expired = target.expire(&Vec::from_iter(restore_point.unfinished.iter().map(|it| it.moment.as_str())));
        self.has_restore_point = true;
        reports.abort();
        let _ = reports.await; // clears the bar

        let every = self.args.every.unwrap_or(if self.args.follow { FOLLOW_EVERY } else { Duration::ZERO });
        let next_due = Instant::now() + every;
        let record = RecordBackup { unix_ms: restore_point.unix_ms, every_ms: every.as_millis() as u64 };
        if let Err(error) = self.client.record_backup(record).await {
            outcome::warn(self.output, &format!("the metric of the backup's age is not updated: {error}"));
        }
        let printed = print(&restore_point, self.output);
        let pruned = expired.and(target.start_maintenance());
        if !self.args.follow {
            return pruned.and(target.finish_maintenance()).map_err(CliError::from).and(printed);
        }
        // A full disk or a closed pipe must not end the backup.
        let _exit_code = outcome::report(printed, self.output);
        if let Err(error) = pruned {
            outcome::warn(self.output, &format!("old rows are not deleted: {}", error.text));
        }
        tokio::time::sleep_until(next_due).await;
        Ok(Outcome::Done)
    }

    /// Returns the restore point of a moment, with the current settings of its keyspaces.
    async fn describe(&self, copied: &CopiedMoment, target: &OpenBackup) -> Result<RestorePoint, CliError> {
        let CopiedMoment { moment, closed } = copied;
        let client = &self.client;
        let loads = client.loads().await?;
        let auto = loads.auto.clone();
        let loads = largest_loads(loads);
        let status = client.keyspace_status().await?;
        let histories = KeyspaceHistory::of_nodes(&client.histories().await?);
        let mut separators = match crate::keyspaces::separators(client, &moment.map).await {
            Err(Error::Refused { text, .. }) => {
                outcome::warn(self.output, &format!("the separators of partitioned keyspaces are not saved: {text}"));
                BTreeMap::new()
            }
            separators => separators?,
        };
        let mut restore_point = RestorePoint::new(moment.unix_ms, vec![], Some(&access_records::read(client).await?));
        for info in moment.map.keyspaces.iter().filter(|info| info.id != KeyspaceId::SYSTEM) {
            if let Some(moment) = closed.get(&info.id) {
                restore_point
                    .unfinished
                    .push(UnfinishedRestore { keyspace: info.name.clone(), moment: moment.clone() });
                continue;
            }
            let shards = moment.map.shards_of(info.id).map(|shard| {
                let bytes = loads.get(&shard.id).and_then(|load| load.bytes).unwrap_or(0);
                target.entry_of(shard, moment.revisions[&shard.id], bytes)
            });
            restore_point.keyspaces.push(Keyspace {
                name: info.name.clone(),
                replicas: info.replicas,
                auto: auto.contains(&info.id),
                partition_by: separators.remove(&info.id),
                history_ms: histories.get(&info.id).map(|history| history.setting.keep_ms).filter(|ms| *ms > 0),
                quota_bytes: status.quota(info.id).map(|quota| quota.bytes_max),
                etcd: status.etcd.contains(&info.id),
                shards: shards.collect::<Result<_, _>>()?,
            });
        }
        Ok(restore_point)
    }
}

/// Returns the load of the largest replica of each shard.
fn largest_loads(loads: StatusLoads) -> BTreeMap<ShardId, ShardLoad> {
    let mut all = Vec::from_iter(loads.nodes.into_iter().flat_map(|(_, node)| node.shards));
    all.sort_by_key(|load| load.bytes);
    all.into_iter().map(|load| (load.shard, load)).collect()
}

fn print(restore_point: &RestorePoint, output: Output) -> Result<Outcome, CliError> {
    let names: Vec<&str> = restore_point.keyspaces.iter().map(|keyspace| &keyspace.name[..]).collect();
    let left_out = &restore_point.unfinished;
    left_out.iter().for_each(|restore| outcome::warn(output, &restore.left_out()));
    let text = format!("{} can be restored: {}{}", restore_point.time, names.join(", "), unfinished::suffix(left_out));
    let json = json!({
        "time": restore_point.time, "unix_ms": restore_point.unix_ms, "keyspaces": names,
        "left_out": unfinished::names(left_out),
    });
    after_write(&text, print_result(output, &text, &json))
}

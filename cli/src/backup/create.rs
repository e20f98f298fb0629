//! `backup DIR`: copies all shards, finds a consistent moment, and records which part of the copies belongs to it.

#![expect(clippy::disallowed_methods, reason = "reads the clock, and waits between two pages")]

use super::format::{BackupDir, Keyspace, RestorePoint, Shard, Writer};
use super::revocations;
use super::storage::{Lock, StorageError};
use super::unfinished::{self, UnfinishedRestore};
use crate::args::{Backup, Global, Output};
use crate::connection::connect_to_cluster;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use shkv_client::copying::{self, Moment, Page};
use shkv_client::{Client, Error, RefusalCode};
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::map::Map;
use shkv_proto::message::CopyProgress;
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal, stderr};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Time after which a heartbeat has reported the length of a history, and a new etcd keyspace. A backup waits for it,
/// so that it has the settings of the commands that preceded it.
const SETTINGS_REPORTED_AFTER: Duration = Duration::from_millis(700);
/// The number of shards that are copied concurrently is the number of nodes divided by this. With 3, writes keep 90 % of their throughput.
const NODES_PER_COPY: usize = 3;
/// Length of the pause after a page of existing rows, as a multiple of the time that the page took.
const PAUSE_RATIO: u32 = 2;
/// Interval between requests for new changes with `--follow`.
const FOLLOW_EVERY: Duration = Duration::from_secs(2);
/// Pause after an error with `--follow`.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Interval at which a request that is still waiting checks whether a restore has closed a shard.
const CLOSED_CHECK_EVERY: Duration = Duration::from_secs(2);

/// State of a shard's copy in progress.
struct ShardCopy {
    shard: (KeyspaceId, ShardId),
    writer: Writer,
    progress: CopyProgress,
    /// Number of rows that have been read, and the approximate total.
    rows: (u64, u64),
}

impl ShardCopy {
    /// Resumes the newest copy of the shard, or starts a new one.
    fn open(folder: &BackupDir, shard: (KeyspaceId, ShardId), output: Output) -> Result<Self, StorageError> {
        match folder.copy_of(shard.0, shard.1) {
            Ok(Some((writer, page))) => return Ok(Self { shard, writer, progress: page.head.progress, rows: (0, 0) }),
            Ok(None) => {}
            Err(error) => outcome::warn(output, &format!("shard {} is copied again: {}", shard.1, error.text)),
        }
        Self::begin(folder, shard)
    }

    fn begin(folder: &BackupDir, shard: (KeyspaceId, ShardId)) -> Result<Self, StorageError> {
        let writer = folder.begin_copy(shard.0, shard.1, platform::unix_time().as_millis() as u64)?;
        Ok(Self { shard, writer, progress: CopyProgress::default(), rows: (0, 0) })
    }

    /// Copies up to revision `upto`, or up to the current revision if it is `None`.
    async fn copy_until(
        mut self,
        client: Client,
        folder: BackupDir,
        bar: ProgressBar,
        upto: Option<u64>,
    ) -> Result<Self, CliError> {
        loop {
            let began = Instant::now();
            let page = tokio::select! {
                page = client.copy_rows(self.shard, &self.progress) => page,
                error = until_closed(&client, self.shard) => Err(error), // a read can be cancelled
            };
            let page = match page {
                Err(Error::Refused { code: RefusalCode::Forgotten, .. }) if upto.is_none() => {
                    self = Self::begin(&folder, self.shard)?; // the shard no longer has these changes
                    continue;
                }
                page => page?,
            };
            let is_copying = self.progress.copied_before.is_some();
            if page.head.progress != self.progress {
                self.writer.add(&page)?;
            }
            let Page { head, .. } = &page;
            self.rows = (self.rows.0 + head.rows_scanned, head.rows_total.max(self.rows.0 + head.rows_scanned));
            bar.inc(head.rows_scanned);
            if page.reaches(upto.unwrap_or(head.revision)) {
                self.progress = page.head.progress;
                return Ok(self);
            }
            self.progress = page.head.progress;
            if is_copying {
                tokio::time::sleep(began.elapsed() * PAUSE_RATIO).await; // limits the load on the nodes
            }
        }
    }
}

/// Returns an error as soon as a restore has closed the shard. A request to it would otherwise wait for its whole timeout.
async fn until_closed(client: &Client, shard: (KeyspaceId, ShardId)) -> Error {
    loop {
        tokio::time::sleep(CLOSED_CHECK_EVERY).await;
        if let Ok(Some(_)) = client.restore_state(shard).await {
            return Error::Unavailable { text: format!("a backup is being restored into shard {}", shard.1) };
        }
    }
}

/// Finds a moment of all keyspaces except `omitted`. Returns `None` if a restore closes another keyspace first.
async fn find_moment(client: &Client, omitted: &BTreeSet<KeyspaceId>) -> Result<Option<Moment>, Error> {
    let another_closed = async {
        loop {
            tokio::time::sleep(CLOSED_CHECK_EVERY).await;
            let Ok(map) = client.newest_map().await else { continue };
            if is_another_closed(client, &map, omitted).await {
                break;
            }
        }
    };
    tokio::select! {
        moment = client.moment_without(omitted) => moment.map(Some),
        () = another_closed => Ok(None), // a write pause or a hold that is cancelled ends by its timeout
    }
}

/// Returns whether a shard reports that a restore has closed a keyspace that is not in `omitted`.
async fn is_another_closed(client: &Client, map: &Map, omitted: &BTreeSet<KeyspaceId>) -> bool {
    client.closed_keyspaces(map).await.is_ok_and(|closed| closed.keys().any(|keyspace| !omitted.contains(keyspace)))
}

/// Returns whether a failure is explained by a change since `map` was read: a keyspace was dropped, resharded or closed.
async fn is_outdated(client: &Client, map: &Map, omitted: &BTreeSet<KeyspaceId>) -> bool {
    let Ok(newest) = client.newest_map().await else { return false };
    let has_all_shards = copying::shards(map).all(|info| copying::shards(&newest).any(|current| current.id == info.id));
    !has_all_shards || is_another_closed(client, &newest, omitted).await
}

/// A backup that is open for writing.
struct OpenBackup {
    folder: BackupDir,
    copies: Copies,
    /// Whether this run has added a restore point.
    has_restore_point: bool,
    _lock: Lock,
}

impl OpenBackup {
    fn new((folder, lock): (BackupDir, Lock), has_restore_point: bool) -> Self {
        Self { folder, copies: Copies::new(), has_restore_point, _lock: lock }
    }
}

/// Runs the command `backup DIR`.
pub async fn run(global: &Global, args: Backup, path: &Path) -> Result<Outcome, CliError> {
    let client = connect_to_cluster(global).await?;
    let cluster = client.cluster();
    let mut target = Some(OpenBackup::new(BackupDir::create(path, cluster)?, false));
    tokio::time::sleep(SETTINGS_REPORTED_AFTER).await;
    loop {
        let result = match &mut target {
            Some(target) => run_once(&client, target, &args, global.output).await,
            None => match BackupDir::reopen(path, cluster) {
                Ok(backup) => {
                    target = Some(OpenBackup::new(backup, true));
                    continue;
                }
                Err(error) => Err(error.into()),
            },
        };
        let failure = match result {
            Ok(outcome) if !args.follow => return Ok(outcome),
            Ok(_) => continue,
            Err(failure) if !args.follow => return Err(failure),
            Err(failure) => failure,
        };
        match &failure {
            CliError::Client(Error::Unavailable { .. }) => {}
            // Resume from what was written. Lock the directory again, because it may be on a network share that was remounted.
            CliError::Failed(_) | CliError::Unavailable(_)
                if target.as_ref().is_none_or(|target| target.has_restore_point) =>
            {
                target = None;
            }
            _ => return Err(failure),
        }
        outcome::warn(global.output, &format!("the backup is retried: {}", failure.text()));
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Adds a restore point. With `--follow`, copies changes until the next restore point is due.
async fn run_once(
    client: &Client,
    target: &mut OpenBackup,
    args: &Backup,
    output: Output,
) -> Result<Outcome, CliError> {
    let OpenBackup { folder, copies, has_restore_point, .. } = target;
    let restore_point = add_restore_point(client, folder, copies, output).await?;
    *has_restore_point = true;
    if let Some(count) = args.keep {
        folder.keep_newest(count as usize, &restore_point.unfinished)?;
    }
    let names: Vec<&str> = restore_point.keyspaces.iter().map(|keyspace| &keyspace.name[..]).collect();
    let left_out = &restore_point.unfinished;
    left_out.iter().for_each(|restore| outcome::warn(output, &restore.left_out()));
    let text = format!("{} can be restored: {}{}", restore_point.time, names.join(", "), unfinished::suffix(left_out));
    let json = json!({
        "time": restore_point.time, "unix_ms": restore_point.unix_ms, "keyspaces": names,
        "left_out": unfinished::names(left_out),
    });
    let outcome = match after_write(&text, print_result(output, &text, &json)) {
        Err(error) if args.follow => {
            outcome::report(Err(error), output); // a full disk or a closed pipe must not end the backup
            Outcome::Done
        }
        printed => printed?,
    };
    let next_due = Instant::now() + args.every;
    while args.follow && Instant::now() < next_due {
        tokio::time::sleep(FOLLOW_EVERY.min(next_due - Instant::now())).await;
        // Only storage errors are returned. After any other error, the missing changes are copied before the next restore point.
        if let Err(error @ (CliError::Failed(_) | CliError::Unavailable(_))) =
            copy(client, folder, copies, &ProgressBar::hidden(), None).await
        {
            return Err(error);
        }
    }
    Ok(outcome)
}

type Copies = BTreeMap<ShardId, ShardCopy>;

/// Copies everything that is missing, and adds a restore point. Omits keyspaces that are closed for a restore.
async fn add_restore_point(
    client: &Client,
    folder: &BackupDir,
    copies: &mut Copies,
    output: Output,
) -> Result<RestorePoint, CliError> {
    let bar = bar(output);
    loop {
        let map = client.newest_map().await?;
        let closed = match client.closed_keyspaces(&map).await {
            Err(_) if client.newest_map().await?.epoch != map.epoch => continue, // a shard may have been dropped
            closed => closed?,
        };
        let omitted: BTreeSet<KeyspaceId> = closed.keys().copied().collect();
        let shards: Vec<_> = copying::shards(&map).filter(|info| !omitted.contains(&info.keyspace)).collect();
        if shards.is_empty() && !closed.is_empty() {
            // A moment without keyspaces would become the one that `shkv restore` chooses.
            let text = "all keyspaces are closed until a backup is restored into them; finish `shkv restore` first";
            return Err(Error::Unavailable { text: text.into() }.into());
        }
        copies.retain(|shard, _| shards.iter().any(|info| info.id == *shard));
        for info in shards {
            if let Entry::Vacant(entry) = copies.entry(info.id) {
                entry.insert(ShardCopy::open(folder, (info.keyspace, info.id), output)?);
            }
        }
        match copy(client, folder, copies, &bar, None).await {
            Err(_) if is_outdated(client, &map, &omitted).await => continue,
            done => done?,
        }
        let Some(moment) = find_moment(client, &omitted).await? else { continue };
        if !copies.keys().eq(moment.revisions.keys()) {
            continue; // a keyspace was resharded since the map was read
        }
        match copy(client, folder, copies, &bar, Some(&moment.revisions)).await {
            // A shard's change buffer no longer has the missing changes. The next attempt has fewer changes to copy.
            Err(CliError::Client(Error::Refused { code: RefusalCode::Forgotten, .. })) => continue,
            Err(_) if is_outdated(client, &map, &omitted).await => continue,
            done => done?,
        }
        bar.finish_and_clear();
        let keyspaces = finish_copies(client, &moment, &omitted, copies, output).await?;
        let mut restore_point =
            RestorePoint::new(moment.unix_ms, keyspaces, Some(&revocations::records(client).await?));
        for info in &moment.map.keyspaces {
            let restore = |moment: &String| UnfinishedRestore { keyspace: info.name.clone(), moment: moment.clone() };
            restore_point.unfinished.extend(closed.get(&info.id).map(restore));
        }
        folder.add(&restore_point)?;
        return Ok(restore_point);
    }
}

/// Makes the copies durable, and returns the keyspaces of a moment with the pages that belong to it.
async fn finish_copies(
    client: &Client,
    moment: &Moment,
    omitted: &BTreeSet<KeyspaceId>,
    copies: &mut Copies,
    output: Output,
) -> Result<Vec<Keyspace>, CliError> {
    let auto = client.loads().await?.auto;
    let status = client.keyspace_status().await?;
    let histories = shkv_proto::message::KeyspaceHistory::of_nodes(&client.histories().await?);
    let mut separators = match crate::keyspaces::separators(client, &moment.map).await {
        Err(Error::Refused { text, .. }) => {
            outcome::warn(output, &format!("the separators of partitioned keyspaces are not saved: {text}"));
            BTreeMap::new()
        }
        separators => separators?,
    };
    let mut keyspaces = Vec::new();
    for info in moment.map.keyspaces.iter().filter(|info| info.id != KeyspaceId::SYSTEM && !omitted.contains(&info.id))
    {
        let mut shards = Vec::new();
        for shard in moment.map.shards_of(info.id) {
            let Some(shard_copy) = copies.get_mut(&shard.id) else { continue };
            shard_copy.writer.finish()?;
            let (revision, copy) = (moment.revisions[&shard.id], shard_copy.writer.name.clone());
            shards.push(Shard { part: shard.part.clone(), revision, copy, pages: shard_copy.writer.next });
        }
        let (name, replicas, partition_by) = (info.name.clone(), info.replicas, separators.remove(&info.id));
        let history_ms = histories.get(&info.id).map(|history| history.setting.keep_ms).filter(|ms| *ms > 0);
        let quota_bytes = status.quota(info.id).map(|quota| quota.bytes_max);
        let (auto, etcd) = (auto.contains(&info.id), status.etcd.contains(&info.id));
        keyspaces.push(Keyspace { name, replicas, auto, partition_by, history_ms, quota_bytes, etcd, shards });
    }
    Ok(keyspaces)
}

/// Copies each shard up to its revision in `upto`, or up to its current revision.
async fn copy(
    client: &Client,
    folder: &BackupDir,
    copies: &mut Copies,
    bar: &ProgressBar,
    upto: Option<&BTreeMap<ShardId, u64>>,
) -> Result<(), CliError> {
    let (mut tasks, mut result) = (JoinSet::new(), Ok(()));
    let concurrency = client.newest_map().await?.nodes.len().div_ceil(NODES_PER_COPY).max(1);
    let mut remaining = std::mem::take(copies).into_iter();
    loop {
        while result.is_ok()
            && tasks.len() < concurrency
            && let Some((shard, shard_copy)) = remaining.next()
        {
            let revision = upto.and_then(|upto| upto.get(&shard).copied());
            tasks.spawn(boxed(shard_copy.copy_until(client.clone(), folder.clone(), bar.clone(), revision)));
        }
        let Some(joined) = tasks.join_next().await else { break };
        match joined.map_err(|error| CliError::Failed(error.to_string())).flatten() {
            Ok(shard_copy) => {
                copies.insert(shard_copy.shard.1, shard_copy);
                bar.set_length(copies.values().map(|shard_copy| shard_copy.rows.1).sum::<u64>().max(bar.position()));
            }
            // The copy is resumed from its files later.
            Err(failure) => result = Err(failure),
        }
    }
    copies.extend(remaining);
    result
}

fn bar(output: Output) -> ProgressBar {
    match ProgressStyle::with_template("{pos} of {len} rows copied, {per_sec}, {eta} left") {
        Ok(style) if output == Output::Text && stderr().is_terminal() => ProgressBar::new(0).with_style(style),
        _ => ProgressBar::hidden(),
    }
}

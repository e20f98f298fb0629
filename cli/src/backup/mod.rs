//! `backup`, `restore` and `recover`: copies of all rows in files, or in objects of a bucket.

mod access_records;
#[cfg(feature = "s3")]
mod bandwidth;
#[cfg(feature = "s3")]
mod bucket;
mod copy_dir;
mod create;
pub mod etcd_import;
pub mod etcd_source;
mod files;
mod format;
mod open_backup;
mod progress;
pub mod recover;
pub mod restore;
mod storage;
mod unfinished;

use crate::args::{Backup, BackupCommand, Global};
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use format::BackupDir;
use serde_json::json;
use shkv_proto::map::DEFAULT_KEYSPACE;
use std::path::Path;
use storage::StorageError;

/// Rejects a `--keyspace` other than the default, because it would have no effect. For `restore` without `--only`, the parser has already
/// converted it to `--only`.
fn check_keyspace(global: &Global, hint: &str) -> Result<(), CliError> {
    match &global.keyspace[..] {
        DEFAULT_KEYSPACE => Ok(()),
        name => Err(CliError::Usage(format!("--keyspace {name} has no effect here: {hint}"))),
    }
}

/// Runs the command `backup DIR` or `backup verify DIR`.
pub async fn run(global: &Global, args: Backup) -> Result<Outcome, CliError> {
    check_keyspace(global, "a backup contains all keyspaces, and `shkv restore --only` restores some of them")?;
    match (&args.command, args.folder.clone()) {
        (Some(BackupCommand::Verify { folder }), _) => verify(global, folder),
        (None, Some(folder)) => create::run(global, args, &folder).await,
        (None, None) => Err(CliError::Usage("name the directory of the backup".into())),
    }
}

/// Checks all restore points of a backup.
fn verify(global: &Global, path: &Path) -> Result<Outcome, CliError> {
    let folder = BackupDir::open(path)?;
    let _reading = folder.lock_for_reading();
    let restore_points = folder.restore_points()?;
    let Some(newest) = restore_points.last() else {
        let text = format!("{} has no moment that could be restored: the backup was never finished", path.display());
        return Err(CliError::Failed(text));
    };
    // Skip restore points whose pages are all part of a later restore point.
    let rows = folder.check(newest)?;
    for (index, restore_point) in restore_points.iter().enumerate().rev().skip(1) {
        let is_covered = |shard: &format::Shard| {
            restore_points[index + 1..]
                .iter()
                .flat_map(format::RestorePoint::shards)
                .any(|later| later.copy == shard.copy && later.pages >= shard.pages)
        };
        if !restore_point.shards().all(is_covered) {
            let with_rest =
                |error: StorageError| StorageError { text: format!("{}; all later moments can", error.text), ..error };
            folder.check(restore_point).map_err(with_rest)?;
        }
    }
    let text =
        format!("{} moments can be restored, from {} to {}", restore_points.len(), restore_points[0].time, newest.time);
    let times: Vec<&str> = restore_points.iter().map(|restore_point| &restore_point.time[..]).collect();
    let names: Vec<&str> = newest.keyspaces.iter().map(|keyspace| &keyspace.name[..]).collect();
    for restore in &newest.unfinished {
        let text = format!("the newest moment lacks rows of keyspace {}: {}", restore.keyspace, restore.reason());
        outcome::warn(global.output, &text);
    }
    let left_out = unfinished::names(&newest.unfinished);
    let json = json!({ "moments": times, "keyspaces": names, "rows": rows, "left_out": left_out });
    after_write(&text, print_result(global.output, &text, &json))
}

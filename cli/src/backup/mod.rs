//! `backup`, `restore` and `recover`: copies of all rows in files, or in objects of a bucket.

mod access_records;
#[cfg(feature = "s3")]
mod bandwidth;
#[cfg(feature = "s3")]
mod bucket;
mod cache;
mod catalog;
mod copy_dir;
mod create;
pub mod etcd_import;
pub mod etcd_source;
mod files;
mod format;
mod maintenance;
mod open_backup;
mod pages;
mod parallel;
mod progress;
mod reader;
pub mod recover;
pub mod restore;
mod storage;
mod termination;
mod unfinished;

use crate::args::{Backup, BackupCommand, Global};
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use format::BackupDir;
use serde_json::json;
use shkv_proto::map::DEFAULT_KEYSPACE;
use std::path::Path;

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
    let (restore_points, rows) = reader::check_all(&folder)?;
    let newest = restore_points.last().expect("the newest moment was checked");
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

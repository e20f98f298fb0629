//! Arguments of `backup`, `restore` and `recover`.

use chrono::{FixedOffset, Local, LocalResult, NaiveDateTime, TimeZone};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Backup {
    /// Directory, or s3://BUCKET/PATH; created if it is missing. If it contains a backup of the cluster, only newer changes are added
    #[arg(required = true, value_name = "DIR")]
    pub folder: Option<PathBuf>,
    /// Keep running until stopped: copy each change, and add a restorable moment after each interval
    #[arg(long)]
    pub follow: bool,
    /// Time between two restorable moments; without --follow, the interval of your timer. Status warns if one is overdue [default with --follow: 1m]
    #[arg(long, value_name = "TIME", value_parser = super::timeout)]
    pub every: Option<Duration>,
    /// Delete all but the newest moments, and the data that only they need
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: Option<u32>,
    #[command(subcommand)]
    pub command: Option<BackupCommand>,
}

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Check that a backup is complete, and list the moments that can be restored
    Verify {
        /// Its directory, or s3://BUCKET/PATH
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct Restore {
    /// Directory of the backup, or s3://BUCKET/PATH
    #[arg(value_name = "DIR")]
    pub folder: PathBuf,
    /// Restore the newest moment up to this time, such as "2026-04-01 12:00" in local time, or with an offset as `date -Iseconds`
    /// prints it [default: the newest of all]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub at: Option<SystemTime>,
    /// Restore only these keyspaces, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    pub only: Vec<String>,
    /// Restore a single keyspace under this name
    #[arg(long, value_name = "NAME")]
    pub into: Option<String>,
    /// Create that keyspace with the slots of Redis Cluster, and with automatic sharding
    #[arg(long, requires = "into")]
    pub slots: bool,
    /// Delete the rows that an interrupted restore has written, and start over
    #[arg(long)]
    pub start_over: bool,
    /// Confirm that revoked access tokens may work again, because the backup does not list them
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct Recover {
    /// Data directories of all remaining nodes, or directories that contain them; the nodes must be stopped
    #[arg(required = true, value_name = "DATA")]
    pub data: Vec<PathBuf>,
    /// Directory for the backup, or s3://BUCKET/PATH; created if it is missing
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// Skip the confirmation that the remaining data is enough
    #[arg(long)]
    pub yes: bool,
}

/// Parses a time such as `2026-04-01T12:00:00+02:00`, `2026-04-01 12:00` or `2026-04-01`. Without an offset it is local time.
pub(super) fn time(text: &str) -> Result<SystemTime, String> {
    time_in(text, &Local)
}

fn time_in(text: &str, local: &impl TimeZone) -> Result<SystemTime, String> {
    let text = text.trim();
    let invalid =
        || format!("invalid time {text:?}: expected for example \"2026-04-01 12:00\" or 2026-04-01T12:00:00+02:00");
    // Skip the date's 10 characters, because it contains dashes.
    let offset = text.get(10..).and_then(|rest| rest.find(['Z', 'z', '+', '-'])).map_or(text.len(), |at| at + 10);
    let (bare, offset) = text.split_at(offset);
    let bare = bare.trim_end().replace(['T', 't'], " ");
    let local_time = match bare.len() {
        10 => format!("{bare} 00:00:00"),
        16 => format!("{bare}:00"),
        _ => bare,
    };
    let time = NaiveDateTime::parse_from_str(&local_time, "%Y-%m-%d %H:%M:%S%.f").map_err(|_| invalid())?;
    let found = match offset {
        "" => match local.from_local_datetime(&time) {
            LocalResult::Single(at) => at.to_utc(),
            LocalResult::Ambiguous(..) | LocalResult::None => {
                return Err(format!(
                    "{text:?} is skipped or repeated by a change of local time; add the offset from UTC"
                ));
            }
        },
        "Z" | "z" => time.and_utc(),
        offset => {
            let offset = if offset.len() == 3 { format!("{offset}:00") } else { offset.to_owned() };
            let offset: FixedOffset = offset.parse().map_err(|_| invalid())?;
            offset.from_local_datetime(&time).single().ok_or_else(invalid)?.to_utc()
        }
    };
    Ok(found.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_without_an_offset_is_local() {
        let zagreb = FixedOffset::east_opt(7_200).unwrap();
        let noon = Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(1_775_044_800));
        for text in [
            "2026-04-01T14:00:00",
            "2026-04-01 14:00",
            "2026-04-01T12:00:00Z",
            " 2026-04-01t12:00:00.000z ",
            "2026-04-01T14:00:00+02:00",
            "2026-04-01 07:30-0430",
            "2026-04-01T15:00:00+03",
        ] {
            assert_eq!(time_in(text, &zagreb), noon, "{text}");
        }
        assert_eq!(time_in("2026-04-01", &zagreb), noon.map(|noon| noon - Duration::from_secs(14 * 3_600)));
        for text in ["", "noon", "01.04.2026", "2026-04-01T12:00:00+x", "2026-13-01", "2026-04-01T25:00"] {
            assert!(time_in(text, &zagreb).unwrap_err().contains("invalid time"), "{text}");
        }
    }
}

//! Arguments of the commands for keyspaces.

use super::snapshots::history;
use crate::terminal::sizes;
use clap::{Args, Subcommand};
use shkv_proto::limits::{MAP_SHARDS_MAX, REPLICAS_DEFAULT, REPLICAS_MAX, SHARDS_DEFAULT};
use shkv_proto::partition::Separator;
use std::time::Duration;

/// Smallest quota. A smaller one is probably a number without its unit.
const QUOTA_BYTES_MIN: u64 = 1 << 20;

#[derive(Debug, Subcommand)]
pub enum KeyspaceCommand {
    /// Create a keyspace, partitioned by hash, or with --split by key ranges
    Create(CreateKeyspace),
    /// Change the shards of a keyspace while it is in use
    Reshard(ReshardKeyspace),
    /// Set how long a keyspace keeps its history, for --as-of and for watches
    History(HistoryLength),
    /// Limit the bytes of a keyspace; above them, it refuses writes that add data
    Quota(KeyspaceQuota),
    /// Drop a keyspace and all its rows
    Drop(DropKeyspace),
    /// List the keyspaces
    List,
}

#[derive(Debug, Args)]
pub struct CreateKeyspace {
    /// Name of the keyspace
    pub name: String,
    /// Number of shards; `auto` starts with 8, and lets the cluster adjust the number
    #[arg(long, default_value_t = ShardCount::Of(SHARDS_DEFAULT), value_parser = count, value_name = "COUNT")]
    pub shards: ShardCount,
    /// Partition by key ranges, with boundaries at these keys, separated by commas. Scans then read fewer shards, but neighbouring
    /// keys are written to the same shard
    #[arg(long, value_delimiter = ',', conflicts_with = "shards", value_name = "KEYS")]
    pub split: Vec<String>,
    /// Keep keys in one shard if they are equal up to the first occurrence of this separator, such as `/`. Shards are split
    /// automatically between these partitions
    #[arg(long, conflicts_with = "shards", value_parser = separator, value_name = "SEPARATOR")]
    pub partition_by: Option<Separator>,
    /// Hash the keys to the slots of Redis Cluster
    #[arg(long, conflicts_with_all = ["split", "partition_by"])]
    pub slots: bool,
    /// Replicas of each shard
    #[arg(long, default_value_t = REPLICAS_DEFAULT, value_parser = clap::value_parser!(u32).range(1..=i64::from(REPLICAS_MAX)))]
    pub replicas: u32,
    /// Keep earlier rows and changes for this time, such as 10m, for --as-of and for watches
    #[arg(long, value_name = "TIME", value_parser = history)]
    pub history: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct HistoryLength {
    /// Name of the keyspace
    pub name: String,
    /// Length of the history from now on: 1s to 30d, or off
    #[arg(value_name = "TIME", value_parser = history)]
    pub length: Duration,
    /// Confirm that a shorter history deletes earlier rows
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct KeyspaceQuota {
    /// Name of the keyspace
    pub name: String,
    /// The limit for one replica of all its shards, such as 8GiB, or off
    #[arg(value_name = "SIZE", value_parser = quota)]
    pub bytes_max: u64,
}

/// Parses a quota; 0 means none.
fn quota(text: &str) -> Result<u64, String> {
    if text.eq_ignore_ascii_case("off") {
        return Ok(0);
    }
    match sizes::parse(text)? {
        QUOTA_BYTES_MIN.. => sizes::parse(text),
        _ => Err(format!("expected at least {}, or off", sizes::show(QUOTA_BYTES_MIN))),
    }
}

/// Number of shards of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShardCount {
    /// Chosen by the cluster, and adjusted to size and load.
    Auto,
    /// A fixed number.
    Of(u32),
}

impl std::fmt::Display for ShardCount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Of(count) => count.fmt(f),
        }
    }
}

fn separator(text: &str) -> Result<Separator, String> {
    Separator::try_from(text.to_owned())
}

fn count(text: &str) -> Result<ShardCount, String> {
    match text.parse::<u32>() {
        _ if text.eq_ignore_ascii_case("auto") => Ok(ShardCount::Auto),
        Ok(count) if (1..=MAP_SHARDS_MAX as u32).contains(&count) => Ok(ShardCount::Of(count)),
        _ => Err(format!("expected 1 to {MAP_SHARDS_MAX}, or auto")),
    }
}

#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("what").required(true)))]
#[command(override_usage = "shkv keyspace reshard NAME --shards N|--split KEYS|--merge|--stop")]
pub struct ReshardKeyspace {
    /// Name of the keyspace
    pub name: String,
    /// New number of shards; `auto` lets the cluster choose and adjust it. With a number, a keyspace that was created with
    /// --partition-by gets boundaries that divide its rows evenly
    #[arg(long, group = "what", value_parser = count, value_name = "COUNT")]
    pub shards: Option<ShardCount>,
    /// Add boundaries between shards at these keys, separated by commas
    #[arg(long, group = "what", value_delimiter = ',', value_name = "KEYS")]
    pub split: Vec<String>,
    /// Merge all shards into one
    #[arg(long, group = "what")]
    pub merge: bool,
    /// Stop a reshard that is in progress; possible until the new shards serve
    #[arg(long, group = "what")]
    pub stop: bool,
    /// Only print what would be done
    #[arg(long, conflicts_with = "stop")]
    pub dry_run: bool,
    /// Do not wait until the new shards serve
    #[arg(long)]
    pub no_wait: bool,
    /// Confirm that the reshard ends the history and the snapshots of the keyspace
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct DropKeyspace {
    /// Name of the keyspace
    pub name: String,
    /// Confirm that its rows are deleted; required
    #[arg(long, required = true)]
    pub yes: bool,
    /// Drop it also if shards have lost their quorum for good. Copies that are only cut off keep acknowledging writes, which are lost
    #[arg(long)]
    pub without_quorum: bool,
}

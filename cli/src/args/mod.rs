//! Definition of the command line: commands, options, and the text of their help. Pure, except that it reads the process's arguments.

mod access;
mod backup;
mod cluster;
mod dialects;
mod keyspaces;
mod line;
mod migrate;
mod rows;
mod servers;
mod snapshots;
mod summary;

pub use access::{AccessCommand, NewAccess, Security};
pub use backup::{Backup, BackupCommand, Recover, Restore};
pub use cluster::{ClusterCommand, Leaders, LeadersMode, Level, Reads, ReadsMode, Status};
pub use dialects::Dialects;
pub use keyspaces::{HistoryLength, KeyspaceCommand, KeyspaceQuota, ReshardKeyspace, ShardCount};
pub use line::{command, parse_line};
pub use migrate::{CopyOptions, CutOver, Migrate, OtherServer};
pub use rows::*;
pub use servers::*;
pub use snapshots::{Moment, Snapshot};
pub use summary::summary;

use crate::terminal::outcome;
use clap::error::ErrorKind;
use clap::{Args, Parser, Subcommand, ValueEnum};
use shkv_client::Token;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// Maximum number of nodes that `up` starts on one machine, and that one command adds or removes.
const NODES_MAX: i64 = 1_000;
/// Help heading of the options for connecting to a cluster.
const CONNECTION: &str = "Connection";
/// Help heading of the options that require or provide credentials.
const SECURITY: &str = "Security";

/// A sharded, replicated, durable, ordered key-value store.
///
/// Rows are stored in shards. Each shard has replicas on several nodes, one of which leads and takes the writes. Clients get the
/// locations of the shards from a balancer. `shkv up` starts all of this on one machine.
#[derive(Debug, Parser)]
#[command(name = "shkv", version = env!("SHKV_BUILD"), after_help = outcome::EXIT_CODES)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// Options of all commands. [`line::command`] hides them from the help of the commands that do not use them.
#[derive(Debug, Clone, Args)]
pub struct Global {
    /// Addresses of balancers or nodes, separated by commas
    #[arg(long, env = "SHKV_ADDR", default_value = "127.0.0.1:7400", global = true, value_delimiter = ',', value_parser = address)]
    #[arg(value_name = "HOST:PORT", help_heading = CONNECTION)]
    pub addr: Vec<String>,
    /// Keyspace to use
    #[arg(long, default_value = "default", global = true, value_name = "NAME", display_order = 100)]
    pub keyspace: String,
    /// How fresh a read must be
    #[arg(long, default_value = "linearizable", global = true, value_name = "LEVEL", display_order = 101)]
    pub consistency: Consistency,
    /// Token from the JSON output of an earlier call; causal reads see at least what that call has seen
    #[arg(long, global = true, display_order = 102)]
    pub token: Option<Token>,
    /// Timeout of each call
    #[arg(long, default_value = "5s", global = true, value_parser = timeout, value_name = "TIME", help_heading = CONNECTION)]
    pub timeout: Duration,
    /// Output format
    #[arg(
        id = "output",
        long = "output",
        default_value = "text",
        global = true,
        value_name = "FORMAT",
        display_order = 103
    )]
    pub output_option: OutputOption,
    /// The format of results and messages, which follows from `output_option`.
    #[arg(skip = Output::Text)]
    pub output: Output,
    /// Send every request through the balancer, never directly to a node
    #[arg(long, global = true, help_heading = CONNECTION)]
    pub through_balancer: bool,
    /// File with the secret of a closed cluster, as `shkv secret` prints it [env: SHKV_SECRET_FILE, or SHKV_SECRET with the secret itself]
    #[arg(long, global = true, value_name = "FILE", help_heading = SECURITY)]
    pub secret_file: Option<PathBuf>,
    /// File with an access token for a closed cluster [env: SHKV_ACCESS_TOKEN_FILE, or SHKV_ACCESS_TOKEN with the token itself]
    /// [default: ~/.config/shkv/access-token, if it exists]
    #[arg(long, global = true, value_name = "FILE", help_heading = SECURITY, conflicts_with = "secret_file")]
    pub access_token_file: Option<PathBuf>,
    /// Whether the command was entered at the prompt, where every result ends with a newline.
    #[arg(skip)]
    pub in_prompt: bool,
}

/// Format of the output that all commands have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    Text,
    Json,
    Jsonl,
}

impl From<OutputOption> for Output {
    fn from(option: OutputOption) -> Self {
        match option {
            OutputOption::Text | OutputOption::Csv => Self::Text,
            OutputOption::Json => Self::Json,
            OutputOption::Jsonl => Self::Jsonl,
        }
    }
}

/// The values of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OutputOption {
    /// A listing for people, without times to live
    Text,
    /// One object; errors too, on standard error
    Json,
    /// One object per line: the export that `load` reads
    Jsonl,
    /// Only for `range`: a table for spreadsheets, which `load` reads, too
    Csv,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Consistency {
    /// Sees every write acknowledged before the read
    Linearizable,
    /// From any replica that has caught up with --token
    Causal,
    /// From any replica, which may be behind
    Eventual,
}

impl From<Consistency> for shkv_client::Consistency {
    fn from(option: Consistency) -> Self {
        match option {
            Consistency::Linearizable => Self::Linearizable,
            Consistency::Causal => Self::Causal,
            Consistency::Eventual => Self::Eventual,
        }
    }
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a whole cluster on this machine
    Up(Up),
    /// Start one node
    Node(Node),
    /// Start one balancer
    Balancer(Balancer),
    /// Start one member of a cluster on several machines: a node and a balancer in one process
    Serve(Serve),
    /// Write one row
    #[command(alias = "set")]
    Put(Put),
    /// Read one row or several
    Get(Get),
    /// Delete one row, or all rows with a prefix or in a range
    #[command(alias = "delete")]
    Del(Del),
    /// Add to a counter and print the sum
    Incr(Incr),
    /// Append to a value
    Append(Append),
    /// Set or remove the time to live of a row
    Expire(Expire),
    /// Run a command while holding a lock, and exit with its code
    Lock(Lock),
    /// Check, read and write several rows atomically, with operations as JSON on standard input
    #[command(after_help = TXN_HELP)]
    Txn(Once),
    /// Read rows in key order
    #[command(aliases = ["scan", "ls"])]
    Range(Range),
    /// Count rows
    Count(Count),
    /// Keep the rows of this moment, and print an id by which they are read
    Snapshot(Snapshot),
    /// Print changes of rows in a range, until it is stopped
    Watch(Watch),
    /// Load the rows of a file, of Redis or etcd, or a dump of etcd or Consul
    #[command(visible_alias = "import")]
    Load(Load),
    /// Move a running Redis to this cluster, compare the two, or move to Redis or etcd
    #[command(subcommand)]
    Migrate(Migrate),
    /// Copy all keyspaces to a directory or bucket, as of one moment
    Backup(Backup),
    /// Restore the rows of a backup in empty keyspaces
    Restore(Restore),
    /// Create a backup from the remaining nodes after a majority is permanently lost
    Recover(Recover),
    /// Show problems, nodes, shards, leaders, and changes in progress
    Status(Status),
    /// Show rates, latencies and the busiest shards, updated every few seconds
    Top(Top),
    /// Show the nodes
    Nodes,
    /// Show the shards
    Shards,
    /// Create, drop, list and reshard keyspaces; set their history and quota
    #[command(subcommand)]
    Keyspace(KeyspaceCommand),
    /// Print a new secret; a cluster that uses it requires the secret or an access token
    ///
    /// Write it to a file, which is then readable only by you, and start all members with it: `shkv secret > cluster.secret`, `shkv serve
    /// --secret-file cluster.secret …`. Clients use access tokens: `shkv access create`.
    Secret,
    /// Create, list and revoke access tokens of a closed cluster
    #[command(subcommand)]
    Access(AccessCommand),
    /// Show or set the cluster's feature level, read mode and placement of leaders
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Add nodes, if the balancer can start them
    Add(Add),
    /// Move the data off nodes, then remove them from the cluster
    Rm(Rm),
    /// Move all data off a node, or use it again with --undo
    Drain(Drain),
    /// Make the replica on a node the leader of its shard
    Transfer(Transfer),
    /// Check that a balancer or node responds; `shkv status` shows the state of the cluster
    Ping(Ping),
    /// Compare methods of consistent hashing: how evenly they distribute requests, and how many move
    Hashing(Hashing),
    /// Open a prompt for commands, as `shkv` without arguments does in a terminal
    Prompt,
    /// Print a completion script for a shell
    Completion(Completion),
    /// Write the manual pages of all commands
    #[command(hide = true)]
    Man(Man),
}

impl Command {
    /// Returns whether the command has a short result, and waits for nothing but the cluster.
    pub fn only_waits_for_cluster(&self) -> bool {
        match self {
            Self::Put(Put { value, .. }) | Self::Append(Append { value, .. }) => value != "-",
            Self::Get(_) | Self::Del(_) | Self::Incr(_) | Self::Expire(_) | Self::Count(_) => true,
            Self::Nodes | Self::Shards | Self::Transfer(_) | Self::Ping(_) | Self::Access(_) | Self::Cluster(_) => true,
            _ => false,
        }
    }

    /// Returns whether the command serves until it is stopped.
    pub fn serves(&self) -> bool {
        matches!(self, Self::Up(_) | Self::Node(_) | Self::Balancer(_) | Self::Serve(_))
    }

    /// Returns the memory of the command's balancer, if it has one and the memory is set.
    pub fn balancer_memory_bytes(&self) -> Option<usize> {
        match self {
            Self::Up(args) => args.healing.balancer_memory_bytes,
            Self::Balancer(args) => args.healing.balancer_memory_bytes,
            Self::Serve(args) => args.healing.balancer_memory_bytes,
            _ => None,
        }
    }
}

/// Arguments of `top`.
#[derive(Debug, Args)]
pub struct Top {
    /// Time between two updates
    #[arg(long, default_value = "2s", value_name = "TIME", value_parser = timeout)]
    pub every: Duration,
    /// Exit after this many updates
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub count: Option<u32>,
}

/// Arguments of `ping`.
#[derive(Debug, Args)]
pub struct Ping {
    /// Ping the balancer or node of this machine or container at the default ports, on the host in SOCKET_ADDRESS and on 127.0.0.1
    #[arg(long)]
    pub local: bool,
    /// Ping the server of this Linux container, whichever addresses and secret it has
    #[arg(long, conflicts_with = "local")]
    pub container: bool,
}

#[derive(Debug, Args)]
pub struct Add {
    /// Number of nodes [default: as many as are named, or 1]; those without a name get a random one
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=NODES_MAX))]
    pub n: Option<u32>,
    /// Names of the new nodes
    pub names: Vec<String>,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Args)]
pub struct Rm {
    /// Number of nodes [default: as many as are named]; the rest are chosen by fewest replicas
    #[arg(long, required_unless_present = "names", value_parser = clap::value_parser!(u32).range(1..=NODES_MAX))]
    pub n: Option<u32>,
    /// Names or ids of nodes
    pub names: Vec<String>,
    /// Remove the nodes even if no other node can take their replicas, which leaves shards with too few
    #[arg(long)]
    pub fewer_copies: bool,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Args)]
pub struct Drain {
    /// Name or id of the node
    pub node: String,
    /// Use the node again
    #[arg(long, conflicts_with = "fewer_copies")]
    pub undo: bool,
    /// Also delete replicas that no other node can take; without this option they stay, and only leadership moves
    #[arg(long)]
    pub fewer_copies: bool,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Args)]
pub struct Transfer {
    /// Number of the shard
    pub shard: u32,
    /// Name or id of the node
    pub node: String,
}

#[derive(Debug, Args)]
pub struct Hashing {
    /// Number of requests
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub requests: u64,
}

/// Maximum time to wait until a change is complete.
#[derive(Debug, Clone, Args)]
pub struct Wait {
    /// How long to wait until the change is complete; with 0s it is only started
    #[arg(long, default_value = "2m", value_name = "TIME", value_parser = humantime::parse_duration)]
    pub wait: Duration,
}

#[derive(Debug, Args)]
pub struct Completion {
    /// Shell
    pub shell: clap_complete::Shell,
}

#[derive(Debug, Args)]
pub struct Man {
    /// Directory; created if it is missing
    #[arg(value_name = "DIR")]
    pub folder: PathBuf,
}

/// Parses an address, which may have the form of an HTTP URL.
fn address(text: &str) -> Result<String, String> {
    let text = text.trim();
    if text.starts_with("https://") {
        return Err("TLS is not supported; expected host:port, for example 127.0.0.1:7400".into());
    }
    let bare = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    match bare.rsplit_once(':') {
        _ if bare.contains('/') => Err("expected host:port without a path, for example 127.0.0.1:7400".into()),
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(bare.to_owned()),
        None if !bare.is_empty() => Err(format!("the port is missing; expected for example {bare}:7400")),
        _ => Err("expected host:port, for example 127.0.0.1:7400".into()),
    }
}

fn timeout(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| format!("{error}; expected for example 500ms or 5s"))?;
    if time.is_zero() { Err("expected more than 0s".into()) } else { Ok(time) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn address_parses_common_notations() {
        for text in ["db:7400", "http://db:7400", "http://db:7400/", " db:7400 ", "db:7400/"] {
            assert_eq!(address(text).as_deref(), Ok("db:7400"));
        }
        assert_eq!(address("[::1]:7400").as_deref(), Ok("[::1]:7400"));
        for (text, expected) in [
            ("db", "db:7400"),
            ("https://db:1", "TLS"),
            ("db:7400/v1", "path"),
            ("", "host:port"),
            ("db:", "host:port"),
        ] {
            assert!(address(text).unwrap_err().contains(expected), "{text}");
        }
    }

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split(' '))
    }

    #[test]
    fn command_line_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn global_options_parse_before_and_after_command() {
        for line in ["shkv --output json --addr a:1,b:2 get k", "shkv get k --addr a:1,b:2 --output json"] {
            let cli = parse(line).unwrap();
            assert_eq!(
                (cli.global.output_option, cli.global.addr),
                (OutputOption::Json, vec!["a:1".into(), "b:2".into()])
            );
        }
    }

    #[test]
    fn range_parses_bounds_and_options() {
        let Command::Range(range) = parse("shkv range a z --reverse --limit 5 --keys-only").unwrap().command else {
            panic!("not a range")
        };
        assert_eq!((range.bounds.start.unwrap(), range.bounds.end.unwrap()), ("a".into(), "z".into()));
        assert!(range.reverse && range.keys_only && range.limit == Some(5));
    }

    #[test]
    fn del_takes_a_key_or_a_range() {
        let del = |line| match parse(line).unwrap().command {
            Command::Del(del) => del,
            other => panic!("not del: {other:?}"),
        };
        assert_eq!(del("shkv del k --if-present").keys, ["k"]);
        let many = del("shkv del --start a --end c --prefix b --dry-run").many;
        assert_eq!((many.start, many.end, many.prefix), (Some("a".into()), Some("c".into()), Some("b".into())));
        assert!(del("shkv del --all").many.all);
    }

    #[test]
    fn up_parses_sizes_and_durations() {
        let cli = parse("shkv up --nodes 5 --table-bytes 64MiB --spawn process --timeout 250ms").unwrap();
        assert_eq!(cli.global.timeout, Duration::from_millis(250));
        let Command::Up(up) = cli.command else { panic!("not up") };
        assert_eq!((up.nodes, up.tuning.table_bytes, up.spawn), (Some(5), Some(64 << 20), Spawn::Process));
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        let lines = [
            "shkv",
            "shkv get",
            "shkv put k",
            "shkv put k v --if-absent --if-present",
            "shkv del k --if-version 1 --if-value v",
            "shkv del",
            "shkv del --dry-run",
            "shkv del k --start a",
            "shkv del --start a --if-present",
            "shkv del --all --prefix a",
            "shkv put k v --if-version new",
            "shkv get k --timeout 0s",
            "shkv get k --timeout soon",
            "shkv up --nodes 0",
            "shkv get k --consistency maybe",
            "shkv get k --token 12",
            "shkv get k --addr nowhere",
            "shkv get k --addr a:1,,b:2",
            "shkv balancer --spawn process",
            "shkv balancer --expect 3",
            "shkv serve --data d",
            "shkv rm",
            "shkv add --n 0",
            "shkv node --data d --capacity 0",
            "shkv fly",
        ];
        for line in lines {
            let error = parse(line).unwrap_err();
            assert_eq!(error.exit_code(), i32::from(outcome::EXIT_REFUSED), "{line}");
        }
    }
}

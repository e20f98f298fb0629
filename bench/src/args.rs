//! The command line of `shkv-bench`. Pure.

use crate::peer::{self, Peer};
use crate::plan::Plan;
use crate::store::Target;
use crate::suite::Systems;
use crate::values::{ValueKind, Values};
use crate::workload::{KeyDistribution, Mix, Workload};
use clap::{Parser, ValueEnum};
use std::path::PathBuf;
use std::time::Duration;

/// Measures the speed of a shkv cluster.
#[derive(Clone, Debug, Parser)]
#[command(name = "shkv-bench", version)]
pub struct Args {
    /// What to measure
    pub mode: Mode,
    /// Addresses of balancers or nodes, separated by commas
    #[arg(long, env = "SHKV_ADDR", default_value = "127.0.0.1:7400", value_delimiter = ',')]
    pub addr: Vec<String>,
    /// Keyspace to use
    #[arg(long, default_value = "default")]
    pub keyspace: String,
    /// Number of groups of tasks
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub conns: u32,
    /// Number of clients that the groups share, at most `--conns`. Each client has its own connection to every server. With several
    /// numbers, such as 1,5, shkv is measured with each of them [default: 1 for shkv, one per group for Redis]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub clients: Vec<u32>,
    /// Tasks in each group; each task has one request in flight
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub depth: u32,
    /// Number of keys that exist at the start
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: u64,
    /// Distribution of the chosen keys [default: uniform, or as defined by YCSB]
    #[arg(long)]
    pub keys_chosen: Option<KeyDistribution>,
    /// Operations per second, started at fixed times, even if earlier ones have not ended [default: each task starts an operation when
    /// its last one has ended]
    #[arg(long, value_parser = rate)]
    pub rate: Option<f64>,
    /// Number of rows per operation in the modes `scan` and `batch`
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub scan_rows: u32,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 100)]
    pub value_bytes: usize,
    /// What values consist of; they differ from row to row
    #[arg(long, default_value = "text")]
    pub values: ValueKind,
    /// Time to live of the rows that are written, in seconds
    #[arg(long, value_parser = seconds)]
    pub ttl_secs: Option<f64>,
    /// Write only rows that exist, so that each write reads its row; missing keys are loaded first. Only for shkv
    #[arg(long, conflicts_with_all = ["peer", "http"])]
    pub if_present: bool,
    /// Seconds to measure
    #[arg(long, default_value_t = 4.0, value_parser = seconds)]
    pub secs: f64,
    /// Seconds to warm up before the measurement
    #[arg(long, default_value_t = 1.0, value_parser = seconds)]
    pub warmup_secs: f64,
    /// Consistency of reads
    #[arg(long, default_value = "linearizable")]
    pub consistency: Consistency,
    /// Number of leaders that `failover` kills
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub kills: u32,
    /// Fraction of reads in `mixed`
    #[arg(long, default_value_t = 0.5, value_parser = ratio)]
    pub read_ratio: f64,
    /// Send all requests through a balancer instead of to the nodes
    #[arg(long)]
    pub through_balancer: bool,
    /// Number of threads of the client
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub threads: u32,
    /// Also measure another system: redis://HOST:PORT or valkey://HOST:PORT, or several servers that share the keys, separated by commas.
    /// ?wait=1 adds a WAIT after the puts of each pipeline, ?waitaof=1 a WAITAOF 1 1, and ?conns=3 sets the number of clients. If built with
    /// the feature `etcd`, also etcd://HOST:PORT,HOST:PORT
    #[arg(long, visible_alias = "target", value_parser = peer::parse)]
    pub peer: Vec<Peer>,
    /// HTTP listener of a balancer: also measure its /v1/kv or, with `analysis`, its /home; required by `web`
    #[arg(long)]
    pub http: Option<String>,
    /// With `watch` and --http: number of idle watches
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub watchers: u32,
    /// With `analysis` and `web`: also measure the database of --http. It is configured again and LOSES ALL ITS DATA
    #[arg(long, requires = "http")]
    pub database: bool,
    /// With `web`: static file on a web server of this machine to compare with, as http://HOST:PORT/PATH
    #[arg(long, requires = "http")]
    pub file: Option<String>,
    /// Number of rounds, in each of which all systems are measured in turn; the median is the result [default: 1, for `web` 5]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub rounds: Option<u32>,
    /// Number of requests in each analysis
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub requests: u64,
    /// Write a report with tables and charts to this HTML file
    #[arg(long)]
    pub report: Option<PathBuf>,
    /// Output format
    #[arg(long, default_value = "text")]
    pub output: Output,
}

/// The measurements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Only writes
    Put,
    /// Only reads; missing keys are loaded first
    Get,
    /// Only atomic reads of --scan-rows rows by their keys
    GetMany,
    /// Reads and writes
    Mixed,
    /// Only scans of several rows
    Scan,
    /// Only atomic writes of several rows
    Batch,
    /// Only increments of one counter
    Incr,
    /// YCSB A: half reads, half updates, zipfian
    YcsbA,
    /// YCSB B: 95 % reads, the rest updates, zipfian
    YcsbB,
    /// YCSB C: only reads, zipfian
    YcsbC,
    /// YCSB D: 95 % reads of the latest keys, the rest inserts
    YcsbD,
    /// YCSB E: 95 % scans of 1 to 100 rows, the rest inserts
    YcsbE,
    /// YCSB F: half reads, half reads followed by an update
    YcsbF,
    /// Kills leaders sequentially, and measures the time until the next acknowledged write; the nodes must be processes of this machine
    /// that are restarted, as with `shkv up --spawn process`
    Failover,
    /// Puts, alternating with transactions of two puts in two shards
    Txn,
    /// The calls of kube-apiserver, against each --peer etcd://…, which may be a listener of shkv
    #[cfg(feature = "etcd")]
    Kubernetes,
    /// Puts, gets, scans and YCSB A to F sequentially, directly and through a balancer
    Suite,
    /// Time until a watch returns a put, with puts at --rate [default: 10,000 per second]; with --http also the cost of idle watches
    Watch,
    /// Gets of rows over HTTP and, with --database, writes, alternating with gets of a static file
    Web,
    /// How evenly hash functions distribute requests over servers, and how many move when one is removed; with --http also for a running
    /// cluster
    Analysis,
    /// Measures nothing, and prints the rows of --keys for `shkv load -`
    Rows,
}

/// The consistency of reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Consistency {
    /// Returns the effect of every acknowledged write
    Linearizable,
    /// Returns at least the state that the client has seen
    Causal,
    /// Returns the current state of any replica, which may be old
    Eventual,
}

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Text
    Text,
    /// Table with all figures
    Table,
    /// JSON object on the last line
    Json,
}

impl From<Consistency> for shkv_client::Consistency {
    fn from(asked: Consistency) -> Self {
        match asked {
            Consistency::Linearizable => Self::Linearizable,
            Consistency::Causal => Self::Causal,
            Consistency::Eventual => Self::Eventual,
        }
    }
}

/// Maximum duration, in seconds.
const SECS_MAX: f64 = 86_400.0;
/// Maximum rate, in operations per second.
const RATE_MAX: f64 = 10_000_000.0;

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(secs) if (0.0..=SECS_MAX).contains(&secs) => Ok(secs),
        _ => Err(format!("a number from 0 to {SECS_MAX}")),
    }
}

fn ratio(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok(ratio),
        _ => Err("a number from 0 to 1".into()),
    }
}

fn rate(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(rate) if (1.0..=RATE_MAX).contains(&rate) => Ok(rate),
        _ => Err(format!("a number from 1 to {RATE_MAX}")),
    }
}

impl Args {
    fn workload(&self) -> Workload {
        let plain = |mix| Workload {
            mix,
            distribution: KeyDistribution::Uniform,
            keys: self.keys,
            scan_rows: self.scan_rows,
            scan_whole: true,
        };
        let none = Mix::default();
        let ycsb = |letter| Workload::ycsb(letter, self.keys).unwrap_or_else(|| plain(none));
        let workload = match self.mode {
            Mode::Put | Mode::Watch | Mode::Failover | Mode::Txn | Mode::Suite | Mode::Rows | Mode::Analysis => {
                plain(Mix { put: 1.0, ..none })
            }
            #[cfg(feature = "etcd")]
            Mode::Kubernetes => plain(Mix { put: 1.0, ..none }),
            Mode::Get | Mode::Web => plain(Mix { get: 1.0, ..none }),
            Mode::Mixed => plain(Mix { get: self.read_ratio, put: 1.0 - self.read_ratio, ..none }),
            Mode::GetMany => plain(Mix { get_many: 1.0, ..none }),
            Mode::Scan => plain(Mix { scan: 1.0, ..none }),
            Mode::Batch => plain(Mix { batch: 1.0, ..none }),
            Mode::Incr => plain(Mix { incr: 1.0, ..none }),
            Mode::YcsbA => ycsb('a'),
            Mode::YcsbB => ycsb('b'),
            Mode::YcsbC => ycsb('c'),
            Mode::YcsbD => ycsb('d'),
            Mode::YcsbE => ycsb('e'),
            Mode::YcsbF => ycsb('f'),
        };
        Workload { distribution: self.keys_chosen.unwrap_or(workload.distribution), ..workload }
    }

    /// Returns the parameters of the run.
    pub fn plan(&self) -> Plan {
        Plan {
            conns: self.conns,
            clients: self.clients.first().copied().unwrap_or(1).min(self.conns),
            peer_clients: self.clients.first().copied().unwrap_or(self.conns).min(self.conns),
            depth: self.depth,
            workload: self.workload(),
            rate: self.rate,
            values: Values::new(self.values, self.value_bytes, self.keys),
            load: true,
            warmup: Duration::from_secs_f64(self.warmup_secs),
            duration: Duration::from_secs_f64(self.secs),
        }
    }

    /// Returns the systems to measure.
    pub fn systems(&self) -> Systems {
        let target = Target {
            addrs: self.addr.clone(),
            keyspace: self.keyspace.clone(),
            consistency: self.consistency.into(),
            through_balancer: self.through_balancer,
            ttl: self.ttl_secs.map(Duration::from_secs_f64),
            if_present: self.if_present,
        };
        Systems {
            target,
            more_clients: self.clients.iter().skip(1).copied().collect(),
            http: self.http.clone(),
            peers: self.peer.clone(),
            rounds: self.rounds.unwrap_or(1),
        }
    }
}

//! A node: stores replicas of shards. The balancer decides where replicas are placed.
//!
//! ```text
//! socket ─► session ─► owner (one replica per shard) ─► log writer (one fdatasync for all shards)
//!              │            │  ▲                              │
//!              │ reads      │  └──────────────────────────────┘
//!              ▼            ▼ applies
//!    replica_view: active memtable ─► sealed memtable ─► flusher ─► redb
//! ```

mod admission;
mod announcements;
mod by_shard;
mod capacity;
mod clock;
mod contacts;
mod copies;
pub mod disk;
mod floor;
mod level;
pub mod log;
mod machine;
#[doc(hidden)]
pub mod offline;
mod optimisation;
mod owner;
mod peer_clocks;
mod peers;
mod read_mode;
mod reads;
mod replica;
mod replica_view;
mod reply;
mod request_stats;
mod reshard;
mod room;
mod round_trips;
mod rows;
mod server;
mod service;
mod shared;
mod snapshot_queues;
mod snapshots;
mod targets;
mod testing;
mod thread_timer;
mod txn;
mod write_pause;
mod yielding;

// Only the benchmarks use it. As a dev-dependency it could not be optional, and each test run would compile it.
#[cfg(feature = "bench")]
use criterion as _;

pub use disk::identity::DataDirInfo;
pub use server::Node;
#[doc(hidden)]
pub use testing::bench_parts;
#[cfg(debug_assertions)]
pub use testing::inspect;
pub use testing::txn_points::{Step, Steps};

use shkv_net::access::Keyring;
use shkv_proto::ClusterId;
use shkv_proto::limits::CAPACITY_DEFAULT;
use std::path::PathBuf;
use std::sync::Arc;

/// Configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's name, such as `Server0`. Stored in the data directory at the first start and checked at later ones.
    pub name: String,
    /// The data directory; created if missing.
    pub data: PathBuf,
    /// `host:port` to listen on; port 0 selects a free port.
    pub listen: String,
    /// Balancers to register with, as `host:port`. If empty, the node waits until a balancer connects to it.
    pub join: Vec<String>,
    /// `host:port` at which other members reach the node; `None` advertises the address that it listens on.
    pub advertise: Option<String>,
    /// `host:port` at which clients outside the members' network reach the node, if it differs.
    pub advertise_outside: Option<String>,
    /// Failure domain, such as a rack or a zone. Empty if unspecified.
    pub domain: String,
    /// Relative capacity for placement; the default is [`CAPACITY_DEFAULT`].
    pub capacity: u32,
    /// The provisioner's name for this node; empty if the node was started manually.
    pub instance: String,
    /// Memory, disk and thread budgets.
    pub tuning: Tuning,
    /// Whether all entries are sent through raft-rs. By default, entries for followers that are up to date take the cheaper fast path in
    /// `replica/fast_path.rs`. Nodes with and without this option can be in one cluster.
    pub raft_only: bool,
    /// Points at which a test stops a transaction; unused in production.
    pub steps: Steps,
    /// The secrets of the cluster; `None` if the cluster is open.
    pub keyring: Option<Arc<Keyring>>,
}

impl NodeConfig {
    /// Returns a configuration with default capacity and budgets, no provisioner, and no balancers to register with.
    #[must_use]
    pub fn new(name: impl Into<String>, data: impl Into<PathBuf>, listen: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            data: data.into(),
            listen: listen.into(),
            join: Vec::new(),
            advertise: None,
            advertise_outside: None,
            domain: String::new(),
            capacity: CAPACITY_DEFAULT,
            instance: String::new(),
            tuning: Tuning::default(),
            raft_only: !optimisation::Optimisation::FastPath.is_on(),
            steps: Steps::default(),
            keyring: None,
        }
    }
}

/// Memory, disk and thread budgets of a node.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// Bytes of rows in memtables, that is, not yet in redb.
    pub table_bytes: usize,
    /// Bytes for cached redb data. Pages get three quarters, but at most 32 MiB; single rows get the rest.
    pub cache_bytes: usize,
    /// Bytes of change buffer for watches; 0 disables watches.
    pub history_bytes: usize,
    /// Bytes on disk for the old rows of snapshots and histories, and for the changes of histories.
    pub history_disk_bytes: u64,
    /// Bytes per log segment.
    pub log_segment_bytes: u64,
    /// Bytes of log retained for followers that have fallen behind; a follower that is further behind receives a snapshot. Entries are
    /// removed only after their rows are in redb, so a larger value also means that frequently updated rows are flushed less often.
    /// Recovery after a crash replays up to this many bytes.
    pub log_retain_bytes: u64,
    /// Free disk space in bytes below which puts are refused.
    pub disk_reserve_bytes: u64,
    /// Number of threads; each drives some of the shards and serves some of the connections.
    pub threads: usize,
}

impl Default for Tuning {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            table_bytes: 64 << 20,
            cache_bytes: 64 << 20,
            history_bytes: 32 << 20,
            history_disk_bytes: 8 << 30,
            log_segment_bytes: 16 << 20,
            log_retain_bytes: 256 << 20,
            disk_reserve_bytes: disk::space::RESERVE_BYTES_DEFAULT,
            threads: (cores / 4).clamp(1, 8),
        }
    }
}

/// Reasons why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The node name is invalid.
    #[error("invalid node name {0:?}: expected 1 to 128 bytes without '/' or control characters")]
    Name(String),
    /// The operating system refuses an operation on the data directory.
    #[error("the data directory {} {problem}: {error}", data.display())]
    Data {
        /// The directory.
        data: PathBuf,
        /// What is wrong with the directory, such as "cannot be read".
        problem: &'static str,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// Another process holds the lock of the data directory.
    #[error("the data directory {} is in use by another process; stop that one or use another directory", .0.display())]
    Locked(PathBuf),
    /// The identity file is damaged.
    #[error(
        "the identity in {} cannot be read; restore it from a copy, or remove the directory and let the node join as a \
         new one",
        .0.display()
    )]
    Identity(PathBuf),
    /// The data directory belongs to a node with another name.
    #[error("the data directory {} belongs to node {stored:?}, not to {configured:?}; check --name and --data", data.display())]
    OtherName {
        /// The directory.
        data: PathBuf,
        /// The name stored in the directory.
        stored: String,
        /// The configured name.
        configured: String,
    },
    /// The cluster has removed or replaced the node.
    #[error(
        "the node in {} was removed from, or replaced in, cluster {cluster}: {reason}; remove the directory to let it join as a new node",
        data.display()
    )]
    Retired {
        /// The directory.
        data: PathBuf,
        /// The cluster.
        cluster: ClusterId,
        /// The reason that the cluster recorded.
        reason: String,
    },
    /// The cluster's feature level is newer than this build supports.
    #[error(
        "the node in {} is in a cluster of feature level {cluster_level}; this build supports up to level {supported_level}; \
         start the release that it ran last, or a newer one",
        data.display()
    )]
    Level {
        /// The directory.
        data: PathBuf,
        /// The cluster's level.
        cluster_level: u32,
        /// The highest level that this build supports.
        supported_level: u32,
    },
    /// The data is below the lowest feature level of this build, and other members still run there.
    #[error("the node in {} is not upgraded, and its data is unchanged: {reason}", data.display())]
    BelowFloor {
        /// The directory.
        data: PathBuf,
        /// What the node has found, and the remedy.
        reason: String,
    },
    /// The advertised address is not reachable by other members.
    #[error(
        "{addr:?} is not an address at which other members can reach this node; give one as host:port with --advertise"
    )]
    Advertise {
        /// The address.
        addr: String,
    },
    /// The listener cannot be opened.
    #[error("cannot listen on {addr}: {error}; choose another address with --listen, or stop the process that uses it")]
    Listen {
        /// The address.
        addr: String,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// The log cannot be opened.
    #[error("{}: {error}", data.display())]
    Log {
        /// The data directory.
        data: PathBuf,
        /// The log's error.
        error: log::LogError,
    },
    /// The data directory has rows but no log.
    #[error(
        "{} has rows, but its log is missing, and with it the votes of its replicas; \
         restore the log if it was moved, or remove the directory and let the node join as a new one",
        .0.display()
    )]
    LogMissing(PathBuf),
    /// The node was a member of a cluster, but the file with its rows is missing.
    #[error(
        "{} was in use, but its rows.redb is missing, and with it the votes and acknowledged writes of its replicas; \
         restore the file if it was moved, or remove the directory and let the node join as a new one",
        .0.display()
    )]
    RowsMissing(PathBuf),
    /// There is no disk space for the files that a start must write.
    #[error("there is no space left on the disk of {}", .0.display())]
    NoSpace(PathBuf),
    /// redb cannot be opened, or its rows do not match the log.
    #[error("{}: {text}", data.display())]
    Store {
        /// The data directory.
        data: PathBuf,
        /// The error.
        text: String,
    },
    /// The operating system refuses to start a thread.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
}

impl StartError {
    /// Returns whether the start failed because the disk is full.
    fn is_no_space(&self) -> bool {
        match self {
            Self::NoSpace(_) | Self::Log { error: log::LogError::NoSpace(_), .. } => true,
            Self::Data { error, .. } => log::is_no_space(error),
            _ => false,
        }
    }
}

//! Build information, and what members report about their [feature levels](crate::feature) and their load.

use super::{Failure, RefusalCode, Role};
use crate::feature::{BELOW_FLOOR_REMEDY, FLOOR, is_behind, level};
use crate::ids::{KeyspaceId, ShardId};
use serde::{Deserialize, Serialize};
use std::sync::OnceLock;

/// Version text of this process, if [`BuildInfo::set_build`] was called.
static BUILD: OnceLock<String> = OnceLock::new();

/// Version of a build. It follows the [`Hello`](super::Hello) or [`Welcome`](super::Welcome) in the same head. A client
/// need not send it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BuildInfo {
    /// Feature level, as returned by [`level`].
    pub level: u32,
    /// Version, with details such as the commit.
    pub build: String,
}

impl BuildInfo {
    /// Sets the version text of this process. The first call wins.
    pub fn set_build(build: &str) {
        let _ = BUILD.set(build.to_owned()); // another part of the same process may have set it
    }

    /// Returns the build information of this process.
    #[must_use]
    pub fn current() -> Self {
        Self { level: level(), build: BUILD.get().map_or(env!("CARGO_PKG_VERSION"), String::as_str).to_owned() }
    }

    /// Decodes the build information that follows a handshake message; if it is missing or invalid, assumes the first release.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        let first_release = || Self { level: 1, build: "0.1.0".into() };
        crate::codec::decode_prefix(bytes).map_or_else(|_| first_release(), |(build, _)| build)
    }

    /// Checks that a server of this build is not below the [`FLOOR`], where it would ignore parts of requests.
    ///
    /// # Errors
    /// A refusal that names the ways to upgrade it.
    pub fn check_server(&self, addr: &str) -> Result<(), Failure> {
        if !is_behind(self.level, FLOOR) {
            return Ok(());
        }
        let text = format!(
            "{addr} runs shkv {}, which is too old for this release; {BELOW_FLOOR_REMEDY}",
            self.build.escape_debug()
        );
        Err(Failure::refusal(RefusalCode::Version, text))
    }

    /// Checks that a member of this build can join a cluster of this level. Clients of any release are accepted.
    ///
    /// # Errors
    /// A refusal that names both levels, and a release that can join.
    pub fn check_member(&self, role: Role, cluster_level: u32) -> Result<(), Failure> {
        if role == Role::Client || !is_behind(self.level, cluster_level) {
            return Ok(());
        }
        let Self { level, build } = self;
        let text = format!(
            "the cluster has feature level {cluster_level}, but shkv {build} supports only {level}; start a newer release, such as {}",
            Self::current().build
        );
        Err(Failure::refusal(RefusalCode::Version, text))
    }
}

/// First part of a [`HeartbeatTail`](crate::tail::HeartbeatTail).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeartbeatLevel {
    /// Feature level of the cluster, as last read by the balancer.
    pub cluster: u32,
}

/// First part of a [`HeartbeatDoneTail`](crate::tail::HeartbeatDoneTail).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberLevels {
    /// Feature level of the node.
    pub node: u32,
    /// Lowest feature level among the balancers that are connected to it.
    pub balancers: u32,
    /// Its wall clock, in milliseconds since 1970.
    pub unix_ms: u64,
}

/// Load of a node; follows the [`MemberLevels`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeLoad {
    /// CPU time of each thread that serves shards, in microseconds since the node started.
    pub threads_us: Vec<u64>,
    /// Its shards.
    pub shards: Vec<ShardLoad>,
    /// Requests served since the node started.
    pub work: Vec<KindWork>,
    /// Start time, in seconds since 1970.
    pub started_unix_s: u64,
    /// Latency histogram of log writes including their fsync, by [`LATENCY_BOUNDS_US`], and their total duration in microseconds.
    pub log_syncs: (Vec<u64>, u64),
    /// Number of requests that wait for changes of rows.
    pub watchers: u64,
    /// Milliseconds for which the oldest expired row of the shards led here has waited for its removal.
    pub expired_ms: u64,
    /// Cache hits and misses of reads of rows that are only on disk.
    pub cached: (u64, u64),
    /// Number of rows sent to backups, and the time of the last `PauseWrites` served here, in seconds since 1970; 0 if none.
    pub backed_up: (u64, u64),
}

/// Notices of a node; follows the [`NodeLoad`]. More data may follow it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeNotice {
    /// Whether the node is stopping.
    pub is_stopping: bool,
    /// Keyspaces that are being restored from a backup and have a shard led by this node, each with the `moment` of its restore.
    pub restores: Vec<(KeyspaceId, String)>,
    /// How long a sync of the log takes, in microseconds: the median of the last eight, or the age of one that hangs.
    pub sync_us: u32,
}

/// Upper bounds of latency histograms, in microseconds. One more bucket counts everything above the last bound.
pub const LATENCY_BOUNDS_US: [u64; 14] =
    [50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000, 5_000_000];

/// Requests of one kind that a node has served in one keyspace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KindWork {
    /// The keyspace; [`KeyspaceId::SYSTEM`] for all keyspaces that are not counted separately.
    pub keyspace: KeyspaceId,
    /// Name of the request kind.
    pub kind: String,
    /// Number of requests by outcome, in the order of [`OUTCOMES`](super::OUTCOMES).
    pub outcomes: Vec<u64>,
    /// Latency histogram, by [`LATENCY_BOUNDS_US`].
    pub took: Vec<u64>,
    /// Total latency in microseconds.
    pub took_us: u64,
}

/// Size of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardLoad {
    /// The shard.
    pub shard: ShardId,
    /// Index of the node's thread that serves it.
    pub thread: u32,
    /// Approximate number of rows: rows written since the last flush may not be counted.
    pub rows: u64,
    /// Bytes of their keys and values, if counted.
    pub bytes: Option<u64>,
}

/// Head of [`Kind::Level`](crate::Kind::Level), sent to a balancer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LevelRequest {
    /// `true` keeps the cluster at its current level, `false` lets the level rise again, and `None` changes nothing.
    pub hold: Option<bool>,
}

/// Response head of a [`LevelRequest`]. More data may follow it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LevelDone {
    /// Feature level of the cluster.
    pub level: u32,
    /// Whether an operator keeps the level from rising.
    pub hold: bool,
    /// Feature level of the responding balancer, which the cluster reaches once all members support it.
    pub highest: u32,
    /// The members that keep the cluster at a lower level, each with the reason.
    pub behind: Vec<String>,
}

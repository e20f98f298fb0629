//! All limits of the protocol, with compile-time checks that they are consistent.
//!
//! The handshake reports the limits that a peer must know ([`Limits`]).

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Maximum length of a key.
pub const KEY_BYTES_MAX: usize = 4 << 10;
/// Maximum length of a value.
pub const VALUE_BYTES_MAX: usize = 16 << 20;
/// Maximum number of operations in a batch.
pub const BATCH_OPS_MAX: usize = 10_000;
/// Maximum number of operations in a change of one row.
pub const CHANGE_OPS_MAX: usize = 16;
/// Maximum bytes of keys and values in a batch.
pub const BATCH_BYTES_MAX: usize = 8 << 20;
/// Maximum number of operations in a large batch. The handshake does not report it: only the transactions of Redis clients need it.
pub const LARGE_BATCH_OPS_MAX: usize = 200_000;
/// Maximum length of the head and the tail of a large batch: 16 MiB of keys and values, and room for the encoding of their operations.
pub const LARGE_BATCH_BYTES_MAX: usize = (16 << 20) + (7 << 18);
/// Maximum number of ranges in a batch.
pub const BATCH_RANGES_MAX: usize = 100;
/// Maximum number of rows in all ranges of a batch together, and in a range that is validated.
pub const RANGE_ROWS_MAX: usize = 10_000;
/// Maximum number of reads that one request validates.
pub const VALIDATED_READS_MAX: usize = 1_000;
/// Maximum length of a frame, without its length field of four bytes.
pub const FRAME_BYTES_MAX: usize = 20 << 20;
/// Time limit of the handshake.
pub const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum time for which a frame may stay incomplete, in addition to its transfer time at 32 KiB per second. Then the connection is
/// closed.
pub const HALF_FRAME_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum length of a frame before the handshake is complete. It is small, because the peer is not authenticated yet.
pub const HANDSHAKE_BYTES_MAX: usize = 4 << 10;
/// Maximum length of a frame's head, which is everything but raw values.
pub const HEAD_BYTES_MAX: usize = 10 << 20;
/// Default size of a scan page in bytes.
pub const PAGE_BYTES_DEFAULT: usize = 1 << 20;
/// Maximum size of a scan page in bytes that a caller can request. The last row may exceed it, because rows are never split.
pub const PAGE_BYTES_MAX: usize = 2 << 20;
/// Maximum number of rows in a page.
pub const PAGE_ROWS_MAX: usize = 10_000;
/// Maximum number of rows in a page that a node merges from several of its shards.
pub const MERGED_ROWS_MAX: usize = 128;
/// Maximum number of shards that a node merges into one page.
pub const MERGED_SHARDS_MAX: usize = 128;
/// Number of rows that a count request scans before it returns a cursor.
pub const COUNT_ROWS_MAX: usize = 200_000;
/// Number of rows that a range delete removes in one step.
pub const REMOVED_ROWS_MAX: usize = 2_000;
/// Time by which a shard clock may be ahead of the time of day, or of another shard's, before operations that would lose
/// rows by the difference are refused.
pub const SHARD_CLOCK_LEAD_MS_MAX: u64 = 5_000;
/// Time for which one request stops the time of a shard. Rows expire again if the caller is killed.
pub const CLOCK_HOLD_MS: u64 = 15_000;
/// A shard clock that is ahead of the time of day runs slower by 1/16: a lead of one hour disappears in 16 hours.
pub const SHARD_CLOCK_SLOWDOWN: u64 = 16;
/// Maximum length of the name of a node or a keyspace.
pub const NAME_BYTES_MAX: usize = 128;
/// Maximum number of nodes in a map.
pub const MAP_NODES_MAX: usize = 1_000;
/// Maximum number of keyspaces in a map.
pub const MAP_KEYSPACES_MAX: usize = 1_000;
/// Maximum number of shards in a map.
pub const MAP_SHARDS_MAX: usize = 10_000;
/// Maximum replication factor.
pub const REPLICAS_MAX: u32 = 9;
/// Default replication factor of a keyspace.
pub const REPLICAS_DEFAULT: u32 = 3;
/// Default number of shards of a keyspace.
pub const SHARDS_DEFAULT: u32 = 8;
/// Default capacity of a node. Capacities are relative to each other.
pub const CAPACITY_DEFAULT: u32 = 100;
/// Maximum capacity of a node.
pub const CAPACITY_MAX: u32 = 10_000;
/// Maximum length of the value in a [`Condition::Value`](crate::message::Condition::Value).
pub const CONDITION_BYTES_MAX: usize = 1 << 20;
/// Maximum duration of a write pause in milliseconds.
pub const WRITE_PAUSE_MS_MAX: u32 = 100;
/// Maximum number of snapshots of a keyspace.
pub const SNAPSHOTS_MAX: usize = 1_000;
/// Number of further snapshots that only backups get. A backup that was killed keeps its own until that expires.
pub const BACKUP_SNAPSHOTS_RESERVED: usize = 10;
/// Age in milliseconds at which a snapshot expires, however often it is renewed: 24 hours.
pub const SNAPSHOT_AGE_MS_MAX: u32 = 86_400_000;
/// Maximum time in milliseconds for which a shard holds back writes for one attempt at a snapshot.
pub const HOLD_MS_MAX: u32 = 1_000;
/// Minimum length of a keyspace's history in milliseconds.
pub const HISTORY_MS_MIN: u64 = 1_000;
/// Maximum length of a keyspace's history in milliseconds: 30 days.
pub const HISTORY_MS_MAX: u64 = 2_592_000_000;
/// Maximum number of requests in flight on a connection. Beyond it the receiver stops reading until it has sent responses.
pub const CREDIT_REQUESTS: u32 = 1_024;
/// Bytes of responses that may be queued for a connection before the receiver stops reading requests from it.
pub const OUTBOX_BYTES_SOFT: usize = 4 << 20;
/// Maximum deadline of a request: one hour.
pub const DEADLINE_MS_MAX: u32 = 3_600_000;
/// Approximate size of a snapshot chunk in bytes.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
/// Maximum bytes of log entries in a Raft message.
pub const APPEND_BYTES_MAX: usize = 2 << 20;
/// Maximum bytes of writes that are batched into one log entry; a larger write gets its own entry.
pub const GROUP_BYTES_MAX: usize = 1 << 20;

// A frame must hold the largest value with its key, the largest batch, the largest page plus one row, and the largest Raft message;
// otherwise requests within the limits could not be sent.
const _: () = assert!(FRAME_BYTES_MAX >= VALUE_BYTES_MAX + KEY_BYTES_MAX + (64 << 10));
const _: () = assert!(FRAME_BYTES_MAX >= BATCH_BYTES_MAX + BATCH_OPS_MAX * 64);
const _: () = assert!(FRAME_BYTES_MAX >= PAGE_BYTES_MAX + VALUE_BYTES_MAX + KEY_BYTES_MAX + PAGE_ROWS_MAX * 64);
const _: () = assert!(FRAME_BYTES_MAX >= APPEND_BYTES_MAX + VALUE_BYTES_MAX + KEY_BYTES_MAX + (64 << 10));
const _: () = assert!(FRAME_BYTES_MAX >= APPEND_BYTES_MAX + LARGE_BATCH_BYTES_MAX + (64 << 10));
const _: () = assert!(HEAD_BYTES_MAX >= PAGE_BYTES_MAX + PAGE_ROWS_MAX * 64);
const _: () = assert!(HEAD_BYTES_MAX >= BATCH_BYTES_MAX + BATCH_OPS_MAX * 64);
const _: () = assert!(GROUP_BYTES_MAX <= APPEND_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX <= VALUE_BYTES_MAX);
// All rows that a range delete removes in one step may be in the same shard, so they must fit one batch.
const _: () = assert!(REMOVED_ROWS_MAX <= BATCH_OPS_MAX && REMOVED_ROWS_MAX * KEY_BYTES_MAX <= BATCH_BYTES_MAX);

/// Limits that a server reports in the handshake, in bytes unless the name says otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Limits {
    /// Maximum length of a key.
    pub key_bytes_max: u32,
    /// Maximum length of a value.
    pub value_bytes_max: u32,
    /// Maximum length of a frame.
    pub frame_bytes_max: u32,
    /// Maximum number of operations in a batch.
    pub batch_ops_max: u32,
    /// Maximum bytes of keys and values in a batch.
    pub batch_bytes_max: u32,
    /// Maximum size of a scan page that can be requested.
    pub page_bytes_max: u32,
    /// Maximum number of requests in flight on the connection.
    pub credit_requests: u32,
}

impl Limits {
    /// The limits of this build.
    pub const OURS: Self = Self {
        key_bytes_max: KEY_BYTES_MAX as u32,
        value_bytes_max: VALUE_BYTES_MAX as u32,
        frame_bytes_max: FRAME_BYTES_MAX as u32,
        batch_ops_max: BATCH_OPS_MAX as u32,
        batch_bytes_max: BATCH_BYTES_MAX as u32,
        page_bytes_max: PAGE_BYTES_MAX as u32,
        credit_requests: CREDIT_REQUESTS,
    };
}

/// Maximum size of an [`Announcement`](crate::message::Announcement).
pub const ANNOUNCEMENT_BYTES_MAX: usize = 16 << 10;
/// Maximum number of announcements that a node relays.
pub const ANNOUNCEMENTS_MAX: usize = 256;
const _: () = assert!(HEAD_BYTES_MAX > ANNOUNCEMENTS_MAX * (ANNOUNCEMENT_BYTES_MAX + 1));

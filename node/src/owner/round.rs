//! The input and the output of one round of an owner.

use super::disk_reads::DiskJob;
use super::peer_batches::PeerBatches;
use crate::log::records::RecordBatch;
use crate::machine::{Answers, EntryBuilder};
use crate::replica::{Outgoing, Output};
use crate::rows::history::HistoryBudget;
use shkv_proto::append_entries::Append;
use shkv_proto::message::TxnId;
use shkv_proto::{NodeId, ShardId};

/// An unfinished operation that this node must continue, because the task that started it may have stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecoveryTask {
    /// A transaction has held locks of a shard for a long time: find out its outcome.
    ResolveLocks(ShardId, TxnId),
    /// A transaction was decided in an earlier term: deliver the decision to these other shards.
    SendDecision(TxnId, Vec<ShardId>),
    /// A committed transaction clears a shard: delete its rows.
    ClearRows(ShardId),
    /// A reshard target is not open yet: continue copying.
    ResumeReshard(ShardId),
    /// The next mark of a shard's history is due.
    RecordHistory(ShardId),
}

/// The work that the shards request in one round.
#[derive(Default)]
pub struct Round {
    /// Start of the round in nanoseconds of the node's clock.
    pub now: u64,
    /// Number of the owner's last durable log write.
    pub synced: u64,
    /// Number of the log write of this round, if it has any records.
    pub write: u64,
    /// Age of the owner's oldest log write that is not durable, in milliseconds.
    pub sync_wait_ms: u64,
    /// What followers [report](super::full_followers::space_report) of the disk.
    pub space_report: u64,
    /// The cluster's feature level.
    pub level: u32,
    /// Whether entries may be proposed: the previous batch is durable.
    pub may_propose: bool,
    /// Whether there is memory for more rows.
    pub has_memory: bool,
    /// Bytes of a shard's entries in flight from which no other follows.
    pub in_flight_bytes_max: usize,
    /// Maximum bytes of an entry with several writes.
    pub entry_bytes_max: usize,
    /// Shards that have proposed entries.
    pub proposed: Vec<u32>,
    /// Shards with writes that may not be proposed yet.
    pub blocked_shards: Vec<u32>,
    /// Bytes of entries after which a shard stops to apply them.
    pub applied_bytes_max: u64,
    /// Shards that have stopped there.
    pub unfinished_shards: Vec<u32>,
    /// Records for the log.
    pub records: RecordBatch,
    /// Shards that wait until a log write is durable, as (number of the write, shard).
    pub log_waits: Vec<(u64, u32)>,
    /// Acknowledgements to send when this round's log write is durable.
    pub answers: Vec<(NodeId, Append)>,
    /// Raft messages to send.
    pub messages: Vec<Outgoing>,
    /// Messages of the fast path, by node.
    pub peer_batches: PeerBatches,
    /// Whether any entry of this round was sent to followers.
    pub has_followers: bool,
    /// Buffer for a replica's messages of the fast path.
    pub direct: Vec<Append>,
    /// Buffer in which entries are encoded.
    pub entry_builder: EntryBuilder,
    /// Buffer for the results of an entry's writes.
    pub results: Answers,
    /// Reads to hand over to other threads.
    pub disk_jobs: Vec<DiskJob>,
    /// Snapshots to install.
    pub installs: Vec<(u32, Output)>,
    /// Change of the size of active memtables in bytes.
    pub table_growth: isize,
    /// The part of it that comes from entries which were proposed here.
    pub own_growth: usize,
    /// The change above which the current shard must wait for a flush; see [`disk_budget`].
    pub table_growth_max: isize,
    /// Bytes of entries applied since the owner started.
    pub applied_bytes: u64,
    /// Memory budget for the change buffer of all shards.
    pub history: HistoryBudget,
    /// Shards that have applied their first unflushed entry in this round, with their [`Shard::unflushed_since`].
    pub unflushed: Vec<(u32, u64)>,
    /// Interrupted operations to complete.
    pub recovery_tasks: Vec<RecoveryTask>,
    /// Reshard targets that have opened.
    pub opened_shards: Vec<u32>,
}

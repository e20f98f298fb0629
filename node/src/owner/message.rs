//! Messages to an owner.

use super::snapshot_stream::Staged;
use super::write_job::{Turn, Waiter, WriteJob};
use super::{ReadBarrier, Shard};
use crate::rows::flusher::FlusherEvent;
use bytes::Bytes;
use shkv_proto::message::{ChangeReplicas, Failure, HoldDone, NewMarks, RaftMessage, ReplicaStatus};
use shkv_proto::{NodeId, ReplicaId, ShardId};
use tokio::sync::{mpsc, oneshot};

/// Capacity of an owner's mailbox; senders wait while it is full.
pub const MAILBOX_MESSAGES_MAX: usize = 4096;

/// Receives the result of a balancer's request.
pub type ResultSender = oneshot::Sender<Result<(), Failure>>;

/// The status of an owner.
pub struct OwnerStatus {
    /// Status of its replicas.
    pub replicas: Vec<ReplicaStatus>,
    /// Bytes of rows in memory, not yet in redb.
    pub table_bytes: u64,
    /// Processor time of its thread in microseconds.
    pub cpu_us: u64,
    /// See [`shkv_proto::message::NodeLoad::expired_ms`].
    pub expired_ms: u64,
}

/// A message to an owner.
pub enum Message {
    /// Validated writes of clients.
    Writes(Vec<(ShardId, WriteJob)>),
    /// A linearizable read that waits until it may access this replica's rows.
    Read(ShardId, ReplicaId, ReadBarrier),
    /// A linearizable read that waits until no transaction locks its keys.
    AwaitTurn(ShardId, Box<super::Footprint>, oneshot::Sender<Result<Turn, Failure>>),
    /// Such a read has dropped its turn.
    TurnEnded(ShardId),
    /// A [read](super::disk_reads) of this shard has ended.
    DiskRead(ShardId),
    /// A request of a snapshot's coordinator.
    Hold(ShardId, Box<HoldRequest>),
    /// Raft messages of a peer, with the data of their entries.
    Raft(NodeId, Vec<(RaftMessage, Vec<Bytes>)>),
    /// The tail of a peer's [`shkv_proto::Kind::AppendEntries`] frame.
    Appends(NodeId, Bytes),
    /// All log writes of the owner up to this number are durable.
    Synced(u64),
    /// A result of the flusher.
    Written(FlusherEvent),
    /// A completely received snapshot.
    Staged(Box<Staged>),
    /// Sending a snapshot to a replica has ended; the flag is set if it succeeded.
    SnapshotSent(ShardId, ReplicaId, bool),
    /// Adds a new replica, which is already stored in redb. The flag is set if it should campaign immediately.
    AddReplica(Box<Shard>, bool),
    /// Removes a replica that is about to be deleted.
    Drop(ShardId, ReplicaId, ResultSender),
    /// Transfers a shard's leadership to a replica.
    Transfer(ShardId, ReplicaId, ResultSender),
    /// Changes the replicas of a group.
    Change(ShardId, ChangeReplicas, ResultSender),
    /// Requests the status of the owner.
    Status(oneshot::Sender<OwnerStatus>),
    /// Transfers all leaderships, flushes, and stops the owner.
    Stop(oneshot::Sender<()>),
    /// Transfers all leaderships, before a stop.
    Resign,
}

/// A step of taking a snapshot.
#[expect(clippy::large_enum_variant, reason = "it is always boxed")]
pub enum HoldRequest {
    /// Holds back proposals.
    Begin {
        /// The coordinator's attempt.
        attempt: u64,
        /// End of the hold, in nanoseconds of the node's clock.
        until: u64,
        /// Receives the state of the shard once its log is applied.
        waiter: oneshot::Sender<Result<HoldDone, Failure>>,
    },
    /// Ends a hold without marks.
    End {
        /// The coordinator's attempt.
        attempt: u64,
    },
    /// Ends a hold, and proposes marks.
    Mark {
        /// The marks.
        new: NewMarks,
        /// Receives the response.
        waiter: Waiter,
    },
}

/// Sends a message to an owner from a thread that may block. Messages to an owner that has stopped are dropped.
#[cfg_attr(debug_assertions, expect(clippy::disallowed_methods, reason = "a simulation has no threads that may block"))]
pub fn send_blocking(owner: &mpsc::Sender<Message>, message: Message) {
    #[cfg(debug_assertions)]
    if shkv_net::platform::is_simulated() {
        if let Err(mpsc::error::TrySendError::Full(message)) = owner.try_send(message) {
            let owner = owner.clone();
            tokio::spawn(shkv_net::task::boxed(async move { owner.send(message).await }));
        }
        return;
    }
    let _ = owner.blocking_send(message);
}

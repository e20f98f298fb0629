//! Streams snapshots. If the entries that a follower needs were removed from the log, the shard's rows in redb are sent to it on a separate
//! connection.
//!
//! Received rows are stored separately from the shard's own until the snapshot is complete; then one transaction replaces the shard's rows.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits: between chunks")]

use super::Message;
use super::replica_guard::{ReplicaGuard, ReplicaTask};
use super::snapshot_pace::{WriteWatch, has_all_copies};
use crate::copies::pause_after_storing;
use crate::replica::COUNTER_MAX;
use crate::rows::flusher::{Job, StageOutcome};
use crate::rows::shard_state::{SHARD_STATE_BYTES_MAX, ShardState};
use crate::rows::store::readers;
use crate::rows::store::{FlushedRange, FlushedRows, ReplicaMeta, is_history_row, is_row};
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults;
use bytes::{Bytes, BytesMut};
use shkv_net::distance;
use shkv_net::session::{self, Session, failure_of};
use shkv_proto::codec;
use shkv_proto::limits::{KEY_BYTES_MAX, SNAPSHOT_CHUNK_BYTES};
use shkv_proto::message::{
    Failure, RaftMessage, RefusalCode, Role, SnapshotBegin, SnapshotChunk, SnapshotEnd, Welcome,
};
use shkv_proto::{Frame, Header, Kind, NodeId, ShardId};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

/// Timeout of one step of a transfer. A receiver that has lost power never responds, and no other snapshot is sent to that follower until
/// this transfer is aborted.
const STEP_TIME_MAX: Duration = Duration::from_secs(15);
/// Chunks in flight on a link without delay: the receiver stores one while the next is read and sent.
const WINDOW_CHUNKS_MIN: usize = 2;
/// The part of a round trip for which one more chunk is in flight. That suffices for 250 MiB/s.
const TIME_PER_CHUNK: Duration = Duration::from_millis(4);
/// The pause of a move beside writers, as a multiple of the time that its last chunks took.
const PAUSE_FACTOR: f32 = 0.5;
/// Pause after a snapshot that does not fit.
pub const NO_SPACE_PAUSE: Duration = Duration::from_secs(5);

/// Why a snapshot was not sent.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// The receiver's refusal.
    #[error("{0}")]
    NoSpace(Failure),
    #[error("{0}")]
    Other(String),
}

impl From<String> for SendError {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

/// Sends a snapshot. Chunks in flight are in the buffers of TCP, so each side has one in its memory at any distance.
///
/// # Errors
/// The reason why the transfer failed.
pub async fn send(
    shared: &Shared,
    addr: &str,
    node: NodeId,
    message: RaftMessage,
    meta: ReplicaMeta,
    base: FlushedRows,
) -> Result<(), SendError> {
    let shard = message.shard;
    let session = session::connect(addr, shared.peers.connect_options()).await.map_err(|error| error.to_string())?;
    if session.peer.role != Role::Node(node) {
        return Err(format!("expected node {node} at {addr}, but {:?} answered", session.peer.role).into());
    }
    let mut stream = OutgoingSnapshot {
        shared,
        session,
        shard,
        receiver: node,
        unanswered: 0,
        writes: WriteWatch::default(),
        sending_since: Instant::now(),
    };
    let begin = SnapshotBegin {
        message,
        revision: meta.revision,
        keyspace: meta.keyspace,
        part: meta.part,
        replica_nodes: meta.replica_nodes,
    };
    stream.put(Kind::SnapshotBegin, &begin, Bytes::new()).await?;
    stream.answered_to(0).await?;
    let mut rows = 0;
    // The shard state, such as write outcomes, is sent first. Its chunks have the empty key, which no row can have.
    let mut shard_state = base.shard_state().clone();
    while !shard_state.is_empty() {
        let piece = shard_state.split_to(shard_state.len().min(SNAPSHOT_CHUNK_BYTES));
        rows += 1;
        stream.chunk(Kind::SnapshotChunk, vec![(0, piece.len() as u32)], piece).await?;
    }
    let ranges = move || {
        base.range((Bound::Unbounded, Bound::Unbounded), false)
            .and_then(|current| Ok((current, base.history_range()?, base)))
    };
    let ranges = readers::blocking(ranges).await.map_err(|error| error.to_string())?;
    // The flusher counts the read snapshot only while `base` exists.
    let (current, history, _base) = ranges.map_err(|error| error.to_string())?;
    rows += stream.table(Kind::SnapshotChunk, current).await?;
    rows += stream.table(Kind::SnapshotHistory, history).await?;
    stream.answered_to(0).await?;
    stream.put(Kind::SnapshotEnd, &SnapshotEnd { rows }, Bytes::new()).await?;
    stream.answered_to(0).await
}

/// An outgoing snapshot.
struct OutgoingSnapshot<'a> {
    shared: &'a Shared,
    session: Session<Welcome>,
    shard: ShardId,
    receiver: NodeId,
    /// Number of frames without a response.
    unanswered: usize,
    writes: WriteWatch,
    /// Start of the work that the next pause counts.
    sending_since: Instant,
}

impl OutgoingSnapshot<'_> {
    /// Sends the rows of a table in frames of this kind, and returns their number.
    async fn table(&mut self, kind: Kind, mut range: FlushedRange) -> Result<u64, SendError> {
        let mut rows = 0;
        while !range.is_without_table() {
            let read = move || {
                let mut bytes = BytesMut::with_capacity(SNAPSHOT_CHUNK_BYTES + (64 << 10));
                let lengths = range.chunk(SNAPSHOT_CHUNK_BYTES, &mut bytes);
                (range, lengths, bytes)
            };
            let (returned_range, lengths, bytes) = readers::blocking(read).await.map_err(|error| error.to_string())?;
            range = returned_range;
            let lengths = lengths.map_err(|error| error.to_string())?;
            if lengths.is_empty() {
                break;
            }
            rows += lengths.len() as u64;
            self.chunk(kind, lengths, bytes.freeze()).await?;
        }
        Ok(rows)
    }

    /// Sends rows, and waits until the window has room for more.
    async fn chunk(&mut self, kind: Kind, rows: Vec<(u32, u32)>, bytes: Bytes) -> Result<(), SendError> {
        self.put(kind, &SnapshotChunk { rows }, bytes).await?;
        let round_trip = distance::round_trip();
        let window = WINDOW_CHUNKS_MIN + round_trip.div_duration_f32(TIME_PER_CHUNK) as usize;
        if self.unanswered < window {
            return Ok(());
        }
        if self.yields_to_writers() {
            self.answered_to(0).await?; // or the receiver would work during the pause
            tokio::time::sleep(pause_after_storing(self.sending_since.elapsed(), round_trip, PAUSE_FACTOR)).await;
        }
        self.answered_to(window - 1).await?;
        self.sending_since = Instant::now();
        Ok(())
    }

    /// Returns whether the shard is being written, and has all its copies without the receiver.
    fn yields_to_writers(&mut self) -> bool {
        let peers = &self.shared.peers;
        let Some((routes, replica_view)) = self.shared.routes().zip(self.shared.replica_view(self.shard)) else {
            return false;
        };
        let revision = replica_view.view.read().revision;
        let is_up = |node| node == peers.me() || peers.link(node).is_some_and(|link| link.is_up());
        self.writes.is_busy(revision, Instant::now())
            && has_all_copies(routes.map(), self.shard, |node| node != self.receiver && is_up(node))
    }

    async fn put<T: serde::Serialize>(&mut self, kind: Kind, head: &T, tail: Bytes) -> Result<(), SendError> {
        let head = codec::encode(head).map_err(|error| error.to_string())?;
        let frame = Frame::new(Header { shard: self.shard, ..Header::new(kind) }, head, tail);
        let mut bytes = BytesMut::with_capacity(frame.wire_bytes());
        frame.encode(&mut bytes);
        self.unanswered += 1;
        with_timeout(self.session.writer.write_all(&bytes)).await
    }

    /// Waits until at most `most` frames have no response.
    async fn answered_to(&mut self, most: usize) -> Result<(), SendError> {
        let mut answers = Vec::new();
        while self.unanswered > most {
            if !with_timeout(self.session.reader.next_batch(&mut answers)).await? {
                return Err("the receiver closed the connection".to_owned().into());
            }
            for answer in answers.drain(..) {
                if answer.header.kind != Kind::Done {
                    return Err(match failure_of(&answer) {
                        failure @ Failure::Refusal { code: RefusalCode::DiskFull, .. } => SendError::NoSpace(failure),
                        failure => failure.to_string().into(),
                    });
                }
                self.unanswered = self
                    .unanswered
                    .checked_sub(1)
                    .ok_or_else(|| "received more responses than frames were sent".to_owned())?;
            }
        }
        Ok(())
    }
}

async fn with_timeout<T, E: std::fmt::Display>(step: impl Future<Output = Result<T, E>>) -> Result<T, SendError> {
    let result = tokio::time::timeout(STEP_TIME_MAX, step).await.map_err(|_| "timed out".to_owned())?;
    result.map_err(|error| error.to_string().into())
}

/// An incoming snapshot.
///
/// # Invariants
/// * Rows arrive in ascending order of their keys, so none occurs twice.
pub struct IncomingSnapshot {
    begin: SnapshotBegin,
    rows: u64,
    /// Key of the last received row.
    last_key: Vec<u8>,
    /// The part of the encoded shard state that was received so far.
    shard_state: BytesMut,
    guard: ReplicaGuard,
    /// The sending node.
    from: NodeId,
}

/// A completely received snapshot, stored separately from the shard's rows.
pub struct Staged {
    /// The message that offers the snapshot to raft-rs.
    pub message: RaftMessage,
    /// The replica's metadata after the installation.
    pub meta: ReplicaMeta,
    /// The encoded shard state: everything except the rows.
    pub shard_state: Bytes,
    /// The sending node.
    pub from: NodeId,
    /// Exclusive access to the replica.
    pub guard: ReplicaGuard,
}

/// Processes a frame of an incoming snapshot.
///
/// # Errors
/// The reason why the snapshot is refused. The transfer is aborted then.
pub async fn receive(
    shared: &Arc<Shared>,
    from: NodeId,
    incoming: &mut Option<IncomingSnapshot>,
    frame: Frame,
) -> Result<(), Failure> {
    let malformed = |error: codec::CodecError| Failure::malformed(&error);
    let not_started = || Failure::refusal(RefusalCode::Malformed, "no snapshot was started on this connection");
    let busy = |error: crate::rows::store::StoreError| Failure::Busy { retry_after_ms: 500, text: error.to_string() };
    match frame.header.kind {
        Kind::SnapshotBegin => {
            let begin: SnapshotBegin = codec::decode(&frame.head).map_err(malformed)?;
            let shard = begin.message.shard;
            if frame.header.shard != shard {
                return Err(Failure::refusal(
                    RefusalCode::Malformed,
                    format!("the header does not name shard {shard}"),
                ));
            }
            let replica_view =
                shared.replica_view(shard).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
            if replica_view.replica != begin.message.to || begin.message.snapshot.is_none() {
                return Err(Failure::refusal(
                    RefusalCode::Conflict,
                    format!("this node has replica {} of shard {shard}", replica_view.replica),
                ));
            }
            if begin.revision > COUNTER_MAX {
                return Err(Failure::refusal(RefusalCode::Malformed, "invalid revision"));
            }
            *incoming = None; // releases the guard of an earlier snapshot on this connection
            let guard = shared.replica_guards.acquire(shard, ReplicaTask::InstallSnapshot).ok_or_else(|| {
                Failure::Busy { retry_after_ms: 500, text: "another snapshot of the shard is being received".into() }
            })?;
            let stream = guard.number();
            shared.flusher.request(|answer| Job::StageBegin(shard, stream, answer)).await.map_err(busy)?;
            *incoming =
                Some(IncomingSnapshot { begin, rows: 0, last_key: vec![], shard_state: BytesMut::new(), guard, from });
            Ok(())
        }
        Kind::SnapshotChunk | Kind::SnapshotHistory => {
            let is_history = frame.header.kind == Kind::SnapshotHistory;
            let transfer = incoming;
            let incoming = transfer.as_mut().ok_or_else(not_started)?;
            let chunk: SnapshotChunk = codec::decode(&frame.head).map_err(malformed)?;
            let mut tail = frame.tail;
            let mut rows = Vec::with_capacity(chunk.rows.len());
            incoming.rows += chunk.rows.len() as u64;
            for (key, row) in chunk.rows {
                let (key, row) = (key as usize, row as usize);
                if key.saturating_add(row) > tail.len() {
                    return Err(Failure::refusal(RefusalCode::Malformed, "a chunk's rows are longer than the chunk"));
                }
                let (key, row) = (tail.split_to(key), tail.split_to(row));
                if is_history {
                    if !is_history_row(&key, &row) {
                        return Err(Failure::refusal(RefusalCode::Malformed, "a chunk contains invalid history"));
                    }
                    rows.push((key, row));
                } else if !key.is_empty() {
                    // Checked here, because the flusher treats rows that it cannot store as a failure of the disk.
                    if key.len() > KEY_BYTES_MAX || !is_row(&row) {
                        return Err(Failure::refusal(RefusalCode::Malformed, "a chunk contains an invalid row"));
                    }
                    if key[..] <= incoming.last_key[..] {
                        return Err(Failure::refusal(
                            RefusalCode::Malformed,
                            "the rows of a snapshot are not in order",
                        ));
                    }
                    incoming.last_key.clear();
                    incoming.last_key.extend_from_slice(&key);
                    rows.push((key, row));
                } else if incoming.shard_state.len() + row.len() <= SHARD_STATE_BYTES_MAX {
                    incoming.shard_state.extend_from_slice(&row);
                } else {
                    return Err(Failure::refusal(
                        RefusalCode::Malformed,
                        "the state of the snapshot's shard is too large",
                    ));
                }
            }
            #[cfg(debug_assertions)]
            faults::truncate_snapshot(&mut rows);
            let shard = incoming.begin.message.shard;
            let stream = incoming.guard.number();
            let job = if is_history { Job::StageHistory } else { Job::Stage };
            match shared.flusher.request(|answer| job(shard, stream, rows, answer)).await.map_err(busy)? {
                StageOutcome::Stored => Ok(()),
                StageOutcome::Superseded => Err(Failure::refusal(RefusalCode::Conflict, "the replica was deleted")),
                StageOutcome::NoSpace => {
                    *transfer = None;
                    let text =
                        "the receiver's disk has no space for it next to the old rows: add space, or delete rows";
                    Err(Failure::refusal(RefusalCode::DiskFull, text))
                }
            }
        }
        _ => {
            let IncomingSnapshot { begin, rows, shard_state, guard, from, .. } =
                incoming.take().ok_or_else(not_started)?;
            let end: SnapshotEnd = codec::decode(&frame.head).map_err(malformed)?;
            let SnapshotBegin { message, revision, keyspace, part, replica_nodes } = begin;
            let Some(state) = message.snapshot.clone().filter(|_| end.rows == rows) else {
                return Err(Failure::refusal(RefusalCode::Malformed, format!("received {rows} rows of {}", end.rows)));
            };
            let meta = ReplicaMeta { replica: message.to, keyspace, part, replica_nodes, state: *state, revision };
            let shard_state = shard_state.freeze();
            ShardState::decode(&shard_state)
                .map_err(|error| Failure::refusal(RefusalCode::Malformed, format!("invalid snapshot: {error}")))?;
            let owner = shared.owner_of(message.shard);
            let staged = Staged { message, meta, shard_state, from, guard };
            shared.send(owner, Message::Staged(Box::new(staged))).await;
            Ok(())
        }
    }
}

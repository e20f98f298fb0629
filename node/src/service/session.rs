//! The server side of a connection: receives requests, serves reads, and passes writes to the shards' owners.
//!
//! All frames that one read of the socket returns are handled as one batch: its writes become one message for each owner, and its responses
//! are sent together. If the peer does not read its responses, the node stops reading its requests (backpressure).

#![expect(clippy::disallowed_methods, reason = "starts tasks: for slow requests; starts timers: for silent peers")]

use super::{admin, backup, changes};
use crate::admission::defer_refusal;
use crate::announcements::Announcer;
use crate::machine::{self, WriteKind, WriteScope};
use crate::owner::snapshot_stream::IncomingSnapshot;
use crate::owner::{Message, Waiter, WriteJob};
use crate::reads::{self, scan};
use crate::replica_view::PREFETCHED_MIN;
use crate::reply::{Conn, Reply, head_of};
use crate::reshard::{source, target};
use crate::shared::Shared;
use crate::snapshots;
use crate::testing::txn_points::{Step, crash_at};
use crate::txn::{self, resolve, retried};
use crate::yielding;
use bytes::Bytes;
use shkv_net::flow_control::Pacer;
use shkv_net::outbox::SharedStream;
use shkv_net::request_reader::RequestReader;
use shkv_net::session::{Session, SessionError};
use shkv_net::task::boxed;
use shkv_net::write_ids::retry_id_of;
use shkv_proto::access::Caller;
use shkv_proto::kind::Class;
use shkv_proto::limits::{CREDIT_REQUESTS, OUTBOX_BYTES_SOFT};
use shkv_proto::message::{
    Failure, FindOutcome, Get, Hello, MapDone, RaftMessage, RefusalCode, Resolve, Role, Scan, StatusDone,
    WITH_EXPIRY_MARKS, announcements_digest, counted_kind,
};
use shkv_proto::reserved;
use shkv_proto::route::Routes;
use shkv_proto::slots::check_routing;
use shkv_proto::{Frame, Header, Kind, ShardId, codec};
use smallvec::SmallVec;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Entries of at least this size share the memory of the frame in which they were received.
const SHARE_BYTES_MIN: usize = 64 << 10;
/// Number of gets whose rows are prefetched without an allocation.
const PREFETCHED: usize = 128;
/// Maximum time for which a closing connection waits for requests in flight, and then for its peer to read the responses.
const CLOSING_TIME_MAX: Duration = Duration::from_secs(3);

/// Maximum time between two parts of a snapshot that is being received. The sender may have crashed without closing the connection, and no
/// other snapshot of the shard can start while this one is incomplete.
const SNAPSHOT_SILENCE_MAX: Duration = Duration::from_secs(10);

/// Serves a connection from the address `source` until either side ends it. The clients of a thread share
/// `pacer`, so that they cannot delay Raft and heartbeats.
pub async fn serve(shared: Arc<Shared>, session: Session<Hello>, source: Option<IpAddr>, pacer: &Pacer) {
    let Session { mut reader, writer, peer, build_info, caller, validity } = session;
    let _connected = (peer.role == Role::Balancer).then(|| shared.levels.balancer_connected(build_info.level));
    let received = match peer.role {
        Role::Node(node) => Some(shared.contacts.received_from(node)),
        Role::Balancer | Role::Client => None,
    };
    received.iter().for_each(|received| reader.report_large_reads(received.large.clone()));
    let mut reader = match peer.role {
        Role::Client => RequestReader::charged(reader),
        Role::Balancer | Role::Node(_) => RequestReader::uncharged(reader), // a balancer has charged what it forwards
    };
    let stream = SharedStream::new(writer);
    let conn = Arc::new(Conn::new(stream.clone(), peer.role, shared.clock, shared.request_stats.clone()));
    let mut writing = tokio::spawn(boxed({
        let (conn, mut stream) = (conn.clone(), stream.clone());
        async move { conn.outbox.write_to(&mut stream).await }
    }));
    let mut connection = Connection {
        shared: shared.clone(),
        conn: conn.clone(),
        announcer: (peer.role == Role::Balancer).then(|| Arc::new(Announcer { source })),
        peer,
        peer_level: build_info.level,
        caller,
        incoming: None,
        writes: vec![],
        batch_received_at: 0,
        batch_frames: 0,
        value: vec![],
    };
    let mut frames = Vec::new();
    let mut is_written = false;
    let refuse = |header, failure: &Failure| conn.begin(header, shared.clock.now()).failed(failure);
    loop {
        let read = tokio::select! { // every arm is cancel-safe: next_batch keeps what it has read
            biased; // the read comes first because it is ready most often; whether the node is stopping is checked below
            read = reader.next_batch(&mut frames, refuse) => read,
            () = shared.stop.cancelled() => break,
            () = shared.retired.cancelled() => break,
            () = validity.ended(), if validity.is_limited() => break,
            () = async { tokio::time::sleep(SNAPSHOT_SILENCE_MAX).await }, if connection.incoming.is_some() => break,
            _ = &mut writing => { // the peer no longer receives responses
                is_written = true;
                break;
            }
        };
        if shared.stop.is_cancelled() || shared.retired.is_cancelled() {
            break;
        }
        match read {
            Ok(true) => {
                received.iter().for_each(|received| received.frame.store(true, Ordering::Relaxed));
                if connection.peer.role == Role::Client {
                    pacer.pace().await;
                }
                connection.batch(&mut frames).await;
                conn.outbox.flush(&stream); // writes the responses that are ready together
            }
            Ok(false) => break,
            Err(SessionError::Io(error)) => {
                tracing::debug!("a connection was lost: {error}");
                break;
            }
            Err(error) => {
                tracing::warn!(role = ?connection.peer.role, "a connection was closed: {error}");
                break;
            }
        }
    }
    connection.announcer = None;
    // After a timeout, the outcome of the remaining requests is unknown to the client.
    let _ = tokio::time::timeout(CLOSING_TIME_MAX, conn.in_flight_at_most(0)).await;
    conn.outbox.close();
    if !is_written {
        let _ = tokio::time::timeout(CLOSING_TIME_MAX, writing).await; // the peer may have stopped reading
    }
}

/// The state of a connection.
///
/// # Invariants
/// * `writes` is empty between two batches: the writes of a batch are sent to the owners before the next read.
struct Connection {
    shared: Arc<Shared>,
    conn: Arc<Conn>,
    peer: Hello,
    /// The feature level of the peer's build.
    peer_level: u32,
    /// Set while the peer is a balancer whose connection is open.
    announcer: Option<Arc<Announcer>>,
    /// The peer's permissions.
    caller: Caller,
    /// The snapshot that is being received on this connection.
    incoming: Option<IncomingSnapshot>,
    /// The writes of the current batch that were not sent yet, by owner.
    writes: Vec<Vec<(ShardId, WriteJob)>>,
    /// When the current batch was received, by the node's clock.
    batch_received_at: u64,
    /// Number of frames in the current batch.
    batch_frames: usize,
    /// Scratch buffer for small values.
    value: Vec<u8>,
}

impl Connection {
    /// Handles the frames of one read. Returns when the connection may be read again.
    async fn batch(&mut self, frames: &mut Vec<Frame>) {
        debug_assert!(self.writes.iter().all(Vec::is_empty), "writes of the last batch were not sent");
        let client_frames = frames.iter().filter(|frame| frame.header.kind.class() != Class::OneWay).count();
        if client_frames > 0 {
            self.shared.count_client_frames(client_frames as u64);
        }
        if self.peer.role == Role::Client {
            self.shared.direct_requests.fetch_add(client_frames as u64, Ordering::Relaxed);
        }
        yielding::count_requests(client_frames, frames.len() - client_frames);
        if self.shared.write_pause.is_active() {
            self.wait_for_write_pause(frames).await;
        }
        self.prefetch(frames);
        (self.batch_received_at, self.batch_frames) = (self.shared.clock.now(), frames.len());
        let needs_map = !self.caller.is_trusted() || !shkv_proto::Feature::Slots.is_in(self.peer_level);
        let routes = if needs_map { self.shared.routes() } else { None };
        let map = routes.as_deref().map(Routes::map);
        let mut is_backlogged = false;
        for frame in frames.drain(..) {
            if frame.header.kind == Kind::Raft {
                self.raft(&frame);
                continue;
            }
            if frame.header.kind == Kind::AppendEntries {
                self.append_entries(&frame.tail);
                continue;
            }
            let reply = self.conn.begin(Header { kind: counted_kind(&frame), ..frame.header }, self.batch_received_at);
            let has_right = self
                .caller
                .check(&frame, map)
                .and_then(|()| map.map_or(Ok(()), |map| check_routing(self.peer_level, map, frame.header.shard)));
            if let Err(failure) = has_right.and_then(|()| frame.header.kind.check_sender(self.peer.role)) {
                reply.failed(&failure);
                continue;
            }
            match WriteKind::from_request(frame.header.kind) {
                Some(kind) => {
                    if let Err((reply, failure)) = self.write(kind, frame, reply).await {
                        reply.failed(&failure);
                    }
                }
                None if is_backlogged && matches!(frame.header.kind, Kind::Get | Kind::GetWithExpiry) => {
                    reply.refuse_for_backlog();
                }
                None => self.handle_other(frame, reply).await,
            }
            if self.conn.outbox.bytes() > OUTBOX_BYTES_SOFT {
                self.send_writes().await;
                self.conn.outbox.drained_to(OUTBOX_BYTES_SOFT / 2).await;
                is_backlogged = self.conn.has_turn_ended(self.batch_received_at);
            }
        }
        self.send_writes().await;
        self.conn.in_flight_at_most(CREDIT_REQUESTS - 1).await;
    }

    /// Delays a batch with clients' writes during a write pause. Writes from other nodes are not delayed, because they finish transactions
    /// that were started before the pause.
    async fn wait_for_write_pause(&self, frames: &[Frame]) {
        let writes = frames.iter().any(|frame| frame.header.kind.is_write());
        if writes && !matches!(self.peer.role, Role::Node(_)) {
            backup::write_pause_ended(&self.shared).await;
        }
    }

    /// Prefetches the rows in memory that the gets of a batch will read, so that their cache misses overlap.
    fn prefetch(&self, frames: &[Frame]) {
        if frames.len() < PREFETCHED_MIN {
            return;
        }
        let gets = frames.iter().filter(|frame| frame.header.kind == Kind::Get);
        let key = |frame| codec::decode_borrowed::<Get<'_>>(frame).ok().map(|get| get.key);
        // Filled in place: moving an array of this size costs more than the prefetch saves.
        let mut keys: SmallVec<(ShardId, &[u8]), PREFETCHED> = SmallVec::new();
        keys.extend(gets.filter_map(|frame: &Frame| Some((frame.header.shard, key(&frame.head)?))));
        if keys.len() < PREFETCHED_MIN {
            return;
        }
        keys.sort_unstable_by_key(|(shard, _)| *shard);
        for shard_keys in keys.chunk_by(|(one, _), (other, _)| one == other) {
            if let Some(replica_view) = self.shared.replica_view(shard_keys[0].0) {
                replica_view.view.read().active.prefetch(shard_keys.iter().map(|(_, key)| *key));
            }
        }
    }

    /// Sends the writes of the batch to their owners, in one message per owner.
    async fn send_writes(&mut self) {
        for (owner, writes) in self.writes.iter_mut().enumerate() {
            if !writes.is_empty() {
                self.shared.send(owner, Message::Writes(std::mem::take(writes))).await;
            }
        }
    }

    /// Checks a write and adds it to `writes`, or starts a transaction if its keys are in several shards.
    async fn write(&mut self, kind: WriteKind, mut frame: Frame, reply: Reply) -> Result<(), (Reply, Failure)> {
        let epoch = self.shared.epoch();
        let Some(replica_view) = self.shared.replica_view(frame.header.shard) else {
            return Err((reply, Failure::WrongShard { epoch }));
        };
        frame.header.epoch = replica_view.routed_by(frame.header.epoch);
        if replica_view.shard == ShardId::SYSTEM && self.peer.role == Role::Client {
            let text = "only balancers may write to the system keyspace";
            return Err((reply, Failure::refusal(RefusalCode::NotAllowed, text)));
        }
        let check_key_owner = |keyspace, key: &[u8]| match kind {
            WriteKind::FillRows if reserved::ETCD_ROWS.contains(&key) => {
                replica_view.check_fits_etcd().and_then(|()| replica_view.check_restored_key(keyspace, key, epoch))
            }
            WriteKind::FillRows => replica_view.check_restored_key(keyspace, key, epoch),
            WriteKind::Etcd => replica_view.check_fits_etcd().and_then(|()| replica_view.check_serves(keyspace, epoch)),
            _ => replica_view.check_owns_key(keyspace, key, epoch),
        };
        let scope = machine::check(kind, &frame.head, &frame.tail, check_key_owner).and_then(|scope| {
            machine::check_level(kind, &frame.head, self.shared.levels.cluster())?;
            let WriteScope::WithRanges(keyspace) = scope else { return Ok(scope) };
            replica_view.check_serves(keyspace, epoch)?;
            Ok(machine::scope_with_ranges(kind, &frame.head, keyspace, &replica_view.part))
        });
        if scope.is_ok()
            && let Some(room) = self.shared.room_of(&replica_view)
            && let Err(failure) = Box::pin(room.check(&self.shared.space, &replica_view, &frame)).await
        {
            // A retry needs no room if an earlier attempt was applied.
            let id = retry_id_of(&frame);
            match id.and_then(|id| machine::recorded_result(&replica_view.view.read(), kind, id)) {
                None => return Err((reply, defer_refusal(id, failure))),
                Some(result) if matches!(scope, Ok(WriteScope::OneShard)) => {
                    Waiter::remote(reply, u64::MAX, frame.header.epoch).answer(result);
                    return Ok(());
                }
                Some(_) => {} // the coordinator responds with it when the participants have finished
            }
        }
        match scope {
            Ok(WriteScope::OneShard) => {}
            Ok(WriteScope::SeveralShards | WriteScope::WithRanges(_)) => {
                tokio::spawn(boxed(txn::run(self.shared.clone(), replica_view, frame, reply)));
                return Ok(());
            }
            Err(failure) => return Err((reply, failure)),
        }
        if kind == WriteKind::Prepare {
            crash_at(Step::PrepareReceived);
        }
        let deadline = self.batch_received_at + frame.header.timeout().as_nanos() as u64;
        let waiter = Waiter::remote(reply.deferred(), deadline, frame.header.epoch);
        let job = WriteJob::new(kind, frame.head, frame.tail, waiter, self.batch_received_at);
        let owner = self.shared.owner_of(replica_view.shard);
        if self.writes.len() <= owner {
            self.writes.resize_with(owner + 1, Vec::new);
        }
        let writes = &mut self.writes[owner];
        if writes.is_empty() {
            writes.reserve(self.batch_frames);
        }
        writes.push((replica_view.shard, job));
        Ok(())
    }

    /// Passes Raft messages to the owners of their shards.
    fn raft(&self, frame: &Frame) {
        let Role::Node(from) = self.peer.role else { return };
        let messages: Vec<RaftMessage> = match codec::decode(&frame.head) {
            Ok(messages) => messages,
            Err(error) => return tracing::warn!("cannot decode Raft messages: {error}"),
        };
        let mut tail = frame.tail.clone();
        let mut by_owner: Vec<Vec<(RaftMessage, Vec<Bytes>)>> = Vec::new();
        let messages_per_owner = messages.len() / self.shared.owners() + 1;
        for message in messages {
            let mut data = Vec::with_capacity(message.entries.len());
            for entry in &message.entries {
                if entry.data_bytes as usize > tail.len() {
                    return tracing::warn!("ignored Raft messages whose entries are longer than their frame");
                }
                let bytes = tail.split_to(entry.data_bytes as usize);
                // The log caches entries for a while; a small entry must not keep the whole read buffer in memory.
                data.push(if bytes.len() < SHARE_BYTES_MIN { Bytes::copy_from_slice(&bytes) } else { bytes });
            }
            let owner = self.shared.owner_of(message.shard);
            if by_owner.len() <= owner {
                by_owner.resize_with(owner + 1, || Vec::with_capacity(messages_per_owner));
            }
            by_owner[owner].push((message, data));
        }
        for (owner, messages) in by_owner.into_iter().enumerate() {
            if !messages.is_empty() {
                self.shared.try_send(owner, Message::Raft(from, messages)); // if the mailbox is full, Raft sends them again
            }
        }
    }

    /// Passes compact AppendEntries messages to all owners. Each owner handles only the messages for its shards.
    fn append_entries(&self, appends: &Bytes) {
        // Entries are in memory until they are applied; small ones must not keep the whole read buffer in memory.
        let copied = (appends.len() < SHARE_BYTES_MIN).then(|| Bytes::copy_from_slice(appends));
        let appends = copied.as_ref().unwrap_or(appends);
        if let Role::Node(from) = self.peer.role {
            for owner in 0..self.shared.owners() {
                // If the mailbox is full, Raft sends them again.
                self.shared.try_send(owner, Message::Appends(from, appends.clone()));
            }
        }
    }

    /// Handles a request that is not a write. The caller has checked the sender.
    async fn handle_other(&mut self, frame: Frame, reply: Reply) {
        let shared = &self.shared;
        // A client that only lists or watches rows must learn of a swap, too. Balancers read the map on their own.
        if self.peer.role == Role::Client
            && matches!(frame.header.kind, Kind::Scan | Kind::Count | Kind::Changes | Kind::TakeSnapshot)
            && let Some(Err(failure)) =
                shared.replica_view(frame.header.shard).map(|it| it.check_fence(frame.header.epoch))
        {
            return reply.failed(&failure);
        }
        match frame.header.kind {
            Kind::Get | Kind::GetWithExpiry => reads::get(shared, &frame, reply, &mut self.value),
            Kind::GetMany => reads::get_many::get_many(shared, &frame, reply, &mut self.value),
            Kind::EtcdRead | Kind::EtcdWatch => reads::etcd::serve(shared, frame, reply),
            Kind::Validate => reads::validate::validate(shared, &frame, reply),
            Kind::GetManyAt => drop(tokio::spawn(boxed(reads::past::get_many(shared.clone(), frame, reply)))),
            Kind::TakeSnapshot | Kind::KeepSnapshot | Kind::ListSnapshots | Kind::SetHistory | Kind::MarkShard => {
                tokio::spawn(boxed(snapshots::serve(shared.clone(), frame, reply)));
            }
            Kind::Scan => {
                let context = scan::ScanContext::of(&frame);
                let Some((scan, reply)) = head_of::<Scan>(&frame, reply) else { return };
                if scan.other_shards.is_empty() {
                    tokio::spawn(boxed(scan::scan(shared.clone(), context, scan, reply)));
                } else {
                    scan::merged_scan(shared, context.shard, &scan, reply);
                    tokio::task::yield_now().await; // lets the thread's other connections run between the merged scans of a batch
                }
            }
            Kind::Count => drop(tokio::spawn(boxed(reads::count::count(shared.clone(), frame, reply)))),
            Kind::ScanClosed => drop(tokio::spawn(boxed(scan::scan_closed(shared.clone(), frame, reply)))),
            Kind::Changes => {
                let Some((request, reply)) = head_of(&frame, reply) else { return };
                let (shard, timeout) = (frame.header.shard, frame.header.timeout() / 2);
                let has_marks = frame.tail == WITH_EXPIRY_MARKS;
                tokio::spawn(boxed(changes::changes(shared.clone(), shard, request, has_marks, timeout, reply)));
            }
            Kind::Map => reply.result(
                shared
                    .routes()
                    .map(|routes| MapDone {
                        leaders: leaders(shared, routes.map()),
                        map: self.caller.visible_map(routes.map()),
                    })
                    .ok_or_else(|| Failure::Busy {
                        retry_after_ms: 100,
                        text: "no balancer has sent the map yet".into(),
                    }),
            ),
            Kind::Status => {
                let shared = shared.clone();
                let caller = self.caller.clone();
                tokio::spawn(boxed(async move {
                    let (status, _) = shared.status().await;
                    let map = shared.routes().map(|routes| caller.visible_map(routes.map()));
                    let process = (status.process, status.cpu_us);
                    reply.done(&StatusDone { map, process, nodes: vec![(status.id, Ok(status))], control: None });
                }));
            }
            Kind::Heartbeat => admin::heartbeat(shared.clone(), &self.peer, &frame, reply),
            Kind::Ping => reply.done(&(shkv_net::platform::unix_time().as_millis() as u64)),
            Kind::UseReadMode => {
                let Some((request, reply)) = head_of(&frame, reply) else { return };
                reply.done(&shared.read_mode.handle(&request));
            }
            Kind::Announce => match &self.announcer {
                Some(from) => match shared.announcements.exchange(&frame.head, from, shared.clock.now()) {
                    Ok(done)
                        if codec::encode(&done).is_ok_and(|head| frame.tail[..] == announcements_digest(&head)) =>
                    {
                        reply.done(&());
                    }
                    result => reply.result(result),
                },
                None => reply.failed(&self.not_allowed(frame.header.kind)),
            },
            Kind::CreateReplica => admin::create(shared.clone(), &frame, reply),
            Kind::TransferLeader => admin::transfer(shared.clone(), &frame, reply),
            Kind::ChangeReplicas => admin::change(shared.clone(), &frame, reply),
            Kind::RemoveReplica => admin::remove(shared.clone(), &frame, reply),
            Kind::SnapshotBegin | Kind::SnapshotChunk | Kind::SnapshotHistory | Kind::SnapshotEnd => {
                let Role::Node(from) = self.peer.role else {
                    return reply.failed(&self.not_allowed(frame.header.kind));
                };
                let result = crate::owner::snapshot_stream::receive(shared, from, &mut self.incoming, frame).await;
                if result.is_err() {
                    self.incoming = None;
                }
                reply.result(result);
            }
            Kind::Resolve => {
                let Some((resolve, reply)) = head_of::<Resolve>(&frame, reply) else { return };
                reply.result(resolve::outcome(shared, resolve.txn));
            }
            Kind::CopyAt | Kind::ListChanged | Kind::CopyRows | Kind::PauseWrites => {
                tokio::spawn(boxed(backup::serve(shared.clone(), frame, reply)));
            }
            Kind::ShardClock => {
                let shared = shared.clone();
                tokio::spawn(boxed(async move { reply.result(super::shard_clock::serve(&shared, &frame).await) }));
            }
            Kind::CopyShards => {
                let Some((request, reply)) = head_of(&frame, reply) else { return };
                let (shared, shard) = (shared.clone(), frame.header.shard);
                tokio::spawn(boxed(async move {
                    reply.result(target::take_over(&shared, shard, request, &frame.tail).await);
                }));
            }
            Kind::FetchRows => {
                let (shared, context) = (shared.clone(), scan::ScanContext::of(&frame));
                let Some((request, reply)) = head_of(&frame, reply) else { return };
                tokio::spawn(boxed(async move {
                    match source::fetch(&shared, context.shard, request, &frame.tail, context.deadline).await {
                        Ok((done, tail)) => reply.rows(&done, tail),
                        Err(failure) => reply.failed(&failure),
                    }
                }));
            }
            Kind::FindOutcome => {
                let Some((FindOutcome { id }, reply)) = head_of(&frame, reply) else { return };
                let shared = shared.clone();
                tokio::spawn(boxed(async move {
                    match retried::recall(&shared, frame.header.shard, &id).await {
                        Ok((done, values)) => reply.done_with(&done, values),
                        Err(failure) => reply.failed(&failure),
                    }
                }));
            }
            // Writes and messages without a response are handled before; the others are not for nodes.
            kind @ (Kind::Put
            | Kind::Delete
            | Kind::Batch
            | Kind::DecideBatch
            | Kind::Change
            | Kind::Prepare
            | Kind::FreeingBatch
            | Kind::ReplacingBatch
            | Kind::MaintainingBatch
            | Kind::FreeingPrepare
            | Kind::ReplacingPrepare
            | Kind::MaintainingPrepare
            | Kind::Finish
            | Kind::LockRange
            | Kind::UnlockRange
            | Kind::Advance
            | Kind::Restore
            | Kind::FillRows
            | Kind::Fence
            | Kind::Close
            | Kind::EtcdWrite
            | Kind::SetQuota
            | Kind::RecordBackup
            | Kind::ClaimKeyspace
            | Kind::EndRestoreWait
            | Kind::Raft
            | Kind::AppendEntries
            | Kind::Unknown
            | Kind::Hello
            | Kind::Welcome
            | Kind::Done
            | Kind::Failed
            | Kind::Join
            | Kind::Admin
            | Kind::Level
            | Kind::Leaders
            | Kind::PreferDomains
            | Kind::ReadMode
            | Kind::Access) => reply.failed(&self.not_allowed(kind)),
        }
    }

    fn not_allowed(&self, kind: Kind) -> Failure {
        let text = format!("a {:?} may not send {kind:?} to a node", self.peer.role);
        Failure::refusal(RefusalCode::NotAllowed, text)
    }
}

/// Returns the known leaders of the shards that have a replica on this node.
fn leaders(shared: &Shared, map: &shkv_proto::Map) -> Vec<(ShardId, shkv_proto::NodeId)> {
    map.shards.iter().filter_map(|shard| Some((shard.id, shared.replica_view(shard.id)?.leader()?))).collect()
}

//! The native listener: receives requests from clients and returns the answers of the nodes.
//!
//! Each connection has a reading and a writing task. Requests in flight and bytes waiting to be written are bounded: at the bound the
//! connection is not read, so that TCP flow control slows the client down.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::access_tokens;
use crate::cluster::Cluster;
use crate::control;
use crate::dispatch;
use crate::forward::{Completion, Request};
use crate::read_mode;
use crate::status;
use crate::system;
use crate::system_rows::SystemState;
use shkv_net::admission::{self, ConnectionPermit};
use shkv_net::outbox::{Outbox, SharedStream};
use shkv_net::platform::net::{TcpListener, TcpStream, is_remote};
use shkv_net::pool::LinksByNode;
use shkv_net::request_reader::RequestReader;
use shkv_net::response_budget;
use shkv_net::session::{self, Session, SessionError};
use shkv_net::task::boxed;
use shkv_net::tls::WriteHalf;
use shkv_proto::access::Caller;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::kind::Class;
use shkv_proto::limits::{CREDIT_REQUESTS, Limits, OUTBOX_BYTES_SOFT};
use shkv_proto::message::{
    AWAITS_RESTORE_TAIL, AccessRequest, Admin, BuildInfo, Changes, Failure, Hello, Join, JoinDone, LeadersRequest,
    LevelRequest, MapDone, PreferDomains, ReadModeRequest, RefusalCode, Role, SetQuota, StatusDone, Welcome,
    counted_kind,
};
use shkv_proto::route::Routes;
use shkv_proto::slots::check_routing;
use shkv_proto::tail::AdminTail;
use shkv_proto::{Epoch, Frame, Header, Kind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time after which clients should retry while no map has been read, in milliseconds.
const NO_MAP_RETRY_MS: u32 = 100;

/// Accepts connections until the balancer stops. `kill` closes connections that do not end in time.
pub(crate) async fn listen(cluster: Arc<Cluster>, listener: TcpListener, kill: CancellationToken) {
    let mut link_index = 0;
    loop {
        let report = |error| tracing::warn!(%error, "cannot accept a connection");
        let accepted = admission::accept(&listener, admission::handshake_permit(), report);
        let Some((stream, permit)) = cluster.stop.run_until_cancelled(accepted).await else { return };
        link_index += 1;
        let (cluster, kill) = (cluster.clone(), kill.clone());
        let tasks = cluster.tasks.clone();
        tasks.spawn(boxed(async move {
            let gauge = cluster.metrics.connections.clone();
            gauge.inc();
            let serving = Box::pin(serve(cluster, stream, permit, link_index, kill.clone()));
            match kill.run_until_cancelled(serving).await {
                None | Some(Ok(())) => {}
                Some(Err(error)) => tracing::debug!(%error, "a client's connection ended"),
            }
            gauge.dec();
        }));
    }
}

/// A client's connection.
#[derive(Debug)]
struct ProxyConnection {
    cluster: Arc<Cluster>,
    outbox: Outbox,
    stream: SharedStream<WriteHalf>,
    in_flight: AtomicU32,
    /// Notified when the number of requests in flight falls below the limit, and when it reaches 0.
    freed: Notify,
    link_index: usize,
    role: Role,
    /// The identity and the rights of the client.
    caller: Caller,
    build_info: BuildInfo,
    /// Whether the client is on another machine.
    is_remote: bool,
}

/// Serves a connection. `handshake` is its permit until the handshake is complete.
async fn serve(
    cluster: Arc<Cluster>,
    stream: TcpStream,
    handshake: ConnectionPermit,
    link_index: usize,
    kill: CancellationToken,
) -> Result<(), SessionError> {
    let (is_remote, from) = (is_remote(&stream), stream.peer_addr().ok());
    let mut permit = None;
    let opening = session::accept_with_keyring(stream, cluster.setup.keyring.as_ref(), |hello, build_info| {
        build_info.check_member(hello.role, cluster.level())?;
        let welcome = welcome(&cluster, hello)?;
        permit = Some(admission::admit(hello.role)?);
        Ok(welcome)
    });
    let Some(opened) = cluster.stop.run_until_cancelled(opening).await else { return Ok(()) };
    drop(handshake);
    if let (Err(error), Some(keyring)) = (&opened, &cluster.setup.keyring)
        && let Some(not_logged) = keyring.should_log(error)
    {
        tracing::warn!(target: "shkv::audit", ?from, %error, untold = not_logged, "a connection was refused");
    }
    let Session { reader, writer, peer, build_info, caller, validity } = opened?;
    let mut reader = RequestReader::charged(reader);
    let mut stream = SharedStream::new(writer);
    let connection = Arc::new(ProxyConnection {
        cluster: cluster.clone(),
        outbox: Outbox::for_responses(),
        stream: stream.clone(),
        in_flight: AtomicU32::new(0),
        freed: Notify::new(),
        link_index,
        role: peer.role,
        caller,
        build_info,
        is_remote,
    });
    let writing = connection.clone();
    let mut writing = cluster.tasks.spawn(boxed(kill.run_until_cancelled_owned(async move {
        match writing.outbox.write_to(&mut stream).await {
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => {
                tracing::warn!(client = ?from, "closing a connection: {error}");
            }
            Err(error) => tracing::debug!(%error, "cannot write answers"),
        }
    })));
    let ended = tokio::select! { // requests that the first arm has taken are completed; only their answers are discarded
        biased;
        ended = connection.read_from(&mut reader) => ended,
        _ = &mut writing => return Ok(()), // the client no longer reads; the writer has logged the error
        () = validity.ended() => Ok(()), // the token has expired or was revoked; requests in flight are still answered
    };
    if ended.is_ok() {
        connection.wait_below(1).await; // answers requests in flight before the connection is closed
    }
    connection.outbox.close();
    ended
}

fn welcome(cluster: &Cluster, hello: &Hello) -> Result<Welcome, Failure> {
    let version = hello.common_version()?;
    hello.check_cluster(Some(cluster.id))?;
    Ok(Welcome {
        version,
        cluster: Some(cluster.id),
        role: Role::Balancer,
        name: "balancer".into(),
        limits: Limits::OURS,
    })
}

impl ProxyConnection {
    /// Reads and starts requests until the client closes the connection, violates the protocol, or the balancer stops.
    async fn read_from(self: &Arc<Self>, reader: &mut RequestReader) -> Result<(), SessionError> {
        let mut frames = Vec::new();
        loop {
            match self.cluster.stop.run_until_cancelled(self.next(reader, &mut frames)).await {
                None | Some(Ok(false)) => return Ok(()),
                Some(Ok(true)) => {}
                Some(Err(error)) => return Err(error),
            }
            // Not cancelled by `stop`: a request that was read is completed even while the balancer stops.
            self.start_all(&mut frames).await;
        }
    }

    /// Waits until the client has read enough of its answers, then reads its next requests.
    async fn next(&self, reader: &mut RequestReader, frames: &mut Vec<Frame>) -> Result<bool, SessionError> {
        self.outbox.drained_to(OUTBOX_BYTES_SOFT).await;
        let refuse = |header: Header, failure: &Failure| {
            self.cluster.metrics.count(header.kind, Some(failure));
            self.outbox.push(&failed(header, failure));
        };
        reader.next_batch(frames, refuse).await
    }

    async fn start_all(self: &Arc<Self>, frames: &mut Vec<Frame>) {
        let mut frames = frames.drain(..);
        while frames.len() > 0 {
            self.wait_below(CREDIT_REQUESTS).await;
            if self.role == Role::Client && frames.as_slice()[0].header.kind != Kind::Status {
                self.cluster.flow_control.pace().await;
            }
            // Obtained only after the wait: `links_by_node` keeps links open, including links that are removed while this task waits.
            let (routes, links_by_node, now) = (self.cluster.routes(), self.cluster.pool.nodes(), Instant::now());
            let free_slots = CREDIT_REQUESTS - self.in_flight.load(Ordering::Acquire); // other tasks only decrease the count
            let taken = frames.by_ref().take(free_slots as usize);
            self.in_flight.fetch_add(taken.len() as u32, Ordering::AcqRel);
            self.cluster.metrics.in_flight.inc_by(taken.len() as i64);
            taken.for_each(|frame| self.start_request(&routes, &links_by_node, frame, now));
        }
    }

    /// Waits until fewer than `bound` requests are in flight. Only the reading task may call it.
    async fn wait_below(&self, bound: u32) {
        while self.in_flight.load(Ordering::Acquire) >= bound {
            self.freed.notified().await;
        }
    }

    /// Starts a request, and answers it if that is possible at once.
    fn start_request(self: &Arc<Self>, routes: &Routes, links_by_node: &LinksByNode, frame: Frame, now: Instant) {
        let header = frame.header;
        match self.begin(routes, links_by_node, frame, now) {
            Ok(None) => {}
            Ok(Some(answer)) => self.finish(header, Ok(answer)),
            Err(failure) => self.finish(header, Err(failure)),
        }
    }

    /// Forwards a request, or returns its answer if no node is needed. `None` means that another task will answer.
    fn begin(
        self: &Arc<Self>,
        routes: &Routes,
        links_by_node: &LinksByNode,
        mut frame: Frame,
        now: Instant,
    ) -> Result<Option<Frame>, Failure> {
        let header = frame.header;
        let deadline = now + header.timeout();
        let map = Some(routes.map()).filter(|map| map.epoch != Epoch::NONE);
        self.caller.check(&frame, map)?;
        header.kind.check_sender(self.role)?;
        check_routing(self.build_info.level, routes.map(), header.shard)?;
        if header.kind == Kind::Status {
            let head = status::head(&self.cluster);
            let visible = StatusDone { map: head.map.as_ref().map(|map| self.caller.visible_map(map)), ..head.clone() };
            let mut answer = done(header, &visible)?;
            answer.tail = status::tail(&self.cluster, &head).unwrap_or_default().into();
            return Ok(Some(answer));
        }
        if routes.map().epoch == Epoch::NONE {
            if header.kind == Kind::Join {
                control::note_registration(&self.cluster, self.role, &frame.head);
            }
            let reason = self.cluster.not_ready_reason().unwrap_or_else(|| "it is being read".into());
            let text = format!(
                "the balancer has no shard map yet: {reason}; if that lasts, start a majority of the members with \
                 their data, or see `shkv recover --help`"
            );
            return Err(Failure::Busy { retry_after_ms: NO_MAP_RETRY_MS, text });
        }
        let mut permit = None;
        match header.kind {
            Kind::Get
            | Kind::Put
            | Kind::Delete
            | Kind::Change
            | Kind::GetWithExpiry
            | Kind::Batch
            | Kind::DecideBatch
            | Kind::Scan
            | Kind::Count
            | Kind::ScanClosed
            | Kind::GetMany
            | Kind::Validate
            | Kind::GetManyAt
            | Kind::TakeSnapshot
            | Kind::KeepSnapshot
            | Kind::ListSnapshots
            | Kind::SetHistory
            | Kind::CopyRows
            | Kind::CopyAt
            | Kind::ListChanged
            | Kind::PauseWrites
            | Kind::ShardClock
            | Kind::Advance
            | Kind::Restore
            | Kind::EtcdWrite
            | Kind::EtcdRead
            | Kind::EtcdWatch
            | Kind::FillRows => {}
            Kind::Changes => {
                let changes: Changes = codec::decode(&frame.head).map_err(malformed)?;
                if changes.wait {
                    permit = self.cluster.long_poll_permits.clone().try_acquire_owned().ok();
                    if permit.is_none() {
                        frame.head = codec::encode(&Changes { wait: false, ..changes }).map_err(malformed)?.into();
                    }
                }
            }
            Kind::Map if header.epoch != Epoch::NONE => {
                let connection = self.clone();
                self.cluster.tasks.spawn(boxed(async move {
                    let answer = Box::pin(connection.newest_map(header, deadline)).await;
                    connection.finish(header, answer);
                }));
                return Ok(None);
            }
            Kind::Map => return done(header, &map_done(routes, &self.caller)).map(Some),
            Kind::Admin => {
                let command: Admin = codec::decode(&frame.head).map_err(malformed)?;
                let tail = AdminTail::decode(&frame.tail).map_err(malformed)?;
                let cluster = self.cluster.clone();
                tracing::info!(target: "shkv::audit", by = self.caller.name(), ?command, rule = ?tail.rule, without_quorum = tail.without_quorum, "an operator changes the cluster");
                self.answer_later(header, async move { control::execute_admin_command(&cluster, command, tail).await });
                return Ok(None);
            }
            Kind::Access => {
                let request: AccessRequest = codec::decode(&frame.head).map_err(malformed)?;
                let signer = codec::decode(&frame.tail).unwrap_or_default();
                let (connection, by) = (self.clone(), self.caller.name().to_owned());
                self.cluster.tasks.spawn(boxed(async move {
                    let answer =
                        Box::pin(access_tokens::handle_request(&connection.cluster, (request, signer), by)).await;
                    let answer =
                        answer.and_then(|(head, tail)| Ok(Frame { tail: tail.into(), ..done(header, &head)? }));
                    connection.finish(header, answer);
                }));
                return Ok(None);
            }
            Kind::Join => {
                let join: Join = codec::decode(&frame.head).map_err(malformed)?;
                let (cluster, is_remote) = (self.cluster.clone(), self.is_remote);
                let caller = (self.role, self.build_info.clone());
                let process = codec::decode_prefix(&frame.tail).ok().map(|(process, _)| process);
                let joined = JoinDone { cluster: cluster.id };
                self.answer_later(header, async move {
                    control::join(&cluster, (caller.0, &caller.1), is_remote, join, process).await.map(|()| joined)
                });
                return Ok(None);
            }
            Kind::Level => {
                let request: LevelRequest = codec::decode(&frame.head).map_err(malformed)?;
                let cluster = self.cluster.clone();
                self.answer_later(
                    header,
                    async move { control::feature_level::handle_request(&cluster, request).await },
                );
                return Ok(None);
            }
            Kind::Leaders => {
                let request: LeadersRequest = codec::decode(&frame.head).map_err(malformed)?;
                if let Some(mode) = request.set {
                    tracing::info!(target: "shkv::audit", by = self.caller.name(), ?mode, "an operator sets how leaders are placed");
                }
                let cluster = self.cluster.clone();
                self.answer_later(header, async move { control::place_leaders(&cluster, request).await });
                return Ok(None);
            }
            Kind::PreferDomains => {
                let PreferDomains { domains } = codec::decode(&frame.head).map_err(malformed)?;
                tracing::info!(target: "shkv::audit", by = self.caller.name(), ?domains, "an operator sets the domains of leaders");
                let cluster = self.cluster.clone();
                let change = move |state: &mut SystemState| state.leaders.prefer(&domains, &state.map);
                self.answer_later(header, async move { control::update_state(&cluster, change).await });
                return Ok(None);
            }
            Kind::SetQuota => {
                let request: SetQuota = codec::decode(&frame.head).map_err(malformed)?;
                tracing::info!(target: "shkv::audit", by = self.caller.name(), ?request, "an operator sets a quota");
                let cluster = self.cluster.clone();
                self.answer_later(header, async move { control::set_quota(&cluster, request).await });
                return Ok(None);
            }
            Kind::RecordBackup => {
                let record = codec::decode(&frame.head).map_err(malformed)?;
                let cluster = self.cluster.clone();
                self.answer_later(header, async move { system::record_backup(&cluster, record).await });
                return Ok(None);
            }
            Kind::ClaimKeyspace => {
                let request = codec::decode(&frame.head).map_err(malformed)?;
                let cluster = self.cluster.clone();
                self.answer_later(header, async move { control::claims::handle_request(&cluster, request).await });
                return Ok(None);
            }
            Kind::EndRestoreWait => {
                let cluster = self.cluster.clone();
                self.answer_later(header, async move { control::restore_wait::end(&cluster).await });
                return Ok(None);
            }
            Kind::ReadMode => {
                let request: ReadModeRequest = codec::decode(&frame.head).map_err(malformed)?;
                if let Some(mode) = request.set {
                    tracing::info!(target: "shkv::audit", by = self.caller.name(), ?mode, "an operator sets the read mode");
                }
                let cluster = self.cluster.clone();
                self.answer_later(header, async move { read_mode::handle_request(&cluster, request).await });
                return Ok(None);
            }
            Kind::Unknown
            | Kind::Status
            | Kind::Hello
            | Kind::Welcome
            | Kind::Done
            | Kind::Failed
            | Kind::Heartbeat
            | Kind::UseReadMode
            | Kind::Announce
            | Kind::Ping
            | Kind::CreateReplica
            | Kind::CopyShards
            | Kind::FetchRows
            | Kind::Fence
            | Kind::Close
            | Kind::FindOutcome
            | Kind::TransferLeader
            | Kind::ChangeReplicas
            | Kind::RemoveReplica
            | Kind::Raft
            | Kind::SnapshotBegin
            | Kind::SnapshotChunk
            | Kind::SnapshotHistory
            | Kind::SnapshotEnd
            | Kind::MarkShard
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
            | Kind::Resolve
            | Kind::AppendEntries => {
                let text = format!("balancers do not accept {:?}", header.kind);
                return Err(Failure::refusal(RefusalCode::NotAllowed, text));
            }
        }
        let header = Header { kind: counted_kind(&frame), ..header };
        let completion =
            ForwardedRequest { connection: self.clone(), header, map_epoch: routes.map().epoch, _permit: permit };
        dispatch::start(
            &self.cluster,
            routes,
            links_by_node,
            Request { client_epoch: header.epoch, ..Request::new(frame, now, deadline, self.link_index) },
            dispatch::Stage::Waiting,
            completion,
        );
        Ok(None)
    }

    /// Runs `work` in a task and answers the request with its result.
    fn answer_later<T: serde::Serialize + Send>(
        self: &Arc<Self>,
        header: Header,
        work: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) {
        let connection = self.clone();
        self.cluster.tasks.spawn(boxed(async move {
            let answer = Box::pin(work).await.and_then(|head| done(header, &head));
            connection.finish(header, answer);
        }));
    }

    /// Returns the response with a map that includes all earlier changes.
    async fn newest_map(&self, header: Header, deadline: Instant) -> Result<Frame, Failure> {
        system::catch_up(&self.cluster, deadline).await?;
        let tail = if self.cluster.awaits_restore() { AWAITS_RESTORE_TAIL } else { &[] };
        Ok(Frame { tail: tail.into(), ..done(header, &map_done(&self.cluster.routes(), &self.caller))? })
    }

    /// Answers a request. The node's answer is sent with the client's request id.
    fn finish(&self, header: Header, result: Result<Frame, Failure>) {
        let result = match result {
            Ok(answer) if header.kind.class() == Class::Read && !self.outbox.has_room(answer.wire_bytes()) => {
                Err(response_budget::exceeded())
            }
            result => result,
        };
        self.cluster.metrics.count(header.kind, result.as_ref().err());
        let answer = match result {
            Ok(mut answer) => {
                answer.header.request = header.request;
                answer
            }
            Err(failure) => failed(header, &failure),
        };
        if self.in_flight.load(Ordering::Acquire) == 1 {
            self.outbox.send(&answer, &self.stream); // no other pending answer could share the system call
        } else {
            self.outbox.push(&answer);
        }
        self.cluster.metrics.in_flight.dec();
        let before = self.in_flight.fetch_sub(1, Ordering::AcqRel);
        if before == 1 || before >= CREDIT_REQUESTS {
            self.freed.notify_one();
        }
    }
}

/// A client's request that was forwarded.
struct ForwardedRequest {
    connection: Arc<ProxyConnection>,
    header: Header,
    /// The epoch of this balancer's map when the request arrived.
    map_epoch: Epoch,
    /// The permit of a request that waits for changes.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Completion for ForwardedRequest {
    fn cluster(&self) -> &Arc<Cluster> {
        &self.connection.cluster
    }

    fn complete(self, result: Result<Frame, Failure>) {
        let cluster = &self.connection.cluster;
        let result = result.map_err(|failure| match failure {
            // The client may have the keyspace from a balancer with a newer map.
            Failure::Refusal { code: RefusalCode::UnknownKeyspace, text, .. } if self.header.epoch > self.map_epoch => {
                cluster.map_read_requested.notify_one();
                Failure::Busy { retry_after_ms: NO_MAP_RETRY_MS, text }
            }
            failure => failure,
        });
        self.connection.finish(self.header, result);
    }
}

fn map_done(routes: &Routes, caller: &Caller) -> MapDone {
    let map = caller.visible_map(routes.map());
    let leaders = map.shards.iter().filter_map(|shard| Some((shard.id, routes.leader(shard.id)?))).collect();
    MapDone { map, leaders }
}

#[expect(clippy::needless_pass_by_value, reason = "map_err passes the error by value")]
fn malformed(error: CodecError) -> Failure {
    Failure::malformed(&error)
}

fn done<T: serde::Serialize>(header: Header, head: &T) -> Result<Frame, Failure> {
    let head = codec::encode(head)
        .map_err(|error| Failure::Busy { retry_after_ms: 0, text: format!("the answer is too large: {error}") })?;
    Ok(Frame::new(header.answer(Kind::Done), head, vec![]))
}

fn failed(header: Header, failure: &Failure) -> Frame {
    // An encoded failure is short and cannot exceed the size limit of a head. If it did, the client would read the empty head as an unknown
    // outcome, which is always correct.
    let head = codec::encode(failure).unwrap_or_default();
    Frame::new(header.answer(Kind::Failed), head, failure.tail())
}

//! Requests to the system shard, and the creation of replicas.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits")]

use crate::Bootstrap;
use crate::access_tokens;
use crate::cluster::Cluster;
use crate::control::{self, lease};
use crate::forward::{self, Request, ShardSelector};
use crate::layout::{first_map, with_slots};
use crate::system_rows::{
    self, BACKUP, CONTROLLER, LEASE, META, ROWS_MAX, RestoreWait, RowsError, SLOTS, SystemRow, SystemState,
};
use bytes::Bytes;
use rand::RngExt;
use shkv_net::call::{self, Attempt, AttemptError, RetryKind, Span};
use shkv_net::distance::PeerTime;
use shkv_net::link::{self, CallError};
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::feature::{FLOOR, Feature, is_behind};
use shkv_proto::map::NodeInfo;
use shkv_proto::merge::{Page, Row};
use shkv_proto::message::ListenerKind;
use shkv_proto::message::{
    Batch, BatchDone, BatchOp, Condition, Consistency, Controller, CreateReplica, Failure, Get, GetDone, RecordBackup,
    RefusalCode, RetryId, Scan, ShardStart, WriteId,
};
use shkv_proto::{Epoch, Frame, Header, KeyspaceId, Kind, Map, NodeId, ShardId};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Timeout of a request to the system shard.
const SYSTEM_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(2), 10);
/// Pause between two attempts to read the newest epoch.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of attempts to read all rows at one revision.
const READS_MAX: u32 = 5;
/// Time limit for creating a replica, which needs disk writes.
const CREATE_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum number of replicas that are created concurrently.
const CREATES_MAX: usize = 64;

/// Why the system shard could not be read or written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SystemError {
    /// The request failed.
    #[error("the system shard: {0}")]
    Failure(#[from] Failure),
    /// The rows are invalid.
    #[error(transparent)]
    Rows(#[from] RowsError),
    /// The new map violates an invariant, and was not written.
    #[error("the new map is invalid, and was not stored: {0}")]
    InvalidMap(String),
    /// A message does not decode, or exceeds the limits.
    #[error("the system shard: {0}")]
    Codec(#[from] CodecError),
    /// The rows changed during each of [`READS_MAX`] attempts.
    #[error("the map kept changing while it was read")]
    Unstable,
    /// More than [`ROWS_MAX`] rows.
    #[error("the system shard has more than {ROWS_MAX} rows")]
    TooManyRows,
}

impl SystemError {
    /// Converts the error to the response to a request.
    pub(crate) fn into_failure(self) -> Failure {
        match self {
            Self::Failure(failure) => failure,
            error => Failure::Busy { retry_after_ms: 100, text: error.to_string() },
        }
    }
}

/// Outcome of a conditional write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteResult {
    /// The change was written.
    Done,
    /// The new state equals the old state, so nothing was written.
    Nothing,
    /// The state has changed since it was read: read it again and recompute the change.
    Stale,
    /// Another balancer holds the controller lease.
    Deposed,
}

/// Reads the system shard; `None` if the creation of the cluster is incomplete. Raises a level below the floor first.
pub(crate) async fn read(cluster: &Arc<Cluster>) -> Result<Option<SystemState>, SystemError> {
    for _ in 0..READS_MAX {
        match read_stored(cluster).await? {
            Some(state) if is_behind(state.level.level, FLOOR) => {
                Box::pin(control::feature_level::raise_to_floor(cluster, &state)).await?;
            }
            state => return Ok(state),
        }
    }
    Err(SystemError::Unstable)
}

async fn read_stored(cluster: &Arc<Cluster>) -> Result<Option<SystemState>, SystemError> {
    let rows = rows(cluster).await?;
    // Revocations are loaded before the map is installed, because tokens are accepted from then on.
    access_tokens::load_revoked(cluster.setup.keyring.as_ref(), &rows);
    let backup = rows.iter().find(|row| row.key == BACKUP).and_then(|row| serde_json::from_slice(&row.value).ok());
    cluster.metrics.last_backup.set(backup);
    Ok(system_rows::state_of(cluster.id, &rows)?)
}

/// Stores the last moment of a backup. The other balancers see it when they next read the system shard.
pub(crate) async fn record_backup(cluster: &Arc<Cluster>, mut record: RecordBackup) -> Result<(), Failure> {
    // A manual backup must not hide that the timer has stopped.
    if let Some((_, interval)) = cluster.metrics.last_backup.age_and_interval().filter(|_| record.every_ms == 0) {
        record.every_ms = interval.as_millis() as u64;
    }
    let value = serde_json::to_vec(&record).map_err(|error| Failure::unknown(error.to_string()))?;
    let put = BatchOp::Put { key: BACKUP, value_bytes: value.len() as u32, condition: Condition::Always };
    conditional(cluster, vec![put], value).await.map_err(SystemError::into_failure)?;
    cluster.metrics.last_backup.set(Some(record));
    Ok(())
}

/// Returns the version and the value of the row [`SLOTS`], unless it has the version `known`, or does not exist.
pub(crate) async fn read_slots(
    cluster: &Arc<Cluster>,
    known: Option<u64>,
) -> Result<Option<(u64, Vec<u8>)>, SystemError> {
    // All members poll it, and its size grows with their number.
    let end = shkv_proto::keys::bound_after(SLOTS, false);
    let scan = Scan { keys_only: true, ..Scan::range(KeyspaceId::SYSTEM, SLOTS.to_vec(), Some(end)) };
    let answer = request(cluster, Kind::Scan, codec::encode(&scan)?, vec![]).await?;
    if Page::decode(&answer.head, answer.tail)?.rows.first().is_none_or(|row| Some(row.version) == known) {
        return Ok(None);
    }
    Ok(get(cluster, SLOTS).await?.map(|row| (row.version, row.value)))
}

/// Writes the row [`SLOTS`] if it has `version`. Returns its new version; `None` if it has another one.
pub(crate) async fn write_slots(
    cluster: &Arc<Cluster>,
    version: Option<u64>,
    value: Vec<u8>,
) -> Result<Option<u64>, SystemError> {
    let condition = version.map_or(Condition::Absent, Condition::Version);
    conditional(cluster, vec![BatchOp::Put { key: SLOTS, value_bytes: value.len() as u32, condition }], value).await
}

/// Reads all rows of the system shard at one revision.
pub(crate) async fn rows(cluster: &Arc<Cluster>) -> Result<Vec<SystemRow>, SystemError> {
    for _ in 0..READS_MAX {
        if let Some(rows) = read_once(cluster).await? {
            return Ok(rows);
        }
    }
    Err(SystemError::Unstable)
}

/// Tries to read all rows at one revision; `None` if they changed between two pages.
async fn read_once(cluster: &Arc<Cluster>) -> Result<Option<Vec<SystemRow>>, SystemError> {
    let mut scan = Scan::range(KeyspaceId::SYSTEM, vec![], None);
    let mut rows = Vec::new();
    let mut revision = None;
    loop {
        let answer = request(cluster, Kind::Scan, codec::encode(&scan)?, vec![]).await?;
        let page = Page::decode(&answer.head, answer.tail)?;
        if revision.is_some_and(|revision| revision != page.revision) {
            return Ok(None);
        }
        revision = Some(page.revision);
        let row = |row: Row| SystemRow { key: row.key.to_vec(), version: row.version, value: row.value.to_vec() };
        rows.extend(page.rows.into_iter().map(row));
        if rows.len() > ROWS_MAX {
            return Err(SystemError::TooManyRows);
        }
        match page.next {
            None => return Ok(Some(rows)),
            Some(next) => scan = scan.resumed(next),
        }
    }
}

/// Waits until the installed map includes all changes that were written before this call, also by other balancers.
///
/// # Errors
/// [`Failure::Busy`] if the system shard cannot be read or the map does not arrive in time.
pub(crate) async fn catch_up(cluster: &Arc<Cluster>, until: Instant) -> Result<(), Failure> {
    let busy =
        |text: String| Failure::Busy { retry_after_ms: 100, text: format!("cannot read the newest shard map: {text}") };
    if cluster.with_routes(|routes| routes.map().epoch == Epoch::NONE) {
        cluster.newer_map(Epoch::NONE, until).await;
    }
    let meta = loop {
        match tokio::time::timeout_at(until, get(cluster, META)).await {
            Ok(Ok(meta)) => break meta,
            // The attempt may have failed because a leader election is in progress.
            Ok(Err(SystemError::Failure(Failure::Busy { .. }))) if Instant::now() + CATCH_UP_PAUSE < until => {
                tokio::time::sleep(CATCH_UP_PAUSE).await;
            }
            Ok(Err(error)) => return Err(busy(error.to_string())),
            Err(elapsed) => return Err(busy(elapsed.to_string())),
        }
    };
    let newest = Epoch(meta.map_or(0, |row| row.version));
    let is_current = || cluster.with_routes(|routes| routes.map().epoch >= newest);
    if !is_current() {
        cluster.newer_map(Epoch(newest.0 - 1), until).await;
    }
    if is_current() { Ok(()) } else { Err(busy(format!("epoch {newest} was not received in time"))) }
}

/// Replaces `before` by `after` if the state has not changed. If `as_controller` is set, the `controller` row must also still have that
/// version, which means that this balancer holds the lease.
pub(crate) async fn write(
    cluster: &Arc<Cluster>,
    before: &SystemState,
    after: &SystemState,
    as_controller: Option<u64>,
) -> Result<WriteResult, SystemError> {
    let Some((head, tail)) = before.batch_to(after, as_controller)? else { return Ok(WriteResult::Nothing) };
    // No balancer reads an invalid map, so none could ever correct it.
    if let Err(text) = after.map.check() {
        let error = SystemError::InvalidMap(text);
        tracing::error!("{error}");
        return Err(error);
    }
    // The controller reads the state again in its next round, so it needs no outcome.
    let written = match as_controller {
        Some(_) => request(cluster, Kind::Batch, head, tail).await,
        None => write_once(cluster, &head, &tail).await,
    };
    match written {
        Ok(_) => Ok(WriteResult::Done),
        Err(Failure::Condition { operation: 0, .. }) if as_controller.is_some() => Ok(WriteResult::Deposed),
        Err(Failure::Condition { .. }) => Ok(WriteResult::Stale),
        Err(failure) => Err(failure.into()),
    }
}

/// Sends a batch with a write id, so that it can be repeated when the leader fails or is silent.
async fn write_once(cluster: &Arc<Cluster>, head: &[u8], tail: &[u8]) -> Result<Frame, Failure> {
    let started = Instant::now();
    let first = WriteId { client: platform::rng().random_range(1..=u64::MAX), sequence: 1, answered: 0, age_ms: 0 };
    let send = |id: WriteId| async move {
        let id = Some(RetryId::Write(id));
        let head = codec::decode_borrowed(head).and_then(|batch| codec::encode(&Batch { id, ..batch }));
        request(cluster, Kind::Batch, head.map_err(|error| Failure::malformed(&error))?, tail.to_vec()).await
    };
    let unknown = match send(first).await {
        Err(unknown @ Failure::Unknown { .. }) => unknown,
        known => return known,
    };
    match send(WriteId { age_ms: 1 + started.elapsed().as_millis() as u32, ..first }).await {
        known @ (Ok(_) | Err(Failure::Condition { .. })) => known,
        Err(_) => Err(unknown),
    }
}

/// Writes the first map, with the highest feature level that all its nodes support. An existing map is kept.
pub(crate) async fn write_first(
    cluster: &Arc<Cluster>,
    nodes: &[NodeInfo],
    mut layout: Bootstrap,
) -> Result<(), SystemError> {
    let empty = SystemState::of(Map::empty(cluster.id));
    let mut map = first_map(cluster.id, nodes, layout);
    let level = cluster.health(|health, now| control::feature_level::supported_level(health, &map, now)).level;
    if cluster.setup.listeners.all.iter().any(|it| it.kind == ListenerKind::RedisCluster) {
        if cluster.setup.is_default_auto {
            layout.shards = layout.shards.max(nodes.len() as u32);
        }
        map = with_slots(first_map(cluster.id, nodes, layout));
    }
    let mut first = SystemState::of(map.clone());
    first.level.level = level;
    if cluster.setup.awaits_restore {
        if !Feature::RestoreWait.is_in(level) {
            let text = "--await-restore needs this release on all nodes";
            return Err(Failure::refusal(RefusalCode::Version, text).into());
        }
        first.restore_wait = Some(RestoreWait::default());
    }
    if cluster.setup.is_default_auto
        && let Some(keyspace) = map.keyspaces.first()
        && let Err(failure) = control::auto_sharding::enable(&mut first, keyspace.id)
    {
        tracing::warn!("keyspace {} keeps its number of shards: {failure}", keyspace.name);
    }
    write(cluster, &empty, &first, None).await.map(drop)
}

/// Reads the rows of the controller lease and the current holder.
pub(crate) async fn lease(
    cluster: &Arc<Cluster>,
    consistency: Consistency,
) -> Result<(lease::LeaseRows, Option<Controller>), SystemError> {
    let (controller_row, lease_row) =
        tokio::try_join!(get_with(cluster, CONTROLLER, consistency), get_with(cluster, LEASE, consistency))?;
    let controller = controller_row.as_ref().map(system_rows::value_of::<Controller>).transpose()?;
    let held =
        controller.as_ref().zip(controller_row.as_ref()).map(|(controller, row)| (controller.balancer, row.version));
    Ok((lease::LeaseRows { controller: held, lease: lease_row.map(|row| row.version) }, controller))
}

/// Reads a row; `None` if it does not exist.
pub(crate) async fn get(cluster: &Arc<Cluster>, key: &[u8]) -> Result<Option<SystemRow>, SystemError> {
    get_with(cluster, key, Consistency::Linearizable).await
}

async fn get_with(
    cluster: &Arc<Cluster>,
    key: &[u8],
    consistency: Consistency,
) -> Result<Option<SystemRow>, SystemError> {
    let head = codec::encode(&Get { keyspace: KeyspaceId::SYSTEM, key, consistency })?;
    let answer = send(cluster, Frame::new(Header::new(Kind::Get), head, vec![]), consistency).await?;
    let done: GetDone = codec::decode(&answer.head)?;
    Ok(done.version.map(|version| SystemRow { key: key.to_vec(), version, value: answer.tail.to_vec() }))
}

/// Takes the controller lease if its rows are unchanged. Returns the new version of `controller`, or `None` if they have changed.
pub(crate) async fn take_lease(
    cluster: &Arc<Cluster>,
    rows: lease::LeaseRows,
    controller: &Controller,
) -> Result<Option<u64>, SystemError> {
    let unchanged = |version: Option<u64>| version.map_or(Condition::Absent, Condition::Version);
    let value = codec::encode(controller)?;
    let condition = unchanged(rows.controller.map(|(_, version)| version));
    let ops = vec![
        BatchOp::Check { key: LEASE, condition: unchanged(rows.lease) },
        BatchOp::Put { key: CONTROLLER, value_bytes: value.len() as u32, condition },
    ];
    write_lease(cluster, ops, value).await
}

/// Releases the controller lease if `controller` still has this version.
pub(crate) async fn release_lease(cluster: &Arc<Cluster>, version: u64, term: u64) -> Result<(), SystemError> {
    let value = codec::encode(&Controller { balancer: lease::NO_BALANCER, addr: String::new(), term })?;
    let condition = Condition::Version(version);
    let ops = vec![BatchOp::Put { key: CONTROLLER, value_bytes: value.len() as u32, condition }];
    write_lease(cluster, ops, value).await.map(drop)
}

/// Renews the controller lease. Returns `false` if `controller` has another version.
pub(crate) async fn renew_lease(cluster: &Arc<Cluster>, version: u64) -> Result<bool, SystemError> {
    let value = codec::encode(&version)?;
    let ops = vec![
        BatchOp::Check { key: CONTROLLER, condition: Condition::Version(version) },
        BatchOp::Put { key: LEASE, value_bytes: value.len() as u32, condition: Condition::Always },
    ];
    Ok(write_lease(cluster, ops, value).await?.is_some())
}

/// Like [`conditional`], but is not repeated. The next check reads the lease again, so the shard need store no outcome.
async fn write_lease(cluster: &Arc<Cluster>, ops: Vec<BatchOp<'_>>, tail: Vec<u8>) -> Result<Option<u64>, SystemError> {
    let head = codec::encode(&Batch { keyspace: KeyspaceId::SYSTEM, ops, id: None })?;
    revision_of(request(cluster, Kind::Batch, head, tail).await)
}

/// Applies all operations atomically and once, and returns the new revision; `None` if a condition does not hold.
pub(crate) async fn conditional(
    cluster: &Arc<Cluster>,
    ops: Vec<BatchOp<'_>>,
    tail: Vec<u8>,
) -> Result<Option<u64>, SystemError> {
    let head = codec::encode(&Batch { keyspace: KeyspaceId::SYSTEM, ops, id: None })?;
    revision_of(write_once(cluster, &head, &tail).await)
}

fn revision_of(written: Result<Frame, Failure>) -> Result<Option<u64>, SystemError> {
    match written {
        Ok(answer) => {
            let done: BatchDone = codec::decode(&answer.head)?;
            let revision = done.revisions.iter().find(|(shard, _)| *shard == ShardId::SYSTEM);
            Ok(Some(
                revision
                    .map(|(_, revision)| *revision)
                    .ok_or_else(|| Failure::unknown("the response has no revision"))?,
            ))
        }
        Err(Failure::Condition { .. }) => Ok(None),
        Err(failure) => Err(failure.into()),
    }
}

async fn request(cluster: &Arc<Cluster>, kind: Kind, head: Vec<u8>, tail: Vec<u8>) -> Result<Frame, Failure> {
    send(cluster, Frame::new(Header::new(kind), head, tail), Consistency::Linearizable).await
}

async fn send(cluster: &Arc<Cluster>, frame: Frame, consistency: Consistency) -> Result<Frame, Failure> {
    let request = Request {
        frame,
        selector: ShardSelector::Shard(ShardId::SYSTEM, consistency),
        is_internal: true,
        received: Instant::now(),
        deadline: Instant::now() + SYSTEM_TIME_MAX.get(),
        link_index: 0,
        resolved_at: None,
        client_epoch: Epoch::NONE,
        is_tentative: false,
        yields_to_locks: false,
        outcome_wait: None,
        is_patient: false,
    };
    forward::forward(cluster, &cluster.routes(), request).await
}

/// Creates replicas, unless they exist already. Replicas that campaign are created last: otherwise they would request votes from
/// replicas that do not exist yet, and wait a whole election timeout before the next attempt. Only the system
/// shard is created without a `state`.
pub(crate) async fn create_all(
    cluster: &Arc<Cluster>,
    creations: Vec<(NodeId, CreateReplica)>,
    state: Option<&SystemState>,
) -> Result<(), CallError> {
    let (last, first) = creations.into_iter().partition(|(_, create)| create.campaign);
    create_concurrently(cluster, first, state).await?;
    create_concurrently(cluster, last, state).await
}

async fn create_concurrently(
    cluster: &Arc<Cluster>,
    creations: Vec<(NodeId, CreateReplica)>,
    state: Option<&SystemState>,
) -> Result<(), CallError> {
    let mut creations = creations.into_iter();
    let mut in_flight = JoinSet::new();
    loop {
        while in_flight.len() < CREATES_MAX
            && let Some((node, create)) = creations.next()
        {
            let cluster = cluster.clone();
            let start = state.map(|state| state.start_of(create.shard)).unwrap_or_default();
            in_flight.spawn(boxed(async move { create_one(&cluster, node, &create, start).await }));
        }
        match in_flight.join_next().await {
            None => return Ok(()),
            Some(Ok(result)) => result?,
            Some(Err(error)) => return Err(Failure::unknown(error.to_string()).into()),
        }
    }
}

/// Creates one replica. The request is idempotent, so it is retried after every failure except a refusal, up to [`CREATE_TIME_MAX`].
pub(crate) async fn create_one(
    cluster: &Cluster,
    node: NodeId,
    create: &CreateReplica,
    start: ShardStart,
) -> Result<(), CallError> {
    let tail = Bytes::from(start.encode().map_err(|error| Failure::malformed(&error))?);
    let deadline = Instant::now() + CREATE_TIME_MAX;
    let head = Bytes::from(codec::encode(create).map_err(|error| Failure::malformed(&error))?);
    let header = Header { shard: create.shard, ..Header::new(Kind::CreateReplica) };
    let attempt = |next: Attempt| {
        let frame = Frame::new(header, head.clone(), tail.clone());
        async move {
            if let Some(error) = next.previous {
                tracing::debug!(%node, shard = %create.shard, %error, "cannot create a replica yet");
            }
            let Some(links) = cluster.pool.get(node) else {
                return Err(AttemptError::Final(Failure::unknown(format!("the address of node {node} is missing"))));
            };
            link::done_or_failure(links.link(next.number as usize).call(frame, deadline).await?)?;
            Ok(())
        }
    };
    Ok(call::call(RetryKind::Read, Span::until(deadline), attempt).await?)
}

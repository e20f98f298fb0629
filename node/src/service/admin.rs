//! Requests of balancers to a node: heartbeats, creating and removing replicas, changing a shard's replicas, transferring its leadership.

#![expect(clippy::disallowed_methods, reason = "starts tasks: for slow requests; reads the clock: for a deadline")]

use crate::capacity::NodeTimes;
use crate::log::ShardWrite;
use crate::log::recover::Recovered;
use crate::owner::replica_guard::ReplicaTask;
use crate::owner::{Message, Shard};
use crate::replica::{Replica, is_valid};
use crate::replica_view::ReplicaView;
use crate::reply::{Reply, head_of};
use crate::rows::flusher::Job;
use crate::rows::shard_state::ShardState;
use crate::rows::store::disk_waits::disk_wait_us;
use crate::rows::store::{FlushedRows, ReplicaMeta, StoreError};
use crate::rows::view::View;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults;
use shkv_net::distance::PeerTime;
use shkv_net::member::{self, Member};
use shkv_net::task::boxed;
use shkv_proto::feature::{FLOOR, is_behind};
use shkv_proto::message::{
    AWAITED_MOMENT, ChangeReplicas, CreateReplica, Failure, Heartbeat, Hello, NodeKeyspaces, NodeNotice, NodeStatus,
    NodeStorage, REVISION_JUMP_MAX, RefusalCode, RemoveReplica, RestoreState, Role, ShardStart, SnapshotHead,
    TransferLeader,
};
use shkv_proto::tail::{HeartbeatDoneTail, HeartbeatTail};
use shkv_proto::{Frame, ReplicaId, ShardId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Maximum length of the stored reason for a node's removal from its cluster, in characters.
const REASON_CHARS_MAX: usize = 1024;
/// Maximum time for which a new replica waits for connections to the other voters before it campaigns. If a vote request
/// is lost, the next election starts only after an election timeout.
const CONNECT_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(500), 4);

/// Handles a heartbeat: stores the members' addresses, the map and the feature level, and replies with the node's status.
pub fn heartbeat(shared: Arc<Shared>, peer: &Hello, frame: &Frame, reply: Reply) {
    let Some((heartbeat, reply)) = head_of::<Heartbeat>(frame, reply) else { return };
    let is_same_cluster = peer.cluster.is_some() && peer.cluster == shared.cluster();
    if let Some(reason) = heartbeat.retired {
        if peer.role != Role::Balancer || !is_same_cluster {
            let text = "only a balancer of the node's own cluster may retire it";
            return reply.failed(&Failure::refusal(RefusalCode::NotAllowed, text));
        }
        let reason: String = reason.chars().take(REASON_CHARS_MAX).collect();
        if let Err(failure) = shared.retire(&reason) {
            return reply.failed(&failure);
        }
    }
    let tail = HeartbeatTail::decode(&frame.tail);
    // Below the floor, revoked tokens have another form. Without them no token may be accepted, so the map is ignored.
    let is_below_floor = tail.as_ref().is_some_and(|tail| is_behind(tail.level.cluster, FLOOR));
    let mut redis_loads = Vec::new();
    if peer.role == Role::Balancer {
        shared.record_heartbeat();
        if let Some(tail) = tail.filter(|_| is_same_cluster && !is_below_floor) {
            // If all nodes relayed them, the traffic would grow with the third power of the number of members.
            if shared.replica_view(ShardId::SYSTEM).is_some() {
                redis_loads = shared.redis_loads.exchange(tail.redis, shared.clock.now());
            }
            if let Some(keyring) = shared.peers.keyring() {
                keyring.revoke(tail.revoked); // before the map is set: without a map no token is accepted
            }
            if let Some(quotas) = tail.quotas {
                let routes = shared.routes();
                let shards = |keyspace| routes.iter().flat_map(move |routes| routes.map().shards_of(keyspace));
                let record_bytes =
                    |keyspace| shards(keyspace).map(|it| shared.sizes.hidden_bytes(it.id)).max().unwrap_or(0);
                shared.quotas.replace(quotas, shared.clock.now(), record_bytes);
            }
            if let Err(failure) = shared.raise_level(tail.level.cluster) {
                return reply.failed(&failure);
            }
        }
    }
    shared.peers.set_addrs(&heartbeat.addrs);
    if let Some(map) = heartbeat.map.filter(|_| !is_below_floor) {
        match map.check() {
            Ok(()) if Some(map.cluster) == shared.cluster() => shared.set_map(map),
            Ok(()) => tracing::warn!("a balancer sent the map of cluster {}", map.cluster),
            Err(error) => tracing::warn!("a balancer sent an invalid map: {error}"),
        }
    }
    tokio::spawn(boxed(async move {
        let (status, load) = shared.status().await;
        let times = NodeTimes {
            now_us: shared.clock.now() / 1_000,
            process_us: status.cpu_us,
            threads_us: load.threads_us.clone(),
            disk_wait_us: disk_wait_us(),
        };
        let notice = NodeNotice {
            is_stopping: shared.is_stopping.load(Ordering::Relaxed),
            restores: BTreeSet::from_iter(shared.restores(&status)).into_iter().collect(),
            sync_us: shared.sync_us.iter().map(|time| time.load(Ordering::Relaxed)).max().unwrap_or(0),
        };
        let space = shared.space.redb_space();
        let storage = NodeStorage {
            rows: load.shards.iter().map(|shard| shard.rows).sum(),
            disk_bytes: space.disk_bytes(),
            returnable_bytes: space.returnable_bytes(),
        };
        let tail = HeartbeatDoneTail {
            levels: Some(shared.levels.report()),
            load: Some(load),
            notice: Some(notice),
            details: Some(shared.details()),
            history: Some(crate::snapshots::report(&shared, &status)),
            keyspaces: Some(report_keyspaces(&shared, &status)),
            capacity: shared.capacity.measure(times),
            short_histories: crate::snapshots::shortened(&shared, &status),
            storage: Some(storage),
            round_trips_us: Some(shared.contacts.round_trips.report_us()),
            direct_requests: Some(shared.direct_requests.load(Ordering::Relaxed)),
            shard_clock_lead_ms: Some(shard_clock_lead_ms(&shared, &status)),
            is_overloaded: Some(member::with(Member::is_overloaded)),
            client_settings: Some(shared.client_settings.lock().clone()),
            starved_of: member::with(Member::starved_of).map(str::to_owned),
            unusable_files: member::with(Member::unusable_files),
            redis_loads,
        };
        reply.done_with(&status, tail.encode().unwrap_or_default().into());
    }));
}

/// Returns how far the latest clock of the node's replicas is ahead of the time of day.
fn shard_clock_lead_ms(shared: &Shared, status: &NodeStatus) -> u64 {
    let replica_views = status.replicas.iter().filter_map(|replica| shared.replica_view(replica.shard));
    let serving = replica_views.filter(|it| !it.is_retired());
    serving.map(|it| it.time.lead_ms(it.view.read().state.clock_ms)).max().unwrap_or(0)
}

/// Returns the etcd keyspaces of the node's replicas, and the sizes that count towards quotas.
fn report_keyspaces(shared: &Shared, status: &NodeStatus) -> NodeKeyspaces {
    let mut report = NodeKeyspaces::default();
    for replica_view in status.replicas.iter().filter_map(|replica| shared.replica_view(replica.shard)) {
        let keyspace = replica_view.keyspace();
        let is_etcd = replica_view.view.read().state.etcd.is_some();
        report.etcd.extend(is_etcd.then_some(keyspace));
        if shared.quotas.of(keyspace).is_some() {
            // The hidden rows of an etcd keyspace are its revisions, which a compaction frees.
            let shard = replica_view.shard;
            let size = if is_etcd { shared.sizes.of(shard) } else { shared.sizes.visible(shard) };
            report.stored.push((shard, size.bytes.unwrap_or(0)));
        }
    }
    shared.sizes.require_exact(report.stored.iter().map(|(shard, _)| *shard).collect());
    report
}

/// Handles a [`CreateReplica`]. Idempotent.
pub fn create(shared: Arc<Shared>, frame: &Frame, reply: Reply) {
    let Some((create, reply)) = head_of::<CreateReplica>(frame, reply) else { return };
    match shard_start(&frame.tail) {
        Ok(start) => {
            drop(tokio::spawn(boxed(async move { reply.result(create_replica(&shared, create, start).await) })));
        }
        Err(failure) => reply.failed(&failure),
    }
}

/// Decodes the tail of a [`CreateReplica`].
fn shard_start(tail: &[u8]) -> Result<ShardStart, Failure> {
    let start @ ShardStart { revision, .. } = ShardStart::decode(tail).map_err(|error| Failure::malformed(&error))?;
    if revision > REVISION_JUMP_MAX {
        let text = format!("the first revision is {revision}; the limit is {REVISION_JUMP_MAX}");
        return Err(Failure::refusal(RefusalCode::Malformed, text));
    }
    Ok(start)
}

/// Returns the stored form of a shard's state before its first log entry.
fn first_state(start: ShardStart) -> Result<Vec<u8>, Failure> {
    if !start.is_closed {
        return Ok(vec![]);
    }
    let restore = Some(Box::new(RestoreState { moment: AWAITED_MOMENT.into(), is_complete: false }));
    ShardState { restore, ..ShardState::default() }.encode().map_err(|error| Failure::malformed(&error))
}

async fn create_replica(shared: &Arc<Shared>, create: CreateReplica, start: ShardStart) -> Result<(), Failure> {
    let conflict = |text: String| Err(Failure::refusal(RefusalCode::Conflict, text));
    let (shard, replica) = (create.shard, create.replica);
    let me = shared.identity.id();
    if !create.replica_nodes.contains(&(replica, me)) {
        return conflict(format!("replica {replica} of shard {shard} is not placed on this node"));
    }
    // A replica that is added later also starts with the group's first voters, and then applies the log from the beginning
    // or gets a snapshot. If it started with the current voters, the membership changes in the log would not apply to them.
    let state = SnapshotHead { voters: create.founders.clone(), ..SnapshotHead::default() };
    if replica.0 == 0 || !is_valid(&state) {
        return conflict(format!("replica {replica} of shard {shard} has invalid founders"));
    }
    shared.identity.join(create.cluster)?;
    shared.peers.set_cluster(create.cluster);
    let Some(_guard) = shared.replica_guards.acquire(shard, ReplicaTask::Create) else {
        // The replica may already exist, and hold the guard because it is receiving a snapshot.
        return match shared.replica_view(shard) {
            Some(replica_view) if replica_view.replica == replica => Ok(()),
            _ => Err(Failure::Busy {
                retry_after_ms: 50,
                text: "a replica of the shard is being created or removed".into(),
            }),
        };
    };
    if let Some(replica_view) = shared.replica_view(shard) {
        if replica_view.replica == replica {
            return Ok(());
        }
        return conflict(format!("this node already has replica {} of shard {shard}", replica_view.replica));
    }
    // The shard's log is reset durably before the replica exists: a new replica must not find the entries, the term or the vote of an
    // earlier replica. This also ensures that the node has a log before its first replica, so that a later start of the node can detect a
    // missing log.
    reset_log(shared, shard).await?;
    let (keyspace, part, replica_nodes) = (create.keyspace, create.part, create.replica_nodes);
    let meta = ReplicaMeta { replica, keyspace, part, replica_nodes, state, revision: start.revision };
    let stored = Box::new(meta.clone());
    let shard_state = first_state(start)?;
    let job = |answer| Job::Create(shard, stored, shard_state, answer);
    let base = shared.flusher.request(job).await.map_err(|error| busy(&error))?;
    let Some(base) = base else {
        return conflict(format!(
            "replica {replica} of shard {shard} was removed from this node before; a replica that comes back needs a new id"
        ));
    };
    if create.campaign {
        shared
            .peers
            .connect_ahead(meta.replica_nodes.iter().map(|(_, node)| *node), Instant::now() + CONNECT_TIME_MAX.get())
            .await;
    }
    let opened = open_shard(shared, shard, meta, base, Recovered::default())
        .map_err(|error| Failure::refusal(RefusalCode::Conflict, error))?;
    // The replica is published before the guard is released. Otherwise a repeated request could create the replica again, which would
    // delete its vote.
    shared.publish_replica(opened.replica_view.clone());
    shared.send(shared.owner_of(shard), Message::AddReplica(Box::new(opened), create.campaign)).await;
    Ok(())
}

/// Handles a [`RemoveReplica`]. Idempotent.
pub fn remove(shared: Arc<Shared>, frame: &Frame, reply: Reply) {
    let shard = frame.header.shard;
    let Some((remove, reply)) = head_of::<RemoveReplica>(frame, reply) else { return };
    tokio::spawn(boxed(async move { reply.result(remove_replica(&shared, shard, remove.replica).await) }));
}

/// Deletes the replica from redb first, then its entries and its vote from the log. A crash in between leaves a log
/// without a replica, which the next start deletes. The other order could leave a replica without its vote, which might
/// vote twice in a term.
async fn remove_replica(shared: &Arc<Shared>, shard: ShardId, replica: ReplicaId) -> Result<(), Failure> {
    let Some(_guard) = shared.replica_guards.acquire(shard, ReplicaTask::Delete) else {
        return Err(Failure::Busy {
            retry_after_ms: 50,
            text: "a replica of the shard is being created or removed".into(),
        });
    };
    if shared.replica_view(shard).is_none_or(|replica_view| replica_view.replica != replica) {
        return Ok(());
    }
    let (done, dropped) = oneshot::channel();
    shared.send(shared.owner_of(shard), Message::Drop(shard, replica, done)).await;
    dropped.await.map_err(|_| stopping())??;
    shared.unpublish_replica(shard, replica);
    shared.flusher.request(|answer| Job::Delete(shard, replica, answer)).await.map_err(|error| busy(&error))?;
    reset_log(shared, shard).await
}

async fn reset_log(shared: &Shared, shard: ShardId) -> Result<(), Failure> {
    shared.log.write(ShardWrite::delete_shard(shard.0)).await.ok_or_else(stopping)
}

fn busy(error: &StoreError) -> Failure {
    Failure::Busy { retry_after_ms: 500, text: error.to_string() }
}

fn stopping() -> Failure {
    Failure::Busy { retry_after_ms: 50, text: "the node is stopping".into() }
}

/// Handles a [`ChangeReplicas`]: makes one membership change of the shard.
pub fn change(shared: Arc<Shared>, frame: &Frame, reply: Reply) {
    let shard = frame.header.shard;
    let Some((step, reply)) = head_of::<ChangeReplicas>(frame, reply) else { return };
    tokio::spawn(boxed(async move {
        let (done, answered) = oneshot::channel();
        shared.send(shared.owner_of(shard), Message::Change(shard, step, done)).await;
        reply.result(answered.await.unwrap_or_else(|_| Err(stopping())));
    }));
}

/// Opens a shard's replica from its rows in redb and its part of the log.
///
/// # Errors
/// The reason why the rows and the log cannot be used together.
pub fn open_shard(
    shared: &Shared,
    shard: ShardId,
    meta: ReplicaMeta,
    base: FlushedRows,
    recovered: Recovered,
) -> Result<Shard, String> {
    let mut replica = Replica::open(shard, meta.replica, shared.log.log(), recovered, meta.state.clone())
        .map_err(|error| error.to_string())?;
    replica.set_raft_only(shared.raft_only);
    let shard_state = ShardState::decode(base.shard_state()).map_err(|error| error.to_string())?;
    #[cfg(debug_assertions)]
    let shard_state = match () {
        () if faults::planted(faults::Bug::SessionsLost) => ShardState::default(),
        () => shard_state,
    };
    let revision = meta.revision;
    #[cfg(debug_assertions)]
    let revision = match () {
        () if faults::planted(faults::Bug::RevisionLost) => revision / 2,
        () => revision,
    };
    let view = View::new(base, shard_state, meta.applied(), revision);
    let replica_view = ReplicaView::new(shard, meta.replica, meta.keyspace, meta.part.clone(), view);
    Ok(Shard::new(Arc::new(replica_view), replica, meta))
}

/// Handles a [`TransferLeader`].
pub fn transfer(shared: Arc<Shared>, frame: &Frame, reply: Reply) {
    let shard = frame.header.shard;
    let Some((transfer, reply)) = head_of::<TransferLeader>(frame, reply) else { return };
    tokio::spawn(boxed(async move {
        let (done, answered) = oneshot::channel();
        shared.send(shared.owner_of(shard), Message::Transfer(shard, transfer.to, done)).await;
        reply.result(answered.await.unwrap_or_else(|_| Err(stopping())));
    }));
}

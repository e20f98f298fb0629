//! A scenario in which the replicas of one group crash again directly after they have restarted, before their first
//! write to the log is durable. The seed selects the numbers of voters and learners.
//!
//! The scenario takes the place of the balancer, because a controller would not let a group keep its learners.

use crate::sim::cluster::SimCluster;
use crate::sim::faults::replica_states;
use crate::sim::run::{HEAL_MS_MAX, Run, SeedReport, Setup};
use parking_lot::Mutex;
use rand::RngExt;
use serde::Serialize;
use shkv_net::link::{Link, done_or_failure};
use shkv_net::platform::sim::ConnectionLoss;
use shkv_net::task::boxed;
use shkv_node::inspect::Bug;
use shkv_proto::feature::LEVEL;
use shkv_proto::map::Part;
use shkv_proto::message::{
    ChangeReplicas, Condition, Consistency, CreateReplica, Get, Heartbeat, HeartbeatLevel, Hello, Role, Write,
};
use shkv_proto::{ClusterId, Frame, Header, KeyspaceId, Kind, NodeId, ReplicaId, ShardId, codec};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CLUSTER: ClusterId = ClusterId(1);
const KEYSPACE: KeyspaceId = KeyspaceId(1);
const SHARD: ShardId = ShardId(1);

/// Groups have from one to this many voters, and fewer than this many learners.
const VOTERS_MAX: u64 = 3;
/// Number of consecutive seeds that cover all configurations.
pub const CONFIGURATIONS: u64 = VOTERS_MAX * VOTERS_MAX;
/// Pause between two heartbeats, and between two requests.
const PAUSE: Duration = Duration::from_millis(20);
/// Timeout of a request.
const REQUEST_TIME_MAX: Duration = Duration::from_millis(100);
/// Lifetime of a process that crashes while it starts, and of one that outlasts an election, in milliseconds.
const SHORT_LIFE_MS: Range<u64> = 1..30;
const LONG_LIFE_MS: Range<u64> = 1_400..1_800;
/// Time from the request for a change of the configuration to the first crash, in milliseconds.
const CHANGE_MS: Range<u64> = 0..100;
/// Number of writes that must succeed after each series of crashes.
const RECOVERY_WRITES: usize = 5;

/// Crashes the replicas of a group repeatedly: first in a fixed configuration, then while it changes. No acknowledged
/// write may be lost, and all replicas must apply the same entries.
#[must_use]
pub fn crashes_after_restart(seed: u64, bug: Option<Bug>) -> SeedReport {
    let mut run = Run::new(Setup { seed, bug, lines: false });
    run.run_crashes_after_restart(1 + seed % VOTERS_MAX, seed / VOTERS_MAX % VOTERS_MAX);
    run.into_report()
}

/// The connections to the nodes of the group, and the writes that it has acknowledged. Node `n` has replica `n + 1`.
#[derive(Default)]
struct Group {
    links: OnceLock<Vec<Link>>,
    acknowledged: Mutex<Vec<String>>,
    stops_writing: AtomicBool,
}

impl Group {
    fn links(&self) -> &[Link] {
        self.links.get().expect("the group was created")
    }

    /// Sends a request once. Returns its response if it has succeeded.
    async fn call(link: &Link, kind: Kind, head: &(impl Serialize + Sync), tail: Vec<u8>) -> Option<Frame> {
        let head = codec::encode(head).expect("a small head");
        let frame = Frame::new(Header { shard: SHARD, ..Header::new(kind) }, head, tail);
        link.retry_now();
        done_or_failure(link.call(frame, Instant::now() + REQUEST_TIME_MAX).await.ok()?).ok()
    }

    /// Sends a request to one node after the other until it succeeds.
    async fn call_leader(&self, kind: Kind, head: &(impl Serialize + Sync)) -> Frame {
        loop {
            for link in self.links() {
                if let Some(response) = Self::call(link, kind, head, vec![]).await {
                    return response;
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Makes a change. A leader responds when it has proposed it, and to a repetition when it is complete.
    async fn change(self: Arc<Self>, change: ChangeReplicas) {
        for _ in 0..2 {
            self.call_leader(Kind::ChangeReplicas, &change).await;
        }
    }

    /// Creates the group with one voter, and adds the other replicas. Starts the heartbeats and the writes.
    async fn create(self: Arc<Self>, addrs: Vec<String>, voters: u64) {
        let open = |addr| Link::open(addr, Hello::new(Some(CLUSTER), Role::Balancer), |_| Ok(()));
        let links = self.links.get_or_init(|| addrs.iter().map(open).collect());
        let mut nodes: Vec<NodeId> = vec![];
        while let Some(link) = links.get(nodes.len()) {
            match link.welcome().map(|welcome| welcome.role) {
                Some(Role::Node(node)) => nodes.push(node),
                Some(Role::Client | Role::Balancer) | None => sleep(PAUSE).await,
            }
        }
        let heartbeat = Heartbeat { addrs: nodes.iter().copied().zip(addrs).collect(), map: None, retired: None };
        for link in links {
            tokio::spawn(boxed(send_heartbeats(link.clone(), heartbeat.clone())));
            tokio::spawn(boxed(self.clone().write(link.clone())));
        }
        let replica_nodes: Vec<_> = (1..).map(ReplicaId).zip(nodes).collect();
        for (at, &(replica, node)) in replica_nodes.iter().enumerate() {
            let create = CreateReplica {
                cluster: CLUSTER,
                shard: SHARD,
                keyspace: KEYSPACE,
                part: Part::all(),
                replica,
                founders: vec![ReplicaId(1)],
                replica_nodes: replica_nodes[..=at].to_vec(),
                campaign: at == 0,
            };
            while Self::call(&links[at], Kind::CreateReplica, &create, vec![]).await.is_none() {
                sleep(PAUSE).await;
            }
            if at > 0 {
                self.clone().change(ChangeReplicas { learn: vec![(replica, node)], ..ChangeReplicas::default() }).await;
            }
            if (2..=voters).contains(&replica.0) {
                self.clone().change(ChangeReplicas { promote: vec![replica], ..ChangeReplicas::default() }).await;
            }
        }
    }

    /// Sends puts to one node. Each has another key, so that two entries at one index are never equal.
    async fn write(self: Arc<Self>, link: Link) {
        for number in (0_u64..).take_while(|_| !self.stops_writing.load(Ordering::Relaxed)) {
            let key = format!("{}/{number}", link.addr());
            let put = Write { keyspace: KEYSPACE, key: key.as_bytes(), condition: Condition::Always, id: None };
            if Self::call(&link, Kind::Put, &put, key.clone().into()).await.is_some() {
                self.acknowledged.lock().push(key);
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns the keys of acknowledged writes that the leader does not have.
    async fn lost_writes(self: Arc<Self>) -> Vec<String> {
        let keys = self.acknowledged.lock().clone();
        let mut lost = vec![];
        for key in keys {
            let get = Get { keyspace: KEYSPACE, key: key.as_bytes(), consistency: Consistency::Linearizable };
            if self.call_leader(Kind::Get, &get).await.tail != key {
                lost.push(key);
            }
        }
        lost
    }
}

/// Sends heartbeats, from which a restarted node learns the addresses of its peers.
async fn send_heartbeats(link: Link, heartbeat: Heartbeat) {
    let level = codec::encode(&HeartbeatLevel { cluster: LEVEL }).expect("a small tail");
    loop {
        Group::call(&link, Kind::Heartbeat, &heartbeat, level.clone()).await;
        sleep(PAUSE).await;
    }
}

/// Returns changes that remove the first voter and promote a learner, as far as the group has the replicas for them.
fn changes(voters: u64, learners: u64) -> Vec<ChangeReplicas> {
    let mut changes = vec![];
    if learners > 0 {
        // With a removal, this change passes through a joint configuration.
        let remove = (voters > 1).then_some(ReplicaId(voters)).into_iter().collect();
        changes.push(ChangeReplicas { promote: vec![ReplicaId(voters + 1)], remove, ..ChangeReplicas::default() });
    }
    if voters + learners > 1 {
        changes.push(ChangeReplicas { remove: vec![ReplicaId(1)], ..ChangeReplicas::default() });
    }
    changes
}

impl Run {
    fn run_crashes_after_restart(&mut self, voters: u64, learners: u64) {
        let members = (voters + learners) as usize;
        for at in 0..members {
            if at == self.cluster.nodes.len() {
                self.cluster.add_node(&mut self.sim, format!("Server{at}"), format!("Server{at}"));
            }
            self.cluster.start_node(&mut self.sim, at);
        }
        self.sim.start(self.cluster.clients[0], std::future::pending());
        let group = Arc::<Group>::default();
        let addrs = self.cluster.nodes[..members].iter().map(|node| SimCluster::addr(&self.sim, node.host)).collect();
        let created = self.start_task(group.clone().create(addrs, voters));
        self.finish_task("creating the group", &created);

        // The leader alone, and then all replicas at once.
        let everyone: Vec<usize> = (0..members).collect();
        let leader = self.group_leader();
        self.crash_repeatedly(leader.as_slice(), &group);
        self.crash_repeatedly(&everyone, &group);

        for change in changes(voters, learners) {
            let changed = self.start_task(group.clone().change(change));
            (0..self.sim.rng.random_range(CHANGE_MS)).for_each(|_| self.step());
            let leader = self.group_leader();
            let crashes = |at: &usize| Some(*at) == leader || self.sim.rng.random_bool(0.5);
            let nodes: Vec<usize> = everyone.iter().copied().filter(crashes).collect();
            self.crash_repeatedly(&nodes, &group);
            self.finish_task("changing the configuration", &changed);
        }

        group.stops_writing.store(true, Ordering::Relaxed);
        let read = self.start_task(group.lost_writes());
        if let Some(lost) = self.finish_task("reading all rows", &read).filter(|lost| !lost.is_empty()) {
            self.violations.push(format!("acknowledged writes are lost: {lost:?}"));
        }
    }

    fn group_leader(&self) -> Option<usize> {
        let leaders = replica_states(&self.sim, &self.cluster).into_iter().filter(|(_, state)| state.leads);
        leaders.max_by_key(|(_, state)| state.term).map(|(at, _)| at)
    }

    /// Restarts nodes two or three times, while nothing that they write to their logs becomes durable. Then lets their
    /// disks work, and waits until the group accepts writes.
    fn crash_repeatedly(&mut self, nodes: &[usize], group: &Group) {
        let set_stalled = |run: &Self, stalls| {
            let contexts = nodes.iter().filter_map(|at| run.sim.context(run.cluster.nodes[*at].host));
            contexts.for_each(|context| context.log_stalls.store(stalls, Ordering::Relaxed));
        };
        let has_short_life = self.sim.rng.random_bool(0.5);
        for life_ms in has_short_life.then_some(SHORT_LIFE_MS).into_iter().chain([LONG_LIFE_MS; 2]) {
            for at in nodes {
                let loss = if self.sim.rng.random_bool(0.5) { ConnectionLoss::Reset } else { ConnectionLoss::Silence };
                self.cluster.end_node(&mut self.sim, *at, loss);
                self.cluster.start_node(&mut self.sim, *at);
                self.nemesis.count("restarted with a stalled log");
            }
            set_stalled(self, true);
            (0..self.sim.rng.random_range(life_ms)).for_each(|_| self.step());
        }
        set_stalled(self, false);
        let wanted = group.acknowledged.lock().len() + RECOVERY_WRITES;
        if !self.run_until(HEAL_MS_MAX, |_| group.acknowledged.lock().len() >= wanted) {
            self.violations.push(format!("the group accepts no writes after its restarts: {}", self.describe()));
        }
    }
}

//! Kills, freezes, disconnects and restarts real processes while clients read and write rows and record the results. At the end the history
//! of every row is checked for linearizability.
//!
//! A run injects each kind of fault once, and then random faults for `SHKV_FAULTS_SECS`. `SHKV_FAULTS_SEED` determines
//! the sequence of faults, but not the timing of the processes, so a seed does not reproduce a run exactly.
//!
//! The report contains the number of operations, the number of faults of each kind, and the unavailability: the sum and the maximum of all
//! periods of at least half a second without an acknowledged operation. The last line has the same report as a JSON object.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test waits, and panics on errors")]

use crate::binaries::binary;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use shkv_client::{Client, ClientConfig};
use shkv_tests::disk::SmallDisk;
use shkv_tests::proxy::Proxy;
use shkv_tests::registers::Registers;
use shkv_tests::{Server, connect, free_addr, is_fully_replicated, signal, wait_for, wait_for_status};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// A fault of one node, of the balancer, or of all nodes.
#[derive(Clone, Copy, Debug)]
enum Fault {
    NodeKilled,
    NodeFrozen,
    NodeCutOff,
    NodeStopped,
    BalancerKilled,
    LeadershipMoved,
    NodeDrained,
    DiskFilled,
    DiskSlow,
    AllKilled,
}

/// Relative frequency of each fault.
const FAULT_WEIGHTS: [(Fault, u32); 10] = [
    (Fault::NodeKilled, 6),
    (Fault::NodeFrozen, 5),
    (Fault::NodeCutOff, 5),
    (Fault::NodeStopped, 2),
    (Fault::BalancerKilled, 3),
    (Fault::LeadershipMoved, 4),
    (Fault::NodeDrained, 1),
    (Fault::DiskFilled, 3),
    (Fault::DiskSlow, 3),
    (Fault::AllKilled, 1),
];

impl Fault {
    /// Returns whether the fault needs a separate file system, which only root can mount.
    fn needs_own_disk(self) -> bool {
        matches!(self, Self::DiskFilled | Self::DiskSlow)
    }
}

/// The extent of a run.
#[derive(Clone, Copy)]
struct Plan {
    has_disk_faults: bool,
    /// Upper bound of the duration of a fault, in milliseconds.
    pause_ms_max: u64,
    /// Default of `SHKV_FAULTS_SECS`.
    random_secs: u64,
}

/// A node that can be restarted, behind a proxy that can be disconnected.
struct RestartableNode {
    name: &'static str,
    listen: String,
    data: PathBuf,
    proxy: Proxy,
    server: Option<Server>,
    disk: Option<SmallDisk>,
}

impl RestartableNode {
    async fn new(name: &'static str, folder: &Path, plan: Plan) -> Self {
        let (proxy, listen) = (Proxy::start().await, free_addr());
        proxy.set_target(&listen);
        let path = folder.join(format!("disk-{name}"));
        let disk = plan.has_disk_faults.then(|| SmallDisk::mount(&path));
        Self { name, listen, data: path.join("data"), proxy, server: None, disk }
    }

    fn start(&mut self, balancer: &str) {
        let data = self.data.to_str().unwrap();
        let line = ["node", "--name", self.name, "--listen", &self.listen, "--advertise", self.proxy.addr()];
        let more = ["--join", balancer, "--data", data, "--log-segment-bytes", "1MiB", "--table-bytes", "1MiB"];
        let small = ["--log-retain-bytes", "16MiB", "--disk-reserve-bytes", "24MiB"];
        self.server = Some(Server::start(binary(), &[&line[..], &more, &small].concat()));
    }

    fn pid(&self) -> u32 {
        self.server.as_ref().unwrap().pid()
    }

    fn disk(&self) -> &SmallDisk {
        self.disk.as_ref().unwrap()
    }

    fn kill(&mut self) {
        self.server.take().unwrap().kill();
    }
}

struct TestCluster {
    balancer_addr: String,
    balancer: Option<Server>,
    members: Vec<RestartableNode>,
    plan: Plan,
    rng: SmallRng,
    done: BTreeMap<String, u32>,
}

impl TestCluster {
    fn start_balancer(&mut self) {
        let line = ["balancer", "--bootstrap", "--expect", "4", "--shards", "4", "--replace-after", "5s", "--listen"];
        self.balancer = Some(Server::start(binary(), &[&line[..], &[&self.balancer_addr]].concat()));
    }

    async fn pause(&mut self, millis: std::ops::Range<u64>) {
        let millis = self.rng.random_range(millis).min(self.plan.pause_ms_max);
        tokio::time::sleep(Duration::from_millis(millis)).await;
    }

    /// Restarts nodes that have exited. A node exits when its disk fails, and recovers from its log when it is started again.
    fn restart_ended_members(&mut self) {
        let balancer = self.balancer_addr.clone();
        for member in &mut self.members {
            if member.server.as_mut().unwrap().has_exited() {
                member.start(&balancer);
            }
        }
    }

    /// Injects a fault, repairs it after a random time, and waits until operations succeed again.
    async fn inject(&mut self, fault: Fault, client: &Client, registers: &Registers) {
        let at = self.rng.random_range(0..self.members.len());
        let balancer = self.balancer_addr.clone();
        self.restart_ended_members();
        match fault {
            Fault::NodeKilled => {
                self.members[at].kill();
                self.pause(0..3_000).await;
                self.members[at].start(&balancer);
            }
            Fault::NodeFrozen => {
                signal(self.members[at].pid(), "STOP");
                self.pause(100..7_000).await;
                signal(self.members[at].pid(), "CONT");
            }
            Fault::NodeCutOff => {
                self.members[at].proxy.disconnect();
                self.pause(100..7_000).await;
                self.members[at].proxy.reconnect();
            }
            Fault::NodeStopped => {
                self.members[at].server = None; // stops gracefully
                self.pause(0..1_000).await;
                self.members[at].start(&balancer);
            }
            Fault::BalancerKilled => {
                self.balancer.take().unwrap().kill();
                self.pause(0..3_000).await;
                self.start_balancer();
            }
            Fault::LeadershipMoved => {
                let shard = shkv_proto::ShardId(self.rng.random_range(1..5));
                let node = self.members[at].name.to_owned();
                let _ = client.admin(&shkv_client::Admin::Transfer { shard, node }).await; // the node may not have a replica of the shard
            }
            Fault::NodeDrained => {
                let node = self.members[at].name.to_owned();
                let drain = |drain| shkv_client::Admin::Drain { node: node.clone(), drain };
                // A drain that is refused or times out may have taken effect, so it is undone in any case.
                let _ = client.admin(&drain(true)).await;
                self.pause(500..4_000).await;
                let undo = async || client.admin(&drain(false)).await;
                wait_for("the drain is undone", undo, Result::is_ok).await.unwrap();
            }
            Fault::DiskFilled => {
                let spare_max = if self.rng.random() { 2 << 20 } else { 32 << 20 };
                let spare = self.rng.random_range(0..spare_max);
                self.members[at].disk().fill(spare);
                self.pause(500..7_000).await;
                self.members[at].disk().free();
            }
            Fault::DiskSlow => {
                let writes_a_second = self.rng.random_range(4..60); // an fsync takes two or three writes
                self.members[at].disk().limit_writes(writes_a_second);
                self.pause(500..7_000).await;
                self.members[at].disk().limit_writes(0);
            }
            Fault::AllKilled => {
                self.members.iter_mut().for_each(RestartableNode::kill);
                self.pause(0..500).await;
                self.members.iter_mut().for_each(|member| member.start(&balancer));
            }
        }
        *self.done.entry(format!("{fault:?}")).or_default() += 1;
        self.restart_ended_members();
        registers.progress(50).await;
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_linearizable_under_process_faults() {
    // The longest fault outlasts an election.
    run(Plan { has_disk_faults: false, pause_ms_max: 1_500, random_secs: 0 }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "step disks: needs root, for file systems that are full or slow"]
async fn history_is_linearizable_under_long_and_disk_faults() {
    run(Plan { has_disk_faults: true, pause_ms_max: u64::MAX, random_secs: 15 }).await;
}

async fn run(plan: Plan) {
    let seed = setting("SHKV_FAULTS_SEED", 1);
    let data = tempfile::tempdir().unwrap();
    let mut members = Vec::new();
    for name in NAMES {
        members.push(RestartableNode::new(name, data.path(), plan).await);
    }
    let rng = SmallRng::seed_from_u64(seed);
    let mut world =
        TestCluster { balancer_addr: free_addr(), balancer: None, members, plan, rng, done: BTreeMap::new() };
    let balancer = world.balancer_addr.clone();
    world.members.iter_mut().for_each(|member| member.start(&balancer));
    world.start_balancer();
    let mut clients = vec![connect(std::slice::from_ref(&balancer)).await];
    wait_for_status(&clients[0], |status| is_fully_replicated(status, 3)).await;
    for through_balancer in [false, true] {
        let config = ClientConfig { through_balancer, ..ClientConfig::default() };
        clients.push(Client::connect_with([balancer.clone()], config).await.unwrap());
    }
    let registers = Registers::start(&clients, 3, seed);
    registers.progress(100).await;

    let mut faults = FAULT_WEIGHTS.to_vec();
    faults.retain(|(fault, _)| plan.has_disk_faults || !fault.needs_own_disk());
    faults.shuffle(&mut world.rng);
    for (fault, _) in &faults {
        world.inject(*fault, &clients[0], &registers).await;
    }
    let end = Instant::now() + Duration::from_secs(setting("SHKV_FAULTS_SECS", plan.random_secs));
    while Instant::now() < end {
        let (fault, _) = faults.choose_weighted(&mut world.rng, |(_, weight)| *weight).unwrap();
        world.inject(*fault, &clients[0], &registers).await;
        world.pause(50..1_500).await;
    }

    world.restart_ended_members();
    // After the last fault, all shards must get all their replicas again, and operations must succeed.
    wait_for_status(&clients[0], |status| is_fully_replicated(status, 3)).await;
    registers.progress(200).await;
    registers.check().await.print_and_assert(seed, &world.done);
}

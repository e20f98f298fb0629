//! Kills, freezes, disconnects and restarts real processes while clients read and write rows and record the results. At the end the history
//! of every row is checked for linearizability.
//!
//! A run takes [`SECS_DEFAULT`] seconds; `SHKV_FAULTS_SECS=1800` makes it half an hour. `SHKV_FAULTS_SEED` determines the sequence of
//! faults, but not the timing of the processes, so a seed does not reproduce a run exactly. Full and slow disks need separate file systems,
//! which only root can mount. Without root these faults are skipped, and the report lists them.
//!
//! The report contains the number of operations, the number of faults of each kind, and the unavailability: the sum and the maximum of all
//! periods of at least half a second without an acknowledged operation. The last line has the same report as a JSON object.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test waits, and panics on errors")]

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use shkv_client::{Client, ClientConfig};
use shkv_tests::disk::SmallDisk;
use shkv_tests::proxy::Proxy;
use shkv_tests::registers::Registers;
use shkv_tests::{Server, connect, free_addr, is_fully_replicated, signal, wait_for_status};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const SECS_DEFAULT: u64 = 14;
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

fn choose(rng: &mut SmallRng) -> Fault {
    let mut at = rng.random_range(0..FAULT_WEIGHTS.iter().map(|(_, odds)| odds).sum());
    for (fault, odds) in FAULT_WEIGHTS {
        if at < odds {
            return fault;
        }
        at -= odds;
    }
    Fault::NodeKilled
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
    async fn new(name: &'static str, folder: &Path) -> Self {
        let (proxy, listen) = (Proxy::start().await, free_addr());
        proxy.set_target(&listen);
        let path = folder.join(format!("disk-{name}"));
        let disk = SmallDisk::mount(&path);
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

    fn kill(&mut self) {
        self.server.take().unwrap().kill();
    }
}

struct TestCluster {
    balancer_addr: String,
    balancer: Option<Server>,
    members: Vec<RestartableNode>,
    rng: SmallRng,
    done: BTreeMap<String, u32>,
}

impl TestCluster {
    fn start_balancer(&mut self) {
        let line = ["balancer", "--bootstrap", "--expect", "4", "--shards", "4", "--replace-after", "5s", "--listen"];
        self.balancer = Some(Server::start(binary(), &[&line[..], &[&self.balancer_addr]].concat()));
    }

    async fn pause(&mut self, millis: std::ops::Range<u64>) {
        let millis = self.rng.random_range(millis);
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

    /// Returns the faults that this machine does not support.
    fn unsupported_faults(&self) -> Vec<String> {
        let is_unsupported =
            |able: fn(&SmallDisk) -> bool| !self.members.iter().filter_map(|on| on.disk.as_ref()).any(able);
        let faults = [
            (Fault::DiskFilled, is_unsupported(|_| true)),
            (Fault::DiskSlow, is_unsupported(SmallDisk::can_limit_writes)),
        ];
        faults.iter().filter(|(_, is_unsupported)| *is_unsupported).map(|(fault, _)| format!("{fault:?}")).collect()
    }

    /// Injects a random fault, and repairs it after a random time.
    async fn inject_fault(&mut self, client: &Client) {
        let fault = choose(&mut self.rng);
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
                if client.admin(&drain(true)).await.is_ok() {
                    self.pause(500..4_000).await;
                    let until = Instant::now() + shkv_tests::TIMEOUT;
                    while let Err(error) = client.admin(&drain(false)).await {
                        assert!(Instant::now() < until, "{node} stays drained: {error}");
                        self.pause(50..51).await;
                    }
                }
            }
            Fault::DiskFilled => {
                let spare_max = if self.rng.random() { 2 << 20 } else { 32 << 20 };
                let spare = self.rng.random_range(0..spare_max);
                let Some(disk) = &self.members[at].disk else { return };
                disk.fill(spare);
                self.pause(500..7_000).await;
                self.members[at].disk.as_ref().unwrap().free();
            }
            Fault::DiskSlow => {
                let writes_a_second = self.rng.random_range(4..60); // an fsync takes two or three writes
                let Some(disk) = self.members[at].disk.as_ref().filter(|disk| disk.can_limit_writes()) else { return };
                disk.limit_writes(writes_a_second);
                self.pause(500..7_000).await;
                self.members[at].disk.as_ref().unwrap().limit_writes(0);
            }
            Fault::AllKilled => {
                self.members.iter_mut().for_each(RestartableNode::kill);
                self.pause(0..500).await;
                self.members.iter_mut().for_each(|member| member.start(&balancer));
            }
        }
        *self.done.entry(format!("{fault:?}")).or_default() += 1;
    }
}

fn binary() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_shkv"))
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_linearizable_under_process_faults() {
    let (secs, seed) = (setting("SHKV_FAULTS_SECS", SECS_DEFAULT), setting("SHKV_FAULTS_SEED", 1));
    let data = tempfile::tempdir().unwrap();
    let mut members = Vec::new();
    for name in NAMES {
        members.push(RestartableNode::new(name, data.path()).await);
    }
    let rng = SmallRng::seed_from_u64(seed);
    let mut world = TestCluster { balancer_addr: free_addr(), balancer: None, members, rng, done: BTreeMap::new() };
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
    let end = Instant::now() + Duration::from_secs(secs);
    while Instant::now() < end {
        world.inject_fault(&clients[0]).await;
        world.pause(50..1_500).await;
    }

    world.restart_ended_members();
    // After the last fault, all shards must get all their replicas again, and operations must succeed.
    wait_for_status(&clients[0], |status| is_fully_replicated(status, 3)).await;
    registers.progress(200).await;
    let left_out = world.unsupported_faults();
    registers.check().await.print_and_assert(seed, &world.done, &left_out);
}

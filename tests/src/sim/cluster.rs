//! The processes of a simulated cluster: nodes with their disks, balancers, and hosts for clients.

use super::disk::SimDisk;
use super::provisioner::{ProvisionRequest, SimProvisioner};
use super::redis_workload;
use super::simulator::Simulator;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::Inspector;
use shkv_node::{Node, NodeConfig, Tuning};
use shkv_server::provision::NoProvisioner;
use shkv_server::{Balancer, BalancerConfig, Bootstrap, Discovery, EtcdEndpoint, SentinelEndpoint};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// Port on which every process listens.
const PORT: u16 = 7400;
/// Default for [`SimCluster::replace_after`].
const REPLACE_AFTER: Duration = Duration::from_secs(8);
/// From this seed on, nodes replicate all entries through raft-rs (`NodeConfig::raft_only`): all nodes in even seeds, every
/// second node in odd seeds.
pub const RAFT_ONLY_FROM: u64 = 1 << 40;
/// Size of each node's disk.
pub const DISK_BYTES: u64 = 64 << 20;

/// A node: its host, its disk, and the state that its process reports.
pub struct SimNode {
    /// Index of the host in the simulator.
    pub host: usize,
    /// The address at which its next process listens.
    pub addr: String,
    /// The node's name in the cluster.
    pub name: String,
    /// The node's disk, which outlives its processes.
    pub disk: SimDisk,
    /// The state of the node's process that the simulation can access.
    pub process: Arc<ProcessHandle>,
    /// The provisioner's name for the machine.
    pub instance: String,
    /// Why the node must not be started again; `None` if it may be.
    pub retired: Option<String>,
    /// Whether the disk was lost for good.
    pub disk_lost: bool,
    /// How often the node has refused to start because of damage since its disk was last empty.
    pub refusals: u32,
}

/// Why a process ended.
pub enum EndReason {
    /// Its disk lost power during an operation.
    PowerLost,
    /// It was killed between a write and the sync of that write.
    Killed,
    /// It reached the crash point that was set for it.
    AtCrashPoint,
    /// It stopped or failed to start, for this reason.
    Exited(String),
}

/// The interface between a node's process and the simulation.
#[derive(Default)]
pub struct ProcessHandle {
    /// Reads the node's internal state. `None` until the node has started.
    pub inspector: Mutex<Option<Inspector>>,
    /// Why the process ended, once it has.
    pub ended: Mutex<Option<String>>,
    /// Requests a graceful shutdown.
    pub stop: Notify,
}

/// A simulated cluster.
pub struct SimCluster {
    /// All nodes, including stopped ones.
    pub nodes: Vec<SimNode>,
    /// Indexes of the balancers' hosts.
    pub balancers: Vec<usize>,
    /// Each balancer, from its start until its process ends.
    pub running_balancers: Vec<Arc<Mutex<Weak<Balancer>>>>,
    /// Indexes of the clients' hosts.
    pub clients: Vec<usize>,
    /// Provides machines for new nodes, in half of the seeds.
    pub provisioner: Option<SimProvisioner>,
    /// How long a node must be unresponsive before it is replaced.
    pub replace_after: Duration,
    /// The sizes with which nodes start.
    pub tuning: Tuning,
    /// Number of shards with which the default keyspace is created.
    pub shards: u32,
    /// The port on which balancers serve HTTP, if they do.
    pub http_port: Option<u16>,
    /// The port on which balancers serve etcd clients, if they do.
    pub etcd_port: Option<u16>,
    /// The port on which balancers answer as Sentinel, if they do. They need a Redis listener.
    pub sentinel_port: Option<u16>,
    /// The port on which balancers serve clients of Redis Cluster, if they do.
    pub redis_cluster_port: Option<u16>,
    /// The size of a disk that no fault has filled.
    pub disk_bytes: u64,
    initial_nodes: usize,
    /// Pending provisioning requests, with the simulated millisecond at which each is carried out.
    requests: Vec<(u64, ProvisionRequest)>,
}

/// Longest time to provide a machine, in milliseconds.
const PROVISION_MS_MAX: u64 = 1_500;
/// Time for the graceful shutdown of a node whose machine is removed.
const STOP_MS_MAX: u64 = 4_000;
/// Subnet of the nodes' addresses.
const NODE_SUBNET: u8 = 0;

impl SimCluster {
    /// Creates hosts and disks without starting any process. The last `late` nodes do not take part in the bootstrap.
    #[must_use]
    pub fn new(sim: &mut Simulator, nodes: u8, late: u8, balancers: u8, clients: u8) -> Self {
        let tuning = Tuning {
            table_bytes: sim.rng.random_range(3..24) << 10,
            cache_bytes: 1 << 20,
            history_bytes: 32 << 10,
            history_disk_bytes: 1 << 30,
            log_segment_bytes: sim.rng.random_range(16..64) << 10,
            log_retain_bytes: sim.rng.random_range(32..256) << 10,
            disk_reserve_bytes: 2 << 20,
            threads: 1,
        };
        let shards = sim.rng.random_range(1..=3);
        let provisioner = sim.rng.random_bool(0.5).then(SimProvisioner::default);
        let mut cluster = Self {
            nodes: vec![],
            balancers: vec![],
            running_balancers: vec![],
            clients: vec![],
            provisioner,
            replace_after: REPLACE_AFTER,
            tuning,
            shards,
            http_port: None,
            etcd_port: None,
            sentinel_port: None,
            redis_cluster_port: None,
            disk_bytes: DISK_BYTES,
            initial_nodes: nodes.into(),
            requests: vec![],
        };
        for number in 0..nodes + late {
            let name = format!("Server{number}");
            cluster.add_node(sim, name.clone(), name);
        }
        for _ in 0..balancers {
            cluster.add_balancer(sim);
        }
        for number in 1..=clients {
            cluster.clients.push(sim.add(format!("client-{number}"), 2, number));
        }
        cluster
    }

    /// Adds a host and an empty disk for a node. Returns the node's index.
    pub fn add_node(&mut self, sim: &mut Simulator, name: String, instance: String) -> usize {
        let number = self.nodes.len() as u8 + 1;
        let host = sim.add(name.clone(), NODE_SUBNET, number);
        let disk =
            SimDisk::new(PathBuf::from(format!("/{instance}")), sim.rng.random(), self.disk_bytes, sim.trace.clone());
        let process = Arc::default();
        let addr = Self::addr(sim, host);
        self.nodes.push(SimNode {
            host,
            addr,
            name,
            disk,
            process,
            instance,
            retired: None,
            disk_lost: false,
            refusals: 0,
        });
        self.nodes.len() - 1
    }

    /// Adds a host for a balancer. Returns the balancer's index.
    pub fn add_balancer(&mut self, sim: &mut Simulator) -> usize {
        let number = self.balancers.len() as u8 + 1;
        self.balancers.push(sim.add(format!("balancer-{number}"), 1, number));
        self.running_balancers.push(Arc::default());
        self.balancers.len() - 1
    }

    /// Carries out the balancers' provisioning requests, each after a delay. Returns a label for each completed request.
    pub fn run_provisioning(&mut self, sim: &mut Simulator) -> Vec<&'static str> {
        let Some(provisioner) = self.provisioner.clone() else { return vec![] };
        for request in provisioner.take_requests() {
            let after = match &request {
                ProvisionRequest::Start(..) => sim.rng.random_range(0..PROVISION_MS_MAX),
                ProvisionRequest::Remove(instance, _) => {
                    let node = self.nodes.iter_mut().find(|node| node.instance == *instance);
                    node.map_or(0, |node| {
                        node.retired.get_or_insert("its machine was removed".into());
                        node.process.stop.notify_one();
                        STOP_MS_MAX
                    })
                }
            };
            self.requests.push((sim.now_ms + after, request));
        }
        let mut done = Vec::new();
        for (due, request) in std::mem::take(&mut self.requests) {
            match request {
                ProvisionRequest::Start(spec, answer) if due <= sim.now_ms => {
                    let at = self.add_node(sim, spec.name, spec.instance);
                    self.start_node(sim, at);
                    let _ = answer.send(Ok(())); // fails if the balancer has ended
                    done.push("machine provided");
                }
                ProvisionRequest::Remove(instance, answer) => {
                    let at = self.nodes.iter().position(|node| node.instance == instance);
                    if let Some(at) = at.filter(|at| sim.is_running(self.nodes[*at].host)) {
                        if due > sim.now_ms {
                            self.requests.push((due, ProvisionRequest::Remove(instance, answer)));
                            continue;
                        }
                        self.end_node(sim, at, ConnectionLoss::Reset);
                    }
                    if let Some(at) = at.filter(|at| !self.nodes[*at].disk_lost) {
                        self.nodes[at].disk.wipe();
                        self.nodes[at].disk_lost = true;
                        done.push("machine removed");
                    }
                    provisioner.removed(&instance);
                    let _ = answer.send(Ok(())); // fails if the balancer has ended
                }
                request @ ProvisionRequest::Start(..) => self.requests.push((due, request)),
            }
        }
        done
    }

    /// Destroys a node's disk. If the cluster can get new machines, the node's machine is lost as well.
    pub fn lose_disk(&mut self, sim: &mut Simulator, at: usize) {
        self.end_node(sim, at, ConnectionLoss::Silence);
        let node = &mut self.nodes[at];
        node.disk.wipe();
        node.refusals = 0;
        if let Some(provisioner) = &self.provisioner {
            provisioner.set_lost(&node.instance);
            node.retired = Some("its machine is lost".into());
            node.disk_lost = true;
        }
    }

    /// Returns the address of a host's process.
    #[must_use]
    pub fn addr(sim: &Simulator, host: usize) -> String {
        format!("{}:{PORT}", sim.hosts[host].ip)
    }

    /// Returns the addresses of all balancers.
    #[must_use]
    pub fn addrs(&self, sim: &Simulator) -> Vec<String> {
        self.balancers.iter().map(|host| Self::addr(sim, *host)).collect()
    }

    /// Returns the addresses at which the balancers serve Redis clients.
    #[must_use]
    pub fn redis_addrs(&self, sim: &Simulator) -> Vec<String> {
        let addr = |host: &usize| format!("{}:{}", sim.hosts[*host].ip, redis_workload::PORT);
        self.balancers.iter().map(addr).collect()
    }

    /// Starts a node's process on its disk.
    pub fn start_node(&mut self, sim: &mut Simulator, at: usize) {
        let addrs = self.addrs(sim);
        let node = &mut self.nodes[at];
        let mut instance = String::new(); // stays empty for a node that no provisioner manages
        if let Some(provisioner) = &self.provisioner {
            provisioner.set_running(&node.instance, &node.name);
            instance.clone_from(&node.instance);
        }
        node.process = Arc::default();
        let process = node.process.clone();
        let config = NodeConfig {
            join: addrs,
            instance,
            tuning: self.tuning,
            raft_only: sim.seed >= RAFT_ONLY_FROM && (sim.seed.is_multiple_of(2) || at.is_multiple_of(2)),
            ..NodeConfig::new(&node.name, node.disk.path_buf(), &node.addr)
        };
        let data_dir = Arc::new(node.disk.clone());
        sim.start(node.host, async move {
            match Node::start_on(data_dir, config).await {
                Ok(node) => {
                    *process.inspector.lock() = Some(node.inspector());
                    let reason = tokio::select! {
                        biased;
                        reason = node.failed() => reason,
                        () = process.stop.notified() => {
                            node.stop().await;
                            "stopped".to_owned()
                        }
                    };
                    *process.ended.lock() = Some(reason);
                }
                Err(error) => *process.ended.lock() = Some(error.to_string()),
            }
        });
    }

    /// Ends a node's process. [`ConnectionLoss::Silence`] is a power failure, which may also lose unsynced writes.
    pub fn end_node(&mut self, sim: &mut Simulator, at: usize, loss: ConnectionLoss) {
        let node = &mut self.nodes[at];
        if !sim.is_running(node.host) {
            return;
        }
        *node.process.inspector.lock() = None;
        match loss {
            ConnectionLoss::Reset => node.disk.process_ended(),
            ConnectionLoss::Silence => node.disk.power_lost(),
        }
        sim.end(node.host, loss);
    }

    /// Ends the processes that have stopped or whose disks have lost power. Returns the indexes of all nodes that ended, with the
    /// reasons. A process that reached its crash point is only reported: the caller must end it.
    pub fn collect_ended(&mut self, sim: &mut Simulator) -> Vec<(usize, EndReason)> {
        let mut ends = Vec::new();
        for at in 0..self.nodes.len() {
            let node = &self.nodes[at];
            if !sim.is_running(node.host) {
                continue;
            }
            if let Some(loss) = node.disk.connection_loss() {
                self.end_node(sim, at, loss);
                ends.push((at, if loss == ConnectionLoss::Silence { EndReason::PowerLost } else { EndReason::Killed }));
                continue;
            }
            if sim.context(node.host).is_some_and(|context| context.crashed_at() != 0) {
                ends.push((at, EndReason::AtCrashPoint));
                continue; // the caller chooses between a crash and a power failure
            }
            let ended = node.process.ended.lock().clone();
            if let Some(reason) = ended {
                sim.trace.note(&[23, at as u64], || format!("{} ended: {reason}", self.nodes[at].name));
                self.end_node(sim, at, ConnectionLoss::Reset);
                ends.push((at, EndReason::Exited(reason)));
            }
        }
        ends
    }

    /// Starts a balancer's process. The first balancer bootstraps the cluster.
    pub fn start_balancer(&self, sim: &mut Simulator, at: usize) {
        let host = self.balancers[at];
        let nodes: Vec<String> = self.nodes.iter().map(|node| Self::addr(sim, node.host)).collect();
        let bootstrap = Bootstrap { shards: self.shards, replicas: 3.min(self.initial_nodes as u32) };
        let sentinel = self
            .sentinel_port
            .map(|port| SentinelEndpoint { addr: format!("{}:{port}", sim.hosts[host].ip), name: "m".into() });
        let config = BalancerConfig {
            nodes: nodes[..self.initial_nodes].to_vec(),
            bootstrap: (at == 0).then_some(bootstrap),
            expect: self.initial_nodes,
            replace_after: self.replace_after,
            provisioner: match &self.provisioner {
                Some(provisioner) => Arc::new(provisioner.clone()),
                None => Arc::new(NoProvisioner),
            },
            redis: redis_workload::are_in(sim.seed).then(|| format!("{}:{}", sim.hosts[host].ip, redis_workload::PORT)),
            http: self.http_port.map(|port| format!("{}:{port}", sim.hosts[host].ip)),
            etcd: Vec::from_iter(
                self.etcd_port
                    .map(|port| EtcdEndpoint { addr: format!("{}:{port}", sim.hosts[host].ip), keyspace: None }),
            ),
            discovery: Discovery {
                sentinel,
                redis_cluster: self.redis_cluster_port.map(|port| format!("{}:{port}", sim.hosts[host].ip)),
                ..Discovery::default()
            },
            ..BalancerConfig::new(Self::addr(sim, host))
        };
        let running = self.running_balancers[at].clone();
        sim.start(host, async move {
            loop {
                match Balancer::start(config.clone()).await {
                    Ok(balancer) => {
                        let balancer = Arc::new(balancer);
                        *running.lock() = Arc::downgrade(&balancer);
                        return std::future::pending().await;
                    }
                    Err(error) => tracing::debug!("the balancer does not start: {error}"),
                }
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        });
    }
}

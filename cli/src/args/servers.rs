//! Arguments of the commands that serve. Pure.

use super::*;
use crate::terminal::sizes;
use shkv_net::memory::{BUDGET_BYTES_MAX, BUDGET_BYTES_MIN};
use shkv_proto::limits::{CAPACITY_DEFAULT, CAPACITY_MAX};
use shkv_server::{Advertised, EtcdEndpoint, REPLACE_AFTER, SentinelEndpoint};

/// Headings of the help.
const NETWORK: &str = "Network";
const NEW_CLUSTER: &str = "New cluster";

/// Default name of a node.
pub const NAME_DEFAULT: &str = "Server0";

// In each struct, flattened groups with a help heading come last, because the heading also applies to all later options without one.

/// The options that `shkv up -h` shows. `--help` shows all.
const FIRST_OPTIONS_OF_UP: [&str; 6] = ["nodes", "data", "listen", "http", "redis", "etcd"];

fn hide_unless_first(option: clap::Arg) -> clap::Arg {
    let is_first = FIRST_OPTIONS_OF_UP.contains(&option.get_id().as_str());
    option.hide_short_help(!is_first)
}

#[derive(Debug, Args)]
#[command(mut_args = hide_unless_first)]
pub struct Up {
    /// Number of nodes [default: 3, or all in the data directory]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=NODES_MAX))]
    pub nodes: Option<u32>,
    /// Data directory; created if it is missing
    #[arg(long, default_value = "./shkv-data", value_name = "DIR")]
    pub data: PathBuf,
    /// Address of the balancer
    #[arg(long, default_value = "127.0.0.1:7400", value_name = "HOST:PORT", help_heading = NETWORK)]
    pub listen: String,
    /// Address of the balancer's HTTP listener
    #[arg(long, default_value = "127.0.0.1:8080", value_name = "HOST:PORT", help_heading = NETWORK)]
    pub http: String,
    /// Address of a listener for Redis clients, such as 127.0.0.1:6379 [default: none]
    #[arg(long, value_parser = address, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub redis: Option<String>,
    /// Address of a listener for etcd clients, such as 127.0.0.1:2379, and the keyspace that it serves; can be repeated
    #[arg(long, value_name = "HOST:PORT[=KEYSPACE]", help_heading = NETWORK)]
    pub etcd: Vec<EtcdEndpoint>,
    #[command(flatten)]
    pub discovery: Discovery,
    #[command(flatten)]
    pub redis_password: RedisPassword,
    /// Give each node an HTTP listener: the first at this address, the others at the following ports, or at any free port with port 0
    #[arg(long, value_parser = address, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub node_http: Option<String>,
    /// How nodes run
    #[arg(long, default_value = "embedded", value_name = "HOW")]
    pub spawn: Spawn,
    #[command(flatten)]
    pub healing: Healing,
    #[command(flatten)]
    pub layout: Layout,
    #[command(flatten)]
    pub dialects: Dialects,
    #[command(flatten)]
    pub security: Security,
    #[command(flatten)]
    pub tuning: Tuning,
}

/// How clients of Redis and etcd find the members.
#[derive(Debug, Clone, Args)]
#[command(group = clap::ArgGroup::new("redis_listener").args(["redis", "redis_cluster"]).multiple(true))]
pub struct Discovery {
    /// Address of a listener for clients of Redis Cluster, such as 127.0.0.1:7000. A cluster that is created with it
    /// divides database 0 among all members
    #[arg(long, value_parser = address, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub redis_cluster: Option<String>,
    /// Address of a listener that answers as Redis Sentinel does, such as 127.0.0.1:26379, and the name of its master
    /// [default name: mymaster]
    #[arg(long, requires = "redis", value_name = "HOST:PORT[=NAME]", help_heading = NETWORK)]
    pub sentinel: Option<SentinelEndpoint>,
    /// Report the role of a replica while Sentinel names another member, and disconnect Redis clients when it names a
    /// new one. StackExchange.Redis needs this to keep its commands in order
    #[arg(long, requires = "sentinel", help_heading = NETWORK)]
    pub sentinel_roles: bool,
    /// Answer etcd's serializable reads from the nearest replica, as etcd does; they can then miss recent writes
    #[arg(long, help_heading = NETWORK)]
    pub etcd_local_reads: bool,
    /// Address of the Redis listener that Sentinel gives to clients [default: where it listens; for 0.0.0.0 the host of --advertise]
    #[arg(long, requires = "sentinel", value_name = "HOST[:PORT]", help_heading = NETWORK)]
    pub advertise_redis: Option<Advertised>,
    /// Address of the Redis Cluster listener that members give to clients [default: derived like the Redis listener's]
    #[arg(long, requires = "redis_cluster", value_name = "HOST[:PORT]", help_heading = NETWORK)]
    pub advertise_redis_cluster: Option<Advertised>,
    /// Address of the Sentinel listener that other members give to clients [default: derived like the Redis listener's]
    #[arg(long, requires = "sentinel", value_name = "HOST[:PORT]", help_heading = NETWORK)]
    pub advertise_sentinel: Option<Advertised>,
    /// Address of an etcd listener in MemberList; one for each --etcd, or one host for all [default: where it listens; for
    /// 0.0.0.0 the host of --advertise]
    #[arg(long, requires = "etcd", value_name = "HOST[:PORT]", help_heading = NETWORK)]
    pub advertise_etcd: Vec<Advertised>,
}

impl Discovery {
    /// Returns the addresses of the listeners for Sentinel and Redis Cluster.
    pub fn listen_addrs(&self) -> impl Iterator<Item = &str> + Clone {
        self.sentinel.iter().map(|endpoint| &endpoint.addr[..]).chain(self.redis_cluster.as_deref())
    }

    /// Returns the advertised hosts, as addresses, for which the certificate must be valid.
    pub fn hosts(&self) -> Vec<String> {
        let all = self.advertise_redis.iter().chain(&self.advertise_sentinel).chain(&self.advertise_etcd);
        all.chain(&self.advertise_redis_cluster).map(|advertised| format!("{}:0", advertised.host)).collect()
    }
}

/// The password of Redis clients.
#[derive(Debug, Clone, Args)]
pub struct RedisPassword {
    /// Passwords for the Redis databases of a closed cluster, one on each line; read again when the file changes. They
    /// also work without TLS, and Sentinel then answers without one
    #[arg(long, requires = "redis_listener", value_name = "FILE", help_heading = SECURITY)]
    pub redis_password_file: Option<PathBuf>,
}

/// Initial layout of a new cluster.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = NEW_CLUSTER)]
pub struct Layout {
    /// Shards of the default keyspace [default: 8; with --redis one, with --redis-cluster one for each node, which
    /// are split automatically]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub shards: Option<u32>,
    /// Replicas of each shard [default: 3]; fewer while there are fewer nodes
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=9))]
    pub replicas: Option<u32>,
    /// Refuse clients, with an error that they retry, until `shkv restore` has restored a backup
    #[arg(long)]
    pub await_restore: bool,
}

/// When a balancer replaces nodes and splits shards, and how much memory it has.
#[derive(Debug, Clone, Args)]
pub struct Healing {
    /// Replace a node that has not responded for this long [default: 10s for nodes that the balancer starts itself; 5m for nodes on
    /// other machines, which may be restarting]
    #[arg(long, value_parser = timeout, value_name = "TIME")]
    replace_after: Option<Duration>,
    /// Add shards to a keyspace with `--shards auto` when they are larger than this [default: 1GiB; 8GiB while there
    /// are no more nodes than replicas]
    #[arg(long, value_parser = sizes::parse, value_name = "SIZE")]
    pub shard_bytes: Option<u64>,
    /// Memory for the requests and responses of all clients, at least 416MiB [default: half of the memory limit of the container or
    /// service, at most 4GiB]
    #[arg(long, value_parser = balancer_memory, value_name = "SIZE")]
    pub balancer_memory_bytes: Option<usize>,
}

fn balancer_memory(text: &str) -> Result<usize, String> {
    let bytes =
        usize::try_from(sizes::parse(text)?).ok().filter(|bytes| (BUDGET_BYTES_MIN..=BUDGET_BYTES_MAX).contains(bytes));
    bytes.ok_or_else(|| format!("expected {}MiB to {}GiB", BUDGET_BYTES_MIN >> 20, BUDGET_BYTES_MAX >> 30))
}

/// Time that a machine takes to reboot, with a margin.
const RESTART_TIME: Duration = Duration::from_secs(5 * 60);

impl Healing {
    /// Returns how long a node must be silent before it is replaced. For nodes on other machines the default covers a restart of the
    /// machine.
    pub fn replace_after(&self, on_other_machines: bool) -> Duration {
        let usual = if on_other_machines { RESTART_TIME } else { REPLACE_AFTER };
        self.replace_after.unwrap_or(usual)
    }
}

/// How `up` runs its nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Spawn {
    /// All in this process
    Embedded,
    /// Each in its own process, which is restarted when it fails
    Process,
}

/// Memory, disk and thread budgets of a node. Unset options keep the node's defaults.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Memory, disk and threads of each node")]
pub struct Tuning {
    /// Memory for rows that are not yet in the store (memtables), such as 64MiB
    #[arg(long, value_parser = sizes::parse, value_name = "SIZE")]
    pub table_bytes: Option<u64>,
    /// Memory for the store's cache; by default an eighth of the memory for `serve` and `node`, otherwise 64MiB
    #[arg(long, value_parser = sizes::parse, value_name = "SIZE")]
    pub cache_bytes: Option<u64>,
    /// Memory for the change buffer: recent changes, which watches need; 0 disables watches
    #[arg(long = "change-buffer-bytes", visible_alias = "history-bytes", value_parser = sizes::parse, value_name = "SIZE")]
    pub history_bytes: Option<u64>,
    /// Disk space for snapshots and histories of keyspaces; beyond it the oldest rows are given up
    #[arg(long, value_parser = sizes::parse, value_name = "SIZE")]
    pub history_disk_bytes: Option<u64>,
    /// Size of one segment of the log
    #[arg(long, value_parser = sizes::parse, value_name = "SIZE")]
    pub log_segment_bytes: Option<u64>,
    /// Log retained for followers; a follower that is further behind gets a Raft snapshot
    #[arg(long, value_parser = sizes::parse, value_name = "SIZE")]
    pub log_retain_bytes: Option<u64>,
    /// Refuse puts when less disk space than this is free
    #[arg(long, value_parser = sizes::parse, value_name = "SIZE")]
    pub disk_reserve_bytes: Option<u64>,
    /// Threads that drive shards and connections
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub threads: Option<u32>,
}

/// Total memory for memtables and caches of all nodes in one process, unless it is set explicitly.
const MEMORY_SHARED_BYTES: u64 = 1 << 30;
/// Minimum size of a node's memtables, and of its cache.
const MEMORY_SHARE_BYTES_MIN: u64 = 4 << 20;
/// With at least this many nodes on one machine, each gets less memory and smaller log segments.
const NODES_MANY: u64 = 9;
/// Size of the change buffer of each node if there are [`NODES_MANY`] or more.
const HISTORY_BYTES_OF_MANY: u64 = 4 << 20;
/// Size of a log segment of each node if there are [`NODES_MANY`] or more.
const SEGMENT_BYTES_OF_MANY: u64 = 2 << 20;

impl Tuning {
    /// Returns the budgets of each of `nodes` nodes on this machine. With [`NODES_MANY`] or more nodes, budgets that are not set explicitly
    /// are reduced.
    pub fn shared_by(&self, nodes: usize) -> Self {
        let nodes = nodes as u64;
        if nodes < NODES_MANY {
            return self.clone();
        }
        let share = (MEMORY_SHARED_BYTES / (2 * nodes)).max(MEMORY_SHARE_BYTES_MIN);
        Self {
            table_bytes: self.table_bytes.or(Some(share)),
            cache_bytes: self.cache_bytes.or(Some(share)),
            history_bytes: self.history_bytes.or(Some(HISTORY_BYTES_OF_MANY)),
            log_segment_bytes: self.log_segment_bytes.or(Some(SEGMENT_BYTES_OF_MANY)),
            ..self.clone()
        }
    }

    /// Returns the command-line arguments that set these budgets for a node that shares its machine with others.
    pub fn arguments(&self) -> Vec<String> {
        let Self {
            table_bytes,
            cache_bytes,
            history_bytes,
            history_disk_bytes,
            log_segment_bytes,
            log_retain_bytes,
            disk_reserve_bytes,
            threads,
        } = self;
        let named = [
            ("--table-bytes", *table_bytes),
            ("--cache-bytes", cache_bytes.or(Some(shkv_node::Tuning::default().cache_bytes as u64))),
            ("--history-bytes", *history_bytes), // the name that images of all releases know
            ("--history-disk-bytes", *history_disk_bytes),
            ("--log-segment-bytes", *log_segment_bytes),
            ("--log-retain-bytes", *log_retain_bytes),
            ("--disk-reserve-bytes", *disk_reserve_bytes),
            ("--threads", threads.map(u64::from)),
        ];
        let given = named.into_iter().filter_map(|(name, number)| Some((name, number?)));
        given.flat_map(|(name, number)| [name.to_owned(), number.to_string()]).collect()
    }
}

#[derive(Debug, Args)]
pub struct Node {
    #[command(flatten)]
    pub member: Member,
    /// Address of the node; port 0 takes any free port
    #[arg(long, default_value = "127.0.0.1:7401", value_name = "HOST:PORT", help_heading = NETWORK)]
    pub listen: String,
    /// Balancers at which the node registers, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = address, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub join: Vec<String>,
    /// Address of the node's HTTP listener [default: none]
    #[arg(long, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub http: Option<String>,
    /// Stop when standard input is closed
    #[arg(long)]
    pub exit_with_parent: bool,
    #[command(flatten)]
    pub dialects: Dialects,
    #[command(flatten)]
    pub security: Security,
    #[command(flatten)]
    pub tuning: Tuning,
}

/// Identity and addresses of a node.
#[derive(Debug, Clone, Args)]
pub struct Member {
    /// Name of the node; it is stored in the data directory
    #[arg(long, default_value = NAME_DEFAULT)]
    pub name: String,
    /// Data directory; created if it is missing
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Address at which other members reach the node [default: where it listens]
    #[arg(long, value_parser = address, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub advertise: Option<String>,
    /// Address for clients outside the members' network, if it differs
    #[arg(long, value_parser = address, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub advertise_outside: Option<String>,
    /// Failure domain, such as a rack or zone; the replicas of a shard are placed in different ones
    #[arg(long, default_value = "")]
    pub domain: String,
    /// Failure domain if --domain is empty, such as the machine where there are no zones
    #[arg(long, value_name = "DOMAIN")]
    pub fallback_domain: Option<String>,
    /// Share of the data that the node takes, compared to other nodes
    #[arg(long, default_value_t = CAPACITY_DEFAULT, value_parser = clap::value_parser!(u32).range(1..=i64::from(CAPACITY_MAX)))]
    pub capacity: u32,
    /// Name of this node at its provisioner
    #[arg(long, default_value = "", hide = true)]
    pub instance: String,
}

#[derive(Debug, Args)]
pub struct Balancer {
    /// Nodes or other balancers, separated by commas; nodes can also register themselves (`node --join`)
    #[arg(long, visible_alias = "join", value_delimiter = ',', value_parser = address, value_name = "HOST:PORT")]
    #[arg(help_heading = NETWORK)]
    pub nodes: Vec<String>,
    /// Create a cluster once every node of --nodes, and at least --expect nodes, have answered that they are in none
    #[arg(long, alias = "bootstrap", help_heading = NEW_CLUSTER)]
    pub bootstrap_all: bool,
    /// Number of nodes that a new cluster waits for [default: as many as are named; with --spawn 3]
    #[arg(long, requires = "bootstrap_all", value_parser = clap::value_parser!(u32).range(1..=NODES_MAX))]
    #[arg(help_heading = NEW_CLUSTER)]
    pub expect: Option<u32>,
    /// Address of the balancer
    #[arg(long, default_value = "127.0.0.1:7400", value_name = "HOST:PORT", help_heading = NETWORK)]
    pub listen: String,
    /// Address that nodes and other balancers connect to [default: where it listens]
    #[arg(long, value_parser = address, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub advertise: Option<String>,
    /// Address of its HTTP listener [default: none]
    #[arg(long, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub http: Option<String>,
    /// Address of a listener for Redis clients, such as 127.0.0.1:6379 [default: none]
    #[arg(long, value_parser = address, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub redis: Option<String>,
    /// Address of a listener for etcd clients, such as 127.0.0.1:2379, and the keyspace that it serves; can be repeated
    #[arg(long, value_name = "HOST:PORT[=KEYSPACE]", help_heading = NETWORK)]
    pub etcd: Vec<EtcdEndpoint>,
    #[command(flatten)]
    pub discovery: Discovery,
    #[command(flatten)]
    pub redis_password: RedisPassword,
    /// How the balancer starts nodes
    #[arg(long, default_value = "none", value_name = "HOW")]
    pub spawn: Provision,
    /// Data directory of the nodes that it starts with --spawn process
    #[arg(long, required_if_eq("spawn", "process"), value_name = "DIR")]
    pub data: Option<PathBuf>,
    #[command(flatten)]
    pub healing: Healing,
    #[command(flatten)]
    pub layout: Layout,
    #[command(flatten)]
    pub docker: Docker,
    #[command(flatten)]
    pub dialects: Dialects,
    #[command(flatten)]
    pub security: Security,
    #[command(flatten)]
    pub tuning: Tuning,
}

/// How a balancer starts nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Provision {
    /// Not at all: nodes are started separately, and join
    None,
    /// Each in its own process on this machine; they keep running when the balancer stops
    Process,
    /// As containers of this machine's Docker engine; access to its socket is root access to the machine
    Docker,
}

/// Settings of the Docker engine, with `--spawn docker`.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "With --spawn docker")]
pub struct Docker {
    /// Socket of the Docker engine
    #[arg(long, default_value = "/var/run/docker.sock", value_name = "FILE")]
    pub docker_socket: String,
    /// Image of the nodes
    #[arg(long, default_value = "shkv", value_name = "NAME")]
    pub docker_image: String,
    /// Network of the nodes; the balancer must be in it
    #[arg(long, default_value = "shkv", value_name = "NAME")]
    pub docker_network: String,
    /// Label of this cluster's containers, and first part of their names
    #[arg(long, default_value = "shkv", value_name = "NAME")]
    pub docker_group: String,
    /// Memory limit of a node, such as 512MiB
    #[arg(long, value_parser = sizes::parse, value_name = "SIZE")]
    pub docker_memory: Option<u64>,
    /// Processor limit of a node in cores, such as 1.5
    #[arg(long, value_parser = cores, value_name = "CORES")]
    pub docker_cpus: Option<u32>,
    /// Publish nodes on the host, at this port and the next ones, for clients there
    #[arg(long, value_parser = address, value_name = "HOST:PORT")]
    pub docker_publish: Option<String>,
}

/// Identity of `serve` as a member of the causal key-value store. The defaults of `--listen`, `--node-listen`, `--http` and `--join`
/// are derived from it: the host of the member's own address, each with its default port.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Causal key-value store")]
pub struct Causal {
    /// Address at which the other members reach this one, such as 10.10.0.2:8080
    #[arg(long, env = "SOCKET_ADDRESS", value_parser = address, requires = "view", value_name = "HOST:PORT")]
    pub socket_address: Option<String>,
    /// Addresses of all members, separated by commas
    #[arg(long, env = "VIEW", value_delimiter = ',', value_parser = address, requires = "socket_address")]
    #[arg(value_name = "HOST:PORT")]
    pub view: Vec<String>,
    /// Number of shards; if unset, this member has no shard until it joins one
    #[arg(long, env = "SHARD_COUNT", value_parser = clap::value_parser!(u32).range(1..=1_000), requires = "view")]
    #[arg(value_name = "COUNT")]
    pub shard_count: Option<u32>,
}

#[derive(Debug, Args)]
pub struct Serve {
    #[command(flatten)]
    pub member: Member,
    /// Balancers of the members, separated by commas; the same list for all members, this one included
    #[arg(long, required_unless_present_any = ["bootstrap_all", "view"])]
    #[arg(value_delimiter = ',', value_parser = address)]
    #[arg(value_name = "HOST:PORT", help_heading = NETWORK)]
    pub join: Vec<String>,
    /// Create a cluster once every member of --join has answered that it is in none
    #[arg(long, alias = "bootstrap", help_heading = NEW_CLUSTER)]
    pub bootstrap_all: bool,
    /// Address of the balancer, for clients and other members [default: 127.0.0.1:7400]
    #[arg(long, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub listen: Option<String>,
    /// Address of the node [default: 127.0.0.1:7401]
    #[arg(long, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub node_listen: Option<String>,
    /// Address of the node's HTTP listener [default: 127.0.0.1:8080]
    #[arg(long, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub http: Option<String>,
    /// Address of a listener for Redis clients, such as 127.0.0.1:6379 [default: none]
    #[arg(long, value_parser = address, value_name = "HOST:PORT", help_heading = NETWORK)]
    pub redis: Option<String>,
    /// Address of a listener for etcd clients, such as 127.0.0.1:2379, and the keyspace that it serves; can be repeated
    #[arg(long, value_name = "HOST:PORT[=KEYSPACE]", help_heading = NETWORK)]
    pub etcd: Vec<EtcdEndpoint>,
    #[command(flatten)]
    pub discovery: Discovery,
    #[command(flatten)]
    pub redis_password: RedisPassword,
    #[command(flatten)]
    pub healing: Healing,
    #[command(flatten)]
    pub layout: Layout,
    #[command(flatten)]
    pub causal: Causal,
    #[command(flatten)]
    pub dialects: Dialects,
    #[command(flatten)]
    pub security: Security,
    #[command(flatten)]
    pub tuning: Tuning,
}

fn cores(text: &str) -> Result<u32, String> {
    match text.parse::<f64>() {
        Ok(cores) if (0.01..=10_000.0).contains(&cores) => Ok((cores * 1_000.0).round() as u32),
        _ => Err("expected a number of cores, for example 0.5 or 2".into()),
    }
}

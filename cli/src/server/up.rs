//! `up`: runs a whole cluster on this machine, with the balancer in this process.

#![expect(clippy::disallowed_methods, reason = "waits for listeners")]

use crate::args::{Global, Output, Up};
use crate::server::NOT_READY_LOG_EVERY;
use crate::server::balancer::wait_until_ready;
use crate::server::config::{bootstrap, discovery, http_limits, is_default_auto};
use crate::server::data_dir_lock::DataDirLock;
use crate::server::health_check;
use crate::server::local_provisioner::{LocalProvisioner, NodeDir, node_dirs};
use crate::server::own_nodes::retry_start;
use crate::server::process::Signals;
use crate::server::redis_passwords;
use crate::server::security::Security;
use crate::server::supervisor::StartedNode;
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::announce;
use serde_json::json;
use shkv_net::task::boxed;
use shkv_proto::ClusterId;
use shkv_server::provision::InstanceSpec;
use shkv_server::{Balancer, BalancerConfig, Listeners};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Prefix of the default node names; a number follows.
const NODE_NAME: &str = "Server";
/// Maximum time until the nodes' HTTP listeners are open.
const NODE_HTTP_TIME_MAX: Duration = Duration::from_secs(5);
/// Interval between checks for those listeners.
const NODE_HTTP_POLL_EVERY: Duration = Duration::from_millis(5);
/// Maximum time that `up` waits for the row count of an existing cluster before it prints the addresses.
const ROWS_TIME_MAX: Duration = Duration::from_secs(3);
/// Default number of nodes of a new cluster.
const NODES: u32 = 3;

/// Resources that are acquired before any node starts.
struct Acquired {
    config: BalancerConfig,
    listeners: Listeners,
    data_dir_lock: DataDirLock,
}

/// Result of starting the nodes.
#[derive(Default)]
struct StartResult {
    /// Nodes that run.
    nodes: Vec<StartedNode>,
    /// Nodes that did not start, with the reasons.
    failed: Vec<(NodeDir, String)>,
    /// Cluster of the nodes, unless it is new.
    cluster: Option<ClusterId>,
    /// Number of nodes that are in the cluster, including failed ones. Nodes that have not joined yet store nothing, and do not count
    /// towards a majority.
    members: usize,
}

/// Runs the command `up`.
pub async fn run(global: &Global, args: Up) -> Result<Outcome, CliError> {
    let mut signals = Signals::new()?;
    let count = nodes_to_start(&args)?.len(); // invalid arguments must not create a directory
    let data = std::path::absolute(&args.data) // the printed path must be valid in any working directory
        .map_err(|error| CliError::Failed(format!("cannot resolve the path {}: {error}", args.data.display())))?;
    let advertised = args.discovery.hosts();
    let listen_addrs =
        [&args.listen[..], &args.http].into_iter().chain(args.node_http.as_deref()).chain(args.redis.as_deref());
    let listen_addrs = listen_addrs.chain(args.etcd.iter().map(|endpoint| &endpoint.addr[..]));
    let listen_addrs = listen_addrs.chain(args.discovery.listen_addrs());
    let hosts = args.dialects.http_host.iter().chain(&advertised).map(String::as_str);
    let security = Security::of(global, &args.security, listen_addrs, hosts)?;
    let config = BalancerConfig {
        keyring: security.keyring.clone(),
        web_tls: security.web_tls.clone(),
        http: Some(args.http.clone()),
        redis: args.redis.clone(),
        redis_passwords: redis_passwords::load(&args.redis_password, &security)?,
        etcd: args.etcd.clone(),
        discovery: discovery(&args.discovery, &args.etcd)?,
        node_http: args.node_http.clone(),
        dialects: args.dialects.response_formats(),
        web_access: args.dialects.access(&security.names),
        http_limits: http_limits(1 + args.node_http.as_ref().map_or(0, |_| count)),
        bootstrap: Some(bootstrap(&args.layout, args.redis.as_deref().or(args.discovery.redis_cluster.as_deref()))),
        replace_after: args.healing.replace_after(false),
        shard_bytes: args.healing.shard_bytes,
        awaits_restore: args.layout.await_restore,
        is_default_auto: is_default_auto(
            &args.layout,
            args.redis.as_deref().or(args.discovery.redis_cluster.as_deref()),
        ),
        ..BalancerConfig::new(&args.listen)
    };
    // Take the lock and open the listeners before any node starts, because either may fail.
    let ready = async {
        let data_dir_lock = DataDirLock::acquire(&data).await?;
        data_dir_lock.record_process();
        let listeners = Listeners::open(&config).await.map_err(|error| CliError::Failed(error.to_string()))?;
        Ok::<_, CliError>((data_dir_lock, listeners))
    };
    let (data_dir_lock, listeners) = tokio::select! { // nothing runs yet
        ready = ready => ready?,
        () = signals.next() => return Ok(Outcome::Done),
    };
    health_check::start(listeners.addr(), security.keyring.clone());
    let members = nodes_to_start(&args)?;
    let tuning = args.tuning.shared_by(members.len());
    let (local, mut address_changes) = LocalProvisioner::new(data, args.spawn, tuning, false);
    let local = Arc::new(local.with_security(security));
    let started = tokio::select! { // if a signal cancels the start, the next run resumes it
        started = start_all(&local, members) => started,
        () = signals.next() => {
            local.stop().await;
            return Ok(Outcome::Done);
        }
    };
    let result = match started.check() {
        Ok(()) => {
            let config = BalancerConfig { provisioner: local.clone(), ..config };
            let ready = Acquired { config, listeners, data_dir_lock };
            run_balancer(global, &args, ready, &local, started, &mut address_changes, &mut signals).await
        }
        Err(error) => Err(error),
    };
    drop(address_changes); // otherwise a node that was just restarted would block on sending its address
    local.stop().await;
    result
}

/// Starts all nodes concurrently, and returns them in the order of `members`.
async fn start_all(local: &Arc<LocalProvisioner>, members: Vec<NodeDir>) -> StartResult {
    let mut all = StartResult {
        cluster: members.iter().find_map(|member| member.cluster),
        members: members.iter().filter(|member| member.may_hold_data()).count(),
        ..StartResult::default()
    };
    let mut starting = JoinSet::new();
    for (at, member) in members.into_iter().enumerate() {
        let local = local.clone();
        starting.spawn(boxed(async move {
            (at, local.start_supervised(&member.instance, &member.name, &[]).await, member)
        }));
    }
    let mut started = starting.join_all().await;
    started.sort_by_key(|(at, _, _)| *at);
    for (_, result, member) in started {
        match result {
            Ok(node) => all.nodes.push(node),
            Err(error) => all.failed.push((member, error)),
        }
    }
    all
}

impl StartResult {
    /// Checks that the cluster can run with the nodes that started: more than half of its members, or all nodes of a new cluster.
    fn check(&self) -> Result<(), CliError> {
        let failed = self.failed.iter().filter(|(member, _)| member.may_hold_data()).count();
        let error = || self.failed.iter().map(|(_, error)| error.as_str()).collect::<Vec<_>>().join("\n");
        match self.cluster {
            _ if self.failed.is_empty() => Ok(()),
            Some(_) if failed * 2 < self.members => Ok(()),
            Some(_) => Err(CliError::Failed(format!(
                "{failed} of {} nodes do not start, and the cluster needs more than half of them. Nothing was removed. Fix the errors \
                 below. Data that is lost can only be restored from a copy of the whole data directory that was made while the cluster \
                 was stopped:\n{}",
                self.members,
                error()
            ))),
            None => Err(CliError::Failed(error())),
        }
    }
}

/// Runs the balancer until a signal arrives.
async fn run_balancer(
    global: &Global,
    args: &Up,
    Acquired { config, listeners, data_dir_lock }: Acquired,
    local: &Arc<LocalProvisioner>,
    started: StartResult,
    address_changes: &mut mpsc::Receiver<StartedNode>,
    signals: &mut Signals,
) -> Result<Outcome, CliError> {
    let StartResult { nodes, failed, cluster, .. } = started;
    let config = BalancerConfig { nodes: nodes.iter().map(|node| node.addr.clone()).collect(), ..config };
    let balancer = tokio::select! { // if a signal cancels the start, the next run resumes it
        started = Balancer::start_with(config, listeners) => started.map_err(|error| CliError::Failed(error.to_string()))?,
        () = signals.next() => return Ok(Outcome::Done),
    };
    for (member, reason) in failed {
        let NodeDir { instance, name, .. } = member;
        let Some(cluster) = cluster else { continue };
        retry_start(
            local.clone(),
            InstanceSpec { cluster, instance, name, join: vec![balancer.addr().to_string()] },
            reason,
        );
    }
    let result = serve(global, args, &balancer, cluster.is_some(), &nodes, address_changes, signals).await;
    drop(data_dir_lock); // lets the next process wait for this one instead of failing
    balancer.stop().await; // before the nodes, which its pending requests need
    result
}

/// Waits until the cluster is ready, prints its addresses, and passes new addresses of restarted nodes to the balancer, until a signal
/// arrives.
async fn serve(
    global: &Global,
    args: &Up,
    balancer: &Balancer,
    is_existing: bool,
    nodes: &[StartedNode],
    address_changes: &mut mpsc::Receiver<StartedNode>,
    signals: &mut Signals,
) -> Result<Outcome, CliError> {
    let ready = wait_until_ready(balancer, NOT_READY_LOG_EVERY);
    tokio::pin!(ready);
    let mut is_starting = true;
    loop {
        tokio::select! { // every arm is cancel-safe; `ready` is pinned and keeps its progress
            cluster = &mut ready, if is_starting => {
                is_starting = false;
                let nodes = with_http(balancer, nodes, args.node_http.is_some()).await?;
                let rows = if is_existing { balancer.rows(ROWS_TIME_MAX).await } else { Some(0) };
                announce(ready_text(global.output, balancer, &nodes, cluster, ClusterSummary { is_existing, rows }));
            }
            restarted = address_changes.recv() => {
                if let Some(restarted) = restarted && let Ok(node) = restarted.node() {
                    balancer.node_moved(node, restarted.addr);
                }
            }
            () = signals.next() => return Ok(Outcome::Done),
        }
    }
}

/// Adds the addresses of the nodes' own HTTP listeners, if they are enabled, once they are open.
async fn with_http(balancer: &Balancer, nodes: &[StartedNode], is_enabled: bool) -> Result<Vec<StartedNode>, CliError> {
    let mut all = nodes.to_vec();
    if !is_enabled {
        return Ok(all);
    }
    let deadline = Instant::now() + NODE_HTTP_TIME_MAX;
    for node in &mut all {
        node.http = loop {
            match balancer.node_http_addr(&node.name) {
                Some(addr) => break Some(addr.to_string()),
                None if Instant::now() >= deadline => {
                    let text = format!("no HTTP listener for {}: see the log, or use another --node-http", node.name);
                    return Err(CliError::Failed(text));
                }
                None => tokio::time::sleep(NODE_HTTP_POLL_EVERY).await,
            }
        };
    }
    Ok(all)
}

/// Returns the nodes to start: the ones in the data directory, or, if no cluster exists yet, as many as the command line requests.
fn nodes_to_start(args: &Up) -> Result<Vec<NodeDir>, CliError> {
    let mut dirs = node_dirs(&args.data).map_err(CliError::Failed)?;
    dirs.retain(|dir| match &dir.retired {
        Some(error) => {
            tracing::warn!(instance = dir.instance, error, "a node that is no longer in the cluster is not started");
            false
        }
        None => true,
    });
    if dirs.iter().any(NodeDir::may_hold_data) {
        // A node and its replacement have the same name.
        let count = dirs.iter().map(|dir| &dir.name).collect::<BTreeSet<_>>().len();
        if let Some(node_count) = args.nodes.filter(|node_count| count != *node_count as usize) {
            return Err(CliError::Usage(format!(
                "{} has {count} nodes, but --nodes is {node_count}; omit --nodes, or use another --data directory",
                args.data.display()
            )));
        }
    } else {
        // Existing directories are from an interrupted first start, and contain no rows.
        let count = args.nodes.map_or_else(|| dirs.len().max(NODES as usize), |node_count| node_count as usize);
        dirs.truncate(count);
        let names = (0..).map(|number| format!("{NODE_NAME}{number}"));
        let existing: BTreeSet<String> = dirs.iter().map(|dir| dir.instance.clone()).collect();
        let new_names = names.filter(|name| !existing.contains(name)).take(count - dirs.len());
        dirs.extend(new_names.map(|name| NodeDir {
            instance: name.clone(),
            name,
            cluster: None,
            retired: None,
            running: false,
            damaged: false,
        }));
    }
    if let Some(replicas) = args.layout.replicas.filter(|replicas| *replicas as usize > dirs.len()) {
        let text = format!("{replicas} replicas need {replicas} nodes, but there are {}", dirs.len());
        return Err(CliError::Usage(text));
    }
    Ok(dirs)
}

/// State of the cluster when it becomes ready.
#[derive(Clone, Copy)]
struct ClusterSummary {
    /// Whether the data directory already contained the cluster.
    is_existing: bool,
    /// The number of its rows, if all shards have reported it.
    rows: Option<u64>,
}

impl ClusterSummary {
    /// Returns the first line that `up` prints.
    fn text(self, cluster: ClusterId, nodes: usize) -> String {
        let nodes = if nodes == 1 { "1 node".to_owned() } else { format!("{nodes} nodes") };
        match (self.is_existing, self.rows) {
            (false, _) => format!("created cluster {cluster} with {nodes}"),
            (true, None) => format!("continues cluster {cluster} with {nodes}"),
            (true, Some(1)) => format!("continues cluster {cluster} with {nodes} and 1 row"),
            (true, Some(rows)) => format!("continues cluster {cluster} with {nodes} and {rows} rows"),
        }
    }
}

fn ready_text(
    output: Output,
    balancer: &Balancer,
    nodes: &[StartedNode],
    cluster: ClusterId,
    summary: ClusterSummary,
) -> String {
    let (addr, http, redis) = (balancer.addr(), balancer.http_addr(), balancer.redis_addr());
    match output {
        Output::Json | Output::Jsonl => json!({
            "addr": addr.to_string(), "http": http.map(|http| http.to_string()), "redis": redis.map(|redis| redis.to_string()),
            "cluster": cluster.to_string(), "pid": std::process::id(), "nodes": nodes,
            "created": !summary.is_existing, "rows": summary.rows, "etcd": balancer.etcd_addrs(), "sentinel": balancer.sentinel_addr(),
            "redis_cluster": balancer.redis_cluster_addr(),
        })
        .to_string(),
        Output::Text => {
            let mut lines = vec![summary.text(cluster, nodes.len())];
            lines.push(format!("  shkv protocol  {addr}"));
            lines.extend(http.map(|http| format!("  HTTP           http://{http}")));
            lines.extend(redis.map(|redis| format!("  Redis          redis://{redis}")));
            lines.extend(balancer.redis_cluster_addr().map(|addr| format!("  Redis Cluster  {addr}")));
            lines.extend(balancer.sentinel_addr().map(|sentinel| format!("  Sentinel       {sentinel}")));
            lines.extend(balancer.etcd_addrs().iter().map(|etcd| format!("  etcd           http://{etcd}")));
            for node in nodes {
                let http = node.http.as_ref().map_or(String::new(), |http| format!(", HTTP at http://{http}"));
                lines.push(format!("  {:<14} {}{http}, data in {}", node.name, node.addr, node.data.display()));
            }
            let option = if addr.port() == 7400 { String::new() } else { format!(" --addr {addr}") };
            lines.push(format!("\ntry: shkv put{option} hello world && shkv get{option} hello"));
            lines.push("Ctrl-C stops it; the next `shkv up` continues with the same data".into());
            lines.join("\n")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command};
    use clap::Parser;
    use std::path::Path;

    fn up(data: &Path, flags: &[&str]) -> Up {
        let line = ["shkv", "up", "--data", data.to_str().unwrap()].into_iter().chain(flags.iter().copied());
        let Command::Up(up) = Cli::try_parse_from(line).unwrap().command else { panic!("not up") };
        up
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn data_directory_determines_nodes() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("new");
        let names = |flags: &[&str]| -> Vec<String> {
            nodes_to_start(&up(&data, flags)).unwrap().into_iter().map(|member| member.name).collect()
        };
        let three: Vec<String> = vec!["Server0".into(), "Server1".into(), "Server2".into()];
        assert_eq!(names(&[]), three);
        assert_eq!(names(&["--nodes", "1"]), three[..1]);
        let (local, _address_changes) =
            LocalProvisioner::new(data.clone(), crate::args::Spawn::Embedded, Default::default(), false);
        for name in &three[1..] {
            local.start_supervised(name, name, &[]).await.unwrap();
        }
        local.stop().await;
        std::fs::create_dir_all(data.join("else")).unwrap();
        assert_eq!(
            names(&[]).into_iter().collect::<BTreeSet<_>>(),
            three.iter().cloned().collect(),
            "an interrupted first start must be completed"
        );
        assert_eq!(names(&["--nodes", "5"]).len(), 5, "--nodes applies until a cluster exists");
        // A node whose identity cannot be read may be a member of a cluster.
        std::fs::write(data.join("Server1/identity"), "?").unwrap();
        assert_eq!(names(&[]), three[1..]);
        let Err(CliError::Usage(text)) = nodes_to_start(&up(&data, &["--nodes", "5"])) else { panic!("not refused") };
        assert!(text.contains("has 2 nodes"), "{text}");
    }

    #[test]
    fn cluster_starts_with_majority_of_nodes() {
        let member = |n: usize, cluster| {
            let name = format!("Server{n}");
            NodeDir { instance: name.clone(), name, cluster, retired: None, running: false, damaged: false }
        };
        let node =
            StartedNode { name: "x".into(), id: "1".into(), addr: "a:1".into(), data: "x".into(), pid: 1, http: None };
        let check = |run: usize, fail: usize, cluster| {
            let failed = (0..fail).map(|n| (member(n, cluster), format!("Server{n}: damaged"))).collect();
            let members = if cluster.is_some() { run + fail } else { 0 };
            StartResult { nodes: vec![node.clone(); run], failed, cluster, members }.check()
        };
        let cluster = Some(ClusterId(1));
        assert!(check(3, 0, None).is_ok() && check(2, 1, cluster).is_ok() && check(3, 2, cluster).is_ok());
        for (run, fail, cluster) in [(1, 1, cluster), (1, 2, cluster), (0, 1, cluster), (2, 1, None)] {
            let Err(CliError::Failed(text)) = check(run, fail, cluster) else { panic!("{run} of {}", run + fail) };
            assert!(text.contains("Server0: damaged"), "{text}");
        }
        // The only member is lost; two other nodes had not joined yet.
        let failed = vec![(member(0, cluster), "damaged".to_owned())];
        assert!(StartResult { nodes: vec![node.clone(); 2], failed, cluster, members: 1 }.check().is_err());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn cluster_without_quorum_keeps_running() {
        let directory = tempfile::tempdir().unwrap();
        let (local, _address_changes) =
            LocalProvisioner::new(directory.path().into(), crate::args::Spawn::Embedded, Default::default(), false);
        let mut nodes = Vec::new();
        for name in ["Server0", "Server1"] {
            nodes.push(local.start_supervised(name, name, &[]).await.unwrap().addr);
        }
        let layout = shkv_server::Bootstrap { shards: 1, replicas: 2 };
        let config = BalancerConfig { nodes, bootstrap: Some(layout), ..BalancerConfig::new("127.0.0.1:0") };
        let balancer = Balancer::start(config).await.unwrap();
        wait_until_ready(&balancer, NOT_READY_LOG_EVERY).await;
        balancer.stop().await;
        local.stop().await;

        let nodes = vec![local.start_supervised("Server0", "Server0", &[]).await.unwrap().addr];
        let config = BalancerConfig { nodes, ..BalancerConfig::new("127.0.0.1:0") };
        let balancer = Balancer::start(config).await.unwrap();
        let ready = wait_until_ready(&balancer, Duration::from_millis(50));
        assert!(tokio::time::timeout(Duration::from_secs(1), ready).await.is_err(), "ready without a quorum");
        balancer.stop().await;
        local.stop().await;
    }

    #[test]
    fn first_line_shows_whether_cluster_is_new() {
        let line = |is_existing, rows, nodes| ClusterSummary { is_existing, rows }.text(ClusterId(0xab), nodes);
        let id = ClusterId(0xab);
        assert_eq!(line(false, Some(0), 3), format!("created cluster {id} with 3 nodes"));
        assert_eq!(line(true, Some(1_204), 3), format!("continues cluster {id} with 3 nodes and 1204 rows"));
        assert_eq!(line(true, Some(1), 1), format!("continues cluster {id} with 1 node and 1 row"));
        assert_eq!(line(true, None, 3), format!("continues cluster {id} with 3 nodes"));
    }

    #[test]
    fn more_replicas_than_nodes_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let refused = nodes_to_start(&up(&directory.path().join("new"), &["--replicas", "5"]));
        assert!(matches!(refused, Err(CliError::Usage(text)) if text.contains("there are 3")));
    }
}

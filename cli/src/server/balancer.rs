//! `balancer`: runs one balancer in this process. The balancer can start nodes.

use crate::args;
use crate::args::{Global, Output, Provision};
use crate::server::NOT_READY_LOG_EVERY;
use crate::server::config::{bootstrap, discovery, http_limits, is_default_auto};
use crate::server::health_check;
use crate::server::own_nodes::OwnNodes;
use crate::server::process::Signals;
use crate::server::redis_passwords;
use crate::server::security::Security;
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::announce;
use serde_json::json;
use shkv_proto::ClusterId;
use shkv_server::{Balancer, BalancerConfig, Listeners};
use std::collections::BTreeSet;
use std::time::Duration;

/// Default number of nodes that a balancer starts for a new cluster.
const NODES: u32 = 3;

/// Runs a balancer until it is stopped.
pub async fn run(global: &Global, args: args::Balancer) -> Result<Outcome, CliError> {
    let mut signals = Signals::new()?;
    let advertised = args.discovery.hosts();
    let listen_addrs = [Some(&args.listen[..]), args.http.as_deref(), args.redis.as_deref()].into_iter().flatten();
    let listen_addrs = listen_addrs.chain(args.etcd.iter().map(|endpoint| &endpoint.addr[..]));
    let listen_addrs = listen_addrs.chain(args.discovery.listen_addrs());
    let listen_addrs = listen_addrs.chain(args.docker.docker_publish.as_deref());
    let hosts = args.advertise.iter().chain(&args.dialects.http_host).chain(&advertised).map(String::as_str);
    let security = Security::of(global, &args.security, listen_addrs, hosts)?;
    let own_nodes = OwnNodes::of(&args, &security).await?;
    let provisioner = own_nodes.provisioner();
    let join = vec![args.advertise.clone().unwrap_or_else(|| args.listen.clone())];
    if provisioner.can_start() && join[0].ends_with(":0") {
        return Err(CliError::Usage(
            "--spawn needs a fixed port, because nodes must know it: set one with --listen".into(),
        ));
    }
    let cluster = own_nodes.cluster().await?;
    let bootstraps = args.bootstrap_all;
    let expect = args.expect.unwrap_or(if bootstraps && provisioner.can_start() { NODES } else { 0 });
    let known = if bootstraps { count_known_nodes(&args, &own_nodes, cluster).await? } else { 0 };
    if bootstraps && expect == 0 && known == 0 {
        return Err(CliError::Usage("--bootstrap-all needs --nodes, --expect or --spawn".into()));
    }
    let config = BalancerConfig {
        http: args.http.clone(),
        redis: args.redis.clone(),
        redis_passwords: redis_passwords::load(&args.redis_password, &security)?,
        etcd: args.etcd.clone(),
        discovery: discovery(&args.discovery, &args.etcd)?,
        http_limits: http_limits(1),
        dialects: args.dialects.response_formats(),
        web_access: args.dialects.access(&security.names),
        nodes: args.nodes.clone(),
        advertise: args.advertise.clone(),
        bootstrap: bootstraps
            .then(|| bootstrap(&args.layout, args.redis.as_deref().or(args.discovery.redis_cluster.as_deref()))),
        expect: known.max(expect as usize),
        replace_after: args.healing.replace_after(args.spawn == Provision::None),
        shard_bytes: args.healing.shard_bytes,
        awaits_restore: args.layout.await_restore,
        is_default_auto: is_default_auto(
            &args.layout,
            args.redis.as_deref().or(args.discovery.redis_cluster.as_deref()),
        ),
        cluster,
        provisioner: provisioner.clone(),
        keyring: security.keyring.clone(),
        web_tls: security.web_tls.clone(),
        ..BalancerConfig::new(&args.listen)
    };
    let starting = async {
        match (cluster, provisioner.can_start()) {
            (Some(cluster), true) => own_nodes.start(cluster, &join, if bootstraps { expect } else { 0 }).await,
            _ => Ok(()),
        }
    };
    let balancing = async {
        let listeners = Listeners::open(&config).await.map_err(|error| CliError::Failed(error.to_string()))?;
        health_check::start(listeners.addr(), security.keyring.clone());
        Balancer::start_with(config, listeners).await.map_err(|error| CliError::Failed(error.to_string()))
    };
    let balancer = tokio::select! { // if a signal cancels the start, the next run resumes it
        both = async { tokio::try_join!(balancing, starting) } => both?.0,
        () = signals.next() => return Ok(Outcome::Done),
    };
    let result = serve(global, &balancer, &mut signals).await;
    balancer.stop().await;
    result
}

/// Returns the number of nodes that are listed, or that the balancer has started before.
async fn count_known_nodes(
    args: &args::Balancer,
    own_nodes: &OwnNodes,
    cluster: Option<ClusterId>,
) -> Result<usize, CliError> {
    let listed = BTreeSet::from_iter(&args.nodes).len();
    let Some(cluster) = cluster else { return Ok(listed) };
    let started = own_nodes.provisioner().list(cluster).await.map_err(|error| CliError::Failed(error.to_string()))?;
    Ok(listed.max(started.len()))
}

/// Waits until every shard can be used, and logs the cause of the delay every `log_every`. Never times out: the balancer already serves the
/// available shards, and a restart would not help.
pub async fn wait_until_ready(balancer: &Balancer, log_every: Duration) -> ClusterId {
    loop {
        match balancer.ready(log_every).await {
            Ok(cluster) => return cluster,
            Err(error) => tracing::warn!("{error}"),
        }
    }
}

/// Waits until the cluster is ready, prints the addresses, and serves until a signal arrives or the balancer fails.
pub async fn serve(global: &Global, balancer: &Balancer, signals: &mut Signals) -> Result<Outcome, CliError> {
    let cluster = tokio::select! { // all arms are cancel-safe
        cluster = wait_until_ready(balancer, NOT_READY_LOG_EVERY) => cluster,
        reason = balancer.failed() => return Err(CliError::Stopped(reason)),
        () = signals.next() => return Ok(Outcome::Done),
    };
    let (addr, http, redis) = (balancer.addr(), balancer.http_addr(), balancer.redis_addr());
    announce(match global.output {
        Output::Text => {
            let http = http.map_or(String::new(), |http| format!(", HTTP at http://{http}"));
            let redis = redis.map_or(String::new(), |redis| format!(", Redis at redis://{redis}"));
            let slots = balancer.redis_cluster_addr().map_or(String::new(), |addr| format!(", Redis Cluster at {addr}"));
            let sentinel = balancer.sentinel_addr().map_or(String::new(), |sentinel| format!(", Sentinel at {sentinel}"));
            let etcd: String = balancer.etcd_addrs().iter().map(|etcd| format!(", etcd at http://{etcd}")).collect();
            format!("balancer of cluster {cluster} at {addr}{http}{redis}{slots}{sentinel}{etcd}; Ctrl-C stops it")
        }
        Output::Json | Output::Jsonl => json!({
            "addr": addr.to_string(), "http": http.map(|http| http.to_string()), "redis": redis.map(|redis| redis.to_string()),
            "cluster": cluster.to_string(), "pid": std::process::id(), "etcd": balancer.etcd_addrs(), "sentinel": balancer.sentinel_addr(),
            "redis_cluster": balancer.redis_cluster_addr(),
        })
        .to_string(),
    });
    tokio::select! { // both arms are cancel-safe
        reason = balancer.failed() => Err(CliError::Stopped(reason)),
        () = signals.next() => Ok(Outcome::Done),
    }
}

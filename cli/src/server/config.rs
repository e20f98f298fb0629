//! Configuration of nodes and balancers from the command line. Pure, except that it reads the limits of open files and memory.

use crate::args;
use crate::server::security::Security;
use crate::terminal::outcome::CliError;
use shkv_net::platform::open_files_max;
use shkv_node::{NodeConfig, Tuning};
use shkv_proto::limits::SHARDS_DEFAULT;
use shkv_server::{Bootstrap, Discovery, EtcdEndpoint, HttpLimits};

/// Default replication factor.
const REPLICAS: u32 = 3;
/// The cache of a node that has a process of its own may take this fraction of the memory.
const CACHE_DIVISOR: u64 = 8;

/// Returns the limits of one HTTP listener in a process with `listeners` of them. Their connections together may use a quarter of the
/// process's limit of open files.
pub fn http_limits(listeners: usize) -> HttpLimits {
    let limits = HttpLimits::default();
    HttpLimits { connections: limits.connections.min((open_files_max() / 4 / listeners).max(1)), ..limits }
}

/// Returns the node's memory, disk and thread budgets: the defaults, overridden by the command line.
pub fn node_tuning(args: &args::Tuning) -> Tuning {
    let defaults = Tuning::default();
    let memory = |configured: Option<u64>, default: usize| {
        configured.map_or(default, |n| usize::try_from(n).unwrap_or(usize::MAX))
    };
    Tuning {
        table_bytes: memory(args.table_bytes, defaults.table_bytes),
        cache_bytes: memory(args.cache_bytes, defaults.cache_bytes),
        history_bytes: memory(args.history_bytes, defaults.history_bytes),
        history_disk_bytes: args.history_disk_bytes.unwrap_or(defaults.history_disk_bytes),
        log_segment_bytes: args.log_segment_bytes.unwrap_or(defaults.log_segment_bytes),
        log_retain_bytes: args.log_retain_bytes.unwrap_or(defaults.log_retain_bytes),
        disk_reserve_bytes: args.disk_reserve_bytes.unwrap_or(defaults.disk_reserve_bytes),
        threads: args.threads.map_or(defaults.threads, |threads| threads as usize),
    }
}

/// Returns the size of the cache of `serve` and `node` in a process that may use this much memory.
fn default_cache_bytes(limit_bytes: u64) -> u64 {
    (limit_bytes / CACHE_DIVISOR).max(Tuning::default().cache_bytes as u64)
}

/// Returns whether the default keyspace of a new cluster starts with one shard, and is split automatically. Redis
/// clients use pipelines and commands on several keys, which are fastest within one shard.
pub fn is_default_auto(layout: &args::Layout, redis: Option<&str>) -> bool {
    layout.shards.is_none() && redis.is_some()
}

/// Returns the initial layout of a cluster. `redis` is the address of its listener for Redis clients.
pub fn bootstrap(layout: &args::Layout, redis: Option<&str>) -> Bootstrap {
    let shards = if is_default_auto(layout, redis) { 1 } else { layout.shards.unwrap_or(SHARDS_DEFAULT) };
    Bootstrap { shards, replicas: layout.replicas.unwrap_or(REPLICAS) }
}

/// Returns how clients find a balancer with these etcd listeners.
pub fn discovery(args: &args::Discovery, etcd: &[EtcdEndpoint]) -> Result<Discovery, CliError> {
    let args::Discovery {
        redis_cluster,
        advertise_redis_cluster,
        sentinel,
        sentinel_roles,
        etcd_local_reads,
        advertise_redis,
        advertise_sentinel,
        advertise_etcd,
    } = args.clone();
    let is_one_host = matches!(&advertise_etcd[..], [only] if only.port.is_none());
    if !advertise_etcd.is_empty() && advertise_etcd.len() != etcd.len() && !is_one_host {
        return Err(CliError::Usage(format!(
            "--advertise-etcd is given {} times, and --etcd {} times; give one address for each listener, or one host without a port",
            advertise_etcd.len(),
            etcd.len()
        )));
    }
    Ok(Discovery {
        redis_cluster,
        advertise_redis_cluster,
        sentinel,
        sentinel_roles,
        etcd_local_reads,
        advertise_redis,
        advertise_sentinel,
        advertise_etcd,
    })
}

/// Returns the configuration of a node.
pub fn node_config(
    member: &args::Member,
    listen: &str,
    join: Vec<String>,
    tuning: &args::Tuning,
    security: &Security,
) -> NodeConfig {
    let cache_bytes = tuning.cache_bytes.or_else(|| shkv_net::memory::limit_bytes().map(default_cache_bytes));
    NodeConfig {
        join,
        keyring: security.keyring.clone(),
        advertise: member.advertise.clone(),
        advertise_outside: member.advertise_outside.clone(),
        domain: member.fallback_domain.as_ref().filter(|_| member.domain.is_empty()).unwrap_or(&member.domain).clone(),
        capacity: member.capacity,
        instance: member.instance.clone(),
        tuning: node_tuning(&args::Tuning { cache_bytes, ..tuning.clone() }),
        ..NodeConfig::new(&member.name, &member.data, listen)
    }
}

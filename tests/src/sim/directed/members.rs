//! A scenario in which each node has a balancer in its process, as with `shkv serve`.

use super::clients::run_with_redis;
use super::leaders::{disconnect_leader, freeze_leader};
use super::{NODES, Scenario};
use crate::sim::cluster::SimCluster;
use crate::sim::redis_workload;
use crate::sim::run::Run;
use shkv_server::{Balancer, BalancerConfig, Discovery, OwnNode};

/// Port of the balancer in a node's process.
pub(super) const PORT: u16 = 7402;
/// Number of reads without a socket below which the scenario has not tested them.
const DIRECT_READS_MIN: u64 = 50;

/// Clients read through the balancer of a leader, which needs no socket for that, while the leader is replaced.
pub const MEMBERS: Scenario = Scenario { name: "members", run: |seed, bug| run_with_redis(seed, bug, replace_leaders) };

fn replace_leaders(run: &mut Run) {
    let mut redis_addrs = Vec::new();
    for at in NODES {
        let (addr, redis_addr) = start_own_balancer(run, at);
        redis_addrs.push(redis_addr);
        for _ in 0..3 {
            run.start_task(run.workload.clone().run_gets_through(addr.clone()));
        }
    }
    for host in run.cluster.clients.clone() {
        run.sim.spawn_on(host, run.redis.clone().run(redis_addrs.clone()));
    }
    run.run_for(2_000);
    if run.sim.seed.is_multiple_of(2) {
        disconnect_leader(run);
    } else {
        freeze_leader(run);
    }
    let inspectors = run.cluster.nodes.iter().filter_map(|node| node.process.inspector.lock().clone());
    let direct_reads: u64 = inspectors.map(|inspector| inspector.direct_reads()).sum();
    if run.has_no_violations() && direct_reads < DIRECT_READS_MIN {
        run.violations.push(format!("only {direct_reads} reads were made without a socket"));
    }
}

/// Starts a balancer in the process of a node. Returns its addresses for native clients and for Redis clients.
pub(super) fn start_own_balancer(run: &mut Run, at: usize) -> (String, String) {
    let node = &run.cluster.nodes[at];
    let id = node.process.inspector.lock().as_ref().and_then(|inspector| inspector.node()).expect("the node runs");
    let node_addr = SimCluster::addr(&run.sim, node.host);
    let [addr, redis_addr] = [PORT, redis_workload::PORT].map(|port| format!("{}:{port}", run.node_ip(at)));
    let config = BalancerConfig {
        nodes: run.cluster.addrs(&run.sim),
        own: Some(OwnNode { id, addr: node_addr.clone(), advertised_addr: node_addr }),
        redis: Some(redis_addr.clone()),
        http: run.cluster.http_port.map(|port| format!("{}:{port}", run.node_ip(at))),
        discovery: Discovery { etcd_local_reads: true, ..Discovery::default() },
        replace_after: run.cluster.replace_after,
        ..BalancerConfig::new(&addr)
    };
    run.sim.spawn_on(node.host, async move {
        let _balancer = Balancer::start(config).await.expect("the cluster has no fault yet");
        std::future::pending::<()>().await;
    });
    (addr, redis_addr)
}

//! Scenarios in which each node has a balancer in its process, as with `shkv serve`.

use super::clients::run_with_redis;
use super::fairness::connect;
use super::leaders::{disconnect_leader, freeze_leader};
use super::{NODES, Scenario, run_directed};
use crate::sim::cluster::SimCluster;
use crate::sim::redis_workload::{self, Reply, send_pipeline};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use shkv_net::platform::sim::ConnectionLoss;
use shkv_server::{Balancer, BalancerConfig, Discovery, OwnNode};

/// Port of the balancer in a node's process.
pub(super) const PORT: u16 = 7402;
/// Number of reads without a socket below which the scenario has not tested them.
const DIRECT_READS_MIN: u64 = 50;

/// Clients read through the balancer of a leader, which needs no socket for that, while the leader is replaced.
pub const MEMBERS: Scenario = Scenario { name: "members", run: |seed, bug| run_with_redis(seed, bug, replace_leaders) };

/// The subscribers of a member that was killed must not be counted, neither before nor after its restart.
pub const LOST_SUBSCRIBERS: Scenario = Scenario {
    name: "lost-subscribers",
    run: |seed, bug| {
        let configure = |run: &mut Run| {
            run.cluster.replace_after = std::time::Duration::from_secs(600);
            run.cluster.shards = 1;
        };
        run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, kill_subscribers)
    },
};

fn kill_subscribers(run: &mut Run) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    let at = run.sim.seed as usize % NODES.end;
    let (_, addr) = start_own_balancer(run, at);
    let subscribed = run.start_task(async move {
        loop {
            let mut redis = connect(&addr).await;
            if let Reply::Values(_) = send_pipeline(&mut redis, &["SUBSCRIBE news".into()]).await {
                return redis;
            }
        }
    });
    let _subscriber = run.finish_task("the subscription", &subscribed);
    check_subscribers(run, "before the kill", "1");
    run.cluster.end_node(&mut run.sim, at, ConnectionLoss::Reset);
    run.run_for(2_000);
    check_subscribers(run, "after the kill", "0");
    run.cluster.start_node(&mut run.sim, at);
    run.wait_for("the node runs", |run| run.cluster.nodes[at].process.inspector.lock().is_some());
    if !run.has_no_violations() {
        return;
    }
    start_own_balancer(run, at);
    run.run_for(4_000);
    check_subscribers(run, "after the restart", "0");
}

fn check_subscribers(run: &mut Run, moment: &str, expected: &str) {
    for line in ["PUBSUB NUMSUB news", "PUBLISH news 1"] {
        let addr = run.cluster.redis_addrs(&run.sim).remove(0);
        let counted = run.start_task(async move {
            loop {
                if let Reply::Values(mut words) = send_pipeline(&mut connect(&addr).await, &[line.into()]).await {
                    return words.pop().unwrap_or_default();
                }
            }
        });
        if let Some(count) = run.finish_task(line, &counted).filter(|count| count != expected) {
            run.violations.push(format!("{line} counts {count} subscribers {moment}"));
        }
    }
}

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

//! A scenario in which a node restarts at another address and leads the system shard, while one balancer is frozen.

use super::{NODES, Scenario, restart, run_directed};
use crate::sim::cluster::SimCluster;
use crate::sim::faults::replica_states;
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use crate::sim::workload::connect;
use rand::RngExt;
use shkv_client::Admin;
use shkv_net::link::Link;
use shkv_net::platform::sim::ConnectionLoss;
use shkv_proto::message::{Hello, MapDone, Role};
use shkv_proto::{Frame, Header, Kind, ShardId};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The balancer cannot read the map from that node, and must find it through the copies of the other nodes.
pub const MOVED_LEADER: Scenario = Scenario {
    name: "moved-leader",
    run: |seed, bug| {
        let configure = |run: &mut Run| run.cluster.replace_after = Duration::from_secs(600);
        // These seeds have two balancers.
        run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, move_leader)
    },
};

const OTHER_PORT: u16 = 7_777;
/// Two heartbeats and a half. A read of the map fails only after 2 s.
const FIND_TIME_MAX: Duration = Duration::from_millis(1_250);

fn move_leader(run: &mut Run) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    run.wait_for("all balancers are ready", |run| {
        run.cluster.balancers.iter().zip(&run.cluster.running_balancers).all(|(host, balancer)| {
            let is_ready = |_| balancer.lock().upgrade().is_some_and(|balancer| balancer.is_ready());
            run.sim.with_process(*host, is_ready) == Some(true)
        })
    });
    let frozen = *run.cluster.balancers.last().expect("a cluster has balancers");
    let moved = run.sim.rng.random_range(NODES);
    let addr = format!("{}:{OTHER_PORT}", run.node_ip(moved));
    run.cluster.end_node(&mut run.sim, moved, ConnectionLoss::Reset);
    run.run_for(100);
    run.sim.pause(frozen, true);
    // Otherwise the node's registration would wait in a socket of the frozen balancer.
    run.sim.net.cut(run.node_ip(moved), run.sim.hosts[frozen].ip);
    run.cluster.nodes[moved].addr.clone_from(&addr);
    restart(run, moved, ConnectionLoss::Reset);
    run.stop_delaying_reads();
    run.run_for(1_000);
    run.wait_for_leases();
    let running = [SimCluster::addr(&run.sim, run.cluster.balancers[0])];
    let transfer = Admin::Transfer { shard: ShardId::SYSTEM, node: run.cluster.nodes[moved].name.clone() };
    let transferring = run.start_task(async move { connect(&running).await.admin(&transfer).await });
    if let Some(Err(error)) = run.finish_task("the transfer", &transferring) {
        return run.violations.push(format!("the transfer has failed: {error}"));
    }
    run.wait_for("the node leads the system shard", |run| {
        let states = replica_states(&run.sim, &run.cluster);
        states.iter().any(|(at, state)| *at == moved && state.shard == ShardId::SYSTEM.0 && state.may_read)
    });

    run.sim.net.heal_all();
    run.sim.pause(frozen, false);
    let search = run.start_task(wait_for_addr(SimCluster::addr(&run.sim, frozen), addr));
    if let Some(took) = run.finish_task("the search for the node", &search).filter(|took| *took > FIND_TIME_MAX) {
        run.violations.push(format!("a balancer has found the leader of the system shard only after {took:?}"));
    }
}

/// Returns the time until the map of `balancer` has a node at `addr`.
async fn wait_for_addr(balancer: String, addr: String) -> Duration {
    let started = Instant::now();
    let link = Link::open(balancer, Hello::new(None, Role::Client), |_| Ok(()));
    loop {
        let request = Frame::new(Header::new(Kind::Map), vec![], vec![]);
        if let Ok((MapDone { map, .. }, _)) = link.ask(request, Instant::now() + FIND_TIME_MAX).await
            && map.nodes.iter().any(|node| node.addr == addr)
        {
            return started.elapsed();
        }
        sleep(Duration::from_millis(20)).await;
    }
}

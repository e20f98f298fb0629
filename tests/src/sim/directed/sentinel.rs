//! A scenario in which the balancer that Sentinel names is killed, frozen and cut off, each time together with a node.

use super::{Scenario, other_nodes, run_directed};
use crate::sim::redis_workload::{Reply, send_pipeline_within};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use parking_lot::Mutex;
use shkv_net::platform::net;
use shkv_net::platform::sim::ConnectionLoss;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::BufReader;
use tokio::time::{Instant, sleep, timeout};

/// A client of Sentinel must write again in time, all Sentinels must agree, and the returning balancer must not be named.
pub const SENTINEL: Scenario = Scenario {
    name: "sentinel",
    run: |seed, bug| {
        let configure = |run: &mut Run| {
            run.cluster.sentinel_port = Some(PORT);
            run.cluster.replace_after = Duration::from_secs(600);
            run.cluster.shards = 1;
        };
        run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, fail_primaries)
    },
};

const PORT: u16 = 26_379;
/// The shortest timeouts that the manual permits.
const REDIS_TIMEOUT: Duration = Duration::from_secs(3);
const SENTINEL_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two commands of the client.
const PAUSE: Duration = Duration::from_millis(40);
/// Duration of a fault, and of the recovery from it, in milliseconds.
const FAULT_MS: u64 = 6_000;
const RECOVERY_MS: u64 = 4_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Killed,
    Frozen,
    CutOff,
}

/// What the client has observed.
#[derive(Default)]
struct Observed {
    /// The host to which it has written last.
    host: String,
    longest_gap: Duration,
    writes: u64,
    is_stopped: bool,
}

async fn ask(addr: &str) -> Option<Vec<String>> {
    let mut sentinel = BufReader::new(timeout(SENTINEL_TIMEOUT, net::connect(addr)).await.ok()?.ok()?);
    match send_pipeline_within(&mut sentinel, &["SENTINEL get-master-addr-by-name m".into()], SENTINEL_TIMEOUT).await {
        Reply::Values(address) if address.len() == 2 => Some(address),
        Reply::Values(_) | Reply::Unknown | Reply::Failed(_) => None,
    }
}

/// Writes like redis-py, which asks Sentinel only after a timeout or a lost connection.
async fn write(sentinels: Vec<String>, observed: Arc<Mutex<Observed>>) {
    let mut acknowledged_at = None;
    for sentinel in sentinels.iter().cycle().take_while(|_| !observed.lock().is_stopped) {
        sleep(PAUSE).await;
        let Some(address) = ask(sentinel).await else { continue };
        let Ok(Ok(stream)) = timeout(REDIS_TIMEOUT, net::connect(&address.join(":"))).await else { continue };
        let mut redis = BufReader::new(stream);
        while !observed.lock().is_stopped {
            let started = Instant::now();
            match send_pipeline_within(&mut redis, &["SET sentinel/key 1".into()], REDIS_TIMEOUT).await {
                Reply::Values(_) => {
                    let gap = acknowledged_at.replace(Instant::now()).map(|at| at.elapsed());
                    let mut observed = observed.lock();
                    observed.longest_gap = observed.longest_gap.max(gap.unwrap_or_default());
                    observed.host.clone_from(&address[0]);
                    observed.writes += 1;
                }
                // The balancer answers after 2.5 s, and the connection stays open.
                Reply::Unknown if (2_500..2_900).contains(&started.elapsed().as_millis()) => {}
                Reply::Unknown => break,
                Reply::Failed(_) => {}
            }
            sleep(PAUSE).await;
        }
    }
}

fn fail_primaries(run: &mut Run) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    let hosts: Vec<String> = run.cluster.balancers.iter().map(|host| run.sim.hosts[*host].ip.to_string()).collect();
    let sentinels: Vec<String> = hosts.iter().map(|host| format!("{host}:{PORT}")).collect();
    let observed = Arc::new(Mutex::new(Observed::default()));
    run.run_for(RECOVERY_MS);
    run.start_task(write(sentinels.clone(), observed.clone()));
    run.wait_for("the client writes", |_| observed.lock().writes > 0);
    for (fault, gap_max) in [(Fault::Killed, 2), (Fault::Frozen, 5), (Fault::CutOff, 5)] {
        let Some(primary) = hosts.iter().position(|host| *host == observed.lock().host) else { return };
        observed.lock().longest_gap = Duration::ZERO;
        inject(run, fault, primary, |run| {
            run.run_for(FAULT_MS);
            let observed = observed.lock();
            if observed.host == hosts[primary] || observed.longest_gap > Duration::from_secs(gap_max) {
                let Observed { host, longest_gap, .. } = &*observed;
                run.violations
                    .push(format!("sentinel: {fault:?}: the client has waited {longest_gap:?}, and uses {host}"));
            }
        });
        run.run_for(RECOVERY_MS);
        if !run.has_no_violations() {
            break;
        }
        for sentinel in sentinels.clone() {
            let asked = run.start_task(async move { ask(&sentinel).await });
            let named = run.finish_task("a query of Sentinel", &asked).flatten();
            if named.as_ref().is_none_or(|address| address[0] != observed.lock().host) {
                run.violations
                    .push(format!("sentinel: {fault:?}: names {named:?} instead of {}", observed.lock().host));
            }
        }
    }
    observed.lock().is_stopped = true;
}

/// Calls `meanwhile` while a balancer and the leader of the rows have a fault, as if they were one member.
pub(super) fn inject(run: &mut Run, fault: Fault, balancer: usize, meanwhile: impl FnOnce(&mut Run)) {
    let node = run.busiest_leader();
    let hosts = [run.cluster.balancers[balancer], run.cluster.nodes[node].host];
    match fault {
        Fault::Killed => {
            run.sim.end(hosts[0], ConnectionLoss::Reset);
            run.cluster.end_node(&mut run.sim, node, ConnectionLoss::Reset);
            meanwhile(run);
            run.cluster.start_node(&mut run.sim, node);
            run.cluster.start_balancer(&mut run.sim, balancer);
        }
        Fault::Frozen => {
            hosts.iter().for_each(|host| run.sim.pause(*host, true));
            meanwhile(run);
            hosts.iter().for_each(|host| run.sim.pause(*host, false));
        }
        Fault::CutOff => {
            let other_nodes = other_nodes(node).into_iter().map(|at| run.cluster.nodes[at].host);
            let others = other_nodes.chain(run.cluster.balancers.iter().copied().filter(|host| *host != hosts[0]));
            for other in others.map(|host| run.sim.hosts[host].ip) {
                for ip in hosts.map(|host| run.sim.hosts[host].ip) {
                    run.sim.net.cut(ip, other);
                    run.sim.net.cut(other, ip);
                }
            }
            meanwhile(run);
            run.sim.net.heal_all();
        }
    }
}

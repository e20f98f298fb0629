//! Runs a list of workloads sequentially, each against shkv and its peers. The results are from one run on one machine, and so can be
//! compared.

use crate::measure::Outcome;
use crate::peer::Peer;
use crate::plan::Plan;
use crate::report::WorkloadResult;
use crate::rest;
use crate::store::{self, Target};
use crate::workload::{KeyDistribution, Mix, Workload};
use anyhow::Context;
use std::collections::BTreeSet;

/// The rate at which tail latencies are measured, as a fraction of the highest throughput.
const TAIL_PART: f64 = 0.5;
/// Maximum number of HTTP connections. Each request in flight needs one.
const HTTP_CONNECTIONS: u32 = 256;

/// The systems to measure.
#[derive(Clone, Debug)]
pub struct Systems {
    /// The cluster.
    pub target: Target,
    /// Additional numbers of clients with which the cluster is measured. The number of requests in flight stays the same.
    pub more_clients: Vec<u32>,
    /// The cluster's HTTP listener.
    pub http: Option<String>,
    /// The other systems.
    pub peers: Vec<Peer>,
    /// Number of rounds, in each of which all systems are measured in turn. The round with the median throughput is the result,
    /// because a machine's speed varies.
    pub rounds: u32,
}

/// How requests reach shkv.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Route {
    Direct,
    Balancer,
    Http,
}

/// A workload with its parameters.
struct Item {
    name: String,
    route: Route,
    plan: Plan,
}

/// The addresses of the peers whose keys are loaded. Each peer is loaded only once, because all workloads read the same keys, and loading
/// takes longer than most workloads.
pub type Loaded = BTreeSet<String>;

/// Runs one plan against all systems: shkv, shkv over HTTP if a listener is set, and the peers.
///
/// # Errors
/// When a system cannot be reached, or its keys cannot be loaded.
pub async fn measure_systems(
    systems: &Systems,
    name: &str,
    plan: &Plan,
    loaded: &mut Loaded,
) -> anyhow::Result<WorkloadResult> {
    let mut all: Vec<(String, Vec<Outcome>)> = Vec::new();
    for round in 0..systems.rounds {
        let plan = Plan { load: plan.load && round == 0, ..plan.clone() };
        let mut outcomes = vec![("shkv".to_owned(), store::run(&systems.target, &plan).await?)];
        for clients in systems.more_clients.iter().copied().filter(|clients| *clients <= plan.conns) {
            let outcome = store::run(&systems.target, &Plan { clients, ..plan.clone() }).await?;
            outcomes.push((format!("shkv, {clients} clients"), outcome));
        }
        if let Some(addr) = &systems.http {
            let outcome = rest::run(addr, &systems.target, &plan).await.context("over HTTP")?;
            outcomes.push(("shkv over HTTP".into(), outcome));
        }
        for peer in &systems.peers {
            let load = plan.load && plan.workload.reads() && loaded.insert(peer.server_addrs());
            let outcome = peer.run(&Plan { load, ..plan.clone() }).await.with_context(|| peer.to_string())?;
            outcomes.push((peer.name_among(&systems.peers), outcome));
        }
        all.resize_with(outcomes.len(), Default::default);
        for (rounds, (name, outcome)) in all.iter_mut().zip(outcomes) {
            rounds.0 = name;
            rounds.1.push(outcome);
        }
    }
    let outcomes = all.into_iter().filter_map(|(name, rounds)| Some((name, median_round(rounds)?))).collect();
    Ok(WorkloadResult { name: name.to_owned(), outcomes })
}

/// Returns the round with the median throughput, with all rounds if there are several.
fn median_round(rounds: Vec<Outcome>) -> Option<Outcome> {
    let mut sorted: Vec<&Outcome> = rounds.iter().collect();
    sorted.sort_by(|a, b| a.ops_per_sec().total_cmp(&b.ops_per_sec()));
    let mut median = Outcome::clone(sorted.get(rounds.len() / 2)?);
    if rounds.len() > 1 {
        median.rounds = rounds;
    }
    Some(median)
}

/// Runs all workloads. `plan` sets the durations, the number of keys, and the number of groups and tasks.
///
/// # Errors
/// The same as [`measure_systems`], with the name of the workload.
pub async fn run(systems: &Systems, plan: &Plan) -> anyhow::Result<Vec<WorkloadResult>> {
    let (mut results, mut loaded) = (Vec::new(), Loaded::new());
    for item in items(plan, systems.http.is_some()) {
        eprintln!("shkv-bench: {}", item.name);
        results.push(item.run(systems, &mut loaded).await.with_context(|| item.name.clone())?);
    }
    let highest =
        results.first().and_then(|result| result.outcomes.first()).map_or(0.0, |(_, outcome)| outcome.ops_per_sec());
    let tail = tail(plan, highest);
    eprintln!("shkv-bench: {}", tail.name);
    results.push(tail.run(systems, &mut loaded).await.with_context(|| tail.name.clone())?);
    Ok(results)
}

impl Item {
    async fn run(&self, systems: &Systems, loaded: &mut Loaded) -> anyhow::Result<WorkloadResult> {
        match (self.route, &systems.http) {
            (Route::Http, Some(addr)) => {
                let mut rounds = Vec::new();
                for _ in 0..systems.rounds {
                    rounds.push(rest::run(addr, &systems.target, &self.plan).await?);
                }
                let outcomes = median_round(rounds).map(|outcome| ("shkv".to_owned(), outcome)).into_iter().collect();
                Ok(WorkloadResult { name: self.name.clone(), outcomes })
            }
            (Route::Balancer, _) => {
                let target = Target { through_balancer: true, ..systems.target.clone() };
                let rounds = systems.rounds;
                let systems = Systems { target, more_clients: vec![], http: None, peers: vec![], rounds };
                measure_systems(&systems, &self.name, &self.plan, loaded).await
            }
            (Route::Direct | Route::Http, _) => {
                let keeps_order = |peer: &&Peer| self.plan.workload.mix.scan == 0.0 || !matches!(peer, Peer::Redis(_));
                let peers = systems.peers.iter().filter(keeps_order).cloned().collect();
                let systems = Systems { http: None, peers, ..systems.clone() };
                measure_systems(&systems, &self.name, &self.plan, loaded).await
            }
        }
    }
}

/// Returns all workloads except [`tail`], whose rate is derived from the throughput of the first workload.
fn items(plan: &Plan, has_http: bool) -> Vec<Item> {
    let keys = plan.workload.keys;
    let plain = |mix| Workload {
        mix,
        distribution: KeyDistribution::Uniform,
        keys,
        scan_rows: plan.workload.scan_rows,
        scan_whole: true,
    };
    let none = Mix::default();
    let (put, get, scan) = (Mix { put: 1.0, ..none }, Mix { get: 1.0, ..none }, Mix { scan: 1.0, ..none });
    let ycsb = |letter| Workload::ycsb(letter, keys).unwrap_or_else(|| plain(get));
    let (conns, depth) = (plan.conns, plan.depth);
    let mut items = Vec::new();
    let mut add = |operation: &str, route: Route, workload: Workload, conns: u32, depth: u32| {
        let name = format!("{operation}, {conns} × {depth}");
        // Each group has its own client, like separate programs.
        items.push(Item {
            name,
            route,
            plan: Plan { conns, clients: conns, peer_clients: conns, depth, workload, rate: None, ..plan.clone() },
        });
    };
    for (operation, mix) in [("put", put), ("get", get)] {
        add(operation, Route::Direct, plain(mix), conns, depth);
        add(operation, Route::Direct, plain(mix), conns * 4, 1);
        add(operation, Route::Direct, plain(mix), 1, conns * depth);
        add(operation, Route::Direct, plain(mix), 1, 1);
    }
    add("scan", Route::Direct, plain(scan), conns, 1);
    for letter in ['a', 'b', 'c', 'd', 'e', 'f'] {
        add(&format!("YCSB {}", letter.to_ascii_uppercase()), Route::Direct, ycsb(letter), conns, depth);
    }
    for (operation, mix) in [("put", put), ("get", get)] {
        add(&format!("{operation} through the balancer"), Route::Balancer, plain(mix), conns, depth);
        add(&format!("{operation} through the balancer"), Route::Balancer, plain(mix), 1, 1);
        if has_http {
            let connections = conns.saturating_mul(depth).min(HTTP_CONNECTIONS);
            add(&format!("{operation} over HTTP"), Route::Http, plain(mix), connections, 1);
            add(&format!("{operation} over HTTP"), Route::Http, plain(mix), 1, 1);
        }
    }
    items
}

/// Returns a workload of puts at a fixed rate, which is a fraction of the throughput `highest`.
fn tail(plan: &Plan, highest: f64) -> Item {
    let rate = (highest * TAIL_PART).max(1.0);
    let keys = plan.workload.keys;
    let mix = Mix { put: 1.0, ..Mix::default() };
    let workload = Workload { mix, distribution: KeyDistribution::Uniform, keys, scan_rows: 1, scan_whole: true };
    let name = format!("put at {rate:.0}/s, {} × {}", plan.conns, plan.depth);
    Item { name, route: Route::Direct, plan: Plan { rate: Some(rate), workload, ..plan.clone() } }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::{ValueKind, Values};
    use std::time::Duration;

    fn plan() -> Plan {
        Plan {
            conns: 16,
            clients: 16,
            peer_clients: 16,
            depth: 16,
            workload: Workload::ycsb('a', 1_000).unwrap(),
            rate: Some(5.0),
            values: Values::new(ValueKind::Text, 100, 1),
            load: true,
            warmup: Duration::ZERO,
            duration: Duration::from_secs(1),
        }
    }

    #[test]
    fn median_round_reports_all_rounds() {
        let median = median_round([30, 10, 20].map(Outcome::example).into()).unwrap();
        assert!(median.text().starts_with("20 op/s (10 to 30) "), "{}", median.text());
        assert_eq!(median.json()["rounds"][1]["ops_per_sec"], 10.0);
        assert!(median_round(vec![Outcome::example(5)]).unwrap().text().starts_with("5 op/s   p50"));
    }

    #[test]
    fn workload_names_are_unique_and_only_last_has_rate() {
        for has_http in [false, true] {
            let items = items(&plan(), has_http);
            assert_eq!(items.len(), if has_http { 23 } else { 19 });
            let names: BTreeSet<&String> = items.iter().map(|item| &item.name).collect();
            assert_eq!(names.len(), items.len());
            assert!(items.iter().all(|item| item.plan.rate.is_none() && item.plan.workload.keys == 1_000));
            assert_eq!(items.iter().any(|item| item.route == Route::Http), has_http);
            assert!(
                items.iter().filter(|item| item.route == Route::Http).all(|item| item.plan.conns <= HTTP_CONNECTIONS)
            );
        }
        let tail = tail(&plan(), 40_000.0);
        assert_eq!((tail.plan.rate, tail.name.as_str()), (Some(20_000.0), "put at 20000/s, 16 × 16"));
    }
}

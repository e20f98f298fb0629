//! A scenario in which the masters of Redis Cluster are killed, frozen and cut off, each time together with a node.

use super::sentinel::{Fault, inject};
use super::{Scenario, run_directed};
use crate::sim::redis_workload::{Reply, read_line, send_pipeline_within};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use parking_lot::Mutex;
use shkv_net::platform::net;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::BufReader;
use tokio::time::{sleep, timeout};

/// An epoch stands for one table at all members, no member's epoch falls, a lost master is replaced, and afterwards one
/// member serves each slot.
pub const SLOT_TABLE: Scenario = Scenario {
    name: "slot-table",
    run: |seed, bug| {
        let configure = |run: &mut Run| {
            run.cluster.redis_cluster_port = Some(PORT);
            run.cluster.replace_after = Duration::from_secs(600);
            run.cluster.shards = 3;
        };
        run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, fail_masters)
    },
};

const PORT: u16 = 7_000;
const TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two readings of a member's table.
const PAUSE: Duration = Duration::from_millis(70);

/// What the members have replied.
#[derive(Default)]
struct Observed {
    tables: BTreeMap<u64, Vec<String>>,
    /// The last epoch of each member, by its address.
    epochs: BTreeMap<String, u64>,
    violations: Vec<String>,
    is_stopped: bool,
}

impl Observed {
    fn record(&mut self, addr: &str, epoch: u64, table: &[String]) {
        if *self.tables.entry(epoch).or_insert_with(|| table.to_vec()) != table {
            self.violations.push(format!("slots: epoch {epoch} is both {table:?} and {:?}", self.tables[&epoch]));
        }
        if self.epochs.insert(addr.to_owned(), epoch).is_some_and(|before| before > epoch) {
            self.violations.push(format!("slots: the epoch of {addr} has fallen to {epoch}"));
        }
    }

    /// Returns whether the last table of the member at `addr` names the host of `other`.
    fn names(&self, addr: &str, other: &str) -> bool {
        let table = self.epochs.get(addr).map(|epoch| &self.tables[epoch]);
        table.is_some_and(|table| table.iter().any(|word| format!("{word}:{PORT}") == other))
    }
}

async fn ask(addr: &str, line: &str) -> Reply {
    let Ok(Ok(stream)) = timeout(TIMEOUT, net::connect(addr)).await else { return Reply::Unknown };
    let lines = ["CLIENT SETINFO LIB-NAME simulated".into(), line.into()]; // an unnamed client gets no redirects
    send_pipeline_within(&mut BufReader::new(stream), &lines, TIMEOUT).await
}

/// Returns a member's epoch and slots, unless they change meanwhile, or it has no table yet.
async fn read_table(addr: &str) -> Option<(u64, Vec<String>)> {
    let epoch = async || {
        // The workload's parser reads one line of a string.
        let mut stream = BufReader::new(timeout(TIMEOUT, net::connect(addr)).await.ok()?.ok()?);
        send_pipeline_within(&mut stream, &["CLUSTER INFO".into()], TIMEOUT).await;
        loop {
            let line = timeout(TIMEOUT, read_line(&mut stream)).await.ok()?.ok()?;
            if let Some(epoch) = line.strip_prefix("cluster_current_epoch:") {
                return epoch.parse::<u64>().ok().filter(|epoch| *epoch > 0);
            }
        }
    };
    let before = epoch().await?;
    let Reply::Values(table) = ask(addr, "CLUSTER SLOTS").await else { return None };
    (epoch().await? == before).then_some((before, table))
}

async fn observe(addr: String, observed: Arc<Mutex<Observed>>) {
    while !observed.lock().is_stopped {
        if let Some((epoch, table)) = read_table(&addr).await {
            observed.lock().record(&addr, epoch, &table);
        }
        sleep(PAUSE).await;
    }
}

fn fail_masters(run: &mut Run) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    let addrs = Vec::from_iter(run.cluster.balancers.iter().map(|host| format!("{}:{PORT}", run.sim.hosts[*host].ip)));
    let observed = Arc::new(Mutex::new(Observed::default()));
    for addr in &addrs {
        run.start_task(observe(addr.clone(), observed.clone()));
    }
    let are_all_named = |_: &Run| addrs.iter().all(|addr| addrs.iter().all(|other| observed.lock().names(addr, other)));
    run.wait_for("all members are in the table", are_all_named);
    for (at, fault) in [Fault::Killed, Fault::Frozen, Fault::CutOff].into_iter().enumerate() {
        let lost = (run.sim.seed as usize + at) % addrs.len();
        let other = &addrs[(lost + 1) % addrs.len()];
        inject(run, fault, lost, |run| {
            run.wait_for("a lost member has left the table", |_| !observed.lock().names(other, &addrs[lost]));
        });
        run.wait_for("it is in the table again", are_all_named);
    }
    let mut observed = observed.lock();
    observed.is_stopped = true;
    run.violations.append(&mut observed.violations);
    drop(observed);

    run.run_clients("clients that follow redirects", async move {
        for number in 0..12 {
            let line = format!("GET table/{number}");
            let mut addr = addrs[number % addrs.len()].clone();
            let mut redirects = 0;
            while let Reply::Failed(error) = ask(&addr, &line).await
                && let ["MOVED", _, target] = Vec::from_iter(error.split(' '))[..]
            {
                // The slot may move once more meanwhile.
                redirects += 1;
                if redirects > 2 {
                    return Err(format!("slots: {line} is redirected in a circle").into());
                }
                target.clone_into(&mut addr);
            }
        }
        Ok(())
    });
}

//! A scenario in which a leader's virtual machine is paused: its clocks stand still, so its lease seems valid afterwards.

use crate::sim::cluster::SimCluster;
use crate::sim::faults::replica_states;
use crate::sim::run::{HEAL_MS_MAX, Run, SeedReport, Setup};
use crate::sim::workload::connect;
use shkv_client::ReadMode;
use shkv_net::link::{Link, done_or_failure};
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::Bug;
use shkv_proto::map::ShardInfo;
use shkv_proto::message::{Consistency, Get, Hello, Role};
use shkv_proto::{Frame, Header, Kind, codec};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Start of the violation that reports a stale read.
pub const STALE_READ: &str = "stale read";

const KEY: &str = "paused";
/// Length of the pause, in milliseconds: enough for an election and a write.
const PAUSE_MS: u64 = 4_000;
/// Time for which the machine cannot reach the other members after the pause, in milliseconds.
const ISOLATED_MS: u64 = 500;
/// Time in which restarted nodes elect leaders and learn the read mode, in milliseconds.
const RESTART_MS: u64 = 4_000;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const CALL_TIME_MAX: Duration = Duration::from_secs(10);

/// Sets the read mode, and pauses the machine of a leader while another one is elected and overwrites a row. When the
/// machine continues, it receives a linearizable get of this row. With [`ReadMode::Lease`], that read is stale.
#[must_use]
pub fn paused_virtual_machine(seed: u64, mode: ReadMode, bug: Option<Bug>) -> SeedReport {
    let mut run = Run::new(Setup { seed, bug, lines: false });
    if run.start_cluster() {
        let set = run.start_task(set_read_mode(run.cluster.addrs(&run.sim), mode));
        run.finish_task("setting the read mode", &set);
        if mode == ReadMode::Quorum {
            run.restart_without_leases();
        }
        run.read_after_pause();
        run.check_all();
    }
    run.into_report()
}

/// Sets the mode, and waits until it is in force.
async fn set_read_mode(addrs: Vec<String>, mode: ReadMode) {
    let client = connect(&addrs).await;
    while !client.read_mode(Some(mode)).await.is_ok_and(|status| status.pending.is_empty()) {
        sleep(RETRY_PAUSE).await;
    }
}

/// Writes the row, and returns its shard.
async fn put(addrs: Vec<String>, value: &'static str) -> ShardInfo {
    let client = connect(&addrs).await;
    loop {
        if client.put(KEY, value).await.is_ok()
            && let Ok(map) = client.newest_map().await
            && let Some(keyspace) = map.keyspace("default")
            && let Some(shard) =
                map.shards_of(keyspace.id).find(|shard| shard.part.has_key(shard.keyspace, KEY.as_bytes()))
        {
            return shard.clone();
        }
        sleep(RETRY_PAUSE).await;
    }
}

async fn connect_to_node(addr: String) -> Link {
    let link = Link::open(addr, Hello::new(None, Role::Client), |_| Ok(()));
    link.connected(Instant::now() + CALL_TIME_MAX).await.expect("the node has no fault yet");
    link
}

/// Returns whether a node answers a linearizable get with the old value.
async fn reads_old_value(link: Link, shard: ShardInfo) -> bool {
    let get = Get { keyspace: shard.keyspace, key: KEY.as_bytes(), consistency: Consistency::Linearizable };
    let header = Header { shard: shard.id, ..Header::new(Kind::Get) };
    let frame = Frame::new(header, codec::encode(&get).expect("a small head"), vec![]);
    let response = link.call(frame, Instant::now() + CALL_TIME_MAX).await;
    response.is_ok_and(|response| done_or_failure(response).is_ok_and(|done| done.tail == "old"))
}

impl Run {
    /// Restarts all nodes. They lead shards before a balancer can read the mode for them, and must not use leases then.
    fn restart_without_leases(&mut self) {
        for at in 0..self.cluster.nodes.len() {
            if self.sim.is_running(self.cluster.nodes[at].host) {
                self.cluster.end_node(&mut self.sim, at, ConnectionLoss::Reset);
                self.cluster.start_node(&mut self.sim, at);
            }
        }
        let uses_lease = |run: &Self| replica_states(&run.sim, &run.cluster).iter().any(|(_, state)| state.may_read);
        if self.run_until(RESTART_MS, uses_lease) {
            self.violations.push(format!("a restarted node uses a lease despite the read mode: {}", self.describe()));
        }
    }

    fn read_after_pause(&mut self) {
        let old = self.start_task(put(self.cluster.addrs(&self.sim), "old"));
        let Some(shard) = self.finish_task("the first put", &old) else { return };
        let leader = |run: &Self| {
            let states = replica_states(&run.sim, &run.cluster);
            let (at, _) = states.iter().find(|(_, state)| state.shard == shard.id.0 && state.leads)?;
            Some(run.cluster.nodes[*at].host)
        };
        self.run_until(HEAL_MS_MAX, |run| leader(run).is_some());
        let Some(host) = leader(self) else { return self.violations.push("the shard has no leader".into()) };
        let link = self.start_task(connect_to_node(SimCluster::addr(&self.sim, host)));
        let Some(link) = self.finish_task("connecting to the leader", &link) else { return };

        // The get must win the race against the messages from which the old leader learns of the new one.
        for node in &self.cluster.nodes {
            self.sim.net.cut(self.sim.hosts[node.host].ip, self.sim.hosts[host].ip);
        }
        let new = self.start_task(put(self.cluster.addrs(&self.sim), "new"));
        for _ in 0..PAUSE_MS {
            self.sim.skip_next_ms(host);
            self.step();
        }
        if new.lock().is_none() {
            return self.violations.push(format!("no write succeeds during the pause: {}", self.describe()));
        }
        let is_stale = self.start_task(reads_old_value(link, shard));
        (0..ISOLATED_MS).for_each(|_| self.step());
        self.sim.net.heal_all();
        if self.finish_task("the get", &is_stale) == Some(true) {
            self.violations.push(format!("{STALE_READ}: a leader has returned a row from before its pause"));
        }
    }
}

//! Directed scenarios: the clients and checkers of a random cluster, with one kind of fault that is aimed at one mechanism. Most seeds of
//! such a scenario find a [planted bug](super::planted) that random faults seldom find.

mod blocked;
mod caches;
mod clients;
mod clock_holds;
mod clocks;
mod contention;
mod endless_writes;
mod etcd;
mod expiry;
mod fairness;
mod flushes;
mod founding;
mod full_disks;
mod growth;
mod idempotency;
mod in_flight;
mod isolation;
mod jobs;
mod large_copies;
mod late_attempts;
mod leaders;
mod members;
mod memory;
mod moments;
mod moved_leader;
mod names;
mod orderly_stop;
mod overload;
mod quotas;
mod reshards;
mod rounds;
mod sentinel;
mod slot_table;
mod slow_disks;
mod storage;
mod zones;

use super::faults::replica_states;
use super::run::{HEAL_MS_MAX, INITIAL_NODES, Run, SeedReport, Setup};
use super::workload::connect;
use shkv_client::Admin;
use shkv_net::platform::sim::{ConnectionLoss, Link};
use shkv_node::inspect::Bug;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub use blocked::BLOCKED_CLIENTS;
pub use caches::{CACHE_TRAFFIC, CACHES};
pub use clients::{BACKUPS, EXPIRY_OVERWRITES, LATE_MAPS, RANGES, REDIS_CONFLICTS, SWAP_OF_EQUALS, SWAPS};
pub use clock_holds::{ABANDONED_HOLDS, RESET_FIELDS};
pub use clocks::{
    CLOCK_RESETS, FAST_LEADER_CLOCKS, FIELDS_IN_A_JUMP, ISOLATED_WRONG_CLOCK, ONE_WRONG_CLOCK, SHARD_CLOCK_AHEAD,
    TIED_CLOCKS,
};
pub use contention::{HOT_KEYS, HOT_KEYS_UNDER_FAULTS};
pub use endless_writes::{BACKUP_UNDER_ENDLESS_WRITES, RESHARD_TO_OTHER_NODES, RESHARD_UNDER_ENDLESS_WRITES};
pub use etcd::{ETCD, ETCD_FULL_DISK};
pub use expiry::{BUSY_EXPIRY, BUSY_SWEEP};
pub use fairness::{BUSY_KEY, BUSY_KEY_AT_TWO_BALANCERS, BUSY_LOCKS};
pub use flushes::{FLUSHES, FLUSHES_AND_THE_PAST, HALF_A_FLUSH};
pub use founding::{FirstLists, INTERRUPTED_CREATION, WIPED_DISKS, WIPED_DISKS_SEEDS, wipe_disks};
pub use full_disks::{FILLED_BY_OTHERS, FULL_DISK_KINDS, FULL_DISKS, NEEDED_FULL_FOLLOWER};
pub use growth::{SIZE, SLOTS};
pub use idempotency::IDEMPOTENCY_KEYS;
pub use in_flight::{ENTRIES_IN_FLIGHT, OVERWRITTEN_ENTRIES};
pub use isolation::{CHAINED_SCRIPTS, FLUSHES_BESIDE_TRANSACTIONS, LISTING_SCRIPTS, WATCHED_LOCK};
pub use jobs::{KILLED_RESTORES, LATE_CLOSES};
pub use large_copies::LARGE_COPIES;
pub use late_attempts::LATE_ATTEMPTS;
pub use leaders::{
    COMMAND_IN_FAILOVER, DISCONNECTED_LEADER, FAILED_TRANSFER, FROZEN_LEADER, RESTARTED_VOTERS, SLOW_READS, TRANSFERS,
};
pub use members::{LOST_SUBSCRIBERS, MEMBERS};
pub use memory::{STARVED_MEMBER, TINY_POOLS, WAITING_UPLOADS, WRITES_BESIDE_UPLOADS};
pub use moments::{HISTORY, MOMENTS};
pub use moved_leader::MOVED_LEADER;
pub use names::{DROP_IN_PARTITION, DROPS, SWAP_BEFORE_RESTORE};
pub use orderly_stop::ORDERLY_STOP;
pub use overload::{ABANDONED_FLUSHES, ABANDONED_WRITES, BURST, CLOSING_CROWD, EARLY_COMMANDS, LEADERLESS_LANE};
pub use quotas::QUOTAS;
pub use reshards::{BUSY_RESHARD, LATE_TARGETS, PINNED_RESHARD, RESHARD_WITH_LATE_MAP, RESHARDS_UNDER_WRITES};
pub use rounds::{SHARED_ROUNDS, STALE_OWN_ROWS, STALLED_POPS};
pub use sentinel::SENTINEL;
pub use slot_table::SLOT_TABLE;
pub use slow_disks::{CLOSED_WRITES, COLD_READS, THROTTLED_WRITES};
pub use storage::{
    CORRUPTED_LOG, FAILED_SYNCS, POWER_FAILURES, RESTART_AFTER_SNAPSHOT, RESTARTED_NODE, SNAPSHOTS, STALLED_FOLLOWERS,
};
pub use zones::{DISTANT_FAILOVER, FAR_MEMBER, FAR_REGIONS, ROUND_TRIPS};

/// A simulation with the name by which `simulate --directed` selects it.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The name.
    pub name: &'static str,
    /// Runs a seed, with or without a planted bug.
    pub run: fn(u64, Option<Bug>) -> SeedReport,
}

/// All directed scenarios.
pub const ALL: [Scenario; 103] = [
    DISCONNECTED_LEADER,
    FROZEN_LEADER,
    RESTARTED_VOTERS,
    SLOW_READS,
    TRANSFERS,
    COMMAND_IN_FAILOVER,
    FAILED_TRANSFER,
    MOVED_LEADER,
    POWER_FAILURES,
    FAILED_SYNCS,
    STALLED_FOLLOWERS,
    RESTARTED_NODE,
    SNAPSHOTS,
    RESTART_AFTER_SNAPSHOT,
    CORRUPTED_LOG,
    FULL_DISKS,
    NEEDED_FULL_FOLLOWER,
    FILLED_BY_OTHERS,
    RESHARDS_UNDER_WRITES,
    RESHARD_WITH_LATE_MAP,
    LATE_TARGETS,
    BUSY_RESHARD,
    PINNED_RESHARD,
    RESHARD_UNDER_ENDLESS_WRITES,
    RESHARD_TO_OTHER_NODES,
    BACKUP_UNDER_ENDLESS_WRITES,
    IDEMPOTENCY_KEYS,
    LATE_MAPS,
    EXPIRY_OVERWRITES,
    BUSY_EXPIRY,
    ONE_WRONG_CLOCK,
    TIED_CLOCKS,
    SHARD_CLOCK_AHEAD,
    FIELDS_IN_A_JUMP,
    CLOCK_RESETS,
    RESET_FIELDS,
    ABANDONED_HOLDS,
    ISOLATED_WRONG_CLOCK,
    FAST_LEADER_CLOCKS,
    BUSY_SWEEP,
    LARGE_COPIES,
    BLOCKED_CLIENTS,
    BACKUPS,
    RANGES,
    MOMENTS,
    HISTORY,
    REDIS_CONFLICTS,
    BUSY_KEY,
    BUSY_KEY_AT_TWO_BALANCERS,
    BUSY_LOCKS,
    SHARED_ROUNDS,
    STALE_OWN_ROWS,
    STALLED_POPS,
    HOT_KEYS,
    HOT_KEYS_UNDER_FAULTS,
    BURST,
    TINY_POOLS,
    WRITES_BESIDE_UPLOADS,
    WAITING_UPLOADS,
    EARLY_COMMANDS,
    STARVED_MEMBER,
    THROTTLED_WRITES,
    COLD_READS,
    CLOSED_WRITES,
    CLOSING_CROWD,
    LEADERLESS_LANE,
    ABANDONED_WRITES,
    ABANDONED_FLUSHES,
    ORDERLY_STOP,
    SWAPS,
    SWAP_OF_EQUALS,
    DROPS,
    DROP_IN_PARTITION,
    FLUSHES,
    FLUSHES_AND_THE_PAST,
    HALF_A_FLUSH,
    FLUSHES_BESIDE_TRANSACTIONS,
    LISTING_SCRIPTS,
    CHAINED_SCRIPTS,
    WATCHED_LOCK,
    LATE_ATTEMPTS,
    QUOTAS,
    SWAP_BEFORE_RESTORE,
    KILLED_RESTORES,
    LATE_CLOSES,
    ETCD,
    ETCD_FULL_DISK,
    CACHES,
    CACHE_TRAFFIC,
    SENTINEL,
    MEMBERS,
    WIPED_DISKS,
    INTERRUPTED_CREATION,
    LOST_SUBSCRIBERS,
    ENTRIES_IN_FLIGHT,
    OVERWRITTEN_ENTRIES,
    ROUND_TRIPS,
    DISTANT_FAILOVER,
    FAR_MEMBER,
    FAR_REGIONS,
    SLOTS,
    SLOT_TABLE,
    SIZE,
];

/// The result of the clients of a scenario.
type ClientResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Indexes of the nodes that form the cluster.
const NODES: Range<usize> = 0..INITIAL_NODES as usize;
/// A change buffer in which no change of a scenario is evicted.
const LARGE_HISTORY_BYTES: usize = 4 << 20;

/// Calls `configure`, starts the cluster and its clients, calls `scenario`, repairs the network, and checks all guarantees.
fn run_directed(seed: u64, bug: Option<Bug>, configure: fn(&mut Run), scenario: fn(&mut Run)) -> SeedReport {
    let mut run = Run::new(Setup { seed, bug, lines: false });
    configure(&mut run);
    if run.start_cluster() {
        run.wait_for("the cluster is complete", |run| {
            let have_started = run.cluster.running_balancers.iter().all(|balancer| balancer.lock().strong_count() > 0);
            let has_imitated_level = run.levels().into_iter().min() == Some(run.sim.hosts[0].level);
            have_started && run.is_fully_replicated() && (run.has_newest_level() || has_imitated_level)
        });
        scenario(&mut run);
        run.sim.net.heal_all();
        run.workload.stop_faults();
        if run.has_no_violations() {
            run.check_all();
        }
    }
    run.into_report()
}

/// Returns the indexes of the nodes other than `at`.
fn other_nodes(at: usize) -> Vec<usize> {
    NODES.filter(|other| *other != at).collect()
}

/// Ends a node's process, if it has one, and starts another.
fn restart(run: &mut Run, at: usize, loss: ConnectionLoss) {
    run.cluster.end_node(&mut run.sim, at, loss);
    run.cluster.start_node(&mut run.sim, at);
}

fn delay(ms: Range<u64>) -> Option<Link> {
    Some(Link { delay_ms_min: ms.start, delay_ms_max: ms.end })
}

impl Run {
    /// Runs until `holds` returns true. A timeout is a violation.
    fn wait_for(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        if !self.run_until(HEAL_MS_MAX, holds) {
            self.violations.push(format!("timed out waiting until {what}: {}", self.describe()));
        }
    }

    /// Waits until every shard has a leader with a lease.
    fn wait_for_leases(&mut self) {
        self.wait_for("all shards have a lease", |run| {
            let states = replica_states(&run.sim, &run.cluster);
            let has_lease = |shard| states.iter().any(|(_, state)| state.shard == shard && state.may_read);
            run.is_fully_replicated() && states.iter().all(|(_, state)| has_lease(state.shard))
        });
    }

    /// Returns the node that leads most shards, not counting the system shard.
    fn busiest_leader(&self) -> usize {
        let states = replica_states(&self.sim, &self.cluster);
        let led = |at: &usize| states.iter().filter(|(on, state)| on == at && state.leads && state.shard != 0).count();
        NODES.max_by_key(led).expect("a cluster has nodes")
    }

    fn node_ip(&self, at: usize) -> IpAddr {
        self.sim.hosts[self.cluster.nodes[at].host].ip
    }

    /// Cuts the links between a node and the other nodes. Clients and balancers still reach it.
    fn isolate_node(&self, at: usize) {
        for other in other_nodes(at) {
            self.sim.net.cut(self.node_ip(at), self.node_ip(other));
            self.sim.net.cut(self.node_ip(other), self.node_ip(at));
        }
    }

    /// Delays the messages between all nodes.
    fn delay_nodes(&self, ms: &Range<u64>) {
        for from in NODES {
            for to in other_nodes(from) {
                self.sim.net.set_link(self.node_ip(from), self.node_ip(to), delay(ms.clone()));
            }
        }
    }

    /// Puts all nodes at a distance from each other.
    fn separate_nodes(&self, round_trip_ms: u64) {
        for from in NODES {
            for to in other_nodes(from) {
                self.sim.net.set_distance(self.node_ip(from), self.node_ip(to), round_trip_ms);
            }
        }
    }

    /// Ends the long random delays of reads on the running nodes. With them, a copy of many pages takes seconds longer.
    pub(super) fn stop_delaying_reads(&self) {
        let contexts = self.cluster.nodes.iter().filter_map(|node| self.sim.context(node.host));
        contexts.for_each(|context| context.delays_reads.store(false, Ordering::Relaxed));
    }

    /// Runs the clients of a scenario to their end. Their error is a violation.
    fn run_clients(&mut self, name: &str, clients: impl Future<Output = ClientResult> + Send + 'static) {
        self.stop_delaying_reads();
        self.stop_usual_clients();
        let result = self.start_task(clients);
        if let Some(Err(violation)) = self.finish_task(name, &result) {
            self.violations.push(violation.to_string());
        }
    }

    /// Sends an admin command, without waiting for its outcome.
    fn send_command(&mut self, command: Admin) {
        let addrs = self.cluster.addrs(&self.sim);
        self.start_task(async move { connect(&addrs).await.admin(&command).await.is_ok() });
    }

    /// Stops the usual clients, which take most of the time of a seed. Redis clients can start afterwards.
    fn stop_usual_clients(&mut self) {
        self.stop_clients();
        self.redis = Arc::default();
        self.swaps = Arc::default();
    }

    /// Adds clients that send their requests to random replicas.
    fn add_any_replica_clients(&mut self, count: u64) {
        self.start_task(self.workload.clone().add_any_replica_clients(self.cluster.addrs(&self.sim), count));
    }
}

//! Scenarios in which a shard's leader changes while the old one still has clients.

use super::{NODES, Scenario, delay, other_nodes, restart, run_directed};
use crate::sim::faults::replica_states;
use crate::sim::run::Run;
use crate::sim::workload::connect;
use rand::RngExt;
use shkv_client::Admin;
use shkv_net::platform::sim::ConnectionLoss;
use shkv_proto::ShardId;
use std::sync::atomic::Ordering;

/// The first shard of the default keyspace.
const SHARD: u32 = 1;
/// Time in which followers replace a leader that has fallen silent, in milliseconds.
const ELECTION_MS: u64 = 1_500;
/// Time in which a leadership is transferred, in milliseconds.
const TRANSFER_MS: u64 = 500;

/// A leader of several shards loses its connections to the other nodes. To them it looks dead, but clients still reach it.
pub const DISCONNECTED_LEADER: Scenario = Scenario {
    name: "disconnected-leader",
    run: |seed, bug| run_directed(seed, bug, |run| run.cluster.shards = 4, disconnect_leader),
};

/// A leader is frozen while responses of its followers are in flight, and reads them after it was replaced.
pub const FROZEN_LEADER: Scenario =
    Scenario { name: "frozen-leader", run: |seed, bug| run_directed(seed, bug, |_| (), freeze_leader) };

/// The leader of the system shard is cut off just before an admin command, so it serves the read but not the write.
pub const COMMAND_IN_FAILOVER: Scenario =
    Scenario { name: "command-in-failover", run: |seed, bug| run_directed(seed, bug, |_| (), isolate_before_command) };

/// The nodes that have elected a leader restart before they receive its first entry.
pub const RESTARTED_VOTERS: Scenario =
    Scenario { name: "restarted-voters", run: |seed, bug| run_directed(seed, bug, |_| (), restart_after_votes) };

/// A follower that lags becomes the leader while it reads rows from a slow disk.
pub const SLOW_READS: Scenario = Scenario {
    name: "slow-reads",
    run: |seed, bug| run_directed(seed, bug, |run| run.cluster.shards = 1, transfer_to_lagging_follower),
};

/// A shard with expiring rows is led by one node after the other. Their clocks differ, and their links are slow, so a new leader gets
/// writes before it has applied the last entries of the old one.
pub const TRANSFERS: Scenario = Scenario {
    name: "transfers",
    run: |seed, bug| {
        let configure = |run: &mut Run| {
            run.cluster.shards = 1;
            run.with_expiry = true;
        };
        run_directed(seed, bug, configure, transfer_in_turn)
    },
};

/// A leader's offer of its leadership is held back until that leader has a lease again: first under writes, then while the log of the
/// target is complete, so that it can be elected.
pub const FAILED_TRANSFER: Scenario = Scenario {
    name: "failed-transfer",
    run: |seed, bug| run_directed(seed, bug, |run| run.cluster.shards = 1, delay_offers),
};

fn delay_offers(run: &mut Run) {
    const LEASE_RETURNS_MS: u64 = 2_500;
    let has_lease = |run: &Run| {
        replica_states(&run.sim, &run.cluster).iter().any(|(_, state)| state.shard == SHARD && state.may_read)
    };
    for has_writes in [true, false] {
        if !has_writes {
            run.stop_usual_clients();
        }
        run.wait_for_leases();
        let leader = run.busiest_leader();
        let target = other_nodes(leader)[run.sim.rng.random_range(0..2)];
        run.sim.net.cut(run.node_ip(leader), run.node_ip(target));
        run.run_for(200); // a heartbeat is held back first: without it the target would be a candidate, which ignores the offer
        run.send_command(Admin::Transfer { shard: ShardId(SHARD), node: run.cluster.nodes[target].name.clone() });
        run.run_for(TRANSFER_MS);
        if !run.run_until(LEASE_RETURNS_MS, has_lease) {
            run.violations.push(format!("no lease after a failed transfer: {}", run.describe()));
        }
        // The offer arrives, but the leader does not learn of an election.
        other_nodes(leader).into_iter().for_each(|other| run.sim.net.cut(run.node_ip(other), run.node_ip(leader)));
        run.sim.net.heal(run.node_ip(leader), run.node_ip(target));
        run.run_for(TRANSFER_MS);
        run.sim.net.heal_all();
        run.run_for(ELECTION_MS);
    }
}

pub(super) fn disconnect_leader(run: &mut Run) {
    for _ in 0..6 {
        run.start_task(run.workload.clone().run_limited_scans(run.cluster.addrs(&run.sim)));
    }
    for _ in 0..2 {
        run.wait_for_leases();
        run.run_for(500); // clients learn the leaders
        let leader = run.busiest_leader();
        for follower in other_nodes(leader) {
            run.sim.net.reset_all(run.node_ip(follower), run.node_ip(leader));
        }
        run.run_for(1); // a cut link would hold back the resets, too
        run.isolate_node(leader);
        run.run_for(ELECTION_MS);
        run.sim.net.heal_all();
    }
}

pub(super) fn freeze_leader(run: &mut Run) {
    const RESPONSE_MS: u64 = 60;
    for _ in 0..2 {
        run.wait_for_leases();
        let leader = run.busiest_leader();
        let host = run.cluster.nodes[leader].host;
        for follower in other_nodes(leader) {
            run.sim.net.set_link(run.node_ip(follower), run.node_ip(leader), delay(RESPONSE_MS..RESPONSE_MS));
        }
        run.run_for(5 * RESPONSE_MS);
        run.sim.pause(host, true);
        // The responses arrive, but no message from which the leader would learn of the election.
        run.run_for(2 * RESPONSE_MS);
        run.isolate_node(leader);
        run.run_for(ELECTION_MS);
        run.sim.pause(host, false);
        run.run_for(200);
        run.sim.net.heal_all();
    }
}

fn restart_after_votes(run: &mut Run) {
    let leader = |run: &Run| {
        let states = replica_states(&run.sim, &run.cluster);
        states.iter().find(|(_, state)| state.shard == SHARD && state.leads).map(|(at, _)| *at)
    };
    run.wait_for_leases();
    let Some(old) = leader(run) else { return };
    run.cluster.end_node(&mut run.sim, old, ConnectionLoss::Reset);
    run.wait_for("a leader is elected", |run| leader(run).is_some());
    NODES.for_each(|at| restart(run, at, ConnectionLoss::Silence));
    run.wait_for_recovery();
}

fn transfer_to_lagging_follower(run: &mut Run) {
    run.add_any_replica_clients(8);
    for _ in 0..3 {
        run.wait_for_leases();
        let leader = run.busiest_leader();
        let follower = other_nodes(leader)[run.sim.rng.random_range(0..2)];
        let Some(context) = run.sim.context(run.cluster.nodes[follower].host) else { return };
        run.sim.net.cut(run.node_ip(leader), run.node_ip(follower));
        run.run_for(150);
        context.disk_delay_ms.store(1, Ordering::Relaxed); // delays each read by up to 1.5 s
        run.run_for(150);
        context.disk_delay_ms.store(0, Ordering::Relaxed);
        run.sim.net.heal_all();
        transfer(run, follower);
        run.run_for(1_000);
    }
}

fn transfer_in_turn(run: &mut Run) {
    run.add_any_replica_clients(8);
    run.wait_for("the shard clock runs", |run| {
        replica_states(&run.sim, &run.cluster).iter().any(|(_, state)| state.shard == SHARD && state.shard_clock > 0)
    });
    run.delay_nodes(&(15..30));
    for to in NODES.cycle().take(9) {
        transfer(run, to);
        run.run_for(200);
    }
}

/// Requests that a node leads the shard, and gives it some time.
fn transfer(run: &mut Run, to: usize) {
    run.send_command(Admin::Transfer { shard: ShardId(SHARD), node: run.cluster.nodes[to].name.clone() });
    run.run_until(TRANSFER_MS, |run| {
        let states = replica_states(&run.sim, &run.cluster);
        states.iter().any(|(at, state)| *at == to && state.shard == SHARD && state.may_read)
    });
}

fn isolate_before_command(run: &mut Run) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    let addrs = run.cluster.addrs(&run.sim);
    let connecting = run.start_task(async move { connect(&addrs).await });
    let Some(client) = run.finish_task("a connection", &connecting) else { return };
    run.wait_for_leases();
    let states = replica_states(&run.sim, &run.cluster);
    let Some((leader, _)) = states.iter().find(|(_, state)| state.shard == 0 && state.may_read) else { return };
    run.isolate_node(*leader);
    let command = Admin::CreateKeyspace { name: "late".into(), replicas: 3, shards: vec![] };
    let outcome = run.start_task(async move { client.admin(&command).await });
    run.run_for(ELECTION_MS);
    run.sim.net.heal_all();
    if let Some(Err(error)) = run.finish_task("the command", &outcome) {
        run.violations.push(format!("an admin command has failed in a failover: {error}"));
    }
}

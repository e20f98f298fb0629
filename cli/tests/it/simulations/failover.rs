//! Simulated clusters with failures of leaders, links and machines.

use crate::simulation_checks::{THREADS, assert_directed_valid, assert_valid, failures, scenarios_command};
use shkv_client::ReadMode;
use shkv_tests::sim::directed;
use shkv_tests::sim::failover::{FAULT_KINDS, leader_failure_under_writes};
use shkv_tests::sim::scenarios::paused_machine::{STALE_READ, paused_virtual_machine};
use shkv_tests::sim::scenarios::restarts::{CONFIGURATIONS, crashes_after_restart};
use shkv_tests::sim::scenarios::slow_links::{SlowLink, large_value_on_slow_link};
use shkv_tests::sim::scenarios::{
    drain_after_node_loss, last_writes_reach_followers, leader_loss_during_snapshot, power_loss_during_snapshot,
    voter_restart_during_lease,
};
use shkv_tests::sim::seeds::run_each;
use shkv_tests::sim::stale_map::{READ_FROM_STALE_REPLICA, causal_read_with_stale_map};
use shkv_tests::sim::wellness::{self, READY_CHECKED, STOPPED_WHEN_WELL, reports_of_health_hold};

#[test]
fn snapshot_is_resent_after_receiver_loses_power() {
    let mut cut_off = 0;
    for seed in 1..=6 {
        let outcome = power_loss_during_snapshot(seed);
        assert_valid(&outcome);
        cut_off += outcome.faults.get("power lost during snapshot transfer").copied().unwrap_or_default();
    }
    assert!(cut_off >= 2, "only {cut_off} scenarios interrupted a snapshot transfer");
}

#[test]
fn node_installing_snapshot_survives_leader_loss() {
    let mut lost = 0;
    for seed in 1..=4 {
        let outcome = leader_loss_during_snapshot(seed, None);
        assert_valid(&outcome);
        lost += outcome.faults.get("leader lost during snapshot installation").copied().unwrap_or_default();
    }
    assert!(lost >= 2, "only {lost} scenarios installed a snapshot");
}

#[test]
fn drain_right_after_node_loss_keeps_quorum() {
    for seed in 1..=6 {
        let outcome = drain_after_node_loss(seed);
        assert_valid(&outcome);
    }
}

#[test]
fn causal_token_holds_at_replica_with_stale_map() {
    // Only some reshards end while the follower is isolated. Each seed that is run must be valid.
    let outcomes = (1..=30).map(causal_read_with_stale_map).inspect(assert_valid);
    let stale_reads = outcomes.filter(|outcome| outcome.faults.contains_key(READ_FROM_STALE_REPLICA)).take(5).count();
    assert_eq!(stale_reads, 5, "too few scenarios read from a follower that missed the reshard");
}

#[test]
fn idle_followers_apply_last_write_promptly() {
    for seed in 1..=8 {
        let outcome = last_writes_reach_followers(seed);
        assert_valid(&outcome);
    }
}

#[test]
fn restarted_voter_waits_for_lease_to_expire() {
    let mut restarts = 0;
    for seed in 1..=2 {
        let outcome = voter_restart_during_lease(seed, None);
        assert_valid(&outcome);
        restarts += outcome.faults.get("voter restarted during lease").copied().unwrap_or_default();
    }
    assert!(restarts >= 8, "only {restarts} restarts happened during a lease");
}

#[test]
fn crash_directly_after_a_restart_loses_nothing() {
    (0..CONFIGURATIONS).for_each(|seed| assert_valid(&crashes_after_restart(seed, None)));
}

#[test]
fn large_value_on_slow_link_delays_no_heartbeat() {
    for link in [SlowLink::ToFollowers, SlowLink::ToReturningFollower, SlowLink::FromBalancer] {
        assert_valid(&large_value_on_slow_link(1, link, None));
    }
}

#[test]
fn quorum_reads_are_right_after_a_paused_machine() {
    (1..=2).for_each(|seed| assert_valid(&paused_virtual_machine(seed, ReadMode::Quorum, None)));
    let with_leases = paused_virtual_machine(1, ReadMode::Lease, None).violations;
    assert!(with_leases.iter().any(|text| text.starts_with(STALE_READ)), "no stale read with leases: {with_leases:?}");
}

#[test]
fn failed_leader_delays_writes_only_briefly() {
    (0..FAULT_KINDS).for_each(|seed| assert_valid(&leader_failure_under_writes(seed, None)));
}

#[test]
#[ignore = "step simulations: takes long"]
fn many_failed_leaders_delay_writes_only_briefly() {
    let reports = (FAULT_KINDS..15 * FAULT_KINDS).map(|seed| leader_failure_under_writes(seed, None));
    let failed = reports.flat_map(|report| report.violations.into_iter().map(move |text| (report.seed, text)));
    let failed: Vec<String> = failed.map(|(seed, text)| format!("{text}\n{}", scenarios_command(seed))).collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn any_member_may_stop_when_all_is_well() {
    // In these, a leader dies while the client's balancer is cut off from another node. In the last one, the client
    // has never reached that leader.
    let saved_seeds = [81_301_099, 1_292_718_938, 1_754_615_547];
    let summary = run_each(
        (0..wellness::FAULT_KINDS).chain(saved_seeds),
        |seed| reports_of_health_hold(seed, None),
        (THREADS, None),
        |_| true,
        |_| (),
    );
    assert!(summary.failed.is_empty(), "{}\nwith --health", failures(&summary, None));
    for check in [STOPPED_WHEN_WELL, READY_CHECKED] {
        assert!(
            summary.faults.get(check).is_some_and(|count| *count >= wellness::FAULT_KINDS),
            "{:#?}",
            summary.faults
        );
    }
}

#[test]
fn leader_regains_its_lease_after_a_failed_transfer() {
    assert_directed_valid(directed::FAILED_TRANSFER, 2);
}

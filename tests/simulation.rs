//! Simulated clusters under random faults: a fixed set of seeds, the seeds that have found a bug before, and scenarios. Planted bugs in the
//! nodes show that the checkers find violations; `src/sim/planted.rs` lists them.

use shkv_client::ReadMode;
use shkv_node::inspect::Bug;
use shkv_tests::sim::backup_workload::BACKUPS_FROM;
use shkv_tests::sim::cluster::RAFT_ONLY_FROM;
use shkv_tests::sim::combined::{COMBINED_FROM, Outcome};
use shkv_tests::sim::directed::{self, Scenario};
use shkv_tests::sim::failover::{FAULT_KINDS, leader_failure_under_writes};
use shkv_tests::sim::lost_history::{RESHARD_COMPLETED, reshard_after_node_and_history_loss};
use shkv_tests::sim::lost_responses::{OUTCOME_INHERITED, retry_after_reshard};
use shkv_tests::sim::planted::{self, Detection};
use shkv_tests::sim::redis_workload::REDIS_FROM;
use shkv_tests::sim::repartition::repartition_under_batches;
use shkv_tests::sim::reshard_workload::RESHARDS_FROM;
use shkv_tests::sim::restore::{
    REFUSED, RESTORED, restore_beside_program, start_over_at_level_3, start_over_beside_program,
};
use shkv_tests::sim::run::{BACKUPS, REDIS_DELIVERIES, REDIS_SWAPS, REDIS_TXNS, SeedReport, Setup, run};
use shkv_tests::sim::scenarios::paused_machine::{STALE_READ, paused_virtual_machine};
use shkv_tests::sim::scenarios::restarts::{CONFIGURATIONS, crashes_after_restart};
use shkv_tests::sim::scenarios::slow_links::{SlowLink, large_value_on_slow_link};
use shkv_tests::sim::scenarios::swap_in_reshard::swaps_during_reshards;
use shkv_tests::sim::scenarios::{
    drain_after_node_loss, last_writes_reach_followers, leader_loss_during_snapshot, power_loss_during_snapshot,
    voter_restart_during_lease,
};
use shkv_tests::sim::seeds::{Summary, repeat_command, run_each, run_many, saved_seeds};
use shkv_tests::sim::stale_map::{READ_FROM_STALE_REPLICA, causal_read_with_stale_map};
use shkv_tests::sim::swap_workload::SWAPS_FROM;
use shkv_tests::sim::upgrade::rolling_upgrade;
use shkv_tests::sim::wellness::{self, READY_CHECKED, STOPPED_WHEN_WELL, reports_of_health_hold};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of random seeds in `cargo test`, starting from seed 1.
const SEEDS: u64 = 16;
/// Number of further random seeds in the long test, which only `.ci/run` runs.
const SEEDS_LONG: u64 = 200;
/// Number of seeds with reshards in `cargo test`.
const RESHARD_SEEDS: u64 = 4;
/// Number of seeds with reshards in `cargo test` and the long test together.
const RESHARD_SEEDS_LONG: u64 = 40;
/// Number of seeds with backups.
const BACKUP_SEEDS: u64 = 6;
/// Number of seeds with Redis clients.
const REDIS_SEEDS: u64 = 6;
/// Number of seeds with swaps of Redis databases.
const SWAP_SEEDS: u64 = 4;
/// Number of seeds with all administrative operations. The long test runs all of them; `cargo test` stops once each kind of operation has
/// happened, which takes about six.
const COMBINED_SEEDS: u64 = 30;
/// Number of seeds in which nodes replicate all entries through raft-rs.
const RAFT_ONLY_SEEDS: u64 = 40;
/// Number of threads that run seeds. Each seed runs on a single thread.
const THREADS: usize = 2;

/// Number of seeds of each directed scenario without a planted bug, in the long test.
const DIRECTED_SEEDS: u64 = 3;

fn failures(summary: &Summary, bug: Option<Bug>) -> String {
    let one =
        |(seed, violations): &(u64, Vec<String>)| format!("{}\n{}", violations.join("\n"), repeat_command(*seed, bug));
    summary.failed.iter().map(one).collect::<Vec<_>>().join("\n\n")
}

/// Returns the command that repeats the scenarios of a seed.
fn scenarios_command(seed: u64) -> String {
    format!("{} --scenarios", repeat_command(seed, None))
}

/// Asserts that a scenario has violated no guarantee.
#[track_caller]
fn assert_valid(report: &SeedReport) {
    assert!(report.violations.is_empty(), "{}\n{}", report.violations.join("\n"), scenarios_command(report.seed));
}

#[test]
fn same_seed_gives_same_trace() {
    for seed in 1..=4 {
        let once = || run(Setup { seed, bug: None, lines: false });
        let (first, second) = (once(), once());
        assert_eq!(first.trace, second.trace, "{}", repeat_command(seed, None));
        assert_eq!(first.simulated_ms, second.simulated_ms, "{}", repeat_command(seed, None));
    }
    let (one, other) =
        (run(Setup { seed: 1, bug: None, lines: false }), run(Setup { seed: 2, bug: None, lines: false }));
    assert_ne!(one.trace, other.trace, "different seeds have the same trace");
}

#[test]
fn simulated_clusters_keep_all_guarantees() {
    let seeds = (1..=SEEDS).chain(RESHARDS_FROM..RESHARDS_FROM + RESHARD_SEEDS);
    let summary = run_many(seeds, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.operations > 50 * SEEDS, "{summary:?}");
}

#[test]
#[ignore = "takes long; .ci/run runs it"]
fn many_simulated_clusters_keep_all_guarantees() {
    let reshards = RESHARDS_FROM + RESHARD_SEEDS..RESHARDS_FROM + RESHARD_SEEDS_LONG;
    let seeds = saved_seeds().into_iter().chain(SEEDS + 1..=SEEDS + SEEDS_LONG).chain(reshards);
    let summary = run_many(seeds, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.operations > 50 * SEEDS_LONG, "{summary:?}");
    assert!(summary.faults.len() > 25 && summary.faults.values().all(|count| *count > 0), "{summary:?}");
    // All crash points were reached, and crashes interrupted many kinds of operations.
    assert!(summary.reached.values().all(|count| *count > 0), "{:#?}", summary.reached);
    assert!(summary.crashes.len() > 15, "{:#?}", summary.crashes);
}

#[test]
fn backup_is_a_consistent_snapshot() {
    let summary = run_many(BACKUPS_FROM..BACKUPS_FROM + BACKUP_SEEDS, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.reached.get(BACKUPS).is_some_and(|count| *count > BACKUP_SEEDS), "{:#?}", summary.reached);
}

#[test]
fn redis_transactions_are_strictly_serializable() {
    let summary = run_many(REDIS_FROM..REDIS_FROM + REDIS_SEEDS, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.reached.get(REDIS_TXNS).is_some_and(|count| *count > 10 * REDIS_SEEDS), "{:#?}", summary.reached);
    assert!(summary.reached[REDIS_DELIVERIES] > 2 * REDIS_SEEDS, "{:#?}", summary.reached);
}

#[test]
fn redis_commands_on_a_busy_key_end_in_time() {
    assert_directed_valid(directed::BUSY_KEY, 2);
    assert_directed_valid(directed::BUSY_KEY_AT_TWO_BALANCERS, 2);
    assert_directed_valid(directed::BUSY_LOCKS, 2);
}

#[test]
fn drop_takes_effect_at_all_balancers_before_its_reply() {
    assert_directed_valid(directed::DROPS, 2);
}

#[test]
fn drop_beside_a_partition_is_final_or_fails() {
    assert_directed_valid(directed::DROP_IN_PARTITION, 4);
}

#[test]
fn late_attempt_of_an_evicted_write_is_not_applied() {
    assert_directed_valid(directed::LATE_ATTEMPTS, 1);
}

#[test]
fn consumers_empty_a_keyspace_above_its_quota() {
    assert_directed_valid(directed::QUOTAS, 1);
}

#[test]
fn restore_refuses_a_keyspace_that_was_just_swapped() {
    assert_directed_valid(directed::SWAP_BEFORE_RESTORE, 2);
}

#[test]
fn swap_of_databases_is_linearizable() {
    let summary = run_many(SWAPS_FROM..SWAPS_FROM + SWAP_SEEDS, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.reached.get(REDIS_SWAPS).is_some_and(|count| *count > 30 * SWAP_SEEDS), "{:#?}", summary.reached);
}

#[test]
fn reshard_keeps_the_versions_of_a_swap() {
    assert_valid(&swaps_during_reshards(SWAPS_FROM, None));
}

#[test]
fn guarantees_hold_while_operations_overlap() {
    let missing = |summary: &Summary| -> Vec<Outcome> {
        Outcome::ALL.into_iter().filter(|outcome| !summary.faults.contains_key(outcome.label())).collect()
    };
    let seeds = COMBINED_FROM..COMBINED_FROM + COMBINED_SEEDS;
    let summary = run_many(seeds, THREADS, None, |summary| !missing(summary).is_empty(), |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert_eq!(missing(&summary), [], "these have not happened in {} seeds", summary.seeds);
    assert!(summary.reached.get(REDIS_DELIVERIES).is_some_and(|count| *count > 0), "{:#?}", summary.reached);
}

#[test]
#[ignore = "takes long; .ci/run runs it"]
fn guarantees_hold_while_many_operations_overlap() {
    let summary = run_many(COMBINED_FROM..COMBINED_FROM + COMBINED_SEEDS, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
}

#[test]
#[ignore = "takes long; .ci/run runs it"]
fn guarantees_hold_with_raft_rs_replication_only() {
    let summary = run_many(RAFT_ONLY_FROM..RAFT_ONLY_FROM + RAFT_ONLY_SEEDS, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.operations > 50 * RAFT_ONLY_SEEDS, "{summary:?}");
    for seed in RAFT_ONLY_FROM..RAFT_ONLY_FROM + 2 {
        assert_valid(&drain_after_node_loss(seed));
    }
}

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
fn rolling_upgrade_raises_feature_level_last() {
    let mut holds = 0;
    for seed in 1..=4 {
        let outcome = rolling_upgrade(seed, None);
        assert_valid(&outcome);
        assert_eq!(outcome.faults.get("feature level raised"), Some(&1), "{}", scenarios_command(seed));
        holds += outcome.faults.get("member downgraded while the feature level is held").copied().unwrap_or_default();
    }
    assert!((1..4).contains(&holds), "the feature level was held in {holds} of 4 scenarios; expected some, not all");
}

#[test]
fn drain_right_after_node_loss_keeps_quorum() {
    for seed in 1..=6 {
        let outcome = drain_after_node_loss(seed);
        assert_valid(&outcome);
    }
}

#[test]
fn batches_stay_atomic_during_repartition() {
    let mut repartitions = 0;
    for seed in 1..=3 {
        let outcome = repartition_under_batches(seed);
        assert_valid(&outcome);
        repartitions += outcome.faults.get("range repartitioned under batches").copied().unwrap_or_default();
    }
    assert!(repartitions >= 1, "no scenario repartitioned a range");
}

#[test]
fn causal_token_holds_at_replica_with_stale_map() {
    let mut stale_reads = 0;
    for seed in 1..=8 {
        let outcome = causal_read_with_stale_map(seed);
        assert_valid(&outcome);
        stale_reads += outcome.faults.get(READ_FROM_STALE_REPLICA).copied().unwrap_or_default();
    }
    assert!(stale_reads >= 4, "only {stale_reads} scenarios read from a follower that missed the reshard");
}

#[test]
fn reshard_completes_after_loss_of_node_and_history() {
    let mut completed = 0;
    for seed in 1..=8 {
        let outcome = reshard_after_node_and_history_loss(seed);
        assert_valid(&outcome);
        completed += outcome.faults.get(RESHARD_COMPLETED).copied().unwrap_or_default();
    }
    assert!(completed >= 2, "only {completed} scenarios completed a reshard");
}

#[test]
fn write_retried_after_a_reshard_applies_once() {
    let mut inherited = 0;
    for seed in 1..=3 {
        let outcome = retry_after_reshard(seed, None);
        assert_valid(&outcome);
        inherited += outcome.faults.get(OUTCOME_INHERITED).copied().unwrap_or_default();
    }
    assert!(inherited >= 2, "only {inherited} retries received the outcome of their write");
}

#[test]
fn restore_neither_loses_writes_nor_repeats_ids() {
    let (mut restored, mut refused) = (0, 0);
    for seed in 1..=8 {
        let outcome = restore_beside_program(seed, None);
        assert_valid(&outcome);
        restored += outcome.faults.get(RESTORED).copied().unwrap_or_default();
        refused += outcome.faults.get(REFUSED).copied().unwrap_or_default();
    }
    assert!(restored >= 1 && refused >= 1, "{restored} restores succeeded, {refused} were refused; expected both");
}

#[test]
fn keyspace_stays_closed_while_a_restore_starts_over() {
    for seed in 1..=6 {
        assert_valid(&start_over_beside_program(seed, None));
    }
}

#[test]
fn starting_over_at_level_3_loses_no_write() {
    let reports: Vec<SeedReport> = (1..=6).map(start_over_at_level_3).collect();
    reports.iter().for_each(assert_valid);
    assert!(reports.iter().any(|report| report.faults.contains_key(REFUSED)), "no program wrote to an open shard");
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
#[ignore = "takes long; .ci/run runs it"]
fn many_failed_leaders_delay_writes_only_briefly() {
    let reports = (FAULT_KINDS..15 * FAULT_KINDS).map(|seed| leader_failure_under_writes(seed, None));
    let failed = reports.flat_map(|report| report.violations.into_iter().map(move |text| (report.seed, text)));
    let failed: Vec<String> = failed.map(|(seed, text)| format!("{text}\n{}", scenarios_command(seed))).collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn any_member_may_stop_when_all_is_well() {
    let summary = run_each(
        0..wellness::FAULT_KINDS,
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

/// Asserts that the first seeds of a directed scenario violate no guarantee.
fn assert_directed_valid(scenario: Scenario, seeds: u64) {
    let summary = run_each(1..=seeds, |seed| (scenario.run)(seed, None), (THREADS, None), |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}\nwith --directed {}", failures(&summary, None), scenario.name);
}

#[test]
fn reshard_delays_writes_only_briefly() {
    assert_directed_valid(directed::RESHARDS_UNDER_WRITES, 2);
}

#[test]
fn repeated_http_write_applies_once_under_faults() {
    assert_directed_valid(directed::IDEMPOTENCY_KEYS, 2);
}

#[test]
fn etcd_keeps_its_invariants_under_faults() {
    assert_directed_valid(directed::ETCD, 2);
}

#[test]
fn leader_regains_its_lease_after_a_failed_transfer() {
    assert_directed_valid(directed::FAILED_TRANSFER, 2);
}

#[test]
fn reshard_to_pinned_nodes_ends_promptly() {
    assert_directed_valid(directed::PINNED_RESHARD, 2);
}

#[test]
#[ignore = "takes long; .ci/run runs it"]
fn directed_scenarios_keep_all_guarantees() {
    directed::ALL.into_iter().for_each(|scenario| assert_directed_valid(scenario, DIRECTED_SEEDS));
}

/// Asserts that the selected rows of the table of planted bugs find their bugs.
fn assert_found(is_selected: impl Fn(&Detection) -> bool) {
    let mut missed = Vec::new();
    for bug in Bug::ALL {
        for detection in planted::detections(bug).into_iter().filter(&is_selected) {
            let is_found = |summary: &Summary| summary.failed.iter().any(|(_, found)| detection.is_among(found));
            let summary = detection.run_seeds(bug, planted::SEEDS_MAX, 1, |summary| !is_found(summary));
            if !is_found(&summary) {
                missed.push(format!(
                    "{bug:?} causes none of {:?} in {} seeds; see `simulate --hit-rates --plant {bug:?}`",
                    detection.violations, summary.seeds
                ));
            }
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

#[test]
fn snapshots_have_whole_transactions() {
    assert_directed_valid(directed::MOMENTS, 2);
}

#[test]
fn history_survives_a_crash_of_all_nodes() {
    assert_directed_valid(directed::HISTORY, 2);
}

#[test]
fn planted_bugs_are_found() {
    assert_found(|detection| !detection.is_long);
}

#[test]
#[ignore = "takes long; .ci/run runs it"]
fn remaining_planted_bugs_are_found() {
    assert_found(|detection| detection.is_long);
}

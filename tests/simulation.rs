//! Simulated clusters under random faults: a fixed set of seeds, the seeds that have found a bug before, and scenarios. Planted bugs in the
//! nodes show that the checkers find violations.
//!
//! If a planted bug is no longer found after a change, measure how many seeds show it (`simulate --plant NAME --count 40 --keep-going`).
//! If the rate is unchanged, other seeds show the bug now. If it is lower, the simulation has become weaker.

use parking_lot::Mutex;
use shkv_client::ReadMode;
use shkv_node::inspect::Bug;
use shkv_tests::sim::backup_workload::BACKUPS_FROM;
use shkv_tests::sim::cluster::RAFT_ONLY_FROM;
use shkv_tests::sim::combined::{COMBINED_FROM, Outcome};
use shkv_tests::sim::failover::{FAULT_KINDS, leader_failure_under_writes, leader_failure_with_bug};
use shkv_tests::sim::lost_history::{RESHARD_COMPLETED, reshard_after_node_and_history_loss};
use shkv_tests::sim::lost_responses::{OUTCOME_INHERITED, retry_after_reshard};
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

/// Planted bugs, each with the number of seeds, starting from seed 1, within which it must be found. The comments say how many seeds show
/// the bug. After a change to the nodes' code, a rare bug can be missed by chance.
const PLANTED: [(Bug, u64); 32] = [
    (Bug::LeaseTooLong, 100),
    (Bug::AckBeforeSync, 10),       // 28 of 40
    (Bug::VoteForgotten, 10),       // 17 of 40
    (Bug::AppliedTwice, 10),        // 34 of 40
    (Bug::StaleMap, 30),            // 5 of 40
    (Bug::LogCutTooFar, 30),        // 5 of 40
    (Bug::DeposedLeaderReads, 20),  // 27 of 40
    (Bug::TornTail, 20),            // 12 of 40
    (Bug::RevisionLost, 10),        // 35 of 40
    (Bug::SyncErrorIgnored, 60),    // 8 of 100
    (Bug::FollowerAcksEarly, 20),   // 25 of 100
    (Bug::FlushKeepsRemoved, 20),   // 37 of 40
    (Bug::FlushOverSnapshot, 100),  // 20 of 100
    (Bug::MergedWithoutLease, 30),  // 14 of 100
    (Bug::SnapshotShort, 20),       // 16 of 40
    (Bug::SessionsLost, 20),        // 9 of 40
    (Bug::LockLeft, 20),            // 23 of 40
    (Bug::HalfBatch, 20),           // 24 of 40
    (Bug::LeaseWithoutClock, 40),   // 38 of 100
    (Bug::LeaseFromAnswer, 40),     // 2 of 40
    (Bug::LeaseBehindLook, 30),     // 20 of 100
    (Bug::CacheBelieved, 100),      // 1 of 30
    (Bug::OtherRules, 5),           // 10 of 10
    (Bug::OwnCalendar, 10),         // 12 of 24
    (Bug::CalendarBack, 60),        // 2 of 24
    (Bug::ExpiredUnseen, 40),       // 4 of 24
    (Bug::ExpiriesNotSent, 40),     // 3 of 24
    (Bug::ChangeTwice, 80),         // 1 of 24
    (Bug::MarkTooEarly, 5),         // all
    (Bug::ChangeLostAtFlush, 5),    // all
    (Bug::HistoryOverSnapshot, 40), // 4 of 16
    (Bug::UndoneTold, 5),           // all
];

/// Like `PLANTED`, for seeds with reshards.
const PLANTED_IN_RESHARDS: [(Bug, u64); 7] = [
    (Bug::ChangesNotInherited, 10),
    (Bug::RemovalsNotInherited, 20),
    (Bug::VersionsRestarted, 20),
    (Bug::CloseSkipped, 20),
    (Bug::OpenTooEarly, 80),
    (Bug::EarlierAnswers, 30),
    (Bug::EarlierRemoved, 30),
];

/// Like `PLANTED`, for seeds with backups.
const PLANTED_IN_BACKUPS: [(Bug, u64); 1] = [(Bug::MomentInBatch, 30)];

/// Like `PLANTED`, for seeds with Redis clients.
const PLANTED_IN_REDIS: [(Bug, u64); 1] = [(Bug::ExecUnchecked, 5)];

/// Like `PLANTED`, for seeds with swaps of Redis databases. About half of the seeds show each bug.
const PLANTED_IN_SWAPS: [(Bug, u64); 2] = [(Bug::ReadsIgnoreFence, 10), (Bug::WritesIgnoreFence, 10)];

/// Like `PLANTED`, for seeds with all administrative operations.
const PLANTED_IN_COMBINED: [(Bug, u64); 1] = [(Bug::SwapKeepsVersions, 10)];

/// Number of seeds within which `VoteAtOnce` must be found. This bug lets a restarted voter vote before the lease has expired.
const VOTE_AT_ONCE_SEEDS: u64 = 10;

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
    for (bug, within) in PLANTED_IN_REDIS {
        let summary =
            run_many(REDIS_FROM..REDIS_FROM + within, THREADS, Some(bug), |summary| summary.failed.is_empty(), |_| ());
        assert!(!summary.failed.is_empty(), "{bug:?} is not found within {within} seeds: {summary:?}");
    }
}

#[test]
fn swap_of_databases_is_linearizable() {
    let summary = run_many(SWAPS_FROM..SWAPS_FROM + SWAP_SEEDS, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.reached.get(REDIS_SWAPS).is_some_and(|count| *count > 30 * SWAP_SEEDS), "{:#?}", summary.reached);
    for (bug, within) in PLANTED_IN_SWAPS {
        let summary =
            run_many(SWAPS_FROM..SWAPS_FROM + within, THREADS, Some(bug), |summary| summary.failed.is_empty(), |_| ());
        assert!(!summary.failed.is_empty(), "{bug:?} is not found within {within} seeds: {summary:?}");
    }
}

#[test]
fn reshard_keeps_the_versions_of_a_swap() {
    let seeds = SWAPS_FROM..SWAPS_FROM + 2;
    assert_valid(&swaps_during_reshards(SWAPS_FROM, None));
    let mut violations =
        seeds.flat_map(|seed| swaps_during_reshards(seed, Some(Bug::RenumberingNotInherited)).violations);
    assert!(violations.any(|text| text.contains("versions of a row are Ok")), "RenumberingNotInherited is not found");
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
    assert_found(PLANTED_IN_COMBINED.into_iter().map(|planted| (COMBINED_FROM, planted)));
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
    let is_found = |seed| !leader_loss_during_snapshot(seed, Some(Bug::ElectionInSnapshot)).violations.is_empty();
    assert!((1..=10).any(is_found), "ElectionInSnapshot is not found within 10 seeds");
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
    for bug in [Bug::RulesTooEarly, Bug::LevelAlone] {
        let is_found = |seed| !rolling_upgrade(seed, Some(bug)).violations.is_empty();
        assert!((1..=3).any(is_found), "{bug:?} is not found within 3 seeds");
    }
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
    let is_found = |seed| !retry_after_reshard(seed, Some(Bug::OutcomesNotInherited)).violations.is_empty();
    assert!((1..=12).any(is_found), "OutcomesNotInherited is not found within 12 seeds");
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
    let is_found = |seed| !restore_beside_program(seed, Some(Bug::OpenDuringRestore)).violations.is_empty();
    assert!((1..=12).any(is_found), "OpenDuringRestore is not found within 12 seeds");
}

#[test]
fn keyspace_stays_closed_while_a_restore_starts_over() {
    for seed in 1..=6 {
        assert_valid(&start_over_beside_program(seed, None));
    }
    let is_found = |seed| !start_over_beside_program(seed, Some(Bug::OpenDuringRestore)).violations.is_empty();
    assert!((1..=12).any(is_found), "OpenDuringRestore is not found within 12 seeds");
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
    for seed in 1..=4 {
        let outcome = voter_restart_during_lease(seed, None);
        assert_valid(&outcome);
        restarts += outcome.faults.get("voter restarted during lease").copied().unwrap_or_default();
    }
    assert!(restarts >= 8, "only {restarts} restarts happened during a lease");
    let is_found = |seed| !voter_restart_during_lease(seed, Some(Bug::VoteAtOnce)).violations.is_empty();
    assert!((1..=VOTE_AT_ONCE_SEEDS).any(is_found), "VoteAtOnce is not found within {VOTE_AT_ONCE_SEEDS} seeds");
}

#[test]
fn crash_directly_after_a_restart_loses_nothing() {
    (0..CONFIGURATIONS).for_each(|seed| assert_valid(&crashes_after_restart(seed, None)));
    let one_voter_one_learner = crashes_after_restart(3, Some(Bug::LeaderSendsEarly));
    assert!(!one_voter_one_learner.violations.is_empty(), "LeaderSendsEarly is not found");
}

#[test]
fn large_value_on_slow_link_delays_no_heartbeat() {
    for (link, bug) in [
        (SlowLink::ToFollowers, Bug::HeartbeatsShareLink),
        (SlowLink::ToReturningFollower, Bug::ProbesRepeatEntries),
        (SlowLink::FromBalancer, Bug::HeartbeatsShareLink),
    ] {
        assert_valid(&large_value_on_slow_link(1, link, None));
        assert!(!large_value_on_slow_link(1, link, Some(bug)).violations.is_empty(), "{bug:?} is not found: {link:?}");
    }
}

#[test]
fn quorum_reads_are_right_after_a_paused_machine() {
    (1..=2).for_each(|seed| assert_valid(&paused_virtual_machine(seed, ReadMode::Quorum, None)));
    let with_leases = paused_virtual_machine(1, ReadMode::Lease, None).violations;
    assert!(with_leases.iter().any(|text| text.starts_with(STALE_READ)), "no stale read with leases: {with_leases:?}");
    let restarted = paused_virtual_machine(1, ReadMode::Quorum, Some(Bug::LeaseBeforeReadMode));
    assert!(!restarted.violations.is_empty(), "LeaseBeforeReadMode is not found");
}

#[test]
fn failed_leader_delays_writes_only_briefly() {
    (0..FAULT_KINDS).for_each(|seed| assert_valid(&leader_failure_under_writes(seed)));
    let all_disks_stall = leader_failure_with_bug(FAULT_KINDS - 1, Bug::HeartbeatAfterSync);
    assert!(!all_disks_stall.violations.is_empty(), "HeartbeatAfterSync is not found");
}

#[test]
#[ignore = "takes long; .ci/run runs it"]
fn many_failed_leaders_delay_writes_only_briefly() {
    let reports = (FAULT_KINDS..15 * FAULT_KINDS).map(leader_failure_under_writes);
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

#[test]
fn wrong_reports_of_health_are_found() {
    for (bug, first_seed) in wellness::PLANTED {
        let mut seeds = (first_seed..).step_by(wellness::FAULT_KINDS as usize).take(10);
        assert!(
            seeds.any(|seed| !reports_of_health_hold(seed, Some(bug)).violations.is_empty()),
            "{bug:?} is not found"
        );
    }
}

/// Returns the seed that has shown a planted bug before, from `planted.txt`.
fn known_seed(bug: Bug) -> Option<u64> {
    let name = format!("{bug:?}");
    let mut lines = include_str!("planted.txt").lines().filter_map(|line| line.split_once(' '));
    lines.find(|(planted, _)| *planted == name).and_then(|(_, seed)| seed.parse().ok())
}

/// Asserts that each planted bug is found. An item is the first seed, the bug and the number of seeds. The bug's known seed is tried first.
/// The others are needed because a change to the nodes' code also changes what a seed does.
fn assert_found(planted: impl Iterator<Item = (u64, (Bug, u64))> + Send) {
    let planted = Mutex::new(planted);
    let search = || {
        loop {
            let Some((from, (bug, within))) = planted.lock().next() else { return };
            let known = known_seed(bug);
            let seeds = known.into_iter().chain((from..from + within).filter(|seed| Some(*seed) != known));
            let summary = run_many(seeds, 1, Some(bug), |summary| summary.failed.is_empty(), |_| ());
            let found = summary.failed.first().map(|(seed, _)| *seed);
            assert!(found.is_some(), "{bug:?} is not found within {within} seeds: {summary:?}");
            if let Some(seed) = found.filter(|seed| Some(*seed) != known) {
                println!("to find this bug with the first seed, replace its line in tests/planted.txt: {bug:?} {seed}");
            }
        }
    };
    std::thread::scope(|scope| {
        let searches: Vec<_> = (0..THREADS).map(|_| scope.spawn(search)).collect();
        searches.into_iter().for_each(|search| search.join().expect("a planted bug is found"));
    });
}

#[test]
fn common_planted_bugs_are_found() {
    assert_found(PLANTED.into_iter().filter(|(_, within)| *within <= 5).map(|planted| (1, planted)));
}

#[test]
#[ignore = "takes long; .ci/run runs it"]
fn every_planted_bug_is_found() {
    let in_backups = PLANTED_IN_BACKUPS.map(|planted| (BACKUPS_FROM, planted));
    let in_reshards = PLANTED_IN_RESHARDS.map(|planted| (RESHARDS_FROM, planted));
    let planted = PLANTED.map(|planted| (1, planted)).into_iter().chain(in_reshards);
    assert_found(planted.chain(in_backups));
}

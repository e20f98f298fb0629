//! Simulated clusters with backups and restores.

use crate::simulation_checks::{THREADS, assert_directed_valid, assert_valid, failures};
use shkv_tests::sim::backup_workload::BACKUPS_FROM;
use shkv_tests::sim::directed;
use shkv_tests::sim::restore::{
    REFUSED, RESTORED, restore_beside_program, restore_during_reshard, start_over_beside_program,
};
use shkv_tests::sim::run::BACKUPS;
use shkv_tests::sim::seeds::run_many;

/// Number of seeds with backups.
const BACKUP_SEEDS: u64 = 6;

#[test]
fn backup_is_a_consistent_snapshot() {
    let summary = run_many(BACKUPS_FROM..BACKUPS_FROM + BACKUP_SEEDS, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.reached.get(BACKUPS).is_some_and(|count| *count > BACKUP_SEEDS), "{:#?}", summary.reached);
}

#[test]
fn backup_ends_under_endless_writes() {
    assert_directed_valid(directed::BACKUP_UNDER_ENDLESS_WRITES, 2);
}

#[test]
fn restore_refuses_a_keyspace_that_was_just_swapped() {
    assert_directed_valid(directed::SWAP_BEFORE_RESTORE, 2);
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
fn repeated_restore_does_not_delay_a_reshard() {
    (1..=3).map(restore_during_reshard).for_each(|report| assert_valid(&report));
}

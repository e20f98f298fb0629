//! Simulated clusters with drops, flushes, quotas and late attempts.

use crate::simulation_checks::assert_directed_valid;
use shkv_tests::sim::directed;

#[test]
fn drop_takes_effect_at_all_balancers_before_its_reply() {
    assert_directed_valid(directed::DROPS, 2);
}

#[test]
fn drop_beside_a_partition_is_final_or_fails() {
    assert_directed_valid(directed::DROP_IN_PARTITION, 4);
}

#[test]
fn flush_of_a_large_database_is_atomic_under_faults() {
    assert_directed_valid(directed::FLUSHES, 1);
}

#[test]
fn flush_keeps_snapshots_and_hides_no_change() {
    assert_directed_valid(directed::FLUSHES_AND_THE_PAST, 1);
}

#[test]
fn flush_tears_no_transaction() {
    assert_directed_valid(directed::FLUSHES_BESIDE_TRANSACTIONS, 1);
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
fn repeated_http_write_applies_once_under_faults() {
    assert_directed_valid(directed::IDEMPOTENCY_KEYS, 2);
}

#[test]
fn wrong_clocks_lose_no_rows() {
    assert_directed_valid(directed::ONE_WRONG_CLOCK, 1);
    assert_directed_valid(directed::TIED_CLOCKS, 1);
    assert_directed_valid(directed::SHARD_CLOCK_AHEAD, 1);
}

#[test]
fn expiry_keeps_up_with_writers_that_never_stop() {
    assert_directed_valid(directed::BUSY_EXPIRY, 1);
}

#[test]
fn sweep_keeps_up_with_writers_that_never_stop() {
    assert_directed_valid(directed::BUSY_SWEEP, 1);
}

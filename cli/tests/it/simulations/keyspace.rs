//! Simulated clusters with etcd keyspaces, snapshots and histories.

use crate::simulation_checks::assert_directed_valid;
use shkv_tests::sim::directed;

#[test]
fn etcd_keeps_its_invariants_under_faults() {
    assert_directed_valid(directed::ETCD, 2);
}

#[test]
fn snapshots_have_whole_transactions() {
    assert_directed_valid(directed::MOMENTS, 2);
}

#[test]
fn history_survives_a_crash_of_all_nodes() {
    assert_directed_valid(directed::HISTORY, 2);
}

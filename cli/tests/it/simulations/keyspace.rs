//! Simulated clusters with etcd keyspaces, snapshots and histories.

use crate::simulation_checks::{assert_directed_valid, assert_valid};
use shkv_tests::sim::directed;

#[test]
fn etcd_keeps_its_invariants_under_faults() {
    assert_directed_valid(directed::ETCD, 2);
}

#[test]
fn etcd_watcher_gets_no_progress_after_a_compaction() {
    // A client compacts in the first seed, and a full disk in the second.
    for seed in [12, 757_621_665_889] {
        assert_valid(&(directed::ETCD.run)(seed, None));
    }
}

#[test]
fn snapshots_have_whole_transactions() {
    assert_directed_valid(directed::MOMENTS, 2);
}

#[test]
fn history_survives_a_crash_of_all_nodes() {
    assert_directed_valid(directed::HISTORY, 2);
}

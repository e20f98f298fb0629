//! Simulated clusters with reshards and upgrades.

use crate::simulation_checks::{assert_directed_valid, assert_valid, scenarios_command};
use shkv_tests::sim::directed;
use shkv_tests::sim::lost_history::{RESHARD_COMPLETED, reshard_after_node_and_history_loss};
use shkv_tests::sim::lost_responses::{OUTCOME_INHERITED, retry_after_reshard};
use shkv_tests::sim::repartition::repartition_under_batches;
use shkv_tests::sim::scenarios::swap_in_reshard::swaps_during_reshards;
use shkv_tests::sim::swap_workload::SWAPS_FROM;
use shkv_tests::sim::upgrade::rolling_upgrade;

#[test]
fn reshard_keeps_the_versions_of_a_swap() {
    assert_valid(&swaps_during_reshards(SWAPS_FROM, None));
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
fn reshard_completes_after_loss_of_node_and_history() {
    let mut completed = 0;
    // Only some seeds reach the situation, and any change of simulated code changes which ones.
    for seed in 1..=40 {
        if seed > 8 && completed >= 2 {
            break;
        }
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
fn reshard_delays_writes_only_briefly() {
    assert_directed_valid(directed::RESHARDS_UNDER_WRITES, 2);
}

#[test]
fn reshard_to_pinned_nodes_ends_promptly() {
    assert_directed_valid(directed::PINNED_RESHARD, 2);
}

#[test]
fn reshard_ends_under_endless_writes() {
    assert_directed_valid(directed::RESHARD_UNDER_ENDLESS_WRITES, 2);
}

#[test]
fn reshard_to_other_nodes_reads_from_the_leader() {
    assert_directed_valid(directed::RESHARD_TO_OTHER_NODES, 2);
}

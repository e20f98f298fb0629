//! Simulated clusters with random faults: a fixed set of seeds, and those that have found a bug before.

use crate::simulation_checks::{THREADS, assert_directed_valid, assert_valid, failures, runs_all_seeds, share_of};
use shkv_tests::sim::cluster::RAFT_ONLY_FROM;
use shkv_tests::sim::combined::{COMBINED_FROM, Outcome};
use shkv_tests::sim::directed;
use shkv_tests::sim::reshard_workload::RESHARDS_FROM;
use shkv_tests::sim::run::{REDIS_DELIVERIES, Setup, run};
use shkv_tests::sim::scenarios::drain_after_node_loss;
use shkv_tests::sim::seeds::{Summary, repeat_command, run_many, saved_seeds};

/// Number of random seeds in `cargo test`, starting from seed 1.
const SEEDS: u64 = 16;
/// Number of further random seeds in the long test. Long tests run a [share](share_of) of their seeds.
const SEEDS_LONG: u64 = 200;
/// Number of seeds with reshards in `cargo test`.
const RESHARD_SEEDS: u64 = 4;
/// Number of seeds with reshards in `cargo test` and the long test together.
const RESHARD_SEEDS_LONG: u64 = 40;
/// Number of seeds with all administrative operations. `cargo test` stops once each kind of operation has happened,
/// which takes about six; the long test takes its share from the end.
const COMBINED_SEEDS: u64 = 30;
/// Number of seeds in which nodes replicate all entries through raft-rs.
const RAFT_ONLY_SEEDS: u64 = 40;
/// Number of seeds of each directed scenario without a planted bug, in the long test.
const DIRECTED_SEEDS: u64 = 3;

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
    let reshards = RESHARDS_FROM + RESHARD_SEEDS..RESHARDS_FROM + share_of(RESHARD_SEEDS_LONG);
    let seeds = saved_seeds().into_iter().chain(SEEDS + 1..=SEEDS + share_of(SEEDS_LONG)).chain(reshards);
    let summary = run_many(seeds, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.operations > 50 * share_of(SEEDS_LONG), "{summary:?}");
    // Rare faults and crash points need many seeds.
    if runs_all_seeds() {
        assert!(summary.faults.len() > 25 && summary.faults.values().all(|count| *count > 0), "{summary:?}");
        // All crash points were reached, and crashes interrupted many kinds of operations.
        assert!(summary.reached.values().all(|count| *count > 0), "{:#?}", summary.reached);
        assert!(summary.crashes.len() > 15, "{:#?}", summary.crashes);
    }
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
    let end = COMBINED_FROM + COMBINED_SEEDS;
    let summary = run_many(end - share_of(COMBINED_SEEDS)..end, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
}

#[test]
#[ignore = "takes long; .ci/run runs it"]
fn guarantees_hold_with_raft_rs_replication_only() {
    let summary = run_many(RAFT_ONLY_FROM..RAFT_ONLY_FROM + share_of(RAFT_ONLY_SEEDS), THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.operations > 50 * share_of(RAFT_ONLY_SEEDS), "{summary:?}");
    for seed in RAFT_ONLY_FROM..RAFT_ONLY_FROM + 2 {
        assert_valid(&drain_after_node_loss(seed));
    }
}

#[test]
#[ignore = "takes long; .ci/run runs it"]
fn directed_scenarios_keep_all_guarantees() {
    directed::ALL.into_iter().for_each(|scenario| assert_directed_valid(scenario, share_of(DIRECTED_SEEDS)));
}

#[test]
fn deletes_free_full_disks() {
    assert_directed_valid(directed::FULL_DISKS, 2);
}

#[test]
#[ignore = "takes long; .ci/run runs it"]
fn deletes_free_full_disks_in_all_circumstances() {
    assert_directed_valid(directed::FULL_DISKS, share_of(5) * directed::FULL_DISK_KINDS);
}

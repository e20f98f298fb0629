//! Simulated clusters with random faults: a fixed set of seeds, and those that have found a bug before.

use crate::simulation_checks::{THREADS, assert_directed_valid, assert_valid, failures};
use shkv_tests::sim::cluster::RAFT_ONLY_FROM;
use shkv_tests::sim::combined::{COMBINED_FROM, Outcome};
use shkv_tests::sim::directed;
use shkv_tests::sim::reshard_workload::RESHARDS_FROM;
use shkv_tests::sim::run::{REDIS_DELIVERIES, Setup, run};
use shkv_tests::sim::scenarios::drain_after_node_loss;
use shkv_tests::sim::seeds::{Summary, repeat_command, run_many, saved_seeds};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Number of random seeds in `cargo test`, starting from seed 1.
const SEEDS: u64 = 16;
/// Number of further random seeds in the long test.
const SEEDS_LONG: u64 = 200;
/// Number of seeds with reshards in `cargo test`.
const RESHARD_SEEDS: u64 = 4;
/// Number of seeds with reshards in `cargo test` and the long test together.
const RESHARD_SEEDS_LONG: u64 = 40;
/// Number of seeds with all administrative operations. `cargo test` stops once each kind of operation has happened,
/// which takes about six; the long test runs all.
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
#[ignore = "step simulations: takes long"]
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
#[ignore = "step simulations: takes long"]
fn guarantees_hold_while_many_operations_overlap() {
    let summary = run_many(COMBINED_FROM..COMBINED_FROM + COMBINED_SEEDS, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
}

#[test]
#[ignore = "step simulations: takes long"]
fn guarantees_hold_with_raft_rs_replication_only() {
    let summary = run_many(RAFT_ONLY_FROM..RAFT_ONLY_FROM + RAFT_ONLY_SEEDS, THREADS, None, |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}", failures(&summary, None));
    assert!(summary.operations > 50 * RAFT_ONLY_SEEDS, "{summary:?}");
    for seed in RAFT_ONLY_FROM..RAFT_ONLY_FROM + 2 {
        assert_valid(&drain_after_node_loss(seed));
    }
}

#[test]
#[ignore = "step scenarios: takes long"]
fn each_directed_scenario_passes_its_first_seed() {
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some(scenario) = directed::ALL.get(next.fetch_add(1, Ordering::Relaxed)) {
                    assert_directed_valid(*scenario, 1);
                }
            });
        }
    });
}

#[test]
#[ignore = "step simulations: takes long"]
fn directed_scenarios_keep_all_guarantees() {
    directed::ALL.into_iter().for_each(|scenario| assert_directed_valid(scenario, DIRECTED_SEEDS));
}

#[test]
fn deletes_free_full_disks() {
    assert_directed_valid(directed::FULL_DISKS, 2);
}

#[test]
#[ignore = "step simulations: takes long"]
fn deletes_free_full_disks_in_all_circumstances() {
    assert_directed_valid(directed::FULL_DISKS, 5 * directed::FULL_DISK_KINDS);
    // In these, overwrites and renewals of long keys use up the margin, on all nodes or on followers.
    for seed in [1_035, 1_515, 9_085, 9_345, 9_715, 20_045] {
        assert_valid(&(directed::FULL_DISKS.run)(seed, None));
    }
}

#[test]
fn deletes_free_disks_that_other_programs_have_filled() {
    assert_directed_valid(directed::FILLED_BY_OTHERS, 5);
}

#[test]
fn leader_with_space_does_not_use_up_the_disk_of_a_follower_that_it_needs() {
    assert_directed_valid(directed::NEEDED_FULL_FOLLOWER, 4);
}

#[test]
fn transactions_on_hot_keys_get_their_turn() {
    assert_directed_valid(directed::HOT_KEYS, 2);
}

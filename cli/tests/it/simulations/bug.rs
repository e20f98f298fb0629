//! Simulated clusters with planted bugs, which the checkers must find; `tests/src/sim/planted.rs` lists them.

use shkv_node::inspect::Bug;
use shkv_tests::sim::planted::{self, Detection};
use shkv_tests::sim::seeds::Summary;

/// Asserts that the selected rows of the table of planted bugs find their bugs.
fn assert_found(is_selected: impl Fn(&Detection) -> bool) {
    let mut missed = Vec::new();
    for bug in Bug::ALL {
        for detection in planted::detections(bug).into_iter().filter(&is_selected) {
            let is_found = |summary: &Summary| summary.failed.iter().any(|(_, found)| detection.is_among(found));
            let summary = detection.run_seeds(bug, planted::SEEDS_MAX, 1, |summary| !is_found(summary));
            if !is_found(&summary) {
                // `.ci/steps/planted-bugs` reads this line, also if it stops the test early.
                println!(
                    "MISSED: {bug:?} causes none of {:?} in {} seeds; see `simulate --hit-rates --plant {bug:?}`",
                    detection.violations, summary.seeds
                );
                missed.push(bug);
            }
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}

#[test]
fn planted_bugs_are_found() {
    assert_found(|detection| !detection.is_long);
}

#[test]
#[ignore = "step planted-bugs: takes long"]
fn remaining_planted_bugs_are_found() {
    assert_found(|detection| detection.is_long);
}

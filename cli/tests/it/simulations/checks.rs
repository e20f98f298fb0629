//! What the tests of simulated clusters share.

use shkv_node::inspect::Bug;
use shkv_tests::sim::directed::Scenario;
use shkv_tests::sim::run::SeedReport;
use shkv_tests::sim::seeds::{Summary, repeat_command, run_each};

/// Number of threads that run seeds. Each seed runs on a single thread.
pub(crate) const THREADS: usize = 2;

pub(crate) fn failures(summary: &Summary, bug: Option<Bug>) -> String {
    let one =
        |(seed, violations): &(u64, Vec<String>)| format!("{}\n{}", violations.join("\n"), repeat_command(*seed, bug));
    summary.failed.iter().map(one).collect::<Vec<_>>().join("\n\n")
}

/// Returns the command that repeats the scenarios of a seed.
pub(crate) fn scenarios_command(seed: u64) -> String {
    format!("{} --scenarios", repeat_command(seed, None))
}

/// Asserts that a scenario has violated no guarantee.
#[track_caller]
pub(crate) fn assert_valid(report: &SeedReport) {
    assert!(report.violations.is_empty(), "{}\n{}", report.violations.join("\n"), scenarios_command(report.seed));
}

/// Asserts that the first seeds of a directed scenario violate no guarantee.
pub(crate) fn assert_directed_valid(scenario: Scenario, seeds: u64) {
    let summary = run_each(1..=seeds, |seed| (scenario.run)(seed, None), (THREADS, None), |_| true, |_| ());
    assert!(summary.failed.is_empty(), "{}\nwith --directed {}", failures(&summary, None), scenario.name);
}

//! Runs simulated clusters: one seed, or many seeds on several threads.

use clap::Parser;
use shkv_client::ReadMode;
use shkv_node::inspect::Bug;
use shkv_tests::sim::directed;
use shkv_tests::sim::failover::leader_failure_under_writes;
use shkv_tests::sim::lost_history::reshard_after_node_and_history_loss;
use shkv_tests::sim::lost_responses::retry_after_reshard;
use shkv_tests::sim::planted::{self, Detection};
use shkv_tests::sim::repartition::repartition_under_batches;
use shkv_tests::sim::restore::{restore_beside_program, start_over_beside_program};
use shkv_tests::sim::run::{SeedReport, Setup, run};
use shkv_tests::sim::scenarios::paused_machine::paused_virtual_machine;
use shkv_tests::sim::scenarios::restarts::crashes_after_restart;
use shkv_tests::sim::scenarios::slow_links::{SlowLink, large_value_on_slow_link};
use shkv_tests::sim::scenarios::{
    drain_after_node_loss, last_writes_reach_followers, leader_loss_during_snapshot, power_loss_during_snapshot,
    voter_restart_during_lease,
};
use shkv_tests::sim::seeds::{Summary, WORKLOADS_FROM, repeat_command, run_each, save_seed};
use shkv_tests::sim::stale_map::causal_read_with_stale_map;
use shkv_tests::sim::upgrade::rolling_upgrade;
use shkv_tests::sim::wellness::reports_of_health_hold;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::prelude::*;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of seeds between two progress reports.
const PROGRESS_INTERVAL: u64 = 50;

/// Simulates clusters under faults and checks their guarantees.
#[derive(Parser)]
struct Args {
    /// Runs this seed twice and compares the traces
    #[arg(long)]
    seed: Option<u64>,
    /// Prints the trace of that seed
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Prints the log of that seed's processes; takes the same filters as SHKV_LOG
    #[arg(long, requires = "seed")]
    log: Option<Targets>,
    /// Runs the scenarios with that seed instead of random faults
    #[arg(long, requires = "seed")]
    scenarios: bool,
    /// Runs only the scenario in which a leader fails, and checks how long writes wait
    #[arg(long, conflicts_with_all = ["scenarios", "trace"])]
    failover: bool,
    /// Runs only the scenario that checks what balancers report about health and readiness
    #[arg(long, conflicts_with_all = ["scenarios", "failover", "trace"])]
    health: bool,
    /// Runs only this directed scenario
    #[arg(long, value_parser = parse_scenario, conflicts_with_all = ["scenarios", "failover", "health", "trace"])]
    directed: Option<directed::Scenario>,
    /// Runs the directed scenario that each seed selects
    #[arg(long, conflicts_with_all = ["scenarios", "failover", "health", "directed", "trace", "hit_rates"])]
    any_directed: bool,
    /// Draws the seeds at random; without a scenario, from the range of each workload in turn
    #[arg(long, conflicts_with_all = ["seed", "from", "hit_rates"])]
    fresh: bool,
    /// Measures how many seeds find each planted bug, or the one given by --plant
    #[arg(long, conflicts_with_all = ["seed", "from", "secs", "failover", "health", "directed"])]
    hit_rates: bool,
    /// First of many seeds. From 1099511627776 (2^40) on, nodes replicate all entries through raft-rs
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Number of seeds; unlimited by default
    #[arg(long)]
    count: Option<u64>,
    /// Stops after this many seconds
    #[arg(long)]
    secs: Option<u64>,
    /// Number of threads
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Activates a bug in the nodes, by name
    #[arg(long, value_parser = parse_bug)]
    plant: Option<Bug>,
    /// Continues after a seed that fails
    #[arg(long)]
    keep_going: bool,
}

impl Args {
    /// Returns the seed at a position of the run.
    fn seed_at(&self, position: u64) -> u64 {
        if !self.fresh {
            return self.from.wrapping_add(position);
        }
        let drawn = u64::from(rand::random::<u32>());
        match self.scenario_flag(drawn) {
            Some(_) => drawn,
            None => WORKLOADS_FROM[position as usize % WORKLOADS_FROM.len()] + drawn,
        }
    }

    fn directed(&self, seed: u64) -> Option<directed::Scenario> {
        // The seed of `size` is its number of members, and a large one exhausts the memory.
        let scenarios = Vec::from_iter(directed::ALL.into_iter().filter(|it| it.name != directed::SIZE.name));
        // Scenarios select their kind of fault by a remainder of the seed, which must stay independent of this choice.
        let selected = scenarios[(seed >> 16) as usize % scenarios.len()];
        self.directed.or(self.any_directed.then_some(selected))
    }

    /// Returns the flag that selects a single scenario instead of random faults.
    fn scenario_flag(&self, seed: u64) -> Option<String> {
        let flag = self.failover.then_some(" --failover").or(self.health.then_some(" --health"));
        flag.map(String::from).or(self.directed(seed).map(|scenario| format!(" --directed {}", scenario.name)))
    }

    fn run(&self, seed: u64, lines: bool) -> SeedReport {
        if self.failover {
            leader_failure_under_writes(seed, self.plant)
        } else if self.health {
            reports_of_health_hold(seed, self.plant)
        } else if let Some(scenario) = self.directed(seed) {
            // Some scenarios derive another seed, which would select another scenario in the command that repeats it.
            SeedReport { seed, ..(scenario.run)(seed, self.plant) }
        } else {
            run(Setup { seed, bug: self.plant, lines })
        }
    }
}

fn parse_bug(name: &str) -> Result<Bug, String> {
    let all = Bug::ALL.map(|bug| format!("{bug:?}"));
    Bug::ALL
        .into_iter()
        .find(|bug| format!("{bug:?}") == name)
        .ok_or(format!("unknown bug; expected one of {}", all.join(", ")))
}

fn parse_scenario(name: &str) -> Result<directed::Scenario, String> {
    let all = directed::ALL.map(|scenario| scenario.name);
    let found = directed::ALL.into_iter().find(|scenario| scenario.name == name);
    found.ok_or(format!("unknown scenario; expected one of {}", all.join(", ")))
}

fn main() -> ExitCode {
    let args = Args::parse();
    match args.seed {
        Some(seed) => run_one(&args, seed),
        None if args.hit_rates => print_hit_rates(&args),
        None => run_seeds(&args),
    }
}

/// Prints the hit rate of each row of the table of planted bugs. Fails if one is too low.
fn print_hit_rates(args: &Args) -> ExitCode {
    let count = args.count.unwrap_or(planted::SEEDS_MAX);
    let mut exit_code = ExitCode::SUCCESS;
    for bug in Bug::ALL.into_iter().filter(|bug| args.plant.is_none_or(|wanted| wanted == *bug)) {
        for detection in planted::detections(bug) {
            let hits = count_hits(bug, detection, count, args.threads);
            println!("{bug:?}: {hits} of {count} seeds");
            if 100 * hits < planted::HIT_PERCENT_MIN * count {
                exit_code = ExitCode::FAILURE;
            }
        }
    }
    exit_code
}

/// Returns how many of `count` seeds have the expected violation. Prints the violations that other seeds have instead.
fn count_hits(bug: Bug, detection: Detection, count: u64, threads: usize) -> u64 {
    let summary = detection.run_seeds(bug, count, threads, |_| true);
    let mut hits = 0;
    for (seed, violations) in &summary.failed {
        match detection.is_among(violations) {
            true => hits += 1,
            false => println!("  seed {seed} has another violation: {}", violations[0].lines().next().unwrap_or("")),
        }
    }
    hits
}

fn simulated_time(out: &mut Writer<'_>) -> std::fmt::Result {
    write!(out, "{:>6} ms", shkv_net::platform::sim::here().map_or(0, |host| host.elapsed_ms()))
}

fn run_one(args: &Args, seed: u64) -> ExitCode {
    if let Some(filter) = &args.log {
        let format = tracing_subscriber::fmt::layer()
            .with_timer(simulated_time as fn(&mut Writer<'_>) -> _)
            .with_writer(std::io::stderr);
        tracing_subscriber::registry().with(filter.clone()).with(format).init();
    }
    if args.scenarios {
        let reports = [
            reshard_after_node_and_history_loss(seed),
            power_loss_during_snapshot(seed),
            leader_loss_during_snapshot(seed, args.plant),
            drain_after_node_loss(seed),
            voter_restart_during_lease(seed, args.plant),
            last_writes_reach_followers(seed),
            retry_after_reshard(seed, args.plant),
            leader_failure_under_writes(seed, args.plant),
            rolling_upgrade(seed, args.plant),
            reports_of_health_hold(seed, args.plant),
            repartition_under_batches(seed),
            causal_read_with_stale_map(seed),
            restore_beside_program(seed, args.plant),
            start_over_beside_program(seed, args.plant),
            crashes_after_restart(seed, args.plant),
            paused_virtual_machine(seed, ReadMode::Quorum, args.plant),
            large_value_on_slow_link(seed, SlowLink::ToFollowers, args.plant),
            large_value_on_slow_link(seed, SlowLink::ToReturningFollower, args.plant),
            large_value_on_slow_link(seed, SlowLink::FromBalancer, args.plant),
        ];
        for report in &reports {
            println!("{}", summary(report));
            report.violations.iter().for_each(|violation| println!("VIOLATION {violation}"));
        }
        let is_valid = reports.iter().all(|report| report.violations.is_empty());
        return if is_valid { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    let first = args.run(seed, args.trace);
    first.lines.iter().for_each(|line| println!("{line}"));
    println!("{}", summary(&first));
    first.violations.iter().for_each(|violation| println!("VIOLATION {violation}"));
    if args.log.is_none() && args.run(seed, false).trace != first.trace {
        println!("VIOLATION two runs of the same seed differ");
        return ExitCode::FAILURE;
    }
    if first.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn summary(report: &SeedReport) -> String {
    let SeedReport { seed, trace: (hash, events), simulated_ms, faults, counts, crashes, .. } = report;
    format!("seed {seed}: trace {hash:016x} of {events} events, {simulated_ms} ms, {counts:?}, {faults:?}, {crashes:?}")
}

#[expect(clippy::disallowed_methods, reason = "reads the clock: reports the speed")]
fn run_seeds(args: &Args) -> ExitCode {
    let began = Instant::now();
    let within = args.secs.map(Duration::from_secs);
    let seeds = (0..args.count.unwrap_or(u64::MAX)).map(|position| args.seed_at(position));
    let print_progress = |summary: &Summary| {
        let secs = began.elapsed().as_secs_f64();
        let hours = summary.simulated_ms as f64 / 3_600_000.0;
        println!(
            "{} seeds in {secs:.0} s, {:.2} seeds/s; {hours:.2} simulated hours; {} faults; {} operations; {} failed",
            summary.seeds,
            summary.seeds as f64 / secs,
            summary.total_faults(),
            summary.operations,
            summary.failed.len()
        );
    };
    let should_continue = |summary: &Summary| {
        if summary.seeds.is_multiple_of(PROGRESS_INTERVAL) {
            print_progress(summary);
        }
        let may_continue = args.keep_going || summary.failed.is_empty();
        may_continue && within.is_none_or(|within| began.elapsed() < within)
    };
    let on_report = |report: &SeedReport| {
        for violation in &report.violations {
            let command = repeat_command(report.seed, args.plant);
            let flag = args.scenario_flag(report.seed).unwrap_or_default();
            println!("seed {} violates a guarantee: {violation}\n  {command}{flag}", report.seed);
        }
        if args.plant.is_none()
            && args.scenario_flag(report.seed).is_none()
            && !report.violations.is_empty()
            && let Err(error) = save_seed(report)
        {
            println!("the seed cannot be saved: {error}");
        }
    };
    let summary = run_each(seeds, |seed| args.run(seed, false), (args.threads, args.plant), should_continue, on_report);
    print_progress(&summary);
    for (title, counts) in [("faults", &summary.faults), ("reached", &summary.reached), ("ended at", &summary.crashes)]
    {
        println!("{title}:");
        counts.iter().for_each(|(what, count)| println!("{count:>10}  {what}"));
    }
    if summary.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

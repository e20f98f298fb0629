//! The binary `shkv-bench`: runs a loop of operations against a cluster, and measures their speed and their cost.
//!
//! The load comes from `--conns` groups of `--depth` tasks, and each task has one request in flight. The groups share one shkv client, as
//! the tasks of an application should. For a peer, each group has its own client. `--clients` sets the number of clients for shkv and
//! Redis.
//!
//! A task sends a request when its previous one was answered, so the result is the throughput that the cluster sustains. With `--rate`,
//! requests are due at fixed times, and latency is measured from the due time. No server is started, and the keys are not deleted at the
//! end.

mod analysis;
mod args;
mod database;
#[cfg(feature = "etcd")]
mod etcd;
mod failover;
mod http;
#[cfg(feature = "etcd")]
mod kubernetes;
mod local;
mod measure;
mod pace;
mod pauses;
mod peer;
mod plan;
mod plot;
mod redis;
mod report;
mod rest;
mod store;
mod suite;
mod txn;
mod values;
mod watch;
mod web;
mod workload;

use anyhow::{Context, bail};
use args::{Args, Mode, Output};
use clap::{Parser, ValueEnum};
use measure::Outcome;
use report::{Report, WorkloadResult};
use serde_json::{Value, json};
use std::fs;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use values::{JSON_BYTES_MIN, ValueKind};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Maximum number of requests in flight in an analysis. Each needs its own connection.
const AT_ONCE_MAX: u32 = 1_000;
/// Default rate of `watch`, in writes per second.
const WATCH_RATE: f64 = 10_000.0;
/// Default number of rounds of `web`.
const WEB_ROUNDS: u32 = 5;

fn main() -> ExitCode {
    let args = Args::parse();
    // A single thread does not need the work-stealing scheduler.
    let runtime = match args.threads {
        1 => tokio::runtime::Builder::new_current_thread().enable_all().build(),
        threads => tokio::runtime::Builder::new_multi_thread().worker_threads(threads as usize).enable_all().build(),
    };
    let result = runtime.context("starting the runtime").and_then(|runtime| runtime.block_on(Box::pin(run(&args))));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("shkv-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: &Args) -> anyhow::Result<()> {
    if args.values == ValueKind::Json && args.value_bytes < JSON_BYTES_MIN {
        bail!("--value-bytes is {}; --values json needs at least {JSON_BYTES_MIN}", args.value_bytes);
    }
    match args.mode {
        Mode::Rows => print_rows(args).context("writing the rows"),
        Mode::Failover => {
            let outcome = failover::run(&args.addr, &args.keyspace, args.kills).await?;
            match args.output {
                Output::Json => println!("{}", outcome.json()),
                Output::Text | Output::Table => println!("{}", outcome.text()),
            }
            Ok(())
        }
        Mode::Txn => {
            let outcome = txn::run(&args.systems().target, &args.plan()).await?;
            match args.output {
                Output::Json => println!("{}", outcome.json()),
                Output::Text | Output::Table => println!("{}", outcome.text()),
            }
            Ok(())
        }
        Mode::Watch => {
            let idle = args.http.clone().map(|http| (http, args.watchers));
            let duration = Duration::from_secs_f64(args.secs);
            let options = watch::WatchOptions { rate: args.rate.unwrap_or(WATCH_RATE), duration, idle };
            let outcome = watch::run(&args.systems().target, &options).await?;
            match args.output {
                Output::Json => println!("{}", outcome.json()),
                Output::Text | Output::Table => println!("{}", outcome.text()),
            }
            Ok(())
        }
        #[cfg(feature = "etcd")]
        Mode::Kubernetes => kubernetes::run(args).await,
        Mode::Analysis => analyse(args).await,
        Mode::Web => {
            let http = args.http.clone().context("web needs --http")?;
            let options = web::WebOptions {
                http,
                file: args.file.clone(),
                database: args.database,
                rounds: args.rounds.unwrap_or(WEB_ROUNDS),
            };
            let findings = web::run(&args.systems().target, &options, &args.plan()).await?;
            match args.output {
                Output::Json => println!("{}", findings.json()),
                Output::Text | Output::Table => print!("{}", findings.text()),
            }
            Ok(())
        }
        Mode::Suite => {
            let results = suite::run(&args.systems(), &args.plan()).await?;
            args.write_report("shkv: measurements", |report| report.results(&results))?;
            match args.output {
                Output::Json => {
                    let results: Vec<Value> = results.iter().map(result_json).collect();
                    println!("{}", json!({"mode": "suite", "works": results}));
                }
                Output::Text | Output::Table => print!("{}", report::table(&results).text()),
            }
            Ok(())
        }
        _ => measure(args).await,
    }
}

/// Returns the results of a workload as JSON.
fn result_json(result: &WorkloadResult) -> Value {
    let system = |(name, outcome): &(String, Outcome)| json!({"system": name, "measured": outcome.json()});
    json!({"work": result.name, "systems": result.outcomes.iter().map(system).collect::<Vec<_>>()})
}

async fn analyse(args: &Args) -> anyhow::Result<()> {
    let options = analysis::AnalysisOptions {
        requests: args.requests,
        concurrency: args.conns.saturating_mul(args.depth).min(AT_ONCE_MAX),
        http: args.http.clone(),
        database: args.database,
    };
    let findings = analysis::run(&options).await?;
    match args.output {
        Output::Json => println!("{}", findings.json),
        Output::Text | Output::Table => print!("{}", findings.text),
    }
    args.report.as_deref().map_or(Ok(()), |file| write_file(file, &findings.report.finish()))
}

fn write_file(file: &Path, text: &str) -> anyhow::Result<()> {
    fs::write(file, text).with_context(|| format!("writing {}", file.display()))?;
    eprintln!("shkv-bench: wrote {}", file.display());
    Ok(())
}

fn print_rows(args: &Args) -> std::io::Result<()> {
    let values = args.plan().values;
    let mut out = BufWriter::new(std::io::stdout().lock());
    for number in 0..args.keys {
        for part in [&workload::key(number)[..], b"\t", values.of(number), b"\n"] {
            out.write_all(part)?;
        }
    }
    out.flush()
}

impl Args {
    fn write_report(&self, title: &str, write: impl FnOnce(&mut Report)) -> anyhow::Result<()> {
        let Some(file) = &self.report else { return Ok(()) };
        let mut report = Report::new(title);
        report.text(&format!(
            "{} keys, values of {} bytes, {} s each after {} s of warm-up. The ratio is the first system's \
             throughput divided by the row's. Costs include all servers of a system. Wire bytes are the loopback \
             traffic of all processes on this machine, in both directions. A dash marks a value that is not available.",
            self.keys, self.value_bytes, self.secs, self.warmup_secs
        ));
        write(&mut report);
        write_file(file, &report.finish())
    }
}

async fn measure(args: &Args) -> anyhow::Result<()> {
    let mode = args.mode.to_possible_value().map(|mode| mode.get_name().to_owned()).unwrap_or_default();
    let result = suite::measure_systems(
        &args.systems(),
        &format!("{mode}, {} × {}", args.conns, args.depth),
        &args.plan(),
        &mut suite::Loaded::new(),
    )
    .await?;
    let results = [result];
    args.write_report(&format!("shkv: {mode}"), |report| report.results(&results))?;
    let [result] = &results;
    let Some(((_, shkv), others)) = result.outcomes.split_first() else { bail!("nothing was measured") };
    match args.output {
        Output::Json => println!("{}", results_json(args, shkv, others)),
        Output::Table => print!("{}", report::table(&results).text()),
        Output::Text => {
            println!("shkv   {}", shkv.text());
            for (name, outcome) in others {
                println!("{name}   {}", outcome.text());
                println!("ratio  {:.3} (shkv's throughput / this peer's)", shkv.ops_per_sec() / outcome.ops_per_sec());
            }
        }
    }
    if shkv.ops == 0 {
        bail!("no operation succeeded, {} failed", shkv.errors);
    }
    Ok(())
}

fn results_json(args: &Args, shkv: &Outcome, others: &[(String, Outcome)]) -> Value {
    let mut results_json = shkv.json();
    results_json["mode"] = json!(args.mode.to_possible_value().map(|mode| mode.get_name().to_owned()));
    results_json["conns"] = json!(args.conns);
    results_json["clients"] = json!(args.plan().clients);
    results_json["depth"] = json!(args.depth);
    results_json["keys"] = json!(args.keys);
    results_json["value_bytes"] = json!(args.value_bytes);
    results_json["values"] = json!(args.values.to_possible_value().map(|kind| kind.get_name().to_owned()));
    results_json["rate"] = json!(args.rate);
    results_json["through_balancer"] = json!(args.through_balancer);
    let other = |(name, outcome): &(String, Outcome)| {
        let ratio = shkv.ops_per_sec() / outcome.ops_per_sec();
        json!({ "peer": name, "measured": outcome.json(), "ratio_ops": ratio })
    };
    results_json["peers"] = others.iter().map(other).collect();
    results_json
}

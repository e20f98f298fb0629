//! The program `shkv`: all members of a cluster, and the command-line client. This file sets up the runtime and dispatches to the
//! modules of the commands.

mod args;
mod backup;
mod cluster;
mod connection;
mod fixed_expiries;
mod keyspaces;
mod load;
mod migrate;
mod rows;
mod server;
mod status;
mod terminal;
mod tls_files;
mod wakes;

use args::{Cli, ClusterCommand, Command};
use cluster::{access, admin, feature_level, hashing, leaders, read_mode, reset_clocks};
use rows::{atomic_ops, lock, range, single_row, snapshot, txn, watch};
use rustix::fs::Mode;
use server::process;
use shkv_net::task::boxed;
use shkv_net::{member, memory};
use shkv_proto::message::BuildInfo;
use status::{StatusView, top};
use std::process::ExitCode;
use std::time::Duration;
use terminal::outcome::{self, CliError, Outcome};
use terminal::{log, man, output, prompt, waiting};

/// Maximum time to wait for running tasks after the command has ended.
const RUNTIME_END_MAX: Duration = Duration::from_secs(2);

/// Runs the command that the arguments of this process name. It is public only for the binary.
#[doc(hidden)]
pub fn main() -> ExitCode {
    let cli = match Cli::from_command_line() {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    BuildInfo::set_build(env!("SHKV_BUILD"));
    let format = cli.global.output;
    if let Err(error) = output::log_to_stderr(&cli.command) {
        return outcome::report(Err(CliError::Failed(format!("cannot log: {error}"))), format);
    }
    if cli.command.serves() {
        process::raise_open_files_limit();
        if let Some(bytes) = memory::limit_bytes().filter(|bytes| *bytes < memory::LIMIT_BYTES_MIN) {
            let text = format!(
                "this machine or container has {} MiB of memory, and a few large values would end the server; give it 1 GiB",
                bytes >> 20
            );
            return outcome::report(Err(CliError::Failed(text)), format);
        }
        member::start(member::Limits::usual(cli.command.balancer_memory_bytes()));
    }
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if cli.command.serves() {
        runtime.worker_threads(serving_threads());
        // An idle thread yields before it sleeps. More requests often arrive during the yield: with 64 Redis clients, whose requests all
        // pass through this runtime, it increases throughput by 10 %.
        runtime.on_thread_park(std::thread::yield_now);
    }
    let runtime = match runtime.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return outcome::report(Err(CliError::Failed(format!("no threads to run on: {error}"))), format),
    };
    if cli.command.serves() {
        runtime.spawn(boxed(process::disable_huge_pages_above_limit()));
    }
    let result = runtime.block_on(wakes::keep(Box::pin(run(cli))));
    runtime.shutdown_timeout(RUNTIME_END_MAX);
    let is_interrupted = matches!(result, Ok(Outcome::Interrupted));
    let code = outcome::report(result, format);
    log::flush();
    if is_interrupted {
        // A shell ends its script at Ctrl-C only if the command was ended by the signal.
        let _ = signal_hook::low_level::emulate_default_handler(signal_hook::consts::SIGINT);
    }
    code
}

/// Returns the number of runtime threads of a process that serves, not counting the threads of its nodes: half of the cores, because
/// clients and nodes use the others. With one thread per core on two cores, a forwarded request cost 25 % more, because threads woke
/// each other.
fn serving_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1))
}

async fn run(cli: Cli) -> Result<Outcome, CliError> {
    let global = cli.global.clone();
    let only_waits_for_cluster = cli.command.only_waits_for_cluster();
    let running = Box::pin(dispatch(cli));
    if only_waits_for_cluster { waiting::for_cluster(&global, running).await } else { running.await }
}

async fn dispatch(cli: Cli) -> Result<Outcome, CliError> {
    let global = &cli.global;
    // Their files have rows or secrets. Other commands keep the mask: `lock` passes it on to its job.
    if cli.command.serves()
        || matches!(cli.command, Command::Backup(_) | Command::Recover(_) | Command::Migrate(_) | Command::Load(_))
    {
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
    }
    match cli.command {
        Command::Up(args) => server::up::run(global, args).await,
        Command::Node(args) => server::node::run(global, args).await,
        Command::Balancer(args) => server::balancer::run(global, args).await,
        Command::Serve(args) => server::serve::run(global, args).await,
        Command::Put(args) => single_row::put(global, args).await,
        Command::Get(args) => single_row::get(global, args).await,
        Command::Del(args) => single_row::del(global, args).await,
        Command::Incr(args) => atomic_ops::incr(global, args).await,
        Command::Append(args) => atomic_ops::append(global, args).await,
        Command::Expire(args) => atomic_ops::expire(global, args).await,
        Command::Lock(args) => lock::run(global, args).await,
        Command::Txn(once) => txn::run(global, &once).await,
        Command::Range(args) => range::range(global, args).await,
        Command::Count(args) => range::count(global, args).await,
        Command::Snapshot(args) => snapshot::run(global, args).await,
        Command::Watch(args) => watch::run(global, args).await,
        Command::Load(args) => match args.file.to_str().filter(|text| backup::etcd_import::is_address(text)) {
            Some(address) => Box::pin(backup::etcd_import::run(global, address, &args)).await,
            None => load::run(global, args).await,
        },
        Command::Migrate(args) => Box::pin(migrate::run(global, args)).await,
        Command::Backup(args) => backup::run(global, args).await,
        Command::Restore(args) => backup::restore::run(global, args).await,
        Command::Recover(args) => backup::recover::run(global, &args),
        Command::Status(args) => status::run(global, StatusView::All, &args).await,
        Command::Top(args) => top::run(global, &args).await,
        Command::Prompt => prompt::run(global, |cli| Box::pin(run(cli))).await,
        Command::Nodes => status::run(global, StatusView::Nodes, &args::Status::default()).await,
        Command::Shards => status::run(global, StatusView::Shards, &args::Status::default()).await,
        Command::Keyspace(args) => keyspaces::run(global, args).await,
        Command::Secret => access::secret(global),
        Command::Access(args) => access::run(global, args).await,
        Command::Cluster(ClusterCommand::Level(args)) => feature_level::run(global, &args).await,
        Command::Cluster(ClusterCommand::Reads(args)) => read_mode::run(global, &args).await,
        Command::Cluster(ClusterCommand::Leaders(args)) => leaders::run(global, &args).await,
        Command::Cluster(ClusterCommand::ResetClocks) => Box::pin(reset_clocks::run(global)).await,
        Command::Add(args) => admin::add(global, args).await,
        Command::Rm(args) => admin::rm(global, args).await,
        Command::Drain(args) => admin::drain(global, args).await,
        Command::Transfer(args) => admin::transfer(global, args).await,
        Command::Ping(args) => admin::ping(global, &args).await,
        Command::Hashing(args) => hashing::run(global, &args),
        Command::Completion(args) => output::completion(args.shell, args::command()),
        Command::Man(args) => man::run(&args),
    }
}

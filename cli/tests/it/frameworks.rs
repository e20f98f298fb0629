//! Runs job frameworks and other users of Redis against shkv, with their own workers, while a node is killed. `tests/tools` installs them.
//!
//! Each program in `frameworks/` runs in its own directory, and finds the listener in `REDIS_PORT`. Its producer submits a job for each
//! number on its standard input; every third job is delayed by a second. The producer and the workers append lines to the file `journal`:
//! `accepted N` or `refused N` after a submission, `done N` after a job, and `wrong N` after a wrong result.
//!
//! Every accepted job must be done. A job may be done twice: Celery, Dramatiq and Laravel deliver it again if its acknowledgement is late.
//!
//! A failover normally ends before a command times out. On an overloaded machine it may not, and clients get `UNKNOWN` or `TRYAGAIN`. Most
//! frameworks then drop the job that they were moving, or exit. A framework that fails after such an error gets another round,
//! which is reported.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test waits, and panics on errors")]

use crate::binaries::binary;
use crate::external_tools::{installed, report_repetition, tools_dir};
use crate::migrate::Follower;
use crate::migrate::valkey::Valkey;
use shkv_tests::{Cluster, TIMEOUT, is_fully_replicated, signal, wait_for_status, wait_for_within};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A framework and its commands. Their words are separated by spaces, and `URL` is replaced by the listener's URL.
struct Framework {
    name: &'static str,
    /// A file that exists if the framework is installed, either absolute or in the directory of the tools.
    installed: &'static str,
    producer: &'static str,
    worker: Option<&'static str>,
}

const fn python(name: &'static str, producer: &'static str, worker: Option<&'static str>) -> Framework {
    Framework { name, installed: "frameworks/installed", producer, worker }
}

static FRAMEWORKS: [Framework; 10] = [
    python("Celery", "python celery_app.py", Some("python -m celery --app celery_app worker --concurrency 2")),
    python("RQ", "python rq_app.py", Some("rq worker --with-scheduler --url URL")),
    python("Dramatiq", "python dramatiq_app.py", Some("python -m dramatiq dramatiq_app --processes 1 --threads 2")),
    python("Huey", "python huey_app.py", Some("python -m huey.bin.huey_consumer huey_app.huey --workers 2")),
    python("Channels", "python channels_app.py lists", Some("python channels_app.py lists work")),
    python("Channels-pubsub", "python channels_app.py pubsub", Some("python channels_app.py pubsub work")),
    python("Flask-Limiter", "python limiter_app.py", None),
    python("Lock", "python lock_app.py", None),
    Framework {
        name: "Sidekiq",
        installed: "/usr/bin/sidekiq",
        producer: "ruby sidekiq_app.rb",
        worker: Some("sidekiq --require ./sidekiq_app.rb --concurrency 2"),
    },
    Framework {
        name: "Laravel",
        installed: "/usr/share/php/Illuminate/Queue",
        producer: "php laravel_app.php",
        worker: Some("php laravel_app.php work"),
    },
];

/// Maximum number of rounds of a framework.
const ROUNDS_MAX: usize = 3;
/// Parts of the errors that the balancer returns when a command times out.
const TIMEOUT_ERRORS: [&str; 2] = ["it may have been executed", "it was not executed"];
/// Number of jobs that must be done before the stream of jobs starts. They show that the workers are ready.
const FIRST_JOBS: usize = 3;
/// Number of jobs that each framework submits before the node is killed.
const JOBS_BEFORE_KILL: usize = 10;
/// Number of jobs that each framework must accept after the node is killed.
const JOBS_AFTER_KILL: usize = 20;
/// Timeout of each phase of a round. Twenty interpreters start at once.
const PHASE_TIMEOUT: Duration = TIMEOUT.saturating_mul(2);

/// A program and its child processes, which are killed when this value is dropped.
struct Program(Child);

impl Drop for Program {
    fn drop(&mut self) {
        // Fails if all have exited.
        let _ = Command::new("kill").args(["-KILL", "--", &format!("-{}", self.0.id())]).stderr(Stdio::null()).status();
        let _ = self.0.wait();
    }
}

/// A running framework.
struct Run {
    framework: &'static Framework,
    folder: PathBuf,
    producer: Program,
    worker: Option<Program>,
    submitted: usize,
    submitted_before_kill: usize,
    failure: Option<String>,
}

impl Run {
    fn start(framework: &'static Framework, tools: &Path, parent: &Path, port: &str) -> Self {
        let folder = parent.join(framework.name);
        let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/frameworks");
        assert!(Command::new("cp").arg("-r").arg(programs).arg(&folder).status().unwrap().success());
        let path = format!("{}:{}", tools.join("frameworks/bin").display(), std::env::var("PATH").unwrap());
        let start = |line: &str| {
            let log = File::options().create(true).append(true).open(folder.join("log")).unwrap();
            // `timeout` ends the program if this process is killed.
            let mut command = Command::new("timeout");
            command
                .args(["--signal=KILL", "900"])
                .args(line.replace("URL", &format!("redis://127.0.0.1:{port}")).split(' '));
            command.current_dir(&folder).env("PATH", &path).env("REDIS_PORT", port).env("PYTHONUNBUFFERED", "1");
            command.stdin(Stdio::piped()).stdout(log.try_clone().unwrap()).stderr(log);
            Program(command.process_group(0).spawn().unwrap())
        };
        let (producer, worker) = (start(framework.producer), framework.worker.map(start));
        Self { framework, folder, producer, worker, submitted: 0, submitted_before_kill: 0, failure: None }
    }

    fn read(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.folder.join(name)).unwrap_or_default()).into_owned()
    }

    /// Returns the job numbers of the journal's lines that start with `event`.
    fn jobs(&self, event: &str) -> Vec<usize> {
        let number = |line: &str| line.strip_prefix(event)?.strip_suffix('\n')?.trim().parse().ok();
        self.read("journal").split_inclusive('\n').filter_map(number).collect()
    }

    fn undone(&self) -> Vec<usize> {
        let (accepted, done) = (self.jobs("accepted"), self.jobs("done"));
        accepted.into_iter().filter(|job| !done.contains(job)).collect()
    }

    fn answered(&self) -> usize {
        self.jobs("accepted").len() + self.jobs("refused").len()
    }

    /// Submits a job, unless the producer is behind.
    fn submit(&mut self) {
        if self.submitted < self.answered() + FIRST_JOBS {
            // If the producer has exited, `run_phase` reports it.
            let _ = self.producer.0.stdin.as_ref().unwrap().write_all(format!("{}\n", self.submitted).as_bytes());
            self.submitted += 1;
        }
    }

    fn has_crashed(&mut self) -> bool {
        self.producer.0.try_wait().unwrap().is_some_and(|status| !status.success())
            || self.worker.as_mut().is_some_and(|worker| worker.0.try_wait().unwrap().is_some())
    }
}

/// Calls `step` for each framework at intervals, until it returns true for all that have not failed.
async fn run_phase(runs: &mut [Run], phase: &str, mut step: impl FnMut(&mut Run) -> bool) {
    let started = Instant::now();
    let step_all = async || {
        let mut is_finished = true;
        for run in runs.iter_mut().filter(|run| run.failure.is_none()) {
            if run.has_crashed() {
                run.failure = Some(format!("a program has exited {phase}"));
            } else if !step(run) {
                is_finished = false;
                run.failure = (started.elapsed() > PHASE_TIMEOUT).then(|| format!("timeout {phase}"));
            }
        }
        is_finished
    };
    // Each framework has its own timeout, so that all failures are reported together.
    wait_for_within(2 * PHASE_TIMEOUT, phase, step_all, |is_finished| *is_finished).await;
    println!("waited {:.1?} {phase}", started.elapsed());
}

/// Runs frameworks against a new cluster. Returns the frameworks that need another round.
async fn round(frameworks: &[&'static Framework], tools: &Path, is_last: bool) -> Vec<&'static Framework> {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--spawn", "process", "--shards", "3", "--redis", "127.0.0.1:0"];
    let cluster = Cluster::start(binary(), &folder.path().join("shkv"), &flags);
    let client = cluster.client().await;
    wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    let port = cluster.ready()["redis"].as_str().unwrap().rsplit_once(':').unwrap().1;
    let mut runs: Vec<Run> =
        frameworks.iter().map(|framework| Run::start(framework, tools, folder.path(), port)).collect();

    runs.iter_mut().for_each(|run| (0..FIRST_JOBS).for_each(|_| run.submit()));
    run_phase(&mut runs, "at the start", |run| run.answered() == FIRST_JOBS && run.undone().is_empty()).await;
    run_phase(&mut runs, "before the kill", |run| {
        run.submit();
        run.answered() >= JOBS_BEFORE_KILL
    })
    .await;

    // Kill the node that leads the most shards, while jobs are in flight.
    let status = wait_for_status(&client, |status| status.nodes.iter().all(|(_, node)| node.is_ok())).await;
    let nodes = status.nodes.iter().filter_map(|(_, node)| node.as_ref().ok());
    let leader = nodes.max_by_key(|node| node.replicas.iter().filter(|replica| replica.leads).count()).unwrap();
    runs.iter_mut().for_each(Run::submit);
    signal(leader.process, "KILL");
    runs.iter_mut().for_each(|run| run.submitted_before_kill = run.submitted);
    run_phase(&mut runs, "after the kill", |run| {
        let accepted = run.jobs("accepted").into_iter().filter(|&job| job >= run.submitted_before_kill).count();
        accepted >= JOBS_AFTER_KILL || {
            run.submit();
            false
        }
    })
    .await;

    // At the end of its input, a producer checks the results that the framework has stored, and exits.
    run_phase(&mut runs, "at the end", |run| {
        drop(run.producer.0.stdin.take());
        run.producer.0.try_wait().unwrap().is_some_and(|status| status.success()) && run.undone().is_empty()
    })
    .await;
    judge(&runs, is_last)
}

/// Prints the results of a round, and returns the frameworks that need another one.
fn judge(runs: &[Run], is_last: bool) -> Vec<&'static Framework> {
    let (mut again, mut failures) = (Vec::new(), Vec::new());
    for run in runs {
        let (name, done, wrong, log) = (run.framework.name, run.jobs("done"), run.jobs("wrong"), run.read("log"));
        let (accepted, refused) = (run.jobs("accepted").len(), run.jobs("refused").len());
        let repeated = done.len() - BTreeSet::from_iter(&done).len();
        println!("{name}: {accepted} jobs accepted, {refused} refused, {repeated} repeated");
        let timeout = log.lines().find(|line| TIMEOUT_ERRORS.iter().any(|text| line.contains(text)));
        let failure = match &run.failure {
            _ if !wrong.is_empty() => format!("wrong results of the jobs {wrong:?}"),
            Some(failure) if !is_last && let Some(error) = timeout => {
                report_repetition(name, &format!("{failure}, because of: {error}"));
                again.push(run.framework);
                continue;
            }
            Some(failure) => format!("{failure}; undone jobs: {:?}", run.undone()),
            None if refused > 0 && timeout.is_none() => "jobs were refused although no command has timed out".into(),
            None => continue,
        };
        failures
            .push(format!("{name}: {failure}\n{}", &log[log.floor_char_boundary(log.len().saturating_sub(4_000))..]));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    again
}

#[tokio::test]
#[ignore = "step frameworks: needs tools"]
async fn accepted_jobs_survive_a_killed_node() {
    for framework in &FRAMEWORKS {
        installed(framework.installed);
    }
    let tools = tools_dir();
    let mut remaining: Vec<_> = FRAMEWORKS.iter().collect();
    for number in 1..=ROUNDS_MAX {
        if !remaining.is_empty() {
            remaining = round(&remaining, &tools, number == ROUNDS_MAX).await;
        }
    }
}

#[tokio::test]
#[ignore = "step frameworks: needs tools"]
async fn accepted_jobs_survive_a_migration() {
    let sidekiq = FRAMEWORKS.iter().find(|framework| framework.name == "Sidekiq").unwrap();
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let old = Valkey::start("");
    let mut before = [Run::start(sidekiq, &tools_dir(), folders[0].path(), &old.port.to_string())];
    let (_data, cluster) = crate::backup::start(&["--nodes", "1", "--redis", "127.0.0.1:0"]);
    let follower = Follower::start(&cluster, &format!("migrate from {} --follow", old.url));
    run_phase(&mut before, "while the copy follows", |run| {
        run.submit();
        run.jobs("done").len() >= JOBS_BEFORE_KILL
    })
    .await;
    drop(follower);

    // As in the manual, the worker stops first, and the producer continues into the pause.
    let mut worker = before[0].worker.take().unwrap();
    signal(worker.0.id(), "TERM");
    run_phase(&mut before, "while the worker stops", |run| {
        run.submit();
        worker.0.try_wait().unwrap().is_some() && run.undone().len() >= FIRST_JOBS
    })
    .await;
    let cut_over = Follower::spawn(&cluster, &format!("migrate from {} --cut-over", old.url));
    run_phase(&mut before, "during the cut-over", |run| {
        run.submit();
        cut_over.output().contains("Switch the clients")
    })
    .await;
    cut_over.terminate();
    judge(&before, true);

    let port = cluster.ready()["redis"].as_str().unwrap().rsplit_once(':').unwrap().1;
    let mut after = [Run::start(sidekiq, &tools_dir(), folders[1].path(), port)];
    let has_done_the_rest =
        |run: &mut Run| BTreeSet::from_iter(before[0].undone()).is_subset(&run.jobs("done").into_iter().collect());
    run_phase(&mut after, "after the cut-over", has_done_the_rest).await;
    judge(&after, true);
    assert!(before[0].jobs("done").iter().all(|job| !after[0].jobs("done").contains(job)), "a finished job is back");
}

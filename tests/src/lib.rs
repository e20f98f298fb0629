//! Shared parts of the tests: clusters and servers as real processes, simulated clusters, fault injection, and checkers of histories.

#![expect(
    clippy::disallowed_methods,
    clippy::expect_used,
    reason = "tests start processes, wait, and panic on failure"
)]

#[cfg(not(debug_assertions))]
compile_error!("simulated clusters need debug assertions: use `--profile sim` instead of `--release`");

pub mod bucket;
pub mod checkers;
pub mod curl;
pub mod disk;
pub mod frame_filter;
pub mod hostile;
pub mod http;
pub mod load;
pub mod phrases;
pub mod proxy;
pub mod registers;
pub mod sim;
mod system;
mod wait;

pub use system::{IN_TERMINAL, is_alive, resident_bytes, unwritable};
pub use wait::{
    TIMEOUT, wait_for, wait_for_blocking, wait_for_blocking_within, wait_for_within, wait_until, wait_until_blocking,
};

use parking_lot::Mutex;
use serde_json::Value;
use shkv_client::{Client, Error, NodeStatus, StatusDone};
use shkv_net::platform::raise_open_files_max;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use system::is_stopped;

/// Timeout of the start of a process, which may have to recover data or wait for other members.
const START_TIME_MAX: Duration = Duration::from_secs(120);

/// Time that a process gets to stop gracefully at the end of a test.
const STOP_TIME_MAX: Duration = Duration::from_secs(20);

/// A cluster that `shkv up` runs. Stops when dropped.
pub struct Cluster {
    binary: PathBuf,
    data: PathBuf,
    flags: Vec<String>,
    variant: Variant,
    process: Option<Child>,
    stdout: Option<BufReader<ChildStdout>>,
    ready: Value,
}

/// How the process of a [`Cluster`] is started.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Variant {
    Usual,
    ClosedStderr,
    ShortIdleTimes,
    SmallPages,
}

impl Cluster {
    /// Runs `shkv up` on a data directory, and waits until the cluster is ready.
    #[must_use]
    pub fn start(binary: &Path, data: &Path, flags: &[&str]) -> Self {
        Self::start_with(binary, data, flags, Variant::Usual)
    }

    /// Like [`Self::start`], but writes to standard error fail, as they do after a terminal or a `tee` has ended.
    #[must_use]
    pub fn start_with_closed_stderr(binary: &Path, data: &Path, flags: &[&str]) -> Self {
        Self::start_with(binary, data, flags, Variant::ClosedStderr)
    }

    /// Like [`Self::start`], but idle nodes free their disk space after seconds instead of a minute.
    #[must_use]
    pub fn start_with_short_idle_times(binary: &Path, data: &Path, flags: &[&str]) -> Self {
        Self::start_with(binary, data, flags, Variant::ShortIdleTimes)
    }

    /// Like [`Self::start`], but without transparent huge pages. With them, resident memory includes up to 2 MiB
    /// around each byte that is used, and varies by tens of MiB between runs.
    #[must_use]
    pub fn start_with_small_pages(binary: &Path, data: &Path, flags: &[&str]) -> Self {
        Self::start_with(binary, data, flags, Variant::SmallPages)
    }

    fn start_with(binary: &Path, data: &Path, flags: &[&str], variant: Variant) -> Self {
        raise_open_files_max().expect("a process may raise its soft limit"); // all tests share this process
        let flags = flags.iter().map(ToString::to_string).collect();
        let (binary, data) = (binary.to_owned(), data.to_owned());
        let mut cluster = Self { binary, data, flags, variant, process: None, stdout: None, ready: Value::Null };
        cluster.restart();
        cluster
    }

    /// Runs `shkv up` again on the same data, after [`Self::terminate`] or [`Self::kill_all`].
    pub fn restart(&mut self) {
        assert!(self.process.is_none(), "the cluster is still running");
        let mut command = Command::new(&self.binary);
        command.args(["up", "--output", "json", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data"]);
        command.arg(&self.data).args(&self.flags).stdout(Stdio::piped()).stdin(Stdio::null());
        command.envs((self.variant == Variant::ShortIdleTimes).then_some(("SHKV_TEST_SHORT_IDLE", "1")));
        command.envs((self.variant == Variant::SmallPages).then_some(("MIMALLOC_ALLOW_THP", "0")));
        if self.variant != Variant::ClosedStderr {
            command.stderr(captured());
        } else {
            let (_, closed) = std::io::pipe().expect("the system has pipes");
            command.stderr(closed);
        }
        let mut process = command.spawn().expect("the binary starts");
        let (stdout, line) = read_ready_line(&mut process);
        if line.is_empty() {
            let status = process.wait().expect("the process is our child");
            panic!("`shkv up` exited before it was ready: {status}");
        }
        self.ready = serde_json::from_str(&line).expect("the first line is JSON");
        self.process = Some(process);
        self.stdout = Some(stdout);
    }

    /// Returns the JSON object that `up` printed when it was ready.
    #[must_use]
    pub fn ready(&self) -> &Value {
        &self.ready
    }

    /// Returns the address of the balancer.
    #[must_use]
    pub fn addr(&self) -> String {
        self.ready["addr"].as_str().expect("the ready line has `addr`").to_owned()
    }

    /// Returns the address of the HTTP listener.
    #[must_use]
    pub fn http(&self) -> String {
        self.ready["http"].as_str().expect("the ready line has `http`").to_owned()
    }

    /// Connects a client.
    pub async fn client(&self) -> Client {
        connect(&[self.addr()]).await
    }

    /// Returns a command of the binary for this cluster.
    #[must_use]
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.env("SHKV_ADDR", self.addr()).args(args).stdin(Stdio::null());
        command
    }

    /// Returns the process id of `up`.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the cluster is running").id()
    }

    /// Sends SIGTERM and waits for the exit.
    pub fn terminate(&mut self) -> ExitStatus {
        let mut process = self.process.take().expect("the cluster is running");
        signal(process.id(), "TERM");
        let status = wait_for_exit(&mut process);
        let mut rest = String::new();
        self.stdout.take().map(|mut stdout| stdout.read_to_string(&mut rest));
        status
    }

    /// Kills `up` and other processes at the same time, and waits for their exit.
    pub fn kill_all(&mut self, processes: &[u32]) {
        let mut process = self.process.take().expect("the cluster is running");
        let mut all = vec![process.id()];
        all.extend(processes);
        let numbers: Vec<String> = all.iter().map(ToString::to_string).collect();
        Command::new("kill").arg("-KILL").args(&numbers).stderr(captured()).status().expect("`kill` is installed");
        process.wait().expect("the process is our child");
        wait_until_blocking("the killed processes have ended", || !all.iter().any(|process| is_alive(*process)));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            stop_process(&mut process); // its nodes exit with it
        }
    }
}

/// Returns a destination for a child's output, which the test harness then shows only if the test fails. A child that
/// inherits the test's own output bypasses the harness.
#[must_use]
pub fn captured() -> Stdio {
    let (reader, writer) = std::io::pipe().expect("the system has pipes");
    std::thread::spawn(move || {
        for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
            eprintln!("{}", String::from_utf8_lossy(&line));
        }
    });
    writer.into()
}

fn wait_for_exit(process: &mut Child) -> ExitStatus {
    let status = || process.try_wait().expect("the process is our child");
    wait_for_blocking("the process exits", status, Option::is_some).expect("it has exited")
}

/// Stops a process by SIGTERM, or by SIGKILL if that takes too long. Does not panic, so destructors can call it.
pub fn stop_process(process: &mut Child) {
    if matches!(process.try_wait(), Ok(None)) {
        signal(process.id(), "TERM");
        let _ = wait::try_wait_for_blocking(STOP_TIME_MAX, || process.try_wait(), |status| !matches!(status, Ok(None)));
        let _ = process.kill(); // fails if it has exited
        let _ = process.wait();
    }
}

/// Reads the first line of a process's standard output, which it prints when it is ready. Returns the rest of the output and that line.
/// Kills the process and panics after `START_TIME_MAX`.
fn read_ready_line(process: &mut Child) -> (BufReader<ChildStdout>, String) {
    let mut stdout = BufReader::new(process.stdout.take().expect("stdout is piped"));
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut line = String::new();
        stdout.read_line(&mut line).expect("the output is UTF-8");
        let _ = sender.send((stdout, line)); // fails after the timeout
    });
    receiver.recv_timeout(START_TIME_MAX).unwrap_or_else(|_| {
        let _ = process.kill(); // it may have exited just now
        panic!("the process is not ready after {START_TIME_MAX:?}");
    })
}

/// A process that runs a node, a balancer, or both. Stops when dropped.
pub struct Server {
    child: Child,
    _output: BufReader<ChildStdout>,
    ready: Value,
    stderr: Arc<Mutex<String>>,
    reader: Option<JoinHandle<()>>,
}

impl Server {
    /// Starts the process and waits until it is ready.
    #[must_use]
    pub fn start(binary: &Path, args: &[&str]) -> Self {
        Self::try_start(binary, args).expect("the server starts")
    }

    /// Starts the process and waits until it is ready.
    ///
    /// # Errors
    /// Returns the process's standard error if it exits before it is ready.
    pub fn try_start(binary: &Path, args: &[&str]) -> Result<Self, String> {
        Self::try_start_with(binary, args, &[])
    }

    /// Like [`Self::try_start`], with additional environment variables.
    ///
    /// # Errors
    /// Returns the process's standard error if it exits before it is ready.
    pub fn try_start_with(binary: &Path, args: &[&str], environment: &[(&str, &str)]) -> Result<Self, String> {
        raise_open_files_max().expect("a process may raise its soft limit"); // all tests share this process
        let mut command = Command::new(binary);
        command.args(args).args(["--output", "json"]).envs(environment.iter().copied());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the binary starts");
        let mut errors = child.stderr.take().expect("stderr is piped");
        let stderr = Arc::new(Mutex::new(String::new()));
        let collected = stderr.clone();
        let reader = std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(read @ 1..) = errors.read(&mut bytes) {
                let text = String::from_utf8_lossy(&bytes[..read]);
                eprint!("{text}");
                collected.lock().push_str(&text);
            }
        });
        let (stdout, line) = read_ready_line(&mut child);
        if line.is_empty() {
            child.wait().expect("the process is our child");
            reader.join().expect("the reader does not panic");
            return Err(stderr.lock().clone());
        }
        let ready = serde_json::from_str(&line).expect("the first line is JSON");
        Ok(Self { child, _output: stdout, ready, stderr, reader: Some(reader) })
    }

    /// Returns the standard error so far; all of it if the process has exited.
    pub fn stderr(&mut self) -> String {
        if matches!(self.child.try_wait(), Ok(Some(_)))
            && let Some(reader) = self.reader.take()
        {
            reader.join().expect("the reader does not panic");
        }
        self.stderr.lock().clone()
    }

    /// Returns the JSON object that the process printed when it was ready.
    #[must_use]
    pub fn ready(&self) -> &Value {
        &self.ready
    }

    /// Returns the address on which the server listens.
    #[must_use]
    pub fn addr(&self) -> String {
        self.ready["addr"].as_str().expect("the ready line has `addr`").to_owned()
    }

    /// Returns the process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Kills the process and waits for its exit.
    pub fn kill(mut self) {
        self.child.kill().expect("the process is our child");
        self.child.wait().expect("the process is our child");
    }

    /// Returns whether the process has exited.
    #[must_use]
    pub fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits until the process exits.
    pub fn wait(&mut self) -> ExitStatus {
        wait_for_exit(&mut self.child)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        stop_process(&mut self.child);
    }
}

/// Connects a client, and retries until a server responds.
pub async fn connect(addrs: &[String]) -> Client {
    let attempt = async || Client::connect(addrs.to_vec()).await;
    wait_for("a server responds", attempt, Result::is_ok).await.expect("it has responded")
}

/// Waits until the cluster's status satisfies `condition`.
pub async fn wait_for_status(client: &Client, condition: impl Fn(&StatusDone) -> bool) -> StatusDone {
    let read = async || client.status().await;
    let status = wait_for("the status satisfies a condition", read, |status| status.as_ref().is_ok_and(&condition));
    status.await.expect("only a status satisfies it")
}

/// Spreads the leaders, and waits until the nodes lead about the same number of shards. By default one node leads all shards
/// of a keyspace, so that no request of a transaction or a snapshot crosses the network, and a fault hits all leaders or none.
pub async fn spread_leaders(client: &Client) {
    let spread = async || client.leaders(Some(shkv_client::LeaderMode::Spread)).await;
    wait_for("the leaders are to be spread", spread, Result::is_ok).await.expect("only a placement satisfies it");
    wait_for_status(client, |status| {
        let shards = status.map.as_ref().map_or(0, |map| map.shards.len());
        let nodes = status.nodes.iter().filter_map(|(_, node)| node.as_ref().ok());
        let counts: Vec<usize> = nodes.map(|node| node.replicas.iter().filter(|it| it.leads).count()).collect();
        let is_even = counts.iter().all(|count| counts.iter().all(|other| *count <= other + 1));
        is_even && counts.len() == status.nodes.len() && counts.iter().sum::<usize>() == shards
    })
    .await;
}

/// Returns whether every shard has `copies` replicas, all of them voters on running nodes and up to date with their leader.
#[must_use]
pub fn is_fully_replicated(status: &StatusDone, copies: usize) -> bool {
    let Some(map) = &status.map else { return false };
    let nodes: Vec<&NodeStatus> = status.nodes.iter().filter_map(|(_, node)| node.as_ref().ok()).collect();
    map.shards.iter().all(|shard| {
        let status_of = |node| nodes.iter().find(|status: &&&NodeStatus| status.id == node);
        let group =
            nodes.iter().flat_map(|node| &node.replicas).find(|replica| replica.shard == shard.id && replica.leads);
        let Some((leader, group)) = group.and_then(|leader| Some((leader, leader.group.as_ref()?))) else {
            return false;
        };
        shard.replicas.len() == copies
            && shard.voters().count() == copies
            && group.voters.len() == copies
            && group.outgoing.is_empty()
            && group.learners.is_empty()
            && group.matched.iter().all(|(_, index)| *index >= leader.committed)
            && shard.replicas.iter().all(|assigned| {
                let replicas = status_of(assigned.node).map(|node| &node.replicas);
                replicas.is_some_and(|replicas| {
                    replicas.iter().any(|replica| replica.shard == shard.id && replica.replica == assigned.id)
                })
            })
    })
}

/// Sends a signal to a process.
pub fn signal(process: u32, name: &str) {
    let args = [format!("-{name}"), process.to_string()];
    Command::new("kill").args(args).stderr(captured()).status().expect("`kill` is installed");
}

/// Range of the ports that tests use. It is below the ports that the system assigns to outgoing connections, which could otherwise occupy a
/// server's port while the server restarts.
const FIRST_PORT: u32 = 15_000;
const PORT_COUNT: u32 = 15_000;

/// Returns a free port on the loopback interface. Successive calls in one process return different ports.
#[must_use]
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_mul(101); // other test processes start elsewhere in the range
    let drawn = std::iter::repeat_with(|| first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)));
    let mut ports = drawn.take(PORT_COUNT as usize).map(|number| (FIRST_PORT + number % PORT_COUNT) as u16);
    ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).expect("a port is free")
}

/// Returns a loopback address with a free port.
#[must_use]
pub fn free_addr() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// Processes stopped by SIGSTOP. They continue when this is dropped.
#[derive(Debug)]
pub struct Frozen(Vec<u32>);

impl Frozen {
    /// Stops processes, and waits until all of their threads have stopped: a signal takes effect only when a thread is scheduled.
    #[must_use]
    pub fn new(processes: &[u32]) -> Self {
        processes.iter().for_each(|process| signal(*process, "STOP"));
        wait_until_blocking("the processes have stopped", || processes.iter().all(|process| is_stopped(*process)));
        Self(processes.to_vec())
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.0.iter().for_each(|process| signal(*process, "CONT"));
    }
}

/// Returns the status of all nodes, once all of them respond.
pub async fn node_statuses(client: &Client) -> Vec<NodeStatus> {
    wait_for_nodes(client, |_| true).await
}

/// Waits until all nodes respond and satisfy `condition`.
pub async fn wait_for_nodes(client: &Client, condition: impl Fn(&[NodeStatus]) -> bool) -> Vec<NodeStatus> {
    let nodes = |status: &StatusDone| -> Option<Vec<NodeStatus>> {
        status.nodes.iter().map(|(_, node)| node.clone().ok()).collect()
    };
    let status = wait_for_status(client, |status| nodes(status).is_some_and(|nodes| condition(&nodes))).await;
    nodes(&status).expect("all nodes have responded")
}

/// Waits until all replicas of each shard have applied the same entries. Queries each node directly, because a balancer's status may be
/// older than the last writes.
pub async fn wait_until_converged(client: &Client) -> Vec<NodeStatus> {
    let read = async || {
        let mut nodes = Vec::new();
        for node in client.status().await.ok()?.map?.nodes {
            let own = Client::connect([node.addr]).await.ok()?.status().await.ok()?;
            nodes.push(own.nodes.into_iter().next()?.1.ok()?);
        }
        Some(nodes)
    };
    let nodes = wait_for("the replicas converge", read, |nodes| nodes.as_deref().is_some_and(have_converged));
    nodes.await.expect("all nodes have responded")
}

/// Returns whether all replicas of each shard have applied the same entries.
fn have_converged(nodes: &[NodeStatus]) -> bool {
    let mut applied = std::collections::BTreeMap::new();
    nodes
        .iter()
        .flat_map(|node| &node.replicas)
        .all(|replica| replica.applied == *applied.entry(replica.shard).or_insert(replica.applied))
}

/// Returns a name for the outcome of a write.
#[must_use]
pub fn outcome<T>(result: &Result<T, Error>) -> &'static str {
    match result {
        Ok(_) => "done",
        Err(Error::Unknown { .. }) => "unknown",
        Err(_) => "not done",
    }
}

//! The environment of a process: clocks, randomness, blocking threads and the network. In release builds these are the system's own,
//! without overhead. In builds with debug assertions, a process in a simulation gets a deterministic environment from a seed.
//!
//! This module does not depend on nodes, balancers or clients.

#![expect(clippy::disallowed_methods, reason = "performs I/O: other files reach the system through this one")]

pub mod net;
#[cfg(debug_assertions)]
mod net_sim;
pub mod notify;
#[cfg(debug_assertions)]
pub mod sim;
pub mod worker;

use rand::RngExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the random number generator of the process.
#[cfg(not(debug_assertions))]
#[must_use]
pub fn rng() -> rand::rngs::ThreadRng {
    rand::rng()
}

/// Returns the random number generator of the process.
#[cfg(debug_assertions)]
#[must_use]
pub fn rng() -> sim::SimRng {
    sim::SimRng::here()
}

/// Returns a random duration from a quarter of `pause` to twice its length, so that callers that conflicted do not retry simultaneously.
#[must_use]
pub fn jitter(pause: Duration) -> Duration {
    rng().random_range(pause / 4..=pause * 2)
}

/// Returns whether the process runs in a simulation, where it must not start threads.
#[must_use]
pub fn is_simulated() -> bool {
    #[cfg(debug_assertions)]
    let is = sim::here().is_some();
    #[cfg(not(debug_assertions))]
    let is = false;
    is
}

/// Fault for [`has_fault`]: the balancer raises the cluster's feature level although a member is missing.
pub const FAULT_LEVEL_RAISED_EARLY: u64 = 1_000;

/// Fault for [`has_fault`]: the balancer removes the source shards of a reshard before the targets have taken over.
pub const FAULT_SOURCES_REMOVED_EARLY: u64 = 1_001;

/// Fault for [`has_fault`]: the balancer applies a Redis transaction without checking that its rows are unchanged.
pub const FAULT_EXEC_WITHOUT_CHECK: u64 = 1_002;

/// Fault for [`has_fault`]: scripts of Redis clients do not queue for the keys that they have not declared.
pub const FAULT_UNDECLARED_KEYS_NOT_HELD: u64 = 1_003;

/// Fault for [`has_fault`]: the balancer writes keys that another one has claimed for a Redis command.
pub const FAULT_CLAIMS_IGNORED: u64 = 1_004;

/// Fault for [`has_fault`]: replies to a Redis client do not wait for the invalidations of earlier writes.
pub const FAULT_REPLIES_OVERTAKE: u64 = 1_070;

/// Fault for [`has_fault`]: the revision that those replies wait for lacks transactions that are not finished.
pub const FAULT_REVISION_IGNORES_LOCKS: u64 = 1_071;

/// Redis writes do not wait for the flush of a client that has disconnected.
pub const FAULT_FLUSH_OVERTAKEN: u64 = 1_112;

/// A shared round of Redis commands omits the conditions of one of them.
pub const FAULT_SHARED_CONDITION_IGNORED: u64 = 1_115;

/// A Redis pop ends with an unknown outcome although its client still waits.
pub const FAULT_OUTCOME_NOT_AWAITED: u64 = 1_116;

/// Fault for [`has_fault`]: the balancer starts all work at once.
pub const FAULT_WINDOWS_UNBOUNDED: u64 = 1_113;

/// Fault for [`has_fault`]: Redis writes time out although their shard finishes earlier ones.
pub const FAULT_SLOW_IS_DEAD: u64 = 1_114;

/// Fault for [`has_fault`]: the oldest incomplete request waits for the memory that the other incomplete ones hold.
pub const FAULT_NO_OVERDRAFT: u64 = 1_140;

/// Fault for [`has_fault`]: the memory of an incomplete request is not returned when its client vanishes.
pub const FAULT_CHARGE_KEPT: u64 = 1_141;

/// Fault for [`has_fault`]: the balancer deletes the pages of one Redis collection at a time.
pub const FAULT_TREES_SWEPT_SINGLY: u64 = 1_047;

/// Fault for [`has_fault`]: a tree that the balancer writes in several batches has no marker.
pub const FAULT_LARGE_TREE_UNMARKED: u64 = 1_370;

/// Fault for [`has_fault`]: the balancer drops a keyspace without closing its shards.
pub const FAULT_DROP_NOT_CLOSED: u64 = 1_005;

/// Fault for [`has_fault`]: the balancer starts a job in a keyspace that has another one.
pub const FAULT_JOBS_OVERLAP: u64 = 1_130;

/// Fault for [`has_fault`]: the balancer releases the claim of a restore without fencing its requests.
pub const FAULT_RELEASE_NOT_FENCED: u64 = 1_131;

/// Fault for [`has_fault`]: the balancer takes a copy for complete if it lacks few log entries, however old they are.
pub const FAULT_LAG_IN_ENTRIES: u64 = 1_010;

/// Fault for [`has_fault`]: the balancer ignores what nodes report about their links.
pub const FAULT_LINKS_IGNORED: u64 = 1_011;

/// Fault for [`has_fault`]: the balancer claims to be ready although it cannot reach leaders.
pub const FAULT_READY_WHILE_CUT_OFF: u64 = 1_012;

/// Fault for [`has_fault`]: an etcd watch reports progress before the events up to that revision.
pub const FAULT_ETCD_PROGRESS_EARLY: u64 = 1_020;

/// Returns whether a simulation has injected this fault into the process, to test that its checks detect it.
#[must_use]
pub fn has_fault(_bug: u64) -> bool {
    #[cfg(debug_assertions)]
    let is = sim::here().is_some_and(|host| host.bug == _bug);
    #[cfg(not(debug_assertions))]
    let is = false;
    is
}

/// Iterates over the directories of a controller's groups in the text of `/proc/self/cgroup`, and over their ancestors. In a container,
/// the process's own group is the root of the mount.
pub fn control_groups(mount: &Path, groups: &str, controller: &str) -> impl Iterator<Item = PathBuf> {
    let directories = groups.lines().filter_map(move |line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let has_controller = controllers.is_empty() || controllers.split(',').any(|name| name == controller);
        // Some kernels list `cpuacct,cpu` for the directory `cpu,cpuacct`.
        let mut sorted: Vec<&str> = controllers.split(',').collect();
        sorted.sort_unstable();
        let name = if mount.join(controllers).exists() { controllers } else { &sorted.join(",") };
        has_controller.then(|| mount.join(name).join(path.trim_start_matches('/')))
    });
    directories.flat_map(move |directory| {
        directory.ancestors().take_while(|ancestor| ancestor.starts_with(mount)).map(Path::to_owned).collect::<Vec<_>>()
    })
}

/// Returns the time since 1970.
#[must_use]
pub fn unix_time() -> Duration {
    #[cfg(debug_assertions)]
    if let Some(host) = sim::here() {
        return host.unix_time();
    }
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the time since the system started, including time in which it was suspended. Leases need this clock: a clock that stops during
/// suspension, like [`std::time::Instant`] on Linux, would show a lease as valid after other members consider it expired.
#[must_use]
pub fn boot_time() -> Duration {
    #[cfg(debug_assertions)]
    if let Some(host) = sim::here() {
        return host.running_time();
    }
    system_boot_time()
}

#[cfg(unix)]
fn system_boot_time() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = rustix::time::ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = rustix::time::ClockId::Monotonic; // on macOS, it continues during sleep
    let time = rustix::time::clock_gettime(clock);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Counts from the first call. On Windows, `Instant` continues during sleep.
#[cfg(windows)]
fn system_boot_time() -> Duration {
    static START: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    START.elapsed()
}

/// Returns the process id and the CPU time of the process in microseconds; zeros in a simulation, whose processes share one real process.
#[cfg(unix)]
#[must_use]
pub fn process() -> (u32, u64) {
    if is_simulated() {
        return (0, 0);
    }
    let spent = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    (std::process::id(), spent.tv_sec as u64 * 1_000_000 + spent.tv_nsec as u64 / 1_000)
}

/// Returns the CPU time of the current thread in microseconds; 0 in a simulation, whose processes share one thread.
#[cfg(unix)]
#[must_use]
pub fn thread_us() -> u64 {
    if is_simulated() {
        return 0;
    }
    let spent = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    spent.tv_sec as u64 * 1_000_000 + spent.tv_nsec as u64 / 1_000
}

/// Number of log lines of this process that were dropped, because the log's consumer was too slow or a write failed. It is exported as a
/// metric, because the log itself may not show the loss.
pub static LOG_LINES_DROPPED: AtomicU64 = AtomicU64::new(0);

/// Returns the maximum number of open file descriptors of this process, including connections.
#[must_use]
pub fn open_files_max() -> usize {
    #[cfg(unix)]
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(windows)]
    let limit = None::<u64>;
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Raises [`open_files_max`] as far as the system allows. A process usually starts with 1,024 on Linux and 256 on macOS.
///
/// # Errors
/// The operating system's.
#[cfg(unix)]
pub fn raise_open_files_max() -> std::io::Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    /// macOS reports no hard limit, but may refuse more than this.
    const OPEN_MAX: u64 = 10_240;
    let limit = getrlimit(Resource::Nofile);
    let current = limit.current.map(|current| current.max(limit.maximum.unwrap_or(OPEN_MAX)));
    Ok(setrlimit(Resource::Nofile, Rlimit { current, ..limit })?)
}

/// Runs a blocking function on a thread for blocking work; in a simulation, on the current thread.
///
/// # Errors
/// If the function panics, or the runtime shuts down before it starts.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, tokio::task::JoinError> {
    if is_simulated() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await
}

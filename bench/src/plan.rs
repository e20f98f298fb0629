//! The parameters of a benchmark run: clients, operations and durations.

use crate::values::Values;
use crate::workload::Workload;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::time::Duration;

/// Maximum number of attempts to write a key while the keys are loaded.
pub const LOAD_TRIES_MAX: u32 = 20;
/// Length of a key in bytes.
pub const KEY_BYTES: usize = 24;

/// Seed of this run's random number generators.
static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));

/// Returns the random number generator of a task. The seed is different in each run: otherwise all runs would read the same keys, which
/// would then be cached.
pub fn rng_of(task: u64) -> SmallRng {
    SmallRng::seed_from_u64(SEED.wrapping_add(task))
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of groups of tasks.
    pub conns: u32,
    /// Number of shkv clients that the groups share. Each has its own connection to every node.
    pub clients: u32,
    /// Number of clients for a Redis peer.
    pub peer_clients: u32,
    /// Requests in flight in each group.
    pub depth: u32,
    /// The operations.
    pub workload: Workload,
    /// Operations per second of all groups together. Without it, each task starts an operation when its last one has ended.
    pub rate: Option<f64>,
    /// The values that are written.
    pub values: Values,
    /// Whether the keys that reads need are written first.
    pub load: bool,
    /// Duration of the warm-up.
    pub warmup: Duration,
    /// Duration of the measurement.
    pub duration: Duration,
}

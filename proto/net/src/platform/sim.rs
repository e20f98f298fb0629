//! Simulated environment: hosts that each have a clock, a random number generator and an address in a simulated network, all on a single
//! thread. The simulator enters a host before it runs the host's tasks; their code finds the host through [`here`], and is otherwise
//! unaware of the simulation.

pub use super::net_sim::{ConnectionLoss, Link, Net, NetStats};

use crate::agreed_time::OriginBounds;
use crate::direct::OwnNodes;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng, TryRng};
use shkv_proto::feature::SIMULATED_LEVEL;
use std::any::Any;
use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Maximum number of lines in a trace.
const LINES_MAX: usize = 400_000;

thread_local! {
    static HERE: RefCell<Option<Arc<Host>>> = const { RefCell::new(None) };
}

/// Simulated process.
#[derive(Debug)]
pub struct Host {
    /// Its address.
    pub ip: IpAddr,
    /// The network that it is connected to.
    pub net: Arc<Net>,
    /// Records its events.
    pub trace: Arc<Trace>,
    /// Injected fault, see [`has_fault`](super::has_fault); 0 for none.
    pub bug: u64,
    /// Feature level of the release that it simulates; 0 for the level of this build.
    pub level: u32,
    /// Additional latency of its disk, in milliseconds.
    pub disk_delay_ms: AtomicU64,
    /// Time of each read of rows that are not in a memtable, in milliseconds, as on a cold disk; 0 for a usual disk.
    pub cold_read_ms: AtomicU64,
    /// Whether writes to its log do not end.
    pub log_stalls: AtomicBool,
    /// Whether some of its reads are delayed by a second or so, although the disk is not slow.
    pub delays_reads: AtomicBool,
    /// Whether it has lost the change buffer of its shards, as after a restart.
    pub history_lost: AtomicBool,
    /// Whether its node reports idle processors. Otherwise it reports none, and leaders stay spread.
    pub reports_capacity: AtomicBool,
    /// How its node lays out rows.
    pub storage: Mutex<Storage>,
    /// Crash point at which the process ends, a number defined by the simulated code; 0 for none.
    pub crash_at: AtomicU64,
    /// Rate in parts per million by which a time daemon speeds up its monotonic clock. The time of day stays right.
    pub slew_ppm: AtomicI64,
    /// The milliseconds by which the time of day was set forward, or back if negative. Monotonic clocks are unaffected.
    pub clock_jump_ms: AtomicI64,
    /// Its `Member`, whose module depends on this one.
    pub(crate) member: OnceLock<Box<dyn Any + Send + Sync>>,
    pub(crate) own_nodes: OwnNodes,
    pub(crate) round_trips_us: [AtomicU64; 2],
    pub(crate) origin_bounds: OriginBounds,
    crashed_at: AtomicU64,
    reports: Mutex<Vec<[u64; 6]>>,
    seed: u64,
    rng: Mutex<SmallRng>,
    /// Wall-clock time at which its runtime started.
    unix_began: Duration,
    began: Mutex<Option<tokio::time::Instant>>,
}

/// The sizes and the policy with which a simulated node stores its rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Storage {
    /// Tiny blocks and arbitrary choices, so that a few rows take every path.
    Arbitrary,
    /// Tiny blocks, and the policy of a real node.
    SmallBlocks,
    /// As in a real node.
    Usual,
}

impl Host {
    /// Creates a simulated process. A `level` other than 0 makes it act as an older release. `seed` must differ after each restart.
    #[must_use]
    pub fn new(ip: IpAddr, net: Arc<Net>, seed: u64, unix_began: Duration, bug: u64, level: u32) -> Arc<Self> {
        let trace = net.trace().clone();
        let rng = Mutex::new(SmallRng::seed_from_u64(seed));
        Arc::new(Self {
            ip,
            net,
            trace,
            bug,
            level,
            disk_delay_ms: AtomicU64::new(0),
            cold_read_ms: AtomicU64::new(0),
            log_stalls: AtomicBool::new(false),
            delays_reads: AtomicBool::new(true),
            history_lost: AtomicBool::new(false),
            reports_capacity: AtomicBool::new(false),
            storage: Mutex::new(Storage::Arbitrary),
            crash_at: AtomicU64::new(0),
            slew_ppm: AtomicI64::new(0),
            clock_jump_ms: AtomicI64::new(0),
            member: OnceLock::new(),
            own_nodes: OwnNodes::default(),
            round_trips_us: Default::default(),
            origin_bounds: OriginBounds::unlimited(),
            crashed_at: AtomicU64::new(0),
            reports: Mutex::default(),
            seed,
            rng,
            unix_began,
            began: Mutex::new(None),
        })
    }

    /// Makes this the current host, until the returned guard is dropped.
    #[must_use]
    pub fn enter(self: &Arc<Self>) -> Entered {
        SIMULATED_LEVEL.set(self.level);
        Entered(HERE.with(|here| here.replace(Some(self.clone()))))
    }

    pub(super) fn unix_time(&self) -> Duration {
        let rate_ppm = 1_000_000 + self.slew_ppm.load(Ordering::Relaxed);
        let time = self.unix_began + self.running_time() * 1_000_000 / rate_ppm as u32;
        let jump_ms = self.clock_jump_ms.load(Ordering::Relaxed);
        let jump = Duration::from_millis(jump_ms.unsigned_abs());
        if jump_ms < 0 { time - jump } else { time + jump }
    }

    /// Returns the time since the first call. It also passes while the process is frozen.
    #[expect(clippy::disallowed_methods, reason = "reads the clock: that of the simulated runtime")]
    pub(super) fn running_time(&self) -> Duration {
        let now = tokio::time::Instant::now();
        let began = *self.began.lock().get_or_insert(now);
        now.saturating_duration_since(began)
    }

    /// Returns a random number of this host.
    #[must_use]
    pub fn draw(&self) -> u64 {
        self.rng.lock().next_u64()
    }

    /// Sends a message to the simulator. Its meaning is defined by the simulated code and the simulator.
    pub fn report(&self, words: [u64; 6]) {
        self.reports.lock().push(words);
    }

    /// Returns the messages since the last call.
    #[must_use]
    pub fn take_reports(&self) -> Vec<[u64; 6]> {
        std::mem::take(&mut *self.reports.lock())
    }

    /// Marks a crash point in the simulated code, and returns whether the process crashes there. After a crash its messages are lost, and
    /// the simulator removes the process at the end of the simulated millisecond.
    pub fn crashes_at(&self, point: u64) -> bool {
        let ends = point != 0 && self.crash_at.load(Ordering::Relaxed) == point;
        if ends {
            self.crash_at.store(0, Ordering::Relaxed);
            self.crashed_at.store(point, Ordering::Relaxed);
            self.net.down(self.ip, ConnectionLoss::Silence);
        }
        ends
    }

    /// Returns the crash point at which the process has crashed; 0 if it has not.
    #[must_use]
    pub fn crashed_at(&self) -> u64 {
        self.crashed_at.load(Ordering::Relaxed)
    }

    /// Returns the milliseconds since the simulation started. Unlike the hosts' clocks, this time is the same for all hosts.
    #[must_use]
    pub fn elapsed_ms(&self) -> u64 {
        self.trace.0.lock().now_ms
    }

    /// Returns a random disk latency, below `normal_ms` unless the disk is slow.
    #[must_use]
    pub fn disk_pause(&self, normal_ms: u64) -> Duration {
        let slow = self.disk_delay_ms.load(Ordering::Relaxed);
        Duration::from_millis(self.draw_below(normal_ms + slow))
    }

    /// Returns whether the disk is slower than usual.
    #[must_use]
    pub fn has_slow_disk(&self) -> bool {
        self.disk_delay_ms.load(Ordering::Relaxed) > 0
    }

    /// Returns a random number that depends only on the host and on `words`.
    #[must_use]
    pub fn seeded_draw(&self, words: &[u64]) -> u64 {
        let mix = |hash: u64, word: &u64| (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31);
        words.iter().fold(self.seed, mix).wrapping_mul(0xd6e8_feb8_6659_fd93) >> 33
    }

    /// Returns a random number below `end`.
    #[must_use]
    pub fn draw_below(&self, end: u64) -> u64 {
        self.rng.lock().random_range(0..end.max(1))
    }
}

/// Returns the current host, if the code runs in a simulation.
#[must_use]
pub fn here() -> Option<Arc<Host>> {
    HERE.with(|here| here.borrow().clone())
}

/// Guard returned by [`Host::enter`].
#[derive(Debug)]
pub struct Entered(Option<Arc<Host>>);

impl Drop for Entered {
    fn drop(&mut self) {
        SIMULATED_LEVEL.set(self.0.as_ref().map_or(0, |host| host.level));
        HERE.with(|here| *here.borrow_mut() = self.0.take());
    }
}

/// Random number generator: the host's own in a simulation, otherwise the system's.
#[derive(Clone, Debug)]
pub struct SimRng(Option<Arc<Host>>);

impl SimRng {
    pub(super) fn here() -> Self {
        Self(here())
    }

    #[expect(clippy::disallowed_methods, reason = "performs I/O: draws from the system's random number generator")]
    fn with<T>(&self, draw: impl FnOnce(&mut dyn Rng) -> T) -> T {
        match &self.0 {
            Some(host) => draw(&mut *host.rng.lock()),
            None => draw(&mut rand::rng()),
        }
    }
}

impl TryRng for SimRng {
    type Error = !;

    fn try_next_u32(&mut self) -> Result<u32, !> {
        Ok(self.with(|rng| rng.next_u32()))
    }

    fn try_next_u64(&mut self) -> Result<u64, !> {
        Ok(self.with(|rng| rng.next_u64()))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), !> {
        self.with(|rng| rng.fill_bytes(bytes));
        Ok(())
    }
}

/// Record of a simulation: a hash over all events in order and, optionally, their descriptions.
#[derive(Debug)]
pub struct Trace(Mutex<Traced>);

#[derive(Debug)]
struct Traced {
    hash: u64,
    events: u64,
    now_ms: u64,
    lines: Option<Vec<String>>,
}

impl Trace {
    /// Creates an empty trace. With `lines` it also keeps descriptions.
    #[must_use]
    pub fn new(lines: bool) -> Arc<Self> {
        let lines = lines.then(Vec::new);
        Arc::new(Self(Mutex::new(Traced { hash: 0, events: 0, now_ms: 0, lines })))
    }

    /// Sets the current time.
    pub fn at(&self, now_ms: u64) {
        self.0.lock().now_ms = now_ms;
    }

    /// Records an event: `words` are hashed, `text` returns the description.
    pub fn note(&self, words: &[u64], text: impl FnOnce() -> String) {
        let mut traced = self.0.lock();
        let traced = &mut *traced;
        traced.events += 1;
        let mut hash = traced.hash ^ traced.now_ms;
        for word in words {
            hash = (hash.rotate_left(23) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        traced.hash = hash;
        if let Some(lines) = &mut traced.lines
            && lines.len() < LINES_MAX
        {
            lines.push(format!("{:>8} ms  {}", traced.now_ms, text()));
        }
    }

    /// Returns the hash and the number of events.
    #[must_use]
    pub fn sum(&self) -> (u64, u64) {
        let traced = self.0.lock();
        (traced.hash, traced.events)
    }

    /// Returns the descriptions, if they are kept.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        self.0.lock().lines.clone().unwrap_or_default()
    }
}

//! Simulated hosts and time. Each host runs one process on a paused single-threaded tokio runtime, and [`Simulator::step`]
//! runs them in sequence for one simulated millisecond. A frozen host is skipped. A host whose clock is fast or slow occasionally runs for
//! a millisecond more or less.

use super::expiry_workload::CLOCK_SKEW_MS_MAX;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use shkv_net::member::{self, Limits, Scale};
use shkv_net::memory::BUDGET_BYTES_USUAL;
use shkv_net::platform::sim::{ConnectionLoss, Host, Link, Net, Storage, Trace};
use shkv_net::task::boxed;
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::time::Instant;

/// Time of day at which a simulation starts, in seconds since 1970.
const UNIX_START_SECS: u64 = 1_790_000_000;
/// Largest clock drift, in parts per million.
const DRIFT_PPM_MAX: i64 = 2_000;
/// Largest rate at which chrony corrects a clock, in parts per million: a twelfth.
const SLEW_PPM_MAX: i64 = 83_333;
/// The file descriptors of each process.
const OPEN_FILES: usize = 1 << 16;

/// All simulated hosts, their clocks and the network between them.
pub struct Simulator {
    /// The seed of all randomness.
    pub seed: u64,
    /// Random numbers for the simulation itself. Each host has its own.
    pub rng: SmallRng,
    /// Simulated milliseconds since the start.
    pub now_ms: u64,
    /// The simulated network.
    pub net: Arc<Net>,
    /// The event trace.
    pub trace: Arc<Trace>,
    /// The hosts, in the order in which they were added.
    pub hosts: Vec<SimHost>,
    /// A bug that is active in all processes, as a number; 0 for none.
    pub bug: u64,
    /// Whether the clock of a process that starts may be fast or slow by a twelfth, in addition to its drift.
    pub slews_clocks: bool,
    /// Whether nodes report idle processors, so that the controller gathers leaders.
    gathers_leaders: bool,
    /// How the nodes that start from now on store their rows.
    pub storage: Storage,
    /// The steps of the processes that start from now on.
    pub steps: Scale,
    /// Their pools; with `None`, the seed selects them for each process.
    pub pools: Option<Scale>,
    /// The same for their windows.
    pub windows: Option<Scale>,
}

/// A host with its address and, while it runs, its process.
pub struct SimHost {
    /// The host's name.
    pub name: String,
    /// The host's address.
    pub ip: IpAddr,
    /// The feature level of the release that the host's processes imitate; 0 for this build.
    pub level: u32,
    /// Whether the process is frozen.
    pub paused: bool,
    /// Number of processes started on this host so far.
    pub incarnation: u64,
    drift_ppm: i64,
    process: Option<Process>,
}

struct Process {
    context: Arc<Host>,
    runtime: Runtime,
    base: Instant,
    started_ms: u64,
    /// How far the process has run, in milliseconds on its own clock.
    ran_ms: u64,
}

impl Simulator {
    /// Creates a simulation without hosts. `lines` also records the trace as text.
    #[must_use]
    pub fn new(seed: u64, bug: u64, lines: bool) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let trace = Trace::new(lines);
        let usual = Link { delay_ms_min: 1, delay_ms_max: rng.random_range(1..=4) };
        let net = Net::new(rng.random(), usual, trace.clone());
        Self {
            seed,
            rng,
            now_ms: 0,
            net,
            trace,
            hosts: vec![],
            bug,
            slews_clocks: false,
            gathers_leaders: false,
            storage: Storage::Arbitrary,
            steps: Scale::Tiny,
            pools: None,
            windows: None,
        }
    }

    /// Adds a host with the address 10.0.`group`.`number` and returns its index.
    pub fn add(&mut self, name: String, group: u8, number: u8) -> usize {
        let drift_ppm = self.rng.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX);
        let ip = IpAddr::V4(Ipv4Addr::new(10, 0, group, number));
        self.hosts.push(SimHost { name, ip, level: 0, paused: false, incarnation: 0, drift_ppm, process: None });
        self.hosts.len() - 1
    }

    /// Starts a process on a host.
    ///
    /// # Panics
    /// If the host is running a process already.
    pub fn start(&mut self, host: usize, main: impl Future<Output = ()> + Send + 'static) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without threads and sockets always builds");
        let machine = &mut self.hosts[host];
        assert!(machine.process.is_none(), "{} already runs a process", machine.name);
        machine.incarnation += 1;
        machine.paused = false;
        let seed = self.seed ^ (host as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (machine.incarnation << 48);
        // The clocks of nodes are wrong by a different amount after each start. All other clocks start exact.
        let is_node = matches!(machine.ip, IpAddr::V4(ip) if ip.octets()[2] == 0);
        let skew_ms = if is_node { seed.wrapping_mul(0xd6e8_feb8_6659_fd93) >> 33 } else { 0 } % CLOCK_SKEW_MS_MAX;
        let unix_began = Duration::from_secs(UNIX_START_SECS) + Duration::from_millis(self.now_ms + skew_ms);
        let context = Host::new(machine.ip, self.net.clone(), seed, unix_began, self.bug, machine.level);
        context.reports_capacity.store(self.gathers_leaders, Ordering::Relaxed);
        *context.storage.lock() = self.storage;
        if self.slews_clocks {
            let direction = (context.seeded_draw(&[host as u64]) % 3) as i64 - 1;
            context.slew_ppm.store(direction * SLEW_PPM_MAX, Ordering::Relaxed);
        }
        self.net.up(machine.ip);
        self.trace.note(&[20, host as u64, machine.incarnation], || format!("{} starts", machine.name));
        let entered = context.enter();
        let draw = |group| {
            if context.seeded_draw(&[host as u64, group]).is_multiple_of(2) { Scale::Usual } else { Scale::Tiny }
        };
        member::start(Limits {
            memory_bytes: BUDGET_BYTES_USUAL,
            spare_bytes: 0,
            open_files: OPEN_FILES,
            pools: self.pools.unwrap_or_else(|| draw(1)),
            windows: self.windows.unwrap_or_else(|| draw(2)),
            steps: self.steps,
        });
        runtime.spawn(boxed(main));
        let base = runtime.block_on(async { Instant::now() });
        drop(entered);
        machine.process = Some(Process { context, runtime, base, started_ms: self.now_ms, ran_ms: 0 });
    }

    /// Spawns another task in a host's process, if one is running.
    pub fn spawn_on(&mut self, host: usize, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(process) = &self.hosts[host].process {
            let _entered = process.context.enter();
            process.runtime.spawn(boxed(task));
        }
    }

    /// Kills a host's process. `loss` determines what its peers notice.
    pub fn end(&mut self, host: usize, loss: ConnectionLoss) {
        let machine = &mut self.hosts[host];
        let Some(process) = machine.process.take() else { return };
        self.trace.note(&[21, host as u64, loss as u64], || format!("{} ends: {loss:?}", machine.name));
        machine.paused = false;
        self.net.down(machine.ip, loss);
        if loss == ConnectionLoss::Reset {
            self.net.up(machine.ip); // the host still responds and refuses connections
        }
        let Process { context, runtime, .. } = process;
        let _entered = context.enter();
        drop(runtime);
    }

    /// Returns whether a host is running a process.
    #[must_use]
    pub fn is_running(&self, host: usize) -> bool {
        self.hosts[host].process.is_some()
    }

    /// Returns the context of a host's process.
    #[must_use]
    pub fn context(&self, host: usize) -> Option<Arc<Host>> {
        self.hosts[host].process.as_ref().map(|process| process.context.clone())
    }

    /// Lets all nodes report idle processors from now on, so that the controller gathers leaders.
    pub fn gather_leaders(&mut self) {
        self.gathers_leaders = true;
        let processes = self.hosts.iter().filter_map(|machine| machine.process.as_ref());
        processes.for_each(|process| process.context.reports_capacity.store(true, Ordering::Relaxed));
    }

    /// Freezes a process, or resumes it.
    pub fn pause(&mut self, host: usize, paused: bool) {
        let machine = &mut self.hosts[host];
        if machine.paused != paused && machine.process.is_some() {
            machine.paused = paused;
            let word = if paused { "is frozen" } else { "resumes" };
            self.trace.note(&[22, host as u64, u64::from(paused)], || format!("{} {word}", machine.name));
        }
    }

    /// Makes a host a paused virtual machine during the next [`Simulator::step`]. Unlike in a frozen process, its
    /// clocks stand still.
    pub fn skip_next_ms(&mut self, host: usize) {
        if let Some(process) = &mut self.hosts[host].process {
            process.started_ms += 1;
        }
    }

    /// Advances the simulation by one millisecond.
    pub fn step(&mut self) {
        self.now_ms += 1;
        self.trace.at(self.now_ms);
        self.net.advance(self.now_ms);
        for machine in &mut self.hosts {
            if !machine.paused
                && let Some(process) = &mut machine.process
            {
                process.run_to(process.clock_ms(self.now_ms, machine.drift_ppm));
            }
        }
    }

    /// Calls `read` in the context of a host's process. The argument is how far the process lags behind its own clock because it is frozen.
    /// Returns `None` if no process is running.
    pub fn with_process<T>(&self, host: usize, read: impl FnOnce(Duration) -> T) -> Option<T> {
        let machine = &self.hosts[host];
        let process = machine.process.as_ref()?;
        let behind_ms = process.clock_ms(self.now_ms, machine.drift_ppm).saturating_sub(process.ran_ms);
        let _entered = process.context.enter();
        let _inside = process.runtime.enter();
        Some(read(Duration::from_millis(behind_ms)))
    }
}

impl Process {
    /// Returns the time on the process's clock, in milliseconds since it started.
    fn clock_ms(&self, now_ms: u64, drift_ppm: i64) -> u64 {
        let real = (now_ms - self.started_ms) as i64;
        let error_ppm = drift_ppm + self.context.slew_ppm.load(Ordering::Relaxed);
        (real + real * error_ppm / 1_000_000) as u64
    }

    fn run_to(&mut self, due_ms: u64) {
        if due_ms <= self.ran_ms {
            return;
        }
        let behind = due_ms - self.ran_ms;
        let until = self.base + Duration::from_millis(due_ms);
        self.ran_ms = due_ms;
        let _entered = self.context.enter();
        self.runtime.block_on(async {
            if behind > 5 {
                // The process was frozen. Jump ahead without running every timer tick in between.
                tokio::time::advance(Duration::from_millis(behind - 1)).await;
            }
            tokio::time::sleep_until(until).await;
        });
    }
}

impl Drop for Simulator {
    fn drop(&mut self) {
        for host in 0..self.hosts.len() {
            self.end(host, ConnectionLoss::Silence);
        }
    }
}

//! Redis clients at two balancers, and clients of the library, that read and write a row in each of two databases,
//! while these are swapped and resharded.

use super::redis_workload::{REDIS_FROM, Reply, send_pipeline};
use super::workload::connect;
use crate::checkers::linearizability::{Event, Model, Verdict, search};
use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::{Client, ClientConfig, Error, Row};
use shkv_net::platform::{self, net};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::BufReader;

/// First seed with this workload. The range is the second half of the seeds with Redis clients, and includes the combined ones.
pub const SWAPS_FROM: u64 = REDIS_FROM + (1 << 36);
/// Longest pause between two commands of a client. With short pauses, a balancer notices most swaps while they are still pending.
const PAUSE_MS_MAX: u64 = 200;
/// By default, one in this many commands is a swap.
const SWAP_OF: u32 = 5;
/// Longest pause between two reshards.
const RESHARD_PAUSE_MS_MAX: u64 = 8_000;

/// Returns whether a seed has this workload.
#[must_use]
pub fn are_in(seed: u64) -> bool {
    seed >= SWAPS_FROM && super::redis_workload::are_in(seed)
}

/// A command with its result. Values are unique numbers; 0 is an absent row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Op {
    Swap,
    /// Reads the row of database 1 or 2, writes it, or does both atomically. `found` is `None` without a read or a reply.
    Access {
        database: usize,
        found: Option<u64>,
        written: Option<u64>,
    },
}

/// The rows of the two databases.
struct Databases;

impl Model for Databases {
    type Op = Op;
    type State = [u64; 2];

    fn start(&self) -> [u64; 2] {
        [0, 0]
    }

    fn step(&self, state: &[u64; 2], op: &Op) -> Option<[u64; 2]> {
        let Op::Access { database, found, written } = *op else { return Some([state[1], state[0]]) };
        let (mut after, before) = (*state, state[database - 1]);
        after[database - 1] = written.unwrap_or(before);
        found.is_none_or(|found| found == before).then_some(after)
    }
}

/// The clients' shared state and the history of their commands.
#[derive(Default)]
pub struct SwapWorkload {
    history: Mutex<Vec<Event<Op>>>,
    /// Logical time of requests and replies, of all clients.
    clock: AtomicU64,
    stop: AtomicBool,
    workers: AtomicU64,
    /// Replaces [`SWAP_OF`].
    swap_of: Option<u32>,
}

/// Returns a random command that uses the number `id`. The first value of its reply is the row, if the flag is set.
fn random_command(id: u64, swap_of: u32) -> (Op, String, bool) {
    if platform::rng().random_ratio(1, swap_of) {
        return (Op::Swap, "SWAPDB 1 2".into(), false);
    }
    // The commands take different paths: directly to the shard, as a change of one row, and as a batch that may span shards.
    let (text, reads, writes) = match platform::rng().random_range(0..7) {
        0 | 1 => ("GET row".into(), true, false),
        2 => ("MGET row a b c".into(), true, false),
        3 => (format!("SET row {id}"), false, true),
        4 => (format!("GETSET row {id}"), true, true),
        5 if id.is_multiple_of(2) => (format!("SET a 0|SET row {id}"), false, true),
        5 => (format!("MSET row {id} a 0 b 0 c 0"), false, true),
        _ => (format!("MULTI|GETSET row {id}|SET a 0|SET b 0|EXEC"), true, true),
    };
    let database = platform::rng().random_range(1..=2);
    (Op::Access { database, found: None, written: writes.then_some(id) }, format!("SELECT {database}|{text}"), reads)
}

impl SwapWorkload {
    /// Creates a workload in which one in `commands` commands is a swap.
    #[must_use]
    pub fn with_swaps_of(commands: u32) -> Self {
        Self { swap_of: Some(commands), ..Self::default() }
    }

    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Tells the clients to stop after their current command.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Returns the number of clients that are still running.
    #[must_use]
    pub fn running(&self) -> u64 {
        self.workers.load(Ordering::Relaxed)
    }

    /// Returns the number of acknowledged swaps.
    #[must_use]
    pub fn swaps(&self) -> u64 {
        self.history.lock().iter().filter(|event| event.op == Op::Swap && event.until.is_some()).count() as u64
    }

    /// Runs a client of one balancer until [`Self::stop`].
    pub async fn run(self: Arc<Self>, addr: String) {
        self.workers.fetch_add(1, Ordering::Relaxed);
        let mut server = None;
        while !self.stop.load(Ordering::Relaxed) {
            if server.is_none() {
                server = net::connect(&addr).await.ok().map(BufReader::new);
            }
            if let Some(stream) = &mut server
                && !self.run_one(stream).await
            {
                server = None;
            }
            tokio::time::sleep(Duration::from_millis(platform::rng().random_range(0..PAUSE_MS_MAX))).await;
        }
        self.workers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Sends a random command. Returns whether the connection is still usable.
    async fn run_one(&self, server: &mut BufReader<net::TcpStream>) -> bool {
        let from = self.now();
        let (mut op, text, reads) = random_command(from, self.swap_of.unwrap_or(SWAP_OF));
        let until = match send_pipeline(server, &text.split('|').map(str::to_owned).collect::<Vec<_>>()).await {
            Reply::Failed(_) => return true,
            Reply::Unknown => None,
            Reply::Values(values) => {
                if let (Op::Access { found, .. }, true) = (&mut op, reads) {
                    *found = Some(values[0].parse().unwrap_or(0));
                }
                Some(self.now())
            }
        };
        self.history.lock().push(Event { op, from, until });
        until.is_some()
    }

    /// Runs a client of the library until [`Self::stop`].
    pub async fn run_library(self: Arc<Self>, addrs: Vec<String>) {
        self.workers.fetch_add(1, Ordering::Relaxed);
        let config = ClientConfig { through_balancer: platform::rng().random_ratio(1, 3), ..ClientConfig::default() };
        let mut client = None;
        while !self.stop.load(Ordering::Relaxed) {
            match &client {
                None => client = Client::connect_with(addrs.clone(), config.clone()).await.ok(),
                Some(client) => self.call_library(client).await,
            }
            tokio::time::sleep(Duration::from_millis(platform::rng().random_range(0..PAUSE_MS_MAX))).await;
        }
        self.workers.fetch_sub(1, Ordering::Relaxed);
    }

    async fn call_library(&self, client: &Client) {
        let database = platform::rng().random_range(1..=2);
        let Ok(rows) = client.keyspace(&format!("db{database}")).await else { return };
        let from = self.now();
        let number = |row: Option<Row>| row.map_or(0, |row| String::from_utf8_lossy(&row.value).parse().unwrap_or(0));
        let (written, found) = match platform::rng().random_range(0..4) {
            0 | 1 => (None, rows.get("row").await.map(|row| Some(number(row)))),
            2 => (Some(from), rows.put("row", from.to_string()).await.map(|_| None)),
            _ => {
                (Some(from), rows.batch().put("row", from.to_string()).put("a", "0").put("b", "0").await.map(|_| None))
            }
        };
        let (found, until) = match found {
            Ok(found) => (found, Some(self.now())),
            Err(Error::Unknown { .. }) => (None, None),
            Err(_) => return,
        };
        self.history.lock().push(Event { op: Op::Access { database, found, written }, from, until });
    }

    /// Reshards one of the databases from time to time, until [`Self::stop`].
    pub async fn reshard(self: Arc<Self>, addrs: Vec<String>) {
        let client = connect(&addrs).await;
        loop {
            tokio::time::sleep(Duration::from_millis(platform::rng().random_range(0..RESHARD_PAUSE_MS_MAX))).await;
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let shards = platform::rng().random_range(1..=3);
            // Refused before the first write, and during another reshard.
            let _ = client.reshard("db1").shards(shards).ending_history().await;
        }
    }

    /// Checks that the commands are linearizable.
    #[must_use]
    pub fn check(&self) -> Option<String> {
        let history = self.history.lock();
        let is_found = |id| history.iter().any(|it| matches!(it.op, Op::Access { found, .. } if found == Some(id)));
        // A command of unknown outcome that no client has observed can be left out, which keeps the search small.
        let matters = |event: &&Event<Op>| match event.op {
            Op::Access { written, .. } if event.until.is_none() => written.is_some_and(is_found),
            Op::Access { .. } | Op::Swap => true,
        };
        match search(&Databases, &history.iter().filter(matters).cloned().collect::<Vec<_>>()) {
            Verdict::Valid => None,
            Verdict::Invalid(text) | Verdict::Undecided(text) => Some(format!("redis: swapped databases: {text}")),
        }
    }
}

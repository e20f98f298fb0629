//! Redis clients at balancers that fail and restart: transactions and scripts over several shards, counters, and a list and a
//! stream with many consumers.

use super::redis_history::{CounterTxn, QueueHistory, find_anomaly};
use parking_lot::Mutex;
use rand::RngExt;
use shkv_net::platform;
use shkv_net::platform::net::{TcpStream, connect};
use shkv_net::task::boxed;
use shkv_server::redis_collections::Items;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

/// First seed with this workload. The range ends before [`super::backup_workload::BACKUPS_FROM`].
pub const REDIS_FROM: u64 = 5 << 37;
/// Port on which balancers serve Redis clients.
pub const PORT: u16 = 6379;
/// Clients on each host.
const WORKERS: usize = 3;
/// Timeout of a reply. Longer than a command may take.
const REPLY_TIMEOUT: Duration = Duration::from_secs(4);
/// Longest pause between two commands.
const PAUSE_MS_MAX: u64 = 60;
/// Start of each item of a queue.
const ITEM_PREFIX: &str = "item";
/// Digits of an item's number. A few items fill a page, so that the queues are trees.
const ITEM_DIGITS: usize = 1_000;

/// Returns whether a seed has this workload.
#[must_use]
pub fn are_in(seed: u64) -> bool {
    (REDIS_FROM..super::backup_workload::BACKUPS_FROM).contains(&seed)
}

/// The clients' shared state and the history of their commands.
#[derive(Default)]
pub struct RedisWorkload {
    history: Mutex<RedisHistory>,
    /// Logical time of requests and replies, of all clients.
    clock: AtomicU64,
    numbers: AtomicU64,
    stop: AtomicBool,
    workers: AtomicU64,
    /// Number of workers that may still change rows.
    writers: AtomicU64,
}

#[derive(Default)]
struct RedisHistory {
    /// Transactions that increment three counters, and transactions that read these counters.
    counter_txns: Vec<CounterTxn>,
    unknown_counts: u64,
    /// By [`Queue`].
    queues: [QueueHistory; 2],
    /// Increments of a single row: acknowledged, and of unknown outcome.
    sum: (i64, i64),
    violations: Vec<String>,
}

/// What a client does next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// Increments or reads three counters, by MULTI or by a script.
    Count {
        writes: bool,
    },
    /// Increments a single row.
    Add,
    Push(Queue),
    Pop(Queue),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Queue {
    List,
    Stream,
}

impl Step {
    fn random() -> Self {
        let queue = if platform::rng().random() { Queue::List } else { Queue::Stream };
        match platform::rng().random_range(0..13) {
            0..4 => Self::Count { writes: true },
            4 | 5 => Self::Count { writes: false },
            6 => Self::Add,
            7 | 8 => Self::Pop(queue),
            _ => Self::Push(queue),
        }
    }

    /// Returns the commands, of which the last has the result. Arguments are separated by spaces, so scripts have none.
    fn lines(self, id: u64) -> Vec<String> {
        let item = format!("{ITEM_PREFIX}{id:0ITEM_DIGITS$}");
        let text = match (self, id.is_multiple_of(2)) {
            (Self::Count { writes: true }, true) => "MULTI|INCR redis/a|INCR redis/b|HINCRBY redis/h n 1|EXEC".into(),
            (Self::Count { writes: false }, true) => "MULTI|GET redis/a|GET redis/b|HGET redis/h n|EXEC".into(),
            // The scripts declare only one of their keys.
            (Self::Count { writes: true }, false) => {
                "EVAL return{redis.call('INCR',KEYS[1]),redis.call('INCR','redis/b'),redis.call('HINCRBY','redis/h','n',1)} 1 redis/a".into()
            }
            (Self::Count { writes: false }, false) => {
                "EVAL_RO return{redis.call('GET',KEYS[1]),redis.call('GET','redis/b'),redis.call('HGET','redis/h','n')} 1 redis/a".into()
            }
            (Self::Add, _) => "INCR redis/sum".into(),
            (Self::Push(Queue::List), _) => format!("RPUSH redis/list {item}"),
            (Self::Push(Queue::Stream), _) => format!("XADD redis/stream * job {item}"),
            (Self::Pop(Queue::List), true) => "LPOP redis/list".into(),
            (Self::Pop(Queue::List), false) => "BLPOP redis/none redis/list 1".into(),
            (Self::Pop(Queue::Stream), _) => {
                let read = format!("XREADGROUP GROUP workers worker{} COUNT 1 BLOCK 300 STREAMS redis/stream >", id % 3);
                format!("XGROUP CREATE redis/stream workers 0 MKSTREAM|{read}")
            }
        };
        text.split('|').map(str::to_owned).collect()
    }
}

/// Returns the numbers of the items among the values of a reply.
fn items_in(values: &[String]) -> Vec<u64> {
    values.iter().filter_map(|value| value.strip_prefix(ITEM_PREFIX)?.parse().ok()).collect()
}

/// The reply to the last command of a pipeline.
pub(super) enum Reply {
    Values(Vec<String>),
    Unknown,
    /// The command was not executed; the text is the error.
    Failed(String),
}

impl RedisWorkload {
    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed)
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

    /// Returns the number of acknowledged transactions.
    #[must_use]
    pub fn done(&self) -> u64 {
        self.history.lock().counter_txns.len() as u64
    }

    /// Returns the number of items that the list or the stream has delivered, whichever has delivered fewer.
    #[must_use]
    pub fn deliveries(&self) -> u64 {
        self.history.lock().queues.iter().map(|queue| queue.delivered.len() as u64).min().unwrap_or(0)
    }

    /// Runs `WORKERS` clients until [`Self::stop`]. Never returns.
    pub async fn run(self: Arc<Self>, addrs: Vec<String>) {
        for _ in 0..WORKERS {
            self.workers.fetch_add(1, Ordering::Relaxed);
            self.writers.fetch_add(1, Ordering::Relaxed);
            let (workload, addrs) = (self.clone(), addrs.clone());
            tokio::spawn(boxed(async move {
                let mut server = None;
                while !workload.stop.load(Ordering::Relaxed) {
                    let home = &addrs[platform::rng().random_range(0..addrs.len())];
                    if server.is_none() {
                        server = connect(home).await.ok().map(BufReader::new);
                    }
                    if let Some(stream) = &mut server
                        && !workload.run_one(stream).await
                    {
                        server = None;
                    }
                    tokio::time::sleep(Duration::from_millis(platform::rng().random_range(0..PAUSE_MS_MAX))).await;
                }
                if workload.writers.fetch_sub(1, Ordering::Relaxed) == 1 {
                    workload.read_queues(&addrs).await;
                }
                workload.workers.fetch_sub(1, Ordering::Relaxed);
            }));
        }
        std::future::pending::<()>().await;
    }

    /// Sends a random command or transaction. Returns whether the connection is still usable.
    async fn run_one(&self, server: &mut BufReader<TcpStream>) -> bool {
        let (step, id, from) = (Step::random(), self.numbers.fetch_add(1, Ordering::Relaxed), self.now());
        let reply = send_pipeline(server, &step.lines(id)).await;
        let until = self.now();
        let history = &mut *self.history.lock();
        let is_good = !matches!(reply, Reply::Unknown);
        match (step, reply) {
            (_, Reply::Failed(_)) | (Step::Count { writes: false }, Reply::Unknown) => {}
            (Step::Count { writes }, Reply::Values(numbers)) => {
                let numbers: Vec<i64> = numbers.iter().map(|number| number.parse().unwrap_or(0)).collect();
                match numbers[..] {
                    [a, b, c] if a == b && b == c => {
                        history.counter_txns.push(CounterTxn { from, until, number: a, writes });
                    }
                    _ if history.violations.is_empty() => {
                        history
                            .violations
                            .push(format!("redis: a transaction has read different counters: {numbers:?}"));
                    }
                    _ => {} // the first violation is enough
                }
            }
            (Step::Count { writes: true }, Reply::Unknown) => history.unknown_counts += 1,
            (Step::Add, Reply::Values(_)) => history.sum.0 += 1,
            (Step::Add, Reply::Unknown) => history.sum.1 += 1,
            (Step::Push(queue), Reply::Values(_)) => {
                history.queues[queue as usize].pushed.insert(id, (from, until));
            }
            (Step::Push(queue), Reply::Unknown) => drop(history.queues[queue as usize].unknown_pushes.insert(id)),
            (Step::Pop(queue), Reply::Values(values)) => {
                history.queues[queue as usize].delivered.extend(items_in(&values));
            }
            (Step::Pop(queue), Reply::Unknown) => history.queues[queue as usize].unknown_deliveries += 1,
        }
        is_good
    }

    /// Reads the items that the queues have in the end. Retries until that succeeds.
    async fn read_queues(&self, addrs: &[String]) {
        for (queue, line) in [(Queue::List, "LRANGE redis/list 0 -1"), (Queue::Stream, "XRANGE redis/stream - +")] {
            for addr in addrs.iter().cycle() {
                if let Ok(server) = connect(addr).await
                    && let Reply::Values(values) = send_pipeline(&mut BufReader::new(server), &[line.into()]).await
                {
                    self.history.lock().queues[queue as usize].stored = items_in(&values);
                    break;
                }
                tokio::time::sleep(Duration::from_millis(PAUSE_MS_MAX)).await;
            }
        }
    }

    /// Checks the history against the final rows.
    #[must_use]
    pub fn check(&self, rows: &BTreeMap<Vec<u8>, Vec<u8>>) -> Vec<String> {
        let history = &*self.history.lock();
        let mut violations = history.violations.clone();
        violations.extend(find_anomaly(&history.counter_txns));
        let text = |key: &str| {
            rows.get(key.as_bytes()).map_or_else(|| "0".to_owned(), |value| String::from_utf8_lossy(value).into_owned())
        };
        let items = |key: &str| -> Vec<String> {
            let Some(value) = rows.get(key.as_bytes()) else { return vec![] };
            let value = value.clone().into();
            let mut items = Items::of(&value);
            let items = std::iter::from_fn(|| items.item().ok().flatten());
            items.map(|item| String::from_utf8_lossy(item).into_owned()).collect()
        };
        let bounds = |done: i64, unknown: i64, found: &str, what: &str| {
            let is_valid = found.parse().is_ok_and(|found: i64| (done..=done + unknown).contains(&found));
            (!is_valid).then(|| format!("redis: {what}: {done} acknowledged, {unknown} unknown, {found} in the end"))
        };
        let counts = history.counter_txns.iter().filter(|txn| txn.writes).count() as i64;
        let of_hash = items("redis/h").get(1).cloned().unwrap_or_else(|| "0".into());
        for found in [text("redis/a"), text("redis/b"), of_hash] {
            violations.extend(bounds(counts, history.unknown_counts as i64, &found, "counter in transactions"));
        }
        violations.extend(bounds(history.sum.0, history.sum.1, &text("redis/sum"), "counter"));

        let [list, stream] = &history.queues;
        violations.extend(list.check_list().map(|text| format!("redis: list: {text}")));
        violations.extend(stream.check_stream().map(|text| format!("redis: stream: {text}")));
        violations
    }
}

/// Sends commands as one pipeline, and returns the last reply.
pub(super) async fn send_pipeline(server: &mut BufReader<TcpStream>, lines: &[String]) -> Reply {
    send_pipeline_within(server, lines, REPLY_TIMEOUT).await
}

/// Like [`send_pipeline`], with a timeout after which the outcome is unknown.
pub(super) async fn send_pipeline_within(
    server: &mut BufReader<TcpStream>,
    lines: &[String],
    timeout: Duration,
) -> Reply {
    let text = lines.iter().fold(String::new(), |mut text, line| {
        let words: Vec<&str> = line.split(' ').collect();
        let _ = write!(text, "*{}\r\n", words.len());
        for word in words {
            let _ = write!(text, "${}\r\n{word}\r\n", word.len());
        }
        text
    });
    let asking = async {
        server.write_all(text.as_bytes()).await?;
        for _ in 1..lines.len() {
            let _queued = read(server).await?;
        }
        read(server).await
    };
    match tokio::time::timeout(timeout, asking).await {
        Ok(Ok(Ok(words))) => Reply::Values(words),
        Ok(Ok(Err(error))) if error.starts_with("UNKNOWN") => Reply::Unknown,
        Ok(Ok(Err(error))) => Reply::Failed(error),
        Ok(Err(_)) | Err(_) => Reply::Unknown,
    }
}

/// Reads a reply: its values, or its error message.
async fn read(server: &mut BufReader<TcpStream>) -> io::Result<Result<Vec<String>, String>> {
    let (mut words, mut left) = (vec![], 1);
    while left > 0 {
        let line = read_line(server).await?;
        left -= 1;
        let (kind, rest) = line.split_at(1);
        match kind {
            "-" => return Ok(Err(rest.to_owned())),
            "*" => left += rest.parse::<usize>().unwrap_or(0),
            "$" if rest == "-1" => words.push(String::new()),
            "$" => words.push(read_line(server).await?), // no value in this workload contains a line break
            _ => words.push(rest.to_owned()),
        }
    }
    Ok(Ok(words))
}

pub(super) async fn read_line(server: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut line = String::new();
    server.read_line(&mut line).await?;
    match line.strip_suffix("\r\n") {
        Some(line) if !line.is_empty() => Ok(line.to_owned()),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

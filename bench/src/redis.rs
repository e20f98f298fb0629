//! The benchmark loop against Redis, for comparison: `SET`, `MSET` and `GET` in RESP2, with the same number of requests in flight, in
//! pipelines.
//!
//! If writes must be replicated, they count once `WAIT` or `WAITAOF` has confirmed their replication. It blocks all later commands on its
//! connection, so one `WAIT` is sent per pipeline instead of one per write.
//!
//! Several servers share the keys like the masters of a Redis cluster. Each client has a connection to every server.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::local;
use crate::measure::{Outcome, Tally, Usage, Window, measure};
use crate::pace::Pace;
use crate::peer::Redis;
use crate::plan::{KEY_BYTES, Plan, rng_of};
use crate::values::Values;
use crate::workload::{Op, OpGenerator, key};
use anyhow::{Context as _, bail};
use bytes::BytesMut;
use shkv_proto::resp::{Element, take_element, write_command};
use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll};
use std::time::Instant;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Timeout of a `WAIT` in milliseconds.
const WAIT_MS_MAX: &[u8] = b"1000";
/// Number of commands in flight while keys are loaded.
const LOAD_DEPTH: u64 = 1_000;

/// A command in flight.
#[derive(Clone, Copy, Debug)]
enum SentCommand {
    Get,
    /// A read that is followed by a write of the same key.
    GetFirst([u8; KEY_BYTES]),
    Set,
    /// A `WAIT` for all writes that were sent before it, or the last element of the reply to `WAITAOF`.
    Wait,
    /// An earlier element of that reply: the length of the array, or the number of local syncs.
    WaitAof,
}

/// Runs the plan.
///
/// # Errors
/// When a server cannot be reached or does not speak RESP.
pub async fn run(redis: &Redis, plan: &Plan) -> anyhow::Result<Outcome> {
    let addrs = &redis.addrs;
    if plan.workload.mix.scan > 0.0 {
        bail!("scans are not measured for Redis, because its keys are not ordered");
    }
    if plan.workload.mix.batch > 0.0 && addrs.len() > 1 {
        bail!("an MSET cannot span several servers");
    }
    if plan.load && plan.workload.reads() {
        load(addrs, plan).await?;
    }
    let window = Arc::new(Window::default());
    let (mut workers, inserted) = (JoinSet::new(), Arc::new(AtomicU64::new(0)));
    let all = plan.conns * plan.depth;
    let clients = redis.conns.map_or(plan.peer_clients, NonZeroU32::get).min(all);
    for seed in 0..clients {
        let rng = rng_of(seed.into());
        let worker = RedisWorker {
            pipelines: Pipeline::open_all(addrs).await?,
            values: plan.values.clone(),
            generator: plan.workload.generator(rng, inserted.clone())?,
            pace: Pace::new(plan.rate, seed.into(), clients.into()),
            depth: (all / clients + u32::from(seed < all % clients)) as usize,
            replicas: redis.wait,
            waits_for_disks: redis.waits_for_disks,
            in_flight: 0,
            window: window.clone(),
            tally: Tally::default(),
        };
        workers.spawn(worker.work());
    }
    measure(plan, &window, workers, async || usage(addrs).await).await
}

/// A client with a connection to each server, and a pipeline of requests on each connection.
struct RedisWorker {
    pipelines: Vec<Pipeline>,
    values: Values,
    generator: OpGenerator,
    pace: Pace,
    /// Maximum number of operations in flight.
    depth: usize,
    in_flight: usize,
    /// Number of replicas that must have a write before it counts. `None` if it counts when the master has it.
    replicas: Option<NonZeroU32>,
    waits_for_disks: bool,
    window: Arc<Window>,
    tally: Tally,
}

/// A connection with its requests in flight.
struct Pipeline {
    connection: PipelinedConnection,
    /// The commands in flight, each with the start time of its operation.
    sent: VecDeque<(Instant, SentCommand)>,
    /// Whether there are writes after the last `WAIT`.
    has_new_writes: bool,
    /// Whether a `WAIT` is in flight. It would block the commands after it, so these are buffered and then sent as one pipeline.
    is_wait_in_flight: bool,
    /// The start times of writes that the master has acknowledged but no `WAIT` has confirmed yet.
    unconfirmed_writes: Vec<Instant>,
}

impl Pipeline {
    async fn open_all(addrs: &[String]) -> anyhow::Result<Vec<Self>> {
        let mut pipelines = Vec::new();
        for addr in addrs {
            let connection = PipelinedConnection::open(addr).await?;
            pipelines.push(Self {
                connection,
                sent: VecDeque::new(),
                has_new_writes: false,
                is_wait_in_flight: false,
                unconfirmed_writes: Vec::new(),
            });
        }
        Ok(pipelines)
    }

    /// Appends a `WAIT` if there are writes after the last `WAIT`.
    fn wait_for_replicas(&mut self, replicas: NonZeroU32, waits_for_disks: bool) {
        if self.has_new_writes {
            if waits_for_disks {
                self.connection.add(&[b"WAITAOF", b"1", replicas.to_string().as_bytes(), WAIT_MS_MAX]);
                self.sent.extend([(Instant::now(), SentCommand::WaitAof); 2]);
            } else {
                self.connection.add(&[b"WAIT", replicas.to_string().as_bytes(), WAIT_MS_MAX]);
            }
            self.sent.push_back((Instant::now(), SentCommand::Wait));
            (self.has_new_writes, self.is_wait_in_flight) = (false, true);
        }
    }
}

/// Returns the index of the server that has a key.
fn server_of(key: &[u8], servers: usize) -> usize {
    key.iter().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(usize::from(*byte))) % servers
}

impl RedisWorker {
    async fn work(mut self) -> anyhow::Result<Tally> {
        while !self.window.is_over() {
            while self.has_room()
                && let Some(began) = self.pace.take(Instant::now())
            {
                self.start_op(began)?;
            }
            for pipeline in self
                .pipelines
                .iter_mut()
                .filter(|pipeline| !pipeline.connection.output.is_empty() && !pipeline.is_wait_in_flight)
            {
                if let Some(replicas) = self.replicas {
                    pipeline.wait_for_replicas(replicas, self.waits_for_disks);
                }
                pipeline.connection.flush().await?;
            }
            let due = self.pace.due().filter(|_| self.has_room());
            let reply = next_reply(&mut self.pipelines);
            let mut reply = match due {
                None => Some(reply.await?),
                // Cancel-safe: a reply is removed from the buffer only when it is complete and returned.
                Some(due) => tokio::time::timeout_at(due.into(), reply).await.ok().transpose()?,
            };
            while let Some((at, element)) = reply {
                self.handle_reply(at, element).await?;
                let pipeline = &mut self.pipelines[at];
                let next = if pipeline.sent.is_empty() { None } else { take_element(&mut pipeline.connection.input)? };
                reply = next.map(|element| (at, element));
            }
        }
        Ok(self.tally)
    }

    fn has_room(&self) -> bool {
        self.in_flight < self.depth
    }

    /// Appends the next operation to the pipeline of the server that has its key.
    fn start_op(&mut self, began: Instant) -> anyhow::Result<()> {
        let servers = self.pipelines.len();
        let mut send = |key: &[u8], words: &[&[u8]], command: SentCommand| {
            let pipeline = &mut self.pipelines[server_of(key, servers)];
            pipeline.connection.add(words);
            pipeline.has_new_writes |= matches!(command, SentCommand::Set);
            pipeline.sent.push_back((began, command));
        };
        match self.generator.next_op() {
            Op::Get(key) => send(&key, &[b"GET", &key], SentCommand::Get),
            Op::ReadModifyWrite(key) => send(&key, &[b"GET", &key], SentCommand::GetFirst(key)),
            Op::Put(key) => send(&key, &[b"SET", &key, self.values.take()], SentCommand::Set),
            Op::Batch(first, rows) => {
                let keys: Vec<_> = (first..).take(rows as usize).map(key).collect();
                let rows = keys.iter().flat_map(|key| [&key[..], self.values.take()]);
                let words: Vec<&[u8]> = [&b"MSET"[..]].into_iter().chain(rows).collect();
                send(&key(first), &words, SentCommand::Set);
            }
            Op::Incr(key) => send(&key, &[b"INCR", &key], SentCommand::Set),
            Op::Scan(..) | Op::GetMany(..) => bail!("scans and reads of several keys are not measured for Redis"),
        }
        self.in_flight += 1;
        Ok(())
    }

    /// Handles the reply to the oldest command in flight on connection `at`.
    async fn handle_reply(&mut self, at: usize, reply: Element) -> anyhow::Result<()> {
        let pipeline = &mut self.pipelines[at];
        let (began, command) = pipeline.sent.pop_front().context("a reply without a command in flight")?;
        let failure = match (&reply, command) {
            (Element::Array(2) | Element::Integer(1), SentCommand::WaitAof) => return Ok(()),
            (_, SentCommand::WaitAof) => bail!("WAITAOF failed; it needs Redis 7.2 with `appendonly yes`: {reply:?}"),
            (Element::Null, SentCommand::Get | SentCommand::GetFirst(_)) => {
                Some("a key that was loaded is not there".into())
            }
            (Element::Error(error), _) => Some(error.clone()),
            (Element::Integer(count), SentCommand::Wait)
                if self.replicas.is_some_and(|replicas_min| *count < i64::from(replicas_min.get())) =>
            {
                Some(format!("only {count} replicas have a write"))
            }
            (Element::Status(_) | Element::Integer(_) | Element::Bulk(_) | Element::Null | Element::Array(_), _) => {
                None
            }
        };
        match (failure, command) {
            (None, SentCommand::GetFirst(key)) => {
                pipeline.connection.add(&[b"SET", &key, self.values.take()]);
                pipeline.sent.push_back((began, SentCommand::Set));
                pipeline.has_new_writes = true;
            }
            (None, SentCommand::Set) if self.replicas.is_some() => pipeline.unconfirmed_writes.push(began),
            (failure, SentCommand::Wait) => {
                pipeline.is_wait_in_flight = false;
                for began in std::mem::take(&mut pipeline.unconfirmed_writes) {
                    self.finish_op(began, failure.as_deref()).await;
                }
            }
            (failure, _) => self.finish_op(began, failure.as_deref()).await,
        }
        Ok(())
    }

    /// Counts an operation that has ended.
    async fn finish_op(&mut self, began: Instant, failure: Option<&str>) {
        self.in_flight -= 1;
        match failure {
            None => self.tally.succeeded(&self.window, began),
            Some(error) => self.tally.failed(&self.window, &format!("redis: {error}")).await,
        }
    }
}

/// Waits for the next reply on any connection. Returns it with the index of the connection.
async fn next_reply(pipelines: &mut [Pipeline]) -> anyhow::Result<(usize, Element)> {
    loop {
        for (at, pipeline) in pipelines.iter_mut().enumerate().filter(|(_, pipeline)| !pipeline.sent.is_empty()) {
            if let Some(reply) = pipeline.connection.try_reply()? {
                return Ok((at, reply));
            }
        }
        let is_any_ready = |cx: &mut Context<'_>| {
            let waits = pipelines.iter().filter(|pipeline| !pipeline.sent.is_empty());
            // All connections are polled, so that each of them can wake the task.
            let ready = waits.filter(|pipeline| pipeline.connection.stream.poll_read_ready(cx).is_ready()).count();
            if ready > 0 { Poll::Ready(()) } else { Poll::Pending }
        };
        std::future::poll_fn(is_any_ready).await;
    }
}

/// Writes all keys. Finding out which of them are missing would cost as much.
async fn load(addrs: &[String], plan: &Plan) -> anyhow::Result<()> {
    let mut pipelines = Pipeline::open_all(addrs).await?;
    eprintln!("shkv-bench: loading {} keys into redis", plan.workload.keys);
    for start in (0..plan.workload.keys).step_by(LOAD_DEPTH as usize) {
        let end = (start + LOAD_DEPTH).min(plan.workload.keys);
        for key in (start..end).map(key) {
            pipelines[server_of(&key, addrs.len())].connection.add(&[b"SET", &key, plan.values.take()]);
        }
        for pipeline in &mut pipelines {
            pipeline.connection.flush().await?;
        }
        for key in (start..end).map(key) {
            if let Element::Error(error) = pipelines[server_of(&key, addrs.len())].connection.reply().await? {
                bail!("loading: {error}");
            }
        }
    }
    Ok(())
}

/// Returns the resource usage that the servers and their replicas report.
async fn usage(addrs: &[String]) -> anyhow::Result<Usage> {
    let mut infos = vec![];
    for addr in addrs {
        let master_info = info(addr).await?;
        for line in master_info.lines().filter(|line| line.starts_with("slave") && line.contains("ip=")) {
            let field =
                |name: &str| line.split([':', ',']).find_map(|field| field.strip_prefix(name)).map(str::to_owned);
            if let (Some(ip), Some(port)) = (field("ip="), field("port="))
                && let Ok(text) = info(&format!("{ip}:{port}")).await
            {
                infos.push(text);
            }
        }
        infos.push(master_info);
    }
    let mut usage = Usage { wire_bytes: local::loopback_bytes().unwrap_or_default(), ..Usage::default() };
    for text in &infos {
        let number = |name: &str| -> f64 {
            text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or_default()
        };
        let process = number("process_id:") as u32;
        let cpu_us = (number("used_cpu_sys:") + number("used_cpu_user:")) * 1e6;
        usage.cpu_us.push((process, cpu_us as u64));
        usage.memory_bytes += number("used_memory_rss:") as u64;
        usage.log_bytes += number("aof_current_size:") as u64;
    }
    usage.disk_bytes = local::disk_bytes(usage.cpu_us.iter().map(|(process, _)| *process));
    Ok(usage)
}

async fn info(addr: &str) -> anyhow::Result<String> {
    let mut server = PipelinedConnection::open(addr).await?;
    server.add(&[b"INFO"]);
    let Element::Bulk(text) = server.round_trip().await? else { bail!("no answer to INFO") };
    Ok(String::from_utf8_lossy(&text).into_owned())
}

struct PipelinedConnection {
    stream: TcpStream,
    output: Vec<u8>,
    input: BytesMut,
}

impl PipelinedConnection {
    async fn open(addr: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(addr).await.context("connecting")?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, output: Vec::new(), input: BytesMut::new() })
    }

    /// Appends a command to the buffer that the next flush sends.
    fn add(&mut self, words: &[&[u8]]) {
        write_command(words, &mut self.output);
    }

    async fn flush(&mut self) -> std::io::Result<()> {
        self.stream.write_all(&self.output).await?;
        self.output.clear();
        Ok(())
    }

    /// Waits for the next reply.
    async fn reply(&mut self) -> anyhow::Result<Element> {
        loop {
            if let Some(reply) = self.try_reply()? {
                return Ok(reply);
            }
            self.stream.readable().await?;
        }
    }

    /// Returns the next reply if it has arrived completely.
    fn try_reply(&mut self) -> anyhow::Result<Option<Element>> {
        loop {
            if let Some(reply) = take_element(&mut self.input)? {
                return Ok(Some(reply));
            }
            self.input.reserve(16 << 10);
            match self.stream.try_read_buf(&mut self.input) {
                Ok(0) => bail!("the server closed the connection"),
                Ok(_) => {}
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn round_trip(&mut self) -> anyhow::Result<Element> {
        self.flush().await?;
        self.reply().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::ValueKind;
    use crate::workload::{Mix, Workload};
    use bytes::Bytes;
    use tokio::io::AsyncReadExt;

    fn server(addr: &str) -> Redis {
        Redis { addrs: vec![addr.to_owned()], ..Redis::default() }
    }

    /// Starts a mock server with one replica. It stores only which keys were set, and refuses every `refused`th command.
    async fn fake_server(refused: u64) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let keys = Arc::new(std::sync::Mutex::new(std::collections::BTreeSet::new()));
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let keys = keys.clone();
                tokio::spawn(async move {
                    let (mut input, mut words, mut commands) = (BytesMut::new(), Vec::new(), 0_u64);
                    while stream.read_buf(&mut input).await.is_ok_and(|read| read > 0) {
                        let mut output = Vec::new();
                        while let Some(word) = word(&mut input) {
                            words.push(word);
                            let get = words.len() == 2 && words[0] == "GET";
                            let info = words.len() == 1 && words[0] == "INFO";
                            let set = words.len() == 3 && words[0] == "SET";
                            let mset = words.len() == 5 && words[0] == "MSET";
                            let wait = words.len() == 3 && words[0] == "WAIT";
                            let wait_aof = words.len() == 4 && words[0] == "WAITAOF";
                            if !(get || info || set || mset || wait || wait_aof) {
                                continue;
                            }
                            commands += 1;
                            let key = words.get(1).map_or(vec![], |key| key.to_vec());
                            words.clear();
                            let reply: &[u8] = match () {
                                () if commands.is_multiple_of(refused) => b"-ERR no\r\n",
                                () if wait => b":1\r\n",
                                () if wait_aof => b"*2\r\n:1\r\n:1\r\n",
                                () if info => b"$38\r\nused_cpu_sys:1.5\r\nused_cpu_user:0.25\r\n\r\n",
                                () if get && keys.lock().unwrap().contains(&key) => b"$1\r\nv\r\n",
                                () if get => b"$-1\r\n",
                                () => {
                                    keys.lock().unwrap().insert(key);
                                    b"+OK\r\n"
                                }
                            };
                            output.extend_from_slice(reply);
                        }
                        stream.write_all(&output).await.unwrap();
                    }
                });
            }
        });
        addr
    }

    /// Returns the next word of a command.
    fn word(input: &mut BytesMut) -> Option<Bytes> {
        loop {
            match take_element(input).unwrap()? {
                Element::Bulk(word) => return Some(word),
                Element::Array(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    fn plan(letter: char, rate: Option<f64>) -> Plan {
        let (warmup, duration) = (std::time::Duration::from_millis(10), std::time::Duration::from_millis(100));
        let workload = Workload::ycsb(letter, 1_500).unwrap();
        Plan {
            conns: 2,
            clients: 2,
            peer_clients: 2,
            depth: 8,
            workload,
            rate,
            values: Values::new(ValueKind::Text, 10, 1),
            load: true,
            warmup,
            duration,
        }
    }

    #[tokio::test]
    async fn workloads_run_against_redis_server() {
        let addr = fake_server(u64::MAX).await;
        for (letter, rate) in [('a', None), ('c', None), ('d', None), ('f', None), ('f', Some(500.0))] {
            let outcome = run(&server(&addr), &plan(letter, rate)).await.unwrap();
            assert!(outcome.ops > 0 && outcome.errors == 0, "{letter}: {}", outcome.text());
            assert!(rate.is_none() || outcome.ops < 100, "{}", outcome.text());
        }
        let mut batches = plan('a', None);
        batches.workload = Workload { mix: Mix { batch: 1.0, ..Mix::default() }, scan_rows: 2, ..batches.workload };
        let outcome = run(&server(&addr), &batches).await.unwrap();
        assert!(outcome.ops > 0 && outcome.errors == 0, "{}", outcome.text());
        assert!(run(&server(&addr), &plan('e', None)).await.is_err(), "Redis has no range scans");
        assert_eq!(usage(&[addr]).await.unwrap().cpu_us, [(0, 1_750_000)]);
    }

    #[tokio::test]
    async fn keys_are_distributed_over_servers() {
        let addrs = vec![fake_server(u64::MAX).await, fake_server(u64::MAX).await, fake_server(u64::MAX).await];
        let redis = Redis { addrs, wait: NonZeroU32::new(1), ..Redis::default() };
        for letter in ['a', 'c', 'f'] {
            let outcome = run(&redis, &plan(letter, None)).await.unwrap();
            assert!(outcome.ops > 0 && outcome.errors == 0, "{letter}: {}", outcome.text());
        }
        let counts = (0..3_000).fold([0; 3], |mut counts, number| {
            counts[server_of(&key(number), 3)] += 1;
            counts
        });
        assert!(counts.iter().all(|count| *count > 800), "{counts:?}");
    }

    #[tokio::test]
    async fn write_counts_after_wait_confirms_replicas() {
        let addr = fake_server(u64::MAX).await;
        for (replicas, conns, is_confirmed) in [(1, None, true), (1, NonZeroU32::new(3), true), (2, None, false)] {
            for (letter, waits_for_disks) in [('a', false), ('f', false), ('a', true)] {
                let redis = Redis { wait: NonZeroU32::new(replicas), conns, waits_for_disks, ..server(&addr) };
                let mut plan = plan(letter, None);
                if !is_confirmed {
                    plan.workload.mix = Mix { put: 1.0, ..Mix::default() };
                }
                let outcome = run(&redis, &plan).await.unwrap();
                assert_eq!((outcome.ops > 0, outcome.errors > 0), (is_confirmed, !is_confirmed), "{}", outcome.text());
            }
        }
    }

    #[tokio::test]
    async fn refused_commands_count_as_errors() {
        let addr = fake_server(3).await;
        let mut writes = plan('a', None); // only writes: loading keys would be refused
        writes.workload.mix = Mix { put: 1.0, ..Mix::default() };
        let outcome = run(&server(&addr), &writes).await.unwrap();
        assert!(outcome.ops > 0 && outcome.errors > 0, "{}", outcome.text());
    }
}

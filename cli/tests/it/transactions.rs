//! Atomicity and idempotence of writes with real processes: transfers between accounts while processes are killed, crashes of
//! coordinators and participants at each step of a transaction, lost responses, and invalid input.
//!
//! `SHKV_TRANSACTIONS_SECS` sets for how long processes are killed, at least.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test waits, and panics on errors")]

use crate::binaries::{binary, binary_with_hooks};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use shkv_client::{Check, Client, ClientConfig, Error};
use shkv_node::Step;
use shkv_tests::checkers::bank::{self, Bank, Op};
use shkv_tests::checkers::linearizability::{Event, Verdict};
use shkv_tests::proxy::Proxy;
use shkv_tests::{
    Cluster, Server, TIMEOUT, connect, free_addr, is_fully_replicated, wait_for, wait_for_status, wait_until,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Minimum number of killed nodes and of killed balancers.
const KILLS_MIN: [u32; 2] = [2, 1];
const ACCOUNTS: usize = 8;
const BALANCE: i64 = 1_000;
const CLIENTS: u64 = 16;
/// Number of events that are also checked for linearizability. The search time grows exponentially.
const ORDERED_EVENTS: usize = 150;

/// Three nodes and two balancers, each in its own process.
struct TestCluster {
    data: PathBuf,
    node_addrs: Vec<String>,
    balancer_addrs: Vec<String>,
    nodes: Vec<Option<Server>>,
    balancers: Vec<Option<Server>>,
}

impl TestCluster {
    async fn start(data: &Path) -> Self {
        let mut servers = Self {
            data: data.to_owned(),
            node_addrs: (0..3).map(|_| free_addr()).collect(),
            balancer_addrs: (0..2).map(|_| free_addr()).collect(),
            nodes: vec![None, None, None],
            balancers: vec![None, None],
        };
        (0..3).for_each(|at| servers.start_node(at, None));
        (0..2).for_each(|at| servers.start_balancer(at));
        let client = connect(&servers.balancer_addrs[..1]).await;
        wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
        servers
    }

    fn start_node(&mut self, at: usize, crash_at: Option<Step>) {
        let (name, data) = (format!("n{at}"), self.data.join(format!("n{at}")));
        let line = ["node", "--name", &name, "--listen", &self.node_addrs[at], "--data", data.to_str().unwrap()];
        let join = ["--join", &self.balancer_addrs[0]];
        let environment: Vec<(&str, &str)> =
            crash_at.map(|step| ("SHKV_TEST_CRASH_AT", step.name())).into_iter().collect();
        let program = if crash_at.is_some() { binary_with_hooks() } else { binary() };
        let server = Server::try_start_with(program, &[&line[..], &join].concat(), &environment).unwrap();
        self.nodes[at] = Some(server);
    }

    fn start_balancer(&mut self, at: usize) {
        let nodes = self.node_addrs.join(",");
        let line = ["balancer", "--nodes", &nodes, "--listen", &self.balancer_addrs[at], "--replace-after", "1h"];
        let bootstrap = ["--bootstrap", "--expect", "3", "--shards", "4"];
        let more: &[&str] = if at == 0 { &bootstrap } else { &[] };
        self.balancers[at] = Some(Server::start(binary(), &[&line[..], more].concat()));
    }

    fn kill_nodes(&mut self) {
        self.nodes.iter_mut().filter_map(Option::take).for_each(Server::kill);
    }
}

fn account(at: usize) -> String {
    format!("account/{at}")
}

/// A transfer, and the versions that it replaced.
struct Transfer {
    marker: String,
    from: (usize, u64),
    to: (usize, u64),
    amount: i64,
    /// `None` if the outcome is unknown.
    done: Option<bool>,
    event: (u64, u64),
}

/// Start time, end time, and the balances of all accounts.
type BalanceSnapshot = (u64, u64, Vec<(usize, i64)>);

#[derive(Default)]
struct TransferHistory {
    transfers: Vec<Transfer>,
    reads: Vec<BalanceSnapshot>,
    contradictions: Vec<String>,
}

struct TransferWorker {
    client: Client,
    number: u64,
    rng: SmallRng,
    began: Instant,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
}

impl TransferWorker {
    fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    async fn run(mut self) -> TransferHistory {
        let mut history = TransferHistory::default();
        for turn in 0_u64.. {
            if self.stop.load(Ordering::Relaxed) {
                break;
            }
            if turn % 4 == 0 { self.read_all(&mut history).await } else { self.transfer(turn, &mut history).await }
        }
        history
    }

    async fn read_all(&self, history: &mut TransferHistory) {
        let began = self.now();
        let txn = (0..ACCOUNTS).fold(self.client.txn(), |txn, at| txn.read(account(at)));
        let Ok(done) = txn.commit().await else { return };
        let balances: Vec<(usize, i64)> = done.rows.iter().map(|row| balance(row.as_ref())).enumerate().collect();
        let sum: i64 = balances.iter().map(|(_, balance)| balance).sum();
        if sum != BALANCE * ACCOUNTS as i64 {
            history.contradictions.push(format!("the sum of all accounts is {sum}: {balances:?}"));
        }
        history.reads.push((began, self.now(), balances));
    }

    async fn transfer(&mut self, turn: u64, history: &mut TransferHistory) {
        let from = self.rng.random_range(0..ACCOUNTS);
        let to = (from + self.rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount = self.rng.random_range(1..20);
        let Ok(read_rows) = self.client.txn().read(account(from)).read(account(to)).commit().await else { return };
        let (balances, versions): (Vec<i64>, Vec<u64>) =
            read_rows.rows.iter().map(|row| (balance(row.as_ref()), row.as_ref().unwrap().version)).unzip();
        if balances[0] < amount {
            return;
        }
        let marker = format!("transfer/{}/{turn}", self.number);
        let began = self.now();
        let txn = self
            .client
            .txn()
            .put_if(account(from), (balances[0] - amount).to_string(), Check::Version(versions[0]))
            .put_if(account(to), (balances[1] + amount).to_string(), Check::Version(versions[1]))
            .put_if(&marker, amount.to_string(), Check::Absent);
        let done = match txn.commit().await {
            Ok(_) => Some(true),
            Err(Error::Unknown { .. }) => None,
            Err(Error::Condition { operation: 2, .. }) => {
                history.contradictions.push(format!("{marker} exists before it was written"));
                Some(false)
            }
            Err(Error::Condition { .. } | Error::Unavailable { .. }) => Some(false),
            Err(error) => {
                history.contradictions.push(format!("{marker}: {error}"));
                Some(false)
            }
        };
        self.done.fetch_add(u64::from(done == Some(true)), Ordering::Relaxed);
        let (from, to) = ((from, versions[0]), (to, versions[1]));
        history.transfers.push(Transfer { marker, from, to, amount, done, event: (began, self.now()) });
    }
}

fn balance(row: Option<&shkv_client::Row>) -> i64 {
    std::str::from_utf8(&row.expect("an account is never removed").value).unwrap().parse().unwrap()
}

/// Resolves unknown outcomes by reading the marker row that each transfer writes, and records contradictions. Returns how many outcomes
/// were unknown, and how many of those transfers were committed.
async fn resolve_unknown_outcomes(client: &Client, history: &mut TransferHistory) -> (usize, usize) {
    let (mut unknown, mut unknown_done) = (0, 0);
    let mut expected = [BALANCE; ACCOUNTS];
    let mut replaced = BTreeMap::new();
    for transfer in &history.transfers {
        let is_there = client.get(&transfer.marker).deadline(TIMEOUT).await.unwrap().is_some();
        match transfer.done {
            None => (unknown, unknown_done) = (unknown + 1, unknown_done + usize::from(is_there)),
            Some(reported) if reported != is_there => {
                history.contradictions.push(format!(
                    "{}: reported as committed: {reported}; its row exists: {is_there}",
                    transfer.marker
                ));
            }
            Some(_) => {}
        }
        if !is_there {
            continue;
        }
        expected[transfer.from.0] -= transfer.amount;
        expected[transfer.to.0] += transfer.amount;
        for version in [transfer.from, transfer.to] {
            if let Some(before) = replaced.insert(version, &transfer.marker) {
                history
                    .contradictions
                    .push(format!("{before} and {} have replaced the same row {version:?}", transfer.marker));
            }
        }
    }
    let last = (0..ACCOUNTS).fold(client.txn().deadline(TIMEOUT), |txn, at| txn.read(account(at)));
    let found: Vec<i64> = last.commit().await.unwrap().rows.iter().map(|row| balance(row.as_ref())).collect();
    if found != expected {
        history
            .contradictions
            .push(format!("the accounts have {found:?}, but the committed transfers make {expected:?}"));
    }
    (unknown, unknown_done)
}

/// Checks that the first events are linearizable.
fn check_read_order(history: &TransferHistory) -> Verdict {
    let transfers = history.transfers.iter().filter(|transfer| transfer.done != Some(false)).map(|transfer| {
        let (from, to) = (transfer.from.0, transfer.to.0);
        let op = Op::Transfer { from, to, amount: transfer.amount, done: transfer.done };
        Event { op, from: transfer.event.0, until: transfer.done.map(|_| transfer.event.1) }
    });
    let reads = history.reads.iter().map(|(from, until, found)| Event {
        op: Op::Read(found.clone()),
        from: *from,
        until: Some(*until),
    });
    let mut events: Vec<Event<Op>> = transfers.chain(reads).collect();
    events.sort_by_key(|event| event.from);
    let Some(end) = events.get(ORDERED_EVENTS).map(|event| event.from) else {
        return bank::check(&Bank(vec![BALANCE; ACCOUNTS]), &events);
    };
    events.truncate(ORDERED_EVENTS);
    // Drop reads that finish after `end`, because they may include later events. Transfers that finish after `end` may take effect before
    // or after that time, so their outcome counts as unknown.
    events.retain(|event| matches!(event.op, Op::Transfer { .. }) || event.until.is_some_and(|until| until < end));
    for event in &mut events {
        if event.until.is_some_and(|until| until >= end)
            && let Op::Transfer { done, .. } = &mut event.op
        {
            (*done, event.until) = (None, None);
        }
    }
    bank::check(&Bank(vec![BALANCE; ACCOUNTS]), &events)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_conserve_balance_under_kills() {
    let secs = std::env::var("SHKV_TRANSACTIONS_SECS").map_or(0, |text| text.parse().unwrap());
    let seed = std::env::var("SHKV_TRANSACTIONS_SEED").map_or(1, |text| text.parse().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let mut servers = TestCluster::start(folder.path()).await;
    let direct_client = connect(&servers.balancer_addrs).await;
    shkv_tests::spread_leaders(&direct_client).await;
    let config = ClientConfig { through_balancer: true, ..ClientConfig::default() };
    let balancer_client = Client::connect_with(servers.balancer_addrs.clone(), config).await.unwrap();
    let opening =
        (0..ACCOUNTS).fold(direct_client.txn().deadline(TIMEOUT), |txn, at| txn.put(account(at), BALANCE.to_string()));
    opening.commit().await.unwrap();
    let keyspace = direct_client.default_keyspace();
    let shards: BTreeSet<Option<u32>> = (0..ACCOUNTS).map(|at| keyspace.shard_of(account(at))).collect();
    assert!(shards.len() > 1 && !shards.contains(&None), "the accounts are in the shards {shards:?}");

    let (stop, done, began) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)), Instant::now());
    let mut workers = JoinSet::new();
    for number in 0..CLIENTS {
        let client = if number % 4 == 0 { balancer_client.clone() } else { direct_client.clone() };
        let rng = SmallRng::seed_from_u64(seed * 1_000 + number);
        let worker = TransferWorker { client, number, rng, began, stop: stop.clone(), done: done.clone() };
        workers.spawn(worker.run());
    }
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut kills = [0, 0];
    let wait_for_transfers = async |more: u64| {
        let wanted = done.load(Ordering::Relaxed) + more;
        wait_until("transfers continue", async || done.load(Ordering::Relaxed) >= wanted).await;
    };
    while kills[0] < KILLS_MIN[0] || kills[1] < KILLS_MIN[1] || began.elapsed() < Duration::from_secs(secs) {
        wait_for_transfers(rng.random_range(5..30)).await;
        if rng.random_range(0..3) > 0 {
            let at = rng.random_range(0..3);
            servers.nodes[at].take().unwrap().kill();
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..1_500))).await;
            servers.start_node(at, None);
            kills[0] += 1;
        } else {
            let at = rng.random_range(0..2);
            servers.balancers[at].take().unwrap().kill();
            servers.start_balancer(at);
            kills[1] += 1;
        }
    }
    // Without faults, transfers succeed again.
    wait_for_transfers(20).await;
    stop.store(true, Ordering::Relaxed);
    let mut history = TransferHistory::default();
    while let Some(one) = workers.join_next().await {
        let one = one.unwrap();
        history.transfers.extend(one.transfers);
        history.reads.extend(one.reads);
        history.contradictions.extend(one.contradictions);
    }
    let (unknown, unknown_done) = resolve_unknown_outcomes(&direct_client, &mut history).await;
    let order = check_read_order(&history);
    println!(
        "seed {seed}: {} transfers done of {}, {unknown} unknown of which {unknown_done} were done, {} reads of all accounts, \
         killed {kills:?} nodes and balancers; the first events: {order:?}",
        done.load(Ordering::Relaxed),
        history.transfers.len(),
        history.reads.len(),
    );
    assert!(history.contradictions.is_empty(), "seed {seed}:\n{}", history.contradictions.join("\n"));
    assert!(order.is_valid(), "seed {seed}: {order:?}");
    assert!(!history.reads.is_empty());
}

/// Returns keys with the prefix `name` in three different shards.
fn keys_of_several_shards(client: &Client, name: &str) -> Vec<String> {
    let keyspace = client.default_keyspace();
    let mut found = BTreeMap::new();
    for number in 0.. {
        let key = format!("{name}/{number}");
        let shard = keyspace.shard_of(&key).expect("the client has the keyspace's map");
        found.entry(shard).or_insert(key);
        if found.len() == 3 {
            break;
        }
    }
    found.into_values().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_during_transaction_leaves_no_lock() {
    let folder = tempfile::tempdir().unwrap();
    let mut servers = TestCluster::start(folder.path()).await;
    let client = connect(&servers.balancer_addrs).await;
    client.put("first", "x").deadline(TIMEOUT).await.unwrap();
    shkv_tests::spread_leaders(&client).await; // some steps exist only between nodes
    for step in Step::ALL {
        servers.kill_nodes();
        (0..3).for_each(|at| servers.start_node(at, Some(*step)));
        let mut round = 0;
        let write_until_crash = async || {
            round += 1;
            let keys = keys_of_several_shards(&client, &format!("{}/{round}", step.name()));
            let batch = keys.iter().fold(client.batch().deadline(2 * TIMEOUT), |batch, key| batch.put(key, "whole"));
            let writing = tokio::spawn(async move { batch.await });
            let mut has_crashed = || servers.nodes.iter_mut().flatten().any(Server::has_exited);
            wait_until("the batch ends or a node crashes", async || writing.is_finished() || has_crashed()).await;
            has_crashed().then_some((keys, writing))
        };
        let event = format!("a process reaches {}", step.name());
        let (keys, writing) = wait_for(&event, write_until_crash, Option::is_some).await.unwrap();
        servers.kill_nodes();
        (0..3).for_each(|at| servers.start_node(at, None));
        let count_rows = async || {
            let snapshot = keys.iter().fold(client.txn(), |txn, key| txn.read(key)).commit().await?;
            Ok::<_, Error>(snapshot.rows.iter().flatten().count())
        };
        let event = format!("the batch is visible after {}", step.name());
        let found = wait_for(&event, count_rows, |found| matches!(found, Ok(1..))).await;
        assert_eq!(found, Ok(keys.len()), "{}: an incomplete batch", step.name());
        writing.await.unwrap().unwrap_or_else(|error| panic!("{}: {error}", step.name()));
        for key in &keys {
            client.put(key, "free").if_value("whole").deadline(TIMEOUT).await.unwrap();
            assert_eq!(&client.get(key).await.unwrap().unwrap().value[..], b"free");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_write_applies_once() {
    check_retried_writes(64).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "step loads: takes long"]
async fn ten_thousand_retried_writes_apply_once() {
    check_retried_writes(320).await;
}

/// Lets each writer make `writes` writes, half of them conditional, through a proxy that loses responses.
async fn check_retried_writes(writes: u64) {
    const WRITERS: u64 = 32;
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &["--nodes", "3", "--shards", "4"]);
    let proxy = Proxy::start_losing_responses(14).await;
    proxy.set_target(&cluster.addr());
    let deadline = Duration::from_secs(60);
    let config = ClientConfig { through_balancer: true, deadline, ..ClientConfig::default() };
    let attempt = async || Client::connect_with([proxy.addr()], config.clone()).await;
    let client = wait_for("the response to a handshake arrives", attempt, Result::is_ok).await.unwrap();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let client = client.clone();
        writers.spawn(async move {
            let (counter, plain) = (format!("counter/{writer}"), format!("plain/{writer}"));
            let mut versions = vec![];
            let mut counted = client.put(&counter, "0").if_absent().await.unwrap().version;
            versions.push((counter.clone(), counted));
            for number in 1..writes / 2 {
                // Only this writer changes the row, so a write that was applied twice would change the version.
                counted = client.put(&counter, number.to_string()).if_version(counted).await.unwrap().version;
                versions.push((counter.clone(), counted));
                versions.push((plain.clone(), client.put(&plain, number.to_string()).await.unwrap().version));
            }
            versions.push((plain.clone(), client.put(&plain, "last").await.unwrap().version));
            versions
        });
    }
    let direct = cluster.client().await;
    direct.get("any").await.unwrap();
    let keyspace = direct.default_keyspace();
    let mut by_shard: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    while let Some(versions) = writers.join_next().await {
        for (key, version) in versions.unwrap() {
            by_shard.entry(keyspace.shard_of(&key).unwrap()).or_default().push(version);
        }
    }
    assert_eq!(by_shard.values().map(Vec::len).sum::<usize>() as u64, WRITERS * writes);
    for (shard, mut versions) in by_shard {
        versions.sort_unstable();
        let all: Vec<u64> = (1..=versions.len() as u64).collect();
        assert_eq!(versions, all, "shard {shard}: each write must use exactly one revision");
    }
    println!("{} writes, {} responses were lost", WRITERS * writes, proxy.lost_responses());
    assert!(proxy.lost_responses() > 10);
}

fn run(cluster: &Cluster, args: &[&str], input: &str) -> Output {
    let mut command = cluster.command(args);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_database_request_changes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &["--nodes", "3", "--shards", "4"]);
    let client = cluster.client().await;
    let keys: Vec<String> = (0..20).map(|n| format!("k/{n}")).collect();
    let all = || keys.iter().fold(client.txn(), |txn, key| txn.put(key, "v"));
    let code = |result: Result<_, Error>| result.map(drop).unwrap_err().code().unwrap();
    assert_eq!(code(all().delete("k/7").commit().await), shkv_client::RefusalCode::BatchLimits);
    assert_eq!(code(all().put("", "v").commit().await), shkv_client::RefusalCode::KeyEmpty);
    let missing = all().check("nobody", Check::Version(3)).commit().await;
    assert_eq!(missing, Err(Error::Condition { operation: 20, version: None }));
    assert_eq!(client.count("k/".."k0").await.unwrap(), 0);
    all().commit().await.unwrap();
    let version = client.get("k/7").await.unwrap().unwrap().version;
    let stale = client.batch().put("k/1", "w").put("k/2", "w").delete("k/3");
    stale.await.unwrap();
    let refused =
        client.txn().put("k/1", "x").put("k/2", "x").delete_if("k/7", Check::Version(version + 1)).commit().await;
    assert_eq!(refused, Err(Error::Condition { operation: 2, version: Some(version) }));
    assert_eq!(&client.get("k/1").await.unwrap().unwrap().value[..], b"w");

    let wrong = run(&cluster, &["txn"], r#"[{"op":"read","key":"a"},{"op":"put","key":"b"}]"#);
    assert_eq!(wrong.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&wrong.stderr).contains("operation 1 is a put and has no value"));
    let twice = run(&cluster, &["txn"], r#"[{"op":"delete","key":"a"},{"op":"delete","key":"a"}]"#);
    assert_eq!(twice.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&twice.stderr).contains("operation 1"));
    let failed_condition =
        run(&cluster, &["txn", "--output", "json"], r#"[{"op":"put","key":"k/7","value":"x","if_absent":true}]"#);
    assert_eq!(failed_condition.status.code(), Some(5));
    let reported: Value = serde_json::from_slice(&failed_condition.stderr).unwrap();
    assert_eq!((&reported["error"]["kind"], &reported["error"]["version"]), (&"condition".into(), &version.into()));
    let ops = r#"[{"op":"check","key":"k/1","if_value":"w"},{"op":"read","key":"k/4"},{"op":"read","key":"none"},{"op":"delete","key":"k/5"}]"#;
    let done = run(&cluster, &["txn", "--output", "json"], ops);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let reported: Value = serde_json::from_slice(&done.stdout).unwrap();
    assert_eq!((&reported["removed"], &reported["rows"][0]["value"]), (&1.into(), &"v".into()));
    assert_eq!(reported["rows"][1]["found"], Value::Bool(false));
    assert_eq!(run(&cluster, &["put", "new", "1", "--if-absent"], "").status.code(), Some(0));
    assert_eq!(run(&cluster, &["put", "new", "2", "--if-absent"], "").status.code(), Some(5));
    assert_eq!(run(&cluster, &["del", "new", "--if-value", "2"], "").status.code(), Some(5));
    assert_eq!(run(&cluster, &["del", "new", "--if-value", "1"], "").status.code(), Some(0));
}

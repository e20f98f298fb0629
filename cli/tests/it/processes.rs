//! Real processes with real data: killed, restarted, stopped, and sent invalid input.

#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test starts, waits and kills, and panics on errors"
)]

use crate::binaries::binary;
use rand::{RngExt, SeedableRng};
use shkv_client::Client;
use shkv_net::link::Link;
use shkv_proto::codec;
use shkv_proto::message::{Consistency, Get, GetDone, Hello, Role, StatusDone};
use shkv_proto::{Frame, Header, KeyspaceId, Kind, Map, ShardId};
use shkv_tests::{
    Cluster, TIMEOUT, is_alive, is_fully_replicated, node_statuses, outcome, resident_bytes, signal, wait_for,
    wait_for_nodes, wait_for_status, wait_until, wait_until_converged,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Flags with limits so small that a node needs a snapshot after a short downtime.
const SMALL_LOG_FLAGS: [&str; 8] =
    ["--table-bytes", "512KiB", "--log-segment-bytes", "128KiB", "--log-retain-bytes", "256KiB", "--spawn", "process"];

/// Writers with separate keys, which write increasing numbers and record the outcomes.
struct Writers {
    stop: Arc<AtomicBool>,
    history: Arc<Mutex<WriteHistory>>,
    done: Arc<AtomicU64>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

/// Reads random keys and checks that reads are linearizable. Each key has one writer and increasing values, so a read must not return less
/// than was acknowledged or read before it started. The exception is the value of a write of unknown outcome, which may take effect at any
/// time.
async fn read(client: Client, stop: Arc<AtomicBool>, history: Arc<Mutex<WriteHistory>>, seed: u64) {
    let mut rng = rand::rngs::SmallRng::seed_from_u64(seed);
    while !stop.load(Ordering::Relaxed) {
        let chosen = {
            let history = history.lock().unwrap();
            let at = rng.random_range(0..history.keys.len().max(1));
            history
                .keys
                .iter()
                .nth(at)
                .map(|(key, (last, _))| (key.clone(), *last.max(history.highest_read.get(key).unwrap_or(&0))))
        };
        let Some((key, floor)) = chosen else {
            tokio::time::sleep(Duration::from_millis(5)).await;
            continue;
        };
        let Ok(row) = client.get(&key).deadline(Duration::from_secs(3)).await else { continue };
        let value = row.map_or(0, |row| counter_in(&row.value));
        let mut history = history.lock().unwrap();
        let may_come_late =
            history.keys[&key].1.contains(&value) || history.unknown_values.contains(&(key.clone(), value));
        assert!(value >= floor || may_come_late, "{key} was {floor}, and then {value} was read");
        let found_keys = history.highest_read.entry(key).or_default();
        *found_keys = value.max(*found_keys);
        history.reads += 1;
    }
}

/// Returns the number at the start of a value.
fn counter_in(value: &[u8]) -> u64 {
    std::str::from_utf8(value).unwrap().split(' ').next().unwrap().parse().unwrap()
}

#[derive(Default)]
struct WriteHistory {
    /// By key: the last acknowledged value, and later values whose outcome is unknown.
    keys: BTreeMap<String, (u64, Vec<u64>)>,
    outcomes: BTreeMap<&'static str, u64>,
    /// By key: the highest value that was read.
    highest_read: BTreeMap<String, u64>,
    /// Values whose outcome is unknown, including those before a later acknowledged value.
    unknown_values: BTreeSet<(String, u64)>,
    reads: u64,
}

impl Writers {
    async fn start(cluster: &Cluster, count: usize, history: Arc<Mutex<WriteHistory>>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let done = Arc::new(AtomicU64::new(0));
        let client = cluster.client().await;
        let mut tasks = Vec::new();
        for writer in 0..count {
            let (client, stop, history, done) = (client.clone(), stop.clone(), history.clone(), done.clone());
            tasks.push(tokio::spawn(async move {
                let mut rng = rand::rngs::SmallRng::seed_from_u64(writer as u64);
                while !stop.load(Ordering::Relaxed) {
                    let key = format!("writer{writer}/{}", rng.random_range(0..50));
                    let value = {
                        let mut history = history.lock().unwrap();
                        let (last, unknown) = history.keys.entry(key.clone()).or_default();
                        unknown.last().unwrap_or(last) + 1
                    };
                    let padded = format!("{value} {}", "x".repeat(rng.random_range(0..400)));
                    let result = client.put(&key, padded).deadline(Duration::from_secs(3)).await;
                    let mut history = history.lock().unwrap();
                    *history.outcomes.entry(outcome(&result)).or_default() += 1;
                    let (last, unknown) = history.keys.entry(key.clone()).or_default();
                    match outcome(&result) {
                        "done" => {
                            *last = value;
                            unknown.clear();
                            done.fetch_add(1, Ordering::Relaxed);
                        }
                        "unknown" => {
                            unknown.push(value);
                            history.unknown_values.insert((key, value));
                        }
                        _ => {}
                    }
                }
            }));
        }
        for reader in 0..2 {
            tasks.push(tokio::spawn(read(client.clone(), stop.clone(), history.clone(), reader)));
        }
        Self { stop, history, done, tasks }
    }

    async fn write_more(&self, count: u64) {
        let goal = self.done.load(Ordering::Relaxed) + count;
        wait_until("writes continue", async || self.done.load(Ordering::Relaxed) >= goal).await;
    }

    async fn stop(self) -> Arc<Mutex<WriteHistory>> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        self.history
    }
}

/// Checks that each key has its last acknowledged value, or a later one whose outcome was unknown.
async fn check_no_write_is_lost(client: &Client, history: &Arc<Mutex<WriteHistory>>) {
    let keys = history.lock().unwrap().keys.clone();
    assert!(keys.len() > 20, "too few keys for a meaningful check");
    for (key, (last, unknown)) in keys {
        let row = client.get(&key).deadline(TIMEOUT).await.unwrap();
        let value = row.map_or(0, |row| counter_in(&row.value));
        assert!(
            value == last || unknown.contains(&value),
            "{key} is {value}, acknowledged was {last}, unknown are {unknown:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_node_loses_no_acknowledged_write() {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_with_closed_stderr(binary(), data.path(), &SMALL_LOG_FLAGS);
    let client = cluster.client().await;
    let writers = Writers::start(&cluster, 8, Arc::default()).await;
    let mut longest = Duration::ZERO;
    for victim in 0..3 {
        writers.write_more(300).await;
        let before = wait_for_nodes(&client, |_| true).await;
        let process = before[victim].process;
        let killed = Instant::now();
        signal(process, "KILL");
        writers.write_more(20).await;
        longest = longest.max(killed.elapsed());
        let id = before[victim].id;
        let back =
            |nodes: &[shkv_client::NodeStatus]| nodes.iter().any(|node| node.id == id && node.process != process);
        wait_for_nodes(&client, back).await;
        writers.write_more(300).await;
    }
    let history = writers.stop().await;
    let after = wait_until_converged(&client).await;
    check_no_write_is_lost(&client, &history).await;
    let snapshots: u64 = after.iter().flat_map(|node| &node.replicas).map(|replica| replica.snapshots_installed).sum();
    let history = history.lock().unwrap();
    println!(
        "outcomes {:?}, reads {}, longest pause {longest:?}, snapshots {snapshots}",
        history.outcomes, history.reads
    );
    assert!(history.reads > 100, "too few reads for a meaningful check");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_behind_log_catches_up_by_snapshot() {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), &[&SMALL_LOG_FLAGS[..], &["--replace-after", "1h"]].concat());
    let client = cluster.client().await;
    let writers = Writers::start(&cluster, 8, Arc::default()).await;
    writers.write_more(100).await;
    let victim = node_statuses(&client).await[0].clone();
    signal(victim.process, "STOP");
    // A stopped process still receives what its sockets hold: up to 64 messages for each shard, which may be sent after the signal.
    const ENTRIES_IN_SOCKETS_MAX: u64 = 128;
    writers.write_more(100).await;
    let mut others = Vec::new();
    for node in client.status().await.unwrap().map.unwrap().nodes.into_iter().filter(|node| node.id != victim.id) {
        others.push(Client::connect([node.addr]).await.unwrap()); // a balancer's status may be older than the signal
    }
    let replicas_of_others = async || {
        let mut replicas = Vec::new();
        for other in &others {
            replicas.extend(node_statuses(other).await.remove(0).replicas);
        }
        replicas
    };
    let received_max = replicas_of_others().await.iter().map(|it| it.log_last).max().unwrap() + ENTRIES_IN_SOCKETS_MAX;
    // Either node may lead, and a leader keeps its log for longer.
    wait_for("the others give up the log of a shard", replicas_of_others, |replicas| {
        let mut shards = BTreeSet::new();
        replicas.iter().filter(|it| it.log_first > received_max + 1).any(|it| !shards.insert(it.shard))
    })
    .await;
    signal(victim.process, "CONT");
    let caught_up = |nodes: &[shkv_client::NodeStatus]| {
        let node = nodes.iter().find(|node| node.id == victim.id);
        node.is_some_and(|node| node.replicas.iter().any(|replica| replica.snapshots_installed > 0))
    };
    wait_for_nodes(&client, caught_up).await;
    let history = writers.stop().await;
    wait_until_converged(&client).await;
    check_no_write_is_lost(&client, &history).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_kill_loses_no_acknowledged_write() {
    let data = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(binary(), data.path(), &SMALL_LOG_FLAGS);
    let history: Arc<Mutex<WriteHistory>> = Arc::default();
    for _ in 0..4 {
        let client = cluster.client().await;
        let processes: Vec<u32> = node_statuses(&client).await.iter().map(|node| node.process).collect();
        let writers = Writers::start(&cluster, 8, history.clone()).await;
        writers.write_more(400).await;
        cluster.kill_all(&processes);
        writers.stop().await;
        cluster.restart();
        let client = cluster.client().await;
        check_no_write_is_lost(&client, &history).await;
    }
    println!("outcomes {:?}", history.lock().unwrap().outcomes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signal_stops_server_gracefully() {
    for spawn in ["embedded", "process"] {
        let data = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::start(binary(), data.path(), &["--spawn", spawn]);
        let client = cluster.client().await;
        let children: Vec<u32> = node_statuses(&client).await.iter().map(|node| node.process).collect();
        let writers = Writers::start(&cluster, 4, Arc::default()).await;
        writers.write_more(100).await;
        let status = cluster.terminate();
        assert_eq!(status.code(), Some(0), "{spawn}");
        let history = writers.stop().await;
        if spawn == "process" {
            assert!(children.iter().all(|child| !is_alive(*child)), "a node still runs after `shkv up` has stopped");
        }
        cluster.restart();
        check_no_write_is_lost(&cluster.client().await, &history).await;
    }
}

/// Collects the files in a directory and its subdirectories, until they exceed `bytes_max` in total.
fn files(folder: &Path, bytes_max: u64, out: &mut Vec<(String, Vec<u8>)>, bytes: &mut u64) {
    let Ok(entries) = std::fs::read_dir(folder) else { return };
    let mut paths: Vec<_> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    paths.sort();
    for path in paths {
        if *bytes > bytes_max {
            return;
        }
        if path.is_dir() {
            files(&path, bytes_max, out, bytes);
        } else if let Ok(content) = std::fs::read(&path)
            && let Ok(text) = String::from_utf8(content)
        {
            *bytes += text.len() as u64;
            out.push((path.to_string_lossy().into_owned(), text.into_bytes()));
        }
    }
}

/// Returns real data as rows: the package index of the machine, or else the sources in cargo's registry.
fn real_rows() -> BTreeMap<String, Vec<u8>> {
    let index = std::process::Command::new("apt-cache")
        .arg("dumpavail")
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    let mut rows = BTreeMap::new();
    for stanza in String::from_utf8_lossy(&index).split("\n\n").filter(|stanza| !stanza.is_empty()).take(20_000) {
        let name = stanza.lines().find_map(|line| line.strip_prefix("Package: ")).unwrap_or_default();
        let version = stanza.lines().find_map(|line| line.strip_prefix("Version: ")).unwrap_or_default();
        rows.insert(format!("pkg/{name}/{version}"), stanza.as_bytes().to_vec());
    }
    if rows.len() < 1_000 {
        let home = std::env::var("CARGO_HOME").unwrap_or_else(|_| format!("{}/.cargo", std::env::var("HOME").unwrap()));
        let (mut found, mut bytes) = (Vec::new(), 0);
        files(&Path::new(&home).join("registry/src"), 12 << 20, &mut found, &mut bytes);
        rows = found.into_iter().map(|(path, content)| (format!("pkg/{path}"), content)).collect();
    }
    rows
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_and_range_preserve_bytes() {
    let rows = real_rows();
    assert!(rows.len() > 500, "only {} rows of real data on this machine", rows.len());
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), &[]);
    let input = data.path().join("rows.jsonl");
    let mut file = std::io::BufWriter::new(std::fs::File::create(&input).unwrap());
    for (key, value) in &rows {
        let value = std::str::from_utf8(value).unwrap();
        serde_json::to_writer(&mut file, &serde_json::json!({ "key": key, "value": value })).unwrap();
        file.write_all(b"\n").unwrap();
    }
    drop(file);
    let loaded = cluster.command(&["load", input.to_str().unwrap(), "--timeout", "60s"]).output().unwrap();
    assert!(loaded.status.success(), "{}", String::from_utf8_lossy(&loaded.stderr));
    let mut prefixes: Vec<String> =
        rows.keys().step_by(rows.len() / 5).map(|key| key.chars().take(key.len() * 2 / 3).collect()).collect();
    prefixes.push(String::new());
    for prefix in prefixes {
        for reverse in [false, true] {
            let mut args = vec!["range", "--prefix", &prefix, "--output", "jsonl", "--timeout", "60s"];
            if reverse {
                args.push("--reverse");
            }
            let output = cluster.command(&args).output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            let mut expected: Vec<_> = rows.iter().filter(|(key, _)| key.starts_with(&prefix)).collect();
            if reverse {
                expected.reverse();
            }
            let lines: Vec<&str> = std::str::from_utf8(&output.stdout).unwrap().lines().collect();
            assert_eq!(lines.len(), expected.len(), "prefix {prefix:?}");
            for (line, (key, value)) in lines.iter().zip(expected) {
                let row: serde_json::Value = serde_json::from_str(line).unwrap();
                assert_eq!(row["key"].as_str().unwrap(), key);
                assert!(row["value"].as_str().unwrap().as_bytes() == &value[..], "the value of {key} differs");
            }
        }
    }
    let output = cluster.command(&["count", "--prefix", "pkg/"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), rows.len().to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_connections_do_not_affect_clients() {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), &["--spawn", "process"]);
    let client = cluster.client().await;
    let status = node_statuses(&client).await;
    let mut targets = vec![(cluster.addr(), cluster.pid())];
    for node in cluster.ready()["nodes"].as_array().unwrap() {
        targets.push((node["addr"].as_str().unwrap().to_owned(), node["pid"].as_u64().unwrap() as u32));
    }
    assert_eq!(targets.len(), 1 + status.len());
    for (_, process) in &targets[1..] {
        assert!(resident_bytes(*process) < 60 << 20, "an idle node uses {} bytes of memory", resident_bytes(*process));
    }
    let writers = Writers::start(&cluster, 4, Arc::default()).await;
    let mut rng = rand::rngs::SmallRng::seed_from_u64(1);
    let mut held = Vec::new();
    for (addr, _) in &targets {
        for n in 0..60_usize {
            let mut stream = TcpStream::connect(addr).unwrap();
            let mut bytes: Vec<u8> = (0..rng.random_range(1..3_000)).map(|_| rng.random()).collect();
            match n % 4 {
                0 => bytes = [&[0xff; 4][..], &bytes].concat(), // announces a frame of 4 GiB
                1 => bytes = [&4_000_u32.to_le_bytes()[..], &bytes[..bytes.len().min(1_000)]].concat(), // an incomplete frame
                _ => {}
            }
            let _ = stream.write_all(&bytes); // the connection may have been closed
            held.push(stream);
        }
    }
    writers.write_more(300).await;
    let before = client.get("hostile").await.unwrap();
    assert!(before.is_none());
    for (addr, process) in &targets {
        assert!(is_alive(*process), "{addr} has ended");
        let bytes = resident_bytes(*process);
        assert!(bytes < 200 << 20, "{addr} uses {bytes} bytes of memory");
    }
    let is_closed = |stream: &mut TcpStream| {
        stream.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        !matches!(stream.read(&mut [0; 1]), Err(error) if error.kind() == std::io::ErrorKind::WouldBlock)
    };
    let count_closed = async || held.iter_mut().map(is_closed).filter(|closed| *closed).count();
    wait_for("connections with invalid frames are closed", count_closed, |closed| *closed > targets.len() * 40).await;
    let history = writers.stop().await;
    assert_eq!(history.lock().unwrap().outcomes.keys().copied().collect::<Vec<_>>(), ["done"]);
}

#[test]
fn failed_start_reports_cause() {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), &[]);
    let fails = |args: &[&str], expected: &[&str]| {
        let output = std::process::Command::new(binary()).args(args).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success(), "{args:?} must fail");
        for word in expected {
            assert!(text.contains(word), "{args:?}: {word:?} is not in the error {text:?}");
        }
    };
    let other = tempfile::tempdir().unwrap();
    let fresh = other.path().join("fresh");
    let fresh = fresh.to_str().unwrap();
    let ours = data.path().to_str().unwrap();
    let any = ["--http", "127.0.0.1:0"];
    fails(&["up", "--data", ours, "--listen", "127.0.0.1:0", any[0], any[1]], &["in use"]);
    fails(&["up", "--data", fresh, "--listen", &cluster.addr(), any[0], any[1]], &[&cluster.addr(), "in use"]);
    fails(&["up", "--data", "/dev/null/nowhere", "--listen", "127.0.0.1:0", any[0], any[1]], &["/dev/null/nowhere"]);
    let few = other.path().join("few");
    fails(&["up", "--nodes", "2", "--replicas", "3", "--data", few.to_str().unwrap()], &["replicas"]);
    fails(&["put", "k", "v", "--addr", &cluster.addr(), "--keyspace", "nope"], &["nope"]);
    fails(&["get", "k", "--addr", "127.0.0.1:1"], &["127.0.0.1:1"]);
    fails(&["put", &"k".repeat(5_000), "v", "--addr", &cluster.addr()], &["4096"]);
    drop(cluster);
    fails(&["up", "--nodes", "5", "--data", ours, "--listen", "127.0.0.1:0", any[0], any[1]], &["3", "5"]);
    // Nodes of two clusters in one data directory are refused.
    let second = tempfile::tempdir().unwrap();
    drop(Cluster::start(binary(), second.path(), &[]));
    std::fs::rename(data.path().join("Server0"), data.path().join("away")).unwrap();
    std::fs::rename(second.path().join("Server0"), data.path().join("Server0")).unwrap();
    fails(&["up", "--data", ours, "--listen", "127.0.0.1:0", any[0], any[1]], &["cluster"]);
}

/// Flips a bit in a node's log, in a part that was durable.
fn corrupt_log(node: &Path) {
    let segment = std::fs::read_dir(node.join("log")).unwrap().map(|entry| entry.unwrap().path());
    let segment = segment.filter(|path| path.extension().is_some_and(|end| end == "log")).min().unwrap();
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[4_096 + 40] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_log_file_is_named() {
    let data = tempfile::tempdir().unwrap();
    let flags = ["--spawn", "process", "--table-bytes", "64MiB", "--replace-after", "5s"];
    let mut cluster = Cluster::start(binary(), data.path(), &flags);
    let client = cluster.client().await;
    for n in 0..20 {
        client.put(format!("key{n}"), "value").await.unwrap();
    }
    assert!(cluster.terminate().success());
    let node = data.path().join("Server1");
    corrupt_log(&node);
    let args = ["node", "--name", "Server1", "--listen", "127.0.0.1:0", "--data", node.to_str().unwrap()];
    let output = std::process::Command::new(binary()).args(args).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && text.contains("damaged") && text.contains("Server1"), "{text}");

    // The other nodes continue, and the damaged one is replaced.
    cluster.restart();
    let client = cluster.client().await;
    assert_eq!(client.count(..).prefix("key").await.unwrap(), 20);
    let has_one_server1 = |map: &Map| map.nodes.iter().filter(|node| node.name == "Server1").count() == 1;
    wait_for_status(&client, |status| {
        is_fully_replicated(status, 3) && status.map.as_ref().is_some_and(has_one_server1)
    })
    .await;
    wait_until("the damaged data is kept", async || data.path().join("damaged/Server1/log").exists()).await;
    assert!(cluster.terminate().success());

    // If two nodes are damaged, no data is deleted.
    let names = || {
        let entries = std::fs::read_dir(data.path()).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect::<BTreeSet<_>>()
    };
    let before = names();
    let nodes = before.iter().filter(|name| name.starts_with("Server"));
    nodes.take(2).for_each(|name| corrupt_log(&data.path().join(name)));
    let args = ["up", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data", data.path().to_str().unwrap()];
    let output = std::process::Command::new(binary()).args(args).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && text.contains("2 of 3 nodes do not start"), "{text}");
    assert_eq!(names(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupted_rows_are_never_returned() {
    let data = tempfile::tempdir().unwrap();
    let flags = ["--spawn", "process", "--table-bytes", "1MiB", "--cache-bytes", "1MiB", "--replace-after", "5s"];
    let cluster = Cluster::start(binary(), data.path(), &flags);
    let client = cluster.client().await;
    let value = |n: u32| crate::space::random_bytes(n.into(), 4_000);
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..40 {
        let client = client.clone();
        writers.spawn(async move {
            for n in writer * 100..(writer + 1) * 100 {
                client.put(format!("key{n:05}"), value(n)).await.unwrap();
            }
        });
    }
    writers.join_all().await;
    let id = |status: &StatusDone| {
        let nodes = &status.map.as_ref()?.nodes;
        nodes.iter().find(|node| node.name == "Server1").map(|node| node.id)
    };
    let before = id(&client.status().await.unwrap());

    // Flip a bit in every page but the first one while the node is running.
    let rows = std::fs::OpenOptions::new().read(true).write(true).open(data.path().join("Server1/rows.redb")).unwrap();
    let pages = rows.metadata().unwrap().len() / 4_096;
    assert!(pages > 1_000, "{pages} pages");
    for at in (1..pages).map(|page| page * 4_096 + 2_000) {
        let mut byte = [0];
        rows.read_exact_at(&mut byte, at).unwrap();
        rows.write_all_at(&[byte[0] ^ 1], at).unwrap();
    }
    for _ in 0..2 {
        for n in 0..4_000 {
            let row = client.get(format!("key{n:05}")).await.unwrap().expect("the row exists");
            assert!(row.value == value(n), "row {n} has a wrong value");
        }
    }
    wait_for_status(&client, |status| is_fully_replicated(status, 3) && id(status).is_some() && id(status) != before)
        .await;
    assert_eq!(client.count(..).prefix("key").await.unwrap(), 4_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_cluster_restarts_immediately() {
    let data = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(binary(), data.path(), &["--spawn", "process"]);
    cluster.client().await.put("k", "v").await.unwrap();
    cluster.kill_all(&[]); // kills only `up`; its nodes notice that and exit
    cluster.restart();
    assert_eq!(&cluster.client().await.get("k").await.unwrap().unwrap().value[..], b"v");
}

/// A leader is frozen until another is elected, and resumes with a read request waiting in its socket.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_leader_serves_no_stale_reads() {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), &["--spawn", "process", "--shards", "1"]);
    let client = cluster.client().await;
    client.put("k", "old").await.unwrap();
    let shard = ShardId(1);
    let leads =
        |node: &&shkv_client::NodeStatus| node.replicas.iter().any(|replica| replica.shard == shard && replica.leads);
    let status = wait_for_nodes(&client, |nodes| nodes.iter().any(|node| leads(&node))).await;
    let leader = status.iter().find(leads).unwrap();
    let addr = cluster.ready()["nodes"].as_array().unwrap().iter().find(|node| node["pid"] == leader.process).unwrap();
    let link = Link::open(addr["addr"].as_str().unwrap(), Hello::new(None, Role::Client), |_| Ok(()));
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    link.connected(deadline).await.unwrap();
    let keyspace = KeyspaceId(1);
    let get = Get { keyspace, key: b"k", consistency: Consistency::Linearizable };
    let get = Frame::new(Header { shard, ..Header::new(Kind::Get) }, codec::encode(&get).unwrap(), vec![]);
    let (_, value) = link.ask::<GetDone>(get.clone(), deadline).await.unwrap();
    assert_eq!(&value[..], b"old");
    for round in 0..3 {
        signal(leader.process, "STOP");
        let new = format!("new{round}");
        // The frozen leader does not respond. Retries write the same value, so an unknown outcome is harmless.
        let put = async || client.put("k", new.clone()).deadline(Duration::from_secs(1)).await;
        wait_for("another leader accepts a write", put, Result::is_ok).await.unwrap();
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        let (sender, answer) = tokio::sync::oneshot::channel();
        link.submit(get.clone(), deadline, move |result| drop(sender.send(result))).await;
        signal(leader.process, "CONT");
        let answer = answer.await.unwrap().unwrap();
        if answer.header.kind == Kind::Done {
            assert_eq!(&answer.tail[..], new.as_bytes(), "a former leader returned a stale value");
        }
        wait_until_converged(&client).await;
    }
}

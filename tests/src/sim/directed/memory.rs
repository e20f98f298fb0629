//! Scenarios in which the clients of all ports need more memory than the members have.

use super::etcd::gateway;
use super::fairness::connect;
use super::overload::{PATIENCE, execute, prepare};
use super::{ClientResult, Scenario, run_directed};
use crate::sim::redis_workload::{Reply, read_line, send_pipeline_within};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use crate::sim::workload;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use rand::RngExt;
use serde_json::json;
use shkv_client::{ClientConfig, Error};
use shkv_net::member::Scale;
use shkv_net::platform::{self, net};
use shkv_proto::limits::VALUE_BYTES_MAX;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

/// Clients send large requests, blocks and long pipelines, read slowly, stall and vanish. The others are served or
/// refused. Afterwards nothing is charged, and requests of the largest size succeed.
pub const TINY_POOLS: Scenario = Scenario {
    name: "tiny-pools",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, crowd),
};

/// An upload that hardly advances holds the memory for which others wait. Status reports it, until it ends.
pub const STARVED_MEMBER: Scenario = Scenario {
    name: "starved-member",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, starve),
};

/// Uploads keep the queue of a shard full. Small writes, such as the renewals of locks, are not starved.
pub const WRITES_BESIDE_UPLOADS: Scenario = Scenario {
    name: "writes-beside-uploads",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, write_beside_uploads),
};

/// An upload that hardly advances has the turn. A native upload behind it is refused in time, and its connection is
/// served afterwards. A Redis upload behind it ends with the reset of its connection.
pub const WAITING_UPLOADS: Scenario = Scenario {
    name: "waiting-uploads",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, wait_behind_upload),
};

const HTTP_PORT: u16 = 8080;
const ETCD_PORT: u16 = 2379;
/// The size of a large value: a few of them fill a tiny pool.
const LARGE_BYTES: usize = 300_000;

/// The addresses of a balancer.
#[derive(Clone)]
struct Ports {
    native: Vec<String>,
    redis: String,
    http: String,
    etcd: String,
}

fn configure(run: &mut Run) {
    run.sim.pools = Some(Scale::Tiny);
    run.cluster.shards = 1;
    run.cluster.http_port = Some(HTTP_PORT);
    run.cluster.etcd_port = Some(ETCD_PORT);
    run.cluster.replace_after = Duration::from_secs(600);
    run.cluster.tuning.history_bytes = super::LARGE_HISTORY_BYTES;
    run.cluster.disk_bytes = 1 << 30;
    run.cluster.nodes.iter().for_each(|node| node.disk.set_capacity(1 << 30));
}

fn ports(run: &mut Run) -> Ports {
    let redis = prepare(run).remove(0);
    let ip = run.sim.hosts[run.cluster.balancers[0]].ip;
    let native = run.cluster.addrs(&run.sim)[..1].to_vec();
    Ports { native, redis, http: format!("{ip}:{HTTP_PORT}"), etcd: format!("{ip}:{ETCD_PORT}") }
}

fn text(bytes: usize) -> String {
    "v".repeat(bytes)
}

async fn pause_up_to(ms: u64) {
    let ms = platform::rng().random_range(0..ms);
    sleep(Duration::from_millis(ms)).await;
}

fn redis_command(words: &[&str]) -> String {
    words.iter().fold(format!("*{}\r\n", words.len()), |text, word| format!("{text}${}\r\n{word}\r\n", word.len()))
}

fn http_request(line: &str, headers: &str, body: &str) -> String {
    format!("{line} HTTP/1.0\r\nhost: localhost\r\n{headers}content-length: {}\r\n\r\n{body}", body.len())
}

/// Sends a request, and returns the whole response.
async fn http_call(addr: &str, request: &str) -> Result<String, Box<dyn std::error::Error + Send + Sync>> {
    let mut stream = net::connect(addr).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    timeout(PATIENCE, stream.read_to_string(&mut response)).await??;
    Ok(response)
}

/// Repeats a request while it is refused without an effect, and checks the start of its response.
async fn expect_http(addr: &str, request: &str, status: &str) -> ClientResult {
    for _ in 0..100 {
        match http_call(addr, request).await? {
            response if response[9..].starts_with(status) => return Ok(()),
            response if response.contains("\"unavailable\"") => {}
            response if response.contains("too many requests") => {}
            response => return Err(format!("memory: {request:.40} gets {response:.300}").into()),
        }
        sleep(Duration::from_millis(200)).await;
    }
    Err(format!("memory: {request:.40} is always refused").into())
}

fn etcd_put(key: &str, value_bytes: usize) -> String {
    let body = json!({ "key": gateway::encode(key), "value": gateway::encode(&text(value_bytes)) });
    http_request("POST /v3/kv/put", "", &body.to_string())
}

fn crowd(run: &mut Run) {
    let ports = ports(run);
    let first = ports.clone();
    run.run_clients("the first large rows", async move {
        execute(&mut connect(&first.redis).await, format!("SET large {}", text(LARGE_BYTES / 10))).await?;
        expect_http(&first.http, &http_request("PUT /v1/kv/default/large", "", &text(LARGE_BYTES)), "200").await?;
        while expect_http(&first.etcd, &etcd_put("large", LARGE_BYTES), "200").await.is_err() {
            sleep(Duration::from_millis(100)).await; // its keyspace is being created
        }
        Ok(())
    });
    let all = ports.clone();
    run.run_clients("memory: a transaction or another request", async move {
        let mut patient: Vec<BoxFuture<'_, ClientResult>> = vec![watch_large_values(&all).boxed()];
        patient.extend((0..8).map(|_| send_block(&all.redis).boxed()));
        patient.extend((0..2).map(|number| send_long_pipeline(&all.redis, number).boxed()));
        patient.extend((0..4).map(|_| use_each_port(&all).boxed()));
        let stalled = join_all(stalling_requests(&all).map(|(addr, request)| stall(addr, request)));
        let (stalled, results) = tokio::join!(biased; stalled, join_all(patient));
        drop(stalled);
        results.into_iter().collect()
    });
    run.check_members_are_idle();
    run.run_clients("the largest requests", async move {
        let value = text(VALUE_BYTES_MAX);
        execute(&mut connect(&ports.redis).await, format!("SET absent {value} XX")).await?;
        let upload = http_request("PUT /v1/kv/default/absent", "if-match: *\r\nshkv-deadline-ms: 25000\r\n", &value);
        expect_http(&ports.http, &upload, "412").await?;
        expect_http(&ports.etcd, &etcd_put("largest", 1 << 20), "200").await?;
        put_absent(&workload::connect(&ports.native).await, VALUE_BYTES_MAX).await
    });
}

/// Returns the requests of clients that never read, or never send their last byte.
fn stalling_requests(ports: &Ports) -> impl Iterator<Item = (&str, String)> {
    let cut = |mut request: String| {
        request.truncate(request.len() - 3);
        request
    };
    let all_keys = gateway::all_keys(json!({ "start_revision": 1 }));
    let requests = [
        (&ports.redis, cut(redis_command(&["SET", "cut", &text(LARGE_BYTES / 2)]))),
        (&ports.redis, "GET large\r\n".repeat(100)),
        (&ports.http, cut(http_request("PUT /v1/kv/default/cut", "", &text(LARGE_BYTES / 2)))),
        (&ports.http, http_request("GET /v1/kv/default/large", "", "")),
        (&ports.http, http_request("GET /v1/watch/default?key=large&initial", "", "")),
        (&ports.etcd, cut(etcd_put("cut", LARGE_BYTES / 2))),
        (&ports.etcd, http_request("POST /v3/kv/range", "", &all_keys.to_string())),
        (&ports.etcd, http_request("POST /v3/watch", "", &json!({ "create_request": all_keys }).to_string())),
    ];
    let copies = |(addr, request): (_, String)| std::iter::repeat_n((String::as_str(addr), request), 4);
    requests.into_iter().flat_map(copies)
}

/// Sends a request. Half of the clients vanish soon, and the others return their open connection.
async fn stall(addr: &str, request: String) -> Option<net::TcpStream> {
    pause_up_to(300).await;
    let mut stream = net::connect(addr).await.ok()?;
    timeout(Duration::from_secs(3), stream.write_all(request.as_bytes())).await.ok()?.ok()?;
    pause_up_to(300).await;
    let stays: bool = platform::rng().random();
    stays.then_some(stream)
}

/// Sends a block that is larger than half of a tiny pool.
async fn send_block(addr: &str) -> ClientResult {
    pause_up_to(10).await;
    // The condition fails, so the values need no space on the disks.
    let sets = (0..40).map(|number| format!("SET absent/{number} {} XX", text(10_000)));
    let lines = Vec::from_iter(["MULTI".into()].into_iter().chain(sets).chain(["EXEC".into()]));
    match send_pipeline_within(&mut connect(addr).await, &lines, PATIENCE).await {
        Reply::Values(values) if values.len() == 40 => Ok(()),
        Reply::Values(_) | Reply::Failed(_) | Reply::Unknown => Err("memory: a transaction is not executed".into()),
    }
}

/// Sends more than the memory for pipelines before it reads. Each command must have been executed once, or refused.
async fn send_long_pipeline(addr: &str, number: usize) -> ClientResult {
    const STEPS: usize = 300;
    let counter = format!("steps/{number}");
    let step = format!("GET large\r\n{}INCR {counter}\r\n", redis_command(&["SET", "absent", &text(10_000), "XX"]));
    let mut redis = connect(addr).await;
    let sent = timeout(PATIENCE, redis.write_all(step.repeat(STEPS).as_bytes())).await;
    sent.map_err(|_| "memory: a long pipeline stalls")?.map_err(|_| "memory: a long pipeline is disconnected")?;
    let mut counted = 0;
    for _ in 0..3 * STEPS {
        match timeout(PATIENCE, read_line(&mut redis)).await?? {
            line if line.starts_with(':') => counted += 1,
            line if line == "$-1" || line.starts_with("-TRYAGAIN") => {}
            line if line.starts_with('$') => drop(read_line(&mut redis).await?),
            line => return Err(format!("memory: a long pipeline gets {line:?}").into()),
        }
    }
    let stored = execute(&mut connect(addr).await, format!("INCRBY {counter} 0")).await?;
    if stored != counted.to_string() {
        return Err(format!("memory: {counted} increments were acknowledged, and {stored} executed").into());
    }
    Ok(())
}

async fn put_absent(client: &shkv_client::Client, value_bytes: usize) -> ClientResult {
    match client.put("absent", text(value_bytes)).if_present().deadline(PATIENCE).await {
        Err(Error::Condition { .. }) => Ok(()),
        other => Err(format!("memory: a native put of {value_bytes} bytes ends with {other:?}").into()),
    }
}

/// Writes and reads large values at the native, HTTP and etcd ports.
async fn use_each_port(ports: &Ports) -> ClientResult {
    let vanishing = workload::connect(&ports.native).await;
    drop(timeout(Duration::from_millis(15), put_absent(&vanishing, LARGE_BYTES)).await);
    drop(vanishing);
    put_absent(&workload::connect(&ports.native).await, LARGE_BYTES).await?;
    let upload = http_request("PUT /v1/kv/default/absent", "if-match: *\r\n", &text(LARGE_BYTES / 2));
    expect_http(&ports.http, &upload, "412").await?;
    expect_http(&ports.http, &http_request("GET /v1/kv/default/large", "", ""), "200").await?;
    let range = json!({ "key": gateway::encode("large") }).to_string();
    expect_http(&ports.etcd, &http_request("POST /v3/kv/range", "", &range), "200").await
}

/// Receives a large value from an HTTP watch and from an etcd watch, beside others that do not read.
async fn watch_large_values(ports: &Ports) -> ClientResult {
    sleep(Duration::from_millis(400)).await;
    let create = json!({ "create_request": gateway::all_keys(json!({ "start_revision": 1 })) });
    let watches = [
        (&ports.http, http_request("GET /v1/watch/default?key=large&initial", "", ""), "/value", text(LARGE_BYTES)),
        (
            &ports.etcd,
            http_request("POST /v3/watch", "", &create.to_string()),
            "/result/events/0/kv/value",
            gateway::encode(&text(LARGE_BYTES)),
        ),
    ];
    for (addr, request, pointer, expected) in watches {
        let mut stream = connect(addr).await;
        stream.write_all(request.as_bytes()).await?;
        let mut lines = stream.lines();
        let line = loop {
            match timeout(PATIENCE, lines.next_line()).await??.ok_or("memory: a watch that is read ends")? {
                line if line.len() > LARGE_BYTES => break line,
                _ => sleep(Duration::from_millis(50)).await,
            }
        };
        if serde_json::from_str::<serde_json::Value>(&line)?.pointer(pointer) != Some(&json!(expected)) {
            return Err(format!("memory: a watch returns {line:.200}").into());
        }
    }
    Ok(())
}

fn starve(run: &mut Run) {
    let ports = ports(run);
    run.run_clients("a slow upload", async move {
        let is_starved = async || {
            http_call(&ports.http, &http_request("GET /v1/status", "", ""))
                .await
                .map(|status| status.contains("wait for memory for HTTP bodies"))
        };
        let upload =
            http_request("PUT /v1/kv/default/absent", "if-match: *\r\nshkv-deadline-ms: 50000\r\n", &text(200_000));
        let mut slow = net::connect(&ports.http).await?;
        slow.write_all(&upload.as_bytes()[..1_000]).await?;
        let trickle = async {
            let mut states = vec![];
            for _ in 0..12 {
                sleep(Duration::from_secs(1)).await;
                slow.write_all(b"v").await?;
                states.push(is_starved().await?);
            }
            drop(slow);
            if states[5] || !states[11] {
                Err(format!("memory: status says starved: {states:?}").into())
            } else {
                Ok(())
            }
        };
        let waiting = async {
            sleep(Duration::from_millis(100)).await;
            expect_http(&ports.http, &upload, "412").await
        };
        tokio::try_join!(biased; trickle, waiting)?;
        if is_starved().await? { Err("memory: status stays starved".into()) } else { Ok(()) }
    });
}

fn wait_behind_upload(run: &mut Run) {
    let ports = ports(run);
    run.run_clients("uploads behind a slow one", async move {
        let upload = redis_command(&["SET", "absent", &text(2 * LARGE_BYTES), "XX"]);
        let config = ClientConfig { through_balancer: true, ..ClientConfig::default() };
        let native = workload::connect_with(&ports.native, config).await;
        native.put("small", "").await?;
        let mut slow = connect(&ports.redis).await;
        slow.write_all(&upload.as_bytes()[..LARGE_BYTES]).await?;
        let trickle = async {
            loop {
                sleep(Duration::from_millis(500)).await;
                slow.write_all(b"v").await?;
            }
        };
        let waiting = async {
            sleep(Duration::from_secs(1)).await;
            match native.put("absent", text(LARGE_BYTES)).if_present().await {
                Err(Error::Unavailable { .. }) => {}
                other => return Err(format!("memory: an upload that has waited ends with {other:?}").into()),
            }
            native.put("small", "").await?;
            vanish_while_waiting(&ports.redis, &upload.as_bytes()[..LARGE_BYTES / 2]).await
        };
        tokio::select! { // the slow upload ends only with an error
            biased;
            result = waiting => result,
            result = trickle => result,
        }
    });
}

/// Sends the start of a request as a subscriber, and closes. A message then causes a reset, which must end the wait.
async fn vanish_while_waiting(addr: &str, start: &[u8]) -> ClientResult {
    let mut gone = connect(addr).await;
    execute(&mut gone, "SUBSCRIBE news".into()).await?;
    gone.write_all(start).await?;
    sleep(Duration::from_secs(1)).await;
    drop(gone);
    let mut other = connect(addr).await;
    execute(&mut other, "PUBLISH news 1".into()).await?;
    sleep(Duration::from_secs(1)).await;
    match execute(&mut other, "PUBSUB NUMSUB news".into()).await? {
        subscribers if subscribers != "news 0" => Err("memory: a connection waits after its reset".into()),
        _ => Ok(()),
    }
}

fn write_beside_uploads(run: &mut Run) {
    const SYNC_MS_MAX: u64 = 150;
    run.stop_usual_clients();
    let addrs = ports(run).native;
    for host in run.cluster.nodes.iter().filter_map(|node| run.sim.context(node.host)) {
        host.disk_delay_ms.store(SYNC_MS_MAX, Ordering::Relaxed);
    }
    run.run_clients("small writes beside uploads", async move {
        let upload = async |number: usize| {
            let client = workload::connect(&addrs).await;
            loop {
                drop(client.put(format!("upload/{number}"), text(LARGE_BYTES)).await); // it may be refused
            }
        };
        let small_writes = async {
            let client = workload::connect(&addrs).await;
            for _ in 0..20 {
                pause_up_to(300).await;
                let began = Instant::now();
                let written = client.put("small", "").await;
                if written.is_err() || began.elapsed() > Duration::from_millis(10 * SYNC_MS_MAX) {
                    return Err(format!("memory: a small write takes {:?}: {written:?}", began.elapsed()).into());
                }
            }
            Ok(())
        };
        tokio::select! { // the uploads never end
            biased;
            result = small_writes => result,
            _ = join_all((0..16).map(upload)) => Ok(()),
        }
    });
}

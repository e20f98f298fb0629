//! A scenario: HTTP clients repeat their writes with idempotency keys while leaders crash, the keyspace is resharded, and all nodes
//! restart.

use super::reshards::reshard;
use super::{LARGE_HISTORY_BYTES, NODES, Scenario, restart, run_directed};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use shkv_net::platform::net;
use shkv_net::platform::sim::ConnectionLoss;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const HTTP_PORT: u16 = 8080;
/// Number of counters. They are in different shards after a split.
const COUNTERS: usize = 4;
/// Pause between two writes of the client.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of one attempt. The deadline of its request is shorter.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(2);

/// Each write is sent to two balancers at the same time, and again after all faults.
pub const IDEMPOTENCY_KEYS: Scenario = Scenario {
    name: "idempotency-keys",
    run: |seed, bug| {
        let configure = |run: &mut Run| {
            run.cluster.shards = 2;
            run.cluster.tuning.history_bytes = LARGE_HISTORY_BYTES;
            run.cluster.http_port = Some(HTTP_PORT);
        };
        run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, repeat_writes) // these seeds have two balancers
    },
};

/// The status and the body of a response.
type HttpResponse = (u16, String);

#[derive(Default)]
struct KeyedClient {
    is_stopped: AtomicBool,
    /// The first response to each write.
    responses: Mutex<Vec<HttpResponse>>,
    violations: Mutex<Vec<String>>,
}

fn repeat_writes(run: &mut Run) {
    run.stop_usual_clients();
    let addrs = [0, 1].map(|at| format!("{}:{HTTP_PORT}", run.sim.hosts[run.cluster.balancers[at]].ip));
    let client = Arc::<KeyedClient>::default();
    let writing = run.start_task(client.clone().write_until_stopped(addrs.clone()));
    run.run_for(1_500);
    restart(run, run.busiest_leader(), ConnectionLoss::Reset);
    run.run_for(1_000);
    reshard(run, &vec![vec![]; 5]);
    NODES.for_each(|at| restart(run, at, ConnectionLoss::Reset));
    run.wait_for_leases();
    reshard(run, &vec![vec![]; 2]);
    client.is_stopped.store(true, Ordering::Relaxed);
    run.finish_task("the last write", &writing);
    let checking = run.start_task(client.clone().check(addrs));
    run.finish_task("repeating the writes", &checking);
    run.violations.append(&mut client.violations.lock());
}

/// Returns the target and the body of a write. Even ones add 1 to a counter, odd ones create three rows of any shards.
fn write_of(number: usize) -> (String, String) {
    if number.is_multiple_of(2) {
        let target = format!("POST /v1/kv/default/keyed/counter{}", number / 2 % COUNTERS);
        return (target, r#"{"ops":[{"op":"add","by":1}]}"#.into());
    }
    let put = |row| format!(r#"{{"op":"put","key":"keyed/row{number}{row}","value":"1","if_absent":true}}"#);
    ("POST /v1/txn".into(), format!("[{}]", ["a", "b", "c"].map(put).join(",")))
}

/// Returns the part of a response that a repetition must have. A transaction may be answered before all its shards report revisions.
fn essence((status, body): &HttpResponse) -> (u16, &str) {
    (*status, body.split("\"revisions\"").next().unwrap_or_default())
}

impl KeyedClient {
    async fn write_until_stopped(self: Arc<Self>, addrs: [String; 2]) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let number = self.responses.lock().len();
            let write = write_of(number);
            let (first, second) = join(send(&addrs[0], number, &write), send(&addrs[1], number, &write)).await;
            if first.0 != 200 {
                self.violations.lock().push(format!("write {number} has another response than 200: {first:?}"));
            }
            self.compare(number, &first, &second);
            self.responses.lock().push(first);
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }

    fn compare(&self, number: usize, first: &HttpResponse, repeated: &HttpResponse) {
        if essence(first) != essence(repeated) {
            self.violations.lock().push(format!("write {number} has another response than {first:?}: {repeated:?}"));
        }
    }

    /// Repeats all writes, uses their keys for other writes, and checks the rows.
    async fn check(self: Arc<Self>, addrs: [String; 2]) {
        let responses = self.responses.lock().clone();
        let repeat = async |(number, first): (usize, &HttpResponse)| {
            let addr = &addrs[number % 2];
            self.compare(number, first, &send(addr, number, &write_of(number)).await);
            let reused = send(addr, number, &write_of(number + 2)).await;
            if reused.0 != 422 {
                self.violations.lock().push(format!("key {number} was accepted for another write: {reused:?}"));
            }
        };
        join_all(responses.iter().enumerate().map(repeat)).await;
        let get = async |path: String| send(&addrs[0], 0, &(format!("GET {path}"), String::new())).await.1;
        let mut sum = 0;
        for counter in 0..COUNTERS {
            sum += get(format!("/v1/kv/default/keyed/counter{counter}")).await.parse().unwrap_or(0);
        }
        let added = responses.len().div_ceil(2);
        if sum != added || added < COUNTERS {
            self.violations.lock().push(format!("1 was added {added} times, but the sum is {sum}"));
        }
        let hidden = get("/v1/count/default?start=%FF".into()).await;
        if hidden != r#"{"count":0}"# {
            self.violations.lock().push(format!("hidden rows are counted: {hidden}"));
        }
    }
}

/// Sends a request with an idempotency key until its outcome is certain.
async fn send(addr: &str, key: usize, (target, body): &(String, String)) -> HttpResponse {
    let headers = format!("connection: close\r\nshkv-deadline-ms: 700\r\nidempotency-key: {key}");
    let request = format!("{target} HTTP/1.1\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let attempt = async || {
        let mut stream = net::connect(addr).await.ok()?;
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    };
    loop {
        match tokio::time::timeout(ATTEMPT_TIME_MAX, attempt()).await {
            Ok(Some((503, _)) | None) | Err(_) => tokio::time::sleep(WRITE_INTERVAL).await,
            Ok(Some(response)) => return response,
        }
    }
}

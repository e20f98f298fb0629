//! Fuzz harness for the HTTP front end of a balancer, called without a socket, with one real node behind it. No request may cause an
//! internal error, and every error must be short and in the format of its route.

#![expect(clippy::expect_used, reason = "a harness starts a cluster, and panics when an invariant is violated")]

use super::{Choices, json};
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::{Value, json};
use shkv_node::{Node, NodeConfig, Tuning};
use shkv_server::{Balancer, BalancerConfig, Bootstrap, HttpService};
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::runtime::Runtime;

/// Largest body of an error.
const ERROR_BYTES_MAX: usize = 8 << 10;
/// Largest body of any response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Timeout of a request. Long enough for a machine that also runs other tests.
const TIMEOUT: Duration = Duration::from_secs(150);
/// Deadline in the request header. Longer than the default, because large requests are slow on a busy machine.
const DEADLINE_MS: u32 = 60_000;
/// Name of the node.
const NODE: &str = "Server0";

/// The HTTP APIs whose routes are tested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum System {
    /// The sharded database: its load balancer.
    Database,
    /// The sharded database: its storage server.
    Server,
    /// The causal key-value store.
    Causal,
    /// The load balancer with a pool of nodes.
    Pool,
    /// The batch proxy.
    Batch,
    /// shkv's native API: transactions, rows and keyspaces.
    Native,
}

/// All APIs.
pub const SYSTEMS: [System; 6] =
    [System::Database, System::Server, System::Causal, System::Pool, System::Batch, System::Native];

/// A valid request.
pub struct Sample {
    method: &'static str,
    path: &'static str,
    /// Its JSON body.
    pub body: Value,
}

/// Returns valid requests of an API. The first one must succeed on an empty cluster.
#[must_use]
pub fn samples(system: System) -> Vec<Sample> {
    let sample = |method, path, body| Sample { method, path, body };
    let row = || json!({"Stud_id": 7, "Stud_name": "GHI", "Stud_marks": 27});
    let schema =
        || json!({"columns": ["Stud_id", "Stud_name", "Stud_marks"], "dtypes": ["Number", "String", "String"]});
    let item = || json!({"encoding": "string", "data": "key1"});
    match system {
        System::Database => vec![
            sample(
                "POST",
                "/init",
                json!({"N": 1, "schema": schema(), "shards": [
                    {"Stud_id_low": 0, "Shard_id": "sh1", "Shard_size": 4096},
                    {"Stud_id_low": 4096, "Shard_id": "sh2", "Shard_size": 4096}],
                    "servers": {NODE: ["sh1", "sh2"]}}),
            ),
            sample("GET", "/status", Value::Null),
            sample("POST", "/read", json!({"Stud_id": {"low": 0, "high": 8889}})),
            sample(
                "POST",
                "/write",
                json!({"data": [row(), {"Stud_id": 4100, "Stud_name": "JKL", "Stud_marks": 40.5}]}),
            ),
            sample("PUT", "/update", json!({"Stud_id": 7, "data": row()})),
            sample("PUT", "/update", json!({"Stud_id": 7, "data": {"Stud_marks": 30}})),
            sample("DELETE", "/del", json!({"Stud_id": 7})),
            sample(
                "POST",
                "/add",
                json!({"n": 1, "new_shards": [{"Stud_id_low": 8192, "Shard_id": "sh3", "Shard_size": 4096}],
                "servers": {"Server4": ["sh2", "sh3"]}}),
            ),
            sample("DELETE", "/rm", json!({"n": 1, "servers": [NODE]})),
        ],
        System::Server => vec![
            sample("POST", "/config", json!({"schema": schema(), "shards": ["sh1", "sh2"]})),
            sample("POST", "/copy", json!({"shards": ["sh1"]})),
            sample("POST", "/read", json!({"shard": "sh1", "Stud_id": {"low": 0, "high": 2555}})),
            sample("POST", "/write", json!({"shard": "sh1", "curr_idx": 507, "data": [row()]})),
            sample("PUT", "/update", json!({"shard": "sh1", "Stud_id": 7, "data": row()})),
            sample("DELETE", "/del", json!({"shard": "sh1", "Stud_id": 7})),
            sample("POST", "/del", json!({"shard": "sh1", "Stud_id": 7})),
            sample("POST", "/autopopulate", Value::Null),
        ],
        System::Causal => vec![
            sample("PUT", "/key-value-store/course1", json!({"value": "v1", "causal-metadata": ""})),
            sample("PUT", "/key-value-store/course1", json!({"value": {"a": [1, 2.5, null]}, "causal-metadata": "1"})),
            sample("GET", "/key-value-store/course1", json!({"causal-metadata": "7"})),
            sample("DELETE", "/key-value-store/course1", json!({"causal-metadata": ""})),
            sample("PUT", "/key-value-store-view", json!({"socket-address": "127.0.0.1:9001"})),
            sample("DELETE", "/key-value-store-view", json!({"socket-address": "127.0.0.1:9001"})),
            sample("PUT", "/key-value-store-shard/add-member/1", json!({"socket-address": "127.0.0.1:9001"})),
            sample("PUT", "/key-value-store-shard/reshard", json!({"shard-count": 2})),
            sample("GET", "/key-value-store-shard/shard-id-members/1", Value::Null),
        ],
        System::Pool => vec![
            sample("POST", "/add", json!({"n": 2, "hostnames": ["S4", "S5"]})),
            sample("GET", "/add", json!({"n": 2, "hostnames": ["S4", "S5"]})),
            sample("DELETE", "/rm", json!({"n": 1, "hostnames": ["S5"]})),
            sample("POST", "/rm", json!({"n": 1, "hostnames": [NODE]})),
            sample("GET", "/rep", Value::Null),
        ],
        System::Batch => vec![
            sample("PUT", "/set", json!([{"key": item(), "value": {"encoding": "binary", "data": "001011"}}])),
            sample("POST", "/fetch", json!([item(), {"key": item()}])),
            sample("POST", "/query", json!([item(), {"encoding": "binary", "data": "key2"}])),
            sample("GET", "/fetch", Value::Null),
        ],
        System::Native => vec![
            sample(
                "POST",
                "/v1/txn",
                json!({"ops": [{"op": "check", "key": "lock", "if_absent": true},
                {"op": "put", "key": "a", "value": "1", "if_version": 3}, {"op": "delete", "key": "c", "if_present": true},
                {"op": "read", "key": "b"}]}),
            ),
            sample(
                "POST",
                "/v1/txn",
                json!({"keyspace": "default", "ops": [
                {"op": "put", "key_b64": "/w==", "value_b64": "AA==", "if_value_b64": "AA=="}, {"op": "read", "key": "a"}]}),
            ),
            sample("PUT", "/v1/kv/default/a", json!("any bytes")),
            sample("GET", "/v1/kv/default?limit=3", Value::Null),
            sample("GET", "/v1/kv/default?key=a&key=b", Value::Null),
            sample("DELETE", "/v1/kv/default?prefix=a", Value::Null),
            sample("POST", "/v1/keyspaces", json!({"name": "users", "split": ["g"], "replicas": 1})),
        ],
    }
}

/// A node and a balancer that run until the process ends.
struct EmbeddedCluster {
    runtime: Runtime,
    at_balancer: HttpService,
    at_node: HttpService,
    _node: Node,
    _balancer: Balancer,
    _data: tempfile::TempDir,
}

/// Creates a temporary folder, in memory if possible: the disk is not under test.
pub(super) fn folder() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    let made = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    made.expect("the folder for temporary files is writable")
}

fn cluster() -> &'static Mutex<EmbeddedCluster> {
    static PLACE: OnceLock<Mutex<EmbeddedCluster>> = OnceLock::new();
    PLACE.get_or_init(|| Mutex::new(EmbeddedCluster::new()))
}

impl EmbeddedCluster {
    fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("the runtime starts");
        let data = folder();
        let tuning = Tuning {
            table_bytes: 8 << 20,
            cache_bytes: 8 << 20,
            history_bytes: 1 << 20,
            history_disk_bytes: 1 << 30,
            log_segment_bytes: 1 << 20,
            log_retain_bytes: 4 << 20,
            disk_reserve_bytes: 0,
            threads: 1,
        };
        let config = NodeConfig { tuning, ..NodeConfig::new(NODE, data.path().join("node"), "127.0.0.1:0") };
        let (node, balancer) = runtime.block_on(async {
            let node = Node::start(config).await.expect("a node starts in an empty folder");
            let config = BalancerConfig {
                nodes: vec![node.addr().to_string()],
                bootstrap: Some(Bootstrap { shards: 2, replicas: 1 }),
                ..BalancerConfig::new("127.0.0.1:0")
            };
            let balancer = Balancer::start(config).await.expect("a balancer starts");
            balancer.ready(TIMEOUT).await.expect("the cluster starts with one node");
            (node, balancer)
        });
        let at_balancer = balancer.http_service(None);
        let at_node = balancer.http_service(Some(NODE));
        let cluster = Self { runtime, at_balancer, at_node, _node: node, _balancer: balancer, _data: data };
        for system in [System::Database, System::Server, System::Batch] {
            let first = samples(system).into_iter().next().expect("every API has requests");
            let (status, body) = cluster.send(&first, false, false, first.body.to_string().into_bytes());
            assert!(
                status.is_success(),
                "{} {}: {status} {}",
                first.method,
                first.path,
                String::from_utf8_lossy(&body)
            );
        }
        cluster
    }

    fn send(&self, sample: &Sample, at_node: bool, announced: bool, body: Vec<u8>) -> (StatusCode, Bytes) {
        let method = Method::from_bytes(sample.method.as_bytes()).expect("the method is valid");
        let mut request = Request::builder().method(method).uri(sample.path).header("shkv-deadline-ms", DEADLINE_MS);
        if announced {
            request = request.header(header::CONTENT_LENGTH, body.len());
        }
        let request = request.body(Body::from(body)).expect("the header is valid");
        let service = if at_node { &self.at_node } else { &self.at_balancer };
        let exchange = async {
            let response = service.handle(request).await;
            let (head, body) = response.into_parts();
            let body = to_bytes(body, RESPONSE_BYTES_MAX).await.expect("the response is within its limit");
            let is_json = head.headers.get(header::CONTENT_TYPE).is_some_and(|form| form == "application/json");
            (head.status, is_json, body)
        };
        let (status, is_json, body) = self.runtime.block_on(async {
            let answered = tokio::time::timeout(TIMEOUT, exchange).await;
            answered.unwrap_or_else(|_| panic!("{} {}: no response within {TIMEOUT:?}", sample.method, sample.path))
        });
        check(sample, status, is_json, &body);
        (status, body)
    }
}

/// Checks a response.
fn check(sample: &Sample, status: StatusCode, is_json: bool, body: &[u8]) {
    let (method, path) = (sample.method, sample.path);
    let text = || String::from_utf8_lossy(&body[..body.len().min(400)]).into_owned();
    let allowed_5xx = [StatusCode::NOT_IMPLEMENTED, StatusCode::SERVICE_UNAVAILABLE, StatusCode::INSUFFICIENT_STORAGE];
    assert!(!status.is_server_error() || allowed_5xx.contains(&status), "{method} {path}: {status} {}", text());
    assert!(is_json || path == "/fetch" || body.is_empty(), "{method} {path}: {status} without JSON: {}", text());
    let parsed = serde_json::from_slice::<Value>(body);
    assert!(body.is_empty() || parsed.is_ok() || !is_json, "{method} {path}: {status} {parsed:?}: {}", text());
    if !status.is_client_error() && !status.is_server_error() {
        return;
    }
    let error = parsed.unwrap_or_default();
    let is_enveloped = match path {
        _ if path.starts_with("/v1/") => error["error"]["code"].is_string() && error["error"]["message"].is_string(),
        _ if path.starts_with("/key-value-store") => error["message"].is_string(),
        "/set" | "/fetch" | "/query" => error["error"] == true && error["message"].is_string(),
        _ => error["status"] == "failure" && error["message"].is_string(),
    };
    assert!(is_enveloped, "{method} {path}: {status} in the wrong format: {}", text());
    assert!(body.len() <= ERROR_BYTES_MAX, "{method} {path}: {status} with {} bytes: {}", body.len(), text());
}

/// Sends up to four requests that the bytes choose, in sequence.
///
/// # Panics
/// If a response violates an invariant.
pub fn requests(system: System, bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    let samples = samples(system);
    let cluster = cluster().lock();
    for _ in 0..4 {
        let sample = &samples[choices.below(samples.len())];
        let (at_node, announced) = (choices.byte() & 1 == 1, choices.byte() & 1 == 0);
        cluster.send(sample, at_node, announced, json::body(&sample.body, &mut choices));
        if choices.is_empty() {
            return;
        }
    }
}

/// Sends each sample request of an API once, with the next of `bodies` in place of the valid body.
///
/// # Panics
/// If a response violates an invariant.
pub fn send_to_all_routes(system: System, bodies: &[Vec<u8>]) {
    let cluster = cluster().lock();
    for (sample, body) in samples(system).iter().zip(bodies.iter().cycle()) {
        cluster.send(sample, false, true, body.clone());
    }
}

/// Sends a request and returns its status.
///
/// # Panics
/// If a response violates an invariant.
pub fn send(method: &'static str, path: &'static str, body: Vec<u8>) -> StatusCode {
    cluster().lock().send(&Sample { method, path, body: Value::Null }, false, true, body).0
}

/// Sends each valid request once for each of its values, with `text` in place of that value.
///
/// # Panics
/// If a response violates an invariant.
pub fn replace_each_value(system: System, text: &[u8]) {
    let cluster = cluster().lock();
    for sample in samples(system) {
        for body in json::with_each_value_replaced(&sample.body, text) {
            cluster.send(&sample, false, true, body);
        }
    }
}

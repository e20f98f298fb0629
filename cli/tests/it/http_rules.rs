//! Properties of all routes of the HTTP API: the documented examples work, invalid requests are refused in the error format of their
//! API, a lost quorum is reported, and many or slow clients are handled in bounded memory.

#![expect(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests start tasks, wait, and fail where they cannot go on"
)]

use crate::binaries::binary;
use serde_json::{Value, json};
use shkv_net::budget::SILENCE_MAX;
use shkv_net::memory::Pool;
use shkv_node::{Node, NodeConfig};
use shkv_proto::limits::VALUE_BYTES_MAX;
use shkv_server::{Balancer, BalancerConfig, Bootstrap, HttpLimits};
use shkv_tests::http::{Http, Response};
use shkv_tests::{Cluster, Frozen, Server, TIMEOUT, curl, node_statuses, resident_bytes, wait_for, wait_until};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{Barrier, Semaphore};
use tokio::task::JoinSet;

fn cluster(flags: &[&str]) -> (TempDir, Cluster) {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), flags);
    (data, cluster) // dropped in reverse order: the cluster ends before its data is deleted
}

// --- Documented examples ---

/// Returns the pages about HTTP.
fn documentation_pages() -> String {
    ["reference/http.md", "use/older-systems.md"]
        .map(|page| std::fs::read_to_string(docs_dir().join(page)).unwrap())
        .concat()
}

fn docs_dir() -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs")
}

/// Checks the response to a documented request, where the page promises more than a status.
fn is_as_documented(request: &curl::Request, answer: &Response) -> bool {
    let (path, _) = request.path.split_once('?').unwrap_or((&request.path, ""));
    let names = |value: &Value| serde_json::from_value::<Vec<String>>(value.clone()).unwrap();
    match (&request.method[..], path) {
        ("PUT", "/v1/kv/default/photos%2F1") => answer.header("etag").is_some(),
        ("GET", "/v1/kv/default") if request.path.contains("key=") => answer.json()["rows"][0]["key"] == "lock",
        ("GET", "/v1/kv/default") => answer.json()["rows"][0]["key"] == "photos/1",
        ("DELETE", "/v1/kv/default") => answer.json()["would_remove"] == 1,
        ("POST", "/v1/keyspaces") => answer.json()["shards"] == 16,
        ("POST", "/v1/txn") => answer.json()["rows"] == json!([null]),
        ("POST", "/v1/kv/default/session%2F7") => answer.json()["results"][0]["value"] == "ada",
        ("GET", "/rep") => answer.json()["message"]["N"] == 3,
        ("GET", "/home") => answer.text().contains("Hello from Server: "),
        ("POST", "/add") if answer.json()["N"].is_null() => {
            let replicas = names(&answer.json()["message"]["replicas"]);
            replicas.contains(&"S4".into()) && replicas.contains(&"S5".into())
        }
        ("DELETE", "/rm") if !answer.json()["message"]["replicas"].is_null() => {
            !names(&answer.json()["message"]["replicas"]).contains(&"S5".into())
        }
        ("PUT", "/set") => answer.json()["keys_added"] == 1,
        (_, "/fetch") => answer.json()[0]["value"]["data"] == "001011",
        ("POST", "/query") => answer.json()[0]["value"] == true && answer.json()[1]["value"] == false,
        ("GET", "/status") => answer.json()["N"] == 3,
        ("POST", "/write") => answer.json()["message"] == "2 Data entries added",
        ("POST", "/read") => answer.json()["data"].as_array().unwrap().len() == 2,
        ("POST", "/add") => answer.json()["message"] == "Add Server:4" && answer.json()["N"] == 4,
        ("DELETE", "/rm") => answer.json()["message"] == json!({"N": 3, "servers": ["Server4"]}),
        ("GET", "/copy") => answer.json()["sh1"] == json!([]),
        ("GET", "/key-value-store/course1") => answer.json()["value"] == "v1",
        ("GET", "/key-value-store-view") => answer.json()["view"].as_str().unwrap().split(',').count() >= 3,
        ("GET", "/key-value-store-shard/shard-id-key-count/1") => answer.json()["shard-id-key-count"] == 0,
        _ => true,
    }
}

#[tokio::test]
async fn documented_http_examples_work() {
    let (_data, cluster) = cluster(&[]);
    let mut http = Http::new(cluster.http());
    let photo: Vec<u8> = (0..300_000_u32).map(|n| (n % 251) as u8).collect();
    let lines = curl::requests(&documentation_pages(), |name| {
        assert_eq!(name, "photo.jpg");
        photo.clone()
    });
    for path in ["/v1/txn", "/home", "/set", "/init", "/copy", "/key-value-store/course1"] {
        assert!(lines.iter().any(|line| line.path == path), "the pages have no example of {path}");
    }
    for line in &lines {
        let named = line.headers.iter().map(|(name, value)| (&name[..], &value[..]));
        let headers: Vec<(&str, &str)> = named.chain([("shkv-deadline-ms", "50000")]).collect();
        let answer = http.send(&line.method, &line.path, &headers, &line.body).await;
        let is_made = line.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("if-none-match"))
            || line.path == "/v1/keyspaces"
            || line.method == "PUT" && line.path.starts_with("/key-value-store/");
        assert_eq!(answer.status, if is_made { 201 } else { 200 }, "{line:?}: {}", answer.text());
        assert!(is_as_documented(line, &answer), "{line:?}: {}", answer.text());
    }
    assert!(http.get("/v1/kv/default/photos/1").await.body == photo, "the photo differs");
}

// --- Refusals ---

/// Returns whether an error has the format of the API named `tag` in the OpenAPI description.
fn has_error_format(tag: &str, answer: &Response) -> bool {
    if answer.header("content-type").is_some_and(|kind| kind.starts_with("text/plain")) {
        return tag == "causal store" && answer.status == 405 && answer.text() == "This method is unsupported.";
    }
    let body = answer.json();
    match tag {
        "shkv" => body["error"]["code"].is_string() && body["error"]["message"].is_string(),
        "load balancer" | "sharded database" => body["message"].is_string() && body["status"] == "failure",
        "batch proxy" => body["error"] == true && body["message"].is_string(),
        "causal store" => body["error"].is_string() && body["message"].as_str().unwrap().starts_with("Error"),
        _ => panic!("unknown API: {tag}"),
    }
}

#[tokio::test]
async fn invalid_request_is_refused_in_format_of_route() {
    let (_data, cluster) = cluster(&["--nodes", "1", "--shards", "1"]);
    let mut http = Http::new(cluster.http());
    let described = http.get("/openapi.json").await.expect(200);
    let (mut bodies, mut methods) = (0, 0);
    for (pattern, operations) in described["paths"].as_object().unwrap() {
        let path = pattern.replace("{keyspace}", "default").replace("{key}", "key").replace("{id}", "1");
        let tag = |operation: &Value| operation["tags"][0].as_str().unwrap().to_owned();
        let any = tag(operations.as_object().unwrap().values().next().unwrap());
        for (method, operation) in operations.as_object().unwrap() {
            let method = method.to_uppercase();
            if operation["requestBody"].is_null() {
                continue;
            }
            let length = format!("{method} {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 16777217\r\n\r\n");
            let large = Http::new(cluster.http()).raw(length.as_bytes()).await.unwrap();
            assert_eq!(large.status, 413, "{method} {path}");
            assert!(has_error_format(&any, &large), "{method} {path}: {}", large.text());
            if operation["requestBody"]["content"]["application/json"].is_null() {
                continue;
            }
            for body in ["{", "[1,", "\u{0}", "{\"a\":1}}"] {
                for kind in ["application/json", "text/plain", "application/x-www-form-urlencoded"] {
                    let answer = http.send(&method, &path, &[("content-type", kind)], body.as_bytes()).await;
                    assert_eq!(answer.status, 400, "{method} {path} with {body}: {}", answer.text());
                    assert!(has_error_format(&tag(operation), &answer), "{method} {path}: {}", answer.text());
                }
            }
            let output = operation["responses"].as_object().unwrap();
            assert!(["400", "413"].iter().all(|status| output.contains_key(*status)), "{method} {path}: no 400 or 413");
            bodies += 1;
        }
        for method in ["GET", "PUT", "POST", "DELETE", "PATCH", "BREW"] {
            if operations.get(method.to_lowercase()).is_some() {
                continue;
            }
            let answer = http.send(method, &path, &[], b"").await;
            assert_eq!(answer.status, 405, "{method} {path}: {}", answer.text());
            assert!(has_error_format(&any, &answer), "{method} {path}: {}", answer.text());
            let allowed = answer.header("allow").unwrap_or_default().to_lowercase();
            for known in operations.as_object().unwrap().keys() {
                assert!(allowed.split(',').any(|method| method == known), "{path}: Allow lacks {known}: {allowed}");
            }
            methods += 1;
        }
    }
    assert!(bodies >= 20 && methods >= 100, "{bodies} routes with bodies, {methods} wrong methods: too few");
    assert_eq!(http.get("/status").await.expect(200)["N"], 0, "refused requests must change nothing");
    for (method, path, status, tag) in [
        ("GET", "/v1/else", 404, "shkv"),
        ("PUT", "/else", 404, "load balancer"),
        ("GET", "/else", 400, "load balancer"),
    ] {
        let answer = http.send(method, path, &[], b"").await;
        assert_eq!(answer.status, status, "{method} {path}");
        assert!(has_error_format(tag, &answer), "{method} {path}: {}", answer.text());
    }
}

#[tokio::test]
async fn unreadable_row_returns_documented_status() {
    let (_data, cluster) = cluster(&["--nodes", "1", "--shards", "1"]);
    let mut http = Http::new(cluster.http());
    http.json("PUT", "/key-value-store/key", &json!({"value": 1})).await.expect(201);
    http.json("PUT", "/key-value-store-view", &json!({"socket-address": "10.10.0.9:8080"})).await.expect(201);
    for row in ["causal/key", "catalog/causal", "catalog/database"] {
        http.send("PUT", &format!("/v1/kv/{row}"), &[], b"x").await.expect(200);
    }
    let (described, mut errors) = (http.get("/openapi.json").await.expect(200), BTreeMap::new());
    for (pattern, operations) in described["paths"].as_object().unwrap() {
        let path = pattern.replace("{key}", "key").replace("{id}", "1");
        for (method, operation) in operations.as_object().unwrap() {
            if operation["tags"][0] != "causal store" && operation["tags"][0] != "sharded database" {
                continue;
            }
            let body = &operation["requestBody"]["content"]["application/json"]["example"];
            let body = if body.is_null() { String::new() } else { body.to_string() };
            let answer = http.send(&method.to_uppercase(), &path, &[], body.as_bytes()).await;
            let is_documented = !operation["responses"][answer.status.to_string()].is_null();
            assert!(is_documented, "{method} {path}: {} {}", answer.status, answer.text());
            *errors.entry(answer.status).or_insert(0) += 1;
        }
    }
    assert!(errors[&409] > 15 && errors[&500] == 3, "responses by status: {errors:?}");
}

// --- A lost quorum ---

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_without_quorum_return_retry_after() {
    let (_data, cluster) = cluster(&["--shards", "1", "--spawn", "process", "--replace-after", "1h"]);
    let mut http = Http::new(cluster.http());
    let row = |id: u64| json!({"Stud_id": id, "Stud_name": "A", "Stud_marks": 1});
    let items = json!([{"encoding": "string", "data": "a"}]);
    let pairs = json!([{"key": items[0], "value": items[0]}]);
    let schema = json!({"columns": ["Stud_id", "Stud_name", "Stud_marks"], "dtypes": ["Number", "String", "String"]});
    let shards = json!([{"Stud_id_low": 0, "Shard_id": "sh1", "Shard_size": 10}]);
    let init = json!({"N": 3, "schema": schema, "shards": shards});
    http.json("POST", "/init", &init).await.expect(200);
    http.json("POST", "/write", &json!({"data": [row(1)]})).await.expect(200);
    http.json("PUT", "/set", &pairs).await.expect(200);
    http.json("PUT", "/key-value-store/a", &json!({"value": 1})).await.expect(201);
    http.send("PUT", "/v1/kv/default/a", &[], b"1").await.expect(200);
    let processes: Vec<u32> = node_statuses(&cluster.client().await).await.iter().map(|node| node.process).collect();

    let shards = http.get("/v1/shards").await.expect(200)["shards"].as_array().unwrap().len();
    let ready = async |mut http: Http, status: u16, leaderless: usize| {
        let lacking = |output: &Response| output.json()["shards_without_leader"].as_array().unwrap().len();
        let is_done = |output: &Response| output.status == status && lacking(output) == leaderless;
        wait_for(&format!("/readyz returns {status}"), async || http.get("/readyz").await, is_done).await;
    };
    let frozen = Frozen::new(&processes[1..]);
    // Leaders answer reads until their leases expire, so wait until no shard has a leader. The balancer is then not ready.
    ready(Http::new(cluster.http()), 503, shards).await;
    let range = json!({"Stud_id": {"low": 0, "high": 9}});
    let requests = [
        ("shkv", "GET", "/v1/kv/default/a", json!(null)),
        ("shkv", "PUT", "/v1/kv/default/a", json!(2)),
        ("shkv", "DELETE", "/v1/kv/default/a", json!(null)),
        ("shkv", "GET", "/v1/kv/default", json!(null)),
        ("shkv", "POST", "/v1/txn", json!({"ops": [{"op": "put", "key": "a", "value": "3"}]})),
        ("sharded database", "GET", "/status", json!(null)),
        ("sharded database", "POST", "/read", range.clone()),
        ("sharded database", "POST", "/write", json!({"data": [row(2)]})),
        ("sharded database", "PUT", "/update", json!({"Stud_id": 1, "data": row(1)})),
        ("sharded database", "DELETE", "/del", json!({"Stud_id": 1})),
        ("sharded database", "POST", "/read", json!({"shard": "sh1", "Stud_id": {"low": 0, "high": 9}})),
        ("sharded database", "POST", "/write", json!({"shard": "sh1", "curr_idx": 0, "data": [row(3)]})),
        ("sharded database", "PUT", "/update", json!({"shard": "sh1", "Stud_id": 1, "data": row(1)})),
        ("sharded database", "DELETE", "/del", json!({"shard": "sh1", "Stud_id": 1})),
        ("sharded database", "POST", "/copy", json!({"shards": ["sh1"]})),
        ("sharded database", "POST", "/config", json!({"schema": schema, "shards": ["sh1"]})),
        ("batch proxy", "PUT", "/set", pairs.clone()),
        ("batch proxy", "POST", "/fetch", items.clone()),
        ("batch proxy", "GET", "/fetch", json!(null)),
        ("batch proxy", "POST", "/query", items.clone()),
        ("causal store", "GET", "/key-value-store/a", json!(null)),
        ("causal store", "PUT", "/key-value-store/a", json!({"value": 2})),
        ("causal store", "DELETE", "/key-value-store/a", json!({"causal-metadata": ""})),
        ("causal store", "GET", "/key-value-store-view", json!(null)),
        ("causal store", "PUT", "/key-value-store-view", json!({"socket-address": "10.10.0.9:8080"})),
        ("causal store", "GET", "/key-value-store-shard/shard-ids", json!(null)),
        ("causal store", "GET", "/key-value-store-shard/shard-id-key-count/1", json!(null)),
    ];
    let mut tasks = JoinSet::new();
    for (tag, method, path, body) in requests {
        let mut http = Http::new(cluster.http());
        tasks.spawn(async move {
            let body = if body.is_null() { vec![] } else { body.to_string().into_bytes() };
            let answer = http.send(method, path, &[("shkv-deadline-ms", "1500")], &body).await;
            assert_eq!(answer.status, 503, "{method} {path}: {}", answer.text());
            assert!(answer.header("retry-after").is_some(), "{method} {path}: the response has no Retry-After header");
            assert!(has_error_format(tag, &answer), "{method} {path}: {}", answer.text());
        });
    }
    while let Some(result) = tasks.join_next().await {
        result.unwrap();
    }
    http.get("/home").await.expect(200); // one node is left, and responds
    let last = Frozen::new(&processes[..1]);
    let check_silence = async |path: &str| {
        // Enough time for many attempts.
        let no_response = Http::new(cluster.http()).send("GET", path, &[("shkv-deadline-ms", "9000")], b"").await;
        let output = json!({"message": "<Error> Server did not respond", "status": "failure"});
        assert_eq!((no_response.expect(503), no_response.header("retry-after").is_some()), (output, true));
    };
    tokio::join!(check_silence("/home"), check_silence("/heartbeat"));
    drop((frozen, last));
    ready(Http::new(cluster.http()), 200, 0).await;
    http.json("POST", "/write", &json!({"data": [row(9)]})).await.expect(200);
    let read = http.json("POST", "/read", &range).await.expect(200);
    assert!(read["data"].as_array().unwrap().contains(&row(9)));
}

// --- Slow clients and many clients ---

/// Starts a node and a balancer in this process, with these limits of the HTTP listener.
async fn start_limited(data: &Path, limits: HttpLimits) -> (Node, Balancer) {
    let node = Node::start(NodeConfig::new("Server0", data, "127.0.0.1:0")).await.unwrap();
    let config = BalancerConfig {
        http: Some("127.0.0.1:0".into()),
        http_limits: limits,
        nodes: vec![node.addr().to_string()],
        bootstrap: Some(Bootstrap { shards: 1, replicas: 1 }),
        ..BalancerConfig::new("127.0.0.1:0")
    };
    let balancer = Balancer::start(config).await.unwrap();
    balancer.ready(TIMEOUT).await.unwrap();
    (node, balancer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_requests_time_out_independently() {
    let data = tempfile::tempdir().unwrap();
    let (head, body) = (Duration::from_millis(1_500), Duration::from_millis(1_500));
    let (node, balancer) =
        start_limited(data.path(), HttpLimits { head, idle: head, body, ..HttpLimits::default() }).await;
    let addr = balancer.http_addr().unwrap().to_string();
    let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let others = {
        let (stop, done, addr) = (stop.clone(), done.clone(), addr.clone());
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let mut http = Http::new(addr.as_str());
                http.send("PUT", "/v1/kv/default/row", &[], b"x").await.expect(200);
                http.get("/v1/kv/default/row").await.expect_text("x");
                done.fetch_add(1, Ordering::Relaxed);
            }
        })
    };
    let send_slowly = |bytes: &str| {
        let (mut http, bytes) = (Http::new(addr.as_str()), bytes.to_owned());
        async move { http.write_slowly(bytes.as_bytes(), Duration::from_millis(20)).await.unwrap() }
    };
    let endless = "x-y: z\r\n".repeat(10_000);
    let slow_head = send_slowly(&format!("GET /livez HTTP/1.1\r\nhost: x\r\n{endless}"));
    let none_found = send_slowly("");
    let slow_body = |path: &str| {
        let request = format!("POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 100000\r\n\r\n{endless}");
        let mut http = Http::new(addr.as_str());
        async move {
            // Send the head at once, because it has its own timeout.
            let (head, body) = request.split_at(request.find("\r\n\r\n").unwrap() + 4);
            http.write(head.as_bytes()).await.unwrap();
            http.write_slowly(body.as_bytes(), Duration::from_millis(20)).await.unwrap()
        }
    };
    let idle = async {
        let mut http = Http::new(addr.as_str());
        http.get("/livez").await.expect_text("ok");
        http.write_slowly(b"", Duration::ZERO).await.unwrap()
    };
    let all = async { tokio::join!(slow_head, none_found, slow_body("/v1/txn"), slow_body("/write"), idle) };
    let (slow_head, none_found, slow_own, slow_database, idle) = tokio::time::timeout(TIMEOUT, all).await.unwrap();
    stop.store(true, Ordering::Relaxed);
    others.await.unwrap();
    assert!(done.load(Ordering::Relaxed) > 2, "other clients made no progress");
    for (response, case) in [(&slow_head, "a slow head"), (&none_found, "no request"), (&idle, "an idle connection")] {
        assert!(!response.contains("200 OK"), "{case}: unexpected response {response}");
    }
    for (response, envelope) in
        [(&slow_own, "{\"error\":{\"code\":\"request_timeout\""), (&slow_database, "\"status\":\"failure\"")]
    {
        assert!(response.starts_with("HTTP/1.1 408 ") && response.contains(envelope), "{response}");
    }
    balancer.stop().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_uploads_do_not_block_other_writes() {
    let data = tempfile::tempdir().unwrap();
    let (node, balancer) = start_limited(data.path(), HttpLimits { body: 10 * TIMEOUT, ..HttpLimits::default() }).await;
    let addr = balancer.http_addr().unwrap().to_string();
    let is_sending = Arc::new(AtomicBool::new(true));
    let mut uploads = JoinSet::new();
    for mut stream in reserve_all_body_memory(&addr, &format!("content-length: {VALUE_BYTES_MAX}")).await {
        let is_sending = is_sending.clone();
        uploads.spawn(async move {
            while is_sending.load(Ordering::Relaxed) && stream.write_all(b"v").await.is_ok() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            response
        });
    }
    // A body of unknown length waits for the memory of the largest one.
    let chunked = b"PUT /v1/kv/default/waiting HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n\
                    1\r\nv\r\n0\r\n\r\n";
    let (mut waiting, mut small) = (Http::new(addr.as_str()), Http::new(addr.as_str()));
    waiting.write(chunked).await.unwrap();
    small.send("PUT", "/v1/kv/default/small", &[], b"v").await.expect(200);

    is_sending.store(false, Ordering::Relaxed);
    waiting.raw(b"").await.unwrap().expect(200);
    let response = tokio::time::timeout(TIMEOUT, uploads.join_next()).await.unwrap().unwrap().unwrap();
    assert!(response.starts_with("HTTP/1.1 408 ") && response.contains("has stopped arriving"), "{response}");
    uploads.shutdown().await;
    balancer.stop().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploads_may_pause_while_nobody_waits_for_their_memory() {
    let data = tempfile::tempdir().unwrap();
    let (node, balancer) = start_limited(data.path(), HttpLimits { body: 10 * TIMEOUT, ..HttpLimits::default() }).await;
    let addr = balancer.http_addr().unwrap().to_string();
    let uploads = reserve_all_body_memory(&addr, "transfer-encoding: chunked\r\nconnection: close").await;
    tokio::time::sleep(2 * SILENCE_MAX).await;
    for mut stream in uploads {
        stream.write_all(b"1\r\nv\r\n0\r\n\r\n").await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    }
    balancer.stop().await;
    node.stop().await;
}

/// Starts as many uploads of the largest size as fit into the memory for bodies, and sends none of their bytes.
async fn reserve_all_body_memory(addr: &str, headers: &str) -> Vec<TcpStream> {
    let head = format!(
        "PUT /v1/kv/default/unfinished HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\n{headers}\r\n\r\n"
    );
    let mut uploads = Vec::new();
    for _ in 0..Pool::HttpBodies.bytes() / VALUE_BYTES_MAX {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        // The server requests a body when it has reserved the memory.
        let mut interim = [0; 25];
        stream.read_exact(&mut interim).await.unwrap();
        assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
        uploads.push(stream);
    }
    uploads
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excess_connections_wait() {
    const CONNECTIONS_MAX: usize = 16;
    let data = tempfile::tempdir().unwrap();
    let (node, balancer) =
        start_limited(data.path(), HttpLimits { connections: CONNECTIONS_MAX, ..HttpLimits::default() }).await;
    let addr = balancer.http_addr().unwrap().to_string();
    let mut holders = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        let mut http = Http::new(addr.as_str());
        http.connect().await.unwrap();
        holders.push(http);
    }
    let mut requests = tokio::spawn(async move { Http::new(addr).get("/livez").await });
    let premature = tokio::time::timeout(Duration::from_millis(300), &mut requests).await;
    assert!(premature.is_err(), "a connection beyond the limit was served: {premature:?}");
    holders.pop();
    let answer = requests.await.unwrap();
    assert_eq!(
        (answer.status, answer.header("connection")),
        (200, Some("close")),
        "the server must close connections at its limit"
    );
    drop(holders);
    balancer.stop().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_leave_connections_to_other_requests() {
    let data = tempfile::tempdir().unwrap();
    let (node, balancer) = start_limited(data.path(), HttpLimits { connections: 10, ..HttpLimits::default() }).await;
    let addr = balancer.http_addr().unwrap().to_string();
    let mut watches = Vec::new();
    for number in 0..9 {
        let mut stream = TcpStream::connect(&addr).await.unwrap();
        stream.write_all(b"GET /v1/watch/default HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status[9..], if number < 8 { b"200" } else { b"503" }, "watch {number}");
        watches.push(stream);
    }
    assert_eq!(Http::new(addr).get("/livez").await.status, 200);
    balancer.stop().await;
    node.stop().await;
}

#[tokio::test]
async fn server_raises_open_file_limit() {
    const CONNECTIONS: usize = 300;
    let data = tempfile::tempdir().unwrap();
    let line = "ulimit -Sn 256; exec \"$0\" \"$@\"";
    let (shkv, folder) = (binary().to_str().unwrap(), data.path().to_str().unwrap());
    let flags = ["--nodes", "1", "--shards", "1", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data", folder];
    let server = Server::start(Path::new("sh"), &[&["-c", line, shkv, "up"], &flags[..]].concat());
    if cfg!(target_os = "linux") {
        let limits = std::fs::read_to_string(format!("/proc/{}/limits", server.pid())).unwrap();
        let files = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
        let numbers: Vec<&str> = files.split_whitespace().skip(3).collect();
        assert_eq!(numbers[0], numbers[1], "{files}");
    }
    let mut open = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut http = Http::new(server.ready()["http"].as_str().unwrap());
        http.get("/livez").await.expect_text("ok");
        open.push(http);
    }
    for http in &mut open {
        http.send("PUT", "/v1/kv/default/row", &[], b"x").await.expect(200);
    }
}

/// Sends `count` concurrent requests, each on its own connection as far as the limit of open files allows, and returns all responses.
async fn flood(addr: &str, count: usize, method: &'static str, path: &'static str, body: &[u8]) -> Vec<Response> {
    let files = shkv_net::platform::open_files_max();
    let sockets = Arc::new(Semaphore::new(count.min(files.saturating_sub(500).max(100))));
    let together = Arc::new(Barrier::new(count));
    let mut requests = JoinSet::new();
    for _ in 0..count {
        let (addr, body, together, sockets) = (addr.to_owned(), body.to_vec(), together.clone(), sockets.clone());
        requests.spawn(async move {
            together.wait().await;
            let _socket = sockets.acquire_owned().await.unwrap();
            let mut http = Http::new(addr);
            // The default deadline of ten seconds is too short for this load on a busy machine.
            let answer = Box::pin(http.try_send(method, path, &[("shkv-deadline-ms", "60000")], &body));
            let answer = tokio::time::timeout(2 * TIMEOUT, answer).await.map_err(|_| "no answer in time".to_owned())?;
            answer.map_err(|error| error.to_string())
        });
    }
    let mut answers = Vec::new();
    while let Some(answer) = requests.join_next().await {
        answers.push(answer.unwrap().unwrap());
    }
    answers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for a backlog of more than 128 connections")]
async fn thousand_connections_use_bounded_memory() {
    check_flood(1_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "step loads: takes long"]
async fn ten_thousand_connections_use_bounded_memory() {
    check_flood(10_000).await;
}

async fn check_flood(requests: usize) {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_with_small_pages(binary(), data.path(), &["--nodes", "3", "--shards", "1"]);
    let mut http = Http::new(cluster.http());
    let schema = json!({"columns": ["Stud_id", "Stud_name", "Stud_marks"], "dtypes": ["Number", "String", "String"]});
    let shards = json!([{"Stud_id_low": 0, "Shard_id": "sh1", "Shard_size": 10},
        {"Stud_id_low": 10, "Shard_id": "sh2", "Shard_size": 10}]);
    http.json("POST", "/init", &json!({"N": 3, "schema": schema, "shards": shards})).await.expect(200);
    let rows: Vec<Value> = (0..20).map(|id| json!({"Stud_id": id, "Stud_name": "A", "Stud_marks": 1})).collect();
    http.json("POST", "/write", &json!({"data": rows})).await.expect(200);
    let before = resident_bytes(cluster.pid());

    let mut counts = BTreeMap::new();
    for answer in flood(&cluster.http(), requests, "GET", "/home", b"").await {
        *counts.entry(answer.expect(200)["message"].as_str().unwrap().to_owned()).or_insert(0) += 1;
    }
    assert_eq!(counts.len(), 3, "{counts:?}");
    // Nodes that are slow under this load get fewer requests. Other tests check the distribution without load.
    assert!(counts.values().all(|count| *count > requests / 10), "an uneven spread: {counts:?}");
    let range = json!({"Stud_id": {"low": 5, "high": 14}}).to_string();
    let expected = json!({"shards_queried": ["sh1", "sh2"], "data": rows[5..15], "status": "success"});
    for answer in flood(&cluster.http(), requests, "POST", "/read", range.as_bytes()).await {
        assert_eq!(answer.expect(200), expected);
    }
    let grown = resident_bytes(cluster.pid()).saturating_sub(before);
    println!("{} MiB more", grown >> 20);
    // Up to 4,096 concurrent requests use less than 50 KiB each. Waiting connections and reads must not add much to
    // that, as they would with a thread each.
    assert!(grown < requests.min(4_096) as u64 * (64 << 10));
    Http::new(cluster.http()).get("/home").await.expect(200);
}

/// Sends requests on `count` concurrent connections, and reads only the status of each response. Returns the connections that remain
/// open, and the number of refused requests.
async fn open_stalled_readers(
    addr: &str,
    count: usize,
    method: &str,
    path: &str,
    body: &Value,
) -> (Vec<TcpStream>, usize) {
    let body = body.to_string();
    let head = format!("{method} {path} HTTP/1.1\r\nhost: x\r\nshkv-deadline-ms: 50000\r\n");
    let request = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
    let mut requests = JoinSet::new();
    for _ in 0..count {
        let (addr, request) = (addr.parse().unwrap(), request.clone());
        requests.spawn(async move {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_recv_buffer_size(4 << 10).unwrap();
            let mut stream = socket.connect(addr).await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut status = [0; "HTTP/1.1 200".len()];
            stream.read_exact(&mut status).await.unwrap();
            (stream, String::from_utf8_lossy(&status[9..]).into_owned())
        });
    }
    let (mut streams, mut refused) = (Vec::new(), 0);
    while let Some(result) = requests.join_next().await {
        match result.unwrap() {
            (stream, status) if status == "200" => streams.push(stream),
            (_, status) => {
                assert_eq!(status, "503", "{method} {path}");
                refused += 1;
            }
        }
    }
    (streams, refused)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_readers_use_bounded_memory() {
    const READERS: usize = 6;
    const ROWS: usize = 20;
    let data = tempfile::tempdir().unwrap();
    // The limit is smaller than one response with all rows.
    let limits = HttpLimits { answers_bytes_max: Some(16 << 20), ..HttpLimits::default() };
    let (node, balancer) = start_limited(data.path(), limits).await;
    let addr = balancer.http_addr().unwrap().to_string();
    let mut http = Http::new(addr.as_str());
    let schema = json!({"columns": ["Stud_id", "Stud_name"], "dtypes": ["Number", "String"]});
    http.json("POST", "/config", &json!({"schema": schema, "shards": ["sh1"]})).await.expect(200);
    let text = "x".repeat(1 << 20);
    let item = |data: &str| json!({"encoding": "string", "data": data});
    let names: Vec<String> = (0..ROWS).map(|n| format!("row{n}")).collect();
    for (id, name) in names.iter().enumerate() {
        let row = json!({"shard": "sh1", "data": [{"Stud_id": id, "Stud_name": text}]});
        http.json("POST", "/write", &row).await.expect(200);
        http.json("PUT", "/set", &json!([{"key": item(name), "value": item(&text)}])).await.expect(200);
        http.send("PUT", &format!("/v1/kv/default/{name}"), &[], text.as_bytes()).await.expect(200);
    }
    let range = json!({"shard": "sh1", "Stud_id": {"low": 0, "high": ROWS - 1}});
    // Two responses of 7 MiB use up the limit. The kernel buffers up to 4 MiB of each response, but six responses still exceed the limit.
    let reads: Vec<Value> = names[..7].iter().map(|name| json!({"op": "read", "key": name})).collect();
    let (held, refused) = open_stalled_readers(&addr, READERS, "POST", "/v1/txn", &json!({"ops": reads})).await;
    assert!(refused > 0, "{} of {READERS} responses of 7 MiB fit in 16 MiB", held.len());
    http.get("/v1/kv/default/none").await.expect(404); // short responses do not count towards the limit
    drop(held);
    // Streamed responses are never refused for their size.
    for (path, body, list) in [
        ("/read", range.clone(), "/data"),
        ("/copy", json!({"shards": ["sh1"]}), "/sh1"),
        ("/fetch", names.iter().map(|name| item(name)).collect(), ""),
    ] {
        let (held, refused) = open_stalled_readers(&addr, READERS, "POST", path, &body).await;
        assert_eq!((held.len(), refused), (READERS, 0), "{path}");
        http.get("/v1/kv/default/none").await.expect(404);
        drop(held);
        let answer = http.json("POST", path, &body).await.expect(200);
        let rows = answer.pointer(list).unwrap().as_array().unwrap();
        assert!(rows.len() == ROWS && rows.iter().all(|row| row.to_string().len() > text.len()), "{path}");
    }
    // Connections of stalled readers are closed to free memory for other requests.
    let (held, _) = open_stalled_readers(&addr, READERS, "POST", "/v1/txn", &json!({"ops": reads})).await;
    wait_until("stalled readers have lost their memory", async || {
        let answer = http.json("POST", "/v1/txn", &json!({"ops": reads})).await;
        let is_refused = answer.status == 503 && answer.header("retry-after") == Some("1");
        assert!(answer.status == 200 || is_refused, "{answer:?}");
        !is_refused
    })
    .await;
    drop(held);
    balancer.stop().await;
    node.stop().await;
}

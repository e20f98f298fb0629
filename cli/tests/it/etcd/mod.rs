//! etcd's API with real processes. Most tests use the JSON gateway; `programs` and the imports use gRPC.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test waits, and panics on errors")]

mod calls;
mod closed;
mod differential;
mod export;
mod full_disk;
mod grpc;
mod http2;
pub(crate) mod import_sources;
mod keyspaces;
mod locks;
mod programs;
mod services;

use crate::external_tools::{ToolProcess, installed};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use shkv_tests::{Cluster, TIMEOUT, free_addr, wait_for_blocking};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output};
use tempfile::TempDir;

/// The gRPC code of a call whose outcome is unknown.
const UNAVAILABLE: u8 = 14;

/// Starts a cluster whose first etcd listener names no keyspace.
fn start(flags: &[&str]) -> (TempDir, Cluster, Gateway) {
    let (data, cluster) = crate::backup::start(&[&["--etcd", "127.0.0.1:0", "--shards", "1"], flags].concat());
    let gateway = Gateway::of(&cluster, 0);
    (data, cluster, gateway)
}

/// Starts a real etcd.
fn start_peer(data: &Path) -> (ToolProcess, Gateway) {
    let [addr, peer] = [free_addr(), free_addr()];
    let mut command = Command::new(installed("etcd/usr/bin/etcd"));
    command.arg("--data-dir").arg(data.join("etcd")).args(["--unsafe-no-fsync", "--max-txn-ops=1024"]);
    command.args(["listen-client", "advertise-client"].map(|name| format!("--{name}-urls=http://{addr}")));
    command.args(["listen-peer", "initial-advertise-peer"].map(|name| format!("--{name}-urls=http://{peer}")));
    command.arg(format!("--initial-cluster=default=http://{peer}"));
    let (process, _) = ToolProcess::start(&mut command, "serving client traffic insecurely");
    (process, Gateway { addr, headers: String::new() })
}

/// Returns the standard output of a program, which must succeed.
fn stdout_of(command: &mut Command) -> String {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let stdout = String::from_utf8_lossy(&stdout).into_owned();
    assert!(status.success(), "{command:?}: {stdout}{}", String::from_utf8_lossy(&stderr));
    stdout
}

/// Returns the standard error of a program, which must fail.
fn stderr_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(!output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

fn decode(value: &Value) -> String {
    String::from_utf8_lossy(&STANDARD.decode(value.as_str().unwrap_or_default()).unwrap()).into_owned()
}

fn number(value: &Value) -> i64 {
    value.as_str().map_or(0, |text| text.parse().unwrap())
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn revision(response: &Value) -> i64 {
    number(&response["header"]["revision"])
}

/// Returns a request for all keys with further fields.
fn all_keys(mut fields: Value) -> Value {
    fields["key"] = encode("\0").into();
    fields["range_end"] = encode("\0").into();
    fields
}

fn put_op(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Value {
    json!({ "request_put": { "key": encode(key), "value": encode(value) } })
}

/// Waits for the head of a response, and returns its body.
fn body_of(stream: TcpStream) -> BufReader<TcpStream> {
    let mut reader = BufReader::new(stream);
    reader.by_ref().lines().find(|line| line.as_ref().unwrap().is_empty());
    reader
}

/// A client of the JSON gateway.
#[derive(Clone)]
struct Gateway {
    addr: String,
    /// Further lines of each request's head.
    headers: String,
}

impl Gateway {
    fn of(cluster: &Cluster, listener: usize) -> Self {
        Self { addr: cluster.ready()["etcd"][listener].as_str().unwrap().to_owned(), headers: String::new() }
    }

    fn with_header(&self, name: &str, value: &str) -> Self {
        Self { addr: self.addr.clone(), headers: format!("{name}: {}\r\n", value.trim()) }
    }

    /// Sends a request, and returns the body of the response. In HTTP/1.0 it has no chunks.
    fn send(&self, path: &str, body: &str) -> BufReader<TcpStream> {
        body_of(self.request(&format!("POST /v3/{path}"), body))
    }

    /// Sends a request without waiting for the response. Dropping the connection cancels it.
    fn request(&self, method_and_path: &str, body: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let head = format!("{method_and_path} HTTP/1.0\r\n{}content-length: {}\r\n\r\n", self.headers, body.len());
        stream.write_all((head + body).as_bytes()).unwrap();
        stream
    }

    /// Returns the response to `GET /metrics`, with its head.
    fn metrics(&self) -> String {
        std::io::read_to_string(self.request("GET /metrics", "")).unwrap()
    }

    /// Returns the response or the error of a call.
    fn try_call(&self, path: &str, request: &Value) -> Value {
        serde_json::from_reader(self.send(path, &request.to_string())).unwrap()
    }

    fn call(&self, path: &str, request: &Value) -> Value {
        let response = self.try_call(path, request);
        assert!(response.get("error").is_none(), "{path} {:.200}: {response}", request.to_string());
        response
    }

    /// Returns the text of a call's error.
    fn error(&self, path: &str, request: &Value) -> String {
        let response = self.try_call(path, request);
        response["error"]
            .as_str()
            .unwrap_or_else(|| panic!("{path} has succeeded: {:.200}", response.to_string()))
            .into()
    }

    /// Waits until the keyspace serves, after a restart or a failover.
    fn wait_until_available(&self) {
        let status = || self.try_call("maintenance/status", &json!({}));
        wait_for_blocking("the keyspace is available", status, |response| response["code"] != UNAVAILABLE);
    }

    /// Writes a key, and returns the revision.
    fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> i64 {
        revision(&self.call("kv/put", &put_op(key, value)["request_put"]))
    }

    /// Returns all keys with their states.
    fn all(&self) -> Vec<Value> {
        items(&self.call("kv/range", &all_keys(json!({})))["kvs"]).to_vec()
    }

    /// Starts a watch, and returns its responses; the first one confirms it.
    fn watch(&self, request: &Value) -> impl Iterator<Item = Value> + use<> {
        let lines = self.send("watch", &json!({ "create_request": request }).to_string()).lines();
        let responses = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        responses.map(|response| response.get("result").unwrap_or(&response).clone())
    }
}

//! A client of etcd's JSON gateway in a simulation.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use shkv_net::platform::net::{self, OwnedReadHalf, OwnedWriteHalf};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};

/// Timeout of a call.
const CALL_TIME_MAX: Duration = Duration::from_secs(2);

pub(in crate::sim::directed) fn encode(text: &str) -> String {
    STANDARD.encode(text)
}

pub(super) fn decode(value: &Value) -> String {
    let bytes = STANDARD.decode(value.as_str().unwrap_or_default()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns a 64-bit number, which is a string, and is omitted if it is 0.
pub(super) fn number(value: &Value) -> i64 {
    value.as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns the items of a list, which is omitted if it is empty.
pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a request for all keys with further fields.
pub(in crate::sim::directed) fn all_keys(mut fields: Value) -> Value {
    fields["key"] = encode("\0").into();
    fields["range_end"] = encode("\0").into();
    fields
}

/// Sends a call once. Returns its response or its error; `None` if the outcome is unknown.
pub(in crate::sim::directed) async fn call(addr: &str, path: &str, request: &Value) -> Option<Value> {
    let body = request.to_string();
    let attempt = async {
        let mut stream = net::connect(addr).await.ok()?;
        let request = format!("POST /v3/{path} HTTP/1.0\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.ok()?;
        serde_json::from_str::<Value>(response.split_once("\r\n\r\n")?.1).ok()
    };
    let response = tokio::time::timeout(CALL_TIME_MAX, attempt).await.ok()??;
    let is_unavailable = response["code"] == 14 || response["error"]["grpc_code"] == 14;
    (!is_unavailable).then_some(response)
}

/// A watch of all keys.
pub(super) struct Watch {
    lines: Lines<BufReader<OwnedReadHalf>>,
    requests: OwnedWriteHalf,
}

impl Watch {
    pub(super) async fn start(addr: &str, start_revision: i64) -> Option<Self> {
        let (read, mut requests) =
            tokio::time::timeout(CALL_TIME_MAX, net::connect(addr)).await.ok()?.ok()?.into_split();
        requests.write_all(b"POST /v3/watch HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n").await.ok()?;
        let mut watch = Self { lines: BufReader::new(read).lines(), requests };
        let create = all_keys(json!({ "start_revision": start_revision, "prev_kv": true }));
        watch.send(&json!({ "create_request": create })).await?;
        Some(watch)
    }

    pub(super) async fn send(&mut self, request: &Value) -> Option<()> {
        let body = request.to_string();
        self.requests.write_all(format!("{:x}\r\n{body}\r\n", body.len()).as_bytes()).await.ok()
    }

    /// Returns the next response; `None` if the stream has ended, or is silent for too long.
    pub(super) async fn next(&mut self) -> Option<Value> {
        loop {
            // Each response is one line in one chunk, so all other lines belong to HTTP.
            let line = tokio::time::timeout(CALL_TIME_MAX, self.lines.next_line()).await.ok()?.ok()??;
            if line.starts_with('{') {
                return serde_json::from_str::<Value>(&line).ok()?.get("result").cloned();
            }
        }
    }
}

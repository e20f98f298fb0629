//! What only gRPC has: compressed requests and the health service. Also the other calls that tools send unasked.

use super::*;
use flate2::Compression;
use flate2::write::GzEncoder;
use shkv_tests::{Frozen, wait_for, wait_for_nodes};

const HEALTH_CHECK: &str = "grpc.health.v1.Health/Check";
const SERVING: &[u8] = b"\0\0\0\0\x02\x08\x01";
const NOT_SERVING: &[u8] = b"\0\0\0\0\x02\x08\x02";

/// Starts a call with one request, which is marked as compressed if it has an `encoding`.
async fn call(etcd: &Gateway, method: &str, encoding: Option<&str>, message: &[u8]) -> reqwest::Response {
    try_call(etcd, method, encoding, message).await.unwrap()
}

async fn try_call(
    etcd: &Gateway,
    method: &str,
    encoding: Option<&str>,
    message: &[u8],
) -> reqwest::Result<reqwest::Response> {
    shkv_net::tls::install_default_provider();
    let client = reqwest::Client::builder().no_proxy().http2_prior_knowledge().timeout(TIMEOUT).build().unwrap();
    let body = [&[u8::from(encoding.is_some())][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let request = client.post(format!("http://{}/{method}", etcd.addr)).header("content-type", "application/grpc");
    request.header("grpc-encoding", encoding.unwrap_or("identity")).body(body).send().await
}

/// Returns the code and the text of a call that was refused.
fn refusal(response: &reqwest::Response) -> String {
    ["grpc-status", "grpc-message"].map(|name| response.headers()[name].to_str().unwrap()).join(" ")
}

fn gzip(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(message).unwrap();
    encoder.finish().unwrap()
}

#[tokio::test]
async fn compressed_requests_are_served_within_the_limits() {
    let (_data, _cluster, etcd) = start(&[]);
    let put = async |encoding, message: &[u8]| call(&etcd, "etcdserverpb.KV/Put", Some(encoding), message).await;
    let request = gzip(b"\x0a\x01k\x12\x01v");
    put("gzip", &request).await;
    assert_eq!(decode(&etcd.all()[0]["value"]), "v");
    let mut watch = call(&etcd, "etcdserverpb.Watch/Watch", Some("gzip"), &gzip(b"\x0a\x03\x0a\x01k")).await;
    assert!(watch.chunk().await.unwrap().unwrap().ends_with(b"\x18\x01"), "the watcher is created");

    assert!(refusal(&put("gzip", &request[..request.len() - 1]).await).starts_with("3 shkv: the request is not valid"));
    assert!(refusal(&put("snappy", &request).await).starts_with("12 "));
    let too_large = "3 etcdserver: request is too large";
    assert_eq!(refusal(&put("gzip", &gzip(&vec![0; 1 << 20]).repeat(1_000)).await), too_large);
    assert_eq!(refusal(&call(&etcd, HEALTH_CHECK, Some("gzip"), &gzip(&vec![0; 1 << 20])).await), too_large);
}

#[tokio::test]
async fn health_follows_the_readiness() {
    let (_data, cluster, etcd) = start(&["--spawn", "process"]);
    let check = async || match try_call(&etcd, HEALTH_CHECK, None, b"").await {
        Ok(response) => response.bytes().await.unwrap_or_default().to_vec(),
        Err(_) => vec![],
    };
    let mut watch = call(&etcd, "grpc.health.v1.Health/Watch", None, b"").await;
    while watch.chunk().await.unwrap().unwrap() != SERVING {}
    assert_eq!(check().await, SERVING);
    assert_eq!(refusal(&call(&etcd, HEALTH_CHECK, None, b"\x0a\x01x").await), "5 unknown service");

    let nodes = wait_for_nodes(&cluster.client().await, |nodes| nodes.len() == 3).await;
    let frozen = Frozen::new(&Vec::from_iter(nodes.iter().map(|node| node.process)));
    // A member that is cut off may close the connection first.
    if let Ok(Some(status)) = watch.chunk().await {
        assert_eq!(status, NOT_SERVING);
    }
    wait_for("it does not serve", check, |status| status == NOT_SERVING).await;
    drop(frozen);
    wait_for("it serves again", check, |status| status == SERVING).await;
}

#[test]
fn metrics_and_the_state_of_authentication_are_shown() {
    let (_data, _cluster, etcd) = start(&[]);
    assert!(etcd.metrics().contains("# TYPE shkv_"));
    assert!(etcd.with_header("host", "other.example").metrics().contains("# TYPE shkv_"));
    assert_eq!(etcd.call("auth/status", &json!({})).get("enabled"), None);
    assert!(etcd.error("maintenance/snapshot", &json!({})).contains("shkv backup"));
}

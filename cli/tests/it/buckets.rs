//! Backups in the bucket of an S3-compatible store.

#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test waits, and panics on errors")]

use crate::backup::start;
use crate::external_tools::{ToolProcess, tool};
use serde_json::Value;
use shkv_tests::bucket::{MemoryBucket, Quirk, Role};
use shkv_tests::http::Http;
use shkv_tests::proxy::Proxy;
use shkv_tests::{Cluster, signal, wait_for};
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

/// Number of rows, more than a backup reads in one page.
const ROWS: u32 = 6_000;

/// The store and its address.
struct BucketServer {
    _running: ToolProcess,
    url: String,
}

impl BucketServer {
    async fn start() -> Self {
        let server = tool("moto_server");
        let (running, url) =
            ToolProcess::start(Command::new(server).args(["-H", "127.0.0.1", "-p", "0"]), "Running on ");
        let mut http = Http::new(url.trim_start_matches("http://"));
        http.send("PUT", "/copies", &[], b"").await.expect(200);
        Self { _running: running, url }
    }

    /// Returns the address without the scheme.
    fn addr(&self) -> &str {
        self.url.trim_start_matches("http://")
    }

    fn command(&self, cluster: &Cluster, args: &[&str]) -> Command {
        let mut command = cluster.command(args);
        let environment =
            [("AWS_ACCESS_KEY_ID", "me"), ("AWS_SECRET_ACCESS_KEY", "secret"), ("AWS_REGION", "us-east-1")];
        command.envs(environment).env("AWS_ENDPOINT_URL", &self.url);
        command
    }

    fn run(&self, cluster: &Cluster, args: &[&str]) -> Output {
        tokio::task::block_in_place(|| self.command(cluster, args).output().unwrap())
    }

    fn run_json(&self, cluster: &Cluster, args: &[&str]) -> Value {
        let output = self.run(cluster, &[args, &["--output", "json"]].concat());
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn run_refused(&self, cluster: &Cluster, args: &[&str]) -> String {
        let output = self.run(cluster, args);
        assert!(!output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stdout));
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step programs: needs tools"]
async fn bucket_stores_backups() {
    const BUCKET_URL: &str = "s3://copies/daily/shkv";
    let store = BucketServer::start().await;
    let (_data, cluster) = start(&["--shards", "2"]);
    let client = cluster.client().await;
    for at in (0..ROWS).step_by(1_000) {
        (at..at + 1_000).fold(client.batch(), |batch, n| batch.put(format!("row/{n}"), "x".repeat(300))).await.unwrap();
    }
    store.run_json(&cluster, &["backup", BUCKET_URL]);
    client.put("later", "1").await.unwrap();
    store.run_json(&cluster, &["backup", BUCKET_URL]);
    let verified = store.run_json(&cluster, &["backup", "verify", BUCKET_URL]);
    assert_eq!(verified["moments"].as_array().unwrap().len(), 2, "{verified}");

    let (_data, other) = start(&["--nodes", "1", "--shards", "3"]);
    store.run_json(&other, &["restore", BUCKET_URL]);
    let restored = other.client().await;
    assert_eq!(restored.count(..).await.unwrap(), u64::from(ROWS) + 1);
    assert_eq!(restored.get("row/77").await.unwrap().unwrap().value.len(), 300);
    let text = store.run_refused(&other, &["backup", BUCKET_URL]);
    assert!(text.contains("of cluster"), "{text}");

    // While one backup is running, another one is refused.
    let follow = store.command(&cluster, &["backup", BUCKET_URL, "--follow"]);
    let (following, _) = tokio::task::block_in_place(|| ToolProcess::start(&mut { follow }, "can be restored"));
    let text = store.run_refused(&cluster, &["backup", BUCKET_URL]);
    assert!(text.contains("another backup writes"), "{text}");
    drop(following);

    // Errors name the missing bucket, or the path without a backup.
    let text = store.run_refused(&cluster, &["backup", "verify", "s3://copies/weekly"]);
    assert!(text.contains("s3://copies/weekly has no backup"), "{text}");
    let text = store.run_refused(&cluster, &["backup", "s3://nowhere/daily"]);
    assert!(text.contains("s3://nowhere/daily"), "{text}");
    let mut http = Http::new(store.addr());
    let listed = http.get("/copies?list-type=2&prefix=daily/shkv/rows/").await.text();
    let (_, rest) = listed.split_once("<Key>").unwrap();
    let (key, _) = rest.split_once("</Key>").unwrap();
    let credentials = "AWS4-HMAC-SHA256 Credential=me/20260101/us-east-1/s3/aws4_request, Signature=0";
    http.send("DELETE", &format!("/copies/{key}"), &[("Authorization", credentials)], b"").await.expect(204);
    let text = store.run_refused(&cluster, &["backup", "verify", BUCKET_URL]);
    assert!(text.contains("cannot be restored"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step programs: needs tools"]
async fn outage_of_bucket_delays_backups_and_restores() {
    /// Longer than the timeouts of a renewal of the backup's lease.
    const OUTAGE: Duration = Duration::from_secs(12);
    let mut store = BucketServer::start().await;
    let proxy = Proxy::start().await;
    proxy.set_target(store.addr());
    store.url = format!("http://{}", proxy.addr());
    let (_data, cluster) = start(&["--shards", "2"]);
    let client = cluster.client().await;
    client.put("city/graz", "AT").await.unwrap();
    store.run_json(&cluster, &["backup", "s3://copies/a"]);
    let mut follow = store.command(&cluster, &["backup", "s3://copies/b", "--follow", "--every", "1s"]);
    let (following, _) = tokio::task::block_in_place(|| ToolProcess::start(&mut follow, "can be restored"));
    client.put("city/zagreb", "HR").await.unwrap();

    proxy.disconnect();
    let (_other_data, other) = start(&["--nodes", "1"]);
    let commands =
        [store.command(&cluster, &["backup", "s3://copies/c"]), store.command(&other, &["restore", "s3://copies/a"])];
    let running = commands.map(|mut command| command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    tokio::time::sleep(OUTAGE).await;
    proxy.reconnect();
    for command in running {
        let output = tokio::task::block_in_place(|| command.wait_with_output().unwrap());
        let messages = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && messages.contains("does not respond"), "{messages}");
    }
    let restored = other.client().await;
    assert_eq!(restored.get("city/graz").await.unwrap().unwrap().value, "AT");
    assert!(restored.get("city/zagreb").await.unwrap().is_none(), "a row written after the backup exists");
    client.put("city/ljubljana", "SI").await.unwrap();
    let verify = async || store.run_json(&cluster, &["backup", "verify", "s3://copies/b"]);
    wait_for("the backup continues after the outage", verify, |verified| verified["rows"] == 3).await;
    drop(following);
}

#[tokio::test(flavor = "multi_thread")]
async fn unfit_store_is_refused_at_the_start() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let bucket = MemoryBucket::start().await;
    let mut backup = cluster.command(&["backup", "s3://copies/shkv"]);
    backup.envs(bucket.environment(Role::Writer));
    for (quirk, advice) in [
        (Quirk::IgnoresRanges, "the header Range"),
        (Quirk::ForbidsListings, "s3:ListBucket"),
        (Quirk::ListsNothing, "a listing omits"),
        (Quirk::RefusesMatches, "AWS_CONDITIONAL_PUT=disabled"),
    ] {
        bucket.contents().quirk = Some(quirk);
        let output = tokio::task::block_in_place(|| backup.output().unwrap());
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(advice), "{output:?}");
        assert!(bucket.contents().objects.is_empty(), "{quirk:?} has left objects");
    }
    let output = tokio::task::block_in_place(|| backup.env("AWS_CONDITIONAL_PUT", "disabled").output().unwrap());
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn signal_releases_the_lease() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let bucket = MemoryBucket::start().await;
    let has_lease = || bucket.contents().objects.contains_key("shkv/writing");
    let mut backup = cluster.command(&["backup", "s3://copies/shkv", "--follow"]);
    backup.envs(bucket.environment(Role::Writer)).stdout(Stdio::piped());
    tokio::task::block_in_place(|| {
        let mut follower = backup.spawn().unwrap();
        let moment = BufReader::new(follower.stdout.as_mut().unwrap()).lines().next();
        let had_lease = has_lease();
        signal(follower.id(), "TERM");
        assert_eq!(follower.wait().unwrap().signal(), Some(15));
        assert!(moment.is_some() && had_lease && !has_lease());
    });
}

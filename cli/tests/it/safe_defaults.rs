//! What a cluster with default settings shows to other machines, web pages, users and tokens.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::binaries::binary;
use serde_json::Value;
use shkv_client::{Client, ClientConfig};
use shkv_proto::hashing::key_hash;
use shkv_proto::map::Part;
use shkv_tests::http::Http;
use shkv_tests::{Cluster, Server};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const ONE_NODE: [&str; 4] = ["--nodes", "1", "--shards", "1"];

/// Returns a directory and all that is in it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let below = fs::read_dir(path).into_iter().flatten().flat_map(|entry| tree(&entry.unwrap().path()));
    below.chain([path.to_owned()]).collect()
}

/// Starts a closed cluster. Returns it with a function that runs a command with the secret.
fn start_closed(folder: &Path) -> (Cluster, impl Fn(&Cluster, &str) -> Result<String, String> + use<>) {
    let secret = folder.join("secret").to_str().unwrap().to_owned();
    fs::write(&secret, Command::new(binary()).arg("secret").output().unwrap().stdout).unwrap();
    let cluster =
        Cluster::start(binary(), &folder.join("data"), &[&ONE_NODE[..], &["--secret-file", &secret]].concat());
    let run = move |cluster: &Cluster, line: &str| {
        let output =
            cluster.command(&Vec::from_iter(line.split(' '))).args(["--secret-file", &secret]).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap().trim().to_owned();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    };
    (cluster, run)
}

#[test]
fn open_server_listens_beyond_loopback_only_on_request() {
    // No machine has this address, so a server that gets past the check fails to listen.
    const OTHER: &str = "192.0.2.1:1";
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().to_str().unwrap();
    let any = "127.0.0.1:0";
    for line in [
        format!("up --data {data} --listen {any} --http {any} --redis {OTHER}"),
        format!("up --data {data} --listen {any} --http {any} --etcd {OTHER}"),
        format!("serve --bootstrap --data {data} --listen {any} --http {any} --node-listen {OTHER}"),
        format!("balancer --nodes {any} --listen {any} --http {OTHER}"),
        format!("node --data {data} --listen {OTHER}"),
    ] {
        let error = |line: &str, open| {
            Server::try_start_with(binary(), &Vec::from_iter(line.split(' ')), &[("SHKV_OPEN", open)]).err().unwrap()
        };
        let refusal = error(&line, "");
        assert!(["--secret-file", "SHKV_OPEN=true", OTHER].iter().all(|it| refusal.contains(it)), "{refusal}");
        for error in [error(&line, "true"), error(&format!("{line} --open"), "false")] {
            assert!(error.contains("listen") && !error.contains("SHKV_OPEN"), "{line}: {error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_other_sites_can_neither_read_nor_write() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &ONE_NODE);
    let mut http = Http::new(cluster.http());
    let page = [("origin", "https://other.example"), ("sec-fetch-site", "cross-site")];
    assert_eq!(http.send("PUT", "/set", &page, b"[]").await.status, 403);
    assert_eq!(http.send("GET", "/fetch", &page, b"").await.header("access-control-allow-origin"), None);
    for (path, status) in [("/v1/kv/default", 403), ("/fetch", 403), ("/readyz", 200), ("/metrics", 200)] {
        let request = format!("GET {path} HTTP/1.1\r\nhost: other.example\r\n\r\n");
        assert_eq!(http.raw(request.as_bytes()).await.unwrap().status, status, "{path}");
    }
}

#[test]
fn data_directories_and_backups_are_private() {
    let folder = tempfile::tempdir().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| folder.path().join(name));
    let with_usual_mask = ["-c", "umask 022; exec \"$0\" \"$@\"", binary().to_str().unwrap()];
    let up = ["up", "--spawn", "process", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data"];
    let server =
        Server::start(Path::new("sh"), &[&with_usual_mask[..], &up, &[data.to_str().unwrap()], &ONE_NODE].concat());
    for args in [&["put", "ada", "private"][..], &["backup", backup.to_str().unwrap()]] {
        assert!(
            Command::new("sh")
                .args(with_usual_mask)
                .args(args)
                .args(["--addr", &server.addr()])
                .status()
                .unwrap()
                .success()
        );
    }
    let paths = [tree(&data), tree(&backup)].concat();
    assert!(paths.len() > 8, "{paths:?}");
    for (path, metadata) in paths.iter().filter_map(|path| Some((path, path.metadata().ok()?))) {
        let expected = if metadata.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(metadata.permissions().mode() & 0o777, expected, "{}", path.display());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_without_a_right_sees_no_boundaries() {
    let folder = tempfile::tempdir().unwrap();
    let (cluster, run) = start_closed(folder.path());
    run(&cluster, "keyspace create patients --split ada,zoe").unwrap();
    let node = serde_json::from_str::<Value>(&run(&cluster, "nodes --output json").unwrap()).unwrap();
    let node = node["nodes"][0]["addr"].as_str().unwrap();
    // The rights, whether the library's map has the boundaries, and whether HTTP shows each of them.
    for (rights, is_routed, shown) in [
        ("", false, [false, false]),
        (" --write default", false, [false, false]),
        (" --read patients/a", true, [true, false]),
        (" --read patients", true, [true, true]),
    ] {
        let token = run(&cluster, &format!("access create someone{rights}")).unwrap();
        for addr in [&cluster.addr(), node] {
            let client = Client::connect_as([addr], ClientConfig::default(), token.parse().unwrap()).await.unwrap();
            for map in [client.newest_map().await.unwrap(), client.status().await.unwrap().map.unwrap()] {
                map.check().unwrap();
                let is_boundary = |part: &Part| matches!(part, Part::Range { start, .. } if start == b"zoe");
                assert_eq!(map.shards.iter().any(|shard| is_boundary(&shard.part)), is_routed, "{rights} at {addr}");
            }
        }
        let authorization = [("authorization", &format!("Bearer {token}")[..])];
        let shards = Http::new(cluster.http()).send("GET", "/v1/shards", &authorization, b"").await.text();
        assert_eq!(["YWRh", "em9l"].map(|key| shards.contains(key)), shown, "{rights}: {shards}");
    }
}

#[test]
fn restore_without_revocations_needs_confirmation() {
    let folder = tempfile::tempdir().unwrap();
    let (cluster, run) = start_closed(folder.path());
    let backup = folder.path().join("backup");
    let restore = |into| format!("restore {} --only default --into {into}", backup.display());
    run(&cluster, "put ada private").unwrap();
    run(&cluster, &format!("backup {}", backup.display())).unwrap();
    run(&cluster, &restore("complete")).unwrap();
    for path in tree(&backup) {
        let text = fs::read_to_string(&path).unwrap_or_default();
        if let Some((json, _checksum)) = text.trim_end().rsplit_once('\n').filter(|_| text.contains(r#""unix_ms""#)) {
            let json = json.replace(r#""revoked_tokens": []"#, r#""revoked_tokens": null"#);
            fs::write(path, format!("{json}\n{:016x}\n", key_hash(json.as_bytes()))).unwrap();
        }
    }
    assert!(run(&cluster, &restore("old")).unwrap_err().contains("--yes"));
    assert!(!run(&cluster, "keyspace list").unwrap().contains("old"));
    run(&cluster, &format!("{} --yes", restore("old"))).unwrap();
}

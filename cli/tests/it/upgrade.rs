//! Data of earlier releases, and requests of earlier and later ones. `tests/upgrade` runs two releases in one cluster.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::binaries::binary;
use bytes::BytesMut;
use serde_json::Value;
use shkv_net::session::{connect, failure_of};
use shkv_proto::frame::{Frame, Header, Kind};
use shkv_proto::hashing::frame_checksum;
use shkv_proto::message::{Failure, Hello, RefusalCode, Role};
use shkv_tests::Cluster;
use std::io::Write;
use std::process::{Command, Stdio};
use tokio::io::AsyncWriteExt;

fn output(cluster: &Cluster, args: &[&str]) -> String {
    let output = cluster.command(args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// The archive holds the data directory of a cluster of the first release that was stopped while in use.
#[test]
fn data_of_first_release_opens() {
    let folder = tempfile::tempdir().unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/f704761.tar.gz");
    let unpacked = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(folder.path()).status().unwrap();
    assert!(unpacked.success());
    let mut cluster = Cluster::start(binary(), &folder.path().join("data"), &[]);
    for _ in 0..2 {
        let rows = output(&cluster, &["range"]);
        let mut expected = vec!["late\trow".to_owned()];
        expected.extend((0..500).filter(|n| *n != 7).map(|n| match n {
            8 => "row/0008\tchanged".to_owned(),
            9 => "row/0009\tafter the stop".to_owned(),
            n => format!("row/{n:04}\tvalue {n} {}", "x".repeat(n % 40)),
        }));
        let rows: Vec<&str> = rows.lines().collect();
        assert_eq!(rows, expected);
        assert_eq!(output(&cluster, &["get", "only", "--keyspace", "other"]).trim_end(), "other");
        cluster.terminate();
        cluster.restart(); // also reads the data as this release has written it
    }
}

/// Commands in the documentation of the first release, and expected parts of their output.
const COMMANDS_OF_FIRST_RELEASE: [(&str, &str); 20] = [
    ("put city/zagreb HR", ""),
    ("get city/zagreb", "HR"),
    ("range --prefix city/", "city/zagreb\tHR"),
    ("put city/split HR --if-absent", ""),
    ("txn", "0 of 1 found"),
    ("keyspace create users --shards 16", ""),
    ("keyspace create log --split 2026-04,2026-07", ""),
    ("--keyspace users put ada 1815", ""),
    ("--keyspace users get ada", "1815"),
    ("keyspace drop users --yes", ""),
    ("load packages.tsv", ""),
    ("range --prefix pkg/redis --keys-only", "pkg/redis/7.0"),
    ("range --prefix pkg/ --output jsonl", "{\"key\":\"pkg/redis/7.0\""),
    ("nodes", "Server2"),
    ("shards", "Server1"),
    ("status", "Server0"),
    ("add --n 1", ""),
    ("add Berlin", "Berlin"),
    ("drain Berlin", ""),
    ("rm Server0", ""),
];

#[test]
fn commands_of_first_release_still_work() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), &folder.path().join("data"), &["--shards", "2"]);
    std::fs::write(folder.path().join("packages.tsv"), "pkg/redis/7.0\tPackage: redis | Version: 7.0\n").unwrap();
    let ops = r#"[{"op": "check", "key": "city/zagreb", "if_value": "HR"}, {"op": "put", "key": "city/split", "value": "HR"},
       {"op": "read", "key": "city/rijeka"}]"#;
    for (line, expected) in COMMANDS_OF_FIRST_RELEASE {
        let mut command = cluster.command(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(folder.path()).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut running = command.spawn().unwrap();
        let _ = running.stdin.take().unwrap().write_all(ops.as_bytes()); // most commands do not read it
        let done = running.wait_with_output().unwrap();
        let [output, errors] = [done.stdout, done.stderr].map(|text| String::from_utf8(text).unwrap());
        assert!(done.status.success() && output.contains(expected), "{line}: {output}{errors}");
    }
}

#[tokio::test]
async fn newer_request_is_refused_without_disconnect() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &["--nodes", "1"]);
    let nodes: Value = serde_json::from_str(&output(&cluster, &["nodes", "--output", "json"])).unwrap();
    let node = &nodes["nodes"][0];
    assert!(node["build"].as_str().unwrap().starts_with(env!("CARGO_PKG_VERSION")), "{node}");
    for addr in [cluster.addr(), node["addr"].as_str().unwrap().to_owned()] {
        let mut session = connect(&addr, &Hello::new(None, Role::Client)).await.unwrap();
        for (request, kind) in [(1, 200), (2, Kind::Status as u8)] {
            let mut bytes = BytesMut::new();
            Frame::new(Header { request, ..Header::new(Kind::Status) }, vec![], vec![]).encode(&mut bytes);
            bytes[9] = kind;
            let checksum = frame_checksum(&bytes[8..]);
            bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
            session.writer.write_all(&bytes).await.unwrap();
            let answer = session.reader.next_one().await.unwrap();
            assert_eq!(answer.header.request, request);
            match answer.header.kind {
                Kind::Done => assert_eq!(request, 2),
                _ => assert!(matches!(failure_of(&answer), Failure::Refusal { code: RefusalCode::Unsupported, .. })),
            }
        }
    }
}

//! One table of operations through all protocols, above a quota and on a full disk.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::{run, run_json, start};
use crate::binaries::binary;
use crate::redis::{Redis, execute};
use crate::space::random_bytes;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use shkv_client::RefusalCode;
use shkv_tests::disk::SmallDisk;
use shkv_tests::http::Http;
use shkv_tests::{Cluster, wait_for, wait_for_nodes};
use std::time::Duration;

/// What a request does to the stored data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    Read,
    Free,
    Renew,
    Replace,
    Grow,
}

/// Each line has a protocol and a request, and gets its own keys: `@` and `@2` have the value `holder` and expire,
/// `@large` has 1 MiB, and `@hash`, `@pages` (a large hash), `@list` and `@stream` are collections. In etcd `@` exists,
/// and `#` is a lease. Each HTTP request is also sent with an idempotency key, as the Python package does.
const TABLE: [(Operation, &str); 5] = [
    (
        Operation::Read,
        r#"shkv get @
        http GET kv/default/@
        http POST kv/default/@ {"ops":[{"op":"read"}]}
        redis GETEX @
        redis HGETALL @hash
        etcd kv/range {"key":"@"}"#,
    ),
    (
        Operation::Free,
        r#"shkv del @
        shkv del --prefix @
        http DELETE kv/default/@
        http POST txn [{"op":"delete","key":"@","if_value":"holder"},{"op":"delete","key":"@2"}]
        http POST kv/default/@ {"ops":[{"op":"expire","at_ms":1}]}
        redis DEL @ @2
        redis GETDEL @
        redis EXPIRE @large 0
        redis PEXPIREAT @large 1
        redis LPOP @list
        redis HDEL @pages a
        redis HEXPIRE @hash 0 FIELDS 1 a
        redis XTRIM @stream MAXLEN 0
        etcd kv/deleterange {"key":"@"}
        etcd lease/revoke {"ID":#}"#,
    ),
    (
        Operation::Renew,
        r#"shkv expire @ 10m
        shkv expire @ never
        shkv put @ holder --ttl 10m
        http POST kv/default/@ {"ops":[{"op":"read"},{"op":"expire","ttl":"10m"}]}
        http POST kv/default/@ {"ops":[{"op":"persist"}]}
        http POST txn [{"op":"put","key":"@","value":"holder","if_value":"holder","ttl":"10m"}]
        http POST txn [{"op":"put","key":"@","value":"holder"},{"op":"put","key":"@2","value":"holder"}]
        redis EXPIRE @ 600
        redis EXPIRE @ 600 XX LT
        redis PEXPIRE @ 9000000 GT
        redis EXPIREAT @ 9000000000
        redis PEXPIREAT @ 9000000000000
        redis PERSIST @
        redis GETEX @ EX 600
        redis GETEX @ PXAT 9000000000000
        redis GETEX @ PERSIST
        redis SETEX @ 600 holder
        redis SET @ holder XX GET EX 600
        redis SET @ holder IFEQ holder EX 600
        redis EXPIRE @hash 600
        redis EXPIRE @pages 600
        redis EXPIRE @list 600
        redis EXPIRE @stream 600
        redis MULTI;GET @;EXPIRE @ 600;EXEC
        redis EXPIRE @ 600;EXPIRE @2 600
        redis EVAL return(redis.call('PEXPIRE',KEYS[1],600000)) 1 @
        etcd lease/keepalive {"ID":#}"#,
    ),
    (
        Operation::Replace,
        r#"shkv put @ second
        shkv put @large short
        http PUT kv/default/@ second
        http POST kv/default/@ {"ops":[{"op":"set","value":"short"}]}
        http POST txn [{"op":"put","key":"@","value":"second"},{"op":"put","key":"@2","value":"short"}]
        http DELETE kv/default?prefix=@
        redis EXPIRE @large 600
        redis SET @ second
        redis SET @ second EX 600
        redis SET @ second KEEPTTL
        redis GETSET @ second
        redis MSET @ second @2 short
        redis SETRANGE @ 0 f
        redis HMSET @hash a 2
        redis HEXPIRE @hash 600 FIELDS 1 a
        redis HPEXPIRE @pages 600000 FIELDS 1 a
        redis HGETEX @hash EX 600 FIELDS 1 a
        redis RENAME @ @new
        redis LMOVE @list @new LEFT RIGHT
        redis XREADGROUP GROUP workers one STREAMS @stream >
        etcd kv/put {"key":"Y29tcGFjdF9yZXZfa2V5","value":"MQ=="}"#, // compact_rev_key
    ),
    (
        Operation::Grow,
        r#"shkv put @new holder
        shkv put @ holders
        shkv append @ s
        shkv incr @new
        http PUT kv/default/@new holder
        http POST kv/default/@ {"ops":[{"op":"append","value":"s"},{"op":"expire","ttl":"10m"}]}
        http POST txn [{"op":"put","key":"@","value":"holder"},{"op":"put","key":"@new","value":"holder"}]
        redis SET @new holder NX EX 600
        redis SET @ holders
        redis APPEND @ s
        redis HSET @hash c 1
        redis RPUSH @list c
        redis XADD @stream * a 1
        etcd kv/put {"key":"@","value":"MQ=="}
        etcd lease/grant {"TTL":600}"#,
    ),
];

const FLAGS: &str = "--nodes 1 --replicas 1 --shards 3 --redis 127.0.0.1:0 --etcd 127.0.0.1:0 --log-segment-bytes 1MiB";

#[derive(PartialEq, Eq, Debug)]
enum Outcome {
    Passed,
    NoSpace,
    Failed(String),
}

/// Returns the lines of the table, each with the number of its keys.
fn requests() -> impl Iterator<Item = (u32, (Operation, String))> {
    let lines = TABLE.iter().flat_map(|(operation, lines)| lines.lines().map(|line| (*operation, line.trim())));
    let keyed = lines.clone().filter(|(_, line)| line.starts_with("http") && !line.starts_with("http GET"));
    let keyed = keyed.map(|(operation, line)| (operation, format!("keyed-{line}")));
    (1..).zip(lines.map(|(operation, line)| (operation, line.to_owned())).chain(keyed))
}

async fn send(cluster: &Cluster, number: u32, line: &str) -> Outcome {
    let key = format!("{number}:");
    let (protocol, request) = line.split_once(' ').unwrap();
    let request = request.replace('@', &if protocol == "etcd" { STANDARD.encode(&key) } else { key.clone() });
    let request = request.replace('#', &number.to_string());
    let words = Vec::from_iter(request.split(' '));
    let (has_passed, text, refusals): (_, _, &[&str]) = match protocol {
        "shkv" => {
            let output = run(cluster, &words);
            (output.status.success(), String::from_utf8(output.stderr).unwrap(), &["disk is full", "quota"])
        }
        "http" | "keyed-http" => {
            let headers = Vec::from_iter((protocol != "http").then_some(("idempotency-key", key.as_str())));
            let path = format!("/v1/{}", words[1]);
            let body = words[2..].concat();
            let response = Http::new(cluster.http()).send(words[0], &path, &headers, body.as_bytes()).await;
            (response.status == 200, response.text(), &["disk_full"])
        }
        "redis" => {
            let mut redis = Redis::connect(cluster);
            let replies = match request.contains(';') {
                true => redis.pipeline(&Vec::from_iter(request.split(';'))),
                false => vec![execute(&mut redis, &request)],
            };
            // An error starts with its code. The other failures mean that a command has found nothing to do.
            let is_error = |reply: &str| reply.starts_with(char::is_uppercase) && reply.contains(' ');
            let has_failed = |reply: &String| is_error(reply) || ["0", "nil", "none", "[-2]"].contains(&reply.as_str());
            (!replies.iter().any(has_failed), replies.concat(), &["OOM"])
        }
        "etcd" => {
            let mut gateway = Http::new(cluster.ready()["etcd"][0].as_str().unwrap());
            let response = gateway.send("POST", &format!("/v3/{}", words[0]), &[], words[1].as_bytes()).await;
            let text = response.text();
            (response.status == 200 && !text.contains("error"), text, &["database space exceeded"])
        }
        _ => panic!("unknown protocol: {line}"),
    };
    match has_passed {
        _ if refusals.iter().any(|refusal| text.contains(refusal)) => Outcome::NoSpace,
        true => Outcome::Passed,
        false => Outcome::Failed(text),
    }
}

async fn create_keys(cluster: &Cluster) {
    let creations = [
        ("@", "redis SET @ holder EX 3600;SET @2 holder EX 3600"),
        ("@large", "redis SETRANGE @large 1048575 x"),
        ("@hash", "redis HSET @hash a 1 b 1"),
        ("@pages", &format!("redis HSET @pages a 1 b {0} c {0} d {0} e {0}", "x".repeat(3_000))),
        ("@list", "redis RPUSH @list a b"),
        ("@stream", "redis XADD @stream * a 1;XGROUP CREATE @stream workers 0"),
        ("etcd kv", r#"etcd kv/put {"key":"@","value":"MQ=="}"#),
        ("#", r#"etcd lease/grant {"ID":#,"TTL":3600}"#),
    ];
    for (number, (_, line)) in requests() {
        for (_, creation) in creations.iter().filter(|(name, _)| line.contains(name)) {
            assert_eq!(send(cluster, number, creation).await, Outcome::Passed, "{creation:.60}");
        }
    }
}

/// Waits for the limit, and checks that it refuses only [`Operation::Grow`]. Omits the requests of `uncertain`.
async fn check_table(cluster: &Cluster, uncertain: Option<Operation>) {
    for line in ["redis APPEND probe x", r#"etcd kv/put {"key":"@"}"#] {
        wait_for(line, async || send(cluster, 0, line).await, |outcome| *outcome == Outcome::NoSpace).await;
    }
    let mut wrong = Vec::new();
    for (number, (operation, line)) in requests().filter(|(_, (operation, _))| Some(*operation) != uncertain) {
        let outcome = send(cluster, number, &line).await;
        if outcome != if operation == Operation::Grow { Outcome::NoSpace } else { Outcome::Passed } {
            wrong.push(format!("{operation:?}: {line}: {outcome:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// A node with the keys of the table and [`SESSIONS`] other rows. The fields are dropped in order.
struct FullNode {
    cluster: Cluster,
    _disk: SmallDisk,
    _folder: tempfile::TempDir,
}

const SESSIONS: u64 = 400;
const SESSION_BYTES: usize = 16_000;

impl FullNode {
    async fn with_free_mib(free_mib: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let disk = SmallDisk::mount(&folder.path().join("disk"));
        let mut cluster = Cluster::start(binary(), &folder.path().join("disk/data"), &Vec::from_iter(FLAGS.split(' ')));
        create_keys(&cluster).await;
        let client = cluster.client().await;
        for number in 0..SESSIONS {
            client.put(format!("session/{number}"), random_bytes(number, SESSION_BYTES)).await.unwrap();
        }
        cluster.terminate(); // flushes, and frees the log
        cluster.restart();
        disk.fill(free_mib << 20);
        wait_for_nodes(&cluster.client().await, |nodes| nodes[0].disk_free_bytes < (free_mib + 8) << 20).await;
        Self { cluster, _disk: disk, _folder: folder }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_refuses_only_growth_in_all_protocols() {
    let (_data, cluster) = start(&Vec::from_iter(FLAGS.split(' ')));
    create_keys(&cluster).await;
    let ballast = json!({"key": "@", "value": STANDARD.encode(vec![0; 1 << 20])});
    assert_eq!(send(&cluster, u32::MAX, &format!("etcd kv/put {ballast}")).await, Outcome::Passed);
    for keyspace in ["default", "etcd"] {
        run_json(&cluster, &["keyspace", "quota", keyspace, "1MiB"]);
    }
    check_table(&cluster, None).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn full_disk_refuses_only_growth_in_all_protocols() {
    // Within the margin, and below it.
    for free_mib in [80, 22] {
        check_table(&FullNode::with_free_mib(free_mib).await.cluster, None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn overwrites_leave_room_for_renewals_and_deletes() {
    let node = FullNode::with_free_mib(20).await;
    let client = node.cluster.client().await;
    let mut numbers = 0..SESSIONS;
    // Shorter and shorter values take all space that overwrites may have.
    for value_bytes in [SESSION_BYTES, 500, 1] {
        let refusal = loop {
            let number = numbers.next().expect("overwrites are limited");
            let put = client.put(format!("session/{number}"), random_bytes(!number, value_bytes));
            if let Err(error) = put.deadline(Duration::from_secs(60)).await {
                break error;
            }
        };
        assert_eq!(refusal.code(), Some(RefusalCode::DiskFull));
        assert!(numbers.start > 50, "overwrite {} is refused", numbers.start);
    }
    check_table(&node.cluster, Some(Operation::Replace)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn redis_pipelines_and_transactions_have_the_same_allowance() {
    let node = FullNode::with_free_mib(20).await;
    let mut redis = Redis::connect(&node.cluster);
    // Returns the replies to these commands for all sessions, which are sent in pipelines.
    let mut for_all_sessions = |commands: &str| {
        let lines = Vec::from_iter((0..SESSIONS).map(|number| commands.replace('@', &format!("session/{number}"))));
        let send = |lines: &[String]| redis.pipeline(&Vec::from_iter(lines.iter().flat_map(|line| line.split(';'))));
        Vec::from_iter(lines.chunks(20).flat_map(send))
    };
    for commands in [
        "EXPIRE @ 600",
        "MULTI;EXPIRE @ 700;EXEC",
        "MULTI;SETRANGE @ 0 changed;EXPIRE @ 800;EXEC",
        r#"EVAL "redis.call('SET', KEYS[1], redis.call('GETRANGE', KEYS[1], 1, -1))" 1 @"#,
    ] {
        let refused = for_all_sessions(commands).iter().filter(|reply| reply.starts_with("OOM")).count() as u64;
        assert!((SESSIONS / 2..SESSIONS - 20).contains(&refused), "{commands}: {refused} are refused");
    }
    // A delete passes between refused commands.
    let replies = for_all_sessions("EXPIRE @ 900;DEL @");
    assert!(replies.iter().skip(1).step_by(2).all(|reply| reply == "1"), "{replies:?}");
}

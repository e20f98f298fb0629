//! SWAPDB: at a balancer that has missed it, for clients that wait or watch, and for other protocols.

#![expect(clippy::disallowed_methods, reason = "starts a task, and limits a wait")]

use super::redis::{Redis, execute};
use crate::binaries::binary;
use shkv_client::{Check, Client, ClientConfig, RefusalCode, WatchEvent};
use shkv_tests::{Cluster, Server, TIMEOUT, signal, wait_until_blocking};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

pub(super) fn start(folder: &Path) -> Cluster {
    Cluster::start(binary(), folder, &["--nodes", "1", "--shards", "3", "--redis", "127.0.0.1:0"])
}

/// Swaps databases 0 and 1, after which the key `name` of the connection's database must have this value.
pub(super) fn swap(redis: &mut Redis, name: &str) {
    wait_until_blocking("the databases are swapped", || {
        let reply = execute(redis, "SWAPDB 0 1");
        let found = execute(redis, "GET name");
        assert!(reply == "OK" && found == name || reply.starts_with("UNKNOWN"), "{reply}; name is {found}");
        found == name
    });
}

#[test]
fn balancer_that_missed_a_swap_uses_the_new_database() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let args = ["balancer", "--nodes", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let other = Server::start(binary(), &args);
    let mut redis = Redis::connect(&cluster);
    for line in ["SELECT 1", "SET name green", "SELECT 0", "MSET name blue count 100 only-blue 1"] {
        assert_eq!(execute(&mut redis, line), "OK");
    }
    // Each command takes another path through the balancer. The last column is its reply in the other database.
    let commands = [
        ("GET name", r#""green""#),
        ("MGET name count only-blue a b", r#"["green" nil nil nil nil]"#),
        ("DBSIZE", "1"),
        ("STRLEN name", "5"),
        ("INCR count", "1"),
        ("SET only-blue 2", "OK"),
        ("MSET count 7 only-blue 7 a 7 b 7", "OK"),
        ("FLUSHDB", "OK"),
    ];
    for (line, expected) in commands {
        let mut stale = Redis::connect_to(other.ready()["redis"].as_str().unwrap());
        assert_eq!(execute(&mut stale, "MGET name count only-blue"), r#"["blue" "100" "1"]"#, "before {line}");
        signal(other.pid(), "STOP");
        swap(&mut redis, r#""green""#);
        stale.send(&line.split(' ').collect::<Vec<_>>());
        signal(other.pid(), "CONT");
        assert_eq!(stale.read_reply(), expected, "{line}");
        swap(&mut redis, r#""blue""#);
    }
    redis.check_replies("DBSIZE => 3\nSELECT 1 => OK\nDBSIZE => 0");
}

#[tokio::test(flavor = "multi_thread")]
async fn swap_reaches_waiting_clients_and_survives_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = start(folder.path());
    let [mut redis, mut blocked, mut watching, mut unrelated] = [(); 4].map(|()| Redis::connect(&cluster));
    let item = "x".repeat(5_000); // two of them make the list a tree
    redis.check_replies(&format!("SET name blue => OK\nRPUSH jobs {item} {item} last => 3\nSWAPDB 0 0 => OK"));
    redis.check_replies(
        "SWAPDB 7 8 => OK\nMULTI => OK\nSWAPDB 0 1 => ERR Command not allowed inside a transaction: SWAPDB",
    );
    redis.check_replies("DISCARD => OK");
    let client = cluster.client().await;
    assert!(client.keyspace("db7").await.is_err(), "a swap of two missing databases creates nothing");
    assert_eq!(client.get("name").await.unwrap().unwrap().value, "blue");
    blocked.check_replies("SELECT 1 => OK");
    blocked.send(&["BRPOP", "jobs", "0"]);
    watching.check_replies("WATCH missing => OK\nMULTI => OK\nSET missing 1 => QUEUED");
    unrelated.check_replies("SELECT 2 => OK");
    assert_eq!(execute(&mut unrelated, "SET a 1"), "OK");
    unrelated.check_replies("WATCH a => OK\nMULTI => OK\nGET a => QUEUED");

    swap(&mut redis, "nil");
    assert_eq!(blocked.read_reply(), r#"["jobs" "last"]"#);
    watching.check_replies("EXEC => none");
    unrelated.check_replies(r#"EXEC => ["1"]"#);

    cluster.terminate();
    let cluster = start(folder.path());
    let mut redis = Redis::connect(&cluster);
    assert_eq!(execute(&mut redis, "DBSIZE"), "0");
    assert_eq!(cluster.client().await.keyspace("db1").await.unwrap().get("name").await.unwrap().unwrap().value, "blue");
    swap(&mut redis, r#""blue""#);
    redis.check_replies("LLEN jobs => 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn library_follows_the_name_after_a_swap() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let mut redis = Redis::connect(&cluster);
    redis.check_replies("SELECT 1 => OK\nMSET name green only-green 1 => OK\nSELECT 0 => OK\nSET name blue => OK");
    for through_balancer in [false, true] {
        let config = ClientConfig { through_balancer, ..ClientConfig::default() };
        let client = Client::connect_with([cluster.addr()], config).await.unwrap();
        let rows = client.keyspace("default").await.unwrap();
        // Each call is the first one after a swap, and returns whether it has found the green rows.
        for call in ["get", "get_many", "scan", "count", "snapshot", "watch", "put", "txn", "transact", "lock"] {
            assert_eq!(rows.get("name").await.unwrap().unwrap().value, "blue", "before {call}");
            swap(&mut redis, r#""green""#);
            let is_green = match call {
                "get" => rows.get("only-green").await.unwrap().is_some(),
                "get_many" => rows.get_many(["only-green", "a", "b"]).await.unwrap()[0].is_some(),
                "scan" => rows.scan(..).prefix("only").rows().next().await.unwrap().is_some(),
                "count" => rows.count(..).prefix("only").await.unwrap() == 1,
                "snapshot" => rows.snapshot().await.unwrap().get("only-green").await.unwrap().is_some(),
                "watch" => rows.watch(..).prefix("only").initial().events().next().await.unwrap() != WatchEvent::Ready,
                "put" => rows.put("name", "green").if_value("green").await.is_ok(),
                "txn" => rows.txn().check("only-green", Check::Present).put("a", "1").commit().await.is_ok(),
                "transact" => rows.transact(async |txn| Ok(txn.get("only-green").await?.is_some())).await.unwrap(),
                _ => rows.lock("job").await.is_ok_and(|_guard| execute(&mut redis, "EXISTS lock/job") == "1"),
            };
            assert!(is_green, "{call}, through a balancer: {through_balancer}");
            swap(&mut redis, r#""blue""#);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn swap_ends_locks_scans_and_watches_of_the_library() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let mut redis = Redis::connect(&cluster);
    let client = cluster.client().await;
    redis.check_replies("SELECT 1 => OK\nSET name green => OK\nSELECT 0 => OK\nSET name blue => OK");
    for number in 0..100 {
        client.put(format!("row{number}"), "a value").await.unwrap();
    }
    let lock = client.lock("job").ttl(Duration::from_secs(3)).await.unwrap();
    let mut waiter = client.lock("job").into_future();
    assert!(tokio::time::timeout(Duration::from_secs(2), &mut waiter).await.is_err(), "the lock is held");
    let mut scan = client.scan(..).page_bytes(1).rows();
    scan.next().await.unwrap();
    let mut changes = client.watch(..).prefix("name").events();
    let mut mirror = client.watch(..).prefix("name").initial().events();
    assert_eq!(changes.next().await.unwrap(), WatchEvent::Ready);
    while mirror.next().await.unwrap() != WatchEvent::Ready {}

    swap(&mut redis, r#""green""#);
    tokio::time::timeout(TIMEOUT, lock.lost()).await.unwrap();
    assert!(waiter.await.is_err(), "the waiter runs beside the holder");
    let refusal = loop {
        match scan.next().await {
            Ok(row) => assert!(row.is_some(), "the scan has ended in the old rows"),
            Err(error) => break error,
        }
    };
    assert!(refusal.to_string().contains("swapped"), "{refusal}");
    assert_eq!(changes.next().await.unwrap_err().code(), Some(RefusalCode::Forgotten));
    assert_eq!(mirror.next().await.unwrap(), WatchEvent::Reset);
    let row = loop {
        if let WatchEvent::Change(row) = mirror.next().await.unwrap() {
            break row;
        }
    };
    assert_eq!(row.value.unwrap(), "green");
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_client_writes_no_old_rows_after_a_swap() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let mut redis = Redis::connect(&cluster);
    let client = cluster.client().await;
    redis.check_replies("SELECT 1 => OK\nSET name green => OK\nSELECT 0 => OK\nSET name blue => OK");
    // The fence refuses these reads, so the client fetches maps while the swap is pending.
    let reader = client.clone();
    let reads = tokio::spawn(async move { while reader.get("name").await.is_ok() {} });
    for (round, name) in [r#""green""#, r#""blue""#].repeat(10).into_iter().enumerate() {
        tokio::task::block_in_place(|| swap(&mut redis, name));
        client.put("round", round.to_string()).await.unwrap();
        assert_eq!(execute(&mut redis, "GET round"), format!("\"{round}\""));
    }
    assert!(!reads.is_finished());
}

#[test]
fn rights_stay_with_the_name_of_a_swapped_database() {
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    std::fs::write(&secret, Command::new(binary()).arg("secret").output().unwrap().stdout).unwrap();
    let secret = ["--secret-file", secret.to_str().unwrap()];
    let flags = [&["--nodes", "1", "--shards", "1", "--redis", "127.0.0.1:0"][..], &secret].concat();
    let cluster = Cluster::start(binary(), &folder.path().join("data"), &flags);
    let connect = |args: &[&str]| {
        let created = cluster.command(&[&["access", "create"], args, &secret].concat()).output().unwrap();
        let (token, mut redis) = (String::from_utf8(created.stdout).unwrap(), Redis::connect(&cluster));
        assert_eq!(redis.command(&["AUTH", token.trim()]), "OK");
        (token.trim().to_owned(), redis)
    };
    let ((token, mut web), (_, mut admin)) = (connect(&["web", "--write", "default"]), connect(&["root", "--admin"]));
    assert_eq!(execute(&mut web, "SET name blue"), "OK");
    assert!(web.command_line("SWAPDB 0 1").starts_with("NOPERM "), "a swap needs the right admin");
    let replies = connect(&["part", "--write", "default/part/"]).1.pipeline(&["SET name red", "SET part/a 1"]);
    assert!(replies[0].starts_with("NOPERM ") && replies[1] == "OK", "one batch must not join them: {replies:?}");
    let mut watch = TcpStream::connect(cluster.http()).unwrap();
    watch.set_read_timeout(Some(TIMEOUT)).unwrap();
    let headers = format!("host: localhost\r\nauthorization: Bearer {token}\r\nconnection: close");
    write!(watch, "GET /v1/watch/default HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
    let mut lines = BufReader::new(watch).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("ready")));

    swap(&mut admin, "nil");
    assert_eq!(["SELECT 1", "SET hidden 1"].map(|line| execute(&mut admin, line)), ["OK", "OK"]);
    assert!(!lines.any(|line| line.contains("hidden")), "the watch reads the keyspace db1");
    assert_eq!(["SET name green NX", "SELECT 1"].map(|line| execute(&mut web, line)), ["OK", "OK"]);
    assert!(web.command_line("GET name").starts_with("NOPERM "));
}

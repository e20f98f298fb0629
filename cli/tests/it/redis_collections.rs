//! Large collections of Redis clients, and the order of the commands of a pipeline.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use super::redis::{Redis, StopOnDrop, execute};
use crate::binaries::binary;
use shkv_client::Client;
use shkv_tests::http::Http;
use shkv_tests::{Cluster, Server, TIMEOUT, wait_for_blocking, wait_for_within, wait_until};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

/// Start of the keys of hidden rows.
const HIDDEN: &[u8] = b"\xff\xffshkv";

fn start(folder: &Path) -> Cluster {
    Cluster::start(binary(), folder, &["--nodes", "1", "--shards", "4", "--redis", "127.0.0.1:0"])
}

fn job(number: usize) -> String {
    format!("{number:0300}")
}

/// Pushes 1.5 MB, more than one row of a collection may have.
fn fill(redis: &mut Redis, key: &str) {
    for part in 0..5 {
        let jobs: Vec<String> = (part * 1_000..(part + 1) * 1_000).map(job).collect();
        assert_eq!(execute(redis, &format!("RPUSH {key} {}", jobs.join(" "))), ((part + 1) * 1_000).to_string());
    }
}

async fn hidden_rows(client: &Client) -> u64 {
    client.count(shkv_client::KeyRange::prefix(HIDDEN)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_pushes_to_a_large_list_have_no_conflicts() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &["--nodes", "1", "--shards", "1", "--redis", "127.0.0.1:0"]);
    fill(&mut Redis::connect(&cluster), "queue");
    let refused = async || {
        let metrics = Http::new(cluster.http()).get("/metrics").await.text();
        assert!(metrics.contains(r#"shkv_balancer_requests_total{kind="batch",outcome="done"}"#), "{metrics}");
        let count = |line: &str| {
            line.strip_prefix(r#"shkv_balancer_requests_total{kind="batch",outcome="refused"} "#)?.parse().ok()
        };
        metrics.lines().find_map(count).unwrap_or(0_u64)
    };
    let before = refused().await;
    std::thread::scope(|scope| {
        for mut redis in [(); 8].map(|()| Redis::connect(&cluster)) {
            scope.spawn(move || (0..50).for_each(|number| drop(execute(&mut redis, &format!("RPUSH queue {number}")))));
        }
    });
    assert_eq!(refused().await, before);
    assert_eq!(execute(&mut Redis::connect(&cluster), "LLEN queue"), "5400");
}

#[test]
fn busy_key_of_one_balancer_does_not_starve_another() {
    const COMMANDS: usize = 20;
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let other = Server::start(binary(), &args);
    let mut redis = Redis::connect_to(other.ready()["redis"].as_str().unwrap());
    assert_eq!(execute(&mut redis, "HSET counters busy 0"), "1");
    let stop = AtomicBool::new(false);
    let failed = std::thread::scope(|scope| {
        for mut busy in [(); 8].map(|()| Redis::connect(&cluster)) {
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    busy.command_line("HINCRBY counters busy 1");
                }
            });
        }
        let _stop = StopOnDrop(&stop);
        // A command that times out for another reason shows nothing about conflicts.
        let is_starved = |reply: &String| reply.contains("changed concurrently");
        let is_decided = |reply: &String| reply.parse::<u64>().is_ok() || is_starved(reply);
        let mut increment = || redis.command_line("HINCRBY counters rare 1");
        (0..COMMANDS)
            .map(|_| wait_for_blocking("a command is decided", &mut increment, is_decided))
            .filter(is_starved)
            .count()
    });
    // An overloaded machine may leave a command time for only a few attempts.
    assert!(failed <= COMMANDS / 10, "{failed} of {COMMANDS} commands have lost all their conflicts");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_queue_delivers_each_item_once_at_two_balancers() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let other = Server::start(binary(), &args);
    let addrs = [cluster.ready(), other.ready()].map(|ready| ready["redis"].as_str().unwrap().to_owned());
    let mut redis = Redis::connect(&cluster);
    fill(&mut redis, "new");
    for (line, reply) in
        [("RENAME new queue", "OK"), ("DBSIZE", "1"), ("KEYS *", r#"["queue"]"#), ("RANDOMKEY", r#""queue""#)]
    {
        assert_eq!(execute(&mut redis, line), reply, "{line}");
    }
    assert!(hidden_rows(&cluster.client().await).await > 300);

    let consume = |addr: &str| {
        let (mut redis, mut jobs) = (Redis::connect_to(addr), Vec::new());
        loop {
            match execute(&mut redis, "LPOP queue 100") {
                reply if reply == "none" => return jobs,
                reply => {
                    jobs.extend(reply.trim_matches(['[', ']']).split(' ').map(|job| job.trim_matches('"').to_owned()));
                }
            }
        }
    };
    let consumed: Vec<Vec<String>> = std::thread::scope(|scope| {
        let consumers: Vec<_> = addrs.iter().cycle().take(4).map(|addr| scope.spawn(|| consume(addr))).collect();
        consumers.into_iter().map(|consumer| consumer.join().unwrap()).collect()
    });
    assert!(consumed.iter().all(|jobs| jobs.is_sorted()));
    assert_eq!(consumed.iter().map(Vec::len).sum::<usize>(), 5_000);
    assert!(consumed.into_iter().flatten().collect::<BTreeSet<_>>() == (0..5_000).map(job).collect());
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_of_a_pipeline_take_effect_in_order() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut redis = Redis::connect(&cluster);
            let mut number = |key: String| match &execute(&mut redis, &format!("GET {key}"))[..] {
                "nil" => 0,
                reply => reply.trim_matches('"').parse::<u32>().unwrap_or_else(|_| panic!("{reply}")),
            };
            for pair in (0..8).cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let (second, first) = (number(format!("second{pair}")), number(format!("first{pair}")));
                assert!(first >= second, "the second write {second} is visible, and the first is at {first}");
            }
        });
        let _stop = StopOnDrop(&is_done);
        let mut redis = Redis::connect(&cluster);
        for round in 1..=200 {
            let (number, pair) = (round.to_string(), round % 8);
            redis.send(&["SET", &format!("first{pair}"), &number]);
            redis.send(&["SET", &format!("second{pair}"), &number]);
            assert_eq!([redis.read_reply(), redis.read_reply()], ["OK", "OK"], "round {round}");
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_notices_a_key_that_was_created_and_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let (mut redis, mut other) = (Redis::connect(&cluster), Redis::connect(&cluster));
    for (key, reply) in [("other", "[OK]"), ("claim", "none")] {
        assert_eq!(execute(&mut redis, "WATCH claim"), "OK");
        other.check_replies(&format!("SET {key} 1 => OK\nDEL {key} => 1"));
        redis.check_replies(&format!("MULTI => OK\nSET mine 1 => QUEUED\nEXEC => {reply}"));
    }

    // Both writes are in one commit, and the key is the last of many.
    let keys = Vec::from_iter((0..40).map(|number| format!("k{number}"))).join(" ");
    for writes in [
        "MULTI => OK\nSET k39 1 => QUEUED\nDEL k39 => QUEUED\nEXEC => [OK 1]",
        "MULTI => OK\nRPUSH k39 a => QUEUED\nLPOP k39 => QUEUED\nEXEC => [1 \"a\"]",
        "MULTI => OK\nSET k39 1 => QUEUED\nRENAME k39 other => QUEUED\nEXEC => [OK OK]",
        "EVAL redis.call('SET','k39',1);return(redis.call('DEL','k39')) 0 => 1",
    ] {
        redis.check_replies(&format!("WATCH {keys} => OK"));
        other.check_replies(writes);
        redis.check_replies("MULTI => OK\nSET mine 1 => QUEUED\nEXEC => none");
    }
    let read = "MULTI => OK\nGET k39 => QUEUED\nMSET z0 1 z1 1 z2 1 z3 1 => QUEUED\nEXEC => [nil OK]";
    for no_write in ["DEL k39 => 0", &format!("DEL {keys} => 0"), read] {
        redis.check_replies(&format!("WATCH {keys} => OK"));
        other.check_replies(no_write);
        redis.check_replies("MULTI => OK\nSET mine 1 => QUEUED\nEXEC => [OK]");
    }

    // The database is created after the WATCH, resharded after it, or both.
    let client = cluster.client().await;
    for (database, reshards) in [(9, false), (9, true), (10, true)] {
        redis.check_replies(&format!("SELECT {database} => OK\nWATCH claim => OK"));
        other.check_replies(&format!("SELECT {database} => OK\nSET claim 1 => OK\nDEL claim => 1"));
        if reshards {
            client.reshard(&format!("db{database}")).shards(2).await.unwrap();
        }
        redis.check_replies("MULTI => OK\nSET mine 1 => QUEUED\nEXEC => none");
    }
    redis.check_replies("WATCH claim => OK\nMULTI => OK\nSET mine 1 => QUEUED\nEXEC => [OK]");

    // The database is created at another balancer. From the second time on, it follows a dropped one.
    let args = ["balancer", "--nodes", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let balancer = Server::start(binary(), &args);
    let mut distant = Redis::connect_to(balancer.ready()["redis"].as_str().unwrap());
    for (key, reply) in [("other", "[OK]"), ("claim", "none"), ("claim", "none")] {
        distant.check_replies("SELECT 11 => OK\nWATCH claim => OK");
        other.check_replies(&format!("SELECT 11 => OK\nSET {key} 1 => OK\nDEL {key} => 1"));
        distant.check_replies(&format!("MULTI => OK\nSET mine 1 => QUEUED\nEXEC => {reply}"));
        client.drop_keyspace("db11").await.unwrap();
    }
}

/// Sets 1,000 fields of a hash, which expire after `ms`.
fn fill_hash(redis: &mut Redis, key: &str, ms: u64) {
    let fields: Vec<String> = (0..1_000).map(|number| format!("{number} {}", job(number))).collect();
    assert_eq!(execute(redis, &format!("HSETEX {key} PX {ms} FIELDS 1000 {}", fields.join(" "))), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn key_expires_with_the_last_field_of_its_hash() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let (mut redis, client) = (Redis::connect(&cluster), cluster.client().await);
    fill_hash(&mut redis, "large", 600_000);
    redis.check_replies(
        r#"
        HSETEX small EX 600 FIELDS 2 a 1 b 2 => 1
        PERSIST small => 0
        EXPIREAT small 9000000000 NX => 1
        COPY small small DB 1 => 1
        DEL small => 1
        SELECT 1 => OK
        HPERSIST small FIELDS 1 a => [1]
        HPEXPIRE small 1 FIELDS 1 b => [1]
        SELECT 0 => OK
        EXPIRE large 9000 => 1
        PERSIST large => 1
        "#,
    );
    let names: Vec<String> = (0..1_000).map(|number| number.to_string()).collect();
    assert!(execute(&mut redis, &format!("HPEXPIRE large 200 FIELDS 1000 {}", names.join(" "))).starts_with("[1 1"));
    wait_until("the row expires", async || client.get("large").await.unwrap().is_none()).await;
    redis.check_replies(
        r#"
        EXISTS large => 0
        KEYS * => []
        SET large 1 NX => OK
        SELECT 1 => OK
        HGETALL small => ["a" "1"]
        EXPIRETIME small => 9000000000
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_deleted_collections_are_swept() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let (mut redis, client) = (Redis::connect(&cluster), cluster.client().await);
    fill(&mut redis, "old");
    assert_eq!(execute(&mut redis, "RENAME old kept"), "OK");
    let kept = hidden_rows(&client).await;
    ["deleted", "overwritten", "expired"].into_iter().for_each(|key| fill(&mut redis, key));
    client.delete("deleted").await.unwrap();
    redis.check_replies("SET overwritten 1 => OK\nPEXPIRE expired 1 => 1");
    let count = async || hidden_rows(&client).await;
    assert_eq!(wait_for_within(TIMEOUT, "unused pages are deleted", count, |count| *count <= kept).await, kept);
    assert_eq!(execute(&mut redis, "LINDEX kept 2500"), format!("\"{}\"", job(2_500)));
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_fields_are_swept() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let (mut redis, client) = (Redis::connect(&cluster), cluster.client().await);
    assert_eq!(execute(&mut redis, "HSET fields kept 1"), "1");
    fill_hash(&mut redis, "fields", 600_000);
    assert!(hidden_rows(&client).await > 70);
    fill_hash(&mut redis, "fields", 500);
    // The page of the last field and the row that names the owner may remain.
    let count = async || hidden_rows(&client).await;
    wait_for_within(TIMEOUT, "expired fields are deleted", count, |count| *count <= 2).await;
    redis.check_replies(r#"HGETALL fields => ["kept" "1"]"#);
}

//! Redis transactions that are large, slow or contended: they finish within the limits, and are refused beyond them.

use super::backup::start;
use super::redis::{Redis, StopOnDrop, execute, is_executed};
use crate::binaries::binary;
use shkv_tests::{Cluster, Server, wait_for_blocking};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

fn start_one_node() -> (tempfile::TempDir, Cluster) {
    start(&["--nodes", "1", "--shards", "3", "--redis", "127.0.0.1:0"])
}

/// Starts a balancer with the least memory: it caches 4 MiB of pages, and a command may read 68 MiB.
fn start_small_balancer(cluster: &Cluster) -> (Server, Redis) {
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let balancer = Server::start(binary(), &[&args[..], &["--balancer-memory-bytes", "416MiB"]].concat());
    let redis = Redis::connect_to(balancer.ready()["redis"].as_str().expect("the ready line has `redis`"));
    (balancer, redis)
}

/// Sends a command, again while it is not executed, which happens on an overloaded machine.
fn call(redis: &mut Redis, words: &[&str]) -> String {
    wait_for_blocking("a command is executed", || redis.command(words), |reply| is_executed(reply))
}

fn eval(redis: &mut Redis, script: &str) -> String {
    call(redis, &["EVAL", script, "0"])
}

/// Sends commands between MULTI and EXEC, and returns the reply to EXEC.
fn transaction(redis: &mut Redis, lines: &[String]) -> String {
    redis.command(&["MULTI"]);
    for lines in lines.chunks(1_000) {
        lines.iter().for_each(|line| redis.send(&line.split(' ').collect::<Vec<_>>()));
        lines.iter().for_each(|_| assert_eq!(redis.read_reply(), "QUEUED"));
    }
    redis.command(&["EXEC"])
}

#[test]
fn transaction_writes_100_000_keys_and_16_mib() {
    let (_folder, cluster) = start_one_node();
    let mut redis = Redis::connect(&cluster);
    execute(&mut redis, "PING");
    let value = "x".repeat((16 << 20) / 100_000 - 6);
    let lines: Vec<String> = (0..100_000).map(|number| format!("SET {number:06} {value}")).collect();
    let reply = transaction(&mut redis, &lines);
    assert!(reply.starts_with("[OK OK"), "{reply:.200}");
    assert_eq!(execute(&mut redis, "DBSIZE"), "100000");

    let too_large = eval(&mut redis, "for i = 1, 20 do redis.call('SETRANGE', 'large' .. i, 2^20, 'x') end");
    assert!(too_large.starts_with("ERR the command changes too many keys or pages"), "{too_large}");
    assert_eq!(execute(&mut redis, "EXISTS large1 large20"), "0");
}

#[test]
fn command_stores_more_than_a_batch() {
    let (_folder, cluster) = start_one_node();
    let mut redis = Redis::connect(&cluster);
    for first in (0..240).step_by(60) {
        let fill = format!("for i = {first}, {first} + 59 do redis.call('SADD', 'set', i .. ('x'):rep(100000)) end");
        assert_eq!(eval(&mut redis, &fill), "nil");
    }
    for line in ["COPY set copy DB 1", "SUNIONSTORE union set", "SORT set ALPHA STORE list"] {
        assert_eq!(execute(&mut redis, line), if line.starts_with("COPY") { "1" } else { "240" }, "{line}");
    }
    // This balancer has no cached pages.
    let (_other, mut redis) = start_small_balancer(&cluster);
    assert_eq!(execute(&mut redis, "SINTERCARD 2 set union"), "240");
    assert_eq!(execute(&mut redis, "LPOS list none"), "nil");
    assert_eq!(execute(&mut redis, "SELECT 1"), "OK");
    assert_eq!(execute(&mut redis, "SINTERCARD 1 copy"), "240");
}

#[test]
fn copies_of_collections_count_as_new_values() {
    let (_folder, cluster) = start_one_node();
    let mut redis = Redis::connect(&cluster);
    assert_eq!(eval(&mut redis, "return redis.call('SADD', 'set', ('x'):rep(2^22))"), "1");
    for command in ["COPY set to#", "SUNIONSTORE to# set", "ZUNIONSTORE to# 1 set", "SORT set ALPHA STORE to#"] {
        let lines: Vec<String> = (0..20).map(|number| command.replace('#', &number.to_string())).collect();
        let reply = transaction(&mut redis, &lines);
        assert!(reply.starts_with("ERR the replies and the new values are more than"), "{command}: {reply}");
    }
    // A key that is replaced again and again takes its memory once.
    assert_eq!(eval(&mut redis, "for i = 1, 20 do redis.call('SUNIONSTORE', 'to', 'set') end return 1"), "1");
}

#[test]
fn script_that_fails_at_missing_rows_finishes() {
    let (_folder, cluster) = start_one_node();
    let mut redis = Redis::connect(&cluster);
    let fill = "for i = 1, 1500 do
        redis.call('SET', 'node' .. i, i + 1) redis.call('HSET', 'hash', i, (i + 1) .. (' '):rep(3000)) end";
    assert_eq!(eval(&mut redis, fill), "nil");
    // The other balancer has no cached pages.
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let other = Server::start(binary(), &args);
    let mut redis = Redis::connect_to(other.ready()["redis"].as_str().expect("the ready line has `redis`"));
    for next in ["redis.call('GET', 'node' .. at)", "redis.call('HGET', 'hash', at)"] {
        assert_eq!(eval(&mut redis, &format!("local at = 1 for _ = 1, 1500 do at = {next} + 0 end return at")), "1501");
    }
}

#[test]
fn large_removal_proceeds_in_parts() {
    let (_folder, cluster) = start_one_node();
    let mut redis = Redis::connect(&cluster);
    // Each member is in two pages of its own, so the removal of 1,900 of them reads more than a transaction may.
    for first in (0..2_000).step_by(100) {
        let fill = format!("for i = {first}, {first} + 99 do redis.call('ZADD', 'z', i, i .. ('x'):rep(20000)) end");
        assert_eq!(eval(&mut redis, &fill), "nil");
    }
    let (_other, mut redis) = start_small_balancer(&cluster);
    let refused = transaction(&mut redis, &["ZREMRANGEBYRANK z 0 -101".into()]);
    assert!(refused.starts_with("ERR "), "{refused}");
    assert_eq!(execute(&mut redis, "ZCARD z"), "2000");
    redis.send(&["ZREMRANGEBYRANK", "z", "0", "-101"]);
    redis.send(&["ZCOUNT", "z", "1900", "+inf"]);
    redis.send(&["ZCARD", "z"]);
    assert_eq!([(); 3].map(|()| redis.read_reply()), ["1900", "100", "100"]);
}

#[test]
fn large_hash_is_read_alike_with_and_without_cache() {
    let (_folder, cluster) = start_one_node();
    let (_writer, mut warm) = start_small_balancer(&cluster);
    let (_reader, mut cold) = start_small_balancer(&cluster);
    let value = "x".repeat(1 << 20);
    for (fields, is_refused) in [(0..64, false), (64..68, true)] {
        fields.for_each(|field| drop(call(&mut warm, &["HSET", "h", &field.to_string(), &value])));
        for redis in [&mut warm, &mut cold] {
            let reply = execute(redis, "HKEYS h");
            assert_eq!(reply.starts_with("ERR the rows that the command reads"), is_refused, "{reply}");
        }
    }
    let mut cursor = "0".to_owned();
    let mut names = Vec::new();
    while names.is_empty() || cursor != "0" {
        let line = format!("HSCAN h {cursor} COUNT 1000 NOVALUES");
        let page = execute(&mut cold, &line);
        assert_eq!(execute(&mut warm, &line), page);
        let mut strings = page.split('"').skip(1).step_by(2).map(str::to_owned);
        cursor = strings.next().expect(&page);
        names.extend(strings);
    }
    assert_eq!((names.len(), BTreeSet::from_iter(&names).len()), (68, 68));
}

#[test]
fn each_transaction_has_its_own_time() {
    let (_folder, cluster) = start_one_node();
    let mut redis = Redis::connect(&cluster);
    execute(&mut redis, "SET window 1");
    // The key depends on the time, so the script ends only if all its evaluations have the same time.
    let script = "local now = redis.call('TIME') redis.call('GET', now[2]) return now[1] * 1e6 + now[2]";
    (0..200).for_each(|_| redis.send(&["EVAL", script, "1", "window"]));
    let times: Vec<u64> = (0..200).map(|_| redis.read_reply().parse().expect("the reply is a number")).collect();
    assert!(times.is_sorted_by(|a, b| a < b), "{times:?}");
}

#[test]
fn expired_key_is_gone_for_the_next_read() {
    let (_folder, cluster) = start_one_node();
    let mut redis = Redis::connect(&cluster);
    let now_ms = |redis: &mut Redis| {
        let time = redis.command(&["TIME"]).replace(['[', ']', '"'], "");
        let parts: Vec<u64> = time.split(' ').map(|part| part.parse().expect("TIME has numbers")).collect();
        parts[0] * 1_000 + parts[1] / 1_000
    };
    let reads = [("GET k", "nil"), ("MGET k k", "[nil nil]"), ("PTTL k", "-2"), ("KEYS *", "[]"), ("DBSIZE", "0")];
    for (read, reply) in reads.iter().cycle().take(20) {
        let expires = now_ms(&mut redis) + 20;
        assert_eq!(execute(&mut redis, &format!("SET k v PXAT {expires}")), "OK");
        wait_for_blocking("the key's time has come", || now_ms(&mut redis), |now| *now >= expires);
        assert_eq!(execute(&mut redis, read), *reply, "{read}");
    }
}

#[test]
fn slow_script_gets_its_turn_at_a_busy_key() {
    let (_folder, cluster) = start_one_node();
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let other = Server::start(binary(), &args);
    let mut slow = Redis::connect_to(other.ready()["redis"].as_str().expect("the ready line has `redis`"));
    let script = "local n = redis.call('GET', 'n') for i = 1, 5e6 do end redis.call('SET', 'n', n + 1) return n + 1";
    execute(&mut slow, "SET n 0");
    let stop = AtomicBool::new(false);
    let replies: Vec<String> = std::thread::scope(|scope| {
        let guard = StopOnDrop(&stop);
        let busy = scope.spawn(|| {
            let (mut redis, mut replies) = (Redis::connect(&cluster), Vec::new());
            while !stop.load(Ordering::Relaxed) {
                replies.push(execute(&mut redis, "INCR n"));
            }
            replies
        });
        let replies = [(); 2].map(|()| eval(&mut slow, script));
        drop(guard);
        replies.into_iter().chain(busy.join().expect("the busy client has not panicked")).collect()
    });
    // A write with an unknown outcome may have taken a number, too.
    let numbers: Vec<&String> = replies.iter().filter(|reply| !reply.starts_with("UNKNOWN")).collect();
    assert!(numbers.iter().all(|reply| reply.parse::<u64>().is_ok()), "{:?}", &replies[..2]);
    assert_eq!(numbers.iter().collect::<BTreeSet<_>>().len(), numbers.len(), "each increment has its own result");
}

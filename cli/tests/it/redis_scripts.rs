//! Lua scripts of Redis clients: the cache, transactions, isolation across shards, and limits.

use super::redis::{Redis, is_executed};
use crate::binaries::binary;
use shkv_tests::{Cluster, wait_for_blocking};
use std::path::Path;

fn start(folder: &Path) -> Cluster {
    let flags = ["--nodes", "1", "--shards", "3", "--redis", "127.0.0.1:0"];
    Cluster::start(binary(), folder, &flags)
}

/// Sends commands until the last one has a known outcome, and returns its reply. The commands must be idempotent.
fn reply_to(redis: &mut Redis, commands: &[&[&str]]) -> String {
    let attempt = || commands.iter().fold(String::new(), |_, words| redis.command(words));
    wait_for_blocking("the outcome is known", attempt, |reply| is_executed(reply) && !reply.starts_with("UNKNOWN"))
}

#[test]
fn scripts_are_cached_and_run_in_transactions() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let (mut redis, mut other) = (Redis::connect(&cluster), Redis::connect(&cluster));
    let script = "redis.call('SET', KEYS[1], ARGV[1]) return {redis.call('GET', KEYS[1]), KEYS[2]}";
    let digest = redis.command(&["SCRIPT", "LOAD", script]);
    let digest = digest.trim_matches('"');
    assert_eq!(reply_to(&mut other, &[&["EVALSHA", digest, "2", "a", "", "1"]]), r#"["1" ""]"#);
    let refused = reply_to(&mut other, &[&["EVALSHA_RO", digest, "1", "a", "2"]]);
    assert!(refused.starts_with("ERR Write commands are not allowed from read-only scripts."), "{refused}");

    // A script that fails keeps its earlier writes, and does not affect the other commands of its transaction.
    let failing = ["EVAL", "redis.call('SET', 'b', redis.call('GET', 'a')) error('no')", "0"];
    let replies = reply_to(&mut redis, &[&["MULTI"], &["EVALSHA", "x", "0"], &failing, &["GET", "b"], &["EXEC"]]);
    assert!(replies.starts_with("[NOSCRIPT ") && replies.ends_with(r#"on @user_script:1. "1"]"#), "{replies}");

    other.check_replies(&format!(
        "RESET => RESET
        SCRIPT EXISTS {digest} x => [1 0]
        SCRIPT FLUSH => OK
        EVAL x -1 => ERR Number of keys can't be negative
        EVAL x 1 => ERR Number of keys can't be greater than number of args"
    ));
    assert_eq!(redis.command(&["EVALSHA", digest, "0"]), "NOSCRIPT No matching script. Please use EVAL.");
}

#[test]
fn scripts_are_isolated_on_undeclared_keys() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    // A transfer that is repeated keeps the sum, too.
    let transfer = "redis.call('DECR', 'k' .. math.random(6)) redis.call('INCR', 'k' .. math.random(6)) return 0";
    let sum = "local sum = 0 for i = 1, 6 do sum = sum + (redis.call('GET', 'k' .. i) or 0) end return sum";
    std::thread::scope(|scope| {
        for (name, script) in [("EVAL", transfer), ("EVAL", transfer), ("EVAL", transfer), ("EVAL_RO", sum)] {
            let mut redis = Redis::connect(&cluster);
            scope.spawn(move || (0..25).for_each(|_| assert_eq!(reply_to(&mut redis, &[&[name, script, "0"]]), "0")));
        }
    });
    assert_eq!(reply_to(&mut Redis::connect(&cluster), &[&["EVAL", sum, "0"]]), "0");
}

#[test]
fn script_wakes_a_blocked_client() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let (mut redis, mut waiting) = (Redis::connect(&cluster), Redis::connect(&cluster));
    waiting.send(&["BLPOP", "jobs", "0"]);
    wait_for_blocking("the client is blocked", || redis.command_line("CLIENT LIST"), |list| list.contains("flags=b"));
    assert_eq!(reply_to(&mut redis, &[&["EVAL", "redis.call('RPUSH', 'jobs', cjson.encode({7}))", "0"]]), "nil");
    assert_eq!(waiting.read_reply(), r#"["jobs" "[7]"]"#);
}

#[test]
fn stopped_script_writes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let mut redis = Redis::connect(&cluster);
    for ending in ["while true do end", "pcall(string.rep, 'x', 2^30)"] {
        let reply = reply_to(&mut redis, &[&["EVAL", &format!("redis.call('SET', 'a', 1) {ending}"), "0"]]);
        assert!(reply.starts_with("ERR ") && reply.ends_with("it was stopped, and nothing was written"), "{reply}");
    }
    // This one exceeds the inline budget.
    let long = "for i = 1, 1e6 do end return redis.call('EXISTS', 'a')";
    assert_eq!(reply_to(&mut redis, &[&["EVAL", long, "0"]]), "0");
}

#[test]
fn transaction_has_limits_on_time_and_memory() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let mut redis = Redis::connect(&cluster);
    let mut commands = vec![vec!["MULTI"]];
    commands.extend(["a", "b", "c", "d", "e"].map(|key| vec!["SETBIT", key, "134217727", "1"]));
    commands.push(vec!["EXEC"]);
    let reply = reply_to(&mut redis, &commands.iter().map(Vec::as_slice).collect::<Vec<_>>());
    assert!(reply.starts_with("ERR the replies and the new values are more than"), "{reply}");

    // Each script is far below its own limit. Together they would take half a minute.
    redis.command(&["MULTI"]);
    (0..300).for_each(|_| assert_eq!(redis.command(&["EVAL", "for i = 1, 2e7 do end", "0"]), "QUEUED"));
    let reply = redis.command(&["EXEC"]);
    assert!(reply.starts_with("ERR the commands need more than"), "{reply}");
}

#[test]
fn script_counts_the_subscribers_of_a_channel() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let (mut redis, mut subscriber) = (Redis::connect(&cluster), Redis::connect(&cluster));
    subscriber.command(&["SUBSCRIBE", "news"]);
    let script = "return {redis.call('PUBSUB', 'NUMSUB', 'news'), redis.call('PUBSUB', 'CHANNELS')}";
    assert_eq!(reply_to(&mut redis, &[&["EVAL", script, "0"]]), r#"[["news" 1] ["news"]]"#);
}

#[test]
fn script_that_compiles_slowly_works() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let mut redis = Redis::connect(&cluster);
    let script = format!("local a return a{} or 7", " or a".repeat(5_000));
    assert_eq!(reply_to(&mut redis, &[&["EVAL", &script, "0"]]), "7");
    let reply = reply_to(&mut redis, &[&["SCRIPT", "LOAD", &format!("{script} or")]]);
    assert!(reply.starts_with("ERR Error compiling script"), "{reply}");
}

//! Migrations between two clusters of shkv, which need no other program. The modules use Valkey.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

mod cut_over;
mod files;
mod following;
mod record;
mod servers;
pub(crate) mod valkey;

use crate::redis::{Redis, execute};
use shkv_tests::{Cluster, signal, wait_for_blocking};
use std::process::Child;
use tempfile::{NamedTempFile, TempDir};

fn start() -> (TempDir, Cluster) {
    crate::backup::start(&["--nodes", "1", "--redis", "127.0.0.1:0"])
}

fn url_of(cluster: &Cluster) -> String {
    format!("redis://{}", cluster.ready()["redis"].as_str().unwrap())
}

/// Runs a command of `shkv`, checks its exit code, and returns all its output.
#[track_caller]
pub(crate) fn shkv(cluster: &Cluster, line: &str, code: i32) -> String {
    let output = cluster.command(&Vec::from_iter(line.split(' '))).output().unwrap();
    let text = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{line}: {text}");
    text
}

#[track_caller]
fn assert_mentions(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

/// Runs commands that are separated by semicolons.
fn write(redis: &mut Redis, commands: &str) {
    for line in commands.split(';').map(str::trim) {
        let reply = execute(redis, line);
        assert!(!["ERR", "WRONG", "NO", "MOVED"].iter().any(|it| reply.starts_with(it)), "{line:.80}: {reply}");
    }
}

/// Writes small and large keys of all types, in two databases, and a function.
fn fill(redis: &mut Redis) {
    let items: String = (0..1_200).map(|number| format!(" {number} m{number}")).collect();
    write(redis, &format!("HSET hash{items}; ZADD board{items}; SADD set{items}; RPUSH queue{items}"));
    redis.command(&["EVAL", "for id = 1, 1200 do redis.call('XADD', KEYS[1], id, 'f', id) end", "1", "log"]);
    redis.command(&["FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('one', function() return 1 end)"]);
    write(
        redis,
        "SELECT 3; SET text other; SELECT 0; SET text a\r\nb; SET session s EX 9000; PFADD visitors a b;
        HSET user a 1 b 2; HEXPIRE user 9000 FIELDS 1 a; HEXPIRE hash 9000 FIELDS 1 7; EXPIRE board 9000;
        SADD tags a b; RPUSH list a b a; ZADD scores -inf a 0.1 b 1e300 c 5e-324 d;
        XGROUP CREATE log g 0; XREADGROUP GROUP g ana COUNT 30 STREAMS log >; XGROUP CREATE empty g $ MKSTREAM;
        XADD jobs 1 f a; XADD jobs 2 f b; XADD jobs 3 f c f d; XADD jobs 4 f e; XGROUP CREATE jobs g 0;
        XREADGROUP GROUP g ana STREAMS jobs >; XGROUP CREATECONSUMER jobs g idle; XTRIM jobs MAXLEN 3; XDEL jobs 4",
    );
}

/// Changes of the keys of [`fill`].
const CHANGES: &str = "DEL text; PERSIST session; RENAME tags list; HDEL hash 5; HSET hash 7 m7 8 x; PERSIST board;
    ZINCRBY board 0.5 m1; ZREM board m2; SREM set m3; LPOP queue; XADD log 2000 f x; XTRIM log MINID 5; XDEL log 20 900;
    XACK log g 6; XCLAIM log g ivo 0 25; XACK jobs g 2; COPY user user DB 5; DEL user";

/// A `migrate` that keeps running, and is killed when this is dropped.
pub(crate) struct Follower {
    child: Child,
    log: NamedTempFile,
}

impl Follower {
    /// Starts the command, and waits until it has copied all keys.
    pub(crate) fn start(cluster: &Cluster, line: &str) -> Self {
        let follower = Self::spawn(cluster, line);
        follower.wait_for_pass("");
        follower
    }

    /// Starts a cut-over, and waits until it holds the pause.
    pub(crate) fn cut_over(cluster: &Cluster, line: &str) -> Self {
        let holder = Self::spawn(cluster, line);
        holder.wait_for_text("Switch the clients");
        holder
    }

    /// Ends a cut-over by SIGTERM, which leaves its source paused, and returns its output.
    pub(crate) fn terminate(mut self) -> String {
        signal(self.child.id(), "TERM");
        assert_eq!(self.child.wait().unwrap().code(), Some(4), "{}", self.output());
        self.output()
    }

    pub(crate) fn spawn(cluster: &Cluster, line: &str) -> Self {
        let log = NamedTempFile::new().unwrap();
        let file = || log.as_file().try_clone().unwrap();
        let child = cluster.command(&Vec::from_iter(line.split(' '))).stdout(file()).stderr(file()).spawn().unwrap();
        Self { child, log }
    }

    fn wait_for_text(&self, text: &str) {
        wait_for_blocking(text, || self.output(), |log| log.contains(text));
    }

    /// Waits until the command prints a text, and returns its exit code.
    fn wait_for_end(mut self, text: &str) -> i32 {
        self.wait_for_text(text);
        self.child.wait().unwrap().code().unwrap()
    }

    pub(crate) fn output(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    /// Waits until the output has `reason`, and the last pass has copied all keys.
    fn wait_for_pass(&self, reason: &str) {
        let is_done = |log: &String| log.contains(reason) && log.lines().last().is_some_and(|it| it.contains(", lag "));
        wait_for_blocking("a pass is complete", || self.output(), is_done);
    }

    fn interrupt(mut self) -> std::process::ExitStatus {
        signal(self.child.id(), "INT");
        self.child.wait().unwrap()
    }

    fn finish(mut self) {
        signal(self.child.id(), "INT");
        assert!(self.child.wait().unwrap().success(), "{}", self.output());
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn verify_names_differences_and_replace_removes_them() {
    let [(_from, source), (_to, target)] = [start(), start()];
    let url = url_of(&source);
    let mut old = Redis::connect(&source);
    let mut new = Redis::connect(&target);
    fill(&mut old);
    shkv(&target, &format!("migrate from {url} --dry-run"), 0);
    assert_eq!(execute(&mut new, "DBSIZE"), "0");
    shkv(&target, &format!("migrate from {url}"), 0);
    shkv(&target, &format!("migrate verify {url}"), 0);

    write(&mut old, &format!("{CHANGES}; FUNCTION DELETE lib; SET \x1b[2J 1"));
    let expected = [
        "\"text\": only in shkv",
        "database 5, key \"user\": missing in shkv",
        "\"session\": the expiries",
        "\"list\": its type is set, but list",
        "\"board\": the contents",
        "\"jobs\": the groups",
        "library \"lib\"",
        "\"\\x1b[2J\"",
        ": 14 differences",
    ];
    assert_mentions(&shkv(&target, &format!("migrate verify {url}"), 1), &expected);
    let to = format!("migrate to {}", url_of(&target));
    assert_mentions(&shkv(&source, &to, 2), &["not empty"]);
    let losses = ["deletes 3 keys (databases: 0) and 1 libraries", "overwrites 12 keys"];
    for flags in ["--replace --dry-run", "--replace"] {
        assert_mentions(&shkv(&source, &format!("{to} {flags}"), 0), &losses);
    }
    shkv(&target, &format!("migrate verify {url}"), 0);
    for line in ["XINFO GROUPS log", "XINFO STREAM log", "XINFO STREAM jobs", "XPENDING jobs g", "XPENDING log g"] {
        assert_eq!(execute(&mut new, line), execute(&mut old, line), "{line}");
    }

    let warnings = shkv(&target, &format!("import {url}/3"), 0);
    assert_mentions(&warnings, &["which is database 0", "is not empty", "other databases (0"]);
}

#[test]
fn wrong_addresses_and_files_are_refused() {
    let (data, cluster) = start();
    let file = data.path().join("snapshot").display().to_string();
    std::fs::write(&file, b"REDIS0011\xfa\x09redis-ver\x057.2.4\n").unwrap();
    for (line, code, reason) in [
        (&format!("migrate from {} --replace", url_of(&cluster))[..], 2, "this cluster itself"),
        ("migrate from redis://:geheim@127.0.0.1:1", 3, "127.0.0.1:1"),
        ("migrate from redis://127.0.0.1:1?prefix=geheim", 2, "not supported"),
        ("migrate from redis:/:geheim@127.0.0.1:1", 2, "expected redis://"),
        ("migrate to redis://127.0.0.1:1 --keyspace db1", 2, "only for etcd"),
        ("migrate to etcd://127.0.0.1:1 --follow", 2, "only for Redis"),
        (&format!("migrate from {file} --follow"), 2, "expected redis://"),
        (&format!("import {file}"), 2, "RDB file"),
    ] {
        let text = shkv(&cluster, line, code);
        assert!(text.contains(reason) && !text.contains("geheim"), "{line}: {text}");
    }
    let output = cluster.command(&["migrate", "from", &file]).env("PATH", data.path()).output().unwrap();
    assert_mentions(&String::from_utf8_lossy(&output.stderr), &["install valkey-server"]);
    std::fs::write(&file, "REDIS0011\tonly a key\n").unwrap();
    shkv(&cluster, &format!("migrate from {file}"), 2);
    shkv(&cluster, &format!("import {file}"), 0);
}

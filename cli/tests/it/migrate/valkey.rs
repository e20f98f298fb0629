//! Moves from a running Valkey and back.

use super::*;
use crate::binaries::binary;
use crate::external_tools::{ToolProcess, installed};
use crate::pages::blocks;
use shkv_tests::{Server, free_port};
use std::process::Command;

/// A running Valkey.
pub(crate) struct Valkey {
    _process: ToolProcess,
    pub(super) folder: TempDir,
    pub(crate) port: u16,
    pub(crate) url: String,
    pub(super) redis: Redis,
}

impl Valkey {
    /// Starts a server with these lines of configuration, or a Sentinel if they are for one.
    pub(crate) fn start(config: &str) -> Self {
        Self::start_at(free_port(), config)
    }

    fn start_at(port: u16, config: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let config_file = format!("bind 127.0.0.1\nport {port}\nsave ''\nenable-debug-command yes\n{config}\n");
        std::fs::write(folder.path().join("config"), config_file).unwrap();
        let mut command = Command::new(installed("valkey/bin/valkey-server"));
        command.arg("./config").current_dir(&folder);
        let (_process, _) = match config.starts_with("sentinel") {
            true => ToolProcess::start(command.arg("--sentinel"), "+monitor"),
            false => ToolProcess::start(&mut command, "Ready to accept connections"),
        };
        let addr = format!("127.0.0.1:{port}");
        Self { _process, folder, port, url: format!("redis://{addr}"), redis: Redis::connect_to(&addr) }
    }

    pub(super) fn is_paused(&mut self) -> bool {
        self.redis.command_line("INFO clients").contains("paused_actions:write")
    }
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn copy_outlives_a_source_that_restarts_empty() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    write(&mut old.redis, "MSET a 1 b 2; HSET h lasting 1");
    let follower = Follower::start(&cluster, &format!("migrate from {} --follow", old.url));
    let mut own = Redis::connect(&cluster);
    write(&mut own, "HSETEX h EX 20 FIELDS 1 expiring 1");
    shkv(&cluster, &format!("migrate verify {}", old.url), 0);
    let port = old.port;
    drop(old);
    let _empty = Valkey::start_at(port, "");
    assert_eq!(follower.wait_for_end("3 keys of the copy are kept"), 2);
    assert_eq!(execute(&mut own, "DBSIZE"), "3");
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn documented_way_in_and_out_keeps_the_digest() {
    let (_data, cluster) = start();
    let [mut old, mut new] = ["", ""].map(Valkey::start);
    let urls = [old.url.clone(), new.url.clone()];
    let block = |start| {
        let block = blocks("docs/use/migrate.md", start).remove(0);
        block.replace("redis://old:6379", &urls[0]).replace("redis://new:6379", &urls[1]).replace("shkv ", "")
    };
    let run = |start| block(start).lines().map(|line| shkv(&cluster, line, 0)).collect::<String>();
    fill(&mut old.redis);
    run("shkv migrate from redis://old:6379 --dry-run");
    assert!(!old.is_paused());
    write(&mut old.redis, "SET later 1; DEL visitors");
    let holder = Follower::spawn(&cluster, block("shkv migrate from redis://old:6379 --cut-over").trim());
    holder.wait_for_text("copied and compared");
    assert!(old.is_paused());
    assert!(!holder.interrupt().success());
    assert!(!old.is_paused());

    let follower = Follower::start(&cluster, block("shkv migrate to redis").trim());
    write(&mut old.redis, CHANGES);
    write(&mut Redis::connect(&cluster), CHANGES);
    follower.finish();
    run("shkv migrate verify");
    for line in ["DEBUG DIGEST", "XINFO GROUPS log", "XPENDING log g", "XPENDING jobs g", "FCALL one 0"] {
        assert_eq!(new.redis.command_line(line), old.redis.command_line(line), "{line}");
    }

    write(&mut old.redis, "SET saved 1; DEL later; SAVE");
    let scratch = tempfile::tempdir().unwrap();
    let path = format!("{}:{}", installed("valkey/bin").display(), std::env::var("PATH").unwrap());
    write(&mut Redis::connect(&cluster), "FLUSHALL; FUNCTION FLUSH");
    let mut load = cluster.command(&Vec::from_iter(block("shkv migrate from dump").split_whitespace()));
    load.current_dir(&old.folder).env("PATH", path).env("TMPDIR", scratch.path());
    assert!(load.status().unwrap().success());
    let file = old.folder.path().join("dump.rdb");
    std::fs::write(&file, &std::fs::read(&file).unwrap()[..2_000]).unwrap();
    assert_mentions(&String::from_utf8_lossy(&load.output().unwrap().stderr), &["cannot load it"]);
    shkv(&cluster, &format!("migrate verify {}", old.url), 0);
    assert_eq!(scratch.path().read_dir().unwrap().count(), 0);
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn follower_survives_swaps_flushes_and_kills() {
    let (_data, cluster) = start();
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let balancer = Server::start(binary(), &args);
    let mut old = Valkey::start("");
    fill(&mut old.redis);
    let line = format!("migrate from {} --follow --addr {},{}", old.url, balancer.addr(), cluster.addr());
    let verify = format!("migrate verify {}", old.url);
    drop(Follower::start(&cluster, &line));
    let follower = Follower::start(&cluster, &line);
    for (commands, reason) in [
        ("SWAPDB 3 4", "swapped"),
        ("SELECT 4; FLUSHDB; SELECT 0", "flushed"),
        ("MULTI; CLIENT KILL TYPE normal; DEL visitors; EXEC", &old.url),
    ] {
        write(&mut old.redis, commands);
        follower.wait_for_pass(reason);
        shkv(&cluster, &verify, 0);
    }
    let listener = balancer.ready()["redis"].as_str().unwrap().to_owned();
    balancer.kill();
    write(&mut old.redis, CHANGES);
    follower.wait_for_pass(&format!("shkv: shkv at {listener}"));
    // None of these sends an invalidation.
    write(&mut old.redis, "XREADGROUP GROUP g eva COUNT 3 STREAMS log >; XACK jobs g 3; FUNCTION DELETE lib");
    follower.finish();
    shkv(&cluster, &verify, 0);
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn obstacles_are_reported_and_prevent_a_cut_over() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("maxmemory-policy allkeys-lru\nnotify-keyspace-events Ex\ndatabases 32");
    write(&mut old.redis, &format!("SET fine 1; SETRANGE huge 17000000 x; SET {} 1; LOLWUT", "k".repeat(5_000)));
    let from = format!("migrate from {} --replace", old.url);
    let expected = ["allkeys-lru", "notify-keyspace-events", "lacks: LOLWUT", "\"huge\"", "4096", "2 keys"];
    let mut new = Redis::connect(&cluster);
    for (flags, keys) in [(" --dry-run", "0"), (" --cut-over", "0"), ("", "1")] {
        assert_mentions(&shkv(&cluster, &format!("{from}{flags}"), 2), &expected);
        assert_eq!(execute(&mut new, "DBSIZE"), keys);
        assert!(!old.is_paused());
    }
    let without = format!("{from} --exclude huge --exclude kk*");
    assert_mentions(&shkv(&cluster, &without, 0), &["copied 1 keys"]);
    shkv(&cluster, &without.replace(" --replace", "").replace("from", "verify"), 0);
    write(&mut old.redis, "SELECT 20; SET far 1");
    assert_mentions(&shkv(&cluster, &from, 2), &["database 20"]);
    assert_mentions(&shkv(&cluster, &format!("migrate verify {}", old.url), 1), &[": 3 differences"]);
}

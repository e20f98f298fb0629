//! The listener for clients of Redis Cluster.

use super::{Members, ask, shkv};
use crate::external_tools::installed;
use crate::redis::{Redis, execute};
use shkv_proto::slots::slot_of;
use shkv_tests::{Frozen, TIMEOUT, signal, wait_for_blocking};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;

pub(crate) const FLAGS: &[&str] = &["--redis-cluster", "127.0.0.1:0", "--shards", "3"];
/// Makes a client one that gets `MOVED` for each slot of another master.
pub(super) const SET_LIBRARY: &str = "CLIENT SETINFO lib-name redis-py";
const SLOTS_MOVED: &str =
    "-CLUSTERDOWN slots have moved to another member; read CLUSTER SLOTS, and list the keys again\r\n";

impl Members {
    /// Starts members, and waits until each has slots.
    pub(crate) fn with_slots(flags: &'static [&'static str]) -> Self {
        let members = Self::start_with(flags);
        wait_for_blocking("all are masters", || [0, 1, 2].map(|at| members.info(at, "size")), |sizes| *sizes == [3; 3]);
        members
    }

    pub(crate) fn cluster_port(&self, at: usize) -> String {
        self.listener(at, "/redis_cluster")
    }

    fn run(&self, line: &str) -> String {
        let output = shkv(&self.addrs[0], line);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Writes keys of all shards with one command, and returns them.
    fn fill(&self) -> BTreeSet<String> {
        let keys = BTreeSet::from_iter((0..90).map(|number| format!("k{number}")));
        let pairs: String = keys.iter().map(|key| format!(" {key} v")).collect();
        assert_eq!(execute(&mut Redis::connect_to(&self.cluster_port(0)), &format!("MSET{pairs}")), "OK");
        keys
    }

    fn connect_as(&self, library: &str, at: usize) -> Redis {
        let mut redis = Redis::connect_to(&self.cluster_port(at));
        assert_eq!(redis.command(&["CLIENT", "SETINFO", "lib-name", library]), "OK");
        redis
    }

    fn connect(&self, at: usize) -> Redis {
        self.connect_as("redis-py", at)
    }

    /// Returns a field of `CLUSTER INFO`.
    fn info(&self, at: usize, field: &str) -> u64 {
        let info = ask(&self.cluster_port(at), "CLUSTER INFO");
        let value = info.split(' ').find_map(|line| line.strip_prefix(&format!("cluster_{field}:")));
        value.map_or(0, |value| value.parse().unwrap())
    }

    /// Moves all leaders to the first member, and waits until the slots have followed.
    fn gather_slots(&self) {
        self.run("cluster leaders prefer zone0");
        wait_for_blocking("one master remains", || [0, 1, 2].map(|at| self.info(at, "size")), |sizes| *sizes == [1; 3]);
    }

    /// Returns the words of the reply to a listing. A member refuses it if it has just lost slots.
    fn list(&self, at: usize, line: &str) -> Vec<String> {
        let list = || ask(&self.cluster_port(at), &format!("{line}\r\nPING"));
        let reply =
            wait_for_blocking(line, list, |reply| reply.ends_with("+PONG") && !reply.starts_with("-CLUSTERDOWN"));
        reply.trim_end_matches("+PONG").split_whitespace().map(String::from).collect()
    }

    fn keys(&self, at: usize) -> Vec<String> {
        self.list(at, "KEYS k*")
    }
}

/// Returns the strings in a reply.
fn words(reply: &str) -> Vec<String> {
    reply.split('"').skip(1).step_by(2).map(String::from).collect()
}

/// Reads a page of a scan, and returns the next cursor.
fn scan_page(redis: &mut Redis, cursor: &str, found: &mut Vec<String>) -> String {
    let mut page = words(&execute(redis, &format!("SCAN {cursor} COUNT 7")));
    found.extend(page.drain(1..));
    page.remove(0)
}

fn finish_scan(redis: &mut Redis, mut cursor: String, found: &mut Vec<String>) {
    while cursor != "0" {
        cursor = scan_page(redis, &cursor, found);
    }
}

/// A connection whose end can be observed.
struct Raw(BufReader<TcpStream>);

impl Raw {
    /// Connects, and sends a command. Skips its reply up to the line `last`.
    fn start(addr: &str, line: &str, last: &str) -> Self {
        let stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut raw = Self(BufReader::new(stream));
        raw.send(line);
        assert!(raw.0.by_ref().lines().any(|line| line.unwrap() == last));
        raw
    }

    fn send(&mut self, line: &str) {
        self.0.get_mut().write_all(format!("{line}\r\n").as_bytes()).unwrap();
    }

    /// Returns what arrives until the member closes the connection.
    fn rest(self) -> String {
        std::io::read_to_string(self.0).unwrap()
    }
}

#[test]
fn members_divide_the_slots_by_default() {
    let members = Members::with_slots(&FLAGS[..2]);
    let keys = members.fill();
    let own = [0, 1, 2].map(|at| members.keys(at));
    assert_eq!((own.concat().len(), BTreeSet::from_iter(own.concat())), (keys.len(), keys));
    let connect = |at| members.connect(at);
    for at in 0..3 {
        let mut redis = connect(at);
        assert_eq!(execute(&mut redis, "DBSIZE"), own[at].len().to_string());
        assert!(execute(&mut redis, "INFO keyspace").contains(&format!("db0:keys={},", own[at].len())));
        assert!(own[at].contains(&words(&execute(&mut redis, "RANDOMKEY"))[0]));

        let next = (at + 1) % 3;
        let (key, foreign) = (&own[at][0], &own[next][0]);
        let moved = format!("MOVED {} {}", slot_of(foreign.as_bytes()), members.cluster_port(next));
        for line in ["GET K", "WATCH K", "BLPOP K 1", "SPUBLISH K m"] {
            assert_eq!(redis.command_line(&line.replace('K', foreign)), moved);
        }
        // A command on several slots must not overtake a redirected one.
        let lines = [format!("SET {foreign} 1"), format!("GET {key}"), format!("MSET {key} 2 {foreign} 2")];
        assert_eq!(redis.pipeline(&lines.each_ref().map(String::as_str)), [&moved, "\"v\"", &moved]);
        assert_eq!(redis.pipeline(&["MULTI", &lines[0], "EXEC"]), ["OK", "QUEUED", &moved]);
        assert_eq!(execute(&mut redis, &format!("MGET {key} {foreign}")), r#"["v" "v"]"#);
        assert_eq!(members.connect_as("jedis", at).pipeline(&[&format!("GET {foreign}"), "PING"])[0], "\"v\"");

        redis.command_line(&format!("SSUBSCRIBE {foreign}"));
        let counts = [at, next].map(|at| execute(&mut connect(at), &format!("PUBSUB SHARDNUMSUB {foreign}")));
        assert_eq!(counts, [0, 1].map(|count| format!("[{foreign:?} {count}]")));
    }
    let library = "#!lua name=lib\nredis.register_function('f', function() end)";
    for (command, reply) in [(["FUNCTION", "LOAD", library], "\"lib\""), (["FUNCTION", "DELETE", "lib"], "OK")] {
        for at in 0..3 {
            wait_for_blocking("each master accepts the change", || connect(at).command(&command), |it| it == reply);
        }
    }
    connect(0).check_replies(
        "SELECT 1 => ERR SELECT is not allowed in cluster mode
         SWAPDB 0 1 => ERR other databases are not allowed in cluster mode
         CLUSTER KEYSLOT foo => 12182
         CLUSTER MEET a 1 => ERR shkv has no CLUSTER MEET: `shkv serve --join` adds a member",
    );
    assert!(ask(&members.listener(0, "/redis"), "INFO cluster").contains("cluster_enabled:0"));
}

#[test]
fn clients_that_only_list_or_listen_notice_lost_slots() {
    let members = Members::with_slots(FLAGS);
    let keys = members.fill();
    let key = members.keys(1).remove(0);
    let port = members.cluster_port(1);
    assert_eq!(execute(&mut members.connect(1), "CONFIG SET notify-keyspace-events KA"), "OK");
    let [mut lister, mut scanner, mut pipelined] = [(); 3].map(|()| Raw::start(&port, "PING", "+PONG"));
    let mut redirected = Raw::start(&port, SET_LIBRARY, "+OK");
    let listener = Raw::start(&port, "PSUBSCRIBE __keyspace@0__:*", ":1");
    let mut subscriber = Raw::start(&port, "SUBSCRIBE news", ":1");
    let mut lettuce = members.connect_as("Lettuce", 1);
    let mut scanned = [vec![], vec![]];
    let cursors = [0, 1].map(|at| scan_page(&mut members.connect(at), "0", &mut scanned[at]));
    let own = members.keys(1);
    let epoch = members.info(0, "my_epoch");

    members.gather_slots();
    assert!(members.info(0, "my_epoch") > epoch);
    lister.send("DBSIZE");
    scanner.send("SCAN 0");
    assert_eq!([lister.rest(), scanner.rest(), listener.rest()], [SLOTS_MOVED, SLOTS_MOVED, ""]);
    pipelined.send("PING\r\nDBSIZE\r\nPING");
    assert!(
        matches!(Vec::from_iter(pipelined.rest().lines())[..], ["+PONG", error, "+PONG"] if error.starts_with("-CLUSTERDOWN"))
    );
    redirected.send(&format!("GET {key}\r\nDBSIZE\r\nQUIT"));
    assert!(redirected.rest().ends_with(":90\r\n+OK\r\n"));
    subscriber.send("QUIT");
    assert_eq!(subscriber.rest(), "+OK\r\n");
    assert_eq!(execute(&mut lettuce, &format!("GET {key}")), "\"v\"");

    // A scan keeps the slots that its member has lost, and adds those that it has gained.
    for (at, cursor) in cursors.into_iter().enumerate() {
        finish_scan(&mut members.connect(at), cursor, &mut scanned[at]);
    }
    assert_eq!((scanned[0].len(), BTreeSet::from_iter(scanned[0].clone())), (keys.len(), keys));
    assert!(own.iter().all(|key| scanned[1].contains(key)));
}

#[test]
fn unnamed_client_is_redirected_only_from_lost_slots() {
    let members = Members::with_slots(FLAGS);
    members.fill();
    let own = [0, 1].map(|at| members.keys(at).remove(0));
    let [foreign, lost] = own.each_ref().map(|key| format!("GET {key}"));
    let mut redis = Redis::connect_to(&members.cluster_port(1));
    assert_eq!(redis.pipeline(&[&foreign, &lost, &foreign]), ["\"v\""; 3]);
    assert_eq!(execute(&mut redis, &foreign), "\"v\"", "it can be the only command of a pipeline for this member");

    members.gather_slots();
    assert_eq!(redis.pipeline(&[&lost, &foreign]), ["\"v\""; 2]);
    assert_eq!(redis.command_line(&lost), format!("MOVED {} {}", slot_of(own[1].as_bytes()), members.cluster_port(0)));
}

#[test]
fn replica_serves_reads_after_readonly() {
    let members = Members::with_slots(FLAGS);
    members.fill();
    members.gather_slots();
    let moved = format!("MOVED {} {}", slot_of(b"k1"), members.cluster_port(0));
    let mut redis = members.connect(1);
    assert!(redis.command_line("INFO replication").contains("role:slave"));
    let replies = ["GET k1", "READONLY", "GET k1", "SET k1 w", "READWRITE", "GET k1"].map(|it| redis.command_line(it));
    assert_eq!(replies, [&moved, "OK", "\"v\"", &moved, "OK", &moved]);

    let mut redis = members.connect_as("SE.Redis-DC", 1);
    let nodes = redis.command_line("CLUSTER NODES");
    assert!(nodes.contains("myself,master") && !nodes.contains("slave"), "{nodes}");
    assert!(redis.command_line("INFO replication").contains("role:master"));
    assert_eq!(redis.command_line("DBSIZE"), "0");
}

#[test]
fn killed_master_is_replaced_in_all_tables() {
    let members = Members::with_slots(FLAGS);
    let keys = members.fill();
    let nodes = members.connect_as("GlidePy", 1).command_line("CLUSTER NODES");
    assert_eq!([" 0-16383", "slave"].map(|text| nodes.matches(text).count()), [1, 2], "{nodes}");

    let epoch = members.info(1, "current_epoch");
    signal(members.running[0].pid(), "KILL");
    let tables = || [1, 2].map(|at| ask(&members.cluster_port(at), "CLUSTER SHARDS"));
    wait_for_blocking("the others have all slots", tables, |[first, second]| {
        first == second && first.matches("online").count() == 2
    });
    assert!(members.info(1, "current_epoch") > epoch);
    // The new shards have slots of both masters.
    assert!(shkv(&members.addrs[1], "keyspace reshard default --shards 8").status.success());
    let listed = || [1, 2].map(|at| (members.keys(at), members.list(at, "DBSIZE")));
    wait_for_blocking("each key is at one master", listed, |[first, second]| {
        let all = [first.0.clone(), second.0.clone()].concat();
        [first, second].iter().all(|(own, size)| *size == [format!(":{}", own.len())])
            && all.len() == keys.len()
            && BTreeSet::from_iter(all) == keys
    });
}

#[test]
fn short_scans_have_the_slots_of_a_master_killed_meanwhile() {
    let members = Members::with_slots(FLAGS);
    let keys = members.fill();
    let first_pages = [1, 2].map(|at| words(&execute(&mut members.connect(at), "SCAN 0 COUNT 1000")));
    signal(members.running[0].pid(), "KILL");
    // The other member need not know of the change yet.
    wait_for_blocking("two masters remain", || members.info(2, "size"), |size| *size == 2);
    let mut found = vec![];
    for (at, mut page) in (1..).zip(first_pages) {
        found.extend(page.drain(1..));
        finish_scan(&mut members.connect(at), page.remove(0), &mut found);
    }
    assert_eq!((found.len(), BTreeSet::from_iter(found)), (keys.len(), keys));
}

#[test]
fn each_member_reports_a_master_that_its_layout_lacked() {
    let mut members = Members::with_slots(FLAGS);
    // The slots of an empty database follow each report of a leader, so the third master could lose them again.
    members.fill();
    members.running.remove(2).kill();
    wait_for_blocking("two masters remain", || [0, 1].map(|at| members.info(at, "size")), |sizes| *sizes == [2; 2]);
    let readers = [0, 1].map(|at| Raw::start(&members.cluster_port(at), "CLUSTER SLOTS\r\nPING", "+PONG"));
    members.running.push(members.start_one(2));
    wait_for_blocking("it is a master again", || [0, 1].map(|at| members.info(at, "size")), |sizes| *sizes == [3; 2]);
    // Only one of them has lost a shard.
    for mut reader in readers {
        reader.send("SCAN 0");
        assert_eq!(reader.rest(), SLOTS_MOVED);
    }
}

#[test]
fn listing_has_the_slots_of_a_frozen_master() {
    let members = Members::with_slots(FLAGS);
    let keys = members.fill();
    let _frozen = Frozen::new(&[members.running[2].pid()]);
    assert_eq!(BTreeSet::from_iter([0, 1].map(|at| members.keys(at)).concat()), keys);
}

#[test]
fn new_member_gets_slots_that_lettuce_still_lists() {
    let mut members = Members::with_slots(&FLAGS[..2]);
    let mut lettuce = [0, 1, 2].map(|at| members.connect_as("Lettuce", at));
    members.addrs.push(shkv_tests::free_addr());
    members.running.push(members.start_one(3));
    wait_for_blocking("it is a master", || members.info(0, "size"), |size| *size == 4);
    let keys = members.fill();
    let of_others = || (0..3).map(|at| members.keys(at).len()).sum::<usize>();
    wait_for_blocking("only the new member lists its keys", of_others, |count| *count < keys.len());
    assert_eq!(BTreeSet::from_iter(lettuce.iter_mut().flat_map(|redis| words(&execute(redis, "KEYS *")))), keys);
}

#[test]
fn existing_database_gets_slots_by_a_restore_and_a_swap() {
    let mut members = Members::start();
    let pairs: String = (0..90).map(|number| format!(" k{number} v")).collect();
    assert_eq!(execute(&mut Redis::connect_to(&members.listener(0, "/redis")), &format!("MSET{pairs}")), "OK");
    members.flags = &FLAGS[..2];
    for at in 0..3 {
        members.running.remove(at).kill();
        members.running.insert(at, members.start_one(at));
        members.run("status --wait 1m");
    }
    assert_eq!(members.info(0, "size"), 1);

    let backup = members.folder.path().join("backup").display().to_string();
    members.run(&format!("backup {backup}"));
    members.run("keyspace create db14");
    let refused = shkv(&members.addrs[0], &format!("restore {backup} --only default --into db14 --slots"));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("db14 exists without slots"));
    members.run(&format!("restore {backup} --only default --into db15 --slots"));
    assert_eq!(members.connect(0).pipeline(&["CLUSTER STANDALONE", "SWAPDB 0 15"]), ["OK", "OK"]);
    let counts = || [0, 1, 2].map(|at| (members.info(at, "size"), members.keys(at).len()));
    wait_for_blocking("all are masters", counts, |counts| {
        counts.iter().all(|(size, _)| *size == 3) && counts.iter().map(|(_, keys)| keys).sum::<usize>() == 90
    });
    assert!(members.run("keyspace create other --slots --shards 3").contains("with the slots of Redis Cluster"));
}

#[test]
fn rows_survive_copies_between_both_hash_functions() {
    let (folder, cluster) = crate::backup::start(&["--nodes", "1", "--redis-cluster", "127.0.0.1:0", "--shards", "3"]);
    let run = |line: &str| crate::migrate::shkv(&cluster, line, 0);
    let mut redis = Redis::connect_to(cluster.ready()["redis_cluster"].as_str().unwrap());
    let pairs: String = (0..2_000).map(|number| format!(" {{{}}}{number} v", number % 50)).collect();
    assert_eq!(execute(&mut redis, &format!("MSET{pairs}")), "OK");
    assert_eq!(execute(&mut redis, &format!("HSET large{pairs}")), "2000");
    let rows = run("range --output jsonl --keys-only").lines().count();
    assert_eq!(rows, 2_001);

    let backup = folder.path().join("backup").display().to_string();
    run("keyspace reshard default --shards 5");
    run(&format!("backup {backup}"));
    let (_other_folder, other) = crate::backup::start(&["--nodes", "1", "--redis", "127.0.0.1:0", "--shards", "2"]);
    crate::migrate::shkv(&other, &format!("restore {backup}"), 0);
    let url = format!("redis://{}", other.ready()["redis"].as_str().unwrap());
    run(&format!("migrate verify {url}"));
    assert_eq!(execute(&mut redis, "FLUSHALL"), "OK");
    run(&format!("migrate from {url}"));
    assert_eq!(execute(&mut redis, "HLEN large"), "2000");
    assert_eq!(run("get {7}57").trim(), "v");
}

#[test]
#[ignore = "step redis: needs tools"]
fn programs_for_redis_cluster_work() {
    let members = Members::with_slots(FLAGS);
    let port = members.cluster_port(0).rsplit_once(':').unwrap().1.to_owned();
    let run = |program: std::path::PathBuf, line: &str| {
        let mut command = Command::new("timeout");
        command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/discovery")).arg("300").arg(program);
        let output = command.args(line.replace("PORT", &port).split(' ')).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{line}: {text}");
        text
    };
    for key in ["a", "b", "c"] {
        assert_eq!(run(installed("valkey/bin/valkey-cli"), &format!("-c -p PORT INCR {key}")), "1\n");
    }
    let rates = run(installed("valkey/bin/valkey-benchmark"), "--cluster -p PORT -t set,get -c 6 -n 300 -r 100 -q");
    assert_eq!(rates.matches("requests per second").count(), 2, "{rates}");
    assert_eq!(run("php".into(), "cluster_phpredis.php PORT"), "30\n");
    run(installed("loads/bin/python"), "-B cluster_bullmq.py PORT");
}

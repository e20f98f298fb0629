//! The listener for clients of Redis Cluster.

use super::{Members, ask, shkv};
use crate::external_tools::installed;
use crate::redis::{Redis, execute};
use shkv_proto::slots::slot_of;
use shkv_tests::{signal, wait_for_blocking};
use std::collections::BTreeSet;
use std::process::Command;

pub(crate) const FLAGS: &[&str] = &["--redis-cluster", "127.0.0.1:0", "--shards", "3"];

impl Members {
    /// Starts members, and waits until each has slots.
    pub(crate) fn with_slots(flags: &'static [&'static str]) -> Self {
        let members = Self::start_with(flags);
        let infos = || [0, 1, 2].map(|at| ask(&members.cluster_port(at), "CLUSTER INFO"));
        wait_for_blocking("all are masters", infos, |infos| infos.iter().all(|info| info.contains("cluster_size:3")));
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

    fn scan(&self, at: usize) -> Vec<String> {
        let reply = execute(&mut Redis::connect_to(&self.cluster_port(at)), "SCAN 0 COUNT 1000");
        reply
            .strip_prefix("[\"0\"")
            .expect("one page is enough")
            .split('"')
            .skip(1)
            .step_by(2)
            .map(String::from)
            .collect()
    }
}

#[test]
fn members_divide_the_slots_by_default() {
    let members = Members::with_slots(&FLAGS[..2]);
    members.fill();
    let count = |at, line| ask(&members.cluster_port(at), line);
    let sizes = || [0, 1, 2].map(|at| (count(at, "DBSIZE"), count(at, "KEYS *").split(' ').count()));
    wait_for_blocking("each key is at one master", sizes, |sizes| {
        sizes.iter().all(|(size, keys)| *size == format!(":{keys}")) && sizes.iter().map(|it| it.1).sum::<usize>() == 90
    });

    let connect = |at| Redis::connect_to(&members.cluster_port(at));
    let replies = || [0, 1, 2].map(|at| connect(at).command_line("GET k1"));
    wait_for_blocking("two members redirect to the third", replies, |replies| {
        let moved = |at| format!("MOVED {} {}", slot_of(b"k1"), members.cluster_port(at));
        (0..3).any(|master| (0..3).all(|at| replies[at] == if at == master { "\"v\"".into() } else { moved(master) }))
    });
    for at in 0..3 {
        let lines = ["SET a 1", "SET b 1", "SET c 1", "SET a 2"];
        let replies = wait_for_blocking(
            "no shard is busy",
            || connect(at).pipeline(&lines),
            |replies| !replies.iter().any(|reply| reply.starts_with("TRYAGAIN") || reply.starts_with("UNKNOWN")),
        );
        assert_eq!(replies, ["OK"; 4], "a pipeline is not redirected");
    }
    assert_eq!(execute(&mut connect(0), "MGET a b c"), r#"["2" "1" "1"]"#);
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
fn scan_is_complete_although_slots_move() {
    let members = Members::with_slots(FLAGS);
    let keys = members.fill();
    let mut found = BTreeSet::from_iter(members.scan(0));
    members.run("cluster leaders prefer zone0");
    let infos = || [1, 2].map(|at| ask(&members.cluster_port(at), "CLUSTER INFO"));
    wait_for_blocking("one master remains", infos, |infos| infos.iter().all(|info| info.contains("cluster_size:1")));
    found.extend([1, 2].into_iter().flat_map(|at| members.scan(at)));
    assert_eq!(found, keys);

    signal(members.running[0].pid(), "KILL");
    let nodes = || ask(&members.cluster_port(1), "CLUSTER NODES");
    wait_for_blocking("the others have all slots", nodes, |nodes| {
        nodes.matches("master -").count() == 2 && !nodes.contains(&members.cluster_port(0))
    });
    // The first of them has finished when a reshard gives it other slots.
    let mut found = BTreeSet::from_iter(members.scan(1));
    assert!(shkv(&members.addrs[1], "keyspace reshard default --shards 8").status.success());
    found.extend(members.scan(2));
    assert_eq!(found, keys);
}

#[test]
fn stack_exchange_sees_no_replicas() {
    let members = Members::with_slots(FLAGS);
    members.fill();
    members.run("cluster leaders prefer zone0");
    let role = || ask(&members.cluster_port(1), "INFO replication");
    wait_for_blocking("others see a replica", role, |role| role.contains("role:slave"));
    let mut redis = members.connect_as("SE.Redis-DC", 1);
    let nodes = redis.command_line("CLUSTER NODES");
    assert!(nodes.contains("myself,master") && !nodes.contains("slave"), "{nodes}");
    assert!(redis.command_line("INFO replication").contains("role:master"));
    wait_for_blocking("a master without slots has no keys", || redis.command_line("DBSIZE"), |size| size == "0");
}

#[test]
fn new_member_gets_slots_that_old_clients_still_scan() {
    let mut members = Members::with_slots(&FLAGS[..2]);
    let mut lettuce = [0, 1, 2].map(|at| members.connect_as("Lettuce", at));
    members.addrs.push(shkv_tests::free_addr());
    members.running.push(members.start_one(3));
    let info = || ask(&members.cluster_port(0), "CLUSTER INFO");
    wait_for_blocking("it is a master", info, |info| info.contains("cluster_size:4"));
    let keys = members.fill();
    assert_eq!(BTreeSet::from_iter((0..3).flat_map(|at| members.scan(at))), keys);

    let listed =
        |replies: [String; 3]| keys.iter().filter(|key| replies.concat().contains(&format!("{key:?}"))).count();
    let of_others = || listed([0, 1, 2].map(|at| execute(&mut members.connect_as("redis-py", at), "KEYS *")));
    wait_for_blocking("only the new member lists its keys", of_others, |count| *count < keys.len());
    assert_eq!(listed(lettuce.each_mut().map(|redis| execute(redis, "KEYS *"))), keys.len());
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

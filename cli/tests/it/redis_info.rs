//! What programs ask a Redis server about itself and its keys: INFO, MEMORY USAGE, and cursors.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::{run, start};
use crate::binaries::binary;
use crate::redis::{Redis, execute};
use shkv_tests::{Server, wait_for_blocking};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

const FLAGS: [&str; 6] = ["--nodes", "1", "--shards", "2", "--redis", "127.0.0.1:0"];

/// Returns the fields in the reply to a form of INFO.
pub(crate) fn info(redis: &mut Redis, line: &str) -> BTreeMap<String, String> {
    let reply = redis.command_line(line);
    let fields = reply.split("\\r\\n").filter_map(|line| line.split_once(':'));
    fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the cursor and the other words in the reply to a scan.
fn scan(redis: &mut Redis, line: &str) -> (u64, Vec<String>) {
    let reply = execute(redis, line).replace(['[', ']', '"'], "");
    let mut words = reply.split_whitespace();
    (words.next().unwrap().parse().unwrap(), words.map(str::to_owned).collect())
}

#[test]
fn info_reports_identity_statistics_and_keys() {
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    for (keys, line) in (1..).zip(["INFO", "INFO all", "INFO everything", "INFO default", "INFO stats server keyspace"])
    {
        assert_eq!(execute(&mut redis, &format!("SET key{keys} 1")), "OK");
        let has_keys = |fields: &BTreeMap<_, String>| {
            fields.get("db0").is_some_and(|counts| counts.starts_with(&format!("keys={keys},")))
        };
        let fields = wait_for_blocking(line, || info(&mut redis, line), has_keys);
        assert!(fields["run_id"].len() == 40 && fields["run_id"].chars().all(|digit| digit.is_ascii_hexdigit()));
        assert!(fields["total_commands_processed"].parse::<u32>().unwrap() >= 2 * keys);
    }
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let other = Server::start(binary(), &args);
    let mut at_other = Redis::connect_to(other.ready()["redis"].as_str().unwrap());
    let run_id = info(&mut redis, "INFO server")["run_id"].clone();
    assert_eq!(info(&mut Redis::connect(&cluster), "INFO server")["run_id"], run_id);
    assert_ne!(info(&mut at_other, "INFO server")["run_id"], run_id);

    redis.check_replies("CONFIG RESETSTAT => OK\nGET key1 => \"1\"\nGET none => nil\nMGET key2 a b => [\"1\" nil nil]");
    let stats = info(&mut redis, "INFO stats");
    let counters = ["total_commands_processed", "keyspace_hits", "keyspace_misses"].map(|name| &stats[name][..]);
    assert_eq!(counters, ["4", "2", "3"]);
}

#[test]
fn info_counts_the_keys_that_expire() {
    let (_data, mut cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    // Database 0 has two shards, and database 1 has one.
    for database in [0, 1] {
        execute(&mut redis, &format!("SELECT {database}"));
        for line in
            ["SET a 1 EX 900", "SET b 1", "SET c 1 EX 900", "SET d 1 EX 900", "SADD e 1", "EXPIRE e 900", "DEL a"]
        {
            execute(&mut redis, line);
        }
    }
    let check = |redis: &mut Redis, expected: [&str; 2]| {
        for line in ["INFO keyspace", "INFO"] {
            let expected = expected.map(|counts| Some(format!("{counts},avg_ttl=0")));
            let read = || {
                let mut fields = info(redis, line);
                ["db0", "db1"].map(|name| fields.remove(name))
            };
            wait_for_blocking(line, read, |counts| *counts == expected);
        }
    };
    check(&mut redis, ["keys=4,expires=3"; 2]);

    // After a restart, rows in memory replace rows on the disk.
    cluster.terminate();
    cluster.restart();
    let mut redis = Redis::connect(&cluster);
    for line in ["PERSIST c", "PEXPIRE d 1", "SWAPDB 0 1"] {
        execute(&mut redis, line);
    }
    check(&mut redis, ["keys=4,expires=3", "keys=3,expires=1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_token_cannot_affect_other_clients() {
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    std::fs::write(&secret, Command::new(binary()).arg("secret").output().unwrap().stdout).unwrap();
    let secret = ["--secret-file", secret.to_str().unwrap()];
    let (_data, cluster) = start(&[&FLAGS[..], &secret].concat());
    let connect = |name, right, rows| {
        let token = run(&cluster, &[&["access", "create", name, right, rows], &secret[..]].concat()).stdout;
        let mut redis = Redis::connect(&cluster);
        assert_eq!(redis.command(&["AUTH", std::str::from_utf8(&token).unwrap().trim()]), "OK");
        redis
    };
    let mut writer = connect("writer", "--write", "default");
    let mut reader = connect("reader", "--read", "default/public/");
    let digest = writer.command(&["SCRIPT", "LOAD", "return 1"]).replace('"', "");
    for line in ["SCRIPT FLUSH", "script flush async", "MULTI", "SCRIPT FLUSH"] {
        let reply = reader.command_line(line);
        assert!(line == "MULTI" || reply.starts_with("NOPERM "), "{line}: {reply}");
    }
    assert!(reader.command_line("EXEC").starts_with("EXECABORT "));
    writer.check_replies(&format!("SCRIPT EXISTS {digest} => [1]\nSCRIPT FLUSH => OK\nSCRIPT EXISTS {digest} => [0]"));

    assert_eq!(execute(&mut writer, "SET private 1"), "OK");
    wait_for_blocking("the keys are counted", || info(&mut writer, "INFO"), |fields| fields.contains_key("db0"));
    assert!(!info(&mut reader, "INFO").contains_key("db0"), "the token may not count the keys");
}

#[test]
fn memory_usage_includes_pages() {
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    let items = |count: usize| (0..count).map(|number| format!("{number:01000}")).collect::<Vec<_>>().join(" ");
    for (command, count) in [("RPUSH", 20), ("RPUSH", 2_000), ("HSET", 400), ("SADD", 400)] {
        execute(&mut redis, "DEL key");
        execute(&mut redis, &format!("{command} key {}", items(count)));
        let bytes: usize = execute(&mut redis, "MEMORY USAGE key").parse().unwrap();
        assert!((count * 700..count * 1_400).contains(&bytes), "{command} of {count} items: {bytes}");
    }
}

#[test]
fn first_scan_returns_a_collection_of_up_to_1_mib() {
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    // Each item has 1,024 bytes in a flat collection, with its lengths and its score.
    for (add, command, name_bytes) in [("HSET", "HSCAN", 1_020), ("SADD", "SSCAN", 1_022), ("ZADD", "ZSCAN", 1_014)] {
        let item = |number: usize| match add {
            "HSET" => format!("{number:0name_bytes$} 1"),
            "SADD" => format!("{number:0name_bytes$}"),
            _ => format!("1 {number:0name_bytes$}"),
        };
        let names = |words: Vec<String>| words.into_iter().filter(|word| word != "1");
        execute(&mut redis, &format!("{add} {add} {}", (0..1_023).map(item).collect::<Vec<_>>().join(" ")));
        let (cursor, words) = scan(&mut redis, &format!("{command} {add} 0"));
        assert_eq!((cursor, names(words).count()), (0, 1_023), "{command}");

        execute(&mut redis, &format!("{add} {add} {} {}", item(1_023), item(1_024)));
        let (mut cursor, words) = scan(&mut redis, &format!("{command} {add} 0"));
        let mut found: Vec<String> = names(words).collect();
        assert!(found.len() < 20, "{command}");
        while cursor != 0 {
            assert!(cursor < 10_u64.pow(14), "Lua writes numbers with 14 digits");
            let words;
            (cursor, words) = scan(&mut redis, &format!("{command} {add} {cursor} COUNT 200"));
            found.extend(names(words));
        }
        assert_eq!((found.len(), BTreeSet::from_iter(&found).len()), (1_025, 1_025), "{command}");
    }
    assert!((1..10_u64.pow(14)).contains(&scan(&mut redis, "SCAN 0 COUNT 1").0));

    // Earlier releases issue the position itself as a cursor.
    let (cursor, _) = scan(&mut redis, "SSCAN SADD 0 COUNT 500");
    assert!(
        scan(&mut redis, &format!("SSCAN SADD {}", cursor << 23)) == scan(&mut redis, &format!("SSCAN SADD {cursor}"))
    );
}

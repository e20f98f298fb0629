//! `load --if-absent`, the undo that `del` prints, and hints at a terminal.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::{run, run_json, start};
use crate::binaries::binary;
use crate::redis::{Redis, execute};
use shkv_tests::{Cluster, IN_TERMINAL};
use std::process::Command;

fn text_of(cluster: &Cluster, args: &[&str]) -> String {
    String::from_utf8(run(cluster, args).stdout).unwrap()
}

/// Runs a line in a shell that finds `shkv`, and returns what it prints.
fn shell(program: &[&str], line: &str) -> String {
    let folder = binary().parent().unwrap();
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());
    let (input, _kept_open) = std::io::pipe().unwrap(); // a terminal of macOS would echo the end of the input
    let output =
        Command::new(program[0]).args(&program[1..]).arg(line).env("PATH", path).stdin(input).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{line}: {printed}");
    printed
}

#[tokio::test(flavor = "multi_thread")]
async fn load_if_absent_keeps_existing_rows() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "2", "--redis", "127.0.0.1:0"]);
    let mut redis = Redis::connect(&cluster);
    let items = "item ".repeat(5_000);
    redis.check_replies(&format!("RPUSH kept {items}=> 5000\nRPUSH missing {items}=> 5000"));
    let lists = text_of(&cluster, &["range", "--output", "jsonl"]);
    redis.check_replies("DEL missing => 1\nLPUSH kept new => 5001\nMSET 7 new 2500 new => OK");

    let row = |key: usize, value: &str| format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n");
    let rows: String = (0..3_000).map(|key| row(key, "old")).chain([row(1, "again"), row(2_999, "again")]).collect();
    let file = data.path().join("rows.jsonl");
    std::fs::write(&file, lists + &rows).unwrap();
    let report = run_json(&cluster, &["load", "--if-absent", file.to_str().unwrap()]);
    assert_eq!([&report["rows"], &report["kept"], &report["repeated"]], [2_999, 3, 2]);
    redis.check_replies(
        r#"MGET 1 7 8 2500 2999 => ["old" "new" "old" "new" "old"]
        LLEN kept => 5001
        LLEN missing => 5000"#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_undo_restores_exactly_the_deleted_rows() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    assert!(run_json(&cluster, &["del", "--all"]).get("undo").is_none(), "this keyspace has no history");

    run_json(&cluster, &["keyspace", "create", "notes", "--shards", "2", "--history", "10m"]);
    let notes = client.keyspace("notes").await.unwrap();
    let prefix = "-it's $(a)\n";
    let key = |name: &str| format!("{prefix}{name}");
    let selections = [vec![format!("--prefix={prefix}")], vec![format!("--start={prefix}"), "--end=.".into()]];
    for selection in selections {
        for name in [key("1"), key("2"), "other".into()] {
            notes.put(name, "old").await.unwrap();
        }
        let args: Vec<&str> =
            ["del", "--keyspace", "notes"].into_iter().chain(selection.iter().map(String::as_str)).collect();
        let undo = run_json(&cluster, &args)["undo"].as_str().unwrap().to_owned();
        notes.put(key("1"), "new").await.unwrap();
        notes.delete("other").await.unwrap();
        assert!(shell(&["sh", "-c"], &undo).contains("kept 1 existing rows"));
        let mut values = Vec::new();
        for name in [key("1"), key("2"), "other".into()] {
            values.push(notes.get(name).await.unwrap().map(|row| row.value));
        }
        assert_eq!(values, [Some("new".into()), Some("old".into()), None], "{undo}");
        let snapshot = undo.split(' ').skip_while(|word| *word != "--snapshot-id").nth(1).unwrap();
        run_json(&cluster, &["snapshot", "--release", snapshot]);
        assert!(shell(&["sh", "-c"], &format!("{undo} || echo code $?")).contains("code 2"), "its snapshot has ended");
    }
    let message = String::from_utf8(run(&cluster, &["del", "--keyspace", "notes", "--all"]).stderr).unwrap();
    assert!(message.contains("to undo this within 10m: (shkv "), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_terminal_gets_hints_about_range_and_add() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    client.batch().put("fruit/apple", "red").put("tree/oak", "green").await.unwrap();
    let line = |command: &str| format!("shkv --addr {} {command}", cluster.addr());
    let at_terminal = |command: &str| shell(IN_TERMINAL, &line(command));
    assert!(at_terminal("range fruit/").contains("shkv range --prefix fruit/"));
    assert!(at_terminal("count fruit/").contains("shkv count --prefix fruit/"));
    assert!(at_terminal("add visits").contains("shkv incr visits"));
    assert!(!at_terminal("range tree/").contains("--prefix"), "no later key was printed");
    assert_eq!(shell(&["sh", "-c"], &line("range fruit/")), "fruit/apple\tred\ntree/oak\tgreen\n");

    let ops = r#"[{"op":"put","key":"a","value":"1"},{"op":"delete","key":"tree/oak"}]"#;
    assert_eq!(shell(&["sh", "-c"], &format!("echo '{ops}' | {}", line("txn"))), "done, 1 written, 1 removed\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_terminal_gets_the_items_of_collections() {
    let (_data, cluster) = start(&["--nodes", "1", "--redis", "127.0.0.1:0"]);
    let mut redis = Redis::connect(&cluster);
    let long = "x".repeat(10_000); // makes a tree
    for (command, expected) in [
        ("HSET key name Ada".to_owned(), "(Redis hash with 1 item)\nname\tAda".to_owned()),
        (format!("HSET key name {long}"), format!("(Redis hash with 1 item)\nname\t{long}")),
        ("HSETEX key EX 600 FIELDS 1 name Ada".into(), "(Redis hash with 1 item)\nname\tAda".into()),
        ("SADD key a".into(), "(Redis set with 1 item)\na".into()),
        (format!("ZADD key 2 {long} -1.5 a"), format!("(Redis zset with 2 items)\na\t-1.5\n{long}\t2")),
        ("RPUSH key a\tb \x1b[m".into(), "(Redis list with 2 items)\na\\tb\n\\x1b[m".into()),
        ("XADD key 1-2 f v".into(), "(Redis stream with 1 item)\n1-2\tf\tv".into()),
    ] {
        execute(&mut redis, "DEL key");
        redis.send(&command.split(' ').collect::<Vec<_>>());
        redis.read_reply();
        let line = |command: &str| format!("shkv --addr {} {command}", cluster.addr());
        let at_terminal = |command: &str| shell(IN_TERMINAL, &line(command)).replace('\r', "");
        assert_eq!(at_terminal("get key"), format!("{expected}\n"));
        assert_eq!(at_terminal("range"), format!("key\t{}\n", expected.lines().next().unwrap()));
        let stored = cluster.client().await.get("key").await.unwrap().unwrap().value;
        assert_eq!(run(&cluster, &["get", "key"]).stdout, stored);
    }
}

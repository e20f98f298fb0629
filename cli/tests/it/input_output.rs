//! Input is read as it was meant, and output stays text: `load`, CSV and `lock`.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::{run, run_json, run_refused, start};
use crate::binaries::binary;
use shkv_client::Error;
use shkv_tests::{Cluster, signal, wait_until};
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

/// Loads a text into the emptied keyspace. Returns the exit code, the messages, and the rows afterwards.
fn load(cluster: &Cluster, folder: &Path, text: &str) -> (Option<i32>, String, String) {
    let file = folder.join("input");
    std::fs::write(&file, text).unwrap();
    run_json(cluster, &["del", "--all"]);
    let output = run(cluster, &["load", file.to_str().unwrap()]);
    let messages = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code(), messages, String::from_utf8(run(cluster, &["range"]).stdout).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn load_writes_the_rows_of_a_pipe_that_pauses() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "2"]);
    let client = cluster.client().await;
    for (name, options, lines) in [
        ("TERM", &[][..], ["a\t1\n", "b\t2\nc\tincomplete"]),
        ("INT", &["--key", "id"], ["id,n\na,1\n", "b,2\nc,incomplete"]),
        ("TERM", &["--key", "id"], ["{\"id\":\"a\"}\n", "{\"id\":\"b\"}\n{\"id\""]),
    ] {
        run_json(&cluster, &["del", "--all"]);
        let mut command = cluster.command(&[&["load", "-"], options].concat());
        let mut load = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut pipe = load.stdin.take().unwrap();
        for (rows, text) in (1..).zip(lines) {
            pipe.write_all(text.as_bytes()).unwrap();
            wait_until(&format!("{text:?} is loaded"), async || client.count(..).await.unwrap() == rows).await;
        }
        signal(load.id(), name);
        let output = load.wait_with_output().unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && message.contains("signal; the 2 rows before it are loaded"), "{message}");
        assert_eq!(client.count(..).await.unwrap(), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn signal_ends_a_load_without_a_cluster() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    let mut load = cluster.command(&["load", "-", "--timeout", "1s"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut pipe = load.stdin.take().unwrap();
    pipe.write_all(b"a\t1\n").unwrap();
    wait_until("the row is loaded", async || client.count(..).await.unwrap() == 1).await;
    drop(cluster);
    // More than a pipe holds, so the load has read some of it.
    pipe.write_all("b\t2\n".repeat(50_000).as_bytes()).unwrap();
    signal(load.id(), "TERM");
    wait_until("the load has ended", async || load.try_wait().unwrap().is_some()).await;
    assert_eq!(load.wait().unwrap().code(), Some(4));
}

#[test]
fn commands_take_several_keys_and_idempotency_keys() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "2"]);
    let once = |args: &[&str]| run_json(&cluster, &[args, &["--idempotency-key", "job-7"]].concat());
    let version = once(&["put", "a", "1"])["version"].clone();
    for _ in 0..2 {
        assert_eq!(once(&["incr", "b"])["value"], 1);
        assert_eq!(once(&["append", "c", "x"])["bytes"], 1);
        assert_eq!(once(&["put", "a", "1"])["version"], version);
    }
    assert!(run_refused(&cluster, &["del", "a", "b", "--if-present"]).contains("single key"));
    for _ in 0..2 {
        assert_eq!(once(&["del", "a", "b", "a", "missing"])["removed"], 2);
    }
    let many = Vec::from_iter((0..12_000).map(|number| format!("b{number}")));
    let args = Vec::from_iter(["del", "c"].into_iter().chain(many.iter().map(String::as_str)));
    assert_eq!(run_json(&cluster, &args)["removed"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn load_reports_what_it_has_done() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    for (text, code, message, rows) in [
        ("a\t1\nb\t2\na\t3\n", 0, "first \"a\" in line 3", "a\t3\nb\t2\n"),
        ("shkv_key\tshkv_value\tshkv_ttl_ms\r\nzip\t'0810\t\r\n", 0, "loaded 1 rows", "zip\t0810\n"),
        ("\"shkv_key\";\"shkv_value\";\"shkv_ttl_ms\"\nzip;\"'0810\";\n", 0, "loaded 1 rows", "zip\t0810\n"),
        ("shkv_key,shkv_value,shkv_ttl_ms\na,x,\n\u{feff}shkv_key,shkv_value,shkv_ttl_ms\n", 2, "joined", "a\tx\n"),
        (r#"{"key":"a","value":"1","expired":false}"#, 0, "\"expired\"", "a\t1\n"),
        ("a\t1\na\t3\n", 0, "loaded 1 rows", "a\t3\n"),
        (r#"{"key":"a","value":"1","owner":"me"}"#, 0, "\"owner\"", "a\t1\n"),
        ("[\n {\n  \"key\": \"a\",\n  \"value\": \"x y\"\n }\n]\n", 0, "loaded 1 rows", "a\tx y\n"),
        ("[\n\t{\"key\": \"a\", \"flags\": 7, \"value\": \"NTAw\"}]", 0, "flags", "a\t500\n"),
        (r#"{"key":"a","flags":0,"value":"NTAw"}"#, 0, "Consul, their base64", "a\tNTAw\n"),
        (r#"{"key":"a","flags":0,"value":"a pen"}"#, 0, "flags", "a\ta pen\n"),
        (r#"{"key":"YQ==","mod_revision":2,"value":"NTAw"}"#, 0, "etcd, their base64", "YQ==\tNTAw\n"),
        (r#"{"header":{},"kvs":[{"key":"YQ==","value":"MQ=="}],"more":true}"#, 2, "incomplete", "a\t1\n"),
        (r#"{"rows":[{"key":"a","value":"1"}],"cursor":"Yg"}"#, 2, "incomplete", "a\t1\n"),
        (r#"{"rows":[{"key":"a","value":"1"}],"more":false}"#, 0, "loaded 1 rows", "a\t1\n"),
        (r#"{"count":1,"header":{},"kvs":[{"key":"YQ==","value":"MQ=="}]}"#, 0, "loaded 1 rows", "a\t1\n"),
        (r#"{"count":1,"more":true,"rows":[{"key":"a","value":"1"}]}"#, 2, "incomplete", "a\t1\n"),
        (r#"[{"id":1,"name":"Ana"}]"#, 2, "--key FIELD", ""),
        (",shkv_value,shkv_key\n0,'1,a\n", 0, "no row expires", "a\t1\n"),
        (r#"[{"key":"a","value":"1"},"#, 2, "incomplete", "a\t1\n"),
    ] {
        let (exit_code, messages, loaded) = load(&cluster, data.path(), text);
        assert_eq!((exit_code, &loaded[..]), (Some(code), rows), "{text}: {messages}");
        assert!(messages.contains(message), "{text}: {messages}");
    }

    let client = cluster.client().await;
    let cells: [&[u8]; 9] = [b"=1+1", b"0810", b"'", b" a", b"a,\"b\"\n", b"a\r\n", b"caf\xe9", b"base64:", b"\t"];
    for cell in cells {
        client.put(cell, cell).await.unwrap();
    }
    client.put("empty", "").ttl(Duration::from_secs(3_600)).await.unwrap();
    let before = run(&cluster, &["range"]).stdout;
    let csv = String::from_utf8(run(&cluster, &["range", "--output", "csv"]).stdout).unwrap();
    assert!(csv.contains("\n'=1+1,'=1+1,\n"), "{csv}");
    std::fs::write(data.path().join("rows.csv"), csv).unwrap();
    run_json(&cluster, &["del", "--all"]);
    run_json(&cluster, &["load", data.path().join("rows.csv").to_str().unwrap()]);
    for cell in cells {
        assert_eq!(client.get(cell).await.unwrap().unwrap().value, cell);
    }
    assert_eq!(
        run(&cluster, &["range"]).stdout.split(|byte| *byte == b'\n').count(),
        before.split(|byte| *byte == b'\n').count()
    );
    assert!(client.get("empty").with_expiry().await.unwrap().unwrap().expiry.is_some());
    assert!(run_refused(&cluster, &["get", "a", "--output", "csv"]).contains("range"));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for `shkv lock`")]
async fn lock_excludes_others_and_reports_its_loss() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    let first = client.lock("printer").ttl(Duration::from_secs(60)).await.unwrap();
    assert!(matches!(client.lock("printer").wait(Duration::from_millis(50)).await, Err(Error::Condition { .. })));
    assert_eq!(run(&cluster, &["lock", "printer", "--wait", "0s", "--", "true"]).status.code(), Some(5));
    let first_token = first.fencing_token();
    let (second, released) =
        tokio::join!(client.lock("printer").ttl(Duration::from_secs(6)).into_future(), first.release());
    let second = second.unwrap();
    assert!(released.unwrap() && second.fencing_token() > first_token && !second.is_lost());
    client.delete("lock/printer").await.unwrap();
    second.lost().await;
    let second_token = second.fencing_token();
    assert!(second.is_lost() && !second.release().await.unwrap());

    let output = run(&cluster, &["lock", "printer", "--", "sh", "-c", "echo $SHKV_FENCING_TOKEN; exit 7"]);
    assert_eq!(output.status.code(), Some(7));
    assert!(String::from_utf8_lossy(&output.stdout).trim().parse::<u64>().unwrap() > second_token);
    assert!(client.get("lock/printer").await.unwrap().is_none());
    let loses = format!("{} del lock/printer; exec sleep 600", binary().display());
    let output = run(&cluster, &["lock", "printer", "--ttl", "3s", "--", "sh", "-c", &loses]);
    assert_eq!(output.status.code(), Some(4), "{output:?}");
}

#[cfg(not(target_os = "linux"))]
#[test]
fn lock_command_is_refused_without_linux() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    assert!(run_refused(&cluster, &["lock", "printer", "--", "true"]).contains("needs Linux"));
}

//! Standard output, standard error and exit codes of the commands. They run against the fake cluster of the client's tests.

#[expect(dead_code, reason = "only the client's tests add a follower")]
#[path = "../../../client/tests/fake/mod.rs"]
mod fake;

use crate::binaries::binary;
use fake::Fake;
use serde_json::{Value, json};
use std::io::Write;
use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::Arc;
use tokio::process::Command;

struct TestShell {
    _fake: Arc<Fake>,
    addr: String,
}

impl TestShell {
    async fn new() -> Self {
        let (fake, addr) = Fake::start(4, true).await;
        Self { _fake: fake, addr }
    }

    async fn run(&self, args: &[&str]) -> Output {
        run(&self.addr, args).await
    }

    async fn text(&self, args: &[&str]) -> String {
        let output = self.run(args).await;
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("the output is UTF-8")
    }

    async fn json(&self, args: &[&str]) -> Value {
        let args = [args, &["--output", "json"]].concat();
        serde_json::from_str(&self.text(&args).await).expect("the output is JSON")
    }
}

async fn run(addr: &str, args: &[&str]) -> Output {
    Command::new(binary())
        .args(args)
        .env("SHKV_ADDR", addr)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .expect("the binary runs")
}

fn error_of(output: &Output) -> Value {
    let text = String::from_utf8_lossy(&output.stderr);
    let object: Value = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
    object["error"].clone()
}

#[tokio::test]
async fn single_row_commands_set_exit_codes() {
    let shell = TestShell::new().await;
    assert_eq!(shell.run(&["get", "k"]).await.status.code(), Some(1));
    assert_eq!(shell.text(&["put", "k", "a value"]).await, "version 1\n");
    assert_eq!(shell.text(&["get", "k"]).await, "a value", "only the value must be printed");
    let output = shell.json(&["get", "k"]).await;
    assert_eq!((&output["value"], &output["version"], &output["found"]), (&"a value".into(), &1.into(), &true.into()));
    let token = output["token"].as_str().expect("the output has a token");
    let causal = shell.json(&["get", "k", "--consistency", "causal", "--token", token]).await;
    assert_eq!(causal["consistency"], "causal");
    assert_eq!(shell.text(&["del", "k"]).await, "removed 1\n");
    let missing = shell.run(&["get", "k", "--output", "json"]).await;
    assert_eq!(missing.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&missing.stdout).contains(r#""found":false"#));
}

#[tokio::test]
async fn get_many_keeps_order_and_reports_missing() {
    let shell = TestShell::new().await;
    shell.text(&["put", "a", "1"]).await;
    shell.text(&["put", "b", "2"]).await;
    assert_eq!(shell.text(&["get", "b", "a"]).await, "b\t2\na\t1\n");
    assert_eq!(shell.text(&["get", "a", "b", "--output", "jsonl"]).await.lines().count(), 2);
    let output = shell.run(&["get", "b", "none", "a"]).await;
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(1), &b"b\t2\na\t1\n"[..]));
    let output = shell.run(&["get", "none", "a", "--output", "json"]).await;
    let body: Value = serde_json::from_slice(&output.stdout).expect("the output is JSON");
    assert_eq!((output.status.code(), &body["rows"][0]), (Some(1), &json!({"key": "none", "found": false})));
    assert_eq!((&body["rows"][1]["value"], &body["rows"][1]["found"]), (&json!("1"), &json!(true)));
}

#[tokio::test]
async fn json_values_are_loaded_verbatim() {
    let directory = tempfile::tempdir().expect("a directory is created");
    let rows = directory.path().join("rows");
    let path = rows.to_str().expect("the path is UTF-8");
    std::fs::write(&rows, "{\"key\":\"n\",\"value\":1.50}\n{\"key\":\"o\",\"value\":{\"b\": [1, null]}}\n")
        .expect("the file is writable");
    let shell = TestShell::new().await;
    shell.text(&["load", path]).await;
    assert_eq!(shell.text(&["range"]).await, "n\t1.50\no\t{\"b\": [1, null]}\n");
    std::fs::write(&rows, "{\"key\":\"n\",\"value\":null}\n").expect("the file is writable");
    let output = shell.run(&["load", path, "--output", "json"]).await;
    let text = error_of(&output)["text"].as_str().expect("the error has a text").to_owned();
    assert!(output.status.code() == Some(2) && text.contains("line 1: value is null"), "{text}");
}

#[tokio::test]
async fn usage_errors_use_selected_output_format() {
    let shell = TestShell::new().await;
    let long = "k".repeat(5_000);
    let output = shell.run(&["put", &long, "v", "--output", "json"]).await;
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(error_of(&output)["code"], "key_too_large");
    let output = shell.run(&["get", "k", "--keyspace", "nobody", "--output", "json"]).await;
    assert_eq!((output.status.code(), &error_of(&output)["code"]), (Some(2), &"unknown_keyspace".into()));
    let output = shell.run(&["fly", "--output", "json"]).await;
    assert_eq!((output.status.code(), &error_of(&output)["kind"]), (Some(2), &"usage".into()));
    let addr = shkv_tests::free_addr();
    let output = run(&addr, &["get", "k", "--output", "json"]).await;
    assert_eq!((output.status.code(), &error_of(&output)["kind"]), (Some(3), &"unavailable".into()));
    let output = run(&addr, &["get", "k"]).await;
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("shkv up") && text.contains(&addr), "{text}");
}

fn write_rows(path: &Path, rows: u32) {
    let mut file = std::fs::File::create(path).expect("the file is created");
    for n in 0..rows {
        writeln!(file, r#"{{"key":"row/{n:05}","value":"value {n}","version":1}}"#).expect("the file is writable");
    }
}

#[tokio::test]
async fn range_output_can_be_loaded() {
    let directory = tempfile::tempdir().expect("a directory is created");
    let (rows, copy) = (directory.path().join("rows"), directory.path().join("copy"));
    write_rows(&rows, 5_000);
    let shell = TestShell::new().await;
    let output = shell.json(&["load", rows.to_str().expect("the path is UTF-8")]).await;
    assert_eq!(output["rows"], 5_000);
    assert!(!directory.path().join("rows.shkv-progress").exists(), "a completed load must delete its progress file");
    assert_eq!(shell.text(&["count", "--prefix", "row/"]).await, "5000\n");
    let printed = shell.text(&["range", "--output", "jsonl"]).await;
    assert_eq!(printed.lines().count(), 5_000);
    std::fs::write(&copy, &printed).expect("the file is writable");
    let other = TestShell::new().await;
    assert_eq!(other.json(&["load", copy.to_str().expect("the path is UTF-8")]).await["rows"], 5_000);
    assert_eq!(shell.text(&["range"]).await, other.text(&["range"]).await);
    let last = other.text(&["range", "--reverse", "--limit", "2", "--keys-only"]).await;
    assert_eq!(last, "row/04999\nrow/04998\n");
    let page = other.json(&["range", "--after", "row/00009", "--limit", "1"]).await;
    assert_eq!((&page["rows"][0]["key"], &page["more"]), (&"row/00010".into(), &true.into()));
}

#[tokio::test]
async fn empty_bound_is_no_bound() {
    let shell = TestShell::new().await;
    for key in ["a", "b"] {
        shell.text(&["put", key, "1"]).await;
    }
    assert_eq!(shell.text(&["count", "", ""]).await, "2\n");
    assert_eq!(shell.text(&["range", "b", "", "--keys-only"]).await, "b\n");
    assert_eq!(shell.text(&["range", "--after", "", "--reverse", "--keys-only"]).await, "b\na\n");

    let client = shkv_client::Client::connect([shell.addr.clone()]).await.expect("the server runs");
    assert_eq!(client.count("b".."").await.expect("the rows are counted"), 1);
    let refused = client.delete_range("a".."").await.expect_err("it would delete up to the last row");
    assert_eq!(refused.code(), Some(shkv_client::RefusalCode::Malformed));
}

#[tokio::test]
async fn load_resumes_at_malformed_line() {
    let directory = tempfile::tempdir().expect("a directory is created");
    let rows = directory.path().join("rows");
    let path = rows.to_str().expect("the path is UTF-8");
    std::fs::write(&rows, "a\t1\nb\t2\nbroken\nc\t3\n").expect("the file is writable");
    let shell = TestShell::new().await;
    let output = shell.run(&["load", path, "--output", "json"]).await;
    assert_eq!(output.status.code(), Some(2));
    let text = error_of(&output)["text"].as_str().expect("the error has a text").to_owned();
    assert!(text.contains("line 3") && text.contains("2 rows"), "{text}");
    assert_eq!(shell.text(&["range"]).await, "a\t1\nb\t2\n");
    let output = shell.run(&["load", path, "--resume", "--output", "json"]).await;
    assert!(
        error_of(&output)["text"].as_str().expect("the error has a text").contains("line 3"),
        "the load must resume at line 3"
    );
    std::fs::write(&rows, "a\t1\nb\t9\nbro\ten\nc\t3\n").expect("the file is writable");
    let output = shell.run(&["load", path, "--resume"]).await;
    assert_eq!(output.status.code(), Some(2), "a change in loaded lines must be detected");
    std::fs::write(&rows, "a\t1\nb\t2\nis\tmended\nc\t3\n").expect("the file is writable");
    assert_eq!(shell.json(&["load", path, "--resume"]).await["rows"], 2);
    assert_eq!(shell.text(&["range"]).await, "a\t1\nb\t2\nc\t3\nis\tmended\n");
}

#[tokio::test]
async fn load_works_without_progress_file() {
    let directory = tempfile::tempdir().expect("a directory is created");
    let rows = directory.path().join("rows");
    std::fs::write(&rows, "a\t1\nbroken\n").expect("the file is writable");
    std::fs::create_dir(directory.path().join("rows.shkv-progress.new")).expect("the directory is created"); // blocks the progress file
    let shell = TestShell::new().await;
    let output = shell.run(&["load", rows.to_str().expect("the path is UTF-8")]).await;
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("cannot be resumed") && text.contains("line 2"), "{text}");
    let nowhere = directory.path().join("nowhere/progress");
    let output = shell
        .run(&[
            "load",
            rows.to_str().expect("the path is UTF-8"),
            "--progress",
            nowhere.to_str().expect("the path is UTF-8"),
        ])
        .await;
    assert!(String::from_utf8_lossy(&output.stderr).contains("nowhere/progress"), "the error must name the path");
    let path = rows.to_str().expect("the path is UTF-8");
    let output = shell.run(&["load", path, "--progress", path]).await;
    assert!(String::from_utf8_lossy(&output.stderr).contains("is not a progress file"));
    assert_eq!(std::fs::read(&rows).expect("the input exists"), b"a\t1\nbroken\n", "the input was overwritten");
}

#[tokio::test]
async fn load_reads_pipes_and_gzip() {
    let shell = TestShell::new().await;
    let load = |from: &str| format!("printf 'a\\t1\\r\\nb\\t2\\r\\n' | gzip | '{}' load {from}", binary().display());
    for from in ["-", "/dev/stdin", "<(cat)"] {
        let mut command = Command::new("bash");
        let output = command.args(["-c", &load(from)]).env("SHKV_ADDR", &shell.addr).output().await.expect("bash runs");
        assert!(output.status.success(), "{from}: {}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(shell.text(&["range"]).await, "a\t1\nb\t2\n");
        shell.text(&["del", "a"]).await;
        shell.text(&["del", "b"]).await;
    }
}

#[tokio::test]
async fn input_that_is_not_text_gets_one_refusal() {
    let shell = TestShell::new().await;
    let folder = tempfile::tempdir().expect("a folder is created");
    let path = folder.path().join("rows");
    let rows = "key\tvalue\n".repeat(2_000);
    let utf16: Vec<u8> = rows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let utf32 = |bytes: fn(u32) -> [u8; 4]| "\u{feff}a\t1\n".chars().map(u32::from).flat_map(bytes).collect();
    let inputs: [(&str, Vec<u8>); 10] = [
        ("zlib", b"x\x9cK\xe44\xe4\x02\t\x01\x84\x07\xa6".into()),
        ("bzip2 -1", b"BZh11AY&SY\x1d\x10\x1c\x17\0\0\x01\xc9\0\x000 \0 \0 \0!\x9ah3M\x17<]\xc9\x14\xe1B@t@p\\".into()),
        // Its checksum has a tab, so it starts like a key of text.
        (
            "bzip2 -1, tab",
            b"BZh11AY&SY\t(Te\0\0\x02I\0\x000\x01\0 \0 \0!\x9ah3M\x16g\x8b\xb9\"\x9c(H\x04\x94*2\x80".into(),
        ),
        ("zstd", b"\x28\xb5\x2f\xfd\x04\x58\x21\0\0a\t1\n\x8e\x12\x4c\x77".into()),
        ("PNG", b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR".into()),
        ("tar", [&b"rows.tsv"[..], &[0; 504], rows.as_bytes()].concat()),
        ("zip", [b"PK\x03\x04\x0a\0\0\0rows.tsv", rows.as_bytes()].concat()),
        ("UTF-16 without a mark", utf16),
        ("UTF-32LE", utf32(u32::to_le_bytes)),
        ("UTF-32BE", utf32(u32::to_be_bytes)),
    ];
    for (name, bytes) in inputs {
        std::fs::write(&path, bytes).expect("the file is written");
        for options in [&[][..], &["--key", "1"]] {
            let output = shell.run(&[&["load", path.to_str().expect("the path is UTF-8")], options].concat()).await;
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.code() == Some(2) && error.contains("is not text"), "{name} {options:?}: {error}");
        }
    }
    assert_eq!(shell.text(&["range"]).await, "");
}

#[tokio::test]
async fn exports_with_zero_bytes_load() {
    let shell = TestShell::new().await;
    let folder = tempfile::tempdir().expect("a folder is created");
    let file = folder.path().join("rows");
    let path = file.to_str().expect("the path is UTF-8");
    // As release 0.2.5 prints them.
    std::fs::write(&file, b"user\0b\t2\na\t\0\xff\n").expect("the file is written");
    assert_eq!(shell.json(&["load", path]).await["rows"], 2);
    std::fs::write(&file, b"\0\0\0\x01\t1\n").expect("the file is written");
    assert_eq!(shell.json(&["load", path, "--format", "tsv"]).await["rows"], 1);

    // A load that has begun, as with an earlier release, resumes without the option.
    let loaded = [&b"\0\0\0\x01\t1\n"[..], &b"a\t1\n".repeat(3_000)].concat();
    std::fs::write(&file, [&loaded[..], b"broken\n"].concat()).expect("the file is written");
    assert!(!shell.run(&["load", path, "--format", "tsv"]).await.status.success());
    std::fs::write(&file, [&loaded[..], b"a\t2\n"].concat()).expect("the file is written");
    assert_eq!(shell.json(&["load", path, "--resume"]).await["rows"], 1);

    let export = shell.run(&["range"]).await.stdout;
    assert!(export.ends_with(b"\nuser\0b\t2\n"), "{}", export.escape_ascii());
    std::fs::write(&file, export).expect("the file is written");
    assert_eq!(shell.json(&["load", path]).await["rows"], 3);
}

#[tokio::test]
async fn write_succeeds_if_its_result_cannot_be_printed() {
    let shell = TestShell::new().await;
    let run = |args: &'static [&str]| {
        let mut command = Command::new(binary());
        command.args(args).env("SHKV_ADDR", &shell.addr).stdout(shkv_tests::unwritable()).stderr(Stdio::piped());
        command.spawn().expect("the binary runs").wait_with_output()
    };
    let output = run(&["put", "k", "v"]).await.expect("the binary runs");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success() && text.contains("done: version 1") && text.contains("standard output"), "{text}");
    assert_eq!(
        run(&["get", "k"]).await.expect("the binary runs").status.code(),
        Some(2),
        "a read must fail if its result cannot be printed"
    );
}

#[tokio::test]
async fn last_row_of_a_key_wins() {
    let directory = tempfile::tempdir().expect("a directory is created");
    let rows = directory.path().join("rows");
    let mut text = String::new();
    for n in 0..20_000 {
        text.push_str(&format!("k{}\t{n}\n", n % 7));
        text.push_str(&format!("other{n}\tx\n"));
    }
    std::fs::write(&rows, text).expect("the file is writable");
    let shell = TestShell::new().await;
    shell.text(&["load", rows.to_str().expect("the path is UTF-8")]).await;
    for n in 19_993..20_000 {
        assert_eq!(shell.text(&["get", &format!("k{}", n % 7)]).await, n.to_string());
    }
}

#[tokio::test]
async fn closed_output_pipe_is_no_error() {
    let directory = tempfile::tempdir().expect("a directory is created");
    let rows = directory.path().join("rows");
    write_rows(&rows, 20_000);
    let shell = TestShell::new().await;
    shell.text(&["load", rows.to_str().expect("the path is UTF-8")]).await;
    let mut child = Command::new(binary())
        .args(["range", "--addr", &shell.addr])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    drop(child.stdout.take());
    let output = child.wait_with_output().await.expect("the command exits");
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
}

#[tokio::test]
async fn completions_exist_for_all_shells() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = run("127.0.0.1:1", &["completion", shell]).await;
        assert!(output.status.success() && output.stdout.len() > 1_000, "{shell}");
    }
}

//! The prompt, with commands from a pipe and in a terminal.

use crate::backup::start;
use crate::binaries::binary;
use shkv_tests::{IN_TERMINAL, captured, unwritable, wait_for_blocking};
use std::io::Write;
use std::process::Stdio;

#[tokio::test(flavor = "multi_thread")]
async fn prompt_stops_script_at_first_error() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let run = |lines: &str| {
        let mut command = cluster.command(&["prompt"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    };
    let (code, out, errors) =
        run("keyspace create users\nuse users\nput 'a b' \"x y\"\nget 'a b'\nshkv get 'a b' --output json\n");
    assert_eq!(code, Some(0), "{errors}");
    assert!(out.contains("x y") && out.contains(r#""value":"x y""#), "{out}");
    assert!(cluster.client().await.keyspace("users").await.unwrap().get("a b").await.unwrap().is_some());
    let (code, out, errors) = run("put a 1\nget a\nget b\nget --ttl b\nget a\n# a comment\nput k\nput k v\n");
    assert_eq!((code, out.lines().skip(1).collect()), (Some(2), vec!["1", "", "", "1"]), "one line per result: {out}");
    assert!(errors.contains("no row has the key b") && errors.contains("shkv: line 7: "), "{errors}");
    assert!(cluster.client().await.get("k").await.unwrap().is_none(), "commands after the first error must not run");
    let (code, out, _) = run("\u{feff}put user {\"name\": \"Ana\"}\nget user\nrange | head\n");
    assert_eq!((code, out.lines().last()), (Some(2), Some(r#"{"name": "Ana"}"#)));
    let (code, _, errors) = run("\nuse nope\nput k v\n");
    assert!(code == Some(2) && errors.contains("line 2: keyspace \"nope\" does not exist"), "{errors}");
    let (_, _, errors) = run("put rest -\nput k v\n");
    assert!(errors.contains("the rest of the input is read as the value"), "{errors}");
    // A write that succeeded does not stop a script, even if its result cannot be printed.
    let mut command = cluster.command(&["prompt"]);
    command.stdin(Stdio::piped()).stdout(unwritable()).stderr(captured());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"put first 1\nput second 2\n").unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert!(cluster.client().await.get("second").await.unwrap().is_some());
}

/// Without arguments in a terminal, `shkv` opens the prompt, which completes keys.
#[tokio::test(flavor = "multi_thread")]
async fn prompt_completes_keys_in_terminal() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    cluster.client().await.put("a-long-key", "found").await.unwrap();
    let mut command = std::process::Command::new(IN_TERMINAL[0]);
    command.args(&IN_TERMINAL[1..]).arg(binary()).env("SHKV_ADDR", cluster.addr());
    command.env("TERM", "xterm").env("XDG_STATE_HOME", data.path().join("state"));
    let screen = tempfile::NamedTempFile::new().unwrap();
    let mut child = command.stdin(Stdio::piped()).stdout(screen.reopen().unwrap()).stderr(captured()).spawn().unwrap();
    let mut keys = child.stdin.take().unwrap();
    let shown = || String::from_utf8_lossy(&std::fs::read(&screen).unwrap()).into_owned();
    let until =
        |text: &str| wait_for_blocking(&format!("the screen shows {text}"), shown, |shown| shown.contains(text));
    until("default> ");
    keys.write_all(b"get a-lo\t").unwrap();
    until("get a-long-key");
    keys.write_all(b"\r").unwrap();
    until("found");
    // Several pasted lines, without and with bracketed paste.
    keys.write_all(b"put a 1\rput b '2\r").unwrap();
    until("quotation");
    keys.write_all(b"put b 2\rget a b\r").unwrap();
    until("a\t1\r\nb\t2\r\n");
    keys.write_all(b"\x1b[200~put c 3\rput d '4\r5'\rget c d\r\x1b[201~\r").unwrap();
    until("\"value\":\"4\\n5\"");
    keys.write_all(b"exit\r").unwrap();
    assert!(wait_for_blocking("the prompt ends", || child.try_wait().unwrap(), Option::is_some).unwrap().success());
    let history = std::fs::read_to_string(data.path().join("state/shkv/history")).unwrap();
    assert!(history.contains("get a-long-key"), "{history}");
}

#[test]
fn help_ignores_environment_options() {
    for args in [&[][..], &["keyspace"]] {
        let mut command = std::process::Command::new(binary());
        let output = command.args(args).env("SHKV_ADDR", "127.0.0.1:1").stdin(Stdio::null()).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && text.contains("Options:"), "{args:?}: {text}");
    }
}

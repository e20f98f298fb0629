//! Tests a client that was generated from the OpenAPI description.

use crate::backup::start;
use crate::external_tools::tool;
use shkv_tests::http::Http;
use std::process::Command;

/// A Python program that uses the generated client. The generator chooses the names that it imports.
const PROGRAM: &str = r#"
import sys, time
from shkv_client import Client
from shkv_client.api.shkv import delete_v1_kv_keyspace_key, get_v1_keyspaces, get_v1_kv_keyspace, get_v1_status, post_v1_keyspaces, post_v1_txn
from shkv_client.models import PostV1KeyspacesBody, PostV1TxnBody, PostV1TxnBodyOpsItem, PostV1TxnBodyOpsItemOp

client = Client(base_url=sys.argv[1])
made = post_v1_keyspaces.sync(client=client, body=PostV1KeyspacesBody(name="users", shards=2))
assert made.name == "users" and made.shards == 2, made
assert "users" in [keyspace.name for keyspace in get_v1_keyspaces.sync(client=client).keyspaces]

def put(key, value, **more):
    return PostV1TxnBodyOpsItem(op=PostV1TxnBodyOpsItemOp.PUT, key=key, value=value, **more)

done = post_v1_txn.sync(client=client, body=PostV1TxnBody(keyspace="users", ops=[put("a", "1"), put("b", "2")]))
assert done.removed == 0, done
page = get_v1_kv_keyspace.sync("users", client=client, limit="1")
assert [(row.key, row.value) for row in page.rows] == [("a", "1")] and page.cursor, page
refused = post_v1_txn.sync(client=client, body=PostV1TxnBody(keyspace="users", ops=[put("a", "3", if_absent=True)]))
assert refused.error.code == "condition", refused
assert delete_v1_kv_keyspace_key.sync("users", "a", client=client).removed is True
until = time.monotonic() + 60  # the balancer may not know the leaders of the new shards yet
while get_v1_status.sync(client=client).ready is not True:
    assert time.monotonic() < until
    time.sleep(0.05)
print("done")
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step programs: needs tools"]
async fn generated_client_reads_and_writes() {
    let generator = tool("openapi-python-client");
    let (data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let description = Http::new(cluster.http()).get("/openapi.json").await;
    let (openapi_file, python_dir) = (data.path().join("openapi.json"), data.path().join("python"));
    std::fs::write(&openapi_file, &description.body).unwrap();
    let settings = data.path().join("settings.json");
    std::fs::write(&settings, r#"{"package_name_override":"shkv_client","post_hooks":[]}"#).unwrap();
    let run = |command: &mut Command| {
        let output = tokio::task::block_in_place(|| command.output().unwrap());
        let all = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&all).into_owned();
        assert!(output.status.success(), "{text}");
        text
    };
    let text = run(Command::new(&generator)
        .args(["generate", "--meta", "none", "--fail-on-warning"])
        .arg("--path")
        .arg(&openapi_file)
        .arg("--output-path")
        .arg(python_dir.join("shkv_client"))
        .arg("--config")
        .arg(&settings));
    assert!(!text.contains("WARNING"), "{text}");
    let python = generator.with_file_name("python3");
    let url = format!("http://{}", cluster.http());
    let text = run(Command::new(python).args(["-c", PROGRAM, &url]).env("PYTHONPATH", &python_dir));
    assert!(text.contains("done"), "{text}");
}

//! `shkv cluster reads` with real processes.

use crate::binaries::binary;
use serde_json::{Value, json};
use shkv_tests::{Cluster, Frozen, node_statuses, wait_for};

#[tokio::test]
async fn read_mode_is_in_force_when_all_nodes_confirm_it() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--spawn", "process", "--replace-after", "10m"];
    let cluster = Cluster::start(binary(), folder.path(), &flags);
    let reads = |args: &[&str]| cluster.command(&["cluster", "reads"]).args(args).output().unwrap();
    let shown = |args: &[&str]| {
        let output = reads(&[args, &["--output", "json"]].concat());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    assert_eq!(shown(&[])["mode"], "lease");
    assert_eq!(reads(&["clock"]).status.code(), Some(2));
    assert_eq!(shown(&["quorum"]), json!({"mode": "quorum", "in_force": true, "pending": []}));

    let client = cluster.client().await;
    client.put("key", "value").await.unwrap();
    assert_eq!(cluster.command(&["get", "key"]).output().unwrap().stdout.trim_ascii_end(), b"value");

    // Any node may lead the system shard by now, because leaders move after a start. A read shows that another one does.
    let node = node_statuses(&client).await.remove(0);
    let frozen = Frozen::new(&[node.process]);
    let pending = async || client.read_mode(None).await.map(|status| status.pending).unwrap_or_default();
    wait_for("the node is missed", pending, |names| names.contains(&node.name)).await;
    let unconfirmed = reads(&["lease", "--wait", "1ms"]);
    let text = String::from_utf8_lossy(&unconfirmed.stderr);
    assert_eq!(unconfirmed.status.code(), Some(4), "{text}");
    assert!(text.contains("not confirmed by") && text.contains(&node.name), "{text}");
    drop(frozen);
    assert_eq!(shown(&["lease"])["in_force"], true);
}

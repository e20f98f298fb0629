//! `shkv cluster reads` with real processes.

use crate::binaries::binary;
use serde_json::{Value, json};
use shkv_tests::{Cluster, Frozen, node_statuses};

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

    // The system shard must stay available, so the frozen node is not its leader.
    let nodes = node_statuses(&client).await;
    let follows = |node: &&shkv_client::NodeStatus| node.replicas.iter().all(|it| it.shard.0 != 0 || !it.leads);
    let node = nodes.iter().find(follows).unwrap();
    let frozen = Frozen::new(&[node.process]);
    let unconfirmed = reads(&["lease", "--wait", "1ms"]);
    let text = String::from_utf8_lossy(&unconfirmed.stderr);
    assert_eq!(unconfirmed.status.code(), Some(4), "{text}");
    assert!(text.contains("not confirmed by") && text.contains(&node.name), "{text}");
    drop(frozen);
    assert_eq!(shown(&["lease"])["in_force"], true);
}

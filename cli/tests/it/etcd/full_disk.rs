//! An etcd keyspace whose deleted values, which its events keep, do not fit on the disk.

use super::{Gateway, all_keys, encode, items, number, put_op, revision};
use crate::binaries::binary;
use crate::space::random_bytes;
use serde_json::{Value, json};
use shkv_tests::disk::SmallDisk;
use shkv_tests::{Cluster, wait_for_within};
use std::time::Duration;

/// On disk, such a value takes twice its size.
const VALUE_BYTES: usize = 135_000;
/// Events are deleted up to a minute after their compaction.
const FREED_WITHIN: Duration = Duration::from_secs(180);

/// Nodes that share a full disk. The fields are dropped in order.
struct FullCluster {
    etcd: Gateway,
    cluster: Cluster,
    _disk: SmallDisk,
    _folder: tempfile::TempDir,
}

impl FullCluster {
    /// Stores the key `kept`, and `keys` large values below each prefix.
    fn with(flags: &str, prefixes: &[&str], keys: u64, free_bytes: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("disk");
        let disk = SmallDisk::mount(&data);
        let flags = format!("{flags} --shards 1 --etcd 127.0.0.1:0 --log-segment-bytes 1MiB --log-retain-bytes 1MiB");
        let flags: Vec<&str> = flags.split(' ').collect();
        let mut cluster = Cluster::start(binary(), &data.join("data"), &flags);
        let etcd = Gateway::of(&cluster, 0);
        etcd.put("kept", "value");
        for (prefix, first) in prefixes.iter().zip((0..).step_by(keys as usize)) {
            for key in first..first + keys {
                etcd.put(format!("{prefix}/{key}"), random_bytes(key, VALUE_BYTES));
            }
        }
        cluster.terminate(); // flushes
        disk.fill(free_bytes);
        let mut full = Self { etcd, cluster, _disk: disk, _folder: folder };
        full.restart();
        full
    }

    fn restart(&mut self) {
        self.cluster.restart();
        self.etcd = Gateway::of(&self.cluster, 0);
        self.etcd.wait_until_available();
    }

    fn delete(&self, prefix: &str) -> Value {
        let range = json!({"key": encode(format!("{prefix}/")), "range_end": encode(format!("{prefix}0"))});
        self.etcd.call("kv/deleterange", &range)
    }

    fn try_put(&self) -> Value {
        self.etcd.try_call("kv/put", &put_op("new", "value")["request_put"])
    }

    async fn wait_until_puts_pass(&self) {
        let put = async || self.try_put();
        wait_for_within(FREED_WITHIN, "puts are accepted", put, |response| response.get("error").is_none()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn history_that_fits_into_memory_stays_until_a_compaction() {
    let mut full = FullCluster::with("--nodes 1 --replicas 1 --disk-reserve-bytes 32MiB", &["a"], 200, 24 << 20);
    let deleted = full.delete("a");
    assert_eq!(number(&deleted["deleted"]), 200);

    // A new leader must commit an entry before it serves reads.
    full.cluster.terminate();
    full.restart();
    assert_eq!(full.etcd.all().len(), 1);
    let before = all_keys(json!({"revision": revision(&deleted) - 1, "keys_only": true}));
    assert_eq!(items(&full.etcd.call("kv/range", &before)["kvs"]).len(), 201);
    assert!(full.try_put().to_string().contains("database space exceeded"));
    let status = async || String::from_utf8(full.cluster.command(&["status"]).output().unwrap().stdout).unwrap();
    let remedy = "delete rows and run `etcdctl compact REVISION` (which frees their space within a minute)";
    let unwrapped = |text: &str| Vec::from_iter(text.split_whitespace()).join(" ");
    wait_for_within(FREED_WITHIN, "status names the remedy", status, |text| unwrapped(text).contains(remedy)).await;
    full.etcd.call("kv/compaction", &json!({"revision": revision(&deleted)}));
    full.wait_until_puts_pass().await;
    assert_eq!(full.etcd.all().len(), 2);
}

/// The values of each delete exceed the memtables.
async fn check_that_history_gives_way(mut full: FullCluster, keys: i64) {
    assert!(full.try_put().to_string().contains("database space exceeded"));
    let first = full.delete("a");
    assert_eq!(number(&first["deleted"]), keys);
    assert_eq!(number(&full.delete("b")["deleted"]), keys);
    assert_eq!(number(&full.etcd.call("kv/deleterange", &json!({"key": encode("kept")}))["deleted"]), 1);
    full.wait_until_puts_pass().await;
    let refusal = full.etcd.error("kv/range", &all_keys(json!({"revision": revision(&first) - 1})));
    assert!(refusal.contains("compacted"), "{refusal}");
    full.cluster.terminate();
    full.restart();
    assert_eq!(full.etcd.all().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn history_gives_way_to_deletes() {
    let flags = "--nodes 1 --replicas 1 --table-bytes 8MiB --disk-reserve-bytes 32MiB";
    check_that_history_gives_way(FullCluster::with(flags, &["a", "b"], 200, 24 << 20), 200).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn history_gives_way_before_it_takes_the_space_of_later_flushes() {
    let flags = "--nodes 1 --replicas 1 --table-bytes 8MiB --disk-reserve-bytes 32MiB";
    check_that_history_gives_way(FullCluster::with(flags, &["a", "b"], 80, 24 << 20), 80).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn history_gives_way_at_all_replicas() {
    let flags = "--nodes 3 --table-bytes 4MiB --disk-reserve-bytes 24MiB";
    check_that_history_gives_way(FullCluster::with(flags, &["a", "b"], 70, 16 << 20), 70).await;
}

//! A scenario: etcd clients delete values on full disks that have no space for their events, while processes fail.

use super::gateway::{all_keys, call, decode, encode, items, number};
use super::{PORT, balancer_addrs, inject_fault};
use crate::sim::cluster::DISK_BYTES;
use crate::sim::directed::{NODES, Scenario, run_directed};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use rand::RngExt;
use rand::distr::{Alphanumeric, SampleString};
use serde_json::{Value, json};
use shkv_net::platform;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// One call deletes the keys of each of these prefixes.
const DELETED: [&str; 2] = ["a", "b"];
const KEYS_PER_PREFIX: usize = 48;
/// On disk, these values are rounded up to 32 KiB.
const VALUE_BYTES: Range<usize> = 17 << 10..24 << 10;
/// The key that is never deleted, and its lease.
const KEPT: &str = "kept";
const LEASE: i64 = 7;
const LEASE_TTL_S: i64 = 20;
const PAUSE: Duration = Duration::from_millis(500);
/// Time within which puts must be accepted again. Without urgent ticks, events are trimmed after up to a minute.
const FREED_WITHIN: Duration = Duration::from_secs(20);

/// The deletes must free space without a compaction by a client, and change nothing else.
pub const ETCD_FULL_DISK: Scenario = Scenario {
    name: "etcd-full-disk",
    run: |seed, bug| {
        let configure = |run: &mut Run| {
            run.cluster.shards = 1;
            run.cluster.etcd_port = Some(PORT);
        };
        run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, delete_on_full_disks)
    },
};

fn delete_on_full_disks(run: &mut Run) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    let client = Arc::new(EtcdClient { addrs: balancer_addrs(run) });
    let filling = run.start_task(client.clone().fill());
    let Some(revision) = run.finish_task("writing the values", &filling) else { return };
    run.start_task(client.clone().renew_lease());
    run.run_for(2_000); // for the flushes

    let reserve_bytes = run.cluster.tuning.disk_reserve_bytes;
    let free_bytes = run.sim.rng.random_range(reserve_bytes * 3 / 4..reserve_bytes);
    for disk in NODES.map(|at| &run.cluster.nodes[at].disk) {
        disk.set_capacity(disk.used_bytes() + free_bytes);
    }
    run.run_for(2_000); // the nodes notice it

    let deleting = run.start_task(client.delete_and_check(revision));
    for _ in 0..2 {
        let pause_ms = run.sim.rng.random_range(0..800);
        run.run_for(pause_ms);
        inject_fault(run);
    }
    run.run_until(FREED_WITHIN.as_millis() as u64, |_| deleting.lock().is_some());
    if let Some(Err(violation)) = run.finish_task("the deletes", &deleting) {
        run.violations.push(format!("etcd: {violation}"));
    }
    NODES.for_each(|at| run.cluster.nodes[at].disk.set_capacity(DISK_BYTES));
}

struct EtcdClient {
    addrs: [String; 2],
}

impl EtcdClient {
    /// Repeats a call at random balancers until it is answered.
    async fn call(&self, path: &str, request: &Value) -> Value {
        loop {
            let addr = &self.addrs[platform::rng().random_range(0..2)];
            match call(addr, path, request).await {
                Some(response) => return response,
                None => sleep(PAUSE).await,
            }
        }
    }

    async fn put(&self, key: &str, value: &str, lease: i64) -> Value {
        self.call("kv/put", &json!({ "key": encode(key), "value": encode(value), "lease": lease })).await
    }

    /// Writes all keys, and returns the last revision.
    async fn fill(self: Arc<Self>) -> i64 {
        self.call("lease/grant", &json!({ "ID": LEASE, "TTL": LEASE_TTL_S })).await;
        for prefix in DELETED {
            for key in 0..KEYS_PER_PREFIX {
                let bytes = platform::rng().random_range(VALUE_BYTES);
                let value = Alphanumeric.sample_string(&mut platform::rng(), bytes);
                self.put(&format!("{prefix}/{key}"), &value, 0).await;
            }
            self.call("lease/keepalive", &json!({ "ID": LEASE })).await;
        }
        number(&self.put(KEPT, KEPT, LEASE).await["header"]["revision"])
    }

    async fn renew_lease(self: Arc<Self>) {
        loop {
            self.call("lease/keepalive", &json!({ "ID": LEASE })).await;
            sleep(4 * PAUSE).await;
        }
    }

    async fn delete_and_check(self: Arc<Self>, revision: i64) -> Result<(), String> {
        for prefix in DELETED {
            let range = json!({ "key": encode(&format!("{prefix}/")), "range_end": encode(&format!("{prefix}0")) });
            let response = self.call("kv/deleterange", &range).await;
            if response.get("header").is_none() {
                return Err(format!("a delete is refused: {response}"));
            }
        }

        let deadline = Instant::now() + FREED_WITHIN;
        while self.put("new", "new", 0).await.get("header").is_none() {
            if Instant::now() > deadline {
                return Err(format!("puts are still refused {FREED_WITHIN:?} after the deletes"));
            }
            sleep(PAUSE).await;
        }

        let left = self.call("kv/range", &all_keys(json!({}))).await;
        let left: Vec<_> = items(&left["kvs"]).iter().map(|row| [decode(&row["key"]), decode(&row["value"])]).collect();
        if left != [[KEPT; 2], ["new"; 2]] {
            return Err(format!("the deletes have left {:.200}", format!("{left:?}")));
        }
        // The history is whole, or its loss is reported.
        let old = self.call("kv/range", &all_keys(json!({ "revision": revision, "keys_only": true }))).await;
        if items(&old["kvs"]).len() != DELETED.len() * KEYS_PER_PREFIX + 1 && !old.to_string().contains("compacted") {
            return Err(format!("the history has {:.200} before the deletes", old.to_string()));
        }
        Ok(())
    }
}

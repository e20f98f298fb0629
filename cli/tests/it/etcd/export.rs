//! `migrate to` a real etcd.

use super::*;
use crate::migrate::shkv;

#[test]
#[ignore = "step etcd: needs tools (etcd)"]
fn export_copies_keys_and_leases() {
    let (data, cluster, own) = start(&["--nodes", "1"]);
    let (_etcd, peer) = start_peer(data.path());
    own.call("kv/txn", &json!({"success": Vec::from_iter((0..100).map(|key| put_op([0, key], [key])))}));
    own.call("lease/grant", &json!({"ID": 7, "TTL": 900}));
    own.call("kv/put", &json!({"key": encode("leader"), "value": encode("a"), "lease": 7}));
    let documented = crate::pages::blocks("docs/use/migrate.md", "shkv migrate to etcd").remove(0);
    let to = |addr: &str| documented.trim().replace("shkv ", "").replace("new:2379", addr);
    let contents =
        |etcd: &Gateway| Vec::from_iter(etcd.all().iter().map(|kv| ["key", "value", "lease"].map(|it| kv[it].clone())));
    assert!(shkv(&cluster, &to(&peer.addr), 0).contains("101 keys and 1 leases; revisions start again"));
    peer.put("stale", "1");
    assert!(shkv(&cluster, &to(&peer.addr), 2).contains("not empty"));
    assert!(shkv(&cluster, &(to(&own.addr) + " --replace"), 2).contains("itself"));
    shkv(&cluster, &(to(&peer.addr) + " --replace"), 0);
    assert_eq!(contents(&peer), contents(&own));
    assert_eq!(number(&peer.call("lease/timetolive", &json!({"ID": 7}))["grantedTTL"]), 900);
}

//! etcd keyspaces among the other features: tenants, other interfaces, quotas, backups and imports.

use super::*;
use crate::redis::{Redis, execute};

fn shkv(cluster: &Cluster, args: &[&str]) -> String {
    stdout_of(&mut cluster.command(args))
}

/// Writes keys that were changed, deleted and leased, and returns the revision.
fn write_sample(etcd: &Gateway) -> i64 {
    etcd.call("lease/grant", &json!({ "ID": 7, "TTL": 600 }));
    etcd.call("kv/put", &json!({ "key": encode("leased"), "value": encode("1"), "lease": 7 }));
    let puts: Vec<_> = (0..100_u8).map(|number| put_op([0xff, number], [number, 0])).collect();
    etcd.call("kv/txn", &json!({ "success": puts }));
    etcd.put("gone", "1");
    etcd.call("kv/deleterange", &json!({ "key": encode("gone") }));
    etcd.put("changed", "1");
    etcd.put("changed", "2")
}

/// Checks that `copy` has the keys and the lease of `source`, which was at `copied_at`, and continues above it.
fn assert_is_copy(copy: &Gateway, source: &Gateway, copied_at: i64) {
    assert_eq!(copy.all(), source.all());
    let cancelled = copy.watch(&all_keys(json!({ "start_revision": copied_at + 1 }))).nth(1).unwrap();
    let compacted = number(&cancelled["compact_revision"]);
    assert!(compacted > copied_at, "a watcher must list again: {cancelled}");

    let mut watch = copy.watch(&all_keys(json!({ "start_revision": compacted + 1, "prev_kv": true })));
    assert_eq!(copy.put("changed", "3"), compacted + 1);
    let event = &watch.nth(1).unwrap()["events"][0];
    assert_eq!((number(&event["kv"]["version"]), decode(&event["prev_kv"]["value"])), (3, "2".into()));
    assert_eq!(number(&copy.call("lease/timetolive", &json!({ "ID": 7 }))["grantedTTL"]), 600);
    copy.call("lease/revoke", &json!({ "ID": 7 }));
    let event = &watch.next().unwrap()["events"][0];
    assert_eq!((decode(&event["kv"]["key"]), &event["type"]), ("leased".into(), &json!("DELETE")));
}

#[test]
fn each_keyspace_is_a_separate_etcd() {
    let (_data, cluster, etcd) = start(&["--etcd", "127.0.0.1:0=other", "--etcd", "127.0.0.1:0=default"]);
    let other = Gateway::of(&cluster, 1);
    etcd.call("lease/grant", &json!({ "ID": 7, "TTL": 600 }));
    assert_eq!([etcd.put("key", "1"), etcd.put("key", "2"), other.put("key", "other")], [2, 3, 2]);
    assert_eq!(other.error("lease/revoke", &json!({ "ID": 7 })), "etcdserver: requested lease not found");

    // Other interfaces read the keys, and nothing else. They cannot change them.
    assert_eq!(shkv(&cluster, &["range", "--keyspace", "etcd"]), "key\t2\n");
    assert_eq!(shkv(&cluster, &["count", "--keyspace", "other"]).trim(), "1");
    for write in [&["put", "key", "3"][..], &["del", "key"], &["del", "--prefix", "k"]] {
        let error = stderr_of(cluster.command(write).args(["--keyspace", "etcd"]));
        assert!(error.contains("only etcd clients can write") && !error.contains("to continue"), "{error}");
    }
    let list = || shkv(&cluster, &["keyspace", "list", "--output", "json"]);
    wait_for_blocking("both are listed as etcd keyspaces", list, |list| list.matches(r#""etcd":true"#).count() == 2);
    let error = stderr_of(&mut cluster.command(&["keyspace", "reshard", "etcd", "--shards", "2"]));
    assert!(error.contains("is an etcd keyspace"), "{error}");

    shkv(&cluster, &["put", "native", "row"]);
    assert!(Gateway::of(&cluster, 2).error("kv/range", &all_keys(json!({}))).contains("the keyspace has rows"));

    // A keyspace that is dropped and used again does not repeat a revision.
    let mut watch = etcd.watch(&all_keys(json!({}))).skip(1);
    shkv(&cluster, &["keyspace", "drop", "etcd", "--yes"]);
    assert_eq!(watch.next().unwrap()["error"]["grpc_code"], UNAVAILABLE);
    assert!(etcd.all().is_empty() && etcd.put("key", "new") > 3);
}

#[test]
fn quota_refuses_puts_until_rows_are_deleted() {
    let (_data, cluster, etcd) = start(&[]);
    let value = "v".repeat(100_000);
    etcd.put("first", "");
    for name in ["etcd", "default"] {
        shkv(&cluster, &["keyspace", "quota", name, "1MiB"]);
    }
    // The old revisions of these keys fill the quota.
    let mut etcd_keys = (0..3).cycle();
    let mut put = || etcd.try_call("kv/put", &put_op(etcd_keys.next().unwrap().to_string(), &value)["request_put"]);
    (0..11).for_each(|_| drop(put()));
    let refused = wait_for_blocking("the quota is reached", &mut put, |response| response.get("error").is_some());
    assert_eq!(refused["error"], "etcdserver: mvcc: database space exceeded");
    let status = || String::from_utf8(cluster.command(&["status"]).output().unwrap().stdout).unwrap();
    wait_for_blocking("status shows it", status, |status| status.contains("keyspace etcd has reached its quota"));
    let alarms = || etcd.call("maintenance/alarm", &json!({}))["alarms"].clone();
    let member = &etcd.call("maintenance/status", &json!({}))["header"]["member_id"];
    assert_eq!(alarms(), json!([{ "memberID": member, "alarm": "NOSPACE" }]));
    assert!(etcd.call("maintenance/status", &json!({}))["errors"].to_string().contains("NOSPACE"));
    assert_eq!(etcd.error("lease/grant", &json!({ "TTL": 60 })), "etcdserver: mvcc: database space exceeded");
    etcd.put("compact_rev_key", "1"); // Kubernetes writes it before each compaction
    // No other put can follow, so the compaction must free the values that this last revision has deleted.
    let deleted_at = revision(&etcd.call("kv/deleterange", &all_keys(json!({}))));
    etcd.call("kv/compaction", &json!({ "revision": deleted_at }));

    let mut keys = 0..;
    let mut put_row = || cluster.command(&["put", &keys.next().unwrap().to_string(), &value]).output().unwrap();
    let refused = wait_for_blocking("the other quota is reached", &mut put_row, |output| !output.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("quota of 1048576 bytes"), "{refused:?}");
    shkv(&cluster, &["del", "--all"]);
    wait_for_blocking("the space is free", put_row, |output| output.status.success());

    wait_for_blocking("the compaction has freed the space", put, |response| response.get("error").is_none());
    wait_for_blocking("the alarm has ended", alarms, Value::is_null);
    let first = etcd.watch(&all_keys(json!({ "start_revision": deleted_at }))).nth(1).unwrap();
    assert_eq!(first["events"][0]["type"], "DELETE");
    shkv(&cluster, &["keyspace", "quota", "etcd", "off"]);
    assert_eq!(shkv(&cluster, &["keyspace", "list"]).matches("of 1.0 MiB").count(), 1);
}

#[test]
fn restore_keeps_keys_and_makes_watchers_list_again() {
    let (data, cluster, etcd) = start(&["--etcd", "127.0.0.1:0=copy"]);
    let backed_up_at = write_sample(&etcd);
    shkv(&cluster, &["keyspace", "quota", "etcd", "1GiB"]);
    shkv(&cluster, &["keyspace", "history", "etcd", "10m", "--yes"]);
    let folder = data.path().join("backup").display().to_string();
    shkv(&cluster, &["backup", &folder]);
    let restore = |name| cluster.command(&["restore", &folder, "--only", "etcd", "--into", name]);
    shkv(&cluster, &["keyspace", "create", "sharded", "--shards", "2"]);
    assert!(stderr_of(&mut restore("sharded")).contains("an etcd keyspace has one"));

    let copy = Gateway::of(&cluster, 1);
    assert!(copy.all().is_empty(), "a keyspace that was only read can be restored");
    stdout_of(&mut restore("copy"));
    assert_is_copy(&copy, &etcd, backed_up_at);
    let has_settings = |list: &String| ["of 1.0 GiB", " 10m "].iter().all(|setting| list.matches(setting).count() == 2);
    wait_for_blocking("the copy has the same settings", || shkv(&cluster, &["keyspace", "list"]), has_settings);

    // The cluster with the first copy is lost, too.
    let seen = copy.put("lost", "");
    let (_other_data, other, second_copy) = start(&[]);
    shkv(&other, &["restore", &folder, "--only", "etcd"]);
    assert!(revision(&second_copy.call("kv/range", &all_keys(json!({})))) > seen + 1, "a watcher must list again");
}

#[test]
fn etcd_keyspace_is_not_swapped() {
    let (_data, cluster, _) = start(&["--etcd", "127.0.0.1:0=db2", "--redis", "127.0.0.1:0"]);
    let (db2, mut redis) = (Gateway::of(&cluster, 1), Redis::connect(&cluster));
    let written_at = db2.put("name", "etcd");
    redis.check_replies("SELECT 3 => OK\nSET name redis => OK");
    for line in ["SWAPDB 2 3", "SWAPDB 3 2"] {
        let reply = execute(&mut redis, line);
        assert!(reply.starts_with("ERR ") && reply.contains("it keeps its name"), "{reply}");
    }
    assert_eq!(execute(&mut redis, "GET name"), r#""redis""#);
    let mut watch = db2.watch(&all_keys(json!({ "start_revision": written_at })));
    assert_eq!(decode(&watch.nth(1).unwrap()["events"][0]["kv"]["value"]), "etcd");
    assert_eq!(db2.put("name", "next"), written_at + 1);

    // Once a heartbeat has reported the etcd keyspace, a refusal disturbs no client.
    let list = || shkv(&cluster, &["keyspace", "list", "--output", "json"]);
    wait_for_blocking("the list shows it", list, |list| list.contains(r#""etcd":true"#));
    let mut watch = db2.watch(&all_keys(json!({})));
    assert_eq!(watch.next().unwrap()["created"], true);
    redis.check_replies("WATCH name => OK");
    assert!(execute(&mut redis, "SWAPDB 2 3").starts_with("ERR db2 is an etcd keyspace"));
    redis.check_replies("MULTI => OK\nSET name mine => QUEUED\nEXEC => [OK]");
    db2.put("name", "last");
    assert_eq!(decode(&watch.next().unwrap()["events"][0]["kv"]["value"]), "last");
}

#[test]
fn commands_for_other_keyspaces_say_what_they_did() {
    let (_data, cluster, _) = start(&["--etcd", "127.0.0.1:0=db2", "--redis", "127.0.0.1:0"]);
    Gateway::of(&cluster, 1).put("name", "etcd");
    let mut redis = Redis::connect(&cluster);
    redis.check_replies("SELECT 2 => OK");
    let reply = execute(&mut redis, "MOVE name 3");
    assert!(reply.starts_with("ERR MOVE is not supported"), "{reply}");
    assert_eq!(execute(&mut redis, "GET name"), r#""etcd""#);
    redis.check_replies("SELECT 3 => OK\nEXISTS name => 0\nSET name redis => OK\nSELECT 0 => OK\nSET name redis => OK");
    assert!(shkv(&cluster, &["keyspace", "history", "db2", "off"]).contains("keeps its revisions for an hour"));
    assert!(shkv(&cluster, &["keyspace", "history", "db3", "off"]).contains("keeps no history"));
    let reply = execute(&mut redis, "FLUSHALL");
    assert!(reply.starts_with("UNKNOWN ") && reply.contains("only the databases before db2 were emptied"), "{reply}");
}

#[test]
fn restore_names_revisions_and_leases_with_other_reasons() {
    let (data, cluster, etcd) = start(&["--etcd", "127.0.0.1:0=leased", "--etcd", "127.0.0.1:0=unused"]);
    etcd.put("gone", "1");
    etcd.call("kv/deleterange", &all_keys(json!({})));
    Gateway::of(&cluster, 1).call("lease/grant", &json!({ "TTL": 600 }));
    assert!(Gateway::of(&cluster, 2).all().is_empty());
    shkv(&cluster, &["put", "row", "1"]);
    let backup = format!("{}/backup", data.path().display());
    shkv(&cluster, &["backup", &backup]);
    let error = stderr_of(&mut cluster.command(&["restore", &backup]));
    for reason in ["3 reasons", "\"default\" has rows", "\"etcd\", and it has old", "\"leased\", and it has old"] {
        assert!(error.contains(reason), "{error}");
    }
    shkv(&cluster, &["restore", &backup, "--only", "unused"]);
}

/// Imports the sample from `source` into the keyspace of `copy`.
fn check_import(cluster: &Cluster, source: &Gateway, copy: &Gateway) {
    let copied_at = write_sample(source);
    let import = || cluster.command(&["import", &format!("etcd://{}", source.addr), "--keyspace", "copy"]);
    let report = stdout_of(&mut import());
    assert!(report.starts_with(&format!("copied 102 keys and 1 leases at revision {copied_at} ")), "{report}");
    assert_is_copy(copy, source, copied_at);
    assert!(stderr_of(&mut import()).contains("has rows; name another, or drop it"));
    copy.call("kv/deleterange", &all_keys(json!({})));
    assert!(stderr_of(&mut import()).contains("has old revisions or leases; drop it first"));
    let error = stderr_of(&mut cluster.command(&["import", &format!("http://root:secret@{}", source.addr)]));
    assert!(error.contains("etcd://HOST") && !error.contains("secret"), "{error}");
}

#[test]
fn import_copies_another_etcd_keyspace() {
    let (_data, cluster, etcd) = start(&["--etcd", "127.0.0.1:0=copy"]);
    check_import(&cluster, &etcd, &Gateway::of(&cluster, 1));
}

#[test]
#[ignore = "step etcd: needs tools (etcd)"]
fn import_copies_a_running_etcd() {
    let (data, cluster, _) = start(&["--etcd", "127.0.0.1:0=copy"]);
    let (_peer, source) = start_peer(data.path());
    check_import(&cluster, &source, &Gateway::of(&cluster, 1));
}

//! Calls that span several pages, revisions or processes, and the limits of calls.

use super::*;
use shkv_proto::etcd::KEY_BYTES_MAX;

#[test]
fn pages_of_a_list_have_one_revision_and_the_count() {
    let (_data, _cluster, etcd) = start(&[]);
    // Three megabytes, so that the shard returns several pages.
    let value = "v".repeat(10_000);
    let puts: Vec<_> = (0..300).map(|number| put_op(format!("k{number:03}"), &value)).collect();
    let listed_at = revision(&etcd.call("kv/txn", &json!({ "success": puts })));
    let deleted =
        etcd.call("kv/deleterange", &json!({ "key": encode("k100"), "range_end": encode("k250"), "prev_kv": true }));
    assert_eq!((number(&deleted["deleted"]), items(&deleted["prev_kvs"]).len()), (150, 150));
    let newest = etcd.put("k299", "changed");

    let mut request = all_keys(json!({ "revision": listed_at, "limit": 130 }));
    for (first, count) in [(0, 130), (130, 130), (260, 40)] {
        let page = etcd.call("kv/range", &request);
        let keys: Vec<_> = items(&page["kvs"]).iter().map(|kv| decode(&kv["key"])).collect();
        assert_eq!(keys, (first..first + count).map(|number| format!("k{number:03}")).collect::<Vec<_>>());
        assert!(items(&page["kvs"]).iter().all(|kv| decode(&kv["value"]) == value));
        assert_eq!(
            (number(&page["count"]), page["more"] == true, revision(&page)),
            (300 - first, count == 130, newest)
        );
        request["key"] = encode(format!("{}\0", keys.last().unwrap())).into();
    }
    let last = etcd.call("kv/range", &all_keys(json!({ "limit": 1, "sort_order": "DESCEND", "sort_target": "MOD" })));
    assert_eq!((decode(&last["kvs"][0]["value"]), number(&last["count"])), ("changed".into(), 150));

    // A revision that is larger than a page is one response, unless the watcher accepts fragments.
    let sizes = |fragment: bool| {
        let mut sizes = vec![];
        for response in etcd.watch(&all_keys(json!({ "start_revision": listed_at, "fragment": fragment }))).skip(1) {
            let is_listed = |event: &&Value| number(&event["kv"]["mod_revision"]) == listed_at;
            sizes.push(items(&response["events"]).iter().filter(is_listed).count());
            if response["fragment"] != true {
                break;
            }
        }
        sizes
    };
    assert_eq!(sizes(false), [300]);
    let fragments = sizes(true);
    assert!(fragments.len() >= 3 && fragments.iter().sum::<usize>() == 300, "{fragments:?}");
}

#[test]
fn watchers_of_a_stream_catch_up_during_writes() {
    const WATCHERS: i64 = 300;
    let (_data, _cluster, etcd) = start(&[]);
    let key = |id: i64| format!("tenant/{id}/");
    let put_all = || {
        let puts: Vec<_> = (1..=WATCHERS).map(|id| put_op(key(id), "v".repeat(1_000))).collect();
        revision(&etcd.call("kv/txn", &json!({ "success": puts })))
    };
    let mut revisions: Vec<i64> = (0..8).map(|_| put_all()).collect();
    etcd.call("kv/compaction", &json!({ "revision": revisions[1] }));
    // The first revision is compacted, and the last start revisions are in the future.
    let first = revisions[0];
    let start = |id: i64| first + id % 12;
    let create = |id: i64| {
        let range_end = if id % 5 == 0 { format!("tenant/{id}0") } else { String::new() };
        let request = json!({ "watch_id": id, "key": encode(key(id)), "range_end": encode(range_end), "start_revision": start(id) });
        json!({ "create_request": request }).to_string()
    };
    let mut lines = etcd.send("watch", &(1..=WATCHERS).map(create).collect::<String>()).lines();
    revisions.extend((0..8).map(|_| put_all()));

    let mut received = vec![vec![]; WATCHERS as usize + 1];
    let mut complete = 0;
    while complete < WATCHERS {
        let response = serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap()["result"].take();
        let id = number(&response["watch_id"]);
        let events = items(&response["events"]);
        assert!(events.iter().all(|event| decode(&event["kv"]["key"]) == key(id)));
        let received = &mut received[id as usize];
        received.extend(events.iter().map(|event| number(&event["kv"]["mod_revision"])));
        if response["canceled"] == true {
            assert_eq!((start(id), number(&response["compact_revision"]), received.len()), (first, first + 1, 0));
            complete += 1;
        } else if received.last() == revisions.last() {
            assert_eq!(received[..], revisions[(start(id) - first) as usize..], "watcher {id}");
            assert_ne!(start(id), first);
            complete += 1;
        }
    }
}

#[test]
fn watcher_that_does_not_read_loses_no_event() {
    let (_data, _cluster, etcd) = start(&[]);
    let mut watch = etcd.watch(&all_keys(json!({})));
    let first = revision(&watch.next().unwrap()) + 1;
    // More than the sockets and the balancer's queue of batches hold.
    let value = "v".repeat(100_000);
    let last = (0..150).map(|_| etcd.put("key", &value)).max().unwrap();
    let events = watch.flat_map(|response| items(&response["events"]).to_vec());
    assert!(events.map(|event| number(&event["kv"]["mod_revision"])).take(150).eq(first..=last));
}

#[test]
fn revisions_leases_and_compaction_survive_a_crash() {
    let (_data, mut cluster, etcd) = start(&[]);
    etcd.call("lease/grant", &json!({ "ID": 7, "TTL": 600 }));
    etcd.call("kv/put", &json!({ "key": encode("leased"), "lease": 7 }));
    etcd.put("gone", "1");
    let deleted_at = revision(&etcd.call("kv/deleterange", &json!({ "key": encode("gone") })));
    etcd.call("kv/compaction", &json!({ "revision": deleted_at }));
    let before = etcd.all();
    cluster.kill_all(&[]);
    cluster.restart();

    let etcd = Gateway::of(&cluster, 0);
    etcd.wait_until_available();
    assert_eq!(etcd.all(), before);
    assert_eq!(etcd.put("next", ""), deleted_at + 1);
    assert!(etcd.error("kv/range", &all_keys(json!({ "revision": deleted_at - 1 }))).ends_with("has been compacted"));
    let watched =
        |start: i64| etcd.watch(&all_keys(json!({ "start_revision": start, "prev_kv": true }))).nth(1).unwrap();
    let deletion = &watched(deleted_at)["events"][0];
    assert_eq!((&deletion["type"], deletion.get("prev_kv")), (&json!("DELETE"), None));
    assert_eq!(number(&watched(deleted_at - 1)["compact_revision"]), deleted_at);
    assert_eq!(etcd.watch(&all_keys(json!({ "start_revision": -1 }))).next().unwrap()["canceled"], true);
    assert_eq!(etcd.call("lease/timetolive", &json!({ "ID": 7, "keys": true }))["keys"], json!([encode("leased")]));
}

#[test]
fn requests_beyond_the_limits_are_refused() {
    let (_data, _cluster, etcd) = start(&[]);
    let put_error = |key: &[u8], value_bytes| etcd.error("kv/put", &put_op(key, vec![0; value_bytes])["request_put"]);
    let longest = vec![b'k'; KEY_BYTES_MAX];
    let longer = [&longest[..], b"kk"].concat();
    etcd.put(&longest, vec![0; 5 << 20]);
    assert_eq!(put_error(&longer[1..], 0), "etcdserver: request is too large");
    assert_eq!(put_error(b"k", 6 << 20), "etcdserver: request is too large");
    assert!(put_error(b"\xff\xffshkviM", 0).contains("reserved"));
    // Longer keys can be read, and can be the bounds of a range.
    let count = |key: &[u8], end: &[u8]| {
        number(
            &etcd.call("kv/range", &json!({ "key": encode(key), "range_end": encode(end), "count_only": true }))["count"],
        )
    };
    assert_eq!([count(&longer, b""), count(b"a", &longer), count(&longer, b"\0")], [0, 1, 0]);

    let puts =
        |count| json!({ "success": (0..count).map(|number: i32| put_op(number.to_string(), "")).collect::<Vec<_>>() });
    etcd.call("kv/txn", &puts(1_024));
    assert_eq!(etcd.error("kv/txn", &puts(1_025)), "etcdserver: too many operations in txn request");
    assert!(etcd.error("auth/user/add", &json!({})).contains("not implemented"));
    assert!(etcd.error("kv/put", &json!({ "key": "not base64" })).contains("key: expected a string in base64"));
    assert!(
        etcd.with_header("origin", "http://localhost").error("kv/put", &json!({ "key": "YQ==" })).contains("web pages")
    );
}

#[test]
fn probes_answer_the_methods_of_load_balancers() {
    let (_data, _cluster, etcd) = start(&[]);
    etcd.wait_until_available();
    for line in ["OPTIONS /health", "HEAD /health", "GET /readyz/linearizable_read", "GET /livez/", "HEAD /metrics"] {
        let request = || {
            let mut stream = TcpStream::connect(&etcd.addr).unwrap();
            stream.write_all(format!("{line} HTTP/1.0\r\nhost: localhost\r\n\r\n").as_bytes()).unwrap();
            std::io::read_to_string(stream).unwrap()
        };
        wait_for_blocking(line, request, |response| response.starts_with("HTTP/1.0 200"));
    }
}

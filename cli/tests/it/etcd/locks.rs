//! The services for locks and elections.

use super::closed::ClosedCluster;
use super::*;

const LOCK: &str = "lock/lock";
const CAMPAIGN: &str = "election/campaign";

fn grant(etcd: &Gateway, leases: impl IntoIterator<Item = i64>) {
    for lease in leases {
        etcd.call("lease/grant", &json!({ "ID": lease, "TTL": 600 }));
    }
}

/// Returns the request of a lock or a campaign.
fn candidate(name: &str, lease: i64) -> Value {
    json!({ "name": encode(name), "lease": lease, "value": encode(format!("value {lease}")) })
}

fn candidates(etcd: &Gateway, name: &str) -> Vec<Value> {
    let range = json!({ "key": encode(format!("{name}/")), "range_end": encode(format!("{name}0")) });
    items(&etcd.call("kv/range", &range)["kvs"]).to_vec()
}

pub(super) fn wait_for_candidates(etcd: &Gateway, name: &str, count: usize) {
    wait_for_blocking(&format!("{name} has {count} candidates"), || candidates(etcd, name), |kvs| kvs.len() == count);
}

/// Starts a lock or a campaign, and waits until it has its key.
pub(super) fn enqueue(etcd: &Gateway, path: &str, name: &str, lease: i64) -> TcpStream {
    let count = candidates(etcd, name).len();
    let connection = etcd.request(&format!("POST /v3/{path}"), &candidate(name, lease).to_string());
    wait_for_candidates(etcd, name, count + 1);
    connection
}

pub(super) fn response_of(connection: TcpStream) -> Value {
    serde_json::from_reader(body_of(connection)).unwrap()
}

fn unlock(etcd: &Gateway, key: &str) -> i64 {
    revision(&etcd.call("lock/unlock", &json!({ "key": encode(key) })))
}

#[test]
fn lock_passes_in_order_and_skips_who_has_left() {
    let (_data, _cluster, etcd) = start(&[]);
    grant(&etcd, 10..=14);
    for _ in 0..2 {
        assert_eq!(decode(&etcd.call(LOCK, &candidate("job", 14))["key"]), "job/e");
    }
    let [cancelled, expired, second, third] = [13, 12, 11, 10].map(|lease| enqueue(&etcd, LOCK, "job", lease));
    drop(cancelled);
    wait_for_candidates(&etcd, "job", 4);
    etcd.call("lease/revoke", &json!({ "ID": 12 }));
    assert_eq!(response_of(expired)["error"], "mutex: session is expired");

    // The revision of a response shows that the lock was not granted earlier.
    let released_at = unlock(&etcd, "job/e");
    let second = response_of(second);
    assert_eq!((decode(&second["key"]), revision(&second)), ("job/b".into(), released_at));
    let revoked_at = revision(&etcd.call("lease/revoke", &json!({ "ID": 11 })));
    let third = response_of(third);
    assert_eq!((decode(&third["key"]), revision(&third)), ("job/a".into(), revoked_at));
}

#[test]
fn cancelled_lock_does_not_remove_the_key_of_its_retry() {
    let (_data, _cluster, etcd) = start(&[]);
    grant(&etcd, 1..=2);
    etcd.call(LOCK, &candidate("job", 1));
    let first = enqueue(&etcd, LOCK, "job", 2);
    let retry = etcd.request("POST /v3/lock/lock", &candidate("job", 2).to_string());
    wait_for_blocking("the retry waits", || candidates(&etcd, "job"), |kvs| kvs[1]["version"] == "2");
    // The server closes the connection when it has noticed the cancellation.
    first.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(std::io::read_to_string(first).unwrap(), "");
    unlock(&etcd, "job/1");
    assert_eq!(decode(&response_of(retry)["key"]), "job/2");
    assert_eq!(candidates(&etcd, "job").len(), 1);
}

#[test]
fn observer_sees_each_leader_and_value() {
    let (_data, _cluster, etcd) = start(&[]);
    grant(&etcd, 1..=3);
    let name = json!({ "name": encode("boss") });
    let first = etcd.call(CAMPAIGN, &candidate("boss", 1))["leader"].clone();
    let lines = etcd.send("election/observe", &name.to_string()).lines();
    let mut observed =
        lines.map(|line| decode(&serde_json::from_str::<Value>(&line.unwrap()).unwrap()["result"]["kv"]["value"]));
    assert_eq!(observed.next().unwrap(), "value 1");

    let [expired, second] = [2, 3].map(|lease| enqueue(&etcd, CAMPAIGN, "boss", lease));
    etcd.call("lease/revoke", &json!({ "ID": 2 }));
    assert_eq!(response_of(expired)["error"], "election: not leader");
    for value in ["a", "b"] {
        etcd.call("election/proclaim", &json!({ "leader": first, "value": encode(value) }));
    }
    etcd.call("election/resign", &json!({ "leader": first }));
    let second = response_of(second)["leader"].clone();
    assert_eq!(observed.by_ref().take(3).collect::<Vec<_>>(), ["a", "b", "value 3"]);
    assert_eq!(etcd.call("election/leader", &name)["kv"]["key"], second["key"]);

    etcd.call("election/resign", &json!({ "leader": second }));
    assert_eq!(etcd.error("election/leader", &name), "election: no leader");
    etcd.call(CAMPAIGN, &candidate("boss", 1));
    assert_eq!(observed.next().unwrap(), "value 1");
    // The first leadership has ended, although its key exists again.
    assert_eq!(etcd.error("election/proclaim", &json!({ "leader": first })), "election: not leader");
    etcd.call("election/resign", &json!({ "leader": first }));
    assert_eq!(candidates(&etcd, "boss").len(), 1);
}

#[test]
fn locks_and_elections_need_the_rights_to_their_keys() {
    let closed = ClosedCluster::start(&[]);
    let owner = closed.client("owner", &["--write", "blue"]);
    grant(&owner, 1..=2);
    let leader = owner.call(CAMPAIGN, &candidate("private", 1))["leader"].clone();
    let app = closed.client("app", &["--write", "blue/app/"]);
    assert_eq!(decode(&app.call(LOCK, &candidate("app", 2))["key"]), "app/2");
    let reader = closed.client("reader", &["--read", "blue"]);
    reader.call("election/leader", &candidate("private", 0));

    let denied = "etcdserver: permission denied";
    for (path, request) in [
        (LOCK, candidate("private", 2)),
        (CAMPAIGN, candidate("private", 0)),
        ("lock/unlock", json!({ "key": leader["key"] })),
        ("election/proclaim", json!({ "leader": leader })),
        ("election/resign", json!({ "leader": leader })),
    ] {
        assert_eq!([app.error(path, &request), reader.error(path, &request)], [denied; 2], "{path}");
    }
    assert_eq!(app.error("election/leader", &candidate("private", 0)), denied);
    assert_eq!(app.try_call("election/observe", &candidate("private", 0))["error"]["message"], denied);
    assert_eq!(items(&owner.call("lease/leases", &json!({}))["leases"]).len(), 2);
}

#[test]
#[ignore = "step etcd: needs tools (etcd)"]
fn locks_and_elections_respond_like_etcd() {
    let (data, _cluster, own) = start(&[]);
    let (_process, peer) = start_peer(data.path());
    let leader = json!({ "name": encode("boss"), "key": encode("boss/1f"), "rev": 4, "lease": 31 });
    let stale = json!({ "name": encode("boss"), "key": encode("boss/1f"), "rev": 3, "lease": 31 });
    for (path, request) in [
        (LOCK, candidate("job", 31)),
        ("lease/grant", json!({ "ID": 31, "TTL": 600 })),
        ("lease/grant", json!({ "ID": -31, "TTL": 600 })),
        (LOCK, candidate("job", 31)),
        (LOCK, candidate("", -31)),
        ("election/leader", candidate("boss", 0)),
        (CAMPAIGN, candidate("boss", 7)),
        (CAMPAIGN, candidate("boss", 31)),
        ("election/proclaim", json!({ "leader": leader, "value": encode("new") })),
        ("election/proclaim", json!({ "leader": stale })),
        ("election/proclaim", json!({})),
        ("election/resign", json!({ "leader": stale })),
        ("election/resign", json!({})),
        ("election/leader", candidate("boss", 0)),
        ("kv/range", all_keys(json!({}))),
        ("election/resign", json!({ "leader": leader })),
        ("lock/unlock", json!({ "key": encode("job/1f") })),
        ("lock/unlock", json!({ "key": encode("job/1f") })),
        ("lock/unlock", json!({})),
    ] {
        let [own, peer] = [&own, &peer].map(|etcd| {
            let mut response = etcd.try_call(path, &request);
            response["header"] = revision(&response).into();
            response["error"] = Value::Null; // it repeats `message`, and some builds of etcd omit it
            response
        });
        assert_eq!(own, peer, "{path} {request}");
    }
}

//! Sends the same random calls to etcd and to shkv, and compares whole responses, and then the events of watches.
//!
//! `SHKV_DIFFERENTIAL_SEED` selects other calls.

use super::*;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

const CALLS: usize = 2_500;
/// The watches are compared after this many calls.
const WATCH_EVERY: usize = 100;
/// At most twelve, because etcd's order of equal keys is stable only up to that number.
const KEYS: [&[u8]; 10] = [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"b", b"c", b"d", b"\xff", b"\xff\xff\xff"];
const VALUES: [&str; 4] = ["", "1", "10", "2"];

struct Generator {
    rng: SmallRng,
    revision: i64,
}

impl Generator {
    fn percent(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    fn key(&mut self) -> String {
        if self.rng.random_ratio(1, 300) { String::new() } else { encode(KEYS.choose(&mut self.rng).unwrap()) }
    }

    /// Returns one key or a range. The first key as the end means that there is none.
    fn keys(&mut self, range_percent: u32) -> Value {
        json!({ "key": self.key(), "range_end": self.percent(range_percent).then(|| self.key()) })
    }

    fn recent_revision(&mut self) -> i64 {
        (self.revision + self.rng.random_range(-12..2)).max(0)
    }

    fn lease(&mut self) -> i64 {
        self.rng.random_range(1..4)
    }

    fn range(&mut self) -> Value {
        let mut request = self.keys(75);
        for (name, values) in [("limit", 1..5), ("sort_order", 0..3), ("sort_target", 0..5)] {
            request[name] = self.percent(40).then(|| self.rng.random_range(values)).into();
        }
        for name in ["keys_only", "count_only"] {
            request[name] = self.percent(12).into();
        }
        request["revision"] = self.percent(30).then(|| self.recent_revision()).into();
        for name in ["min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"] {
            request[name] = self.percent(6).then(|| self.recent_revision()).into();
        }
        request
    }

    /// Half of the values are long and similar, so that events store the old one as a patch.
    fn value(&mut self) -> String {
        let padding = "0123456789".repeat(if self.percent(50) { 10 } else { 0 });
        encode(format!("{padding}{}{padding}", VALUES.choose(&mut self.rng).unwrap()))
    }

    fn put(&mut self) -> Value {
        json!({
            "key": self.key(), "value": self.value(), "prev_kv": self.percent(50),
            "lease": self.percent(15).then(|| self.lease()), "ignore_value": self.percent(5), "ignore_lease": self.percent(5),
        })
    }

    fn delete(&mut self, in_txn: bool) -> Value {
        let mut request = self.keys(20);
        // In a transaction, etcd does not notice that a delete without an end overlaps a put.
        if in_txn && request["range_end"] == encode("\0") {
            request["range_end"] = Value::Null;
        }
        request["prev_kv"] = self.percent(50).into();
        request
    }

    fn compare(&mut self) -> Value {
        let mut compare = self.keys(20);
        let target = self.rng.random_range(0..5);
        let operand = match target {
            0 | 4 => self.rng.random_range(0..3).into(),
            1 | 2 => (self.recent_revision() * i64::from(self.percent(70))).into(),
            _ => self.value().into(),
        };
        compare[["version", "create_revision", "mod_revision", "value", "lease"][target]] = operand;
        compare["target"] = target.into();
        compare["result"] = self.rng.random_range(0..4).into();
        compare
    }

    fn txn(&mut self, is_nested: bool) -> Value {
        let compare: Vec<_> = (0..self.rng.random_range(0..3)).map(|_| self.compare()).collect();
        json!({ "compare": compare, "success": self.branch(is_nested), "failure": self.branch(is_nested) })
    }

    /// Returns operations with at most one nested transaction, because etcd misses some overlaps between two.
    fn branch(&mut self, mut has_nested: bool) -> Vec<Value> {
        let count = self.rng.random_range(0..4);
        let op = |_| match self.rng.random_range(0..10) {
            0..4 => json!({ "request_put": self.put() }),
            4 => json!({ "request_delete_range": self.delete(true) }),
            5 | 6 if !std::mem::replace(&mut has_nested, true) => json!({ "request_txn": self.txn(true) }),
            _ => json!({ "request_range": self.range() }),
        };
        (0..count).map(op).collect()
    }

    fn call(&mut self) -> (&'static str, Value) {
        match self.rng.random_range(0..100) {
            0..20 => ("kv/put", self.put()),
            20..45 => ("kv/range", self.range()),
            45..50 => ("kv/deleterange", self.delete(false)),
            50..88 => ("kv/txn", self.txn(false)),
            88 | 89 => ("kv/compaction", json!({ "revision": self.recent_revision(), "physical": true })),
            90..94 => ("lease/grant", json!({ "ID": self.lease(), "TTL": 3_600 })),
            94 => ("lease/revoke", json!({ "ID": self.lease() })),
            95 | 96 => ("lease/keepalive", json!({ "ID": self.lease() })),
            _ => ("lease/timetolive", json!({ "ID": self.lease(), "keys": self.percent(70) })),
        }
    }
}

/// Removes the ids of the cluster, and what depends on the time or on the order of a hash table.
fn normalize(path: &str, mut response: Value) -> Value {
    if let Some(result) = response.get_mut("result") {
        response = result.take();
    }
    // It repeats `message`, and Debian's build of etcd lacks it.
    response.as_object_mut().unwrap().remove("error");
    if let Some(header) = response.get_mut("header").and_then(Value::as_object_mut) {
        header.retain(|name, _| name == "revision");
    }
    if path == "lease/timetolive" && response.get("code").is_none() {
        response["TTL"] = number(&response["TTL"]).signum().into();
        if let Some(keys) = response["keys"].as_array_mut() {
            keys.sort_by_key(Value::to_string);
        }
    }
    response
}

/// Returns the events of a watch up to the revision `last`, which it must include, or the revision of its compaction.
fn watched(server: &Gateway, request: &Value, last: i64) -> Vec<Value> {
    let mut events = Vec::new();
    for response in server.watch(request).skip(1) {
        if response["canceled"] == true {
            return vec![response["compact_revision"].clone()];
        }
        events.extend_from_slice(items(&response["events"]));
        if events.last().is_some_and(|event| number(&event["kv"]["mod_revision"]) == last) {
            break;
        }
    }
    events
}

#[test]
#[ignore = "step etcd: needs tools (etcd)"]
fn random_calls_have_the_responses_of_etcd() {
    let seed = std::env::var("SHKV_DIFFERENTIAL_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (data, _cluster, ours) = start(&[]);
    let (_peer, theirs) = start_peer(data.path());
    let mut generator = Generator { rng: SmallRng::seed_from_u64(seed), revision: 1 };
    let mut compacted = 0;
    let mut errors = 0;
    for count in 1..=CALLS {
        let (path, request) = generator.call();
        let [expected, found] = [&theirs, &ours].map(|server| normalize(path, server.try_call(path, &request)));
        assert_eq!(found, expected, "call {count} with SHKV_DIFFERENTIAL_SEED={seed}: {path} {request}");
        generator.revision = generator.revision.max(revision(&expected));
        errors += usize::from(expected.get("code").is_some());
        if path == "kv/compaction" && expected.get("code").is_none() {
            compacted = request["revision"].as_i64().unwrap();
        }
        if count % WATCH_EVERY == 0 {
            let key = KEYS[generator.rng.random_range(1..KEYS.len())];
            let last = [&theirs, &ours].map(|server| server.put(key, "last"))[0];
            let start = if generator.percent(20) { compacted } else { last - generator.rng.random_range(0..25) };
            let request = json!({
                "key": encode(key), "range_end": generator.percent(70).then(|| encode("\0")), "start_revision": start.max(1),
                "prev_kv": generator.percent(70), "filters": generator.percent(20).then_some(["NODELETE"]),
            });
            assert_eq!(
                watched(&ours, &request, last),
                watched(&theirs, &request, last),
                "seed {seed}: watch {request}"
            );
        }
    }
    assert!(
        errors < CALLS / 3 && generator.revision > CALLS as i64 / 5,
        "{errors} errors, revision {}",
        generator.revision
    );
}

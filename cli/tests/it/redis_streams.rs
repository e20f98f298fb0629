//! Redis streams: blocked readers, and consumers of a group that share a stream of many pages.

use crate::backup::start;
use crate::redis::{Redis, execute};
use shkv_tests::wait_for_blocking;
use std::collections::BTreeSet;

/// Number of entries that the consumers share.
const ENTRIES: usize = 200;

/// Reads and acknowledges entries of the stream `jobs` until its group is removed. Returns their ids.
fn consume(mut redis: Redis, name: &str) -> Vec<String> {
    let mut ids = Vec::new();
    loop {
        let reply = execute(&mut redis, &format!("XREADGROUP GROUP g {name} COUNT 7 BLOCK 0 STREAMS jobs >"));
        if reply.starts_with("NOGROUP") {
            return ids;
        }
        let new: Vec<&str> = reply.split('"').filter(|word| word.ends_with("-0")).collect();
        assert_eq!(execute(&mut redis, &format!("XACK jobs g {}", new.join(" "))), new.len().to_string(), "{reply}");
        ids.extend(new.into_iter().map(str::to_owned));
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "starts threads")]
fn each_entry_reaches_one_blocked_consumer() {
    let (_data, cluster) = start(&["--nodes", "1", "--redis", "127.0.0.1:0"]);
    let (mut redis, mut reader) = (Redis::connect(&cluster), Redis::connect(&cluster));
    assert_eq!(execute(&mut redis, "XGROUP CREATE jobs g $ MKSTREAM"), "OK");
    assert_eq!(execute(&mut reader, "XREAD BLOCK 1 STREAMS jobs $"), "none");
    reader.send(&["XREAD", "COUNT", "1", "BLOCK", "0", "STREAMS", "jobs", "0"]);
    let consumers = ["ana", "bo", "cy"].map(|name| {
        let redis = Redis::connect(&cluster);
        std::thread::spawn(move || consume(redis, name))
    });
    let value = "x".repeat(200);
    for first in (1..=ENTRIES).step_by(10) {
        let script = "for\tms=ARGV[1],ARGV[1]+9\tdo\tredis.call('XADD',KEYS[1],ms,'f',ARGV[2])\tend";
        assert_eq!(execute(&mut redis, &format!("EVAL {script} 1 jobs {first} {value}")), "nil");
    }
    assert_eq!(reader.read_reply(), format!(r#"[["jobs" [["1-0" ["f" "{value}"]]]]]"#));
    let done = format!(r#""pending" 0 "last-delivered-id" "{ENTRIES}-0""#);
    let groups = || execute(&mut redis, "XINFO GROUPS jobs");
    wait_for_blocking("the consumers have acknowledged all entries", groups, |groups| groups.contains(&done));
    assert_eq!(execute(&mut redis, "XGROUP DESTROY jobs g"), "1");
    let ids: Vec<String> = consumers.into_iter().flat_map(|consumer| consumer.join().unwrap()).collect();
    assert_eq!((ids.len(), ids.iter().collect::<BTreeSet<_>>().len()), (ENTRIES, ENTRIES));
}

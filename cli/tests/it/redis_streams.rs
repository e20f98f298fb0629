//! Redis streams: blocked readers, and consumers of a group that share a stream of many pages.

use crate::backup::start;
use crate::redis::Redis;
use shkv_tests::TIMEOUT;
use std::collections::BTreeSet;
use std::time::Instant;

/// Number of entries that the consumers share.
const ENTRIES: usize = 200;

/// Sends a command again while it is not executed.
#[expect(clippy::disallowed_methods, reason = "reads the clock: for a deadline")]
fn call(redis: &mut Redis, line: &str) -> String {
    let began = Instant::now();
    loop {
        let reply = redis.command_line(line);
        if !reply.starts_with("TRYAGAIN") || began.elapsed() > TIMEOUT {
            return reply;
        }
    }
}

/// Reads and acknowledges entries of the stream `jobs` until its group is removed. Returns their ids.
fn consume(mut redis: Redis, name: &str) -> Vec<String> {
    let mut ids = Vec::new();
    loop {
        let reply = call(&mut redis, &format!("XREADGROUP GROUP g {name} COUNT 7 BLOCK 0 STREAMS jobs >"));
        if reply.starts_with("NOGROUP") {
            return ids;
        }
        let new: Vec<&str> = reply.split('"').filter(|word| word.ends_with("-0")).collect();
        assert_eq!(call(&mut redis, &format!("XACK jobs g {}", new.join(" "))), new.len().to_string(), "{reply}");
        ids.extend(new.into_iter().map(str::to_owned));
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "starts threads, and polls until a deadline")]
fn each_entry_reaches_one_blocked_consumer() {
    let (_data, cluster) = start(&["--nodes", "1", "--redis", "127.0.0.1:0"]);
    let (mut redis, mut reader) = (Redis::connect(&cluster), Redis::connect(&cluster));
    assert_eq!(call(&mut redis, "XGROUP CREATE jobs g $ MKSTREAM"), "OK");
    assert_eq!(call(&mut reader, "XREAD BLOCK 1 STREAMS jobs $"), "none");
    reader.send(&["XREAD", "COUNT", "1", "BLOCK", "0", "STREAMS", "jobs", "0"]);
    let consumers = ["ana", "bo", "cy"].map(|name| {
        let redis = Redis::connect(&cluster);
        std::thread::spawn(move || consume(redis, name))
    });
    let value = "x".repeat(200);
    for first in (1..=ENTRIES).step_by(10) {
        let script = "for\tms=ARGV[1],ARGV[1]+9\tdo\tredis.call('XADD',KEYS[1],ms,'f',ARGV[2])\tend";
        assert_eq!(call(&mut redis, &format!("EVAL {script} 1 jobs {first} {value}")), "nil");
    }
    assert_eq!(reader.read_reply(), format!(r#"[["jobs" [["1-0" ["f" "{value}"]]]]]"#));
    let (began, done) = (Instant::now(), format!(r#""pending" 0 "last-delivered-id" "{ENTRIES}-0""#));
    while !call(&mut redis, "XINFO GROUPS jobs").contains(&done) {
        assert!(began.elapsed() < TIMEOUT, "the consumers have not acknowledged all entries");
    }
    assert_eq!(call(&mut redis, "XGROUP DESTROY jobs g"), "1");
    let ids: Vec<String> = consumers.into_iter().flat_map(|consumer| consumer.join().unwrap()).collect();
    assert_eq!((ids.len(), ids.iter().collect::<BTreeSet<_>>().len()), (ENTRIES, ENTRIES));
}

//! Listings, flushes and copies beside the writes of their own transaction, and of other clients.

use super::redis::{Redis, StopOnDrop, execute};
use crate::binaries::binary;
use shkv_tests::Cluster;
use std::sync::atomic::{AtomicBool, Ordering};

/// More keys than a commit can check.
const MANY_KEYS: usize = 12_000;
const DELETE_BY_PREFIX: &str = "local keys = redis.call('KEYS', ARGV[1])
    for i = 1, #keys, 5000 do redis.call('DEL', unpack(keys, i, math.min(i + 4999, #keys))) end
    return #keys";

fn start(folder: &tempfile::TempDir) -> Cluster {
    Cluster::start(binary(), folder.path(), &["--nodes", "1", "--shards", "3", "--redis", "127.0.0.1:0"])
}

fn fill(redis: &mut Redis, prefix: &str, keys: usize) {
    let pairs: String = (0..keys).flat_map(|n| [format!(" {prefix}{n}"), " 1".into()]).collect();
    assert_eq!(execute(redis, &format!("MSET{pairs}")), "OK");
}

/// Runs `test` while another client sends the commands that `line` returns for 0, 1, 2 and so on.
fn beside(cluster: &Cluster, line: impl Fn(usize) -> String + Sync, test: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    let mut redis = Redis::connect(cluster);
    execute(&mut redis, &line(0));
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            (1..).take_while(|_| !stop.load(Ordering::Relaxed)).for_each(|n| drop(execute(&mut redis, &line(n))));
        });
        test();
    });
}

#[test]
fn listings_see_the_earlier_writes_of_their_transaction() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(&folder);
    let mut redis = Redis::connect(&cluster);
    // Database 1 does not exist before its block.
    for (database, first) in [("0", "SET old 1"), ("1", "PING")] {
        redis.command(&["SELECT", database]);
        redis.command_line(first);
        let block = [
            "MULTI",
            "SET new 1",
            "HSET hash field 1",
            "DEL old",
            "KEYS *",
            "DBSIZE",
            "SCAN 0 TYPE hash",
            "DEL hash",
            "RANDOMKEY",
            "DEL new",
            "RANDOMKEY",
            "SET last 1",
            "EXEC",
        ];
        let removed = u8::from(database == "0");
        let replies = format!(r#"[OK 1 {removed} ["hash" "new"] 2 ["0" ["hash"]] 1 "new" 1 nil OK]"#);
        assert_eq!(redis.pipeline(&block).pop().unwrap(), replies);
    }
    fill(&mut redis, "key", 30);
    let script = "redis.call('SET', 'key15a', 1) redis.call('DEL', 'key2')
        local cursor, count = '0', 0
        repeat
            local page = redis.call('SCAN', cursor, 'MATCH', 'key*', 'COUNT', 4)
            cursor = page[1]
            for _, key in ipairs(page[2]) do count = count + redis.call('DEL', key) end
        until cursor == '0'
        return {count, redis.call('KEYS', '*')}";
    assert_eq!(redis.command(&["EVAL", script, "0"]), r#"[30 ["last"]]"#);
}

#[test]
fn script_continues_the_scan_of_another_that_has_read_ahead() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(&folder);
    let mut redis = Redis::connect(&cluster);
    fill(&mut redis, "key", 1_500);
    let script = "local cursor = ARGV[1]
        for _ = 1, ARGV[2] do
            local page = redis.call('SCAN', cursor)
            cursor = page[1]
            for _, key in ipairs(page[2]) do redis.call('INCR', key) end
            if cursor == '0' then break end
        end
        return cursor";
    let cursor = redis.command(&["EVAL", script, "0", "0", "3"]);
    assert_eq!(redis.command(&["EVAL", script, "0", cursor.trim_matches('"'), "1000"]), "\"0\"");
    let keys = String::from_iter((0..1_500).map(|number| format!(" key{number}")));
    assert_eq!(execute(&mut redis, &format!("MGET{keys}")).matches("\"2\"").count(), 1_500);
}

#[test]
fn watch_notices_a_field_that_gets_the_same_value() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(&folder);
    let mut redis = Redis::connect(&cluster);
    for fields in [1, 5_000] {
        let pairs = String::from_iter((0..fields).map(|field| format!(" f{field} 1")));
        execute(&mut redis, &format!("HSET h{pairs}"));
        redis.check_replies("WATCH h => OK\n HSET h f0 1 => 0\n MULTI => OK\n SET k 1 => QUEUED");
        execute(&mut redis, "EXEC");
        redis.check_replies("EXISTS k => 0");
    }
}

#[test]
fn watch_notices_the_same_expiry_time() {
    const AT: &str = "4000000000000";
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(&folder);
    let mut redis = Redis::connect(&cluster);
    let mut is_noticed = |before: &str, command: &str| {
        for line in ["DEL w k", before, "WATCH w", command] {
            let reply = execute(&mut redis, line);
            assert!(!reply.starts_with("ERR"), "{line}: {reply}");
        }
        redis.check_replies("MULTI => OK\n SET k 1 => QUEUED");
        execute(&mut redis, "EXEC");
        execute(&mut redis, "EXISTS k") == "0"
    };
    let expiring = format!("SET w 1 PXAT {AT}");
    assert!(is_noticed(&expiring, &format!("PEXPIREAT w {AT}")));
    assert!(is_noticed(&expiring, &format!("GETEX w PXAT {AT}")));
    assert!(is_noticed(&expiring, &format!("EVAL return(redis.call('PEXPIREAT','w','{AT}')) 0")));
    assert!(is_noticed(&format!("HSETEX w PXAT {AT} FIELDS 1 f 1"), &format!("HPEXPIREAT w {AT} FIELDS 1 f")));
    assert!(!is_noticed(&expiring, &format!("PEXPIREAT w {AT} GT")));
    assert!(!is_noticed("SET w 1", "GETEX w PERSIST"));
    assert!(!is_noticed("SET w 1", "EVAL return(redis.call('GETEX','w','PERSIST')) 0"));
}

#[test]
fn script_deletes_a_prefix_of_any_size_beside_writers() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(&folder);
    let mut redis = Redis::connect(&cluster);
    // Each command writes one key before all that are filled, and one after them.
    beside(
        &cluster,
        |n| format!("MSET p:a{n} 1 p:z{n} 1"),
        || {
            for keys in [10, MANY_KEYS] {
                fill(&mut redis, "p:m", keys);
                let deleted = redis.command(&["EVAL", DELETE_BY_PREFIX, "0", "p:*"]);
                assert!(deleted.parse::<usize>().is_ok_and(|count| count >= keys && count % 2 == 0), "{deleted}");
                let left = execute(&mut redis, "KEYS p:*");
                assert!(!left.contains(":m") && left.matches(":a").count() == left.matches(":z").count(), "{left}");
            }
        },
    );
}

#[test]
fn keys_lists_a_key_that_is_being_renamed_once() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(&folder);
    let mut redis = Redis::connect(&cluster);
    redis.check_replies("SET a-moved 1 => OK");
    let rename = |n| if n % 2 == 0 { "RENAME a-moved z-moved" } else { "RENAME z-moved a-moved" }.to_owned();
    beside(&cluster, rename, || {
        for keys in [1_000, MANY_KEYS] {
            fill(&mut redis, "m", keys);
            for line in ["KEYS *-moved", "EVAL_RO return(redis.call('KEYS','*-moved')) 0"].repeat(10) {
                assert_eq!(execute(&mut redis, line).matches("moved").count(), 1, "{line} with {keys} other keys");
            }
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn flush_keeps_a_history_and_tears_no_transaction() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(&folder);
    let client = cluster.client().await;
    let mut redis = Redis::connect(&cluster);
    fill(&mut redis, "m", 5_000);
    let snapshot = client.snapshot().await.unwrap();
    beside(
        &cluster,
        |n| format!("MSET a{n} 1 z{n} 1"),
        || {
            for keys in [5_000, 20] {
                fill(&mut redis, "m", keys);
                redis.check_replies("FLUSHDB => OK");
                let left = execute(&mut redis, "KEYS *");
                assert!(!left.contains('m') && left.matches('a').count() == left.matches('z').count(), "{left}");
            }
        },
    );
    assert_eq!(snapshot.count(..).await.unwrap(), 5_000);
}

#[test]
fn copy_to_another_database_has_the_latest_value() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(&folder);
    let [mut copier, mut source, mut target] = [(); 3].map(|()| Redis::connect(&cluster));
    target.check_replies("SELECT 1 => OK\n SET copy 0 => OK");
    source.check_replies("SET n 0 => OK");
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                assert_eq!(execute(&mut copier, "COPY n copy DB 1 REPLACE"), "1");
            }
        });
        for n in 1..=300 {
            execute(&mut source, &format!("SET n {n}"));
            let [before, after] = [(); 2].map(|()| execute(&mut target, "GET copy"));
            assert!(before == after || after == format!("\"{n}\""), "{after} was copied after {n} was written");
        }
    });
}

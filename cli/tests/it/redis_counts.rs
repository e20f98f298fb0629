//! DBSIZE and INFO of databases that are too large to be read for each of them.

use crate::backup::{run, start};
use crate::redis::{Redis, execute};
use crate::redis_info::info;
use shkv_tests::{Cluster, wait_for_blocking};

const FLAGS: [&str; 8] = ["--nodes", "1", "--shards", "1", "--redis", "127.0.0.1:0", "--cache-bytes", "1MiB"];

/// Writes keys whose values of 32 bytes do not compress.
fn load(redis: &mut Redis, numbers: impl Iterator<Item = u64>) {
    let word = |seed: u64| format!("{:016x}", seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let pair = |number| format!(" k{number:06} {}", String::from_iter((0..2).map(|at| word(number * 2 + at))));
    for pairs in Vec::from_iter(numbers.map(pair)).chunks(1_000) {
        assert_eq!(execute(redis, &format!("MSET{}", pairs.concat())), "OK");
    }
}

/// Moves all rows to the disk, and empties the caches.
fn restart(cluster: &mut Cluster) -> Redis {
    cluster.terminate();
    cluster.restart();
    Redis::connect(cluster)
}

#[cfg(target_os = "linux")]
#[test]
fn counts_do_not_read_unchanged_rows() {
    let (_data, mut cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    load(&mut redis, 0..160_000);
    redis.check_replies("EXPIRE k000001 900 => 1");
    let mut redis = restart(&mut cluster);
    let read_bytes = || {
        let counters = std::fs::read_to_string(format!("/proc/{}/io", cluster.pid())).unwrap();
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse::<u64>().unwrap()
    };
    // Half of these keys replace rows on the disk.
    load(&mut redis, 159_000..161_000);
    let before = read_bytes();
    assert_eq!(info(&mut redis, "INFO keyspace")["db0"], "keys=161000,expires=1,avg_ttl=0");
    assert!(info(&mut redis, "INFO").contains_key("db0"));
    assert!(read_bytes() - before < 2 << 20, "INFO has read {} bytes", read_bytes() - before);

    redis.check_replies("DBSIZE => 161000");
    (0..20).for_each(|at| redis.check_replies(&format!("DEL k{at:03}500 => 1")));
    let before = read_bytes();
    redis.check_replies("DBSIZE => 160980");
    assert!(read_bytes() - before < 2 << 20, "DBSIZE has read {} bytes", read_bytes() - before);
}

#[test]
fn info_does_not_count_pages() {
    let (_data, mut cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    for _ in 0..6 {
        execute(&mut redis, &format!("RPUSH list{}", format!(" {:01000}", 0).repeat(1_000)));
    }
    // The first number is counted. The second is estimated, and no row is overwritten or in memory.
    for numbers in [0..11_000, 11_000..190_000] {
        let keys = numbers.end + 1;
        load(&mut redis, numbers);
        redis = restart(&mut cluster);
        assert_eq!(info(&mut redis, "INFO keyspace")["db0"], format!("keys={keys},expires=0,avg_ttl=0"));
    }
}

#[test]
fn repeated_dbsize_follows_each_kind_of_change() {
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    load(&mut redis, 0..3_000);
    redis.check_replies("DBSIZE => 3000\nPEXPIRE k001000 200 => 1");
    wait_for_blocking("the key expires", || execute(&mut redis, "DBSIZE"), |size| size == "2999");
    execute(&mut redis, &format!("RPUSH list{}", format!(" {:01000}", 0).repeat(200)));
    redis.check_replies("DBSIZE => 3000\nRENAME k000007 k002007 => OK\nDBSIZE => 2999");

    run(&cluster, &["keyspace", "reshard", "default", "--shards", "3"]);
    // These commit in two phases, and are answered while their keys are still locked.
    for round in 0..20 {
        assert_eq!(execute(&mut redis, "DBSIZE"), (2_999 + 4 * round).to_string());
        execute(&mut redis, &format!("MSET a{round} 1 k001x{round} 1 k000x{round} 1 z{round} 1"));
    }
    redis.check_replies("SWAPDB 0 1 => OK\nDBSIZE => 0\nSELECT 1 => OK\nDBSIZE => 3079\nFLUSHDB => OK\nDBSIZE => 0");
}

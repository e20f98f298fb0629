//! What a migration may replace, by the record of the earlier ones.

use super::cut_over::replica_of;
use super::valkey::Valkey;
use super::*;

#[test]
fn rehearsal_is_replaced_until_it_is_used() {
    let [(_from, source), (_to, target)] = [start(), start()];
    let from = format!("migrate from {}", url_of(&source));
    let mut old = Redis::connect(&source);
    let mut new = Redis::connect(&target);
    write(&mut old, "MSET a 1 b 2 c 3 gone 4");
    shkv(&target, &from, 0);
    write(&mut old, "DEL gone");
    assert_mentions(&shkv(&target, &from, 0), &["deletes 1 keys", "overwrites 3 keys"]);

    for (line, evidence) in [("put order paid", "\"order\""), ("del a", "keys were deleted")] {
        shkv(&target, line, 0);
        for (flags, code) in [(" --dry-run", 0), ("", 2)] {
            assert_mentions(&shkv(&target, &format!("{from}{flags}"), code), &[evidence, "--yes"]);
        }
        shkv(&target, &format!("{from} --yes"), 0);
    }

    // Neither an expiry nor a reshard is a write.
    write(&mut old, "SET brief 1 EX 3");
    shkv(&target, &from, 0);
    wait_for_blocking("the key expires", || execute(&mut new, "EXISTS brief"), |count| count == "0");
    shkv(&target, "keyspace reshard default --shards 3", 0);
    shkv(&target, &from, 0);

    write(&mut old, "DEL a b");
    assert_mentions(&shkv(&target, &from, 2), &["less than half"]);
    write(&mut old, "FLUSHALL");
    assert_mentions(&shkv(&target, &format!("{from} --yes"), 2), &["source is empty"]);
    assert_eq!(execute(&mut new, "MGET a b c order"), r#"["1" "2" "3" nil]"#);
}

#[test]
fn address_of_one_database_spares_the_others() {
    let [(_from, source), (_to, target)] = [start(), start()];
    let url = url_of(&source);
    let mut new = Redis::connect(&target);
    write(&mut Redis::connect(&source), "SET a 1");
    shkv(&target, &format!("migrate from {url}/0"), 0);
    write(&mut new, "SELECT 5; SET theirs 1");
    for end in ["/0", "/2", "?db=0"] {
        for direction in ["from", "to"] {
            assert_mentions(
                &shkv(&target, &format!("migrate {direction} {url}{end} --replace"), 2),
                &["all databases"],
            );
        }
    }
    assert_eq!(execute(&mut new, "DBSIZE"), "1");
}

#[test]
fn commands_that_write_nothing_take_any_address() {
    let [(_from, source), (_to, target)] = [start(), start()];
    let url = url_of(&source);
    write(&mut Redis::connect(&source), "SET a 1; SELECT 1; SET b 1");
    write(&mut Redis::connect(&target), "SET theirs 1");
    let warnings = shkv(&target, &format!("migrate from {url}/0?prefix=app --dry-run"), 0);
    assert_mentions(&warnings, &["would be refused", "\"prefix\"", "all databases", "not empty"]);
    shkv(&target, &format!("migrate from {url}?protocol=3 --replace"), 0);
    assert_mentions(&shkv(&target, &format!("migrate verify {url}/0?prefix=app"), 0), &["all databases", "ignored"]);
}

#[test]
fn second_run_stops_the_first() {
    let [(_from, source), (_to, target)] = [start(), start()];
    let from = format!("migrate from {}", url_of(&source));
    let mut old = Redis::connect(&source);
    let follower = Follower::start(&target, &format!("{from} --follow"));
    shkv(&target, &from, 0);
    write(&mut old, "SET a 1");
    assert_eq!(follower.wait_for_end("another migration"), 2);
    assert_eq!(execute(&mut Redis::connect(&target), "DBSIZE"), "0");
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn cut_over_is_neither_repeated_nor_turned_around() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    let [from, to] = ["from", "to"].map(|direction| format!("migrate {direction} {}", old.url));
    write(&mut old.redis, "SET orders 1");
    assert_mentions(&shkv(&cluster, &to, 2), &["source is empty"]);
    let replica = replica_of(&mut old);
    shkv(&cluster, &format!("migrate from {}", replica.url), 0);
    assert_mentions(&shkv(&cluster, &format!("{to} --yes"), 2), &["was the source"]);
    let stopped = Follower::cut_over(&cluster, &format!("{from} --cut-over")).terminate();
    assert_mentions(&stopped, &["stays paused", "CLIENT UNPAUSE"]);
    write(&mut Redis::connect(&cluster), "INCR orders");
    assert_mentions(&shkv(&cluster, &format!("{from} --cut-over --yes"), 2), &["cut-over from this source is done"]);

    assert_mentions(&shkv(&cluster, &format!("{to} --yes"), 2), &["is paused"]);
    write(&mut old.redis, "CLIENT UNPAUSE");
    assert_mentions(&shkv(&cluster, &to, 2), &["--yes"]);
    shkv(&cluster, &format!("{to} --yes"), 0);
    assert_eq!(execute(&mut old.redis, "GET orders"), "\"2\"");
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn standby_that_has_taken_over_is_not_replaced() {
    let (_data, cluster) = start();
    let mut new = Valkey::start("");
    let to = format!("migrate to {} --follow", new.url);
    fill(&mut Redis::connect(&cluster));
    drop(Follower::start(&cluster, &to));
    drop(Follower::start(&cluster, &to));
    write(&mut new.redis, "SET order paid");
    assert_mentions(&shkv(&cluster, &to, 2), &["may be in production"]);
    assert_eq!(execute(&mut new.redis, "GET order"), "\"paid\"");
}

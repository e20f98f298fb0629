//! A copy that follows its source is usable at every moment, and costs what has changed.

#![expect(clippy::disallowed_methods, reason = "limits the rate of a writer")]

use super::cut_over::{beside, replica_of};
use super::valkey::Valkey;
use super::*;

fn calls(server: &mut Valkey, command: &str) -> u64 {
    let stats = server.redis.command_line("INFO commandstats");
    let rest = stats.split_once(&format!("cmdstat_{command}:calls=")).map_or("0,", |(_, rest)| rest);
    rest.split(',').next().unwrap().parse().unwrap()
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn standby_has_all_items_at_every_moment() {
    let (_data, cluster) = start();
    let mut new = Valkey::start("");
    let mut own = Redis::connect(&cluster);
    let items = |name: &str, count| String::from_iter((0..count).map(|number| format!(" {name}{number}")));
    write(&mut own, &format!("RPUSH long{}; RPUSH short{}; SET done 0", items("a", 5_000), items("a", 50)));
    let follower = Follower::start(&cluster, &format!("migrate to {} --follow", new.url));
    let pushes = calls(&mut new, "rpush");

    let mut reader = Redis::connect_to(&format!("127.0.0.1:{}", new.port));
    let read = || assert_eq!(["LLEN long", "LLEN short"].map(|line| execute(&mut reader, line)), ["5000", "50"]);
    let mut change = |number: usize, commands: &str| {
        write(&mut own, &format!("MULTI; {commands}; SET done {number}; EXEC"));
        wait_for_blocking("it is copied", || execute(&mut new.redis, "GET done"), |it| *it == format!("\"{number}\""));
        execute(&mut new.redis, "INFO commandstats")
    };
    beside(read, || {
        let stats = change(1, "LMOVE long long RIGHT LEFT");
        assert!(stats.contains(&format!("cmdstat_rpush:calls={pushes},")), "{stats}");
        change(2, "LSET long 2500 middle; LMOVE short short LEFT RIGHT");
        change(3, &format!("DEL long; RPUSH long{}", items("b", 5_000)));
        change(4, "LSET long 4990 near-the-end; EXPIRE long 9000");
    });
    follower.finish();
    shkv(&cluster, &format!("migrate verify {}", new.url), 0);
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn list_that_shifts_is_copied_without_gaps() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    old.redis.command(&["EVAL", "for job = 1, 20000 do redis.call('LPUSH', 'jobs', job) end", "0"]);
    let mut job = 20_000;
    let produce = || {
        job += 1;
        write(&mut old.redis, &format!("LPUSH jobs {job}"));
        std::thread::sleep(std::time::Duration::from_millis(1));
    };
    beside(produce, || shkv(&cluster, &format!("migrate from {}", old.url), 0));
    let copied = execute(&mut Redis::connect(&cluster), "LRANGE jobs 0 -1");
    let jobs = Vec::from_iter(copied.split('"').filter_map(|word| word.parse::<usize>().ok()));
    assert!(jobs.len() > 20_000 && jobs.iter().rev().copied().eq(1..=jobs.len()), "{} jobs", jobs.len());
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn hashes_may_expire_while_they_are_read() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    let script = "for n = 1, 4000 do redis.call('HSETEX', 'h' .. n, 'PX', n, 'FIELDS', 1, 'f', 1) end";
    old.redis.command(&["EVAL", script, "0"]);
    Follower::cut_over(&cluster, &format!("migrate from {} --cut-over --verify", old.url)).terminate();
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn key_that_cannot_be_copied_keeps_its_old_copy() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    write(&mut old.redis, "SET text old; RPUSH list old");
    let follower = Follower::start(&cluster, &format!("migrate from {} --follow", old.url));
    write(&mut old.redis, "SETRANGE text 17000000 x");
    old.redis.command(&["EVAL", "redis.call('RPUSH', 'list', redis.call('GET', 'text'))", "0"]);
    follower.wait_for_text("\"text\" of database 0 cannot be copied");
    follower.wait_for_text("\"list\" of database 0 cannot be copied");
    let copy = Redis::connect(&cluster).pipeline(&["GET text", "LRANGE list 0 -1", "DBSIZE"]);
    assert_eq!(copy, ["\"old\"", "[\"old\"]", "2"]);
    write(&mut old.redis, "DEL text; RPOP list");
    follower.finish();
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn idle_streams_are_read_only_at_the_end() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    fill(&mut old.redis);
    let [from, verify] = ["from", "verify"].map(|command| format!("migrate {command} {}", old.url));
    let follower = Follower::start(&cluster, &format!("{from} --follow"));
    let rounds = calls(&mut old, "function|list");
    let reads = calls(&mut old, "xinfo|stream");
    wait_for_blocking("further rounds pass", || calls(&mut old, "function|list"), |count| *count > rounds + 5);
    assert_eq!(calls(&mut old, "xinfo|stream"), reads);

    let changes = [
        "XCLAIM jobs g ana 0 3 IDLE 900000 JUSTID",
        "XCLAIM log g ana 0 25 IDLE 900000 JUSTID",
        "XSETID jobs 4 ENTRIESADDED 9",
        "XGROUP SETID log g 30 ENTRIESREAD 7",
    ];
    write(&mut old.redis, &changes.join(";"));
    follower.finish();
    shkv(&cluster, &verify, 0);
    for change in changes {
        write(&mut old.redis, &change.replace('9', "8").replace("READ 7", "READ 6"));
        assert_mentions(&shkv(&cluster, &verify, 1), &["the groups", ": 1 differences"]);
        shkv(&cluster, &from, 0);
    }
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn follower_keeps_the_copy_if_its_source_fails() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    write(&mut old.redis, "SET a 1");
    let mut replica = replica_of(&mut old);
    let line = format!("migrate from {} --follow", replica.url);
    let follower = Follower::start(&cluster, &line);
    assert_mentions(&follower.output(), &["the source is a replica"]);
    drop(old);
    follower.wait_for_text("has lost its master");
    write(&mut replica.redis, "REPLICAOF NO ONE");
    assert_eq!(follower.wait_for_end("no longer a replica"), 2);

    let follower = Follower::start(&cluster, &line);
    write(&mut replica.redis, "FLUSHALL");
    assert_eq!(follower.wait_for_end("has become empty"), 2);
    assert_eq!(execute(&mut Redis::connect(&cluster), "GET a"), "\"1\"");
}

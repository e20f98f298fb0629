//! The pause of a cut-over, and the writers that could spoil it.

#![expect(clippy::disallowed_methods, reason = "limits the rate of a writer")]

use super::valkey::Valkey;
use super::*;
use std::sync::atomic::{AtomicBool, Ordering};

/// Calls `step` repeatedly while `run` runs.
pub(super) fn beside<T>(mut step: impl FnMut() + Send, run: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    step();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                step();
            }
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
        is_done.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Starts a replica, and waits until it has the data of its master.
pub(super) fn replica_of(master: &mut Valkey) -> Valkey {
    write(&mut master.redis, "CONFIG SET repl-diskless-sync-delay 0");
    let mut replica = Valkey::start(&format!("replicaof 127.0.0.1 {}", master.port));
    let online = format!("port={},state=online", replica.port);
    wait_for_blocking("it is online", || master.redis.command_line("INFO replication"), |it| it.contains(&online));
    wait_for_blocking(
        "it has loaded",
        || replica.redis.command_line("INFO replication"),
        |it| it.contains("status:up"),
    );
    replica
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn other_writers_of_the_target_prevent_a_cut_over() {
    let (_data, cluster) = start();
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let balancer = shkv_tests::Server::start(crate::binaries::binary(), &args);
    let mut old = Valkey::start("");
    write(&mut old.redis, "RPUSH jobs 1; SELECT 1; DEBUG POPULATE 5000");
    let line = format!("migrate from {} --cut-over --replace", old.url);

    let mut worker = Redis::connect(&cluster);
    write(&mut worker, "CLIENT SETNAME mailer");
    let text = beside(|| drop(execute(&mut worker, "BLPOP jobs 0.01")), || shkv(&cluster, &line, 2));
    assert_mentions(&text, &["BLPOP", "name=mailer"]);

    let mut worker = Redis::connect_to(balancer.ready()["redis"].as_str().unwrap());
    let text = beside(|| drop(execute(&mut worker, "BLPOP jobs 0.5")), || shkv(&cluster, &line, 2));
    assert_mentions(&text, &["key \"jobs\": missing"]);

    let text = beside(|| drop(shkv(&cluster, "put jobs native", 0)), || shkv(&cluster, &line, 2));
    assert_mentions(&text, &["key \"jobs\""]);
    assert!(!old.is_paused());
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn checked_cut_over_succeeds_under_writes() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    fill(&mut old.redis);
    write(&mut old.redis, "DEBUG POPULATE 5000");
    let mut client = Redis::connect_to(&format!("127.0.0.1:{}", old.port));
    let mut count = 0;
    let work = || {
        count += 1;
        write(&mut client, &format!("SET key:{} {count}; SET brief:{count} 1 PX 200; INCR orders", count % 5_000));
        write(&mut client, "LMOVE queue queue RIGHT LEFT; XADD log * f 1; XREADGROUP GROUP g ana STREAMS log >");
        std::thread::sleep(std::time::Duration::from_millis(5));
    };
    let mut admin = Redis::connect_to(&format!("127.0.0.1:{}", old.port));
    let verify = format!("migrate verify {}", old.url);
    let line = format!("migrate from {} --cut-over --verify", old.url);
    beside(work, || {
        assert_mentions(&Follower::cut_over(&cluster, &line).terminate(), &["copied and compared"]);
        assert!(!shkv(&cluster, &verify, 0).contains("was written"));
        write(&mut admin, "CLIENT UNPAUSE");
        assert_mentions(&shkv(&cluster, &verify, 1), &["was written (", " INCR"]);
    });
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn replicas_are_paused_or_the_cut_over_is_refused() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    let line = format!("migrate from {} --cut-over", old.url);
    let mut replica = replica_of(&mut old);
    let hidden = replica_of(&mut old);
    write(&mut Redis::connect_to(&format!("127.0.0.1:{}", hidden.port)), "CONFIG SET requirepass other");
    assert_mentions(&shkv(&cluster, &format!("{line} --dry-run"), 0), &["cannot be paused"]);
    let _sentinel = Valkey::start(&format!("sentinel monitor main 127.0.0.1 {} 1", old.port));
    let subscribers = || old.redis.command_line("PUBSUB NUMSUB __sentinel__:hello");
    wait_for_blocking("the Sentinel subscribes", subscribers, |count| count.ends_with(" 1]"));
    assert_mentions(&shkv(&cluster, &line, 2), &["SENTINEL REMOVE"]);

    drop(hidden);
    let info = || old.redis.command_line("INFO replication");
    wait_for_blocking("one replica is left", info, |info| info.contains("connected_slaves:1"));
    Follower::cut_over(&cluster, &line).terminate();
    write(&mut replica.redis, "REPLICAOF NO ONE");
    assert!(old.is_paused() && replica.is_paused());
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn held_pause_lasts_until_the_source_is_gone() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("timeout 1");
    let port = old.port;
    let line = format!("migrate from {} --cut-over --replace", old.url);
    let connect = || Redis::connect_to(&format!("127.0.0.1:{port}"));
    let holder = Follower::cut_over(&cluster, &line);
    write(&mut connect(), "CLIENT UNPAUSE; SET late 1");
    assert_eq!(holder.wait_for_end("the pause has ended"), 2);

    Follower::cut_over(&cluster, &format!("{line} --hold --pause 1s")).terminate();
    let clients = connect().command_line("INFO clients");
    let left_ms = clients.split("paused_timeout_milliseconds:").nth(1).unwrap();
    assert!(left_ms.chars().take_while(char::is_ascii_digit).count() > 10, "it lasts for years: {clients}");

    let holder = Follower::cut_over(&cluster, &line);
    old.redis = connect();
    assert!(old.is_paused());
    drop(old);
    assert_eq!(holder.wait_for_end("no server of the source answers"), 0);
}

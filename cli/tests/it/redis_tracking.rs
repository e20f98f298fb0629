//! `CLIENT TRACKING`: its modes, and that a cache does not stay stale after any write or fault.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::binaries::binary;
use crate::redis_channels::Redis;
use shkv_tests::{Cluster, Server, signal};
use std::io::Write;
use std::process::Command;
use tempfile::TempDir;

/// The invalidation of all keys in RESP3 and in RESP2.
const ALL: [&str; 2] = [">[invalidate ]", "[message __redis__:invalidate -1]"];

/// A cluster of one shard, whose changes are reported in order, and a second balancer.
struct Balancers {
    second: Server,
    cluster: Cluster,
    _folder: TempDir,
}

impl Balancers {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let flags = ["--nodes", "1", "--shards", "1", "--redis", "127.0.0.1:0"];
        let cluster = Cluster::start(binary(), folder.path(), &flags);
        let args = ["balancer", "--nodes", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
        let second = Server::start(binary(), &args);
        Redis::connect(second.ready()).check("EXISTS ready => 0");
        Self { second, cluster, _folder: folder }
    }

    /// Connects to the first balancer.
    fn writer(&self) -> Redis {
        Redis::connect(self.cluster.ready())
    }

    /// Connects to the second balancer with RESP3, and turns tracking on.
    fn tracking(&self, options: &str) -> Redis {
        let mut redis = Redis::connect(self.second.ready());
        redis.command("HELLO 3");
        redis.send(&format!("CLIENT TRACKING ON {options}"));
        while redis.read() != "OK" {}
        redis
    }

    fn run(&self, args: &[&str]) {
        let output = self.cluster.command(args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

/// Runs a scenario that expects exact messages. Repeats it if a busy machine has caused the invalidation of all keys.
fn exactly(scenario: impl Fn() -> Option<()>) {
    for attempt in 1..=3 {
        if scenario().is_some() {
            return;
        }
        // Not captured, so that a passing run shows it too.
        std::io::stderr().write_all(format!("all keys were invalidated in attempt {attempt}\n").as_bytes()).unwrap();
    }
    panic!("all keys were invalidated in each attempt");
}

/// Like [`Redis::check`], but returns `None` if all keys were invalidated unexpectedly.
#[track_caller]
fn expect(redis: &mut Redis, lines: &str) -> Option<()> {
    for line in lines.lines().map(str::trim) {
        let (command, expected) = line.split_once("=> ").unwrap();
        let reply = if command.is_empty() { redis.read() } else { redis.command(command) };
        if reply != expected && ALL.contains(&&reply[..]) {
            return None;
        }
        assert_eq!(reply, expected, "{line}");
    }
    Some(())
}

/// Reads a key until no invalidation has followed the reply at once, and returns the reply.
fn cache(redis: &mut Redis, command: &str) -> String {
    loop {
        redis.send(command);
        let reply = std::iter::repeat_with(|| redis.read()).find(|reply| !reply.starts_with('>')).unwrap();
        redis.send("PING");
        let later = std::iter::repeat_with(|| redis.read()).take_while(|reply| reply.starts_with('>')).count();
        if later == 0 && crate::redis::is_executed(&reply) {
            return reply;
        }
    }
}

/// Reads a key again after each invalidation, until it has a value. Times out if the cache stays stale.
#[track_caller]
fn converge(redis: &mut Redis, command: &str, expected: &str) {
    loop {
        let message = redis.read();
        assert!(message.starts_with(">[invalidate"), "{message}");
        if cache(redis, command) == expected {
            return;
        }
    }
}

#[test]
fn read_keys_are_invalidated_once() {
    exactly(|| {
        let balancers = Balancers::start();
        let (mut writer, mut client) = (balancers.writer(), balancers.tracking(""));
        writer.check("MSET a 1 b 1 c 1 => OK");
        expect(
            &mut client,
            "MGET a b => [1 1]\n EXISTS new => 0\n EVAL \"return redis.call('GET', 'c')\" 1 unread => 1",
        )?;
        writer.check("SET unread 1 => OK\n INCR a => 2\n INCR a => 3\n DEL c => 1");
        balancers.run(&["put", "new", "1"]);
        expect(&mut client, "=> >[invalidate [a]]\n => >[invalidate [c]]\n => >[invalidate [new]]")?;
        // Its own write is reported before its next reply.
        expect(&mut client, "INCR b => 2\n PING => >[invalidate [b]]\n => PONG")?;
        expect(&mut client, "GET a => 3\n CLIENT TRACKING OFF => OK\n CLIENT TRACKING ON OPTIN => OK")?;
        expect(
            &mut client,
            "GET b => 2
             CLIENT CACHING YES => OK
             MULTI => OK
             PTTL new => QUEUED
             GET new => QUEUED
             EXEC => [-1 1]
             EXISTS c => 0",
        )?;
        writer.check("MSET a 0 b 0 c 0 => OK\n SET new 0 => OK");
        expect(&mut client, "=> >[invalidate [new]]\n FLUSHDB => OK\n => >[invalidate ]")
    });
}

#[test]
fn redirected_messages_omit_own_writes() {
    exactly(|| {
        let balancers = Balancers::start();
        let mut writer = balancers.writer();
        let [mut listener, mut client] = [(); 2].map(|()| Redis::connect(balancers.second.ready()));
        let id = listener.command("CLIENT ID");
        listener.check("SUBSCRIBE __redis__:invalidate => [subscribe __redis__:invalidate 1]");
        let refusal = writer.command(&format!("CLIENT TRACKING ON REDIRECT {id}"));
        assert!(refusal.starts_with("ERR The client ID you want redirect to does not exist"), "{refusal}");
        client.check(&format!(
            "CLIENT TRACKING ON REDIRECT {id} NOLOOP => OK
             CLIENT GETREDIR => {id}
             EXISTS own other => 0
             SET own 1 => OK
             INCR own => 2"
        ));
        writer.check("SET other 1 => OK\n SET own 2 => OK");
        expect(&mut listener, "=> [message __redis__:invalidate [other]]\n => [message __redis__:invalidate [own]]")?;

        client.check(&format!(
            "CLIENT TRACKING OFF => OK
             CLIENT TRACKING ON REDIRECT {id} BCAST PREFIX a: NOLOOP => OK
             CLIENT TRACKINGINFO => [flags [on bcast noloop] redirect {id} prefixes [a:]]
             HSET a:own f 1 => 1"
        ));
        writer.check("MSET a:1 1 b:1 1 a:2 1 => OK");
        expect(&mut listener, "=> [message __redis__:invalidate [a:1 a:2]]")?;
        writer.check("SELECT 5 => OK\n SET a:5 1 => OK");
        expect(&mut listener, "=> [message __redis__:invalidate [a:5]]")?;
        drop(client);
        expect(&mut listener, &format!("=> {}", ALL[1]))
    });
}

#[test]
fn client_learns_that_its_listener_is_gone() {
    let balancers = Balancers::start();
    let [mut listener, mut old, mut new] = [(); 3].map(|()| balancers.writer());
    let id = listener.command("CLIENT ID");
    new.command("HELLO 3");
    for client in [&mut old, &mut new] {
        client.check(&format!("CLIENT TRACKING ON REDIRECT {id} => OK\n EXISTS a => 0"));
    }
    // A listener that subscribes late has missed a message.
    balancers.writer().check("SET a 1 => OK");
    listener.check("SUBSCRIBE __redis__:invalidate => [subscribe __redis__:invalidate 1]");
    assert!(listener.read().starts_with("[message __redis__:invalidate "));
    for client in [&mut old, &mut new] {
        client.check("EXISTS b => 0");
    }
    listener.send("QUIT");
    while listener.read() != "closed" {}
    balancers.writer().check("SET b 1 => OK");
    new.check(&format!("=> >[tracking-redir-broken {id}]"));
    old.check("=> closed");
}

#[test]
fn expiry_and_replaced_rows_invalidate_a_cache() {
    let balancers = Balancers::start();
    let mut writer = balancers.writer();
    for options in ["", "BCAST"] {
        let mut client = balancers.tracking(options);
        cache(&mut client, "SELECT 1");
        let mut check = |command: &str, expected: &str, change: &mut dyn FnMut()| {
            if cache(&mut client, command) != expected {
                change();
                converge(&mut client, command, expected);
            }
        };
        writer.check("SELECT 1 => OK\n SET brief 1 PX 500 => OK");
        check("EXISTS brief", "0", &mut || {});
        writer.check("HSET h a 1 b 1 c 1 => 3\n HPEXPIRE h 500 FIELDS 1 a => [1]\n HPEXPIRE h 900 FIELDS 1 b => [1]");
        check("HLEN h", "1", &mut || {});
        writer.check("SET k 1 => OK\n SELECT 2 => OK\n SET k 2 => OK\n SELECT 1 => OK");
        check("GET k", "2", &mut || writer.check("SWAPDB 1 2 => OK"));
        let shards = if options.is_empty() { "2" } else { "3" };
        check("GET k", "3", &mut || {
            balancers.run(&["keyspace", "reshard", "db1", "--shards", shards]);
            writer.check("SET k 3 => OK");
        });
        check("EXISTS k", "0", &mut || writer.check("FLUSHDB => OK"));
        check("EXISTS k", "1", &mut || writer.check("SET k 4 => OK"));
        check("EXISTS k", "0", &mut || balancers.run(&["keyspace", "drop", "db1", "--yes"]));
        check("EXISTS k", "1", &mut || writer.check("SET k 5 => OK"));
    }
}

#[test]
fn prefix_covers_fields_that_were_expiring_before() {
    let balancers = Balancers::start();
    exactly(|| {
        balancers.writer().check("DEL user:1 => 0\n HSET user:1 a 1 b 1 => 2\n HPEXPIRE user:1 1500 FIELDS 1 a => [1]");
        let mut client = balancers.tracking("BCAST PREFIX user:");
        // The hash is never read, and too small for the sweep.
        let result = expect(&mut client, "=> >[invalidate [user:1]]");
        balancers.writer().check("DEL user:1 => 1");
        result
    });
}

#[test]
fn balancer_that_is_cut_off_invalidates_everything() {
    let balancers = Balancers::start();
    let mut clients = ["", "BCAST"].map(|options| balancers.tracking(options));
    clients.iter_mut().for_each(|client| assert_eq!(cache(client, "EXISTS a"), "0"));
    signal(balancers.cluster.pid(), "STOP");
    let messages = clients.each_mut().map(Redis::read);
    signal(balancers.cluster.pid(), "CONT");
    assert_eq!(messages, [ALL[0]; 2]);
    clients.iter_mut().for_each(|client| assert_eq!(cache(client, "EXISTS a"), "0"));
    balancers.writer().check("SET a 1 => OK");
    clients.iter_mut().for_each(|client| converge(client, "EXISTS a", "1"));
}

/// The reply to the GET waits for a slow script before it, while the key changes.
#[test]
fn invalidation_follows_the_reply_that_it_invalidates() {
    let balancers = Balancers::start();
    let mut writer = balancers.writer();
    for options in ["", "BCAST"] {
        let mut client = balancers.tracking(options);
        for round in 0..20 {
            let value = format!("{options}{round}");
            client.send("EVAL_RO \"for i = 1, 3e6 do end return 0\" 0\r\nGET k");
            writer.check(&format!("SET k {value} => OK"));
            let mut replies = std::iter::repeat_with(|| client.read()).filter(|reply| !reply.starts_with('>'));
            if replies.nth(1).unwrap() != value {
                converge(&mut client, "GET k", &value);
            }
        }
    }
}

#[test]
fn token_learns_only_its_own_keys() {
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    std::fs::write(&secret, Command::new(binary()).arg("secret").output().unwrap().stdout).unwrap();
    let secret = secret.to_str().unwrap();
    let flags = ["--nodes", "1", "--shards", "1", "--redis", "127.0.0.1:0", "--secret-file", secret];
    let cluster = Cluster::start(binary(), &folder.path().join("data"), &flags);
    let access = |args: &[&str]| {
        let done = cluster.command(&[&["access"], args, &["--secret-file", secret]].concat()).output().unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        String::from_utf8(done.stdout).unwrap().trim().to_owned()
    };
    let [mut admin, mut web] = [(); 2].map(|()| Redis::connect(cluster.ready()));
    admin.check(&format!("AUTH {} => OK", access(&["create", "owner", "--admin"])));
    web.command(&format!("HELLO 3 AUTH default {}", access(&["create", "web", "--read", "default/web/"])));
    let refusal = web.command(&format!("CLIENT TRACKING ON REDIRECT {}", admin.command("CLIENT ID")));
    assert!(refusal.contains("does not exist"), "{refusal}");

    admin.check(&format!("CLIENT TRACKING ON REDIRECT {} => OK", web.command("CLIENT ID")));
    admin.check("EXISTS private => 0\n SET private 1 => OK\n CLIENT TRACKING OFF => OK");
    assert_eq!(web.read(), ALL[0]);
    assert_eq!(cache(&mut web, "CLIENT TRACKING ON BCAST"), "OK");
    admin.check("MSET private 2 web/a 2 => OK");
    assert!([">[invalidate [web/a]]", ALL[0]].contains(&&web.read()[..]));
    let mut listener = Redis::connect(cluster.ready());
    listener.check(&format!("AUTH {} => OK", access(&["create", "old", "--read", "db2"])));
    listener.check("SUBSCRIBE __redis__:invalidate => [subscribe __redis__:invalidate 1]");
    access(&["revoke", "web"]);
    let is_closed = |_| {
        admin.check("SET web/a 3 => OK");
        web.read() == "closed"
    };
    assert!((0..1_000).any(is_closed));
}

#[test]
fn no_reply_overtakes_an_invalidation() {
    let balancers = Balancers::start();
    let mut writer = balancers.writer();
    for options in ["", "BCAST"] {
        let mut client = balancers.tracking(options);
        for command in ["WATCH k", "PING", "GET other", "SET other 1"].repeat(10) {
            cache(&mut client, "EXISTS k");
            writer.check("SET k 1 => OK");
            let first = client.command(command);
            assert!(first.starts_with(">[invalidate"), "{command} {options}: {first}");
            while client.read().starts_with('>') {}
        }
    }
}

#[test]
fn client_that_resets_its_connection_stops_no_other() {
    let balancers = Balancers::start();
    for _ in 0..50 {
        let mut client = std::net::TcpStream::connect(balancers.second.ready()["redis"].as_str().unwrap()).unwrap();
        client.set_read_timeout(Some(shkv_tests::TIMEOUT)).unwrap();
        client.write_all(b"CLIENT TRACKING ON\r\nGET k\r\n").unwrap();
        client.peek(&mut [0]).unwrap(); // closing a socket with unread bytes resets it
        client.write_all(b"MULTI\r\nSET k 1\r\nEXEC\r\n").unwrap();
    }
    assert_eq!(cache(&mut balancers.tracking(""), "PING"), "PONG");
}

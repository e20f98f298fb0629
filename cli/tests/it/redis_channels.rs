//! Redis channels and keyspace notifications across two balancers, with access tokens, and with a leader that is killed; and commands
//! for connections.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::binaries::binary;
use crate::redis::is_executed;
use shkv_tests::{Cluster, Server, TIMEOUT, node_statuses, signal, wait_for_blocking, wait_until};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;

/// A client that returns replies as text. An array is in brackets; a push starts with `>`.
pub(crate) struct Redis(BufReader<TcpStream>);

impl Redis {
    pub(crate) fn connect(ready: &serde_json::Value) -> Self {
        let stream = TcpStream::connect(ready["redis"].as_str().unwrap()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    pub(crate) fn send(&mut self, line: &str) {
        self.0.get_mut().write_all(format!("{line}\r\n").as_bytes()).unwrap();
    }

    pub(crate) fn read(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        let Some((kind, rest)) = line.trim_end().split_at_checked(1) else { return "closed".into() };
        match (kind, rest.parse::<usize>()) {
            ("$", Ok(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes).unwrap();
                String::from_utf8_lossy(&bytes[..length]).into()
            }
            ("*" | ">" | "%", Ok(count)) => {
                let parts: Vec<String> = (0..count * if kind == "%" { 2 } else { 1 }).map(|_| self.read()).collect();
                format!("{}[{}]", if kind == ">" { ">" } else { "" }, parts.join(" "))
            }
            _ => rest.into(),
        }
    }

    /// Sends a command, again while it is not executed.
    pub(crate) fn command(&mut self, line: &str) -> String {
        let attempt = || {
            self.send(line);
            self.read()
        };
        wait_for_blocking(line, attempt, |reply| is_executed(reply))
    }

    /// Checks lines of the form `command => reply`. Without a command, only reads.
    #[track_caller]
    pub(crate) fn check(&mut self, lines: &str) {
        for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (command, expected) = line.split_once("=> ").unwrap();
            let reply = if command.is_empty() { self.read() } else { self.command(command) };
            assert_eq!(reply, expected, "{line}");
        }
    }
}

#[tokio::test]
async fn swap_disconnects_subscribers_of_its_events() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &["--nodes", "1", "--redis", "127.0.0.1:0"]);
    let (mut redis, mut subscriber) = (Redis::connect(cluster.ready()), Redis::connect(cluster.ready()));
    let subscribe = "SUBSCRIBE __keyevent@0__:set => [subscribe __keyevent@0__:set 1]";
    redis.check("CONFIG SET notify-keyspace-events E$ => OK");
    subscriber.check(subscribe);
    redis.check("SWAPDB 0 1 => OK");
    subscriber.check("=> closed");
    // A client that subscribes while the events are being started again is disconnected, too.
    wait_until("a subscriber gets the events of the new database", async || {
        let mut subscriber = Redis::connect(cluster.ready());
        subscriber.command("SUBSCRIBE __keyevent@0__:set");
        redis.check("SELECT 1 => OK\nSET old 1 => OK\nSELECT 0 => OK\nSET new 1 => OK");
        let event = subscriber.read();
        assert!(["closed", "[message __keyevent@0__:set new]"].contains(&&event[..]), "{event}");
        event != "closed"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_balancer_tells_expired_from_deleted_keys() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--nodes", "1", "--shards", "1", "--redis", "127.0.0.1:0"];
    let cluster = Cluster::start(binary(), folder.path(), &flags);
    let args = ["balancer", "--nodes", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let late = Server::start(binary(), &args);
    let (mut writer, mut subscriber) = (Redis::connect(cluster.ready()), Redis::connect(late.ready()));
    subscriber.check(
        "CONFIG SET notify-keyspace-events Egx => OK
         PSUBSCRIBE __keyevent@0__:* => [psubscribe __keyevent@0__:* 1]",
    );
    signal(late.pid(), "STOP");
    writer.check("SET cancelled 1 EX 1000 => OK\n DEL cancelled => 1\n SET timer 1 PX 50 => OK");
    wait_until("the key has expired", async || writer.command("EXISTS timer") == "0").await;
    signal(late.pid(), "CONT");
    subscriber.check(
        "=> [pmessage __keyevent@0__:* __keyevent@0__:del cancelled]
         => [pmessage __keyevent@0__:* __keyevent@0__:expired timer]",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_cross_balancers_and_survive_a_failover() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--shards", "1", "--spawn", "process", "--redis", "127.0.0.1:0"];
    let cluster = Cluster::start(binary(), folder.path(), &flags);
    let args = ["balancer", "--nodes", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let other = Server::start(binary(), &args);
    let client = cluster.client().await;
    let mut publisher = Redis::connect(cluster.ready());
    let (mut remote, mut local) = (Redis::connect(other.ready()), Redis::connect(cluster.ready()));

    publisher.check("PUBLISH news 0 => 0\n PUBSUB CHANNELS => []");
    assert!(client.keyspace("redis-channels").await.is_err(), "only a subscription creates the keyspace");
    remote.check(
        "SUBSCRIBE news sport => [subscribe news 1]
         => [subscribe sport 2]
         SSUBSCRIBE news => [ssubscribe news 1]
         PING => [pong ]",
    );
    assert!(remote.command("GET a").starts_with("ERR Can't execute 'get': only "));
    local.command("HELLO 3");
    local.check("PSUBSCRIBE n* => >[psubscribe n* 1]\n PING => PONG");
    publisher.check(
        "PUBLISH news 1 => 2
         SPUBLISH news 2 => 1
         MULTI => OK
         PUBLISH sport 3 => QUEUED
         SET a 1 => QUEUED
         EXEC => [1 OK]
         PUBSUB CHANNELS => [news sport]
         PUBSUB NUMSUB news none => [news 1 none 0]
         PUBSUB NUMPAT => 1",
    );
    local.check("=> >[pmessage n* news 1]\n RESET => RESET");
    remote.check(
        "=> [message news 1]
         => [smessage news 2]
         => [message sport 3]
         UNSUBSCRIBE sport => [unsubscribe sport 1]",
    );
    publisher.check("PUBLISH sport 4 => 0\n PUBSUB NUMPAT => 0");

    // The shard of the channels was created last, so it has the highest id.
    let nodes = node_statuses(&client).await;
    let led =
        nodes.iter().flat_map(|node| node.replicas.iter().filter(|one| one.leads).map(|one| (one.shard, node.process)));
    let (_, leader) = led.max().unwrap();
    for number in 0..40 {
        if number == 20 {
            signal(leader, "KILL");
        }
        // On an overloaded machine the failover may outlast the command. The message must arrive even then.
        let reply = publisher.command(&format!("PUBLISH news {number}"));
        assert!(reply == "1" || number >= 20 && reply.starts_with("UNKNOWN "), "message {number}: {reply}");
    }
    (0..40).for_each(|number| remote.check(&format!("=> [message news {number}]")));

    drop(remote);
    wait_until("the subscription has ended", async || publisher.command("PUBSUB NUMSUB news") == "[news 0]").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn notifications_and_messages_follow_access_rights() {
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
    let (mut owner, mut web) = (Redis::connect(cluster.ready()), Redis::connect(cluster.ready()));
    owner.check(&format!("AUTH {} => OK", access(&["create", "owner", "--write", "default"])));
    web.check(&format!("AUTH {} => OK", access(&["create", "web", "--read", "default/web/"])));
    for line in ["SUBSCRIBE other", "PUBLISH web/a 1", "PUBSUB NUMSUB other", "CONFIG SET notify-keyspace-events KA"] {
        assert!(web.command(line).starts_with("NOPERM "), "{line}");
    }
    owner.check("CLIENT KILL TYPE normal => 0\n ACL WHOAMI => owner\n CONFIG SET notify-keyspace-events EA => OK");
    web.check("PSUBSCRIBE * => [psubscribe * 1]");
    owner.check("PUBLISH other 1 => 1\n PUBLISH web/a 2 => 1");
    web.check("=> [pmessage * web/a 2]");
    owner.check("SET other 1 => OK\n SET web/a 1 => OK\n HSET web/h f 1 => 1\n DEL web/a => 1\n SET web/b 1 => OK");
    web.check(
        "=> [pmessage * __keyevent@0__:set web/a]
         => [pmessage * __keyevent@0__:hwrite web/h]
         => [pmessage * __keyevent@0__:del web/a]
         => [pmessage * __keyevent@0__:set web/b]",
    );
    owner.check("SET web/c 1 PX 1 => OK");
    web.check("=> [pmessage * __keyevent@0__:set web/c]\n => [pmessage * __keyevent@0__:expired web/c]");
    access(&["revoke", "web"]);
    web.check("=> closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_read_ahead_unblocked_and_killed() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--nodes", "1", "--shards", "1", "--redis", "127.0.0.1:0"];
    let cluster = Cluster::start(binary(), folder.path(), &flags);
    let (mut redis, mut other) = (Redis::connect(cluster.ready()), Redis::connect(cluster.ready()));

    // More than the socket buffers hold in either direction.
    let (word, count) = ("x".repeat(100_000), 400);
    (0..count).for_each(|_| redis.send(&format!("*2\r\n$4\r\nECHO\r\n${}\r\n{word}", word.len())));
    assert!((0..count).all(|_| redis.read() == word));

    redis.send("CLIENT REPLY SKIP\r\nECHO 1\r\nECHO 2\r\nCLIENT REPLY OFF\r\nECHO 3\r\nCLIENT REPLY ON");
    redis.check("=> 2\n => OK\n COMMAND GETKEYS MSET a 1 b 2 => [a b]\n WAITAOF 1 0 0 => [1 0]");

    let id = other.command("CLIENT ID");
    other.send("BLPOP jobs 0");
    wait_until("the client is blocked", async || redis.command(&format!("CLIENT LIST ID {id}")).contains("flags=b"))
        .await;
    redis.check(&format!("CLIENT UNBLOCK {id} ERROR => 1"));
    other.check("=> UNBLOCKED client unblocked via CLIENT UNBLOCK");
    redis.check(&format!("CLIENT UNBLOCK {id} => 0\n CLIENT KILL ID {id} => 1"));
    other.check("=> closed");
}

#[test]
fn subscription_to_an_unsent_event_logs_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &["--nodes", "1", "--shards", "1"]);
    let args = ["balancer", "--nodes", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let mut balancer = Server::start(binary(), &args);
    Redis::connect(balancer.ready()).check("SUBSCRIBE __keyevent@0__:hset => [subscribe __keyevent@0__:hset 1]");
    wait_for_blocking("the warning is logged", || balancer.stderr(), |log| log.contains("which is never sent"));
}

#[test]
fn transaction_accepts_harmless_commands() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &["--nodes", "1", "--redis", "127.0.0.1:0"]);
    let mut redis = Redis::connect(cluster.ready());
    redis.check(
        "SELECT 3 => OK
         SET a 1 => OK
         MULTI => OK
         CLIENT SETNAME cart => QUEUED
         INCR a => QUEUED
         SELECT 3 => QUEUED
         WAIT 0 0 => QUEUED
         ROLE => QUEUED
         INFO nothing => QUEUED
         CLIENT GETNAME => QUEUED
         EXEC => [OK 2 OK 0 [master 0 []]  cart]
         MULTI => OK
         CLIENT SETNAME other => QUEUED
         DISCARD => OK
         CLIENT GETNAME => cart",
    );
    let script = |database: u32| format!("EVAL \"redis.call('SELECT', {database}) return redis.call('INCR', 'a')\" 0");
    assert_eq!(redis.command(&script(3)), "3");
    assert!(redis.command(&script(0)).contains("in database 3 cannot use database 0"));
    redis.check("MULTI => OK");
    (0..100).for_each(|_| redis.check("COMMAND => QUEUED"));
    assert!(redis.command("COMMAND").contains("more than 100 commands"));
}

#[test]
fn largest_value_is_stored_and_published_together() {
    let folder = tempfile::tempdir().unwrap();
    // Neither the change buffer nor the pool for messages is as large as the message.
    let small = ["--change-buffer-bytes", "4MiB", "--balancer-memory-bytes", "416MiB"];
    let flags = [&["--nodes", "1", "--shards", "1", "--redis", "127.0.0.1:0"], &small[..]].concat();
    let cluster = Cluster::start(binary(), folder.path(), &flags);
    let args = ["balancer", "--nodes", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let other = Server::start(binary(), &args);
    let mut publisher = Redis::connect(cluster.ready());
    let mut subscriber = Redis::connect(other.ready());
    subscriber.check("SUBSCRIBE r => [subscribe r 1]");
    let value = "0123456789abcdef".repeat(1 << 20);
    let bulk = format!("${}\r\n{value}", value.len());
    let is_message = |text: String| text == format!("[message r {value}]");

    publisher.check("MULTI => OK");
    publisher.send(&format!("*4\r\n$5\r\nSETEX\r\n$1\r\nr\r\n$3\r\n600\r\n{bulk}"));
    publisher.send(&format!("*3\r\n$7\r\nPUBLISH\r\n$1\r\nr\r\n{bulk}"));
    publisher.check("=> QUEUED\n => QUEUED\n EXEC => [OK 1]");
    assert!(is_message(subscriber.read()));
    publisher.check(r#"EVAL "return redis.call('PUBLISH', 'r', redis.call('GET', 'r'))" 0 => 1"#);
    assert!(is_message(subscriber.read()));
}

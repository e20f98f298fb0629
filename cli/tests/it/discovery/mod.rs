//! How clients of Redis and etcd find the members: Sentinel and `MemberList`.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

mod lost_member;

use crate::redis::{Redis, execute};
use serde_json::{Value, json};
use shkv_tests::{Frozen, Server, TIMEOUT, free_addr, signal, wait_for_blocking};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output};

const SHKV: &str = env!("CARGO_BIN_EXE_shkv");
const QUERY: &str = "SENTINEL get-master-addr-by-name mymaster";

fn shkv(addr: &str, line: &str) -> Output {
    Command::new(SHKV).env("SHKV_ADDR", addr).args(line.split(' ')).output().unwrap()
}

/// Three members with listeners for Redis, Sentinel and etcd.
struct Members {
    running: Vec<Server>,
    addrs: Vec<String>,
    folder: tempfile::TempDir,
}

impl Members {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut members = Self { running: vec![], addrs: (0..3).map(|_| free_addr()).collect(), folder };
        members.running = std::thread::scope(|scope| {
            let members = &members;
            let starting: Vec<_> = (0..3).map(|at| scope.spawn(move || members.start_one(at))).collect();
            starting.into_iter().map(|member| member.join().unwrap()).collect()
        });
        // The first member may create the cluster alone, and would then have a majority without the others.
        let shards = || serde_json::from_slice(&shkv(&members.addrs[0], "shards --output json").stdout).ok();
        wait_for_blocking("all members vote", shards, |found| found.as_ref().is_some_and(have_three_voters));
        assert!(shkv(&members.addrs[0], "status --wait 1m").status.success());
        let sentinels = || members.sentinel(0).command_line("SENTINEL SENTINELS mymaster").matches("runid").count();
        wait_for_blocking("the members know each other", sentinels, |count| *count == 2);
        members
    }

    fn start_one(&self, at: usize) -> Server {
        let line = format!(
            "serve --bootstrap --name m{at} --join {} --listen {} --node-listen 127.0.0.1:0 --http 127.0.0.1:0 --redis 127.0.0.1:0 \
             --sentinel 127.0.0.1:0 --etcd 127.0.0.1:0 --etcd 127.0.0.1:0=own{at} --data",
            self.addrs.join(","),
            self.addrs[at]
        );
        let data = self.folder.path().join(at.to_string());
        Server::start(Path::new(SHKV), &line.split(' ').chain(data.to_str()).collect::<Vec<_>>())
    }

    fn listener(&self, at: usize, pointer: &str) -> String {
        self.running[at].ready().pointer(pointer).unwrap().as_str().unwrap().to_owned()
    }

    fn sentinel(&self, at: usize) -> Redis {
        Redis::connect_to(&self.listener(at, "/sentinel"))
    }

    /// Waits until the Sentinels of these members name the same one of them, and returns it.
    fn primary(&self, of: &[usize]) -> usize {
        let read = || {
            let named: Vec<String> = of.iter().map(|at| self.sentinel(*at).command_line(QUERY)).collect();
            let is_named = |at: &usize| named.iter().all(|reply| *reply == as_reply(&self.listener(*at, "/redis")));
            of.iter().copied().find(is_named)
        };
        wait_for_blocking("the Sentinels agree", read, Option::is_some).unwrap()
    }
}

fn have_three_voters(shards: &Value) -> bool {
    let mut replicas = shards["shards"].as_array().into_iter().flatten().map(|shard| &shard["replicas"]).peekable();
    replicas.peek().is_some() && replicas.all(|replicas| (0..3).all(|at| replicas[at]["role"] == "voter"))
}

fn as_reply(addr: &str) -> String {
    format!("[\"{}\"]", addr.replace(':', "\" \""))
}

/// Sends a call without fields to the gateway, with this `Host`.
fn call_gateway(addr: &str, host: &str, path: &str) -> Value {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "POST /v3/{path} HTTP/1.0\r\nhost: {host}\r\ncontent-length: 0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

/// Waits until `MemberList` has exactly these addresses, and returns the members.
fn wait_for_members(addr: &str, host: &str, expected: &[String]) -> Vec<Value> {
    let mut expected: Vec<Value> = expected.iter().map(|addr| format!("http://{addr}").into()).collect();
    expected.sort_by_key(Value::to_string);
    let list = || call_gateway(addr, host, "cluster/member/list")["members"].as_array().cloned().unwrap_or_default();
    wait_for_blocking("the members are listed", list, |members| {
        let mut urls: Vec<Value> =
            members.iter().flat_map(|member| member["clientURLs"].as_array().unwrap().clone()).collect();
        urls.sort_by_key(Value::to_string);
        urls == expected
    })
}

#[test]
fn sentinel_announces_the_next_member() {
    let mut members = Members::start();
    let first = members.primary(&[0, 1, 2]);
    let others = [(first + 1) % 3, (first + 2) % 3];
    let mut subscriber = members.sentinel(others[0]);
    subscriber.check_replies(
        r#"SUBSCRIBE +switch-master => ["subscribe" "+switch-master" 1]
           PSUBSCRIBE * => ["psubscribe" "*" 2]
           PING => ["pong" ""]"#,
    );
    assert!(subscriber.command_line("SENTINEL MASTERS").starts_with("ERR Can't execute 'sentinel'"));
    assert_eq!(execute(&mut Redis::connect_to(&members.listener(first, "/redis")), "SET kept 1"), "OK");

    signal(members.running[first].pid(), "KILL");
    let second = members.primary(&others);
    let [old, new] = [first, second].map(|at| members.listener(at, "/redis").replace(':', " "));
    let switch = subscriber.read_reply();
    assert!(switch.starts_with(&format!(r#"["message" "+switch-master" "mymaster {old} "#)), "{switch}");
    assert_eq!(subscriber.read_reply(), switch.replace(r#""message""#, r#""pmessage" "*""#));
    // On an overloaded machine the other member can be named first.
    let mut messages = std::iter::once(switch).chain(std::iter::repeat_with(|| subscriber.read_reply()));
    assert!(messages.any(|message| message.ends_with(&format!("{new}\"]"))));
    assert_eq!(execute(&mut Redis::connect_to(&members.listener(second, "/redis")), "GET kept"), "\"1\"");

    members.running[first] = members.start_one(first);
    members.primary(&[0, 1, 2]);
}

#[test]
fn member_without_a_majority_dismisses_its_clients() {
    let members = Members::start();
    let alone = members.primary(&[0, 1, 2]);
    let mut connections =
        ["/redis", "/sentinel", "/etcd/0"].map(|port| TcpStream::connect(members.listener(alone, port)).unwrap());
    let frozen = Frozen::new(&[1, 2].map(|offset| members.running[(alone + offset) % 3].pid()));
    for connection in &mut connections {
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        assert_eq!(connection.read(&mut [0]).unwrap(), 0);
    }
    // A client that still comes is disconnected, too, without an error that it would not expect of Redis.
    let late = ["GET key", "INCR key", "BRPOP list 0", "MULTI\r\nSET key 1\r\nEXEC"].map(|line| {
        let mut late = TcpStream::connect(members.listener(alone, "/redis")).unwrap();
        late.set_read_timeout(Some(TIMEOUT)).unwrap();
        late.write_all(format!("{line}\r\n").as_bytes()).unwrap();
        late
    });
    for replies in late.map(|connection| std::io::read_to_string(connection).unwrap()) {
        assert!(!replies.contains('-'), "{replies}");
    }
    let mut sentinel = members.sentinel(alone);
    assert_eq!(sentinel.command_line(QUERY), "none");
    assert!(sentinel.command_line("SENTINEL MASTERS").contains(r#""flags" "s_down,master,disconnected""#));
    assert!(sentinel.command_line("SENTINEL CKQUORUM mymaster").starts_with("NOQUORUM"));
    drop(frozen);
    members.primary(&[0, 1, 2]);
}

#[test]
fn member_keeps_its_clients_after_a_pause() {
    let members = Members::start();
    let paused = members.primary(&[0, 1, 2]);
    let mut redis = Redis::connect_to(&members.listener(paused, "/redis"));
    assert_eq!(redis.command_line("PING"), "PONG");
    let frozen = Frozen::new(&[members.running[paused].pid()]);
    let others = [1, 2].map(|offset| (paused + offset) % 3);
    members.primary(&others);
    let nodes = || String::from_utf8(shkv(&members.addrs[others[0]], "nodes").stdout).unwrap();
    wait_for_blocking("the member counts as down", nodes, |text| text.contains("down"));
    drop(frozen);
    members.primary(&[0, 1, 2]);
    assert_eq!(redis.command_line("PING"), "PONG");
}

#[test]
fn member_list_has_the_ready_listeners_of_the_keyspace() {
    let members = Members::start();
    let all = [0, 1, 2].map(|at| members.listener(at, "/etcd/0"));
    let listed = wait_for_members(&all[0], &all[0], &all);
    for (at, addr) in all.iter().enumerate() {
        let status = || call_gateway(addr, addr, "maintenance/status");
        let status = wait_for_blocking("the keyspace is available", status, |status| status["error"].is_null());
        let own = listed.iter().find(|member| member["ID"] == status["header"]["member_id"]).unwrap();
        assert_eq!((&own["name"], &own["clientURLs"]), (&json!(format!("m{at}")), &json!([format!("http://{addr}")])));
        assert!(listed.iter().any(|member| member["ID"] == status["leader"]), "{status}");
    }
    wait_for_members(&all[1], "proxy:80", &[&all[..], &["proxy:80".into()]].concat());
    let own = members.listener(1, "/etcd/1");
    wait_for_members(&own, &own, std::slice::from_ref(&own));
    signal(members.running[2].pid(), "KILL");
    wait_for_members(&all[0], &all[0], &all[..2]);
}

#[test]
fn sentinel_answers_what_clients_ask() {
    let flags = "--redis 127.0.0.1:0 --sentinel 127.0.0.1:0=cache --advertise-redis db.example:7000 --nodes 1";
    let (_data, cluster) = crate::backup::start(&flags.split(' ').collect::<Vec<_>>());
    let mut sentinel = Redis::connect_to(cluster.ready()["sentinel"].as_str().unwrap());
    let query = || sentinel.command_line("sentinel GET-MASTER-ADDR-BY-NAME cache");
    wait_for_blocking("a member is named", query, |reply| *reply == as_reply("db.example:7000"));
    sentinel.check_replies(
        r#"SENTINEL get-primary-addr-by-name cache => ["db.example" "7000"]
           SENTINEL get-master-addr-by-name mymaster => none
           SENTINEL master mymaster => ERR No such master with that name
           SENTINEL slaves cache => []
           SENTINEL replicas cache => []
           SENTINEL sentinels cache => []
           SENTINEL master => ERR wrong number of arguments for 'sentinel|master' command
           SENTINEL => ERR wrong number of arguments for 'sentinel' command
           ROLE => ["sentinel" ["cache"]]
           CLIENT SETNAME me => OK
           CLIENT GETNAME => "me"
           CLIENT SETINFO lib-name jedis => OK
           CLIENT TRACKING ON OPTIN => OK
           ECHO x => "x"
           UNSUBSCRIBE => ["unsubscribe" nil 0]
           SET a 1 => ERR unknown command 'SET': this is the port of Sentinel, not of Redis
           PING => PONG"#,
    );
    let master = sentinel.command_line("SENTINEL master cache");
    assert!(master.starts_with(r#"["name" "cache" "ip" "db.example" "port" "7000""#), "{master}");
    assert!(master.contains(r#""flags" "master""#) && master.contains(r#""num-other-sentinels" "0""#), "{master}");
    assert_eq!(sentinel.command_line("SENTINEL masters"), format!("[{master}]"));
    assert!(sentinel.command_line("SENTINEL failover cache").contains("shkv transfer"));
    let info = sentinel.command_line("INFO");
    assert!(
        info.contains("redis_mode:sentinel") && info.contains("name=cache,status=ok,address=db.example:7000"),
        "{info}"
    );
    assert!(sentinel.command_line("HELLO 3").contains(r#""proto" 3 "id" 1 "mode" "sentinel""#));
    assert_eq!(sentinel.command_line(QUERY), "nil");
    let many = format!("SUBSCRIBE{}", (0..200).map(|number| format!(" {number}")).collect::<String>());
    assert!(sentinel.command_line(&many).contains("at most 128 subscriptions"));
    assert_eq!(sentinel.command_line("QUIT"), "OK");
}

#[test]
fn sentinel_of_a_closed_cluster_needs_a_token() {
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret").display().to_string();
    std::fs::write(&secret, shkv("127.0.0.1:1", "secret").stdout).unwrap();
    let flags = ["--secret-file", &secret, "--redis", "127.0.0.1:0", "--sentinel", "127.0.0.1:0", "--nodes", "1"];
    let (_data, cluster) = crate::backup::start(&flags);
    let access = |line: &str| shkv(&cluster.addr(), &format!("access {line} --secret-file {secret}"));
    let token = String::from_utf8(access("create web --read default").stdout).unwrap();
    let mut sentinel = Redis::connect_to(cluster.ready()["sentinel"].as_str().unwrap());
    for line in [QUERY, "INFO", "ROLE", "SUBSCRIBE +switch-master", "HELLO 3", "PING"] {
        assert!(sentinel.command_line(line).starts_with("NOAUTH"), "{line}");
    }
    assert!(sentinel.command_line("AUTH wrong").starts_with("WRONGPASS"));
    assert_eq!(sentinel.command(&["AUTH", token.trim()]), "OK");
    let redis = as_reply(cluster.ready()["redis"].as_str().unwrap());
    wait_for_blocking("a member is named", || sentinel.command_line(QUERY), |reply| *reply == redis);

    let mut subscriber = TcpStream::connect(cluster.ready()["sentinel"].as_str().unwrap()).unwrap();
    subscriber.set_read_timeout(Some(TIMEOUT)).unwrap();
    subscriber.write_all(format!("AUTH {}\r\nSUBSCRIBE +switch-master\r\n", token.trim()).as_bytes()).unwrap();
    let mut first = [0; 3];
    subscriber.read_exact(&mut first).unwrap();
    assert_eq!(&first, b"+OK");
    assert!(access("revoke web").status.success());
    assert!(
        std::io::read_to_string(subscriber).unwrap().contains("+switch-master"),
        "it is subscribed until it is closed"
    );
}

#[test]
fn inconsistent_options_of_discovery_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    for (flags, error) in [
        ("--sentinel 127.0.0.1:0", "--redis"),
        ("--redis 127.0.0.1:0 --sentinel 26379", "HOST:PORT=NAME"),
        ("--redis 127.0.0.1:0 --sentinel 127.0.0.1:0 --advertise-redis 0.0.0.0", "only valid for listening"),
        ("--etcd 127.0.0.1:0 --etcd 127.0.0.1:0=b --advertise-etcd a:1", "one address for each listener"),
    ] {
        let output = shkv("127.0.0.1:1", &format!("up --data {} {flags}", folder.path().display()));
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && text.contains(error), "{flags}: {text}");
    }
}

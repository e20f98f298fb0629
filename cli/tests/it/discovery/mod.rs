//! How clients of Redis and etcd find the members: Sentinel and `MemberList`.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

mod departed;
mod lost_member;
mod pauses;
pub(crate) mod slots;

use crate::binaries::binary;
use crate::redis::{Redis, execute};
use serde_json::{Value, json};
use shkv_tests::{Frozen, Server, TIMEOUT, free_addr, signal, wait_for_blocking, wait_for_blocking_within};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Output};

const QUERY: &str = "SENTINEL get-master-addr-by-name mymaster";

fn shkv(addr: &str, line: &str) -> Output {
    Command::new(binary()).env("SHKV_ADDR", addr).args(line.split(' ')).output().unwrap()
}

/// Sends a command and `QUIT` over a new connection. Returns the words of the replies, or nothing if the listener
/// closes the connection instead.
fn ask(addr: &str, line: &str) -> String {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut replies = String::new();
    let asked =
        stream.write_all(format!("{line}\r\nQUIT\r\n").as_bytes()).and_then(|()| stream.read_to_string(&mut replies));
    assert!(!asked.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock), "{line} has timed out");
    Vec::from_iter(replies.lines().filter(|line| !line.starts_with(['*', '$']) && *line != "+OK")).join(" ")
}

/// Connects to a Sentinel once it accepts clients.
fn connect_when_present(addr: &str) -> Redis {
    wait_for_blocking("Sentinel accepts clients", || ask(addr, "PING"), |reply| !reply.is_empty());
    Redis::connect_to(addr)
}

/// Three members with listeners for Redis, Sentinel and etcd.
pub(crate) struct Members {
    running: Vec<Server>,
    addrs: Vec<String>,
    folder: tempfile::TempDir,
    flags: &'static [&'static str],
}

impl Members {
    fn start() -> Self {
        Self::start_with(&[])
    }

    fn start_with(flags: &'static [&'static str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut members = Self { running: vec![], addrs: (0..3).map(|_| free_addr()).collect(), folder, flags };
        members.running = std::thread::scope(|scope| {
            let members = &members;
            let starting: Vec<_> = (0..3).map(|at| scope.spawn(move || members.start_one(at))).collect();
            starting.into_iter().map(|member| member.join().unwrap()).collect()
        });
        let shards = || serde_json::from_slice(&shkv(&members.addrs[0], "shards --output json").stdout).ok();
        wait_for_blocking("all members vote", shards, |found| found.as_ref().is_some_and(have_three_voters));
        assert!(shkv(&members.addrs[0], "status --wait 1m").status.success());
        let sentinels =
            || [0, 1, 2].map(|at| members.ask_sentinel(at, "SENTINEL SENTINELS mymaster").matches("runid").count());
        wait_for_blocking("the members know each other", sentinels, |counts| *counts == [2; 3]);
        members
    }

    fn start_one(&self, at: usize) -> Server {
        let line = format!(
            "serve --bootstrap --name m{at} --domain zone{at} --join {} --listen {} --node-listen 127.0.0.1:0 --http 127.0.0.1:0 \
             --redis 127.0.0.1:0 --sentinel 127.0.0.1:0 --etcd 127.0.0.1:0 --etcd 127.0.0.1:0=own{at} --data",
            self.addrs.join(","),
            self.addrs[at]
        );
        let data = self.folder.path().join(at.to_string());
        Server::start(
            binary(),
            &line.split(' ').chain(data.to_str()).chain(self.flags.iter().copied()).collect::<Vec<_>>(),
        )
    }

    fn listener(&self, at: usize, pointer: &str) -> String {
        self.running[at].ready().pointer(pointer).unwrap().as_str().unwrap().to_owned()
    }

    fn sentinel(&self, at: usize) -> Redis {
        connect_when_present(&self.listener(at, "/sentinel"))
    }

    fn ask_sentinel(&self, at: usize, line: &str) -> String {
        ask(&self.listener(at, "/sentinel"), line)
    }

    /// Waits until the Sentinels of these members name the same one of them, and returns it.
    fn primary(&self, of: &[usize]) -> usize {
        let read = || {
            let named: Vec<String> = of.iter().map(|at| self.ask_sentinel(*at, QUERY)).collect();
            let is_named =
                |at: &usize| named.iter().all(|reply| *reply == self.listener(*at, "/redis").replace(':', " "));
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

    let replicas = members.ask_sentinel(others[0], "SENTINEL REPLICAS mymaster");

    signal(members.running[first].pid(), "KILL");
    let second = members.primary(&others);
    // StackExchange.Redis must have known the next master, and no client may take it for a usable replica.
    assert!(replicas.contains(&format!("name {} ", members.listener(second, "/redis"))), "{replicas}");
    assert_eq!(replicas.matches("flags s_down,slave,disconnected").count(), 2, "{replicas}");
    let master = members.ask_sentinel(second, "SENTINEL MASTER mymaster");
    assert!(master.contains("num-other-sentinels 2"), "{master}");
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
fn drained_member_sends_its_clients_to_another() {
    let members = Members::start();
    let drained = members.primary(&[0, 1, 2]);
    let addr = members.listener(drained, "/redis");
    let mut worker = TcpStream::connect(&addr).unwrap();
    worker.set_read_timeout(Some(TIMEOUT)).unwrap();
    worker.write_all(b"BRPOP jobs 0\r\n").unwrap();
    wait_for_blocking("the worker blocks", || ask(&addr, "CLIENT LIST"), |list| list.contains("flags=b"));
    let output = shkv(&members.addrs[0], &format!("drain m{drained}"));
    assert!(output.status.success(), "{output:?}");
    assert_eq!(worker.read(&mut [0]).unwrap(), 0);
    assert_ne!(members.ask_sentinel(drained, QUERY), addr.replace(':', " "));
    assert_eq!(execute(&mut Redis::connect_to(&addr), "INCR count"), "1", "a client with a fixed address is served");
}

#[test]
fn only_the_named_member_has_the_role_of_master() {
    let mut members = Members::start_with(&["--sentinel-roles"]);
    let wait_for_roles = |members: &Members| {
        let role = |at| ask(&members.listener(at, "/redis"), "ROLE\r\nINFO replication");
        let read = || (members.primary(&[0, 1, 2]), [0, 1, 2].map(role));
        let agree = |(primary, roles): &(usize, [String; 3])| {
            let expected = (0..3).map(|at| if at == *primary { "master" } else { "slave" });
            roles
                .iter()
                .zip(expected)
                .all(|(text, role)| text.starts_with(role) && text.contains(&format!("role:{role}")))
        };
        wait_for_blocking("one member is the master", read, agree).0
    };
    let first = wait_for_roles(&members);
    let mut at_replica = TcpStream::connect(members.listener((first + 1) % 3, "/redis")).unwrap();
    at_replica.set_read_timeout(Some(TIMEOUT)).unwrap();
    at_replica.write_all(b"PING\r\n").unwrap();
    at_replica.peek(&mut [0]).unwrap();
    signal(members.running[first].pid(), "KILL");
    std::io::read_to_string(at_replica).expect("the switch closes the connection");
    members.running[first] = members.start_one(first);
    wait_for_roles(&members);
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
    // Lettuce and StackExchange.Redis stay with a listener that completes their handshake.
    let handshakes = || ["/sentinel", "/redis"].map(|port| ask(&members.listener(alone, port), "HELLO 3"));
    wait_for_blocking("the member looks absent", handshakes, |replies| *replies == ["", ""]);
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
fn member_list_has_the_listeners_of_the_keyspace() {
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
    let replicas = || members.ask_sentinel(0, "SENTINEL SENTINELS mymaster");
    wait_for_blocking("the loss is noticed", replicas, |reply| reply.contains("s_down"));
    wait_for_members(&all[0], &all[0], &all);
}

#[test]
fn sentinel_answers_what_clients_ask() {
    let flags = "--redis 127.0.0.1:0 --sentinel 127.0.0.1:0=cache --advertise-redis db.example:7000 --nodes 1";
    let (_data, cluster) = crate::backup::start(&flags.split(' ').collect::<Vec<_>>());
    let mut sentinel = connect_when_present(cluster.ready()["sentinel"].as_str().unwrap());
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
    assert!(
        sentinel.command_line("HELLO 3").contains(r#""proto" 3 "id""#)
            && sentinel.command_line("HELLO").contains(r#""mode" "sentinel""#)
    );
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
    let mut sentinel = connect_when_present(cluster.ready()["sentinel"].as_str().unwrap());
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

#[test]
fn sentinel_follows_the_preferred_domain() {
    let members = Members::start();
    let run = |line: &str| shkv(&members.addrs[0], line);
    let json_of = |line: &str| serde_json::from_slice::<Value>(&run(&format!("{line} --output json")).stdout).unwrap();
    for (words, cause) in [("prefer", "DOMAIN"), ("prefer zone3", "zone2"), ("spread zone1", "only `prefer`")] {
        let refused = run(&format!("cluster leaders {words}"));
        assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains(cause), "{refused:?}");
    }
    let wanted = (members.primary(&[0, 1, 2]) + 1) % 3;
    let domain = format!("zone{wanted}");
    assert_eq!(json_of(&format!("cluster leaders prefer {domain}"))["preferred_domains"], json!([domain]));
    // It may just have followed the first leader, and does so only once a minute.
    let primary = || members.primary(&[0, 1, 2]);
    wait_for_blocking_within(TIMEOUT * 3, "Sentinel has followed", primary, |primary| *primary == wanted);

    assert_eq!(json_of("nodes")["round_trips"][2]["domains"], json!(["zone1", "zone2"]));
    assert!(String::from_utf8_lossy(&run("nodes").stdout).contains("ROUND TRIP"));
    assert_eq!(json_of("cluster leaders auto")["preferred_domains"], json!([]));
}

//! Redis clients: reads and writes, transactions, pipelines, access tokens, and a leader that is killed while they increment
//! counters.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test waits, and panics on errors")]

use crate::binaries::binary;
use shkv_client::{Client, ClientConfig, NodeStatus};
use shkv_tests::{Cluster, TIMEOUT, signal, wait_for_blocking, wait_for_nodes, wait_until_blocking};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

/// A client that sends commands, and returns replies as text.
pub(crate) struct Redis(BufReader<TcpStream>);

impl Redis {
    pub(crate) fn connect(cluster: &Cluster) -> Self {
        Self::connect_to(cluster.ready()["redis"].as_str().expect("the ready line has `redis`"))
    }

    /// Sends inline commands in one write, and returns their replies.
    pub(crate) fn pipeline(&mut self, lines: &[&str]) -> Vec<String> {
        self.0.get_mut().write_all((lines.join("\r\n") + "\r\n").as_bytes()).unwrap();
        lines.iter().map(|_| self.read_reply()).collect()
    }

    pub(crate) fn connect_to(addr: &str) -> Self {
        let stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    pub(crate) fn send(&mut self, message: &[&str]) {
        let parts: String = message.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        self.0.get_mut().write_all(format!("*{}\r\n{parts}", message.len()).as_bytes()).unwrap();
    }

    pub(crate) fn command(&mut self, message: &[&str]) -> String {
        self.send(message);
        self.read_reply()
    }

    /// Sends a command whose arguments are separated by spaces.
    pub(crate) fn command_line(&mut self, line: &str) -> String {
        self.command(&line.split(' ').collect::<Vec<_>>())
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        line.strip_suffix("\r\n").unwrap_or_else(|| panic!("not a whole line: {line:?}")).to_owned()
    }

    pub(crate) fn read_reply(&mut self) -> String {
        let line = self.read_line();
        let (kind, rest) = line.split_at(1);
        match kind {
            "+" | "-" | ":" => rest.to_owned(),
            "_" => "nil".into(),
            "," => rest.to_owned(),
            "$" if rest == "-1" => "nil".into(),
            "*" if rest == "-1" => "none".into(),
            "$" => {
                let mut bytes = vec![0; rest.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut bytes).unwrap();
                bytes.truncate(bytes.len() - 2);
                format!("\"{}\"", bytes.escape_ascii())
            }
            "*" | "%" | "~" => {
                let count = rest.parse::<usize>().unwrap() * if kind == "%" { 2 } else { 1 };
                let parts: Vec<String> = (0..count).map(|_| self.read_reply()).collect();
                format!("[{}]", parts.join(" "))
            }
            _ => panic!("not a reply: {line}"),
        }
    }

    /// Runs commands, one per line, and checks the reply after `=>`. A reply `ttl N` stands for the remaining seconds
    /// of an expiry that was set to N, of which a slow machine may have used up some.
    pub(crate) fn check_replies(&mut self, lines: &str) {
        for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (command, answer) = line.split_once(" => ").unwrap();
            let reply = self.command_line(command);
            match answer.strip_prefix("ttl ") {
                Some(seconds) => assert_eq!(round_ttl(&reply), seconds, "{command} returned {reply}"),
                None => assert_eq!(reply, answer, "{command}"),
            }
        }
    }
}

/// Sets a flag when it is dropped, so that a scope of threads that wait for the flag also ends after a panic.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Rounds a positive number of seconds up to a multiple of [`TIMEOUT`]. Returns other replies unchanged.
fn round_ttl(reply: &str) -> String {
    reply.parse::<u64>().map_or(reply.to_owned(), |seconds| seconds.next_multiple_of(TIMEOUT.as_secs()).to_string())
}

/// Sends a command, again while the reply says that it was not executed, which happens on an overloaded machine.
pub(crate) fn execute(redis: &mut Redis, line: &str) -> String {
    wait_for_blocking("a command is executed", || redis.command_line(line), |reply| is_executed(reply))
}

pub(crate) fn is_executed(reply: &str) -> bool {
    !reply.starts_with("TRYAGAIN")
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_and_native_clients_share_rows() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &["--shards", "3", "--redis", "127.0.0.1:0"]);
    let client = cluster.client().await;
    let mut redis = Redis::connect(&cluster);
    assert_eq!(redis.command_line("SET city Zagreb"), "OK");
    assert_eq!(&client.get("city").await.unwrap().unwrap().value[..], b"Zagreb");
    client.put("any", vec![0, 13, 10, 255]).await.unwrap();
    assert_eq!(redis.command_line("GET any"), r#""\x00\r\n\xff""#);

    check_strings_counters_and_expiry(&mut redis);
    assert_eq!(client.get("n").await.unwrap().unwrap().value, "12");
    check_command_options(&mut redis);
    check_pipelines(&mut redis);
    check_transactions(&cluster, &mut redis);
    check_collections(&mut redis);
    check_concurrent_pushes(&cluster);
    check_blocking_pops(&cluster);
    check_databases(&mut redis);
    assert_eq!(client.keyspace("db3").await.unwrap().get("k").await.unwrap().unwrap().value, "v");
    check_key_commands(&mut redis);
    check_connection_setup(&cluster);
    check_limits(&cluster, &mut redis);
}

fn check_strings_counters_and_expiry(redis: &mut Redis) {
    redis.check_replies(
        r#"
        SET a 1 NX => OK
        SET a 2 NX => nil
        SET a 2 XX GET => "1"
        SET a 3 EX 600 => OK
        TTL a => ttl 600
        SET a 4 KEEPTTL => OK
        TTL a => ttl 600
        APPEND a bc => 3
        TTL a => ttl 600
        GETRANGE a 1 -1 => "bc"
        SETRANGE a 5 x => 6
        GET a => "4bc\x00\x00x"
        STRLEN a => 6
        PERSIST a => 1
        TTL a => -1
        GETDEL a => "4bc\x00\x00x"
        TTL a => -2
        INCR n => 1
        INCRBY n 10 => 11
        INCRBYFLOAT n 0.5 => "11.5"
        INCR n => ERR value is not an integer or out of range
        SET n 007 => OK
        INCR n => ERR value is not an integer or out of range
        SET n +1 => OK
        DECR n => ERR value is not an integer or out of range
        SET n -0 => OK
        INCRBY n 2 => ERR value is not an integer or out of range
        SET n 0 => OK
        INCR n => 1
        SET n 12 => OK
        MSET b 1 c 2 => OK
        MGET b none c => ["1" nil "2"]
        MSETNX c 3 d 4 => 0
        EXISTS b c d => 2
        RENAME b d => OK
        COPY d e => 1
        TYPE e => string
        DEL c d e none => 3
        FCALL f 0 => ERR Function not found
        "#,
    );
    let since = Instant::now();
    assert_eq!(redis.command_line("SET brief x PX 300"), "OK");
    wait_until_blocking("the key expires", || redis.command_line("GET brief") == "nil");
    assert!(since.elapsed() >= Duration::from_millis(295), "the key expired after only {:?}", since.elapsed());
}

/// Commands have the same results whether a shard executes them or the balancer computes them from rows that it has read.
fn check_command_options(redis: &mut Redis) {
    let lines = [
        "GET m",
        "SET m 5 GET",
        "INCRBY m 7",
        "APPEND m 0",
        "GETSET m 3",
        "EXPIRE m 600 GT",
        "EXPIRE m 600 LT",
        "TTL m",
        "PERSIST m",
        "PERSIST m",
        "GETEX m EX 300",
        "TTL m",
        "DECR m",
        "TTL m",
        "SET m x EX 120",
        "INCR m",
        "TTL m",
        "SETNX m 1",
        "GETDEL m",
        "GETDEL m",
        "SETNX m 1",
        "DEL m",
        "DEL m",
        "SET m 1 XX",
        "SET m 9223372036854775807",
        "INCR m",
        "GET m",
        "DEL m",
    ];
    let run = |redis: &mut Redis, is_in_transaction: bool| -> Vec<String> {
        assert!(["0", "1"].contains(&&redis.command_line("DEL m")[..]));
        let answer = |line: &str| {
            if !is_in_transaction {
                return redis.command_line(line);
            }
            redis.check_replies("MULTI => OK");
            for line in [line, "STRLEN another", "INCR other"] {
                assert_eq!(redis.command_line(line), "QUEUED");
            }
            redis.send(&["EXEC"]);
            assert_eq!(redis.read_line(), "*3");
            let answer = redis.read_reply();
            assert_eq!(redis.read_reply(), "0");
            redis.read_reply();
            answer
        };
        lines.iter().copied().map(answer).collect()
    };
    let (direct, in_transaction) = (run(redis, false), run(redis, true));
    for (line, (direct, in_transaction)) in lines.iter().zip(direct.iter().zip(&in_transaction)) {
        let comparable = |reply: &str| if *line == "TTL m" { round_ttl(reply) } else { reply.to_owned() };
        assert_eq!(comparable(direct), comparable(in_transaction), "{line}");
    }
}

fn check_collections(redis: &mut Redis) {
    redis.check_replies(
        r#"
        HSET user name Ana visits 1 => 2
        HINCRBY user visits 1 => 2
        HGETALL user => ["name" "Ana" "visits" "2"]
        GET user => WRONGTYPE Operation against a key holding the wrong kind of value
        GETDEL user => WRONGTYPE Operation against a key holding the wrong kind of value
        APPEND user x => WRONGTYPE Operation against a key holding the wrong kind of value
        INCR user => WRONGTYPE Operation against a key holding the wrong kind of value
        TYPE user => hash
        EXPIRE user 600 => 1
        HSET user name Ivo => 0
        TTL user => ttl 600
        MULTI => OK
        SADD tags a b => QUEUED
        SMOVE tags others a => QUEUED
        ZADD points 1.5 Ana => QUEUED
        HGET user name => QUEUED
        EXEC => [2 1 1 "Ivo"]
        SINTER tags others => []
        ZSCORE points Ana => "1.5"
        COPY user user DB 7 => 1
        SELECT 7 => OK
        HGET user name => "Ivo"
        SELECT 0 => OK
        MEMORY USAGE user => 28
        DEL user tags others points => 4
        "#,
    );
    // Adjacent commands of a pipeline are merged into one write, and each gets its own reply.
    (0..500).for_each(|n| redis.send(&["RPUSH", "list", &n.to_string()]));
    (1..=500).for_each(|n: i32| assert_eq!(redis.read_reply(), n.to_string()));
    redis.check_replies("LRANGE list -2 -1 => [\"498\" \"499\"]");
    redis.check_replies("DEL list => 1");
}

/// Concurrent changes of one row are merged into shared writes, and each client gets its own reply.
fn check_concurrent_pushes(cluster: &Cluster) {
    const CLIENTS: usize = 8;
    const ITEMS: usize = 150;
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            scope.spawn(move || {
                let mut redis = Redis::connect(cluster);
                for n in 0..ITEMS {
                    let length = redis.command_line(&format!("RPUSH shared {client}/{n}"));
                    assert!(length.parse::<usize>().is_ok_and(|length| length > n), "{length}");
                }
            });
        }
    });
    let mut redis = Redis::connect(cluster);
    let all = redis.command_line("LRANGE shared 0 -1");
    for client in 0..CLIENTS {
        let own =
            all.split(' ').filter_map(|item| item.trim_matches(['[', ']', '"']).strip_prefix(&format!("{client}/")));
        assert!(own.eq((0..ITEMS).map(|n| n.to_string())), "the items of {client} are out of order: {all}");
    }
    redis.check_replies("DEL shared => 1");
}

/// Workers block on their own connections while another connection pushes items. Each item must be popped once.
fn check_blocking_pops(cluster: &Cluster) {
    const ITEMS: usize = 300;
    let taken: Vec<String> = std::thread::scope(|scope| {
        let worker = |_| {
            scope.spawn(|| {
                let (mut redis, mut taken) = (Redis::connect(cluster), vec![]);
                loop {
                    match &redis.command_line("BLPOP urgent jobs 0")[..] {
                        "[\"urgent\" \"end\"]" => return taken,
                        job => taken.push(job.to_owned()),
                    }
                }
            })
        };
        let workers: Vec<_> = (0..4).map(worker).collect();
        let mut redis = Redis::connect(cluster);
        for n in 0..ITEMS {
            redis.send(&["RPUSH", "jobs", &n.to_string()]);
        }
        (0..ITEMS).for_each(|_| drop(redis.read_reply()));
        wait_until_blocking("all jobs are taken", || redis.command_line("LLEN jobs") == "0");
        redis.check_replies("RPUSH urgent end end end end => 4");
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    let different: BTreeSet<&String> = taken.iter().collect();
    assert_eq!((taken.len(), different.len()), (ITEMS, ITEMS), "{taken:?}");
    let since = Instant::now();
    let mut redis = Redis::connect(cluster);
    redis.check_replies("BLPOP none 0.2 => none");
    assert!(since.elapsed() >= Duration::from_millis(200), "the timeout came after only {:?}", since.elapsed());
}

fn check_pipelines(redis: &mut Redis) {
    let mut expected = Vec::new();
    let mut text = String::new();
    for n in 0..2_000 {
        let (line, answer) = match n % 7 {
            0 => (format!("SET p{} {n}", n % 50), "OK".to_owned()),
            1 => (format!("ECHO {n}"), format!("\"{n}\"")),
            2 => ("INCR counted".into(), (n / 7 * 2 + 1).to_string()),
            3 => ("INCR counted".into(), (n / 7 * 2 + 2).to_string()),
            4 => (format!("GET p{}", (n - 4) % 50), format!("\"{}\"", n - 4)),
            5 => (format!("MGET p{} none", (n - 5) % 50), format!("[\"{}\" nil]", n - 5)),
            _ => ("GET none".into(), "nil".into()),
        };
        text.push_str(&format!("{line}\r\n"));
        expected.push((line, answer));
    }
    let mut half = redis.0.get_ref().try_clone().unwrap();
    let writing = std::thread::spawn(move || half.write_all(text.as_bytes()).unwrap());
    for (line, answer) in expected {
        assert_eq!(redis.read_reply(), answer, "{line}");
    }
    writing.join().unwrap();

    // Plain SETs are written without an evaluation. They replace any type and any expiry, and the last of a key counts.
    redis.check_replies("DEL p1 => 1\nRPUSH p1 item => 1\nEXPIRE p2 600 => 1");
    assert_eq!(redis.pipeline(&["SET p3 a", "SET p1 b", "SET p3 c", "SET p2 d"]), ["OK"; 4]);
    redis.check_replies("MGET p1 p2 p3 => [\"b\" \"d\" \"c\"]\nTTL p2 => -1");
}

fn check_transactions(cluster: &Cluster, redis: &mut Redis) {
    let mut other = Redis::connect(cluster);
    redis.check_replies(
        r#"
        MSET from 10 to 0 => OK
        WATCH from to => OK
        MULTI => OK
        DECRBY from 3 => QUEUED
        INCRBY to 3 => QUEUED
        GET from => QUEUED
        INCR city => QUEUED
        EXEC => [7 3 "7" ERR value is not an integer or out of range]
        WATCH from => OK
        "#,
    );
    other.check_replies("SET from 7 => OK"); // the same value with a new version
    redis.check_replies(
        r#"
        MULTI => OK
        SET to 100 => QUEUED
        EXEC => none
        MGET from to => ["7" "3"]
        MULTI => OK
        SET to 100 => QUEUED
        SET to => ERR wrong number of arguments for 'set' command
        EXEC => EXECABORT Transaction discarded because of previous errors.
        GET to => "3"
        MULTI => OK
        EXEC => []
        WATCH to => OK
        "#,
    );
    other.check_replies("SET to 3 => OK");
    redis.check_replies("WATCH to => OK\nMULTI => OK\nSET to 100 => QUEUED\nEXEC => none");
    check_pipelined_watch(redis);
    // Concurrent transfers between rows in different shards keep their sum.
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let stopping = StopOnDrop(&stop);
        let movers: Vec<_> = (0..3)
            .map(|_| {
                scope.spawn(|| {
                    let (mut redis, mut moved) = (Redis::connect(cluster), 0);
                    while !stop.load(Ordering::Relaxed) {
                        redis.check_replies("WATCH from to => OK");
                        let from: i64 = redis.command_line("GET from").trim_matches('"').parse().unwrap();
                        let to: i64 = redis.command_line("GET to").trim_matches('"').parse().unwrap();
                        redis.check_replies("MULTI => OK");
                        redis.command_line(&format!("SET from {}", from - 1));
                        redis.command_line(&format!("SET to {}", to + 1));
                        moved += usize::from(redis.command_line("EXEC") != "none");
                    }
                    moved
                })
            })
            .collect();
        for _ in 0..50 {
            redis.check_replies("MULTI => OK");
            redis.command_line("GET from");
            redis.command_line("GET to");
            let both = redis.command_line("EXEC");
            let numbers =
                both.trim_matches(['[', ']']).split(' ').map(|part| part.trim_matches('"').parse::<i64>().unwrap());
            assert_eq!(numbers.sum::<i64>(), 10, "{both}");
        }
        wait_until_blocking("a transfer is committed", || redis.command_line("GET from") != r#""7""#);
        drop(stopping);
        let moved: usize = movers.into_iter().map(|mover| mover.join().unwrap()).sum();
        assert!(moved > 0);
        assert_eq!(redis.command_line("GET from"), format!("\"{}\"", 7 - moved as i64));
    });
}

/// An earlier write of the same pipeline to a watched row aborts a transaction.
fn check_pipelined_watch(redis: &mut Redis) {
    let large = "x".repeat(4 << 20); // writing it takes longer than EXEC
    for _ in 0..4 {
        redis.send(&["WATCH", "large"]);
        redis.send(&["SET", "large", &large]);
        redis.send(&["MULTI"]);
        redis.send(&["SET", "small", "1"]);
        redis.send(&["EXEC"]);
        let replies: Vec<String> = (0..5).map(|_| redis.read_reply()).collect();
        assert_eq!(replies, ["OK", "OK", "OK", "QUEUED", "none"]);
        redis.check_replies("EXISTS small => 0"); // also makes the next EXEC use another link to the node
    }
    redis.check_replies("DEL large => 1");
}

fn check_databases(redis: &mut Redis) {
    redis.check_replies(
        r#"
        SELECT 3 => OK
        GET k => nil
        DBSIZE => 0
        SET k v => OK
        DBSIZE => 1
        SELECT 0 => OK
        GET k => nil
        SELECT 16 => ERR DB index is out of range
        "#,
    );
}

fn check_key_commands(redis: &mut Redis) {
    redis.check_replies("SELECT 5 => OK");
    for n in (0..3_000).step_by(100) {
        let rows: Vec<String> = (n..n + 100).flat_map(|n| [format!("row:{n}"), "x".into()]).collect();
        let line: Vec<&str> = std::iter::once("MSET").chain(rows.iter().map(String::as_str)).collect();
        assert_eq!(redis.command(&line), "OK");
    }
    redis.check_replies("SET single x => OK");
    let mut scan = |options: &str| {
        let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
        loop {
            redis.send(&format!("SCAN {cursor}{options}").split(' ').collect::<Vec<_>>());
            assert_eq!(redis.read_line(), "*2");
            cursor = redis.read_reply().trim_matches('"').to_owned();
            let count: usize = redis.read_line()[1..].parse().unwrap();
            for _ in 0..count {
                let key = redis.read_reply();
                assert!(found.insert(key.clone()), "{key} was returned twice");
            }
            if cursor == "0" {
                return found.len();
            }
        }
    };
    assert_eq!(scan(" COUNT 100"), 3_001);
    assert_eq!(scan(" MATCH row:1?? COUNT 50"), 100);
    assert_eq!(scan(" MATCH s* TYPE string"), 1);
    assert_eq!(scan(" TYPE hash"), 0);
    redis.check_replies(
        r#"
        KEYS row:299[89] => ["row:2998" "row:2999"]
        SCAN 77 => ERR unknown cursor: it has expired or belongs to another scan; restart the scan with cursor 0
        DBSIZE => 3001
        "#,
    );
    assert!(redis.command_line("RANDOMKEY").starts_with('"'));
    assert!(redis.command_line("INFO keyspace").contains("db5:keys=3001,"));
    redis.check_replies(
        r#"
        FLUSHDB => OK
        DBSIZE => 0
        RANDOMKEY => nil
        SELECT 0 => OK
        EXISTS city => 1
        "#,
    );
}

fn check_connection_setup(cluster: &Cluster) {
    let mut redis = Redis::connect(cluster);
    let hello = redis.command_line("HELLO 3 SETNAME test");
    assert!(hello.contains(r#""proto" 3"#) && hello.contains(r#""mode" "standalone""#), "{hello}");
    redis.check_replies(
        r#"
        CLIENT SETINFO LIB-NAME test => OK
        CLIENT GETNAME => "test"
        CLUSTER SLOTS => ERR This instance has cluster support disabled
        CONFIG GET appendonly => ["appendonly" "yes"]
        WAIT 1 0 => 1
        GET none => nil
        RESET => RESET
        QUIT => OK
        "#,
    );
    assert_eq!(redis.0.read(&mut [0; 1]).unwrap(), 0, "the connection is closed");

    let mut browser = Redis::connect(cluster);
    browser.0.get_mut().write_all(b"POST / HTTP/1.1\r\nHost: a\r\n\r\nSET city Paris\r\n").unwrap();
    assert!(browser.read_reply().contains("not HTTP"));
    assert_eq!(browser.0.read(&mut [0; 1]).unwrap(), 0);
}

fn check_limits(cluster: &Cluster, redis: &mut Redis) {
    let mebibyte = "x".repeat(1 << 20);
    let (longest, longer) = (mebibyte.repeat(16), mebibyte.repeat(17));
    // On a busy machine this can outlast the timeout of a command.
    let is_known = |reply: &String| is_executed(reply) && !reply.starts_with("UNKNOWN");
    assert_eq!(
        wait_for_blocking("the outcome is known", || redis.command(&["SET", "large", &longest]), is_known),
        "OK"
    );
    assert_eq!(execute(redis, "STRLEN large"), (16 << 20).to_string());
    assert!(redis.command(&["SET", "large", &longer]).contains("the limit is"));
    assert!(redis.command_line("APPEND large x").contains("maximum allowed size"));
    assert!(redis.command(&["SET", &"k".repeat(4_097), "x"]).contains("the limit is 4096"));
    assert_eq!(redis.command(&["GET", "large"]).len(), (16 << 20) + 2);
    assert_eq!(redis.command_line("DEL large"), "1");
    let mut hostile = Redis::connect(cluster);
    hostile.0.get_mut().write_all(b"*2147483647\r\n").unwrap();
    assert!(hostile.read_reply().contains("invalid multibulk length"));
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_cluster_requires_redis_auth() {
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    let created = Command::new(binary()).arg("secret").output().unwrap();
    std::fs::write(&secret, created.stdout).unwrap();
    let secret = secret.to_str().unwrap();
    let flags = ["--nodes", "1", "--redis", "127.0.0.1:0", "--secret-file", secret];
    let cluster = Cluster::start(binary(), &folder.path().join("data"), &flags);
    let access = |args: &[&str]| {
        let done = cluster.command(&[&["access"], args, &["--secret-file", secret]].concat()).output().unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        String::from_utf8(done.stdout).unwrap().trim().to_owned()
    };
    let token = access(&["create", "web", "--write", "default/web/", "--read", "default"]);
    let mut redis = Redis::connect(&cluster);
    assert_eq!(redis.command_line("GET web/a"), "NOAUTH Authentication required.");
    assert!(redis.command_line("AUTH guess").starts_with("WRONGPASS "));
    assert!(redis.command_line(&format!("HELLO 3 AUTH default {token}")).contains(r#""proto" 3"#));
    redis.check_replies(
        r#"
        SET web/a 1 => OK
        GET web/a => "1"
        GET other => nil
        "#,
    );
    for line in ["SET other 1", "INCR other", "MSET web/a 1 other 1"] {
        let answer = redis.command_line(line);
        assert!(answer.starts_with("NOPERM "), "{line}: {answer}");
    }
    // A token reaches the pages of its own collections only, also with a copy of the root of another one.
    let admin = access(&["create", "admin", "--write", "default"]);
    let (mut owner, item) = (Redis::connect(&cluster), "x".repeat(5_000));
    owner.check_replies(&format!("AUTH {admin} => OK\nRPUSH jobs {item} {item} => 2"));
    redis.check_replies(&format!(
        "RPUSH web/jobs {item} {item} => 2\nRENAME web/jobs web/old => OK\nRPUSH web/old a => 3"
    ));
    let client = Client::connect_as([cluster.addr()], ClientConfig::default(), admin.parse().unwrap()).await.unwrap();
    let mut root =
        client.keyspace("default").await.unwrap().with_pages().get("jobs").await.unwrap().unwrap().value.to_vec();
    root[6..14].copy_from_slice(&shkv_proto::hashing::key_hash(b"web/forged").to_be_bytes());
    client.default_keyspace().with_pages().put("web/forged", root).await.unwrap();
    assert_eq!(redis.command_line("LLEN web/forged"), "2");
    assert!(execute(&mut redis, "LSET web/forged 0 changed").starts_with("ERR "));
    owner.check_replies(&format!("LINDEX jobs 0 => \"{item}\""));

    let mut blocked = Redis::connect(&cluster);
    assert_eq!(blocked.command_line(&format!("AUTH {token}")), "OK");
    blocked.send(&["BLPOP", "web/jobs", "0"]);
    access(&["revoke", "web"]);
    assert_eq!(blocked.read_reply(), "NOAUTH Authentication required.");
    wait_for_blocking("the token is refused", || redis.command_line("GET web/a"), |reply| reply.starts_with("NOAUTH "));
}

/// The counters must include all acknowledged increments, and may include increments of unknown outcome.
#[tokio::test(flavor = "multi_thread")]
async fn redis_counters_survive_killed_leader() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--shards", "2", "--spawn", "process", "--redis", "127.0.0.1:0"];
    let cluster = Cluster::start(binary(), folder.path(), &flags);
    let client = cluster.client().await;
    let leads = |node: &NodeStatus| node.replicas.iter().any(|here| here.shard.0 == 1 && here.leads);
    let process =
        wait_for_nodes(&client, |nodes| nodes.iter().any(leads)).await.into_iter().find(leads).unwrap().process;
    let stop = AtomicBool::new(false);
    let [done, unknown] = [(); 2].map(|()| AtomicI64::new(0));
    let wait_for_increments = |more: i64| {
        let wanted = done.load(Ordering::Relaxed) + more;
        wait_until_blocking("increments are acknowledged", || done.load(Ordering::Relaxed) >= wanted);
    };
    let count = || {
        let mut redis = Redis::connect(&cluster);
        while !stop.load(Ordering::Relaxed) {
            (0..8).for_each(|key| redis.send(&["INCR", &format!("count{key}")]));
            for reply in (0..8).map(|_| redis.read_reply()).filter(|reply| is_executed(reply)) {
                let is_done = reply.parse::<i64>().is_ok();
                assert!(is_done || reply.starts_with("UNKNOWN"), "{reply}");
                if is_done { &done } else { &unknown }.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for _ in 0..4 {
            scope.spawn(count);
        }
        wait_for_increments(200);
        signal(process, "KILL");
        wait_for_increments(500); // far more than were in flight
    });
    let mut redis = Redis::connect(&cluster);
    let value = |key: i32| execute(&mut redis, &format!("GET count{key}")).trim_matches('"').parse::<i64>().unwrap();
    let sum: i64 = (0..8).map(value).sum();
    let [done, unknown] = [done, unknown].map(AtomicI64::into_inner);
    assert!((done..=done + unknown).contains(&sum), "{done} acknowledged, {unknown} unknown, {sum} counted");
}

//! `--redis-password-file`: the rights of a password, its rotation, and what other clients learn about it.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test reads the clock, and panics on errors")]

use crate::backup::start;
use crate::binaries::binary;
use crate::redis::{Redis, execute};
use shkv_tests::http::Http;
use shkv_tests::{Cluster, Server, TIMEOUT, wait_for_blocking};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const WRONG: &str = "WRONGPASS invalid username-password pair or user is disabled.";

/// A directory with a cluster's secret, and a file of passwords.
struct Credentials(TempDir);

impl Credentials {
    fn new(passwords: &str) -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        std::fs::write(files.path("secret"), Command::new(binary()).arg("secret").output().unwrap().stdout).unwrap();
        std::fs::write(files.path("passwords"), passwords).unwrap();
        files
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn start(&self) -> (TempDir, Cluster) {
        let files = ["--secret-file", &self.path("secret"), "--redis-password-file", &self.path("passwords")];
        start(&[&["--nodes", "1", "--redis", "127.0.0.1:0", "--sentinel", "127.0.0.1:0"][..], &files].concat())
    }

    fn token(&self, cluster: &Cluster, args: &str) -> String {
        let mut command = cluster.command(&["access", "create", "--secret-file", &self.path("secret")]);
        String::from_utf8(command.args(args.split(' ')).output().unwrap().stdout).unwrap().trim().into()
    }
}

fn log_in(cluster: &Cluster, password: &str) -> Redis {
    let mut redis = Redis::connect(cluster);
    assert_eq!(redis.command(&["AUTH", password]), "OK");
    redis
}

#[tokio::test(flavor = "multi_thread")]
async fn password_opens_the_redis_databases_only() {
    let files = Credentials::new("\u{feff}sesame\r\n#\r\n# Ansible managed\r\n");
    let (_data, cluster) = files.start();
    let mut redis = Redis::connect(&cluster);
    assert_eq!(redis.command(&["AUTH", "#"]), WRONG);
    for line in ["AUTH sesame", "AUTH default sesame", "HELLO 3 AUTH default sesame"] {
        let replies = redis.pipeline(&["RESET", &format!("{line}x"), "GET a", line, "ACL WHOAMI"]);
        assert_eq!([&replies[1], &replies[2], &replies[4]], [WRONG, "NOAUTH Authentication required.", "\"default\""]);
    }
    for line in ["SELECT 15", "SET a 1", "SWAPDB 0 15", "CONFIG SET notify-keyspace-events Ex", "FLUSHALL"] {
        assert_eq!(execute(&mut redis, line), "OK", "{line}");
    }
    let load = ["FUNCTION", "LOAD", "REPLACE", "#!lua name=lib\nredis.register_function('f', function() end)"];
    wait_for_blocking("the library is loaded", || redis.command(&load), |reply| reply == "\"lib\"");
    let header = [("authorization", "Bearer sesame")];
    assert_eq!(Http::new(cluster.http()).send("GET", "/v1/kv/default/a", &header, b"").await.status, 401);

    let mut sentinel = Redis::connect_to(cluster.ready()["sentinel"].as_str().unwrap());
    assert!(sentinel.command_line("SENTINEL get-master-addr-by-name mymaster").starts_with("[\"127.0.0.1\""));
    sentinel.check_replies("AUTH sesame => OK\nRESET => RESET\nAUTH any other => OK");
    assert!(sentinel.command_line("GET a").starts_with("ERR "));
}

#[test]
fn flush_needs_the_right_to_write_all_keys() {
    let files = Credentials::new("sesame");
    let (_data, cluster) = files.start();
    let mut owner = log_in(&cluster, &files.token(&cluster, "owner --write default"));
    let fill = |owner: &mut Redis, parts| {
        for part in 0..parts {
            let pairs = Vec::from_iter((0..5_000).map(|n| format!("{part}/{n} 1")));
            assert_eq!(execute(owner, &format!("MSET {}", pairs.join(" "))), "OK");
        }
    };
    fill(&mut owner, 11);
    let mut reader = log_in(&cluster, &files.token(&cluster, "reader --read default --write default/web/"));
    assert!(execute(&mut reader, "FLUSHDB").starts_with("NOPERM "));
    owner.check_replies("DBSIZE => 55000\nFLUSHDB => OK\nDBSIZE => 0");

    // A refusal after the first database must not claim that nothing was done.
    let mut other = log_in(&cluster, "sesame");
    other.check_replies("SELECT 1 => OK");
    fill(&mut other, 1);
    fill(&mut owner, 1);
    let reply = execute(&mut owner, "FLUSHALL");
    assert!(reply.starts_with("UNKNOWN "), "{reply}");
}

#[test]
fn rotation_closes_connections_of_the_removed_password() {
    let files = Credentials::new("old\nkept\n");
    let (_data, cluster) = files.start();
    let mut others = [log_in(&cluster, "kept"), log_in(&cluster, &files.token(&cluster, "web"))];
    let mut old = BufReader::new(TcpStream::connect(cluster.ready()["redis"].as_str().unwrap()).unwrap());
    old.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
    old.get_mut().write_all(b"AUTH old\r\nBLPOP list 0\r\n").unwrap();
    let mut replies = String::new();
    old.read_line(&mut replies).unwrap();

    std::fs::write(files.path("passwords"), "new\nkept\n").unwrap();
    old.read_to_string(&mut replies).unwrap();
    assert_eq!(replies, "+OK\r\n");
    assert_eq!(log_in(&cluster, "new").command_line("AUTH old"), WRONG);
    others.iter_mut().for_each(|redis| redis.check_replies("PING => PONG"));
}

#[test]
fn wrong_passwords_are_slowed_across_connections() {
    let files = Credentials::new("sesame");
    let (_data, cluster) = files.start();
    let mut clients = [(); 5].map(|()| Redis::connect(&cluster));
    let started = Instant::now();
    (0..).zip(&mut clients).for_each(|(number, redis)| redis.send(&["AUTH", &format!("guess{number}")]));
    assert_eq!(clients.each_mut().map(Redis::read_reply), [WRONG; 5]);
    assert!(started.elapsed() >= Duration::from_millis(500), "a lower bound, which holds on any machine");
    clients[0].check_replies("AUTH sesame => OK");
}

#[test]
fn slow_log_hides_passwords_and_keys_of_others() {
    let files = Credentials::new("sesame");
    let (_data, cluster) = files.start();
    let mut owner = log_in(&cluster, "sesame");
    owner.check_replies("CONFIG SET slowlog-log-slower-than 0 => OK\nCLIENT SETNAME private => OK");
    owner.pipeline(&["auth sesame", "HELLO 2 AUTH default sesame", "CONFIG SET requirepass sesame", "sesame"]);
    owner.pipeline(&["ACL SETUSER a >sesame", "MIGRATE a 1 k 0 1 AUTH sesame", "MULTI", "AUTH sesame", "DISCARD"]);
    // The write ends when its connection already has another identity.
    let token = files.token(&cluster, "reader --read default/public/");
    owner.pipeline(&["SET private 1", "CLIENT SETNAME reader", &format!("AUTH {token}"), "GET public/a"]);

    let mut reader = log_in(&cluster, &token);
    let seen = reader.command_line("SLOWLOG GET -1");
    assert!(seen.contains(r#"["SET" "(redacted)"] "" """#) && seen.contains("public/a"), "{seen}");
    assert!(!seen.contains("private"), "{seen}");
    assert!(reader.command_line("CONFIG SET slowlog-max-len 0").starts_with("NOPERM "));
    assert!(reader.command_line("CONFIG RESETSTAT").starts_with("NOPERM "));
    let mut admin = log_in(&cluster, &files.token(&cluster, "admin --admin"));
    let seen = admin.pipeline(&["SLOWLOG GET -1", "INFO all"]).concat();
    assert!(!seen.contains("sesame") && !seen.contains(&token[..40]), "{seen}");
    reader.check_replies("SLOWLOG RESET => OK");
    let seen = admin.command_line("SLOWLOG GET -1");
    assert!(seen.contains(r#"["SET" "private" "1"]"#) && !seen.contains("public/a"), "{seen}");
}

#[test]
fn unusable_credentials_are_a_warning() {
    let files = Credentials::new("sesame");
    std::fs::copy(files.path("secret"), files.path("kept")).unwrap();
    let (_data, cluster) = files.start();
    // It has the warnings only from the other process.
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--secret-file", &files.path("kept")];
    let balancer = Server::start(binary(), &args);
    let mut status = Command::new(binary());
    status.args(["status", "--addr", &balancer.addr(), "--secret-file", &files.path("kept")]);
    let mut read = || String::from_utf8(status.output().unwrap().stdout).unwrap();
    std::fs::write(files.path("passwords"), "").unwrap();
    std::fs::remove_file(files.path("secret")).unwrap();
    let names = |text: &str, option| text.contains(&format!("{option} cannot be used on Server0"));
    wait_for_blocking("both are named", &mut read, |it| names(it, "--secret-file") && names(it, "password-file"));
    std::fs::write(files.path("passwords"), "new").unwrap();
    wait_for_blocking("one is named", &mut read, |it| names(it, "--secret-file") && !names(it, "password-file"));
}

#[test]
fn unusable_password_file_stops_the_start() {
    let files = Credentials::new("\n");
    let secret = files.path("secret");
    std::fs::write(files.path("utf-16"), "a\0b\0\r\0\n\0").unwrap();
    for (file, more, expected) in [
        ("passwords", &["--redis", "127.0.0.1:0"][..], "needs a closed cluster"),
        ("passwords", &["--secret-file", &secret], "--redis <HOST:PORT>"),
        ("passwords", &["--redis", "127.0.0.1:0", "--secret-file", &secret], "found 0 passwords"),
        ("utf-16", &["--redis", "127.0.0.1:0", "--secret-file", &secret], "not UTF-8"),
        ("missing", &["--redis", "127.0.0.1:0", "--secret-file", &secret], "cannot read"),
    ] {
        let args = ["balancer", "--bootstrap", "--listen", "127.0.0.1:0", "--redis-password-file", &files.path(file)];
        let error = Server::try_start(binary(), &[&args[..], &["--expect", "1"], more].concat()).err().unwrap();
        assert!(error.contains(expected), "{error}");
    }
}

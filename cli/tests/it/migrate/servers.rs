//! Migrations with TLS, passwords, Sentinel and Redis Cluster.

use super::valkey::Valkey;
use super::*;
use crate::binaries::binary;
use crate::etcd::import_sources::write_self_signed;
use shkv_tests::free_port;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

/// Returns the rights that the manual names for a user.
fn documented_rights(user: &str) -> String {
    let page = include_str!("../../../../docs/use/migrate.md");
    let row = page.lines().find(|line| line.starts_with(&format!("| {user} | `+"))).unwrap();
    Vec::from_iter(row.split('`').skip(1).step_by(2)).join(" ").replace("\\|", "|")
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn dry_run_fails_if_the_copy_could_not_start() {
    let (_data, cluster) = start();
    fill(&mut Redis::connect(&cluster));
    let rights = documented_rights("target");
    let mut new = Valkey::start(&format!("user mover on >geheim ~* {rights}"));
    let to = format!("migrate to {}", new.url.replace("//", "//mover:geheim@"));
    for (change, reason, undo) in [
        ("ACL SETUSER mover -xadd", "'xadd'", "ACL SETUSER mover +xadd"),
        ("ACL SETUSER mover -function|load", "'function|load'", "ACL SETUSER mover +function|load"),
        (&format!("REPLICAOF 127.0.0.1 {}", free_port()), "is a replica", "REPLICAOF NO ONE"),
    ] {
        write(&mut new.redis, change);
        assert_mentions(&shkv(&cluster, &format!("{to} --dry-run"), 2), &[reason]);
        write(&mut new.redis, undo);
    }
    // What only puts data at risk stops the copy, but not the dry run.
    write(&mut new.redis, "SET theirs 1");
    assert_mentions(&shkv(&cluster, &format!("{to} --dry-run"), 0), &["would be refused", "not empty"]);
    assert_mentions(&shkv(&cluster, &to, 2), &["not empty"]);
    write(&mut new.redis, "DEL theirs");
    shkv(&cluster, &format!("{to} --dry-run"), 0);
    assert_eq!(execute(&mut new.redis, "DBSIZE"), "0");
    shkv(&cluster, &to, 0);
    shkv(&cluster, &format!("migrate verify {}", new.url), 0);
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn closed_cluster_reads_through_tls_and_sentinel() {
    let files = tempfile::tempdir().unwrap();
    let path = |name: &str| files.path().join(name).display().to_string();
    write_self_signed(files.path(), "own");
    let secret = std::process::Command::new(binary()).arg("secret").output().unwrap().stdout;
    std::fs::write(path("secret"), secret).unwrap();
    let (_data, cluster) =
        crate::backup::start(&["--nodes", "1", "--redis", "127.0.0.1:0", "--secret-file", &path("secret")]);
    let migrate = |line: &str, code| shkv(&cluster, &format!("migrate {line} --secret-file {}", path("secret")), code);
    let [cert, key] = ["own.crt", "own.key"].map(path);
    let tls_port = free_port();
    let mut old = Valkey::start(&format!(
        "tls-port {tls_port}\ntls-cert-file {cert}\ntls-key-file {key}\ntls-ca-cert-file {cert}\n\
         user mover on >geheim ~* +@read +@connection +info +function|list"
    ));
    fill(&mut old.redis);
    let from = format!("from rediss://mover:geheim@127.0.0.1:{tls_port} --cert {cert} --key {key}");
    assert_mentions(&migrate(&from, 3), &["certificate"]);
    let from = format!("{from} --cacert {cert} --listener {}", cluster.ready()["redis"].as_str().unwrap());
    assert_mentions(&migrate(&from.replace("geheim", "wrong"), 2), &["WRONGPASS"]);
    migrate(&format!("{from} --dry-run"), 0);
    let line = format!("migrate {} --secret-file {}", from.replace(":geheim", ""), path("secret"));
    let output = cluster.command(&Vec::from_iter(line.split(' '))).env("REDISCLI_AUTH", "geheim").output().unwrap();
    assert!(output.status.success() && !format!("{output:?}").contains("geheim"), "{output:?}");
    let line = format!("migrate {from} --cut-over --secret-file {}", path("secret"));
    assert!(!Follower::cut_over(&cluster, &line).terminate().contains("geheim"));

    let token =
        cluster.command(&["access", "create", "web", "--read", "default/a", "--secret-file", &path("secret")]).output();
    std::fs::write(path("token"), token.unwrap().stdout).unwrap();
    let partial = format!("migrate verify {} --access-token-file {}", old.url, path("token"));
    assert_mentions(&shkv(&cluster, &partial, 2), &["--admin"]);

    let sentinel = Valkey::start(&format!("sentinel monitor main 127.0.0.1 {} 1", old.port));
    let verify = format!("verify redis://mover:geheim@127.0.0.1:{}", sentinel.port);
    migrate(&verify, 0);
    assert_mentions(&migrate(&format!("{verify}?master=other"), 2), &["0 masters"]);
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn all_masters_of_a_redis_cluster_take_part() {
    let buses = [free_port(), free_port()];
    let user = format!("user mover on >geheim ~* {}", documented_rights("source"));
    let mut masters = buses.map(|bus| Valkey::start(&format!("cluster-enabled yes\ncluster-port {bus}\n{user}")));
    let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", masters[0].port, buses[0]);
    write(&mut masters[0].redis, "CLUSTER ADDSLOTSRANGE 0 8000");
    write(&mut masters[1].redis, &format!("CLUSTER ADDSLOTSRANGE 8001 16383; {meet}"));
    let (_data, cluster) = start();
    for master in &mut masters {
        wait_for_blocking(
            "the cluster is up",
            || master.redis.command_line("CLUSTER INFO"),
            |it| it.contains("state:ok"),
        );
    }
    let mut own = Redis::connect(&cluster);
    let url = masters[0].url.clone();
    let items: String = (0..1_200).map(|number| format!(" {number}")).collect();
    write(&mut own, &format!("MSET a 1 b 2 x{{a}} 3; HSET small a 1; RPUSH c{items}; RPUSH d{items}"));
    shkv(&cluster, &format!("migrate to {url}"), 0);
    write(&mut masters[0].redis, "INCR b");
    write(&mut masters[1].redis, "INCR a; DEL x{a}");
    let line = format!("migrate from {} --replace --cut-over", url.replace("//", "//mover:geheim@"));
    Follower::cut_over(&cluster, &line).terminate();
    assert_eq!(execute(&mut own, "MGET a b x{a}"), r#"["2" "3" nil]"#);
    assert!(masters.iter_mut().all(Valkey::is_paused));
    shkv(&cluster, &format!("migrate verify {url}"), 0);
    assert_mentions(&shkv(&cluster, &format!("import {url}"), 0), &["only this member"]);
}

/// Forwards connections to a server, and renames `INFO keyspace` and `DBSIZE` so that they report no keys.
#[expect(clippy::disallowed_methods, reason = "forwards on threads")]
fn hide_statistics(port: u16) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            let mut replies = server.try_clone().unwrap();
            let mut to_client = client.try_clone().unwrap();
            std::thread::spawn(move || std::io::copy(&mut replies, &mut to_client));
            std::thread::spawn(move || {
                // Both commands are sent alone, so each arrives in one read.
                let mut buffer = [0; 4096];
                while let Ok(bytes @ 1..) = client.read(&mut buffer) {
                    let text = String::from_utf8_lossy(&buffer[..bytes])
                        .replace("\nkeyspace\r", "\nnothing_\r")
                        .replace("*1\r\n$6\r\nDBSIZE", "*2\r\n$6\r\nEXISTS\r\n$1\r\n?");
                    server.write_all(text.as_bytes()).unwrap();
                }
            });
        }
    });
    url
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn statistics_decide_nothing() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    write(&mut old.redis, "MSET a 1 b 2; SELECT 15; SET c 3");
    let url = hide_statistics(old.port);
    assert_mentions(&shkv(&cluster, &format!("migrate verify {url}"), 1), &["3 differences"]);
    write(&mut Redis::connect(&cluster), "SET own 1");
    assert_mentions(&shkv(&cluster, &format!("migrate to {url}"), 2), &["not empty"]);
    assert_mentions(&shkv(&cluster, &format!("migrate from {url} --replace"), 0), &["copied 3 keys"]);
    shkv(&cluster, &format!("migrate verify {}", old.url), 0);
    write(&mut old.redis, "ACL SETUSER default -select");
    assert_mentions(&shkv(&cluster, &format!("migrate verify {url}"), 2), &["NOPERM"]);
}

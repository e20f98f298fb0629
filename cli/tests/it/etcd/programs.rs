//! Unchanged programs that use etcd: kube-apiserver, etcdctl, Patroni, and two Python clients with their own tests.

use super::closed::ClosedCluster;
use super::*;
use crate::clients::pytest_filter;
use shkv_client::{Client, ClientConfig};
use shkv_tests::{free_port, signal, stop_process, wait_until_blocking};
use std::fs::File;
use std::process::{Child, Stdio};

/// A program that runs until it is dropped. A failed test prints the end of its output.
pub(super) struct Program {
    child: Child,
    log: std::path::PathBuf,
}

impl Program {
    pub(super) fn start(command: &mut Command, log: std::path::PathBuf) -> Self {
        let file = File::create(&log).unwrap();
        Self {
            child: command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap(),
            log,
        }
    }

    fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    pub(super) fn wait_for_output(&self, text: &str) {
        wait_until_blocking(&format!("{} has {text:?}", self.log.display()), || self.output().contains(text));
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        stop_process(&mut self.child);
        if std::thread::panicking() {
            self.output().lines().rev().take(25).for_each(|line| eprintln!("{line:.300}"));
        }
    }
}

/// Returns a command that reaches loopback directly, and finds these folders of the tools in its path.
pub(super) fn command(program: impl AsRef<std::ffi::OsStr>, folders: &[&str]) -> Command {
    let mut command = Command::new(program);
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let path = folders.iter().map(|folder| installed(folder)).chain(std::env::split_paths(&inherited));
    command.env("PATH", std::env::join_paths(path).unwrap()).env("no_proxy", "*").env("NO_PROXY", "*");
    command
}

#[test]
#[ignore = "step etcd: needs tools (etcdctl)"]
fn etcdctl_works() {
    let (data, _cluster, etcd) = start(&[]);
    let etcdctl = |line: &str| {
        let mut command = command(installed("etcd/usr/bin/etcdctl"), &[]);
        command.args(["--endpoints", &etcd.addr, "--command-timeout=60s", "--dial-timeout=60s"]).args(line.split(' '));
        command
    };
    let run = |line: &str| stdout_of(&mut etcdctl(line));
    let background = |line: &str, name: &str| Program::start(&mut etcdctl(line), data.path().join(name));
    run("put a 1");
    let watch = background("watch --prefix a --rev 1", "watch");
    let txn = data.path().join("txn");
    std::fs::write(&txn, "value(\"a\") = \"1\"\n\nput a2 2\nget a\n\nput never 1\n\n").unwrap();
    assert_eq!(stdout_of(etcdctl("txn").stdin(File::open(txn).unwrap())), "SUCCESS\n\nOK\n\na\n1\n");
    assert_eq!(run("get --from-key a"), "a\n1\na2\n2\n");

    let lease = run("lease grant 600").split(' ').nth(1).unwrap().to_owned();
    run(&format!("put a3 3 --lease {lease}"));
    assert!(run(&format!("lease keep-alive --once {lease}")).contains("TTL(600)"));
    assert!(run(&format!("lease timetolive --keys {lease}")).contains("attached keys([a3])"));
    run(&format!("lease revoke {lease}"));
    watch.wait_for_output("PUT\na\n1\nPUT\na2\n2\nPUT\na3\n3\nDELETE\na3\n");

    for (name, line) in [("lock", "lock lock"), ("leader", "elect leader proposal")] {
        let holder = background(line, "holder");
        holder.wait_for_output(&format!("{name}/"));
        let waiter = background(line, "waiter");
        let candidates = || run(&format!("get --prefix {name}/ --keys-only")).split_whitespace().count();
        wait_for_blocking("the second one waits", candidates, |count| *count == 2);
        assert_eq!(waiter.output(), "");
        drop(holder);
        waiter.wait_for_output(&format!("{name}/"));
    }
    // The services for locks and elections share their keys with the client's library.
    etcd.call("lease/grant", &json!({ "ID": 255, "TTL": 600 }));
    for (name, line, path) in [("mixed", "lock mixed", "lock/lock"), ("boss", "elect boss own", "election/campaign")] {
        let holder = background(line, "holder");
        holder.wait_for_output(&format!("{name}/"));
        let waiting = locks::enqueue(&etcd, path, name, 255);
        drop(holder);
        assert!(locks::response_of(waiting).get("error").is_none());
        let waiter = background(line, "waiter");
        locks::wait_for_candidates(&etcd, name, 2);
        assert_eq!(waiter.output(), "");
        etcd.call("lock/unlock", &json!({ "key": encode(format!("{name}/ff")) }));
        waiter.wait_for_output(&format!("{name}/"));
    }
    assert!(run("auth status").contains("Authentication Status: false"));
    let snapshot = format!("snapshot save {}", data.path().join("snapshot").display());
    assert!(stderr_of(&mut etcdctl(&snapshot)).contains("shkv backup"));
    run("endpoint health");
    assert!(run("member list").contains(&etcd.addr) && run("endpoint status").contains("3.5.16"));
    assert!(stderr_of(&mut etcdctl("user list")).contains("Unimplemented"));
}

#[test]
#[ignore = "step etcd: needs tools (kube-apiserver)"]
fn kubernetes_works_across_a_failover() {
    let closed = ClosedCluster::start(&["--spawn", "process"]);
    let folder = closed.folder.path();
    closed.save("client.pem", &["access", "create", "api", "--write", "staging", "--certificate"]);
    std::fs::write(folder.join("tokens.csv"), "token,admin,admin,system:masters\n").unwrap();
    let port = free_port();
    let mut api = command(installed("kubernetes/bin/kube-apiserver"), &[]);
    api.current_dir(folder)
        .args([format!("--etcd-servers=https://{}", closed.etcd.addr), format!("--secure-port={port}")]);
    let flags = "--etcd-cafile=cluster.pem --etcd-certfile=client.pem --etcd-keyfile=client.pem --cert-dir=. \
                 --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none \
                 --service-cluster-ip-range=10.96.0.0/24 --token-auth-file=tokens.csv --service-account-issuer=test \
                 --service-account-key-file=client.pem --service-account-signing-key-file=client.pem";
    let api = Program::start(api.args(flags.split(' ')), folder.join("api.log"));
    let kubectl = |line: &str| {
        let mut command = command(installed("kubernetes/bin/kubectl"), &[]);
        command.current_dir(folder).env("KUBECONFIG", "none").arg(format!("--server=https://127.0.0.1:{port}"));
        command
            .args(["--certificate-authority=apiserver.crt", "--token=token", "--cache-dir=cache"])
            .args(line.split(' '));
        command
    };
    let run = |line: &str| stdout_of(&mut kubectl(line));
    for line in ["get --raw /readyz", "get namespace default"] {
        wait_for_blocking(line, || kubectl(line).output().unwrap(), |output| output.status.success());
    }

    run("create configmap one --from-literal v=1");
    std::fs::write(folder.join("old.json"), run("get configmap one -o json")).unwrap();
    let watch =
        Program::start(&mut kubectl("get configmap one --watch -o jsonpath={.data.v},"), folder.join("watch.log"));
    watch.wait_for_output("1,");
    run(r#"patch configmap one -p {"data":{"v":"2"}}"#);

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let token = stdout_of(&mut closed.command(&["access", "create", "test", "--admin"])).parse().unwrap();
    let client = runtime.block_on(Client::connect_as([closed.cluster.addr()], ClientConfig::default(), token)).unwrap();
    let map = runtime.block_on(client.newest_map()).unwrap();
    let shard = map.shards_of(map.keyspace("staging").unwrap().id).next().unwrap().id;
    let leads = |node: &&shkv_proto::message::NodeStatus| node.replicas.iter().any(|it| it.shard == shard && it.leads);
    let nodes = runtime.block_on(shkv_tests::wait_for_nodes(&client, |nodes| nodes.iter().any(|node| leads(&node))));
    signal(nodes.iter().find(leads).unwrap().process, "KILL");

    run(r#"patch configmap one -p {"data":{"v":"3"}}"#);
    assert!(stderr_of(&mut kubectl("replace --validate=false -f old.json")).contains("Conflict"));
    watch.wait_for_output("1,2,3,");
    let namespaces = run("get namespaces -o name");
    assert_eq!((run("get namespaces -o name --chunk-size 1"), namespaces.lines().count()), (namespaces, 4));
    let stored = ["range", "--keyspace", "staging", "--prefix", "/registry/configmaps/default/", "--keys-only"];
    assert_eq!(stdout_of(&mut closed.command(&stored)), "/registry/configmaps/default/one\n");
    assert!(!api.output().contains("PrevKv=nil"));
    drop(watch);
    signal(api.child.id(), "KILL"); // its graceful shutdown takes long
}

fn pytest() -> Command {
    let mut command = command(installed("etcd/python/bin/python"), &["etcd/usr/bin"]);
    command.args(["-m", "pytest", "-q", "-p", "no:cacheprovider"]);
    command
}

#[test]
#[ignore = "step etcd: needs tools (aetcd)"]
fn suite_of_aetcd_passes() {
    let (_data, _cluster, etcd) = start(&[]);
    let mut pytest = pytest();
    pytest.current_dir(installed("etcd/aetcd-1.0.0")).env("TEST_ETCD_HTTP_URL", format!("http://{}", etcd.addr));
    let report = stdout_of(pytest.args(["--no-cov", "tests/integration"]).args(pytest_filter("aetcd")));
    assert!(report.contains("54 passed, 2 skipped, 7 deselected"), "{report}");
}

#[test]
#[ignore = "step etcd: needs tools (etcd3gw)"]
fn suite_of_etcd3gw_passes() {
    let (data, _cluster, etcd) = start(&[]);
    let mut pytest = pytest();
    pytest.current_dir(data.path()).env("TOOZ_TEST_HTTP_URL", format!("http://{}", etcd.addr));
    pytest.env("TOOZ_TEST_ETCD_PORT", etcd.addr.rsplit_once(':').unwrap().1);
    let report = stdout_of(pytest.args(["--pyargs", "etcd3gw.tests.test_etcd3gw"]));
    assert!(report.contains("23 passed"), "{report}");
}

#[test]
#[ignore = "step etcd: needs tools (Patroni and PostgreSQL)"]
fn patroni_promotes_the_replica() {
    let (data, _cluster, etcd) = start(&[]);
    let start_member = |name: &str| {
        let [api, sql] = [free_addr(), free_addr()];
        let config = json!({
            "scope": "test", "name": name, "watchdog": { "mode": "off" },
            "restapi": { "listen": api, "connect_address": api },
            "etcd3": { "hosts": etcd.addr },
            "bootstrap": { "dcs": { "loop_wait": 1, "postgresql": { "parameters": { "fsync": "off" } } }, "initdb": ["no-sync"] },
            "postgresql": {
                "listen": sql, "connect_address": sql, "data_dir": data.path().join(name), "pgpass": data.path().join("pgpass"),
                "authentication": { "superuser": { "username": "postgres" }, "replication": { "username": "replica" } },
                "parameters": { "unix_socket_directories": "" },
                "basebackup": ["no-sync", { "checkpoint": "fast" }],
            },
        });
        let file = data.path().join(format!("{name}.json"));
        std::fs::write(&file, config.to_string()).unwrap();
        // PostgreSQL refuses to run as root. In a user namespace it is another user, who can read the same files.
        let mut patroni = command("unshare", &["postgresql/bin"]);
        patroni.args(["--map-user=65534", "--map-group=65534"]).arg(installed("etcd/python/bin/patroni")).arg(file);
        (Program::start(&mut patroni, data.path().join(format!("{name}.log"))), sql)
    };
    let wait_for_result = |addr: &str, statement: &str, result: &str| {
        let mut psql = command(installed("postgresql/bin/psql"), &[]);
        psql.args([&format!("postgresql://postgres@{addr}/postgres"), "-Atc", statement]);
        wait_for_blocking(statement, || psql.output().unwrap(), |output| output.stdout == result.as_bytes());
    };
    let leader =
        || decode(&etcd.call("kv/range", &json!({ "key": encode("/service/test/leader") }))["kvs"][0]["value"]);

    let (first, first_sql) = start_member("first");
    wait_for_blocking("the first member leads", leader, |name| name == "first");
    wait_for_result(&first_sql, "create table orders as select 42 as id", "SELECT 1\n");
    let (_second, second_sql) = start_member("second");
    wait_for_result(&second_sql, "select id, pg_is_in_recovery() from orders", "42|t\n");
    drop(first);
    wait_for_result(&second_sql, "select id, pg_is_in_recovery() from orders", "42|f\n");
    assert_eq!(leader(), "second");
}

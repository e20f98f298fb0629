//! Tests the commands and the HAProxy configuration in the documentation, as a reader would copy them.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::binaries::binary;
use crate::external_tools::{ToolProcess, installed, tool};
use crate::membership::Machines;
use shkv_tests::http::Http;
use shkv_tests::{Frozen, Server, free_addr, free_port, wait_for, wait_until};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// How the commands of a block are tested.
#[derive(Clone, Copy)]
enum Tested {
    /// By running them on the simulated machine with this index, in the order of [`BLOCKS`].
    On(usize),
    /// By the named test or script, because the commands need other programs or have placeholders.
    By(&'static str),
    /// By no test, because the commands install on the machine or need a Kubernetes cluster.
    Manually,
}
use Tested::{By, Manually, On};

/// Folders in whose pages every block of commands must be in [`BLOCKS`], as in the README.
const FOLDERS: [&str; 3] = ["docs/use", "docs/operate", "docs/reference"];
const PRODUCTION: &str = "docs/operate/production.md";
/// Languages of the blocks that contain no commands.
const NOT_COMMANDS: [&str; 3] = ["text", "json", "html"];

/// The blocks of commands: their page, the text they start with (empty for all blocks of the page), and their test.
/// Machine 0 has an open cluster, machine 1 a closed one.
const BLOCKS: &[(&str, &str, Tested)] = &[
    ("docs/use/ten-minutes.md", "shkv up", On(0)),
    ("docs/operate/nodes.md", "shkv transfer", On(0)),
    ("docs/use/ten-minutes.md", "shkv put fruit/apple red", On(0)),
    ("docs/use/ten-minutes.md", "shkv put fruit/apple green", On(0)),
    ("docs/use/ten-minutes.md", "echo", On(0)),
    ("docs/use/ten-minutes.md", "shkv watch", On(0)),
    ("docs/use/ten-minutes.md", "curl", On(0)),
    ("docs/use/ten-minutes.md", "shkv add", On(0)),
    ("docs/operate/backup.md", "shkv backup /backup/shkv\n", On(0)),
    ("docs/use/transactions.md", "", On(0)),
    ("docs/use/retries.md", "", On(0)),
    ("docs/use/consistency.md", "", On(0)),
    ("docs/use/locks-and-counters.md", "", On(0)),
    ("docs/use/expiry.md", "", On(0)),
    ("docs/use/keyspaces.md", "", On(0)),
    ("docs/use/partitions.md", "", On(0)),
    ("docs/use/replaced-rows.md", "", On(0)),
    ("docs/use/loading.md", "", On(0)),
    ("docs/use/snapshots.md", "", On(0)),
    ("docs/use/redis-scripts.md", "", On(0)),
    ("docs/use/watches.md", "shkv put", On(0)),
    ("docs/use/redis.md", "shkv up", On(0)),
    ("docs/use/redis-databases.md", "redis-cli", On(0)),
    ("docs/operate/redis-monitoring.md", "", On(0)),
    ("docs/reference/redis-commands.md", "", On(0)),
    ("docs/reference/command-line.md", "", On(0)),
    ("docs/reference/limits.md", "", On(0)),
    ("docs/reference/metrics.md", "", On(0)),
    ("docs/operate/resharding.md", "", On(0)),
    ("docs/operate/read-modes.md", "", On(0)),
    ("docs/operate/upgrade.md", "shkv cluster level", On(0)),
    ("docs/operate/monitoring.md", "shkv status", On(0)),
    ("docs/operate/failures.md", "", On(0)),
    ("docs/operate/nodes.md", "shkv node", On(0)),
    ("docs/operate/memory-and-disk.md", "", On(0)),
    ("docs/operate/security.md", "shkv secret", On(1)),
    ("docs/operate/monitoring.md", "shkv access create", On(1)),
    ("README.md", "cargo run -- up\n", By(".ci/run")),
    ("README.md", "cargo run -- up --spawn", By("readme_shows_what_its_commands_print")),
    ("README.md", "export PATH", By("readme_shows_what_its_commands_print")),
    ("README.md", "redis-cli", By("readme_shows_what_its_commands_print")),
    ("README.md", "kill -9", By("readme_shows_what_its_commands_print")),
    ("README.md", "import shkv", By("readme_shows_what_its_commands_print")),
    ("README.md", "cargo test", By(".ci/run")),
    ("docs/use/python.md", "", By("client/python/tests/test_client.py")),
    ("docs/use/ten-minutes.md", "import shkv", By("client/python/tests/test_client.py")),
    ("docs/use/etcd.md", "shkv up", By("etcdctl_works")),
    ("docs/use/etcd.md", "shkv access certificate", By("kubernetes_works_across_a_failover")),
    ("docs/use/etcd.md", "shkv import", By("import_copies_a_running_etcd")),
    ("docs/use/library.md", "", By("client/src/lib.rs")),
    ("docs/use/older-systems.md", "", By("documented_http_examples_work")),
    ("docs/use/watches.md", "curl", By("event_source_resumes_after_last_event")),
    ("docs/use/migrate.md", "shkv migrate from", By("documented_way_in_and_out_keeps_the_digest")),
    ("docs/use/migrate.md", "shkv migrate to redis", By("documented_way_in_and_out_keeps_the_digest")),
    ("docs/use/migrate.md", "shkv migrate verify", By("documented_way_in_and_out_keeps_the_digest")),
    ("docs/use/migrate.md", "shkv migrate to etcd", By("export_copies_keys_and_leases")),
    ("docs/use/redis-caching.md", "", By("read_keys_are_invalidated_once")),
    ("docs/use/redis-channels.md", "$ redis-cli -h", By("messages_cross_balancers_and_survive_a_failover")),
    ("docs/use/redis-channels.md", "$ redis-cli CONFIG", By("notifications_and_messages_follow_access_rights")),
    ("docs/use/redis-databases.md", "$ redis-cli", By("swap_reaches_waiting_clients_and_survives_a_restart")),
    ("docs/operate/install.md", "cargo install", Manually),
    (PRODUCTION, "", By("production_page_leads_through_its_drill")),
    ("docs/operate/machines.md", "", By("same_command_starts_every_member")),
    ("docs/operate/containers.md", "docker", By("compose_cluster_is_reachable_from_host")),
    ("docs/operate/kubernetes.md", "", Manually),
    ("docs/operate/redis-cluster.md", "shkv backup", By("existing_database_gets_slots_by_a_restore_and_a_swap")),
    ("docs/operate/discovery.md", "", By("clients_continue_while_their_member_is_frozen")),
    ("docs/operate/haproxy.md", "", By("clients_behind_haproxy_survive_the_loss_of_a_member")),
    ("docs/operate/nginx.md", "", By("client/python/tests/test_nginx.py")),
    ("docs/operate/security.md", "curl", By("http_port_accepts_tls_and_tokens")),
    ("docs/operate/security.md", "shkv access certificate", By("redis_cli_connects_by_tls_with_a_token")),
    ("docs/operate/security.md", "shkv serve", By("password_opens_the_redis_databases_only")),
    ("docs/operate/health.md", "", By("any_member_may_stop_when_all_is_well")),
    ("docs/operate/monitoring.md", "scrape_configs:", By("prometheus_scrapes_closed_members_and_alerts")),
    ("docs/operate/upgrade.md", "for member in", By("tests/upgrade")),
    ("docs/operate/backup.md", "shkv backup /backup/shkv --follow", By("followed_backup_adds_moments")),
    ("docs/operate/backup.md", "export AWS", By("bucket_stores_backups")),
    ("docs/operate/backup.md", "shkv recover", By("two_of_three_nodes_have_all_acknowledged_writes")),
    ("docs/reference/http.md", "", By("documented_http_examples_work")),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the blocks of commands of a page that start with `start`.
pub(crate) fn blocks(page: &str, start: &str) -> Vec<String> {
    let text = std::fs::read_to_string(root().join(page)).unwrap();
    let fenced = text.split("\n```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap());
    let commands = fenced.filter(|(language, _)| !NOT_COMMANDS.contains(language));
    commands.map(|(_, block)| format!("{block}\n")).filter(|block| block.starts_with(start)).collect()
}

/// Runs a block as a person would: servers in one terminal, other commands in another.
struct Terminal<'a> {
    machines: &'a Machines,
    machine: usize,
    folder: &'a Path,
    exports: String,
    /// By their command, without the number of shards. Several pages start the same server.
    servers: BTreeMap<String, Server>,
}

impl Terminal<'_> {
    fn run(&self, commands: &str) {
        let strict_curl = r#"curl() { command curl --fail "$@"; }"#; // otherwise an HTTP error has exit code 0
        let line = format!("cd {}\n{}{strict_curl}\nset -e\n{commands}", self.folder.display(), self.exports);
        self.machines.run(self.machine, &line).unwrap_or_else(|error| panic!("{commands}\n{error}"));
    }

    fn type_block(&mut self, block: &str) {
        let mut commands = String::new();
        for line in block.lines() {
            if ["up", "serve", "node"].iter().any(|server| line.starts_with(&format!("shkv {server} "))) {
                self.run(&std::mem::take(&mut commands));
                let line = line.split(" #").next().unwrap().trim_end();
                let line = format!("cd {}\n{}exec {line} \"$@\"", self.folder.display(), self.exports);
                let server = self.servers.entry(line.replace(" --shards 8", ""));
                server.or_insert_with(|| self.machines.serve(self.machine, &line));
            } else if line.starts_with("export ") {
                self.exports += &format!("{line}\n");
            } else {
                commands += &format!("{line}\n");
            }
        }
        self.run(&commands);
    }
}

#[test]
#[ignore = "step manual: needs root, for network namespaces, and tools"]
fn documented_commands_work() {
    let folder = tempfile::tempdir().unwrap();
    for program in ["curl", "jq", "redis-cli"] {
        tool(program);
    }
    let machines = Machines::start(folder.path());
    let folders = ["open", "closed", "other"].map(|name| folder.path().join(name));
    folders.iter().for_each(|folder| std::fs::create_dir(folder).unwrap());
    let terminal = |machine: usize| {
        let (exports, servers) = Default::default();
        Terminal { machines: &machines, machine, folder: &folders[machine], exports, servers }
    };
    let mut terminals = [terminal(0), terminal(1), terminal(2)];
    terminals[2].type_block("shkv up --nodes 1 --open --listen 0.0.0.0:7400");
    for &(page, start, tested) in BLOCKS {
        let On(machine) = tested else { continue };
        for block in blocks(page, start) {
            let block = block.replace("/backup/", "./backup/").replace("other-cluster:", "c:");
            terminals[machine].type_block(&block);
        }
    }
    assert!(folders[1].join("prometheus.token").metadata().unwrap().len() > 100);
}

#[test]
#[ignore = "step manual: needs root, for network namespaces, and tools"]
fn readme_shows_what_its_commands_print() {
    let folder = tempfile::tempdir().unwrap();
    let machines = Machines::start(folder.path());
    let block = |start: &str| blocks("README.md", start).remove(0);
    let up = block("cargo run -- up --spawn").replace("cargo run --", "exec shkv");
    let _cluster = machines.serve(0, &format!("cd {}\n{} \"$@\"", folder.path().display(), up.trim_end()));
    let tools = installed("etcd/usr/bin/etcdctl").with_file_name("");
    let check = |line: &str, expected: Option<&str>| {
        let printed = machines.run(0, &format!("PATH=\"{}:$PATH\"\n{line}", tools.display())).unwrap();
        assert!(expected.is_none_or(|it| it.split_whitespace().eq(printed.split_whitespace())), "{line}: {printed}");
    };
    let commands = ["export PATH", "redis-cli", "kill -9"].map(block).concat();
    // An indented comment continues the output of the line above.
    for line in commands.replace("\n ", " ").lines() {
        let expected = line.split_once(" # ").map(|(_, expected)| expected.replace(" # ", " "));
        check(line, expected.as_deref());
    }
    let python = installed("python/bin/python");
    let package = root().join("client/python/src");
    let program = block("import shkv");
    check(&format!("PYTHONPATH={} {} -B <<'END'\n{program}END", package.display(), python.display()), Some("HR"));
}

/// Returns a shell command that does what systemd does for a unit of the Debian package.
fn start_of(unit: &str) -> String {
    let unit = std::fs::read_to_string(root().join("packaging/debian").join(unit)).unwrap();
    let setting = |name| unit.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    format!("(set -a; . {}; exec {} \"$@\")", setting("EnvironmentFile="), setting("ExecStart=/usr/bin/"))
}

#[test]
#[ignore = "step manual: needs root, for network namespaces, and tools"]
fn production_page_leads_through_its_drill() {
    let folder = tempfile::tempdir().unwrap();
    tool("redis-cli");
    let machines = Machines::start(folder.path());
    // Each machine has its own /var/lib. There is no user `shkv`.
    let adapt = |text: &str| {
        let text = text
            .replace("/etc/default/shkv", "/var/lib/options")
            .replace("/etc/", "./")
            .replace("/backup/", "./backup/");
        let text = text.replace(" && chown -R shkv", " && test -d").replace(" -o shkv", "");
        format!("set -e; cd {}\n{text}", folder.path().display())
    };
    let [secrets, options, check, backup, monitoring, kill, drill, loss] = &blocks(PRODUCTION, "")[..] else {
        panic!()
    };
    let run = |machine, text: &str| machines.run(machine, &adapt(text)).unwrap_or_else(|it| panic!("{text}\n{it}"));
    let serve = adapt(start_of("shkv.service").trim_matches(['(', ')']));
    let start = |machine| {
        run(machine, options.strip_suffix("systemctl enable --now shkv\n").unwrap());
        machines.serve(machine, &serve)
    };
    run(0, secrets);
    let mut members = Vec::from_iter(std::thread::scope(|scope| {
        [0, 1, 2].map(|machine| scope.spawn(move || start(machine))).map(|member| member.join().unwrap())
    }));
    assert!(run(0, check).ends_with("6379\nPONG\n"));

    let shell = check.lines().next().unwrap();
    let can_migrate = || run(0, &format!("{shell}\nredis-cli -h a dbsize")) == "0\n";
    assert!(can_migrate());
    let backup = backup.strip_suffix("systemctl enable --now shkv-backup.timer\n").unwrap();
    let backup = backup.replace("systemctl start shkv-backup", &start_of("shkv-backup.service"));
    run(0, &format!("{shell}\n{backup}"));
    let scrape = r#"curl -sSf --cacert cluster.pem -u "me:$(cat prometheus.token)" https://c:8080/metrics"#;
    assert!(run(0, &format!("{shell}\n{monitoring}{scrape}")).contains("shkv_balancer_redis_clients"));

    assert_eq!(kill, "systemctl kill --signal KILL shkv\n");
    members.remove(1).kill();
    members.push(machines.serve(1, &serve));
    assert_eq!(run(0, &format!("{shell}\n{drill}")).matches("passed").count(), 2);
    assert!(can_migrate());
    assert!(run(0, &format!("{shell}\n{}", loss.replace("/var/tmp/", "./"))).contains("\npassed\n"));
}

#[test]
fn every_block_of_commands_is_tested() {
    for &(page, start, tested) in BLOCKS {
        assert!(!blocks(page, start).is_empty(), "{page} has no block that starts with {start:?}");
        let By(test) = tested else { continue };
        let search = ["-rqsF", &format!("fn {test}("), "cli/tests", "tests"];
        let is_test = || Command::new("grep").current_dir(root()).args(search).status().unwrap().success();
        assert!(root().join(test).exists() || is_test(), "the test {test} is missing");
    }
    let mut pages = vec!["README.md".to_owned()];
    for folder in FOLDERS {
        let entries = std::fs::read_dir(root().join(folder)).unwrap();
        pages.extend(entries.map(|entry| format!("{folder}/{}", entry.unwrap().file_name().to_string_lossy())));
    }
    for page in pages {
        for block in blocks(&page, "") {
            let rows = BLOCKS.iter().filter(|(listed, start, _)| *listed == page && block.starts_with(*start));
            assert_eq!(rows.count(), 1, "{page}: BLOCKS needs one row for this block:\n{block}");
        }
    }
}

/// Sends `request` until the response contains `expected`. Returns the number of reconnects.
async fn until_answered(stream: &mut TcpStream, addr: &str, request: &[u8], expected: &str) -> u32 {
    let mut connects = 0;
    let exchange = async || {
        let mut answer = [0; 4_096];
        let answered = async {
            stream.write_all(request).await?;
            stream.read(&mut answer).await
        };
        let read = answered.await.unwrap_or(0);
        if read == 0 {
            *stream = TcpStream::connect(addr).await.unwrap();
            connects += 1;
        }
        String::from_utf8_lossy(&answer[..read]).into_owned()
    };
    wait_for(&format!("{addr} answers"), exchange, |answer| answer.contains(expected)).await;
    connects
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step manual: needs tools"]
async fn clients_behind_haproxy_survive_the_loss_of_a_member() {
    let haproxy = tool("haproxy");
    let data = tempfile::tempdir().unwrap();
    let [port, node, http, redis] = std::array::from_fn(|_| free_port());
    let hosts = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]; // so that the members have the same ports, as on separate machines
    let join = hosts.map(|host| format!("{host}:{port}")).join(",");
    let start = |host: &str| {
        let at = |port: u16| format!("{host}:{port}");
        let folder = data.path().join(host);
        let line = ["serve", "--bootstrap", "--name", host, "--join", &join, "--data", folder.to_str().unwrap()];
        let listens = ["--listen", &at(port), "--node-listen", &at(node), "--http", &at(http), "--redis", &at(redis)];
        Server::start(binary(), &[&line[..], &listens].concat())
    };
    let members: Vec<Server> = std::thread::scope(|scope| {
        let starting = hosts.map(|host| scope.spawn(move || start(host)));
        starting.into_iter().map(|member| member.join().unwrap()).collect()
    });
    let [http_addr, redis_addr, probe_addr] = std::array::from_fn(|_| free_addr());
    let mut config = blocks("docs/operate/haproxy.md", "defaults").remove(0);
    let mut replace = |from: &str, to: &str| {
        assert!(config.contains(from), "{from} is not in {config}");
        config = config.replace(from, to);
    };
    replace("check port 8080", &format!("check port {http}"));
    replace("bind 127.0.0.1:8000", &format!("bind {http_addr}"));
    replace("bind 127.0.0.1:6379", &format!("bind {redis_addr}"));
    for (name, host) in ["a", "b", "c"].iter().zip(hosts) {
        replace(&format!(" {name}:8080"), &format!(" {host}:{http}"));
        replace(&format!(" {name}:6379"), &format!(" {host}:{redis}"));
    }
    let file = data.path().join("haproxy.cfg");
    let probe = "mode http\nmonitor-uri /\nmonitor fail unless { srv_is_up(redis/a) }";
    std::fs::write(&file, format!("{config}\nfrontend probe\nbind {probe_addr}\n{probe}\n")).unwrap();
    let (_proxy, _) =
        ToolProcess::start(Command::new(haproxy).args(["-db", "-V", "-f"]).arg(file), "as the polling mechanism");

    let is_ready = async |host: &&str| Http::new(format!("{host}:{http}")).get("/readyz").await.status == 200;
    for host in &hosts {
        wait_until("a member is ready", async || is_ready(host).await).await;
    }
    wait_until("HAProxy listens", async || TcpStream::connect(&redis_addr).await.is_ok()).await;
    assert_eq!(Http::new(&http_addr).send("PUT", "/v1/kv/default/k", &[], b"found").await.status, 200);
    let get = format!("GET /v1/kv/default/k HTTP/1.1\r\nhost: {http_addr}\r\n\r\n");
    let requests = [(&http_addr, get.as_bytes()), (&redis_addr, b"GET k\r\n")];
    let mut clients = Vec::new();
    for (addr, request) in requests {
        for _ in hosts {
            // HAProxy uses the members in turn for HTTP, and only the first one for Redis.
            let mut stream = TcpStream::connect(addr).await.unwrap();
            assert_eq!(until_answered(&mut stream, addr, request, "found").await, 0);
            clients.push((stream, addr, request));
        }
    }
    let lost = Frozen::new(&[members[0].pid()]);
    let mut connects = 0;
    for (stream, addr, request) in &mut clients {
        connects += until_answered(stream, addr, request, "found").await;
    }
    assert!(connects >= 2, "an HTTP client and a Redis client were connected to the lost member: {connects}");

    // New Redis clients join the others, also after the first member has returned.
    drop(lost);
    wait_until("HAProxy sees the return", async || Http::new(&probe_addr).get("/").await.status == 200).await;
    let (old, ..) = clients.last_mut().unwrap();
    let member = format!("process_id:{}\r\n", members[1].pid());
    for stream in [old, &mut TcpStream::connect(&redis_addr).await.unwrap()] {
        assert_eq!(until_answered(stream, &redis_addr, b"INFO server\r\n", &member).await, 0);
    }
}

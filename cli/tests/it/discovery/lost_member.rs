//! Runs redis-py, Celery, Sidekiq and Predis over Sentinel, and Vault and Patroni over etcd's API, while their member fails.
//!
//! The members are simulated machines with the command of the manual. Each client in `tests/discovery/` writes without
//! a pause, and appends `accepted NUMBER SECONDS` to its journal. At the end of its input it checks that all accepted
//! writes exist. Workers append `done NUMBER`.

use crate::external_tools::installed;
use crate::membership::Machines;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use shkv_tests::{Frozen, Server, signal, wait_for_blocking};
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const HOSTS: [&str; 3] = ["a", "b", "c"];
/// Time for which the clients are observed after the fault, in seconds.
const OBSERVED_S: f64 = 8.0;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    Killed,
    /// No server can end the wait of a client for a frozen process, so the clients get short timeouts.
    Frozen,
    /// From the other members. Clients still reach it.
    CutOff,
}

/// A program and its child processes, which are killed when this value is dropped. A failed test prints its output.
struct Program {
    child: Child,
    log: PathBuf,
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL); // fails if all have exited
        let _ = self.child.wait();
        if std::thread::panicking() {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            eprintln!(
                "== {}\n{}",
                self.log.display(),
                &log[log.floor_char_boundary(log.len().saturating_sub(2_000))..]
            );
        }
    }
}

/// The machine of the clients.
struct Clients<'a> {
    machines: &'a Machines,
    folder: &'a Path,
    /// The hosts of the members, first the one that fails.
    hosts: Vec<&'static str>,
    fault: Fault,
}

impl Clients<'_> {
    fn start(&self, name: &str, line: &str) -> Program {
        let log = self.folder.join(format!("{name}.log"));
        let file = File::create(&log).unwrap();
        let folders =
            ["frameworks/bin", "vault/bin", "postgresql/bin"].map(|folder| installed(folder).display().to_string());
        // `timeout` ends the program if this process is killed.
        let mut command =
            self.machines.outside(&format!("cd {}; exec timeout -s KILL 600 {line}", self.folder.display()));
        command.env("PATH", format!("{}:{}", folders.join(":"), std::env::var("PATH").unwrap()));
        command.env("no_proxy", "*").env("NO_PROXY", "*").env("HOME", self.folder).env("HOSTS", self.hosts.join(","));
        command.envs((self.fault == Fault::Frozen).then_some(("WITH_TIMEOUTS", "1")));
        command.stdin(Stdio::piped()).stdout(file.try_clone().unwrap()).stderr(file);
        Program { child: command.process_group(0).spawn().unwrap(), log }
    }

    /// Starts Vault and Patroni. Each is given only the member that fails, and must find the others.
    fn start_servers(&self) -> [Program; 2] {
        let etcd = format!("{}:2379", self.hosts[0]);
        let mut storage = json!({ "address": format!("http://{etcd}"), "ha_enabled": "true" });
        if self.fault == Fault::Frozen {
            storage["request_timeout"] = "2s".into();
        }
        let vault = json!({
            "storage": { "etcd": storage }, "disable_mlock": true, "api_addr": "http://127.0.0.1:8200",
            "listener": { "tcp": { "address": "127.0.0.1:8200", "tls_disable": true } },
        });
        let patroni = json!({
            "scope": "test", "name": "first", "watchdog": { "mode": "off" }, "etcd3": { "hosts": etcd },
            "restapi": { "listen": "127.0.0.1:8008", "connect_address": "127.0.0.1:8008" },
            "bootstrap": { "dcs": { "postgresql": { "parameters": { "fsync": "off" } } }, "initdb": ["no-sync"] },
            "postgresql": {
                "listen": "127.0.0.1:5432", "connect_address": "127.0.0.1:5432", "data_dir": self.folder.join("postgresql"),
                "authentication": { "superuser": { "username": "postgres" }, "replication": { "username": "replica" } },
                "parameters": { "unix_socket_directories": "" },
            },
        });
        fs::write(self.folder.join("vault.json"), vault.to_string()).unwrap();
        fs::write(self.folder.join("patroni.json"), patroni.to_string()).unwrap();
        // PostgreSQL refuses to run as root, and leaves the process group. The namespace of process ids ends it.
        let isolated = "unshare --map-user=65534 --map-group=65534 --pid --kill-child --mount-proc";
        let patroni = format!("{isolated} {} patroni.json", installed("etcd/python/bin/patroni").display());
        [self.start("vault-server", "vault server -config vault.json"), self.start("patroni-server", &patroni)]
    }

    /// Returns the numbers in the lines of a journal that start with `event`.
    fn journal(&self, name: &str, event: &str) -> Vec<Vec<f64>> {
        let text = fs::read_to_string(self.folder.join(format!("{name}.journal"))).unwrap_or_default();
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_prefix(event)?.strip_suffix('\n'));
        lines.map(|line| line.split_whitespace().map(|number| number.parse().unwrap()).collect()).collect()
    }

    /// Returns the times of a client's accepted writes, in seconds.
    fn accepted(&self, name: &str) -> Vec<f64> {
        self.journal(name, "accepted").iter().map(|line| line[1]).collect()
    }

    /// Waits until each worker has done a job that is submitted after this call.
    fn wait_for_workers(&self) {
        for name in ["celery", "sidekiq"] {
            let last = |event| self.journal(name, event).iter().map(|line| line[0] as u64).max();
            let submitted = last("accepted");
            wait_for_blocking(&format!("the worker of {name} continues"), || last("done"), |done| *done > submitted);
        }
    }
}

fn start_members(machines: &Machines) -> Vec<Server> {
    let command_in = |page: &'static str, start| page.lines().find(|line: &&str| line.starts_with(start)).unwrap();
    let serve = command_in(include_str!("../../../../docs/operate/machines.md"), "shkv serve --bootstrap");
    let flags = command_in(include_str!("../../../../docs/operate/discovery.md"), "shkv serve …");
    let line = format!("exec {} \"$@\"", flags.replace("shkv serve …", serve));
    let line = line.replace("--secret-file cluster.secret", "--open");
    let members = std::thread::scope(|scope| {
        let starting = [0, 1, 2].map(|machine| {
            let line = &line;
            scope.spawn(move || machines.serve(machine, line))
        });
        starting.map(|member| member.join().unwrap()).into()
    });
    machines.run(0, "exec shkv status --wait 1m").unwrap();
    let list = || machines.run(0, "exec curl -sS --noproxy '*' -d '{}' a:2379/v3/cluster/member/list");
    let count = |text: &String| serde_json::from_str::<Value>(text).unwrap()["members"].as_array().map(Vec::len);
    wait_for_blocking("all members are listed", list, |text| text.as_ref().ok().and_then(count) == Some(3)).unwrap();
    members
}

fn check_clients(fault: Fault, gap_s_max: f64) {
    let folder = tempfile::tempdir().unwrap();
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/discovery/.");
    assert!(Command::new("cp").arg("-r").arg(sources).arg(folder.path()).status().unwrap().success());
    let machines = Machines::start(folder.path());
    let members = start_members(&machines);
    let named = machines.run(0, "exec redis-cli -p 26379 sentinel get-master-addr-by-name mymaster").unwrap();
    let lost = HOSTS.iter().position(|host| named == format!("{host}\n6379\n")).unwrap_or_else(|| panic!("{named}"));
    let hosts = (0..3).map(|offset| HOSTS[(lost + offset) % 3]).collect();
    let clients = Clients { machines: &machines, folder: folder.path(), hosts, fault };

    let _servers = clients.start_servers();
    let _workers = [
        clients.start("celery-worker", "python -m celery --app writer worker --concurrency 1 --queues work"),
        clients.start("sidekiq-worker", "sidekiq --require ./writer.rb --concurrency 1 --queue work"),
    ];
    let mut writers = ["redis", "celery", "sidekiq", "predis", "vault", "patroni"].map(|name| {
        let line = match name {
            "sidekiq" => "ruby writer.rb".into(),
            "predis" => "php writer.php".into(),
            _ => format!("python writer.py {name}"),
        };
        (name, clients.start(name, &line))
    });
    for (name, _) in &writers {
        wait_for_blocking(&format!("{name} writes"), || clients.accepted(name).len(), |count| *count >= 5);
    }
    clients.wait_for_workers();

    let before = writers.each_ref().map(|(name, _)| clients.accepted(name).len() - 1);
    let frozen = (fault == Fault::Frozen).then(|| Frozen::new(&[members[lost].pid()]));
    if fault == Fault::Killed {
        signal(members[lost].pid(), "KILL");
    }
    for other in (0..3).filter(|other| fault == Fault::CutOff && *other != lost) {
        for (from, to) in [(lost, other), (other, lost)] {
            machines.run(from, &format!("ip route add blackhole 10.77.0.{}", to + 1)).unwrap();
        }
    }
    let mut gaps = Vec::new();
    for ((name, _), before) in writers.iter().zip(before) {
        let times = || clients.accepted(name).split_off(before);
        let times = wait_for_blocking(&format!("{name} continues"), times, |times| {
            times[times.len() - 1] > times[0] + OBSERVED_S
        });
        gaps.push((*name, times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max)));
    }
    println!("{fault:?}: longest time without an accepted write, in seconds: {gaps:.2?}");
    assert!(gaps.iter().all(|(_, gap)| *gap <= gap_s_max), "{gaps:.2?}");
    drop(frozen);
    clients.wait_for_workers();
    for (name, writer) in &mut writers {
        drop(writer.child.stdin.take());
        let status = wait_for_blocking(&format!("{name} ends"), || writer.child.try_wait().unwrap(), Option::is_some);
        assert!(status.unwrap().success(), "{name} has lost accepted writes");
    }
    let patroni = fs::read_to_string(folder.path().join("patroni-server.log")).unwrap();
    assert!(!patroni.contains("demot"), "{patroni}");
}

#[test]
#[ignore = "step lost-member: needs root and tools"]
fn clients_continue_after_their_member_is_killed() {
    check_clients(Fault::Killed, 2.0);
}

#[test]
#[ignore = "step lost-member: needs root and tools"]
fn clients_continue_while_their_member_is_frozen() {
    check_clients(Fault::Frozen, 5.0);
}

#[test]
#[ignore = "step lost-member: needs root and tools"]
fn clients_continue_while_their_member_is_cut_off() {
    check_clients(Fault::CutOff, 5.0);
}

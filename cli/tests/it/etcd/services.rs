//! Unchanged servers with other clients of etcd than Kubernetes has: CoreDNS with an old Go client, and RabbitMQ with
//! an Erlang client.

use super::programs::{Program, command};
use super::*;
use shkv_tests::free_port;
use std::net::UdpSocket;
use std::time::Duration;

/// Asks a name server for the IPv4 address of a name.
fn resolve(port: u16, name: &str) -> Option<[u8; 4]> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0]; // a header with one question
    for label in name.split('.') {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]); // the root, the type A and the class IN
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    socket.send_to(&query, ("127.0.0.1", port)).unwrap();
    let mut response = [0; 512];
    let length = socket.recv(&mut response).ok()?;
    let has_one_answer = response[6..12] == [0, 1, 0, 0, 0, 0];
    response[..length].last_chunk().copied().filter(|_| has_one_answer)
}

#[test]
#[ignore = "step etcd: needs tools (CoreDNS)"]
fn coredns_serves_the_current_records() {
    let (data, _cluster, etcd) = start(&[]);
    let port = free_port();
    let config =
        format!("example.test:{port} {{\nbind 127.0.0.1\nerrors\netcd {{\nendpoint http://{}\n}}\n}}\n", etcd.addr);
    std::fs::write(data.path().join("Corefile"), config).unwrap();
    let mut coredns = command(installed("coredns/bin/coredns"), &[]);
    let _coredns = Program::start(coredns.current_dir(data.path()), data.path().join("coredns.log"));
    for last in [1, 2] {
        etcd.put("/skydns/test/example/db", json!({ "host": format!("192.0.2.{last}") }).to_string());
        let read = || resolve(port, "db.example.test");
        wait_for_blocking("the name has its address", read, |address| *address == Some([192, 0, 2, last]));
    }
}

#[test]
#[ignore = "step etcd: needs tools (RabbitMQ)"]
fn two_nodes_of_rabbitmq_find_each_other() {
    let (data, _cluster, etcd) = start(&[]);
    let folder = data.path();
    let config = format!(
        "cluster_formation.peer_discovery_backend = etcd\ncluster_formation.etcd.endpoints.1 = {}\n\
         listeners.tcp = none\ndistribution.listener.interface = 127.0.0.1\nlog.console = true\n",
        etcd.addr
    );
    std::fs::write(folder.join("rabbitmq.conf"), config).unwrap();
    std::fs::write(folder.join("plugins"), "[rabbitmq_peer_discovery_etcd].").unwrap();
    let names_port = free_port().to_string();
    let erlang = |program: &str| {
        let mut command = command(installed(&format!("rabbitmq/bin/{program}")), &["rabbitmq/bin"]);
        command.env("HOME", folder).env("ERL_EPMD_ADDRESS", "127.0.0.1").env("ERL_EPMD_PORT", &names_port);
        command.env("RABBITMQ_ERLANG_COOKIE", "test").env("LANG", "C.UTF-8");
        command
    };
    // Otherwise the first node starts this name server as a daemon, which would outlive the test.
    let _names = Program::start(&mut erlang("epmd"), folder.join("epmd.log"));
    wait_for_blocking("epmd listens", || TcpStream::connect(format!("127.0.0.1:{names_port}")), Result::is_ok).unwrap();
    let start_node = |name: &str| {
        let mut node = erlang("rabbitmq-server");
        node.env("RABBITMQ_NODENAME", format!("{name}@localhost")).env("RABBITMQ_DIST_PORT", free_port().to_string());
        node.env("RABBITMQ_CONFIG_FILE", folder.join("rabbitmq.conf"));
        node.env("RABBITMQ_ENABLED_PLUGINS_FILE", folder.join("plugins"));
        node.env("RABBITMQ_MNESIA_BASE", folder).env("RABBITMQ_LOG_BASE", folder);
        node.env("RUNNING_UNDER_SYSTEMD", "true"); // the script is replaced by the server, which then gets our signals
        let node = Program::start(&mut node, folder.join(format!("{name}.log")));
        node.wait_for_output("Server startup complete");
        node
    };
    let _nodes = ["first", "second"].map(start_node);
    let status =
        stdout_of(erlang("rabbitmqctl").args(["-n", "second@localhost", "cluster_status", "--formatter=json"]));
    let status: Value = serde_json::from_str(&status).unwrap();
    assert_eq!(items(&status["running_nodes"]).len(), 2, "{status}");
    let registered =
        etcd.all().into_iter().filter(|kv| decode(&kv["key"]).contains("/nodes/") && number(&kv["lease"]) != 0);
    assert_eq!(registered.count(), 2);
}

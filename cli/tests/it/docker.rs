//! Tests with real containers, which are started by Compose, killed and replaced. `SHKV_DOCKER_IMAGE` names the image:
//! `docker/build shkv:test && SHKV_DOCKER_IMAGE=shkv:test cargo test --workspace --test it -- --ignored docker::`.

#![cfg(feature = "docker")]
#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test starts, waits and kills, and panics on errors"
)]

use crate::binaries::binary;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use shkv_client::{Client, ClientConfig, StatusDone};
use shkv_proto::ClusterId;
use shkv_server::provision::docker::{DockerConfig, DockerProvisioner};
use shkv_server::provision::{InstanceSpec, Provisioner};
use shkv_tests::load::Load;
use shkv_tests::registers::Registers;
use shkv_tests::{Server, connect, free_port, is_fully_replicated, wait_for, wait_for_status};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

pub(crate) fn image() -> String {
    std::env::var("SHKV_DOCKER_IMAGE").expect("run `docker/build IMAGE`, and set SHKV_DOCKER_IMAGE to IMAGE")
}

pub(crate) fn docker(args: &[&str]) -> Result<String, String> {
    let output = Command::new("docker").args(args).output().map_err(|error| format!("docker: {error}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// A Compose deployment, which is removed when this value is dropped.
struct Deployment {
    name: String,
    image: String,
    ports: [u16; 5],
    redis_port: u16,
}

/// Number of ports that are reserved after a test's own ports, for nodes that are started later.
const EXTRA_PORTS: usize = 5;

/// Returns free ports, and reserves the [`EXTRA_PORTS`] after them. A provisioner publishes its nodes on ascending ports, so the ports of
/// concurrent tests must not be interleaved.
fn reserve_ports<const N: usize>() -> [u16; N] {
    static RESERVING: Mutex<()> = Mutex::new(());
    let _reserving = RESERVING.lock();
    let ports = std::array::from_fn(|_| free_port());
    for _ in 0..EXTRA_PORTS {
        let _ = free_port();
    }
    ports
}

impl Deployment {
    fn new(image: String, name: &str) -> Self {
        let name = format!("shkvtest{name}{}", std::process::id());
        Self { name, image, ports: reserve_ports(), redis_port: reserve_ports::<1>()[0] }
    }

    fn compose(&self, args: &[&str]) {
        // Compose is either a plugin of `docker`, or a separate program.
        let mut command = if docker(&["compose", "version"]).is_ok() {
            let mut command = Command::new("docker");
            command.arg("compose");
            command
        } else {
            Command::new("docker-compose")
        };
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker/compose.yaml");
        command.arg("-p").arg(&self.name).arg("-f").arg(file).args(args);
        command.env("SHKV_IMAGE", &self.image).env("SHKV_NETWORK", &self.name);
        command.env("SHKV_REDIS_PORT", self.redis_port.to_string());
        let names = ["SHKV_PORT", "SHKV_HTTP_PORT", "SHKV_NODE0_PORT", "SHKV_NODE1_PORT", "SHKV_NODE2_PORT"];
        command.envs(names.iter().zip(self.ports).map(|(name, port)| (name, port.to_string())));
        let output = command.stdin(Stdio::null()).output().expect("Compose is installed");
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn addr(&self) -> String {
        format!("127.0.0.1:{}", self.ports[0])
    }

    fn group(&self) -> String {
        format!("label=shkv.group={}", self.name)
    }

    /// Returns the names of the containers that the balancer has started.
    fn spawned_containers(&self) -> Vec<String> {
        let names = docker(&["ps", "--all", "--filter", &self.group(), "--format", "{{.Names}}"]).unwrap();
        names.lines().map(ToOwned::to_owned).collect()
    }

    /// Prints the end of each container's log, which is its standard error.
    fn print_logs(&self) {
        let names = docker(&["ps", "--all", "--filter", &format!("name={}", self.name), "--format", "{{.Names}}"]);
        for name in names.unwrap_or_default().lines() {
            if let Ok(output) = Command::new("docker").args(["logs", "--tail", "20", name]).output() {
                println!("{name}:\n{}", String::from_utf8_lossy(&output.stderr));
            }
        }
    }

    async fn client(&self) -> Client {
        connect(&[self.addr()]).await
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        // A running balancer would start the removed containers again.
        self.compose(&["--profile", "spawn", "stop", "--timeout", "5", "spawner"]);
        for container in self.spawned_containers() {
            println!("{:?}", docker(&["rm", "--force", "--volumes", &container]));
        }
        if let Ok(volumes) = docker(&["volume", "ls", "--quiet", "--filter", &self.group()]) {
            volumes.lines().for_each(|volume| println!("{:?}", docker(&["volume", "rm", volume])));
        }
        self.compose(&["--profile", "spawn", "down", "--volumes", "--timeout", "5"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "step containers: needs Docker"]
async fn compose_cluster_is_reachable_from_host() {
    let image = image();
    let deployment = Deployment::new(image, "fixed");
    deployment.compose(&["up", "--detach"]);
    let client = deployment.client().await;
    let has_outside_addrs =
        |status: &StatusDone| status.map.as_ref().unwrap().nodes.iter().all(|node| node.addr_outside.is_some());
    wait_for_status(&client, |status| is_fully_replicated(status, 3) && has_outside_addrs(status)).await;
    let client = deployment.client().await;
    let load = Load::start(&client, "row", 4);
    load.progress(200).await;
    let mut redis = crate::redis::Redis::connect_to(&format!("127.0.0.1:{}", deployment.redis_port));
    assert_eq!(redis.command_line("SET city Zagreb"), "OK");
    let checked =
        docker(&["inspect", "--format", "{{.State.Health.Status}}", &format!("{}_server0_1", deployment.name)]);
    assert!(["starting", "healthy"].contains(&checked.unwrap().as_str()), "the health check of the container fails");
    // Without the balancer, the client still reaches the nodes by their published ports.
    deployment.compose(&["stop", "--timeout", "5", "balancer"]);
    load.progress(200).await;
    deployment.compose(&["start", "balancer"]);
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    report.check(&client).await;
    let user = docker(&["inspect", "--format", "{{.Config.User}}", &format!("{}_server0_1", deployment.name)]).unwrap();
    assert_eq!(user, "65532:65532", "the container must not run as root");
}

/// Returns the name of the container whose node leads the most shards.
fn leader_container(status: &StatusDone, group: &str) -> String {
    let nodes = status.nodes.iter().filter_map(|(_, node)| node.as_ref().ok());
    let led = |node: &&shkv_client::NodeStatus| node.replicas.iter().filter(|replica| replica.leads).count();
    let id = nodes.max_by_key(led).unwrap().id;
    format!("{group}-{}", status.map.as_ref().unwrap().node(id).unwrap().instance)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "step containers: needs Docker"]
async fn killed_container_loses_no_acknowledged_write() {
    let image = image();
    let deployment = Deployment::new(image, "spawn");
    deployment.compose(&["up", "--detach", "spawner"]);
    let client = deployment.client().await;
    let has_outside_addrs = |status: &StatusDone| {
        status.map.as_ref().unwrap().nodes.iter().all(|node| !node.instance.is_empty() && node.addr_outside.is_some())
    };
    let before = wait_for_status(&client, |status| is_fully_replicated(status, 3) && has_outside_addrs(status)).await;
    let names = |status: &StatusDone| {
        let mut names: Vec<String> = status.map.as_ref().unwrap().nodes.iter().map(|node| node.name.clone()).collect();
        names.sort();
        names
    };
    let load = Load::start(&client, "row", 4);
    load.progress(200).await;

    // Occupy the port that the next node would get, so that it must use another one.
    let _taken = std::net::TcpListener::bind(("127.0.0.1", deployment.ports[2] + 3));
    let victim = leader_container(&before, &deployment.name);
    let killed = Instant::now();
    docker(&["kill", &victim]).unwrap();
    load.progress(50).await;
    println!("writes continued {:?} after the kill", killed.elapsed());
    let healed = wait_for_status(&client, |status| {
        let map = status.map.as_ref().unwrap();
        is_fully_replicated(status, 3)
            && map.nodes.len() == 3
            && map.nodes.iter().all(|node| format!("{}-{}", deployment.name, node.instance) != victim)
    })
    .await;
    println!("all shards were fully replicated {:?} after the kill", killed.elapsed());
    let outside: Vec<_> = healed.map.as_ref().unwrap().nodes.iter().map(|node| node.addr_outside.as_ref()).collect();
    println!("published addresses of the nodes: {outside:?}");
    assert_eq!(names(&healed), names(&before), "the replacement must have the name of the lost node");
    load.progress(100).await;
    let report = load.stop().await;
    println!("longest time without an acknowledgement: {:?}", report.longest_gap);
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    report.check(&client).await;

    // The dead container and its volume are removed, and nothing else is left.
    let is_clean = |containers: &Vec<String>| containers.len() == 3 && !containers.contains(&victim);
    wait_for("the dead container is removed", async || deployment.spawned_containers(), is_clean).await;
    let volumes = docker(&["volume", "ls", "--quiet", "--filter", &deployment.group()]).unwrap();
    assert_eq!(volumes.lines().count(), 3, "{volumes}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "step containers: needs Docker"]
async fn majority_of_stopped_containers_is_started_again() {
    let image = image();
    let deployment = Deployment::new(image, "majority");
    deployment.compose(&["up", "--detach", "spawner"]);
    let client = deployment.client().await;
    let before = wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    client.put("row", "before").await.unwrap();
    let containers = deployment.spawned_containers();
    docker(&["kill", &containers[0]]).unwrap();
    docker(&["rm", "--force", &containers[1]]).unwrap(); // its volume remains
    let ids =
        |status: &StatusDone| status.map.iter().flat_map(|map| &map.nodes).map(|node| node.id).collect::<Vec<_>>();
    wait_for_status(&client, |status| !is_fully_replicated(status, 3)).await;
    let after = wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    assert_eq!(ids(&after), ids(&before), "the nodes must return with their data");
    let row = deployment.client().await.get("row").await.unwrap();
    assert_eq!(row.unwrap().value, "before");
}

/// Faults of a container that runs a node.
const FAULTS: [&str; 4] = ["killed", "frozen", "cut off", "stopped"];

/// Applies a fault to the container of a service, and ends it after a random time.
async fn container_fault(fault: &str, deployment: &Deployment, service: &str, rng: &mut SmallRng) {
    let (network, container) = (&deployment.name[..], &service_container(deployment, service)[..]);
    let pause = Duration::from_millis(rng.random_range(200..6_000));
    let engine = |args: &[&str]| docker(args).unwrap_or_else(|error| panic!("{args:?}: {error}"));
    match fault {
        "killed" => {
            engine(&["kill", container]);
            tokio::time::sleep(pause / 2).await;
            engine(&["start", container]);
        }
        "frozen" => {
            engine(&["pause", container]);
            tokio::time::sleep(pause).await;
            engine(&["unpause", container]);
        }
        "cut off" => {
            engine(&["network", "disconnect", network, container]);
            tokio::time::sleep(pause).await;
            // Other members use the name of the service, an alias that the engine removes on disconnect.
            engine(&["network", "connect", "--alias", service, network, container]);
        }
        _ => {
            engine(&["stop", "--time", "5", container]);
            engine(&["start", container]);
        }
    }
}

/// Returns the container of a service. Compose joins the parts of its name by a dash or, in version 1, by an underscore.
fn service_container(deployment: &Deployment, service: &str) -> String {
    let names = [format!("{}_{service}_1", deployment.name), format!("{}-{service}-1", deployment.name)];
    names.into_iter().find(|name| docker(&["inspect", name]).is_ok()).expect("Compose has started the service")
}

/// Runs for [`FAULT_SECS_DEFAULT`] seconds, or for `SHKV_FAULTS_SECS`; `SHKV_FAULTS_SEED` selects the faults.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "step containers: needs Docker"]
async fn history_is_linearizable_under_container_faults() {
    const FAULT_SECS_DEFAULT: u64 = 30;
    let image = image();
    let setting = |name: &str, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let (secs, seed) = (setting("SHKV_FAULTS_SECS", FAULT_SECS_DEFAULT), setting("SHKV_FAULTS_SEED", 1));
    let deployment = Deployment::new(image, "faults");
    deployment.compose(&["up", "--detach"]);
    let client = deployment.client().await;
    wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    let mut clients = vec![deployment.client().await];
    let config = ClientConfig { through_balancer: true, ..ClientConfig::default() };
    clients.push(Client::connect_with([deployment.addr()], config).await.unwrap());
    let registers = Registers::start(&clients, 3, seed);
    registers.progress(100).await;

    let mut rng = SmallRng::seed_from_u64(seed);
    let mut done: BTreeMap<String, u32> = BTreeMap::new();
    let end = Instant::now() + Duration::from_secs(secs);
    while Instant::now() < end {
        let fault = FAULTS[rng.random_range(0..FAULTS.len())];
        let service = ["server0", "server1", "server2"][rng.random_range(0..3)];
        container_fault(fault, &deployment, service, &mut rng).await;
        *done.entry(fault.to_owned()).or_default() += 1;
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..1_500))).await;
    }
    wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    registers.progress(200).await;
    registers.check().await.print_and_assert(seed, &done);
}

/// A network that is removed with all containers and volumes of its group when this value is dropped.
struct ContainerGroup(String);

impl Drop for ContainerGroup {
    fn drop(&mut self) {
        let group = format!("label=shkv.group={}", self.0);
        for (all, remove) in [(["ps", "--all"], ["rm", "--force"]), (["volume", "ls"], ["volume", "rm"])] {
            let names = docker(&[&all[..], &["--quiet", "--filter", &group]].concat()).unwrap_or_default();
            names.lines().for_each(|name| println!("{:?}", docker(&[&remove[..], &[name]].concat())));
        }
        println!("{:?}", docker(&["network", "rm", &self.0]));
    }
}

#[tokio::test]
#[ignore = "step containers: needs Docker"]
async fn restarted_node_moves_to_another_port() {
    let image = image();
    let group = ContainerGroup(format!("shkvtestport{}", std::process::id()));
    docker(&["network", "create", &group.0]).unwrap();
    let [port] = reserve_ports();
    let provisioner = DockerProvisioner::connect(DockerConfig {
        socket: "/var/run/docker.sock".into(),
        group: group.0.clone(),
        image,
        network: group.0.clone(),
        memory_bytes: None,
        cpu_millis: None,
        publish: Some(("127.0.0.1".into(), port)),
        node_args: vec![],
        secrets: None,
    });
    let provisioner = provisioner.await.unwrap();
    let join = vec!["nobody:7400".into()];
    let spec = InstanceSpec { cluster: ClusterId(1), instance: "one".into(), name: "one".into(), join };
    provisioner.start(&spec).await.unwrap();
    let container = format!("{}-one", group.0);
    let published = || docker(&["port", &container]).unwrap();
    assert!(published().ends_with(&format!(":{port}")), "{}", published());
    let folder = tempfile::tempdir().unwrap();
    let identity = async || {
        let (from, to) = (format!("{container}:/data/identity"), folder.path().join("identity"));
        let copy = async || docker(&["cp", &from, to.to_str().unwrap()]);
        wait_for("the node has an identity", copy, Result::is_ok).await.unwrap();
        std::fs::read(to).unwrap()
    };
    let before = identity().await;

    docker(&["kill", &container]).unwrap();
    let bind = async || std::net::TcpListener::bind(("127.0.0.1", port));
    let taken = wait_for("the engine has released the port", bind, Result::is_ok).await.unwrap();
    provisioner.start(&spec).await.unwrap();
    assert!(!published().ends_with(&format!(":{port}")), "{}", published());
    assert_eq!(identity().await, before, "the restarted node has another identity");
    drop(taken);
    provisioner.remove(spec.cluster, &spec.instance).await.unwrap();
    let volumes = docker(&["volume", "ls", "--quiet", "--filter", &format!("label=shkv.group={}", group.0)]).unwrap();
    assert_eq!(volumes, "");
}

#[test]
#[ignore = "step containers: needs Docker"]
fn docker_start_errors_name_cause() {
    let image = image();
    let network = format!("shkvtestnone{}", std::process::id());
    let start = |more: &[&str]| {
        let line = ["balancer", "--spawn", "docker", "--bootstrap", "--listen", "127.0.0.1:7399"];
        match Server::try_start(binary(), &[&line[..], more].concat()) {
            Ok(_) => panic!("the balancer started, but should have failed"),
            Err(error) => error,
        }
    };
    let error = start(&["--docker-socket", "/nonexistent/docker.sock"]);
    assert!(error.contains("/nonexistent/docker.sock"), "{error}");
    let error = start(&["--docker-image", "nosuch:image", "--docker-network", "bridge"]);
    assert!(error.contains("nosuch:image") && error.contains("docker/build"), "{error}");
    let error = start(&["--docker-image", &image, "--docker-network", &network]);
    assert!(error.contains(&network) && error.contains("docker network create"), "{error}");
    let containers = docker(&["ps", "--all", "--quiet", "--filter", &format!("label=shkv.group={network}")]).unwrap();
    assert_eq!(containers, "");
}

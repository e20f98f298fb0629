//! Scenarios in which the members are in different zones or regions. They count the round trips of operations.

use super::etcd::gateway;
use super::members::{self, start_own_balancer};
use super::{ClientResult, LARGE_HISTORY_BYTES, NODES, Scenario, delay, other_nodes, run_directed};
use crate::sim::faults::replica_states;
use crate::sim::redis_workload::{self, Reply, send_pipeline_within};
use crate::sim::run::{Run, SeedReport};
use futures_util::future::try_join_all;
use serde_json::json;
use shkv_client::Client;
use shkv_net::member::Scale;
use shkv_net::platform::net::{self, TcpStream};
use shkv_net::platform::sim::{ConnectionLoss, Storage};
use shkv_node::inspect::Bug;
use std::net::IpAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::{Instant, sleep};

/// No operation takes more round trips than the manual says.
pub const ROUND_TRIPS: Scenario =
    Scenario { name: "round-trips", run: |seed, bug| run_members(seed, bug, count_round_trips) };

/// One election replaces a killed leader, and writes resume within 0.3 s and six round trips.
pub const DISTANT_FAILOVER: Scenario =
    Scenario { name: "distant-failover", run: |seed, bug| run_members(seed, bug, kill_leader) };

/// The leader moves far away from the two other members. It loses all its leaderships, and none moves again.
pub const FAR_MEMBER: Scenario =
    Scenario { name: "far-member", run: |seed, bug| run_members(seed, bug, move_leader_away) };

/// With round trips of 300 ms, commands that change the shard map succeed at their first attempt.
pub const FAR_REGIONS: Scenario = Scenario { name: "far-regions", run: |seed, bug| run_members(seed, bug, change_map) };

const HTTP_PORT: u16 = 8_080;
/// Time in which the members measure a new distance, in milliseconds.
const MEASURE_MS: u64 = 10_000;
/// The round trip at which operations are counted. It is long, so that the simulated disks hardly count.
const ROUND_TRIP_MS: u64 = 120;

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

struct RedisClient(BufReader<TcpStream>);

impl RedisClient {
    async fn connect(member: IpAddr) -> Fallible<Self> {
        Ok(Self(BufReader::new(net::connect(&format!("{member}:{}", redis_workload::PORT)).await?)))
    }

    /// Returns the reply to the last command.
    async fn pipeline(&mut self, commands: &[String]) -> Fallible<Vec<String>> {
        match send_pipeline_within(&mut self.0, commands, Duration::from_secs(20)).await {
            Reply::Values(values) => Ok(values),
            Reply::Unknown => Err(format!("{} has an unknown outcome", commands[0]).into()),
            Reply::Failed(error) => Err(format!("{} has failed: {error}", commands[0]).into()),
        }
    }

    async fn call(&mut self, command: &str) -> Fallible<Vec<String>> {
        self.pipeline(&[command.to_owned()]).await
    }
}

fn run_members(seed: u64, bug: Option<Bug>, scenario: fn(&mut Run)) -> SeedReport {
    let configure = |run: &mut Run| {
        run.cluster.shards = 1;
        run.cluster.http_port = Some(HTTP_PORT);
        run.cluster.replace_after = Duration::from_secs(600);
        run.cluster.tuning.table_bytes = 8 << 20;
        run.cluster.tuning.log_segment_bytes = 4 << 20;
        run.cluster.tuning.history_bytes = LARGE_HISTORY_BYTES;
        run.sim.storage = Storage::Usual;
        run.sim.pools = Some(Scale::Usual); // with tiny ones, requests would take turns
        run.sim.windows = Some(Scale::Usual);
        run.sim.gather_leaders();
    };
    run_directed(seed, bug, configure, scenario)
}

/// Gives each node a balancer, and waits until all know their distance.
fn start_members(run: &mut Run, round_trip_ms: u64) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    let ips = || run.sim.hosts.iter().map(|host| host.ip);
    ips().for_each(|from| ips().for_each(|to| run.sim.net.set_link(from, to, delay(1..1))));
    NODES.for_each(|at| drop(start_own_balancer(run, at)));
    run.run_for(500);
    run.separate_nodes(round_trip_ms);
    run.run_for(MEASURE_MS);
}

/// Fails unless an operation ends within a number of round trips, and a third of one for local work.
async fn within<T>(round_trips: u64, name: &str, operation: impl Future<Output = Fallible<T>>) -> Fallible<T> {
    let started = Instant::now();
    let result = operation.await?;
    let taken = started.elapsed().div_duration_f64(Duration::from_millis(ROUND_TRIP_MS));
    if taken > round_trips as f64 + 1.0 / 3.0 {
        return Err(format!("{name} takes {taken:.1} round trips instead of {round_trips}").into());
    }
    Ok(result)
}

fn count_round_trips(run: &mut Run) {
    start_members(run, ROUND_TRIP_MS);
    let leader = run.node_ip(run.busiest_leader());
    let follower = run.node_ip(other_nodes(run.busiest_leader())[0]);
    run.run_clients("counting", async move {
        count_writes(leader).await?;
        count_beside_writer(leader, follower).await?;
        count_wake(leader, follower).await?;
        for member in [leader, follower] {
            count_local_reads(member).await?;
        }
        count_info(leader).await
    });
    run.separate_nodes(0);
}

/// Connects to database 1, whose rows the checks of the usual clients do not read.
async fn database_1(member: IpAddr) -> Fallible<RedisClient> {
    let mut client = RedisClient::connect(member).await?;
    client.call("SELECT 1").await?;
    Ok(client)
}

async fn count_writes(leader: IpAddr) -> ClientResult {
    let mut client = database_1(leader).await?;
    client.call("SET first 1").await?;
    sleep(Duration::from_secs(1)).await;
    let write = async |number: u64| {
        let mut client = database_1(leader).await?;
        sleep(Duration::from_millis(number * ROUND_TRIP_MS / 8)).await;
        for _ in 0..3 {
            within(1, "a SET beside other writers", client.call(&format!("SET writer{number} 1"))).await?;
        }
        ClientResult::Ok(())
    };
    try_join_all((0..8).map(write)).await?;
    let sets: Vec<String> = (0..5_000).map(|number| format!("SET k{number:04} 1")).collect();
    within(5, "a pipeline of 5,000 SETs", client.pipeline(&sets)).await.map(drop)
}

/// Counts commands that read. At this distance, only a leader that has writes has a lease without gaps.
async fn count_beside_writer(leader: IpAddr, follower: IpAddr) -> ClientResult {
    let write = async |number: u64| -> ClientResult {
        sleep(Duration::from_millis(number * ROUND_TRIP_MS / 6)).await;
        let mut client = database_1(leader).await?;
        loop {
            client.call(&format!("SET writer{number} 2")).await?;
        }
    };
    let count = async {
        let mut client = database_1(leader).await?;
        client.call("SCAN 0").await?; // creates the keyspace of the cursors
        sleep(Duration::from_secs(1)).await;
        within(1, "HSET in database 1", client.call("HSET hash field 1")).await?;

        let page = async |client: &mut RedisClient, cursor: &str| client.call(&format!("SCAN {cursor} MATCH k*")).await;
        let mut cursor = "0".to_owned();
        let scan = async {
            for _ in 0..50 {
                cursor = page(&mut client, &cursor).await?.remove(0);
            }
            Ok(())
        };
        within(6, "a SCAN of 500 keys", scan).await?;
        let next = page(&mut database_1(follower).await?, &cursor).await?;
        if next[1] == "k0500" { Ok(()) } else { Err(format!("another member continues the SCAN with {next:?}").into()) }
    };
    tokio::select! { // the writers end with their connections
        biased;
        failed = try_join_all((0..6).map(write)) => failed.map(drop),
        counted = count => counted,
    }
}

async fn count_wake(leader: IpAddr, follower: IpAddr) -> ClientResult {
    let mut pusher = database_1(leader).await?;
    let mut worker = database_1(follower).await?;
    for _ in 0..3 {
        let mut popped = std::pin::pin!(worker.call("BRPOP jobs 0"));
        tokio::time::timeout(Duration::from_secs(2), &mut popped).await.err().ok_or("BRPOP does not block")?;
        pusher.call("LPUSH jobs 1").await?;
        // The change travels; a poll may be in flight; then come a read without a lease, and a write.
        within(5, "a job for another member", popped).await?;
    }
    Ok(())
}

async fn count_info(leader: IpAddr) -> ClientResult {
    // Another member may have just created a missing database, so INFO reads the map. Its leader can be at another
    // member, and without a lease.
    for (databases, round_trips) in [(2..6, 2), (6..16, 1)] {
        let name = format!("INFO with {} databases", databases.end);
        let mut client = RedisClient::connect(leader).await?; // it reads only the first line of INFO
        for database in databases {
            client.call(&format!("SELECT {database}")).await?;
            client.call("SET first 1").await?;
        }
        sleep(Duration::from_secs(1)).await;
        within(round_trips, &name, client.call("INFO keyspace")).await?;
    }
    Ok(())
}

async fn count_local_reads(member: IpAddr) -> ClientResult {
    let addr = format!("{member}:{HTTP_PORT}");
    for number in 0..6 {
        let get = async {
            let mut stream = net::connect(&addr).await?;
            stream
                .write_all(
                    format!("GET /v1/kv/db1/k{number:04} HTTP/1.0\r\nshkv-consistency: eventual\r\n\r\n").as_bytes(),
                )
                .await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            if response.ends_with("\r\n1") { Ok(()) } else { Err(response.into()) }
        };
        within(0, "an eventual read", get).await?;
    }

    let put = json!({"key": "aw=="});
    gateway::call(&addr, "kv/put", &put).await; // creates the keyspace, for which this client may not wait
    sleep(Duration::from_secs(3)).await;
    let written = gateway::call(&addr, "kv/put", &put).await.ok_or("the put has failed")?;
    let get = async || {
        let read = gateway::call(&addr, "kv/range", &json!({"key": "aw==", "serializable": true})).await;
        let is_current = read.is_some_and(|read| read["kvs"][0]["mod_revision"] == written["header"]["revision"]);
        if is_current { Ok(()) } else { ClientResult::Err("a serializable get misses its member's put".into()) }
    };
    get().await?;
    sleep(Duration::from_millis(3 * ROUND_TRIP_MS)).await;
    within(0, "a serializable get", get()).await
}

fn term_of_database_0(run: &Run) -> u64 {
    let states = replica_states(&run.sim, &run.cluster);
    states.iter().filter(|(_, state)| state.shard == 1).map(|(_, state)| state.term).max().unwrap_or(0)
}

fn kill_leader(run: &mut Run) {
    let round_trip_ms = [100, 150, 300, 40][run.sim.seed as usize % 4];
    start_members(run, round_trip_ms);
    let leader = run.busiest_leader();
    let member = run.node_ip(other_nodes(leader)[run.sim.seed as usize / 4 % 2]);
    let term = term_of_database_0(run);
    let killed_ms = run.sim.now_ms;
    run.cluster.end_node(&mut run.sim, leader, ConnectionLoss::Reset);
    run.run_clients(
        "the write",
        async move { RedisClient::connect(member).await?.call("SET failover 1").await.map(drop) },
    );
    let pause_ms = run.sim.now_ms - killed_ms;
    let elections = term_of_database_0(run) - term;
    if elections != 1 || pause_ms > 300 + 6 * round_trip_ms {
        run.violations.push(format!("a failover at {round_trip_ms} ms takes {elections} elections and {pause_ms} ms"));
    }
    run.separate_nodes(0);
    run.cluster.start_node(&mut run.sim, leader);
}

fn move_leader_away(run: &mut Run) {
    let far = run.busiest_leader();
    run.stop_usual_clients();
    for near in other_nodes(far) {
        run.sim.net.set_distance(run.node_ip(far), run.node_ip(near), 80);
    }
    let leaders = |run: &Run| {
        let states = replica_states(&run.sim, &run.cluster).into_iter().filter(|(_, state)| state.leads);
        states.map(|(at, state)| (at, state.shard, state.term)).collect::<Vec<_>>()
    };
    run.run_for(MEASURE_MS + 5_000);
    let placed = leaders(run);
    run.run_for(MEASURE_MS);
    if placed.iter().any(|(at, ..)| *at == far) || leaders(run) != placed {
        run.violations.push(format!("node {far} is far, but the leaders are {placed:?}, then {:?}", leaders(run)));
    }
}

/// Fails unless the reply arrives before redis-py's default timeout, after which it would repeat the command.
async fn call_in_time(client: &mut RedisClient, command: &str) -> ClientResult {
    let started = Instant::now();
    client.call(command).await?;
    let taken = started.elapsed();
    if taken < Duration::from_secs(5) { Ok(()) } else { Err(format!("{command} takes {taken:?}").into()) }
}

fn change_map(run: &mut Run) {
    for (host, zone) in run.cluster.balancers.iter().zip(NODES) {
        for other in other_nodes(zone) {
            run.sim.net.set_distance(run.sim.hosts[*host].ip, run.node_ip(other), 300);
        }
    }
    start_members(run, 300);
    let member = run.node_ip(run.sim.seed as usize % NODES.len());
    run.run_clients("the commands", async move {
        let mut client = database_1(member).await?;
        for command in ["HSET hash field one", "SELECT 2", "MSET a 1 b 2", "SCAN 0 COUNT 1", "SWAPDB 1 2"] {
            call_in_time(&mut client, command).await?;
        }
        let value = client.call("HGET hash field").await?;
        client.call("SUBSCRIBE channel").await?;
        let admin = Client::connect([format!("{member}:{}", members::PORT)]).await?;
        admin.reshard("db1").shards(2).await?;
        admin.drop_keyspace("db1").await?;
        if value == ["one"] { Ok(()) } else { Err(format!("the swapped database has {value:?}").into()) }
    });
    run.separate_nodes(0);
}

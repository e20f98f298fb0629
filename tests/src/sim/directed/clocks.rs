//! Scenarios in which system clocks are wrong.

use super::fairness::{Connection, connect};
use super::quotas::execute;
use super::{ClientResult, NODES, Scenario, restart, run_directed};
use crate::sim::faults::replica_states;
use crate::sim::redis_workload::{Reply, send_pipeline};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use crate::sim::workload;
use rand::RngExt;
use shkv_client::{Admin, Client, Error, Keyspace};
use shkv_net::platform;
use shkv_net::platform::sim::ConnectionLoss;
use shkv_proto::map::Part;
use shkv_proto::message::{ClockStep, NewShard, ShardClockDone};
use shkv_proto::{KeyspaceId, ShardId};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

/// The clock of each node and balancer in turn jumps either way. Then all nodes start, one with a wrong clock.
pub const ONE_WRONG_CLOCK: Scenario = Scenario {
    name: "one-wrong-clock",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |_| {}, set_each_clock),
};

/// Two of three nodes start, one with a clock that is behind. No row gets an expiry until the third has decided.
pub const TIED_CLOCKS: Scenario = Scenario {
    name: "tied-clocks",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |_| {}, start_two_nodes),
};

/// All clocks jump and return, which leaves one shard clock ahead. What would lose rows by that is refused.
pub const SHARD_CLOCK_AHEAD: Scenario = Scenario {
    name: "shard-clock-ahead",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |_| {}, set_all_clocks),
};

/// Fields of a hash expire while all clocks are ahead, in a shard that is only read. None reappears afterwards.
pub const FIELDS_IN_A_JUMP: Scenario = Scenario {
    name: "fields-in-a-jump",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |_| {}, read_fields_in_a_jump),
};

/// Leaders whose clocks run fast hand over, so that their successors log an earlier time.
pub const FAST_LEADER_CLOCKS: Scenario = Scenario {
    name: "fast-leader-clocks",
    run: |seed, bug| run_directed(seed, bug, |run| run.cluster.shards = 1, transfer_from_fast_clocks),
};

/// Shard clocks are set back while many rows expire, clients retry and a leader fails, and then during a reshard.
pub const CLOCK_RESETS: Scenario = Scenario {
    name: "clock-resets",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |_| {}, reset_clocks),
};

/// A node with a wrong clock loses its peers, and keeps leading a shard with one replica.
pub const ISOLATED_WRONG_CLOCK: Scenario = Scenario {
    name: "isolated-wrong-clock",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |_| {}, isolate_wrong_clock),
};

const HOUR_MS: i64 = 3_600_000;
const TTL: Duration = Duration::from_mins(10);
/// The keyspace of the scenarios, which is a Redis database, and enough rows to reach each of its shards.
pub(super) const KEYSPACE: &str = "db7";
pub(super) const ROWS: usize = 12;
/// Time in which nodes read the clocks of their peers, in milliseconds.
const COMPARISON_MS: u64 = 2_000;
/// Time in which a reshard of the rows would end.
const RESHARD_TIME: Duration = Duration::from_secs(12);

pub(super) struct Clients {
    pub(super) client: Client,
    pub(super) keyspace: Keyspace,
    pub(super) redis: Connection,
}

pub(super) fn with_clients<F>(run: &mut Run, task: impl FnOnce(Clients) -> F + Send + 'static)
where
    F: Future<Output = ClientResult> + Send,
{
    let (addrs, redis_addrs) = (run.cluster.addrs(&run.sim), run.cluster.redis_addrs(&run.sim));
    run.run_clients("the clients of expiring rows", async move {
        let client = workload::connect(&addrs).await;
        let mut redis = connect(&redis_addrs[0]).await;
        execute(&mut redis, "SELECT 7").await?;
        task(Clients { keyspace: client.keyspace(KEYSPACE).await?, client, redis }).await
    });
}

fn set_clock(run: &Run, host: usize, jump_ms: i64) {
    run.sim.context(host).expect("the process runs").clock_jump_ms.store(jump_ms, Ordering::Relaxed);
}

pub(super) fn create_keyspace(run: &mut Run) {
    let addrs = run.cluster.addrs(&run.sim);
    run.run_clients("creating the keyspace", async move {
        workload::connect(&addrs).await.create_keyspace(KEYSPACE).shards(3).await?;
        Ok(())
    });
    run.run_for(COMPARISON_MS);
}

pub(super) fn drop_keyspace(run: &mut Run) {
    with_clients(run, async |clients| Ok(clients.client.drop_keyspace(KEYSPACE).await?));
}

fn set_each_clock(run: &mut Run) {
    create_keyspace(run);
    let nodes = Vec::from_iter(NODES.map(|at| run.cluster.nodes[at].host));
    for jump_ms in [-HOUR_MS, HOUR_MS] {
        for host in [&nodes[..], &run.cluster.balancers[..1]].concat() {
            set_clock(run, host, jump_ms);
            with_clients(run, write_rows);
            set_clock(run, host, 0);
            with_clients(run, check_rows);
            run.run_for(COMPARISON_MS);
        }
    }
    for host in nodes {
        NODES.for_each(|at| restart(run, at, ConnectionLoss::Reset));
        set_clock(run, host, HOUR_MS);
        run.wait_for_leases();
        with_clients(run, check_rows);
        set_clock(run, host, 0);
    }
    drop_keyspace(run);
}

fn start_two_nodes(run: &mut Run) {
    run.stop_usual_clients();
    create_keyspace(run);
    let running = Vec::from_iter(
        (0..run.cluster.nodes.len()).filter(|at| run.sim.context(run.cluster.nodes[*at].host).is_some()),
    );
    running.iter().for_each(|at| run.cluster.end_node(&mut run.sim, *at, ConnectionLoss::Reset));
    running[..2].iter().for_each(|at| run.cluster.start_node(&mut run.sim, *at));
    set_clock(run, run.cluster.nodes[0].host, -HOUR_MS);
    run.run_for(COMPARISON_MS);
    with_clients(run, async |Clients { keyspace, .. }| {
        keyspace.put("0", "permanent").await?;
        match keyspace.put("0", "v").ttl(TTL).await {
            Err(error) if error.to_string().contains("clocks") => Ok(()),
            result => Err(format!("an expiry is not refused while the clocks are tied: {result:?}").into()),
        }
    });
    running[2..].iter().for_each(|at| run.cluster.start_node(&mut run.sim, *at));
    run.run_for(COMPARISON_MS);
    run.wait_for_leases();
    with_clients(run, write_rows);
    with_clients(run, check_rows);
    set_clock(run, run.cluster.nodes[0].host, 0);
    drop_keyspace(run);
}

/// Writes the rows by a script that declares no keys, so that its balancer has read nothing from their shards.
async fn write_rows(mut clients: Clients) -> ClientResult {
    for row in 0..ROWS {
        let script = format!("EVAL redis.call('SET','{row}','v','EX',{}) 0", TTL.as_secs());
        execute(&mut clients.redis, &script).await?;
    }
    Ok(())
}

async fn check_rows(clients: Clients) -> ClientResult {
    for row in 0..ROWS {
        let ttl = clients.keyspace.get(row.to_string()).with_expiry().await?.and_then(|row| row.expiry);
        let left = ttl.and_then(|it| it.time.duration_since(std::time::UNIX_EPOCH + platform::unix_time()).ok());
        if left.is_none_or(|left| left.abs_diff(TTL) > TTL / 2) {
            return Err(format!("a wrong clock has changed the expiry of row {row}: {left:?}").into());
        }
    }
    Ok(())
}

fn transfer_from_fast_clocks(run: &mut Run) {
    const ROUNDS: i64 = 6;
    const TRANSFER_MS: i64 = 400;
    run.stop_usual_clients();
    run.delay_nodes(&(15..30));
    let time = Duration::from_millis(ROUNDS as u64 * (COMPARISON_MS + TRANSFER_MS as u64));
    for writer in 0..8 {
        let addrs = run.cluster.addrs(&run.sim);
        run.start_task(async move {
            let client = workload::connect(&addrs).await;
            let writes = async {
                loop {
                    // Only the times in the entries matter.
                    let _ = client.put(format!("clock/{writer}"), "").ttl(Duration::from_millis(100)).await;
                    sleep(Duration::from_millis(1 + writer)).await;
                }
            };
            tokio::time::timeout(time, writes).await.is_ok()
        });
    }
    for round in 0..ROUNDS {
        // All clocks overtake the shard's. The leader's then gains, until the median replaces it.
        let common_ms = round * 3_000;
        NODES.for_each(|at| set_clock(run, run.cluster.nodes[at].host, common_ms));
        run.run_for(COMPARISON_MS);
        let leader = run.busiest_leader();
        let node = run.cluster.nodes[(leader + 1) % NODES.end].name.clone();
        for ms in 0..TRANSFER_MS {
            if ms == TRANSFER_MS / 4 {
                run.send_command(Admin::Transfer { shard: ShardId(1), node: node.clone() });
            }
            set_clock(run, run.cluster.nodes[leader].host, common_ms + 8 * ms);
            run.step();
        }
    }
    run.run_for(2 * COMPARISON_MS);
}

fn set_node_clocks(run: &mut Run, jump_ms: i64) {
    run.cluster.nodes.iter().filter(|node| run.sim.context(node.host).is_some()).for_each(|node| {
        set_clock(run, node.host, jump_ms);
    });
    run.run_for(COMPARISON_MS);
}

fn read_fields_in_a_jump(run: &mut Run) {
    create_keyspace(run);
    with_clients(run, async |Clients { mut redis, .. }| {
        for line in
            ["HSET h first 1 second 1 permanent 1", "HEXPIRE h 600 FIELDS 1 first", "HEXPIRE h 2700 FIELDS 1 second"]
        {
            execute(&mut redis, line).await?;
        }
        Ok(())
    });
    for (jump_ms, fields) in [(HOUR_MS / 2, "2"), (0, "2"), (HOUR_MS, "1"), (0, "1")] {
        set_node_clocks(run, jump_ms);
        with_clients(run, async move |Clients { mut redis, .. }| {
            match send_pipeline(&mut redis, &["HLEN h".to_owned()]).await {
                Reply::Values(values) if values == [fields] => Ok(()),
                Reply::Values(values) if jump_ms == 0 => Err(format!("an expired field is back: {values:?}").into()),
                Reply::Values(_) | Reply::Failed(_) | Reply::Unknown => Err(format!("HLEN is not {fields}").into()),
            }
        });
    }
    drop_keyspace(run);
}

fn set_all_clocks(run: &mut Run) {
    create_keyspace(run);
    for jump_ms in [HOUR_MS, 0] {
        set_node_clocks(run, jump_ms);
        with_clients(run, async |clients| Ok(clients.keyspace.put("0", "v").ttl(TTL).await.map(drop)?));
    }
    with_clients(run, write_rows);
    with_clients(run, check_refused_commands);
    with_clients(run, check_refused_reshard);
    NODES.for_each(|at| restart(run, at, ConnectionLoss::Reset));
    run.wait_for_leases();
    with_clients(run, check_idle_time_kept);
    drop_keyspace(run);
}

async fn check_refused_commands(Clients { keyspace, mut redis, .. }: Clients) -> ClientResult {
    let at = (platform::unix_time() + TTL).as_secs();
    let ttls = Vec::from_iter((0..ROWS).map(|row| format!("TTL {row}")));
    let block = |lines: &[String]| [&["MULTI".to_owned()], lines, &["EXEC".to_owned()]].concat();
    for lines in [
        vec![format!("SET 0 v EXAT {at}")],
        vec![format!("EXPIREAT 0 {at}")],
        block(&["DEL 0".into(), "HSET 0 f v".into(), format!("HEXPIREAT 0 {at} FIELDS 1 f")]),
        block(&ttls),
        vec!["COPY 0 0 DB 0".to_owned()],
    ] {
        if !matches!(send_pipeline(&mut redis, &lines).await, Reply::Failed(error) if error.contains("clock")) {
            return Err(format!("{lines:?} is not refused for the shard's clock").into());
        }
    }
    for last in 0..ROWS {
        let reply = send_pipeline(&mut redis, &ttls[..=last]).await;
        let is_right = |ttl: &str| ttl.parse().is_ok_and(|ttl: u64| ttl.abs_diff(TTL.as_secs()) < 60);
        if !matches!(&reply, Reply::Values(values) if is_right(&values[0])) {
            return Err(format!("a pipeline returns a wrong time to live for row {last}").into());
        }
    }
    let keys = Vec::from_iter((0..ROWS).map(|row| row.to_string()));
    let reply = send_pipeline(&mut redis, &[format!("EXISTS {}", keys.join(" "))]).await;
    if !matches!(reply, Reply::Values(values) if values == [ROWS.to_string()]) {
        return Err("EXISTS does not count the rows of all shards".into());
    }
    keyspace.get("0").await?.ok_or("a refused command has removed its row")?;
    Ok(())
}

async fn check_idle_time_kept(clients: Clients) -> ClientResult {
    let left = clients.keyspace.get("0").with_expiry().await?.and_then(|row| row.expiry).map(|it| it.left);
    if left.is_none_or(|left| left + RESHARD_TIME * 3 / 4 > TTL) {
        return Err(format!("a restart has set the shard's clock back: {left:?} are left").into());
    }
    Ok(())
}

async fn check_refused_reshard(Clients { client, keyspace, .. }: Clients) -> ClientResult {
    if !client.warnings().await?.iter().any(|warning| warning.kind == "shard_clock") {
        return Err("the status does not warn of the shard's clock".into());
    }
    let shards = Part::hash_split(1).into_iter().map(|part| NewShard { part, pinned: vec![] }).collect();
    client.admin(&Admin::Reshard { keyspace: KEYSPACE.into(), shards }).await?;
    sleep(RESHARD_TIME).await;
    for row in 0..ROWS {
        keyspace.get(row.to_string()).await?.ok_or("a reshard has let a row expire early")?;
    }
    let reshards = client.reshards().await?;
    if !reshards.iter().any(|reshard| reshard.trouble.as_ref().is_some_and(|text| text.contains("clock"))) {
        return Err(format!("the reshard does not name the clocks: {reshards:?}").into());
    }
    client.stop_reshard(KEYSPACE).await?;
    Ok(())
}

fn isolate_wrong_clock(run: &mut Run) {
    const SILENCE_MS: u64 = 14_000;
    let addrs = run.cluster.addrs(&run.sim);
    let shards =
        vec![NewShard { part: Part::hash_split(1).remove(0), pinned: vec![run.cluster.nodes[0].name.clone()] }];
    run.run_clients("creating the keyspace", async move {
        let create = Admin::CreateKeyspace { name: KEYSPACE.into(), replicas: 1, shards };
        Ok(workload::connect(&addrs).await.admin(&create).await.map(drop)?)
    });
    run.run_for(COMPARISON_MS);
    set_clock(run, run.cluster.nodes[0].host, HOUR_MS);
    with_clients(run, write_rows);
    run.isolate_node(0);
    run.run_for(SILENCE_MS);
    run.sim.net.heal_all();
    run.run_for(COMPARISON_MS);
    with_clients(run, check_rows);
    set_clock(run, run.cluster.nodes[0].host, 0);
    drop_keyspace(run);
}

/// Leaves the clocks of all shards of the keyspace an hour ahead.
pub(super) fn gain_lead(run: &mut Run) {
    for jump_ms in [HOUR_MS, 0] {
        NODES.for_each(|at| set_clock(run, run.cluster.nodes[at].host, jump_ms));
        run.run_for(COMPARISON_MS);
        with_clients(run, write_rows);
    }
}

pub(super) async fn shards(client: &Client) -> Result<Vec<(KeyspaceId, ShardId)>, Error> {
    let map = client.newest_map().await?;
    let shards = map.keyspace(KEYSPACE).into_iter().flat_map(|info| map.shards_of(info.id));
    Ok(shards.map(|shard| (shard.keyspace, shard.id)).collect())
}

pub(super) async fn step_all(client: &Client, step: ClockStep) -> Result<Vec<ShardClockDone>, Error> {
    let requests = shards(client).await?.into_iter().map(|shard| client.shard_clock(shard, step));
    futures_util::future::try_join_all(requests).await
}

/// Returns how many shards of the keyspace have a lead.
pub(super) async fn count_leads(client: &Client) -> Result<usize, Error> {
    Ok(step_all(client, ClockStep::Read).await?.iter().filter(|clock| clock.lead_ms > 0).count())
}

/// Sets the clock of a shard back, without the checks and the scan of the operator's command.
async fn reset_at_once(client: &Client, shard: (KeyspaceId, ShardId)) -> Result<(), Error> {
    while let Some(hold) = client.shard_clock(shard, ClockStep::HOLD).await?.hold {
        client.shard_clock(shard, ClockStep::Reset { hold }).await?;
    }
    Ok(())
}

async fn reset_all_at_once(client: &Client) -> Result<(), Error> {
    let resets = shards(client).await?.into_iter().map(|shard| reset_at_once(client, shard));
    futures_util::future::try_join_all(resets).await.map(drop)
}

fn reset_clocks(run: &mut Run) {
    run.invariants.resets_clocks = true;
    create_keyspace(run);
    gain_lead(run);
    run.delay_nodes(&(5..15));
    with_clients(run, expire_many_rows);
    let addrs = run.cluster.addrs(&run.sim);
    let reset = run.start_task(async move { reset_beside_counters(Client::connect(addrs).await?).await });
    // The leader ends when it has applied a reset, which its followers have only in their logs.
    let leader = run.busiest_leader();
    let clocks = move |run: &Run| -> Vec<(u32, u64)> {
        let states = replica_states(&run.sim, &run.cluster).into_iter().filter(|(at, _)| *at == leader);
        states.map(|(_, state)| (state.shard, state.shard_clock)).collect()
    };
    let before = clocks(run);
    run.wait_for("a clock is set back", |run| clocks(run).iter().zip(&before).any(|(now, before)| now < before));
    let loss = if run.sim.rng.random() { ConnectionLoss::Reset } else { ConnectionLoss::Silence };
    restart(run, leader, loss);
    if let Some(Err(violation)) = run.finish_task("the reset", &reset) {
        run.violations.push(violation.to_string());
    }
    with_clients(run, check_reset);
    NODES.for_each(|at| restart(run, at, ConnectionLoss::Reset));
    run.wait_for_leases();
    with_clients(run, check_reset);

    gain_lead(run);
    with_clients(run, reset_during_merge);
    with_clients(run, check_rows);
    drop_keyspace(run);
}

/// Lets more rows expire at once than ten entries remove.
async fn expire_many_rows(Clients { client, keyspace, .. }: Clients) -> ClientResult {
    if count_leads(&client).await? != 3 {
        return Err("not all shards have a lead".into());
    }
    let ttl = Duration::from_millis(500);
    (0..3_000).fold(keyspace.txn(), |txn, row| txn.put(format!("short/{row}"), "").ttl(ttl)).commit().await?;
    while keyspace.get("short/0").await?.is_some() {}
    Ok(())
}

async fn reset_beside_counters(client: Client) -> ClientResult {
    const INCREMENTS: i64 = 40;
    let keyspace = client.keyspace(KEYSPACE).await?;
    let count = async |counter: usize| -> ClientResult {
        for expected in 1..=INCREMENTS {
            let sum = keyspace.add(format!("counter/{counter}"), 1).await?;
            if sum != expected {
                return Err(format!("a counter is {sum} after {expected} increments").into());
            }
        }
        Ok(())
    };
    let counters = futures_util::future::try_join_all((0..ROWS).map(count));
    let (counted, reset) = futures_util::future::join(counters, reset_all_at_once(&client)).await;
    counted.and(Ok(reset?))
}

async fn check_reset(Clients { client, keyspace, .. }: Clients) -> ClientResult {
    let returned = keyspace.count("short/".."short0").await?;
    let kept = keyspace.count("0"..":").await?;
    let leads = count_leads(&client).await?;
    if (returned, kept, leads) != (0, ROWS as u64, 0) {
        return Err(format!("{returned} expired rows are back, {kept} rows were kept, {leads} shards lead").into());
    }
    Ok(())
}

/// Resets the sources of a merge whose target has copied them, and waits because their clocks differ.
async fn reset_during_merge(clients: Clients) -> ClientResult {
    let client = clients.client.clone();
    reset_at_once(&client, shards(&client).await?[0]).await?;
    client.reshard(KEYSPACE).shards(1).await?;
    while !client.reshards().await?.iter().any(|it| it.trouble.as_ref().is_some_and(|text| text.contains("clock"))) {
        sleep(Duration::from_millis(50)).await;
    }
    reset_all_at_once(&client).await?;
    write_rows(clients).await?;
    while !client.reshards().await?.is_empty() {
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

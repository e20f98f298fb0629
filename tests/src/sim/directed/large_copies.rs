//! A scenario for Redis commands whose results take several batches.

use super::expiry::{enlarge_buffers, hidden_keys};
use super::fairness::{Connection, connect};
use super::overload::{execute, prepare};
use super::{ClientResult, Scenario, run_directed};
use crate::sim::run::{HEAL_MS_MAX, Run};
use crate::sim::swap_workload::SWAPS_FROM;
use crate::sim::workload;
use futures_util::future::join3;
use shkv_client::Keyspace;
use shkv_client::collections::page::{page_of, tree_of_owner};
use shkv_net::platform::sim::ConnectionLoss;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// Large lists are copied to one key, beside sweeps and a reshard, and then the balancer is killed during a copy.
/// Another balancer always reads one of the lists there, and in the end no other pages remain.
pub const LARGE_COPIES: Scenario = Scenario {
    name: "large-copies",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, enlarge_buffers, copy_lists),
};

const KEYSPACE: &str = "db7";
/// Number of items of a list, each in its own page. A copy takes about 20 batches.
const ITEMS: usize = 100;
const COPIES: usize = 6;
/// Longest time until the pages of an interrupted copy are deleted: the sweep finds them, and later finds no progress.
const COLLECTION_MS_MAX: u64 = 90_000;

fn list(name: &str) -> String {
    Vec::from_iter((0..ITEMS).map(|number| format!("{name}{number:03000}"))).join(" ")
}

async fn open(addr: &str) -> Result<Connection, String> {
    let mut redis = connect(addr).await;
    execute(&mut redis, "SELECT 7".into()).await?;
    Ok(redis)
}

/// Executes a command that may be repeated. A reshard can delay it beyond its timeout.
async fn repeat(redis: &mut Connection, line: &str) -> Result<String, String> {
    loop {
        match execute(redis, line.into()).await {
            Err(error) if error.contains("TRYAGAIN") => {}
            result => return result,
        }
    }
}

/// Returns the number of trees that have rows, and whether one of them is being written.
async fn trees(keyspace: &Keyspace) -> Result<(usize, bool), shkv_client::Error> {
    let keys = hidden_keys(keyspace).await?;
    let trees = keys.iter().filter_map(|key| tree_of_owner(key).or_else(|| Some(page_of(key)?.0)));
    let has_marker = keys.iter().filter_map(|key| page_of(key)).any(|(_, number)| number == 0);
    Ok((BTreeSet::from_iter(trees).len(), has_marker))
}

async fn check_target(reader: &mut Connection, names: &[&str]) -> ClientResult {
    let found = repeat(reader, "LRANGE target 0 -1").await?;
    match names.iter().any(|name| found == list(name)) {
        true => Ok(()),
        false => Err(format!("redis: the target has {} bytes, and is none of {names:?}", found.len()).into()),
    }
}

fn copy_lists(run: &mut Run) {
    run.stop_usual_clients();
    let redis_addrs = prepare(run);
    run.delay_nodes(&(20..22));
    let addrs = run.cluster.addrs(&run.sim);
    let [writer_addr, reader_addr] = [0, 1].map(|at| redis_addrs[at].clone());
    let first_addrs = addrs.clone();
    run.run_clients("copies of large lists", async move {
        let client = workload::connect(&first_addrs).await;
        let keyspace = client.create_keyspace(KEYSPACE).shards(1).await?.with_pages();
        let mut writer = open(&writer_addr).await?;
        let mut reader = open(&reader_addr).await?;
        for name in ["a", "b"] {
            for items in Vec::from_iter(list(name).split(' ')).chunks(10) {
                execute(&mut writer, format!("RPUSH {name} {}", items.join(" "))).await?;
            }
        }
        repeat(&mut writer, "COPY a target").await?;
        let is_done = AtomicBool::new(false);
        let copy = async {
            let mut result = Ok(String::new());
            for name in ["b", "a"].into_iter().cycle().take(COPIES) {
                result = result.and(repeat(&mut writer, &format!("COPY {name} target REPLACE")).await);
            }
            is_done.store(true, Ordering::Relaxed);
            result
        };
        let read = async {
            while !is_done.load(Ordering::Relaxed) {
                check_target(&mut reader, &["a", "b"]).await?;
                sleep(Duration::from_millis(200)).await;
            }
            check_target(&mut reader, &["a"]).await
        };
        let reshard = async {
            sleep(Duration::from_secs(2)).await;
            client.reshard(KEYSPACE).shards(2).await
        };
        let (copied, read, resharded) = join3(copy, read, reshard).await;
        copied?;
        read?;
        resharded?;

        // The balancer executes the command of a closed connection, too.
        tokio::select! { // the connection is not used again
            biased;
            _ = execute(&mut writer, "COPY b target REPLACE".into()) => Err("the copy has had no marker".into()),
            result = async { while !trees(&keyspace).await?.1 {} ClientResult::Ok(()) } => result,
        }
    });
    run.sim.end(run.cluster.balancers[0], ConnectionLoss::Reset);
    run.cluster.start_balancer(&mut run.sim, 0);
    run.run_for(COLLECTION_MS_MAX - HEAL_MS_MAX);
    run.run_clients("the sweep of an interrupted copy", async move {
        let client = workload::connect(&addrs).await;
        let keyspace = client.keyspace(KEYSPACE).await?.with_pages();
        while trees(&keyspace).await? != (3, false) {
            sleep(Duration::from_secs(1)).await;
        }
        check_target(&mut open(&redis_addrs[0]).await?, &["a"]).await?;
        Ok(client.drop_keyspace(KEYSPACE).await?)
    });
}

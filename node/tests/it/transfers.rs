//! Transfers between accounts on several shards, while coordinators crash and leaders change. The sum of the balances must not change.

#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test starts tasks and timers, and panics on errors"
)]

use crate::common::shards::{FIRST, SECOND, Shards, THIRD, shard_of};
use crate::common::{KEYSPACE, TIMEOUT, small};
use bytes::Bytes;
use shkv_net::link::{CallError, Link};
use shkv_node::{Steps, Tuning};
use shkv_proto::message::{Batch, BatchDone, BatchOp, Condition, Consistency, Failure, Get, GetDone, WriteId};
use shkv_proto::{Frame, Header, Kind, codec};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

const ACCOUNTS: [&str; 9] = ["a1", "a2", "a3", "k1", "k2", "k3", "z1", "z2", "z3"];
const OPENING_BALANCE: u64 = 100;
const CLIENTS: u64 = 4;
const TRANSFERS_PER_CLIENT: u64 = 25;

/// A client that retries batches until their outcomes are certain.
struct TransferClient {
    links: Vec<Link>,
    client: u64,
    random: u64,
}

impl TransferClient {
    /// Returns a pseudorandom number below `bound`.
    fn random_below(&mut self, bound: usize) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 11) as usize % bound
    }

    async fn ask<T: serde::de::DeserializeOwned>(
        &mut self,
        key: &str,
        kind: Kind,
        head: &impl serde::Serialize,
        tail: &[u8],
    ) -> Result<(T, Bytes), Failure> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let at = self.random_below(self.links.len());
            let header = Header { shard: shard_of(key), ..Header::new(kind) };
            let frame = Frame::new(header, codec::encode(head).unwrap(), tail.to_vec());
            match self.links[at].ask(frame, Instant::now() + Duration::from_secs(1)).await {
                Ok(answer) => return Ok(answer),
                Err(CallError::Failure(failure @ (Failure::Refusal { .. } | Failure::Condition { .. }))) => {
                    return Err(failure);
                }
                Err(error) => assert!(Instant::now() < deadline, "no response; last error: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    }

    /// Transfers a random amount between two random accounts, if their balances have not changed since they were read. Returns whether the
    /// transfer was applied.
    async fn transfer(&mut self, sequence: u64) -> bool {
        let from = ACCOUNTS[self.random_below(9)];
        let to = ACCOUNTS[self.random_below(9)];
        if from == to {
            return false;
        }
        let mut balances = vec![];
        for key in [from, to] {
            let get = Get { keyspace: KEYSPACE, key: key.as_bytes(), consistency: Consistency::Linearizable };
            let (_, value) = self.ask::<GetDone>(key, Kind::Get, &get, b"").await.unwrap();
            balances.push(String::from_utf8(value.to_vec()).unwrap());
        }
        let amount = self.random_below(7) as u64;
        let Some(less) = balances[0].parse::<u64>().unwrap().checked_sub(amount) else { return false };
        let (less, more) = (less.to_string(), (balances[1].parse::<u64>().unwrap() + amount).to_string());
        let change = |key: &'static str, value: &str, before| BatchOp::Put {
            key: key.as_bytes(),
            value_bytes: value.len() as u32,
            condition: Condition::Value(before),
        };
        let ops = vec![change(from, &less, balances[0].as_bytes()), change(to, &more, balances[1].as_bytes())];
        let lowest = if shard_of(from) <= shard_of(to) { from } else { to };
        let began = Instant::now();
        let mut attempt = 0;
        let deadline = began + TIMEOUT;
        loop {
            // Not sent with `ask`, because the age of the write id changes with each attempt.
            attempt += 1;
            let age_ms = if attempt == 1 { 0 } else { began.elapsed().as_millis().max(1) as u32 };
            let id = Some(WriteId { client: self.client, sequence, answered: sequence - 1, age_ms }.into());
            let batch = Batch { keyspace: KEYSPACE, ops: ops.clone(), id };
            let at = self.random_below(self.links.len());
            let header = Header { shard: shard_of(lowest), ..Header::new(Kind::Batch) };
            let frame = Frame::new(header, codec::encode(&batch).unwrap(), format!("{less}{more}").into_bytes());
            match self.links[at].ask::<BatchDone>(frame, Instant::now() + Duration::from_secs(1)).await {
                Ok(_) => return true,
                Err(CallError::Failure(Failure::Condition { .. })) => return false,
                Err(CallError::Failure(failure @ Failure::Refusal { .. })) => panic!("{failure}"),
                Err(error) => assert!(Instant::now() < deadline, "the batch was not applied; last error: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_keep_the_sum_despite_crashes_and_failovers() {
    let steps = Arc::new(AtomicU64::new(0));
    let stopped = Arc::new(AtomicU64::new(0));
    let hook = {
        let (steps, stopped) = (steps.clone(), stopped.clone());
        // Every 41st step stops its coordinator. 41 is prime, so that transactions stop at different steps.
        move |_| {
            let stops = steps.fetch_add(1, Ordering::Relaxed) % 41 == 40;
            stopped.fetch_add(u64::from(stops), Ordering::Relaxed);
            stops
        }
    };
    let tuning = Tuning { threads: 2, ..small() };
    let mut shards = Shards::new(3, tuning, Steps::with_hook(hook)).await;
    for key in ACCOUNTS {
        shards.put(key, &OPENING_BALANCE.to_string()).await;
    }
    let links: Vec<Link> = shards.group.nodes.iter().flatten().map(|(_, link)| link.clone()).collect();
    let mut clients = JoinSet::new();
    for client in 1..=CLIENTS {
        let mut transfers = TransferClient { links: links.clone(), client, random: client << 33 | 0x9e37_79b9 };
        clients.spawn(async move {
            let mut done = 0;
            for sequence in 1..=TRANSFERS_PER_CLIENT {
                done += u64::from(transfers.transfer(sequence).await);
            }
            done
        });
    }
    let mut done = 0;
    let mut turn = 0;
    while !clients.is_empty() {
        tokio::select! {
            finished = clients.join_next() => done += finished.map_or(0, Result::unwrap),
            () = tokio::time::sleep(Duration::from_millis(300)) => {
                // The next leader releases the locks of a stopped coordinator.
                turn += 1;
                let shard = [FIRST, SECOND, THIRD][turn % 3];
                let to = (shards.leader(shard).await + 1) % 3;
                shards.transfer(shard, to).await;
            }
        }
    }
    for shard in [FIRST, SECOND, THIRD] {
        let to = (shards.leader(shard).await + 1) % 3;
        shards.transfer(shard, to).await;
    }
    let mut sum = 0;
    for key in ACCOUNTS {
        sum += shards.get(key).await.unwrap().parse::<u64>().unwrap();
    }
    assert_eq!(sum, OPENING_BALANCE * ACCOUNTS.len() as u64, "the transfers have changed the sum");
    assert!(done > 10 && stopped.load(Ordering::Relaxed) > 2, "{done} done, {stopped:?} coordinators stopped");
}

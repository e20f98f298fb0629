//! Clients that send batches over several shards: a bank, a list and a counter that are changed by optimistic transactions, and a
//! token that moves between keys, so that batches also insert and delete rows.

use super::backup_workload::Rows;
use super::batch_client::{BatchClient, BatchOutcome};
use super::range_workload::RangeWorkload;
use crate::checkers::append::{self, Appends};
use crate::checkers::bank::{self, Bank};
use crate::checkers::counter::{self, Increments};
use crate::checkers::linearizability::{Event, Verdict};
use crate::checkers::single_row;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::{Client, KeyRange, Row};
use shkv_net::platform;
use shkv_proto::message::{BatchOp, Condition};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Accounts of the bank, and the initial balance of each.
const ACCOUNTS: usize = 4;
const INITIAL_BALANCE: i64 = 100;
/// Bytes of a number in a value.
const NUMBER_BYTES: usize = 8;
/// Keys between which the token moves. Exactly one of them exists at any time.
const SLOTS: usize = 4;
/// Maximum number of transfers and reads that are checked. The check would take too long for more.
const BANK_EVENTS_MAX: usize = 120;

/// The clients' shared state and the history of their batches.
#[derive(Default)]
pub struct BatchWorkload {
    history: Mutex<BatchHistory>,
    /// Logical time of calls and returns.
    clock: AtomicU64,
    next_element: AtomicU64,
    stop: AtomicBool,
    workers: AtomicU64,
    pub(super) ranges: RangeWorkload,
}

#[derive(Default)]
struct BatchHistory {
    bank: Vec<Event<bank::Op>>,
    appends: Appends,
    increments: Increments,
    /// The slots that held the token, for each read of all slots.
    slots: Vec<Vec<usize>>,
    done: u64,
}

fn account(at: usize) -> Vec<u8> {
    format!("bank/{at}").into_bytes()
}

fn slot(at: usize) -> Vec<u8> {
    format!("place/{at}").into_bytes()
}

fn number(bytes: &[u8]) -> i64 {
    bytes.get(..NUMBER_BYTES).and_then(|bytes| bytes.try_into().ok()).map_or(i64::MIN, i64::from_le_bytes)
}

fn numbers(bytes: &[u8]) -> Vec<u64> {
    bytes.chunks(NUMBER_BYTES).map(|bytes| number(bytes) as u64).collect()
}

impl BatchWorkload {
    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed)
    }

    /// Tells the clients to stop after their current call.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Returns the number of clients that are still running.
    #[must_use]
    pub fn running(&self) -> u64 {
        self.workers.load(Ordering::Relaxed)
    }

    /// Returns the number of acknowledged batches.
    #[must_use]
    pub fn done(&self) -> u64 {
        self.history.lock().done
    }

    /// Runs one client until [`Self::stop`]: the client library or a raw client.
    pub async fn run(self: Arc<Self>, addrs: Vec<String>, by_library: bool) {
        self.workers.fetch_add(1, Ordering::Relaxed);
        let mut client = if by_library { BatchClient::library(&addrs).await } else { BatchClient::raw(addrs) };
        self.create_accounts(&mut client).await;
        while !self.stop.load(Ordering::Relaxed) {
            let library = match &client {
                BatchClient::Library(client) => Some(client.clone()),
                BatchClient::Raw(_) => None,
            };
            let choice = platform::rng().random_range(0..if library.is_some() { 18 } else { 12 });
            match choice {
                12..15 if let Some(client) = &library => Box::pin(self.read_atomically(client)).await,
                15.. if let Some(client) = &library => Box::pin(self.ranges.step(client)).await,
                0..4 => self.transfer(&mut client).await,
                4..6 => self.read_balances(&mut client).await,
                6..8 => self.append(&mut client).await,
                8..10 => self.move_token(&mut client).await,
                _ => self.increment(&mut client).await,
            }
            let pause = platform::rng().random_range(0..150);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self.workers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Creates the accounts and the token. All clients try this, and the first one succeeds.
    async fn create_accounts(&self, client: &mut BatchClient) {
        let keys: Vec<Vec<u8>> = (0..ACCOUNTS).map(account).collect();
        let put = |key| BatchOp::Put { key, value_bytes: NUMBER_BYTES as u32, condition: Condition::Absent };
        let token = slot(0);
        let ops: Vec<BatchOp<'_>> = keys.iter().chain([&token]).map(|key| put(&key[..])).collect();
        let values = INITIAL_BALANCE.to_le_bytes().repeat(ACCOUNTS + 1);
        while !self.stop.load(Ordering::Relaxed) {
            let _ = client.batch(&ops, &values).await; // the read shows whether any client has succeeded
            if self.read_accounts(client).await.is_some() {
                return;
            }
        }
    }

    async fn read_accounts(&self, client: &mut BatchClient) -> Option<Vec<(u64, i64)>> {
        let keys: Vec<Vec<u8>> = (0..ACCOUNTS).map(account).collect();
        let ops: Vec<BatchOp<'_>> = keys.iter().map(|key| BatchOp::Read { key }).collect();
        match client.batch(&ops, b"").await {
            BatchOutcome::Done(rows) => {
                rows.into_iter().map(|row| row.map(|(version, value)| (version, number(&value)))).collect()
            }
            BatchOutcome::NotDone | BatchOutcome::Unknown => None,
        }
    }

    async fn read_balances(&self, client: &mut BatchClient) {
        let from = self.now();
        let Some(rows) = self.read_accounts(client).await else { return };
        let until = Some(self.now());
        let op = bank::Op::Read(rows.iter().map(|(_, balance)| *balance).enumerate().collect());
        let mut history = self.history.lock();
        history.done += 1;
        history.bank.push(Event { op, from, until });
    }

    /// Reads the balances or the slots without a batch: by their keys, or as a range.
    pub(super) async fn read_atomically(&self, client: &Client) {
        let (of_bank, by_keys): (bool, bool) = platform::rng().random();
        let keys: Vec<Vec<u8>> =
            if of_bank { (0..ACCOUNTS).map(account).collect() } else { (0..SLOTS).map(slot).collect() };
        let from = self.now();
        let rows: Result<Vec<Row>, _> = if by_keys {
            client.get_many(&keys).await.map(|rows| rows.into_iter().flatten().collect())
        } else {
            client.default_keyspace().scan_atomic(KeyRange::prefix(if of_bank { "bank/" } else { "place/" }), 100).await
        };
        let Ok(rows) = rows else { return };
        let until = Some(self.now());
        let found =
            rows.iter().filter_map(|row| Some((keys.iter().position(|key| row.key == *key)?, number(&row.value))));
        let mut history = self.history.lock();
        if of_bank {
            history.bank.push(Event { op: bank::Op::Read(found.collect()), from, until });
        } else {
            history.slots.push(found.map(|(at, _)| at).collect());
        }
    }

    async fn transfer(&self, client: &mut BatchClient) {
        let from_at = platform::rng().random_range(0..ACCOUNTS);
        let to_at = (from_at + platform::rng().random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount = platform::rng().random_range(1..30_i64);
        let from = self.now();
        let Some(rows) = self.read_accounts(client).await else { return };
        if rows[from_at].1 < amount {
            return;
        }
        let (a, b) = (account(from_at), account(to_at));
        let put = |key, version| BatchOp::Put {
            key,
            value_bytes: NUMBER_BYTES as u32,
            condition: Condition::Version(version),
        };
        let ops = [put(&a[..], rows[from_at].0), put(&b[..], rows[to_at].0)];
        let values = [(rows[from_at].1 - amount).to_le_bytes(), (rows[to_at].1 + amount).to_le_bytes()].concat();
        let (done, until) = match client.batch(&ops, &values).await {
            BatchOutcome::Done(_) => (Some(true), Some(self.now())),
            BatchOutcome::Unknown => (None, None),
            BatchOutcome::NotDone => return,
        };
        let mut history = self.history.lock();
        history.done += u64::from(done.is_some());
        history.bank.push(Event { op: bank::Op::Transfer { from: from_at, to: to_at, amount, done }, from, until });
    }

    /// Finds the token and moves it to another slot, by deleting one row and inserting another in one batch.
    async fn move_token(&self, client: &mut BatchClient) {
        let keys: Vec<Vec<u8>> = (0..SLOTS).map(slot).collect();
        let ops: Vec<BatchOp<'_>> = keys.iter().map(|key| BatchOp::Read { key }).collect();
        let BatchOutcome::Done(rows) = client.batch(&ops, b"").await else { return };
        let found: Vec<usize> = (0..SLOTS).filter(|at| rows.get(*at).is_some_and(Option::is_some)).collect();
        let here = found.first().copied().and_then(|at| Some((at, rows[at].as_ref()?.0)));
        self.history.lock().slots.push(found);
        let Some((at, version)) = here else { return };
        let to = (at + platform::rng().random_range(1..SLOTS)) % SLOTS;
        let ops = [
            BatchOp::Delete { key: &keys[at], condition: Condition::Version(version) },
            BatchOp::Put { key: &keys[to], value_bytes: NUMBER_BYTES as u32, condition: Condition::Absent },
        ];
        if let BatchOutcome::Done(_) = client.batch(&ops, &(to as i64).to_le_bytes()).await {
            self.history.lock().done += 1;
        }
    }

    /// Reads a value and replaces it by the result of `change`, unless another client has written it in between.
    async fn read_modify_write(
        &self,
        client: &mut BatchClient,
        key: &[u8],
        change: impl Fn(&[u8]) -> Vec<u8>,
    ) -> Option<BatchOutcome> {
        let BatchOutcome::Done(rows) = client.batch(&[BatchOp::Read { key }], b"").await else { return None };
        let (condition, before) = match rows.into_iter().next().flatten() {
            Some((version, value)) => (Condition::Version(version), value),
            None => (Condition::Absent, vec![]),
        };
        let value = change(&before);
        let put = BatchOp::Put { key, value_bytes: value.len() as u32, condition };
        Some(client.batch(&[put], &value).await)
    }

    async fn append(&self, client: &mut BatchClient) {
        let element = self.next_element.fetch_add(1, Ordering::Relaxed);
        let read = Mutex::new(vec![]);
        let outcome = self.read_modify_write(client, b"list", |before| {
            *read.lock() = numbers(before);
            [before, &element.to_le_bytes()].concat()
        });
        let outcome = outcome.await;
        let mut history = self.history.lock();
        match outcome {
            Some(BatchOutcome::Done(_)) => drop(history.appends.done.insert(element)),
            Some(BatchOutcome::Unknown) => drop(history.appends.unknown.insert(element)),
            Some(BatchOutcome::NotDone) => {}
            None => return,
        }
        history.done += 1;
        history.appends.reads.push(read.into_inner());
    }

    async fn increment(&self, client: &mut BatchClient) {
        let plus_one = |before: &[u8]| (if before.is_empty() { 1 } else { number(before) + 1 }).to_le_bytes().to_vec();
        let outcome = self.read_modify_write(client, b"counter", plus_one).await;
        let mut history = self.history.lock();
        match outcome {
            Some(BatchOutcome::Done(_)) => {
                (history.increments.done, history.done) = (history.increments.done + 1, history.done + 1);
            }
            Some(BatchOutcome::Unknown) => history.increments.unknown += 1,
            Some(BatchOutcome::NotDone) | None => {}
        }
    }

    /// Returns the current logical time. Called before and after a consistent snapshot, for `record_snapshot`.
    #[must_use]
    pub fn begin_snapshot(&self) -> u64 {
        self.now()
    }

    /// Records a consistent snapshot that was taken between these two times.
    pub fn record_snapshot(&self, (from, until): (u64, u64), rows: &Rows) {
        let balances = (0..ACCOUNTS).map(|at| Some((at, number(&rows.get(&account(at))?.1))));
        let Some(balances) = balances.collect() else { return }; // the accounts do not exist yet
        let mut history = self.history.lock();
        history.bank.push(Event { op: bank::Op::Read(balances), from, until: Some(until) });
        history.slots.push((0..SLOTS).filter(|at| rows.contains_key(&slot(*at))).collect());
    }

    /// Checks all histories. `found` holds the final rows.
    #[must_use]
    pub fn check(&self, found: &BTreeMap<Vec<u8>, Vec<u8>>) -> Vec<String> {
        let history = self.history.lock();
        let mut violations = self.ranges.check(found);
        let mut report = |what: &str, verdict: Verdict| match verdict {
            Verdict::Valid => {}
            Verdict::Invalid(why) => violations.push(format!("{what}: {why}")),
            Verdict::Undecided(why) => violations.push(format!("{what}: the checker cannot decide: {why}")),
        };
        let row = |key: &[u8]| found.get(key).map_or(&[][..], |value| &value[..]);
        report("list", append::check(&history.appends, &numbers(row(b"list"))));
        let counted = if row(b"counter").is_empty() { 0 } else { number(row(b"counter")) as u64 };
        report("counter", counter::check(history.increments, counted));
        let balances: Vec<i64> = (0..ACCOUNTS).map(|at| number(row(&account(at)))).collect();
        let exists = !history.bank.is_empty();
        // The sum is taken in 128 bits, because a planted bug may have left any bytes in a row.
        if exists
            && balances.iter().copied().map(i128::from).sum::<i128>() != i128::from(INITIAL_BALANCE) * ACCOUNTS as i128
        {
            report("bank", Verdict::Invalid(format!("the total has changed: {balances:?}")));
        }
        let mut slots = history.slots.clone();
        slots.push((0..SLOTS).filter(|at| found.contains_key(&slot(*at))).collect());
        if exists {
            report("token", single_row::check(&slots));
        }
        let events = first_events(&history.bank);
        report("bank", bank::check(&Bank(vec![INITIAL_BALANCE; ACCOUNTS]), &events));
        violations
    }
}

/// Returns the first `BANK_EVENTS_MAX` calls by start time. A call that overlaps an omitted call may depend on it, so such a read is
/// dropped, and such a transfer counts as unknown.
fn first_events(history: &[Event<bank::Op>]) -> Vec<Event<bank::Op>> {
    let mut events = history.to_vec();
    events.sort_by_key(|event| event.from);
    let Some(end) = events.get(BANK_EVENTS_MAX).map(|event| event.from) else { return events };
    events.truncate(BANK_EVENTS_MAX);
    events.retain_mut(|event| match &mut event.op {
        _ if event.until.is_some_and(|until| until < end) => true,
        bank::Op::Read(_) => false,
        bank::Op::Transfer { done, .. } => {
            (*done, event.until) = (None, None);
            true
        }
    });
    events
}

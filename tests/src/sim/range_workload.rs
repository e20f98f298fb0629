//! Transactions that read ranges. Clients take a seat if fewer than [`SEATS_MAX`] are taken, and otherwise free one. The same transaction
//! adds to a counter of the taken seats.

use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::{Client, KeyRange, Row, Transaction};
use shkv_net::platform;
use std::collections::BTreeMap;

/// Maximum number of taken seats.
const SEATS_MAX: usize = 3;
/// The prefix of the seats, and that of the seats together with the counter.
const SEATS: &str = "room/seat/";
const ROOM: &str = "room/";
/// The key of the counter.
const TAKEN: &str = "room/taken";

/// The violations that the clients have seen.
#[derive(Default)]
pub struct RangeWorkload(Mutex<Vec<String>>);

/// Returns what is wrong with the rows of the room, if anything.
fn violation<'a>(rows: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Option<String> {
    let (mut seats, mut taken) = (0, "0".into());
    for (key, value) in rows {
        seats += usize::from(key.starts_with(SEATS.as_bytes()));
        if key == TAKEN.as_bytes() {
            taken = String::from_utf8_lossy(value);
        }
    }
    if seats > SEATS_MAX {
        return Some(format!("seats: {seats} are taken; the limit is {SEATS_MAX}"));
    }
    (taken != seats.to_string()).then(|| format!("seats: {seats} are taken, but their counter is {taken}"))
}

async fn take_or_free_seat(txn: Transaction) -> Result<(), shkv_client::Error> {
    let seats = txn.scan(KeyRange::prefix(SEATS)).await?;
    let number: u32 = platform::rng().random();
    if seats.len() < SEATS_MAX {
        txn.put(format!("{SEATS}{number}"), "");
        txn.add(TAKEN, 1)
    } else {
        txn.delete(&seats[number as usize % seats.len()].key);
        txn.add(TAKEN, -1)
    }
}

/// Takes a seat without the counter, so that nothing but the range conflicts with other such transactions. Returns the seats afterwards.
async fn take_uncounted_seat(txn: Transaction, prefix: &str) -> Result<u64, shkv_client::Error> {
    if txn.count(KeyRange::prefix(prefix)).await? < SEATS_MAX as u64 {
        txn.put(format!("{prefix}{}", platform::rng().random::<u32>()), "");
    }
    txn.count(KeyRange::prefix(prefix)).await
}

impl RangeWorkload {
    /// Runs one random transaction or read. Failures are expected under faults.
    pub async fn step(&self, client: &Client) {
        let choice = platform::rng().random_range(0..4);
        let rows: Result<Vec<Row>, _> = match choice {
            0 => client.transact(|txn| async move { txn.scan(KeyRange::prefix(ROOM)).await }).await,
            1 => client.default_keyspace().scan_atomic(KeyRange::prefix(ROOM), 100).await,
            _ => return drop(client.transact(take_or_free_seat).await),
        };
        if let Ok(rows) = rows {
            self.0.lock().extend(violation(rows.iter().map(|row| (&row.key[..], &row.value[..]))));
        }
    }

    /// Lets several transactions at once take seats in a new room.
    pub async fn crowd(&self, client: &Client, room: u32) {
        let prefix = &format!("hall/{room}/");
        let take = || client.transact(|txn| take_uncounted_seat(txn, prefix));
        for _ in 1..SEATS_MAX {
            drop(take().await);
        }
        futures_util::future::join_all((0..4).map(|_| take())).await;
        if let Ok(seats) = client.count(KeyRange::prefix(prefix)).await
            && seats > SEATS_MAX as u64
        {
            self.0.lock().push(format!("seats: {seats} are taken; the limit is {SEATS_MAX}"));
        }
    }

    /// Closes a new room with a transaction that counts its seats, while others take seats on condition that the room is open.
    pub async fn close_room(&self, client: &Client, room: u32) {
        let prefix = &format!("door/{room}/");
        // The coordinator's shard writes this key last, without a lock. So only the locks on the range protect the count.
        let keys = (0..32).map(|number| format!("closed/{room}/{number}"));
        let closed = &keys.min_by_key(|key| client.default_keyspace().shard_of(key)).expect("there are keys");
        let close = client.transact(|txn| async move {
            txn.put(closed, "");
            txn.count(KeyRange::prefix(prefix)).await
        });
        let enter = async {
            for seat in 0..4 {
                let pause = platform::rng().random_range(0..150);
                tokio::time::sleep(std::time::Duration::from_millis(pause)).await;
                let txn = client.txn().check(closed, shkv_client::Check::Absent).put(format!("{prefix}{seat}"), "");
                if txn.commit().await.is_err() {
                    break;
                }
            }
        };
        if let (Ok(counted), ()) = tokio::join!(close, enter)
            && let Ok(seats) = client.count(KeyRange::prefix(prefix)).await
            && seats != counted
        {
            self.0
                .lock()
                .push(format!("seats: {seats} are taken; the limit is {counted}, at which the room was closed"));
        }
    }

    /// Returns the violations. `found` holds the final rows.
    #[must_use]
    pub fn check(&self, found: &BTreeMap<Vec<u8>, Vec<u8>>) -> Vec<String> {
        let last = violation(found.iter().map(|(key, value)| (&key[..], &value[..])));
        self.0.lock().iter().take(1).cloned().chain(last).collect()
    }
}

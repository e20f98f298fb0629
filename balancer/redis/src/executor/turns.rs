//! Makes balancers take turns on keys, so that a slow transaction is not defeated forever by the fast writes of another balancer.
//!
//! A round that keeps losing conflicts writes a *claim*: a row of the keyspace [`KEYSPACE`] with the ids of its keys. Balancers that write
//! poll these rows, and delay their writes of claimed keys if they are due later than the claim. A round waits only for rounds that are
//! due earlier, and has a claim only while it holds its keys, so there is no deadlock. Claims affect only progress, never results: if
//! they cannot be written or read, commands go on without them.
//!
//! The key of a claim is the time at which its command is due, in microseconds since 1970; the id of the balancer; and a random number.
//! The value is the ids of the keys ([`super::key_id`]). All numbers have 8 bytes, big-endian.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits: polls and renews claims")]

use bytes::Bytes;
use rand::RngExt;
use shkv_client::Check;
use shkv_client::connection::{Op, RequestOptions};
use shkv_client::store::Store;
use shkv_net::distance::PeerTime;
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::KeyspaceId;
use shkv_proto::limits::REPLICAS_DEFAULT;
use shkv_proto::message::{Condition, Expiry, Failure, Scan};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The keyspace of the claims. The first claim creates it.
const KEYSPACE: &str = shkv_proto::reserved::REDIS_TURNS;
/// Maximum number of keys in a claim.
pub(super) const CLAIMED_KEYS_MAX: usize = 4_096;
/// Interval at which a balancer reads the claims while no other balancer has one.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which it reads them otherwise, because its commands may be waiting for their end.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time after which the other balancers have noticed a claim, and their writes in flight have ended.
const NOTICE_TIME: PeerTime = PeerTime::new(Duration::from_millis(75), 2);
/// Interval at which a claim is renewed, and timeout of all requests.
const RENEWAL_INTERVAL: PeerTime = PeerTime::new(Duration::from_millis(500), 4);
/// Time to live of a claim. It bounds the delay of others after a balancer has crashed.
const CLAIM_TTL: PeerTime = PeerTime::new(Duration::from_millis(1_500), 12);

/// The claims of the other balancers.
#[derive(Debug)]
pub(super) struct Turns {
    balancer: u64,
    /// For the id of each claimed key, the earliest time at which a claiming command is due.
    claimed: watch::Sender<BTreeMap<u64, u64>>,
    /// Whether `claimed` has an entry. It saves most writes a lock.
    has_claims: AtomicBool,
    /// Whether this balancer has written since the last poll.
    has_written: AtomicBool,
    first_write: Notify,
}

/// A claim of this balancer. Dropping it deletes the row.
#[derive(Debug)]
pub(super) struct Claim {
    _ends: oneshot::Sender<()>,
}

/// Converts the time at which a command is due to microseconds since 1970.
pub(super) fn due_us(due: Instant) -> u64 {
    let now = Instant::now();
    let unix = platform::unix_time() + due.saturating_duration_since(now);
    unix.saturating_sub(now.saturating_duration_since(due)).as_micros() as u64
}

impl Turns {
    pub(super) fn new() -> Self {
        Self {
            balancer: platform::rng().random(),
            claimed: watch::Sender::default(),
            has_claims: AtomicBool::new(false),
            has_written: AtomicBool::new(false),
            first_write: Notify::new(),
        }
    }

    /// Returns whether a write of these keys must wait for another balancer. Every write must call this, because it starts the polling.
    pub(super) fn must_wait(&self, keys: &[u64], due: Instant) -> bool {
        if !self.has_written.load(Ordering::Relaxed) {
            self.has_written.store(true, Ordering::Relaxed);
            self.first_write.notify_one();
        }
        self.has_claims.load(Ordering::Relaxed) && is_claimed_earlier(&self.claimed.borrow(), keys, due_us(due))
    }

    /// Waits until no command of another balancer that is due earlier claims one of the keys, or until the deadline.
    pub(super) async fn wait(&self, keys: &[u64], due: Instant, deadline: Instant) {
        let (mut claimed, due_us) = (self.claimed.subscribe(), due_us(due));
        let free = async { drop(claimed.wait_for(|claimed| !is_claimed_earlier(claimed, keys, due_us)).await) };
        let _ = timeout_at(deadline, free).await; // the caller checks the deadline
    }

    /// Claims keys, and waits until the other balancers have probably noticed that.
    pub(super) async fn claim(&self, store: &Store, keys: &[u64], due: Instant) -> Claim {
        let key = [due_us(due), self.balancer, platform::rng().random()].map(u64::to_be_bytes).concat();
        let value: Vec<u8> = keys.iter().flat_map(|key| key.to_be_bytes()).collect();
        let ((ends, ended), (written, is_written)) = (oneshot::channel(), oneshot::channel());
        let row = ClaimRow { store: store.clone(), key: key.into(), value: value.into() };
        store.process().tasks.spawn(boxed(async move {
            if let Err(failure) = Box::pin(row.keep(written, ended)).await {
                tracing::debug!(%failure, "cannot claim contended keys");
            }
        }));
        if let Ok(Ok(())) = timeout(RENEWAL_INTERVAL.get(), is_written).await {
            sleep(NOTICE_TIME.get()).await;
        }
        Claim { _ends: ends }
    }

    /// Reads the claims while this balancer writes or others have claims, until the future is dropped. So the first write
    /// after a pause can defeat a claim once.
    pub(super) async fn poll(&self, store: &Store) {
        loop {
            if !self.has_claims.load(Ordering::Relaxed) {
                self.first_write.notified().await;
                self.has_written.store(false, Ordering::Relaxed);
            }
            let claimed = match store.routes().map().keyspace(KEYSPACE).map(|keyspace| keyspace.id) {
                Some(keyspace) => {
                    // The read waits for a slow shard, but the last claims must not stop commands for that long.
                    let read = timeout(RENEWAL_INTERVAL.get(), Box::pin(self.read(store, keyspace))).await;
                    read.ok().and_then(Result::ok).unwrap_or_default()
                }
                None => BTreeMap::new(),
            };
            let interval = if claimed.is_empty() { POLL_INTERVAL } else { BUSY_POLL_INTERVAL };
            self.has_claims.store(!claimed.is_empty(), Ordering::Relaxed);
            self.claimed.send_replace(claimed);
            sleep(interval).await;
        }
    }

    /// Returns the claims of other balancers in the first page of rows, which has those that are due first.
    async fn read(&self, store: &Store, keyspace: KeyspaceId) -> Result<BTreeMap<u64, u64>, Failure> {
        let options = RequestOptions::within(RENEWAL_INTERVAL.get());
        let mut claimed = BTreeMap::new();
        for row in store.scan(&Scan::range(keyspace, vec![], None), None, &options).await?.rows {
            let ([due_us, balancer, _], []) = row.key.as_chunks::<8>() else { continue };
            if u64::from_be_bytes(*balancer) != self.balancer {
                for key in row.value.as_chunks::<8>().0 {
                    claimed.entry(u64::from_be_bytes(*key)).or_insert(u64::from_be_bytes(*due_us));
                }
            }
        }
        Ok(claimed)
    }
}

fn is_claimed_earlier(claimed: &BTreeMap<u64, u64>, keys: &[u64], due_us: u64) -> bool {
    !platform::has_fault(platform::FAULT_CLAIMS_IGNORED)
        && keys.iter().any(|key| claimed.get(key).is_some_and(|other_us| *other_us < due_us))
}

struct ClaimRow {
    store: Store,
    key: Bytes,
    value: Bytes,
}

impl ClaimRow {
    /// Writes and renews the row until the sender of `ended` is dropped, and then deletes it.
    async fn keep(self, written: oneshot::Sender<()>, mut ended: oneshot::Receiver<()>) -> Result<(), Failure> {
        let Self { store, key, value } = self;
        let options = || RequestOptions::within(RENEWAL_INTERVAL.get());
        let keyspace = store
            .ensure_hashed(KEYSPACE, 1, REPLICAS_DEFAULT, &RequestOptions::within(crate::COMMAND_TIMEOUT.get()))
            .await?;
        let expiry = Expiry::After { ms: CLAIM_TTL.get().as_millis() as u64 };
        let put = [Op::PutUntil { key: key.clone(), value, condition: Check::Always, expiry }];
        let mut written = Some(written);
        loop {
            match store.batch(keyspace, &put, &options()).await {
                Ok(_) => drop(written.take().map(|written| written.send(()))),
                Err(failure) => tracing::debug!(%failure, "cannot write a claim of contended keys"),
            }
            if timeout(RENEWAL_INTERVAL.get(), &mut ended).await.is_ok() {
                return store.delete(keyspace, &key, Condition::Always, &options()).await.map(drop);
            }
        }
    }
}

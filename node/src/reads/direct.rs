//! Answers the reads of a balancer in this process on the caller's thread. They take the same steps as in a session,
//! up to the first one that fails or waits. Rows that the node has not cached are [read in place](InPlace).

use super::{GetAttempt, GetResponse, get_at_once, get_many, is_consistent, validate};
use crate::optimisation::Optimisation;
use crate::replica_view::{Lookup, ReplicaView};
use crate::rows::store::has_large_rows;
use crate::rows::store::readers::InPlace;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults::{self, Bug, planted};
use bytes::Bytes;
use serde::Serialize;
use shkv_net::direct::{DirectRead, DirectReads, RowAddress};
use shkv_proto::message::{Consistency, Get, GetMany, GetWithExpiryDone, Role};
use shkv_proto::{Frame, Header, Kind, ShardId, codec};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of keys of a [`GetMany`] up to which the hop costs more than reading them.
const FEW_KEYS: usize = 8;
/// Maximum number of its keys. The scripts of BullMQ have fewer.
const KEYS_MAX: usize = 32;
/// Reads of more than [`FEW_KEYS`] take one key per `KEY_NS` on average, and [`BURST_NS`] of that at once. At higher
/// rates the caller's thread is the limit: pipelines of 16 gets are a sixth faster if the node's threads help.
const KEY_NS: u64 = 20_000;
const BURST_NS: u64 = 2_000_000;

/// The reads of a node. They end when this is dropped.
pub struct OwnReads {
    shared: Arc<Shared>,
    pace: Pace,
    in_place: InPlace,
}

impl OwnReads {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { shared, pace: Pace::default(), in_place: InPlace::default() }
    }

    fn serves(&self, shard: ShardId) -> bool {
        // Without leases a read would be repeated. The balancers' own reads are rare.
        Optimisation::DirectReads.is_on()
            && self.shared.read_mode.allows_leases()
            && shard != ShardId::SYSTEM
            && !self.shared.stop.is_cancelled()
            && !self.shared.retired.is_cancelled()
    }

    /// Returns the rest of a request, which `read` answers from the node's file.
    fn uncached(
        &self,
        request: &Frame,
        read: impl FnOnce(&Shared, &Frame, &mut u32) -> Option<Frame> + Send + 'static,
    ) -> Option<DirectRead> {
        // Large rows need a reservation of memory.
        if has_large_rows() || !self.in_place.is_free() {
            return None;
        }
        let shared = self.shared.clone();
        let in_place = self.in_place.clone();
        let request = request.clone();
        Some(DirectRead::Uncached(Box::pin(async move {
            let received_ns = shared.clock.now();
            #[cfg(debug_assertions)]
            faults::delay_read().await;
            let mut count = 1;
            if !in_place.is_free() {
                return None;
            }
            let response = in_place.run(|| read(&shared, &request, &mut count))??;
            record(&shared, &request.header, shared.clock.now().saturating_sub(received_ns), count);
            Some(response)
        })))
    }
}

fn record(shared: &Shared, header: &Header, latency_ns: u64, count: u32) {
    shared.count_client_frames(1);
    shared.request_stats.record(header.kind, header.shard, 0, latency_ns, count.into());
    #[cfg(debug_assertions)]
    shared.direct_reads.fetch_add(1, Ordering::Relaxed);
}

/// Answers a [`Get`], and waits for the disk if necessary.
fn get_from_file(shared: &Shared, request: &Frame) -> Option<Frame> {
    let look_up = |replica_view: &ReplicaView, key: &[u8], _: &mut Vec<u8>| {
        let Lookup { found, revision, is_locked, clock_ms } = replica_view.get(key)?;
        let found = found.map(|row| (row.version, row.expires, Some(row.value)));
        Ok(Some(Lookup { found, revision, is_locked, clock_ms }))
    };
    let head = codec::decode_borrowed(&request.head).ok()?;
    match get_at_once(shared, &request.header, &head, &mut Vec::new(), look_up).ok()? {
        GetAttempt::Done(done, value) => response(request, &done, value.unwrap_or_default()),
        GetAttempt::OfSnapshot(_) | GetAttempt::Delayed(..) => None,
    }
}

/// The time at which the keys that were read are paid for. Concurrent callers may count less, which is harmless.
#[derive(Default)]
struct Pace(AtomicU64);

impl Pace {
    /// Returns whether the caller's thread is to read this many keys.
    fn admits(&self, keys: usize, now_ns: u64) -> bool {
        if keys <= FEW_KEYS {
            return true;
        }
        let paid_ns = self.0.load(Ordering::Relaxed).max(now_ns);
        let admits = keys <= KEYS_MAX && paid_ns <= now_ns + BURST_NS;
        if admits {
            self.0.store(paid_ns + keys as u64 * KEY_NS, Ordering::Relaxed);
        }
        admits
    }
}

impl DirectReads for OwnReads {
    fn try_read(&self, request: &Frame) -> Option<DirectRead> {
        let (shared, header) = (&*self.shared, request.header);
        if !self.serves(header.shard) {
            return None;
        }
        header.kind.check_sender(Role::Balancer).ok()?;
        let received_ns = shared.clock.now();
        let mut count = 1;
        let mut values = Vec::new();
        let response = match header.kind {
            Kind::Get | Kind::GetWithExpiry => {
                let head = codec::decode_borrowed(&request.head).ok()?;
                match get_at_once(shared, &header, &head, &mut values, ReplicaView::try_get).ok()? {
                    GetAttempt::Done(done, large) => response(request, &done, large.unwrap_or_else(|| values.into())),
                    // A follower must name its leader at once.
                    GetAttempt::Delayed(view, _) if is_consistent(shared, &view, head.consistency, view.term(), 0) => {
                        return self.uncached(request, |shared, request, _| get_from_file(shared, request));
                    }
                    GetAttempt::OfSnapshot(_) | GetAttempt::Delayed(..) => None,
                }
            }
            Kind::GetMany if self.pace.admits(key_count(request)?, received_ns) => {
                let done = get_many::read(shared, request, &mut count, &mut values).ok()?;
                if get_many::is_worth_loading(shared, request, &done) {
                    return self.uncached(request, move |shared, request, count| {
                        get_many::load_skipped(shared, request, &done);
                        let done = get_many::read(shared, request, count, &mut values).ok()?;
                        response(request, &done, values)
                    });
                }
                response(request, &done, values)
            }
            Kind::Validate => {
                let done = validate::begin(shared, request).ok()?;
                done.changed.iter().all(Option::is_some).then(|| response(request, &done, Bytes::new()))?
            }
            _ => None, // left to the node's threads
        }?;
        record(shared, &header, shared.clock.now().saturating_sub(received_ns), count);
        Some(DirectRead::Done(response))
    }

    fn try_get(
        &self,
        RowAddress { keyspace, key, shard, epoch }: RowAddress<'_>,
    ) -> Option<(GetWithExpiryDone, Bytes)> {
        if !self.serves(shard) {
            return None;
        }
        let header = Header { shard, epoch, ..Header::new(Kind::GetWithExpiry) };
        let consistency = Consistency::Linearizable;
        #[cfg(debug_assertions)]
        let consistency = if planted(Bug::OwnRowWithoutLease) { Consistency::Eventual } else { consistency };
        let mut small_value = Vec::new();
        let head = Get { keyspace, key, consistency };
        let attempt = get_at_once(&self.shared, &header, &head, &mut small_value, ReplicaView::try_get).ok()?;
        let GetAttempt::Done(GetResponse::WithExpiry(done), large_value) = attempt else { return None };
        record(&self.shared, &header, 0, 1); // it has taken less than the microsecond in which latencies are counted
        Some((done, large_value.unwrap_or_else(|| small_value.into())))
    }

    fn is_unlocked(&self, address: RowAddress<'_>) -> bool {
        let replica_view = self.shared.replica_view(address.shard);
        replica_view.is_some_and(|it| it.view.read().state.locks.holder(address.key).is_none())
    }
}

fn key_count(request: &Frame) -> Option<usize> {
    Some(codec::decode_borrowed::<GetMany<'_>>(&request.head).ok()?.keys.len())
}

fn response(request: &Frame, head: &impl Serialize, tail: impl Into<Bytes>) -> Option<Frame> {
    Some(Frame::new(request.header.answer(Kind::Done), codec::encode(head).ok()?, tail.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_reads_at_a_high_rate_take_the_hop() {
        let pace = Pace::default();
        assert!(!pace.admits(KEYS_MAX + 1, 0));
        assert_eq!((0..100).filter(|_| pace.admits(25, 0)).count(), 5);
        assert!(pace.admits(FEW_KEYS, 0));
        assert!((1..100).all(|ms| pace.admits(KEYS_MAX, ms * 1_000_000)));
    }
}

//! The calls for leases. The shard keeps their deadlines, so it makes no difference which balancer a client uses.

use crate::budget::Reservation;
use crate::call::Call;
use crate::messages::{
    HeaderOnly, LeaseGrantRequest, LeaseId, LeaseLeasesResponse, LeaseResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use crate::outbox::Outbox;
use crate::status::Status;
use crate::transport::Inbox;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use rand::RngExt;
use shkv_net::platform;
use shkv_proto::etcd::{self, EtcdCommand, EtcdError, EtcdQuery, Keys};

/// Shorter leases are extended to this time in seconds, as in etcd with its default timeouts.
const TTL_S_MIN: i64 = 2;
/// Maximum number of renewals of one stream in flight.
const RENEWALS_MAX: usize = 256;

pub(crate) async fn grant(call: &Call, request: LeaseGrantRequest) -> Result<LeaseResponse, Status> {
    call.check_writer()?;
    if request.ttl > etcd::TTL_S_MAX {
        return Err(Status::TTL_TOO_LARGE);
    }
    let id = if request.id == 0 { platform::rng().random_range(1..=i64::MAX) } else { request.id };
    let ttl = request.ttl.max(TTL_S_MIN);
    let done = call.shard.write(&EtcdCommand::Grant { lease: id, ttl_s: ttl }).await?;
    Ok(LeaseResponse { header: call.header(done.revision), id, ttl })
}

pub(crate) async fn revoke(call: &Call, request: LeaseId) -> Result<HeaderOnly, Status> {
    call.check_writer()?;
    check_keys(call, request.id).await?;
    let done = call.shard.write(&EtcdCommand::Revoke { lease: request.id }).await?;
    Ok(HeaderOnly { header: call.header(done.revision) })
}

/// Checks that the client may write all keys of a lease, which etcd requires for revoking it and for adding a key.
pub(crate) async fn check_keys(call: &Call, id: i64) -> Result<(), Status> {
    if call.check(Keys::ALL, true).is_ok() {
        return Ok(());
    }
    let lease = read(call, LeaseTimeToLiveRequest { id, keys: true }, &mut call.shard.server.reservation()).await?;
    lease.keys.iter().try_for_each(|key| call.check(Keys::one(key), true))
}

pub(crate) async fn time_to_live(
    call: &Call,
    request: LeaseTimeToLiveRequest,
    memory: &mut Reservation,
) -> Result<LeaseTimeToLiveResponse, Status> {
    let lease = read(call, request, memory).await?;
    lease.keys.iter().try_for_each(|key| call.check(Keys::one(key), false))?;
    Ok(lease)
}

async fn read(
    call: &Call,
    request: LeaseTimeToLiveRequest,
    memory: &mut Reservation,
) -> Result<LeaseTimeToLiveResponse, Status> {
    let mut keys = Vec::new();
    let mut keys_from = request.keys.then(Bytes::new);
    loop {
        let query = EtcdQuery::Lease { lease: request.id, keys_from: keys_from.as_deref() };
        let (page, _) = call.shard.try_read(query, false).await?;
        let missing = LeaseTimeToLiveResponse {
            header: call.header(page.revision),
            id: request.id,
            ttl: -1,
            ..Default::default()
        };
        let Some(lease) = page.leases.first() else {
            return page
                .error
                .filter(|error| *error != EtcdError::LeaseNotFound)
                .map_or(Ok(missing), |error| Err(error.into()));
        };
        memory.resize(memory.bytes() + page.rows.iter().map(|row| row.key.len()).sum::<usize>())?;
        keys.extend(page.rows.into_iter().map(|row| row.key));
        keys_from = page.next_key;
        if keys_from.is_none() {
            // The time left is that at the last log entry, so it has decreased since.
            let ttl = (lease.left_ms.saturating_sub(2) / 1_000) as i64;
            return Ok(LeaseTimeToLiveResponse { ttl, granted_ttl: lease.ttl_s, keys, ..missing });
        }
    }
}

/// Lists the leases in the order in which they expire.
pub(crate) async fn list(call: &Call) -> Result<LeaseLeasesResponse, Status> {
    let (mut done, _) = call.shard.read(EtcdQuery::Leases).await?;
    done.leases.sort_by_key(|lease| lease.left_ms);
    let leases = done.leases.iter().map(|lease| LeaseId { id: lease.lease }).collect();
    Ok(LeaseLeasesResponse { header: call.header(done.revision), leases })
}

/// Answers a stream of renewals. They run concurrently, because a client renews all its leases on one stream.
pub(crate) async fn keep_alive(call: &Call, mut inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    call.check_writer()?;
    let stop = call.shard.server.store.process().stop.child_token();
    let mut renewals = FuturesOrdered::new();
    let mut is_open = true;
    while is_open || !renewals.is_empty() {
        tokio::select! { // all arms are cancel-safe
            biased;
            () = stop.cancelled() => return Err(Status::STOPPED),
            () = outbox.closed() => break,
            Some(response) = renewals.next() => outbox.send(response?).await?,
            request = inbox.next::<LeaseId>(), if is_open && renewals.len() < RENEWALS_MAX => match request? {
                Some(request) => renewals.push_back(renew(call, request.id)),
                None => is_open = false,
            },
        }
    }
    Ok(())
}

/// Renews a lease. For one that does not exist, the response has a time to live of 0.
async fn renew(call: &Call, id: i64) -> Result<LeaseResponse, Status> {
    call.check_valid()?;
    let done = call.shard.try_write(&EtcdCommand::Renew { lease: id }).await?;
    match done.error {
        None | Some(EtcdError::LeaseNotFound) => {
            Ok(LeaseResponse { header: call.header(done.revision), id, ttl: done.ttl_s })
        }
        Some(error) => Err(error.into()),
    }
}

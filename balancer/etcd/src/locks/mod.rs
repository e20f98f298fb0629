//! The services `v3lock` and `v3election`. They use the same keys as Go's client library, which has both built in.
//!
//! Each candidate for `NAME` has the key `NAME/LEASE`, attached to its lease. The key with the lowest create revision
//! holds the lock, or leads. So all state is in the shard, and a client can continue at any balancer.

mod changes;
mod queue;

use crate::budget::Reservation;
use crate::call::Call;
use crate::messages::{
    CampaignRequest, CampaignResponse, Compare, DeleteRangeRequest, HeaderOnly, KeyValue, LeaderKey, LeaderRequest,
    LeaderResponse, LockRequest, LockResponse, ProclaimRequest, PutRequest, RequestOp, TxnRequest, UnlockRequest,
};
use crate::outbox::Outbox;
use crate::status::{Code, Status};
use crate::{range, txn};
use bytes::Bytes;
use changes::Changes;
use queue::{Queue, lease_or_new};

/// [`Compare::target`] of the create revision.
const CREATE: i32 = 1;

/// Returns an error as these services report it. etcd keeps the text of its errors, but loses their codes. The codes after
/// which clients retry or log in again are kept here.
pub(crate) fn reported(status: Status) -> Status {
    let keeps_code = matches!(status.code, Code::Unavailable | Code::Unauthenticated);
    if keeps_code { status } else { Status { code: Code::Unknown, ..status } }
}

/// Waits for a lock. With `needs_leader`, fails if the shard is unavailable during the wait.
pub(crate) async fn lock(call: &Call, request: LockRequest, needs_leader: bool) -> Result<LockResponse, Status> {
    let request = CampaignRequest { name: request.name, lease: request.lease, value: Bytes::new() };
    let turn = queue::wait_for_turn(call, request, needs_leader).await?.ok_or(Status::SESSION_EXPIRED)?;
    Ok(LockResponse { header: call.header(turn.revision), key: turn.leader.key })
}

pub(crate) async fn unlock(
    call: &Call,
    request: UnlockRequest,
    memory: &mut Reservation,
) -> Result<HeaderOnly, Status> {
    let request = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    Ok(HeaderOnly { header: txn::delete(call, request, memory).await?.header })
}

/// Waits until the candidate leads. Unlike in etcd, it fails if its key has been deleted, because another one may lead.
pub(crate) async fn campaign(
    call: &Call,
    request: CampaignRequest,
    needs_leader: bool,
) -> Result<CampaignResponse, Status> {
    let turn = queue::wait_for_turn(call, request, needs_leader).await?.ok_or(Status::NOT_ELECTED)?;
    Ok(CampaignResponse { header: call.header(turn.revision), leader: Some(turn.leader) })
}

/// Changes the value of a candidate.
pub(crate) async fn proclaim(
    call: &Call,
    request: ProclaimRequest,
    memory: &mut Reservation,
) -> Result<HeaderOnly, Status> {
    let leader = request.leader.ok_or(Status::LEADER_KEY_MISSING)?;
    let lease = lease_or_new(call, leader.lease).await?;
    let put = PutRequest { key: leader.key.clone(), value: request.value, lease, ..PutRequest::default() };
    let put = RequestOp { request_put: Some(put), ..RequestOp::default() };
    let response = txn::txn(call, &if_candidate(&leader, put), memory).await?;
    if response.succeeded { Ok(HeaderOnly { header: response.header }) } else { Err(Status::NOT_ELECTED) }
}

/// Removes a candidate, unless it was removed already.
pub(crate) async fn resign(
    call: &Call,
    leader: Option<LeaderKey>,
    memory: &mut Reservation,
) -> Result<HeaderOnly, Status> {
    let leader = leader.ok_or(Status::LEADER_KEY_MISSING)?;
    let request = if_candidate(&leader, queue::delete(&leader.key));
    Ok(HeaderOnly { header: txn::txn(call, &request, memory).await?.header })
}

/// Returns a transaction that runs an operation if the key still belongs to the same campaign.
fn if_candidate(leader: &LeaderKey, op: RequestOp) -> TxnRequest {
    let compare =
        Compare { key: leader.key.clone(), target: CREATE, create_revision: leader.rev, ..Compare::default() };
    TxnRequest { compare: vec![compare], success: vec![op], failure: vec![] }
}

pub(crate) async fn leader(
    call: &Call,
    request: LeaderRequest,
    memory: &mut Reservation,
) -> Result<LeaderResponse, Status> {
    let mut response = range::range(call, &Queue::named(&request.name).first(), memory).await?;
    Ok(LeaderResponse { header: response.header, kv: Some(response.kvs.pop().ok_or(Status::NOBODY_ELECTED)?) })
}

/// Sends the leader, and then each new leader and value. A client that reads too slowly may miss some, but not the last.
pub(crate) async fn observe(call: &Call, name: &[u8], needs_leader: bool, outbox: &Outbox) -> Result<(), Status> {
    let queue = Queue::named(name);
    let mut changes = Changes::subscribe(call, needs_leader);
    let mut observer = Observer { call, outbox, sent: None };
    loop {
        let mut memory = call.shard.server.reservation();
        let mut response = range::range(call, &queue.first(), &mut memory).await?;
        let revision = response.header.map_or(0, |header| header.revision);
        let mut leader = response.kvs.first().map(|kv| kv.key.clone());
        drop(memory); // observers that wait for more while they hold some could block each other
        if let Some(kv) = response.kvs.pop() {
            observer.send(revision, kv).await?;
        }

        // Follows the events until the leader's key is deleted, or events were missed.
        changes.skip_through(revision);
        'events: while let Some(changed) = changes.next(queue.keys()).await? {
            for kv in changed {
                let is_deleted = kv.version == 0;
                if leader.as_ref().is_some_and(|key| *key != kv.key) {
                    continue;
                } else if is_deleted {
                    break 'events;
                }
                leader = Some(kv.key.clone());
                observer.send(kv.mod_revision, kv).await?;
            }
        }
    }
}

struct Observer<'a> {
    call: &'a Call,
    outbox: &'a Outbox,
    /// The key and the revision of the last value that was sent.
    sent: Option<(Bytes, i64)>,
}

impl Observer<'_> {
    async fn send(&mut self, revision: i64, kv: KeyValue) -> Result<(), Status> {
        self.call.check_valid()?;
        // A key is a slice of its page, which must not stay in memory.
        let version = Some((Bytes::copy_from_slice(&kv.key), kv.mod_revision));
        if self.sent == version {
            return Ok(());
        }
        self.sent = version;
        self.outbox.send(LeaderResponse { header: self.call.header(revision), kv: Some(kv) }).await
    }
}

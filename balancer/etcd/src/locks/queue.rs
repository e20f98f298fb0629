//! The candidates for a lock or an election, and the wait of one of them for its turn.

use super::changes::Changes;
use crate::call::Call;
use crate::messages::{
    CampaignRequest, Compare, DeleteRangeRequest, KeyValue, LeaderKey, LeaseGrantRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use crate::status::Status;
use crate::{leases, range, txn};
use bytes::Bytes;
use shkv_net::task::boxed;
use shkv_proto::etcd::Keys;
use tokio::sync::oneshot;

/// Time to live of the lease of a request that names none, in seconds; the same as in etcd.
const TTL_S_DEFAULT: i64 = 60;
/// Values of [`RangeRequest::sort_order`] and [`RangeRequest::sort_target`].
const ASCENDING: i32 = 1;
const DESCENDING: i32 = 2;
const BY_CREATE: i32 = 2;
/// [`Compare::target`] of the revision of the last change.
const MOD: i32 = 2;

/// The range of the keys of all candidates for one name.
pub(super) struct Queue {
    prefix: Bytes,
    end: Bytes,
}

impl Queue {
    pub(super) fn named(name: &[u8]) -> Self {
        Self { prefix: [name, b"/"].concat().into(), end: [name, &[b'/' + 1]].concat().into() }
    }

    pub(super) fn keys(&self) -> Keys<'_> {
        Keys { key: &self.prefix, end: &self.end }
    }

    /// Returns the key of a lease. Go writes a negative number with a sign.
    fn key_of(&self, lease: i64) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        [&self.prefix, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
    }

    /// Returns the request for the oldest candidate.
    pub(super) fn first(&self) -> RangeRequest {
        RangeRequest {
            key: self.prefix.clone(),
            range_end: self.end.clone(),
            sort_order: ASCENDING,
            sort_target: BY_CREATE,
            limit: 1,
            ..RangeRequest::default()
        }
    }

    /// Returns the request for the key that was created at a revision, and the one before it.
    fn last_two(&self, create_revision: i64) -> RangeRequest {
        RangeRequest {
            sort_order: DESCENDING,
            limit: 2,
            max_create_revision: create_revision,
            keys_only: true,
            ..self.first()
        }
    }
}

pub(super) fn delete(key: &Bytes) -> RequestOp {
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    RequestOp { request_delete_range: Some(delete), ..RequestOp::default() }
}

/// Returns the lease of a request, or a new one for 0.
pub(super) async fn lease_or_new(call: &Call, lease: i64) -> Result<i64, Status> {
    if lease != 0 {
        return Ok(lease);
    }
    Ok(leases::grant(call, LeaseGrantRequest { id: 0, ttl: TTL_S_DEFAULT }).await?.id)
}

/// A candidate that is the first.
pub(super) struct Turn {
    pub(super) leader: LeaderKey,
    /// A revision at which it was the first.
    pub(super) revision: i64,
}

/// Adds a candidate, and waits until it is the first. Returns `None` if its key is deleted before, as by the end of its
/// lease. If the call fails or is dropped, the candidate is removed.
pub(super) async fn wait_for_turn(
    call: &Call,
    request: CampaignRequest,
    needs_leader: bool,
) -> Result<Option<Turn>, Status> {
    let server = &call.shard.server;
    let permit = server.candidates.clone().try_acquire_owned().map_err(|_| Status::TOO_MANY_REQUESTS)?;
    let (mut sender, receiver) = oneshot::channel();
    let call = call.clone();
    // In a task, because hyper drops the future of a cancelled call, and the key would block all later candidates.
    server.store.process().tasks.spawn(boxed(async move {
        let _permit = permit;
        let candidate = match Box::pin(Candidate::enter(&call, request)).await {
            Ok(candidate) => candidate,
            Err(status) => return drop(sender.send(Err(status))), // fails if the call was cancelled
        };
        let result = tokio::select! { // the wait only reads
            biased;
            () = sender.closed() => Err(Status::STOPPED),
            result = Box::pin(candidate.wait(needs_leader)) => result,
        };
        let has_failed = result.is_err();
        if sender.send(result).is_err() || has_failed {
            Box::pin(candidate.withdraw()).await;
        }
    }));
    receiver.await.unwrap_or(Err(Status::STOPPED))
}

/// A key in a queue.
struct Candidate<'a> {
    call: &'a Call,
    queue: Queue,
    leader: LeaderKey,
    /// The revision at which this call has written the key.
    written_at: i64,
    /// Whether the key was the first directly afterwards.
    is_first: bool,
}

impl<'a> Candidate<'a> {
    /// Writes the key. One that exists keeps its place, and is written too: so the delayed [`Candidate::withdraw`] of an
    /// earlier call cannot delete the key with which this call gets the lock.
    async fn enter(call: &'a Call, request: CampaignRequest) -> Result<Self, Status> {
        let queue = Queue::named(&request.name);
        call.check(queue.keys(), false)?; // before a lease is granted
        let lease = lease_or_new(call, request.lease).await?;
        let key = queue.key_of(lease);

        let put = PutRequest { key: key.clone(), value: request.value, lease, ..PutRequest::default() };
        let read = |range| RequestOp {
            request_range: Some(RangeRequest { keys_only: true, ..range }),
            ..RequestOp::default()
        };
        let success = vec![
            RequestOp { request_put: Some(put), ..RequestOp::default() },
            read(RangeRequest { key: key.clone(), ..RangeRequest::default() }),
            read(queue.first()),
        ];
        let request_txn = TxnRequest { success, ..TxnRequest::default() };
        let response = txn::txn(call, &request_txn, &mut call.shard.server.reservation()).await?;
        let found: Vec<&KeyValue> =
            response.responses.iter().filter_map(|op| op.response_range.as_ref()?.kvs.first()).collect();
        let [own, first] = found[..] else { return Err(Status::LEADER_CHANGED) };
        let leader = LeaderKey { name: Bytes::copy_from_slice(&request.name), key, rev: own.create_revision, lease };
        Ok(Self { call, queue, leader, written_at: own.mod_revision, is_first: first.key == own.key })
    }

    async fn wait(&self, needs_leader: bool) -> Result<Option<Turn>, Status> {
        let turn = |revision| Ok(Some(Turn { leader: self.leader.clone(), revision }));
        if self.is_first {
            return turn(self.written_at);
        }
        let mut changes = Changes::subscribe(self.call, needs_leader);
        loop {
            let (revision, keys) = self.read_last_two().await?;
            let previous = match &keys[..] {
                [own] if *own == self.leader.key => return turn(revision),
                [own, previous] if *own == self.leader.key => previous,
                _ => return Ok(None),
            };
            // Only the next candidate reads again when a key is deleted.
            let ends_wait = |kv: &KeyValue| kv.version == 0 && (kv.key == previous || kv.key == self.leader.key);
            changes.skip_through(revision);
            while changes.next(self.queue.keys()).await?.is_some_and(|changed| !changed.iter().any(ends_wait)) {}
        }
    }

    /// Returns the current revision, and the keys of [`Queue::last_two`].
    async fn read_last_two(&self) -> Result<(i64, Vec<Bytes>), Status> {
        let mut memory = self.call.shard.server.reservation();
        let (response, revision) =
            range::read(&self.call.shard, &self.queue.last_two(self.leader.rev), None, &mut memory).await?;
        self.call.check_valid()?;
        // A key is a slice of its page, which must not stay in memory.
        Ok((revision, response.kvs.iter().map(|kv| Bytes::copy_from_slice(&kv.key)).collect()))
    }

    /// Deletes the key, unless an earlier call has got the lock with it, or a later one has written it.
    async fn withdraw(&self) {
        if self.is_first && self.leader.rev != self.written_at {
            return;
        }
        let key = &self.leader.key;
        let compare = Compare { key: key.clone(), target: MOD, mod_revision: self.written_at, ..Compare::default() };
        let request = TxnRequest { compare: vec![compare], success: vec![delete(key)], failure: vec![] };
        if let Err(status) = txn::txn(self.call, &request, &mut self.call.shard.server.reservation()).await {
            tracing::debug!(error = %status.text, "the key of a cancelled etcd lock stays until its lease ends");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_form_of_gos_client() {
        let queue = Queue::named(b"a");
        assert_eq!([255, -255, i64::MIN].map(|lease| queue.key_of(lease)), ["a/ff", "a/-ff", "a/-8000000000000000"]);
        assert!(queue.keys().contains(b"a/\xff") && !queue.keys().contains(b"a0") && !queue.keys().contains(b"a"));
    }
}

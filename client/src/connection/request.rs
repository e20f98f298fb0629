//! A request that can be sent several times: its shard and its frame are determined again for each attempt. Pure.

use super::RequestOptions;
use crate::token::Consistency;
use bytes::Bytes;
use shkv_proto::codec::CodecError;
use shkv_proto::limits::LARGE_BATCH_BYTES_MAX;
use shkv_proto::message::{self, BatchOp, Failure, RefusalCode, RetryId, Scan};
use shkv_proto::route::Routes;
use shkv_proto::{Frame, Header, KeyspaceId, Kind, ShardId};

/// Encodes the head of a request, with the consistency of a read or the id of a write.
pub(super) type EncodeHead<'a> =
    &'a (dyn Fn(message::Consistency, Option<RetryId>) -> Result<Vec<u8>, CodecError> + Sync);

/// A request for rows.
pub(crate) struct Request<'a> {
    pub(crate) kind: Kind,
    pub(crate) keyspace: KeyspaceId,
    pub(crate) target: RequestTarget<'a>,
    pub(crate) head: EncodeHead<'a>,
    pub(crate) tail: Bytes,
}

/// The shard or shards that a request is for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RequestTarget<'a> {
    /// The shard with this key.
    Key(&'a [u8]),
    /// The lowest-numbered of the shards that these operations involve.
    Ops(&'a [BatchOp<'a>]),
    /// The shard with this range. If it spans several shards, a balancer merges them.
    Range(&'a Scan),
    /// This shard. With [`ShardId::UNROUTED`], a balancer selects the shards of a range.
    Shard(ShardId),
    /// The lowest-numbered shard of these keyspaces.
    Keyspaces(&'a [KeyspaceId]),
}

impl<'a> Request<'a> {
    /// Creates a request without a tail.
    pub(crate) fn new(kind: Kind, keyspace: KeyspaceId, target: RequestTarget<'a>, head: EncodeHead<'a>) -> Self {
        Self { kind, keyspace, target, head, tail: Bytes::new() }
    }

    /// Returns the consistency of the request, given the one that the caller wants for reads.
    pub(super) fn consistency(&self, wanted: Consistency) -> Consistency {
        if self.kind.is_write() { Consistency::Linearizable } else { wanted }
    }

    /// Returns the consistency of a read at the caller's snapshot, if present.
    pub(super) fn at_snapshot(&self, options: &RequestOptions) -> Option<message::Consistency> {
        let snapshot = options.snapshot.filter(|_| !self.kind.is_write());
        snapshot.map(|snapshot| message::Consistency::Snapshot { id: snapshot.id })
    }

    /// Returns the shard of the request, or [`ShardId::UNROUTED`] if it has none or several. `None` if the keyspace is not in the map.
    pub(super) fn shard(&self, routes: &Routes) -> Option<ShardId> {
        let shard_of = |key: &[u8]| routes.shard_of(self.keyspace, key).map(|shard| shard.id);
        match self.target {
            RequestTarget::Key(key) => shard_of(key),
            RequestTarget::Ops([]) => Some(ShardId::UNROUTED),
            RequestTarget::Ops(ops) => message::coordinating_shard(routes, self.keyspace, ops),
            RequestTarget::Range(scan) => match scan.shards(routes.map())?[..] {
                [only] => Some(only),
                _ => Some(ShardId::UNROUTED),
            },
            RequestTarget::Shard(shard) => Some(shard),
            RequestTarget::Keyspaces(keyspaces) => {
                let lowest = keyspaces.iter().map(|keyspace| Some(routes.map().shards_of(*keyspace).next()?.id));
                lowest.min().flatten()
            }
        }
    }

    /// Returns the frame of an attempt. Its header names no shard yet.
    pub(crate) fn frame(&self, consistency: message::Consistency, id: Option<RetryId>) -> Result<Frame, Failure> {
        let too_large = |text| Failure::refusal(RefusalCode::BatchLimits, text);
        let head = (self.head)(consistency, id).map_err(|error| match self.kind {
            Kind::Batch | Kind::DecideBatch | Kind::FreeingBatch | Kind::ReplacingBatch | Kind::MaintainingBatch => {
                too_large(format!("the batch is too large: {error}"))
            }
            _ => Failure::malformed(&error),
        })?;
        let frame = Frame::new(Header::new(self.kind), head, self.tail.clone());
        if !frame.fits() {
            // The server would close the connection, and all requests in flight on it would fail.
            return Err(too_large(format!(
                "the batch is {} bytes; the limit is {LARGE_BATCH_BYTES_MAX}",
                frame.wire_bytes()
            )));
        }
        Ok(frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::limits::FRAME_BYTES_MAX;

    #[test]
    fn batch_that_exceeds_a_frame_is_refused() {
        let head = |_, _| Ok(vec![]);
        let batch = Request::new(Kind::Batch, KeyspaceId(1), RequestTarget::Ops(&[]), &head);
        let result =
            Request { tail: vec![0; FRAME_BYTES_MAX].into(), ..batch }.frame(message::Consistency::Eventual, None);
        assert!(matches!(result, Err(Failure::Refusal { code: RefusalCode::BatchLimits, .. })), "{result:?}");
    }
}

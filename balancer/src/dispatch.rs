//! Selects the shard or shards of a request for rows, and starts it. Requests from sockets and from the front ends take this path.

use crate::cluster::Cluster;
use crate::forward::{self, Completion, Request, ShardSelector};
use crate::scan::{self, MultiShardRead};
use crate::write_admission;
use shkv_net::pool::LinksByNode;
use shkv_net::task::boxed;
use shkv_proto::codec;
use shkv_proto::etcd::FROM_ANY_REPLICA;
use shkv_proto::message::{
    Batch, Changes, Consistency, Failure, GetManyAt, MAY_ESTIMATE, RefusalCode, Scan, WITH_EXPIRING_ROWS,
};
use shkv_proto::route::Routes;
use shkv_proto::{Frame, Kind, ShardId};

/// Where a request for rows goes.
enum Destination {
    /// To one shard.
    Shard(ShardSelector),
    /// To several shards, whose responses are merged.
    Merged(Scan, Vec<ShardId>),
}

/// Whether the work that a request belongs to has passed flow control.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    Waiting,
    Admitted,
}

/// Starts a request without waiting for it; see [`forward::start`]. The request's selector is replaced. The caller has checked the rights.
pub(crate) fn start(
    cluster: &Cluster,
    routes: &Routes,
    links_by_node: &LinksByNode,
    request: Request,
    stage: Stage,
    completion: impl Completion,
) {
    match destination(routes, &request.frame) {
        Ok(Destination::Shard(selector)) => {
            let request = Request { selector, ..request };
            match stage {
                Stage::Waiting => write_admission::start(cluster, routes, links_by_node, request, completion),
                Stage::Admitted => forward::start(cluster, routes, links_by_node, request, completion),
            }
        }
        Ok(Destination::Merged(scan, shards)) => {
            if let Err(failure) = request.check_client_map(routes, scan.keyspace) {
                return completion.complete(Err(failure));
            }
            let Request { frame, deadline, link_index, is_patient, .. } = request;
            let is_requested = |tail: &&[u8]| frame.header.kind == Kind::Count && frame.tail == *tail;
            let count_tail = [WITH_EXPIRING_ROWS, MAY_ESTIMATE].into_iter().find(is_requested).unwrap_or_default();
            let read = MultiShardRead { header: frame.header, scan, count_tail, deadline, link_index, is_patient };
            cluster.tasks.spawn(boxed(async move {
                let cluster = completion.cluster().clone();
                completion.complete(Box::pin(scan::read_shards(&cluster, read, shards)).await);
            }));
        }
        Err(failure) => completion.complete(Err(failure)),
    }
}

fn destination(routes: &Routes, frame: &Frame) -> Result<Destination, Failure> {
    let Frame { header, head, .. } = frame;
    let malformed = |error| Failure::malformed(&error);
    let (shard, consistency) = match header.kind {
        Kind::Get | Kind::Put | Kind::Delete | Kind::Change | Kind::GetWithExpiry => {
            return Ok(Destination::Shard(ShardSelector::Key));
        }
        Kind::Batch | Kind::DecideBatch | Kind::FreeingBatch | Kind::ReplacingBatch | Kind::MaintainingBatch
            if header.shard == ShardId::UNROUTED =>
        {
            (lowest_shard(routes, &codec::decode_borrowed(head).map_err(malformed)?)?, Consistency::Linearizable)
        }
        Kind::EtcdRead if frame.tail == FROM_ANY_REPLICA && header.shard != ShardId::UNROUTED => {
            (header.shard, Consistency::Eventual)
        }
        Kind::Scan | Kind::Count => {
            let scan: Scan = codec::decode(head).map_err(malformed)?;
            if !scan.other_shards.is_empty() {
                let text = "only nodes accept a scan with `other_shards`; a balancer selects the shards itself";
                return Err(Failure::refusal(RefusalCode::Malformed, text));
            }
            let shards = match header.shard {
                ShardId::UNROUTED => {
                    scan.shards(routes.map()).ok_or_else(|| Failure::unknown_keyspace(scan.keyspace))?
                }
                shard => vec![shard],
            };
            match shards[..] {
                [only] => (only, scan.consistency),
                _ => return Ok(Destination::Merged(scan, shards)),
            }
        }
        Kind::Changes => (header.shard, codec::decode::<Changes>(head).map_err(malformed)?.consistency),
        Kind::GetManyAt => {
            let GetManyAt { id, .. } = codec::decode_borrowed(head).map_err(malformed)?;
            (header.shard, Consistency::Snapshot { id })
        }
        Kind::CopyRows | Kind::CopyAt => (header.shard, Consistency::Eventual),
        _ => (header.shard, Consistency::Linearizable),
    };
    if shard == ShardId::UNROUTED {
        let text = format!("{:?} is for one shard: the header must name it", header.kind);
        return Err(Failure::refusal(RefusalCode::Malformed, text));
    }
    Ok(Destination::Shard(ShardSelector::Shard(shard, consistency)))
}

/// Returns the lowest shard of a batch's keys. Its leader coordinates the batch.
fn lowest_shard(routes: &Routes, batch: &Batch<'_>) -> Result<ShardId, Failure> {
    if batch.ops.is_empty() {
        return Err(Failure::refusal(RefusalCode::BatchLimits, "a batch needs at least one operation"));
    }
    shkv_proto::message::coordinating_shard(routes, batch.keyspace, &batch.ops)
        .ok_or_else(|| Failure::unknown_keyspace(batch.keyspace))
}

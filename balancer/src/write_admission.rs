//! Admits the writes of native, HTTP and etcd clients. Their deadlines run already, so a write that has waited for half
//! of its time is refused: it would probably end with an unknown outcome. A read that is late has no effect anyway.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use crate::cluster::Cluster;
use crate::forward::{self, Completion, Request};
use shkv_net::flow_control::{Admission, COST_BYTES, Lane, Permit, RETRY_AFTER_MS, Resource, WorkClass, WorkSize};
use shkv_net::pool::LinksByNode;
use shkv_net::task::boxed;
use shkv_proto::etcd::{EtcdCommand, EtcdWrite};
use shkv_proto::message::Failure;
use shkv_proto::route::Routes;
use shkv_proto::{Epoch, Frame, Kind, codec};
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// Cost of a write that is not part of a batch, besides its bytes.
const REQUEST_COST: u64 = 4;
/// Size above which a head is not the renewal of a lease.
const RENEWAL_BYTES_MAX: usize = 80;

/// Like [`forward::start`], but a write first waits for room in the lane of its shard.
pub(crate) fn start(
    cluster: &Cluster,
    routes: &Routes,
    links_by_node: &LinksByNode,
    mut request: Request,
    completion: impl Completion,
) {
    let needs_room = request.frame.header.kind.is_write() && !is_renewal(&request.frame);
    let Some(shard) = needs_room.then(|| request.shard(routes)).flatten() else {
        return forward::start(cluster, routes, links_by_node, request, completion);
    };
    let cost = REQUEST_COST + (request.frame.wire_bytes() / COST_BYTES) as u64;
    let class = WorkClass::Write;
    let lane = Lane { resource: Resource::Shard(shard), class, size: WorkSize::of(class, cost) };
    let queued = match cluster.flow_control.admit(lane, cost) {
        Admission::Granted(mut permit) => {
            permit.start(request.received);
            return forward::start(cluster, routes, links_by_node, request, Admitted { permit, completion });
        }
        queued @ Admission::Queued(_) => queued,
    };
    if request.frame.header.epoch == Epoch::NONE {
        request.frame.header.epoch = routes.map().epoch; // this map has selected the shard
    }
    cluster.tasks.spawn(boxed(async move {
        let until = request.received + (request.deadline - request.received) / 2;
        let admitted = timeout_at(until, queued.granted()).await.unwrap_or_else(|_| {
            completion.cluster().flow_control.record_wait(request.received.elapsed());
            let text = format!("shard {shard} gets more writes than it finishes; this one was not started");
            Err(Failure::Busy { retry_after_ms: RETRY_AFTER_MS, text })
        });
        let mut permit = match admitted {
            Ok(permit) => permit,
            Err(failure) => return completion.complete(Err(failure)),
        };
        permit.start(Instant::now());
        let cluster = completion.cluster().clone();
        forward::start(&cluster, &cluster.routes(), &cluster.pool.nodes(), request, Admitted { permit, completion });
    }));
}

/// Returns whether a request renews an etcd lease, which must not expire because others are busy.
fn is_renewal(frame: &Frame) -> bool {
    frame.header.kind == Kind::EtcdWrite
        && frame.head.len() <= RENEWAL_BYTES_MAX
        && matches!(codec::decode_borrowed(&frame.head), Ok(EtcdWrite { command: EtcdCommand::Renew { .. }, .. }))
}

/// Frees the room of a write at its end.
struct Admitted<C> {
    permit: Permit,
    completion: C,
}

impl<C: Completion> Completion for Admitted<C> {
    fn cluster(&self) -> &Arc<Cluster> {
        self.completion.cluster()
    }

    fn complete(self, result: Result<Frame, Failure>) {
        if let Err(Failure::NotLeader { .. } | Failure::Busy { .. } | Failure::Unknown { .. }) = result {
            self.permit.fail();
        }
        drop(self.permit);
        self.completion.complete(result);
    }
}

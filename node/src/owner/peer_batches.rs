//! Collects messages of the fast path by node, so that each node receives one frame per round.

use crate::peers::Peers;
use crate::replica::DropReason;
#[cfg(debug_assertions)]
use crate::testing::faults;
use bytes::{Bytes, BytesMut};
use shkv_proto::NodeId;
use shkv_proto::append_entries::{APPENDS_MAX, Append};
use std::collections::BTreeMap;

/// Size of a frame in bytes at which the next message starts a new frame.
const FRAME_BYTES: usize = 2 << 20;
/// Capacity in bytes above which a buffer is released instead of reused.
const SPARE_BYTES_MAX: usize = 256 << 10;

/// Messages that were not sent yet, by node.
#[derive(Debug, Default)]
pub struct PeerBatches(BTreeMap<NodeId, PeerBatch>);

/// Messages to one node.
///
/// # Invariants
/// * The current frame has at most [`APPENDS_MAX`] messages.
#[derive(Debug, Default)]
struct PeerBatch {
    count: usize,
    bytes: BytesMut,
    full: Vec<Bytes>,
}

impl PeerBatches {
    /// Adds an entry with its data, or a message without data.
    pub fn add(&mut self, node: NodeId, append: &Append, data: Option<&[u8]>) {
        #[cfg(debug_assertions)]
        faults::sent(append.shard, append.from, append.term);
        let batch = self.0.entry(node).or_default();
        if batch.count == APPENDS_MAX || batch.bytes.len() >= FRAME_BYTES {
            batch.full.push(batch.bytes.split().freeze());
            batch.count = 0;
        }
        append.encode(data, &mut batch.bytes);
        batch.count += 1;
        debug_assert!(batch.count <= APPENDS_MAX, "receivers ignore further messages");
    }

    /// Sends all messages. Calls `on_undelivered` for each entry that was dropped.
    pub fn send(&mut self, peers: &Peers, mut on_undelivered: impl FnMut(&Append, DropReason)) {
        for (node, batch) in self.0.iter_mut().filter(|(_, batch)| batch.count > 0) {
            batch.count = 0;
            let last = batch.bytes.split().freeze();
            for bytes in batch.full.drain(..).chain([last]) {
                if let Err(reason) = peers.send_appends(*node, bytes.clone()) {
                    let mut rest = &bytes[..];
                    let appends = std::iter::from_fn(|| Append::decode(&mut rest));
                    appends.filter(|(_, data)| data.is_some()).for_each(|(append, _)| on_undelivered(&append, reason));
                }
            }
            if batch.bytes.capacity() > SPARE_BYTES_MAX {
                batch.bytes = BytesMut::new();
            }
        }
    }
}

//! Lets a balancer read from a node in its own process on the caller's thread, which saves a hop.
//!
//! The [link](crate::link) still has its connection. It is authenticated as usual, and carries all requests that the
//! node cannot answer at once. Such a read may overtake earlier requests of its link, as it may inside of the node.

use bytes::Bytes;
use parking_lot::Mutex;
use shkv_proto::message::GetWithExpiryDone;
use shkv_proto::{Epoch, Frame, KeyspaceId, NodeId, ShardId};
use std::pin::Pin;
use std::sync::Weak;

/// The nodes of this process.
static NODES: OwnNodes = OwnNodes(Mutex::new(Vec::new()));

/// A node, as seen from a balancer in its process.
pub trait DirectReads: Send + Sync {
    /// Starts a read, without waiting. Returns `None`, without any effect, if the request is not a read, fails or has
    /// to wait; it must be sent over the connection then.
    fn try_read(&self, request: &Frame) -> Option<DirectRead>;

    /// Like [`DirectReads::try_read`], for a linearizable get with the expiry time, and without frames.
    fn try_get(&self, address: RowAddress<'_>) -> Option<(GetWithExpiryDone, Bytes)>;

    /// Returns whether a write of the row would not have to wait for a transaction now.
    fn is_unlocked(&self, address: RowAddress<'_>) -> bool;
}

/// A read that needs no connection.
pub enum DirectRead {
    /// Its successful response.
    Done(Frame),
    /// Reads the rows from the node's file. It needs a task of its own, which waits if the system has not cached them.
    /// After `None`, the request must be sent over the connection.
    Uncached(Pin<Box<dyn Future<Output = Option<Frame>> + Send>>),
}

/// A key, and its shard in one version of the map.
#[derive(Clone, Copy, Debug)]
pub struct RowAddress<'a> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The key.
    pub key: &'a [u8],
    /// The shard.
    pub shard: ShardId,
    /// The version of the map.
    pub epoch: Epoch,
}

/// The nodes of a process, which may be simulated.
#[derive(Debug, Default)]
pub(crate) struct OwnNodes(Mutex<Vec<OwnNode>>);

#[derive(Debug)]
struct OwnNode {
    id: NodeId,
    port: u16,
    reads: Weak<dyn DirectReads>,
}

fn with_nodes<T>(change: impl FnOnce(&mut Vec<OwnNode>) -> T) -> T {
    #[cfg(debug_assertions)]
    if let Some(host) = crate::platform::sim::here() {
        return change(&mut host.own_nodes.0.lock());
    }
    change(&mut NODES.0.lock())
}

/// Offers the reads of a node that listens on `port`, for as long as they exist.
pub fn register(id: NodeId, port: u16, reads: Weak<dyn DirectReads>) {
    with_nodes(|nodes| {
        nodes.retain(|node| node.reads.strong_count() > 0 && (node.id, node.port) != (id, port));
        nodes.push(OwnNode { id, port, reads });
    });
}

/// Returns the reads of the node that has answered at `addr`, if it is in this process.
pub(crate) fn find(id: NodeId, addr: &str) -> Option<Weak<dyn DirectReads>> {
    let port: u16 = addr.rsplit_once(':')?.1.parse().ok()?;
    with_nodes(|nodes| nodes.iter().find(|node| (node.id, node.port) == (id, port)).map(|node| node.reads.clone()))
}

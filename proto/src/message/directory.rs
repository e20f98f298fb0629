//! Announcements, by which balancers learn where clients reach the other balancers.

use crate::ids::NodeId;
use serde::{Deserialize, Serialize};

/// The protocol of a [`Listener`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ListenerKind {
    /// Redis's commands.
    Redis,
    /// The commands of Redis Sentinel.
    Sentinel,
    /// etcd's API.
    Etcd,
    /// Redis's commands for clients of Redis Cluster.
    RedisCluster,
}

/// A port of a balancer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Listener {
    /// Its protocol.
    pub kind: ListenerKind,
    /// `host:port`, at which clients reach it.
    pub addr: String,
    /// The only keyspace that it serves, if it has one.
    pub keyspace: Option<String>,
}

/// Whether the listeners of a balancer accept TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ListenerTls {
    /// They do not.
    #[default]
    Off,
    /// They accept connections with and without TLS.
    Optional,
    /// Clients on other machines must use TLS.
    Required,
}

/// The listeners of the responding balancer; a part of a [`StatusTail`](crate::tail::StatusTail).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StatusListeners {
    /// Whether they accept TLS.
    pub tls: ListenerTls,
    /// The listeners. Their hosts may be wildcards.
    pub all: Vec<Listener>,
}

/// Head of [`Kind::Announce`](crate::Kind::Announce).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Announcement {
    /// A random number that identifies the balancer's process.
    pub process: u64,
    /// Increases whenever the process changes another field.
    pub sequence: u64,
    /// Identifies the balancer to clients, also after a restart.
    pub member: u64,
    /// The node in its process.
    pub node: Option<NodeId>,
    /// Whether clients should use it.
    pub is_ready: bool,
    /// The term for which it claims to be the primary, the balancer that Sentinel names; 0 if it does not.
    pub term: u64,
    /// Whether its listeners accept TLS.
    pub tls: ListenerTls,
    /// Its listeners.
    pub listeners: Vec<Listener>,
}

impl Announcement {
    /// Returns the address of the first listener of a kind.
    #[must_use]
    pub fn addr(&self, kind: ListenerKind) -> Option<&str> {
        self.listeners.iter().find(|listener| listener.kind == kind).map(|listener| &listener.addr[..])
    }
}

/// An announcement that a node relays.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Relayed {
    /// The last announcement of a balancer.
    pub announcement: Announcement,
    /// Whether it came from the same IP address as the request.
    pub is_same_host: bool,
}

/// Response head of an [`Announcement`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AnnounceDone {
    /// The current announcements, in the order of their `process`.
    pub balancers: Vec<Relayed>,
}

/// Returns the digest of an encoded [`AnnounceDone`]. As the tail of the next request, it requests an empty response
/// if nothing has changed.
#[must_use]
pub fn announcements_digest(response: &[u8]) -> [u8; 8] {
    crate::hashing::key_hash(response).to_le_bytes()
}

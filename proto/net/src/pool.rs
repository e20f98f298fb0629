//! Connections to nodes, for clients, balancers and other nodes: a few multiplexed links to each node, which all requests to it share.
//!
//! Members open one more link for heartbeats and votes. Behind a large frame on a slow network, these would arrive so
//! late that a healthy member seems to have failed. Nodes of all releases accept this link like any other.
//!
//! A link checks the identity of the peer, so that another process at a node's former address is refused. The pool neither selects nodes
//! nor retries requests.

#![expect(clippy::disallowed_methods, reason = "notes when links were opened")]

use crate::access::Credentials;
use crate::flow_control::FlowControl;
use crate::link::{Link, PeerSilence};
use crate::platform::has_fault;
use crate::session::ConnectOptions;
use parking_lot::RwLock;
use shkv_proto::ids::{ClusterId, NodeId};
use shkv_proto::message::{BuildInfo, Role, Welcome};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Fault for [`has_fault`]: members open no separate link for heartbeats.
pub const FAULT_HEARTBEATS_SHARE_LINK: u64 = 1_100;

/// Opens links to nodes in the name of this process.
#[derive(Clone)]
pub struct Connector {
    /// The role of this process.
    pub role: Role,
    /// The cluster of this process; `None` for a node that has not joined one.
    pub cluster: Option<ClusterId>,
    /// Authenticates this process.
    pub credentials: Credentials,
    /// Number of links to each node, without the one for heartbeats; at least 1.
    pub links_per_node: usize,
    /// Returns the cluster's current feature level. Nodes that do not support it are refused.
    pub level: Arc<dyn Fn() -> u32 + Send + Sync>,
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connector").field("role", &self.role).field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl Connector {
    /// Starts to connect to a node, in tasks of the current runtime.
    #[must_use]
    pub fn open(&self, node: NodeId, addr: String) -> NodeLinks {
        let open_link = |silence| {
            let hello = ConnectOptions::new(self.cluster, self.role, self.credentials.clone());
            let connector = self.clone();
            Link::open_to(addr.clone(), hello, silence, move |welcome, build_info| {
                connector.check(node, welcome, build_info)
            })
        };
        let silence = PeerSilence::default();
        let links = (0..self.links_per_node).map(|_| open_link(silence.clone())).collect();
        let sends_heartbeats = self.role != Role::Client && !has_fault(FAULT_HEARTBEATS_SHARE_LINK);
        let heartbeats = sends_heartbeats.then(|| open_link(silence));
        NodeLinks { links, heartbeats, addr, opened: Instant::now() }
    }

    /// Checks that the peer is the expected node. Members also accept a node without a cluster, because it is about to join.
    fn check(&self, node: NodeId, welcome: &Welcome, build_info: &BuildInfo) -> Result<(), String> {
        match welcome.role {
            Role::Node(found) if found == node => {}
            Role::Node(found) => return Err(format!("node {found} answers where node {node} should be")),
            Role::Client | Role::Balancer => return Err(format!("no node answers where node {node} should be")),
        }
        match (welcome.cluster, self.cluster) {
            (Some(found), Some(own)) if found != own => Err(format!("node {node} is in cluster {found}, not in {own}")),
            (None, _) if self.role == Role::Client => Err(format!("node {node} is in no cluster")),
            _ => build_info.check_member(welcome.role, (self.level)()).map_err(|failure| failure.to_string()),
        }
    }
}

/// The links to one address of a node. They close when this and all clones of them are dropped.
#[derive(Debug)]
pub struct NodeLinks {
    /// `host:port`.
    pub addr: String,
    /// When the links were opened.
    pub opened: Instant,
    links: Box<[Link]>,
    /// The link that carries no large frames; clients have none.
    heartbeats: Option<Link>,
}

impl NodeLinks {
    /// Returns the link with an index, modulo the number of links. Requests on the same link share system calls. If that link is down,
    /// returns one that is up, so that a reachable node does not seem to have failed.
    #[must_use]
    pub fn link(&self, link_index: usize) -> &Link {
        let (before, from) = self.links.split_at(link_index % self.links.len());
        from.iter().chain(before).find(|link| link.is_up()).unwrap_or(&from[0])
    }

    /// Returns the link for heartbeats and votes, or another link while that one is down. Its frames may overtake those
    /// of the other links.
    #[must_use]
    pub fn heartbeat_link(&self) -> &Link {
        self.heartbeats.as_ref().filter(|link| link.is_up()).unwrap_or_else(|| self.link(0))
    }

    /// Calls [`Link::report_progress_to`] for each link that carries requests.
    #[must_use]
    pub fn reporting_to(self, flow_control: &Arc<FlowControl>) -> Self {
        self.links.iter().for_each(|link| link.report_progress_to(flow_control));
        self
    }

    /// Returns the number of links that are up, without the one for heartbeats.
    #[must_use]
    pub fn links_up(&self) -> usize {
        self.links.iter().filter(|link| link.is_up()).count()
    }

    /// Returns whether any link is up, or was up earlier.
    #[must_use]
    pub fn was_reached(&self) -> bool {
        self.links.iter().any(|link| link.is_up() || link.is_lost())
    }

    /// Ends the backoff of links that are down although heartbeats reach the node. Otherwise the node would seem
    /// healthy for up to a second in which nothing else can be sent to it.
    pub fn retry_if_reachable(&self) {
        if self.heartbeats.as_ref().is_some_and(Link::is_up) {
            self.links.iter().filter(|link| !link.is_up()).for_each(Link::retry_now);
        }
    }

    /// Makes the links that are down reconnect at once.
    pub fn retry_now(&self) {
        self.links.iter().chain(&self.heartbeats).for_each(Link::retry_now);
    }
}

/// The links of each node.
pub type LinksByNode = BTreeMap<NodeId, Arc<NodeLinks>>;

/// The links to all nodes. A request in flight on links that are replaced or removed fails as lost.
#[derive(Debug, Default)]
pub struct Pool {
    nodes: RwLock<Arc<LinksByNode>>,
}

impl Pool {
    /// Returns the links of a node.
    pub fn get(&self, node: NodeId) -> Option<Arc<NodeLinks>> {
        self.nodes.read().get(&node).cloned()
    }

    /// Returns a snapshot of all nodes with their links. It keeps the links open, so it must not be held while waiting.
    pub fn nodes(&self) -> Arc<LinksByNode> {
        self.nodes.read().clone()
    }

    /// Adds the links of a node, and closes its former links.
    pub fn insert(&self, node: NodeId, links: NodeLinks) {
        let before = Arc::make_mut(&mut self.nodes.write()).insert(node, Arc::new(links));
        drop(before); // without the lock: closing a link notifies tasks that wait for its responses
    }

    /// Removes a node and closes its links.
    pub fn remove(&self, node: NodeId) {
        let before = Arc::make_mut(&mut self.nodes.write()).remove(&node);
        drop(before); // without the lock, as above
    }

    /// Closes all links.
    pub fn clear(&self) {
        let before = std::mem::take(&mut *self.nodes.write());
        drop(before); // without the lock, as above
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::limits::Limits;

    #[test]
    fn link_refuses_other_node_at_address() {
        let (node, cluster) = (Role::Node(NodeId(5)), Some(ClusterId(1)));
        let accepts = |own_role, level: u32, role, found| {
            let (credentials, level) = (Credentials::None, Arc::new(move || level));
            let connector = Connector { role: own_role, cluster, credentials, links_per_node: 1, level };
            let welcome = Welcome { version: 1, cluster: found, role, name: "x".into(), limits: Limits::OURS };
            connector.check(NodeId(5), &welcome, &BuildInfo::current()).is_ok()
        };
        for own_role in [Role::Client, Role::Balancer, Role::Node(NodeId(4))] {
            assert!(accepts(own_role, 1, node, cluster));
            assert_eq!(accepts(own_role, 1, node, None), own_role != Role::Client);
            assert!(!accepts(own_role, 1, Role::Node(NodeId(6)), cluster));
            assert!(!accepts(own_role, 1, Role::Balancer, cluster));
            assert!(!accepts(own_role, 1, node, Some(ClusterId(2))));
            assert!(!accepts(own_role, u32::MAX, node, cluster));
        }
    }
}

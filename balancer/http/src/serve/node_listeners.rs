//! Opens an HTTP listener for each node of the cluster, and closes it when the node is removed.
//!
//! `/v1/nodes` returns the addresses of these listeners.

use crate::Front;
use crate::serve::listen::{Endpoint, serve};
use parking_lot::Mutex;
use shkv_net::platform::net;
use shkv_net::task::boxed;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Interval at which the nodes are checked if the map does not change.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The `offset` of a listener that [`run`] has not opened.
const NO_OFFSET: u16 = u16::MAX;

/// The HTTP listeners of nodes that are open in this process, by node name.
#[derive(Debug, Default)]
pub(crate) struct NodeListeners {
    by_node: Mutex<BTreeMap<String, NodeListener>>,
}

#[derive(Debug)]
struct NodeListener {
    addr: SocketAddr,
    /// The number that [`run`] adds to the port of `base` to get this listener's port; not added if that port is 0. Unique among the
    /// listeners that [`run`] has opened.
    offset: u16,
    close: CancellationToken,
}

impl NodeListeners {
    /// Returns the address of a node's listener, or `None` if this process has none for the node.
    pub(crate) fn addr(&self, node: &str) -> Option<SocketAddr> {
        self.by_node.lock().get(node).map(|listener| listener.addr)
    }

    /// Returns whether this process opens a listener for every node.
    pub(crate) fn opens_all(&self) -> bool {
        self.by_node.lock().values().any(|listener| listener.offset != NO_OFFSET)
    }

    /// Registers a node's listener that was opened elsewhere in this process.
    pub(crate) fn register(&self, node: &str, addr: SocketAddr) {
        let listener = NodeListener { addr, offset: NO_OFFSET, close: CancellationToken::new() };
        self.by_node.lock().insert(node.to_owned(), listener);
    }
}

/// Opens and closes listeners until the balancer stops. New nodes, in order of their names, get the lowest port that no other node has,
/// starting with the port of `base` (`host:port`). If that port is 0, the OS chooses each port. `kill` aborts the open connections.
pub(crate) async fn run(front: Front, base: String, kill: CancellationToken) {
    let stop = &front.store.process().stop;
    let mut changes = front.store.balancer().subscribe();
    while !stop.is_cancelled() {
        let routes = front.store.routes();
        let mut names: Vec<&str> =
            routes.map().nodes.iter().filter(|node| node.stays()).map(|node| node.name.as_str()).collect();
        names.sort_unstable();
        front.node_listeners.by_node.lock().retain(|name, listener| {
            let is_listed = names.contains(&name.as_str());
            if !is_listed {
                listener.close.cancel();
            }
            is_listed
        });
        for name in names {
            if front.node_listeners.addr(name).is_none()
                && let Err(error) = open(&front, name, &base, &kill).await
            {
                tracing::warn!(%error, node = name, base, "cannot open the HTTP listener of a node");
            }
        }
        let waiting = tokio::time::timeout(CHECK_EVERY, changes.changed());
        // Checks the nodes again, whether the map has changed or not.
        let _ = stop.run_until_cancelled(waiting).await;
    }
}

async fn open(front: &Front, name: &str, base: &str, kill: &CancellationToken) -> io::Result<()> {
    let (host, port) = base.rsplit_once(':').ok_or_else(|| io::Error::other("it is not host:port"))?;
    let port: u16 = port.parse().map_err(io::Error::other)?;
    let offset = {
        let open = front.node_listeners.by_node.lock();
        (0..).find(|offset| !open.values().any(|listener| listener.offset == *offset)).unwrap_or(u16::MAX)
    };
    let port =
        if port == 0 { 0 } else { port.checked_add(offset).ok_or_else(|| io::Error::other("no port is left"))? };
    let listener = net::listen(&format!("{host}:{port}"), net::BACKLOG_MAX).await?;
    let addr = listener.local_addr()?;
    let process = front.store.process();
    let close = process.stop.child_token();
    let node_listener = NodeListener { addr, offset, close: close.clone() };
    front.node_listeners.by_node.lock().insert(name.to_owned(), node_listener);
    let endpoint = Endpoint::new(front.limits, front.response_budget.clone(), front.tls.clone());
    endpoint.open(front.at(name));
    process.tasks.spawn(boxed(serve(endpoint, process.tasks.clone(), listener, close, kill.clone())));
    tracing::info!(node = name, %addr, "HTTP listener of a node");
    Ok(())
}

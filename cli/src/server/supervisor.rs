//! A supervised node, embedded or as a child process, that is restarted on its data when it fails.

#![expect(clippy::disallowed_methods, reason = "waits before a node is started again, and reads the clock")]

use crate::args::{Spawn, Tuning};
use crate::server::child_process::{AdoptedProcess, Child};
use crate::server::config::node_tuning;
use crate::server::data_dir_lock::start_node;
use crate::server::security::Security;
use serde::{Deserialize, Serialize};
use shkv_node::{DataDirInfo, Node, NodeConfig};
use shkv_proto::NodeId;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Initial delay before a node is restarted; it doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Maximum delay before a node is restarted.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Uptime after which the restart delay is reset to [`PAUSE_MIN`].
const STABLE_AFTER: Duration = Duration::from_secs(20);

/// Configuration of a supervised node.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    pub name: String,
    pub data: PathBuf,
    pub spawn: Spawn,
    pub tuning: Tuning,
    /// Name of the node at the provisioner.
    pub instance: String,
    /// Addresses of the balancers at which the node registers.
    pub join: Vec<String>,
    /// Whether the node keeps running when this process ends.
    pub outlive: bool,
    /// Credentials of its cluster.
    pub security: Security,
}

/// Address and identity of a node that has started: the first line that `shkv node --output json` prints.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StartedNode {
    pub name: String,
    /// The node's id in hexadecimal, because it exceeds the integers that JavaScript represents exactly.
    pub id: String,
    pub addr: String,
    pub data: PathBuf,
    pub pid: u32,
    /// Address of the node's own HTTP listener, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
}

impl StartedNode {
    /// Returns the node's id.
    pub fn node(&self) -> Result<NodeId, String> {
        u64::from_str_radix(&self.id, 16).map(NodeId).map_err(|error| format!("node id {:?}: {error}", self.id))
    }
}

/// A running node.
pub enum RunningNode {
    Embedded(Box<Node>),
    Process(Box<Child>),
    Adopted(AdoptedProcess),
}

impl NodeSpec {
    /// Starts the node.
    pub async fn start(&self) -> Result<(RunningNode, StartedNode), String> {
        match self.spawn {
            Spawn::Embedded => {
                let config = NodeConfig {
                    join: self.join.clone(),
                    instance: self.instance.clone(),
                    tuning: node_tuning(&self.tuning),
                    keyring: self.security.keyring.clone(),
                    ..NodeConfig::new(&self.name, &self.data, "127.0.0.1:0")
                };
                let node = start_node(config).await.map_err(|error| error.to_string())?;
                let started = started_node(&node, &self.name, &self.data);
                Ok((RunningNode::Embedded(Box::new(node)), started))
            }
            Spawn::Process => {
                let (child, started) = Child::start(self).await?;
                Ok((RunningNode::Process(Box::new(child)), started))
            }
        }
    }

    /// Restarts the node whenever it fails, and sends its new address to `address_changes` each time, until `stop` is cancelled. Returns
    /// whether the last start succeeded.
    pub async fn supervise(
        self,
        running: RunningNode,
        address_changes: mpsc::Sender<StartedNode>,
        stop: CancellationToken,
    ) -> bool {
        let mut pause = PAUSE_MIN;
        let mut running = Some(running);
        let mut started_at = Instant::now();
        let mut last_error = String::new();
        loop {
            if let Some(mut node) = running.take() {
                let why = tokio::select! { // wait_until_ended() is cancel-safe: it only observes
                    why = node.wait_until_ended() => why,
                    () = stop.cancelled() => {
                        node.stop().await;
                        return true;
                    }
                };
                if let Ok(Some(DataDirInfo { retired: Some(reason), .. })) = DataDirInfo::read(&self.data) {
                    info!(node = self.name, reason, "the node is no longer in the cluster");
                    return true;
                }
                warn!(node = self.name, why, "the node has ended and is restarted");
                drop(node); // not stopped: a failed node has nothing to flush, and recovers from its log
                if started_at.elapsed() > STABLE_AFTER {
                    pause = PAUSE_MIN;
                }
            }
            tokio::select! { // both arms are cancel-safe
                () = tokio::time::sleep(pause) => {}
                () = stop.cancelled() => return last_error.is_empty(),
            }
            pause = (pause * 2).min(PAUSE_MAX);
            match self.start().await {
                Ok((restarted, started)) => {
                    info!(node = self.name, addr = started.addr, "the node is running again");
                    (running, started_at) = (Some(restarted), Instant::now());
                    last_error.clear();
                    let _ = address_changes.send(started).await; // the receiver is dropped during shutdown
                }
                Err(error) if error == last_error => {} // already logged
                Err(error) => {
                    warn!(node = self.name, error, "the node does not start");
                    last_error = error;
                }
            }
        }
    }
}

impl RunningNode {
    /// Waits until the node has failed or ended, and returns the reason. Cancel-safe.
    async fn wait_until_ended(&mut self) -> String {
        match self {
            Self::Embedded(node) => node.failed().await,
            Self::Process(child) => child.wait_until_ended().await,
            Self::Adopted(adopted) => adopted.wait_until_ended().await,
        }
    }

    /// Stops the node gracefully.
    pub async fn stop(self) {
        match self {
            Self::Embedded(node) => node.stop().await,
            Self::Process(child) => child.stop().await,
            Self::Adopted(adopted) => adopted.stop().await,
        }
    }

    /// Adopts the node that runs on a data directory after its parent process has ended.
    pub fn adopted(data: &Path) -> Result<Self, String> {
        AdoptedProcess::at(data).map(Self::Adopted)
    }
}

/// Returns the address and identity of a node in this process.
pub fn started_node(node: &Node, name: &str, data: &Path) -> StartedNode {
    StartedNode {
        name: name.to_owned(),
        id: node.id().to_string(),
        addr: node.addr().to_string(),
        data: data.to_owned(),
        pid: std::process::id(),
        http: None,
    }
}

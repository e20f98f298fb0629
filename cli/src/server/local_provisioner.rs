//! Provisioner that runs nodes on this machine, embedded in this process or as child processes.
//!
//! Each instance is a subdirectory of one data directory. A node that fails is restarted on its own data. Only if it cannot be
//! restarted does the controller replace it with another instance. A failed start deletes nothing, because the directory may contain
//! rows. When the controller removes an instance, its directory is deleted. If the node's last start failed, its data may still be needed,
//! and is moved to the directory [`DAMAGED`] instead.

#![expect(clippy::disallowed_methods, reason = "a task watches each node")]

use crate::args::{Spawn, Tuning};
use crate::server::data_dir_lock::io_error_text;
use crate::server::security::Security;
use crate::server::supervisor::{NodeSpec, RunningNode, StartedNode};
use parking_lot::Mutex;
use shkv_net::task::boxed;
use shkv_node::DataDirInfo;
use shkv_proto::ClusterId;
use shkv_server::provision::{Instance, InstanceSpec, ProvisionError, ProvisionFuture, Provisioner};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Maximum number of restarted nodes whose new addresses the balancer has not received yet.
const ADDRESS_CHANGES_MAX: usize = 64;

/// Subdirectory for the data of nodes that were replaced because they did not start.
const DAMAGED: &str = "damaged";

/// Provisioner of the nodes on this machine.
#[derive(Debug)]
pub struct LocalProvisioner {
    data: PathBuf,
    spawn: Spawn,
    tuning: Tuning,
    /// Whether nodes keep running when this process ends.
    outlive: bool,
    /// Credentials of the nodes' cluster.
    security: Security,
    nodes: Mutex<BTreeMap<String, SupervisedNode>>,
    /// A lock for each instance, so that it is started or removed by one task at a time.
    instance_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    address_changes: mpsc::Sender<StartedNode>,
}

/// A supervised node.
#[derive(Debug)]
struct SupervisedNode {
    stop: CancellationToken,
    /// Returns whether the last start of the node succeeded.
    task: JoinHandle<bool>,
}

/// A subdirectory of the data directory that contains the identity of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeDir {
    /// Name of the subdirectory.
    pub instance: String,
    /// Name of the node.
    pub name: String,
    /// Cluster of the node, if it has joined one.
    pub cluster: Option<ClusterId>,
    /// Why the node was removed from its cluster, if it was.
    pub retired: Option<String>,
    /// Whether a process uses the directory.
    pub running: bool,
    /// Whether the identity cannot be read. The other fields are then defaults.
    pub damaged: bool,
}

impl NodeDir {
    /// Returns whether the node is in a cluster, or may be because its identity cannot be read.
    pub fn may_hold_data(&self) -> bool {
        self.cluster.is_some() || self.damaged
    }
}

impl LocalProvisioner {
    /// Creates a provisioner without nodes. The receiver returns the new address of each node that was restarted.
    pub fn new(data: PathBuf, spawn: Spawn, tuning: Tuning, outlive: bool) -> (Self, mpsc::Receiver<StartedNode>) {
        let (address_changes, receiver) = mpsc::channel(ADDRESS_CHANGES_MAX);
        let (nodes, instance_locks, security) = Default::default();
        (Self { data, spawn, tuning, outlive, security, nodes, instance_locks, address_changes }, receiver)
    }

    /// Sets the credentials of a closed cluster.
    pub fn with_security(self, security: Security) -> Self {
        Self { security, ..self }
    }

    /// Starts a node and restarts it whenever it fails.
    pub async fn start_supervised(&self, instance: &str, name: &str, join: &[String]) -> Result<StartedNode, String> {
        let data = self.folder(instance)?;
        let instance_lock = self.instance_lock(instance);
        let _guard = instance_lock.lock().await;
        let member = NodeSpec {
            name: name.to_owned(),
            data: data.clone(),
            spawn: self.spawn,
            tuning: self.tuning.clone(),
            instance: instance.to_owned(),
            join: join.to_vec(),
            outlive: self.outlive,
            security: self.security.clone(),
        };
        let (running, started) = member.start().await.map_err(|error| format!("{name}: {error}"))?;
        self.supervise(member, running);
        Ok(started)
    }

    fn instance_lock(&self, instance: &str) -> Arc<tokio::sync::Mutex<()>> {
        self.instance_locks.lock().entry(instance.to_owned()).or_default().clone()
    }

    fn supervise(&self, member: NodeSpec, running: RunningNode) {
        let stop = CancellationToken::new();
        let instance = member.instance.clone();
        let task = tokio::spawn(boxed(member.supervise(running, self.address_changes.clone(), stop.clone())));
        self.nodes.lock().insert(instance, SupervisedNode { stop, task });
    }

    /// Supervises a node that has outlived the process that started it.
    pub fn adopt(&self, dir: &NodeDir, join: &[String]) -> Result<(), String> {
        let data = self.folder(&dir.instance)?;
        let member = NodeSpec {
            name: dir.name.clone(),
            data: data.clone(),
            spawn: self.spawn,
            tuning: self.tuning.clone(),
            instance: dir.instance.clone(),
            join: join.to_vec(),
            outlive: self.outlive,
            security: self.security.clone(),
        };
        self.supervise(member, RunningNode::adopted(&data)?);
        Ok(())
    }

    /// Stops all nodes concurrently. Nodes that are to outlive this process keep running.
    pub async fn stop(&self) {
        let nodes = std::mem::take(&mut *self.nodes.lock());
        if self.outlive {
            return nodes.values().for_each(|node| node.task.abort());
        }
        nodes.values().for_each(|node| node.stop.cancel());
        for nodes in nodes.into_values() {
            let _ = nodes.task.await; // a panic in the task was already reported
        }
    }

    fn folder(&self, instance: &str) -> Result<PathBuf, String> {
        if instance.is_empty() || instance.starts_with('.') || instance.contains(['/', '\0']) {
            return Err(format!("invalid instance {instance:?}: expected the name of a folder"));
        }
        Ok(self.data.join(instance))
    }

    async fn remove_instance(&self, cluster: ClusterId, instance: &str) -> Result<(), ProvisionError> {
        let data = self.folder(instance).map_err(ProvisionError)?;
        let instance_lock = self.instance_lock(instance);
        let _guard = instance_lock.lock().await;
        let node = self.nodes.lock().remove(instance);
        let mut last_start_succeeded = false;
        if let Some(node) = node {
            node.stop.cancel();
            last_start_succeeded = node.task.await.unwrap_or(false); // a panic in the task was already reported
        }
        let info = match DataDirInfo::read(&data) {
            Ok(Some(info)) => Some(info),
            Ok(None) => return Ok(()), // the directory does not belong to a node
            Err(_) => None,
        };
        if info.as_ref().is_some_and(|info| info.cluster.is_some_and(|owner| owner != cluster)) {
            return Ok(()); // the data belongs to another cluster, and must be kept
        }
        let running = info.as_ref().is_some_and(|info| info.running);
        if running {
            return Err(ProvisionError(format!("cannot remove {}: a process still uses it", data.display())));
        }
        let is_empty = info.is_some_and(|info| info.retired.is_some() || info.cluster.is_none());
        let removed = if last_start_succeeded || is_empty {
            std::fs::remove_dir_all(&data)
        } else {
            self.move_to_damaged(instance, &data)
        };
        removed.map_err(|error| ProvisionError(format!("cannot remove {}: {error}", data.display())))
    }

    /// Moves the data of a node that did not start to [`DAMAGED`], where no node is started from it.
    fn move_to_damaged(&self, instance: &str, data: &Path) -> std::io::Result<()> {
        let folder = self.data.join(DAMAGED);
        std::fs::create_dir_all(&folder)?;
        let numbered_paths = (2..u32::MAX).map(|number| folder.join(format!("{instance}-{number}")));
        let free_path = std::iter::once(folder.join(instance)).chain(numbered_paths).find(|path| !path.exists());
        let path = free_path.ok_or(ErrorKind::AlreadyExists)?;
        std::fs::rename(data, &path)?;
        tracing::warn!(
            instance,
            data = %path.display(),
            "the node did not start and was replaced; its old data was moved there: delete it when you do not need it"
        );
        Ok(())
    }
}

impl Provisioner for LocalProvisioner {
    fn kind(&self) -> &'static str {
        match self.spawn {
            Spawn::Embedded => "embedded",
            Spawn::Process => "process",
        }
    }

    fn list(&self, cluster: ClusterId) -> ProvisionFuture<'_, Vec<Instance>> {
        Box::pin(async move {
            let dirs = node_dirs(&self.data).map_err(ProvisionError)?;
            let nodes = self.nodes.lock();
            let instance = |dir: NodeDir| Instance {
                running: nodes.contains_key(&dir.instance),
                instance: dir.instance,
                name: dir.name,
            };
            // The directory of a removed node contains nothing that the cluster can use.
            let is_own = |dir: &NodeDir| dir.cluster.is_none_or(|owner| owner == cluster) && dir.retired.is_none();
            Ok(dirs.into_iter().filter(is_own).map(instance).collect())
        })
    }

    fn start<'a>(&'a self, spec: &'a InstanceSpec) -> ProvisionFuture<'a, ()> {
        Box::pin(async move {
            if self.nodes.lock().contains_key(&spec.instance) {
                return Ok(());
            }
            self.start_supervised(&spec.instance, &spec.name, &spec.join).await.map(drop).map_err(ProvisionError)
        })
    }

    fn remove<'a>(&'a self, cluster: ClusterId, instance: &'a str) -> ProvisionFuture<'a, ()> {
        Box::pin(self.remove_instance(cluster, instance))
    }
}

/// Returns the nodes whose data is in a directory, sorted by instance.
pub fn node_dirs(data: &Path) -> Result<Vec<NodeDir>, String> {
    let entries = match std::fs::read_dir(data) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(io_error_text("cannot read", data, &error)),
    };
    let mut dirs = Vec::new();
    for entry in entries.filter_map(Result::ok).filter(|entry| entry.path().is_dir()) {
        let Ok(instance) = entry.file_name().into_string() else { continue };
        match DataDirInfo::read(&entry.path()) {
            Ok(Some(DataDirInfo { name, cluster, retired, running, .. })) => {
                dirs.push(NodeDir { instance, name, cluster, retired, running, damaged: false });
            }
            Ok(None) => {}
            // The node cannot run; starting it returns the reason.
            Err(error) => {
                tracing::debug!(instance, %error, "a node's folder cannot be read");
                let name = instance.clone();
                dirs.push(NodeDir { instance, name, cluster: None, retired: None, running: false, damaged: true });
            }
        }
    }
    dirs.sort_by_key(|dir| natural_sort_key(&dir.instance));
    Ok(dirs)
}

/// Sort key that places `Server10` after `Server9`.
fn natural_sort_key(text: &str) -> (String, u64, String) {
    let head = text.trim_end_matches(|c: char| c.is_ascii_digit());
    (head.to_owned(), text[head.len()..].parse().unwrap_or(0), text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn data_of_failed_node_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let (local, _address_changes) =
            LocalProvisioner::new(data.to_owned(), Spawn::Embedded, Tuning::default(), false);
        for name in ["Server0", "Server1"] {
            local.start_supervised(name, name, &[]).await.unwrap();
        }
        local.stop().await;
        std::fs::write(data.join("Server0/identity"), "?").unwrap();
        local.start_supervised("Server0", "Server0", &[]).await.unwrap_err();
        assert!(data.join("Server0/log").exists(), "a start that fails removes nothing");
        for name in ["Server0", "Server1"] {
            local.remove_instance(ClusterId(1), name).await.unwrap();
        }
        assert!(data.join(DAMAGED).join("Server0/log").exists());
        assert!(!data.join("Server1").exists() && !data.join(DAMAGED).join("Server1").exists(), "no rows to keep");
        assert_eq!(node_dirs(data).unwrap(), []);
    }
}

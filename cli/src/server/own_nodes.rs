//! Nodes that a balancer starts: existing ones on their data, or the first nodes of a new cluster.

#![expect(clippy::disallowed_methods, reason = "a task retries each failed start after a pause")]

use crate::args;
use crate::args::{Provision, Spawn};
use crate::server::data_dir_lock::io_error_text;
use crate::server::local_provisioner::{LocalProvisioner, NodeDir, node_dirs};
use crate::server::security::Security;
use crate::terminal::outcome::CliError;
use shkv_net::task::boxed;
use shkv_proto::ClusterId;
#[cfg(feature = "docker")]
use shkv_server::provision::docker::{DockerConfig, DockerProvisioner};
use shkv_server::provision::{InstanceSpec, NoProvisioner, Provisioner};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Initial delay before a failed start is retried; it doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Maximum delay before a failed start is retried.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The provisioner of the nodes that a balancer starts, as chosen on the command line.
pub enum OwnNodes {
    None(Arc<NoProvisioner>),
    Process(Arc<LocalProvisioner>, PathBuf),
    #[cfg(feature = "docker")]
    Docker(Arc<DockerProvisioner>),
}

impl OwnNodes {
    pub async fn of(args: &args::Balancer, security: &Security) -> Result<Self, CliError> {
        match (args.spawn, &args.data) {
            (Provision::Process, Some(data)) => {
                let data = std::path::absolute(data).map_err(|error| CliError::Failed(error.to_string()))?;
                let created = std::fs::create_dir_all(&data);
                created.map_err(|error| CliError::Failed(io_error_text("cannot create", &data, &error)))?;
                let (local, _address_changes) =
                    LocalProvisioner::new(data.clone(), Spawn::Process, args.tuning.clone(), true);
                Ok(Self::Process(Arc::new(local.with_security(security.clone())), data))
            }
            #[cfg(not(feature = "docker"))]
            (Provision::Docker, _) => {
                Err(CliError::Usage("this program was built without Docker: build it with the feature `docker`".into()))
            }
            #[cfg(feature = "docker")]
            (Provision::Docker, _) => {
                let config = docker_config(&args.docker, &args.tuning, security)?;
                let docker = DockerProvisioner::connect(config).await;
                Ok(Self::Docker(Arc::new(docker.map_err(|error| CliError::Failed(error.to_string()))?)))
            }
            (Provision::None | Provision::Process, _) => Ok(Self::None(Arc::new(NoProvisioner))),
        }
    }

    pub fn provisioner(&self) -> Arc<dyn Provisioner> {
        match self {
            Self::None(none) => none.clone(),
            Self::Process(local, _) => local.clone(),
            #[cfg(feature = "docker")]
            Self::Docker(docker) => docker.clone(),
        }
    }

    /// Returns the cluster of the existing nodes, a new id if there are no nodes yet, or `None` without a provisioner.
    pub async fn cluster(&self) -> Result<Option<ClusterId>, CliError> {
        let cluster = match self {
            Self::None(_) => return Ok(None),
            Self::Process(_, data) => node_dirs(data).map(|nodes| nodes.iter().find_map(|node| node.cluster)),
            #[cfg(feature = "docker")]
            Self::Docker(docker) => docker.cluster().await.map_err(|error| error.to_string()),
        };
        Ok(Some(cluster.map_err(CliError::Failed)?.unwrap_or_else(|| ClusterId(rand::random()))))
    }

    /// Starts existing nodes that do not run. For a new cluster, also creates nodes until there are `count`. If a node of an existing
    /// cluster does not start, the others continue without it, and its start is retried in the background.
    ///
    /// # Errors
    /// No node started, or not all nodes of a new cluster did.
    pub async fn start(&self, cluster: ClusterId, join: &[String], count: u32) -> Result<(), CliError> {
        let provisioner = self.provisioner();
        let mut is_new = false;
        if let Self::Process(local, data) = self {
            let nodes = node_dirs(data).map_err(CliError::Failed)?;
            is_new = !nodes.iter().any(NodeDir::may_hold_data);
            for node in nodes.iter().filter(|node| node.running) {
                // Adoption fails if the node is shutting down, or was not started by a balancer. The start below then waits for its process
                // to end.
                if let Err(reason) = local.adopt(node, join) {
                    tracing::info!(instance = node.instance, reason, "a running node is not adopted");
                }
            }
        }
        let instances = provisioner.list(cluster).await.map_err(|error| CliError::Failed(error.to_string()))?;
        let spec = |instance: String, name: String| InstanceSpec { cluster, instance, name, join: join.to_vec() };
        let mut specs: Vec<InstanceSpec> = Vec::new();
        is_new |= instances.is_empty();
        if is_new {
            // An interrupted first start may have created only some of the nodes.
            let names = (0..count).map(|number| format!("Server{number}"));
            let names = names.filter(|name| instances.iter().all(|instance| instance.instance != *name));
            specs.extend(
                names.take((count as usize).saturating_sub(instances.len())).map(|name| spec(name.clone(), name)),
            );
        }
        let total = specs.len() + instances.len();
        specs.extend(
            instances
                .into_iter()
                .filter(|instance| !instance.running)
                .map(|instance| spec(instance.instance, instance.name)),
        );
        let mut starting = JoinSet::new();
        for spec in specs {
            let provisioner = provisioner.clone();
            starting.spawn(boxed(async move { (provisioner.start(&spec).await, spec) }));
        }
        let failed = starting.join_all().await.into_iter().filter_map(|(started, spec)| Some((started.err()?, spec)));
        let failed: Vec<_> = failed.map(|(error, spec)| (spec, error.to_string())).collect();
        if let Some((_, reason)) = failed.first()
            && (is_new || failed.len() == total)
        {
            return Err(CliError::Failed(reason.clone()));
        }
        failed.into_iter().for_each(|(spec, reason)| retry_start(provisioner.clone(), spec, reason));
        Ok(())
    }
}

/// Spawns a task that retries a node's start, which failed with `reason` and may succeed later. The task ends when the node runs, or when
/// the cluster has replaced it.
pub fn retry_start(provisioner: Arc<dyn Provisioner>, spec: InstanceSpec, mut reason: String) {
    let name = spec.name.clone();
    tracing::warn!(
        node = name,
        reason,
        "the node does not start; the others continue without it, and it is replaced if it stays down"
    );
    tokio::spawn(boxed(async move {
        let mut pause = PAUSE_MIN;
        loop {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
            match provisioner.list(spec.cluster).await {
                Ok(instances)
                    if instances.iter().all(|instance| instance.instance != spec.instance || instance.running) =>
                {
                    return;
                }
                Ok(_) => {}
                Err(_) => continue, // retried after the next delay
            }
            match provisioner.start(&spec).await {
                Ok(()) => return tracing::info!(node = name, "the node is running"),
                Err(error) if error.to_string() == reason => {}
                Err(error) => {
                    reason = error.to_string();
                    tracing::warn!(node = name, reason, "the node does not start");
                }
            }
        }
    }));
}

#[cfg(feature = "docker")]
fn docker_config(args: &args::Docker, tuning: &args::Tuning, security: &Security) -> Result<DockerConfig, CliError> {
    let publish = match args.docker_publish.as_deref().and_then(|addr| addr.rsplit_once(':')) {
        Some((host, port)) => {
            let port = port.parse().map_err(|_| {
                CliError::Usage(format!("invalid port {port:?} in --docker-publish: expected 0 to 65535"))
            })?;
            Some((host.to_owned(), port))
        }
        None => None,
    };
    Ok(DockerConfig {
        socket: args.docker_socket.clone(),
        group: args.docker_group.clone(),
        image: args.docker_image.clone(),
        network: args.docker_network.clone(),
        memory_bytes: args.docker_memory,
        cpu_millis: args.docker_cpus,
        publish,
        node_args: tuning.arguments(),
        secrets: security.secrets.clone(),
    })
}

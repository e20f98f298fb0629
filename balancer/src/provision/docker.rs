//! Runs nodes as containers of the local Docker engine. This is the only file that uses bollard.
//!
//! Each instance has a container and a volume with the same name. The volume is the persistent part: it has the rows, and its labels
//! identify the instance. A container only defines how the node is started. It is created again if it does not start or is missing, for
//! example because a user has pruned it. Only [`Provisioner::remove`] deletes a volume: a failed start does not prove that the volume is
//! empty.
//!
//! All requests are limited to objects with the label of the group, so other containers and other clusters on the same engine are not
//! affected. This provisioner must be enabled explicitly, because access to the engine is equivalent to root on its machine.

#![expect(clippy::disallowed_types, reason = "bollard's own types are hash maps; nothing here depends on their order")]

use super::{Instance, InstanceSpec, ProvisionError, ProvisionFuture, Provisioner};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{
    ContainerCreateBody, ContainerSummary, ContainerSummaryStateEnum, EndpointSettings, HostConfig, Mount, MountType,
    NetworkingConfig, PortBinding, RestartPolicy, RestartPolicyNameEnum, Volume, VolumeCreateRequest,
};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, InspectImageOptions, InspectNetworkOptions, ListContainersOptionsBuilder,
    ListVolumesOptionsBuilder, RemoveContainerOptionsBuilder, RemoveVolumeOptionsBuilder, StopContainerOptionsBuilder,
};
use shkv_net::access::Secrets;
use shkv_proto::ClusterId;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;

/// Label of all containers and volumes of this provisioner: the group that they belong to.
const GROUP: &str = "shkv.group";
/// Label: id of the cluster.
const CLUSTER: &str = "shkv.cluster";
/// Label: name of the instance.
const INSTANCE: &str = "shkv.instance";
/// Label: name of the node.
const NAME: &str = "shkv.name";
/// Label: port of the host that is forwarded to the node.
const PORT: &str = "shkv.port";
/// Port of a node inside its container.
const NODE_PORT: u16 = 7401;
/// Data directory inside a container. The image makes it writable for the user that the node runs as.
const DATA: &str = "/data";
/// Timeout of a request to the engine, in seconds.
const ANSWER_TIME_MAX_S: u64 = 60;
/// Seconds that a node has to transfer its leaderships before the engine kills it.
const STOP_TIME_MAX_S: i32 = 15;
/// Number of ports of the host that are searched for a free one.
const PORTS_MAX: u16 = 1_000;

/// Configuration of the containers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DockerConfig {
    /// Path of the engine's socket.
    pub socket: String,
    /// Common name prefix and label of all containers of this deployment. Each deployment on an engine needs its own.
    pub group: String,
    /// The image, which must exist on the engine.
    pub image: String,
    /// The network, which must exist.
    pub network: String,
    /// Memory limit of a container, in bytes.
    pub memory_bytes: Option<u64>,
    /// CPU limit of a container, in thousandths of a core.
    pub cpu_millis: Option<u32>,
    /// Address of the host, and the first port, on which the nodes are published for clients outside of the network.
    pub publish: Option<(String, u16)>,
    /// Additional arguments of `shkv node`.
    pub node_args: Vec<String>,
    /// Secrets of the cluster, which nodes receive in their environment; `None` if it is open.
    pub secrets: Option<Secrets>,
}

/// Runs nodes as containers.
#[derive(Debug)]
pub struct DockerProvisioner {
    docker: Docker,
    config: DockerConfig,
}

/// An instance as described by the labels of its volume, or of its container if it has no volume.
#[derive(Debug)]
struct DockerInstance {
    cluster: Option<ClusterId>,
    name: String,
    has_volume: bool,
    running: bool,
}

impl DockerProvisioner {
    /// Connects to the engine and checks that the image and the network exist.
    ///
    /// # Errors
    /// The engine does not answer, or the image or the network is missing. The message includes a remedy.
    pub async fn connect(config: DockerConfig) -> Result<Self, ProvisionError> {
        let unreachable = |error: Error| {
            ProvisionError(format!(
                "the Docker engine does not answer at {}: {error}; start it, or give this process its socket (--docker-socket)",
                config.socket
            ))
        };
        let docker = Docker::connect_with_unix(&config.socket, ANSWER_TIME_MAX_S, bollard::API_DEFAULT_VERSION)
            .map_err(unreachable)?;
        let docker = docker.negotiate_version().await.map_err(unreachable)?;
        let created = Self { docker, config };
        created.check().await?;
        Ok(created)
    }

    /// Returns the cluster of the existing volumes and containers, if any.
    ///
    /// # Errors
    /// An error of the engine, or volumes of two clusters in the group.
    pub async fn cluster(&self) -> Result<Option<ClusterId>, ProvisionError> {
        let mut first: Option<(String, ClusterId)> = None;
        for (instance, found) in self.instances().await? {
            let Some(cluster) = found.cluster else { continue };
            let (first_instance, first_cluster) = first.get_or_insert_with(|| (instance.clone(), cluster));
            if *first_cluster != cluster {
                let (one, two) = (self.container_name(first_instance), self.container_name(&instance));
                return Err(ProvisionError(format!(
                    "group {} has volumes of two clusters: {one} of {first_cluster}, {two} of {cluster}; \
                     give each cluster its own --docker-group, or remove the volumes that are not needed (`docker volume rm`)",
                    self.config.group
                )));
            }
        }
        Ok(first.map(|(_, cluster)| cluster))
    }

    async fn check(&self) -> Result<(), ProvisionError> {
        let DockerConfig { image, network, .. } = &self.config;
        match self.docker.inspect_image(image, None::<InspectImageOptions>).await {
            Ok(_) => {}
            Err(error) if is_missing(&error) => {
                return Err(ProvisionError(format!(
                    "the engine has no image {image}; build it with docker/build, or name another by --docker-image"
                )));
            }
            Err(error) => return Err(engine_error(&format!("looking for image {image}"), &error)),
        }
        match self.docker.inspect_network(network, None::<InspectNetworkOptions>).await {
            Ok(_) => Ok(()),
            Err(error) if is_missing(&error) => Err(ProvisionError(format!(
                "the engine has no network {network}; make it with `docker network create {network}`, or name another by --docker-network"
            ))),
            Err(error) => Err(engine_error(&format!("looking for network {network}"), &error)),
        }
    }

    async fn containers(&self) -> Result<Vec<ContainerSummary>, ProvisionError> {
        let options = ListContainersOptionsBuilder::default().all(true).filters(&self.own_label()).build();
        self.docker.list_containers(Some(options)).await.map_err(|error| engine_error("listing the containers", &error))
    }

    async fn volumes(&self) -> Result<Vec<Volume>, ProvisionError> {
        let options = ListVolumesOptionsBuilder::default().filters(&self.own_label()).build();
        let listed = self.docker.list_volumes(Some(options)).await;
        Ok(listed.map_err(|error| engine_error("listing the volumes", &error))?.volumes.unwrap_or_default())
    }

    fn own_label(&self) -> HashMap<String, Vec<String>> {
        HashMap::from([("label".to_owned(), vec![format!("{GROUP}={}", self.config.group)])])
    }

    /// Returns all instances that have a volume or a container.
    async fn instances(&self) -> Result<BTreeMap<String, DockerInstance>, ProvisionError> {
        let containers = self.containers().await?;
        let of_containers = containers.iter().map(|container| (false, container.labels.clone().unwrap_or_default()));
        // A volume's labels override its container's: a container that was created with an old volume may name another cluster.
        let of_volumes = self.volumes().await?.into_iter().map(|volume| (true, volume.labels));
        let mut found = BTreeMap::new();
        for (has_volume, labels) in of_containers.chain(of_volumes) {
            let (Some(instance), Some(name)) = (labels.get(INSTANCE), labels.get(NAME)) else { continue };
            let cluster = labels.get(CLUSTER).and_then(|text| u128::from_str_radix(text, 16).ok()).map(ClusterId);
            let runs =
                |existing: &ContainerSummary| label(existing, INSTANCE) == Some(instance) && is_running(existing);
            let running = containers.iter().any(runs);
            found.insert(instance.clone(), DockerInstance { cluster, name: name.clone(), has_volume, running });
        }
        Ok(found)
    }

    async fn container_of(&self, instance: &str) -> Result<Option<ContainerSummary>, ProvisionError> {
        Ok(self.containers().await?.into_iter().find(|container| label(container, INSTANCE) == Some(instance)))
    }

    /// Returns the name of an instance's container and volume, which is also the container's host name in the network.
    fn container_name(&self, instance: &str) -> String {
        let sanitize = |c: char| if c.is_ascii_alphanumeric() || "_.-".contains(c) { c } else { '-' };
        format!("{}-{instance}", self.config.group).chars().map(sanitize).collect()
    }

    async fn start_instance(&self, spec: &InstanceSpec) -> Result<(), ProvisionError> {
        let name = self.container_name(&spec.instance);
        let failed = |error| engine_error(&format!("starting container {name}"), &error);
        let mut ports_in_use = BTreeSet::new();
        let existing = self.container_of(&spec.instance).await?;
        if let Some(existing) = &existing {
            if is_running(existing) {
                return Ok(());
            }
            match self.docker.start_container(&name, None).await {
                Ok(_) => return Ok(()),
                // The port and the network of a container cannot be changed, so the node gets a new container with the same volume.
                Err(error) if is_port_taken(&error) => ports_in_use.extend(port_of(existing)),
                Err(error) => {
                    tracing::warn!(container = name, %error, "a container does not start, and is created again with its volume");
                }
            }
        }
        self.check().await?;
        self.claim_volume(spec, &name).await?;
        // A container with this name that belongs to another group must not be removed.
        let mut is_ours = existing.is_some();
        loop {
            if is_ours {
                self.remove_container(&name).await?;
            }
            let port = self.free_port(&ports_in_use).await?;
            let options = CreateContainerOptionsBuilder::default().name(&name).build();
            let created = self.docker.create_container(Some(options), self.body(spec, &name, port)).await;
            created.map_err(|error| engine_error(&format!("making container {name}"), &error))?;
            is_ours = true;
            match (self.docker.start_container(&name, None).await, port) {
                (Ok(_), _) => return Ok(()),
                (Err(error), Some(port)) if is_port_taken(&error) => ports_in_use.insert(port),
                (Err(error), _) => {
                    self.remove_container(&name).await?;
                    return Err(failed(error));
                }
            };
        }
    }

    /// Creates the volume of an instance, or checks that an existing one belongs to it.
    async fn claim_volume(&self, spec: &InstanceSpec, name: &str) -> Result<(), ProvisionError> {
        let volume = VolumeCreateRequest {
            name: Some(name.to_owned()),
            labels: Some(self.labels(spec)),
            ..VolumeCreateRequest::default()
        };
        let volume = self.docker.create_volume(volume).await;
        let volume = volume.map_err(|error| engine_error(&format!("making volume {name}"), &error))?;
        // The engine returns an existing volume unchanged. A volume without labels is accepted: it was created manually, perhaps from a
        // copy.
        let differs = |key, expected: &str| volume.labels.get(key).is_some_and(|label| label != expected);
        if differs(CLUSTER, &spec.cluster.to_string()) || differs(INSTANCE, &spec.instance) {
            return Err(ProvisionError(format!(
                "volume {name} has the data of node {} of cluster {}, not of {} of cluster {}; use another --docker-group, \
                 or remove the volume if it is not needed (`docker volume rm {name}`)",
                volume.labels.get(INSTANCE).map_or("?", String::as_str),
                volume.labels.get(CLUSTER).map_or("?", String::as_str),
                spec.instance,
                spec.cluster
            )));
        }
        Ok(())
    }

    fn labels(&self, spec: &InstanceSpec) -> HashMap<String, String> {
        HashMap::from([
            (GROUP.to_owned(), self.config.group.clone()),
            (CLUSTER.to_owned(), spec.cluster.to_string()),
            (INSTANCE.to_owned(), spec.instance.clone()),
            (NAME.to_owned(), spec.name.clone()),
        ])
    }

    fn body(&self, spec: &InstanceSpec, name: &str, port: Option<u16>) -> ContainerCreateBody {
        let DockerConfig { image, network, memory_bytes, cpu_millis, publish, node_args, secrets, .. } = &self.config;
        let mut labels = self.labels(spec);
        let mut command: Vec<String> = ["node", "--data", DATA].map(String::from).to_vec();
        command.extend(["--listen".into(), format!("0.0.0.0:{NODE_PORT}")]);
        command.extend(["--advertise".into(), format!("{name}:{NODE_PORT}")]);
        command.extend(["--name".into(), spec.name.clone(), "--instance".into(), spec.instance.clone()]);
        command.extend(["--join".into(), spec.join.join(",")]);
        let container_port = format!("{NODE_PORT}/tcp");
        let mut port_bindings = None;
        if let (Some((host, _)), Some(port)) = (publish, port) {
            labels.insert(PORT.to_owned(), port.to_string());
            command.extend(["--advertise-outside".into(), format!("{host}:{port}")]);
            let binding = PortBinding { host_ip: Some(host.clone()), host_port: Some(port.to_string()) };
            port_bindings = Some(HashMap::from([(container_port.clone(), Some(vec![binding]))]));
        }
        command.extend(node_args.iter().cloned());
        let volume = Mount {
            target: Some(DATA.into()),
            source: Some(name.to_owned()),
            typ: Some(MountType::VOLUME),
            ..Mount::default()
        };
        // Applies after a restart of the engine, too. The controller replaces nodes that do not start again.
        let restart = RestartPolicy { name: Some(RestartPolicyNameEnum::UNLESS_STOPPED), maximum_retry_count: None };
        let endpoint = EndpointSettings { aliases: Some(vec![spec.name.clone()]), ..EndpointSettings::default() };
        ContainerCreateBody {
            image: Some(image.clone()),
            cmd: Some(command),
            env: Some(vec![match secrets {
                Some(secrets) => format!("SHKV_SECRET={}", secrets.to_text()),
                None => "SHKV_OPEN=true".into(),
            }]),
            labels: Some(labels),
            exposed_ports: Some(vec![container_port]),
            stop_timeout: Some(i64::from(STOP_TIME_MAX_S)),
            host_config: Some(HostConfig {
                mounts: Some(vec![volume]),
                restart_policy: Some(restart),
                memory: memory_bytes.map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX)),
                nano_cpus: cpu_millis.map(|millis| i64::from(millis) * 1_000_000),
                port_bindings,
                network_mode: Some(network.clone()),
                ..HostConfig::default()
            }),
            networking_config: Some(NetworkingConfig {
                endpoints_config: Some(HashMap::from([(network.clone(), endpoint)])),
            }),
            ..ContainerCreateBody::default()
        }
    }

    /// Returns the lowest port that no container of the group uses and that is not in `ports_in_use`, the ports in use by other programs.
    async fn free_port(&self, ports_in_use: &BTreeSet<u16>) -> Result<Option<u16>, ProvisionError> {
        let Some((_, first)) = self.config.publish else { return Ok(None) };
        let containers = self.containers().await?;
        let taken: Vec<u16> = containers.iter().filter_map(port_of).collect();
        let last = first.saturating_add(PORTS_MAX);
        match (first..=last).find(|port| !taken.contains(port) && !ports_in_use.contains(port)) {
            Some(port) => Ok(Some(port)),
            None => Err(ProvisionError(format!("no port from {first} to {last} is free to publish a node on"))),
        }
    }

    async fn remove_instance(&self, cluster: ClusterId, instance: &str) -> Result<(), ProvisionError> {
        let found = self.instances().await?.remove(instance);
        let Some(found) = found.filter(|found| found.cluster == Some(cluster)) else { return Ok(()) };
        let name = self.container_name(instance);
        if found.running {
            let options = StopContainerOptionsBuilder::default().t(STOP_TIME_MAX_S).build();
            match self.docker.stop_container(&name, Some(options)).await {
                Ok(_) => {}
                Err(error) if is_missing(&error) => {}
                Err(error) => return Err(engine_error(&format!("stopping container {name}"), &error)),
            }
        }
        self.remove_container(&name).await?;
        if found.has_volume { self.remove_volume(&name).await } else { Ok(()) }
    }

    async fn remove_container(&self, name: &str) -> Result<(), ProvisionError> {
        let options = RemoveContainerOptionsBuilder::default().force(true).build();
        match self.docker.remove_container(name, Some(options)).await {
            Ok(()) => Ok(()),
            Err(error) if is_missing(&error) => Ok(()),
            Err(error) => Err(engine_error(&format!("removing container {name}"), &error)),
        }
    }

    async fn remove_volume(&self, name: &str) -> Result<(), ProvisionError> {
        let options = RemoveVolumeOptionsBuilder::default().build();
        match self.docker.remove_volume(name, Some(options)).await {
            Ok(()) => Ok(()),
            Err(error) if is_missing(&error) => Ok(()),
            Err(error) => Err(engine_error(&format!("removing volume {name}"), &error)),
        }
    }
}

impl Provisioner for DockerProvisioner {
    fn kind(&self) -> &'static str {
        "docker"
    }

    fn list(&self, cluster: ClusterId) -> ProvisionFuture<'_, Vec<Instance>> {
        Box::pin(async move {
            let own_instances = self.instances().await?.into_iter().filter(|(_, found)| found.cluster == Some(cluster));
            Ok(own_instances
                .map(|(instance, DockerInstance { name, running, .. })| Instance { instance, name, running })
                .collect())
        })
    }

    fn start<'a>(&'a self, spec: &'a InstanceSpec) -> ProvisionFuture<'a, ()> {
        Box::pin(self.start_instance(spec))
    }

    fn remove<'a>(&'a self, cluster: ClusterId, instance: &'a str) -> ProvisionFuture<'a, ()> {
        Box::pin(self.remove_instance(cluster, instance))
    }
}

fn label<'a>(container: &'a ContainerSummary, name: &str) -> Option<&'a str> {
    container.labels.as_ref()?.get(name).map(String::as_str)
}

/// Returns the port of the host that is forwarded to a container.
fn port_of(container: &ContainerSummary) -> Option<u16> {
    label(container, PORT)?.parse().ok()
}

fn is_running(container: &ContainerSummary) -> bool {
    matches!(
        container.state,
        Some(
            ContainerSummaryStateEnum::RUNNING
                | ContainerSummaryStateEnum::RESTARTING
                | ContainerSummaryStateEnum::PAUSED
        )
    )
}

fn is_missing(error: &Error) -> bool {
    matches!(error, Error::DockerResponseServerError { status_code: 404, .. })
}

/// Returns whether a container was not started because its host port is in use by another container or program.
fn is_port_taken(error: &Error) -> bool {
    let says = |text| matches!(error, Error::DockerResponseServerError { message, .. } if message.contains(text));
    says("port is already allocated") || says("address already in use")
}

fn engine_error(action: &str, error: &impl Display) -> ProvisionError {
    ProvisionError(format!("Docker: {action}: {error}"))
}

//! Decides whether a member creates a cluster together with all other listed members (`--bootstrap-all`).
//!
//! Each listed balancer names its node, and that node reports what is on its disk. A cluster is created only if none of
//! them is in one. All of these nodes are in the first map, so no shard ever has fewer voters than they allow.
//!
//! The id of the cluster is a hash of its initial nodes. It shows that an interrupted creation was started on exactly
//! these disks, so that its idempotent steps can be repeated. After any disk was replaced, the hash differs.

#![expect(clippy::disallowed_methods, reason = "reads the clock, starts tasks and waits")]

use crate::bootstrap::{CreationPlan, FIND_REST_TIME_MAX, REGISTRATIONS_MAX};
use crate::control::admin;
use crate::member_discovery::{LOG_EVERY, MemberConfig, REGISTRATION_WAIT};
use crate::{Bootstrap, OwnNode, StartError, layout, node_probe, pre_bootstrap};
use shkv_net::access::Keyring;
use shkv_net::addr;
use shkv_net::link::{CallError, Link};
use shkv_net::platform::net::TcpListener;
use shkv_net::session::{self, ConnectOptions};
use shkv_net::task::boxed;
use shkv_proto::hashing::key_hash;
use shkv_proto::limits::MAP_NODES_MAX;
use shkv_proto::map::NodeInfo;
use shkv_proto::message::{AWAITS_RESTORE_TAIL, MapDone, ReplicaStatus, Role};
use shkv_proto::names::check_name;
use shkv_proto::{ClusterId, Epoch, Frame, Header, Kind, NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Pause between two probes of an address.
const PROBE_PAUSE: Duration = Duration::from_millis(200);

/// Waits until this member must create a cluster, and returns its id and plan. Returns `None` as soon as a cluster
/// exists, which the member must join instead.
///
/// # Errors
/// [`StartError::Layout`] if the layout is invalid.
pub(crate) async fn wait_for_all(
    own: &OwnNode,
    config: &MemberConfig,
    layout: Bootstrap,
    listener: &TcpListener,
    keyring: Option<&Arc<Keyring>>,
) -> Result<Option<(ClusterId, CreationPlan)>, StartError> {
    layout::check(layout, config.members.len()).map_err(StartError::Layout)?;
    let (sender, mut answers) = mpsc::channel(REGISTRATIONS_MAX);
    let prober = Prober {
        own: own.clone(),
        own_balancer: config.addr.clone(),
        keyring: keyring.cloned(),
        awaits_restore: config.awaits_restore,
    };
    let mut probes = JoinSet::new();
    for source in config.members.iter().cloned().map(Source::Listed).chain([Source::Own]) {
        probes.spawn(boxed(prober.clone().run(source, sender.clone())));
    }
    let (registration_sender, mut registrations) = mpsc::channel(REGISTRATIONS_MAX);
    let offer = pre_bootstrap::Offer::of(own, config.awaits_restore);
    let obstacle = watch::Sender::default();
    let accepting =
        pre_bootstrap::accept_registrations(listener, Some(offer), keyring, registration_sender, obstacle.subscribe());
    tokio::pin!(accepting);
    let mut registered = BTreeSet::from([own.advertised_addr.clone()]);
    let mut reports = Reports::new();
    let mut complete_since = None;
    let mut next_log_at = Instant::now() + LOG_EVERY;
    loop {
        tokio::select! { // cancel-safe: `accepting` is pinned and resumes; the other arms lose nothing
            biased;
            () = &mut accepting => {}
            Some(addr) = registrations.recv() => {
                if registered.len() < MAP_NODES_MAX && registered.insert(addr.clone()) {
                    probes.spawn(boxed(prober.clone().run(Source::Registered(addr), sender.clone())));
                }
            }
            Some((source, answer)) = answers.recv() => {
                let report = match answer {
                    Ok(Answer::ClusterExists) => return Ok(None),
                    Ok(Answer::Node(node)) => Ok(node),
                    Err(error) => Err(error),
                };
                reports.insert(source, report);
            }
        }
        let now = Instant::now();
        match decide(config, &reports, layout) {
            // Members that were added later are not listed. They get the time to register.
            Ok(_) if now < *complete_since.get_or_insert(now) + REGISTRATION_WAIT => {}
            Ok(creation) => return Ok(Some(creation)),
            Err(reason) => {
                complete_since = None;
                if now >= next_log_at {
                    next_log_at = now + LOG_EVERY;
                    tracing::warn!("this member is in no cluster yet, and waits: {reason}");
                }
                obstacle.send_replace(reason);
            }
        }
    }
}

/// A process that is probed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Source {
    /// The node of this process.
    Own,
    /// The member at a configured address.
    Listed(String),
    /// The node that has registered with this address.
    Registered(String),
}

/// The result of a probe.
enum Answer {
    ClusterExists,
    Node(EmptyNode),
}

/// A node that has neither a map nor rows.
#[derive(Clone, Debug)]
struct EmptyNode {
    info: NodeInfo,
    /// Set by a creation that is not complete, and in a member that has no replicas.
    cluster: Option<ClusterId>,
}

/// The latest answer of each source, or why it has none.
type Reports = BTreeMap<Source, Result<EmptyNode, String>>;

/// Returns the cluster that this member must create, or why it must wait.
fn decide(config: &MemberConfig, reports: &Reports, layout: Bootstrap) -> Result<(ClusterId, CreationPlan), String> {
    let Some(Ok(own)) = reports.get(&Source::Own) else { return Err("its own node does not answer".into()) };
    let listed = listed_nodes(config, reports)?;
    let mut nodes: Vec<NodeInfo> = listed.values().map(|(_, node)| node.clone()).collect();
    let creator = if let Some((own_addr, _)) = listed.get(&own.info.id) {
        config.members.first().filter(|first| first != own_addr)
    } else {
        // Either each member lists only the others, or this one is an addition to their common list, whose first
        // member creates the cluster. Their nodes register here only in the first case.
        if !nodes.iter().all(|node| reports.contains_key(&Source::Registered(node.addr.clone()))) {
            return Err("the members in --join have no cluster yet, and not all of them list this member".into());
        }
        nodes.push(own.info.clone());
        nodes.sort_by_key(|node| node.id);
        nodes.iter().map(|node| &node.addr).min().filter(|lowest| **lowest != own.info.addr)
    };
    check_nodes(&nodes)?;
    let id = cluster_id(&nodes, layout);
    if let Some(node) = reports.values().flatten().find(|node| node.cluster.is_some_and(|other| other != id)) {
        return Err(format!(
            "{} belongs to a cluster, but no member with its data answers; start those members. If that cluster has \
             never served, empty the data directories of all members",
            node.info.name
        ));
    }
    match creator {
        Some(other) => Err(format!("no member has a cluster; {other} creates one if it has --bootstrap-all")),
        None => Ok((id, CreationPlan { nodes, layout })),
    }
}

/// Returns the configured address and the node of every listed member, or which of them are missing.
fn listed_nodes<'a>(
    config: &'a MemberConfig,
    reports: &Reports,
) -> Result<BTreeMap<NodeId, (&'a String, NodeInfo)>, String> {
    let mut nodes = BTreeMap::new();
    let mut missing = Vec::new();
    for addr in &config.members {
        match reports.get(&Source::Listed(addr.clone())) {
            None => missing.push(format!("{addr} (no answer)")),
            Some(Err(error)) => missing.push(format!("{addr} ({error})")),
            Some(Ok(node)) => {
                // A name that resolves to the wrong machine must not answer for the member with the data.
                let earlier = nodes.insert(node.info.id, (addr, node.info.clone()));
                if let Some((other, _)) = earlier.filter(|(other, _)| *other != addr) {
                    missing.push(format!("{addr} (the same member answers at {other})"));
                }
            }
        }
    }
    if !missing.is_empty() {
        return Err(format!("a new cluster needs every member in --join; missing: {}", missing.join(", ")));
    }
    Ok(nodes)
}

/// Checks the names and addresses of the initial nodes, as a registration does for later ones.
fn check_nodes(nodes: &[NodeInfo]) -> Result<(), String> {
    let mut addrs_by_name = BTreeMap::new();
    for NodeInfo { name, addr, .. } in nodes {
        check_name("node", name).map_err(|failure| failure.to_string())?;
        addr::check(addr)?;
        if let Some(other) = addrs_by_name.insert(name, addr) {
            return Err(format!("the nodes at {other} and {addr} are both named {name}; give each its own --name"));
        }
        if addr::is_loopback(addr) && !nodes.iter().all(|node| addr::is_loopback(&node.addr)) {
            return Err(format!("{name} has the address {addr}, which other machines cannot reach; set --advertise"));
        }
    }
    Ok(())
}

/// Returns a hash of the nodes and of the replicas of the system shard. It is random, because the ids of nodes are.
fn cluster_id(nodes: &[NodeInfo], layout: Bootstrap) -> ClusterId {
    let ids = nodes.iter().map(|node| node.id).chain(layout::system_nodes(nodes, layout.replicas as usize));
    let mut bytes: Vec<u8> = ids.flat_map(|id| id.0.to_be_bytes()).collect();
    let high = key_hash(&bytes);
    bytes.reverse();
    ClusterId((u128::from(high) << 64) | u128::from(key_hash(&bytes)))
}

/// The settings for probing members.
#[derive(Clone)]
struct Prober {
    own: OwnNode,
    own_balancer: String,
    awaits_restore: bool,
    keyring: Option<Arc<Keyring>>,
}

impl Prober {
    /// Probes a source repeatedly, because its process may restart with another disk.
    async fn run(self, source: Source, answers: mpsc::Sender<(Source, Result<Answer, String>)>) {
        loop {
            let answer = match &source {
                Source::Listed(addr) if !addr::is_same(addr, &self.own_balancer) => self.probe(addr).await,
                Source::Registered(addr) => self.probe(addr).await,
                Source::Own | Source::Listed(_) => self.probe_node(self.own.id, &self.own.advertised_addr).await,
            };
            if answers.send((source.clone(), answer)).await.is_err() {
                return;
            }
            tokio::time::sleep(PROBE_PAUSE).await;
        }
    }

    async fn probe(&self, addr: &str) -> Result<Answer, String> {
        let hello = ConnectOptions::new(None, Role::Balancer, self.keyring.clone());
        let welcome = session::connect(addr, &hello).await.map_err(|error| error.to_string())?.peer;
        if let Role::Node(id) = welcome.role {
            return self.probe_node(id, addr).await;
        }
        if welcome.cluster.is_some() {
            return Ok(Answer::ClusterExists);
        }
        // A balancer that has just started has no cluster either, so only its node can confirm an empty disk.
        let link = Link::open(addr.to_owned(), hello, |_| Ok(()));
        let frame = Frame::new(Header::new(Kind::Map), vec![], vec![]);
        match link.ask::<MapDone>(frame, Instant::now() + FIND_REST_TIME_MAX).await {
            Ok((MapDone { map, .. }, tail)) => match &map.nodes[..] {
                [node] if map.epoch == Epoch::NONE => match self.probe_node(node.id, &node.addr).await? {
                    // Otherwise the option would have no effect if only the creator lacked it.
                    Answer::Node(_) if (tail == AWAITS_RESTORE_TAIL) != self.awaits_restore => {
                        Err("only one of it and this member has --await-restore; give it to all or to none".into())
                    }
                    answer => Ok(answer),
                },
                _ => Ok(Answer::ClusterExists),
            },
            Err(CallError::Failure(_)) => Err("it is not a member with --bootstrap-all".into()),
            Err(CallError::Link(error)) => Err(error.to_string()),
        }
    }

    async fn probe_node(&self, id: NodeId, advertised_addr: &str) -> Result<Answer, String> {
        let addr = if id == self.own.id { &self.own.addr } else { advertised_addr };
        let described = node_probe::describe(addr, self.keyring.clone()).await;
        let (status, tail) = described.map_err(|error| format!("its node at {addr} does not answer: {error}"))?;
        if status.id != id {
            return Err(format!("another node answers at {addr}; set --advertise to the node's own address"));
        }
        // The first write of the system shard is the map, and all other shards are created after it.
        let follows_map = |replica: &ReplicaStatus| replica.shard != ShardId::SYSTEM || replica.revision > 0;
        if status.epoch != Epoch::NONE || status.replicas.iter().any(follows_map) {
            return Ok(Answer::ClusterExists);
        }
        let mut info = NodeInfo::new(id, status.name, advertised_addr);
        if let Some(details) = tail.details {
            admin::adopt_options(&mut info, &details.options);
        }
        Ok(Answer::Node(EmptyNode { info, cluster: status.cluster }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYOUT: Bootstrap = Bootstrap { shards: 1, replicas: 3 };

    fn node(host: char) -> EmptyNode {
        EmptyNode { info: NodeInfo::new(NodeId(host as u64), host.to_string(), format!("{host}:2")), cluster: None }
    }

    /// Returns the decision of a member. Each letter is a host; `change` is applied to the node of `c`.
    fn decision(
        own: char,
        listed: &str,
        registered: &str,
        change: impl Fn(&mut EmptyNode),
    ) -> Result<ClusterId, String> {
        let members: Vec<String> = listed.chars().map(|host| format!("{host}:1")).collect();
        let sources = members.iter().cloned().map(Source::Listed).zip(listed.chars()).chain([(Source::Own, own)]);
        let sources = sources.chain(registered.chars().map(|host| (Source::Registered(format!("{host}:2")), host)));
        let mut reports: Reports = sources.map(|(source, host)| (source, Ok(node(host)))).collect();
        reports.values_mut().flatten().filter(|node| node.info.name == "c").for_each(change);
        let config = MemberConfig { addr: format!("{own}:1"), members, creates_alone: false, awaits_restore: false };
        decide(&config, &reports, LAYOUT).map(|(id, _)| id)
    }

    #[test]
    fn one_member_creates_the_cluster_of_all() {
        let creates = |own, listed, registered| decision(own, listed, registered, |_| ()).is_ok();
        assert_eq!(['a', 'b', 'c', 'd'].map(|own| creates(own, "bcd", "")), [false, true, false, false]);
        assert!(creates('a', "bc", "bc") && !creates('b', "ac", "ac"), "each lists only the others");
        assert_eq!(decision('a', "abc", "", |_| ()), decision('c', "cba", "", |_| ()), "the orders differ");
    }

    #[test]
    fn creation_resumes_only_on_the_same_disks() {
        let id = decision('a', "abc", "", |_| ()).unwrap();
        let join = |node: &mut EmptyNode| node.cluster = Some(id);
        assert_eq!(decision('a', "abc", "", join), Ok(id));
        assert!(decision('a', "adc", "", join).unwrap_err().contains("c belongs to a cluster"));
        assert!(decision('a', "abd", "c", join).unwrap_err().contains("c belongs to a cluster"));
    }

    #[test]
    fn misconfigured_members_create_no_cluster() {
        let reason = |change: fn(&mut EmptyNode)| decision('a', "abc", "", change).unwrap_err();
        assert!(reason(|it| it.info.name = "b".into()).contains("--name"));
        assert!(reason(|it| it.info.addr = "127.0.0.1:2".into()).contains("--advertise"));
        assert!(reason(|it| *it = node('b')).contains("the same member answers at b:1"));
    }
}

//! `node`: runs one node in this process, optionally with its own HTTP listener.

#![expect(clippy::disallowed_methods, reason = "the HTTP listener is a task")]

use crate::args;
use crate::args::{Global, Output};
use crate::server::config::{http_limits, node_config};
use crate::server::data_dir_lock::{DataDirLock, start_node};
use crate::server::health_check;
use crate::server::process::{Signals, end_of_stdin, wait_for_parent_exit};
use crate::server::security::Security;
use crate::server::supervisor::started_node;
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::announce;
use serde_json::json;
use shkv_net::task::boxed;
use shkv_node::{Node, NodeConfig};
use shkv_server::{Balancer, BalancerConfig, Listeners, OwnNode};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Runs a node until it is stopped.
pub async fn run(global: &Global, args: args::Node) -> Result<Outcome, CliError> {
    let mut signals = Signals::new()?;
    let parent_gone = if args.exit_with_parent { Some(end_of_stdin()) } else { None };
    let args::Node { member, listen, join, http, dialects, tuning, security, .. } = args;
    let listen_addrs = [Some(&listen[..]), http.as_deref()].into_iter().flatten();
    let hosts = member.advertise.iter().chain(&member.advertise_outside).chain(&dialects.http_host);
    let security = Security::of(global, &security, listen_addrs, hosts.map(String::as_str))?;
    let config = node_config(&member, &listen, join.clone(), &tuning, &security);
    let Some((data_dir_lock, node)) = start_unless_stopped(config, &mut signals).await? else {
        return Ok(Outcome::Done);
    };
    health_check::start(node.addr(), security.keyring.clone());
    let mut started = started_node(&node, &member.name, &member.data);
    let http_front = match http {
        None => None,
        Some(http) => match HttpFront::open(http, &member.name, &node, join, &dialects, &security).await {
            Ok((http_front, addr)) => {
                started.http = addr;
                Some(http_front)
            }
            Err(error) => {
                node.stop().await;
                return Err(error);
            }
        },
    };
    announce(match global.output {
        Output::Text => format!(
            "{} ({}) listens at {}{}, data in {}; Ctrl-C stops it",
            started.name,
            started.id,
            started.addr,
            started.http.as_ref().map_or(String::new(), |http| format!(", HTTP at http://{http}")),
            started.data.display()
        ),
        Output::Json | Output::Jsonl => json!(started).to_string(),
    });
    let reason = tokio::select! { // every arm is cancel-safe, and none is polled again
        () = signals.next() => None,
        () = wait_for_parent_exit(parent_gone) => None,
        reason = node.failed() => Some(reason),
    };
    node.announce_stop();
    drop(data_dir_lock); // lets the next process wait for this one instead of failing
    if let Some(http_front) = http_front {
        http_front.stop().await; // before the node, which it needs
    }
    node.stop().await;
    reason.map_or(Ok(Outcome::Done), |reason| Err(CliError::Stopped(reason)))
}

/// Locks the data directory and starts a node on it. Returns `None` if a signal stops the process first.
pub async fn start_unless_stopped(
    config: NodeConfig,
    signals: &mut Signals,
) -> Result<Option<(DataDirLock, Node)>, CliError> {
    let starting = async {
        let data_dir_lock = DataDirLock::acquire(&config.data).await?;
        let node = start_node(config).await.map_err(|error| CliError::Failed(error.to_string()))?;
        data_dir_lock.record_process();
        Ok((data_dir_lock, node))
    };
    tokio::select! { // if a signal cancels the start, the next run resumes it
        started = starting => started.map(Some),
        () = signals.next() => Ok(None),
    }
}

/// HTTP listener of a stand-alone node: an embedded balancer that serves only HTTP, and never becomes the controller.
struct HttpFront {
    running: JoinHandle<()>,
    stop: CancellationToken,
}

impl HttpFront {
    /// Opens the listener. Requests wait until the node is in a cluster.
    async fn open(
        http: String,
        name: &str,
        node: &Node,
        join: Vec<String>,
        dialects: &args::Dialects,
        security: &Security,
    ) -> Result<(Self, Option<String>), CliError> {
        let config = BalancerConfig {
            http: Some(http),
            http_node: Some(name.to_owned()),
            own: Some(own_node(node)),
            nodes: join,
            never_controls: true,
            dialects: dialects.response_formats(),
            web_access: dialects.access(&security.names),
            http_limits: http_limits(1),
            keyring: security.keyring.clone(),
            web_tls: security.web_tls.clone(),
            ..BalancerConfig::new("127.0.0.1:0")
        };
        let listeners = Listeners::open(&config).await.map_err(|error| CliError::Failed(error.to_string()))?;
        let addr = listeners.http_addr().map(|addr| addr.to_string());
        let stop = CancellationToken::new();
        let stopping = stop.clone();
        let running = tokio::spawn(boxed(async move {
            match stopping.run_until_cancelled(Balancer::start_with(config, listeners)).await {
                Some(Ok(balancer)) => {
                    stopping.cancelled().await;
                    balancer.stop().await;
                }
                Some(Err(error)) => tracing::error!(%error, "the node has no HTTP listener"),
                None => {}
            }
        }));
        Ok((Self { running, stop }, addr))
    }

    async fn stop(self) {
        self.stop.cancel();
        let _ = self.running.await; // a panic in the task was already reported
    }
}

/// Returns the addresses of a node for a balancer in the same process.
pub fn own_node(node: &Node) -> OwnNode {
    OwnNode { id: node.id(), addr: local_addr(node.addr()), advertised_addr: node.advertised_addr().to_owned() }
}

/// Returns the address at which this machine reaches a listener: unspecified addresses become loopback.
pub fn local_addr(mut addr: SocketAddr) -> String {
    match addr.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => addr.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => addr.set_ip(Ipv6Addr::LOCALHOST.into()),
        IpAddr::V4(_) | IpAddr::V6(_) => {}
    }
    addr.to_string()
}

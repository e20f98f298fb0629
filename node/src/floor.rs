//! Checks that a node whose data is below the [`FLOOR`] may be raised to it.
//!
//! The raise is final. A node that is raised beside members of an earlier release is cut off from them, and cannot go
//! back. So it first asks the balancers that it knows for the cluster's level, and notes which members connect to it.

use crate::disk::identity::Identity;
use crate::service::join::request_level;
use crate::{NodeConfig, StartError};
use shkv_net::access::Keyring;
use shkv_net::platform::net::{TcpListener, TcpStream};
use shkv_net::session::{self, ConnectOptions, SessionError, accept_with_keyring};
use shkv_net::task::boxed;
use shkv_proto::ClusterId;
use shkv_proto::feature::{BELOW_FLOOR_REMEDY, FLOOR, check_floor, is_behind, level};
use shkv_proto::message::{BuildInfo, Failure, Hello, RefusalCode, Role};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Time for which the node waits for other members, which reconnect once a second. It also outlasts the lease of a
/// leader of any earlier release, which may rely on this node's last process.
const PROBE_TIME: Duration = Duration::from_secs(3);

/// What a probe has found out about the cluster.
enum Finding {
    /// A balancer reports this level.
    Level(u32),
    /// A member runs at an unknown level: it has another release, or another secret. Contains the message.
    UnknownLevel(String),
}

/// Checks that no other member runs below the floor, if this node does. Connections that arrive meanwhile are refused.
///
/// # Errors
/// [`StartError::BelowFloor`].
pub async fn check(identity: &Identity, config: &NodeConfig, listener: &TcpListener) -> Result<(), StartError> {
    // A node without a cluster has no data. It checks the level when it registers.
    let Some(cluster) = identity.cluster().filter(|_| is_behind(identity.level(), FLOOR)) else { return Ok(()) };
    let mut probes = JoinSet::new();
    for addr in &config.join {
        probes.spawn(boxed(probe(addr.clone(), cluster, Role::Node(identity.id()), config.keyring.clone())));
    }
    let mut cluster_level = None;
    let mut unknown_level = None;
    let collect = async {
        loop {
            tokio::select! { // both arms are cancel-safe
                biased;
                Some(finding) = probes.join_next() => match finding.ok().flatten() {
                    Some(Finding::Level(level)) => cluster_level = cluster_level.max(Some(level)),
                    Some(Finding::UnknownLevel(text)) => unknown_level = Some(text),
                    None => {}
                },
                Ok((stream, _)) = listener.accept() => {
                    probes.spawn(boxed(refuse_peer(stream, cluster, config.keyring.clone())));
                }
                else => tokio::task::yield_now().await,
            }
        }
    };
    let _: Result<(), _> = tokio::time::timeout(PROBE_TIME, collect).await; // ends only by the timeout

    // If the cluster has the floor, this node was down when the level rose, and the releases of others do not matter.
    let verdict = cluster_level.map_or_else(|| unknown_level.map_or(Ok(()), Err), check_floor);
    verdict.map_err(|reason| StartError::BelowFloor { data: config.data.clone(), reason })
}

async fn probe(addr: String, cluster: ClusterId, role: Role, keyring: Option<Arc<Keyring>>) -> Option<Finding> {
    let has_secret = keyring.is_some();
    match ask_balancer(&addr, ConnectOptions::new(Some(cluster), role, keyring)).await {
        Ok(finding) => finding,
        Err(error) if error.is_about_access() => Some(Finding::UnknownLevel(format!(
            "the member at {addr} may run an earlier release, and cannot be asked ({error}); give this node the secret \
             of the others"
        ))),
        // A member without a secret closes a connection with TLS.
        Err(_) if has_secret => ask_balancer(&addr, ConnectOptions::new(Some(cluster), role, None)).await.ok()?,
        Err(_) => None,
    }
}

async fn ask_balancer(addr: &str, options: ConnectOptions) -> Result<Option<Finding>, SessionError> {
    match session::connect(addr, options).await {
        Ok(mut session) => {
            Ok(request_level(&mut session).await.map(Finding::Level).or_else(|| earlier_release(&session.build_info)))
        }
        Err(SessionError::Refused(Failure::Refusal { code: RefusalCode::Version, text, .. })) => {
            Ok(Some(Finding::UnknownLevel(text)))
        }
        Err(error) => Err(error),
    }
}

async fn refuse_peer(stream: TcpStream, cluster: ClusterId, keyring: Option<Arc<Keyring>>) -> Option<Finding> {
    let mut finding = None;
    let refuse = |hello: &Hello, build_info: &BuildInfo| {
        finding = earlier_release(build_info).filter(|_| hello.role != Role::Client && hello.cluster == Some(cluster));
        Err(Failure::Busy { retry_after_ms: 500, text: "the node is being upgraded".into() })
    };
    let _ = accept_with_keyring(stream, keyring.as_ref(), refuse).await; // always fails
    finding
}

fn earlier_release(member: &BuildInfo) -> Option<Finding> {
    let text = || format!("another member runs shkv {}; {BELOW_FLOOR_REMEDY}", member.build);
    is_behind(member.level, level()).then(|| Finding::UnknownLevel(text()))
}

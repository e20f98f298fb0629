//! Registration of the node with the balancers.
//!
//! The node registers until a balancer accepts it, and again when it has received no heartbeat for a while, because its
//! address may have changed or the balancers may be new.
//!
//! A node that is a member of a cluster also registers with each balancer that is not in that cluster, even while it receives heartbeats
//! from other balancers. This way a balancer that has lost its state finds its cluster, instead of creating a second one.

#![expect(clippy::disallowed_methods, reason = "starts tasks: one for each balancer; starts timers: between attempts")]

use crate::shared::Shared;
use bytes::BytesMut;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shkv_net::link::done_or_failure;
use shkv_net::session::{self, Session, SessionError};
use shkv_net::task::boxed;
use shkv_proto::codec::CodecError;
use shkv_proto::feature::{check_floor, is_behind, level};
use shkv_proto::limits::DEADLINE_MS_MAX;
use shkv_proto::message::{
    Failure, Join, JoinDone, JoinProcess, LevelDone, LevelRequest, NodeOptions, RefusalCode, Role, Welcome,
};
use shkv_proto::{ClusterId, Frame, Header, Kind, codec};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;

/// Time without a heartbeat after which a member registers again.
const HEARTBEAT_SILENCE_MAX: Duration = Duration::from_secs(3);
/// Initial backoff after a round of attempts in which no balancer accepted the node; it doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(200);
/// Maximum backoff between two rounds of attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Timeout of a registration with one balancer.
const REGISTER_TIME_MAX: Duration = Duration::from_secs(5);
/// Interval at which the node checks whether a balancer is reachable and in the node's cluster. A balancer waits several times as long for
/// members of an existing cluster before it creates a new cluster.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum interval between checks of a balancer that is in another cluster. The interval doubles after each such check.
const FOREIGN_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// What a node reports when it registers.
#[derive(Clone, Debug)]
pub struct Registration {
    /// Addresses of the balancers, as `host:port`.
    pub balancers: Vec<String>,
    /// The address at which members reach the node.
    pub addr: String,
}

/// Why a balancer did not accept the node.
#[derive(Debug)]
enum RegisterError {
    /// Another attempt or another balancer may succeed.
    Temporary(String),
    /// The balancer would refuse again. Contains the code, the text, and the balancer's cluster if known.
    Refused(RefusalCode, String, Option<ClusterId>),
}

/// Keeps the node registered until it stops.
pub async fn keep_registered(shared: Arc<Shared>, registration: Registration) {
    let mut checks = JoinSet::new(); // dropped with this future, which ends the tasks
    for addr in &registration.balancers {
        checks.spawn(boxed(register_with_other_clusters(shared.clone(), registration.clone(), addr.clone())));
    }
    tokio::select! { // both arms are cancel-safe: an interrupted registration is repeated after a restart
        biased;
        () = shared.stop.cancelled() => {}
        () = shared.retired.cancelled() => {}
        () = register_repeatedly(&shared, &registration) => {}
    }
}

/// Stays connected to a balancer, and registers with it whenever it is not in the node's cluster. Such a balancer may have lost its state,
/// or may have created a second cluster by mistake.
async fn register_with_other_clusters(shared: Arc<Shared>, registration: Registration, addr: String) {
    let mut pause = CHECK_INTERVAL;
    loop {
        tokio::time::sleep(pause).await;
        let next_pause = (pause * 2).min(FOREIGN_CHECK_INTERVAL_MAX);
        pause = CHECK_INTERVAL;
        let Some(ours) = shared.cluster() else { continue };
        let opening = shared.peers.connect_options_for(None); // accepts a balancer of any cluster
        let Ok(mut session) = session::connect(&addr, opening).await else { continue };
        if session.peer.role != Role::Balancer || session.peer.cluster == Some(ours) {
            let _ = session.reader.next_one().await; // the balancer sends nothing: returns when the connection ends
            continue;
        }
        if let Some(theirs) = session.peer.cluster {
            tracing::error!("the balancer at {addr} is in cluster {theirs}, this node in cluster {ours}");
            pause = next_pause;
        }
        // The result does not matter: the balancer has received the cluster's id with the request.
        let _ = tokio::time::timeout(REGISTER_TIME_MAX, send_join(&shared, &registration, session)).await;
    }
}

async fn register_repeatedly(shared: &Shared, registration: &Registration) {
    let mut backoff = BACKOFF_MIN;
    // The last message that was logged for each balancer, so that none is repeated.
    let mut logged = BTreeMap::new();
    // Every process registers at least once, even if it already receives heartbeats: its address may have changed.
    let mut is_registered = false;
    loop {
        if is_registered
            && let Some(wait) = HEARTBEAT_SILENCE_MAX.checked_sub(shared.time_since_heartbeat())
            && !wait.is_zero()
        {
            tokio::time::sleep(wait).await;
            continue;
        }
        let (mut is_accepted, mut foreign) = (false, Vec::new());
        for addr in &registration.balancers {
            match register(shared, registration, addr).await {
                Ok(()) => {
                    (is_accepted, is_registered) = (true, true);
                    tracing::info!(balancer = addr, "the node is registered");
                    break;
                }
                Err(RegisterError::Refused(RefusalCode::WrongCluster, text, _)) => {
                    foreign.push(format!("the balancer at {addr} does not accept the node: {text}"));
                }
                Err(error) => match handle_error(shared, addr, error) {
                    Ok(text) => {
                        // Not logged during the first attempts: balancers that are starting are busy for a moment.
                        if backoff == BACKOFF_MAX && logged.get(addr) != Some(&text) {
                            tracing::warn!("{text}");
                            logged.insert(addr.clone(), text);
                        }
                    }
                    Err(Stopped) => return,
                },
            }
        }
        // Stops the node only if all balancers are in another cluster. Otherwise one of the remaining balancers may be in the node's
        // cluster.
        if foreign.len() == registration.balancers.len() {
            return shared.fail(&foreign.join("; "));
        }
        for text in foreign {
            if logged.get(&text) != Some(&text) {
                tracing::error!("{text}; one of the two clusters may have been made by mistake");
                logged.insert(text.clone(), text);
            }
        }
        if is_accepted {
            (backoff, logged) = (BACKOFF_MIN, BTreeMap::new());
            // Leaves the balancer time to send its first heartbeat.
            tokio::time::sleep(HEARTBEAT_SILENCE_MAX).await;
        } else {
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }
}

/// The node is being stopped.
struct Stopped;

/// Stops the node if the error is permanent. Otherwise returns the message to log.
fn handle_error(shared: &Shared, addr: &str, error: RegisterError) -> Result<String, Stopped> {
    let (code, text, theirs) = match error {
        RegisterError::Temporary(text) => {
            return Ok(format!("the balancer at {addr} does not accept the node yet: {text}"));
        }
        RegisterError::Refused(code, text, theirs) => (code, text, theirs),
    };
    let ours = shared.cluster();
    let is_permanent = match code {
        RefusalCode::NotBootstrapped => false,
        RefusalCode::Retired => true,
        // The node's own cluster has found another process with the same id.
        RefusalCode::NotAllowed if ours == theirs => true,
        _ => ours.is_none(),
    };
    let reason = format!("the balancer at {addr} does not accept the node: {text}");
    if !is_permanent {
        return Ok(reason);
    }
    // Only a balancer of the node's own cluster can retire the node permanently. A refusal by any other balancer only stops this run of the
    // node.
    if code == RefusalCode::Retired && ours.is_some() && ours == theirs {
        match shared.retire(&text) {
            Ok(()) => return Err(Stopped),
            Err(failure) => tracing::error!("{failure}"),
        }
    }
    shared.fail(&reason);
    Err(Stopped)
}

async fn register(shared: &Shared, registration: &Registration, addr: &str) -> Result<(), RegisterError> {
    let registering = async {
        let mut session = session::connect(addr, shared.peers.connect_options()).await.map_err(session_error)?;
        // The previous release can run below the floor.
        if is_behind(session.build_info.level, level())
            && let Some(level) = request_level(&mut session).await
        {
            check_floor(level).map_err(|text| RegisterError::Refused(RefusalCode::Version, text, None))?;
        }
        send_join(shared, registration, session).await
    };
    let joined = tokio::time::timeout(REGISTER_TIME_MAX, registering).await;
    let done = joined.map_err(|_| RegisterError::Temporary(format!("no response within {REGISTER_TIME_MAX:?}")))??;
    let JoinDone { cluster } = done;
    shared.identity.join(cluster).map_err(|failure| join_error(failure, None))?;
    shared.peers.set_cluster(cluster);
    Ok(())
}

fn session_error(error: SessionError) -> RegisterError {
    match error {
        SessionError::Refused(failure) => join_error(failure, None),
        error => RegisterError::Temporary(error.to_string()),
    }
}

async fn send_join(
    shared: &Shared,
    registration: &Registration,
    mut session: Session<Welcome>,
) -> Result<JoinDone, RegisterError> {
    let NodeOptions { addr_outside, domain, capacity, instance } = shared.options.clone();
    let join = Join {
        cluster: shared.cluster(),
        id: shared.identity.id(),
        name: shared.identity.name().to_owned(),
        addr: registration.addr.clone(),
        addr_outside,
        domain,
        capacity,
        instance,
    };
    ask(&mut session, Kind::Join, &join, &JoinProcess { run: shared.run }).await
}

/// Returns the cluster's feature level; `None` if the balancer does not report it.
pub async fn request_level(session: &mut Session<Welcome>) -> Option<u32> {
    let done: LevelDone = ask(session, Kind::Level, &LevelRequest { hold: None }, &()).await.ok()?;
    Some(done.level)
}

async fn ask<T: DeserializeOwned>(
    session: &mut Session<Welcome>,
    kind: Kind,
    head: &impl Serialize,
    tail: &impl Serialize,
) -> Result<T, RegisterError> {
    let invalid = |error: CodecError| RegisterError::Temporary(error.to_string());
    let deadline_ms = (REGISTER_TIME_MAX.as_millis() as u32).min(DEADLINE_MS_MAX);
    let header = Header { deadline_ms, ..Header::new(kind) };
    let frame = Frame::new(header, codec::encode(head).map_err(invalid)?, codec::encode(tail).map_err(invalid)?);
    let mut bytes = BytesMut::with_capacity(frame.wire_bytes());
    frame.encode(&mut bytes);
    session.writer.write_all(&bytes).await.map_err(|error| RegisterError::Temporary(error.to_string()))?;
    let response = session.reader.next_one().await.map_err(session_error)?;
    let response = done_or_failure(response).map_err(|failure| join_error(failure, session.peer.cluster))?;
    codec::decode_prefix(&response.head).map(|(done, _)| done).map_err(invalid)
}

fn join_error(failure: Failure, theirs: Option<ClusterId>) -> RegisterError {
    match failure {
        Failure::Refusal { code, text, .. } => RegisterError::Refused(code, text, theirs),
        other => RegisterError::Temporary(other.to_string()),
    }
}

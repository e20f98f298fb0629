//! The native listener before the balancer has a cluster: receives the addresses of nodes that register, and answers
//! requests with a retryable error. A member also names its node to a balancer that is
//! [creating a cluster](crate::founding).

use crate::OwnNode;
use bytes::BytesMut;
use shkv_net::access::Keyring;
use shkv_net::admission;
use shkv_net::platform::net::{TcpListener, TcpStream};
use shkv_net::session::{Session, accept_with_keyring};
use shkv_net::task::boxed;
use shkv_proto::limits::Limits;
use shkv_proto::map::NodeInfo;
use shkv_proto::message::{AWAITS_RESTORE_TAIL, BuildInfo, Failure, Hello, Join, MapDone, Role, Welcome};
use shkv_proto::{ClusterId, Frame, Kind, Map, codec};
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Semaphore, mpsc, watch};

/// Maximum number of concurrent connections.
const CONNECTIONS_MAX: usize = 2_000;
/// Time after which clients should retry, in milliseconds.
const RETRY_MS: u32 = 200;

/// The node that another member may include in a new cluster.
#[derive(Clone, Debug)]
pub(crate) struct Offer {
    node: NodeInfo,
    /// Whether that cluster must wait for its restore.
    awaits_restore: bool,
}

impl Offer {
    pub(crate) fn of(own: &OwnNode, awaits_restore: bool) -> Self {
        Self { node: NodeInfo::new(own.id, "", own.advertised_addr.clone()), awaits_restore }
    }
}

/// Accepts connections and sends the addresses of nodes that register to `registrations`. Runs until it is dropped,
/// which closes the connections that it has accepted. Clients get `obstacle`, which it waits for, with their error.
pub(crate) async fn accept_registrations(
    listener: &TcpListener,
    offered: Option<Offer>,
    keyring: Option<&Arc<Keyring>>,
    registrations: mpsc::Sender<String>,
    obstacle: watch::Receiver<String>,
) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut serving = tokio::task::JoinSet::new();
    loop {
        let report = |error| tracing::warn!(%error, "cannot accept a connection");
        let (stream, permit) = admission::accept(listener, permits.clone().acquire_owned(), report).await;
        let registrations = registrations.clone();
        let keyring = keyring.cloned();
        let obstacle = obstacle.clone();
        let offered = offered.clone();
        serving.spawn(boxed(async move {
            serve(stream, offered, keyring.as_ref(), &registrations, &obstacle).await;
            drop(permit);
        }));
        while serving.try_join_next().is_some() {}
    }
}

async fn serve(
    stream: TcpStream,
    offered: Option<Offer>,
    keyring: Option<&Arc<Keyring>>,
    registrations: &mpsc::Sender<String>,
    obstacle: &watch::Receiver<String>,
) {
    let welcome = |hello: &Hello, _: &BuildInfo| {
        let version = hello.common_version()?;
        Ok(Welcome { version, cluster: None, role: Role::Balancer, name: "balancer".into(), limits: Limits::OURS })
    };
    let Ok(Session { mut reader, mut writer, peer, .. }) = accept_with_keyring(stream, keyring, welcome).await else {
        return;
    };
    let offered = offered.filter(|_| peer.role == Role::Balancer && peer.cluster.is_none());
    while let Ok(frame) = reader.next_one().await {
        if frame.header.kind == Kind::Join
            && let Ok(join) = codec::decode::<Join>(&frame.head)
            && registrations.send(join.addr).await.is_err()
        {
            return;
        }
        let offered = offered.as_ref().filter(|_| frame.header.kind == Kind::Map);
        let (kind, head) = if let Some(Offer { node, .. }) = offered {
            let map = Map { nodes: vec![node.clone()], ..Map::empty(ClusterId(0)) };
            (Kind::Done, codec::encode(&MapDone { map, leaders: vec![] }))
        } else {
            let text = match obstacle.borrow().as_str() {
                "" => "the balancer is looking for its cluster".to_owned(),
                obstacle => format!("the balancer is looking for its cluster: {obstacle}"),
            };
            (Kind::Failed, codec::encode(&Failure::Busy { retry_after_ms: RETRY_MS, text }))
        };
        let Ok(head) = head else { return };
        let tail = if offered.is_some_and(|offer| offer.awaits_restore) { AWAITS_RESTORE_TAIL } else { &[] };
        let answer = Frame::new(frame.header.answer(kind), head, tail);
        let mut bytes = BytesMut::with_capacity(answer.wire_bytes());
        answer.encode(&mut bytes);
        if writer.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

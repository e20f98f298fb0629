//! Accepts etcd clients: HTTP/2 for gRPC and HTTP/1.1 for the gateway on one port, with or without TLS.

#![expect(clippy::disallowed_methods, reason = "waits for a client to authenticate")]

use crate::call::Peer;
use crate::http2::{Backlogs, TolerantStream};
use crate::routes;
use crate::server::Server;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use shkv_net::admission;
use shkv_net::budget::FREE_BYTES;
use shkv_net::platform::net::{TcpListener, TcpStream, is_remote, limit_unsent_bytes, local_addr};
use shkv_net::task::boxed;
use shkv_net::tls::{Stream, WebClient};
use shkv_proto::message::Role;
use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Time in which a client of a closed cluster must authenticate, because it occupies a connection slot.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of calls in flight on one connection.
const CALLS_MAX: u32 = 10_000;
/// Interval of pings, which end the watches of a client whose machine has failed.
const PING_EVERY: Duration = Duration::from_secs(60);
/// Flow control window of a connection. Larger than a call's window, so that one call cannot block the others.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Accepts clients until the balancer stops. Cancelling `kill` closes the connections that are still open. `keyspace`
/// comes from the listener's [`Endpoint`](crate::Endpoint).
pub async fn serve(server: Arc<Server>, listener: TcpListener, keyspace: Option<String>, kill: CancellationToken) {
    let process = server.store.process();
    loop {
        let report = |error| tracing::warn!(%error, "cannot accept an etcd client");
        let accepted = admission::accept(&listener, admission::handshake_permit(), report);
        let Some((stream, _handshake)) = process.stop.run_until_cancelled(accepted).await else { return };
        let Ok(permit) = admission::admit(Role::Client) else {
            tracing::debug!("rejected an etcd connection: too many connections");
            continue;
        };
        let (server, keyspace, kill) = (server.clone(), keyspace.clone(), kill.child_token());
        process.tasks.spawn(boxed(async move {
            server.store.balancer().add_connections(1);
            let connection = Box::pin(serve_connection(server.clone(), stream, keyspace));
            if let Some(Err(error)) = kill.run_until_cancelled(connection).await {
                tracing::debug!(%error, "an etcd client's connection ended");
            }
            server.store.balancer().add_connections(-1);
            drop(permit);
        }));
    }
}

async fn serve_connection(
    server: Arc<Server>,
    stream: TcpStream,
    keyspace: Option<String>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let process = server.store.process().clone();
    let stop = process.stop.child_token(); // a separate token is not contended
    let _ = stream.set_nodelay(true); // without it small responses are delayed, but still correct
    limit_unsent_bytes(&stream);
    let is_remote = is_remote(&stream);
    let reached = local_addr(&stream);
    let dismissed = server.store.balancer().directory().get().dismissed.child_token();
    let (stream, client) = match &server.tls {
        None => (Stream::from(stream), WebClient::default()),
        Some(tls) => {
            let accepted = tls.accept_with_certificate(stream, process.keyring.as_ref());
            let accepted = stop.run_until_cancelled(tokio::time::timeout(AUTHENTICATION_TIMEOUT, accepted)).await;
            let Some(accepted) = accepted else { return Ok(()) };
            accepted??
        }
    };
    let is_exposed = is_remote && !client.is_tls && server.tls.as_ref().is_some_and(|tls| !tls.is_also_plain());
    let is_open = process.keyring.as_ref().is_none_or(|keyring| keyring.is_also_open());
    let is_authenticated = AtomicBool::new(is_open || client.certificate.is_some());
    let backlogs = Backlogs::default();
    let stream = TolerantStream::new(stream, backlogs.clone());
    let peer = Arc::new(Peer {
        server,
        keyspace,
        client,
        is_remote,
        reached,
        is_exposed,
        is_authenticated,
        backlogs,
        stalled: CancellationToken::new(),
    });

    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().header_read_timeout(None).auto_date_header(false);
    builder.http1().max_buf_size(FREE_BYTES); // the small messages that a client which does not read can hold
    builder.http1().writev(true); // over TLS hyper would copy a body into its buffer, which releases the body's charge
    let mut http2 = builder.http2();
    http2.timer(TokioTimer::new()).keep_alive_interval(PING_EVERY).auto_date_header(false);
    http2.max_concurrent_streams(CALLS_MAX).initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    http2.max_frame_size(TolerantStream::FRAME_BYTES_MAX);
    // A client that times out resets all its calls at once, and must not lose its connection for that.
    http2.max_pending_accept_reset_streams(CALLS_MAX as usize);
    let service = service_fn(|request| {
        let peer = peer.clone();
        Box::pin(async move { routes::answer(&peer, request).await.map_err(|status| status.text) })
    });
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let unauthenticated = async {
        tokio::time::sleep(AUTHENTICATION_TIMEOUT).await;
        if peer.is_authenticated.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! { // cancel-safe: the connection is pinned, and continues in the second arm
        biased;
        ended = connection.as_mut() => ended,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
        () = dismissed.cancelled() => Err("the balancer is cut off".into()), // watches and leases move to another member
        () = peer.stalled.cancelled() => {
            tracing::warn!("disconnecting an etcd client that does not read, because others need the memory");
            Ok(())
        }
        () = unauthenticated => Err("the client has not authenticated in time".into()),
    }
}

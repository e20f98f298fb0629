//! Accepts Redis clients, up to the limit on connections, with TLS on the same port if the balancer's other listeners use TLS.

use super::Connection;
use super::input::Input;
use super::login::Login;
use super::reader::AUTHENTICATION_TIMEOUT;
use super::server::Server;
use crate::cluster::{ClusterClient, Slots};
use futures_util::future::OptionFuture;
use rand::RngExt;
use shkv_net::admission::{self, ConnectionPermit};
use shkv_net::platform;
use shkv_net::platform::net::{TcpListener, TcpStream, is_remote, local_addr};
use shkv_net::task::boxed;
use shkv_net::tls::Stream;
use shkv_proto::message::{ListenerKind, Role};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio_util::sync::CancellationToken;

/// Range of the random part of a listener's first id. `REDIRECT` and `CLIENT KILL` must not reach another connection if they
/// have an id of another balancer, or from before a restart. Ids stay below 2^53, so they survive in JavaScript and Lua.
const FIRST_IDS: std::ops::Range<u64> = 1..1 << 40;
/// Number of bits below that part.
const FIRST_ID_SHIFT: u32 = 12;
/// Time after the start of a balancer with Sentinel for which clients wait until it has found the cluster.
const START_WAIT_MAX: Duration = Duration::from_secs(3);

/// The open listeners of a [`Server`].
#[derive(Debug)]
pub struct Ports {
    /// For clients of a single Redis, and of Sentinel.
    pub standalone: Option<TcpListener>,
    /// For clients of Redis Cluster.
    pub cluster: Option<TcpListener>,
}

/// Accepts clients until the balancer stops. Cancelling `kill` closes the connections that are still open.
pub async fn serve(server: Arc<Server>, ports: Ports, kill: CancellationToken) {
    let process = server.store.process();
    let executor = server.executor.clone();
    process.tasks.spawn(boxed(process.stop.clone().run_until_cancelled_owned(async move {
        tokio::join!(Box::pin(crate::executor::sweep::run(&executor)), Box::pin(executor.keep_fair()))
    })));
    if let Some(passwords) = server.passwords.clone() {
        let server = server.clone();
        process.tasks.spawn(boxed(process.stop.clone().run_until_cancelled_owned(async move {
            passwords.follow(|| server.clients.disconnect_callers(|caller| passwords.is_removed(caller))).await;
        })));
    }
    let slots = ports.cluster.as_ref().map(|_| server.slots.get_or_init(|| Slots::new(server.store.clone())).clone());
    if let Some(slots) = slots.clone() {
        process.tasks.spawn(boxed(process.stop.clone().run_until_cancelled_owned(slots.follow())));
    }
    process.tasks.spawn(boxed(process.stop.clone().run_until_cancelled_owned(hand_over(server.clone()))));
    tokio::join!(accept(&server, ports.standalone, None, &kill), accept(&server, ports.cluster, slots, &kill));
}

/// Closes the connections when their clients should look for another member: after this one has withdrawn, and with
/// roles at each switch, as Redis Sentinel does. Clients read the role when they connect.
async fn hand_over(server: Arc<Server>) {
    let shared = server.store.balancer().directory();
    let mut switches = shared.subscribe_to_switches();
    let mut was_withdrawn = false;
    loop {
        switches.changed().await;
        let directory = shared.get();
        let has = |kind| directory.own.addr(kind).is_some();
        let has_withdrawn = directory.is_withdrawn && !was_withdrawn;
        was_withdrawn = directory.is_withdrawn;
        if (has(ListenerKind::Sentinel) && (server.has_roles || has_withdrawn))
            || (has(ListenerKind::RedisCluster) && has_withdrawn)
        {
            if has_withdrawn {
                server.hand_over_slots().await;
            }
            server.closer.close_current();
        }
    }
}

/// Logs why a connection has failed. A close for a limit is a warning.
fn log_end(error: &io::Error, client: Option<SocketAddr>) {
    match error.kind() {
        io::ErrorKind::TimedOut if error.raw_os_error().is_none() => {
            tracing::warn!(?client, "closing a Redis connection: {error}");
        }
        _ => tracing::debug!(?client, %error, "a Redis client's connection ended"),
    }
}

async fn accept(
    server: &Arc<Server>,
    listener: Option<TcpListener>,
    slots: Option<Arc<Slots>>,
    kill: &CancellationToken,
) {
    let Some(listener) = listener else { return };
    let process = server.store.process();
    let mut id = platform::rng().random_range(FIRST_IDS) << FIRST_ID_SHIFT;
    loop {
        let report = |error| tracing::warn!(%error, "cannot accept a Redis client");
        let accepted = admission::accept(&listener, admission::handshake_permit(), report);
        let Some((stream, permit)) = server.closer.stopping().run_until_cancelled(accepted).await else { return };
        id += 1;
        let cluster = slots
            .clone()
            .map(|slots| ClusterClient::new(slots, local_addr(&stream).unwrap_or(server.addr), is_remote(&stream)));
        let (server, kill) = (server.clone(), kill.child_token());
        process.tasks.spawn(boxed(async move {
            server.store.balancer().add_connections(1);
            let client = stream.peer_addr().ok();
            let connection = Box::pin(serve_connection(server.clone(), stream, permit, id, cluster, kill.clone()));
            if let Some(Err(error)) = kill.run_until_cancelled(connection).await {
                log_end(&error, client);
            }
            server.store.balancer().add_connections(-1);
        }));
    }
}

/// A connection that is within the limit on connections, after its TLS handshake.
pub(crate) struct Admitted {
    pub(crate) stream: Stream,
    /// Whether it lacks the TLS that access tokens require.
    is_exposed: bool,
    /// Counts the connection until it is dropped.
    pub(crate) permit: ConnectionPermit,
}

/// Admits a client. Returns `None` if there are too many connections, or if the balancer stops.
pub(crate) async fn admit(
    server: &Server,
    mut stream: TcpStream,
    handshake: ConnectionPermit,
) -> io::Result<Option<Admitted>> {
    let admitted = admission::admit(Role::Client);
    let count = server.stats.count_connection(admitted.is_ok());
    let permit = match admitted {
        Ok(permit) => permit,
        Err(failure) => {
            if count.is_power_of_two() {
                tracing::warn!(%failure, count, "rejected a Redis connection"); // clients reconnect without a pause
            }
            stream.write_all(b"-ERR max number of clients reached\r\n").await?;
            return stream.shutdown().await.map(|()| None);
        }
    };
    drop(handshake);
    let _ = stream.set_nodelay(true); // without it small replies are delayed, but still correct
    platform::net::limit_unsent_bytes(&stream);
    let process = server.store.process();
    let tls_handshake = async {
        match &process.keyring {
            None => negotiate_tls(server, stream).await,
            // Without the timeout, a client that sends nothing would occupy a connection slot without ever authenticating.
            Some(_) => tokio::time::timeout(AUTHENTICATION_TIMEOUT, negotiate_tls(server, stream)).await?,
        }
    };
    let stream = process.stop.run_until_cancelled(tls_handshake).await.transpose()?;
    Ok(stream.map(|(stream, is_exposed)| Admitted { stream, is_exposed, permit }))
}

async fn serve_connection(
    server: Arc<Server>,
    stream: TcpStream,
    handshake: ConnectionPermit,
    id: u64,
    cluster: Option<Arc<ClusterClient>>,
    kill: CancellationToken,
) -> io::Result<()> {
    let peer_addr = stream.peer_addr().ok();
    let Some(Admitted { stream, is_exposed, permit: _permit }) = admit(&server, stream, handshake).await? else {
        return Ok(());
    };
    let dismissed = cluster.as_ref().map(|_| server.store.balancer().directory().get().dismissed.clone());
    if !is_present(&server, cluster.is_some()).await {
        return Ok(());
    }
    if let Some(client) = cluster.as_ref().filter(|client| !client.slots.has_table()) {
        client.slots.confirm().await;
    }
    let process = server.store.process().clone();
    let (read, write) = stream.into_split();
    let _registration = server.clients.register(id, peer_addr, kill.clone());
    let (close, _open) = server.closer.register();
    let connection = Connection::new(server.clone(), write, id, peer_addr, cluster, close);
    let writing = process.tasks.spawn(boxed(write_replies(connection.clone(), kill)));
    let login = Login {
        passwords: server.passwords.clone(),
        guesses: server.guesses.clone(),
        addr: peer_addr.map(|addr| addr.ip()),
        is_exposed,
        ..Login::default()
    };
    let mut input = Input::new(read, connection.close.finish.clone());
    let close_subscriber = || {
        if server.channels.sends_events() {
            connection.close.finish.cancel();
        }
    };
    let following = connection.cluster.as_ref().map(|client| Box::pin(client.follow(close_subscriber)));
    let ended = tokio::select! { // commands that the reader has started still run to completion; only their replies are dropped
        biased;
        Some(never) = OptionFuture::from(following) => match never {},
        ended = connection.run(&mut input, login) => ended,
        Some(()) = OptionFuture::from(dismissed.as_ref().map(CancellationToken::cancelled)) => {
            server.clients.disconnect(id);
            return Ok(());
        }
    };
    if connection.close.finish.is_cancelled() {
        Box::pin(input.linger()).await;
        let _ = writing.await; // a stop waits for a client that is still reading
    }
    ended
}

/// Writes the replies of a connection. If that fails, cancels `kill`, unless the client has only left: the commands that
/// it has sent before are still executed.
async fn write_replies(connection: Arc<Connection>, kill: CancellationToken) {
    match kill.run_until_cancelled(connection.write()).await {
        Some(Ok(())) => {}
        Some(Err(error)) => {
            log_end(&error, connection.peer_addr);
            if !matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) {
                kill.cancel();
            }
        }
        None => connection.shut_down(),
    }
    connection.outbox.discard();
}

/// Returns `false` if a client of Sentinel or Redis Cluster should use another member. After a start it waits for the
/// cluster, because StackExchange.Redis returns to a former master as soon as that completes a handshake.
async fn is_present(server: &Server, is_cluster: bool) -> bool {
    let shared = server.store.balancer().directory();
    let until = server.started + START_WAIT_MAX;
    loop {
        let directory = shared.get();
        let is_absent = directory.is_absent || (is_cluster && directory.is_cut_off);
        let lacks_primary = directory.own.addr(ListenerKind::Sentinel).is_some() && directory.primary.is_none();
        let is_starting = !is_absent && if is_cluster { !directory.own.is_ready } else { lacks_primary };
        if !is_starting || tokio::time::timeout_at(until, shared.refreshed()).await.is_err() {
            return !is_absent;
        }
    }
}

/// Performs the TLS handshake if the client starts one. Also returns whether the connection lacks the TLS that access
/// tokens require.
///
/// # Errors
/// The handshake failed, or TLS is required and a remote client does not use it.
async fn negotiate_tls(server: &Server, stream: TcpStream) -> io::Result<(Stream, bool)> {
    let Some(tls) = &server.tls else { return Ok((stream.into(), false)) };
    let is_remote = is_remote(&stream);
    let (stream, is_tls) = tls.accept(stream).await?;
    let is_exposed = is_remote && !is_tls && !tls.is_also_plain();
    if !is_exposed || server.passwords.is_some() {
        return Ok((stream, is_exposed));
    }
    let (_, mut half) = stream.into_split();
    let text = "clients on other machines must use TLS: connect with rediss:// instead of redis://";
    half.write_all(format!("-ERR {text}\r\n").as_bytes()).await?;
    half.shutdown().await?;
    Err(io::Error::new(io::ErrorKind::InvalidData, "a remote client does not use TLS"))
}

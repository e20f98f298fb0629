//! Accepts Redis clients, up to the limit on connections, with TLS on the same port if the balancer's other listeners use TLS.

use super::Connection;
use super::reader::AUTHENTICATION_TIMEOUT;
use super::server::Server;
use rand::RngExt;
use shkv_net::admission::{self, ConnectionPermit};
use shkv_net::platform;
use shkv_net::platform::net::{TcpListener, TcpStream, is_remote};
use shkv_net::task::boxed;
use shkv_net::tls::Stream;
use shkv_proto::message::Role;
use std::io;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio_util::sync::CancellationToken;

/// Range of the random part of a listener's first id. `REDIRECT` and `CLIENT KILL` must not reach another connection if they
/// have an id of another balancer, or from before a restart. Ids stay below 2^53, so they survive in JavaScript and Lua.
const FIRST_IDS: std::ops::Range<u64> = 1..1 << 40;
/// Number of bits below that part.
const FIRST_ID_SHIFT: u32 = 12;

/// Accepts clients until the balancer stops. Cancelling `kill` closes the connections that are still open.
pub async fn serve(server: Arc<Server>, listener: TcpListener, kill: CancellationToken) {
    let process = server.store.process();
    let executor = server.executor.clone();
    process.tasks.spawn(boxed(process.stop.clone().run_until_cancelled_owned(async move {
        tokio::join!(Box::pin(crate::executor::sweep::run(&executor)), Box::pin(executor.keep_fair()))
    })));
    let mut id = platform::rng().random_range(FIRST_IDS) << FIRST_ID_SHIFT;
    loop {
        let report = |error| tracing::warn!(%error, "cannot accept a Redis client");
        let accepted = admission::accept(&listener, admission::handshake_permit(), report);
        let Some((stream, permit)) = process.stop.run_until_cancelled(accepted).await else { return };
        id += 1;
        let (server, kill) = (server.clone(), kill.child_token());
        process.tasks.spawn(boxed(async move {
            server.store.balancer().add_connections(1);
            let connection = Box::pin(serve_connection(server.clone(), stream, permit, id, kill.clone()));
            if let Some(Err(error)) = kill.run_until_cancelled(connection).await {
                tracing::debug!(%error, "a Redis client's connection ended");
            }
            server.store.balancer().add_connections(-1);
        }));
    }
}

/// A connection that is within the limit on connections, after its TLS handshake.
pub(crate) struct Admitted {
    pub(crate) stream: Stream,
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
    server.stats.count_connection(admitted.is_ok());
    let permit = match admitted {
        Ok(permit) => permit,
        Err(failure) => {
            tracing::debug!(%failure, "rejected a Redis connection");
            stream.write_all(b"-ERR max number of clients reached\r\n").await?;
            return stream.shutdown().await.map(|()| None);
        }
    };
    drop(handshake);
    let _ = stream.set_nodelay(true); // without it small replies are delayed, but still correct
    let process = server.store.process();
    let tls_handshake = async {
        match &process.keyring {
            None => negotiate_tls(server, stream).await,
            // Without the timeout, a client that sends nothing would occupy a connection slot without ever authenticating.
            Some(_) => tokio::time::timeout(AUTHENTICATION_TIMEOUT, negotiate_tls(server, stream)).await?,
        }
    };
    let stream = process.stop.run_until_cancelled(tls_handshake).await.transpose()?;
    Ok(stream.map(|stream| Admitted { stream, permit }))
}

async fn serve_connection(
    server: Arc<Server>,
    stream: TcpStream,
    handshake: ConnectionPermit,
    id: u64,
    kill: CancellationToken,
) -> io::Result<()> {
    let peer_addr = stream.peer_addr().ok();
    let Some(Admitted { stream, permit: _permit }) = admit(&server, stream, handshake).await? else { return Ok(()) };
    let process = server.store.process().clone();
    let (read, write) = stream.into_split();
    let _registration = server.clients.register(id, peer_addr, kill.clone());
    let connection = Connection::new(server.clone(), write, id, peer_addr);
    let writing = connection.clone();
    let mut writing = process.tasks.spawn(boxed(async move {
        match kill.run_until_cancelled(writing.write()).await {
            Some(Ok(())) => {}
            Some(Err(error)) => tracing::debug!(%error, "cannot write replies to a Redis client"),
            None => writing.shut_down(),
        }
    }));
    tokio::select! { // commands that the first arm has started still run to completion; only their replies are dropped
        biased;
        ended = connection.read(read) => ended,
        _ = &mut writing => Ok(()), // replies can no longer be written; the writer has logged why
    }
}

/// Performs the TLS handshake if the client starts one.
///
/// # Errors
/// The handshake failed, or TLS is required and a remote client does not use it.
async fn negotiate_tls(server: &Server, stream: TcpStream) -> io::Result<Stream> {
    let Some(tls) = &server.tls else { return Ok(stream.into()) };
    let is_remote = is_remote(&stream);
    let (stream, is_tls) = tls.accept(stream).await?;
    if is_tls || !is_remote || tls.is_also_plain() {
        return Ok(stream);
    }
    let (_, mut half) = stream.into_split();
    let text = "clients on other machines must use TLS: connect with rediss:// instead of redis://";
    half.write_all(format!("-ERR {text}\r\n").as_bytes()).await?;
    half.shutdown().await?;
    Err(io::Error::new(io::ErrorKind::InvalidData, "a remote client does not use TLS"))
}

//! TCP with the API of tokio. In builds with debug assertions, the types are wrappers that also work in simulations.

#[cfg(debug_assertions)]
pub use super::net_sim::{OwnedReadHalf, OwnedWriteHalf, StdListener, StdStream, TcpListener, TcpStream};
#[cfg(not(debug_assertions))]
pub use std::net::{TcpListener as StdListener, TcpStream as StdStream};
#[cfg(not(debug_assertions))]
pub use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
#[cfg(not(debug_assertions))]
pub use tokio::net::{TcpListener, TcpStream};

use crate::staggered;
use rustix::fd::AsFd;
use rustix::net::sockopt;
use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::{TcpSocket, TcpStream as SystemStream};

/// Backlog of a listener, unless the system limits it further.
pub const BACKLOG_MAX: u32 = 4_096;

/// Maximum time for which sent data may stay unacknowledged before the connection fails. Otherwise the operating system would retransmit
/// at growing intervals: after a network failure of one minute, a connection could hang for another minute.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(10);

/// See [`limit_unsent_bytes`].
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// TCP keepalive: a silent peer is probed after `idle`, then every `interval`. After `probes_max` unanswered probes the connection fails.
struct Keepalive {
    idle: Duration,
    interval: Duration,
    probes_max: u32,
}

/// Keepalive of outgoing connections. It is short, so that requests to a dead peer fail soon.
const OUTGOING_KEEPALIVE: Keepalive =
    Keepalive { idle: Duration::from_secs(4), interval: Duration::from_secs(3), probes_max: 3 };
/// Keepalive of accepted connections. With the default of the operating system, a connection would stay open for two hours after its peer
/// has vanished.
const INCOMING_KEEPALIVE: Keepalive =
    Keepalive { idle: Duration::from_secs(60), interval: Duration::from_secs(15), probes_max: 4 };

impl Keepalive {
    fn set(&self, socket: impl AsFd) -> io::Result<()> {
        let socket = socket.as_fd();
        sockopt::set_socket_keepalive(socket, true)?;
        sockopt::set_tcp_keepidle(socket, self.idle)?;
        sockopt::set_tcp_keepintvl(socket, self.interval)?;
        Ok(sockopt::set_tcp_keepcnt(socket, self.probes_max)?)
    }
}

/// Connects to `host:port`. If the name has several addresses, an unreachable one does not delay the others.
///
/// # Errors
/// I/O errors of the operating system. If the name has several addresses and all fail, the error of the last one that failed.
pub async fn connect(addr: &str) -> io::Result<TcpStream> {
    if super::is_simulated() {
        return TcpStream::connect(addr).await;
    }
    Ok(wrap(connect_by_system(addr).await?))
}

async fn connect_by_system(addr: &str) -> io::Result<SystemStream> {
    let addrs = tokio::net::lookup_host(addr).await?;
    let connected = staggered::first(addrs.map(SystemStream::connect)).await;
    let stream = connected.map_err(|mut errors| errors.pop().unwrap_or_else(no_address))?;
    OUTGOING_KEEPALIVE.set(&stream)?;
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(&stream, UNACKNOWLEDGED_MAX.as_millis() as u32)?;
    Ok(stream)
}

/// Converts a stream of tokio to [`TcpStream`], which is the same type in builds without debug assertions.
fn wrap(stream: impl Into<TcpStream>) -> TcpStream {
    stream.into()
}

fn no_address() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "the name has no address")
}

/// Listens on `host:port`, with a backlog of `backlog` connections, which the operating system may reduce. With the default of 128,
/// a burst of connections would exceed the backlog, and the clients would retry only after seconds.
///
/// # Errors
/// I/O errors of the operating system. If the name has several addresses and all fail, the error of the last one.
pub async fn listen(addr: &str, backlog: u32) -> io::Result<TcpListener> {
    if super::is_simulated() {
        return TcpListener::bind(addr).await;
    }
    let mut last_error = no_address();
    for addr in tokio::net::lookup_host(addr).await? {
        match listen_at(addr, backlog) {
            Ok(listener) => return TcpListener::from_std(listener),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Returns whether the peer is on another machine, and so cannot connect to loopback addresses of this one.
#[must_use]
pub fn is_remote(stream: &TcpStream) -> bool {
    #[cfg(debug_assertions)]
    let TcpStream::Real(stream) = stream else { return false };
    let ends = stream.peer_addr().and_then(|peer| Ok((peer.ip(), stream.local_addr()?.ip())));
    ends.is_ok_and(|(peer, here)| !peer.is_loopback() && peer != here)
}

/// Returns the address at which the peer has reached this machine; `None` in a simulation.
#[must_use]
pub fn local_addr(stream: &TcpStream) -> Option<SocketAddr> {
    #[cfg(debug_assertions)]
    let TcpStream::Real(stream) = stream else { return None };
    let addr = stream.local_addr().ok()?;
    Some(SocketAddr::new(addr.ip().to_canonical(), addr.port())) // a listener at `[::]` also accepts IPv4
}

/// What the peer has done to a connection. Bytes that it has sent before may still be unread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerState {
    /// Nothing.
    Open,
    /// It sends no more. It may still read.
    HalfClosed,
    /// It has reset the connection.
    Reset,
}

/// Returns the state of a connection. That of an open one is from the runtime's last poll, and costs no system call.
pub(crate) fn peer_state(half: &OwnedWriteHalf) -> PeerState {
    #[cfg(debug_assertions)]
    let half = match half {
        OwnedWriteHalf::Real(half) => half,
        OwnedWriteHalf::Sim(half) => return half.peer_state(),
    };
    let ready = std::pin::pin!(tokio::task::unconstrained(half.ready(Interest::READABLE | Interest::WRITABLE)));
    match ready.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(Ok(ready)) if ready.is_read_closed() => {
            half.peer_addr().map_or(PeerState::Reset, |_| PeerState::HalfClosed)
        }
        Poll::Ready(_) | Poll::Pending => PeerState::Open,
    }
}

/// Waits until the peer resets a connection. Cancel-safe.
pub(crate) async fn until_reset(half: &OwnedReadHalf) {
    #[cfg(debug_assertions)]
    let half = match half {
        OwnedReadHalf::Real(half) => half,
        OwnedReadHalf::Sim(half) => return std::future::poll_fn(|context| half.poll_reset(context)).await,
    };
    let _ = half.ready(Interest::ERROR).await; // fails only if the runtime shuts down
}

/// Makes the progress of a slow reader visible. Linux otherwise reports a socket as writable only after a third of its
/// buffer, which grows to megabytes, has been sent.
pub fn limit_unsent_bytes(stream: &TcpStream) {
    #[cfg(debug_assertions)]
    let TcpStream::Real(stream) = stream else { return };
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX); // the connection works without it
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
}

/// Makes Linux send the last bytes of a connection in one packet with its end. Only for one that is about to be shut down.
pub(crate) fn cork(half: &OwnedWriteHalf) {
    #[cfg(debug_assertions)]
    let OwnedWriteHalf::Real(half) = half else { return };
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(half.as_ref()).set_tcp_cork(true); // the connection ends without it, too
    #[cfg(not(target_os = "linux"))]
    let _ = half;
}

/// Returns the bytes that fill one packet of a connection, if the system reports them.
#[cfg(unix)]
pub(crate) fn segment_bytes(half: &OwnedWriteHalf) -> Option<usize> {
    #[cfg(debug_assertions)]
    let OwnedWriteHalf::Real(half) = half else { return Some(super::net_sim::ETHERNET_SEGMENT_BYTES) };
    let stream: &SystemStream = half.as_ref();
    socket2::SockRef::from(stream).tcp_mss().ok().map(|bytes| bytes as usize)
}

#[cfg(not(unix))]
pub(crate) fn segment_bytes(_: &OwnedWriteHalf) -> Option<usize> {
    None
}

fn listen_at(addr: SocketAddr, backlog: u32) -> io::Result<StdListener> {
    let listener = listen_by_system(addr, backlog)?;
    #[cfg(debug_assertions)]
    let listener = StdListener::Real(listener);
    Ok(listener)
}

fn listen_by_system(addr: SocketAddr, backlog: u32) -> io::Result<std::net::TcpListener> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?; // lets a restarted process reuse the port while old connections are closing
    INCOMING_KEEPALIVE.set(&socket)?; // accepted connections inherit it
    socket.bind(addr)?;
    socket.listen(backlog)?.into_std()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener as SystemListener;

    #[tokio::test]
    async fn connections_detect_a_vanished_peer() {
        let listener = listen_by_system(([127, 0, 0, 1], 0).into(), 1).unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let listener = SystemListener::from_std(listener).unwrap();
        let (opened, accepted) = tokio::join!(connect_by_system(&addr), listener.accept());
        let (opened, (accepted, _)) = (opened.unwrap(), accepted.unwrap());
        #[cfg(target_os = "linux")]
        assert_eq!(sockopt::tcp_user_timeout(&opened), Ok(UNACKNOWLEDGED_MAX.as_millis() as u32));
        for (socket, keepalive) in [(&opened, OUTGOING_KEEPALIVE), (&accepted, INCOMING_KEEPALIVE)] {
            assert_eq!(sockopt::socket_keepalive(socket), Ok(true));
            assert_eq!(sockopt::tcp_keepidle(socket), Ok(keepalive.idle));
        }
    }
}

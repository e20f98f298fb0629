//! Simulated network. Its connection types have the names and methods of tokio's, and delegate to tokio outside of a simulation.
//!
//! Data arrives after the latency of its link, in order within a connection. A link can be cut in one direction or in both: messages are
//! then held, as if they were retransmitted, until the link is repaired. They are lost only if the connection is reset, or if the receiving
//! host is down.

mod streams;

pub use streams::{OwnedReadHalf, OwnedWriteHalf, StdListener, StdStream, TcpListener, TcpStream};

use super::net::PeerState;
use super::sim::{Host, Trace};
use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::io::ReadBuf;

/// Receive window of a connection: unread bytes above which the sender must wait.
const WINDOW_BYTES: usize = 128 << 10;
/// Maximum length of a segment.
const SEGMENT_BYTES_MAX: usize = 16 << 10;
/// First ephemeral port.
const ANY_PORT_FROM: u16 = 20_000;

/// The size of a full segment that connections report.
#[cfg(unix)]
pub(super) const ETHERNET_SEGMENT_BYTES: usize = 1_448;
/// Size of the segments that pass a link with a wrong MTU.
const SMALL_SEGMENT_BYTES: usize = 1_400;

/// Latency of a link.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// Minimum, in milliseconds.
    pub delay_ms_min: u64,
    /// Maximum, in milliseconds.
    pub delay_ms_max: u64,
}

/// What happens to the connections of a process when it ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConnectionLoss {
    /// The machine keeps running: peers receive a reset.
    Reset,
    /// The machine has lost power: peers receive nothing until it is back.
    Silence,
}

/// Statistics of a network.
#[derive(Clone, Copy, Default, Debug)]
pub struct NetStats {
    /// Opened connections.
    pub connections: u64,
    /// Delivered segments.
    pub segments: u64,
    /// Delivered bytes.
    pub bytes: u64,
    /// Messages held because their link was cut.
    pub held: u64,
    /// Connections that were reset by the simulator.
    pub resets: u64,
}

/// Simulated network.
#[derive(Debug)]
pub struct Net {
    state: Mutex<NetworkState>,
    trace: Arc<Trace>,
}

#[derive(Debug)]
struct NetworkState {
    now: u64,
    rng: SmallRng,
    default_link: Link,
    /// Additional latencies of links, which no repair removes.
    distances_ms: BTreeMap<(IpAddr, IpAddr), u64>,
    links: BTreeMap<(IpAddr, IpAddr), Link>,
    uplinks: BTreeMap<IpAddr, Uplink>,
    cut: BTreeSet<(IpAddr, IpAddr)>,
    /// The links that hold back segments of more than [`SMALL_SEGMENT_BYTES`].
    narrow: BTreeSet<(IpAddr, IpAddr)>,
    down: BTreeSet<IpAddr>,
    listeners: BTreeMap<SocketAddr, Listening>,
    conns: BTreeMap<u64, Conn>,
    events: BTreeMap<(u64, u64), Event>,
    held: Vec<Event>,
    last_conn: u64,
    last_event: u64,
    last_port: u16,
    stats: NetStats,
}

/// The limited bandwidth that all outgoing data of a host shares.
#[derive(Debug)]
struct Uplink {
    bytes_per_ms: u64,
    /// When the queued data has left the host, in microseconds.
    busy_until_us: u64,
}

#[derive(Debug, Default)]
struct Listening {
    queue: VecDeque<u64>,
    waker: Option<Waker>,
}

/// Connection: side 0 opened it, side 1 accepted it.
#[derive(Debug)]
struct Conn {
    ends: [End; 2],
}

#[derive(Debug)]
struct End {
    addr: SocketAddr,
    up: bool,
    refused: bool,
    reset: bool,
    eof: bool,
    reads: bool,
    writes: bool,
    inbox: VecDeque<Bytes>,
    /// Bytes sent to this end and not yet read.
    unread: usize,
    /// Sequence numbers: of the next message to this end, and of the next one to deliver.
    sent: u64,
    expected: u64,
    reordered: BTreeMap<u64, Segment>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Debug)]
struct Event {
    conn: u64,
    to: usize,
    number: u64,
    segment: Segment,
}

#[derive(Debug)]
enum Segment {
    Syn,
    SynAck,
    Refused,
    Data(Bytes),
    Fin,
    Reset,
}

impl End {
    fn new(addr: SocketAddr) -> Self {
        Self {
            addr,
            up: false,
            refused: false,
            reset: false,
            eof: false,
            reads: true,
            writes: true,
            inbox: VecDeque::new(),
            unread: 0,
            sent: 0,
            expected: 0,
            reordered: BTreeMap::new(),
            reader: None,
            writer: None,
        }
    }

    fn is_closed(&self) -> bool {
        !self.reads && !self.writes
    }

    fn is_full(&self) -> bool {
        self.unread >= WINDOW_BYTES
    }

    fn wake(&mut self) {
        for waker in [self.reader.take(), self.writer.take()].into_iter().flatten() {
            waker.wake();
        }
    }

    fn close(&mut self) {
        (self.reads, self.writes) = (false, false);
        self.inbox.clear();
        (self.reader, self.writer) = (None, None);
    }
}

impl Net {
    /// Creates a network whose links have the latency `default_link`.
    #[must_use]
    pub fn new(seed: u64, default_link: Link, trace: Arc<Trace>) -> Arc<Self> {
        let state = NetworkState {
            now: 0,
            rng: SmallRng::seed_from_u64(seed),
            default_link,
            links: BTreeMap::new(),
            distances_ms: BTreeMap::new(),
            uplinks: BTreeMap::new(),
            cut: BTreeSet::new(),
            narrow: BTreeSet::new(),
            down: BTreeSet::new(),
            listeners: BTreeMap::new(),
            conns: BTreeMap::new(),
            events: BTreeMap::new(),
            held: Vec::new(),
            last_conn: 0,
            last_event: 0,
            last_port: ANY_PORT_FROM,
            stats: NetStats::default(),
        };
        Arc::new(Self { state: Mutex::new(state), trace })
    }

    /// Returns the trace that records its events.
    #[must_use]
    pub fn trace(&self) -> &Arc<Trace> {
        &self.trace
    }

    /// Returns the statistics.
    #[must_use]
    pub fn stats(&self) -> NetStats {
        self.state.lock().stats
    }

    /// Advances the time, and delivers all messages that are due.
    pub fn advance(&self, now_ms: u64) {
        let mut state = self.state.lock();
        state.now = now_ms;
        while let Some(first) = state.events.first_entry() {
            if first.key().0 > now_ms {
                break;
            }
            let event = first.remove();
            state.deliver(event, &self.trace);
        }
    }

    /// Lengthens all round trips between two hosts for the rest of the simulation.
    pub fn set_distance(&self, one: IpAddr, other: IpAddr, round_trip_ms: u64) {
        self.state.lock().distances_ms.extend([(one, other), (other, one)].map(|link| (link, round_trip_ms / 2)));
    }

    /// Sets the latency of a link; `None` restores the default.
    pub fn set_link(&self, from: IpAddr, to: IpAddr, link: Option<Link>) {
        let mut state = self.state.lock();
        match link {
            Some(link) => state.links.insert((from, to), link),
            None => state.links.remove(&(from, to)),
        };
    }

    /// Limits the rate at which a host sends, until [`Net::heal_all`].
    pub fn set_bandwidth(&self, from: IpAddr, bytes_per_ms: u64) {
        self.state.lock().uplinks.insert(from, Uplink { bytes_per_ms, busy_until_us: 0 });
    }

    /// Cuts the link from one host to another, in this direction only.
    pub fn cut(&self, from: IpAddr, to: IpAddr) {
        self.state.lock().cut.insert((from, to));
    }

    /// Lets only small segments pass from one host to another, as a wrong MTU does, until [`Net::heal_all`].
    pub fn drop_large_packets(&self, from: IpAddr, to: IpAddr) {
        self.state.lock().narrow.insert((from, to));
    }

    /// Repairs a link, and sends the messages that were held.
    pub fn heal(&self, from: IpAddr, to: IpAddr) {
        let mut state = self.state.lock();
        if state.cut.remove(&(from, to)) {
            for event in std::mem::take(&mut state.held) {
                state.schedule(event);
            }
        }
    }

    /// Repairs all links, and restores their latency and bandwidth.
    pub fn heal_all(&self) {
        let mut state = self.state.lock();
        state.cut.clear();
        state.narrow.clear();
        state.links.clear();
        state.uplinks.clear();
        for event in std::mem::take(&mut state.held) {
            state.schedule(event);
        }
    }

    /// Ends the process of a host.
    pub fn down(&self, ip: IpAddr, loss: ConnectionLoss) {
        let mut state = self.state.lock();
        state.down.insert(ip);
        state.listeners.retain(|addr, _| addr.ip() != ip);
        let ours: Vec<(u64, usize)> = state.ends_of(ip);
        for (conn, side) in ours {
            if let Some(conn) = state.conns.get_mut(&conn) {
                conn.ends[side].close();
            }
            if loss == ConnectionLoss::Reset {
                state.send(conn, 1 - side, Segment::Reset);
            }
        }
    }

    /// Starts a new process on a host. Peers whose writes were blocked, because the old process did not read, receive a reset: TCP would
    /// probe the receive window, and the connection does not exist in the new process.
    pub fn up(&self, ip: IpAddr) {
        let mut state = self.state.lock();
        state.down.remove(&ip);
        for (id, side) in state.ends_of(ip) {
            if state.conns.get(&id).is_some_and(|conn| conn.ends[side].is_closed() && conn.ends[side].is_full()) {
                state.send(id, 1 - side, Segment::Reset);
            }
        }
    }

    /// Resets one of the connections between two hosts, chosen by the random number `draw`. Returns `false` if they have no connection.
    pub fn reset_one(&self, a: IpAddr, b: IpAddr, draw: u64) -> bool {
        let mut state = self.state.lock();
        let found = state.conns_between(a, b);
        if found.is_empty() {
            return false;
        }
        state.reset(found[(draw % found.len() as u64) as usize]);
        true
    }

    /// Resets all connections between two hosts.
    pub fn reset_all(&self, a: IpAddr, b: IpAddr) {
        let mut state = self.state.lock();
        for conn in state.conns_between(a, b) {
            state.reset(conn);
        }
    }

    fn connect(self: &Arc<Self>, from: &Arc<Host>, to: SocketAddr) -> Half {
        let mut state = self.state.lock();
        state.last_conn += 1;
        let id = state.last_conn;
        let ours = SocketAddr::new(from.ip, state.any_port());
        state.conns.insert(id, Conn { ends: [End::new(ours), End::new(to)] });
        state.stats.connections += 1;
        state.send(id, 1, Segment::Syn);
        drop(state);
        Half { net: self.clone(), conn: id, side: 0 }
    }
}

impl NetworkState {
    fn conns_between(&self, a: IpAddr, b: IpAddr) -> Vec<u64> {
        let is_between = |conn: &Conn| {
            let (x, y) = (conn.ends[0].addr.ip(), conn.ends[1].addr.ip());
            (x, y) == (a, b) || (x, y) == (b, a)
        };
        self.conns.iter().filter(|(_, conn)| is_between(conn)).map(|(id, _)| *id).collect()
    }

    fn reset(&mut self, conn: u64) {
        self.stats.resets += 1;
        for side in 0..2 {
            let number = self.next_event();
            let at = (self.now + 1, number);
            self.events.insert(at, Event { conn, to: side, number: u64::MAX, segment: Segment::Reset });
        }
    }

    fn next_event(&mut self) -> u64 {
        self.last_event += 1;
        self.last_event
    }

    fn any_port(&mut self) -> u16 {
        self.last_port = self.last_port.checked_add(1).unwrap_or(ANY_PORT_FROM);
        self.last_port
    }

    fn ends_of(&self, ip: IpAddr) -> Vec<(u64, usize)> {
        let sides = |(id, conn): (&u64, &Conn)| {
            let id = *id;
            let is_ours = [0, 1].map(|side| conn.ends[side].addr.ip() == ip);
            (0..2).filter(move |side| is_ours[*side]).map(move |side| (id, side))
        };
        self.conns.iter().flat_map(sides).collect()
    }

    /// Sends a message to one end of a connection.
    fn send(&mut self, conn: u64, to: usize, segment: Segment) {
        let Some(end) = self.conns.get_mut(&conn).map(|conn| &mut conn.ends[to]) else { return };
        let number = match segment {
            Segment::Data(_) | Segment::Fin => {
                end.sent += 1;
                end.sent - 1
            }
            Segment::Syn | Segment::SynAck | Segment::Refused | Segment::Reset => u64::MAX,
        };
        self.schedule(Event { conn, to, number, segment });
    }

    fn schedule(&mut self, event: Event) {
        let Some(conn) = self.conns.get(&event.conn) else { return };
        let direction = (conn.ends[1 - event.to].addr.ip(), conn.ends[event.to].addr.ip());
        let link = self.links.get(&direction).copied().unwrap_or(self.default_link);
        let mut leaves_at = self.now;
        if let (Segment::Data(bytes), Some(uplink)) = (&event.segment, self.uplinks.get_mut(&direction.0)) {
            let starts_us = uplink.busy_until_us.max(self.now * 1_000);
            uplink.busy_until_us = starts_us + bytes.len() as u64 * 1_000 / uplink.bytes_per_ms;
            leaves_at = uplink.busy_until_us / 1_000;
        }
        let distance_ms = self.distances_ms.get(&direction).copied().unwrap_or(0);
        let at = leaves_at + distance_ms + self.rng.random_range(link.delay_ms_min..=link.delay_ms_max).max(1);
        let number = self.next_event();
        self.events.insert((at, number), event);
    }

    fn deliver(&mut self, event: Event, trace: &Trace) {
        let Some(conn) = self.conns.get_mut(&event.conn) else { return };
        let (from, to) = (conn.ends[1 - event.to].addr, conn.ends[event.to].addr);
        let is_large = matches!(&event.segment, Segment::Data(bytes) if bytes.len() > SMALL_SEGMENT_BYTES);
        if self.cut.contains(&(from.ip(), to.ip())) || (is_large && self.narrow.contains(&(from.ip(), to.ip()))) {
            self.stats.held += 1;
            self.held.push(event);
            return;
        }
        if self.down.contains(&to.ip()) {
            return; // a machine that is down does not respond
        }
        note(trace, &event, from, to);
        let Event { conn: id, to: side, number, segment } = event;
        let end = &mut conn.ends[side];
        match segment {
            Segment::Syn => match self.listeners.get_mut(&to) {
                Some(listening) => {
                    end.up = true;
                    listening.queue.push_back(id);
                    if let Some(waker) = listening.waker.take() {
                        waker.wake();
                    }
                    self.send(id, 0, Segment::SynAck);
                }
                None => {
                    end.close();
                    self.send(id, 0, Segment::Refused);
                }
            },
            Segment::SynAck => {
                end.up = true;
                end.wake();
            }
            Segment::Refused => {
                end.refused = true;
                end.wake();
            }
            Segment::Reset => {
                end.reset = true;
                end.wake();
            }
            Segment::Data(_) | Segment::Fin if end.is_closed() => self.send(id, 1 - side, Segment::Reset),
            Segment::Data(_) | Segment::Fin => {
                end.reordered.insert(number, segment);
                while let Some(segment) = end.reordered.remove(&end.expected) {
                    end.expected += 1;
                    match segment {
                        Segment::Data(bytes) => {
                            self.stats.segments += 1;
                            self.stats.bytes += bytes.len() as u64;
                            end.inbox.push_back(bytes);
                        }
                        _ => end.eof = true,
                    }
                }
                if let Some(waker) = end.reader.take() {
                    waker.wake();
                }
            }
        }
        self.remove_if_closed(id);
    }

    fn remove_if_closed(&mut self, id: u64) {
        let is_over = |end: &End| end.is_closed() || self.down.contains(&end.addr.ip());
        if self.conns.get(&id).is_some_and(|conn| conn.ends.iter().all(is_over)) {
            self.conns.remove(&id);
        }
    }
}

fn note(trace: &Trace, event: &Event, from: SocketAddr, to: SocketAddr) {
    let (kind, bytes) = match &event.segment {
        Segment::Syn => (1, 0),
        Segment::SynAck => (2, 0),
        Segment::Refused => (3, 0),
        Segment::Data(bytes) => (4, xxhash_rust::xxh3::xxh3_64(bytes)),
        Segment::Fin => (5, 0),
        Segment::Reset => (6, 0),
    };
    trace.note(&[kind, event.conn, event.number, bytes, event.to as u64], || {
        let what = match &event.segment {
            Segment::Data(data) => {
                format!("{} bytes {bytes:016x} {}", data.len(), data[..data.len().min(160)].escape_ascii())
            }
            other => format!("{other:?}"),
        };
        format!("net {from} -> {to} #{}: {what}", event.conn)
    });
}

/// One side of a connection.
#[derive(Debug)]
struct Half {
    net: Arc<Net>,
    conn: u64,
    side: usize,
}

impl Half {
    fn duplicate(&self) -> Self {
        Self { net: self.net.clone(), conn: self.conn, side: self.side }
    }

    fn poll_up(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.net.state.lock();
        let Some(conn) = state.conns.get_mut(&self.conn) else { return Poll::Ready(Err(was_reset())) };
        let end = &mut conn.ends[self.side];
        if end.refused {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionRefused, "connection refused")));
        }
        if end.reset {
            return Poll::Ready(Err(was_reset()));
        }
        if end.up {
            return Poll::Ready(Ok(()));
        }
        end.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn poll_read(&self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.net.state.lock();
        let Some(conn) = state.conns.get_mut(&self.conn) else { return Poll::Ready(Err(was_reset())) };
        let (end, other) = conn.pair(self.side);
        if end.reset {
            return Poll::Ready(Err(was_reset()));
        }
        if let Some(front) = end.inbox.front_mut() {
            let count = front.len().min(buf.remaining());
            buf.put_slice(&front[..count]);
            front.advance(count);
            if front.is_empty() {
                end.inbox.pop_front();
            }
            end.unread -= count;
            if let Some(waker) = other.writer.take() {
                waker.wake();
            }
            return Poll::Ready(Ok(()));
        }
        if end.eof {
            return Poll::Ready(Ok(()));
        }
        end.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.net.state.lock();
        let state = &mut *state;
        let Some(conn) = state.conns.get_mut(&self.conn) else { return Poll::Ready(Err(was_reset())) };
        let (end, other) = conn.pair(self.side);
        if end.reset {
            return Poll::Ready(Err(was_reset()));
        }
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let room = WINDOW_BYTES.saturating_sub(other.unread);
        if room == 0 {
            end.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        // Occasionally accepts only a few bytes, so that frames are split at any position.
        let most = match state.rng.random_range(0..32) {
            0 => state.rng.random_range(1..200),
            _ => SEGMENT_BYTES_MAX,
        };
        let count = bytes.len().min(room).min(most);
        other.unread += count;
        state.send(self.conn, 1 - self.side, Segment::Data(Bytes::copy_from_slice(&bytes[..count])));
        Poll::Ready(Ok(count))
    }

    fn shut_writing(&self) {
        let mut state = self.net.state.lock();
        let Some(conn) = state.conns.get_mut(&self.conn) else { return };
        let end = &mut conn.ends[self.side];
        if std::mem::replace(&mut end.writes, false) && !end.reset {
            state.send(self.conn, 1 - self.side, Segment::Fin);
        }
        state.remove_if_closed(self.conn);
    }

    fn shut_reading(&self) {
        let mut state = self.net.state.lock();
        let Some(conn) = state.conns.get_mut(&self.conn) else { return };
        let end = &mut conn.ends[self.side];
        end.reads = false;
        end.inbox.clear();
        state.remove_if_closed(self.conn);
    }

    fn addr(&self, side: usize) -> io::Result<SocketAddr> {
        self.net.state.lock().conns.get(&self.conn).map(|conn| conn.ends[side].addr).ok_or_else(was_reset)
    }
}

impl Conn {
    /// Returns this end and its peer.
    fn pair(&mut self, side: usize) -> (&mut End, &mut End) {
        let [first, second] = &mut self.ends;
        if side == 0 { (first, second) } else { (second, first) }
    }
}

fn was_reset() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, "connection reset by peer")
}

/// Read half of a simulated connection. Dropping it closes this direction.
#[derive(Debug)]
pub struct SimRead(Half);

/// Write half of a simulated connection. Dropping it signals the end of the stream.
#[derive(Debug)]
pub struct SimWrite(Half);

impl SimRead {
    pub(super) fn poll_reset(&self, cx: &Context<'_>) -> Poll<()> {
        match self.0.net.state.lock().conns.get_mut(&self.0.conn).map(|conn| &mut conn.ends[self.0.side]) {
            None | Some(End { reset: true, .. }) => Poll::Ready(()),
            Some(end) => {
                end.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl SimWrite {
    pub(super) fn peer_state(&self) -> PeerState {
        match self.0.net.state.lock().conns.get(&self.0.conn).map(|conn| &conn.ends[self.0.side]) {
            None | Some(End { reset: true, .. }) => PeerState::Reset,
            Some(End { eof: true, .. }) => PeerState::HalfClosed,
            Some(_) => PeerState::Open,
        }
    }
}

impl Drop for SimRead {
    fn drop(&mut self) {
        self.0.shut_reading();
    }
}

impl Drop for SimWrite {
    fn drop(&mut self) {
        self.0.shut_writing();
    }
}

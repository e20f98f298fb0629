//! Measures the round trips to other nodes, and reads their clocks.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::peer_clocks::PeerClocks;
use parking_lot::Mutex;
use shkv_net::distance::{self, Observer, RoundTripSamples};
use shkv_net::link::Link;
use shkv_net::pool::LinksByNode;
use shkv_proto::{Frame, Header, Kind, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between two pings of a peer that has enough samples.
const PING_SPACING: Duration = Duration::from_millis(900);
/// Timeout of a ping. It discards the samples, because the peer may return at another place.
const PING_TIME_MAX: Duration = Duration::from_secs(2);

/// The round trips to the peers that are connected.
#[derive(Debug, Default)]
pub struct RoundTrips(Arc<Mutex<BTreeMap<NodeId, PingedPeer>>>);

#[derive(Debug)]
struct PingedPeer {
    samples: RoundTripSamples,
    sent_at: Instant,
}

impl RoundTrips {
    /// Sends the pings that are due, and returns their receivers. Must be called regularly.
    pub fn measure(&self, links_by_node: &LinksByNode, clocks: &Arc<PeerClocks>) -> BTreeSet<NodeId> {
        let now = Instant::now();
        let mut pinged = BTreeSet::new();
        for (&node, links) in links_by_node {
            let link = links.heartbeat_link();
            if !link.is_up() {
                self.0.lock().remove(&node);
            } else if self.begin_ping(node, now) {
                let round_trips = Self(self.0.clone());
                if ping(node, link, clocks.clone(), move |round_trip| round_trips.record(node, round_trip)) {
                    pinged.insert(node);
                }
            }
        }
        pinged
    }

    /// Returns the round trips that have enough samples, in microseconds.
    pub fn report_us(&self) -> Vec<(NodeId, u32)> {
        let peers = self.0.lock();
        let measured = peers.iter().filter(|(_, peer)| peer.samples.is_full());
        measured.map(|(node, peer)| (*node, peer.samples.shortest().as_micros() as u32)).collect()
    }

    /// Returns whether a ping is due, and then records it as sent.
    fn begin_ping(&self, node: NodeId, now: Instant) -> bool {
        let mut peers = self.0.lock();
        let peer = peers.entry(node).or_insert(PingedPeer { samples: RoundTripSamples::default(), sent_at: now });
        let is_due = !peer.samples.is_full() || now - peer.sent_at >= PING_SPACING;
        if is_due {
            peer.sent_at = now;
        }
        is_due
    }

    fn record(&self, node: NodeId, time: Option<Duration>) {
        let mut peers = self.0.lock();
        match (peers.get_mut(&node), time) {
            (Some(peer), Some(time)) => peer.samples.record(time),
            _ => drop(peers.remove(&node)),
        }
        distance::publish(Observer::Node, peers.values().map(|peer| peer.samples.shortest()).max().unwrap_or_default());
    }
}

/// Records the clock of a peer in `clocks`, and calls `done` with the round trip, or with `None` if no response arrives.
/// Returns `false`, and drops `done`, if the link is overloaded.
pub fn ping(
    node: NodeId,
    link: &Link,
    clocks: Arc<PeerClocks>,
    done: impl FnOnce(Option<Duration>) + Send + 'static,
) -> bool {
    let now = Instant::now();
    let on_result = move |result: Result<Frame, _>| {
        let round_trip = now.elapsed();
        done(result.inspect(|response| clocks.record(node, response, round_trip)).is_ok().then_some(round_trip));
    };
    link.try_submit(Frame::new(Header::new(Kind::Ping), vec![], vec![]), now, now + PING_TIME_MAX, on_result).is_ok()
}

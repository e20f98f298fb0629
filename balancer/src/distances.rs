//! The round trips between nodes, as they report them, and from this balancer to each node. Pure: the time is an argument.

use shkv_net::distance::RoundTripSamples;
use shkv_proto::message::DomainRoundTrip;
use shkv_proto::{Map, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which the placement of leaders retains a long round trip. A leader's own traffic can delay its links,
/// and leaders must not return as soon as that has moved with them.
const PEAK_KEPT_FOR: Duration = Duration::from_secs(120);

/// The round trip of each pair of nodes that has been measured.
#[derive(Clone, Debug, Default)]
pub(crate) struct PairTimes(BTreeMap<[NodeId; 2], Duration>);

impl PairTimes {
    /// Returns the round trip between two nodes.
    pub(crate) fn between(&self, one: NodeId, other: NodeId) -> Option<Duration> {
        if one == other { Some(Duration::ZERO) } else { self.0.get(&sorted([one, other])).copied() }
    }
}

impl FromIterator<([NodeId; 2], Duration)> for PairTimes {
    fn from_iter<T: IntoIterator<Item = ([NodeId; 2], Duration)>>(times: T) -> Self {
        Self(times.into_iter().map(|(nodes, time)| (sorted(nodes), time)).collect())
    }
}

/// What a balancer knows about distances. A node that is down keeps its last ones.
#[derive(Debug, Default)]
pub(crate) struct Distances {
    pairs: BTreeMap<[NodeId; 2], PairReports>,
    heartbeats: BTreeMap<NodeId, RoundTripSamples>,
}

#[derive(Debug)]
struct PairReports {
    /// The last report of each of the two nodes.
    times: [Option<Duration>; 2],
    peak: Duration,
    peak_at: Instant,
}

impl PairReports {
    fn time(&self) -> Duration {
        self.times.into_iter().flatten().min().unwrap_or_default()
    }
}

impl Distances {
    /// Records the time that a heartbeat has taken, and the round trips in its response.
    pub(crate) fn record(&mut self, node: NodeId, took: Duration, round_trips_us: &[(NodeId, u32)], now: Instant) {
        self.heartbeats.entry(node).or_default().record(took);
        for &(peer, time_us) in round_trips_us {
            let new = PairReports { times: [None; 2], peak: Duration::ZERO, peak_at: now };
            let pair = self.pairs.entry(sorted([node, peer])).or_insert(new);
            pair.times[usize::from(node > peer)] = Some(Duration::from_micros(time_us.into()));
            if pair.time() >= pair.peak * 3 / 4 || now - pair.peak_at >= PEAK_KEPT_FOR {
                pair.peak = pair.time();
                pair.peak_at = now;
            }
        }
    }

    /// Returns the longest round trip to or between live nodes.
    pub(crate) fn longest(&self, is_live: impl Fn(NodeId) -> bool) -> Duration {
        let own = self.heartbeats.iter().filter(|(node, _)| is_live(**node)).map(|(_, samples)| samples.shortest());
        let live_pairs = self.pairs.iter().filter(|(nodes, _)| nodes.iter().all(|node| is_live(*node)));
        live_pairs.map(|(_, pair)| pair.time()).chain(own).max().unwrap_or_default()
    }

    /// Returns the round trips by which leaders are placed.
    pub(crate) fn for_placement(&self) -> PairTimes {
        self.pairs.iter().map(|(nodes, pair)| (*nodes, pair.peak)).collect()
    }

    /// Returns the round trips between the domains of a map; empty unless a node has a domain.
    pub(crate) fn between_domains(&self, map: &Map) -> Vec<DomainRoundTrip> {
        if map.nodes.iter().all(|node| node.domain.is_empty()) {
            return vec![];
        }
        let domain_of = |id| map.node(id).map(|node| if node.domain.is_empty() { &node.name } else { &node.domain });
        let mut times = BTreeMap::new();
        for (nodes, pair) in &self.pairs {
            if let [Some(one), Some(other)] = nodes.map(domain_of)
                && one != other
            {
                let time = times.entry(sorted([one.clone(), other.clone()])).or_insert(Duration::MAX);
                *time = pair.time().min(*time);
            }
        }
        times.into_iter().map(|(domains, time)| DomainRoundTrip { domains, time_us: time.as_micros() as u32 }).collect()
    }
}

fn sorted<T: Ord>(mut pair: [T; 2]) -> [T; 2] {
    pair.sort_unstable();
    pair
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "reads the clock")]
mod tests {
    use super::*;

    #[test]
    fn placement_remembers_a_long_round_trip() {
        let start = Instant::now();
        let mut distances = Distances::default();
        let mut report = |node, time_ms: u32, after| {
            distances.record(NodeId(node), Duration::ZERO, &[(NodeId(3 - node), time_ms * 1_000)], start + after);
            let placed_by = distances.for_placement().between(NodeId(2), NodeId(1)).unwrap();
            [distances.longest(|_| true), placed_by].map(|time| time.as_millis())
        };
        assert_eq!(report(1, 2, Duration::ZERO), [2, 2]);
        assert_eq!(report(2, 80, Duration::ZERO), [2, 2], "both nodes must report it");
        assert_eq!(report(1, 80, Duration::ZERO), [80, 80]);
        assert_eq!(report(1, 2, PEAK_KEPT_FOR / 2), [2, 80]);
        assert_eq!(report(1, 2, PEAK_KEPT_FOR), [2, 2]);
    }
}

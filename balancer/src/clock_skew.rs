//! Clock skew between nodes. Pure.
//!
//! Rows expire by the clock of their shard's leader. A wrong clock is therefore logged, and its node should lead no shards.

use shkv_net::distance::PeerTime;
use shkv_proto::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// Difference from the median above which a clock is logged.
pub(crate) const LOGGED_SKEW_MS: i64 = 1_000;
/// Difference from the median above which a node's leaderships are transferred to other nodes, if possible.
pub(crate) const LEADER_SKEW_MS_MAX: i64 = 5_000;
/// Longest round trip of a heartbeat whose clock reading is used: the error of the reading is at most half of the round trip.
const HEARTBEAT_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(200), 2);

/// How far the clock of each node is ahead of the local clock, in milliseconds.
#[derive(Debug, Default)]
pub(crate) struct ClockSkew(BTreeMap<NodeId, i64>);

impl ClockSkew {
    /// Records a node's clock reading. `sent_ms` and `received_ms` are the local times of the request and of its answer.
    pub(crate) fn record(
        &mut self,
        node: NodeId,
        node_clock_ms: u64,
        (sent_ms, received_ms): (u64, u64),
        round_trip: Duration,
    ) {
        let [node_clock, sent, received] =
            [node_clock_ms, sent_ms, received_ms].map(|ms| i64::try_from(ms).unwrap_or(i64::MAX));
        if (0..=HEARTBEAT_TIME_MAX.at(round_trip).as_millis() as i64).contains(&(received - sent)) {
            self.0.insert(node, node_clock - sent.midpoint(received));
        }
    }

    /// Returns how far the clock of each live node is ahead of their median, in milliseconds.
    pub(crate) fn ahead(&self, is_live: impl Fn(NodeId) -> bool) -> BTreeMap<NodeId, i64> {
        let live = || self.0.iter().filter(|(node, _)| is_live(**node));
        let mut sorted: Vec<i64> = live().map(|(_, ahead)| *ahead).collect();
        sorted.sort_unstable();
        let Some(last) = sorted.len().checked_sub(1) else { return BTreeMap::new() };
        let median = sorted[last / 2].midpoint(sorted[last.div_ceil(2)]);
        live().map(|(node, ahead)| (*node, ahead - median)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_is_relative_to_median() {
        let mut clocks = ClockSkew::default();
        assert_eq!(clocks.ahead(|_| true), BTreeMap::new());
        for (node, ahead) in [(1, 0), (2, 40), (3, 9_000), (4, 50)] {
            clocks.record(NodeId(node), 1_000_000 + ahead, (999_990, 1_000_010), Duration::ZERO);
        }
        let three = clocks.ahead(|node| node != NodeId(4));
        assert_eq!(three, BTreeMap::from([(NodeId(1), -40), (NodeId(2), 0), (NodeId(3), 8_960)]));
        assert_eq!(clocks.ahead(|_| true)[&NodeId(3)], 8_955);
        let two = clocks.ahead(|node| [NodeId(1), NodeId(3)].contains(&node));
        assert_eq!(
            two,
            BTreeMap::from([(NodeId(1), -4_500), (NodeId(3), 4_500)]),
            "with two clocks, either may be the wrong one"
        );
        clocks.record(NodeId(3), 1_000_000, (999_000, 1_000_000), Duration::ZERO);
        assert_eq!(clocks.ahead(|_| true)[&NodeId(3)], 8_955, "a reading with a long round trip is ignored");
    }
}

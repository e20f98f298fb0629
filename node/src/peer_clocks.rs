//! The clocks of a node's peers, from which its [agreed time](agreed_time) follows.
//!
//! Only an operator sets a shard clock back, and expired rows never return. One wrong time in the log would do lasting harm.

#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use parking_lot::Mutex;
use shkv_net::{agreed_time, platform};
use shkv_proto::limits::SHARD_CLOCK_LEAD_MS_MAX;
use shkv_proto::{Frame, Kind, NodeId, codec};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Longest round trip of a ping whose reading is used. Its error is at most half of that.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// Number of probe intervals for which a reading counts. They do not pass while the process is paused.
const READING_INTERVALS: u32 = 10;

/// The recent readings of the clocks of peers.
#[derive(Debug, Default)]
pub struct PeerClocks {
    readings: Mutex<Readings>,
    /// A copy of [`Readings::tie_ms`], which every write reads.
    tie_ms: AtomicU64,
}

#[derive(Debug, Default)]
struct Readings {
    /// The origin of each peer's clock, and the intervals for which it is still recent.
    peers: BTreeMap<NodeId, (i64, u32)>,
    /// The last median. It decides a tie in favour of the clocks that were not set.
    median: Option<i64>,
    /// The distance between the two middle clocks, if they are far apart and nothing decides between them; otherwise 0.
    tie_ms: u64,
}

impl Readings {
    fn record(&mut self, peer: NodeId, origin: i64) {
        // A new peer may be the replacement of a silent one, so old readings do not accumulate.
        if self.peers.insert(peer, (origin, READING_INTERVALS)).is_none()
            && let Some((&silent, _)) = self.peers.iter().find(|(_, (_, intervals))| *intervals == 0)
        {
            self.peers.remove(&silent);
        }
    }

    /// Discards old readings, unless they correct the local clock: it does not become right when peers fall silent.
    fn end_interval(&mut self, local: i64) {
        let is_corrected = self.median.is_some_and(|median| median.abs_diff(local) > agreed_time::TOLERANCE_MS);
        #[cfg(debug_assertions)]
        let is_corrected = is_corrected && !planted(Bug::CorrectionForgotten);
        self.peers.retain(|_, (_, intervals)| {
            *intervals = intervals.saturating_sub(1);
            *intervals > 0 || is_corrected
        });
    }

    /// Returns the two origins between which any local origin must be clamped to get the median of all.
    fn update(&mut self, local: i64) -> (i64, i64) {
        let mut origins: Vec<i64> = self.peers.values().map(|(origin, _)| *origin).collect();
        self.tie_ms = 0;
        if origins.is_empty() {
            return (i64::MIN, i64::MAX);
        }
        if origins.len() % 2 == 1 {
            if self.median.is_none() {
                let (earlier, later) = middle_two([&origins[..], &[local]].concat());
                self.tie_ms = Some(later.abs_diff(earlier)).filter(|ms| *ms > SHARD_CLOCK_LEAD_MS_MAX).unwrap_or(0);
            }
            origins.push(self.median.unwrap_or(i64::MIN)); // in doubt, rows expire late
        }
        let (earliest, latest) = middle_two(origins);
        self.median = (self.tie_ms == 0).then(|| local.clamp(earliest, latest));
        (earliest, latest)
    }
}

fn middle_two(mut origins: Vec<i64>) -> (i64, i64) {
    origins.sort_unstable();
    (origins[origins.len() / 2 - 1], origins[origins.len() / 2])
}

impl PeerClocks {
    /// Returns how far one more clock could move the agreed time forward, if the known clocks are tied.
    pub fn tie_ms(&self) -> Option<u64> {
        Some(self.tie_ms.load(Ordering::Relaxed)).filter(|ms| *ms > 0)
    }

    /// Returns whether the clock of a peer was read recently.
    pub fn knows(&self, peer: NodeId) -> bool {
        #[cfg(debug_assertions)]
        if planted(Bug::LedBeforeClocksCompared) {
            return true;
        }
        self.readings.lock().peers.get(&peer).is_some_and(|(_, intervals)| *intervals > 0)
    }

    /// Records the response to a ping that has just arrived.
    pub fn record(&self, peer: NodeId, response: &Frame, round_trip: Duration) {
        if response.header.kind == Kind::Done
            && round_trip <= ROUND_TRIP_MAX
            && let Ok(peer_ms) = codec::decode(&response.head)
        {
            let origin = agreed_time::origin_of(Duration::from_millis(peer_ms) + round_trip / 2);
            let mut readings = self.readings.lock();
            readings.record(peer, origin);
            self.publish(&mut readings);
        }
    }

    /// Discards old readings. Must be called after each probe interval.
    pub fn end_interval(&self) {
        let mut readings = self.readings.lock();
        readings.end_interval(agreed_time::origin_of(platform::unix_time()));
        self.publish(&mut readings);
    }

    fn publish(&self, readings: &mut Readings) {
        #[cfg(debug_assertions)]
        if planted(Bug::OwnClockTrusted) {
            return;
        }
        agreed_time::publish(readings.update(agreed_time::origin_of(platform::unix_time())));
        self.tie_ms.store(readings.tie_ms, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn median(readings: &mut Readings, local: i64, peers: &[i64]) -> i64 {
        readings.peers = (1..).map(NodeId).zip(peers.iter().map(|origin| (*origin, 1))).collect();
        let (earliest, latest) = readings.update(local);
        local.clamp(earliest, latest)
    }

    #[test]
    fn most_clocks_decide() {
        let readings = &mut Readings::default();
        assert_eq!(median(readings, 900, &[]), 900);
        assert_eq!(median(readings, 900, &[1, 2]), 2);
        assert_eq!(median(readings, -900, &[1, 2]), 1);
        assert_eq!(median(readings, 2, &[1, 900]), 2);
        assert_eq!(median(readings, 900, &[1, 2, 3, 901]), 3);
        assert_eq!(median(readings, 900, &[1, 901]), 900);
    }

    #[test]
    fn correction_lasts_until_a_better_one_is_known() {
        let after_silence = |readings: &mut Readings, local: i64| {
            readings.update(local);
            (0..2 * READING_INTERVALS).for_each(|_| readings.end_interval(local));
            let (earliest, latest) = readings.update(local);
            local.clamp(earliest, latest)
        };
        let readings = &mut Readings::default();
        assert_eq!(median(readings, 60_000, &[0, 0]), 0);
        assert_eq!(after_silence(readings, 60_000), 0);
        readings.record(NodeId(9), 60_000);
        assert_eq!(after_silence(readings, 60_000), 60_000, "a new peer confirms the local clock");
        assert_eq!(after_silence(readings, 0), 0, "a single node follows its own clock");
    }

    #[test]
    fn tie_at_the_start_lasts_until_two_clocks_agree() {
        for peers in [&[60_000][..], &[0, 60_000]] {
            let readings = &mut Readings::default();
            for _ in 0..2 {
                assert_eq!((median(readings, 60_000, &[0]), readings.tie_ms), (0, 60_000));
            }
            assert_eq!((median(readings, 60_000, peers), readings.tie_ms), (60_000, 0));
            assert_eq!((median(readings, 60_000, &[0]), readings.tie_ms), (60_000, 0));
        }
    }

    #[test]
    fn clock_that_was_not_set_wins_a_tie() {
        let readings = &mut Readings::default();
        assert_eq!(median(readings, 900, &[1]), 1, "the earlier one at first");
        assert_eq!(median(readings, -900, &[1]), 1);
        assert_eq!(median(readings, 1, &[-900]), 1);
        assert_eq!(median(readings, 1, &[900]), 1);
        assert_eq!(median(readings, 901, &[900]), 900, "both were set");
    }
}

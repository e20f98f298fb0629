//! What an owner remembers from one tick to the next, and when its disk counts as hanging.

use super::election_timeout::ElectionTimeout;
use crate::replica::{TICK, Tick};
use shkv_net::distance;
use shkv_proto::NodeId;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// Number of ticks for which other nodes must have stored entries that wait for the same sync here, before the disk counts as hanging.
const OUTPACED_TICKS_MAX: usize = 8;

/// The state of an owner's ticks.
#[derive(Debug, Default)]
pub(super) struct TickState {
    /// Number of ticks so far.
    number: usize,
    /// Time of the last tick, in nanoseconds.
    pub(super) last: u64,
    pub(super) election_timeout: ElectionTimeout,
    /// The nodes that were disconnected at the last tick.
    pub(super) disconnected: SmallVec<NodeId, 4>,
    /// Whether any replica has lost its leader and may campaign early.
    pub(super) is_electing: bool,
    /// The last durable log write at the last tick.
    synced: u64,
    /// Ticks since `synced` last changed in which other nodes were ahead of this node's disk.
    outpaced_ticks: usize,
}

impl TickState {
    /// Returns the next tick, and records how late it is.
    pub(super) fn next(&mut self, now: u64) -> Tick {
        let due = std::mem::replace(&mut self.last, now) + TICK.as_nanos() as u64;
        self.election_timeout.record(now.saturating_sub(due));
        let round_trip = distance::round_trip().as_nanos() as u64;
        self.election_timeout.record(round_trip);
        self.number += 1;
        Tick { now, number: self.number, counts: self.election_timeout.tick(now), round_trip }
    }

    /// Returns whether a sync hangs here while the disks of other nodes work. If all disks are slow, other leaders would not be faster.
    /// Called at each tick with the last durable log write, and whether a quorum has stored entries that are not durable here.
    pub(super) fn has_hanging_disk(&mut self, synced: u64, is_outpaced: bool) -> bool {
        if std::mem::replace(&mut self.synced, synced) != synced {
            self.outpaced_ticks = 0;
        } else if is_outpaced {
            self.outpaced_ticks += 1;
            if self.outpaced_ticks == OUTPACED_TICKS_MAX {
                tracing::warn!("a sync of the log hangs; nodes with working disks take over the leaderships");
            }
        }
        self.outpaced_ticks >= OUTPACED_TICKS_MAX
    }
}

/// What the last check of an idle owner has seen.
/// Reads are fastest from a memtable, so each cause starts only one.
#[derive(Default)]
pub(super) struct IdleState {
    /// Time of the last check, or of the last tick in which the owner was not idle.
    pub(super) since: u64,
    pub(super) log_bytes: u64,
    /// The revision and the number of tombstones of each shard that had rows in its memtable.
    pub(super) unflushed: BTreeMap<u32, (u64, usize)>,
}

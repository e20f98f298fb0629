//! The work that may be in flight in each lane. Pure: the time is an argument.
//!
//! A lane may hold as much as it has finished within the last *target* time, and its share of a fixed allowance. So
//! its window grows while work takes less than the target, and shrinks while it takes longer, whatever the bottleneck
//! is. Lanes with one bottleneck divide its throughput, so their sum is bounded in the same way. A lane that finishes
//! nothing admits nothing, and takes nothing from the windows of the others. While shards finish writes late,
//! the allowance for writes is smaller, so that they wait where a client can still take them back.

use crate::member;
use crate::platform::{FAULT_WINDOWS_UNBOUNDED, has_fault};
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// The target between near members.
pub(super) const TARGET_MIN: Duration = Duration::from_millis(250);
/// Cost that the busy lanes together may hold beyond their throughput. It grows in proportion to the target.
const ALLOWANCE: f64 = 8_192.0;
const TINY_ALLOWANCE: f64 = 64.0;
/// Number of pieces of work that a lane may hold at any cost, so that one long piece stops no other.
pub(super) const PIECES_MIN: usize = 3;
/// Maximum cost of [`WorkSize::Small`].
const SMALL_COST_MAX: u64 = 256;
/// The same for reads. Each unit of their cost can be a read of the disk, for which a cached key should not wait.
const SMALL_READ_COST_MAX: u64 = 32;
/// Number of idle lanes above which they are dropped. Each reshard leaves some behind.
const IDLE_LANES_MAX: usize = 4_096;

/// Work that waits for the same things, and takes similar times.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Lane {
    /// What may hold it up.
    pub resource: Resource,
    /// What it does. The throughput of gets must not admit a burst of scripts.
    pub class: WorkClass,
    /// How much of it comes at once. Single requests do not wait behind pipelines.
    pub size: WorkSize,
}

/// What can be slow or unavailable while other work is not.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Resource {
    /// One shard.
    Shard(ShardId),
    /// Several shards of a keyspace; `None` if that does not exist yet.
    Keyspace(Option<KeyspaceId>),
    /// A key for which commands wait already, by a part of its hash.
    BusyKey(u8),
}

/// A kind of work, from the cheapest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum WorkClass {
    /// Reads that are forwarded as they are.
    Read,
    /// Writes that are forwarded as they are.
    Write,
    /// Commands that are evaluated in the balancer.
    Command,
    /// Scripts.
    Script,
    /// Commands on all keys.
    Listing,
}

impl WorkClass {
    /// Returns the cost of one small request. It only decides how many an idle lane admits.
    #[must_use]
    pub const fn cost(self) -> u64 {
        match self {
            Self::Read | Self::Write => 1,
            Self::Command => 8,
            Self::Script => 32,
            Self::Listing => 128,
        }
    }
}

/// The size of a piece of work.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum WorkSize {
    /// A request, or a few.
    Small,
    /// A large request, or the start of a long pipeline.
    Large,
    /// More of a connection that has work in flight.
    Continued,
}

impl WorkSize {
    /// Returns the size of work that continues no other.
    #[must_use]
    pub fn of(class: WorkClass, cost: u64) -> Self {
        let cost_max = if class == WorkClass::Read { SMALL_READ_COST_MAX } else { SMALL_COST_MAX };
        if cost <= cost_max { Self::Small } else { Self::Large }
    }
}

/// Work that leaves its lane.
#[derive(Clone, Copy, Debug)]
pub(super) struct Finished {
    pub(super) cost: u64,
    /// `None` if it was not started.
    pub(super) latency: Option<Duration>,
    pub(super) at: Instant,
}

/// The windows of all lanes, with waiters of the type `W`.
///
/// # Invariants
/// * A lane with waiters holds work, whose end admits the next of them. So no timer is needed.
/// * `busy` is the number of lanes that hold work.
#[derive(Debug)]
pub(super) struct Windows<W> {
    lanes: BTreeMap<Lane, Window<W>>,
    pub(super) busy: usize,
    allowance: f64,
    /// The part of the allowance that lanes which may write have, and until when; `None` if they have all of it.
    reduced: Option<(f64, Instant)>,
}

#[derive(Debug)]
struct Window<W> {
    /// Cost of the work in flight.
    held: u64,
    /// Number of its pieces.
    pieces: usize,
    /// Cost of the finished work at `updated`. It decays, so that it equals the throughput times the target.
    finished: f64,
    updated: Instant,
    waiters: VecDeque<(W, u64)>,
}

impl<W> Default for Windows<W> {
    fn default() -> Self {
        let allowance = member::limits().windows.select(ALLOWANCE, TINY_ALLOWANCE);
        Self { lanes: BTreeMap::new(), busy: 0, allowance, reduced: None }
    }
}

impl<W> Window<W> {
    /// Returns whether it may hold more. `share` is its part of the allowance.
    fn has_room(&self, share: f64, finished: impl FnOnce() -> f64) -> bool {
        let excess = self.held as f64 - share;
        self.pieces < PIECES_MIN || excess < 0.0 || excess < finished() || has_fault(FAULT_WINDOWS_UNBOUNDED)
    }

    fn add(&mut self, cost: u64) {
        self.held += cost;
        self.pieces += 1;
    }

    fn finished_at(&self, now: Instant, target: Duration) -> f64 {
        self.finished * (-(now - self.updated).div_duration_f64(target)).exp()
    }
}

impl<W> Windows<W> {
    /// Leaves the lanes that may write only a part of the allowance.
    pub(super) fn reduce_allowance(&mut self, part: f64, until: Instant) {
        self.reduced = Some((part, until));
    }

    /// Returns a lane's share of the allowance.
    fn share(&self, lane: Lane, target: Duration) -> f64 {
        let part = self.reduced.filter(|_| lane.class != WorkClass::Read).map_or(1.0, |(part, _)| part);
        self.allowance * part * target.div_duration_f64(TARGET_MIN) / self.busy.max(1) as f64
    }

    /// Adds work to a lane, unless that is full or has waiters. Returns whether it has. The work may exceed the room
    /// that is left, so none is too large.
    pub(super) fn try_take(&mut self, lane: Lane, cost: u64, target: Duration, now: impl Fn() -> Instant) -> bool {
        debug_assert!(cost > 0);
        if self.lanes.len() - self.busy > IDLE_LANES_MAX {
            self.lanes.retain(|_, window| window.held > 0);
        }
        let new = || Window { held: 0, pieces: 0, finished: 0.0, updated: now(), waiters: VecDeque::new() };
        let share = self.share(lane, target);
        let window = self.lanes.entry(lane).or_insert_with(new);
        let has_room = window.waiters.is_empty() && window.has_room(share, || window.finished_at(now(), target));
        if has_room {
            self.busy += usize::from(window.held == 0);
            window.add(cost);
        }
        has_room
    }

    /// Queues work that [`Windows::try_take`] has just refused.
    pub(super) fn enqueue(&mut self, lane: Lane, cost: u64, waiter: W) {
        let window = self.lanes.get_mut(&lane).expect("the lane is full");
        debug_assert!(window.held > 0);
        window.waiters.push_back((waiter, cost));
    }

    /// Returns the number of pieces of work that a lane holds, or that wait for it.
    pub(super) fn pieces_in(&self, lane: Lane) -> usize {
        self.lanes.get(&lane).map_or(0, |window| window.pieces + window.waiters.len())
    }

    /// Drops all waiters of a lane that holds work.
    pub(super) fn remove_waiters(&mut self, lane: Lane) {
        self.lanes.get_mut(&lane).expect("the lane holds work").waiters.clear();
    }

    /// Removes work from its lane. Returns the waiters that are admitted in its place, each with its cost.
    pub(super) fn release(
        &mut self,
        lane: Lane,
        Finished { cost, latency, at }: Finished,
        target: Duration,
        is_gone: impl Fn(&W) -> bool,
    ) -> Vec<(W, u64)> {
        self.reduced.take_if(|(_, until)| *until <= at);
        let share = self.share(lane, target);
        let window = self.lanes.get_mut(&lane).expect("the lane holds work");
        // Late work counts in part. A window that ends all at once, in a commit or a timeout, would otherwise only grow.
        let weight = latency.map_or(0.0, |latency| target.div_duration_f64(latency.max(target)));
        window.finished = window.finished_at(at, target) + cost as f64 * weight;
        window.updated = window.updated.max(at);
        window.held -= cost;
        window.pieces -= 1;
        let mut admitted = Vec::new();
        while window.has_room(share, || window.finished)
            && let Some((waiter, cost)) = window.waiters.pop_front()
        {
            if !is_gone(&waiter) {
                window.add(cost);
                admitted.push((waiter, cost));
            }
        }
        self.busy -= usize::from(window.held == 0);
        admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COST: u64 = 100;
    const MS: Duration = Duration::from_millis(1);

    fn lane(shard: u32) -> Lane {
        Lane { resource: Resource::Shard(ShardId(shard)), class: WorkClass::Write, size: WorkSize::Small }
    }

    /// Offers 20,000 requests at once to `lanes` lanes with one server, which takes `service` for each and is `distance`
    /// away. Returns the longest latency, and the time of all.
    fn burst(windows: &mut Windows<()>, lanes: u32, service: Duration, distance: Duration) -> (Duration, Duration) {
        let began = Instant::now();
        let mut in_flight = VecDeque::new();
        for lane in (0..20_000).map(|number| lane(number % lanes)) {
            match windows.try_take(lane, COST, TARGET_MIN, || began) {
                true => in_flight.push_back((lane, began)),
                false => windows.enqueue(lane, COST, ()),
            }
        }
        let mut now = began;
        let mut latencies = Vec::new();
        while let Some((lane, started)) = in_flight.pop_front() {
            now = now.max(started + distance) + service;
            latencies.push(now - started);
            let finished = Finished { cost: COST, latency: Some(now - started), at: now };
            in_flight.extend(windows.release(lane, finished, TARGET_MIN, |()| false).iter().map(|_| (lane, now)));
        }
        assert_eq!(latencies.len(), 20_000);
        (latencies.into_iter().max().unwrap(), now - began)
    }

    #[test]
    fn latency_stays_near_the_target_at_any_throughput() {
        for (lanes, service) in [(1, MS / 10), (1, MS * 4), (50, MS * 4)] {
            let (latency, total) = burst(&mut Windows::default(), lanes, service, Duration::ZERO);
            assert!(latency < TARGET_MIN * 4, "{latency:?} with {lanes} lanes and {service:?}");
            assert_eq!(total, service * 20_000, "the server was idle");
        }
    }

    #[test]
    fn window_grows_with_the_distance_despite_stuck_lanes() {
        let mut windows = Windows::default();
        for stuck in 1..20 {
            while windows.try_take(lane(stuck), COST, TARGET_MIN, Instant::now) {}
        }
        let (_, total) = burst(&mut windows, 1, MS / 20, MS * 40);
        assert!(total < MS * 1_500, "{total:?}; the allowance alone takes minutes");
    }

    #[test]
    fn timeouts_do_not_grow_a_window() {
        let mut windows = Windows::<()>::default();
        let mut now = Instant::now();
        for _ in 0..20 {
            let count = (0..).take_while(|_| windows.try_take(lane(1), COST, TARGET_MIN, || now)).count();
            assert!((80..100).contains(&count), "{count}");
            now += TARGET_MIN * 10;
            let finished = Finished { cost: COST, latency: Some(TARGET_MIN * 10), at: now };
            (0..count).for_each(|_| drop(windows.release(lane(1), finished, TARGET_MIN, |()| false)));
        }
    }
}

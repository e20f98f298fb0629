//! Keeps a process from starting more work than it can finish. All its front ends share one [`FlowControl`].
//!
//! Work can wait in two places, and each has a bound. The [`Pacer`] bounds what waits for the threads of the runtime,
//! so that heartbeats and probes, which bypass it, run soon. The windows bound what is in flight, and so what waits for
//! nodes, disks and the threads of scripts.

#![expect(clippy::disallowed_methods, reason = "reads the clock: measures waits and throughput")]

mod pacer;
mod slow_shards;
mod window;

use crate::distance::PeerTime;
use crate::{member, platform};
pub use pacer::Pacer;
use parking_lot::Mutex;
use shkv_proto::ShardId;
use shkv_proto::message::Failure;
use slow_shards::SlowShards;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use window::{Finished, TARGET_MIN, Windows};
pub use window::{Lane, Resource, WorkClass, WorkSize};

/// Bytes of a request that add 1 to its [cost](WorkClass::cost).
pub const COST_BYTES: usize = 256;
/// Suggested delay before work that was refused is repeated.
pub const RETRY_AFTER_MS: u32 = 100;
/// Time without progress after which work that has no deadline of a client fails.
pub const STALL_TIMEOUT: PeerTime = PeerTime::new(Duration::from_millis(2_500), 16);
/// Time within which the work in flight should be finished.
const TARGET: PeerTime = PeerTime::new(TARGET_MIN, 6);
/// Number of syncs for which the target has time. A slow disk needs as much in flight as a far member.
const TARGET_SYNCS: u32 = 8;
/// Maximum target for that reason: half of [`STALL_TIMEOUT`].
const DISK_TARGET_MAX: Duration = TARGET_MIN.saturating_mul(5);
/// Wait from which work counts as delayed.
const DELAY_MIN: Duration = Duration::from_millis(100);
/// Time without a delay that ends a series of them.
const OVERLOADED_FOR: Duration = Duration::from_secs(5);
/// Number of delays in a series from which the process is overloaded. A short stall of the machine causes fewer.
const OVERLOAD_DELAYS_MIN: u64 = 10;

/// The pacer and the windows of a balancer.
#[derive(Debug, Default)]
pub struct FlowControl {
    pacer: Pacer,
    windows: Mutex<Windows<Waiter>>,
    delays: Mutex<Delays>,
    slow_shards: Mutex<SlowShards>,
    sync_us: AtomicU32,
}

#[derive(Debug)]
struct Waiter {
    since: Instant,
    sender: oneshot::Sender<Permit>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Delays {
    count: u64,
    in_series: u64,
    last: Option<Instant>,
}

impl Delays {
    fn current_series(&self) -> u64 {
        if self.last.is_some_and(|last| last.elapsed() < OVERLOADED_FOR) { self.in_series } else { 0 }
    }

    fn is_overload(&self) -> bool {
        self.current_series() >= OVERLOAD_DELAYS_MIN
    }
}

/// The result of asking for room in a lane.
#[derive(Debug)]
pub enum Admission {
    /// The work may start.
    Granted(Permit),
    /// It has a place in the lane's queue until this is dropped.
    Queued(oneshot::Receiver<Permit>),
}

impl Admission {
    /// Waits until the work may start.
    ///
    /// # Errors
    /// The work in flight in its lane has failed as [unavailable](Permit::fail).
    pub async fn granted(self) -> Result<Permit, Failure> {
        match self {
            Self::Granted(permit) => Ok(permit),
            Self::Queued(receiver) => receiver.await.map_err(|_| Failure::Busy {
                retry_after_ms: RETRY_AFTER_MS,
                text: "it has waited behind requests whose shard is unavailable".into(),
            }),
        }
    }
}

/// Room in a lane. Dropping it admits the next work.
#[derive(Debug)]
pub struct Permit {
    flow_control: Arc<FlowControl>,
    lane: Lane,
    cost: u64,
    started: Option<Instant>,
}

impl Permit {
    /// Returns its lane.
    #[must_use]
    pub fn lane(&self) -> Lane {
        self.lane
    }

    /// Records that the work starts. Work that never does adds nothing to the throughput of its lane.
    pub fn start(&mut self, now: Instant) {
        self.started = Some(now);
    }

    /// Records that the work has failed as unavailable, and refuses the waiters of its lane. They would otherwise fail a
    /// few at a time, while their clients time out and repeat them. A quick failure has held up nobody.
    pub fn fail(&self) {
        if self.started.is_some_and(|started| self.flow_control.is_late(started.elapsed())) {
            self.flow_control.windows.lock().remove_waiters(self.lane);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Self { flow_control, lane, cost, started } = &*self;
        let now = Instant::now();
        let finished = Finished { cost: *cost, latency: started.map(|started| now - started), at: now };
        let is_gone = |waiter: &Waiter| waiter.sender.is_closed();
        let admitted = flow_control.windows.lock().release(*lane, finished, flow_control.target(), is_gone);
        for (waiter, cost) in admitted {
            flow_control.record_wait(now - waiter.since);
            drop(waiter.sender.send(flow_control.permit(*lane, cost))); // without a receiver, the permit is released
        }
    }
}

impl FlowControl {
    /// Creates the flow control of the current member, whose node reports its overload.
    #[must_use]
    pub fn of_member() -> Arc<Self> {
        let flow_control = Arc::default();
        member::with(|member| *member.flow_control.lock() = Arc::downgrade(&flow_control));
        flow_control
    }

    #[cfg(debug_assertions)]
    pub(crate) fn busy_lanes(&self) -> usize {
        self.windows.lock().busy
    }

    /// Returns whether [`FlowControl::pace`] would wait.
    #[must_use]
    pub fn must_pace(&self) -> bool {
        self.pacer.must_wait()
    }

    /// Waits until the runtime has time for a client's next requests. Cancel-safe.
    pub async fn pace(&self) {
        self.record_wait(self.pacer.pace().await);
    }

    /// Returns room in a lane, unless the work would have to wait.
    #[must_use]
    pub fn try_admit(self: &Arc<Self>, lane: Lane, cost: u64) -> Option<Permit> {
        let has_room = self.windows.lock().try_take(lane, cost, self.target(), Instant::now);
        has_room.then(|| self.permit(lane, cost))
    }

    /// Requests room in a lane. Callers are admitted in the order of their calls.
    #[must_use]
    pub fn admit(self: &Arc<Self>, lane: Lane, cost: u64) -> Admission {
        let mut windows = self.windows.lock();
        if windows.try_take(lane, cost, self.target(), Instant::now) {
            return Admission::Granted(self.permit(lane, cost));
        }
        let (sender, receiver) = oneshot::channel();
        windows.enqueue(lane, cost, Waiter { since: Instant::now(), sender });
        Admission::Queued(receiver)
    }

    /// Returns the number of permits and waiters of a lane.
    #[must_use]
    pub fn pieces_in(&self, lane: Lane) -> usize {
        self.windows.lock().pieces_in(lane)
    }

    /// Returns whether work is delayed again and again.
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        self.delays.lock().is_overload()
    }

    /// Returns how often work has been delayed.
    #[must_use]
    pub fn delays(&self) -> u64 {
        self.delays.lock().count
    }

    /// Records that a shard has applied a write that was started at `started`.
    pub fn record_write(&self, shard: ShardId, started: Instant) {
        let latency = started.elapsed();
        if self.is_late(latency) {
            let until = self.record_progress(shard);
            self.windows.lock().reduce_allowance(self.target().div_duration_f64(latency), until);
        }
    }

    /// Records that a shard has answered a read that was started at `started`.
    pub fn record_read(&self, shard: ShardId, started: Instant) {
        if self.is_late(started.elapsed()) {
            self.record_progress(shard);
        }
    }

    /// Returns whether a time exceeds the one within which the work in flight should be finished.
    #[must_use]
    pub fn is_late(&self, latency: Duration) -> bool {
        latency > TARGET_MIN && latency > self.target()
    }

    /// Records that a shard has finished a request late. Returns the time until which it counts as advancing.
    pub(crate) fn record_progress(&self, shard: ShardId) -> Instant {
        let now = Instant::now();
        let until = now + STALL_TIMEOUT.get();
        self.slow_shards.lock().record(shard, now, until);
        until
    }

    /// Returns the time until which the requests to a shard should not time out, because it is slow but advances. For
    /// `None`, returns the latest such time of any shard. The time may have passed.
    #[must_use]
    pub fn advancing_until(&self, shard: Option<ShardId>) -> Option<Instant> {
        self.slow_shards.lock().advancing_until(shard).filter(|_| !platform::has_fault(platform::FAULT_SLOW_IS_DEAD))
    }

    /// Sets the usual time of a sync at the nodes.
    pub fn set_sync_us(&self, sync_us: u32) {
        self.sync_us.store(sync_us, Ordering::Relaxed);
    }

    fn target(&self) -> Duration {
        let sync = Duration::from_micros(self.sync_us.load(Ordering::Relaxed).into());
        TARGET.get().max(DISK_TARGET_MAX.min(sync * TARGET_SYNCS))
    }

    fn permit(self: &Arc<Self>, lane: Lane, cost: u64) -> Permit {
        Permit { flow_control: self.clone(), lane, cost, started: None }
    }

    /// Records the end of a wait. Callers need it only for work that times out.
    pub fn record_wait(&self, waited: Duration) {
        if waited >= DELAY_MIN {
            let mut delays = self.delays.lock();
            *delays =
                Delays { count: delays.count + 1, in_series: delays.current_series() + 1, last: Some(Instant::now()) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn departed_waiters_leave_their_room_to_the_next() {
        let flow_control = Arc::new(FlowControl::default());
        let lane = Lane { resource: Resource::Shard(ShardId(1)), class: WorkClass::Write, size: WorkSize::Large };
        let _others = [(); window::PIECES_MIN - 1].map(|()| flow_control.admit(lane, 1 << 20));
        let [first, gone, granted_in_vain, last] = [(); 4].map(|()| flow_control.admit(lane, 1 << 20));
        tokio::time::advance(DELAY_MIN).await;
        drop((gone, first, granted_in_vain));
        let permit = last.granted().await.unwrap();
        assert!(flow_control.try_admit(lane, 1).is_none());
        drop(permit);
        assert!(flow_control.try_admit(lane, 1).is_some());
        assert_eq!(flow_control.delays(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn late_failure_refuses_the_waiters_of_its_lane() {
        let flow_control = Arc::new(FlowControl::default());
        let lane = |shard| Lane { resource: Resource::Shard(shard), class: WorkClass::Write, size: WorkSize::Large };
        let fill = |lane| (Vec::from_iter(std::iter::from_fn(|| flow_control.try_admit(lane, 1 << 20))), lane);
        let mut lanes = [1, 2, 3].map(|shard| fill(lane(ShardId(shard))));
        let waiters = lanes.each_ref().map(|(_, lane)| flow_control.admit(*lane, 1));
        lanes.iter_mut().for_each(|(permits, _)| permits[0].start(Instant::now()));
        lanes[0].0[0].fail();
        tokio::time::advance(STALL_TIMEOUT.get()).await;
        lanes[1].0[0].fail();
        drop(lanes);
        for (waiter, is_granted) in waiters.into_iter().zip([true, false, true]) {
            assert_eq!(waiter.granted().await.is_ok(), is_granted);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn window_grows_on_slow_disks() {
        let flow_control = Arc::new(FlowControl::default());
        let lane = Lane { resource: Resource::Shard(ShardId(1)), class: WorkClass::Write, size: WorkSize::Large };
        flow_control.set_sync_us(200_000);
        let mut in_flight = 0;
        for _ in 0..3 {
            let mut permits = Vec::from_iter(std::iter::from_fn(|| flow_control.try_admit(lane, 1_000)));
            permits.iter_mut().for_each(|permit| permit.start(Instant::now()));
            tokio::time::advance(Duration::from_millis(600)).await;
            in_flight = permits.len();
        }
        assert!(in_flight > 100, "{in_flight}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_writes_reduce_the_allowance_for_a_while() {
        let flow_control = Arc::new(FlowControl::default());
        let room = |class| {
            let lane = Lane { resource: Resource::Shard(ShardId(1)), class, size: WorkSize::Large };
            Vec::from_iter(std::iter::from_fn(|| flow_control.try_admit(lane, 128))).len()
        };
        let started = Instant::now();
        flow_control.record_write(ShardId(1), started);
        assert_eq!((room(WorkClass::Write), flow_control.advancing_until(None)), (64, None));

        tokio::time::advance(TARGET_MIN * 8).await;
        flow_control.record_write(ShardId(1), started);
        assert_eq!([WorkClass::Write, WorkClass::Read].map(room), [8, 64]);
        let until = [1, 2].map(|shard| flow_control.advancing_until(Some(ShardId(shard))));
        assert_eq!(until, [Some(Instant::now() + STALL_TIMEOUT.get()), None]);

        tokio::time::advance(STALL_TIMEOUT.get()).await;
        assert_eq!([WorkClass::Write; 2].map(room), [8, 64], "the end of any work restores it");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_series_of_delays_is_overload() {
        let flow_control = FlowControl::default();
        for _ in 0..2 {
            for _ in 0..OVERLOAD_DELAYS_MIN {
                flow_control.record_wait(DELAY_MIN / 2);
                assert!(!flow_control.is_overloaded());
                flow_control.record_wait(DELAY_MIN);
            }
            assert!(flow_control.is_overloaded());
            tokio::time::advance(OVERLOADED_FOR).await;
        }
    }
}

//! The one type that limits the memory and the connections that clients can make a member hold.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for how long waiters have got nothing")]

use crate::platform::{FAULT_CHARGE_KEPT, FAULT_NO_OVERDRAFT, has_fault};
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_proto::limits::FRAME_BYTES_MAX;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

/// Bytes that a connection may hold in each direction without a charge. The limits on connections bound their sum.
pub const FREE_BYTES: usize = 64 << 10;
/// Time for which a client may neither send nor read while others need its memory.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);

/// An amount, usually of bytes, that [`Charge`]s share. Clones refer to the same one.
///
/// # Invariants
/// 1. What a task holds is charged before the task waits for anything else: [`Charge::set`] neither waits nor fails.
/// 2. A task that waits for more while it holds some uses `make_room`. The oldest such task gets the only
///    `Overdraft`, and waits only for charges that end without one. So these tasks cannot block each other.
/// 3. Waiters are served in the order of their arrival. One that is dropped leaves the line at once, and a charge that
///    is dropped is returned. A connection drops both as soon as its peer resets it.
#[derive(Clone, Debug)]
pub struct Budget(Arc<State>);

#[derive(Debug)]
struct State {
    name: &'static str,
    limit: usize,
    used: AtomicUsize,
    /// The part of `used` that belongs to requests that need more bytes from their peers.
    incomplete: AtomicUsize,
    is_overdrawn: AtomicBool,
    refusals: AtomicUsize,
    waiters: AtomicUsize,
    /// Its one permit is held by the first waiter.
    line: Semaphore,
    /// Wakes the first waiter.
    changed: Notify,
    /// When a waiter was last served, or the wait started.
    progress: Mutex<Option<Instant>>,
    /// Whether the last waiter has left unserved, and no charge has changed since. The next one continues its wait.
    is_unserved: AtomicBool,
}

/// A reference to a [`Budget`] that does not keep it.
#[derive(Debug)]
pub(crate) struct WeakBudget(Weak<State>);

impl WeakBudget {
    pub(crate) fn upgrade(&self) -> Option<Budget> {
        self.0.upgrade().map(Budget)
    }
}

impl Budget {
    /// Creates a budget. Status shows `name` if its waiters get nothing.
    #[must_use]
    pub fn new(name: &'static str, limit: usize) -> Self {
        Self(Arc::new(State {
            name,
            limit,
            used: AtomicUsize::new(0),
            incomplete: AtomicUsize::new(0),
            is_overdrawn: AtomicBool::new(false),
            refusals: AtomicUsize::new(0),
            waiters: AtomicUsize::new(0),
            line: Semaphore::new(1),
            changed: Notify::new(),
            progress: Mutex::new(None),
            is_unserved: AtomicBool::new(false),
        }))
    }

    pub(crate) fn downgrade(&self) -> WeakBudget {
        WeakBudget(Arc::downgrade(&self.0))
    }

    pub(crate) fn name(&self) -> &'static str {
        self.0.name
    }

    /// Returns the size of the budget.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.0.limit
    }

    /// Returns the sum of all charges, which can exceed the limit.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.used.load(SeqCst)
    }

    /// Returns whether a task waits.
    #[must_use]
    pub fn has_waiters(&self) -> bool {
        self.0.waiters.load(SeqCst) > 0
    }

    /// Returns whether a task waits, or more than half is used.
    #[must_use]
    pub fn is_scarce(&self) -> bool {
        self.is_half_used() || self.has_waiters()
    }

    /// Returns how often [`Charge::try_set`] has failed.
    #[must_use]
    pub fn refusals(&self) -> usize {
        self.0.refusals.load(SeqCst)
    }

    /// Returns for how long tasks have waited while none was served.
    pub(crate) fn stalled_for(&self) -> Duration {
        self.0.progress.lock().filter(|_| self.has_waiters()).map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns a charge of nothing.
    #[must_use]
    pub fn charge(&self) -> Charge {
        Charge { budget: self.clone(), amount: 0, is_incomplete: false }
    }

    /// Like [`Budget::charge`], for a request that needs more bytes from its peer.
    pub(crate) fn incomplete_charge(&self) -> Charge {
        Charge { budget: self.clone(), amount: 0, is_incomplete: true }
    }

    /// Returns a charge, unless it would exceed the limit or overtake a waiter.
    #[must_use]
    pub fn try_acquire(&self, amount: usize) -> Option<Charge> {
        let mut charge = self.charge();
        charge.try_set(amount).then_some(charge)
    }

    /// Waits for a charge. One above the limit is granted when nothing else is charged. The caller must hold no other
    /// charge of this budget. Cancel-safe.
    pub async fn acquire(&self, amount: usize) -> Charge {
        if amount > 0 {
            self.in_order(|| self.take(amount, self.limit().max(amount)).then_some(())).await;
        }
        Charge { budget: self.clone(), amount, is_incomplete: false }
    }

    /// Waits until less than `amount` is used. Cancel-safe.
    pub async fn until_below(&self, amount: usize) {
        self.in_order(|| (self.used() < amount).then_some(())).await;
    }

    /// Waits until an incomplete request may grow. While more than half is used, only the holder of the overdraft may.
    /// Cancel-safe.
    pub(crate) async fn make_room(&self) -> Option<Overdraft> {
        let State { limit, incomplete, is_overdrawn, .. } = &*self.0;
        let grant = || {
            if !self.is_half_used() {
                return Some(None);
            }
            // Incomplete requests beyond their half are ignored: they wait for the caller.
            let excess = incomplete.load(SeqCst).saturating_sub(limit / 2);
            let excess = if has_fault(FAULT_NO_OVERDRAFT) { 0 } else { excess };
            let fits = self.used().saturating_sub(excess) + FRAME_BYTES_MAX.min(limit / 3) <= *limit;
            (fits && !is_overdrawn.swap(true, SeqCst)).then(|| Some(Overdraft(self.clone())))
        };
        self.in_order(grant).await
    }

    pub(crate) fn is_half_used(&self) -> bool {
        self.used() > self.limit() / 2
    }

    fn take(&self, amount: usize, limit: usize) -> bool {
        let add = |used: usize| used.checked_add(amount).filter(|sum| *sum <= limit);
        self.0.used.try_update(SeqCst, SeqCst, add).is_ok()
    }

    /// Waits until all earlier waiters are served, and then until `grant` succeeds.
    async fn in_order<T>(&self, grant: impl Fn() -> Option<T>) -> T {
        if !self.has_waiters()
            && let Some(granted) = grant()
        {
            return granted;
        }
        let waiting = async {
            let mut waiter = Waiter::new(&self.0);
            let _first = self.0.line.acquire().await;
            loop {
                let changed = self.0.changed.notified();
                if let Some(granted) = grant() {
                    *self.0.progress.lock() = Some(Instant::now());
                    waiter.is_served = true;
                    return granted;
                }
                changed.await;
            }
        };
        Box::pin(waiting).await // most callers do not wait
    }

    fn wake(&self) {
        if self.has_waiters() {
            self.0.changed.notify_waiters();
        } else if self.0.is_unserved.load(SeqCst) {
            self.0.is_unserved.store(false, SeqCst);
        }
    }
}

/// Counts a task among the waiters.
struct Waiter<'a> {
    state: &'a State,
    is_served: bool,
}

impl<'a> Waiter<'a> {
    fn new(state: &'a State) -> Self {
        let mut progress = state.progress.lock();
        if state.waiters.fetch_add(1, SeqCst) == 0 && !state.is_unserved.load(SeqCst) {
            *progress = Some(Instant::now());
        }
        Self { state, is_served: false }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.state.is_unserved.store(!self.is_served, SeqCst);
        self.state.waiters.fetch_sub(1, SeqCst);
    }
}

/// The right to complete one request, even beyond the limit.
#[derive(Debug)]
pub(crate) struct Overdraft(Budget);

impl Drop for Overdraft {
    fn drop(&mut self) {
        let was_overdrawn = self.0.0.is_overdrawn.swap(false, SeqCst);
        debug_assert!(was_overdrawn);
        self.0.wake();
    }
}

/// A part of a [`Budget`], until this is dropped.
#[derive(Debug)]
pub struct Charge {
    budget: Budget,
    amount: usize,
    is_incomplete: bool,
}

impl Charge {
    /// Returns the charged amount.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Returns the budget.
    #[must_use]
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Records an amount that exists already, also beyond the limit.
    #[inline]
    pub fn set(&mut self, amount: usize) {
        if amount == self.amount {
            return;
        }
        let change = amount.wrapping_sub(std::mem::replace(&mut self.amount, amount));
        if self.is_incomplete {
            self.budget.0.incomplete.fetch_add(change, SeqCst);
        }
        self.budget.0.used.fetch_add(change, SeqCst);
        self.budget.wake();
    }

    /// Changes the amount, unless it would grow beyond the limit or overtake a waiter. Returns whether it has.
    #[must_use]
    pub fn try_set(&mut self, amount: usize) -> bool {
        debug_assert!(!self.is_incomplete);
        if amount <= self.amount {
            self.set(amount);
        } else if !self.budget.has_waiters() && self.budget.take(amount - self.amount, self.budget.limit()) {
            self.amount = amount;
        } else {
            self.budget.0.refusals.fetch_add(1, SeqCst);
        }
        self.amount == amount
    }

    /// Moves up to `amount` into a new charge.
    #[must_use]
    pub fn split(&mut self, amount: usize) -> Self {
        let amount = amount.min(self.amount);
        self.amount -= amount;
        Self { budget: self.budget.clone(), amount, is_incomplete: self.is_incomplete }
    }

    /// Returns bytes that keep the charge until their last clone is dropped.
    #[must_use]
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ChargedBytes { bytes, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if !(self.is_incomplete && has_fault(FAULT_CHARGE_KEPT)) {
            self.set(0);
        }
    }
}

struct ChargedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests;

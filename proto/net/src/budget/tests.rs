//! The invariants of a budget, for any order of events.

use super::*;
use proptest::prelude::*;
use std::pin::Pin;
use std::task::{Context, Poll, Wake, Waker};

const LIMIT: usize = 900;
/// The largest request, and the bytes of one read.
const REQUEST_MAX: usize = LIMIT / 3;
const READ_MAX: usize = 50;

/// A future that is polled only after it was woken, so that a lost wake-up leaves it pending.
struct Task<T> {
    future: Pin<Box<dyn Future<Output = T>>>,
    is_woken: Arc<Woken>,
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, SeqCst);
    }
}

impl<T> Task<T> {
    fn new(future: impl Future<Output = T> + 'static) -> Self {
        Self { future: Box::pin(future), is_woken: Arc::new(Woken(AtomicBool::new(true))) }
    }

    fn poll(&mut self) -> Poll<T> {
        if !self.is_woken.0.swap(false, SeqCst) {
            return Poll::Pending;
        }
        self.future.as_mut().poll(&mut Context::from_waker(&Waker::from(self.is_woken.clone())))
    }
}

/// A request whose bytes arrive in parts.
struct Upload {
    charge: Charge,
    bytes: usize,
    overdraft: Option<Overdraft>,
    waiting: Option<Task<Option<Overdraft>>>,
}

impl Upload {
    /// Reads once if it may. Returns the charge of the request when that is complete.
    fn read(&mut self) -> Option<Charge> {
        let budget = self.charge.budget().clone();
        if self.overdraft.is_none() {
            let waiter = budget.clone();
            let waiting = self.waiting.get_or_insert_with(|| Task::new(async move { waiter.make_room().await }));
            let Poll::Ready(overdraft) = waiting.poll() else { return None };
            self.overdraft = overdraft;
            self.waiting = None;
        }
        self.charge.set(self.bytes.min(self.charge.amount() + READ_MAX));
        (self.charge.amount() == self.bytes).then(|| {
            let mut complete = budget.charge();
            complete.set(self.bytes);
            complete
        })
    }
}

proptest! {
    #[test]
    fn waiters_are_served_in_order_within_the_limit(
        events in prop::collection::vec((0..5, 1..LIMIT + 200, any::<prop::sample::Index>()), 0..200),
    ) {
        let budget = Budget::new("test", LIMIT);
        let mut held: Vec<Charge> = vec![];
        let mut waiting: Vec<(usize, Task<Charge>)> = vec![];
        for (event, amount, index) in events {
            match event {
                0 | 1 => {
                    let budget = budget.clone();
                    waiting.push((amount, Task::new(async move { budget.acquire(amount).await })));
                }
                2 if !held.is_empty() => drop(held.remove(index.index(held.len()))),
                3 if !waiting.is_empty() => drop(waiting.remove(index.index(waiting.len()))),
                _ => {
                    let charge = budget.try_acquire(amount);
                    prop_assert!(charge.is_none() || waiting.is_empty(), "a waiter was overtaken");
                    held.extend(charge);
                }
            }
            while let Some((_, first)) = waiting.first_mut()
                && let Poll::Ready(charge) = first.poll()
            {
                held.push(charge);
                waiting.remove(0);
            }
            prop_assert!(waiting.iter_mut().all(|(_, later)| later.poll().is_pending()), "a waiter was overtaken");
            let used: usize = held.iter().map(Charge::amount).sum();
            prop_assert_eq!((budget.used(), budget.has_waiters()), (used, !waiting.is_empty()));
            prop_assert!(used <= LIMIT || held.len() == 1);
            prop_assert!(waiting.first().is_none_or(|(amount, _)| used > 0 && used + amount > LIMIT), "it waits in vain");
        }
    }

    #[test]
    fn incomplete_requests_all_end(
        events in prop::collection::vec((0..8, 1..=REQUEST_MAX, any::<prop::sample::Index>()), 0..400),
    ) {
        let budget = Budget::new("test", LIMIT);
        let mut uploads: Vec<Upload> = vec![];
        let mut complete: Vec<Charge> = vec![];
        for (event, bytes, index) in events {
            match event {
                0 | 1 => {
                    let mut charge = budget.incomplete_charge();
                    charge.set(bytes.min(READ_MAX)); // the first read needs no room
                    uploads.push(Upload { charge, bytes, overdraft: None, waiting: None });
                }
                2 if !complete.is_empty() => drop(complete.remove(index.index(complete.len()))),
                3 if !uploads.is_empty() => drop(uploads.remove(index.index(uploads.len()))), // its peer has gone
                _ if !uploads.is_empty() => {
                    let at = index.index(uploads.len());
                    let before = uploads[at].charge.amount();
                    let was_scarce = budget.is_half_used();
                    let charge = uploads[at].read();
                    let has_grown = uploads[at].charge.amount() > before;
                    prop_assert!(!(was_scarce && has_grown) || uploads[at].overdraft.is_some());
                    complete.extend(charge.inspect(|_| drop(uploads.remove(at))));
                }
                _ => {}
            }
            let charges = uploads.iter().map(|upload| &upload.charge).chain(&complete);
            prop_assert_eq!(budget.used(), charges.map(Charge::amount).sum::<usize>());
            prop_assert!(uploads.iter().filter(|upload| upload.overdraft.is_some()).count() <= 1);
        }
        drop(complete);
        for _ in 0..uploads.len() * (REQUEST_MAX / READ_MAX + 2) {
            uploads.retain_mut(|upload| upload.read().is_none());
        }
        prop_assert_eq!((uploads.len(), budget.used(), budget.has_waiters()), (0, 0, false));
    }
}

#[tokio::test(start_paused = true)]
async fn stall_counts_from_the_last_grant() {
    let budget = Budget::new("test", 1);
    let held = budget.acquire(1).await;
    let wait = || {
        let budget = budget.clone();
        tokio::spawn(async move { budget.acquire(1).await })
    };
    let [first, second] = [wait(), wait()];
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert_eq!(budget.stalled_for().as_secs(), 7);
    drop(held);
    let held = first.await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(budget.stalled_for().as_secs(), 1);
    drop(held);
    let _held = second.await.unwrap();
    assert_eq!(budget.stalled_for(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn stall_includes_waiters_that_have_left_unserved() {
    let budget = Budget::new("test", 1);
    let wait_in_vain = async || {
        tokio::select! {
            _ = budget.acquire(1) => panic!("it is granted"),
            stalled = async {
                tokio::time::sleep(Duration::from_secs(5)).await;
                budget.stalled_for().as_secs()
            } => stalled,
        }
    };
    let held = budget.acquire(1).await;
    assert_eq!([wait_in_vain().await, wait_in_vain().await], [5, 10]);
    drop(held);
    let _held = budget.acquire(1).await;
    assert_eq!(wait_in_vain().await, 5);
}

//! One queue per key. A request may start when it is the first in the queues of all its keys, and no batch holds one of them. All queues
//! have the order of arrival, so there is neither deadlock nor starvation. A request that turns out to need more keys returns to the
//! queues at the place of its arrival. Pure.

use super::transaction::{NO_TICKET, Request};
use parking_lot::Mutex;
use shkv_proto::access::Caller;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of requests in a batch.
const BATCH_REQUESTS_MAX: usize = 4_096;
/// Number of keys from which a batch takes no further request.
const BATCH_KEYS_MAX: usize = 4_100;
/// Maximum difference between the deadlines in a batch. A batch works until its latest deadline.
const DEADLINE_SPREAD_MAX: Duration = Duration::from_millis(250);

/// Requests that are executed together, in order, and the keys that they hold. They have the same database and the same caller.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) requests: VecDeque<Request>,
    pub(super) keys: BTreeSet<u64>,
}

/// The waiting requests of a balancer.
#[derive(Debug, Default)]
pub(super) struct Queues(Mutex<Table>);

/// # Invariants
/// * A waiting request is in the queue of each of its keys.
/// * Each queue is held or has a request, and its tickets ascend.
/// * No waiting request may start.
#[derive(Debug, Default)]
struct Table {
    next_ticket: u64,
    waiting: BTreeMap<u64, Request>,
    queues: BTreeMap<u64, Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// Whether a running batch holds the key.
    is_held: bool,
    tickets: VecDeque<u64>,
}

impl Queues {
    /// Adds requests. Returns the batches that can start.
    pub(super) fn push(&self, requests: Vec<Request>) -> Vec<Batch> {
        let table = &mut *self.0.lock();
        let first = table.next_ticket;
        for request in requests {
            table.insert(request);
        }
        (first..table.next_ticket).filter_map(|ticket| table.start(ticket)).collect()
    }

    /// Adds keys to those that the batch of `ticket` holds, unless one is held, or an earlier request waits for it. Returns whether it has.
    pub(super) fn try_hold(&self, held: &mut BTreeSet<u64>, keys: &[u64], ticket: u64) -> bool {
        let queues = &mut self.0.lock().queues;
        let is_free = |queue: &Queue| !queue.is_held && queue.tickets.front().is_none_or(|first| *first > ticket);
        if !keys.iter().filter_map(|key| queues.get(key)).all(is_free) {
            return false;
        }
        keys.iter().for_each(|key| queues.entry(*key).or_default().is_held = true);
        held.extend(keys);
        true
    }

    /// Releases the keys of a batch, and returns its unfinished requests to the queues. Returns the batches that can start.
    pub(super) fn release(&self, Batch { requests, keys }: Batch) -> Vec<Batch> {
        let table = &mut *self.0.lock();
        let mut tickets: BTreeSet<u64> = requests.into_iter().map(|request| table.insert(request)).collect();
        tickets.extend(keys.into_iter().filter_map(|key| table.change(key, |queue| queue.is_held = false)));
        tickets.into_iter().filter_map(|ticket| table.start(ticket)).collect()
    }

    /// Removes the requests whose deadline has passed, except those behind a running command of their own connection: replies are sent in
    /// order anyway. Returns them, and the batches that can start.
    pub(super) fn remove_late(&self, now: Instant) -> (Vec<Request>, Vec<Batch>) {
        let table = &mut *self.0.lock();
        let is_late = |_: &u64, request: &mut Request| {
            request.deadline.at() <= now
                && request.connection.is_none_or(|connection| !table.queues[&connection].is_held)
        };
        let late: Vec<Request> = table.waiting.extract_if(.., is_late).map(|(_, request)| request).collect();
        let mut tickets = BTreeSet::new();
        for request in &late {
            let leave = |queue: &mut Queue| {
                queue.tickets.remove(queue.tickets.partition_point(|other| *other < request.ticket));
            };
            tickets.extend(request.keys.iter().filter_map(|key| table.change(*key, leave)));
        }
        (late, tickets.into_iter().filter_map(|ticket| table.start(ticket)).collect())
    }

    /// Moves the deadlines of the waiting requests of a connection.
    pub(super) fn delay(&self, connection: u64, time: Duration) {
        let Table { waiting, queues, .. } = &mut *self.0.lock();
        for ticket in queues.get(&connection).into_iter().flat_map(|queue| &queue.tickets) {
            waiting.get_mut(ticket).into_iter().for_each(|request| request.deadline.due += time);
        }
    }

    /// Returns whether any request runs or waits.
    pub(super) fn is_in_use(&self) -> bool {
        !self.0.lock().queues.is_empty()
    }

    /// Returns whether a batch holds a key, or a request waits for it.
    pub(super) fn has(&self, key: u64) -> bool {
        self.0.lock().queues.contains_key(&key)
    }
}

impl Table {
    /// Adds a request to the queues of its keys. Returns its ticket, which is new unless the request has been queued before.
    fn insert(&mut self, mut request: Request) -> u64 {
        if request.ticket == NO_TICKET {
            request.ticket = self.next_ticket;
            self.next_ticket += 1;
        }
        let ticket = request.ticket;
        for key in &request.keys {
            let tickets = &mut self.queues.entry(*key).or_default().tickets;
            match tickets.back() {
                Some(last) if *last > ticket => {
                    tickets.insert(tickets.partition_point(|other| *other < ticket), ticket);
                }
                Some(_) | None => tickets.push_back(ticket),
            }
        }
        self.waiting.insert(ticket, request);
        ticket
    }

    /// Changes the queue of a key, and removes it if it is unused. Returns its first ticket.
    fn change(&mut self, key: u64, change: impl FnOnce(&mut Queue)) -> Option<u64> {
        let Entry::Occupied(mut queue) = self.queues.entry(key) else { unreachable!("a key in use has a queue") };
        change(queue.get_mut());
        let first = queue.get().tickets.front().copied();
        if first.is_none() && !queue.get().is_held {
            queue.remove();
        }
        first
    }

    /// Starts a batch with a request, if that may start, and with the later requests that wait for nothing but this batch.
    fn start(&mut self, ticket: u64) -> Option<Batch> {
        let (mut batch, mut candidates) = (Batch::default(), BTreeSet::from([ticket]));
        while let Some(ticket) = candidates.pop_first() {
            let Entry::Occupied(waiting) = self.waiting.entry(ticket) else { continue };
            let is_next = |key: &u64| {
                let queue = &self.queues[key];
                queue.tickets.front() == Some(&ticket) && queue.is_held == batch.keys.contains(key)
            };
            if !waiting.get().keys.iter().all(is_next) || !batch.accepts(waiting.get()) {
                continue;
            }
            let request = waiting.remove();
            for key in &request.keys {
                let queue = self.queues.get_mut(key).expect("checked above");
                queue.tickets.pop_front();
                queue.is_held = true;
                batch.keys.insert(*key);
                candidates.extend(queue.tickets.front());
            }
            batch.requests.push_back(request);
        }
        (!batch.requests.is_empty()).then_some(batch)
    }
}

impl Batch {
    fn accepts(&self, request: &Request) -> bool {
        let Some(first) = self.requests.front() else { return true };
        let has_same_caller = match (&first.options.caller, &request.options.caller) {
            (Caller::Trusted, Caller::Trusted) => true,
            (Caller::Token(a), Caller::Token(b)) => a.id == b.id,
            (Caller::Trusted | Caller::Token(_), _) => false,
        };
        has_same_caller
            && first.transaction.database == request.transaction.database
            && request.deadline.at() <= first.deadline.at() + DEADLINE_SPREAD_MAX
            && self.requests.len() < BATCH_REQUESTS_MAX
            && self.keys.len() + request.keys.len() <= BATCH_KEYS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::super::transaction::{Transaction, key_id};
    use super::*;
    use crate::commands::command::Command;
    use crate::commands::command::tests::parsed;
    use proptest::prelude::*;
    use shkv_client::connection::RequestOptions;
    use std::sync::LazyLock;

    fn request(line: &str) -> Request {
        static OPTIONS: LazyLock<RequestOptions> = LazyLock::new(|| RequestOptions::within(Duration::ZERO));
        Request::new(Transaction::of(0, parsed(line).unwrap().unwrap()), OPTIONS.clone(), drop)
    }

    fn finish(queues: &Queues, batch: &Batch) -> Vec<Batch> {
        queues.release(Batch { keys: batch.keys.clone(), ..Batch::default() })
    }

    #[test]
    fn request_that_needs_another_key_keeps_its_place() {
        let (queues, tags) = (Queues::default(), [key_id(0, b"tags")]);
        let mut running = queues.push(vec![request("INCR tags"), request("INCR own")]);
        assert!(queues.push(vec![request("GET tags")]).is_empty());
        let mut script = running.pop().unwrap();
        assert!(!queues.try_hold(&mut script.keys, &tags, 1));
        script.requests[0].add_keys(&tags);
        assert!(queues.release(script).is_empty());
        let next = finish(&queues, &running[0]);
        assert_eq!(next[0].requests.iter().map(|request| request.ticket).collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn late_requests_leave_the_queues() {
        let queues = Queues::default();
        let running = queues.push(vec![request("INCR a").in_order_of(1)]);
        let now = running[0].requests[0].deadline.at();
        let mut patient = request("INCR b").in_order_of(3);
        patient.deadline.due += Duration::from_secs(1);
        let waiting = vec![request("RENAME a b").in_order_of(2), patient, request("INCR c").in_order_of(1)];
        assert!(queues.push(waiting).is_empty());
        let (late, started) = queues.remove_late(now);
        assert_eq!((late.len(), late[0].ticket, started.len(), started[0].requests[0].ticket), (1, 1, 1, 2));
    }

    #[test]
    fn waiting_requests_share_the_next_batch() {
        let queues = Queues::default();
        let running = queues.push(vec![request("INCR a"), request("INCR b")]);
        assert_eq!(running.len(), 2);
        assert!(queues.push(vec![request("INCR a"), request("RENAME a b"), request("INCR b")]).is_empty());
        assert_eq!(finish(&queues, &running[1]).len(), 0, "the last request must not overtake RENAME");
        let next = finish(&queues, &running[0]);
        assert_eq!(next.iter().map(|batch| batch.requests.len()).collect::<Vec<_>>(), [3]);
    }

    proptest! {
        #[test]
        fn requests_of_a_key_start_in_order(steps in prop::collection::vec((0..4_u8, 0..4_u8, any::<prop::sample::Index>()), 1..60)) {
            let (queues, mut running, mut last, mut started) = (Queues::default(), Vec::<Batch>::new(), BTreeMap::new(), 0);
            let mut check = |running: &mut Vec<Batch>, batches: Vec<Batch>| {
                for batch in batches {
                    assert!(running.iter().all(|other| other.keys.is_disjoint(&batch.keys)));
                    for request in &batch.requests {
                        let number = request.transaction.commands.len();
                        assert!(request.keys.iter().all(|key| last.insert(*key, number) < Some(number)));
                        started += 1;
                    }
                    running.push(batch);
                }
            };
            for (number, (a, b, finished)) in steps.iter().enumerate() {
                let mut request = request(&format!("DEL {a} {b}"));
                request.transaction.commands.resize(number, Command::Time); // numbers the request
                check(&mut running, queues.push(vec![request]));
                if finished.index(3) == 0 {
                    let batch = running.remove(finished.index(running.len()));
                    check(&mut running, finish(&queues, &batch));
                }
            }
            while let Some(batch) = running.pop() {
                check(&mut running, finish(&queues, &batch));
            }
            prop_assert_eq!(started, steps.len());
            prop_assert!(queues.0.lock().queues.is_empty());
        }
    }
}

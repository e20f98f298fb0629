//! One queue per key. A request may start when it is the first in the queues of all its keys, and no batch holds one of them. All queues
//! have the order of arrival, so there is neither deadlock nor starvation. A request that turns out to need more keys returns to the
//! queues at the place of its arrival. Pure.

use super::transaction::{NO_TICKET, Request};
use parking_lot::Mutex;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque, hash_map};

/// Maximum number of requests in a batch.
const BATCH_REQUESTS_MAX: usize = 4_096;
/// Number of keys from which a batch takes no further request.
const BATCH_KEYS_MAX: usize = 4_100;
/// Capacity up to which a [`KeyMap`] keeps its memory.
const KEPT_KEYS_MAX: usize = 8_192;

/// A table by the ids of keys.
#[expect(clippy::disallowed_types, reason = "it is never iterated, and every write uses it")]
pub(crate) type KeyMap<T> = std::collections::HashMap<u64, T>;

/// Frees the memory that a table has needed for a burst.
pub(crate) fn shrink<T>(map: &mut KeyMap<T>) {
    if map.capacity() > KEPT_KEYS_MAX.max(map.len() * 16) {
        map.shrink_to(map.len() * 2);
    }
}

/// Requests that are executed together, in order, and the keys that they hold. They have the same database and the same caller.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) requests: VecDeque<Request>,
    /// Distinct, in any order.
    pub(super) keys: Vec<u64>,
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
    queues: KeyMap<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// While a running batch has the key: the ticket with which that has started.
    holder: Option<u64>,
    tickets: VecDeque<u64>,
}

impl Queues {
    /// Adds requests. Returns the batches that can start.
    pub(super) fn push(&self, requests: Vec<Request>) -> Vec<Batch> {
        let table = &mut *self.0.lock();
        let mut batches: Vec<Batch> = Vec::new();
        let mut rest = requests.into_iter();
        while let Some(mut request) = rest.next() {
            table.draw_ticket(&mut request);
            let last = batches.last_mut().filter(|last| last.accepts(&request));
            let holder = last.as_deref().map(Batch::id);
            let mut queues = request.keys.iter().filter_map(|key| table.queues.get(key)).peekable();
            let is_free = queues.peek().is_none();
            let follows_last = queues.all(|queue| queue.holder == holder && queue.tickets.is_empty());
            match last {
                _ if is_free => {
                    let requests = VecDeque::with_capacity(if batches.is_empty() { rest.len() + 1 } else { 1 });
                    table.join(batches.push_mut(Batch { requests, keys: Vec::new() }), request);
                }
                Some(last) if follows_last => table.join(last, request),
                Some(_) | None => drop(table.insert(request)),
            }
        }
        batches
    }

    /// Holds more keys for the batch of `ticket`, unless one is held, or an earlier request waits for it. Returns
    /// whether it has.
    pub(super) fn try_hold(&self, keys: &[u64], ticket: u64) -> bool {
        let queues = &mut self.0.lock().queues;
        let is_free =
            |queue: &Queue| queue.holder.is_none() && queue.tickets.front().is_none_or(|first| *first > ticket);
        let are_free = keys.iter().filter_map(|key| queues.get(key)).all(is_free);
        if are_free {
            keys.iter().for_each(|key| queues.entry(*key).or_default().holder = Some(ticket));
        }
        are_free
    }

    /// Releases the keys of a batch, and returns its unfinished requests to the queues. Returns the batches that can
    /// start.
    pub(super) fn release(&self, Batch { requests, keys }: Batch) -> Vec<Batch> {
        let table = &mut *self.0.lock();
        let mut tickets: BTreeSet<u64> = requests.into_iter().map(|request| table.insert(request)).collect();
        tickets.extend(keys.into_iter().filter_map(|key| table.change(key, |queue| queue.holder = None)));
        shrink(&mut table.queues);
        tickets.into_iter().filter_map(|ticket| table.start(ticket)).collect()
    }

    /// Removes the requests that wait for one of the keys, and the later ones of their connections. Returns them, and
    /// the batches that can start.
    pub(super) fn remove_behind(&self, keys: &[u64]) -> (Vec<Request>, Vec<Batch>) {
        let table = &mut *self.0.lock();
        let mut blocked = BTreeSet::from_iter(keys.iter().copied());
        let is_behind = |_: &u64, request: &mut Request| {
            let is_behind = request.keys.iter().any(|key| blocked.contains(key));
            blocked.extend(request.connection.filter(|_| is_behind));
            is_behind
        };
        let removed = Vec::from_iter(table.waiting.extract_if(.., is_behind).map(|(_, request)| request));
        let mut tickets = BTreeSet::new();
        for request in &removed {
            let leave = |queue: &mut Queue| {
                queue.tickets.remove(queue.tickets.partition_point(|other| *other < request.ticket));
            };
            tickets.extend(request.keys.iter().filter_map(|key| table.change(*key, leave)));
        }
        (removed, tickets.into_iter().filter_map(|ticket| table.start(ticket)).collect())
    }

    /// Returns whether a batch holds a key, or a request waits for it.
    pub(super) fn has(&self, key: u64) -> bool {
        self.0.lock().queues.contains_key(&key)
    }
}

impl Table {
    /// Gives a request the last place, unless it has one.
    fn draw_ticket(&mut self, request: &mut Request) {
        if request.ticket == NO_TICKET {
            request.ticket = self.next_ticket;
            self.next_ticket += 1;
        }
    }

    /// Adds a request to the queues of its keys. Returns its ticket.
    fn insert(&mut self, mut request: Request) -> u64 {
        self.draw_ticket(&mut request); // a read that has started at once has none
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
        let hash_map::Entry::Occupied(mut queue) = self.queues.entry(key) else {
            unreachable!("a key in use has a queue")
        };
        change(queue.get_mut());
        let first = queue.get().tickets.front().copied();
        if first.is_none() && queue.get().holder.is_none() {
            queue.remove();
        }
        first
    }

    /// Starts a batch with a request, if that may start, and with the later requests that wait for nothing but this batch.
    fn start(&mut self, first: u64) -> Option<Batch> {
        let mut batch = Batch::default();
        let mut candidates = BTreeSet::from([first]);
        while let Some(ticket) = candidates.pop_first() {
            let Entry::Occupied(waiting) = self.waiting.entry(ticket) else { continue };
            let is_next = |key: &u64| {
                let queue = &self.queues[key];
                queue.tickets.front() == Some(&ticket) && queue.holder.is_none_or(|holder| holder == first)
            };
            if !waiting.get().keys.iter().all(is_next) || !batch.accepts(waiting.get()) {
                continue;
            }
            let request = waiting.remove();
            for key in &request.keys {
                let queue = self.queues.get_mut(key).expect("checked above");
                queue.tickets.pop_front();
                candidates.extend(queue.tickets.front());
            }
            self.join(&mut batch, request);
        }
        (!batch.requests.is_empty()).then_some(batch)
    }

    /// Adds a request to a batch that is about to start, which then holds its keys.
    fn join(&mut self, batch: &mut Batch, request: Request) {
        let holder = batch.requests.front().unwrap_or(&request).ticket;
        let is_new = |key: &&u64| self.queues.entry(**key).or_default().holder.replace(holder).is_none();
        batch.keys.extend(request.keys.iter().filter(is_new));
        batch.requests.push_back(request);
    }
}

impl Batch {
    fn id(&self) -> u64 {
        self.requests[0].ticket
    }

    fn accepts(&self, request: &Request) -> bool {
        let Some(first) = self.requests.front() else { return true };
        first.context() == request.context()
            && self.requests.len() < BATCH_REQUESTS_MAX
            && self.keys.len() + request.keys.len() <= BATCH_KEYS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::super::transaction::{key_id, request_of};
    use super::*;
    use crate::commands::command::Command;
    use proptest::prelude::*;

    fn request(line: &str) -> Request {
        request_of(line, drop)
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
        assert!(!queues.try_hold(&tags, 1));
        script.requests[0].add_keys(&tags);
        assert!(queues.release(script).is_empty());
        let next = finish(&queues, &running[0]);
        assert_eq!(next[0].requests.iter().map(|request| request.ticket).collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn stall_removes_only_the_requests_behind_it() {
        let queues = Queues::default();
        let running = queues.push(vec![request("INCR a").in_order_of(1)]);
        let waiting = [("RENAME a b", 2), ("INCR b", 3), ("INCR c", 1), ("INCR d", 2)];
        assert!(queues.push(waiting.map(|(line, from)| request(line).in_order_of(from)).into()).is_empty());
        let (removed, started) = queues.remove_behind(&running[0].keys);
        assert_eq!(Vec::from_iter(removed.iter().map(|request| request.ticket)), [1, 3, 4]);
        assert_eq!(Vec::from_iter(started.iter().map(Batch::id)), [2]);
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
                    assert!(running.iter().all(|other| other.keys.iter().all(|key| !batch.keys.contains(key))));
                    for request in &batch.requests {
                        let number = request.transaction.commands.len();
                        assert!(request.keys.iter().all(|key| last.insert(*key, number) < Some(number)));
                        started += 1;
                    }
                    running.push(batch);
                }
            };
            let mut pipeline = Vec::new();
            for (number, (a, b, finished)) in steps.iter().enumerate() {
                let request = pipeline.push_mut(request(&format!("DEL {a} {b}")));
                request.transaction.commands.resize(number, Command::Time); // numbers the request
                if finished.index(6) == 5 && number + 1 < steps.len() {
                    continue;
                }
                check(&mut running, queues.push(std::mem::take(&mut pipeline)));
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

//! One queue per key. A request may start when it is the first in the queues of all its keys, and no batch holds one of them. All queues
//! have the order of arrival, so there is neither deadlock nor starvation. Pure.

use super::transaction::Request;
use parking_lot::Mutex;
use shkv_proto::access::Caller;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Maximum number of requests in a batch.
const BATCH_REQUESTS_MAX: usize = 1_024;
/// Number of keys from which a batch takes no further request.
const BATCH_KEYS_MAX: usize = 2_000;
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
/// * Each queue has a holder or a request.
/// * No waiting request may start.
#[derive(Debug, Default)]
struct Table {
    next_ticket: u64,
    waiting: BTreeMap<u64, Request>,
    queues: BTreeMap<u64, Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// Number of running batches that hold the key; more than one only after [`Queues::claim`].
    holders: usize,
    tickets: VecDeque<u64>,
}

impl Queues {
    /// Adds requests. Returns the batches that can start.
    pub(super) fn push(&self, requests: Vec<Request>) -> Vec<Batch> {
        let table = &mut *self.0.lock();
        let first = table.next_ticket;
        for request in requests {
            request
                .keys
                .iter()
                .for_each(|key| table.queues.entry(*key).or_default().tickets.push_back(table.next_ticket));
            table.waiting.insert(table.next_ticket, request);
            table.next_ticket += 1;
        }
        (first..table.next_ticket).filter_map(|ticket| table.start(ticket)).collect()
    }

    /// Adds a key to those that a batch holds, without waiting for other holders. They finish, and no further batch starts on the key, so
    /// a script that uses a contended key without naming it succeeds at a later attempt.
    pub(super) fn claim(&self, held: &mut BTreeSet<u64>, key: u64) {
        if held.insert(key) {
            self.0.lock().queues.entry(key).or_default().holders += 1;
        }
    }

    /// Releases the keys of a batch. Returns the batches that can start.
    pub(super) fn release(&self, keys: &BTreeSet<u64>) -> Vec<Batch> {
        let table = &mut *self.0.lock();
        let mut tickets = BTreeSet::new();
        for key in keys {
            let Entry::Occupied(mut queue) = table.queues.entry(*key) else { unreachable!("a held key has a queue") };
            queue.get_mut().holders -= 1;
            tickets.extend(queue.get().tickets.front());
            if queue.get().holders == 0 && queue.get().tickets.is_empty() {
                queue.remove();
            }
        }
        tickets.into_iter().filter_map(|ticket| table.start(ticket)).collect()
    }

    /// Returns whether a batch holds a key, or a request waits for it.
    pub(super) fn has(&self, key: u64) -> bool {
        self.0.lock().queues.contains_key(&key)
    }
}

impl Table {
    /// Starts a batch with a request, if that may start, and with the later requests that wait for nothing but this batch.
    fn start(&mut self, ticket: u64) -> Option<Batch> {
        let (mut batch, mut candidates) = (Batch::default(), BTreeSet::from([ticket]));
        while let Some(ticket) = candidates.pop_first() {
            let Entry::Occupied(waiting) = self.waiting.entry(ticket) else { continue };
            let is_next = |key: &u64| {
                let queue = &self.queues[key];
                queue.tickets.front() == Some(&ticket) && queue.holders == usize::from(batch.keys.contains(key))
            };
            if !waiting.get().keys.iter().all(is_next) || !batch.accepts(waiting.get()) {
                continue;
            }
            let request = waiting.remove();
            for key in &request.keys {
                let queue = self.queues.get_mut(key).expect("checked above");
                queue.tickets.pop_front();
                queue.holders += usize::from(batch.keys.insert(*key));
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
            && request.options.deadline <= first.options.deadline + DEADLINE_SPREAD_MAX
            && self.requests.len() < BATCH_REQUESTS_MAX
            && self.keys.len() + request.keys.len() <= BATCH_KEYS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::super::transaction::Transaction;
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

    #[test]
    fn waiting_requests_share_the_next_batch() {
        let queues = Queues::default();
        let running = queues.push(vec![request("INCR a"), request("INCR b")]);
        assert_eq!(running.len(), 2);
        assert!(queues.push(vec![request("INCR a"), request("RENAME a b"), request("INCR b")]).is_empty());
        assert_eq!(queues.release(&running[1].keys).len(), 0, "the last request must not overtake RENAME");
        let next = queues.release(&running[0].keys);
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
                    check(&mut running, queues.release(&batch.keys));
                }
            }
            while let Some(batch) = running.pop() {
                check(&mut running, queues.release(&batch.keys));
            }
            prop_assert_eq!(started, steps.len());
            prop_assert!(queues.0.lock().queues.is_empty());
        }
    }
}

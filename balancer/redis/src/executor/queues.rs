//! One queue per key. A request may start when it is the first in the queues of all its keys, and no batch holds one of them. All queues
//! have the order of arrival, so there is neither deadlock nor starvation. A request that turns out to need more keys returns to the
//! queues at the place of its arrival. A request does not time out while one of its queues advances. Pure.

use super::transaction::{NO_TICKET, Request};
use crate::COMMAND_TIMEOUT;
use parking_lot::Mutex;
use shkv_proto::access::Caller;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque, hash_map};
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of requests in a batch.
const BATCH_REQUESTS_MAX: usize = 4_096;
/// Number of keys from which a batch takes no further request.
const BATCH_KEYS_MAX: usize = 4_100;
/// Maximum difference between the deadlines in a batch. A batch works until its latest deadline.
const DEADLINE_SPREAD_MAX: Duration = Duration::from_millis(250);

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

/// The keys of writes that bypass the queues, and their places in them.
#[derive(Debug)]
#[must_use = "the keys stay held until it is released"]
pub(crate) struct Hold {
    keys: Vec<u64>,
    tickets: Range<u64>,
}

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
    queues: KeyMap<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// Whether a running batch or a [`Hold`] has the key.
    is_held: bool,
    /// Whether that is a [`Hold`].
    is_bypassed: bool,
    /// Whether that is a batch which needs only a processor or memory, and so has not stalled.
    is_working: bool,
    /// The deadline that its last progress has given to the waiting requests.
    renewed_due: Option<Instant>,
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

    /// Holds keys for `commands` commands that bypass the queues, unless one of the keys is in use.
    pub(super) fn try_bypass(&self, mut keys: Vec<u64>, commands: usize) -> Option<Hold> {
        keys.sort_unstable();
        keys.dedup();
        let table = &mut *self.0.lock();
        for (at, key) in keys.iter().enumerate() {
            let hash_map::Entry::Vacant(vacant) = table.queues.entry(*key) else {
                keys[..at].iter().for_each(|key| drop(table.queues.remove(key)));
                return None;
            };
            vacant.insert(Queue { is_held: true, is_bypassed: true, ..Queue::default() });
        }
        let tickets = table.next_ticket..table.next_ticket + commands as u64;
        table.next_ticket = tickets.end;
        Some(Hold { keys, tickets })
    }

    /// Like [`Queues::release`]. The unfinished requests get the places of the hold.
    pub(super) fn release_hold(&self, hold: Hold, unfinished: Vec<Request>, due: Option<Instant>) -> Vec<Batch> {
        debug_assert!(unfinished.len() as u64 <= hold.tickets.end - hold.tickets.start);
        let requests = unfinished.into_iter().zip(hold.tickets).map(|(request, ticket)| Request { ticket, ..request });
        self.0.lock().release(requests, hold.keys, due)
    }

    /// Releases the keys of a batch, and returns its unfinished requests to the queues. Returns the batches that can
    /// start. If the batch has made progress, `due` is the new deadline of the requests that wait for its keys.
    pub(super) fn release(&self, Batch { requests, keys }: Batch, due: Option<Instant>) -> Vec<Batch> {
        self.0.lock().release(requests, keys, due)
    }

    /// Gives a new deadline to the requests that wait for the keys of a running batch.
    pub(super) fn renew(&self, keys: &BTreeSet<u64>, due: Instant) {
        renew_queues(&mut self.0.lock().queues, keys, Some(due));
    }

    /// Records whether running requests are being evaluated on a thread, or wait for a thread or for memory.
    pub(super) fn set_working(&self, requests: &[Request], is_working: bool, due: Instant) {
        let queues = &mut self.0.lock().queues;
        // Reads that were never queued hold no keys.
        for key in requests.iter().filter(|request| request.ticket != NO_TICKET).flat_map(|request| &request.keys) {
            queues.entry(*key).and_modify(|queue| {
                queue.is_working = is_working;
                queue.renewed_due = Some(due);
            });
        }
    }

    /// Removes the requests whose deadline has passed, except those behind a running command of their own connection: replies are sent in
    /// order anyway. Returns them, and the batches that can start.
    pub(super) fn remove_late(&self, now: Instant, advancing_until: Option<Instant>) -> (Vec<Request>, Vec<Batch>) {
        let table = &mut *self.0.lock();
        let is_late = |_: &u64, request: &mut Request| {
            if request.deadline.at() <= now {
                // The requests behind it wait for the same progress.
                let due_by = |queue: &Queue| {
                    if queue.is_working { Some(now + COMMAND_TIMEOUT.get()) } else { queue.renewed_due }
                };
                let due = request.keys.iter().filter_map(|key| due_by(&table.queues[key])).max();
                request.deadline.renew(due);
                renew_queues(&mut table.queues, &request.keys, due);
            }
            request.deadline.at() <= now
                && request.deadline.has_passed(now, advancing_until)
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
        self.0.lock().queues.get(&key).is_some_and(|queue| !queue.is_bypassed || !queue.tickets.is_empty())
    }
}

fn renew_queues<'a>(queues: &mut KeyMap<Queue>, keys: impl IntoIterator<Item = &'a u64>, due: Option<Instant>) {
    for key in keys {
        queues.entry(*key).and_modify(|queue| queue.renewed_due = queue.renewed_due.max(due));
    }
}

impl Table {
    fn release(
        &mut self,
        unfinished: impl IntoIterator<Item = Request>,
        keys: impl IntoIterator<Item = u64>,
        due: Option<Instant>,
    ) -> Vec<Batch> {
        let mut tickets: BTreeSet<u64> = unfinished.into_iter().map(|request| self.insert(request)).collect();
        let free = |queue: &mut Queue| {
            queue.is_held = false;
            queue.is_bypassed = false;
            queue.renewed_due = queue.renewed_due.max(due);
        };
        tickets.extend(keys.into_iter().filter_map(|key| self.change(key, free)));
        shrink(&mut self.queues);
        tickets.into_iter().filter_map(|ticket| self.start(ticket)).collect()
    }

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
        let hash_map::Entry::Occupied(mut queue) = self.queues.entry(key) else {
            unreachable!("a key in use has a queue")
        };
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
            let Entry::Occupied(mut waiting) = self.waiting.entry(ticket) else { continue };
            let mut due = None;
            let is_next = |key: &u64| {
                let queue = &self.queues[key];
                due = due.max(queue.renewed_due);
                queue.tickets.front() == Some(&ticket) && queue.is_held == batch.keys.contains(key)
            };
            let is_first = waiting.get().keys.iter().all(is_next);
            waiting.get_mut().deadline.renew(due);
            if !is_first || !batch.accepts(waiting.get()) {
                continue;
            }
            let request = waiting.remove();
            for key in &request.keys {
                let queue = self.queues.get_mut(key).expect("checked above");
                queue.tickets.pop_front();
                queue.is_held = true;
                queue.renewed_due = due;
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
        queues.release(Batch { keys: batch.keys.clone(), ..Batch::default() }, None)
    }

    #[test]
    fn request_that_needs_another_key_keeps_its_place() {
        let (queues, tags) = (Queues::default(), [key_id(0, b"tags")]);
        let mut running = queues.push(vec![request("INCR tags"), request("INCR own")]);
        assert!(queues.push(vec![request("GET tags")]).is_empty());
        let mut script = running.pop().unwrap();
        assert!(!queues.try_hold(&mut script.keys, &tags, 1));
        script.requests[0].add_keys(&tags);
        assert!(queues.release(script, None).is_empty());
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
        let (late, started) = queues.remove_late(now, None);
        assert_eq!((late.len(), late[0].ticket, started.len(), started[0].requests[0].ticket), (1, 1, 1, 2));
    }

    #[test]
    fn requests_behind_an_advancing_queue_are_not_late() {
        let queues = Queues::default();
        let running = queues.push(vec![request("INCR hot")]);
        assert!(queues.push(vec![request("INCR hot").in_order_of(1), request("INCR own").in_order_of(1)]).is_empty());
        let now = running[0].requests[0].deadline.at();
        let due = now + Duration::from_secs(1);
        queues.renew(&running[0].keys, due);
        assert_eq!([now, due].map(|now| queues.remove_late(now, None).0.len()), [0, 2]);
    }

    #[test]
    fn write_that_bypassed_the_queue_keeps_its_place() {
        let queues = Queues::default();
        let hold = queues.try_bypass(vec![key_id(0, b"a"); 2], 2).unwrap();
        assert!(queues.try_bypass(vec![0, key_id(0, b"a")], 2).is_none());
        assert!(queues.push(vec![request("GET a")]).is_empty());
        let next = queues.release_hold(hold, vec![request("SET a 1")], None);
        assert_eq!(Vec::from_iter(next[0].requests.iter().map(|it| it.transaction.writes())), [true, false]);
        finish(&queues, &next[0]);
        assert!(!queues.is_in_use());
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

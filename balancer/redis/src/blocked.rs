//! Decides which blocked clients make an attempt. Pure.
//!
//! The clients that compete for the items of a key form a queue. A write wakes the first ones. If they leave items,
//! their own write wakes the next ones. Nothing polls, so a client that leaves passes an unused wake on.

use crate::storage::encoding::CollectionType;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// What a client waits for.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Awaited {
    /// An item of a list.
    Item,
    /// A member of a sorted set.
    Member,
    /// An entry of a stream, which all its readers get.
    Entry,
    /// An entry of a stream that this group has not delivered.
    Delivery(Bytes),
}

/// The type and the number of items of a written key; `None` if it was removed or holds a string.
pub(crate) type Written = Option<(CollectionType, usize)>;

/// The reason for an attempt. Of several, the greatest counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Cause {
    Arrival,
    /// A key may have items.
    Recheck,
    /// A key has got items.
    Write,
}

/// The result of an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Attempt {
    /// It has a reply with items.
    Served,
    /// It has an error for the client.
    Refused,
    /// A key has another type. A client that only rechecks it continues to wait, unless it has lost its group.
    WrongType,
    Empty,
    /// It was not executed. [`Blocked::retry`] repeats it.
    Failed,
}

/// The blocked clients of a balancer, by tickets in the order of their arrival.
///
/// # Invariants
/// * A client is in one queue for each of its keys, and no queue is empty.
/// * If a key has had a wake since its queue last found nothing, an attempt of that queue is running or due.
#[derive(Debug)]
pub(crate) struct Blocked<T> {
    next_ticket: u64,
    clients: BTreeMap<u64, Client<T>>,
    /// By the id of the key.
    queues: BTreeMap<u64, BTreeMap<Awaited, Queue>>,
    /// The clients whose attempts the caller has yet to start.
    started: BTreeSet<u64>,
}

#[derive(Debug)]
struct Client<T> {
    data: T,
    keys: Vec<u64>,
    awaited: Awaited,
    running: Option<Cause>,
    /// The attempt that follows the running one, or a failed one.
    due: Option<Cause>,
    /// Whether an attempt has found nothing.
    has_blocked: bool,
    /// Whether the running attempt is the last.
    is_expired: bool,
}

#[derive(Debug, Default)]
struct Queue {
    tickets: BTreeSet<u64>,
    /// Number of clients that were served since one has found nothing. A write does not report how many entries a group
    /// has to deliver, so it wakes this many. That doubles with each round, until the entries run out.
    served: usize,
}

impl<T> Default for Blocked<T> {
    fn default() -> Self {
        Self { next_ticket: 0, clients: BTreeMap::new(), queues: BTreeMap::new(), started: BTreeSet::new() }
    }
}

impl<T> Blocked<T> {
    pub(crate) fn count(&self) -> usize {
        self.clients.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.clients.values().map(|client| &client.data)
    }

    pub(crate) fn get_mut(&mut self, ticket: u64) -> Option<&mut T> {
        self.clients.get_mut(&ticket).map(|client| &mut client.data)
    }

    /// Returns the next client whose attempt the caller must start, and report to [`Blocked::finish`]. Any change may
    /// add some.
    pub(crate) fn next_attempt(&mut self) -> Option<(u64, &T)> {
        let ticket = self.started.pop_first()?;
        Some((ticket, &self.clients[&ticket].data))
    }

    /// Adds a client with its first attempt. Returns its ticket.
    pub(crate) fn add(&mut self, data: T, mut keys: Vec<u64>, awaited: Awaited) -> u64 {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        keys.sort_unstable();
        keys.dedup();
        for key in &keys {
            self.queues.entry(*key).or_default().entry(awaited.clone()).or_default().tickets.insert(ticket);
        }
        let client = Client { data, keys, awaited, running: None, due: None, has_blocked: false, is_expired: false };
        self.clients.insert(ticket, client);
        self.start(ticket, Cause::Arrival);
        ticket
    }

    /// Wakes as many clients as a write may serve. Readers of a stream also have to notice that it was replaced.
    pub(crate) fn wake(&mut self, key: u64, written: Written) {
        self.start_first(key, Cause::Write, |awaited, queue| match (awaited, written) {
            (Awaited::Item, Some((CollectionType::List, items)))
            | (Awaited::Member, Some((CollectionType::SortedSet, items))) => items,
            (Awaited::Item | Awaited::Member, _) => 0,
            (Awaited::Entry, _) => usize::MAX,
            (Awaited::Delivery(_), _) => queue.served.max(1),
        });
    }

    /// Looks for items of a key whose writes may have been missed.
    pub(crate) fn recheck(&mut self, key: u64) {
        self.start_first(key, Cause::Recheck, |awaited, _| if *awaited == Awaited::Entry { usize::MAX } else { 1 });
    }

    /// Repeats an attempt that has failed, unless a write has done so.
    pub(crate) fn retry(&mut self, ticket: u64) {
        if let Some(Client { running: None, due: Some(cause), .. }) = self.clients.get(&ticket) {
            self.start(ticket, *cause);
        }
    }

    /// Takes the result of an attempt. If the wait is over, returns the client, and what the result counts as.
    pub(crate) fn finish(&mut self, ticket: u64, attempt: Attempt) -> Option<(T, Attempt)> {
        let client = self.clients.get_mut(&ticket)?;
        let cause = client.running.take()?;
        let attempt = match attempt {
            Attempt::WrongType if cause != Cause::Recheck || !client.has_blocked => Attempt::Refused,
            Attempt::WrongType if matches!(client.awaited, Awaited::Delivery(_)) => Attempt::Refused,
            attempt => attempt,
        };
        for key in &client.keys {
            let queue = self.queues.get_mut(key).and_then(|queues| queues.get_mut(&client.awaited))?;
            queue.served = if attempt == Attempt::Served && cause != Cause::Arrival { queue.served + 1 } else { 0 };
        }
        client.has_blocked |= attempt == Attempt::Empty;
        // The attempt has not shown that the keys are empty, and no write follows that would wake others.
        let is_wake_unused = match attempt {
            Attempt::Empty => false,
            Attempt::Served => client.keys.len() > 1,
            Attempt::Refused | Attempt::WrongType | Attempt::Failed => true,
        };
        if matches!(attempt, Attempt::Served | Attempt::Refused) || client.is_expired {
            client.running = is_wake_unused.then_some(cause);
            return Some((self.remove(ticket)?, attempt));
        }
        if attempt == Attempt::Failed {
            client.due = client.due.max(Some(cause));
            return None;
        }
        if let Some(cause) = client.due {
            self.start(ticket, cause);
        }
        if is_wake_unused {
            self.pass_on(ticket, ticket + 1);
        }
        None
    }

    /// Ends the wait of a client. Returns it, unless its attempt is running: then [`Blocked::finish`] will.
    pub(crate) fn expire(&mut self, ticket: u64) -> Option<T> {
        let client = self.clients.get_mut(&ticket)?;
        client.is_expired = true;
        if client.running.is_some() { None } else { self.remove(ticket) }
    }

    /// Removes a client. The result of its running attempt is ignored.
    pub(crate) fn remove(&mut self, ticket: u64) -> Option<T> {
        let client = self.clients.get(&ticket)?;
        for key in &client.keys {
            let queues = self.queues.get_mut(key)?;
            let queue = queues.get_mut(&client.awaited)?;
            queue.tickets.remove(&ticket);
            if queue.tickets.is_empty() {
                queues.remove(&client.awaited);
            }
            if queues.is_empty() {
                self.queues.remove(key);
            }
        }
        if client.running.max(client.due) > Some(Cause::Arrival) {
            self.pass_on(ticket, 0);
        }
        self.started.remove(&ticket);
        self.clients.remove(&ticket).map(|client| client.data)
    }

    /// Starts the attempt of the first client from `first_ticket` on, in each queue in which a client competes.
    fn pass_on(&mut self, ticket: u64, first_ticket: u64) {
        let Client { keys, awaited, .. } = &self.clients[&ticket];
        let first = |key| self.queues.get(key)?.get(awaited)?.tickets.range(first_ticket..).next().copied();
        let next = BTreeSet::from_iter(keys.iter().filter(|_| *awaited != Awaited::Entry).filter_map(first));
        next.into_iter().for_each(|ticket| self.start(ticket, Cause::Recheck));
    }

    /// Starts the attempts of the first `count` clients in each queue of a key.
    fn start_first(&mut self, key: u64, cause: Cause, count: impl Fn(&Awaited, &Queue) -> usize) {
        let queues = self.queues.get(&key).into_iter().flatten();
        let first = queues.flat_map(|(awaited, queue)| queue.tickets.iter().copied().take(count(awaited, queue)));
        Vec::from_iter(first).into_iter().for_each(|ticket| self.start(ticket, cause));
    }

    /// Starts an attempt now, or after the running one, which may have read its keys already.
    fn start(&mut self, ticket: u64, cause: Cause) {
        let Some(client) = self.clients.get_mut(&ticket) else { return };
        client.due = client.due.max(Some(cause));
        if client.running.is_none() || self.started.contains(&ticket) {
            client.running = client.running.max(client.due.take());
            self.started.insert(ticket);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const STREAM: Written = Some((CollectionType::Stream, 1));

    fn attempts<T>(blocked: &mut Blocked<T>) -> Vec<u64> {
        std::iter::from_fn(|| Some(blocked.next_attempt()?.0)).collect()
    }

    /// Returns clients that have found nothing in the key 0.
    fn blocked_for(awaited: impl IntoIterator<Item = Awaited>) -> Blocked<()> {
        let mut blocked = Blocked::default();
        for awaited in awaited {
            let ticket = blocked.add((), vec![0], awaited);
            assert_eq!(attempts(&mut blocked), [ticket]);
            blocked.finish(ticket, Attempt::Empty);
        }
        blocked
    }

    /// Adds entries for a group of 400 consumers that take one each. Returns the number of attempts in each round.
    fn rounds_for(mut entries: usize) -> Vec<usize> {
        let mut blocked = blocked_for(vec![Awaited::Delivery("group".into()); 400]);
        blocked.wake(0, STREAM);
        let mut rounds = Vec::new();
        while let round @ [_, ..] = &attempts(&mut blocked)[..] {
            rounds.push(round.len());
            for (at, ticket) in round.iter().enumerate() {
                blocked.finish(*ticket, if at < entries { Attempt::Served } else { Attempt::Empty });
            }
            if entries > 0 {
                blocked.wake(0, STREAM);
            }
            entries = entries.saturating_sub(round.len());
        }
        rounds
    }

    #[test]
    fn entry_wakes_each_reader_and_one_of_each_group() {
        let kinds = [Awaited::Delivery("a".into()), Awaited::Delivery("b".into()), Awaited::Entry, Awaited::Item];
        let mut blocked = blocked_for(kinds.into_iter().cycle().take(12));
        blocked.wake(0, STREAM);
        assert_eq!(attempts(&mut blocked), [0, 1, 2, 6, 10]);
    }

    #[test]
    fn attempts_follow_the_entries_and_not_the_consumers() {
        assert_eq!(rounds_for(1), [1, 1]);
        assert_eq!(rounds_for(100), [1, 1, 2, 4, 8, 16, 32, 64, 1]);
    }

    #[test]
    fn error_reaches_all_consumers_of_a_removed_stream() {
        let mut blocked = blocked_for(vec![Awaited::Delivery("group".into()); 5]);
        blocked.wake(0, None);
        while let Some((ticket, ())) = blocked.next_attempt() {
            blocked.finish(ticket, Attempt::Refused);
        }
        assert_eq!(blocked.count(), 0);
    }

    #[test]
    fn client_with_a_key_of_another_type_blocks_no_other() {
        let mut blocked = blocked_for(vec![Awaited::Item; 2]);
        blocked.recheck(0);
        assert_eq!(attempts(&mut blocked), [0]);
        assert_eq!(blocked.finish(0, Attempt::WrongType), None);
        assert_eq!(attempts(&mut blocked), [1]);
    }

    /// Two lists, and the attempts on them. The data of a client are its keys.
    #[derive(Default)]
    struct Model {
        blocked: Blocked<Vec<u64>>,
        items: [usize; 2],
        /// Attempts that have yet to run, with their keys.
        queued: Vec<(u64, Vec<u64>)>,
        /// Attempts that have run, with the key and the number of items that they have left in it.
        executed: Vec<(u64, Option<(u64, usize)>)>,
    }

    impl Model {
        fn step(&mut self, action: u8, choice: usize) {
            let key = choice % 2;
            let ticket = self.blocked.clients.keys().nth(choice % self.blocked.count().max(1)).copied().unwrap_or(0);
            match action {
                0 | 1 => {
                    let keys = if choice.is_multiple_of(3) { vec![0, 1] } else { vec![key as u64] };
                    self.blocked.add(keys.clone(), keys, Awaited::Item);
                }
                2 => {
                    self.items[key] += 1 + choice % 3;
                    self.blocked.wake(key as u64, Some((CollectionType::List, 1))); // as a watch reports it
                }
                3 if !self.queued.is_empty() => {
                    let (ticket, keys) = self.queued.remove(0);
                    let is_present = self.blocked.clients.contains_key(&ticket);
                    let popped = keys.into_iter().find(|key| is_present && self.items[*key as usize] > 0);
                    popped.iter().for_each(|key| self.items[*key as usize] -= 1);
                    self.executed.push((ticket, popped.map(|key| (key, self.items[key as usize]))));
                }
                4 if !self.executed.is_empty() => {
                    let (ticket, popped) = self.executed.remove(0);
                    self.blocked.finish(ticket, if popped.is_some() { Attempt::Served } else { Attempt::Empty });
                    if let Some((key, left)) = popped {
                        self.blocked.wake(key, (left > 0).then_some((CollectionType::List, left)));
                    }
                }
                5 if !self.queued.is_empty() => {
                    let attempt = if key == 0 { Attempt::Failed } else { Attempt::Refused };
                    self.blocked.finish(self.queued.remove(0).0, attempt);
                }
                6 => drop(self.blocked.expire(ticket)),
                7 => drop(self.blocked.remove(ticket)),
                _ => self.blocked.retry(ticket),
            }
            while let Some((ticket, keys)) = self.blocked.next_attempt() {
                self.queued.push((ticket, keys.clone()));
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]
        #[test]
        fn no_client_stays_blocked_beside_an_item(steps in prop::collection::vec((0..9_u8, 0..60_usize), 0..40)) {
            let mut model = Model::default();
            steps.into_iter().for_each(|(action, choice)| model.step(action, choice));
            (0..model.blocked.count()).for_each(|choice| model.step(8, choice));
            while model.queued.len() + model.executed.len() > 0 {
                model.step(3, 0);
                model.step(4, 0);
            }
            prop_assert!(model.blocked.iter().flatten().all(|key| model.items[*key as usize] == 0));
        }
    }
}

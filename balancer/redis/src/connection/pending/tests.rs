//! Transcripts of events, and a property test of their orders.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for any instant")]

use super::deferral::{Round, round_bytes};
use super::*;
use crate::commands::command::tests::parsed;
use crate::connection::segment::Entry;
use crate::executor::Transaction;
use proptest::prelude::*;
use shkv_net::budget::Budget;
use shkv_net::flow_control::{FlowControl, Resource, WorkClass, WorkSize};
use shkv_net::member;
use shkv_proto::access::Caller;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Wake;

const LANE: Lane = Lane { resource: Resource::Keyspace(None), class: WorkClass::Read, size: WorkSize::Large };

/// What happens to a connection. Commands are identified by their numbers.
#[derive(Clone, Copy, Debug)]
enum Event {
    Reading(bool),
    /// A segment starts: `r` is a read, and `w` a write.
    Start(Path, &'static str),
    /// A command is executed, and its reply has memory.
    Done(u64),
    /// The same, and another reply follows at once.
    DoneBeforeAnother(u64),
    /// The reply of a read finds no memory.
    NoMemory(u64),
    /// The reader waits for the next event.
    Await,
    /// The connection's task gets memory for the next round.
    Resume,
    /// It gets none.
    GiveUp,
    Reset,
}
use Event::*;

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A connection, with an executor that does what the events say.
struct Rig {
    pending: Pending,
    flow_control: Arc<FlowControl>,
    memory: Budget,
    task: Arc<Woken>,
    /// Each request has a clone.
    requests: Arc<()>,
    /// Whether each command writes.
    writes: Vec<bool>,
    in_flight: BTreeSet<u64>,
    /// The numbers of the commands in the order of their executions.
    executed: Vec<u64>,
    /// The first command of each round, and the length of `executed` at its start.
    rounds: Vec<(usize, i64)>,
    recorded: usize,
    /// The replies in the outbox. Each is a position in `executed`, or -1 for a refusal.
    sent: Vec<i64>,
    /// Number of flushed replies.
    flushed: usize,
}

impl Rig {
    fn new() -> Self {
        Self {
            pending: Pending::default(),
            flow_control: Arc::default(),
            memory: member::new_budget("rounds", usize::MAX >> 8),
            task: Arc::default(),
            requests: Arc::default(),
            writes: vec![],
            in_flight: BTreeSet::new(),
            executed: vec![],
            rounds: vec![],
            recorded: 0,
            sent: vec![],
            flushed: 0,
        }
    }

    /// Applies an event as `Connection::step` does, and describes what follows.
    fn step(&mut self, event: Event) -> String {
        self.pending.sleep(&self.task.clone().into(), matches!(event, Await));
        match event {
            Await => return String::new(),
            Reading(is_reading) => drop(self.pending.set_reading(is_reading)),
            Start(path, commands) => self.start(path, commands),
            Done(number) => self.execute(number, true),
            DoneBeforeAnother(number) => {
                self.execute(number, true);
                self.pending.expect_reply();
            }
            NoMemory(number) => self.execute(number, false),
            Resume => self.resume(),
            GiveUp => {
                self.pending.give_up().into_keys().for_each(|it| self.complete(it, Answer::Reply(Reply::Int(-1))));
            }
            Reset => self.pending.mute(),
        }
        let mut words = Vec::new();
        while let Some((reply, protocol)) = self.pending.next() {
            if let (Reply::Int(position), Some(_)) = (reply, protocol) {
                words.push(format!("{} {}", if position < 0 { "refuse" } else { "reply" }, self.sent.len()));
                self.sent.push(position);
            }
        }
        let Actions { flush, wake, disconnect, abandoned: _ } = self.pending.actions();
        assert!(!self.pending.has_due(), "no later event may send this reply");
        self.flushed = if flush.is_some() { self.sent.len() } else { self.flushed };
        words.extend(flush.map(|flush| format!("flush {flush:?}").to_lowercase()));
        wake.into_iter().for_each(Waker::wake);
        words.extend(self.task.0.swap(false, Ordering::Relaxed).then(|| "wake".into()));
        words.extend(disconnect.then(|| "disconnect".into()));
        words.join(", ")
    }

    fn start(&mut self, path: Path, commands: &str) {
        let now = Instant::now();
        let first =
            self.pending.begin(commands.chars().map(|_| Call::default()), Some(path), Some(Protocol::Resp2), now);
        let end = first + commands.len() as u64;
        self.pending.keep_until_answered(end - 1, self.flow_control.try_admit(LANE, 1).unwrap(), now);
        if path == Path::Read {
            let entries = vec![Entry::Reply(Reply::Null); commands.len()];
            self.pending.keep_repeatable(StartedReads { first, entries, ..StartedReads::default() });
        }
        self.writes.extend(commands.chars().map(|kind| kind == 'w'));
        self.in_flight.extend(first..end);
    }

    /// Ends a command in flight. A queued one is recalled before its execution, and a repeatable one after it.
    fn execute(&mut self, number: u64, has_memory: bool) {
        assert!(self.in_flight.remove(&number));
        let bytes = round_bytes() / 2;
        let writes = self.writes[number as usize];
        let is_recalled = self.pending.recalls(number);
        let fits = writes || is_recalled || self.pending.take_reserved(number, bytes) || has_memory;
        if !fits && self.pending.repeatable(number).is_some() {
            return self.complete(number, Answer::NoMemory(bytes));
        }
        if !fits {
            self.pending.defer_from(number, bytes);
        }
        if self.pending.recalls(number) {
            let command = parsed(if writes { "INCR a" } else { "GET a" }).unwrap().unwrap();
            let token = self.requests.clone();
            let request = Request::new(Transaction::of(0, command), Caller::Trusted, Instant::now(), |_| drop(token));
            return self.pending.defer(number, Some(request));
        }
        self.complete(number, Answer::Reply(Reply::Int(self.executed.len() as i64)));
        self.executed.push(number);
    }

    fn complete(&mut self, number: u64, answer: Answer) {
        self.pending.complete(number, answer, |_, _, _| self.recorded += 1);
    }

    fn resume(&mut self) {
        let Some(Task::Resume(bytes)) = self.pending.task() else { panic!("no round is due") };
        let first = self.pending.first;
        self.rounds.push((first as usize, self.executed.len() as i64));
        match self.pending.start_round(self.memory.try_acquire(bytes).unwrap(), false).unwrap() {
            Round::Reads(reads) => self.in_flight.extend(reads.numbers()),
            Round::Requests(requests) => self.in_flight.extend((first..).take(requests.len())),
        }
    }

    /// Returns the commands that may end next: any concurrent read, or the first in the queues.
    fn may_end(&self) -> Vec<u64> {
        let count = if self.pending.path == Path::Read { usize::MAX } else { 1 };
        self.in_flight.iter().copied().take(count).collect()
    }

    fn assert_nothing_is_held(&self) {
        assert!(self.pending.is_empty() && !self.pending.waits_for_memory() && !self.pending.has_repeatable());
        assert_eq!((self.flow_control.pieces_in(LANE), self.memory.used(), self.pending.bytes()), (0, 0, 0));
        assert_eq!(Arc::strong_count(&self.requests), 1, "a request keeps its connection alive");
    }
}

#[track_caller]
fn transcript(steps: &[(Event, &str)]) -> Rig {
    let mut rig = Rig::new();
    for (line, (event, expected)) in steps.iter().enumerate() {
        assert_eq!(rig.step(*event), *expected, "after step {line}, {event:?}");
    }
    rig.assert_nothing_is_held();
    rig
}

#[test]
fn replies_leave_in_the_order_of_their_commands() {
    transcript(&[
        (Start(Path::Read, "rrr"), ""),
        (Done(1), ""),
        (Done(0), "reply 0, reply 1, flush later"),
        (Done(2), "reply 2, flush now"),
    ]);
}

#[test]
fn replies_of_one_read_share_a_write() {
    transcript(&[
        (Reading(true), ""),
        (Start(Path::Read, "rr"), ""),
        (Done(0), "reply 0"),
        (Done(1), "reply 1"),
        (Reading(false), "flush now"),
    ]);
}

#[test]
fn replies_of_a_block_wait_for_that_of_exec() {
    transcript(&[
        (Reading(true), ""),
        (Start(Path::Queued, "rrw"), ""),
        (DoneBeforeAnother(0), "reply 0"),
        (DoneBeforeAnother(1), "reply 1"),
        (Reading(false), ""),
        (Done(2), "reply 2, flush now"),
    ]);
}

#[test]
fn only_a_reader_that_waits_is_woken() {
    transcript(&[
        (Start(Path::Queued, "www"), ""),
        (Done(0), "reply 0, flush later"),
        (Await, ""),
        (Done(1), "reply 1, flush later, wake"),
        (Done(2), "reply 2, flush now"),
    ]);
}

#[test]
fn read_without_memory_is_repeated_with_the_later_ones() {
    let rig = transcript(&[
        (Start(Path::Read, "rrr"), ""),
        (Done(2), ""),
        (NoMemory(1), "flush later, wake"),
        (Done(0), "reply 0, flush later, wake"),
        (Resume, "flush later, wake"),
        (Done(1), "reply 1, flush later, wake"),
        (Done(2), "reply 2, flush now, wake"),
    ]);
    assert_eq!((rig.executed, rig.recorded), (vec![2, 0, 1, 2], 3));
}

#[test]
fn write_behind_a_read_without_memory_waits_for_it() {
    let rig = transcript(&[
        (Start(Path::Queued, "wrw"), ""),
        (DoneBeforeAnother(0), "reply 0"),
        (NoMemory(1), "flush later, wake"),
        (Done(2), "flush later, wake"),
        (Resume, "flush later, wake"),
        (Done(1), "reply 1, flush later, wake"),
        (Done(2), "reply 2, flush now, wake"),
    ]);
    assert_eq!(rig.executed, [0, 1, 2]);
}

#[test]
fn commands_that_get_no_memory_are_refused_without_effect() {
    let rig = transcript(&[
        (Start(Path::Queued, "rw"), ""),
        (NoMemory(0), "flush later, wake"),
        (Done(1), "flush later, wake"),
        (GiveUp, "refuse 0, refuse 1, flush now, wake"),
    ]);
    assert!(rig.executed.is_empty());
}

#[test]
fn reset_drops_the_deferred_commands_and_those_behind_them() {
    let rig = transcript(&[
        (Start(Path::Queued, "rww"), ""),
        (NoMemory(0), "flush later, wake"),
        (Reset, "flush later, wake, disconnect"),
        (Done(1), "flush later, wake, disconnect"),
        (Done(2), "flush now, wake, disconnect"),
    ]);
    assert!(rig.executed.is_empty());
}

#[test]
fn commands_on_different_paths_wait_for_each_other() {
    let paths = [Path::Read, Path::Queued, Path::Alone];
    for (path, allowed) in paths.into_iter().zip([[true, false, false], [false, true, false], [false; 3]]) {
        let mut rig = Rig::new();
        rig.step(Start(path, "r"));
        assert_eq!(paths.map(|next| rig.pending.allows(next)), allowed);
        rig.step(Done(0));
        assert_eq!(paths.map(|next| rig.pending.allows(next)), [true; 3]);
    }
}

proptest! {
    #[test]
    fn any_order_answers_each_command_once_and_frees_all(
        choices in prop::collection::vec((0..100_u8, any::<prop::sample::Index>()), 1..120),
    ) {
        let segments = [(Path::Read, "r"), (Path::Read, "rrrrr"), (Path::Queued, "w"), (Path::Queued, "rwrrw")];
        let mut rig = Rig::new();
        // After its choices the client only waits, and the member finds memory for one reply at a time.
        let rest = [60, 80].repeat(1_000).into_iter().map(|kind| (kind, choices[0].1));
        for (kind, index) in choices.iter().copied().chain(rest) {
            let (path, commands) = *index.get(&segments);
            let may_end = rig.may_end();
            let event = match kind {
                0..25 if rig.pending.is_open() && rig.pending.allows(path) => Start(path, commands),
                25..60 if !may_end.is_empty() => Done(*index.get(&may_end)),
                60..75 if !may_end.is_empty() => NoMemory(*index.get(&may_end)),
                75..90 if rig.pending.task().is_some() => Resume,
                90..93 if rig.pending.task().is_some() => GiveUp,
                93..99 => Reading(index.index(2) == 0),
                99 => Reset,
                _ => continue,
            };
            let had_task = rig.pending.task().is_some();
            let actions = rig.step(event);
            prop_assert!(had_task || rig.pending.task().is_none() || actions.contains("wake"), "{event:?}");
        }
        rig.step(Reading(false));
        rig.assert_nothing_is_held();

        prop_assert_eq!(rig.flushed, rig.sent.len());
        prop_assert!(rig.pending.is_muted() || (rig.sent.len(), rig.recorded) == (rig.writes.len(), rig.writes.len()));
        let executions = |number: usize| rig.executed.iter().filter(|other| **other == number as u64).count();
        for (number, position) in rig.sent.iter().enumerate() {
            prop_assert!(*position < 0 || rig.executed[*position as usize] == number as u64);
            prop_assert!(!rig.writes[number] || executions(number) == usize::from(*position >= 0));
        }
        let writes = Vec::from_iter(rig.executed.iter().filter(|number| rig.writes[**number as usize]));
        prop_assert!(writes.is_sorted_by(|a, b| a < b), "{writes:?}");
        for (first, began) in rig.rounds.iter().filter(|(first, _)| *first < rig.sent.len()) {
            prop_assert!(rig.sent[*first..].iter().all(|at| *at < 0 || at >= began), "a reply is older than its round");
        }
    }
}

//! A model of two-phase commit over several shards with crashing coordinators, in any order of events. Checks that each batch is applied
//! completely and once, and that no lock is left.
//!
//! A shard is modelled only by the log that its replicas agree on, and a change of leader by a new term. Coordinators take the steps of
//! [`crate::txn`].

use super::*;
use proptest::prelude::*;
use shkv_proto::message::TxnId;
use std::collections::{BTreeMap, BTreeSet};

const SHARDS: u32 = 3;
const ACCOUNTS: u32 = 3;
const OPENING: u64 = 100;
/// Maximum number of concurrent batches.
const AT_ONCE: usize = 4;

/// A transfer between accounts of two or three shards, which also writes a marker row in each. It is retried until it has an outcome.
struct Transfer {
    id: WriteId,
    /// For each shard the account, and its balance before and after.
    parts: BTreeMap<u32, (Vec<u8>, u64, u64)>,
    /// The result that the client has received.
    reported: Option<(bool, BTreeMap<u32, u64>)>,
    open: bool,
}

impl Transfer {
    fn marker(&self) -> Vec<u8> {
        format!("marker{}", self.id.sequence).into_bytes()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Vote {
    Requested,
    Yes,
    No,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Preparing,
    /// The decision is proposed but not committed.
    Deciding,
    /// The transaction is committed, and participants are being finished.
    Finishing,
    Over,
}

/// A coordinator of one attempt.
struct Attempt {
    transfer: usize,
    txn: TxnId,
    votes: BTreeMap<u32, Vote>,
    phase: Phase,
}

struct Shard {
    view: View,
    term: u64,
    /// Transactions of this term that may still be committed.
    undecided: BTreeSet<TxnId>,
}

struct World {
    shards: Vec<Shard>,
    transfers: Vec<Transfer>,
    attempts: Vec<Attempt>,
    /// Prepares in flight, which may be delayed.
    prepares: Vec<(usize, u32)>,
    finishes: Vec<(u32, TxnId, bool)>,
    numbers: u64,
    time: u64,
    /// The version at which each marker row was first seen.
    seen: BTreeMap<(u32, Vec<u8>), u64>,
    committed: usize,
}

fn account(shard: u32, at: u32) -> Vec<u8> {
    format!("account{shard}.{at}").into_bytes()
}

impl World {
    fn new() -> Self {
        let shard = |_| Shard { view: view(), term: 1, undecided: BTreeSet::new() };
        let mut world = Self {
            shards: (0..SHARDS).map(shard).collect(),
            transfers: vec![],
            attempts: vec![],
            prepares: vec![],
            finishes: vec![],
            numbers: 0,
            time: 0,
            seen: BTreeMap::new(),
            committed: 0,
        };
        for shard in 0..SHARDS {
            for at in 0..ACCOUNTS {
                let opened = world.apply(shard, WriteKind::Put, head(&account(shard, at)), &OPENING.to_le_bytes());
                assert!(opened.is_ok());
            }
        }
        world
    }

    fn apply(&mut self, shard: u32, kind: WriteKind, head: Vec<u8>, tail: &[u8]) -> Result<Done, NotDone> {
        self.time += 1;
        let at = &mut self.shards[shard as usize];
        let origin = EntryOrigin { shard: ShardId(shard), term: at.term };
        run_at(&mut at.view, origin, self.time, &[(kind, head, tail)]).pop().expect("a result")
    }

    fn balance(&self, shard: u32, key: &[u8]) -> u64 {
        let (_, value) = get(&self.shards[shard as usize].view, key).expect("an account is never removed");
        u64::from_le_bytes(value.try_into().expect("eight bytes"))
    }

    /// Returns the attempts that are not over.
    fn running(&self) -> Vec<usize> {
        (0..self.attempts.len()).filter(|at| self.attempts[*at].phase != Phase::Over).collect()
    }

    /// Starts a transfer between two or three accounts.
    fn begin(&mut self, dice: &mut Dice) {
        let mut parts = BTreeMap::new();
        let count = 2 + dice.roll(2) as usize;
        let from = dice.roll(SHARDS);
        for shard in (0..count as u32).map(|n| (from + n) % SHARDS) {
            let key = account(shard, dice.roll(ACCOUNTS));
            let before = self.balance(shard, &key);
            parts.entry(shard).or_insert((key, before, before));
        }
        let sender = *parts.keys().next().expect("two parts");
        let amount = u64::from(dice.roll(5)) * (count as u64 - 1);
        if parts[&sender].1 < amount {
            return;
        }
        for (shard, part) in &mut parts {
            part.2 = if *shard == sender { part.1 - amount } else { part.1 + amount / (count as u64 - 1) };
        }
        let id = id(1, self.transfers.len() as u64 + 1, 0, 0);
        self.transfers.push(Transfer { id, parts, reported: None, open: true });
        self.attempt(self.transfers.len() - 1);
    }

    /// Sends a batch, or retries it.
    fn attempt(&mut self, transfer: usize) {
        let Some(Transfer { parts, id, .. }) = self.transfers.get(transfer) else { return };
        let first = *parts.keys().next().expect("two parts");
        let others: Vec<u32> = parts.keys().skip(1).copied().collect();
        let at = &mut self.shards[first as usize];
        if let Some(known) = outcome_of(&at.view, &RetryId::Write(*id), None) {
            let mine = Some(RetryId::Write(*id).outcome_id());
            if at.view.state.decisions.values().all(|decision| decision.id != mine) {
                let Ok(Done::Batch(done, _, _)) = known else { panic!("{known:?}") };
                self.report(transfer, true, &done);
            }
            return;
        }
        self.numbers += 1;
        let txn = TxnId { shard: ShardId(first), term: at.term, number: self.numbers };
        at.undecided.insert(txn);
        self.prepares.extend(others.iter().map(|shard| (self.attempts.len(), *shard)));
        let votes = others.into_iter().map(|shard| (shard, Vote::Requested)).collect();
        self.attempts.push(Attempt { transfer, txn, votes, phase: Phase::Preparing });
    }

    fn report(&mut self, transfer: usize, done: bool, reported: &BatchDone) {
        let revisions = reported.revisions.iter().map(|(shard, revision)| (shard.0, *revision)).collect();
        let transfer = &mut self.transfers[transfer];
        let reported = (done, revisions);
        assert!(
            transfer.reported.as_ref().is_none_or(|before| *before == reported),
            "reported {:?}, then {reported:?}",
            transfer.reported
        );
        transfer.reported = Some(reported);
        transfer.open = false;
    }

    fn prepare(&mut self, attempt: usize, shard: u32) {
        let Attempt { transfer, txn, .. } = self.attempts[attempt];
        let transfer = &self.transfers[transfer];
        let (marker, (key, before, after)) = (transfer.marker(), transfer.parts[&shard].clone());
        let (before, after) = (before.to_le_bytes(), after.to_le_bytes());
        let ops =
            vec![BatchOp::Put { key: &key, value_bytes: 8, condition: Condition::Value(&before) }, put(&marker, b"m")];
        let vote = match self.apply(shard, WriteKind::Prepare, prepare(txn, ops), &[&after[..], b"m"].concat()) {
            Ok(Done::Prepare(..)) => Vote::Yes,
            Err(_) => Vote::No,
            other => panic!("{other:?}"),
        };
        self.attempts[attempt].votes.insert(shard, vote);
    }

    /// Advances a coordinator by one step, if possible.
    fn step(&mut self, attempt: usize) {
        let Attempt { transfer, txn, phase, ref votes } = self.attempts[attempt];
        let others: Vec<u32> = votes.keys().copied().collect();
        match phase {
            Phase::Preparing if votes.values().any(|vote| *vote == Vote::No) => self.abort(attempt),
            Phase::Preparing if votes.values().all(|vote| *vote == Vote::Yes) => {
                self.attempts[attempt].phase = Phase::Deciding;
            }
            Phase::Preparing | Phase::Over => {}
            Phase::Deciding => {
                let Transfer { id, ref parts, .. } = self.transfers[transfer];
                let marker = self.transfers[transfer].marker();
                let (key, before, after) = parts[&txn.shard.0].clone();
                let (before, after) = (before.to_le_bytes(), after.to_le_bytes());
                let ops = vec![
                    BatchOp::Put { key: &key, value_bytes: 8, condition: Condition::Value(&before) },
                    put(&marker, b"m"),
                ];
                let others: Vec<ShardId> = others.into_iter().map(ShardId).collect();
                let decide = Decide { txn, ops, id: Some(id.into()), others, removed: 0, reads: vec![] };
                let tail = [&after[..], b"m"].concat();
                let answer = self.apply(txn.shard.0, WriteKind::Decide, encoded(&decide), &tail);
                self.shards[txn.shard.0 as usize].undecided.remove(&txn);
                match answer {
                    Ok(Done::Batch(_, _, true)) => {
                        self.committed += 1;
                        self.attempts[attempt].phase = Phase::Finishing;
                    }
                    Ok(Done::Batch(_, _, false)) | Err(_) => self.abort(attempt),
                    other => panic!("{other:?}"),
                }
            }
            Phase::Finishing => {
                self.finish_all(txn, &others.into_iter().map(ShardId).collect::<Vec<_>>());
                self.attempts[attempt].phase = Phase::Over;
            }
        }
    }

    fn abort(&mut self, attempt: usize) {
        let Attempt { txn, ref votes, .. } = self.attempts[attempt];
        self.finishes.extend(votes.keys().map(|shard| (*shard, txn, false)));
        self.shards[txn.shard.0 as usize].undecided.remove(&txn);
        self.attempts[attempt].phase = Phase::Over;
    }

    /// Finishes all participants, then removes the decision.
    fn finish_all(&mut self, txn: TxnId, others: &[ShardId]) {
        let mut revisions = vec![];
        for shard in others {
            revisions.push((*shard, revision(self.apply(shard.0, WriteKind::Finish, finish(txn, true), b""))));
        }
        let answer =
            self.apply(txn.shard.0, WriteKind::ForgetDecision, encoded(&ForgetDecision { txn, revisions }), b"");
        assert_eq!(answer, Ok(Done::ForgetDecision));
    }

    /// Starts a new term of a shard. Coordinators of the old leader may keep running, but can no longer commit.
    fn next_term(&mut self, shard: u32, dice: &mut Dice) {
        let at = &mut self.shards[shard as usize];
        at.term += 1;
        at.undecided.clear();
        let bytes = Bytes::from(at.view.state.encode().expect("the state is small"));
        at.view.state = ShardState::decode(&bytes).expect("the state was just encoded");
        let decided: Vec<_> = at.view.state.decisions.iter().map(|(txn, it)| (*txn, it.others.clone())).collect();
        // The old process may have crashed, or may still run.
        for attempt in &mut self.attempts {
            if attempt.txn.shard.0 == shard && dice.roll(2) == 0 {
                attempt.phase = Phase::Over;
            }
        }
        decided.into_iter().for_each(|(txn, others)| self.finish_all(txn, &others));
    }

    /// Resolves a lock: a participant queries the coordinator's shard for the outcome of the transaction.
    fn resolve(&mut self, shard: u32) {
        let Some(txn) = self.shards[shard as usize].view.state.locks.holders().next().copied() else { return };
        let decider = &self.shards[txn.shard.0 as usize];
        if decider.term == txn.term && decider.undecided.contains(&txn) {
            return;
        }
        let commit = decider.view.state.decisions.contains_key(&txn);
        self.apply(shard, WriteKind::Finish, finish(txn, commit), b"").expect("a finish cannot fail");
    }

    /// Checks that a reader that waits for locks sees each transfer in all its shards or in none, and that none is applied twice.
    fn check(&mut self) {
        for transfer in &self.transfers {
            let marker = transfer.marker();
            let (mut applied, mut missing) = (vec![], vec![]);
            for shard in transfer.parts.keys() {
                let view = &self.shards[*shard as usize].view;
                match get(view, &marker) {
                    Some((version, _)) => {
                        applied.push(*shard);
                        let first = *self.seen.entry((*shard, marker.clone())).or_insert(version);
                        assert_eq!(
                            first, version,
                            "transfer {} was applied twice in shard {shard}",
                            transfer.id.sequence
                        );
                    }
                    None if view.state.locks.holder(&marker).is_none() => missing.push(*shard),
                    None => {}
                }
            }
            let is_atomic = applied.is_empty() || missing.is_empty();
            assert!(is_atomic, "transfer {} is in {applied:?}, but not in {missing:?}", transfer.id.sequence);
        }
    }

    /// Crashes all coordinators, and resolves all locks.
    fn settle(&mut self) {
        self.attempts.iter_mut().for_each(|attempt| attempt.phase = Phase::Over);
        for shard in 0..SHARDS {
            self.next_term(shard, &mut Dice(vec![]));
        }
        for shard in 0..SHARDS {
            while !self.shards[shard as usize].view.state.locks.is_empty() {
                self.resolve(shard);
            }
        }
        self.check();
        let mut sum = 0;
        for shard in 0..SHARDS {
            let shard_state = &self.shards[shard as usize].view.state;
            assert_eq!(
                (shard_state.locks.keys(), shard_state.decisions.len()),
                (0, 0),
                "shard {shard} has locks or decisions left"
            );
            sum += (0..ACCOUNTS).map(|at| self.balance(shard, &account(shard, at))).sum::<u64>();
        }
        assert_eq!(sum, OPENING * u64::from(SHARDS * ACCOUNTS), "the sum of all balances has changed");
        for transfer in &self.transfers {
            let first = transfer.parts.keys().next().expect("two parts");
            let is_done = get(&self.shards[*first as usize].view, &transfer.marker()).is_some();
            assert!(
                is_done || transfer.reported.is_none(),
                "transfer {} was reported as applied",
                transfer.id.sequence
            );
            for (shard, revision) in transfer.reported.iter().flat_map(|(_, revisions)| revisions) {
                let (version, _) =
                    get(&self.shards[*shard as usize].view, &transfer.marker()).expect("the transfer is applied");
                assert!(version <= *revision, "the reported revision covers the write");
            }
        }
    }
}

/// A sequence of random choices.
struct Dice(Vec<u32>);

impl Dice {
    fn roll(&mut self, sides: u32) -> u32 {
        self.0.pop().unwrap_or(0) % sides
    }
}

fn play(dice: &mut Dice) -> World {
    let mut world = World::new();
    while !dice.0.is_empty() {
        match dice.roll(16) {
            0..3 if world.running().len() < AT_ONCE => world.begin(dice),
            3..6 if !world.prepares.is_empty() => {
                let at = dice.roll(world.prepares.len() as u32) as usize;
                let (attempt, shard) = world.prepares.swap_remove(at);
                world.prepare(attempt, shard);
            }
            6..11 if !world.running().is_empty() => {
                let running = world.running();
                world.step(running[dice.roll(running.len() as u32) as usize]);
            }
            11 if !world.finishes.is_empty() => {
                let at = dice.roll(world.finishes.len() as u32) as usize;
                let (shard, txn, commit) = world.finishes.swap_remove(at);
                world.apply(shard, WriteKind::Finish, finish(txn, commit), b"").expect("a finish cannot fail");
            }
            12 => world.resolve(dice.roll(SHARDS)),
            13 if dice.roll(3) == 0 => world.next_term(dice.roll(SHARDS), dice),
            14 if !world.transfers.is_empty() => {
                let at = dice.roll(world.transfers.len() as u32) as usize;
                if world.transfers[at].open || dice.roll(2) == 0 {
                    world.transfers[at].id.age_ms = 5;
                    world.attempt(at);
                }
            }
            _ => {
                // A single write, which is not applied if the key is locked.
                let shard = dice.roll(SHARDS);
                let key = account(shard, dice.roll(ACCOUNTS));
                let same = world.balance(shard, &key).to_le_bytes();
                let is_locked = world.shards[shard as usize].view.state.locks.holder(&key).is_some();
                let answer = world.apply(shard, WriteKind::Put, head(&key), &same);
                assert_eq!(matches!(answer, Err(NotDone::Locked(_))), is_locked);
            }
        }
        world.check();
    }
    world
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn batches_are_atomic_in_any_event_order(choices in prop::collection::vec(any::<u32>(), 100..1_500)) {
        play(&mut Dice(choices)).settle();
    }
}

#[test]
fn model_completes_transfers() {
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let mut next = || {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        (random >> 16) as u32
    };
    let mut world = play(&mut Dice((0..20_000).map(|_| next()).collect()));
    let reported = world.transfers.iter().filter(|transfer| transfer.reported.is_some()).count();
    assert!(world.committed > 30 && reported > 10, "{} transfers were applied, {} reported", world.committed, reported);
    world.settle();
}

//! A pass copies all keys over one set of connections, and then their changes, in rounds.

#![expect(clippy::disallowed_methods, reason = "waits before a retry")]

use super::changes::Changes;
use super::command::{Command, Failure, Result};
use super::compare::{self, ComparedKeys, Difference};
use super::read::{Key, Kind, stream_states};
use super::server::{BATCH_KEYS, Scan, Sides};
use super::stream::{self, state_digest};
use super::transfer::Transfer;
use super::writers::{Calls, WriteCounter, calls_text, clients_text};
use crate::load::sources::resp::{RETRIES_MAX, RETRY_PAUSE};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Number of streams whose groups are read together. Each reply also has some entries.
const BATCH_STREAMS: usize = 100;
/// Maximum number of streams whose groups a round reads, unless it is the last.
const ROUND_STREAMS_MAX: usize = 500;
/// Maximum number of keys that wait for a comparison because other clients may have written them.
const UNCHECKED_KEYS_MAX: usize = 100_000;
/// Maximum number of differences that a message names.
const NAMED_DIFFERENCES_MAX: usize = 10;

/// Which round of a pass it is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Round {
    /// Its cost follows what has changed.
    Ordinary,
    /// The source should be at rest. The states of all streams are compared.
    Last,
}

/// What a pass does after it has copied all keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Rehearsal,
    Following,
    /// Other writers of the target are an error, instead of a warning.
    CutOver,
}

/// A pass.
///
/// Invariant after [`Pass::copy_all`]: a key differs only if it is left out, if the source has reported it since it was
/// last read, or in the state of a stream. Any error ends the pass.
pub struct Pass<'a> {
    pub transfer: Transfer<'a>,
    /// Number of changed keys that the rounds have copied.
    pub changed: usize,
    /// Number of keys that were skipped for `--exclude`.
    pub excluded: u64,
    /// The databases in which the source has had keys.
    databases: BTreeSet<u32>,
    /// The statistics of `SWAPDB` in the source, which invalidates no keys in Redis.
    swaps: Vec<String>,
    /// The numbers of keys that the target has evicted.
    evictions: Vec<String>,
    source_writes: WriteCounter,
    /// The calls that can change the state of a stream, at the time when `due_streams` was filled.
    stream_calls: Calls,
    due_streams: VecDeque<(u32, Bytes)>,
    purpose: Purpose,
    /// The changes of a target that is shkv. They show writers that use other members or other protocols.
    target_changes: Option<Changes>,
    has_other_writers: bool,
    /// Whether each key that is copied from now on is also compared.
    is_verified: bool,
    /// The keys that the next round compares.
    unchecked: BTreeSet<Bytes>,
    /// The large keys that the last round compares.
    deferred: BTreeSet<Bytes>,
    /// The differences of the last comparison. Each is an error, unless the source has changed its key since.
    suspects: BTreeMap<(u32, Bytes), Difference>,
}

impl<'a> Pass<'a> {
    pub fn new(mut transfer: Transfer<'a>, purpose: Purpose) -> Result<Self> {
        let Sides { source, target } = &mut transfer.sides;
        let is_tracked = target.shkv_cluster.is_some() && purpose != Purpose::Rehearsal;
        Ok(Self {
            swaps: source.info("commandstats", "cmdstat_swapdb")?,
            evictions: target.info("stats", "evicted_keys")?,
            target_changes: is_tracked.then(|| Changes::track(target).unwrap_or_default()),
            purpose,
            transfer,
            changed: 0,
            excluded: 0,
            databases: BTreeSet::new(),
            source_writes: WriteCounter::default(),
            stream_calls: Calls::new(),
            due_streams: VecDeque::new(),
            has_other_writers: false,
            is_verified: false,
            unchecked: BTreeSet::new(),
            deferred: BTreeSet::new(),
            suspects: BTreeMap::new(),
        })
    }

    /// Copies all keys, and deletes the others. `step` is called after each page, with the number of copied keys.
    pub fn copy_all(&mut self, mut step: impl FnMut(usize) -> Result<()>) -> Result<()> {
        self.check()?;
        self.copy_libraries()?;
        let mut old = Scan::of_all(&mut self.transfer.sides.target)?;
        self.databases = self.transfer.sides.source.databases(BTreeSet::new())?;
        let mut scan = Scan::new(self.databases.clone());
        while let Some((database, keys)) = scan.next(&mut self.transfer.sides.source)? {
            self.copy(database, &keys)?;
            self.end_page()?;
            step(keys.len())?;
        }
        self.excluded = scan.excluded;
        while let Some((_, keys)) = self.transfer.sides.next_surplus(&mut old)? {
            let deletions = Vec::from_iter(keys.iter().map(|key| vec![Command::on("DEL", key)]));
            retry(|| self.transfer.send(&deletions))?;
            self.end_page()?;
            step(0)?;
        }
        self.transfer.is_complete = true;
        Ok(())
    }

    /// Compares all keys while the source changes, and makes later rounds compare the keys that they copy.
    pub fn compare_all(&mut self, mut step: impl FnMut(usize) -> Result<()>) -> Result<()> {
        self.is_verified = true;
        let mut all = ComparedKeys::new(&mut self.transfer.sides)?;
        while let Some((database, keys)) = all.next(&mut self.transfer.sides)? {
            self.compare(database, &keys, Round::Ordinary)?;
            self.end_page()?;
            step(keys.len())?;
        }
        Ok(())
    }

    fn end_page(&mut self) -> Result<()> {
        self.check_writers()?;
        self.transfer.changes.poll()?;
        if self.transfer.changes.are_many() || self.suspects.len() > 10 * BATCH_KEYS {
            self.round(Round::Ordinary)?;
        }
        Ok(())
    }

    /// Copies all changes that were acknowledged before this call, and returns the number of their keys. Only the last
    /// round is certain to include the changes of consumer groups.
    pub fn round(&mut self, round: Round) -> Result<usize> {
        let changed = self.transfer.changes.take()?;
        self.suspects.retain(|(_, key), _| changed.binary_search(key).is_err());
        self.check_suspects()?;
        if !changed.is_empty() {
            self.databases = self.transfer.sides.source.databases(self.databases.clone())?;
        }
        let mut count = changed.len();
        for (database, streams) in self.changed_streams(&changed, round)? {
            count += streams.len();
            self.copy(database, &streams)?;
        }
        // The messages name no database.
        for database in self.databases.clone() {
            self.copy(database, &changed)?;
        }
        self.copy_libraries()?;
        self.check()?;
        if self.transfer.is_complete {
            self.compare_unchecked(round)?;
        }
        self.changed += count;
        Ok(count)
    }

    /// Reports the differences of the last comparison. The source must not have changed since.
    pub fn check_suspects(&mut self) -> Result<()> {
        if self.suspects.is_empty() {
            return Ok(());
        }
        let named = std::mem::take(&mut self.suspects).into_iter().take(NAMED_DIFFERENCES_MAX);
        self.report_writers(&Vec::from_iter(named.map(|((database, key), it)| it.text(database, &key))).join("; "))
    }

    /// Records the present state of the target, so that a later run can detect writes to the copy.
    pub fn mark(&mut self) -> Result<()> {
        self.check_writers()?;
        let Transfer { sides, recorder, target_writes, has_expiries, is_complete, .. } = &mut self.transfer;
        recorder.mark(&mut sides.target, target_writes, *has_expiries || !*is_complete)
    }

    fn copy(&mut self, database: u32, keys: &[Bytes]) -> Result<()> {
        // A page of a scan can be a little longer than requested.
        for keys in keys.chunks(2 * BATCH_KEYS) {
            let copied = retry(|| self.transfer.copy(database, keys))?;
            self.collect_target_changes();
            if self.is_verified {
                self.deferred.extend(copied.into_iter().filter(Key::is_large).map(|key| key.name));
                self.unchecked.extend(keys.iter().cloned());
            } else if self.purpose == Purpose::CutOver {
                // A blocked worker takes a job at once, so that its change looks like the copy's own.
                let is_queue = |key: &Key| matches!(key.kind, Some(Kind::List | Kind::SortedSet)) && !key.is_large();
                self.add_unchecked(copied.into_iter().filter(is_queue).map(|key| key.name));
            }
        }
        Ok(())
    }

    fn compare(&mut self, database: u32, keys: &[Bytes], round: Round) -> Result<()> {
        for (key, difference) in compare::differences(&mut self.transfer.sides, database, keys)? {
            let id = (database, key);
            if (difference != Difference::Groups || round == Round::Last) && !self.transfer.left_out.contains(&id) {
                self.suspects.insert(id, difference);
            }
        }
        Ok(())
    }

    fn compare_unchecked(&mut self, round: Round) -> Result<()> {
        let unchecked = std::mem::take(&mut self.unchecked);
        let keys = match round {
            Round::Ordinary => Vec::from_iter(unchecked.difference(&self.deferred).cloned()),
            Round::Last => Vec::from_iter(unchecked.union(&self.deferred).cloned()),
        };
        if !keys.is_empty() {
            for database in compare::databases(&mut self.transfer.sides)? {
                keys.chunks(BATCH_KEYS).try_for_each(|keys| self.compare(database, keys, round))?;
            }
        }
        Ok(())
    }

    /// Returns the streams whose state has changed, by database, except for the sorted keys `known`.
    fn changed_streams(&mut self, known: &[Bytes], round: Round) -> Result<BTreeMap<u32, Vec<Bytes>>> {
        let mut due = BTreeMap::<u32, Vec<Bytes>>::new();
        for (database, name) in self.take_due_streams(round)? {
            due.entry(database).or_default().extend(known.binary_search(&name).is_err().then_some(name));
        }
        let Transfer { sides, streams, .. } = &mut self.transfer;
        let has_counters = sides.have_stream_counters();
        for (database, names) in &mut due {
            sides.source.select(*database)?;
            sides.target.select(*database)?;
            for batch in std::mem::take(names).chunks(BATCH_STREAMS) {
                // A digest cannot have the times of deliveries, which differ slightly with each read.
                let copies = if round == Round::Last { stream_states(&mut sides.target, batch)? } else { vec![] };
                for (at, state) in stream_states(&mut sides.source, batch)?.iter().enumerate() {
                    let is_equal = state.as_ref().is_some_and(|state| match copies.get(at) {
                        Some(copy) => copy.as_ref().is_some_and(|copy| stream::are_equal([state, copy], has_counters)),
                        None => streams.get(&(*database, batch[at].clone())) == Some(&state_digest(state)),
                    });
                    names.extend((!is_equal).then(|| batch[at].clone()));
                }
            }
        }
        Ok(due)
    }

    /// Returns the streams to read. They take turns, and only after the source has executed commands on streams.
    fn take_due_streams(&mut self, round: Round) -> Result<Vec<(u32, Bytes)>> {
        let Transfer { sides, streams, .. } = &mut self.transfer;
        if !streams.is_empty() && (self.due_streams.is_empty() || round == Round::Last) {
            let mut calls = self.source_writes.read(&mut sides.source)?;
            calls.retain(|name, _| name.starts_with('x'));
            if calls != self.stream_calls || round == Round::Last {
                self.due_streams = streams.keys().cloned().collect();
                self.stream_calls = calls;
            }
        }
        let count = if round == Round::Last { usize::MAX } else { ROUND_STREAMS_MAX };
        Ok(self.due_streams.drain(..count.min(self.due_streams.len())).collect())
    }

    fn copy_libraries(&mut self) -> Result<()> {
        let libraries = self.transfer.sides.source.libraries()?;
        for master in &mut self.transfer.sides.target.masters {
            let old = master.libraries()?;
            // Deletions come first, because a function may have moved to another library.
            for name in old.keys().filter(|name| !libraries.contains_key(*name)) {
                master.call(&Command::on("FUNCTION DELETE", name))?;
            }
            let changed = Vec::from_iter(libraries.iter().filter(|(name, code)| old.get(*name) != Some(code)));
            for (name, _) in changed.iter().filter(|(name, _)| changed.len() > 1 && old.contains_key(*name)) {
                master.call(&Command::on("FUNCTION DELETE", name))?;
            }
            for (_, code) in changed {
                master.call(&Command::new("FUNCTION LOAD REPLACE").args([code]))?;
            }
        }
        Ok(())
    }

    /// Fails after events that change keys without a message.
    fn check(&mut self) -> Result<()> {
        let Sides { source, target } = &mut self.transfer.sides;
        if source.info("commandstats", "cmdstat_swapdb")? != self.swaps {
            return Err(Failure::Lost("the source has swapped databases".into()));
        }
        if target.info("stats", "evicted_keys")? != self.evictions {
            return Err(Failure::Fatal("the target has evicted keys; raise its maxmemory".into()));
        }
        source.check_topology()?;
        target.check_topology()?;
        self.check_writers()
    }

    fn check_writers(&mut self) -> Result<()> {
        self.collect_target_changes();
        let calls = self.transfer.target_writes.foreign(&mut self.transfer.sides.target)?;
        if calls.is_empty() { Ok(()) } else { self.report_writers(&calls_text(&calls)) }
    }

    fn report_writers(&mut self, evidence: &str) -> Result<()> {
        if std::mem::replace(&mut self.has_other_writers, true) {
            return Ok(());
        }
        self.transfer.recorder.set_written(&format!("other clients wrote while it was made ({evidence})"))?;
        let text = format!(
            "other clients write to the target ({evidence}); {}",
            clients_text(&mut self.transfer.sides.target)
        );
        if self.purpose == Purpose::CutOver {
            return Err(Failure::Fatal(format!("{text}. Stop the writers at all members, and repeat the command")));
        }
        self.transfer.warn(&format!("{text}. The copy can overwrite their writes"));
        Ok(())
    }

    /// Has the keys compared that changed in the target without a write of this pass. Most have only expired.
    fn collect_target_changes(&mut self) {
        let written = std::mem::take(&mut self.transfer.written);
        let changed = self.target_changes.as_mut().map(Changes::take_known).unwrap_or_default();
        self.add_unchecked(changed.into_iter().filter(|key| !written.contains(key)));
    }

    fn add_unchecked(&mut self, keys: impl Iterator<Item = Bytes>) {
        let room = UNCHECKED_KEYS_MAX.saturating_sub(self.unchecked.len());
        // A slice would keep the connection's buffer in memory.
        self.unchecked.extend(keys.take(room).map(|key| Bytes::copy_from_slice(&key)));
    }
}

fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    for _ in 0..RETRIES_MAX {
        match attempt() {
            Err(Failure::Busy(_)) => std::thread::sleep(RETRY_PAUSE),
            result => return result,
        }
    }
    attempt()
}

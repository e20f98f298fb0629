//! Write outcomes: the results of recent writes by write id, so that a retried write takes effect once. Pure.
//!
//! Outcomes are evicted by generation, so that no LRU order has to be stored. A client that writes is in the young generation. When the
//! young generation is full or old enough, it becomes the old generation, and the previous old generation is evicted. So a client's
//! outcomes are kept for one to two generation periods after its last write, unless very many clients write. All times are log time.

use super::evicted_clients::{EvictedClients, EvictedRecord};
use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use shkv_proto::message::{BatchDone, ChangeDone, WriteDone, WriteId};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

/// How much older than its `age_ms` a retried write may be when it is applied, in milliseconds. The client sets the age when it sends the
/// write, which then spends time in flight and in queues.
const DELIVERY_MS_MAX: u64 = 10_000;
/// Maximum weight of a generation. Each client and each outcome weighs 1, and a large outcome weighs more.
const WEIGHT_MAX: usize = 16 << 10;
/// Maximum number of unacknowledged outcomes that are kept for a client. This is more than the number of requests that a node serves at a
/// time for one connection.
const OUTCOMES_PER_CLIENT_MAX: usize = 4 << 10;
/// Maximum weight of a client's outcomes. Above it, the results of the oldest batches are replaced by [`Outcome::Large`].
const WEIGHT_PER_CLIENT_MAX: usize = WEIGHT_MAX / 2;
/// Number of value bytes that weigh as much as one outcome.
const WEIGHT_BYTES: usize = 64;
/// Maximum bytes of values in an outcome. An outcome with more is stored as [`Outcome::Large`], without its result.
pub const VALUES_BYTES_MAX: usize = 64 << 10;

/// How a shard retains outcomes. It depends on the [rules](super::shard_state::Rules) of the shard.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// How long a generation stays young, in milliseconds.
    pub generation_ms: u64,
    /// Whether evicted clients are recorded, so that no delay makes a write apply twice. Since level 5.
    pub records_evicted: bool,
}

/// The outcome of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// A put or a delete was applied.
    Write(WriteDone),
    /// A condition did not hold, and nothing was applied.
    Condition {
        /// Index of the operation.
        operation: u32,
        /// The version that its row had; `None` if there was no row.
        version: Option<u64>,
    },
    /// A batch was applied, with the values that it read.
    Batch(Box<BatchDone>, Bytes),
    /// A batch or a change was applied, and its result is too large to be kept.
    Large,
    /// A change of a row was applied, with the values that it read.
    Change(Box<ChangeDone>, Bytes),
    /// A write to an etcd keyspace was applied or refused, with its encoded result.
    Etcd(Bytes),
}

impl Outcome {
    /// Returns the values that the write has read.
    pub fn values(&self) -> &[u8] {
        match self {
            Self::Write(_) | Self::Condition { .. } | Self::Large => &[],
            Self::Batch(_, values) | Self::Change(_, values) | Self::Etcd(values) => values,
        }
    }

    /// Returns the stored form, which [`Outcome::values`] must follow.
    pub fn encode(&self) -> EncodedOutcome {
        match self {
            Self::Write(done) => EncodedOutcome::Write(*done),
            Self::Condition { operation, version } => EncodedOutcome::Condition(*operation, *version),
            Self::Batch(done, values) => EncodedOutcome::Batch((**done).clone(), values.len() as u32),
            Self::Large => EncodedOutcome::Large,
            Self::Change(done, values) => EncodedOutcome::Change((**done).clone(), values.len() as u32),
            Self::Etcd(done) => EncodedOutcome::Etcd(done.len() as u32),
        }
    }

    fn weight(&self) -> usize {
        match self {
            Self::Write(_) | Self::Condition { .. } | Self::Large => 1,
            Self::Batch(done, values) => {
                1 + (values.len() + 16 * (done.rows.len() + done.revisions.len())) / WEIGHT_BYTES
            }
            Self::Change(done, values) => 1 + (values.len() + 8 * done.results.len()) / WEIGHT_BYTES,
            Self::Etcd(done) => 1 + done.len() / WEIGHT_BYTES,
        }
    }
}

/// The outcomes of one client.
///
/// # Invariants
/// * `outcomes` is sorted by sequence, and all sequences are above `floor`.
/// * `weight` is the total weight of `outcomes`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct ClientOutcomes {
    /// Outcomes up to this sequence were evicted or acknowledged.
    floor: u64,
    outcomes: VecDeque<(u64, Outcome)>,
    weight: usize,
}

impl ClientOutcomes {
    /// Returns the weight including the client itself.
    fn weight(&self) -> usize {
        1 + self.weight
    }

    fn position(&self, sequence: u64) -> Result<usize, usize> {
        // Usually a write is the newest of its client.
        match self.outcomes.back() {
            Some((last, _)) if *last >= sequence => self.outcomes.binary_search_by_key(&sequence, |(at, _)| *at),
            _ => Err(self.outcomes.len()),
        }
    }

    /// Removes the outcomes up to the sequence `floor`. Returns their weight.
    fn raise_floor(&mut self, floor: u64) -> usize {
        self.floor = self.floor.max(floor);
        let mut weight = 0;
        while self.outcomes.front().is_some_and(|(sequence, _)| *sequence <= self.floor) {
            weight += self.outcomes.pop_front().map_or(0, |(_, outcome)| outcome.weight());
        }
        self.weight -= weight;
        debug_assert!(!self.outcomes.is_empty() || self.weight == 0, "no outcomes, but a weight of {}", self.weight);
        weight
    }
}

/// Returns whether `id` is a retry that is old enough for all outcomes of its client to have been evicted since the first attempt.
fn may_be_evicted(id: &WriteId, time: u64, evicted_until: Option<u64>) -> bool {
    id.age_ms > 0
        && evicted_until
            .is_some_and(|evicted_until| u64::from(id.age_ms) + DELIVERY_MS_MAX >= time.saturating_sub(evicted_until))
}

/// Status of a write before it is applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteStatus {
    /// The write was not applied before.
    New,
    /// The write was applied before, with this outcome.
    Outcome(Outcome),
    /// The write may have been applied before; if so, its outcome has been evicted.
    Evicted,
}

/// The write outcomes of a shard.
///
/// # Invariants
/// * A client is in one generation only.
/// * `weight` is the total weight of the young generation.
/// * No client has more than [`OUTCOMES_PER_CLIENT_MAX`] outcomes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WriteOutcomes {
    young: BTreeMap<u64, ClientOutcomes>,
    old: BTreeMap<u64, ClientOutcomes>,
    /// Weight of the young generation.
    weight: usize,
    /// Log time at which the young generation was started.
    rotated_at: u64,
    /// A client whose last write was at or before this log time may have lost all its outcomes; `None` if no client was ever evicted.
    evicted_until: Option<u64>,
    evicted: EvictedClients,
}

impl WriteOutcomes {
    /// Returns the status of a write at the log time `time`, and removes the outcomes that its client has acknowledged.
    pub fn check(&mut self, id: &WriteId, time: u64, retention: Retention) -> WriteStatus {
        self.rotate_if_due(time, retention);
        match self.look_up(id, time) {
            WriteStatus::New if self.evicted.may_have(id, time) => WriteStatus::Evicted,
            WriteStatus::New if id.age_ms > 0 && retention.records_evicted => {
                if self.evicted.add_retry(id.client, time) { WriteStatus::New } else { WriteStatus::Evicted }
            }
            status => status,
        }
    }

    /// Returns the status of a write by the outcomes of its client and by its age. Moves the client to the young generation.
    fn look_up(&mut self, id: &WriteId, time: u64) -> WriteStatus {
        let evicted_until = self.evicted_until;
        let may_be_evicted = move || may_be_evicted(id, time, evicted_until);
        let entry = match self.young.entry(id.client) {
            Entry::Occupied(young) => young.into_mut(),
            Entry::Vacant(vacant) => match self.old.remove(&id.client) {
                Some(entry) => {
                    self.weight += entry.weight();
                    vacant.insert(entry)
                }
                // A client without outcomes gets no entry until one is recorded.
                None if may_be_evicted() => return WriteStatus::Evicted,
                None => return WriteStatus::New,
            },
        };
        self.weight -= entry.raise_floor(id.answered);
        match entry.position(id.sequence) {
            Ok(at) => WriteStatus::Outcome(entry.outcomes[at].1.clone()),
            Err(_) if id.sequence <= entry.floor || may_be_evicted() => WriteStatus::Evicted,
            Err(_) => WriteStatus::New,
        }
    }

    /// Returns the outcome of a write. Unlike [`WriteOutcomes::check`] it changes nothing.
    pub fn get(&self, id: &WriteId) -> Option<&Outcome> {
        let entry = self.young.get(&id.client).or_else(|| self.old.get(&id.client))?;
        entry.position(id.sequence).ok().map(|at| &entry.outcomes[at].1)
    }

    /// Records the outcome of a write for which [`WriteOutcomes::check`] returned [`WriteStatus::New`].
    pub fn record(&mut self, id: &WriteId, outcome: Outcome) {
        debug_assert!(!self.old.contains_key(&id.client), "client {} is in both generations", id.client);
        let outcome = match outcome {
            Outcome::Batch(_, values) | Outcome::Change(_, values) if values.len() > VALUES_BYTES_MAX => Outcome::Large,
            outcome => outcome,
        };
        let weight = &mut self.weight;
        let entry = self.young.entry(id.client).or_insert_with(|| {
            *weight += 1;
            ClientOutcomes { floor: id.answered, ..ClientOutcomes::default() }
        });
        debug_assert!(id.sequence > entry.floor, "sequence {} is not above {}", id.sequence, entry.floor);
        if let Err(at) = entry.position(id.sequence) {
            *weight += outcome.weight();
            entry.weight += outcome.weight();
            entry.outcomes.insert(at, (id.sequence, outcome));
        }
        while entry.outcomes.len() > OUTCOMES_PER_CLIENT_MAX
            && let Some((lowest, _)) = entry.outcomes.front()
        {
            let lowest = *lowest;
            *weight -= entry.raise_floor(lowest);
        }
        // Drops only the results. Evicting whole outcomes would raise `floor`, which would refuse the client's earlier writes that are
        // still in flight.
        while entry.weight > WEIGHT_PER_CLIENT_MAX
            && let Some((_, large_outcome)) = entry.outcomes.iter_mut().find(|(_, outcome)| outcome.weight() > 1)
        {
            let freed = large_outcome.weight() - Outcome::Large.weight();
            *large_outcome = Outcome::Large;
            entry.weight -= freed;
            *weight -= freed;
        }
        debug_assert!(entry.outcomes.len() <= OUTCOMES_PER_CLIENT_MAX, "{} outcomes of a client", entry.outcomes.len());
        debug_assert!(entry.weight <= WEIGHT_PER_CLIENT_MAX, "the outcomes of a client weigh {}", entry.weight);
        debug_assert!(entry.weight >= entry.outcomes.len(), "{} outcomes weigh {}", entry.outcomes.len(), entry.weight);
        debug_assert!(*weight >= self.young.len(), "{} clients weigh {weight}", self.young.len());
    }

    /// Updates the outcome of a batch, if it is still kept.
    pub fn update_batch(&mut self, client: u64, sequence: u64, update: impl FnOnce(&mut BatchDone)) {
        for (generation, is_young) in [(&mut self.young, true), (&mut self.old, false)] {
            let Some(entry) = generation.get_mut(&client) else { continue };
            let Ok(at) = entry.position(sequence) else { continue };
            let outcome = &mut entry.outcomes[at].1;
            let before = outcome.weight();
            if let Outcome::Batch(done, _) = outcome {
                update(done);
            }
            let after = outcome.weight();
            entry.weight = entry.weight + after - before;
            if is_young {
                self.weight = self.weight + after - before;
            }
            return;
        }
    }

    fn rotate_if_due(&mut self, time: u64, retention: Retention) {
        if self.weight <= WEIGHT_MAX && time.saturating_sub(self.rotated_at) < retention.generation_ms {
            return;
        }
        // The evicted clients last wrote before the young generation was started.
        if !self.old.is_empty() {
            self.evicted_until = Some(self.rotated_at);
        }
        if retention.records_evicted {
            self.evicted.prune(time);
            for (client, entry) in &self.old {
                let sequence = entry.outcomes.back().map_or(entry.floor, |(sequence, _)| *sequence);
                self.evicted.add(*client, sequence, self.rotated_at);
            }
        }
        self.old = std::mem::take(&mut self.young);
        self.weight = 0;
        self.rotated_at = time;
    }

    /// Returns whether a write that has no outcome may have been applied, and its outcome evicted, by the log time `time`.
    #[must_use]
    pub fn may_have_evicted(&self, id: &WriteId, time: u64) -> bool {
        let entry = self.young.get(&id.client).or_else(|| self.old.get(&id.client));
        entry.is_some_and(|entry| id.sequence <= entry.floor)
            || may_be_evicted(id, time, self.evicted_until)
            || self.evicted.may_have(id, time)
    }

    /// Adds a record of another shard whose log time is `time`. Returns `None` if the record is invalid. The inner value is how long ago
    /// that shard last evicted all outcomes of a client, if the record has this time.
    pub fn import(&mut self, record: OutcomeRecord, values: &[u8], time: u64) -> Option<Option<u64>> {
        let (client, floor) = match record {
            OutcomeRecord::Times(_, evicted_until) => {
                return Some(evicted_until.map(|evicted_until| time.saturating_sub(evicted_until)));
            }
            OutcomeRecord::Client { client, floor, .. } => (client, floor),
            OutcomeRecord::Evicted(record) => {
                self.evicted.read(record);
                return Some(None);
            }
        };
        let mut source = Self::default();
        source.read(record, values)?;
        let (_, source) = source.young.pop_first().or_else(|| source.old.pop_first())?;
        let entry = self.young.entry(client).or_insert_with(|| {
            self.weight += 1;
            ClientOutcomes::default()
        });
        self.weight -= entry.raise_floor(floor);
        for (sequence, outcome) in source.outcomes {
            if sequence > entry.floor
                && let Err(at) = entry.position(sequence)
            {
                self.weight += outcome.weight();
                entry.weight += outcome.weight();
                entry.outcomes.insert(at, (sequence, outcome));
            }
        }
        Some(None)
    }

    /// Ends the import of other shards' records at the log time `time`. `evicted_ago_ms` is how long before `time` a source shard last
    /// evicted all outcomes of a client.
    pub fn finish_import(&mut self, time: u64, evicted_ago_ms: Option<u64>) {
        self.rotated_at = time;
        self.evicted.set_time(time);
        self.evicted_until = evicted_ago_ms.map(|ago| time.saturating_sub(ago));
    }

    /// Encodes all outcomes for [`WriteOutcomes::read`]: calls `put` with each record and its values.
    pub fn write(&self, mut put: impl FnMut(&OutcomeRecord, &[u8])) {
        put(&OutcomeRecord::Times(self.rotated_at, self.evicted_until), b"");
        for (generation, is_young) in [(&self.young, true), (&self.old, false)] {
            for (client, entry) in generation {
                let mut values = BytesMut::new();
                let outcomes = entry.outcomes.iter().map(|(sequence, outcome)| {
                    values.put_slice(outcome.values());
                    (*sequence, outcome.encode())
                });
                let outcomes = outcomes.collect();
                put(&OutcomeRecord::Client { client: *client, is_young, floor: entry.floor, outcomes }, &values);
            }
        }
        self.evicted.records().for_each(|record| put(&OutcomeRecord::Evicted(record), b""));
    }

    /// Adds a record that [`WriteOutcomes::write`] produced. Returns `None` if the record is invalid.
    pub fn read(&mut self, record: OutcomeRecord, mut values: &[u8]) -> Option<()> {
        match record {
            OutcomeRecord::Times(rotated_at, evicted_until) => {
                (self.rotated_at, self.evicted_until) = (rotated_at, evicted_until);
            }
            OutcomeRecord::Client { client, is_young, floor, outcomes } => {
                let mut entry = ClientOutcomes { floor, outcomes: VecDeque::with_capacity(outcomes.len()), weight: 0 };
                for (sequence, encoded) in outcomes {
                    let outcome = encoded.decode(&mut values)?;
                    entry.weight += outcome.weight();
                    entry.outcomes.push_back((sequence, outcome));
                }
                if is_young {
                    self.weight += entry.weight();
                    self.young.insert(client, entry);
                } else {
                    self.old.insert(client, entry);
                }
            }
            OutcomeRecord::Evicted(record) => self.evicted.read(record),
        }
        Some(())
    }

    /// Returns the number of clients and outcomes.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        let all = self.young.values().chain(self.old.values());
        all.map(|entry| 1 + entry.outcomes.len()).sum()
    }
}

/// Stored form of a part of the write outcomes: their times, the outcomes of one client, or some evicted clients.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum OutcomeRecord {
    /// The fields `rotated_at` and `evicted_until` of [`WriteOutcomes`].
    Times(u64, Option<u64>),
    /// The outcomes of a client.
    Client {
        /// Id of the client.
        client: u64,
        /// Whether it is in the young generation.
        is_young: bool,
        /// Outcomes up to this sequence were evicted or acknowledged.
        floor: u64,
        /// Sequences and outcomes, in ascending order.
        outcomes: Vec<(u64, EncodedOutcome)>,
    },
    /// Since level 5.
    Evicted(EvictedRecord),
}

/// Stored form of an [`Outcome`]. Values follow the record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum EncodedOutcome {
    /// See [`Outcome::Write`].
    Write(WriteDone),
    /// See [`Outcome::Condition`].
    Condition(u32, Option<u64>),
    /// See [`Outcome::Batch`]. The number is the length of its values.
    Batch(BatchDone, u32),
    /// See [`Outcome::Large`].
    Large,
    /// See [`Outcome::Change`]. The number is the length of its values.
    Change(ChangeDone, u32),
    /// See [`Outcome::Etcd`]. The number is the length of the result. Since level 4.
    Etcd(u32),
}

impl EncodedOutcome {
    /// Returns the outcome, with its values from the front of `values`. `None` if they are too short.
    pub fn decode(self, values: &mut &[u8]) -> Option<Outcome> {
        let mut take = |bytes: u32| values.split_off(..bytes as usize).map(Bytes::copy_from_slice);
        Some(match self {
            Self::Write(done) => Outcome::Write(done),
            Self::Condition(operation, version) => Outcome::Condition { operation, version },
            Self::Batch(done, bytes) => Outcome::Batch(Box::new(done), take(bytes)?),
            Self::Large => Outcome::Large,
            Self::Change(done, bytes) => Outcome::Change(Box::new(done), take(bytes)?),
            Self::Etcd(bytes) => Outcome::Etcd(take(bytes)?),
        })
    }
}

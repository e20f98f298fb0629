//! State that a shard replicates in addition to its rows: outcomes of writes, locks, decisions, the shard clock. It is stored with the
//! rows, on disk and in snapshots, as of the same log entry. Pure.

use super::etcd_state::EtcdState;
use super::items::{BadEntry, read_items, write_item};
use super::locks::{Locks, PreparedPart};
use super::marks::Marks;
use super::removals::Removals;
use super::reshard_target::ReshardTarget;
use super::write_outcomes::{self, Retention, WriteOutcomes};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted, uses_other_rules};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shkv_proto::Feature;
use shkv_proto::feature::{is_behind, level};
use shkv_proto::message::OutcomeId;
use shkv_proto::message::{Prepare, RestoreState, TxnId};
use shkv_proto::{Epoch, ShardId, codec};
use std::collections::BTreeMap;

const FORMAT: u8 = 1;
/// Maximum bytes of the encoded state. The limits on its parts keep the actual size far below this.
pub const SHARD_STATE_BYTES_MAX: usize = 128 << 20;
/// Maximum number of decisions that are kept; a transaction that would exceed the limit is refused as busy.
pub const DECISIONS_MAX: usize = 10_000;

/// A committed transaction that some participants may not have finished yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Decision {
    /// The other participants.
    pub others: Vec<ShardId>,
    /// Write id of the batch: client and sequence.
    pub id: Option<OutcomeId>,
}

/// The feature level that determines how log entries are applied.
///
/// Replicas of different releases must reach the same state. So when a release changes the effect of an entry, or a constant that the
/// effect depends on, the change applies only from a new feature level on. A log entry switches the shard to the rules of that level.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rules(u32);

impl Default for Rules {
    fn default() -> Self {
        Self(1)
    }
}

impl Rules {
    /// Returns the rules of a feature level.
    ///
    /// # Errors
    /// [`BadEntry`] if this build does not support that level.
    pub fn from_level(number: u32) -> Result<Self, BadEntry> {
        match number {
            number if !is_behind(level(), number) => Ok(Self(number.max(1))),
            number => Err(BadEntry::new(format!(
                "the shard follows the rules of level {number}; this build knows {}",
                level()
            ))),
        }
    }

    /// Returns the feature level.
    pub fn level(self) -> u32 {
        self.0
    }

    /// Returns whether these rules include those of a feature.
    pub fn have(self, feature: Feature) -> bool {
        feature.is_in(self.0)
    }

    /// Returns how [`WriteOutcomes`] are retained.
    pub fn retention(self) -> Retention {
        let records_evicted = self.have(Feature::LateRetries);
        #[cfg(debug_assertions)]
        let records_evicted = records_evicted && !planted(Bug::EvictedClientsForgotten);
        Retention { generation_ms: self.generation_ms(), records_evicted }
    }

    /// Returns how long a generation of [`WriteOutcomes`] accepts new outcomes, in milliseconds of log time. Since level 2 it is long
    /// enough for a client that was suspended or disconnected for half an hour to retry its last write.
    pub fn generation_ms(self) -> u64 {
        #[cfg(debug_assertions)]
        if uses_other_rules() {
            return 1_000;
        }
        if self.have(Feature::LongRetries) { 1_800_000 } else { 300_000 }
    }
}

/// The replicated state of a shard in addition to its rows.
///
/// # Invariants
/// * `log_time_ms`, `fence`, `closed_until` and `version_min` never decrease.
/// * `clock_ms` decreases only while no expired row is stored.
/// * `closed_until` is at most `fence`.
/// * A closed shard has no locks and no decisions, and is neither the target of a reshard nor being restored.
/// * `is_emptying` is not set in a shard that serves.
/// * There are at most [`DECISIONS_MAX`] decisions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShardState {
    /// The rules by which its entries are applied.
    pub rules: Rules,
    /// Log time in milliseconds, as stamped by the leaders. It starts at an arbitrary value and never decreases.
    pub log_time_ms: u64,
    /// The shard clock: time of day in milliseconds since 1970 by which rows expire. 0 until a write depends on it.
    pub clock_ms: u64,
    /// Outcomes of recent writes by write id.
    pub outcomes: WriteOutcomes,
    /// Locks of prepared transactions.
    pub locks: Locks,
    /// Committed transactions that some participants may not have finished.
    pub decisions: BTreeMap<TxnId, Decision>,
    /// Set while the shard copies its rows from source shards; it serves no requests then.
    pub reshard_target: Option<Box<ReshardTarget>>,
    /// Whether a reshard has moved the keys to other shards, or is about to. The rows of a closed shard no longer change.
    pub is_closed: bool,
    /// Set while a backup is restored into the shard; it accepts only the rows of the backup then. Since level 3.
    pub restore: Option<Box<RestoreState>>,
    /// The lowest epoch by which clients' gets and writes may be routed. Since level 3.
    pub fence: Epoch,
    /// The version of all rows that are stored with a lower one. A swap raises it, which renumbers all rows without writing them.
    /// Since level 4.
    pub version_min: u64,
    /// The marks of snapshots and of the history. Since level 4.
    pub marks: Marks,
    /// Set if the shard is that of an etcd keyspace. Since level 4.
    pub etcd: Option<Box<EtcdState>>,
    /// The lowest epoch of a map with which a node may serve the shard; see [`Close`](shkv_proto::message::Close). Since level 5.
    pub closed_until: Epoch,
    /// Whether the shard is an unopened target or a closed source of a reshard that copies no rows. Since level 7.
    pub is_emptying: bool,
    /// When rows were last removed. Since level 8.
    pub removals: Removals,
}

#[derive(Serialize, Deserialize)]
enum Record<'a> {
    Time(u64),
    Outcomes(write_outcomes::OutcomeRecord),
    /// Head of a prepare; its values are the item's tail.
    Part(#[serde(borrow)] &'a [u8]),
    Decision(TxnId, Decision),
    /// Feature level of the rules; 1 is not stored.
    Rules(u32),
    /// The shard clock; 0 is not stored.
    Clock(u64),
    ReshardTarget(ReshardTarget),
    Closed,
    Restore(RestoreState),
    /// 0 is not stored.
    Fence(Epoch),
    /// 0 is not stored.
    VersionMin(u64),
    /// Not stored if the shard never had a mark or a history.
    Marks(Marks),
    Etcd(Box<EtcdState>),
    /// 0 is not stored.
    ClosedUntil(Epoch),
    Emptying,
    /// The transaction that clears the shard, and the key from which it continues.
    Clearing(TxnId, #[serde(borrow)] &'a [u8]),
    /// Not stored before the first removal.
    Removals(Removals),
}

impl ShardState {
    /// Encodes the state.
    ///
    /// # Errors
    /// If a part is too large to be encoded, which the limits prevent.
    pub fn encode(&self) -> Result<Vec<u8>, codec::CodecError> {
        let mut out = vec![FORMAT];
        let mut result = Ok(());
        let mut put = |record: &Record<'_>, tail: &[u8]| match codec::encode_record(record) {
            Ok(head) => write_item(&mut out, 0, &head, tail),
            Err(error) => result = Err(error),
        };
        put(&Record::Time(self.log_time_ms), b"");
        self.outcomes.write(|record, values| put(&Record::Outcomes(record.clone()), values));
        self.locks.prepared().for_each(|(_, part)| put(&Record::Part(&part.head), &part.tail));
        self.decisions.iter().for_each(|(txn, decision)| put(&Record::Decision(*txn, decision.clone()), b""));
        if self.rules.have(Feature::StoredRules) {
            put(&Record::Rules(self.rules.level()), b"");
        }
        if self.clock_ms > 0 {
            put(&Record::Clock(self.clock_ms), b"");
        }
        if let Some(target) = &self.reshard_target {
            put(&Record::ReshardTarget((**target).clone()), b"");
        }
        if self.is_closed {
            put(&Record::Closed, b"");
        }
        if let Some(restore) = &self.restore {
            put(&Record::Restore((**restore).clone()), b"");
        }
        if self.fence != Epoch::NONE {
            put(&Record::Fence(self.fence), b"");
        }
        if self.version_min > 0 {
            put(&Record::VersionMin(self.version_min), b"");
        }
        if self.marks != Marks::default() {
            put(&Record::Marks(self.marks.clone()), b"");
        }
        if let Some(etcd) = &self.etcd {
            put(&Record::Etcd(etcd.clone()), b"");
        }
        if self.closed_until != Epoch::NONE {
            put(&Record::ClosedUntil(self.closed_until), b"");
        }
        if self.is_emptying {
            put(&Record::Emptying, b"");
        }
        if let Some((txn, next)) = self.locks.clearing() {
            put(&Record::Clearing(txn, next), b"");
        }
        if self.removals != Removals::default() {
            put(&Record::Removals(self.removals.clone()), b"");
        }
        result.map(|()| out)
    }

    /// Decodes a state that [`ShardState::encode`] returned. An empty input decodes to the default state.
    ///
    /// # Errors
    /// [`BadEntry`] if the bytes are invalid, or need a newer build.
    pub fn decode(bytes: &Bytes) -> Result<Self, BadEntry> {
        let mut state = Self::default();
        let Some(format) = bytes.first() else { return Ok(state) };
        if *format != FORMAT {
            return Err(BadEntry::new(format!(
                "shard state format {format} is not supported; this build reads {FORMAT}"
            )));
        }
        read_items(bytes, 1, |_, head, tail| {
            match codec::decode_borrowed(head).map_err(BadEntry::from)? {
                Record::Time(time) => state.log_time_ms = time,
                Record::Outcomes(record) => state
                    .outcomes
                    .read(record, tail)
                    .ok_or_else(|| BadEntry::new("the values of write outcomes are shorter than their record says"))?,
                Record::Part(head) => {
                    let part = PreparedPart { head: Bytes::copy_from_slice(head), tail: Bytes::copy_from_slice(tail) };
                    let prepare: Prepare<'_> = codec::decode_borrowed(head).map_err(BadEntry::from)?;
                    state.locks.acquire(prepare.txn, &prepare.ops, part);
                }
                Record::Decision(txn, decision) => drop(state.decisions.insert(txn, decision)),
                Record::Rules(number) => state.rules = Rules::from_level(number)?,
                Record::Clock(clock_ms) => state.clock_ms = clock_ms,
                Record::ReshardTarget(target) => state.reshard_target = Some(Box::new(target)),
                Record::Closed => state.is_closed = true,
                Record::Restore(restore) => state.restore = Some(Box::new(restore)),
                Record::Fence(epoch) => state.fence = epoch,
                Record::VersionMin(version) => state.version_min = version,
                Record::Marks(marks) => state.marks = marks,
                Record::Etcd(etcd) => state.etcd = Some(etcd),
                Record::ClosedUntil(epoch) => state.closed_until = epoch,
                Record::Emptying => state.is_emptying = true,
                Record::Clearing(txn, next) => state.locks.set_clearing(txn, Some(next)),
                Record::Removals(removals) => state.removals = removals,
            }
            Ok(())
        })?;
        Ok(state)
    }

    /// Records that rows with any keys may have been removed up to a revision, without a record.
    pub fn forget_removals(&mut self, revision: u64) {
        if self.rules.have(Feature::Barriers) {
            self.removals = Removals::unknown_until(revision);
        }
    }

    /// Returns the log time at which the leader of an etcd keyspace must propose an entry even without writes.
    pub fn etcd_due_ms(&self) -> Option<u64> {
        self.etcd.as_ref()?.due_ms(self.log_time_ms, self.marks.setting().keep_ms)
    }

    /// Returns whether rows are still being copied to the shard, by a reshard or a restore.
    pub fn is_filling(&self) -> bool {
        #[cfg(debug_assertions)]
        if planted(Bug::OpenDuringRestore) {
            return self.reshard_target.is_some();
        }
        self.reshard_target.is_some() || self.restore.is_some()
    }

    /// Asserts the invariants that can be checked in constant time. Must not be called for state from another node, which may be invalid.
    pub fn check_invariants(&self) {
        self.locks.check_invariants();
        debug_assert!(!self.is_closed || self.locks.is_empty(), "a closed shard has locks");
        debug_assert!(!self.is_closed || self.decisions.is_empty(), "a closed shard has decisions");
        debug_assert!(!self.is_closed || self.reshard_target.is_none(), "a closed shard is the target of a reshard");
        debug_assert!(!self.is_closed || self.restore.is_none(), "a closed shard is being restored");
        debug_assert!(!self.is_emptying || self.is_closed || self.reshard_target.is_some(), "an emptied shard serves");
        debug_assert!(self.closed_until <= self.fence, "a closed shard has no fence");
        debug_assert!(self.decisions.len() <= DECISIONS_MAX, "{} decisions", self.decisions.len());
    }
}

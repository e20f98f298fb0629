//! The kinds of writes in a log entry, their numbers, and when each may be applied.

#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::Kind;

/// The kinds of writes in an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteKind {
    /// Writes a row.
    Put,
    /// Deletes a row.
    Delete,
    /// Runs a batch of operations on one shard.
    Batch,
    /// Two-phase commit: checks and locks a participant's part of a batch over several shards.
    Prepare,
    /// Two-phase commit: applies or discards the prepared writes, and releases their locks.
    Finish,
    /// Two-phase commit: commits a batch over several shards, and applies the coordinator's part. See [`Decide`](super::Decide).
    Decide,
    /// Two-phase commit: removes a decision that all participants have finished. See [`ForgetDecision`](super::ForgetDecision).
    ForgetDecision,
    /// Records that a condition of a batch over several shards did not hold. See [`RecordFailure`](super::RecordFailure).
    /// From level 4, the tail can have the refusal of a batch with an idempotency key, which is recorded instead.
    RecordFailure,
    /// Switches to the rules of a feature level (a `u32`) for all later writes. Since level 2.
    Rules,
    /// Applies several changes to one row. Since level 2.
    Change,
    /// Advances the shard clock to a `u64` in milliseconds since 1970. Since level 2.
    Clock,
    /// Removes expired rows. See [`Expire`](super::Expire). Since level 2.
    Expire,
    /// Reshard: makes the shard a target that copies its rows from others. See [`ReshardStart`](super::ReshardStart). Since level 2.
    ReshardBegin,
    /// Reshard: adds a page that was copied from a source shard. See [`ReshardPage`](super::ReshardPage). Since level 2.
    ReshardCopy,
    /// Reshard: lets a target serve its keys, if it has copied everything. Since level 2.
    ReshardOpen,
    /// Reshard: closes a source shard to writes. Since level 2.
    ReshardClose,
    /// Raises the revision, so that later versions are higher. Since level 2.
    Advance,
    /// Closes the shard to clients while a backup is restored, or opens it. Since level 3.
    Restore,
    /// Writes rows of a backup to the closed shard. Since level 3.
    FillRows,
    /// Raises the lowest epoch by which clients' writes may be routed. Since level 3.
    Fence,
    /// Sets the epoch (a `u64`) by which the following writes of the entry were routed. Since level 3.
    RoutedBy,
    /// Changes the marks. See [`MarkChange`](shkv_proto::message::MarkChange). Since level 4.
    Marks,
    /// Changes an etcd keyspace. Since level 4.
    Etcd,
    /// Ends expired leases of an etcd keyspace, and trims its history. Since level 4.
    EtcdTick,
    /// Closes the shard before the map discards it. Since level 5.
    Close,
    /// Holds the shard's time, or lowers its clock while no expired row is stored. Since level 7.
    ResetClock,
    /// Deletes rows of a shard that is being cleared. See [`ClearRows`](super::ClearRows). Since level 8.
    ClearRows,
}

// A request that the table of kinds classifies as a write does not compile without its `WriteKind`, nor the reverse.
const _: () = {
    let mut at = 0;
    while at < Kind::ALL.len() {
        assert!(Kind::ALL[at].is_write() == WriteKind::from_request(Kind::ALL[at]).is_some());
        at += 1;
    }
};

impl WriteKind {
    const ALL: [Self; 27] = [
        Self::Put,
        Self::Delete,
        Self::Batch,
        Self::Prepare,
        Self::Finish,
        Self::Decide,
        Self::ForgetDecision,
        Self::RecordFailure,
        Self::Rules,
        Self::Change,
        Self::Clock,
        Self::Expire,
        Self::ReshardBegin,
        Self::ReshardCopy,
        Self::ReshardOpen,
        Self::ReshardClose,
        Self::Advance,
        Self::Restore,
        Self::FillRows,
        Self::Fence,
        Self::RoutedBy,
        Self::Marks,
        Self::Etcd,
        Self::EtcdTick,
        Self::Close,
        Self::ResetClock,
        Self::ClearRows,
    ];

    /// Returns the kind of a request; `None` if it is not a write.
    #[must_use]
    pub const fn from_request(kind: Kind) -> Option<Self> {
        match kind {
            Kind::Put => Some(Self::Put),
            Kind::Delete => Some(Self::Delete),
            Kind::Batch | Kind::DecideBatch | Kind::FreeingBatch | Kind::ReplacingBatch | Kind::MaintainingBatch => {
                Some(Self::Batch)
            }
            Kind::Prepare | Kind::FreeingPrepare | Kind::ReplacingPrepare | Kind::MaintainingPrepare => {
                Some(Self::Prepare)
            }
            Kind::LockRange => Some(Self::Prepare),
            Kind::Finish | Kind::UnlockRange => Some(Self::Finish),
            Kind::Change => Some(Self::Change),
            Kind::Advance => Some(Self::Advance),
            Kind::Restore => Some(Self::Restore),
            Kind::FillRows => Some(Self::FillRows),
            Kind::Fence => Some(Self::Fence),
            Kind::EtcdWrite => Some(Self::Etcd),
            Kind::Close => Some(Self::Close),
            _ => None,
        }
    }

    /// Returns the number that identifies the kind in the log. Kinds from 128 on are never sent as requests.
    pub(super) fn number(self) -> u8 {
        match self {
            Self::Put => Kind::Put as u8,
            Self::Delete => Kind::Delete as u8,
            Self::Batch => Kind::Batch as u8,
            Self::Prepare => Kind::Prepare as u8,
            Self::Finish => Kind::Finish as u8,
            Self::Decide => 128,
            Self::ForgetDecision => 129,
            Self::RecordFailure => 130,
            Self::Rules => 131,
            Self::Change => Kind::Change as u8,
            Self::Advance => Kind::Advance as u8,
            Self::Restore => Kind::Restore as u8,
            Self::FillRows => Kind::FillRows as u8,
            Self::Fence => Kind::Fence as u8,
            Self::Clock => 132,
            Self::Expire => 133,
            Self::ReshardBegin => 134,
            Self::ReshardCopy => 135,
            Self::ReshardOpen => 136,
            Self::ReshardClose => 137,
            Self::RoutedBy => 138,
            Self::Marks => 150,
            Self::Etcd => Kind::EtcdWrite as u8,
            Self::EtcdTick => 151,
            Self::ResetClock => 152,
            Self::ClearRows => 153,
            Self::Close => Kind::Close as u8,
        }
    }

    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.number() == number)
    }

    /// Returns whether a fence applies to this kind of write. A batch over several shards takes effect with its decision.
    #[must_use]
    pub fn is_fenced(self) -> bool {
        matches!(self, Self::Put | Self::Delete | Self::Change | Self::Batch | Self::Decide | Self::Etcd)
    }

    /// Returns whether this kind of write changes how a leader builds later entries.
    #[must_use]
    pub fn is_barrier(self) -> bool {
        match self {
            Self::Rules | Self::Fence | Self::Close | Self::Restore | Self::Advance | Self::ResetClock => true,
            Self::ReshardBegin | Self::ReshardOpen | Self::ReshardClose => true,
            Self::Put | Self::Delete | Self::Batch | Self::Change | Self::FillRows | Self::ReshardCopy => false,
            Self::ClearRows => false,
            Self::Prepare | Self::Finish | Self::Decide | Self::ForgetDecision | Self::RecordFailure => false,
            Self::Clock | Self::Expire | Self::RoutedBy | Self::Marks | Self::Etcd | Self::EtcdTick => false,
        }
    }

    /// Returns whether an etcd keyspace may apply this kind of write. The allowed kinds keep its keys and their states consistent.
    pub(super) fn allowed_for_etcd(self) -> bool {
        match self {
            Self::Etcd | Self::EtcdTick | Self::Rules | Self::Clock | Self::Expire | Self::Advance | Self::Restore => {
                true
            }
            Self::RoutedBy | Self::Marks | Self::Finish | Self::ForgetDecision | Self::Close | Self::ResetClock => true,
            Self::Put | Self::Delete | Self::Batch | Self::Change | Self::FillRows => false,
            Self::Fence => false, // keys keep their revisions, so a client's comparison could match a key of the other keyspace
            Self::Prepare | Self::Decide | Self::RecordFailure | Self::ClearRows => false,
            Self::ReshardBegin | Self::ReshardCopy | Self::ReshardOpen | Self::ReshardClose => false,
        }
    }

    /// Returns whether a reshard target may apply this kind of write before the target is open.
    pub(super) fn allowed_before_open(self) -> bool {
        matches!(self, Self::ReshardCopy | Self::ReshardOpen | Self::Rules | Self::ReshardBegin)
    }

    /// Returns whether this kind of write may be applied while a backup is restored into the shard.
    pub(super) fn allowed_during_restore(self) -> bool {
        #[cfg(debug_assertions)]
        if planted(Bug::OpenDuringRestore) {
            return true;
        }
        matches!(self, Self::Restore | Self::FillRows | Self::Rules | Self::Clock | Self::Advance | Self::Marks)
    }

    /// Returns whether a closed source may apply this kind of write. The allowed kinds do not change rows that the targets have copied.
    pub(super) fn allowed_after_close(self) -> bool {
        matches!(self, Self::Finish | Self::ForgetDecision | Self::Rules | Self::ReshardClose | Self::Marks)
    }
}

//! The one table of features and their levels. No other file compares feature levels. Pure.
//!
//! A member may store or send a new form only when every member of the cluster supports it. So each side reports its
//! level in the handshake, the controller raises the level of the cluster once all members support a higher one, and
//! heartbeats carry it to every member.
//!
//! Members run only at [`FLOOR`] or above. Older features stay in the table only if they change how log entries are
//! applied, because stored logs replay under the rules of their own level, or if clients without a level lack them.

/// Feature level of this build. Each release that sends or stores a new form adds one.
pub const LEVEL: u32 = 8;
/// The lowest level at which members run: that of the previous release. A member raises older data to it at its start.
pub const FLOOR: u32 = 7;
/// How a cluster below [`FLOOR`] is upgraded, as the end of a message.
pub const BELOW_FLOOR_REMEDY: &str = "upgrade to 0.2.5 and let the level rise (`shkv cluster level --release`), or stop \
                                      all members and start them with this release";

/// An ability that a feature level has introduced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// The stored state of a shard has its rules.
    StoredRules,
    /// Outcomes of writes are kept for 30 minutes instead of 5.
    LongRetries,
    /// Shards store the outcomes of idempotency keys.
    IdempotencyKeys,
    /// A restored shard can be that of an etcd keyspace.
    Etcd,
    /// Shards record the clients whose outcomes they have evicted.
    LateRetries,
    /// Events of etcd keyspaces omit large new values.
    EtcdValuesOnce,
    /// The history of an etcd keyspace can be freed at once.
    UrgentTrims,
    /// A client routes the keys of a keyspace with slots correctly.
    Slots,
    /// The target of a reshard takes only the last clock of each source.
    ClockResets,
    /// Backups get a snapshot of a keyspace that has its maximum number of them.
    ReservedSnapshots,
    /// Batches can clear a keyspace, rely on the lock of a range, and check that a row has stayed missing.
    Barriers,
    /// Transactions over several shards wait for locks, and only in descending order of the shards.
    LockQueues,
    /// A change that sets the same expiry time again writes the row.
    RepeatedExpiry,
    /// A patch can replace the expiry of its row.
    TimedPatches,
    /// A new cluster can wait for its restore, with shards that start closed.
    RestoreWait,
    /// Members decode each batch whose head is within its limit, however many numbers it has.
    FullHeads,
}

impl Feature {
    /// Returns the level that introduced this feature.
    #[must_use]
    #[inline]
    pub const fn level(self) -> u32 {
        match self {
            Self::StoredRules | Self::LongRetries => 2,
            Self::IdempotencyKeys | Self::Etcd => 4,
            Self::LateRetries | Self::EtcdValuesOnce | Self::UrgentTrims => 5,
            Self::Slots => 6,
            Self::ClockResets => 7,
            Self::ReservedSnapshots
            | Self::Barriers
            | Self::LockQueues
            | Self::RepeatedExpiry
            | Self::TimedPatches
            | Self::RestoreWait
            | Self::FullHeads => 8,
        }
    }

    /// Returns whether a cluster, a shard or a peer with this level has the feature.
    #[must_use]
    #[inline]
    pub const fn is_in(self, level: u32) -> bool {
        level >= self.level()
    }
}

#[cfg(debug_assertions)]
thread_local! {
    /// Feature level of the simulated process that runs on this thread; 0 for the level of this build.
    pub static SIMULATED_LEVEL: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

/// Returns the feature level of this process: [`LEVEL`], unless a simulation runs it as the previous release.
#[must_use]
#[inline]
pub fn level() -> u32 {
    #[cfg(debug_assertions)]
    if let level @ 1.. = SIMULATED_LEVEL.get() {
        return level;
    }
    LEVEL
}

/// Returns whether `level` lacks some features of the level `other`.
#[must_use]
#[inline]
pub const fn is_behind(level: u32, other: u32) -> bool {
    level < other
}

/// Checks that a member of this build can run in a cluster of this level.
///
/// # Errors
/// A message that names both levels, and the remedy.
pub fn check_floor(cluster_level: u32) -> Result<(), String> {
    if is_behind(cluster_level, FLOOR) {
        return Err(format!(
            "the cluster runs at feature level {cluster_level}, but this release needs {FLOOR}; {BELOW_FLOOR_REMEDY}"
        ));
    }
    Ok(())
}

//! The one table of features and their levels. No other file compares feature levels. Pure.
//!
//! A member may store or send a new form only when every member of the cluster supports it. So each side reports its
//! level in the handshake, the controller raises the level of the cluster once all members support a higher one, and
//! heartbeats carry it to every member. `proto.md` lists the forms of each level.

use crate::message::{Failure, RefusalCode};

/// Whether the page on upgrades lists a feature.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Audience {
    /// Users notice whether the cluster has it.
    Users,
    /// Only members do.
    Members,
}

macro_rules! features {
    ($($(#[$doc:meta])* $variant:ident = $level:literal, $audience:ident, $name:literal $verb:ident;)*) => {
        /// An ability that a feature level has introduced.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Feature {
            $(#[doc = concat!("Since level ", $level, ": ", $name, ".")] $(#[$doc])* $variant,)*
            /// A feature of a newer build. No level has it.
            Unknown,
        }

        impl Feature {
            /// All features except `Unknown`, in the order of their levels.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// Returns the level that introduced this feature.
            #[must_use]
            #[inline]
            pub const fn level(self) -> u32 {
                match self { $(Self::$variant => $level,)* Self::Unknown => u32::MAX }
            }

            /// Returns the audience, the name, and the form of "to need" that agrees with the name.
            const fn description(self) -> (Audience, &'static str, &'static str) {
                match self {
                    $(Self::$variant => (Audience::$audience, $name, stringify!($verb)),)*
                    Self::Unknown => (Audience::Members, "this request", "needs"),
                }
            }
        }
    };
}

// Variant = level, audience, "name" verb;
features! {
    Rows = 1, Members, "rows" need;

    /// They are in the handshake, in the tails of heartbeats and of the status, and in a node's identity.
    Levels = 2, Members, "feature levels" need;
    Checksums = 2, Members, "checksums of stored rows" need;
    GetMany = 2, Members, "requests for several rows" need;
    Changes = 2, Users, "rows that expire, and changes made on the server," need;
    Watches = 2, Users, "watches" need;
    AccessTokens = 2, Users, "closed clusters" need;
    Resharding = 2, Users, "changing the shards of a keyspace" needs;
    AutoSharding = 2, Users, "automatic sharding" needs;
    Backups = 2, Users, "backups" need;
    LongRetries = 2, Users, "retries for 30 minutes instead of 5" need;

    ShorterLeases = 3, Members, "leader leases of 200 ms" need;
    Partitions = 3, Users, "partitioned keyspaces" need;
    Trees = 3, Users, "large Redis collections, streams and expiring fields" need;
    Swaps = 3, Users, "swapping keyspaces" needs;
    ClosedRestores = 3, Users, "closing a keyspace during a restore" needs;

    ShortestLeases = 4, Members, "the shortest leader leases" need;
    /// Nodes also probe their peers.
    NodeDetails = 4, Members, "details of nodes" need;
    HeartbeatLinks = 4, Members, "separate connections for heartbeats" need;
    /// Other parts of the tail can follow it.
    RevokedList = 4, Members, "a list of revoked tokens in heartbeats" needs;
    EarlyResponses = 4, Members, "responses at the decision of a transaction" need;
    Patches = 4, Members, "patches" need;
    LargeBatches = 4, Members, "large batches" need;
    CursorIds = 4, Members, "cursors with the id of their keyspace" need;
    CollectionDumps = 4, Members, "a separate format for DUMP of collections" needs;
    IdempotencyKeys = 4, Users, "Idempotency-Key" needs;
    GatheredLeaders = 4, Users, "placing leaders" needs;
    QuorumReads = 4, Users, "quorum reads" need;
    NewVersions = 4, Users, "new versions for replaced rows" need;
    ClosedStartOver = 4, Users, "closing a keyspace during --start-over" needs;
    AtomicReads = 4, Users, "atomic reads of several rows" need;
    /// A key may also occur in several operations.
    TxnRanges = 4, Users, "ranges, add and append in a transaction" need;
    Snapshots = 4, Users, "snapshots and histories" need;
    Etcd = 4, Users, "etcd keyspaces" need;
    Quotas = 4, Users, "quotas" need;

    LargeProbes = 5, Members, "large probes" need;
    /// Other parts of the tail can follow it.
    OptionalCapacity = 5, Members, "an optional capacity in responses to heartbeats" needs;
    FinalDrops = 5, Users, "final drops" need;
    LateRetries = 5, Users, "late retries with very many clients" need;
    DeclaredEffects = 5, Users, "remedies above a quota for large Redis collections" need;
    SnapshotLists = 5, Users, "listing snapshots" needs;
    Discovery = 5, Users, "failover of clients by Sentinel and MemberList" needs;
    ExpiryMarks = 5, Members, "marks of expired rows in changes" need;
    EtcdValuesOnce = 5, Members, "etcd events without their new values" need;
    UrgentTrims = 5, Members, "freeing the history of an etcd keyspace at once" needs;
    /// The file of rows may also be replaced by a smaller one.
    Blocks = 5, Users, "compressed rows and returned disk space" need;

    SnapshotBackups = 6, Users, "backups that end under any writes, with bounded size and a metric of their age," need;
    SnapshotPauses = 6, Members, "a pause of the sender after a refused snapshot" needs;
    ExpiryCounts = 6, Members, "counts of expiring rows" need;
    ShortBlocks = 6, Members, "blocks without their last key" need;
    ExpiryBlocks = 6, Members, "an expiry index in blocks" needs;
    RoundTrips = 6, Members, "measured round trips" need;
    PreferredDomains = 6, Users, "preferred domains for leaders" need;
    Slots = 6, Users, "failover of Redis Cluster clients, and keyspaces with slots," need;

    /// After a downgrade, 0.2.4 could not compact them.
    BackupPacks = 7, Members, "packs and checkpoints in backups" need;
    EstimatedCounts = 7, Members, "estimated counts" need;
    OverloadReports = 7, Members, "reports of overload" need;
    /// Earlier releases ignore them, so they are sent at every level.
    SpaceReports = 7, Members, "reports of full disks to leaders" need;
    DeclaredReplacements = 7, Members, "a limit on Redis's renewals and overwrites on a full disk" needs;
    ClientSettings = 7, Members, "a comparison of the members' settings" needs;
    /// A message that does not fit into one row with its channel continues in a second row.
    LargestMessages = 7, Users, "Redis messages of a full 16 MiB" need;
    RestoreClaims = 7, Users, "restores that exclude reshards and swaps" need;
    /// The target of a reshard takes only the last clock of each source.
    ClockResets = 7, Users, "resetting shard clocks" needs;
    /// By a reshard that copies no rows of clients.
    Emptying = 7, Users, "emptying a large Redis database at once" needs;
    SlotTable = 7, Users, "an agreed table of Redis Cluster masters" needs;
    RequestedSlots = 7, Users, "slots for a new keyspace" need;
}

/// Feature level of this build. The first release has level 1; each release that sends or stores a new form adds one.
pub const LEVEL: u32 = Feature::ALL[Feature::ALL.len() - 1].level();

#[cfg(debug_assertions)]
thread_local! {
    /// Feature level of the simulated process that runs on this thread; 0 for the level of this build.
    pub static SIMULATED_LEVEL: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

/// Returns the feature level of this process: [`LEVEL`], unless a simulation runs it as an older release.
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

impl Feature {
    /// Returns whether a cluster, a shard or a peer with this level has the feature.
    #[must_use]
    #[inline]
    pub const fn is_in(self, level: u32) -> bool {
        level >= self.level()
    }

    /// Returns whether this process has the feature: always, unless a simulation runs it as an older release.
    #[must_use]
    #[inline]
    pub fn is_in_this_build(self) -> bool {
        self.is_in(level())
    }

    /// Returns whether every release has the feature, so that it needs no check.
    #[must_use]
    #[inline]
    pub const fn is_in_all_releases(self) -> bool {
        self.is_in(Self::Rows.level())
    }

    /// Returns the feature with the higher level; `self` if their levels are equal.
    #[must_use]
    #[inline]
    pub const fn newer(self, other: Self) -> Self {
        if other.is_in(self.level()) { self } else { other }
    }

    /// Returns the start of a message, such as `quotas need feature level 4`.
    #[must_use]
    pub fn requirement(self) -> String {
        let (_, name, verb) = self.description();
        format!("{name} {verb} feature level {}", self.level())
    }

    /// Checks that a cluster with this level has the feature.
    ///
    /// # Errors
    /// The refusal [`RefusalCode::Unsupported`], which names both levels.
    #[inline]
    pub fn check(self, cluster_level: u32) -> Result<(), Failure> {
        if self.is_in(cluster_level) { Ok(()) } else { Err(self.refusal(cluster_level)) }
    }

    #[cold]
    fn refusal(self, cluster_level: u32) -> Failure {
        let text = format!("{}; the cluster has {cluster_level} (see shkv cluster level)", self.requirement());
        Failure::refusal(RefusalCode::Unsupported, text)
    }

    /// Returns the name under which the page on upgrades lists the feature; `None` if users do not notice it.
    #[must_use]
    pub fn listed_name(self) -> Option<&'static str> {
        let (audience, name, _) = self.description();
        (audience == Audience::Users).then(|| name.trim_end_matches(','))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_in_the_order_of_levels() {
        let steps = Feature::ALL.windows(2).map(|pair| pair[1].level().checked_sub(pair[0].level()));
        assert!(steps.into_iter().all(|step| matches!(step, Some(0 | 1))));
    }

    #[test]
    fn refusal_names_the_feature_and_both_levels() {
        assert_eq!(Feature::Quotas.check(4), Ok(()));
        let text = "quotas need feature level 4; the cluster has 3 (see shkv cluster level)";
        assert_eq!(Feature::Quotas.check(3), Err(Failure::refusal(RefusalCode::Unsupported, text)));
        assert!(!Feature::Unknown.is_in(LEVEL));
    }

    #[test]
    fn newer_returns_the_feature_with_the_higher_level() {
        assert_eq!(Feature::Rows.newer(Feature::Swaps), Feature::Swaps);
        assert_eq!(Feature::Swaps.newer(Feature::Rows), Feature::Swaps);
    }
}

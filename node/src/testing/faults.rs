//! Hooks for simulations: events that a node reports, points at which its process can crash, and bugs that are planted
//! to show that the checks find them. Not part of release builds.
//!
//! All parts of the node may call this module, so it imports none of them.

use shkv_net::platform::{self, sim};
use shkv_proto::message::{Consistency, SnapshotHead};
use shkv_proto::{ReplicaId, ShardId};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Event: an entry was applied. Its fields are this constant, the shard, replica, index and term, and a hash of the entry.
pub const APPLIED: u64 = 1;

/// Event: a replica was removed from its group. Its fields are this constant, the shard, the removed replica, and the replica that applied
/// the change.
pub const REMOVED: u64 = 2;
/// Event: a linearizable read or a write was answered. Its fields are this constant, the shard, the replica, the time at which the handling
/// of the request started, and whether it is a write.
pub const SERVED: u64 = 3;
/// Event: the process has reached a [`Point`]. Its fields are this constant and the point.
pub const REACHED: u64 = 4;
/// Event: a replica has sent a message. Its fields are this constant, the shard, the replica and the message's term.
pub const SENT: u64 = 5;

/// One in this many page reads is delayed.
const LONG_PAGE_OF: u64 = 8;
/// Maximum delay of a page read, in milliseconds.
const LONG_PAGE_MS_MAX: u64 = 1_500;
/// Length of the periods in which the disk is either fast or slow, in milliseconds.
const SLOW_DISK_MS: u64 = 128;
/// The disk is slow in one out of this many periods.
const SLOW_DISK_OF: u64 = 4;

/// The state of a replica, as the replica reports it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaState {
    /// The shard.
    pub shard: u32,
    /// The replica.
    pub replica: u64,
    /// Its term.
    pub term: u64,
    /// Whether it is the leader.
    pub leads: bool,
    /// Its commit index.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// The shard's revision.
    pub revision: u64,
    /// The shard clock, by which rows expire.
    pub shard_clock: u64,
    /// Whether it has received messages from a leader, which shows that it is a member of its group.
    pub is_member: bool,
    /// Whether it is installing a snapshot.
    pub installing: bool,
    /// Whether it would serve a linearizable read without confirmation by a quorum.
    pub may_read: bool,
    /// Whether rows of the shard can expire now. They cannot while it is the source or target of a reshard, or being restored.
    pub expires_rows: bool,
    /// The voters of its group as of the last applied entry.
    pub voters: Vec<u64>,
    /// Whether its group is in a joint configuration.
    pub is_joint: bool,
}

/// Reports that an entry was applied.
pub(crate) fn applied(shard: ShardId, replica: ReplicaId, index: u64, term: u64, data: &[u8]) {
    if let Some(host) = sim::here() {
        let hash = shkv_proto::hashing::frame_checksum(data);
        host.report([APPLIED, u64::from(shard.0), replica.0, index, term, u64::from(hash)]);
    }
}

/// Reports that a replica sends a message in a term.
pub(crate) fn sent(shard: ShardId, replica: ReplicaId, term: u64) {
    if let Some(host) = sim::here() {
        host.report([SENT, u64::from(shard.0), replica.0, term, 0, 0]);
    }
}

/// Reports the replicas that a membership change has removed. `is_member` must be based on the new configuration, not on the replica's list
/// of nodes: while the replica applies the log from the beginning, that list already includes replicas that are added later.
pub(crate) fn configured(shard: ShardId, by: ReplicaId, before: &SnapshotHead, is_member: impl Fn(ReplicaId) -> bool) {
    let Some(host) = sim::here() else { return };
    let members = [&before.voters, &before.voters_outgoing, &before.learners, &before.learners_next];
    for removed in members.into_iter().flatten().filter(|id| !is_member(**id)) {
        host.report([REMOVED, u64::from(shard.0), removed.0, by.0, 0, 0]);
    }
    reached(Point::Configured);
}

/// Returns the time of the simulation in milliseconds, which is the same on all hosts.
pub(crate) fn now_ms() -> u64 {
    sim::here().map_or(0, |host| host.elapsed_ms())
}

/// Reports a read whose handling started at the given time, if it is linearizable.
pub(crate) fn served_read(shard: ShardId, replica: ReplicaId, consistency: Consistency, began: u64) {
    if consistency == Consistency::Linearizable {
        served(shard, replica, began, false);
    }
}

/// Reports a read or write whose handling started at the given time.
pub(crate) fn served(shard: ShardId, replica: ReplicaId, began: u64, is_write: bool) {
    if let Some(host) = sim::here() {
        host.report([SERVED, u64::from(shard.0), replica.0, began, u64::from(is_write), 0]);
    }
}

/// Reports that the process has reached a point. Returns whether it crashes there.
pub(crate) fn reached(point: Point) -> bool {
    sim::here().is_some_and(|host| {
        host.report([REACHED, point as u64, 0, 0, 0, 0]);
        host.crashes_at(point as u64)
    })
}

macro_rules! points {
    ($($name:ident = $text:literal,)*) => {
        /// A point in the code at which a simulation can crash the process. The points of transactions are also [`crate::Step`]s.
        #[expect(missing_docs, reason = "their descriptions are next to them")]
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[repr(u64)]
        pub enum Point { Nowhere = 0, $($name,)* }

        impl Point {
            /// All points.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the points that do not need a reshard. The remaining points are reached only during a reshard.
            #[must_use]
            pub fn without_reshard() -> &'static [Self] {
                let count = Self::ALL.iter().position(|point| *point == Self::RowsCopied);
                &Self::ALL[..count.unwrap_or(Self::ALL.len())]
            }

            /// Describes the point.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { Self::Nowhere => "nowhere", $(Self::$name => $text,)* }
            }
        }
    };
}

points! {
    BeforePrepare = "transaction: before the prepares",
    PrepareReceived = "transaction: a prepare was received",
    PrepareDone = "transaction: a prepare was applied",
    BeforeDecide = "transaction: before the decision",
    DecideProposed = "transaction: the decision was proposed",
    AfterDecide = "transaction: the decision was applied",
    FinishDone = "transaction: a finish was applied",
    BeforeRelease = "transaction: before the decision is released",
    AfterRelease = "transaction: the decision was released",
    FlushBegins = "flush: before it",
    FlushDone = "flush: after it",
    RunsMerged = "blocks: a step has merged runs",
    RunsCompacted = "blocks: a step has moved runs into the base",
    RowsConverted = "blocks: a step has converted plain rows",
    FileCopied = "rewrite: a part of the file was copied",
    FileReplaced = "rewrite: the file was replaced",
    ReplicaMade = "replica: created on disk",
    ReplicaDeleted = "replica: deleted from disk",
    SnapshotOffered = "snapshot: about to be sent",
    SnapshotBegun = "snapshot: the first part was received",
    SnapshotRows = "snapshot: some rows were received",
    SnapshotInstalled = "snapshot: installed in redb",
    SnapshotApplied = "snapshot: the replica uses it",
    Configured = "membership: a change was applied",
    LeadershipOffered = "leadership: a transfer was started",
    RowsCopied = "reshard: a target has applied rows",
    RowsRecopied = "reshard: rows are copied again",
    ShardClosed = "reshard: a source was closed",
    ShardOpened = "reshard: a target was opened",
}

/// A bug that a simulation can plant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u64)]
pub enum Bug {
    /// Writes count as durable before they are synced.
    AckBeforeSync = 1,
    /// A vote is sent without being stored, unless an entry is stored with it.
    VoteForgotten,
    /// A leader uses its lease without checking the clock.
    LeaseWithoutClock,
    /// Entries that are already in redb are applied again after a restart.
    AppliedTwice,
    /// An older map replaces a newer one.
    StaleMap,
    /// The log is truncated beyond what redb contains.
    LogCutTooFar,
    /// A replica that considers itself the leader serves reads without a valid lease.
    DeposedLeaderReads,
    /// A torn write at the end of the log counts as complete.
    TornTail,
    /// The revision is not restored after a restart.
    RevisionLost,
    /// A failed sync counts as successful.
    SyncErrorIgnored,
    /// A follower acknowledges entries before they are durable.
    FollowerAcksEarly,
    /// A flush omits tombstones.
    FlushKeepsRemoved,
    /// A sealed table is flushed although a snapshot has replaced it.
    FlushOverSnapshot,
    /// A merged page of several shards is returned without checking their leases.
    MergedWithoutLease,
    /// A snapshot omits its last row.
    SnapshotShort,
    /// A lease starts when the followers' responses arrive, instead of when the requests were sent.
    LeaseFromAnswer,
    /// Write outcomes are lost when the process restarts.
    SessionsLost,
    /// An aborted transaction keeps its locks.
    LockLeft,
    /// Only the coordinator's shard applies a batch over several shards.
    HalfBatch,
    /// A prepared transaction does not lock the ranges that it has checked or read.
    RangeNotLocked,
    /// The check of a range holds although the range has more rows than expected.
    RangeNotCounted,
    /// Every read counts as unchanged when it is validated.
    ReadsNotValidated,
    /// A restarted replica votes at once, although it may have promised a leader not to.
    VoteAtOnce,
    /// A leader's lease outlasts the time for which followers that have lost their connection to it reject other candidates.
    LeaseTooLong,
    /// A read is served if the lease is valid after the read, even if another replica was the leader when the rows were read.
    LeaseBehindLook,
    /// At startup, log data that is only in the page cache counts as durable.
    CacheBelieved,
    /// A replica campaigns while it installs a snapshot.
    ElectionInSnapshot,
    /// A leader uses the newest rules that its release supports before all other members support them.
    RulesTooEarly,
    /// Some nodes apply entries with a different constant than the other nodes.
    OtherRules,
    /// Each replica expires rows by its own clock.
    OwnCalendar,
    /// The shard clock goes back when a leader with another clock takes over.
    CalendarBack,
    /// A leader uses its system clock, although the other nodes contradict it.
    OwnClockTrusted,
    /// A node requests votes before it has read the clocks of the voters.
    LedBeforeClocksCompared,
    /// An expired row is deleted without checking whether it was written again.
    ExpiredUnseen,
    /// An entry removes a fixed number of expired rows, however many rows clients write.
    ExpiryOutpaced,
    /// A snapshot omits the expiries of rows.
    ExpiriesNotSent,
    /// A retried change is applied twice.
    ChangeTwice,
    /// A watch skips changes when a response is full.
    MarkTooEarly,
    /// The last change before a flush is missing from the change buffer.
    ChangeLostAtFlush,
    /// The change buffer from before a snapshot is kept, although the changes between its end and the snapshot are missing.
    HistoryOverSnapshot,
    /// A watch returns writes whose condition did not hold.
    UndoneTold,
    /// Clients can use a shard while a backup is restored into it.
    OpenDuringRestore,
    /// A reshard target does not get the changes of rows that it has already copied.
    ChangesNotInherited,
    /// A reshard target does not get deletions.
    RemovalsNotInherited,
    /// A reshard target does not get write outcomes.
    OutcomesNotInherited,
    /// A reshard target gets the outcomes of idempotency keys only if its part contains the keys of their rows.
    KeyedOutcomesNotCopied,
    /// A reshard target starts at revision 1 instead of its sources' revision.
    VersionsRestarted,
    /// A reshard source reports that it is closed, but still accepts writes.
    CloseSkipped,
    /// A reshard target opens before it has the last changes.
    OpenTooEarly,
    /// A reshard source does not slow writers that are faster than its targets.
    WritersNotSlowed,
    /// A follower of a reshard source returns the pages that a target requests from the leader.
    CopiedFromFollower,
    /// Backups and reshards find changed keys only in the change buffer.
    ChangedKeysNotKept,
    /// A reshard source still serves requests after its targets have taken over.
    EarlierAnswers,
    /// A write pause reports a revision while a transaction is unfinished.
    MomentInBatch,
    /// A follower answers a heartbeat only when its entries are durable.
    HeartbeatAfterSync,
    /// A leader sends messages before its term is durable.
    LeaderSendsEarly,
    /// Each response to a heartbeat makes a leader send the entries of its last probe again.
    ProbesRepeatEntries,
    /// A restarted node uses its leases before it has learned the read mode.
    LeaseBeforeReadMode,
    /// A shard serves gets that were routed by a map from before a swap of its keyspace.
    ReadsIgnoreFence,
    /// A shard applies writes that were routed by a map from before a swap of its keyspace.
    WritesIgnoreFence,
    /// Rows keep their versions when their keyspace is swapped.
    SwapKeepsVersions,
    /// A prepare does not wait for earlier requests that wait for its keys.
    WaiterOvertaken,
    /// Rows that a reshard has copied before a swap get their old versions back.
    RenumberingNotInherited,
    /// A shard continues to write while a snapshot is taken.
    NoHold,
    /// A shard accepts the mark of a snapshot although it has written since its hold expired.
    MarkAfterHold,
    /// A shard's mark lacks the transactions that were committed, but not finished in that shard.
    MarkBeforeFinish,
    /// A tombstone that a mark shows is not kept when its key is written again.
    TombstoneDropped,
    /// A leader whose transfer has failed gets its lease back in the same term.
    LeaseAfterOffer,
    /// The end of an etcd lease takes the revision of the last transaction.
    EtcdRevisionRepeated,
    /// Watchers of an etcd keyspace miss the second change of each revision.
    EtcdEventSkipped,
    /// An etcd event that lacks its value is not completed from the next event of its key.
    EtcdSuccessorIgnored,
    /// The renewal of an etcd lease is acknowledged, but has no effect.
    EtcdRenewalLost,
    /// An etcd transaction writes the changes that precede its error.
    EtcdRefusedTxnWrites,
    /// An etcd history that does not fit on the disk stays in memory, instead of being compacted.
    EtcdHistoryKept,
    /// An etcd watch reports progress before the events up to that revision.
    EtcdProgressEarly = platform::FAULT_ETCD_PROGRESS_EARLY,
    /// The cluster's feature level rises although a member is missing.
    LevelAlone = platform::FAULT_LEVEL_RAISED_EARLY,
    /// The source shards are removed before the targets have taken over.
    EarlierRemoved = platform::FAULT_SOURCES_REMOVED_EARLY,
    /// Heartbeats and votes use the same connections as entries and requests.
    HeartbeatsShareLink = shkv_net::pool::FAULT_HEARTBEATS_SHARE_LINK,
    /// A Redis command writes its result without checking that the rows it has read are unchanged.
    ExecUnchecked = platform::FAULT_EXEC_WITHOUT_CHECK,
    /// A balancer deletes the pages of one Redis collection at a time.
    TreesSweptSingly = platform::FAULT_TREES_SWEPT_SINGLY,
    /// A tree that a balancer writes in several batches has no marker.
    LargeTreeUnmarked = platform::FAULT_LARGE_TREE_UNMARKED,
    /// A Redis script does not queue for the keys that it has not declared.
    UndeclaredKeysNotHeld = platform::FAULT_UNDECLARED_KEYS_NOT_HELD,
    /// A balancer writes keys that another one has claimed.
    ClaimsIgnored = platform::FAULT_CLAIMS_IGNORED,
    /// Redis writes do not wait for the flush of a client that has disconnected.
    FlushOvertaken = platform::FAULT_FLUSH_OVERTAKEN,
    /// A shared round of Redis commands omits the conditions of one of them.
    SharedConditionIgnored = platform::FAULT_SHARED_CONDITION_IGNORED,
    /// A Redis pop ends with an unknown outcome although its client still waits.
    OutcomeNotAwaited = platform::FAULT_OUTCOME_NOT_AWAITED,
    /// A balancer starts all work at once.
    WindowsUnbounded = platform::FAULT_WINDOWS_UNBOUNDED,
    /// Redis writes time out although their shard finishes earlier ones.
    SlowIsDead = platform::FAULT_SLOW_IS_DEAD,
    /// The oldest incomplete request waits for the memory that the other incomplete ones hold, as in 0.2.5.
    NoOverdraft = platform::FAULT_NO_OVERDRAFT,
    /// The memory of an incomplete request is not returned when its client vanishes.
    ChargeKept = platform::FAULT_CHARGE_KEPT,
    /// Replies to a Redis client do not wait for the invalidations of earlier writes.
    RepliesOvertake = platform::FAULT_REPLIES_OVERTAKE,
    /// Those replies do not wait for a transaction that a shard has yet to finish.
    RevisionIgnoresLocks = platform::FAULT_REVISION_IGNORES_LOCKS,
    /// A shard takes a write for new if it has evicted its client, and the write states a low age.
    EvictedClientsForgotten = 300,
    /// Above a quota, all writes but plain deletes are refused.
    RemedyRefused = 301,
    /// Above a quota, writes that maintain rows pass without a bound.
    MarginUnbounded = 302,
    /// Nodes take a link for working if small probes pass.
    OnlySmallProbes = 303,
    /// A step does not read the newest of its runs, but removes the moved keys from it.
    StepSkipsRun = 304,
    /// A merge of runs drops tombstones, although older runs or the base have their keys.
    TombstoneDroppedEarly = 305,
    /// The filter of a block lacks its first key.
    FilterLacksKey = 306,
    /// A rewritten block keeps its place in the cache, which readers of older read snapshots fill.
    OldReaderFillsCache = 570,
    /// Rows that were fetched for an entry are still used after a flush has replaced them.
    FetchedRowsKept = 571,
    /// Compaction leaves the entry of a removed row in the expiry index.
    ExpiryStale = 307,
    /// An entry of the expiry index counts although a run hides its row.
    HiddenExpiryTrusted = 330,
    /// The free pages of redb's file are not returned to the file system.
    FreePagesKept = 331,
    /// Entries are applied however little space their flush will have.
    ApplyOutrunsDisk = 332,
    /// A leader proposes an entry only when the one before is applied.
    OneEntryInFlight = 340,
    /// A deposed leader keeps entries in flight until others with their indexes are applied.
    OverwrittenEntriesAwaited = 341,
    /// A shard whose queue is full of large writes also refuses small ones.
    SmallWritesRefused = 343,
    /// Voters campaign at fixed times, however long a round trip takes.
    ElectionIgnoresDistance = 342,
    /// A shard clock is set back while expired rows are stored.
    ResetKeepsExpired = 370,
    /// A reshard target keeps the clock that a source had before its reset.
    MergeKeepsEarlyClock = 371,
    /// The time of a shard keeps running during a hold.
    TimeNotHeld = 372,
    /// A leader does not list the hashes that are written with expired fields during a hold.
    LateKeysIgnored = 373,
    /// A hold stops only the leader's time.
    FollowersNotHeld = 374,
    /// A reshard copies a shard whose clock is about to be set back.
    HeldSourceCopied = 375,
    /// A read hides the expired fields of a hash without advancing the shard clock.
    FieldExpiryNotLogged = 378,
    /// A node returns to its wrong clock when its peers are silent.
    CorrectionForgotten = 376,
    /// A reshard that has switched waits for a restore that has closed its source.
    ClosedSourceAwaited = 377,
    /// A restore and a reshard can start in the same keyspace.
    JobsOverlap = platform::FAULT_JOBS_OVERLAP,
    /// A restore can still close a shard after the release of its claim.
    ReleaseNotFenced = platform::FAULT_RELEASE_NOT_FENCED,
    /// The shards of a keyspace with a snapshot or a history are replaced by empty ones.
    EmptyingEndsSnapshots = 470,
    /// Watches get no deletions for the rows of an emptied keyspace.
    EmptyingNotReported = 471,
    /// Batches pass the lock of a range.
    BarrierIgnored = 473,
    /// A missing row counts as unchanged although a row with its key was removed.
    RemovalsIgnored = 474,
    /// A transaction that may wait prepares all its shards at once.
    WaitsInAnyOrder = 475,
    /// A balancer evaluates Redis commands on the rows of its own node, without the lease.
    OwnRowWithoutLease = 476,
    /// A drop is acknowledged while nodes still serve the keyspace.
    DropNotClosed = platform::FAULT_DROP_NOT_CLOSED,
    /// A copy counts as complete if it lacks few log entries, however old they are.
    LagInEntries = platform::FAULT_LAG_IN_ENTRIES,
    /// Balancers ignore what nodes report about their links.
    LinksIgnored = platform::FAULT_LINKS_IGNORED,
    /// A balancer claims to be ready although it cannot reach leaders.
    ReadyWhileCutOff = platform::FAULT_READY_WHILE_CUT_OFF,
}

impl Bug {
    /// The bugs that change which rows the blocks of a shard have.
    pub const OF_BLOCKS: [Self; 3] = [Self::StepSkipsRun, Self::TombstoneDroppedEarly, Self::FilterLacksKey];

    /// All bugs.
    pub const ALL: [Self; 130] = [
        Self::StepSkipsRun,
        Self::TombstoneDroppedEarly,
        Self::FilterLacksKey,
        Self::OldReaderFillsCache,
        Self::FetchedRowsKept,
        Self::ExpiryStale,
        Self::HiddenExpiryTrusted,
        Self::FreePagesKept,
        Self::ApplyOutrunsDisk,
        Self::OneEntryInFlight,
        Self::OverwrittenEntriesAwaited,
        Self::SmallWritesRefused,
        Self::ElectionIgnoresDistance,
        Self::AckBeforeSync,
        Self::VoteForgotten,
        Self::LeaseWithoutClock,
        Self::AppliedTwice,
        Self::StaleMap,
        Self::LogCutTooFar,
        Self::DeposedLeaderReads,
        Self::TornTail,
        Self::RevisionLost,
        Self::SyncErrorIgnored,
        Self::FollowerAcksEarly,
        Self::FlushKeepsRemoved,
        Self::FlushOverSnapshot,
        Self::MergedWithoutLease,
        Self::SnapshotShort,
        Self::LeaseFromAnswer,
        Self::SessionsLost,
        Self::LockLeft,
        Self::HalfBatch,
        Self::RangeNotLocked,
        Self::RangeNotCounted,
        Self::ReadsNotValidated,
        Self::VoteAtOnce,
        Self::LeaseTooLong,
        Self::LeaseAfterOffer,
        Self::LeaseBehindLook,
        Self::CacheBelieved,
        Self::ElectionInSnapshot,
        Self::RulesTooEarly,
        Self::OtherRules,
        Self::OwnCalendar,
        Self::CalendarBack,
        Self::OwnClockTrusted,
        Self::LedBeforeClocksCompared,
        Self::ResetKeepsExpired,
        Self::MergeKeepsEarlyClock,
        Self::TimeNotHeld,
        Self::LateKeysIgnored,
        Self::FollowersNotHeld,
        Self::HeldSourceCopied,
        Self::FieldExpiryNotLogged,
        Self::CorrectionForgotten,
        Self::ClosedSourceAwaited,
        Self::JobsOverlap,
        Self::ReleaseNotFenced,
        Self::ExpiredUnseen,
        Self::ExpiryOutpaced,
        Self::TreesSweptSingly,
        Self::LargeTreeUnmarked,
        Self::ExpiriesNotSent,
        Self::ChangeTwice,
        Self::MarkTooEarly,
        Self::ChangeLostAtFlush,
        Self::HistoryOverSnapshot,
        Self::UndoneTold,
        Self::OpenDuringRestore,
        Self::ChangesNotInherited,
        Self::RemovalsNotInherited,
        Self::OutcomesNotInherited,
        Self::KeyedOutcomesNotCopied,
        Self::VersionsRestarted,
        Self::CloseSkipped,
        Self::OpenTooEarly,
        Self::WritersNotSlowed,
        Self::CopiedFromFollower,
        Self::ChangedKeysNotKept,
        Self::EarlierAnswers,
        Self::MomentInBatch,
        Self::HeartbeatAfterSync,
        Self::LeaderSendsEarly,
        Self::ProbesRepeatEntries,
        Self::HeartbeatsShareLink,
        Self::LeaseBeforeReadMode,
        Self::ReadsIgnoreFence,
        Self::WritesIgnoreFence,
        Self::SwapKeepsVersions,
        Self::WaiterOvertaken,
        Self::WaitsInAnyOrder,
        Self::RenumberingNotInherited,
        Self::LevelAlone,
        Self::EarlierRemoved,
        Self::ExecUnchecked,
        Self::UndeclaredKeysNotHeld,
        Self::ClaimsIgnored,
        Self::FlushOvertaken,
        Self::SharedConditionIgnored,
        Self::OutcomeNotAwaited,
        Self::WindowsUnbounded,
        Self::SlowIsDead,
        Self::NoOverdraft,
        Self::ChargeKept,
        Self::RepliesOvertake,
        Self::RevisionIgnoresLocks,
        Self::OwnRowWithoutLease,
        Self::DropNotClosed,
        Self::EmptyingEndsSnapshots,
        Self::EmptyingNotReported,
        Self::BarrierIgnored,
        Self::RemovalsIgnored,
        Self::EvictedClientsForgotten,
        Self::RemedyRefused,
        Self::MarginUnbounded,
        Self::OnlySmallProbes,
        Self::LagInEntries,
        Self::LinksIgnored,
        Self::ReadyWhileCutOff,
        Self::NoHold,
        Self::MarkAfterHold,
        Self::MarkBeforeFinish,
        Self::TombstoneDropped,
        Self::EtcdRevisionRepeated,
        Self::EtcdEventSkipped,
        Self::EtcdSuccessorIgnored,
        Self::EtcdRenewalLost,
        Self::EtcdRefusedTxnWrites,
        Self::EtcdHistoryKept,
        Self::EtcdProgressEarly,
    ];
}

/// Delays a read, as if its thread was not scheduled for a while. Some delays are long enough for a failover. While the disk is slow, every
/// read is delayed.
#[expect(clippy::disallowed_methods, reason = "starts timers: simulates a slow thread")]
pub(crate) async fn delay_read() {
    let Some(host) = sim::here() else { return };
    if let ms @ 1.. = host.cold_read_ms.load(Ordering::Relaxed) {
        return tokio::time::sleep(Duration::from_millis(ms)).await;
    }
    let drawn = host.seeded_draw(&[host.elapsed_ms()]);
    let is_drawn = drawn.is_multiple_of(LONG_PAGE_OF) && host.delays_reads.load(Ordering::Relaxed);
    if is_drawn || host.has_slow_disk() {
        tokio::time::sleep(Duration::from_millis(drawn / LONG_PAGE_OF % LONG_PAGE_MS_MAX)).await;
    }
}

/// Delays a read that an owner has handed over by the latency of the simulated disk.
#[expect(clippy::disallowed_methods, reason = "starts timers: simulates a slow disk")]
pub(crate) async fn delay_disk_job() {
    if let Some(host) = sim::here() {
        tokio::time::sleep(host.disk_pause(3)).await;
    }
}

/// Returns whether the reads of clients miss the block cache now.
pub(crate) fn disk_is_slow() -> bool {
    let is_slow = |host: Arc<sim::Host>| {
        host.has_slow_disk()
            || host.cold_read_ms.load(Ordering::Relaxed) > 0
            || host.seeded_draw(&[host.elapsed_ms() / SLOW_DISK_MS]).is_multiple_of(SLOW_DISK_OF)
    };
    sim::here().is_some_and(is_slow)
}

/// Returns the end of a lease, which [`Bug::LeaseTooLong`] delays.
pub(crate) fn lease_end(until: u64) -> u64 {
    const TOO_LONG_BY: Duration = Duration::from_millis(400);
    if until > 0 && planted(Bug::LeaseTooLong) { until + TOO_LONG_BY.as_nanos() as u64 } else { until }
}

/// Returns the time from which a lease counts, which [`Bug::LeaseFromAnswer`] changes.
pub(crate) fn lease_stamp(stamp: u64, now: u64) -> u64 {
    if planted(Bug::LeaseFromAnswer) { now } else { stamp }
}

/// Returns whether this node has [`Bug::OtherRules`]. If the bug is planted, nodes with an even IP address have it.
pub(crate) fn uses_other_rules() -> bool {
    let is_second = |ip| matches!(ip, std::net::IpAddr::V4(ip) if ip.octets()[3] % 2 == 0);
    planted(Bug::OtherRules) && sim::here().is_some_and(|host| is_second(host.ip))
}

/// Returns the time in an entry, which [`Bug::OwnCalendar`] replaces by the local clock.
pub(crate) fn entry_clock(now: u64) -> u64 {
    if planted(Bug::OwnCalendar) { platform::unix_time().as_millis() as u64 } else { now }
}

/// Removes the last row of a snapshot if [`Bug::SnapshotShort`] is planted.
pub(crate) fn truncate_snapshot<Row>(rows: &mut Vec<Row>) {
    if planted(Bug::SnapshotShort) {
        rows.pop();
    }
}

/// Returns whether a bug is planted in this process.
#[must_use]
pub fn planted(bug: Bug) -> bool {
    platform::has_fault(bug as u64)
}

/// Returns whether the simulation makes this process act as if it had lost its change buffer.
pub fn has_lost_history() -> bool {
    sim::here().is_some_and(|host| host.history_lost.load(Ordering::Relaxed))
}

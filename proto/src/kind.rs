//! The kinds of frames, and the one table of their properties, from which clients, balancers and nodes derive their
//! checks. Pure.

use crate::message::{Effect, Failure, RefusalCode, Role};

/// The peers that may send a kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Senders {
    /// Clients and members. A client with an access token needs this right.
    Anyone(NeededRight),
    /// Balancers and nodes.
    Members,
    /// Only nodes.
    Nodes,
}

/// The part of a request that an access token must cover. The [`Class`] determines whether for reading or for writing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NeededRight {
    /// Every token suffices.
    Nothing,
    /// The key at the start of the head: a [`KeyPrefix`](crate::message::KeyPrefix).
    Key,
    /// The keys of a [`GetMany`](crate::message::GetMany).
    Keys,
    /// The key of each operation of a [`Batch`](crate::message::Batch), for reading or writing as the operation does.
    Ops,
    /// The keys and ranges of a [`Validate`](crate::message::Validate).
    EarlierReads,
    /// The range of a [`Scan`](crate::message::Scan).
    ScanRange,
    /// The range of a [`Changes`](crate::message::Changes).
    ChangesRange,
    /// The whole keyspace of a [`CopyRows`](crate::message::CopyRows).
    Keyspace,
    /// Some keys of each keyspace of a [`TakeSnapshot`](crate::message::TakeSnapshot) or a
    /// [`KeepSnapshot`](crate::message::KeepSnapshot); the right `admin` for a backup.
    Snapshot,
    /// The right `admin` if the option at the start of the head has a new setting, otherwise nothing.
    AdminToSet,
    /// The right `admin`.
    Admin,
}

/// The effect of a kind, which determines whether it can be retried and what its failure means.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Class {
    /// Part of the handshake, or a response. It is refused as a request.
    NotRequest,
    /// A message without a response.
    OneWay,
    /// Changes nothing, and returns rows. A retryable error may replace a response that exceeds the response budget.
    Read,
    /// Changes nothing, and returns no rows.
    Query,
    /// Becomes part of an entry in a shard's log. After a lost response its outcome is unknown.
    Write(Deduplication),
    /// May change the state of a member or of the cluster in another way. After a lost response its outcome is unknown.
    Command,
}

/// The reason why a write that is sent twice takes effect once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Deduplication {
    /// Its head is a [`Write`](crate::message::Write), which may have a write id.
    IdInWrite,
    /// Its head is a [`Batch`](crate::message::Batch), which may have a write id.
    IdInBatch,
    /// Its head is a [`Change`](crate::message::Change), which may have a write id.
    IdInChange,
    /// Its head is an [`EtcdWrite`](crate::etcd::EtcdWrite), which may have a write id.
    IdInEtcdWrite,
    /// Applying it again changes nothing.
    Idempotent,
    /// It is not sent again once it may have been applied.
    NotRepeated,
}

/// How soon a healthy node responds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Latency {
    /// Usually at once, because the request reads or writes a limited number of rows.
    Prompt,
    /// Possibly only at the deadline.
    Slow,
}

/// A row of the table.
#[derive(Clone, Copy, Debug)]
struct Properties {
    senders: Senders,
    class: Class,
    latency: Latency,
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $number:literal: $senders:expr, $class:expr, $latency:expr;)*) => {
        /// Type of a frame. Numbers are never reused.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(u8)]
        pub enum Kind {
            /// A request of a newer build that this one does not support. Never sent.
            Unknown = 0,
            $($(#[$doc])* $name = $number,)*
        }

        impl Kind {
            /// All kinds except `Unknown`.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            pub(crate) fn from_number(number: u8) -> Self {
                match number { $($number => Self::$name,)* _ => Self::Unknown }
            }

            #[inline]
            const fn properties(self) -> Properties {
                use Class::{Command, NotRequest, OneWay, Query, Read, Write};
                use Deduplication::{IdInBatch, IdInChange, IdInEtcdWrite, IdInWrite, Idempotent, NotRepeated};
                use Latency::{Prompt, Slow};
                use NeededRight::{Admin, AdminToSet, ChangesRange, Key, Keys, Keyspace, Nothing, Ops, ScanRange};
                use NeededRight::Snapshot;
                use Senders::{Anyone, Members, Nodes};
                match self {
                    Self::Unknown => Properties { senders: Anyone(Nothing), class: Command, latency: Slow },
                    $(Self::$name => Properties { senders: $senders, class: $class, latency: $latency },)*
                }
            }
        }
    };
}

// Name = number: senders, class, latency;
kinds! {
    /// First frame of the side that opens a connection.
    Hello = 1: Members, NotRequest, Slow;
    /// Accepts the connection.
    Welcome = 2: Members, NotRequest, Slow;
    /// Response: the request succeeded.
    Done = 3: Members, NotRequest, Slow;
    /// Response: the request failed, or its outcome is unknown. The head is a [`crate::message::Failure`].
    Failed = 4: Members, NotRequest, Slow;
    /// Reads a row.
    Get = 16: Anyone(Key), Read, Prompt;
    /// Writes a row.
    Put = 17: Anyone(Key), Write(IdInWrite), Prompt;
    /// Removes a row.
    Delete = 18: Anyone(Key), Write(IdInWrite), Prompt;
    /// Atomic batch of operations.
    Batch = 19: Anyone(Ops), Write(IdInBatch), Prompt;
    /// Reads a page of rows in order.
    Scan = 20: Anyone(ScanRange), Read, Prompt;
    /// Counts rows.
    Count = 21: Anyone(ScanRange), Query, Slow;
    /// Reads the shard map.
    Map = 32: Anyone(Nothing), Query, Slow;
    /// Reads the status of a member.
    Status = 33: Anyone(Nothing), Query, Slow;
    /// Heartbeat of a balancer, with addresses and the map; the node responds with its status.
    Heartbeat = 34: Members, Command, Slow;
    /// Creates a replica of a shard on the node.
    CreateReplica = 35: Members, Command, Slow;
    /// Transfers the leadership of a shard to another replica.
    TransferLeader = 36: Members, Command, Slow;
    /// Registers a node.
    Join = 37: Nodes, Command, Slow;
    /// Changes the configuration of a Raft group.
    ChangeReplicas = 38: Members, Command, Slow;
    /// Deletes the node's replica of a shard.
    RemoveReplica = 39: Members, Command, Slow;
    /// Admin command.
    Admin = 40: Anyone(Admin), Command, Slow;
    /// Reads the cluster's feature level, or keeps it from rising.
    Level = 41: Anyone(AdminToSet), Command, Slow;
    /// Reads or sets the cluster's read mode.
    ReadMode = 42: Anyone(Admin), Command, Slow;
    /// Passes the cluster's read mode to a node.
    UseReadMode = 43: Members, Command, Slow;
    /// Reads how leaders are placed, or sets it.
    Leaders = 44: Anyone(AdminToSet), Command, Slow;
    /// Sets the quota of a keyspace.
    SetQuota = 45: Anyone(Admin), Command, Slow;
    /// Publishes a balancer's listeners, and reads those of the others.
    Announce = 46: Members, Command, Slow;
    /// Measures the round trip to a node.
    Ping = 47: Nodes, Query, Slow;
    /// Raft messages of many shards, without a response.
    Raft = 48: Nodes, OneWay, Slow;
    /// Start of a snapshot stream.
    SnapshotBegin = 49: Nodes, Command, Slow;
    /// Rows of a snapshot.
    SnapshotChunk = 50: Nodes, Command, Slow;
    /// End of a snapshot stream.
    SnapshotEnd = 51: Nodes, Command, Slow;
    /// First phase of a transaction over several shards: checks conditions and locks keys.
    Prepare = 52: Nodes, Write(Idempotent), Prompt;
    /// Second phase: applies or drops the prepared writes.
    Finish = 53: Nodes, Write(Idempotent), Slow;
    /// Queries the decision about a transaction.
    Resolve = 54: Nodes, Query, Slow;
    /// Compact AppendEntries and acknowledgements, without a response.
    AppendEntries = 55: Nodes, OneWay, Slow;
    /// Lists, records and revokes access tokens.
    Access = 56: Anyone(Admin), Command, Slow;
    /// Sets the failure domains in which leaders are placed. Repeating it has no further effect.
    PreferDomains = 57: Anyone(Admin), Query, Slow;
    /// Makes a restore the exclusive job of a keyspace, or ends that. Repeating it has no further effect.
    ClaimKeyspace = 59: Anyone(Admin), Query, Slow;
    /// Atomic operations on one row.
    Change = 60: Anyone(Key), Write(IdInChange), Prompt;
    /// Reads a row with its expiry.
    GetWithExpiry = 61: Anyone(Key), Read, Prompt;
    /// Reads several rows of a shard, but skips rows that cannot be read without waiting.
    GetMany = 62: Anyone(Keys), Read, Prompt;
    /// Like `Batch`, but answered as soon as it is decided, with the revision of only the first shard.
    DecideBatch = 63: Anyone(Ops), Write(IdInBatch), Prompt;
    /// Reads the change buffer of a shard.
    Changes = 64: Anyone(ChangesRange), Read, Slow;
    /// Starts or continues copying source shards into a target shard.
    CopyShards = 65: Members, Command, Slow;
    /// Fetches rows, changes and write outcomes from a source shard.
    FetchRows = 66: Nodes, Command, Slow;
    /// Looks up the outcome of a retried batch.
    FindOutcome = 67: Nodes, Query, Slow;
    /// Copies rows of a shard for a backup.
    CopyRows = 68: Anyone(Keyspace), Read, Slow;
    /// Pauses writes and returns the revision of a shard. The pause ends by itself, so it counts as no change.
    PauseWrites = 69: Anyone(Admin), Query, Slow;
    /// Raises the revision of a shard.
    Advance = 70: Anyone(Admin), Write(Idempotent), Slow;
    /// Closes a shard to clients while a backup is restored, or opens it.
    Restore = 71: Anyone(Admin), Write(Idempotent), Slow;
    /// Writes rows of a backup to a closed shard.
    FillRows = 72: Anyone(Admin), Write(IdInBatch), Slow;
    /// Makes a shard refuse requests that were routed by an older map.
    Fence = 73: Members, Write(Idempotent), Slow;
    /// Reads a page of keys, also of a shard that a restore has closed.
    ScanClosed = 74: Anyone(Admin), Read, Slow;
    /// Makes a shard refuse all requests until a newer map still assigns it to its keyspace.
    Close = 75: Members, Write(Idempotent), Slow;
    /// Like `DecideBatch`, for a batch that a front end has found to free space.
    FreeingBatch = 76: Members, Write(IdInBatch), Prompt;
    /// Like `DecideBatch`, for a batch that a front end has found to maintain what exists.
    MaintainingBatch = 77: Members, Write(IdInBatch), Prompt;
    /// Like `Prepare`, for a part of a `FreeingBatch`.
    FreeingPrepare = 78: Nodes, Write(Idempotent), Prompt;
    /// Like `Prepare`, for a part of a `MaintainingBatch`.
    MaintainingPrepare = 79: Nodes, Write(Idempotent), Prompt;
    /// Checks that rows are unchanged since they were read.
    Validate = 80: Anyone(NeededRight::EarlierReads), Query, Prompt;
    /// Reads the clock of a shard, or sets it back to the time of day. Repeating it has no further effect.
    ShardClock = 81: Anyone(Admin), Query, Slow;
    /// Like `FreeingBatch`, for a batch that renews or replaces rows. Its new versions need space on the disk.
    ReplacingBatch = 82: Members, Write(IdInBatch), Prompt;
    /// Like `Prepare`, for a part of a `ReplacingBatch`.
    ReplacingPrepare = 83: Nodes, Write(Idempotent), Prompt;
    /// Locks a range of a shard for a front end. A late repetition would hide that the lock had ended in between.
    LockRange = 84: Members, Write(NotRepeated), Slow;
    /// Releases that lock.
    UnlockRange = 85: Members, Write(Idempotent), Slow;
    /// Takes a snapshot of keyspaces. It expires by itself, so it counts as no change.
    TakeSnapshot = 90: Anyone(Snapshot), Query, Slow;
    /// Renews or releases a snapshot.
    KeepSnapshot = 91: Anyone(Snapshot), Query, Slow;
    /// Sets how long a keyspace keeps its history. Repeating it has no further effect.
    SetHistory = 92: Anyone(Admin), Query, Slow;
    /// Reads several rows of a shard at a snapshot.
    GetManyAt = 93: Anyone(Keys), Read, Prompt;
    /// Holds back the writes of a shard, or changes its marks.
    MarkShard = 94: Nodes, Command, Slow;
    /// Old rows and changes in the stream of a Raft snapshot.
    SnapshotHistory = 95: Nodes, Command, Slow;
    /// Lists the snapshots of a keyspace.
    ListSnapshots = 96: Anyone(Admin), Query, Slow;
    /// Copies rows of a shard at a snapshot, for a backup.
    CopyAt = 97: Anyone(Admin), Read, Slow;
    /// Lists the keys of a shard that have changed since a revision.
    ListChanged = 98: Anyone(Admin), Read, Slow;
    /// Records that a backup has stored a moment. Repeating it has no further effect.
    RecordBackup = 99: Anyone(Admin), Query, Slow;
    /// Changes an etcd keyspace. Front ends check the rights of their own clients.
    EtcdWrite = 100: Anyone(Admin), Write(IdInEtcdWrite), Prompt;
    /// Reads an etcd keyspace.
    EtcdRead = 101: Anyone(Admin), Read, Prompt;
    /// Like `EtcdRead`, for a query that may wait for changes.
    EtcdWatch = 102: Anyone(Admin), Read, Slow;
    /// Ends the wait of a new cluster for its restore. Repeating it has no further effect.
    EndRestoreWait = 103: Anyone(Admin), Query, Slow;
}

impl Kind {
    /// Returns the peers that may send this kind as a request.
    #[must_use]
    #[inline]
    pub const fn senders(self) -> Senders {
        self.properties().senders
    }

    /// Returns the effect of this kind.
    #[must_use]
    #[inline]
    pub const fn class(self) -> Class {
        self.properties().class
    }

    /// Returns whether the request becomes part of an entry in a shard's log.
    #[must_use]
    #[inline]
    pub const fn is_write(self) -> bool {
        matches!(self.class(), Class::Write(_))
    }

    /// Returns whether a healthy node usually responds at once, because the request reads or writes a limited number of
    /// rows.
    #[must_use]
    #[inline]
    pub const fn is_prompt(self) -> bool {
        matches!(self.properties().latency, Latency::Prompt)
    }

    /// Returns the effect that the sender of a write vouches for. The node may find a lesser one.
    #[must_use]
    pub const fn declared_effect(self) -> Effect {
        match self {
            Self::FreeingBatch | Self::FreeingPrepare | Self::ReplacingBatch | Self::ReplacingPrepare => Effect::Frees,
            Self::MaintainingBatch | Self::MaintainingPrepare => Effect::Maintains,
            _ => Effect::Grows,
        }
    }

    /// Returns the kind of the prepares of a batch.
    #[must_use]
    pub const fn prepare_kind(self) -> Self {
        match self {
            Self::FreeingBatch => Self::FreeingPrepare,
            Self::ReplacingBatch => Self::ReplacingPrepare,
            Self::MaintainingBatch => Self::MaintainingPrepare,
            _ => Self::Prepare,
        }
    }

    /// Returns whether this is a batch that is answered as soon as it is decided.
    #[must_use]
    pub const fn ends_at_decision(self) -> bool {
        matches!(self, Self::DecideBatch | Self::FreeingBatch | Self::ReplacingBatch | Self::MaintainingBatch)
    }

    /// Checks that this build supports the kind, and that a peer in this role may send it.
    ///
    /// # Errors
    /// The refusal `Unsupported` or `NotAllowed`.
    #[inline]
    pub fn check_sender(self, role: Role) -> Result<(), Failure> {
        if self == Self::Unknown {
            return Err(Failure::unsupported());
        }
        let is_allowed = match self.senders() {
            Senders::Anyone(_) => true,
            Senders::Members => role != Role::Client,
            Senders::Nodes => matches!(role, Role::Node(_)),
        };
        if is_allowed {
            return Ok(());
        }
        Err(Failure::refusal(RefusalCode::NotAllowed, format!("a {role:?} may not send {self:?}")))
    }
}

//! A newtype for each id, so that ids of different kinds cannot be confused.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $format:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }
    };
}

id!(
    /// Id of a cluster: random, created at bootstrap, and stored in every data directory.
    ClusterId(u128),
    "{:032x}"
);
id!(
    /// Id of a node: random and never 0, created at its first start, and stored in its data directory. After its disk is wiped, a node has
    /// a new id.
    NodeId(u64),
    "{:016x}"
);
id!(
    /// Id of a shard, a replicated part of a keyspace. Shard 0 is the system shard.
    ShardId(u32),
    "{}"
);
id!(
    /// Id of a keyspace, a named ordered map of bytes to bytes. Keyspace 0 is the system keyspace.
    KeyspaceId(u32),
    "{}"
);
id!(
    /// Id of a replica of a shard. It is never reused: a replica that is recreated on the same node has lost its Raft votes, so Raft must
    /// not treat it as the old one.
    ReplicaId(u64),
    "{}"
);
id!(
    /// Version of a shard map: the revision of the system shard at which it was written. It only increases.
    #[derive(Default)]
    Epoch(u64),
    "{}"
);
id!(
    /// Id of a snapshot of keyspaces: random, and chosen by its coordinator.
    SnapshotId(u64),
    "{:016x}"
);
id!(
    /// Id of a period in which a shard's time stands still under one leader: the index of its first log entry.
    HoldId(u64),
    "{}"
);

impl SnapshotId {
    /// The bits that are set in the ids of the snapshots of backups, and not all set in any other.
    const OF_BACKUP: u64 = 0xff_ffff << 40;

    /// Derives an id from a random number.
    #[must_use]
    pub fn new(random: u64, is_of_backup: bool) -> Self {
        Self(if is_of_backup { random | Self::OF_BACKUP } else { random >> 1 })
    }

    /// Returns whether a backup has taken the snapshot. It can take another, so no reshard has to wait for this one.
    #[must_use]
    pub fn is_of_backup(self) -> bool {
        self.0 & Self::OF_BACKUP == Self::OF_BACKUP
    }
}

impl ShardId {
    /// The system shard, which stores the metadata of the cluster.
    pub const SYSTEM: Self = Self(0);
    /// In a frame header: the sender names no shard, and the receiver determines it from the request.
    pub const UNROUTED: Self = Self(u32::MAX);
}

impl KeyspaceId {
    /// The system keyspace, which has the single shard [`ShardId::SYSTEM`].
    pub const SYSTEM: Self = Self(0);
}

impl Epoch {
    /// Older than any map.
    pub const NONE: Self = Self(0);
}

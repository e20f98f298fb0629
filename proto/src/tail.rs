//! The tails of status responses and heartbeats. Pure.
//!
//! A tail is a sequence of parts. A release appends its new parts, and earlier releases ignore them. To add one, append
//! a field to the tail's type, and a line to its `encode` and `decode`.

use crate::access::AccessId;
use crate::codec::{self, CodecError};
use crate::ids::{KeyspaceId, NodeId};
use crate::message::{
    AdminOptions, ClientSetting, HeartbeatLevel, LeaderPlacement, LevelDone, MemberLevels, NodeCapacity, NodeDetails,
    NodeHistory, NodeKeyspaces, NodeLoad, NodeNotice, NodeStorage, PartitionRule, Quota, RedisLoad, StatusClocks,
    StatusDomains, StatusHistories, StatusKeyspaces, StatusListeners, StatusLoads, StatusNotices, StatusProblems,
    StatusReshards, StatusSeparators, StatusStorage,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The parts of a tail that have not been decoded yet.
struct Parts<'a>(&'a [u8]);

impl Parts<'_> {
    /// Decodes the next part. After a missing or malformed part, all later ones are missing too.
    fn next<T: DeserializeOwned>(&mut self) -> Option<T> {
        let rest = std::mem::take(&mut self.0);
        let (part, used) = codec::decode_prefix(rest).ok()?;
        self.0 = &rest[used..];
        Some(part)
    }
}

/// An encoded tail that ends at its first missing part.
#[derive(Default)]
struct Encoder {
    bytes: Vec<u8>,
    has_ended: bool,
}

impl Encoder {
    fn push(&mut self, part: Option<&impl Serialize>) -> Result<(), CodecError> {
        debug_assert!(!self.has_ended || part.is_none(), "no part can follow a missing one");
        match part {
            Some(part) if !self.has_ended => codec::encode_into(part, &mut self.bytes)?,
            _ => self.has_ended = true,
        }
        Ok(())
    }
}

/// Tail of a balancer's response to a [`Kind::Status`](crate::Kind::Status). Parts that an earlier release does not
/// send are empty. Nodes send none.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct StatusTail {
    /// Differences between the clocks of the nodes.
    pub clocks: StatusClocks,
    /// Reshards in progress.
    pub reshards: StatusReshards,
    /// Load of the nodes.
    pub loads: StatusLoads,
    /// Conditions that an operator may have to resolve.
    pub notices: StatusNotices,
    /// The partitioned keyspaces.
    pub separators: StatusSeparators,
    /// Why the cluster is not well; `None` from a node, where an empty list would claim that it is.
    pub problems: Option<StatusProblems>,
    /// Snapshots and histories.
    pub histories: StatusHistories,
    /// Quotas and etcd keyspaces.
    pub keyspaces: StatusKeyspaces,
    /// What an operator should know, although the cluster may be well.
    pub warnings: StatusProblems,
    /// Rows and their disk space.
    pub storage: StatusStorage,
    /// Preferred domains and round trips.
    pub domains: StatusDomains,
    /// The listeners for Redis and etcd clients; `None` from a node.
    pub listeners: Option<StatusListeners>,
    /// The feature level and the placement of leaders; since level 8, and once the balancer has read them.
    pub settings: Option<(LevelDone, LeaderPlacement)>,
}

impl StatusTail {
    /// Encodes the tail.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] if a part exceeds the limit of a head.
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let Self {
            clocks,
            reshards,
            loads,
            notices,
            separators,
            problems,
            histories,
            keyspaces,
            warnings,
            storage,
            domains,
            listeners,
            settings,
        } = self;
        let mut tail = Encoder::default();
        tail.push(Some(clocks))?;
        tail.push(Some(reshards))?;
        tail.push(Some(loads))?;
        tail.push(Some(notices))?;
        tail.push(Some(separators))?;
        tail.push(problems.as_ref())?;
        tail.push(problems.as_ref().map(|_| histories))?;
        tail.push(problems.as_ref().map(|_| keyspaces))?;
        tail.push(problems.as_ref().map(|_| warnings))?;
        tail.push(problems.as_ref().map(|_| storage))?;
        tail.push(problems.as_ref().map(|_| domains))?;
        tail.push(listeners.as_ref())?;
        tail.push(settings.as_ref())?;
        Ok(tail.bytes)
    }

    /// Decodes the tail.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        let mut parts = Parts(bytes);
        Self {
            clocks: parts.next().unwrap_or_default(),
            reshards: parts.next().unwrap_or_default(),
            loads: parts.next().unwrap_or_default(),
            notices: parts.next().unwrap_or_default(),
            separators: parts.next().unwrap_or_default(),
            problems: parts.next(),
            histories: parts.next().unwrap_or_default(),
            keyspaces: parts.next().unwrap_or_default(),
            warnings: parts.next().unwrap_or_default(),
            storage: parts.next().unwrap_or_default(),
            domains: parts.next().unwrap_or_default(),
            listeners: parts.next(),
            settings: parts.next(),
        }
    }
}

/// Tail of a [`Kind::Admin`](crate::Kind::Admin). Missing parts have their defaults.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize)]
pub struct AdminTail {
    /// Options of a removal or a drain.
    pub options: AdminOptions,
    /// Makes a new keyspace a partitioned one.
    pub rule: Option<PartitionRule>,
    /// Whether shards that have no quorum are discarded without being closed.
    pub without_quorum: bool,
    /// Whether a new keyspace is partitioned by [slots](crate::slots).
    pub has_slots: bool,
}

impl AdminTail {
    /// Decodes the tail.
    ///
    /// # Errors
    /// If the rule is malformed. To ignore it would create another kind of keyspace than the caller wants.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut parts = Parts(bytes);
        let options = parts.next().unwrap_or_default();
        let (rule, used) = if parts.0.is_empty() { (None, 0) } else { codec::decode_prefix(parts.0)? };
        let mut flags = Parts(&parts.0[used..]);
        let without_quorum = flags.next().unwrap_or_default();
        Ok(Self { options, rule, without_quorum, has_slots: flags.next().unwrap_or_default() })
    }
}

/// Tail of a [`Kind::Heartbeat`](crate::Kind::Heartbeat). A balancer sends none until it has read the system shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeartbeatTail {
    /// Feature level of the cluster.
    pub level: HeartbeatLevel,
    /// The revoked access tokens.
    pub revoked: Vec<AccessId>,
    /// The quotas; `None` if the balancer has not read them yet.
    pub quotas: Option<Vec<Quota>>,
    /// The Redis clients of the balancer, if it has a listener for them.
    pub redis: Option<RedisLoad>,
}

impl HeartbeatTail {
    /// Encodes the tail.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] if a part exceeds the limit of a head.
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let Self { level, revoked, quotas, redis } = self;
        let mut tail = Encoder::default();
        tail.push(Some(level))?;
        tail.push(Some(revoked))?;
        tail.push(Some(quotas))?;
        tail.push(Some(redis))?;
        Ok(tail.bytes)
    }

    /// Decodes the tail. Returns `None` if there is none.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut parts = Parts(bytes);
        let level = parts.next()?;
        Some(Self {
            level,
            revoked: parts.next().unwrap_or_default(),
            quotas: parts.next().flatten(),
            redis: parts.next().flatten(),
        })
    }
}

/// Tail of a node's response to a [`Kind::Heartbeat`](crate::Kind::Heartbeat). Missing parts are `None`.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct HeartbeatDoneTail {
    /// The feature levels that the node supports and sees, and its clock.
    pub levels: Option<MemberLevels>,
    /// Sizes and request statistics of its shards.
    pub load: Option<NodeLoad>,
    /// Whether it is about to stop, restores a keyspace, or has a slow disk.
    pub notice: Option<NodeNotice>,
    /// Its options, and which peers it reaches.
    pub details: Option<NodeDetails>,
    /// Its snapshots and histories.
    pub history: Option<NodeHistory>,
    /// Its etcd keyspaces, and the sizes that count towards quotas.
    pub keyspaces: Option<NodeKeyspaces>,
    /// How much of its processors is in use.
    pub capacity: Option<NodeCapacity>,
    /// The keyspaces whose history it has shortened for lack of space.
    pub short_histories: Vec<KeyspaceId>,
    /// Its rows and their disk space.
    pub storage: Option<NodeStorage>,
    /// Its round trips to other nodes, in microseconds.
    pub round_trips_us: Option<Vec<(NodeId, u32)>>,
    /// The number of requests that it has received from clients without a balancer.
    pub direct_requests: Option<u64>,
    /// How far the latest clock of its shards is ahead of the time of day, in milliseconds.
    pub shard_clock_lead_ms: Option<u64>,
    /// Whether the balancer in its process is overloaded.
    pub is_overloaded: Option<bool>,
    /// What clients need from that balancer; empty without one.
    pub client_settings: Option<Vec<ClientSetting>>,
    /// What the requests of its member wait for in vain, if they do.
    pub starved_of: Option<String>,
    /// The options of its process whose files cannot be used any more.
    pub unusable_files: Vec<String>,
    /// What balancers have lately reported to it about their Redis clients.
    pub redis_loads: Vec<RedisLoad>,
}

impl HeartbeatDoneTail {
    /// Encodes the tail.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] if a part exceeds the limit of a head.
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let Self {
            levels,
            load,
            notice,
            details,
            history,
            keyspaces,
            capacity,
            short_histories,
            storage,
            round_trips_us,
            direct_requests,
            shard_clock_lead_ms,
            is_overloaded,
            client_settings,
            starved_of,
            unusable_files,
            redis_loads,
        } = self;
        let mut tail = Encoder::default();
        tail.push(levels.as_ref())?;
        tail.push(load.as_ref())?;
        tail.push(notice.as_ref())?;
        tail.push(details.as_ref())?;
        tail.push(history.as_ref())?;
        tail.push(keyspaces.as_ref())?;
        tail.push(keyspaces.as_ref().map(|_| capacity))?;
        tail.push(keyspaces.as_ref().map(|_| short_histories))?;
        tail.push(storage.as_ref())?;
        tail.push(round_trips_us.as_ref())?;
        tail.push(direct_requests.as_ref())?;
        tail.push(shard_clock_lead_ms.as_ref())?;
        tail.push(is_overloaded.as_ref())?;
        tail.push(client_settings.as_ref())?;
        tail.push(client_settings.as_ref().map(|_| starved_of))?;
        tail.push(client_settings.as_ref().map(|_| unusable_files))?;
        tail.push(client_settings.as_ref().map(|_| redis_loads))?;
        Ok(tail.bytes)
    }

    /// Decodes the tail.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        let mut parts = Parts(bytes);
        Self {
            levels: parts.next(),
            load: parts.next(),
            notice: parts.next(),
            details: parts.next(),
            history: parts.next(),
            keyspaces: parts.next(),
            capacity: parts.next().flatten(),
            short_histories: parts.next().unwrap_or_default(),
            storage: parts.next(),
            round_trips_us: parts.next(),
            direct_requests: parts.next(),
            shard_clock_lead_ms: parts.next(),
            is_overloaded: parts.next(),
            client_settings: parts.next(),
            starved_of: parts.next().flatten(),
            unusable_files: parts.next().unwrap_or_default(),
            redis_loads: parts.next().unwrap_or_default(),
        }
    }
}

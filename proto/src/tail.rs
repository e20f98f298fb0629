//! The tails of status responses and heartbeats. Pure.
//!
//! A tail is a sequence of parts. A release appends its new parts, and earlier releases ignore them. To add one, append
//! a field to the tail's type, and a line to its `encode` and `decode`.

use crate::Feature;
use crate::access::AccessId;
use crate::codec::{self, CodecError};
use crate::ids::{KeyspaceId, NodeId};
use crate::message::{
    AdminOptions, ClientSetting, HeartbeatLevel, MemberLevels, NodeCapacity, NodeDetails, NodeHistory, NodeKeyspaces,
    NodeLoad, NodeNotice, NodeStorage, PartitionRule, Quota, StatusClocks, StatusDomains, StatusHistories,
    StatusKeyspaces, StatusListeners, StatusLoads, StatusNotices, StatusProblems, StatusReshards, StatusSeparators,
    StatusStorage,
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
    /// Why the cluster is not well; `None` before level 4, where an empty list would claim that it is.
    pub problems: Option<StatusProblems>,
    /// Snapshots and histories; since level 4.
    pub histories: StatusHistories,
    /// Quotas and etcd keyspaces; since level 4.
    pub keyspaces: StatusKeyspaces,
    /// What an operator should know, although the cluster may be well; since level 5.
    pub warnings: StatusProblems,
    /// Rows and their disk space; since level 5.
    pub storage: StatusStorage,
    /// Preferred domains and round trips; since level 6.
    pub domains: StatusDomains,
    /// The listeners for Redis and etcd clients; `None` before level 6.
    pub listeners: Option<StatusListeners>,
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
        Ok(tail.bytes)
    }

    /// Decodes the tail of any release.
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
        }
    }
}

/// Tail of a [`Kind::Admin`](crate::Kind::Admin). Parts that an earlier release does not send have their defaults.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize)]
pub struct AdminTail {
    /// Options of a removal or a drain.
    pub options: AdminOptions,
    /// Makes a new keyspace a partitioned one.
    pub rule: Option<PartitionRule>,
    /// Whether shards that have no quorum are discarded without being closed; since level 5.
    pub without_quorum: bool,
    /// Whether a new keyspace is partitioned by [slots](crate::slots); since level 7.
    pub has_slots: bool,
}

impl AdminTail {
    /// Decodes the tail of any release.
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

/// Tail of a [`Kind::Heartbeat`](crate::Kind::Heartbeat). The first release sends none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeartbeatTail {
    /// Feature level of the cluster.
    pub level: HeartbeatLevel,
    /// The revoked access tokens.
    pub revoked: Vec<AccessId>,
    /// The quotas; `None` below level 4, and if the balancer has not read them yet.
    pub quotas: Option<Vec<Quota>>,
}

impl HeartbeatTail {
    /// Encodes the tail in the form of its cluster's level.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] if a part exceeds the limit of a head.
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let Self { level, revoked, quotas } = self;
        let mut tail = Encoder::default();
        tail.push(Some(level))?;
        if !Feature::RevokedList.is_in(level.cluster) {
            // Earlier releases read all remaining bytes as ids.
            tail.bytes.extend(revoked.iter().flat_map(|id| id.0.to_le_bytes()));
            return Ok(tail.bytes);
        }
        tail.push(Some(revoked))?;
        tail.push(Some(quotas))?;
        Ok(tail.bytes)
    }

    /// Decodes the tail of any release. Returns `None` if there is none.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut parts = Parts(bytes);
        let level: HeartbeatLevel = parts.next()?;
        if !Feature::RevokedList.is_in(level.cluster) {
            let (ids, _) = parts.0.as_chunks();
            let revoked = ids.iter().map(|id| AccessId(u64::from_le_bytes(*id))).collect();
            return Some(Self { level, revoked, quotas: None });
        }
        Some(Self { level, revoked: parts.next().unwrap_or_default(), quotas: parts.next().flatten() })
    }
}

/// Tail of a node's response to a [`Kind::Heartbeat`](crate::Kind::Heartbeat). Parts that an earlier release does not
/// send are `None`.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct HeartbeatDoneTail {
    /// The feature levels that the node supports and sees, and its clock.
    pub levels: Option<MemberLevels>,
    /// Sizes and request statistics of its shards.
    pub load: Option<NodeLoad>,
    /// Whether it is about to stop, restores a keyspace, or has a slow disk.
    pub notice: Option<NodeNotice>,
    /// Its options, and which peers it reaches; since level 4.
    pub details: Option<NodeDetails>,
    /// Its snapshots and histories; since level 4.
    pub history: Option<NodeHistory>,
    /// Its etcd keyspaces, and the sizes that count towards quotas; since level 4.
    pub keyspaces: Option<NodeKeyspaces>,
    /// How much of its processors is in use; since level 4.
    pub capacity: Option<NodeCapacity>,
    /// The keyspaces whose history it has shortened for lack of space; since level 5.
    pub short_histories: Vec<KeyspaceId>,
    /// Its rows and their disk space; since level 5.
    pub storage: Option<NodeStorage>,
    /// Its round trips to other nodes, in microseconds; since level 6.
    pub round_trips_us: Option<Vec<(NodeId, u32)>>,
    /// The number of requests that it has received from clients without a balancer; since level 6.
    pub direct_requests: Option<u64>,
    /// How far the latest clock of its shards is ahead of the time of day, in milliseconds; since level 6.
    pub shard_clock_lead_ms: Option<u64>,
    /// Whether the balancer in its process is overloaded; since level 7.
    pub is_overloaded: Option<bool>,
    /// What clients need from that balancer; empty without one. Since level 7.
    pub client_settings: Option<Vec<ClientSetting>>,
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
        } = self;
        let mut tail = Encoder::default();
        tail.push(levels.as_ref())?;
        tail.push(load.as_ref())?;
        tail.push(notice.as_ref())?;
        tail.push(details.as_ref())?;
        tail.push(history.as_ref())?;
        tail.push(keyspaces.as_ref())?;
        if has_optional_capacity(*levels) && keyspaces.is_some() {
            tail.push(Some(capacity))?;
            tail.push(Some(short_histories))?;
            tail.push(storage.as_ref())?;
            tail.push(round_trips_us.as_ref())?;
            tail.push(direct_requests.as_ref())?;
            tail.push(shard_clock_lead_ms.as_ref())?;
            tail.push(is_overloaded.as_ref())?;
            tail.push(client_settings.as_ref())?;
        } else {
            tail.push(capacity.as_ref())?;
        }
        Ok(tail.bytes)
    }

    /// Decodes the tail of any release.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        let mut parts = Parts(bytes);
        let levels = parts.next();
        Self {
            levels,
            load: parts.next(),
            notice: parts.next(),
            details: parts.next(),
            history: parts.next(),
            keyspaces: parts.next(),
            capacity: if has_optional_capacity(levels) { parts.next().flatten() } else { parts.next() },
            short_histories: parts.next().unwrap_or_default(),
            storage: parts.next(),
            round_trips_us: parts.next(),
            direct_requests: parts.next(),
            shard_clock_lead_ms: parts.next(),
            is_overloaded: parts.next(),
            client_settings: parts.next(),
        }
    }
}

/// Returns whether the capacity is encoded as an option, which other parts can follow. Earlier releases omit a missing one.
fn has_optional_capacity(levels: Option<MemberLevels>) -> bool {
    levels.is_some_and(|levels| Feature::OptionalCapacity.is_in(levels.node.min(levels.balancers)))
}

//! Chooses how admitted commands are executed.
//!
//! Commands that only read run concurrently with each other, like the reads of one MGET. All others wait in the executor
//! for the earlier commands of their connection and their keys, and are usually committed together with them.

use super::Connection;
use super::gets::Target;
use super::pending::Path;
use super::segment::{Entry, Segment};
use crate::storage::names::Resolved;
use shkv_proto::ShardId;
use shkv_proto::route::Routes;
use shkv_proto::slots::HashFunction;
use std::sync::Arc;
use tokio::time::Instant;

/// How the commands of a segment are executed.
pub(super) enum Route {
    /// They are `GET`s, which are sent to their shards.
    Gets(Target, Arc<Routes>),
    /// The executor reads their rows at once.
    Reads,
    /// They wait in the executor's queues.
    Queued,
    /// They do so too, but keep their order only within each shard, and so need no two-phase commit. It has the shard
    /// of each command on rows.
    QueuedByShard(Vec<ShardId>),
}

impl Route {
    /// Chooses the route of commands that start now. `is_streaming` is whether earlier commands of the connection were
    /// unanswered when they were read.
    pub(super) fn choose(segment: &Segment, connection: &Connection, is_streaming: bool, now: Instant) -> Self {
        // Behind queued commands it is faster to join the queue than to wait for them.
        if is_streaming && !connection.allows(Path::Read) {
            return Self::Queued;
        }
        let resolved = || {
            let resolved = Resolved::cached(&connection.server.store, segment.database);
            let Resolved { keyspace, routes } = resolved.filter(|_| segment.tracker.is_none())?;
            Some((keyspace?, routes))
        };
        if segment.writes() {
            // Only clients of Redis Cluster do not rely on the order of different slots.
            let may_reorder = !is_streaming && segment.entries.len() > 1 && connection.divides_commands();
            let by_slots =
                may_reorder.then(resolved).flatten().filter(|(id, _)| HashFunction::of(*id) == HashFunction::Slots);
            let Some((keyspace, routes)) = by_slots else { return Self::Queued };
            let shard_of = |entry: &Entry| match entry {
                Entry::Command(command) if command.writes() => Some(routes.shard_of(keyspace, command.key()?)?.id),
                _ => None,
            };
            let shards: Option<Vec<_>> =
                segment.entries.iter().filter(|entry| !entry.is_reply()).map(shard_of).collect();
            let several = shards.filter(|shards| shards.iter().any(|shard| *shard != shards[0]));
            return several.map_or(Self::Queued, Self::QueuedByShard);
        }
        let are_gets = segment.entries.iter().all(|entry| entry.key_of_get().is_some());
        let Some((keyspace, routes)) = are_gets.then(resolved).flatten() else { return Self::Reads };
        let caller = segment.caller.clone();
        let resolved_at = routes.map().epoch;
        Self::Gets(Target { database: segment.database, keyspace, resolved_at, caller, started: now }, routes)
    }

    /// Returns what orders the later commands of the connection.
    pub(super) fn path(&self) -> Path {
        match self {
            Self::Gets(..) | Self::Reads => Path::Read,
            Self::Queued => Path::Queued,
            Self::QueuedByShard(_) => Path::Alone,
        }
    }
}

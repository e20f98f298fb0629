//! Chooses how admitted commands are executed.
//!
//! Commands that only read run concurrently with each other, like the reads of one MGET. All others wait in the executor
//! for the earlier commands of their connection and their keys, and are usually committed together with them. Simple
//! writes that need not wait bypass it, but hold their keys in its queues, so that no later write overtakes a retry.

use super::Connection;
use super::direct::{DirectWrite, Target};
use super::pending::Path;
use super::segment::{Entry, Segment};
use crate::commands::change::Changes;
use crate::commands::command::Command;
use crate::executor::{Hold, blind_puts};
use crate::storage::names::Resolved;
use shkv_client::connection::Op;
use shkv_proto::KeyspaceId;
use shkv_proto::route::Routes;
use shkv_proto::slots::HashFunction;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// How the commands of a segment are executed.
pub(super) enum Route {
    /// They are `GET`s, which are sent to their shards.
    Gets(Target, Arc<Routes>),
    /// They are sent to their shards as writes.
    Direct(Target, DirectWrite, Hold),
    /// The executor reads their rows at once.
    Reads,
    /// They wait in the executor's queues.
    Queued,
}

impl Route {
    /// Chooses the route of commands that start now. `is_streaming` is whether earlier commands of the connection were
    /// unanswered when they were read.
    pub(super) fn choose(segment: &Segment, connection: &Connection, is_streaming: bool, now: Instant) -> Self {
        let server = &connection.server;
        // Behind queued commands it is faster to join the queue than to wait for them.
        if is_streaming && !connection.allows(Path::Read) {
            return Self::Queued;
        }
        let writes = segment.writes();
        let bypass = || {
            let resolved = Resolved::cached(&server.store, segment.database);
            let Resolved { keyspace, routes } = resolved.filter(|_| segment.tracker.is_none())?;
            let target = Target {
                database: segment.database,
                keyspace: keyspace?,
                resolved_at: routes.map().epoch,
                caller: segment.caller.clone(),
                started: now,
            };
            if !writes {
                let are_gets = segment.entries.iter().all(|entry| entry.key_of_get().is_some());
                return are_gets.then_some(Self::Gets(target, routes));
            }
            let write = direct_write(segment, connection, &routes, target.keyspace, is_streaming)?;
            let hold = server.executor.try_hold(segment.written_keys(), segment.entries.len())?;
            Some(Self::Direct(target, write, hold))
        };
        bypass().unwrap_or(if writes { Self::Queued } else { Self::Reads })
    }

    /// Returns what orders the later commands of the connection.
    pub(super) fn path(&self) -> Path {
        match self {
            Self::Gets(..) | Self::Reads => Path::Read,
            Self::Direct(..) => Path::Alone,
            Self::Queued => Path::Queued,
        }
    }
}

/// Returns the request by which shards can apply the commands without an evaluation.
fn direct_write(
    segment: &Segment,
    connection: &Connection,
    routes: &Routes,
    keyspace: KeyspaceId,
    is_streaming: bool,
) -> Option<DirectWrite> {
    // The executor reports a lack of rights.
    let may_write = |key| segment.caller.check_key(routes.map(), keyspace, key, true).is_ok();
    if let Some(last) = segment.entries.last()?.plain_set()
        && segment.entries.iter().all(|entry| entry.plain_set().is_some_and(|set| set.key == last.key))
    {
        return may_write(&last.key).then_some(DirectWrite::Put);
    }
    // Without the queues, pipelines of 16 are faster by three tenths. Longer ones share their commits there.
    let is_set = |entry: &Entry| matches!(entry, Entry::Reply(_) | Entry::Command(Command::Set(_)));
    if !is_streaming
        && segment.entries.iter().all(is_set)
        && let Some(puts) = blind_puts(segment.commands())
    {
        let shard_of = |put: &Op| routes.shard_of(keyspace, put.key()).map(|shard| shard.id);
        let shard = shard_of(&puts[0])?;
        if puts.iter().all(|put| shard_of(put) == Some(shard)) {
            return Some(DirectWrite::Puts(vec![puts]));
        }
        // Only clients of Redis Cluster do not rely on the order of different slots.
        if HashFunction::of(keyspace) != HashFunction::Slots || !connection.divides_commands() {
            return None;
        }
        let mut by_shard = BTreeMap::<_, Vec<Op>>::new();
        puts.into_iter().for_each(|put| by_shard.entry(shard_of(&put)).or_default().push(put));
        return Some(DirectWrite::Puts(by_shard.into_values().collect()));
    }
    let [Entry::Command(command)] = &segment.entries[..] else { return None };
    let changes = Changes::from_commands(std::slice::from_ref(command))?;
    may_write(command.key()?).then_some(DirectWrite::Change(changes))
}

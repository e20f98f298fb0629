//! Takes commands through their stages. The rule: start only what can be finished, and answer all that was started.
//!
//! | stage | owner | what holds |
//! |---|---|---|
//! | waiting | the socket, then a [`Segment`] | Writes that were read keep their place for their keys. |
//! | admitted | [`Admitted`] | The member has room, and no earlier command can be overtaken. |
//! | started | [`Pending`](super::pending::Pending) | The [`Route`] produces exactly one reply for each. |
//! | answered | the outbox | The room is free again. |
//!
//! Waiting commands are refused if the work in their lane fails as unavailable. They are dropped only if they have
//! waited long for other clients and their connection was reset meanwhile, or if their client has
//! [departed](super::departed). Their connection then starts no later one. A started command can be
//! [deferred](super::deferring), which frees its room.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the start of commands")]

use super::pending::deferral::StartedReads;
use super::pending::{Path, Pending};
use super::route::Route;
use super::segment::{Entry, PENDING_MAX, Segment};
use super::submit::{Sender, Slot};
use super::waiting_writes::{WritePlace, Writes};
use super::{Connection, gets};
use crate::commands::databases::DatabaseCommand;
use crate::executor::{Request, key_id};
use crate::resp::reply::Reply;
use crate::storage::names::Resolved;
use shkv_net::flow_control::{Admission, Lane, Permit, Resource, WorkClass, WorkSize};
use shkv_net::platform::net::PeerState;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::time::Instant;

/// Number of keys of a segment by which its lane is selected.
const LANE_KEYS_MAX: usize = 4;
/// Number of lanes for the busy keys of each class.
const BUSY_KEY_LANES: u64 = 16;

/// The right of commands to start now.
pub(super) struct Admitted {
    pub(super) permit: Permit,
    /// Must be kept until the commands are in the executor's queues, or have ended.
    pub(super) place: Option<WritePlace>,
}

/// What commands need before they can start.
pub(super) struct Needs<'a> {
    pub(super) lane: Lane,
    pub(super) cost: u64,
    pub(super) writes: Option<Writes<'a>>,
    /// Returns whether they can overtake none of their connection's pending commands.
    pub(super) may_follow: &'a (dyn Fn(&Pending) -> bool + Sync),
}

impl Connection {
    /// Waits until commands may start, or returns the reply that refuses them. Only the reader may call this.
    ///
    /// # Errors
    /// The connection must start nothing more.
    pub(super) async fn admit(&self, needs: Needs<'_>) -> io::Result<Result<Admitted, Reply>> {
        loop {
            let is_first = |writes| self.server.waiting_writes.may_skip(writes) && self.peer_state() == PeerState::Open;
            let is_next = needs.writes.is_none_or(is_first) && self.may_follow(&needs);
            if is_next && let Some(permit) = self.process().flow_control.try_admit(needs.lane, needs.cost) {
                return Ok(Ok(Admitted { permit, place: None }));
            }
            if let Some(admitted) = Box::pin(self.pause(self.wait_for_admission(&needs))).await?? {
                return Ok(admitted);
            }
        }
    }

    /// Returns whether commands may follow the pending ones.
    fn may_follow(&self, needs: &Needs<'_>) -> bool {
        let pending = self.pending.lock();
        pending.is_open() && (needs.may_follow)(&pending)
    }

    /// Returns `None` if earlier reads were deferred during the wait.
    async fn wait_for_admission(&self, needs: &Needs<'_>) -> io::Result<Option<Result<Admitted, Reply>>> {
        // Deferred commands wait for the client, so the commands behind them hold nothing that others need.
        self.wait_until(|pending| !pending.waits_for_memory()).await;
        let flow_control = &self.process().flow_control;
        let own_pieces = match &*self.pending.lock() {
            pending if pending.is_muted() => return Err(io::ErrorKind::ConnectionReset.into()),
            pending => pending.permits_in(needs.lane) + 1,
        };
        let enter_lane = || flow_control.admit(needs.lane, needs.cost);
        let (mut place, admission) = self.server.waiting_writes.enter(needs.writes, enter_lane);
        // A long pipeline fills its lane also at an idle member.
        let waits_for_others =
            matches!(admission, Admission::Queued(_)) && flow_control.pieces_in(needs.lane) > own_pieces;
        let (queued, queued_at) = (self.server.queued.token(), Instant::now());
        let permit = match admission.granted().await {
            Ok(permit) => permit,
            Err(failure) => return Ok(Some(Err(Reply::from_failure(&failure)))),
        };
        drop(queued);
        // A client that sends and exits also resets its connection, so a usual wait drops nothing.
        let was_held_up = waits_for_others && flow_control.is_late(queued_at.elapsed());
        // The order of flushes does not matter, and a client's retries would each wait for a minute.
        if !matches!(needs.writes, Some(Writes::Databases(_, DatabaseCommand::Flush { .. }))) {
            place.reached().await;
        }
        self.wait_until(|pending| pending.waits_for_memory() || (needs.may_follow)(pending)).await;
        if !self.may_follow(needs) {
            return Ok(None);
        }
        let is_abandoned = was_held_up && self.peer_state() == PeerState::Reset;
        if is_abandoned || (needs.writes.is_some() && self.has_departed().await) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        Ok(Some(Ok(Admitted { permit, place: Some(place) })))
    }
}

impl Segment {
    /// Starts the commands as soon as they are admitted.
    ///
    /// # Errors
    /// They were not started, and the connection must start nothing more.
    pub(super) async fn start(&mut self, connection: &Arc<Connection>) -> io::Result<()> {
        debug_assert_eq!(self.calls.len(), self.entries.len());
        let Some(last_executed) = self.entries.iter().rposition(|entry| !entry.is_reply()) else {
            if !self.entries.is_empty() {
                self.answer_in_order(connection, &Reply::Null).await;
            }
            return Ok(());
        };
        if let Some(tracker) = self.tracker.as_ref().filter(|_| self.is_caching) {
            Box::pin(tracker.prepare(self.database)).await;
        }

        let (earlier_lane, reply_bytes) = {
            let mut pending = connection.pending.lock();
            (pending.lane(), pending.take_recent_reply_bytes())
        };
        let (class, cost) = self.work(reply_bytes);
        let size = earlier_lane.map_or(WorkSize::of(class, cost), |_| WorkSize::Continued);
        let writes = self.writes();
        let written_keys = || self.written_keys();
        let needs = Needs {
            lane: Lane { resource: self.resource(connection, class, earlier_lane), class, size },
            cost,
            writes: writes.then_some(Writes::Keys(self.database, &written_keys)),
            may_follow: &|pending| {
                self.fits_behind(pending.len())
                    && (pending.allows(Path::Queued) || (!writes && pending.allows(Path::Read)))
            },
        };
        let admitted = match connection.admit(needs).await? {
            Ok(admitted) => admitted,
            Err(refusal) => {
                self.bytes = 0;
                self.answer_in_order(connection, &refusal).await;
                return Ok(());
            }
        };

        // Nothing waits from here on, so the commands cannot be dropped half started.
        let now = Instant::now();
        let route = Route::choose(self, connection, earlier_lane.is_some(), now);
        let mut pending = connection.pending.lock();
        let first = pending.begin(self.calls.drain(..), Some(route.path()), self.protocol, now);
        pending.keep_until_answered(first + last_executed as u64, admitted.permit, now);
        if route.path() == Path::Read {
            pending.keep_repeatable(self.copy_of_reads(connection, first));
        }
        drop(pending);
        self.send(connection, route, first, now);
        self.bytes = 0;
        Ok(())
    }

    fn copy_of_reads(&self, connection: &Connection, first: u64) -> StartedReads {
        StartedReads {
            first,
            entries: self.entries.clone(),
            database: self.database,
            caller: self.caller.clone(),
            tracker: self.tracker.as_ref().map(Arc::downgrade).unwrap_or_default(),
            is_caching: self.is_caching,
            large_bytes_before: connection.server.large_replies.total_bytes(),
        }
    }

    /// Returns what may hold up the commands, by the first keys of the first and the last command.
    fn resource(&self, connection: &Connection, class: WorkClass, earlier: Option<Lane>) -> Resource {
        let server = &connection.server;
        let resolved = Resolved::cached(&server.store, self.database);
        let whole = Resource::Keyspace(resolved.as_ref().and_then(|resolved| resolved.keyspace));
        let resource_of = |key: &[u8]| {
            let is_busy = |id: &u64| server.executor.is_contended(*id) || server.waiting_writes.has(*id);
            let busy = (class != WorkClass::Read).then(|| key_id(self.database, key)).filter(is_busy);
            let shard = || resolved.as_ref().and_then(|it| it.routes.shard_of(it.keyspace?, key));
            match busy {
                Some(id) => Resource::BusyKey((id % BUSY_KEY_LANES) as u8),
                None => shard().map_or(whole, |shard| Resource::Shard(shard.id)),
            }
        };
        // The commands also wait for whatever holds up the earlier ones of their connection.
        let mut resource = earlier.map(|lane| lane.resource);
        let mut commands = self.commands();
        for command in [commands.next(), commands.next_back()].into_iter().flatten() {
            let mut keys = 0..LANE_KEYS_MAX;
            command.each_key(|key| {
                let Some(next) = keys.next().map(|_| resource_of(key)) else { return };
                resource = Some(match (resource.unwrap_or(next), next) {
                    (busy @ Resource::BusyKey(_), _) | (_, busy @ Resource::BusyKey(_)) => busy,
                    (same, next) if same == next => same,
                    _ => whole,
                });
            });
        }
        resource.unwrap_or(whole)
    }

    fn send(&mut self, connection: &Arc<Connection>, route: Route, first: u64, now: Instant) {
        let executor = &connection.server.executor;
        let bytes_of_each = self.bytes / self.entries.len();
        let queue = |requests: Vec<Request>, order: u64| {
            executor.submit(requests.into_iter().map(|it| it.in_order_of(order).sharing(bytes_of_each)).collect());
        };
        match route {
            Route::Gets(target, routes) => {
                gets::send(connection, &routes, &target, first, &self.entries);
                self.entries.clear();
            }
            Route::Reads => match self.requests(connection, first, now) {
                // A read of a contended key waits, so that it sees what blocked clients have taken from an earlier push.
                requests if requests.iter().any(|it| it.follows_writes(|key| executor.is_contended(key))) => {
                    queue(requests, connection.id);
                }
                requests => executor.submit_reads(requests),
            },
            Route::Queued => queue(self.requests(connection, first, now), connection.id),
            Route::QueuedByShard(shards) => {
                let mut by_shard = BTreeMap::<_, Vec<_>>::new();
                for (shard, request) in shards.into_iter().zip(self.requests(connection, first, now)) {
                    by_shard.entry(shard).or_default().push(request);
                }
                for (shard, requests) in by_shard {
                    queue(requests, connection.id + (u64::from(shard.0) << 32));
                }
            }
        }
    }

    /// Answers all commands without executing any. Those whose reply is not known get `otherwise`.
    async fn answer_in_order(&mut self, connection: &Arc<Connection>, otherwise: &Reply) {
        connection.wait_until(|pending| pending.len() < PENDING_MAX && !pending.waits_for_memory()).await;
        let first = connection.pending.lock().begin(self.calls.drain(..), None, self.protocol, Instant::now());
        let reply_to = |entry| if let Entry::Reply(reply) = entry { reply } else { otherwise.clone() };
        connection.complete(first, self.entries.drain(..).map(reply_to));
    }

    fn requests(&mut self, connection: &Arc<Connection>, first: u64, started: Instant) -> Vec<Request> {
        let tracking = self.tracker.as_ref().map(|tracker| (tracker, self.is_caching));
        let sender = Sender { database: self.database, caller: &self.caller, started, tracking };
        let mut requests = Vec::with_capacity(self.entries.len());
        for (number, entry) in (first..).zip(self.entries.drain(..)) {
            let request = Slot::request(connection, number, entry, &sender);
            requests.extend(request.map(|request| request.sent_by(connection.clone(), number)));
        }
        requests
    }
}

//! An owner: the task that drives some of the node's shards. All other tasks send it messages.
//!
//! Each round takes all queued messages, advances every shard that has work, and then passes one write to the log and one frame to each
//! peer for all shards together. The log writer and the flusher run on separate threads and respond with messages.

#![expect(clippy::disallowed_methods, reason = "starts tasks: for streams of snapshots, and reads of the disk")]

mod batching;
pub mod budgets;
mod change;
mod disk_budget;
mod disk_reads;
mod disk_state;
mod election_timeout;
mod expiry;
mod flush;
mod flushed_expiries;
mod footprint;
mod full_followers;
mod idle;
pub mod message;
mod peer_batches;
mod pending_sync;
pub mod reads;
pub mod replica_guard;
mod round;
pub mod shard;
#[cfg(debug_assertions)]
mod sim_status;
mod snapshot_pace;
pub mod snapshot_stream;
mod snapshot_transfer;
mod snapshots;
mod stopping;
mod throttle;
mod tick_state;
mod ticks;
mod write_job;

pub use footprint::Footprint;
pub use message::{HoldRequest, MAILBOX_MESSAGES_MAX, Message, OwnerStatus, ResultSender, send_blocking};
pub use reads::{PendingReads, ReadBarrier};
pub use round::{RecoveryTask, Round};
pub use shard::Shard;
pub use write_job::{Turn, Waiter, WriteJob};

use crate::by_shard::ByShard;
use crate::log::records::RecordBatch;
use crate::log::writer::LogWriteId;
use crate::machine::{self, only_frees_events};
use crate::replica::{ELECTION_STEP, Outgoing, Output, Replica, TICK};
use crate::rows::flusher::FlusherEvent;
use crate::rows::memtable::Memtable;
use crate::rows::store::{ReplicaMeta, readers};
use crate::rows::view_lock::ViewGuard;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults::{self, Bug, planted};
use crate::yielding::WaitingWriters;
use batching::ProposalBatch;
use bytes::Bytes;
use disk_reads::DiskJob;
use disk_state::{SentEntries, Stalls};
use flush::MemoryState;
use pending_sync::PendingSyncs;
use replica_guard::ReplicaGuard;
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::append_entries::{APPENDS_MAX, Append};
use shkv_proto::limits::GROUP_BYTES_MAX;
use shkv_proto::message::{Failure, RaftMessage};
use shkv_proto::{NodeId, ReplicaId, ShardId};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use throttle::WriteThrottle;
use tick_state::TickState;
use tokio::sync::mpsc;

/// Maximum number of messages in one round.
const ROUND_MAX: usize = 512;
/// Bytes of entries after which a shard applies the rest in the next round. A replica that catches up would otherwise
/// block its thread for seconds, and miss heartbeats. It is at most this fraction of the memtables.
const APPLIED_BYTES_MAX: usize = 128 << 10;
const APPLIED_TABLE_DIVISOR: usize = 16;
/// Number of rows that are prefetched together.
const PREFETCHED: usize = 64;
/// Maximum number of times that the owner yields before a round, so that other tasks of this thread can add messages to the round. Calling
/// `sched_yield` as well, to let other processes run, was not faster.
const GATHER_YIELDS_MAX: usize = 4;
/// Interval at which throttled writes are checked again.
const THROTTLE_CHECK_EVERY: Duration = Duration::from_millis(2);

/// A snapshot that the flusher is installing.
struct Install {
    output: Output,
    _guard: ReplicaGuard,
}

/// Drives some of the node's shards.
///
/// # Invariants
/// * A shard is in `dirty` exactly if its flag [`Shard::dirty`] is set, so each is listed once.
/// * At most one flush is in progress, and `sealed_bytes` is 0 without one.
/// * Entries are proposed only when the previous batch is durable in the log.
/// * The log writes of an owner become durable in the order of their numbers.
pub struct Owner {
    shared: Arc<Shared>,
    /// Index of this owner.
    me: usize,
    /// Starts tasks that complete interrupted transactions and reshards.
    recover: Box<dyn Fn(RecoveryTask) + Send>,
    shards: ByShard<Shard>,
    /// Shards with work for the next round.
    dirty: Vec<u32>,
    /// Received snapshots that raft-rs is about to accept.
    staged: BTreeMap<u32, (Box<ReplicaMeta>, Bytes, ReplicaGuard)>,
    installs: BTreeMap<u32, Install>,
    /// By shard and receiver.
    sending: BTreeMap<(u32, ReplicaId), snapshot_transfer::Transfer>,
    idle: tick_state::IdleState,
    tokens: u64,
    ticks: TickState,
    /// Bytes of active memtables.
    active_bytes: usize,
    /// See [`Owner::report_unflushed`].
    reported_flush_bytes: u64,
    /// Bytes of sealed memtables, which are being flushed.
    sealed_bytes: usize,
    /// Bytes of entries applied since the owner started.
    applied_bytes: u64,
    /// This owner's part of the node's budgets for memtables and the log.
    share: budgets::Share,
    /// Shards with rows that are not in redb, sorted by [`Shard::unflushed_since`]. An element whose value differs from the shard's current
    /// one is stale and is ignored.
    unflushed: VecDeque<(u32, u64)>,
    flushing: bool,
    memory: MemoryState,
    stalls: Stalls,
    /// Exists once writes have waited for the current flush.
    waiting_writers: Option<WaitingWriters>,
    /// Limits writes during a flush.
    throttle: WriteThrottle,
    /// Shards that need a flush, because a follower needs a newer snapshot than redb has.
    flush_wanted: BTreeSet<u32>,
    /// Log writes that are not durable yet.
    pending_syncs: PendingSyncs,
    /// Initial state of the next round.
    round: Round,
    /// The last proposed entries.
    last_batch: ProposalBatch,
    /// Shards with writes that wait until proposals are allowed again.
    blocked_shards: Vec<u32>,
    /// Shards whose committed entries have exceeded the last round.
    unfinished_shards: Vec<u32>,
    /// Whether the owner has logged that a replica lacks entries that it had acknowledged.
    has_logged_loss: bool,
    /// Set by [`Owner::fail`].
    has_failed: bool,
}

impl Owner {
    /// Creates an owner with these shards.
    #[must_use]
    pub fn new(shared: Arc<Shared>, me: usize, shards: Vec<Shard>, recover: Box<dyn Fn(RecoveryTask) + Send>) -> Self {
        let share = shared.budgets.share(me);
        let mut owner = Self {
            shared,
            me,
            recover,
            shards: ByShard::default(),
            dirty: Vec::new(),
            staged: BTreeMap::new(),
            installs: BTreeMap::new(),
            sending: BTreeMap::new(),
            idle: tick_state::IdleState::default(),
            tokens: 0,
            ticks: TickState::default(),
            active_bytes: 0,
            reported_flush_bytes: 0,
            sealed_bytes: 0,
            applied_bytes: 0,
            share,
            unflushed: VecDeque::new(),
            flushing: false,
            memory: MemoryState::default(),
            stalls: Stalls::default(),
            waiting_writers: None,
            throttle: WriteThrottle::default(),
            flush_wanted: BTreeSet::new(),
            pending_syncs: PendingSyncs::default(),
            round: Round::default(),
            last_batch: ProposalBatch::default(),
            blocked_shards: Vec::new(),
            unfinished_shards: Vec::new(),
            has_logged_loss: false,
            has_failed: false,
        };
        for shard in shards {
            owner.add_shard(shard, false);
        }
        owner
    }

    /// Runs until a [`Message::Stop`] is complete, or the owner has failed.
    pub async fn run(mut self, mut mailbox: mpsc::Receiver<Message>) {
        let mut ticks = tokio::time::interval(TICK);
        // Missed ticks must not fire in a burst: raft-rs counts them for the election timeout, which must outlast a leader's lease.
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut election_steps = tokio::time::interval(ELECTION_STEP);
        election_steps.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut messages = Vec::with_capacity(ROUND_MAX);
        let mut stopping = None;
        loop {
            tokio::select! { // every branch is cancel-safe: recv_many and tick take nothing when another branch completes first
                biased;
                _ = ticks.tick(), if !self.shards.is_empty() => self.tick(),
                _ = election_steps.tick(), if self.ticks.is_electing => self.advance_elections(),
                () = async { tokio::time::sleep(THROTTLE_CHECK_EVERY).await },
                    if !self.last_batch.is_being_written() && !self.blocked_shards.is_empty() => {}
                count = mailbox.recv_many(&mut messages, ROUND_MAX) => {
                    if count == 0 {
                        return;
                    }
                    // Sessions that are about to send writes run first, so that their writes join this round.
                    for _ in 0..GATHER_YIELDS_MAX {
                        tokio::task::yield_now().await;
                        let before = messages.len();
                        while messages.len() < ROUND_MAX && let Ok(message) = mailbox.try_recv() {
                            messages.push(message);
                        }
                        if messages.len() == before {
                            break;
                        }
                    }
                }
                () = std::future::ready(()), if !self.unfinished_shards.is_empty() => {}
            }
            for message in messages.drain(..) {
                if let Message::Stop(done) = message {
                    self.transfer_all_leaderships();
                    stopping = Some(self.begin_stop(done));
                } else {
                    self.handle(message);
                }
                if self.has_failed {
                    return;
                }
            }
            self.round();
            if self.has_failed {
                return;
            }
            if !self.unfinished_shards.is_empty() {
                tokio::task::yield_now().await; // after a long round the next tick is due, so the loop would not yield
            }
            if self.shards.is_empty() {
                self.stop_ticks();
            }
            if let Some(now) = stopping.take() {
                match self.continue_stop(now) {
                    Some(unfinished) => stopping = Some(unfinished),
                    None => return,
                }
            }
        }
    }

    /// Stops the node, and this owner at once. A failed round has dropped its records. Another round would reuse the
    /// number of their log write, and shards would then take them for durable.
    fn fail(&mut self, reason: &str) {
        self.has_failed = true;
        self.shared.fail(reason);
    }

    fn mark_dirty(&mut self, number: u32) {
        if let Some(shard) = self.shards.get_mut(number) {
            shard.mark_dirty(number, &mut self.dirty);
        }
    }

    fn handle(&mut self, message: Message) {
        match message {
            Message::Writes(jobs) => {
                for (ShardId(number), mut job) in jobs {
                    match self.shards.get_mut(number) {
                        Some(shard) if let Err(failure) = shard.check_time_agreed(&job, &self.shared) => {
                            job.waiter.failed(&failure);
                        }
                        Some(shard) => {
                            shard.enqueue(job);
                            shard.mark_dirty(number, &mut self.dirty);
                        }
                        None => job.waiter.failed(&Failure::WrongShard { epoch: self.shared.epoch() }),
                    }
                }
            }
            Message::Read(shard, replica, barrier) => {
                // Since the read was requested, its replica may have been replaced on this node by another replica of the same shard.
                match self.shards.get_mut(shard.0).filter(|shard| shard.replica.id() == replica) {
                    Some(shard) if shard.replica.leads() => shard.reads.add(barrier),
                    Some(shard) => drop(barrier.send(Err(shard.not_leader()))),
                    None => drop(barrier.send(Err(Failure::WrongShard { epoch: self.shared.epoch() }))),
                }
                self.mark_dirty(shard.0);
            }
            Message::AwaitTurn(id, footprint, reader) => {
                if let Some(shard) = self.shards.get_mut(id.0) {
                    shard.await_turn(*footprint, reader);
                    shard.mark_dirty(id.0, &mut self.dirty);
                }
            }
            Message::TurnEnded(id) => {
                if let Some(shard) = self.shards.get_mut(id.0) {
                    shard.end_turn();
                    shard.mark_dirty(id.0, &mut self.dirty);
                }
            }
            Message::Hold(id, request) => {
                // Without a replica the request is dropped, which fails it.
                if let Some(shard) = self.shards.get_mut(id.0) {
                    shard.handle_hold(*request, self.shared.clock.now());
                    shard.mark_dirty(id.0, &mut self.dirty);
                }
            }
            Message::Raft(from, messages) => self.receive_messages(from, messages),
            Message::Appends(from, appends) => self.receive_appends(from, &appends),
            Message::DiskRead(shard) => self.mark_dirty(shard.0),
            Message::Synced(write) => self.synced(write),
            Message::Written(FlusherEvent::Flushed(flushed)) => self.flushed(flushed),
            Message::Written(FlusherEvent::AfterFlush(after)) => self.flush_finished(after),
            Message::Written(FlusherEvent::Installed(shard, meta, base)) => self.installed(shard, *meta, base),
            Message::Staged(staged) => self.staged(*staged),
            Message::SnapshotSent(shard, to, ok) => self.snapshot_sent(shard, to, ok),
            Message::AddReplica(shard, campaign) => self.add_shard(*shard, campaign),
            Message::Drop(shard, replica, done) => {
                let _ = done.send(self.drop_replica(shard, replica)); // the caller may have stopped waiting
            }
            Message::Transfer(shard, to, done) => {
                let _ = done.send(self.transfer(shard, to)); // the caller may have stopped waiting
                self.mark_dirty(shard.0);
            }
            Message::Change(shard, step, done) => {
                self.change(shard, step, done);
                self.mark_dirty(shard.0);
            }
            Message::Status(answer) => {
                let table_bytes = self.memory_bytes() as u64;
                let replicas = self.shards.iter_mut().map(|(_, shard)| change::status_of(shard)).collect();
                let expired_ms = self.shards.iter().map(|(_, shard)| shard.expired_ms()).max().unwrap_or(0);
                let status = OwnerStatus { replicas, table_bytes, cpu_us: platform::thread_us(), expired_ms };
                let _ = answer.send(status); // the caller may have stopped waiting
            }
            Message::Resign => self.transfer_all_leaderships(),
            Message::Stop(_) => {} // handled in `run`
        }
    }

    fn add_shard(&mut self, mut shard: Shard, campaigns: bool) {
        let number = shard.replica_view.shard.0;
        shard.campaigns = campaigns;
        shard.dirty = false;
        debug_assert!(self.shards.get(number).is_none(), "an owner has at most one replica of a shard");
        self.shared.publish_replica(shard.replica_view.clone());
        self.shards.insert(number, shard);
        self.mark_dirty(number);
    }

    /// Returns whether entries from leaders are accepted. A follower drops entries while they arrive faster than it can flush; the leader
    /// sends them again later. Entries that [need no memory](only_frees_events) are always accepted.
    fn accepts_entries(&self) -> bool {
        let bytes_max = (1 + self.memory_factor()) * self.table_bytes_max() + self.stalls.events_bytes_max();
        // On a full disk the flush may wait for further deletes.
        self.memory_bytes() <= bytes_max
            && (!self.flushing
                || self.active_bytes <= self.throttle.received_bytes_max(bytes_max)
                || self.shared.space.is_full())
    }

    fn receive_messages(&mut self, from: NodeId, messages: Vec<(RaftMessage, Vec<Bytes>)>) {
        let (now, accepts_entries) = (self.shared.clock.now(), self.accepts_entries());
        for (message, data) in messages {
            let has_disk = message.entries.last().is_none_or(|last| {
                let sent = SentEntries { shard: message.shard.0, last_index: last.index, commit: message.commit };
                let writes = message.entries.iter().zip(&data).filter(|(head, _)| head.kind == 0);
                self.has_disk_for(sent, writes.map(|(_, entry)| &entry[..]), now)
            });
            if has_disk && (accepts_entries || data.iter().all(|entry| only_frees_events(entry))) {
                self.receive_message(from, &message, data, now);
            }
        }
    }

    fn receive_message(&mut self, from: NodeId, message: &RaftMessage, data: Vec<Bytes>, now: u64) {
        let number = message.shard.0;
        let Some(shard) = self.shards.get_mut(number) else { return };
        if message.to != shard.replica.id() {
            return;
        }
        if shard.replica.has_lost_entries(message) {
            // Leaders repeat their heartbeats several times a second, for every shard.
            if !std::mem::replace(&mut self.has_logged_loss, true) {
                tracing::error!(
                    shard = number,
                    "the node has lost writes that it had acknowledged, as after a reset to an older copy of its disk: \
                     stop it, remove its data directory and start it again"
                );
            }
            return;
        }
        // A snapshot is accepted only through `staged`, after its rows were received on a separate connection.
        if message.snapshot.is_some() || !shard.replica.is_valid_message(message) {
            // A deposed leader's entries may contradict committed ones.
            if !(1..shard.replica.term()).contains(&message.term) {
                tracing::warn!(shard = number, from = %message.from, "ignored an invalid Raft message");
            }
            return;
        }
        shard.learn_node(message.from, from);
        if let Some((from, stamp)) = shard.replica.step(message, data, now) {
            self.ticks.election_timeout.record(shard.acknowledged(message.term, from, stamp, now));
            shard.record_sync_wait(message);
            shard.record_space(message, &self.shared.space, now);
        }
        shard.mark_dirty(number, &mut self.dirty);
    }

    /// Processes messages of the fast path, which bypasses raft-rs. Messages that the fast path cannot handle are passed to raft-rs.
    fn receive_appends(&mut self, from: NodeId, appends: &Bytes) {
        let (now, accepts_entries) = (self.shared.clock.now(), self.accepts_entries());
        self.prepare_round(now);
        let mut rest = &appends[..];
        for (append, data) in std::iter::from_fn(|| Append::decode(&mut rest)).take(APPENDS_MAX) {
            let number = append.shard.0;
            let sent = SentEntries { shard: number, last_index: append.index, commit: append.commit };
            if data.is_some() && !self.has_disk_for(sent, data.into_iter(), now) {
                continue;
            }
            let Some(shard) = self.shards.get_mut(number).filter(|shard| shard.replica.id() == append.to) else {
                continue;
            };
            if !accepts_entries && data.is_some_and(|entry| !only_frees_events(entry)) {
                continue;
            }
            let is_entry = data.is_some();
            if let Some((message, data)) =
                shard.replica.receive_append(&append, data.map(|data| appends.slice_ref(data)), now)
            {
                self.receive_message(from, &message, data, now);
                continue;
            }
            let has_work = if is_entry {
                shard.learn_node(append.from, from);
                shard.write_entry(&mut self.round)
            } else if shard.replica.leads() {
                self.ticks.election_timeout.record(shard.acknowledged(append.term, append.from, append.stamp, now));
                shard.replica.has_ready()
            } else {
                shard.replica.has_unapplied_commits() // the round checks whether these entries are durable
            };
            if has_work {
                shard.mark_dirty(number, &mut self.dirty);
            }
        }
    }

    /// Prepares the state of the next round. Records that are added from now on belong to its log write.
    fn prepare_round(&mut self, now: u64) {
        self.round.now = now;
        self.round.synced = self.pending_syncs.synced();
        self.round.write = self.pending_syncs.next();
        self.round.sync_wait_ms = self.pending_syncs.oldest_ms(now);
        self.round.space_report = full_followers::space_report(&self.shared.space);
        self.round.applied_bytes = self.applied_bytes;
        self.round.history = self.shared.budgets.changes();
        self.round.level = self.shared.levels.cluster();
        #[cfg(debug_assertions)]
        if planted(Bug::RulesTooEarly) {
            self.round.level = shkv_proto::feature::level();
        }
    }

    /// Advances every shard that has work, as far as possible without waiting.
    fn round(&mut self) {
        assert!(!self.has_failed, "no round follows a failure");
        let now = self.shared.clock.now();
        let shards = &self.shards;
        let is_over = self.last_batch.is_over(now, |number| shards.get(number).is_some_and(Shard::has_in_flight));
        self.throttle.advance(now);
        let has_memory = self.has_memory();
        let disk_budget_bytes = self.disk_budget_bytes();
        if self.flushing && (!has_memory || disk_budget_bytes < 0) {
            self.waiting_writers.get_or_insert_with(WaitingWriters::begin);
        }
        let may_pass = |number: &u32| self.shards.get(*number).is_some_and(Shard::lets_small_writes_pass);
        if is_over && (has_memory || self.blocked_shards.iter().any(may_pass)) {
            self.unblock_proposals();
        }
        for number in std::mem::take(&mut self.unfinished_shards) {
            self.mark_dirty(number);
        }
        self.prefetch();
        self.prepare_round(now);
        let mut round = std::mem::take(&mut self.round);
        let changes_before = round.history.written;
        round.may_propose = is_over;
        round.has_memory = has_memory;
        round.applied_bytes_max = APPLIED_BYTES_MAX.min(self.table_bytes_max() / APPLIED_TABLE_DIVISOR) as u64;
        round.in_flight_bytes_max = self.in_flight_bytes_max();
        round.entry_bytes_max =
            if self.flushing { round.in_flight_bytes_max.min(GROUP_BYTES_MAX) } else { GROUP_BYTES_MAX };
        round.proposed.reserve(self.dirty.len());
        round.log_waits.reserve(self.dirty.len());
        let mut dirty = std::mem::take(&mut self.dirty);
        for number in dirty.drain(..) {
            let Some(shard) = self.shards.get_mut(number) else { continue };
            debug_assert!(shard.dirty, "a shard is listed exactly if its flag is set");
            shard.dirty = false;
            round.table_growth_max = self.stalls.budget_of(number, disk_budget_bytes, &self.shared.space);
            if let Err(error) = shard.advance(&mut self.tokens, &mut round) {
                self.shared.budgets.add_changes(round.history.written - changes_before);
                return self.fail(&format!("shard {number}: {error}"));
            }
            if shard.replica.wants_flush() {
                self.flush_wanted.insert(number);
            }
            #[cfg(debug_assertions)]
            shard.publish_to_simulation(&self.shared);
        }
        self.dirty = dirty;
        self.active_bytes = self.active_bytes.saturating_add_signed(round.table_growth);
        self.report_unflushed();
        self.throttle.count_own(round.own_growth);
        self.applied_bytes = round.applied_bytes;
        self.shared.budgets.add_changes(round.history.written - changes_before);
        self.unflushed.extend(round.unflushed);
        self.blocked_shards.append(&mut round.blocked_shards);
        self.unfinished_shards = round.unfinished_shards;
        let Round { peer_batches, entry_builder, results, direct, .. } = round;
        let records = match round.records.is_empty() {
            true => std::mem::take(&mut round.records),
            false => self.shared.log.spare_records(),
        };
        self.round = Round { peer_batches, entry_builder, results, direct, records, ..Round::default() };
        round.disk_jobs.into_iter().for_each(|job| self.start_disk_job(job));
        if !round.proposed.is_empty() {
            // Without followers an entry is committed as soon as it is durable here.
            let shards = if round.has_followers || !round.messages.is_empty() { round.proposed } else { vec![] };
            self.last_batch.start(shards, round.write, now);
        }
        // Messages are sent before the local log write, because the followers' responses take longer than the write. None of these messages
        // depends on it.
        self.send(round.messages);
        self.send_appends();
        self.write(round.records, round.answers, round.log_waits);
        for (number, output) in round.installs {
            self.install(number, output);
        }
        round.recovery_tasks.into_iter().for_each(&self.recover);
        for number in round.opened_shards {
            if let Some(shard) = self.shards.get(number) {
                self.shared.publish_replica(shard.replica_view.clone()); // its keyspace has changed, so the map is checked again
            }
        }
        if self.stalls.exist() {
            self.update_stalls();
        }
        self.flush_if_due();
        self.update_memory_low();
    }

    fn start_disk_job(&self, (shard, job): DiskJob) {
        let shared = self.shared.clone();
        let me = self.me;
        tokio::spawn(boxed(async move {
            #[cfg(debug_assertions)]
            faults::delay_disk_job().await;
            match readers::blocking(job).await {
                Err(error) if error.is_panic() => shared.fail(&format!("shard {shard}: a read of the disk panicked")),
                Ok(()) | Err(_) => shared.send(me, Message::DiskRead(shard)).await,
            }
        }));
    }

    /// Passes the records of a round to the log.
    fn write(&mut self, records: RecordBatch, answers: Vec<(NodeId, Append)>, log_waits: Vec<(u64, u32)>) {
        let write = (!records.is_empty()).then(|| self.pending_syncs.start_write(answers, self.shared.clock.now()));
        log_waits.into_iter().for_each(|(write, shard)| self.pending_syncs.wait_for(write, shard));
        if let Some(write) = write {
            self.shared.log.submit(records, LogWriteId { owner: self.me, write });
        }
    }

    /// Prefetches the rows that the committed entries of all shards write. Cache misses are half of the cost of applying a write,
    /// and prefetching overlaps them.
    fn prefetch(&self) {
        let shards = self.dirty.iter().filter_map(|number| self.shards.get(*number));
        let writes = |shard: &&Shard| shard.replica.next_committed().next().is_some();
        let shards = shards.filter(writes).map(|shard| (shard.replica_view.view.read(), &shard.replica));
        let mut found: SmallVec<(ViewGuard<'_>, &Replica), PREFETCHED> = SmallVec::new();
        found.extend(shards); // built in place, because moving it takes longer than a write
        let mut keys: SmallVec<(&Memtable, &[u8]), PREFETCHED> = SmallVec::new();
        for (view, replica) in &found {
            let mut bytes = 0;
            for entry in replica.next_committed() {
                machine::keys::keys_of(&entry.data, |key| keys.push((&view.active, key)));
                bytes += entry.data.len();
                if bytes >= APPLIED_BYTES_MAX {
                    break; // a later round applies the rest
                }
            }
        }
        for keys in keys.chunks(PREFETCHED) {
            Memtable::prefetch_each(keys.iter().copied());
        }
    }

    /// Records that all log writes up to number `write` are durable.
    fn synced(&mut self, write: u64) {
        let now = self.shared.clock.now();
        self.last_batch.synced(write, now);
        while let Some(waiting) = self.pending_syncs.complete_next(write, now) {
            for (node, answer) in waiting.answers {
                self.round.peer_batches.add(node, &answer, None);
            }
            for number in waiting.shards {
                if let Some(shard) = self.shards.get_mut(number)
                    && shard.on_synced(write)
                {
                    shard.mark_dirty(number, &mut self.dirty);
                }
            }
        }
    }

    /// Sends the messages of the fast path.
    fn send_appends(&mut self) {
        let shards = &mut self.shards;
        self.round.peer_batches.send(&self.shared.peers, |append, reason| {
            if let Some(shard) = shards.get_mut(append.shard.0) {
                shard.replica.dropped(append.to, Some(append.index), reason);
            }
        });
    }

    /// Allows shards with held-back writes to propose them.
    fn unblock_proposals(&mut self) {
        for number in std::mem::take(&mut self.blocked_shards) {
            if let Some(shard) = self.shards.get_mut(number) {
                shard.is_blocked = false;
            }
            self.mark_dirty(number);
        }
    }

    /// Sends Raft messages, one frame per node.
    fn send(&mut self, messages: Vec<Outgoing>) {
        let mut by_node: BTreeMap<NodeId, Vec<Outgoing>> = BTreeMap::new();
        for message in messages {
            let Some(shard) = self.shards.get(message.head.shard.0) else { continue };
            let Some(node) = shard.node_of(message.head.to) else { continue };
            #[cfg(debug_assertions)]
            if !message.is_pre_vote() {
                faults::sent(message.head.shard, message.head.from, message.head.term);
            }
            if message.head.snapshot.is_some() {
                self.send_snapshot(message.head, node);
            } else {
                by_node.entry(node).or_default().push(message);
            }
        }
        for (node, messages) in by_node {
            self.shared.peers.send(node, messages, |head, reason| {
                if let Some(shard) = self.shards.get_mut(head.shard.0) {
                    shard.replica.dropped(head.to, head.entries.first().map(|entry| entry.index), reason);
                }
            });
        }
    }
}

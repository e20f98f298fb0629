//! When a replica votes and campaigns, in addition to the rules of raft-rs.
//!
//! If a leader's process exits, the operating system closes its connections. A closed connection does not prove that the leader has
//! stopped, so the followers wait until its lease has expired. Then the voters campaign in a fixed order, instead of after random timeouts,
//! so that they do not split the vote. They do the same if a leader is silent for longer than the shortest election timeout.

use super::{ELECTION_TICKS, HEARTBEAT_TICKS, LEASE, Replica};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, INVALID_ID, StateRole};
use shkv_proto::ReplicaId;
use shkv_proto::append_entries::Append;
use std::time::Duration;

/// Time during which a follower rejects other candidates after each message of its leader, in nanoseconds. The quarter
/// by which it exceeds the lease is a margin for clock drift (Ongaro, "Consensus: bridging theory and practice", 2014,
/// section 6.4.1).
pub(super) const PROMISE: u64 = LEASE.as_nanos() as u64 * 5 / 4;

/// Returns whether a promise ends after a lease if the leader's clock is slow by a twelfth, and the follower's is fast
/// by a twelfth. chrony corrects clocks at up to this rate.
const fn outlasts(promise: u64, lease: u64) -> bool {
    promise * 12 / 13 > lease * 12 / 11
}
const _: () = assert!(outlasts(PROMISE, LEASE.as_nanos() as u64));

/// Ticks without a message after which a connected leader counts as lost. They are counted in ticks instead of time, because a pause of
/// this process says nothing about the leader.
const SILENT_TICKS: usize = ELECTION_TICKS * 4 / 3;
/// Interval at which [`Replica::advance_election`] must be called while [`Replica::is_electing`]. The first campaign waits for one
/// step, so that the promises of the other followers have usually ended, too.
pub const ELECTION_STEP: Duration = Duration::from_millis(10);
/// Time between the campaigns of two voters, in nanoseconds: in the first round, and in later ones. A round trip is added, so that the second voter
/// has received the request of the first.
const SLOTS: [u64; 2] = [30_000_000, 50_000_000];
/// Minimum number of slots in a round.
const SLOTS_MIN: usize = 2;
/// Number of rounds in which voters campaign early. If these rounds elect no leader, a quorum is probably missing, and the usual election
/// timeout applies.
const ROUNDS_MAX: usize = 10;
/// Ticks within which an election usually ends.
const DECISION_TICKS: usize = 4;

/// A tick of Raft's logical clock.
#[derive(Clone, Copy, Debug)]
pub struct Tick {
    /// The time, in nanoseconds.
    pub now: u64,
    /// Counts the ticks of an owner, so that all its leaders send their heartbeats together, in one frame for each peer.
    pub number: usize,
    /// Whether the tick counts towards election timeouts. Some do not while the machine or the network is slow.
    pub counts: bool,
    /// The longest round trip between members, in nanoseconds.
    pub round_trip: u64,
}

/// A follower's promise to vote for no other candidate, on which the lease of its leader relies.
///
/// # Invariants
/// * `since` is not earlier than the arrival of any message whose timestamp the replica has returned, also in an earlier process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Promise {
    since: PromiseStart,
    /// The leader that has last contacted the replica, unless the replica has led since.
    leader: u64,
    /// Ticks since that contact. raft-rs has a similar counter, but resets it for other reasons, too.
    silent_ticks: usize,
}

#[derive(Clone, Copy, Debug)]
enum PromiseStart {
    /// No leader has ever contacted the replica.
    Never,
    /// The promise starts at the first tick: a leader may have contacted the replica just before the process restarted.
    FirstTick,
    At(u64),
}

impl Promise {
    /// Returns the promise of a replica that has just been opened.
    pub(super) fn at_start(voted_before: bool) -> Self {
        let since = if voted_before { PromiseStart::FirstTick } else { PromiseStart::Never };
        Self { since, leader: INVALID_ID, silent_ticks: 0 }
    }

    /// Records a message from the current leader.
    pub(super) fn renew(&mut self, leader: u64, now: u64) {
        debug_assert!(!matches!(self.since, PromiseStart::At(since) if since > now), "the clock is monotonic");
        *self = Self { since: PromiseStart::At(now), leader, silent_ticks: 0 };
    }

    /// Returns whether a leader may have a lease that relies on this replica.
    fn holds(&self, now: u64) -> bool {
        match self.since {
            PromiseStart::Never => false,
            PromiseStart::FirstTick => true,
            PromiseStart::At(since) => now < since + PROMISE,
        }
    }
}

/// A leader that is disconnected, silent or has stepped down, or a candidate that is disconnected, and has not contacted the replica since.
#[derive(Clone, Copy, Debug)]
pub(super) struct LostLeader {
    pub(super) id: u64,
    /// The next slot in which a voter campaigns, counted over all rounds.
    slot: usize,
    /// When that slot starts; `None` while the leader may have a lease.
    slot_starts: Option<u64>,
    /// Whether the replica has no further slot.
    is_over: bool,
}

/// Keeps a replica from campaigning while the messages of an election are in flight. All times are in nanoseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ElectionPause {
    round_trip: u64,
    until: u64,
}

impl Replica {
    /// Records that the replica sends a message. After a request for votes, or a vote, the next step of that election
    /// arrives a round trip later.
    pub(super) fn pause_for_election(&mut self, message: &Message, now: u64) {
        let ElectionPause { round_trip, until } = &mut self.election_pause;
        let pause = match message.get_msg_type() {
            // Longer than the pause of the voters, or a candidate that receives nothing could silence them for ever.
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => 2 * *round_trip,
            MessageType::MsgRequestPreVoteResponse | MessageType::MsgRequestVoteResponse if !message.reject => {
                *round_trip * 3 / 2
            }
            _ => return,
        };
        *until = (now + pause).max(*until);
    }

    /// Returns the replica without which the shard accepts no writes until a timeout: the target of this leader's transfer, the leader, or
    /// the candidate that this replica has voted for.
    #[must_use]
    pub fn awaited_peer(&self) -> Option<ReplicaId> {
        let raft = &self.raft.raft;
        let peers = [raft.lead_transferee.unwrap_or(INVALID_ID), raft.leader_id, raft.vote];
        peers.into_iter().find(|id| *id != INVALID_ID).filter(|id| *id != self.id.0).map(ReplicaId)
    }

    /// Advances Raft's logical clock by one tick. Returns whether there may be an output. Commit indexes for followers on the fast path are
    /// added to `direct`. `is_disconnected` is set if the connection to [`Replica::awaited_peer`] is lost.
    pub fn tick(&mut self, tick: Tick, is_disconnected: bool, direct: &mut Vec<Append>) -> bool {
        self.election_pause.round_trip = tick.round_trip;
        #[cfg(debug_assertions)]
        if planted(Bug::ElectionIgnoresDistance) {
            self.election_pause.round_trip = 0;
        }
        if matches!(self.promise.since, PromiseStart::FirstTick) {
            self.promise.since = PromiseStart::At(tick.now);
        }
        self.promise.silent_ticks = self.promise.silent_ticks.saturating_add(usize::from(tick.counts));
        // Early campaigns wait for the first ticks, and must not be later on a slow network.
        let is_awaited = self.lost_leader.is_some() && self.raft.raft.election_elapsed < DECISION_TICKS;
        if !tick.counts && !is_awaited {
            self.raft.raft.election_elapsed = self.raft.raft.election_elapsed.saturating_sub(1); // raft-rs adds 1 below
        }
        #[cfg(debug_assertions)]
        if let Some(host) = shkv_net::platform::sim::here() {
            // raft-rs draws the election timeout from the operating system; in a simulation it must depend only on the seed.
            let drawn = host.seeded_draw(&[u64::from(self.shard.0), self.id.0, self.term()]);
            self.raft.raft.set_randomized_election_timeout(ELECTION_TICKS + drawn as usize % ELECTION_TICKS);
        }
        if self.leads() {
            if is_disconnected {
                self.raft.raft.abort_leader_transfer(); // as after its timeout
            }
            return self.tick_leader(tick, direct);
        }
        let lost = match self.awaited_peer() {
            Some(peer) if is_disconnected => peer.0,
            _ if self.promise.silent_ticks == SILENT_TICKS => self.promise.leader,
            _ => INVALID_ID,
        };
        if lost != INVALID_ID {
            self.note_lost_leader(lost);
        }
        if !self.is_log_complete() {
            // The election timer keeps running, so that the replica stops rejecting other candidates on time and can campaign as soon as
            // its log is durable.
            self.raft.raft.election_elapsed += 1;
            return false;
        }
        // Between distant members the random timeout would end during the first round of the fixed order.
        let is_in_order = self.lost_leader.is_some_and(|lost| lost.slot < SLOTS_MIN && !lost.is_over);
        let is_ready = if self.promise.holds(tick.now) || tick.now < self.election_pause.until || is_in_order {
            // A candidate votes for itself, and the ticks of the shortest election timeout can pass before a promise ends.
            self.raft.raft.election_elapsed += 1;
            false
        } else {
            self.raft.tick()
        };
        self.advance_election(tick.now) || is_ready
    }

    pub(super) fn note_lost_leader(&mut self, id: u64) {
        if self.lost_leader.is_none_or(|known| known.id != id) {
            self.lost_leader = Some(LostLeader { id, slot: 0, slot_starts: None, is_over: false });
        }
    }

    fn tick_leader(&mut self, tick: Tick, direct: &mut Vec<Append>) -> bool {
        (self.lost_leader, self.promise.leader) = (None, INVALID_ID);
        if self.committed() > self.broadcast_index {
            self.broadcast_commit(tick.now, direct); // no later entry has carried the commit index to the followers
        }
        let mut is_ready = self.raft.tick();
        // Extra ticks align the heartbeats with those of the other shards. This happens once per term.
        while tick.number.is_multiple_of(HEARTBEAT_TICKS) && self.leads() && self.raft.raft.heartbeat_elapsed() > 0 {
            is_ready |= self.raft.tick();
        }
        is_ready
    }

    /// Returns whether the replica has lost its leader, and may still campaign early.
    #[must_use]
    pub fn is_electing(&self) -> bool {
        self.lost_leader.is_some_and(|lost| !lost.is_over)
    }

    /// Returns whether the replica has started a term, and waits for votes.
    #[must_use]
    pub fn is_candidate(&self) -> bool {
        self.raft.raft.state == StateRole::Candidate
    }

    /// Campaigns if the leader is lost, its lease has expired, and it is this replica's turn. Returns whether the replica may have started
    /// to campaign.
    pub fn advance_election(&mut self, now: u64) -> bool {
        let Some(mut lost) = self.lost_leader else { return false };
        if self.leads() || ![INVALID_ID, lost.id].contains(&self.raft.raft.leader_id) {
            self.lost_leader = None;
            return false;
        }
        if lost.is_over || !self.may_vote(now) {
            return false;
        }
        let raft = &self.raft.raft;
        let starts = *lost.slot_starts.get_or_insert(now + ELECTION_STEP.as_nanos() as u64 / 2);
        let has_just_voted = raft.election_elapsed < DECISION_TICKS || now < self.election_pause.until;
        let mut campaigns = false;
        if now >= starts && !has_just_voted {
            let mut voters: Vec<u64> = raft.prs().conf().voters().ids().iter().filter(|id| *id != lost.id).collect();
            voters.sort_unstable();
            let (position, slots) = (voters.iter().position(|id| *id == self.id.0), voters.len().max(SLOTS_MIN));
            let (round, slot) = (lost.slot / slots, lost.slot % slots);
            // The voter that campaigns first depends on the shard, so that the new leaders are spread over the nodes. From the second round
            // on, only one voter campaigns per round, because the clocks of two nodes may be offset so that their slots coincide.
            campaigns = position.is_some_and(|position| {
                (position + self.shard.0 as usize) % slots == slot && (round == 0 || (round - 1) % slots == position)
            });
            let slot_time = SLOTS[round.min(1)] + self.election_pause.round_trip;
            let slot_starts = Some(now + slot_time - ELECTION_STEP.as_nanos() as u64 / 2);
            let is_over = position.is_none() || lost.slot + 1 >= ROUNDS_MAX * slots;
            lost = LostLeader { slot: lost.slot + 1, slot_starts, is_over, ..lost };
        }
        self.lost_leader = Some(lost);
        if campaigns {
            self.campaign(now);
        }
        campaigns
    }

    /// Starts an election if the replica is a voter, its log is durable, and no other leader may have a lease. Does nothing if the replica
    /// has just started an election, because a second one would discard the votes for the first.
    pub fn campaign(&mut self, now: u64) {
        let raft = &self.raft.raft;
        let is_electing =
            (self.is_candidate() && raft.election_elapsed < DECISION_TICKS) || now < self.election_pause.until;
        if raft.promotable() && self.is_log_complete() && !self.promise.holds(now) && !is_electing {
            tracing::debug!(shard = self.shard.0, term = self.term(), "starts an election");
            let _ = self.raft.campaign(); // an error means that it cannot campaign now
        }
    }

    /// Makes a leader without a lease a candidate for the next term. Its followers vote at once, as after a transfer. Does nothing and
    /// returns false unless its whole log is durable and committed, which shows that a majority can store a vote, and can elect it.
    pub fn campaign_as_leader(&mut self) -> bool {
        let is_settled = self.is_log_complete() && self.committed() == self.log_bounds().1;
        let may_campaign = self.leads() && !self.is_transferring_leadership() && is_settled;
        let raft = &mut self.raft.raft;
        if !may_campaign || !raft.promotable() || raft.has_pending_conf() {
            return false;
        }
        raft.become_follower(raft.term, INVALID_ID);
        raft.campaign(CAMPAIGN_TRANSFER);
        true
    }

    /// Returns whether no leader can have a lease that relies on this replica. Until then the replica must not vote for another candidate,
    /// unless the leader has transferred its leadership. Then also makes raft-rs forget a leader that is lost.
    pub(super) fn may_vote(&mut self, now: u64) -> bool {
        let (may_vote, raft) = (!self.promise.holds(now), &mut self.raft.raft);
        if may_vote && self.lost_leader.is_some_and(|lost| lost.id == raft.leader_id) {
            raft.leader_id = INVALID_ID; // otherwise raft-rs rejects other candidates until the usual election timeout
        }
        may_vote
    }

    /// Returns whether a snapshot has replaced the log, but is not yet installed and durable. The replica must not campaign in this state:
    /// raft-rs would scan the unapplied committed entries for configuration changes, and would panic because the snapshot has replaced
    /// these entries.
    pub(super) fn awaits_snapshot(&self) -> bool {
        #[cfg(debug_assertions)]
        if planted(Bug::ElectionInSnapshot) {
            return false;
        }
        let log = &self.raft.raft.raft_log;
        log.unstable.snapshot.is_some() || log.applied() + 1 < log.store.first()
    }

    /// Returns whether everything that the replica has received is durable. The replica must not campaign before that: if it is the only
    /// voter, it would become leader at once, and raft-rs would panic.
    pub(super) fn is_log_complete(&self) -> bool {
        #[cfg(debug_assertions)]
        if planted(Bug::ElectionInSnapshot) {
            return true;
        }
        let log = &self.raft.raft.raft_log;
        !self.awaits_snapshot() && log.persisted >= log.last_index()
    }
}

//! Tests groups of replicas in one thread, with lost messages and with crashes that lose unsynced data.

use super::change::ChangeFailure;
use super::elections::PROMISE;
use super::sending::ACK_REPEAT_AFTER;
use super::*;
use crate::disk::LocalDisk;
use shkv_proto::NodeId;
use shkv_proto::message::{ChangeReplicas, Failure};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const SHARD: ShardId = ShardId(1);
/// A time after all ticks of a test.
const LATER: u64 = 1 << 50;

struct TestReplica {
    folder: tempfile::TempDir,
    log: Arc<Log>,
    replica: Replica,
    /// Number of writes to the log.
    writes: u64,
}

/// A message between replicas.
enum Packet {
    Message(Outgoing),
    Append(Append, Option<Bytes>),
}

struct Net {
    members: BTreeMap<u64, TestReplica>,
    founders: Vec<ReplicaId>,
    messages: VecDeque<Packet>,
    /// Number of sent messages by kind.
    sent: BTreeMap<u8, usize>,
    /// Replicas without a connection to others.
    cut: BTreeSet<u64>,
    /// Replicas whose messages are lost.
    silent: BTreeSet<u64>,
    now: u64,
    random: u64,
    /// Percentage of lost messages.
    lost: u64,
}

fn tick_at(now: u64) -> Tick {
    Tick { now, number: (now / TICK.as_nanos() as u64) as usize, counts: true, round_trip: 0 }
}

fn ids(ids: &[u64]) -> Vec<ReplicaId> {
    ids.iter().copied().map(ReplicaId).collect()
}

impl Net {
    fn new(founders: &[u64], seed: u64) -> Self {
        let mut net = Self {
            members: BTreeMap::new(),
            founders: ids(founders),
            messages: VecDeque::new(),
            sent: BTreeMap::new(),
            cut: BTreeSet::new(),
            silent: BTreeSet::new(),
            now: 1,
            random: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            lost: 0,
        };
        founders.iter().for_each(|id| net.add(*id));
        net
    }

    fn add(&mut self, id: u64) {
        let folder = tempfile::tempdir().expect("a folder");
        self.open(id, folder);
    }

    fn open(&mut self, id: u64, folder: tempfile::TempDir) {
        let disk = Arc::new(LocalDisk(folder.path().to_owned()));
        let (log, mut recovered) = Log::open(disk, NodeId(id), 64 << 10).expect("an intact log");
        let log = Arc::new(log);
        let state = SnapshotHead { voters: self.founders.clone(), ..SnapshotHead::default() };
        let recovered = recovered.remove(&SHARD.0).unwrap_or_default();
        let replica = Replica::open(SHARD, ReplicaId(id), &log, recovered, state).expect("a consistent log");
        self.members.insert(id, TestReplica { folder, log, replica, writes: 0 });
    }

    /// Restarts a replica; unsynced data is lost.
    fn crash(&mut self, id: u64) {
        let TestReplica { folder, .. } = self.members.remove(&id).expect("a member");
        self.open(id, folder);
    }

    fn replica(&mut self, id: u64) -> &mut Replica {
        &mut self.members.get_mut(&id).expect("a member").replica
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random % 100 < percent
    }

    /// Does all work of one replica that needs no messages from others.
    fn run(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let mut messages = vec![];
        while member.replica.has_ready() {
            let (write, mut records) = (member.writes + 1, RecordBatch::default());
            if let Some(output) = member.replica.output(self.now, &mut messages, write, &mut records) {
                self.messages.extend(messages.drain(..).chain(output.after_write).map(Packet::Message));
                self.messages.extend(output.answer.map(|answer| Packet::Append(answer, None)));
                if output.writes {
                    member.log.write(&mut records).expect("the disk works");
                    member.writes = write;
                    member.replica.persisted(write);
                }
            }
            let committed = member.replica.take_committed(u64::MAX).expect("an intact log");
            for entry in &committed {
                if entry.kind != 0 {
                    member.replica.apply_configuration(entry).expect("a valid change");
                }
            }
            if let Some(last) = committed.last() {
                member.replica.applied_to(last.index);
            }
        }
    }

    fn deliver(&mut self) {
        self.members.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.run(id));
        while let Some(message) = self.messages.pop_front() {
            let (from, to, kind) = match &message {
                Packet::Message(Outgoing { head, .. }) => (head.from.0, head.to.0, head.kind),
                Packet::Append(append, Some(_)) => (append.from.0, append.to.0, APPEND),
                Packet::Append(append, None) => (append.from.0, append.to.0, APPEND_RESPONSE),
            };
            *self.sent.entry(kind).or_default() += 1;
            let lost = self.lost;
            if self.cut.contains(&from) || self.cut.contains(&to) || self.silent.contains(&from) || self.chance(lost) {
                continue;
            }
            let Some(member) = self.members.get_mut(&to) else { continue };
            let of_raft = match message {
                Packet::Message(Outgoing { head, data }) => Some((head, data)),
                Packet::Append(append, data) => member.replica.receive_append(&append, data, self.now),
            };
            if let Some((head, data)) = of_raft
                && member.replica.is_valid_message(&head)
            {
                member.replica.step(&head, data, self.now);
            }
            self.run(to);
        }
    }

    fn propose(&mut self, leader: u64) -> EntryId {
        let (now, mut direct, data) = (self.now, vec![], Bytes::from_static(b"x"));
        let mark = self.replica(leader).propose(data.clone(), now, &mut direct).expect("the replica leads");
        self.messages.extend(direct.into_iter().map(|append| Packet::Append(append, Some(data.clone()))));
        mark
    }

    fn tick(&mut self) {
        self.now += TICK.as_nanos() as u64;
        let mut direct = vec![];
        let running: BTreeSet<u64> = self.members.keys().copied().collect();
        for member in self.members.values_mut() {
            let is_lost = member.replica.awaited_peer().is_some_and(|peer| !running.contains(&peer.0));
            member.replica.tick(tick_at(self.now), is_lost, &mut direct);
        }
        self.messages.extend(direct.into_iter().map(|append| Packet::Append(append, None)));
        self.deliver();
    }

    fn until(&mut self, what: &str, mut so: impl FnMut(&mut Self) -> bool) {
        for _ in 0..1_000 {
            if so(self) {
                return;
            }
            self.tick();
        }
        let mut state = Vec::new();
        for (id, member) in &mut self.members {
            let (bounds, committed) = (member.replica.log_bounds(), member.replica.committed());
            state.push((*id, member.replica.leads(), member.replica.term(), bounds, committed, member.replica.group()));
        }
        panic!("not reached within 1000 ticks: {what}; {state:#?}");
    }

    /// Returns the leader among the connected replicas.
    fn leader(&mut self) -> Option<u64> {
        let cut = self.cut.clone();
        let mut leading = self.members.iter().filter(|(id, member)| !cut.contains(id) && member.replica.leads());
        leading.next().map(|(id, _)| *id)
    }

    fn lead_by(&mut self, id: u64) {
        self.until("a leader", |net| net.leader().is_some());
        let leader = self.leader().expect("a leader");
        if leader != id {
            self.replica(leader).transfer_to(ReplicaId(id));
            self.deliver();
        }
        self.until("the leadership is transferred", |net| net.leader() == Some(id));
    }

    fn change(&mut self, leader: u64, learn: &[u64], promote: &[u64], remove: &[u64]) {
        let learn: Vec<_> = learn.iter().map(|id| (ReplicaId(*id), NodeId(*id))).collect();
        let step = ChangeReplicas { from: vec![], learn, promote: ids(promote), remove: ids(remove) };
        self.until("the change is proposed", |net| match net.replica(leader).change(&step, &[]) {
            Ok(()) => true,
            Err(ChangeFailure::Failure(Failure::Busy { .. })) => false,
            Err(other) => panic!("{other:?}"),
        });
        self.run(leader);
    }

    fn has_voters(&mut self, leader: u64, voters: &[u64]) -> bool {
        let group = self.replica(leader).group();
        group.is_some_and(|group| group.voters == ids(voters) && group.outgoing.is_empty())
    }
}

/// Creates a group of three voters and two learners, led by replica 3.
fn three_voters_two_learners(seed: u64) -> Net {
    let mut net = Net::new(&[1, 2, 3], seed);
    net.lead_by(3);
    for id in [4, 5] {
        net.add(id);
        net.change(3, &[id], &[], &[]);
    }
    let last = |net: &mut Net, id: u64| net.replica(id).log_bounds().1;
    net.until("the learners have the log", |net| last(net, 4) == last(net, 3) && last(net, 5) == last(net, 3));
    net
}

#[test]
fn completed_change_survives_crash_of_all_and_loss_of_one() {
    for seed in 0..60 {
        let mut net = three_voters_two_learners(seed);
        let lost = 10 + seed % 5 * 10;
        net.lost = lost;
        net.until("the change is complete", |net| {
            // Sometimes no message is lost, so that the test ends.
            net.lost = if net.chance(20) { 0 } else { lost };
            let Some(leader) = net.leader() else { return false };
            let step = ChangeReplicas { from: vec![], learn: vec![], promote: ids(&[4, 5]), remove: ids(&[1, 2]) };
            if let Err(ChangeFailure::TransferFirst(target)) = net.replica(leader).change(&step, &[]) {
                net.replica(leader).transfer_to(target);
            }
            net.has_voters(leader, &[3, 4, 5])
        });
        // Now the removed replicas are deleted, all others lose their power, and one of them does not restart.
        net.messages.clear();
        net.lost = 0;
        let gone = 3 + seed % 3;
        for id in [1, 2, gone] {
            net.members.remove(&id);
        }
        let left: Vec<_> = (3..=5).filter(|id| *id != gone).collect();
        left.iter().for_each(|id| net.crash(*id));
        net.until(&format!("one of {left:?} leads, seed {seed}"), |net| net.leader().is_some());
        let leader = net.leader().expect("a leader");
        net.until("the leader knows the configuration", |net| net.has_voters(leader, &[3, 4, 5]));
    }
}

#[test]
fn acknowledgements_are_not_repeated_immediately() {
    let mut net = Net::new(&[1, 2, 3], 5);
    net.lead_by(1);
    net.until("the configuration is complete", |net| net.has_voters(1, &[1, 2, 3]));
    (0..20).for_each(|_| net.tick());
    net.sent.clear();
    for entry in 1..=10 {
        net.propose(1);
        net.deliver();
        assert_eq!(net.sent.get(&APPEND), Some(&(2 * entry)), "one message to each follower");
        assert_eq!(net.sent.get(&APPEND_RESPONSE), Some(&(2 * entry)), "and one response from each");
    }
    let last = net.replica(1).log_bounds().1;
    assert_eq!([1, 2, 3].map(|id| net.replica(id).committed()), [last, last - 1, last - 1]);
    net.sent.clear();
    net.tick();
    assert_eq!(
        [1, 2, 3].map(|id| net.replica(id).committed()),
        [last; 3],
        "the next tick carries the last commit index"
    );
    let sent = [APPEND, APPEND_RESPONSE].map(|kind| net.sent.get(&kind).copied());
    assert_eq!(sent, [None, Some(2)], "on the fast path, without a response");
    (0..40).for_each(|_| net.tick());
    net.replica(1).raft.raft.bcast_append();
    net.deliver();
    net.sent.clear();
    for (later, answers) in [(ACK_REPEAT_AFTER - 1, 0), (1, 2)] {
        net.now += later;
        net.replica(1).raft.raft.bcast_append();
        net.deliver();
        let answered = net.sent.get(&APPEND_RESPONSE).copied().unwrap_or(0);
        assert_eq!(answered, answers, "a lost acknowledgement is repeated later");
    }
}

#[test]
fn full_connection_repeats_only_the_dropped_entries() {
    let mut net = Net::new(&[1, 2], 1);
    net.lead_by(1);
    net.until("the configuration is complete", |net| net.has_voters(1, &[1, 2]));
    let entries = [(); 3].map(|()| net.propose(1));
    net.messages.truncate(2);
    net.replica(1).dropped(ReplicaId(2), Some(entries[2].index), DropReason::Backlog);
    let next = |net: &mut Net| net.replica(1).raft.raft.prs().get(2).expect("a follower").next_idx;
    assert_eq!(next(&mut net), entries[2].index, "the first two entries are still in flight");
    net.deliver();
    assert_eq!(net.replica(1).committed(), entries[2].index);
}

#[test]
fn crashed_leader_is_replaced_soon_after_its_lease() {
    for seed in 0..40 {
        let all: Vec<u64> = (1..=3 + seed % 2 * 2).collect();
        let mut net = Net::new(&all, seed);
        let old = 1 + seed % 3;
        net.lead_by(old);
        net.propose(old);
        net.deliver();
        net.members.remove(&old);
        for member in net.members.values_mut() {
            member.replica.raft.raft.set_randomized_election_timeout(2 * ELECTION_TICKS - 1); // random otherwise
        }
        let (ended, mut ticks) = (net.now, 0);
        while net.leader().is_none() {
            net.tick();
            ticks += 1;
            let promise_ticks = PROMISE.div_ceil(TICK.as_nanos() as u64) as usize;
            assert!(ticks <= promise_ticks + all.len(), "seed {seed}: no leader after {ticks} ticks");
        }
        assert!(net.now - ended > LEASE.as_nanos() as u64, "seed {seed}: elected while the lease was valid");
    }
}

#[test]
fn follower_does_not_campaign_during_its_promise() {
    let mut net = Net::new(&[1, 2, 3], 7);
    net.lead_by(1);
    net.propose(1);
    net.deliver();
    let heard = net.now;
    let follower = net.replica(2);
    follower.raft.raft.set_randomized_election_timeout(ELECTION_TICKS);
    // The ticks come in a burst, as after a pause of the thread, so the election timeout passes within the promise.
    let campaigns = |now: &u64| {
        follower.tick(tick_at(*now), false, &mut vec![]);
        follower.raft.raft.state != StateRole::Follower
    };
    const _: () = assert!(ELECTION_TICKS as u64 * 1_000_000 < PROMISE);
    let campaigned = (heard..LATER).step_by(1_000_000).find(campaigns).unwrap();
    assert!(campaigned >= heard + PROMISE, "after {} ns", campaigned - heard);
}

#[test]
fn restarted_voter_keeps_its_promise_to_a_leader() {
    const REQUEST_VOTE: u8 = 5;
    let mut net = Net::new(&[1, 2, 3], 7);
    net.lead_by(1);
    let term = net.replica(2).term();
    net.crash(2);
    let append = Append {
        shard: SHARD,
        to: ReplicaId(2),
        from: ReplicaId(3),
        term: term + 1,
        index: 1_000,
        commit: 0,
        stamp: 0,
    };
    let vote = RaftMessage { kind: REQUEST_VOTE, log_term: term, ..convert::to_raft_message(&append, None) };
    let started = net.now;
    for now in (started..started + PROMISE).step_by(TICK.as_nanos() as usize) {
        net.replica(2).step(&vote, vec![], now);
        assert_eq!(net.replica(2).term(), term, "a lease may rely on the replica");
        net.replica(2).tick(tick_at(now), false, &mut vec![]);
    }
    net.replica(2).step(&vote, vec![], started + PROMISE);
    assert_eq!(net.replica(2).term(), term + 1);
}

#[test]
fn commit_index_does_not_commit_entries_of_another_leader() {
    let mut net = Net::new(&[1, 2, 3], 6);
    net.lead_by(1);
    net.until("the configuration is complete", |net| net.has_voters(1, &[1, 2, 3]));
    net.cut.insert(1);
    for _ in 0..3 {
        net.propose(1); // reaches no follower
    }
    net.until("another replica leads", |net| net.leader().is_some());
    let leader = net.leader().expect("a leader");
    for _ in 0..3 {
        net.propose(leader);
    }
    net.deliver();
    let (to, from, term, index) =
        (ReplicaId(1), ReplicaId(leader), net.replica(leader).term(), net.replica(leader).log_bounds().1);
    let commit_message =
        Append { shard: SHARD, to, from, term, index, commit: net.replica(leader).committed(), stamp: 0 };
    let heartbeat = RaftMessage { kind: HEARTBEAT, commit: 0, ..convert::to_raft_message(&commit_message, None) };
    net.replica(1).step(&heartbeat, vec![], LATER);
    let (follows, before) = (net.replica(1).leader(), net.replica(1).committed());
    assert!(follows == Some(from) && before < commit_message.commit);
    assert!(net.replica(1).receive_append(&commit_message, None, LATER).is_none());
    assert_eq!(net.replica(1).committed(), before);
}

/// The commit index is not deferred, because a client waits for the change to complete.
#[test]
fn commit_of_a_change_is_sent_immediately() {
    let mut net = three_voters_two_learners(9);
    net.change(3, &[], &[4], &[1]);
    for _ in 0..10 {
        net.deliver(); // no tick is needed, because applying the change sends the next message
    }
    assert!(net.has_voters(3, &[2, 3, 4]));
}

#[test]
fn last_voter_can_lead_alone_after_restart() {
    let mut net = Net::new(&[1, 2], 1);
    net.lead_by(2);
    net.change(2, &[], &[], &[1]);
    net.until("one voter is left", |net| net.has_voters(2, &[2]));
    net.members.remove(&1);
    net.crash(2);
    net.until("the replica leads", |net| net.leader() == Some(2));
}

#[test]
fn leader_without_a_vote_steps_down() {
    let mut net = three_voters_two_learners(7);
    net.lead_by(1);
    net.until("the configuration is complete", |net| net.has_voters(1, &[1, 2, 3]));
    // Only replica 2 receives the change that removes it, and then replica 1 is disconnected.
    (net.cut, net.silent) = ([3, 4, 5].into(), [2].into());
    net.change(1, &[], &[4], &[2]);
    net.deliver();
    assert_eq!(net.replica(2).log_bounds().1, net.replica(1).log_bounds().1);
    net.silent.clear();
    net.cut = [1, 4, 5].into();
    net.until("replica 2 leads", |net| net.leader() == Some(2));
    net.cut = [1].into();
    net.until("another replica leads the new group", |net| {
        net.leader().is_some_and(|leader| leader != 2 && net.has_voters(leader, &[1, 3, 4]))
    });
    assert!(!net.replica(2).leads() && !net.replica(2).is_active_member());
    let leader = net.leader().expect("a leader");
    let mark = net.propose(leader);
    net.until("the entry is committed", |net| net.replica(leader).committed() >= mark.index);
}

#[test]
fn joint_configuration_ends_after_loss_of_its_leader() {
    for ticks in 0..6 {
        let mut net = three_voters_two_learners(11 + ticks);
        net.change(3, &[], &[4, 5], &[1, 2]);
        net.lost = 50;
        (0..ticks).for_each(|_| net.tick());
        net.lost = 0;
        net.cut = [3].into();
        net.until("another leader leaves the joint configuration", |net| {
            net.leader().is_some_and(|leader| {
                // If the change was lost with its leader, the configuration is unchanged.
                net.has_voters(leader, &[3, 4, 5]) || net.has_voters(leader, &[1, 2, 3])
            })
        });
    }
}

#[test]
fn removed_replica_does_not_disturb_the_leader() {
    let mut net = three_voters_two_learners(3);
    net.cut = [1].into();
    net.change(3, &[], &[4], &[1]);
    net.until("the change is complete", |net| net.has_voters(3, &[2, 3, 4]));
    let term = net.replica(3).term();
    (0..100).for_each(|_| net.tick()); // the removed replica campaigns repeatedly
    net.cut.clear();
    (0..100).for_each(|_| net.tick());
    assert_eq!((net.leader(), net.replica(3).term()), (Some(3), term));
    assert!(!net.replica(1).leads());
}

/// The flusher removes a segment and notifies the owner later; a follower may request its entries in between.
#[test]
fn follower_behind_a_compacted_log_requests_a_snapshot() {
    let mut net = Net::new(&[1, 2, 3], 4);
    net.lead_by(1);
    net.cut.insert(3);
    for _ in 0..3 {
        net.propose(1);
        net.deliver();
    }
    net.tick();
    let log = net.members[&1].log.clone();
    for index in 1..=3 {
        let other = LogEntry { index, term: 1, kind: 0, data: vec![0; 50 << 10].into() };
        log.append(&[ShardWrite { shard: 2, entries: [other].into(), ..ShardWrite::default() }])
            .expect("the disk works");
    }
    let last = net.replica(1).log_bounds().1;
    let released = log.compact(&BTreeMap::from([(SHARD.0, last), (2, 3)]), 0).expect("the disk works");
    assert_eq!(released.get(&SHARD.0), Some(&last));
    assert!(matches!(log.read(SHARD, last, last + 1, 1), Err(LogError::Compacted)));
    net.cut.clear();
    net.until("a newer snapshot is requested", |net| net.replica(1).wants_flush());
}

/// raft-rs continues counting from a snapshot's index, and a panic in it stops the node.
#[test]
fn snapshot_with_an_impossible_index_is_rejected() {
    let mut net = Net::new(&[1, 2, 3], 1);
    let (to, from) = (ReplicaId(1), ReplicaId(2));
    let any = Append { shard: SHARD, to, from, term: 1, index: 0, commit: 0, stamp: 0 };
    let announces = |index, term| RaftMessage {
        kind: SNAPSHOT,
        snapshot: Some(Box::new(SnapshotHead { index, term, voters: ids(&[1, 2, 3]), ..SnapshotHead::default() })),
        ..convert::to_raft_message(&any, None)
    };
    let replica = net.replica(1);
    assert!(replica.is_valid_message(&announces(9, 1)));
    assert!(!replica.is_valid_message(&announces(u64::MAX, 1)));
    assert!(!replica.is_valid_message(&announces(9, u64::MAX)));
    replica.step(&announces(COUNTER_MAX, COUNTER_MAX), vec![], LATER);
    assert!(
        replica.output(1, &mut vec![], 1, &mut RecordBatch::default()).is_some_and(|output| output.snapshot.is_some()),
        "the highest valid index is accepted"
    );
}

/// An empty replica has leader 0 and term 0, and raft-rs returns term 0 for indexes beyond the log.
#[test]
fn empty_replica_rejects_messages_without_sender_or_term() {
    let mut net = Net::new(&[1, 2, 3], 1);
    let replica = net.replica(1);
    for (from, term) in [(0, 0), (0, 1), (2, 0)] {
        let invalid =
            Append { shard: SHARD, to: ReplicaId(1), from: ReplicaId(from), term, index: 1, commit: 1, stamp: 0 };
        for data in [None, Some(Bytes::new())] {
            assert!(
                !replica.is_valid_message(&convert::to_raft_message(&invalid, data.as_ref().map(Bytes::len))),
                "{from} {term}"
            );
            assert!(replica.receive_append(&invalid, data, LATER).is_none(), "{from} {term}: not passed to raft-rs");
        }
        assert_eq!((replica.committed(), replica.raft.raft.raft_log.last_index()), (0, 0), "{from} {term}");
    }
}

/// Creates a group of three replicas that use the fast path, led by replica 1.
fn steady_group(seed: u64) -> Net {
    let mut net = Net::new(&[1, 2, 3], seed);
    net.lead_by(1);
    net.until("the configuration is complete", |net| net.has_voters(1, &[1, 2, 3]));
    (0..20).for_each(|_| net.tick());
    net
}

#[test]
fn entries_lost_on_the_fast_path_are_sent_again() {
    let mut net = steady_group(3);
    for _ in 0..5 {
        net.propose(1);
        assert_eq!(net.messages.len(), 2);
        assert!(net.messages.iter().all(|packet| matches!(packet, Packet::Append(..))));
        net.deliver();
    }
    net.propose(1);
    net.messages.clear();
    let mark = net.propose(1);
    net.deliver(); // the followers reject it, because they lack the previous entry
    net.until("both entries committed", |net| [1, 2, 3].iter().all(|id| net.replica(*id).committed() == mark.index));
}

#[test]
fn replicas_with_and_without_fast_path_agree() {
    for raft_only in [&[1][..], &[2], &[1, 2, 3]] {
        let mut net = steady_group(6);
        raft_only.iter().for_each(|id| net.replica(*id).set_raft_only(true));
        for _ in 0..5 {
            net.propose(1);
            net.deliver();
        }
        let mark = net.propose(1);
        assert_eq!(net.messages.is_empty(), raft_only.contains(&1), "{raft_only:?}: the fast path sends immediately");
        net.until("all have committed", |net| [1, 2, 3].iter().all(|id| net.replica(*id).committed() == mark.index));
    }
}

/// The next leader may not have the entry, so it must not receive an acknowledgement of it.
#[test]
fn entry_of_a_previous_leader_is_not_acknowledged() {
    let mut net = steady_group(4);
    net.propose(1);
    let Some(Packet::Append(append, Some(data))) = net.messages.pop_back() else { panic!("an entry") };
    let follower = append.to.0;
    net.messages.clear();
    let term = append.term + 1;
    let (to, from) = (append.to, ReplicaId(5 - follower));
    let heartbeat = RaftMessage { kind: HEARTBEAT, to, from, term, ..convert::to_raft_message(&append, None) };
    let heartbeat = RaftMessage { index: 0, commit: 0, ..heartbeat };
    assert!(net.replica(follower).receive_append(&append, Some(data), LATER).is_none(), "the entry is appended");
    net.replica(follower).step(&heartbeat, vec![], LATER);
    assert_eq!(net.replica(follower).leader(), Some(from));
    net.run(follower);
    assert!(net.messages.iter().all(|packet| matches!(packet, Packet::Message(_))), "the entry is not acknowledged");
}

/// The follower's acknowledgements may have been lost, so the leader starts with the first entry.
#[test]
fn follower_with_a_compacted_log_accepts_old_entries() {
    let mut net = steady_group(5);
    let mark = net.propose(1);
    net.until("the entry is committed on all replicas", |net| {
        [1, 2, 3].iter().all(|id| net.replica(*id).committed() == mark.index)
    });
    net.replica(2).log_compacted(mark.index);
    let append =
        Append { shard: SHARD, to: ReplicaId(2), from: ReplicaId(1), term: mark.term, index: 1, commit: 0, stamp: 0 };
    let again = RaftMessage { log_term: 0, ..convert::to_raft_message(&append, Some(0)) };
    assert!(net.replica(2).is_valid_message(&again));
}

/// Returns a message of leader 2: the announcement of a snapshot, or a message of another kind in the same term.
fn message_of_leader(kind: u8, snapshot: Option<u64>) -> RaftMessage {
    let any = Append { shard: SHARD, to: ReplicaId(1), from: ReplicaId(2), term: 1, index: 0, commit: 0, stamp: 0 };
    let head = |index| SnapshotHead { index, term: 1, voters: ids(&[1, 2, 3]), ..SnapshotHead::default() };
    RaftMessage { kind, snapshot: snapshot.map(|index| Box::new(head(index))), ..convert::to_raft_message(&any, None) }
}

#[test]
fn replica_does_not_campaign_while_installing_a_snapshot() {
    const TIMEOUT_NOW: u8 = MessageType::MsgTimeoutNow as u8;
    let mut net = Net::new(&[1, 2, 3], 1);
    let TestReplica { log, replica, .. } = net.members.get_mut(&1).expect("a member");
    replica.step(&message_of_leader(SNAPSHOT, Some(9)), vec![], 1);
    let mut records = RecordBatch::default();
    let output = replica.output(1, &mut vec![], 1, &mut records).expect("a snapshot to install");
    let snapshot = output.snapshot.expect("a snapshot to install");
    // The leader is unreachable. No event may start an election until the snapshot is installed and durable in the log.
    let try_all = |replica: &mut Replica| {
        for _ in 0..3 * ELECTION_TICKS {
            replica.tick(tick_at(LATER), false, &mut vec![]);
        }
        replica.campaign(LATER);
        replica.step(&message_of_leader(TIMEOUT_NOW, None), vec![], LATER);
        assert_eq!((replica.term(), replica.raft.raft.state), (1, StateRole::Follower));
    };
    try_all(replica);
    replica.written(1, &snapshot.write);
    try_all(replica);
    log.append(&[snapshot.write]).expect("the disk works");
    replica.persisted(1);
    try_all(replica);
    replica.applied_to(9);
    for number in 0..3 {
        replica.tick(tick_at(LATER + number * TICK.as_nanos() as u64), false, &mut vec![]);
    }
    assert_eq!(replica.raft.raft.state, StateRole::PreCandidate, "it is next to campaign");
}

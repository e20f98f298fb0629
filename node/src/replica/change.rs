//! Changes of a group's configuration: planning a change, checking when it may be proposed, and detecting when it is durable. Pure.
//!
//! In raft-rs a configuration takes effect when it is applied. So a replica whose commit index has not reached a change in its log still
//! counts the votes of the removed replicas. But removed replicas are deleted as soon as the leader reports the change as complete.
//! Therefore a change counts as complete only when a majority of the new voters has a *durable* commit index at or after the change. Then
//! every majority of the new voters contains a replica that can be elected without the removed replicas, and its vote requests carry the
//! commit index to the other voters. For this reason a commit index that reaches a change is synced before it is acknowledged, unlike any
//! other commit index.

use super::{Replica, ReplicaError, convert};
use crate::log::LogEntry;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};
use shkv_proto::message::{ChangeReplicas, Failure, GroupStatus, RefusalCode, SnapshotHead};
use shkv_proto::{NodeId, ReplicaId, codec};
use std::collections::{BTreeSet, VecDeque};

/// Retry delay in milliseconds for a change that cannot be proposed yet.
const RETRY_MS: u32 = 100;

/// A configuration that was just applied.
#[derive(Debug)]
pub struct Configured {
    /// Index and term of the change, and the new configuration.
    pub state: SnapshotHead,
    /// Added replicas and their nodes.
    pub added: Vec<(ReplicaId, NodeId)>,
}

/// Tracks whether the commit index of configuration changes is durable.
///
/// # Invariants
/// * `durable` ≤ `commit`.
/// * `changes` has only entries after `commit`.
/// * `pending_writes` is sorted by the number of the write and by commit index.
#[derive(Debug)]
pub(super) struct ChangeTracker {
    /// The commit index that is durable, or will be with the pending log writes.
    commit: u64,
    /// The commit index that is durable.
    durable: u64,
    /// Pending log writes, and the commit index that becomes durable with each.
    pending_writes: VecDeque<(u64, u64)>,
    /// Indexes of configuration changes that are not known to be committed.
    changes: BTreeSet<u64>,
    /// Entries up to this index were in the log when the replica was opened. Their types were not read, so each may be a change.
    unscanned: u64,
    /// Index of the last change that was applied since the replica was opened.
    applied: u64,
    /// The last term in which this replica led, and its last log index at the first check for a durable change in that term.
    term_start: (u64, u64),
    /// The term of the last successful check, and the index of the change whose commit was then durable on a majority of the voters.
    confirmed_change: Option<(u64, u64)>,
}

impl ChangeTracker {
    pub(super) fn new(commit: u64, last: u64) -> Self {
        let (pending_writes, changes) = (VecDeque::new(), BTreeSet::new());
        Self {
            commit,
            durable: commit,
            pending_writes,
            changes,
            unscanned: last,
            applied: 0,
            term_start: (0, 0),
            confirmed_change: None,
        }
    }
    #[cfg(debug_assertions)]
    fn check_invariants(&self) {
        debug_assert!(self.durable <= self.commit, "a durable commit index was written before");
        debug_assert!(
            self.changes.first().is_none_or(|first| *first > self.commit),
            "changes up to the commit index are committed"
        );
        let last_two = self.pending_writes.iter().rev().nth(1).zip(self.pending_writes.back());
        debug_assert!(
            last_two.is_none_or(|(left, right)| left.0 <= right.0 && left.1 < right.1),
            "writes are in order"
        );
    }

    /// Returns whether no change is pending, so that no commit index has to be synced.
    pub(super) fn is_idle(&self) -> bool {
        self.changes.is_empty() && self.commit >= self.unscanned
    }

    /// Returns whether `commit` must be written and synced, because it is the first commit index that reaches a possible change.
    pub(super) fn needs_sync(&self, commit: u64) -> bool {
        commit > self.commit
            && (self.commit < self.unscanned || self.changes.first().is_some_and(|first| *first <= commit))
    }

    /// Records entries that are about to be written to the log.
    pub(super) fn appended(&mut self, entries: &[LogEntry]) {
        if let Some(first) = entries.first() {
            self.changes.split_off(&first.index); // overwritten
        }
        self.changes.extend(entries.iter().filter(|entry| entry.kind != 0).map(|entry| entry.index));
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    /// Records that the log write number `write` contains a commit index.
    pub(super) fn written(&mut self, write: u64, commit: u64) {
        if commit > self.commit {
            self.commit = commit;
            self.changes = self.changes.split_off(&(commit + 1));
            self.pending_writes.push_back((write, commit));
        }
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    /// Returns the index of the last entry that is, or may be, a change.
    pub(super) fn last_change(&self) -> u64 {
        self.applied.max(self.unscanned).max(self.changes.last().copied().unwrap_or(0))
    }

    /// Records that all log writes up to number `write` are durable.
    pub(super) fn persisted(&mut self, write: u64) {
        while self.pending_writes.front().is_some_and(|(pending_writes, _)| *pending_writes <= write) {
            if let Some((_, commit)) = self.pending_writes.pop_front() {
                self.durable = commit;
            }
        }
        #[cfg(debug_assertions)]
        self.check_invariants();
    }
}

impl Replica {
    /// Applies a configuration change. A leader that is no longer a voter steps down.
    ///
    /// # Errors
    /// [`ReplicaError`] for an entry that no leader can have proposed.
    pub fn apply_configuration(&mut self, entry: &LogEntry) -> Result<Configured, ReplicaError> {
        let fail = |text: String| ReplicaError { shard: self.shard, text };
        if entry.kind != 2 {
            return Err(fail(format!("entry {} has the invalid kind {}", entry.index, entry.kind)));
        }
        let mut change = ConfChangeV2::default();
        // The data comes from the local log, which has checksums, or from a member of the cluster, never directly from a client.
        change.merge_from_bytes(&entry.data).map_err(|error| fail(error.to_string()))?;
        let added = match &change.context {
            context if context.is_empty() => vec![],
            context => codec::decode(context).map_err(|error| fail(error.to_string()))?,
        };
        let conf = self.raft.apply_conf_change(&change).map_err(|error| fail(error.to_string()))?;
        self.conf_changes.applied = entry.index;
        if self.leads() && !self.raft.raft.promotable() {
            self.step_down();
        }
        Ok(Configured { state: convert::snapshot_head(entry.index, entry.term, &conf), added })
    }

    /// Makes a removed leader a follower. raft-rs would keep it as the leader and panic later.
    fn step_down(&mut self) {
        if let Some(target) = self.transfer_target() {
            self.raft.raft.send_timeout_now(target.0);
        }
        let term = self.term();
        self.raft.raft.become_follower(term, raft::INVALID_ID);
    }

    /// Returns the best voter for a leadership transfer: one that responds and has the longest log.
    #[must_use]
    pub fn transfer_target(&self) -> Option<ReplicaId> {
        self.transfer_target_except(&[])
    }

    /// Like [`Replica::transfer_target`], but never returns one of `excluded`.
    #[must_use]
    pub fn transfer_target_except(&self, excluded: &[ReplicaId]) -> Option<ReplicaId> {
        let prs = self.raft.raft.prs();
        let voters = prs.conf().to_conf_state().voters;
        let ids = voters.into_iter().map(ReplicaId).filter(|id| *id != self.id && !excluded.contains(id));
        let suitability = |id: &ReplicaId| prs.get(id.0).map_or((false, 0), |pr| (pr.recent_active, pr.matched));
        ids.max_by_key(suitability)
    }

    /// Checks that the leadership can be transferred to a replica.
    ///
    /// # Errors
    /// A refusal if the replica does not exist or is not a voter.
    pub fn check_transfer_target(&self, to: ReplicaId) -> Result<(), Failure> {
        let conf = self.raft.raft.prs().conf().to_conf_state();
        if conf.voters.contains(&to.0) {
            return Ok(());
        }
        let problem = if conf.learners.contains(&to.0) { "is a learner and does not vote" } else { "has no vote" };
        Err(Failure::refusal(RefusalCode::Conflict, format!("replica {to} of shard {} {problem}", self.shard)))
    }

    /// Proposes a change of the group's replicas. `replica_nodes` are the nodes of the existing replicas.
    ///
    /// # Errors
    /// [`Failure::Busy`] while another change is in progress; refusals for invalid changes. The group is unchanged then. A leader
    /// that would be removed returns [`ChangeFailure::TransferFirst`].
    pub fn change(
        &mut self,
        step: &ChangeReplicas,
        replica_nodes: &[(ReplicaId, NodeId)],
    ) -> Result<(), ChangeFailure> {
        let busy = |text: &str| Failure::Busy { retry_after_ms: RETRY_MS, text: text.into() };
        if self.is_transferring_leadership() {
            return Err(busy("the shard's leadership is being transferred").into());
        }
        if !self.raft.raft.apply_to_current_term()
            || self.raft.raft.has_pending_conf()
            || !self.is_last_change_durable()
        {
            return Err(busy("another change of the shard's replicas is in progress").into());
        }
        let conf = self.raft.raft.prs().conf().to_conf_state();
        if !conf.voters_outgoing.is_empty() {
            return Err(busy("another change of the shard's replicas is in progress").into());
        }
        let head = convert::snapshot_head(0, 0, &conf);
        let ChangePlan { changes, added } = plan(step, &head, replica_nodes)?;
        if changes.is_empty() {
            return Ok(());
        }
        if step.remove.contains(&self.id) && head.voters.contains(&self.id) {
            return Err(match self.transfer_target_except(&step.remove) {
                Some(target) => ChangeFailure::TransferFirst(target),
                None => Failure::refusal(
                    RefusalCode::WouldLose,
                    format!("replica {} leads, and no other voter would remain; promote a replica first", self.id),
                )
                .into(),
            });
        }
        let mut change = ConfChangeV2::default();
        change.set_changes(changes.into());
        if !added.is_empty() {
            change.context = codec::encode(&added)
                .map_err(|error| Failure::refusal(RefusalCode::Malformed, error.to_string()))?
                .into();
        }
        // Several changes at once use a joint configuration, which raft-rs leaves automatically.
        self.raft.propose_conf_change(vec![], change).map_err(|_| busy("the shard's replicas do not keep up").into())
    }

    /// Returns the index after which a follower lacks entries; `u64::MAX` if this replica does not lead.
    #[must_use]
    pub fn needed_by_followers(&self) -> u64 {
        let matched = self.raft.raft.prs().iter().map(|(_, progress)| progress.matched);
        matched.min().filter(|_| self.leads()).unwrap_or(u64::MAX)
    }

    /// Returns the last entry that this leader knows a follower to have.
    #[must_use]
    pub fn matched_by(&self, follower: ReplicaId) -> u64 {
        self.raft.raft.prs().get(follower.0).map_or(0, |progress| progress.matched)
    }

    /// Returns the group's configuration; `None` if this replica does not lead, or if the last change is not complete.
    #[must_use]
    pub fn group(&mut self) -> Option<GroupStatus> {
        if !self.leads() || !self.raft.raft.apply_to_current_term() {
            return None;
        }
        let prs = self.raft.raft.prs();
        let conf = convert::snapshot_head(0, 0, &prs.conf().to_conf_state());
        let mut matched: Vec<_> = prs.iter().map(|(id, pr)| (ReplicaId(*id), pr.matched)).collect();
        matched.sort_unstable();
        if conf.voters_outgoing.is_empty() && !self.is_last_change_durable() {
            return None;
        }
        let sorted = |mut ids: Vec<ReplicaId>| {
            ids.sort_unstable();
            ids
        };
        Some(GroupStatus {
            voters: sorted(conf.voters),
            outgoing: sorted(conf.voters_outgoing),
            learners: sorted(conf.learners),
            matched,
        })
    }

    /// Returns whether a majority of the voters has a durable commit index at or after the last change. Requires that this replica leads.
    pub(super) fn is_last_change_durable(&mut self) -> bool {
        let term = self.term();
        let change = (term, self.conf_changes.applied);
        if self.conf_changes.confirmed_change == Some(change) {
            return true; // a durable commit index never decreases
        }
        if self.conf_changes.term_start.0 != term {
            // All changes of earlier terms are at or before the current last index, so followers must report a commit index of at least
            // that index in this term.
            self.conf_changes.term_start = (term, self.raft.raft.raft_log.last_index());
        }
        let index_min = self.conf_changes.term_start.1.max(self.conf_changes.applied);
        let prs = self.raft.raft.prs();
        let has_committed = |id: u64| match id {
            id if id == self.id.0 => self.conf_changes.durable >= self.conf_changes.applied,
            id => prs.get(id).is_some_and(|pr| pr.committed_index >= index_min),
        };
        let conf = prs.conf().to_conf_state();
        let majority = |voters: &[u64]| voters.iter().filter(|id| has_committed(**id)).count() > voters.len() / 2;
        let confirmed_change =
            majority(&conf.voters) && (conf.voters_outgoing.is_empty() || majority(&conf.voters_outgoing));
        self.conf_changes.confirmed_change = confirmed_change.then_some(change);
        confirmed_change
    }
}

/// Reasons why a change was not proposed.
#[derive(Debug)]
pub enum ChangeFailure {
    /// The failure to return to the caller.
    Failure(Failure),
    /// The change removes the leader: first its leadership must be transferred to this replica.
    TransferFirst(ReplicaId),
}

impl From<Failure> for ChangeFailure {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

#[derive(Debug)]
struct ChangePlan {
    changes: Vec<ConfChangeSingle>,
    added: Vec<(ReplicaId, NodeId)>,
}

/// Returns the parts of a requested change that are not in effect yet.
fn plan(
    step: &ChangeReplicas,
    conf: &SnapshotHead,
    replica_nodes: &[(ReplicaId, NodeId)],
) -> Result<ChangePlan, Failure> {
    let conflict = |text: String| Err(Failure::refusal(RefusalCode::Conflict, text));
    let named = || step.learn.iter().map(|(id, _)| id).chain(&step.promote).chain(&step.remove);
    let mut seen = BTreeSet::new();
    if let Some(duplicate) = named().find(|id| id.0 == 0 || !seen.insert(**id)) {
        return conflict(format!("replica id {duplicate} is invalid or occurs twice"));
    }
    let single = |id: ReplicaId, kind| {
        let mut single = ConfChangeSingle { node_id: id.0, ..ConfChangeSingle::default() };
        single.set_change_type(kind);
        single
    };
    let (mut changes, mut added) = (vec![], vec![]);
    for (id, node) in &step.learn {
        let replica_node = replica_nodes.iter().find(|(other, _)| other == id);
        let colocated = replica_nodes.iter().find(|(other, on)| on == node && other != id);
        if convert::is_member(conf, *id) {
            if replica_node.is_some_and(|(_, other)| other != node) {
                return conflict(format!("replica {id} is not on node {node}"));
            }
        } else if let Some((other, _)) = colocated
            && convert::is_member(conf, *other)
            && !step.remove.contains(other)
        {
            return conflict(format!("node {node} already has replica {other}"));
        } else {
            changes.push(single(*id, ConfChangeType::AddLearnerNode));
            added.push((*id, *node));
        }
    }
    for id in &step.promote {
        if conf.learners.contains(id) {
            changes.push(single(*id, ConfChangeType::AddNode));
        } else if !conf.voters.contains(id) {
            return conflict(format!("replica {id} is not a learner; add it as one before it is promoted"));
        }
    }
    let removed: Vec<_> = step.remove.iter().filter(|id| convert::is_member(conf, **id)).collect();
    changes.extend(removed.iter().map(|id| single(**id, ConfChangeType::RemoveNode)));
    let keeps_voter = conf.voters.iter().any(|id| !removed.contains(&id));
    if !keeps_voter && !step.promote.iter().any(|id| conf.learners.contains(id)) {
        return Err(Failure::refusal(RefusalCode::WouldLose, "the shard would have no voter left"));
    }
    let voters: BTreeSet<_> = conf.voters.iter().copied().collect();
    if !changes.is_empty() && !step.from.is_empty() && voters != step.from.iter().copied().collect() {
        return conflict(format!("the voters are {voters:?}; the change expects {:?}", step.from));
    }
    Ok(ChangePlan { changes, added })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn conf(voters: &[u64], learners: &[u64]) -> SnapshotHead {
        let ids = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect();
        SnapshotHead { index: 1, term: 1, voters: ids(voters), learners: ids(learners), ..SnapshotHead::default() }
    }

    fn step(learn: &[(u64, u64)], promote: &[u64], remove: &[u64]) -> ChangeReplicas {
        let ids = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect();
        let learn = learn.iter().map(|(id, node)| (ReplicaId(*id), NodeId(*node))).collect();
        ChangeReplicas { from: vec![], learn, promote: ids(promote), remove: ids(remove) }
    }

    #[test]
    fn plan_skips_changes_that_are_in_effect() {
        let replica_nodes: Vec<_> = (1..=4).map(|n| (ReplicaId(n), NodeId(n * 10))).collect();
        let now = conf(&[1, 2, 3], &[4]);
        let count = |step: &ChangeReplicas| plan(step, &now, &replica_nodes).map(|planned| planned.changes.len());
        assert_eq!(count(&step(&[(4, 40)], &[3], &[9])), Ok(0));
        assert_eq!(count(&step(&[], &[4], &[1])), Ok(2));
        assert_eq!(count(&step(&[(5, 50)], &[], &[])), Ok(1));
        assert_eq!(count(&step(&[(5, 10)], &[], &[1])), Ok(2), "the other replica on its node is removed");
    }

    #[test]
    fn invalid_changes_are_refused() {
        let replica_nodes: Vec<_> = (1..=4).map(|n| (ReplicaId(n), NodeId(n * 10))).collect();
        let now = conf(&[1, 2, 3], &[4]);
        let code = |step: &ChangeReplicas| match plan(step, &now, &replica_nodes) {
            Err(Failure::Refusal { code, .. }) => Some(code),
            _ => None,
        };
        assert_eq!(code(&step(&[], &[9], &[])), Some(RefusalCode::Conflict), "not a learner");
        assert_eq!(code(&step(&[(4, 50)], &[], &[])), Some(RefusalCode::Conflict), "on another node");
        assert_eq!(code(&step(&[(5, 10)], &[], &[])), Some(RefusalCode::Conflict), "its node has another replica");
        assert_eq!(code(&step(&[], &[4], &[4])), Some(RefusalCode::Conflict), "promoted and removed");
        assert_eq!(code(&step(&[(0, 50)], &[], &[])), Some(RefusalCode::Conflict), "0 is not a valid id");
        let from = |voters: &[u64]| voters.iter().copied().map(ReplicaId).collect();
        let swap = ChangeReplicas { from: from(&[3, 2, 1]), ..step(&[], &[4], &[1]) };
        assert_eq!(code(&swap), None);
        let late = ChangeReplicas { from: from(&[1, 2, 4]), ..swap };
        assert_eq!(code(&late), Some(RefusalCode::Conflict), "the voters have changed");
        let done = ChangeReplicas { from: from(&[1, 2, 4]), ..step(&[], &[3], &[9]) };
        assert_eq!(code(&done), None, "already in effect");
        assert_eq!(code(&step(&[], &[], &[1, 2, 3])), Some(RefusalCode::WouldLose));
        assert_eq!(code(&step(&[], &[4], &[1, 2, 3])), None);
    }

    #[test]
    fn only_commits_that_reach_a_change_are_synced() {
        let entry = |index, kind| LogEntry { index, term: 1, kind, data: Bytes::new() };
        let mut tracker = ChangeTracker::new(0, 0);
        assert!(tracker.is_idle());
        tracker.appended(&[entry(1, 0), entry(2, 2)]);
        assert!(!tracker.is_idle() && !tracker.needs_sync(1), "no change is committed");
        assert!(tracker.needs_sync(2));
        tracker.written(3, 2);
        assert!(tracker.is_idle() && !tracker.needs_sync(9), "no change is pending");
        tracker.persisted(2);
        assert_eq!(tracker.durable, 0);
        tracker.persisted(3);
        assert_eq!(tracker.durable, 2);
        tracker.appended(&[entry(10, 2)]);
        tracker.appended(&[entry(10, 0)]);
        assert!(!tracker.needs_sync(10), "the change was overwritten");
        let mut restarted = ChangeTracker::new(3, 6);
        assert!(!restarted.is_idle() && restarted.needs_sync(5), "each entry may be a change");
        restarted.written(1, 5);
        assert!(restarted.needs_sync(7));
        restarted.written(2, 7);
        assert!(restarted.is_idle() && !restarted.needs_sync(8));
    }
}

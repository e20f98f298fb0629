//! Selects the primary: the balancer that Sentinel names to all Redis clients. Pure: the time is an argument.
//!
//! Every balancer serves every client correctly, so two primaries cost only speed, and no consensus is needed. A
//! balancer claims the role in its announcements, and the highest claim of a ready balancer wins.

use crate::health::Health;
use shkv_net::distance::PeerTime;
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::message::{Announcement, ListenerKind, NodeHealth};
use shkv_proto::reserved::is_used_by_redis;
use shkv_proto::{Map, NodeId, ShardId};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Time that each candidate has to claim a vacant role, before the next one does.
const CLAIM_TIME: PeerTime = PeerTime::new(Duration::from_secs(1), 7);
/// Time for which a balancer's node must lead database 0 before the balancer replaces a ready primary.
const LEADS_TIME_MIN: Duration = Duration::from_secs(10);
/// Minimum time between two such handovers. Clients reconnect at each, and may repeat their commands in flight.
const HANDOVER_SPACING: Duration = Duration::from_secs(60);

/// Where database 0 is led.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Leadership {
    /// This node leads most of its shards.
    At(NodeId),
    /// No node does. If the controller gathers the leaders, it prefers this one.
    Spread(Option<NodeId>),
    /// That is open until an election ends.
    Electing,
}

impl Leadership {
    /// Returns where database 0 is led. The other shards of Redis clients are gathered with it, and break a tie.
    pub(super) fn of(map: &Map, leader: impl Fn(ShardId) -> Option<NodeId>) -> Self {
        let mut shards = Vec::new();
        for keyspace in map.keyspaces.iter().filter(|keyspace| is_used_by_redis(&keyspace.name)) {
            let is_own = keyspace.name == DEFAULT_KEYSPACE;
            shards.extend(map.shards_of(keyspace.id).map(|shard| (leader(shard.id), is_own)));
        }
        Self::of_shards(&shards)
    }

    /// Takes the leader of each shard, and whether the shard belongs to database 0.
    fn of_shards(shards: &[(Option<NodeId>, bool)]) -> Self {
        let own_shards = shards.iter().filter(|(_, is_own)| *is_own).count();
        let mut counts: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
        for (leader, is_own) in shards {
            let Some(leader) = leader else { continue };
            let (own, all) = counts.entry(*leader).or_default();
            *own += usize::from(*is_own);
            *all += 1;
        }
        // The order of `control::plan::gathering`.
        match counts.into_iter().max_by_key(|(node, count)| (*count, Reverse(*node))) {
            Some((node, (own, _))) if own > own_shards / 2 => Self::At(node),
            _ if shards.iter().any(|(leader, _)| leader.is_none()) => Self::Electing,
            first => Self::Spread(first.map(|(node, _)| node)),
        }
    }
}

/// Returns whether a node can go on leading. A killed one counts as live for two more seconds, but has no connections.
pub(super) fn is_up(health: &Health, node: NodeId, now: Instant) -> bool {
    health.state_of(node, now) == NodeHealth::Up
}

/// The selection, as one balancer sees it.
#[derive(Debug, Default)]
pub(super) struct Selection {
    /// The longest round trip between members.
    pub(super) round_trip: Duration,
    /// The node that is about to lead database 0, whichever one wins its election.
    pub(super) home: Option<NodeId>,
    /// The term that this balancer claims; 0 if none.
    term: u64,
    /// The highest term that it has seen.
    term_max: u64,
    /// The process of the last primary.
    primary: Option<u64>,
    /// The node in that process.
    primary_node: Option<NodeId>,
    vacant_since: Option<Instant>,
    leads_since: Option<Instant>,
    handed_over_at: Option<Instant>,
}

impl Selection {
    /// Returns the term that this balancer claims; 0 if none.
    pub(super) fn term(&self) -> u64 {
        self.term
    }

    /// Ends the claim of this balancer, which is no longer ready.
    pub(super) fn resign(&mut self) {
        self.term = 0;
        self.vacant_since = None;
        self.leads_since = None;
    }

    /// Returns the primary among this balancer and the other ready ones, and updates the claim of this balancer.
    pub(super) fn update<'a>(
        &mut self,
        own: &'a Announcement,
        others: &'a [Announcement],
        leadership: Leadership,
        now: Instant,
    ) -> Option<&'a Announcement> {
        let is_candidate = |balancer: &&Announcement| balancer.is_ready && balancer.addr(ListenerKind::Redis).is_some();
        let candidates: Vec<&Announcement> = others.iter().chain([own]).filter(is_candidate).collect();
        let claimants = candidates.iter().copied().filter(|balancer| balancer.term > 0);
        let mut primary = claimants.max_by_key(|balancer| (balancer.term, balancer.process));
        let former_term_max = self.term_max;
        self.term_max = self.term_max.max(primary.map_or(0, |primary| primary.term));

        let leads = |balancer: &Announcement| balancer.node.is_some_and(|node| leadership == Leadership::At(node));
        self.leads_since = leads(own).then(|| self.leads_since.unwrap_or(now));
        self.vacant_since = primary.is_none().then(|| self.vacant_since.unwrap_or(now));
        let has_lasted = |since: Option<Instant>, time: Duration| since.is_some_and(|since| now - since >= time);
        let claims = match primary {
            Some(primary) if primary.process == own.process => false,
            Some(primary) => {
                let is_spaced = self.handed_over_at.is_none_or(|at| now - at >= HANDOVER_SPACING);
                let is_settled = self.primary == Some(primary.process);
                has_lasted(self.leads_since, LEADS_TIME_MIN) && is_spaced && is_settled
            }
            None => {
                // The leader of database 0 comes first. During its election, its turn is kept free.
                // Clients stay with the member that they find now, so a far winner of that election must not precede.
                let is_home = |balancer: &Announcement| self.home.is_some() && balancer.node == self.home;
                let (next_leader, is_electing) = match leadership {
                    // The announcement of a lost member can end before its node is missed.
                    Leadership::At(node) => (Some(node), Some(node) == self.primary_node),
                    Leadership::Spread(node) => (node, false),
                    Leadership::Electing => (None, true),
                };
                let will_lead = |balancer: &Announcement| next_leader.is_some() && balancer.node == next_leader;
                let order = |balancer: &Announcement| (!is_home(balancer), !will_lead(balancer), balancer.process);
                let earlier = candidates.iter().filter(|other| order(other) < order(own)).count();
                let may_lead = candidates.iter().any(|balancer| balancer.node.is_some());
                let turn = earlier as u32 + u32::from(is_electing && may_lead && !is_home(own) && !will_lead(own));
                has_lasted(self.vacant_since, CLAIM_TIME.at(self.round_trip) * turn)
            }
        };
        if claims && is_candidate(&own) {
            self.term_max = self.term_max.saturating_add(1);
            self.term = self.term_max;
            primary = Some(own);
        }

        let process = primary?.process;
        if process != own.process {
            self.term = 0;
        }
        self.primary_node = primary?.node;
        let former = self.primary.replace(process);
        // Concurrent claims of a vacant role have the same term. The loser may lead, and must not wait for a minute.
        let is_new_term = self.term_max > former_term_max;
        if is_new_term && former != Some(process) && candidates.iter().any(|it| Some(it.process) == former) {
            self.handed_over_at = Some(now);
        }
        primary
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::message::Listener;

    /// Balancers 1 to 3, each with the node of the same number.
    struct Members {
        selections: [Selection; 3],
        is_up: [bool; 3],
        now: Instant,
    }

    impl Members {
        fn new() -> Self {
            Self { selections: Default::default(), is_up: [true; 3], now: crate::health::tests::start() }
        }

        fn announcement(&self, at: usize) -> Announcement {
            Announcement {
                process: at as u64 + 1,
                node: Some(NodeId(at as u64 + 1)),
                is_ready: true,
                term: self.selections[at].term(),
                listeners: vec![Listener { kind: ListenerKind::Redis, addr: "a:1".into(), keyspace: None }],
                ..Announcement::default()
            }
        }

        /// Runs a round every 100 ms. Returns the primaries that were named, without repetitions.
        fn run(&mut self, ms: u64, leadership: Leadership) -> Vec<u64> {
            let mut named = Vec::new();
            for _ in 0..ms / 100 {
                let up: Vec<usize> = (0..3).filter(|at| self.is_up[*at]).collect();
                let announced: Vec<Announcement> = up.iter().map(|at| self.announcement(*at)).collect();
                for (at, own) in up.iter().zip(&announced) {
                    let others: Vec<_> = announced.iter().filter(|other| *other != own).cloned().collect();
                    let primary = self.selections[*at].update(own, &others, leadership, self.now);
                    let primary = primary.map(|primary| primary.process);
                    named.extend(primary.filter(|process| !named.contains(process)));
                }
                self.now += Duration::from_millis(100);
            }
            named
        }
    }

    #[test]
    fn next_leader_follows_a_lost_primary() {
        let mut members = Members::new();
        assert_eq!(members.run(200, Leadership::At(NodeId(2))), [2]);
        members.is_up[1] = false;
        assert_eq!(members.run(500, Leadership::Electing), [0; 0]);
        assert_eq!(members.run(200, Leadership::At(NodeId(3))), [3]);
        members.is_up[1] = true;
        assert_eq!(members.run(100_000, Leadership::At(NodeId(3))), [3], "the old claim is void");
    }

    #[test]
    fn lost_primary_that_still_seems_to_lead_is_replaced_once() {
        let mut members = Members::new();
        members.run(200, Leadership::At(NodeId(2)));
        members.is_up[1] = false;
        assert_eq!(members.run(300, Leadership::At(NodeId(2))), [0; 0]);
        assert_eq!(members.run(100_000, Leadership::At(NodeId(3))), [3]);
    }

    #[test]
    fn split_election_names_the_node_that_gathers_the_leaders() {
        // Database 0 has four shards, and the channels have the fifth.
        let shard = |(at, node): (usize, &u64)| ((*node > 0).then_some(NodeId(*node)), at < 4);
        let of = |nodes: &[u64]| Leadership::of_shards(&Vec::from_iter(nodes.iter().enumerate().map(shard)));
        assert_eq!(Members::new().run(200, of(&[3, 3, 2, 2, 3])), [3]);
        assert_eq!(of(&[3, 3, 3, 0]), Leadership::At(NodeId(3)));
        assert_eq!(of(&[3, 3, 2, 0]), Leadership::Electing);
        assert_eq!(Members::new().run(200, of(&[3, 3, 2, 2])), [2]);
        assert_eq!(Members::new().run(200, of(&[3, 3, 2, 1])), [3]);
    }

    #[test]
    fn far_winner_of_an_election_is_not_named() {
        let mut members = Members::new();
        members.selections.iter_mut().for_each(|selection| selection.home = Some(NodeId(2)));
        assert_eq!(members.run(6_000, Leadership::At(NodeId(3))), [2]);
    }

    #[test]
    fn role_does_not_stay_vacant_without_a_leader() {
        assert_eq!(Members::new().run(100, Leadership::Spread(None)), [1]);
        assert_eq!(Members::new().run(100, Leadership::At(NodeId(9))), [1]);
        assert_eq!(Members::new().run(5_000, Leadership::Electing), [1]);
    }

    #[test]
    fn primary_follows_the_leader_slowly() {
        let mut members = Members::new();
        members.run(200, Leadership::At(NodeId(1)));
        for _ in 0..10 {
            assert_eq!(members.run(9_000, Leadership::At(NodeId(2))), [1]);
            assert_eq!(members.run(9_000, Leadership::At(NodeId(3))), [1]);
        }
        assert_eq!(members.run(2_000, Leadership::At(NodeId(3))), [1, 3]);
        assert_eq!(members.run(55_000, Leadership::At(NodeId(2))), [3]);
        assert_eq!(members.run(10_000, Leadership::At(NodeId(2))), [3, 2]);
        assert_eq!(members.run(100_000, Leadership::Spread(None)), [2]);
    }

    #[test]
    fn one_of_two_concurrent_claims_remains() {
        let mut members = Members::new();
        members.selections[0].term = 1;
        members.selections[1].term = 1;
        assert_eq!(members.run(1_000, Leadership::Spread(None)), [2]);
        assert_eq!(members.selections[0].term(), 0);
    }

    #[test]
    fn leader_that_lost_a_concurrent_claim_follows_soon() {
        let mut members = Members::new();
        members.is_up[1] = false;
        assert_eq!(members.run(200, Leadership::At(NodeId(1))), [1]);
        members.is_up[1] = true;
        members.selections[1].term = 1;
        assert_eq!(members.run(11_000, Leadership::At(NodeId(1))), [2, 1]);
    }
}

//! Publishes the listeners of this balancer, and reads those of the others.
//!
//! The voters of the system shard relay the announcements from memory. So a round needs neither a disk nor a leader,
//! and shows at once that a balancer's process has ended. Any two majorities overlap, so balancers that both reach a
//! majority see each other.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits")]

mod primary;
mod relays;
mod seen;

use crate::cluster::Cluster;
use crate::control::homes;
use primary::{Leadership, Selection};
use relays::Relays;
use seen::SeenBalancers;
use shkv_net::addr;
use shkv_net::directory::Directory;
use shkv_net::distance::{self, PeerTime};
use shkv_net::task::boxed;
use shkv_proto::map::{DEFAULT_KEYSPACE, NodeState};
use shkv_proto::message::{AnnounceDone, Announcement, Listener, ListenerKind, ListenerTls, Relayed, StatusListeners};
use shkv_proto::{NodeId, hashing};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between rounds.
const ROUND_EVERY: Duration = Duration::from_millis(250);
/// Interval while the balancer is not ready or has no primary, so that clients wait less.
const ROUND_EVERY_UNSETTLED: Duration = Duration::from_millis(50);
/// Minimum time between two rounds, however often one is requested.
const ROUND_SPACING: Duration = Duration::from_millis(10);
/// Time for which a balancer that is no longer ready keeps its clients. It is not ready during each failover of a leader.
const UNREADY_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(1), 8);
/// Further time until it closes their connections. They must not be sent back by a balancer that has yet to notice.
const DISMISSAL_DELAY: PeerTime = PeerTime::new(Duration::from_millis(500), 3);
/// Maximum time between two rounds that counts towards a dismissal. A process that was paused finds its leaders first.
const ROUND_GAP_MAX: PeerTime = PeerTime::new(Duration::from_millis(600), 4);
/// Time after a period without readiness in which other balancers are listed although they have yet to recover, too.
const RECOVERY_TIME: Duration = Duration::from_secs(2);
/// Time without a successful round after which the last primary may have been replaced.
const PRIMARY_VALID_FOR: PeerTime = PeerTime::new(Duration::from_millis(1_500), 6);
/// Time without a successful round after which a ready balancer names itself. One that is cut off is unready by then.
const ALONE_AFTER: Duration = Duration::from_secs(5);

/// The listeners that a balancer publishes.
#[derive(Clone, Debug, Default)]
pub struct Published {
    /// The listeners. A wildcard in an address stands for the advertised host of the balancer.
    pub listeners: Vec<Listener>,
    /// A Redis listener without Sentinel, which only the status names.
    pub unannounced: Option<Listener>,
    pub tls: ListenerTls,
}

impl Published {
    pub(crate) fn for_status(&self) -> StatusListeners {
        StatusListeners { tls: self.tls, all: self.listeners.iter().chain(&self.unannounced).cloned().collect() }
    }
}

/// Stores the first directory of a balancer, and starts the rounds if it has listeners to publish.
pub(crate) fn start(cluster: &Arc<Cluster>, published: Published) {
    let setup = &cluster.setup;
    let addrs: String = published.listeners.iter().map(|listener| &listener.addr[..]).collect();
    let member = setup.own_node.map_or_else(|| hashing::key_hash((addrs + &setup.addr).as_bytes()), |node| node.0);
    let own = Announcement {
        process: setup.balancer_id,
        member,
        node: setup.own_node,
        tls: published.tls,
        listeners: with_advertised_host(cluster, &published.listeners),
        ..Announcement::default()
    };
    let directory = Directory { own, ..Directory::default() };
    cluster.directory.publish(directory.clone());
    if !published.listeners.is_empty() {
        let rounds = Rounds {
            cluster: cluster.clone(),
            listeners: published.listeners,
            directory,
            selection: Selection::default(),
            relays: Relays::default(),
            seen: SeenBalancers::default(),
            ready_at: None,
            unready_for: Duration::ZERO,
            checked_at: Instant::now(),
            recovering_until: Instant::now(),
            succeeded_at: Instant::now(),
        };
        cluster.tasks.spawn(boxed(rounds.run()));
    }
}

/// Makes the balancer unready, and waits until the others no longer send clients to it. It still serves them.
pub async fn withdraw(cluster: &Cluster) {
    cluster.withdraw.cancel();
    if !cluster.directory.get().own.listeners.is_empty() {
        let withdrawn = async { while !cluster.directory.refreshed().await.is_withdrawn {} };
        let _ = tokio::time::timeout(PRIMARY_VALID_FOR.get(), withdrawn).await; // its claim is void by then
    }
}

/// The state between two rounds.
struct Rounds {
    cluster: Arc<Cluster>,
    listeners: Vec<Listener>,
    directory: Directory,
    selection: Selection,
    relays: Relays,
    seen: SeenBalancers,
    /// When the balancer was last seen to be ready.
    ready_at: Option<Instant>,
    /// The time since then, or since its start, in which its process has run.
    unready_for: Duration,
    /// When the last round started.
    checked_at: Instant,
    /// The end of [`RECOVERY_TIME`].
    recovering_until: Instant,
    /// When the last round started that a majority has responded to.
    succeeded_at: Instant,
}

impl Rounds {
    async fn run(mut self) {
        let cluster = self.cluster.clone();
        let repeat = async {
            let mut is_routine = false;
            loop {
                let started = Instant::now();
                cluster.directory.start_round();
                let is_settled = self.round(started, is_routine).await;
                cluster.directory.publish(self.directory.clone());
                let pause = if is_settled { ROUND_EVERY } else { ROUND_EVERY_UNSETTLED };
                let requested = tokio::time::timeout_at(started + pause, cluster.directory.round_requested()).await;
                is_routine = is_settled && requested.is_err();
                tokio::time::sleep_until(started + ROUND_SPACING).await;
            }
        };
        cluster.stop.run_until_cancelled(repeat).await;
    }

    /// Updates the directory. Returns `false` if the next round should follow soon.
    async fn round(&mut self, started: Instant, is_routine: bool) -> bool {
        let sequence = self.directory.own.sequence;
        let readiness = self.cluster.own_readiness();
        let withdraws = self.cluster.withdraw.is_cancelled() || self.is_drained();
        self.update_own(readiness.ready, withdraws, started);
        self.update_cut_off(readiness.cluster.map_missing || readiness.trouble.is_some());
        if is_routine && sequence == self.directory.own.sequence && self.is_confirmed_locally(started).await {
            return true;
        }
        let responses = self.relays.exchange(&self.cluster, &self.directory.own, |_| true).await;
        // A client that syncs its endpoints once would keep a short list.
        let others = responses.map(|responses| join(&self.directory.own, responses, started < self.recovering_until));
        let now = Instant::now();
        let directory = &mut self.directory;
        let own = &directory.own;
        let has_sentinel = own.addr(ListenerKind::Sentinel).is_some();
        let silent_for = now - self.succeeded_at;
        let primary = match others {
            Some(others) => {
                self.succeeded_at = started;
                let routes = self.cluster.routes();
                directory.missing = self.seen.update(own, &others, routes.map(), now);
                let unseen = routes
                    .map()
                    .nodes
                    .iter()
                    .filter(|it| own.node.is_some_and(|own| own != it.id) && !self.seen.has(it.id));
                directory.unseen_members = self
                    .cluster
                    .health(|health, now| unseen.map(|it| it.id).filter(|id| !health.is_live(*id, now)).collect());
                directory.others = others;
                self.selection.round_trip = distance::round_trip();
                let leadership = has_sentinel.then(|| leadership(&self.cluster));
                self.selection.home = leadership.and_then(|_| home(&self.cluster));
                leadership.and_then(|leadership| self.selection.update(own, &directory.others, leadership, now))
            }
            None if silent_for > ALONE_AFTER => own.is_ready.then_some(own),
            None => directory
                .primary
                .as_ref()
                .filter(|_| directory.is_primary_ready && silent_for < PRIMARY_VALID_FOR.get()),
        };
        let primary = primary.cloned();
        directory.is_primary_ready = primary.is_some();
        let is_vacant = has_sentinel && primary.is_none();
        if let Some(primary) = primary {
            if has_sentinel && directory.primary.as_ref().is_none_or(|former| former.process != primary.process) {
                tracing::info!(addr = primary.addr(ListenerKind::Redis), "Sentinel names a member");
            }
            directory.primary = Some(primary);
        }
        if is_vacant {
            self.cluster.heartbeat_requested.notify_one(); // finds the next leader of database 0
        }
        let is_claim_new = self.selection.term() != self.directory.own.term;
        let has_successors =
            self.directory.others.iter().any(|it| it.is_ready && it.addr(ListenerKind::Redis).is_some());
        let is_replaced = self.succeeded_at == started && !(is_vacant && has_successors);
        self.directory.is_withdrawn = withdraws && (is_replaced || self.directory.is_withdrawn);
        (self.directory.own.is_ready || self.directory.is_withdrawn) && !is_vacant && !is_claim_new
    }

    /// Returns whether an operator has drained or removed this member, and another one has its kinds of listeners.
    fn is_drained(&self) -> bool {
        let routes = self.cluster.routes();
        let is_drained = |balancer: &Announcement| {
            let node = balancer.node.and_then(|node| routes.map().node(node));
            node.is_some_and(|node| matches!(node.state, NodeState::Draining | NodeState::Leaving))
        };
        let Directory { own, others, .. } = &self.directory;
        let can_replace = |other: &Announcement| {
            other.is_ready
                && !is_drained(other)
                && own.listeners.iter().all(|listener| other.listeners.iter().any(|it| it.kind == listener.kind))
        };
        is_drained(own) && others.iter().any(can_replace)
    }

    /// Returns whether the last round has reached a majority, and the relay in this process has no news since. That
    /// relay notices the end of a balancer as soon as the others, so every second round needs no network.
    async fn is_confirmed_locally(&self, now: Instant) -> bool {
        if now - self.succeeded_at >= ROUND_EVERY * 3 / 2 {
            return false;
        }
        let Directory { own, others, .. } = &self.directory;
        let responses = self.relays.exchange(&self.cluster, own, |node| Some(node) == own.node).await;
        responses.is_some_and(|responses| join(own, responses, now < self.recovering_until) == *others)
    }

    /// Prepares the next announcement.
    fn update_own(&mut self, is_ready: bool, withdraws: bool, now: Instant) {
        let gap = now - std::mem::replace(&mut self.checked_at, now);
        if is_ready {
            self.ready_at = Some(now);
            self.unready_for = Duration::ZERO;
        } else {
            self.unready_for += gap.min(ROUND_GAP_MAX.get());
        }
        let own = &mut self.directory.own;
        let before = own.clone();
        own.is_ready = self.ready_at.is_some_and(|at| now - at <= UNREADY_TIME_MAX.get());
        if !own.is_ready {
            self.recovering_until = now + RECOVERY_TIME;
        }
        own.is_ready &= !withdraws;
        if !own.is_ready {
            self.selection.resign();
        }
        own.term = self.selection.term();
        own.listeners = with_advertised_host(&self.cluster, &self.listeners);
        own.sequence += u64::from(*own != before);
    }

    /// Decides whether clients are sent away. With `has_trouble`, most of their requests would fail.
    fn update_cut_off(&mut self, has_trouble: bool) {
        let Directory { own, others, missing, is_primary_ready, is_cut_off, is_absent, dismissed, .. } =
            &mut self.directory;
        let is_offered = |other: &Listener| {
            own.listeners.iter().any(|listener| listener.kind == other.kind && listener.keyspace == other.keyspace)
        };
        let has_alternative = others.iter().chain(&*missing).flat_map(|other| &other.listeners).any(is_offered);
        let was_cut_off = *is_cut_off;
        let has_lasted = self.unready_for > UNREADY_TIME_MAX.get() + DISMISSAL_DELAY.get();
        *is_cut_off = has_alternative && has_lasted && self.ready_at.is_some();
        // A new member serves while its replicas are filled, and all members do while a few shards are unavailable.
        *is_absent = own.addr(ListenerKind::Sentinel).is_some()
            && ((has_lasted && has_trouble) || (*is_cut_off && *is_primary_ready));
        if *is_cut_off && !was_cut_off {
            tracing::warn!("this balancer is cut off; it closes the connections of clients that can find another one");
            let token = std::mem::take(dismissed);
            // Published first, so that a client that reconnects at once is refused.
            self.cluster.directory.publish(self.directory.clone());
            token.cancel();
        }
    }
}

/// Replaces wildcards by the host that the balancer or its node advertises, if there is one.
fn with_advertised_host(cluster: &Cluster, listeners: &[Listener]) -> Vec<Listener> {
    let routes = cluster.routes();
    let node = cluster.setup.own_node.and_then(|node| routes.map().node(node));
    let addrs = [Some(&cluster.setup.addr), node.map(|node| &node.addr)];
    let usable = addrs.into_iter().flatten().filter(|addr| addr::check(addr).is_ok());
    let host = usable.min_by_key(|addr| addr::is_loopback(addr)).map(|addr| addr::split(addr).0);
    let replace = |listener: &Listener| match host {
        Some(host) if addr::check(&listener.addr).is_err() => {
            Listener { addr: format!("{host}:{}", addr::split(&listener.addr).1), ..listener.clone() }
        }
        Some(_) | None => listener.clone(),
    };
    listeners.iter().map(replace).collect()
}

fn home(cluster: &Cluster) -> Option<NodeId> {
    let state = cluster.state()?;
    let shard = state.map.shards_of(state.map.keyspace(DEFAULT_KEYSPACE)?.id).next()?;
    cluster.health(|health, now| {
        let live =
            Vec::from_iter(shard.voters().map(|voter| voter.node).filter(|node| primary::is_up(health, *node, now)));
        homes::only_home(&live, shard, &state, &health.distances.for_placement())
    })
}

fn leadership(cluster: &Cluster) -> Leadership {
    cluster.note_links(); // a killed leader must not count
    let routes = cluster.routes();
    cluster.health(|health, now| {
        let leader = |shard| health.leader(shard, now).filter(|node| primary::is_up(health, *node, now));
        Leadership::of(routes.map(), leader)
    })
}

/// Returns the newest announcement of each other balancer, with the listeners that this machine can reach. Omits
/// balancers that are not ready, unless `is_recovering`.
fn join(own: &Announcement, responses: Vec<AnnounceDone>, is_recovering: bool) -> Vec<Announcement> {
    let mut newest: BTreeMap<u64, Relayed> = BTreeMap::new();
    for relayed in responses.into_iter().flat_map(|response| response.balancers) {
        let known = newest.entry(relayed.announcement.process).or_insert_with(|| relayed.clone());
        known.is_same_host |= relayed.is_same_host; // a node sees the balancer of its own process at loopback
        if relayed.announcement.sequence > known.announcement.sequence {
            known.announcement = relayed.announcement;
        }
    }
    let mut others = Vec::new();
    for Relayed { mut announcement, is_same_host } in newest.into_values() {
        // The loopback address of another machine may be another keyspace or another cluster on this one.
        let is_reachable = |addr: &str| addr::check(addr).is_ok() && (is_same_host || !addr::is_loopback(addr));
        announcement.listeners.retain(|listener| is_reachable(&listener.addr));
        let is_listed = announcement.is_ready || is_recovering;
        // An earlier process of this member has the same id.
        if is_listed && announcement.member != own.member && !announcement.listeners.is_empty() {
            others.push(announcement);
        }
    }
    others
}

#[cfg(test)]
mod tests {
    use super::*;

    fn relayed(process: u64, sequence: u64, addr: &str, is_same_host: bool) -> Relayed {
        let listeners = vec![Listener { kind: ListenerKind::Etcd, addr: addr.into(), keyspace: None }];
        let announcement =
            Announcement { process, sequence, member: process, is_ready: true, listeners, ..Announcement::default() };
        Relayed { announcement, is_same_host }
    }

    #[test]
    fn only_reachable_listeners_of_ready_balancers_count() {
        let own = relayed(1, 1, "a:1", true);
        let mut stopping = relayed(2, 6, "b:1", false);
        stopping.announcement.is_ready = false;
        let first = vec![own.clone(), stopping, relayed(3, 1, "old:1", false), relayed(4, 1, "127.0.0.1:4", false)];
        let second = vec![
            relayed(2, 5, "b:1", false),
            relayed(3, 2, "c:1", false),
            relayed(4, 1, "127.0.0.1:4", true),
            relayed(5, 1, "localhost:5", false),
            relayed(6, 1, "0.0.0.0:6", true),
        ];
        let responses = Vec::from([first, second].map(|balancers| AnnounceDone { balancers }));
        let addrs = |is_recovering| {
            let others = join(&own.announcement, responses.clone(), is_recovering);
            Vec::from_iter(others.iter().filter_map(|other| other.addr(ListenerKind::Etcd).map(str::to_owned)))
        };
        assert_eq!(addrs(false), ["c:1", "127.0.0.1:4"]);
        assert_eq!(addrs(true), ["b:1", "c:1", "127.0.0.1:4"]);
    }
}

//! Reads the table of masters from the system shard, and changes it.
//!
//! Any ready member writes a change, on the condition that the row is unchanged; waiting for a controller would prolong
//! a failover. They do not undo each other's changes: all judge members by the announcements that a majority relays,
//! and only a member that gains slots moves any from a live master.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits")]

use super::layout::Layout;
use super::library::Roles;
use super::slot_set::SlotSet;
use super::table::{Announced, Member, Table, Unit};
use crate::{COMMAND_TIMEOUT, DATABASES};
use futures_util::future::join_all;
use parking_lot::Mutex;
use shkv_client::store::Store;
use shkv_net::addr;
use shkv_net::directory::Directory;
use shkv_net::distance::PeerTime;
use shkv_net::platform::notify::{Notifier, Subscription};
use shkv_proto::message::{Announcement, Failure, ListenerKind, NodeHealth};
use shkv_proto::slots::{HashFunction, SLOTS, slots_of};
use shkv_proto::{KeyspaceId, Map, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

/// Interval between two rounds, unless a client needs one.
const ROUND_EVERY: Duration = Duration::from_millis(250);
/// Time for which a client waits for a round. It exceeds an election in the system shard.
const CONFIRM_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(1_500), 12);
/// Time for which a member must be the best master of a shard before it takes the slots from a live one.
const BEST_TIME_MIN: Duration = Duration::from_secs(10);
/// Time within which a client sends `KEYS` to all masters. Nothing else shows whether it has started before a change.
const KEYS_ROUND_MAX: PeerTime = PeerTime::new(Duration::from_secs(2), 12);
/// Maximum number of writes in a round. One fails if another member was faster.
const WRITES_MAX: usize = 3;

/// The table of masters, as this member knows it.
#[derive(Debug)]
pub(crate) struct Slots {
    store: Store,
    /// `None` until there is a table.
    layouts: Mutex<Option<Layouts>>,
    /// Number of changes of `layouts`.
    generation: AtomicU64,
    changes: Notifier,
    rounds_started: AtomicU64,
    rounds_finished: AtomicU64,
    round_requested: Notify,
    rounds: Notifier,
}

/// The layout for each of the [`Roles`].
#[derive(Debug)]
struct Layouts {
    installed: Instant,
    agreed: Arc<Layout>,
    without_replicas: Arc<Layout>,
    one_master: Arc<Layout>,
}

impl Slots {
    pub(crate) fn new(store: Store) -> Arc<Self> {
        Arc::new(Self {
            store,
            layouts: Mutex::default(),
            generation: AtomicU64::new(0),
            changes: Notifier::default(),
            rounds_started: AtomicU64::new(0),
            rounds_finished: AtomicU64::new(0),
            round_requested: Notify::new(),
            rounds: Notifier::default(),
        })
    }

    /// Keeps the table current, until the future is dropped.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut rounds = Rounds { slots: &self, table: Table::default(), version: None, best_since: BTreeMap::new() };
        loop {
            let number = self.rounds_started.fetch_add(1, Ordering::AcqRel) + 1;
            if let Err(failure) = rounds.run().await {
                tracing::debug!(%failure, "cannot update the table of Redis slots");
            }
            self.rounds_finished.store(number, Ordering::Release);
            self.rounds.notify();
            let _ = timeout(ROUND_EVERY, self.round_requested.notified()).await; // either starts the next round
        }
    }

    /// Waits until the table has all changes that were written before this call, and lacks the members that had ended.
    /// Gives up if the system shard is unavailable: the table cannot change then.
    pub(crate) async fn confirm(&self) {
        let mut rounds = self.rounds.subscribe();
        let last_started = self.rounds_started.load(Ordering::Acquire);
        self.round_requested.notify_one();
        let finished = async {
            while self.rounds_finished.load(Ordering::Acquire) <= last_started {
                rounds.changed().await;
            }
        };
        let _ = timeout(CONFIRM_TIME_MAX.get(), finished).await; // the last table is used
    }

    /// Waits until each other master has responded, or has left the table.
    ///
    /// A client that lists all masters would wait for a frozen one, and then find its slots at masters that it has
    /// listed already. redis-py keeps their replies, and so would miss those slots.
    pub(super) async fn wait_for_silent_masters(&self) {
        let balancer = self.store.balancer();
        let deadline = Instant::now() + COMMAND_TIMEOUT.get();
        let is_master = |id| {
            let layout = self.layout(Roles::Agreed);
            layout.is_some_and(|layout| layout.table.member(id).is_some_and(|member| !member.slots.is_empty()))
        };
        let wait_for = |(id, node)| async move {
            let mut changes = self.subscribe();
            let has_left = async {
                while is_master(id) {
                    changes.changed().await;
                }
            };
            tokio::select! { // cancel-safe: both only wait
                biased;
                _ = timeout_at(deadline, has_left) => {}
                Ok(()) = balancer.ping(node, deadline) => {}
            }
        };
        let directory = balancer.directory().get();
        let others = Vec::from_iter(directory.others.iter().filter_map(|other| Some((other.member, other.node?))));
        join_all(others.into_iter().map(wait_for)).await;
    }

    pub(super) fn has_just_changed(&self) -> bool {
        self.layouts.lock().as_ref().is_some_and(|layouts| layouts.installed.elapsed() < KEYS_ROUND_MAX.get())
    }

    pub(crate) fn has_table(&self) -> bool {
        self.layouts.lock().is_some()
    }

    pub(super) fn layout(&self, roles: Roles) -> Option<Arc<Layout>> {
        self.layouts.lock().as_ref().map(|layouts| match roles {
            Roles::Agreed => layouts.agreed.clone(),
            Roles::WithoutReplicas => layouts.without_replicas.clone(),
            Roles::OneMaster => layouts.one_master.clone(),
        })
    }

    /// Returns a number that changes after each change of the layouts.
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    pub(super) fn subscribe(&self) -> Subscription<'_> {
        self.changes.subscribe()
    }

    pub(super) fn own_id(&self) -> u64 {
        self.store.balancer().directory().get().own.member
    }
}

/// The state between two rounds.
struct Rounds<'a> {
    slots: &'a Slots,
    table: Table,
    /// The version of the row with `table`; `None` if it is not stored.
    version: Option<u64>,
    /// For the bounds of each unit and its best master, since when that is the best.
    best_since: BTreeMap<(u16, u16, u64), Instant>,
}

impl Rounds<'_> {
    async fn run(&mut self) -> Result<(), Failure> {
        let balancer = self.slots.store.balancer();
        // Its clients could not reach the address in the table, or would take it for one on their own machine.
        if usable_addr(&balancer.directory().get().own, balancer.routes().map()).is_none() {
            return Ok(());
        }
        for _ in 0..WRITES_MAX {
            if let Some((version, row)) = balancer.read_slots(self.version).await? {
                self.install_row(version, &row);
            }
            let directory = balancer.directory().get();
            if self.plan(&directory).is_none() && !self.has_silent_member(&directory) {
                return Ok(());
            }

            // The table can be newer than the last announcements, and have a member that they lack.
            let Ok(directory) = timeout(CONFIRM_TIME_MAX.get(), balancer.directory().refreshed()).await else { break };
            let Some(next) = self.plan(&directory) else { break };
            let Some(version) = balancer.write_slots(self.version, next.encode()).await? else { continue };
            self.version = Some(version);
            self.install(next);
            break;
        }
        Ok(())
    }

    /// Returns the table that this member should write, if any.
    fn plan(&mut self, directory: &Directory) -> Option<Table> {
        let store = &self.slots.store;
        let routes = store.routes();
        let map = routes.map();
        let keyspace = map.keyspace(DATABASES[0]).map(|keyspace| keyspace.id);
        let units = self.units(map, keyspace);
        let own = Some(&directory.own).filter(|own| own.is_ready);
        let announced = Vec::from_iter(directory.others.iter().chain(own).filter_map(|it| {
            let addr = usable_addr(it, map)?.to_owned();
            Some(Announced { id: it.member, node: it.node, addr, is_ready: it.is_ready })
        }));
        let led = units.iter().filter(|unit| unit.leader.is_some());

        let now = Instant::now();
        let best = led.filter_map(|unit| Some((unit.slots.start, unit.slots.end, unit.best_master(&announced)?)));
        self.best_since = best.map(|best| (best, self.best_since.get(&best).copied().unwrap_or(now))).collect();
        // A member that is not ready may be cut off, and have outdated announcements.
        if !directory.own.is_ready && !directory.is_withdrawn {
            return None;
        }
        // A new cluster divides its slots before its clients arrive.
        let is_empty = keyspace.is_none_or(|keyspace| store.balancer().reported_rows(keyspace) == 0);
        self.table.next(&announced, &units, &self.moving_slots(directory.own.member, is_empty, now))
    }

    /// Returns the slots that go to their best masters, although their masters are live.
    fn moving_slots(&self, own: u64, is_empty: bool, now: Instant) -> SlotSet {
        let slots_where = |is_due: &dyn Fn(u64, Duration) -> bool| {
            let due = self.best_since.iter().filter(|((.., best), since)| is_due(*best, now - **since));
            SlotSet::from_iter(due.map(|((start, end, _), _)| *start..*end))
        };
        let claimed = slots_where(&|best, time| best == own && (is_empty || time >= BEST_TIME_MIN));
        let held = self.table.member(own).map(|member| member.slots.clone()).unwrap_or_default();
        if claimed.without(&held).is_empty() {
            return SlotSet::default();
        }
        // A reshard moves slots of all masters. A client that reconnects between two changes would miss the second.
        claimed.union(&slots_where(&|_, time| time >= BEST_TIME_MIN / 2))
    }

    /// Returns a unit for each shard of database 0. Without slots it is one unit, with the leader of most shards.
    fn units(&self, map: &Map, keyspace: Option<KeyspaceId>) -> Vec<Unit> {
        let leaders = keyspace.map(|keyspace| self.slots.store.balancer().shard_leaders(keyspace)).unwrap_or_default();
        let with_slots = keyspace.filter(|keyspace| HashFunction::of(*keyspace) == HashFunction::Slots);
        let shards = with_slots.into_iter().flat_map(|keyspace| map.shards_of(keyspace));
        let units = Vec::from_iter(
            shards.filter_map(|it| Some(Unit { slots: slots_of(&it.part)?, leader: leaders.get(&it.id).copied() })),
        );
        if SlotSet::from_iter(units.iter().map(|unit| unit.slots.clone())).is_all() {
            return units;
        }
        let mut led = BTreeMap::<NodeId, usize>::new();
        leaders.values().for_each(|node| *led.entry(*node).or_default() += 1);
        vec![Unit { slots: 0..SLOTS, leader: led.into_iter().max_by_key(|(_, count)| *count).map(|(node, _)| node) }]
    }

    /// Returns whether the node of an announced member has lost its connections. That shows the end of a member before
    /// the next announcements do, and clients retry only a few times.
    fn has_silent_member(&self, directory: &Directory) -> bool {
        let is_silent = |node| self.slots.store.balancer().node_health(node) != (NodeHealth::Up, true);
        directory.others.iter().any(|it| it.node.is_some_and(is_silent) && self.table.member(it.member).is_some())
    }

    fn install_row(&mut self, version: u64, row: &[u8]) {
        self.version = Some(version);
        match Table::decode(row) {
            Some(table) => self.install(table),
            None => {
                tracing::warn!("the stored table of Redis slots is invalid, and is replaced");
                self.table.members.clear();
            }
        }
    }

    fn install(&mut self, table: Table) {
        let directory = self.slots.store.balancer().directory().get();
        let addr = directory.own.addr(ListenerKind::RedisCluster).unwrap_or_default().to_owned();
        let own = Member { id: directory.own.member, addr, ..Member::default() };
        let layout = |table, has_replicas| Arc::new(Layout::new(table, &own, has_replicas));
        let layouts = Layouts {
            installed: Instant::now(),
            agreed: layout(table.clone(), true),
            without_replicas: layout(table.clone(), false),
            one_master: layout(table.with_one_master(), true),
        };
        let slots = layouts.agreed.own.slots.len();
        tracing::info!(
            epoch = table.epoch,
            members = table.members.len(),
            slots,
            "the table of Redis slots has changed"
        );
        self.table = table;
        *self.slots.layouts.lock() = Some(layouts);
        self.slots.generation.fetch_add(1, Ordering::AcqRel);
        self.slots.changes.notify();
    }
}

/// Returns the address of a member's listener, unless it is a wildcard, or a loopback address in a cluster of several
/// machines. Members that cannot see each other's addresses would remove each other from the table forever.
fn usable_addr<'a>(member: &'a Announcement, map: &Map) -> Option<&'a str> {
    let addr = member.addr(ListenerKind::RedisCluster).filter(|addr| addr::check(addr).is_ok())?;
    let host = |addr| addr::split(addr).0;
    let own_node = member.node.and_then(|node| map.node(node));
    let is_on_its_machine =
        |other| addr::is_loopback(other) || own_node.is_some_and(|node| host(&node.addr) == host(other));
    (!addr::is_loopback(addr) || map.nodes.iter().all(|node| is_on_its_machine(&node.addr))).then_some(addr)
}

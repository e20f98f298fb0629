//! What the listener for clients of Redis Cluster adds to the ordinary one. It serves database 0.
//!
//! Every member serves every key. The `layout` only tells clients where a key needs no second hop, `replies` describes
//! it, and `redirects` keeps clients up to date. Clients combine the keys that all masters list, so each member lists
//! only the keys in its slots.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits")]

mod layout;
mod library;
mod redirects;
mod replies;
mod session;

use crate::commands::keys::{self, KeyScope};
use crate::{COMMAND_TIMEOUT, DATABASES};
use layout::{Layout, Member};
use parking_lot::Mutex;
pub(crate) use session::{ClusterSession, Position};
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_proto::message::{Announcement, ListenerKind, NodeHealth};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which the layout is computed again.
const REFRESH_EVERY: Duration = Duration::from_millis(250);

/// The slots of all members, as this one sees them.
#[derive(Debug)]
pub(crate) struct Slots {
    store: Store,
    state: Mutex<State>,
    /// Whether any client has connected, which may still rely on an old layout.
    had_client: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    layout: Arc<Layout>,
    /// The bounds of the ranges of slots that this member no longer has, and since when.
    lost: BTreeMap<(u16, u16), Instant>,
}

impl Slots {
    pub(crate) fn new(store: Store) -> Arc<Self> {
        Arc::new(Self { store, state: Mutex::default(), had_client: AtomicBool::new(false) })
    }

    /// Keeps the layout current.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut checked = None;
        loop {
            self.refresh();
            // The first moves in a new cluster should cause no duplicates. No scan misses a key of an empty database.
            let newest = self.state.lock().lost.values().max().copied();
            if newest > checked && !self.had_client.load(Ordering::Relaxed) {
                let options = RequestOptions::within(COMMAND_TIMEOUT.get());
                if let Ok(is_empty) = Box::pin(keys::is_empty(&self.store, 0, &options)).await {
                    checked = newest;
                    self.state.lock().lost.retain(|_, at| !is_empty || Some(*at) > newest);
                }
            }
            tokio::time::sleep(REFRESH_EVERY).await;
        }
    }

    fn layout(&self) -> Arc<Layout> {
        self.state.lock().layout.clone()
    }

    /// Computes the layout from what the balancer knows now.
    fn refresh(&self) -> Arc<Layout> {
        let mut state = self.state.lock();
        let balancer = self.store.balancer();
        let routes = balancer.routes();
        let keyspace = routes.map().keyspace(DATABASES[0]).map(|keyspace| keyspace.id);
        let shards = Vec::from_iter(routes.map().shards.iter().filter(|shard| Some(shard.keyspace) == keyspace));
        let leaders = keyspace.map(|keyspace| balancer.shard_leaders(keyspace)).unwrap_or_default();
        let now = Instant::now();
        let layout = Arc::new(Layout::new(self.members(), &shards, &leaders, &state.layout, now));

        let before = std::mem::replace(&mut state.layout, layout.clone());
        let node = layout.own().node;
        // An earlier process of this member may have led any shard of which its node has a replica.
        let is_new = before.ranges.iter().all(|range| range.shard.is_none());
        let has_replica =
            |shard| node.zip(routes.map().shard(shard)).is_none_or(|(node, it)| it.replica_on(node).is_some());
        let earlier = layout.ranges.iter().filter(|range| is_new && range.shard.is_some_and(has_replica));
        for range in before.own_ranges().chain(earlier) {
            if !layout.own_ranges().any(|kept| kept.slots == range.slots) {
                state.lost.insert((range.slots.start, range.slots.end), now);
            }
        }
        layout
    }

    fn members(&self) -> Vec<Member> {
        let balancer = self.store.balancer();
        let directory = balancer.directory().get();
        let member = |it: &Announcement| Member {
            id: it.member,
            node: it.node,
            addr: it.addr(ListenerKind::RedisCluster).unwrap_or_default().to_owned(),
            is_ready: it.is_ready,
            is_own: it.member == directory.own.member,
        };
        // A closed connection shows the end of a member at once. Clients retry only a few times.
        let is_live = |it: &Member| it.node.is_none_or(|node| balancer.node_health(node) == (NodeHealth::Up, true));
        let others = directory.others.iter().map(member).filter(|it| !it.addr.is_empty() && is_live(it));
        others.chain([member(&directory.own)]).collect()
    }

    /// Returns the keys that this member lists in a layout, and the slots that it has lost at most `age` ago.
    /// `None` means all keys.
    fn scope(&self, layout: &Layout, age: Duration) -> Option<KeyScope> {
        let lost = &self.state.lock().lost;
        if layout.listed_ranges().count() == layout.ranges.len() {
            return None;
        }
        let lost = lost.iter().filter(|(_, at)| at.elapsed() <= age).map(|((start, end), _)| *start..*end);
        Some(KeyScope {
            slots: layout.listed_ranges().map(|range| range.slots.clone()).chain(lost).collect(),
            shards: layout.listed_ranges().filter_map(|range| range.shard).collect(),
        })
    }

    /// Returns whether the subscribers of this member are notified of changes of a key.
    pub(crate) fn notifies_of(&self, key: &[u8]) -> bool {
        self.scope(&self.layout(), layout::AGREED_AFTER.get()).is_none_or(|scope| scope.has(key))
    }
}

//! The layout that one connection is shown, and the changes of which its client may not know yet.
//!
//! Clients combine the listings and the events of all masters that they know. If a member loses slots to a master that
//! a client does not know, that client would silently miss their keys. Only an error or a closed connection tells it.

use super::agreement::Slots;
use super::layout::Layout;
use super::library::{Library, Redirected};
use super::slot_set::SlotSet;
use super::table::Member;
use parking_lot::Mutex;
use shkv_net::addr;
use shkv_proto::slots::slot_of;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

/// A connection to the listener for Redis Cluster, as its reader and other tasks share it.
#[derive(Debug)]
pub(crate) struct ClusterClient {
    pub(crate) slots: Arc<Slots>,
    /// The address at which the client has reached this member.
    pub(crate) reached: SocketAddr,
    /// Whether the client is on another machine.
    is_remote: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    library: Library,
    /// Whether it has sent `CLUSTER STANDALONE`.
    is_standalone: bool,
    /// Whether it has a subscription that keyspace events can match.
    has_event_topics: bool,
    /// The slots that this member has listed since the client last got the layout, except for the slots of masters
    /// that a redirect has named.
    expected: SlotSet,
    /// Whether this member has been a master in that time, and has redirected nothing since.
    is_expected_as_master: bool,
    /// The addresses of the masters in the last layout that it has read here, and in later redirects.
    known_masters: Option<BTreeSet<String>>,
}

impl State {
    fn is_outdated(&self, layout: &Layout) -> bool {
        let has_become_replica = self.is_expected_as_master && layout.own.slots.is_empty();
        has_become_replica || !self.expected.without(&layout.listed).is_empty()
    }

    fn expect_only(&mut self, layout: &Layout) {
        self.expected = SlotSet::default();
        self.is_expected_as_master = false;
        self.expect(layout);
    }

    fn expect(&mut self, layout: &Layout) {
        self.expected = self.expected.union(&layout.listed);
        self.is_expected_as_master |= !layout.own.slots.is_empty();
    }
}

impl ClusterClient {
    pub(crate) fn new(slots: Arc<Slots>, reached: SocketAddr, is_remote: bool) -> Arc<Self> {
        Arc::new(Self { slots, reached, is_remote, state: Mutex::default() })
    }

    /// Calls `close` whenever this member loses slots while the client subscribes to events.
    /// Must run while the connection is open, and never ends.
    pub(crate) async fn follow(&self, close: impl Fn()) -> ! {
        let mut changes = self.slots.subscribe();
        self.assume_current_layout();
        loop {
            changes.changed().await;
            let layout = self.layout();
            let mut state = self.state.lock();
            if state.has_event_topics && state.is_outdated(&layout) {
                close();
            }
            state.expect(&layout);
        }
    }

    /// Returns whether the client divides its commands among the members.
    pub(crate) fn sees_others(&self) -> bool {
        self.shared_layout().is_some()
    }

    /// Returns whether the client gets the keyspace events of a key.
    pub(crate) fn is_notified_of(&self, database: usize, key: &[u8]) -> bool {
        self.shared_layout().is_none_or(|layout| database == 0 && layout.listed.has(slot_of(key)))
    }

    /// Returns the slots of which this member is the master, if the client sees others.
    pub(crate) fn own_slots(&self) -> Option<SlotSet> {
        self.shared_layout().map(|layout| layout.own.slots.clone())
    }

    /// Returns the slots whose keys this member counts; `None` for all.
    pub(crate) fn counted_slots(&self) -> Option<SlotSet> {
        self.shared_layout().map(|layout| layout.listed.clone()).filter(|listed| !listed.is_all())
    }

    /// Returns whether this member has lost slots that the client may still send to it.
    pub(crate) fn expects_lost_slots(&self) -> bool {
        self.is_outdated(&self.layout())
    }

    pub(crate) fn set_event_topics(&self, has_event_topics: bool) {
        self.state.lock().has_event_topics = has_event_topics;
    }

    pub(crate) fn set_standalone(&self) {
        self.state.lock().is_standalone = true;
    }

    pub(super) fn set_library(&self, library: Library) {
        self.state.lock().library = library;
        self.assume_current_layout();
    }

    pub(super) fn redirected(&self) -> Redirected {
        self.state.lock().library.redirected()
    }

    /// Returns the current layout. A client that could not reach its addresses sees only this member.
    pub(super) fn layout(&self) -> Arc<Layout> {
        let alone = || Arc::new(Layout::alone(self.slots.own_id(), self.reached.to_string()));
        self.shared_layout().unwrap_or_else(alone)
    }

    pub(super) fn record_layout_sent(&self, layout: &Layout) {
        let mut state = self.state.lock();
        state.expect_only(layout);
        state.known_masters = Some(layout.masters().map(|master| master.addr.clone()).collect());
    }

    pub(super) fn record_redirect(&self, layout: &Layout, master: &Member) {
        let mut state = self.state.lock();
        state.expected = state.expected.without(&master.slots);
        state.is_expected_as_master = false;
        state.expect(layout);
        if let Some(known) = &mut state.known_masters {
            known.insert(master.addr.clone());
        }
    }

    /// Returns whether this member has listed a slot, and has not told the client otherwise.
    pub(super) fn expects(&self, slot: u16) -> bool {
        self.state.lock().expected.has(slot)
    }

    /// Returns whether the client may expect other keys here than this member lists in `layout`.
    pub(super) fn is_outdated(&self, layout: &Layout) -> bool {
        self.state.lock().is_outdated(layout)
    }

    /// Returns whether the layout that the client has read here lacks a master with slots. It may have no connection to
    /// the member that has lost them, so that only this one can tell it.
    pub(super) fn lacks_master(&self, layout: &Layout) -> bool {
        let mut masters = layout.masters().filter(|master| !master.slots.is_empty());
        self.state.lock().known_masters.as_ref().is_some_and(|known| masters.any(|it| !known.contains(&it.addr)))
    }

    /// Returns the slots that this member lists in `layout`, and those that the client may still expect here.
    pub(super) fn expected_slots(&self, layout: &Layout) -> SlotSet {
        self.state.lock().expected.union(&layout.listed)
    }

    fn assume_current_layout(&self) {
        let layout = self.layout();
        self.state.lock().expect_only(&layout);
    }

    fn shared_layout(&self) -> Option<Arc<Layout>> {
        let state = self.state.lock();
        let is_reachable = |member: &Member| !(self.is_remote && addr::is_loopback(&member.addr));
        let layout = self.slots.layout(state.library.roles()).filter(|_| !state.is_standalone)?;
        layout.table.members.iter().all(is_reachable).then_some(layout)
    }
}

//! The subscriptions of all balancers, as stored in the rows of the keyspace. Pure.

use super::flags::EventFlags;
use super::rows::{HubId, Message, RowKey, Topic, TopicKind};
use crate::resp::glob::Glob;
use bytes::Bytes;
use shkv_proto::NodeId;
use std::collections::BTreeMap;

/// Number of batches by which a hub shows that it runs, although its node is unreachable. The first one may have been
/// in flight when its process ended.
const BATCHES_OF_LIVE_HUB: u8 = 2;

/// A value for each topic.
#[derive(Debug)]
pub(super) struct Topics<T>([BTreeMap<Bytes, (Option<Glob>, T)>; 3]);

impl<T> Default for Topics<T> {
    fn default() -> Self {
        Self(Default::default())
    }
}

impl<T: Default + PartialEq> Topics<T> {
    /// Returns the value of a topic.
    pub(super) fn get(&self, kind: TopicKind, name: &[u8]) -> Option<&T> {
        self.0[kind as usize].get(name).map(|(_, value)| value)
    }

    /// Changes the value of a topic. A topic with the default value is not stored.
    pub(super) fn update(&mut self, topic: &Topic, change: impl FnOnce(&mut T)) {
        let by_name = &mut self.0[topic.kind as usize];
        let new = || ((topic.kind == TopicKind::Pattern).then(|| Glob::new(&topic.name)), T::default());
        let (_, value) = by_name.entry(topic.name.clone()).or_insert_with(new);
        change(value);
        if *value == T::default() {
            by_name.remove(&topic.name);
        }
    }

    /// Returns the topics of a kind, sorted by name.
    pub(super) fn of_kind(&self, kind: TopicKind) -> impl Iterator<Item = (&Bytes, &T)> {
        self.0[kind as usize].iter().map(|(name, (_, value))| (name, value))
    }

    /// Returns the values of the channel of a message and of the patterns that match it, the latter with their pattern.
    pub(super) fn matching<'a>(&'a self, message: &'a Message) -> impl Iterator<Item = (Option<&'a Bytes>, &'a T)> {
        let patterns = (!message.is_sharded).then_some(&self.0[TopicKind::Pattern as usize]).into_iter().flatten();
        let patterns = patterns
            .filter(|(_, (glob, _))| glob.as_ref().is_some_and(|glob| glob.matches(&message.channel)))
            .map(|(name, (_, value))| (Some(name), value));
        self.get(message.kind(), &message.channel).map(|value| (None, value)).into_iter().chain(patterns)
    }
}

/// The state of the keyspace at one revision.
///
/// Subscriptions of a hub without a lease have ended. Those of a hub whose member is unreachable are not counted, but
/// their messages are still written: the member may be cut off only from this one.
#[derive(Debug, Default)]
pub(super) struct Directory {
    /// The setting `notify-keyspace-events`.
    pub(super) flags: EventFlags,
    /// The hub of this balancer.
    pub(super) own: Option<HubId>,
    /// The node in the process of this balancer.
    pub(super) own_node: Option<NodeId>,
    /// Hubs that have a lease, each with the number of its batches since its node is unreachable.
    hubs: BTreeMap<HubId, u8>,
    /// The other nodes to which this balancer has no connection.
    unreachable: Vec<NodeId>,
    subscribers: Topics<BTreeMap<HubId, u32>>,
}

impl Directory {
    /// Applies the change of a row. `value` is `None` if the row was removed.
    pub(super) fn apply(&mut self, key: &RowKey, value: Option<&[u8]>) {
        match key {
            RowKey::EventFlags => self.flags = value.and_then(EventFlags::parse).unwrap_or_default(),
            RowKey::Hub(hub) if value.is_some() => {
                let batches = match self.hubs.get(hub) {
                    _ if !self.is_unreachable(*hub) => 0,
                    Some(batches) => batches.saturating_add(1),
                    None => BATCHES_OF_LIVE_HUB, // its member has restarted, and this one has yet to connect
                };
                self.hubs.insert(*hub, batches);
            }
            RowKey::Hub(hub) => drop(self.hubs.remove(hub)),
            RowKey::Overflow(_) => {}
            RowKey::Subscribers(hub, topic) => self.subscribers.update(topic, |by_hub| {
                match value.and_then(|value| value.try_into().ok()) {
                    Some(count) => by_hub.insert(*hub, u32::from_be_bytes(count)),
                    None => by_hub.remove(hub),
                };
            }),
        }
    }

    /// Sets the other nodes to which this balancer has no connection.
    pub(super) fn set_unreachable(&mut self, nodes: Vec<NodeId>) {
        for node in self.unreachable.iter().filter(|node| !nodes.contains(node)) {
            self.hubs.iter_mut().filter(|(hub, _)| hub.is_at(*node)).for_each(|(_, batches)| *batches = 0);
        }
        self.unreachable = nodes;
    }

    /// Returns whether a hub with a lease subscribes to a message, so that it must be written.
    pub(super) fn is_subscribed(&self, message: &Message) -> bool {
        self.subscribers.matching(message).any(|(_, by_hub)| by_hub.keys().any(|hub| self.hubs.contains_key(hub)))
    }

    /// Returns the number of subscriptions that match a message.
    pub(super) fn receivers(&self, message: &Message) -> i64 {
        self.subscribers.matching(message).map(|(_, by_hub)| self.sum(by_hub)).sum()
    }

    /// Returns the number of subscribers of a topic.
    pub(super) fn subscribers(&self, kind: TopicKind, name: &[u8]) -> i64 {
        self.subscribers.get(kind, name).map_or(0, |by_hub| self.sum(by_hub))
    }

    /// Returns the number of a topic's subscribers at this balancer.
    pub(super) fn own_subscribers(&self, kind: TopicKind, name: &[u8]) -> i64 {
        self.subscribers.get(kind, name).and_then(|by_hub| by_hub.get(&self.own?)).map_or(0, |count| (*count).into())
    }

    /// Returns the sorted names of the topics of a kind that have subscribers.
    pub(super) fn names(&self, kind: TopicKind) -> impl Iterator<Item = &Bytes> {
        self.subscribers.of_kind(kind).filter(|(_, by_hub)| self.sum(by_hub) > 0).map(|(name, _)| name)
    }

    /// Returns the rows of hubs without a lease. Any hub may delete them, because a lease is never granted twice. They
    /// follow the leases of this member's earlier sessions, which have ended.
    pub(super) fn orphans(&self) -> impl Iterator<Item = RowKey> {
        let is_earlier = |hub: &HubId| Some(*hub) != self.own && self.own_node.is_some_and(|node| hub.is_at(node));
        let leases = self.hubs.keys().copied().filter(is_earlier).map(RowKey::Hub);
        leases.chain(TopicKind::ALL.into_iter().flat_map(move |kind| {
            self.subscribers.of_kind(kind).flat_map(move |(name, by_hub)| {
                let dead = by_hub.keys().filter(|hub| !self.hubs.contains_key(hub));
                dead.map(move |hub| RowKey::Subscribers(*hub, Topic { kind, name: name.clone() }))
            })
        }))
    }

    fn is_unreachable(&self, hub: HubId) -> bool {
        self.unreachable.iter().any(|node| hub.is_at(*node))
    }

    fn is_counted(&self, hub: HubId) -> bool {
        self.hubs.get(&hub).is_some_and(|batches| *batches >= BATCHES_OF_LIVE_HUB || !self.is_unreachable(hub))
    }

    fn sum(&self, by_hub: &BTreeMap<HubId, u32>) -> i64 {
        by_hub.iter().filter(|(hub, _)| self.is_counted(**hub)).map(|(_, count)| i64::from(*count)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hubs_with_a_lease_count() {
        let row = |hub, kind, name: &'static str| RowKey::Subscribers(HubId(hub), Topic { kind, name: name.into() });
        let mut directory = Directory::default();
        for (key, count) in [
            (row(1, TopicKind::Channel, "news"), 1_u32),
            (row(2, TopicKind::Channel, "news"), 2),
            (row(1, TopicKind::Pattern, "n*"), 4),
            (row(1, TopicKind::Pattern, "x*"), 8),
            (row(1, TopicKind::Shard, "news"), 16),
            (RowKey::Hub(HubId(1)), 0),
            (RowKey::Hub(HubId(2)), 0),
        ] {
            directory.apply(&key, Some(&count.to_be_bytes()));
        }
        let news = |is_sharded| Message { is_sharded, channel: "news".into(), payload: Bytes::new() };
        assert_eq!((directory.receivers(&news(false)), directory.receivers(&news(true))), (7, 16));
        assert_eq!(directory.orphans().count(), 0);

        directory.apply(&RowKey::Hub(HubId(2)), None);
        assert_eq!((directory.receivers(&news(false)), directory.subscribers(TopicKind::Channel, b"news")), (5, 1));
        assert_eq!(directory.orphans().collect::<Vec<_>>(), [row(2, TopicKind::Channel, "news")]);

        directory.apply(&row(1, TopicKind::Channel, "news"), None);
        assert_eq!(directory.names(TopicKind::Channel).count(), 0);
        assert_eq!(directory.names(TopicKind::Pattern).collect::<Vec<_>>(), ["n*", "x*"]);
    }

    #[test]
    fn unreachable_member_gets_messages_and_counts_if_it_writes() {
        let hub = HubId(1).at(NodeId(7));
        let message = Message { is_sharded: false, channel: "news".into(), payload: Bytes::new() };
        let topic = Topic { kind: TopicKind::Channel, name: "news".into() };
        let mut directory = Directory::default();
        directory.apply(&RowKey::Subscribers(hub, topic), Some(&1_u32.to_be_bytes()));
        directory.apply(&RowKey::Hub(hub), Some(b""));
        for _ in 0..2 {
            directory.set_unreachable(vec![NodeId(8)]);
            assert_eq!(directory.receivers(&message), 1);
            directory.set_unreachable(vec![NodeId(7)]);
            for receivers in [0, 0, 1] {
                assert_eq!(directory.receivers(&message), receivers);
                assert!(directory.is_subscribed(&message));
                directory.apply(&RowKey::Hub(hub), Some(b""));
            }
        }
    }
}

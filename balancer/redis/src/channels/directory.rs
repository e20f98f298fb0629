//! The subscriptions of all balancers, as stored in the rows of the keyspace. Pure.

use super::flags::EventFlags;
use super::rows::{HubId, Message, RowKey, Topic, TopicKind};
use crate::resp::glob::Glob;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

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

/// The state of the keyspace at one revision. Subscriptions of a hub without a lease do not count.
#[derive(Debug, Default)]
pub(super) struct Directory {
    /// The setting `notify-keyspace-events`.
    pub(super) flags: EventFlags,
    /// The hub of this balancer.
    pub(super) own: Option<HubId>,
    /// Hubs that have a lease.
    hubs: BTreeSet<HubId>,
    subscribers: Topics<BTreeMap<HubId, u32>>,
}

impl Directory {
    /// Applies the change of a row. `value` is `None` if the row was removed.
    pub(super) fn apply(&mut self, key: &RowKey, value: Option<&[u8]>) {
        match key {
            RowKey::EventFlags => self.flags = value.and_then(EventFlags::parse).unwrap_or_default(),
            RowKey::Hub(hub) if value.is_some() => drop(self.hubs.insert(*hub)),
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

    /// Returns the rows of hubs without a lease. Any hub may delete them, because a lease is never granted twice.
    pub(super) fn orphans(&self) -> impl Iterator<Item = RowKey> {
        TopicKind::ALL.into_iter().flat_map(move |kind| {
            self.subscribers.of_kind(kind).flat_map(move |(name, by_hub)| {
                let dead = by_hub.keys().filter(|hub| !self.hubs.contains(hub));
                dead.map(move |hub| RowKey::Subscribers(*hub, Topic { kind, name: name.clone() }))
            })
        })
    }

    fn sum(&self, by_hub: &BTreeMap<HubId, u32>) -> i64 {
        by_hub.iter().filter(|(hub, _)| self.hubs.contains(hub)).map(|(_, count)| i64::from(*count)).sum()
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
}

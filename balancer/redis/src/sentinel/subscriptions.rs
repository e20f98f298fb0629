//! The subscriptions of a client to Sentinel's events. Pure.

use crate::channels::TopicKind;
use crate::resp::glob::Glob;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// Maximum number of channels of a connection, and of its patterns. Sentinel has about 40 kinds of events.
const TOPICS_MAX: usize = 128;
/// Maximum length of a channel or a pattern.
const TOPIC_BYTES_MAX: usize = 256;

/// The channels and the patterns of a connection.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    channels: Vec<Bytes>,
    patterns: Vec<Bytes>,
}

impl Subscriptions {
    /// Returns the numbers of channels, patterns and shard channels.
    pub(super) fn counts(&self) -> [usize; 3] {
        [self.channels.len(), self.patterns.len(), 0]
    }

    fn of_kind(&mut self, kind: TopicKind) -> &mut Vec<Bytes> {
        if kind == TopicKind::Pattern { &mut self.patterns } else { &mut self.channels }
    }

    fn confirmation(&self, kind: TopicKind, verb: &str, name: Reply) -> Reply {
        let prefix = if kind == TopicKind::Pattern { "p" } else { "" };
        let count = self.channels.len() + self.patterns.len();
        Reply::Push(vec![Reply::Bulk(format!("{prefix}{verb}").into()), name, Reply::Int(count as i64)])
    }

    /// Adds subscriptions, and returns the replies.
    pub(super) fn subscribe(&mut self, kind: TopicKind, names: Vec<Bytes>) -> Vec<Reply> {
        let topics = self.of_kind(kind);
        let added = names.iter().filter(|name| !topics.contains(name)).count();
        if topics.len() + added > TOPICS_MAX || names.iter().any(|name| name.len() > TOPIC_BYTES_MAX) {
            let text =
                format_args!("a client of Sentinel has at most {TOPICS_MAX} subscriptions of {TOPIC_BYTES_MAX} bytes");
            return vec![Reply::error(text)];
        }
        let add = |name: Bytes| {
            let topics = self.of_kind(kind);
            topics.extend((!topics.contains(&name)).then(|| name.clone()));
            self.confirmation(kind, "subscribe", Reply::Bulk(name))
        };
        names.into_iter().map(add).collect()
    }

    /// Ends subscriptions, all of the kind if `names` is empty, and returns the replies.
    pub(super) fn unsubscribe(&mut self, kind: TopicKind, names: Vec<Bytes>) -> Vec<Reply> {
        let names = if names.is_empty() { self.of_kind(kind).clone() } else { names };
        if names.is_empty() {
            return vec![self.confirmation(kind, "unsubscribe", Reply::Null)];
        }
        let remove = |name: Bytes| {
            self.of_kind(kind).retain(|topic| *topic != name);
            self.confirmation(kind, "unsubscribe", Reply::Bulk(name))
        };
        names.into_iter().map(remove).collect()
    }

    /// Returns the messages that the connection receives for an event.
    pub(super) fn messages(&self, channel: &'static str, payload: &Bytes) -> Vec<Reply> {
        let direct = self.channels.iter().filter(|name| *name == channel).map(|_| vec![Reply::text("message")]);
        let matching = self.patterns.iter().filter(|pattern| Glob::new(pattern).matches(channel.as_bytes()));
        let starts = direct.chain(matching.map(|pattern| vec![Reply::text("pmessage"), Reply::Bulk(pattern.clone())]));
        starts
            .map(|start| Reply::Push([start, vec![Reply::text(channel), Reply::Bulk(payload.clone())]].concat()))
            .collect()
    }
}

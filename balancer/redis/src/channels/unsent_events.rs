//! Finds the subscriptions to keyspace events that are never sent, such as `hset`. Pure.

use super::events::EVENT_NAMES;
use super::rows::TopicKind;
use crate::resp::glob::Glob;
use std::collections::BTreeSet;

/// Maximum number of event names for which a process logs a warning. Redis has fewer.
const WARNINGS_MAX: usize = 100;
/// Maximum number of bytes that a warning quotes of a name.
const SHOWN_BYTES_MAX: usize = 64;

/// The event names that were reported, at most [`WARNINGS_MAX`].
#[derive(Debug, Default)]
pub(super) struct UnsentEvents(BTreeSet<String>);

impl UnsentEvents {
    /// Returns the warning for a topic that names only events which are never sent, once for each name.
    pub(super) fn warning(&mut self, kind: TopicKind, topic: &[u8]) -> Option<String> {
        let event = unsent_event(kind, topic).filter(|_| self.0.len() < WARNINGS_MAX)?;
        let shown = event[..event.len().min(SHOWN_BYTES_MAX)].escape_ascii().to_string();
        self.0.insert(shown.clone()).then(|| {
            let sent = EVENT_NAMES.join(", ");
            format!("a Redis client subscribes to the event \"{shown}\", which is never sent; the events are {sent}")
        })
    }
}

/// Returns the part of a topic that names events, if it matches none that is sent.
fn unsent_event(kind: TopicKind, topic: &[u8]) -> Option<&[u8]> {
    // A pattern such as `__key*__:user` also matches the channel of a key, so it is not reported.
    let rest = topic.strip_prefix(b"__keyevent")?;
    let event = &rest[rest.iter().position(|byte| *byte == b':')? + 1..];
    let is_sent = match kind {
        TopicKind::Channel => EVENT_NAMES.iter().any(|name| name.as_bytes() == event),
        TopicKind::Pattern => {
            let pattern = Glob::new(event);
            EVENT_NAMES.iter().any(|name| pattern.matches(name.as_bytes()))
        }
        TopicKind::Shard => return None,
    };
    (!is_sent).then_some(event)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_events_that_are_never_sent_are_reported() {
        for topic in ["news:hset", "__keyspace@0__:hset", "__keyevent@0__:del", "__keyevent@*__:h*", "__keyevent*"] {
            assert_eq!(unsent_event(TopicKind::Pattern, topic.as_bytes()), None, "{topic}");
        }
        assert_eq!(unsent_event(TopicKind::Pattern, b"__keyevent@*:?push"), Some(&b"?push"[..]));
        assert_eq!(unsent_event(TopicKind::Channel, b"__keyevent@0__:*"), Some(&b"*"[..]));
        assert_eq!(unsent_event(TopicKind::Channel, b"__keyevent@0__:expired"), None);
    }

    #[test]
    fn warnings_about_events_are_escaped_and_bounded() {
        let mut events = UnsentEvents::default();
        let mut warning = |name: &str| events.warning(TopicKind::Channel, format!("__keyevent@0__:{name}").as_bytes());
        assert!(warning("a\n\"\x1b").unwrap().contains(r#""a\n\"\x1b""#));
        assert!(warning(&"x".repeat(4_000)).unwrap().len() < 250);
        assert_eq!(warning(&"x".repeat(3_000)), None);
        assert_eq!((0..1_000).filter_map(|number| warning(&number.to_string())).count(), WARNINGS_MAX - 2);
    }
}

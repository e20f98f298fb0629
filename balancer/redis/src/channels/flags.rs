//! The setting `notify-keyspace-events`, and the messages that it selects. Pure.

use super::rows::{Message, TopicKind};
use crate::resp::glob::Glob;
use bytes::Bytes;

/// The letters of the setting, in the order in which `CONFIG GET` lists them.
const LETTERS: &[u8] = b"g$lshzxetdnKEm";
/// The letters that `A` includes: the first ten.
const ALL_CLASSES: u16 = (1 << 10) - 1;

/// A set of [`LETTERS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct EventFlags(u16);

/// A change of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct KeyEvent {
    pub(super) key: Bytes,
    /// The letter that enables the event.
    pub(super) class: u8,
    pub(super) name: &'static str,
}

impl EventFlags {
    /// Parses the setting. Returns `None` if it has an unknown letter.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let bits = |letter: u8| if letter == b'A' { Some(ALL_CLASSES) } else { bit(letter) };
        text.iter().try_fold(0, |all, letter| Some(all | bits(*letter)?)).map(Self)
    }

    /// Returns the setting as `CONFIG GET` reports it.
    pub(crate) fn text(self) -> Bytes {
        let has_all = self.0 & ALL_CLASSES == ALL_CLASSES;
        let rest = Self(if has_all { self.0 & !ALL_CLASSES } else { self.0 });
        has_all.then_some(b'A').into_iter().chain(LETTERS.iter().copied().filter(|letter| rest.has(*letter))).collect()
    }

    /// Returns whether a letter is set.
    pub(super) fn has(self, letter: u8) -> bool {
        bit(letter).is_some_and(|bit| self.0 & bit != 0)
    }

    /// Returns whether the setting selects any message.
    pub(super) fn is_enabled(self) -> bool {
        self.0 & ALL_CLASSES != 0 && (self.has(b'K') || self.has(b'E'))
    }

    /// Returns the messages for an event.
    pub(super) fn messages(self, database: usize, event: &KeyEvent) -> impl Iterator<Item = Message> {
        let name = Bytes::from_static(event.name.as_bytes());
        let forms = [(b'K', "keyspace", event.key.clone(), name.clone()), (b'E', "keyevent", name, event.key.clone())];
        let class = event.class;
        forms.into_iter().filter(move |(letter, ..)| self.has(*letter) && self.has(class)).map(
            move |(_, form, suffix, payload)| {
                let channel = [channel_prefix(form, database).as_bytes(), &suffix].concat().into();
                Message { is_sharded: false, channel, payload }
            },
        )
    }
}

fn bit(letter: u8) -> Option<u16> {
    LETTERS.iter().position(|known| *known == letter).map(|at| 1 << at)
}

fn channel_prefix(form: &str, database: usize) -> String {
    format!("__{form}@{database}__:")
}

/// Returns the databases whose events may match a topic, with bit N for database N. For a pattern it may return too many.
pub(super) fn databases_of(kind: TopicKind, name: &[u8]) -> u16 {
    if !matches!(name.first(), Some(b'_' | b'*' | b'?' | b'[' | b'\\')) {
        return 0;
    }
    let literal = if kind == TopicKind::Pattern { Glob::new(name).prefix() } else { vec![] };
    let may_match = |prefix: &[u8]| match kind {
        TopicKind::Channel => name.starts_with(prefix),
        TopicKind::Pattern => literal.starts_with(prefix) || prefix.starts_with(&literal),
        TopicKind::Shard => false,
    };
    let matches = |database: &usize| {
        ["keyspace", "keyevent"].iter().any(|form| may_match(channel_prefix(form, *database).as_bytes()))
    };
    (0..crate::DATABASES.len()).filter(matches).map(|database| 1 << database).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_is_reported_in_a_fixed_order() {
        for (given, reported) in [("", ""), ("KEA", "AKE"), ("Ex", "xE"), ("gKE", "gKE"), ("KEg$lshzxetd", "AKE")] {
            assert_eq!(EventFlags::parse(given.as_bytes()).unwrap().text(), reported);
        }
        assert_eq!(EventFlags::parse(b"Kq"), None);
    }

    #[test]
    fn setting_selects_classes_and_forms() {
        let event = KeyEvent { key: "k".into(), class: b'x', name: "expired" };
        let messages = |flags: &str| -> Vec<(Bytes, Bytes)> {
            let messages = EventFlags::parse(flags.as_bytes()).unwrap().messages(3, &event);
            messages.map(|message| (message.channel, message.payload)).collect()
        };
        assert_eq!(messages("Ex"), [("__keyevent@3__:expired".into(), "k".into())]);
        assert_eq!(messages("KA"), [("__keyspace@3__:k".into(), "expired".into())]);
        assert_eq!((messages("KEA").len(), messages("KEg").len(), messages("A").len()), (2, 0, 0));
    }

    #[test]
    fn topic_selects_databases() {
        assert_eq!(databases_of(TopicKind::Channel, b"__keyevent@2__:del"), 4);
        assert_eq!(databases_of(TopicKind::Channel, b"__key*"), 0);
        assert_eq!(databases_of(TopicKind::Shard, b"__keyevent@2__:del"), 0);
        assert_eq!(databases_of(TopicKind::Pattern, b"__keyspace@0__:user:*"), 1);
        assert_eq!(databases_of(TopicKind::Pattern, b"__key*__:*"), u16::MAX);
        assert_eq!(databases_of(TopicKind::Pattern, b"news*"), 0);
    }
}

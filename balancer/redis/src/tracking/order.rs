//! Places invalidations among the replies of a connection. Pure.
//!
//! An invalidation precedes the next reply, unless that is to a command which has written its keys: as in Redis, it then
//! follows directly. It also follows each reply that has read one of its keys, and was in flight when it arrived.

use super::route::{Invalidation, Route};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum memory of the invalidations that wait for the replies of a connection. Above it, all keys are invalidated.
const HELD_BYTES_MAX: usize = 256 << 10;

/// Invalidations that must be sent now.
type Due = Vec<(Arc<Route>, Invalidation)>;

/// The order of a connection's replies.
pub(crate) trait ReplyOrder: std::fmt::Debug + Send + Sync {
    /// Sends an invalidation at its places among the replies.
    fn place(&self, route: &Arc<Route>, invalidation: Invalidation);
}

/// The keys of a reply's command. Databases are not told apart, as in the messages.
#[derive(Debug, Default)]
pub(crate) struct ReplyKeys {
    /// The keys that the client may cache.
    pub(crate) read: BTreeSet<Bytes>,
    pub(crate) written: BTreeSet<Bytes>,
    pub(crate) replaces_all: bool,
}

impl ReplyKeys {
    fn has_caused(&self, invalidation: &Invalidation) -> bool {
        self.replaces_all || keys_of(invalidation).is_some_and(|keys| keys.iter().all(|key| self.written.contains(key)))
    }

    /// Returns the part of an invalidation that applies to the keys that were read.
    fn outdated_by(&self, invalidation: &Invalidation) -> Option<Invalidation> {
        self.read.first()?;
        let (Invalidation::Read(database, keys) | Invalidation::Matched(database, keys)) = invalidation else {
            return Some(Invalidation::All);
        };
        let keys = Vec::from_iter(keys.iter().filter(|key| self.read.contains(*key)).cloned());
        (!keys.is_empty()).then_some(Invalidation::Read(*database, keys))
    }
}

/// Invalidations that have arrived while replies were in flight.
#[derive(Debug, Default)]
pub(crate) struct HeldInvalidations {
    held: Vec<Held>,
    bytes: usize,
}

#[derive(Debug)]
struct Held {
    route: Arc<Route>,
    invalidation: Invalidation,
    /// The number of commands that were started before it arrived.
    started: u64,
    is_sent: bool,
}

impl HeldInvalidations {
    /// Holds an invalidation until the replies to `started` commands are sent.
    pub(crate) fn push(&mut self, started: u64, route: &Arc<Route>, invalidation: Invalidation, is_sent: bool) {
        let mut held = Held { route: route.clone(), invalidation, started, is_sent };
        if self.bytes + bytes_of(&held.invalidation) > HELD_BYTES_MAX {
            *self = Self::default();
            held = Held { invalidation: Invalidation::All, is_sent: false, ..held };
        }
        self.bytes += bytes_of(&held.invalidation);
        self.held.push(held);
    }

    /// Returns what precedes a reply.
    pub(crate) fn before(&mut self, reply: &ReplyKeys) -> Due {
        let mut due = Vec::new();
        for held in self.held.iter_mut().filter(|held| !held.is_sent && !reply.has_caused(&held.invalidation)) {
            held.is_sent = true;
            due.push((held.route.clone(), held.invalidation.clone()));
        }
        due
    }

    /// Returns what follows a reply, with which `sent` replies are sent.
    pub(crate) fn after(&mut self, reply: &ReplyKeys, sent: u64) -> Due {
        let mut due = Vec::new();
        self.held.retain_mut(|Held { route, invalidation, started, is_sent }| {
            let part = if *is_sent { reply.outdated_by(invalidation) } else { Some(invalidation.clone()) };
            due.extend(part.map(|part| (route.clone(), part)));
            *is_sent = true;
            if *started <= sent {
                self.bytes -= bytes_of(invalidation);
            }
            *started > sent
        });
        due
    }
}

fn keys_of(invalidation: &Invalidation) -> Option<&[Bytes]> {
    match invalidation {
        Invalidation::Read(_, keys) | Invalidation::Matched(_, keys) => Some(keys),
        Invalidation::All => None,
    }
}

fn bytes_of(invalidation: &Invalidation) -> usize {
    let keys = keys_of(invalidation).unwrap_or_default();
    size_of::<Held>() + keys.iter().map(|key| size_of::<Bytes>() + key.len()).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tracking::route::tests::closed_route;

    /// Returns the order of invalidations (`i`) and replies, which read (`r`), write (`w`) or do not use (`-`) the key.
    fn order(key_bytes: usize, started: u64, replies: &str) -> String {
        let key = Bytes::from(vec![0; key_bytes]);
        let mut held = HeldInvalidations::default();
        held.push(started, &closed_route(), Invalidation::Read(0, vec![key.clone()]), false);
        assert!(held.bytes <= HELD_BYTES_MAX);
        let mut sent = String::new();
        for (count, kind) in (1..).zip(replies.chars()) {
            let keys = |wanted| BTreeSet::from_iter((kind == wanted).then(|| key.clone()));
            let reply = ReplyKeys { read: keys('r'), written: keys('w'), replaces_all: false };
            sent += &"i".repeat(held.before(&reply).len());
            sent.push(kind);
            sent += &"i".repeat(held.after(&reply, count).len());
        }
        assert_eq!(held.bytes, 0);
        sent
    }

    #[test]
    fn invalidation_precedes_replies_and_follows_old_values() {
        assert_eq!(order(1, 1, "-r"), "i-r");
        assert_eq!(order(1, 3, "-r-r"), "i-ri-r");
        assert_eq!(order(1, 2, "w-"), "wi-");
        assert_eq!(order(HELD_BYTES_MAX, 2, "wr"), "iwri");
    }
}

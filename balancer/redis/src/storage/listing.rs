//! Lists of keys or channels that an evaluation can need besides its rows. Pure.

use crate::resp::glob::Glob;
use crate::storage::rows::Message;
use bytes::Bytes;
use std::fmt::Debug;

/// The subscriptions of the cluster.
pub(crate) trait Subscribers: Debug + Send + Sync {
    /// Returns the number of clients that would receive a message.
    fn receivers(&self, message: &Message) -> i64;
}

/// A command in a transaction whose reply does not come from its rows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Listing {
    Keys(KeyListing),
    /// PUBSUB, with its arguments.
    Channels(Vec<Bytes>),
}

/// A read-only command on all keys of a database.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum KeyListing {
    /// SCAN: a page of keys.
    Scan { cursor: u64, pattern: Glob, count: u32, kind: Option<Bytes> },
    /// KEYS.
    Keys { pattern: Glob },
    /// RANDOMKEY.
    Random,
    /// DBSIZE.
    Size,
}

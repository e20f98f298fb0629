//! Lists of keys or channels that an evaluation can need besides its rows. Pure.

use crate::resp::glob::Glob;
use crate::resp::reply::Reply;
use crate::storage::rows::Message;
use bytes::Bytes;
use shkv_client::KeyRange;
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
    /// One of the stored keys that RANDOMKEY may return. Each call has its own seed.
    Candidate {
        seed: u64,
    },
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

impl KeyListing {
    /// Returns the prefix of all keys that it can find.
    pub(crate) fn prefix(&self) -> Vec<u8> {
        match self {
            Self::Scan { pattern, .. } | Self::Keys { pattern } => pattern.prefix(),
            Self::Random | Self::Size => vec![],
        }
    }

    /// Returns the SCAN that continues this one, whose result is `listed`.
    pub(crate) fn after(&self, listed: &Listed) -> Option<Self> {
        let (Self::Scan { pattern, count, kind, .. }, Listed::Keys(KeyPage { cursor: cursor @ 1.., .. })) =
            (self, listed)
        else {
            return None;
        };
        Some(Self::Scan { cursor: *cursor, pattern: pattern.clone(), count: *count, kind: kind.clone() })
    }
}

/// The result of a listing, without the writes of its transaction.
#[derive(Debug)]
pub(crate) enum Listed {
    /// The result of KEYS or SCAN.
    Keys(KeyPage),
    Reply(Reply),
}

/// All matching keys of a range.
#[derive(Debug)]
pub(crate) struct KeyPage {
    pub(crate) keys: Vec<Bytes>,
    pub(crate) range: KeyRange,
    /// The cursor of SCAN for the next range; 0 after the last one.
    pub(crate) cursor: u64,
}

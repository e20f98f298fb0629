//! Lists of keys or channels that an evaluation can need besides its rows. Pure.

use crate::resp::glob::Glob;
use bytes::Bytes;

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

//! The keys that a transaction has read and written, for clients that cache its replies. Pure.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The keys of a transaction's commands, including the commands that its scripts have called.
#[derive(Clone, Debug, Default)]
pub(crate) struct Footprint {
    /// Keys of the commands that only read.
    pub(crate) read: BTreeMap<Bytes, Validity>,
    /// Keys of the other commands.
    pub(crate) written: BTreeSet<Bytes>,
}

/// What ends the validity of a reply that depends on a row.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Validity {
    /// Revision of the row's shard up to which the reply reflects all changes. `None` if the reply may be outdated already.
    pub(crate) revision: Option<u64>,
    /// Time until the row expires.
    pub(crate) ttl: Option<Duration>,
    /// Time until the first field of a hash expires.
    pub(crate) field_ttl: Option<Duration>,
}

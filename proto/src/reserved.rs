//! The keys and keyspaces that shkv reserves for itself. No other file defines any. Pure.
//!
//! Each reserved key starts with [`PREFIX`], which no UTF-8 text starts with, and continues with the letter of a
//! [`RedisRow`], or with `i` and the letter of a [`HiddenRow`]. The order of the letters is part of the stored format:
//! the ranges below depend on it.

use std::ops::Range;

/// Start of all reserved keys.
pub const PREFIX: &[u8] = b"\xff\xffshkv";
/// All reserved keys.
pub const KEYS: Range<&[u8]> = PREFIX..b"\xff\xffshkw";

// ---------------------------------------------------------------------------------------------- hidden rows

/// Prefix of all hidden rows.
pub const HIDDEN_START: &[u8] = b"\xff\xffshkvi";
/// The key after all hidden rows.
pub const HIDDEN_END: &[u8] = b"\xff\xffshkvj";
/// Length of [`HiddenRow::prefix`].
pub const HIDDEN_PREFIX_BYTES: usize = HIDDEN_START.len() + 1;

/// The kinds of rows that nodes omit from scans, counts, watches and sizes. Capital letters are for
/// [etcd keyspaces](crate::etcd::rows), small ones for [idempotency keys](crate::idempotency).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum HiddenRow {
    /// Attaches an etcd key to a lease.
    EtcdAttachment = b'A',
    /// The state of an etcd key.
    EtcdIndex = b'I',
    /// An etcd lease.
    EtcdLease = b'L',
    /// Marks an etcd keyspace.
    EtcdMarker = b'M',
    /// The position of the event that has the value which an earlier event lacks.
    EtcdSuccessor = b'S',
    /// The event of a revision that consists of one put.
    EtcdSinglePut = b'X',
    /// An event of any other revision.
    EtcdEvent = b'Y',
    /// The fingerprints of the requests that have used an idempotency key. A balancer writes it, to the shard of the
    /// row's own key.
    Claim = b'c',
    /// The outcome of a write. The state machine writes it together with the write, in the same shard, whichever keys
    /// that shard has.
    Outcome = b'o',
    /// The response to a request that is not a single write. A balancer writes it, to the shard of the row's own key.
    Response = b'r',
}

/// The keys of all hidden rows of an etcd keyspace.
pub const ETCD_ROWS: Range<&[u8]> = b"\xff\xffshkviA"..b"\xff\xffshkviZ";
/// The keys of the only hidden rows that backups contain.
pub const BACKED_UP: Range<&[u8]> = ETCD_ROWS.start..b"\xff\xffshkviN";
/// The key of the row that marks an etcd keyspace.
pub const ETCD_MARKER: &[u8] = &HiddenRow::EtcdMarker.prefix();
/// The keys of the rows of etcd leases.
pub const ETCD_LEASES: Range<&[u8]> = HiddenRow::EtcdLease.prefix().as_slice()..ETCD_MARKER;

impl HiddenRow {
    /// Returns the start of the keys of this kind.
    #[must_use]
    pub const fn prefix(self) -> [u8; HIDDEN_PREFIX_BYTES] {
        followed_by(HIDDEN_START, self as u8)
    }

    /// Returns the key of this kind for a number, such as the hash of an idempotency key.
    #[must_use]
    pub fn key(self, number: u64) -> [u8; HIDDEN_PREFIX_BYTES + size_of::<u64>()] {
        let mut key = [0; _];
        let (prefix, rest) = key.split_at_mut(HIDDEN_PREFIX_BYTES);
        prefix.copy_from_slice(&self.prefix());
        rest.copy_from_slice(&number.to_be_bytes());
        key
    }

    /// Returns whether `key` is that of a row of this kind.
    #[must_use]
    pub fn has_key(self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix())
    }
}

/// Returns whether `key` is that of a hidden row.
#[must_use]
pub fn is_hidden(key: &[u8]) -> bool {
    key.starts_with(HIDDEN_START)
}

// ---------------------------------------------------------------------------------------------- rows of Redis

/// The kinds of rows that the Redis front end keeps for itself. Nodes treat them like the rows of clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum RedisRow {
    /// The position of a cursor of `SCAN`.
    Cursor = b'c',
    /// Names the key that owns the pages of a large collection.
    PageOwner = b'o',
    /// A page of a large collection.
    Page = b'p',
}

/// The keys of the pages of large Redis collections, and of their owners. Ranges of other clients skip them.
pub const PAGE_ROWS: Range<&[u8]> = RedisRow::PageOwner.prefix().as_slice()..b"\xff\xffshkvq";

/// The keys that remain when a keyspace is emptied: cursors and hidden rows.
pub const KEPT_BY_EMPTYING: Range<&[u8]> = PREFIX..HIDDEN_END;

impl RedisRow {
    /// Returns the start of the keys of this kind.
    #[must_use]
    pub const fn prefix(self) -> [u8; PREFIX.len() + 1] {
        followed_by(PREFIX, self as u8)
    }
}

const fn followed_by<const N: usize>(start: &[u8], letter: u8) -> [u8; N] {
    let mut key = [letter; N];
    key.split_at_mut(N - 1).0.copy_from_slice(start);
    key
}

// ---------------------------------------------------------------------------------------------- keyspaces

/// The keyspace whose one shard orders the messages and subscriptions of Redis clients.
pub const REDIS_CHANNELS: &str = "redis-channels";
/// The keyspace in which the balancers share the cursors of Redis clients.
pub const REDIS_CURSORS: &str = "redis-cursors";
/// The keyspace of the libraries of Redis functions.
pub const REDIS_FUNCTIONS: &str = "redis-functions";
/// Key of the row in [`REDIS_FUNCTIONS`] that changes with each change of a library.
pub const FUNCTIONS_STAMP: &[u8] = b"stamp";
/// The keyspace in which the balancers take turns at busy Redis keys.
pub const REDIS_TURNS: &str = "redis-turns";
/// The keyspace in which `shkv migrate` records its copies.
pub const REDIS_MIGRATIONS: &str = "redis-migrations";
/// The keyspaces whose rows describe only the connections or the shards of their own cluster.
pub const TRANSIENT_KEYSPACES: [&str; 4] = [REDIS_CHANNELS, REDIS_CURSORS, REDIS_MIGRATIONS, REDIS_TURNS];
/// Keyspaces that hold the Redis databases 0 to 15. All but `default` are created at their first write.
pub const REDIS_DATABASES: [&str; 16] = [
    "default", "db1", "db2", "db3", "db4", "db5", "db6", "db7", "db8", "db9", "db10", "db11", "db12", "db13", "db14",
    "db15",
];

/// Returns whether Redis clients use the keyspace with this name.
#[must_use]
pub fn is_used_by_redis(name: &str) -> bool {
    REDIS_DATABASES.contains(&name) || [REDIS_CHANNELS, REDIS_CURSORS, REDIS_FUNCTIONS, REDIS_TURNS].contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::prefix_end;

    #[test]
    fn keys_have_their_released_form() {
        assert_eq!(HiddenRow::Outcome.key(0x0102), *b"\xff\xffshkvio\0\0\0\0\0\0\x01\x02");
        assert_eq!(ETCD_LEASES, &b"\xff\xffshkviL"[..]..b"\xff\xffshkviM");
        assert_eq!(PAGE_ROWS, &b"\xff\xffshkvo"[..]..b"\xff\xffshkvq");
        assert!(HiddenRow::Claim.has_key(&HiddenRow::Claim.key(7)));
        assert!(!HiddenRow::Outcome.has_key(&HiddenRow::Response.key(7)) && !is_hidden(HIDDEN_END));
    }

    #[test]
    fn ranges_end_after_their_prefixes() {
        assert_eq!(prefix_end(PREFIX).as_deref(), Some(KEYS.end));
        assert_eq!(prefix_end(HIDDEN_START).as_deref(), Some(HIDDEN_END));
        assert_eq!(prefix_end(&RedisRow::Page.prefix()).as_deref(), Some(PAGE_ROWS.end));
        assert_eq!(prefix_end(ETCD_MARKER).as_deref(), Some(BACKED_UP.end));
    }
}

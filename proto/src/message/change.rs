//! Rows that expire, and changes that a shard applies to one row on the server: add, append, set the expiry.
//!
//! The shard clock decides when a row expires. Only log entries change it, so all replicas agree. It goes back only
//! after all expired rows were removed, so none reappears.

use super::{Condition, RetryId};
use crate::ids::{HoldId, KeyspaceId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Expiry time of a row that never expires.
pub const NEVER: u64 = u64::MAX;

/// Requested expiry of a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Expiry {
    /// The row never expires.
    Never,
    /// The row expires this long after the write is applied.
    After {
        /// Milliseconds, at least one.
        ms: u64,
    },
    /// The row expires at this time. A time in the past removes the row at once.
    At {
        /// Milliseconds since 1970.
        unix_ms: u64,
    },
}

impl Expiry {
    /// Returns the expiry time in milliseconds since 1970, or [`NEVER`], for a write that is applied at `now`.
    #[must_use]
    pub fn at(self, now: u64) -> u64 {
        match self {
            Self::Never => NEVER,
            Self::After { ms } => now.saturating_add(ms),
            Self::At { unix_ms } => unix_ms,
        }
    }

    /// Checks that the expiry is not between the time of day and a shard clock that is ahead of it. Times near the
    /// shard clock pass, because they may have been computed from it.
    ///
    /// # Errors
    /// The text of the refusal: the write would remove a row that should exist.
    pub fn check_not_skipped(self, skipped_ms: &std::ops::Range<u64>) -> Result<(), String> {
        let refused = skipped_ms.start + 1..skipped_ms.end.saturating_sub(crate::limits::SHARD_CLOCK_LEAD_MS_MAX);
        match self {
            Self::At { unix_ms } if refused.contains(&unix_ms) => Err(format!(
                "the clock of the shard is {} s ahead, and has passed a fixed expiry time: see `shkv status`",
                (skipped_ms.end - skipped_ms.start) / 1_000
            )),
            Self::At { .. } | Self::After { .. } | Self::Never => Ok(()),
        }
    }
}

/// Condition on the current expiry of a row, for setting a new one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ExpireIf {
    /// Always set it.
    #[default]
    Always,
    /// Only if the row never expires.
    Unset,
    /// Only if the row expires.
    Set,
    /// Only if the new expiry is later.
    Later,
    /// Only if the new expiry is sooner.
    Sooner,
}

impl ExpireIf {
    /// Returns whether the expiry may change from `before` to `after`.
    #[must_use]
    pub fn allows(self, before: u64, after: u64) -> bool {
        match self {
            Self::Always => true,
            Self::Unset => before == NEVER,
            Self::Set => before != NEVER,
            Self::Later => after > before,
            Self::Sooner => after < before,
        }
    }
}

/// Head of [`crate::Kind::Change`]: operations on one row, applied atomically and in order. The tail is their values, concatenated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Change<'a> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The key.
    #[serde(serialize_with = "crate::codec::as_bytes")]
    pub key: &'a [u8],
    /// Condition on the row before the change.
    #[serde(borrow)]
    pub condition: Condition<'a>,
    /// Makes a retry idempotent; without an id, a repeated request may apply twice.
    pub id: Option<RetryId>,
    /// The operations, 1 to [`CHANGE_OPS_MAX`](crate::limits::CHANGE_OPS_MAX).
    pub ops: Vec<ChangeOp>,
}

/// Operation on a row. Each returns a number, see [`ChangeDone::results`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ChangeOp {
    /// Sets the value and clears the expiry, as a put does. Returns 1 if the row existed, else 0.
    Set {
        /// Bytes of the value in the tail.
        value_bytes: u32,
    },
    /// Adds to the value, an integer in decimal digits; a missing row counts as 0. Returns the sum.
    Add {
        /// Amount to add; may be negative.
        by: i64,
    },
    /// Appends bytes to the value. Returns its new length.
    Append {
        /// Bytes to append, in the tail.
        value_bytes: u32,
    },
    /// Removes the row. Returns 1 if it existed, else 0.
    Remove,
    /// Sets the expiry. Returns 1 if it was set, and 0 if the row does not exist or `only` does not hold.
    Expire {
        /// New expiry.
        expiry: Expiry,
        /// Condition on the current expiry.
        only: ExpireIf,
    },
    /// Appends the value, as the preceding operations have left it, to the response tail. Returns its length, or -1 without a row.
    Read,
    /// Replaces a range of bytes. Returns the new length. A missing row counts as an empty value; a value that is too short is refused.
    Splice {
        /// Offset of the replaced bytes.
        at: u32,
        /// Number of replaced bytes.
        replaced_bytes: u32,
        /// New bytes, in the tail.
        value_bytes: u32,
    },
    /// Refuses the whole change if the value starts with these bytes. Returns 0.
    RefusePrefix {
        /// Length of the prefix, in the tail.
        value_bytes: u32,
    },
}

impl ChangeOp {
    /// Returns the number of bytes in the request's tail that belong to this operation.
    #[must_use]
    pub fn value_bytes(&self) -> u32 {
        match self {
            Self::Set { value_bytes }
            | Self::Append { value_bytes }
            | Self::Splice { value_bytes, .. }
            | Self::RefusePrefix { value_bytes } => *value_bytes,
            Self::Add { .. } | Self::Remove | Self::Expire { .. } | Self::Read => 0,
        }
    }
}

/// Response head of a [`Change`]; the tail is the values that were read, concatenated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeDone {
    /// Revision of the shard after the change.
    pub revision: u64,
    /// Version of the row after the change, or `None` if it does not exist.
    pub version: Option<u64>,
    /// Expiry time of the row in milliseconds since 1970; `None` if it never expires.
    pub expires: Option<u64>,
    /// Time of the shard clock, in milliseconds since 1970.
    pub now: u64,
    /// One result for each operation, in order.
    pub results: Vec<i64>,
}

/// Response head of a [`crate::Kind::GetWithExpiry`], whose request head is a [`Get`](super::Get); the tail is the value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GetWithExpiryDone {
    /// Version of the row, or `None` if it does not exist.
    pub version: Option<u64>,
    /// Revision of the shard at the time of the read: the caller's causal token.
    pub revision: u64,
    /// Expiry time of the row in milliseconds since 1970; `None` if it never expires.
    pub expires: Option<u64>,
    /// Time of the shard clock, or of the node's clock if that is later, in milliseconds since 1970.
    pub now: u64,
}

/// Head of [`crate::Kind::ShardClock`], sent to the leader of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardClock {
    /// Keyspace of the shard.
    pub keyspace: KeyspaceId,
    /// What is done if the clock has a lead.
    pub step: ClockStep,
}

/// A step of a [`ShardClock`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClockStep {
    /// Changes nothing.
    Read,
    /// Stops the shard's time for [`crate::limits::CLOCK_HOLD_MS`].
    Hold {
        /// The time to stop at, if it is later by at most [`crate::limits::SHARD_CLOCK_LEAD_MS_MAX`].
        at_ms: u64,
    },
    /// Sets the clock back, if a hold still lasts and has no late keys.
    Reset {
        /// The hold during which the caller has removed the expired fields of all hashes.
        hold: HoldId,
    },
}

impl ClockStep {
    /// Stops the shard's time where it is.
    pub const HOLD: Self = Self::Hold { at_ms: 0 };
}

/// Response head of a [`ShardClock`], with the state after the step.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardClockDone {
    /// Time of the shard, in milliseconds since 1970.
    pub now_ms: u64,
    /// How far it is ahead of the time of day; 0 up to [`crate::limits::SHARD_CLOCK_LEAD_MS_MAX`].
    pub lead_ms: u64,
    /// The current hold.
    pub hold: Option<HoldId>,
    /// Number of times that a hash with expired fields was written during the hold.
    pub late_writes: u64,
    /// Some of the hashes that still have such fields, or get them from a prepared transaction.
    pub late_keys: Vec<Bytes>,
}

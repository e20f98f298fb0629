//! The ways in which a request can fail, and their form in a `Failed` frame.

use super::BuildInfo;
use crate::codec::{self, CodecError};
use crate::ids::{Epoch, KeyspaceId, NodeId};
use crate::reason::{Reason, released};
use serde::{Deserialize, Serialize};

/// Reason why a request was not carried out, or may not have been. Variants differ in what the receiver must do.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    /// Not done; a retry gives the same result. Report it to the caller.
    #[error("{text}")]
    Refusal {
        /// The kind of refusal.
        code: RefusalCode,
        /// What is wrong and what to do.
        text: String,
        /// Not part of the head. Read it with [`Failure::reason`].
        #[serde(skip)]
        reason: Option<Reason>,
    },
    /// Not done; another replica leads the shard. Retry there.
    #[error("the node is not the leader of the shard{}", hint.map(|node| format!("; node {node} may be")).unwrap_or_default())]
    NotLeader {
        /// The likely leader.
        hint: Option<NodeId>,
    },
    /// Not done; the node has no replica of the shard, or the key belongs to another shard. Refresh the map and retry.
    #[error("the node does not have the shard, or the shard does not contain the key (map epoch {epoch})")]
    WrongShard {
        /// Epoch of the node's map.
        epoch: Epoch,
    },
    /// Not done; retry later, here or on another member.
    #[error("busy: {text}")]
    Busy {
        /// Time to wait before the retry.
        retry_after_ms: u32,
        /// Reason.
        text: String,
    },
    /// Not done; the replica has not reached the revision of the caller's causal token yet.
    #[error("the replica is at revision {revision}, behind the causal token")]
    Behind {
        /// Revision of the replica.
        revision: u64,
    },
    /// The outcome is unknown: the request may have been carried out, or may still be. Retry a read or a write with an id; otherwise report
    /// it to the caller.
    #[error("outcome unknown: {text}")]
    Unknown {
        /// Reason.
        text: String,
    },
    /// Not done: a condition is not met.
    #[error("operation {operation}: condition not met, {}", version.map_or("no such row".into(), |v| format!("the row has version {v}")))]
    Condition {
        /// Index of the operation in the batch, from 0.
        operation: u32,
        /// Current version of the row, or `None` if it does not exist.
        version: Option<u64>,
    },
    /// Not done: the request conflicted with another transaction. Retry.
    #[error("aborted: {text}")]
    Aborted {
        /// The conflict.
        text: String,
        /// Not part of the head. Read it with [`Failure::reason`].
        #[serde(skip)]
        reason: Option<Reason>,
    },
}

/// Machine-readable reason of a [`Failure::Refusal`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RefusalCode {
    /// The body cannot be decoded, or is inconsistent.
    Malformed,
    /// The key is empty.
    KeyEmpty,
    /// The key exceeds its limit.
    KeyTooLarge,
    /// The value exceeds its limit.
    ValueTooLarge,
    /// The batch is empty or exceeds its limits.
    BatchLimits,
    /// No keyspace has this id or name.
    UnknownKeyspace,
    /// The peer belongs to another cluster.
    WrongCluster,
    /// The two sides have no protocol version in common.
    Version,
    /// The sender is not allowed to send this request.
    NotAllowed,
    /// The disk is full; reads and deletes still succeed.
    DiskFull,
    /// The node has not joined a cluster yet.
    NotBootstrapped,
    /// The request conflicts with the current state.
    Conflict,
    /// The named object does not exist.
    NotFound,
    /// The named object exists already.
    Exists,
    /// The request would lose the last replica of a shard, or its quorum.
    WouldLose,
    /// The node was removed from the cluster or replaced.
    Retired,
    /// The receiver does not support the request.
    Unsupported,
    /// The outcome of a retried write, or the requested part of the change history, is not stored any more.
    Forgotten,
}

/// Names of the ways in which a request can end, indexed by [`Failure::outcome`].
pub const OUTCOMES: [&str; 4] = ["done", "refused", "busy", "unknown"];

impl Failure {
    /// Decodes the head and the tail of a `Failed` frame.
    ///
    /// # Errors
    /// The head is invalid.
    pub fn decode(head: &[u8], tail: &[u8]) -> Result<Self, CodecError> {
        let failure: Self = codec::decode(head)?;
        Ok(match Reason::from_name(tail) {
            Some(reason) => failure.with_reason(reason),
            None => failure,
        })
    }

    /// Returns the tail of the `Failed` frame: the name of the reason, if there is one.
    #[must_use]
    pub fn tail(&self) -> &'static [u8] {
        self.reason().map_or(&[], |reason| reason.name().as_bytes())
    }

    /// Returns the reason of a refusal or an abort, if it has one.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Refusal { reason: Some(reason), .. } | Self::Aborted { reason: Some(reason), .. } => Some(*reason),
            _ => released::reason_of(self),
        }
    }

    /// Gives a refusal or an abort a reason. Other failures are returned unchanged.
    #[must_use]
    pub fn with_reason(mut self, new: Reason) -> Self {
        if let Self::Refusal { reason, .. } | Self::Aborted { reason, .. } = &mut self {
            *reason = Some(new);
        }
        self
    }

    /// Changes the text of a refusal, and keeps its code and its reason. Other failures are returned unchanged.
    #[must_use]
    pub fn map_refusal_text(self, change: impl FnOnce(&str) -> String) -> Self {
        match &self {
            Self::Refusal { code, text, .. } => {
                Self::Refusal { code: *code, text: change(text), reason: self.reason() }
            }
            _ => self,
        }
    }

    /// Returns the failure of a transaction that has met the locks of another one.
    #[must_use]
    pub fn locked() -> Self {
        Self::aborted("a key of the batch is locked by another transaction").with_reason(Reason::Locked)
    }

    /// Returns whether the reason is [`Reason::Locked`].
    #[must_use]
    pub fn is_locked(&self) -> bool {
        self.reason() == Some(Reason::Locked)
    }

    /// Creates the refusal of a write whose row starts with the prefix that the write excludes.
    #[must_use]
    pub fn refused_prefix(prefix: &[u8]) -> Self {
        let text = format!("the value begins with \"{}\"", prefix.escape_ascii());
        Self::refusal(RefusalCode::Conflict, text).with_reason(Reason::RefusedPrefix)
    }

    /// Returns the index of this failure in [`OUTCOMES`].
    #[must_use]
    pub const fn outcome(&self) -> usize {
        match self {
            Self::Refusal { .. } | Self::Condition { .. } => 1,
            Self::Busy { .. }
            | Self::NotLeader { .. }
            | Self::WrongShard { .. }
            | Self::Behind { .. }
            | Self::Aborted { .. } => 2,
            Self::Unknown { .. } => 3,
        }
    }

    /// Creates a [`Failure::Refusal`].
    #[must_use]
    pub fn refusal(code: RefusalCode, text: impl Into<String>) -> Self {
        Self::Refusal { code, text: text.into(), reason: None }
    }

    /// Creates a [`Failure::Aborted`].
    #[must_use]
    pub fn aborted(text: impl Into<String>) -> Self {
        Self::Aborted { text: text.into(), reason: None }
    }

    /// Creates the refusal of bytes that cannot be decoded.
    #[must_use]
    pub fn malformed(error: &CodecError) -> Self {
        Self::refusal(RefusalCode::Malformed, error.to_string())
    }

    /// Creates the refusal of a request kind that this build does not support.
    #[must_use]
    pub fn unsupported() -> Self {
        let text = format!("this member runs shkv {}, which does not support the request", BuildInfo::current().build);
        Self::refusal(RefusalCode::Unsupported, text)
    }

    /// Creates the refusal for a keyspace that is not in the map.
    #[must_use]
    pub fn unknown_keyspace(keyspace: KeyspaceId) -> Self {
        Self::refusal(RefusalCode::UnknownKeyspace, format!("there is no keyspace {keyspace}"))
    }

    /// Creates a [`Failure::Unknown`].
    #[must_use]
    pub fn unknown(text: impl Into<String>) -> Self {
        Self::Unknown { text: text.into() }
    }
}

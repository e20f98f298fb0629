//! Causal tokens: the revision of each shard that a client has seen. They make reads from any replica causal. Pure.

use shkv_proto::ShardId;
use shkv_proto::message;
use shkv_proto::route::Routes;
use shkv_proto::token::{self, PREFIX};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// The consistency of a read.
///
/// ```
/// use shkv_client::Consistency;
///
/// assert_eq!(Consistency::default(), Consistency::Linearizable);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Consistency {
    /// Returns the effect of every write that was acknowledged before the read started.
    #[default]
    Linearizable,
    /// Reads from any replica that has applied the revisions in the client's [`Token`]. Returns at least the state that
    /// the client has seen.
    Causal,
    /// Reads the current state of any replica, which may be old.
    Eventual,
}

impl From<message::Consistency> for Consistency {
    fn from(consistency: message::Consistency) -> Self {
        match consistency {
            message::Consistency::Linearizable => Self::Linearizable,
            message::Consistency::Causal { .. } => Self::Causal,
            // A snapshot may be arbitrarily old.
            message::Consistency::Eventual | message::Consistency::Snapshot { .. } => Self::Eventual,
        }
    }
}

/// A causal token: for each shard, the highest revision that the token's holder has seen.
///
/// Its text form can be passed to another process. The form in the HTTP header `shkv-token` can be parsed, too. A token
/// is only valid in the cluster that it comes from.
///
/// In rare cases, a shard has not yet applied a transaction when [`commit`](crate::Txn::commit) returns. The token then lacks that shard's
/// new revision, and a causal read may miss the transaction's writes to the shard. A linearizable read always sees them.
///
/// ```
/// use shkv_client::Token;
///
/// let mut mine: Token = "shkv1.1:40.2:7".parse().unwrap();
/// let theirs: Token = "shkv1.1:38.3:9".parse().unwrap();
/// mine.merge(&theirs);
/// assert_eq!(mine.to_string(), "shkv1.1:40.2:7.3:9");
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Token {
    seen: BTreeMap<ShardId, u64>,
}

/// The text is not a valid token.
///
/// ```
/// let error = "nonsense".parse::<shkv_client::Token>().unwrap_err();
/// assert!(error.to_string().contains("nonsense"));
/// ```
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid token {0:?}: expected one from an earlier call, such as {PREFIX}.1:40.2:7")]
pub struct TokenError(String);

impl Token {
    /// Returns the highest revision seen for a shard, or 0 if the token does not contain the shard.
    ///
    /// ```
    /// let token: shkv_client::Token = "shkv1.1:40".parse().unwrap();
    /// assert_eq!((token.revision(1), token.revision(2)), (40, 0));
    /// ```
    #[must_use]
    pub fn revision(&self, shard: u32) -> u64 {
        self.seen.get(&ShardId(shard)).copied().unwrap_or(0)
    }

    /// Merges another token into this one: takes the higher revision of each shard.
    ///
    /// ```
    /// let mut token = shkv_client::Token::default();
    /// token.merge(&"shkv1.4:2".parse().unwrap());
    /// assert_eq!(token.revision(4), 2);
    /// ```
    pub fn merge(&mut self, other: &Self) {
        for (shard, revision) in &other.seen {
            self.observe(*shard, *revision);
        }
    }

    /// Converts the token to the start positions of a watch.
    pub(crate) fn positions(&self) -> &BTreeMap<ShardId, u64> {
        &self.seen
    }

    /// Creates a token from the positions of a watch.
    pub(crate) fn of_positions(positions: &BTreeMap<ShardId, u64>) -> Self {
        let mut token = Self::default();
        positions.iter().for_each(|(shard, revision)| token.observe(*shard, *revision));
        token
    }

    /// Adds the revision of a shard. Revision 0 is ignored.
    pub(crate) fn observe(&mut self, shard: ShardId, revision: u64) {
        if revision > 0 {
            let seen = self.seen.entry(shard).or_default();
            *seen = revision.max(*seen);
        }
    }
}

/// Returns the consistency to request from `shard`. For a causal read it contains the shard's revision in `token`.
pub(crate) fn required_consistency(
    wanted: Consistency,
    token: &BTreeMap<ShardId, u64>,
    routes: &Routes,
    shard: ShardId,
) -> message::Consistency {
    let newest = token.last_key_value().map(|(shard, _)| *shard);
    match wanted {
        Consistency::Linearizable => message::Consistency::Linearizable,
        Consistency::Eventual => message::Consistency::Eventual,
        // A request has room for the revision of one shard only. And if the map is older than the token, only the leader detects that a
        // reshard has moved the key.
        Consistency::Causal
            if shard == ShardId::UNROUTED || routes.may_be_too_old(newest, |shard| token.contains_key(&shard)) =>
        {
            message::Consistency::Linearizable
        }
        Consistency::Causal => message::Consistency::Causal { revision: token.get(&shard).copied().unwrap_or(0) },
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(PREFIX)?;
        self.seen.iter().try_for_each(|(shard, revision)| write!(f, ".{}:{revision}", shard.0))
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let seen = token::parse(text).filter(|_| !text.trim().is_empty());
        let mut token = Self::default();
        for (shard, revision) in seen.ok_or_else(|| TokenError(text.chars().take(64).collect()))? {
            token.observe(shard, revision);
        }
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_the_higher_revision_of_each_shard() {
        let parse = |text: &str| text.parse::<Token>().unwrap();
        for (one, other) in [("shkv1.1:5.2:1", "shkv1.1:3.3:9"), ("shkv1", "shkv1.1:5.2:1.3:9")] {
            let (mut left, mut right) = (parse(one), parse(other));
            left.merge(&parse(other));
            right.merge(&parse(one));
            assert_eq!(left, right, "order does not matter");
            assert_eq!(left.to_string(), "shkv1.1:5.2:1.3:9");
        }
    }

    #[test]
    fn invalid_tokens_are_refused() {
        assert_eq!("1:5,2:1".parse::<Token>().unwrap().to_string(), "shkv1.1:5.2:1", "the form in the HTTP header");
        for text in ["", "shkv2.1:1", "shkv1.1", "shkv1.a:1", "shkv1.1:-1", "shkv1..", "1", "shkv1.4294967296:1"] {
            assert!(text.parse::<Token>().is_err(), "{text}");
        }
    }
}

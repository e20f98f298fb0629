//! Requests of operators about access tokens. Tokens are recorded only for listing and revocation; members verify a token without its
//! record.

use crate::access::{AccessId, Grant};
use serde::{Deserialize, Serialize};

/// Head of [`crate::Kind::Access`], sent to a balancer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AccessRequest {
    /// Lists the recorded tokens.
    List,
    /// Records a new token.
    Record(Grant),
    /// Revokes a token.
    Revoke {
        /// Its id, or its name if that is unique.
        token: String,
    },
    /// Like `List`, but the tail of the response is an [`AccessSigner`] for each token.
    Export,
}

/// Response head of an [`AccessRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessDone {
    /// The tokens that were listed, recorded or revoked.
    pub tokens: Vec<AccessInfo>,
}

/// Record of a token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessInfo {
    /// Its claims.
    pub grant: Grant,
    /// Time of the record, in seconds since 1970.
    pub recorded_unix_s: u64,
    /// Time of the revocation, in seconds since 1970; `None` if it was not revoked.
    pub revoked_unix_s: Option<u64>,
}

/// Tail of an [`AccessRequest::Record`].
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessSigner {
    /// Id of the secret that signed the token, as returned by `AccessToken::secret_id`.
    pub secret: String,
}

/// Tail of the response to an [`AccessRequest::List`].
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessStale {
    /// Tokens that were signed with a secret that is no longer accepted.
    pub tokens: Vec<AccessId>,
}

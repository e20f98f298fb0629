//! The errors of requests on a [link](crate::link).

use shkv_proto::message::Failure;

/// Reason why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The request was not sent, so it was certainly not carried out.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The connection was lost after the request was sent. The outcome is unknown.
    #[error("connection lost: {0}")]
    Lost(String),
    /// No response arrived before the deadline. The outcome is unknown.
    #[error("no response before the deadline")]
    Expired,
}

/// Error of a call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The connection failed.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The peer responded with a failure.
    #[error(transparent)]
    Failure(#[from] Failure),
}

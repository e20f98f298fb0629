//! The errors of requests on a [link](crate::link).

use parking_lot::Mutex;
use shkv_proto::Frame;
use shkv_proto::message::Failure;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Reason why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The request was not sent, so it was certainly not carried out.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The connection was lost after the request was sent, or its node is silent. The outcome is unknown.
    #[error("connection lost: {0}")]
    Lost(Loss),
    /// No response arrived before the deadline. The outcome is unknown.
    #[error("no response before the deadline")]
    Expired,
}

/// Why a link has stopped waiting for a response. Losses with the same reason are equal.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Loss {
    reason: String,
    late_response: Arc<Mutex<Option<oneshot::Receiver<Frame>>>>,
}

impl Loss {
    /// Returns the loss of a request whose node is silent, but may only be slow.
    pub(crate) fn with_late_response(reason: String, response: oneshot::Receiver<Frame>) -> Self {
        Self { reason, late_response: Arc::new(Mutex::new(Some(response))) }
    }

    /// Takes the receiver of the response, which it gets if the request still succeeds before its deadline.
    pub(crate) fn take_late_response(&self) -> Option<oneshot::Receiver<Frame>> {
        self.late_response.lock().take()
    }
}

impl From<&str> for Loss {
    fn from(reason: &str) -> Self {
        Self { reason: reason.to_owned(), late_response: Arc::default() }
    }
}

impl PartialEq for Loss {
    fn eq(&self, other: &Self) -> bool {
        self.reason == other.reason
    }
}

impl Eq for Loss {}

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

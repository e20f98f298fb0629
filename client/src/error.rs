//! The errors of calls, sorted by what the caller must do.

use shkv_proto::message::{Failure, RefusalCode};

/// Why a call has failed.
///
/// ```
/// use shkv_client::Error;
///
/// fn may_send_again(error: &Error) -> bool {
///     match error {
///         Error::Refused { .. } => false,     // the same would happen again
///         Error::Condition { .. } => false,   // the row is not in the expected state
///         Error::Unavailable { .. } => true,  // certainly not done
///         Error::Unknown { .. } => false,     // read first: it may have been done
///     }
/// }
/// assert!(may_send_again(&Error::Unavailable { text: "no leader".into() }));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Not executed, and a retry would be refused again. The text explains what is wrong and what to do.
    #[error("{text}")]
    Refused {
        /// The reason, for programs.
        code: RefusalCode,
        /// The reason, for people.
        text: String,
    },
    /// Not executed: a condition of the write does not hold.
    #[error("{}", condition_text(*operation, *version))]
    Condition {
        /// Index of the operation in a batch, starting at 0.
        operation: u32,
        /// The row's version; `None` if the row does not exist.
        version: Option<u64>,
    },
    /// Not executed before the deadline. The call can be repeated.
    #[error("unavailable, certainly not done: {text}")]
    Unavailable {
        /// The reason.
        text: String,
    },
    /// The outcome is unknown: the write may have been applied, or may still be applied later. Read the rows to find out.
    #[error("outcome unknown, it may have been done: {text}")]
    Unknown {
        /// What happened.
        text: String,
    },
}

/// The `operation` of the condition that a lock is free.
const LOCK_OPERATION: u32 = u32::MAX;

fn condition_text(operation: u32, version: Option<u64>) -> String {
    match (operation, version) {
        (LOCK_OPERATION, _) => "the lock is busy: another client still holds it after the wait".into(),
        (_, Some(version)) => {
            format!("operation {operation}: the condition does not hold, the row has version {version}")
        }
        (_, None) => format!("operation {operation}: the condition does not hold, the key has no row"),
    }
}

impl Error {
    pub(crate) fn lock_busy(version: Option<u64>) -> Self {
        Self::Condition { operation: LOCK_OPERATION, version }
    }

    /// Returns whether another client still held a lock at the end of the [wait](crate::Lock::wait).
    #[must_use]
    pub fn is_lock_busy(&self) -> bool {
        matches!(self, Self::Condition { operation: LOCK_OPERATION, .. })
    }

    pub(crate) fn refused(code: RefusalCode, text: impl Into<String>) -> Self {
        Self::Refused { code, text: text.into() }
    }

    pub(crate) fn unavailable(text: impl Into<String>) -> Self {
        Self::Unavailable { text: text.into() }
    }

    /// Returns the code of a refusal; `None` for other errors.
    ///
    /// ```
    /// let error = shkv_client::Error::Unknown { text: "connection lost".into() };
    /// assert_eq!(error.code(), None);
    /// ```
    #[must_use]
    pub fn code(&self) -> Option<RefusalCode> {
        match self {
            Self::Refused { code, .. } => Some(*code),
            Self::Condition { .. } | Self::Unavailable { .. } | Self::Unknown { .. } => None,
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refusal { code, text, .. } => Self::Refused { code, text },
            Failure::Condition { operation, version } => Self::Condition { operation, version },
            Failure::Busy { text, .. } => Self::Unavailable { text },
            Failure::Unknown { text } => Self::Unknown { text },
            Failure::NotLeader { .. }
            | Failure::WrongShard { .. }
            | Failure::Behind { .. }
            | Failure::Aborted { .. } => Self::Unavailable { text: failure.to_string() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::Epoch;

    #[test]
    fn only_unknown_failures_are_unknown_outcomes() {
        let not_done = [
            Failure::NotLeader { hint: None },
            Failure::WrongShard { epoch: Epoch(1) },
            Failure::Busy { retry_after_ms: 1, text: "x".into() },
            Failure::Behind { revision: 1 },
            Failure::aborted("x"),
            Failure::aborted("x"),
        ];
        for failure in not_done {
            assert!(matches!(Error::from(failure), Error::Unavailable { .. }));
        }
        assert!(matches!(Error::from(Failure::unknown("x")), Error::Unknown { .. }));
        let refused = Error::from(Failure::refusal(RefusalCode::DiskFull, "x"));
        assert_eq!(refused.code(), Some(RefusalCode::DiskFull));
    }
}

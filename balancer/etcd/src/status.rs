//! Errors of calls. Clients compare their codes and texts, so they are etcd's wherever it has the error. Pure.

use hyper::StatusCode;
use shkv_proto::etcd::{self, EtcdError};
use shkv_proto::message::{Failure, RefusalCode};
use std::borrow::Cow;

/// A status code of gRPC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Code {
    Unknown = 2,
    InvalidArgument = 3,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Unavailable = 14,
    Unauthenticated = 16,
}

impl Code {
    /// Returns the status with which the JSON gateway reports the code.
    pub(crate) fn http(self) -> StatusCode {
        match self {
            Self::InvalidArgument | Self::OutOfRange => StatusCode::BAD_REQUEST,
            Self::Unknown => StatusCode::INTERNAL_SERVER_ERROR,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::PermissionDenied => StatusCode::FORBIDDEN,
            Self::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Self::FailedPrecondition => StatusCode::PRECONDITION_FAILED,
            Self::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
        }
    }
}

/// The error of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Status {
    pub(crate) code: Code,
    pub(crate) text: Cow<'static, str>,
}

macro_rules! statuses {
    ($($name:ident = $code:ident $text:literal;)*) => {
        impl Status {
            $(pub(crate) const $name: Self = Self { code: Code::$code, text: Cow::Borrowed($text) };)*
        }
    };
}

statuses! {
    EMPTY_KEY = InvalidArgument "etcdserver: key is not provided";
    KEY_NOT_FOUND = InvalidArgument "etcdserver: key not found";
    VALUE_PROVIDED = InvalidArgument "etcdserver: value is provided";
    LEASE_PROVIDED = InvalidArgument "etcdserver: lease is provided";
    TOO_MANY_OPS = InvalidArgument "etcdserver: too many operations in txn request";
    DUPLICATE_KEY = InvalidArgument "etcdserver: duplicate key given in txn request";
    REQUEST_TOO_LARGE = InvalidArgument "etcdserver: request is too large";
    USER_EMPTY = InvalidArgument "etcdserver: user name is empty";
    AUTH_FAILED = InvalidArgument "etcdserver: authentication failed, invalid user ID or password";
    COMPACTED = OutOfRange "etcdserver: mvcc: required revision has been compacted";
    FUTURE_REVISION = OutOfRange "etcdserver: mvcc: required revision is a future revision";
    TTL_TOO_LARGE = OutOfRange "etcdserver: too large lease TTL";
    NO_SPACE = ResourceExhausted "etcdserver: mvcc: database space exceeded";
    TOO_MANY_REQUESTS = ResourceExhausted "etcdserver: too many requests";
    RESPONSE_TOO_LARGE = ResourceExhausted "shkv: the response is too large; read the range in pages, with a limit";
    LEASE_NOT_FOUND = NotFound "etcdserver: requested lease not found";
    LEASE_EXISTS = FailedPrecondition "etcdserver: lease already exists";
    AUTH_NOT_ENABLED = FailedPrecondition "etcdserver: authentication is not enabled";
    PERMISSION_DENIED = PermissionDenied "etcdserver: permission denied";
    INVALID_TOKEN = Unauthenticated "etcdserver: invalid auth token";
    NO_LEADER = Unavailable "etcdserver: no leader";
    LEADER_CHANGED = Unavailable "etcdserver: leader changed";
    STOPPED = Unavailable "etcdserver: server stopped";
    TIMED_OUT = Unavailable "etcdserver: request timed out";
    NOT_READ = Unavailable "shkv: the client does not read this call, and others need the memory";
    UNKNOWN_SERVICE = NotFound "unknown service";
    NO_SNAPSHOTS = Unimplemented "shkv: etcd's snapshots are not implemented; use `shkv backup`";
    SESSION_EXPIRED = Unknown "mutex: session is expired";
    NOT_ELECTED = Unknown "election: not leader";
    NOBODY_ELECTED = Unknown "election: no leader";
    LEADER_KEY_MISSING = Unknown "\"leader\" field must be provided";
}

impl Status {
    /// Returns an error that etcd does not have.
    pub(crate) fn own(code: Code, text: impl std::fmt::Display) -> Self {
        Self { code, text: format!("shkv: {text}").into() }
    }

    /// Returns the error of a request that cannot be decoded, or is inconsistent.
    pub(crate) fn invalid(text: impl std::fmt::Display) -> Self {
        Self::own(Code::InvalidArgument, text)
    }
}

impl From<EtcdError> for Status {
    fn from(error: EtcdError) -> Self {
        match error {
            EtcdError::NotEnabled => Self::LEADER_CHANGED, // a restore has started; the next call finds its result
            EtcdError::NotEmpty => {
                let text =
                    "the keyspace has rows that no etcd client has written; name another with --etcd ADDRESS=KEYSPACE";
                Self::own(Code::FailedPrecondition, text)
            }
            EtcdError::Compacted => Self::COMPACTED,
            EtcdError::FutureRevision => Self::FUTURE_REVISION,
            EtcdError::KeyNotFound => Self::KEY_NOT_FOUND,
            EtcdError::DuplicateKey => Self::DUPLICATE_KEY,
            EtcdError::LeaseNotFound => Self::LEASE_NOT_FOUND,
            EtcdError::LeaseExists => Self::LEASE_EXISTS,
            EtcdError::TooManyLeases => {
                Self::own(Code::ResourceExhausted, format!("the keyspace has {} leases, the limit", etcd::LEASES_MAX))
            }
            EtcdError::TooManyKeys => Self::invalid(format!(
                "a transaction may compare or delete, and a lease may have, at most {} keys and {} MiB; use several",
                etcd::KEYS_MAX,
                etcd::KEYS_BYTES_MAX >> 20
            )),
        }
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refusal { code: RefusalCode::DiskFull, .. } => Self::NO_SPACE,
            Failure::Refusal { code: RefusalCode::NotAllowed, .. } => Self::PERMISSION_DENIED,
            // The keyspace was dropped or swapped. The next call finds the one that has its name.
            Failure::Refusal { code: RefusalCode::UnknownKeyspace, .. } | Failure::Aborted { .. } => {
                Self::LEADER_CHANGED
            }
            Failure::Refusal { code: RefusalCode::Forgotten, .. } | Failure::Unknown { .. } => Self::TIMED_OUT,
            Failure::Refusal { text, .. } => Self::own(Code::FailedPrecondition, text),
            Failure::NotLeader { .. } => Self::NO_LEADER,
            Failure::Busy { .. } | Failure::WrongShard { .. } | Failure::Behind { .. } | Failure::Condition { .. } => {
                tracing::debug!(%failure, "an etcd call has failed");
                Self::TIMED_OUT
            }
        }
    }
}

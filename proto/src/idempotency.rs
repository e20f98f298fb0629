//! Idempotency keys, by which a request that a client repeats takes effect once. Pure.
//!
//! Their records are [hidden rows](crate::reserved::HiddenRow), so that they are replicated, flushed, expired and
//! resharded like all rows, and take no memory of their own. Backups omit them.

use crate::message::{Failure, RefusalCode};
use crate::reason::Reason;

/// Time for which the records of a key are stored, in milliseconds.
pub const RETENTION_MS: u64 = 30 * 60 * 1_000;
/// Maximum length of a key.
pub const KEY_BYTES_MAX: usize = 255;

/// The idempotency key of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestKey {
    /// Hash of the key and of the access token or the rows that it belongs to.
    pub hash: u64,
    /// Hash of the request. A repetition has the same one.
    pub fingerprint: u64,
}

/// Returns the refusal of a key that another request has used.
#[must_use]
pub fn reused() -> Failure {
    let text = "this idempotency key was used for another request; each request needs a key of its own";
    Failure::refusal(RefusalCode::Conflict, text).with_reason(Reason::IdempotencyKeyReused)
}

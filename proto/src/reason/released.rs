//! Recognises reasons by the texts of releases that send none. No other file reads our own messages. Pure.
//!
//! The same applies to a refusal that a shard has stored for an idempotency key, because the stored form has no reason.
//! Released programs also read these texts, so they are frozen.

use super::Reason;
use crate::message::{Failure, RefusalCode};

/// Returns the reason that the text of a failure implies.
pub(crate) fn reason_of(failure: &Failure) -> Option<Reason> {
    match failure {
        Failure::Aborted { text, .. } if text == "a key of the batch is locked by another transaction" => {
            Some(Reason::Locked)
        }
        Failure::Refusal { code: RefusalCode::Conflict, text, .. } => match text.as_str() {
            "this idempotency key was used for another request; each request needs a key of its own" => {
                Some(Reason::IdempotencyKeyReused)
            }
            text if text.ends_with(r#"the value begins with "\xffshkv""#) => Some(Reason::RefusedPrefix),
            _ => None,
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{codec, idempotency};

    #[test]
    fn texts_that_released_programs_read_are_unchanged() {
        for failure in [Failure::locked(), idempotency::reused(), Failure::refused_prefix(b"\xffshkv")] {
            let without_tail = Failure::decode(&codec::encode(&failure).unwrap(), &[]).unwrap();
            assert!(failure.reason().is_some() && without_tail.reason() == failure.reason(), "{failure}");
        }
    }
}

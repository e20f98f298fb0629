//! Admission of a retry whose earlier attempt was admitted before a limit was reached. Pure.

use shkv_proto::message::{Failure, RefusalCode, RetryId};

/// Age in milliseconds up to which the earlier attempt is awaited. Full followers delay each of its entries.
const AWAITED_MS_MAX: u32 = 4_000;

/// Replaces the refusal of a limit by [`Failure::Busy`] while an earlier attempt may still be committed. After the refusal, the
/// client could only report an unknown outcome.
pub fn defer_refusal(id: Option<RetryId>, failure: Failure) -> Failure {
    let is_awaited = matches!(id, Some(RetryId::Write(id)) if (1..AWAITED_MS_MAX).contains(&id.age_ms));
    match failure {
        Failure::Refusal { code: RefusalCode::DiskFull, text, .. } if is_awaited => {
            Failure::Busy { retry_after_ms: 100, text }
        }
        failure => failure,
    }
}

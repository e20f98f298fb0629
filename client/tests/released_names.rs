//! Released names that are defined in `shkv-proto`, where a rename would break programs without a change in this crate.

use shkv_client::table::{Dtype, RowsError};
use shkv_client::{AccessTokenError, NodeHealth, RefusalCode};

/// Fails to compile if a variant is renamed.
#[expect(dead_code, reason = "only the compiler checks it")]
fn released_variants(
    rows: &RowsError,
    token: &AccessTokenError,
    others: (Dtype, NodeHealth, RefusalCode),
) -> [bool; 5] {
    [
        matches!(
            rows,
            RowsError::Schema(..)
                | RowsError::Row(..)
                | RowsError::Range { .. }
                | RowsError::DuplicateShard(..)
                | RowsError::Overlap(..)
                | RowsError::Gap(..)
                | RowsError::Nowhere { .. }
                | RowsError::Twice { .. }
                | RowsError::Stored(..)
        ),
        matches!(
            token,
            AccessTokenError::Form
                | AccessTokenError::Cluster
                | AccessTokenError::Changed
                | AccessTokenError::Expired(..)
                | AccessTokenError::Revoked(..)
                | AccessTokenError::Rights(..)
                | AccessTokenError::Name(..)
                | AccessTokenError::TooLong
        ),
        matches!(others.0, Dtype::Number | Dtype::String | Dtype::Float),
        matches!(others.1, NodeHealth::Up | NodeHealth::Suspect | NodeHealth::Down),
        matches!(
            others.2,
            RefusalCode::Malformed
                | RefusalCode::KeyEmpty
                | RefusalCode::KeyTooLarge
                | RefusalCode::ValueTooLarge
                | RefusalCode::BatchLimits
                | RefusalCode::UnknownKeyspace
                | RefusalCode::WrongCluster
                | RefusalCode::Version
                | RefusalCode::NotAllowed
                | RefusalCode::DiskFull
                | RefusalCode::NotBootstrapped
                | RefusalCode::Conflict
                | RefusalCode::NotFound
                | RefusalCode::Exists
                | RefusalCode::WouldLose
                | RefusalCode::Retired
                | RefusalCode::Unsupported
                | RefusalCode::Forgotten
        ),
    ]
}

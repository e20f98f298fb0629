//! The feature level that a write needs. Pure.

use crate::machine::{WriteKind, depends_on_clock};
use shkv_proto::Feature;
use shkv_proto::message::{Failure, Restore};
use shkv_proto::{Kind, codec};

/// Checks that the cluster's feature level allows a write of this request kind.
///
/// # Errors
/// A refusal that names the level.
pub(super) fn check_level(request: Kind, head: &[u8], level: u32) -> Result<(), Failure> {
    let depends_on_clock = || WriteKind::from_request(request).is_some_and(|kind| depends_on_clock(kind, head));
    let feature = match request {
        _ if !Feature::Changes.is_in(level) && depends_on_clock() => Feature::Changes,
        // An invalid head is refused by `machine::check`.
        Kind::Restore => codec::decode::<Restore>(head).map_or(request.feature(), |restore| restore.step.feature()),
        _ => request.feature(),
    };
    feature.check(level)
}

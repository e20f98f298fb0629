//! The feature level that a write needs. Pure.

use crate::machine::{WriteKind, depends_on_clock};
use shkv_proto::message::{Failure, RefusalCode, Restore};
use shkv_proto::{Kind, codec};

/// Checks that the cluster's feature level allows a write of this request kind.
///
/// # Errors
/// A refusal that names the level.
pub(super) fn check_level(request: Kind, head: &[u8], level: u32) -> Result<(), Failure> {
    let depends_on_clock = || WriteKind::from_request(request).is_some_and(|kind| depends_on_clock(kind, head));
    let (level_min, feature) = match request {
        _ if level < 2 && depends_on_clock() => (2, "rows that expire, and changes made on the server, need"),
        Kind::Restore => {
            let restore = codec::decode::<Restore>(head); // an invalid head is refused by `machine::check`
            (restore.map_or(request.since(), |restore| restore.step.since()), "this step of a restore needs")
        }
        Kind::Advance | Kind::FillRows => (request.since(), "restoring a backup needs"),
        Kind::Fence => (request.since(), "swapping keyspaces needs"),
        Kind::EtcdWrite => (request.since(), "etcd keyspaces need"),
        _ => (request.since(), "this write needs"),
    };
    if level >= level_min {
        return Ok(());
    }
    let text = format!("{feature} feature level {level_min}; the cluster has {level} (see shkv cluster level)");
    Err(Failure::refusal(RefusalCode::Unsupported, text))
}

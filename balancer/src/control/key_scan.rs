//! Scans the keys of a shard to find the partition boundary at which to split it.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use super::partition_splits::{KeyScan, Middle};
use crate::cluster::Cluster;
use crate::forward::{self, Request, ShardSelector};
use shkv_proto::map::Part;
use shkv_proto::merge::Page;
use shkv_proto::message::{Failure, RefusalCode, Scan};
use shkv_proto::partition::KeySample;
use shkv_proto::{Frame, Header, Kind, codec};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Timeout of the request for one page.
const PAGE_TIME_MAX: Duration = Duration::from_secs(10);

/// Reads the keys page by page, and returns where to split the shard.
pub(super) async fn find_middle(cluster: &Arc<Cluster>, request: KeyScan) -> Result<Middle, Failure> {
    let KeyScan { shard, separator } = request;
    let Part::Range { start, end } = shard.part else { return Ok(Middle::Indivisible) };
    let mut sample = KeySample::new(separator, 2).map_err(|text| Failure::refusal(RefusalCode::Malformed, text))?;
    let mut scan = Scan { keys_only: true, ..Scan::range(shard.keyspace, start, end) };
    loop {
        let head = codec::encode(&scan).map_err(|error| Failure::malformed(&error))?;
        let (frame, now) = (Frame::new(Header::new(Kind::Scan), head, vec![]), Instant::now());
        let selector = ShardSelector::Shard(shard.id, scan.consistency);
        let request = Request { selector, ..Request::new(frame, now, now + PAGE_TIME_MAX, 0) };
        let response = forward::forward(cluster, &cluster.routes(), request).await?;
        let page = Page::decode(&response.head, response.tail).map_err(|error| Failure::malformed(&error))?;
        page.rows.iter().for_each(|row| sample.add(&row.key));
        match page.next {
            Some(next) if next > scan.start => scan = scan.resumed(next),
            Some(_) => return Err(Failure::unknown("the scan makes no progress")),
            None => return Ok(Middle::of(&sample)),
        }
    }
}

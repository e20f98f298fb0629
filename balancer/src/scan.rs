//! Scans and counts over all shards of a keyspace, merged into one result.
//!
//! Each request to a shard is for a fraction of the page: hashed keys spread the rows of any range evenly over the shards, so few rows are
//! fetched but not returned. The page exceeds the requested number of bytes by at most one row.
//!
//! For a linearizable scan of few rows, each node gets one request for up to [`MERGED_SHARDS_MAX`] shards that it leads. If that fails, the
//! shards are read separately.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::cluster::Cluster;
use crate::forward::{self, Request, ShardSelector};
use bytes::{BufMut, Bytes, BytesMut};
use shkv_net::task::boxed;
use shkv_proto::codec;
use shkv_proto::limits::{MERGED_ROWS_MAX, MERGED_SHARDS_MAX, PAGE_BYTES_DEFAULT, PAGE_BYTES_MAX, PAGE_ROWS_MAX};
use shkv_proto::merge::{self, MERGED_TIME_MAX, Merge, Row, rows_per_shard};
use shkv_proto::message::{Consistency, CountDone, Failure, RowHead, Scan, ScanDone};
use shkv_proto::route::Routes;
use shkv_proto::{Epoch, Frame, Header, Kind, NodeId, ShardId, keys};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum number of concurrent requests to shards for one scan.
const FETCHES_MAX: usize = 32;
/// Bytes that are requested from each shard in addition to its share of the page: reading them costs less than another request.
const FETCH_BYTES_MIN: usize = 4 << 10;

/// A scan or count over several shards of a keyspace.
#[derive(Clone, Debug)]
pub(crate) struct MultiShardRead {
    /// Header of the client's request.
    pub(crate) header: Header,
    /// The keyspace, the range, and the limits of the page.
    pub(crate) scan: Scan,
    /// The tail of a count. Unless it is empty, the count also returns the number of rows that expire.
    pub(crate) count_tail: &'static [u8],
    /// When the client stops waiting.
    pub(crate) deadline: Instant,
    /// Selects one of the links to each node.
    pub(crate) link_index: usize,
    /// See [`Request::is_patient`].
    pub(crate) is_patient: bool,
}

/// Scans or counts over `shards`.
///
/// # Errors
/// The failure of a shard. If a scan has merged rows before the failure, it returns them as a shorter page instead.
pub(crate) async fn read_shards(
    cluster: &Arc<Cluster>,
    mut read: MultiShardRead,
    shards: Vec<ShardId>,
) -> Result<Frame, Failure> {
    if matches!(read.scan.consistency, Consistency::Causal { .. }) {
        // `Consistency::Causal` has the revision of one shard only, so all shards are read with the stronger guarantee.
        read.scan.consistency = Consistency::Linearizable;
    }
    let header = read.header.answer(Kind::Done);
    let encoding = |error| Failure::malformed(&error);
    if read.header.kind == Kind::Count {
        let RowCounts { rows, expiring } = count(cluster, &read, &shards).await?;
        let head = codec::encode(&CountDone { rows, next: None }).map_err(encoding)?;
        let tail = if read.count_tail.is_empty() { vec![] } else { expiring.to_le_bytes().to_vec() };
        return Ok(Frame::new(header, head, tail));
    }
    let mut revisions = BTreeMap::new();
    let (mut page, tail) = page(cluster, &read, &shards, &mut revisions).await?;
    page.other_revisions = revisions.into_iter().flat_map(|(shard, revision)| [shard.0.into(), revision]).collect();
    Ok(Frame::new(header, codec::encode(&page).map_err(encoding)?, tail))
}

/// Limits of a page, or of the request to one shard.
#[derive(Clone, Copy, Debug)]
struct PageLimits {
    rows: usize,
    bytes: usize,
}

impl PageLimits {
    fn of_page(scan: &Scan) -> Self {
        let limit_or_default = |limits: u32, default: usize, limit_max: usize| match limits {
            0 => default,
            some => (some as usize).min(limit_max),
        };
        Self {
            rows: limit_or_default(scan.rows_max, PAGE_ROWS_MAX, PAGE_ROWS_MAX),
            bytes: limit_or_default(scan.bytes_max, PAGE_BYTES_DEFAULT, PAGE_BYTES_MAX),
        }
    }

    /// Returns the limits for a request to one of `shards` shards, with a margin for uneven hashing.
    fn share(self, shards: usize) -> Self {
        let bytes = (self.bytes.div_ceil(shards) * 5 / 4 + FETCH_BYTES_MIN).min(self.bytes);
        Self { rows: rows_per_shard(self.rows, shards), bytes }
    }
}

/// Reads a page. `revisions` receives the revision at which each shard was read first.
async fn page(
    cluster: &Arc<Cluster>,
    read: &MultiShardRead,
    shards: &[ShardId],
    revisions: &mut BTreeMap<ShardId, u64>,
) -> Result<(ScanDone, Bytes), Failure> {
    let limits = PageLimits::of_page(&read.scan);
    let groups = groups_of(&cluster.routes(), read.scan.consistency, shards, limits);
    let share = limits.share(groups.len().max(1));
    let mut group_scan = read.scan.clone();
    group_scan.rows_max = share.rows as u32;
    group_scan.bytes_max = share.bytes as u32;
    let mut shard_groups: Vec<ShardGroup> =
        groups.into_iter().map(|shards| ShardGroup { shards, remaining: group_scan.clone() }).collect();
    let mut merge = Merge::new(shard_groups.len(), read.scan.reverse);
    let mut out = MergedPage::default();
    loop {
        let needs_rows: Vec<usize> = merge.needs_rows().collect();
        match fetch(cluster, read, &mut shard_groups, &mut merge, &needs_rows, revisions).await {
            Ok(()) => {}
            // The rows merged so far are complete and in order. The client's next request retries the rest.
            Err(_) if !out.rows.is_empty() => return Ok(out.end(read.scan.reverse)),
            Err(failure) => return Err(failure),
        }
        while let Some(row) = merge.pop() {
            if out.is_full(limits) {
                return Ok(out.end(read.scan.reverse));
            }
            out.add(row);
        }
        if merge.needs_rows().next().is_none() {
            return Ok(out.last());
        }
        if out.is_full(limits) {
            return Ok(out.end(read.scan.reverse)); // saves requests whose only purpose is to detect the end
        }
    }
}

/// Shards that are read with one request, and the scan of the range that remains.
#[derive(Debug)]
struct ShardGroup {
    shards: Vec<ShardId>,
    remaining: Scan,
}

/// Groups the shards by leader if the scan is linearizable and few rows are needed from each group. Otherwise each shard is a group.
fn groups_of(routes: &Routes, consistency: Consistency, shards: &[ShardId], limits: PageLimits) -> Vec<Vec<ShardId>> {
    let mut groups: BTreeMap<(NodeId, usize), Vec<ShardId>> = BTreeMap::new();
    let mut leaders: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut all_groups = Vec::new();
    for shard in shards {
        match routes.leader(*shard).filter(|_| consistency == Consistency::Linearizable) {
            Some(node) => {
                let number = leaders.entry(node).or_default();
                groups.entry((node, *number / MERGED_SHARDS_MAX)).or_default().push(*shard);
                *number += 1;
            }
            None => all_groups.push(vec![*shard]),
        }
    }
    all_groups.extend(groups.into_values());
    let is_small = limits.share(all_groups.len().max(1)).rows <= MERGED_ROWS_MAX;
    if is_small { all_groups } else { shards.iter().map(|shard| vec![*shard]).collect() }
}

/// Fetches the next rows of the groups in `needs_rows`. If the request for a group of several shards fails, the group is split into one per
/// shard.
async fn fetch(
    cluster: &Arc<Cluster>,
    read: &MultiShardRead,
    shard_groups: &mut Vec<ShardGroup>,
    merge: &mut Merge,
    needs_rows: &[usize],
    revisions: &mut BTreeMap<ShardId, u64>,
) -> Result<(), Failure> {
    for chunk in needs_rows.chunks(FETCHES_MAX) {
        let mut fetches = JoinSet::new();
        for &index in chunk {
            let ShardGroup { shards, remaining } = &shard_groups[index];
            let other_shards = shards[1..].to_vec();
            let is_merged = !other_shards.is_empty();
            let mut request = request(read, &Scan { other_shards, ..remaining.clone() }, shards[0])?;
            let cluster = cluster.clone();
            fetches.spawn(boxed(async move {
                if is_merged {
                    let time = request.deadline.saturating_duration_since(request.received) / 2;
                    request.deadline = request.received + time.min(MERGED_TIME_MAX);
                    return (
                        index,
                        forward::attempt(&cluster, &request, 1).await.map_err(|error| busy(error.to_string())),
                    );
                }
                (index, forward::forward(&cluster, &cluster.routes(), request).await)
            }));
        }
        while let Some(fetched) = fetches.join_next().await {
            let (index, answer) = fetched.map_err(|error| busy(error.to_string()))?;
            let answer = match answer {
                Ok(answer) => answer,
                Err(_) if shard_groups[index].shards.len() > 1 => {
                    for shard in shard_groups[index].shards.split_off(1) {
                        merge.add();
                        shard_groups
                            .push(ShardGroup { shards: vec![shard], remaining: shard_groups[index].remaining.clone() });
                    }
                    continue; // the new groups need rows, too, so the next iteration of `page` reads them
                }
                Err(failure) => return Err(failure),
            };
            let undecodable = |error: codec::CodecError| busy(format!("a node's page cannot be decoded: {error}"));
            let page = merge::Page::decode(&answer.head, answer.tail).map_err(undecodable)?;
            if page.other_revisions.len() + 1 != shard_groups[index].shards.len() {
                return Err(busy("a node returned a page of other shards than requested".into()));
            }
            for (shard, revision) in
                shard_groups[index].shards.iter().zip([&page.revision].into_iter().chain(&page.other_revisions))
            {
                revisions.entry(*shard).or_insert(*revision);
            }
            merge.feed(index, page.rows, page.next.is_none());
            if let Some(next) = page.next {
                shard_groups[index].remaining = shard_groups[index].remaining.resumed(next);
            }
        }
    }
    Ok(())
}

#[derive(Default)]
struct RowCounts {
    rows: u64,
    expiring: u64,
}

async fn count(cluster: &Arc<Cluster>, read: &MultiShardRead, shards: &[ShardId]) -> Result<RowCounts, Failure> {
    let mut sum = RowCounts::default();
    for chunk in shards.chunks(FETCHES_MAX) {
        let mut counts = JoinSet::new();
        for shard in chunk {
            let (cluster, read, shard) = (cluster.clone(), read.clone(), *shard);
            counts.spawn(boxed(async move { count_shard(&cluster, &read, shard).await }));
        }
        while let Some(counted) = counts.join_next().await {
            let counted = counted.map_err(|error| busy(error.to_string()))??;
            sum.rows += counted.rows;
            sum.expiring += counted.expiring;
        }
    }
    Ok(sum)
}

/// Counts the rows of one shard. Each request continues where the previous one stopped; the deadline bounds their number.
async fn count_shard(cluster: &Arc<Cluster>, read: &MultiShardRead, shard: ShardId) -> Result<RowCounts, Failure> {
    let mut rest = read.scan.clone();
    let mut sum = RowCounts::default();
    loop {
        let answer = forward::forward(cluster, &cluster.routes(), request(read, &rest, shard)?).await?;
        let counted: CountDone =
            codec::decode(&answer.head).map_err(|error| busy(format!("a node's count cannot be decoded: {error}")))?;
        sum.rows += counted.rows;
        sum.expiring += answer.tail[..].try_into().map_or(0, u64::from_le_bytes);
        match counted.next {
            None => return Ok(sum),
            Some(next) => rest = rest.resumed(next),
        }
    }
}

fn request(read: &MultiShardRead, scan: &Scan, shard: ShardId) -> Result<Request, Failure> {
    let head = codec::encode(scan).map_err(|error| Failure::malformed(&error))?;
    Ok(Request {
        frame: Frame::new(Header::new(read.header.kind), head, Bytes::from_static(read.count_tail)),
        selector: ShardSelector::Shard(shard, scan.consistency),
        received: Instant::now(),
        is_internal: false,
        deadline: read.deadline,
        link_index: read.link_index,
        resolved_at: None,
        client_epoch: Epoch::NONE,
        is_tentative: false,
        yields_to_locks: false,
        outcome_wait: None,
        is_patient: read.is_patient,
    })
}

fn busy(text: String) -> Failure {
    Failure::Busy { retry_after_ms: 100, text }
}

/// The page for the client, while it is being built.
#[derive(Debug, Default)]
struct MergedPage {
    rows: Vec<RowHead>,
    tail: BytesMut,
    bytes: usize,
}

impl MergedPage {
    fn is_full(&self, limits: PageLimits) -> bool {
        self.rows.len() >= limits.rows || self.bytes >= limits.bytes
    }

    fn add(&mut self, row: Row) {
        self.bytes += row.key.len() + row.value.len();
        self.tail.put_slice(&row.value);
        let value_bytes = row.value.len() as u32;
        self.rows.push(RowHead { key: row.key, version: row.version, value_bytes });
    }

    /// Ends a page before the end of the range. The next page starts right after its last key.
    fn end(self, reverse: bool) -> (ScanDone, Bytes) {
        let next = self.rows.last().map(|row| keys::bound_after(&row.key, reverse));
        (ScanDone { rows: self.rows, next, revision: 0, other_revisions: vec![] }, self.tail.freeze())
    }

    /// Ends the last page of the range.
    fn last(self) -> (ScanDone, Bytes) {
        (ScanDone { rows: self.rows, next: None, revision: 0, other_revisions: vec![] }, self.tail.freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_shares_cover_the_page() {
        for rows in [1, 2, 10, 100, 10_000] {
            for shards in [1, 2, 8, 100] {
                let read = PageLimits { rows, bytes: rows * 100 };
                let share = read.share(shards);
                assert!(share.rows >= 1 && share.rows <= rows);
                assert!(share.rows * shards >= rows && share.bytes * shards >= read.bytes);
            }
        }
    }

    #[test]
    fn next_page_starts_after_last_key() {
        let page = || {
            let mut page = MergedPage::default();
            page.add(Row { key: Bytes::from_static(b"k"), version: 3, value: Bytes::from_static(b"vv") });
            page
        };
        let (forward, tail) = page().end(false);
        assert_eq!((forward.next.as_deref(), &tail[..]), (Some(&b"k\0"[..]), &b"vv"[..]));
        assert_eq!(page().end(true).0.next.as_deref(), Some(&b"k"[..]));
        assert_eq!(page().last().0.next, None);
    }
}

//! The last changes of a shard that was replaced by an empty one: a deletion of each of its rows, for watches.
//!
//! They are in no log. The rows of the closed shard never change, so all replicas derive the same deletions from them:
//! row `n` in key order is deleted `n` revisions after the shard's last change. Without a watch, no row is read.

use crate::replica_view::{ReplicaView, read_failed};
use crate::rows::history::ChangePage;
use crate::rows::marks::Mark;
use crate::rows::page::PageLimits;
use crate::rows::past::PageAt;
use bytes::Bytes;
use shkv_proto::message::{ChangeHead, Changes, EMPTYING_REVISIONS, Failure, NEVER, RefusalCode, Scan};
use shkv_proto::reserved::KEPT_BY_EMPTYING;

/// Limits of the keys in a step. [`ReplicaView::row_numbers`] has one key for each step.
const STEP: PageLimits = PageLimits { rows: 4_096, bytes: 256 << 10 };
/// These limits with tiny steps.
const TINY_STEP: PageLimits = PageLimits { rows: 3, ..STEP };
/// Limit of the values that a step reads, because they are stored with the keys.
const STEP_VALUE_BYTES: usize = 8 << 20;

/// Returns the next deletions in the range of a request, after a revision that is at least the shard's. A page may have
/// none, and not advance, while the rows before them are counted. May block on the disk.
pub fn deletions(
    replica_view: &ReplicaView,
    request: &Changes,
    after: u64,
    bytes_max: usize,
) -> Result<ChangePage, Failure> {
    let last = {
        let view = replica_view.view.read();
        Mark { revision: view.revision, ..view.present() }
    };
    let mut page = ChangePage { upto: after, ..ChangePage::default() };

    // Blocked Redis clients watch absent keys, which need no count.
    let watched = Scan::range(request.keyspace, request.start.clone(), request.end.clone());
    let first = Step::read(replica_view, watched, PageLimits { rows: 1, ..STEP })?;
    if first.rows.is_empty() && first.next.is_none() {
        return Ok(page);
    }

    // Continues at the last counted key that skips no wanted deletion.
    let (start, rows_before) = {
        let numbers = replica_view.row_numbers.lock();
        let usable = numbers.partition_point(|(key, rows)| last.revision + rows <= after || *key <= request.start);
        numbers[..usable].last().cloned().unwrap_or_default()
    };
    let limits = shkv_net::member::limits().steps.select(STEP, TINY_STEP);
    let Step { rows, next } = Step::read(replica_view, Scan::range(request.keyspace, start, None), limits)?;
    let counted = rows_before + rows.len() as u64;
    if counted > EMPTYING_REVISIONS {
        let text = "the keyspace was emptied, and had too many rows to report; read the rows and start a new watch";
        return Err(Failure::refusal(RefusalCode::Forgotten, text));
    }
    if let Some(next) = &next {
        let mut numbers = replica_view.row_numbers.lock();
        if let Err(at) = numbers.binary_search_by(|(key, _)| key.cmp(next)) {
            numbers.insert(at, (next.clone(), counted));
        }
    }

    let is_before_end = |key: &[u8]| request.end.as_deref().is_none_or(|end| key < end);
    page.has_more = next.is_some_and(|next| is_before_end(&next));
    let mut bytes = 0;
    for ((key, expires), version) in rows.into_iter().zip(last.revision + rows_before + 1..) {
        if bytes >= bytes_max {
            page.has_more = true;
            break;
        }
        page.upto = after.max(version);
        if version > after && key >= request.start && is_before_end(&key) {
            bytes += key.len();
            page.changes.push(ChangeHead { key, version, value_bytes: None, txn: None });
            page.expires.push(if expires <= last.clock_ms { expires } else { NEVER });
        }
    }
    Ok(page)
}

/// Adjacent rows that the new shards lack.
struct Step {
    /// The keys, with their expiry times.
    rows: Vec<(Bytes, u64)>,
    /// Where the range continues; `None` at its end.
    next: Option<Vec<u8>>,
}

impl Step {
    fn read(replica_view: &ReplicaView, range: Scan, limits: PageLimits) -> Result<Self, Failure> {
        let scan = Scan { keys_only: true, ..range };
        replica_view.sort_memtables();
        let view = replica_view.view.read();
        // Includes expired rows, because no watch has received their removal.
        let reader = PageAt::begin(&view, Mark { clock_ms: 0, ..view.present() }, &scan, limits);
        drop(view);
        let mut rows = Vec::new();
        let mut key_bytes = 0;
        let mut value_bytes = 0;
        let next = reader.visit(&scan, false, |key, row| {
            if !KEPT_BY_EMPTYING.contains(&key) {
                rows.push((Bytes::copy_from_slice(key), row.expires));
            }
            key_bytes += key.len();
            value_bytes += row.value.len();
            rows.len() < limits.rows && key_bytes < limits.bytes && value_bytes < STEP_VALUE_BYTES
        });
        Ok(Self { rows, next: next.map_err(|error| read_failed(&error))? })
    }
}

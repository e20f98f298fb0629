//! Executes a batch without writes as an atomic read, which needs neither the log nor exclusive locks.
//!
//! Ranges are read first and validated last, so they had their rows at the moment of the keys in between.

use super::atomic_range::ScannedRows;
use super::validate::LOCKED_BYTES_MAX;
use super::{BatchOutcome, Connection, Op, RequestOptions, RowRead, StoredRow};
use crate::range_check::RangeCheck;
use crate::token::Consistency;
use futures_util::future::try_join_all;
use shkv_proto::limits::RANGE_ROWS_MAX;
use shkv_proto::message::{Failure, RefusalCode, RowsDigest, Scan};
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;

/// Maximum number of ranges, whose keys are held in memory together.
const RANGES_MAX: usize = 16;

/// A range whose rows are the expected ones.
struct MatchingRange {
    scan: Scan,
    options: RequestOptions,
    rows: ScannedRows,
}

impl Connection {
    /// Returns the outcome of a batch of reads and checks. Returns `None` if the shards must decide it: if a range has
    /// changed, a read is refused, or the rows are large.
    pub(super) async fn read_only(
        &self,
        keyspace: KeyspaceId,
        ops: &[Op],
        options: &RequestOptions,
    ) -> Result<Option<BatchOutcome>, Failure> {
        let options = RequestOptions { consistency: Consistency::Linearizable, snapshot: None, ..options.clone() };
        match self.read_and_check(keyspace, ops, &options).await {
            Err(Failure::Refusal { .. }) => Ok(None),
            outcome => outcome,
        }
    }

    async fn read_and_check(
        &self,
        keyspace: KeyspaceId,
        ops: &[Op],
        options: &RequestOptions,
    ) -> Result<Option<BatchOutcome>, Failure> {
        let checks = ops.iter().filter_map(|op| if let Op::CheckRange(check) = op { Some(check) } else { None });
        let scans =
            Vec::from_iter(checks.take(RANGES_MAX + 1).map(|check| self.matching_range(keyspace, check, options)));
        if scans.len() > RANGES_MAX {
            return Ok(None);
        }
        let Some(ranges) = try_join_all(scans).await?.into_iter().collect::<Option<Vec<_>>>() else { return Ok(None) };
        let mut revisions: BTreeMap<ShardId, u64> = ranges.iter().flat_map(|it| it.rows.revisions.clone()).collect();

        let on_keys = Vec::from_iter((0..).zip(ops).filter(|(_, op)| !matches!(op, Op::CheckRange(_))));
        let keys = Vec::from_iter(on_keys.iter().map(|(_, op)| op.key().clone()));
        let mut rows: Vec<Option<StoredRow>> = vec![None; keys.len()];
        let mut bytes = 0;
        let mut on_row = |index: usize, read: RowRead| {
            let value_bytes = |row: &Option<StoredRow>| row.as_ref().map_or(0, |row| row.value.len());
            bytes = bytes + value_bytes(&read.row) - value_bytes(&rows[index]);
            // A row that was read under a lock has the revision of an earlier read.
            let revision = revisions.entry(read.shard).or_default();
            *revision = read.revision.max(*revision).max(read.row.as_ref().map_or(0, |row| row.version));
            rows[index] = read.row;
            let too_large = || Failure::refusal(RefusalCode::BatchLimits, "the rows are too large");
            if bytes > LOCKED_BYTES_MAX { Err(too_large()) } else { Ok(()) }
        };
        let stored = RequestOptions { hides_pages: false, ..options.clone() };
        self.get_many_atomic(keyspace, &keys, false, &stored, &mut on_row).await?;
        for ((operation, op), row) in on_keys.iter().zip(&rows) {
            if !op.condition().condition().holds(row.as_ref().map(|row| (row.version, &row.value[..]))) {
                return Err(Failure::Condition { operation: *operation, version: row.as_ref().map(|row| row.version) });
            }
        }

        let validations = Vec::from_iter(ranges.iter().map(|it| self.is_unchanged(&it.scan, &it.rows, &it.options)));
        if try_join_all(validations).await?.contains(&false) {
            return Ok(None);
        }
        let rows = on_keys.iter().zip(rows).filter(|((_, op), _)| op.is_read()).map(|(_, row)| row).collect();
        Ok(Some(BatchOutcome { removed: 0, revisions: revisions.into_iter().collect(), rows, write_shards: vec![] }))
    }

    async fn matching_range(
        &self,
        keyspace: KeyspaceId,
        check: &RangeCheck,
        options: &RequestOptions,
    ) -> Result<Option<MatchingRange>, Failure> {
        let span = check.span(options.hides_pages);
        if span.end.is_some_and(|end| end <= span.start) || check.rows() >= RANGE_ROWS_MAX {
            return Ok(None);
        }
        let scan = Scan { keys_only: true, ..Scan::range(keyspace, span.start.to_vec(), span.end.map(<[u8]>::to_vec)) };
        // A client that reaches the nodes must not depend on a balancer, which would have to merge the shards.
        let has_one_shard =
            self.with_routes(|routes| scan.shards(routes.map())).is_some_and(|shards| shards.len() == 1);
        if !has_one_shard && matches!(self.0, super::Transport::Network(_)) {
            return Ok(None);
        }
        let options = RequestOptions { hides_pages: span.skips_pages, ..options.clone() };
        let rows = Box::pin(self.scan_pages(&scan, check.rows() + 1, &options)).await?;
        let mut digest = RowsDigest::default();
        rows.first.rows.iter().for_each(|row| digest.add(&row.key, row.version));
        let matches = digest == check.rows && rows.first.next.is_none() && !rows.revisions.is_empty();
        Ok(matches.then_some(MatchingRange { scan, options, rows }))
    }
}

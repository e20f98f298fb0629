//! Asks shards whether earlier reads still have the same result, with one request for each node. Also reads under shared locks, which
//! atomic reads fall back to after repeated conflicts.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines; starts timers: between attempts")]

use super::batch::rows_of;
use super::{Connection, Request, RequestOptions, RequestTarget, Response, StoredRow};
use crate::call::attempt_deadline;
use crate::token::Consistency;
use futures_util::stream::{FuturesUnordered, StreamExt};
use shkv_net::platform::jitter;
use shkv_proto::limits::{BATCH_BYTES_MAX, MERGED_SHARDS_MAX, VALIDATED_READS_MAX};
use shkv_proto::message::{
    Batch, BatchDone, BatchOp, EarlierRead, Failure, KeySpan, ShardReads, Validate, ValidateDone,
};
use shkv_proto::{KeyspaceId, Kind, NodeId, ShardId, codec};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Number of attempts without locks, before a read takes locks.
pub(super) const OPTIMISTIC_ATTEMPTS: u32 = 3;
/// Maximum bytes that are read under locks. It leaves a margin for rows that have grown since they were last read.
pub(super) const LOCKED_BYTES_MAX: usize = BATCH_BYTES_MAX / 8 * 7;
/// Maximum number of validations in flight.
const REQUESTS_MAX: usize = 16;
/// Mean pause before a further attempt, if locks have not helped.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A read to validate.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadToValidate<'a> {
    /// The shard that has answered it.
    pub(super) shard: ShardId,
    /// Identifies it in the result.
    pub(super) index: usize,
    pub(super) read: EarlierRead<'a>,
}

/// The reads of one request, shard by shard.
type Group<'a> = Vec<&'a [ReadToValidate<'a>]>;

/// Waits before a further attempt at an atomic read.
///
/// # Errors
/// [`Failure::Busy`] at the deadline.
pub(super) async fn pause_after_conflict(options: &RequestOptions) -> Result<(), Failure> {
    let pause = jitter(RETRY_PAUSE);
    if Instant::now() + pause >= options.deadline {
        let text =
            "the rows have changed during each attempt to read them at one moment; read fewer or smaller rows at once";
        return Err(Failure::Busy { retry_after_ms: 0, text: text.into() });
    }
    tokio::time::sleep(pause).await;
    Ok(())
}

impl Connection {
    /// Returns the shards that may have been written after their given revision, or have locked rows. In doubt, as
    /// after a failure, a shard counts as written.
    pub async fn written_shards(
        &self,
        keyspace: KeyspaceId,
        revisions: &[(ShardId, u64)],
        options: &RequestOptions,
    ) -> Vec<ShardId> {
        // With no rows to compare, a shard searches only its locks and its change buffer.
        let range = KeySpan::ALL;
        let reads = revisions.iter().enumerate().map(|(index, &(shard, revision))| ReadToValidate {
            shard,
            index,
            read: EarlierRead::Range { range, rows: 0, revision },
        });
        let reads = Vec::from_iter(reads);
        if options.consistency == Consistency::Linearizable
            && let Ok(changed) = self.changed_reads(keyspace, reads, options).await
        {
            return changed.into_iter().map(|index| revisions[index].0).collect();
        }
        revisions.iter().map(|(shard, _)| *shard).collect()
    }

    /// Returns whether one of the keys that had no row in a shard at a revision may have been written since, even if its
    /// row was deleted again.
    pub async fn may_have_written(
        &self,
        keyspace: KeyspaceId,
        absent: &[(ShardId, &[u8], u64)],
        options: &RequestOptions,
    ) -> Result<bool, Failure> {
        let reads = absent.iter().enumerate().map(|(index, &(shard, key, revision))| ReadToValidate {
            shard,
            index,
            read: EarlierRead::Key { key, version: None, revision },
        });
        let reads = Vec::from_iter(reads);
        Ok(!self.changed_reads(keyspace, reads, options).await?.is_empty())
    }

    /// Returns the indexes of the reads whose rows may have changed. If there are none, all reads had their results at one moment.
    ///
    /// If a shard cannot be reached, its reads count as changed: the next read
    /// then finds the new shard, or reports the failure.
    pub(super) async fn changed_reads(
        &self,
        keyspace: KeyspaceId,
        mut reads: Vec<ReadToValidate<'_>>,
        options: &RequestOptions,
    ) -> Result<Vec<usize>, Failure> {
        reads.sort_by_key(|read| read.shard);
        let mut changed = Vec::new();
        let mut groups = self.groups_by_leader(keyspace, &reads, &mut changed);
        let options =
            &RequestOptions { deadline: attempt_deadline(options.deadline, Instant::now()), ..options.clone() };
        let mut in_flight = FuturesUnordered::new();
        loop {
            while in_flight.len() < REQUESTS_MAX
                && let Some(group) = groups.pop()
            {
                in_flight.push(self.validate(keyspace, group, options));
            }
            let Some((group, result)) = in_flight.next().await else { return Ok(changed) };
            let mut results = match result {
                Ok(done) => done.changed.into_iter(),
                Err(failure @ (Failure::Refusal { .. } | Failure::Aborted { .. })) => return Err(failure),
                Err(_) => vec![].into_iter(),
            };
            for (at, reads) in group.into_iter().enumerate() {
                match results.next() {
                    Some(Some(indexes)) => {
                        changed.extend(indexes.iter().filter_map(|at| Some(reads.get(*at as usize)?.index)));
                    }
                    Some(None) if at > 0 => groups.push(vec![reads]), // another node leads the shard
                    Some(None) | None => changed.extend(reads.iter().map(|read| read.index)),
                }
            }
        }
    }

    /// Divides reads, which are sorted by shard, among requests. Adds those of shards that the keyspace no longer has to `changed`.
    fn groups_by_leader<'a>(
        &self,
        keyspace: KeyspaceId,
        reads: &'a [ReadToValidate<'a>],
        changed: &mut Vec<usize>,
    ) -> Vec<Group<'a>> {
        let mut groups = Vec::new();
        let mut by_leader: BTreeMap<NodeId, Group<'a>> = BTreeMap::new();
        self.with_routes(|routes| {
            for reads in reads.chunk_by(|a, b| a.shard == b.shard).flat_map(|reads| reads.chunks(VALIDATED_READS_MAX)) {
                if routes.map().shard(reads[0].shard).is_none_or(|shard| shard.keyspace != keyspace) {
                    changed.extend(reads.iter().map(|read| read.index));
                } else if let Some(leader) = routes.leader(reads[0].shard) {
                    let group = by_leader.entry(leader).or_default();
                    let count = group.iter().map(|reads| reads.len()).sum::<usize>() + reads.len();
                    if count > VALIDATED_READS_MAX || group.len() == MERGED_SHARDS_MAX {
                        groups.push(std::mem::take(group));
                    }
                    group.push(reads);
                } else {
                    groups.push(vec![reads]);
                }
            }
        });
        groups.extend(by_leader.into_values());
        groups
    }

    async fn validate<'a>(
        &self,
        keyspace: KeyspaceId,
        group: Group<'a>,
        options: &RequestOptions,
    ) -> (Group<'a>, Result<ValidateDone, Failure>) {
        let of_shard = |reads: &&[ReadToValidate<'a>]| ShardReads {
            shard: reads[0].shard,
            reads: reads.iter().map(|it| it.read).collect(),
        };
        let validate = Validate { keyspace, shards: group.iter().map(of_shard).collect() };
        let head = |_, _| codec::encode(&validate);
        let request = Request::new(Kind::Validate, keyspace, RequestTarget::Shard(group[0][0].shard), &head);
        let result = self.call(&request, options).await.map(|response| response.head);
        (group, result)
    }

    /// Sends a batch of shared reads, and returns its rows. Returns `None` if it is refused, for example because the rows are too large.
    pub(super) async fn read_locked(
        &self,
        keyspace: KeyspaceId,
        ops: &[BatchOp<'_>],
        options: &RequestOptions,
    ) -> Result<Option<Vec<Option<StoredRow>>>, Failure> {
        // Without a write id, because the reads can be repeated, and the shard need not store their results.
        let head = |_, _| codec::encode(&Batch { keyspace, ops: ops.to_vec(), id: None });
        let request = Request::new(Kind::Batch, keyspace, RequestTarget::Ops(ops), &head);
        let Response { head, tail, .. }: Response<BatchDone> = match self.call(&request, options).await {
            Ok(response) => response,
            Err(Failure::Refusal { .. }) => return Ok(None),
            Err(Failure::Unknown { text }) => return Err(Failure::Busy { retry_after_ms: 0, text }), // nothing was written
            Err(failure) => return Err(failure),
        };
        head.revisions.iter().for_each(|(shard, revision)| self.observe(*shard, *revision));
        rows_of(&head, tail).map(Some).ok_or_else(mismatch)
    }
}

/// Returns the failure for a response to shared reads that cannot be decoded.
pub(super) fn mismatch() -> Failure {
    Failure::Busy { retry_after_ms: 0, text: "the response does not match the reads".into() }
}

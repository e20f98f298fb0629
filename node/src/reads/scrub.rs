//! Reads all rows slowly and repeatedly, so that damage to rows that no client reads is found while other replicas still have intact
//! copies. A page that fails its checksum [stops the node](crate::rows::store::Store::when_unreadable).

use crate::rows::store::readers;
use crate::rows::store::{FlushedRows, StoreError};
use crate::shared::Shared;
use shkv_proto::ShardId;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// Interval between two steps.
const STEP_INTERVAL: Duration = Duration::from_secs(60);
/// Number of steps in which all rows are read once: one pass takes a week.
const STEPS_PER_PASS: u64 = 7 * 24 * 60;
/// Minimum number of bytes read in one step.
const STEP_BYTES_MIN: u64 = 1 << 20;

/// The shard and the key of the last row that was read. An empty key is the beginning of the shard.
#[derive(Clone, Default, Debug)]
struct ScrubCursor {
    shard: u32,
    key: Vec<u8>,
}

/// Reads all rows again and again until the node stops.
pub async fn run(shared: Arc<Shared>) {
    let mut cursor = ScrubCursor::default();
    while shared.stop.run_until_cancelled(tokio::time::sleep(STEP_INTERVAL)).await.is_some() {
        // Compressed rows have more bytes than their file, and the bytes of plain rows may be unknown.
        let all_bytes = shared.space.redb_space().disk_bytes().max(shared.sizes.bytes());
        let bytes = (all_bytes / STEPS_PER_PASS).max(STEP_BYTES_MIN);
        let (node, from) = (shared.clone(), cursor.clone());
        let read = readers::blocking(move || {
            read_step(from, bytes, |shard| {
                let replica_view = node.next_replica_view(shard)?;
                let base = replica_view.view.read().base.clone();
                Some((replica_view.shard, base))
            })
        });
        cursor = read.await.ok().and_then(Result::ok).unwrap_or_default();
    }
}

/// Reads `bytes` bytes of rows after the cursor. `next` returns the first shard with at least the given id. Returns the new cursor. After
/// the last row of the last shard, the cursor returns to the start of the first shard.
fn read_step(
    mut cursor: ScrubCursor,
    bytes: u64,
    next: impl Fn(ShardId) -> Option<(ShardId, FlushedRows)>,
) -> Result<ScrubCursor, StoreError> {
    let mut bytes_left = bytes as usize;
    while let Some((shard, base)) = next(ShardId(cursor.shard)) {
        if shard.0 != cursor.shard {
            cursor = ScrubCursor { shard: shard.0, key: vec![] };
        }
        let start = Bound::Excluded(&cursor.key[..]);
        let mut rows = base.range((start, Bound::Unbounded), false)?;
        while let Some(row) = rows.next_or_tombstone()? {
            let value = row.split()?.value;
            bytes_left = bytes_left.saturating_sub(row.key().len() + value.len());
            if bytes_left == 0 {
                base.read_filters((start, Bound::Included(row.key())))?;
                return Ok(ScrubCursor { key: row.key().to_vec(), ..cursor });
            }
        }
        base.read_filters((start, Bound::Unbounded))?;
        cursor = ScrubCursor { shard: shard.0 + 1, key: vec![] };
    }
    Ok(ScrubCursor::default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::LocalDisk;
    use crate::rows::memtable::Memtable;
    use crate::rows::shard_state::ShardState;
    use crate::rows::store::{ReplicaMeta, ShardFlush, Store};
    use bytes::Bytes;
    use shkv_proto::map::Part;
    use shkv_proto::message::SnapshotHead;
    use shkv_proto::{KeyspaceId, ReplicaId};

    fn meta() -> ReplicaMeta {
        let (voters, voters_outgoing, learners, learners_next) = (vec![], vec![], vec![], vec![]);
        let state =
            SnapshotHead { index: 1, term: 1, voters, voters_outgoing, learners, learners_next, auto_leave: false };
        let (replica, keyspace, part) = (ReplicaId(1), KeyspaceId(1), Part::all());
        ReplicaMeta { replica, keyspace, part, replica_nodes: vec![], state, revision: 1 }
    }

    #[test]
    fn scrub_reads_all_rows_and_starts_again() {
        let folder = tempfile::tempdir().expect("a folder");
        let (store, _) = Store::open(&LocalDisk(folder.path().to_owned()), 1 << 20).expect("a new store");
        let shards = [2, 3, 7].map(ShardId);
        for shard in shards {
            store.create_replica(shard, &meta()).expect("a new replica");
            let mut table = Memtable::default();
            let value = Bytes::from(vec![7; 100]);
            (0..50_u8).for_each(|key| table.put(&[key], 1, &value, || value.clone()));
            let flush = ShardFlush { shard, meta: meta(), table: Arc::new(table), shard_state: ShardState::default() };
            store.flush(&[flush], &Default::default()).expect("the disk has space");
        }
        let next = |from: ShardId| {
            let shard = *shards.iter().find(|shard| **shard >= from)?;
            Some((shard, store.base(shard).expect("the shard exists")))
        };
        let (mut cursor, mut cursors) = (ScrubCursor::default(), vec![]);
        loop {
            cursor = read_step(cursor, 1_000, next).expect("the rows are intact");
            if cursor.key.is_empty() {
                break;
            }
            cursors.push((cursor.shard, cursor.key[0]));
        }
        // Each step reads ten rows of 101 bytes, so each shard takes five steps.
        let expected = [(2, 9), (2, 19), (2, 29), (2, 39), (2, 49), (3, 9), (3, 19), (3, 29), (3, 39), (3, 49)];
        assert_eq!(cursors[..10], expected);
        assert_eq!((cursors.len(), cursors.last()), (15, Some(&(7, 49))));
    }
}

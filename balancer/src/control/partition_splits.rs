//! Automatic sharding of partitioned keyspaces: a shard that is too large or busy is split at the partition boundary that is nearest to
//! the middle of its rows. Finding that boundary takes a scan of the shard's keys. Pure.

use super::admin;
use super::plan::Observations;
use crate::system_rows::SystemState;
use shkv_proto::ShardId;
use shkv_proto::map::{KeyspaceInfo, Part, ShardInfo};
use shkv_proto::message::NewShard;
use shkv_proto::partition::{KeySample, Separator};
use std::collections::BTreeMap;

/// Each new shard must get at least one in this many rows. A split copies all rows, which is wasted if one partition has nearly all.
const ROWS_RATIO_MAX: u64 = 16;
/// Factor by which a shard must grow before it is scanned again. All scans of a shard then read at most twice its final size.
const RESCAN_GROWTH: u64 = 2;
/// Seconds after a failed scan before the shard is scanned again.
const RESCAN_PAUSE_S: u64 = 600;

/// A request to scan the keys of a shard.
#[derive(Debug)]
pub(crate) struct KeyScan {
    pub(crate) shard: ShardInfo,
    pub(crate) separator: Separator,
}

/// The result of a [`KeyScan`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Middle {
    /// The boundary at which to split the shard.
    At(Vec<u8>),
    /// One partition has nearly all rows.
    Indivisible,
    /// The scan has failed.
    Failed,
}

impl Middle {
    /// Returns the result for a sample that divides a shard into two.
    pub(crate) fn of(sample: &KeySample) -> Self {
        let rows = sample.rows();
        match sample.boundaries().pop() {
            Some(at) if at.rows_before.min(rows - at.rows_before) * ROWS_RATIO_MAX >= rows => Self::At(at.key),
            Some(_) | None => Self::Indivisible,
        }
    }
}

#[derive(Debug)]
struct ScannedShard {
    middle: Middle,
    at_unix_s: u64,
    /// The smallest size of the shard since the scan.
    bytes_min: u64,
}

/// The results of scans. They are not stored: a new controller scans each shard that needs a split once.
#[derive(Debug, Default)]
pub(crate) struct PartitionSplits {
    scanned: BTreeMap<ShardId, ScannedShard>,
    /// The scans that the last check requires.
    pub(crate) requests: Vec<KeyScan>,
}

impl PartitionSplits {
    /// Records the result of a scan.
    pub(crate) fn record(&mut self, state: &mut SystemState, observed: &Observations, shard: ShardId, middle: Middle) {
        if middle == Middle::Indivisible {
            state.note(observed.unix_s, format!("shard {shard} is not split: one partition has nearly all its rows"));
        }
        let bytes_min = observed.bytes_of(shard).unwrap_or_default();
        self.scanned.insert(shard, ScannedShard { middle, at_unix_s: observed.unix_s, bytes_min });
    }

    /// Drops the results that are out of date.
    pub(crate) fn expire(&mut self, state: &SystemState, observed: &Observations) {
        self.scanned.retain(|shard, scanned| {
            let bytes = observed.bytes_of(*shard).unwrap_or(scanned.bytes_min);
            scanned.bytes_min = scanned.bytes_min.min(bytes);
            let is_current = match scanned.middle {
                Middle::At(_) | Middle::Indivisible => bytes <= scanned.bytes_min * RESCAN_GROWTH,
                Middle::Failed => observed.unix_s.abs_diff(scanned.at_unix_s) < RESCAN_PAUSE_S,
            };
            is_current && state.map.shard(*shard).is_some()
        });
    }

    /// Starts a reshard that splits at most `splits_max` of the `overloaded` shards, the first ones that have a boundary. If none has one,
    /// requests scans instead. Returns whether a reshard was attempted.
    pub(crate) fn split(
        &mut self,
        state: &mut SystemState,
        observed: &Observations,
        keyspace: &KeyspaceInfo,
        overloaded: &[ShardId],
        splits_max: usize,
    ) -> bool {
        let boundary = |shard: &ShardId| match &self.scanned.get(shard)?.middle {
            Middle::At(key) => Some((*shard, key)),
            Middle::Indivisible | Middle::Failed => None,
        };
        let boundaries: BTreeMap<ShardId, &Vec<u8>> = overloaded.iter().filter_map(boundary).take(splits_max).collect();
        if boundaries.is_empty() {
            let missing = overloaded.iter().filter(|shard| !self.scanned.contains_key(*shard)).take(splits_max);
            let separator = state.separators.get(&keyspace.id);
            let scan = |shard: &ShardId| {
                Some(KeyScan { shard: state.map.shard(*shard)?.clone(), separator: separator?.clone() })
            };
            self.requests.extend(missing.filter_map(scan));
            return false;
        }
        let mut new_shards = Vec::new();
        for info in state.map.shards_of(keyspace.id) {
            let parts = match (&info.part, boundaries.get(&info.id).copied()) {
                (Part::Range { start, end }, Some(key)) => vec![
                    Part::Range { start: start.clone(), end: Some(key.clone()) },
                    Part::Range { start: key.clone(), end: end.clone() },
                ],
                (part, _) => vec![part.clone()],
            };
            new_shards.extend(parts.into_iter().map(|part| NewShard { part, pinned: info.pinned.clone() }));
        }
        admin::reshard_automatically(state, observed, &keyspace.name, &new_shards);
        true
    }
}

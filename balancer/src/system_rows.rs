//! The content of the system shard: the map, the controller lease and the state of administrative operations, and its encoding as rows.
//! Pure.
//!
//! | key             | value                                                                       | part of the map |
//! |-----------------|-----------------------------------------------------------------------------|-----|
//! | `awaited`       | `RestoreWait` as JSON, if the cluster was created to wait for its restore   | yes |
//! | `closing`       | the epoch at which a drop has started to close shards, as JSON                | yes |
//! | `keyspace/<id>` | [`KeyspaceInfo`]                                                            | yes |
//! | `meta`          | `Meta`; missing if the creation of the cluster was interrupted              | yes |
//! | `node/<id>`     | [`NodeInfo`], the id in hexadecimal                                         | yes |
//! | `restore/<id>`  | `RestoreClaim` as JSON: a keyspace that is being restored                   | yes |
//! | `shard/<id>`    | [`ShardInfo`], the system shard included                                    | yes |
//! | `swap/<id>`     | `SwappedKeyspace` as JSON: the last swap of a keyspace                      | yes |
//! | `versions`      | `FirstRevisions` as JSON: where new keyspaces start                         | yes |
//! | `auto/<id>`     | `AutoSharding` as JSON: a keyspace with automatic sharding                  | no  |
//! | `backup`        | `RecordBackup` as JSON: the last moment of a backup                         | no  |
//! | `controller`    | [`Controller`]: the holder of the controller lease                          | no  |
//! | `event/<n>`     | an action of the controller, in a ring of `EVENTS_MAX` rows                 | no  |
//! | `gone/<id>`     | [`RemovedNode`]: a node that was removed from the cluster                   | no  |
//! | `leaders`       | `LeaderPolicy` as JSON, unless it is the default                            | no  |
//! | `lease`         | rewritten by each renewal of the lease                                      | no  |
//! | `level`         | `Level` as JSON; level 1 if it is missing                                   | no  |
//! | `partition/<id>`| `PartitionedKeyspace` as JSON: the separator of a keyspace                  | no  |
//! | `quota/<name>`  | `KeyspaceQuota` as JSON                                                     | no  |
//! | `reads`         | the read mode as JSON, if it was ever set                                   | no  |
//! | `reshard/<id>`  | `Reshard` as JSON: a keyspace whose shards are being replaced               | no  |
//! | `slots`         | the masters of Redis Cluster as JSON, kept by that front end                | no  |
//! | `wanted/<name>` | [`PendingNode`]: a node that the provisioner is to start                    | no  |
//!
//! The map's epoch is the version of `meta`, which every change of the map rewrites. A change that was computed from an older map is
//! therefore refused, and other rows can change without a new epoch.

use crate::leaders::LeaderPolicy;
use crate::reshards::{AutoSharding, Reshard};
use crate::versions::FirstRevisions;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use shkv_proto::codec::{self, CodecError};
use shkv_proto::limits::{MAP_NODES_MAX, MAP_SHARDS_MAX};
use shkv_proto::message::{Batch, BatchOp, Condition, Controller, Event, RemovedNode, ShardStart};
use shkv_proto::partition::Separator;
use shkv_proto::route::Swap;
use shkv_proto::{ClusterId, Epoch, KeyspaceId, Map, ShardId};
use std::collections::BTreeMap;

#[cfg(doc)]
use shkv_proto::map::{KeyspaceInfo, NodeInfo, ShardInfo};

/// Version of the row encoding that this build reads and writes.
const FORMAT: u32 = 1;
/// Maximum number of rows that are read: the rows of the largest map, and the same number of other rows.
pub(crate) const ROWS_MAX: usize = 2 * (MAP_NODES_MAX + MAP_SHARDS_MAX);
/// Number of the controller's last actions that are retained.
pub(crate) const EVENTS_MAX: u64 = 64;
/// Number of removed nodes that are retained.
pub(crate) const REMOVED_NODES_MAX: usize = 1_000;

/// Key of the row that is rewritten with each change of the map.
pub(crate) const META: &[u8] = b"meta";
/// Key of the row that names the holder of the controller lease.
pub(crate) const CONTROLLER: &[u8] = b"controller";
/// Key of the row with the feature level.
const LEVEL: &[u8] = b"level";
/// Key of the last moment of a backup.
pub(crate) const BACKUP: &[u8] = b"backup";
/// Key of the row with the masters of Redis Cluster.
pub(crate) const SLOTS: &[u8] = b"slots";
/// Key of the row with the decisions about leaders.
const LEADERS: &[u8] = b"leaders";
/// Key of the row that the holder of the lease rewrites to renew it.
pub(crate) const LEASE: &[u8] = b"lease";

/// Written with the map in one batch; its presence shows that the map is complete.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Meta {
    format: u32,
    cluster: ClusterId,
    next_shard: ShardId,
    next_keyspace: KeyspaceId,
}

/// A node that a provisioner is to start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingNode {
    pub(crate) name: String,
    /// Name of its instance.
    pub(crate) instance: String,
    /// Number of attempts to start it.
    pub(crate) tries: u32,
    /// The last error.
    pub error: Option<String>,
    /// Whether the request was cancelled. The entry stays until the instance is removed.
    pub(crate) cancelled: bool,
}

impl PendingNode {
    /// Creates an entry before the first attempt.
    pub(crate) fn new(name: impl Into<String>, instance: impl Into<String>) -> Self {
        Self { name: name.into(), instance: instance.into(), tries: 0, error: None, cancelled: false }
    }
}

/// The cluster's feature level. Later releases may add fields to its row.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Level {
    /// The level that all members support.
    pub(crate) level: u32,
    /// Whether an operator holds the level, so that it does not rise automatically.
    pub(crate) hold: bool,
}

impl Default for Level {
    fn default() -> Self {
        Self { level: 1, hold: false }
    }
}

/// The row of a partitioned keyspace. Later releases may add fields.
#[derive(Debug, Serialize, Deserialize)]
struct PartitionedKeyspace {
    keyspace: KeyspaceId,
    separator: Separator,
}

/// The row of a quota. Later releases may add fields.
#[derive(Debug, Serialize, Deserialize)]
struct KeyspaceQuota {
    name: String,
    bytes_max: u64,
}

/// The row of a [`Swap`]. Later releases may add fields.
#[derive(Debug, Serialize, Deserialize)]
struct SwappedKeyspace {
    keyspace: KeyspaceId,
    fence: Epoch,
    is_pending: bool,
}

/// The claim of a restore on a keyspace. Later releases may add fields to its row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct RestoreClaim {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) moment: String,
    /// The epoch of the map before the claim was last acquired. It identifies the claim.
    pub(crate) epoch: Epoch,
    /// The highest revision at which a request of the restore can close each shard.
    pub(crate) revisions: Vec<(ShardId, u64)>,
}

/// The wait of a new cluster for its restore. Shards that are created during it start closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RestoreWait {
    /// The first shard that starts open, once a restore has written all rows. Kept after the wait, because a replica
    /// that is added later may replay the whole log.
    pub(crate) first_open: Option<ShardId>,
    /// Whether the earlier shards that no restore has taken over are open.
    pub(crate) is_over: bool,
}

/// A row as it was read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SystemRow {
    pub(crate) key: Vec<u8>,
    pub(crate) version: u64,
    pub(crate) value: Vec<u8>,
}

/// The content of the system shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SystemState {
    pub map: Map,
    /// The holder of the controller lease, and the version of its row.
    pub(crate) controller: Option<(Controller, u64)>,
    /// The cluster's feature level.
    pub(crate) level: Level,
    /// Which leaders are gathered, and which are spread.
    pub(crate) leaders: LeaderPolicy,
    /// Reshards in progress, sorted by keyspace.
    pub(crate) reshards: Vec<Reshard>,
    /// Keyspaces with automatic sharding, sorted by id.
    pub(crate) autos: Vec<AutoSharding>,
    /// The separators of the partitioned keyspaces. An entry is added and removed together with its keyspace, and never changes.
    pub(crate) separators: BTreeMap<KeyspaceId, Separator>,
    /// The quotas in bytes, by the name of their keyspace.
    pub(crate) quotas: BTreeMap<String, u64>,
    /// The last swap of each keyspace that had one. Each change gives the map a new epoch.
    pub(crate) swaps: BTreeMap<KeyspaceId, Swap>,
    /// The keyspaces that restores have claimed. Each change gives the map a new epoch.
    pub(crate) restores: BTreeMap<KeyspaceId, RestoreClaim>,
    /// Set if the cluster was created to wait for its restore.
    pub(crate) restore_wait: Option<RestoreWait>,
    /// The revisions at which keyspaces start whose names were used before.
    pub(crate) first_revisions: FirstRevisions,
    /// Set while shards are being closed for a drop, to the epoch of the map before. Removing it opens them again.
    pub(crate) closing: Option<Epoch>,
    /// Nodes that the provisioner is to start, by name.
    pub pending_nodes: BTreeMap<String, PendingNode>,
    /// Removed nodes, the oldest first.
    pub(crate) removed_nodes: Vec<RemovedNode>,
    /// The controller's last actions with their numbers, the oldest first.
    pub events: Vec<(u64, Event)>,
}

/// Why the rows of the system shard cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RowsError {
    /// A row does not decode.
    #[error("row {key} of the system shard: {error}")]
    Row {
        /// Key of the row.
        key: String,
        /// The error.
        error: CodecError,
    },
    /// The rows have an encoding that this build does not support.
    #[error("the map has format {0}, this build reads format {FORMAT}; use a build of the cluster's release")]
    Format(u32),
    /// The rows belong to another cluster.
    #[error("the map is of cluster {found}, not of {expected}")]
    Cluster {
        /// The cluster of the rows.
        found: ClusterId,
        /// The cluster of this balancer.
        expected: ClusterId,
    },
    /// The map violates an invariant.
    #[error("the map in the system shard is invalid: {0}")]
    Broken(String),
}

impl SystemState {
    /// Creates a state with this map only.
    pub(crate) fn of(map: Map) -> Self {
        let (level, pending_nodes) = (Level::default(), BTreeMap::new());
        Self {
            map,
            controller: None,
            level,
            leaders: LeaderPolicy::default(),
            reshards: vec![],
            autos: vec![],
            separators: BTreeMap::new(),
            quotas: BTreeMap::new(),
            swaps: BTreeMap::new(),
            restores: BTreeMap::new(),
            restore_wait: None,
            first_revisions: FirstRevisions::default(),
            closing: None,
            pending_nodes,
            removed_nodes: vec![],
            events: vec![],
        }
    }

    /// Returns whether the cluster waits for its restore.
    pub(crate) fn awaits_restore(&self) -> bool {
        self.restore_wait.is_some_and(|wait| !wait.is_over)
    }

    /// Returns the state of a shard before its first log entry.
    pub(crate) fn start_of(&self, shard: ShardId) -> ShardStart {
        let precedes_end = |wait: RestoreWait| wait.first_open.is_none_or(|first| shard < first);
        let is_closed = shard != ShardId::SYSTEM && self.restore_wait.is_some_and(precedes_end);
        ShardStart { revision: self.first_revisions.of_shard(shard), is_closed }
    }

    /// Adds an action of the controller, and drops the oldest if there are more than [`EVENTS_MAX`].
    pub(crate) fn note(&mut self, at_unix_s: u64, text: impl Into<String>) {
        let number = self.events.last().map_or(0, |(number, _)| number + 1);
        self.events.push((number, Event { at_unix_s, text: text.into() }));
        let surplus = self.events.len().saturating_sub(EVENTS_MAX as usize);
        self.events.drain(..surplus);
    }

    /// Adds a removed node, and drops the oldest if there are more than [`REMOVED_NODES_MAX`].
    pub(crate) fn add_removed(&mut self, removed: RemovedNode) {
        self.removed_nodes.push(removed);
        let surplus = self.removed_nodes.len().saturating_sub(REMOVED_NODES_MAX);
        self.removed_nodes.drain(..surplus);
    }

    /// Encodes the rows of the map except `meta`.
    fn map_rows(&self) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, CodecError> {
        let mut rows = BTreeMap::new();
        for keyspace in &self.map.keyspaces {
            rows.insert(format!("keyspace/{}", keyspace.id).into_bytes(), codec::encode(keyspace)?);
        }
        for node in &self.map.nodes {
            rows.insert(format!("node/{}", node.id).into_bytes(), codec::encode(node)?);
        }
        for shard in &self.map.shards {
            rows.insert(format!("shard/{}", shard.id).into_bytes(), codec::encode(shard)?);
        }
        for (&keyspace, &Swap { fence, is_pending }) in &self.swaps {
            let row = SwappedKeyspace { keyspace, fence, is_pending };
            rows.insert(format!("swap/{keyspace}").into_bytes(), json_of(&row)?);
        }
        for (keyspace, claim) in &self.restores {
            rows.insert(format!("restore/{keyspace}").into_bytes(), json_of(claim)?);
        }
        if self.first_revisions != FirstRevisions::default() {
            rows.insert(b"versions".to_vec(), json_of(&self.first_revisions)?);
        }
        if let Some(wait) = &self.restore_wait {
            rows.insert(b"awaited".to_vec(), json_of(wait)?);
        }
        if let Some(epoch) = self.closing {
            rows.insert(b"closing".to_vec(), json_of(&epoch)?);
        }
        Ok(rows)
    }

    /// Encodes the other rows that a change of the state may write.
    fn other_rows(&self) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, CodecError> {
        let mut rows = BTreeMap::new();
        for (name, pending_node) in &self.pending_nodes {
            rows.insert(format!("wanted/{name}").into_bytes(), codec::encode(pending_node)?);
        }
        for removed in &self.removed_nodes {
            rows.insert(format!("gone/{}", removed.id).into_bytes(), codec::encode(removed)?);
        }
        for event in &self.events {
            rows.insert(format!("event/{}", event.0 % EVENTS_MAX).into_bytes(), codec::encode(event)?);
        }
        if self.level != Level::default() {
            rows.insert(LEVEL.to_vec(), json_of(&self.level)?);
        }
        if self.leaders != LeaderPolicy::default() {
            rows.insert(LEADERS.to_vec(), json_of(&self.leaders)?);
        }
        for reshard in &self.reshards {
            rows.insert(format!("reshard/{}", reshard.keyspace).into_bytes(), json_of(reshard)?);
        }
        for auto in &self.autos {
            rows.insert(format!("auto/{}", auto.keyspace).into_bytes(), json_of(auto)?);
        }
        for (name, &bytes_max) in &self.quotas {
            let row = KeyspaceQuota { name: name.clone(), bytes_max };
            rows.insert(format!("quota/{name}").into_bytes(), json_of(&row)?);
        }
        for (keyspace, separator) in &self.separators {
            let row = PartitionedKeyspace { keyspace: *keyspace, separator: separator.clone() };
            rows.insert(format!("partition/{keyspace}").into_bytes(), json_of(&row)?);
        }
        Ok(rows)
    }

    fn meta(&self) -> Result<Vec<u8>, CodecError> {
        let Map { cluster, next_shard, next_keyspace, .. } = self.map;
        codec::encode(&Meta { format: FORMAT, cluster, next_shard, next_keyspace })
    }

    /// Returns head and tail of the batch that changes this state to `after`, or `None` if they are equal. The batch fails if the map has
    /// changed since this state was read, or if the version of `controller` is no longer `as_controller`.
    pub(crate) fn batch_to(&self, after: &Self, as_controller: Option<u64>) -> Result<Option<HeadAndTail>, CodecError> {
        let (old_map, new_map) = (self.map_rows()?, after.map_rows()?);
        let (old_other, new_other) = (self.other_rows()?, after.other_rows()?);
        // A change of the level changes the epoch, so that a node without support for the new level cannot join concurrently.
        let rises = self.level.level != after.level.level;
        // So does a change of a quota, so that all balancers read it.
        let map_changes = rises
            || self.quotas != after.quotas
            || old_map != new_map
            || self.meta()? != after.meta()?
            || self.map.epoch == Epoch::NONE;
        let mut puts: Vec<(&[u8], Vec<u8>, Condition<'_>)> = Vec::new();
        let mut deletes: Vec<(&[u8], Condition<'_>)> = Vec::new();
        for (old, new) in [(&old_map, &new_map), (&old_other, &new_other)] {
            let written = new.iter().filter(|(key, value)| old.get(*key) != Some(value));
            puts.extend(written.map(|(key, value)| (&key[..], value.clone(), unchanged(key, old.get(key)))));
            let removed = old.iter().filter(|(key, _)| !new.contains_key(*key));
            deletes.extend(removed.map(|(key, value)| (&key[..], unchanged(key, Some(value)))));
        }
        if !map_changes && puts.is_empty() && deletes.is_empty() {
            return Ok(None);
        }
        let expected = match self.map.epoch {
            Epoch::NONE => Condition::Absent,
            Epoch(version) => Condition::Version(version),
        };
        let mut ops = Vec::with_capacity(puts.len() + deletes.len() + 2);
        if let Some(version) = as_controller {
            ops.push(BatchOp::Check { key: CONTROLLER, condition: Condition::Version(version) });
        }
        if map_changes {
            puts.push((META, after.meta()?, expected)); // last, so that its version is the batch's revision
        } else {
            ops.push(BatchOp::Check { key: META, condition: expected });
        }
        ops.extend(deletes.into_iter().map(|(key, condition)| BatchOp::Delete { key, condition }));
        for (key, value, condition) in &puts {
            ops.push(BatchOp::Put { key, value_bytes: value.len() as u32, condition: *condition });
        }
        let head = codec::encode(&Batch { keyspace: KeyspaceId::SYSTEM, ops, id: None })?;
        Ok(Some((head, puts.iter().flat_map(|(_, value, _)| value.iter().copied()).collect())))
    }
}

fn json_of(value: &impl Serialize) -> Result<Vec<u8>, CodecError> {
    serde_json::to_vec(value).map_err(|error| CodecError::Malformed(error.to_string()))
}

/// Head and tail of a batch: its operations, and the concatenated values that it writes.
pub(crate) type HeadAndTail = (Vec<u8>, Vec<u8>);

/// Returns the condition for changing a row. Rows of the map are protected by the condition on `meta`. Rows of pending
/// nodes, of the feature level and of leaders are written by operators and by the controller without a change of
/// `meta`, so the condition is that they are unchanged. An operator may also delete the row of automatic sharding, which
/// the controller must not create again. Other rows have no condition.
fn unchanged<'a>(key: &[u8], before: Option<&'a Vec<u8>>) -> Condition<'a> {
    match before {
        Some(_) if key.starts_with(b"auto/") => Condition::Present,
        _ if !key.starts_with(b"wanted/") && key != LEVEL && key != LEADERS => Condition::Always,
        Some(value) => Condition::Value(value),
        None => Condition::Absent,
    }
}

/// Decodes the rows of the system shard; `None` if `meta` is missing.
pub(crate) fn state_of(cluster: ClusterId, rows: &[SystemRow]) -> Result<Option<SystemState>, RowsError> {
    // The format is checked first: rows of another format might decode to wrong values.
    let Some(row) = rows.iter().find(|row| row.key == META) else { return Ok(None) };
    let (format, _) = codec::decode_prefix::<u32>(&row.value).map_err(|error| bad_row(row, error))?;
    if format != FORMAT {
        return Err(RowsError::Format(format));
    }
    let meta: Meta = value_of(row)?;
    if meta.cluster != cluster {
        return Err(RowsError::Cluster { found: meta.cluster, expected: cluster });
    }
    let mut state = SystemState::of(Map::empty(cluster));
    let map = &mut state.map;
    map.epoch = Epoch(row.version);
    for row in rows {
        match row.key.split(|byte| *byte == b'/').next() {
            Some(b"keyspace") => map.keyspaces.push(value_of(row)?),
            Some(b"node") => map.nodes.push(value_of(row)?),
            Some(b"shard") => map.shards.push(value_of(row)?),
            Some(b"controller") => state.controller = Some((value_of(row)?, row.version)),
            Some(b"wanted") => {
                let pending_node: PendingNode = value_of(row)?;
                state.pending_nodes.insert(pending_node.name.clone(), pending_node);
            }
            Some(b"gone") => state.removed_nodes.push(value_of(row)?),
            Some(LEVEL) => state.level = json_in(row)?,
            Some(LEADERS) => state.leaders = json_in(row)?,
            Some(b"reshard") => state.reshards.push(json_in(row)?),
            Some(b"auto") => state.autos.push(json_in(row)?),
            Some(b"partition") => {
                let PartitionedKeyspace { keyspace, separator } = json_in(row)?;
                state.separators.insert(keyspace, separator);
            }
            Some(b"quota") => {
                let KeyspaceQuota { name, bytes_max } = json_in(row)?;
                state.quotas.insert(name, bytes_max);
            }
            Some(b"swap") => {
                let SwappedKeyspace { keyspace, fence, is_pending } = json_in(row)?;
                state.swaps.insert(keyspace, Swap { fence, is_pending });
            }
            Some(b"restore") => {
                let claim: RestoreClaim = json_in(row)?;
                state.restores.insert(claim.keyspace, claim);
            }
            Some(b"versions") => state.first_revisions = json_in(row)?,
            Some(b"awaited") => state.restore_wait = Some(json_in(row)?),
            Some(b"closing") => state.closing = Some(json_in(row)?),
            Some(b"event") => state.events.push(value_of(row)?),
            Some(_) | None => {}
        }
    }
    (map.next_shard, map.next_keyspace) = (meta.next_shard, meta.next_keyspace);
    map.nodes.sort_unstable_by_key(|node| node.id);
    map.keyspaces.sort_unstable_by_key(|keyspace| keyspace.id);
    map.shards.sort_unstable_by_key(|shard| shard.id);
    map.check().map_err(RowsError::Broken)?;
    state.removed_nodes.sort_by_key(|removed| removed.at_unix_s);
    state.reshards.sort_unstable_by_key(|reshard| reshard.keyspace);
    state.autos.sort_unstable_by_key(|auto| auto.keyspace);
    state.events.sort_unstable_by_key(|(number, _)| *number);
    Ok(Some(state))
}

fn json_in<T: DeserializeOwned>(row: &SystemRow) -> Result<T, RowsError> {
    serde_json::from_slice(&row.value).map_err(|error| bad_row(row, CodecError::Malformed(error.to_string())))
}

/// Decodes a row's value.
pub(crate) fn value_of<T: DeserializeOwned>(row: &SystemRow) -> Result<T, RowsError> {
    codec::decode(&row.value).map_err(|error| bad_row(row, error))
}

fn bad_row(row: &SystemRow, error: CodecError) -> RowsError {
    RowsError::Row { key: String::from_utf8_lossy(&row.key).into_owned(), error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_replicas_start_like_the_first_ones() {
        let mut state = SystemState::of(Map::empty(ClusterId(1)));
        let closed = |state: &SystemState| [0, 1, 2].map(|shard| state.start_of(ShardId(shard)).is_closed);
        assert_eq!(closed(&state), [false; 3]);
        state.restore_wait = Some(RestoreWait::default());
        assert_eq!(closed(&state), [false, true, true]);
        state.restore_wait = Some(RestoreWait { first_open: Some(ShardId(2)), is_over: true });
        assert_eq!(closed(&state), [false, true, false]);
    }

    #[test]
    fn update_does_not_recreate_a_row_of_automatic_sharding() {
        assert_eq!(unchanged(b"auto/1", Some(&vec![])), Condition::Present);
        assert_eq!(unchanged(b"auto/1", None), Condition::Always);
    }
}

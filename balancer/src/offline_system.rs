//! Decodes the rows of the system shard for tools that read the data directories of a stopped cluster.

use crate::access_tokens;
use crate::system_rows::{SystemRow, state_of};
use shkv_proto::message::{AccessInfo, AccessSigner};
use shkv_proto::partition::Separator;
use shkv_proto::{ClusterId, KeyspaceId, Map};
use std::collections::BTreeMap;

/// The last state of a stopped cluster.
#[derive(Debug)]
pub struct OfflineState {
    /// The map.
    pub map: Map,
    /// Keyspaces with automatic sharding.
    pub auto: Vec<KeyspaceId>,
    /// The separators of the partitioned keyspaces.
    pub separators: BTreeMap<KeyspaceId, Separator>,
    /// The quotas in bytes, by the name of their keyspace.
    pub quotas: BTreeMap<String, u64>,
    /// The records of access tokens.
    pub tokens: Vec<(AccessInfo, AccessSigner)>,
}

/// Decodes rows given as key, version and value. Returns `None` if they contain no map.
///
/// # Errors
/// A row that does not decode, an unsupported format, another cluster's id, or an invalid map.
pub fn decode(
    cluster: ClusterId,
    rows: impl Iterator<Item = (Vec<u8>, u64, Vec<u8>)>,
) -> Result<Option<OfflineState>, String> {
    let rows: Vec<SystemRow> = rows.map(|(key, version, value)| SystemRow { key, version, value }).collect();
    let Some(state) = state_of(cluster, &rows).map_err(|error| error.to_string())? else { return Ok(None) };
    let auto = state.autos.iter().map(|auto| auto.keyspace).collect();
    let tokens = access_tokens::records(&rows);
    Ok(Some(OfflineState { map: state.map, auto, separators: state.separators, quotas: state.quotas, tokens }))
}

//! Names and types of the tables with one entry per row.

use redb::{ReadOnlyTable, TableDefinition};
use shkv_proto::ShardId;

pub(super) type Rows = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// Prefix of the names of tables that a start drops.
pub(super) const STAGED: &str = "staged/";

pub(super) fn rows_name(shard: ShardId) -> String {
    format!("rows/{shard}")
}

pub(super) fn rows_named(name: &str) -> TableDefinition<'_, &'static [u8], &'static [u8]> {
    TableDefinition::new(name)
}

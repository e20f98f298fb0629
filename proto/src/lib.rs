//! The wire protocol of shkv: limits, ids, frames, messages, the shard map and hashing. It performs no I/O.
//!
//! `proto.md` in the root of the repository is the specification; its examples are tests of this crate. This crate depends on no other
//! crate of the workspace, and has no code for storage or consensus.

pub mod access;
pub mod append_entries;
pub mod changes_page;
pub mod codec;
pub mod etcd;
pub mod feature;
pub mod field_expiry;
pub mod frame;
pub mod idempotency;
pub mod ids;
pub mod keys;
pub mod kind;
pub mod limits;
pub mod message;
pub mod names;
pub mod patch;
pub mod reason;
pub mod reserved;
pub mod resp;
mod routing;
pub mod tail;
pub mod token;

// Only the benchmarks use it. As a dev-dependency it could not be optional, and each test run would compile it.
#[cfg(feature = "bench")]
use criterion as _;

pub use feature::Feature;
pub use frame::{Frame, Header, Kind};
pub use ids::{ClusterId, Epoch, KeyspaceId, NodeId, ReplicaId, ShardId, SnapshotId};
pub use routing::map::Map;
pub use routing::{hashing, map, merge, partition, repartition, ring, route, slots};

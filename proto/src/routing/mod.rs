//! Routing of requests: the shard map, hashing, and merging of pages. The modules are re-exported by the crate root.

pub mod hashing;
pub mod map;
pub mod merge;
pub mod partition;
pub mod repartition;
pub mod ring;
pub mod route;
pub mod slots;

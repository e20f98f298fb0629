//! The server side of a node's connections, and its registration with balancers.

pub mod admin;
mod backup;
mod changes;
pub mod join;
pub mod session;
mod shard_clock;

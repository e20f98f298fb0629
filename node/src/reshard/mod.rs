//! Resharding: replaces the shards of a keyspace by new ones, while the keyspace serves clients.
//!
//! Each new shard is a target, and copies its rows from the source shards whose keys it takes over. The leader of a [`target`] fetches the
//! rows of each [`source`] page by page. Each page also has the current state of copied rows that have changed since. If that
//! does not catch up, the source [slows its writers](crate::rows::changed_keys).
//! When the map assigns the keyspace to the targets, each target closes its sources, fetches the last changes and the
//! outcomes of writes, and opens. All of this is stored in the target's log, so after a failover the target's next leader continues without
//! help from a balancer.
//!
//! Rows keep their versions, and a target starts at the highest revision of its sources. Each key has exactly one source, which sends
//! the versions of the row in order. So the target replaces an earlier version by a later one without comparing them.

pub mod source;
pub mod target;

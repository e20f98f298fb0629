//! The rows of a shard and the state that is replicated with them: recent changes in memory, the rest in redb. The flusher moves rows from
//! memory to redb.

pub mod arena;
pub mod barrier;
pub mod change_log;
pub mod changed_keys;
pub mod chunk;
pub mod clock_hold;
pub mod count_cache;
pub mod etcd_state;
mod evicted_clients;
#[cfg(test)]
mod expiry_tests;
pub mod fetched;
pub mod finished;
pub mod flusher;
pub mod gaps;
pub mod history;
pub mod items;
pub mod locks;
pub mod marks;
pub mod memtable;
mod owned_row;
pub mod page;
pub mod past;
pub mod range_rows;
pub mod removals;
pub mod reshard_target;
pub mod shard_state;
pub mod store;
pub mod view;
pub mod view_lock;
pub mod write_outcomes;

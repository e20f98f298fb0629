//! The listener for Redis clients. It serves the same rows as the balancer's other listeners.
//!
//! `connection` accepts clients, reads their commands (`resp`), starts them, and writes the replies in order. `executor`
//! runs the commands: it reads their rows (`storage`), computes the results (`commands`, `script`), and writes the rows
//! back if they have not changed. Plain GETs bypass it. `blocked` decides which blocked clients a write wakes.
//! `channels` delivers published messages, and `tracking` invalidates the caches of clients. `sentinel` is a second
//! listener, which tells clients which balancer to use. `cluster` adapts connections to clients of Redis Cluster.

mod blocked;
mod channels;
mod clock_reset;
mod cluster;
mod commands;
mod connection;
mod executor;
mod expired_fields;
pub mod library_rows;
mod monitoring;
mod passwords;
mod resp;
mod script;
mod sentinel;
mod storage;
mod tracking;

pub use clock_reset::reset_shard_clocks;
pub use connection::listen::{Ports, serve};
pub use connection::server::Server;
pub use passwords::{Passwords, PasswordsError};
pub use resp::glob::Glob;
pub use sentinel::{SentinelEndpoint, serve_sentinel};
use shkv_net::distance::PeerTime;
use shkv_proto::limits::VALUE_BYTES_MAX;
use shkv_proto::reserved::PREFIX as HIDDEN_PREFIX;
pub use shkv_proto::reserved::REDIS_DATABASES as DATABASES;
use std::time::Duration;
pub use storage::{encoding, import};

/// Maximum number of arguments of a command.
const ARGUMENTS_MAX: usize = 1 << 20;
/// Maximum size of a command, of the messages of a transaction, and of its other commands.
const COMMAND_BYTES_MAX: usize = VALUE_BYTES_MAX + (1 << 20);
/// Maximum size of an inline command.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Time for which commands wait for a shard that finishes nothing. It does not bound the time of a reply: a command
/// waits longer for admission and for a shard that advances, and a pop for its outcome. `docs/operate/discovery.md`
/// derives the timeouts of clients from [`COMMAND_TIME_MAX`].
const COMMAND_TIMEOUT: PeerTime = shkv_net::flow_control::STALL_TIMEOUT;
/// Time after which a command starts no further work, even if it advances.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(60);
/// Replaces [`COMMAND_TIMEOUT`] for a command that changes the shard map: `SWAPDB`, and the first use of a keyspace.
const MAP_CHANGE_TIMEOUT: PeerTime = COMMAND_TIMEOUT.with_round_trips(28);

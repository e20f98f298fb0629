//! The listener for Redis clients. It serves the same rows as the balancer's other listeners.
//!
//! `connection` accepts clients, reads their commands (`resp`), starts them, and writes the replies in order. `executor`
//! runs the commands: it reads their rows (`storage`), computes the results (`commands`, `script`), and writes the rows
//! back if they have not changed. Plain GETs and SETs bypass it. `channels` delivers published messages,
//! and `tracking` invalidates the caches of clients. `sentinel` is a second listener, which tells clients which
//! balancer to use.

mod channels;
mod commands;
mod connection;
mod executor;
pub mod library_rows;
mod resp;
mod script;
mod sentinel;
mod storage;
mod tracking;

pub use connection::listen::serve;
pub use connection::server::Server;
pub use sentinel::{SentinelEndpoint, serve_sentinel};
use shkv_proto::limits::VALUE_BYTES_MAX;
use shkv_proto::reserved::PREFIX as HIDDEN_PREFIX;
use std::time::Duration;
pub use storage::{encoding, import};

/// Keyspaces that hold the Redis databases 0 to 15. All but `default` are created at their first write.
pub const DATABASES: [&str; 16] = [
    "default", "db1", "db2", "db3", "db4", "db5", "db6", "db7", "db8", "db9", "db10", "db11", "db12", "db13", "db14",
    "db15",
];
/// Maximum number of arguments of a command.
const ARGUMENTS_MAX: usize = 1 << 20;
/// Maximum size of a command, and of a transaction.
const COMMAND_BYTES_MAX: usize = VALUE_BYTES_MAX + (1 << 20);
/// Maximum size of an inline command.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Timeout of a command, except those that read or remove all keys ([`commands::databases::LONG_COMMAND_TIMEOUT`]). Clients retry after their own timeout
/// (go-redis after 3 seconds, redis-py after 5), and a retried `INCR` counts twice, so the balancer has to reply earlier.
const COMMAND_TIMEOUT: Duration = Duration::from_millis(2_500);

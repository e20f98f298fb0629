//! The listener for Redis clients. It serves the same rows as the balancer's other listeners.
//!
//! `listen` accepts connections, `reader` reads commands, `session` parses them, `dispatch` starts them, and `connection` writes the replies
//! in the order of the commands. `executor` runs the commands: it reads their rows, computes the results (`evaluate`, `collections`,
//! `script`), and writes the rows back if they have not changed. Plain GETs and SETs bypass it (`pipeline`).

mod arguments;
mod blocking;
mod change;
mod channels;
mod clients;
mod collections;
mod command;
mod connection;
mod cursors;
mod databases;
mod dispatch;
pub mod encoding;
mod evaluate;
mod executor;
mod extra;
mod glob;
pub mod import;
mod info;
mod key_listing;
mod keys;
mod listen;
mod names;
mod nested;
mod numbers;
mod parse;
mod pending;
mod pipeline;
mod read_ahead;
mod reader;
mod reply;
mod rows;
mod script;
mod server;
mod session;
mod stream;
mod sweep;
mod table;
mod tree;
mod waiting;
mod watch;

pub use listen::serve;
pub use server::Server;
use shkv_proto::limits::VALUE_BYTES_MAX;
use std::time::Duration;

/// Start of the keys of rows that Redis clients do not see: the pages of large collections. No UTF-8 text starts with it.
const HIDDEN_PREFIX: &[u8] = b"\xff\xffshkv";
/// Keyspaces that hold the Redis databases 0 to 15. All but `default` are created at their first write.
const DATABASES: [&str; 16] = [
    "default", "db1", "db2", "db3", "db4", "db5", "db6", "db7", "db8", "db9", "db10", "db11", "db12", "db13", "db14",
    "db15",
];
/// Maximum number of arguments of a command.
const ARGUMENTS_MAX: usize = 1 << 20;
/// Maximum size of a command, and of a transaction.
const COMMAND_BYTES_MAX: usize = VALUE_BYTES_MAX + (1 << 20);
/// Maximum size of an inline command.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Timeout of a command, except those that read or remove all keys ([`databases::LONG_COMMAND_TIMEOUT`]). Clients retry after their own timeout
/// (go-redis after 3 seconds, redis-py after 5), and a retried `INCR` counts twice, so the balancer has to reply earlier.
const COMMAND_TIMEOUT: Duration = Duration::from_millis(2_500);

//! etcd's v3 API, over gRPC and the JSON gateway. Each etcd is a keyspace of one shard.
//!
//! The shard [runs transactions and keeps leases](shkv_proto::etcd). This crate translates requests, joins pages,
//! checks rights, and distributes events to watchers.

mod budget;
mod call;
pub mod export;
mod health;
mod http2;
pub mod import;
mod json;
mod leases;
mod listen;
mod locks;
mod maintenance;
mod members;
mod messages;
mod outbox;
mod payload;
mod range;
mod routes;
mod server;
mod status;
mod transport;
mod txn;
mod watch;

#[cfg(debug_assertions)]
#[doc(hidden)]
pub use http2::fuzzing::check_any_frames;
pub use listen::serve;
pub use server::{Endpoint, KEYSPACE_DEFAULT, Server};

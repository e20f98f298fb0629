//! The client library of shkv, a sharded and replicated key-value store.
//!
//! A [`Client`] caches the shard map and sends each request to the leader of the key's shard, or through a balancer if it cannot
//! reach that node. It does not cache rows.
//!
//! A call either succeeds, or fails and was certainly not executed ([`Error::Refused`], [`Error::Condition`],
//! [`Error::Unavailable`]), or its outcome is unknown ([`Error::Unknown`]).
//!
//! All writes are idempotent: each has an id, so the client retries until the deadline, and the write is applied once. Its outcome is
//! unknown only if no response arrives before the deadline, or an attempt gets none and its retry is refused. With an
//! [idempotency key](Put::idempotency_key), your program can then repeat the call.
//!
//! * Conditional writes: [`Put::if_version`] and similar methods
//! * Atomic writes to several rows, in any shards: [`Client::batch`], and with conditions and reads [`Client::txn`]
//! * Transactions that read rows and ranges, and retry after conflicts: [`Client::transact`]
//! * The rows of one moment, now or in the past: [`Client::snapshot`]
//! * Expiry: [`Put::ttl`]; counters and appends on the server: [`Client::change`]
//! * Rows with a common prefix in one shard: [`NewKeyspace::partition_by`]
//! * Rows with typed columns: [`table::Table`]
//! * Locks that renew themselves: [`Client::lock`]
//! * Notifications of changes: [`Client::watch`]
//!
//! ```no_run
//! # async fn example() -> Result<(), shkv_client::Error> {
//! use shkv_client::Client;
//!
//! let client = Client::connect(["127.0.0.1:7400"]).await?;
//! client.put("city/zagreb", "HR").await?;
//! if let Some(row) = client.get("city/zagreb").await? {
//!     println!("{:?} at version {}", row.value, row.version);
//! }
//! let mut rows = client.scan(..).prefix("city/").rows();
//! while let Some(row) = rows.next().await? {
//!     println!("{:?}", row.key);
//! }
//! # Ok(())
//! # }
//! ```

mod operations; // first, so that the documentation of `Client` starts with these methods

mod access;
#[doc(hidden)]
pub mod backup;
mod batch;
mod call;
mod change;
#[doc(hidden)]
pub mod change_stream;
mod check;
mod client;
#[doc(hidden)]
pub mod collections;
#[doc(hidden)]
pub mod connection;
#[doc(hidden)]
pub mod copying;
mod count;
mod create;
mod delete_range;
mod error;
mod get_many;
mod idempotency;
mod inner;
mod keyspace;
mod leaders;
mod lock;
mod operate;
mod partitions;
mod point;
mod quota;
mod range;
mod range_check;
mod read_mode;
mod reshard;
#[doc(hidden)]
pub mod restoring;
mod scan;
mod shard_clock;
mod snapshot;
mod snapshot_list;
#[doc(hidden)]
pub mod store;
pub mod table;
mod token;
mod transact;
mod txn;
mod view;
mod watch;

pub use access::{Access, ping_as};
pub use batch::Batch;
pub use change::{Change, Changed, ExpiresAt, ExpiringRow};
pub use check::Check;
pub use client::{Client, ClientConfig, LINKS_PER_NODE_MAX};
pub use count::Count;
pub use create::NewKeyspace;
pub use delete_range::{DeleteRange, DeleteSteps};
pub use error::Error;
pub use get_many::GetMany;
pub use keyspace::Keyspace;
pub use lock::{Lock, LockGuard};
pub use operate::{FeatureLevel, ping};
pub use point::{Answer, Delete, Get, Put, Written};
pub use range::KeyRange;
pub use range_check::RangeCheck;
pub use read_mode::ReadModeStatus;
pub use reshard::Reshard;
pub use scan::{Rows, Scan};
pub use snapshot::{NewSnapshot, Snapshot};
pub use snapshot_list::SnapshotInfo;
pub use token::{Consistency, Token, TokenError};
pub use transact::Transaction;
pub use txn::{Committed, Txn, WrittenRow};
/// Compiles the example in `docs/use/library.md`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/use/library.md")]
pub struct Readme;

pub use watch::{RowChange, Watch, WatchEvent, WatchEvents};

pub use shkv_net::access::{AccessToken, TokenError as AccessTokenError};
pub use shkv_proto::limits::Limits;
pub use shkv_proto::merge::Row;
pub use shkv_proto::message::{
    Admin, AdminDone, Control, ForeignMember, KindWork, LeaderMode, LeaderPlacement, NewShard, NodeHealth, NodeLoad,
    NodeStatus, Problem, ReadMode, RefusalCode, ReplicaStatus, ReshardStatus, ShardLoad, StatusDone, StatusLoads,
    StatusNotices, Welcome,
};

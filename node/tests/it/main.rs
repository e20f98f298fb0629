//! Tests of whole nodes over sockets, and of the log on a disk with faults.

mod backlog;
mod common;
mod costs;
mod etcd_reads;
mod floor;
mod get_many;
mod group;
mod join;
mod log;
mod membership;
mod scan;
mod slow_snapshots;
mod space;
mod transfers;
mod txn;

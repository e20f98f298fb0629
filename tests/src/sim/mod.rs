//! Simulated clusters: the real nodes, balancers and clients in one thread, on simulated clocks, network and disks. One seed
//! determines everything that happens, including the faults.
//!
//! `cargo run --profile sim -p shkv-tests --bin simulate -- --seed SEED` repeats a seed.
//!
//! Any change to simulated code changes what a seed does.

pub mod backup_workload;
pub mod batch_client;
pub mod batch_workload;
pub mod cluster;
pub mod combined;
pub mod directed;
pub mod disk;
pub mod expiry_workload;
pub mod failover;
pub mod faults;
pub mod file;
pub mod invariants;
pub mod lost_history;
pub mod lost_responses;
pub mod operator;
pub mod panics;
pub mod planted;
pub mod provisioner;
mod range_workload;
mod redis_history;
pub mod redis_workload;
pub mod repartition;
pub mod reshard_workload;
pub mod restore;
pub mod run;
pub mod scenarios;
pub mod seeds;
pub mod simulator;
pub mod snapshot_workload;
pub mod stale_map;
pub mod swap_workload;
pub mod upgrade;
pub mod watch_workload;
pub mod wellness;
pub mod workload;

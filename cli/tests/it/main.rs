//! End-to-end tests of `shkv` with real processes, and simulated clusters. They are one binary,
//! so that it is linked once, and so that tests that mostly wait run next to those that compute.

mod admission;
mod alerts;
mod awaited_restore;
mod backup;
mod backup_compaction;
mod binaries;
mod buckets;
mod causal;
mod client_warnings;
mod clients;
mod closed_keyspaces;
mod commands;
mod console;
mod database;
mod database_changes;
mod discovery;
mod docker;
mod etcd;
mod expiry;
mod external_tools;
mod faults;
mod file_systems;
mod first_start;
mod fleet;
mod frameworks;
mod full_disk;
mod health;
mod history;
mod http_interface;
mod http_retries;
mod http_routes;
mod http_rules;
mod imports;
mod input_output;
#[cfg(target_os = "linux")] // other systems refuse `shkv lock`
mod library;
mod lock_jobs;
mod machine_failures;
mod manifest;
mod members;
mod membership;
mod memory;
mod metrics;
mod migrate;
mod openapi_client;
mod pages;
mod partitions;
mod placement;
mod power_cuts;
mod processes;
mod prompt;
mod python_package;
mod quotas;
mod ranges;
mod read_mode;
mod read_only;
mod recover;
mod redis;
mod redis_channels;
mod redis_collections;
mod redis_commands;
mod redis_connections;
mod redis_counts;
mod redis_differential;
mod redis_exports;
mod redis_flush;
mod redis_functions;
mod redis_info;
mod redis_isolation;
mod redis_limits;
mod redis_loads;
mod redis_monitoring;
mod redis_password;
mod redis_programs;
mod redis_scripts;
mod redis_streams;
mod redis_swap;
mod redis_tracking;
mod replaced_rows;
mod request_memory;
mod reshard;
mod revocations;
mod rows;
mod safe_defaults;
mod security;
mod shard_clocks;
mod snapshots;
mod space;
mod transactions;
mod undo;
mod upgrade;
mod watch;

// Tests start in the order of their names. These names spread the simulations among the tests that mostly wait.
#[path = "simulations/backup.rs"]
mod backup_simulations;
#[path = "simulations/bug.rs"]
mod bug_simulations;
#[path = "simulations/creation.rs"]
mod creation_simulations;
#[path = "simulations/drop.rs"]
mod drop_simulations;
#[path = "simulations/failover.rs"]
mod failover_simulations;
#[path = "simulations/fault.rs"]
mod fault_simulations;
#[path = "simulations/keyspace.rs"]
mod keyspace_simulations;
#[path = "simulations/redis.rs"]
mod redis_simulations;
#[path = "simulations/reshard.rs"]
mod reshard_simulations;
#[path = "simulations/checks.rs"]
mod simulation_checks;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

//! End-to-end tests of `shkv` with real processes. They are one binary to save link time. Tests that put a high load on a cluster for a
//! long time are separate binaries, which run sequentially.

mod backup;
mod buckets;
mod causal;
mod commands;
mod console;
mod database;
mod database_changes;
mod expiry;
mod external_tools;
mod http_routes;
mod http_rules;
mod imports;
mod machine_failures;
mod members;
mod membership;
mod metrics;
mod openapi_client;
mod pages;
mod partitions;
mod processes;
mod prompt;
mod recover;
mod redis;
mod redis_channels;
mod redis_collections;
mod redis_commands;
mod redis_scripts;
mod redis_streams;
mod redis_swap;
mod replaced_rows;
mod reshard;
mod rows;
mod security;
mod upgrade;
mod watch;

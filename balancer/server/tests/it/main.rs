//! Tests of a balancer between a client and simulated nodes, over real sockets.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]
#![expect(clippy::disallowed_methods, reason = "a test starts tasks, waits, and reads the clock")]

mod boot;
mod control;
#[cfg(feature = "docker")]
mod docker;
mod fake;
mod member;
mod outcomes;
mod proxy;
mod scan;
mod setup;
mod surface;

//! Hooks and tools for tests and benchmarks. The node calls the hooks in [`faults`], [`idle_times`] and [`txn_points`],
//! so these import no other part of the node. The remaining modules are tools that call the node.

#[doc(hidden)]
pub mod bench_parts;
#[cfg(test)]
mod crash;
#[cfg(debug_assertions)]
pub mod faults;
pub mod idle_times;
#[cfg(debug_assertions)]
pub mod inspect;
pub mod txn_points;

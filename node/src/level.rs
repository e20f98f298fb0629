//! The cluster's feature level, and the levels that connected balancers support.

use parking_lot::Mutex;
use shkv_net::platform;
use shkv_proto::feature::{is_behind, level};
use shkv_proto::message::MemberLevels;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The cluster's feature level, and the levels that connected balancers support.
///
/// # Invariants
/// * The cluster's level never decreases.
/// * `balancers` has only levels with at least one connection.
#[derive(Debug)]
pub struct Levels {
    cluster: AtomicU32,
    /// Number of balancer connections by the highest level that the balancer supports.
    balancers: Mutex<BTreeMap<u32, usize>>,
}

impl Levels {
    /// Creates the state from the cluster level that the node has stored.
    #[must_use]
    pub fn new(cluster: u32) -> Arc<Self> {
        Arc::new(Self { cluster: AtomicU32::new(cluster), balancers: Mutex::default() })
    }

    /// Returns the cluster's level. Message and storage forms of a later level must not be used.
    #[must_use]
    pub fn cluster(&self) -> u32 {
        self.cluster.load(Ordering::Relaxed)
    }

    /// Raises the cluster's level, after the node has stored it durably.
    pub fn raise(&self, to: u32) {
        self.cluster.fetch_max(to, Ordering::Relaxed);
        debug_assert!(!is_behind(self.cluster(), to), "the cluster's level never decreases");
    }

    /// Registers a connected balancer that supports levels up to `supported_level`, until the returned guard is dropped.
    #[must_use]
    pub fn balancer_connected(self: &Arc<Self>, supported_level: u32) -> BalancerConnection {
        *self.balancers.lock().entry(supported_level).or_default() += 1;
        BalancerConnection(self.clone(), supported_level)
    }

    /// Returns the levels that the node reports in a heartbeat response.
    #[must_use]
    pub fn report(&self) -> MemberLevels {
        let balancers = self.balancers.lock().keys().next().copied();
        let unix_ms = platform::unix_time().as_millis() as u64;
        MemberLevels { node: level(), balancers: balancers.unwrap_or_else(level), unix_ms }
    }
}

/// Guard for a registered balancer connection.
#[derive(Debug)]
pub struct BalancerConnection(Arc<Levels>, u32);

impl Drop for BalancerConnection {
    fn drop(&mut self) {
        let mut balancers = self.0.balancers.lock();
        debug_assert!(balancers.contains_key(&self.1), "a connected balancer is registered");
        if let Some(count) = balancers.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                balancers.remove(&self.1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_connected_balancer_determines_reported_level() {
        let levels = Levels::new(1);
        assert_eq!(levels.report().balancers, level());
        let (_new, old) = (levels.balancer_connected(2), [levels.balancer_connected(1), levels.balancer_connected(1)]);
        assert_eq!(levels.report().balancers, 1);
        let [one, other] = old;
        drop(one);
        assert_eq!(levels.report().balancers, 1);
        drop(other);
        assert_eq!(levels.report().balancers, 2);
        levels.raise(2);
        levels.raise(1);
        assert_eq!(levels.cluster(), 2, "the level never decreases");
    }
}

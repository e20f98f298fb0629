//! A cache with a size in bytes, which threads share. Pure.

use quick_cache::sync::DefaultLifecycle;
use quick_cache::{OptionsBuilder, Weighter};
use std::hash::{BuildHasherDefault, DefaultHasher, Hash};

/// The share of a cache that new values cannot displace until they are used again.
const PROTECTED_SHARE: f64 = 0.9;

/// Values by key. Each insertion evicts only as many as it needs, by S3-FIFO (Yang et al., SOSP 2023). So a scan evicts
/// no values that are in use, and a repeated scan of more than fits still finds most of what does.
pub struct Cache<K, V>(quick_cache::sync::Cache<K, (V, usize), StatedBytes, FixedHasher>);

/// Eviction depends on hashes, and must be the same in each run of a simulation.
type FixedHasher = BuildHasherDefault<DefaultHasher>;

#[derive(Clone)]
struct StatedBytes;

impl<K, V> Weighter<K, (V, usize)> for StatedBytes {
    fn weight(&self, _: &K, (_, bytes): &(V, usize)) -> u64 {
        (*bytes).max(1) as u64 // a weight of 0 is never evicted
    }
}

impl<K: Eq + Hash, V: Clone> Cache<K, V> {
    /// Creates an empty cache that takes up to `bytes_max` of memory as it needs them.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        // With several shards, a value would have to fit into one of them.
        let options =
            OptionsBuilder::new().shards(1).weight_capacity(bytes_max as u64).hot_allocation(PROTECTED_SHARE).build();
        let options = options.expect("the options are valid for any size");
        Self(quick_cache::sync::Cache::with_options(
            options,
            StatedBytes,
            FixedHasher::default(),
            DefaultLifecycle::default(),
        ))
    }

    /// Returns a value, and records its use.
    pub fn get(&self, key: &K) -> Option<V> {
        self.0.get(key).map(|(value, _)| value)
    }

    /// Adds or replaces a value that takes `bytes` of memory. One that would fill the cache only removes the old value.
    pub fn insert(&self, key: K, value: V, bytes: usize) {
        self.0.insert(key, (value, bytes));
    }

    /// Removes a value, if it is cached.
    pub fn remove(&self, key: &K) {
        self.0.remove(key);
    }

    /// Removes all values.
    pub fn clear(&self) {
        self.0.clear();
    }

    /// Returns the number of values.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the memory of the values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.weight() as usize
    }
}

impl<K, V> std::fmt::Debug for Cache<K, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cache").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    /// Reads keys of 10 bytes each through a cache. Returns the number of misses.
    fn scan(cache: &Cache<u32, ()>, keys: Range<u32>) -> usize {
        keys.filter(|key| cache.get(key).is_none()).map(|key| cache.insert(key, (), 10)).count()
    }

    #[test]
    fn repeated_scan_misses_little_more_than_its_excess() {
        for (count, misses_max) in [(1_000, 0), (1_200, 450)] {
            let cache = Cache::new(10_000);
            let misses = [(); 5].map(|()| scan(&cache, 0..count));
            assert!(misses[1..].iter().all(|misses| *misses <= misses_max), "{count} keys: {misses:?}");
            assert_eq!(cache.bytes(), 10_000);
        }
    }

    #[test]
    fn keys_in_use_replace_old_ones_and_outlast_a_scan() {
        let cache = Cache::new(10_000);
        scan(&cache, 1_000..9_000);
        let misses = [(); 5].map(|()| scan(&cache, 0..300));
        assert_eq!(misses[4], 0, "{misses:?}");
        scan(&cache, 10_000..20_000);
        assert_eq!(scan(&cache, 0..300), 0);
    }

    #[test]
    fn oversized_value_removes_only_its_predecessor() {
        let cache = Cache::new(10_000);
        scan(&cache, 0..10);
        cache.insert(0, (), 10_001);
        assert_eq!((cache.get(&0), cache.count()), (None, 9));
    }
}

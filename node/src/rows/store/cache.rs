//! The memory of the block cache, and the order in which it is freed. Pure.
//!
//! A cached value never changes, and lives in a [`Slot`] of the [index](super::blocks) of its table. So it needs no
//! invalidation: it is freed with the last read snapshot that has it, or evicted earlier. Eviction follows the clock
//! algorithm. Values that no get has requested wait in a second queue, so that scans do not evict the others.

use super::held_bytes::HeldBytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// Number of passes of the clock that a value survives without a further use.
const USES_MAX: u8 = 3;
/// Values on probation are evicted first while they exceed this fraction of all.
const PROBATION_DIVISOR: usize = 10;
/// Number of values that an eviction passes before it takes a used one. After as many again, the others are pinned.
const PASSED_MAX: usize = 128;
/// If filters crowd out the blocks, one in this many gets loads further ones. Hot keys still get theirs.
const CROWDED_DIVISOR: u64 = 16;

/// The blocks and filters of all shards of a node.
///
/// # Invariants
/// * Each filled slot is in one of the queues.
/// * The values exceed the limit only while readers hold them.
#[derive(Default)]
pub struct BlockCache {
    /// The configured size. Lent memory can double it.
    own_bytes: usize,
    limit_bytes: AtomicUsize,
    pub(super) blocks: Arc<Usage>,
    pub(super) spans: Arc<Usage>,
    queues: Mutex<Queues>,
    hits: AtomicU64,
    misses: AtomicU64,
}

/// The memory and the number of the existing values of one kind.
#[derive(Default)]
pub(super) struct Usage {
    bytes: AtomicUsize,
    count: AtomicUsize,
}

/// Counts a value in a [`Usage`] until it is dropped.
pub(super) struct Charge {
    usage: Arc<Usage>,
    pub(super) bytes: usize,
}

/// The queue that a value enters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Priority {
    /// Gets need it.
    Requested,
    /// A scan has read it, or a flush has written it.
    Probation,
}

#[derive(Default)]
struct Queues {
    requested: VecDeque<Weak<dyn Evictable>>,
    probation: VecDeque<Weak<dyn Evictable>>,
}

/// The place of one value. A value is not evicted while a reader holds it.
pub(super) struct Slot<T> {
    value: Mutex<Option<Arc<T>>>,
    uses: AtomicU8,
}

trait Evictable: Send + Sync {
    /// Subtracts one use. Returns whether there was any.
    fn take_use(&self) -> bool;
    /// Drops the value. Returns `false` if a reader holds it.
    fn evict(&self) -> bool;
}

/// Values that stay cached while this exists, so that a read can be repeated without the disk.
#[derive(Clone, Default)]
pub struct Pins(Arc<Mutex<Pinned>>);

#[derive(Default)]
struct Pinned {
    by_address: BTreeMap<usize, Arc<dyn Send + Sync>>,
    bytes: HeldBytes,
}

impl BlockCache {
    /// Creates an empty cache that takes up to `bytes` of memory as it needs them.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        Self { own_bytes: bytes, limit_bytes: AtomicUsize::new(bytes), ..Self::default() }
    }

    /// Adds `bytes` to the memory that the cache may use. A negative number frees memory at once.
    pub fn grow_by(&self, bytes: isize) {
        let mut queues = self.queues.lock();
        self.limit_bytes.store(self.limit_bytes.load(Relaxed).saturating_add_signed(bytes), Relaxed);
        self.evict(&mut queues);
    }

    /// Returns the number of gets that the cache has served, and of the gets that have read redb.
    #[must_use]
    pub fn hits_and_misses(&self) -> (u64, u64) {
        (self.hits.load(Relaxed), self.misses.load(Relaxed))
    }

    pub(super) fn count_hit(&self) {
        self.hits.fetch_add(1, Relaxed);
    }

    /// Counts a miss, and returns whether its get should load the filters around its key.
    pub(super) fn count_miss(&self) -> bool {
        let is_crowded = self.is_full() && self.spans.bytes.load(Relaxed) > self.bytes_max() / 2;
        self.misses.fetch_add(1, Relaxed).is_multiple_of(CROWDED_DIVISOR) || !is_crowded
    }

    /// Returns whether the cache is full and could use more memory than it has.
    #[must_use]
    pub fn needs_more_memory(&self) -> bool {
        self.is_full() && self.bytes_max() < self.own_bytes.saturating_mul(2)
    }

    /// Returns whether memory may be spent on speed.
    pub(super) fn is_half_empty(&self) -> bool {
        self.bytes() < self.bytes_max() / 2
    }

    pub(super) fn bytes(&self) -> usize {
        self.blocks.bytes.load(Relaxed) + self.spans.bytes.load(Relaxed)
    }

    fn bytes_max(&self) -> usize {
        self.limit_bytes.load(Relaxed).min(self.own_bytes.saturating_mul(2))
    }

    fn is_full(&self) -> bool {
        self.bytes() >= self.bytes_max() / 16 * 15
    }

    /// Registers a slot that was just filled, and evicts others for it.
    pub(super) fn admit<T: Send + Sync + 'static>(&self, slot: &Arc<Slot<T>>, priority: Priority) {
        let slot: Weak<Slot<T>> = Arc::downgrade(slot);
        let mut queues = self.queues.lock();
        queues.of(priority).push_back(slot);
        // The slots of replaced blocks are dropped without an eviction.
        if queues.len() > 2 * (self.blocks.count() + self.spans.count()) {
            queues.requested.retain(|slot| slot.strong_count() > 0);
            queues.probation.retain(|slot| slot.strong_count() > 0);
        }
        self.evict(&mut queues);
    }

    fn evict(&self, queues: &mut Queues) {
        let mut passed = 0;
        while self.bytes() > self.bytes_max() && passed < 2 * PASSED_MAX {
            let has_many_on_probation = queues.probation.len() * PROBATION_DIVISOR > queues.len();
            let from = if has_many_on_probation { Priority::Probation } else { Priority::Requested };
            let Some(slot) = queues.of(from).pop_front() else { return };
            let Some(live) = slot.upgrade() else { continue };
            if (passed < PASSED_MAX && live.take_use()) || !live.evict() {
                queues.requested.push_back(slot);
                passed += 1;
            } else {
                passed = 0;
            }
        }
    }
}

impl Queues {
    fn of(&mut self, priority: Priority) -> &mut VecDeque<Weak<dyn Evictable>> {
        match priority {
            Priority::Requested => &mut self.requested,
            Priority::Probation => &mut self.probation,
        }
    }

    fn len(&self) -> usize {
        self.requested.len() + self.probation.len()
    }
}

impl Usage {
    pub(super) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        self.bytes.fetch_add(bytes, Relaxed);
        self.count.fetch_add(1, Relaxed);
        Charge { usage: self.clone(), bytes }
    }

    pub(super) fn count(&self) -> usize {
        self.count.load(Relaxed)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.usage.bytes.fetch_sub(self.bytes, Relaxed);
        self.usage.count.fetch_sub(1, Relaxed);
    }
}

impl<T> Slot<T> {
    pub(super) fn new(value: Option<Arc<T>>) -> Arc<Self> {
        Arc::new(Self { value: Mutex::new(value), uses: AtomicU8::new(0) })
    }

    /// Returns the value. Only a request protects it from eviction.
    pub(super) fn get(&self, priority: Priority) -> Option<Arc<T>> {
        let value = self.value.lock().clone()?;
        if priority == Priority::Requested {
            self.uses.store(USES_MAX.min(self.uses.load(Relaxed) + 1), Relaxed); // a concurrent use may be lost
        }
        Some(value)
    }

    /// Returns the priority of a value that takes the place of this one; `None` if the slot is empty.
    pub(super) fn priority(&self) -> Option<Priority> {
        let priority = if self.uses.load(Relaxed) > 0 { Priority::Requested } else { Priority::Probation };
        self.value.lock().is_some().then_some(priority)
    }

    /// Fills the slot unless another reader has done so, and returns its value.
    pub(super) fn fill(self: &Arc<Self>, value: T, cache: &BlockCache, priority: Priority) -> Arc<T>
    where
        T: Send + Sync + 'static,
    {
        let value = match &mut *self.value.lock() {
            Some(other) => return other.clone(),
            empty => empty.insert(Arc::new(value)).clone(),
        };
        cache.admit(self, priority);
        value
    }

    /// Replaces the value by another form of it, unless it is evicted or held by a reader.
    pub(super) fn convert(&self, converted: T) {
        if let Some(value) = self.value.lock().as_mut().and_then(Arc::get_mut) {
            *value = converted;
        }
    }
}

impl<T: Send + Sync> Evictable for Slot<T> {
    fn take_use(&self) -> bool {
        let uses = self.uses.load(Relaxed);
        self.uses.store(uses.saturating_sub(1), Relaxed);
        uses > 0
    }

    fn evict(&self) -> bool {
        let evicted = self.value.lock().take_if(|value| Arc::strong_count(value) == 1);
        evicted.is_some()
    }
}

impl Pins {
    /// Holds a value, unless the set is full.
    pub(super) fn add<T: Send + Sync + 'static>(&self, value: &Arc<T>, charge: &Charge) {
        let mut pinned = self.0.lock();
        let address = Arc::as_ptr(value).addr();
        if !pinned.bytes.is_full() && pinned.by_address.insert(address, value.clone()).is_none() {
            pinned.bytes.add(charge.bytes);
        }
    }

    #[must_use]
    pub fn is_full(&self) -> bool {
        self.0.lock().bytes.is_full()
    }

    /// Returns the memory of the values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.lock().bytes.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(cache: &BlockCache, count: usize, priority: Priority) -> Vec<Arc<Slot<Charge>>> {
        let slots = Vec::from_iter((0..count).map(|_| Slot::new(None)));
        slots.iter().for_each(|slot| drop(slot.fill(cache.blocks.charge(1), cache, priority)));
        slots
    }

    fn cached(slots: &[Arc<Slot<Charge>>]) -> usize {
        slots.iter().filter_map(|slot| slot.get(Priority::Requested)).count()
    }

    #[test]
    fn scan_does_not_evict_requested_values() {
        let cache = BlockCache::new(100);
        let requested = add(&cache, 80, Priority::Requested);
        let scanned = add(&cache, 10_000, Priority::Probation);
        assert_eq!([cached(&requested), cached(&scanned)], [80, 20]);
    }

    #[test]
    fn hot_values_outlast_cold_ones() {
        let cache = BlockCache::new(100);
        let hot = add(&cache, 20, Priority::Probation);
        let mut cold = Vec::new();
        for _ in 0..100 {
            assert_eq!(cached(&hot), 20);
            cold.extend(add(&cache, 50, Priority::Requested));
        }
        assert_eq!(cache.bytes(), 100);
    }

    #[test]
    fn pinned_value_is_evicted_only_later() {
        let cache = BlockCache::new(10);
        let slots = add(&cache, 10, Priority::Requested);
        let pins = Pins::default();
        slots[0].get(Priority::Probation).inspect(|value| pins.add(value, value));
        cache.grow_by(-10);
        assert_eq!(cached(&slots), 1);
        drop(pins);
        cache.grow_by(0);
        assert_eq!(cached(&slots), 0);
    }

    #[test]
    fn dropped_slots_take_no_memory() {
        let cache = BlockCache::new(usize::MAX);
        (0..1_000).for_each(|_| drop(add(&cache, 10, Priority::Requested)));
        assert!(cache.bytes() == 0 && cache.queues.lock().len() <= 20);
    }
}

//! Bounds the memory that entries hold beyond the block cache, in all shards of the process together.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Bytes that each holder may always have, and those that all holders share above that.
const OWN_BYTES: usize = 8 << 20;
const SHARED_BYTES_MAX: usize = 192 << 20;

static SHARED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The memory of one holder, until this is dropped.
#[derive(Default)]
pub struct HeldBytes {
    bytes: usize,
    is_full: bool,
}

impl HeldBytes {
    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        let shared = bytes.min(self.bytes.saturating_sub(OWN_BYTES));
        self.is_full |= shared > 0 && SHARED_BYTES.fetch_add(shared, Relaxed) + shared >= SHARED_BYTES_MAX;
    }

    #[must_use]
    pub fn get(&self) -> usize {
        self.bytes
    }

    /// Returns whether the holder has reached the limit. It then stays full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.is_full
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        if self.bytes > OWN_BYTES {
            SHARED_BYTES.fetch_sub(self.bytes - OWN_BYTES, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holders_share_one_limit_above_their_own() {
        let holding = |bytes| {
            let mut held = HeldBytes::default();
            held.add(bytes);
            held
        };
        let all = [SHARED_BYTES_MAX, SHARED_BYTES_MAX, OWN_BYTES].map(holding);
        assert_eq!(all.map(|held| held.is_full()), [false, true, false]);
        assert!(!holding(SHARED_BYTES_MAX).is_full());
    }
}

//! Bounds the memory that entries hold beyond the block cache, in all shards of the member together.

use shkv_net::budget::Charge;
use shkv_net::member;

/// Bytes that each holder may always have.
const OWN_BYTES: usize = 8 << 20;

/// The memory of one holder, until this is dropped.
#[derive(Default)]
pub struct HeldBytes {
    bytes: usize,
    shared: Option<Charge>,
    is_full: bool,
}

impl HeldBytes {
    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes > OWN_BYTES {
            let shared = self.shared.get_or_insert_with(|| member::with(|member| member.held_rows.charge()));
            shared.set(self.bytes - OWN_BYTES);
            self.is_full |= shared.budget().used() >= shared.budget().limit();
        }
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
        let shared_bytes = member::with(|member| member.held_rows.limit());
        let all = [shared_bytes, shared_bytes, OWN_BYTES].map(holding);
        assert_eq!(all.map(|held| held.is_full()), [false, true, false]);
        assert!(!holding(shared_bytes).is_full());
    }
}

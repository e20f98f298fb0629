//! The generator of `math.random`. It is `lrand48` of POSIX, so that a seed gives the same numbers as in Redis. Pure.

use shkv_proto::hashing::key_hash;
use std::cell::Cell;

const MULTIPLIER: u64 = 0x5_deec_e66d;
const INCREMENT: u64 = 11;
/// The low 16 bits of the state after `srand48`.
const SEEDED_LOW_BITS: u64 = 0x330e;
/// The greatest result of `lrand48`.
const RESULT_MAX: u64 = (1 << 31) - 1;

/// The state of the generator. Only its low 48 bits count.
#[derive(Debug, Default)]
pub(super) struct Random(Cell<u64>);

impl Random {
    /// Sets the state at the start of a script. Adjacent seeds give unrelated numbers.
    pub(super) fn reset(&self, seed: u64) {
        self.0.set(key_hash(&seed.to_le_bytes()));
    }

    /// Executes `math.randomseed`, which uses the low 32 bits of an integer of 64 bits. Redis on x86-64 takes a larger
    /// number as 0.
    pub(super) fn seed(&self, seed: f64) {
        let bits = if seed.abs() < 2_f64.powi(63) { seed as i64 as u32 } else { 0 };
        self.0.set(u64::from(bits) << 16 | SEEDED_LOW_BITS);
    }

    /// Returns a number from 0 to below 1.
    pub(super) fn next(&self) -> f64 {
        self.0.set(self.0.get().wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT));
        let result = (self.0.get() >> 17) & RESULT_MAX;
        (result % RESULT_MAX) as f64 / RESULT_MAX as f64
    }
}

//! Workloads: the kinds of operations, and how their keys are chosen. Includes the core workloads of YCSB (Cooper et al., "Benchmarking
//! cloud serving systems with YCSB", SoCC 2010, section 4). Pure: the random number generator is an argument.

use crate::plan::KEY_BYTES;
use rand::RngExt;
use rand::distr::Distribution;
use rand::rngs::SmallRng;
use rand_distr::Zipf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use xxhash_rust::xxh3::xxh3_64;

/// Exponent of the zipfian distribution, as in YCSB.
const ZIPF_EXPONENT: f64 = 0.99;

/// The fraction of each kind of operation. The sum is 1.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Mix {
    /// Reads of a row.
    pub get: f64,
    /// Share of atomic reads of several rows.
    pub get_many: f64,
    /// Writes of one of the initial keys.
    pub put: f64,
    /// Writes of a new row.
    pub insert: f64,
    /// Scans of several rows.
    pub scan: f64,
    /// Atomic writes of several rows.
    pub batch: f64,
    /// Reads of a row, each followed by a write of the same row.
    pub read_modify_write: f64,
    /// Increments of a single counter.
    pub incr: f64,
}

/// How keys are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum KeyDistribution {
    /// All keys equally often
    Uniform,
    /// A few keys very often; they are distributed over the whole range
    Zipfian,
    /// Recently inserted keys most often
    Latest,
}

/// An operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Op {
    /// Read this key.
    Get([u8; KEY_BYTES]),
    /// Read this many rows atomically. Their keys have consecutive numbers, starting at the first argument.
    GetMany(u64, u32),
    /// Write this key.
    Put([u8; KEY_BYTES]),
    /// Read up to this many rows, starting at this key.
    Scan([u8; KEY_BYTES], u32),
    /// Write this many rows atomically. Their keys have consecutive numbers, starting at the first argument.
    Batch(u64, u32),
    /// Read this key, then write it.
    ReadModifyWrite([u8; KEY_BYTES]),
    /// Increment the counter of this key.
    Incr([u8; KEY_BYTES]),
}

/// The operations of a run, and their keys.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The kinds of operations.
    pub mix: Mix,
    /// How their keys are chosen.
    pub distribution: KeyDistribution,
    /// Number of keys that exist at the start.
    pub keys: u64,
    /// Maximum number of rows of a scan, and number of rows of a batch.
    pub scan_rows: u32,
    /// Whether each scan reads exactly `scan_rows` rows, instead of a random number from 1 to `scan_rows`.
    pub scan_whole: bool,
}

impl Workload {
    /// Returns a core workload of YCSB by its letter, `a` to `f`.
    pub fn ycsb(letter: char, keys: u64) -> Option<Self> {
        let ycsb_workload =
            |mix, distribution| Some(Self { mix, distribution, keys, scan_rows: 100, scan_whole: false });
        let none = Mix::default();
        match letter {
            'a' => ycsb_workload(Mix { get: 0.5, put: 0.5, ..none }, KeyDistribution::Zipfian),
            'b' => ycsb_workload(Mix { get: 0.95, put: 0.05, ..none }, KeyDistribution::Zipfian),
            'c' => ycsb_workload(Mix { get: 1.0, ..none }, KeyDistribution::Zipfian),
            'd' => ycsb_workload(Mix { get: 0.95, insert: 0.05, ..none }, KeyDistribution::Latest),
            'e' => ycsb_workload(Mix { scan: 0.95, insert: 0.05, ..none }, KeyDistribution::Zipfian),
            'f' => ycsb_workload(Mix { get: 0.5, read_modify_write: 0.5, ..none }, KeyDistribution::Zipfian),
            _ => None,
        }
    }

    /// Returns whether there are reads, which need existing keys.
    pub fn reads(&self) -> bool {
        self.mix.get + self.mix.get_many + self.mix.scan + self.mix.read_modify_write > 0.0
    }

    /// Creates a generator of operations. Generators that share `inserted` insert different keys.
    ///
    /// # Errors
    /// When the number of keys is invalid for a zipfian distribution.
    pub fn generator(&self, rng: SmallRng, inserted: Arc<AtomicU64>) -> Result<OpGenerator, rand_distr::ZipfError> {
        let zipf = match self.distribution {
            KeyDistribution::Uniform => None,
            KeyDistribution::Zipfian | KeyDistribution::Latest => Some(Zipf::new(self.keys as f64, ZIPF_EXPONENT)?),
        };
        Ok(OpGenerator { workload: self.clone(), rng, zipf, inserted })
    }
}

/// Generates random operations.
#[derive(Debug)]
pub struct OpGenerator {
    workload: Workload,
    rng: SmallRng,
    zipf: Option<Zipf<f64>>,
    inserted: Arc<AtomicU64>,
}

impl OpGenerator {
    /// Returns the next operation.
    pub fn next_op(&mut self) -> Op {
        let Mix { get, put, insert, scan, batch, read_modify_write, get_many, .. } = self.workload.mix;
        let random = self.rng.random::<f64>();
        if random < get {
            Op::Get(key(self.number()))
        } else if random < get + put {
            Op::Put(key(self.number()))
        } else if random < get + put + insert {
            Op::Put(key(self.workload.keys + self.inserted.fetch_add(1, Ordering::Relaxed)))
        } else if random < get + put + insert + scan {
            let rows_max = self.workload.scan_rows;
            let rows = if self.workload.scan_whole { rows_max } else { self.rng.random_range(1..=rows_max) };
            Op::Scan(key(self.number()), rows)
        } else if random < get + put + insert + scan + batch {
            // Aligns batches, so that two batches have either the same rows or none in common. Overlapping batches wait or are retried.
            let rows = self.workload.scan_rows;
            Op::Batch(self.number() / u64::from(rows) * u64::from(rows), rows)
        } else if random < get + put + insert + scan + batch + read_modify_write {
            Op::ReadModifyWrite(key(self.number()))
        } else if random < get + put + insert + scan + batch + read_modify_write + get_many {
            let rows = self.workload.scan_rows;
            Op::GetMany(self.number().min(self.workload.keys.saturating_sub(rows.into())), rows)
        } else {
            Op::Incr(key(COUNTER))
        }
    }

    /// Returns the number of a key that existed at the start or, with [`KeyDistribution::Latest`], that may have been inserted since.
    fn number(&mut self) -> u64 {
        let keys = self.workload.keys;
        let Some(zipf) = self.zipf else { return self.rng.random_range(0..keys) };
        let rank = (zipf.sample(&mut self.rng) as u64).clamp(1, keys) - 1;
        match self.workload.distribution {
            // Hashed, because popular keys that are adjacent would overload a single shard or page by accident.
            KeyDistribution::Zipfian => xxh3_64(&rank.to_le_bytes()) % keys,
            // Inserts in flight may not be readable yet, so the last thousand are skipped.
            KeyDistribution::Latest => {
                let inserted = self.inserted.load(Ordering::Relaxed).saturating_sub(IN_FLIGHT_MAX);
                (keys + inserted - 1).saturating_sub(rank)
            }
            KeyDistribution::Uniform => rank,
        }
    }
}

/// The number of the counter's key. No row has this number.
const COUNTER: u64 = u64::MAX;
/// Assumed maximum number of inserts in flight. Reads of the latest keys skip this many of the newest keys.
const IN_FLIGHT_MAX: u64 = 1_000;

/// Returns the key with this number: `key` and the number, padded with zeros, so that keys are in the order of their numbers.
pub fn key(mut number: u64) -> [u8; KEY_BYTES] {
    let mut key = [b'0'; KEY_BYTES];
    key[..3].copy_from_slice(b"key");
    for digit in key[3..].iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use std::collections::BTreeMap;

    fn generate(workload: &Workload, count: usize) -> Vec<Op> {
        let mut generator = workload.generator(SmallRng::seed_from_u64(1), Arc::default()).unwrap();
        (0..count).map(|_| generator.next_op()).collect()
    }

    #[test]
    fn keys_sort_by_number() {
        assert_eq!(&key(0), b"key000000000000000000000");
        assert_eq!(&key(u64::MAX), b"key018446744073709551615");
        assert!(key(9) < key(10) && key(99_999) < key(100_000));
    }

    #[test]
    fn ycsb_workloads_have_stated_operation_mix() {
        for letter in 'a'..='f' {
            let workload = Workload::ycsb(letter, 1_000).unwrap();
            let Mix { get, put, insert, scan, batch, read_modify_write, incr, .. } = workload.mix;
            assert!((get + put + insert + scan + batch + read_modify_write + incr - 1.0).abs() < 1e-9, "{letter}");
            let ops = generate(&workload, 20_000);
            let share = |is: fn(&Op) -> bool| ops.iter().filter(|op| is(op)).count() as f64 / ops.len() as f64;
            for (found, stated) in [
                (share(|op| matches!(op, Op::Get(_))), get),
                (share(|op| matches!(op, Op::Put(_))), put + insert),
                (share(|op| matches!(op, Op::Scan(..))), scan),
                (share(|op| matches!(op, Op::ReadModifyWrite(_))), read_modify_write),
            ] {
                assert!((found - stated).abs() < 0.02, "{letter}: {found} instead of {stated}");
            }
        }
        assert!(Workload::ycsb('g', 1).is_none());
    }

    #[test]
    fn zipfian_keys_are_skewed_and_uniform_keys_are_not() {
        let most = |distribution| {
            let mut counts = BTreeMap::new();
            for op in generate(&Workload { distribution, ..Workload::ycsb('c', 1_000).unwrap() }, 50_000) {
                let Op::Get(key_read) = op else { panic!("{op:?}") };
                assert!(key_read < key(1_000), "only existing keys are read");
                *counts.entry(key_read).or_insert(0) += 1;
            }
            *counts.values().max().unwrap() as f64 / 50_000.0
        };
        assert!(most(KeyDistribution::Uniform) < 0.003);
        let expected = 1.0 / (1..=1_000).map(|rank| f64::from(rank).powf(-ZIPF_EXPONENT)).sum::<f64>();
        assert!((most(KeyDistribution::Zipfian) - expected).abs() < 0.02, "expected top key share: {expected}");
        assert!(most(KeyDistribution::Latest) > 0.1);
    }

    #[test]
    fn latest_reads_skip_recent_inserts() {
        let workload = Workload::ycsb('d', 100).unwrap();
        let inserted = Arc::new(AtomicU64::new(0));
        let mut generator = workload.generator(SmallRng::seed_from_u64(3), inserted.clone()).unwrap();
        let mut next = 100;
        for _ in 0..100_000 {
            match generator.next_op() {
                Op::Put(new) => {
                    assert_eq!(new, key(next));
                    next += 1;
                }
                Op::Get(read) => assert!(read < key(100.max(next.saturating_sub(IN_FLIGHT_MAX)))),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(inserted.load(Ordering::Relaxed), next - 100);
    }
}

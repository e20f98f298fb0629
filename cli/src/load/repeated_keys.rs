//! Counts the rows of an input that replace an earlier row of the same input. Pure.

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of keys whose hashes are kept, in 72 MiB.
const KEYS_MAX: usize = 7_000_000;

/// The keys of an input so far.
#[derive(Debug, Default)]
pub struct RepeatedKeys {
    hashes: HashTable<u64>,
    last_key: Vec<u8>,
    /// Whether a key was not above the one before it. Until then none can repeat, however many there are.
    is_unsorted: bool,
    /// Number of rows whose key was seen before.
    pub count: u64,
    /// The key and the line of the first such row.
    first: Option<(String, u64)>,
}

impl RepeatedKeys {
    /// Adds the key of a line.
    pub fn add(&mut self, key: &[u8], line: u64) {
        self.is_unsorted |= *key <= *self.last_key;
        key.clone_into(&mut self.last_key);
        let hash = xxh3_64(key);
        if self.is_unsorted && self.hashes.find(hash, |other| *other == hash).is_some() {
            self.count += 1;
            self.first.get_or_insert_with(|| (String::from_utf8_lossy(key).into_owned(), line));
        } else if self.hashes.len() < KEYS_MAX {
            self.hashes.insert_unique(hash, hash, |hash| *hash);
        }
    }

    /// Returns what the user must know about repeated keys.
    pub fn warnings(&self, keeps_first: bool) -> impl Iterator<Item = String> {
        let repeated = self.first.as_ref().map(|(key, line)| {
            let count = self.count;
            let effect = if keeps_first { "were skipped" } else { "have replaced the earlier row" };
            format!("{count} rows repeat a key and {effect}, first {key:?} in line {line}")
        });
        let unchecked = (self.is_unsorted && self.hashes.len() >= KEYS_MAX)
            .then(|| format!("only the first {KEYS_MAX} keys were checked for repetitions"));
        repeated.into_iter().chain(unchecked)
    }
}

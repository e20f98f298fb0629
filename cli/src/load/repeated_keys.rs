//! Counts the rows of an input that replace an earlier row of the same input. Pure.

use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of keys whose hashes are kept, in about 130 MiB.
const KEYS_MAX: usize = 8_000_000;

/// The keys of an input so far.
#[derive(Debug, Default)]
pub struct RepeatedKeys {
    /// The hashes while the keys ascend: then none can repeat, and a lookup would only slow the load down.
    ascending: Vec<u64>,
    hashes: BTreeSet<u64>,
    last_key: Vec<u8>,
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
        if !self.is_unsorted {
            if self.ascending.len() < KEYS_MAX {
                self.ascending.push(hash);
            }
            return;
        }
        if !self.ascending.is_empty() {
            self.hashes = std::mem::take(&mut self.ascending).into_iter().collect();
        }
        let is_new = if self.hashes.len() < KEYS_MAX { self.hashes.insert(hash) } else { !self.hashes.contains(&hash) };
        if !is_new {
            self.count += 1;
            self.first.get_or_insert_with(|| (String::from_utf8_lossy(key).into_owned(), line));
        }
    }

    /// Returns what the user must know about repeated keys.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let repeated = self.first.as_ref().map(|(key, line)| {
            let count = self.count;
            format!("{count} rows repeat a key and have replaced the earlier row, first {key:?} in line {line}")
        });
        let unchecked = (self.is_unsorted && self.hashes.len() >= KEYS_MAX)
            .then(|| format!("only the first {KEYS_MAX} keys were checked for repetitions"));
        repeated.into_iter().chain(unchecked)
    }
}

//! Partitions: keys with a common prefix that are always in one shard. Pure.
//!
//! A partitioned keyspace consists of key ranges whose boundaries are never inside a partition. Routing therefore does not depend on the
//! separator, and clients of all releases find the rows. They would not find rows that are placed by a hash of the prefix.

use crate::map::{Part, check_count};
use serde::{Deserialize, Serialize};

/// Maximum length of a separator.
pub const SEPARATOR_BYTES_MAX: usize = 16;
/// Number of possible boundaries that a [`KeySample`] retains for each shard.
const STARTS_PER_SHARD: usize = 64;
/// Bounds of the capacity of a [`KeySample`]. Half of the maximum exceeds the number of shards in a map.
const STARTS_MIN: usize = 1 << 10;
const STARTS_MAX: usize = 1 << 15;
const _: () = assert!(STARTS_MAX / 2 > crate::limits::MAP_SHARDS_MAX);

/// The text that ends the partition key: 1 to [`SEPARATOR_BYTES_MAX`] bytes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Separator(String);

impl TryFrom<String> for Separator {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.len() {
            1..=SEPARATOR_BYTES_MAX => Ok(Self(text)),
            bytes => Err(format!("the separator is {bytes} bytes; expected 1 to {SEPARATOR_BYTES_MAX}")),
        }
    }
}

impl Separator {
    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the prefix of `key` up to and including the first separator, or the whole key if it has none. This is also the lowest key
    /// of the partition.
    #[must_use]
    pub fn partition_of<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        let separator = self.0.as_bytes();
        let at = key.windows(separator.len()).position(|window| window == separator);
        at.map_or(key, |at| &key[..at + separator.len()])
    }

    /// Checks that a shard with this part contains only whole partitions.
    ///
    /// # Errors
    /// A message that names the nearest valid boundary.
    pub fn check_part(&self, part: &Part) -> Result<(), String> {
        let Part::Range { start, end } = part else {
            return Err(format!("keys that are partitioned by {:?} are divided into ranges, not by hash", self.0));
        };
        for boundary in std::iter::once(start).chain(end) {
            let partition = self.partition_of(boundary);
            if partition.len() < boundary.len() {
                let (boundary, partition) = (quoted(boundary), quoted(partition));
                return Err(format!(
                    "the boundary {boundary} is inside a partition; the nearest valid boundary is its start, {partition}"
                ));
            }
        }
        Ok(())
    }
}

fn quoted(key: &[u8]) -> String {
    std::str::from_utf8(key).map_or_else(|_| format!("\"{}\"", key.escape_ascii()), |text| format!("{text:?}"))
}

/// A boundary between two shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Boundary {
    /// The start of a partition.
    pub key: Vec<u8>,
    /// Number of rows before it.
    pub rows_before: u64,
}

/// Chooses boundaries that give shards similar numbers of rows, in one pass over the keys and with bounded memory.
///
/// Invariants:
/// * `starts` is ascending, and has at most `starts_max` entries.
/// * At least `spacing_rows` rows precede the first entry, and are between two entries.
#[derive(Debug)]
pub struct KeySample {
    separator: Separator,
    shards: usize,
    /// Possible boundaries.
    starts: Vec<Boundary>,
    starts_max: usize,
    spacing_rows: u64,
    rows: u64,
    /// The partition of the last key.
    partition: Vec<u8>,
}

impl KeySample {
    /// Creates an empty sample for this number of shards.
    ///
    /// # Errors
    /// A message, if the number is out of range.
    pub fn new(separator: Separator, shards: u32) -> Result<Self, String> {
        let shards = shards as usize;
        check_count(shards)?;
        let starts_max = (shards * STARTS_PER_SHARD).clamp(STARTS_MIN, STARTS_MAX);
        Ok(Self { separator, shards, starts: vec![], starts_max, spacing_rows: 1, rows: 0, partition: vec![] })
    }

    /// Adds a key. Keys must be added in ascending order.
    pub fn add(&mut self, key: &[u8]) {
        let partition = self.separator.partition_of(key);
        if partition != self.partition.as_slice() {
            partition.clone_into(&mut self.partition);
            if self.rows >= self.starts.last().map_or(0, |last| last.rows_before) + self.spacing_rows {
                self.starts.push(Boundary { key: partition.to_vec(), rows_before: self.rows });
            }
        }
        self.rows += 1;
        // Doubling the spacing keeps at least every second entry.
        while self.starts.len() > self.starts_max {
            self.spacing_rows *= 2;
            let mut next = self.spacing_rows;
            self.starts.retain(|start| {
                let is_kept = start.rows_before >= next;
                if is_kept {
                    next = start.rows_before + self.spacing_rows;
                }
                is_kept
            });
        }
    }

    /// Returns the number of keys that were added.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Returns the boundaries in ascending order: one fewer than there are shards, or than there are partitions if those are fewer.
    #[must_use]
    pub fn boundaries(&self) -> Vec<Boundary> {
        let shards = self.shards.min(self.starts.len() + 1);
        let ends = self.weighted_ends(shards);
        let total = ends[self.starts.len()];
        let (mut chosen, mut done, mut first) = (Vec::new(), 0, 0);
        for remaining in (2..=shards).rev() {
            let target = done + (total - done) / remaining as u64;
            let mut at = ends.partition_point(|end| *end < target);
            if at > 0 && target - ends[at - 1] < ends[at] - target {
                at -= 1;
            }
            let at = at.clamp(first, self.starts.len() + 1 - remaining); // leaves a boundary for each further shard
            chosen.push(self.starts[at].clone());
            (done, first) = (ends[at], at + 1);
        }
        chosen
    }

    /// Returns the weight of the rows before each possible boundary, followed by the weight of all rows. A partition that fills a shard
    /// alone weighs as much as one shard, so that the other rows are spread evenly over the other shards.
    fn weighted_ends(&self, shards: usize) -> Vec<u64> {
        let positions = self.starts.iter().map(|start| start.rows_before);
        let sizes = positions.clone().chain([self.rows]).zip([0].into_iter().chain(positions));
        let sizes: Vec<u64> = sizes.map(|(end, start): (u64, u64)| end - start).collect();
        let mut sorted = sizes.clone();
        sorted.sort_unstable();
        let (mut other_rows, mut other_shards) = (self.rows, shards as u64);
        while let Some(size) = sorted.pop().filter(|size| other_shards > 1 && size * other_shards > other_rows) {
            (other_rows, other_shards) = (other_rows - size, other_shards - 1);
        }
        let (share, mut sum) = (other_rows.div_ceil(other_shards), 0);
        let add = |size: u64| {
            sum += size.min(share);
            sum
        };
        sizes.into_iter().map(add).collect()
    }

    /// Returns the parts of the shards of a whole keyspace.
    ///
    /// # Errors
    /// A message, if there are fewer partitions than shards.
    pub fn parts(&self) -> Result<Vec<Part>, String> {
        let keys: Vec<Vec<u8>> = self.boundaries().into_iter().map(|boundary| boundary.key).collect();
        if keys.len() + 1 < self.shards {
            let (shards, partitions) = (self.shards, keys.len() + usize::from(self.rows > 0));
            return Err(format!(
                "{shards} shards need {shards} partitions with rows, but the keyspace has {partitions}; \
                 choose fewer shards, or name the keys to split it at"
            ));
        }
        Part::by_ranges(&keys)
    }
}

//! A file of a simulated disk: its cached content, its durable content, and the writes that are not synced yet.

use rand::RngExt;
use rand::rngs::SmallRng;
use std::collections::BTreeSet;
use std::ops::Range;

/// Bytes that a disk writes atomically.
pub const SECTOR_BYTES: usize = 512;
/// Allocation unit of the file system. Extending a file allocates no blocks until they are written.
const BLOCK_BYTES: usize = 4 << 10;

/// A file with its page cache.
#[derive(Clone, Default)]
pub struct SimFile {
    /// The content that processes read, as in the page cache. It survives the end of a process, but not a power failure.
    pub bytes: Vec<u8>,
    /// The content on disk.
    durable: Vec<u8>,
    pending: Vec<UnsyncedChange>,
    /// The range of the last synced write.
    last_synced: Range<usize>,
    /// The allocated blocks.
    blocks: BTreeSet<usize>,
}

#[derive(Clone)]
enum UnsyncedChange {
    Write(u64, Vec<u8>),
    Resize(u64),
}

impl SimFile {
    /// Creates a durable file of zeroes.
    #[must_use]
    pub fn zeroes(bytes: usize) -> Self {
        let blocks = blocks(0..bytes).collect();
        Self { bytes: vec![0; bytes], durable: vec![0; bytes], blocks, ..Self::default() }
    }

    /// Returns the space that the file uses.
    #[must_use]
    pub fn allocated_bytes(&self) -> u64 {
        (self.blocks.len() * BLOCK_BYTES) as u64
    }

    /// Returns the free space that a write needs. With `copy_on_write` overwriting needs new blocks, too.
    #[must_use]
    pub fn bytes_needed(&self, bytes: usize, offset: u64, copy_on_write: bool) -> u64 {
        let offset = offset as usize;
        let new = blocks(offset..offset + bytes).filter(|block| copy_on_write || !self.blocks.contains(block));
        (new.count() * BLOCK_BYTES) as u64
    }

    /// Writes to the cache.
    pub fn write(&mut self, bytes: &[u8], offset: u64) {
        let (start, end) = (offset as usize, offset as usize + bytes.len());
        if self.bytes.len() < end {
            self.bytes.resize(end, 0);
        }
        self.bytes[start..end].copy_from_slice(bytes);
        self.blocks.extend(blocks(start..end));
        self.pending.push(UnsyncedChange::Write(offset, bytes.to_vec()));
    }

    /// Frees the blocks of an aligned range, which then has zeroes.
    pub fn punch_hole(&mut self, range: Range<usize>) {
        for block in Vec::from_iter(self.blocks.range(blocks(range)).copied()) {
            self.write(&[0; BLOCK_BYTES], (block * BLOCK_BYTES) as u64);
            self.blocks.remove(&block);
        }
    }

    /// Changes the file's length in the cache.
    pub fn resize(&mut self, bytes: u64) {
        self.bytes.resize(bytes as usize, 0);
        self.blocks.split_off(&(bytes as usize).div_ceil(BLOCK_BYTES));
        self.pending.push(UnsyncedChange::Resize(bytes));
    }

    /// Simulates a power failure: any part of the unsynced writes may be lost. Returns the number of lost sectors.
    pub fn lose_power(&mut self, rng: &mut SmallRng) -> u64 {
        let lost = self.fail_pending_writes(rng);
        self.bytes = self.durable.clone();
        lost
    }

    /// Simulates a failed sync: only a part of the unsynced writes reaches the disk, but the cache marks all of them as clean. They
    /// remain readable, and no later sync writes them again. Returns the number of sectors that are missing on disk.
    pub fn fail_pending_writes(&mut self, rng: &mut SmallRng) -> u64 {
        let mode = rng.random_range(0..4_u32);
        let stop = rng.random_range(0..=self.pending.len());
        let mut lost = 0;
        for (number, pending) in self.pending.iter().enumerate() {
            let mut reaches_disk = || match mode {
                0 => false,
                1 => true,
                2 => number < stop,
                _ => rng.random_bool(0.5),
            };
            lost += apply(&mut self.durable, pending, &mut reaches_disk);
        }
        self.pending.clear();
        lost
    }

    /// Evicts all clean pages from the cache.
    pub fn drop_cached(&mut self) {
        self.bytes = self.durable.clone();
        for pending in &self.pending {
            apply(&mut self.bytes, pending, &mut || true);
        }
    }

    /// Writes all unsynced changes to disk. Returns whether there was a write among them.
    pub fn sync(&mut self) -> bool {
        let mut wrote = false;
        for pending in self.pending.drain(..) {
            if let UnsyncedChange::Write(offset, bytes) = &pending {
                (wrote, self.last_synced) = (true, *offset as usize..*offset as usize + bytes.len());
            }
            apply(&mut self.durable, &pending, &mut || true);
        }
        wrote
    }

    /// Returns the range in which corruption must be detected. This is the whole file, unless it holds the last write of the log
    /// (`is_last`). Then it ends before that write, because a damaged last write is indistinguishable from a torn one.
    #[must_use]
    pub fn corruptible_range(&self, is_last: bool) -> Range<usize> {
        0..if is_last { self.last_synced.start } else { self.durable.len() }
    }

    /// Flips a bit on disk and in the cache.
    pub fn flip_bit(&mut self, at: usize, bit: u32) {
        for bytes in [&mut self.durable, &mut self.bytes] {
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= 1 << bit;
            }
        }
    }
}

/// Returns the blocks that a range covers.
fn blocks(part: Range<usize>) -> Range<usize> {
    part.start / BLOCK_BYTES..part.end.div_ceil(BLOCK_BYTES)
}

fn apply(bytes: &mut Vec<u8>, pending: &UnsyncedChange, reaches_disk: &mut dyn FnMut() -> bool) -> u64 {
    let mut lost = 0;
    match pending {
        UnsyncedChange::Resize(length) => {
            if reaches_disk() {
                bytes.resize(*length as usize, 0);
            }
        }
        UnsyncedChange::Write(offset, data) => {
            let mut at = 0;
            while at < data.len() {
                let place = *offset as usize + at;
                let sector_left = SECTOR_BYTES - place % SECTOR_BYTES;
                let count = sector_left.min(data.len() - at);
                if reaches_disk() {
                    if bytes.len() < place + count {
                        bytes.resize(place + count, 0);
                    }
                    bytes[place..place + count].copy_from_slice(&data[at..at + count]);
                } else {
                    lost += 1;
                }
                at += count;
            }
        }
    }
    lost
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    #[test]
    fn last_synced_write_is_not_corrupted() {
        let mut file = SimFile::zeroes(4096);
        for (byte, offset) in [(1, 0), (2, 512)] {
            file.write(&[byte; 100], offset);
            assert!(file.sync());
        }
        assert_eq!(file.corruptible_range(true), 0..512);
        assert_eq!(file.corruptible_range(false), 0..4096);
        file.flip_bit(3, 0);
        assert_eq!(file.bytes[..5], [1, 1, 1, 0, 1]);
        assert_eq!(file.lose_power(&mut SmallRng::seed_from_u64(1)), 0);
        assert_eq!(file.bytes[3], 0, "corruption is durable");
        assert!(!file.sync(), "there was nothing to sync");
    }

    #[test]
    fn failed_write_is_readable_until_cache_eviction() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut file = SimFile::zeroes(4096);
        file.write(&[1; 4096], 0);
        while file.fail_pending_writes(&mut rng) == 0 {
            file = SimFile::zeroes(4096);
            file.write(&[1; 4096], 0);
        }
        assert!(file.bytes == [1; 4096]);
        assert!(!file.sync(), "the cache marks the pages as clean");
        file.write(&[2], 7);
        file.drop_cached();
        assert!(file.bytes != [1; 4096] && file.bytes[7] == 2, "unsynced writes stay in the cache");
    }
}

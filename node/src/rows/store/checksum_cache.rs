//! A cache for the file of [page checksums](super::page_checksums), so that a page costs one read instead of two. Pure.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;

/// Size of the parts in which the file is cached: the checksums of 4 MiB of pages.
const PART_BYTES: u64 = 4 << 10;

/// Parts of the file, each in the line of its number modulo the number of lines.
///
/// # Invariants
/// * A part has what the file has, except during a write of those bytes.
#[derive(Default)]
pub(super) struct ChecksumCache(Mutex<Lines>);

#[derive(Default)]
struct Lines {
    count_max: u64,
    lines: BTreeMap<u64, Line>,
}

#[derive(Default)]
struct Line {
    /// Number of writes to the line's parts. A part that was read during one is not cached.
    writes: u64,
    number: u64,
    /// The start of that part.
    bytes: Vec<u8>,
}

impl ChecksumCache {
    /// Sets the size, before the first read.
    pub(super) fn set_bytes_max(&self, bytes: usize) {
        *self.0.lock() = Lines { count_max: bytes as u64 / PART_BYTES, lines: BTreeMap::new() };
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.lock().lines.len() * PART_BYTES as usize
    }

    /// Fills `out` from an offset of a file of `file_bytes`, which `read` reads.
    pub(super) fn read(
        &self,
        out: &mut [u8],
        offset: u64,
        file_bytes: u64,
        read: impl Fn(&mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let number = offset / PART_BYTES;
        let start = (offset % PART_BYTES) as usize;
        let wanted = start..start + out.len();
        let mut cached = self.0.lock();
        let Some(at) = number.checked_rem(cached.count_max).filter(|_| wanted.end <= PART_BYTES as usize) else {
            drop(cached);
            return read(out, offset);
        };
        let line = cached.lines.entry(at).or_default();
        if let Some(bytes) = line.bytes.get(wanted.clone()).filter(|_| line.number == number) {
            out.copy_from_slice(bytes);
            return Ok(());
        }
        let writes = line.writes;
        drop(cached);

        let mut bytes = vec![0; PART_BYTES.min(file_bytes - number * PART_BYTES) as usize];
        if read(&mut bytes, number * PART_BYTES).is_err() {
            return read(out, offset); // the end of the part may just have been truncated
        }
        out.copy_from_slice(&bytes[wanted]);
        if let Some(line) = self.0.lock().lines.get_mut(&at).filter(|line| line.writes == writes) {
            *line = Line { writes, number, bytes };
        }
        Ok(())
    }

    /// Records bytes that were written to the file.
    pub(super) fn written(&self, mut bytes: &[u8], mut offset: u64) {
        let mut cached = self.0.lock();
        while let Some(at) = (offset / PART_BYTES).checked_rem(cached.count_max).filter(|_| !bytes.is_empty()) {
            let start = (offset % PART_BYTES) as usize;
            let (part, rest) = bytes.split_at(bytes.len().min(PART_BYTES as usize - start));
            if let Some(line) = cached.lines.get_mut(&at) {
                line.writes += 1;
                if line.number == offset / PART_BYTES {
                    line.bytes.iter_mut().skip(start).zip(part).for_each(|(old, new)| *old = *new);
                }
            }
            offset += part.len() as u64;
            bytes = rest;
        }
    }

    /// Records that the file was truncated.
    pub(super) fn truncated(&self, file_bytes: u64) {
        for line in self.0.lock().lines.values_mut() {
            line.writes += 1;
            line.bytes.truncate(file_bytes.saturating_sub(line.number * PART_BYTES) as usize);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_that_is_read_during_a_write_is_not_cached() {
        let cache = ChecksumCache::default();
        cache.set_bytes_max(1 << 20);
        let first_byte = |read: &dyn Fn(&mut [u8])| {
            let mut out = [0];
            let read = |bytes: &mut [u8], _| {
                read(bytes);
                Ok(())
            };
            cache.read(&mut out, 0, PART_BYTES, read).unwrap();
            out[0]
        };
        assert_eq!(first_byte(&|_| cache.written(&[1], 0)), 0);
        assert_eq!(first_byte(&|bytes| bytes.fill(1)), 1);
        cache.written(&[2], 0);
        assert_eq!(first_byte(&|_| panic!("it is cached")), 2);
    }
}

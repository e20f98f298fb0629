//! Memory that is returned to the system as soon as it is dropped.
//!
//! Memtables are filled by one thread (an owner) and dropped by another (the flusher). The allocator would keep the freed memory for the
//! thread that allocated it: up to 90 MiB in a node under heavy write load. So chunks are mapped directly from the system.

use memmap2::MmapMut;
use std::alloc::{Layout, handle_alloc_error};
use std::ops::{Deref, DerefMut};

/// A fixed-size buffer that is filled from the front. Its bytes never move.
///
/// # Invariants
/// * At most the whole buffer is used: `used <= memory.len()`.
#[derive(Debug)]
pub struct Chunk {
    memory: MmapMut,
    used: usize,
}

impl Chunk {
    /// Allocates an empty chunk of this capacity, which is rounded up to whole system pages. Only pages that are written take memory.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        let memory = MmapMut::map_anon(bytes);
        let memory =
            memory.unwrap_or_else(|_| handle_alloc_error(Layout::array::<u8>(bytes).unwrap_or(Layout::new::<u8>())));
        Self { memory, used: 0 }
    }

    /// Returns whether this many more bytes fit.
    #[must_use]
    pub fn has_room(&self, bytes: usize) -> bool {
        self.used + bytes <= self.memory.len()
    }

    /// Appends bytes.
    ///
    /// # Panics
    /// If they do not fit: see [`Chunk::has_room`].
    pub fn push(&mut self, bytes: &[u8]) {
        debug_assert!(self.has_room(bytes.len()), "{} + {} of {} bytes", self.used, bytes.len(), self.memory.len());
        self.memory[self.used..][..bytes.len()].copy_from_slice(bytes);
        self.used += bytes.len();
    }
}

impl Deref for Chunk {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.memory[..self.used]
    }
}

impl DerefMut for Chunk {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.used]
    }
}

#[cfg(test)]
impl PartialEq for Chunk {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_keeps_pushed_bytes() {
        let mut chunk = Chunk::new(4 << 10);
        assert!(chunk.is_empty() && chunk.has_room(4 << 10) && !chunk.has_room((4 << 10) + 1));
        chunk.push(b"some");
        chunk.push(&[7; 4 << 10][4..]);
        assert!(chunk.starts_with(b"some\x07") && chunk.len() == 4 << 10 && !chunk.has_room(1));
        chunk[0] = b'S';
        assert!(chunk.starts_with(b"Some"));
    }
}

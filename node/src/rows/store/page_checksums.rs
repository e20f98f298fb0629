//! Checksums of the pages of redb's file, stored in a separate file. redb has checksums, too, but verifies them only when it repairs a
//! file. Without page checksums, reads would return wrong rows after a flipped bit or a lost write.
//!
//! The file has four bytes for each page. Zero means unknown: the page was last written by a release without page checksums, or was only
//! partly written.
//!
//! The file is created only when the cluster's feature level allows it. A new node has written its first pages by then, so their
//! checksums wait in memory.
//!
//! A crash may lose or tear the last writes to both files, in any combination. That does no harm: redb overwrites a page only after a
//! commit that no longer uses it is durable, so only unused pages can then differ from their checksums. The exception is the first page,
//! which redb updates in place. That page has no checksum here, because redb always verifies it.

use super::checksum_cache::ChecksumCache;
use super::disk_waits;
use crate::disk::{Disk, DiskFile};
use crc32fast::Hasher;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Minimum size of a redb page, in bytes.
pub(super) const PAGE_BYTES: usize = 4 << 10;

/// Part of the error message for a page that does not match its checksum.
pub const CHECKSUM_MISMATCH: &str = "does not match its check";
/// Name of the file with the checksums.
pub(super) const FILE: &str = "rows.checks";
/// Size of a checksum, in bytes.
const CHECKSUM_BYTES: usize = size_of::<u32>();
/// The file grows in steps of this many bytes: the checksums of 4 MiB of pages.
const GROWS_BY: u64 = 4 << 10;
/// Maximum bytes of checksums that wait in memory for their file: those of the first 64 MiB of pages.
const EARLY_BYTES_MAX: usize = 64 << 10;
/// Number of checksums that are read without an allocation. redb reads more pages at once only for a large row.
const INLINE_PAGES: usize = 4;

/// The result of comparing pages with their checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Comparison {
    /// All pages match.
    Match,
    /// At least one page has no checksum, and the other pages match.
    Unknown,
    /// The page with this number does not match.
    Mismatch(u64),
}

/// The checksums of all pages. Until their file is opened or created, every page matches.
#[derive(Default)]
pub struct PageChecksums {
    file: OnceLock<Arc<dyn DiskFile>>,
    /// The start of the file, until it exists.
    early: Mutex<Vec<u8>>,
    bytes: AtomicU64,
    is_unsynced: AtomicBool,
    pub(super) cache: ChecksumCache,
}

impl PageChecksums {
    /// Opens the file if it exists. With `clear`, all checksums become unknown.
    ///
    /// # Errors
    /// If the file cannot be read or cleared.
    pub fn open(&self, disk: &dyn Disk, clear: bool) -> io::Result<()> {
        if disk.list()?.iter().any(|name| name == FILE) {
            let file = disk.open(FILE)?;
            if clear {
                file.resize(0)?;
                file.sync()?;
            }
            self.use_file(file)?;
        }
        Ok(())
    }

    /// Creates a file for the checksums of a new database.
    ///
    /// # Errors
    /// If the file cannot be created.
    pub fn create(disk: &dyn Disk, name: &str) -> io::Result<Self> {
        let checksums = Self::default();
        checksums.use_file(disk.create_replacement(name, FILE)?)?;
        Ok(checksums)
    }

    /// Frees the space of a file that was replaced, unless it has another name.
    ///
    /// # Errors
    /// If the file cannot be resized.
    pub fn free_if_unlinked(&self) -> io::Result<()> {
        if self.file.get().is_some_and(|file| file.is_unlinked()) { self.truncate(0) } else { Ok(()) }
    }

    /// Returns whether the file exists.
    pub fn has_file(&self) -> bool {
        self.file.get().is_some()
    }

    /// Starts to record a checksum of each page that is written. After this, releases without page checksums must not open redb's file.
    pub fn begin(&self, disk: &dyn Disk) {
        let mut early = self.early.lock();
        if self.file.get().is_some() {
            return;
        }
        // The early checksums are written before other threads can see the file, so that they do not overwrite newer ones.
        let created = disk.create(FILE, 0).and_then(|file| {
            file.resize((early.len() as u64).next_multiple_of(GROWS_BY))?;
            file.write_at(&early, 0)?;
            file.sync()?;
            self.use_file(file)
        });
        match created {
            Ok(()) => *early = Vec::new(),
            Err(error) => {
                let _ = disk.remove(FILE); // if it stays, the next start finds a mismatch and checks all rows
                tracing::warn!("cannot create {FILE}; pages have no checks until the next start: {error}");
            }
        }
    }

    fn use_file(&self, file: Arc<dyn DiskFile>) -> io::Result<()> {
        self.bytes.store(file.bytes()?, Ordering::Release);
        let _ = self.file.set(file); // set only once
        Ok(())
    }

    /// Updates the checksums of pages that are written at `offset`. Must not be called concurrently.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn set(&self, pages: &[u8], offset: u64) -> io::Result<()> {
        debug_assert!(offset.is_multiple_of(PAGE_BYTES as u64), "pages at {offset}");
        debug_assert!(pages.len().is_multiple_of(PAGE_BYTES), "{} bytes are not whole pages", pages.len());
        let first = offset / PAGE_BYTES as u64;
        let checksums: SmallVec<u8, 64> = (first..)
            .zip(pages.as_chunks::<PAGE_BYTES>().0)
            .flat_map(
                |(number, page)| if number == 0 { [0; CHECKSUM_BYTES] } else { checksum(number, page).to_le_bytes() },
            )
            .collect();
        self.write(&checksums, first)
    }

    /// Marks the checksum of a page as unknown, because only a part of the page was written.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn clear(&self, number: u64) -> io::Result<()> {
        if number == 0 { Ok(()) } else { self.write(&[0; CHECKSUM_BYTES], number) }
    }

    /// Removes the checksums after the first `count` pages, because redb's file was truncated.
    ///
    /// # Errors
    /// If the file cannot be resized.
    pub fn truncate(&self, count: u64) -> io::Result<()> {
        let bytes = count * CHECKSUM_BYTES as u64;
        self.early.lock().truncate(bytes as usize);
        if let Some(file) = self.file.get()
            && bytes < self.bytes.load(Ordering::Acquire)
        {
            file.resize(bytes)?;
            self.bytes.store(bytes, Ordering::Release);
            self.cache.truncated(bytes);
        }
        Ok(())
    }

    fn write(&self, checksums: &[u8], first: u64) -> io::Result<()> {
        let at = first * CHECKSUM_BYTES as u64;
        let end = at + checksums.len() as u64;
        let mut early = self.early.lock();
        let Some(file) = self.file.get() else {
            let end = (end as usize).min(EARLY_BYTES_MAX);
            if (at as usize) < end {
                let length = early.len().max(end);
                early.resize(length, 0);
                early[at as usize..end].copy_from_slice(&checksums[..end - at as usize]);
            }
            return Ok(());
        };
        drop(early);
        if end > self.bytes.load(Ordering::Acquire) {
            let bytes = end.next_multiple_of(GROWS_BY);
            file.resize(bytes)?;
            self.bytes.store(bytes, Ordering::Release);
        }
        self.is_unsynced.store(true, Ordering::Release);
        file.write_at(checksums, at).map(|()| self.cache.written(checksums, at))
    }

    /// Compares pages that were read at `offset` with their checksums, except the page numbers in `skip`, which is sorted. A read that does
    /// not consist of whole pages is not checked: the result is [`Comparison::Match`].
    ///
    /// # Errors
    /// If the checksums cannot be read.
    pub fn compare(&self, pages: &[u8], offset: u64, skip: &[u64]) -> io::Result<Comparison> {
        let is_whole = offset.is_multiple_of(PAGE_BYTES as u64) && pages.len().is_multiple_of(PAGE_BYTES);
        let (Some(file), true) = (self.file.get(), is_whole) else { return Ok(Comparison::Match) };
        let (first, count) = (offset / PAGE_BYTES as u64, pages.len() / PAGE_BYTES);
        let mut checksums: SmallVec<u8, { INLINE_PAGES * CHECKSUM_BYTES }> =
            std::iter::repeat_n(0, count * CHECKSUM_BYTES).collect();
        let at = first * CHECKSUM_BYTES as u64;
        let file_bytes = self.bytes.load(Ordering::Acquire);
        let stored_bytes = file_bytes.saturating_sub(at).min(checksums.len() as u64) as usize;
        if stored_bytes > 0 {
            self.cache
                .read(&mut checksums[..stored_bytes], at, file_bytes, |out, at| disk_waits::read(&**file, out, at))?;
        }
        let mut compared = Comparison::Match;
        for ((number, page), stored) in (first..)
            .zip(pages.as_chunks::<PAGE_BYTES>().0)
            .zip(checksums.as_chunks::<CHECKSUM_BYTES>().0.iter().copied())
        {
            if number == 0 || (!skip.is_empty() && skip.binary_search(&number).is_ok()) {
                continue;
            }
            if stored == [0; CHECKSUM_BYTES] {
                compared = Comparison::Unknown;
            } else if stored != checksum(number, page).to_le_bytes() {
                return Ok(Comparison::Mismatch(number));
            }
        }
        Ok(compared)
    }

    /// Syncs the file, if it was written since the last sync.
    ///
    /// # Errors
    /// See [`DiskFile::sync`].
    pub fn sync(&self) -> io::Result<()> {
        match self.file.get() {
            Some(file) if self.is_unsynced.swap(false, Ordering::AcqRel) => {
                file.sync().inspect_err(|_| file.drop_cached())
            }
            _ => Ok(()),
        }
    }
}

/// Returns the checksum of a page, which is never zero. It depends on the page number, so that a misdirected write is detected.
fn checksum(number: u64, page: &[u8]) -> u32 {
    let mut hasher = Hasher::new_with_initial(number as u32);
    hasher.update(page);
    hasher.finalize().max(1)
}

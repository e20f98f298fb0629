//! The directory of one copy of a shard: reads the last state of its rows, and removes the states that no moment needs.

use super::cache::Cache;
use super::files::{FORMAT, Writer, truncate_to_valid_pages, with_checksum};
use super::pages::PageRange;
use super::storage::{Storage, StorageError, UNFINISHED};
use bytes::Bytes;
use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use shkv_client::copying::Page;
use shkv_proto::limits::PAGE_BYTES_DEFAULT;
use shkv_proto::message::{CopiedRow, CopyProgress};
use std::hash::RandomState;
use std::ops::Range;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

mod compaction;
mod listing;
#[cfg(test)]
mod tests;
mod view;

pub use compaction::Purpose;
use listing::BASE_SUFFIX;
pub use listing::Listing;
pub use view::CopyView;

/// Maximum number of keys in memory, which take up to 200 MiB. With more, a copy is read once for each part of them.
const KEYS_MAX: usize = if cfg!(test) { 8 } else { 7_000_000 };

/// The hash of a key. With 128 bits, no two keys have the same.
type KeyHash = [u8; 16];
type ByKey = HashMap<KeyHash, u64, RandomState>;
/// Receives a row with its value, or a deletion.
pub type Visit<'a> = &'a mut dyn FnMut(&CopiedRow, Option<Bytes>) -> Result<(), StorageError>;

/// The first pages of a copy, in which no key occurs twice.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Base {
    format: u32,
    /// The number of the first page after it.
    end: u64,
    /// The number of pages in its own directory, if a compaction has written it.
    compacted_pages: Option<u64>,
    /// The size of its files.
    bytes: u64,
    /// The size of the original files before `end`.
    original_bytes: u64,
    /// The cluster's estimate of that size. Only its changes matter: they show deletions, which add few bytes.
    estimated_bytes: u64,
}

/// Where a moment ends in a copy.
#[derive(Clone, Copy, Debug)]
pub struct CopyEnd {
    /// The number of the first page after it.
    pub pages: u64,
    /// Its revision. Later changes in its pages do not belong to it.
    pub revision: u64,
}

impl CopyEnd {
    /// Returns the end of all changes in the pages before a number.
    fn before(pages: u64) -> Self {
        Self { pages, revision: u64::MAX }
    }
}

/// The keys whose hashes have this remainder.
#[derive(Clone, Copy)]
struct KeyPart {
    divisor: u64,
    remainder: u64,
}

impl KeyPart {
    /// Returns the hash of a key in this part.
    fn hash(self, key: &[u8]) -> Option<KeyHash> {
        Some(xxh3_128(key)).filter(|hash| *hash as u64 % self.divisor == self.remainder).map(u128::to_le_bytes)
    }

    /// Calls `work` for parts that cover all keys. It returns `false`, without any effect, if a part is too large.
    fn each(mut work: impl FnMut(Self) -> Result<bool, StorageError>) -> Result<(), StorageError> {
        let mut parts = vec![Self { divisor: 1, remainder: 0 }];
        while let Some(part @ Self { divisor, remainder }) = parts.pop() {
            if !work(part)? {
                parts
                    .extend([remainder, remainder + divisor].map(|remainder| Self { divisor: divisor * 2, remainder }));
            }
        }
        Ok(())
    }
}

/// The directory of a copy.
///
/// # Invariants
/// * The description of a base is written after its pages, and before the pages that it replaces are deleted.
/// * A pack is written before the files that it replaces are deleted. Its pages keep their numbers and bytes.
/// * A file starts at the end of each base and of the newest moment, unless the copy ends there.
#[derive(Clone, Debug)]
pub struct CopyDir {
    folder: Storage,
    name: String,
    /// The page from which files are listed.
    listed_from: u64,
    cache: Cache,
}

impl CopyDir {
    pub fn new(folder: Storage, name: String) -> Self {
        Self { folder, name, listed_from: 0, cache: Cache::default() }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Ignores the files before a compacted base, as long as that exists.
    pub fn listed_from(self, base_end: u64) -> Self {
        Self { listed_from: base_end, ..self }
    }

    /// Reads through a cache, if the copy is in a bucket.
    pub fn with_cache(self, cache: &Cache) -> Self {
        if self.folder.is_remote() { Self { cache: cache.clone(), ..self } } else { self }
    }

    pub fn list(&self) -> Result<Listing, StorageError> {
        if self.listed_from > 0 {
            let listing = Listing::new(self.folder.files_after(&format!("{:012}", self.listed_from))?);
            if listing.has_base_files(self.listed_from) && listing.is_described(self.listed_from) {
                return Ok(listing);
            }
        }
        self.folder.files_after("").map(Listing::new)
    }

    /// Deletes the copy from its end, so that an interruption leaves a shorter one, which a backup may continue.
    pub fn remove(&self) -> Result<(), StorageError> {
        for name in self.folder.names("")?.iter().rev() {
            self.remove_entry(name)?;
        }
        self.folder.remove_all()
    }

    /// Deletes the files from the page `end` on, the last ones first. No moment may have their pages.
    pub fn remove_after(&self, end: u64) -> Result<(), StorageError> {
        self.remove_entry(UNFINISHED)?;
        let files = self.list()?.page_files(end..u64::MAX);
        files.iter().rev().filter(|file| file.first >= end).try_for_each(|file| self.remove_entry(&file.name))
    }

    fn remove_entry(&self, name: &str) -> Result<(), StorageError> {
        let entry = self.folder.join(name);
        if name.parse::<u64>().is_ok() { entry.remove_all() } else { entry.remove() }
    }

    fn pages(&self, listing: &Listing, numbers: Range<u64>) -> PageRange {
        let files = listing.page_files(numbers.clone());
        PageRange { folder: self.folder.clone(), files, numbers, cache: self.cache.clone() }
    }

    fn base_folder(&self, end: u64) -> Storage {
        self.folder.join(&format!("{end:012}"))
    }

    fn write_base(&self, base: &Base, suffix: &str) -> Result<(), StorageError> {
        self.folder.join(&format!("{:012}{suffix}", base.end)).write(with_checksum(base)?)
    }

    /// Makes the pages before `end` the base, unless the copy has one. No key may occur twice in them.
    pub fn declare_base(&self, end: u64, estimated_bytes: u64) -> Result<(), StorageError> {
        let listing = self.list()?;
        if listing.descriptions().next().is_some() {
            return Ok(());
        }
        let bytes = self.pages(&listing, 0..end).bytes();
        let estimated_bytes = estimated_bytes.max(bytes / 2); // directly after a load, the estimate lacks its rows
        let base = Base { format: FORMAT, end, compacted_pages: None, bytes, original_bytes: bytes, estimated_bytes };
        self.write_base(&base, BASE_SUFFIX)
    }

    /// Opens the copy to append to it, and returns its last page; `None` if it has no valid page. Keeps the valid pages
    /// of a file that a crash left unfinished.
    pub fn resume(&self) -> Result<Option<(Writer, Page)>, StorageError> {
        if let Storage::Disk(path) = &self.folder {
            truncate_to_valid_pages(path)?;
        }
        let last = self.with_view(CopyEnd::before(u64::MAX), |view| match view.changes.last_page()? {
            None => {
                let last = view.base_pages.last_page()?.filter(|(next, _)| *next == view.base_pages.numbers.end);
                Ok(last.map(|(_, page)| (view.changes.numbers.start, page)))
            }
            last => Ok(last),
        })?;
        Ok(last.map(|(next, page)| (Writer::new(self.folder.clone(), self.name.clone(), next), page)))
    }

    /// Appends the rows in which a newer copy of the shard differs, so that this copy continues in its place. Returns
    /// `None` if this one has no base.
    pub fn absorb(&self, newer: &Self, newer_end: CopyEnd) -> Result<Option<Writer>, StorageError> {
        let Some((writer, last)) = self.resume()? else { return Ok(None) };
        let end = writer.next;
        self.append_differences(writer, last, newer, newer_end).inspect_err(|error| {
            if !error.is_unavailable {
                let _ = self.remove_after(end); // frees the space, if the storage still works
            }
        })
    }

    fn append_differences(
        &self,
        mut writer: Writer,
        last: Page,
        newer: &Self,
        newer_end: CopyEnd,
    ) -> Result<Option<Writer>, StorageError> {
        let own = self.with_view(CopyEnd::before(writer.next), |view| Ok(view.clone()))?;
        if own.base.is_none() || last.head.progress.upto > newer_end.revision {
            return Ok(None);
        }
        let newer = newer.view(&newer.list()?, newer_end)?;
        let mut differences = RowWriter::new(&mut writer, last.head.progress);
        KeyPart::each(|part| {
            let mut unmatched = ByKey::default();
            own.read_last_states(&mut |row, value| {
                if let Some((hash, value)) = part.hash(&row.key).zip(value).filter(|_| unmatched.len() <= KEYS_MAX) {
                    unmatched.insert(hash, digest(row, &value));
                }
                Ok(())
            })?;
            if unmatched.len() > KEYS_MAX {
                return Ok(false);
            }
            newer.read_last_states(&mut |row, value| match part.hash(&row.key).zip(value) {
                Some((hash, value)) if unmatched.remove(&hash) != Some(digest(row, &value)) => {
                    differences.add(row.clone(), &value)
                }
                Some(_) | None => Ok(()),
            })?;
            // The other rows were deleted. Only the pages have their keys.
            if !unmatched.is_empty() {
                own.read_pages(|page| {
                    let is_deleted =
                        |row: &&CopiedRow| part.hash(&row.key).and_then(|hash| unmatched.remove(&hash)).is_some();
                    page.head.rows.iter().filter(is_deleted).try_for_each(|row| {
                        let key = row.key.clone();
                        differences
                            .add(CopiedRow { key, version: newer_end.revision, expires: None, value_bytes: None }, &[])
                    })
                })?;
            }
            Ok(true)
        })?;
        differences.finish(newer_end.revision)?;
        Ok(Some(writer))
    }
}

/// Collects rows in pages.
struct RowWriter<'a> {
    writer: &'a mut Writer,
    page: Page,
    values: Vec<u8>,
    bytes: usize,
}

impl<'a> RowWriter<'a> {
    /// All pages but the last get this progress.
    fn new(writer: &'a mut Writer, progress: CopyProgress) -> Self {
        Self { writer, page: Page::empty(progress), values: vec![], bytes: 0 }
    }

    fn add(&mut self, row: CopiedRow, value: &[u8]) -> Result<(), StorageError> {
        self.bytes += size_of::<CopiedRow>() + row.key.len() + value.len();
        self.page.head.rows.push(row);
        self.values.extend_from_slice(value);
        if self.bytes >= PAGE_BYTES_DEFAULT { self.write_page() } else { Ok(()) }
    }

    fn write_page(&mut self) -> Result<(), StorageError> {
        self.page.values = std::mem::take(&mut self.values).into();
        self.writer.add(&self.page)?;
        self.page.head.rows.clear();
        self.bytes = 0;
        Ok(())
    }

    /// Ends with a page that completes the copy at a revision, and makes all pages durable.
    fn finish(mut self, revision: u64) -> Result<(), StorageError> {
        self.page.head.progress = complete(revision);
        self.write_page()?;
        self.writer.finish()
    }
}

fn complete(revision: u64) -> CopyProgress {
    CopyProgress { copied_before: None, upto: revision, ..CopyProgress::default() }
}

/// Hashes what a restore keeps of a row: its value and its expiry.
fn digest(row: &CopiedRow, value: &[u8]) -> u64 {
    xxh3_64_with_seed(&row.expires.unwrap_or(u64::MAX).to_le_bytes(), xxh3_64_with_seed(value, 0))
}

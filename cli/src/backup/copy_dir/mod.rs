//! The directory of one copy of a shard: reads the last state of its rows, and removes the states that no moment needs.

use super::files::{FORMAT, PAGES_SUFFIX, Pages, Writer, file_name, read_text, with_checksum};
use super::storage::{Storage, StorageError};
use bytes::Bytes;
use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use shkv_client::copying::Page;
use shkv_proto::limits::PAGE_BYTES_DEFAULT;
use shkv_proto::message::{CopiedRow, CopyProgress};
use std::hash::RandomState;
use std::ops::Range;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

#[cfg(test)]
mod tests;

/// Maximum number of keys in memory, which take up to 200 MiB. With more, a copy is read once for each part of them.
const KEYS_MAX: usize = if cfg!(test) { 8 } else { 7_000_000 };
/// Pages of fewer bytes are not compacted.
const COMPACTED_BYTES_MIN: u64 = if cfg!(test) { 1 } else { 16 << 10 };

/// The hash of a key. With 128 bits, no two keys have the same.
type KeyHash = [u8; 16];
type ByKey = HashMap<KeyHash, u64, RandomState>;
type Visit<'a> = &'a mut dyn FnMut(&CopiedRow, Option<Bytes>) -> Result<(), StorageError>;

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
    /// The number of the first page after it. A file starts there.
    pub pages: u64,
    /// Its revision. Later changes in its pages do not belong to it.
    pub revision: u64,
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
#[derive(Clone, Debug)]
pub struct CopyDir {
    folder: Storage,
    name: String,
}

impl CopyDir {
    pub fn new(folder: Storage, name: String) -> Self {
        Self { folder, name }
    }

    /// Deletes the copy from its end, so that an interruption leaves a shorter one, which a backup may continue.
    pub fn remove(&self) -> Result<(), StorageError> {
        for name in self.folder.names("")?.iter().rev() {
            self.remove_entry(name)?;
        }
        self.folder.remove_all()
    }

    fn remove_entry(&self, name: &str) -> Result<(), StorageError> {
        let entry = self.folder.join(name);
        if name.parse::<u64>().is_ok() { entry.remove_all() } else { entry.remove() }
    }

    /// Returns the newest base that does not extend beyond `pages`; `None` in a copy of an earlier release.
    fn base(&self, pages: u64) -> Result<Option<Base>, StorageError> {
        let names = self.folder.names(".json")?;
        let name = names.iter().rfind(|name| number_of(name).is_some_and(|end| end <= pages));
        name.map(|name| read_text(&self.folder.join(name))).transpose()
    }

    fn base_folder(&self, end: u64) -> Storage {
        self.folder.join(&format!("{end:012}"))
    }

    fn write_base(&self, base: &Base) -> Result<(), StorageError> {
        self.folder.join(&format!("{:012}.json", base.end)).write(&with_checksum(base)?)
    }

    /// Makes the pages before `end` the base, unless the copy has one. No key may occur twice in them.
    pub fn declare_base(&self, end: u64, estimated_bytes: u64) -> Result<(), StorageError> {
        if self.base(u64::MAX)?.is_some() {
            return Ok(());
        }
        let bytes = bytes_of(&self.folder, 0..end)?;
        let estimated_bytes = estimated_bytes.max(bytes / 2); // directly after a load, the estimate lacks its rows
        self.write_base(&Base {
            format: FORMAT,
            end,
            compacted_pages: None,
            bytes,
            original_bytes: bytes,
            estimated_bytes,
        })
    }

    /// Returns the size that the files before the page `end` had when they were written, without reading them. It is
    /// different, or `None`, if one of the files that are still needed was lost or cut off.
    pub fn original_bytes(&self, end: u64) -> Result<Option<u64>, StorageError> {
        let base = self.base(end)?.unwrap_or_default();
        let (folder, pages) = self.pages_of(&base);
        let has_base = bytes_of(&folder, pages)? == base.bytes;
        Ok(has_base.then_some(base.original_bytes + bytes_of(&self.folder, base.end..end)?))
    }

    /// Opens the copy to append to it, and returns its last page; `None` if it has no valid page.
    pub fn resume(&self) -> Result<Option<(Writer, Page)>, StorageError> {
        let resumed = Writer::resume(self.folder.clone(), self.name.clone())?;
        match self.base(u64::MAX)? {
            Some(base) if resumed.as_ref().is_none_or(|(writer, _)| writer.next < base.end) => {
                let last = Writer::resume(self.base_folder(base.end), String::new())?;
                Ok(last.map(|(_, page)| (Writer::new(self.folder.clone(), self.name.clone(), base.end), page)))
            }
            Some(_) | None => Ok(resumed),
        }
    }

    /// Reads the pages before the number `end`, or the base that replaces them.
    pub fn read_pages(
        &self,
        end: u64,
        mut visit: impl FnMut(&Page) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let base = self.base(end)?.unwrap_or_default();
        let (folder, pages) = self.pages_of(&base);
        read_pages(&folder, pages, &mut visit)?;
        read_pages(&self.folder, base.end..end, &mut visit)
    }

    fn pages_of(&self, base: &Base) -> (Storage, Range<u64>) {
        base.compacted_pages.map_or((self.folder.clone(), 0..base.end), |pages| (self.base_folder(base.end), 0..pages))
    }

    /// Reads the rows and deletions of a moment, in an order in which they can be applied. If the copy has a base, each
    /// key occurs once, so that an interrupted restore has written no row whose deletion a compaction removes.
    pub fn read_rows(&self, end: CopyEnd, visit: Visit<'_>) -> Result<(), StorageError> {
        match self.base(end.pages)? {
            Some(base) => self.read_last_states(&base, end, visit),
            None => read_rows(&self.folder, 0..end.pages, end.revision, visit),
        }
    }

    fn read_last_states(&self, base: &Base, end: CopyEnd, visit: Visit<'_>) -> Result<(), StorageError> {
        let read_changes = |visit: Visit<'_>| read_rows(&self.folder, base.end..end.pages, end.revision, visit);
        KeyPart::each(|part| {
            // Counts the changes of each key, so that the second read recognises the last one.
            let mut remaining = ByKey::default();
            read_changes(&mut |row, _| {
                if let Some(hash) = part.hash(&row.key).filter(|_| remaining.len() <= KEYS_MAX) {
                    *remaining.entry(hash).or_default() += 1;
                }
                Ok(())
            })?;
            if remaining.len() > KEYS_MAX {
                return Ok(false);
            }
            let (folder, pages) = self.pages_of(base);
            read_rows(&folder, pages, end.revision, &mut |row, value| {
                let is_unchanged = part.hash(&row.key).is_some_and(|hash| !remaining.contains_key(&hash));
                if is_unchanged { visit(row, value) } else { Ok(()) }
            })?;
            read_changes(&mut |row, value| {
                let Some(count) = part.hash(&row.key).and_then(|hash| remaining.get_mut(&hash)) else { return Ok(()) };
                *count -= 1;
                if *count == 0 { visit(row, value) } else { Ok(()) }
            })?;
            Ok(true)
        })
    }

    /// Writes a new base with the rows of the oldest moment that is kept, if its pages may have half more bytes than
    /// that. They must have no change after the moment. Returns whether it did so.
    pub fn compact(&self, oldest: CopyEnd, estimated_bytes: u64) -> Result<bool, StorageError> {
        let Some(base) = self.base(oldest.pages)?.filter(|base| base.end < oldest.pages) else { return Ok(false) };
        let change_bytes = bytes_of(&self.folder, base.end..oldest.pages)?;
        let stored = base.bytes + change_bytes;
        let remaining_share = ((estimated_bytes + 1) as f64 / (base.estimated_bytes + 1) as f64).min(1.0);
        if stored < COMPACTED_BYTES_MIN || stored as f64 <= 1.5 * base.bytes as f64 * remaining_share {
            return Ok(false);
        }
        let folder = self.base_folder(oldest.pages);
        if !folder.names("")?.is_empty() {
            folder.remove_all()?; // of an interrupted compaction
        }
        folder.create_dir()?;
        let mut writer = Writer::new(folder.clone(), String::new(), 0);
        let mut rows = RowWriter::new(&mut writer, complete(oldest.revision));
        self.read_last_states(&base, oldest, &mut |row, value| {
            value.map_or(Ok(()), |value| rows.add(row.clone(), &value))
        })?;
        rows.finish(oldest.revision)?;
        let bytes = bytes_of(&folder, 0..writer.next)?;
        self.write_base(&Base {
            format: FORMAT,
            end: oldest.pages,
            compacted_pages: Some(writer.next),
            original_bytes: base.original_bytes + change_bytes,
            bytes,
            estimated_bytes,
        })?;
        Ok(true)
    }

    /// Deletes what a compacted base has replaced, and the files of interrupted compactions.
    pub fn remove_replaced(&self) -> Result<(), StorageError> {
        let end = self.base(u64::MAX)?.filter(|base| base.compacted_pages.is_some()).map_or(0, |base| base.end);
        let is_unused = |name: &&String| match name.parse::<u64>() {
            Ok(base_end) => base_end != end,
            Err(_) => number_of(name).is_some_and(|number| number < end),
        };
        self.folder.names("")?.iter().filter(is_unused).try_for_each(|name| self.remove_entry(name))
    }

    /// Appends the rows in which a newer copy of the shard differs, so that this copy continues in its place. Returns
    /// `None` if this one has no base.
    pub fn absorb(&self, newer: &Self, newer_end: CopyEnd) -> Result<Option<Writer>, StorageError> {
        let Some((base, (mut writer, last))) = self.base(u64::MAX)?.zip(self.resume()?) else { return Ok(None) };
        if last.head.progress.upto > newer_end.revision {
            return Ok(None);
        }
        let own_end = CopyEnd { pages: writer.next, revision: u64::MAX };
        let newer_base = newer.base(newer_end.pages)?.unwrap_or_default();
        let mut differences = RowWriter::new(&mut writer, last.head.progress);
        KeyPart::each(|part| {
            let mut unmatched = ByKey::default();
            self.read_last_states(&base, own_end, &mut |row, value| {
                if let Some((hash, value)) = part.hash(&row.key).zip(value).filter(|_| unmatched.len() <= KEYS_MAX) {
                    unmatched.insert(hash, digest(row, &value));
                }
                Ok(())
            })?;
            if unmatched.len() > KEYS_MAX {
                return Ok(false);
            }
            newer.read_last_states(&newer_base, newer_end, &mut |row, value| match part.hash(&row.key).zip(value) {
                Some((hash, value)) if unmatched.remove(&hash) != Some(digest(row, &value)) => {
                    differences.add(row.clone(), &value)
                }
                Some(_) | None => Ok(()),
            })?;
            // The other rows were deleted. Only the pages have their keys.
            if !unmatched.is_empty() {
                self.read_pages(own_end.pages, |page| {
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

/// Returns the number of the page in the name of a file.
fn number_of(name: &str) -> Option<u64> {
    name.split_once('.')?.0.parse().ok()
}

/// Returns the size of the files that start with one of these pages.
fn bytes_of(folder: &Storage, pages: Range<u64>) -> Result<u64, StorageError> {
    let names = file_name(pages.start)..file_name(pages.end);
    let files = folder.sizes()?.into_iter().filter(|(name, _)| name.ends_with(PAGES_SUFFIX) && names.contains(name));
    Ok(files.map(|(_, bytes)| bytes).sum())
}

fn read_pages(
    folder: &Storage,
    numbers: Range<u64>,
    visit: &mut dyn FnMut(&Page) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    if numbers.is_empty() {
        return Ok(());
    }
    let mut pages = Pages::open(folder.clone(), numbers.start)?;
    for _ in numbers {
        let page = pages.next()?.ok_or_else(|| format!("pages of {folder} are missing"))?;
        if page.rows().any(|row| row.is_none()) {
            return Err(format!("a page of {folder} is damaged").into());
        }
        visit(&page)?;
    }
    Ok(())
}

fn read_rows(folder: &Storage, pages: Range<u64>, revision: u64, visit: Visit<'_>) -> Result<(), StorageError> {
    read_pages(folder, pages, &mut |page| {
        page.rows().flatten().filter(|(row, _)| row.version <= revision).try_for_each(|(row, value)| visit(row, value))
    })
}

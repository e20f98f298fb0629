//! Rewrites the files of a copy, so that its size and the cost of reading a moment do not depend on its age.
//!
//! * A *pack* is the concatenation of small files. It bounds the number of files, and serves all moments.
//! * A *base* at the oldest moment replaces all earlier files. It bounds the space.
//! * A *checkpoint* is a base at the newest moment. It bounds the changes that a restore of a later moment reads, and
//!   replaces the earlier files when their moments are deleted.

use super::listing::{BASE_SUFFIX, CHECKPOINT_SUFFIX, Listing, pack_name};
use super::{Base, CopyDir, CopyEnd, CopyView, RowWriter, complete};
use crate::backup::cache::Cache;
use crate::backup::files::{FORMAT, Writer};
use crate::backup::format::Shard;
use crate::backup::parallel::{self, REQUESTS_AT_ONCE};
use crate::backup::storage::StorageError;
use bytes::BytesMut;
use std::ops::Range;
use tokio_util::sync::CancellationToken;

/// Pages of fewer bytes are not compacted.
const COMPACTED_BYTES_MIN: u64 = if cfg!(test) { 1 } else { 16 << 10 };
/// A checkpoint is due after changes of this many times the last base, and of at least these bytes.
const CHECKPOINT_FACTOR: u64 = 3;
const CHECKPOINT_BYTES_MIN: u64 = if cfg!(test) { 1 } else { 1 << 20 };
/// Space that rewriting leaves for concurrent moments: a share of what it has written, and its own write buffers.
const RESERVE_DIVISOR: u64 = 16;
const BUFFERED_BYTES: u64 = 2 << 20;

/// Why a base is written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Purpose {
    /// To delete the states of rows from before the oldest moment.
    FreeSpace,
    /// To shorten the restores of the newest moment and of later ones.
    Checkpoint,
}

/// A base that is due.
pub struct Compaction {
    view: CopyView,
    purpose: Purpose,
    original_bytes: u64,
    estimated_bytes: u64,
    /// The size of the pages that it reads.
    pub input_bytes: u64,
}

impl CopyDir {
    /// Deletes the files of interrupted compactions and packs. None may be running.
    pub fn remove_unfinished(&self, listing: &Listing) -> Result<(), StorageError> {
        self.remove_entries(listing.unfinished())
    }

    fn remove_entries<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> Result<(), StorageError> {
        parallel::map(&Vec::from_iter(names), REQUESTS_AT_ONCE, |name| self.remove_entry(name)).map(drop)
    }

    /// Deletes unfinished and replaced files, and updates the listing. No kept moment ends before the page `oldest`.
    pub fn clean_up(&self, listing: &mut Listing, oldest: Option<u64>) -> Result<(), StorageError> {
        self.remove_unfinished(listing)?;
        let described_end = listing.newest_compacted(BASE_SUFFIX, u64::MAX);
        let base_end = listing.newest_compacted(CHECKPOINT_SUFFIX, oldest.unwrap_or(0)).max(described_end);
        let replaced = listing.replaced(base_end);
        if replaced.is_empty() {
            return Ok(());
        }
        if base_end > 0 {
            let view = self.view(listing, CopyEnd::before(base_end))?;
            let base = view.base.filter(|_| view.base_end() == base_end && view.original_bytes().is_some());
            let incomplete = || format!("files of {} are missing or cut off", self.base_folder(base_end));
            let base = base.ok_or_else(|| StorageError::damage(incomplete()))?;
            if base_end > described_end {
                // The checkpoint becomes the base. Its new description may need the space of the replaced files.
                let checkpoint = format!("{base_end:012}{CHECKPOINT_SUFFIX}");
                if self.write_base(&base, BASE_SUFFIX).is_err() {
                    self.remove_entries(replaced.iter().copied().filter(|name| *name != checkpoint))?;
                    self.write_base(&base, BASE_SUFFIX)?;
                }
            }
        }
        self.remove_entries(replaced)?;
        *listing = self.list()?;
        Ok(())
    }

    /// Replaces small files before the end of the newest moment by packs, and updates the listing.
    pub fn pack(&self, listing: &mut Listing, end: u64, stop: &CancellationToken) -> Result<(), StorageError> {
        for pages in listing.due_packs(end).into_iter().take_while(|_| !stop.is_cancelled()) {
            self.write_pack(listing, pages.clone())?;
            let removed = self.remove_entries(listing.page_files(pages).iter().map(|file| file.name.as_str()));
            *listing = self.list()?;
            removed?;
        }
        Ok(())
    }

    pub(super) fn write_pack(&self, listing: &Listing, pages: Range<u64>) -> Result<(), StorageError> {
        let file = self.folder.join(&pack_name(&pages));
        let pages = self.pages(listing, pages);
        self.folder.check_room(pages.bytes() + pages.bytes() / RESERVE_DIVISOR)?;
        let mut bytes = BytesMut::new();
        pages.read_frames(|frame| {
            frame.encode(&mut bytes);
            Ok(())
        })?;
        file.write(bytes)
    }

    /// Returns the compaction at a moment, if that is due. The moment must be the oldest or the newest one, as the
    /// purpose says.
    pub fn due_compaction(
        &self,
        listing: &Listing,
        shard: &Shard,
        purpose: Purpose,
    ) -> Result<Option<Compaction>, StorageError> {
        // Without an estimate, the pages have changes from after the moment.
        let Some((estimated_bytes, original_bytes)) = shard.estimated_bytes.zip(shard.original_bytes) else {
            return Ok(None);
        };
        if listing.is_described(shard.pages) {
            return Ok(None);
        }
        let view = self.clone().with_cache(&Cache::in_memory()).view(listing, shard.end())?;
        let Some(base) = view.base else { return Ok(None) };
        let change_bytes = original_bytes.saturating_sub(base.original_bytes);
        let input_bytes = base.bytes + change_bytes;
        let remaining_share = ((estimated_bytes + 1) as f64 / (base.estimated_bytes + 1) as f64).min(1.0);
        let remaining_bytes = (base.bytes as f64 * remaining_share) as u64;
        let is_due = match purpose {
            Purpose::FreeSpace => input_bytes >= COMPACTED_BYTES_MIN && input_bytes > remaining_bytes * 3 / 2,
            Purpose::Checkpoint => {
                // The estimate also counts recent overwrites, so it is trusted only to show deletions.
                let row_bytes = remaining_bytes.max(estimated_bytes).min(base.bytes);
                input_bytes > row_bytes + (row_bytes * CHECKPOINT_FACTOR).max(CHECKPOINT_BYTES_MIN)
            }
        };
        Ok(is_due.then_some(Compaction { view, purpose, original_bytes, estimated_bytes, input_bytes }))
    }
}

impl Compaction {
    /// Writes the base. After a failure or a cancellation it deletes what it has written.
    pub fn run(&self, stop: &CancellationToken) -> Result<(), StorageError> {
        let copy = &self.view.copy;
        self.write(stop).inspect_err(|_| {
            // If this fails too, the next round or backup does it first.
            let _ = copy.list().and_then(|listing| copy.remove_unfinished(&listing));
        })
    }

    fn write(&self, stop: &CancellationToken) -> Result<(), StorageError> {
        let CopyView { copy, end, listing, changes, .. } = &self.view;
        let folder = copy.base_folder(end.pages);
        folder.create_dir()?;
        let mut writer = Writer::new(folder, String::new(), 0);
        let mut rows = RowWriter::new(&mut writer, complete(end.revision));
        let mut checked_bytes = 0;
        self.view.read_last_states(&mut |row, value| {
            if rows.writer.bytes > checked_bytes {
                checked_bytes = rows.writer.bytes;
                copy.folder.check_room(BUFFERED_BYTES + checked_bytes / RESERVE_DIVISOR)?;
                if stop.is_cancelled() {
                    return Err("the compaction was cancelled".to_owned().into());
                }
            }
            value.map_or(Ok(()), |value| rows.add(row.clone(), &value))
        })?;
        rows.finish(end.revision)?;
        // The later pages of a pack get a file of their own, so that the earlier ones can be deleted.
        if let Some(pack_end) = changes.files.last().and_then(|file| file.end).filter(|it| *it > end.pages) {
            copy.write_pack(listing, end.pages..pack_end)?;
        }
        let base = Base {
            format: FORMAT,
            end: end.pages,
            compacted_pages: Some(writer.next),
            bytes: writer.bytes,
            original_bytes: self.original_bytes,
            estimated_bytes: self.estimated_bytes,
        };
        match self.purpose {
            Purpose::FreeSpace => copy.write_base(&base, BASE_SUFFIX),
            Purpose::Checkpoint => copy.write_base(&base, CHECKPOINT_SUFFIX),
        }
    }
}

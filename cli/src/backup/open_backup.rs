//! A backup that is open for writing: its current copies, and the removal of what its moments do not need.

use super::copy_dir::CopyEnd;
use super::files::Writer;
use super::format::{BackupDir, RestorePoint, Shard};
use super::progress::Progress;
use super::storage::{Lock, StorageError};
use crate::args::Output;
use crate::terminal::outcome;
use parking_lot::Mutex;
use shkv_client::backup::{CopyStore, ShardOfKeyspace};
use shkv_client::copying::Page;
use shkv_net::platform;
use shkv_proto::map::ShardInfo;
use shkv_proto::message::CopyProgress;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// The copy of a shard that pages are appended to.
struct OpenCopy {
    writer: Writer,
    progress: CopyProgress,
    /// Whether its keys are guaranteed to be unique.
    is_distinct: bool,
}

/// A locked backup.
pub struct OpenBackup {
    folder: BackupDir,
    copies: Mutex<BTreeMap<ShardOfKeyspace, OpenCopy>>,
    /// The names of the copies that moments use.
    used: BTreeSet<String>,
    /// The shards of the newest moment.
    newest: Vec<Shard>,
    /// The names of the copies that must not be continued.
    damaged: BTreeSet<String>,
    /// Whether a moment could not be read, so that any copy may be in use.
    has_damaged_moment: bool,
    /// The number of moments that are kept; `None` for all.
    keep: Option<usize>,
    output: Output,
    pub progress: Progress,
    _lock: Lock,
}

impl OpenBackup {
    pub fn new(folder: BackupDir, lock: Lock, keep: Option<usize>, output: Output) -> Self {
        let moments = folder.restore_points().inspect_err(|error| outcome::warn(output, &error.text));
        let used = moments.iter().flatten().flat_map(RestorePoint::shards).map(|shard| shard.copy.clone()).collect();
        let has_damaged_moment = moments.is_err();
        Self {
            folder,
            copies: Mutex::default(),
            used,
            newest: moments.iter().flatten().last().into_iter().flat_map(RestorePoint::shards).cloned().collect(),
            damaged: BTreeSet::new(),
            has_damaged_moment,
            keep,
            output,
            progress: Progress::default(),
            _lock: lock,
        }
    }

    /// Abandons the copies that have lost files since the last moment. Later moments would depend on those files.
    pub fn check_files(&mut self) -> Result<(), StorageError> {
        for shard in self.newest.clone() {
            let copy = self.folder.copy(&shard.copy)?;
            let checked = match shard.original_bytes {
                Some(bytes) => copy.original_bytes(shard.pages).and_then(|found| {
                    if found == Some(bytes) { Ok(()) } else { Err("files are missing or cut off".to_owned().into()) }
                }),
                None => copy.read_pages(shard.pages, |_| Ok(())), // of an earlier release
            };
            self.abandon_unless(checked, &shard.copy)?;
        }
        Ok(())
    }

    /// Lets the next moment start a new copy if the check of this one has failed.
    fn abandon_unless(&mut self, checked: Result<(), StorageError>, name: &str) -> Result<(), StorageError> {
        let Err(error) = checked else { return Ok(()) };
        if error.is_unavailable {
            return Err(error);
        }
        if self.damaged.insert(name.to_owned()) {
            outcome::warn(
                self.output,
                &format!("copy {name} cannot be continued, and its shard is copied again: {}", error.text),
            );
        }
        self.copies.get_mut().retain(|_, copy| copy.writer.name != name);
        Ok(())
    }

    /// Calls `work` with the copy of a shard. Resumes its newest copy first, or starts one.
    fn with_copy<T>(
        &self,
        shard: ShardOfKeyspace,
        work: impl FnOnce(&mut OpenCopy) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        match self.copies.lock().entry(shard) {
            Entry::Occupied(mut entry) => work(entry.get_mut()),
            Entry::Vacant(entry) => work(entry.insert(self.resume(shard)?)),
        }
    }

    fn resume(&self, shard: ShardOfKeyspace) -> Result<OpenCopy, StorageError> {
        match self.folder.copy_of(shard.0, shard.1) {
            Ok(Some((writer, _))) if self.damaged.contains(&writer.name) => {}
            Ok(Some((writer, page))) => {
                return Ok(OpenCopy { writer, progress: page.head.progress, is_distinct: false });
            }
            Ok(None) => {}
            Err(error) => outcome::warn(self.output, &format!("shard {} is copied again: {}", shard.1, error.text)),
        }
        self.begin(shard)
    }

    fn begin(&self, shard: ShardOfKeyspace) -> Result<OpenCopy, StorageError> {
        let writer = self.folder.begin_copy(shard.0, shard.1, platform::unix_time().as_millis() as u64)?;
        Ok(OpenCopy { writer, progress: CopyProgress::default(), is_distinct: true })
    }

    fn remove_if_unused(&self, name: &str) -> Result<(), StorageError> {
        if self.has_damaged_moment || self.used.contains(name) { Ok(()) } else { self.folder.copy(name)?.remove() }
    }

    /// Returns the entry of a moment for a complete copy. `estimated_bytes` is as in [`Shard`].
    pub fn entry_of(
        &self,
        info: &ShardInfo,
        revision: u64,
        estimated_bytes: Option<u64>,
    ) -> Result<Shard, StorageError> {
        self.with_copy((info.keyspace, info.id), |copy| {
            if let Some(estimated_bytes) = estimated_bytes {
                let base_end = if copy.is_distinct { copy.writer.next } else { 0 };
                self.folder.copy(&copy.writer.name)?.declare_base(base_end, estimated_bytes)?;
                if self.keep > Some(1) && !self.used.contains(&copy.writer.name) {
                    self.continue_previous(copy, revision)?;
                }
            }
            let Writer { name, next, .. } = &copy.writer;
            let original_bytes = self.folder.copy(name)?.original_bytes(*next)?;
            Ok(Shard {
                part: info.part.clone(),
                revision,
                copy: name.clone(),
                pages: *next,
                estimated_bytes,
                original_bytes,
            })
        })
    }

    /// Replaces a new copy by its differences from the shard's previous one, so that unchanged rows are stored once.
    fn continue_previous(&self, copy: &mut OpenCopy, revision: u64) -> Result<(), StorageError> {
        let name = copy.writer.name.clone();
        let start = name.trim_end_matches(|last: char| last.is_ascii_digit());
        let Some(previous) =
            self.used.iter().rfind(|used| used.starts_with(start)).filter(|used| !self.damaged.contains(*used))
        else {
            return Ok(());
        };
        match self
            .folder
            .copy(previous)?
            .absorb(&self.folder.copy(&name)?, CopyEnd { pages: copy.writer.next, revision })
        {
            Ok(Some(writer)) => {
                copy.writer = writer;
                copy.is_distinct = false;
                self.remove_if_unused(&name)?;
            }
            Ok(None) => {}
            Err(error) => outcome::warn(self.output, &format!("copy {previous} is not continued: {}", error.text)),
        }
        Ok(())
    }

    /// Adds a moment, and deletes the oldest ones that are not kept.
    pub fn add(&mut self, moment: &RestorePoint) -> Result<(), StorageError> {
        let names = BTreeSet::from_iter(moment.shards().map(|shard| shard.copy.clone()));
        self.copies.get_mut().retain(|_, copy| names.contains(&copy.writer.name));
        self.used.extend(names);
        self.folder.add(moment)?;
        self.newest = moment.shards().cloned().collect();
        self.keep.map_or(Ok(()), |count| self.folder.keep_newest(count, &moment.unfinished))
    }

    /// Deletes the copies that no moment uses, and the states of rows from before the oldest moment. Does nothing while
    /// the backup is being read.
    pub fn prune(&mut self) -> Result<(), StorageError> {
        let Some(exclusion) = self.folder.exclude_readers()? else { return Ok(()) };
        let mut oldest = BTreeMap::new();
        if self.keep.is_some() {
            let moments = self.folder.restore_points()?;
            oldest.extend(moments.iter().rev().flat_map(RestorePoint::shards).map(|it| (it.copy.clone(), it.clone())));
            self.used = oldest.keys().cloned().collect();
            self.has_damaged_moment = false;
        }
        self.folder.copies()?.iter().try_for_each(|name| self.remove_if_unused(name))?;
        oldest.retain(|name, _| !self.damaged.contains(name));
        oldest.keys().try_for_each(|name| self.folder.copy(name)?.remove_replaced())?;
        drop(exclusion); // a restore must not wait for a compaction
        for (name, shard) in oldest {
            let Some(estimated_bytes) = shard.estimated_bytes else { continue };
            let copy = self.folder.copy(&name)?;
            let compacted = copy.compact(shard.end(), estimated_bytes);
            if compacted.is_err() {
                self.abandon_unless(copy.read_pages(shard.pages, |_| Ok(())), &name)?;
            }
            if compacted? && let Some(_exclusion) = self.folder.exclude_readers()? {
                copy.remove_replaced()?;
            }
        }
        Ok(())
    }
}

impl CopyStore for OpenBackup {
    type Error = StorageError;

    fn progress(&self, shard: ShardOfKeyspace) -> Result<CopyProgress, StorageError> {
        self.with_copy(shard, |copy| Ok(copy.progress.clone()))
    }

    fn restart(&self, shard: ShardOfKeyspace) -> Result<(), StorageError> {
        let abandoned = self.with_copy(shard, |copy| Ok(std::mem::replace(copy, self.begin(shard)?).writer.name))?;
        self.remove_if_unused(&abandoned)
    }

    fn append(&self, shard: ShardOfKeyspace, page: &Page) -> Result<(), StorageError> {
        self.progress.add_page(page);
        self.with_copy(shard, |copy| {
            copy.writer.add(page)?;
            let is_new = |key: &[u8]| copy.progress.copied_before.as_deref().is_some_and(|before| key >= before);
            copy.is_distinct &= page.head.rows.iter().all(|row| is_new(&row.key));
            copy.progress = page.head.progress.clone();
            Ok(())
        })
    }

    fn sync(&self, shard: ShardOfKeyspace) -> Result<(), StorageError> {
        self.with_copy(shard, |copy| copy.writer.finish())
    }
}

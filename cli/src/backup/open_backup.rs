//! A backup that is open for writing: its current copies, and which of its moments and copies are kept.

use super::catalog::Catalog;
use super::copy_dir::CopyEnd;
use super::files::Writer;
use super::format::{BackupDir, RestorePoint, Shard};
use super::maintenance::{Maintenance, Round};
use super::parallel::{self, REQUESTS_AT_ONCE};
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

/// Number of copies that are resumed concurrently. Each reads its last file.
const RESUMED_AT_ONCE: usize = 8;

/// The copy of a shard that pages are appended to.
struct OpenCopy {
    writer: Writer,
    progress: CopyProgress,
    /// Whether its keys are guaranteed to be unique.
    is_distinct: bool,
    /// Whether its base was declared.
    has_base: bool,
    /// The original size of the pages before the writer's first one, once it was measured.
    earlier_bytes: Option<u64>,
}

/// A locked backup.
pub struct OpenBackup {
    folder: BackupDir,
    catalog: Catalog,
    copies: Mutex<BTreeMap<ShardOfKeyspace, OpenCopy>>,
    /// The names of the copies that are not being deleted.
    names: Mutex<BTreeSet<String>>,
    /// The shards of the newest moment, by the names of their copies.
    newest: BTreeMap<String, Shard>,
    is_prepared: bool,
    /// The number of moments that are kept; `None` for all.
    keep: Option<usize>,
    output: Output,
    pub progress: Progress,
    /// Declared before the lock, so that it ends first.
    maintenance: Maintenance,
    _lock: Lock,
}

impl OpenBackup {
    pub fn new(folder: BackupDir, lock: Lock, keep: Option<usize>, output: Output) -> Result<Self, StorageError> {
        let catalog = Catalog::load(&folder)?;
        let newest = StorageError::split(catalog.names().last().map_or(Ok(None), |name| folder.moment(name)))?;
        if let Some(text) = catalog.damage().or(newest.as_ref().err().map(String::as_str)) {
            outcome::warn(output, text);
        }
        Ok(Self {
            catalog,
            copies: Mutex::default(),
            names: Mutex::new(folder.copies()?),
            newest: newest.ok().flatten().as_ref().map(shards_by_copy).unwrap_or_default(),
            is_prepared: false,
            keep,
            output,
            progress: Progress::default(),
            maintenance: Maintenance::new(folder.clone(), output),
            folder,
            _lock: lock,
        })
    }

    /// Returns whether [`Self::prepare`] has succeeded.
    pub fn is_prepared(&self) -> bool {
        self.is_prepared
    }

    /// Returns whether it has more moments than are kept.
    pub fn has_expired_moments(&self) -> bool {
        self.keep.is_some_and(|count| self.catalog.names().len() > count)
    }

    /// Frees space before the first moment needs it, and resumes the copies of `shards`. `restored` is as for
    /// [`Self::expire`].
    pub fn prepare(&mut self, shards: &[ShardOfKeyspace], restored: &[&str]) -> Result<(), StorageError> {
        let expired = self.keep.map_or(Ok(()), |count| self.catalog.keep_newest(count, restored));
        let resumable = BTreeSet::from_iter(shards.iter().filter_map(|shard| self.newest_copy(*shard)));
        let round = self.round(&resumable);
        if let Err(error) = expired.and(self.maintenance.clean_up(&round)) {
            outcome::warn(self.output, &format!("old rows are not deleted: {}", error.text));
        }
        let resumed = parallel::map(shards, RESUMED_AT_ONCE, |shard| self.resume(*shard))?;
        self.copies.get_mut().extend(shards.iter().zip(resumed).filter_map(|(shard, copy)| Some((*shard, copy?))));
        self.is_prepared = true;
        Ok(())
    }

    /// Abandons the copies that have lost files since the last moment. Later moments would depend on those files.
    pub fn check_files(&mut self) -> Result<(), StorageError> {
        let checked = parallel::map(&Vec::from_iter(self.newest.values()), REQUESTS_AT_ONCE, |shard| {
            StorageError::split(self.folder.copy_at(shard)?.with_view(shard.end(), |view| {
                match shard.original_bytes {
                    Some(bytes) if view.original_bytes() == Some(bytes) => Ok(view.base_end()),
                    Some(_) => Err("files are missing or cut off".to_owned().into()),
                    None => view.check().map(|_| view.base_end()), // of an earlier release
                }
            }))
        })?;
        let mut damaged = self.maintenance.take_damaged();
        for (shard, checked) in self.newest.values_mut().zip(checked) {
            match checked {
                Ok(base_end) => shard.base_end = base_end,
                Err(reason) => damaged.push((shard.copy.clone(), reason)),
            }
        }
        for (name, reason) in damaged {
            self.copies.get_mut().retain(|_, copy| copy.writer.name != name);
            let text = format!("copy {name} cannot be continued, and its shard is copied again: {reason}");
            if self.catalog.mark_damaged(name) {
                outcome::warn(self.output, &text);
            }
        }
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
            Entry::Vacant(entry) => work(entry.insert(self.resume(shard)?.map_or_else(|| self.begin(shard), Ok)?)),
        }
    }

    fn newest_copy(&self, shard: ShardOfKeyspace) -> Option<String> {
        let start = format!("{}-{}-", shard.0, shard.1);
        self.names.lock().range(start.clone()..).take_while(|name| name.starts_with(&start)).last().cloned()
    }

    /// Opens the newest copy of a shard, if that can be continued.
    fn resume(&self, shard: ShardOfKeyspace) -> Result<Option<OpenCopy>, StorageError> {
        let Some(name) = self.newest_copy(shard).filter(|name| !self.catalog.is_damaged(name)) else { return Ok(None) };
        let entry = self.newest.get(&name);
        let copy = entry.map_or_else(|| self.folder.copy(&name), |entry| self.folder.copy_at(entry))?;
        let resumed = StorageError::split(copy.resume())?.unwrap_or_else(|reason| {
            outcome::warn(self.output, &format!("shard {} is copied again: {reason}", shard.1));
            None
        });
        Ok(resumed.map(|(writer, page)| OpenCopy {
            progress: page.head.progress,
            is_distinct: false,
            has_base: entry.is_some_and(|entry| entry.estimated_bytes.is_some()),
            earlier_bytes: entry.filter(|entry| entry.pages == writer.next).and_then(|entry| entry.original_bytes),
            writer,
        }))
    }

    fn begin(&self, shard: ShardOfKeyspace) -> Result<OpenCopy, StorageError> {
        let last = self.newest_copy(shard);
        let writer = self.folder.begin_copy(shard, last.as_deref(), platform::unix_time().as_millis() as u64)?;
        self.names.lock().insert(writer.name.clone());
        Ok(OpenCopy {
            writer,
            progress: CopyProgress::default(),
            is_distinct: true,
            has_base: false,
            earlier_bytes: Some(0),
        })
    }

    fn remove_if_unused(&self, name: &str) -> Result<(), StorageError> {
        if !self.catalog.may_use(name) {
            self.folder.copy(name)?.remove()?;
            self.names.lock().remove(name);
        }
        Ok(())
    }

    /// Deletes all pages that were written since the newest moment, so that a failed backup does not keep a disk full.
    /// A bucket keeps them, because the next backup resumes from them.
    pub fn discard_unfinished(&mut self) {
        if self.folder.is_remote() {
            return;
        }
        self.copies.get_mut().clear(); // closes their files
        for name in self.names.get_mut().clone() {
            let removed = match self.newest.get(&name) {
                Some(shard) => self.folder.copy_at(shard).and_then(|copy| copy.remove_after(shard.pages)),
                None => self.remove_if_unused(&name),
            };
            if let Err(error) = removed {
                return outcome::warn(self.output, &format!("unfinished files are not deleted: {}", error.text));
            }
        }
    }

    /// Returns the entry of a moment for a complete copy. `estimated_bytes` is as in [`Shard`].
    pub fn entry_of(&self, info: &ShardInfo, revision: u64, estimated_bytes: u64) -> Result<Shard, StorageError> {
        self.with_copy((info.keyspace, info.id), |copy| {
            if !copy.has_base {
                let base_end = if copy.is_distinct { copy.writer.next } else { 0 };
                self.folder.copy(&copy.writer.name)?.declare_base(base_end, estimated_bytes)?;
                copy.has_base = true;
                if self.keep > Some(1) && !self.catalog.may_use(&copy.writer.name) {
                    self.continue_previous(copy, revision)?;
                }
            }
            let Writer { name, next, bytes, .. } = &copy.writer;
            if copy.earlier_bytes.is_none() {
                let end = CopyEnd { pages: *next, revision };
                let all_bytes = self.folder.copy(name)?.with_view(end, |view| Ok(view.original_bytes()))?;
                copy.earlier_bytes = all_bytes.and_then(|all| all.checked_sub(*bytes));
            }
            Ok(Shard {
                part: info.part.clone(),
                revision,
                copy: name.clone(),
                pages: *next,
                estimated_bytes: Some(estimated_bytes),
                original_bytes: copy.earlier_bytes.map(|earlier| earlier + bytes),
                base_end: self.newest.get(name).map_or(0, |shard| shard.base_end),
            })
        })
    }

    /// Replaces a new copy by its differences from the shard's previous one, so that unchanged rows are stored once.
    fn continue_previous(&self, copy: &mut OpenCopy, revision: u64) -> Result<(), StorageError> {
        let name = copy.writer.name.clone();
        let start = name.trim_end_matches(|last: char| last.is_ascii_digit());
        let Some(previous) =
            self.catalog.copies().rfind(|used| used.starts_with(start)).filter(|used| !self.catalog.is_damaged(used))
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
                copy.earlier_bytes = None;
                self.remove_if_unused(&name)?;
            }
            Ok(None) => {}
            Err(error) => outcome::warn(self.output, &format!("copy {previous} is not continued: {}", error.text)),
        }
        Ok(())
    }

    /// Adds a moment.
    pub fn add(&mut self, moment: &RestorePoint) -> Result<(), StorageError> {
        self.catalog.add(moment)?;
        self.newest = shards_by_copy(moment);
        self.copies.get_mut().retain(|_, copy| self.newest.contains_key(&copy.writer.name));
        Ok(())
    }

    /// Deletes the moments that are not kept, unless they are being `restored`, and updates the index.
    pub fn expire(&mut self, restored: &[&str]) -> Result<(), StorageError> {
        let expired = self.keep.map_or(Ok(()), |count| self.catalog.keep_newest(count, restored));
        if let Err(error) = self.catalog.save() {
            outcome::warn(self.output, &format!("the index of the moments is not updated: {}", error.text));
        }
        expired
    }

    /// Starts the work after a moment, unless the last round is still running. Returns that round's result.
    pub fn start_maintenance(&mut self) -> Result<(), StorageError> {
        let Some(result) = self.maintenance.poll() else { return Ok(()) };
        let round = self.round(&BTreeSet::new());
        self.maintenance.start(round);
        result
    }

    /// Waits for the work after the last moment. Fails if that has found damage, on which the moment may depend.
    pub fn finish_maintenance(&mut self) -> Result<(), StorageError> {
        let result = self.maintenance.wait();
        let damaged = self.maintenance.take_damaged();
        let Some((_, reason)) = damaged.first().cloned() else { return result };
        for (name, _) in damaged {
            self.catalog.mark_damaged(name);
        }
        self.catalog.save()?;
        Err(format!("{reason}; the next backup copies that shard again").into())
    }

    /// Describes the pending work. The unused copies, except the `resumable` ones, can no longer be continued.
    fn round(&mut self, resumable: &BTreeSet<String>) -> Round {
        let is_unused = |name: &String| !self.catalog.may_use(name) && !resumable.contains(name);
        let unused = self.names.get_mut().extract_if(.., is_unused).collect();
        let mut oldest = self.catalog.copies_with_obsolete_rows();
        oldest.retain(|name, _| self.keep.is_some() && !self.catalog.is_damaged(name));
        Round { newest: self.newest.values().cloned().collect(), oldest, unused }
    }
}

fn shards_by_copy(moment: &RestorePoint) -> BTreeMap<String, Shard> {
    moment.shards().map(|shard| (shard.copy.clone(), shard.clone())).collect()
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

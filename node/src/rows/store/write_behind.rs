//! A write-behind buffer between redb and its file: pages are written to the file later, in ascending order. Pure, except for the file.
//!
//! redb writes pages while it holds locks that reads need, and a read may have to write pages of a flush to make room in redb's cache. With
//! this buffer, such a write only copies the page in memory. The pages are written to the file when redb syncs, or when
//! [`WriteBehind::make_room`] finds too many. Adjacent pages are written in one call. The file is synced after every few pages, so that the
//! log's next sync does not have to wait for a large backlog.
//!
//! After a crash, each write since the last sync may be complete, partial or missing, as with any file. Pages that are read from the file
//! are compared with their [`PageChecksums`].

use crate::disk::margin::NO_SPACE_RETRY;
use crate::disk::redb_space::RedbSpace;
use crate::disk::{Allocation, DiskFile, UNSYNCED_BYTES_MAX};
use crate::log::is_no_space;
use crate::rows::store::holes::Holes;
use crate::rows::store::page_checksums::{CHECKSUM_MISMATCH, Comparison, PAGE_BYTES, PageChecksums};
use crate::rows::store::{disk_waits, readers};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Number of buffered pages at which [`WriteBehind::make_room`] writes them to the file.
const PENDING_MAX: usize = 2_048;
/// Maximum number of pages that are written between two syncs.
const PAGES_PER_SYNC: usize = UNSYNCED_BYTES_MAX as usize / PAGE_BYTES;

/// Called with the error when the file cannot be read.
pub type OnUnreadable = Arc<dyn Fn(&io::Error) + Send + Sync>;

/// The buffered file. Only whole pages are buffered. Writes of partial pages are rare. They change the buffered page, or
/// the file if the page is not buffered.
///
/// # Invariants
/// * A page is removed from `pending` only after it was written to the file, so a read finds it in one of them.
/// * Whole pages and their checksums are written to the files by one thread at a time, which holds `write_lock`.
/// * `count` is the number of pages in `pending`.
pub struct WriteBehind {
    file: Arc<dyn DiskFile>,
    checksums: Arc<PageChecksums>,
    on_unreadable: OnceLock<OnUnreadable>,
    redb_space: Arc<RedbSpace>,
    holes: Mutex<Holes>,
    /// Buffered pages by number.
    pending: Mutex<BTreeMap<u64, Arc<[u8]>>>,
    count: AtomicUsize,
    bypassing_cache: AtomicBool,
    /// Whether this is the file in use. Only then does a write to a full disk wait for space.
    waits_for_space: AtomicBool,
    is_read_only: AtomicBool,
    /// Held while pages are written to the file.
    write_lock: Mutex<()>,
}

impl WriteBehind {
    /// Creates an empty buffer for a file.
    #[must_use]
    pub fn new(file: Arc<dyn DiskFile>, checksums: Arc<PageChecksums>) -> Self {
        let (count, bypassing_cache, waits_for_space) =
            (AtomicUsize::new(0), AtomicBool::new(false), AtomicBool::new(false));
        let redb_space = Arc::<RedbSpace>::default();
        let (pending, write_lock, on_unreadable) = (Mutex::default(), Mutex::default(), OnceLock::new());
        Self {
            file,
            checksums,
            on_unreadable,
            redb_space,
            holes: Mutex::default(),
            pending,
            count,
            bypassing_cache,
            waits_for_space,
            is_read_only: AtomicBool::new(false),
            write_lock,
        }
    }

    /// Creates an empty buffer for a file that may [replace](WriteBehind::succeed) this one.
    #[must_use]
    pub fn successor(&self, file: Arc<dyn DiskFile>, checksums: PageChecksums) -> Self {
        Self { redb_space: self.redb_space.clone(), ..Self::new(file, Arc::new(checksums)) }
    }

    /// Makes this the file in use instead of `predecessor`.
    pub fn succeed(&self, predecessor: &Self) {
        predecessor.on_unreadable.get().into_iter().for_each(|notify| self.on_unreadable(notify.clone()));
        self.wait_for_space();
    }

    /// Removes up to `bytes` from the end of a file that was replaced, unless it has another name. Returns the
    /// bytes that are left to remove.
    ///
    /// # Errors
    /// If the file cannot be resized.
    pub fn truncate_by(&self, bytes: u64) -> io::Result<u64> {
        self.checksums.free_if_unlinked()?;
        if !self.file.is_unlinked() {
            return Ok(0);
        }
        let length = self.file.bytes()?.saturating_sub(bytes);
        self.file.resize(length).map(|()| length)
    }

    /// Sets the function to call when the file cannot be read or a page does not match its checksum. redb cannot be used after that.
    pub fn on_unreadable(&self, notify: OnUnreadable) {
        let _ = self.on_unreadable.set(notify); // set only once
    }

    /// Returns whether the file belongs to a node that runs, rather than to an offline command.
    pub fn is_served(&self) -> bool {
        self.on_unreadable.get().is_some()
    }

    /// Returns the report of the file's space.
    #[must_use]
    pub fn redb_space(&self) -> &Arc<RedbSpace> {
        &self.redb_space
    }

    /// Returns the checksums of the file's pages.
    #[must_use]
    pub fn checksums(&self) -> &Arc<PageChecksums> {
        &self.checksums
    }

    /// Makes writes to a full disk wait for space from now on. Until this is called, they return the error.
    pub fn wait_for_space(&self) {
        self.waits_for_space.store(true, Ordering::Relaxed);
    }

    /// Makes all later writes fail. Without this, redb would commit its non-durable transactions durably when it is closed.
    pub fn set_read_only(&self) {
        self.is_read_only.store(true, Ordering::Relaxed);
    }

    /// Returns the bytes of the buffered pages.
    #[must_use]
    pub fn pending_bytes(&self) -> u64 {
        (self.count.load(Ordering::Relaxed) * PAGE_BYTES) as u64
    }

    /// Repeats a write while the disk is full. redb cannot be used after an error, and the caller cannot always check the space in advance:
    /// on copy-on-write file systems, overwriting takes space too.
    #[expect(clippy::disallowed_methods, reason = "redb blocks its thread anyway")]
    fn retry_when_full(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        if !self.waits_for_space.load(Ordering::Relaxed) {
            return write();
        }
        loop {
            let written = write();
            let is_full = written.as_ref().is_err_and(is_no_space);
            if is_full && !self.redb_space.is_waiting() {
                tracing::error!("no space on the disk for rows; writing them waits until there is space");
            }
            self.redb_space.set_waiting(is_full);
            if !is_full || self.redb_space.is_stopping() || shkv_net::platform::is_simulated() {
                return written;
            }
            std::thread::sleep(NO_SPACE_RETRY);
        }
    }

    /// Returns [`DiskFile::allocated_bytes`].
    pub fn allocated_bytes(&self) -> Option<u64> {
        self.file.allocated_bytes()
    }

    /// Returns [`DiskFile::allocation`].
    pub fn allocation(&self) -> Allocation {
        self.file.allocation()
    }

    /// Runs `work`. Pages that are written to the file while it runs bypass the system's page cache. Use it to write many pages that will
    /// not be read soon: copying them into the page cache would take most of the processor time.
    pub fn bypassing_cache<T>(&self, work: impl FnOnce() -> T) -> T {
        self.bypassing_cache.store(true, Ordering::Relaxed);
        let done = work();
        self.bypassing_cache.store(false, Ordering::Relaxed);
        done
    }

    /// Writes `bytes` at `offset`.
    ///
    /// # Errors
    /// If a partial page cannot be written to the file. Every write fails after [`WriteBehind::set_read_only`].
    pub fn write_at(&self, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
        if self.is_read_only.load(Ordering::Relaxed) {
            return Err(io::Error::other("the file is read-only after a failure"));
        }
        while !bytes.is_empty() {
            let (number, begin) = (offset / PAGE_BYTES as u64, offset as usize % PAGE_BYTES);
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE_BYTES - begin));
            if part.len() == PAGE_BYTES {
                let page = Arc::from(part);
                let mut pending = self.pending.lock();
                pending.insert(number, page);
                self.count.store(pending.len(), Ordering::Release);
            } else if !self.change(number, begin, part) {
                self.retry_when_full(|| self.file.write_at(part, offset))?;
                self.retry_when_full(|| self.checksums.clear(number))?;
                match offset {
                    0 => self.holes.lock().record_header(),
                    _ => self.holes.lock().record_page(number),
                }
            }
            offset += part.len() as u64;
            bytes = rest;
        }
        Ok(())
    }

    /// Overwrites a part of a page if the page is buffered. Returns whether it is buffered.
    fn change(&self, number: u64, begin: usize, part: &[u8]) -> bool {
        let mut pending = self.pending.lock();
        let Some(page) = pending.get_mut(&number) else { return false };
        debug_assert_eq!(page.len(), PAGE_BYTES, "page {number} is not whole");
        let mut changed = page.to_vec();
        changed[begin..][..part.len()].copy_from_slice(part);
        *page = changed.into();
        true
    }

    /// Fills `bytes` with the contents at `offset`.
    ///
    /// # Errors
    /// If the file cannot be read or is too short; [`io::ErrorKind::InvalidData`] if a page does not match its checksum.
    pub fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        if self.count.load(Ordering::Acquire) == 0 {
            return self.fetch(bytes, offset, &[]);
        }
        let end = offset + bytes.len() as u64;
        let numbers = offset / PAGE_BYTES as u64..end.div_ceil(PAGE_BYTES as u64);
        // Reads the buffer before the file: a page that has left the buffer is in the file.
        let pending: Vec<_> =
            self.pending.lock().range(numbers).map(|(number, page)| (*number, page.clone())).collect();
        if pending.len() * PAGE_BYTES < bytes.len() || !offset.is_multiple_of(PAGE_BYTES as u64) {
            let skip: Vec<u64> = pending.iter().map(|(number, _)| *number).collect();
            self.fetch(bytes, offset, &skip)?;
        }
        for (number, page) in pending {
            let at = number * PAGE_BYTES as u64;
            let (from, to) = (at.max(offset), (at + PAGE_BYTES as u64).min(end));
            bytes[(from - offset) as usize..(to - offset) as usize]
                .copy_from_slice(&page[(from - at) as usize..(to - at) as usize]);
        }
        Ok(())
    }

    /// Fills `bytes` from the file. The pages in `skip` are not verified, because the caller replaces them with buffered pages.
    fn fetch(&self, bytes: &mut [u8], offset: u64, skip: &[u64]) -> io::Result<()> {
        self.fetch_checked(bytes, offset, skip).inspect_err(|error| self.report_unreadable(error))
    }

    /// Calls the function that was set with [`WriteBehind::on_unreadable`].
    pub fn report_unreadable(&self, error: &io::Error) {
        if let Some(notify) = self.on_unreadable.get() {
            notify(error);
        }
    }

    fn fetch_checked(&self, bytes: &mut [u8], offset: u64, skip: &[u64]) -> io::Result<()> {
        disk_waits::read(&*self.file, bytes, offset)?;
        match self.checksums.compare(bytes, offset, skip)? {
            Comparison::Match => Ok(()),
            uncertain => readers::while_waiting(bytes.len(), || self.recheck(bytes, offset, skip, uncertain)),
        }
    }

    /// Repeats a read whose pages did not match their checksums or have no checksums, and adds the missing checksums. Holds `write_lock`,
    /// because a page and its checksum are not written atomically.
    #[cold]
    fn recheck(&self, bytes: &mut [u8], offset: u64, skip: &[u64], uncertain: Comparison) -> io::Result<()> {
        let write_lock = match uncertain {
            Comparison::Mismatch(_) => Some(self.write_lock.lock()),
            _ => self.write_lock.try_lock(), // a later read can add the missing checksums
        };
        if write_lock.is_none() {
            return Ok(());
        }
        self.file.read_at(bytes, offset)?;
        match self.checksums.compare(bytes, offset, skip)? {
            Comparison::Match => Ok(()),
            Comparison::Unknown => {
                // Pages in `skip` have newer contents in the buffer, so no checksums are added then. Errors are ignored: a later read tries
                // again.
                if skip.is_empty() {
                    let _ = self.checksums.set(bytes, offset);
                }
                Ok(())
            }
            Comparison::Mismatch(number) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, format!("page {number} {CHECKSUM_MISMATCH}")))
            }
        }
    }

    /// Writes all buffered pages, and syncs the file.
    ///
    /// # Errors
    /// If a write or sync fails. The contents of the disk are then unknown, and another sync may succeed although data was lost.
    pub fn sync(&self) -> io::Result<()> {
        self.write_out()?;
        self.sync_file()?;
        self.checksums.sync() // must precede redb's next write, which makes the new pages valid
    }

    fn sync_file(&self) -> io::Result<()> {
        self.file.sync().inspect_err(|_| {
            self.set_read_only(); // a later commit could succeed, although the disk lacks pages that it refers to
            self.file.drop_cached(); // the page cache may have pages that the disk does not; the next process must not read them
        })
    }

    /// Writes the buffered pages to the file, if there are many.
    ///
    /// # Errors
    /// See [`WriteBehind::sync`].
    pub fn make_room(&self) -> io::Result<()> {
        if self.count.load(Ordering::Relaxed) < PENDING_MAX { Ok(()) } else { self.write_out() }
    }

    /// Returns the length of the file.
    ///
    /// # Errors
    /// If the file's metadata cannot be read.
    pub fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }

    /// Changes the length of the file. New bytes are zero.
    ///
    /// # Errors
    /// If the file cannot be resized.
    pub fn resize(&self, bytes: u64) -> io::Result<()> {
        let _write_lock = self.write_lock.lock();
        let mut pending = self.pending.lock();
        pending.split_off(&bytes.div_ceil(PAGE_BYTES as u64));
        self.count.store(pending.len(), Ordering::Release);
        drop(pending);
        self.retry_when_full(|| self.file.resize(bytes))?;
        self.checksums.truncate(bytes.div_ceil(PAGE_BYTES as u64))
    }

    /// Returns whether [`WriteBehind::punch_holes`] may find free pages.
    pub fn may_punch_holes(&self) -> bool {
        !self.is_read_only.load(Ordering::Relaxed) && self.holes.lock().may_punch()
    }

    /// Returns about `bytes` of free pages to the file system. Must not be called during a transaction.
    pub fn punch_holes(&self, bytes: u64) {
        if self.may_punch_holes() {
            self.holes.lock().punch(&*self.file, bytes, &self.redb_space);
        }
    }

    /// Writes the buffered pages to the file, with a sync after every [`PAGES_PER_SYNC`].
    fn write_out(&self) -> io::Result<()> {
        let _write_lock = self.write_lock.lock();
        // Writes that bypass the page cache need page-aligned memory.
        let mut buffer: Vec<u8> = Vec::with_capacity((PAGES_PER_SYNC + 1) * PAGE_BYTES);
        let begin = buffer.as_ptr().align_offset(PAGE_BYTES);
        buffer.resize(begin, 0);
        let mut from = 0;
        loop {
            let pages: Vec<(u64, Arc<[u8]>)> = {
                let pending = self.pending.lock();
                pending.range(from..).take(PAGES_PER_SYNC).map(|(number, page)| (*number, page.clone())).collect()
            };
            from = pages.last().map_or(from, |(last, _)| last + 1);
            let mut holes = self.holes.lock();
            pages.iter().for_each(|(number, _)| holes.record_page(*number));
            drop(holes);
            for run in pages.chunk_by(|(number, _), (next, _)| number + 1 == *next) {
                buffer.truncate(begin);
                run.iter().for_each(|(_, page)| buffer.extend_from_slice(page));
                let (bytes, offset) = (&buffer[begin..], run[0].0 * PAGE_BYTES as u64);
                debug_assert_eq!(bytes.len(), run.len() * PAGE_BYTES, "a page is not whole");
                debug_assert_eq!(bytes.as_ptr().align_offset(PAGE_BYTES), 0, "the buffer has moved");
                self.retry_when_full(|| match self.bypassing_cache.load(Ordering::Relaxed) {
                    true => self.file.write_direct(bytes, offset),
                    false => self.file.write_at(bytes, offset),
                })?;
                self.retry_when_full(|| self.checksums.set(bytes, offset))?;
            }
            let mut pending = self.pending.lock();
            for (number, written) in &pages {
                // A page that redb has changed since it was copied for this write stays in the buffer.
                if pending.get(number).is_some_and(|page| Arc::ptr_eq(page, written)) {
                    pending.remove(number);
                }
            }
            self.count.store(pending.len(), Ordering::Release);
            drop(pending);
            if pages.len() < PAGES_PER_SYNC {
                return Ok(());
            }
            self.sync_file()?;
            crate::yielding::yield_thread();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk, LocalDisk};
    use proptest::prelude::*;

    /// A file in memory that counts the bytes written between two syncs.
    #[derive(Default)]
    struct Plain {
        bytes: Mutex<Vec<u8>>,
        unsynced: AtomicUsize,
        unsynced_max: AtomicUsize,
        bypassing_cache: AtomicUsize,
        fails_to_sync: AtomicBool,
    }

    impl DiskFile for Plain {
        fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
            self.bytes.lock()[offset as usize..][..bytes.len()].copy_from_slice(bytes);
            let unsynced = self.unsynced.fetch_add(bytes.len(), Ordering::Relaxed) + bytes.len();
            self.unsynced_max.fetch_max(unsynced, Ordering::Relaxed);
            Ok(())
        }

        fn write_direct(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
            assert_eq!((bytes.as_ptr().align_offset(PAGE_BYTES), offset as usize % PAGE_BYTES), (0, 0));
            self.bypassing_cache.fetch_add(bytes.len(), Ordering::Relaxed);
            self.write_at(bytes, offset)
        }

        fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
            let there = self.bytes.lock();
            let from = there.get(offset as usize..offset as usize + bytes.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
            bytes.copy_from_slice(from);
            Ok(())
        }

        fn sync(&self) -> io::Result<()> {
            if self.fails_to_sync.load(Ordering::Relaxed) {
                return Err(io::Error::other("the sync fails"));
            }
            self.unsynced.store(0, Ordering::Relaxed);
            Ok(())
        }

        fn bytes(&self) -> io::Result<u64> {
            Ok(self.bytes.lock().len() as u64)
        }

        fn resize(&self, bytes: u64) -> io::Result<()> {
            self.bytes.lock().resize(bytes as usize, 0);
            Ok(())
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Write(usize, usize),
        Read(usize, usize),
        Resize(usize),
        Sync,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let place = || {
            (0_usize..24, prop_oneof![4 => Just(0_usize), 1 => 0..PAGE_BYTES]).prop_map(|(n, at)| n * PAGE_BYTES + at)
        };
        let bytes = || prop_oneof![4 => (1_usize..4).prop_map(|pages| pages * PAGE_BYTES), 1 => 1..2 * PAGE_BYTES];
        let step = prop_oneof![
            8 => (place(), bytes()).prop_map(|(at, bytes)| Step::Write(at, bytes)),
            8 => (place(), bytes()).prop_map(|(at, bytes)| Step::Read(at, bytes)),
            1 => (1_usize..24).prop_map(|pages| Step::Resize(pages * PAGE_BYTES)),
            1 => Just(Step::Sync),
        ];
        prop::collection::vec(step, 1..100)
    }

    proptest! {
        #[test]
        fn write_behind_reads_like_a_plain_file(steps in steps()) {
            let (disk, folder, checksums) = (Arc::new(Plain::default()), tempfile::tempdir().unwrap(), PageChecksums::default());
            checksums.begin(&LocalDisk(folder.path().to_owned()));
            let file = WriteBehind::new(disk.clone(), Arc::new(checksums));
            let mut model = vec![0; 24 * PAGE_BYTES];
            file.resize(model.len() as u64).unwrap();
            for (number, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Write(at, bytes) => {
                        let at = at.min(model.len());
                        let bytes = bytes.min(model.len() - at);
                        model[at..][..bytes].fill(number as u8);
                        file.write_at(&vec![number as u8; bytes], at as u64).unwrap();
                    }
                    Step::Read(at, bytes) => {
                        let mut read = vec![255; bytes];
                        let expected = model.get(at..at + bytes);
                        prop_assert_eq!(file.read_at(&mut read, at as u64).ok().map(|()| &read[..]), expected);
                    }
                    Step::Resize(bytes) => {
                        model.resize(bytes, 0);
                        file.resize(bytes as u64).unwrap();
                    }
                    Step::Sync => {
                        file.sync().unwrap();
                        prop_assert_eq!(&*disk.bytes.lock(), &model);
                        prop_assert_eq!(disk.unsynced.load(Ordering::Relaxed), 0);
                    }
                }
            }
        }
    }

    #[test]
    fn unsynced_bytes_stay_within_the_limit() {
        let disk = Arc::new(Plain::default());
        let file = WriteBehind::new(disk.clone(), Arc::default());
        file.resize(4 * (PENDING_MAX * PAGE_BYTES) as u64).expect("there is space");
        for page in (0..4 * PENDING_MAX).rev() {
            file.write_at(&[1; PAGE_BYTES], (page * PAGE_BYTES) as u64).expect("there is space");
            file.make_room().expect("there is space");
            assert!(file.count.load(Ordering::Relaxed) < PENDING_MAX);
        }
        file.sync().expect("there is space");
        assert!(disk.bytes.lock().iter().all(|byte| *byte == 1));
        assert!(disk.unsynced_max.load(Ordering::Relaxed) <= UNSYNCED_BYTES_MAX as usize);
    }

    #[test]
    fn writes_fail_after_a_failed_sync() {
        let disk = Arc::new(Plain::default());
        let file = WriteBehind::new(disk.clone(), Arc::default());
        file.resize(PAGE_BYTES as u64).expect("there is space");
        disk.fails_to_sync.store(true, Ordering::Relaxed);
        file.sync().expect_err("the disk fails");
        disk.fails_to_sync.store(false, Ordering::Relaxed);
        file.write_at(&[1; PAGE_BYTES], 0).expect_err("pages from before the failure may be lost");
    }

    #[test]
    fn only_scoped_writes_bypass_the_page_cache() {
        let disk = Arc::new(Plain::default());
        let file = WriteBehind::new(disk.clone(), Arc::default());
        file.resize(64 * PAGE_BYTES as u64).expect("there is space");
        let write = |from: u64| {
            for page in [from, from + 1, from + 3] {
                file.write_at(&[from as u8; PAGE_BYTES], page * PAGE_BYTES as u64).expect("there is space");
            }
            file.sync().expect("there is space");
        };
        write(10);
        assert_eq!(disk.bypassing_cache.load(Ordering::Relaxed), 0);
        file.bypassing_cache(|| write(20));
        write(30);
        assert_eq!(disk.bypassing_cache.load(Ordering::Relaxed), 3 * PAGE_BYTES);
        let bytes = disk.bytes.lock();
        let written = (0..64_u64).filter(|page| bytes[*page as usize * PAGE_BYTES] != 0);
        assert_eq!(written.collect::<Vec<_>>(), [10, 11, 13, 20, 21, 23, 30, 31, 33]);
    }

    #[test]
    fn pages_stay_readable_during_write_out() {
        check_reads_during_write_out(&WriteBehind::new(Arc::new(Plain::default()), Arc::default()));
        let folder = tempfile::tempdir().expect("a temporary directory");
        let (disk, checksums) = (LocalDisk(folder.path().to_owned()), PageChecksums::default());
        checksums.begin(&disk);
        let file = disk.create("file", 0).expect("there is space");
        check_reads_during_write_out(&WriteBehind::new(file, Arc::new(checksums)));
    }

    /// Checks that a read never returns an older version of a page than an earlier read. Every second sync bypasses the page cache, which
    /// must not keep stale pages.
    fn check_reads_during_write_out(file: &WriteBehind) {
        file.resize(64 * PAGE_BYTES as u64).expect("there is space");
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for round in 1..=200 {
                    for page in 0..64 {
                        file.write_at(&[round; PAGE_BYTES], page * PAGE_BYTES as u64).expect("there is space");
                    }
                    match round % 2 {
                        0 => file.sync().expect("there is space"),
                        _ => file.bypassing_cache(|| file.sync()).expect("there is space"),
                    }
                }
            });
            let mut seen = [0; 64];
            let mut read = [0; PAGE_BYTES];
            while !writer.is_finished() {
                for (page, seen) in (0..).zip(&mut seen) {
                    file.read_at(&mut read, page * PAGE_BYTES as u64).expect("the page exists");
                    assert!(read[0] >= *seen, "page {page} was {seen}, and is {}", read[0]);
                    *seen = read[0];
                }
            }
        });
    }
}

//! The file system operations that the log needs, and in tests also redb. The traits are small, so that tests can replace them with
//! a disk that tears writes, loses unsynced data, fills up or fails to sync.

pub mod allowance;
#[cfg(target_os = "linux")]
mod btrfs;
pub mod data_dir;
pub mod identity;
pub mod margin;
pub mod redb_space;
pub mod space;

use std::io;
use std::sync::Arc;

/// A directory of files.
pub trait Disk: Send + Sync {
    /// Creates a file of `bytes` zeroes, which are written and synced. So later writes inside the file cannot run out of space, and
    /// syncing them does not have to sync file metadata.
    ///
    /// # Errors
    /// The operating system's. If the disk is full, no file remains.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>>;

    /// Like [`Disk::create`], for a file that is not needed yet. `has_time` is called with the number of bytes written so far. While
    /// `has_time` returns true, writing pauses regularly, so that other writes are not delayed.
    ///
    /// # Errors
    /// See [`Disk::create`].
    fn create_ahead(&self, name: &str, bytes: u64, has_time: &dyn Fn(u64) -> bool) -> io::Result<Arc<dyn DiskFile>> {
        let _ = has_time;
        self.create(name, bytes)
    }

    /// Creates an empty file that will replace the file `replaced`, with its owner and permissions.
    ///
    /// # Errors
    /// The operating system's; also if `replaced` is a symbolic link or a mount point, because its data would move to another disk.
    fn create_replacement(&self, name: &str, replaced: &str) -> io::Result<Arc<dyn DiskFile>> {
        let _ = replaced;
        self.create(name, 0)
    }

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// The operating system's.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file and syncs the directory. An existing file named `to` is replaced.
    ///
    /// # Errors
    /// The operating system's.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// The operating system's.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns the names of all files.
    ///
    /// # Errors
    /// The operating system's.
    fn list(&self) -> io::Result<Vec<String>>;
}

/// How a file system allocates and frees the space of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Allocation {
    /// It frees each block of a hole.
    Blocks,
    /// It overwrites in place, and frees only whole extents: the adjacent blocks that were first written together.
    Extents,
    /// It frees only whole extents, and each overwrite takes a new one. [`Disk::create`] avoids that.
    CopiedExtents,
}

/// A file of a [`Disk`].
pub trait DiskFile: Send + Sync {
    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// The operating system's.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Like [`DiskFile::write_at`], for data that is not read soon: bypasses the page cache if the file system supports that. This
    /// requires that `offset`, the length of `bytes` and its address in memory are multiples of the disk's block size; otherwise
    /// the cache is used.
    ///
    /// # Errors
    /// See [`DiskFile::write_at`].
    fn write_direct(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(bytes, offset)
    }

    /// Fills `bytes` from `offset`.
    ///
    /// # Errors
    /// The operating system's; also if the file ends before `bytes` is full.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;

    /// Like [`DiskFile::read_at`], but does not wait for the disk. Returns whether all data is known to be in the page cache; if not, `bytes` may be
    /// partially filled. Timing an ordinary read cannot replace this: under load, a wait for the disk cannot be distinguished from a wait
    /// for the processor.
    ///
    /// # Errors
    /// See [`DiskFile::read_at`].
    fn read_in_memory(&self, bytes: &mut [u8], offset: u64) -> io::Result<bool> {
        self.read_at(bytes, offset).map(|()| true)
    }

    /// Waits until all data written so far is on disk.
    ///
    /// # Errors
    /// The operating system's. After an error the content of the disk is unknown, and another sync would not reveal it: Linux
    /// reports a failed write once and then marks its pages as clean. On ext4 and XFS the pages stay in the cache, so readers see
    /// data that never reached the disk (Rebello et al., "Can applications recover from fsync failures?", USENIX ATC 2020). So
    /// after an error, data may be trusted only if it is read after [`DiskFile::drop_cached`]. This holds for later processes, too.
    fn sync(&self) -> io::Result<()>;

    /// Drops the file's clean pages from the page cache, so that the next read comes from disk.
    fn drop_cached(&self) {}

    /// Returns the length of the file in bytes.
    ///
    /// # Errors
    /// The operating system's.
    fn bytes(&self) -> io::Result<u64>;

    /// Returns the bytes that the file takes on its disk, if they are known. Parts that were never written take none.
    fn allocated_bytes(&self) -> Option<u64> {
        None
    }

    /// Returns how the file's space is allocated and freed.
    fn allocation(&self) -> Allocation {
        Allocation::Blocks
    }

    /// Returns the space of a range to the file system. The range reads as zeroes then.
    ///
    /// # Errors
    /// The operating system's; [`io::ErrorKind::Unsupported`] if the file system cannot do that.
    fn punch_hole(&self, offset: u64, bytes: u64) -> io::Result<()> {
        let _ = (offset, bytes);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns whether the file is known to have no name in any directory.
    fn is_unlinked(&self) -> bool {
        false
    }

    /// Sets the length of the file; added bytes are zero.
    ///
    /// # Errors
    /// The operating system's.
    fn resize(&self, bytes: u64) -> io::Result<()>;
}

/// Background writes are synced after this many bytes, so that the log's next sync does not have to wait for a large backlog. This is about
/// what a disk writes in five milliseconds. With 4 MiB the slowest puts take twice as long; smaller values gain nothing.
pub const UNSYNCED_BYTES_MAX: u64 = 512 << 10;

pub use real::{LocalDisk, sync_folder};

mod real {
    #![expect(
        clippy::disallowed_methods,
        reason = "performs I/O: implements the traits for the operating system's files"
    )]

    use super::{Disk, DiskFile, UNSYNCED_BYTES_MAX};
    use std::fs::{File, OpenOptions};
    use std::io;
    use std::os::unix::fs::{FileExt, MetadataExt};
    use std::path::{Path, PathBuf};
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    /// Length of a pause while a file is filled, as a multiple of the time that the preceding writes and their sync took.
    const PAUSE_FACTOR: u32 = 4;
    /// The longest pause, so that a temporary stall of the disk delays neither the next segment nor a stop of the node.
    const PAUSE_MAX: Duration = Duration::from_millis(100);

    /// Buffer with which new files are filled. The page cache stores each write as one folio, and each later small write and sync
    /// scans all blocks of its folio: with 1 MiB a sync takes 1.2 times as long, and 1.4 times the processor time.
    static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

    /// A directory of the local file system.
    #[derive(Debug)]
    pub struct LocalDisk(pub PathBuf);

    /// Syncs a directory. Without this a synced file can be lost, because its name is not durable.
    ///
    /// # Errors
    /// The operating system's.
    pub fn sync_folder(folder: &Path) -> io::Result<()> {
        File::open(folder)?.sync_all()
    }

    impl Disk for LocalDisk {
        fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
            self.create_ahead(name, bytes, &|_| false)
        }

        fn create_ahead(
            &self,
            name: &str,
            bytes: u64,
            has_time: &dyn Fn(u64) -> bool,
        ) -> io::Result<Arc<dyn DiskFile>> {
            let path = self.0.join(name);
            let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path)?;
            #[cfg(target_os = "linux")]
            if let Err(error) = super::btrfs::disable_copy_on_write(&file) {
                tracing::warn!("{}: copy-on-write stays enabled, so overwrites take space: {error}", path.display());
            }
            let fill = || {
                let (mut offset, mut began) = (0, Instant::now());
                while offset < bytes {
                    let piece = (bytes - offset).min(ZEROES.len() as u64) as usize;
                    file.write_all_at(&ZEROES[..piece], offset)?;
                    offset += piece as u64;
                    if offset.is_multiple_of(UNSYNCED_BYTES_MAX) {
                        DiskFile::sync(&file)?;
                        if has_time(offset) {
                            std::thread::sleep(PAUSE_MAX.min(began.elapsed() * PAUSE_FACTOR));
                        }
                        began = Instant::now();
                    }
                }
                file.sync_all()?;
                sync_folder(&self.0)
            };
            if let Err(error) = fill() {
                let _ = std::fs::remove_file(&path);
                return Err(error);
            }
            Ok(Arc::new(file))
        }

        fn create_replacement(&self, name: &str, replaced: &str) -> io::Result<Arc<dyn DiskFile>> {
            let metadata = std::fs::symlink_metadata(self.0.join(replaced))?;
            if metadata.is_symlink() {
                return Err(io::Error::other(format!("{replaced} is a symbolic link; link its directory instead")));
            }
            // Only a mount point cannot be linked within its directory for this reason.
            match std::fs::hard_link(self.0.join(replaced), self.0.join(name)) {
                Ok(()) => self.remove(name)?,
                Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                    return Err(io::Error::other(format!("{replaced} is a mount point; mount its directory instead")));
                }
                Err(_) => {} // some file systems have no links
            }
            let file = self.create(name, 0)?;
            let created = std::fs::metadata(self.0.join(name))?;
            if created.uid() != metadata.uid() || created.gid() != metadata.gid() {
                std::os::unix::fs::chown(self.0.join(name), Some(metadata.uid()), Some(metadata.gid()))
                    .map_err(|error| io::Error::other(format!("a copy cannot get the owner of {replaced}: {error}")))?;
            }
            // Some file systems have no permissions.
            let _ = std::fs::set_permissions(self.0.join(name), metadata.permissions());
            Ok(file)
        }

        fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
            Ok(Arc::new(OpenOptions::new().read(true).write(true).open(self.0.join(name))?))
        }

        fn rename(&self, from: &str, to: &str) -> io::Result<()> {
            std::fs::rename(self.0.join(from), self.0.join(to))?;
            sync_folder(&self.0)
        }

        fn remove(&self, name: &str) -> io::Result<()> {
            std::fs::remove_file(self.0.join(name))
        }

        fn list(&self) -> io::Result<Vec<String>> {
            let mut names = Vec::new();
            for entry in std::fs::read_dir(&self.0)? {
                names.push(entry?.file_name().to_string_lossy().into_owned());
            }
            names.sort();
            Ok(names)
        }
    }

    impl DiskFile for File {
        fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
            self.write_all_at(bytes, offset)
        }

        #[cfg(target_os = "linux")]
        fn write_direct(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
            use rustix::fs::OFlags;
            use std::os::fd::AsRawFd;
            use std::os::unix::fs::OpenOptionsExt;
            // `O_DIRECT` would affect all I/O on this descriptor, including cached reads, so the file is opened a second time.
            let mut past_cache = OpenOptions::new();
            past_cache.write(true).custom_flags(OFlags::DIRECT.bits() as i32);
            let written = past_cache
                .open(format!("/proc/self/fd/{}", self.as_raw_fd()))
                .and_then(|file| file.write_all_at(bytes, offset));
            written.or_else(|_| DiskFile::write_at(self, bytes, offset))
        }

        fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
            self.read_exact_at(bytes, offset)
        }

        #[cfg(target_os = "linux")]
        fn read_in_memory(&self, bytes: &mut [u8], offset: u64) -> io::Result<bool> {
            use rustix::io::{ReadWriteFlags, preadv2};
            let length = bytes.len();
            match preadv2(self, &mut [io::IoSliceMut::new(bytes)], offset, ReadWriteFlags::NOWAIT) {
                Ok(read) => Ok(read == length),
                // Not all file systems support `RWF_NOWAIT`. The blocking read reports any other error.
                Err(_) => Ok(false),
            }
        }

        #[cfg(not(target_os = "linux"))]
        fn read_in_memory(&self, _: &mut [u8], _: u64) -> io::Result<bool> {
            Ok(false)
        }

        fn sync(&self) -> io::Result<()> {
            self.sync_data() // `fdatasync` on Linux; `F_FULLFSYNC` on macOS, whose `fsync` leaves data in the drive's cache
        }

        #[cfg(target_os = "linux")]
        fn drop_cached(&self) {
            // Only a hint, but Linux follows it for all pages that are not in use. Some file systems have no cache.
            let _ = rustix::fs::fadvise(self, 0, None, rustix::fs::Advice::DontNeed);
        }

        fn bytes(&self) -> io::Result<u64> {
            Ok(self.metadata()?.len())
        }

        fn allocated_bytes(&self) -> Option<u64> {
            let metadata = self.metadata().ok()?;
            Some(metadata.len().min(metadata.blocks() * 512))
        }

        #[cfg(target_os = "linux")]
        fn allocation(&self) -> super::Allocation {
            super::btrfs::allocation(self)
        }

        #[cfg(target_os = "linux")]
        fn punch_hole(&self, offset: u64, bytes: u64) -> io::Result<()> {
            use rustix::fs::{FallocateFlags, fallocate};
            Ok(fallocate(self, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)?)
        }

        fn is_unlinked(&self) -> bool {
            self.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
        }

        fn resize(&self, bytes: u64) -> io::Result<()> {
            self.set_len(bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncached_writes_are_visible_to_cached_reads() {
        const PAGE: usize = 4 << 10;
        let folder = tempfile::tempdir().expect("a folder");
        let file = LocalDisk(folder.path().to_owned()).create("file", 8 * PAGE as u64).expect("the disk has space");
        let memory = vec![7; 3 * PAGE];
        let aligned = memory.as_ptr().align_offset(PAGE);
        file.write_direct(&memory[aligned..][..2 * PAGE], PAGE as u64).expect("the disk has space");
        file.write_direct(&memory[aligned + 1..][..PAGE + 1], 5 * PAGE as u64 + 1).expect("the cache is used instead");
        let mut expected = vec![0; 8 * PAGE];
        expected[PAGE..3 * PAGE].fill(7);
        expected[5 * PAGE + 1..6 * PAGE + 2].fill(7);
        let mut read = vec![1; 8 * PAGE];
        file.read_at(&mut read, 0).expect("the file is readable");
        assert!(read == expected);
    }
}

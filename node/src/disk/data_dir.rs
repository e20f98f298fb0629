//! The data directory of a node. [`LocalDataDir`] is a directory of the local file system; a simulation uses another implementation, which
//! tears writes, loses unsynced data, fills up or fails.

#![expect(clippy::disallowed_methods, reason = "performs I/O: reads and writes the data directory")]

use crate::StartError;
use crate::disk::{Allocation, Disk, LocalDisk, sync_folder};
use std::any::Any;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const IDENTITY: &str = "identity";
const LOCK: &str = "lock";
/// The file that keeps the disk's margin from other programs.
pub const MARGIN: &str = "margin";
/// Number of attempts to lock the directory. More than one, because commands that only inspect the directory hold the lock for a moment.
const LOCK_TRIES: u32 = 5;
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// A data directory.
pub trait DataDir: Send + Sync {
    /// Returns the path used in messages.
    fn path(&self) -> &Path;

    /// Creates the directory if missing, and locks it until the returned guard is dropped.
    ///
    /// # Errors
    /// [`StartError`].
    fn lock(&self) -> Result<Box<dyn Any + Send + Sync>, StartError>;

    /// Returns the stored identity of the node, if any.
    ///
    /// # Errors
    /// The operating system's.
    fn identity(&self) -> io::Result<Option<Vec<u8>>>;

    /// Replaces the stored identity atomically; the new one is durable when the function returns.
    ///
    /// # Errors
    /// The operating system's.
    fn set_identity(&self, bytes: &[u8]) -> io::Result<()>;

    /// Returns the directory of the log; creates it if missing.
    ///
    /// # Errors
    /// The operating system's.
    fn log(&self) -> io::Result<Arc<dyn Disk>>;

    /// Returns the directory of redb's file.
    fn rows(&self) -> Arc<dyn Disk>;

    /// Makes the names of newly created files and of the directory itself durable.
    ///
    /// # Errors
    /// The operating system's.
    fn sync_names(&self) -> io::Result<()>;

    /// Returns the free bytes; `u64::MAX` if the file system does not report them.
    fn free_bytes(&self) -> u64;

    /// Returns the size of the file [`MARGIN`]; 0 if it does not exist.
    fn margin_bytes(&self) -> u64;

    /// Allocates `bytes` at the end of the file [`MARGIN`], which it creates if necessary. Syncs nothing.
    ///
    /// # Errors
    /// The operating system's. The file keeps its size then.
    fn extend_margin(&self, bytes: u64) -> io::Result<()>;

    /// Truncates the file [`MARGIN`] to `bytes`, if it exists. Removes it for 0.
    fn shrink_margin(&self, bytes: u64);
}

/// A data directory in the local file system.
#[derive(Clone, Debug)]
pub struct LocalDataDir(pub PathBuf);

impl DataDir for LocalDataDir {
    fn path(&self) -> &Path {
        &self.0
    }

    fn lock(&self) -> Result<Box<dyn Any + Send + Sync>, StartError> {
        let at = |problem: &'static str| move |error| StartError::Data { data: self.0.clone(), problem, error };
        std::fs::create_dir_all(&self.0).map_err(at("cannot be created"))?;
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(self.0.join(LOCK))
            .map_err(at("cannot be written to"))?;
        let mut tries = 1;
        while let Err(error) = try_lock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            if tries == LOCK_TRIES {
                tracing::debug!("{}: {error}", self.0.display());
                return Err(StartError::Locked(self.0.clone()));
            }
            tries += 1;
            std::thread::sleep(LOCK_RETRY);
        }
        Ok(Box::new(lock))
    }

    fn identity(&self) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        match File::open(self.0.join(IDENTITY)) {
            Ok(mut file) => file.read_to_end(&mut bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        Ok(Some(bytes))
    }

    fn set_identity(&self, bytes: &[u8]) -> io::Result<()> {
        let temporary = self.0.join("identity.new");
        let mut file = OpenOptions::new().create(true).truncate(true).write(true).open(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        std::fs::rename(&temporary, self.0.join(IDENTITY))?;
        sync_folder(&self.0)
    }

    fn log(&self) -> io::Result<Arc<dyn Disk>> {
        let folder = self.0.join("log");
        std::fs::create_dir_all(&folder)?;
        Ok(Arc::new(LocalDisk(folder)))
    }

    fn rows(&self) -> Arc<dyn Disk> {
        Arc::new(LocalDisk(self.0.clone()))
    }

    fn sync_names(&self) -> io::Result<()> {
        sync_folder(&self.0)?;
        match self.0.parent().filter(|parent| !parent.as_os_str().is_empty()).map(sync_folder) {
            // If this user may not open the parent, this process did not create the directory in it.
            Some(Err(error)) if error.kind() != io::ErrorKind::PermissionDenied => Err(error),
            Some(_) | None => Ok(()),
        }
    }

    fn free_bytes(&self) -> u64 {
        rustix::fs::statvfs(&self.0).map_or(u64::MAX, |stat| stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn margin_bytes(&self) -> u64 {
        self.0.join(MARGIN).metadata().map_or(0, |file| file.len())
    }

    fn extend_margin(&self, bytes: u64) -> io::Result<()> {
        let file = OpenOptions::new().append(true).create(true).open(self.0.join(MARGIN))?;
        if super::DiskFile::allocation(&file) != Allocation::Blocks {
            return Err(io::Error::other("Btrfs would return its space too late"));
        }
        let before = file.metadata()?.len();
        let allocated = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), before, bytes);
        Ok(allocated.inspect_err(|_| drop(file.set_len(before)))?)
    }

    fn shrink_margin(&self, bytes: u64) {
        let path = self.0.join(MARGIN);
        // XFS frees the space of a truncated file at once, but frees a removed one in the background.
        let truncated = OpenOptions::new().write(true).open(&path).and_then(|file| file.set_len(bytes));
        if let Err(error) = if bytes == 0 { std::fs::remove_file(&path) } else { truncated }
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!("cannot shrink {}: {error}", path.display());
        }
    }
}

impl LocalDataDir {
    /// Returns whether a process holds the lock.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        match File::open(self.0.join(LOCK)) {
            Ok(lock) => try_lock(&lock, rustix::fs::FlockOperation::NonBlockingLockShared).is_err(),
            Err(_) => false,
        }
    }
}

fn try_lock(lock: &File, operation: rustix::fs::FlockOperation) -> io::Result<()> {
    Ok(rustix::fs::flock(lock, operation)?)
}

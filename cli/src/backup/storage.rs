//! Storage of a backup: a directory, or a path in an S3-compatible bucket.

#![expect(clippy::disallowed_methods, reason = "reads and writes files")]

#[cfg(feature = "s3")]
use super::bandwidth::PART_BYTES;
#[cfg(feature = "s3")]
use super::bucket::{Bucket, BucketLease, Upload};
use crate::terminal::outcome::CliError;
use bytes::Bytes;
use shkv_node::disk::space::RESERVE_BYTES_DEFAULT;
use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Size of reads and writes in a file system.
const CHUNK_BYTES: usize = 1 << 20;
/// Suffix of the names of unfinished files.
pub const UNFINISHED: &str = "unfinished";

/// Error from reading or writing a backup.
#[derive(Debug, PartialEq, Eq)]
pub struct StorageError {
    pub text: String,
    /// Whether the storage does not respond. A retry may succeed.
    pub is_unavailable: bool,
    /// Whether pages are missing or invalid.
    pub is_damage: bool,
}

impl StorageError {
    /// Prefixes an I/O error with the path or address. `TimedOut` means that a network file system or bucket does not respond.
    pub fn at(location: &dyn fmt::Display, error: &io::Error) -> Self {
        Self {
            text: format!("{location}: {error}"),
            is_unavailable: error.kind() == ErrorKind::TimedOut,
            is_damage: false,
        }
    }

    /// Creates an error for pages that are missing or invalid.
    pub fn damage(text: String) -> Self {
        Self { text, is_unavailable: false, is_damage: true }
    }

    /// Separates an outage, the outer error, from a problem with single files.
    pub fn split<T>(result: Result<T, Self>) -> Result<Result<T, String>, Self> {
        match result {
            Err(error) if error.is_unavailable => Err(error),
            result => Ok(result.map_err(|error| error.text)),
        }
    }
}

impl From<String> for StorageError {
    fn from(text: String) -> Self {
        Self { text, is_unavailable: false, is_damage: false }
    }
}

impl From<StorageError> for CliError {
    fn from(StorageError { text, is_unavailable, .. }: StorageError) -> Self {
        if is_unavailable { Self::Unavailable(text) } else { Self::Failed(text) }
    }
}

/// Location of a directory or a file of a backup.
#[derive(Clone, Debug)]
pub enum Storage {
    /// In a file system.
    Disk(PathBuf),
    /// In a bucket.
    #[cfg(feature = "s3")]
    Bucket(Bucket),
}

/// Splits an address at its first colon: `SCHEME:/…`, `HOST:/…`, `USER@HOST:…` or `s3:…`. Returns `None` for any other text, which is a
/// path.
fn address(text: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = text.split_once(':').filter(|(scheme, _)| !scheme.is_empty() && !scheme.contains('/'))?;
    let is_address = rest.starts_with('/') || scheme.contains('@') || scheme.eq_ignore_ascii_case("s3");
    is_address.then_some((scheme, rest))
}

/// Prefixes an error with the path.
fn with_path(path: &Path) -> impl Fn(io::Error) -> StorageError {
    let path = path.display().to_string();
    move |error| StorageError::at(&path, &error)
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk(path) => write!(f, "{}", path.display()),
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => write!(f, "{bucket}"),
        }
    }
}

impl Storage {
    /// Parses the location of a backup from the command line: a directory, or `s3://BUCKET/PATH`.
    ///
    /// # Errors
    /// The address has another scheme, or the bucket cannot be opened.
    pub fn parse(path: &Path) -> Result<Self, String> {
        match path.to_str().and_then(address) {
            #[cfg(feature = "s3")]
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") && rest.starts_with("//") => {
                Bucket::open(&rest[2..]).map(Self::Bucket)
            }
            #[cfg(not(feature = "s3"))]
            Some((scheme, _)) if scheme.eq_ignore_ascii_case("s3") => {
                Err("this program was built without the feature s3, and reads and writes directories only".into())
            }
            Some(_) => Err(format!(
                "{0} is not supported: expected a directory or s3://BUCKET/PATH; if it is a directory, write ./{0}",
                path.display()
            )),
            None => Ok(Self::Disk(path.to_owned())),
        }
    }

    /// Returns the location of an entry of this directory.
    pub fn join(&self, name: &str) -> Self {
        match self {
            Self::Disk(path) => Self::Disk(path.join(name)),
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => Self::Bucket(bucket.join(name)),
        }
    }

    /// Returns whether the file exists.
    ///
    /// # Errors
    /// The file system or the bucket does not respond, or denies access.
    pub fn exists(&self) -> Result<bool, StorageError> {
        match self {
            Self::Disk(path) => path.try_exists().map_err(with_path(path)),
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.exists(),
        }
    }

    /// Returns the sorted names of entries with this suffix. Empty if the directory does not exist.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn names(&self, suffix: &str) -> Result<Vec<String>, StorageError> {
        let mut names = match self {
            Self::Disk(path) => match fs::read_dir(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => vec![],
                entries => {
                    let entries = entries.map_err(with_path(path))?;
                    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
                    names.collect::<io::Result<Vec<String>>>().map_err(with_path(path))?
                }
            },
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.names()?,
        };
        names.retain(|name| name.ends_with(suffix));
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the relative path and the size of each file below this directory, if the path sorts after `after`. In a
    /// file system, a directory has an entry that ends with a slash.
    pub fn files_after(&self, after: &str) -> Result<BTreeMap<String, u64>, StorageError> {
        match self {
            Self::Disk(path) => {
                let mut files = BTreeMap::new();
                for name in self.names("")?.into_iter().filter(|name| name.as_str() >= after) {
                    match fs::metadata(path.join(&name)) {
                        Ok(entry) if entry.is_dir() => {
                            let inner = self.join(&name).files_after("")?;
                            files.extend(inner.into_iter().map(|(file, bytes)| (format!("{name}/{file}"), bytes)));
                            files.insert(format!("{name}/"), 0);
                        }
                        Ok(entry) => drop(files.insert(name, entry.len())),
                        Err(error) => ignore_missing(Err(error)).map_err(with_path(path))?,
                    }
                }
                Ok(files)
            }
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.files_after(after),
        }
    }

    /// Returns the free space above the reserve, which a node on the same volume needs; `None` if the storage does not
    /// report it. A small volume keeps half of its size.
    pub fn free_bytes(&self) -> Option<u64> {
        match self {
            Self::Disk(path) => {
                let volume = rustix::fs::statvfs(path).ok().filter(|volume| volume.f_blocks > 0)?;
                let reserve_bytes = RESERVE_BYTES_DEFAULT.min(volume.f_blocks.saturating_mul(volume.f_frsize) / 2);
                Some(volume.f_bavail.saturating_mul(volume.f_frsize).saturating_sub(reserve_bytes))
            }
            #[cfg(feature = "s3")]
            Self::Bucket(_) => None,
        }
    }

    /// Checks that this directory has [room](Self::free_bytes) for more bytes.
    pub fn check_room(&self, bytes: u64) -> Result<(), StorageError> {
        if self.free_bytes().is_some_and(|free| free < bytes) {
            let advice = "free some, lower --keep, or use another disk";
            return Err(format!("{self} has too little free space above the disk's reserve; {advice}").into());
        }
        Ok(())
    }

    /// Returns whether it is in a bucket.
    pub fn is_remote(&self) -> bool {
        !matches!(self, Self::Disk(_))
    }

    /// Returns the size of the parts in which files are read.
    pub fn part_bytes(&self) -> usize {
        match self {
            Self::Disk(_) => CHUNK_BYTES,
            #[cfg(feature = "s3")]
            Self::Bucket(_) => PART_BYTES,
        }
    }

    /// Takes a shared lock of this file, if the storage has locks.
    pub fn lock_for_reading(&self) -> ReadersLock {
        match self {
            Self::Disk(path) => ReadersLock { _file: File::open(path).ok().filter(|file| file.lock_shared().is_ok()) },
            #[cfg(feature = "s3")]
            Self::Bucket(_) => ReadersLock { _file: None },
        }
    }

    /// Creates this file, and locks it exclusively. Returns `None` if a reader has locked it.
    pub fn exclude_readers(&self) -> Result<Option<ReadersLock>, StorageError> {
        match self {
            Self::Disk(path) => Ok(try_lock_file(path, true)?.map(|file| ReadersLock { _file: Some(file) })),
            #[cfg(feature = "s3")]
            Self::Bucket(_) => Ok(Some(ReadersLock { _file: None })),
        }
    }

    /// Reads a small file. Returns only the start of one that exceeds `bytes_max`, or nothing of it.
    pub fn read(&self, bytes_max: u64) -> Result<Bytes, StorageError> {
        match self {
            Self::Disk(path) => {
                let mut bytes = Vec::new();
                File::open(path)
                    .and_then(|file| file.take(bytes_max).read_to_end(&mut bytes))
                    .map_err(with_path(path))?;
                Ok(bytes.into())
            }
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.read(bytes_max),
        }
    }

    /// Reads a part of a file.
    pub fn read_range(&self, range: Range<u64>) -> Result<Bytes, StorageError> {
        match self {
            Self::Disk(path) => {
                let mut bytes = vec![0; (range.end - range.start) as usize];
                File::open(path)
                    .and_then(|file| file.read_exact_at(&mut bytes, range.start))
                    .map_err(with_path(path))?;
                Ok(bytes.into())
            }
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.read_range(range),
        }
    }

    /// Creates a directory and its parents.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn create_all(&self) -> Result<(), StorageError> {
        match self {
            Self::Disk(path) => fs::create_dir_all(path).map_err(with_path(path)),
            #[cfg(feature = "s3")]
            Self::Bucket(_) => Ok(()), // buckets have no directories, only names with slashes
        }
    }

    /// Creates a directory, but not its parents. If a share is not mounted, its mount point is an empty local directory, and creating the
    /// parents would write the backup there.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn create_dir(&self) -> Result<(), StorageError> {
        match self {
            Self::Disk(path) => match fs::create_dir(path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
                result => result.map_err(with_path(path)),
            },
            #[cfg(feature = "s3")]
            Self::Bucket(_) => Ok(()),
        }
    }

    /// Writes a small file atomically.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, contents: impl Into<Bytes>) -> Result<(), StorageError> {
        let contents = contents.into();
        match self {
            Self::Disk(path) => {
                let pending_path = path.with_extension(UNFINISHED);
                let mut file = File::create(&pending_path).map_err(with_path(&pending_path))?;
                if let Err(error) = file.write_all(&contents).and_then(|()| file.sync_all()) {
                    let _ = fs::remove_file(&pending_path); // frees the space, if the volume still works
                    return Err(with_path(&pending_path)(error));
                }
                rename(&pending_path, path)
            }
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.write(contents),
        }
    }

    /// Creates a small file atomically, and fails if another backup creates it concurrently. In a bucket the caller must hold the lease.
    ///
    /// # Errors
    /// The file exists, another backup is creating it, or it cannot be written.
    pub fn create_file(&self, text: &str) -> Result<(), StorageError> {
        match self {
            Self::Disk(path) => {
                let pending_path = path.with_extension(UNFINISHED);
                // Without this lock, two backups could each rename a file to `path`, and then each lock its own.
                let mut file = lock_file(&pending_path, true)?;
                if self.exists()? {
                    return Err(format!("another backup has just created {self}").into());
                }
                let written = file.set_len(0).and_then(|()| file.write_all(text.as_bytes()));
                written.and_then(|()| file.sync_all()).map_err(with_path(&pending_path))?;
                rename(&pending_path, path)
            }
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.write(text.to_owned().into()),
        }
    }

    /// Starts a file in this directory. It gets its name when it is finished.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn begin(&self, name: &str) -> Result<PendingFile, StorageError> {
        match self {
            Self::Disk(folder) => {
                let path = folder.join(UNFINISHED);
                let file = File::create(&path).map_err(with_path(&path))?;
                let file = io::BufWriter::with_capacity(CHUNK_BYTES, file);
                Ok(PendingFile::File { file, path, final_path: folder.join(name) })
            }
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.join(name).begin().map(PendingFile::Upload),
        }
    }

    /// Deletes a file, if it exists.
    ///
    /// # Errors
    /// The file cannot be deleted.
    pub fn remove(&self) -> Result<(), StorageError> {
        match self {
            Self::Disk(path) => ignore_missing(fs::remove_file(path)).map_err(with_path(path)),
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => bucket.remove(),
        }
    }

    /// Deletes a directory and its contents.
    ///
    /// # Errors
    /// The directory cannot be deleted completely.
    pub fn remove_all(&self) -> Result<(), StorageError> {
        match self {
            Self::Disk(path) => ignore_missing(fs::remove_dir_all(path)).map_err(with_path(path)),
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => {
                let names = bucket.names()?;
                names.iter().try_for_each(|name| bucket.join(name).remove())
            }
        }
    }

    /// Locks this directory against other backups. `prepare` checks or creates the file `name`. In a file system `prepare` runs first,
    /// because the lock is taken on that file. In a bucket it runs after the lease is taken.
    ///
    /// # Errors
    /// Another backup has the lock, another user owns the backup, `prepare` fails, or the file cannot be opened.
    pub fn lock(&self, name: &str, prepare: impl FnOnce() -> Result<(), StorageError>) -> Result<Lock, StorageError> {
        match self {
            Self::Disk(folder) => {
                check_owner(folder, name)?;
                prepare()?;
                lock_file(&folder.join(name), false).map(Lock::File)
            }
            #[cfg(feature = "s3")]
            Self::Bucket(bucket) => {
                let lease = bucket.lease()?;
                prepare()?;
                Ok(Lock::Lease(lease))
            }
        }
    }
}

/// Fails if new files would not belong to the owner of the file `name`, or else of the directory. They are private, so
/// that user's next backup could not continue them.
fn check_owner(folder: &Path, name: &str) -> Result<(), StorageError> {
    let owner_of = |path: &Path| fs::metadata(path).ok().map(|entry| entry.uid());
    // A directory of root is a mount point or shared, and root can read all files.
    let Some(owner) = owner_of(&folder.join(name)).or_else(|| owner_of(folder).filter(|owner| *owner != 0)) else {
        return Ok(());
    };
    // A network share can give new files another owner than the user of the process.
    let new_owner = || tempfile::tempfile_in(folder).and_then(|file| file.metadata()).map(|entry| entry.uid());
    if owner == rustix::process::geteuid().as_raw() || new_owner().map_err(with_path(folder))? == owner {
        return Ok(());
    }
    Err(format!(
        "{} belongs to the user with the id {owner}, who could not read the new files; run the backup as that user, \
         or name another directory",
        folder.display()
    )
    .into())
}

/// Opens a file and locks it exclusively. Creates it if it is missing and `may_create` is set.
fn lock_file(path: &Path, may_create: bool) -> Result<File, StorageError> {
    let is_locked = || format!("another backup writes to {}", path.parent().unwrap_or(path).display()).into();
    try_lock_file(path, may_create)?.ok_or_else(is_locked)
}

/// Like [`lock_file`], but returns `None` if the file is locked.
fn try_lock_file(path: &Path, may_create: bool) -> Result<Option<File>, StorageError> {
    // NFS refuses an exclusive lock of a file that is not open for writing.
    let file = File::options().read(true).write(true).create(may_create).truncate(false).open(path);
    let file = file.map_err(with_path(path))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(with_path(path)(error)),
    }
}

/// Renames a file, and syncs its directory.
///
/// # Errors
/// The file cannot be renamed, or the directory not synced.
pub fn rename(from: &Path, to: &Path) -> Result<(), StorageError> {
    fs::rename(from, to).map_err(with_path(to))?;
    let folder = to.parent().unwrap_or(Path::new("."));
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(with_path(folder))
}

/// Keeps other backups from writing to the same directory until it is dropped.
#[derive(Debug)]
#[expect(dead_code, reason = "held until it is dropped, and never read")]
pub enum Lock {
    /// A lock of the file system.
    File(File),
    /// A lease in the bucket, which is renewed periodically.
    #[cfg(feature = "s3")]
    Lease(BucketLease),
}

/// Keeps the reading and the deletion of rows apart until it is dropped.
#[derive(Debug)]
pub struct ReadersLock {
    _file: Option<File>,
}

/// A file that is being written. It gets its name when it is finished.
#[derive(Debug)]
pub enum PendingFile {
    /// In a file system.
    File {
        file: io::BufWriter<File>,
        /// Temporary path.
        path: PathBuf,
        /// Path of the finished file.
        final_path: PathBuf,
    },
    /// In a bucket.
    #[cfg(feature = "s3")]
    Upload(Upload),
}

impl PendingFile {
    /// Appends bytes.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        match self {
            Self::File { file, path, .. } => file.write_all(bytes).map_err(with_path(path)),
            #[cfg(feature = "s3")]
            Self::Upload(upload) => upload.write(bytes),
        }
    }

    /// Makes the file durable, and gives it its final name. It never changes again.
    ///
    /// # Errors
    /// The file cannot be synced or renamed.
    pub fn finish(self) -> Result<(), StorageError> {
        match self {
            Self::File { file, path, final_path } => {
                let file = file.into_inner().map_err(|error| with_path(&path)(error.into_error()))?;
                file.sync_all().map_err(with_path(&path))?;
                rename(&path, &final_path)
            }
            #[cfg(feature = "s3")]
            Self::Upload(upload) => upload.finish(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_backup_creates_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("backup.json");
        let file = Storage::Disk(path.clone());
        let other = lock_file(&path.with_extension(UNFINISHED), true).unwrap();
        assert!(file.create_file("late").unwrap_err().text.contains("another backup writes"));
        drop(other);
        file.create_file("first").unwrap();
        assert!(file.create_file("late").unwrap_err().text.contains("another backup has just created"));
        assert_eq!(fs::read_to_string(&path).unwrap(), "first");
    }

    #[test]
    fn locked_file_is_open_for_writing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        lock_file(file.path(), false).unwrap().write_all(b"x").unwrap();
    }

    #[test]
    fn unsupported_scheme_is_not_a_directory() {
        let unknown =
            ["gs://a/b", "az://a", "https://h/b", "s3:/a/b", "S3:a", "file:///a", "host:/srv", "me@host:srv", "c:/b"];
        for text in unknown {
            let error = Storage::parse(Path::new(text)).unwrap_err();
            assert!(error.contains("not supported") && error.contains(&format!("./{text}")), "{error}");
        }
        for text in ["a", "/a:/b", "./gs://a/b", "at-2026-04-01T12:00:00", "../x", ":/a"] {
            assert!(
                matches!(Storage::parse(Path::new(text)), Ok(Storage::Disk(path)) if path == Path::new(text)),
                "{text}"
            );
        }
    }
}

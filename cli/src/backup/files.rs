//! The two kinds of files of a backup: JSON with a checksum, and numbered pages.

#![expect(clippy::disallowed_methods, reason = "reads and writes files")]

use super::cache::Cache;
use super::pages::{Frames, PageFile};
use super::storage::{PendingFile, Storage, StorageError, UNFINISHED, rename};
use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use shkv_client::copying::Page;
use shkv_proto::codec;
use shkv_proto::frame::{Frame, Header, Kind};
use shkv_proto::hashing::key_hash;
use std::fs::{self, File};
use std::path::Path;

/// End of the names of files with pages.
pub const PAGES_SUFFIX: &str = ".rows";
/// Format number that this build reads and writes.
pub const FORMAT: u32 = 1;
/// Size after which a copy continues in another file.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// Maximum size of a JSON file.
const TEXT_BYTES_MAX: u64 = 256 << 20;

/// Returns the contents of a small file: JSON, and a line with its checksum.
pub fn with_checksum(value: &impl Serialize) -> Result<String, String> {
    let json = serde_json::to_string_pretty(value).map_err(|error| error.to_string())?;
    Ok(format!("{json}\n{:016x}\n", key_hash(json.as_bytes())))
}

/// Reads a small file, and checks its checksum and format.
pub fn read_text<T: for<'a> Deserialize<'a>>(storage: &Storage) -> Result<T, StorageError> {
    let bytes = storage.read(TEXT_BYTES_MAX)?;
    let text = String::from_utf8_lossy(&bytes);
    let damage_error = || format!("{storage} is cut off or damaged");
    let (json, checksum) = text.strip_suffix('\n').and_then(|text| text.rsplit_once('\n')).ok_or_else(damage_error)?;
    if checksum != format!("{:016x}", key_hash(json.as_bytes())) {
        return Err(damage_error().into());
    }
    let format = serde_json::from_str::<serde_json::Value>(json).ok().and_then(|value| value["format"].as_u64());
    if format != Some(u64::from(FORMAT)) {
        return Err(format!("{storage} has a format that this release does not support; use a newer release").into());
    }
    serde_json::from_str(json).map_err(|error| format!("{storage}: {error}").into())
}

/// Writer of a shard's copy.
#[derive(Debug)]
pub struct Writer {
    folder: Storage,
    /// Name of its directory.
    pub name: String,
    /// Number of the next page.
    pub next: u64,
    /// Size of the pages that it has written.
    pub bytes: u64,
    /// The unfinished file, and its size.
    file: Option<(PendingFile, u64)>,
}

impl Writer {
    /// Creates a writer for an existing directory, whose first page gets the number `next`.
    pub fn new(folder: Storage, name: String, next: u64) -> Self {
        Self { folder, name, next, bytes: 0, file: None }
    }

    /// Appends a page.
    ///
    /// # Errors
    /// The file cannot be written, or the disk has reached its reserve.
    pub fn add(&mut self, page: &Page) -> Result<(), StorageError> {
        let head = codec::encode(&page.head).map_err(|error| error.to_string())?;
        let header = Header { request: self.next, ..Header::new(Kind::Done) };
        let mut bytes = BytesMut::new();
        Frame::new(header, head, page.values.clone()).encode(&mut bytes);
        self.folder.check_room(bytes.len() as u64)?;
        let (file, length) = match &mut self.file {
            Some(file) => file,
            none => none.insert((self.folder.begin(&file_name(self.next))?, 0)),
        };
        file.write(&bytes)?;
        *length += bytes.len() as u64;
        self.bytes += bytes.len() as u64;
        let is_full = *length >= FILE_BYTES_MAX;
        self.next += 1;
        if is_full { self.finish() } else { Ok(()) }
    }

    /// Finishes the current file. All pages are then durable, and the file never changes again.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn finish(&mut self) -> Result<(), StorageError> {
        self.file.take().map_or(Ok(()), |(file, _)| file.finish())
    }
}

/// Finishes a file that a crash left unfinished: truncates it after its last valid page, and gives it its final name. Deletes the file if
/// it has no valid page.
pub fn truncate_to_valid_pages(folder: &Path) -> Result<(), StorageError> {
    let partial = folder.join(UNFINISHED);
    if !partial.exists() {
        return Ok(());
    }
    let with_path = |error: std::io::Error| StorageError::at(&partial.display(), &error);
    let file =
        PageFile { name: UNFINISHED.into(), first: 0, end: None, bytes: partial.metadata().map_err(with_path)?.len() };
    let mut frames = Frames::new(&Storage::Disk(folder.to_owned()), &[file], &Cache::default());
    let (mut bytes, mut first) = (0, None);
    while let Ok(Some(page)) = frames.next() {
        first.get_or_insert(page.header.request);
        bytes += page.wire_bytes() as u64;
    }
    let Some(first) = first else { return fs::remove_file(&partial).map_err(with_path) };
    let file = File::options().write(true).open(&partial).map_err(with_path)?;
    file.set_len(bytes).and_then(|()| file.sync_all()).map_err(with_path)?;
    rename(&partial, &folder.join(file_name(first)))
}

/// Returns the name of the file that starts with a page. Names sort like these numbers.
pub fn file_name(first: u64) -> String {
    format!("{first:012}{PAGES_SUFFIX}")
}

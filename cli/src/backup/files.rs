//! The two kinds of files of a backup: JSON with a checksum, and numbered pages.

#![expect(clippy::disallowed_methods, reason = "reads and writes files")]

use super::storage::{PendingFile, Storage, StorageError, StorageReader, UNFINISHED, rename};
use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use shkv_client::copying::Page;
use shkv_proto::codec;
use shkv_proto::frame::{Frame, Header, Kind};
use shkv_proto::hashing::key_hash;
use shkv_proto::limits::FRAME_BYTES_MAX;
use shkv_proto::message::FetchRowsDone;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

/// End of the names of files with pages.
pub const PAGES_SUFFIX: &str = ".rows";
/// Format number that this build reads and writes.
pub const FORMAT: u32 = 1;
/// Size after which a copy continues in another file.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// Size of reads and writes.
const CHUNK_BYTES: usize = 1 << 20;
/// Maximum size of a JSON file.
const TEXT_BYTES_MAX: u64 = 256 << 20;

/// Returns the contents of a small file: JSON, and a line with its checksum.
pub fn with_checksum(value: &impl Serialize) -> Result<String, String> {
    let json = serde_json::to_string_pretty(value).map_err(|error| error.to_string())?;
    Ok(format!("{json}\n{:016x}\n", key_hash(json.as_bytes())))
}

/// Reads a small file, and checks its checksum and format.
pub fn read_text<T: for<'a> Deserialize<'a>>(storage: &Storage) -> Result<T, StorageError> {
    let mut text = String::new();
    storage
        .open()?
        .take(TEXT_BYTES_MAX)
        .read_to_string(&mut text)
        .map_err(|error| StorageError::at(storage, &error))?;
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
    /// The unfinished file, and its size.
    file: Option<(PendingFile, u64)>,
}

impl Writer {
    /// Creates a writer for an existing directory, whose first page gets the number `next`.
    pub fn new(folder: Storage, name: String, next: u64) -> Self {
        Self { folder, name, next, file: None }
    }

    /// Opens a copy to append to it after its last valid page, and returns that page. Returns `None` if the copy has no valid page. Keeps
    /// the valid pages of a file that a crash left unfinished.
    pub fn resume(folder: Storage, name: String) -> Result<Option<(Self, Page)>, StorageError> {
        if let Storage::Disk(path) = &folder {
            truncate_to_valid_pages(path)?;
        }
        let files = folder.names(PAGES_SUFFIX)?;
        let Some(last) = files.last() else { return Ok(None) };
        let mut pages = Pages::of_file(&folder, last)?;
        pages.next =
            last.trim_end_matches(PAGES_SUFFIX).parse().map_err(|_| format!("{last} is not a file of a backup"))?;
        let mut last_valid = None;
        while let Some(page) = pages.next()? {
            last_valid = Some(page);
        }
        Ok(last_valid.map(|page| (Self { folder, name, next: pages.next, file: None }, page)))
    }

    /// Appends a page.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn add(&mut self, page: &Page) -> Result<(), StorageError> {
        let head = codec::encode(&page.head).map_err(|error| error.to_string())?;
        let header = Header { request: self.next, ..Header::new(Kind::Done) };
        let mut bytes = BytesMut::new();
        Frame::new(header, head, page.values.clone()).encode(&mut bytes);
        let (file, length) = match &mut self.file {
            Some(file) => file,
            none => none.insert((self.folder.begin(&file_name(self.next))?, 0)),
        };
        file.write(&bytes)?;
        *length += bytes.len() as u64;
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
fn truncate_to_valid_pages(folder: &Path) -> Result<(), StorageError> {
    let partial = folder.join(UNFINISHED);
    if !partial.exists() {
        return Ok(());
    }
    let with_path = |error: std::io::Error| StorageError::at(&partial.display(), &error);
    let mut pages = Pages::of_file(&Storage::Disk(folder.to_owned()), UNFINISHED)?;
    let (mut bytes, mut first) = (0, None);
    while let Ok(Some(page)) = pages.next_frame() {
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

/// Reader of the pages of a copy.
#[derive(Debug)]
pub struct Pages {
    folder: Storage,
    files: std::vec::IntoIter<String>,
    file: Option<(StorageReader, String)>,
    buffer: BytesMut,
    next: u64,
}

impl Pages {
    /// Reads a directory from the page `first` on, with which a file must start.
    pub fn open(folder: Storage, first: u64) -> Result<Self, StorageError> {
        let mut files = folder.names(PAGES_SUFFIX)?;
        files.retain(|name| *name >= file_name(first));
        Ok(Self { folder, files: files.into_iter(), file: None, buffer: BytesMut::new(), next: first })
    }

    fn of_file(folder: &Storage, name: &str) -> Result<Self, StorageError> {
        let storage = folder.join(name);
        let file = Some((storage.open()?, storage.to_string()));
        Ok(Self { folder: folder.clone(), files: vec![].into_iter(), file, buffer: BytesMut::new(), next: 0 })
    }

    fn next_frame(&mut self) -> Result<Option<Frame>, StorageError> {
        loop {
            let Some((file, name)) = &mut self.file else {
                let Some(name) = self.files.next() else { return Ok(None) };
                let storage = self.folder.join(&name);
                self.file = Some((storage.open()?, storage.to_string()));
                continue;
            };
            let decoded = Frame::decode(&mut self.buffer, FRAME_BYTES_MAX);
            if let Some(frame) = decoded.map_err(|error| format!("{name} is damaged: {error}"))? {
                return Ok(Some(frame));
            }
            let buffered = self.buffer.len();
            self.buffer.resize(buffered + CHUNK_BYTES, 0);
            let read = file.read(&mut self.buffer[buffered..]).map_err(|error| StorageError::at(name, &error))?;
            self.buffer.truncate(buffered + read);
            if read == 0 {
                if buffered > 0 {
                    return Err(format!("{name} is cut off").into());
                }
                self.file = None;
            }
        }
    }

    /// Returns the next page, or `None` at the end.
    ///
    /// # Errors
    /// A file cannot be read, or a page is damaged or missing.
    pub fn next(&mut self) -> Result<Option<Page>, StorageError> {
        let Some(frame) = self.next_frame()? else { return Ok(None) };
        if frame.header.request != self.next {
            let text = format!("{}: found page {}; expected page {}", self.folder, frame.header.request, self.next);
            return Err(text.into());
        }
        self.next += 1;
        // Later releases may append fields.
        let (head, _) = codec::decode_prefix::<FetchRowsDone>(&frame.head)
            .map_err(|error| format!("{}: page {}: {error}", self.folder, self.next - 1))?;
        Ok(Some(Page { head, values: frame.tail }))
    }
}

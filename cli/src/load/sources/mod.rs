//! Sources of `load` other than lines of rows: CSV files, JSON arrays and records, dumps of etcd, and Redis. A thread converts them to lines of JSON, which are
//! then checked, sent and resumed like any other input.

#![expect(clippy::disallowed_methods, reason = "starts a thread")]

pub mod csv;
pub mod csv_export;
mod csv_quotes;
pub mod etcd;
pub mod json_array;
pub mod json_records;
pub mod redis;
pub mod redis_stream;
pub mod resp;
pub mod resp_value;

use crate::rows::row_format::row_json;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use std::io::{self, BufWriter, PipeReader, PipeWriter, Read, Write};
use std::sync::Arc;
use std::thread::JoinHandle;

/// Size of the buffer between the thread and the pipe.
const BUFFER_BYTES: usize = 64 << 10;

/// Output of a conversion: lines of rows.
pub struct Out {
    pipe: BufWriter<PipeWriter>,
    /// Whether each line is passed on at once, because the input may pause after it.
    pub flushes_lines: bool,
}

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pipe.write_all(bytes)?;
        if self.flushes_lines && bytes.ends_with(b"\n") {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.pipe.flush()
    }
}

/// Maximum number of omitted rows that are reported individually.
const OMITTED_REPORTED_MAX: u64 = 1_000;

/// Warnings about rows that a conversion has changed or omitted.
#[derive(Clone, Debug, Default)]
pub struct Warnings(Arc<Mutex<WarningList>>);

#[derive(Debug, Default)]
struct WarningList {
    texts: Vec<String>,
    omitted: u64,
}

impl Warnings {
    /// Adds a warning about rows that are loaded.
    pub fn add(&self, text: String) {
        self.0.lock().texts.push(text);
    }

    /// Counts a row that cannot be loaded, and reports its key and the reason.
    pub fn omit(&self, key: &[u8], reason: &str) {
        let mut list = self.0.lock();
        list.omitted += 1;
        if list.omitted <= OMITTED_REPORTED_MAX {
            list.texts.push(format!("left out {:?}: {reason}", String::from_utf8_lossy(key)));
        }
    }

    /// Takes the warnings and the number of omitted rows.
    pub fn take(&self) -> (Vec<String>, u64) {
        let list = std::mem::take(&mut *self.0.lock());
        (list.texts, list.omitted)
    }
}

/// Reader of the lines that a conversion thread writes.
pub struct ConvertedLines {
    lines: PipeReader,
    thread: Option<JoinHandle<Result<(), String>>>,
}

impl ConvertedLines {
    /// Starts the thread.
    ///
    /// # Errors
    /// The system cannot create a pipe or a thread.
    pub fn new(write: impl FnOnce(&mut Out) -> Result<(), String> + Send + 'static) -> io::Result<Self> {
        let (lines, out) = io::pipe()?;
        let thread = std::thread::Builder::new().name("source".into()).spawn(move || {
            let mut out = Out { pipe: BufWriter::with_capacity(BUFFER_BYTES, out), flushes_lines: false };
            write(&mut out).and_then(|()| out.flush().map_err(|error| error.to_string()))
        })?;
        Ok(Self { lines, thread: Some(thread) })
    }
}

impl Read for ConvertedLines {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.lines.read(out)?;
        if read == 0
            && !out.is_empty()
            && let Some(thread) = self.thread.take()
        {
            let result = thread.join().unwrap_or_else(|_| Err("the input could not be read".into()));
            result.map_err(io::Error::other)?;
        }
        Ok(read)
    }
}

/// Writes a row as a line of JSON.
fn write_row(out: &mut impl Write, key: &[u8], value: &[u8], expires_in_ms: Option<u64>) -> Result<(), String> {
    let row = row_json(key, Some(value), 0).expiring_in(expires_in_ms);
    serde_json::to_writer(&mut *out, &row).map_err(|error| error.to_string())?;
    out.write_all(b"\n").map_err(|error| error.to_string())
}

/// Returns a JSON object with these fields.
fn object<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<u8> {
    let fields: Map<String, Value> = fields.map(|(name, text)| (name.to_owned(), text.into())).collect();
    Value::Object(fields).to_string().into_bytes()
}

/// Returns the rows that a conversion writes, each as `key=value`, followed by `@` and its time to live if it has one.
#[cfg(test)]
fn converted_rows(write: impl FnOnce(&mut Out) -> Result<(), String> + Send + 'static) -> Result<Vec<String>, String> {
    let lines = ConvertedLines::new(write).and_then(io::read_to_string).map_err(|error| error.to_string())?;
    let row = |line: &str| {
        let row: Value = serde_json::from_str(line).expect("a line is JSON");
        let text = |name: &str| row[name].as_str().expect("the row is text").to_owned();
        let ttl = row["shkv_ttl_ms"].as_u64().map(|ms| format!("@{ms}")).unwrap_or_default();
        format!("{}={}{ttl}", text("key"), text("value"))
    };
    Ok(lines.lines().filter(|line| !line.is_empty()).map(row).collect())
}

//! Progress file of a load, from which a later load can resume. By default it is stored next to the input.

#![expect(clippy::disallowed_methods, reason = "reads the beginning of the input")]

use crate::load::line_reader::LinePosition;
use serde::{Deserialize, Serialize};
use shkv_proto::hashing::key_hash;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

/// Format number if the input is plain text with LF line endings. Release 0.1.0 supports only this format.
const FORMAT: u32 = 1;
/// Format number if the input is decompressed, decoded or converted, or has CR LF line endings. Release 0.1.0 refuses to resume such a
/// load, because it would parse the input differently.
const FORMAT_OF_DECODED: u32 = 2;
/// Number of bytes at the start of the input that identify it.
const HEAD_BYTES: u64 = 64 << 10;
/// Maximum size of a progress file.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Identity of an input, and the target of its rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Size of the file in bytes.
    pub input_bytes: u64,
    /// xxh3-64 of its first 64 KiB, in hexadecimal.
    pub input_head_hash: String,
    /// Id of the target cluster.
    pub cluster: String,
    /// Name of the target keyspace.
    pub keyspace: String,
}

/// Position in an input before which every row is acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    format: u32,
    /// The input and its target.
    pub identity: Identity,
    /// Offset in bytes in the decoded text, not in the file.
    pub offset: u64,
    /// Number of lines before `offset`.
    pub lines: u64,
    /// [`LinePosition::hash`] in hexadecimal. Release 0.1.0 does not write it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    loaded_hash: Option<String>,
}

impl Identity {
    /// Returns the identity of a file that is loaded into a keyspace.
    pub fn of(file: &Path, cluster: String, keyspace: String) -> std::io::Result<Self> {
        let input = File::open(file)?;
        let input_bytes = input.metadata()?.len();
        let mut first_bytes = Vec::new();
        input.take(HEAD_BYTES).read_to_end(&mut first_bytes)?;
        Ok(Self { input_bytes, input_head_hash: format!("{:016x}", key_hash(&first_bytes)), cluster, keyspace })
    }
}

impl Progress {
    /// Creates the progress of an input that is loaded up to `at`. `is_decoded` selects the format number.
    pub fn new(identity: Identity, at: LinePosition, is_decoded: bool) -> Self {
        let format = if is_decoded { FORMAT_OF_DECODED } else { FORMAT };
        Self { format, identity, offset: at.offset, lines: at.lines, loaded_hash: Some(hash_text(at)) }
    }

    /// Checks that a load of `input` can resume. `at` is the position that was reached by skipping to [`Progress::offset`].
    ///
    /// # Errors
    /// The input or the target has changed. The message includes advice.
    pub fn check(&self, input: &Identity, at: LinePosition, is_decoded: bool) -> Result<(), String> {
        if self.offset == 0 {
            return Ok(()); // no row was written
        }
        let Identity { cluster, keyspace, .. } = &self.identity;
        let error = if (cluster, keyspace) != (&input.cluster, &input.keyspace) {
            format!("the earlier load was into keyspace {keyspace} of cluster {cluster}")
        } else {
            match &self.loaded_hash {
                Some(hash) if *hash == hash_text(at) && self.offset == at.offset => return Ok(()),
                None if is_decoded => "release 0.1.0 loaded the first rows without detecting their encoding".into(),
                None if self.identity == *input => return Ok(()),
                Some(_) => "the rows that were loaded before have changed in the file".into(),
                None => "the file has changed, and release 0.1.0 stored no checksum of the loaded rows".into(),
            }
        };
        Err(format!("cannot resume: {error}; load without --resume to start over"))
    }

    /// Reads a progress file. Returns `None` if it does not exist or is empty.
    pub fn read(path: &Path) -> Result<Option<Self>, String> {
        let displayed_path = path.display();
        let mut bytes = Vec::new();
        match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
            Ok(0) if path.is_file() => return Ok(None), // for example, created by `mktemp`
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(format!("cannot read the progress file {displayed_path}: {error}")),
        }
        match serde_json::from_slice::<Self>(&bytes) {
            Ok(progress) if (FORMAT..=FORMAT_OF_DECODED).contains(&progress.format) => Ok(Some(progress)),
            Ok(progress) => Err(format!(
                "{displayed_path} has format {}; this version supports formats up to {FORMAT_OF_DECODED}",
                progress.format
            )),
            Err(error) => {
                Err(format!("{displayed_path} is not a progress file: {error}; set another one with --progress"))
            }
        }
    }

    /// Replaces the file atomically, so that an interrupted load leaves either the old or the new one.
    pub fn write(&self, path: &Path) -> Result<(), String> {
        let error = |error: std::io::Error| format!("cannot write the progress file {}: {error}", path.display());
        let text = serde_json::to_vec(self).map_err(|reason| error(reason.into()))?;
        let temporary_path = with_suffix(path, ".new");
        fs::write(&temporary_path, text).and_then(|()| fs::rename(&temporary_path, path)).map_err(error)
    }

    /// Removes the file, if it exists.
    pub fn remove(path: &Path) -> Result<(), String> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(format!("cannot remove the progress file {}: {error}", path.display()))
            }
            _ => Ok(()),
        }
    }
}

fn hash_text(at: LinePosition) -> String {
    format!("{:016x}", at.hash)
}

/// Appends a suffix to the name of a file.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_file_round_trips() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("rows.shkv-progress");
        assert_eq!(Progress::read(&path), Ok(None));
        fs::write(directory.path().join("rows"), b"k\tv\n").unwrap();
        let identity = Identity::of(&directory.path().join("rows"), "c".into(), "default".into()).unwrap();
        assert_eq!(identity.input_bytes, 4);
        let progress = Progress::new(identity, LinePosition { offset: 4, lines: 1, hash: 9 }, false);
        progress.write(&path).unwrap();
        assert_eq!(Progress::read(&path), Ok(Some(progress)));
        fs::write(&path, b"something else").unwrap();
        assert!(Progress::read(&path).unwrap_err().contains("not a progress file"));
        fs::write(&path, b"").unwrap();
        assert_eq!(Progress::read(&path), Ok(None));
        Progress::remove(&path).unwrap();
        Progress::remove(&path).unwrap();
    }

    #[test]
    fn progress_resumes_only_after_same_rows() {
        let identity = |bytes, keyspace: &str| Identity {
            input_bytes: bytes,
            input_head_hash: "1".into(),
            cluster: "c".into(),
            keyspace: keyspace.into(),
        };
        let at = LinePosition { offset: 4, lines: 1, hash: 9 };
        let progress = Progress::new(identity(10, "default"), at, false);
        assert_eq!(progress.check(&identity(12, "default"), at, false), Ok(()), "bytes after the position may change");
        assert!(
            progress
                .check(&identity(10, "default"), LinePosition { hash: 8, ..at }, false)
                .unwrap_err()
                .contains("changed")
        );
        assert!(progress.check(&identity(10, "other"), at, false).unwrap_err().contains("keyspace default"));
        let released = r#"{"format":1,"identity":{"input_bytes":10,"input_head_hash":"1","cluster":"c","keyspace":"default"},"offset":4,"lines":1}"#;
        let released: Progress = serde_json::from_str(released).unwrap();
        assert_eq!(released.check(&identity(10, "default"), at, false), Ok(()));
        assert!(released.check(&identity(12, "default"), at, false).is_err());
        assert!(released.check(&identity(10, "default"), at, true).unwrap_err().contains("encoding"));
    }
}

//! Format of a backup: a directory with copies of shards, stored as sequences of pages, and a small file for each restore point: a
//! consistent state of all keyspaces.
//!
//! ```text
//! backup.json                        id of the cluster, and the format number
//! rows/<keyspace>-<shard>-<created>/ a copy of a shard; a new one is started when this one cannot be continued
//!   000000000000.rows                frames of the wire protocol, numbered across all files; the name is the number of the first one
//!   000000000050_000000000058.rows   a pack: replaces the small files with the pages from 50 to 57
//!   000000000042.json                describes the base: the pages before this number, which have each key once
//!   000000000042/                    the files of a compacted base, which replaces those pages
//!   000000000090.checkpoint          describes a later compacted base; earlier moments still need the pages before it
//! index.json                         which moments refer to which copies and tokens; can be rebuilt from them
//! readers.lock                       locked by restores; only in a file system
//! moments/n<number>-<time>.json      keyspaces, and how many pages of which copies belong to the restore point; written last
//! ```
//!
//! Except for the index, files never change once they have their final names. Until then, a file's name ends with
//! `unfinished`, and an object in a bucket is not visible. The names of restore points and copies sort in the order in
//! which they were created, even if clocks were wrong. Release 0.2.0 named restore points `<time>.json`, which sorts
//! before all others.

use super::copy_dir::{CopyDir, CopyEnd};
use super::files::{FORMAT, Writer, read_text, with_checksum};
use super::storage::{Lock, ReadersLock, Storage, StorageError, UNFINISHED};
use super::unfinished::UnfinishedRestore;
use serde::{Deserialize, Serialize};
use shkv_proto::access::Grant;
use shkv_proto::map::{KeyspaceInfo, Map, NodeInfo, Part, ShardInfo};
use shkv_proto::message::{AccessInfo, AccessSigner};
use shkv_proto::partition::Separator;
use shkv_proto::{ClusterId, Epoch, KeyspaceId, NodeId, ShardId};
use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

/// The file that readers lock, so that no rows are deleted while they read.
const READERS_FILE: &str = "readers.lock";
const INFO_FILE: &str = "backup.json";

/// Contents of `backup.json`.
#[derive(Debug, Serialize, Deserialize)]
struct BackupInfo {
    format: u32,
    cluster: String,
}

/// A restore point: the keyspaces and their shards at one time. Messages and file names call it a moment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestorePoint {
    format: u32,
    /// Release that wrote it.
    pub shkv: String,
    /// Time in RFC 3339 format.
    pub time: String,
    /// The same time in milliseconds since 1970.
    pub unix_ms: u64,
    /// Keyspaces at that time.
    pub keyspaces: Vec<Keyspace>,
    /// Valid access tokens at that time. The tokens themselves are not in the backup.
    pub access_tokens: Vec<AccessToken>,
    /// The tokens that were revoked at that time; `None` if they are not known, as in the backups of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked_tokens: Option<Vec<Grant>>,
    /// Keyspaces that a restore had closed. A backup omits them from `keyspaces`; `recover` lists them with the rows that
    /// they had so far.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfinished: Vec<UnfinishedRestore>,
}

/// Description of an access token.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AccessToken {
    pub name: String,
    /// Rights of its owner.
    pub rights: Vec<String>,
    /// What a cluster needs to list and revoke it; `None` in the backups of earlier releases.
    #[serde(default)]
    pub record: Option<(Grant, AccessSigner)>,
}

/// A keyspace of a restore point.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Keyspace {
    pub name: String,
    /// Replication factor.
    pub replicas: u32,
    /// Whether the cluster adjusts the number of shards.
    pub auto: bool,
    /// Separator of a partitioned keyspace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition_by: Option<Separator>,
    /// Length of its history in milliseconds. The history itself is not in the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_ms: Option<u64>,
    /// Its quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// Whether it is an etcd keyspace.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub etcd: bool,
    pub shards: Vec<Shard>,
}

/// A shard of a restore point.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Shard {
    /// Part of the keyspace that the shard had.
    pub part: Part,
    /// Revision of the shard. Later changes in the copy do not belong to the restore point.
    pub revision: u64,
    /// Name of the directory with the copy.
    pub copy: String,
    /// Number of pages of the copy that belong to the restore point.
    pub pages: u64,
    /// The cluster's estimate of the shard's bytes. `None` unless the pages end exactly at the revision.
    ///
    /// Release 0.2.4 compacts only at moments that have the field's former name. It cannot split a pack there.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "shard_bytes", alias = "estimated_bytes")]
    pub estimated_bytes: Option<u64>,
    /// The size that the pages had when they were written, by which the next backup notices lost files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_bytes: Option<u64>,
    /// A page at which a compacted base ended, or 0. The files before it need not be listed.
    #[serde(default)]
    pub base_end: u64,
}

impl Shard {
    /// Returns where the restore point ends in the copy.
    pub fn end(&self) -> CopyEnd {
        CopyEnd { pages: self.pages, revision: self.revision }
    }
}

impl RestorePoint {
    /// Creates a restore point with the format and release of this build. `tokens` is `None` if their records are lost.
    pub fn new(unix_ms: u64, keyspaces: Vec<Keyspace>, tokens: Option<&[(AccessInfo, AccessSigner)]>) -> Self {
        let now = std::time::Duration::from_millis(unix_ms);
        let with_state = |is_revoked: bool| {
            let all =
                tokens.into_iter().flatten().filter(move |(token, _)| token.revoked_unix_s.is_some() == is_revoked);
            all.map(|(token, signer)| (token.grant.clone(), signer.clone()))
        };
        let valid = with_state(false).filter(|(grant, _)| !grant.is_expired(now));
        let at = std::time::UNIX_EPOCH + std::time::Duration::from_millis(unix_ms);
        let time = humantime::format_rfc3339_millis(at).to_string();
        Self {
            format: FORMAT,
            shkv: env!("SHKV_BUILD").into(),
            time,
            unix_ms,
            keyspaces,
            access_tokens: valid
                .map(|(grant, signer)| AccessToken {
                    name: grant.name.clone(),
                    rights: grant.rights.to_strings(),
                    record: Some((grant, signer)),
                })
                .collect(),
            revoked_tokens: tokens.is_some().then(|| with_state(true).map(|(grant, _)| grant).collect()),
            unfinished: vec![],
        }
    }

    /// Returns the shards of all keyspaces.
    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.keyspaces.iter().flat_map(|keyspace| &keyspace.shards)
    }

    /// Checks that the shards of each keyspace cover all keys.
    pub fn check(&self) -> Result<(), String> {
        let mut map = Map::empty(ClusterId(1));
        (map.epoch, map.nodes) = (Epoch(1), vec![NodeInfo::new(NodeId(1), "a", "127.0.0.1:1")]);
        for (id, keyspace) in (1..).map(KeyspaceId).zip(&self.keyspaces) {
            map.keyspaces.push(KeyspaceInfo { id, name: keyspace.name.clone(), replicas: keyspace.replicas });
            for shard in &keyspace.shards {
                map.shards.push(ShardInfo::new(map.next_shard, id, shard.part.clone(), &[NodeId(1)]));
                map.next_shard = ShardId(map.next_shard.0 + 1);
            }
            map.next_keyspace = KeyspaceId(id.0 + 1);
        }
        map.check()
    }
}

/// A backup in a directory or bucket.
#[derive(Clone, Debug)]
pub struct BackupDir(Storage);

impl fmt::Display for BackupDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl BackupDir {
    /// Opens an existing backup.
    ///
    /// # Errors
    /// The backup is missing, or this release does not support its format.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        let storage = Storage::parse(path)?;
        let info_file = storage.join(INFO_FILE);
        if !info_file.exists()? {
            return Err(format!("{storage} has no backup: {INFO_FILE} is missing").into());
        }
        read_text::<BackupInfo>(&info_file)?;
        Ok(Self(storage))
    }

    /// Opens a backup for writing, and locks it. Creates it if it does not exist.
    ///
    /// # Errors
    /// The location is locked or not writable, or contains unrelated files or a backup of another cluster.
    pub fn create(path: &Path, cluster: ClusterId) -> Result<(Self, Lock), StorageError> {
        let storage = Storage::parse(path)?;
        storage.create_all()?;
        Self::locked(storage, cluster, true)
    }

    /// Opens an existing backup for writing, and locks it. Never creates one.
    ///
    /// # Errors
    /// The same as for [`BackupDir::create`], or the backup does not exist.
    pub fn reopen(path: &Path, cluster: ClusterId) -> Result<(Self, Lock), StorageError> {
        Self::locked(Storage::parse(path)?, cluster, false)
    }

    fn locked(storage: Storage, cluster: ClusterId, may_create: bool) -> Result<(Self, Lock), StorageError> {
        let (info_file, cluster) = (storage.join(INFO_FILE), cluster.to_string());
        let lock = storage.lock(INFO_FILE, || {
            if info_file.exists()? {
                let BackupInfo { cluster: existing_cluster, .. } = read_text(&info_file)?;
                if existing_cluster != cluster {
                    let text = format!(
                        "{storage} has a backup of cluster {existing_cluster}, and this is {cluster}; name another directory"
                    );
                    return Err(text.into());
                }
                Ok(())
            } else if !may_create {
                Err(format!("{storage} has no backup: {INFO_FILE} is missing").into())
            } else if storage.names("")?.iter().any(|name| !name.ends_with(UNFINISHED)) {
                Err(format!("{storage} has other files, and no backup; name an empty directory").into())
            } else {
                info_file.create_file(&with_checksum(&BackupInfo { format: FORMAT, cluster: cluster.clone() })?)
            }
        })?;
        for name in ["rows", "moments"] {
            storage.join(name).create_dir()?;
        }
        drop(storage.join(READERS_FILE).exclude_readers()?); // creates the file
        Ok((Self(storage), lock))
    }

    /// Keeps a running backup from deleting rows until the result is dropped.
    pub fn lock_for_reading(&self) -> ReadersLock {
        self.0.join(READERS_FILE).lock_for_reading()
    }

    /// Allows rows to be deleted until the result is dropped. Returns `None` while they are being read.
    pub fn exclude_readers(&self) -> Result<Option<ReadersLock>, StorageError> {
        self.0.join(READERS_FILE).exclude_readers()
    }

    pub fn is_remote(&self) -> bool {
        self.0.is_remote()
    }

    pub fn index_file(&self) -> Storage {
        self.0.join("index.json")
    }

    pub fn moment_file(&self, name: &str) -> Storage {
        self.0.join("moments").join(name)
    }

    /// Returns the names of the moments that sort after `after`.
    pub fn moment_names(&self, after: &str) -> Result<BTreeSet<String>, StorageError> {
        let names = self.0.join("moments").files_after(after)?.into_keys();
        Ok(names.filter(|name| name.ends_with(".json") && !name.contains('/')).collect())
    }

    /// Reads a moment. Returns `None` if a running backup has deleted it.
    pub fn moment(&self, name: &str) -> Result<Option<RestorePoint>, StorageError> {
        let file = self.moment_file(name);
        match read_text(&file) {
            Err(error) if !error.is_unavailable && !file.exists()? => Ok(None),
            moment => moment.map(Some),
        }
    }

    /// Returns the names of all copies.
    pub fn copies(&self) -> Result<BTreeSet<String>, StorageError> {
        let is_copy =
            |name: &String| name.starts_with(|first: char| first.is_ascii_digit()) || name.starts_with("left-");
        Ok(self.0.join("rows").names("")?.into_iter().filter(is_copy).collect())
    }

    /// Starts a new copy of a shard. Its name contains `unix_ms`, increased if necessary so that it sorts after `last`,
    /// the shard's newest copy.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn begin_copy(
        &self,
        shard: (KeyspaceId, ShardId),
        last: Option<&str>,
        unix_ms: u64,
    ) -> Result<Writer, StorageError> {
        let last: Option<u64> = last.and_then(|name| name.rsplit('-').next()?.parse().ok());
        let timestamp_ms = unix_ms.max(last.map_or(0, |last| last + 1));
        self.begin(format!("{}-{}-{timestamp_ms:014}", shard.0, shard.1))
    }

    /// Starts a copy for `recover`, and deletes an interrupted copy with the same number. The name matches no shard, so later backups do
    /// not append to the copy: the cluster's rows may differ from the recovered ones.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn begin_recovered_copy(&self, number: usize) -> Result<Writer, StorageError> {
        let name = format!("left-{number}");
        let interrupted = self.0.join("rows").join(&name);
        if !interrupted.names("")?.is_empty() {
            interrupted.remove_all()?; // old files with other names would otherwise remain among the new ones
        }
        self.begin(name)
    }

    fn begin(&self, name: String) -> Result<Writer, StorageError> {
        let folder = self.0.join("rows").join(&name);
        folder.create_dir()?;
        Ok(Writer::new(folder, name, 0))
    }

    /// Returns the directory of a copy.
    ///
    /// # Errors
    /// The name is invalid.
    pub fn copy(&self, name: &str) -> Result<CopyDir, StorageError> {
        if name.contains(['/', '\\']) || name.starts_with('.') {
            return Err(format!("{name:?} is not a name of a copy").into());
        }
        Ok(CopyDir::new(self.0.join("rows").join(name), name.to_owned()))
    }

    /// Returns the directory of a shard's copy, for work on its moment and later ones.
    pub fn copy_at(&self, shard: &Shard) -> Result<CopyDir, StorageError> {
        Ok(self.copy(&shard.copy)?.listed_from(shard.base_end))
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "a test damages files")]

    use super::*;
    use crate::backup::cache::Cache;
    use crate::backup::catalog::Catalog;
    use crate::backup::reader::MomentReader;
    use bytes::Bytes;
    use shkv_client::copying::Page;
    use shkv_proto::message::{CopiedRow, CopyProgress, FetchRowsDone};
    use std::fs::{self, File};

    impl BackupDir {
        fn restore_points(&self) -> Result<Vec<RestorePoint>, StorageError> {
            self.moment_names("")?.iter().filter_map(|name| self.moment(name).transpose()).collect()
        }

        fn add(&self, moment: &RestorePoint) -> Result<(), StorageError> {
            Catalog::load(self)?.add(moment)
        }

        fn check(&self, moment: &RestorePoint) -> Result<u64, StorageError> {
            MomentReader::check(self, moment, &Cache::default()).map(|reader| reader.rows)
        }
    }

    /// Returns a page with one row, which completes the copy up to the row's version.
    fn page(version: u64) -> Page {
        let progress = CopyProgress { copied_before: None, upto: version, ..CopyProgress::default() };
        let row = CopiedRow { key: Bytes::from_static(b"k"), version, expires: None, value_bytes: Some(5) };
        let head = FetchRowsDone {
            progress,
            rows: vec![row],
            revision: version,
            clock_ms: 0,
            log_time_ms: 0,
            rows_scanned: 1,
            rows_total: 1,
        };
        Page { head, values: Bytes::from_static(b"value") }
    }

    fn restore_point(copy: &Writer, unix_ms: u64, revision: u64) -> RestorePoint {
        let shard = Shard {
            part: Part::all(),
            revision,
            copy: copy.name.clone(),
            pages: copy.next,
            estimated_bytes: None,
            original_bytes: None,
            base_end: 0,
        };
        let keyspace = Keyspace {
            name: "default".into(),
            replicas: 3,
            auto: false,
            partition_by: None,
            history_ms: None,
            quota_bytes: None,
            etcd: false,
            shards: vec![shard],
        };
        RestorePoint::new(unix_ms, vec![keyspace], None)
    }

    /// Creates a backup with two restore points.
    fn backup() -> (tempfile::TempDir, BackupDir) {
        let at = tempfile::tempdir().unwrap();
        let (folder, _lock) = BackupDir::create(at.path(), ClusterId(7)).unwrap();
        let mut copy = folder.begin_copy((KeyspaceId(1), ShardId(2)), None, 5).unwrap();
        for number in 1..=3 {
            copy.add(&page(number)).unwrap();
            if number != 2 {
                copy.finish().unwrap();
                folder.add(&restore_point(&copy, number, number)).unwrap();
            }
        }
        (at, folder)
    }

    fn check(folder: &BackupDir) -> Result<(), StorageError> {
        folder.restore_points()?.iter().try_for_each(|restore_point| folder.check(restore_point).map(drop))
    }

    #[test]
    fn backup_round_trips() {
        let (at, folder) = backup();
        let restore_points = folder.restore_points().unwrap();
        assert_eq!(restore_points.iter().map(|restore_point| restore_point.unix_ms).collect::<Vec<_>>(), [1, 3]);
        assert_eq!((folder.check(&restore_points[0]), folder.check(&restore_points[1])), (Ok(1), Ok(3)));
        let mut later = restore_points[1].clone();
        later.keyspaces[0].shards[0].revision = 4;
        assert!(folder.check(&later).unwrap_err().text.contains("before the moment"));
        later.keyspaces[0].shards[0].part = Part::hash_split(2).remove(0);
        assert!(folder.check(&later).is_err(), "shards that cover half of the keys must be refused");
        assert!(BackupDir::create(at.path(), ClusterId(8)).unwrap_err().text.contains("cluster"));
        assert!(BackupDir::create(&at.path().join("rows"), ClusterId(7)).unwrap_err().text.contains("other files"));
        assert!(BackupDir::open(&at.path().join("rows")).unwrap_err().text.contains("no backup"));

        // A resumed copy continues after its last page, even if a crash has truncated the next one.
        let (mut copy, last) = folder.copy("1-2-00000000000005").unwrap().resume().unwrap().unwrap();
        assert_eq!((copy.next, last), (3, page(3)));
        copy.add(&page(4)).unwrap();
        copy.add(&page(5)).unwrap();
        drop(copy); // the pages are in a file that does not have its final name yet
        let partial =
            File::options().write(true).open(at.path().join("rows/1-2-00000000000005").join(UNFINISHED)).unwrap();
        partial.set_len(partial.metadata().unwrap().len() - 1).unwrap();
        let (copy, last) = folder.copy("1-2-00000000000005").unwrap().resume().unwrap().unwrap();
        assert_eq!((copy.next, last), (4, page(4)));

        Catalog::load(&folder).unwrap().keep_newest(1, &[&restore_points[0].time]).unwrap();
        assert_eq!(folder.restore_points().unwrap().len(), 2, "the moment that is being restored was deleted");
        Catalog::load(&folder).unwrap().keep_newest(1, &[]).unwrap();
        assert_eq!(folder.restore_points().unwrap().len(), 1);
        check(&folder).unwrap();
    }

    #[test]
    fn index_may_be_outdated_ahead_or_damaged() {
        let (_at, folder) = backup();
        let copies = || Catalog::load(&folder).unwrap().copies().count();
        Catalog::load(&folder).unwrap().save().unwrap();
        // An earlier release adds a moment without updating the index.
        let copy = folder.begin_copy((KeyspaceId(1), ShardId(3)), None, 5).unwrap();
        folder.add(&restore_point(&copy, 4, 4)).unwrap();
        assert_eq!(copies(), 2);

        let last = folder.moment_file(folder.moment_names("").unwrap().last().unwrap());
        let contents = last.read(u64::MAX).unwrap();
        last.write("damaged").unwrap();
        Catalog::load(&folder).unwrap().save().unwrap();
        let catalog = Catalog::load(&folder).unwrap();
        assert!(catalog.may_use(&copy.name) && catalog.copies_with_obsolete_rows().is_empty());
        last.write(contents).unwrap();
        assert_eq!(copies(), 2);

        Catalog::load(&folder).unwrap().save().unwrap();
        last.remove().unwrap();
        assert_eq!((copies(), Catalog::load_newest(&folder).unwrap().names().len()), (1, 2));
        folder.index_file().write("damaged").unwrap();
        assert_eq!(copies(), 1);
    }

    #[test]
    fn recovered_copy_replaces_an_interrupted_one() {
        let at = tempfile::tempdir().unwrap();
        let (folder, _lock) = BackupDir::create(at.path(), ClusterId(7)).unwrap();
        for pages_per_file in [1, 2] {
            let mut copy = folder.begin_recovered_copy(1).unwrap();
            for number in 1..=3 {
                copy.add(&page(number)).unwrap();
                if number % pages_per_file == 0 {
                    copy.finish().unwrap();
                }
            }
            copy.finish().unwrap();
            assert_eq!(folder.check(&restore_point(&copy, 3, 3)), Ok(3));
        }
    }

    #[test]
    fn moments_are_ordered_despite_wrong_clocks() {
        let (at, folder) = backup();
        let copy = folder.begin_copy((KeyspaceId(1), ShardId(2)), Some("1-2-00000000000005"), 4).unwrap();
        assert_eq!(copy.name, "1-2-00000000000006");
        let future =
            RestorePoint { time: "2099-01-01T00:00:00.000Z".into(), ..restore_point(&copy, 4_070_908_800_000, 1) };
        let of_first_release = at.path().join("moments").join("2099-01-01T00-00-00.000Z.json");
        fs::write(of_first_release, with_checksum(&future).unwrap()).unwrap();
        folder.add(&future).unwrap();
        folder.add(&restore_point(&copy, 2, 2)).unwrap();
        let times =
            || folder.restore_points().unwrap().iter().map(|restore_point| restore_point.unix_ms).collect::<Vec<_>>();
        assert_eq!(times(), [4_070_908_800_000, 1, 3, 4_070_908_800_000, 2]);
        Catalog::load(&folder).unwrap().keep_newest(2, &[]).unwrap();
        assert_eq!(times(), [4_070_908_800_000, 2]);
    }

    #[test]
    fn truncated_or_changed_backup_is_refused() {
        let (at, folder) = backup();
        let rows = at.path().join("rows/1-2-00000000000005");
        let restore_points = at.path().join("moments");
        let names = |folder: &Path| Storage::Disk(folder.to_owned()).names("").unwrap();
        let files = names(&rows).into_iter().map(|name| rows.join(name));
        let files: Vec<std::path::PathBuf> =
            files.chain(names(&restore_points).iter().map(|name| restore_points.join(name))).collect();
        assert_eq!(files.len(), 4);
        for file in files {
            let complete = fs::read(&file).unwrap();
            for cut in 0..complete.len() {
                fs::write(&file, &complete[..cut]).unwrap();
                assert!(check(&folder).is_err(), "{} cut off at byte {cut}", file.display());
                let mut changed = complete.clone();
                changed[cut] ^= 1;
                fs::write(&file, changed).unwrap();
                assert!(check(&folder).is_err(), "{} changed at byte {cut}", file.display());
            }
            fs::remove_file(&file).unwrap();
            let is_restore_point = file.starts_with(&restore_points);
            assert!(is_restore_point || check(&folder).is_err(), "without {}", file.display());
            fs::write(&file, complete).unwrap();
            check(&folder).unwrap();
        }
    }
}

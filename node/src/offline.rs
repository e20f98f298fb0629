//! Reads shards from the data directories of stopped nodes, to recover a cluster whose other nodes are lost.
//!
//! The newest replica of each shard is used. All entries of its log are applied, because the last ones may have been committed; without the
//! lost replicas that cannot be determined. Opening a directory may modify it in the same way as a start of the node.

use crate::disk::data_dir::{DataDir, LocalDataDir};
use crate::disk::identity::Identity;
use crate::log::recover::Recovered;
use crate::log::{EntryId, Log};
use crate::machine::{self, EntryBuilder, EntryOrigin, WriteKind};
use crate::reads::copy::{CopyPurpose, PageBuilder, page_limits};
use crate::replica_view::ReplicaView;
use crate::rows::shard_state::ShardState;
use crate::rows::store::{ReplicaMeta, Store};
use crate::rows::view::View;
use crate::txn::clearing;
use crate::{DataDirInfo, StartError, Tuning};
use bytes::Bytes;
use shkv_proto::codec;
use shkv_proto::limits::PAGE_BYTES_DEFAULT;
use shkv_proto::map::{Part, ReplicaInfo, ShardInfo};
use shkv_proto::message::{CopyProgress, FetchRowsDone, Finish, HistorySetting, RestoreState, TxnId};
use shkv_proto::{ClusterId, KeyspaceId, ShardId};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bytes of log entries read at once.
const READ_BYTES: u64 = 1 << 20;

/// The newest replica of a shard.
#[derive(Debug)]
pub struct ShardCopy {
    /// The shard.
    pub shard: ShardId,
    /// Its keyspace.
    pub keyspace: KeyspaceId,
    /// The part of the keyspace that the shard covers.
    pub part: Part,
    /// Name of the node whose directory has the replica.
    pub node: String,
    /// The highest revision of its rows.
    pub revision: u64,
    /// Whether the shard serves its keys: it is neither a closed source nor a target that is not open yet.
    pub serves: bool,
    /// The restore that has closed the shard.
    pub restore: Option<RestoreState>,
    /// How long the shard keeps its history.
    pub history: HistorySetting,
}

/// The shards found in the data directories of stopped nodes of one cluster.
pub struct OfflineCluster {
    /// The cluster that all directories belong to.
    pub cluster: ClusterId,
    /// Damage that was found and worked around.
    pub warnings: Vec<String>,
    shards: BTreeMap<ShardId, (String, ReplicaView)>,
    /// The directories that could be opened. They stay locked.
    nodes: Vec<OpenedDataDir>,
}

/// An opened data directory.
struct OpenedDataDir {
    identity: Identity,
    store: Store,
    replicas: BTreeMap<u32, ReplicaMeta>,
    /// The log up to the first damaged record.
    log: Log,
    recovered: BTreeMap<u32, Recovered>,
}

impl OpenedDataDir {
    fn new(data: &Path, name: &str, warnings: &mut Vec<String>) -> Result<Self, StartError> {
        let tuning = Tuning::default();
        let data_dir = Arc::new(LocalDataDir(data.to_owned()));
        let identity = Identity::open(data_dir.clone(), name)?;
        let at = |error| StartError::Data { data: data.to_owned(), problem: "cannot be read", error };
        let rows = data_dir.rows();
        if !Store::is_in(&*rows).map_err(at)? {
            return Err(StartError::RowsMissing(data.to_owned()));
        }
        let (store, replicas) = Store::open_checked(&*rows, tuning.cache_bytes)
            .map_err(|error| StartError::Store { data: data.to_owned(), text: error.to_string() })?;
        let (disk, mut damage) = (data_dir.log().map_err(at)?, None);
        let opened = Log::open_until(disk, identity.id(), tuning.log_segment_bytes, &mut damage);
        let (log, recovered) = opened.map_err(|error| StartError::Log { data: data.to_owned(), error })?;
        if let Some(text) = damage {
            let lost = "entries after the damage are lost unless another directory has them";
            warnings.push(format!("the log in {} is damaged; {lost}: {text}", data.display()));
        }
        Ok(Self { identity, store, replicas, log, recovered })
    }

    /// Returns the id of the last entry in a replica's log. `rows` is the entry up to which its rows were flushed; it is returned instead
    /// if the log does not continue from that entry.
    fn last(&self, shard: u32, rows: EntryId) -> EntryId {
        let Some(Recovered { base, terms, .. }) = self.recovered.get(&shard) else { return rows };
        let term = |index: u64| match index.checked_sub(base.index)? {
            0 => Some(base.term),
            at => terms.get(at as usize - 1).copied(),
        };
        // If the term differs, the log is older than an installed snapshot.
        let is_consistent = term(rows.index) == Some(rows.term);
        let index = base.index + terms.len() as u64;
        term(index).filter(|_| is_consistent).map_or(rows, |term| EntryId { index, term })
    }

    /// Returns a shard's rows with all its log entries applied.
    fn view(&self, shard: u32, meta: &ReplicaMeta) -> Result<ReplicaView, String> {
        let id = ShardId(shard);
        let base = self.store.base(id).map_err(|error| error.to_string())?;
        let shard_state = ShardState::decode(base.shard_state()).map_err(|error| error.to_string())?;
        let mut view = View::new(base, shard_state, meta.applied(), meta.revision);
        let (mut next, end) = (meta.state.index + 1, self.last(shard, meta.applied()).index + 1);
        while next < end {
            for entry in self.log.read(id, next, end, READ_BYTES).map_err(|error| error.to_string())? {
                next = entry.index + 1;
                if entry.kind == 0 && !entry.data.is_empty() {
                    let origin = EntryOrigin { shard: id, term: entry.term };
                    machine::apply(&entry.data, origin, &mut view, None).map_err(|error| error.to_string())?;
                }
            }
        }
        let keyspace = view.opened_keyspace.take().unwrap_or(meta.keyspace);
        Ok(ReplicaView::new(id, meta.replica, keyspace, meta.part.clone(), view))
    }
}

impl OfflineCluster {
    /// Opens the data directories of stopped nodes.
    ///
    /// # Errors
    /// A message that names the directory that cannot be used, and the reason.
    pub fn open(folders: &[PathBuf]) -> Result<Self, String> {
        let (mut nodes, mut warnings, mut cluster) = (Vec::new(), Vec::new(), None);
        for data in folders {
            let info = DataDirInfo::read(data).map_err(|error| error.to_string())?;
            let info = info.ok_or_else(|| format!("{} is not the data directory of a node", data.display()))?;
            let node_cluster =
                info.cluster.ok_or_else(|| format!("the node in {} was never in a cluster", data.display()))?;
            if *cluster.get_or_insert(node_cluster) != node_cluster {
                return Err(format!("{} is of another cluster than {}", data.display(), folders[0].display()));
            }
            match OpenedDataDir::new(data, &info.name, &mut warnings) {
                Ok(node) => nodes.push(node),
                Err(error @ StartError::Store { .. }) => warnings.push(format!("{error}; the directory is ignored")),
                Err(error) => return Err(error.to_string()),
            }
        }
        let cluster = cluster.ok_or("no data directory was named")?;
        if nodes.is_empty() {
            return Err(warnings.join("\n"));
        }
        let mut copies: BTreeMap<u32, Vec<(EntryId, &OpenedDataDir)>> = BTreeMap::new();
        for node in &nodes {
            for (shard, meta) in &node.replicas {
                let last = node.last(*shard, meta.applied());
                // A replica that was just created is empty.
                if last.index > 0 {
                    copies.entry(*shard).or_default().push((last, node));
                }
            }
        }
        let mut shards = BTreeMap::new();
        for (shard, mut copies) in copies {
            copies.sort_by_key(|(last, _)| std::cmp::Reverse((last.term, last.index)));
            // If the newest replica is damaged, an older one is used.
            for (_, node) in copies {
                let name = node.identity.name();
                match node.view(shard, &node.replicas[&shard]) {
                    Ok(view) => {
                        shards.insert(ShardId(shard), (name.to_owned(), view));
                        break;
                    }
                    Err(text) => warnings.push(format!("the copy of shard {shard} on {name} is damaged: {text}")),
                }
            }
        }
        let opened = Self { cluster, warnings, shards, nodes };
        opened.finish_batches()?;
        Ok(opened)
    }

    /// Commits or aborts batches over several shards that were in progress, as their coordinating shards have decided.
    fn finish_batches(&self) -> Result<(), String> {
        let unfinished = |(shard, (_, replica_view)): (&ShardId, &(String, ReplicaView))| {
            let txns: Vec<TxnId> = replica_view.view.read().state.locks.prepared().map(|(txn, _)| *txn).collect();
            let shard = *shard;
            txns.into_iter().map(move |txn| (shard, txn))
        };
        for (shard, txn) in self.shards.iter().flat_map(unfinished).collect::<Vec<_>>() {
            let coordinator = self.shards.get(&txn.shard);
            let commit =
                coordinator.is_some_and(|(_, coordinator)| coordinator.view.read().state.decisions.contains_key(&txn));
            let head = codec::encode(&Finish { txn, commit }).map_err(|error| error.to_string())?;
            apply(&self.shards[&shard].1, WriteKind::Finish, &head)?;
        }
        for (_, replica_view) in self.shards.values() {
            while let Some(head) = clearing::next_step(replica_view).map_err(|error| error.to_string())? {
                apply(replica_view, WriteKind::ClearRows, &head)?;
            }
        }
        Ok(())
    }

    /// Returns the number of directories that could be opened.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether the directories have a majority of a shard's voters, and therefore every acknowledged write.
    #[must_use]
    pub fn has_majority(&self, shard: &ShardInfo) -> bool {
        let has_copy = |voter: &&ReplicaInfo| {
            let node = self.nodes.iter().find(|node| node.identity.id() == voter.node);
            node.is_some_and(|node| node.replicas.get(&shard.id.0).is_some_and(|meta| meta.replica == voter.id))
        };
        shard.voters().filter(has_copy).count() * 2 > shard.voters().count()
    }

    /// Iterates over the newest replica of each shard.
    pub fn copies(&self) -> impl Iterator<Item = ShardCopy> {
        self.shards.iter().map(|(shard, (node, replica_view))| {
            let sources = self.sources(replica_view);
            let view = replica_view.view.read();
            ShardCopy {
                shard: *shard,
                keyspace: view.state.reshard_target.as_ref().map_or(replica_view.keyspace(), |target| target.keyspace),
                part: replica_view.part.clone(),
                node: node.clone(),
                revision: sources.iter().map(|source| source.view.read().revision).max().unwrap_or(view.revision),
                serves: !view.state.is_closed && view.state.reshard_target.is_none(),
                restore: view.state.restore.as_deref().cloned(),
                history: view.state.marks.setting(),
            }
        })
    }

    /// Returns the replicas from which a shard's rows are read: usually its own replica. For a reshard target that is not open yet, returns
    /// the replicas of its sources, preceded by its own replica if a source is missing.
    fn sources<'a>(&'a self, replica_view: &'a ReplicaView) -> Vec<&'a ReplicaView> {
        let target = replica_view.view.read().state.reshard_target.clone();
        let Some(target) = target else { return vec![replica_view] };
        let sources: Vec<_> = target.from.keys().filter_map(|shard| Some(&self.shards.get(shard)?.1)).collect();
        if sources.len() < target.from.len() { std::iter::once(replica_view).chain(sources).collect() } else { sources }
    }

    /// Passes all rows of a shard to `on_page`, page by page, with their concatenated values.
    ///
    /// # Errors
    /// A message if rows cannot be read; errors of `on_page`.
    pub fn read(
        &self,
        shard: ShardId,
        mut on_page: impl FnMut(FetchRowsDone, Bytes) -> Result<(), String>,
    ) -> Result<(), String> {
        let Some((_, replica_view)) = self.shards.get(&shard) else { return Ok(()) };
        for source in self.sources(replica_view) {
            let mut progress = CopyProgress { upto: source.view.read().revision, ..CopyProgress::default() };
            while progress.copied_before.is_some() {
                let mut page = PageBuilder::new(source, None, progress, page_limits(PAGE_BYTES_DEFAULT));
                page.add_next_rows(&replica_view.part, CopyPurpose::Backup).map_err(|failure| failure.to_string())?;
                let (done, values) = page.finish();
                progress = done.progress.clone();
                on_page(done, values)?;
            }
        }
        Ok(())
    }
}

/// Applies a write whose result does not depend on the term, in memory.
fn apply(replica_view: &ReplicaView, kind: WriteKind, head: &[u8]) -> Result<(), String> {
    let mut entry = EntryBuilder::default();
    entry.begin(0);
    entry.add(kind, head, &[]);
    let origin = EntryOrigin { shard: replica_view.shard, term: 0 };
    machine::apply(&entry.finish(), origin, &mut replica_view.view.write(), None).map_err(|error| error.to_string())
}

impl std::fmt::Debug for OfflineCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OfflineCluster").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

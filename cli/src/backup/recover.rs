//! `recover DATA… --to DIR`: creates a backup from the data directories of a cluster that has permanently lost its quorum.

use super::cache::Cache;
use super::catalog::Catalog;
use super::files::Writer;
use super::format::{BackupDir, Keyspace, RestorePoint, Shard};
use super::reader::MomentReader;
use super::storage::StorageError;
use super::unfinished::{self, UnfinishedRestore};
use crate::args::{Global, Output, Recover};
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use crate::terminal::waiting;
use serde_json::json;
use shkv_client::copying::Page;
use shkv_net::platform;
use shkv_node::DataDirInfo;
use shkv_node::offline::{OfflineCluster, ShardCopy};
use shkv_proto::map::{DEFAULT_KEYSPACE, Part};
use shkv_proto::message::{AccessInfo, AccessSigner};
use shkv_proto::message::{CopyProgress, FetchRowsDone};
use shkv_proto::partition::Separator;
use shkv_proto::reserved::ETCD_MARKER;
use shkv_proto::reserved::is_hidden;
use shkv_proto::slots::FIRST_WITH_SLOTS;
use shkv_proto::{KeyspaceId, ShardId};
use shkv_server::offline_system::{OfflineState, decode};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Replication factor of recovered keyspaces if the original one was lost with the system shard.
const REPLICAS: u32 = 3;

/// A keyspace to recover.
struct RecoveredKeyspace {
    name: String,
    replicas: u32,
    auto: bool,
    partition_by: Option<Separator>,
    quota_bytes: Option<u64>,
    /// Its parts, each with the shard that had it, or `None` if no replica of that shard is left.
    parts: Vec<(Part, Option<ShardId>)>,
}

/// Everything that can be recovered from the data directories.
struct RecoverableData {
    keyspaces: Vec<RecoveredKeyspace>,
    /// `None` if the system shard is lost.
    access_tokens: Option<Vec<(AccessInfo, AccessSigner)>>,
    /// Whether no acknowledged write can be missing.
    is_complete: bool,
}

/// Runs the command `recover DATA… --to DIR`.
pub fn run(global: &Global, args: &Recover) -> Result<Outcome, CliError> {
    super::check_keyspace(global, "all keyspaces are recovered, and `shkv restore --only` restores some of them")?;
    tokio::task::block_in_place(|| recover(global.output, args))
}

fn recover(output: Output, args: &Recover) -> Result<Outcome, CliError> {
    let folders = node_folders(&args.data).map_err(CliError::Usage)?;
    let offline = OfflineCluster::open(&folders).map_err(CliError::Failed)?;
    let copies: BTreeMap<ShardId, ShardCopy> = offline.copies().map(|copy| (copy.shard, copy)).collect();
    let RecoverableData { keyspaces: recovered, access_tokens, is_complete } =
        keyspaces_to_recover(&offline, &copies).map_err(CliError::Failed)?;
    offline.warnings.iter().for_each(|text| outcome::warn(output, text));
    let mut lost = 0;
    for keyspace in &recovered {
        let missing = keyspace.parts.iter().filter(|(_, shard)| shard.is_none()).count();
        if missing > 0 {
            let RecoveredKeyspace { name, parts, .. } = keyspace;
            let text =
                format!("of {} shards of keyspace {name}, {missing} have no copy: their rows are lost", parts.len());
            outcome::warn(output, &text);
        }
        lost += missing;
    }
    let restores: Vec<_> = recovered.iter().filter_map(|keyspace| unfinished_restore(keyspace, &copies)).collect();
    for restore in &restores {
        let advice = "`shkv restore` leaves it out, unless --only names it";
        outcome::warn(output, &format!("keyspace {} is incomplete: {}; {advice}", restore.keyspace, restore.reason()));
    }
    let names: Vec<&str> = recovered.iter().map(|keyspace| &keyspace.name[..]).collect();
    let summary = format!("{} can be recovered from {} nodes", names.join(", "), offline.nodes());
    confirm(output, args, &summary, is_complete && offline.warnings.is_empty())?;

    let (folder, _lock) = BackupDir::create(&args.to, offline.cluster)?;
    let mut catalog = Catalog::load(&folder)?;
    if !catalog.names().is_empty() {
        return Err(CliError::Usage(format!("{} has a backup already; name another directory", args.to.display())));
    }
    let (mut keyspaces, mut rows, mut numbers) = (Vec::new(), 0, 1..);
    for keyspace in &recovered {
        let mut shards = Vec::new();
        let mut etcd = false;
        for (part, shard) in &keyspace.parts {
            let copy = shard.and_then(|shard| copies.get(&shard));
            let writer = folder.begin_recovered_copy(numbers.next().unwrap_or_default())?;
            let mut inspect = |page: &FetchRowsDone| {
                rows += page.rows.iter().filter(|row| !is_hidden(&row.key)).count() as u64;
                etcd |= page.rows.iter().any(|row| row.key == ETCD_MARKER);
            };
            shards.push(write(writer, &offline, part, copy, &mut inspect)?);
        }
        let RecoveredKeyspace { name, replicas, auto, .. } = keyspace;
        let history = keyspace.parts.iter().filter_map(|(_, shard)| Some(copies.get(&(*shard)?)?.history)).max();
        keyspaces.push(Keyspace {
            name: name.clone(),
            replicas: *replicas,
            auto: *auto,
            partition_by: keyspace.partition_by.clone(),
            history_ms: history.map(|setting| setting.keep_ms).filter(|ms| *ms > 0),
            quota_bytes: keyspace.quota_bytes,
            etcd,
            shards,
        });
    }
    let mut restore_point =
        RestorePoint::new(platform::unix_time().as_millis() as u64, keyspaces, access_tokens.as_deref());
    restore_point.unfinished = restores;
    MomentReader::check(&folder, &restore_point, &Cache::default())?;
    catalog.add(&restore_point)?;
    let to = args.to.display();
    let text = format!("recovered {rows} rows; start a new cluster, and restore them there: shkv restore {to}");
    let json = json!({
        "keyspaces": names, "rows": rows, "lost_shards": lost, "time": restore_point.time,
        "incomplete": unfinished::names(&restore_point.unfinished),
    });
    after_write(&text, print_result(output, &text, &json))
}

/// Returns the restore that may not have written all rows of a keyspace. One complete shard proves nothing here, because
/// the remaining replica of another shard may lack its last entries.
fn unfinished_restore(
    keyspace: &RecoveredKeyspace,
    copies: &BTreeMap<ShardId, ShardCopy>,
) -> Option<UnfinishedRestore> {
    let mut states = keyspace.parts.iter().filter_map(|(_, shard)| copies.get(&(*shard)?)?.restore.as_ref());
    let state = states.find(|state| !state.is_complete)?;
    Some(UnfinishedRestore { keyspace: keyspace.name.clone(), moment: state.moment.clone() })
}

/// Returns the data directories of nodes among `paths` and their direct subdirectories.
fn node_folders(paths: &[PathBuf]) -> Result<Vec<PathBuf>, String> {
    let is_node = |path: &Path| matches!(DataDirInfo::read(path), Ok(Some(_)) | Err(_));
    let mut all = Vec::new();
    for path in paths {
        if is_node(path) {
            all.push(path.clone());
            continue;
        }
        let subfolders = std::fs::read_dir(path).map_err(|error| format!("{}: {error}", path.display()))?;
        let mut subfolders: Vec<PathBuf> = subfolders.filter_map(|entry| Some(entry.ok()?.path())).collect();
        subfolders.retain(|path| path.is_dir() && is_node(path));
        if subfolders.is_empty() {
            return Err(format!("{} has no node's data", path.display()));
        }
        subfolders.sort_unstable();
        all.append(&mut subfolders);
    }
    all.sort_unstable();
    all.dedup();
    Ok(all)
}

/// Returns the keyspaces and access tokens in the system shard. Without the system shard, derives the keyspaces from the other
/// shards.
fn keyspaces_to_recover(
    offline: &OfflineCluster,
    copies: &BTreeMap<ShardId, ShardCopy>,
) -> Result<RecoverableData, String> {
    let mut rows = Vec::new();
    offline.read(ShardId::SYSTEM, |head, values| {
        for row in (Page { head, values }).rows() {
            let (head, value) = row.ok_or("the system shard is damaged")?;
            rows.extend(value.map(|value| (head.key.to_vec(), head.version, value.to_vec())));
        }
        Ok(())
    })?;
    let Some(OfflineState { map, auto, separators, quotas, tokens }) = decode(offline.cluster, rows.into_iter())?
    else {
        return Ok(RecoverableData { keyspaces: derive_keyspaces(copies), access_tokens: None, is_complete: false });
    };
    let recovered_keyspace = |info: &shkv_proto::map::KeyspaceInfo| RecoveredKeyspace {
        name: info.name.clone(),
        replicas: info.replicas,
        auto: auto.contains(&info.id),
        partition_by: separators.get(&info.id).cloned(),
        quota_bytes: quotas.get(&info.name).copied(),
        parts: map
            .shards_of(info.id)
            .map(|shard| (shard.part.clone(), Some(shard.id).filter(|id| copies.contains_key(id))))
            .collect(),
    };
    Ok(RecoverableData {
        keyspaces: map.keyspaces.iter().filter(|info| info.id != KeyspaceId::SYSTEM).map(recovered_keyspace).collect(),
        access_tokens: Some(tokens),
        is_complete: map.shards.iter().all(|shard| offline.has_majority(shard)),
    })
}

/// Derives keyspaces from their shards. The names of keyspaces and the boundaries of lost shards are in the system shard only.
fn derive_keyspaces(copies: &BTreeMap<ShardId, ShardCopy>) -> Vec<RecoveredKeyspace> {
    let mut all: BTreeMap<KeyspaceId, Vec<(Part, Option<ShardId>)>> = BTreeMap::new();
    for copy in copies.values().filter(|copy| copy.serves && copy.keyspace != KeyspaceId::SYSTEM) {
        all.entry(copy.keyspace).or_default().push((copy.part.clone(), Some(copy.shard)));
    }
    let recovered_keyspace = |(id, mut parts): (KeyspaceId, Vec<_>)| {
        let gaps = gaps(parts.iter().map(|(part, _)| part).collect());
        parts.extend(gaps.into_iter().map(|gap| (gap, None)));
        let name = if [KeyspaceId(1), FIRST_WITH_SLOTS].contains(&id) {
            DEFAULT_KEYSPACE.to_owned()
        } else {
            format!("keyspace-{id}")
        };
        RecoveredKeyspace { name, replicas: REPLICAS, auto: false, partition_by: None, quota_bytes: None, parts }
    };
    all.into_iter().map(recovered_keyspace).collect()
}

/// Returns the parts of a keyspace that `parts` does not cover.
fn gaps(mut parts: Vec<&Part>) -> Vec<Part> {
    parts.sort_by_key(|part| match part {
        Part::Hash { low, .. } => (*low, &[][..]),
        Part::Range { start, .. } => (0, &start[..]),
    });
    let mut gaps = Vec::new();
    // Start of the next part; `None` after the last key.
    let (mut hash, mut key) = (Some(0), Some(vec![]));
    for part in parts {
        match part {
            Part::Hash { low, high } => {
                if let Some(next) = hash.filter(|next| next < low) {
                    gaps.push(Part::Hash { low: next, high: low - 1 });
                }
                (hash, key) = (high.checked_add(1), None);
            }
            Part::Range { start, end } => {
                if let Some(next) = key.filter(|next| next < start) {
                    gaps.push(Part::Range { start: next, end: Some(start.clone()) });
                }
                (hash, key) = (None, end.clone());
            }
        }
    }
    gaps.extend(hash.filter(|_| key.is_none()).map(|low| Part::Hash { low, high: u64::MAX }));
    gaps.extend(key.filter(|_| hash.is_none()).map(|start| Part::Range { start, end: None }));
    gaps
}

/// Describes what can be recovered, and prompts for confirmation unless `--yes` is given.
fn confirm(output: Output, args: &Recover, summary: &str, is_complete: bool) -> Result<(), CliError> {
    let loss_text = match is_complete {
        true => "no acknowledged write is missing, and the cluster can also be started again with these nodes",
        false => "writes that only the lost nodes had are missing: the last ones, and maybe parts of the last batches",
    };
    if args.yes {
        if !is_complete {
            outcome::warn(output, loss_text);
        }
        return Ok(());
    }
    if !waiting::can_ask() {
        return Err(CliError::Usage(format!(
            "{summary}; {loss_text}; add --yes to write the backup to {}",
            args.to.display()
        )));
    }
    let question = format!("{summary}; {loss_text}.\nWrite the backup to {}?", args.to.display());
    let is_accepted = waiting::ask(&question).map_err(|error| CliError::Failed(error.to_string()))?;
    if is_accepted { Ok(()) } else { Err(CliError::Failed("nothing was written".into())) }
}

/// Writes the rows of a part, or an empty copy if all its replicas are lost. Calls `inspect` with each page.
fn write(
    mut writer: Writer,
    offline: &OfflineCluster,
    part: &Part,
    copy: Option<&ShardCopy>,
    inspect: &mut impl FnMut(&FetchRowsDone),
) -> Result<Shard, StorageError> {
    let revision = copy.map_or(0, |copy| copy.revision);
    let all = CopyProgress { copied_before: None, upto: revision, ..CopyProgress::default() };
    match copy {
        Some(copy) => offline.read(copy.shard, |head, values| {
            inspect(&head);
            writer
                .add(&Page { head: FetchRowsDone { progress: all.clone(), ..head }, values })
                .map_err(|error| error.text)
        })?,
        None => writer.add(&Page {
            head: FetchRowsDone {
                progress: all,
                rows: vec![],
                revision,
                clock_ms: 0,
                log_time_ms: 0,
                rows_scanned: 0,
                rows_total: 0,
            },
            values: bytes::Bytes::new(),
        })?,
    }
    writer.finish()?;
    Ok(Shard {
        part: part.clone(),
        revision,
        copy: writer.name.clone(),
        pages: writer.next,
        estimated_bytes: None,
        original_bytes: None,
        base_end: 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_between_shards_are_found() {
        let keys = [b"b".to_vec(), b"m".to_vec(), b"t".to_vec()];
        for all in [Part::hash_split(4), Part::by_ranges(&keys).unwrap()] {
            for present_bits in 1..16_usize {
                let is_present = |at: &usize| present_bits >> at & 1 == 1;
                let (present, lost): (Vec<usize>, Vec<usize>) = (0..4).partition(is_present);
                let gaps = gaps(present.iter().map(|at| &all[*at]).collect());
                let has = |part: &Part| gaps.iter().any(|gap| gap.overlaps(part));
                assert!(lost.iter().all(|at| has(&all[*at])) && !present.iter().any(|at| has(&all[*at])), "{gaps:?}");
            }
        }
    }
}

//! Clients that know a keyspace only by its name, as HTTP clients and commands do, while swaps, drops and restores replace its rows.
//!
//! A keyspace gets two rows. The hot one is written all the time, so that keyspaces would soon use the same versions for it. The cold one
//! is written once, with the id of its keyspace.

use super::keyspaces::{KeyspaceAdmin, NAMED_PREFIX, look_up};
use super::{Outcome, Shared};
use crate::sim::workload::connect;
use shkv_client::{Error, Keyspace, RefusalCode, Token, WatchEvent};
use shkv_proto::KeyspaceId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
/// Timeout of a call. It is short, because the keyspace may be closed or dropped.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which a watch is ended, and resumed by name.
const WATCH_TIME: Duration = Duration::from_millis(300);

fn cold_key() -> String {
    format!("{NAMED_PREFIX}cold")
}

/// The versions that a client has seen under one name.
#[derive(Default)]
struct SeenVersions {
    /// The keyspace in which each version of a key was seen.
    owners: BTreeMap<(String, u64), KeyspaceId>,
    /// The last version of each row.
    last: BTreeMap<(KeyspaceId, String), u64>,
}

impl SeenVersions {
    /// Records a version. Returns a violation if it identifies two rows, or is lower than an earlier version of its row.
    fn record(&mut self, keyspace: KeyspaceId, key: &str, version: u64) -> Result<(), String> {
        let owner = *self.owners.entry((key.to_owned(), version)).or_insert(keyspace);
        if owner != keyspace {
            return Err(format!("{key} has version {version} in keyspace {owner}, and in keyspace {keyspace}"));
        }
        match self.last.insert((keyspace, key.to_owned()), version) {
            Some(last) if last > version => Err(format!("the version of {key} went back from {last} to {version}")),
            Some(_) | None => Ok(()),
        }
    }
}

/// Writes and reads the rows of a name, and checks their versions, until the phase ends.
pub(super) async fn write(admin: Arc<KeyspaceAdmin>, name: &str) {
    let shared = &admin.shared;
    let client = connect(&shared.addrs).await;
    let mut seen = SeenVersions::default();
    while shared.pause(20..150).await {
        let Some((id, keyspace)) = look_up(&client, name).await else { continue };
        if admin.wants_empty.load(Ordering::Relaxed) {
            continue;
        }
        match access_rows(id, &keyspace).await {
            Ok(versions) => {
                if let Err(text) = versions.iter().try_for_each(|(key, version)| seen.record(id, key, *version)) {
                    return shared.report(format!("{name}: {text}"));
                }
            }
            Err(error) if error.code() == Some(RefusalCode::DiskFull) => shared.count(Outcome::DiskFull),
            Err(_) => {}
        }
    }
}

/// Returns the keys of both rows with their current versions.
async fn access_rows(id: KeyspaceId, keyspace: &Keyspace) -> Result<[(String, u64); 2], Error> {
    let cold_version = match keyspace.get(cold_key()).deadline(CALL_TIMEOUT).await? {
        Some(row) => row.version,
        None => keyspace.put(cold_key(), id.to_string()).if_absent().deadline(CALL_TIMEOUT).await?.version,
    };
    let hot_key = format!("{NAMED_PREFIX}hot");
    let hot_version = keyspace.put(&hot_key, id.to_string()).deadline(CALL_TIMEOUT).await?.version;
    Ok([(cold_key(), cold_version), (hot_key, hot_version)])
}

/// Keeps a copy of the rows of a name by a watch that is resumed again and again, until the phase ends. Whenever the watch is ready,
/// the copy must have no row of another keyspace.
pub(super) async fn watch(shared: Arc<Shared>, name: &str) {
    let client = connect(&shared.addrs).await;
    let mut token: Option<Token> = None;
    let mut copy = BTreeMap::new();
    while shared.pause(0..300).await {
        let Some((id, keyspace)) = look_up(&client, name).await else { continue };
        let mut watch = keyspace.watch(..).prefix(NAMED_PREFIX).initial();
        match &token {
            Some(token) => watch = watch.from(token),
            None => copy.clear(),
        }
        let mut events = watch.events();
        let until = tokio::time::Instant::now() + WATCH_TIME;
        while let Ok(Ok(event)) = tokio::time::timeout_at(until, events.next()).await {
            match event {
                WatchEvent::Change(change) => drop(copy.insert(change.key, change.value)),
                WatchEvent::Ready if copy.values().flatten().any(|value| *value != id.to_string()) => {
                    return shared.report(format!("{name}: a watch of keyspace {id} from {token:?} has kept {copy:?}"));
                }
                WatchEvent::Ready => {}
                _ => copy.clear(),
            }
            token = events.token();
        }
    }
}

//! Stores the stage of a migration in the cluster, with a mark by which a later run notices that the copy was used.
//!
//! Its keyspace has the row `from`, and a row `to/SERVER` for each target. All functions block the thread.

#![expect(clippy::disallowed_methods, reason = "draws the id of a run")]

use super::command::{Failure, Result, quoted};
use super::server::Server;
use super::stages::{Direction, Stage, Usage};
use super::writers::WriteCounter;
use crate::connection::open_or_create_internal;
use bytes::Bytes;
use rand::RngExt;
use serde::{Deserialize, Serialize};
use shkv_client::connection::RequestOptions;
use shkv_client::{Client, Error, Keyspace};
use shkv_proto::KeyspaceId;
use shkv_proto::map::Part;
use shkv_proto::message::Scan;
use shkv_proto::reserved::{self, REDIS_DATABASES, REDIS_MIGRATIONS};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::runtime::Handle;

const INWARD_KEY: &str = "from";
const OUTWARD_PREFIX: &str = "to/";
/// Time for which a shard may take to report its revision.
const REVISION_TIME_MAX: Duration = Duration::from_secs(10);

/// A row, as JSON. Later releases may add fields.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Record {
    server: String,
    /// The ids of its processes and of its data, by which it is recognised at another address.
    ids: BTreeSet<String>,
    pub stage: Stage,
    /// Identifies the process that may write to the target.
    run: u64,
    mark: Mark,
}

/// The state of a copy after the last write of its migration.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Mark {
    /// The migration is writing to this cluster, or was killed while it did.
    Writing,
    /// For this cluster. `keys` is set only if none expires.
    Revisions { databases: BTreeMap<String, Revisions>, keys: Option<u64> },
    /// For a Redis: its processes, and the number of their writing commands, including any in flight.
    Calls { run_ids: Vec<String>, calls: RangeInclusive<u64> },
    /// Another client has written during the migration; with the evidence.
    Written(String),
}

/// The revisions of a keyspace's shards. A key keeps its version in a reshard, and any write gives it a higher one.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Revisions {
    keyspace: KeyspaceId,
    shards: Vec<(Part, u64)>,
}

/// Reads and writes the records for one other server.
pub struct Recorder {
    client: Client,
    pub direction: Direction,
    server: String,
    ids: BTreeSet<String>,
    /// The key of the row of this run.
    key: Bytes,
    /// `None` before the start, or if the cluster refuses to store the record.
    own: Option<(Keyspace, Record)>,
}

fn block_on<T>(call: impl Future<Output = std::result::Result<T, Error>>) -> Result<T> {
    Handle::current().block_on(Box::pin(call)).map_err(|error| {
        let text = format!("the record of the migration: {error}");
        match error {
            Error::Refused { .. } | Error::Condition { .. } => Failure::Fatal(text),
            Error::Unavailable { .. } | Error::Unknown { .. } => Failure::Busy(text),
        }
    })
}

impl Recorder {
    pub fn new(client: Client, direction: Direction, server: String) -> Self {
        let key =
            if direction == Direction::From { INWARD_KEY.into() } else { format!("{OUTWARD_PREFIX}{server}").into() };
        Self { client, direction, server, ids: BTreeSet::new(), key, own: None }
    }

    /// Reads the ids of the other server. A replica has the id of its master's data.
    pub fn identify(&mut self, other: &mut Server) -> Result<()> {
        self.ids.extend(other.info("server", "run_id")?);
        self.ids.extend(other.info("replication", "master_replid")?);
        self.ids.extend(other.shkv_cluster.clone());
        self.ids.retain(|id| id.contains(|digit| digit != '0')); // some servers have no real ones
        Ok(())
    }

    /// Returns the record of the last migration with the other server in a direction.
    pub fn find(&mut self, direction: Direction) -> Result<Option<Record>> {
        let found = block_on(async {
            if self.client.newest_map().await?.keyspace(REDIS_MIGRATIONS).is_none() {
                return Ok(None);
            }
            let prefix = if direction == Direction::From { INWARD_KEY } else { OUTWARD_PREFIX };
            let mut rows = self.client.keyspace(REDIS_MIGRATIONS).await?.scan(..).prefix(prefix).rows();
            while let Some(row) = rows.next().await? {
                // Without a record, a copy deletes nothing.
                if let Ok(record) = serde_json::from_slice::<Record>(&row.value)
                    && (record.server == self.server || !record.ids.is_disjoint(&self.ids))
                {
                    return Ok(Some((row.key, record)));
                }
            }
            Ok(None)
        })?;
        let Some((key, record)) = found else { return Ok(None) };
        if direction == self.direction && self.own.is_none() {
            self.key = key;
        }
        Ok(Some(record))
    }

    /// Replaces the record. An earlier run that is still active stops before its next write.
    pub fn start(&mut self, target: &mut Server) -> Result<()> {
        let mark = match self.direction {
            Direction::From => Mark::Writing,
            Direction::To => calls_mark(target, &mut WriteCounter::default())?,
        };
        let record = Record {
            server: self.server.clone(),
            ids: self.ids.clone(),
            stage: Stage::Copying,
            run: rand::rng().random(),
            mark,
        };
        let keyspace = block_on(async {
            let keyspace = open_or_create_internal(&self.client, REDIS_MIGRATIONS).await?;
            keyspace.put(&self.key, encode(&record)).await?;
            Ok(keyspace)
        })?;
        self.own = Some((keyspace, record));
        Ok(())
    }

    pub fn set_stage(&mut self, stage: Stage) -> Result<()> {
        self.update(|record| record.stage = stage)
    }

    pub fn set_written(&mut self, evidence: &str) -> Result<()> {
        self.update(|record| record.mark = Mark::Written(evidence.to_owned()))
    }

    /// Records that commands are about to be sent, so that they do not look like clients' writes after a kill.
    pub fn announce(&mut self, commands: u64) -> Result<()> {
        self.update(|record| match &mut record.mark {
            Mark::Revisions { .. } => record.mark = Mark::Writing,
            Mark::Calls { calls, .. } => *calls = *calls.start()..=calls.end() + commands,
            Mark::Writing | Mark::Written(_) => {}
        })
    }

    /// Marks the present state of the target. No write of the migration may be in flight.
    pub fn mark(&mut self, target: &mut Server, writes: &mut WriteCounter, has_expiries: bool) -> Result<()> {
        let mark = match self.own.as_ref().map(|(_, record)| &record.mark) {
            None | Some(Mark::Written(_) | Mark::Revisions { .. }) => return Ok(()),
            Some(Mark::Calls { calls, .. }) if calls.start() == calls.end() => return Ok(()),
            Some(Mark::Calls { .. }) => calls_mark(target, writes)?,
            Some(Mark::Writing) => {
                let keys = if has_expiries { None } else { Some(target.key_count()?) };
                Mark::Revisions { databases: block_on(self.revisions())?, keys }
            }
        };
        self.update(|record| record.mark = mark)
    }

    /// Returns what other clients have done to the target since its record was written.
    pub fn usage(&self, record: &Record, target: &mut Server) -> Result<Usage> {
        Ok(match &record.mark {
            Mark::Writing => Usage::Unchanged,
            Mark::Written(evidence) => Usage::Written(evidence.clone()),
            Mark::Revisions { databases, keys } => match block_on(self.newer_key(databases))? {
                Some(key) if keys.is_some() => Usage::Written(format!("{key} was written since it was made")),
                Some(key) => Usage::Written(format!("{key} was written, or lost an expired field, since it was made")),
                None if Some(target.key_count()?) < *keys => {
                    Usage::Written("keys were deleted since it was made".into())
                }
                None => Usage::Unchanged,
            },
            Mark::Calls { run_ids, calls } => {
                let now: u64 = WriteCounter::default().read(target)?.values().sum();
                if target.info("server", "run_id")? != *run_ids || now < *calls.start() || now == 0 {
                    Usage::Unknown
                } else if now > *calls.end() {
                    Usage::Written(format!("it has executed {} writes since it was made", now - calls.end()))
                } else {
                    Usage::Unchanged
                }
            }
        })
    }

    /// Changes the record of this run. Fails if another run has replaced it.
    fn update(&mut self, change: impl FnOnce(&mut Record)) -> Result<()> {
        let key = &self.key;
        let Some((keyspace, own)) = &mut self.own else { return Ok(()) };
        let row = block_on(keyspace.get(key).into_future())?;
        let stored = row.and_then(|row| Some((serde_json::from_slice::<Record>(&row.value).ok()?, row.version)));
        let Some((stored, version)) = stored.filter(|(stored, _)| stored.run == own.run) else {
            return Err(Failure::Fatal("another migration to the same target has started".into()));
        };
        change(own);
        if *own == stored {
            return Ok(());
        }
        let written = block_on(async {
            match keyspace.put(key, encode(own)).if_version(version).await {
                // A full cluster can still be copied. The old mark makes a later run ask.
                Err(Error::Refused { .. }) if self.direction == Direction::To => Ok(()),
                written => written.map(drop),
            }
        });
        written.inspect_err(|_| *own = stored)
    }

    async fn revisions(&self) -> std::result::Result<BTreeMap<String, Revisions>, Error> {
        let map = self.client.newest_map().await?;
        let connection = self.client.connection();
        let mut databases = BTreeMap::new();
        for keyspace in REDIS_DATABASES.iter().filter_map(|name| map.keyspace(name)) {
            let scan = Scan { keys_only: true, rows_max: 1, ..Scan::range(keyspace.id, vec![], None) };
            let mut shards = Vec::new();
            for shard in map.shards_of(keyspace.id) {
                let page = connection.scan(&scan, Some(shard.id), &RequestOptions::within(REVISION_TIME_MAX)).await?;
                shards.push((shard.part.clone(), page.revision));
            }
            databases.insert(keyspace.name.clone(), Revisions { keyspace: keyspace.id, shards });
        }
        Ok(databases)
    }

    /// Names a key that was written after these revisions. They also rise when keys expire.
    async fn newer_key(&self, marked: &BTreeMap<String, Revisions>) -> std::result::Result<Option<String>, Error> {
        for (name, current) in self.revisions().await?.iter().filter(|(name, it)| marked.get(*name) != Some(it)) {
            let shards = marked.get(name).filter(|it| it.keyspace == current.keyspace).map_or(&[][..], |it| &it.shards);
            let mut rows = self.client.keyspace(name).await?.with_pages().scan(..).keys_only().rows();
            while let Some(row) = rows.next().await? {
                let revision = shards.iter().find(|(part, _)| part.has_key(current.keyspace, &row.key)).map(|it| it.1);
                if Some(row.version) > revision && !row.key.starts_with(reserved::PREFIX) {
                    return Ok(Some(format!("{} in keyspace {name}", quoted(&row.key))));
                }
            }
        }
        Ok(None)
    }
}

fn calls_mark(target: &mut Server, writes: &mut WriteCounter) -> Result<Mark> {
    let calls = writes.read(target)?.values().sum();
    Ok(Mark::Calls { run_ids: target.info("server", "run_id")?, calls: calls..=calls })
}

fn encode(record: &Record) -> Vec<u8> {
    serde_json::to_vec(record).expect("its maps have strings as keys")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_has_its_stored_form() {
        for mark in [
            r#""writing""#,
            r#"{"revisions":{"databases":{"db1":{"keyspace":2,"shards":[[{"Hash":{"low":0,"high":9}},7]]}},"keys":3}}"#,
            r#"{"calls":{"run_ids":["a"],"calls":{"start":4,"end":5}}}"#,
            r#"{"written":"1 SET"}"#,
        ] {
            let row = format!(r#"{{"server":"old:6379","ids":["b"],"stage":"cut_over","run":1,"mark":{mark}}}"#);
            assert_eq!(encode(&serde_json::from_str(&row).unwrap()), row.as_bytes());
        }
    }
}

//! The requests by which a [backup](crate::backup) reads shards.
//!
//! A copy of a shard is a sequence of pages, which have further rows, or later states of the rows of earlier pages. A [`Moment`] defines the
//! revision at which the copy ends. Only `shkv` itself uses this module, so its API may change with every release.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines; starts timers: between attempts")]

use crate::call::span_of;
use crate::client::Client;
use crate::connection::{Request, RequestOptions, RequestTarget, Response, SNAPSHOT_TTL_DEFAULT};
use crate::error::Error;
use crate::token::Consistency;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shkv_net::platform;
use shkv_proto::codec;
use shkv_proto::frame::Kind;
use shkv_proto::ids::{KeyspaceId, ShardId, SnapshotId};
use shkv_proto::map::{Map, ShardInfo};
use shkv_proto::message::{CopiedRow, CopyProgress, FetchRowsDone};
use shkv_proto::message::{RecordBackup, RefusalCode, SnapshotPurpose};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Timeout of a request, including its retries.
pub(crate) const PAGE_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum time to take a snapshot.
const MOMENT_TIME_MAX: Duration = Duration::from_secs(60);
/// Timeout of one request for a snapshot.
const SNAPSHOT_TIME_MAX: Duration = Duration::from_secs(10);
/// Delay before a retry. Between attempts to take a snapshot, it doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum delay between attempts to take a snapshot.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// Time to live of the snapshot of a backup, which renews it.
pub(crate) const SNAPSHOT_KEEP_MS: u32 = SNAPSHOT_TTL_DEFAULT.as_millis() as u32;

/// A page of a copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// The rows, in the order in which they must be applied, and the state of the copy after them.
    pub head: FetchRowsDone,
    /// The concatenated values of the rows.
    pub values: Bytes,
}

impl Page {
    /// Returns a page without rows.
    #[must_use]
    pub fn empty(progress: CopyProgress) -> Self {
        let revision = progress.upto;
        let head = FetchRowsDone {
            progress,
            rows: vec![],
            revision,
            clock_ms: 0,
            log_time_ms: 0,
            rows_scanned: 0,
            rows_total: 0,
        };
        Self { head, values: Bytes::new() }
    }

    /// Returns whether the copy is complete with this page, and includes all changes up to `revision`.
    #[must_use]
    pub fn reaches(&self, revision: u64) -> bool {
        self.head.progress.copied_before.is_none() && self.head.progress.upto >= revision
    }

    /// Returns the rows with their values. A deleted row has no value. An item is `None` if the page is damaged.
    pub fn rows(&self) -> impl Iterator<Item = Option<(&CopiedRow, Option<Bytes>)>> {
        let mut values = self.values.clone();
        self.head.rows.iter().map(move |row| {
            let Some(length) = row.value_bytes.map(|bytes| bytes as usize) else { return Some((row, None)) };
            (length <= values.len()).then(|| (row, Some(values.split_to(length))))
        })
    }
}

/// The state of the whole cluster at one instant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Moment {
    /// Its time, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The map at that time.
    pub map: Map,
    /// The revision of each of the [`shards`] of the map, except in omitted keyspaces.
    pub revisions: BTreeMap<ShardId, u64>,
}

/// Returns the shards that currently serve a keyspace. Omits the system shard, and reshard sources and targets that are not serving.
pub fn shards(map: &Map) -> impl Iterator<Item = &ShardInfo> {
    map.shards.iter().filter(|info| info.keyspace != KeyspaceId::SYSTEM && !map.is_retired(info))
}

/// Sends a request to one shard, and retries it until the timeout. The request must be idempotent.
pub(crate) async fn call_shard<Q: Serialize + Sync, A: DeserializeOwned>(
    client: &Client,
    kind: Kind,
    shard: (KeyspaceId, ShardId),
    head: &Q,
    timeout: Duration,
) -> Result<Response<A>, Error> {
    let consistency = if kind == Kind::CopyAt { Consistency::Eventual } else { Consistency::Linearizable };
    let head = |_, _| codec::encode(head);
    let request = Request::new(kind, shard.0, RequestTarget::Shard(shard.1), &head);
    Ok(client.connection().call(&request, &RequestOptions::within(timeout).with(consistency)).await?)
}

impl Client {
    /// Fetches the current map.
    ///
    /// # Errors
    /// [`Error::Refused`] and [`Error::Unavailable`].
    pub async fn newest_map(&self) -> Result<Map, Error> {
        let (epoch, deadline) = (self.inner().view().routes.map().epoch, span_of(PAGE_TIME_MAX).deadline);
        loop {
            match self.inner().fetch_map(epoch, deadline).await {
                Err(Error::Unavailable { .. }) if Instant::now() + RETRY_DELAY < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                fetched => return fetched.map(|()| self.inner().view().routes.map().clone()),
            }
        }
    }

    /// Tells the cluster that a backup has stored a moment, for the metric of its age.
    ///
    /// # Errors
    /// [`Error::Refused`]; [`Error::Unavailable`].
    pub async fn record_backup(&self, record: RecordBackup) -> Result<(), Error> {
        self.call_balancer(Kind::RecordBackup, &record).await
    }

    /// Takes a snapshot of all keyspaces except `omitted`. Returns its moment, and its id unless there is no keyspace.
    pub(crate) async fn find_moment(
        &self,
        omitted: &BTreeSet<KeyspaceId>,
    ) -> Result<(Moment, Option<SnapshotId>), Error> {
        let (until, mut delay) = (Instant::now() + MOMENT_TIME_MAX, RETRY_DELAY);
        loop {
            let map = self.newest_map().await?;
            let found = match self.snapshot_moment(&map, omitted).await {
                Err(Error::Refused { code: RefusalCode::UnknownKeyspace, text }) => Err(Error::Unavailable { text }),
                found => found,
            };
            let why = match found {
                // A keyspace created meanwhile may have rows already.
                Ok(moment) if self.newest_map().await?.epoch == map.epoch => return Ok(moment),
                Ok(_) => "the map has changed".into(),
                Err(Error::Unavailable { text }) => text,
                Err(error) => return Err(error),
            };
            if Instant::now() + delay >= until {
                return Err(Error::Unavailable { text: format!("no snapshot was taken: {why}") });
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(RETRY_DELAY_MAX);
        }
    }

    async fn snapshot_moment(
        &self,
        map: &Map,
        omitted: &BTreeSet<KeyspaceId>,
    ) -> Result<(Moment, Option<SnapshotId>), Error> {
        let keyspaces: Vec<_> = map.keyspaces.iter().map(|info| info.id).filter(|id| !omitted.contains(id)).collect();
        if keyspaces.is_empty() {
            let unix_ms = platform::unix_time().as_millis() as u64;
            return Ok((Moment { unix_ms, map: map.clone(), revisions: BTreeMap::new() }, None));
        }
        let options = RequestOptions::within(SNAPSHOT_TIME_MAX);
        let purpose = SnapshotPurpose::Copy { keep_ms: SNAPSHOT_KEEP_MS };
        let done = self.connection().take_snapshot(&keyspaces, purpose, &options).await?;
        let revisions = BTreeMap::from_iter(done.revisions);
        let expected = shards(map).filter(|info| !omitted.contains(&info.keyspace)).map(|info| info.id);
        if !revisions.keys().copied().eq(expected) {
            return Err(Error::unavailable("a node has another map"));
        }
        let moment = Moment { unix_ms: done.unix_ms, map: map.clone(), revisions };
        Ok((moment, Some(done.id)))
    }
}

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
use shkv_net::task::boxed;
use shkv_proto::codec;
use shkv_proto::frame::Kind;
use shkv_proto::ids::{KeyspaceId, ShardId, SnapshotId};
use shkv_proto::limits::WRITE_PAUSE_MS_MAX;
use shkv_proto::map::{Map, ShardInfo};
use shkv_proto::message::{CopiedRow, CopyProgress, CopyRows, FetchRowsDone, PauseWrites, PauseWritesDone};
use shkv_proto::message::{RecordBackup, RefusalCode, SnapshotPurpose};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Timeout of a request, including its retries.
pub(crate) const PAGE_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum time to find a moment without writes.
const MOMENT_TIME_MAX: Duration = Duration::from_secs(60);
/// Timeout of one request for a snapshot.
const SNAPSHOT_TIME_MAX: Duration = Duration::from_secs(10);
/// Delay before a retry. Between attempts to pause writes, it doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum delay between attempts to pause writes.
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
    let consistency =
        if matches!(kind, Kind::CopyRows | Kind::CopyAt) { Consistency::Eventual } else { Consistency::Linearizable };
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

    /// Returns the next page of a shard's rows. `progress` is the state of the copy after the last page.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`RefusalCode::Forgotten`] if the shard must be copied again from the
    /// beginning; other refusals; [`Error::Unavailable`], also if a reshard has replaced the shard.
    pub async fn copy_rows(&self, shard: (KeyspaceId, ShardId), progress: &CopyProgress) -> Result<Page, Error> {
        let request = CopyRows { keyspace: shard.0, progress: progress.clone() };
        let response = call_shard(self, Kind::CopyRows, shard, &request, PAGE_TIME_MAX).await?;
        Ok(Page { head: response.head, values: response.tail })
    }

    /// Finds a moment with all or nothing of each transaction, by a snapshot that keeps no rows. Below feature level 4 it pauses clients'
    /// writes instead, for up to 100 ms in each attempt.
    ///
    /// # Errors
    /// [`Error::Refused`]; [`Error::Unavailable`] if every attempt within a minute fails, because a shard has no leader or always has
    /// unfinished transactions.
    pub async fn moment(&self) -> Result<Moment, Error> {
        self.moment_without(&BTreeSet::new()).await
    }

    /// Like [`Client::moment`], but ignores the shards of some keyspaces.
    ///
    /// # Errors
    /// The same as for [`Client::moment`].
    pub async fn moment_without(&self, omitted: &BTreeSet<KeyspaceId>) -> Result<Moment, Error> {
        Ok(self.find_moment(omitted, SnapshotPurpose::Backup).await?.0)
    }

    /// Tells the cluster that a backup has stored a moment, for the metric of its age.
    ///
    /// # Errors
    /// [`Error::Refused`], also below feature level 6; [`Error::Unavailable`].
    pub async fn record_backup(&self, record: RecordBackup) -> Result<(), Error> {
        self.call_balancer(Kind::RecordBackup, &record).await
    }

    /// Returns a moment, and its snapshot if `purpose` keeps one.
    pub(crate) async fn find_moment(
        &self,
        omitted: &BTreeSet<KeyspaceId>,
        purpose: SnapshotPurpose,
    ) -> Result<(Moment, Option<SnapshotId>), Error> {
        let (until, mut delay) = (Instant::now() + MOMENT_TIME_MAX, RETRY_DELAY);
        loop {
            let map = self.newest_map().await?;
            let found = match self.snapshot_moment(&map, omitted, purpose).await {
                Err(Error::Refused { code: RefusalCode::Unsupported, .. }) => {
                    let found = self.try_moment(&map, omitted).await;
                    self.pause_writes(&map, omitted, Duration::ZERO).await.ok(); // ends the pause; if this fails, the pause times out
                    found.map(|moment| (moment, None))
                }
                Err(Error::Refused { code: RefusalCode::UnknownKeyspace, text }) => Err(Error::Unavailable { text }),
                found => found,
            };
            let why = match found {
                // A keyspace created during the pause may have rows already.
                Ok(moment) if self.newest_map().await?.epoch == map.epoch => return Ok(moment),
                Ok(_) => "the map has changed".into(),
                Err(Error::Unavailable { text }) => text,
                Err(error) => return Err(error),
            };
            if Instant::now() + delay >= until {
                return Err(Error::Unavailable { text: format!("found no moment without writes: {why}") });
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(RETRY_DELAY_MAX);
        }
    }

    async fn snapshot_moment(
        &self,
        map: &Map,
        omitted: &BTreeSet<KeyspaceId>,
        purpose: SnapshotPurpose,
    ) -> Result<(Moment, Option<SnapshotId>), Error> {
        let keyspaces: Vec<_> = map.keyspaces.iter().map(|info| info.id).filter(|id| !omitted.contains(id)).collect();
        if keyspaces.is_empty() {
            return Ok((self.try_moment(map, omitted).await?, None));
        }
        let options = RequestOptions::within(SNAPSHOT_TIME_MAX);
        let done = self.connection().take_snapshot(&keyspaces, purpose, &options).await?;
        let revisions = BTreeMap::from_iter(done.revisions);
        let expected = shards(map).filter(|info| !omitted.contains(&info.keyspace)).map(|info| info.id);
        if !revisions.keys().copied().eq(expected) {
            return Err(Error::unavailable("a node has another map"));
        }
        let moment = Moment { unix_ms: done.unix_ms, map: map.clone(), revisions };
        Ok((moment, (purpose != SnapshotPurpose::Backup).then_some(done.id)))
    }

    /// Reads the revisions of all shards until two consecutive results are equal: between the two reads, all shards were at these revisions
    /// simultaneously. No transaction is half applied then, because reading a revision waits until the shard has no locks.
    async fn try_moment(&self, map: &Map, omitted: &BTreeSet<KeyspaceId>) -> Result<Moment, Error> {
        let until = Instant::now() + Duration::from_millis(u64::from(WRITE_PAUSE_MS_MAX));
        let mut before = None;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(Error::Unavailable { text: "writes did not stop in time".into() });
            }
            let revisions = self.pause_writes(map, omitted, left).await?;
            let unix_ms = platform::unix_time().as_millis() as u64;
            match before.replace((revisions, unix_ms)) {
                Some((revisions, unix_ms)) if before.as_ref().is_some_and(|(now, _)| *now == revisions) => {
                    return Ok(Moment { unix_ms, map: map.clone(), revisions });
                }
                Some(_) | None => {}
            }
        }
    }

    /// Pauses clients' writes for up to `time`, or ends the pause if `time` is zero. Returns the revisions of all shards.
    async fn pause_writes(
        &self,
        map: &Map,
        omitted: &BTreeSet<KeyspaceId>,
        time: Duration,
    ) -> Result<BTreeMap<ShardId, u64>, Error> {
        let (mut requests, mut revisions) = (JoinSet::new(), BTreeMap::new());
        for info in shards(map).filter(|info| !omitted.contains(&info.keyspace)) {
            let (client, shard) = (self.clone(), (info.keyspace, info.id));
            let request = PauseWrites { pause_ms: time.as_millis() as u32 };
            let timeout = time.max(Duration::from_millis(u64::from(WRITE_PAUSE_MS_MAX)));
            requests.spawn(boxed(async move {
                let response =
                    call_shard::<_, PauseWritesDone>(&client, Kind::PauseWrites, shard, &request, timeout).await?;
                Ok::<_, Error>((shard.1, response.head.revision))
            }));
        }
        while let Some(response) = requests.join_next().await {
            let revision = response.map_err(|error| Error::Unavailable { text: error.to_string() })?;
            revisions.extend([revision?]);
        }
        Ok(revisions)
    }
}

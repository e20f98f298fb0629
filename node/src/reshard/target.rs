//! The target side of a reshard: the leader of a new shard copies its rows from the source shards.

#![expect(
    clippy::disallowed_methods,
    reason = "starts tasks: one for each source; reads the clock: for deadlines and pauses"
)]

use crate::copies::pause_after_storing;
use crate::machine::{ReshardPage, ReshardStart, WriteKind, check_key};
use crate::reads::copy::SourcePage;
use crate::reads::read_blocking;
use crate::reads::scan::read_page_blocking;
use crate::replica_view::ReplicaView;
use crate::rows::page::PageLimits;
use crate::rows::reshard_target::ReshardTarget;
use crate::shared::Shared;
use crate::targets::TargetProgress;
#[cfg(debug_assertions)]
use crate::testing::faults;
use crate::txn::call;
use bytes::Bytes;
use shkv_net::agreed_time;
use shkv_net::distance::{self, PeerTime};
use shkv_net::task::boxed;
use shkv_proto::codec;
use shkv_proto::limits::{PAGE_BYTES_MAX, PAGE_ROWS_MAX};
use shkv_proto::map::ShardInfo;
use shkv_proto::message::{
    CopiedRow, CopyProgress, CopyShards, CopyShardsDone, EMPTYING, FROM_LEADER, Failure, FetchRows, FetchRowsDone,
    RefusalCode, Scan,
};
use shkv_proto::{Kind, ShardId};
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Timeout of a request to a source, and of the proposal that stores the response.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
/// Timeout of the requests that go to all voters of a source if its leader no longer has the changes. A voter's node may be down without
/// having closed its connections.
const REPLICAS_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(2), 8);
/// Interval at which changes are fetched once all rows are copied.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(50);
/// Pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Pause after a failure when the source is closed, and clients wait for the target to open.
const RETRY_PAUSE_CLOSING: Duration = Duration::from_millis(5);
/// The pause of a copy beside writers, as a multiple of the time in which its last page was committed. It also covers
/// the later flush of these rows, which takes about twice that time.
const PAUSE_FACTOR: f32 = 3.0;

/// Handles a [`CopyShards`]: turns a new shard into a reshard target, starts copying, and returns the progress. This node must lead the
/// shard. Idempotent.
///
/// # Errors
/// [`Failure::NotLeader`] and [`Failure::WrongShard`]; a refusal if the shard already has rows.
pub async fn take_over(
    shared: &Arc<Shared>,
    shard: ShardId,
    request: CopyShards,
    tail: &[u8],
) -> Result<CopyShardsDone, Failure> {
    let replica_view = shared.replica_view(shard).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    let not_leader = || Failure::NotLeader { hint: replica_view.leader().filter(|node| *node != shared.peers.me()) };
    replica_view.term().ok_or_else(not_leader)?;
    let is_target = replica_view.view.read().state.reshard_target.is_some();
    if replica_view.keyspace() == request.keyspace && !is_target {
        return Ok(CopyShardsDone { is_ready: true, is_open: true, ..CopyShardsDone::default() });
    }
    if !is_target {
        let head = codec::encode(&ReshardStart { keyspace: request.keyspace, from: request.from });
        let head = head.map_err(|error| Failure::malformed(&error))?.into();
        let tail = if tail == EMPTYING { EMPTYING.into() } else { Bytes::new() };
        call::propose(shared, shard, WriteKind::ReshardBegin, head, tail, None).await?;
        if replica_view.view.read().state.reshard_target.is_none() {
            let text = format!("shard {shard} already has rows, and cannot become the target of a reshard");
            return Err(Failure::refusal(RefusalCode::Conflict, text));
        }
    }
    start(shared, shard);
    let progress = shared.reshard_targets.active.lock().get(&shard).cloned();
    Ok(progress.map_or_else(CopyShardsDone::default, |progress| progress.status(Instant::now())))
}

/// Starts the task that copies rows to a target, if this node leads the shard and the task is not running in this term.
pub fn start(shared: &Arc<Shared>, shard: ShardId) {
    let mut tasks = shared.reshard_targets.active.lock();
    // The term is read under the lock: otherwise a call that has read an older term could replace the task of a newer one.
    let Some(replica_view) = shared.replica_view(shard) else { return };
    let Some(term) = replica_view.term() else { return };
    if tasks.get(&shard).is_some_and(|progress| progress.term == term) {
        return;
    }
    let view = replica_view.view.read();
    let sources = view.state.reshard_target.iter().flat_map(|target| target.from.keys().copied());
    let progress = Arc::new(TargetProgress::new(term, view.base.len() + view.active.live() as u64, sources));
    let is_emptying = view.state.is_emptying;
    drop(view);
    let replaced = tasks.insert(shard, progress.clone());
    debug_assert!(replaced.is_none_or(|replaced| replaced.term < term), "shard {shard} has a newer copier");
    drop(tasks);
    let copier = Arc::new(Copier { shared: shared.clone(), replica_view, progress, is_emptying });
    tokio::spawn(boxed(async move {
        copier.run().await;
        let mut tasks = copier.shared.reshard_targets.active.lock();
        if tasks.get(&shard).is_some_and(|progress| Arc::ptr_eq(progress, &copier.progress)) {
            tasks.remove(&shard);
        }
    }));
}

/// Copies rows to one reshard target, on its leader and during one term.
///
/// The progress of each source is part of the target's replicated state ([`ReshardTarget`]). This task only advances it.
///
/// # Invariants
/// * A shard has at most one copier per term, and a copier stops when its term ends.
/// * A source that was copied completely is not read again.
/// * The target opens only when all sources were copied completely.
struct Copier {
    shared: Arc<Shared>,
    replica_view: Arc<ReplicaView>,
    progress: Arc<TargetProgress>,
    /// Whether the rows of clients are left out.
    is_emptying: bool,
}

/// Options of a request to a source.
#[derive(Clone, Copy, Debug)]
struct FetchOptions {
    /// Whether to close the source to writes.
    close: bool,
    /// Whether the response may have further rows, and not only changes of the rows that were copied before.
    include_rows: bool,
}

/// The response of a source.
struct FetchedPage {
    page: SourcePage,
    /// The progress from which it was requested.
    requested: CopyProgress,
    is_from_leader: bool,
}

impl Copier {
    /// Copies everything from all sources and opens the shard. Returns early if this node stops leading the shard; the next leader
    /// continues.
    async fn run(self: &Arc<Self>) {
        let Some(target) = self.target() else { return };
        let mut sources = JoinSet::new();
        for source in target.from.into_keys() {
            let copier = self.clone();
            sources.spawn(boxed(async move { copier.copy_source(source).await }));
        }
        while let Some(has_all) = sources.join_next().await {
            if !has_all.unwrap_or(false) {
                return;
            }
        }
        let (shared, shard) = (&self.shared, self.replica_view.shard);
        while self.leads()
            && let Some(target) = self.target()
        {
            debug_assert!(target.is_complete(), "shard {shard} opens without all rows: {target:?}");
            if let Err(failure) =
                call::propose(shared, shard, WriteKind::ReshardOpen, Bytes::new(), Bytes::new(), None).await
            {
                tracing::debug!(%shard, "the shard does not open yet: {failure}");
                tokio::time::sleep(RETRY_PAUSE_CLOSING).await;
            }
        }
        if self.target().is_none() {
            tracing::info!(%shard, "the shard has all rows of its sources, and serves");
        }
    }

    /// Returns the progress of copying from the sources; `None` once the shard is open.
    fn target(&self) -> Option<ReshardTarget> {
        self.replica_view.view.read().state.reshard_target.as_deref().cloned()
    }

    fn leads(&self) -> bool {
        self.replica_view.term() == Some(self.progress.term) && !self.shared.stop.is_cancelled()
    }

    /// Copies everything from one source. Returns `false` if this node stops leading the target first.
    async fn copy_source(&self, source: ShardId) -> bool {
        while self.leads() {
            let mut map_changed = pin!(self.shared.reshard_targets.map_changed.notified());
            map_changed.as_mut().enable(); // before the map is read, so that no change is missed
            let Some(mut target) = self.target() else { return true };
            let Some(previous) = target.from.remove(&source) else { return true };
            if previous.is_final {
                return true;
            }
            // Once the map assigns the keyspace to the target, clients wait for the target to open, and its sources can be closed.
            let routes = self.shared.routes();
            let assigned = routes.and_then(|routes| Some(routes.map().shard(self.replica_view.shard)?.keyspace));
            let pause = self.copy_page(source, previous, assigned == Some(target.keyspace)).await;
            let _ = tokio::time::timeout(pause, map_changed).await; // a new map ends the pause
        }
        false
    }

    /// Fetches the next page of a source and proposes it to the target. Returns how long to wait before the next page.
    async fn copy_page(&self, source: ShardId, previous: CopyProgress, close: bool) -> Duration {
        debug_assert!(!previous.is_final, "shard {} already has everything of shard {source}", self.replica_view.shard);
        let (shared, progress) = (&self.shared, &self.progress);
        let is_copying = previous.copied_before.is_some() && !close;
        let _permit = if is_copying { shared.reshard_targets.copy_permits.acquire().await.ok() } else { None };
        let retry_pause = if close { RETRY_PAUSE_CLOSING } else { RETRY_PAUSE };
        let started = Instant::now();
        let include_rows = !is_copying || shared.reshard_targets.incoming.may_copy(&shared.reshard_targets, started);
        // The space of an emptied source returns only after its target has opened.
        if shared.space.is_full() && !(self.is_emptying && close) {
            progress.record_error(source, "the disk is full".into());
            return RETRY_PAUSE;
        }
        let FetchedPage { page: (mut done, tail), requested, is_from_leader } =
            match self.fetch(source, &previous, FetchOptions { close, include_rows }).await {
                Ok(page) => page,
                Err(failure) => {
                    progress.record_error(source, failure.to_string());
                    return retry_pause;
                }
            };
        if let Some(Err(failure)) = done.rows.iter().map(|row| check_key(&row.key)).find(Result::is_err) {
            progress.record_error(source, format!("the source sent an invalid row: {failure}"));
            return retry_pause;
        }
        if let Some(start) = requested.copied_before.filter(|_| requested.is_recopy) {
            match self.removed_rows(source, start, &done).await {
                Ok(removed) => done.rows.extend(removed),
                Err(failure) => {
                    progress.record_error(source, failure.to_string());
                    return retry_pause;
                }
            }
        }
        progress.record_clock_lead(source, done.clock_ms.saturating_sub(agreed_time::now_ms()));
        let is_current = done.progress.copied_before.is_none() && done.progress.upto >= done.revision;
        // A follower may lag, so its page must not make the target ready.
        let revision = if is_from_leader { done.revision } else { done.revision.saturating_add(1) };
        let summary = FetchRowsDone { rows: vec![], progress: done.progress.clone(), revision, ..done };
        let (has_more_rows, CopyProgress { upto, is_recopy, .. }) =
            (done.progress.copied_before.is_some(), &done.progress);
        let (shard, revision, rows) = (self.replica_view.shard, done.revision, done.rows.len());
        tracing::trace!(%shard, %source, has_more_rows, upto, is_recopy, revision, rows, "received a page");
        let has_progress = done.progress != previous;
        let waits_for_memory =
            is_copying && done.progress.copied_before == previous.copied_before && done.progress.upto >= done.revision;
        let yields_to_writers = is_copying && done.revision > previous.upto && done.progress.upto >= done.revision;
        let fetched_at = Instant::now();
        if has_progress {
            let Ok(head) = codec::encode(&ReshardPage { from: source, previous, done }) else { return retry_pause };
            // After a timeout the page may or may not have been applied, so the next call reads the state again. The timeout also releases
            // the permit to other copiers.
            let until = Some(Instant::now() + REQUEST_TIME_MAX);
            let proposed =
                call::propose(shared, self.replica_view.shard, WriteKind::ReshardCopy, head.into(), tail, until).await;
            if let Err(failure) = proposed {
                progress.record_error(source, failure.to_string());
                return retry_pause;
            }
        }
        progress.record_page(source, &summary, started, Instant::now());
        if yields_to_writers {
            // With the permit, so that the node's other copiers pause, too.
            tokio::time::sleep(pause_after_storing(fetched_at.elapsed(), distance::round_trip(), PAUSE_FACTOR)).await;
        }
        match (close, is_current) {
            (true, _) if has_progress => Duration::ZERO,
            (true, _) => retry_pause,
            (false, true) => FOLLOW_INTERVAL.saturating_sub(started.elapsed()),
            _ if !has_progress || waits_for_memory => retry_pause,
            (false, false) => Duration::ZERO, // the source pauses for its clients
        }
    }

    /// Fetches the next page of a source.
    ///
    /// If the source's leader no longer has the changes, for example after a restart, any voter that has them is used. If no voter has
    /// them, all rows are requested again from the first key.
    async fn fetch(
        &self,
        source: ShardId,
        previous: &CopyProgress,
        options: FetchOptions,
    ) -> Result<FetchedPage, Failure> {
        let shared = &self.shared;
        let encode = |progress: &CopyProgress| {
            let FetchOptions { close, include_rows } = options;
            let request =
                FetchRows { part: self.replica_view.part.clone(), progress: progress.clone(), close, include_rows };
            codec::encode(&request).map(Bytes::from).map_err(|error| Failure::malformed(&error))
        };
        let head = encode(previous)?;
        let tail = if self.is_emptying { EMPTYING } else { FROM_LEADER };
        let deadline = Instant::now() + REQUEST_TIME_MAX;
        let response =
            call::leader_raw(shared, source, Kind::FetchRows, head.clone(), tail.into(), deadline.into()).await;
        if !matches!(response, Err(Failure::Refusal { code: RefusalCode::Forgotten, .. })) {
            return Ok(FetchedPage { page: response?, requested: previous.clone(), is_from_leader: true });
        }
        let routes = shared.routes();
        // Without the tail, a voter would return the rows of clients.
        let info = routes.as_ref().and_then(|routes| routes.map().shard(source)).filter(|_| !self.is_emptying);
        let (mut requests, until) = (JoinSet::new(), Instant::now() + REPLICAS_TIME_MAX.get());
        for replica_node in info.into_iter().flat_map(ShardInfo::voters) {
            let (shared, head, node) = (shared.clone(), head.clone(), replica_node.node);
            requests.spawn(boxed(
                async move { call::replica(&shared, node, (source, Kind::FetchRows), head, until).await },
            ));
        }
        while let Some(response) = requests.join_next().await {
            if let Ok(Ok(page)) = response {
                return Ok(FetchedPage { page, requested: previous.clone(), is_from_leader: false });
            }
        }
        tracing::info!(shard = %self.replica_view.shard, %source, "no replica has the changes since the last page: all rows are copied again");
        #[cfg(debug_assertions)]
        faults::reached(faults::Point::RowsRecopied);
        self.progress.record_restart(source);
        let (restart, deadline) =
            (CopyProgress { is_recopy: true, ..CopyProgress::default() }, Instant::now() + REQUEST_TIME_MAX);
        let response =
            call::leader_raw(shared, source, Kind::FetchRows, encode(&restart)?, tail.into(), deadline.into()).await;
        Ok(FetchedPage { page: response?, requested: restart, is_from_leader: true })
    }

    /// Returns deletions for the rows that the target has but the source no longer has, in the key range of the page `done`,
    /// which starts at the key `start`. Only needed when rows are copied again: the source's history no longer has these
    /// deletions.
    async fn removed_rows(
        &self,
        source: ShardId,
        start: Vec<u8>,
        done: &FetchRowsDone,
    ) -> Result<Vec<CopiedRow>, Failure> {
        let routes = self.shared.routes();
        let part = routes.as_ref().and_then(|routes| Some(routes.map().shard(source)?.part.clone()));
        let part = part.ok_or_else(|| Failure::WrongShard { epoch: self.shared.epoch() })?;
        let present: BTreeSet<Bytes> = done.rows.iter().map(|row| row.key.clone()).collect();
        let mut scan = Scan {
            keys_only: true,
            ..Scan::range(self.replica_view.keyspace(), start, done.progress.copied_before.clone())
        };
        let mut removed = Vec::new();
        loop {
            let (replica_view, range) = (self.replica_view.clone(), scan.clone());
            let limits = PageLimits { rows: PAGE_ROWS_MAX, bytes: PAGE_BYTES_MAX };
            let page = read_blocking(move || read_page_blocking(&replica_view, &range, limits)).await?;
            let rows = page
                .iter()
                .filter(|(key, ..)| part.has_key(self.replica_view.keyspace(), key) && !present.contains(*key));
            removed.extend(rows.map(|(key, version, _)| CopiedRow {
                key: Bytes::copy_from_slice(key),
                version,
                expires: None,
                value_bytes: None,
            }));
            match page.next {
                Some(next) => scan = scan.resumed(next),
                None => return Ok(removed),
            }
        }
    }
}

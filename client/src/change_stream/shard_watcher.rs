//! Task of a watch for one shard: it reads the current rows, if they are requested, and then the changes.
//!
//! Rows are read in pages, each at a later revision than the previous one. Before each page, the task delivers the changes since the
//! previous page that affect rows it has already delivered. So all delivered rows are at the revision of the last page, and the shard must
//! store changes only for the time between two pages, however many rows there are.

#![expect(clippy::disallowed_methods, reason = "reads the clock: waits before a retry")]

use super::hub::{FeedMessage, Hub};
use super::{Change, ChangesPage, Source, Span};
use crate::collections::hidden;
use shkv_proto::ids::{KeyspaceId, ShardId};
use shkv_proto::message::{Changes, Consistency, Failure, RefusalCode, Scan};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Time for which a read is retried before the failure is reported to the reader of the watch.
const READ_TIME_MAX: Duration = Duration::from_secs(5);
/// Size limit of a read in bytes. It bounds the memory that is buffered per shard for a slow reader.
const READ_BYTES: u32 = 128 << 10;
/// Pause before a retry, and before a replica that is behind is queried again.
const PAUSE: Duration = Duration::from_millis(200);
const BEHIND_PAUSE: Duration = Duration::from_millis(5);

/// Starting point of the watch of a shard.
#[derive(Clone, Copy, Debug)]
pub(super) enum Start {
    /// The current rows, then changes.
    Initial,
    /// Changes from now on.
    Now,
    /// Changes after this revision.
    After(u64),
    /// Changes since the shard took over from other shards, or was created.
    Opened,
    /// Changes since the shard was created. If it took over from other shards, the task reports truncation, because some of their changes
    /// were missed.
    Created,
}

/// Message of a shard task to its watch.
#[derive(Debug)]
pub(super) enum Update {
    /// Changes in order. `upto` is the position after them; `None` until the current rows are complete.
    Changes { shard: ShardId, changes: Vec<Change>, upto: Option<u64> },
    /// The shard does not store all changes after the position of the watch; the text has the details.
    Truncated(String),
    /// All changes of the shard were read, and it has handed its keys over to other shards.
    Finished(ShardId),
    /// Other shards have the keys now, and the shard cannot be read to its end.
    Removed(ShardId),
    /// The shard has not responded for some time. The task continues.
    Retrying(Failure),
    /// The task cannot continue.
    Failed(Failure),
}

/// Task that watches a shard.
pub(super) struct ShardWatcher<S> {
    pub(super) source: S,
    pub(super) hub: Arc<Hub>,
    pub(super) keyspace: KeyspaceId,
    pub(super) shard: ShardId,
    pub(super) span: Span,
    /// Whether the watch drops the pages of Redis collections, so that they need not be read.
    pub(super) skips_pages: bool,
    pub(super) out: mpsc::Sender<Update>,
}

/// Last message of a task that ends; `None` if the watch was dropped.
type Ended = Option<Update>;

impl<S: Source> ShardWatcher<S> {
    /// Runs until the task cannot continue, or is aborted.
    pub(super) async fn run(self, start: Start) {
        let Err(ended) = Box::pin(self.watch(start)).await;
        if let Some(update) = ended {
            let _ = self.out.send(update).await; // the watch may have been dropped
        }
    }

    async fn watch(&self, start: Start) -> Result<!, Ended> {
        let mut at = match start {
            Start::Initial => self.initial().await?,
            Start::Now => {
                let ChangesPage { upto, is_over, .. } = self.read_changes(None, &self.span).await?;
                if is_over {
                    return Err(self.wait_for_takeover().await); // the map was stale: other shards had the keys already
                }
                upto
            }
            // Detects at once whether changes after `at` are still stored, even if no more follow.
            Start::After(at) => self.catch_up(at, at).await?,
            Start::Opened | Start::Created => {
                let ChangesPage { first, opened, .. } = self.read_changes(None, &self.span).await?;
                if first > opened || (matches!(start, Start::Created) && opened > 0) {
                    return Err(self.truncated(opened, first));
                }
                self.catch_up(opened, opened).await?
            }
        };
        self.deliver(vec![], Some(at)).await?;
        loop {
            let subscribed = self.hub.subscribe(&self.source, (self.keyspace, self.shard), &self.span, at);
            let (mut reader, from) = subscribed.map_err(|failure| Some(Update::Failed(failure)))?;
            if from > at {
                at = self.catch_up(at, from).await?;
            }
            while let Some(page) = reader.next().await {
                match &*page {
                    FeedMessage::Changes { after, upto, changes } => {
                        if *after > at {
                            at = self.catch_up(at, *after).await?;
                        }
                        if *upto > at {
                            let changes = changes.iter().filter(|change| change.version > at).cloned().collect();
                            at = *upto;
                            self.deliver(changes, Some(at)).await?;
                        }
                    }
                    FeedMessage::Retrying(failure) => self.send(Update::Retrying(failure.clone())).await?,
                }
            }
            at = self.catch_up(at, at).await?; // finds out why the feed has ended
            // The next feed may end at once, too: a feed requests the union of all watched ranges, which the access token may not cover.
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn send(&self, update: Update) -> Result<(), Ended> {
        self.out.send(update).await.map_err(|_| None)
    }

    async fn deliver(&self, changes: Vec<Change>, upto: Option<u64>) -> Result<(), Ended> {
        self.send(Update::Changes { shard: self.shard, changes, upto }).await
    }

    /// Delivers the changes after `at`, at least up to `until`. Returns the position reached.
    async fn catch_up(&self, mut at: u64, until: u64) -> Result<u64, Ended> {
        loop {
            let ChangesPage { changes, upto, is_over, .. } = self.read_changes(Some(at), &self.span).await?;
            if upto <= at && at < until && !is_over {
                tokio::time::sleep(BEHIND_PAUSE).await; // the response came from a replica that is behind
            }
            if upto > at {
                at = upto;
                self.deliver(changes, Some(at)).await?;
            }
            if is_over {
                return Err(self.wait_for_takeover().await);
            }
            if at >= until {
                return Ok(at);
            }
        }
    }

    /// Waits until the map lists the shards that have taken over.
    async fn wait_for_takeover(&self) -> Ended {
        while self.source.shards(self.keyspace, &self.span).is_ok_and(|shards| shards.contains(&self.shard)) {
            self.source.refresh().await;
            tokio::time::sleep(BEHIND_PAUSE).await;
        }
        Some(Update::Finished(self.shard))
    }

    /// Delivers the current rows. Returns the revision that they are at.
    async fn initial(&self) -> Result<u64, Ended> {
        let Span { start, end } = self.span.clone();
        let mut scan = Scan { bytes_max: READ_BYTES, ..Scan::range(self.keyspace, start, end) };
        let mut revision: Option<u64> = None;
        loop {
            let page = self.retry(false, || self.source.page(self.shard, scan.clone(), READ_TIME_MAX)).await?;
            // Revision 0 means that the shard was never written, or that the page was merged from the shards that have taken over.
            if page.revision == 0 && (!page.rows.is_empty() || self.read_changes(None, &self.span).await?.is_over) {
                self.wait_for_takeover().await;
                return Err(Some(Update::Removed(self.shard)));
            }
            if let Some(revision) = revision {
                self.deliver_changes(revision, page.revision, &scan.start).await?;
            }
            revision = Some(page.revision);
            let row = |row: shkv_proto::merge::Row| Change {
                key: row.key,
                version: row.version,
                value: Some(row.value),
                txn: None,
                is_expired: false,
            };
            if !page.rows.is_empty() {
                self.deliver(page.rows.into_iter().map(row).collect(), None).await?;
            }
            match page
                .next
                .and_then(|next| if self.skips_pages { hidden::cursor_past(&scan, next) } else { Some(next) })
            {
                Some(next) => scan = scan.resumed(next),
                None => return Ok(page.revision),
            }
        }
    }

    /// Delivers changes of the keys before `end`, after `at` and up to `until`.
    async fn deliver_changes(&self, mut at: u64, until: u64, end: &[u8]) -> Result<(), Ended> {
        let before = Span { start: self.span.start.clone(), end: Some(end.to_vec()) };
        while at < until {
            let ChangesPage { mut changes, upto, is_over, .. } = self.read_changes(Some(at), &before).await?;
            if is_over && upto < until {
                return Err(Some(Update::Removed(self.shard)));
            }
            if upto <= at {
                tokio::time::sleep(BEHIND_PAUSE).await;
                continue;
            }
            at = upto;
            changes.retain(|change| change.version <= until); // later changes are read again after this page of rows
            if !changes.is_empty() {
                self.deliver(changes, None).await?;
            }
        }
        Ok(())
    }

    async fn read_changes(&self, after: Option<u64>, span: &Span) -> Result<ChangesPage, Ended> {
        let (keyspace, consistency) = (self.keyspace, Consistency::Linearizable);
        let Span { start, end } = span.clone();
        let request = Changes { keyspace, start, end, after, wait: false, bytes_max: READ_BYTES, consistency };
        let page = self.retry(true, || self.source.changes(self.shard, request.clone(), READ_TIME_MAX)).await?;
        match after {
            Some(after) if page.first > after => Err(self.truncated(after, page.first)),
            _ => Ok(page),
        }
    }

    fn truncated(&self, after: u64, first: u64) -> Ended {
        let shard = self.shard;
        Some(Update::Truncated(format!(
            "shard {shard} stores changes after revision {first}, not after {after}: read the rows and start a new watch"
        )))
    }

    fn has_ended(&self) -> bool {
        self.source.has_ended(self.shard) == Some(true)
    }

    /// Retries a request until it succeeds, or cannot succeed any more. `is_for_changes` marks a request for changes, which a shard still
    /// serves after it has handed its keys over to other shards.
    async fn retry<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        is_for_changes: bool,
        request: impl Fn() -> F,
    ) -> Result<T, Ended> {
        loop {
            let failure = match request().await {
                Ok(done) => return Ok(done),
                Err(Failure::Refusal { code: RefusalCode::Forgotten, text, .. }) => {
                    return Err(Some(Update::Truncated(text)));
                }
                Err(failure @ Failure::Refusal { .. }) => return Err(Some(Update::Failed(failure))),
                Err(failure) => failure,
            };
            self.source.refresh().await;
            match self.source.shards(self.keyspace, &self.span) {
                // A shard that has handed over its keys remains for a while, and serves its last changes.
                Ok(shards) if shards.contains(&self.shard) || (is_for_changes && self.has_ended()) => {
                    self.send(Update::Retrying(failure)).await?;
                }
                Ok(_) => return Err(Some(Update::Removed(self.shard))),
                Err(failure) => return Err(Some(Update::Failed(failure))),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

//! Brings the copies of shards to the state of a snapshot.

#![expect(clippy::disallowed_methods, reason = "reads the clock: to size pages; starts timers: to notice drops")]

use super::store::{BackupError, CopyStore, ShardOfKeyspace};
use super::tracker::Tracker;
use super::{CHECK_EVERY, concurrently};
use crate::client::Client;
use crate::copying::{PAGE_TIME_MAX, Page, call_shard};
use crate::error::Error;
use bytes::Bytes;
use shkv_proto::limits::PAGE_BYTES_MAX;
use shkv_proto::message::{CopyAt, CopyProgress, RefusalCode, RowsToCopy};
use shkv_proto::{Kind, SnapshotId};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Number of keys in a request, and of such requests in flight for a shard.
const KEYS_PER_REQUEST: usize = 1_000;
const KEY_REQUESTS_MAX: usize = 4;
/// Size of the first page, and of the smallest.
const PAGE_BYTES_MIN: usize = 128 << 10;
/// Pages grow while they arrive within this time, and shrink otherwise, so that none times out on a slow link.
const PAGE_TIME: Duration = Duration::from_millis(800);

/// The reads of one snapshot.
pub(super) struct Pass<'a, S> {
    client: &'a Client,
    store: &'a S,
    snapshot: SnapshotId,
    page_bytes: AtomicUsize,
    has_new_rows: AtomicBool,
    has_restarted: AtomicBool,
}

impl<'a, S: CopyStore> Pass<'a, S> {
    pub(super) fn new(client: &'a Client, store: &'a S, snapshot: SnapshotId) -> Self {
        let page_bytes = AtomicUsize::new(PAGE_BYTES_MIN);
        Self { client, store, snapshot, page_bytes, has_new_rows: false.into(), has_restarted: false.into() }
    }

    /// Returns whether fewer rows are missing than before the pass.
    pub(super) fn has_advanced(&self) -> bool {
        self.has_new_rows.load(Ordering::Relaxed) && !self.has_restarted.load(Ordering::Relaxed)
    }

    /// Completes the copy of a shard, which has this revision in the snapshot. Can be cancelled between any two pages.
    pub(super) async fn copy(
        &self,
        shard: ShardOfKeyspace,
        revision: u64,
        tracker: &Tracker,
    ) -> Result<(), BackupError<S::Error>> {
        tokio::select! {
            biased;
            copied = self.copy_missing(shard, revision, tracker) => copied?,
            error = self.until_removed(shard) => return Err(error.into()),
        }
        self.store.sync(shard).map_err(BackupError::Store)?;
        tracker.forget(revision).await;
        Ok(())
    }

    async fn copy_missing(
        &self,
        shard: ShardOfKeyspace,
        revision: u64,
        tracker: &Tracker,
    ) -> Result<(), BackupError<S::Error>> {
        let mut progress = self.store.progress(shard).map_err(BackupError::Store)?;
        // First the rows that the copy has from an earlier snapshot.
        if progress != CopyProgress::default() && progress.upto != revision {
            match tracker.collect(progress.upto..=revision).await?.filter(|_| progress.upto < revision) {
                Some(keys) => self.copy_changed(shard, keys, &progress, revision).await?,
                None => {
                    self.has_restarted.store(true, Ordering::Relaxed);
                    self.store.restart(shard).map_err(BackupError::Store)?;
                    progress = CopyProgress::default();
                }
            }
        }
        // Then the rows that it lacks.
        while let Some(start) = progress.copied_before {
            let page = self.read(shard, RowsToCopy::From(start)).await?;
            self.store.append(shard, &page).map_err(BackupError::Store)?;
            self.has_new_rows.store(true, Ordering::Relaxed);
            progress = page.head.progress;
        }
        Ok(())
    }

    /// Appends the rows of changed keys. Only the last page advances the copy to the new revision.
    async fn copy_changed(
        &self,
        shard: ShardOfKeyspace,
        mut keys: Vec<Bytes>,
        progress: &CopyProgress,
        revision: u64,
    ) -> Result<(), BackupError<S::Error>> {
        keys.retain(|key| progress.copied_before.as_ref().is_none_or(|before| key[..] < before[..]));
        let requests = keys.chunks(KEYS_PER_REQUEST).map(|keys| self.copy_keys(shard, keys, progress));
        concurrently(requests.collect(), KEY_REQUESTS_MAX).await?;
        let last = Page::empty(CopyProgress { upto: revision, ..progress.clone() });
        self.store.append(shard, &last).map_err(BackupError::Store)
    }

    async fn copy_keys(
        &self,
        shard: ShardOfKeyspace,
        mut keys: &[Bytes],
        progress: &CopyProgress,
    ) -> Result<(), BackupError<S::Error>> {
        while !keys.is_empty() {
            let mut page = self.read(shard, RowsToCopy::Keys(keys.to_vec())).await?;
            let answered = keys.split_off(..page.head.rows.len().max(1)).unwrap_or_default();
            if !answered.iter().eq(page.head.rows.iter().map(|row| &row.key)) {
                return Err(Error::unavailable("a node has returned other rows than were requested").into());
            }
            page.head.progress = progress.clone();
            self.store.append(shard, &page).map_err(BackupError::Store)?;
        }
        Ok(())
    }

    async fn read(&self, shard: ShardOfKeyspace, rows: RowsToCopy) -> Result<Page, Error> {
        let bytes = self.page_bytes.load(Ordering::Relaxed);
        let request = CopyAt { keyspace: shard.0, id: self.snapshot, rows, bytes_max: bytes as u32 };
        let began = Instant::now();
        let response = call_shard(self.client, Kind::CopyAt, shard, &request, PAGE_TIME_MAX).await?;
        let next = if began.elapsed() < PAGE_TIME { bytes * 2 } else { bytes / 2 };
        self.page_bytes.store(next.clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX), Ordering::Relaxed);
        Ok(Page { head: response.head, values: response.tail })
    }

    /// Returns an error once the shard has left the map. A request to it would otherwise wait for its whole timeout.
    async fn until_removed(&self, shard: ShardOfKeyspace) -> Error {
        while self.client.inner().view().routes.map().shard(shard.1).is_some() {
            tokio::time::sleep(CHECK_EVERY).await;
        }
        Error::refused(RefusalCode::Forgotten, format!("shard {} was dropped or resharded", shard.1))
    }
}

//! Requests to the shard that orders messages and subscriptions.
//!
//! The hub reads the shard's change buffer itself. A [`Watch`](shkv_client::change_stream::Watch) reads it at most every 10 ms, which
//! would limit a connection to 100 sequential `PUBLISH`es per second.

#![expect(clippy::disallowed_methods, reason = "reads the clock: waits before a retry")]

use super::directory::Directory;
use super::rows::{HubId, KEYSPACE, RowKey};
use crate::storage::capacity::time_for_size;
use bytes::Bytes;
use shkv_client::change_stream::{Change, ChangesPage, Source, Span};
use shkv_client::connection::{Connection, Op, RequestOptions};
use shkv_client::store::Store;
use shkv_proto::keys::prefix_end;
use shkv_proto::limits::{REPLICAS_DEFAULT, VALUE_BYTES_MAX};
use shkv_proto::message::{Changes, Consistency, Failure, RefusalCode, Scan};
use shkv_proto::{KeyspaceId, ShardId};
use std::time::Duration;
use tokio::time::Instant;

/// Timeout of one attempt. It bounds the delay if a leader disappears without closing its connections.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause before a retry, and after a response without changes.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The shard of [`KEYSPACE`].
#[derive(Clone, Debug)]
pub(super) struct Log {
    connection: Connection,
    keyspace: KeyspaceId,
    shard: ShardId,
}

impl Log {
    /// Finds the shard. If the keyspace does not exist, creates it if `creates` is set, and otherwise returns `None`.
    pub(super) async fn find(store: &Store, creates: bool, options: &RequestOptions) -> Result<Option<Self>, Failure> {
        let keyspace = match creates {
            true => Some(store.ensure_hashed(KEYSPACE, 1, REPLICAS_DEFAULT, options).await?),
            false => store.find_keyspace(KEYSPACE, options).await?,
        };
        let Some(keyspace) = keyspace else { return Ok(None) };
        let connection = Connection::clone(store);
        match connection.shards(keyspace, &Span::default())?[..] {
            [shard] => Ok(Some(Self { connection, keyspace, shard })),
            ref shards => {
                let text = format!("keyspace {KEYSPACE} has {} shards; channels need 1: reshard it", shards.len());
                Err(Failure::refusal(RefusalCode::Unsupported, text))
            }
        }
    }

    /// Reads all rows. Returns them, and the revision that they are at.
    pub(super) async fn load(&self, options: &RequestOptions) -> Result<(Directory, u64), Failure> {
        let mut directory = Directory::default();
        let mut apply = |key: &[u8], value: Option<&[u8]>| {
            RowKey::decode(key).into_iter().for_each(|key| directory.apply(&key, value));
        };
        let mut position = self.revision().await?;
        let mut scan = Scan::range(self.keyspace, vec![], None);
        let last_page = loop {
            let page = self.connection.scan(&scan, Some(self.shard), options).await?;
            page.rows.iter().for_each(|row| apply(&row.key, Some(&row.value)));
            match page.next {
                Some(next) => scan = scan.resumed(next),
                None => break page.revision,
            }
        };
        // The pages were read at different revisions. Replaying the changes since before the first makes them consistent.
        while position < last_page {
            let page = self.changes(Some(position), false).await?;
            page.changes.iter().for_each(|change| apply(&change.key, change.value.as_deref()));
            position = page.upto;
        }
        Ok((directory, position))
    }

    /// Returns the current revision. Retries like [`Log::changes`].
    pub(super) async fn revision(&self) -> Result<u64, Failure> {
        Ok(self.changes(None, false).await?.upto)
    }

    /// Returns the changes after a revision; with `wait`, waits a moment for some. Retries until the future is dropped.
    ///
    /// # Errors
    /// The changes are no longer stored, or the shard was removed.
    pub(super) async fn changes(&self, after: Option<u64>, wait: bool) -> Result<ChangesPage, Failure> {
        let (keyspace, consistency) = (self.keyspace, Consistency::Linearizable);
        let request = Changes { keyspace, start: vec![], end: None, after, wait, bytes_max: 0, consistency };
        let mut failures = 0_u64;
        loop {
            let began = Instant::now();
            // One failure is usually a lost leader. After more, the response may be too large for the timeout.
            let timeout = ATTEMPT_TIMEOUT + time_for_size(0, if failures > 1 { 2 * VALUE_BYTES_MAX } else { 0 });
            let failure = match self.connection.changes(self.shard, request.clone(), timeout).await {
                Ok(page) if page.is_over => {
                    self.connection.refresh().await;
                    return Err(interrupted("was resharded"));
                }
                Ok(page)
                    if let Some(after) = after
                        && page.first > after =>
                {
                    match self.stored_change(after + 1).await {
                        Ok(Some(change)) => {
                            return Ok(ChangesPage { upto: change.version, changes: vec![change], ..page });
                        }
                        Ok(None) => {
                            let reason = "no longer stores some messages; give the nodes more --change-buffer-bytes";
                            return Err(interrupted(reason));
                        }
                        Err(failure) => failure,
                    }
                }
                Ok(page) => {
                    if after.is_some_and(|after| page.upto <= after) {
                        // A node with too many waiting requests responds at once.
                        tokio::time::sleep_until(began + RETRY_PAUSE).await;
                    }
                    return Ok(page);
                }
                Err(failure) => failure,
            };
            failures += 1;
            self.before_retry(failure).await?;
        }
    }

    /// Returns the change with this revision, if it has written messages that are still in their row. A few large
    /// values displace a message from the change buffer before any hub can read it there.
    async fn stored_change(&self, version: u64) -> Result<Option<Change>, Failure> {
        let options = RequestOptions::within(ATTEMPT_TIMEOUT + time_for_size(0, VALUE_BYTES_MAX));
        let first = RowKey::Hub(HubId(0)).encode();
        let end = prefix_end(&RowKey::Overflow(HubId(u64::MAX)).encode());
        let mut scan = Scan { keys_only: true, ..Scan::range(self.keyspace, first.to_vec(), end) };
        let key = loop {
            let page = self.connection.scan(&scan, Some(self.shard), &options).await?;
            if let Some(row) = page.rows.into_iter().find(|row| row.version == version) {
                break row.key;
            }
            let Some(next) = page.next else { return Ok(None) };
            scan = scan.resumed(next);
        };
        let row = self.connection.get(self.keyspace, &key, &options).await?.row.filter(|row| row.version == version);
        Ok(row.map(|row| Change { key, version, value: Some(row.value), txn: None, is_expired: false }))
    }

    /// Writes a batch, with retries until the future is dropped. The batch must have a condition that fails once it was applied. Returns
    /// `Ok` if the batch was applied or its condition has failed; the change buffer shows which.
    pub(super) async fn write(&self, ops: &[Op]) -> Result<(), Failure> {
        let timeout = ATTEMPT_TIMEOUT + time_for_size(0, ops.iter().filter_map(Op::value).map(Bytes::len).sum());
        loop {
            match self.connection.batch(self.keyspace, ops, &RequestOptions::within(timeout)).await {
                Ok(_) | Err(Failure::Condition { .. }) => return Ok(()),
                Err(failure) => self.before_retry(failure).await?,
            }
        }
    }

    /// Pauses, or returns an error if a retry cannot succeed.
    async fn before_retry(&self, failure: Failure) -> Result<(), Failure> {
        if matches!(failure, Failure::Refusal { .. }) {
            return Err(failure);
        }
        self.connection.refresh().await;
        if self.connection.has_ended(self.shard) != Some(false) {
            return Err(interrupted("was dropped or resharded"));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        Ok(())
    }
}

/// Returns a temporary failure of the keyspace.
pub(super) fn interrupted(reason: &str) -> Failure {
    Failure::Busy { retry_after_ms: 0, text: format!("keyspace {KEYSPACE} {reason}") }
}

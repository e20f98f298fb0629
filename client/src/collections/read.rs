//! Reads the pages of a root, and returns the collection as it was at one version of its row.
//!
//! Pages are overwritten in place, so a page may have changed since the root was read. The version that the root names is then looked up
//! in the change buffer of the shard. If it is too old for that, the root is read again, and the unchanged pages are kept. A page that
//! changes between two attempts is in the history, so continuous writes do not starve a reader.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use super::encoding::Damaged;
use super::page::{PageVersion, owner_key, page_key};
use super::whole::{PageSet, Root};
use crate::change_stream::{Change, Source};
use crate::connection::{ChangeOutcome, Connection, Op, RequestOptions, RowRead, StoredRow, Transport};
use crate::token::Consistency;
use bytes::Bytes;
use shkv_proto::access::Caller;
use shkv_proto::keys::bound_after;
use shkv_proto::limits::{PAGE_BYTES_DEFAULT, PAGE_BYTES_MAX};
use shkv_proto::merge::{Page, Row};
use shkv_proto::message::{self, ChangeOp, Changes, Failure, RefusalCode, Scan};
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};

/// Maximum size of the pages of a collection that a client reads.
const CLIENT_BYTES_MAX: usize = 256 << 20;
/// The same for a front end, whose memory is shared by many callers.
const FRONT_END_BYTES_MAX: usize = 64 << 20;
/// Size from which a front end limits the number of collections that it reads concurrently.
const LARGE_BYTES_MIN: usize = 1 << 20;
/// Number of pages that are read at once, before and after the collection has turned out to be large.
const STEP_PAGES: [usize; 2] = [256, 4_096];
/// Maximum number of changed pages that an attempt looks up in the change buffer.
const CHANGED_PAGES_MAX: usize = 64;
/// Number of revisions in which a page is looked up first. Each further step covers 16 times as many.
const HISTORY_REVISIONS_MIN: u64 = 32;
/// Maximum number of requests that look up one page.
const HISTORY_REQUESTS_MAX: usize = 32;
/// Size limit of their responses in bytes.
const HISTORY_BYTES_MAX: u32 = 128 << 10;
/// Number of revisions by which a watch may lag before it skips versions of a collection, so that it keeps up with the writers.
const WATCH_LAG_MAX: u64 = 1_000;
/// Timeout for reading the collection of a watch's event.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads the collection of one key, and keeps its pages between attempts.
struct CollectionReader<'a> {
    connection: &'a Connection,
    keyspace: KeyspaceId,
    key: &'a [u8],
    /// Options for hidden rows. In a front end, the right to a key includes its pages.
    options: RequestOptions,
    /// Number of revisions after a root beyond which changed pages are not looked up.
    lag_max: u64,
    /// The tree of `pages`, once its owner is known to be `key`.
    tree: Option<u64>,
    pages: PageSet,
    permit: Option<SemaphorePermit<'a>>,
}

/// Where and when a page was found to have another version than the wanted one.
#[derive(Clone, Copy)]
struct ChangedPage {
    shard: ShardId,
    revision: u64,
}

impl<'a> CollectionReader<'a> {
    fn new(connection: &'a Connection, keyspace: KeyspaceId, key: &'a [u8], options: &RequestOptions) -> Self {
        let options = RequestOptions { caller: Caller::Trusted, resolved_at: None, ..options.clone() };
        let pages = PageSet::default();
        Self { connection, keyspace, key, options, lag_max: u64::MAX, tree: None, pages, permit: None }
    }

    fn refusal(&self, code: RefusalCode, problem: &str) -> Failure {
        Failure::refusal(code, format!("the Redis collection \"{}\" {problem}", self.key.escape_ascii()))
    }

    fn damaged(&self) -> Failure {
        let problem = "has lost pages: its rows were changed or copied incompletely; delete the key";
        self.refusal(RefusalCode::Conflict, problem)
    }

    /// Returns the read with the whole value, which may be that of a later version of the row.
    async fn latest(
        &mut self,
        mut read: RowRead,
        with_expiry: bool,
        options: &RequestOptions,
    ) -> Result<RowRead, Failure> {
        let linearizable = options.clone().with(Consistency::Linearizable);
        loop {
            let Some(row) = &mut read.row else { return Ok(read) };
            let Some(root) = Root::of(&row.value) else { return Ok(read) };
            let version = row.version;
            if let Some(value) = self.exact(&root, version).await? {
                row.value = value;
                return Ok(read);
            }
            if Instant::now() >= options.deadline {
                return Err(changes_too_fast());
            }
            read = self.connection.get_stored(self.keyspace, self.key, with_expiry, &linearizable).await?;
            // Other reads may have missed pages that exist.
            let consistency = std::mem::replace(&mut self.options.consistency, Consistency::Linearizable);
            if consistency == Consistency::Linearizable && read.row.as_ref().is_some_and(|row| row.version == version) {
                return Err(self.damaged());
            }
        }
    }

    /// Returns the whole value of a root that the row had at `version`, or `None` if one of its pages is no longer stored.
    async fn exact(&mut self, root: &Root, version: u64) -> Result<Option<Bytes>, Failure> {
        if !root.belongs_to(self.key) {
            return Ok(Some(root.stored.clone())); // bytes that only look like a root
        }
        if self.tree != Some(root.tree) {
            self.pages = PageSet::default();
        }
        let (mut changed, mut looked_up) = (BTreeMap::new(), BTreeSet::new());
        loop {
            let needed = self.pages.needed_by(root).map_err(|Damaged| self.damaged())?;
            if needed.missing.is_empty() {
                return needed.into_value(root).map(Some).map_err(|Damaged| self.damaged());
            }
            if self.tree != Some(root.tree) {
                // A forged root must not reveal the pages of another key.
                if !self.is_owner(root.tree).await? {
                    return Ok(None);
                }
                self.tree = Some(root.tree);
            }
            let unread: Vec<_> = needed.missing.iter().filter(|page| !changed.contains_key(*page)).copied().collect();
            if !unread.is_empty() {
                self.read_pages(root.tree, &unread, needed.bytes, &mut changed).await?;
                continue;
            }
            // All pages that can be reached were read, so a next attempt has little left to do.
            if looked_up.len() + needed.missing.len() > CHANGED_PAGES_MAX {
                return Ok(None);
            }
            for page in needed.missing {
                if !looked_up.insert(page) || !self.look_up(root.tree, page, changed[&page], version).await {
                    return Ok(None);
                }
            }
        }
    }

    async fn is_owner(&self, tree: u64) -> Result<bool, Failure> {
        match self.connection.get_stored(self.keyspace, &owner_key(tree), false, &self.options).await {
            Ok(read) => Ok(read.row.is_some_and(|row| row.value == self.key)),
            Err(Failure::Refusal { code: RefusalCode::NotAllowed, .. }) => Err(self.refusal(
                RefusalCode::NotAllowed,
                "has pages that this access token may not read; use HTTP, or a token for the whole keyspace",
            )),
            Err(failure) => Err(failure),
        }
    }

    /// Reads pages, and adds those with another version to `changed`. `bytes` is the size of the pages that were read before.
    async fn read_pages(
        &mut self,
        tree: u64,
        mut unread: &[PageVersion],
        mut bytes: usize,
        changed: &mut BTreeMap<PageVersion, ChangedPage>,
    ) -> Result<(), Failure> {
        let bytes_max = match self.connection.0 {
            Transport::Network(_) => CLIENT_BYTES_MAX,
            Transport::InProcess(_) => FRONT_END_BYTES_MAX,
        };
        let problem =
            format!("has more than {bytes_max} bytes; read it in parts with Redis commands, or copy it with a backup");
        let too_large = self.refusal(RefusalCode::ValueTooLarge, &problem);
        while !unread.is_empty() {
            let is_large = bytes >= LARGE_BYTES_MIN;
            if is_large {
                self.wait_for_permit().await?;
            }
            let step;
            (step, unread) = unread.split_at(unread.len().min(STEP_PAGES[usize::from(is_large)]));
            let keys: Vec<Bytes> = step.iter().map(|page| page_key(tree, page.number)).collect();
            let pages = &mut self.pages;
            let mut on_row = |index: usize, read: RowRead| {
                bytes += read.row.as_ref().map_or(0, |row| row.value.len());
                if read.row.and_then(|row| pages.add(step[index].number, row.value)) != Some(step[index].stamp) {
                    changed.insert(step[index], ChangedPage { shard: read.shard, revision: read.revision });
                }
                if bytes > bytes_max { Err(too_large.clone()) } else { Ok(()) }
            };
            self.connection.get_many_stored(self.keyspace, &keys, false, &self.options, &mut on_row).await?;
        }
        Ok(())
    }

    async fn wait_for_permit(&mut self) -> Result<(), Failure> {
        let connection = self.connection;
        if let (Transport::InProcess(local), None) = (&connection.0, &self.permit) {
            let permit = timeout_at(self.options.deadline, local.large_collections.acquire()).await;
            let text = "too many large Redis collections are being read";
            let permit = permit.ok().and_then(Result::ok);
            self.permit = Some(permit.ok_or_else(|| Failure::Busy { retry_after_ms: 1_000, text: text.into() })?);
        }
        Ok(())
    }

    /// Searches the change buffer backwards for a version of a page. Returns whether it was found.
    async fn look_up(&mut self, tree: u64, page: PageVersion, changed: ChangedPage, root_version: u64) -> bool {
        let root_shard = self.connection.with_routes(|routes| Some(routes.shard_of(self.keyspace, self.key)?.id));
        // The revisions of different shards cannot be compared.
        let mut until =
            if root_shard == Some(changed.shard) { root_version.min(changed.revision) } else { changed.revision };
        if changed.revision - until > self.lag_max {
            return false;
        }
        let key = page_key(tree, page.number);
        let mut revisions = HISTORY_REVISIONS_MIN;
        let mut from = until.saturating_sub(revisions);
        let mut after = from;
        for _ in 0..HISTORY_REQUESTS_MAX {
            let request = Changes {
                keyspace: self.keyspace,
                start: key.to_vec(),
                end: Some(bound_after(&key, false)),
                after: Some(after),
                wait: false,
                bytes_max: HISTORY_BYTES_MAX,
                consistency: message::Consistency::Linearizable,
            };
            let timeout = self.options.deadline.saturating_duration_since(Instant::now());
            // After a failure the caller reads the root again, which reports the failure if it persists.
            let Ok(found) = self.connection.changes(changed.shard, request, timeout).await else { return false };
            let mut values = found.changes.into_iter().filter_map(|change| change.value);
            if let Some(value) = values.find(|value| value.starts_with(&page.stamp.to_be_bytes())) {
                self.pages.add(page.number, Bytes::copy_from_slice(&value)); // a slice would keep the response in memory
                return true;
            }
            if found.first > after {
                (from, after) = (found.first, found.first);
            } else if found.upto < until {
                after = found.upto;
            } else {
                until = from;
                revisions = revisions.saturating_mul(16);
                from = until.saturating_sub(revisions).max(found.first);
                after = from;
            }
            if from >= until {
                return false;
            }
        }
        false
    }
}

fn changes_too_fast() -> Failure {
    Failure::Busy { retry_after_ms: 0, text: "a large Redis collection has changed while it was read".into() }
}

/// Returns whether the read of a collection has failed because it has lost pages. A listing has its stored root then:
/// a refusal would hide all later rows.
pub(crate) fn is_damaged(failure: &Failure) -> bool {
    matches!(failure, Failure::Refusal { code: RefusalCode::Conflict, .. })
}

/// Returns the failure of a write that was applied, if a collection that it has read cannot be returned.
fn applied_but(failure: &Failure) -> Failure {
    Failure::unknown(format!("the request was applied, but a row that it has read cannot be returned: {failure}"))
}

impl Connection {
    /// Replaces a root in a read by the whole value. If its pages have changed, returns a later version of the row, or its absence.
    pub(crate) async fn whole_read(
        &self,
        (keyspace, key): (KeyspaceId, &[u8]),
        read: RowRead,
        with_expiry: bool,
        options: &RequestOptions,
    ) -> Result<RowRead, Failure> {
        CollectionReader::new(self, keyspace, key, options).latest(read, with_expiry, options).await
    }

    /// Like [`Connection::whole_read`], for a row of a scan.
    pub(crate) async fn whole_row(
        &self,
        keyspace: KeyspaceId,
        row: Row,
        options: &RequestOptions,
    ) -> Result<Option<Row>, Failure> {
        let read = read_of(StoredRow { version: row.version, value: row.value.clone() });
        match self.whole_read((keyspace, &row.key), read, false, options).await {
            Err(failure) if is_damaged(&failure) => Ok(Some(row)),
            read => Ok(read?.row.map(|whole| whole.with_key(row.key))),
        }
    }

    /// Replaces the roots in a page of a scan. The page ends early at its size limit, and before a collection that cannot be read.
    pub(crate) async fn whole_page(
        &self,
        scan: &Scan,
        mut page: Page,
        options: &RequestOptions,
    ) -> Result<Page, Failure> {
        let bytes_max = match scan.bytes_max {
            0 => PAGE_BYTES_DEFAULT,
            bytes => PAGE_BYTES_MAX.min(bytes as usize),
        };
        let mut bytes = 0;
        for stored in std::mem::take(&mut page.rows) {
            let row = match Root::of(&stored.value) {
                _ if bytes >= bytes_max => None,
                None => Some(Some(stored)),
                Some(_) => match self.whole_row(scan.keyspace, stored, options).await {
                    Err(failure) if page.rows.is_empty() => return Err(failure),
                    row => row.ok(),
                },
            };
            let Some(row) = row else {
                page.next = page.rows.last().map(|last| bound_after(&last.key, scan.reverse));
                break;
            };
            bytes += row.as_ref().map_or(0, |row| row.key.len() + row.value.len());
            page.rows.extend(row);
        }
        Ok(page)
    }

    /// Replaces the roots among the rows that a batch has read. A later version would not be atomic with the other rows.
    pub(crate) async fn whole_batch_rows(
        &self,
        keyspace: KeyspaceId,
        ops: &[Op],
        rows: &mut [Option<StoredRow>],
        options: &RequestOptions,
    ) -> Result<(), Failure> {
        let mut bytes = 0;
        for (op, row) in ops.iter().filter(|op| op.is_read()).zip(rows) {
            let Some(row) = row else { continue };
            let Some(root) = Root::of(&row.value) else { continue };
            let whole = match self.exact_value((keyspace, op.key()), &root, row.version, options).await {
                Ok(value) if bytes > 0 && bytes + value.len() > FRONT_END_BYTES_MAX => {
                    let text = format!("its Redis collections have more than {FRONT_END_BYTES_MAX} bytes together");
                    Err(Failure::refusal(RefusalCode::BatchLimits, text))
                }
                whole => whole,
            };
            row.value =
                whole.map_err(|failure| if ops.iter().any(Op::is_write) { applied_but(&failure) } else { failure })?;
            bytes += row.value.len();
        }
        Ok(())
    }

    /// Replaces the roots among the values that a change has read.
    pub(crate) async fn whole_change_values(
        &self,
        row: (KeyspaceId, &[u8]),
        ops: &[ChangeOp],
        outcome: &mut ChangeOutcome,
        options: &RequestOptions,
    ) -> Result<(), Failure> {
        let (mut stored, mut values) = (outcome.values.clone(), Vec::new());
        for (_, length) in ops.iter().zip(&mut outcome.done.results).filter(|(op, _)| **op == ChangeOp::Read) {
            let Ok(bytes) = usize::try_from(*length) else { continue };
            let mut value = stored.split_to(bytes);
            if let Some(root) = Root::of(&value) {
                let whole = self.exact_value(row, &root, outcome.done.revision, options).await;
                let only_reads = ops.iter().all(|op| *op == ChangeOp::Read);
                value = whole.map_err(|failure| if only_reads { failure } else { applied_but(&failure) })?;
                *length = value.len() as i64;
            }
            values.push(value);
        }
        outcome.values = match &values[..] {
            [only] => only.clone(),
            values => values.concat().into(),
        };
        Ok(())
    }

    /// Returns the whole value of a root that a row had at the revision `version`.
    pub(crate) async fn exact_value(
        &self,
        (keyspace, key): (KeyspaceId, &[u8]),
        root: &Root,
        version: u64,
        options: &RequestOptions,
    ) -> Result<Bytes, Failure> {
        let mut reader = CollectionReader::new(self, keyspace, key, &options.clone().with(Consistency::Linearizable));
        if let Some(value) = reader.exact(root, version).await? {
            return Ok(value);
        }
        let current = self.get_stored(keyspace, key, false, &reader.options).await?.row;
        Err(if current.is_some_and(|row| row.version == version) { reader.damaged() } else { changes_too_fast() })
    }

    /// Replaces the root in an event of a watch. If its pages have changed, returns a later version of the row, or `None` if the row was
    /// removed.
    pub(crate) async fn whole_event(&self, keyspace: KeyspaceId, change: Change) -> Result<Option<Change>, Failure> {
        let Some(value) = change.value.clone() else { return Ok(Some(change)) };
        let options = RequestOptions::within(WATCH_TIMEOUT);
        let mut reader = CollectionReader::new(self, keyspace, &change.key, &options);
        reader.lag_max = WATCH_LAG_MAX;
        let read = reader.latest(read_of(StoredRow { version: change.version, value }), false, &options).await?;
        Ok(read.row.map(|StoredRow { version, value }| Change {
            key: change.key.clone(),
            version,
            value: Some(value),
            txn: change.txn.filter(|_| version == change.version),
            is_expired: false,
        }))
    }
}

/// Returns a read of which only the row is known.
fn read_of(row: StoredRow) -> RowRead {
    RowRead { row: Some(row), shard: ShardId::UNROUTED, revision: 0, consistency: None, expires: None, now: 0 }
}

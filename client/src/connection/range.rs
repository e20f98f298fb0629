//! Requests for a range of keys: pages, counts, deletion, and the changes that watches read.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use super::{Connection, Request, RequestOptions, RequestTarget, Response, Transport};
use crate::change_stream::{Change, ChangesPage, Origin, Source, Span, Watch};
use crate::collections::hidden;
use crate::collections::whole::Root;
use crate::token::Consistency;
use bytes::Bytes;
use shkv_proto::codec;
use shkv_proto::limits::REMOVED_ROWS_MAX;
use shkv_proto::map::Part;
use shkv_proto::merge::Page;
use shkv_proto::message::{Changes, CountDone, Failure, RefusalCode, Scan, WITH_EXPIRY_MARKS};
use shkv_proto::partition::{KeySample, Separator};
use shkv_proto::{Frame, KeyspaceId, Kind, ShardId};
use std::time::Duration;
use tokio::time::Instant;

/// How long a watch waits for a newer map before it continues with the cached one.
const REFRESH_TIME_MAX: Duration = Duration::from_secs(2);

/// The outcome of [`Connection::delete_range`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RemovedRows {
    /// Number of rows that were certainly deleted.
    pub rows: u64,
    /// The key from which to continue, or `None` if the range is complete.
    pub next: Option<Vec<u8>>,
}

/// Checks that the next request continues further in the range. Otherwise a server that repeats a response would cause an endless loop.
pub(crate) fn check_progress(scan: &Scan, next: Option<&Vec<u8>>) -> Result<(), Failure> {
    match next {
        Some(next) if scan.reverse && scan.end.as_ref().is_some_and(|end| next >= end) => {}
        Some(next) if !scan.reverse && *next <= scan.start => {}
        _ => return Ok(()),
    }
    Err(Failure::Busy { retry_after_ms: 0, text: "the scan of a shard makes no progress".into() })
}

impl Connection {
    /// Reads one page of a range, from one shard or the whole keyspace. The consistency is that of `options`.
    pub async fn scan(&self, scan: &Scan, shard: Option<ShardId>, options: &RequestOptions) -> Result<Page, Failure> {
        let page = self.scan_stored(scan, shard, options).await?;
        self.visible_page(scan, page, options).await
    }

    /// Converts a page of stored rows to the rows that the caller sees.
    pub(super) async fn visible_page(
        &self,
        scan: &Scan,
        mut page: Page,
        options: &RequestOptions,
    ) -> Result<Page, Failure> {
        if options.hides_pages && hidden::are_skipped(&scan.start, scan.end.as_deref()) {
            page.rows.retain(|row| !hidden::is_page_row(&row.key));
            page.next = page.next.and_then(|next| hidden::cursor_past(scan, next));
        }
        if options.hides_pages && page.rows.iter().any(|row| Root::of(&row.value).is_some()) {
            return Box::pin(self.whole_page(scan, page, options)).await;
        }
        Ok(page)
    }

    /// Like [`Connection::scan`], but returns the rows as they are stored.
    pub(crate) async fn scan_stored(
        &self,
        scan: &Scan,
        shard: Option<ShardId>,
        options: &RequestOptions,
    ) -> Result<Page, Failure> {
        let head = |consistency, _| codec::encode(&Scan { consistency, ..scan.clone() });
        let target = shard.map_or(RequestTarget::Range(scan), RequestTarget::Shard);
        let request = Request::new(Kind::Scan, scan.keyspace, target, &head);
        let page = self.call_with(&request, options, |frame| Page::decode(&frame.head, frame.tail)).await?;
        self.observe(shard.unwrap_or(ShardId::UNROUTED), page.revision);
        check_progress(scan, page.next.as_ref())?;
        Ok(page)
    }

    /// Counts the rows of a range, in one shard or the whole keyspace, with linearizable reads.
    pub async fn count(&self, scan: &Scan, shard: Option<ShardId>, options: &RequestOptions) -> Result<u64, Failure> {
        self.count_in_steps(scan.clone(), shard, || options.clone().with(Consistency::Linearizable)).await
    }

    /// Like [`Connection::count`], with any consistency. A shard counts in steps of limited size; `options` is called for each.
    pub(crate) async fn count_in_steps(
        &self,
        scan: Scan,
        shard: Option<ShardId>,
        options: impl Fn() -> RequestOptions,
    ) -> Result<u64, Failure> {
        let mut parts = if options().hides_pages { hidden::visible_parts(scan) } else { vec![scan] };
        let mut rows = 0;
        while let Some(scan) = parts.pop() {
            let head = |consistency, _| codec::encode(&Scan { consistency, ..scan.clone() });
            let target = shard.map_or(RequestTarget::Range(&scan), RequestTarget::Shard);
            let request = Request::new(Kind::Count, scan.keyspace, target, &head);
            let Response { head, .. }: Response<CountDone> = self.call(&request, &options()).await?;
            check_progress(&scan, head.next.as_ref())?;
            rows += head.rows;
            parts.extend(head.next.map(|next| scan.resumed(next)));
        }
        Ok(rows)
    }

    /// Scans all keys of a partitioned keyspace, and returns the parts of `count` shards with similar numbers of rows. `options` is called
    /// for each page.
    pub async fn balanced_parts(
        &self,
        keyspace: KeyspaceId,
        separator: Separator,
        count: u32,
        options: impl Fn() -> RequestOptions,
    ) -> Result<Vec<Part>, Failure> {
        let refusal = |text: String| Failure::refusal(RefusalCode::Malformed, text);
        let mut sample = KeySample::new(separator, count).map_err(refusal)?;
        let mut scan = Scan { keys_only: true, ..Scan::range(keyspace, vec![], None) };
        loop {
            let page = self.scan(&scan, None, &options()).await?;
            page.rows.iter().for_each(|row| sample.add(&row.key));
            let Some(next) = page.next else { return sample.parts().map_err(refusal) };
            scan = scan.resumed(next);
        }
    }

    /// Deletes the rows of a range page by page. Starts new pages only during the first half of the time until the deadline, so that the
    /// last page has the second half to complete. If a page fails after rows were deleted, returns `Ok` with the key from which to continue.
    pub async fn delete_range(&self, range: Scan, options: &RequestOptions) -> Result<RemovedRows, Failure> {
        let keyspace = range.keyspace;
        let skips_pages = options.hides_pages && hidden::are_skipped(&range.start, range.end.as_deref());
        let mut removed = self.delete_rows(range, options).await?;
        if !skips_pages || removed.next.as_ref().is_some_and(|next| next[..] < *hidden::END) {
            return Ok(removed);
        }
        let options = || options.clone().with(Consistency::Linearizable);
        match Box::pin(self.delete_unused_trees(keyspace, &options)).await {
            Ok(()) => {}
            Err(failure) if removed.rows == 0 => return Err(failure),
            Err(_) => removed.next = Some(hidden::START.to_vec()),
        }
        Ok(removed)
    }

    /// Like [`Connection::delete_range`], but leaves the pages of deleted collections.
    pub(crate) async fn delete_rows(&self, range: Scan, options: &RequestOptions) -> Result<RemovedRows, Failure> {
        let options = &options.clone().with(Consistency::Linearizable); // a follower may lack rows that were written before this call
        let started = Instant::now();
        let last_start = started + options.deadline.saturating_duration_since(started) / 2;
        let mut remaining = Scan { keys_only: true, rows_max: REMOVED_ROWS_MAX as u32, ..range };
        let mut rows = 0;
        loop {
            let step = async {
                let page = self.scan(&remaining, None, options).await?;
                let keys = page.rows.into_iter().map(|row| row.key).collect();
                self.delete_keys(remaining.keyspace, keys, options, &mut rows).await?;
                Ok::<_, Failure>(page.next)
            };
            match step.await {
                Ok(None) => return Ok(RemovedRows { rows, next: None }),
                Ok(Some(next)) => remaining = remaining.resumed(next),
                Err(failure) if rows == 0 => return Err(failure),
                Err(_) => break,
            }
            if Instant::now() >= last_start {
                break;
            }
        }
        Ok(RemovedRows { rows, next: Some(remaining.start) })
    }

    /// Starts to watch a range. The watches of a process share their requests, so a front end must check the caller's rights itself.
    #[must_use]
    pub fn watch(&self, keyspace: KeyspaceId, span: Span, from: Origin) -> Watch<Self> {
        let hub = match &self.0 {
            Transport::Network(inner) => &inner.watches,
            Transport::InProcess(local) => &local.watches,
        };
        Watch::new(self.clone(), hub.clone(), keyspace, span, from)
    }
}

impl Source for Connection {
    async fn changes(&self, shard: ShardId, changes: Changes, timeout: Duration) -> Result<ChangesPage, Failure> {
        // A node that disappears without closing its connection must be noticed early. A client limits each attempt to half of the time
        // anyway; a balancer does not.
        let timeout = if matches!(self.0, Transport::InProcess(_)) { timeout / 2 } else { timeout };
        let head = |_, _| codec::encode(&changes);
        let mut request = Request::new(Kind::Changes, changes.keyspace, RequestTarget::Shard(shard), &head);
        if matches!(self.0, Transport::InProcess(_)) {
            request.tail = Bytes::from_static(WITH_EXPIRY_MARKS);
        }
        let decode = |frame: Frame| ChangesPage::decode(&frame.head, frame.tail);
        Box::pin(self.call_with(&request, &RequestOptions::within(timeout), decode)).await
    }

    async fn page(&self, shard: ShardId, scan: Scan, timeout: Duration) -> Result<Page, Failure> {
        Box::pin(self.scan_stored(&scan, Some(shard), &RequestOptions::within(timeout))).await
    }

    async fn whole(&self, keyspace: KeyspaceId, change: Change) -> Result<Option<Change>, Failure> {
        Box::pin(self.whole_event(keyspace, change)).await
    }

    fn shards(&self, keyspace: KeyspaceId, span: &Span) -> Result<Vec<ShardId>, Failure> {
        let shards = self.with_routes(|routes| match span.only_key() {
            Some(key) => routes.shard_of(keyspace, key).map(|shard| vec![shard.id]),
            None if span.end.as_ref().is_some_and(|end| *end <= span.start) => Some(vec![]),
            None => Scan::range(keyspace, span.start.clone(), span.end.clone()).shards(routes.map()),
        });
        shards.ok_or_else(|| self.missing_keyspace(keyspace))
    }

    fn has_ended(&self, shard: ShardId) -> Option<bool> {
        self.with_routes(|routes| routes.map().shard(shard).map(|info| routes.map().is_retired(info)))
    }

    async fn refresh(&self) {
        let deadline = Instant::now() + REFRESH_TIME_MAX;
        match &self.0 {
            Transport::Network(inner) => inner.refresh(deadline).await,
            Transport::InProcess(local) => drop(local.balancer.catch_up(deadline).await), // on failure the cached map is used
        }
    }
}

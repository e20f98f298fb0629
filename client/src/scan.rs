//! Scans: rows in order, page by page, over all shards of the range.
//!
//! A shard's next page is requested when the caller starts to read the current page, so the caller's speed provides flow control. Pages of
//! hashed shards are fetched concurrently and merged; shards with ranges of keys are read sequentially. At most one page of each shard is
//! buffered and one more prefetched, so memory is limited to twice the page size for each shard, however long the scan is.
//!
//! If the scan has a limit, each shard returns only its expected share of the rows. If the share is small, each node gets a single request
//! for all shards that it leads, and merges their rows. If the node cannot merge them immediately, the shards are read separately.

use crate::call::{attempt, span_of};
use crate::collections::hidden;
use crate::collections::whole::Root;
use crate::connection::{RequestOptions, check_progress};
use crate::error::Error;
use crate::inner::Inner;
use crate::keyspace::Keyspace;
use crate::range::KeyRange;
use crate::token::Consistency;
use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt, try_unfold};
use shkv_net::call::Span;
use shkv_net::task::boxed;
use shkv_proto::codec;
use shkv_proto::frame::{Frame, Header, Kind};
use shkv_proto::ids::{KeyspaceId, NodeId, ShardId};
use shkv_proto::limits::{MERGED_ROWS_MAX, MERGED_SHARDS_MAX, PAGE_BYTES_DEFAULT, PAGE_ROWS_MAX};
use shkv_proto::map::Part;
use shkv_proto::merge::{MERGED_TIME_MAX, Merge, Page, Row, rows_per_shard};
use shkv_proto::message;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Minimum page size for each shard, unless the caller sets one.
const PAGE_BYTES_MIN: usize = 64 << 10;

/// Options of a scan; see [`crate::Client::scan`]. [`Scan::rows`] starts it.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let mut keys = client.scan(..).prefix("city/").keys_only().limit(1_000).rows();
/// while let Some(row) = keys.next().await? {
///     println!("{:?}", row.key);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a scan is started by rows() or stream()"]
pub struct Scan {
    keyspace: Keyspace,
    range: KeyRange,
    reverse: bool,
    keys_only: bool,
    limit: Option<u64>,
    page_bytes: Option<u32>,
    consistency: Consistency,
    timeout: Duration,
}

impl Scan {
    pub(crate) fn new(keyspace: Keyspace, range: KeyRange) -> Self {
        let timeout = keyspace.inner().config.deadline;
        Self {
            keyspace,
            range,
            reverse: false,
            keys_only: false,
            limit: None,
            page_bytes: None,
            consistency: Consistency::default(),
            timeout,
        }
    }

    /// Returns only keys that start with `prefix`.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let first = client.scan(..).prefix("city/").rows().next().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.range = KeyRange::to_read(self.range.and(KeyRange::prefix(prefix)));
        self
    }

    /// Returns the rows in descending order.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let first = client.scan(..).reverse().rows().next().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn reverse(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// Omits the values.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let first = client.scan(..).keys_only().rows().next().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Sets the maximum number of rows.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let first = client.scan(..).limit(10).rows().next().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn limit(mut self, rows: u64) -> Self {
        self.limit = Some(rows);
        self
    }

    /// Sets the size of a page of one shard, in bytes of keys and values, up to the cluster's limit. A page has at least one row.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let first = client.scan(..).page_bytes(64 << 10).rows().next().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn page_bytes(mut self, bytes: u32) -> Self {
        self.page_bytes = Some(bytes.max(1));
        self
    }

    /// Sets the consistency of each page; the default is linearizable. For pages of one moment, scan a [`crate::Snapshot`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let first = client.scan(..).consistency(shkv_client::Consistency::Causal).rows().next().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets the timeout of each page, at most an hour.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let first = client.scan(..).deadline(std::time::Duration::from_millis(200)).rows().next().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Returns the rows. The first request is sent by [`Rows::next`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let first = client.scan(..).rows().next().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn rows(self) -> Rows {
        let rows_left = self.limit.unwrap_or(u64::MAX);
        let remaining = self.range.clone();
        let named = Some(self.keyspace.clone());
        Rows {
            scan: self,
            named,
            state: ScanState::NotStarted,
            remaining,
            rows_left,
            root: None,
            fetches: JoinSet::new(),
        }
    }

    /// Like [`Scan::rows`], as a `futures::Stream`. It ends after an error.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// use futures_util::TryStreamExt;
    ///
    /// let keys: Vec<_> = client.scan(..).prefix("city/").stream().map_ok(|row| row.key).try_collect().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn stream(self) -> BoxStream<'static, Result<Row, Error>> {
        let next = |mut rows: Box<Rows>| async move { Ok(rows.next().await?.map(|row| (row, rows))) };
        try_unfold(Box::new(self.rows()), next).fuse().boxed()
    }
}

/// The rows of a scan.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let mut rows = client.scan(..).limit(10).rows();
/// while let Some(row) = rows.next().await? {
///     println!("{:?}", row.key);
/// }
/// if let Some(rest) = rows.cursor() {
///     let mut next_page = client.scan(rest).limit(10).rows();
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Rows {
    /// The keyspace by its name, until a row is returned. The one in `scan` is bound once the scan has started.
    named: Option<Keyspace>,
    scan: Scan,
    state: ScanState,
    /// The range after the last row that was returned.
    remaining: KeyRange,
    /// Number of rows that may still be returned.
    rows_left: u64,
    /// The next row, if it is the root of a large Redis collection whose pages are not read yet.
    root: Option<Row>,
    /// Requests in flight, at most one for each input. They are cancelled when the scan is dropped.
    fetches: JoinSet<(usize, Result<Page, FetchError>)>,
}

#[derive(Debug)]
enum ScanState {
    NotStarted,
    Running { head: message::Scan, merge: Merge, inputs: Vec<MergeInput> },
    Done,
}

/// A sorted sequence of rows that is an input of the merge.
#[derive(Debug)]
struct MergeInput {
    shards: InputShards,
    /// The rest of the scan, which is fetched next; `None` at the end.
    remaining: Option<message::Scan>,
    is_fetching: bool,
    /// The prefetched page.
    page: Option<Page>,
    /// The start and deadline of the next fetch, if it replaces a failed request for a merged page.
    span: Option<Span>,
}

/// The shards from which an input reads. Never empty while there is more to fetch.
#[derive(Clone, Debug)]
enum InputShards {
    /// Shards with ranges of keys, in the order of the scan; or a single shard; or [`ShardId::UNROUTED`] for all
    /// shards, through a balancer.
    Sequential(VecDeque<ShardId>),
    /// Several shards, which the node merges.
    Merged(NodeId, Vec<ShardId>),
}

/// Why a page could not be fetched.
#[derive(Debug)]
enum FetchError {
    /// The node cannot merge the shards now. They must be read separately, before the same deadline.
    NotMerged(Span),
    Failed(Error),
}

impl Rows {
    /// Returns the next row; `None` at the end of the range or at the limit.
    ///
    /// Cancel safe: no row is lost. It can be called again after an error, and continues at the same position.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::Refused`].
    ///
    /// ```no_run
    /// # async fn example(mut rows: shkv_client::Rows) -> Result<(), shkv_client::Error> {
    /// while let Some(row) = rows.next().await? {
    ///     println!("{:?}", row.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next(&mut self) -> Result<Option<Row>, Error> {
        while let Some(named) = self.named.clone() {
            if matches!(self.state, ScanState::NotStarted) {
                self.scan.keyspace = named.bound().await?;
            }
            match self.next_row().await {
                Err(error) if named.has_other_rows(self.scan.keyspace.resolved_at(), &error) => {
                    *self = Scan { keyspace: named, ..self.scan.clone() }.rows();
                }
                first => return first.inspect(|_| self.named = None),
            }
        }
        self.next_row().await
    }

    /// Returns the keyspace that the returned rows are from.
    pub(crate) fn keyspace(&self) -> &Keyspace {
        &self.scan.keyspace
    }

    async fn next_row(&mut self) -> Result<Option<Row>, Error> {
        while self.rows_left > 0 {
            let stored = if self.root.is_some() { self.root.clone() } else { self.next_stored().await? };
            let Some(stored) = stored else { break };
            let Scan { keyspace, range, reverse, .. } = &self.scan;
            if keyspace.hides_pages
                && hidden::is_page_row(&stored.key)
                && hidden::are_skipped(&range.start, range.end.as_deref())
            {
                self.skip_pages();
                continue;
            }
            if !keyspace.hides_pages || Root::of(&stored.value).is_none() {
                self.remaining.skip_past(&stored.key, *reverse);
                self.rows_left -= 1;
                return Ok(Some(stored));
            }
            self.root = Some(stored.clone()); // stays the next row if the call fails or is cancelled
            let options = keyspace.options(self.scan.timeout).with(self.scan.consistency);
            let id = keyspace.id(options.deadline).await?;
            let whole = Box::pin(keyspace.connection().whole_row(id, stored.clone(), &options)).await?;
            self.remaining.skip_past(&stored.key, *reverse);
            self.root = None;
            if whole.is_some() {
                self.rows_left -= 1;
                return Ok(whole);
            }
        }
        Ok(None)
    }

    /// Continues the scan after the pages of Redis collections.
    fn skip_pages(&mut self) {
        if self.scan.reverse {
            self.remaining.end = Some(hidden::START.to_vec());
        } else {
            self.remaining.start = hidden::END.to_vec();
        }
        self.state = ScanState::NotStarted;
        self.fetches = JoinSet::new();
    }

    /// Returns the next row as it is stored. The caller must remove its key from `remaining`.
    async fn next_stored(&mut self) -> Result<Option<Row>, Error> {
        if matches!(self.state, ScanState::NotStarted) {
            self.start().await?;
        }
        loop {
            let ScanState::Running { head, merge, inputs } = &mut self.state else { return Ok(None) };
            if let Some(row) = merge.pop() {
                return Ok(Some(row));
            }
            let needs_rows: Vec<usize> = merge.needs_rows().collect();
            if needs_rows.is_empty() {
                self.state = ScanState::Done;
                return Ok(None);
            }
            let rows_per_shard =
                rows_per_shard(usize::try_from(self.rows_left).unwrap_or(usize::MAX), inputs.len()).min(PAGE_ROWS_MAX);
            let in_flight = inputs.iter().filter(|input| input.is_fetching).count();
            for at in needs_rows {
                let input = &mut inputs[at];
                if let Some(page) = input.page.take() {
                    let is_empty = page.rows.is_empty();
                    input.advance(page.next, head);
                    merge.feed(at, page.rows, input.remaining.is_none());
                    if !is_empty && (merge.rows() + in_flight * rows_per_shard) as u64 >= self.rows_left {
                        continue; // the buffered and requested rows reach the limit, so more are probably not needed
                    }
                }
                if let Some(scan) = input.remaining.as_ref().filter(|_| !input.is_fetching && input.page.is_none()) {
                    input.is_fetching = true;
                    let rows_max = rows_per_shard as u32;
                    let scan = message::Scan { rows_max, ..scan.clone() };
                    let span = input.span.take().unwrap_or_else(|| span_of(self.scan.timeout));
                    let page =
                        fetch(self.scan.keyspace.clone(), input.shards.clone(), scan, self.scan.consistency, span);
                    self.fetches.spawn(boxed(async move { (at, page.await) }));
                }
            }
            if merge.needs_rows().next().is_none() {
                continue;
            }
            match self.fetches.join_next().await {
                Some(Ok((at, page))) => {
                    inputs[at].is_fetching = false;
                    match page {
                        Ok(page) => inputs[at].page = Some(page),
                        Err(FetchError::NotMerged(span)) => split_input(inputs, merge, at, span),
                        Err(FetchError::Failed(error)) => {
                            if !inputs[at].shards.are_removed(self.scan.keyspace.inner()) {
                                return Err(error);
                            }
                            // A reshard has replaced the shards: the rest of the range is read from the new ones.
                            self.fetches = JoinSet::new();
                            self.start().await?;
                        }
                    }
                }
                Some(Err(_)) => {
                    // The error does not identify the cancelled request, so all requests in flight are repeated.
                    self.fetches = JoinSet::new();
                    inputs.iter_mut().for_each(|input| input.is_fetching = false);
                    return Err(Error::unavailable("the scan was cancelled"));
                }
                None => {} // all inputs have their pages
            }
        }
    }

    /// Returns the range after the last row, with which another scan can continue; `None` at the end of the range.
    ///
    /// ```no_run
    /// # fn example(rows: shkv_client::Rows) {
    /// if let Some(rest) = rows.cursor() {
    ///     println!("continue at {:?}", rest.start);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn cursor(&self) -> Option<KeyRange> {
        let done = matches!(self.state, ScanState::Done) || self.remaining.is_empty();
        (!done).then(|| self.remaining.clone())
    }

    /// Determines the shards of the remaining range, and creates the inputs of the merge.
    async fn start(&mut self) -> Result<(), Error> {
        if self.remaining.is_empty() {
            self.state = ScanState::Done;
            return Ok(());
        }
        let inner = self.scan.keyspace.inner().clone();
        let span = span_of(self.scan.timeout);
        let keyspace = self.scan.keyspace.id(span.deadline).await?;
        let range = message::Scan::range(keyspace, self.remaining.start.clone(), self.remaining.end.clone());
        let mut shards = VecDeque::from(shards_of_range(&inner, &range, self.scan.consistency)?);
        let inputs = if is_ranges(&inner, keyspace) {
            if self.scan.reverse {
                shards.make_contiguous().reverse();
            }
            Some(shards).filter(|shards| !shards.is_empty()).map(InputShards::Sequential).into_iter().collect()
        } else {
            group_by_node(&inner, &shards, self.scan.consistency, self.rows_left, span.started)
                .filter(|_| self.scan.keyspace.snapshot_read().is_none())
                .unwrap_or_else(|| shards.into_iter().map(InputShards::single).collect())
        };
        let page_bytes_default = (PAGE_BYTES_DEFAULT / inputs.len().max(1)).max(PAGE_BYTES_MIN) as u32;
        let head = message::Scan {
            keys_only: self.scan.keys_only,
            bytes_max: self.scan.page_bytes.unwrap_or(page_bytes_default).min(inner.limits().page_bytes_max),
            reverse: self.scan.reverse,
            ..range
        };
        let merge = Merge::new(inputs.len(), self.scan.reverse);
        let input =
            |shards| MergeInput { shards, remaining: Some(head.clone()), is_fetching: false, page: None, span: None };
        let inputs = inputs.into_iter().map(input).collect();
        self.state = ScanState::Running { head, merge, inputs };
        Ok(())
    }
}

impl MergeInput {
    /// Sets what is fetched after a page: the rest of the shard, or the next shard. `next` is the key from which to continue.
    fn advance(&mut self, next: Option<Vec<u8>>, head: &message::Scan) {
        self.remaining = match next {
            Some(next) => self.remaining.take().map(|scan| scan.resumed(next)),
            None => match &mut self.shards {
                InputShards::Sequential(shards) => {
                    shards.pop_front();
                    shards.front().map(|_| head.clone())
                }
                InputShards::Merged(..) => None,
            },
        };
    }
}

impl InputShards {
    fn single(shard: ShardId) -> Self {
        Self::Sequential(VecDeque::from([shard]))
    }

    fn are_removed(&self, inner: &Inner) -> bool {
        match self {
            Self::Sequential(shards) => shards.front().is_some_and(|shard| is_removed(inner, *shard)),
            Self::Merged(..) => false, // after an error, merged shards are first read separately
        }
    }
}

/// Groups the shards by node, so that each node merges the rows of its shards. Returns `None` if that is not possible, or if a group would
/// have to return too many rows.
fn group_by_node(
    inner: &Inner,
    shards: &VecDeque<ShardId>,
    consistency: Consistency,
    rows: u64,
    now: Instant,
) -> Option<Vec<InputShards>> {
    if consistency == Consistency::Causal || inner.config.through_balancer {
        return None;
    }
    let view = inner.view();
    let mut nodes: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
    for shard in shards {
        let info = view.routes.map().shard(*shard)?;
        let peer = view.peer_for(info, inner.required_consistency(&view, consistency, *shard), &[], 1, || now)?;
        nodes.entry(peer.node).or_default().push(*shard);
    }
    let groups = nodes.iter().flat_map(|(node, shards)| {
        shards.chunks(MERGED_SHARDS_MAX).map(|chunk| match chunk {
            [shard] => InputShards::single(*shard),
            chunk => InputShards::Merged(*node, chunk.to_vec()),
        })
    });
    let groups: Vec<InputShards> = groups.collect();
    let is_small = rows_per_shard(usize::try_from(rows).unwrap_or(usize::MAX), groups.len()) <= MERGED_ROWS_MAX;
    is_small.then_some(groups)
}

/// Replaces a merged input by one input for each of its shards.
fn split_input(inputs: &mut Vec<MergeInput>, merge: &mut Merge, at: usize, span: Span) {
    let InputShards::Merged(_, shards) = &inputs[at].shards else { return };
    let (shards, remaining) = (shards.clone(), inputs[at].remaining.clone());
    for (number, shard) in shards.into_iter().enumerate() {
        let (shards, remaining) = (InputShards::single(shard), remaining.clone());
        let input = MergeInput { shards, remaining, is_fetching: false, page: None, span: Some(span) };
        if number == 0 {
            inputs[at] = input;
        } else {
            merge.add();
            inputs.push(input);
        }
    }
}

/// Returns whether the shards of a keyspace are ranges of keys.
fn is_ranges(inner: &Inner, keyspace: KeyspaceId) -> bool {
    inner.view().routes.map().shards_of(keyspace).any(|shard| matches!(shard.part, Part::Range { .. }))
}

/// Returns the shards that can contain keys of `range`; range shards are in key order. If all requests go through a balancer, returns only
/// [`ShardId::UNROUTED`], except for causal scans, because a causal token has one revision for each shard.
pub(crate) fn shards_of_range(
    inner: &Inner,
    range: &message::Scan,
    consistency: Consistency,
) -> Result<Vec<ShardId>, Error> {
    if inner.config.through_balancer && consistency != Consistency::Causal {
        return Ok(vec![ShardId::UNROUTED]);
    }
    range.shards(inner.view().routes.map()).ok_or_else(|| inner.dropped_keyspace(range.keyspace).into())
}

/// Returns whether a shard is missing in the current map. The shards of the range must then be determined again.
pub(crate) fn is_removed(inner: &Inner, shard: ShardId) -> bool {
    shard != ShardId::UNROUTED && inner.view().routes.map().shard(shard).is_none()
}

async fn fetch(
    keyspace: Keyspace,
    shards: InputShards,
    scan: message::Scan,
    consistency: Consistency,
    span: Span,
) -> Result<Page, FetchError> {
    match shards {
        InputShards::Sequential(shards) => {
            let options =
                RequestOptions { resolved_at: keyspace.resolved_at(), ..RequestOptions::until(span.deadline) };
            let options = keyspace.snapshot_read().into_iter().fold(options.with(consistency), RequestOptions::at);
            let page = keyspace.connection().scan_stored(&scan, Some(shards[0]), &options).await;
            page.map_err(|failure| FetchError::Failed(failure.into()))
        }
        InputShards::Merged(node, shards) => fetch_merged(&keyspace, node, &shards, &scan, consistency, span).await,
    }
}

/// Requests a merged page from a node, without retries. After an error the shards are read separately by [`Connection::scan`], which retries.
async fn fetch_merged(
    keyspace: &Keyspace,
    node: NodeId,
    shards: &[ShardId],
    scan: &message::Scan,
    consistency: Consistency,
    span: Span,
) -> Result<Page, FetchError> {
    let not_merged = || FetchError::NotMerged(span);
    let inner = keyspace.inner();
    let view = inner.view();
    view.check_name(scan.keyspace, keyspace.resolved_at()).map_err(|_| not_merged())?;
    let (shard, other_shards) = shards.split_first().ok_or_else(not_merged)?;
    let peer = view.peer(node).ok_or_else(not_merged)?;
    let consistency = inner.required_consistency(&view, consistency, *shard);
    let scan = message::Scan { consistency, other_shards: other_shards.to_vec(), ..scan.clone() };
    let head = codec::encode(&scan).map_err(|_| not_merged())?;
    let header = Header { shard: *shard, epoch: view.routes.map().epoch, ..Header::new(Kind::Scan) };
    let until = span.started + MERGED_TIME_MAX.min((span.deadline - span.started) / 2);
    let response = attempt(peer.link(), Frame::new(header, head, Bytes::new()), span.started, until).await;
    let page = response.ok().and_then(|response| Page::decode(&response.head, response.tail).ok());
    let page = page.filter(|page| page.other_revisions.len() == other_shards.len()).ok_or_else(not_merged)?;
    check_progress(&scan, page.next.as_ref()).map_err(|failure| FetchError::Failed(failure.into()))?;
    for (shard, revision) in shards.iter().zip(std::iter::once(&page.revision).chain(&page.other_revisions)) {
        inner.observe_revision(*shard, *revision);
    }
    Ok(page)
}

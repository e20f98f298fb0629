//! Watches: streams of the changes in a range of keys. A stream starts now, at the position of an earlier stream, or with the existing
//! rows.

use crate::call::span_of;
use crate::change_stream::{self as stream, Source};
use crate::collections::whole::Root;
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::range::KeyRange;
use crate::token::Token;
use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt, unfold};
use shkv_proto::changes_page::ChangesPage;
use shkv_proto::merge::Page;
use shkv_proto::message::{Changes, Failure, RefusalCode, Scan};
use shkv_proto::{KeyspaceId, ShardId};
use std::time::Duration;

/// Options of a watch; see [`crate::Client::watch`]. [`Watch::events`] starts it.
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// use shkv_client::WatchEvent;
///
/// let mut events = client.watch(..).prefix("config/").initial().events();
/// loop {
///     match events.next().await? {
///         WatchEvent::Change(change) => println!("{:?} is {:?}", change.key, change.value),
///         WatchEvent::Ready => println!("all existing rows were returned; changes follow"),
///         _ => println!("discard the rows: they are sent again"),
///     }
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a watch is started by events()"]
pub struct Watch {
    keyspace: Keyspace,
    range: KeyRange,
    from: stream::Origin,
}

impl Watch {
    pub(crate) fn new(keyspace: Keyspace, range: KeyRange) -> Self {
        Self { keyspace, range, from: stream::Origin { positions: None, initial: false } }
    }

    /// Watches only keys that start with `prefix`.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let event = client.watch(..).prefix("config/").events().next().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.range = KeyRange::to_read(self.range.and(KeyRange::prefix(prefix)));
        self
    }

    /// Returns the existing rows first, each as a change, followed by [`WatchEvent::Ready`]. If the stream falls behind
    /// the cluster's change buffer, it returns [`WatchEvent::Reset`] and then all rows again, instead of an error.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let first_row = client.watch(..).initial().events().next().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn initial(mut self) -> Self {
        self.from.initial = true;
        self
    }

    /// Continues after the token of an earlier stream ([`WatchEvents::token`]). Without [`Watch::initial`] the stream fails with
    /// [`RefusalCode::Forgotten`] if the change buffer no longer contains all changes since then.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client, earlier: shkv_client::WatchEvents) -> Result<(), shkv_client::Error> {
    /// if let Some(token) = earlier.token() {
    ///     let missed = client.watch(..).from(&token).events().next().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn from(mut self, token: &Token) -> Self {
        self.from.positions = Some(token.positions().clone());
        self
    }

    /// Returns the stream. The first request is sent by [`WatchEvents::next`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let mut events = client.watch("a".."b").events();
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn events(self) -> WatchEvents {
        WatchEvents { options: self, running: None, has_events: false }
    }

    /// Like [`Watch::events`], as a `futures::Stream`. It ends after an [`Error::Refused`], and continues after other
    /// errors. To resume a watch later, use [`WatchEvents`], which has a token.
    pub fn stream(self) -> BoxStream<'static, Result<WatchEvent, Error>> {
        let next = |events: Option<Box<WatchEvents>>| async move {
            let mut events = events?;
            let event = events.next().await;
            let has_ended = matches!(event, Err(Error::Refused { .. }));
            Some((event, (!has_ended).then_some(events)))
        };
        unfold(Some(Box::new(self.events())), next).fuse().boxed()
    }
}

/// An event of a watch.
///
/// ```
/// fn is_reset(event: &shkv_client::WatchEvent) -> bool {
///     matches!(event, shkv_client::WatchEvent::Reset)
/// }
/// assert!(!is_reset(&shkv_client::WatchEvent::Ready));
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum WatchEvent {
    /// A row was written or removed. With `initial`, events before [`WatchEvent::Ready`] report the existing rows.
    Change(RowChange),
    /// All existing rows were returned, if [`Watch::initial`] was set. Changes follow.
    Ready,
    /// The change buffer no longer contains all changes since the last event. Discard the rows received so far: all existing rows are sent
    /// again. Only for streams with [`Watch::initial`].
    Reset,
}

/// A row that was written or removed.
///
/// ```
/// fn show(change: &shkv_client::RowChange) -> String {
///     format!("{:?} at version {}", change.key, change.version)
/// }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RowChange {
    /// The key.
    pub key: Bytes,
    /// The new value; `None` if the row was removed. A removal can also be reported for a row that did not exist.
    pub value: Option<Bytes>,
    /// Whether `value` is empty instead of the row's: that of a Redis collection which is too large or damaged, or
    /// whose pages the client may not read.
    pub is_value_omitted: bool,
    /// The row's version. It increases with each change of a key, also across removals.
    pub version: u64,
    /// The id of the batch or transaction that made the change. Its changes in the same shard are consecutive.
    pub txn: Option<String>,
}

/// The events of a watch. It reconnects after a failover and continues at the same position.
///
/// ```no_run
/// # async fn example(mut events: shkv_client::WatchEvents) -> Result<(), shkv_client::Error> {
/// loop {
///     println!("{:?}", events.next().await?);
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct WatchEvents {
    options: Watch,
    /// The stream, and the keyspace that is bound to its rows.
    running: Option<(stream::Watch<BoundSource>, Keyspace)>,
    /// Whether an event was returned.
    has_events: bool,
}

impl WatchEvents {
    /// Waits for the next event. Each change is returned once. The changes of a shard, and therefore of each key, are returned in order.
    ///
    /// Cancel safe: no event is lost.
    ///
    /// # Errors
    /// [`Error::Refused`] ends the stream. With [`RefusalCode::Forgotten`], the change buffer no longer
    /// contains all changes after the stream's position. With [`RefusalCode::NotAllowed`], the client's
    /// access token has expired or was revoked.
    /// [`Error::Unavailable`] means that no server has responded for several seconds; call `next` again to continue at the same position.
    ///
    /// ```no_run
    /// # async fn example(mut events: shkv_client::WatchEvents) -> Result<(), shkv_client::Error> {
    /// let event = events.next().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next(&mut self) -> Result<WatchEvent, Error> {
        let event = loop {
            let Watch { keyspace, range, from } = &mut self.options;
            let (running, bound) = match &mut self.running {
                Some(running) => running,
                None => {
                    let bound = keyspace.bound().await?;
                    let id = bound.id(span_of(bound.inner().config.deadline).deadline).await?;
                    let span = stream::Span { start: range.start.clone(), end: range.end.clone() };
                    let hub = bound.inner().watches.clone();
                    let running = stream::Watch::new(BoundSource(bound.clone()), hub, id, span, from.clone());
                    self.running.insert((running.hiding_pages(bound.hides_pages), bound))
                }
            };
            match Box::pin(running.next()).await.map_err(Error::from) {
                Err(error) if !keyspace.has_other_rows(bound.resolved_at(), &error) => return Err(error),
                Err(_) if !self.has_events => self.running = None,
                Err(_) if from.initial => {
                    from.positions = None;
                    self.running = None;
                    break stream::Event::Reset;
                }
                Err(_) => {
                    let text = "the keyspace has other rows now: read the rows and start a new watch";
                    return Err(Error::refused(RefusalCode::Forgotten, text));
                }
                Ok(event) => break event,
            }
        };
        self.has_events = true;
        Ok(match event {
            stream::Event::Ready => WatchEvent::Ready,
            stream::Event::Reset => WatchEvent::Reset,
            stream::Event::Change(stream::Change { key, version, value, txn, .. }) => {
                // With its pages, a root is the value of its row.
                let is_value_omitted = self.options.keyspace.hides_pages && value.as_ref().and_then(Root::of).is_some();
                let value = if is_value_omitted { Some(Bytes::new()) } else { value };
                let txn = txn.map(|txn| txn.to_string());
                WatchEvent::Change(RowChange { key, version, value, is_value_omitted, txn })
            }
        })
    }

    /// Returns the position after the last event, from which another stream can continue, even in another process. Returns `None` until the
    /// stream has started and, if [`Watch::initial`] was set, has returned all existing rows. Save the token regularly, even if there are
    /// no changes: the cluster's change buffer is limited.
    ///
    /// ```no_run
    /// # fn example(events: shkv_client::WatchEvents) {
    /// if let Some(token) = events.token() {
    ///     println!("shkv watch --from {token}");
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn token(&self) -> Option<Token> {
        self.running.as_ref()?.0.positions().map(Token::of_positions)
    }
}

/// The changes of a [bound](Keyspace::bound) keyspace. Its requests fail once a swap has renamed the rows.
#[derive(Clone, Debug)]
struct BoundSource(Keyspace);

impl BoundSource {
    /// Replaces the result of a request if its rows have lost their name. The fence has made the request fetch the map.
    fn checked<T>(&self, keyspace: KeyspaceId, result: Result<T, Failure>) -> Result<T, Failure> {
        self.0.inner().view().check_name(keyspace, self.0.resolved_at()).and(result)
    }
}

impl Source for BoundSource {
    async fn changes(&self, shard: ShardId, request: Changes, timeout: Duration) -> Result<ChangesPage, Failure> {
        self.checked(request.keyspace, Source::changes(&self.0.connection(), shard, request, timeout).await)
    }

    async fn page(&self, shard: ShardId, scan: Scan, timeout: Duration) -> Result<Page, Failure> {
        self.checked(scan.keyspace, self.0.connection().page(shard, scan, timeout).await)
    }

    async fn whole(&self, keyspace: KeyspaceId, change: stream::Change) -> Result<Option<stream::Change>, Failure> {
        self.0.connection().whole(keyspace, change).await
    }

    fn shards(&self, keyspace: KeyspaceId, span: &stream::Span) -> Result<Vec<ShardId>, Failure> {
        self.0.connection().shards(keyspace, span)
    }

    fn has_ended(&self, shard: ShardId) -> Option<bool> {
        self.0.connection().has_ended(shard)
    }

    async fn refresh(&self) {
        self.0.connection().refresh().await;
    }
}

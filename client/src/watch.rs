//! Watches: streams of the changes in a range of keys. A stream starts now, at the position of an earlier stream, or with the existing
//! rows.

use crate::call::span_of;
use crate::change_stream as stream;
use crate::connection::Connection;
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::range::KeyRange;
use crate::token::Token;
use bytes::Bytes;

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
        self.range = self.range.and(KeyRange::prefix(prefix));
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
    /// [`RefusalCode::Forgotten`](crate::RefusalCode::Forgotten) if the change buffer no longer contains all changes since then.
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
        WatchEvents { options: self, running: None }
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
    running: Option<stream::Watch<Connection>>,
}

impl WatchEvents {
    /// Waits for the next event. Each change is returned once. The changes of a shard, and therefore of each key, are returned in order.
    ///
    /// Cancel safe: no event is lost.
    ///
    /// # Errors
    /// [`Error::Refused`] ends the stream. With [`RefusalCode::Forgotten`](crate::RefusalCode::Forgotten), the change buffer no longer
    /// contains all changes after the stream's position. With [`RefusalCode::NotAllowed`](crate::RefusalCode::NotAllowed), the client's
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
        let running = match &mut self.running {
            Some(running) => running,
            None => {
                let Watch { keyspace, range, from } = self.options.clone();
                let id = keyspace.id(span_of(keyspace.inner().config.deadline).deadline).await?;
                let span = stream::Span { start: range.start, end: range.end };
                self.running.insert(keyspace.connection().watch(id, span, from).hiding_pages(keyspace.hides_pages))
            }
        };
        Ok(match Box::pin(running.next()).await? {
            stream::Event::Ready => WatchEvent::Ready,
            stream::Event::Reset => WatchEvent::Reset,
            stream::Event::Change(stream::Change { key, version, value, txn, .. }) => {
                WatchEvent::Change(RowChange { key, version, value, txn: txn.map(|txn| txn.to_string()) })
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
        self.running.as_ref()?.positions().map(Token::of_positions)
    }
}

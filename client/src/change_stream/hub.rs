//! Feeds: all watches of a process share one request for changes per shard.
//!
//! A feed requests the changes of the smallest range that covers all watched ranges of its shard. It forwards the changes to its topics,
//! one per watched range, and does not wait for readers. Each page states the revision after which it starts, so a reader that has missed a
//! page notices it, and reads the missing changes itself.

#![expect(clippy::disallowed_methods, reason = "starts tasks: one per feed; reads the clock")]

use super::{Change, Source, Span, WATCHED_SHARDS_MAX};
use parking_lot::Mutex;
use shkv_net::task::boxed;
use shkv_proto::ids::{KeyspaceId, ShardId};
use shkv_proto::message::{Changes, Consistency, Failure, RefusalCode};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, broadcast};
use tokio::time::Instant;

/// Timeout of a request for changes. A balancer allows only half of it, to notice an unreachable leader sooner.
const WAIT: Duration = Duration::from_secs(10);
/// Minimum interval between responses with changes, so that changes in quick succession are batched.
const CHANGES_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Minimum interval between responses without changes. A member with too many waiting requests responds at once instead of waiting, and
/// must not be queried in a busy loop.
const IDLE_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Interval at which readers of a range without changes receive the revision that was reached.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Pause after a failure.
const PAUSE: Duration = Duration::from_millis(500);
/// Number of pages that are buffered for a slow reader.
const PAGES_MAX: usize = 8;

/// Message of a feed to its readers.
#[derive(Debug)]
pub(super) enum FeedMessage {
    /// All changes of the range after the revision `after`, up to `upto`.
    Changes { after: u64, upto: u64, changes: Vec<Change> },
    /// The shard has not responded for some time.
    Retrying(Failure),
}

type ShardKey = (KeyspaceId, ShardId);

/// Feeds of a process.
#[derive(Debug, Default)]
pub struct Hub {
    feeds: Mutex<BTreeMap<ShardKey, Arc<Feed>>>,
}

#[derive(Debug)]
struct Feed {
    topics: Mutex<Topics>,
    /// Notified when a range is added that the current request does not cover, and when a reader is dropped.
    changed: Notify,
}

#[derive(Debug)]
struct Topics {
    /// Revision after which changes are requested.
    at: u64,
    /// Range of the current request.
    requested: Option<Span>,
    all: Vec<Topic>,
}

#[derive(Debug)]
struct Topic {
    span: Span,
    /// Revision up to which changes were sent to the readers.
    sent: u64,
    sent_at: Instant,
    pages: broadcast::Sender<Arc<FeedMessage>>,
}

/// Reader of a topic.
#[derive(Debug)]
pub(super) struct Reader {
    pages: Option<broadcast::Receiver<Arc<FeedMessage>>>,
    feed: Arc<Feed>,
}

impl Reader {
    /// Returns the next page; `None` when the feed has ended.
    pub(super) async fn next(&mut self) -> Option<Arc<FeedMessage>> {
        loop {
            match self.pages.as_mut()?.recv().await {
                Ok(page) => return Some(page),
                Err(broadcast::error::RecvError::Lagged(_)) => {} // the next page shows that changes are missing
                Err(broadcast::error::RecvError::Closed) => return None,
            }
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.pages = None; // before the remaining readers are counted
        if self.feed.topics.lock().all.iter().all(|topic| topic.pages.receiver_count() == 0) {
            self.feed.changed.notify_one();
        }
    }
}

impl Hub {
    /// Subscribes to the changes of a range. Returns the reader, and the revision after which it receives changes. A new feed starts after
    /// `at`, the position of the caller.
    ///
    /// # Errors
    /// A refusal, if too many shards are watched.
    pub(super) fn subscribe<S: Source>(
        self: &Arc<Self>,
        source: &S,
        key: ShardKey,
        span: &Span,
        at: u64,
    ) -> Result<(Reader, u64), Failure> {
        let mut feeds = self.feeds.lock();
        if feeds.len() >= WATCHED_SHARDS_MAX && !feeds.contains_key(&key) {
            let text = format!("this process watches {WATCHED_SHARDS_MAX} shards already, which is the limit");
            return Err(Failure::refusal(RefusalCode::BatchLimits, text));
        }
        let is_new = !feeds.contains_key(&key);
        let new_feed =
            || Feed { topics: Mutex::new(Topics { at, requested: None, all: vec![] }), changed: Notify::new() };
        let feed = feeds.entry(key).or_insert_with(|| Arc::new(new_feed())).clone();
        let mut topics = feed.topics.lock();
        let at = topics.at;
        let pages = match topics.all.iter().find(|topic| topic.span == *span) {
            Some(topic) => topic.pages.subscribe(),
            None => {
                let (pages, reader) = broadcast::channel(PAGES_MAX);
                topics.all.push(Topic { span: span.clone(), sent: at, sent_at: Instant::now(), pages });
                reader
            }
        };
        if topics.requested.as_ref().is_some_and(|requested| !requested.covers(span)) {
            feed.changed.notify_one();
        }
        drop((topics, feeds)); // a runtime that is ending drops a new task at once
        if is_new {
            tokio::spawn(boxed(run(RunningFeed { hub: self.clone(), key, feed: feed.clone() }, source.clone())));
        }
        Ok((Reader { pages: Some(pages), feed }, at))
    }

    /// Returns the range and the starting revision of a feed's next request. If the feed has no readers left, removes it and returns
    /// `None`.
    fn plan(&self, key: ShardKey, feed: &Feed) -> Option<(Span, u64)> {
        let mut feeds = self.feeds.lock();
        let mut topics = feed.topics.lock();
        topics.all.retain(|topic| topic.pages.receiver_count() > 0);
        topics.requested = topics.all.iter().fold(None, |whole: Option<Span>, topic| {
            Some(whole.map_or_else(|| topic.span.clone(), |whole| whole.union(&topic.span)))
        });
        let Some(requested) = topics.requested.clone() else {
            feeds.remove(&key);
            return None;
        };
        Some((requested, topics.at))
    }
}

/// Removes a feed when its task ends, also with the runtime. Its readers then query the shard themselves, and so find
/// out why the feed has ended.
struct RunningFeed {
    hub: Arc<Hub>,
    key: ShardKey,
    feed: Arc<Feed>,
}

impl Drop for RunningFeed {
    fn drop(&mut self) {
        let mut feeds = self.hub.feeds.lock();
        self.feed.topics.lock().all.clear();
        if feeds.get(&self.key).is_some_and(|feed| Arc::ptr_eq(feed, &self.feed)) {
            feeds.remove(&self.key);
        }
    }
}

async fn run<S: Source>(running: RunningFeed, source: S) {
    let RunningFeed { hub, key: key @ (keyspace, shard), feed } = &running;
    let (keyspace, shard) = (*keyspace, *shard);
    while let Some((Span { start, end }, at)) = hub.plan(*key, feed) {
        let began = Instant::now();
        let consistency = Consistency::Linearizable;
        let request = Changes { keyspace, start, end, after: Some(at), wait: true, bytes_max: 0, consistency };
        let answer = tokio::select! { // cancel-safe: a dropped request is repeated
            biased; // a response for the old range lacks the changes of a range that was added since
            () = feed.changed.notified() => {
                // Limits the rate of cancellations: a cancelled request stays in flight until its deadline, and a large number of them
                // would block the connection.
                tokio::time::sleep(CHANGES_INTERVAL_MIN).await;
                continue;
            }
            answer = source.changes(shard, request, WAIT) => answer,
        };
        let page = match answer {
            Ok(page) => page,
            Err(Failure::Refusal { .. }) => return, // readers query the shard, and get the refusal
            Err(failure) => {
                source.refresh().await;
                let span = Span::default();
                if !source.shards(keyspace, &span).is_ok_and(|shards| shards.contains(&shard)) {
                    return;
                }
                feed.report_retry(&failure);
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let has_changes = !page.changes.is_empty();
        let is_over = page.is_over;
        if page.first > at {
            feed.skip(page.first);
        } else {
            feed.send(&page.changes, page.upto);
        }
        if is_over {
            return; // readers query the shard, and learn that it has ended
        }
        let interval_min = if has_changes { CHANGES_INTERVAL_MIN } else { IDLE_INTERVAL_MIN };
        tokio::time::sleep(interval_min.saturating_sub(began.elapsed())).await;
    }
}

impl Feed {
    /// Sends each topic its changes.
    fn send(&self, changes: &[Change], upto: u64) {
        let now = Instant::now();
        let topics = &mut *self.topics.lock();
        topics.at = upto.max(topics.at);
        for topic in &mut topics.all {
            if topics.requested.as_ref().is_none_or(|requested| !requested.covers(&topic.span)) {
                topic.sent = topics.at;
                topic.send(now, topics.at, vec![]); // added after the request was sent: its readers notice the gap, and read the changes
                continue;
            }
            let matching = changes.iter().filter(|change| topic.span.holds(&change.key));
            let matching: Vec<Change> = matching.cloned().collect();
            if !matching.is_empty() || now - topic.sent_at >= PROGRESS_INTERVAL {
                topic.send(now, topics.at, matching);
            }
        }
    }

    /// Skips changes that the shard no longer stores. Readers that need them notice the gap.
    fn skip(&self, to: u64) {
        let now = Instant::now();
        let topics = &mut *self.topics.lock();
        topics.at = to;
        for topic in &mut topics.all {
            topic.sent = to;
            topic.send(now, to, vec![]);
        }
    }

    fn report_retry(&self, failure: &Failure) {
        for topic in &self.topics.lock().all {
            let _ = topic.pages.send(Arc::new(FeedMessage::Retrying(failure.clone()))); // there may be no readers
        }
    }
}

impl Topic {
    fn send(&mut self, now: Instant, upto: u64, changes: Vec<Change>) {
        let after = std::mem::replace(&mut self.sent, upto);
        self.sent_at = now;
        let _ = self.pages.send(Arc::new(FeedMessage::Changes { after, upto, changes })); // there may be no readers
    }
}

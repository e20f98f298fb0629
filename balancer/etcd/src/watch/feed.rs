//! Reads the events of a keyspace in whole revisions, and broadcasts the new ones to the streams of a balancer.

#![expect(clippy::disallowed_methods, reason = "waits before a retry")]

use crate::call::EtcdShard;
use crate::messages::{Event, KeyValue};
use crate::status::Status;
use parking_lot::Mutex;
use shkv_net::task::boxed;
use shkv_proto::KeyspaceId;
use shkv_proto::etcd::{EtcdError, EtcdQuery, Keys, Position};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast;

/// Number of batches by which a stream may lag before it reads the history itself.
pub(super) const BATCHES_MAX: usize = 32;
/// Pause after a read has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The events of the revisions above `after`, up to and including `through`.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) after: i64,
    pub(crate) through: i64,
    /// The revision of the last compaction.
    pub(super) compacted: i64,
    /// Each event has the previous state of its key, if it had one.
    pub(crate) events: Vec<Event>,
}

/// The result of reading events.
pub(super) enum History {
    Events(Batch),
    /// The events were deleted. Contains the revision of the last compaction.
    Trimmed(i64),
}

/// Reads the events of some keys in the next revisions above `after`. With `waits`, waits a while for a new revision.
pub(super) async fn read(shard: &EtcdShard, keys: Keys<'_>, after: i64, waits: bool) -> Result<History, Status> {
    let mut events = Vec::new();
    let mut from = Position::after(after);
    loop {
        let (page, values) = shard.try_read(EtcdQuery::Events { keys, from }, waits).await?;
        match page.error {
            None => {}
            Some(EtcdError::Compacted) => return Ok(History::Trimmed(page.compacted)),
            Some(error) => return Err(error.into()),
        }
        let mut rows = KeyValue::all(page.rows, values);
        while let (Some(kv), Some(before)) = (rows.next(), rows.next()) {
            let prev_kv = (before.version != 0).then(|| KeyValue { key: kv.key.clone(), ..before });
            events.push(Event { kind: i32::from(kv.version == 0), kv: Some(kv), prev_kv });
        }
        from = page.next_event;
        // If the page ends within a later revision, the next batch reads that revision again.
        let through = from.revision - 1;
        if from.change == 0 || through > after {
            events.truncate(events.partition_point(|event| event.revision() <= through));
            return Ok(History::Events(Batch { after, through, compacted: page.compacted, events }));
        }
    }
}

impl Event {
    pub(super) fn revision(&self) -> i64 {
        self.kv.as_ref().map_or(0, |kv| kv.mod_revision)
    }
}

/// A message from a feed to its streams.
#[derive(Clone, Debug)]
pub(crate) enum Update {
    Events(Arc<Batch>),
    /// The shard has not answered two requests in time. The feed tries again.
    NoLeader,
}

/// The feeds of the keyspaces that are being watched.
#[derive(Debug, Default)]
pub(crate) struct Feeds(Mutex<BTreeMap<KeyspaceId, broadcast::Sender<Update>>>);

/// Subscribes to the updates of a keyspace. The channel closes when the keyspace loses its name, or the balancer stops.
pub(crate) fn subscribe(shard: &EtcdShard) -> broadcast::Receiver<Update> {
    let mut feeds = shard.server.feeds.0.lock();
    if let Some(sender) = feeds.get(&shard.keyspace) {
        return sender.subscribe();
    }
    let (sender, receiver) = broadcast::channel(BATCHES_MAX);
    feeds.insert(shard.keyspace, sender.clone());
    let process = shard.server.store.process();
    let (shard, stop) = (shard.clone(), process.stop.child_token());
    process.tasks.spawn(boxed(async move {
        if stop.run_until_cancelled(Box::pin(run(&shard, &sender))).await != Some(Ok(())) {
            shard.server.feeds.0.lock().remove(&shard.keyspace);
        }
    }));
    receiver
}

/// Broadcasts new events. Removes the feed and returns once it has no subscribers.
async fn run(shard: &EtcdShard, sender: &broadcast::Sender<Update>) -> Result<(), Status> {
    let mut cursor = None;
    loop {
        let history = match cursor {
            Some(after) => read(shard, Keys::ALL, after, true).await,
            // An empty batch tells the streams where the feed starts. They read earlier events themselves.
            None => shard.read(EtcdQuery::Status).await.map(|(done, _)| {
                History::Events(Batch {
                    after: done.revision,
                    through: done.revision,
                    compacted: done.compacted,
                    events: vec![],
                })
            }),
        };
        let update = match history {
            Ok(History::Events(batch)) => {
                let is_new = cursor.replace(batch.through) != Some(batch.through);
                is_new.then(|| Update::Events(Arc::new(batch)))
            }
            Ok(History::Trimmed(_)) => {
                cursor = None;
                None
            }
            Err(status) if status == Status::TIMED_OUT || status == Status::NO_LEADER => {
                tokio::time::sleep(RETRY_PAUSE).await;
                // The timeout may have passed while this process was paused.
                (!shard.has_leader().await).then_some(Update::NoLeader)
            }
            Err(status) => return Err(status),
        };
        if update.is_none_or(|update| sender.send(update).is_err()) {
            // Under the lock, so that no stream subscribes between the check and the removal.
            let mut feeds = shard.server.feeds.0.lock();
            if sender.receiver_count() == 0 {
                feeds.remove(&shard.keyspace);
                return Ok(());
            }
        }
    }
}

//! The subscriptions of one connection.

use super::handle::Channels;
use super::hub::Operation;
use super::local::SubscriptionChange;
use super::rows::{Topic, TopicKind};
use super::subscriber::{Identity, Output, Subscriber, check_channel, put_confirmation};
use crate::resp::reply::Reply;
use crate::tracking;
use bytes::{Bytes, BytesMut};
use shkv_net::memory::Pool;
use shkv_proto::message::Failure;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

/// Maximum number of subscriptions of a connection.
const SUBSCRIPTIONS_MAX: usize = 100_000;
/// Size that is counted for a subscription besides its name.
const SUBSCRIPTION_BYTES: usize = 100;
/// Maximum number of topics of a request to the hub, so that it fits a batch.
const TOPICS_PER_REQUEST_MAX: usize = 250;

/// The subscriptions of a connection. Dropping it ends them.
///
/// Invariant: `names` has every topic that the hub has for this connection after its queued requests, and holds permits for them.
#[derive(Debug)]
pub(crate) struct Subscriptions {
    channels: Channels,
    subscriber: Arc<Subscriber>,
    /// The names of each kind.
    names: [BTreeSet<Bytes>; 3],
}

impl Subscriptions {
    /// Creates the state of the connection `id`, without subscriptions.
    pub(crate) fn new(channels: Channels, id: u64, identity: Identity, output: Weak<dyn Output>) -> Self {
        Self { channels, subscriber: Arc::new(Subscriber::new(id, identity, output)), names: Default::default() }
    }

    /// Returns the numbers of channels, patterns and shard channels.
    pub(crate) fn counts(&self) -> [usize; 3] {
        self.names.each_ref().map(BTreeSet::len)
    }

    /// Applies `AUTH` or `HELLO` to later messages.
    pub(crate) fn set_identity(&self, identity: Identity) {
        *self.subscriber.identity.lock() = identity;
    }

    /// Subscribes, and sends the confirmations once every balancer publishes to the new subscriptions. All earlier replies must have been
    /// sent.
    ///
    /// # Errors
    /// The reply in place of the remaining confirmations.
    pub(crate) async fn subscribe(&mut self, kind: TopicKind, names: &[Bytes]) -> Result<(), Reply> {
        // Patterns and keyspace notifications are checked for each message.
        let caller = self.subscriber.identity.lock().caller.clone();
        // The rights to these channels are checked for each message.
        let is_notification =
            |name: &[u8]| super::flags::databases_of(kind, name) != 0 || name == tracking::CHANNEL.as_bytes();
        for name in names.iter().filter(|name| kind != TopicKind::Pattern && !is_notification(name)) {
            check_channel(&caller, name, false).map_err(|failure| Reply::from_failure(&failure))?;
        }
        let new: BTreeSet<&Bytes> = names.iter().filter(|name| !self.names[kind as usize].contains(*name)).collect();
        if self.counts().iter().sum::<usize>() + new.len() > SUBSCRIPTIONS_MAX {
            return Err(Reply::error(format_args!("a connection may have at most {SUBSCRIPTIONS_MAX} subscriptions")));
        }
        let bytes = u32::try_from(new.into_iter().map(|name| cost(name)).sum::<usize>()).unwrap_or(u32::MAX);
        let mut permits = self.channels.subscription_bytes.clone().try_acquire_many_owned(bytes).map_err(|_| {
            Reply::error(format_args!(
                "the subscriptions at this balancer exceed {} bytes",
                Pool::RedisSubscriptions.bytes()
            ))
        })?;
        for warning in names.iter().filter_map(|name| self.channels.unsent_events.lock().warning(kind, name)) {
            tracing::warn!(client = self.subscriber.id, "{warning}");
        }
        for names in names.chunks(TOPICS_PER_REQUEST_MAX) {
            let change = self.change(kind, names, true);
            let topics = change.topics.clone();
            if let Some(used) = permits.split(topics.iter().map(|topic| cost(&topic.name)).sum()) {
                used.forget(); // `remove` returns them
            }
            if let Err(failure) = self.send(change).await {
                for topic in &topics {
                    self.remove(kind, &topic.name);
                }
                return Err(Reply::from_failure(&failure));
            }
        }
        Ok(())
    }

    /// Ends subscriptions, or all of a kind if `names` is empty, and sends the confirmations. All earlier replies must have been sent.
    pub(crate) async fn unsubscribe(&mut self, kind: TopicKind, mut names: Vec<Bytes>) {
        if names.is_empty() {
            names.extend(self.names[kind as usize].iter().cloned());
        }
        if names.is_empty() {
            let mut confirmation = BytesMut::new();
            self.confirm(kind, None, false, &mut confirmation);
            self.subscriber.push(&confirmation, &Bytes::new());
        }
        for names in names.chunks(TOPICS_PER_REQUEST_MAX) {
            let change = self.change(kind, names, false);
            if self.send(change).await.is_err() {
                return self.subscriber.disconnect();
            }
        }
    }

    /// Ends all subscriptions without confirmations, for `RESET`.
    pub(crate) async fn reset(mut self) {
        for result in self.remove_all() {
            if result.await.is_err() {
                return self.subscriber.disconnect();
            }
        }
    }

    fn remove_all(&mut self) -> Vec<impl Future<Output = Result<Vec<i64>, Failure>> + use<>> {
        let mut results = vec![];
        for kind in TopicKind::ALL {
            let names: Vec<Bytes> = self.names[kind as usize].iter().cloned().collect();
            for names in names.chunks(TOPICS_PER_REQUEST_MAX) {
                let change = SubscriptionChange { confirmations: Bytes::new(), ..self.change(kind, names, false) };
                results.push(self.channels.send(Operation::Subscribe(change)));
            }
        }
        results
    }

    /// Changes `names`, and returns the same change for the hub.
    fn change(&mut self, kind: TopicKind, names: &[Bytes], is_added: bool) -> SubscriptionChange {
        let (mut topics, mut confirmations) = (vec![], BytesMut::new());
        for name in names {
            if if is_added { self.names[kind as usize].insert(name.clone()) } else { self.remove(kind, name) } {
                topics.push(Topic { kind, name: name.clone() });
            }
            self.confirm(kind, Some(name), is_added, &mut confirmations);
        }
        SubscriptionChange {
            subscriber: self.subscriber.clone(),
            topics,
            is_added,
            confirmations: confirmations.freeze(),
        }
    }

    fn remove(&mut self, kind: TopicKind, name: &[u8]) -> bool {
        let existed = self.names[kind as usize].remove(name);
        if existed {
            self.channels.subscription_bytes.add_permits(cost(name));
        }
        existed
    }

    fn confirm(&self, kind: TopicKind, name: Option<&Bytes>, is_added: bool, out: &mut BytesMut) {
        let [channels, patterns, shard_channels] = self.counts();
        let (commands, count) = match kind {
            TopicKind::Channel => (["unsubscribe", "subscribe"], channels + patterns),
            TopicKind::Pattern => (["punsubscribe", "psubscribe"], channels + patterns),
            TopicKind::Shard => (["sunsubscribe", "ssubscribe"], shard_channels),
        };
        put_confirmation(commands[usize::from(is_added)], name, count, self.subscriber.identity.lock().protocol, out);
    }

    async fn send(&self, change: SubscriptionChange) -> Result<(), Failure> {
        if change.topics.is_empty() {
            self.subscriber.push(&[], &change.confirmations);
            return Ok(());
        }
        self.channels.send(Operation::Subscribe(change)).await.map(drop)
    }
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        drop(self.remove_all());
    }
}

fn cost(name: &[u8]) -> usize {
    SUBSCRIPTION_BYTES + name.len()
}

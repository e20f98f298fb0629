//! The subscriptions of one connection.
//!
//! A change is queued at the hub as soon as it is read, without waiting for earlier changes. So it precedes every
//! message that this balancer receives later. Celery relies on that: it does not wait for its confirmations.

use super::handle::Channels;
use super::hub::Operation;
use super::local::SubscriptionChange;
use super::rows::{Topic, TopicKind};
use super::subscriber::{Identity, Output, Subscriber, check_channel, confirmation};
use crate::resp::reply::Reply;
use crate::tracking;
use bytes::{Bytes, BytesMut};
use shkv_net::budget::Charge;
use shkv_proto::message::Failure;
use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Weak};

/// Maximum number of subscriptions of a connection.
const SUBSCRIPTIONS_MAX: usize = 100_000;
/// Size that is counted for a subscription besides its name.
const SUBSCRIPTION_BYTES: usize = 100;
/// Maximum number of topics of a request to the hub, so that it fits a batch.
const TOPICS_PER_REQUEST_MAX: usize = 250;
/// Size of a connection's unconfirmed changes above which it must wait for them.
const UNCONFIRMED_BYTES_MAX: usize = 1 << 20;

type HubResult = Pin<Box<dyn Future<Output = Result<Vec<i64>, Failure>> + Send + Sync>>;

/// A change that is queued at the hub.
struct Unconfirmed {
    result: HubResult,
    /// Number of its command, which may have several changes.
    command: u64,
    effect: Effect,
    bytes: usize,
}

enum Effect {
    Adds(Vec<Topic>),
    /// With the names that it confirms.
    Removes(TopicKind, Vec<Bytes>),
}

/// The subscriptions of a connection. Dropping it ends them.
///
/// Invariant: `names` has every topic that the hub has for this connection after its queued requests, and holds permits for them.
pub(crate) struct Subscriptions {
    channels: Channels,
    subscriber: Arc<Subscriber>,
    /// The names of each kind.
    names: [BTreeSet<Bytes>; 3],
    unconfirmed: VecDeque<Unconfirmed>,
    unconfirmed_bytes: usize,
    /// Number of commands so far.
    commands: u64,
    /// The replies of failed commands that are not sent yet.
    replies: Vec<Reply>,
    last_failed_command: Option<u64>,
    /// The topics of those commands.
    refused: Vec<Topic>,
    is_listening: bool,
    /// The memory of `names`.
    memory: Charge,
    /// Number of the names that keyspace events of database 0 may match.
    event_topics: usize,
}

impl Subscriptions {
    /// Creates the state of the connection `id`, without subscriptions.
    pub(crate) fn new(channels: Channels, id: u64, identity: Identity, output: Weak<dyn Output>) -> Self {
        Self {
            memory: channels.subscription_bytes.charge(),
            channels,
            subscriber: Arc::new(Subscriber::new(id, identity, output)),
            names: Default::default(),
            unconfirmed: VecDeque::new(),
            unconfirmed_bytes: 0,
            commands: 0,
            replies: Vec::new(),
            last_failed_command: None,
            refused: Vec::new(),
            is_listening: false,
            event_topics: 0,
        }
    }

    /// Returns the numbers of channels, patterns and shard channels.
    pub(crate) fn counts(&self) -> [usize; 3] {
        self.names.each_ref().map(BTreeSet::len)
    }

    /// Returns whether the client knows that it is subscribed, and so takes no message for a reply.
    pub(crate) fn is_listening(&self) -> bool {
        self.is_listening
    }

    /// Returns whether keyspace events of database 0 may match a subscription.
    pub(crate) fn has_event_topics(&self) -> bool {
        self.event_topics > 0
    }

    /// Returns whether [`Subscriptions::confirmed`] must be awaited before the next reply.
    pub(crate) fn has_unconfirmed(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    /// Returns whether it must also be awaited before the next change.
    pub(crate) fn is_full(&self) -> bool {
        self.unconfirmed_bytes > UNCONFIRMED_BYTES_MAX
    }

    /// Waits for all changes. Returns the replies of the commands that have failed. Cancel-safe.
    pub(crate) async fn confirmed(&mut self) -> Vec<Reply> {
        while let Some(first) = self.unconfirmed.front_mut() {
            let result = first.result.as_mut().await;
            let Unconfirmed { command, effect, bytes, .. } = self.unconfirmed.pop_front().expect("it was awaited");
            self.unconfirmed_bytes -= bytes;
            let Err(failure) = result else { continue };
            match effect {
                Effect::Adds(topics) => {
                    self.refused.extend(topics);
                    if self.last_failed_command.replace(command) != Some(command) {
                        self.replies.push(Reply::from_failure(&failure));
                    }
                }
                Effect::Removes(..) if self.replies.is_empty() => self.subscriber.disconnect(),
                // No subscription is left: a hub that fails disconnects the clients that have one.
                Effect::Removes(kind, names) => {
                    let names = names.iter().map(Some).chain(names.is_empty().then_some(None));
                    self.replies.extend(names.map(|name| confirmation(command_name(kind, false), name, 0)));
                }
            }
        }
        for topic in std::mem::take(&mut self.refused) {
            self.remove(topic.kind, &topic.name);
        }
        self.is_listening = self.counts() != [0; 3];
        *self.subscriber.failure.lock() = None;
        std::mem::take(&mut self.replies)
    }

    /// Applies `AUTH` or `HELLO` to later messages.
    pub(crate) fn set_identity(&self, identity: Identity) {
        *self.subscriber.identity.lock() = identity;
    }

    /// Subscribes, and sends the confirmations once every balancer publishes to the new subscriptions. All earlier replies must have been
    /// sent.
    ///
    /// # Errors
    /// The reply in place of the confirmations.
    pub(crate) fn subscribe(&mut self, kind: TopicKind, names: &[Bytes]) -> Result<(), Reply> {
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
        let bytes: usize = new.into_iter().map(|name| cost(name)).sum();
        if !self.memory.try_set(self.memory.amount() + bytes) {
            let limit = self.memory.budget().limit();
            return Err(Reply::error(format_args!("the subscriptions at this balancer exceed {limit} bytes")));
        }
        for warning in names.iter().filter_map(|name| self.channels.unsent_events.lock().warning(kind, name)) {
            tracing::warn!(client = self.subscriber.id, "{warning}");
        }
        self.commands += 1;
        for names in names.chunks(TOPICS_PER_REQUEST_MAX) {
            let change = self.change(kind, names, true);
            self.queue(Effect::Adds(change.topics.clone()), change);
        }
        Ok(())
    }

    /// Ends subscriptions, or all of a kind if `names` is empty, and sends the confirmations. All earlier replies must have been sent.
    pub(crate) fn unsubscribe(&mut self, kind: TopicKind, mut names: Vec<Bytes>) {
        if names.is_empty() {
            names.extend(self.names[kind as usize].iter().cloned());
        }
        if names.is_empty() {
            let mut confirmation = BytesMut::new();
            self.confirm(kind, None, false, &mut confirmation);
            let nothing = self.change(kind, &[], false);
            self.queue(
                Effect::Removes(kind, Vec::new()),
                SubscriptionChange { confirmations: confirmation.freeze(), ..nothing },
            );
        }
        for names in names.chunks(TOPICS_PER_REQUEST_MAX) {
            let change = self.change(kind, names, false);
            self.queue(Effect::Removes(kind, names.to_vec()), change);
        }
        self.is_listening &= self.counts() != [0; 3];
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
            if if is_added { self.insert(kind, name) } else { self.remove(kind, name) } {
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

    fn insert(&mut self, kind: TopicKind, name: &Bytes) -> bool {
        let is_new = self.names[kind as usize].insert(name.clone());
        self.event_topics += usize::from(is_new && is_event_topic(kind, name));
        is_new
    }

    fn remove(&mut self, kind: TopicKind, name: &[u8]) -> bool {
        let existed = self.names[kind as usize].remove(name);
        if existed {
            self.memory.set(self.memory.amount() - cost(name));
            self.event_topics -= usize::from(is_event_topic(kind, name));
        }
        existed
    }

    fn confirm(&self, kind: TopicKind, name: Option<&Bytes>, is_added: bool, out: &mut BytesMut) {
        let [channels, patterns, shard_channels] = self.counts();
        let count = if kind == TopicKind::Shard { shard_channels } else { channels + patterns };
        confirmation(command_name(kind, is_added), name, count).encode(self.subscriber.identity.lock().protocol, out);
    }

    fn queue(&mut self, effect: Effect, change: SubscriptionChange) {
        if change.topics.is_empty() && !self.has_unconfirmed() {
            return self.subscriber.push(&[], &change.confirmations);
        }
        let bytes = SUBSCRIPTION_BYTES + change.confirmations.len();
        let result = Box::pin(self.channels.send(Operation::Subscribe(change)));
        self.unconfirmed_bytes += bytes;
        self.unconfirmed.push_back(Unconfirmed { result, command: self.commands, effect, bytes });
    }
}

fn is_event_topic(kind: TopicKind, name: &[u8]) -> bool {
    super::flags::databases_of(kind, name) & 1 != 0
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        drop(self.remove_all());
    }
}

fn command_name(kind: TopicKind, is_added: bool) -> &'static str {
    let names = match kind {
        TopicKind::Channel => ["unsubscribe", "subscribe"],
        TopicKind::Pattern => ["punsubscribe", "psubscribe"],
        TopicKind::Shard => ["sunsubscribe", "ssubscribe"],
    };
    names[usize::from(is_added)]
}

fn cost(name: &[u8]) -> usize {
    SUBSCRIPTION_BYTES + name.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::Connection;
    use crate::resp::reply::Protocol;
    use futures_util::FutureExt;
    use shkv_proto::access::Caller;

    #[test]
    fn changes_behind_a_failed_one_are_answered_in_order() {
        let (requests, mut hub) = tokio::sync::mpsc::unbounded_channel();
        let identity = Identity { protocol: Protocol::Resp2, caller: Caller::Trusted, token_check: None };
        let mut client = Subscriptions::new(Channels::new(requests), 1, identity, Weak::<Connection>::new());
        let names = Vec::from_iter((0..=TOPICS_PER_REQUEST_MAX).map(|number| Bytes::from(number.to_string())));
        client.subscribe(TopicKind::Channel, &names).unwrap();
        client.unsubscribe(TopicKind::Channel, vec![names[0].clone()]);
        client.subscribe(TopicKind::Pattern, &names[..1]).unwrap();

        let failure = Failure::unknown("no leader");
        hub.try_recv().unwrap().fail(&failure);
        while let Ok(request) = hub.try_recv() {
            assert!(request.unless_after_failure().is_none());
        }
        let error = Reply::from_failure(&failure);
        let expected = [error.clone(), confirmation("unsubscribe", Some(&names[0]), 0), error];
        assert_eq!(client.confirmed().now_or_never().unwrap(), expected);
        assert_eq!(client.counts(), [0; 3]);
        assert!(!client.subscriber.is_disconnected());

        client.subscribe(TopicKind::Channel, &names[..1]).unwrap();
        assert!(hub.try_recv().unwrap().unless_after_failure().is_some());
    }
}

//! The interface of the hub for connections.

use super::command::ChannelQuery;
use super::directory::Directory;
use super::flags::EventFlags;
use super::hub::{BATCH_BYTES, Hub, Operation, Request};
use super::log::interrupted;
use super::rows::{Message, TopicKind};
use super::subscriber::{check_channel, is_allowed};
use super::unsent_events::UnsentEvents;
use crate::COMMAND_BYTES_MAX;
use crate::cluster::SlotSet;
use crate::resp::reply::Reply;
use crate::storage::capacity::time_for_size;
use crate::storage::listing::Subscribers;
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_net::budget::Budget;
use shkv_net::member;
use shkv_net::memory::Pool;
use shkv_net::task::boxed;
use shkv_proto::access::Caller;
use shkv_proto::message::Failure;
use shkv_proto::slots::slot_of;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout_at;

/// Size that is counted for a request besides its messages.
const REQUEST_BYTES: usize = 256;

/// The channels of a cluster. Clones share the hub, which ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Channels {
    requests: mpsc::UnboundedSender<Request>,
    directory: Arc<Mutex<Directory>>,
    queued_bytes: Budget,
    pub(super) unsent_events: Arc<Mutex<UnsentEvents>>,
    /// A permit for each byte of the pool that is not used.
    pub(crate) subscription_bytes: Budget,
}

impl Subscribers for Mutex<Directory> {
    fn receivers(&self, message: &Message) -> i64 {
        self.lock().receivers(message)
    }
}

impl Channels {
    /// Starts the hub. It sends no request until a client of the cluster has used channels.
    pub(crate) fn start(store: &Store) -> Self {
        let (requests, receiver) = mpsc::unbounded_channel();
        let channels = Self::new(requests);
        store.process().tasks.spawn(boxed(Hub::new(store.clone(), receiver, channels.directory.clone()).run()));
        channels
    }

    pub(super) fn new(requests: mpsc::UnboundedSender<Request>) -> Self {
        Self {
            requests,
            directory: Arc::default(),
            // Even with little memory, the largest message finds room beside others.
            queued_bytes: member::new_budget(
                Pool::RedisMessages.name(),
                Pool::RedisMessages.bytes().max(2 * COMMAND_BYTES_MAX),
            ),
            unsent_events: Arc::default(),
            subscription_bytes: Pool::RedisSubscriptions.new_budget(),
        }
    }

    /// Queues messages at once, so the order of the calls is the order of the messages. The caller must have checked the rights. The future
    /// returns the number of receivers of each message. At the deadline it returns [`Failure::Unknown`], and the messages stay queued.
    pub(crate) fn publish(
        &self,
        messages: Vec<Message>,
        options: &RequestOptions,
    ) -> impl Future<Output = Result<Vec<i64>, Failure>> + Send + use<> {
        let queued = self.queue(messages);
        // These messages and the earlier ones are written, and then read.
        let deadline = options.deadline + time_for_size(0, 2 * self.queued_bytes.used());
        async move {
            let mut receivers = vec![];
            let parts = queued?;
            // The other parts are sent, even if the first one fails.
            let is_one_part = parts.len() == 1;
            for result in parts {
                let late = |_| Failure::unknown("the message is queued, but its delivery is not confirmed yet");
                match timeout_at(deadline, result).await.map_err(late)? {
                    Ok(counts) => receivers.extend(counts),
                    Err(failure) if is_one_part => return Err(failure),
                    Err(failure) => return Err(Failure::unknown(failure.to_string())),
                }
            }
            Ok(receivers)
        }
    }

    /// Queues all messages or none, in parts that fit a batch. Without messages, queues one empty part.
    fn queue(
        &self,
        messages: Vec<Message>,
    ) -> Result<Vec<impl Future<Output = Result<Vec<i64>, Failure>> + use<>>, Failure> {
        let bytes = REQUEST_BYTES + messages.iter().map(Message::bytes).sum::<usize>();
        let charge = self.queued_bytes.try_acquire(bytes);
        let charge = Arc::new(charge.ok_or_else(|| interrupted("has too many queued messages"))?);
        let (mut messages, mut results) = (messages.into_iter().peekable(), vec![]);
        while results.is_empty() || messages.peek().is_some() {
            let (mut part, mut bytes) = (vec![], 0);
            while let Some(message) = messages.next_if(|next| bytes == 0 || bytes + next.bytes() <= BATCH_BYTES) {
                bytes += message.bytes();
                part.push(message);
            }
            results.push(self.send(Operation::Publish(part, charge.clone())));
        }
        Ok(results)
    }

    /// Returns the reply to `PUBSUB`. It omits channels that the caller may not read. Clients of Redis Cluster add up the
    /// replies of all members. So with `own_slots`, it counts a shard channel only if it is in them, and omits the other
    /// subscribers of other balancers.
    pub(crate) async fn query(
        &self,
        query: &ChannelQuery,
        own_slots: Option<SlotSet>,
        options: &RequestOptions,
    ) -> Result<Reply, Failure> {
        if let ChannelQuery::Subscribers(_, names) = query {
            names.iter().try_for_each(|name| check_channel(&options.caller, name, false))?;
        }
        self.refresh(options).await?;
        let directory = self.directory.lock();
        let count = |kind, name: &[u8]| match &own_slots {
            Some(_) if kind != TopicKind::Shard => directory.own_subscribers(kind, name),
            Some(slots) if !slots.has(slot_of(name)) => 0,
            Some(_) | None => directory.subscribers(kind, name),
        };
        let subscribed = |kind| directory.names(kind).filter(move |name| count(kind, name) > 0);
        Ok(match query {
            ChannelQuery::Names(kind, pattern) => {
                let matches = |name: &&Bytes| pattern.as_ref().is_none_or(|pattern| pattern.matches(name));
                let names = subscribed(*kind).filter(matches);
                Reply::bulks(names.filter(|name| is_allowed(&options.caller, 0, name, false)).cloned())
            }
            ChannelQuery::Subscribers(kind, names) => {
                let pair = |name: &Bytes| [Reply::Bulk(name.clone()), Reply::Int(count(*kind, name))];
                Reply::Array(names.iter().flat_map(pair).collect())
            }
            ChannelQuery::Patterns => Reply::Int(subscribed(TopicKind::Pattern).count() as i64),
        })
    }

    /// Returns the subscriptions, with all that were confirmed before this call.
    pub(crate) async fn subscribers(&self, options: &RequestOptions) -> Result<Arc<dyn Subscribers>, Failure> {
        self.refresh(options).await?;
        Ok(self.directory.clone())
    }

    /// Returns whether the last known setting `notify-keyspace-events` selects any event.
    pub(crate) fn sends_events(&self) -> bool {
        self.directory.lock().flags.is_enabled()
    }

    /// Returns the setting `notify-keyspace-events`.
    pub(crate) async fn event_flags(&self, options: &RequestOptions) -> Result<EventFlags, Failure> {
        self.refresh(options).await?;
        Ok(self.directory.lock().flags)
    }

    /// Changes the setting `notify-keyspace-events` of the cluster. The caller must be allowed to write every key of database 0.
    pub(crate) async fn set_event_flags(&self, flags: EventFlags, caller: &Caller) -> Result<(), Failure> {
        check_channel(caller, b"", true)?; // only a right without a prefix covers the empty name
        self.send(Operation::SetFlags(flags)).await.map(drop)
    }

    async fn refresh(&self, options: &RequestOptions) -> Result<(), Failure> {
        match self.publish(vec![], options).await {
            Err(Failure::Unknown { .. }) => Err(interrupted("is not available")),
            result => result.map(drop),
        }
    }

    /// Queues a request at once. The future need not be awaited.
    pub(super) fn send(&self, operation: Operation) -> impl Future<Output = Result<Vec<i64>, Failure>> + use<> {
        let (done, result) = oneshot::channel();
        let _ = self.requests.send(Request { operation, done }); // if the hub has ended, `result` reports it
        async { result.await.unwrap_or_else(|_| Err(Failure::unknown("the balancer stops"))) }
    }
}

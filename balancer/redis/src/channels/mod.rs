//! Channels (publish and subscribe) and keyspace notifications, across all balancers.
//!
//! Each balancer has a `hub`. Hubs write messages and subscription counts to a keyspace with one shard (`rows`), and read that shard's
//! change buffer (`log`). So all hubs see one order: a subscription receives exactly the messages that follow it, a publisher's hub knows
//! the number of receivers (`directory`), and a failover of the shard loses nothing. Balancers need no connections to each other.
//! Keyspace notifications come from watches of the databases (`events`).

mod command;
mod directory;
mod events;
mod flags;
mod handle;
mod hub;
mod local;
mod log;
mod rows;
mod subscriber;
mod subscriptions;
mod unsent_events;

pub(super) use command::ChannelCommand;
pub(super) use flags::EventFlags;
pub(super) use handle::Channels;
pub(super) use rows::TopicKind;
pub(super) use subscriber::{Identity, Output, UNREAD_BYTES_MAX, is_allowed};
pub(super) use subscriptions::Subscriptions;

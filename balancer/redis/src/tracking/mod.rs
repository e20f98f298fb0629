//! `CLIENT TRACKING`: invalidates the keys that clients have cached.
//!
//! The `table` of a balancer has the keys that its clients have read, and the prefixes that they have named. A task per
//! database (`feeds`) applies the changes of all writers to it. A `tracker` is a connection's part of the table, and its
//! `route` delivers the messages.
//!
//! An unnecessary invalidation costs a read, and a missing one leaves a cache stale. So every doubt causes one:
//! * A key is added after its read, with the revision of that read. If the feed has passed a later change by then, or
//!   was not complete during the whole read, the key is invalidated at once.
//! * A reply waits until the table has all earlier changes (`progress`). An invalidation precedes it, and is repeated
//!   after each reply in flight that may have the old value (`order`).
//! * If the feed fails or cannot prove that it is current, everything is invalidated.
//! * Expiry has timers, because a shard may remove a row late, and an expiring field changes no row.

mod feeds;
mod order;
mod progress;
mod route;
mod settings;
mod table;
mod tracker;

pub(crate) use feeds::Tracking;
pub(crate) use order::{HeldInvalidations, ReplyKeys, ReplyOrder};
pub(crate) use route::{CHANNEL, Inbox, Invalidation, Route};
pub(crate) use settings::{Mode, Settings};
pub(crate) use tracker::{Observation, Tracker};

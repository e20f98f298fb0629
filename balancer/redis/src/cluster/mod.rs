//! What the listener for clients of Redis Cluster adds to the ordinary one. It serves database 0.
//!
//! Every member can execute every command. But clients rely on the contract of Redis Cluster: one master for each slot,
//! `MOVED` everywhere else, and listings that add up. So the members agree on a `table` of masters (`agreement`), which
//! each shows as a `layout` (`replies`). `session` redirects the commands of a connection, and `client` tracks what
//! that connection has yet to learn.

mod agreement;
mod client;
mod layout;
mod library;
mod listed;
mod replies;
mod session;
mod slot_set;
mod table;

pub(crate) use agreement::Slots;
pub(crate) use client::ClusterClient;
pub(crate) use listed::ListedSlots;
pub(crate) use session::{Adapted, ClusterSession, Position};
pub(crate) use slot_set::SlotSet;

//! The connections of shkv's nodes, balancers and clients: handshake, authentication, TLS, multiplexed links, pools and retries. Also the
//! clock, randomness and network of a process, which a simulation replaces.
//!
//! The messages that these connections carry are in `shkv-proto`.

pub mod access;
pub mod addr;
pub mod admission;
pub mod agreed_time;
pub mod budget;
pub mod cache;
pub mod call;
pub mod cork;
pub mod direct;
pub mod directory;
pub mod distance;
pub mod flow_control;
mod in_flight;
pub mod intake;
pub mod link;
mod link_error;
pub mod local;
pub mod member;
pub mod memory;
pub mod outbox;
mod peer_silence;
pub mod platform;
pub mod pool;
pub mod request_reader;
pub mod response_budget;
pub mod session;
pub mod shared_encodings;
mod slow_node;
pub mod staggered;
pub mod task;
pub mod tls;
pub mod write_ids;

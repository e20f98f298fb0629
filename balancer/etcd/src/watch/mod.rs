//! Watches. A balancer follows each watched keyspace with one request, and passes its events to all streams. Watchers
//! that start in the past, or whose stream is too slow, read the shard's history together until they have caught up.

pub(crate) mod feed;
mod stream;
mod watchers;

pub(crate) use feed::Feeds;
pub(crate) use stream::serve;

//! Watches. A balancer follows each watched keyspace with one request, and passes its events to all streams. A watcher
//! that starts in the past, or whose stream is too slow, reads the shard's history until it has caught up.

mod feed;
mod stream;

pub(crate) use feed::Feeds;
pub(crate) use stream::serve;

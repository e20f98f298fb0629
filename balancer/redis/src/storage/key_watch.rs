//! Watches the keys for which clients block. Unlike a [feed](super::feed), it continues after it has missed changes.

#![expect(clippy::disallowed_methods, reason = "waits before a retry")]

use super::feed::wait_for_other_keyspace;
use crate::HIDDEN_PREFIX;
use shkv_client::change_stream::{Change, Event, Origin, Span, Watch};
use shkv_client::connection::Connection;
use shkv_client::store::Store;
use shkv_proto::keys::{bound_after, prefix_end};
use shkv_proto::message::Failure;
use std::sync::Arc;
use std::time::Duration;

/// Pause after a watch was refused. If nodes have no change buffer, it is the interval at which the keys are read.
const PAUSE: Duration = Duration::from_millis(500);

/// What a watch reports.
#[derive(Debug)]
pub(crate) enum Activity {
    Change(Change),
    /// Any of its keys may have changed.
    Gap,
}

/// Returns the range of one key.
pub(crate) fn span_of(key: &[u8]) -> Span {
    Span { start: key.to_vec(), end: Some(bound_after(key, false)) }
}

/// Returns a range that contains a key, and an earlier result. It is that of their common prefix, so it seldom has to
/// grow again, and it never is that of [one key](span_of).
pub(crate) fn widened(span: Option<&Span>, key: &[u8]) -> Span {
    let shared_bytes = span.map_or(key.len(), |span| span.start.iter().zip(key).take_while(|(a, b)| a == b).count());
    let prefix = &key[..shared_bytes];
    // The changes of pages are large, and few keys are above them.
    let is_below_pages = |span: &Span| span.end.as_ref().is_some_and(|end| end[..] <= *HIDDEN_PREFIX);
    let end_of_all = (key < HIDDEN_PREFIX && span.is_none_or(is_below_pages)).then(|| HIDDEN_PREFIX.to_vec());
    Span { start: prefix.to_vec(), end: prefix_end(prefix).or(end_of_all) }
}

/// Reports the changes of a range, in whichever keyspace the database has. Changes before the call count as a gap. Runs
/// until the future is dropped.
pub(crate) async fn watch_keys(store: &Store, database: usize, span: &Span, report: impl Fn(Activity)) {
    while let Some(keyspace) = wait_for_other_keyspace(store, database, None).await {
        let origin = Origin { positions: None, initial: false };
        // The watches of a process share a request, which transfers all changes between their ranges.
        let watch = match span.only_key() {
            Some(_) => Watch::new(Connection::clone(store), Arc::default(), keyspace, span.clone(), origin),
            None => store.watch(keyspace, span.clone(), origin),
        };
        tokio::select! { // cancel-safe: the next watch starts with a gap
            biased;
            _ = wait_for_other_keyspace(store, database, Some(keyspace)) => report(Activity::Gap),
            () = follow(watch, &report) => {}
        }
    }
}

/// Reports the events of a watch until it is refused, and then pauses.
async fn follow(mut watch: Watch<Connection>, report: &impl Fn(Activity)) {
    loop {
        match watch.next().await {
            Ok(Event::Change(change)) => report(Activity::Change(change)),
            Err(Failure::Refusal { .. }) => break,
            // The watch continues after other failures, but one shard keeps all from being ready.
            Ok(Event::Ready | Event::Reset) | Err(_) => report(Activity::Gap),
        }
    }
    report(Activity::Gap);
    tokio::time::sleep(PAUSE).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn widened_range_keeps_all_its_keys(
            keys in prop::collection::vec(prop::collection::vec(prop::sample::select(vec![0, 1, 254, 255]), 1..5), 1..6)
        ) {
            let span = keys.iter().fold(None, |span, key| Some(widened(span.as_ref(), key))).unwrap();
            prop_assert!(span.only_key().is_none() && keys.iter().all(|key| span.holds(key)), "{span:?}");
        }
    }
}

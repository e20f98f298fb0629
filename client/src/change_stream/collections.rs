//! Shows a large Redis collection as one row in a watch: drops the changes of its pages, and replaces its root by the whole value.

use super::{Change, Source, Span};
use crate::collections::hidden;
use crate::collections::whole::Root;
use bytes::Bytes;
use shkv_net::task::boxed;
use shkv_proto::ids::KeyspaceId;
use shkv_proto::message::{Failure, RefusalCode};
use std::collections::BTreeMap;
use tokio::task::JoinSet;

/// Maximum number of trees that are remembered as too large.
const OVERSIZED_MAX: usize = 1_000;

/// The collections that a watch has seen.
#[derive(Debug, Default)]
pub(super) struct Collections {
    /// Whether the range contains page rows that it does not ask for.
    pub(super) skips_pages: bool,
    /// Keys that were delivered at a later version than the watch has reached, with that version.
    ahead: BTreeMap<Bytes, u64>,
    /// Trees that have exceeded the size limit, each with the number of items below which it is read again.
    oversized: BTreeMap<u64, usize>,
    /// The read of the next event's collection. It is a task, so that it continues if the caller is cancelled.
    read: JoinSet<Result<Option<Change>, Failure>>,
}

impl Collections {
    pub(super) fn new(span: &Span) -> Self {
        Self { skips_pages: hidden::are_skipped(&span.start, span.end.as_deref()), ..Self::default() }
    }

    /// Prepares the next change for delivery. Returns `false` if it must be dropped. After an error or a cancellation, call it again with
    /// the same change.
    pub(super) async fn prepare(
        &mut self,
        source: &impl Source,
        keyspace: KeyspaceId,
        change: &mut Change,
    ) -> Result<bool, Failure> {
        if self.skips_pages && hidden::is_page_row(&change.key) {
            return Ok(false);
        }
        if let Some(&delivered) = self.ahead.get(&change.key) {
            if change.version >= delivered {
                self.ahead.remove(&change.key);
            }
            if change.version <= delivered {
                return Ok(false);
            }
        }
        let Some(root) = change.value.as_ref().and_then(Root::of) else { return Ok(true) };
        if self.oversized.get(&root.tree).is_some_and(|items| root.items() >= *items) {
            return Ok(true);
        }
        if self.read.is_empty() {
            let (source, change) = (source.clone(), change.clone());
            self.read.spawn(boxed(async move { source.whole(keyspace, change).await }));
        }
        let cancelled = || Failure::Busy { retry_after_ms: 0, text: "the read of a collection was cancelled".into() };
        match self.read.join_next().await.and_then(Result::ok).ok_or_else(cancelled)? {
            Ok(None) => Ok(false), // the removal follows
            Ok(Some(whole)) => {
                if whole.version > change.version {
                    self.ahead.insert(whole.key.clone(), whole.version);
                }
                *change = whole;
                Ok(true)
            }
            // A refusal would end the watch of all other keys, too, and again at each resumption. Interfaces omit a root.
            Err(Failure::Refusal { code, .. }) => {
                if code == RefusalCode::ValueTooLarge {
                    self.oversized.insert(root.tree, root.items() - root.items() / 10);
                }
                if self.oversized.len() > OVERSIZED_MAX {
                    self.oversized.pop_first();
                }
                Ok(true)
            }
            Err(failure) => Err(failure),
        }
    }
}

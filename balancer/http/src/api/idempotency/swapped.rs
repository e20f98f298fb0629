//! Recognises the repetition of a request whose keyspace was swapped since, and has taken the request's records to another name.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the age of swaps")]

use super::KeyRecords;
use parking_lot::Mutex;
use shkv_proto::idempotency::RETENTION_MS;
use shkv_proto::message::{Failure, Scan};
use shkv_proto::reserved::HiddenRow;
use shkv_proto::route::Routes;
use shkv_proto::{Epoch, KeyspaceId, codec};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The last swap of each keyspace, and when this process first saw it.
#[derive(Debug, Default)]
pub(crate) struct RecentSwaps(Mutex<BTreeMap<KeyspaceId, (Epoch, Instant)>>);

impl RecentSwaps {
    /// Returns the keyspaces that may have been swapped within the time for which records are stored.
    fn keyspaces(&self, routes: &Routes) -> Vec<KeyspaceId> {
        let now = Instant::now();
        let mut seen = self.0.lock();
        let swaps = routes.map().keyspaces.iter().map(|info| (info.id, routes.swap(info.id).fence));
        let with_time =
            |(id, fence)| (id, seen.get(&id).copied().filter(|(known, _)| *known == fence).unwrap_or((fence, now)));
        *seen = swaps.filter(|(_, fence)| *fence != Epoch::NONE).map(with_time).collect();
        seen.iter()
            .filter(|(_, (_, since))| now - *since < Duration::from_millis(RETENTION_MS))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Checks that a request has not been executed in another keyspace that had the same name.
    ///
    /// # Errors
    /// [`Failure::Unknown`] if it has; a failure to read the records.
    pub(super) async fn check(&self, KeyRecords { store, keyspace, key, options }: &KeyRecords) -> Result<(), Failure> {
        let routes = store.routes();
        if routes.swap(*keyspace).fence == Epoch::NONE {
            return Ok(());
        }
        let swapped = self.keyspaces(&routes);
        for other in swapped.iter().filter(|other| *other != keyspace && swapped.contains(keyspace)) {
            for kind in [HiddenRow::Outcome, HiddenRow::Response] {
                // An outcome is in the shard of its write, which only a scan finds. Both values start with the fingerprint.
                let row_key = kind.key(key.hash);
                let scan = Scan::range(*other, row_key.to_vec(), Some([&row_key[..], &[0]].concat()));
                let page = store.scan(&scan, None, options).await?;
                if page
                    .rows
                    .iter()
                    .any(|row| codec::decode_prefix(&row.value).is_ok_and(|(it, _): (u64, _)| it == key.fingerprint))
                {
                    return Err(Failure::unknown(
                        "the request was received before its keyspace was swapped, and is not run again",
                    ));
                }
            }
        }
        Ok(())
    }
}

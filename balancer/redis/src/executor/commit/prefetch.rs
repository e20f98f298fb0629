//! Reads the next pages of scans concurrently, and stops when a scan has enough bytes.

use super::Access;
use crate::storage::rows::RowSet;
use crate::storage::tree::page::page_key;
use crate::storage::tree::{PAGE_BYTES, Page};
use shkv_client::connection::RowRead;
use shkv_proto::message::Failure;
use std::collections::BTreeMap;

impl Access<'_> {
    /// Loads the pages that scans are about to need. Those after the end of a scan are dropped, and count for no limit.
    pub(super) async fn prefetch(&mut self, rows: &RowSet) -> Result<(), Failure> {
        let wanted = rows.pages.take_prefetches();
        let Some(keyspace) = self.resolved.keyspace.filter(|_| !wanted.is_empty()) else { return Ok(()) };
        let keys = Vec::from_iter(wanted.iter().map(|page| page_key(page.tree, page.version.number)));
        self.allow_size(rows.states.len(), keys.len() * PAGE_BYTES);
        let options = self.trusted();
        let store = &self.executor.store;

        let mut held_bytes = self.read_bytes;
        let mut arrived = BTreeMap::new();
        let mut next = 0;
        let mut bytes_left = 0;
        let mut has_ended = false;
        let mut on_row = |index: usize, read: RowRead| {
            let page = read.row.and_then(|row| Page::decode(row.value, wanted[index].version));
            held_bytes += page.as_ref().map_or(0, Page::bytes);
            self.memory.cover(held_bytes)?;
            arrived.insert(index, page);
            // Pages arrive in any order, but count in the order of the scan.
            while !has_ended && let Some(page) = arrived.remove(&next) {
                // An outdated page stays missing, and is reported when it is read again.
                has_ended = page.is_none();
                let Some(page) = page else { break };
                self.read_bytes += page.bytes();
                self.read_sizes.fetched_pages += page.bytes();
                self.check_read_bytes()?;
                bytes_left = wanted[next].wanted_bytes.unwrap_or(bytes_left).saturating_sub(page.bytes());
                has_ended = bytes_left == 0;
                rows.pages.load(wanted[next].version, page);
                next += 1;
            }
            if has_ended { Err(Failure::aborted("the scan needs no further pages")) } else { Ok(()) }
        };
        let result = store.get_many(keyspace, &keys, false, &options, &mut on_row).await;
        if has_ended { Ok(()) } else { result }
    }
}

//! KEYS, SCAN, RANDOMKEY and DBSIZE in a transaction: the stored keys, corrected by what it has written. Pure.

use super::keys::{RANDOM_KEY_ROWS, bulks, has_type, scan_reply};
use crate::resp::glob::Glob;
use crate::resp::reply::Reply;
use crate::storage::listing::{KeyListing, KeyPage, Listed, Listing};
use crate::storage::rows::RowSet;
use bytes::Bytes;
use std::ops::Bound;

impl RowSet {
    /// Returns the reply to a listing.
    pub(super) fn list(&mut self, listing: &Listing) -> Reply {
        if *listing == Listing::Keys(KeyListing::Random) {
            return self.random_key();
        }
        let Some(listed) = self.listed(listing) else { return Reply::error("the keys are not loaded") };
        match (listing, &*listed) {
            (Listing::Keys(KeyListing::Keys { pattern }), Listed::Keys(page)) => {
                bulks(self.with_writes(page, pattern, None))
            }
            (Listing::Keys(KeyListing::Scan { pattern, kind, .. }), Listed::Keys(page)) => {
                scan_reply(page.cursor, self.with_writes(page, pattern, kind.as_deref()))
            }
            (Listing::Keys(KeyListing::Size), Listed::Reply(Reply::Int(stored))) => {
                Reply::Int(stored + self.added_keys())
            }
            (_, Listed::Reply(reply)) => reply.clone(),
            (_, Listed::Keys(_)) => unreachable!("only KEYS and SCAN load keys"),
        }
    }

    /// Returns the keys of a page as they are after the commands so far.
    fn with_writes(&mut self, page: &KeyPage, pattern: &Glob, kind: Option<&[u8]>) -> Vec<Bytes> {
        let is_written = |key: &Bytes| self.states.get(key).is_some_and(|state| state.is_written);
        let mut keys = Vec::from_iter(page.keys.iter().filter(|key| !is_written(key)).cloned());
        let states = self.states.range::<[u8], _>((Bound::Included(&page.range.start[..]), Bound::Unbounded));
        for (key, state) in states.take_while(|(key, _)| page.range.end.as_ref().is_none_or(|end| key[..] < end[..])) {
            self.processed_bytes += key.len() * pattern.bytes();
            let row = state.row.as_ref().filter(|_| state.is_written);
            if row.is_some_and(|row| has_type(&row.value, kind)) && pattern.matches(key) {
                keys.push(key.clone());
            }
        }
        keys.sort();
        keys
    }

    /// Returns the number of keys that the commands so far have created, less the keys that they have removed.
    fn added_keys(&mut self) -> i64 {
        let written = self.states.iter().filter(|(_, state)| state.is_written);
        let written = Vec::from_iter(written.map(|(key, state)| (key.clone(), state.row.is_some())));
        self.processed_bytes += written.len() * size_of::<Bytes>();
        written.into_iter().map(|(key, exists)| i64::from(exists) - i64::from(self.was_stored(&key))).sum()
    }

    fn random_key(&mut self) -> Reply {
        let seed = self.next_seed();
        // The commit checks that the key exists, like any other row.
        if let Some(Listed::Reply(Reply::Bulk(key))) = self.listed(&Listing::Candidate { seed }).as_deref()
            && (self.row(key).is_some() || self.is_incomplete())
        {
            return Reply::Bulk(key.clone());
        }
        let pattern = Glob::new(b"*");
        let mut cursor = 0;
        while !self.is_incomplete() {
            let scan = KeyListing::Scan { cursor, pattern: pattern.clone(), count: RANDOM_KEY_ROWS, kind: None };
            let listed = self.listed(&Listing::Keys(scan));
            let Some(Listed::Keys(page)) = listed.as_deref() else { break };
            let mut keys = self.with_writes(page, &pattern, None);
            match (keys.len() as u64, page.cursor) {
                (0, 0) => break,
                (0, next) => cursor = next,
                (count, _) => return Reply::Bulk(keys.swap_remove((seed % count) as usize)),
            }
        }
        Reply::Null
    }
}

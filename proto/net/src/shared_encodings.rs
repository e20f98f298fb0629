//! Encodes a large event once for all the clients that are receiving it.

use crate::budget::Budget;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::OnceCell;

/// The encodings that are in use, by their source. Each is dropped with its last user.
#[derive(Clone, Debug)]
pub struct SharedEncodings<S: Ord> {
    budget: Budget,
    entries: Entries<S>,
}

type Entries<S> = Arc<Mutex<BTreeMap<S, Weak<Entry<S>>>>>;

#[derive(Debug)]
struct Entry<S: Ord> {
    source: S,
    encoded: OnceCell<Bytes>,
    entries: Entries<S>,
}

impl<S: Ord> Drop for Entry<S> {
    fn drop(&mut self) {
        let mut entries = self.entries.lock();
        if entries.get(&self.source).is_some_and(|entry| entry.strong_count() == 0) {
            entries.remove(&self.source);
        }
    }
}

struct EntryUser<S: Ord>(Arc<Entry<S>>);

impl<S: Ord> AsRef<[u8]> for EntryUser<S> {
    fn as_ref(&self) -> &[u8] {
        self.0.encoded.get().expect("it is created after the encoding")
    }
}

impl<S: Ord + Clone + Send + Sync + 'static> SharedEncodings<S> {
    /// Creates an empty set whose encodings are charged to `budget`.
    #[must_use]
    pub fn new(budget: Budget) -> Self {
        Self { budget, entries: Arc::default() }
    }

    /// Returns the encoding of `source`. Its first caller waits for `expected_bytes` of memory, and encodes it.
    /// Cancel-safe.
    pub async fn get(&self, source: S, expected_bytes: usize, encode: impl FnOnce(&S) -> Vec<u8>) -> Bytes {
        let entry = self.entry(source);
        let encoding = || async {
            let mut charge = self.budget.acquire(expected_bytes).await;
            let encoded = encode(&entry.source).into_boxed_slice();
            charge.set(encoded.len());
            charge.attach(encoded.into())
        };
        entry.encoded.get_or_init(encoding).await;
        Bytes::from_owner(EntryUser(entry))
    }

    fn entry(&self, source: S) -> Arc<Entry<S>> {
        let mut entries = self.entries.lock();
        entries.get(&source).and_then(Weak::upgrade).unwrap_or_else(|| {
            let entry = Arc::new(Entry { source, encoded: OnceCell::new(), entries: self.entries.clone() });
            entries.insert(entry.source.clone(), Arc::downgrade(&entry));
            entry
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn encoding_is_charged_once_until_its_last_user_ends() {
        let budget = Budget::new("test", 100);
        let encodings = SharedEncodings::new(budget.clone());
        let first = encodings.get(7_u8, 50, |byte| vec![*byte; 60]).await;
        let second = encodings.get(7, 50, |_| panic!("it is encoded again")).await;
        assert_eq!((&second[..], budget.used()), (&[7; 60][..], 60));
        drop(first);
        assert_eq!(budget.used(), 60);
        drop(second);
        assert_eq!((budget.used(), encodings.entries.lock().len()), (0, 0));
    }
}

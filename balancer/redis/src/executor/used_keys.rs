//! The scripts whose last call has needed a request or a thread, with the keys that they have used without declaring
//! them. The next call reads these before its first evaluation. Pure.

use crate::script::Digest;
use bytes::Bytes;
use shkv_net::cache::Cache;
use std::sync::Arc;

/// Maximum number of keys that are recorded for a script.
const SCRIPT_KEYS_MAX: usize = 20_000;
/// Memory for all recorded keys.
const BYTES_MAX: usize = 16 << 20;
/// Memory for a key or a script, besides the bytes of the key.
const ENTRY_BYTES: usize = 96;

/// The keys of a script's last call, sorted. The flag is set unless the call before that has not used the key.
type Keys = Arc<[(Bytes, bool)]>;

/// The undeclared keys of the last calls, by database and script.
#[derive(Debug)]
pub(super) struct UsedKeys(Cache<(usize, Digest), Keys>);

impl Default for UsedKeys {
    fn default() -> Self {
        Self(Cache::new(BYTES_MAX))
    }
}

impl UsedKeys {
    /// Returns the keys that the next call of a script is likely to use; `None` if the script is not recorded.
    pub(super) fn likely(&self, database: usize, script: Digest) -> Option<Vec<Bytes>> {
        let keys = self.0.get(&(database, script))?;
        Some(keys.iter().filter(|(_, is_likely)| *is_likely).map(|(key, _)| key.clone()).collect())
    }

    /// Returns whether a script is recorded.
    pub(super) fn has(&self, database: usize, script: Digest) -> bool {
        self.0.get(&(database, script)).is_some()
    }

    /// Removes a script.
    pub(super) fn forget(&self, database: usize, script: Digest) {
        self.0.remove(&(database, script));
    }

    /// Records the undeclared keys of a call, which are sorted.
    pub(super) fn record<'a>(&self, database: usize, script: Digest, keys: impl Iterator<Item = &'a Bytes>) {
        let before = self.0.get(&(database, script));
        let was_used = |key: &Bytes| {
            before.as_ref().is_none_or(|before| before.binary_search_by(|(other, _)| other.cmp(key)).is_ok())
        };
        // A key may be a slice of a large buffer.
        let keys: Keys = keys.take(SCRIPT_KEYS_MAX).map(|key| (Bytes::copy_from_slice(key), was_used(key))).collect();
        let bytes = keys.iter().map(|(key, _)| ENTRY_BYTES + key.len()).sum::<usize>() + ENTRY_BYTES;
        self.0.insert((database, script), keys, bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_two_successive_calls_are_likely() {
        let (used, script) = (UsedKeys::default(), Digest::of(b"script"));
        let call = |keys: [&'static str; 2]| {
            used.record(0, script, keys.map(Bytes::from).iter());
            used.likely(0, script).unwrap()
        };
        assert_eq!(call(["job:1", "queue"]), ["job:1", "queue"]);
        assert_eq!(call(["job:2", "queue"]), ["queue"]);
        assert_eq!(call(["job:2", "queue"]), ["job:2", "queue"]);
        used.forget(0, script);
        assert_eq!([0, 1].map(|database| used.likely(database, script)), [None, None]);
    }
}

//! The scripts whose last call has needed a request or a thread, with the keys that they have used without declaring
//! them. The next call reads these before its first evaluation. Pure.

use crate::script::Digest;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Maximum number of keys that are recorded for a script.
const SCRIPT_KEYS_MAX: usize = 20_000;
/// Memory for all recorded keys. When it is full, all are forgotten.
const BYTES_MAX: usize = 16 << 20;
/// Memory for a key or a script, besides the bytes of the key.
const ENTRY_BYTES: usize = 96;

/// The undeclared keys of the last calls, by database and script.
#[derive(Debug, Default)]
pub(super) struct UsedKeys(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    /// The keys of each script's last call, sorted. The flag is set unless the call before that has not used the key.
    scripts: BTreeMap<(usize, Digest), Vec<(Bytes, bool)>>,
    bytes: usize,
}

fn bytes_of(keys: &[(Bytes, bool)]) -> usize {
    keys.iter().map(|(key, _)| ENTRY_BYTES + key.len()).sum::<usize>() + ENTRY_BYTES
}

impl UsedKeys {
    /// Returns the keys that the next call of a script is likely to use; `None` if the script is not recorded.
    pub(super) fn likely(&self, database: usize, script: Digest) -> Option<Vec<Bytes>> {
        let table = self.0.lock();
        let keys = table.scripts.get(&(database, script))?;
        Some(keys.iter().filter(|(_, is_likely)| *is_likely).map(|(key, _)| key.clone()).collect())
    }

    /// Returns whether a script is recorded.
    pub(super) fn has(&self, database: usize, script: Digest) -> bool {
        self.0.lock().scripts.contains_key(&(database, script))
    }

    /// Removes a script.
    pub(super) fn forget(&self, database: usize, script: Digest) {
        let table = &mut *self.0.lock();
        table.bytes -= table.scripts.remove(&(database, script)).as_deref().map_or(0, bytes_of);
    }

    /// Records the undeclared keys of a call, which are sorted.
    pub(super) fn record<'a>(&self, database: usize, script: Digest, keys: impl Iterator<Item = &'a Bytes>) {
        let table = &mut *self.0.lock();
        let before = table.scripts.remove(&(database, script));
        table.bytes -= before.as_deref().map_or(0, bytes_of);
        let was_used = |key: &Bytes| {
            before.as_ref().is_none_or(|before| before.binary_search_by(|(other, _)| other.cmp(key)).is_ok())
        };
        // A key may be a slice of a large buffer.
        let keys: Vec<_> = keys.take(SCRIPT_KEYS_MAX).map(|key| (Bytes::copy_from_slice(key), was_used(key))).collect();
        table.bytes += bytes_of(&keys);
        table.scripts.insert((database, script), keys);
        if table.bytes > BYTES_MAX {
            *table = Table::default();
        }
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

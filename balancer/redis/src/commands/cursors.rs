//! Cursors of SCAN. A cursor is a number, but the position of a scan is a key. The balancer therefore stores the key for each cursor: in
//! memory, and for other balancers in a row of the keyspace [`KEYSPACE`]. Each process numbers its cursors from a random start, so that
//! the cursors of different processes do not collide.

use bytes::Bytes;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::Check;
use shkv_client::connection::{Op, RequestOptions};
use shkv_client::store::Store;
use shkv_net::platform;
use shkv_proto::access::Caller;
use shkv_proto::limits::REPLICAS_DEFAULT;
use shkv_proto::message::{Expiry, Failure, RefusalCode};
use shkv_proto::reserved::RedisRow;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of cursors in memory. The oldest is evicted first.
const CURSORS_MAX: usize = 4_096;
/// The keyspace in which the balancers share their cursors. It is created for the first one.
const KEYSPACE: &str = shkv_proto::reserved::REDIS_CURSORS;
/// Lifetime of a cursor's row.
const LIFETIME_MS: u64 = 3_600_000;
/// Time for which a page of SCAN waits until its cursor is shared. Afterwards the cursor may be valid only at this balancer.
const SHARE_TIMEOUT: Duration = Duration::from_secs(1);

/// Positions of unfinished SCANs, by cursor.
#[derive(Debug)]
pub(crate) struct Cursors(Mutex<CursorTable>);

#[derive(Debug)]
struct CursorTable {
    next: u64,
    cursors: BTreeMap<u64, Cursor>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Cursor {
    /// See [`scope`].
    scope: String,
    key: Vec<u8>,
    /// Cursor of the previous page. It remains valid until this cursor is used, so that a client can repeat a request.
    previous: u64,
}

/// Returns the database and the access token for which a cursor is valid. Its key must not be revealed to a caller with other rights.
fn scope(database: usize, caller: &Caller) -> String {
    match caller {
        Caller::Trusted => database.to_string(),
        Caller::Token(grant) => format!("{database}/{}", grant.id),
    }
}

fn row_key(scope: &str, cursor: u64) -> Bytes {
    [&RedisRow::Cursor.prefix()[..], format!("{scope}/{cursor}").as_bytes()].concat().into()
}

impl Default for Cursors {
    fn default() -> Self {
        // Lua writes numbers with 14 digits.
        let next = platform::rng().random_range(1..1 << 46);
        Self(Mutex::new(CursorTable { next, cursors: BTreeMap::new() }))
    }
}

impl Cursors {
    /// Returns the position of a cursor that any balancer has issued to the same caller.
    pub(crate) async fn position(
        &self,
        cursor: u64,
        store: &Store,
        database: usize,
        options: &RequestOptions,
    ) -> Result<Vec<u8>, Failure> {
        let (scope, trusted) = (scope(database, &options.caller), RequestOptions::until(options.deadline));
        if let Some(key) = self.find(cursor, &scope) {
            return Ok(key);
        }
        if let Some(keyspace) = store.find_keyspace(KEYSPACE, &trusted).await?
            && let Some(row) = store.get(keyspace, &row_key(&scope, cursor), &trusted).await?.row
        {
            return Ok(row.value.to_vec());
        }
        let text = "unknown cursor: it has expired or belongs to another scan; restart the scan with cursor 0";
        Err(Failure::refusal(RefusalCode::NotFound, text))
    }

    /// Returns a new cursor for the position `key`, which follows the page of the cursor `previous`.
    pub(crate) async fn issue(
        &self,
        (key, previous): (Vec<u8>, u64),
        store: &Store,
        database: usize,
        options: &RequestOptions,
    ) -> u64 {
        let (scope, value) = (scope(database, &options.caller), Bytes::copy_from_slice(&key));
        let cursor = self.insert(&scope, key, previous);
        let mut trusted = RequestOptions::within(SHARE_TIMEOUT);
        trusted.deadline = trusted.deadline.min(options.deadline);
        let expiry = Expiry::After { ms: LIFETIME_MS };
        let put = [Op::PutUntil { key: row_key(&scope, cursor), value, condition: Check::Always, expiry }];
        let share = async {
            let keyspace = store.ensure_hashed(KEYSPACE, 1, REPLICAS_DEFAULT, &trusted).await?;
            store.batch(keyspace, &put, &trusted).await
        };
        // A scan must work while writes fail: it finds the keys to delete when a disk is full.
        if let Ok(Err(failure)) = tokio::time::timeout_at(trusted.deadline, Box::pin(share)).await {
            tracing::debug!(%failure, "a cursor of SCAN is valid only at this balancer");
        }
        cursor
    }

    fn find(&self, cursor: u64, scope: &str) -> Option<Vec<u8>> {
        let cursors = &mut self.0.lock().cursors;
        let found = cursors.get(&cursor).filter(|found| found.scope == scope)?.clone();
        cursors.remove(&found.previous);
        Some(found.key)
    }

    fn insert(&self, scope: &str, key: Vec<u8>, previous: u64) -> u64 {
        let mut table = self.0.lock();
        let cursor = table.next;
        table.next += 1;
        table.cursors.insert(cursor, Cursor { scope: scope.to_owned(), key, previous });
        if table.cursors.len() > CURSORS_MAX {
            table.cursors.pop_first();
        }
        cursor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_scan_does_not_evict_other_cursors() {
        let cursors = Cursors::default();
        let other = cursors.insert("0", b"x".to_vec(), 0);
        let mut own = 0;
        for n in 0..3 * CURSORS_MAX {
            own = cursors.insert("1", n.to_string().into_bytes(), own);
            assert_eq!(cursors.find(own, "1"), Some(n.to_string().into_bytes()));
            assert!(cursors.find(own, "1").is_some(), "a page can be requested again");
        }
        assert_eq!(cursors.find(other, "0"), Some(b"x".to_vec()));
        assert_eq!((cursors.find(other, "1"), cursors.find(7, "0")), (None, None));
        for _ in 0..CURSORS_MAX {
            cursors.insert("0", vec![], 0);
        }
        assert_eq!(cursors.find(other, "0"), None);
    }
}

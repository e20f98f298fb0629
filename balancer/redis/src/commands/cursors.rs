//! Cursors of SCAN. A cursor is a number, but the position of a scan is a key. The balancer therefore stores the key for each cursor: in
//! memory, and for other balancers in a row of the keyspace [`KEYSPACE`]. Each process numbers its cursors from a random start, so that
//! the cursors of different processes do not collide.
//!
//! A cursor is stored before its client receives it. So that not every page waits for a write, the cursors of the
//! following pages are stored with it. A page then ends at one of those, whatever was written since.

#![expect(clippy::disallowed_methods, reason = "reads the clock: cursors that were stored ahead expire")]

use crate::cluster::SlotSet;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::RngExt;
use serde::{Deserialize, Serialize};
use shkv_client::Check;
use shkv_client::connection::{Op, RequestOptions};
use shkv_client::store::Store;
use shkv_net::distance::PeerTime;
use shkv_net::platform;
use shkv_proto::access::Caller;
use shkv_proto::codec;
use shkv_proto::limits::REPLICAS_DEFAULT;
use shkv_proto::message::{Expiry, Failure, RefusalCode};
use shkv_proto::reserved::RedisRow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of cursors in memory. The oldest is evicted first.
const CURSORS_MAX: usize = 4_096;
/// The keyspace in which the balancers share their cursors. It is created for the first one.
const KEYSPACE: &str = shkv_proto::reserved::REDIS_CURSORS;
/// Time for which a cursor is valid.
const LIFETIME: Duration = Duration::from_secs(3_600);
/// Time within which a cursor that was stored ahead may be issued.
const AHEAD_TIME_MAX: Duration = Duration::from_secs(60);
/// Maximum bytes of the keys of one scan's cursors that are stored ahead.
const AHEAD_BYTES_MAX: usize = 8 << 10;
/// Time for which a page of SCAN waits until its cursor is shared. Afterwards the cursor may be valid only at this balancer.
const SHARE_TIMEOUT: PeerTime = PeerTime::new(Duration::from_secs(1), 24);

/// Positions of unfinished SCANs, by cursor.
#[derive(Debug)]
pub(crate) struct Cursors(Mutex<CursorTable>);

#[derive(Debug)]
struct CursorTable {
    next: u64,
    cursors: BTreeMap<u64, Cursor>,
}

/// Where a page starts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Position {
    /// The first key that the page may contain.
    pub(crate) key: Vec<u8>,
    pub(crate) pass: Arc<Pass>,
    cursor: u64,
    ahead: Option<Arc<StoredAhead>>,
}

/// One reading of the key range. A scan keeps the slots that its member had at its start. If that has gained others by
/// the end, another pass reads them: the client may have finished the scan of their former master after it lost them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Pass {
    pub(crate) slots: SlotSet,
    /// The slots of earlier passes.
    finished: SlotSet,
}

impl Default for Pass {
    fn default() -> Self {
        Self::first(&SlotSet::all())
    }
}

impl Pass {
    pub(crate) fn first(slots: &SlotSet) -> Self {
        Self { slots: slots.clone(), finished: SlotSet::default() }
    }

    /// Returns the slots of this pass and of the earlier ones.
    pub(crate) fn covered(&self) -> SlotSet {
        self.finished.union(&self.slots)
    }

    /// Returns the pass that follows this one, if the member has `slots` now. It can have no slots.
    pub(crate) fn next(&self, slots: &SlotSet) -> Self {
        let finished = self.covered();
        Self { slots: slots.without(&finished), finished }
    }
}

/// Cursors that were stored together.
#[derive(Debug)]
struct StoredAhead {
    /// Their numbers and keys, sorted.
    cursors: Vec<(u64, Vec<u8>)>,
    stored_at: Instant,
}

impl Position {
    pub(crate) fn first(pass: Pass) -> Self {
        Self { key: vec![], pass: Arc::new(pass), cursor: 0, ahead: None }
    }

    /// Iterates over the stored cursors after this position.
    fn later(&self) -> impl DoubleEndedIterator<Item = &(u64, Vec<u8>)> {
        let recent = self.ahead.iter().filter(|ahead| ahead.stored_at.elapsed() < AHEAD_TIME_MAX);
        recent.flat_map(|ahead| &ahead.cursors).filter(|(_, key)| *key > self.key)
    }

    /// Returns whether the cursors of later pages are stored.
    pub(crate) fn has_later(&self) -> bool {
        self.later().next().is_some()
    }

    /// Returns whether this balancer has issued the cursor, so that the client will probably stay.
    pub(crate) fn is_local(&self) -> bool {
        self.ahead.is_some()
    }

    /// Returns the last stored position after this one, up to `end`.
    pub(crate) fn stored_up_to(&self, end: &[u8]) -> Option<Self> {
        let (cursor, key) = self.later().rfind(|(_, key)| key[..] <= *end)?.clone();
        Some(Self { key, pass: self.pass.clone(), cursor, ahead: self.ahead.clone() })
    }
}

#[derive(Clone, Debug)]
struct Cursor {
    /// See [`scope`].
    scope: String,
    position: Position,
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

/// Like [`row_key`], for a scan of some slots. The value of that row has the [`Pass`] before the key.
fn pass_row_key(scope: &str, cursor: u64) -> Bytes {
    [&row_key(scope, cursor)[..], b"/slots"].concat().into()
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
    ) -> Result<Position, Failure> {
        let (scope, trusted) = (scope(database, &options.caller), RequestOptions::until(options.deadline));
        if let Some(position) = self.find(cursor, &scope) {
            return Ok(position);
        }
        if let Some(keyspace) = store.find_keyspace(KEYSPACE, &trusted).await? {
            if let Some(row) = store.get(keyspace, &row_key(&scope, cursor), &trusted).await?.row {
                return Ok(Position { key: row.value.to_vec(), cursor, ..Position::default() });
            }
            if let Some(row) = store.get(keyspace, &pass_row_key(&scope, cursor), &trusted).await?.row
                && let Ok((pass, used)) = codec::decode_prefix(&row.value)
            {
                return Ok(Position { key: row.value[used..].to_vec(), cursor, ..Position::first(pass) });
            }
        }
        let text = "unknown cursor: it has expired or belongs to another scan; restart the scan with cursor 0";
        Err(Failure::refusal(RefusalCode::NotFound, text))
    }

    /// Stores new cursors for the sorted `keys`, which follow the page that starts at `from`. Returns the first position.
    pub(crate) async fn store(
        &self,
        keys: Vec<Vec<u8>>,
        from: &Position,
        store: &Store,
        database: usize,
        options: &RequestOptions,
    ) -> Position {
        let mut bytes = 0;
        let fitting = keys.into_iter().take_while(|key| {
            let fits = bytes < AHEAD_BYTES_MAX;
            bytes += key.len();
            fits
        });
        let mut cursors: Vec<_> = fitting.map(|key| (self.next_number(), key)).collect();
        let (cursor, key) = cursors.first().cloned().expect("the caller passes the end of its page");

        let scope = scope(database, &options.caller);
        let expiry = Expiry::After { ms: (LIFETIME + AHEAD_TIME_MAX).as_millis() as u64 };
        let pass = (!from.pass.slots.is_all()).then(|| codec::encode(&*from.pass).expect("it has at most 64 KiB"));
        let put = |(cursor, key): &(u64, Vec<u8>)| Op::PutUntil {
            key: if pass.is_some() { pass_row_key(&scope, *cursor) } else { row_key(&scope, *cursor) },
            value: [pass.as_deref().unwrap_or_default(), key].concat().into(),
            condition: Check::Always,
            expiry,
        };
        let puts: Vec<Op> = cursors.iter().map(put).collect();
        let stored_at = Instant::now();
        let trusted = RequestOptions::until(options.deadline.min(stored_at + SHARE_TIMEOUT.get()));
        let share = async {
            let keyspace = store.ensure_hashed(KEYSPACE, 1, REPLICAS_DEFAULT, &trusted).await?;
            store.batch(keyspace, &puts, &trusted).await
        };
        // A scan must work while writes fail: it finds the keys to delete when a disk is full.
        let shared = tokio::time::timeout_at(trusted.deadline, Box::pin(share)).await;
        if !matches!(shared, Ok(Ok(_))) {
            tracing::debug!(?shared, "a cursor of SCAN is valid only at this balancer");
            cursors.clear();
        }
        let ahead =
            if from.has_later() { from.ahead.clone() } else { Some(Arc::new(StoredAhead { cursors, stored_at })) };
        Position { key, pass: from.pass.clone(), cursor, ahead }
    }

    /// Returns the cursor of a stored position, which follows the page that starts at `from`.
    pub(crate) fn issue(&self, position: Position, from: &Position, database: usize, caller: &Caller) -> u64 {
        let cursors = &mut self.0.lock().cursors;
        let cursor = position.cursor;
        cursors.insert(cursor, Cursor { scope: scope(database, caller), position, previous: from.cursor });
        if cursors.len() > CURSORS_MAX {
            cursors.pop_first();
        }
        cursor
    }

    fn find(&self, cursor: u64, scope: &str) -> Option<Position> {
        let cursors = &mut self.0.lock().cursors;
        let found = cursors.get(&cursor).filter(|found| found.scope == scope)?.clone();
        cursors.remove(&found.previous);
        Some(found.position)
    }

    fn next_number(&self) -> u64 {
        let next = &mut self.0.lock().next;
        std::mem::replace(next, *next + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_scan_does_not_evict_other_cursors() {
        let cursors = Cursors::default();
        let issue = |database, key: &str, previous| {
            let position = Position { key: key.into(), cursor: cursors.next_number(), ..Position::default() };
            cursors.issue(position, &Position { cursor: previous, ..Position::default() }, database, &Caller::Trusted)
        };
        let find = |cursor, scope| cursors.find(cursor, scope).map(|position| position.key);
        let other = issue(0, "x", 0);
        let mut own = 0;
        for n in 0..3 * CURSORS_MAX {
            own = issue(1, &n.to_string(), own);
            assert_eq!(find(own, "1"), Some(n.to_string().into_bytes()));
            assert!(find(own, "1").is_some(), "a page can be requested again");
        }
        assert_eq!(find(other, "0"), Some(b"x".to_vec()));
        assert_eq!((find(other, "1"), find(7, "0")), (None, None));
        for _ in 0..CURSORS_MAX {
            issue(0, "", 0);
        }
        assert_eq!(find(other, "0"), None);
    }

    #[test]
    fn page_ends_at_the_last_stored_cursor_within_it() {
        let cursors = vec![(1, b"b".to_vec()), (2, b"d".to_vec()), (3, b"f".to_vec())];
        let ahead = Some(Arc::new(StoredAhead { cursors, stored_at: Instant::now() }));
        let from = Position { key: b"b".to_vec(), cursor: 1, ahead, ..Position::default() };
        let ends = [b"c", b"d", b"e", b"z"].map(|end| from.stored_up_to(end).map(|it| (it.cursor, it.has_later())));
        assert_eq!(ends, [None, Some((2, true)), Some((2, true)), Some((3, false))]);
    }
}

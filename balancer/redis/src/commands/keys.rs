//! Commands on all keys of a database: SCAN, KEYS, RANDOMKEY and DBSIZE. They leave out hidden rows.

use super::cursors::{Cursors, Pass, Position};
use super::scope::Scope;
use crate::HIDDEN_PREFIX;
use crate::cluster::{ListedSlots, SlotSet};
use crate::resp::glob::Glob;
use crate::resp::reply::Reply;
use crate::storage::encoding::CollectionType;
use crate::storage::listing::{KeyListing, KeyPage};
use crate::storage::names;
use bytes::Bytes;
use rand::RngExt;
use shkv_client::KeyRange;
use shkv_client::connection::{RequestOptions, SNAPSHOT_TTL_DEFAULT, SnapshotRead};
use shkv_client::store::Store;
use shkv_net::platform;
use shkv_proto::limits::{PAGE_ROWS_MAX, RANGE_ROWS_MAX};
use shkv_proto::merge::Row;
use shkv_proto::message::{Failure, RefusalCode, Scan, SnapshotPurpose};
use shkv_proto::{KeyspaceId, ShardId, keys};

/// Byte comparisons after which the task yields.
const YIELD_AFTER_COMPARISONS: usize = 4 << 20;
/// Maximum size of the keys in a reply to KEYS.
const KEYS_BYTES_MAX: usize = 64 << 20;
/// Maximum number of pages of SCAN whose cursors are stored ahead, and of the keys in them.
const AHEAD_PAGES_MAX: u32 = 64;
const AHEAD_ROWS_MAX: u32 = 2_000;
/// Number of keys among which RANDOMKEY selects one.
pub(super) const RANDOM_KEY_ROWS: u32 = 1_000;

/// The arguments of SCAN.
#[derive(Clone, Copy)]
pub(crate) struct PageRequest<'a> {
    pub(crate) cursor: u64,
    pub(crate) pattern: &'a Glob,
    pub(crate) count: u32,
    pub(crate) kind: Option<&'a [u8]>,
}

/// Executes a command that lists or counts the keys in `slots`.
pub(crate) async fn list(
    listing: KeyListing,
    store: &Store,
    cursors: &Cursors,
    database: usize,
    slots: &ListedSlots,
    options: &RequestOptions,
) -> Result<Reply, Failure> {
    let keyspace = names::confirm(store, (database, &listing.prefix()), options).await?;
    let scope = keyspace.map(|keyspace| Scope { store, keyspace, slots: &slots.at_start, options });
    Ok(match (listing, scope) {
        (KeyListing::Scan { cursor: 0, .. }, None) => scan_reply(0, vec![]),
        (KeyListing::Scan { cursor, .. }, None) => {
            cursors.position(cursor, store, database, options).await?;
            scan_reply(0, vec![])
        }
        (KeyListing::Scan { cursor, pattern, count, kind }, Some(scope)) => {
            let request = PageRequest { cursor, pattern: &pattern, count, kind: kind.as_deref() };
            let page = scan(request, scope, cursors, database, slots).await?;
            scan_reply(page.cursor, page.keys)
        }
        (KeyListing::Keys { .. }, None) => Reply::Array(vec![]),
        (KeyListing::Keys { pattern }, Some(scope)) => bulks(scope.keys_of_one_moment(&pattern).await?),
        (KeyListing::Random, None) => Reply::Null,
        (KeyListing::Random, Some(scope)) => scope.random().await?.map_or(Reply::Null, Reply::Bulk),
        (KeyListing::Size, None) => Reply::Int(0),
        (KeyListing::Size, Some(scope)) => Reply::Int(scope.count().await? as i64),
    })
}

/// Reads a page of SCAN.
pub(crate) async fn scan(
    PageRequest { cursor, pattern, count, kind }: PageRequest<'_>,
    scope: Scope<'_>,
    cursors: &Cursors,
    database: usize,
    slots: &ListedSlots,
) -> Result<KeyPage, Failure> {
    let Scope { store, options, .. } = scope;
    let from = match cursor {
        0 => Position::first(Pass::first(&slots.at_start)),
        cursor => cursors.position(cursor, store, database, options).await?,
    };
    let scope = Scope { slots: &from.pass.slots, ..scope };
    let (mut keys, end) = scope.matching_page(pattern, from.key.clone(), count, kind).await?;
    let mut range = KeyRange { start: from.key.clone(), end: None };
    let position = match end {
        Some(end) => {
            let position = match from.stored_up_to(&end) {
                Some(position) => position,
                None => {
                    let starts = scope.page_starts(pattern, &from, end, count).await;
                    cursors.store(starts, &from, store, database, options).await
                }
            };
            keys.retain(|key| key[..] < position.key[..]);
            range.end = Some(position.key.clone());
            position
        }
        None => {
            let Some(pass) = next_pass(&from.pass, cursor, slots).await else {
                return Ok(KeyPage { keys, range, cursor: 0 });
            };
            cursors.store(vec![vec![]], &Position::first(pass), store, database, options).await
        }
    };
    Ok(KeyPage { keys, range, cursor: cursors.issue(position, &from, database, &options.caller) })
}

/// Returns the pass that follows one that has ended in the page of `cursor`.
async fn next_pass(ended: &Pass, cursor: u64, slots: &ListedSlots) -> Option<Pass> {
    if ended.covered().is_all() {
        None
    } else if cursor == 0 {
        // redis-py reads the first page of all masters, and replaces only the replies of those that fail. If this one
        // took over their slots after its last page, nobody would list them.
        Some(ended.next(&SlotSet::default()))
    } else {
        Some(ended.next(&slots.confirmed().await)).filter(|pass| !pass.slots.is_empty())
    }
}

pub(super) fn scan_reply(cursor: u64, keys: Vec<Bytes>) -> Reply {
    Reply::Array(vec![Reply::Bulk(cursor.to_string().into()), bulks(keys)])
}

pub(super) fn bulks(keys: Vec<Bytes>) -> Reply {
    Reply::Array(keys.into_iter().map(Reply::Bulk).collect())
}

/// Returns the ranges of the keys that are not hidden.
pub(crate) fn visible(keyspace: KeyspaceId) -> [Scan; 2] {
    let after = keys::prefix_end(HIDDEN_PREFIX).expect("the prefix has bytes other than 0xff");
    [Scan::range(keyspace, vec![], Some(HIDDEN_PREFIX.to_vec())), Scan::range(keyspace, after, None)]
}

/// Returns whether a value has the type that SCAN requests, if any.
pub(super) fn has_type(value: &Bytes, kind: Option<&[u8]>) -> bool {
    kind.is_none_or(|kind| kind == CollectionType::of(value).map_or("string", CollectionType::name).as_bytes())
}

/// Returns the keys of those rows that match, and are not hidden.
pub(crate) async fn matching(rows: Vec<Row>, pattern: &Glob, kind: Option<&[u8]>) -> Vec<Bytes> {
    let (mut found, mut comparisons) = (Vec::new(), 0);
    for Row { key, value, .. } in rows {
        comparisons += key.len() * pattern.bytes();
        if comparisons > YIELD_AFTER_COMPARISONS {
            comparisons = 0;
            tokio::task::yield_now().await; // lets other tasks run
        }
        if !key.starts_with(HIDDEN_PREFIX) && pattern.matches(&key) && has_type(&value, kind) {
            found.push(Bytes::copy_from_slice(&key)); // a slice would keep the whole page in memory
        }
    }
    found
}

impl Scope<'_> {
    /// Returns the matching keys of a page, and the start of the next page. Values are read only to filter by type.
    async fn matching_page(
        self,
        pattern: &Glob,
        from: Vec<u8>,
        count: u32,
        kind: Option<&[u8]>,
    ) -> Result<(Vec<Bytes>, Option<Vec<u8>>), Failure> {
        let prefix = pattern.prefix();
        let end = if prefix.is_empty() { None } else { keys::prefix_end(&prefix) };
        let scan = Scan::range(self.keyspace, from.max(prefix), end.clone());
        let (rows, next) = self.page(&Scan { keys_only: kind.is_none(), rows_max: count, ..scan }).await?;
        let mut found = matching(rows, pattern, kind).await;
        found.retain(|key| self.has(key));
        let next = next.map(|next| {
            if next.starts_with(HIDDEN_PREFIX) { keys::prefix_end(HIDDEN_PREFIX).unwrap_or(next) } else { next }
        });
        Ok((found, next.filter(|next| end.as_ref().is_none_or(|end| next < end))))
    }

    /// Returns the starts of the next page and of the following pages that are worth storing with it.
    async fn page_starts(self, pattern: &Glob, from: &Position, next: Vec<u8>, count: u32) -> Vec<Vec<u8>> {
        let pages = AHEAD_PAGES_MAX.min(AHEAD_ROWS_MAX / count.max(1));
        let mut starts = vec![next.clone()];
        if from.is_local() && !from.has_later() && pages > 0 {
            let range = Scan::range(self.keyspace, next, keys::prefix_end(&pattern.prefix()));
            let scan = Scan { keys_only: true, rows_max: pages * count, ..range };
            let rows = self.page(&scan).await.map(|(rows, _)| rows).unwrap_or_default();
            let last_keys = rows.chunks_exact(count.max(1) as usize).filter_map(<[Row]>::last).map(|row| &row.key);
            starts.extend(
                last_keys.filter(|key| !key.starts_with(HIDDEN_PREFIX)).map(|key| keys::bound_after(key, false)),
            );
        }
        starts
    }

    /// Returns the keys that match at one moment. Writers do not wait while many are read, because a snapshot has them.
    async fn keys_of_one_moment(self, pattern: &Glob) -> Result<Vec<Bytes>, Failure> {
        let Self { store, keyspace, options, .. } = self;
        let KeyRange { start, end } = KeyRange::to_read(KeyRange::prefix(pattern.prefix()));
        let scan = Scan { keys_only: true, ..Scan::range(keyspace, start, end) };
        let first =
            store.scan_atomic(&scan, RANGE_ROWS_MAX, &RequestOptions { hides_pages: true, ..options.clone() }).await?;
        if first.next.is_none() {
            let mut keys = matching(first.rows, pattern, None).await;
            keys.retain(|key| self.has(key));
            return Ok(keys);
        }
        drop(first);
        let keep_ms = SNAPSHOT_TTL_DEFAULT.as_millis() as u32;
        let id = store.take_snapshot(&[keyspace], SnapshotPurpose::Read { keep_ms }, options).await?.id;
        let _lease = store.lease_snapshot(id, vec![keyspace], keep_ms, options.caller.clone());
        let options = &options.clone().at(SnapshotRead { id, keyspace });
        match (Scope { options, ..self }).keys(pattern).await {
            Err(Failure::Refusal { code: RefusalCode::Forgotten, text, .. }) => {
                Err(Failure::Busy { retry_after_ms: 0, text })
            }
            keys => keys,
        }
    }

    /// Returns the matching keys, which are read page by page.
    pub(crate) async fn keys(self, pattern: &Glob) -> Result<Vec<Bytes>, Failure> {
        let (mut all, mut bytes, mut from) = (Vec::new(), 0, vec![]);
        loop {
            let (keys, next) = self.matching_page(pattern, from, PAGE_ROWS_MAX as u32, None).await?;
            bytes += keys.iter().map(|key| key.len() + size_of::<Reply>()).sum::<usize>();
            if bytes > KEYS_BYTES_MAX {
                let text = format!("the keys take more than {KEYS_BYTES_MAX} bytes; use SCAN");
                return Err(Failure::refusal(RefusalCode::BatchLimits, text));
            }
            all.extend(keys);
            match next {
                Some(next) => from = next,
                None => return Ok(all),
            }
        }
    }

    /// Returns a random key of a random shard that has one.
    pub(crate) async fn random(self) -> Result<Option<Bytes>, Failure> {
        let mut shards = self.shards();
        let mut reroutes = 0;
        'shards: loop {
            let first = platform::rng().random_range(0..shards.len().max(1));
            for at in (first..shards.len()).chain(0..first) {
                match self.random_of(shards[at].id).await {
                    Ok(None) => {}
                    Ok(found) => return Ok(found),
                    Err(failure) => {
                        shards = self.reroute(&shards, failure, &mut reroutes).await?;
                        continue 'shards;
                    }
                }
            }
            return Ok(None);
        }
    }

    /// Returns a random key. In a large database, keys that follow a gap in the key range are more likely to be selected. A uniform
    /// selection would have to count the keys.
    async fn random_of(self, shard: Option<ShardId>) -> Result<Option<Bytes>, Failure> {
        let select = |keys: &[Bytes]| random_key(&Vec::from_iter(keys.iter().filter(|key| self.has(key)).cloned()));
        let first = self.key_page(shard, vec![], false, RANDOM_KEY_ROWS).await?;
        let (Some(lowest), true) = (first.first(), first.len() == RANDOM_KEY_ROWS as usize) else {
            return Ok(select(&first));
        };
        let last = self.key_page(shard, vec![], true, 1).await?;
        let from = random_between(lowest, last.first().unwrap_or(lowest));
        let page = self.key_page(shard, from, false, RANDOM_KEY_ROWS / 10).await?;
        Ok(select(&page).or_else(|| select(&first)))
    }

    async fn key_page(
        self,
        shard: Option<ShardId>,
        from: Vec<u8>,
        reverse: bool,
        rows: u32,
    ) -> Result<Vec<Bytes>, Failure> {
        let (mut ranges, mut found) = (visible(self.keyspace), Vec::new());
        if reverse {
            ranges.reverse();
        }
        for range in ranges.into_iter().filter(|range| range.end.as_ref().is_none_or(|end| from < *end)) {
            let start = range.start.clone().max(from.clone());
            let scan = Scan { start, keys_only: true, rows_max: rows - found.len() as u32, reverse, ..range };
            found.extend(self.store.scan(&scan, shard, self.options).await?.rows.into_iter().map(|row| row.key));
            if found.len() >= rows as usize {
                break;
            }
        }
        Ok(found)
    }
}

fn random_key(keys: &[Bytes]) -> Option<Bytes> {
    // A slice would keep the whole page in memory.
    (!keys.is_empty()).then(|| Bytes::copy_from_slice(&keys[platform::rng().random_range(0..keys.len())]))
}

/// Returns a random position between two keys, as if the keys were uniformly distributed.
fn random_between(first: &[u8], last: &[u8]) -> Vec<u8> {
    let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let number = |key: &[u8]| {
        let mut digits = [0; 8];
        let rest = key.get(common..).unwrap_or_default();
        let length = rest.len().min(digits.len());
        digits[..length].copy_from_slice(&rest[..length]);
        u64::from_be_bytes(digits)
    };
    let (low, high) = (number(first), number(last));
    let position = platform::rng().random_range(low..=high.max(low));
    [&first[..common], &position.to_be_bytes()[..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_position_is_between_its_bounds() {
        for (first, last) in [(&b"key:0001"[..], &b"key:9999"[..]), (b"a", b"a"), (b"a", b"ab"), (b"", b"\xff\xff")] {
            for _ in 0..100 {
                let position = random_between(first, last);
                assert!(&position[..] >= first, "{position:?}");
                assert!(position[..last.len().min(position.len())] <= *last, "{position:?}");
            }
        }
    }
}

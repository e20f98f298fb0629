//! Commands on all keys of a database: SCAN, KEYS, RANDOMKEY, DBSIZE, FLUSHDB and FLUSHALL. They leave out hidden rows.

#![expect(clippy::disallowed_methods, reason = "reads the clock: stops at the deadline")]

use super::cursors::Cursors;
use crate::resp::glob::Glob;
use crate::resp::reply::Reply;
use crate::storage::encoding::CollectionType;
use crate::storage::listing::KeyListing;
use crate::storage::names;
use crate::{DATABASES, HIDDEN_PREFIX};
use bytes::Bytes;
use rand::RngExt;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_net::platform;
use shkv_proto::limits::PAGE_ROWS_MAX;
use shkv_proto::merge::Row;
use shkv_proto::message::{Failure, RefusalCode, Scan};
use shkv_proto::{KeyspaceId, keys};
use tokio::time::Instant;

/// Byte comparisons after which the task yields.
const YIELD_AFTER_COMPARISONS: usize = 4 << 20;
/// Maximum size of the keys in a reply to KEYS.
const KEYS_BYTES_MAX: usize = 64 << 20;
/// Number of keys among which RANDOMKEY selects one.
const RANDOM_KEY_ROWS: u32 = 1_000;

/// Executes a command that lists or counts keys.
pub(crate) async fn list(
    listing: KeyListing,
    store: &Store,
    cursors: &Cursors,
    database: usize,
    options: &RequestOptions,
) -> Result<Reply, Failure> {
    let prefix = match &listing {
        KeyListing::Scan { pattern, .. } | KeyListing::Keys { pattern } => pattern.prefix(),
        KeyListing::Random | KeyListing::Size => vec![],
    };
    let keyspace = names::confirm(store, (database, &prefix), options).await?;
    let scan = keyspace.map(|keyspace| KeyspaceScan { store, keyspace, options });
    Ok(match (listing, scan) {
        (KeyListing::Scan { cursor, pattern, count, kind }, scan) => {
            let from = match cursor {
                0 => vec![],
                cursor => cursors.position(cursor, store, database, options).await?,
            };
            let (keys, next) = match scan {
                Some(scan) => scan.page(&pattern, from, count, kind.as_deref()).await?,
                None => (vec![], None),
            };
            let next = match next {
                Some(next) => cursors.issue((next, cursor), store, database, options).await,
                None => 0,
            };
            Reply::Array(vec![Reply::Bulk(next.to_string().into()), bulks(keys)])
        }
        (KeyListing::Keys { .. }, None) => Reply::Array(vec![]),
        (KeyListing::Keys { pattern }, Some(scan)) => bulks(scan.keys(&pattern).await?),
        (KeyListing::Random, None) => Reply::Null,
        (KeyListing::Random, Some(scan)) => scan.random().await?.map_or(Reply::Null, Reply::Bulk),
        (KeyListing::Size, None) => Reply::Int(0),
        (KeyListing::Size, Some(scan)) => Reply::Int(scan.size().await? as i64),
    })
}

fn bulks(keys: Vec<Bytes>) -> Reply {
    Reply::Array(keys.into_iter().map(Reply::Bulk).collect())
}

/// Returns the ranges of the keys that are not hidden.
fn visible(keyspace: KeyspaceId) -> [Scan; 2] {
    let after = keys::prefix_end(HIDDEN_PREFIX).expect("the prefix has bytes other than 0xff");
    [Scan::range(keyspace, vec![], Some(HIDDEN_PREFIX.to_vec())), Scan::range(keyspace, after, None)]
}

/// Removes all keys of a database, or of all databases. Pages are left to [`crate::executor::sweep`], because a collection may be created
/// concurrently.
pub(crate) async fn flush(store: &Store, database: Option<usize>, options: &RequestOptions) -> Result<(), Failure> {
    let keyspaces = match database {
        Some(database) => Vec::from_iter(names::confirm(store, (database, b""), options).await?),
        // All names are looked up in one map. Otherwise a concurrent swap could let a keyspace be left out.
        None => {
            store.catch_up(options).await?;
            let routes = store.routes();
            DATABASES.iter().filter_map(|name| Some(routes.map().keyspace(name)?.id)).collect()
        }
    };
    for (at, keyspace) in keyspaces.into_iter().enumerate() {
        for range in visible(keyspace) {
            match flush_range(store, range, options).await {
                // An etcd keyspace. A refusal would claim that nothing was done.
                Err(Failure::Refusal { code: RefusalCode::Conflict, text, .. }) if at > 0 => {
                    let routes = store.routes();
                    let info = routes.map().keyspaces.iter().find(|info| info.id == keyspace);
                    let name = info.map_or("a dropped one", |info| &info.name);
                    return Err(Failure::unknown(format!("only the databases before {name} were emptied: {text}")));
                }
                flushed => flushed?,
            }
        }
    }
    Ok(())
}

async fn flush_range(store: &Store, mut range: Scan, options: &RequestOptions) -> Result<(), Failure> {
    loop {
        let removed = store.delete_range(range.clone(), options).await?;
        match removed.next {
            None => return Ok(()),
            Some(next) if Instant::now() < options.deadline => range = range.resumed(next),
            Some(_) => {
                let text = "the command timed out before all rows were removed; repeat it".to_owned();
                return Err(Failure::Busy { retry_after_ms: 0, text });
            }
        }
    }
}

/// A keyspace to scan, and the options of requests to it.
#[derive(Clone, Copy)]
struct KeyspaceScan<'a> {
    store: &'a Store,
    keyspace: KeyspaceId,
    options: &'a RequestOptions,
}

impl KeyspaceScan<'_> {
    /// Returns the matching keys of a page, and the start of the next page. Values are read only to filter by type.
    async fn page(
        self,
        pattern: &Glob,
        from: Vec<u8>,
        count: u32,
        kind: Option<&[u8]>,
    ) -> Result<(Vec<Bytes>, Option<Vec<u8>>), Failure> {
        let prefix = pattern.prefix();
        let end = if prefix.is_empty() { None } else { keys::prefix_end(&prefix) };
        let scan = Scan::range(self.keyspace, from.max(prefix), end.clone());
        let page =
            self.store.scan(&Scan { keys_only: kind.is_none(), rows_max: count, ..scan }, None, self.options).await?;
        let (mut found, mut comparisons) = (Vec::new(), 0);
        let is_kind = |value: &Bytes| {
            kind.is_none_or(|kind| kind == CollectionType::of(value).map_or("string", CollectionType::name).as_bytes())
        };
        for Row { key, value, .. } in page.rows {
            comparisons += key.len() * pattern.bytes();
            if comparisons > YIELD_AFTER_COMPARISONS {
                comparisons = 0;
                tokio::task::yield_now().await; // lets other tasks run
            }
            if !key.starts_with(HIDDEN_PREFIX) && pattern.matches(&key) && is_kind(&value) {
                found.push(Bytes::copy_from_slice(&key)); // a slice would keep the whole page in memory
            }
        }
        let next = page.next.map(|next| {
            if next.starts_with(HIDDEN_PREFIX) { keys::prefix_end(HIDDEN_PREFIX).unwrap_or(next) } else { next }
        });
        Ok((found, next.filter(|next| end.as_ref().is_none_or(|end| next < end))))
    }

    async fn keys(self, pattern: &Glob) -> Result<Vec<Bytes>, Failure> {
        let (mut all, mut bytes, mut from) = (Vec::new(), 0, vec![]);
        loop {
            let (keys, next) = self.page(pattern, from, PAGE_ROWS_MAX as u32, None).await?;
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

    async fn size(self) -> Result<u64, Failure> {
        let [before, after] = visible(self.keyspace);
        Ok(self.store.count(&before, None, self.options).await? + self.store.count(&after, None, self.options).await?)
    }

    /// Returns a random key. In a large database, keys that follow a gap in the key range are more likely to be selected. A uniform
    /// selection would have to count the keys.
    async fn random(self) -> Result<Option<Bytes>, Failure> {
        let first = self.key_page(vec![], false, RANDOM_KEY_ROWS).await?;
        let (Some(lowest), true) = (first.first(), first.len() == RANDOM_KEY_ROWS as usize) else {
            return Ok(random_key(&first));
        };
        let last = self.key_page(vec![], true, 1).await?;
        let from = random_between(lowest, last.first().unwrap_or(lowest));
        let page = self.key_page(from, false, RANDOM_KEY_ROWS / 10).await?;
        Ok(random_key(&page).or_else(|| random_key(&first)))
    }

    async fn key_page(self, from: Vec<u8>, reverse: bool, rows: u32) -> Result<Vec<Bytes>, Failure> {
        let (mut ranges, mut found) = (visible(self.keyspace), Vec::new());
        if reverse {
            ranges.reverse();
        }
        for range in ranges.into_iter().filter(|range| range.end.as_ref().is_none_or(|end| from < *end)) {
            let start = range.start.clone().max(from.clone());
            let scan = Scan { start, keys_only: true, rows_max: rows - found.len() as u32, reverse, ..range };
            found.extend(self.store.scan(&scan, None, self.options).await?.rows.into_iter().map(|row| row.key));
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

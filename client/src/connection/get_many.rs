//! Reads many rows. A linearizable read first requests from each shard the rows that the shard has in memory. The remaining rows are read
//! concurrently, with one request each.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use super::{Connection, Request, RequestOptions, RequestTarget, Response, RowRead, StoredRow, Transport};
use crate::call::attempt_deadline;
use crate::token::Consistency;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use shkv_proto::codec;
use shkv_proto::message::{Failure, GetMany, GetManyAt, GetManyDone, GetManyRow};
use shkv_proto::{KeyspaceId, Kind, ShardId};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Maximum number of keys in a request to a shard.
const REQUEST_ROWS_MAX: usize = 512;
/// Maximum number of such requests in flight.
const REQUESTS_MAX: usize = 16;
/// Target for the total size of the responses in flight for single rows, estimated from the largest response so far.
const IN_FLIGHT_BYTES: usize = 32 << 20;

/// Limits the number of concurrent requests for single rows. The size of a row is unknown until it arrives.
struct ReadConcurrency {
    limit: usize,
    limit_max: usize,
    largest_bytes: usize,
}

impl ReadConcurrency {
    /// A front end starts with fewer requests than a client, because its memory is shared by many callers.
    fn of(transport: &Transport) -> Self {
        let (limit, limit_max) = match transport {
            Transport::Network(_) => (256, 256),
            Transport::InProcess(_) => (8, 64),
        };
        Self { limit, limit_max, largest_bytes: 1 }
    }

    fn record(&mut self, bytes: usize) {
        self.largest_bytes = self.largest_bytes.max(bytes);
        self.limit = (IN_FLIGHT_BYTES / self.largest_bytes).clamp(1, self.limit_max.min(self.limit + 1));
    }
}

impl Connection {
    /// Reads rows concurrently, so they may be from different moments during the call. `on_row` receives each row as it arrives, with the
    /// index of its key. Stops at the first failure of a read or of `on_row`.
    pub async fn get_many(
        &self,
        keyspace: KeyspaceId,
        keys: &[Bytes],
        with_expiry: bool,
        options: &RequestOptions,
        on_row: &mut (dyn FnMut(usize, RowRead) -> Result<(), Failure> + Send),
    ) -> Result<(), Failure> {
        let mut roots = Vec::new();
        let mut on_stored = |index: usize, read: RowRead| {
            if options.hides_pages && read.row.as_ref().is_some_and(StoredRow::is_root) {
                roots.push((index, read));
                return Ok(());
            }
            on_row(index, read)
        };
        self.get_many_stored(keyspace, keys, with_expiry, options, &mut on_stored).await?;
        for (index, read) in roots {
            on_row(index, Box::pin(self.whole_read((keyspace, &keys[index]), read, with_expiry, options)).await?)?;
        }
        Ok(())
    }

    /// Like [`Connection::get_many`], but returns the rows as they are stored.
    pub(crate) async fn get_many_stored(
        &self,
        keyspace: KeyspaceId,
        keys: &[Bytes],
        with_expiry: bool,
        options: &RequestOptions,
        on_row: &mut (dyn FnMut(usize, RowRead) -> Result<(), Failure> + Send),
    ) -> Result<(), Failure> {
        let remaining = match options.consistency {
            consistency
                if keys.len() > 1 && (consistency == Consistency::Linearizable || options.snapshot.is_some()) =>
            {
                self.get_by_shard(keyspace, keys, 2, options, on_row).await?
            }
            _ => (0..keys.len()).collect(),
        };
        let get =
            |index: usize| async move { (index, self.get_stored(keyspace, &keys[index], with_expiry, options).await) };
        let (mut remaining, mut in_flight) = (remaining.into_iter(), FuturesUnordered::new());
        let mut concurrency = ReadConcurrency::of(&self.0);
        loop {
            in_flight.extend(remaining.by_ref().take(concurrency.limit.saturating_sub(in_flight.len())).map(get));
            let Some((index, read)) = in_flight.next().await else { return Ok(()) };
            let read = read?;
            concurrency.record(read.row.as_ref().map_or(0, |row| row.value.len()));
            on_row(index, read)?;
        }
    }

    /// Reads the rows that the shards have in memory, as they are stored, and returns the indexes of the other keys.
    /// Skips the shards with fewer than `keys_min` keys.
    pub async fn get_by_shard(
        &self,
        keyspace: KeyspaceId,
        keys: &[Bytes],
        keys_min: usize,
        options: &RequestOptions,
        on_row: &mut (dyn FnMut(usize, RowRead) -> Result<(), Failure> + Send),
    ) -> Result<Vec<usize>, Failure> {
        let mut by_shard: BTreeMap<Option<ShardId>, Vec<usize>> = BTreeMap::new();
        self.with_routes(|routes| {
            for (index, key) in keys.iter().enumerate() {
                by_shard.entry(routes.shard_of(keyspace, key).map(|shard| shard.id)).or_default().push(index);
            }
        });
        let (mut remaining, mut requests) = (vec![], vec![]);
        for (shard, indexes) in &by_shard {
            match shard {
                Some(shard) if indexes.len() >= keys_min => {
                    requests.extend(indexes.chunks(REQUEST_ROWS_MAX).map(|indexes| (*shard, indexes)));
                }
                _ => remaining.extend(indexes),
            }
        }
        let mut in_flight = FuturesUnordered::new();
        loop {
            while in_flight.len() < REQUESTS_MAX
                && let Some((shard, indexes)) = requests.pop()
            {
                let keys = indexes.iter().map(|index| &keys[*index][..]).collect();
                in_flight.push(async move {
                    (indexes, self.get_in_memory(shard, GetMany { keyspace, keys }, options).await)
                });
            }
            let Some((indexes, rows)) = in_flight.next().await else {
                remaining.sort_unstable(); // a caller that stops early wants the first rows
                return Ok(remaining);
            };
            // A failure is not reported here: the rows are read again one by one, which reports it if it persists.
            let mut rows = rows.unwrap_or_default().into_iter();
            for index in indexes {
                match rows.next().flatten() {
                    Some(read) => on_row(*index, read)?,
                    None => remaining.push(*index),
                }
            }
        }
    }

    /// Reads rows of one shard. The result is `None` for each row that the shard does not have in memory.
    async fn get_in_memory(
        &self,
        shard: ShardId,
        get: GetMany<'_>,
        options: &RequestOptions,
    ) -> Result<Vec<Option<RowRead>>, Failure> {
        let deadline = attempt_deadline(options.deadline, Instant::now()); // leaves time to read the rows one by one
        let options = RequestOptions { deadline, ..options.clone() };
        let head = |_, _| match options.snapshot {
            Some(snapshot) => codec::encode(&GetManyAt { get: get.clone(), id: snapshot.id }),
            None => codec::encode(&get),
        };
        let kind = if options.snapshot.is_some() { Kind::GetManyAt } else { Kind::GetMany };
        let request = Request::new(kind, get.keyspace, RequestTarget::Shard(shard), &head);
        let Response { head, tail, shard }: Response<GetManyDone> = self.call(&request, &options).await?;
        self.observe(shard, head.revision);
        let absent =
            RowRead { row: None, shard, revision: head.revision, consistency: None, expires: None, now: head.now };
        let rows = head.with_values(tail).map(|(row, value)| match row {
            GetManyRow::Skipped => None,
            GetManyRow::Absent => Some(absent.clone()),
            GetManyRow::Row { version, expires, .. } => {
                Some(RowRead { row: Some(StoredRow { version, value }), expires, ..absent })
            }
        });
        Ok(rows.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::limits::VALUE_BYTES_MAX;

    #[test]
    fn large_rows_reduce_read_concurrency() {
        let mut concurrency = ReadConcurrency { limit: 8, limit_max: 64, largest_bytes: 1 };
        (0..100).for_each(|_| concurrency.record(100));
        assert_eq!(concurrency.limit, 64);
        concurrency.record(VALUE_BYTES_MAX);
        concurrency.record(100);
        assert_eq!(concurrency.limit * VALUE_BYTES_MAX, IN_FLIGHT_BYTES);
    }
}

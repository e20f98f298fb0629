//! The requests of a load, with their retries: batches of rows, and large Redis collections, which get pages of their own.

#![expect(clippy::disallowed_methods, reason = "reads the clock, waits before another try, builds pages on a thread")]

use bytes::Bytes;
use futures_util::future::try_join_all;
use shkv_client::collections::page::{load_marker_key, tree_of_owner};
use shkv_client::collections::whole::Root;
use shkv_client::{Check, Error, Keyspace, RefusalCode, Txn};
use shkv_proto::limits::VALUE_BYTES_MAX;
use shkv_server::redis_import::{Imported, ImportedRows, rows_of};
use std::time::{Duration, Instant};

/// Maximum number of attempts to write rows.
const ATTEMPTS_MAX: u32 = 12;
/// Initial delay before a retry; it doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Maximum delay before a retry.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Maximum size of the pages in a batch, in bytes. A larger page is sent alone.
const PAGES_BYTES_MAX: usize = 2 << 20;
/// Maximum number of single rows of a batch that are in flight.
const SINGLE_ROWS_MAX: usize = 64;

/// A key with its value and expiry time.
pub type LoadedRow = (Bytes, (Bytes, Option<Instant>));

/// The keyspace of a load, and how its rows are written.
#[derive(Clone, Debug)]
pub struct Destination {
    pub keyspace: Keyspace,
    pub timeout: Duration,
    /// Whether existing rows are kept.
    pub if_absent: bool,
}

/// Makes up to [`ATTEMPTS_MAX`] attempts; a refusal is not retried.
pub async fn with_retries<T, F: Future<Output = Result<T, Error>>>(attempt: impl Fn() -> F) -> Result<T, Error> {
    let mut tries = 0;
    loop {
        let error = match attempt().await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        tries += 1;
        if matches!(error, Error::Refused { .. }) || tries == ATTEMPTS_MAX {
            return Err(error);
        }
        tokio::time::sleep((PAUSE_MIN * (1 << (tries - 1).min(8))).min(PAUSE_MAX)).await;
    }
}

fn time_left(at: Instant) -> Duration {
    at.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
}

fn with_row(txn: Txn, (key, (value, expires)): &LoadedRow, check: &Check) -> Txn {
    let txn = txn.put_if(key, value.clone(), check.clone());
    match expires {
        Some(at) => txn.ttl(time_left(*at)),
        None => txn,
    }
}

impl Destination {
    fn check(&self) -> Check {
        if self.if_absent { Check::Absent } else { Check::Always }
    }

    /// Writes rows, and returns how many of them it has written: all but those that are kept.
    pub async fn put_rows(&self, rows: &[LoadedRow]) -> Result<u64, Error> {
        if self.put_batch(rows).await? {
            return Ok(rows.len() as u64);
        }
        if rows.len() == 1 {
            return Ok(0);
        }
        // A batch names only the first row that exists. Reading the others would need memory, and the right to read.
        let mut written = 0;
        for rows in rows.chunks(SINGLE_ROWS_MAX) {
            let results = try_join_all(rows.chunks(1).map(|row| self.put_batch(row))).await?;
            written += results.into_iter().map(u64::from).sum::<u64>();
        }
        Ok(written)
    }

    /// Writes rows atomically. Returns `false` if one of them is kept, so that none is written.
    async fn put_batch(&self, rows: &[LoadedRow]) -> Result<bool, Error> {
        // The input has no pages by now, and a root only if it is a string that looks like one.
        let has_root = rows.iter().any(|(_, (value, _))| Root::of(value).is_some());
        let keyspace = if has_root && !rows.iter().any(|(key, _)| key.starts_with(shkv_proto::reserved::PREFIX)) {
            self.keyspace.with_pages()
        } else {
            self.keyspace.clone()
        };
        with_retries(async || is_met(put_once(&keyspace, rows, &self.check(), self.timeout).await)).await
    }
}

/// Returns whether the condition of a request was met.
fn is_met<T>(result: Result<T, Error>) -> Result<bool, Error> {
    match result {
        Err(Error::Condition { .. }) => Ok(false),
        result => result.map(|_| true),
    }
}

async fn put_once(keyspace: &Keyspace, rows: &[LoadedRow], check: &Check, timeout: Duration) -> Result<(), Error> {
    // A single row may exceed the size limit of a batch.
    if let [(key, (value, expires))] = rows {
        let put = keyspace.put(key, value.clone()).check(check.clone()).deadline(timeout);
        return match expires {
            Some(at) => put.ttl(time_left(*at)).await.map(drop),
            None => put.await.map(drop),
        };
    }
    rows.iter().fold(keyspace.txn().deadline(timeout), |txn, row| with_row(txn, row, check)).commit().await.map(drop)
}

/// Writes a whole Redis collection as a root with new pages. The key keeps its previous value until all pages are written.
///
/// If the value is not a valid collection, or the access token may not write pages, it is written as one row. Redis clients can read that
/// too, and divide it at their next write. Returns the number of written keys, 0 or 1.
pub async fn put_collection(to: &Destination, row: LoadedRow) -> Result<u64, Error> {
    // Each attempt has another tree: after an unknown outcome, Redis clients may have changed the pages of the last one.
    match with_retries(|| put_tree(to, &row)).await {
        Err(Error::Refused { code: RefusalCode::NotAllowed | RefusalCode::Malformed, .. })
            if row.1.0.len() <= VALUE_BYTES_MAX =>
        {
            to.put_rows(&[row]).await
        }
        Err(Error::Refused { code, text }) => Err(Error::Refused {
            code,
            text: format!("the Redis collection {:?}: {text}", String::from_utf8_lossy(&row.0)),
        }),
        done => done.map(u64::from),
    }
}

/// Returns `false` if the key keeps its row. If a row appears later, the attempt fails, and the next one finds it.
async fn put_tree(to: &Destination, row: &LoadedRow) -> Result<bool, Error> {
    let Destination { keyspace, timeout, if_absent } = to.clone();
    if if_absent && !is_met(keyspace.txn().deadline(timeout).check(&row.0, Check::Absent).commit().await)? {
        return Ok(false);
    }
    let (key, (value, expires)) = row.clone();
    let built = tokio::task::spawn_blocking(move || rows_of(&key, Imported::Flat(value))).await;
    let built = built.unwrap_or_else(|error| Err(error.to_string()));
    let ImportedRows { hidden, root } = built.map_err(|text| Error::Refused { code: RefusalCode::Malformed, text })?;
    let root = (row.0.clone(), (root, expires));
    let mut pages: Vec<LoadedRow> = hidden.into_iter().map(|(key, value)| (key, (value, None))).collect();
    let keyspace = keyspace.with_pages();
    if pages.is_empty() || batch_length(&pages) == pages.len() {
        pages.push(root);
        return put_once(&keyspace, &pages, &to.check(), timeout).await.map(|()| true);
    }

    // The row that names the owner is written first, so that balancers delete the pages of an interrupted load. They delete the marker
    // before the pages, and leave a tree alone while the version of that row changes.
    let owner = pages.pop().expect("there are several rows");
    let marker = load_marker_key(tree_of_owner(&owner.0).expect("the last hidden row names the owner"));
    let with_owner = || with_row(keyspace.txn().deadline(timeout), &owner, &Check::Always);
    with_owner().put(&marker, "").commit().await?;
    let mut rest = &pages[..];
    while !rest.is_empty() {
        let batch;
        (batch, rest) = rest.split_at(batch_length(rest));
        put_once(&keyspace, batch, &Check::Always, timeout).await?;
        with_owner().check(&marker, Check::Present).commit().await?;
    }
    with_row(with_owner().delete_if(&marker, Check::Present), &root, &to.check()).commit().await.map(|_| true)
}

/// Returns how many of these pages are sent in the next batch: at least one.
fn batch_length(pages: &[LoadedRow]) -> usize {
    let mut bytes = 0;
    let fits = |(_, (value, _)): &&LoadedRow| {
        bytes += value.len();
        bytes <= PAGES_BYTES_MAX
    };
    pages.iter().take_while(fits).count().max(1)
}

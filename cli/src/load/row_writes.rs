//! The requests of a load, with their retries: batches of rows, and large Redis collections, which get pages of their own.

#![expect(clippy::disallowed_methods, reason = "reads the clock, waits before another try, builds pages on a thread")]

use bytes::Bytes;
use shkv_client::collections::page::{load_marker_key, tree_of_owner};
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

/// A key with its value and expiry time.
pub type LoadedRow = (Bytes, (Bytes, Option<Instant>));

/// Makes up to [`ATTEMPTS_MAX`] attempts; a refusal is not retried.
async fn with_retries<F: Future<Output = Result<(), Error>>>(attempt: impl Fn() -> F) -> Result<(), Error> {
    let mut tries = 0;
    loop {
        let Err(error) = attempt().await else { return Ok(()) };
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

fn with_row(txn: Txn, (key, (value, expires)): &LoadedRow) -> Txn {
    let txn = txn.put(key, value.clone());
    match expires {
        Some(at) => txn.ttl(time_left(*at)),
        None => txn,
    }
}

/// Writes rows atomically.
pub async fn put_rows(keyspace: &Keyspace, rows: &[LoadedRow], timeout: Duration) -> Result<(), Error> {
    with_retries(|| put_once(keyspace, rows, timeout)).await
}

async fn put_once(keyspace: &Keyspace, rows: &[LoadedRow], timeout: Duration) -> Result<(), Error> {
    match rows {
        // A single row may exceed the size limit of a batch.
        [(key, (value, None))] => keyspace.put(key, value.clone()).deadline(timeout).await.map(drop),
        [(key, (value, Some(at)))] => {
            keyspace.put(key, value.clone()).ttl(time_left(*at)).deadline(timeout).await.map(drop)
        }
        rows => rows.iter().fold(keyspace.txn().deadline(timeout), with_row).commit().await.map(drop),
    }
}

/// Writes a whole Redis collection as a root with new pages. The key keeps its previous value until all pages are written.
///
/// If the value is not a valid collection, or the access token may not write pages, it is written as one row. Redis clients can read that
/// too, and divide it at their next write.
pub async fn put_collection(keyspace: &Keyspace, row: LoadedRow, timeout: Duration) -> Result<(), Error> {
    // Each attempt has another tree: after an unknown outcome, Redis clients may have changed the pages of the last one.
    match with_retries(|| put_tree(keyspace, &row, timeout)).await {
        Err(Error::Refused { code: RefusalCode::NotAllowed | RefusalCode::Malformed, .. })
            if row.1.0.len() <= VALUE_BYTES_MAX =>
        {
            put_rows(keyspace, &[row], timeout).await
        }
        Err(Error::Refused { code, text }) => Err(Error::Refused {
            code,
            text: format!("the Redis collection {:?}: {text}", String::from_utf8_lossy(&row.0)),
        }),
        done => done,
    }
}

async fn put_tree(keyspace: &Keyspace, row: &LoadedRow, timeout: Duration) -> Result<(), Error> {
    let (key, (value, expires)) = row.clone();
    let built = tokio::task::spawn_blocking(move || rows_of(&key, Imported::Flat(value))).await;
    let built = built.unwrap_or_else(|error| Err(error.to_string()));
    let ImportedRows { hidden, root } = built.map_err(|text| Error::Refused { code: RefusalCode::Malformed, text })?;
    let root = (row.0.clone(), (root, expires));
    let mut pages: Vec<LoadedRow> = hidden.into_iter().map(|(key, value)| (key, (value, None))).collect();
    let keyspace = keyspace.with_pages();
    if pages.is_empty() || batch_length(&pages) == pages.len() {
        pages.push(root);
        return put_once(&keyspace, &pages, timeout).await;
    }

    // The row that names the owner is written first, so that balancers delete the pages of an interrupted load. They delete the marker
    // before the pages, and leave a tree alone while the version of that row changes.
    let owner = pages.pop().expect("there are several rows");
    let marker = load_marker_key(tree_of_owner(&owner.0).expect("the last hidden row names the owner"));
    let with_owner = || with_row(keyspace.txn().deadline(timeout), &owner);
    with_owner().put(&marker, "").commit().await?;
    let mut rest = &pages[..];
    while !rest.is_empty() {
        let batch;
        (batch, rest) = rest.split_at(batch_length(rest));
        put_once(&keyspace, batch, timeout).await?;
        with_owner().check(&marker, Check::Present).commit().await?;
    }
    with_row(with_owner().delete_if(&marker, Check::Present), &root).commit().await.map(drop)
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

//! Writes rows in concurrent batches, and keeps the order of the rows of each key. Batches only set values or create rows, which is idempotent,
//! so they are retried even after an unknown outcome.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::args::{Global, Output};
use crate::fixed_expiries::FixedExpiries;
use crate::load::Input;
use crate::load::line_reader::LinePosition;
use crate::load::paged_export::PagedExport;
use crate::load::repeated_keys::RepeatedKeys;
use crate::load::row_writes::{Destination, put_collection, with_retries};
use crate::rows::row_format::Row;
use crate::terminal::outcome::CliError;
use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use shkv_client::{Client, Error};
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_server::REDIS_DATABASES;
use shkv_server::redis_collections::{CollectionType, FLAT_BYTES_MAX};
use shkv_server::redis_import::last_field_expiry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{IsTerminal, stderr};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Maximum number of rows in a batch, before it is split by shard.
const BATCH_ROWS: usize = 2_000;
/// Maximum size of a batch in bytes. A larger row is sent alone.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of batches in flight.
const IN_FLIGHT_MAX: usize = 8;
/// Size from which a batch is sent only when no other one is in flight, in bytes.
const ALONE_BYTES_MIN: usize = 16 << 20;
/// Interval at which the progress file is written.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// Maximum time to live of a row: a hundred years.
const EXPIRY_MS_MAX: u64 = 100 * 365 * 86_400_000;

/// Rows by key, with their values and expiry times.
type BatchRows = BTreeMap<Bytes, (Bytes, Option<Instant>)>;

/// A load in progress.
///
/// # Invariants
/// * No key is in two batches in flight, so two rows of one key are never written in the wrong order.
/// * All rows before `acked_position` are acknowledged, and that position is at the end of a line.
pub struct BatchWriter {
    client: Client,
    destination: Destination,
    /// Whether Redis clients can use the keyspace.
    is_database: bool,
    export: PagedExport,
    pub(super) repeated_keys: RepeatedKeys,
    /// Position before the first line that belongs to `export`.
    resumable_until: Option<LinePosition>,
    next_batch: NextBatch,
    in_flight: JoinSet<(u64, Result<u64, Error>)>,
    in_flight_keys: BTreeSet<Bytes>,
    /// Sent batches in input order, starting with the oldest unacknowledged one. Its number is `first_batch`.
    sent: VecDeque<SentBatch>,
    first_batch: u64,
    acked_position: LinePosition,
    rows: u64,
    /// Number of rows that batches have written.
    pub(super) written: u64,
    bar: ProgressBar,
    began: Instant,
    progress_written: Instant,
}

/// Rows of the next batch.
#[derive(Default)]
struct NextBatch {
    rows: BatchRows,
    /// Keys of the rows that get pages.
    paged: BTreeSet<Bytes>,
    bytes: usize,
    lines: u64,
    end: LinePosition,
}

/// A batch that was sent.
struct SentBatch {
    keys: Vec<Bytes>,
    rows: u64,
    end: LinePosition,
    done: bool,
}

impl BatchWriter {
    /// Creates a load that starts at the position of `input`.
    pub fn new(client: Client, destination: Destination, global: &Global, input: &Input) -> Self {
        let now = Instant::now();
        Self {
            client,
            destination,
            is_database: REDIS_DATABASES.contains(&&global.keyspace[..]),
            export: PagedExport::default(),
            repeated_keys: RepeatedKeys::default(),
            resumable_until: None,
            next_batch: NextBatch::default(),
            in_flight: JoinSet::new(),
            in_flight_keys: BTreeSet::new(),
            sent: VecDeque::new(),
            first_batch: 0,
            acked_position: input.start,
            rows: 0,
            written: 0,
            bar: bar(global.output, input),
            began: now,
            progress_written: now,
        }
    }

    /// Returns the number of acknowledged rows, and the position before which all rows are acknowledged.
    pub fn finish(self) -> (u64, LinePosition) {
        self.bar.finish_and_clear();
        (self.rows, self.acked_position)
    }

    /// Returns the position from which another load can continue this one.
    pub fn resume_position(&self) -> LinePosition {
        self.resumable_until.filter(|until| until.offset < self.acked_position.offset).unwrap_or(self.acked_position)
    }

    /// Loads all lines. If a line is malformed, or `stop` ends, first loads all rows before it.
    pub async fn write_all(&mut self, input: &mut Input, stop: impl Future<Output = ()>) -> Result<(), CliError> {
        let mut stop = std::pin::pin!(stop);
        let mut position = input.start;
        let error = 'input: loop {
            let lines = tokio::select! { // the input is not used after its read was cancelled
                biased;
                () = &mut stop => break Some((CliError::Failed as fn(_) -> _, "stopped by a signal".to_owned())),
                lines = input.next_lines() => lines,
                Err(error) = self.write_collected() => return Err(error),
            };
            if lines.is_empty() {
                break None;
            }
            for line in lines {
                let line = line.and_then(|(row, end)| Ok((self.check(row)?, end)));
                if self.export.is_used() {
                    self.resumable_until.get_or_insert(position);
                }
                let (row, end) = match line {
                    Ok(line) => line,
                    Err(error) => break 'input Some((CliError::Usage, error)),
                };
                if let Some(row) = row {
                    self.add(row, end).await?;
                }
                position = end;
            }
            if self.progress_written.elapsed() > PROGRESS_EVERY {
                self.progress_written = Instant::now();
                input.save_progress(self.resume_position());
            }
        };
        self.send().await?;
        self.write_collected().await?;
        self.acked_position = position;
        if error.is_none() {
            self.report_incomplete(input);
        }
        let error_text = |error| match self.rows {
            0 => format!("line {}: {error}", position.lines + 1),
            rows => format!("line {}: {error}; the {rows} rows before it are loaded", position.lines + 1),
        };
        error.map_or(Ok(()), |(kind, error)| Err(kind(error_text(error))))
    }

    /// Waits for the batches in flight, and then writes the collected rows, however few. Cancel-safe.
    async fn write_collected(&mut self) -> Result<(), CliError> {
        while !self.in_flight.is_empty() || !self.next_batch.rows.is_empty() {
            if self.in_flight.is_empty() {
                self.send().await?; // does not wait
            }
            self.wait_for_batch().await?;
        }
        Ok(())
    }

    /// Reports the collections of which the input has only some rows.
    fn report_incomplete(&self, input: &Input) {
        for key in self.export.incomplete_keys() {
            let reason = "it is a Redis collection whose pages are missing in the input, or have changed during the export; \
                          export it again with this release";
            input.warnings.omit(key, reason);
        }
        if let count @ 1.. = self.export.trees_without_root() {
            input.warnings.add(format!("skipped the pages of {count} Redis collections that are not in the input"));
        }
    }

    /// Returns the row to write for a line, if any. Checks the size limits before it joins a batch, so that an error can name its line.
    fn check(&mut self, row: Option<Row>) -> Result<Option<Row>, String> {
        let row = row.map_or(Ok(None), |row| self.export.add(row))?;
        let limits = self.client.limits();
        let Some((key, value, _)) = &row else { return Ok(None) };
        let too_large = |part, bytes: usize, max| format!("the {part} is {bytes} bytes; the limit is {max}");
        if key.is_empty() {
            return Err("the key is empty".into());
        }
        if key.len() > limits.key_bytes_max as usize {
            return Err(too_large("key", key.len(), limits.key_bytes_max));
        }
        if value.len() > limits.value_bytes_max as usize && CollectionType::of(value).is_none() {
            return Err(too_large("value", value.len(), limits.value_bytes_max));
        }
        Ok(row)
    }

    async fn add(&mut self, (key, value, expires_in_ms): Row, end: LinePosition) -> Result<(), CliError> {
        self.repeated_keys.add(&key, end.lines);
        let bytes = key.len() + value.len();
        if self.next_batch.bytes + bytes > BATCH_BYTES {
            self.send().await?;
        }
        let key = Bytes::from(key);
        let value = Bytes::from(value);
        // The expiries of fields are points in time, and the row of a hash must not outlive its last field.
        let fields_ms = last_field_expiry(&value).map(|at| at.saturating_sub(platform::unix_time().as_millis() as u64));
        let expires_in_ms = expires_in_ms.into_iter().chain(fields_ms).min();
        let expires = expires_in_ms.map(|ms| Instant::now() + Duration::from_millis(ms.min(EXPIRY_MS_MAX)));
        // The last row of a key in a batch replaces earlier ones, unless existing rows are kept.
        if !(self.destination.if_absent && self.next_batch.rows.contains_key(&key)) {
            if self.needs_pages(&value) {
                self.next_batch.paged.insert(key.clone());
            } else {
                self.next_batch.paged.remove(&key);
            }
            self.next_batch.rows.insert(key, (value, expires));
        }
        self.next_batch.bytes += bytes;
        self.next_batch.lines += 1;
        self.next_batch.end = end;
        if self.next_batch.rows.len() >= BATCH_ROWS {
            self.send().await?;
        }
        Ok(())
    }

    /// Returns whether a value is a Redis collection that is stored as a tree. Where Redis clients cannot use it, one row is simpler.
    fn needs_pages(&self, value: &[u8]) -> bool {
        let bytes_max = if self.is_database { FLAT_BYTES_MAX } else { self.client.limits().value_bytes_max as usize };
        value.len() > bytes_max && CollectionType::of(value).is_some()
    }

    /// Sends the collected rows as soon as fewer than [`IN_FLIGHT_MAX`] batches are in flight and none of them has one of these keys.
    async fn send(&mut self) -> Result<(), CliError> {
        let NextBatch { rows, paged, bytes, lines, end } = std::mem::take(&mut self.next_batch);
        if rows.is_empty() {
            return Ok(());
        }
        let in_flight_max = if bytes >= ALONE_BYTES_MIN { 1 } else { IN_FLIGHT_MAX };
        while self.in_flight.len() >= in_flight_max || rows.keys().any(|key| self.in_flight_keys.contains(key)) {
            self.wait_for_batch().await?;
        }
        let keys: Vec<Bytes> = rows.keys().cloned().collect();
        self.in_flight_keys.extend(keys.iter().cloned());
        let number = self.first_batch + self.sent.len() as u64;
        self.sent.push_back(SentBatch { keys, rows: lines, end, done: false });
        let destination = self.destination.clone();
        let client = self.client.clone();
        self.in_flight.spawn(boxed(async move { (number, put_all(&client, &destination, rows, &paged).await) }));
        Ok(())
    }

    /// Waits until a batch is acknowledged, and advances the position past all complete batches at the front.
    async fn wait_for_batch(&mut self) -> Result<(), CliError> {
        let Some(joined) = self.in_flight.join_next().await else { return Ok(()) };
        let (number, outcome) = joined.map_err(|error| CliError::Failed(format!("a batch was stopped: {error}")))?;
        self.written += outcome?;
        let sent = &mut self.sent[(number - self.first_batch) as usize];
        sent.done = true;
        for key in &sent.keys {
            self.in_flight_keys.remove(key);
        }
        while let Some(sent) = self.sent.pop_front_if(|sent| sent.done) {
            self.first_batch += 1;
            self.rows += sent.rows;
            self.acked_position = sent.end;
        }
        self.bar.set_position(self.acked_position.offset);
        let rate = self.rows as f64 / self.began.elapsed().as_secs_f64().max(1e-6);
        self.bar.set_message(format!("{rate:.0} rows/s"));
        Ok(())
    }
}

/// Writes rows with one concurrent batch for each shard, which is cheaper than a batch across shards. Each key in `paged` has its own.
/// Returns the number of written rows.
async fn put_all(
    client: &Client,
    destination: &Destination,
    rows: BatchRows,
    paged: &BTreeSet<Bytes>,
) -> Result<u64, Error> {
    let mut expiries = FixedExpiries::new(&destination.keyspace);
    rows.iter().for_each(|(key, (value, _))| expiries.add(key, value, None));
    with_retries(|| expiries.check(client)).await?;
    let mut by_shard: BTreeMap<Option<u32>, Vec<_>> = BTreeMap::new();
    let mut parts = JoinSet::new();
    for (key, row) in rows {
        if paged.contains(&key) {
            let destination = destination.clone();
            parts.spawn(boxed(async move { put_collection(&destination, (key, row)).await }));
        } else {
            by_shard.entry(destination.keyspace.shard_of(&key)).or_default().push((key, row));
        }
    }
    for rows in by_shard.into_values() {
        let destination = destination.clone();
        parts.spawn(boxed(async move { destination.put_rows(&rows).await }));
    }
    let mut result = Ok(0);
    while let Some(joined) = parts.join_next().await {
        match joined.unwrap_or_else(|error| Err(Error::Unknown { text: error.to_string() })) {
            Ok(written) => result = result.map(|earlier| earlier + written),
            Err(error) if result.is_ok() || matches!(error, Error::Refused { .. }) => result = Err(error),
            Err(_) => {}
        }
    }
    result
}

/// Creates a progress bar, which is hidden unless standard error is a terminal and the output is text.
fn bar(output: Output, input: &Input) -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {bytes} of {total_bytes}, {bytes_per_sec}, {msg}");
    match (input.bytes, style) {
        (Some(bytes), Ok(style)) if output == Output::Text && stderr().is_terminal() => {
            ProgressBar::new(bytes).with_style(style)
        }
        _ => ProgressBar::hidden(),
    }
}

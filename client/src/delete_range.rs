//! Deletes the rows of a range in steps of limited size. Each step scans for keys, and deletes them with one batch per shard.

use crate::collections::hidden;
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::point::Call;
use crate::range::KeyRange;
use crate::scan::Rows;
use bytes::Bytes;
use shkv_proto::limits::REMOVED_ROWS_MAX;
use shkv_proto::message::RefusalCode;
use std::future::IntoFuture;
use std::time::Duration;

/// A deletion of all rows of a range; see [`crate::Client::delete_range`]. It is sent when awaited, and returns the number of deleted
/// rows.
///
/// It is not atomic: readers can find some rows deleted and others not. Once a row is deleted, every error is
/// [`Error::Unknown`]; repeat the call to delete the rest. Rows that are written to the range during the call may be
/// deleted or not. To count the rows first, use [`crate::Client::count`].
///
/// ```no_run
/// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
/// let removed = client.delete_range("log/2026-01".."log/2026-04").await?;
/// println!("{removed} rows removed");
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "nothing is deleted until it is awaited"]
pub struct DeleteRange {
    keyspace: Keyspace,
    range: KeyRange,
    /// Set if a bound is empty, which is probably a mistake, and would delete all rows.
    refusal: Option<&'static str>,
    timeout: Duration,
}

impl DeleteRange {
    pub(crate) fn new(keyspace: Keyspace, range: KeyRange) -> Self {
        let timeout = keyspace.inner().config.deadline;
        let has_empty_end = range.end.as_ref().is_some_and(Vec::is_empty);
        let refusal = has_empty_end
            .then_some("the prefix or the end of the range is empty; to delete up to the last row, omit it");
        Self { keyspace, range, refusal, timeout }
    }

    /// Deletes only keys that start with `prefix`. An empty prefix is refused, because every key starts with it.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let removed = client.delete_range(..).prefix("session/").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        if prefix.as_ref().is_empty() {
            self.refusal =
                Some("the prefix is empty, and every key starts with it; to delete all rows, omit the prefix");
        }
        self.range = self.range.and(KeyRange::prefix(prefix));
        self
    }

    /// Sets the timeout of each page of keys and of each batch, at most an hour.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let removed = client.delete_range("a".."b").deadline(std::time::Duration::from_secs(1)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Splits the deletion into steps, so that the caller can show its progress, stop it, or get the number of deleted rows after an error.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let mut steps = client.delete_range(..).prefix("session/").steps();
    /// while let Some(removed) = steps.next().await? {
    ///     println!("{removed} rows removed so far");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn steps(self) -> DeleteSteps {
        let skips_pages =
            self.keyspace.hides_pages && hidden::are_skipped(&self.range.start, self.range.end.as_deref());
        let rows = self.keyspace.scan(self.range).keys_only().deadline(self.timeout).rows();
        let Self { refusal, timeout, .. } = self;
        DeleteSteps { rows, refusal, skips_pages, timeout, found: Vec::new(), removed: 0 }
    }

    async fn send(self) -> Result<u64, Error> {
        let mut steps = self.steps();
        while steps.next().await.map_err(|error| after_deleting(steps.removed, error))?.is_some() {}
        Ok(steps.removed())
    }
}

/// Converts the error of a call that has deleted `rows`, so that it does not claim to have had no effect.
fn after_deleting(rows: u64, error: Error) -> Error {
    match error {
        Error::Refused { text, .. } | Error::Unavailable { text } if rows > 0 => {
            Error::Unknown { text: format!("{rows} rows were deleted, and others may remain: {text}") }
        }
        error => error,
    }
}

impl IntoFuture for DeleteRange {
    type Output = Result<u64, Error>;
    type IntoFuture = Call<u64>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// The steps of a deletion; see [`DeleteRange::steps`].
///
/// ```no_run
/// # async fn example(mut steps: shkv_client::DeleteSteps) {
/// while let Ok(Some(_)) = steps.next().await {}
/// println!("{} rows removed", steps.removed());
/// # }
/// ```
#[derive(Debug)]
pub struct DeleteSteps {
    rows: Rows,
    /// Whether the range contains pages of Redis collections. Those that are unused are deleted after the last row, and not counted.
    skips_pages: bool,
    refusal: Option<&'static str>,
    timeout: Duration,
    /// The keys of the current step. After an error, some of them may be deleted already.
    found: Vec<Bytes>,
    removed: u64,
}

impl DeleteSteps {
    /// Deletes up to 2,000 more rows, and returns the number of deleted rows so far; `None` if no row is left.
    ///
    /// Cancel safe. It can be called again after an error, and then continues with the same step.
    ///
    /// # Errors
    /// [`Error::Refused`] or [`Error::Unavailable`] if this call has deleted no row, otherwise [`Error::Unknown`]. The
    /// rows of earlier steps are deleted.
    ///
    /// ```no_run
    /// # async fn example(mut steps: shkv_client::DeleteSteps) -> Result<(), shkv_client::Error> {
    /// while let Some(removed) = steps.next().await? {
    ///     println!("{removed} rows removed so far");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next(&mut self) -> Result<Option<u64>, Error> {
        if let Some(text) = self.refusal {
            return Err(Error::refused(RefusalCode::Malformed, text));
        }
        while self.found.len() < REMOVED_ROWS_MAX
            && let Some(row) = self.rows.next().await?
        {
            self.found.push(row.key);
        }
        if self.found.is_empty() && !self.skips_pages {
            return Ok(None);
        }
        let options = self.rows.keyspace().options(self.timeout);
        let keyspace = self.rows.keyspace().id(options.deadline).await?;
        if self.found.is_empty() {
            let options = || self.rows.keyspace().options(self.timeout);
            Box::pin(self.rows.keyspace().connection().delete_unused_trees(keyspace, &options)).await?;
            self.skips_pages = false;
            return Ok(None);
        }
        let before = self.removed;
        let deleted = self
            .rows
            .keyspace()
            .connection()
            .delete_keys(keyspace, self.found.clone(), &options, &mut self.removed)
            .await;
        deleted.map_err(|failure| after_deleting(self.removed - before, failure.into()))?;
        self.found.clear();
        Ok(Some(self.removed))
    }

    /// Returns the number of rows deleted so far. A batch with an unknown outcome is not counted.
    ///
    /// ```no_run
    /// # fn example(steps: shkv_client::DeleteSteps) {
    /// println!("{} rows removed", steps.removed());
    /// # }
    /// ```
    #[must_use]
    pub fn removed(&self) -> u64 {
        self.removed
    }
}

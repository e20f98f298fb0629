//! Operations on a keyspace. [`Client`] has the same methods for the default keyspace.

use crate::batch::Batch;
use crate::change::Change;
use crate::client::Client;
use crate::count::Count;
use crate::delete_range::DeleteRange;
use crate::error::Error;
use crate::get_many::GetMany;
use crate::keyspace::Keyspace;
use crate::lock::Lock;
use crate::point::{Delete, Get, Put};
use crate::range::KeyRange;
use crate::scan::Scan;
use crate::transact::Transaction;
use crate::txn::Txn;
use crate::watch::Watch;
use bytes::Bytes;

/// Defines the operations for both [`Keyspace`] and [`Client`].
macro_rules! operations {
    ($type:ty, $example:literal, $keyspace_of:expr) => {
        impl $type {
            /// Writes one row when awaited. Convert a borrowed value with `to_owned()`, unless it is `'static`.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let written = kv.put("k", vec![1, 2, 3]).await?;
            /// println!("version {}", written.version);
            /// # Ok(())
            /// # }
            /// ```
            pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Put {
                Put::new($keyspace_of(self), key.as_ref(), value.into())
            }

            /// Reads one row when awaited.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// if let Some(row) = kv.get("k").await? {
            ///     println!("{:?}", row.value);
            /// }
            /// # Ok(())
            /// # }
            /// ```
            pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
                Get::new($keyspace_of(self), key.as_ref())
            }

            /// Reads rows in order, page by page.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let mut rows = kv.scan("a".."c").reverse().limit(10).rows();
            /// while let Some(row) = rows.next().await? {
            ///     println!("{:?} = {:?}", row.key, row.value);
            /// }
            /// # Ok(())
            /// # }
            /// ```
            pub fn scan(&self, range: impl Into<KeyRange>) -> Scan {
                Scan::new($keyspace_of(self), KeyRange::to_read(range))
            }

            /// Reads several rows atomically when awaited. Returns a result for each key, in the same order.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// for (key, row) in ["a", "b"].iter().zip(kv.get_many(["a", "b"]).await?) {
            ///     println!("{key}: {:?}", row.map(|row| row.value));
            /// }
            /// # Ok(())
            /// # }
            /// ```
            pub fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> GetMany {
                GetMany::new($keyspace_of(self), keys)
            }

            /// Removes one row when awaited.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let was_there = kv.delete("k").await?.removed == 1;
            /// # Ok(())
            /// # }
            /// ```
            pub fn delete(&self, key: impl AsRef<[u8]>) -> Delete {
                Delete::new($keyspace_of(self), key.as_ref())
            }

            /// Modifies one row atomically on the server when awaited. For example, adds to a counter, appends, or sets the expiry.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let changed = kv.change("log").append("one more line\n").await?;
            /// println!("{} bytes", changed.told[0]);
            /// # Ok(())
            /// # }
            /// ```
            pub fn change(&self, key: impl AsRef<[u8]>) -> Change {
                Change::new($keyspace_of(self), key.as_ref())
            }

            /// Adds `by` to the integer in a row, and returns the sum. A missing row counts as 0. The client's own retries do not add it
            /// twice.
            ///
            /// # Errors
            /// [`Error::Refused`] if the value is not an integer, or if the sum exceeds 64 bits; otherwise the errors of a put.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let id: i64 = kv.add("last-id", 1).await?; // no other caller gets the same number
            /// # Ok(())
            /// # }
            /// ```
            pub async fn add(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64, Error> {
                let changed = self.change(key).add(by).await?;
                changed.told.first().copied().ok_or_else(|| Error::Unknown { text: "the response has no sum".into() })
            }

            /// Deletes all rows of a range when awaited, and returns their number. Not atomic: the rows are deleted in several batches.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let removed: u64 = kv.delete_range(..).prefix("session/").await?;
            /// # Ok(())
            /// # }
            /// ```
            pub fn delete_range(&self, range: impl Into<KeyRange>) -> DeleteRange {
                DeleteRange::new($keyspace_of(self), range.into())
            }

            /// Acquires the lock with this name when awaited. It also excludes the Python package and `shkv lock`.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let lock = kv.lock("printer").await?;
            /// println!("printing with token {}", lock.fencing_token());
            /// let was_held = lock.release().await?;
            /// # Ok(())
            /// # }
            /// ```
            pub fn lock(&self, name: impl AsRef<[u8]>) -> Lock {
                Lock::new($keyspace_of(self), name.as_ref())
            }

            /// Watches a range for changes.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let mut events = kv.watch(..).prefix("config/").initial().events();
            /// println!("{:?}", events.next().await?);
            /// # Ok(())
            /// # }
            /// ```
            pub fn watch(&self, range: impl Into<KeyRange>) -> Watch {
                Watch::new($keyspace_of(self), KeyRange::to_read(range))
            }

            /// Counts the rows of a range when awaited.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let rows: u64 = kv.count(..).await?;
            /// # Ok(())
            /// # }
            /// ```
            pub fn count(&self, range: impl Into<KeyRange>) -> Count {
                Count::new($keyspace_of(self), KeyRange::to_read(range))
            }

            /// Starts an atomic batch of puts and deletes, which is sent when awaited.
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let done = kv.batch().put("a", "1").put("b", "2").delete("c").await?;
            /// println!("{} rows removed", done.removed);
            /// # Ok(())
            /// # }
            /// ```
            pub fn batch(&self) -> Batch {
                Batch::new($keyspace_of(self))
            }

            /// Starts an atomic transaction of checks, reads and writes.
            ///
            /// ```no_run
            /// use shkv_client::Check;
            ///
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let txn = kv.txn().check("open", Check::Present).put("a", "1").delete("b").read("c");
            /// println!("c was {:?}", txn.commit().await?.row("c"));
            /// # Ok(())
            /// # }
            /// ```
            pub fn txn(&self) -> Txn {
                Txn::new($keyspace_of(self))
            }

            /// Runs a function as a strictly serializable transaction, and returns its result. See [`Transaction`].
            ///
            /// If another client has changed what the function has read, the function runs again, until the client's deadline. So it must
            /// have no other effects. An attempt that is repeated may have seen rows of different moments, so it must not panic at them.
            /// After two conflicts, a function without writes reads a snapshot, so writers do not keep it from ending.
            ///
            /// At the deadline the function is cancelled. A commit that has started by then gets at least half a second.
            ///
            /// # Errors
            /// The function's error, after which nothing is written; [`Error::Unavailable`] at the deadline; otherwise the
            /// errors of [`Txn::commit`], except [`Error::Condition`].
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// kv.transact(|txn| async move {
            ///     for job in txn.first("todo/".."todo0", 1).await? {
            ///         txn.delete(&job.key);
            ///         txn.put("current", job.value);
            ///     }
            ///     Ok(())
            /// })
            /// .await?;
            /// # Ok(())
            /// # }
            /// ```
            pub async fn transact<T, F>(&self, function: impl FnMut(Transaction) -> F) -> Result<T, Error>
            where
                F: Future<Output = Result<T, Error>>,
            {
                self.transact_within($keyspace_of(self).inner().config.deadline, function).await
            }

            /// Like [`Self::transact`], with a timeout for all attempts together, of at most an hour.
            ///
            /// # Errors
            /// The same as [`Self::transact`].
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), shkv_client::Error> {")]
            /// let minute = std::time::Duration::from_secs(60);
            /// let rows = kv.transact_within(minute, |txn| async move { txn.scan("a".."b").await }).await?;
            /// # Ok(())
            /// # }
            /// ```
            pub async fn transact_within<T, F>(
                &self,
                timeout: std::time::Duration,
                function: impl FnMut(Transaction) -> F,
            ) -> Result<T, Error>
            where
                F: Future<Output = Result<T, Error>>,
            {
                self.try_transact_within(timeout, function).await
            }

            /// Like [`Self::transact`], for a function with its own type of errors.
            ///
            /// # Errors
            /// The same as [`Self::transact`].
            ///
            /// ```no_run
            #[doc = concat!("# async fn example(", $example, ") -> Result<(), Box<dyn std::error::Error>> {")]
            /// kv.try_transact(|txn| async move {
            ///     let seat = txn.get("free/7").await?.ok_or("the seat is taken")?;
            ///     txn.delete(&seat.key);
            ///     Ok::<_, Box<dyn std::error::Error>>(())
            /// })
            /// .await?;
            /// # Ok(())
            /// # }
            /// ```
            pub async fn try_transact<T, E: From<Error>, F: Future<Output = Result<T, E>>>(
                &self,
                function: impl FnMut(Transaction) -> F,
            ) -> Result<T, E> {
                self.try_transact_within($keyspace_of(self).inner().config.deadline, function).await
            }

            /// Like [`Self::transact_within`], for a function with its own type of errors.
            ///
            /// # Errors
            /// The same as [`Self::transact`].
            pub async fn try_transact_within<T, E: From<Error>, F: Future<Output = Result<T, E>>>(
                &self,
                timeout: std::time::Duration,
                function: impl FnMut(Transaction) -> F,
            ) -> Result<T, E> {
                crate::transact::run($keyspace_of(self), timeout, function).await
            }
        }
    };
}

operations!(Client, "kv: shkv_client::Client", Client::default_keyspace);
operations!(Keyspace, "kv: shkv_client::Keyspace", Keyspace::clone);

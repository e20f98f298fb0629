//! Isolates transactions that depend on keys which do not exist: by a listing, or by `WATCH` of a missing key.
//!
//! Their commit checks the listed ranges and the missing keys. If the ranges are too large for that, or writers keep
//! changing them, the round first locks the database. Writers then wait, as they do in Redis.

use super::Access;
use crate::COMMAND_TIMEOUT;
use crate::channels::ChannelCommand;
use crate::cluster::ListedSlots;
use crate::commands::keys::{self, matching, visible};
use crate::commands::scope::Scope;
use crate::executor::transaction::Watched;
use crate::resp::glob::Glob;
use crate::resp::reply::Reply;
use crate::storage::listing::{KeyListing, KeyPage, Listed, Listing};
use crate::storage::rows::RowSet;
use bytes::Bytes;
use shkv_client::connection::{Op, RangeLock};
use shkv_client::{KeyRange, RangeCheck};
use shkv_proto::Feature;
use shkv_proto::limits::{BATCH_RANGES_MAX, RANGE_ROWS_MAX};
use shkv_proto::message::{Failure, Scan};
use std::sync::Arc;
use std::time::Duration;

/// Number of failed rounds after which the next one locks the database.
pub(in crate::executor) const OPTIMISTIC_ROUNDS: u32 = 3;
/// Number of pages of SCAN that are read ahead for each one that a script has used, and the most keys at a time.
const SCAN_GROWTH: usize = 64;
const SCAN_AHEAD_KEYS_MAX: usize = 100_000;

/// What the commit of a round checks besides its rows.
#[derive(Debug, Default)]
pub(in crate::executor) struct Isolation {
    /// Whether the round has requested the lock of the database, before it has read anything.
    needs_no_checks: bool,
    /// That lock. It is absent while members of the previous release run, so large listings are not checked then.
    lock: Option<RangeLock>,
    ranges: Vec<RangeCheck>,
    /// The watched keys that are missing.
    missing: Vec<Bytes>,
    /// As how many of [`OPTIMISTIC_ROUNDS`] this one counts if it fails.
    pub(in crate::executor) failures: u32,
}

impl Isolation {
    pub(in crate::executor) fn is_locked(&self) -> bool {
        self.lock.is_some()
    }

    /// Returns whether the round needs a commit even if it writes nothing.
    pub(in crate::executor) fn needs_commit(&self) -> bool {
        self.is_locked() || !self.ranges.is_empty()
    }

    /// Returns the operations that the commit needs besides those on its rows.
    pub(super) fn ops(&self, rows: &RowSet, is_written: bool) -> Vec<Op> {
        // Without writes, the round takes effect when it has searched the changes of the missing keys.
        let missing = self.missing.iter().filter(|_| is_written).filter_map(|key| {
            Some(Op::CheckAbsentSince { key: key.clone(), revision: rows.states.get(key)?.revision })
        });
        missing
            .chain(self.ranges.iter().cloned().map(Op::CheckRange))
            .chain(self.lock.iter().map(RangeLock::check))
            .collect()
    }

    /// Releases the lock after the commit, whose operation `failed` may have had a condition that does not hold.
    pub(super) fn end(&mut self, failed: Option<&Op>) {
        self.lock = None;
        if matches!(failed, Some(Op::CheckAbsentSince { .. })) {
            self.failures = 1;
        }
    }
}

impl Access<'_> {
    /// Locks the database until the end of the round. The failed rounds before it have taken `failed_time`.
    pub(in crate::executor) async fn lock(&mut self, failed_time: Duration) -> Result<(), Failure> {
        let Some(keyspace) = self.resolved.keyspace else { return Ok(()) };
        self.isolation.needs_no_checks = true;
        if self.has_barriers() {
            let hold = COMMAND_TIMEOUT.get() + self.size_time + failed_time;
            let options = self.options();
            let locking = self.executor.store.lock_range(keyspace, KeyRange::default(), hold, &options);
            self.isolation.lock = Some(locking.await?);
            self.reads_atomically = false; // its shared locks would wait for this one
        }
        Ok(())
    }

    fn has_barriers(&self) -> bool {
        Feature::Barriers.is_in(self.executor.store.balancer().level())
    }

    /// Returns whether a watched row that was missing may have been written before the round has read it. So it may if
    /// its shard no longer has all changes since then, or was replaced. The commit checks the time after that read.
    pub(in crate::executor) async fn was_created(&mut self, watched: &[Watched]) -> Result<bool, Failure> {
        let Some(keyspace) = self.resolved.keyspace else { return Ok(watched.iter().any(|it| it.read_at.is_some())) };
        let mut missing = Vec::new();
        for Watched { key, read_at, .. } in watched.iter().filter(|watched| watched.version.is_none()) {
            // Without a read, the database was created after the WATCH.
            let at_start = || self.resolved.routes.shard_of(keyspace, key).map(|shard| (keyspace, shard.id, 0));
            let Some((_, shard, revision)) = read_at.or_else(at_start) else { return Ok(true) };
            missing.push((shard, &key[..], revision));
        }
        self.executor.store.may_have_written(keyspace, &missing, &self.options()).await
    }

    /// Makes the commit check that the missing ones of these keys have had no row since the round has read them.
    pub(in crate::executor) fn keep_missing(&mut self, watched: &[Watched]) {
        for Watched { key, .. } in watched.iter().filter(|watched| watched.version.is_none()) {
            if self.has_barriers() && !self.isolation.needs_no_checks {
                self.isolation.missing.push(key.clone());
            }
        }
    }

    /// Reads the listings that an evaluation has missed. For a script that loops over SCAN it also reads further pages,
    /// because each miss costs an evaluation from the start.
    ///
    /// # Errors
    /// [`Failure::Aborted`] if the round must start again with a lock.
    pub(super) async fn load_listings(&mut self, rows: &mut RowSet) -> Result<(), Failure> {
        let is_page = |listed: &Listed| matches!(listed, Listed::Keys(page) if page.cursor != 0);
        let pages = rows.listings.iter().filter_map(|(_, listed)| listed.as_deref()).filter(|it| is_page(it)).count();
        for (listing, listed) in rows.listings.iter_mut().filter(|(_, listed)| listed.is_none()) {
            *listed = Some(Arc::new(self.list(listing).await?));
        }
        let mut keys = 0;
        for _ in 0..pages * SCAN_GROWTH {
            let Some((Listing::Keys(scan @ KeyListing::Scan { cursor: 1.., count, .. }), Some(listed))) =
                rows.listings.last()
            else {
                break;
            };
            keys += *count as usize;
            let Some(next) = scan.after(listed).filter(|_| keys < SCAN_AHEAD_KEYS_MAX).map(Listing::Keys) else {
                break;
            };
            self.allow_size(rows.states.len() + keys, 0);
            let listed = self.list(&next).await?;
            rows.listings.push((next, Some(Arc::new(listed))));
        }
        Ok(())
    }

    async fn list(&mut self, listing: &Listing) -> Result<Listed, Failure> {
        let listing = match listing {
            Listing::Keys(listing) => listing,
            Listing::Candidate { .. } => &KeyListing::Random,
            Listing::Channels(words) => {
                return Ok(Listed::Reply(match ChannelCommand::parse("PUBSUB", words) {
                    Ok(Some(ChannelCommand::Query(query))) => {
                        self.executor.channels.query(&query, None, &self.options()).await?
                    }
                    Ok(_) => unreachable!("PUBSUB is a query"),
                    Err(reply) => reply,
                }));
            }
        };
        let range = KeyRange::to_read(KeyRange::prefix(listing.prefix()));
        let options = self.options();
        let slots = ListedSlots::all();
        let store = &self.executor.store;
        let scope =
            self.resolved.keyspace.map(|keyspace| Scope { store, keyspace, slots: &slots.at_start, options: &options });
        if let Some(Scope { keyspace, .. }) = scope {
            options.caller.check_range(self.resolved.routes.map(), keyspace, &range.start, range.end.as_deref())?;
        }
        let is_locked = self.isolation.needs_no_checks;
        let page = |keys| Listed::Keys(KeyPage { keys, range: range.clone(), cursor: 0 });
        if *listing != KeyListing::Random {
            self.isolation.failures = 1;
        }
        Ok(match (listing, scope) {
            (KeyListing::Random, None) => Listed::Reply(Reply::Null),
            (KeyListing::Random, Some(scope)) => Listed::Reply(scope.random().await?.map_or(Reply::Null, Reply::Bulk)),
            // The commit creates the database, as another one may have done by then.
            (_, None) => {
                self.isolation.ranges = vec![RangeCheck::new(..)];
                if *listing == KeyListing::Size { Listed::Reply(Reply::Int(0)) } else { page(vec![]) }
            }
            (KeyListing::Keys { pattern }, Some(scope)) if is_locked => page(scope.keys(pattern).await?),
            (KeyListing::Size, Some(scope)) if is_locked => Listed::Reply(Reply::Int(scope.count().await? as i64)),
            (KeyListing::Scan { cursor, pattern, count, kind }, Some(scope)) if is_locked => {
                let scan = keys::PageRequest { cursor: *cursor, pattern, count: *count, kind: kind.as_deref() };
                Listed::Keys(keys::scan(scan, scope, &self.executor.cursors, self.database, &slots).await?)
            }
            (KeyListing::Keys { pattern }, Some(scope))
                if let Some(keys) = self.checked_keys(scope, &range, pattern).await? =>
            {
                page(keys)
            }
            (KeyListing::Keys { .. } | KeyListing::Scan { .. } | KeyListing::Size, Some(_)) => {
                self.isolation.failures = OPTIMISTIC_ROUNDS;
                return Err(Failure::aborted("the listing needs a lock"));
            }
        })
    }

    /// Returns the matching keys of a range, which the commit then checks. Returns `None` if it cannot check that many.
    async fn checked_keys(
        &mut self,
        Scope { store, keyspace, options, .. }: Scope<'_>,
        range: &KeyRange,
        pattern: &Glob,
    ) -> Result<Option<Vec<Bytes>>, Failure> {
        let checks = &mut self.isolation.ranges;
        let mut keys = Vec::new();
        let parts = visible(keyspace).map(|Scan { start, end, .. }| KeyRange { start, end }.and(range.clone()));
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            let rows_max = RANGE_ROWS_MAX - checks.iter().map(RangeCheck::rows).sum::<usize>();
            let mut check = RangeCheck::new(part.clone());
            let mut rest = Some(Scan { keys_only: true, ..Scan::range(keyspace, part.start, part.end) });
            while let Some(scan) = rest {
                let page = store.scan(&scan, None, options).await?;
                page.rows.iter().for_each(|row| check.add(row));
                if check.rows() > rows_max || checks.len() >= BATCH_RANGES_MAX {
                    return Ok(None);
                }
                keys.extend(matching(page.rows, pattern, None).await);
                rest = page.next.map(|next| scan.resumed(next));
            }
            checks.push(check);
        }
        Ok(Some(keys))
    }
}

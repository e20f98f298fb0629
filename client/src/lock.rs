//! Locks that renew themselves. The Python package and `shkv lock` use the same protocol.
//!
//! A lock is the row `lock/NAME`. Its holder creates it with a unique value and a time to live, and renews and deletes it on condition of
//! that value.
//!
//! A holder measures the time to live by [`platform::boot_time`]: the cluster also counts the time in which its machine is
//! suspended, but timers do not.

#![expect(clippy::disallowed_methods, reason = "reads the clock, and starts a task: for renewals")]

use crate::check::Check;
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::point::Call;
use crate::range::KeyRange;
use crate::watch::WatchEvent;
use bytes::Bytes;
use rand::RngExt;
use shkv_net::platform::{self, boot_time};
use shkv_net::task::boxed;
use shkv_proto::message::RefusalCode;
use std::future::IntoFuture;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

/// Time to live of a lock, unless the caller sets one.
const TTL_DEFAULT: Duration = Duration::from_secs(10);
/// Upper bound of the time to live and of the wait, so that their ends can be computed.
const TIME_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);
/// Number of renewals within the time to live.
const RENEWALS_PER_TTL: u32 = 3;
/// Pause before a renewal or a watch is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Maximum time after the end of a suspension until a holder notices how long it was.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A request for a lock; see [`crate::Client::lock`]. When awaited, it waits until the lock is free, and returns a [`LockGuard`].
///
/// If the wait is cancelled, a lock that the cluster has already granted is released.
#[derive(Clone, Debug)]
#[must_use = "a lock is acquired when it is awaited"]
pub struct Lock {
    keyspace: Keyspace,
    key: Bytes,
    ttl: Duration,
    wait: Duration,
}

/// A lock that is held, and that a task renews. Dropping the guard releases the lock in the background.
#[derive(Debug)]
#[must_use = "the lock is released when its guard is dropped"]
pub struct LockGuard {
    fencing_token: u64,
    key: Bytes,
    holder: Bytes,
    /// The boot time until which the lock is certainly held. The sender is dropped when the lock is lost.
    held_until: watch::Receiver<Duration>,
    /// Dropping it ends the renewals.
    release: oneshot::Sender<()>,
    renewals: JoinHandle<Result<bool, Error>>,
}

impl Lock {
    pub(crate) fn new(keyspace: Keyspace, name: &[u8]) -> Self {
        Self { keyspace, key: [b"lock/", name].concat().into(), ttl: TTL_DEFAULT, wait: TIME_MAX }
    }

    /// Sets the time after which the lock of a holder that has failed is free again. The default is 10 s.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: ttl.min(TIME_MAX), ..self }
    }

    /// Limits the wait for another holder. Afterwards the call returns an [`Error::Condition`] for which
    /// [`Error::is_lock_busy`] is true.
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait: wait.min(TIME_MAX), ..self }
    }

    async fn acquire(self) -> Result<LockGuard, Error> {
        let wait_until = Instant::now() + self.wait;
        let holder = Bytes::from(format!("{} {:032x}", std::process::id(), platform::rng().random::<u128>()));
        // It is awaited, renewed and released in the same rows. After a swap the name has no lock, although its holder
        // may still run, so a waiter must fail.
        let mut bound = Self { keyspace: self.keyspace.bound().await?, key: self.key.clone(), ..self };
        let mut has_waited = false;
        loop {
            // If the call is cancelled, the task drops its guard.
            let attempt = tokio::spawn(boxed(bound.clone().try_acquire(holder.clone()))).await;
            match attempt.unwrap_or_else(|error| Err(Error::Unknown { text: error.to_string() })) {
                Ok(guard) => return Ok(guard),
                Err(error) if !has_waited && self.keyspace.has_other_rows(bound.keyspace.resolved_at(), &error) => {
                    bound.keyspace = self.keyspace.bound().await?;
                }
                Err(Error::Condition { .. }) if Instant::now() < wait_until => {
                    has_waited = true;
                    timeout_at(wait_until, bound.wait_until_free()).await.unwrap_or(Ok(()))?;
                }
                Err(Error::Condition { version, .. }) => return Err(Error::lock_busy(version)),
                Err(error) => return Err(error),
            }
        }
    }

    async fn try_acquire(self, holder: Bytes) -> Result<LockGuard, Error> {
        let (fencing_token, held_until) = match self.create(&holder).await {
            Err(error @ (Error::Unknown { .. } | Error::Unavailable { .. })) => {
                // The row may exist, without a holder. If this fails too, it expires.
                tokio::spawn(self.keyspace.delete(&self.key).check(Check::Value(holder)).into_future());
                return Err(error);
            }
            created => created?,
        };
        let (sender, held_until) = watch::channel(held_until);
        let (release, released) = oneshot::channel();
        let key = self.key.clone();
        let renewals = tokio::spawn(boxed(self.hold(holder.clone(), sender, released)));
        Ok(LockGuard { fencing_token, key, holder, held_until, release, renewals })
    }

    /// Creates the row. Returns the fencing token, and the time until which the lock is held.
    async fn create(&self, holder: &Bytes) -> Result<(u64, Duration), Error> {
        let mut sent_at = boot_time();
        let written = self.keyspace.put(&self.key, holder.clone()).if_absent().ttl(self.ttl).await?;
        // After a slow response, too little of the time to live may be left.
        if boot_time().saturating_sub(sent_at) > self.ttl / RENEWALS_PER_TTL {
            sent_at = boot_time();
            self.extend(holder).await?;
        }
        Ok((written.version, sent_at + self.ttl))
    }

    async fn extend(&self, holder: &Bytes) -> Result<(), Error> {
        self.keyspace.change(&self.key).check(Check::Value(holder.clone())).expire_after(self.ttl).await.map(drop)
    }

    async fn wait_until_free(&self) -> Result<(), Error> {
        let mut events = self.keyspace.watch(KeyRange::from(&self.key[..]..=&self.key[..])).initial().events();
        let mut is_held = false;
        loop {
            match events.next().await {
                Ok(WatchEvent::Change(change)) if change.value.is_some() => is_held = true,
                Ok(WatchEvent::Ready) if is_held => {}
                Ok(WatchEvent::Change(_) | WatchEvent::Ready | WatchEvent::Reset) => return Ok(()),
                Err(Error::Unavailable { .. }) => sleep(RETRY_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Renews the lock until it is lost or released, then deletes it. Returns whether it was held until the release.
    async fn hold(
        self,
        holder: Bytes,
        held_until: watch::Sender<Duration>,
        released: oneshot::Receiver<()>,
    ) -> Result<bool, Error> {
        let is_held = tokio::select! { // a renewal that is cancelled may still be applied, but cannot create the row again
            biased;
            _ = released => boot_time() < *held_until.borrow(),
            () = self.renew_until_lost(&holder, &held_until) => false,
        };
        drop(held_until);
        match self.keyspace.delete(&self.key).check(Check::Value(holder)).await {
            Ok(_) => Ok(is_held),
            Err(error) if error.code() == Some(RefusalCode::UnknownKeyspace) => Ok(false),
            Err(error) if is_held && !matches!(error, Error::Condition { .. }) => Err(error),
            Err(_) => Ok(false),
        }
    }

    async fn renew_until_lost(&self, holder: &Bytes, held_until: &watch::Sender<Duration>) {
        loop {
            let until = *held_until.borrow();
            sleep_until_by(boot_time, until - (self.ttl - self.ttl / RENEWALS_PER_TTL)).await;
            let sent_at = boot_time();
            let renewed = tokio::select! { // see `hold` for the cancellation of a renewal
                biased;
                () = sleep_until_by(boot_time, until) => return, // a lock that was reported as lost stays lost
                renewed = self.extend(holder) => renewed,
            };
            match renewed {
                _ if boot_time() >= until => return,
                Ok(()) => drop(held_until.send_replace(sent_at + self.ttl)),
                Err(Error::Unavailable { .. } | Error::Unknown { .. }) => sleep(RETRY_PAUSE).await,
                Err(Error::Condition { .. } | Error::Refused { .. }) => return,
            }
        }
    }
}

/// Waits until a clock that may jump ahead of the timers has reached `time`.
async fn sleep_until_by(clock: impl Fn() -> Duration, time: Duration) {
    while let Some(left) = time.checked_sub(clock()).filter(|left| !left.is_zero()) {
        sleep(left.min(CLOCK_CHECK_INTERVAL)).await;
    }
}

impl IntoFuture for Lock {
    type Output = Result<LockGuard, Error>;
    type IntoFuture = Call<LockGuard>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}

impl LockGuard {
    /// Returns a number that is higher for each later holder. A resource that stores the highest one can refuse earlier holders.
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.fencing_token
    }

    /// Returns a key and a condition for [`crate::Txn::check`]. A transaction with them commits only while the lock is held.
    /// See also [`crate::Transaction::require`].
    #[must_use]
    pub fn condition(&self) -> (Bytes, Check) {
        (self.key.clone(), Check::Value(self.holder.clone()))
    }

    /// Returns whether the lock is no longer certainly held.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.held_until.has_changed().is_err() || boot_time() >= *self.held_until.borrow()
    }

    /// Waits until the lock is lost. Cancel safe.
    pub async fn lost(&self) {
        let mut held_until = self.held_until.clone();
        while held_until.changed().await.is_ok() {}
    }

    /// Returns the boot time until which the lock is certainly held. Its sender is dropped when the lock is lost.
    #[doc(hidden)]
    #[must_use]
    pub fn held_until(&self) -> watch::Receiver<Duration> {
        self.held_until.clone()
    }

    /// Releases the lock. Returns `false` if it was lost before.
    ///
    /// # Errors
    /// The errors of a delete. The lock then expires by itself.
    pub async fn release(self) -> Result<bool, Error> {
        drop(self.release);
        self.renewals.await.unwrap_or_else(|error| Err(Error::Unknown { text: error.to_string() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test]
    async fn wait_of_a_holder_counts_suspended_time() {
        let day = Duration::from_secs(24 * 3_600);
        // The machine is suspended for a day after the clock was first read.
        let now = Cell::new(Duration::ZERO);
        let waited = tokio::time::timeout(Duration::from_secs(600), sleep_until_by(|| now.replace(day), day)).await;
        assert!(waited.is_ok());
    }
}

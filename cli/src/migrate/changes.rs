//! Collects the names of the keys that change in the source, with `CLIENT TRACKING ON BCAST`.

#![expect(clippy::disallowed_methods, reason = "reads the clock, and waits until tracking has started")]

use super::command::{Command, Failure, Result, well_formed};
use super::link::Link;
use super::server::{Exclusions, Server};
use crate::load::sources::resp::{RETRIES_MAX, RETRY_PAUSE};
use crate::load::sources::resp_value::Value;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Time for which the messages of the source may stay unread.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// Maximum memory of the names. Above it, another pass starts.
const BYTES_MAX: usize = 64 << 20;
/// Memory of a name besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 96;

/// The keys that have changed since they were last taken, in any database.
#[derive(Default)]
pub struct Changes {
    /// One for each master; none if the source is not tracked.
    links: Vec<Link>,
    exclusions: Exclusions,
    keys: BTreeSet<Bytes>,
    bytes: usize,
    polled: Option<Instant>,
}

impl Changes {
    pub fn track(source: &Server) -> Result<Self> {
        let mut changes = Self { exclusions: source.exclusions.clone(), ..Self::default() };
        for master in &source.masters {
            let mut link = master.location.connect()?;
            link.call(&Command::new("HELLO 3"))?;
            let mut reply = link.call(&Command::new("CLIENT TRACKING ON BCAST"))?;
            while reply.array().is_some() {
                reply = link.receive()?;
            }
            changes.links.push(link);
        }
        // shkv invalidates all keys until it follows each database.
        for _ in 0..RETRIES_MAX {
            if changes.receive()? {
                break;
            }
            std::thread::sleep(RETRY_PAUSE);
        }
        Ok(changes)
    }

    /// Reads the messages, unless that was done recently.
    pub fn poll(&mut self) -> Result<()> {
        if self.polled.is_some_and(|polled| polled.elapsed() < POLL_EVERY) { Ok(()) } else { self.catch_up() }
    }

    /// Like [`Changes::poll`], for [`Changes::take_known`].
    pub fn poll_known(&mut self) {
        if self.polled.is_none_or(|polled| polled.elapsed() >= POLL_EVERY) {
            self.catch_up_known();
        }
    }

    /// Like [`Changes::take`], but after a failure some keys are missing.
    pub fn take_known(&mut self) -> Vec<Bytes> {
        self.catch_up_known();
        self.catch_up_known();
        self.take_received()
    }

    fn catch_up_known(&mut self) {
        self.polled = Some(Instant::now());
        let mut links = std::mem::take(&mut self.links);
        links.retain_mut(|link| self.receive_from(link).is_ok());
        self.links = links;
    }

    /// Returns whether the keys should be taken before more are scanned.
    pub fn are_many(&self) -> bool {
        self.bytes > BYTES_MAX / 3
    }

    /// Removes and returns the sorted keys of all writes that were acknowledged before this call.
    pub fn take(&mut self) -> Result<Vec<Bytes>> {
        // Redis sends invalidations at the end of an iteration of its event loop, so they can follow the first reply.
        self.catch_up()?;
        self.catch_up()?;
        Ok(self.take_received())
    }

    fn take_received(&mut self) -> Vec<Bytes> {
        self.bytes = 0;
        std::mem::take(&mut self.keys).into_iter().collect()
    }

    fn catch_up(&mut self) -> Result<()> {
        self.polled = Some(Instant::now());
        if self.receive()? {
            Ok(())
        } else {
            Err(Failure::Lost("the source was flushed, or has lost track of its changes".into()))
        }
    }

    /// Reads the messages of all masters. Returns `false` if one invalidates all keys.
    fn receive(&mut self) -> Result<bool> {
        let mut links = std::mem::take(&mut self.links);
        let is_complete = links.iter_mut().try_fold(true, |all, link| Ok(self.receive_from(link)? && all));
        self.links = links;
        is_complete
    }

    /// Reads the messages up to the reply to a `PING`.
    fn receive_from(&mut self, link: &mut Link) -> Result<bool> {
        let mut is_complete = true;
        let ping = Command::new("PING");
        let mut reply = link.call(&ping)?;
        while let Some(message) = reply.array() {
            let keys = message.get(1).and_then(Value::array);
            is_complete &= keys.is_some();
            for key in keys.unwrap_or_default() {
                let key = well_formed(key.text())?;
                // A slice would keep the connection's buffer in memory.
                if !self.exclusions.has(&key) && self.keys.insert(Bytes::copy_from_slice(&key)) {
                    self.bytes += key.len() + KEY_OVERHEAD_BYTES;
                }
            }
            if self.bytes > BYTES_MAX {
                return Err(Failure::Lost("keys change faster than they are copied".into()));
            }
            reply = ping.check(link.receive()?, &link.location.name)?;
        }
        Ok(is_complete)
    }
}

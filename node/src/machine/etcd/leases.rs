//! Leases of an etcd keyspace. Their deadlines are in log time, which never runs fast and stops without a leader. So a
//! lease never ends early, and a new leader does not restart it. Pure.

use super::events::KeyChange;
use super::{Applier, BadEntry, Stop, ops, put, scan};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::etcd::rows::{self, LeaseRow};
use shkv_proto::etcd::{self, EtcdError};
use shkv_proto::keys::prefix_end;
use std::ops::ControlFlow;

/// A tick ends no further lease once it has ended this many leases and keys together.
pub const EXPIRED_PER_TICK: usize = 2_048;

impl Applier<'_> {
    pub(super) fn grant(&mut self, lease: i64, ttl_s: i64) -> Result<(), Stop> {
        if self.state.leases().contains_key(&lease) {
            return Err(EtcdError::LeaseExists.into());
        }
        if self.state.leases().len() >= etcd::LEASES_MAX {
            return Err(EtcdError::TooManyLeases.into());
        }
        let row = LeaseRow { ttl_s, ..LeaseRow::default() };
        self.state.start_lease(lease, row, self.view.state.log_time_ms);
        Ok(put(self.view, &rows::lease_key(lease), &row.encode())?)
    }

    /// Restarts the time to live of a lease, and returns it.
    pub(super) fn renew(&mut self, lease: i64) -> Result<i64, Stop> {
        let row = self.state.leases().get(&lease).ok_or(EtcdError::LeaseNotFound)?.row;
        #[cfg(debug_assertions)]
        if planted(Bug::EtcdRenewalLost) {
            return Ok(row.ttl_s);
        }
        self.state.start_lease(lease, row, self.view.state.log_time_ms);
        Ok(row.ttl_s)
    }

    pub(super) fn revoke(&mut self, lease: i64) -> Result<(), Stop> {
        if !self.state.leases().contains_key(&lease) {
            return Err(EtcdError::LeaseNotFound.into());
        }
        self.end_lease(lease)?;
        Ok(())
    }

    /// Ends leases that have expired.
    pub(super) fn expire_leases(&mut self) -> Result<(), BadEntry> {
        let mut ended = 0;
        while ended < EXPIRED_PER_TICK
            && let Some(lease) = { self.state.expired_leases(self.view.state.log_time_ms).next() }
        {
            ended += 1 + self.end_lease(lease)?;
        }
        Ok(())
    }

    /// Deletes a lease, and its keys in one revision. Returns their number.
    fn end_lease(&mut self, lease: i64) -> Result<usize, BadEntry> {
        let mut keys = Vec::new();
        // A scan sorts the memtable, so a lease without keys avoids it.
        if self.state.leases().get(&lease).is_some_and(|lease| lease.row.keys > 0) {
            let prefix = rows::attachment_key(lease, &[]);
            scan(self.view, &prefix, prefix_end(&prefix).as_deref(), |row_key, _| {
                keys.extend(row_key.strip_prefix(&prefix[..]).map(<[u8]>::to_vec));
                ControlFlow::Continue(())
            })?;
        }
        let mut changes = Vec::with_capacity(keys.len());
        for key in keys {
            let before = self.key_state(&key)?;
            let value_before = self.value(&key, &before)?;
            changes.push(KeyChange { key: key.into(), before, value_before, put: None });
        }
        self.state.remove_lease(lease);
        ops::delete(self.view, &rows::lease_key(lease), false)?;
        #[cfg(debug_assertions)]
        if planted(Bug::EtcdRevisionRepeated) && !changes.is_empty() {
            self.state.revision -= 1;
        }
        self.commit(&changes)?;
        Ok(changes.len())
    }
}

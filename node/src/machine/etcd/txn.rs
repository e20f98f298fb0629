//! Transactions of an etcd keyspace. All comparisons and checks come before the first write, so a refused transaction
//! changes nothing. Pure.

use super::events::KeyChange;
use super::{Applier, Stop, scan_range};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use shkv_proto::etcd::rows::{self, LeaseRow};
use shkv_proto::etcd::{self, Compare, EtcdError, EtcdWriteDone, KeyState, Keys, Step};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// A key that exists, with its state.
type ExistingKey<'a> = (Cow<'a, [u8]>, KeyState);

/// The keys and bytes that a transaction has read for one purpose.
#[derive(Default)]
struct ReadBudget {
    keys: usize,
    bytes: u64,
}

impl ReadBudget {
    fn spend(&mut self, key: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        self.keys += 1;
        self.spend_bytes(key.len() + value.len())
    }

    fn spend_bytes(&mut self, bytes: usize) -> Result<(), EtcdError> {
        self.bytes += bytes as u64;
        let is_within = self.keys <= etcd::KEYS_MAX && self.bytes <= etcd::KEYS_BYTES_MAX;
        if is_within { Ok(()) } else { Err(EtcdError::TooManyKeys) }
    }
}

impl Applier<'_> {
    /// Runs a transaction, and records its branches and the numbers of deleted keys in `done`.
    pub(super) fn txn(&mut self, steps: &[Step<'_>], done: &mut EtcdWriteDone) -> Result<(), Stop> {
        let mut compared = ReadBudget::default();
        let chosen = etcd::choose(steps, |compare| self.holds(compare, &mut compared))?;
        let mut changes = Vec::new();
        let planned = self.plan(&chosen.steps, &mut changes, &mut done.deleted);
        #[cfg(debug_assertions)]
        if planned.is_err() && planted(Bug::EtcdRefusedTxnWrites) {
            self.commit(&changes)?;
        }
        planned?;
        // Like etcd, reports an error of a put before one of a read.
        for step in &chosen.steps {
            if let Step::CheckRevision(revision) = step {
                self.state.check_readable(*revision)?;
            }
        }
        self.check_lease_sizes(&changes)?;
        self.commit(&changes)?;
        done.branches = chosen.branches;
        Ok(())
    }

    fn holds(&self, compare: &Compare<'_>, budget: &mut ReadBudget) -> Result<bool, Stop> {
        let existing = self.existing(compare.keys)?;
        if existing.is_empty() {
            return Ok(compare.holds(&KeyState::default(), &[]));
        }
        existing.iter().try_for_each(|(key, _)| budget.spend(key, &[]))?;
        for (key, state) in &existing {
            let value = if compare.needs_values() { self.value(key, state)? } else { Bytes::new() };
            budget.spend_bytes(value.len())?;
            if !compare.holds(state, &value) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the existing keys, with their states.
    fn existing<'k>(&self, keys: Keys<'k>) -> Result<Vec<ExistingKey<'k>>, Stop> {
        if keys.is_one() {
            let state = self.key_state(keys.key)?;
            return Ok(Vec::from_iter(state.exists().then_some((keys.key.into(), state))));
        }
        let mut found = Vec::new();
        let mut budget = ReadBudget::default();
        let mut result = Ok(());
        scan_range(self.view, &rows::index_range(keys), |row_key, value| {
            let (key, state) = (&row_key[rows::INDEX_PREFIX_BYTES..], KeyState::decode(value));
            if state.exists() && key.len() <= etcd::KEY_BYTES_MAX {
                result = budget.spend(key, &[]);
                found.push((key.to_vec().into(), state));
            }
            if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        result?;
        Ok(found)
    }

    /// Appends the changes of the chosen steps to `changes`, and the number of keys of each delete to `deleted`.
    fn plan<'a>(
        &self,
        steps: &[&Step<'a>],
        changes: &mut Vec<KeyChange<'a>>,
        deleted: &mut Vec<u32>,
    ) -> Result<(), Stop> {
        // Whether each changed key is deleted. Only deletes may overlap: the first one counts.
        let mut changed = BTreeMap::<Cow<'a, [u8]>, bool>::new();
        let mut is_new = |key: &Cow<'a, [u8]>, is_delete: bool| match steps.len() {
            1 => Ok(true),
            _ => match changed.insert(key.clone(), is_delete) {
                None => Ok(true),
                Some(true) if is_delete => Ok(false),
                Some(_) => Err(EtcdError::DuplicateKey),
            },
        };
        let mut budget = ReadBudget::default();
        for step in steps {
            match **step {
                Step::Put { key, value, keeps_value, lease } => {
                    is_new(&key.into(), false)?;
                    let before = self.key_state(key)?;
                    if (keeps_value || lease.is_none()) && !before.exists() {
                        return Err(EtcdError::KeyNotFound.into());
                    }
                    if lease.is_some_and(|lease| lease != 0 && !self.state.leases().contains_key(&lease)) {
                        return Err(EtcdError::LeaseNotFound.into());
                    }
                    let value_before = self.value(key, &before)?;
                    budget.spend(key, &value_before)?;
                    let value = if keeps_value { value_before.to_vec().into() } else { value.into() };
                    let put = Some((value, lease.unwrap_or(before.lease)));
                    changes.push(KeyChange { key: key.into(), before, value_before, put });
                }
                Step::Delete(keys) => {
                    let count_before = changes.len();
                    for (key, before) in self.existing(keys)? {
                        if is_new(&key, true)? {
                            let value_before = self.value(&key, &before)?;
                            budget.spend(&key, &value_before)?;
                            changes.push(KeyChange { key, before, value_before, put: None });
                        } else {
                            budget.spend(&key, &[])?;
                        }
                    }
                    deleted.push((changes.len() - count_before) as u32);
                }
                Step::If { .. } | Step::Skip(_) | Step::CheckRevision(_) => {}
            }
        }
        Ok(())
    }

    /// Checks that each lease stays small enough to be revoked in one transaction.
    fn check_lease_sizes(&self, changes: &[KeyChange<'_>]) -> Result<(), EtcdError> {
        let mut sizes = BTreeMap::<i64, LeaseRow>::new();
        for (lease, change) in changes.iter().flat_map(KeyChange::lease_changes) {
            let Some(before) = self.state.leases().get(&lease) else { continue };
            change.apply_to(sizes.entry(lease).or_insert(before.row));
        }
        let fits = |row: &LeaseRow| row.keys as usize <= etcd::KEYS_MAX && row.bytes <= etcd::KEYS_BYTES_MAX;
        if sizes.values().all(fits) { Ok(()) } else { Err(EtcdError::TooManyKeys) }
    }
}

//! The revisions at which a shard has applied its latest transactions. A coordinator that repeats its request gets the same revision,
//! from which clients derive the versions of the written rows. Not replicated, so only responses may depend on it. Pure.

use shkv_proto::message::TxnId;
use std::collections::VecDeque;

/// Maximum number of transactions that are kept.
const KEPT_MAX: usize = 1_024;

/// The latest transactions that a participant has committed, each with its revision afterwards.
#[derive(Debug, Default)]
pub struct FinishedTxns(VecDeque<(TxnId, u64)>);

impl FinishedTxns {
    /// Records a transaction, and evicts the oldest one at the limit.
    pub fn add(&mut self, txn: TxnId, revision: u64) {
        if self.0.len() == KEPT_MAX {
            self.0.pop_front();
        }
        self.0.push_back((txn, revision));
    }

    /// Returns the revision after a transaction, if it is still kept.
    #[must_use]
    pub fn revision_of(&self, txn: TxnId) -> Option<u64> {
        self.0.iter().rev().find(|(finished, _)| *finished == txn).map(|(_, revision)| *revision)
    }
}

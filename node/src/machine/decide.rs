//! The log entry that decides a transaction over several shards.

use serde::{Deserialize, Serialize};
use shkv_proto::ShardId;
use shkv_proto::message::{BatchOp, RetryId, RowRead, TxnId};

/// Head of a [`Decide`](super::WriteKind::Decide). The tail has the values of the puts, then the values that the batch has read from other shards.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Decide<'a> {
    /// The transaction.
    pub txn: TxnId,
    /// The operations on the coordinator's shard. A checked range expects the rows that the other participants do not have.
    #[serde(borrow)]
    pub ops: Vec<BatchOp<'a>>,
    /// Write id of the batch.
    pub id: Option<RetryId>,
    /// The other participants, all of which have prepared.
    pub others: Vec<ShardId>,
    /// Number of rows that the other participants will delete.
    pub removed: u32,
    /// The batch's reads in order: the row that another participant has read, or `None` for a read of the coordinator's shard.
    pub reads: Vec<Option<Option<RowRead>>>,
}

//! Transactions, puts and deletes. The shard compares and writes, and reports which branches it took. The reads of a
//! transaction follow afterwards, each at its position in the history, so that they do not delay the other writes.

mod compile;

pub(crate) use compile::check_encoded;

use crate::budget::Reservation;
use crate::call::Call;
use crate::messages::{
    DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use crate::status::{Code, Status};
use crate::{leases, range};
use bytes::Bytes;
use compile::Op;
use shkv_proto::etcd::{EtcdCommand, Position, Step};
use std::collections::BTreeSet;
use std::slice;

pub(crate) async fn put(call: &Call, request: PutRequest, memory: &mut Reservation) -> Result<PutResponse, Status> {
    let op = RequestOp { request_put: Some(request), ..RequestOp::default() };
    let (header, result) = run_one(call, op, memory).await?;
    Ok(PutResponse { header, ..result.response_put.unwrap_or_default() })
}

pub(crate) async fn delete(
    call: &Call,
    request: DeleteRangeRequest,
    memory: &mut Reservation,
) -> Result<DeleteRangeResponse, Status> {
    let op = RequestOp { request_delete_range: Some(request), ..RequestOp::default() };
    let (header, result) = run_one(call, op, memory).await?;
    Ok(DeleteRangeResponse { header, ..result.response_delete_range.unwrap_or_default() })
}

async fn run_one(
    call: &Call,
    op: RequestOp,
    memory: &mut Reservation,
) -> Result<(Option<ResponseHeader>, ResponseOp), Status> {
    let mut response = txn(call, &TxnRequest { success: vec![op], ..TxnRequest::default() }, memory).await?;
    Ok((response.header, response.responses.pop().unwrap_or_default()))
}

pub(crate) async fn txn(call: &Call, request: &TxnRequest, memory: &mut Reservation) -> Result<TxnResponse, Status> {
    let steps = compile::compile(call, request)?;
    let lease_of = |step: &Step<'_>| if let Step::Put { lease, .. } = step { *lease } else { None };
    for lease in steps.iter().filter_map(lease_of).filter(|lease| *lease != 0).collect::<BTreeSet<_>>() {
        Box::pin(leases::check_keys(call, lease)).await?;
    }
    let done = call.shard.write(&EtcdCommand::Txn(steps)).await?;

    let has_written = reaches_put(request, &mut done.branches.iter()) || done.deleted.iter().any(|count| *count > 0);
    let at = Position { revision: done.revision + i64::from(!has_written), change: 0 };
    let mut results = Results { call, at, branches: done.branches.iter(), deleted: done.deleted.iter(), memory };
    match results.of_txn(request).await {
        Ok(response) => Ok(TxnResponse { header: call.header(done.revision), ..response }),
        // Clients take any other code to mean that nothing was written.
        Err(status) if has_written && status.code != Code::Unavailable => {
            Err(Status::own(Code::Unavailable, format!("the write was applied, but its reads failed: {}", status.text)))
        }
        Err(status) => Err(status),
    }
}

/// Takes the outcome of a transaction's comparisons from `branches`. Returns it with the operations that have run.
fn branch<'a>(request: &'a TxnRequest, branches: &mut slice::Iter<'_, bool>) -> (bool, &'a [RequestOp]) {
    let succeeded = branches.next() == Some(&true);
    (succeeded, if succeeded { &request.success } else { &request.failure })
}

fn reaches_put(request: &TxnRequest, branches: &mut slice::Iter<'_, bool>) -> bool {
    branch(request, branches).1.iter().any(|op| match Op::of(op) {
        Ok(Op::Put(_)) => true,
        Ok(Op::Txn(nested)) => reaches_put(nested, branches),
        Ok(Op::Range(_) | Op::Delete(_)) | Err(_) => false,
    })
}

/// Builds the results of a transaction that has run, in the order of its operations.
struct Results<'a> {
    call: &'a Call,
    /// The position of the next change.
    at: Position,
    branches: slice::Iter<'a, bool>,
    deleted: slice::Iter<'a, u32>,
    memory: &'a mut Reservation,
}

impl Results<'_> {
    async fn of_txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, Status> {
        let (succeeded, ops) = branch(request, &mut self.branches);
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            let mut result = ResponseOp::default();
            match Op::of(op)? {
                Op::Range(range) => {
                    let response = self.read(range).await?;
                    result.response_range = Some(RangeResponse { header: self.header(), ..response });
                }
                Op::Put(put) => {
                    let prev_kv = if put.prev_kv { self.previous(&put.key, &Bytes::new()).await?.pop() } else { None };
                    self.at.change += 1;
                    result.response_put = Some(PutResponse { header: self.header(), prev_kv });
                }
                Op::Delete(DeleteRangeRequest { key, range_end, prev_kv }) => {
                    let deleted = self.deleted.next().copied().unwrap_or(0);
                    let prev_kvs = if *prev_kv && deleted > 0 { self.previous(key, range_end).await? } else { vec![] };
                    self.at.change += deleted;
                    let response = DeleteRangeResponse { header: self.header(), deleted: deleted.into(), prev_kvs };
                    result.response_delete_range = Some(response);
                }
                Op::Txn(nested) => result.response_txn = Some(Box::pin(self.of_txn(nested)).await?),
            }
            responses.push(result);
        }
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }

    /// Returns the header of an operation's result. It has the new revision once the transaction has changed a key.
    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            revision: self.at.revision - i64::from(self.at.change == 0),
            ..ResponseHeader::default()
        })
    }

    async fn read(&mut self, request: &RangeRequest) -> Result<RangeResponse, Status> {
        Ok(Box::pin(range::read(&self.call.shard, request, Some(self.at), self.memory)).await?.0)
    }

    async fn previous(&mut self, key: &Bytes, range_end: &Bytes) -> Result<Vec<KeyValue>, Status> {
        let request = RangeRequest { key: key.clone(), range_end: range_end.clone(), ..RangeRequest::default() };
        Ok(self.read(&request).await?.kvs)
    }
}

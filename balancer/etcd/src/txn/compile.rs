//! Checks a transaction with both its branches, and translates it into the flat steps that the shard runs.

use crate::call::{Call, bounded};
use crate::messages::{self, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use crate::range;
use crate::status::Status;
use shkv_proto::etcd::{self, Compare, Keys, Operand, Relation, Step};
use shkv_proto::reserved;
use std::collections::BTreeSet;

/// Maximum number of comparisons, and of operations in each branch. A nested transaction has what its parents leave.
const OPS_MAX: usize = 1_024;
/// Maximum depth of nested transactions.
const DEPTH_MAX: usize = 32;

/// An operation of a transaction.
pub(super) enum Op<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
}

impl<'a> Op<'a> {
    pub(super) fn of(op: &'a RequestOp) -> Result<Self, Status> {
        match (&op.request_range, &op.request_put, &op.request_delete_range, &op.request_txn) {
            (Some(range), None, None, None) => Ok(Self::Range(range)),
            (None, Some(put), None, None) => Ok(Self::Put(put)),
            (None, None, Some(delete), None) => Ok(Self::Delete(delete)),
            (None, None, None, Some(txn)) => Ok(Self::Txn(txn)),
            (None, None, None, None) => Err(Status::KEY_NOT_FOUND), // as etcd does
            _ => Err(Status::invalid("an operation of the transaction has several requests")),
        }
    }
}

/// Refuses an encoded transaction with too many parts. Two bytes of it can take hundreds once they are decoded.
pub(crate) fn check_encoded(encoded: &[u8]) -> Result<(), Status> {
    // The fields 2 and 3 of a transaction are operations, and the field 4 of an operation is a transaction.
    let mut pending = vec![(encoded, true)];
    let mut parts = 0;
    while let Some((mut message, is_txn)) = pending.pop() {
        while !message.is_empty() {
            let (field, content) =
                next_field(&mut message).ok_or_else(|| Status::invalid("the request is malformed"))?;
            if matches!((is_txn, field), (true, 2 | 3) | (false, 4)) {
                pending.push((content, !is_txn));
            }
            parts += usize::from(is_txn);
            if parts > etcd::STEPS_MAX {
                return Err(Status::TOO_MANY_OPS);
            }
        }
    }
    Ok(())
}

/// Takes the number and the content of the next field from a message whose fields are all messages.
fn next_field<'a>(message: &mut &'a [u8]) -> Option<(usize, &'a [u8])> {
    let tag = prost::decode_length_delimiter(&mut *message).ok().filter(|tag| tag & 7 == 2)?;
    let length = prost::decode_length_delimiter(&mut *message).ok()?;
    Some((tag >> 3, message.split_off(..length)?))
}

/// Returns the steps of a transaction.
pub(super) fn compile<'a>(call: &Call, request: &'a TxnRequest) -> Result<Vec<Step<'a>>, Status> {
    let mut compiler = Compiler { call, steps: Vec::new(), has_duplicate: false };
    compiler.txn(request, OPS_MAX, 0)?;
    // Like etcd, reports all other errors first.
    if compiler.has_duplicate { Err(Status::DUPLICATE_KEY) } else { Ok(compiler.steps) }
}

/// The keys that some operations may write.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<Keys<'a>>,
}

impl Writes<'_> {
    /// Returns whether a key would be written twice if both sets of operations ran. Deletes may overlap each other.
    fn conflicts_with(&self, other: &Self) -> bool {
        !self.puts.is_disjoint(&other.puts) || self.deletes_put_of(other) || other.deletes_put_of(self)
    }

    fn deletes_put_of(&self, other: &Self) -> bool {
        let covers_put =
            |keys: &Keys<'_>| other.puts.range::<&[u8], _>(keys.key..).next().is_some_and(|key| keys.contains(key));
        !other.puts.is_empty() && self.deletes.iter().any(covers_put)
    }

    fn extend(&mut self, other: Self) {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
    }
}

struct Compiler<'a, 'c> {
    call: &'c Call,
    steps: Vec<Step<'a>>,
    has_duplicate: bool,
}

impl<'a> Compiler<'a, '_> {
    fn txn(&mut self, request: &'a TxnRequest, ops_max: usize, depth: usize) -> Result<Writes<'a>, Status> {
        let count = request.compare.len().max(request.success.len()).max(request.failure.len());
        let nested_max = ops_max.checked_sub(count).filter(|_| depth <= DEPTH_MAX).ok_or(Status::TOO_MANY_OPS)?;
        let compares = request.compare.iter().map(|compare| self.compare(compare)).collect::<Result<_, _>>()?;

        // The steps are `If`, the branch `success`, `Skip`, and the branch `failure`. Both jumps are known only afterwards.
        let if_at = self.steps.len();
        self.steps.push(Step::Skip(0));
        let mut writes = self.branch(&request.success, nested_max, depth)?;
        let skip_at = self.steps.len();
        self.steps.push(Step::Skip(0));
        writes.extend(self.branch(&request.failure, nested_max, depth)?);
        self.steps[if_at] = Step::If { compares, skip: (skip_at - if_at) as u32 };
        self.steps[skip_at] = Step::Skip((self.steps.len() - skip_at - 1) as u32);
        if self.steps.len() > etcd::STEPS_MAX { Err(Status::TOO_MANY_OPS) } else { Ok(writes) }
    }

    fn branch(&mut self, ops: &'a [RequestOp], ops_max: usize, depth: usize) -> Result<Writes<'a>, Status> {
        let mut all = Writes::default();
        for op in ops {
            let mut writes = Writes::default();
            match Op::of(op)? {
                Op::Range(request) => {
                    range::check(self.call, request)?;
                    self.steps.extend((request.revision != 0).then_some(Step::CheckRevision(request.revision)));
                }
                Op::Put(request) => {
                    self.steps.push(self.put(request)?);
                    writes.puts.insert(&request.key);
                }
                Op::Delete(DeleteRangeRequest { key, range_end, .. }) => {
                    let keys = self.keys(key, range_end, true)?;
                    self.steps.push(Step::Delete(keys));
                    writes.deletes.push(keys);
                }
                Op::Txn(nested) => writes = self.txn(nested, ops_max, depth + 1)?,
            }
            self.has_duplicate |= all.conflicts_with(&writes);
            all.extend(writes);
        }
        Ok(all)
    }

    fn keys(&self, key: &'a [u8], end: &'a [u8], writes: bool) -> Result<Keys<'a>, Status> {
        if key.is_empty() {
            return Err(Status::EMPTY_KEY);
        }
        self.call.check(Keys { key, end }, writes)?;
        Ok(bounded(key, end))
    }

    fn compare(&self, compare: &'a messages::Compare) -> Result<Compare<'a>, Status> {
        let relations = [Relation::Equal, Relation::Greater, Relation::Less, Relation::NotEqual];
        let operands = [
            Operand::Version(compare.version),
            Operand::Create(compare.create_revision),
            Operand::Mod(compare.mod_revision),
            Operand::Value(&compare.value),
            Operand::Lease(compare.lease),
        ];
        let keys = self.keys(&compare.key, &compare.range_end, false)?;
        match (relations.get(compare.result as usize), operands.get(compare.target as usize)) {
            (Some(&relation), Some(&operand)) => Ok(Compare { keys, relation, operand }),
            _ => Err(Status::invalid("the result or the target of a comparison is unknown")),
        }
    }

    fn put(&self, request: &'a PutRequest) -> Result<Step<'a>, Status> {
        let PutRequest { key, value, lease, ignore_value, ignore_lease, .. } = request;
        self.keys(key, &[], true)?;
        match () {
            () if *ignore_value && !value.is_empty() => Err(Status::VALUE_PROVIDED),
            () if *ignore_lease && *lease != 0 => Err(Status::LEASE_PROVIDED),
            () if key.len() > etcd::KEY_BYTES_MAX => Err(Status::REQUEST_TOO_LARGE),
            () if key.starts_with(reserved::PREFIX) => {
                Err(Status::invalid(format!("keys that start with {} are reserved", reserved::PREFIX.escape_ascii())))
            }
            () => Ok(Step::Put { key, value, keeps_value: *ignore_value, lease: (!ignore_lease).then_some(*lease) }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;

    #[test]
    fn operations_are_counted_before_they_are_decoded() {
        let nested = |count| {
            let txn = TxnRequest { success: vec![RequestOp::default(); count], ..TxnRequest::default() };
            let op = RequestOp { request_txn: Some(txn), ..RequestOp::default() };
            check_encoded(&TxnRequest { failure: vec![op], ..TxnRequest::default() }.encode_to_vec())
        };
        assert_eq!(nested(etcd::STEPS_MAX - 1), Ok(()));
        assert_eq!(nested(etcd::STEPS_MAX), Err(Status::TOO_MANY_OPS));
        assert!(check_encoded(&[0x12, 9, 0]).is_err(), "the field is longer than the message");
    }

    #[test]
    fn put_conflicts_with_a_delete_without_an_end() {
        let put = |key: &'static [u8]| Writes { puts: [key].into(), deletes: vec![] };
        let delete = Writes { puts: [].into(), deletes: vec![Keys { key: b"b", end: &[0] }] };
        assert!(put(b"c").conflicts_with(&delete) && delete.conflicts_with(&put(b"b")));
        assert!(!put(b"a").conflicts_with(&delete) && !delete.conflicts_with(&delete));
    }
}
